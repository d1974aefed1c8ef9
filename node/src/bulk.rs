//! Large values: a pure state machine that stores and reads their erasure-coded parts.
//!
//! The engine holds a large value's manifest, and this machine holds its bytes. A value consists of *parts*, and a part of *pieces*. Each
//! piece is coded into *fragments*, which are stored on several *holders*. Transfers use their own thread and connections, so they do not
//! delay small requests. Like the engine, the machine does no I/O: inputs arrive through [`Bulk::handle`], and effects leave through
//! [`Bulk::poll_effect`].
//!
//! It makes no decisions about records. To learn whether a value is still live, it queries the engine as a client would.
//!
//! Readers ask all members if the preferred ones lack a fragment, so reads do not depend on the layout. After a layout change, fragments migrate in the
//! background (`maintenance`), and the machine reports to the engine how many remain.

mod holder;
mod inventory;
mod maintenance;
mod message;
mod placement;
mod request;
mod task;
mod tolerance;
mod upload_bytes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::message::{
    ArgumentKind, Features, GetRange, LargeValueStatus, LimitKind, PartHolders, PlacePart, Placed,
    Repair, RepairTarget, Request, RequestError, Response, ValueCount,
};
use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{Actor, BucketName, PartPlace, RecordKey, limits as bounds};
use kvorum_ring::{KeyHash, NodeId, PartitionId};
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::limits::{SCRUB_BYTES_PER_S, SCRUB_EVERY_MS};
use kvorum_store::{FragmentDone, FragmentHead, FragmentJob, FragmentName, Now};

pub use message::{BulkFrame, BulkMessage, Refusal};
pub use placement::row;
pub use tolerance::{Policy, Tolerance};

use crate::bulk::holder::{Holder, Reaction, Requester};
use crate::bulk::inventory::Inventory;
use crate::bulk::maintenance::backlog::Risk;
use crate::bulk::maintenance::monitor::Monitor;
use crate::bulk::maintenance::repair::RepairValues;
use crate::bulk::maintenance::round::Round;
use crate::bulk::maintenance::startup::{Startup, Step};
use crate::bulk::maintenance::visit::VisitUpload;
use crate::bulk::message::{Backlog, UploadName};
use crate::bulk::request::at_risk::ListValues;
use crate::bulk::request::direct::{Locate, StoreFragment};
use crate::bulk::request::discard::Discard;
use crate::bulk::request::location_cache::LocationCache;
use crate::bulk::request::parts::{FindParts, Wanted};
use crate::bulk::request::read::ReadRange;
use crate::bulk::request::unfinished::IfUnfinished;
use crate::bulk::request::write::{SealAll, StorePiece};
use crate::bulk::task::{Holders, Outcome, Progress, Question, Task, Turn, UNAWAITED, is_current};
use crate::engine::planted::Planted;
use crate::engine::{ClientId, ClusterView, Input, UploadQuery, Verdict};
use crate::epoch::CatalogPhase;
use crate::limits;

/// Settings.
#[derive(Clone, Copy, Debug)]
pub struct BulkOptions {
    /// Piece size of new parts, in bytes.
    pub piece_bytes: u32,
    /// Limit on the bytes of client pieces and ranges in flight.
    pub most_bytes: usize,
    /// How long a read waits for a holder before it also reads from others, in milliseconds.
    pub patience_ms: u64,
    /// How long a full or unresponsive holder is avoided, in milliseconds.
    pub avoid_ms: u64,
    /// Milliseconds between maintenance rounds.
    pub round_ms: u64,
    /// How long a node may be down before its fragments are reconstructed elsewhere, in milliseconds.
    pub away_ms: u64,
    /// How long an unsealed fragment is kept after its last write, in milliseconds.
    pub unsealed_ms: u64,
    /// Timeout for one step of migrating a fragment, in milliseconds.
    pub hand_over_ms: u64,
    /// Read rate of the scrub; 0 disables it.
    pub scrub_bytes_per_s: u64,
    /// Milliseconds from the start of one scrub pass to the start of the next.
    pub scrub_every_ms: u64,
    /// Whether maintenance skips the values that it has found in place, and reads try the preferred holders first. If false, the node
    /// visits every value in every round, as it does beside a member of an earlier release.
    pub trusts_placements: bool,
    /// The duration of the slow pass over all values, in milliseconds.
    pub slow_pass_ms: u64,
    /// A comparison splits a range that has more placements than this.
    pub listed_placements: usize,
    /// The planted bug to enable, in builds that include them.
    pub planted: Option<Planted>,
}

impl Default for BulkOptions {
    fn default() -> BulkOptions {
        BulkOptions {
            piece_bytes: bounds::PIECE_BYTES,
            most_bytes: limits::BULK_BYTES,
            patience_ms: limits::HOLDER_PATIENCE_MS,
            avoid_ms: limits::HOLDER_AVOIDED_MS,
            round_ms: limits::ROUND_MS,
            away_ms: limits::HOLDER_AWAY_MS,
            unsealed_ms: limits::UNSEALED_MS,
            hand_over_ms: limits::HAND_OVER_MS,
            scrub_bytes_per_s: SCRUB_BYTES_PER_S,
            scrub_every_ms: SCRUB_EVERY_MS,
            trusts_placements: true,
            slow_pass_ms: limits::SLOW_PASS_MS,
            listed_placements: limits::LISTED_PLACEMENTS,
            planted: None,
        }
    }
}

/// An input to [`Bulk::handle`].
#[derive(Clone, Debug)]
pub enum BulkInput {
    /// A client request that [`Bulk::takes`].
    Client {
        /// Its connection.
        client: ClientId,
        /// The connection's own number for this request.
        request_id: u64,
        /// The request.
        request: Request,
    },
    /// A message from a peer.
    Peer {
        /// The sender.
        from: NodeId,
        /// The message.
        frame: BulkFrame,
    },
    /// A peer has connected and named its features. Precedes its [`BulkInput::PeerUp`].
    Greeted {
        /// The peer.
        peer: NodeId,
        /// The features in its greeting.
        features: Features,
    },
    /// A peer can be reached from now on.
    PeerUp(NodeId),
    /// The connection to a peer was lost.
    PeerDown(NodeId),
    /// A disk job has finished.
    Disk {
        /// The job's number.
        job: u64,
        /// The outcome.
        done: FragmentDone,
    },
    /// The engine answered.
    Answered {
        /// The task that asked.
        task: u64,
        /// The answer.
        response: Response,
    },
    /// The engine has determined the state of an upload.
    UploadVerdict {
        /// The task that asked.
        task: u64,
        /// The upload's state.
        verdict: Verdict,
    },
    /// The engine has completed the [`BulkEffect::FullSync`] with this number.
    FullySynced(u64),
    /// The store has begun a rebuild. The lost records may include hints, so the disk counts as new again.
    RecordsLost,
    /// The disk has failed a test write. Repeated while that lasts, because nodes avoid a holder only for [`BulkOptions::avoid_ms`].
    DiskFault,
    /// The store has replaced or deleted a large value.
    Replaced {
        /// The hash of its key.
        key: KeyHash,
        /// Its upload.
        upload: Actor,
        /// The partitions of its parts.
        partitions: Vec<PartitionId>,
    },
    /// Members or layout changed.
    View(Arc<ClusterView>),
    /// Time passed.
    Tick,
}

/// An action that the caller has to carry out.
#[derive(Clone, Debug)]
pub enum BulkEffect {
    /// Answer a client.
    Reply {
        /// Its connection.
        client: ClientId,
        /// Its number for the request.
        request_id: u64,
        /// The answer.
        response: Response,
    },
    /// Pass a client's request to the engine, which completes and answers it.
    Pass {
        /// Its connection.
        client: ClientId,
        /// Its number for the request.
        request_id: u64,
        /// The request.
        request: Request,
    },
    /// Ask the engine of this node.
    Ask {
        /// Comes back with the answer.
        task: u64,
        /// The request.
        request: Request,
    },
    /// Ask the engine for the state of an upload.
    LookUpUpload(UploadQuery),
    /// Ask the engine for a full sync, under this number.
    FullSync(u64),
    /// Report this node's fragment counts to the engine: once it is ready, and whenever they change.
    Fragments(FragmentCount),
    /// Report the bytes of open uploads to the engine, whenever they change.
    UploadBytes(BTreeMap<BucketName, u64>),
    /// Send to a peer on the bulk connection.
    Send {
        /// The peer.
        to: NodeId,
        /// The message.
        frame: BulkFrame,
    },
    /// Submit a job to the disk workers.
    Disk {
        /// Comes back with the result.
        job: u64,
        /// What to do.
        what: FragmentJob,
    },
    /// Keep these bytes for the next [`Bulk::open`], in place of earlier ones. They may be lost or corrupted.
    SavePlacements {
        /// The slice of the inventory that they describe.
        slice: u16,
        /// Its placements.
        bytes: Bytes,
    },
}

/// A node's fragment counts, as in [`Input::Fragments`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FragmentCount {
    /// The `since` field of the epoch in which the counts were taken.
    pub since: u64,
    /// Fragments that still await migration, reconstruction or a check.
    pub to_move: u64,
    /// Fragments that are stored or being written, and at least 1 until those of a lost disk are replaced. On a leaving node, 0 is final.
    pub held: u64,
}

impl From<FragmentCount> for Input {
    fn from(FragmentCount { since, to_move, held }: FragmentCount) -> Input {
        Input::Fragments { since, to_move, held }
    }
}

/// What the maintenance of a node's large values takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Upkeep {
    /// Approximate bytes of memory for the list of this node's fragments.
    pub inventory_bytes: u64,
    /// The uploads that no visit has found in place since their last change. A restart must visit them.
    pub unsettled: u64,
    /// The visits since the start.
    pub visits: u64,
    /// Those of them that belong to the slow pass.
    pub slow_visits: u64,
}

/// Deterministic random numbers: the hash of the seed and a counter.
#[derive(Clone, Debug)]
struct Draws {
    seed: u64,
    drawn: u64,
}

impl Draws {
    fn next(&mut self) -> u64 {
        self.drawn += 1;
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.seed.to_le_bytes());
        bytes[8..].copy_from_slice(&self.drawn.to_le_bytes());
        let hash = blake3::hash(&bytes);
        let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
        u64::from_le_bytes(*first)
    }
}

enum Event {
    Start,
    Answer { from: NodeId, number: u32, answer: BulkMessage },
    Response(Box<Response>),
    Verdict(Verdict),
    ChildEnded,
    Deadline,
}

/// The receiver of a task's outcome.
#[derive(Clone, Copy)]
enum Origin {
    Client {
        client: ClientId,
        request_id: u64,
    },
    /// Another task.
    Task(u64),
    /// The maintenance round, which visits this upload.
    Round(UploadName),
    /// The monitor, whose comparisons record their own outcome.
    Monitor,
}

struct Running {
    task: Box<dyn Task>,
    origin: Origin,
    /// Upper bound on the task's memory.
    bytes: usize,
    alarm_ns: u64,
    /// The recipient of each unanswered request, by request number.
    open: BTreeMap<u32, NodeId>,
}

/// The oldest pending job that writes a fragment.
#[derive(Clone, Copy)]
struct PendingWrite {
    job: u64,
    /// When the peers are warned next if it is still pending, in monotonic nanoseconds.
    check_ns: u64,
    is_hung: bool,
}

/// The state machine for one node's large values.
pub struct Bulk {
    me: NodeId,
    options: BulkOptions,
    view: Arc<ClusterView>,
    peers: Holders,
    holder: Holder,
    locations: LocationCache,
    draws: Draws,
    running: BTreeMap<u64, Running>,
    next_task: u64,
    /// Task deadlines as `(time, task)`.
    alarms: BTreeSet<(u64, u64)>,
    /// Sum of the running tasks' `bytes`.
    bytes: usize,
    round: Round,
    visits: u64,
    monitor: Monitor,
    startup: Startup,
    record_losses: u64,
    /// Earliest time for the next `CannotWrite` broadcast, in monotonic nanoseconds.
    warned_ns: u64,
    oldest_write: Option<PendingWrite>,
    /// The counts last reported to the engine.
    reported_count: Option<FragmentCount>,
    effects: VecDeque<BulkEffect>,
}

impl Bulk {
    /// Creates the machine for a node that stores the fragments `held`. All peers start as down. `seed` must differ from run to run.
    ///
    /// A disk without fragments counts as new, unless [`Bulk::with_new_disk`] says otherwise.
    pub fn new(
        me: NodeId,
        options: BulkOptions,
        seed: u64,
        view: Arc<ClusterView>,
        held: Vec<FragmentName>,
    ) -> Bulk {
        Bulk::open(me, options, seed, view, held, [])
    }

    /// Like [`Bulk::new`], with the bytes of each slice's last [`BulkEffect::SavePlacements`].
    pub fn open(
        me: NodeId,
        options: BulkOptions,
        seed: u64,
        view: Arc<ClusterView>,
        held: Vec<FragmentName>,
        saved: impl IntoIterator<Item = Bytes>,
    ) -> Bulk {
        let mut draws = Draws { seed, drawn: 0 };
        // Start at a random number, so that replies meant for an earlier run match no task.
        let next_task = draws.next() >> 1;
        let mut startup = Startup::new(me, next_task, options.planted);
        startup.set_new_disk(held.is_empty());
        let mut inventory = Inventory::new(me, held, options.planted);
        inventory.follow_epoch(&view.epoch);
        let first_key = KeyHash(u128::from(draws.next()) << 64);
        let mut round = Round::default();
        if options.trusts_placements {
            saved.into_iter().for_each(|slice| inventory.restore(&slice));
            let is_omitted = Planted::NoSlowPass.is_armed(options.planted);
            let slow_pass_ms = if is_omitted { u64::MAX / NS_PER_MS } else { options.slow_pass_ms };
            round = Round::with_passes(slow_pass_ms, first_key);
        }
        let mut holder = Holder::new(inventory, first_key, options.planted);
        holder.expect_moves();
        holder.begin_check();
        holder.set_leaving(is_leaving(&view, me));
        holder.upload_bytes_mut().follow_view(&view);
        let mut bulk = Bulk {
            me,
            options,
            view,
            peers: Holders::default(),
            holder,
            locations: LocationCache::default(),
            draws,
            running: BTreeMap::new(),
            next_task,
            alarms: BTreeSet::new(),
            bytes: 0,
            round,
            visits: 0,
            monitor: Monitor::default(),
            startup,
            record_losses: 0,
            warned_ns: 0,
            oldest_write: None,
            reported_count: None,
            effects: VecDeque::new(),
        };
        bulk.retry_migrations(Now::default());
        bulk.report_count();
        bulk
    }

    /// Sets whether the disk is new. The caller has to remember that across restarts, until [`Bulk::has_new_disk`] returns false.
    #[must_use]
    pub fn with_new_disk(mut self, is_new: bool) -> Bulk {
        self.startup.set_new_disk(is_new);
        self.holder.set_keeps_garbage(is_new && !self.holder.inventory().is_empty());
        self
    }

    /// Whether the disk is new, and the members have yet to confirm that it has its share of the fragments.
    pub fn has_new_disk(&self) -> bool {
        self.startup.has_new_disk()
    }

    /// Whether a request is for this machine, and not for the engine.
    pub fn takes(request: &Request) -> bool {
        matches!(
            request,
            Request::PlacePart(_)
                | Request::PutPiece(_)
                | Request::SealPart(_)
                | Request::UploadedParts(_)
                | Request::TakeParts(_)
                | Request::FinishUpload(_)
                | Request::GetRange(_)
                | Request::PutFragment(_)
                | Request::LocatePart(_)
                | Request::AtRisk(_)
                | Request::DiscardParts(_)
                | Request::Repair(Repair { target: RepairTarget::Key { .. }, .. })
        )
    }

    /// Status of the values that have fragments on this node. `bytes` is left at 0, because this machine does not track sizes.
    pub fn status(&self) -> LargeValueStatus {
        let (unsettled, is_heeded) = (self.holder.unsettled(), self.heeds_fragments());
        let status = LargeValueStatus {
            fragments: self.holder.inventory().fragments() as u64,
            bytes: 0,
            is_starting: self.startup.is_open(),
            has_new_disk: self.startup.needs_full_sync(&self.view),
            unreadable: unsettled.needing_absent_nodes(),
            unchecked: self.unchecked(),
            at_risk: self.at_risk(&[Risk::Waiting, Risk::Repairing]),
            lost: unsettled.count(&[Risk::Lost]),
        };
        if is_heeded { status } else { LargeValueStatus::default() }
    }

    /// The unchecked values, and one for each comparison that may find more.
    fn unchecked(&self) -> u64 {
        self.holder.unsettled().unchecked() + self.awaited_comparisons()
    }

    fn awaited_comparisons(&self) -> u64 {
        let is_ignored = Planted::ComparisonNotAwaited.is_armed(self.options.planted);
        if is_ignored { 0 } else { self.holder.comparisons().awaited(&self.peers) }
    }

    /// Counts the values in the backlog with these risks, and the settled values that have a holder that is down.
    fn at_risk(&self, risks: &[Risk]) -> ValueCount {
        let visited = self.holder.unsettled().count(risks);
        let settled = self.holder.inventory().waiting();
        ValueCount {
            known: visited.known + settled.known,
            counted: visited.counted + settled.counted,
        }
    }

    /// Figures for metrics and the memory limit.
    pub fn upkeep(&self) -> Upkeep {
        let inventory = self.holder.inventory();
        Upkeep {
            inventory_bytes: inventory.memory_bytes(),
            unsettled: inventory.due() as u64,
            visits: self.visits,
            slow_visits: self.round.slow_visits(),
        }
    }

    /// Whether to [split](kvorum_store::FragmentDirectory::split) the directory of the fragments. Earlier releases would not find them
    /// afterwards, but none of those can run in a cluster that has a catalog. A new sole member may never start one, and cannot be
    /// downgraded either.
    pub fn needs_subdirectories(&self) -> bool {
        let is_final =
            self.view.epoch.catalog != CatalogPhase::Absent || self.view.is_new_and_alone();
        is_final && self.holder.inventory().fragments() >= limits::FLAT_FRAGMENTS
    }

    /// The uploads that need no visit as long as their other holders have the same placement.
    pub fn settled_uploads(&self) -> impl Iterator<Item = Actor> {
        self.holder.inventory().settled().map(|name| name.upload)
    }

    /// The sealed fragments that this node holds, ascending.
    pub fn fragments(&self) -> impl Iterator<Item = FragmentName> {
        self.holder.inventory().names()
    }

    /// The next slice for which a [`BulkEffect::SavePlacements`] is outstanding. Save them all before the node stops.
    pub fn take_unsaved(&mut self) -> Option<(u16, Bytes)> {
        self.holder.inventory_mut().take_unsaved()
    }

    /// Whether the peers have confirmed since the start that this node lacks no fragments.
    pub fn has_its_fragments(&self) -> bool {
        self.startup.has_its_fragments() || !self.heeds_fragments()
    }

    /// Whether the startup check has passed. With a new disk, that includes the full syncs.
    pub fn is_ready(&self) -> bool {
        self.has_its_fragments() && !self.startup.is_in_full_sync()
    }

    /// The number of [`BulkInput::RecordsLost`] so far. A caller on another thread can tell from it whether readiness is current.
    pub fn record_losses(&self) -> u64 {
        self.record_losses
    }

    fn heeds_fragments(&self) -> bool {
        !Planted::ReadyWithoutFragments.is_armed(self.options.planted)
    }

    /// The number of fragments found corrupt or missing since startup.
    pub fn damaged_fragments(&self) -> u64 {
        self.holder.damaged()
    }

    /// Whether a fragment is still marked for dropping although no task is running. The simulator checks that this never happens.
    pub fn has_abandoned_offer(&self) -> bool {
        self.running.is_empty() && self.holder.has_offers()
    }

    /// Returns the oldest pending effect.
    pub fn poll_effect(&mut self) -> Option<BulkEffect> {
        self.effects.pop_front()
    }

    /// When to call [`Bulk::handle`] with [`BulkInput::Tick`] at the latest, in monotonic nanoseconds.
    pub fn next_deadline(&self) -> Option<u64> {
        let alarm_ns = self.alarms.first().map(|(at_ns, _)| *at_ns);
        let (round_ns, holder_ns) =
            (self.round.next_ns(&self.holder), self.holder.next_ns(&self.options));
        let compare_ns = self.holder.comparisons().next_ns(&self.peers);
        let hung_ns = self.oldest_write.map(|write| write.check_ns);
        let others = [self.startup.next_ns(), self.monitor.next_ns(), hung_ns];
        [alarm_ns, round_ns, holder_ns, compare_ns].into_iter().chain(others).flatten().min()
    }

    /// Takes one input.
    pub fn handle(&mut self, now: Now, input: BulkInput) {
        match input {
            BulkInput::Client { client, request_id, request } => {
                self.ask(now, Origin::Client { client, request_id }, request);
            }
            BulkInput::Peer { from, .. } if self.view.epoch.gone.contains(&from) => {}
            BulkInput::Peer { from, frame } => self.handle_message(now, from, frame),
            BulkInput::Greeted { peer, features } => self.peers.note_greeting(peer, features),
            BulkInput::PeerUp(node) => {
                self.peers.on_peer_up(node);
                self.holder.inventory_mut().set_reachable(node, true);
                self.holder.unsettled_mut().mark_waiting();
                self.round.hurry(now);
                self.retry_migrations(now);
            }
            BulkInput::PeerDown(node) => {
                self.round.hurry(now);
                self.handle_peer_down(now, node);
            }
            BulkInput::Disk { job, done } => self.finish_job(now, job, done),
            BulkInput::Answered { task, response } => {
                self.turn(now, task, Event::Response(Box::new(response)));
            }
            BulkInput::UploadVerdict { task, verdict } => {
                self.turn(now, task, Event::Verdict(verdict));
            }
            BulkInput::FullySynced(number) => self.startup.end_full_sync(number),
            BulkInput::RecordsLost => self.handle_lost_records(),
            BulkInput::DiskFault => {
                self.warned_ns = 0;
                self.warn_peers(now);
                self.monitor.list_now(now);
            }
            BulkInput::Replaced { key, upload, partitions } => {
                self.announce_replaced(UploadName { key, upload }, &partitions);
            }
            BulkInput::View(view) => self.set_view(now, view),
            BulkInput::Tick => {}
        }
        while let Some((at_ns, task)) =
            self.alarms.first().copied().filter(|(at, _)| *at <= now.mono_ns)
        {
            self.alarms.remove(&(at_ns, task));
            self.turn(now, task, Event::Deadline);
        }
        self.monitor(now);
        let is_changing = !self.view.epoch.is_settled();
        // A visit may end at once, so the number per input is limited too.
        for _ in 0..self.round.most_visits() {
            let next = self.round.next(now, self.options.round_ms, is_changing, &self.holder);
            let Some(visit) = next else { break };
            self.visits += 1;
            let task = VisitUpload::new(visit, self.view.epoch.number);
            self.start(now, Origin::Round(visit.upload), 0, Box::new(task), 0);
        }
        let scrubbed = self.holder.maintain(now, &self.options);
        for (job, what) in scrubbed.into_iter().chain(self.holder.remove_dropped()) {
            self.effects.push_back(BulkEffect::Disk { job, what });
        }
        self.check_for_hung_disk(now);
        self.advance_startup(now);
        self.report_count();
        if let Some(bytes) = self.holder.upload_bytes_mut().take_changed() {
            self.effects.push_back(BulkEffect::UploadBytes(bytes));
        }
    }

    /// A hung disk returns no error, so the peers would keep placing fragments on it. They are warned for as long as it hangs.
    fn check_for_hung_disk(&mut self, now: Now) {
        let oldest = self.holder.oldest_write();
        match self.oldest_write.filter(|write| Some(write.job) == oldest) {
            None => {
                let check_ns = now.after_ms(limits::HUNG_DISK_MS);
                self.oldest_write =
                    oldest.map(|job| PendingWrite { job, check_ns, is_hung: false });
            }
            Some(PendingWrite { job, check_ns, .. }) if check_ns <= now.mono_ns => {
                self.warn_peers(now);
                self.oldest_write =
                    Some(PendingWrite { job, check_ns: self.warned_ns, is_hung: true });
            }
            Some(_) => {}
        }
    }

    /// Whether the disk has completed no write of a fragment for [too long](limits::HUNG_DISK_MS).
    pub fn has_hung_disk(&self) -> bool {
        self.oldest_write.is_some_and(|write| write.is_hung)
    }

    fn handle_lost_records(&mut self) {
        self.record_losses += 1;
        if self.startup.require_full_sync() {
            self.holder.begin_check();
        }
    }

    fn advance_startup(&mut self, now: Now) {
        let polled = loop {
            self.startup.handle_report(self.me, self.backlog(self.me));
            match self.startup.advance(now, &self.view, &self.peers) {
                Step::CheckAgain if self.startup.is_in_full_sync() => self.begin_full_sync(self.me),
                Step::CheckAgain => self.holder.begin_check(),
                Step::Poll(peers) => break peers,
            }
        };
        if self.holder.keeps_garbage() && !self.has_new_disk() {
            self.holder.set_keeps_garbage(false);
            self.round.hurry(now);
        }
        for to in polled {
            let message = BulkMessage::Check { is_full_sync: self.startup.is_in_full_sync() };
            let frame = BulkFrame { task: self.startup.check, number: 0, message };
            self.effects.push_back(BulkEffect::Send { to, frame });
        }
    }

    fn begin_full_sync(&mut self, requester: NodeId) {
        let number = self.startup.begin_full_sync(requester);
        self.effects.push_back(BulkEffect::FullSync(number));
    }

    /// This node's report to a node that has requested a check.
    fn backlog(&self, requester: NodeId) -> Backlog {
        let unsettled = self.holder.unsettled();
        let waiting = self.at_risk(&[Risk::Waiting]).known;
        let waits_for_node = waiting > 0 && !self.peers.reaches_all(self.me, &self.view);
        Backlog {
            unchecked: self.unchecked(),
            repairing: unsettled.count(&[Risk::Repairing]).known,
            lacking: unsettled.lacked_by(requester),
            waiting: if waits_for_node { waiting } else { unsettled.with_unreadable_headers() },
            is_syncing: self.startup.is_syncing_for(requester),
        }
    }

    fn report_count(&mut self) {
        let to_move = self.holder.unsettled().fragments() + self.awaited_comparisons();
        let mut held = self.holder.relied_on();
        // Only this node's readiness shows that the fragments of its lost disk are missing. It must not leave until they are replaced.
        if self.has_new_disk() && !self.has_its_fragments() {
            held = held.max(1);
        }
        let is_early = Planted::OffEarly.is_armed(self.options.planted);
        let held = if is_early && is_leaving(&self.view, self.me) { 0 } else { held };
        let count = FragmentCount { since: self.view.epoch.since, to_move, held };
        // Until this node has its fragments, other holders may not have counted the fragments that it lacks. A leaving node reports
        // anyway: the others recount once it has left, and some of their checks cannot finish before that.
        let is_known = self.has_its_fragments() || is_leaving(&self.view, self.me);
        if is_known && self.reported_count.replace(count) != Some(count) {
            self.effects.push_back(BulkEffect::Fragments(count));
        }
    }

    fn set_view(&mut self, now: Now, view: Arc<ClusterView>) {
        let before = std::mem::replace(&mut self.view, Arc::clone(&view));
        let policy = |view, class| Policy::of(view, class, self.options.planted);
        let mut classes = view.layout().classes().map(|class| class.id());
        let asks_more = classes.any(|it| !policy(&view, it).follows_from(&policy(&before, it)));
        self.holder.follow_epoch(&view.epoch);
        self.holder.upload_bytes_mut().follow_view(&view);
        if self.startup.follow_view(&before, &view) {
            self.holder.begin_check();
        }
        let (before, epoch) = (&before.epoch, &view.epoch);
        self.holder.set_leaving(is_leaving(&view, self.me));
        if asks_more || before.layout.name() != epoch.layout.name() || before.gone != epoch.gone {
            self.holder.expect_moves();
            self.round.restart();
            self.locations = LocationCache::default();
        }
        let skips_check = Planted::StricterPolicyUnchecked.is_armed(self.options.planted);
        if asks_more && !skips_check || before.gone != epoch.gone {
            self.holder.begin_check();
        }
        if before.number != epoch.number {
            self.reported_count = None;
            self.retry_migrations(now);
        }
        for node in epoch.gone.difference(&before.gone) {
            self.handle_peer_down(now, *node);
        }
    }

    /// Schedules a retry soon if the layout has ever changed, because a change may be waiting for fragments to migrate.
    fn retry_migrations(&mut self, now: Now) {
        if self.view.epoch.number > 0 {
            self.round.retry_soon(now);
        }
    }

    fn finish_job(&mut self, now: Now, job: u64, done: FragmentDone) {
        match done {
            FragmentDone::Written => self.peers.note_write(self.me),
            FragmentDone::Failed(error)
                if self.holder.is_writing(job) && holder::is_disk_failure(error) =>
            {
                self.warn_peers(now);
            }
            FragmentDone::Listed(ref listing) => self.handle_listing(now, listing),
            _ => {}
        }
        // These new fragments may have been placed under an earlier layout, and may have to migrate.
        let doubted = match &done {
            _ if self.view.epoch.number == 0 => Vec::new(),
            FragmentDone::Sealed(fragment) if self.is_misplaced(&fragment.head) => {
                vec![fragment.head.name()]
            }
            FragmentDone::Shared(names) => names.clone(),
            _ => Vec::new(),
        };
        let damaged_before = self.holder.damaged();
        let answer = self.holder.done(now, job, done, &self.options);
        if self.holder.damaged() > damaged_before {
            self.monitor.list_now(now);
        }
        for name in &doubted {
            self.holder.expect_move(name);
            self.retry_migrations(now);
        }
        if let Some((requester, answer)) = answer {
            self.answer(now, requester, answer);
        }
    }

    /// Tells all peers that this node's disk takes no fragments, because the client may retry the placement through any node.
    fn warn_peers(&mut self, now: Now) {
        self.peers.note_refusal(self.me, now);
        if now.mono_ns < self.warned_ns {
            return;
        }
        self.warned_ns = now.after_ms(self.options.avoid_ms / 2);
        for to in self.peers.up.iter().copied().filter(|node| is_current(&self.view, *node)) {
            let frame = BulkFrame { task: 0, number: UNAWAITED, message: BulkMessage::CannotWrite };
            self.effects.push_back(BulkEffect::Send { to, frame });
        }
    }

    /// Whether one more fragment would put this node over its quota for the part.
    fn is_misplaced(&self, head: &FragmentHead) -> bool {
        let row = row(&self.view, head.partition);
        let quotas = self.policy(&head.key).quotas(head.coding.fragments(), &row);
        let own = row.iter().zip(quotas).find(|(node, _)| **node == self.me);
        own.is_none_or(|(_, quota)| self.holder.load(&head.name()) >= quota)
    }

    fn policy(&self, key: &RecordKey) -> Policy {
        Policy::of(&self.view, key.class, self.options.planted)
    }

    /// Starts a request, or answers it with an error.
    fn ask(&mut self, now: Now, origin: Origin, request: Request) {
        if let Err(error) = self.begin(now, origin, request) {
            self.answer_to(now, origin, Outcome::Answer(Response::Error { error }));
        }
    }

    /// Delivers a task's outcome to its origin.
    fn answer_to(&mut self, now: Now, origin: Origin, outcome: Outcome) {
        match (origin, outcome) {
            (Origin::Client { client, request_id }, Outcome::Answer(response)) => {
                self.effects.push_back(BulkEffect::Reply { client, request_id, response });
            }
            (Origin::Client { client, request_id }, Outcome::Pass(request)) => {
                self.effects.push_back(BulkEffect::Pass { client, request_id, request });
            }
            (Origin::Task(parent), Outcome::Answer(response)) => {
                self.turn(now, parent, Event::Response(Box::new(response)));
            }
            _ => {}
        }
    }

    fn handle_message(&mut self, now: Now, from: NodeId, frame: BulkFrame) {
        let BulkFrame { task, number, message } = frame;
        let requester = Requester { node: from, task, number };
        match message {
            BulkMessage::Checked(backlog) if task == self.startup.check => {
                return self.startup.handle_report(from, backlog);
            }
            _ if message.is_answer() => {
                return self.handle_answer(now, from, task, number, message);
            }
            // Wait until the sender is known to be up, or the checks would treat it as down.
            BulkMessage::Check { .. } if !self.peers.up.contains(&from) => return,
            BulkMessage::Check { is_full_sync } => {
                match (self.startup.is_new_check(from, task), is_full_sync) {
                    (true, true) => self.begin_full_sync(from),
                    (true, false) => self.holder.on_node_restart(from),
                    (false, _) => {}
                }
                return self.answer(now, requester, BulkMessage::Checked(self.backlog(from)));
            }
            BulkMessage::CannotWrite => return self.peers.note_refusal(from, now),
            BulkMessage::Tend(upload) => {
                self.round.order(upload);
                // Two holders that wait for each other must not reset each other's backoff.
                if number != UNAWAITED {
                    self.retry_migrations(now);
                }
            }
            _ => {}
        }
        match self.holder.handle_message(now, (from, message), &self.options) {
            Reaction::Nothing => {}
            Reaction::Answer(answer) => self.answer(now, requester, answer),
            Reaction::Disk(what) => {
                let job = self.holder.wait_for(requester, &what);
                self.effects.push_back(BulkEffect::Disk { job, what });
            }
        }
    }

    /// Sends the local holder's reply to the requester.
    fn answer(&mut self, now: Now, requester: Requester, message: BulkMessage) {
        let Requester { node, task, number } = requester;
        match node == self.me {
            true => self.handle_answer(now, node, task, number, message),
            false => {
                let frame = BulkFrame { task, number, message };
                self.effects.push_back(BulkEffect::Send { to: node, frame });
            }
        }
    }

    /// Passes a reply to its task. Only the first reply from the node that was asked counts.
    fn handle_answer(
        &mut self,
        now: Now,
        from: NodeId,
        task: u64,
        number: u32,
        answer: BulkMessage,
    ) {
        let Some(running) = self.running.get_mut(&task) else { return };
        if running.open.get(&number) == Some(&from) {
            running.open.remove(&number);
            self.turn(now, task, Event::Answer { from, number, answer });
        }
    }

    /// Marks a peer as down and fails the requests that it has not answered.
    fn handle_peer_down(&mut self, now: Now, node: NodeId) {
        self.peers.on_peer_down(node, now);
        self.holder.inventory_mut().set_reachable(node, false);
        let asked = |(task, running): (&u64, &Running)| {
            let open = running.open.iter().filter(|(_, asked)| **asked == node);
            open.map(|(number, _)| (*task, *number)).collect::<Vec<_>>()
        };
        let lost: Vec<(u64, u32)> = self.running.iter().flat_map(asked).collect();
        for (task, number) in lost {
            let answer = BulkMessage::Refused { reason: Refusal::Unreachable };
            self.handle_answer(now, node, task, number, answer);
        }
    }
}

/// The life cycle of tasks.
impl Bulk {
    /// Checks a request and starts its task.
    fn begin(&mut self, now: Now, from: Origin, request: Request) -> Result<(), RequestError> {
        let deadline_ms = request.options().map_or(0, |options| options.deadline_ms);
        if let Some(outcome) = for_archived_contents(&request) {
            self.answer_to(now, from, outcome?);
            return Ok(());
        }
        let (task, bytes): (Box<dyn Task>, usize) = match request {
            Request::PlacePart(place) => return self.place_part(now, from, &place),
            Request::PutPiece(piece) => {
                let key = self.view.record_key(&piece.bucket, &piece.key)?;
                self.check_piece(&piece.place, piece.piece, piece.bytes.len())?;
                let bytes = 2 * piece.bytes.len();
                let policy = self.policy(&key);
                (Box::new(StorePiece::new(key, piece, policy)), bytes)
            }
            Request::PutFragment(fragment) => {
                let key = self.view.record_key(&fragment.bucket, &fragment.key)?;
                let length = fragment.piece_length as usize;
                self.check_piece(&fragment.place, fragment.piece, length)?;
                let bytes = fragment.bytes.len();
                (Box::new(StoreFragment::new(key, fragment).ok_or(INVALID)?), bytes)
            }
            Request::LocatePart(locate) => {
                let key = self.view.record_key(&locate.bucket, &locate.key)?.key_hash();
                (Box::new(Locate::new(UploadName { key, upload: locate.upload }, locate.part)), 0)
            }
            Request::SealPart(seal) => {
                let key = self.view.record_key(&seal.bucket, &seal.key)?;
                self.check_seal(&seal.place, seal.length)?;
                let sealed = (seal.upload, Some(seal.place.id));
                let task = Box::new(SealAll::new(&key, seal, self.policy(&key)));
                (Box::new(IfUnfinished::new(key, sealed, task)), 0)
            }
            Request::UploadedParts(upload) => {
                let key = self.view.record_key(&upload.bucket, &upload.key)?;
                (Box::new(FindParts::new(key, upload.upload, Wanted::Readable)), 0)
            }
            Request::TakeParts(take) => {
                let key = self.view.record_key(&take.bucket, &take.key)?;
                let from = UploadName { key: key.key_hash(), upload: take.from };
                let task = Box::new(FindParts::new(key.clone(), take.upload, Wanted::Take(from)));
                (Box::new(IfUnfinished::new(key, (take.upload, None), task)), 0)
            }
            Request::FinishUpload(finish) => {
                let key = self.view.record_key(&finish.bucket, &finish.key)?;
                check_parts(finish.parts.len())?;
                (Box::new(FindParts::new(key, finish.upload, Wanted::Finish(finish))), 0)
            }
            Request::DiscardParts(upload) => {
                let key = self.view.record_key(&upload.bucket, &upload.key)?;
                (Box::new(Discard { key, upload: upload.upload }), 0)
            }
            Request::AtRisk(list) => (Box::new(ListValues::new(&list).ok_or(INVALID)?), 0),
            Request::GetRange(range) => {
                let key = self.view.record_key(&range.bucket, &range.key)?;
                check_range(&range)?;
                let bytes = 2 * range.length as usize;
                (Box::new(ReadRange::new(key, range)), bytes)
            }
            Request::Repair(repair) => {
                let RepairTarget::Key { bucket, key } = &repair.target else { return Err(INVALID) };
                let key = self.view.record_key(bucket, key)?;
                (Box::new(RepairValues::new(key, repair)), 0)
            }
            _ => return Err(INVALID),
        };
        // One request is always admitted, whatever its size.
        if self.bytes > 0 && self.bytes + bytes > self.options.most_bytes {
            return Err(RequestError::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS });
        }
        self.start(now, from, deadline_ms, task, bytes);
        Ok(())
    }

    fn place_part(
        &mut self,
        now: Now,
        origin: Origin,
        asked: &PlacePart,
    ) -> Result<(), RequestError> {
        let key = self.view.record_key(&asked.bucket, &asked.key)?;
        check_parts(asked.number as usize + 1)?;
        let (mut alarm_ns, mut open) = (0, BTreeMap::new());
        let mut turn = turn_of(self, now, &mut alarm_ns, &mut open);
        let place = placement::place(&mut turn, &key, asked.number)?;
        self.answer_to(now, origin, Outcome::Answer(Response::Placed(Placed { place })));
        Ok(())
    }

    fn check_seal(&self, place: &PartPlace, length: u32) -> Result<(), RequestError> {
        let fits =
            (1..=bounds::PART_BYTES).contains(&length) && placement::is_valid(place, &self.view);
        if fits { Ok(()) } else { Err(INVALID) }
    }

    fn check_piece(
        &self,
        place: &PartPlace,
        piece: u32,
        length: usize,
    ) -> Result<(), RequestError> {
        let piece_bytes = place.coding.piece_bytes;
        let fits = placement::is_valid(place, &self.view)
            && (1..=piece_bytes as usize).contains(&length)
            && u64::from(piece) * u64::from(piece_bytes) + length as u64
                <= u64::from(bounds::PART_BYTES);
        if fits { Ok(()) } else { Err(INVALID) }
    }

    fn start(
        &mut self,
        now: Now,
        origin: Origin,
        deadline_ms: u32,
        task: Box<dyn Task>,
        bytes: usize,
    ) {
        let alarm_ns = now.after_ms(deadline_ms.into());
        self.next_task += 1;
        let (number, open) = (self.next_task, BTreeMap::new());
        self.bytes += bytes;
        self.running.insert(number, Running { task, origin, bytes, alarm_ns, open });
        self.alarms.insert((alarm_ns, number));
        self.turn(now, number, Event::Start);
    }

    /// Delivers an event to a task and carries out the resulting actions.
    fn turn(&mut self, now: Now, number: u64, event: Event) {
        let Some(mut running) = self.running.remove(&number) else { return };
        self.alarms.remove(&(running.alarm_ns, number));
        let mut turn = turn_of(self, now, &mut running.alarm_ns, &mut running.open);
        let progress = dispatch(running.task.as_mut(), &mut turn, event);
        let Turn { questions, to_engine, request, look_up, start, outcome, .. } = turn;
        let origin = running.origin;
        match progress {
            Progress::Waiting => {
                self.alarms.insert((running.alarm_ns, number));
                self.running.insert(number, running);
            }
            Progress::Done => self.bytes -= running.bytes,
        }
        if let Some(request) = to_engine {
            self.effects.push_back(BulkEffect::Ask { task: number, request });
        }
        if let Some(Question { key, upload, thoroughly, needs_majority, work }) = look_up {
            let query = UploadQuery { number, key, upload, thoroughly, needs_majority, work };
            self.effects.push_back(BulkEffect::LookUpUpload(query));
        }
        for (node, question, message) in questions {
            let frame = BulkFrame { task: number, number: question, message };
            match node == self.me {
                true => self.handle_message(now, node, frame),
                false => self.effects.push_back(BulkEffect::Send { to: node, frame }),
            }
        }
        if let Some(task) = start {
            self.start(now, Origin::Task(number), 0, task, 0);
        }
        if let Some(request) = request {
            self.ask(now, Origin::Task(number), request);
        }
        match outcome {
            Some(outcome) => self.answer_to(now, origin, outcome),
            None if progress == Progress::Waiting => {}
            None => match origin {
                Origin::Task(parent) => self.turn(now, parent, Event::ChildEnded),
                Origin::Round(upload) => {
                    self.round.finish_visit(upload);
                    self.holder.unsettled_mut().end_visit(upload);
                }
                Origin::Monitor => {}
                Origin::Client { .. } => unreachable!("a request ends with an answer"),
            },
        }
    }
}

fn is_leaving(view: &ClusterView, node: NodeId) -> bool {
    view.epoch.leaving.contains(&node) || view.epoch.gone.contains(&node)
}

fn dispatch(task: &mut dyn Task, turn: &mut Turn<'_>, event: Event) -> Progress {
    match event {
        Event::Start => task.start(turn),
        Event::Answer { from, number, answer } => task.on_answer(turn, from, number, answer),
        Event::Response(response) => task.on_response(turn, *response),
        Event::Verdict(verdict) => task.on_verdict(turn, verdict),
        Event::ChildEnded => task.on_child(turn),
        Event::Deadline => task.on_deadline(turn),
    }
}

fn turn_of<'a>(
    bulk: &'a mut Bulk,
    now: Now,
    alarm_ns: &'a mut u64,
    open: &'a mut BTreeMap<u32, NodeId>,
) -> Turn<'a> {
    Turn {
        now,
        me: bulk.me,
        options: bulk.options,
        view: &bulk.view,
        peers: &mut bulk.peers,
        locations: &mut bulk.locations,
        draws: &mut bulk.draws,
        holder: &mut bulk.holder,
        round: &mut bulk.round,
        alarm_ns,
        open,
        questions: VecDeque::new(),
        to_engine: None,
        request: None,
        look_up: None,
        start: None,
        outcome: None,
    }
}

const INVALID: RequestError = RequestError::InvalidArgument { argument: ArgumentKind::Part };

/// Checks that a value's part count is within the limits.
fn check_parts(parts: usize) -> Result<(), RequestError> {
    let (size, limit) = (parts as u64, bounds::PARTS as u64);
    match parts {
        0 => Err(INVALID),
        1..=bounds::PARTS => Ok(()),
        _ => Err(RequestError::TooLarge { what: LimitKind::Parts, size, limit }),
    }
}

/// The outcome of a request for a part that stands for archived contents. They have no fragments, and the engine reads them.
fn for_archived_contents(request: &Request) -> Option<Result<Outcome, RequestError>> {
    match request {
        Request::LocatePart(locate) => ArchiveId::of_part(locate.upload, &locate.part).map(|_| {
            Ok(Outcome::Answer(Response::PartHolders(PartHolders { holders: Vec::new() })))
        }),
        Request::GetRange(range) => ArchiveId::of_part(range.upload, &range.part)
            .map(|_| check_range(range).map(|()| Outcome::Pass(request.clone()))),
        _ => None,
    }
}

fn check_range(range: &GetRange) -> Result<(), RequestError> {
    let GetRange { part, offset, length, .. } = range;
    let is_part = (1..=bounds::PART_BYTES).contains(&part.length) && part.coding.is_valid();
    let is_range = (1..=bounds::PIECE_BYTES).contains(length)
        && offset.checked_add(*length).is_some_and(|end| end <= part.length);
    if is_part && is_range { Ok(()) } else { Err(INVALID) }
}
