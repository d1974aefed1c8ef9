//! The participant's side of a tombstone GC round: watch, settle, fence and drop. The leader is a participant too.

use std::collections::{BTreeMap, VecDeque};

use kvorum_protocol::message::Happened;
use kvorum_protocol::{Clock, Dot, RecordKey, Space};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::{Now, Obsolete, StoreEvent, StoreRequest, Token};

use crate::engine::Engine;
use crate::engine::cluster::view::ClassPartition;
use crate::engine::gc::tombstones::TombstoneGc;
use crate::engine::kernel::events::EventKey;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::{Kind, Machines, number_of, since};
use crate::engine::planted::Planted;
use crate::engine::replica::{refusal_of, wrong_place};
use crate::limits;
use crate::peer_message::{GcAnswer, GcStep, PeerMessage, ReplicaRefusal, Settled, Tombstone};

/// Identifies a round by its leader and the token of the leader's machine.
pub(crate) type RoundId = (NodeId, u64);

impl Engine {
    /// Executes one step of a round as a participant.
    pub(crate) fn handle_gc_step(&mut self, now: Now, round: RoundId, step: GcStep) {
        if let Err(reason) = self.replica_room() {
            return self.answer_leader(now, round, GcAnswer::Refused { reason });
        }
        let (partition, machine): (ClassPartition, Box<dyn Machine>) = match step {
            GcStep::Watch { class, partition, others } => {
                let partition = (class, partition);
                (partition, Box::new(WatchStep { round, partition, others }))
            }
            GcStep::Drop { class, partition, tombstones } => {
                let (partition, tombstones) = ((class, partition), tombstones.into());
                let step = DropStep { round, partition, tombstones, in_flight: 0, dropped: 0 };
                (partition, Box::new(step))
            }
            GcStep::Settle if Planted::NoSettling.is_armed(self.options.planted) => {
                // The planted bug does not wait, and fences off only machines that have already ended.
                let (first, next) = self.machines.numbers();
                let before = self.machines.oldest_carrier().unwrap_or(next);
                let settled = Settled { node: self.me, first, before };
                return self.answer_leader(now, round, GcAnswer::Settled(settled));
            }
            GcStep::Settle => {
                if !self.settle_queue.add(&self.machines, round) {
                    let retry_after_ms = limits::RETRY_AFTER_MS;
                    let reason = ReplicaRefusal::Overloaded { retry_after_ms };
                    self.answer_leader(now, round, GcAnswer::Refused { reason });
                }
                return;
            }
            GcStep::Fence { class, partition, settled, floor } => {
                let promises = &mut self.tombstone_gc.promises;
                promises.fence(settled, self.options.planted);
                let is_quiet = promises.is_quiet((class, partition), round)
                    || Planted::MissingWatchIsQuiet.is_armed(self.options.planted)
                        && !promises.watches.contains_key(&((class, partition), round));
                self.epochs.raise_floor(floor);
                let answer = Box::new(GcAnswer::Fenced { is_quiet });
                let skips_sync = Planted::FloorUnsynced.is_armed(self.options.planted);
                return match self.epochs.is_floor_durable() || skips_sync {
                    true => self.answer_leader(now, round, *answer),
                    false => self.answer_durably(now, round, PeerMessage::Collected { answer }),
                };
            }
        };
        let owners = self.view.owners(partition.0, partition.1);
        let rank = |node: NodeId| owners.iter().position(|owner| *owner == node);
        if rank(round.0) < rank(self.me) {
            self.tombstone_gc.leave(now, partition);
        }
        self.start(now, machine, None, Kind::Replica);
    }

    pub(super) fn answer_leader(&mut self, now: Now, round: RoundId, answer: GcAnswer) {
        self.send_to_any(
            now,
            round.0,
            round.1,
            PeerMessage::Collected { answer: Box::new(answer) },
        );
    }

    /// Sends a GC or epoch message. A message to this node is handled directly.
    pub(crate) fn send_to_any(&mut self, now: Now, to: NodeId, token: u64, message: PeerMessage) {
        match message {
            message if to != self.me => self.send(to, token, message),
            PeerMessage::Collect { step } => self.handle_gc_step(now, (to, token), *step),
            PeerMessage::Epoch { .. }
            | PeerMessage::Edits { .. }
            | PeerMessage::Propose { .. }
            | PeerMessage::AskDuty => self.handle_epoch_message(now, (to, token), message),
            PeerMessage::AskUsage { round, reporters, of_all } => {
                self.report_usage(now, (to, token), (round, of_all), reporters);
            }
            PeerMessage::AskPosition => self.report_position(now, (to, token)),
            PeerMessage::AskFloor { bucket, absent } => {
                self.report_floor(now, (to, token), &bucket, absent, self.view.position().revision)
            }
            message => {
                self.turn(now, Token(token), |machine, turn| machine.on_reply(turn, to, message));
            }
        }
    }

    /// Whether a message is a write from a machine that a GC round has fenced off.
    pub(crate) fn is_fenced_off(&self, from: NodeId, token: u64, message: &PeerMessage) -> bool {
        let (PeerMessage::Replicate { .. }
        | PeerMessage::Deliver { .. }
        | PeerMessage::Accept { .. }
        | PeerMessage::Hold { .. }) = message
        else {
            return false;
        };
        let is_armed = |bug: Planted| bug.is_armed(self.options.planted);
        let is_delivery = matches!(message, PeerMessage::Deliver { .. });
        if is_armed(Planted::LateWritesTaken)
            || is_armed(Planted::LateDeliveriesTaken) && is_delivery
        {
            return false;
        }
        self.tombstone_gc.promises.refuses(from, token)
    }
}

fn answer(turn: &mut Turn<'_>, (leader, token): RoundId, answer: GcAnswer) -> Progress {
    turn.send_to_any(leader, token, PeerMessage::Collected { answer: Box::new(answer) });
    Progress::Done
}

/// Starts to watch a partition, and checks that this node holds no hints for it.
#[derive(Clone)]
struct WatchStep {
    round: RoundId,
    partition: ClassPartition,
    /// Other rounds of the same leader that are running.
    others: Vec<u64>,
}

impl Writes<TombstoneGc> for WatchStep {}

impl Machine for WatchStep {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (class, partition) = self.partition;
        turn.tombstone_gc.write(self).promises.watch(
            turn.now,
            self.partition,
            self.round,
            &self.others,
        );
        turn.store(StoreRequest::HintTargets { token: turn.token, class, partition });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let outcome = match event {
            StoreEvent::HintTargets { holds: false, .. } => {
                // Values must have expired by this node's own clock, too, even if the others consider it wrong.
                let own_ms = turn.clocks.own_wall_ms(turn.now);
                GcAnswer::Watching { wall_ms: own_ms.min(turn.now.wall_ms) }
            }
            StoreEvent::HintTargets { targets, .. } => GcAnswer::Holds { targets },
            StoreEvent::Refused { reason, .. } => GcAnswer::Refused { reason: refusal_of(reason) },
            StoreEvent::Poisoned { .. } => return Progress::Done,
            _ => return Progress::Waiting,
        };
        answer(turn, self.round, outcome)
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // It sets no timer: the store answers every request.
        Progress::Waiting
    }
}

/// Removes the tombstones of a round from this node's store.
#[derive(Clone)]
struct DropStep {
    round: RoundId,
    partition: ClassPartition,
    /// The tombstones whose removal has not started.
    tombstones: VecDeque<Tombstone>,
    in_flight: usize,
    dropped: u32,
}

impl DropStep {
    /// Starts removals up to the concurrency limit. They are not throttled, because each tombstone's confirmation already was.
    fn drop_more(&mut self, turn: &mut Turn<'_>) -> Progress {
        let room = turn.shrink.size(limits::GC_DROPS) - self.in_flight;
        for tombstone in self.tombstones.drain(..room.min(self.tombstones.len())) {
            turn.start(0, Kind::Background, Box::new(DropTombstone(tombstone)));
            self.in_flight += 1;
        }
        if self.in_flight > 0 {
            return Progress::Waiting;
        }
        if self.round.0 != turn.me {
            turn.tombstone_gc.write(self).look_again(self.partition);
        }
        answer(turn, self.round, GcAnswer::Dropped { count: self.dropped })
    }
}

impl Writes<TombstoneGc> for DropStep {}

impl Machine for DropStep {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (me, view, partition) = (turn.me, turn.view, self.partition);
        let (now, rest_ms) = (turn.now, turn.tombstone_gc.rest_ms());
        // The grace period must have passed by this node's clock too.
        let has_rested =
            turn.tombstone_gc.write(self).promises.has_rested(now, partition, self.round, rest_ms);
        self.tombstones.retain(|one| {
            has_rested
                && (one.key.class, one.key.partition) == partition
                && wrong_place(me, view, &one.key, &[Space::Owned]).is_none()
        });
        self.drop_more(turn)
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, _index: usize, outcome: ChildOutcome) -> Progress {
        self.in_flight -= 1;
        self.dropped += u32::from(outcome == ChildOutcome::Done);
        self.drop_more(turn)
    }

    fn on_epoch(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // The new epoch may add owners that have not confirmed these tombstones. A later round removes them.
        self.tombstones.clear();
        Progress::Waiting
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}

/// Removes one tombstone.
#[derive(Clone)]
struct DropTombstone(Tombstone);

impl Writes<TombstoneGc> for DropTombstone {}

impl Machine for DropTombstone {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (token, Tombstone { key, digest, spent }) = (turn.token, self.0.clone());
        let what = match spent.is_empty() {
            true => Obsolete::Tombstone(digest),
            false => Obsolete::Entries(spent),
        };
        turn.store(match Planted::ReapsBlindly.is_armed(turn.planted) {
            true => StoreRequest::Remove { token, key },
            false => StoreRequest::Collect { token, key, what },
        });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let outcome = match event {
            StoreEvent::Collecting { clock, .. } => {
                let hash = self.0.key.key_hash();
                turn.tombstone_gc.write(self).collected.note(hash, &clock);
                // Logged before the removal is durable, because reads already miss the tombstone.
                turn.note(EventKey::with_hash(&self.0.key, hash), Happened::Reclaimed);
                return Progress::Waiting;
            }
            StoreEvent::Durable { .. } => {
                turn.stats.collected += 1;
                ChildOutcome::Done
            }
            StoreEvent::Refused { .. } => {
                // The key was written again, or the store is busy. The next round finds the tombstone if it is still there.
                ChildOutcome::Failed
            }
            StoreEvent::Poisoned { .. } => ChildOutcome::Failed,
            _ => return Progress::Waiting,
        };
        turn.finish(outcome)
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}

/// Records whether this node was given a hint for a partition, or lost records.
#[derive(Clone, Copy, Debug)]
struct PartitionWatch {
    since_ns: u64,
    is_disturbed: bool,
}

/// This node's commitments to GC rounds: the partitions that it watches, and the machines whose writes it rejects.
#[derive(Clone, Debug, Default)]
pub(crate) struct Promises {
    watches: BTreeMap<(ClassPartition, RoundId), PartitionWatch>,
    /// For each node, one fence per process incarnation, oldest first.
    fences: BTreeMap<NodeId, VecDeque<Settled>>,
}

impl Promises {
    /// Starts a watch, and ends those of the leader's earlier rounds except `others`. Duplicate messages change nothing.
    pub(crate) fn watch(
        &mut self,
        now: Now,
        partition: ClassPartition,
        round: RoundId,
        others: &[u64],
    ) {
        let of_leader = (partition, (round.0, 0))..=(partition, (round.0, u64::MAX));
        let ended = self.watches.range(of_leader).map(|(of, _)| *of);
        let ended = ended.filter(|(_, other)| *other != round && !others.contains(&other.1));
        for of in ended.collect::<Vec<_>>() {
            self.watches.remove(&of);
        }
        let watch = PartitionWatch { since_ns: now.mono_ns, is_disturbed: false };
        self.watches.entry((partition, round)).or_insert(watch);
    }

    /// Disturbs the watches of a partition, because this node stores a hint for it.
    pub(crate) fn given(&mut self, key: &RecordKey) {
        let partition = (key.class, key.partition);
        let all = (partition, (NodeId(0), 0))..=(partition, (NodeId(u128::MAX), u64::MAX));
        self.watches.range_mut(all).for_each(|(_, watch)| watch.is_disturbed = true);
    }

    /// Disturbs all watches, because this node may have lost confirmed tombstones.
    pub(crate) fn lose(&mut self) {
        self.watches.values_mut().for_each(|watch| watch.is_disturbed = true);
    }

    /// Ends all watches, because an epoch change has aborted all rounds.
    pub(crate) fn forget_watches(&mut self) {
        self.watches.clear();
    }

    /// Whether a round's watch exists and is undisturbed.
    pub(crate) fn is_quiet(&self, partition: ClassPartition, round: RoundId) -> bool {
        self.watches.get(&(partition, round)).is_some_and(|watch| !watch.is_disturbed)
    }

    /// Ends a round's watch. Returns whether it lasted at least `rest_ms`.
    pub(crate) fn has_rested(
        &mut self,
        now: Now,
        partition: ClassPartition,
        round: RoundId,
        rest_ms: u64,
    ) -> bool {
        let watch = self.watches.remove(&(partition, round));
        watch.is_some_and(|watch| now.mono_ns.saturating_sub(watch.since_ns) / 1_000_000 >= rest_ms)
    }

    /// Starts to reject writes from the machines that had ended when their nodes settled.
    pub(crate) fn fence(&mut self, settled: Vec<Settled>, planted: Option<Planted>) {
        for settled in settled {
            let lives = self.fences.entry(settled.node).or_default();
            let further = since(settled.first, settled.before);
            match lives.iter_mut().find(|life| life.first == settled.first) {
                Some(_) if Planted::FenceNotAdvanced.is_armed(planted) => {}
                Some(life) if since(life.first, life.before) < further => *life = settled,
                Some(_) => {}
                None => lives.push_back(settled),
            }
            if lives.len() > limits::GC_LIVES {
                lives.pop_front();
            }
        }
    }

    /// Whether a message comes from a machine that had ended when its node settled.
    pub(crate) fn refuses(&self, from: NodeId, token: u64) -> bool {
        let number = number_of(Token(token));
        let is_over = |life: &Settled| since(life.first, number) < since(life.first, life.before);
        self.fences.get(&from).is_some_and(|lives| lives.iter().any(is_over))
    }
}

/// A round that waits for the machines that were running when its settle message arrived.
#[derive(Clone, Copy, Debug)]
struct SettleWait {
    round: RoundId,
    /// The sequence numbers of this process's first machine, and of the first machine that the round does not wait for.
    first: u64,
    before: u64,
    /// The scan resumes at this slot. Earlier slots hold no machine to wait for.
    slot: usize,
}

/// The rounds that wait for this node to settle, the earliest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct SettleQueue {
    waiting: VecDeque<SettleWait>,
}

impl SettleQueue {
    /// Adds a round. False if there is no room for it.
    pub(crate) fn add(&mut self, machines: &Machines, round: RoundId) -> bool {
        let has_room = self.waiting.len() < limits::GC_ROUNDS;
        if has_room {
            let (first, before) = machines.numbers();
            self.waiting.push_back(SettleWait { round, first, before, slot: 0 });
        }
        has_room
    }

    /// The next round whose wait is over. Later ones wait for more machines, so it is enough to check the earliest.
    pub(crate) fn take_settled(
        &mut self,
        machines: &Machines,
        me: NodeId,
    ) -> Option<(RoundId, Settled)> {
        let next = self.waiting.front_mut()?;
        if let Some(slot) = machines.carrier_before(next.before, next.slot) {
            next.slot = slot;
            return None;
        }
        let SettleWait { round, first, before, .. } = self.waiting.pop_front()?;
        Some((round, Settled { node: me, first, before }))
    }
}

/// The vector clocks of the tombstones that this node removed most recently.
///
/// A session may list a version that has since been deleted and garbage-collected. An owner without a record cannot tell that from a
/// version that it never received, and would have to ask all owners. But if one of these clocks covers the version, it was deleted on all
/// of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovedClocks {
    clocks: BTreeMap<KeyHash, Clock>,
    oldest_first: VecDeque<KeyHash>,
    /// The total number of entries in `clocks`.
    entries: usize,
}

impl RemovedClocks {
    /// Remembers the vector clock of a tombstone that is being removed.
    pub(crate) fn note(&mut self, key: KeyHash, clock: &Clock) {
        let known = self.clocks.entry(key).or_default();
        let (merged, before) = (known.merge(clock), known.len());
        self.entries += merged.len() - before;
        *known = merged;
        if before == 0 {
            self.oldest_first.push_back(key);
        }
        while self.entries > limits::COLLECTED_ENTRIES
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.entries -= self.clocks.remove(&oldest).map_or(0, |clock| clock.len());
        }
    }

    /// Whether a version of the key is known to have been deleted, and its tombstone removed.
    pub(crate) fn covers(&self, key: KeyHash, dot: Dot) -> bool {
        self.clocks.get(&key).is_some_and(|clock| clock.covers(dot))
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{Actor, Clock, Dot, Key, RecordKey, Space};
    use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};
    use kvorum_store::Now;

    use super::{Promises, RemovedClocks};
    use crate::engine::cluster::view::ClassPartition;
    use crate::limits::COLLECTED_ENTRIES;
    use crate::peer_message::Settled;

    const PARTITION: ClassPartition = (ClassId(0), PartitionId(3));
    const LEADER: NodeId = NodeId(7);

    fn at(ms: u64) -> Now {
        Now { mono_ns: ms * 1_000_000, wall_ms: 0 }
    }

    fn hinted(partition: u32) -> RecordKey {
        let (bucket, key) = ("b".parse().unwrap(), Key::new("k").unwrap());
        let partition = PartitionId(partition);
        RecordKey { space: Space::Hinted, class: ClassId(0), partition, bucket, key }
    }

    #[test]
    fn what_is_given_disturbs_a_watch_and_no_second_copy_of_it_mends_that() {
        let mut promises = Promises::default();
        assert!(!promises.is_quiet(PARTITION, (LEADER, 1)), "nobody watches");
        promises.watch(at(0), PARTITION, (LEADER, 1), &[]);
        promises.given(&hinted(4));
        assert!(promises.is_quiet(PARTITION, (LEADER, 1)), "another partition");
        promises.given(&hinted(3));
        promises.watch(at(1), PARTITION, (LEADER, 1), &[]);
        assert!(!promises.is_quiet(PARTITION, (LEADER, 1)));
        promises.watch(at(1), PARTITION, (LEADER, 2), &[]);
        assert!(
            promises.is_quiet(PARTITION, (LEADER, 2)) && !promises.is_quiet(PARTITION, (LEADER, 1))
        );
        promises.watch(at(1), PARTITION, (LEADER, 3), &[2]);
        assert!(
            promises.is_quiet(PARTITION, (LEADER, 2)) && promises.is_quiet(PARTITION, (LEADER, 3))
        );
        assert_eq!(promises.watches.len(), 2, "what has ended is forgotten");
        promises.lose();
        assert!(!promises.is_quiet(PARTITION, (LEADER, 2)));
    }

    #[test]
    fn a_round_is_over_when_its_tombstones_were_asked_for() {
        let mut promises = Promises::default();
        promises.watch(at(0), PARTITION, (LEADER, 1), &[]);
        assert!(!promises.has_rested(at(200), PARTITION, (LEADER, 9), 100), "another round");
        assert!(!promises.has_rested(at(99), PARTITION, (LEADER, 1), 100), "too early");
        assert!(!promises.has_rested(at(100), PARTITION, (LEADER, 1), 100), "it was over by then");
        promises.watch(at(100), PARTITION, (LEADER, 2), &[]);
        assert!(promises.has_rested(at(200), PARTITION, (LEADER, 2), 100));
    }

    #[test]
    fn a_fence_keeps_out_what_was_before_it_and_nothing_of_another_life() {
        let token = |number: u64| number << 20 | 5;
        let node = NodeId(2);
        let last = u64::MAX >> 20;
        let mut promises = Promises::default();
        promises.fence(vec![Settled { node, first: last - 1, before: 3 }], None);
        for (number, is_refused) in [(last - 2, false), (last - 1, true), (2, true), (3, false)] {
            assert_eq!(promises.refuses(node, token(number)), is_refused, "{number}");
        }
        promises.fence(vec![Settled { node, first: last - 1, before: last }], None);
        assert!(promises.refuses(node, token(2)), "a late copy takes nothing back");
        promises.fence(vec![Settled { node, first: 1_000, before: 1_010 }], None);
        assert!(promises.refuses(node, token(2)) && promises.refuses(node, token(1_009)));
        assert!(!promises.refuses(node, token(1_010)) && !promises.refuses(NodeId(3), token(2)));
    }

    #[test]
    fn the_latest_are_remembered_with_all_that_they_deleted() {
        let mut collected = RemovedClocks::default();
        let key = KeyHash(1);
        let clock = |actor, counter| Clock::of([(Actor(actor), counter)]);
        collected.note(key, &clock(1, 5));
        collected.note(key, &clock(2, 1));
        for (actor, counter, is_covered) in [(1, 5, true), (2, 1, true), (1, 6, false)] {
            assert_eq!(collected.covers(key, Dot::new(Actor(actor), counter)), is_covered);
        }
        assert!(!collected.covers(KeyHash(2), Dot::new(Actor(1), 5)));
        for other in 0..COLLECTED_ENTRIES as u128 {
            collected.note(KeyHash(2 + other), &clock(3, 1));
        }
        assert!(!collected.covers(key, Dot::new(Actor(1), 5)), "the oldest are forgotten");
        assert_eq!(
            (collected.entries, collected.clocks.len()),
            (COLLECTED_ENTRIES, COLLECTED_ENTRIES)
        );
    }
}
