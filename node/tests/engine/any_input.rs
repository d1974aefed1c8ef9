//! Random inputs in random order: the engine never panics, answers every request exactly once, and leaks no state.
//!
//! A failure prints its seed, and [`run`] with that seed reproduces it. The store's replies are random too, but follow its contract: each
//! request is answered once, in order.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_antientropy::stream::{LogPosition, LogRange, PartitionSet};
use kvorum_antientropy::{Answer, LEAVES, Question, Refusal, Sum};
use kvorum_node::engine::{ClientId, Effect, Engine, EngineOptions, Input, Now};
use kvorum_node::peer_message::{
    FetchOutcome, GcAnswer, GcStep, PeerEntry, PeerFrame, PeerHold, PeerMessage, PeerPage,
    PeerScan, ReplicaRefusal, ReplicateOutcome, ScanOutcome, Settled, Tombstone,
};
use kvorum_protocol::mergeable::{self, Operation};
use kvorum_protocol::message::{
    BatchGet, BatchPut, BeginUpload, BucketSettings, Delete, FinishUpload, Get, KeptCopy,
    LayoutHash, LayoutLabel, List, MergeRule, Nothing, Put, PutItem, Repair, RepairTarget, Request,
    RequestError, RequestOptions, Response, TaskKind, Testimony, Update, UploadRequest, Way, Why,
};
use kvorum_protocol::{
    About, Actor, Change, Context, Description, Dot, EncodedSet, Key, MintRefusal, OperationId,
    Record, RecordKey, Replaces, Run, Space, Stamping, VersionSet,
};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};
use kvorum_store::{
    ContentsKey, ContentsPage, Inspected, Inspection, MintedDot, PoisonReason, ReadError,
    RecordDigest, RecordsPage, ScanPage, StoreEvent, StoreRefusal, StoreRequest, StoreWrite, Token,
    TombstonePage,
};

use crate::cluster::{bucket, key, node_id, view_of};

const NODES: u64 = 4;
const SEEDS: u64 = 150;
const INPUTS: u64 = 250;

/// The merge rules of the bucket, by seed.
const RULES: [MergeRule; 4] =
    [MergeRule::Siblings, MergeRule::Counter, MergeRule::Set, MergeRule::LossyLww];

/// SplitMix64, implemented here so that a seed always gives the same sequence.
struct Dice(u64);

impl Dice {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }

    fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }

    fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize].clone()
    }
}

/// Prints the seed if the test panics.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with seed {}: run({}) repeats it", self.0, self.0);
        }
    }
}

struct World {
    dice: Dice,
    now: Now,
    engine: Engine,
    requests: u64,
    answered: BTreeSet<u64>,
    store: VecDeque<StoreRequest>,
    /// Applied, and not durable yet.
    unsynced: VecDeque<Token>,
    /// Tokens that the engine has used towards peers.
    tokens: Vec<u64>,
    is_poisoned: bool,
    /// The run is ending: all peers are down, and the store reports no more hints.
    is_ending: bool,
    /// A hash of all effects so far.
    effects: blake3::Hasher,
}

impl World {
    fn new(seed: u64) -> World {
        let mut dice = Dice(seed);
        let options = EngineOptions {
            max_requests: 40,
            max_replica_tasks: 20,
            exchange_every_ms: 2_000,
            gc_every_ms: 1_000,
            gc_rest_ms: 500,
            missed_keys_bytes: 1_000,
            stream_after_records: 1,
            read_all_every_ms: seed % 2 * 60_000,
            ..EngineOptions::default()
        };
        let mut view = view_of(NODES as usize, 8);
        let rule = RULES[seed as usize % RULES.len()];
        Arc::make_mut(&mut view.buckets)
            .insert(bucket(), BucketSettings { rule, ..BucketSettings::default() });
        let engine = Engine::new(node_id(0), options, dice.next(), Arc::new(view));
        World {
            dice,
            now: Now { mono_ns: 1_000_000_000, wall_ms: 1_700_000_000_000 },
            engine,
            requests: 0,
            answered: BTreeSet::new(),
            store: VecDeque::new(),
            unsynced: VecDeque::new(),
            tokens: vec![0, 7],
            is_poisoned: false,
            is_ending: false,
            effects: blake3::Hasher::new(),
        }
    }

    fn handle(&mut self, input: Input) {
        self.engine.handle(self.now, input);
        while let Some(effect) = self.engine.poll_effect() {
            self.effects.update(format!("{effect:?}").as_bytes());
            match effect {
                Effect::Reply { request_id, .. } => {
                    assert!(request_id <= self.requests, "an answer to nobody");
                    assert!(self.answered.insert(request_id), "a second answer to {request_id}");
                }
                Effect::Send { to, frame: PeerFrame { token, message, .. } } => {
                    assert!(to != node_id(0), "a node does not send to itself");
                    self.tokens.extend(is_question(&message).then_some(token));
                }
                Effect::Store(request) => self.store.push_back(request),
                Effect::KeepUp(_) | Effect::FullySynced(_) | Effect::UploadVerdict { .. } => {}
                Effect::Keep(_) | Effect::Adopted(_) | Effect::Catalog(_) => {
                    unreachable!("nobody speaks of epochs")
                }
            }
        }
    }

    fn step(&mut self) {
        match self.dice.below(13) {
            0..=2 => {
                self.requests += 1;
                let (request_id, request) = (self.requests, self.request());
                self.handle(Input::Client { client: ClientId(1), request_id, request });
            }
            3..=4 => self.answer_of_the_store(),
            5..=8 => {
                let (from, frame) = (self.peer(), self.frame());
                self.handle(Input::Peer { from, frame });
            }
            9 => {
                let node = self.peer();
                let is_lost = self.dice.one_in(3);
                self.handle(if is_lost {
                    Input::PeerDown { node }
                } else {
                    Input::PeerUp { node }
                });
            }
            10 => {
                let passed_ms = self.dice.below(3_000);
                self.now = Now {
                    mono_ns: self.now.after_ms(passed_ms),
                    wall_ms: self.now.wall_ms + passed_ms,
                };
                self.handle(Input::Tick);
            }
            11 => {
                let (kind, paused) = (self.dice.pick(&TaskKind::ALL), self.dice.one_in(3));
                self.handle(Input::TaskPaused { kind, paused });
            }
            _ if self.dice.one_in(200) => {
                self.is_poisoned = true;
                (self.store, self.unsynced) = (VecDeque::new(), VecDeque::new());
                let reason = PoisonReason::Index(kvorum_store::IndexError::Io);
                self.handle(Input::Store(StoreEvent::Poisoned { reason }));
            }
            _ => self.handle(Input::ClientGone { client: ClientId(1) }),
        }
    }

    fn peer(&mut self) -> NodeId {
        node_id(1 + self.dice.below(NODES - 1) as usize)
    }

    fn key(&mut self) -> Key {
        key(self.dice.pick(&["a", "b", "c", "d"]))
    }

    fn record(&mut self) -> RecordKey {
        let key = self.key();
        RecordKey::new(ClassId(0), view_of(NODES as usize, 8).layout().partitions(), bucket(), key)
    }

    fn options(&mut self) -> RequestOptions {
        RequestOptions {
            r: self.dice.pick(&[None, Some(1), Some(3), Some(0), Some(9)]),
            w: self.dice.pick(&[None, Some(1), Some(3), Some(9)]),
            strict: self.dice.one_in(3),
            retry: self.dice.one_in(3),
            deadline_ms: self.dice.pick(&[1, 100, 5_000, 60_000, 0, u32::MAX]),
            ..RequestOptions::new(OperationId(self.dice.below(50).into()))
        }
    }

    fn replacing(&mut self) -> Replaces<Context> {
        let forged = Replaces::Context { context: Context::from_bytes(vec![1; 64]) };
        self.dice.pick(&[Replaces::Latest, Replaces::Nothing, forged])
    }

    /// A request that begins, ends or lists uploads. The upload need not exist.
    fn upload_request(&mut self) -> Request {
        let (bucket, key, options) = (bucket(), self.key(), self.options());
        let upload = Actor(self.dice.below(3));
        match self.dice.below(4) {
            0 => Request::BeginUpload(BeginUpload { bucket, key, options, ttl_ms: None }),
            1 => Request::AbortUpload(UploadRequest { bucket, key, upload, options }),
            2 => {
                let (prefix, after) = (Bytes::new(), None);
                let list = List {
                    bucket,
                    prefix,
                    after,
                    limit: 3,
                    partial: false,
                    options,
                    delimiter: Bytes::new(),
                    quorum: false,
                };
                Request::Uploads(list)
            }
            _ => {
                let (parts, replaces) = (Vec::new(), self.replacing());
                let (expires_at_ms, ttl_ms) = (None, None);
                Request::FinishUpload(FinishUpload {
                    bucket,
                    key,
                    upload,
                    parts,
                    replaces,
                    options,
                    expires_at_ms,
                    ttl_ms,
                    about: About::default(),
                })
            }
        }
    }

    fn request(&mut self) -> Request {
        if self.dice.one_in(8) {
            return self.upload_request();
        }
        let (bucket, key, options, replaces) =
            (bucket(), self.key(), self.options(), self.replacing());
        let value = Bytes::from_static(b"v");
        if self.dice.one_in(4) {
            let change = self.operation();
            return Request::Update(Update::new(bucket, key, change, options));
        }
        match self.dice.below(12) {
            11 => Request::Conflicts(List {
                bucket,
                prefix: Bytes::new(),
                after: None,
                limit: self.dice.pick(&[0, 3]),
                partial: self.dice.one_in(2),
                options,
                delimiter: Bytes::new(),
                quorum: false,
            }),
            10 => Request::Why(Why { bucket, key, options }),
            0..=2 => {
                let ttl_ms = self.dice.pick(&[None, Some(0), Some(900)]);
                let about = self.about();
                let put = Put::new(bucket, key, value, replaces, options);
                Request::Put(Put { ttl_ms, about, ..put })
            }
            3..=4 => Request::Get(Get::new(bucket, key, options)),
            5 => Request::Delete(Delete { bucket, key, replaces, options }),
            6 => {
                let limit = self.dice.pick(&[0, 1, 3, 1_000]);
                let partial = self.dice.one_in(2);
                Request::List(List {
                    bucket,
                    prefix: Bytes::new(),
                    after: None,
                    limit,
                    partial,
                    options,
                    delimiter: Bytes::new(),
                    quorum: false,
                })
            }
            7 => {
                let items = (0..self.dice.below(5)).map(|number| PutItem {
                    key: key.clone(),
                    value: value.clone(),
                    replaces: replaces.clone(),
                    operation: OperationId(number.into()),
                    expires_at_ms: None,
                    ttl_ms: None,
                });
                Request::BatchPut(BatchPut::new(bucket, items.collect(), options))
            }
            8 => {
                let (class, partition) = (ClassId(0), PartitionId(self.dice.below(9) as u32));
                let from = KeyHash(self.dice.pick(&[0, u128::MAX]));
                let target = self.dice.pick(&[
                    RepairTarget::Key { bucket, key },
                    RepairTarget::Partition { class, partition, from },
                ]);
                Request::Repair(Repair { target, options })
            }
            _ => Request::BatchGet(BatchGet::new(bucket, vec![key; 3], options)),
        }
    }

    fn about(&mut self) -> About {
        let name = self.dice.pick(&["", "tag"]).to_owned();
        let description = Description::of_tags([(name, "value".to_owned())]).into();
        let described = About { written_ms: Some(7), description: Some(description), lock: None };
        self.dice.pick(&[About::default(), described])
    }

    fn operation(&mut self) -> Operation {
        let elements = vec![Bytes::from_static(b"e")];
        self.dice.pick(&[
            Operation::Increment { by: 1 },
            Operation::Decrement { by: u64::MAX },
            Operation::Add { elements: elements.clone() },
            Operation::Remove { elements },
            Operation::Clear,
        ])
    }

    /// A random mix of plain values, CRDT states, timestamped values and uploads. It need not fit the merge rule: peers may send anything.
    fn set(&mut self) -> EncodedSet {
        let mut set = VersionSet::empty();
        for _ in 0..=self.dice.below(3) {
            let bytes = Bytes::from_static(b"v");
            let change = match self.dice.below(8) {
                0..=1 => Change::Delete,
                2..=3 => Change::Operation(Box::new(self.operation())),
                4 => {
                    let wall_ms = self.now.wall_ms;
                    Change::Stamped(Box::new(Stamping { bytes, wall_ms, expires_at_ms: None }))
                }
                _ => Change::Value { bytes, expires_at_ms: None },
            };
            let replaces = self.dice.pick(&[Replaces::Latest, Replaces::Nothing]);
            let (actor, operation) =
                (Actor(self.dice.below(3)), OperationId(self.dice.below(50).into()));
            let (actor, change) = match (self.dice.one_in(8), set.clock().get(actor)) {
                (true, 0) => (actor, Change::Begin { begun_ms: self.now.wall_ms }),
                _ => (actor, change),
            };
            if let Ok(minted) = set.mint(actor, replaces, change, operation) {
                set = minted.set;
            }
        }
        EncodedSet::new(&set)
    }

    fn refusal(&mut self) -> ReplicaRefusal {
        self.dice.pick(&[
            ReplicaRefusal::Overloaded { retry_after_ms: 1 },
            ReplicaRefusal::DiskFull,
            ReplicaRefusal::NotAnOwner,
            ReplicaRefusal::Rebuilding,
            ReplicaRefusal::Other(77),
        ])
    }

    /// A request to store a hint. Its target need not be an owner, and its key may be misplaced.
    fn hold(&mut self, deadline_ms: u32) -> PeerMessage {
        let key = self.record().in_space(self.dice.pick(&[Space::Hinted, Space::Owned]));
        let (set, spare) = (self.set(), self.dice.one_in(2));
        let held = Box::new(PeerHold { key, set, targets: vec![self.peer()], spare });
        PeerMessage::Hold { held, deadline_ms }
    }

    fn delivered(&mut self, reason: ReplicaRefusal) -> PeerMessage {
        let refused = ReplicateOutcome::Refused { reason };
        let outcome = self.dice.pick(&[ReplicateOutcome::Durable, refused]);
        PeerMessage::Delivered { outcome, credit: self.dice.below(100) as u32 }
    }

    /// A random reply to a read, which need not match any request.
    fn fetched(&mut self, reason: ReplicaRefusal) -> PeerMessage {
        let held = FetchOutcome::Held { set: self.set() };
        let digest = FetchOutcome::Digest { digest: self.set().digest() };
        let refused = FetchOutcome::Refused { reason };
        let (absent, damaged) = (FetchOutcome::Absent, FetchOutcome::Damaged);
        let outcome = self.dice.pick(&[held, digest, refused, absent, damaged]);
        let (rebuilding, handovers) = (self.dice.one_in(3), self.dice.below(3));
        PeerMessage::Fetched {
            outcome,
            rebuilding,
            handovers,
            synced: rebuilding,
            transient: false,
        }
    }

    fn frame(&mut self) -> PeerFrame {
        let tokens = self.tokens.clone();
        let token = self.dice.pick(&tokens);
        match self.message(token) {
            // Use a fresh token, because duplicates of a forwarded request are ignored.
            message @ PeerMessage::Forward { .. } => PeerFrame::new(self.dice.next(), 0, message),
            message => PeerFrame::new(token, 0, message),
        }
    }

    /// A clock or prune message.
    fn aside(&mut self) -> PeerMessage {
        let wall_ms = self.now.wall_ms + self.dice.pick(&[0, 500, 5_000]);
        let (clock, ask) = (PeerMessage::Clock { wall_ms }, PeerMessage::AskClock);
        let prune = PeerMessage::Prune { key: self.record() };
        self.dice.pick(&[clock.clone(), clock, ask, prune])
    }

    fn scan(&mut self, deadline_ms: u32) -> PeerMessage {
        let range = PeerScan {
            class: ClassId(0),
            partitions: vec![self.record().partition],
            bucket: bucket(),
            prefix: Bytes::new(),
            after: None,
            limit: 9,
            siblings_only: false,
            unexpired_only: false,
            uploads_only: false,
            delimiter: Bytes::new(),
            digests: false,
            live_only: false,
            current_only: false,
        };
        PeerMessage::Scan { scan: 0, range: Box::new(range), deadline_ms }
    }

    fn message(&mut self, token: u64) -> PeerMessage {
        let (reason, deadline_ms) = (self.refusal(), self.dice.pick(&[0, 1, 5_000]));
        if self.dice.one_in(8) {
            return self.aside();
        }
        match self.dice.below(24) {
            20..=23 => self.collected(token, reason),
            18 => PeerMessage::Explain { key: self.record(), deadline_ms },
            19 => self.explained(reason),
            15..=17 => self.exchanged(),
            0 => self.replicate(deadline_ms),
            12 => self.hold(deadline_ms),
            13 => self.deliver(deadline_ms),
            14 => self.delivered(reason),
            1..=3 => {
                let refused = ReplicateOutcome::Refused { reason };
                let durable = ReplicateOutcome::Durable;
                let outcome = self.dice.pick(&[durable.clone(), durable, refused]);
                PeerMessage::Replicated { outcome, held_for: self.dice.below(5) as u8 }
            }
            4 => self.fetch(deadline_ms),
            5..=6 => self.fetched(reason),
            7 => {
                let hops = self.dice.below(4) as u8;
                PeerMessage::Forward {
                    hops,
                    request: Box::new(self.request()),
                    deadline_ms,
                    stamp: 0,
                }
            }
            8 => {
                let error = Response::Error { error: RequestError::Stopping };
                let response = self.dice.pick(&[Response::Done(Nothing {}), error]);
                PeerMessage::Forwarded { response: Box::new(response), stamp: 0 }
            }
            9 => self.scan(deadline_ms),
            _ => {
                let entries = vec![PeerEntry {
                    key: self.key(),
                    siblings: 1,
                    value_bytes: 1,
                    uploads: Vec::new(),
                    digest: None,
                }];
                let page = ScanOutcome::Page(PeerPage {
                    entries,
                    more: self.dice.one_in(2),
                    through: None,
                });
                let outcome =
                    self.dice.pick(&[page, ScanOutcome::Damaged, ScanOutcome::Refused { reason }]);
                PeerMessage::Scanned { scan: self.dice.below(5) as u32, outcome }
            }
        }
    }

    fn deliver(&mut self, deadline_ms: u32) -> PeerMessage {
        let (key, set) = (self.record(), self.set());
        let way = self.dice.pick(&[Way::Hint, Way::Exchange]);
        PeerMessage::Deliver { key, set, deadline_ms, way }
    }

    /// A message of a tombstone GC round, which may never have been started.
    fn collected(&mut self, token: u64, reason: ReplicaRefusal) -> PeerMessage {
        let (key, digest) = (self.record(), self.set().digest());
        let (class, partition) = (key.class, key.partition);
        let (first, before) = (self.dice.below(9), self.dice.below(9));
        let settled = Settled { node: self.peer(), first, before };
        let spent = self.dice.pick(&[Vec::new(), vec![Dot::new(Actor(9), 1)]]);
        if self.dice.one_in(2) {
            let step = self.dice.pick(&[
                GcStep::Watch { class, partition, others: vec![token] },
                GcStep::Settle,
                GcStep::Fence {
                    class,
                    partition,
                    settled: vec![settled],
                    floor: Default::default(),
                },
                GcStep::Drop {
                    class,
                    partition,
                    tombstones: vec![Tombstone { key, digest, spent }],
                },
            ]);
            return PeerMessage::Collect { step: Box::new(step) };
        }
        let answer = self.dice.pick(&[
            GcAnswer::Watching { wall_ms: 9 },
            GcAnswer::Watching { wall_ms: 9 },
            GcAnswer::Holds { targets: vec![settled.node] },
            GcAnswer::Settled(settled),
            GcAnswer::Fenced { is_quiet: true },
            GcAnswer::Fenced { is_quiet: false },
            GcAnswer::Dropped { count: 1 },
            GcAnswer::Refused { reason },
        ]);
        PeerMessage::Collected { answer: Box::new(answer) }
    }

    /// A message of an anti-entropy exchange, which may never have been started.
    fn exchanged(&mut self) -> PeerMessage {
        let number = self.dice.below(9) as u32;
        if self.dice.one_in(3) {
            return PeerMessage::Ask { number, question: Box::new(self.question()) };
        }
        let credit = self.dice.below(3) as u32;
        PeerMessage::Answered { number, answer: Box::new(self.answer()), credit }
    }

    fn sum(&mut self) -> Sum {
        Sum(self.dice.below(3).into())
    }

    fn contents(&mut self) -> ContentsPage {
        let key = self.record();
        let tag = self.dice.pick(&[None, Some(1)]);
        let keys = vec![ContentsKey { hash: key.key_hash(), key, tag }];
        ContentsPage { keys, more: self.dice.one_in(9) }
    }

    fn question(&mut self) -> Question {
        let key = self.record();
        let (class, partition, scope) = (key.class, key.partition, self.dice.below(2));
        match self.dice.below(5) {
            4 => {
                let (after, through) = (None, Some((key.bucket, key.key)));
                let held = Bytes::from(vec![0; self.dice.pick(&[0, 24, 23])]);
                let sync_first = self.dice.pick(&[false, true]);
                let ahead = vec![(class, self.record().partition)];
                let (partitions, shares) = (PartitionSet::new(&ahead), self.dice.below(3) as u32);
                self.dice.pick(&[
                    Question::Log {
                        scope,
                        range: LogRange { partitions, share: 0, shares, from: None },
                        is_rebuild: sync_first,
                    },
                    Question::Records {
                        class,
                        partition,
                        scope,
                        after,
                        through,
                        held,
                        sync_first,
                        ahead,
                        is_rebuild: sync_first,
                    },
                ])
            }
            0 => {
                let (first, count) = (self.dice.below(9) as u32, self.dice.below(9) as u32);
                Question::Range { class, scope, first, count, sum: self.sum() }
            }
            1 => Question::Leaves { class, partition, scope, leaves: Bytes::from(vec![0; 256]) },
            2 => {
                let (from, through) = (KeyHash(0), KeyHash(u128::MAX));
                let keys = Bytes::from(vec![0; self.dice.pick(&[0, 24, 23])]);
                Question::Contents { class, partition, scope, leaves: 1, from, through, keys }
            }
            _ => {
                let set = self.set();
                let digest = Sum(set.live_digest().0);
                Question::Offer { key, clock: set.clock().clone(), digest }
            }
        }
    }

    fn answer(&mut self) -> Answer {
        match self.dice.below(9) {
            8 => {
                let next = self
                    .dice
                    .pick(&[None, Some(LogPosition { segment: 0, offset: 0, end_segment: 1 })]);
                let [read_bytes, log_bytes] = [(); 2].map(|()| self.dice.pick(&[0, 1, u64::MAX]));
                Answer::Log {
                    records: vec![(self.record(), self.set())],
                    next,
                    read_bytes,
                    log_bytes,
                }
            }
            7 => {
                let key = self.record();
                let through = self.dice.pick(&[None, Some((key.bucket.clone(), key.key.clone()))]);
                let rebuild = self.dice.pick(&[None, Some(1), Some(2)]);
                Answer::Records {
                    records: vec![(key, self.set())],
                    through,
                    rebuild,
                    floor: Default::default(),
                    fingerprints: Some(vec![Some(self.sum())]),
                }
            }
            0 => Answer::Equal,
            1..=2 => Answer::Parts { sums: (0..8).map(|_| self.sum()).collect() },
            3 => Answer::Leaves { leaves: self.dice.below(3) as u16 },
            4 => {
                let extra = vec![(bucket(), self.key())];
                let (lacking, differing) = (vec![0], vec![self.dice.below(2) as u32]);
                Answer::Contents { lacking, differing, extra, through: KeyHash(u128::MAX) }
            }
            5 => {
                let set = self.set();
                Answer::Offered {
                    set: self.dice.pick(&[None, Some(set)]),
                    wants: self.dice.one_in(2),
                }
            }
            _ => Answer::Refused { reason: Refusal::Busy },
        }
    }

    fn replicate(&mut self, deadline_ms: u32) -> PeerMessage {
        let (key, set, way) = (self.record(), self.set(), Way::ReadRepair);
        PeerMessage::Replicate { key, set, deadline_ms, way, base: None }
    }

    fn fetch(&mut self, deadline_ms: u32) -> PeerMessage {
        let (key, digest_only) = (self.record(), self.dice.one_in(2));
        PeerMessage::Fetch { key, digest_only, deadline_ms }
    }

    fn explained(&mut self, reason: ReplicaRefusal) -> PeerMessage {
        let replica_report = Box::new(Testimony {
            node: node_id(self.dice.below(NODES) as usize),
            now_ms: self.now.wall_ms,
            up_ms: 9,
            remembers_ms: 9,
            layout: LayoutLabel { lineage: 1, version: 1, hash: LayoutHash([0; 32]) },
            refilling: self.dice.one_in(2),
            owned: KeptCopy::Absent,
            hinted: KeptCopy::Absent,
            leaf: None,
            peers: Vec::new(),
            events: Vec::new(),
        });
        let refused = PeerMessage::NotExplained { reason };
        self.dice.pick(&[PeerMessage::Explained { replica_report }, refused])
    }

    fn inspection(&mut self, space: Space) -> Inspection {
        let record = Record::new(self.record().in_space(space), self.set());
        let kinds = [Inspected::Absent, Inspected::Damaged, Inspected::Record(record.into())];
        Inspection {
            space,
            found: self.dice.pick(&kinds),
            sequence: Some(5),
            is_synced: self.dice.one_in(2),
            was_in_memory: true,
            location: None,
            is_indexed: false,
            held_ms: None,
        }
    }

    /// Lets the store answer its oldest request, or make something durable.
    fn answer_of_the_store(&mut self) {
        if self.dice.one_in(2)
            && let Some(token) = self.unsynced.pop_front()
        {
            return self.handle(Input::Store(StoreEvent::Durable { token }));
        }
        if !self.is_ending && self.dice.one_in(30) {
            let run = Run(self.dice.below(9));
            return self.handle(Input::Store(StoreEvent::Rebuilding { run }));
        }
        let Some(request) = self.store.pop_front() else { return };
        let token = request.token();
        if self.dice.one_in(8) {
            let reason = self.dice.pick(&[StoreRefusal::Closing, StoreRefusal::DiskFull]);
            return self.handle(Input::Store(StoreEvent::Refused { token, reason }));
        }
        self.answer_request(request);
    }

    fn answer_request(&mut self, request: StoreRequest) {
        let (token, rebuilding) = (request.token(), self.dice.one_in(6));
        let event = match request {
            StoreRequest::Write { write, .. } => {
                self.unsynced.push_back(token);
                self.applied(token, write)
            }
            StoreRequest::Read { .. } | StoreRequest::ReadHead { .. } => {
                let result = self.read();
                StoreEvent::Read { token, result, synced: self.dice.one_in(2), rebuilding }
            }
            StoreRequest::Digest { .. } => {
                let result = self.read().map(|set| set.map(|set| set.digest()));
                StoreEvent::Digest { token, result, synced: self.dice.one_in(2), rebuilding }
            }
            StoreRequest::Inspect { key, .. } => self.inspected(token, key.space, rebuilding),
            StoreRequest::Scan { .. } => {
                let result =
                    self.dice.pick(&[Ok(ScanPage::default()), Err(ReadError::IndexDamaged)]);
                StoreEvent::Scanned { token, result, rebuilding }
            }
            StoreRequest::Roots { partitions, .. } => {
                let roots = partitions.iter().map(|_| self.sum()).collect();
                StoreEvent::Roots { token, roots: self.dice.pick(&[Some(roots), None]) }
            }
            StoreRequest::Leaves { .. } => {
                let leaves = Box::new([(); LEAVES].map(|()| self.sum()));
                StoreEvent::Leaves { token, leaves: self.dice.pick(&[Some(leaves), None]) }
            }
            StoreRequest::Contents { .. } => {
                let page = self.contents();
                let result = self.dice.pick(&[Ok(page), Err(ReadError::IndexDamaged)]);
                StoreEvent::Contents { token, result }
            }
            StoreRequest::EndHint { .. } => return self.unsynced.push_back(token),
            StoreRequest::Hints { .. } => self.hints(token),
            StoreRequest::Records { .. } => StoreEvent::Records { token, result: self.records() },
            StoreRequest::Log { .. } => StoreEvent::Log { token, page: Default::default() },
            StoreRequest::EndRebuilding { .. } => {
                StoreEvent::Rebuilt { token, is_over: self.dice.one_in(2) }
            }
            StoreRequest::Collect { .. } => return self.unsynced.push_back(token),
            StoreRequest::Tombstones { .. } => self.tombstones(token),
            StoreRequest::HintTargets { .. } => self.held_for(token),
            StoreRequest::AllHints { .. }
            | StoreRequest::Release { .. }
            | StoreRequest::Sync { .. }
            | StoreRequest::Recent { .. }
            | StoreRequest::Usage { .. }
            | StoreRequest::BeginRebuilding { .. } => {
                StoreEvent::Refused { token, reason: StoreRefusal::Closing }
            }
            StoreRequest::Scrub { .. } | StoreRequest::Remove { .. } => {
                unreachable!("an engine asks for neither")
            }
        };
        self.handle(Input::Store(event));
    }

    fn read(&mut self) -> Result<Option<EncodedSet>, ReadError> {
        let held = Ok(Some(self.set()));
        self.dice.pick(&[held, Ok(None), Err(ReadError::Damaged)])
    }

    fn inspected(&mut self, token: Token, space: Space, rebuilding: bool) -> StoreEvent {
        StoreEvent::Inspected { token, inspection: Box::new(self.inspection(space)), rebuilding }
    }

    fn hints(&mut self, token: Token) -> StoreEvent {
        let (some, more) = (self.dice.below(3) as usize, self.dice.one_in(2));
        let keys = match self.is_ending {
            true => Vec::new(),
            false => vec![self.record().in_space(Space::Hinted); some],
        };
        let more = more && !keys.is_empty();
        let unread = !self.is_ending && self.dice.one_in(4);
        StoreEvent::Hints { token, keys, more, unread }
    }

    fn records(&mut self) -> Result<RecordsPage, ReadError> {
        let key = self.record();
        match self.dice.below(4) {
            0 => Err(ReadError::Unreadable),
            1 => Ok(RecordsPage::default()),
            _ => {
                let through = Some((key.bucket.clone(), key.key.clone()));
                let set = self.set();
                let digests =
                    vec![RecordDigest { key: key.clone(), digest: set.digest(), bytes: 1 }];
                Ok(RecordsPage {
                    records: vec![(key, set)],
                    digests,
                    through,
                    ..RecordsPage::default()
                })
            }
        }
    }

    fn held_for(&mut self, token: Token) -> StoreEvent {
        let (holds, targets) = (self.dice.one_in(4), Vec::new());
        StoreEvent::HintTargets { token, holds, targets }
    }

    fn tombstones(&mut self, token: Token) -> StoreEvent {
        let page = TombstonePage { keys: vec![self.record()], ..TombstonePage::default() };
        let result = self.dice.pick(&[Ok(page.clone()), Ok(page), Err(ReadError::IndexDamaged)]);
        StoreEvent::Tombstones { token, result }
    }

    fn applied(&mut self, token: Token, write: StoreWrite) -> StoreEvent {
        let held = self.set();
        match write {
            StoreWrite::Vote { set, .. } => {
                let set = set.map_or(held.clone(), |set| EncodedSet::new(&held.merge(&set)));
                let abstains = self.dice.one_in(4);
                StoreEvent::Voted { token, set, decision: None, abstains, in_doubt: abstains }
            }
            StoreWrite::Merge { set }
            | StoreWrite::Copy { set }
            | StoreWrite::Rewrite { set }
            | StoreWrite::Supersede { set, .. }
            | StoreWrite::Heal { set } => {
                let set = EncodedSet::new(&held.merge(&set));
                StoreEvent::Applied { token, set, minted: None, changed: true }
            }
            StoreWrite::Update { operation, change, .. } if knows(&held, operation, &change) => {
                StoreEvent::Applied { token, set: held, minted: None, changed: false }
            }
            StoreWrite::Update { replaces, change, operation, about, .. } => {
                let actor = if matches!(change, Change::Begin { .. }) { 10 } else { 9 };
                match held.mint_about(Actor(actor), replaces, change, operation, about) {
                    Ok(minted) => {
                        let set = EncodedSet::new(&minted.set);
                        let minted = Some(MintedDot {
                            dot: minted.dot,
                            replaced: minted.replaced,
                            base: None,
                        });
                        StoreEvent::Applied { token, set, minted, changed: true }
                    }
                    Err(refusal) => {
                        self.unsynced.pop_back();
                        let reason = match refusal {
                            MintRefusal::Operation(refusal) => StoreRefusal::Operation(refusal),
                            MintRefusal::TooManySiblings => StoreRefusal::TooManySiblings,
                            MintRefusal::NothingToDelete => StoreRefusal::NothingToDelete,
                            MintRefusal::NoSuchUpload => StoreRefusal::NoSuchUpload,
                            MintRefusal::TooManyUploads => StoreRefusal::TooManyUploads,
                        };
                        StoreEvent::Refused { token, reason }
                    }
                }
            }
        }
    }

    /// Takes all peers down, drains the store and lets all timers expire. Then checks that no request or machine is left.
    fn end(&mut self) {
        for node in (1..NODES as usize).map(node_id) {
            self.handle(Input::PeerDown { node });
        }
        self.is_ending = true;
        self.handle(Input::TaskPaused { kind: TaskKind::Reclaims, paused: true });
        // Unacknowledged deliveries time out within a few iterations.
        for _ in 0..20 {
            while !self.store.is_empty() || !self.unsynced.is_empty() {
                self.answer_of_the_store();
            }
            self.now = Now { mono_ns: self.now.after_ms(120_000), wall_ms: self.now.wall_ms };
            self.handle(Input::Tick);
        }
        assert_eq!(self.answered.len() as u64, self.requests, "every request is answered");
        let stats = self.engine.stats();
        let left = (stats.requests, stats.replica_tasks, stats.deliveries);
        assert_eq!(left, (0, 0, 0), "nothing is left behind");
        assert_eq!(self.engine.next_deadline(), None);
    }
}

/// Whether a store would recognise the update as a retry.
fn knows(set: &VersionSet, operation: OperationId, change: &Change) -> bool {
    let is_mergeable = matches!(change, Change::Operation(_));
    set.find_operation(operation).is_some()
        || (is_mergeable && mergeable::remembering(set, operation).is_some())
}

fn is_question(message: &PeerMessage) -> bool {
    matches!(
        message,
        PeerMessage::Replicate { .. }
            | PeerMessage::Fetch { .. }
            | PeerMessage::Hold { .. }
            | PeerMessage::Deliver { .. }
            | PeerMessage::Forward { .. }
            | PeerMessage::AskClock
            | PeerMessage::Explain { .. }
            | PeerMessage::Ask { .. }
            | PeerMessage::Collect { .. }
            | PeerMessage::Scan { .. }
    )
}

/// The result of one run.
#[derive(PartialEq, Eq, Debug)]
struct Ran {
    requests: u64,
    is_poisoned: bool,
    effects: blake3::Hash,
}

fn run(seed: u64) -> Ran {
    let _seed = Seed(seed);
    let mut world = World::new(seed);
    for _ in 0..INPUTS {
        world.step();
    }
    world.end();
    let (requests, is_poisoned) = (world.requests, world.is_poisoned);
    Ran { requests, is_poisoned, effects: world.effects.finalize() }
}

#[test]
fn every_client_is_answered_once_whatever_happens() {
    let ran: Vec<Ran> = (0..SEEDS).map(run).collect();
    assert!(ran.iter().any(|ran| ran.is_poisoned), "some stores must fail");
    assert!(ran.iter().any(|ran| !ran.is_poisoned && ran.requests > 50), "and some must not");
}

#[test]
fn the_same_inputs_have_the_same_effects() {
    for seed in 0..10 {
        assert_eq!(run(seed), run(seed), "seed {seed}");
    }
}
