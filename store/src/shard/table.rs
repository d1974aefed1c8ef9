//! The in-memory table: write buffer and cache for the newest records of a bounded number of keys.
//!
//! Every read-modify-write happens here. An entry tracks three versions: the newest (possibly unsynced), the newest synced, and the indexed
//! one. It can be evicted only when all three agree, because only then can it be reloaded through the index. Eviction uses the CLOCK
//! (second chance) algorithm. For scan resistance, a full table admits only a fraction of the *one-off* keys, those used once. A hot key
//! is still admitted soon, while a pass over all keys evicts little.

mod prefetch;

use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;

use hashbrown::HashTable;
use kvorum_protocol::{Record, RecordKey, SetDigest, Space};

use super::usage::Contribution;
use crate::index::IndexEntry;
use crate::limits;
use crate::log::{Location, SegmentId, record_bytes};
use crate::random::{Stream, mix};

/// Where an entry is in the table. Valid until the entry is evicted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Slot(u32);

impl Slot {
    pub(crate) fn index(self) -> usize {
        self.0 as usize
    }
}

/// What a key holds.
#[derive(Clone, Debug)]
pub(crate) enum Body {
    /// A record, perhaps a tombstone.
    Record(Arc<Record>),
    /// A removal marker. `covers_through` is `None` until it is synced.
    Removed { covers_through: Option<SegmentId> },
    /// An obsolete marker that has yet to be removed from the index.
    Gone,
    /// A corrupt record. It counts as missing until the next merge replaces it.
    Damaged,
}

impl Body {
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

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: RecordKey,
    pub(crate) body: Body,
    /// The sequence of the newest version.
    pub(crate) sequence: u64,
    /// The newest synced version, if any.
    pub(crate) synced: Option<Synced>,
    /// The version that the index references; `None` if it does not know the key.
    pub(crate) indexed: Option<Placed>,
    /// Pinned while compaction rewrites it.
    pub(crate) moving: bool,
    /// Its position in its region of the backlog, while the index does not reference the newest version.
    pub(crate) noted: Option<u32>,
    /// The last job that indexed it; 0 if it was loaded through the index.
    pub(crate) fed_by: u64,
    /// The digest of live versions that the key currently contributes to its Merkle tree; 0 for none.
    pub(crate) tree_digest: u128,
    /// What the key currently adds to the usage of its bucket.
    pub(crate) counted: Contribution,
    /// The dirty flag: the Merkle tree has an older digest.
    pub(crate) has_changed: bool,
    /// Only a copy or a handover has used it, so it is not cached once it is indexed.
    pub(crate) is_transient: bool,
    /// The result of [`Table::trusted_digest`], once it was asked for. It spares most reads of a replica two cache misses.
    trusted_digest: Option<SetDigest>,
    /// The key's hash, set on insertion.
    hash: u64,
    bytes: usize,
    used: bool,
}

impl Entry {
    /// An entry loaded through the index, whose own entry is `indexed`.
    pub(crate) fn loaded(
        key: RecordKey,
        body: Body,
        placed: Placed,
        indexed: Option<&IndexEntry>,
    ) -> Entry {
        let sequence = placed.sequence;
        let synced = Synced { placed, body: body.clone() };
        let entry = Entry::new(key, body, sequence, Some(synced), Some(placed));
        let Some(indexed) = indexed else { return entry };
        Entry { tree_digest: indexed.digest, counted: Contribution::of_index(indexed), ..entry }
    }

    /// An entry that was read from the log. The index may not know the key.
    pub(crate) fn replayed(key: RecordKey, body: Body, placed: Placed) -> Entry {
        Entry { indexed: None, ..Entry::loaded(key, body, placed, None) }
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
            counted: Contribution::default(),
            has_changed: false,
            is_transient: false,
            trusted_digest: None,
            hash: 0,
            bytes,
            used: true,
        }
    }

    /// Notes that its Merkle tree is outdated.
    pub(crate) fn change(&mut self) {
        self.has_changed = self.key.space == Space::Owned;
    }

    /// Whether the newest version is synced.
    pub(crate) fn is_synced(&self) -> bool {
        self.synced.as_ref().is_some_and(|synced| synced.placed.sequence == self.sequence)
    }

    /// The digest of its live versions, if its Merkle tree has it. Hints belong to no tree.
    pub(crate) fn known_digest(&self) -> Option<u128> {
        (self.key.space == Space::Owned && !self.has_changed).then_some(self.tree_digest)
    }

    /// Where the newest synced version is.
    pub(crate) fn placed(&self) -> Option<Placed> {
        self.synced.as_ref().map(|synced| synced.placed)
    }

    /// Whether the newest synced version still has to be indexed.
    pub(crate) fn feeds_index(&self) -> bool {
        match self.body {
            Body::Gone => self.indexed.is_some(),
            _ => self.synced.is_some() && self.placed() != self.indexed,
        }
    }

    /// Where recovery finds the newest synced version, unless the index references it. Recovery does not need obsolete markers.
    pub(crate) fn unindexed_place(&self) -> Option<Location> {
        let placed = self.placed().filter(|placed| Some(*placed) != self.indexed)?;
        (!matches!(self.body, Body::Gone)).then_some(placed.location)
    }

    /// Whether it may be evicted: it can be reloaded through the index, and was indexed before job `pinned_from`.
    fn is_evictable(&self, pinned_from: u64) -> bool {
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

/// A map of keys with a seeded hasher. Its iteration order must not affect any result.
#[expect(
    clippy::disallowed_types,
    reason = "looked up for every request, never iterated, and its hasher is seeded"
)]
pub(crate) type KeyMap<V> = std::collections::HashMap<RecordKey, V, Seeded>;

/// Maximum slots that one call of [`Table::shrink`] visits: more than a typical batch adds.
const SHRINK_STEPS: usize = 4_096;

/// The table. Its map holds slot numbers only and stays small, so a lookup touches little memory besides the entry.
#[derive(Clone, Debug)]
pub(crate) struct Table {
    slots: Vec<Option<Entry>>,
    free: Vec<u32>,
    map: HashTable<u32>,
    hasher: Seeded,
    hand: usize,
    /// One-off keys rejected since the last one was admitted.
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

    pub(crate) fn find(&self, key: &RecordKey) -> Option<Slot> {
        let hash = self.hasher.hash_one(key);
        let is_here = |slot: &u32| {
            let entry = self.slots[*slot as usize].as_ref();
            entry.is_some_and(|entry| entry.hash == hash && entry.key == *key)
        };
        self.map.find(hash, is_here).map(|slot| Slot(*slot))
    }

    pub(crate) fn entry(&self, slot: Slot) -> &Entry {
        self.slots[slot.0 as usize].as_ref().expect("a slot is used only while its entry stays")
    }

    /// The record of a slot, if it holds one.
    pub(crate) fn record(&self, slot: Option<Slot>) -> Option<&Arc<Record>> {
        self.entry(slot?).body.record()
    }

    /// The digest of a slot's record, unless it has none or the record is in doubt.
    pub(crate) fn trusted_digest(&mut self, slot: Slot) -> Option<SetDigest> {
        let entry = self.entry_mut(slot);
        if entry.trusted_digest.is_none() {
            let record = entry.body.record().filter(|record| !record.in_doubt);
            entry.trusted_digest = record.map(|record| record.set.digest());
        }
        entry.trusted_digest
    }

    /// Whether a key may lack an acknowledged write: its record is damaged, or took the place of a damaged one.
    pub(crate) fn is_in_doubt(&self, slot: Option<Slot>) -> bool {
        slot.map(|slot| self.entry(slot)).is_some_and(|entry| match &entry.body {
            Body::Damaged => entry.key.space == Space::Owned,
            Body::Record(record) => record.in_doubt,
            Body::Removed { .. } | Body::Gone => false,
        })
    }

    /// Mutable access to an entry. Change its body only through [`Table::set_body`].
    pub(crate) fn entry_mut(&mut self, slot: Slot) -> &mut Entry {
        self.slots[slot.0 as usize].as_mut().expect("a slot is used only while its entry stays")
    }

    /// The entry of a slot, unless it was evicted.
    pub(crate) fn get_mut(&mut self, slot: Slot) -> Option<&mut Entry> {
        self.slots.get_mut(slot.0 as usize)?.as_mut()
    }

    /// Marks an entry as used, for eviction.
    pub(crate) fn touch(&mut self, slot: Slot) {
        let entry = self.entry_mut(slot);
        (entry.used, entry.is_transient) = (true, false);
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
        entry.trusted_digest = None;
        entry.sequence = sequence;
        entry.used = true;
        let after = entry.bytes;
        self.bytes = self.bytes - before + after;
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        if let Some(entry) = self.slots[slot.0 as usize].take() {
            if let Ok(found) = self.map.find_entry(entry.hash, |other| *other == slot.0) {
                found.remove();
            }
            self.bytes -= entry.bytes;
            self.free.push(slot.0);
        }
    }

    /// Evicts entries that were not used recently, until the table is within budget or none is evictable. Entries indexed by job
    /// `pinned_from` or later are kept.
    pub(crate) fn shrink(&mut self, pinned_from: u64) {
        // Two rounds at most, because the first may find every entry used.
        let mut steps = (self.slots.len() * 2).min(SHRINK_STEPS);
        while self.bytes > self.budget && steps > 0 {
            steps -= 1;
            self.hand = if self.hand + 1 < self.slots.len() { self.hand + 1 } else { 0 };
            let Some(Some(entry)) = self.slots.get_mut(self.hand) else { continue };
            if entry.used {
                entry.used = false;
            } else if entry.is_evictable(pinned_from) {
                self.remove(Slot(self.hand as u32));
            }
        }
    }

    /// Whether to admit a record that was used only once.
    pub(crate) fn admits_one_off_key(&mut self) -> bool {
        if self.bytes <= self.budget - self.budget / 16 {
            return true;
        }
        self.passed = (self.passed + 1) % limits::NEWCOMERS_FOR_A_KEPT_ONE;
        self.passed == 0
    }

    /// Evicts a one-off key right after it was indexed, while that is cheap, unless it is pinned or admitted.
    pub(crate) fn evict_one_off_key(&mut self, slot: Slot, pinned_from: u64) {
        let entry = self.entry(slot);
        if entry.is_evictable(pinned_from) && (entry.is_transient || !self.admits_one_off_key()) {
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

    /// Approximate bytes that the entries take.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, Hash, Hasher};

    use kvorum_protocol::{EncodedSet, Key, Record, RecordKey, VersionSet};
    use kvorum_ring::{ClassId, PartitionCount};

    use super::{Body, Entry, Placed, Seeded, SeededHasher, Table};
    use crate::log::{Location, SegmentId};

    fn key(number: u32) -> RecordKey {
        let key = Key::new(number.to_be_bytes().to_vec()).unwrap();
        RecordKey::new(ClassId(0), PartitionCount::default(), "b".parse().unwrap(), key)
    }

    fn entry(number: u32) -> Entry {
        let record = Record::new(key(number), EncodedSet::new(&VersionSet::empty()));
        let location = Location { segment: SegmentId(1), offset: number, length: 1 };
        Entry::loaded(
            key(number),
            Body::Record(record.into()),
            Placed { sequence: 5, location },
            None,
        )
    }

    #[test]
    fn unsynced_unindexed_and_pinned_entries_are_never_evicted() {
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

    /// A hasher that reveals its state after the first half of a sixteen-byte key.
    struct Halfway(SeededHasher);

    impl Hasher for Halfway {
        fn write(&mut self, bytes: &[u8]) {
            match bytes.first_chunk().filter(|_| bytes.len() == 16) {
                Some(word) => self.0.take(u64::from_le_bytes(*word)),
                None => self.0.write(bytes),
            }
        }

        fn write_u8(&mut self, number: u8) {
            self.0.write_u8(number);
        }

        fn write_u32(&mut self, number: u32) {
            self.0.write_u32(number);
        }

        fn write_usize(&mut self, number: usize) {
            self.0.write_usize(number);
        }

        fn finish(&self) -> u64 {
            self.0.0
        }
    }

    #[test]
    fn two_keys_with_one_hash_are_two_entries() {
        let hasher = Seeded::from_seed(1);
        let of = |words: [u64; 2]| {
            let bytes = words.map(u64::to_le_bytes).concat();
            RecordKey { key: Key::new(bytes).unwrap(), ..key(0) }
        };
        // With a known seed, the second half of a key can be chosen to cancel the first.
        let [one, other] = [1, 2].map(|first| {
            let mut halfway = Halfway(hasher.build_hasher());
            of([first, 0]).hash(&mut halfway);
            of([first, halfway.finish()])
        });
        assert_eq!(hasher.hash_one(&one), hasher.hash_one(&other));
        let mut table = Table::new(20_000, hasher);
        let first = table.insert(Entry { key: one.clone(), ..entry(1) });
        assert_eq!(table.find(&other), None);
        let second = table.insert(Entry { key: other.clone(), ..entry(2) });
        assert_eq!([table.find(&one), table.find(&other)], [Some(first), Some(second)]);
        table.remove(second);
        assert_eq!([table.find(&one), table.find(&other)], [Some(first), None]);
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
