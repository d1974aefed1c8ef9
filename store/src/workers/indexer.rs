//! The indexer: the only writer of the index, the manifest and the saved Merkle trees.
//!
//! It applies index updates, writes checkpoints, computes Merkle trees, verifies the index for a scrub, and repairs it from the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_antientropy::{Digest, LeafKey, Tree};
use kvorum_protocol::{RecordKey, Space};

use super::contents;
use crate::files::Files;
use crate::index::{
    EntryState, EntrySum, Index, IndexBatch, IndexEntry, IndexError, IndexKey, Sentinel,
    digested_entry, record_entry, removal_entry,
};
use crate::job::{
    CheckpointError, CountedTree, Done, Finished, HintedKey, IndexChange, IndexJob, Indexed,
    Indexing, NewEntry, RebuildError, Recounted, Reindexed, Verified,
};
use crate::log::corrupt::{CorruptRecord, identify};
use crate::log::scan::{Piece, ScannedEntry, read_bytes, walk};
use crate::log::{Handles, Logged, SEGMENT_HEADER_BYTES, SegmentId, SegmentKind};
use crate::manifest::{Manifest, Partition, SavedTrees, Sealed};
use crate::shard::table::Placed;
use crate::shard::usage::Counters;
use crate::{index, limits};

/// The one writer of the index and of the manifest.
#[derive(Clone)]
pub struct Indexer<F: Files, I: Index> {
    handles: Handles<F>,
    index: Arc<I>,
    sentinel: Sentinel,
    /// Reused for every batch.
    batch: IndexBatch,
    /// Whether a rebuild honours removal markers: always, except under the planted bug.
    honours_markers: bool,
    verifying: Option<Verifying>,
    /// The corrupt records that the running rebuild has found.
    corrupt: Vec<CorruptRecord>,
}

impl<F: Files, I: Index> Indexer<F, I> {
    pub(crate) fn new(
        handles: Handles<F>,
        index: Arc<I>,
        sentinel: Sentinel,
        honours_markers: bool,
    ) -> Indexer<F, I> {
        let (batch, verifying) = (IndexBatch::default(), None);
        Indexer { handles, index, sentinel, batch, honours_markers, verifying, corrupt: Vec::new() }
    }

    /// Runs one job.
    pub fn run(&mut self, job: IndexJob) -> Done {
        Done(match job.0 {
            Indexing::Apply { changes } => Finished::Indexed(self.apply(changes)),
            Indexing::Checkpoint { batch, mut manifest, trees, waiting } => {
                manifest.list(waiting);
                Finished::Checkpointed(self.checkpoint(batch, *manifest, &trees))
            }
            Indexing::Count { by, partitions, waiting } => {
                Finished::Counted(self.count_trees(&by, &partitions, &waiting))
            }
            Indexing::Verify { begins, most } => Finished::Verified(self.verify(begins, most)),
            Indexing::Reindex { segment, existing } => {
                Finished::Reindexed(self.reindex(segment, &existing))
            }
            Indexing::Recount { newest } => Finished::Recounted(self.recount(newest)),
        })
    }

    /// Updates the index in portions, because each portion blocks lookups.
    fn apply(&mut self, mut changes: Vec<IndexChange>) -> Indexed {
        let mut digests = Vec::with_capacity(changes.len());
        let portions = changes.chunks(changes.len().div_ceil(limits::INDEX_PORTIONS).max(1));
        let refused = portions.map(|portion| self.apply_portion(portion, &mut digests));
        let refused = refused.filter_map(Result::err).next();
        changes.clear();
        let memory_bytes = self.index.memory_bytes();
        Indexed { sum: self.sentinel.sum, memory_bytes, digests, refused, room: changes }
    }

    fn apply_portion(
        &mut self,
        changes: &[IndexChange],
        digests: &mut Vec<u128>,
    ) -> Result<(), IndexError> {
        let told = digests.len();
        let IndexBatch { changes: named, sentinel } = &mut self.batch;
        named.clear();
        *sentinel = self.sentinel;
        for IndexChange { old, new } in changes {
            let (key, entry) = entry_of(new);
            if let Some(old) = old {
                sentinel.sum.subtract(&key, *old);
            }
            if let Some(entry) = &entry {
                sentinel.sum.add(&key, entry.sequence);
            }
            digests.push(entry.as_ref().map_or(0, |entry| entry.digest));
            if let Some(verifying) = &mut self.verifying {
                verifying.change(&key, *old, entry.as_ref().map(|entry| entry.sequence));
            }
            named.push((key, entry));
        }
        named.sort_unstable_by(|(left, _), (right, _)| left.cmp(right));
        if let Err(error) = self.index.apply(&self.batch) {
            // Restart verification, because its running sum already includes the rejected changes.
            self.verifying = None;
            digests.truncate(told);
            return Err(error);
        }
        self.sentinel = self.batch.sentinel;
        Ok(())
    }

    /// Flushes the index, proves that by reading the sentinel back, and only then writes the manifest that relies on it.
    fn checkpoint(
        &mut self,
        batch: u64,
        manifest: Manifest,
        trees: &SavedTrees,
    ) -> Result<(), CheckpointError> {
        self.sentinel.batch = batch.max(self.sentinel.batch + 1);
        let saved = IndexBatch { changes: Vec::new(), sentinel: self.sentinel };
        self.index.apply(&saved).map_err(CheckpointError::Index)?;
        self.index.flush().map_err(CheckpointError::Index)?;
        if self.index.sentinel().map_err(CheckpointError::Index)? != Some(self.sentinel) {
            return Err(CheckpointError::Index(IndexError::Damaged));
        }
        let index_bytes = self.index.size_on_disk().map_err(CheckpointError::Index)?;
        let manifest = Manifest { index_bytes, index_batch: self.sentinel.batch, ..manifest };
        let files = self.handles.files();
        // Trees that were not saved are recomputed after the next startup.
        let _ = trees.save(files);
        manifest.save(files).map_err(CheckpointError::Manifest)
    }

    /// Scans the next entries. If the final checksum differs from the sentinel's, the index is corrupt.
    fn verify(&mut self, begins: bool, most: usize) -> Result<Verified, IndexError> {
        let mut verifying = self.verifying.take().filter(|_| !begins).unwrap_or_default();
        let entries = verifying.visit(&*self.index, most)?;
        if entries < most {
            let adds_up = Some(verifying.sum() == self.sentinel.sum);
            return Ok(Verified { entries, adds_up });
        }
        self.verifying = Some(verifying);
        Ok(Verified { entries, adds_up: None })
    }

    /// Computes the trees of partitions, excluding the backlog's keys.
    fn count_trees(
        &self,
        by: &LeafKey,
        partitions: &[Partition],
        waiting: &[IndexKey],
    ) -> Result<Vec<CountedTree>, IndexError> {
        let mut trees = Vec::with_capacity(partitions.len());
        for of in partitions {
            let mut tree = Tree::default();
            contents::visit(&*self.index, of.class, of.partition, &mut |key, entry| {
                let is_new = waiting.binary_search_by(|waiting| (**waiting).cmp(key)).is_err();
                if let Some(hash) = contents::hash_of(key).filter(|_| is_new) {
                    tree.change(by, of.class, hash, (None, Digest::new(entry.digest)));
                }
            })?;
            trees.push(CountedTree { of: *of, tree });
        }
        Ok(trees)
    }

    /// Adds a segment's entries that the index lacks. It repairs the index in place, because readers have it open.
    fn reindex(
        &mut self,
        (id, kind, end): (SegmentId, SegmentKind, u32),
        existing: &BTreeSet<SegmentId>,
    ) -> Result<Reindexed, RebuildError> {
        self.verifying = None;
        self.index.catch_up();
        let index = self.index.clone();
        let mut reindex = Reindex::new(&*index, existing, self.sentinel);
        let handle = self.handles.open(id, kind).map_err(RebuildError::File)?;
        let bytes = read_bytes(&handle, SEGMENT_HEADER_BYTES, end).map_err(RebuildError::File)?;
        let (mut gaps, mut failed) = (Vec::new(), None);
        let reached =
            walk(id, &handle.key, SEGMENT_HEADER_BYTES, &bytes, &mut |piece| match piece {
                Piece::Entry(found) if self.honours_markers || !found.logged.is_removal() => {
                    failed = failed.or(reindex.add(&found).err());
                }
                Piece::Gap { offset, length } => gaps.push(offset..offset + length),
                Piece::Entry(_) | Piece::Batch { .. } => {}
            });
        if let Some(error) = failed {
            return Err(RebuildError::Index(error));
        }
        gaps.push(reached..end);
        let damaged = gaps.iter().map(|gap| gap.len() as u32).sum();
        for gap in gaps {
            self.corrupt.extend(identify((id, &handle.key), (SEGMENT_HEADER_BYTES, &bytes), gap));
        }
        let (sum, repaired) = reindex.finish(self.sentinel.batch).map_err(RebuildError::Index)?;
        self.sentinel.sum = sum;
        Ok(Reindexed { repaired, damaged })
    }

    /// Ends a rebuild. It recomputes the index's checksum, because the old one includes the lost entries.
    fn recount(&mut self, newest: u64) -> Result<Recounted, IndexError> {
        let corrupt = Reindex::new(&*self.index, &BTreeSet::new(), self.sentinel)
            .add_corrupt(&std::mem::take(&mut self.corrupt), newest)?;
        let (sum, live) = count(&*self.index, |_, _| {})?;
        self.sentinel.sum = sum;
        self.index.apply(&IndexBatch { changes: Vec::new(), sentinel: self.sentinel })?;
        let hinted = hinted_keys(&*self.index)?;
        let usage = Counters::of_index(&*self.index)?;
        Ok(Recounted { sum, memory_bytes: self.index.memory_bytes(), live, hinted, corrupt, usage })
    }
}

/// The index key and entry of a change.
fn entry_of(named: &NewEntry) -> (IndexKey, Option<IndexEntry>) {
    let (key, entry) = match named {
        NewEntry::Record { record, placed: Placed { sequence, location }, digest } => {
            let digest = digest.unwrap_or_else(|| record.set.live_digest().0);
            (&record.key, Some(digested_entry(record, digest, *sequence, *location)))
        }
        NewEntry::Removed { key, covers_through, placed: Placed { sequence, location } } => {
            (key, Some(removal_entry(*covers_through, *sequence, *location)))
        }
        NewEntry::Nothing { key } => (key, None),
    };
    (key.to_index_bytes().into(), entry)
}

/// The keys of all hinted records, which sort at the end of the index.
pub(crate) fn hinted_keys<I: Index>(index: &I) -> Result<Vec<HintedKey>, IndexError> {
    let mut keys = Vec::new();
    let mut is_damaged = false;
    index.scan(&RecordKey::space_bytes(Space::Hinted), &mut |key, entry| {
        if !entry.is_removed() {
            match RecordKey::from_index_bytes(&Bytes::copy_from_slice(key)) {
                Ok(key) => keys.push(HintedKey { key, bytes: entry.location.length as usize }),
                Err(_) => is_damaged = true,
            }
        }
        ControlFlow::Continue(())
    })?;
    if is_damaged { Err(IndexError::Damaged) } else { Ok(keys) }
}

/// Adds up all entries of an index, and the live bytes of each segment. `each` sees every entry.
pub(crate) fn count<I: Index>(
    index: &I,
    mut each: impl FnMut(&[u8], &IndexEntry),
) -> Result<(EntrySum, Vec<(SegmentId, u64)>), IndexError> {
    let mut sum = EntrySum::default();
    let mut live: BTreeMap<SegmentId, u64> = BTreeMap::new();
    index::visit_all(index, |key, entry| {
        each(key, entry);
        sum.add(key, entry.sequence);
        *live.entry(entry.location.segment).or_default() += u64::from(entry.location.length);
    })?;
    Ok((sum, live.into_iter().collect()))
}

fn index_entry(found: &ScannedEntry) -> IndexEntry {
    match &found.logged {
        Logged::Record(record) => record_entry(record, found.sequence, found.location),
        Logged::Removal { covers_through, .. } => {
            removal_entry(*covers_through, found.sequence, found.location)
        }
    }
}

/// Updates the index from segments. The highest sequence of each key wins, whatever the order of segments.
#[derive(Debug)]
pub(crate) struct Reindex<'a, I> {
    index: &'a I,
    /// The existing segments. Index entries that point into any other segment are replaced.
    existing: &'a BTreeSet<SegmentId>,
    sentinel: Sentinel,
    newest: BTreeMap<IndexKey, IndexEntry>,
    changed: u64,
    /// The index is empty, so no lookups are needed.
    is_empty: bool,
}

/// Whether an index entry wins over a log entry with this sequence: it is newer, or equally new and in an existing segment.
pub(crate) fn stands(existing: &BTreeSet<SegmentId>, old: &IndexEntry, sequence: u64) -> bool {
    old.sequence > sequence || old.sequence == sequence && existing.contains(&old.location.segment)
}

/// Entries that are gathered before they are compared with the index.
const GATHERED: usize = 256 * 1024;

impl<'a, I: Index> Reindex<'a, I> {
    pub(crate) fn new(
        index: &'a I,
        existing: &'a BTreeSet<SegmentId>,
        sentinel: Sentinel,
    ) -> Reindex<'a, I> {
        let is_empty = sentinel.sum == EntrySum::default();
        Reindex { index, existing, sentinel, newest: BTreeMap::new(), changed: 0, is_empty }
    }

    /// Adds an entry of the log.
    pub(crate) fn add(&mut self, found: &ScannedEntry) -> Result<(), IndexError> {
        let key = found.logged.key().to_index_bytes();
        match self.newest.get_mut(&*key) {
            Some(known) if known.sequence > found.sequence => {}
            // The index references a marker's main copy. Bulk segments are read after it.
            Some(known)
                if known.sequence == found.sequence
                    && known.is_removed()
                    && !index_entry(found).covers_more(known) => {}
            Some(known) => *known = index_entry(found),
            None => drop(self.newest.insert(key.into(), index_entry(found))),
        }
        if self.newest.len() >= GATHERED { self.flush() } else { Ok(()) }
    }

    /// Points the index at corrupt records that are the newest of their keys, so that these read as corrupt until they are repaired.
    /// Call it after all valid entries were added. `newest` is the highest possible sequence. Returns these keys.
    pub(crate) fn add_corrupt(
        &mut self,
        records: &[CorruptRecord],
        newest: u64,
    ) -> Result<Vec<RecordKey>, IndexError> {
        self.flush()?;
        let mut added = Vec::new();
        for record in records.iter().filter(|it| it.key.space == Space::Owned) {
            let (key, sequence) = (record.key.to_index_bytes(), record.sequence);
            let is_older = |known: IndexEntry| known.sequence < sequence;
            if sequence <= newest && self.index.get(&key)?.is_none_or(is_older) {
                let empty = removal_entry(SegmentId::default(), sequence, record.location);
                let (state, values) = (EntryState::Record, record.values);
                // The true digest is unknown. Any other than 0 says that something was live, and replicas in this state should agree.
                let digest = u128::from(values > 0);
                self.put(key.into(), IndexEntry { state, values, digest, ..empty });
                self.flush()?;
                added.push(record.key.clone());
            }
        }
        Ok(added)
    }

    /// Adds an entry that is known to be the newest of its key.
    pub(crate) fn put(&mut self, key: IndexKey, entry: IndexEntry) {
        self.newest.insert(key, entry);
    }

    pub(crate) fn sentinel(&self) -> Sentinel {
        self.sentinel
    }

    /// Applies the buffered entries that the index lacks or describes wrongly.
    pub(crate) fn flush(&mut self) -> Result<(), IndexError> {
        let mut changes = Vec::new();
        for (key, new) in std::mem::take(&mut self.newest) {
            let old = if self.is_empty { None } else { self.index.get(&key)? };
            let is_true = |old: &IndexEntry| {
                old.sequence > new.sequence || old.has_contents_of(&new) && !new.covers_more(old)
            };
            if old.is_some_and(|old| stands(self.existing, &old, new.sequence) && is_true(&old)) {
                continue;
            }
            if let Some(old) = old {
                self.sentinel.sum.subtract(&key, old.sequence);
            }
            self.sentinel.sum.add(&key, new.sequence);
            changes.push((key, Some(new)));
            if changes.len() >= limits::INDEX_BATCH {
                self.apply(std::mem::take(&mut changes))?;
            }
        }
        self.is_empty &= self.changed == 0 && changes.is_empty();
        self.apply(changes)
    }

    fn apply(&mut self, changes: Vec<(IndexKey, Option<IndexEntry>)>) -> Result<(), IndexError> {
        self.changed += changes.len() as u64;
        match changes.is_empty() {
            true => Ok(()),
            false => self.index.apply(&IndexBatch { changes, sentinel: self.sentinel }),
        }
    }

    /// Writes a sentinel that covers every batch up to `batch`.
    pub(crate) fn finish(mut self, batch: u64) -> Result<(EntrySum, u64), IndexError> {
        self.flush()?;
        self.sentinel.batch = batch;
        self.index.apply(&IndexBatch { changes: Vec::new(), sentinel: self.sentinel })?;
        Ok((self.sentinel.sum, self.changed))
    }
}

/// An incremental scan of the whole index that tolerates concurrent updates.
#[derive(Clone, Debug, Default)]
pub(super) struct Verifying {
    /// The last key that was visited.
    cursor: Option<IndexKey>,
    /// The sum of all entries up to it.
    sum: EntrySum,
}

impl Verifying {
    /// Adjusts the sum for an index update, if the scan has already passed the key.
    pub(super) fn change(&mut self, key: &[u8], old: Option<u64>, new: Option<u64>) {
        if self.cursor.as_deref().is_none_or(|cursor| key > cursor) {
            return;
        }
        old.inspect(|old| self.sum.subtract(key, *old));
        new.inspect(|new| self.sum.add(key, *new));
    }

    /// Visits up to `most` entries and returns their number. Fewer than `most` means that the scan is complete.
    pub(super) fn visit<I: Index>(&mut self, index: &I, most: usize) -> Result<usize, IndexError> {
        let start = self.cursor.clone();
        let start = start.as_deref().unwrap_or_default();
        let mut visited = 0;
        index.scan(start, &mut |key, entry| {
            if key == start {
                return ControlFlow::Continue(());
            }
            self.sum.add(key, entry.sequence);
            visited += 1;
            match visited < most {
                true => ControlFlow::Continue(()),
                false => {
                    self.cursor = Some(key.into());
                    ControlFlow::Break(())
                }
            }
        })?;
        Ok(visited)
    }

    /// The sum of the visited entries.
    pub(super) fn sum(&self) -> EntrySum {
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use super::Verifying;
    use crate::index::{
        EntryState, EntrySum, Index, IndexBatch, IndexEntry, IndexOpener, Sentinel,
    };
    use crate::log::Location;
    use crate::memory_index::{MemoryDisk, MemoryIndex};

    fn set(
        index: &MemoryIndex,
        sum: &mut EntrySum,
        (key, old): (u8, Option<u64>),
        new: Option<u64>,
    ) {
        let entry = |sequence| IndexEntry {
            sequence,
            location: Location::default(),
            state: EntryState::Record,
            values: 1,
            value_bytes: 1,
            has_uploads: false,
            is_marked_deleted: false,
            has_lasting_siblings: false,
            expires_at_ms: None,
            digest: 1,
            set_digest: None,
            head: None,
        };
        old.inspect(|old| sum.subtract(&[key], *old));
        new.inspect(|new| sum.add(&[key], *new));
        let sentinel = Sentinel { store_id: 1, batch: 1, sum: *sum };
        let changes = vec![([key][..].into(), new.map(entry))];
        index.apply(&IndexBatch { changes, sentinel }).unwrap();
    }

    #[test]
    fn verification_tolerates_concurrent_changes_and_detects_a_lost_entry() {
        for lost in [false, true] {
            let mut disk = MemoryDisk::new();
            let index = disk.open().unwrap();
            let (mut sum, mut verifying) = (EntrySum::default(), Verifying::default());
            (0..40).for_each(|key| set(&index, &mut sum, (key * 3, None), Some(key.into())));
            let mut visited = 0;
            for round in 0.. {
                let found = verifying.visit(&index, 4).unwrap();
                visited += found;
                if found < 4 {
                    break;
                }
                // Insert, change and remove keys on both sides of the cursor.
                let changes = [
                    ((round, 0), None, Some(100)),
                    ((round * 3 + 12, 2), Some(u64::from(round) + 4), Some(200)),
                    ((117 - round * 3, 3), Some(39 - u64::from(round)), None),
                ];
                for ((key, rule), old, new) in changes {
                    if rule == 0 && key % 3 == 0 || rule == 3 && round > 3 || rule == 2 && round > 5
                    {
                        continue;
                    }
                    set(&index, &mut sum, (key, old), new);
                    verifying.change(&[key], old, new);
                }
                if lost && round == 2 {
                    assert!(disk.lose_entries(7) > 0);
                }
            }
            assert!(visited > 20, "{visited}");
            assert_eq!(verifying.sum() == sum, !lost, "lost: {lost}");
        }
    }
}
