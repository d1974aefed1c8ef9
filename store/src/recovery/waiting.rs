//! Collects replayed records that the index lacks. They become the shard's backlog, from which they are served and indexed.
//!
//! Only the newest version of each key is kept. An index lookup per key would dominate startup time, and an insert would take twice as
//! long. So the sorted keys are merge-joined with one scan of the index. Keys are looked up and indexed early only if the backlog
//! overflows.

use std::collections::BTreeSet;

use kvorum_protocol::{RecordKey, Space};

use crate::index::{Index, IndexEntry, IndexError, record_entry, removal_entry};
use crate::log::scan::ScannedEntry;
use crate::log::{Logged, SegmentId};
use crate::manifest::Partition;
use crate::options::ShardOptions;
use crate::planted::Planted;
use crate::shard::table::{Body, Entry, Placed, Seeded, Slot, Table};
use crate::workers::indexer::{Reindex, stands};

/// The newest version of each key that was found.
pub(super) struct Waiting {
    table: Table,
    /// Partitions in which any owned record was found.
    touched: BTreeSet<Partition>,
    most_keys: usize,
    most_bytes: usize,
    planted: Option<Planted>,
}

/// The keys in index order.
type Sorted = Vec<(Box<[u8]>, Slot)>;

impl Waiting {
    /// An empty backlog, sized for the backlog at the crash plus the records indexed since the checkpoint. A running shard starts indexing
    /// at an eighth above the table's budget, and refuses writes at twice the budget.
    pub(super) fn new(options: &ShardOptions, seed: u64) -> Waiting {
        Waiting {
            table: Table::new(options.table_bytes, Seeded::from_seed(seed)),
            touched: BTreeSet::new(),
            most_keys: options.unindexed_records - options.unindexed_records / 8,
            most_bytes: options.table_bytes + options.table_bytes / 2,
            planted: options.planted,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.len() == 0
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    /// The number of backlog keys without an index entry.
    pub(super) fn unknown(&self) -> u64 {
        let unknown = |slot: &Slot| self.table.entry(*slot).indexed.is_none();
        self.table.occupied().filter(unknown).count() as u64
    }

    /// Adds an entry of the log.
    pub(super) fn add(&mut self, found: &ScannedEntry) {
        let key = found.logged.key();
        if key.space == Space::Owned {
            self.touched.insert(Partition { class: key.class, partition: key.partition });
        }
        let placed = Placed { sequence: found.sequence, location: found.location };
        match self.table.find(key) {
            Some(slot) => {
                let known = self.table.entry(slot);
                // The index references the main copy of a marker. Bulk segments are read after it.
                let stays = known.sequence > found.sequence
                    || known.sequence == found.sequence && found.logged.is_removal();
                if !stays {
                    self.table.set_synced(slot, body_of(&found.logged), placed);
                }
            }
            None => {
                let body = body_of(&found.logged);
                let key = body.record().map_or_else(|| key.detached(), |record| record.key.clone());
                self.table.insert(Entry::replayed(key, body, placed));
            }
        }
    }

    /// Partitions whose saved Merkle trees may be outdated.
    pub(super) fn touched(&self) -> &BTreeSet<Partition> {
        &self.touched
    }

    /// Whether the backlog exceeds its limits.
    pub(super) fn is_full(&self) -> bool {
        self.table.len() > self.most_keys || self.table.bytes() > self.most_bytes
    }

    /// Drops keys whose newest version is indexed. If the backlog is still over three quarters full, indexes all remaining keys.
    pub(super) fn relieve<I: Index>(
        &mut self,
        index: &I,
        existing: &BTreeSet<SegmentId>,
        reindex: &mut Reindex<'_, I>,
    ) -> Result<(), IndexError> {
        let sorted = self.sorted();
        for (key, slot) in &sorted {
            if let Some(entry) = index.get(key)? {
                self.compare(*slot, &entry, existing);
            }
        }
        let (most_keys, most_bytes) = (self.most_keys * 3 / 4, self.most_bytes / 4 * 3);
        if self.table.len() <= most_keys && self.table.bytes() <= most_bytes {
            return Ok(());
        }
        if Planted::OverflowLosesOne.is_armed(self.planted) {
            let lost = self.table.occupied().next();
            lost.into_iter().for_each(|slot| self.table.remove(slot));
        }
        for slot in self.table.occupied().collect::<Vec<Slot>>() {
            let entry = self.table.entry(slot);
            if let Some(named) = index_entry(entry) {
                reindex.put(entry.key.to_index_bytes().into(), named);
            }
            self.table.remove(slot);
        }
        reindex.flush()
    }

    /// Prepares the backlog for a merge join with a full index scan.
    pub(super) fn comparing<'a>(&'a mut self, existing: &'a BTreeSet<SegmentId>) -> Comparing<'a> {
        let sorted = self.sorted();
        Comparing { waiting: self, existing, sorted, next: 0 }
    }

    fn sorted(&self) -> Sorted {
        let keyed = |slot: Slot| (self.table.entry(slot).key.to_index_bytes().into(), slot);
        let mut sorted: Sorted = self.table.occupied().map(keyed).collect();
        sorted.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        sorted
    }

    /// Removes a key whose newest version is indexed. For any other it notes the indexed version, and returns true.
    fn compare(&mut self, slot: Slot, named: &IndexEntry, existing: &BTreeSet<SegmentId>) -> bool {
        if stands(existing, named, self.table.entry(slot).sequence) {
            self.table.remove(slot);
            return false;
        }
        let placed = Placed { sequence: named.sequence, location: named.location };
        self.table.entry_mut(slot).indexed = Some(placed);
        true
    }

    /// The location of a key's newest version, if the key is in the backlog.
    pub(super) fn placed(&self, key: &RecordKey) -> Option<Placed> {
        self.table.find(key).and_then(|slot| self.table.entry(slot).placed())
    }

    /// Records the new location of a rewritten entry. Returns false if its key is not in the backlog.
    pub(super) fn relocate(
        &mut self,
        key: &RecordKey,
        placed: Placed,
        newest_segment: SegmentId,
    ) -> bool {
        let Some(slot) = self.table.find(key) else { return false };
        let body = match self.table.entry(slot).body.clone() {
            Body::Removed { .. } => Body::Removed { covers_through: Some(newest_segment) },
            body => body,
        };
        self.table.set_synced(slot, body, placed);
        true
    }

    /// The location of each key's newest version, and the place that the index references.
    pub(super) fn places(&self) -> impl Iterator<Item = (Option<Placed>, Option<Placed>)> + '_ {
        self.table.occupied().map(|slot| {
            let entry = self.table.entry(slot);
            (entry.placed(), entry.indexed)
        })
    }

    /// The table with which the shard begins.
    pub(super) fn into_table(self) -> Table {
        self.table
    }
}

/// A merge join of the backlog with a full index scan.
pub(super) struct Comparing<'a> {
    waiting: &'a mut Waiting,
    existing: &'a BTreeSet<SegmentId>,
    sorted: Sorted,
    next: usize,
}

impl Comparing<'_> {
    /// Compares the next index entry. Returns whether the backlog has a newer version.
    pub(super) fn visit(&mut self, key: &[u8], named: &IndexEntry) -> bool {
        while let Some((waiting, slot)) = self.sorted.get(self.next) {
            match (**waiting).cmp(key) {
                std::cmp::Ordering::Less => self.next += 1,
                std::cmp::Ordering::Equal => {
                    return self.waiting.compare(*slot, named, self.existing);
                }
                std::cmp::Ordering::Greater => break,
            }
        }
        false
    }
}

/// A copy that does not keep the segment's bytes in memory.
fn body_of(logged: &Logged) -> Body {
    match logged.clone().detached() {
        Logged::Record(record) => Body::Record(record.into()),
        Logged::Removal { covers_through, .. } => {
            Body::Removed { covers_through: Some(covers_through) }
        }
    }
}

/// The index entry of a key. Entries from the log are records or markers, and have a place.
fn index_entry(entry: &Entry) -> Option<IndexEntry> {
    let Placed { sequence, location } = entry.placed()?;
    match &entry.body {
        Body::Record(record) => Some(record_entry(record, sequence, location)),
        Body::Removed { covers_through } => {
            Some(removal_entry((*covers_through)?, sequence, location))
        }
        Body::Gone | Body::Damaged => None,
    }
}
