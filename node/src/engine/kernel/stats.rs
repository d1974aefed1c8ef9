//! The engine's metrics.

use kvorum_protocol::message::TaskKind;
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::engine::Engine;
use crate::engine::kernel::pace::TaskFigures;

/// Counters since the engine started, and current gauges.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EngineStats {
    /// Gauge: client requests in flight.
    pub requests: usize,
    /// Gauge: replica requests in flight.
    pub replica_tasks: usize,
    /// Requests that admission control or validation refused.
    pub refused: u64,
    /// Requests forwarded to another node.
    pub forwarded: u64,
    /// Forwarded requests that skipped a reachable owner, because it was silent or its breaker was open.
    pub passed_over: u64,
    /// Reads for which a second node was asked because the first took longer than usual.
    pub hedged: u64,
    /// Writes that reached their quorum.
    pub writes_applied: u64,
    /// Writes that ended without an acknowledgement from every owner.
    pub writes_left_behind: u64,
    /// Digest reads that matched the coordinator's record.
    pub digests_agreed: u64,
    /// Digest reads that did not match, so that the full record was fetched.
    pub digests_differed: u64,
    /// Writes to `lossy-lww` buckets that were refused because too few clocks agreed with their timestamp.
    pub clocks_refused: u64,
    /// Requests to a fallback to store a hint.
    pub called_in: u64,
    /// Times that a slow owner was not replaced by a fallback, because the budget was used up.
    pub slow_owners_spared: u64,
    /// Writes that needed fallbacks to reach their quorum.
    pub writes_with_fallbacks: u64,
    /// Gets that asked fallbacks.
    pub fallbacks_asked: u64,
    /// Gets that read the owners again, because a hint may have been handed over meanwhile.
    pub second_looks: u64,
    /// Gets that failed because a version that their session had seen was unavailable.
    pub sessions_unmet: u64,
    /// Gauge: the delivery of hints is paused.
    pub hints_paused: bool,
    /// Gauge: the background rate limit, in steps per second.
    pub pace_per_s: u64,
    /// Gauge: the floor of that limit, in bytes per second.
    pub floor_bytes_per_s: u64,
    /// Times that the background rate was lowered because client latency rose.
    pub yields: u64,
    /// Steps of background work that had to wait.
    pub waits: u64,
    /// Gauge: hint deliveries in flight, and the machines that start them.
    pub deliveries: usize,
    /// Hints that their target has acknowledged as durable.
    pub hints_delivered: u64,
    /// Deliveries of hints that failed and are tried again.
    pub hints_undelivered: u64,
    /// Read repairs: one for each stale replica that was sent the merged record, the local one included.
    pub repairs: u64,
    /// Gauge: running steps of manual partition repairs.
    pub ordered_steps: usize,
    /// Keys that manual repairs have read from all owners.
    pub ordered_compared: u64,
    /// Stale or missing replicas that manual repairs have durably updated.
    pub ordered_given: u64,
    /// Damaged records that corruption repair has restored.
    pub healed: u64,
    /// Gauge: records that are damaged or in doubt, and await corruption repair.
    pub healing: usize,
    /// Gauge: partitions that a rebuild has yet to read, counted once per source.
    pub rebuild_left: usize,
    /// Records that rebuilds have restored.
    pub rebuilt: u64,
    /// Completed rebuilds.
    pub rebuilds: u64,
    /// Completed anti-entropy exchanges that this node initiated.
    pub exchanges: u64,
    /// Records sent in exchanges that this node initiated.
    pub exchange_given: u64,
    /// Records received in exchanges that this node initiated.
    pub exchange_taken: u64,
    /// Keys that an exchange could not repair: the next one tries again.
    pub exchange_failures: u64,
    /// Anti-entropy requests that a peer refused.
    pub exchange_refusals: u64,
    /// Gauge: milliseconds by which the local wall clock is ahead of cluster time; negative if behind. 0 if it agrees, or if it is unknown
    /// which clocks are wrong.
    pub clock_off_ms: i64,
    /// Gauge: known tombstones that await removal.
    pub tombstones: usize,
    /// Gauge: tombstones in running GC rounds that are not yet confirmed on all owners.
    pub unconfirmed: usize,
    /// Gauge: tombstone GC is paused.
    pub gc_paused: bool,
    /// Tombstones that were removed here, because no owner needs them any more.
    pub collected: u64,
    /// Completed tombstone GC rounds that this node led.
    pub gc_rounds: u64,
    /// Aborted tombstone GC rounds that this node led.
    pub gc_rounds_broken: u64,
    /// Epochs that were adopted.
    pub epochs: u64,
    /// Requests that were restarted because the epoch changed.
    pub begun_again: u64,
    /// This node's Paxos ballots that a higher ballot preempted.
    pub ballots_outbid: u64,
    /// This node's Paxos ballots that adopted another proposal.
    pub proposals_found: u64,
    /// Decrees that this node has had chosen although a majority of the voters had lost its votes. Earlier edits may be lost.
    pub majorities_replaced: u64,
    /// Records that were copied here for a new layout.
    pub copied: u64,
    /// Records that were removed here after their handover to the new owners.
    pub handed_over: u64,
    /// Hints that were handed over because this node is no longer a fallback, or their target is no longer an owner.
    pub hints_readdressed: u64,
}

/// The engine's metrics for one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PeerStats {
    /// The 95th percentile of its replica reads, in microseconds. `None` until there are enough samples.
    pub p95_us: Option<u64>,
    /// Its circuit breaker is open or half-open, so forwarded requests try it last or as a probe.
    pub breaker_open: bool,
    /// How often its breaker has opened or reopened since the engine started.
    pub breaker_opened: u64,
    /// The error of the peer's wall clock, defined like [`EngineStats::clock_off_ms`].
    pub clock_off_ms: i64,
    /// This node initiates anti-entropy with the peer, and has not compared all shared partitions since the peer came up.
    pub uncompared: bool,
    /// The peer may have writes that this node's full disk has refused.
    pub is_ahead: bool,
}

impl Engine {
    /// The current counters and gauges.
    pub fn stats(&self) -> EngineStats {
        EngineStats {
            requests: self.machines.requests(),
            replica_tasks: self.machines.replica_tasks(),
            deliveries: self.machines.deliveries(),
            healing: self.damaged.len(),
            rebuild_left: self.rebuild.left(),
            hints_paused: self.scheduler.is_paused(TaskKind::Hints),
            pace_per_s: self.scheduler.pace.per_s(),
            floor_bytes_per_s: self.scheduler.pace.floor_bytes_per_s(),
            yields: self.scheduler.pace.yields(),
            waits: self.scheduler.waits(),
            clock_off_ms: self.clocks.off_ms(),
            tombstones: self.tombstone_gc.count(),
            unconfirmed: self.tombstone_gc.unconfirmed(),
            gc_paused: self.tombstone_gc.is_paused(),
            ..self.stats
        }
    }

    /// Converts the local time `now` to cluster time, whose wall clock follows the majority of nodes.
    pub fn time(&self, now: Now) -> Now {
        self.clocks.time(now)
    }

    /// Converts the local time `now` to the earliest cluster time that it may be, so that the store lists every value that may be live.
    pub fn store_time(&self, now: Now) -> Now {
        self.clocks.earliest(now)
    }

    /// Cluster time for clients. `None` until enough peers have told this node the time, because the local clock may be wrong.
    pub(crate) fn confirmed_time_ms(&self, now: Now) -> Option<u64> {
        self.clocks.is_settled().then(|| self.time(now).wall_ms)
    }

    /// Identifies this node's data. It changes with the store, and whenever the store may have lost a write.
    pub(crate) fn disk_id(&self) -> u64 {
        self.epochs.kept().store as u64 ^ self.epochs.last_loss
    }

    /// Sets the random number that identifies the last time that the store may have lost a write.
    pub(crate) fn note_last_loss(&mut self, number: u64) {
        self.epochs.last_loss = number;
    }

    /// The number of peers whose clocks are known.
    pub fn known_clocks(&self) -> usize {
        self.clocks.known()
    }

    /// The background tasks, by kind and peer. An idle kind is listed once.
    pub fn tasks(&self, now: Now) -> Vec<TaskFigures> {
        let waiting = self.rebuild.away().map(|(node, done, total)| {
            ((self.rebuild.kind(), Some(node)), done as u64, total as u64)
        });
        let undecided = self
            .undecided
            .away()
            .map(|(node, uploads)| ((TaskKind::Collections, Some(node)), 0, uploads as u64));
        self.scheduler.tasks(now, waiting.chain(undecided))
    }

    /// Steps of a kind of background work since the engine began.
    pub fn steps(&self, kind: TaskKind) -> u64 {
        self.scheduler.steps(kind)
    }

    /// The metrics for one peer.
    pub fn peer_stats(&self, node: NodeId) -> PeerStats {
        PeerStats {
            clock_off_ms: self.clocks.peer_off_ms(node),
            uncompared: self.anti_entropy.is_uncompared(node),
            is_ahead: self.anti_entropy.is_behind(node),
            ..self.peers.stats(node)
        }
    }
}
