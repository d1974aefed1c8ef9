//! The engine: a node's replication logic, as a pure state machine.
//!
//! Every event enters through [`Engine::handle`] as an [`Input`]. Every action leaves through [`Engine::poll_effect`] as an [`Effect`].
//! [`Engine::next_deadline`] says when to call again if no event arrives. The engine reads no clock, opens no socket or file, and starts no
//! thread. Its seed is its only source of randomness, so equal inputs give equal effects in production, in tests and in the simulator.
//!
//! Each request or background job is a small state machine, called a *machine*. The engine starts machines, routes replies to them by their
//! tokens, and runs their timers. It never blocks: a machine sends a request to the store or a peer, and is called with the reply.
//!
//! | module | job |
//! |---|---|
//! | `request` | coordinates puts, gets and listings; start reading at `request/put.rs` |
//! | `replica` | serves the reads and writes of other coordinators |
//! | `sync` | read repair, hinted handoff, anti-entropy, rebuild, rebalancing and repair |
//! | `gc` | garbage collection of tombstones, uploads and archived contents |
//! | `epochs` | agrees on layout changes by Paxos |
//! | `catalog` | changes buckets and tokens by the same Paxos |
//! | `usage` | adds up the usage of buckets, and enforces their quotas |
//! | `cluster` | preference lists, quorums, and the health and clocks of peers |
//! | `kernel` | runs the machines and throttles background work |
//!
//! Failure detection, storage and the list of members are outside the engine. The runtime reports which peers are up, the store decides how a
//! write changes a record, and new members arrive as a [`ClusterView`].

mod catalog;
mod cluster;
mod effect;
mod epochs;
mod gc;
mod input;
mod kernel;
mod options;
pub mod planted;
mod replica;
mod request;
mod sync;
mod usage;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_protocol::message::{FragmentsLeft, Happened, RequestError, Response};
use kvorum_ring::NodeId;
pub use kvorum_store::{Now, Token};
use kvorum_store::{StoreEvent, StoreRefusal, StoreRequest, Upkeep};

pub use catalog::takes as is_for_catalog;
pub use cluster::view::{ClusterView, MemberView};
pub use effect::Effect;
pub use gc::upload_state::{UploadQuery, Verdict};
pub use input::{ClientId, Input};
pub(crate) use kernel::pace;
pub use kernel::pace::{PaceOptions, Reading, TaskFigures};
pub use kernel::stats::{EngineStats, PeerStats};
pub use options::{EngineOptions, Shrink};
pub use usage::UsageTable;

use crate::catalog::intent::bucket_closed;
use crate::engine::catalog::CatalogWork;
use crate::engine::cluster::clocks::Clocks;
use crate::engine::cluster::peers::Peers;
use crate::engine::epochs::Epochs;
use crate::engine::gc::abandoned_uploads::Abandoned;
use crate::engine::gc::archive::ArchiveGc;
use crate::engine::gc::tombstones::TombstoneGc;
use crate::engine::gc::tombstones::participant::SettleQueue;
use crate::engine::gc::upload_state::Undecided;
use crate::engine::kernel::events::{EventKey, Events};
use crate::engine::kernel::machine::{ChildOutcome, Guarded, Machine, Progress, SubRequest, Turn};
use crate::engine::kernel::pace::{Foreground, Scheduler};
use crate::engine::kernel::registry::{Deadlines, Kind, Machines, Origin, Running};
use crate::engine::planted::{Edge, Planted};
use crate::engine::replica::{Refused, Replica};
use crate::engine::request::replay_guard::{SeenRequests, Stamps};
use crate::engine::request::resumed_write::{Restart, ResumedWrite};
use crate::engine::request::route::{Arrival, RequestContext};
use crate::engine::request::write_queues::WriteQueues;
use crate::engine::sync::anti_entropy::AntiEntropy;
use crate::engine::sync::corruption_repair::DamagedRecords;
use crate::engine::sync::full_sync::FullSync;
use crate::engine::sync::rebalance::Rebalancing;
use crate::engine::sync::rebuild::Rebuild;
use crate::engine::usage::Usages;
use crate::epoch::Kept;
use crate::limits;
use crate::peer_message::{PeerFrame, PeerMessage, ReplicaRefusal, ReplicateOutcome};

/// A result for the machine that waits for it.
#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "a box would allocate for every item of a batch")]
enum ToParent {
    /// The response to its child request with this index.
    Response(usize, Response),
    /// The outcome of its child with this index.
    Outcome(usize, ChildOutcome),
    /// It need not wait in its [`WriteQueues`] any more.
    Released,
}

/// The engine of one shard. A clone continues independently from the same state.
#[derive(Clone)]
pub struct Engine {
    me: NodeId,
    options: EngineOptions,
    view: Arc<ClusterView>,
    peers: Peers,
    machines: Machines,
    deadlines: Deadlines,
    heard: SeenRequests,
    stamps: Stamps,
    clocks: Clocks,
    effects: VecDeque<Effect>,
    /// Results of sub-requests and child machines, queued for their parents.
    child_results: VecDeque<(Token, ToParent)>,
    /// The machines that deliver the hints for each owner. Some may have ended.
    hint_deliveries: BTreeMap<NodeId, Token>,
    full_sync: Option<FullSync>,
    scheduler: Scheduler,
    anti_entropy: AntiEntropy,
    damaged: DamagedRecords,
    epochs: Epochs,
    catalog: CatalogWork,
    rebuild: Rebuild,
    rebalancing: Rebalancing,
    tombstone_gc: TombstoneGc,
    undecided: Undecided,
    abandoned: Abandoned,
    archive_gc: ArchiveGc,
    write_queues: WriteQueues,
    usages: Usages,
    settle_queue: SettleQueue,
    events: Events,
    /// Injects planted bugs into inputs and effects.
    edge: Edge,
    /// The limits on compaction and scrubbing that were last sent to the store.
    upkeep: Upkeep,
    /// The store has failed, so this node serves no more requests.
    stopped: bool,
    stats: EngineStats,
}

impl Engine {
    /// Creates an engine that considers all peers down. `seed` must be different at every process start, because it distinguishes replies
    /// to this process from replies to an earlier one.
    pub fn new(me: NodeId, options: EngineOptions, seed: u64, view: Arc<ClusterView>) -> Engine {
        Engine {
            me,
            machines: Machines::new(random_number(seed, "tokens")),
            deadlines: Deadlines::default(),
            options,
            epochs: Epochs::new(Kept::new(0, view.epoch.clone())),
            catalog: CatalogWork::default(),
            rebalancing: Rebalancing::default(),
            clocks: Clocks::new(options.ask_clock_every_ms, view.members.len(), options.planted),
            view,
            peers: Peers::new(random_number(seed, "breakers"), options.read_all_every_ms),
            heard: SeenRequests::default(),
            stamps: Stamps::new(seed, &options),
            effects: VecDeque::new(),
            child_results: VecDeque::new(),
            hint_deliveries: BTreeMap::new(),
            full_sync: None,
            scheduler: Scheduler::new(options.pace, options.planted),
            anti_entropy: AntiEntropy::new(options.exchange_every_ms, options.missed_keys_bytes),
            damaged: DamagedRecords::new(options.shrink),
            rebuild: Rebuild::new(options.shrink, options.stream_after_records),
            tombstone_gc: TombstoneGc::new(&options),
            undecided: Undecided::default(),
            abandoned: Abandoned::new(options.abandoned_every_ms),
            archive_gc: ArchiveGc::default(),
            write_queues: WriteQueues::default(),
            usages: Usages::new(options.usage_every_ms),
            settle_queue: SettleQueue::default(),
            events: Events::new(options.events),
            edge: Edge::new(options.planted),
            upkeep: Upkeep::default(),
            stopped: false,
            stats: EngineStats::default(),
        }
    }

    /// Handles one input, and then fires all timers that are due.
    pub fn handle(&mut self, now: Now, mut input: Input) {
        if cfg!(feature = "planted") {
            self.edge.enter(&mut input);
        }
        self.clocks.tick(now);
        let now = self.clocks.time(now);
        self.events.begin(now);
        self.stamps.tick(now);
        self.resume_migration(now);
        match input {
            Input::Client { client, request_id, request } => {
                let origin = Origin::Client { client, request_id };
                self.begin(now, origin, Arrival { request, hops: 0, deadline_ns: None });
            }
            Input::ClientGone { .. } | Input::Tick => {}
            Input::Peer { from, frame } => self.handle_peer(now, from, frame),
            Input::PeerUp { node } => self.on_peer_up(now, node),
            Input::PeerDown { node } => {
                self.catalog.conflicts.remove(&node);
                self.on_peer_down(now, node);
            }
            Input::Store(event) => {
                if let Some((token, index)) = event.token().and_then(|it| self.machines.item(it)) {
                    self.turn(now, token, |machine, turn| machine.on_item(turn, index, event));
                    if self.machines.has(token) {
                        return;
                    }
                } else {
                    let early =
                        if cfg!(feature = "planted") { self.edge.early(&event) } else { None };
                    self.handle_store(now, event);
                    early.into_iter().for_each(|event| self.handle_store(now, event));
                }
            }
            Input::TaskPaused { kind, paused } => self.pause(now, kind, paused),
            Input::TasksFloor { bytes_per_s } => self.scheduler.pace.set_floor(bytes_per_s),
            Input::FullSync(number) => self.request_full_sync(number),
            Input::LookUpUpload(query) => self.look_up_upload(now, query),
            Input::ExchangeEvery(every_ms) => self.anti_entropy.set_every(
                now,
                (self.me, &self.view),
                every_ms,
                self.peers.all_up(),
            ),
            Input::View(view) => self.set_view(now, view),
            Input::UploadBytes(bytes) => self.usages.set_upload_bytes(bytes),
            Input::Kept => self.handle_persisted(now),
            Input::Fragments { since, to_move, held } => {
                self.epochs.note_fragments(since, FragmentsLeft { held, to_move });
            }
        }
        while let Some(token) = self.deadlines.take_due(now.mono_ns) {
            self.fire_timer(now, token);
        }
        self.start_due_work(now);
    }

    /// Starts the work that the last input has made possible or that is due, and persists what has changed.
    fn start_due_work(&mut self, now: Now) {
        self.notify_parents(now);
        for (to, token) in self.clocks.take_due(now) {
            self.send(to, token, PeerMessage::AskClock);
        }
        if !self.stopped {
            self.start_corruption_repairs(now);
            self.start_anti_entropy(now);
            self.start_rebuild_walks(now);
            self.start_tombstone_gc(now);
            self.start_upload_cleanup(now);
            self.start_archive_gc(now);
            self.start_rebalancing(now);
            self.start_change_check(now);
            self.start_usage_collection(now);
        }
        self.notify_parents(now);
        while self.advance_catalog_work(now) {
            self.notify_parents(now);
        }
        self.keep(now);
        self.notify_parents(now);
        self.advance_full_sync(now);
        self.update_store_limits(now);
        // Keeps the reported limit current while no work asks for it.
        self.scheduler.pace.check_idle(now);
    }

    fn notify_parents(&mut self, now: Now) {
        while let Some((parent, result)) = self.child_results.pop_front() {
            self.turn(now, parent, |machine, turn| match result {
                ToParent::Response(index, response) => machine.on_response(turn, index, response),
                ToParent::Outcome(index, outcome) => machine.on_child(turn, index, outcome),
                ToParent::Released => machine.on_released(turn),
            });
        }
    }

    fn on_peer_up(&mut self, now: Now, node: NodeId) {
        self.greet(node);
        if self.view.epoch.gone.contains(&node) || self.catalog.conflicts.contains(&node) {
            return;
        }
        self.catalog.schedule_check(now);
        self.peers.on_peer_up(node);
        self.note_connections(now);
        self.clocks.on_peer_up(now, node);
        self.events.on_peer_up(now, node);
        if !Planted::NotResumed.is_armed(self.options.planted) {
            self.deliver_hints(now, node);
        }
        self.damaged.on_peer_up(now);
        self.rebuild.on_peer_up(now, node);
        self.anti_entropy.on_peer_up(now, self.me, &self.view, node);
    }

    fn on_peer_down(&mut self, now: Now, node: NodeId) {
        self.peers.on_peer_down(node);
        self.note_connections(now);
        self.clocks.on_peer_down(node);
        self.events.on_peer_down(now, node);
        self.rebuild.on_peer_down(node);
        self.anti_entropy.on_peer_down(node);
        self.turn_all(now, |machine, turn| machine.on_peer_down(turn, node));
    }

    /// Returns the next effect. Effects must be executed in this order.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let mut effect = self.effects.pop_front()?;
        if cfg!(feature = "planted") {
            self.edge.leave(&mut effect);
        }
        Some(effect)
    }

    /// The store requests among the effects that have not been polled yet.
    pub fn queued_store_requests(&self) -> impl Iterator<Item = &StoreRequest> {
        self.effects.iter().filter_map(|effect| match effect {
            Effect::Store(request) => Some(request),
            _ => None,
        })
    }

    /// When to call [`Engine::handle`] with [`Input::Tick`] at the latest, in monotonic nanoseconds.
    pub fn next_deadline(&self) -> Option<u64> {
        let upkeep_ns = self.scheduler.upkeep_until_ns(self.upkeep);
        let own = [self.anti_entropy.next_ns(), self.damaged.next_ns(), self.rebuild.next_ns()];
        let rare = [
            self.tombstone_gc.next_ns(),
            self.abandoned.next_ns(),
            self.archive_gc.next_ns(),
            self.usages.next_ns(),
            upkeep_ns,
        ];
        let changing = [self.epochs.next_ns(), self.rebalancing.next_ns(), self.catalog.next_ns()];
        let own = own.into_iter().chain(rare).chain(changing).flatten();
        own.filter(|_| !self.stopped).chain(self.deadlines.next_ns()).min()
    }
}

/// The life cycle of machines.
impl Engine {
    /// Validates a request and starts its machine, or replies with an error. A request that is refused here has changed nothing.
    fn begin(&mut self, now: Now, origin: Origin, arrival: Arrival) {
        let (foreground, retried) =
            (Foreground::of_request(&arrival.request), arrival.request.retried());
        let is_from_client = matches!(origin, Origin::Client { .. });
        let mut room = self.request_room();
        if is_from_client && room.is_ok() {
            room = self.admit_to_quota(&arrival.request);
        }
        let (me, view, peers, clocks) = (self.me, &self.view, &self.peers, &self.clocks);
        let may_be_outdated = view.epoch.number == 0 && self.rebuild.awaits_first_answer();
        let planted = self.options.planted;
        let was_full = self.anti_entropy.is_behind_any();
        let context = RequestContext {
            now,
            me,
            view,
            peers,
            clocks,
            epochs: &self.epochs,
            may_be_outdated,
            was_full,
            is_from_client,
            planted,
        };
        match room.and_then(|()| context.admit(arrival)) {
            Ok(machine) => {
                self.start_measured(now, machine, Some(origin), (Kind::Request, foreground));
            }
            Err(error) => {
                let error = match retried {
                    Some(_)
                        if matches!(error, RequestError::QuotaExceeded { .. })
                            && Planted::QuotaDeniesRetry.is_armed(planted) =>
                    {
                        error
                    }
                    Some(operation) => error.of_retry(operation),
                    None => error,
                };
                self.stats.refused += 1;
                self.reply(origin, Response::Error { error });
            }
        }
    }

    /// Restarts a request that an epoch change has interrupted.
    fn restart_request(&mut self, now: Now, origin: Origin, again: Restart) {
        let Some(operation) = again.request.retried() else {
            let (request, deadline_ns) = (again.request, Some(again.deadline_ns));
            return self.begin(now, origin, Arrival { request, hops: 0, deadline_ns });
        };
        let resumed = Box::new(ResumedWrite::new(again, operation));
        self.start(now, resumed, Some(origin), Kind::Background);
    }

    /// Starts a machine whose latency is not measured.
    fn start(
        &mut self,
        now: Now,
        machine: Box<dyn Machine>,
        origin: Option<Origin>,
        kind: Kind,
    ) -> Token {
        self.start_measured(now, machine, origin, (kind, None))
    }

    /// Starts a machine. The latency of foreground work is reported to the background scheduler.
    fn start_measured(
        &mut self,
        now: Now,
        machine: Box<dyn Machine>,
        origin: Option<Origin>,
        (kind, foreground): (Kind, Option<Foreground>),
    ) -> Token {
        let (foreground, epoch) =
            (foreground.map(|what| (what, now.mono_ns)), self.view.epoch.number);
        self.run(now, Running { machine, origin, alarm_ns: None, kind, foreground, epoch })
    }

    fn run(&mut self, now: Now, running: Running) -> Token {
        let token = self.machines.reserve(running.kind, running.machine.items());
        self.machines.put_back(token, running);
        self.turn(now, token, |machine, turn| machine.start(turn));
        token
    }

    fn fire_timer(&mut self, now: Now, token: Token) {
        if let Some(mut running) = self.machines.take(token) {
            running.alarm_ns = None;
            self.machines.put_back(token, running);
            self.turn(now, token, |machine, turn| machine.on_deadline(turn));
        }
    }

    fn turn_all(
        &mut self,
        now: Now,
        mut call: impl FnMut(&mut dyn Machine, &mut Turn<'_>) -> Progress,
    ) {
        for token in self.machines.tokens() {
            self.turn(now, token, &mut call);
        }
    }

    /// Calls one machine, and executes the actions that it queued.
    fn turn(
        &mut self,
        now: Now,
        token: Token,
        call: impl FnOnce(&mut dyn Machine, &mut Turn<'_>) -> Progress,
    ) {
        let Some(mut running) = self.machines.take(token) else { return };
        let mut turn = self.turn_of(now, token, &running);
        let mut progress = call(running.machine.as_mut(), &mut turn);
        if let Some(successor) = turn.successor.take() {
            running.machine = successor;
            progress = running.machine.start(&mut turn);
        }
        let outcome = turn.outcome;
        let Turn {
            response, alarm_ns, sub_requests, children, hinted, to_any, again, epoch, ..
        } = turn;
        if response.is_some() || progress == Progress::Done {
            let foreground = running.foreground.take();
            foreground.inspect(|(what, began_ns)| self.scheduler.pace.note(now, *what, *began_ns));
        }
        if let Some(response) = response {
            let origin = running.origin.take().expect("a machine answers once");
            self.reply(origin, response);
        }
        if let Some(outcome) = outcome {
            let Some(Origin::Machine { parent, index }) = running.origin.take() else {
                unreachable!("only a child machine has an outcome")
            };
            self.child_results.push_back((parent, ToParent::Outcome(index, outcome)));
        }
        let again = again.and_then(|again| running.origin.take().zip(Some(*again)));
        match progress {
            Progress::Waiting => {
                self.deadlines.move_to(token, running.alarm_ns, alarm_ns);
                (running.alarm_ns, running.epoch) = (alarm_ns, epoch);
                self.machines.put_back(token, running);
            }
            Progress::Done => {
                assert!(running.origin.is_none(), "a machine ends only after its answer");
                self.deadlines.move_to(token, running.alarm_ns, None);
                self.machines.release(token, running.kind);
                for next in self.write_queues.leave(token) {
                    self.child_results.push_back((next, ToParent::Released));
                }
            }
        }
        if let Some((origin, again)) = again {
            self.restart_request(now, origin, again);
        }
        for SubRequest { index, request, deadline_ns } in sub_requests {
            let origin = Origin::Machine { parent: token, index };
            let deadline_ns = Some(deadline_ns);
            self.begin(now, origin, Arrival { request, hops: 0, deadline_ns });
        }
        for (index, kind, machine) in children {
            let origin = Some(Origin::Machine { parent: token, index });
            self.run(
                now,
                Running { machine, origin, alarm_ns: None, kind, foreground: None, epoch },
            );
        }
        for target in hinted {
            self.deliver_hints(now, target);
        }
        for (to, token, message) in to_any {
            self.send_to_any(now, to, token, message);
        }
    }

    #[inline]
    fn turn_of(&mut self, now: Now, token: Token, running: &Running) -> Turn<'_> {
        Turn {
            now,
            me: self.me,
            token,
            view: &self.view,
            epoch: running.epoch,
            epochs: Guarded::new(&mut self.epochs),
            catalog: Guarded::new(&mut self.catalog),
            rebalancing: Guarded::new(&mut self.rebalancing),
            clocks: &self.clocks,
            peers: Guarded::new(&mut self.peers),
            planted: self.options.planted,
            shrink: self.options.shrink,
            effects: Guarded::new(&mut self.effects),
            stats: &mut self.stats,
            anti_entropy: Guarded::new(&mut self.anti_entropy),
            damaged: Guarded::new(&mut self.damaged),
            rebuild: Guarded::new(&mut self.rebuild),
            tombstone_gc: Guarded::new(&mut self.tombstone_gc),
            undecided: Guarded::new(&mut self.undecided),
            archive_gc: Guarded::new(&mut self.archive_gc),
            write_queues: Guarded::new(&mut self.write_queues),
            usages: Guarded::new(&mut self.usages),
            events: Guarded::new(&mut self.events),
            response: None,
            outcome: None,
            alarm_ns: running.alarm_ns,
            sub_requests: Vec::new(),
            children: Vec::new(),
            hinted: Vec::new(),
            successor: None,
            again: None,
            scheduler: Guarded::new(&mut self.scheduler),
            to_any: Vec::new(),
        }
    }

    /// Replies to the client, to the peer that forwarded the request, or to the parent machine.
    fn reply(&mut self, origin: Origin, response: Response) {
        match origin {
            Origin::Client { client, request_id } => {
                self.effects.push_back(Effect::Reply { client, request_id, response });
            }
            Origin::Peer { node, token } => {
                let (response, stamp) = (Box::new(response), self.stamps.latest());
                self.send(node, token, PeerMessage::Forwarded { response, stamp });
            }
            Origin::Machine { parent, index } => {
                self.child_results.push_back((parent, ToParent::Response(index, response)));
            }
        }
    }

    /// Sends to a peer. `token` identifies the requesting machine, on whichever node it runs.
    fn send(&mut self, to: NodeId, token: u64, message: PeerMessage) {
        let frame = self.frame(token, message);
        self.effects.push_back(Effect::Send { to, frame });
    }

    /// A frame with this node's epoch and position.
    pub fn frame(&self, token: u64, message: PeerMessage) -> PeerFrame {
        PeerFrame { token, epoch: self.view.epoch.number, catalog: self.view.position(), message }
    }
}

/// Messages from peers and events from the store.
impl Engine {
    fn handle_peer(&mut self, now: Now, from: NodeId, frame: PeerFrame) {
        let Some(frame) = self.check_frame(now, from, frame) else { return };
        let (token, revision, message) = (frame.token, frame.catalog.revision, frame.message);
        self.note_peer(now, from, &message);
        match message {
            PeerMessage::Forward { request, stamp, .. } if !self.stamps.admits(&request, stamp) => {
                self.send(from, token, PeerMessage::Stamped { stamp: self.stamps.latest() });
            }
            PeerMessage::Forward { .. } if !self.heard.first_time(from, token) => {}
            PeerMessage::Forward { hops, request, deadline_ms, .. } => {
                let (request, deadline_ns) = (*request, Some(now.after_ms(deadline_ms.into())));
                let arrival = Arrival { request, hops, deadline_ns };
                self.begin_forwarded(now, (from, token), revision, arrival);
            }
            PeerMessage::Replicate { .. }
            | PeerMessage::Hold { .. }
            | PeerMessage::Accept { .. }
            | PeerMessage::Deliver { .. }
            | PeerMessage::Fetch { .. }
            | PeerMessage::Scan { .. }
            | PeerMessage::ScanDeleted { .. } => self.serve(now, (from, token), revision, message),
            PeerMessage::Confirm { bucket } => self.confirm((from, token), &bucket, revision),
            PeerMessage::AskPosition => self.report_position(now, (from, token)),
            PeerMessage::AskFloor { bucket, absent } => {
                self.report_floor(now, (from, token), &bucket, absent, revision)
            }
            PeerMessage::Ask { number, question } => {
                self.answer_question(now, from, (token, number), *question);
            }
            PeerMessage::Explain { key, .. } => self.explain(now, from, token, key),
            PeerMessage::Collect { step } => self.handle_gc_step(now, (from, token), *step),
            PeerMessage::Offer { number, page } => {
                self.answer_offer(now, (from, token, number), *page);
            }
            PeerMessage::Hello
            | PeerMessage::Epoch { .. }
            | PeerMessage::Edits { .. }
            | PeerMessage::Propose { .. }
            | PeerMessage::AskDuty => self.handle_epoch_message(now, (from, token), message),
            PeerMessage::AskUsage { .. } | PeerMessage::UsageTotals { .. } => {
                self.handle_usage_message(now, (from, token), message);
            }
            PeerMessage::Prune { key } => self.tombstone_gc.prune(key),
            PeerMessage::AskClock => {
                let wall_ms = self.clocks.own_wall_ms(now);
                self.send(from, token, PeerMessage::Clock { wall_ms });
            }
            PeerMessage::Clock { wall_ms } if self.clocks.receive(now, from, token, wall_ms) => {}
            PeerMessage::Clock { .. }
            | PeerMessage::Replicated { .. }
            | PeerMessage::Answered { .. }
            | PeerMessage::Collected { .. }
            | PeerMessage::Delivered { .. }
            | PeerMessage::Fetched { .. }
            | PeerMessage::Accepted { .. }
            | PeerMessage::Explained { .. }
            | PeerMessage::NotExplained { .. }
            | PeerMessage::Forwarded { .. }
            | PeerMessage::Stamped { .. }
            | PeerMessage::Voted { .. }
            | PeerMessage::Duty { .. }
            | PeerMessage::Lacking { .. }
            | PeerMessage::Position { .. }
            | PeerMessage::Confirmed { .. }
            | PeerMessage::Floor { .. }
            | PeerMessage::Stalled
            | PeerMessage::Usage { .. }
            | PeerMessage::Scanned { .. } => {
                self.turn(now, Token(token), |machine, turn| machine.on_reply(turn, from, message));
            }
        }
    }

    /// Starts a request that a peer has forwarded at this revision of its catalog.
    fn begin_forwarded(
        &mut self,
        now: Now,
        (node, token): (NodeId, u64),
        revision: u64,
        arrival: Arrival,
    ) {
        let origin = Origin::Peer { node, token };
        // A peer that knows the bucket as closed forwards only the reads of the deletion itself.
        let is_late = |bucket| self.view.has_ended_since(bucket, revision);
        if arrival.request.bucket().is_some_and(is_late) {
            let error = arrival.request.refused(bucket_closed(self.me));
            return self.reply(origin, Response::Error { error });
        }
        self.begin(now, origin, arrival);
    }

    /// Updates the sender's state in [`Peers`], whichever machine the message is for.
    fn note_peer(&mut self, now: Now, from: NodeId, message: &PeerMessage) {
        self.peers.note_message(from);
        match message {
            PeerMessage::Replicated { outcome: ReplicateOutcome::Durable, .. } => {
                self.peers.acknowledge(from, now.mono_ns);
            }
            PeerMessage::Fetched { handovers, .. } => {
                self.peers.note_handovers(from, *handovers, now.mono_ns);
            }
            PeerMessage::Delivered { credit, .. } | PeerMessage::Answered { credit, .. } => {
                self.peers.grant(from, *credit);
            }
            _ => {}
        }
    }

    /// Serves a coordinator's request as a replica. `revision` is that of the coordinator's catalog.
    fn serve(
        &mut self,
        now: Now,
        (from, token): (NodeId, u64),
        revision: u64,
        message: PeerMessage,
    ) {
        let room = match self.is_fenced_off(from, token, &message) {
            true => Err(ReplicaRefusal::Late),
            false if self.is_outdated(&message, revision) => Err(ReplicaRefusal::Outdated),
            false if self.may_serve_deleted(&message) => Err(ReplicaRefusal::Rebuilding),
            false => self.replica_room(),
        };
        let foreground = Foreground::of_message(&message);
        let is_delivery = matches!(message, PeerMessage::Deliver { .. });
        let credit = if is_delivery { self.credit(now, true) } else { 0 };
        let here = (self.me, &*self.view);
        match Replica::admit(here, (from, token, revision), message, room, credit) {
            Ok(replica) => {
                self.start_measured(now, replica, None, (Kind::Replica, foreground));
            }
            Err(refused) => {
                let Refused { reply, noted } = *refused;
                noted.inspect(|(key, what)| self.events.note(now, *key, *what));
                self.send(from, token, reply);
            }
        }
    }

    fn handle_store(&mut self, now: Now, event: StoreEvent) {
        if let StoreEvent::Refused { reason: StoreRefusal::DiskFull, .. } = event {
            self.note_refused_write(now);
        }
        if let Some(token) = event.token() {
            return self.turn(now, token, |machine, turn| machine.on_store(turn, event));
        }
        match event {
            StoreEvent::HintDropped { key } => {
                self.events.note(now, EventKey::of(&key), Happened::HintDropped);
            }
            StoreEvent::Poisoned { .. } => {
                self.stopped = true;
                self.turn_all(now, |machine, turn| machine.on_store(turn, event.clone()));
            }
            StoreEvent::Rebuilding { run } => {
                self.tombstone_gc.promises.lose();
                self.turn_all(now, |machine, turn| machine.on_loss(turn, None));
                self.begin_rebuild(now, run);
            }
            StoreEvent::Damage(notice) => {
                self.tombstone_gc.promises.lose();
                self.handle_damage(now, &notice);
            }
            StoreEvent::ArchivedVersionRemoved { key, id } => self.archive_gc.note(now, key, id),
            StoreEvent::HintReadable { targets } => {
                targets.into_iter().for_each(|target| self.deliver_hints(now, target));
            }
            _ => {}
        }
    }
}

/// Admission control. Client requests, replica requests and deliveries have separate limits.
impl Engine {
    fn request_room(&self) -> Result<(), RequestError> {
        if self.stopped {
            return Err(RequestError::Stopping);
        }
        if self.view.epoch.gone.contains(&self.me) {
            return Err(RequestError::Moved);
        }
        match self.machines.requests() < self.options.max_requests {
            true => Ok(()),
            false => Err(RequestError::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS }),
        }
    }

    fn replica_room(&self) -> Result<(), ReplicaRefusal> {
        if self.stopped {
            return Err(ReplicaRefusal::Stopping);
        }
        match self.machines.replica_tasks() < self.options.max_replica_tasks {
            true => Ok(()),
            false => Err(ReplicaRefusal::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS }),
        }
    }

    /// How many steps of background work a peer may have in flight here. `brings` is set if the current message is such a step.
    fn credit(&mut self, now: Now, brings: bool) -> u32 {
        let (requests, tasks) = (self.machines.requests(), self.machines.replica_tasks());
        let most = self.options.shrink.size(limits::DELIVERY_CREDIT as usize) as u32;
        self.scheduler.credit(
            now,
            delivery_credit(requests, tasks, &self.options).min(most),
            brings,
        )
    }
}

/// How many deliveries a peer may have in flight here. The number falls as this node's request load rises.
fn delivery_credit(requests: usize, tasks: usize, options: &EngineOptions) -> u32 {
    let free = |taken: usize, most: usize| {
        let left = most.saturating_sub(taken) as u64;
        (u64::from(limits::DELIVERY_CREDIT) * left / most.max(1) as u64) as u32
    };
    free(requests, options.max_requests).min(free(tasks, options.max_replica_tasks)).max(1)
}

/// Derives a random number from the seed and a purpose with BLAKE3, so that adding a purpose changes no other number.
fn random_number(seed: u64, purpose: &str) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes()).update(purpose.as_bytes());
    let mut first = [0; 8];
    hasher.finalize_xof().fill(&mut first);
    u64::from_le_bytes(first)
}

#[cfg(test)]
mod tests {
    use super::{EngineOptions, delivery_credit};
    use crate::limits::DELIVERY_CREDIT;

    #[test]
    fn a_busy_node_takes_fewer_deliveries_and_always_one() {
        let options =
            EngineOptions { max_requests: 100, max_replica_tasks: 100, ..EngineOptions::default() };
        assert_eq!(delivery_credit(0, 0, &options), DELIVERY_CREDIT);
        assert_eq!(delivery_credit(50, 10, &options), DELIVERY_CREDIT / 2);
        assert_eq!(delivery_credit(10, 50, &options), DELIVERY_CREDIT / 2);
        assert_eq!(delivery_credit(100, 0, &options), 1);
    }
}
