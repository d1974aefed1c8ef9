//! The table: the newest records of a bounded number of keys, and reads of those that it lacks.
//!
//! Read-modify-write works on it, and it is the value cache. An entry knows the newest version, which may still wait for its sync;
//! where the newest *synced* version is in the log; and what the index names. It may be evicted only when all three agree,
//! because then the index alone can bring it back. Eviction is by second chance: a hand goes round the slots and takes the first
//! entry that was not used since it last came by.
//!
//! Operations on a key that the table lacks wait, in order, until a reader has fetched the record. If they ask for nothing but its digest,
//! the index tells that, and the table is left as it is.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use hashbrown::HashTable;
use kvorum_protocol::{EncodedSet, Record, RecordKey, SetDigest, Space};

use super::Shard;
use super::feed::Region;
use crate::event::{DamageNotice, ReadError, StoreEvent, StoreRefusal};
use crate::index::{IndexEntry, summary_at};
use crate::job::{Loaded, Missing, Need, Overlay, ReadJob, Reading};
use crate::limits;
use crate::log::{Location, Logged, SegmentId, record_bytes};
use crate::random::{Stream, mix};
use crate::request::{ContentsRange, RecordsRange, ScanRange, StoreRequest, Token, TombstoneRange};

/// Where an entry is in the table. Valid until the entry is evicted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Slot(u32);

/// What a key holds.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    /// A record, perhaps a tombstone.
    Record(Arc<Record>),
    /// A removal marker; `None` while it waits for its sync.
    Removed { covers_through: Option<SegmentId> },
    /// A marker that covers nothing any more, and that the index is to forget.
    Gone,
    /// A record whose bytes are damaged. It counts as missing, and heals with the next merge.
    Damaged,
}

impl Body {
    /// The record, if there is one.
    pub(crate) fn record(&self) -> Option<&Arc<Record>> {
        match self {
            Body::Record(record) => Some(record),
            Body::Removed { .. } | Body::Gone | Body::Damaged => None,
        }
    }
}

/// A version's sequence, and its place in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Placed {
    pub(crate) sequence: u64,
    pub(crate) location: Location,
}

/// A synced version.
#[derive(Clone, Debug)]
pub(crate) struct Synced {
    pub(crate) placed: Placed,
    pub(crate) body: Body,
}

/// What the table knows of a key.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: RecordKey,
    pub(crate) body: Body,
    /// Of the newest version.
    pub(crate) sequence: u64,
    /// The newest synced version, if any.
    pub(crate) synced: Option<Synced>,
    /// The version that the index names; `None` if it does not know the key.
    pub(crate) indexed: Option<Placed>,
    /// Compaction writes it again: it is not evicted meanwhile.
    pub(crate) moving: bool,
    /// Its position in its region of the backlog, while the index does not name the newest version.
    pub(crate) noted: Option<u32>,
    /// The last index job that fed it; 0 if it was read through the index.
    pub(crate) fed_by: u64,
    /// The digest of its live versions that its hash tree holds; 0 for none.
    pub(crate) tree_digest: u128,
    /// It was written since: the hash tree has an older digest.
    pub(crate) has_changed: bool,
    /// Of the key, set by the table.
    hash: u64,
    bytes: usize,
    used: bool,
}

impl Entry {
    /// An entry that was read through the index, which has this digest of its live versions.
    pub(crate) fn loaded(key: RecordKey, body: Body, placed: Placed, digest: u128) -> Entry {
        let sequence = placed.sequence;
        let synced = Synced { placed, body: body.clone() };
        let entry = Entry::new(key, body, sequence, Some(synced), Some(placed));
        Entry { tree_digest: digest, ..entry }
    }

    /// An entry that was read from the log. The index may not know the key.
    pub(crate) fn replayed(key: RecordKey, body: Body, placed: Placed) -> Entry {
        Entry { indexed: None, ..Entry::loaded(key, body, placed, 0) }
    }

    /// An entry of a key that the log does not hold yet.
    pub(crate) fn fresh(key: RecordKey, body: Body, sequence: u64) -> Entry {
        Entry::new(key, body, sequence, None, None)
    }

    fn new(
        key: RecordKey,
        body: Body,
        sequence: u64,
        synced: Option<Synced>,
        indexed: Option<Placed>,
    ) -> Entry {
        let bytes = entry_bytes(&key, &body);
        Entry {
            key,
            body,
            sequence,
            synced,
            indexed,
            moving: false,
            noted: None,
            fed_by: 0,
            tree_digest: 0,
            has_changed: false,
            hash: 0,
            bytes,
            used: true,
        }
    }

    /// Notes that its hash tree is outdated.
    pub(crate) fn change(&mut self) {
        self.has_changed = self.key.space == Space::Owned;
    }

    /// Whether the newest version is synced.
    pub(crate) fn is_synced(&self) -> bool {
        self.synced.as_ref().is_some_and(|synced| synced.placed.sequence == self.sequence)
    }

    /// The digest of its live versions, if its hash tree has it. Hints belong to no tree.
    pub(crate) fn known_digest(&self) -> Option<u128> {
        (self.key.space == Space::Owned && !self.has_changed).then_some(self.tree_digest)
    }

    /// Where the newest synced version is.
    pub(crate) fn placed(&self) -> Option<Placed> {
        self.synced.as_ref().map(|synced| synced.placed)
    }

    /// Whether the index does not name what is synced.
    pub(crate) fn feeds_index(&self) -> bool {
        match self.body {
            Body::Gone => self.indexed.is_some(),
            _ => self.synced.is_some() && self.placed() != self.indexed,
        }
    }

    /// Whether it may be evicted: the index alone could bring it back, and it was not fed by job `pinned_from` or a later one.
    fn may_leave(&self, pinned_from: u64) -> bool {
        !self.moving
            && !self.has_changed
            && self.noted.is_none()
            && self.is_synced()
            && self.placed() == self.indexed
            && self.fed_by < pinned_from
    }
}

fn entry_bytes(key: &RecordKey, body: &Body) -> usize {
    // Slot, map entry and the set's decoded form.
    const FIXED: usize = 400;
    FIXED
        + match body {
            Body::Record(record) => record_bytes(record),
            _ => key.bucket.as_bytes().len() + key.key.as_bytes().len(),
        }
}

/// A seeded hasher, so that keys cannot be chosen to collide.
#[derive(Clone, Debug)]
pub(crate) struct Seeded(u64);

#[derive(Clone, Debug)]
pub(crate) struct SeededHasher(u64);

impl Seeded {
    /// The hasher of a shard that was opened with this seed.
    pub(crate) fn from_seed(seed: u64) -> Seeded {
        Seeded(Stream::new(seed, "table").next_u64())
    }
}

impl BuildHasher for Seeded {
    type Hasher = SeededHasher;

    fn build_hasher(&self) -> SeededHasher {
        SeededHasher(self.0)
    }
}

impl SeededHasher {
    fn take(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word) * u128::from(0x9e37_79b9_7f4a_7c15_u64);
        self.0 = ((product as u64) ^ ((product >> 64) as u64)).wrapping_add(0x632b_e59b_d9b4_e019);
    }
}

impl Hasher for SeededHasher {
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.take(u64::from_le_bytes(*word));
        }
        if !rest.is_empty() {
            let mut word = [0; 8];
            word[..rest.len()].copy_from_slice(rest);
            self.take(u64::from_le_bytes(word));
        }
        self.take(bytes.len() as u64);
    }

    fn write_u8(&mut self, number: u8) {
        self.take(u64::from(number));
    }

    fn write_u32(&mut self, number: u32) {
        self.take(u64::from(number));
    }

    fn write_usize(&mut self, number: usize) {
        self.take(number as u64);
    }

    fn finish(&self) -> u64 {
        mix(self.0)
    }
}

/// A map of keys with a fixed hasher. It is never iterated, so its order shows nowhere.
#[expect(
    clippy::disallowed_types,
    reason = "looked up for every request, never iterated, and its hasher is seeded"
)]
pub(crate) type KeyMap<V> = std::collections::HashMap<RecordKey, V, Seeded>;

/// Slots that one call of [`Table::shrink`] looks at, at most: more than a batch brings in.
const SHRINK_STEPS: usize = 4_096;

/// The table. Its map holds slot numbers only and stays small, so a lookup touches little memory besides the entry.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    slots: Vec<Option<Entry>>,
    free: Vec<u32>,
    map: HashTable<u32>,
    hasher: Seeded,
    hand: usize,
    /// Records that were read and not kept since the last one that was.
    passed: usize,
    bytes: usize,
    budget: usize,
}

impl Table {
    /// An empty table that tries to stay below `budget` bytes.
    pub(crate) fn new(budget: usize, hasher: Seeded) -> Table {
        let (slots, free, map) = (Vec::new(), Vec::new(), HashTable::new());
        Table { slots, free, map, hasher, hand: 0, passed: 0, bytes: 0, budget }
    }

    /// The slot of a key.
    pub(crate) fn find(&self, key: &RecordKey) -> Option<Slot> {
        let hash = self.hasher.hash_one(key);
        let is_here = |slot: &u32| {
            let entry = self.slots[*slot as usize].as_ref();
            entry.is_some_and(|entry| entry.hash == hash && entry.key == *key)
        };
        self.map.find(hash, is_here).map(|slot| Slot(*slot))
    }

    /// The entry of a slot.
    pub(crate) fn entry(&self, slot: Slot) -> &Entry {
        self.slots[slot.0 as usize].as_ref().expect("a slot is used only while its entry stays")
    }

    /// The record of a slot, if it holds one.
    pub(crate) fn record(&self, slot: Option<Slot>) -> Option<&Arc<Record>> {
        self.entry(slot?).body.record()
    }

    /// Whether a key may lack an acknowledged write: its record is damaged, or took the place of a damaged one.
    pub(crate) fn is_in_doubt(&self, slot: Option<Slot>) -> bool {
        slot.map(|slot| self.entry(slot)).is_some_and(|entry| match &entry.body {
            Body::Damaged => entry.key.space == Space::Owned,
            Body::Record(record) => record.in_doubt,
            Body::Removed { .. } | Body::Gone => false,
        })
    }

    /// The entry of a slot, to change. Its body changes through [`Table::set_body`].
    pub(crate) fn entry_mut(&mut self, slot: Slot) -> &mut Entry {
        self.slots[slot.0 as usize].as_mut().expect("a slot is used only while its entry stays")
    }

    /// The entry of a slot, unless it was evicted.
    pub(crate) fn get_mut(&mut self, slot: Slot) -> Option<&mut Entry> {
        self.slots.get_mut(slot.0 as usize)?.as_mut()
    }

    /// Marks an entry as used, for eviction.
    pub(crate) fn touch(&mut self, slot: Slot) {
        self.entry_mut(slot).used = true;
    }

    /// Adds the entry of a key that is not in the table.
    pub(crate) fn insert(&mut self, entry: Entry) -> Slot {
        debug_assert!(self.find(&entry.key).is_none(), "a key has one entry");
        let hash = self.hasher.hash_one(&entry.key);
        self.bytes += entry.bytes;
        let index = match self.free.pop() {
            Some(index) => index,
            None => {
                self.slots.push(None);
                (self.slots.len() - 1) as u32
            }
        };
        self.slots[index as usize] = Some(Entry { hash, ..entry });
        let slots = &self.slots;
        let hash_of = |slot: &u32| slots[*slot as usize].as_ref().map_or(0, |entry| entry.hash);
        self.map.insert_unique(hash, index, hash_of);
        Slot(index)
    }

    /// The slots of all entries.
    pub(crate) fn occupied(&self) -> impl Iterator<Item = Slot> + '_ {
        let slots = self.slots.iter().enumerate().filter(|(_, entry)| entry.is_some());
        slots.map(|(index, _)| Slot(index as u32))
    }

    /// Gives an entry a new body and sequence.
    pub(crate) fn set_body(&mut self, slot: Slot, body: Body, sequence: u64) {
        let entry = self.entry_mut(slot);
        let before = entry.bytes;
        entry.bytes = entry_bytes(&entry.key, &body);
        if matches!(entry.body, Body::Gone) {
            // The marker's segment may be gone.
            entry.synced = None;
        }
        entry.body = body;
        entry.sequence = sequence;
        entry.used = true;
        let after = entry.bytes;
        self.bytes = self.bytes - before + after;
    }

    /// Removes an entry.
    pub(crate) fn remove(&mut self, slot: Slot) {
        if let Some(entry) = self.slots[slot.0 as usize].take() {
            if let Ok(found) = self.map.find_entry(entry.hash, |other| *other == slot.0) {
                found.remove();
            }
            self.bytes -= entry.bytes;
            self.free.push(slot.0);
        }
    }

    /// Evicts entries that were not used lately, until the budget is kept or none may be evicted. Entries that index job
    /// `pinned_from` or a later one fed are kept.
    pub(crate) fn shrink(&mut self, pinned_from: u64) {
        // Two rounds at most, because the first may find every entry used.
        let mut steps = (self.slots.len() * 2).min(SHRINK_STEPS);
        while self.bytes > self.budget && steps > 0 {
            steps -= 1;
            self.hand = if self.hand + 1 < self.slots.len() { self.hand + 1 } else { 0 };
            let Some(Some(entry)) = self.slots.get_mut(self.hand) else { continue };
            if entry.used {
                entry.used = false;
            } else if entry.may_leave(pinned_from) {
                self.remove(Slot(self.hand as u32));
            }
        }
    }

    /// A record was loaded for a read alone. A full table keeps one in several: a key that is read often soon stays, and reads of all keys
    /// push out little.
    fn keep_seldom(&mut self, key: &RecordKey) {
        if self.bytes <= self.budget - self.budget / 16 {
            return;
        }
        self.passed = (self.passed + 1) % limits::READS_FOR_A_KEPT_ONE;
        let is_sound = |slot: &Slot| self.entry(*slot).body.record().is_some_and(|it| !it.in_doubt);
        if let Some(slot) = self.find(key).filter(is_sound).filter(|_| self.passed > 0) {
            self.remove(slot);
        }
    }

    /// Gives an entry a synced version that was found in the log.
    pub(crate) fn set_synced(&mut self, slot: Slot, body: Body, placed: Placed) {
        self.set_body(slot, body.clone(), placed.sequence);
        self.entry_mut(slot).synced = Some(Synced { placed, body });
    }

    /// Removes all entries, which are synced and indexed.
    pub(crate) fn clear(&mut self) {
        self.slots.clear();
        self.free.clear();
        self.map.clear();
        self.hand = 0;
        self.bytes = 0;
    }

    /// Entries in the table.
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    /// Whether entries that cannot be evicted exceed the budget. An eighth is allowed, because eviction lags behind.
    pub(crate) fn is_pinned_full(&self) -> bool {
        self.bytes > self.budget + self.budget / 8
    }

    /// Whether the budget is exceeded so far that no write is admitted while entries are pinned.
    pub(crate) fn is_overfull(&self) -> bool {
        self.bytes > self.budget.saturating_mul(limits::TABLE_PINNED_MULTIPLE)
    }

    /// Bytes that the entries take, about.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

/// What waits for a record that the table lacks.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Serve an admitted request.
    Serve(StoreRequest),
    /// Have the index forget a removal marker that covers nothing any more, if its sequence is still the newest.
    DropMarker { sequence: u64 },
    /// Check whether the index lacks an entry, as a scrub found.
    Confirm(Missing),
    /// Note that a record is in doubt, as a scrub found.
    Doubt,
    /// Write an entry again that a scrub could not read at this place.
    Mend { location: Location },
    /// List a hint of which only the key is known.
    LearnHint,
    /// Drop a spare hint, or under a planted bug any.
    DropHint { even_bearing: bool },
}

impl Operation {
    /// Bytes that it will add to what waits for the disk, about.
    fn bytes(&self) -> usize {
        match self {
            Operation::Serve(StoreRequest::Write { write, .. }) => write.bytes(),
            _ => 0,
        }
    }

    fn is_hint(&self) -> bool {
        matches!(self, Operation::Serve(StoreRequest::Write { hint: Some(_), .. }))
    }

    fn is_read(&self) -> bool {
        matches!(self, Operation::Serve(StoreRequest::Read { .. })) || self.wants_digest()
    }

    fn wants_digest(&self) -> bool {
        matches!(self, Operation::Serve(StoreRequest::Digest { .. }))
    }

    fn token(&self) -> Option<Token> {
        match self {
            Operation::Serve(request) => Some(request.token()),
            _ => None,
        }
    }
}

/// The operations on a key that is being read.
#[derive(Clone, Debug)]
struct Queue {
    /// The job that reads it; `None` before it is out.
    job: Option<u64>,
    operations: VecDeque<Operation>,
}

/// Keys that are being read.
#[derive(Clone, Debug)]
pub(crate) struct Loads {
    keys: KeyMap<Queue>,
    /// Keys that no job reads yet, in order.
    wanted: VecDeque<RecordKey>,
    /// The number of the next job. A record that a lower one read may be outdated.
    pub(super) next_job: u64,
    /// Jobs that are out.
    jobs: BTreeSet<u64>,
    /// Operations that wait, and the bytes that they will write.
    pub(super) queued: usize,
    pub(super) queued_bytes: usize,
    /// Those of them that write hints.
    pub(super) hints: usize,
}

impl Loads {
    pub(crate) fn new(hasher: Seeded) -> Loads {
        Loads {
            keys: KeyMap::with_hasher(hasher),
            wanted: VecDeque::new(),
            next_job: 0,
            jobs: BTreeSet::new(),
            queued: 0,
            queued_bytes: 0,
            hints: 0,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.keys.is_empty() && self.jobs.is_empty()
    }

    /// The keys for which a write waits, ascending.
    pub(super) fn to_be_written(&self) -> Vec<RecordKey> {
        let writes = |queue: &Queue| {
            let mut operations = queue.operations.iter();
            operations.any(|one| matches!(one, Operation::Serve(StoreRequest::Write { .. })))
        };
        let waiting = self.keys.iter().filter(|(_, queue)| writes(queue));
        let mut keys: Vec<RecordKey> = waiting.map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    /// Whether every job below `number` has come back.
    pub(crate) fn all_back_before(&self, number: u64) -> bool {
        self.jobs.first().is_none_or(|first| *first >= number)
    }

    /// A job that reads keys, if any are wanted. Those `in_doubt` are read in any case.
    fn job(&mut self, in_doubt: &BTreeSet<RecordKey>) -> Option<ReadJob> {
        let number = self.next_job;
        let mut keys = Vec::new();
        while keys.len() < limits::LOADS_PER_JOB {
            let Some(key) = self.wanted.pop_front() else { break };
            // Compaction may have brought the key in meanwhile.
            if let Some(waiting) = self.keys.get_mut(&key).filter(|waiting| waiting.job.is_none()) {
                waiting.job = Some(number);
                let is_little = waiting.operations.iter().all(Operation::wants_digest);
                let need =
                    if is_little && !in_doubt.contains(&key) { Need::Digest } else { Need::Record };
                keys.push((key, need));
            }
        }
        if keys.is_empty() {
            return None;
        }
        self.next_job += 1;
        self.jobs.insert(number);
        Some(ReadJob(Reading::Load { number, keys, found: Vec::new() }))
    }

    /// Has an operation wait until its key was read.
    pub(super) fn queue(&mut self, key: RecordKey, operation: Operation) {
        self.queued += 1;
        self.queued_bytes += operation.bytes();
        self.hints += usize::from(operation.is_hint());
        match self.keys.get_mut(&key) {
            Some(waiting) => waiting.operations.push_back(operation),
            None => {
                // The key outlives the frame that it came in.
                let key = key.detached();
                self.wanted.push_back(key.clone());
                self.keys.insert(key, Queue { job: None, operations: VecDeque::from([operation]) });
            }
        }
    }

    /// Takes the operations that wait for a key: if this job read it, or without a job in any case.
    pub(crate) fn take(&mut self, key: &RecordKey, job: Option<u64>) -> VecDeque<Operation> {
        let mine = self.keys.get(key).is_some_and(|waiting| job.is_none() || waiting.job == job);
        let operations = match mine {
            true => self.keys.remove(key).map(|waiting| waiting.operations).unwrap_or_default(),
            false => VecDeque::new(),
        };
        self.queued -= operations.len();
        self.queued_bytes -= operations.iter().map(Operation::bytes).sum::<usize>();
        self.hints -= operations.iter().filter(|operation| operation.is_hint()).count();
        operations
    }
}

/// Why operations are refused after a failed read.
enum Unserved {
    /// The index is damaged.
    Index,
    /// The record cannot be read now.
    Record,
}

/// An entry whose bytes are damaged.
fn damaged(key: &RecordKey, entry: &IndexEntry) -> Entry {
    let placed = Placed { sequence: entry.sequence, location: entry.location };
    Entry::loaded(key.clone(), Body::Damaged, placed, entry.digest)
}

impl Shard {
    /// Does an operation now if the table has the key, else when it was read.
    pub(super) fn operate(&mut self, key: RecordKey, operation: Operation) {
        match self.table.find(&key) {
            Some(slot) => self.perform(Some(slot), &key, operation),
            None => self.loads.queue(key, operation),
        }
    }

    /// A reader has looked keys up: the operations on them go on, in order.
    pub(super) fn loaded(&mut self, number: u64, found: Vec<(RecordKey, Loaded)>) {
        self.loads.jobs.remove(&number);
        for (key, loaded) in found {
            let operations = self.loads.take(&key, Some(number));
            if operations.is_empty() {
                continue;
            }
            if let Loaded::Digest(digest) = loaded {
                self.tell_digest(key, digest, operations);
                continue;
            }
            match self.take_in(&key, loaded) {
                Ok(()) => {
                    let only_reads = operations.iter().all(Operation::is_read);
                    self.perform_all(&key, operations);
                    if only_reads {
                        self.table.keep_seldom(&key);
                    }
                }
                Err(Unserved::Index) => self.refuse_all(operations),
                Err(Unserved::Record) => self.answer_unreadable(operations),
            }
        }
    }

    /// Answers the operations that want a digest, up to the first other one, which has come meanwhile and waits for another load.
    fn tell_digest(
        &mut self,
        key: RecordKey,
        digest: SetDigest,
        mut operations: VecDeque<Operation>,
    ) {
        let refilling = self.may_lack_writes(key.clone());
        while let Some(Operation::Serve(StoreRequest::Digest { token, .. })) = operations.front() {
            let (token, result) = (*token, Ok(Some(digest)));
            self.events.push_back(StoreEvent::Digest { token, result, synced: true, refilling });
            operations.pop_front();
        }
        if self.is_rebuilding() {
            return self.refuse_all(operations);
        }
        operations.into_iter().for_each(|operation| self.loads.queue(key.clone(), operation));
    }

    /// Puts what was read into the table. Absent keys and records that may be readable later are not put in.
    fn take_in(&mut self, key: &RecordKey, loaded: Loaded) -> Result<(), Unserved> {
        #[cfg(feature = "planted")]
        if self.options.planted == Some(crate::Planted::DigestStale)
            && self.table.find(key).is_some()
        {
            return Ok(());
        }
        let (entry, body) = match loaded {
            Loaded::Absent if key.space == Space::Hinted && self.holds_hint(key) => {
                // A listed hint has a record or a marker, so the index has lost it.
                self.index_is_damaged();
                return Err(Unserved::Index);
            }
            Loaded::Absent => return Ok(()),
            Loaded::Digest(_) => unreachable!("a digest is not taken in"),
            Loaded::Found { entry, logged } => match *logged {
                Logged::Record(record) => {
                    self.note_read(&record);
                    (entry, Body::Record(record.into()))
                }
                Logged::Removal { covers_through, .. } => {
                    (entry, Body::Removed { covers_through: Some(covers_through) })
                }
            },
            Loaded::Removed { entry, covers_through } => {
                (entry, Body::Removed { covers_through: Some(covers_through) })
            }
            Loaded::Damaged { entry } | Loaded::Unreadable { entry }
                if key.space == Space::Hinted && self.gives_up_unreadable() =>
            {
                let slot = self.table.insert(damaged(key, &entry));
                self.remove(None, Some(slot), key);
                return Ok(());
            }
            Loaded::Damaged { entry } if key.space == Space::Hinted => {
                return self.hint_is_damaged(key, &entry);
            }
            Loaded::Damaged { entry } => {
                self.record_is_damaged(key, entry.location);
                (entry, Body::Damaged)
            }
            Loaded::Unreadable { entry } => {
                if key.space == Space::Owned || self.set_hint_aside(key) {
                    let Location { segment, offset, .. } = entry.location;
                    let notice = DamageNotice::Unreadable { segment, offset };
                    self.events.push_back(StoreEvent::Damage(notice));
                }
                return Err(Unserved::Record);
            }
            Loaded::IndexFailed => {
                self.index_is_damaged();
                return Err(Unserved::Index);
            }
        };
        if let (Space::Hinted, Body::Record(record)) = (key.space, &body) {
            self.hint_is_readable(record);
        }
        let placed = Placed { sequence: entry.sequence, location: entry.location };
        self.table.insert(Entry::loaded(key.clone(), body, placed, entry.digest));
        Ok(())
    }

    /// The bytes of a hinted record are damaged. A spare one is given up. A bearing one is a copy that was counted, so it is set
    /// aside and read again later.
    fn hint_is_damaged(&mut self, key: &RecordKey, entry: &IndexEntry) -> Result<(), Unserved> {
        if self.may_give_up(key) {
            self.record_is_damaged(key, entry.location);
            let slot = self.table.insert(damaged(key, entry));
            self.give_up_hint(slot, key);
            return Ok(());
        }
        if self.set_hint_aside(key) {
            self.record_is_damaged(key, entry.location);
        }
        Err(Unserved::Record)
    }

    /// Refuses operations that cannot be done now.
    pub(super) fn refuse_all(&mut self, operations: VecDeque<Operation>) {
        let is_learning = |operation: &&Operation| matches!(operation, Operation::LearnHint);
        self.hints.end_reading(operations.iter().filter(is_learning).count());
        for token in operations.iter().filter_map(Operation::token) {
            self.refuse(token, StoreRefusal::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS });
        }
    }

    /// Answers operations on a record that cannot be read now. Writes are refused, because they build on it.
    fn answer_unreadable(&mut self, operations: VecDeque<Operation>) {
        let (error, synced, refilling) = (ReadError::Unreadable, false, self.refilling);
        let mut others = VecDeque::new();
        for operation in operations {
            match operation {
                Operation::Serve(StoreRequest::Read { token, .. }) => {
                    self.events.push_back(StoreEvent::Read {
                        token,
                        result: Err(error),
                        synced,
                        refilling,
                    });
                }
                Operation::Serve(StoreRequest::Digest { token, .. }) => {
                    self.events.push_back(StoreEvent::Digest {
                        token,
                        result: Err(error),
                        synced,
                        refilling,
                    });
                }
                other => others.push_back(other),
            }
        }
        self.refuse_all(others);
    }

    /// Refuses all operations that wait for a read.
    pub(super) fn refuse_queued(&mut self) {
        let wanted = std::mem::take(&mut self.loads.wanted);
        for key in wanted {
            let operations = self.loads.take(&key, None);
            self.refuse_all(operations);
        }
    }

    /// Does the operations that waited for a key, in order.
    pub(super) fn perform_all(&mut self, key: &RecordKey, operations: VecDeque<Operation>) {
        for operation in operations {
            // The first one may have brought an absent key into the table.
            let slot = self.table.find(key);
            self.perform(slot, key, operation);
        }
    }

    /// Does an operation on a key that is in the table, or known to be absent.
    fn perform(&mut self, slot: Option<Slot>, key: &RecordKey, operation: Operation) {
        if let Some(slot) = slot {
            self.table.touch(slot);
        }
        match operation {
            Operation::Serve(StoreRequest::Inspect { token, key }) => {
                let was_in_memory = false;
                self.inspect(token, slot, &key, was_in_memory);
            }
            Operation::Serve(request) => self.serve(slot, request),
            Operation::LearnHint => self.learn_hint(slot, key),
            Operation::DropHint { even_bearing } => self.drop_hint(slot, key, even_bearing),
            Operation::Confirm(missing) => self.confirm(slot, &missing),
            Operation::Doubt => {
                let record = self.table.record(slot).cloned();
                record.iter().for_each(|record| self.note_read(record));
            }
            Operation::Mend { location } => self.mend(slot, key, location),
            Operation::DropMarker { sequence } => self.drop_marker(slot, sequence),
        }
    }

    /// Answers a read with the newest version, synced or not.
    pub(super) fn read(&mut self, token: Token, slot: Option<Slot>, key: RecordKey) {
        let (synced, refilling) = self.standing(slot, key);
        let result = self.newest(slot).map(Option::<&EncodedSet>::cloned);
        self.events.push_back(StoreEvent::Read { token, result, synced, refilling });
    }

    /// Answers with its digest.
    pub(super) fn digest(&mut self, token: Token, slot: Option<Slot>, key: RecordKey) {
        let (synced, refilling) = self.standing(slot, key);
        let result = self.newest(slot).map(|set| set.map(EncodedSet::digest));
        self.events.push_back(StoreEvent::Digest { token, result, synced, refilling });
    }

    fn newest(&self, slot: Option<Slot>) -> Result<Option<&EncodedSet>, ReadError> {
        match slot.map(|slot| &self.table.entry(slot).body) {
            Some(Body::Record(record)) => Ok(Some(&record.set)),
            Some(Body::Damaged) if !self.takes_damage_for_absence() => Err(ReadError::Damaged),
            Some(Body::Damaged | Body::Removed { .. } | Body::Gone) | None => Ok(None),
        }
    }

    /// Whether the newest version is synced, and whether it may lack writes.
    fn standing(&self, slot: Option<Slot>, key: RecordKey) -> (bool, bool) {
        let is_in_doubt = self.table.record(slot).is_some_and(|record| record.in_doubt);
        let is_synced = slot.is_none_or(|slot| self.table.entry(slot).is_synced());
        (is_synced, is_in_doubt || self.may_lack_writes(key))
    }

    /// Whether writes of a key may be missing from its record, whatever that is.
    fn may_lack_writes(&self, key: RecordKey) -> bool {
        // A fallback that has become an owner has yet to take its hints over.
        self.refilling || key.space == Space::Owned && self.holds_hint(&key.in_space(Space::Hinted))
    }
}

/// A list that waits for a reader.
#[derive(Clone, Debug)]
pub(super) enum Listing {
    Scan(ScanRange),
    Contents(ContentsRange),
    Records(RecordsRange),
    Tombstones(TombstoneRange),
}

impl Shard {
    /// The keys of a scan that the index does not know in their newest version.
    fn overlays(&self, range: &ScanRange) -> Vec<Overlay> {
        let (mut overlay, wall_ms) = (Vec::new(), self.now.wall_ms);
        for partition in &range.partitions {
            let region = Region::new(range.space, range.class, *partition);
            let entries = self.unindexed.region(region).iter().map(|slot| self.table.entry(*slot));
            let wanted = entries.filter(|entry| {
                let (bucket, key) = (&entry.key.bucket, &entry.key.key);
                let is_after = range.after.as_ref().is_none_or(|after| key > after);
                is_after && *bucket == range.bucket && key.as_bytes().starts_with(&range.prefix)
            });
            overlay.extend(wanted.map(|entry| Overlay {
                key: entry.key.to_index_bytes().into(),
                values: entry.body.record().map(|record| summary_at(&record.set, wall_ms)),
                undigested: entry.body.record().filter(|_| range.digests).cloned(),
                uploads:
                    entry.body.record().map_or(Vec::new(), |record| record.set.uploads().collect()),
            }));
        }
        overlay.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        overlay
    }

    pub(super) fn readers_are_busy(&self) -> bool {
        self.loads.jobs.len() + self.scans_out >= limits::READ_JOBS
    }

    pub(super) fn load_job(&mut self) -> Option<ReadJob> {
        self.loads.job(&self.doubts.keys)
    }

    /// The next job for a reader: loads and digests, then lists, then the scrub.
    pub(super) fn read_job(&mut self) -> Option<ReadJob> {
        if self.readers_are_busy() {
            return None;
        }
        if let Some(job) = self.load_job().or_else(|| self.digest_job()) {
            return Some(job);
        }
        // Lists take long, so only some readers serve them.
        if self.scans_out >= limits::LIST_JOBS {
            return self.scrub_job();
        }
        let Some((token, listing)) = self.scans.pop_front() else { return self.scrub_job() };
        self.scans_out += 1;
        // Overlays are made only now: they may be large, and many lists may wait.
        Some(ReadJob(match listing {
            Listing::Scan(range) => {
                let (overlay, wall_ms) = (self.overlays(&range), self.now.wall_ms);
                Reading::Scan { token, range, overlay, wall_ms }
            }
            Listing::Contents(range) => {
                let overlay = self.contents_overlays(range.class, range.partition);
                Reading::Contents { token, range, by: self.options.leaf_key, overlay }
            }
            Listing::Records(range) => {
                let overlay = self.contents_overlays(range.class, range.partition);
                Reading::Records { token, range, overlay }
            }
            Listing::Tombstones(range) => {
                let overlay = self.tombstone_overlays(&range);
                let expired_by_ms = self.now.wall_ms.saturating_sub(range.expired_ms);
                Reading::Tombstones { token, range, overlay, expired_by_ms }
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{EncodedSet, Key, Record, RecordKey, VersionSet};
    use kvorum_ring::{ClassId, PartitionCount};

    use super::{Body, Entry, Placed, Seeded, Table};
    use crate::log::{Location, SegmentId};

    fn key(number: u32) -> RecordKey {
        let key = Key::new(number.to_be_bytes().to_vec()).unwrap();
        RecordKey::new(ClassId(0), PartitionCount::default(), "b".parse().unwrap(), key)
    }

    fn entry(number: u32) -> Entry {
        let record = Record::new(key(number), EncodedSet::new(&VersionSet::empty()));
        let location = Location { segment: SegmentId(1), offset: number, length: 1 };
        Entry::loaded(key(number), Body::Record(record.into()), Placed { sequence: 5, location }, 0)
    }

    #[test]
    fn what_is_not_synced_or_not_indexed_or_pinned_never_leaves() {
        let mut table = Table::new(1_000, Seeded::from_seed(1));
        let unsynced = table.insert(Entry { sequence: 6, ..entry(0) });
        let unindexed = table.insert(Entry { indexed: None, ..entry(1) });
        let moving = table.insert(Entry { moving: true, ..entry(2) });
        for number in 3..200 {
            table.insert(Entry { fed_by: 5, ..entry(number) });
        }
        table.shrink(5);
        assert_eq!(table.len(), 200, "what job 5 fed is pinned");
        table.shrink(u64::MAX);
        assert_eq!(table.len(), 3, "these three are over the budget and must stay");
        for slot in [unsynced, unindexed, moving] {
            assert_eq!(table.find(&table.entry(slot).key.clone()), Some(slot));
        }
    }

    #[test]
    fn what_was_used_gets_a_second_chance() {
        let mut table = Table::new(20_000, Seeded::from_seed(1));
        for number in 0..30 {
            table.insert(entry(number));
        }
        table.shrink(u64::MAX);
        for round in 30..300 {
            let hot = table.find(&key(7)).expect("the hot key stays");
            table.touch(hot);
            table.insert(entry(round));
            table.shrink(u64::MAX);
        }
        assert!(table.bytes() <= 20_000);
    }
}
