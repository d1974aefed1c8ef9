//! A shard with its workers called inline, over a simulated disk and index.

pub(crate) mod fragments;
pub(crate) mod history;
pub(crate) mod trees;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_antientropy::{LEAVES, Sum};
use kvorum_protocol::version::ConditionalWrite;
use kvorum_protocol::{
    BucketName, Change, EncodedSet, Key, OperationId, RecordKey, Replaces, Run, SetDigest,
    VersionSet, Versioning,
};
use kvorum_ring::{ClassId, NodeId, PartitionCount};
use kvorum_store::memory_index::{MemoryDisk, MemoryIndex};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    DamageNotice, Done, Job, MintedDot, Now, OpenError, Opened, PoisonReason, ReadError,
    RecordsPage, ScrubProgress, ShardOptions, StoreEvent, StoreRefusal, StoreRequest, StoreWrite,
    Token, open,
};

/// Hints with their target owners, whether more follow, and the keys with queued writes.
pub(crate) type AllHints = (Vec<(RecordKey, Vec<kvorum_ring::NodeId>)>, bool, Vec<RecordKey>);

/// The events of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) applied: Option<EncodedSet>,
    pub(crate) minted: Option<MintedDot>,
    pub(crate) changed: bool,
    pub(crate) collecting: bool,
    pub(crate) durable: bool,
    pub(crate) read: Option<Result<Option<EncodedSet>, ReadError>>,
    pub(crate) head: Option<kvorum_protocol::SetHead>,
    pub(crate) digest: Option<Result<Option<SetDigest>, ReadError>>,
    pub(crate) inspection: Option<kvorum_store::Inspection>,
    /// Whether the result may lack writes.
    pub(crate) rebuilding: bool,
    pub(crate) scanned: Option<Result<kvorum_store::ScanPage, ReadError>>,
    pub(crate) roots: Option<Option<Vec<Sum>>>,
    pub(crate) leaves: Option<Option<Box<[Sum; LEAVES]>>>,
    pub(crate) held: Option<Result<kvorum_store::ContentsPage, ReadError>>,
    pub(crate) records: Option<Result<RecordsPage, ReadError>>,
    pub(crate) log: Option<kvorum_store::LogPage>,
    /// Of the one bucket.
    pub(crate) usage: Option<kvorum_protocol::message::Usage>,
    /// Whether the rebuild has ended.
    pub(crate) rebuilt: Option<bool>,
    pub(crate) all_hints: Option<AllHints>,
    pub(crate) scrubbing: Option<ScrubProgress>,
    pub(crate) refused: Option<StoreRefusal>,
    /// Keys of a page of hints, and whether some are unread.
    pub(crate) hints: Option<(Vec<RecordKey>, bool)>,
    pub(crate) tombstones: Option<Result<kvorum_store::TombstonePage, ReadError>>,
    /// Whether any record of a partition is hinted, and for which owners.
    pub(crate) hint_targets: Option<(bool, Vec<NodeId>)>,
}

/// An opened shard and its events.
pub(crate) struct Store {
    pub(crate) opened: Opened<SimFiles, MemoryIndex>,
    pub(crate) outcomes: BTreeMap<Token, Outcome>,
    pub(crate) damage: Vec<DamageNotice>,
    pub(crate) poisoned: Option<PoisonReason>,
    pub(crate) closed: bool,
    /// Hints that were dropped.
    pub(crate) dropped: Vec<RecordKey>,
    /// The target owners of hints that became readable again.
    pub(crate) readable: Vec<NodeId>,
    /// The run that began with the last loss.
    pub(crate) rebuilding: Option<Run>,
    pub(crate) now: Now,
    /// Whether cache misses are first tried inline, as in a real node.
    pub(crate) at_once: bool,
    next_token: u64,
    /// Keeps the operation ids of different openings apart.
    operations: u128,
}

/// Small options. With every other seed, one-off keys do not wait for a sweep.
pub(crate) fn small_for(seed: u64) -> ShardOptions {
    let small = ShardOptions::small();
    if seed % 2 == 1 { ShardOptions { fed_early: 2, ..small } } else { small }
}

pub(crate) fn bucket() -> BucketName {
    "b".parse().unwrap()
}

pub(crate) fn key(name: &str) -> RecordKey {
    let key = Key::new(name.as_bytes().to_vec()).unwrap();
    RecordKey::new(ClassId(0), PartitionCount::new(4).unwrap(), bucket(), key)
}

pub(crate) fn value(text: &str) -> Change {
    Change::Value { bytes: Bytes::copy_from_slice(text.as_bytes()), expires_at_ms: None }
}

pub(crate) fn update(replaces: Replaces, change: Change, operation: u128) -> StoreWrite {
    StoreWrite::update(replaces, change, OperationId(operation))
}

/// A write without a condition to a `consensus` bucket that has versioning enabled.
pub(crate) fn versioned(change: Change) -> ConditionalWrite {
    ConditionalWrite {
        change,
        condition: None,
        beneath: None,
        is_copy: false,
        archived: None,
        operation: OperationId(1),
        about: Default::default(),
        versioning: Versioning::Enabled,
        upload_ttl_ms: None,
        passed_ms: 0,
        marks_absent: true,
        is_retry: false,
        may_be_applied: false,
    }
}

/// The live values of a set, as text.
pub(crate) fn texts(set: &VersionSet) -> Vec<String> {
    let values = set
        .versions()
        .iter()
        .map(|(_, version)| String::from_utf8(version.value.to_vec()).unwrap());
    let mut values: Vec<String> = values.collect();
    values.sort();
    values
}

impl Store {
    pub(crate) fn open(
        files: &SimFiles,
        disk: &MemoryDisk,
        options: ShardOptions,
        seed: u64,
    ) -> Result<Store, OpenError> {
        let opened = open(Arc::new(files.clone()), disk.clone(), options, seed)?;
        Ok(Store {
            opened,
            outcomes: BTreeMap::new(),
            damage: Vec::new(),
            poisoned: None,
            closed: false,
            dropped: Vec::new(),
            readable: Vec::new(),
            rebuilding: None,
            now: Now { mono_ns: 1, wall_ms: 1 },
            at_once: false,
            next_token: 0,
            operations: u128::from(seed) << 64,
        })
    }

    pub(crate) fn token(&mut self) -> Token {
        self.next_token += 1;
        Token(self.next_token)
    }

    /// Submits without running any job.
    pub(crate) fn submit(&mut self, make: impl FnOnce(Token) -> StoreRequest) -> Token {
        let token = self.token();
        let Opened { shard, reader, .. } = &mut self.opened;
        match self.at_once {
            true => reader.submit_at_once(shard, self.now, make(token)),
            false => shard.submit(self.now, make(token)),
        }
        self.collect();
        token
    }

    pub(crate) fn apply(&mut self, name: &str, write: StoreWrite) -> Token {
        let key = key(name);
        self.submit(|token| StoreRequest::Write { token, key, hint: None, write })
    }

    pub(crate) fn put(&mut self, name: &str, text: &str) -> Token {
        let operation = self.operations + u128::from(self.next_token) + 1;
        self.apply(name, update(Replaces::Latest, value(text), operation))
    }

    pub(crate) fn remove(&mut self, name: &str) -> Token {
        let key = key(name);
        self.submit(|token| StoreRequest::Remove { token, key })
    }

    /// Takes all events.
    pub(crate) fn collect(&mut self) {
        while let Some(event) = self.opened.shard.poll_event() {
            assert!(
                self.poisoned.is_none() && !self.closed,
                "an event after the last one: {event:?}"
            );
            self.note(event);
        }
    }

    fn note(&mut self, event: StoreEvent) {
        match event {
            StoreEvent::Voted { token, set, .. } => self.of(token).applied = Some(set),
            StoreEvent::Applied { token, set, minted, changed } => {
                let outcome = self.of(token);
                assert!(!outcome.durable, "Applied comes before Durable");
                (outcome.applied, outcome.minted, outcome.changed) = (Some(set), minted, changed);
            }
            StoreEvent::Durable { token } => self.of(token).durable = true,
            StoreEvent::Read { token, result, rebuilding, .. } => {
                let outcome = self.of(token);
                (outcome.read, outcome.rebuilding) = (Some(result), rebuilding);
            }
            StoreEvent::Head { token, head, .. } => self.of(token).head = Some(*head),
            StoreEvent::Digest { token, result, rebuilding, .. } => {
                let outcome = self.of(token);
                (outcome.digest, outcome.rebuilding) = (Some(result), rebuilding);
            }
            StoreEvent::Inspected { token, inspection, .. } => {
                self.of(token).inspection = Some(*inspection);
            }
            StoreEvent::Scanned { token, result, .. } => self.of(token).scanned = Some(result),
            StoreEvent::Roots { token, roots } => {
                self.of(token).roots = Some(roots);
            }
            StoreEvent::Leaves { token, leaves } => {
                self.of(token).leaves = Some(leaves);
            }
            StoreEvent::Contents { token, result } => self.of(token).held = Some(result),
            StoreEvent::Records { token, result } => self.of(token).records = Some(result),
            StoreEvent::Usage { token, buckets, .. } => {
                self.of(token).usage = Some(buckets.first().map(|it| it.1).unwrap_or_default())
            }
            StoreEvent::Log { token, page } => self.of(token).log = Some(page),
            StoreEvent::Rebuilt { token, is_over } => {
                self.of(token).rebuilt = Some(is_over);
            }
            StoreEvent::AllHints { token, hints, more, awaited, .. } => {
                self.of(token).all_hints = Some((hints, more, awaited));
            }
            StoreEvent::Rebuilding { run } => self.rebuilding = Some(run),
            StoreEvent::Scrubbing { token, progress } => {
                self.of(token).scrubbing = Some(progress);
            }
            StoreEvent::Refused { token, reason } => {
                self.of(token).refused = Some(reason);
            }
            StoreEvent::Hints { token, keys, unread, .. } => {
                self.of(token).hints = Some((keys, unread));
            }
            StoreEvent::Tombstones { token, result } => self.of(token).tombstones = Some(result),
            StoreEvent::Recent { .. } => unreachable!("no test here polls"),
            StoreEvent::HintTargets { token, holds, targets } => {
                self.of(token).hint_targets = Some((holds, targets));
            }
            StoreEvent::Collecting { token, .. } => self.of(token).collecting = true,
            StoreEvent::HintDropped { key } => self.dropped.push(key),
            StoreEvent::HintReadable { targets } => self.readable.extend(targets),
            StoreEvent::LargeValueReplaced { .. } | StoreEvent::ArchivedVersionRemoved { .. } => {}
            StoreEvent::Poisoned { reason } => self.poisoned = Some(reason),
            StoreEvent::Damage(notice) => self.damage.push(notice),
            StoreEvent::Closed => self.closed = true,
        }
    }

    fn of(&mut self, token: Token) -> &mut Outcome {
        self.outcomes.entry(token).or_default()
    }

    /// Runs one job, if there is any.
    pub(crate) fn step(&mut self) -> bool {
        let Some(job) = self.poll_job() else { return false };
        self.run(job);
        true
    }

    /// The next job, after all events so far.
    pub(crate) fn poll_job(&mut self) -> Option<Job> {
        let job = self.opened.shard.poll_job();
        self.collect();
        job
    }

    /// Runs a job without returning its result to the shard.
    pub(crate) fn work(&mut self, job: Job) -> Done {
        self.opened.run(job)
    }

    pub(crate) fn run(&mut self, job: Job) {
        let done = self.work(job);
        self.now.mono_ns += 1_000;
        self.opened.shard.complete(self.now, done);
        self.collect();
    }

    /// Runs jobs until there is none.
    pub(crate) fn settle(&mut self) {
        let mut steps = 0;
        while self.step() {
            steps += 1;
            assert!(steps < 100_000, "the shard never comes to rest");
        }
    }

    /// Lets time pass and runs all jobs.
    pub(crate) fn pass_ms(&mut self, ms: u64) {
        self.now.mono_ns += ms * 1_000_000;
        self.opened.shard.tick(self.now);
        self.collect();
        self.settle();
    }

    pub(crate) fn close(&mut self) {
        self.opened.shard.begin_close(self.now);
        self.collect();
        self.settle();
    }

    pub(crate) fn outcome(&self, token: Token) -> Outcome {
        self.outcomes.get(&token).cloned().unwrap_or_default()
    }

    /// Returns a key's digest, and whether its record may lack writes.
    pub(crate) fn digest(&mut self, name: &str) -> (Result<Option<SetDigest>, ReadError>, bool) {
        let token = self.submit(|token| StoreRequest::Digest { token, key: key(name) });
        self.settle();
        let outcome = self.outcome(token);
        (outcome.digest.unwrap_or_else(|| panic!("{name}: {outcome:?}")), outcome.rebuilding)
    }

    /// Whether the digest of a key is that of its record.
    pub(crate) fn check_digest(&mut self, name: &str) -> Result<(), String> {
        let (told, _) = self.digest(name);
        match told == Ok(self.get_set(name).map(|set| set.digest())) {
            true => Ok(()),
            false => Err(format!("{name}: the digest is not that of the record")),
        }
    }

    /// Reads a key and returns its live values. Panics if it cannot be read.
    pub(crate) fn get(&mut self, name: &str) -> Vec<String> {
        let set = self.get_set(name);
        set.map(|set| texts(&set)).unwrap_or_default()
    }

    pub(crate) fn get_set(&mut self, name: &str) -> Option<EncodedSet> {
        let key = key(name);
        let token = self.submit(|token| StoreRequest::Read { token, key });
        self.settle();
        let outcome = self.outcome(token);
        outcome
            .read
            .clone()
            .unwrap_or_else(|| panic!("{name} was not read: {outcome:?}"))
            .unwrap_or_else(|error| {
                panic!("{name}: {error}, {:?}, {:?}", self.damage, self.opened.report)
            })
    }
}
