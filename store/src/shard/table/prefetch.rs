//! Loads the entries of several keys into the processor's cache before they are used.
//!
//! The way from a key to its value has five dependent loads: map, entry, record, version set and bytes. In a large table, each is a cache
//! miss. Taking each step for a whole group of keys lets the processor overlap their misses (Chen et al., "Improving Hash Join Performance
//! through Prefetching", ICDE 2004). Ordinary reads do that, so it needs no unsafe code. Nothing here changes any state.

use std::hash::BuildHasher;
use std::hint::black_box;
use std::sync::Arc;

use kvorum_protocol::{Record, RecordKey};
use smallvec::SmallVec;

use super::{Entry, Slot, Table};
use crate::limits::{PREFETCHED_BYTES, PREFETCHED_KEYS};
use crate::request::StoreRequest;

const CACHE_LINE_BYTES: usize = 64;

type Group<T> = SmallVec<T, PREFETCHED_KEYS>;

impl Table {
    /// Prefetches what the first of these requests will read. Returns those of their keys that the table lacks.
    pub(crate) fn prefetch_requests<'a>(
        &self,
        requests: impl Iterator<Item = &'a StoreRequest>,
    ) -> Vec<&'a RecordKey> {
        let mut lookups = Group::new();
        for request in requests.take(PREFETCHED_KEYS) {
            if let Some(key) = request.key() {
                // An entry remembers its record's digest.
                let reads_record = !matches!(request, StoreRequest::Digest { .. });
                lookups.push((key, self.hasher.hash_one(key), reads_record));
            }
        }
        let (mut candidates, mut missing) = (Group::new(), Vec::new());
        for &(key, hash, reads_record) in &lookups {
            // The first candidate is nearly always the key's entry. Comparing the keys would wait for its cache miss.
            match self.map.find(hash, |_| true) {
                Some(slot) => candidates.push((Slot(*slot), reads_record)),
                None => missing.push(key),
            }
        }
        let mut records = Group::new();
        for &(slot, reads_record) in &candidates {
            let entry = self.entry(slot);
            prefetch_entry(entry);
            if reads_record && let Some(record) = entry.body.record() {
                records.push(record);
            }
        }
        prefetch_records(&records);
        prefetch_encodings(&records);
        missing
    }

    /// Prefetches the records in the first of these slots, without their values.
    pub(crate) fn prefetch_slots<'a>(&self, slots: impl Iterator<Item = &'a Slot>) {
        let entries = slots.take(PREFETCHED_KEYS).map(|slot| self.entry(*slot));
        let records: Group<_> = entries.filter_map(|entry| entry.body.record()).collect();
        prefetch_records(&records);
    }
}

/// An entry spans several cache lines, in an order that the compiler chooses. So this reads fields of each size.
fn prefetch_entry(entry: &Entry) {
    black_box((entry.hash, entry.key.partition, entry.key.key.as_bytes().len()));
    black_box((entry.synced.is_some(), entry.indexed.is_some(), entry.used));
}

fn prefetch_records(records: &[&Arc<Record>]) {
    for record in records {
        black_box((Arc::strong_count(record), record.key.partition, record.in_doubt));
    }
    for record in records {
        let set = &record.set;
        black_box((set.encoded().len(), set.clock().len(), set.deletions().len()));
        if let Some((dot, version)) = set.versions().first() {
            black_box((*dot, version.operation, version.value.len(), version.expires_at_ms));
        }
    }
}

fn prefetch_encodings(records: &[&Arc<Record>]) {
    for record in records {
        let encoded = record.set.encoded();
        // This reads the reference count, which is in an allocation of its own.
        black_box(encoded.is_unique());
        for line in encoded[..encoded.len().min(PREFETCHED_BYTES)].chunks(CACHE_LINE_BYTES) {
            black_box(line[0]);
        }
    }
}
