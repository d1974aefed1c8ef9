//! Storage for hinted handoff: records held for owners that were unreachable.
//!
//! A hint is a record in a separate key space that lists its target owners. A derived list tracks the keys per owner, for ordered delivery,
//! and their size, to enforce limits. Startup finds the keys in the index and the log tail, then reads a few records at a time for the
//! targets.
//!
//! A *quorum hint* (`bearing` in settings and statistics) counted towards a sloppy quorum, because too few owners had the write. Only an
//! owner's durable acknowledgement removes it. A *best-effort hint* (`spare`) only saves anti-entropy work, and expires. Both kinds are
//! refused when they reach their size limit.
//!
//! A hinted key counts as held in each of its three states:
//! - *Listed*: its record was read or written in this run.
//! - *Unread*: found by startup or an index rebuild. It is not delivered until it has been read.
//! - *Unreadable*: a read failed, though the record may be intact. It accepts no writes, does not block other hints, and is retried with
//!   exponential backoff. Only a best-effort hint that is proven corrupt is discarded.
//!
//! A listed key that is missing from the index means index corruption. If the rebuild does not find it in the log, it counts as corrupt.
//!
//! Totals are maintained incrementally, because reading the statistics blocks requests.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::{BucketName, EncodedSet, Key, Record, RecordKey, Space};
use kvorum_ring::{ClassId, NodeId, PartitionId};

use super::loads::Operation;
use super::table::{Body, Slot};
use super::{Life, Shard};
use crate::clock::NS_PER_MS;
use crate::event::ReadError;
use crate::event::{StoreEvent, StoreRefusal};
use crate::job::HintedKey;
use crate::limits;
use crate::log::{EntryBody, record_bytes};
use crate::planted::Planted;
use crate::request::{Hint, StoreRequest, Token};

/// Hint statistics of a shard. Counters start when it is opened. Byte counts are estimates that include log and memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HintStats {
    /// Hinted keys.
    pub keys: usize,
    /// Hints that have not been read since startup.
    pub unread: usize,
    /// Hints that could not be read and will be retried.
    pub unreadable: usize,
    /// Known quorum hints, which must not be dropped.
    pub bearing: usize,
    /// Bytes of quorum hints.
    pub bearing_bytes: usize,
    /// Bytes of best-effort hints.
    pub spare_bytes: usize,
    /// Bytes of hints whose kind is not known yet.
    pub unread_bytes: usize,
    /// Best-effort hints that were dropped for their age.
    pub dropped: u64,
    /// Best-effort hints that were given up because their bytes are damaged, and hints that the log has lost.
    pub damaged: u64,
    /// Quorum hints that were refused for lack of room.
    pub refused: u64,
    /// Best-effort hints that were refused for lack of room.
    pub spare_refused: u64,
}

/// The hints of one owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TargetHints {
    /// The owner.
    pub target: NodeId,
    /// Keys.
    pub keys: usize,
    /// Their approximate size in the log and in memory.
    pub bytes: usize,
    /// Known quorum hints, which must not be dropped.
    pub bearing: usize,
    /// Milliseconds since this process first saw the oldest hint.
    pub oldest_ms: u64,
}

impl Shard {
    /// The current hint statistics.
    pub fn hint_stats(&self) -> HintStats {
        let hints = &self.hints;
        HintStats {
            keys: hints.keys.len(),
            unread: hints.unread.len(),
            unreadable: hints.due.len(),
            bearing: hints.keys.len() - hints.unread.len() - hints.due.len() - hints.spares.len(),
            bearing_bytes: hints.bearing_bytes,
            spare_bytes: hints.spare_bytes,
            unread_bytes: hints.unknown_bytes,
            dropped: hints.dropped,
            damaged: hints.damaged,
            refused: hints.refused,
            spare_refused: hints.spare_refused,
        }
    }

    /// The listed hints of each owner, ascending by id.
    pub fn hint_targets(&self) -> Vec<TargetHints> {
        let now_ns = self.now.mono_ns;
        let stats_of = |(target, listed): (&NodeId, &ForTarget)| {
            let oldest_ns = listed.ages.keys().next().copied().unwrap_or(now_ns);
            TargetHints {
                target: *target,
                keys: listed.keys.len(),
                bytes: listed.bytes,
                bearing: listed.bearing,
                oldest_ms: now_ns.saturating_sub(oldest_ns) / NS_PER_MS,
            }
        };
        self.hints.by_target.iter().map(stats_of).collect()
    }

    /// Whether a partition has any hint. A hint blocks tombstone GC in its partition.
    pub fn holds_hints(&self, class: ClassId, partition: PartitionId) -> bool {
        let counts = |hinted: &Hinted| match hinted {
            Hinted::Unread(_) => !Planted::UnreadUntold.is_armed(self.options.planted),
            Hinted::Unreadable(_) => !Planted::UnreadableUntold.is_armed(self.options.planted),
            _ => true,
        };
        self.hints.of_partition(class, partition).any(|(_, hinted)| counts(hinted))
    }

    /// Replies with the target owners of a partition's hints, based on its first listed keys.
    pub(super) fn answer_hint_targets(
        &mut self,
        token: Token,
        class: ClassId,
        partition: PartitionId,
    ) {
        // A hint that waits for a read is not listed yet, and may be of this partition.
        let holds = self.holds_hints(class, partition) || self.loads.hints > 0;
        let listed =
            self.hints.of_partition(class, partition).filter_map(|(_, hinted)| match hinted {
                Hinted::Listed(known) => Some(&known.targets),
                Hinted::Unread(_) | Hinted::Unreadable(_) => None,
            });
        let targets = listed.take(limits::HINTS_READING).flatten().copied();
        let targets = targets.collect::<BTreeSet<NodeId>>().into_iter().collect();
        self.events.push_back(StoreEvent::HintTargets { token, holds, targets });
    }

    /// Whether a record is hinted.
    pub fn holds_hint(&self, key: &RecordKey) -> bool {
        self.hints.keys.contains_key(key)
    }

    /// Milliseconds since this process first saw a hint; `None` if it is unread.
    pub(super) fn held_ms(&self, key: &RecordKey) -> Option<u64> {
        let since_ns = self.hints.known(key)?.since_ns;
        Some(self.now.mono_ns.saturating_sub(since_ns) / NS_PER_MS)
    }

    /// Whether there is no room for a hint of the given size.
    pub(super) fn has_no_place_for(&self, hint: &Hint, bytes: usize) -> bool {
        let most = match hint.spare {
            true => self.options.spare_bytes,
            false => self.options.bearing_bytes,
        };
        self.hints.taken(hint.spare) + bytes + limits::HINT_LISTING_BYTES > most
    }

    /// For [`Planted::BearingDropped`]: drops the first hint to make room, even if it counted towards a quorum.
    pub(super) fn make_room_for(&mut self, request: &StoreRequest) {
        if let StoreRequest::Write { hint: Some(hint), write, .. } = request
            && self.has_no_place_for(hint, write.bytes())
            && let Some((key, _)) =
                self.hints.keys.iter().find(|(_, hinted)| matches!(hinted, Hinted::Listed(_)))
        {
            self.operate(key.clone(), Operation::DropHint { even_quorum_hint: true });
        }
    }

    /// Answers with a page of an owner's hints.
    pub(super) fn list_hints(
        &mut self,
        token: Token,
        target: NodeId,
        after: Option<&RecordKey>,
        limit: usize,
    ) {
        let (keys, more) = self.hints.page(target, after, limit);
        let unread =
            !self.hints.unread.is_empty() || self.loads.hints > 0 || self.hints.has_read_errors();
        self.events.push_back(StoreEvent::Hints { token, keys, more, unread });
    }

    /// Answers with a page of the hints of all owners.
    pub(super) fn list_all_hints(&mut self, token: Token, after: Option<&RecordKey>, limit: usize) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut all = self.hints.keys.range::<RecordKey, _>((from, Bound::Unbounded));
        let listed = |(key, hinted): (&RecordKey, &Hinted)| match hinted {
            Hinted::Listed(known) => (key.clone(), known.targets.to_vec()),
            Hinted::Unread(_) | Hinted::Unreadable(_) => (key.clone(), Vec::new()),
        };
        let hints: Vec<_> = all.by_ref().take(limit).map(listed).collect();
        let is_best_effort = |key: &&RecordKey| self.hints.known(key).is_some_and(|it| it.spare);
        let best_effort =
            hints.iter().map(|(key, _)| key).filter(is_best_effort).cloned().collect();
        let (more, awaited) = (all.next().is_some(), self.loads.to_be_written());
        self.events.push_back(StoreEvent::AllHints { token, hints, best_effort, more, awaited });
    }

    /// An owner has durably stored a hinted record. A record that has changed since stays, because the owner lacks the change.
    pub(super) fn end_hint(
        &mut self,
        token: Token,
        slot: Option<Slot>,
        key: &RecordKey,
        target: NodeId,
        set: &EncodedSet,
    ) {
        let delivered = self.table.record(slot).filter(|record| record.set == *set);
        let Some(mut record) = delivered.map(|record| Record::clone(record)) else {
            return self.await_sync(token, slot);
        };
        record.hinted_for.retain(|other| *other != target);
        if record.hinted_for.is_empty() {
            return self.remove(Some(token), slot, key);
        }
        if self.lacks_room_for_set(record.set.encoded().len()) {
            return self.refuse(token, StoreRefusal::DiskFull);
        }
        let slot = self.append(slot, EntryBody::Record(record.into()));
        self.await_sync(token, Some(slot));
    }

    /// Counts a hint that was refused for lack of room.
    pub(super) fn hint_refused(&mut self, hint: &Hint) {
        match hint.spare {
            true => self.hints.spare_refused += 1,
            false => self.hints.refused += 1,
        }
    }

    /// Reads unread hints, retries unreadable ones, and drops expired best-effort hints.
    pub(super) fn advance_hints(&mut self) {
        if self.life != Life::Open || self.is_reindexing() {
            return;
        }
        while let Some(key) = self.hints.next_to_read(self.now.mono_ns) {
            self.operate(key, Operation::LearnHint);
        }
        for key in self.hints.take_old(self.now.mono_ns, self.options.spare_ms) {
            self.operate(key, Operation::DropHint { even_quorum_hint: false });
        }
    }

    /// When the next hint is to be read or dropped.
    pub(super) fn hints_deadline(&self) -> Option<u64> {
        let is_at_work = self.life == Life::Open && !self.is_reindexing();
        is_at_work.then(|| self.hints.deadline(self.now.mono_ns, self.options.spare_ms)).flatten()
    }

    /// Reconciles the list with the rebuilt index. Listed keys that it lacks are lost. Unlisted keys were missing from the old index.
    pub(super) fn find_hints(&mut self, keys: Vec<HintedKey>) {
        let lost = self.hints.retain_only(&keys);
        self.hints.damaged += lost as u64;
        self.hints.find(keys);
    }

    /// Handles the background load of an unread or unreadable hint.
    pub(super) fn learn_hint(&mut self, slot: Option<Slot>, key: &RecordKey) {
        self.hints.end_reading(1);
        if let None | Some(Hinted::Listed(_)) = self.hints.keys.get(key) {
            return;
        }
        match slot.map(|slot| self.table.entry(slot).body.clone()) {
            Some(Body::Record(record)) => self.hint_is_readable(&record),
            Some(Body::Damaged) => drop(self.set_hint_aside(key, ReadError::Damaged)),
            Some(Body::Removed { .. } | Body::Gone) | None => self.hints.forget(key),
        }
    }

    /// Lists a hint after a successful read, and notifies the engine if it was unreadable before.
    pub(super) fn hint_is_readable(&mut self, record: &Record) {
        let was_unreadable = match self.hints.keys.get(&record.key) {
            None | Some(Hinted::Listed(_)) => return,
            Some(Hinted::Unread(_)) => false,
            Some(Hinted::Unreadable(_)) => true,
        };
        self.hints.note(record, self.now.mono_ns);
        if was_unreadable {
            let targets = record.hinted_for.clone();
            self.events.push_back(StoreEvent::HintReadable { targets });
        }
    }

    /// Marks a hint as unreadable. Returns false if it already was.
    pub(super) fn set_hint_aside(&mut self, key: &RecordKey, error: ReadError) -> bool {
        self.hints.set_aside(key, error, self.now.mono_ns)
    }

    /// Whether a corrupt hint may be discarded: it is best-effort, and there is room for a removal marker.
    pub(super) fn may_give_up(&self, key: &RecordKey) -> bool {
        self.hints.known(key).is_some_and(|known| known.spare) && !self.lacks_room_for_marker()
    }

    /// Discards a corrupt hint.
    pub(super) fn give_up_hint(&mut self, slot: Slot, key: &RecordKey) {
        self.hints.damaged += 1;
        self.remove(None, Some(slot), key);
        self.events.push_back(StoreEvent::HintDropped { key: key.clone() });
    }

    /// Drops an expired hint, unless it has become a quorum hint.
    pub(super) fn drop_hint(
        &mut self,
        slot: Option<Slot>,
        key: &RecordKey,
        even_quorum_hint: bool,
    ) {
        let may_go = |record: &Arc<Record>| record.spare || even_quorum_hint;
        if !self.table.record(slot).is_some_and(may_go) || self.lacks_room_for_marker() {
            return;
        }
        self.hints.dropped += 1;
        self.remove(None, slot, key);
        self.events.push_back(StoreEvent::HintDropped { key: key.clone() });
    }
}

/// The metadata of a hint whose record was read or written in this run.
#[derive(Clone, Debug)]
pub(super) struct Known {
    targets: Box<[NodeId]>,
    spare: bool,
    bytes: usize,
    /// When this process first saw it.
    since_ns: u64,
}

#[derive(Clone, Debug)]
pub(super) enum Hinted {
    Listed(Known),
    /// With its approximate size.
    Unread(usize),
    Unreadable(Unreadable),
}

/// A hint whose record could not be read.
#[derive(Clone, Debug)]
pub(super) struct Unreadable {
    /// The metadata from before the failure, if any.
    known: Option<Known>,
    /// The hint's size, if `known` is `None`.
    bytes: usize,
    /// Why its last read failed.
    error: ReadError,
    /// The time of the next retry, and the next backoff.
    due_ns: u64,
    backoff_ms: u64,
}

/// The listed hints of one owner.
#[derive(Clone, Debug, Default)]
struct ForTarget {
    keys: BTreeSet<RecordKey>,
    bytes: usize,
    bearing: usize,
    /// The number of keys by the time they were first seen.
    ages: BTreeMap<u64, usize>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Hints {
    pub(super) keys: BTreeMap<RecordKey, Hinted>,
    by_target: BTreeMap<NodeId, ForTarget>,
    /// Listed best-effort hints by age.
    spares: BTreeSet<(u64, RecordKey)>,
    unread: BTreeSet<RecordKey>,
    /// Unreadable keys by when they are tried again.
    due: BTreeSet<(u64, RecordKey)>,
    /// The last unread key requested in the current round of background reads.
    pub(super) cursor: Option<RecordKey>,
    /// Keys that are being read in the background.
    reading: usize,
    bearing_bytes: usize,
    spare_bytes: usize,
    /// Bytes of hints whose kind is not known yet.
    unknown_bytes: usize,
    dropped: u64,
    damaged: u64,
    refused: u64,
    spare_refused: u64,
}

impl Hints {
    /// Adds keys that recovery or an index rebuild found, as unread.
    pub(crate) fn find(&mut self, keys: impl IntoIterator<Item = HintedKey>) {
        for HintedKey { key, bytes } in keys {
            if !self.keys.contains_key(&key) {
                let bytes = bytes + limits::HINT_LISTING_BYTES;
                self.unknown_bytes += bytes;
                self.unread.insert(key.clone());
                self.keys.insert(key, Hinted::Unread(bytes));
            }
        }
    }

    /// Removes every key that is not in `found`, and returns the number removed.
    fn retain_only(&mut self, found: &[HintedKey]) -> usize {
        let found: BTreeSet<&RecordKey> = found.iter().map(|found| &found.key).collect();
        let is_lost = |key: &&RecordKey| !found.contains(key);
        let lost: Vec<RecordKey> = self.keys.keys().filter(is_lost).cloned().collect();
        lost.iter().for_each(|key| self.forget(key));
        lost.len()
    }

    /// Lists a hint after it was written or first read.
    pub(super) fn note(&mut self, record: &Record, now_ns: u64) {
        let key = &record.key;
        let since_ns = self.known(key).map_or(now_ns, |known| known.since_ns);
        self.forget(key);
        let targets: Box<[NodeId]> = record.hinted_for.as_slice().into();
        let bytes = record_bytes(record) + limits::HINT_LISTING_BYTES;
        let known = Known { targets, spare: record.spare, bytes, since_ns };
        *self.bytes_mut(Some(known.spare)) += bytes;
        self.list(key, &known);
        self.keys.insert(key.clone(), Hinted::Listed(known));
    }

    /// A hinted record was removed.
    pub(super) fn forget(&mut self, key: &RecordKey) {
        let (spare, bytes) = match self.keys.remove(key) {
            None => return,
            Some(Hinted::Listed(known)) => {
                self.unlist(key, &known);
                (Some(known.spare), known.bytes)
            }
            Some(Hinted::Unread(bytes)) => {
                self.unread.remove(key);
                (None, bytes)
            }
            Some(Hinted::Unreadable(Unreadable { known, bytes, due_ns, .. })) => {
                self.due.remove(&(due_ns, key.clone()));
                known.map_or((None, bytes), |known| (Some(known.spare), known.bytes))
            }
        };
        *self.bytes_mut(spare) -= bytes;
    }

    /// The hints whose last read failed, in the order of their retries.
    fn unreadable(&self) -> impl Iterator<Item = (&RecordKey, &Unreadable)> {
        self.due.iter().filter_map(|(_, key)| match self.keys.get(key)? {
            Hinted::Unreadable(unreadable) => Some((key, unreadable)),
            Hinted::Listed(_) | Hinted::Unread(_) => None,
        })
    }

    /// Whether an I/O error hides a hint that may be a quorum hint. Unlike a corrupt one, it may be an intact copy of a write.
    fn has_read_errors(&self) -> bool {
        self.unreadable().any(|(_, hint)| {
            let is_best_effort = hint.known.as_ref().is_some_and(|known| known.spare);
            hint.error == ReadError::Unreadable && !is_best_effort
        })
    }

    /// Marks a hint as unreadable. Returns false if it already was.
    fn set_aside(&mut self, key: &RecordKey, error: ReadError, now_ns: u64) -> bool {
        let (known, bytes) = match self.keys.remove(key) {
            Some(Hinted::Unreadable(before)) => {
                // Only retries back off. A burst of failed requests would otherwise delay the next one by the longest backoff.
                self.keys.insert(key.clone(), Hinted::Unreadable(Unreadable { error, ..before }));
                return false;
            }
            Some(Hinted::Listed(known)) => {
                self.unlist(key, &known);
                (Some(known), 0)
            }
            Some(Hinted::Unread(bytes)) => {
                self.unread.remove(key);
                (None, bytes)
            }
            None => (None, 0),
        };
        let backoff_ms = limits::UNREADABLE_REST_MS;
        let unreadable = Unreadable { known, bytes, error, due_ns: now_ns, backoff_ms };
        self.keys.insert(key.clone(), Hinted::Unreadable(unreadable));
        self.schedule_retry(key, now_ns);
        true
    }

    /// Schedules the next read of an unreadable hint, and doubles its backoff.
    fn schedule_retry(&mut self, key: &RecordKey, now_ns: u64) {
        let Some(Hinted::Unreadable(hint)) = self.keys.get_mut(key) else { return };
        self.due.remove(&(hint.due_ns, key.clone()));
        hint.due_ns = now_ns.saturating_add(hint.backoff_ms * NS_PER_MS);
        hint.backoff_ms = (hint.backoff_ms * 2).min(limits::UNREADABLE_REST_LONGEST_MS);
        self.due.insert((hint.due_ns, key.clone()));
    }

    fn list(&mut self, key: &RecordKey, known: &Known) {
        for target in &known.targets {
            let listed = self.by_target.entry(*target).or_default();
            listed.keys.insert(key.clone());
            listed.bytes += known.bytes;
            listed.bearing += usize::from(!known.spare);
            *listed.ages.entry(known.since_ns).or_default() += 1;
        }
        if known.spare {
            self.spares.insert((known.since_ns, key.clone()));
        }
    }

    fn unlist(&mut self, key: &RecordKey, known: &Known) {
        for target in &known.targets {
            let Some(listed) = self.by_target.get_mut(target) else { continue };
            listed.keys.remove(key);
            listed.bytes -= known.bytes;
            listed.bearing -= usize::from(!known.spare);
            if let Some(count) = listed.ages.get_mut(&known.since_ns) {
                *count -= 1;
                if *count == 0 {
                    listed.ages.remove(&known.since_ns);
                }
            }
            if listed.keys.is_empty() {
                self.by_target.remove(target);
            }
        }
        if known.spare {
            self.spares.remove(&(known.since_ns, key.clone()));
        }
    }

    fn bytes_mut(&mut self, spare: Option<bool>) -> &mut usize {
        match spare {
            Some(true) => &mut self.spare_bytes,
            Some(false) => &mut self.bearing_bytes,
            None => &mut self.unknown_bytes,
        }
    }

    /// Bytes of best-effort or of quorum hints. Hints of unknown kind count towards both.
    fn taken(&self, spare: bool) -> usize {
        self.unknown_bytes + if spare { self.spare_bytes } else { self.bearing_bytes }
    }

    /// Listed keys of an owner after `after`, in order, and whether there are more.
    fn page(
        &self,
        target: NodeId,
        after: Option<&RecordKey>,
        limit: usize,
    ) -> (Vec<RecordKey>, bool) {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let listed = self.by_target.get(&target).into_iter();
        let mut behind = listed.flat_map(|listed| listed.keys.range((from, Bound::Unbounded)));
        let keys: Vec<RecordKey> = behind.by_ref().take(limit).cloned().collect();
        let more = behind.next().is_some();
        (keys, more)
    }

    fn known(&self, key: &RecordKey) -> Option<&Known> {
        match self.keys.get(key)? {
            Hinted::Listed(known) => Some(known),
            Hinted::Unread(_) => None,
            Hinted::Unreadable(unreadable) => unreadable.known.as_ref(),
        }
    }

    /// The hinted keys of a partition.
    fn of_partition(
        &self,
        class: ClassId,
        partition: PartitionId,
    ) -> impl Iterator<Item = (&RecordKey, &Hinted)> {
        let bucket = BucketName::from_bytes(Bytes::from_static(b"0")).expect("the lowest name");
        let key = Key::new(Bytes::from_static(&[0])).expect("the lowest key");
        let first = RecordKey { space: Space::Hinted, class, partition, bucket, key };
        let is_here = move |(key, _): &(&RecordKey, &Hinted)| {
            (key.class, key.partition) == (class, partition)
        };
        self.keys.range(first..).take_while(is_here)
    }

    /// The next key to be read in the background: an unread one, else an unreadable one that is due.
    fn next_to_read(&mut self, now_ns: u64) -> Option<RecordKey> {
        if self.reading >= limits::HINTS_READING {
            return None;
        }
        let next = self.next_unread().or_else(|| {
            let (key, _) = self.unreadable().next().filter(|(_, it)| it.due_ns <= now_ns)?;
            let key = key.clone();
            // Reschedule it now, so that it is not read twice.
            self.schedule_retry(&key, now_ns);
            Some(key)
        });
        self.reading += usize::from(next.is_some());
        next
    }

    fn next_unread(&mut self) -> Option<RecordKey> {
        let from = self.cursor.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.unread.range((from, Bound::Unbounded)).next().cloned();
        if next.is_some() {
            self.cursor.clone_from(&next);
        } else if self.reading == 0 {
            // Reads may have failed: go round again.
            self.cursor = None;
        }
        next
    }

    /// Notes that `count` background reads have finished or were cancelled.
    pub(super) fn end_reading(&mut self, count: usize) {
        self.reading = self.reading.saturating_sub(count);
    }

    /// When the next key is to be read or dropped; `now_ns` for at once.
    fn deadline(&self, now_ns: u64, spare_ms: u64) -> Option<u64> {
        if self.reading == 0 && !self.unread.is_empty() {
            return Some(now_ns);
        }
        let spare = self.spares.first();
        let old =
            spare.map(|(since_ns, _)| since_ns.saturating_add(spare_ms.saturating_mul(NS_PER_MS)));
        // At the limit, the next read starts when another one ends.
        let may_read = self.reading < limits::HINTS_READING;
        let due = self.due.first().filter(|_| may_read).map(|(due_ns, _)| *due_ns);
        [old, due].into_iter().flatten().min()
    }

    /// Returns some best-effort hints at least `age_ms` old. Resets their age, so that one that cannot be dropped is not retried
    /// immediately.
    fn take_old(&mut self, now_ns: u64, age_ms: u64) -> Vec<RecordKey> {
        let Some(oldest_ns) = now_ns.checked_sub(age_ms.saturating_mul(NS_PER_MS)) else {
            return Vec::new();
        };
        let old = self.spares.iter().take_while(|(since_ns, _)| *since_ns <= oldest_ns);
        let old: Vec<RecordKey> =
            old.take(limits::HINTS_READING).map(|(_, key)| key.clone()).collect();
        for key in &old {
            let Some(known) = self.known(key).cloned() else { continue };
            self.unlist(key, &known);
            let known = Known { since_ns: now_ns, ..known };
            self.list(key, &known);
            self.keys.insert(key.clone(), Hinted::Listed(known));
        }
        old
    }
}
