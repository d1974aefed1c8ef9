//! Startup and crash recovery: opens a shard from its files.
//!
//! The manifest lists the segments, the replay position and the unindexed records. The index is validated, and is rebuilt from the log if
//! any check fails. Replayed records go to the backlog rather than the index, and the checkpoint does not advance until they are indexed.
//!
//! The last batch of the previous run is not known to be durable: it may be only in the page cache, and a failed sync is reported only
//! once. Its surviving entries are therefore rewritten before use. New records always go to new segments.

mod index;
mod replay;
mod waiting;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::files::{File, FileError, Files};
use crate::index::{Index, IndexError, IndexOpener};
use crate::job::{Done, Job};
use crate::limits;
use crate::log::committer::{Committer, LogShape, SegmentExtent};
use crate::log::last_sync::LastSync;
use crate::log::{FileName, Handles, LogEntry, SEGMENT_HEADER_BYTES, SegmentId};
use crate::manifest::{Manifest, SavedTrees, Sealed, SegmentRecord, StoreId};
use crate::options::{OptionsError, ShardOptions};
use crate::planted::Planted;
use crate::random::Stream;
use crate::shard::segments::Segments;
use crate::shard::trees::Trees;
use crate::shard::usage::Counters;
use crate::shard::{Recovered, Shard, Unindexed};
use crate::workers::{Compactor, Indexer, Reader, hinted_keys};
use index::{OpenedIndex, open_index, relocate};
use replay::{Directory, Tail};
use waiting::Waiting;

/// A shard with its workers.
#[derive(Clone)]
pub struct Opened<F: Files, I: Index> {
    /// The core.
    pub shard: Shard,
    /// Appends and syncs.
    pub committer: Committer<F>,
    /// Reads; clone it for more than one.
    pub reader: Reader<F, I>,
    /// Updates the index.
    pub indexer: Indexer<F, I>,
    /// Preallocates, compacts and frees segments.
    pub compactor: Compactor<F, I>,
    /// What recovery found and did.
    pub report: RecoveryReport,
}

impl<F: Files, I: Index> Opened<F, I> {
    /// Runs a job on its worker, in the caller's thread.
    pub fn run(&mut self, job: Job) -> Done {
        match job {
            Job::Commit(job) => self.committer.run(job),
            Job::Read(job) => self.reader.run(job),
            Job::Index(job) => self.indexer.run(job),
            Job::Compact(job) => self.compactor.run(job),
        }
    }
}

/// Why a shard cannot be opened. No acknowledged data was touched, and opening may be tried again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OpenError {
    /// A setting is out of its range.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The files cannot be read or written.
    #[error("the log cannot be opened: {0}")]
    File(#[from] FileError),
    /// Not even an empty index can be created.
    #[error("the index cannot be created: {0}")]
    Index(#[from] IndexError),
    /// There are segments, but neither a manifest nor a readable segment header, so no frame can be checked. The files may be set
    /// aside and an empty store opened with `expects_existing`.
    #[error(
        "the log cannot be read: neither its manifest nor any of its {segments} segments has a readable store id"
    )]
    Unreadable {
        /// The number of segment files.
        segments: usize,
    },
    /// The directory is of another shard, or the number of shards was changed.
    #[error("the directory holds shard {shard} of {shards}, which is not the configured shard")]
    OtherShard {
        /// The shard number in the manifest.
        shard: u16,
        /// The number of shards in the manifest.
        shards: u16,
    },
}

impl OpenError {
    fn is_no_space(&self) -> bool {
        match self {
            OpenError::File(error) => error.is_no_space(),
            OpenError::Index(error) => *error == IndexError::NoSpace,
            _ => false,
        }
    }
}

/// What became of the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IndexFate {
    /// It was valid.
    Kept,
    /// It was created with the store.
    Created,
    /// It was deleted. It has been rebuilt, or will be before the shard accepts requests.
    Rebuilt(IndexFault),
}

/// What was wrong with the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IndexFault {
    /// It could not be opened or read, or panicked.
    Unopenable,
    /// Another release has written it.
    OtherFormat,
    /// It was empty, or of another store.
    Foreign,
    /// It was older than the manifest.
    Stale,
    /// Its entries did not add up to its sentinel.
    Incomplete,
    /// It referenced entries that the log lacks. Either the last batch was corrupted after its sync, or an interrupted recovery indexed
    /// entries that a power cut then lost. The cases are indistinguishable, so both count as corruption.
    Ahead,
    /// Segments, the manifest or listed frames were missing, so nothing derived from them can be trusted.
    LogDamaged,
}

/// What recovery found and did.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecoveryReport {
    /// There was no store, and an empty one was created.
    pub created: bool,
    /// The store was closed properly, so nothing was replayed or verified.
    pub clean: bool,
    /// What became of the index.
    pub index: IndexFate,
    /// Entries of the log that were read.
    pub replayed: u64,
    /// Entries of the last batch that were written again.
    pub relogged: u64,
    /// A part of the last batch was missing. If it had been synced, it also counts in `damaged_batches`.
    pub torn: bool,
    /// Keys whose newest version is not indexed. They are in the backlog, as before the restart.
    pub waiting: u64,
    /// Keys in the index and in the backlog.
    pub keys: u64,
    /// Bytes of synced frames that are damaged.
    pub damaged_bytes: u64,
    /// Synced batches that are incomplete.
    pub damaged_batches: u64,
    /// Segments that should exist and do not.
    pub missing_segments: u64,
    /// Whether the shard must be rebuilt from the other replicas. Until then, absent keys do not count towards a quorum.
    pub rebuilding: bool,
}

/// Opens the shard in a directory, or creates it. `seed` must never have been used before, because the run and the actors are drawn
/// from it.
///
/// # Errors
/// An [`OpenError`]; nothing acknowledged was touched.
pub fn open<F: Files, O: IndexOpener>(
    files: Arc<F>,
    mut opener: O,
    options: ShardOptions,
    seed: u64,
) -> Result<Opened<F, O::Index>, OpenError> {
    loop {
        match try_to_open(files.clone(), &mut opener, options.clone(), seed) {
            // Recovery writes little, and the shard can free space once it is open.
            Err(error) if error.is_no_space() && give_up_spare(&*files)? => {}
            opened => return opened,
        }
    }
}

/// Deletes a spare file for its space. False when there is none.
///
/// # Errors
/// The I/O error.
pub fn give_up_spare<F: Files>(files: &F) -> Result<bool, FileError> {
    let is_spare = |name: &&String| matches!(FileName::parse(name), Some(FileName::Spare(_)));
    let names = files.list()?;
    let Some(spare) = names.iter().find(is_spare) else { return Ok(false) };
    files.remove(spare)?;
    files.sync_dir()?;
    Ok(true)
}

fn try_to_open<F: Files, O: IndexOpener>(
    files: Arc<F>,
    opener: &mut O,
    options: ShardOptions,
    seed: u64,
) -> Result<Opened<F, O::Index>, OpenError> {
    options.check()?;
    let mut start = Start::read(&*files, &options, seed)?;
    let last_sync = start.open_last_sync(&*files, &options)?;
    let handles = Handles::new(files, start.manifest.store_id.0);
    let waiting = || Waiting::new(&options, seed);
    let mut index = open_index(opener, &handles, &mut start, waiting, &options)?;
    let tail = &index.tail;
    let is_ahead = index.fate == IndexFate::Rebuilt(IndexFault::Ahead);
    let damaged = index.tail.is_damaged() || start.is_damaged() || is_ahead;
    let mut report = RecoveryReport {
        created: start.created,
        clean: start.is_clean(),
        index: index.fate,
        replayed: tail.entries,
        relogged: 0,
        torn: tail.is_torn(),
        waiting: index.waiting.len() as u64,
        keys: index.sentinel.sum.entries + index.waiting.unknown(),
        damaged_bytes: tail.damaged_bytes,
        damaged_batches: tail.damaged_batches,
        missing_segments: start.missing,
        rebuilding: start.manifest.rebuilding
            || damaged
            || start.created && options.expects_existing,
    };
    let mut log = start.log(&handles, last_sync, &options, tail);
    log.count_live(&index);
    let relogged = log.write_again(&mut index, start.spares.clone())?;
    report.relogged = relogged;
    let trees = trees(&handles, &options, &start, &index, damaged)?;
    let checkpoint_batch = log.save(&handles, &mut index, &start, &options, report.rebuilding)?;
    let hinted = hinted_keys(&index.index)?;
    let honours_markers = honours_markers(&options);
    let OpenedIndex { index, sentinel, waiting, tail, is_lacking, .. } = index;
    let bytes = if waiting.is_empty() { 0 } else { tail.bytes };
    let mut table = waiting.into_table();
    let usage = Counters::recover(&index, &mut table)?;
    let unindexed = Unindexed { table, checkpoint_batch, bytes, hinted };
    let recovered = Recovered {
        store_id: start.manifest.store_id.0,
        segments: log.segments,
        spares: log.spares,
        next_sequence: log.next_sequence,
        last_batch: log.last_batch,
        manifest_version: start.manifest.version + 1,
        unindexed,
        rebuilding: report.rebuilding,
        clean: start.is_clean() && !start.created,
        scrubbed_at_ms: start.manifest.scrubbed_at_ms,
        sum: sentinel.sum,
        index_bytes: index.memory_bytes(),
        markers: start.manifest.markers,
        lacks_index: is_lacking,
        corrupt_keys: tail.corrupt_keys,
        trees,
        usage,
    };
    let shard = Shard::new(options, seed, recovered);
    let index = Arc::new(index);
    Ok(Opened {
        shard,
        committer: log.committer,
        reader: Reader::new(handles.clone(), index.clone()),
        indexer: Indexer::new(handles.clone(), index.clone(), sentinel, honours_markers),
        compactor: Compactor::new(handles, index),
        report,
    })
}

/// The saved Merkle trees, as far as they are still valid. After a loss they are deleted: the next startup would not know of the loss and
/// trust them.
fn trees<F: Files, I: Index>(
    handles: &Handles<F>,
    options: &ShardOptions,
    start: &Start,
    index: &OpenedIndex<I>,
    damaged: bool,
) -> Result<Trees, FileError> {
    if start.created {
        return Ok(Trees::empty(options));
    }
    let files = handles.files();
    if damaged || index.fate != IndexFate::Kept {
        let version = SavedTrees::highest_version(files);
        forget_saved_trees(files, options)?;
        return Ok(Trees::unknown(options, version));
    }
    Ok(match SavedTrees::of(files, &start.manifest, options.leaf_key.id()) {
        Some(saved) => Trees::saved(options, &saved, index.waiting.touched()),
        None => Trees::unknown(options, SavedTrees::highest_version(files)),
    })
}

/// Deletes the saved trees, except under the planted bug.
fn forget_saved_trees<F: Files>(files: &F, options: &ShardOptions) -> Result<(), FileError> {
    if Planted::TreeHidesLoss.is_armed(options.planted) {
        return Ok(());
    }
    SavedTrees::remove(files)
}

/// Whether a rebuild honours removal markers: always, except under the planted bug.
fn honours_markers(options: &ShardOptions) -> bool {
    !Planted::RebuildResurrects.is_armed(options.planted)
}

/// The store as the directory describes it, before any segment is read.
struct Start {
    manifest: Manifest,
    listing: Directory,
    spares: Vec<u32>,
    created: bool,
    /// There are segments, and no manifest.
    manifest_lost: bool,
    missing: u64,
    /// The batch that [`LastSync`] names.
    last_synced_batch: u64,
    last_sync_lost: bool,
}

impl Start {
    fn read<F: Files>(files: &F, options: &ShardOptions, seed: u64) -> Result<Start, OpenError> {
        let found = Manifest::newest(files)?;
        let mut listing = Directory::read(files)?;
        let (created, manifest_lost) =
            (found.is_none() && listing.is_empty(), found.is_none() && !listing.is_empty());
        let manifest = match found {
            Some(manifest) => manifest,
            None => {
                let drawn = || {
                    let mut stream = Stream::new(seed, "store");
                    u128::from(stream.next_u64()) << 64 | u128::from(stream.next_u64())
                };
                let store_id = match listing.store_id(files)? {
                    Some(store_id) => store_id,
                    None if listing.is_empty() => drawn(),
                    None => {
                        return Err(OpenError::Unreadable { segments: listing.segments().count() });
                    }
                };
                empty_manifest(store_id, options)
            }
        };
        if (manifest.shard, manifest.shards) != (options.shard, options.shards) {
            return Err(OpenError::OtherShard { shard: manifest.shard, shards: manifest.shards });
        }
        listing.remove_leftovers(files, &manifest)?;
        let spares = listing.take_spares(files, options.segment_bytes)?;
        let missing =
            manifest.segments.iter().filter(|record| !listing.contains(record.id)).count() as u64;
        Ok(Start {
            manifest,
            listing,
            spares,
            created,
            manifest_lost,
            missing,
            last_synced_batch: 0,
            last_sync_lost: false,
        })
    }

    /// Reads or creates the file of the last sync. If it is missing or corrupt after a crash, the last batch may be damaged too.
    fn open_last_sync<F: Files>(
        &mut self,
        files: &F,
        options: &ShardOptions,
    ) -> Result<LastSync<F>, FileError> {
        let store_id = self.manifest.store_id.0;
        let existing = LastSync::open(files, store_id)?;
        if let Some(last_sync) = &existing
            && let Some(batch) = last_sync.read()?
        {
            self.last_synced_batch = batch;
            return Ok(last_sync.clone());
        }
        if self.manifest.has_last_sync && !self.is_clean() {
            self.last_sync_lost = true;
            self.note_loss(files, options)?;
        }
        let Some(corrupt) = existing else { return LastSync::create(files, store_id) };
        corrupt.reset()?;
        Ok(corrupt)
    }

    /// Whether nothing was written after the manifest, so that nothing needs to be replayed.
    fn is_clean(&self) -> bool {
        let unlisted = self.listing.segments().any(|(id, _)| id >= self.manifest.next_segment);
        self.created || self.manifest.clean && self.missing == 0 && !unlisted
    }

    /// The segments in the directory.
    fn existing(&self) -> BTreeSet<SegmentId> {
        self.listing.segments().map(|(id, _)| id).collect()
    }

    /// The total size of the segments according to the manifest.
    fn log_bytes(&self) -> u64 {
        self.manifest.segments.iter().map(|segment| u64::from(segment.end)).sum()
    }

    /// Whether files or the manifest were lost.
    fn is_damaged(&self) -> bool {
        self.manifest_lost || self.last_sync_lost || self.missing > 0
    }

    /// Records a loss in the manifest before recovery removes its only evidence. If this recovery is interrupted, the next one must
    /// also rebuild from the other replicas and distrust the saved trees.
    fn note_loss<F: Files>(&mut self, files: &F, options: &ShardOptions) -> Result<(), FileError> {
        forget_saved_trees(files, options)?;
        self.manifest.rebuilding = true;
        self.manifest.version += 1;
        self.manifest.save(files)
    }

    fn log<F: Files>(
        &self,
        handles: &Handles<F>,
        last_sync: LastSync<F>,
        options: &ShardOptions,
        tail: &Tail,
    ) -> Log<F> {
        let last_batch = tail.last_batch.max(self.manifest.synced_batch);
        let highest = tail.last_sequence.max(self.manifest.synced_sequence);
        let next_sequence =
            if self.is_clean() { highest + 1 } else { highest + limits::SEQUENCE_JUMP };
        let above = self.listing.segments().map(|(id, _)| SegmentId(id.0 + 1)).max();
        let next = self.manifest.next_segment.max(above.unwrap_or_default());
        let shape = LogShape { shard: options.shard, segment_bytes: options.segment_bytes };
        let committer = Committer::new(
            handles.clone(),
            last_sync,
            shape,
            next,
            last_batch + 1,
            next_sequence - 1,
        );
        let segments = Segments::recovered(tail.extents(&self.manifest, &self.listing), next);
        Log { committer, segments, last_batch, next_sequence, spares: self.spares.clone() }
    }
}

fn empty_manifest(store_id: u128, options: &ShardOptions) -> Manifest {
    Manifest {
        version: 0,
        store_id: StoreId(store_id),
        shard: options.shard,
        shards: options.shards,
        next_segment: SegmentId(0),
        checkpoint_batch: 0,
        synced_batch: 0,
        synced_sequence: 0,
        clean: false,
        rebuilding: false,
        segments: Vec::new(),
        scrubbed_at_ms: 0,
        index_entries: 0,
        index_hash: 0,
        index_bytes: 0,
        index_batch: 0,
        markers: Some(0),
        has_last_sync: false,
    }
}

/// The log's state during recovery.
struct Log<F: Files> {
    committer: Committer<F>,
    segments: Segments,
    last_batch: u64,
    next_sequence: u64,
    spares: Vec<u32>,
}

impl<F: Files> Log<F> {
    /// Writes the entries of the last, unproven batch again, unless newer versions exist.
    fn write_again<I: Index>(
        &mut self,
        index: &mut OpenedIndex<I>,
        spares: Vec<u32>,
    ) -> Result<u64, OpenError> {
        let entries = index.unproven_entries()?;
        if entries.is_empty() {
            return Ok(0);
        }
        let logged: Vec<LogEntry> = entries.iter().map(|(_, entry)| entry.clone()).collect();
        let written = self.committer.commit(&logged, spares, Vec::new())?;
        self.last_batch = written.batch;
        self.spares.retain(|spare| !written.spares_used.contains(spare));
        self.segments.extend(&written.extents);
        for ((found, _), location) in entries.iter().zip(&written.locations) {
            self.segments.release(found.location);
            self.segments.occupy(*location);
        }
        relocate(index, &entries, &written)?;
        Ok(entries.len() as u64)
    }

    /// Counts the live bytes of each segment.
    fn count_live<I: Index>(&mut self, index: &OpenedIndex<I>) {
        self.segments.set_live(&index.live);
        for (placed, indexed) in index.waiting.places() {
            indexed.into_iter().for_each(|indexed| self.segments.release(indexed.location));
            placed.into_iter().for_each(|placed| self.segments.occupy(placed.location));
        }
    }

    /// Makes the index durable, then the manifest that relies on it, and truncates the segments. Returns the checkpoint's batch: the last
    /// batch if the backlog is empty, otherwise that of the previous checkpoint.
    fn save<I: Index>(
        &mut self,
        handles: &Handles<F>,
        index: &mut OpenedIndex<I>,
        start: &Start,
        options: &ShardOptions,
        rebuilding: bool,
    ) -> Result<u64, OpenError> {
        let mut segments: Vec<SegmentRecord> = self.segments.records(&BTreeSet::new());
        let mut batch = self.last_batch;
        if !index.waiting.is_empty() {
            batch = start.manifest.checkpoint_batch;
            for segment in &mut segments {
                let known = start.manifest.segments.iter().find(|known| known.id == segment.id);
                (segment.covered, segment.listed) = match known {
                    Some(known) => (known.covered, known.listed.clone()),
                    None => (SEGMENT_HEADER_BYTES, Bytes::new()),
                };
            }
        }
        let is_lacking = index.is_lacking && !Planted::EmptyIndexTrusted.is_armed(options.planted);
        if !is_lacking {
            index.checkpoint(batch)?;
        }
        let manifest = Manifest {
            version: start.manifest.version + 1,
            next_segment: self.segments.next(),
            checkpoint_batch: batch,
            synced_batch: self.last_batch,
            synced_sequence: self.next_sequence - 1,
            clean: false,
            rebuilding,
            segments,
            shard: options.shard,
            shards: options.shards,
            store_id: start.manifest.store_id,
            scrubbed_at_ms: start.manifest.scrubbed_at_ms,
            index_entries: index.sentinel.sum.entries,
            index_hash: index.sentinel.sum.hash,
            index_bytes: index.index.size_on_disk()?,
            index_batch: index.sentinel.batch + u64::from(is_lacking),
            markers: start.manifest.markers,
            has_last_sync: true,
        };
        manifest.save(handles.files())?;
        for SegmentExtent { id, kind, end, .. } in index.tail.cut() {
            let handle = handles.open(*id, *kind)?;
            if handle.file.len()? > u64::from(*end) {
                handle.file.truncate(u64::from(*end))?;
            }
        }
        Ok(batch)
    }
}
