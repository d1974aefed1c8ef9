//! Corruption repair: replaces an unreadable record with the merge of the other replicas. Task kinds and metrics call it *healing*.
//!
//! An acknowledged write may have been stored only in the damaged record and on one other owner. So the record counts as damaged until
//! *every* other owner has replied. Partial results are still merged at once, as an extra copy. A reply counts even if that owner's record
//! is damaged or its log was lost. An owner that is unreachable or has a transient read error is asked again later.
//!
//! If no owner has a record, the fallbacks are read, and then the owners again in case a hint was delivered in between. If no node has a
//! record, it stays damaged: this owner may have had the only copy of an acknowledged write, so the key must not read as absent. That also
//! applies to a tombstone that the others have already removed. The next write of the key clears the damage; a delete finds nothing to
//! delete.
//!
//! An index rebuild takes the key of a corrupt record from that record, so the key may be corrupt too. No client can write a
//! key that does not hash to its partition, so its entry is removed. The same goes for a key of an unknown bucket that no node has.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{Happened, OwnerCause, TaskKind};
use kvorum_protocol::{EncodedSet, RecordKey, Space, VersionSet};
use kvorum_ring::NodeId;
use kvorum_store::{DamageNotice, Now, StoreEvent, StoreRequest, StoreWrite};

use crate::engine::Engine;
use crate::engine::cluster::quorum::Quorum;
use crate::engine::kernel::events::EventKey;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::options::Shrink;
use crate::engine::sync::read_repair::Holdings;
use crate::limits;
use crate::peer_message::{FetchOutcome, PeerMessage};

impl Engine {
    /// Queues a damaged record for repair. Hints are not repaired, because the owners have no copy of them.
    pub(crate) fn handle_damage(&mut self, now: Now, notice: &DamageNotice) {
        match notice {
            DamageNotice::Record { key, .. } | DamageNotice::Doubt { key } => {
                if key.space == Space::Owned && self.damaged.add(now, key) {
                    self.events.note(now, EventKey::of(key), Happened::FoundDamaged);
                }
                if self.view.is_consensus(&key.bucket) {
                    self.turn_all(now, |machine, turn| machine.on_loss(turn, Some(key)));
                }
            }
            DamageNotice::Unreadable { .. }
            | DamageNotice::Segment { .. }
            | DamageNotice::IndexRebuildStarted
            | DamageNotice::IndexRebuilt { .. }
            | DamageNotice::Tree { .. } => {}
        }
    }

    /// Starts the attempts that are due.
    pub(crate) fn start_corruption_repairs(&mut self, now: Now) {
        while let Some(key) = self.damaged.take_due(now) {
            let repair =
                CorruptionRepair { key, phase: AttemptPhase::Waiting, has_second_loss: false };
            self.start(now, Box::new(repair), None, Kind::Background);
        }
    }
}

#[derive(Clone)]
enum AttemptPhase {
    /// Waiting for the background scheduler.
    Waiting,
    /// Other nodes are being asked.
    Asking { asked: Asked, nodes: Quorum, holdings: Holdings },
    /// The merge of their records is being written.
    Writing {
        /// Every other owner has answered.
        is_complete: bool,
        /// No owner has a record, this one included.
        is_absent: bool,
    },
}

/// The groups of nodes to read, in order.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    Owners,
    Fallbacks,
    OwnersAgain,
}

/// One attempt to repair a record.
#[derive(Clone)]
struct CorruptionRepair {
    key: RecordKey,
    phase: AttemptPhase,
    /// Another node may have lost writes of the key too.
    has_second_loss: bool,
}

impl CorruptionRepair {
    fn end(&self, turn: &mut Turn<'_>, outcome: AttemptOutcome) -> Progress {
        turn.stats.healed += u64::from(outcome == AttemptOutcome::Repaired);
        turn.damaged.write(self).end(turn.now, &self.key, outcome);
        let (done, total) = turn.damaged.progress();
        turn.report_progress((TaskKind::Healings, None), done, total);
        Progress::Done
    }

    /// Asks the other owners, if the scheduler allows it.
    fn begin(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.has_corrupt_key(turn) {
            return self.remove(turn);
        }
        // A former owner removes the record instead. A repair could recreate it after the handover.
        if !turn.view.owners(self.key.class, self.key.partition).contains(&turn.me) {
            return self.end(turn, AttemptOutcome::Unrecoverable);
        }
        if let Err(at_ns) = turn.begin_step(TaskKind::Healings, None) {
            turn.wake_at(at_ns);
            return Progress::Waiting;
        }
        self.ask(turn, Asked::Owners, Holdings::default())
    }

    fn has_corrupt_key(&self, turn: &Turn<'_>) -> bool {
        turn.view.layout().partitions().partition_of(self.key.key_hash()) != self.key.partition
    }

    /// Removes the entry of a corrupt key.
    fn remove(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.phase = AttemptPhase::Writing { is_complete: true, is_absent: true };
        turn.store(StoreRequest::Remove { token: turn.token, key: self.key.clone() });
        Progress::Waiting
    }

    fn ask(&mut self, turn: &mut Turn<'_>, asked: Asked, holdings: Holdings) -> Progress {
        let RecordKey { class, partition, .. } = self.key;
        let (mut nodes, space) = match asked {
            Asked::Fallbacks if turn.view.epoch.former().is_some() => {
                (turn.view.holders(class, partition), Space::Hinted)
            }
            Asked::Fallbacks => (turn.view.fallbacks(class, partition), Space::Hinted),
            _ => (turn.view.owners(class, partition), Space::Owned),
        };
        let deadline_ms = limits::HEAL_DEADLINE_MS;
        turn.wake_at(turn.now.after_ms(deadline_ms.into()));
        nodes.retain(|node| *node != turn.me);
        let nodes = Quorum::new(nodes.len(), &nodes, |node| turn.reaches(node));
        for node in nodes.awaited() {
            let key = self.key.clone().in_space(space);
            turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
        }
        self.phase = AttemptPhase::Asking { asked, nodes, holdings };
        self.write(turn)
    }

    /// Whether a handover is running, and the other owners may all lack a write: one has lost data, they are fewer than before, or
    /// there are none.
    fn needs_former_owners(&self, turn: &Turn<'_>) -> bool {
        let RecordKey { class, partition, .. } = self.key;
        let former = turn.view.epoch.former().and_then(|it| it.preference(class, partition));
        let owners = turn.view.owners(class, partition).len();
        former.is_some_and(|former| {
            self.has_second_loss || owners < former.owners().len() || owners == 1
        })
    }

    /// Writes the merged record once no reply is pending.
    fn write(&mut self, turn: &mut Turn<'_>) -> Progress {
        let AttemptPhase::Asking { asked, nodes, holdings } = &self.phase else {
            return Progress::Waiting;
        };
        if !nodes.is_settled() {
            return Progress::Waiting;
        }
        let is_complete = nodes.is_complete();
        let has_fallbacks = || !turn.view.fallbacks(self.key.class, self.key.partition).is_empty();
        let next = match asked {
            // A former owner may have the last copy of a write. It answers like a fallback.
            Asked::Owners if self.needs_former_owners(turn) => Some(Asked::Fallbacks),
            Asked::Owners if holdings.merged().is_none() && has_fallbacks() => {
                Some(Asked::Fallbacks)
            }
            // If the coordinator of a lost vote has lost its record too, its other voters had all voted by then.
            Asked::Owners if turn.view.is_consensus(&self.key.bucket) => Some(Asked::OwnersAgain),
            Asked::Fallbacks => Some(Asked::OwnersAgain),
            _ => None,
        };
        if let Some(next) = next.filter(|_| is_complete) {
            return self.ask(turn, next, holdings.clone());
        }
        // After a second loss, a value may have been chosen without the owners that have only a promise.
        let proves_nothing = |set: &EncodedSet| self.has_second_loss && set.is_only_promise();
        let merged = holdings.merged().filter(|set| !proves_nothing(set)).cloned();
        let write = match (merged, is_complete) {
            (None, false) => return self.end(turn, AttemptOutcome::Unfinished),
            (None, true) if turn.view.in_catalog(&self.key.bucket).is_none() => {
                return self.remove(turn);
            }
            // This clears the damage only if the key was written here since it was damaged.
            (None, true) => StoreWrite::Heal { set: EncodedSet::new(&VersionSet::empty()) },
            (Some(set), false) => StoreWrite::Merge { set },
            (Some(set), true) => StoreWrite::Heal { set },
        };
        self.phase = AttemptPhase::Writing { is_complete, is_absent: false };
        let (token, key) = (turn.token, self.key.clone());
        turn.store(StoreRequest::Write { token, key, hint: None, write });
        Progress::Waiting
    }
}

impl Writes<DamagedRecords> for CorruptionRepair {}

impl Machine for CorruptionRepair {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.begin(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match (&mut self.phase, event) {
            (AttemptPhase::Writing { is_absent, .. }, StoreEvent::Applied { set, .. }) => {
                *is_absent = set.is_empty();
                Progress::Waiting
            }
            (AttemptPhase::Writing { is_complete, is_absent }, StoreEvent::Durable { .. }) => {
                let outcome = match (*is_complete, *is_absent) {
                    (false, _) => AttemptOutcome::Unfinished,
                    (true, true) => AttemptOutcome::Unrecoverable,
                    (true, false) => AttemptOutcome::Repaired,
                };
                self.end(turn, outcome)
            }
            (_, StoreEvent::Refused { .. }) => self.end(turn, AttemptOutcome::Unfinished),
            (_, StoreEvent::Poisoned { .. }) => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        if let (
            AttemptPhase::Asking { nodes, holdings, .. },
            PeerMessage::Fetched { outcome, transient, rebuilding, .. },
        ) = (&mut self.phase, message)
            && nodes.awaits(from)
        {
            self.has_second_loss |= rebuilding || matches!(outcome, FetchOutcome::Damaged);
            match holdings.take(from, outcome) {
                Ok(()) if transient => nodes.fail(from, OwnerCause::Damaged),
                Ok(()) => nodes.count(from),
                Err(cause) => nodes.fail(from, cause),
            }
        }
        self.write(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        if let AttemptPhase::Asking { nodes, .. } = &mut self.phase {
            nodes.fail(node, OwnerCause::Unreachable);
        }
        self.write(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match &mut self.phase {
            AttemptPhase::Waiting => return self.begin(turn),
            AttemptPhase::Asking { nodes, .. } => nodes.expire(),
            AttemptPhase::Writing { .. } => {}
        }
        self.write(turn)
    }
}

/// The result of one attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AttemptOutcome {
    /// The merge of all other owners' records is durable here.
    Repaired,
    /// Retrying is useless: no node has a record, this node is no longer an owner, or the key is corrupt.
    Unrecoverable,
    /// A node did not answer, or the store refused the write.
    Unfinished,
}

/// The retry state of a damaged record.
#[derive(Clone, Copy, Debug)]
struct DamagedRecord {
    /// The pause after the next unfinished attempt.
    pause_ms: u64,
    /// When the next attempt is due; `None` while one is running.
    due_ns: Option<u64>,
    /// The store reported it again during the attempt, so another attempt may succeed.
    is_reported_again: bool,
}

impl DamagedRecord {
    fn due(now: Now) -> DamagedRecord {
        DamagedRecord {
            pause_ms: limits::HEAL_REST_MS,
            due_ns: Some(now.mono_ns),
            is_reported_again: false,
        }
    }
}

/// The queue of damaged records that await repair.
#[derive(Clone, Debug, Default)]
pub(crate) struct DamagedRecords {
    records: BTreeMap<RecordKey, DamagedRecord>,
    due: BTreeSet<(u64, RecordKey)>,
    /// Running attempts.
    in_flight: usize,
    /// Records that were removed from the list since it was last empty.
    done: usize,
    shrink: Shrink,
}

impl DamagedRecords {
    pub(crate) fn new(shrink: Shrink) -> DamagedRecords {
        DamagedRecords { shrink, ..DamagedRecords::default() }
    }

    /// Adds a record, and returns whether it is new. If the list is full, the next scrub finds the record again.
    pub(crate) fn add(&mut self, now: Now, key: &RecordKey) -> bool {
        if let Some(record) = self.records.get_mut(key) {
            record.is_reported_again = record.due_ns.is_none();
            return false;
        }
        if self.records.is_empty() {
            self.done = 0;
        }
        if self.records.len() < limits::HEALS {
            self.records.insert(key.clone(), DamagedRecord::due(now));
            self.due.insert((now.mono_ns, key.clone()));
        }
        true
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// The finished and total number of records since the queue was last empty.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.done as u64, (self.done + self.records.len()) as u64)
    }

    /// When the next attempt may start, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        let has_room = self.in_flight < self.shrink.size(limits::HEALS_AT_ONCE);
        self.due.first().map(|(due_ns, _)| *due_ns).filter(|_| has_room)
    }

    /// Returns a record whose attempt is due, and marks the attempt as running.
    pub(crate) fn take_due(&mut self, now: Now) -> Option<RecordKey> {
        self.next_ns().filter(|next_ns| *next_ns <= now.mono_ns)?;
        let (_, key) = self.due.pop_first()?;
        if let Some(record) = self.records.get_mut(&key) {
            record.due_ns = None;
        }
        self.in_flight += 1;
        Some(key)
    }

    /// Records the outcome of an attempt, and schedules a retry if needed.
    pub(crate) fn end(&mut self, now: Now, key: &RecordKey, outcome: AttemptOutcome) {
        self.in_flight -= 1;
        match (outcome, self.records.get_mut(key)) {
            (AttemptOutcome::Unfinished, Some(record)) => {
                let due_ns = now.after_ms(self.shrink.interval_ms(record.pause_ms));
                record.due_ns = Some(due_ns);
                record.pause_ms = (record.pause_ms * 2).min(limits::HEAL_REST_LONGEST_MS);
                self.due.insert((due_ns, key.clone()));
            }
            (AttemptOutcome::Unrecoverable, Some(record)) if record.is_reported_again => {
                *record = DamagedRecord::due(now);
                self.due.insert((now.mono_ns, key.clone()));
            }
            _ => self.done += usize::from(self.records.remove(key).is_some()),
        }
    }

    /// Ends all backoffs, because the attempts may have been waiting for the peer that came up.
    pub(crate) fn on_peer_up(&mut self, now: Now) {
        for (_, key) in std::mem::take(&mut self.due) {
            if let Some(record) = self.records.get_mut(&key) {
                *record = DamagedRecord::due(now);
                self.due.insert((now.mono_ns, key));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{Key, RecordKey};
    use kvorum_ring::{ClassId, PartitionCount};
    use kvorum_store::Now;

    use super::{AttemptOutcome, DamagedRecords};
    use crate::limits;

    fn key(number: usize) -> RecordKey {
        let key = Key::new(number.to_be_bytes().to_vec()).unwrap();
        RecordKey::new(ClassId(0), PartitionCount::default(), "b".parse().unwrap(), key)
    }

    #[test]
    fn few_are_tried_at_once_and_what_comes_to_nothing_rests_longer_and_longer() {
        let (mut records, mut now) = (DamagedRecords::default(), Now::default());
        for number in 0..limits::HEALS + 9 {
            records.add(now, &key(number));
        }
        records.add(now, &key(0));
        assert_eq!(records.len(), limits::HEALS, "bounded, and each once");
        let taken: Vec<RecordKey> = std::iter::from_fn(|| records.take_due(now)).collect();
        assert_eq!((taken.len(), records.next_ns()), (limits::HEALS_AT_ONCE, None));
        taken[1..].iter().for_each(|key| records.end(now, key, AttemptOutcome::Repaired));
        assert_eq!(records.len(), limits::HEALS - taken.len() + 1);
        while let Some(key) = records.take_due(now) {
            records.end(now, &key, AttemptOutcome::Unrecoverable);
        }
        assert_eq!(records.len(), 1);
        // A record that is reported again during an attempt gets another attempt.
        records.add(now, &taken[0]);
        records.end(now, &taken[0], AttemptOutcome::Unrecoverable);
        assert_eq!(records.take_due(now).as_ref(), Some(&taken[0]));
        let mut rests = Vec::new();
        for _ in 0..20 {
            records.end(now, &taken[0], AttemptOutcome::Unfinished);
            assert_eq!(records.take_due(now), None);
            let due_ns = records.next_ns().unwrap();
            rests.push(due_ns - now.mono_ns);
            now.mono_ns = due_ns;
            assert_eq!(records.take_due(now).as_ref(), Some(&taken[0]));
        }
        assert!(rests.is_sorted() && rests[1] > rests[0]);
        assert_eq!(rests[19], limits::HEAL_REST_LONGEST_MS * 1_000_000);
        records.end(now, &taken[0], AttemptOutcome::Unfinished);
        records.on_peer_up(now);
        assert_eq!(records.take_due(now).as_ref(), Some(&taken[0]), "a peer is back");
    }
}
