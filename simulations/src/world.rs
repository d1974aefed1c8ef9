//! The simulated cluster and its event loop.
//!
//! `World` owns the schedule, the nodes with their disks, the network, the clients and the oracle. It handles one event at a time and stops
//! at the first violation. Its methods are grouped by job:
//!
//! - `machines`: the servers, which run production code on a model of the runtime;
//! - `actors`: the clients, operators and faults that act on the servers;
//! - `checks`: the code that observes both, updates the oracle and calls the property checkers.
//!
//! The trace hash covers time, node, input bytes and effect bytes. A peer message is hashed when it is sent, and that hash represents it
//! when it arrives.

mod actors;
mod checks;
mod machines;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::catalog::Gossiped;
use kvorum_node::engine::{ClusterView, Input, MemberView};
use kvorum_node::epoch::Epoch;
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::codec::{Wire, Writer};
use kvorum_protocol::message::{Features, Request, Response};
use kvorum_protocol::{BucketName, BucketSettings, ContextKeys, Key, MergeRule, RecordKey};
use kvorum_ring::{
    ClassId, KeyHash, Layout, LayoutInput, Member, NodeId, PartitionCount, PartitionId, Preference,
    ReplicationClass, Weight, Zone,
};
use kvorum_store::{StoreEvent, StoreRequest, StoreWrite};

use crate::bits::Bits;
use crate::checkers::p19_liveness;
use crate::fragments::Fragments;
use crate::history::History;
use crate::holders::Holders;
use crate::limits;
use crate::network::Network;
use crate::oracle::KeyOracle;
use crate::plan::{Action, Plan, PlanError, Rule, Topology, Trigger};
use crate::reached::Reached;
use crate::scenario::Record;
use crate::schedule::Schedule;
use crate::trace::{Trace, TraceHash, TraceLine};
use crate::violation::{Property, Violation};
pub(crate) use actors::clients::CLIENT_DELAY_NS;
use actors::clients::{Client, Running};
use actors::fault_budget::FaultBudget;
use actors::operators::{OperatorTask, Question};
use actors::transfers::Transfers;
use checks::expiries::Clocks;
use checks::explanations::Explanations;
use checks::finish::Phase;
use checks::fragment_upkeep::Live;
use checks::replies::Reply;
use checks::responses::Told;
use checks::sources::Owed;
use checks::transitions::Transitions;
use checks::watch::WatchChecks;
use machines::detectors::{Absence, PeerViews};
use machines::epochs::Epochs;
use machines::node::{Node, PlannedDeath};
use machines::timing::Hardware;

/// A message between nodes in transit, as a value or as bytes.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    Whole(PeerFrame),
    Encoded(Bytes),
}

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    /// The plan event with this index is due.
    Plan(usize),
    /// A message reaches a node. `digest` is the hash of its bytes, taken when it was sent.
    Message { from: u16, to: u16, connection: u32, digest: u64, packet: Packet },
    /// Like `Message`, on the connection for fragments.
    Fragment { from: u16, to: u16, connection: u32, digest: u64, frame: Bytes },
    /// A disk worker has finished a fragment job.
    FragmentJob { node: u16, run: u32, job: u64 },
    /// A timer of a node's bulk machine fires.
    BulkTick { node: u16, run: u32 },
    /// A bulk machine receives the cluster view that was withheld from it.
    ShowView { node: u16 },
    /// An operator who replaces disks asks for the status.
    AskStatus(checks::redundancy::Replacement),
    /// A request of a transfer reaches a node.
    Ask { node: u16, request_id: u64, request: Request },
    /// An answer reaches the client of a transfer.
    Answer { slot: u32, request: u32, response: Response },
    /// A request of a transfer times out.
    TransferTimeout { slot: u32, request: u32 },
    /// A worker of a node has finished a job.
    Job { node: u16, run: u32, job: u64 },
    /// A timer of a node's engine or store fires.
    Tick { node: u16, run: u32 },
    /// A client's request reaches a node.
    Request { node: u16, attempt: Attempt, request: Request },
    /// An answer reaches its client.
    Response { attempt: Attempt, response: Response },
    /// A client notices that the connection of its request is gone, or could not be made.
    Disconnected { attempt: Attempt, was_sent: bool },
    /// A client's hedge delay has passed, so it may also ask another node.
    Hedge { attempt: Attempt },
    /// An operation's deadline and its grace period have passed.
    GiveUp { attempt: Attempt },
    /// A failure detector checks a peer again.
    CheckPeer { observer: u16, target: u16 },
    /// A network fault has ended: every detector checks its peers again.
    CheckAllPeers,
    /// A node dies.
    Die { node: u16, run: u32, planned: PlannedDeath },
    /// A node starts.
    Start { node: u16 },
    /// A node resumes after a pause.
    Wake { node: u16 },
    /// A node's epoch file is durable.
    Kept { node: u16, run: u32 },
    /// A node that was removed from the cluster stops.
    SwitchOff { node: u16 },
    /// A node that was declared lost tries to start again.
    Return { node: u16 },
    /// The action of a trigger is due.
    Triggered(Box<Action>),
    /// An operator's request reaches its node.
    Order { question: Question, request: Request },
    /// An operator's request times out.
    OperatorTimeout { question: Question },
    /// The cleanup operator inspects the cluster, which has `seconds` left to become stable.
    Settle { seconds: u64 },
    /// A `why` request for a key is sent.
    Explain { key: u16 },
    /// An operator requests the next step of a partition's repair.
    RepairStep { task: usize, from: KeyHash },
    /// A step of the client that watches the bucket.
    Watcher(actors::watcher::WatcherEvent),
    /// All faults end.
    Heal,
    /// An anti-entropy interval of the final phases ends.
    Exchanged,
    /// A tombstone GC interval of the final phases ends.
    Collected,
    /// A fragment maintenance interval of the final phases ends.
    Maintained,
    /// A membership datagram reaches a node.
    Datagram { from: u16, to: u16, connection: u32, datagram: Bytes },
    /// A message about cluster metadata reaches a node.
    Metadata { from: u16, to: u16, connection: u32, message: Bytes },
    /// A timer of a node's membership machine fires.
    DetectorTick { node: u16, run: u32 },
    /// The time limit for gossip to detect a failure or return has passed.
    Absence(Absence),
    /// An event has finished waiting for its node's CPU.
    Turn(Box<Event>),
    /// A node's disk may have room again.
    Room { node: u16 },
    /// A timed plan samples the cluster's state.
    Look,
}

impl Event {
    /// Whether events of this kind recur for ever, so that no phase waits for them.
    const fn is_background(&self) -> bool {
        matches!(
            self,
            Self::Datagram { .. }
                | Self::Metadata { .. }
                | Self::DetectorTick { .. }
                | Self::BulkTick { .. }
        )
    }
}

/// One attempt of an operation: the operation's index in `World::running`, and the attempt's number from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Attempt {
    slot: u32,
    number: u8,
}

impl Attempt {
    const fn request_id(self) -> u64 {
        (self.slot as u64) << 8 | self.number as u64
    }
}

/// The result of a run.
#[derive(Debug)]
pub(crate) struct Verdict {
    pub violation: Option<Violation>,
    /// The hash over everything that happened.
    pub trace_hash: u64,
    pub events: u64,
    /// The virtual time at the end, in nanoseconds.
    pub end_ns: u64,
    /// The rare states that were reached.
    pub reached: Reached,
    /// Differences between owners that were explained correctly.
    pub explained: u64,
    /// For each tombstone that a tombstone GC round removed from an owner, the milliseconds since its delete.
    pub collected_ms: Vec<u64>,
    /// The trace's text, if it was asked for.
    pub lines: Vec<TraceLine>,
    /// The measurements of a timed plan.
    pub record: Record,
}

/// The cluster of a plan, with its clients and the oracle.
pub(crate) struct World {
    plan: Plan,
    schedule: Schedule<Event>,
    /// The number of scheduled events that no phase waits for.
    background: usize,
    /// Whether the membership machines have stopped.
    detectors_stopped: bool,
    /// Number and cause of the current event.
    current: (u64, u64),
    events: u64,
    /// Ticks in a row since the last event of another kind.
    idle_ticks: u64,
    phase: Phase,
    healed: bool,
    /// The current anti-entropy interval; 0 disables anti-entropy.
    exchange_every_ms: u64,
    /// Whether new tombstone GC rounds are paused.
    tombstone_gc_paused: bool,
    /// The background work of the bulk machines.
    background_work: machines::bulk::BackgroundWork,
    collected_ms: Vec<u64>,
    /// Digests of the owners' live versions, by node, partition and key, as last read.
    digests: BTreeMap<(u16, PartitionId), BTreeMap<u16, u128>>,
    network: Network,
    nodes: Vec<Node>,
    peer_views: PeerViews,
    /// The cluster view of the newest epoch that any node has adopted.
    view: Arc<ClusterView>,
    epochs: Epochs,
    operator_tasks: Vec<OperatorTask>,
    repairs: Vec<actors::repairs::RepairTask>,
    metadata: machines::metadata::Metadata,
    /// Triggers that have not fired yet.
    triggers: Vec<Trigger>,
    budget: FaultBudget,
    transitions: Transitions,
    bucket: BucketName,
    keys: Vec<Key>,
    /// The owners of each key in the serving layout of `view`, without removed nodes.
    owners: Vec<Vec<u16>>,
    clients: Vec<Client>,
    running: Vec<Running>,
    /// The number of unfinished operations in `running`.
    serving: usize,
    /// The operation whose request a node is handling now.
    arriving: Option<u32>,
    /// The best fetch reply that each engine machine has received, by node, token and replica.
    replies: BTreeMap<(u16, u64, u16), Reply>,
    history: History,
    oracle: Vec<KeyOracle>,
    holders: Holders,
    /// Take the place of the oracle and the holders in a `consensus` bucket.
    registers: actors::conditions::Registers,
    acceptors: checks::votes::Acceptors,
    ballots: checks::ballots::Ballots,
    offers: checks::offers::Offers,
    transfers: Transfers,
    fragments: Fragments,
    /// The versions that each node recovered at its last start, by node and key, even if they were never reported durable.
    recovered: BTreeMap<(u16, u16), Bits>,
    /// The parts of large values that owners held when their records were read last.
    live: Live,
    /// For each key, the versions that reached a node other than their minter.
    spread: Vec<Bits>,
    /// For each key, the writes that a quorum of owners acknowledged.
    acked_by_owners: Vec<Bits>,
    /// For each key, the writes that strict reads returned.
    told: Vec<Told>,
    /// The highest time that any node may have used before the last clock jump.
    latest_ms: u64,
    /// When a wall clock last jumped.
    jumped_ns: u64,
    clocks: Clocks,
    /// Records that nodes durably removed, by node and key.
    removed: BTreeSet<(u16, u16)>,
    explanations: Explanations,
    /// For each rebuilding node, the versions that it must get back.
    losses: BTreeMap<u16, Vec<Owed>>,
    /// For each node, the versions that it must stream in the latest layout change.
    copies: BTreeMap<u16, Vec<Owed>>,
    /// Whether a record was corrupted on its disk.
    has_rotted: bool,
    hardware: Hardware,
    watch: WatchChecks,
    watcher: Option<actors::watcher::Watcher>,
    trace: Trace,
    reached: Reached,
    violation: Option<Violation>,
    buffer: Vec<u8>,
}

impl World {
    /// Creates and starts the cluster of `plan`. `text` enables the readable trace.
    pub(crate) fn new(plan: Plan, text: bool) -> Result<Self, PlanError> {
        plan.validate()?;
        let view = view(&plan.topology, plan.spares, plan.rule, Some(&plan));
        let view = view.ok_or(PlanError::Topology)?;
        let mut world = Self::before_start(plan, Arc::new(view), text);
        for node in 0..world.plan.topology.nodes {
            world.note_clock(node);
            world.start(node);
        }
        if world.epochs.may_change {
            world.introduce_stores();
        }
        world.introduce_all();
        Ok(world)
    }

    fn before_start(plan: Plan, view: Arc<ClusterView>, text: bool) -> Self {
        let ids: Vec<NodeId> = view.members.iter().map(|member| member.id).collect();
        let keys: Vec<Key> = (0..plan.topology.keys).map(key).collect();
        let owners = keys.iter().map(|key| owners(&view, &bucket(), key, &ids)).collect();
        let nodes = ids.iter().zip(0..).map(|(id, number)| Node::new(&plan, *id, number)).collect();
        Self {
            schedule: Schedule::default(),
            background: 0,
            detectors_stopped: false,
            current: (0, 0),
            events: 0,
            idle_ticks: 0,
            phase: Phase::Faults,
            healed: false,
            exchange_every_ms: plan.exchange_every_ms,
            tombstone_gc_paused: false,
            background_work: machines::bulk::BackgroundWork::Usual,
            collected_ms: Vec::new(),
            digests: BTreeMap::new(),
            network: Network::new(plan.seed, plan.topology.nodes, &plan.network),
            nodes,
            peer_views: PeerViews::new(plan.seed, plan.topology.nodes, &plan.detector),
            epochs: Epochs::new(view.epoch.clone(), plan.has_operators()),
            operator_tasks: Vec::new(),
            repairs: Vec::new(),
            metadata: machines::metadata::Metadata::of(&plan),
            triggers: Vec::new(),
            budget: FaultBudget::default(),
            transitions: Transitions::default(),
            view,
            bucket: bucket(),
            owners,
            clients: (0..plan.topology.clients)
                .map(|number| Client::new(plan.seed, number, keys.len(), plan.sessions))
                .collect(),
            running: Vec::new(),
            serving: 0,
            arriving: None,
            replies: BTreeMap::new(),
            history: History::default(),
            oracle: vec![KeyOracle::default(); keys.len()],
            holders: Holders::default(),
            registers: Default::default(),
            acceptors: Default::default(),
            ballots: Default::default(),
            offers: Default::default(),
            transfers: Transfers::default(),
            fragments: Fragments::default(),
            recovered: BTreeMap::new(),
            live: Live::new(),
            spread: vec![Bits::new(); keys.len()],
            acked_by_owners: vec![Bits::new(); keys.len()],
            told: vec![Told::new(); keys.len()],
            latest_ms: 0,
            jumped_ns: 0,
            clocks: Clocks::default(),
            removed: BTreeSet::new(),
            explanations: Explanations::default(),
            losses: BTreeMap::new(),
            copies: BTreeMap::new(),
            has_rotted: false,
            hardware: Hardware::new(&plan),
            watch: WatchChecks::default(),
            watcher: actors::watcher::Watcher::of(&plan),
            trace: Trace::new(text),
            reached: Reached::default(),
            violation: None,
            buffer: Vec::new(),
            keys,
            plan,
        }
    }

    /// Plays the plan to its end or to the first violation.
    pub(crate) fn play(mut self) -> Verdict {
        let plan = std::mem::take(&mut self.plan.events);
        for (index, event) in plan.iter().enumerate() {
            self.schedule.push(event.at_us * 1_000, 0, Event::Plan(index));
        }
        self.plan.events = plan;
        self.schedule_explanations();
        self.begin_watch();
        self.begin_watcher();
        let mut most_events = self.most_events();
        self.schedule.push(self.plan.heal_at_us * 1_000, 0, Event::Heal);
        while self.violation.is_none() {
            if self.schedule.len() == self.background {
                if !self.next_phase() {
                    break;
                }
                continue;
            }
            if let Some(fired) = self.schedule.pop() {
                self.background -= usize::from(fired.event.is_background());
                self.current = (fired.number, fired.cause);
                self.events += 1;
                self.count_idle_ticks(&fired.event);
                if matches!(fired.event, Event::Heal) {
                    // A slow link stays blocked until its messages have arrived, and nodes poll meanwhile.
                    let blocked_ns = self.network.free_ns().saturating_sub(self.schedule.now_ns());
                    most_events += blocked_ns / 1_000_000_000 * limits::POLLING_EVENTS_PER_S;
                }
                self.take_turn(fired.event).into_iter().for_each(|now| self.handle_event(now));
                self.report(p19_liveness::check_rest(self.events, most_events), None, None);
            }
        }
        self.check_registers();
        let record = self.take_record();
        self.sum_up();
        Verdict {
            record,
            trace_hash: self.trace.hash.value(),
            events: self.events,
            end_ns: self.schedule.now_ns(),
            reached: self.reached,
            explained: self.explanations.explained,
            collected_ms: self.collected_ms,
            lines: self.trace.into_lines(),
            violation: self.violation,
        }
    }

    /// The number of events after which the run counts as non-terminating.
    fn most_events(&self) -> u64 {
        let Plan { topology, events, heal_at_us, lifelike: timing, .. } = &self.plan;
        let seconds = (heal_at_us + limits::COMPLETE_WITHIN_US) / 1_000_000;
        let steps = events.len() as u64 + u64::from(topology.nodes) * seconds;
        limits::MAX_EVENTS + timing.as_ref().map_or(0, |_| steps * limits::EVENTS_PER_STEP)
    }

    /// Counts consecutive ticks after healing. Background work that waits for ever is a violation.
    fn count_idle_ticks(&mut self, event: &Event) {
        let has_requests =
            self.serving > 0 || self.schedule.now_ns() < self.registers.lookup_deadline_ns;
        self.idle_ticks = match event {
            // Tombstone GC rounds tick for ever. The phases that run them have their own time limits.
            Event::Tick { .. } if self.phase.collects_tombstones() => 0,
            // A slow link may still deliver the awaited message.
            Event::Tick { .. } if self.network.free_ns() > self.schedule.now_ns() => {
                self.idle_ticks
            }
            // A request whose message was lost ticks until its deadline.
            Event::Tick { .. } if self.healed && !has_requests => self.idle_ticks + 1,
            other if other.is_background() => self.idle_ticks,
            _ => 0,
        };
        let checked = p19_liveness::check_waiting(self.idle_ticks, limits::VAIN_TICKS);
        self.report(checked, None, None);
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Plan(index) => self.act(self.plan.events[index].action.clone()),
            Event::Triggered(action) => self.act(*action),
            Event::Kept { node, run } => self.finish_epoch_write(node, run),
            Event::SwitchOff { node } => self.switch_off(node),
            Event::Return { node } => self.bring_back(node),
            Event::Order { question, request } => self.arrive_order(question, request),
            Event::OperatorTimeout { question } => self.ask_elsewhere(question),
            Event::Settle { seconds } => self.settle(seconds),
            Event::Message { from, to, connection, digest, packet } => {
                self.deliver(from, to, connection, digest, packet);
            }
            Event::Fragment { from, to, connection, digest, frame } => {
                self.deliver_fragment(from, to, connection, digest, frame);
            }
            Event::FragmentJob { node, run, job } => self.finish_fragment_job(node, run, job),
            Event::BulkTick { node, run } => self.tick_bulk(node, run),
            Event::ShowView { node } => self.show_view(node),
            Event::AskStatus(replacement) => self.ask_status(replacement),
            Event::Ask { node, request_id, request } => {
                self.arrive_transfer(node, request_id, request);
            }
            Event::Answer { slot, request, response } => {
                self.receive_answer(slot, request, response);
            }
            Event::TransferTimeout { slot, request } => self.miss_answer(slot, request),
            Event::Maintained => self.continue_maintenance(),
            Event::Job { node, run, job } => self.finish_job(node, run, job),
            Event::Tick { node, run } => self.tick(node, run),
            Event::Request { node, attempt, request } => self.arrive(node, attempt, request),
            Event::Response { attempt, response } => self.receive_response(attempt, response),
            Event::Disconnected { attempt, was_sent } => self.lose_attempt(attempt, was_sent),
            Event::Hedge { attempt } => self.hedge(attempt),
            Event::GiveUp { attempt } => self.give_up(attempt),
            Event::CheckPeer { observer, target } => self.check_peer(observer, target),
            Event::CheckAllPeers => self.check_all_peers(),
            Event::Die { node, run, planned } => self.die_after_mint(node, run, planned),
            Event::Start { node } => self.start(node),
            Event::Wake { node } => self.wake(node),
            Event::Explain { key } => self.ask_why(key),
            Event::RepairStep { task, from } => self.ask_for_repair(task, from),
            Event::Heal if self.is_watching() => {
                self.after(limits::LOOK_EVERY_US * 1_000, Event::Heal);
            }
            Event::Heal => self.heal(),
            Event::Turn(waited) => self.handle_event(*waited),
            Event::Room { node } => self.limit_disk(node),
            Event::Look => self.look(),
            Event::Watcher(event) => self.handle_watcher(event),
            Event::Exchanged => self.continue_anti_entropy(),
            Event::Collected => self.continue_tombstone_gc(),
            Event::Datagram { from, to, connection, datagram } => {
                self.receive_datagram(from, to, connection, datagram);
            }
            Event::Metadata { from, to, connection, message } => {
                self.receive_metadata(from, to, connection, message);
            }
            Event::DetectorTick { node, run } => self.tick_detector(node, run),
            Event::Absence(absence) => self.continue_absence(absence),
        }
    }

    /// Schedules `event` in `delay_ns`, with the current event as its cause.
    fn after(&mut self, delay_ns: u64, event: Event) {
        let at_ns = self.schedule.now_ns() + delay_ns;
        self.background += usize::from(event.is_background());
        self.schedule.push(at_ns, self.current.0, event);
    }

    /// Records the first violation.
    fn report(&mut self, checked: Result<(), Violation>, node: Option<u16>, key: Option<u16>) {
        let Err(mut violation) = checked else { return };
        if self.violation.is_none() {
            violation.at_ns = self.schedule.now_ns();
            violation.node = violation.node.or(node);
            violation.key = violation.key.or(key);
            self.log(violation.node, violation.key, || format!("VIOLATION: {}", violation.what));
            self.violation = Some(violation);
        }
    }

    /// Adds a line to the trace's text, if text is wanted.
    fn log(&mut self, node: Option<u16>, key: Option<u16>, text: impl FnOnce() -> String) {
        if self.trace.wants_text() {
            let (event, cause) = self.current;
            let at_ns = self.schedule.now_ns();
            self.trace.line(TraceLine { event, cause, at_ns, node, key, text: text() });
        }
    }

    /// Adds a message to the trace's text.
    fn log_message(&mut self, from: u16, to: u16, message: &PeerMessage, sent: bool) {
        let key = match message {
            PeerMessage::Replicate { key, .. }
            | PeerMessage::Accept { key, .. }
            | PeerMessage::Fetch { key, .. } => Self::number_of_key(&key.key).ok(),
            _ => None,
        };
        let name = format!("{message:?}");
        let name: String = name.chars().take(60).collect();
        self.log(Some(from), key, || {
            format!("{} node {to}: {name}", if sent { "sends to" } else { "fails to send to" })
        });
    }

    /// The number of the node with this id.
    fn number_of(&self, id: NodeId) -> u16 {
        // Node ids ascend with the nodes' numbers.
        self.nodes.partition_point(|node| node.id < id) as u16
    }

    /// The number of a key: its name without the first letter.
    fn number_of_key(key: &Key) -> Result<u16, Violation> {
        let number = std::str::from_utf8(key.as_bytes())
            .ok()
            .and_then(|name| name.strip_prefix('k')?.parse().ok());
        number.ok_or_else(|| Violation::new(Property::P13, format!("{key} is no key of this run")))
    }

    fn digest_place(&mut self, number: u16, kind: u64) {
        self.trace.hash.word(self.schedule.now_ns());
        self.trace.hash.word(u64::from(number) << 8 | kind);
    }

    fn digest_input(&mut self, number: u16, input: &Input) {
        match input {
            Input::Client { client, request_id, request } => {
                self.digest_place(number, 1);
                self.trace.hash.word(client.0);
                self.trace.hash.word(*request_id);
                self.digest_wire(request);
            }
            Input::ClientGone { .. } => self.digest_place(number, 2),
            // The message was hashed when it was sent.
            Input::Peer { .. } => self.digest_place(number, 3),
            Input::PeerUp { node } => {
                self.digest_place(number, 4);
                self.trace.hash.word(node.0 as u64 ^ (node.0 >> 64) as u64);
            }
            Input::PeerDown { node } => {
                self.digest_place(number, 5);
                self.trace.hash.word(node.0 as u64 ^ (node.0 >> 64) as u64);
            }
            Input::Store(_) => self.digest_place(number, 6),
            Input::ExchangeEvery(_) => self.digest_place(number, 27),
            Input::View(_) => self.digest_place(number, 7),
            Input::Tick => self.digest_place(number, 8),
            Input::TaskPaused { .. } | Input::TasksFloor { .. } => self.digest_place(number, 19),
            Input::Kept => self.digest_place(number, 35),
            Input::Fragments { .. } | Input::UploadBytes(_) => self.digest_place(number, 36),
            Input::LookUpUpload(_) | Input::FullSync(_) => self.digest_place(number, 28),
        }
    }

    /// Hashes the encoding of a value.
    fn digest_wire<T: Wire>(&mut self, value: &T) {
        self.buffer.clear();
        value.write(&mut Writer::new(&mut self.buffer));
        self.trace.hash.bytes(&self.buffer);
    }

    /// Hashes a message that is sent. The result is hashed again when it arrives.
    fn digest_message(&mut self, from: u16, to: u16, bytes: &[u8]) -> u64 {
        self.digest_place(from, 16 + u64::from(to));
        let mut hash = TraceHash::default();
        hash.bytes(bytes);
        self.trace.hash.word(hash.value());
        hash.value()
    }

    fn digest_request(&mut self, number: u16, request: &StoreRequest) {
        self.digest_place(number, 9);
        self.trace.hash.word(request.token().0);
        if let StoreRequest::Write { write, .. } = request {
            match write {
                StoreWrite::Update { operation, .. } => {
                    self.trace.hash.word((operation.0 >> 64) as u64)
                }
                _ => write.set().into_iter().for_each(|set| self.trace.hash.bytes(set.encoded())),
            }
        }
    }

    fn digest_event(&mut self, number: u16, event: &StoreEvent) {
        let (kind, token) = match event {
            StoreEvent::Applied { token, .. } => (10, token.0),
            StoreEvent::Voted { token, .. } => (39, token.0),
            StoreEvent::Durable { token } => (11, token.0),
            StoreEvent::Read { token, .. } | StoreEvent::Head { token, .. } => (12, token.0),
            StoreEvent::Digest { token, .. } => (38, token.0),
            StoreEvent::Inspected { token, .. } => (27, token.0),
            StoreEvent::Scanned { token, .. } => (13, token.0),
            StoreEvent::Roots { token, .. } => (24, token.0),
            StoreEvent::Leaves { token, .. } => (25, token.0),
            StoreEvent::Contents { token, .. } => (26, token.0),
            StoreEvent::Scrubbing { token, .. } => (28, token.0),
            StoreEvent::Records { token, .. } => (29, token.0),
            StoreEvent::Rebuilt { token, .. } => (30, token.0),
            StoreEvent::Rebuilding { run } => (31, run.0),
            StoreEvent::Tombstones { token, .. } => (32, token.0),
            StoreEvent::HintTargets { token, .. } => (33, token.0),
            StoreEvent::Collecting { token, .. } => (34, token.0),
            StoreEvent::Refused { token, .. } => (14, token.0),
            StoreEvent::Poisoned { .. } | StoreEvent::Damage(_) | StoreEvent::Closed => (15, 0),
            StoreEvent::Hints { token, .. } => (17, token.0),
            StoreEvent::AllHints { token, .. } => (37, token.0),
            StoreEvent::Recent { token, .. } => (40, token.0),
            StoreEvent::Log { token, .. } => (41, token.0),
            StoreEvent::Usage { token, .. } => (44, token.0),
            StoreEvent::HintDropped { .. } => (18, 0),
            StoreEvent::HintReadable { .. } => (19, 0),
            StoreEvent::LargeValueReplaced { upload, .. } => (42, upload.0),
            StoreEvent::ArchivedVersionRemoved { .. } => (43, 0),
        };
        self.digest_place(number, kind);
        self.trace.hash.word(token);
        match event {
            StoreEvent::Applied { set, .. }
            | StoreEvent::Voted { set, .. }
            | StoreEvent::Read { result: Ok(Some(set)), .. } => {
                self.trace.hash.bytes(set.encoded());
            }
            _ => {}
        }
    }
}

fn bucket() -> BucketName {
    BucketName::from_bytes(Bytes::from_static(b"sim")).expect("the name is valid")
}

fn key(number: u16) -> Key {
    Key::new(Bytes::from(format!("k{number}").into_bytes()))
        .expect("the key is short and not empty")
}

fn owners(view: &ClusterView, bucket: &BucketName, key: &Key, ids: &[NodeId]) -> Vec<u16> {
    let owners =
        preference(view, bucket, key).into_iter().flat_map(|preference| preference.owners());
    owners.map(|owner| ids.partition_point(|id| *id < owner) as u16).collect()
}

fn preference<'a>(view: &'a ClusterView, bucket: &BucketName, key: &Key) -> Option<Preference<'a>> {
    let record =
        RecordKey::new(ClassId::default(), view.layout().partitions(), bucket.clone(), key.clone());
    view.layout().preference(record.class, record.partition)
}

/// The owners of the first key, then its fallbacks, then the other nodes.
pub(crate) fn nodes_by_preference(topology: &Topology) -> Option<Vec<u16>> {
    let view = view(topology, 0, Rule::Siblings, None)?;
    let row = preference(&view, &bucket(), &key(0))?;
    let row: Vec<NodeId> = row.nodes().collect();
    let place = |node: &u16| row.iter().position(|id| *id == view.members[usize::from(*node)].id);
    let mut nodes: Vec<u16> = (0..topology.nodes).collect();
    nodes.sort_by_key(|node| place(node).unwrap_or(usize::MAX));
    Some(nodes)
}

fn on_machine(zone: &Zone, machine: Option<u8>) -> Zone {
    zone.with_machine(machine.map(|number| format!("m{number}")).as_deref())
        .expect("the names are short")
}

/// The view that all nodes have of the cluster at first. Node ids ascend with the nodes' numbers.
fn view(topology: &Topology, spares: u16, rule: Rule, plan: Option<&Plan>) -> Option<ClusterView> {
    let timing = plan.and_then(|plan| plan.lifelike.as_ref());
    let zones = plan.and_then(|plan| plan.large).map_or(0, |large| large.zones);
    let ids: Vec<NodeId> =
        (1..=u128::from(topology.nodes)).map(|number| NodeId(number << 64 | 0x5eed)).collect();
    let replicas = topology.replicas.min(u8::try_from(topology.nodes).ok()?);
    let class = ReplicationClass::new(ClassId::default(), replicas).ok()?;
    let machine = |number: usize| *plan?.machines.get(number)?;
    let member = |(number, id): (usize, &NodeId)| {
        let placing = timing.and_then(|it| it.placings.get(number)).copied().unwrap_or_default();
        let weight = placing.weight.and_then(|weight| Weight::new(weight).ok());
        let zone = placing
            .zone
            .or(machine(number).unwrap_or(number as u8).checked_rem(zones))
            .map(actors::operators::zone)
            .unwrap_or_default();
        Member {
            id: *id,
            zone: on_machine(&zone, machine(number)),
            weight: weight.unwrap_or_default(),
        }
    };
    let input = LayoutInput {
        lineage: 1,
        version: 1,
        partitions: PartitionCount::new(topology.partitions).ok()?,
        members: ids
            .iter()
            .take((topology.nodes - spares).into())
            .enumerate()
            .map(member)
            .collect(),
        classes: vec![class],
    };
    let layout = Arc::new(Layout::plan(input, None).ok()?);
    let members = ids
        .iter()
        .zip(0..)
        .map(|(id, number): (&NodeId, u32)| MemberView {
            id: *id,
            name: format!("n{number}"),
            zone: on_machine(&Zone::default(), machine(number as usize)),
            weight: Weight::default(),
            features: Features::KNOWN,
            peer_addr: format!("n{number}:1"),
            client_addr: format!("n{number}:2"),
            admin_addr: format!("n{number}:3"),
        })
        .collect();
    let rule = merge_rule(rule);
    // Each request sets its own quorum, but a strict write may not go below the bucket's w.
    let w = timing.map(|timing| timing.w).filter(|w| (1..=replicas / 2).contains(w));
    let settings =
        BucketSettings { class: ClassId::default(), rule, w, ..BucketSettings::default() };
    let settings = match plan.is_some_and(|plan| plan.versioning) {
        true => settings.with_versioning(kvorum_protocol::Versioning::Enabled),
        false => settings,
    };
    Some(ClusterView {
        cluster_name: "simulated".to_owned(),
        members,
        gone: Vec::new(),
        epoch: Arc::new(Epoch {
            consensus: (rule == MergeRule::Consensus).then_some(0),
            ..Epoch::first(layout)
        }),
        catalog: None,
        gossiped: Gossiped::Changing,
        buckets: Arc::new(BTreeMap::from([(bucket(), settings)])),
        tokens: Default::default(),
        context_keys: ContextKeys { current: [7; 32], previous: None },
    })
}

fn merge_rule(rule: Rule) -> MergeRule {
    match rule {
        Rule::Siblings => MergeRule::Siblings,
        Rule::Counter => MergeRule::Counter,
        Rule::Set => MergeRule::Set,
        Rule::Map => MergeRule::Map,
        Rule::Register => MergeRule::Register,
        Rule::LossyLww => MergeRule::LossyLww,
        Rule::Consensus => MergeRule::Consensus,
    }
}
