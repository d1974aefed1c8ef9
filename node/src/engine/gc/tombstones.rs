//! Tombstone GC: removes tombstones from all owners without resurrecting deleted data. Task kinds and metrics call it *reclaim*.
//!
//! A tombstone may be removed once no node can write an older version of its key. Such a *stale* version can be in four places: an owner's
//! record, a hint, a machine's memory, or a message in flight. One owner leads a *round* for the tombstones of a partition
//! ([`GcRound`]), which rules out these places one by one. All owners and fallbacks take part (`tombstones/participant.rs`). If one of
//! them is down or silent, the round is aborted: a timeout never counts as consent.
//!
//! 1. **Watch.** Each node confirms that it holds no hint. From then on, its watch is *disturbed* if it receives a hint or loses a record.
//! 2. **Confirm.** All owners store the same tombstone durably. After this no owner's record is stale, because any version that arrives is
//!    merged with the tombstone.
//! 3. **Rest.** A grace period, as long as a request and its retries may take. The tombstone lists the operations that it deleted, so a
//!    late retry is not mistaken for a new write.
//! 4. **Settle.** Each node waits for its running machines to end. Later machines can find neither a stale record nor a stale hint.
//! 5. **Fence.** Each node starts to reject writes from those ended machines, which it recognises by their tokens. It also reports whether
//!    its watch was disturbed. If no watch was, no stale version exists or can appear.
//! 6. **Drop.** Each owner removes every record that still equals the confirmed tombstone.
//!
//! **Expired values** are removed by the same rounds. Each node reports its wall clock in step 1. A value that has expired by all of these
//! clocks is confirmed as a tombstone with the same vector clock, which wins over the value in a merge. So one wrong clock cannot destroy a
//! value. Only the record that the leader listed before step 1 can expire, because a clock may be set back after it was read. That
//! tombstone lacks the value's operation ids, so the record must have been unchanged for the grace period.
//!
//! **Vector clocks** of live records are pruned by the same rounds. An entry is *spent* if its actor ended with a coordinator's restart and
//! has no version left. A coordinator that could continue such an actor forgets it together with the entry. A record is pruned once it has
//! many spent entries, or when the fragments of an aborted upload wait for that ([`PeerMessage::Prune`]).
//!
//! **In `consensus` buckets,** step 5 also raises every node's [`Floor`]. An expired value is deleted by a get, and a later round removes
//! its tombstone.
//!
//! Nodes that only forward writes do not take part. Their delayed messages are rejected by age (`request/replay_guard.rs`).
//!
//! A restart loses the watch, and data loss disturbs it. Both abort the round. After step 5 the owners drop tombstones independently. An
//! owner that is left with a tombstone later leads a round of its own.
//!
//! Rounds run only while the layout is stable, because then no other node holds data of the partition. A new epoch aborts them. Nodes that
//! are gone do not take part, because their messages are no longer accepted.

pub(crate) mod participant;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvorum_protocol::message::{
    Get, ReclaimState, RepairHolding, Request, RequestOptions, TaskKind, TombstonesDone,
    WaitingTombstones,
};
use kvorum_protocol::version::Floor;
use kvorum_protocol::{EncodedSet, OperationId, RecordKey, SetDigest, limits as bounds};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::{Now, StoreEvent, StoreRequest, Token, TombstonePage, TombstoneRange};

use crate::engine::Engine;
use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::{ClassPartition, ClusterView};
use crate::engine::gc::tombstones::participant::{Promises, RemovedClocks};
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, SubRequest, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::options::EngineOptions;
use crate::engine::options::Shrink;
use crate::engine::planted::Planted;
use crate::engine::sync::read_repair::Expiry;
use crate::engine::sync::repair::RepairKey;
use crate::limits;
use crate::peer_message::{GcAnswer, GcStep, PeerMessage, Settled, Tombstone};

impl Engine {
    /// The tombstones on this node, and what blocks their removal.
    pub fn tombstones(&self, now: Now) -> TombstonesDone {
        TombstonesDone {
            paused: self.tombstone_gc.is_paused(),
            reclaimed: self.stats.collected,
            rounds: self.stats.gc_rounds,
            broken_off: self.stats.gc_rounds_broken,
            partitions: self.tombstone_gc.waiting(now),
        }
    }

    /// Starts the rounds that are due, and answers those that waited for this node to settle.
    pub(crate) fn start_tombstone_gc(&mut self, now: Now) {
        let may_begin =
            self.view.epoch.is_resting() || Planted::GcAcrossEpochs.is_armed(self.options.planted);
        let is_away = |node| !self.peers.is_up(node) && !self.view.epoch.gone.contains(&node);
        let due = self.tombstone_gc.take_due(now, self.me, &self.view, is_away);
        for (partition, from) in due.into_iter().filter(|_| may_begin) {
            self.start(now, Box::new(GcRound::new(partition, from)), None, Kind::Background);
        }
        while let Some((round, settled)) = self.settle_queue.take_settled(&self.machines, self.me) {
            self.answer_leader(now, round, GcAnswer::Settled(settled));
        }
    }
}

/// The tombstones that were found in a partition.
#[derive(Clone, Debug)]
struct FoundTombstones {
    count: usize,
    more: bool,
    since_ns: u64,
    scanned_ns: u64,
    /// From this time on, this node leads a round even if it is not the first owner.
    turn_ns: u64,
    state: ReclaimState,
    /// The end of the grace period, in [`ReclaimState::Resting`].
    until_ns: u64,
}

impl FoundTombstones {
    /// Whether to skip a scan because the last round was stopped by a member that is still down. A scan then only updates the count, so
    /// the pauses double.
    fn is_blocked(&self, now: Now, is_away: impl Fn(NodeId) -> bool) -> bool {
        let ReclaimState::Away { node } = self.state else { return false };
        let pause_ns = (self.scanned_ns - self.since_ns).min(limits::GC_BLOCKED_MS * 1_000_000);
        is_away(node) && now.mono_ns < self.scanned_ns + pause_ns
    }
}

/// The resources that a running round uses.
#[derive(Clone, Copy, Debug, Default)]
struct RoundLoad {
    bytes: usize,
    /// The number of tombstones that are not yet confirmed on all owners.
    unconfirmed: usize,
}

/// A page of tombstones that a round has found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FoundPage {
    pub(crate) from: KeyHash,
    pub(crate) count: usize,
    pub(crate) bytes: usize,
    /// Where the next page begins.
    pub(crate) next: Option<KeyHash>,
}

/// Schedules the rounds that this node leads, and holds their shared state.
///
/// A sweep visits this node's partitions, a few at a time, and starts a round for each. A round without tombstones ends at once. All owners
/// would find the same tombstones, so each defers to the owners before it in the preference list, for the duration of a few rounds. Usually
/// the first owner leads, but a tombstone that only the last owner has is still removed. Concurrent rounds only duplicate work.
///
/// A round handles one page of tombstones. If there are more, the next sweep starts a round for the next page while the first is still in
/// its grace period. So GC keeps up with mass deletes, and a stuck round delays no other.
#[derive(Clone, Debug)]
pub(crate) struct TombstoneGc {
    pub(crate) promises: Promises,
    pub(crate) collected: RemovedClocks,
    /// The interval between sweeps. 0 disables them.
    every_ms: u64,
    rest_ms: u64,
    page: u32,
    shrink: Shrink,
    /// How far the slowest wall clock of a round was behind this node's. It decays with each sweep, because clocks are corrected.
    lag_ms: u64,
    is_paused: bool,
    /// A cache of the partitions that this node owns.
    owned: Option<Vec<ClassPartition>>,
    /// The partitions that the current sweep has yet to visit.
    queue: VecDeque<ClassPartition>,
    next_ns: Option<u64>,
    rounds: BTreeMap<(ClassPartition, u64), RoundLoad>,
    /// The start of the next page, for each partition with more tombstones than its rounds have listed.
    further: BTreeMap<ClassPartition, KeyHash>,
    found: BTreeMap<ClassPartition, FoundTombstones>,
    /// Records whose vector clocks are to be pruned on request, even if they have few spent entries.
    to_prune: BTreeSet<RecordKey>,
}

impl TombstoneGc {
    pub(crate) fn new(options: &EngineOptions) -> TombstoneGc {
        let every_ms = options.gc_every_ms;
        TombstoneGc {
            promises: Promises::default(),
            collected: RemovedClocks::default(),
            every_ms,
            rest_ms: options.gc_rest_ms,
            page: options.shrink.size(options.gc_page as usize) as u32,
            shrink: options.shrink,
            lag_ms: 0,
            is_paused: false,
            owned: None,
            queue: VecDeque::new(),
            next_ns: (every_ms > 0).then_some(0),
            rounds: BTreeMap::new(),
            further: BTreeMap::new(),
            found: BTreeMap::new(),
            to_prune: BTreeSet::new(),
        }
    }

    /// Queues a record for pruning in its partition's next round. This is best effort: the requester retries.
    pub(crate) fn prune(&mut self, key: RecordKey) {
        if self.every_ms > 0 && self.to_prune.len() < limits::RECORDS_TO_PRUNE {
            self.to_prune.insert(key);
        }
    }

    fn take_to_prune(&mut self, partition: ClassPartition) -> BTreeSet<RecordKey> {
        let all = std::mem::take(&mut self.to_prune).into_iter();
        let (here, others) = all.partition(|key| (key.class, key.partition) == partition);
        self.to_prune = others;
        here
    }

    /// The grace period, which starts once all owners hold a tombstone.
    pub(crate) fn rest_ms(&self) -> u64 {
        self.rest_ms
    }

    /// The margin that is added to the grace period when expired values are selected. Without it, a value might not have expired by every
    /// participant's clock, and the round would be wasted.
    pub(crate) fn lag_ms(&self) -> u64 {
        self.lag_ms
    }

    /// Records how far a participant's wall clock is behind this node's.
    pub(crate) fn lag(&mut self, lag_ms: u64) {
        self.lag_ms = self.lag_ms.max(lag_ms);
    }

    /// The maximum number of tombstones per round.
    pub(crate) fn page(&self) -> u32 {
        self.page
    }

    /// Pauses or resumes tombstone GC. Pausing ends running rounds at their next step.
    pub(crate) fn pause(&mut self, now: Now, is_paused: bool) {
        self.is_paused = is_paused;
        let continues = self.every_ms > 0 && !is_paused;
        self.next_ns = continues.then_some(now.mono_ns);
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Discards the cached partitions and the current sweep, because the members or the layout may have changed.
    pub(crate) fn forget_owned(&mut self) {
        self.owned = None;
        self.queue.clear();
        self.further.clear();
    }

    /// When the next step of the sweep is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.next_ns
    }

    /// The partitions for which a round is due, each with the hash at which it begins.
    pub(crate) fn take_due(
        &mut self,
        now: Now,
        me: NodeId,
        view: &ClusterView,
        is_away: impl Fn(NodeId) -> bool,
    ) -> Vec<(ClassPartition, KeyHash)> {
        if self.next_ns.is_none_or(|next_ns| next_ns > now.mono_ns) {
            return Vec::new();
        }
        let owned = self.owned.get_or_insert_with(|| {
            // Forget partitions that were handed over: their new owners remove those tombstones.
            self.found.retain(|(class, partition), _| view.owns(me, *class, *partition));
            owned_by(me, view)
        });
        // The number of steps per sweep keeps each step short, yet rarely wakes an idle node.
        let steps = owned.len().clamp(1, self.shrink.size(limits::GC_STEPS));
        let share = owned.len().div_ceil(steps);
        if self.queue.is_empty() {
            self.lag_ms -= self.lag_ms.div_ceil(16);
            self.queue.extend(owned.iter());
        }
        self.next_ns = Some(now.mono_ns + self.every_ms * 1_000_000 / steps as u64);
        let room = if self.is_full() { 0 } else { limits::GC_ROUNDS - self.rounds.len() };
        let count = share.min(room).min(self.queue.len());
        let due: Vec<ClassPartition> = self.queue.drain(..count).collect();
        // A round scans the whole partition, which is wasted while this node defers to another owner, or a participant is down.
        let must_wait = |found: &FoundTombstones| {
            found.turn_ns > now.mono_ns || found.is_blocked(now, &is_away)
        };
        let own = due.into_iter().filter(|it| !self.found.get(it).is_some_and(must_wait));
        own.filter_map(|partition| Some((partition, self.next_of(partition)?))).collect()
    }

    /// Whether the running rounds have reached a memory or concurrency limit.
    fn is_full(&self) -> bool {
        let bytes: usize = self.rounds.values().map(|taken| taken.bytes).sum();
        let confirming = self.rounds.values().filter(|taken| taken.unconfirmed > 0).count();
        bytes >= self.shrink.size(limits::GC_BYTES)
            || confirming >= self.shrink.size(limits::GC_CONFIRMING)
            || self.rounds.len() >= limits::GC_ROUNDS
    }

    /// The hash at which a partition's next round begins. `None` while running rounds cover the rest of the partition.
    fn next_of(&self, partition: ClassPartition) -> Option<KeyHash> {
        let is_free = self.rounds_of(partition).is_empty();
        self.further.get(&partition).copied().or(is_free.then_some(KeyHash(0)))
    }

    /// The running rounds of a partition.
    pub(crate) fn rounds_of(&self, partition: ClassPartition) -> Vec<u64> {
        self.rounds
            .range((partition, 0)..=(partition, u64::MAX))
            .map(|((_, round), _)| *round)
            .collect()
    }

    /// Registers a round that is about to list its tombstones.
    pub(crate) fn enter(&mut self, partition: ClassPartition, round: Token) {
        self.rounds.insert((partition, round.0), RoundLoad::default());
    }

    /// Records a round's page of tombstones, and returns whether the round proceeds. It does not if the page is empty, if GC is at its
    /// limits, or if this node still defers to the `rank` owners before it.
    pub(crate) fn find(
        &mut self,
        now: Now,
        (partition, round): (ClassPartition, Token),
        page: FoundPage,
        (rank, first): (usize, NodeId),
    ) -> bool {
        let FoundPage { from, count, bytes, next } = page;
        if count == 0 {
            self.further.remove(&partition);
            if from == KeyHash(0) {
                self.found.remove(&partition);
            }
            return false;
        }
        let turn_ns = now.after_ms(self.turn_ms() * rank as u64);
        let found = self.found.entry(partition).or_insert(FoundTombstones {
            count,
            more: false,
            since_ns: now.mono_ns,
            scanned_ns: now.mono_ns,
            turn_ns,
            state: ReclaimState::Found,
            until_ns: 0,
        });
        found.scanned_ns = now.mono_ns;
        (found.count, found.more) = (count, next.is_some() || from > KeyHash(0));
        if found.turn_ns > now.mono_ns {
            found.state = ReclaimState::LeftTo { node: first };
            return false;
        }
        if self.is_full() {
            self.queue.push_front(partition);
            return false;
        }
        match next {
            Some(next) => self.further.insert(partition, next),
            None => self.further.remove(&partition),
        };
        self.rounds.insert((partition, round.0), RoundLoad { bytes, unconfirmed: count });
        true
    }

    /// How long this node defers to each earlier owner: two sweeps and two rounds.
    fn turn_ms(&self) -> u64 {
        2 * (self.every_ms + self.rest_ms)
    }

    /// Defers for longer, because an earlier owner is leading a round for the partition.
    pub(crate) fn leave(&mut self, now: Now, partition: ClassPartition) {
        let turn_ms = self.turn_ms();
        if let Some(found) = self.found.get_mut(&partition) {
            // The delay is capped, because that owner may lack the tombstones that were found here.
            let latest_ns = found.since_ns + limits::GC_LEFT * turn_ms * 1_000_000;
            found.turn_ns = found.turn_ns.max(now.after_ms(turn_ms).min(latest_ns));
        }
    }

    /// Called when another owner's round has removed tombstones here. The next sweep checks whether any remain.
    pub(crate) fn look_again(&mut self, partition: ClassPartition) {
        self.found.remove(&partition);
    }

    /// Notes the state of a partition's tombstones.
    pub(crate) fn note(&mut self, partition: ClassPartition, state: ReclaimState, until_ns: u64) {
        if let Some(found) = self.found.get_mut(&partition) {
            (found.state, found.until_ns) = (state, until_ns);
        }
    }

    /// Records how many of a round's tombstones are unconfirmed.
    pub(crate) fn confirm(&mut self, partition: ClassPartition, round: Token, unconfirmed: usize) {
        if let Some(taken) = self.rounds.get_mut(&(partition, round.0)) {
            taken.unconfirmed = unconfirmed;
        }
    }

    /// Records the end of a round. A later round finds any remaining tombstones.
    pub(crate) fn end(&mut self, partition: ClassPartition, round: Token, is_done: bool) {
        self.rounds.remove(&(partition, round.0));
        if is_done && self.next_of(partition) == Some(KeyHash(0)) {
            self.found.remove(&partition);
        }
    }

    /// The tombstones that await removal, by partition.
    pub(crate) fn waiting(&self, now: Now) -> Vec<WaitingTombstones> {
        let tell =
            |((class, partition), found): (&ClassPartition, &FoundTombstones)| WaitingTombstones {
                class: *class,
                partition: *partition,
                count: found.count as u64,
                more: found.more,
                for_ms: now.mono_ns.saturating_sub(found.since_ns) / 1_000_000,
                state: match &found.state {
                    ReclaimState::Resting { .. } => ReclaimState::Resting {
                        left_ms: found.until_ns.saturating_sub(now.mono_ns) / 1_000_000,
                    },
                    state => state.clone(),
                },
            };
        self.found.iter().map(tell).collect()
    }

    /// The number of known tombstones that await removal.
    pub(crate) fn count(&self) -> usize {
        self.found.values().map(|found| found.count).sum()
    }

    /// The number of unconfirmed tombstones in all running rounds.
    pub(crate) fn unconfirmed(&self) -> usize {
        self.rounds.values().map(|taken| taken.unconfirmed).sum()
    }
}

fn owned_by(me: NodeId, view: &ClusterView) -> Vec<ClassPartition> {
    view.partitions().filter(|(class, partition)| view.owns(me, *class, *partition)).collect()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RoundPhase {
    Listing,
    /// Precedes confirmation, so that an owner reports it if it loses a confirmed tombstone.
    Watching,
    Confirming,
    Resting,
    Settling,
    Fencing,
    Dropping,
}

/// The leader's side of a round.
#[derive(Clone)]
struct GcRound {
    partition: ClassPartition,
    /// The first key hash after the pages of earlier rounds.
    from: KeyHash,
    phase: RoundPhase,
    owners: Owners,
    /// Owners and fallbacks.
    participants: Owners,
    /// Participants that have not answered the step.
    awaited: Owners,
    to_confirm: VecDeque<RecordKey>,
    /// The confirmations in flight, each with the index of its child machine.
    in_flight: Vec<(usize, RecordKey)>,
    started: usize,
    /// Confirmed keys with live versions. They are read one at a time to find spent clock entries.
    to_read: VecDeque<(RecordKey, SetDigest)>,
    reading: Option<(RecordKey, SetDigest)>,
    /// An owner on which a tombstone could not be confirmed, for the status report.
    without: Option<NodeId>,
    confirmed: Vec<Tombstone>,
    /// The earliest wall clock of all participants, in milliseconds since 1970.
    agreed_ms: u64,
    /// The digests of the records that were listed as expired, before the clocks were read.
    expired: BTreeMap<RecordKey, SetDigest>,
    settled: Vec<Settled>,
    /// The floor that covers the confirmed records.
    floor: Floor,
}

impl GcRound {
    pub(crate) fn new(partition: ClassPartition, from: KeyHash) -> GcRound {
        GcRound {
            partition,
            from,
            phase: RoundPhase::Listing,
            owners: Owners::new(),
            participants: Owners::new(),
            awaited: Owners::new(),
            to_confirm: VecDeque::new(),
            in_flight: Vec::new(),
            started: 0,
            to_read: VecDeque::new(),
            reading: None,
            without: None,
            confirmed: Vec::new(),
            agreed_ms: u64::MAX,
            expired: BTreeMap::new(),
            settled: Vec::new(),
            floor: Floor::default(),
        }
    }

    fn begin(&mut self, turn: &mut Turn<'_>, mut page: TombstonePage) -> Progress {
        let (class, partition) = self.partition;
        if self.from == KeyHash(0) {
            let listed: BTreeSet<RecordKey> = page.keys.iter().cloned().collect();
            let to_prune = turn.tombstone_gc.write(self).take_to_prune(self.partition);
            page.keys.extend(to_prune.into_iter().filter(|key| !listed.contains(key)));
        }
        self.owners = turn.view.owners(class, partition);
        let rank = self.owners.iter().position(|node| *node == turn.me);
        let (Some(rank), Some(first)) = (rank, self.owners.first().copied()) else {
            return self.leave(turn);
        };
        let bytes = page.keys.iter().map(|key| limits::TOMBSTONE_BYTES + key.key.as_bytes().len());
        let found = FoundPage {
            from: self.from,
            count: page.keys.len(),
            bytes: bytes.sum(),
            next: page.next,
        };
        if !turn.tombstone_gc.write(self).find(
            turn.now,
            (self.partition, turn.token),
            found,
            (rank, first),
        ) {
            return self.leave(turn);
        }
        self.participants = self.owners.clone();
        if !Planted::FallbacksUnasked.is_armed(turn.planted) {
            self.participants.extend(turn.view.fallbacks(class, partition));
        }
        if Planted::SilentPassedOver.is_armed(turn.planted) {
            let reaches = |node: &NodeId| turn.reaches(*node);
            self.participants.retain(reaches);
            self.owners.retain(reaches);
        }
        (self.to_confirm, self.expired) = (page.keys.into(), page.expired);
        turn.tombstone_gc.write(self).note(self.partition, ReclaimState::Confirming, 0);
        let others = turn.tombstone_gc.rounds_of(self.partition);
        self.ask(turn, RoundPhase::Watching, |_| {
            let others = others.clone();
            GcStep::Watch { class, partition, others }
        })
    }

    /// Sends the next step to all participants. The round ends if one of them is down.
    fn ask(
        &mut self,
        turn: &mut Turn<'_>,
        phase: RoundPhase,
        step: impl Fn(&GcRound) -> GcStep,
    ) -> Progress {
        if turn.tombstone_gc.is_paused() {
            return self.pause(turn);
        }
        let asked = match phase {
            RoundPhase::Dropping => &self.owners,
            _ => &self.participants,
        };
        if let Some(node) = asked.iter().copied().find(|node| !turn.reaches(*node)) {
            return self.break_off(turn, ReclaimState::Away { node });
        }
        self.awaited = asked.clone();
        self.phase = phase;
        for node in &self.awaited {
            let step = Box::new(step(self));
            turn.send_to_any(*node, turn.token.0, PeerMessage::Collect { step });
        }
        let patience_ms = match phase {
            // Settling waits for running machines, which may take as long as the longest request deadline.
            RoundPhase::Settling => u64::from(bounds::DEADLINE_MAX_MS) + limits::GC_SILENCE_MS,
            _ => limits::GC_SILENCE_MS,
        };
        turn.wake_at(turn.now.after_ms(patience_ms));
        Progress::Waiting
    }

    fn break_off(&self, turn: &mut Turn<'_>, state: ReclaimState) -> Progress {
        turn.stats.gc_rounds_broken += 1;
        turn.tombstone_gc.write(self).note(self.partition, state, 0);
        self.leave(turn)
    }

    /// Ends the round because GC is paused or the epoch has changed. A later round starts over with these tombstones.
    fn pause(&self, turn: &mut Turn<'_>) -> Progress {
        turn.tombstone_gc.write(self).note(self.partition, ReclaimState::Found, 0);
        self.leave(turn)
    }

    fn leave(&self, turn: &mut Turn<'_>) -> Progress {
        turn.tombstone_gc.write(self).end(self.partition, turn.token, false);
        Progress::Done
    }

    fn receive(&mut self, turn: &mut Turn<'_>, node: NodeId, answer: GcAnswer) -> Progress {
        let state = match (self.phase, answer) {
            (RoundPhase::Watching, GcAnswer::Watching { wall_ms }) => {
                self.agreed_ms = self.agreed_ms.min(wall_ms);
                None
            }
            (RoundPhase::Fencing, GcAnswer::Fenced { is_quiet: true }) => None,
            (RoundPhase::Settling, GcAnswer::Settled(settled)) => {
                self.settled.push(settled);
                None
            }
            (RoundPhase::Dropping, GcAnswer::Dropped { .. }) => None,
            (RoundPhase::Watching, GcAnswer::Holds { targets }) => {
                Some(ReclaimState::Hinted { node, targets })
            }
            (RoundPhase::Fencing, GcAnswer::Fenced { is_quiet: false })
            | (_, GcAnswer::Refused { .. }) => Some(ReclaimState::Disturbed { node }),
            // A reply to an earlier step.
            _ => return Progress::Waiting,
        };
        if let Some(state) = state {
            return self.break_off(turn, state);
        }
        self.awaited.retain(|other| *other != node);
        if self.awaited.is_empty() { self.proceed(turn) } else { Progress::Waiting }
    }

    /// Starts the next phase, after all participants have replied or the grace period has ended.
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (class, partition) = self.partition;
        match self.phase {
            RoundPhase::Watching => {
                turn.tombstone_gc.write(self).lag(turn.now.wall_ms.saturating_sub(self.agreed_ms));
                self.phase = RoundPhase::Confirming;
                self.confirm_on(turn)
            }
            RoundPhase::Resting => {
                turn.tombstone_gc.write(self).note(self.partition, ReclaimState::Settling, 0);
                self.ask(turn, RoundPhase::Settling, |_| GcStep::Settle)
            }
            RoundPhase::Settling => self.ask(turn, RoundPhase::Fencing, |round| {
                let settled = round.settled.clone();
                GcStep::Fence { class, partition, settled, floor: round.floor }
            }),
            RoundPhase::Fencing => {
                turn.tombstone_gc.write(self).note(self.partition, ReclaimState::Dropping, 0);
                self.ask(turn, RoundPhase::Dropping, |round| {
                    let tombstones = round.confirmed.clone();
                    GcStep::Drop { class, partition, tombstones }
                })
            }
            RoundPhase::Dropping => {
                turn.stats.gc_rounds += 1;
                turn.tombstone_gc.write(self).end(self.partition, turn.token, true);
                Progress::Done
            }
            RoundPhase::Listing | RoundPhase::Confirming => Progress::Waiting,
        }
    }

    /// Starts confirmations up to the concurrency limit. After the last one, starts the grace period.
    fn confirm_on(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.tombstone_gc.is_paused() {
            return self.pause(turn);
        }
        while self.in_flight.len() < turn.shrink.size(limits::GC_CONFIRMS)
            && !self.to_confirm.is_empty()
        {
            if let Err(at_ns) = turn.begin_step(TaskKind::Reclaims, None) {
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            let Some(key) = self.to_confirm.pop_front() else { break };
            let by_ms = self.agreed_ms.saturating_sub(turn.tombstone_gc.rest_ms());
            let expiry = self.expired.remove(&key).map(|digest| Expiry { digest, by_ms });
            let Some(place) = turn.view.place_of(key.clone(), key.key_hash()) else { continue };
            let deadline_ns = turn.now.after_ms(limits::REPAIR_DEADLINE_MS.into());
            let confirm = RepairKey::confirming(place, deadline_ns, expiry);
            turn.start(self.started, Kind::Background, Box::new(confirm));
            self.in_flight.push((self.started, key));
            self.started += 1;
        }
        if self.reading.is_none()
            && let Some(live) = self.to_read.pop_front()
        {
            turn.store(StoreRequest::Read { token: turn.token, key: live.0.clone() });
            self.reading = Some(live);
        }
        let to_read = self.to_read.len() + usize::from(self.reading.is_some());
        let unconfirmed = self.in_flight.len() + self.to_confirm.len() + to_read;
        turn.tombstone_gc.write(self).confirm(self.partition, turn.token, unconfirmed);
        if unconfirmed > 0 {
            // Each confirmation has a deadline of its own.
            return Progress::Waiting;
        }
        if self.confirmed.is_empty() {
            return self.break_off(turn, ReclaimState::Unconfirmed { node: self.without });
        }
        // Wait slightly longer than the participants require, because their clocks may run slower.
        let rest_ms = turn.tombstone_gc.rest_ms();
        let until_ns = turn.now.after_ms(rest_ms + rest_ms / 64);
        self.phase = RoundPhase::Resting;
        turn.tombstone_gc.write(self).note(
            self.partition,
            ReclaimState::Resting { left_ms: 0 },
            until_ns,
        );
        turn.wake_at(until_ns);
        Progress::Waiting
    }

    /// Handles the outcome of one confirmation.
    fn handle_confirmed(
        &mut self,
        turn: &mut Turn<'_>,
        index: usize,
        outcome: ChildOutcome,
    ) -> Progress {
        let place = self.in_flight.iter().position(|(number, _)| *number == index);
        let Some(place) = place else { return Progress::Waiting };
        let (_, key) = self.in_flight.swap_remove(place);
        if let ChildOutcome::Repaired { merged, lacking, floor } = outcome {
            self.floor = self.floor.join(floor);
            let skips_owners = Planted::Unconfirmed.is_armed(turn.planted)
                || Planted::SilentPassedOver.is_armed(turn.planted);
            match (merged, lacking) {
                (RepairHolding::Record { values: 0, digest, .. }, None) => {
                    self.confirmed.push(Tombstone { key, digest, spent: Vec::new() });
                }
                (RepairHolding::Record { values: 0, digest, .. }, _) if skips_owners => {
                    self.confirmed.push(Tombstone { key, digest, spent: Vec::new() });
                }
                (_, Some(owner)) => self.without = Some(owner),
                // The record has live versions, so it is a candidate for clock pruning.
                (RepairHolding::Record { digest, .. }, None) => {
                    self.to_read.push_back((key, digest));
                }
                _ => {}
            }
        }
        self.confirm_on(turn)
    }

    /// Selects the spent clock entries of a confirmed live key from its local record, or has an expired value deleted by consensus.
    fn handle_local_read(&mut self, turn: &mut Turn<'_>, set: Option<&EncodedSet>) -> Progress {
        if let (Some((key, digest)), Some(set)) = (self.reading.take(), set)
            && set.digest() == digest
        {
            if set.agreement().is_some() {
                let options = RequestOptions::new(OperationId(0));
                let get = Get {
                    about_only: true,
                    ..Get::new(key.bucket.clone(), key.key.clone(), options)
                };
                let deadline_ns = turn.now.after_ms(limits::REPAIR_DEADLINE_MS.into());
                turn.begin(SubRequest { index: 0, request: Request::Get(get), deadline_ns });
            }
            let spent = set.spent();
            if !spent.is_empty() {
                self.confirmed.push(Tombstone { key, digest, spent });
            }
        }
        self.confirm_on(turn)
    }
}

impl Writes<TombstoneGc> for GcRound {}

impl Machine for GcRound {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.tombstone_gc.write(self).enter(self.partition, turn.token);
        let ((class, partition), from, limit) =
            (self.partition, self.from, turn.tombstone_gc.page());
        // Any write that may still be retried was sent before the value expired. The margin covers the slowest clock seen in a round.
        let expired_ms = turn.tombstone_gc.rest_ms() + turn.tombstone_gc.lag_ms();
        // That fails if the expiry came from a slower clock than the owners', or theirs have jumped. So the record must be old as well.
        let unchanged_ms = turn.tombstone_gc.rest_ms();
        let range = TombstoneRange { class, partition, from, limit, expired_ms, unchanged_ms };
        turn.store(StoreRequest::Tombstones { token: turn.token, range });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Read { result, .. } => {
                let set = result.ok().flatten();
                self.handle_local_read(turn, set.as_ref())
            }
            StoreEvent::Refused { .. } if self.reading.is_some() => {
                self.handle_local_read(turn, None)
            }
            StoreEvent::Tombstones { result: Ok(page), .. } => self.begin(turn, page),
            StoreEvent::Tombstones { result: Err(_), .. } | StoreEvent::Refused { .. } => {
                self.leave(turn)
            }
            StoreEvent::Poisoned { .. } => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Collected { answer, .. } if self.awaited.contains(&from) => {
                self.receive(turn, from, *answer)
            }
            _ => Progress::Waiting,
        }
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, index: usize, outcome: ChildOutcome) -> Progress {
        self.handle_confirmed(turn, index, outcome)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        match self.awaited.contains(&node) {
            true => self.break_off(turn, ReclaimState::Away { node }),
            false => Progress::Waiting,
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        match Planted::GcAcrossEpochs.is_armed(turn.planted) {
            true => turn.enter_current_epoch(),
            false => self.pause(turn),
        }
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match (self.phase, self.awaited.first().copied()) {
            (RoundPhase::Resting, _) => self.proceed(turn),
            (RoundPhase::Confirming, _) => self.confirm_on(turn),
            (_, Some(node)) => self.break_off(turn, ReclaimState::Silent { node }),
            // A stale timer: all participants have replied.
            (_, None) => Progress::Waiting,
        }
    }
}
