//! The interface between the engine and its machines.
//!
//! A machine is the state machine of one request or background job. The engine calls it for each event that concerns it. The machine acts
//! through its [`Turn`], and returns whether it is done.
//!
//! Every machine can send messages, use the store, set its timer, ask the scheduler for a step, and record metrics and events. It can read
//! the engine's shared state, but can modify a subsystem directly only if it declares that with [`Writes`].
//!
//! A machine can delegate work. A [`SubRequest`] is routed like a client's request and returns a [`Response`]. A child machine is started
//! directly and returns a [`ChildOutcome`].
//!
//! A machine may reply long before it is done: a put continues in order to leave hints, and a get in order to do read repair.

use std::collections::VecDeque;
use std::ops::Deref;

use kvorum_protocol::message::{
    Happened, OwnerCause, PeerSight, RepairHolding, Request, RequestError, Response, TaskKind,
};
use kvorum_protocol::version::Floor;
use kvorum_protocol::{BucketName, EncodedSet, RecordKey, Space};
use kvorum_ring::NodeId;
use kvorum_store::{Now, StoreEvent, StoreRequest, StoreWrite, Token};

use crate::engine::catalog::CatalogWork;
use crate::engine::catalog::records::discard_merge;
use crate::engine::cluster::clocks::Clocks;
use crate::engine::cluster::peers::Peers;
use crate::engine::cluster::view::ClusterView;
use crate::engine::effect::Effect;
use crate::engine::epochs::Epochs;
use crate::engine::gc::archive::ArchiveGc;
use crate::engine::gc::tombstones::TombstoneGc;
use crate::engine::gc::upload_state::{Undecided, Verdict};
use crate::engine::kernel::events::{EventKey, Events, KeyHistory};
use crate::engine::kernel::pace::{Scheduler, TaskName};
use crate::engine::kernel::registry::Kind;
use crate::engine::kernel::stats::EngineStats;
use crate::engine::options::Shrink;
use crate::engine::planted::Planted;
use crate::engine::request::resumed_write::Restart;
use crate::engine::request::write_queues::WriteQueues;
use crate::engine::sync::anti_entropy::AntiEntropy;
use crate::engine::sync::corruption_repair::DamagedRecords;
use crate::engine::sync::rebalance::Rebalancing;
use crate::engine::sync::rebuild::Rebuild;
use crate::engine::usage::Usages;
use crate::limits;
use crate::peer_message::{PeerFrame, PeerMessage};

/// Whether a machine has more to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    /// It waits for an event.
    Waiting,
    /// It has sent any reply that it owes, and is removed.
    Done,
}

/// How a child machine ended. Only its parent sees this, never a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ChildOutcome {
    /// The work is done, or was no longer needed.
    Done,
    /// The work on this record failed. The parent can continue with other records.
    Failed,
    /// Another machine is working on this record, so this one has done nothing.
    Skipped,
    /// The peer or the local store accepts no work now. The parent should pause before it retries.
    Unavailable { retry_after_ms: u32 },
    /// The replicas of a key were merged. `lacking` is the first owner that is not known to have the result durably.
    Repaired { merged: RepairHolding, lacking: Option<NodeId>, floor: Floor },
    /// Enough owners have synced a change of a bucket. `floor` is the highest revision of its keys, if that was asked for.
    Fenced { floor: u64 },
    /// A fence needs a node that cannot confirm it.
    Blocked { node: NodeId, cause: OwnerCause },
}

/// The state machine of one request or background job. Any event may be late, duplicated, or meant for an earlier phase.
pub(crate) trait Machine: Fork + Send {
    /// Called once, before any other method.
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress;

    /// The store answered.
    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let _ = (turn, event);
        Progress::Waiting
    }

    /// How many items the machine has. Each has its own token for store requests (`registry.rs`).
    fn items(&self) -> usize {
        0
    }

    /// The store answered for an item. Until the machine ends, the engine starts no other work after this call.
    fn on_item(&mut self, turn: &mut Turn<'_>, index: usize, event: StoreEvent) -> Progress {
        let _ = (turn, index, event);
        Progress::Waiting
    }

    /// A peer answered.
    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let _ = (turn, from, message);
        Progress::Waiting
    }

    /// A peer has become unreachable, and will not answer pending requests.
    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        let _ = (turn, node);
        Progress::Waiting
    }

    /// A child machine has ended.
    fn on_child(&mut self, turn: &mut Turn<'_>, index: usize, outcome: ChildOutcome) -> Progress {
        let _ = (turn, index, outcome);
        Progress::Waiting
    }

    /// A [`SubRequest`] of this machine has been answered.
    fn on_response(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        let _ = (turn, index, response);
        Progress::Waiting
    }

    /// The long puts before this write in [`WriteQueues`] have ended.
    fn on_released(&mut self, turn: &mut Turn<'_>) -> Progress {
        let _ = turn;
        Progress::Waiting
    }

    /// New hints were stored for the owner that this machine delivers to.
    fn on_hinted(&mut self, turn: &mut Turn<'_>) -> Progress {
        let _ = turn;
        Progress::Waiting
    }

    /// The local store has lost the record of a key in a `consensus` bucket, or with `None` an unknown set of records.
    fn on_loss(&mut self, turn: &mut Turn<'_>, key: Option<&RecordKey>) -> Progress {
        let _ = (turn, key);
        Progress::Waiting
    }

    /// The node has adopted a newer epoch. The machine can no longer reach any peer unless it calls [`Turn::enter_current_epoch`]. So the
    /// default treats all peers as down.
    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        lose_all_peers(self, turn)
    }

    /// The node has adopted a newer catalog in the same epoch.
    fn on_catalog(&mut self, turn: &mut Turn<'_>) -> Progress {
        let _ = turn;
        Progress::Waiting
    }

    /// Whether the machine may hold a record in memory and write it later. Tombstone GC waits for all such machines, so a long-lived
    /// machine should not hold records.
    fn carries_records(&self) -> bool {
        true
    }

    /// The machine's timer has fired.
    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress;
}

/// Tells a machine that every peer is down, until it ends.
pub(crate) fn lose_all_peers(
    machine: &mut (impl Machine + ?Sized),
    turn: &mut Turn<'_>,
) -> Progress {
    let mut peers = turn.peers.all_up().into_iter();
    match peers.any(|node| machine.on_peer_down(turn, node) == Progress::Done) {
        true => Progress::Done,
        false => Progress::Waiting,
    }
}

/// Clones a boxed machine, so that exhaustive tests can explore every next step from one engine state.
pub(crate) trait Fork {
    fn fork(&self) -> Box<dyn Machine>;
}

impl<M: Machine + Clone + 'static> Fork for M {
    fn fork(&self) -> Box<dyn Machine> {
        Box::new(self.clone())
    }
}

impl Clone for Box<dyn Machine> {
    fn clone(&self) -> Box<dyn Machine> {
        (**self).fork()
    }
}

/// A request that a machine makes on its own behalf, such as an item of a batch.
pub(crate) struct SubRequest {
    /// Identifies the sub-request when its response arrives.
    pub(crate) index: usize,
    pub(crate) request: Request,
    pub(crate) deadline_ns: u64,
}

/// Declares that a machine may change the shared state `T`. Search for `impl Writes<T>` to find all such machines.
pub(crate) trait Writes<T>: Machine {}

/// Shared state of the engine. Every machine can read it; only one that implements [`Writes<T>`] can change it.
pub(crate) struct Guarded<'a, T>(&'a mut T);

impl<'a, T> Guarded<'a, T> {
    pub(crate) fn new(state: &'a mut T) -> Guarded<'a, T> {
        Guarded(state)
    }

    /// Mutable access. The machine passes itself as the proof of its permission.
    pub(crate) fn write(&mut self, _machine: &impl Writes<T>) -> &mut T {
        self.0
    }
}

impl<T> Deref for Guarded<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0
    }
}

/// A machine's access to the engine during one call.
pub(crate) struct Turn<'a> {
    /// The current time. Its wall clock is cluster time (`cluster/clocks.rs`).
    pub(crate) now: Now,
    /// This node.
    pub(crate) me: NodeId,
    /// Identifies the machine in requests to the store and to peers.
    pub(crate) token: Token,
    pub(crate) view: &'a ClusterView,
    /// The number of the epoch that the machine belongs to.
    pub(crate) epoch: u64,
    pub(crate) epochs: Guarded<'a, Epochs>,
    pub(crate) catalog: Guarded<'a, CatalogWork>,
    pub(crate) rebalancing: Guarded<'a, Rebalancing>,
    pub(crate) clocks: &'a Clocks,
    pub(crate) peers: Guarded<'a, Peers>,
    pub(crate) planted: Option<Planted>,
    pub(crate) shrink: Shrink,
    pub(crate) stats: &'a mut EngineStats,
    pub(crate) anti_entropy: Guarded<'a, AntiEntropy>,
    pub(crate) damaged: Guarded<'a, DamagedRecords>,
    pub(crate) rebuild: Guarded<'a, Rebuild>,
    pub(crate) tombstone_gc: Guarded<'a, TombstoneGc>,
    pub(crate) undecided: Guarded<'a, Undecided>,
    pub(crate) archive_gc: Guarded<'a, ArchiveGc>,
    pub(crate) write_queues: Guarded<'a, WriteQueues>,
    pub(crate) usages: Guarded<'a, Usages>,
    pub(crate) events: Guarded<'a, Events>,
    pub(crate) effects: Guarded<'a, VecDeque<Effect>>,
    pub(crate) response: Option<Response>,
    pub(crate) outcome: Option<ChildOutcome>,
    pub(crate) alarm_ns: Option<u64>,
    pub(crate) sub_requests: Vec<SubRequest>,
    /// Child machines to start, each with the index that identifies its outcome.
    pub(crate) children: Vec<(usize, Kind, Box<dyn Machine>)>,
    /// Owners for whom there are new hints.
    pub(crate) hinted: Vec<NodeId>,
    /// The machine that takes this one's place.
    pub(crate) successor: Option<Box<dyn Machine>>,
    /// The request to restart in place of this machine.
    pub(crate) again: Option<Box<Restart>>,
    pub(crate) scheduler: Guarded<'a, Scheduler>,
    /// Messages whose recipient may be this node.
    pub(crate) to_any: Vec<(NodeId, u64, PeerMessage)>,
}

impl Turn<'_> {
    /// Whether a node is reachable: it is this node, or a peer that is up while the machine's epoch is current.
    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        node == self.me || self.peers.is_up(node) && !self.is_behind()
    }

    /// Whether the machine's epoch has ended.
    pub(crate) fn is_behind(&self) -> bool {
        self.epoch < self.view.epoch.number
    }

    /// Moves the machine to the current epoch. This is safe only if its state does not depend on ownership.
    pub(crate) fn enter_current_epoch(&mut self) -> Progress {
        self.epoch = self.view.epoch.number;
        Progress::Waiting
    }

    /// Ends this machine and restarts the request. The new machine sends the response.
    pub(crate) fn restart(&mut self, request: Request, deadline_ns: u64) -> Progress {
        self.stats.begun_again += 1;
        self.again = Some(Box::new(Restart { request, deadline_ns, retry_checked: true }));
        Progress::Done
    }

    /// Whether a node is healthy enough to be tried first: it is reachable, not silent, and admitted by its breaker.
    pub(crate) fn prefers(&self, node: NodeId) -> bool {
        let now_ns = self.now.mono_ns;
        self.reaches(node)
            && self.peers.lets_pass(node, now_ns)
            && !self.peers.is_silent(node, now_ns)
    }

    /// Whether this node's votes for keys count, provided that its store is complete.
    pub(crate) fn may_vote(&self) -> bool {
        self.epochs.may_vote(self.me, &self.view.epoch, self.planted)
    }

    /// Whether this node must not acknowledge writes to a bucket, because it may have forgotten the bucket's deletion.
    pub(crate) fn may_have_forgotten_deletion(&self, bucket: &BucketName) -> bool {
        self.epochs.may_have_forgotten_deletion(self.me, &self.view.epoch, bucket)
    }

    /// Waits for the next read barrier, which answers through [`Machine::on_response`]. Once it has passed, the view has every edit of the
    /// catalog that was chosen before this call.
    pub(crate) fn await_barrier(&mut self) {
        self.catalog.0.await_barrier(self.token);
    }

    /// Logs an event for `kv key why`.
    pub(crate) fn note(&mut self, key: EventKey, what: Happened) {
        if Planted::LeftBehindUntold.is_armed(self.planted)
            && matches!(what, Happened::LeftBehind { .. })
        {
            return;
        }
        self.events.0.note(self.now, key, what);
    }

    /// Records a completed anti-entropy exchange with a peer.
    pub(crate) fn note_compared(&mut self, peer: NodeId) {
        self.events.0.compared(self.now, peer);
    }

    /// The logged events of a key.
    pub(crate) fn remembered(&self, key: EventKey) -> KeyHistory {
        self.events.about(self.now, key)
    }

    /// A peer's recent history.
    pub(crate) fn sight(&self, node: NodeId) -> PeerSight {
        self.events.sight(self.now, node, self.peers.is_up(node))
    }

    /// Asks a peer, which answers through [`Machine::on_reply`].
    pub(crate) fn send(&mut self, to: NodeId, message: PeerMessage) {
        self.reply(to, self.token.0, message);
    }

    /// Answers the machine `token` of a peer.
    pub(crate) fn reply(&mut self, to: NodeId, token: u64, message: PeerMessage) {
        assert!(to != self.me, "a node does not send to itself");
        if self.is_behind() && message.is_of_epoch() {
            return;
        }
        if message.is_question() {
            self.peers.0.question(to, self.now.mono_ns);
        }
        let frame = PeerFrame { token, epoch: self.epoch, catalog: self.view.position(), message };
        self.effects.0.push_back(Effect::Send { to, frame });
    }

    /// Whether a stored record belongs to a removed bucket, whose records are then dropped. It must not be listed by its key's hash,
    /// because the same key in a later generation has the same hash.
    pub(crate) fn is_leftover(&mut self, key: &RecordKey) -> bool {
        let is_removed = self.view.is_removed(&key.bucket);
        if is_removed {
            self.catalog.0.note_leftover((key.bucket.detached(), key.class));
        }
        is_removed
    }

    /// Asks the store, which answers through [`Machine::on_store`].
    pub(crate) fn store(&mut self, mut request: StoreRequest) {
        if let StoreRequest::Write { key, hint: Some(_), .. } = &request
            && !Planted::GivenUnseen.is_armed(self.planted)
        {
            self.tombstone_gc.0.promises.given(key);
        }
        // A record of a removed bucket has come from a node that lags, or was overlooked when the bucket's records were dropped.
        if let StoreRequest::Write { key, .. } | StoreRequest::Read { key, .. } = &request
            && self.view.is_removed(&key.bucket)
            && key.space == Space::Owned
        {
            let bucket = (key.bucket.detached(), key.class);
            if Planted::StoresRemovedBucket.is_armed(self.planted) || !discard_merge(&mut request) {
                self.catalog.0.note_leftover(bucket);
            }
        }
        self.effects.0.push_back(Effect::Store(request));
    }

    /// Merges a version set into the local record of a key.
    pub(crate) fn merge(&mut self, key: RecordKey, set: EncodedSet) {
        let (token, write) = (self.token, StoreWrite::Merge { set });
        self.store(StoreRequest::Write { token, key, hint: None, write });
    }

    /// Sends the response to the machine's request. Must be called exactly once per request.
    pub(crate) fn answer(&mut self, response: Response) {
        assert!(self.response.is_none(), "a machine answers once");
        self.response = Some(response);
    }

    /// Ends a child machine, and reports the outcome to its parent.
    pub(crate) fn finish(&mut self, outcome: ChildOutcome) -> Progress {
        self.outcome = Some(outcome);
        Progress::Done
    }

    /// Hands the request to another machine, which replies in this one's place.
    pub(crate) fn replace_with(&mut self, machine: Box<dyn Machine>) -> Progress {
        self.successor = Some(machine);
        Progress::Waiting
    }

    /// Sets the machine's only timer to a monotonic time, replacing any earlier setting.
    pub(crate) fn wake_at(&mut self, at_ns: u64) {
        self.alarm_ns = Some(at_ns);
    }

    /// Pays the scheduler for the bytes of work that are `owed`, once they add up to a step, or says when to ask again.
    pub(crate) fn pay(&mut self, (kind, peer): TaskName, owed: &mut usize) -> Result<(), u64> {
        let step = self.shrink.size(limits::STEP_BYTES as usize);
        if *owed >= step || self.scheduler.is_paused(kind) {
            self.begin_step(kind, peer)?;
            self.charge(kind, owed.saturating_sub(step));
            *owed %= step;
        }
        Ok(())
    }

    /// Begins a step of background work, or says when to ask again, in monotonic nanoseconds.
    pub(crate) fn begin_step(&mut self, kind: TaskKind, peer: Option<NodeId>) -> Result<(), u64> {
        self.scheduler.0.begin(self.now, (kind, peer))
    }

    /// Charges the latest step for the bytes that it moves.
    pub(crate) fn charge(&mut self, kind: TaskKind, bytes: usize) {
        self.scheduler.0.charge(self.now, kind, bytes);
    }

    /// Records the progress of a background task, in the task's own unit.
    pub(crate) fn report_progress(&mut self, task: TaskName, done: u64, total: u64) {
        self.scheduler.0.reach(self.now, task, done, total);
    }

    /// Answers a query for the state of an upload.
    pub(crate) fn report_verdict(&mut self, number: u64, verdict: Verdict) {
        self.effects.0.push_back(Effect::UploadVerdict { number, verdict });
    }

    /// Reports new hints for these owners, which starts hinted handoff to them.
    pub(crate) fn hinted(&mut self, targets: &[NodeId]) {
        self.hinted.extend_from_slice(targets);
    }

    /// Starts a child machine. It must end with [`Turn::finish`], which leads to [`Machine::on_child`] here.
    pub(crate) fn start(&mut self, index: usize, kind: Kind, machine: Box<dyn Machine>) {
        self.children.push((index, kind, machine));
    }

    /// Sends to a peer or to this node. A GC leader or Paxos proposer takes part in its own protocol like any other node.
    pub(crate) fn send_to_any(&mut self, to: NodeId, token: u64, message: PeerMessage) {
        if !self.is_behind() {
            self.to_any.push((to, token, message));
        }
    }

    /// Starts a request on the machine's own behalf, which answers through [`Machine::on_response`].
    pub(crate) fn begin(&mut self, part: SubRequest) {
        self.sub_requests.push(part);
    }
}

/// The milliseconds until a deadline. Rounded up, because a peer refuses a request with 0 left.
pub(crate) fn remaining_ms(now: Now, deadline_ns: u64) -> u32 {
    let left_ms = deadline_ns.saturating_sub(now.mono_ns).div_ceil(1_000_000);
    u32::try_from(left_ms).unwrap_or(u32::MAX)
}

/// Converts a number of owners to the single byte that messages use.
pub(crate) fn small(count: usize) -> u8 {
    u8::try_from(count).expect("a partition has at most 255 owners")
}

/// The error in a sub-request's response. An unexpected kind of response becomes an unspecified error.
pub(crate) fn error_of(response: Response) -> RequestError {
    match response {
        Response::Error { error } => error,
        _ => RequestError::Other(0),
    }
}
