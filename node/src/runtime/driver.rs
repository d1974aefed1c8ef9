//! The driver: the event loop that owns the engine, the store's core, the failure detector and the cluster metadata.
//!
//! Events arrive in a few bounded queues. The driver takes a batch, passes each event to its state machine, and carries out effects until
//! none remain. Replies and messages are encoded directly into connection buffers, and disk jobs go to the store's threads. One timer
//! covers the earliest deadline of all machines. The driver takes no lock and never waits for a disk or a peer. Under load, it yields to
//! the connections after each batch.
//!
//! **Order.** Effects are carried out in order. The engine ensures that nothing is acknowledged before it is durable, and the driver ends
//! the process if the store is poisoned.
//!
//! **Deadlines** are sent as remaining time. The driver subtracts the queueing time, and expired requests are not started.
//!
//! **Shutdown.** New requests are refused, those in flight finish, the index is completed, and connections flush their last replies.

mod catalog;
mod checks;
mod clients;
mod inbox;
mod members;
mod peers;
mod stats;

use std::collections::BTreeSet;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
pub(crate) use inbox::Inbox;
use kvorum_gossip::{FactsMessage, Membership, MembershipOutput, Seed};
use kvorum_protocol::codec::Wire;
use kvorum_protocol::frame::write_frame;
use kvorum_protocol::limits::PEER_FRAME_BYTES;
use kvorum_protocol::message::{HintsAsk, TaskKind, TasksAsk};
use kvorum_protocol::{Request, RequestError, Response, codec};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{DamageNotice, Shard, StoreEvent};
pub(crate) use members::seed;
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::{sleep_until, timeout};

use crate::access::{AccessTokens, Caller, check_at_uncertain_time};
use crate::bulk::{Bulk, BulkEffect, BulkInput};
use crate::engine::pace::Foreground;
use crate::engine::{ClientId, Effect, Engine, Input, Now};
use crate::epoch::Kept;
use crate::limits::RETRY_AFTER_MS;
use crate::lost_stores::LostStores;
use crate::peer_message::{PeerFrame, PeerMessage};
use crate::runtime::admission::Admission;
use crate::runtime::bulk::BulkThread;
use crate::runtime::clock::{Clock, ClockOff};
use crate::runtime::cluster::{Cluster, ClusterOutput};
use crate::runtime::driver::checks::WrongClocks;
use crate::runtime::driver::clients::{Arrival, Clients};
use crate::runtime::driver::peers::{Change, Peers};
use crate::runtime::error::{Listener, RunError};
use crate::runtime::limits;
use crate::runtime::listener::{ClientEvent, ClientNumber};
use crate::runtime::metrics::Meters;
use crate::runtime::peers::{
    Channel, CloseCode, Dialler, Link, LinkId, Members, PeerEvent, Purpose, close_endpoint,
};
use crate::runtime::storage::disk_space::Disks;
use crate::runtime::storage::index_memory::MemoryNotice;
use crate::runtime::storage::last_loss::LastLoss;
use crate::runtime::storage::saver::Saver;
use crate::runtime::storage::workers::{WorkerReport, Workers};
use crate::runtime::telemetry;
use crate::runtime::tls::Current;

pub(crate) struct Parts {
    pub(crate) me: NodeId,
    pub(crate) clock: Clock,
    pub(crate) clock_off: ClockOff,
    pub(crate) engine: Engine,
    pub(crate) shard: Shard,
    pub(crate) workers: Workers,
    pub(crate) bulk: BulkThread,
    pub(crate) disks: Disks,
    pub(crate) memory: MemoryNotice,
    pub(crate) membership: Membership,
    pub(crate) cluster: Cluster,
    pub(crate) saver: Saver<Vec<u8>>,
    /// Writes the epoch file.
    pub(crate) epoch_saver: Saver<Arc<Kept>>,
    /// Becomes true when the node may accept clients.
    pub(crate) serves: watch::Sender<bool>,
    pub(crate) dialler: Rc<Dialler>,
    pub(crate) members: watch::Sender<Members>,
    pub(crate) access: watch::Sender<Arc<AccessTokens>>,
    pub(crate) security: Current,
    /// The certificate revocation lists in the cluster metadata.
    pub(crate) revocation_lists: watch::Sender<Vec<bytes::Bytes>>,
    pub(crate) meters: Rc<Meters>,
    pub(crate) admission: Rc<Admission>,
    /// How often this node has been started.
    pub(crate) starts: u64,
    pub(crate) last_loss: LastLoss,
    /// Unreadable logs that were set aside.
    pub(crate) set_aside: Rc<[String]>,
    /// Seeds the reconnection jitter.
    pub(crate) seed: u64,
}

pub(crate) struct Driver {
    parts: Parts,
    peers: Peers,
    clients: Clients,
    /// Peers that a dialling task has been started for.
    dialled: BTreeSet<NodeId>,
    /// What is being written to the epoch file.
    keeping: Option<Arc<Kept>>,
    greetings: catalog::Greetings,
    lost_stores: LostStores,
    wrong_clocks: WrongClocks,
    /// The engine's counter of this name, as last logged.
    majorities_replaced: u64,
    stopping: Option<Stopping>,
    /// Set when the process must end: after a poisoned store, a dead worker, a second process with this id.
    failed: Option<RunError>,
}

impl Driver {
    pub(crate) fn new(parts: Parts) -> Driver {
        let clients = Clients::new(Rc::clone(&parts.meters));
        let lost_stores = LostStores::new(parts.me);
        let mut driver = Driver {
            parts,
            peers: Peers::default(),
            clients,
            dialled: BTreeSet::new(),
            keeping: None,
            greetings: catalog::Greetings::default(),
            lost_stores,
            wrong_clocks: WrongClocks::default(),
            majorities_replaced: 0,
            stopping: None,
            failed: None,
        };
        driver.follow_members(driver.parts.clock.now());
        driver
    }

    /// Runs until shutdown or a fatal error. Acknowledged writes are durable in either case.
    ///
    /// # Errors
    /// Why the process must end.
    pub(crate) async fn run(mut self, mut inbox: Inbox) -> Result<(), RunError> {
        self.turn(|driver, now| driver.parts.membership.tick(now.mono_ns));
        let mut timer = pin!(sleep_until(self.parts.clock.instant(self.next_deadline())));
        loop {
            if let Some(error) = self.failed.take() {
                self.end(&mut inbox).await;
                return Err(error);
            }
            if self.stopping.as_ref().is_some_and(Stopping::is_done) {
                self.end(&mut inbox).await;
                return Ok(());
            }
            // Unlike a new timer, one that is postponed takes no lock and no system call.
            timer.as_mut().reset(self.parts.clock.instant(self.next_deadline()));
            let first = inbox.next(&mut timer).await;
            self.let_read().await;
            self.parts.admission.turn_begins();
            let mut more = false;
            self.turn(|driver, now| {
                driver.take(now, first);
                more = inbox.drain(|event| driver.take(now, event));
                driver.tick(now);
            });
            if more {
                // Let the connections write replies and shed load, however long the queue is.
                yield_now().await;
            }
        }
    }

    /// Lets the connections read once, so that one turn and its packets serve all that have data. During a burst they drain their sockets,
    /// where admission control cannot see the requests.
    async fn let_read(&self) {
        yield_now().await;
        for _ in 0..limits::READS_PER_TURN {
            if !self.parts.admission.is_bursting() {
                return;
            }
            yield_now().await;
        }
    }

    /// Runs one batch of work and all its effects, with a single clock reading.
    fn turn(&mut self, work: impl FnOnce(&mut Driver, Now)) {
        let now = self.parts.clock.now();
        work(self, now);
        self.parts.workers.prefetch(&self.parts.shard, self.parts.engine.queued_store_requests());
        self.settle(now);
        if self.check_lost_stores(now) {
            self.settle(now);
        }
    }

    fn take(&mut self, now: Now, event: inbox::Event) {
        if self.is_gone() {
            return;
        }
        match event {
            inbox::Event::Peer(event) => self.take_peer(now, event),
            inbox::Event::Client(event) => self.take_client(now, event),
            inbox::Event::Worker(WorkerReport::Done(done)) => {
                self.parts.workers.retry();
                self.parts.shard.complete(self.parts.engine.store_time(now), done);
            }
            inbox::Event::Worker(WorkerReport::Died(worker))
            | inbox::Event::Bulk(WorkerReport::Died(worker)) => {
                self.fail(RunError::WorkerDied(worker))
            }
            inbox::Event::Bulk(WorkerReport::Done(effect)) => self.take_bulk(now, effect),
            inbox::Event::Question(question) => {
                // The requester may have disconnected.
                let _ = question.send(self.snapshot(now));
            }
            inbox::Event::Saved(Ok(())) => self.parts.cluster.saved(),
            inbox::Event::Saved(Err(error)) => self.fail(RunError::Facts(error)),
            inbox::Event::Kept(Ok(())) => {
                self.keeping.take().inspect(|kept| self.parts.cluster.note_kept(&kept.epoch));
            }
            inbox::Event::Kept(Err(error)) => self.fail(RunError::Epoch(error)),
            inbox::Event::Stop => self.begin_stop(now),
            inbox::Event::Deadline => {}
        }
    }

    fn take_bulk(&mut self, now: Now, effect: BulkEffect) {
        let (client, request_id, request) = match effect {
            BulkEffect::Reply { client, request_id, response } => {
                return self.clients.answer(now, ClientNumber(client.0), request_id, &response);
            }
            BulkEffect::LookUpUpload(query) => {
                return self.parts.engine.handle(now, Input::LookUpUpload(query));
            }
            BulkEffect::FullSync(number) => {
                return self.parts.engine.handle(now, Input::FullSync(number));
            }
            BulkEffect::Fragments(count) => return self.parts.engine.handle(now, count.into()),
            BulkEffect::UploadBytes(bytes) => {
                return self.parts.engine.handle(now, Input::UploadBytes(bytes));
            }
            BulkEffect::Pass { client, request_id, request } => (client, request_id, request),
            BulkEffect::Ask { task, request } => (ClientId::BULK, task, request),
            BulkEffect::Send { .. }
            | BulkEffect::Disk { .. }
            | BulkEffect::SavePlacements { .. } => {
                unreachable!("the bulk thread carries these out")
            }
        };
        self.parts.engine.handle(now, Input::Client { client, request_id, request });
    }

    fn take_client(&mut self, now: Now, event: ClientEvent) {
        match event {
            ClientEvent::Opened { client, caller, origin, outgoing, account } => {
                self.clients.opened(client, (caller, origin), outgoing, account)
            }
            ClientEvent::UnknownToken { current } => self.hold_greeting(now, current),
            ClientEvent::Deaf => self.fail(RunError::Deaf(Listener::ClientsQuic)),
            ClientEvent::Gone { client } => {
                self.clients.gone(client);
                self.parts.engine.handle(now, Input::ClientGone { client: ClientId(client.0) });
            }
            ClientEvent::Request { client, request_id, request, arrived_ns, ticket } => {
                let arrival = Arrival { at_ns: arrived_ns, ticket };
                self.ask(now, client, request_id, request, arrival)
            }
        }
    }

    fn ask(
        &mut self,
        now: Now,
        client: ClientNumber,
        request_id: u64,
        mut request: Request,
        arrival: Arrival,
    ) {
        if self.stopping.is_some() {
            return self.refuse(now, (client, request_id), &request, RequestError::Stopping);
        }
        // Skip requests of disconnected clients.
        let Some(caller) = self.clients.caller(client) else { return };
        let partitions = self.parts.cluster.view().layout().partitions();
        let arrived_ns = arrival.at_ns;
        let access = self.parts.cluster.access();
        self.clients.began(client, request_id, &request, arrival, partitions, access);
        if !age_request(now, arrived_ns, &mut request) {
            self.parts.admission.expired();
            let error = RequestError::DeadlineExceeded;
            return self.refuse(now, (client, request_id), &request, error);
        }
        let checked = self.check_access(now, caller, &request);
        self.clients.audit((client, request_id), &request, self.parts.cluster.access(), &checked);
        if let Err(error) = checked {
            return self.refuse(now, (client, request_id), &request, error);
        }
        let knows_bucket = match self.resolve_bucket(client, &mut request) {
            Ok(knows_bucket) => knows_bucket,
            Err(error) => return self.refuse(now, (client, request_id), &request, error),
        };
        if Bulk::takes(&request) && knows_bucket {
            let engine = &mut self.parts.engine;
            let checked = engine.check_bucket_is_current(now, &request);
            if let Err(error) = checked.and_then(|()| engine.admit_to_quota(&request)) {
                return self.refuse(now, (client, request_id), &request, error);
            }
            let retry_after_ms = RETRY_AFTER_MS;
            let input = BulkInput::Client { client: ClientId(client.0), request_id, request };
            if !self.parts.bulk.try_send(input) {
                let response =
                    Response::Error { error: RequestError::Overloaded { retry_after_ms } };
                self.clients.answer(now, client, request_id, &response);
            }
        } else if request.options().is_some() || self.needs_majority(client, &request) {
            self.parts.bulk.count_small_request();
            self.parts
                .engine
                .handle(now, Input::Client { client: ClientId(client.0), request_id, request });
        } else if let Request::CertificateRevoke(revoke) = request {
            let security = self.parts.security.borrow().clone();
            let enforced = security.credentials.revoked();
            self.parts.cluster.revoke_certificates((client, request_id), revoke.list, enforced);
        } else if let Request::Tombstones(_) = request {
            let response = Response::Tombstones(self.parts.engine.tombstones(now));
            self.clients.answer(now, client, request_id, &response);
        } else {
            if let Request::TasksFloor { bytes_per_s } = request {
                tracing::info!(bytes_per_s, "the floor of background work is set");
                self.parts.engine.handle(now, Input::TasksFloor { bytes_per_s });
            }
            for (kind, paused) in paused_by(&request) {
                tracing::info!(task = kind.name(), paused, "background work");
                self.parts.engine.handle(now, Input::TaskPaused { kind, paused });
            }
            let snapshot = self.snapshot(now);
            let wall_ms = self.parts.engine.time(now).wall_ms;
            self.parts.cluster.request((client, request_id), request, wall_ms, &snapshot);
        }
    }

    fn check_access(
        &self,
        now: Now,
        caller: Caller,
        request: &Request,
    ) -> Result<(), RequestError> {
        let engine = &self.parts.engine;
        let access = self.parts.cluster.access();
        let Caller::Token(id) = caller else { return access.check(caller, request, now.wall_ms) };
        let times_ms = engine.store_time(now).wall_ms..=engine.time(now).wall_ms;
        check_at_uncertain_time(self.parts.me, times_ms, |at_ms| {
            access.check(caller, request, at_ms)
        })?;
        engine.check_token_is_current(now, id)
    }

    /// Refuses a request that was not started.
    fn refuse(
        &mut self,
        now: Now,
        (client, request_id): (ClientNumber, u64),
        request: &Request,
        error: RequestError,
    ) {
        let error = request.refused(error);
        self.clients.answer(now, client, request_id, &Response::Error { error });
    }

    fn take_peer(&mut self, now: Now, event: PeerEvent) {
        match event {
            // The peer was removed from the cluster just after its greeting.
            PeerEvent::Up { peer, link, .. } if self.parts.dialler.address_book.is_gone(peer) => {
                CloseCode::Gone.close(&link.connection)
            }
            PeerEvent::Frame { peer, channel: Channel::Requests, .. }
            | PeerEvent::Gone { by: peer }
            | PeerEvent::NotEncrypted { by: peer }
                if !self.accepts_from(peer) => {}
            PeerEvent::Up { peer, purpose, link } => {
                self.parts.cluster.greeted(peer, link.features);
                // If this connection replaces an earlier one, the messages in flight on the earlier one are lost.
                if let Some(earlier) = self.peers.link(peer, purpose).map(|link| link.id) {
                    self.lost(now, peer, purpose, earlier);
                }
                self.peers.connected(peer, purpose, link);
                match purpose {
                    Purpose::Membership => self.parts.membership.reachable(now.mono_ns, peer),
                    Purpose::Requests => {
                        self.show_epoch(now, peer);
                        self.parts.cluster.peer_up(peer);
                        self.report_peer_state(now, peer);
                    }
                    Purpose::Bulk => {}
                }
            }
            PeerEvent::Down { peer, purpose, id } => self.lost(now, peer, purpose, id),
            PeerEvent::Frame { peer, channel: Channel::Requests, frame, arrived_ns } => {
                self.handle_peer_frame(now, peer, frame, arrived_ns)
            }
            PeerEvent::Frame { peer, channel: Channel::Facts, frame, .. } => {
                match codec::decode::<FactsMessage>(frame) {
                    Ok(message) => self.parts.cluster.message(peer, message),
                    Err(error) => tracing::warn!(%peer, %error, "cannot decode cluster metadata"),
                }
            }
            PeerEvent::Frame { channel: Channel::Silent | Channel::Bulk, .. } => {}
            PeerEvent::Datagram { peer, datagram } => {
                if let Err(error) = self.parts.membership.datagram(now.mono_ns, peer, &datagram) {
                    tracing::debug!(%peer, %error, "a membership datagram was refused");
                }
            }
            PeerEvent::Duplicate => self.fail(RunError::DuplicateNode(self.parts.me)),
            PeerEvent::Gone { .. } => self.stop_as_removed(),
            PeerEvent::NotEncrypted { .. } => self.fail(RunError::NotEncrypted),
            PeerEvent::Announced { peer } => self.start_dialling(peer),
            PeerEvent::JoinRequest { member, answer } => {
                // The requester may have disconnected.
                let _ = answer.send(self.parts.cluster.welcome(&member));
            }
            PeerEvent::Deaf => self.fail(RunError::Deaf(Listener::Peers)),
        }
    }

    fn handle_peer_frame(&mut self, now: Now, peer: NodeId, frame: Bytes, arrived_ns: u64) {
        match codec::decode::<PeerFrame>(frame) {
            Ok(mut frame) => {
                let (epoch, revision) = (frame.epoch, frame.catalog.revision);
                if !age_message(now, arrived_ns, &mut frame.message) {
                    self.parts.admission.expired();
                }
                let partitions = self.parts.cluster.view().layout().partitions();
                let _span = telemetry::peer_span(peer, &frame.message, partitions).entered();
                tracing::trace!("received");
                if Foreground::of_message(&frame.message).is_some() {
                    self.parts.bulk.count_small_request();
                }
                self.parts.engine.handle(now, Input::Peer { from: peer, frame });
                if self.parts.engine.has_catalog_conflict(peer) {
                    self.parts.bulk.note_catalog_conflict(peer);
                } else {
                    self.parts.cluster.note_stamp(epoch, revision);
                }
            }
            // The message is corrupt or from a later version. The request will time out.
            Err(error) => {
                tracing::warn!(%peer, %error, "ignoring a message that cannot be decoded")
            }
        }
    }

    fn lost(&mut self, now: Now, peer: NodeId, purpose: Purpose, id: LinkId) {
        if !self.peers.disconnected(peer, purpose, id) {
            return;
        }
        match purpose {
            Purpose::Requests => {
                self.parts.cluster.peer_down(peer);
                self.report_peer_state(now, peer);
            }
            // The engine sees one connection per peer. Reporting a reconnection makes rebuilds and layout changes resend lost pages. It
            // also fails the requests in flight to that peer, so report one only if the engine may be waiting for a page.
            Purpose::Bulk if self.peers.take_heavy_wait(now, peer) => {
                tracing::info!(%peer, "the bulk connection was lost; transfers of records resume");
                self.parts.engine.handle(now, Input::PeerDown { node: peer });
                self.parts.engine.handle(now, Input::PeerUp { node: peer });
            }
            Purpose::Bulk | Purpose::Membership => {}
        }
    }

    /// Tells the engine and the bulk thread if a peer has come up or gone down.
    fn report_peer_state(&mut self, now: Now, node: NodeId) {
        let belongs = self.accepts_from(node) && self.parts.cluster.view().member(node).is_some();
        let Some(change) = self.peers.change(node, belongs) else { return };
        tracing::info!(peer = %node, ?change, "peer");
        // A peer's first frame can reveal a conflict before the peer counts as up. The conflict lasts until the peer goes down.
        if change == Change::Down || !self.parts.engine.has_catalog_conflict(node) {
            self.parts.bulk.set_alive(node, change == Change::Up);
        }
        let input = match change {
            Change::Up => {
                let store = self.parts.shard.stats();
                self.peers.note_may_lack(
                    node,
                    store.keys > 0 || store.index_backlog > 0 || store.reindexing,
                );
                Input::PeerUp { node }
            }
            Change::Down => Input::PeerDown { node },
        };
        self.parts.engine.handle(now, input);
    }

    fn tick(&mut self, now: Now) {
        if self.is_gone() {
            return;
        }
        if self.parts.engine.next_deadline().is_some_and(|due| due <= now.mono_ns) {
            self.parts.engine.handle(now, Input::Tick);
        }
        if self.parts.shard.next_deadline().is_some_and(|due| due <= now.mono_ns) {
            self.parts.shard.tick(self.parts.engine.store_time(now));
        }
        if self.parts.membership.next_deadline().is_some_and(|due| due <= now.mono_ns) {
            self.parts.membership.tick(now.mono_ns);
        }
        if self.parts.cluster.next_deadline() <= now.mono_ns {
            self.parts.cluster.tick(now.mono_ns);
        }
        self.log_wrong_clocks(now);
        self.check_disks(now);
        self.continue_stop(now);
    }

    fn next_deadline(&self) -> u64 {
        let Parts { engine, shard, membership, cluster, .. } = &self.parts;
        let stop = self.stopping.as_ref().map(Stopping::deadline_ns);
        [engine.next_deadline(), shard.next_deadline(), membership.next_deadline(), stop]
            .into_iter()
            .flatten()
            .fold(cluster.next_deadline(), u64::min)
    }

    /// Records a fatal error. Only the first one is returned from `run`.
    fn fail(&mut self, error: RunError) {
        tracing::error!(%error, "the node must stop");
        self.failed.get_or_insert(error);
    }
}

/// The kinds of background work that a request pauses or resumes.
fn paused_by(request: &Request) -> Vec<(TaskKind, bool)> {
    match request {
        Request::Hints(HintsAsk { paused: Some(paused) }) => vec![(TaskKind::Hints, *paused)],
        Request::Tasks(TasksAsk { kinds, paused: Some(paused) }) => {
            let is_meant =
                |kind: &TaskKind| kind.can_wait() && (kinds.is_empty() || kinds.contains(kind));
            TaskKind::ALL.into_iter().filter(is_meant).map(|kind| (kind, *paused)).collect()
        }
        _ => Vec::new(),
    }
}

/// Whole milliseconds since something arrived.
fn waited_ms(now: Now, arrived_ns: u64) -> u32 {
    u32::try_from(now.mono_ns.saturating_sub(arrived_ns) / NS_PER_MS).unwrap_or(u32::MAX)
}

/// Subtracts the queueing time from a request's deadline. Returns false if it has expired.
pub(super) fn age_request(now: Now, arrived_ns: u64, request: &mut Request) -> bool {
    let waited_ms = waited_ms(now, arrived_ns);
    if waited_ms == 0 {
        return true;
    }
    let Some(options) = request.options_mut() else { return true };
    // A deadline of 0 is invalid, and the engine refuses it.
    if options.deadline_ms > 0 && options.deadline_ms <= waited_ms {
        return false;
    }
    options.deadline_ms = options.deadline_ms.saturating_sub(waited_ms);
    true
}

/// Like [`age_request`], for a peer's message. Replies do not expire, because the waiting machine has its own timer.
pub(super) fn age_message(now: Now, arrived_ns: u64, message: &mut PeerMessage) -> bool {
    let (PeerMessage::Replicate { deadline_ms, .. }
    | PeerMessage::Hold { deadline_ms, .. }
    | PeerMessage::Accept { deadline_ms, .. }
    | PeerMessage::Deliver { deadline_ms, .. }
    | PeerMessage::Fetch { deadline_ms, .. }
    | PeerMessage::Explain { deadline_ms, .. }
    | PeerMessage::Forward { deadline_ms, .. }
    | PeerMessage::Scan { deadline_ms, .. }) = message
    else {
        return true;
    };
    *deadline_ms = deadline_ms.saturating_sub(waited_ms(now, arrived_ns));
    *deadline_ms > 0
}

impl Driver {
    /// Carries out effects until no machine has any left.
    pub(super) fn settle(&mut self, now: Now) {
        loop {
            let mut quiet = true;
            while let Some(output) = self.parts.membership.poll_output() {
                quiet = false;
                self.carry_membership(now, output);
            }
            while let Some(output) = self.parts.cluster.poll_output() {
                quiet = false;
                self.carry_cluster(now, output);
            }
            while let Some(effect) = self.parts.engine.poll_effect() {
                quiet = false;
                self.carry_engine(now, effect);
            }
            while let Some(event) = self.parts.shard.poll_event() {
                quiet = false;
                self.carry_store(now, event);
            }
            if quiet {
                break;
            }
        }
        // A possible loss is recorded before the commit that would hide it.
        self.parts.last_loss.follow(&self.parts.shard);
        self.parts.engine.note_last_loss(self.parts.last_loss.number());
        while let Some(job) = self.parts.shard.poll_job() {
            self.parts.workers.dispatch(job);
        }
    }

    fn carry_engine(&mut self, now: Now, effect: Effect) {
        match effect {
            Effect::Reply { client: ClientId::BULK, request_id, response } => {
                self.parts.bulk.reply(BulkInput::Answered { task: request_id, response });
            }
            Effect::Reply { client: ClientId::CLUSTER, request_id, response } => {
                self.parts.cluster.answered(request_id, response);
            }
            Effect::Reply { client: ClientId::GREETING, request_id, response } => {
                self.greetings.release(request_id, response);
            }
            // A removed node sends no errors: the client retries on another node when the connection closes.
            Effect::Reply { response: Response::Error { .. }, .. } if self.is_gone() => {}
            Effect::Reply { client, request_id, response } => {
                self.answer(now, (ClientNumber(client.0), request_id), response);
            }
            Effect::UploadVerdict { number, verdict } => {
                self.parts.bulk.reply(BulkInput::UploadVerdict { task: number, verdict });
            }
            Effect::FullySynced(number) => self.parts.bulk.reply(BulkInput::FullySynced(number)),
            Effect::Send { to, frame } => self.send(now, to, &frame),
            Effect::Store(request) => {
                let Parts { workers, shard, engine, .. } = &mut self.parts;
                workers.submit(shard, engine.store_time(now), request);
            }
            Effect::Keep(kept) => {
                self.parts.epoch_saver.save(kept.clone());
                self.keeping = Some(kept);
            }
            Effect::Adopted(epoch) => self.adopted(&epoch),
            Effect::Catalog(catalog) => self.adopted_catalog(catalog),
            Effect::KeepUp(upkeep) => {
                self.parts.shard.keep_up(self.parts.engine.store_time(now), upkeep)
            }
        }
    }

    /// Encodes a message into the peer's buffer. Without a connection or buffer space it is dropped, which the engine learns from
    /// `PeerDown` or a timeout.
    fn send(&mut self, now: Now, to: NodeId, frame: &PeerFrame) {
        if let Some(link) = self.peers.route(now, to, frame) {
            let write = |out: &mut Vec<u8>| {
                write_frame(out, PEER_FRAME_BYTES, |writer| frame.write(writer)).is_ok()
            };
            if !link.main.push(write) {
                tracing::debug!(peer = %to, "a message was dropped");
            }
        }
    }

    fn carry_store(&mut self, now: Now, event: StoreEvent) {
        if let StoreEvent::LargeValueReplaced { key, upload, partitions } = event {
            return self.parts.bulk.reply(BulkInput::Replaced { key, upload, partitions });
        }
        match &event {
            StoreEvent::Poisoned { reason } if self.stopping.is_some() && reason.is_no_space() => {
                tracing::warn!("the disk is full: the next start will replay more of the log");
                self.store_closed();
            }
            StoreEvent::Poisoned { reason } => self.fail(RunError::Poisoned(*reason)),
            StoreEvent::Damage(notice) => log_damage(notice),
            StoreEvent::Rebuilding { .. } => {
                tracing::info!(
                    "rebuild started: fetching this node's records from the other replicas"
                );
                self.parts.meters.fragments.note_lost_records();
                self.parts.bulk.reply(BulkInput::RecordsLost);
            }
            StoreEvent::Rebuilt { is_over: true, .. } => {
                tracing::info!("rebuild finished: all other replicas have sent their records");
            }
            StoreEvent::Closed => self.store_closed(),
            _ => {}
        }
        self.parts.engine.handle(now, Input::Store(event));
    }

    fn carry_membership(&mut self, now: Now, output: MembershipOutput) {
        match output {
            MembershipOutput::Send { to, datagram } => {
                if let Some(Link { connection, .. }) = self.peers.link(to, Purpose::Membership)
                    && let Err(error) = connection.send_datagram(datagram)
                {
                    // The datagram exceeds the path MTU, or the connection is lost. Gossip tolerates the loss.
                    tracing::debug!(peer = %to, %error, "a membership datagram was not sent");
                }
            }
            MembershipOutput::Up(Seed { node, .. }) => {
                self.peers.set_alive(node, true);
                self.report_peer_state(now, node);
            }
            MembershipOutput::Down(node) => {
                self.peers.set_alive(node, false);
                self.report_peer_state(now, node);
            }
            MembershipOutput::News { from, summary } => self.parts.cluster.heard(from, &summary),
            MembershipOutput::Renewed(renewal) => {
                tracing::warn!(
                    renewal,
                    "the cluster had declared this node down; it rejoins as a new incarnation"
                );
            }
        }
    }

    fn carry_cluster(&mut self, now: Now, output: ClusterOutput) {
        match output {
            ClusterOutput::Send { to, message } => {
                if let Some(facts) =
                    self.peers.link(to, Purpose::Requests).and_then(|link| link.facts.as_ref())
                {
                    facts.push(|out| {
                        write_frame(out, PEER_FRAME_BYTES, |writer| message.write(writer)).is_ok()
                    });
                }
            }
            ClusterOutput::Ask { number: request_id, request } => {
                let (client, request) = (ClientId::CLUSTER, *request);
                self.parts.engine.handle(now, Input::Client { client, request_id, request });
            }
            ClusterOutput::Announce(summary) => self.parts.membership.announce_fact(&summary),
            ClusterOutput::View(view) => {
                self.parts.bulk.set_view(Arc::clone(&view));
                self.parts.engine.handle(now, Input::View(view));
                self.follow_members(now);
                self.lost_stores.on_metadata_change();
                // The listener authenticates greetings with the same tokens that authorise requests.
                self.parts.access.send_replace(self.parts.cluster.access().clone());
                self.parts.revocation_lists.send_replace(self.parts.cluster.revocation_lists());
            }
            ClusterOutput::Save(content) => self.parts.saver.save(content),
            ClusterOutput::Kept => self.parts.engine.handle(now, Input::Kept),
            ClusterOutput::UploadQuery(peer) => self.report_peer_state(now, peer),
            ClusterOutput::Serves if self.is_gone() => {}
            ClusterOutput::Serves => self.parts.serves.send_modify(|serves| *serves = true),
            ClusterOutput::Outvoted if self.failed.is_some() => {}
            ClusterOutput::Outvoted => self.fail(RunError::OtherFounders),
            ClusterOutput::Reply { client, request_id, response } => {
                self.answer(now, (client, request_id), response);
            }
        }
    }
}

/// Logs corruption. Keys are user data, so only their hashes are logged.
fn log_damage(notice: &DamageNotice) {
    match notice {
        DamageNotice::Record { key, segment, offset } => tracing::warn!(
            partition = key.partition.0, key_hash = ?key.key_hash(), %segment, offset,
            "a record is damaged; fetching it from the other replicas"
        ),
        DamageNotice::Doubt { key } => tracing::info!(
            partition = key.partition.0, key_hash = ?key.key_hash(),
            "a record that replaced a damaged one may be incomplete until all other replicas have been read"
        ),
        DamageNotice::Unreadable { segment, offset } => {
            tracing::warn!(%segment, offset, "a file of the log cannot be read now; retrying");
        }
        DamageNotice::Segment { segment, bytes } => {
            tracing::warn!(%segment, bytes, "bytes of the log are damaged");
        }
        DamageNotice::IndexRebuildStarted => {
            tracing::warn!("the index is missing or damaged, and is rebuilt from the log");
        }
        DamageNotice::IndexRebuilt { repaired } => tracing::warn!(repaired, "the index is rebuilt"),
        DamageNotice::Tree { class, partition } => tracing::warn!(
            class = class.0,
            partition = partition.0,
            "the Merkle tree of a partition did not match its records and was recomputed"
        ),
    }
}

/// The progress of a shutdown.
pub(crate) struct Stopping {
    deadline_ns: u64,
    closing_store: bool,
    done: bool,
}

impl Stopping {
    /// When the shutdown stops waiting for requests in flight.
    pub(crate) fn deadline_ns(&self) -> u64 {
        self.deadline_ns
    }

    pub(crate) fn is_done(&self) -> bool {
        self.done
    }
}

impl Driver {
    /// Starts a graceful shutdown: refuses new requests and notifies the peers.
    pub(super) fn begin_stop(&mut self, now: Now) {
        if self.stopping.is_some() {
            return;
        }
        tracing::info!("stopping");
        let wait_ns = u64::try_from(limits::STOP_WITHIN.as_nanos()).unwrap_or(u64::MAX);
        let deadline_ns = now.mono_ns.saturating_add(wait_ns);
        self.stopping = Some(Stopping { deadline_ns, closing_store: false, done: false });
        self.parts.membership.leave(now.mono_ns);
    }

    /// Closes the store once the requests in flight are answered. At the deadline the node stops regardless: acknowledged writes are in the
    /// log, which the next start replays.
    pub(super) fn continue_stop(&mut self, now: Now) {
        let Some(stopping) = &mut self.stopping else { return };
        if now.mono_ns >= stopping.deadline_ns {
            tracing::warn!("shutdown timed out: stopping with requests in flight");
            stopping.done = true;
        } else if !stopping.closing_store && self.parts.engine.stats().requests == 0 {
            stopping.closing_store = true;
            self.parts.shard.begin_close(self.parts.engine.store_time(now));
        }
    }

    pub(super) fn store_closed(&mut self) {
        if let Some(stopping) = &mut self.stopping {
            stopping.done = true;
        }
    }

    /// Flushes the connections, with a timeout, and stops the threads.
    pub(super) async fn end(mut self, inbox: &mut Inbox) {
        // Reports are no longer read, and the bulk thread must not block on a full queue.
        inbox.bulk.close();
        let links =
            self.peers.links().flat_map(|link| std::iter::once(&link.main).chain(&link.facts));
        let connections: Vec<_> = self.clients.all().chain(links).cloned().collect();
        connections.iter().for_each(|outgoing| outgoing.close());
        let all_written = async {
            for outgoing in &connections {
                outgoing.finished().await;
            }
        };
        if timeout(limits::WRITE_OUT_WITHIN, all_written).await.is_err() {
            tracing::debug!("some connections did not receive their last replies");
        }
        self.parts.workers.stop();
        close_endpoint(&self.parts.dialler.endpoint).await;
        self.parts.bulk.stop();
        self.parts.saver.stop();
        self.parts.epoch_saver.stop();
    }
}

#[cfg(test)]
mod late_tests {
    use kvorum_protocol::message::{Get, Nothing, RequestOptions};
    use kvorum_protocol::{Key, OperationId, Request};

    use super::{age_message, age_request};
    use crate::engine::Now;
    use crate::peer_message::PeerMessage;

    const MS: u64 = 1_000_000;

    fn now(ms: u64) -> Now {
        Now { mono_ns: ms * MS, wall_ms: 0 }
    }

    fn get(deadline_ms: u32) -> Request {
        let options = RequestOptions { deadline_ms, ..RequestOptions::new(OperationId(1)) };
        let (bucket, key) = ("default".parse().unwrap(), Key::new(vec![1]).unwrap());
        Request::Get(Get::new(bucket, key, options))
    }

    fn left_ms(request: &Request) -> u32 {
        request.options().unwrap().deadline_ms
    }

    #[test]
    fn queueing_time_is_subtracted_and_an_expired_request_is_not_started() {
        let mut request = get(100);
        assert!(age_request(now(130), 100 * MS, &mut request));
        assert_eq!(left_ms(&request), 70);
        assert!(!age_request(now(170), 100 * MS, &mut request));
        let mut wrong = get(0);
        assert!(age_request(now(170), 100 * MS, &mut wrong), "wrong, and not late");
        assert!(age_request(now(9_999), 0, &mut Request::Topology(Nothing {})));
    }

    #[test]
    fn a_peers_question_ages_and_its_answer_does_not() {
        let forward = |deadline_ms| PeerMessage::Forward {
            stamp: 0,
            hops: 1,
            request: Box::new(get(1_000)),
            deadline_ms,
        };
        let mut message = forward(50);
        assert!(age_message(now(40), 0, &mut message));
        assert!(matches!(message, PeerMessage::Forward { deadline_ms: 10, .. }));
        assert!(!age_message(now(10), 0, &mut message));
        let outcome = crate::peer_message::ReplicateOutcome::Durable;
        let mut answer = PeerMessage::Replicated { outcome, held_for: 0 };
        assert!(age_message(now(9_999), 0, &mut answer));
    }
}
