//! The jobs that the core gives to its workers, and their results.
//!
//! Jobs are self-contained, and workers keep no state that a restart could not rebuild. The committer, indexer and compactor each have at
//! most one job at a time. The readers may have a few.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_antientropy::stream::{LogPosition, PartitionSet};
use kvorum_antientropy::{LeafKey, Tree};
use kvorum_protocol::{Record, RecordKey, SetDigest, SetHead, Upload};

use crate::event::ReadError;
use crate::files::FileError;
use crate::index::{EntrySum, IndexEntry, IndexError, IndexKey};
use crate::log::committer::Written;
use crate::log::{Location, LogEntry, Logged, SegmentId, SegmentKind};
use crate::manifest::{Manifest, Partition, SavedTrees};
use crate::request::{
    ContentsPage, ContentsRange, Fetch, RecordsPage, RecordsRange, ScanPage, ScanRange, Token,
    TombstonePage, TombstoneRange,
};
use crate::shard::table::{Placed, Slot};

/// A job for one of the workers.
#[derive(Debug)]
pub enum Job {
    /// For the [`crate::Committer`].
    Commit(CommitJob),
    /// For a [`crate::Reader`].
    Read(ReadJob),
    /// For the [`crate::Indexer`].
    Index(IndexJob),
    /// For the [`crate::Compactor`].
    Compact(CompactJob),
}

/// A batch to append and sync.
#[derive(Clone, Debug)]
pub struct CommitJob {
    pub(crate) entries: Vec<LogEntry>,
    pub(crate) spares: Vec<u32>,
    pub(crate) bytes: usize,
    /// A vector for the result, reused.
    pub(crate) locations: Vec<Location>,
    /// Start new segments for this batch, because the active ones were sealed early.
    pub(crate) begins_segments: bool,
}

impl CommitJob {
    /// Entries in the batch.
    pub fn entries(&self) -> usize {
        self.entries.len()
    }

    /// Approximate bytes to be written.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

/// A job for a reader.
#[derive(Clone, Debug)]
pub struct ReadJob(pub(crate) Reading);

#[derive(Clone, Debug)]
pub(crate) enum Reading {
    Load {
        number: u64,
        keys: Vec<(RecordKey, Need)>,
    },
    Scan {
        token: Token,
        range: ScanRange,
        overlay: Vec<Overlay>,
        examined_keys: usize,
        wall_ms: u64,
    },
    Contents {
        token: Token,
        range: ContentsRange,
        by: LeafKey,
        overlay: Vec<ContentsOverlay>,
    },
    Records {
        token: Token,
        range: RecordsRange,
        fetch: Fetch,
        /// Records up to this sequence are read even if only their digests are wanted.
        verify_through: u64,
        overlay: Vec<ContentsOverlay>,
        ahead: Vec<Fingerprinting>,
    },
    Log {
        read: LogRead,
        partitions: PartitionSet,
    },
    Tombstones {
        token: Token,
        range: TombstoneRange,
        overlay: Vec<TombstoneOverlay>,
        expired: Expired,
    },
    Digest {
        records: Vec<Undigested>,
    },
    Scrub(Scrubbing),
}

/// A partition whose fingerprint is wanted. The fields are those of [`Reading::Records`].
#[derive(Clone, Debug)]
pub(crate) struct Fingerprinting {
    pub(crate) range: RecordsRange,
    pub(crate) verify_through: u64,
    pub(crate) overlay: Vec<ContentsOverlay>,
}

/// A part of a segment to read for [`crate::StoreRequest::Log`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogRead {
    pub(crate) token: Token,
    pub(crate) from: LogPosition,
    pub(crate) kind: SegmentKind,
    /// The end of the segment.
    pub(crate) end: u32,
    pub(crate) budget: usize,
}

/// What a load must fetch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Need {
    /// Only the digest of the record's version set.
    Digest,
    /// The record without its largest value, or else all of it.
    Head,
    Record,
}

/// Loads a key if that does not block.
pub(crate) type LoadAtOnce<'a> = &'a dyn Fn(&RecordKey, Need) -> Option<Loaded>;

/// A record whose digest is wanted for its Merkle tree.
#[derive(Clone, Debug)]
pub(crate) struct Undigested {
    pub(crate) slot: Slot,
    pub(crate) sequence: u64,
    pub(crate) record: Arc<Record>,
}

/// A record with the digest of its live versions.
#[derive(Clone, Debug)]
pub(crate) struct Digested {
    pub(crate) slot: Slot,
    pub(crate) sequence: u64,
    pub(crate) record: Arc<Record>,
    pub(crate) digest: u128,
}

/// A step of a scrub.
#[derive(Clone, Debug)]
pub(crate) enum Scrubbing {
    /// Read a part of a segment and compare it with the index.
    Log { segment: SegmentId, kind: SegmentKind, offset: u32, end: u32, budget: usize },
    /// Read the records that the index references after a key.
    Index { after: Option<IndexKey>, budget: usize },
}

/// The result of a step of a scrub.
#[derive(Clone, Debug)]
pub(crate) struct Scrubbed {
    pub(crate) bytes: u64,
    pub(crate) next: ScrubNext,
    /// Bytes that are not a valid frame.
    pub(crate) damaged: u32,
    /// Log entries for which the index has neither that version nor a newer one.
    pub(crate) missing: Vec<Missing>,
    /// Entries that the index references and that cannot be read.
    pub(crate) unreadable: Vec<(RecordKey, Location)>,
    /// Records in doubt, or behind an I/O error.
    pub(crate) doubted: Vec<RecordKey>,
    /// Index entries that describe their records wrongly.
    pub(crate) wrong: u64,
}

/// Where the scrub continues.
#[derive(Clone, Debug)]
pub(crate) enum ScrubNext {
    /// At this offset of the segment.
    Offset(u32),
    /// After this index key.
    Behind(IndexKey),
    /// The index was read to its end.
    IndexEnd,
}

/// An entry of the log that the index lacks.
#[derive(Clone, Debug)]
pub(crate) struct Missing {
    pub(crate) key: RecordKey,
    pub(crate) sequence: u64,
    pub(crate) segment: SegmentId,
    /// For a removal marker: the highest segment that it covers.
    pub(crate) covers_through: Option<SegmentId>,
}

/// A key whose newest version is not indexed, so that a partition listing takes it from the table.
#[derive(Clone, Debug)]
pub(crate) struct ContentsOverlay {
    pub(crate) key: IndexKey,
    /// The record, if there is one.
    pub(crate) record: Option<Arc<Record>>,
    /// Where the record is in the log, once it is synced.
    pub(crate) placed: Option<Placed>,
    /// The digest of the live versions, if its Merkle tree has it.
    pub(crate) digest: Option<u128>,
}

/// The expired values that a tombstone listing includes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expired {
    /// The latest expiry, by the wall clock.
    pub(crate) by_ms: u64,
    /// The newest record. A later one may hold a write that can still be retried, whatever the wall clocks say.
    pub(crate) through_sequence: u64,
}

impl Expired {
    pub(crate) fn includes(self, expires_at_ms: Option<u64>, sequence: u64) -> bool {
        expires_at_ms.is_some_and(|at_ms| at_ms <= self.by_ms) && sequence <= self.through_sequence
    }
}

/// Like [`ContentsOverlay`], for a tombstone listing.
#[derive(Clone, Debug)]
pub(crate) struct TombstoneOverlay {
    pub(crate) key: IndexKey,
    /// It is a tombstone, or its values expired long enough ago.
    pub(crate) is_spent: bool,
    pub(crate) expires_at_ms: Option<u64>,
    /// The digest of the record, if its values expire.
    pub(crate) digest: Option<SetDigest>,
}

/// Like [`ContentsOverlay`], for a scan.
#[derive(Clone, Debug)]
pub(crate) struct Overlay {
    pub(crate) key: IndexKey,
    /// Live values and their bytes; `None` when there is no record.
    pub(crate) values: Option<(u16, u64)>,
    /// The key's open uploads.
    pub(crate) uploads: Vec<Upload>,
    /// The record, if the scan wants digests. The reader computes the hash.
    pub(crate) undigested: Option<Arc<Record>>,
}

/// The result of a load.
#[derive(Clone, Debug)]
pub(crate) enum Loaded {
    /// The index does not know the key.
    Absent,
    Found {
        entry: IndexEntry,
        logged: Box<Logged>,
    },
    /// The record's digest from the index. The record itself was not read.
    Digest {
        digest: SetDigest,
        entry: IndexEntry,
    },
    /// The record's head. The record is not in doubt.
    Head(Box<SetHead>),
    /// A removal marker, whose frame is not read.
    Removed {
        entry: IndexEntry,
        covers_through: SegmentId,
    },
    /// The frame is invalid, or of another key or sequence.
    Damaged {
        entry: IndexEntry,
    },
    /// The file could not be read, so nothing is known of the frame.
    Unreadable {
        entry: IndexEntry,
    },
    IndexFailed,
}

/// A job for the indexer.
#[derive(Debug)]
pub struct IndexJob(pub(crate) Indexing);

#[derive(Debug)]
pub(crate) enum Indexing {
    Apply {
        changes: Vec<IndexChange>,
    },
    Checkpoint {
        batch: u64,
        manifest: Box<Manifest>,
        trees: Box<SavedTrees>,
        /// The locations of unindexed entries, unsorted, for the manifest to list.
        waiting: Vec<Location>,
    },
    /// Compute the Merkle trees of partitions, excluding the sorted keys in `waiting`.
    Count {
        by: LeafKey,
        partitions: Vec<Partition>,
        waiting: Vec<IndexKey>,
    },
    /// Visit the next entries of the index, to check that all of them add up to its sentinel.
    Verify {
        begins: bool,
        most: usize,
    },
    /// A step of a rebuild: add a segment's entries that the index lacks.
    Reindex {
        segment: (SegmentId, SegmentKind, u32),
        /// All segments that exist.
        existing: Arc<BTreeSet<SegmentId>>,
    },
    /// The last step of a rebuild: recompute the index's checksum and totals.
    Recount {
        newest: u64,
    },
}

/// A change of one index entry. The indexer encodes it.
#[derive(Clone, Debug)]
pub(crate) struct IndexChange {
    /// The currently indexed sequence.
    pub(crate) old: Option<u64>,
    /// The entry after the change.
    pub(crate) new: NewEntry,
}

/// The new index entry of a key.
#[derive(Clone, Debug)]
pub(crate) enum NewEntry {
    Record {
        record: Arc<Record>,
        placed: Placed,
        /// The digest of the live versions, if its Merkle tree has it.
        digest: Option<u128>,
    },
    Removed {
        key: RecordKey,
        covers_through: SegmentId,
        placed: Placed,
    },
    /// Remove the key from the index.
    Nothing {
        key: RecordKey,
    },
}

/// The result of a batch.
#[derive(Debug)]
pub(crate) struct Committed {
    pub(crate) written: Written,
    /// The job's entries, returned for insertion into the table.
    pub(crate) entries: Vec<LogEntry>,
}

/// The tree of a partition, computed from the index.
#[derive(Clone, Debug)]
pub(crate) struct CountedTree {
    pub(crate) of: Partition,
    pub(crate) tree: Tree,
}

/// The result of an index update.
#[derive(Debug)]
pub(crate) struct Indexed {
    pub(crate) sum: EntrySum,
    pub(crate) memory_bytes: u64,
    /// The digests of the live versions of each applied change, in order; 0 for none.
    pub(crate) digests: Vec<u128>,
    /// Why the other changes were not applied.
    pub(crate) refused: Option<IndexError>,
    /// The job's vector, emptied and reused for the next job.
    pub(crate) room: Vec<IndexChange>,
}

/// A job for the compactor.
#[derive(Debug)]
pub struct CompactJob(pub(crate) Compacting);

#[derive(Debug)]
pub(crate) enum Compacting {
    /// Read a part of a sealed segment and return entries that may be live.
    Step { segment: SegmentId, kind: SegmentKind, offset: u32, end: u32, budget: usize },
    /// Preallocate a file.
    Prepare { spare: u32, bytes: u32 },
    /// Remove a segment's file, or keep it as a spare.
    Retire { segment: SegmentId, kind: SegmentKind, keep_as: Option<u32>, bytes: u32 },
}

/// Entries of a part of a segment that may be live.
#[derive(Clone, Debug, Default)]
pub(crate) struct CompactionStep {
    pub(crate) candidates: Vec<Candidate>,
    /// The offset of the next step.
    pub(crate) next: u32,
    /// Bytes that are not a valid frame.
    pub(crate) damaged: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub(crate) placed: Location,
    pub(crate) sequence: u64,
    pub(crate) logged: Logged,
    /// The index entry of the key when the step was read.
    pub(crate) index: Option<IndexEntry>,
}

/// The result of a job.
#[derive(Debug)]
pub struct Done(pub(crate) Finished);

#[derive(Debug)]
pub(crate) enum Finished {
    Committed(Result<Committed, FileError>),
    /// There was no space for the batch.
    Unwritten(CommitJob, FileError),
    Loaded {
        number: u64,
        found: Vec<(RecordKey, Loaded)>,
    },
    Scanned {
        token: Token,
        result: Result<ScanPage, ReadError>,
    },
    Contents {
        token: Token,
        result: Result<ContentsPage, ReadError>,
    },
    Records {
        token: Token,
        result: Result<RecordsPage, ReadError>,
    },
    Log {
        read: LogRead,
        result: Result<CompactionStep, StepError>,
    },
    /// The result includes the earliest expiry among the values that are not listed.
    Tombstones {
        token: Token,
        range: TombstoneRange,
        result: Result<(TombstonePage, u64), ReadError>,
    },
    Digested(Vec<Digested>),
    Indexed(Indexed),
    Checkpointed(Result<(), CheckpointError>),
    Counted(Result<Vec<CountedTree>, IndexError>),
    Reindexed(Result<Reindexed, RebuildError>),
    Recounted(Result<Recounted, IndexError>),
    Scrubbed(Result<Scrubbed, StepError>),
    Verified(Result<Verified, IndexError>),
    Stepped {
        segment: SegmentId,
        result: Result<CompactionStep, StepError>,
    },
    Prepared {
        spare: u32,
        result: Result<(), FileError>,
    },
    Retired {
        segment: SegmentId,
        keep_as: Option<u32>,
        result: Result<bool, FileError>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckpointError {
    Index(IndexError),
    Manifest(FileError),
}

/// A hinted record that the index references.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct HintedKey {
    pub(crate) key: RecordKey,
    /// Bytes of its frame.
    pub(crate) bytes: usize,
}

/// Progress of verifying the index's checksum.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Verified {
    /// Entries visited by this job.
    pub(crate) entries: usize,
    /// Set by the last step: whether the entries match the sentinel.
    pub(crate) adds_up: Option<bool>,
}

/// The result of reading a segment for a rebuild.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reindexed {
    /// Entries that were missing or outdated.
    pub(crate) repaired: u64,
    /// Bytes that are not a valid frame.
    pub(crate) damaged: u32,
}

/// The index's checksum and totals after a rebuild.
#[derive(Clone, Debug)]
pub(crate) struct Recounted {
    pub(crate) sum: EntrySum,
    pub(crate) memory_bytes: u64,
    /// Live bytes by segment.
    pub(crate) live: Vec<(SegmentId, u64)>,
    /// All hinted records.
    pub(crate) hinted: Vec<HintedKey>,
    /// The keys whose newest record is corrupt.
    pub(crate) corrupt: Vec<RecordKey>,
    pub(crate) usage: crate::shard::usage::Counters,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RebuildError {
    Index(IndexError),
    File(FileError),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StepError {
    Index(IndexError),
    File(FileError),
}
