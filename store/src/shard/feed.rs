//! Schedules index updates (the *feed*) and checkpoints.
//!
//! **Index updates** are deferred, sorted by key, and include only synced versions. The manifest lists unindexed records, so they can wait
//! while memory allows. Waiting coalesces overwrites, and larger batches have better locality. So indexing starts only when the backlog is
//! half full or the table exceeds its budget. A *sweep* then indexes the backlog in small portions over several seconds. If the backlog
//! fills up, requests are refused, which slows writers to the speed of the index. An idle shard indexes everything. After a checkpoint, a
//! busy shard indexes records that were not written recently, and removal markers, which may block the freeing of segments.
//! A scan pays for each backlog key in its range, so scans that have cost about as much as a sweep start one.
//!
//! **One-off keys**, written only once since they entered the table, are indexed early. When not all keys fit in the table, most are
//! not rewritten soon, and indexing is cheapest while their records are still in the CPU cache.
//!
//! **A checkpoint** lets recovery find every synced record, either in the index or at a location that the manifest lists. The index is
//! flushed and its sentinel read back before the manifest is written. A checkpoint also frees emptied segments. The index may still point
//! into them for keys that were overwritten, which is safe because lookups check the backlog first. But a removal marker that covers only
//! records in such a segment is dropped with the segment. The marker must be indexed first, or the key's old entry would reappear.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::backlog::Region;
use super::damage::Reindexing;
use super::segments::State;
use super::table::{Body, Entry, Placed, Slot, Synced};
use super::{Life, Shard};
use crate::clock::{NS_PER_MS, Now};
use crate::event::PoisonReason;
use crate::index::IndexError;
use crate::job::{CheckpointError, IndexChange, IndexJob, Indexed, Indexing, NewEntry};
use crate::limits;
use crate::log::{Location, SegmentId};
use crate::manifest::{Manifest, StoreId};
use crate::options::ShardOptions;
use crate::planted::Planted;
use crate::request::Token;

/// A pass over the backlog.
#[derive(Clone, Copy, Debug)]
struct Sweep {
    /// The sweep indexes records up to this sequence.
    through: u64,
    began_ns: u64,
    /// The time over which it is spread; 0 for none.
    spread_ns: u64,
    /// The backlog's size when the sweep began (at least 1), and the number of keys visited since.
    keys: u64,
    seen: u64,
}

impl Sweep {
    /// When the next keys are due. Keys that joined meanwhile do not prolong the sweep.
    fn due_ns(&self) -> u64 {
        let share = u128::from(self.spread_ns) * u128::from(self.seen.min(self.keys));
        self.began_ns.saturating_add((share / u128::from(self.keys)) as u64)
    }

    /// Whether the sweep indexes this entry.
    fn takes(&self, entry: &Entry) -> bool {
        let is_record = |synced: &Synced| matches!(synced.body, Body::Record(_));
        let is_cold = |synced: &Synced| synced.placed.sequence <= self.through;
        entry.synced.as_ref().is_none_or(|synced| is_cold(synced) || !is_record(synced))
    }
}

/// Checks a log entry against the index first and the table later. Without a pin it would miss a key that was indexed and evicted in
/// between.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum LogReader {
    Compaction,
    Stream(Token),
}

#[derive(Clone, Copy, Debug)]
struct OneOffKey {
    slot: Slot,
    is_copy: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Feed {
    sweep: Option<Sweep>,
    /// Oldest first. A sweep may have indexed them already, and their slots may have been reused.
    one_off_keys: VecDeque<OneOffKey>,
    /// The number of copied records among them.
    queued_copies: usize,
    /// The backlog keys that scans have had to summarise since they last started a sweep.
    scanned_keys: usize,
    /// The highest synced sequence when the current pass over the backlog began.
    began_at: u64,
    /// Every removal marker up to this sequence is indexed.
    pub(super) markers_fed_through: u64,
    /// The entries of the current job, with the versions that it indexes.
    in_flight: Vec<(Slot, Option<Placed>)>,
    /// A vector for the next job, returned by the last one.
    changes: Vec<IndexChange>,
    /// Whether the indexer has a job of any kind.
    pub(super) busy: bool,
    /// Completed index updates.
    jobs: u64,
    /// Each reader pins the entries that this job or a later one indexes.
    pins: BTreeMap<LogReader, u64>,
    /// Changes applied to the index.
    pub(super) fed: u64,
    /// When to retry after the index ran out of disk space.
    pub(super) full_until: Option<u64>,
    /// How often the index ran out of disk space.
    pub(super) refused: u64,
}

impl Feed {
    /// Queues a key whose first write is synced. If the queue is full, a sweep indexes it instead.
    pub(super) fn note_one_off_key(&mut self, slot: Slot, is_copy: bool, options: &ShardOptions) {
        if self.one_off_keys.len() < options.unindexed_records / 2 {
            self.one_off_keys.push_back(OneOffKey { slot, is_copy });
            self.queued_copies += usize::from(is_copy);
        }
    }

    /// Whether the last index update ran out of disk space.
    pub(super) fn is_full(&self) -> bool {
        self.full_until.is_some()
    }

    /// Whether index updates are backing off.
    pub(super) fn is_backing_off(&self, now: Now) -> bool {
        self.full_until.is_some_and(|until| until > now.mono_ns)
    }

    /// Keeps the entries that are indexed from now on in the table.
    pub(super) fn pin(&mut self, reader: LogReader) {
        self.pins.insert(reader, self.jobs + 1);
    }

    pub(super) fn unpin(&mut self, reader: LogReader) {
        self.pins.remove(&reader);
    }

    /// The first job whose entries are pinned.
    pub(super) fn pinned_from(&self) -> u64 {
        self.pins.values().copied().min().unwrap_or(u64::MAX)
    }
}

impl Shard {
    /// The next job for the indexer.
    pub(super) fn index_job(&mut self) -> Option<IndexJob> {
        if self.feed.busy {
            return None;
        }
        let job = match self.reindexing {
            Reindexing::Wanted | Reindexing::Running(_) => self.rebuild_job()?,
            Reindexing::No if self.feed.is_backing_off(self.now) => {
                self.count_job().or_else(|| self.scrub_index_job())?
            }
            // A checkpoint goes first, because a busy shard never runs out of index updates.
            Reindexing::No => self
                .checkpoint_job()
                .or_else(|| if self.counts_next() { self.count_job() } else { None })
                .or_else(|| self.feed_job())
                .or_else(|| self.checkpoint_job())
                .or_else(|| self.one_off_keys_job())
                .or_else(|| self.count_job())
                .or_else(|| self.scrub_index_job())?,
        };
        self.feed.busy = true;
        Some(IndexJob(job))
    }

    /// Starts indexing the records up to a sequence, spread over the given time.
    pub(super) fn begin_sweep(&mut self, through: u64, spread_ms: u64) {
        if !self.feeds_all() {
            self.unindexed.restart();
            self.feed.began_at = self.commits.synced;
        }
        self.feed.sweep = Some(Sweep {
            through,
            began_ns: self.now.mono_ns,
            spread_ns: spread_ms * NS_PER_MS,
            keys: self.unindexed.len().max(1) as u64,
            seen: 0,
        });
    }

    /// Counts the backlog keys in the range of a scan, and indexes the backlog at once if scans keep paying for it.
    pub(super) fn note_scanned_backlog(&mut self, keys: usize) {
        self.feed.scanned_keys += keys;
        if self.feed.scanned_keys < self.unindexed.len().max(self.options.fed_early) {
            return;
        }
        self.feed.scanned_keys = 0;
        let synced = self.commits.synced;
        match &mut self.feed.sweep {
            Some(sweep) => (sweep.through, sweep.spread_ns) = (sweep.through.max(synced), 0),
            None => self.begin_sweep(synced, 0),
        }
    }

    pub(super) fn is_sweeping(&self) -> bool {
        self.feed.sweep.is_some()
    }

    /// When the sweep continues.
    pub(super) fn sweep_deadline(&self) -> Option<u64> {
        self.feed.sweep.as_ref().map(Sweep::due_ns)
    }

    /// Whether everything must be indexed now, because the backlog is filling up or the shard is closing.
    fn feeds_all(&self) -> bool {
        let many = self.unindexed.len() >= self.options.unindexed_records / 2;
        let large = !self.unindexed.is_empty() && self.table.is_pinned_full();
        many || large || self.life == Life::Closing
    }

    /// Whether a copy should pause until the indexer has caught up. Otherwise its records would fill the table, and leave the CPU cache
    /// before they are indexed. A backlog that is filling up anyway is no reason to prefer other writes.
    pub(super) fn is_copy_ahead(&self) -> bool {
        let most = limits::COPIED_AHEAD * self.options.fed_early;
        self.feed.queued_copies > most && self.feed.busy && !self.feeds_all()
    }

    fn feed_job(&mut self) -> Option<Indexing> {
        // Wrap around once, because the only keys left may be before the cursor.
        let mut rounds = if self.feeds_all() { 2 } else { 1 };
        while rounds > 0 {
            let feeds_all = self.feeds_all();
            let is_due = self.feed.sweep.is_some_and(|sweep| sweep.due_ns() <= self.now.mono_ns);
            if !(is_due || feeds_all) {
                return None;
            }
            // A spread sweep takes small portions, because a job slows down all readers of the index.
            let is_spread = self.feed.sweep.is_some_and(|sweep| sweep.spread_ns > 0);
            let portion = match is_spread && !feeds_all {
                true => self.options.index_batch.div_ceil(limits::SPREAD_SHARE),
                false => self.options.index_batch,
            };
            let (changes, is_end) = self.gather(portion, feeds_all);
            if !changes.is_empty() {
                return Some(Indexing::Apply { changes });
            }
            self.feed.changes = changes;
            rounds -= u32::from(is_end);
        }
        None
    }

    fn one_off_keys_job(&mut self) -> Option<Indexing> {
        let Feed { one_off_keys, queued_copies, in_flight, changes, .. } = &mut self.feed;
        if one_off_keys.len() < self.options.fed_early {
            return None;
        }
        let oldest = one_off_keys.drain(..one_off_keys.len().min(self.options.index_batch));
        let waiting = oldest.filter_map(|OneOffKey { slot, is_copy }| {
            *queued_copies -= usize::from(is_copy);
            let entry = self.table.get_mut(slot)?;
            (entry.noted.is_some() && entry.feeds_index()).then(|| (Region::of(&entry.key), slot))
        });
        let mut waiting: Vec<(Region, Slot)> = waiting.collect();
        waiting.sort_unstable();
        waiting.dedup();
        for (_, slot) in waiting {
            let (change, sent) = change_of(self.table.entry(slot));
            in_flight.push((slot, sent));
            changes.push(change);
        }
        (!changes.is_empty()).then(|| Indexing::Apply { changes: std::mem::take(changes) })
    }

    /// Collects the changes of the next keys of the backlog, in the order of regions. Returns them, and whether the end was
    /// reached.
    fn gather(&mut self, portion: usize, feeds_all: bool) -> (Vec<IndexChange>, bool) {
        let mut changes = std::mem::take(&mut self.feed.changes);
        for _ in 0..portion {
            let Some(slot) = self.unindexed.next() else {
                self.end_sweep();
                return (changes, true);
            };
            let sweep = self.feed.sweep.as_mut();
            sweep.into_iter().for_each(|sweep| sweep.seen += 1);
            let entry = self.table.entry(slot);
            let is_wanted = feeds_all || self.feed.sweep.is_some_and(|sweep| sweep.takes(entry));
            if is_wanted && entry.feeds_index() {
                let (change, sent) = change_of(entry);
                self.feed.in_flight.push((slot, sent));
                changes.push(change);
            }
        }
        (changes, false)
    }

    /// Ends a pass over the backlog. All collected changes will be in the index before the indexer's next job.
    fn end_sweep(&mut self) {
        let synced = self.commits.synced;
        self.feed.markers_fed_through = std::mem::replace(&mut self.feed.began_at, synced);
        let was_for_all = self.feed.sweep.take().is_some_and(|sweep| sweep.through == u64::MAX);
        if was_for_all || self.space.full && !self.segments_to_free().is_empty() {
            self.checkpoint.demand();
        }
    }

    /// The index rejected some changes. It is derived, so the shard keeps running. On a full disk the update is retried later, and the
    /// table serves the backlog while it has room.
    fn index_refused(&mut self, error: IndexError) {
        match error {
            // A closing shard does not wait for space: the next startup replays the unindexed records from the log.
            IndexError::NoSpace if self.life == Life::Open => {
                self.feed.in_flight.clear();
                self.unindexed.restart();
                // The last keys of a sweep may be among those that were refused.
                (self.feed.began_at, self.feed.markers_fed_through) = (self.commits.synced, 0);
                self.index_is_full();
            }
            IndexError::Behind => {
                self.feed.in_flight.clear();
                self.index_is_behind();
            }
            _ => self.poison(PoisonReason::Index(error)),
        }
    }

    /// Delays the next index update.
    pub(super) fn index_is_full(&mut self) {
        self.feed.refused += 1;
        self.feed.full_until = Some(self.now.after_ms(limits::SPACE_RETRY_MS));
    }

    /// When to retry index updates after a full disk.
    pub(super) fn feed_deadline(&self) -> Option<u64> {
        self.feed.full_until.filter(|until| !self.feed.busy && *until > self.now.mono_ns)
    }

    pub(super) fn indexed(&mut self, indexed: Indexed) {
        let Indexed { sum, memory_bytes, digests, refused, room } = indexed;
        let mut fed = std::mem::take(&mut self.feed.in_flight);
        (self.sum, self.index_bytes) = (sum, memory_bytes);
        self.feed.busy = false;
        self.feed.full_until = None;
        self.feed.changes = room;
        self.feed.jobs += 1;
        self.count_may_follow();
        self.feed.fed += digests.len() as u64;
        for ((slot, sent), digest) in fed.drain(..).zip(digests) {
            let entry = self.table.entry_mut(slot);
            self.unindexed.fed(&entry.key, entry.indexed.is_some(), sent.is_some());
            entry.indexed = sent;
            let is_one_off = std::mem::replace(&mut entry.fed_by, self.feed.jobs) == 0;
            let is_forgotten = matches!(entry.body, Body::Gone) && sent.is_none();
            let forgotten = if is_forgotten { entry.sequence } else { 0 };
            let sequence = sent.map_or(forgotten, |sent| sent.sequence);
            self.update_tree(slot, sequence, digest);
            self.unindexed.update_place(&self.table, slot);
            let entry = self.table.entry(slot);
            if is_forgotten || entry.is_synced() && !entry.feeds_index() {
                self.unindexed.settle(&mut self.table, slot);
            }
            if is_forgotten {
                self.table.remove(slot);
            } else if is_one_off {
                self.table.evict_one_off_key(slot, self.feed.pinned_from());
            }
        }
        self.feed.in_flight = fed;
        if let Some(error) = refused {
            self.index_refused(error);
        }
    }
}

/// The index update for an entry, and the version that is indexed afterwards.
fn change_of(entry: &Entry) -> (IndexChange, Option<Placed>) {
    let synced = entry.synced.as_ref().filter(|_| !matches!(entry.body, Body::Gone));
    let placed = synced.map(|synced| synced.placed);
    let new = match synced.map(|synced| (&synced.body, synced.placed)) {
        Some((Body::Record(record), placed)) => {
            let digest = entry.is_synced().then(|| entry.known_digest()).flatten();
            NewEntry::Record { record: record.clone(), placed, digest }
        }
        Some((Body::Removed { covers_through }, placed)) => {
            let covers_through = covers_through.unwrap_or(placed.location.segment);
            NewEntry::Removed { key: entry.key.clone(), covers_through, placed }
        }
        None | Some((Body::Gone | Body::Damaged, _)) => {
            NewEntry::Nothing { key: entry.key.clone() }
        }
    };
    let sent = placed.filter(|_| !matches!(new, NewEntry::Nothing { .. }));
    (IndexChange { old: entry.indexed.map(|indexed| indexed.sequence), new }, sent)
}

/// The key that the planted bug leaves out of the list.
const FORGOTTEN: usize = 40;

/// A checkpoint in progress.
#[derive(Clone, Debug)]
struct Flushing {
    batch: u64,
    gone: BTreeSet<SegmentId>,
    clean: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Checkpointing {
    flushing: Option<Flushing>,
    /// The version of the last manifest.
    version: u64,
    /// The batch of the last checkpoint: recovery replays the log after it.
    pub(super) batch: u64,
    /// The last manifest is a clean one, and nothing was written after it.
    pub(super) clean: bool,
    demanded: bool,
    /// Bytes written since the last checkpoint.
    bytes: u64,
    /// The time of the first change since the last checkpoint.
    since: Option<u64>,
    retry_at: Option<u64>,
}

impl Checkpointing {
    /// The state after recovery, with `bytes` of log after `batch` that a restart would replay. At `bytes_max` or more, a checkpoint is due
    /// immediately, or a node in a crash loop would replay more each time.
    pub(crate) fn new(
        version: u64,
        batch: u64,
        (bytes, bytes_max): (u64, u64),
        is_fed: bool,
    ) -> Checkpointing {
        Checkpointing {
            flushing: None,
            version,
            batch,
            clean: false,
            demanded: bytes >= bytes_max,
            bytes,
            // The backlog was written before this process began.
            since: (!is_fed).then_some(0),
            retry_at: None,
        }
    }

    pub(super) fn note_written(&mut self, now: Now, bytes: u64) {
        self.clean = false;
        self.bytes += bytes;
        self.note_change(now);
    }

    /// Notes a change that must reach the index by the next regular checkpoint.
    pub(super) fn note_change(&mut self, now: Now) {
        self.since.get_or_insert(now.mono_ns);
    }

    /// Asks for a checkpoint as soon as possible.
    pub(super) fn demand(&mut self) {
        self.demanded = true;
    }
}

impl Shard {
    /// When the next timed checkpoint, retry or sweep step is due.
    pub(super) fn checkpoint_deadline(&self) -> Option<u64> {
        if self.feed.busy || self.feed.is_backing_off(self.now) || self.is_reindexing() {
            return None;
        }
        if self.life != Life::Open {
            return self.checkpoint.retry_at;
        }
        let every_ms = self.options.staggered(self.options.checkpoint_ms);
        let regular = || Some(self.checkpoint.since? + every_ms * NS_PER_MS);
        match self.is_sweeping() {
            true => self.checkpoint.retry_at.or(self.sweep_deadline()),
            false => self.checkpoint.retry_at.or_else(regular),
        }
    }

    /// If only the timer makes a checkpoint due, the shard is idle, and indexes the whole backlog first.
    pub(super) fn advance_checkpoint(&mut self) {
        let is_timed = self.checkpoint_deadline().is_some_and(|at| at <= self.now.mono_ns);
        if !is_timed || self.checkpoint.retry_at.is_some() || self.is_sweeping() {
            return;
        }
        match self.unindexed.is_empty() {
            true => self.checkpoint.demand(),
            false => self.begin_sweep(u64::MAX, self.options.spread_ms),
        }
    }

    fn is_checkpoint_due(&self) -> bool {
        let state = &self.checkpoint;
        let waits = state.retry_at.is_some_and(|at| at > self.now.mono_ns);
        let closes = self.life == Life::Closing && self.is_quiet() && self.unindexed.is_empty();
        let is_large = state.bytes >= self.options.staggered(self.options.checkpoint_bytes);
        !waits && (state.demanded || is_large || closes && !state.clean)
    }

    /// A checkpoint of everything that is synced, if one is due.
    pub(super) fn checkpoint_job(&mut self) -> Option<Indexing> {
        if !self.is_checkpoint_due() {
            return None;
        }
        let (batch, synced) = (self.commits.last_batch, self.commits.synced);
        let is_fed = self.unindexed.is_empty();
        let clean = is_fed && self.life == Life::Closing && self.is_quiet();
        let gone = self.segments_to_free();
        let manifest = Manifest {
            version: self.checkpoint.version + 1,
            store_id: StoreId(self.store_id),
            shard: self.options.shard,
            shards: self.options.shards,
            next_segment: self.segments.next(),
            checkpoint_batch: batch,
            synced_batch: batch,
            synced_sequence: synced,
            clean,
            rebuilding: self.rebuilding,
            segments: self.segments.records(&gone),
            scrubbed_at_ms: self.scrub.ended_at_ms(),
            index_entries: self.sum.entries,
            index_hash: self.sum.hash,
            markers: self.purge.saved(),
            has_last_sync: true,
            // Filled in by the indexer.
            index_bytes: 0,
            index_batch: 0,
        };
        let (manifest, trees) = (Box::new(manifest), self.trees_to_save(batch));
        if !is_fed && !self.is_sweeping() {
            let kept = self.options.unindexed_records as u64 * limits::KEPT_FROM_INDEX;
            let spread_ms = if self.space.full { 0 } else { self.options.spread_ms };
            self.begin_sweep(synced.saturating_sub(kept), spread_ms);
        }
        self.checkpoint = Checkpointing {
            flushing: Some(Flushing { batch, gone, clean }),
            demanded: false,
            bytes: 0,
            since: (!is_fed).then_some(self.now.mono_ns),
            retry_at: None,
            ..self.checkpoint
        };
        Some(Indexing::Checkpoint { batch, manifest, trees, waiting: self.backlog_places() })
    }

    /// The emptied segments that a checkpoint would free.
    pub(super) fn segments_to_free(&self) -> BTreeSet<SegmentId> {
        let synced = self.commits.synced;
        let fed = if self.unindexed.is_empty() { synced } else { self.feed.markers_fed_through };
        let mut gone = self.segments.freeable(synced, fed, self.compaction_trusts_index());
        if !gone.is_empty() {
            // A moved marker keeps its sequence, so it can be back in the backlog after it was indexed.
            for place in self.unindexed.places(&self.table) {
                gone.remove(&place.segment);
            }
        }
        gone
    }

    /// The locations of all synced versions that the index does not reference.
    pub(super) fn backlog_places(&self) -> Vec<Location> {
        let places = self.unindexed.places(&self.table);
        if Planted::CheckpointForgetsOne.is_armed(self.options.planted) {
            let is_listed = |(number, _): &(usize, Location)| *number != FORGOTTEN;
            return places.enumerate().filter(is_listed).map(|(_, place)| place).collect();
        }
        places.collect()
    }

    pub(super) fn checkpointed(&mut self, result: Result<(), CheckpointError>) {
        self.feed.busy = false;
        let Some(Flushing { batch, gone, clean }) = self.checkpoint.flushing.take() else { return };
        match result {
            Ok(()) => {
                self.checkpoint.version += 1;
                self.checkpoint.batch = batch;
                self.checkpoint.clean = clean;
                let reads_before = self.loads.next_job;
                for id in gone {
                    self.segments.update(id, |it| it.state = State::Retiring { reads_before });
                }
            }
            Err(CheckpointError::Index(IndexError::NoSpace)) if self.life == Life::Open => {
                self.checkpoint.demanded = true;
                self.index_is_full();
            }
            Err(CheckpointError::Index(IndexError::Behind)) => self.index_is_behind(),
            Err(CheckpointError::Index(error)) => self.poison(PoisonReason::Index(error)),
            Err(CheckpointError::Manifest(error)) => {
                // The previous manifest remains valid. Compaction may make room for the next attempt.
                if error.is_no_space() && self.life == Life::Open {
                    self.checkpoint.demanded = true;
                    self.checkpoint.retry_at = Some(self.now.after_ms(limits::SPACE_RETRY_MS));
                } else {
                    self.poison(PoisonReason::Manifest(error));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use kvorum_protocol::{Change, Key, OperationId, RecordKey, Replaces};
    use kvorum_ring::{ClassId, PartitionCount};

    use crate::clock::Now;
    use crate::job::Job;
    use crate::memory_index::{MemoryDisk, MemoryIndex};
    use crate::options::ShardOptions;
    use crate::recovery::{Opened, open};
    use crate::request::{StoreRequest, StoreWrite, Token};
    use crate::sim_files::SimFiles;

    fn key() -> RecordKey {
        let key = Key::new(Bytes::from_static(b"k")).unwrap();
        RecordKey::new(ClassId(0), PartitionCount::default(), "b".parse().unwrap(), key)
    }

    fn put(operation: u128) -> StoreRequest {
        let change = Change::Value { bytes: Bytes::from_static(b"v"), expires_at_ms: None };
        let (replaces, operation) = (Replaces::Latest, OperationId(operation));
        let write = StoreWrite::update(replaces, change, operation);
        StoreRequest::Write { token: Token(operation.0 as u64), key: key(), hint: None, write }
    }

    fn run(opened: &mut Opened<SimFiles, MemoryIndex>, job: Job) {
        let done = opened.run(job);
        opened.shard.complete(Now::default(), done);
    }

    fn settle(opened: &mut Opened<SimFiles, MemoryIndex>) {
        while let Some(job) = opened.shard.poll_job() {
            run(opened, job);
        }
    }

    #[test]
    fn a_key_that_is_written_while_the_index_forgets_its_marker_is_counted_once() {
        // With so small a backlog, each record is indexed immediately.
        let options = ShardOptions { unindexed_records: 2, ..ShardOptions::small() };
        let mut opened = open(Arc::new(SimFiles::new()), MemoryDisk::new(), options, 1).unwrap();
        opened.shard.submit(Now::default(), put(1));
        settle(&mut opened);
        opened.shard.submit(Now::default(), StoreRequest::Remove { token: Token(2), key: key() });
        settle(&mut opened);
        assert_eq!((opened.shard.stats().keys, opened.shard.stats().index_backlog), (1, 0));

        let slot = opened.shard.table.find(&key());
        let marker = opened.shard.table.entry(slot.unwrap()).sequence;
        opened.shard.drop_marker(slot, marker);
        let Some(forgetting) = opened.shard.poll_job() else { panic!("the index is to forget it") };
        assert!(matches!(forgetting, Job::Index(_)));
        opened.shard.submit(Now::default(), put(3));
        run(&mut opened, forgetting);
        assert_eq!(opened.shard.stats().keys, 1, "it waits, and the index does not know it");
        assert_eq!(opened.shard.backlog_places(), [], "the marker's segment may be gone");
        settle(&mut opened);
        assert_eq!((opened.shard.stats().keys, opened.shard.stats().index_backlog), (1, 0));
    }
}
