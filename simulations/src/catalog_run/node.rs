//! A node of a catalog run: startup, inputs, effects and crashes. Only syncs take time; the store's other jobs complete at once.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::catalog::{Catalog, Gossiped, TokenTable, Update};
use kvorum_node::engine::planted::Planted;
use kvorum_node::engine::{
    ClusterView, Effect, Engine, EngineOptions, Input, MemberView, Now, Shrink,
};
use kvorum_node::epoch::{Epoch, EpochFileState, Kept, StoreIds};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::ContextKeys;
use kvorum_protocol::codec::{decode, encode};
use kvorum_protocol::message::Features;
use kvorum_ring::{
    ClassId, Layout, LayoutInput, Member, NodeId, PartitionCount, PartitionId, ReplicationClass,
    Weight, Zone,
};
use kvorum_store::memory_index::{IndexDamage, MemoryDisk, MemoryIndex};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{CommitJob, Job, Opened, ShardOptions, StoreEvent};

use super::gossip::Metadata;
use super::startup::{self, Startup};
use super::{CatalogRun, Event, Local};
use crate::checkers::{p10_epochs, p19_liveness};
use crate::limits;
use crate::plan::{CatalogMoment, CatalogPlan, Plan};
use crate::streams::{Purpose, Stream};

/// Wall-clock time at the start of the run, in milliseconds since 1970.
pub(super) const WALL_START_MS: u64 = 1_750_000_000_000;

/// One node, up or down.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) options: EngineOptions,
    store_options: ShardOptions,
    files: SimFiles,
    index: MemoryDisk,
    /// Its durable epoch file.
    pub(super) kept: Option<Arc<Kept>>,
    /// The id of the store in use, and of the one that was in use when the epoch file was written.
    store_id: u128,
    kept_for: u128,
    /// The id under which it voted before it lost its votes or its records. Cleared once it has saved another.
    pub(super) voided_id: Option<u128>,
    /// Its cluster metadata shows that it has had an epoch file, if only for a vote.
    has_had_file: bool,
    /// Its cluster metadata shows that it has had an epoch above 0.
    pub(super) has_had_epoch: bool,
    pub(super) metadata: Metadata,
    /// Every change of the catalog that it has durably accepted.
    pub(super) accepted: Vec<Update>,
    run: u32,
    /// Its directory shows that it has had a store.
    has_started: bool,
    /// Its log shows that it has had a catalog, or the buckets of an earlier release.
    has_had_catalog: bool,
    pub(super) process: Option<Process>,
    /// It has left the cluster, or is lost.
    pub(super) is_off: bool,
    /// No write of its epoch file completes before this.
    pub(super) stalled_until_ns: u64,
    /// The error of its wall clock.
    pub(super) clock_ahead_ms: i64,
    latency: Stream,
}

pub(super) struct Process {
    pub(super) engine: Engine,
    pub(super) startup: Startup,
    pub(super) store: Opened<SimFiles, MemoryIndex>,
    commits: VecDeque<CommitJob>,
    /// When the last of those commits completes.
    committed_ns: u64,
    /// The epoch file that is being written.
    saving: Option<Arc<Kept>>,
    tick_ns: Option<u64>,
    /// The catalogs that peers have announced to it, in ascending order, each with the time of its arrival.
    pub(super) announced: Vec<(u64, Arc<Catalog>)>,
    /// When it last asked a peer for the position of its catalog.
    pub(super) asked_position_ns: Option<u64>,
    /// For each peer that it considers up, the number of their connection.
    pub(super) peers: Vec<Option<u32>>,
}

/// The first view and the nodes of a plan.
pub(super) fn cluster(whole: &Plan, plan: &CatalogPlan) -> (ClusterView, Vec<Node>) {
    let mut ids: Vec<NodeId> = (1..=plan.nodes()).map(|it| NodeId(u128::from(it) << 64)).collect();
    let input = LayoutInput {
        lineage: 1,
        version: 1,
        partitions: PartitionCount::new(plan.partitions.into()).expect("the plan is valid"),
        classes: vec![ReplicationClass::default()],
        members: ids[..plan.members.into()].iter().map(|id| Member::new(*id)).collect(),
    };
    let layout = Arc::new(Layout::plan(input, None).expect("the plan is valid"));
    let view = ClusterView {
        cluster_name: "simulated".to_owned(),
        members: ids.iter().map(|id| member_view(*id)).collect(),
        gone: Vec::new(),
        epoch: Arc::new(Epoch::first(layout)),
        catalog: None,
        gossiped: Gossiped::No,
        buckets: Arc::default(),
        tokens: TokenTable::default(),
        context_keys: ContextKeys { current: [7; 32], previous: None },
    };
    let first = view.layout().preference(ClassId::default(), PartitionId(0)).expect("it exists");
    ids.sort_by_key(|id| first.nodes().position(|node| node == *id).unwrap_or(usize::MAX));
    let node = |(id, number): (&NodeId, u64)| Node {
        id: *id,
        options: engine_options(whole, plan),
        store_options: store_options(whole),
        files: SimFiles::new(),
        index: MemoryDisk::new(),
        kept: None,
        store_id: 0,
        kept_for: 0,
        voided_id: None,
        has_had_file: false,
        has_had_epoch: false,
        metadata: Metadata::first(plan.upgraded, number == 0),
        accepted: Vec::new(),
        run: 0,
        has_started: false,
        has_had_catalog: false,
        process: None,
        is_off: false,
        stalled_until_ns: 0,
        clock_ahead_ms: 0,
        latency: Stream::new(whole.seed, Purpose::KeepLatency, number),
    };
    let nodes = ids.iter().zip(0..).map(node).collect();
    (view, nodes)
}

fn member_view(id: NodeId) -> MemberView {
    MemberView {
        id,
        name: id.to_string(),
        zone: Zone::default(),
        weight: Weight::default(),
        features: Features::KNOWN,
        peer_addr: String::new(),
        client_addr: String::new(),
        admin_addr: String::new(),
    }
}

fn engine_options(whole: &Plan, plan: &CatalogPlan) -> EngineOptions {
    let every_ms = plan.repair_every_ms.into();
    EngineOptions {
        shrink: Shrink(plan.shrink),
        exchange_every_ms: every_ms,
        gc_every_ms: every_ms,
        gc_rest_ms: every_ms,
        missed_keys_bytes: if every_ms > 0 { 1 << 20 } else { 0 },
        ask_clock_every_ms: plan.ask_clock_every_ms.into(),
        usage_every_ms: if plan.has_usage() { 200 } else { 0 },
        planted: whole.planted.as_deref().and_then(Planted::named),
        ..EngineOptions::default()
    }
}

fn store_options(whole: &Plan) -> ShardOptions {
    let planted = whole.planted.as_deref().and_then(kvorum_store::Planted::named);
    ShardOptions { planted, ..ShardOptions::small() }
}

impl Node {
    /// Replaces its whole directory. The node must be down.
    pub(super) fn wipe(&mut self) {
        self.lose_log();
        self.lose_directory();
    }

    /// Replaces its store. The node must be down.
    pub(super) fn lose_log(&mut self) {
        (self.files, self.index) = (SimFiles::new(), MemoryDisk::new());
        self.has_had_catalog = false;
        self.void_votes();
    }

    /// Replaces everything but its store. The node must be down.
    pub(super) fn lose_directory(&mut self) {
        self.lose_epoch_file();
        self.metadata = Metadata::default();
        (self.has_started, self.has_had_file, self.has_had_epoch) = (false, false, false);
    }

    /// The node must be down.
    pub(super) fn lose_epoch_file(&mut self) {
        self.void_votes();
        self.kept = None;
    }

    fn void_votes(&mut self) {
        self.voided_id = self.kept.as_ref().map(|kept| kept.store).or(self.voided_id);
        self.accepted.clear();
    }

    fn find_epoch_file(&self) -> EpochFileState {
        match &self.kept {
            Some(kept) => {
                EpochFileState::Kept { store: self.kept_for, kept: Box::new(Kept::clone(kept)) }
            }
            None if self.has_had_file || self.has_had_catalog && !self.has_started => {
                EpochFileState::Lost
            }
            None => EpochFileState::Nothing,
        }
    }

    fn open_store(&self, seed: u64) -> Opened<SimFiles, MemoryIndex> {
        let options = ShardOptions { expects_existing: self.has_started, ..self.store_options };
        kvorum_store::open(Arc::new(self.files.clone()), self.index.clone(), options, seed)
            .expect("the store opens")
    }

    fn note_saved(&mut self, kept: Arc<Kept>) {
        let accepted = kept.vote.accepted.as_ref().and_then(|accepted| accepted.catalog.as_ref());
        if accepted != self.accepted.last() {
            self.accepted.extend(accepted.cloned());
        }
        self.has_had_catalog |= kept.catalog.is_some();
        self.has_had_file = true;
        self.has_had_epoch |= kept.epoch.number > 0;
        (self.kept, self.kept_for, self.voided_id) = (Some(kept), self.store_id, None);
    }
}

impl CatalogRun<'_> {
    pub(super) fn node(&mut self, number: u16) -> &mut Node {
        &mut self.nodes[usize::from(number)]
    }

    pub(super) fn process(&mut self, number: u16) -> Option<&mut Process> {
        self.node(number).process.as_mut()
    }

    /// The cluster as a node sees it, if the node is up.
    pub(super) fn view_of(&self, number: u16) -> Option<Arc<ClusterView>> {
        Some(self.nodes[usize::from(number)].process.as_ref()?.engine.view().clone())
    }

    pub(super) fn number_of(&self, id: NodeId) -> u16 {
        self.nodes.iter().position(|node| node.id == id).expect("a node of the plan") as u16
    }

    /// The time by a correct clock, which all clients have.
    pub(super) const fn true_time_us(&self) -> u64 {
        WALL_START_MS * 1_000 + self.now_ns() / 1_000
    }

    /// The time by a node's clocks.
    pub(super) fn now_at(&self, number: u16) -> Now {
        let ahead_ms = self.nodes[usize::from(number)].clock_ahead_ms;
        let wall_ms = (self.true_time_us() / 1_000).saturating_add_signed(ahead_ms);
        Now { mono_ns: self.now_ns(), wall_ms }
    }

    /// Starts all nodes. They know each other's store ids, as they would from the cluster metadata.
    pub(super) fn start_cluster(&mut self) {
        let open = |(node, number): (&Node, u64)| node.open_store(self.stream(number).word());
        let stores: Vec<_> = self.nodes.iter().zip(0..).map(open).collect();
        let ids = self.nodes.iter().zip(&stores).map(|(node, it)| (node.id, it.shard.store_id()));
        Arc::make_mut(&mut self.first_view.epoch).stores = ids.collect();
        for (store, number) in stores.into_iter().zip(0..) {
            self.start_with(number, store);
        }
    }

    pub(super) fn start(&mut self, number: u16) {
        let seed = self.stream(number.into()).word();
        let node = self.node(number);
        if node.process.is_none() && !node.is_off {
            let store = node.open_store(seed);
            self.start_with(number, store);
        }
    }

    fn start_with(&mut self, number: u16, store: Opened<SimFiles, MemoryIndex>) {
        let seed = self.stream(number.into()).word().rotate_left(32);
        let peers = vec![None; self.nodes.len()];
        let kept = self.resume_epoch(number, store.shard.store_id(), seed);
        let (epoch, catalog) = (kept.epoch.clone(), kept.catalog.clone());
        let view = self.gossiped_view(number, &epoch);
        let node = self.node(number);
        node.run += 1;
        node.has_started = true;
        node.has_had_catalog |= view.uses_gossip();
        let saved = node.metadata.saved_stores.clone();
        let startup = Startup::new(node.id, saved, node.options.planted);
        let engine = Engine::new(node.id, node.options, seed, view)
            .resume(kept)
            .with_earlier_catalog(node.has_had_catalog);
        let commits = VecDeque::new();
        node.process = Some(Process {
            engine,
            startup,
            store,
            commits,
            committed_ns: 0,
            saving: None,
            tick_ns: None,
            announced: Vec::new(),
            asked_position_ns: None,
            peers,
        });
        self.log(Some(number), || "starts".to_owned());
        catalog.inspect(|catalog| self.adopt_catalog(number, catalog));
        self.adopt_epoch(number, &epoch);
        self.feed(number, Input::Tick);
        self.tick_startup(number);
        self.schedule_local(number, self.now_ns() + startup::WAIT_NS, Local::Waited);
        self.notice(number);
    }

    /// The epoch state with which a node starts.
    fn resume_epoch(&mut self, number: u16, store_id: u128, seed: u64) -> Kept {
        // A new directory does not know that the cluster has `consensus` buckets.
        let consensus = self.node(number).metadata.is_upgraded.then_some(0);
        let first_epoch = Arc::new(Epoch { consensus, ..Epoch::clone(&self.first_view.epoch) });
        let node = self.node(number);
        node.store_id = store_id;
        let found = node.find_epoch_file();
        let epoch = found.epoch().cloned().unwrap_or(first_epoch);
        let ids = StoreIds { in_use: store_id, unused: seed.into() };
        let kept = found.resume(ids, epoch, None, node.options.planted);
        let checked = p10_epochs::check_voter_id(kept.store, node.voided_id);
        self.report(checked, Some(number));
        if seed.is_multiple_of(2) {
            // The epoch file has just got a new snapshot, so it lists no recent edits.
            return decode(encode(&kept)).expect("the state can be decoded");
        }
        kept
    }

    /// Cuts a node's power.
    pub(super) fn crash(&mut self, number: u16) {
        let (seed, now_ns) = (self.stream(number.into()).word(), self.now_ns());
        let node = self.node(number);
        let Some(process) = node.process.take() else { return };
        node.files = node.files.crash(seed);
        node.index.crash(IndexDamage::Unflushed, seed);
        if let Some(kept) = process.saving.filter(|_| seed.is_multiple_of(2)) {
            node.note_saved(kept);
        }
        self.log(Some(number), || "dies".to_owned());
        self.network.process_died(now_ns, number);
        let lost = self.requests.iter().filter(|(_, open)| open.node == number);
        for request_id in lost.map(|(id, _)| *id).collect::<Vec<u64>>() {
            self.respond(request_id, None);
        }
        self.notice(number);
    }

    pub(super) fn handle_local(&mut self, number: u16, run: u32, what: &Local) {
        let now = self.now_at(number);
        let node = self.node(number);
        let Some(process) = node.process.as_mut().filter(|_| node.run == run) else { return };
        match *what {
            Local::Tick if process.tick_ns == Some(now.mono_ns) => {
                process.tick_ns = None;
                process.store.shard.tick(now);
                self.feed(number, Input::Tick);
            }
            Local::Committed => {
                let job = process.commits.pop_front().expect("a commit was scheduled");
                let done = process.store.committer.run(job);
                process.store.shard.complete(now, done);
                self.pump(number);
            }
            Local::Saved if now.mono_ns < node.stalled_until_ns => {
                let until_ns = node.stalled_until_ns;
                self.schedule_local(number, until_ns, Local::Saved);
            }
            Local::Saved => {
                let kept = process.saving.take().expect("a write was scheduled");
                let before = node.kept.as_ref().and_then(|before| before.vote.accepted.as_ref());
                let has_accepted = kept.vote.accepted.as_ref().is_some_and(|it| Some(it) != before);
                node.note_saved(kept);
                if has_accepted {
                    self.fire_triggers(CatalogMoment::Accepted, number);
                }
                self.feed(number, Input::Kept);
            }
            Local::FragmentsMoved(since) if since == process.engine.epoch().since => {
                self.feed(number, Input::Fragments { since, to_move: 0, held: 0 });
            }
            Local::Waited => self.tick_startup(number),
            Local::Tick | Local::FragmentsMoved(_) => {}
        }
    }

    pub(super) fn schedule_local(&mut self, node: u16, at_ns: u64, what: Local) {
        let run = self.node(node).run;
        self.at_ns(at_ns, Event::Local { node, run, what });
    }

    /// Gives an engine one input and executes the effects.
    pub(super) fn feed(&mut self, number: u16, input: Input) {
        self.give(number, input);
        self.pump(number);
    }

    /// Gives an engine one input, and leaves the effects to the caller's `pump`.
    pub(super) fn give(&mut self, number: u16, input: Input) {
        let now = self.now_at(number);
        if let Some(process) = self.process(number) {
            process.engine.handle(now, input);
        }
    }

    /// Executes all effects, store events and jobs of a node, and schedules its next tick.
    pub(super) fn pump(&mut self, number: u16) {
        for step in 0.. {
            let checked = p19_liveness::check_turn(step, limits::MAX_STEPS_OF_A_TURN);
            if checked.is_err() {
                return self.report(checked, Some(number));
            }
            let Some(process) = self.process(number) else { return };
            if let Some(effect) = process.engine.poll_effect() {
                self.carry_out(number, effect);
            } else if let Some(event) = process.store.shard.poll_event() {
                self.receive_store(number, event);
            } else if let Some(job) = process.store.shard.poll_job() {
                self.begin_job(number, job);
            } else if !self.advance_startup(number) {
                break;
            }
        }
        let now_ns = self.now_ns();
        let Some(process) = self.process(number) else { return };
        let deadlines = [process.engine.next_deadline(), process.store.shard.next_deadline()];
        let Some(next_ns) = deadlines.into_iter().flatten().min() else { return };
        let next_ns = next_ns.max(now_ns);
        if process.tick_ns.is_none_or(|tick_ns| next_ns < tick_ns) {
            process.tick_ns = Some(next_ns);
            self.schedule_local(number, next_ns, Local::Tick);
        }
    }

    fn carry_out(&mut self, number: u16, effect: Effect) {
        if let Effect::Store(request) = &effect {
            let checked = self.check_archiving(number, request);
            self.report(checked, Some(number));
        }
        let now = self.now_at(number);
        let process = self.process(number).expect("the node has an effect");
        match effect {
            Effect::Reply { request_id, response, .. } => self.respond(request_id, Some(response)),
            Effect::Send { to, frame } => self.send(number, self.number_of(to), &frame),
            Effect::Store(request) => process.store.shard.submit(now, request),
            Effect::KeepUp(upkeep) => process.store.shard.keep_up(now, upkeep),
            Effect::Keep(kept) => {
                let earlier = process.saving.replace(kept);
                assert!(earlier.is_none(), "an engine writes one epoch file at a time");
                let saved_ns = now.mono_ns + self.sync_ns(number);
                self.schedule_local(number, saved_ns, Local::Saved);
            }
            Effect::Adopted(epoch) => self.adopt_epoch(number, &epoch),
            Effect::Catalog(catalog) => self.adopt_catalog(number, &catalog),
            Effect::UploadVerdict { number: lookup, verdict } => {
                self.report(self.check_verdict(lookup, &verdict), Some(number));
            }
            Effect::FullySynced(_) => {}
        }
    }

    fn sync_ns(&mut self, number: u16) -> u64 {
        let mean_ns = u64::from(self.plan.sync_us) * 1_000;
        self.node(number).latency.exponential(5_000, mean_ns)
    }

    fn receive_store(&mut self, number: u16, event: StoreEvent) {
        if let StoreEvent::Applied { set, .. } | StoreEvent::Voted { set, .. } = &event {
            let checked = self.check_archived(number, set);
            self.report(checked, Some(number));
            for (write, settings) in self.keys.note_values(set.set()) {
                self.report(self.check_coordinator(number, write, settings), Some(number));
                self.fire_triggers(CatalogMoment::Written, number);
            }
        }
        if !self.ending.takes(&event) {
            self.give(number, Input::Store(event));
        }
    }

    fn begin_job(&mut self, number: u16, job: Job) {
        let (now, sync_ns) = (self.now_at(number), self.sync_ns(number));
        let process = self.process(number).expect("the node has a job");
        let done = match job {
            Job::Commit(job) => {
                process.commits.push_back(job);
                process.committed_ns = process.committed_ns.max(now.mono_ns) + sync_ns;
                let committed_ns = process.committed_ns;
                return self.schedule_local(number, committed_ns, Local::Committed);
            }
            Job::Read(job) => process.store.reader.run(job),
            Job::Index(job) => process.store.indexer.run(job),
            Job::Compact(job) => process.store.compactor.run(job),
        };
        process.store.shard.complete(now, done);
    }

    fn send(&mut self, from: u16, to: u16, frame: &PeerFrame) {
        if matches!(frame.message, PeerMessage::Propose { .. }) && self.knows_closed_bucket(from) {
            self.fire_triggers(CatalogMoment::Removing, from);
        }
        self.log(Some(from), || {
            let text: String = format!("{:?}", frame.message).chars().take(200).collect();
            format!(
                "to node {to}, epoch {}, revision {}: {text}",
                frame.epoch, frame.catalog.revision
            )
        });
        let now_ns = self.now_ns();
        if let (PeerMessage::AskPosition, Some(process)) = (&frame.message, self.process(from)) {
            process.asked_position_ns = Some(now_ns);
        }
        let checked = self.check_paxos(from, frame);
        self.report(checked, Some(from));
        let frame = encode(frame);
        self.trace.hash.bytes(&frame);
        for arrival in self.network.send(self.schedule.now_ns(), from, to).into_iter().flatten() {
            let (connection, frame) = (arrival.connection, frame.clone());
            self.at_ns(arrival.at_ns, Event::Message { from, to, connection, frame });
        }
    }

    pub(super) fn deliver(&mut self, from: u16, to: u16, connection: u32, frame: Bytes) {
        if self.network.delivers(self.schedule.now_ns(), from, to, connection) {
            let frame: PeerFrame = decode(frame).expect("a peer message can be decoded");
            if let Some(process) = self.process(to) {
                process.startup.config_check.note_stamp(frame.epoch, frame.catalog.revision);
            }
            let from = self.node(from).id;
            self.note_announcement(to, from, &frame);
            self.feed(to, Input::Peer { from, frame });
            self.report(self.check_stalled_tokens(to), Some(to));
        }
    }
}
