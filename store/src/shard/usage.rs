//! Counts the keys, versions and value bytes of each bucket and partition, in memory.
//!
//! The counters are the sum of the index entries at startup. After that, every write replaces its key's contribution, which the key's table
//! entry remembers. They cannot follow the index, because that lags behind the writes. Hints do not count.
//!
//! A cluster adds up one owner of each partition, so a store is asked only for its *share* of the partitions. It keeps each bucket's sum
//! over the last share up to date. An answer then costs as much as there are buckets, unless the share has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::message::Usage;
use kvorum_protocol::{BucketName, RecordKey, Space};
use kvorum_ring::{ClassId, PartitionId};

use super::Shard;
use super::table::{Body, Slot, Table};
use crate::event::StoreEvent;
use crate::index::{self, Index, IndexEntry, IndexError};
use crate::planted::Planted;
use crate::request::Token;

/// The partitions that a store reports.
pub type UsageShare = Arc<BTreeSet<(ClassId, PartitionId)>>;

/// What one key adds to the counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Contribution {
    bytes: u64,
    versions: u16,
    has_value: bool,
}

impl Contribution {
    pub(crate) fn of_index(entry: &IndexEntry) -> Contribution {
        let has_value = entry.values > 0 && !entry.is_marked_deleted;
        Contribution { bytes: entry.value_bytes, versions: entry.values, has_value }
    }

    fn of_body(body: &Body) -> Contribution {
        let Some(record) = body.record() else { return Contribution::default() };
        let (versions, bytes) = index::summary(&record.set);
        Contribution { bytes, versions, has_value: versions > 0 && !record.set.is_marked_deleted() }
    }
}

/// A sum of contributions. It is signed, because a corrupt index entry may take away more than it has added, until the index is rebuilt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Sum {
    keys: i64,
    versions: i64,
    bytes: i64,
}

impl Sum {
    /// The change from one contribution to another.
    fn between(old: Contribution, new: Contribution) -> Sum {
        Sum {
            keys: i64::from(new.has_value) - i64::from(old.has_value),
            versions: i64::from(new.versions) - i64::from(old.versions),
            bytes: new.bytes.wrapping_sub(old.bytes).cast_signed(),
        }
    }

    fn add(&mut self, other: Sum) {
        self.keys += other.keys;
        self.versions += other.versions;
        self.bytes = self.bytes.wrapping_add(other.bytes);
    }

    fn usage(self) -> Usage {
        let positive = |number: i64| number.max(0).cast_unsigned();
        Usage {
            keys: positive(self.keys),
            versions: positive(self.versions),
            bytes: positive(self.bytes),
            upload_bytes: 0,
        }
    }
}

#[derive(Clone, Debug, Default)]
struct BucketCounters {
    /// Without the empty partitions.
    partitions: BTreeMap<(ClassId, PartitionId), Sum>,
    of_share: Sum,
}

/// The counters of a store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters {
    /// Without the empty buckets.
    buckets: BTreeMap<BucketName, BucketCounters>,
    share: UsageShare,
}

impl Counters {
    /// Adds up an index.
    pub(crate) fn of_index(index: &impl Index) -> Result<Counters, IndexError> {
        let mut counters = Counters::default();
        // The keys of one bucket and partition follow each other, so only the first of them is decoded.
        let (mut first, mut sum) = (Vec::new(), Sum::default());
        index::visit_all(index, |key, entry| {
            if RecordKey::bucket_bytes(key) != RecordKey::bucket_bytes(&first) {
                counters.add_indexed(&first, std::mem::take(&mut sum));
                first = key.to_vec();
            }
            sum.add(Sum::between(Contribution::default(), Contribution::of_index(entry)));
        })?;
        counters.add_indexed(&first, sum);
        Ok(counters)
    }

    /// Adds up an index, and the newer records that recovery has found in the log.
    pub(crate) fn recover(index: &impl Index, table: &mut Table) -> Result<Counters, IndexError> {
        let mut counters = Counters::of_index(index)?;
        for slot in Vec::from_iter(table.occupied()) {
            let entry = table.entry_mut(slot);
            let indexed = index.get(&entry.key.to_index_bytes())?;
            entry.counted = Contribution::of_body(&entry.body);
            let old = indexed.as_ref().map(Contribution::of_index).unwrap_or_default();
            counters.add(&entry.key, Sum::between(old, entry.counted));
        }
        Ok(counters)
    }

    fn add_indexed(&mut self, key: &[u8], sum: Sum) {
        if let Ok(key) = RecordKey::from_index_bytes(&Bytes::copy_from_slice(key)) {
            self.add(&key, sum);
        }
    }

    fn add(&mut self, key: &RecordKey, change: Sum) {
        if key.space != Space::Owned || change == Sum::default() {
            return;
        }
        let bucket = match self.buckets.get_mut(&key.bucket) {
            Some(bucket) => bucket,
            None => self.buckets.entry(key.bucket.detached()).or_default(),
        };
        let partition = (key.class, key.partition);
        if self.share.contains(&partition) {
            bucket.of_share.add(change);
        }
        let sum = bucket.partitions.entry(partition).or_default();
        sum.add(change);
        if *sum == Sum::default() {
            bucket.partitions.remove(&partition);
            if bucket.partitions.is_empty() {
                self.buckets.remove(&key.bucket);
            }
        }
    }

    fn set_share(&mut self, share: UsageShare) {
        if self.share == share {
            return;
        }
        for bucket in self.buckets.values_mut() {
            bucket.of_share = Sum::default();
            for (partition, sum) in &bucket.partitions {
                if share.contains(partition) {
                    bucket.of_share.add(*sum);
                }
            }
        }
        self.share = share;
    }
}

impl Shard {
    /// Call this when a key has got a new body.
    pub(super) fn count_usage(&mut self, slot: Slot) {
        let entry = self.table.entry_mut(slot);
        let new = Contribution::of_body(&entry.body);
        let mut old = std::mem::replace(&mut entry.counted, new);
        if Planted::UsageKeepsReplaced.is_armed(self.options.planted) && old != new {
            old.versions = 0;
        }
        if Planted::UsageCountsHints.is_armed(self.options.planted) {
            let key = entry.key.clone().in_space(Space::Owned);
            return self.usage.add(&key, Sum::between(old, new));
        }
        self.usage.add(&entry.key, Sum::between(old, new));
    }

    pub(super) fn answer_usage(&mut self, token: Token, share: UsageShare) {
        self.usage.set_share(share);
        let buckets = self.usage.buckets.iter().filter(|(_, it)| it.of_share != Sum::default());
        let buckets = buckets.map(|(name, it)| (name.clone(), it.of_share.usage())).collect();
        self.events.push_back(StoreEvent::Usage { token, buckets, rebuilding: self.rebuilding });
    }
}
