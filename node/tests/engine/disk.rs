//! A store for tests: the real shard and workers on a simulated disk. The test decides when each batch is written and synced.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_node::engine::Now;
use kvorum_protocol::{EncodedSet, Record, RecordKey, VersionSet};
use kvorum_store::memory_index::{IndexDamage, IndexMoment, MemoryDisk, MemoryIndex};
use kvorum_store::sim_files::{FilesMoment, SimFiles};
use kvorum_store::{
    CommitJob, Inspected, Job, Opened, ReadError, ShardOptions, ShardStats, StoreEvent,
    StoreRefusal, StoreRequest, StoreWrite, Token, Upkeep, open,
};

/// Tokens for the test's own requests. They cannot collide with an engine's tokens, whose slot numbers are far lower.
const PEEK: Token = Token(u64::MAX);
const FORGET: Token = Token(u64::MAX - 1);
const SCRUB: Token = Token(u64::MAX - 2);

/// One node's store.
#[derive(Clone)]
pub(crate) struct Disk {
    node: u64,
    run: u64,
    options: ShardOptions,
    now: Now,
    files: SimFiles,
    index: MemoryDisk,
    opened: Opened<SimFiles, MemoryIndex>,
    /// The batch that the next sync writes.
    commit: Option<CommitJob>,
    events: VecDeque<StoreEvent>,
    /// The test's own copy of each record as of the last sync.
    synced: BTreeMap<RecordKey, Option<VersionSet>>,
    image: Option<(FilesMoment, IndexMoment)>,
    pub(crate) damaged: bool,
    pub(crate) rebuilding: bool,
    pub(crate) refuses: Option<StoreRefusal>,
    /// Refuses merges, but still mints new versions.
    pub(crate) refuses_merges: Option<StoreRefusal>,
    pub(crate) refuses_scans: bool,
    /// Records that cannot be read for now.
    pub(crate) unreadable: Vec<RecordKey>,
    /// Holds back read results. They are released by the first store activity after this is reset.
    pub(crate) holds_reads: bool,
    held_reads: VecDeque<StoreEvent>,
    /// How often the engine has set the compaction and scrub limits.
    pub(crate) upkeeps: usize,
    /// How many reads have returned a whole record.
    pub(crate) whole_reads: usize,
}

impl Disk {
    pub(crate) fn new(node: usize, options: ShardOptions) -> Disk {
        let (node, run) = (node as u64, 1);
        let (files, index) = (SimFiles::new(), MemoryDisk::new());
        Disk {
            node,
            run,
            now: Now::default(),
            opened: open_shard(&files, &index, &options, seed(node, run)),
            options,
            files,
            index,
            commit: None,
            events: VecDeque::new(),
            synced: BTreeMap::new(),
            image: None,
            damaged: false,
            rebuilding: false,
            refuses: None,
            refuses_merges: None,
            refuses_scans: false,
            unreadable: Vec::new(),
            holds_reads: false,
            held_reads: VecDeque::new(),
            upkeeps: 0,
            whole_reads: 0,
        }
    }

    pub(crate) fn submit(&mut self, now: Now, request: StoreRequest) {
        self.now = now;
        let token = request.token();
        let refuses = match &request {
            StoreRequest::Write {
                write:
                    StoreWrite::Merge { .. } | StoreWrite::Copy { .. } | StoreWrite::Rewrite { .. },
                ..
            } => self.refuses.or(self.refuses_merges),
            _ => self.refuses,
        };
        let answer = match (&request, refuses) {
            (StoreRequest::Write { .. }, Some(reason)) => {
                Some(StoreEvent::Refused { token, reason })
            }
            (StoreRequest::Read { .. } | StoreRequest::ReadHead { .. }, _) if self.damaged => {
                let (result, rebuilding) = (Err(ReadError::Damaged), self.rebuilding);
                Some(StoreEvent::Read { token, result, synced: true, rebuilding })
            }
            (StoreRequest::Read { key, .. } | StoreRequest::ReadHead { key, .. }, _)
                if self.unreadable.contains(key) =>
            {
                let (result, rebuilding) = (Err(ReadError::Unreadable), self.rebuilding);
                Some(StoreEvent::Read { token, result, synced: true, rebuilding })
            }
            (StoreRequest::Digest { key, .. }, _)
                if self.damaged || self.unreadable.contains(key) =>
            {
                let (result, rebuilding) = (Err(ReadError::Damaged), self.rebuilding);
                Some(StoreEvent::Digest { token, result, synced: true, rebuilding })
            }
            (StoreRequest::Scan { .. }, _) if self.refuses_scans => Some(StoreEvent::Scanned {
                token,
                result: Err(ReadError::IndexDamaged),
                rebuilding: false,
            }),
            _ => None,
        };
        if let StoreRequest::Write { key, .. } = &request {
            self.synced.entry(key.clone()).or_default();
        }
        match answer {
            Some(event) => self.events.push_back(event),
            None => self.opened.shard.submit(now, request),
        }
        self.work();
    }

    /// Sets the compaction and scrub limits.
    pub(crate) fn keep_up(&mut self, now: Now, upkeep: Upkeep) {
        self.now = now;
        self.upkeeps += 1;
        self.opened.shard.keep_up(now, upkeep);
        self.work();
    }

    /// Runs every job but the writing of a batch, which waits for [`Disk::sync`].
    fn work(&mut self) {
        while let Some(job) = self.opened.shard.poll_job() {
            let done = match job {
                Job::Commit(job) => {
                    assert!(self.commit.replace(job).is_none(), "one batch is written at a time");
                    continue;
                }
                Job::Read(job) => self.opened.reader.run(job),
                Job::Index(job) => self.opened.indexer.run(job),
                Job::Compact(job) => self.opened.compactor.run(job),
            };
            self.opened.shard.complete(self.now, done);
        }
        self.collect();
    }

    fn collect(&mut self) {
        if !self.holds_reads {
            self.events.append(&mut self.held_reads);
        }
        while let Some(event) = self.opened.shard.poll_event() {
            if self.holds_reads
                && matches!(event, StoreEvent::Read { .. } | StoreEvent::Digest { .. })
            {
                self.held_reads.push_back(event);
                continue;
            }
            self.events.push_back(match event {
                StoreEvent::Read { token, result, synced, rebuilding } => {
                    self.whole_reads += 1;
                    let rebuilding = rebuilding || self.rebuilding;
                    StoreEvent::Read { token, result, synced, rebuilding }
                }
                StoreEvent::Digest { token, result, synced, rebuilding } => {
                    let rebuilding = rebuilding || self.rebuilding;
                    StoreEvent::Digest { token, result, synced, rebuilding }
                }
                StoreEvent::Scanned { token, result, rebuilding } => {
                    StoreEvent::Scanned { token, result, rebuilding: rebuilding || self.rebuilding }
                }
                event => event,
            });
        }
    }

    /// Makes everything durable.
    pub(crate) fn sync(&mut self) {
        self.work();
        if self.commit.is_none() {
            return;
        }
        while let Some(job) = self.commit.take() {
            let done = self.opened.committer.run(job);
            self.opened.shard.complete(self.now, done);
            self.work();
        }
        let keys: Vec<RecordKey> = self.synced.keys().cloned().collect();
        for key in keys {
            let held = self.peek(&key);
            self.synced.insert(key, held);
        }
    }

    pub(crate) fn tick(&mut self, now: Now) {
        self.now = now;
        self.opened.shard.tick(now);
        self.work();
    }

    /// Simulates a power failure and a restart: unsynced data is lost, and a new run begins.
    pub(crate) fn crash(&mut self) {
        self.run += 1;
        let seed = seed(self.node, self.run);
        self.files = self.files.crash(seed);
        self.index.crash(IndexDamage::None, seed);
        self.opened = open_shard(&self.files, &self.index, &self.options, seed);
        self.commit = None;
        self.events.clear();
    }

    pub(crate) fn poll_event(&mut self) -> Option<StoreEvent> {
        self.events.pop_front()
    }

    /// Loses one record as if it had never been written. Nothing may be waiting to be synced.
    pub(crate) fn forget(&mut self, key: &RecordKey) {
        assert!(!self.has_unsynced(), "a loss must not make anything else durable");
        self.opened
            .shard
            .submit(self.now, StoreRequest::Remove { token: FORGET, key: key.clone() });
        self.sync();
        self.events.retain(|event| event.token() != Some(FORGET));
        self.synced.insert(key.clone(), None);
    }

    /// Loses everything. The next start finds an empty disk, and knows that there was a store.
    pub(crate) fn wipe(&mut self) {
        (self.files, self.index) = (SimFiles::new(), MemoryDisk::new());
        self.options.expects_existing = true;
        self.synced.clear();
    }

    /// Flips a bit of a record on disk. A checkpoint must have covered the record.
    pub(crate) fn rot(&mut self, key: &RecordKey) {
        let place = self.index.flushed(&key.to_index_bytes()).expect("a checkpoint covers it");
        let name = format!("{}.main", place.segment);
        assert!(self.files.flip(&name, u64::from(place.offset + place.length / 2), 1));
    }

    /// Starts a scrub of the whole store.
    pub(crate) fn scrub(&mut self) {
        self.opened.shard.submit(self.now, StoreRequest::Scrub { token: SCRUB });
        self.work();
    }

    pub(crate) fn stats(&self) -> ShardStats {
        self.opened.shard.stats()
    }

    /// Runs one of the test's own requests, and returns the store's reply.
    fn answer(&mut self, question: StoreRequest) -> StoreEvent {
        self.opened.shard.submit(self.now, question);
        self.work();
        let is_ours = |event: &StoreEvent| event.token() == Some(PEEK);
        let at = self.events.iter().position(is_ours).expect("an answer once its jobs are done");
        self.events.remove(at).expect("just found")
    }

    /// Reads a record, including unsynced writes.
    pub(crate) fn peek(&mut self, key: &RecordKey) -> Option<VersionSet> {
        match self.answer(StoreRequest::Read { token: PEEK, key: key.clone() }) {
            StoreEvent::Read { result, .. } => {
                result.expect("nothing is damaged").map(|set: EncodedSet| set.set().clone())
            }
            other => panic!("not the answer of a read: {other:?}"),
        }
    }

    /// The full record, including its node-local metadata.
    pub(crate) fn record(&mut self, key: &RecordKey) -> Option<Arc<Record>> {
        match self.answer(StoreRequest::Inspect { token: PEEK, key: key.clone() }) {
            StoreEvent::Inspected { inspection, .. } => match inspection.found {
                Inspected::Record(record) => Some(record),
                Inspected::Absent | Inspected::Removed => None,
                Inspected::Damaged => panic!("nothing is damaged"),
            },
            other => panic!("not the answer of an inspection: {other:?}"),
        }
    }

    /// The record as it would be after a crash.
    pub(crate) fn peek_durable(&mut self, key: &RecordKey) -> Option<VersionSet> {
        match self.has_unsynced() {
            true => self.synced.get(key).cloned().flatten(),
            false => self.peek(key),
        }
    }

    /// Everything that is stored, as text.
    pub(crate) fn describe(&mut self) -> String {
        let keys: Vec<RecordKey> = self.synced.keys().cloned().collect();
        let held = |key: &RecordKey, disk: &mut Disk| (disk.peek(key), disk.peek_durable(key));
        keys.iter().map(|key| format!("{key:?} {:?}\n", held(key, self))).collect()
    }

    /// The number of keys with a hint here.
    pub(crate) fn hints(&self) -> usize {
        self.opened.shard.hint_stats().keys
    }

    /// Whether a crash would lose anything.
    pub(crate) fn has_unsynced(&self) -> bool {
        self.commit.is_some()
    }

    /// Snapshots the files, so that a copy of this disk can resume from here.
    pub(crate) fn freeze(&mut self) {
        self.image = Some((self.files.moment(), self.index.moment()));
    }

    /// Restores the files to the snapshot taken by `freeze`.
    pub(crate) fn thaw(&self) {
        let (files, index) = self.image.as_ref().expect("frozen before");
        self.files.return_to(files);
        self.index.return_to(index);
    }
}

fn open_shard(
    files: &SimFiles,
    index: &MemoryDisk,
    options: &ShardOptions,
    seed: u64,
) -> Opened<SimFiles, MemoryIndex> {
    open(Arc::new(files.clone()), index.clone(), options.clone(), seed).expect("the disk is whole")
}

/// A distinct seed for each time that a store is opened.
fn seed(node: u64, run: u64) -> u64 {
    node << 32 | run
}
