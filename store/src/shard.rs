//! The core of a shard: a pure state machine between the engine and the workers.
//!
//! Requests come in through [`Shard::submit`], finished jobs through [`Shard::complete`]. Events and new jobs go out through
//! [`Shard::poll_event`] and [`Shard::poll_job`].
//!
//! - `admission.rs`, `write.rs`, `commit.rs`: the write path, from admission control to group commit.
//! - `table.rs`: the in-memory table. `loads.rs`: cache misses. `lists.rs`: scheduling of reads and scans. `stream.rs`: reads in log order.
//! - `backlog.rs`: keys that are not indexed yet. `feed.rs`: index updates and checkpoints.
//! - `space.rs`: segments, spare files and compaction. `purge.rs`: full compaction that frees index memory.
//! - `hints.rs`, `trees.rs`, `tombstones.rs`, `recent.rs`: derived state for hinted handoff, anti-entropy, tombstone GC and watches.
//! - `scrub.rs`, `damage.rs`: detection and repair of corruption.

mod admission;
mod backlog;
mod commit;
mod damage;
mod feed;
mod hints;
mod inspect;
mod lists;
mod loads;
mod long_histories;
mod purge;
mod read_errors;
mod recent;
mod scrub;
pub(crate) mod segments;
mod space;
mod stream;
pub(crate) mod table;
mod tombstones;
pub(crate) mod trees;
pub(crate) mod usage;
mod vote;
mod write;

use std::collections::BTreeMap;
use std::collections::VecDeque;

use kvorum_protocol::{RecordKey, Run, Space as KeySpace};

use crate::clock::Now;
use crate::event::{PoisonReason, ReadError, StoreEvent, StoreRefusal};
use crate::index::EntrySum;
use crate::job::{Done, Finished, HintedKey, Job, LoadAtOnce};
use crate::log::record_bytes;
use crate::options::ShardOptions;
use crate::planted::Planted;
use crate::random::Stream;
use crate::request::{StoreRequest, Token};
use backlog::Backlog;
use commit::Commits;
pub use damage::RebuildProgress;
use damage::{Doubts, Ending, Reindexing};
use feed::{Checkpointing, Feed};
use hints::Hints;
pub use hints::{HintStats, TargetHints};
pub use inspect::{Inspected, Inspection};
use lists::Listing;
use loads::Loads;
use read_errors::ReadErrors;
use scrub::Scrub;
pub use scrub::{ScrubPhase, ScrubProgress};
use segments::Segments;
pub use space::CompactionProgress;
use space::{Compaction, Space};
use table::{Seeded, Slot, Table};
use tombstones::Tombstones;
use trees::Trees;
use usage::Counters;

/// The unindexed records that recovery found in the log.
#[derive(Debug)]
pub(crate) struct Unindexed {
    /// The newest version of each key.
    pub(crate) table: Table,
    /// The batch after which the next startup would replay.
    pub(crate) checkpoint_batch: u64,
    /// Bytes of log that it would replay.
    pub(crate) bytes: u64,
    /// Hinted records that the index references.
    pub(crate) hinted: Vec<HintedKey>,
}

/// The state of the store after recovery.
#[derive(Debug)]
pub(crate) struct Recovered {
    pub(crate) store_id: u128,
    pub(crate) segments: Segments,
    pub(crate) spares: Vec<u32>,
    pub(crate) next_sequence: u64,
    pub(crate) last_batch: u64,
    pub(crate) manifest_version: u64,
    pub(crate) unindexed: Unindexed,
    pub(crate) rebuilding: bool,
    /// The shard was closed properly: nothing was replayed or verified.
    pub(crate) clean: bool,
    pub(crate) scrubbed_at_ms: u64,
    pub(crate) sum: EntrySum,
    pub(crate) index_bytes: u64,
    /// An estimate of the removal markers in the index. Earlier releases saved none.
    pub(crate) markers: Option<u64>,
    /// The index is empty, and yet to be rebuilt.
    pub(crate) lacks_index: bool,
    /// The keys whose newest record a rebuild of the index has found corrupt.
    pub(crate) corrupt_keys: Vec<RecordKey>,
    pub(crate) trees: Trees,
    pub(crate) usage: Counters,
}

/// The core of a shard. It reads no clock, touches no file and draws random numbers from the seed given at its opening. A clone
/// continues from the same state, so a checker can try every next step.
#[derive(Clone, Debug)]
pub struct Shard {
    options: ShardOptions,
    store_id: u128,
    run: Run,
    runs: Stream,
    actors: Stream,
    table: Table,
    /// Keys whose newest version is not indexed, synced or not.
    unindexed: Backlog,
    commits: Commits,
    loads: Loads,
    feed: Feed,
    hints: Hints,
    checkpoint: Checkpointing,
    segments: Segments,
    compaction: Compaction,
    space: Space,
    reindexing: Reindexing,
    doubts: Doubts,
    read_errors: ReadErrors,
    scrub: Scrub,
    upkeep: Upkeep,
    trees: Trees,
    usage: Counters,
    tombstones: Tombstones,
    long_histories: BTreeMap<RecordKey, u32>,
    sum: EntrySum,
    /// The memory that the index takes.
    index_bytes: u64,
    /// See [`Shard::note_inventory_bytes`].
    inventory_bytes: u64,
    purge: purge::Purge,
    recent: recent::Recent,
    rebuilding: bool,
    /// The newest sequence when this run began.
    before_run: u64,
    /// A request to end the rebuild, waiting for a sync.
    ending: Option<Ending>,
    life: Life,
    events: VecDeque<StoreEvent>,
    scans: VecDeque<(Token, Listing)>,
    scans_out: usize,
    now: Now,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Life {
    Open,
    Closing,
    Closed,
    Poisoned,
}

/// The hints in the replayed log, and those that only the index has.
fn recovered_hints(table: &Table, indexed: Vec<HintedKey>) -> Hints {
    let mut hints = Hints::default();
    for entry in table.occupied().map(|slot| table.entry(slot)) {
        if let Some(record) = entry.body.record().filter(|_| entry.key.space == KeySpace::Hinted) {
            hints.find([HintedKey { key: entry.key.clone(), bytes: record_bytes(record) }]);
        }
    }
    // Skip hints that are in the table, whose versions are newer than the index's.
    hints.find(indexed.into_iter().filter(|found| table.find(&found.key).is_none()));
    hints
}

impl Shard {
    pub(crate) fn new(options: ShardOptions, seed: u64, recovered: Recovered) -> Shard {
        let mut runs = Stream::new(seed, "run");
        let Unindexed { mut table, checkpoint_batch, bytes, hinted } = recovered.unindexed;
        let mut unindexed = Backlog::default();
        for slot in table.occupied().collect::<Vec<Slot>>() {
            unindexed.note(&mut table, slot);
            table.entry_mut(slot).change();
        }
        let hints = recovered_hints(&table, hinted);
        let is_fed = unindexed.is_empty();
        let checks_sums = recovered.clean && options.scrub_every_ms > 0;
        let scrub = Scrub::new(recovered.scrubbed_at_ms, checks_sums);
        let mut shard = Shard {
            store_id: recovered.store_id,
            run: Run(runs.next_u64()),
            runs,
            actors: Stream::new(seed, "actor"),
            table,
            unindexed,
            commits: Commits::new(recovered.next_sequence - 1, recovered.last_batch),
            loads: Loads::new(Seeded::from_seed(seed)),
            feed: Feed::default(),
            hints,
            checkpoint: Checkpointing::new(
                recovered.manifest_version,
                checkpoint_batch,
                (bytes, options.checkpoint_bytes),
                is_fed,
            ),
            segments: recovered.segments,
            compaction: Compaction::default(),
            space: Space::new(recovered.spares),
            reindexing: Reindexing::No,
            doubts: Doubts::default(),
            read_errors: ReadErrors::default(),
            scrub,
            upkeep: Upkeep::default(),
            trees: recovered.trees,
            usage: recovered.usage,
            tombstones: Tombstones::default(),
            long_histories: BTreeMap::new(),
            sum: recovered.sum,
            index_bytes: recovered.index_bytes,
            inventory_bytes: 0,
            purge: purge::Purge::new(recovered.markers, recovered.sum.entries),
            recent: recent::Recent::new(
                Stream::new(seed, "recent").next_u64(),
                options.recent_bytes,
            ),
            rebuilding: recovered.rebuilding,
            before_run: recovered.next_sequence - 1,
            ending: None,
            life: Life::Open,
            events: VecDeque::new(),
            scans: VecDeque::new(),
            scans_out: 0,
            now: Now::default(),
            options,
        };
        shard.find_doubts();
        recovered.corrupt_keys.iter().for_each(|key| shard.report_doubt(key));
        if recovered.lacks_index {
            shard.index_is_behind();
            shard.advance_rebuild();
        }
        if shard.rebuilding {
            shard.events.push_back(StoreEvent::Rebuilding { run: shard.run });
        }
        shard
    }

    /// Takes a request. Its answers come out of [`Shard::poll_event`]. After `Poisoned` or `Closed` it is ignored.
    pub fn submit(&mut self, now: Now, request: StoreRequest) {
        self.submit_with(now, request, &|_, _| None);
    }

    /// Prepares the processor's cache for requests that are about to be submitted. This only saves time. Returns the keys for
    /// [`Reader::prefetch`](crate::Reader::prefetch), which the table lacks.
    pub fn prefetch<'a>(
        &self,
        requests: impl Iterator<Item = &'a StoreRequest>,
    ) -> Vec<&'a RecordKey> {
        self.table.prefetch_requests(requests)
    }

    pub(crate) fn submit_with(&mut self, now: Now, request: StoreRequest, load: LoadAtOnce<'_>) {
        self.now = now;
        if matches!(self.life, Life::Closed | Life::Poisoned) {
            return;
        }
        // A record that a read has just loaded must not count as pinned by compaction.
        if self.table.is_overfull() && self.unindexed.is_empty() && self.is_pinned() {
            self.table.shrink(self.feed.pinned_from());
        }
        if let Err(reason) = self.admit(&request) {
            return self.refuse(request.token(), reason);
        }
        if Planted::BearingDropped.is_armed(self.options.planted) {
            self.make_room_for(&request);
        }
        if Planted::DigestStale.is_armed(self.options.planted)
            && let StoreRequest::Digest { key, .. } = &request
            && self.table.find(key).is_some_and(|slot| self.table.entry(slot).feeds_index())
        {
            return self.loads.queue(key.clone(), loads::Operation::Serve(request));
        }
        match request.key().map(|key| self.table.find(key)) {
            None => self.serve(None, request),
            Some(Some(slot)) => self.serve(Some(slot), request),
            Some(None) => self.serve_cold(request, load),
        }
    }

    /// Serves an admitted request. If it is about one key, `slot` is its entry, or none if the key is known to be absent.
    fn serve(&mut self, slot: Option<Slot>, request: StoreRequest) {
        if let Some(slot) = slot {
            self.table.touch(slot);
        }
        match request {
            StoreRequest::Write { token, key, hint, write } => {
                let is_hinted = key.space == KeySpace::Hinted;
                assert!(hint.is_none() || is_hinted, "a hint is in the hinted space");
                self.apply(token, slot, key, hint.as_ref(), write);
            }
            StoreRequest::EndHint { token, key, target, set } => {
                self.end_hint(token, slot, &key, target, &set);
            }
            StoreRequest::Hints { token, target, after, limit } => {
                self.list_hints(token, target, after.as_ref(), limit);
            }
            StoreRequest::HintTargets { token, class, partition } => {
                self.answer_hint_targets(token, class, partition);
            }
            StoreRequest::AllHints { token, after, limit } => {
                self.list_all_hints(token, after.as_ref(), limit);
            }
            StoreRequest::Release { token, key, digest, kept_for } => {
                self.release(token, slot, (&key, digest), &kept_for);
            }
            StoreRequest::Sync { token } => self.sync(token),
            StoreRequest::Recent { token, request, is_copying } => {
                let page = self.recent.page(&request, is_copying);
                self.events.push_back(StoreEvent::Recent { token, page });
            }
            StoreRequest::BeginRebuilding { .. } => self.begin_new_run(),
            StoreRequest::Read { token, key } | StoreRequest::ReadHead { token, key } => {
                self.read(token, slot, key);
            }
            StoreRequest::Digest { token, key } => self.digest(token, slot, key),
            StoreRequest::Inspect { token, key } => self.inspect(token, slot, &key, true),
            StoreRequest::Remove { token, key } => {
                // The records of a deleted bucket may still have expired values.
                self.report_replaced_contents(slot, None);
                self.remove(Some(token), slot, &key);
            }
            StoreRequest::Collect { token, key, what } => {
                self.collect_garbage(token, slot, &key, &what)
            }
            StoreRequest::Tombstones { token, range } => self.list_tombstones(token, range),
            StoreRequest::Scan { token, range } => {
                self.scans.push_back((token, Listing::Scan(range)));
            }
            StoreRequest::Contents { token, range } => {
                self.scans.push_back((token, Listing::Contents(range)));
            }
            StoreRequest::Log { token, range } => self.read_log(token, range),
            StoreRequest::Records { token, range, fetch, ahead } => {
                self.scans.push_back((token, Listing::Records(range, fetch, ahead)));
            }
            StoreRequest::EndRebuilding { token, run } => self.end_replica_rebuild(token, run),
            StoreRequest::Roots { token, class, partitions } => {
                self.answer_roots(token, class, partitions);
            }
            StoreRequest::Leaves { token, class, partition } => {
                self.answer_leaves(token, class, partition);
            }
            StoreRequest::Usage { token, share } => self.answer_usage(token, share),
            StoreRequest::Scrub { token } => self.demand_scrub(token),
        }
    }

    fn refuse(&mut self, token: Token, reason: StoreRefusal) {
        self.events.push_back(StoreEvent::Refused { token, reason });
    }

    /// Takes the result of a job.
    pub fn complete(&mut self, now: Now, done: Done) {
        self.now = now;
        if self.life == Life::Poisoned {
            return;
        }
        match done.0 {
            Finished::Committed(Ok(committed)) => self.committed(committed),
            Finished::Committed(Err(error)) => self.poison(PoisonReason::Log(error)),
            Finished::Unwritten(job, error) => self.unwritten(job, error),
            Finished::Loaded { number, found } => self.loaded(number, found),
            Finished::Scanned { token, result } => {
                self.scans_out -= 1;
                if result.is_err() {
                    self.index_is_damaged();
                }
                let rebuilding = self.rebuilding;
                self.events.push_back(StoreEvent::Scanned { token, result, rebuilding });
            }
            Finished::Contents { token, result } => {
                self.scans_out -= 1;
                if result.is_err() {
                    self.index_is_damaged();
                }
                self.events.push_back(StoreEvent::Contents { token, result });
            }
            Finished::Records { token, result } => {
                self.scans_out -= 1;
                if result == Err(ReadError::IndexDamaged) {
                    self.index_is_damaged();
                }
                for key in result.iter().flat_map(|page| &page.damaged) {
                    self.rewrite_cached(key);
                }
                self.events.push_back(StoreEvent::Records { token, result });
            }
            Finished::Tombstones { token, range, result } => {
                self.tombstones_listed(token, &range, result);
            }
            Finished::Log { read, result } => self.log_was_read(read, result),
            Finished::Digested(digests) => self.digested(digests),
            Finished::Scrubbed(result) => self.scrubbed(result),
            Finished::Verified(result) => self.verified(result),
            Finished::Counted(result) => self.trees_counted(result),
            Finished::Indexed(indexed) => self.indexed(indexed),
            Finished::Checkpointed(result) => self.checkpointed(result),
            Finished::Reindexed(result) => self.reindexed(result),
            Finished::Recounted(result) => self.recounted(result),
            Finished::Stepped { segment, result } => self.stepped(segment, result),
            Finished::Prepared { spare, result } => self.prepared(spare, result),
            Finished::Retired { segment, keep_as, result } => {
                self.retired(segment, keep_as, result)
            }
        }
        self.advance();
    }

    /// The next event, in order.
    pub fn poll_event(&mut self) -> Option<StoreEvent> {
        self.events.pop_front()
    }

    /// The next job for a worker. To be polled until there is none, after every `submit`, `complete` and `tick`.
    pub fn poll_job(&mut self) -> Option<Job> {
        if matches!(self.life, Life::Closed | Life::Poisoned) {
            return None;
        }
        self.commit_job()
            .map(Job::Commit)
            .or_else(|| self.read_job().map(Job::Read))
            .or_else(|| self.index_job().map(Job::Index))
            .or_else(|| self.compact_job().map(Job::Compact))
    }

    /// When [`Shard::tick`] must be called next, in monotonic nanoseconds.
    pub fn next_deadline(&self) -> Option<u64> {
        if matches!(self.life, Life::Closed | Life::Poisoned) {
            return None;
        }
        let has_hints = !self.hints.keys.is_empty();
        let deadlines = [
            self.commit_deadline(),
            self.rewrite_deadline(),
            self.feed_deadline(),
            self.checkpoint_deadline(),
            self.space_deadline(),
            self.questions_deadline(),
            self.scrub_deadline(),
            self.read_errors_deadline(),
            if has_hints { self.hints_deadline() } else { None },
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Advances the time and runs the work that is due.
    pub fn tick(&mut self, now: Now) {
        self.now = now;
        self.advance();
    }

    /// Begins to close: requests are refused, admitted ones are finished, synced and indexed, and `Closed` follows. The next startup
    /// replays nothing.
    pub fn begin_close(&mut self, now: Now) {
        self.now = now;
        if self.life == Life::Open {
            self.life = Life::Closing;
            self.advance();
        }
    }

    /// The current run. Marks of other runs are not trusted. A new run begins when unknown records may have been lost.
    pub fn run(&self) -> Run {
        self.run
    }

    /// The random number that the store was created with.
    pub fn store_id(&self) -> u128 {
        self.store_id
    }

    fn poison(&mut self, reason: PoisonReason) {
        self.life = Life::Poisoned;
        self.events.push_back(StoreEvent::Poisoned { reason });
    }

    /// Runs the state transitions that are now possible or due.
    fn advance(&mut self) {
        if matches!(self.life, Life::Closed | Life::Poisoned) {
            return;
        }
        if self.ending.is_some() {
            self.advance_replica_rebuild();
        }
        if let Reindexing::Wanted = self.reindexing {
            self.advance_rebuild();
        }
        if !self.hints.keys.is_empty() || self.hints.cursor.is_some() {
            self.advance_hints();
        }
        self.advance_checkpoint();
        self.advance_questions();
        self.advance_scrub();
        self.advance_read_errors();
        self.table.shrink(self.feed.pinned_from());
        if self.life == Life::Closing && self.is_quiet() && self.checkpoint.clean {
            self.life = Life::Closed;
            self.events.push_back(StoreEvent::Closed);
        }
    }

    fn is_pinned(&self) -> bool {
        self.feed.pinned_from() < u64::MAX
    }

    /// The number of keys, removal markers included.
    fn keys(&self) -> u64 {
        self.sum.entries + self.unindexed.unknown() as u64
    }

    /// Whether no request waits for a disk.
    fn is_quiet(&self) -> bool {
        self.commits.is_idle()
            && self.loads.is_idle()
            && self.scans.is_empty()
            && self.scans_out == 0
            && self.has_no_questions()
    }

    /// Whether the index is being rebuilt, or about to be.
    pub fn is_reindexing(&self) -> bool {
        !matches!(self.reindexing, Reindexing::No)
    }

    /// Begins a new run after a loss: no earlier mark is trusted, and absent keys do not count towards a quorum.
    fn begin_new_run(&mut self) {
        self.recent.leave_out();
        (self.run, self.before_run) = (Run(self.runs.next_u64()), self.commits.newest);
        if !std::mem::replace(&mut self.rebuilding, true) {
            self.checkpoint.demand();
        }
        self.events.push_back(StoreEvent::Rebuilding { run: self.run });
    }
}

/// How much background work a shard may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Upkeep {
    /// Whether segments are compacted while there is space. When the disk is full they always are.
    pub compacts: bool,
    /// The share of the configured scrub rate, in percent; 0 pauses the scrub.
    pub scrub_percent: u8,
}

impl Default for Upkeep {
    fn default() -> Upkeep {
        Upkeep { compacts: true, scrub_percent: 100 }
    }
}

impl Shard {
    /// Sets how much background work the shard may do.
    pub fn keep_up(&mut self, now: Now, upkeep: Upkeep) {
        self.now = now;
        if std::mem::replace(&mut self.upkeep, upkeep) != upkeep {
            // The pause of the scrub was computed from the old rate.
            self.scrub.hurry(now);
        }
        self.advance();
    }

    /// Bytes that a scrub may read in a second.
    pub(super) fn scrub_rate(&self) -> u64 {
        self.options.scrub_bytes_per_s.div_ceil(100) * u64::from(self.upkeep.scrub_percent)
    }

    /// Whether a segment may be compacted.
    pub(super) fn may_compact(&self) -> bool {
        self.upkeep.compacts || self.space.full
    }
}

/// Statistics of a shard. Counters start at zero when it is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ShardStats {
    /// Keys, removal markers included.
    pub keys: u64,
    /// An estimate of the removal markers among them.
    pub markers: u64,
    /// Segments, active ones included.
    pub segments: usize,
    /// Preallocated files in stock.
    pub spares: usize,
    /// Bytes written in all segments, headers included.
    pub log_bytes: u64,
    /// Bytes of live frames.
    pub live_bytes: u64,
    /// Keys whose newest version is not indexed.
    pub index_backlog: usize,
    /// Approximate bytes of memory that the index takes.
    pub index_bytes: u64,
    /// The index memory at which clients' new keys are refused.
    pub index_limit_bytes: u64,
    /// Changes applied to the index.
    pub indexed: u64,
    /// Keys that the backlog has room for before writes are refused.
    pub record_credits: usize,
    /// Bytes that are not synced yet.
    pub pending_bytes: usize,
    /// Operations that wait for a read.
    pub queued: usize,
    /// Keys in the table.
    pub table_keys: usize,
    /// Approximate bytes of the table.
    pub table_bytes: usize,
    /// Synced batches.
    pub batches: u64,
    /// Syncs of files and of the directory.
    pub syncs: u64,
    /// Synced entries; entries / batches is the mean size of a batch.
    pub entries: u64,
    /// Bytes appended.
    pub bytes: u64,
    /// The sequence number of the newest write.
    pub newest_sequence: u64,
    /// Every write up to this sequence number is synced.
    pub synced_sequence: u64,
    /// When the disk got the batch that it is writing, in monotonic nanoseconds; `None` if it is idle or full.
    pub committing_since_ns: Option<u64>,
    /// The last synced batch.
    pub last_batch: u64,
    /// The batch after which recovery would replay.
    pub checkpoint_batch: u64,
    /// Entries that compaction moved.
    pub moved: u64,
    /// Progress in the segment that is being compacted.
    pub compaction: CompactionProgress,
    /// Partitions with records whose Merkle trees are unknown.
    pub trees_unknown: usize,
    /// Partitions whose Merkle trees were recomputed.
    pub trees_counted: u64,
    /// Records digested for Merkle tree requests. The indexer computes all other digests, often once for several writes.
    pub trees_digested: u64,
    /// The disk has no room for another spare.
    pub disk_full: bool,
    /// Client writes are refused for lack of space.
    pub refuses_clients: bool,
    /// The shard is being rebuilt from the other replicas, so absent keys do not count towards a quorum.
    pub rebuilding: bool,
    /// The index has no space: records that it lacks are kept in the table.
    pub index_full: bool,
    /// How often the index ran out of disk space.
    pub index_refused: u64,
    /// Records that were found damaged.
    pub records_damaged: u64,
    /// Records that were repaired from the other replicas.
    pub records_healed: u64,
    /// Records that are damaged or in doubt.
    pub records_in_doubt: usize,
    /// Further records whose last read failed with an I/O error. Only a limited number is tracked.
    pub records_unreadable: usize,
    /// Progress of the scrub.
    pub scrub: ScrubProgress,
    /// The hints.
    pub hints: HintStats,
    /// The index is being rebuilt, or about to be.
    pub reindexing: bool,
    /// Progress of the index rebuild.
    pub rebuild: RebuildProgress,
    /// A write or sync failed: the shard has stopped.
    pub poisoned: bool,
    /// This run.
    pub run: Run,
}

impl Shard {
    /// The current statistics.
    pub fn stats(&self) -> ShardStats {
        let backlog = self.unindexed.len();
        ShardStats {
            keys: self.keys(),
            markers: self.purge.markers().min(self.keys()),
            segments: self.segments.len(),
            spares: self.space.spares.len(),
            log_bytes: self.segments.iter().map(|segment| u64::from(segment.extent.end)).sum(),
            live_bytes: self.segments.iter().map(|segment| segment.live).sum(),
            index_backlog: backlog,
            index_bytes: self.index_bytes(),
            index_limit_bytes: self.options.index_limit_bytes,
            indexed: self.feed.fed,
            record_credits: self
                .options
                .unindexed_records
                .saturating_sub(backlog + self.loads.queued),
            pending_bytes: self.commits.pending_bytes,
            queued: self.loads.queued,
            table_keys: self.table.len(),
            table_bytes: self.table.bytes(),
            batches: self.commits.batches,
            syncs: self.commits.syncs,
            entries: self.commits.entries,
            bytes: self.commits.bytes,
            newest_sequence: self.commits.newest,
            synced_sequence: self.commits.synced,
            committing_since_ns: self.commits.in_flight_since_ns(),
            last_batch: self.commits.last_batch,
            checkpoint_batch: self.checkpoint.batch,
            moved: self.compaction.moved,
            compaction: self.compaction_progress(),
            trees_unknown: self.trees_unknown(),
            trees_counted: self.trees.counted,
            trees_digested: self.trees.questions.digested,
            disk_full: self.space.full,
            refuses_clients: self.refuses_clients(),
            rebuilding: self.rebuilding,
            index_full: self.feed.is_full(),
            index_refused: self.feed.refused,
            records_damaged: self.doubts.damaged,
            records_healed: self.doubts.healed,
            records_in_doubt: self.doubts.keys.len(),
            records_unreadable: self.read_errors.keys.difference(&self.doubts.keys).count(),
            scrub: self.scrub_progress(),
            hints: self.hint_stats(),
            reindexing: self.is_reindexing(),
            rebuild: self.rebuild_progress(),
            poisoned: self.life == Life::Poisoned,
            run: self.run,
        }
    }
}
