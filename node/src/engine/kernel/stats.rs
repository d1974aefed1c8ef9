//! What an engine counts about itself, for those who look at it from outside.

use kvorum_protocol::message::TaskKind;
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::engine::Engine;
use crate::engine::kernel::pace::TaskFigures;

/// Counters since the engine began, and gauges of now.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EngineStats {
    /// Gauge: client requests at work.
    pub requests: usize,
    /// Gauge: peers' requests at work.
    pub replica_tasks: usize,
    /// Requests refused before anything happened, whatever the reason.
    pub refused: u64,
    /// Requests passed on to another node.
    pub forwarded: u64,
    /// Requests passed on to a later owner, although one before it was up: its breaker was open.
    pub passed_over: u64,
    /// Reads for which a second node was asked because the first took longer than usual.
    pub hedged: u64,
    /// Puts and deletes applied at their quorum.
    pub writes_applied: u64,
    /// Puts and deletes that ended with an owner not known to hold them.
    pub writes_left_behind: u64,
    /// Digests of other owners' records that a get found equal to its own record's.
    pub digests_agreed: u64,
    /// Digests that differed, so that the record itself was asked for.
    pub digests_differed: u64,
    /// Writes of `lossy-lww` buckets refused, because the clocks of too few owners agreed with this node's.
    pub clocks_refused: u64,
    /// Times that a fallback was called in for an owner.
    pub called_in: u64,
    /// Times that a slow owner was not replaced by a fallback, because the budget was used up.
    pub slow_owners_spared: u64,
    /// Writes that were applied with the copies of fallbacks.
    pub writes_with_fallbacks: u64,
    /// Gets that asked fallbacks.
    pub fallbacks_asked: u64,
    /// Gets that read the owners again, because a hint may have been handed over meanwhile.
    pub second_looks: u64,
    /// Gets that could not show what their session has seen.
    pub sessions_unmet: u64,
    /// Gauge: the delivery of hints is paused.
    pub hints_paused: bool,
    /// Gauge: steps of background work that may begin in a second.
    pub pace_per_s: u64,
    /// Times that this was lowered because clients' requests became slower.
    pub yields: u64,
    /// Steps of background work that had to wait.
    pub waits: u64,
    /// Gauge: hint deliveries in flight, and the machines that start them.
    pub deliveries: usize,
    /// Hints that their owner has durably.
    pub hints_delivered: u64,
    /// Deliveries of hints that failed and are tried again.
    pub hints_undelivered: u64,
    /// Record copies sent, or merged here, because a get found an owner stale.
    pub repairs: u64,
    /// Gauge: steps of repairs of partitions that somebody ordered, at work.
    pub ordered_steps: usize,
    /// Keys that all owners were asked for because their repair was ordered.
    pub ordered_compared: u64,
    /// Copies of records that owners lacked then, and have durably.
    pub ordered_given: u64,
    /// Damaged records that were rebuilt from all other owners.
    pub healed: u64,
    /// Gauge: records that are damaged or in doubt, and not rebuilt yet.
    pub healing: usize,
    /// Gauge: partitions still to be refilled after a loss, each counted once for every other owner.
    pub refill_left: usize,
    /// Records that other owners gave back.
    pub refilled: u64,
    /// Refills that were completed.
    pub refills: u64,
    /// Exchanges with other owners that came to their end, asked by this node.
    pub exchanges: u64,
    /// Records that other owners took from this node in exchanges that it asked for.
    pub exchange_given: u64,
    /// Records that this node took from other owners in exchanges that it asked for.
    pub exchange_taken: u64,
    /// Keys that an exchange could not repair: the next one tries again.
    pub exchange_failures: u64,
    /// Questions of exchanges that another owner refused to answer.
    pub exchange_refusals: u64,
    /// Gauge: milliseconds by which this node's wall clock is ahead of the time that most nodes share, or behind it, if negative.
    /// 0 if it agrees, or if it cannot be told whose clock is wrong.
    pub clock_off_ms: i64,
    /// Gauge: tombstones that are known to wait for their removal.
    pub tombstones: usize,
    /// Gauge: of those that are being reclaimed, how many not all owners are known to hold.
    pub unconfirmed: usize,
    /// Gauge: no new reclaim round is begun.
    pub reclaim_paused: bool,
    /// Tombstones that were removed here, because no owner needs them any more.
    pub reclaimed: u64,
    /// Reclaim rounds that this node led to their end.
    pub reclaim_rounds: u64,
    /// Reclaim rounds that this node led and that were broken off.
    pub reclaim_rounds_broken: u64,
    /// Epochs that were adopted.
    pub epochs: u64,
    /// Requests that were begun again, because the epoch changed under them.
    pub begun_again: u64,
    /// Ballots of this node that gave way to a higher one.
    pub ballots_outbid: u64,
    /// Ballots of this node that found another proposal than their own, and went on with that.
    pub proposals_found: u64,
    /// Records that were copied here for a new layout.
    pub copied: u64,
    /// Records that were removed here, because other nodes own them and have them.
    pub handed_over: u64,
    /// The same of hints that this node was no fallback for any more, or that were for a former owner.
    pub hints_readdressed: u64,
}

/// What an engine has learned of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PeerStats {
    /// 95th percentile of its answers to what it holds, in microseconds; none until it has answered often enough.
    pub p95_us: Option<u64>,
    /// Requests are passed on to it last, or as a probe: it has failed again and again, and has served nothing since.
    pub breaker_open: bool,
    /// How often that has begun or was prolonged since the engine began.
    pub breaker_opened: u64,
    /// Milliseconds by which its wall clock is off, as [`EngineStats::clock_off_ms`] says of this node's.
    pub clock_off_ms: i64,
    /// This node asks it for exchanges, and none has compared all that both own since it could be reached again.
    pub uncompared: bool,
}

impl Engine {
    /// What the engine has done and is doing.
    pub fn stats(&self) -> EngineStats {
        EngineStats {
            requests: self.machines.requests(),
            replica_tasks: self.machines.replica_tasks(),
            deliveries: self.machines.deliveries(),
            healing: self.damaged.len(),
            refill_left: self.refill.left(),
            hints_paused: self.scheduler.is_paused(TaskKind::Hints),
            pace_per_s: self.scheduler.pace.per_s(),
            yields: self.scheduler.pace.yields(),
            waits: self.scheduler.waits(),
            clock_off_ms: self.clocks.off_ms(),
            tombstones: self.reclaims.count(),
            unconfirmed: self.reclaims.unconfirmed(),
            reclaim_paused: self.reclaims.is_paused(),
            ..self.stats
        }
    }

    /// The time that this node uses: its monotonic clock, and the wall time that most nodes share. `now` is of its own clocks.
    pub fn time(&self, now: Now) -> Now {
        self.clocks.time(now)
    }

    /// How many clocks of other nodes this one knows.
    pub fn known_clocks(&self) -> usize {
        self.clocks.known()
    }

    /// The tasks of background work, by kind and peer; a kind that has nothing to do stands there once.
    pub fn tasks(&self, now: Now) -> Vec<TaskFigures> {
        let waiting = self.refill.away().map(|(node, done, total)| {
            ((self.refill.kind(), Some(node)), done as u64, total as u64)
        });
        let undecided = self
            .undecided
            .away()
            .map(|(node, uploads)| ((TaskKind::Collections, Some(node)), 0, uploads as u64));
        self.scheduler.figures(now, waiting.chain(undecided))
    }

    /// Steps of a kind of background work since the engine began.
    pub fn steps(&self, kind: TaskKind) -> u64 {
        self.scheduler.steps(kind)
    }

    /// What the engine has learned of a peer.
    pub fn peer_stats(&self, node: NodeId) -> PeerStats {
        PeerStats {
            clock_off_ms: self.clocks.peer_off_ms(node),
            uncompared: self.exchanges.is_uncompared(node),
            ..self.peers.stats(node)
        }
    }
}
