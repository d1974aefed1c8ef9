//! What every machine of the engine is, and what it can do.
//!
//! A machine carries one request, or one piece of background work, from its start to its end. It is called when something happens that
//! concerns it, acts through its [`Turn`], and says after each call whether it is done. It has no other access to the engine, so the
//! effects that a call leaves behind are all that it did.
//!
//! A machine may reply long before it is done: a put stays to learn which owners lack the write, a get to repair those that are behind.

use std::collections::VecDeque;
use std::ops::Deref;

use kvorum_protocol::message::{
    Happened, PeerSight, RepairHolding, Request, RequestError, Response, TaskKind,
};
use kvorum_protocol::{EncodedSet, RecordKey};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::{Now, StoreEvent, StoreRequest, StoreWrite, Token};

use crate::engine::cluster::clocks::Clocks;
use crate::engine::cluster::peers::Peers;
use crate::engine::cluster::view::ClusterView;
use crate::engine::effect::Effect;
use crate::engine::epochs::Epochs;
use crate::engine::gc::tombstones::Reclaims;
use crate::engine::gc::upload_state::{Undecided, Verdict};
use crate::engine::kernel::events::{Events, Remembered};
use crate::engine::kernel::pace::{Scheduler, TaskName};
use crate::engine::kernel::registry::Kind;
use crate::engine::kernel::stats::EngineStats;
use crate::engine::options::Shrink;
use crate::engine::planted::Planted;
use crate::engine::request::resumed_write::Again;
use crate::engine::sync::anti_entropy::Exchanges;
use crate::engine::sync::corruption_repair::DamagedRecords;
use crate::engine::sync::rebalance::Strays;
use crate::engine::sync::rebuild::Refill;
use crate::limits;
use crate::peer_message::{PeerFrame, PeerMessage};

/// Whether a machine has more to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    /// It waits for something.
    Waiting,
    /// It has replied, and is forgotten.
    Done,
}

/// How a child machine ended. Only its parent sees this, never a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ChildOutcome {
    /// The work is done, or was no longer needed.
    Done,
    /// The work on this record failed. The parent can continue with other records.
    Failed,
    /// The peer or the local store accepts no work now. The parent should pause before it retries.
    Unavailable { retry_after_ms: u32 },
    /// The replicas of a key were merged. `lacking` is the first owner that is not known to have the result durably.
    Repaired { merged: RepairHolding, lacking: Option<NodeId> },
}

/// See the module's page. Every call may be spurious: late, repeated, or meant for an earlier phase.
pub(crate) trait Machine: Fork + Send {
    /// Begins. Called once, first.
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress;

    /// The store answered.
    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let _ = (turn, event);
        Progress::Waiting
    }

    /// A peer answered.
    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let _ = (turn, from, message);
        Progress::Waiting
    }

    /// A peer cannot be reached any more, and will not answer what it was asked.
    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        let _ = (turn, node);
        Progress::Waiting
    }

    /// A child machine has ended.
    fn on_child(&mut self, turn: &mut Turn<'_>, index: usize, outcome: ChildOutcome) -> Progress {
        let _ = (turn, index, outcome);
        Progress::Waiting
    }

    /// A [`Part`] of this machine has been answered.
    fn on_part(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        let _ = (turn, index, response);
        Progress::Waiting
    }

    /// There are new hints for the owner that it delivers to.
    fn on_hinted(&mut self, turn: &mut Turn<'_>) -> Progress {
        let _ = turn;
        Progress::Waiting
    }

    /// A later epoch than the machine's was adopted. Unless it [moves on](Turn::move_on) it reaches no peer any more, so to most machines
    /// this is as if all had gone down.
    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        let mut peers = turn.peers.all_up().into_iter();
        match peers.any(|node| self.on_peer_down(turn, node) == Progress::Done) {
            true => Progress::Done,
            false => Progress::Waiting,
        }
    }

    /// Whether it may hold a record in memory and write it somewhere later. A reclaim round waits for all machines that may, so one that
    /// lives for long should not.
    fn carries_records(&self) -> bool {
        true
    }

    /// The alarm that it set has rung.
    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress;
}

/// Copies a machine, so that a check can try every next step from one state of an engine.
pub(crate) trait Fork {
    /// A copy in the same state.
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
pub(crate) struct Part {
    /// Comes back with the answer.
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

/// What a machine sees and can do during one call.
pub(crate) struct Turn<'a> {
    /// Wall time as most nodes share it.
    pub(crate) now: Now,
    /// This node.
    pub(crate) me: NodeId,
    /// Names the machine to the store and to peers.
    pub(crate) token: Token,
    pub(crate) view: &'a ClusterView,
    /// The number of the epoch that the machine belongs to.
    pub(crate) epoch: u64,
    pub(crate) epochs: Guarded<'a, Epochs>,
    pub(crate) strays: Guarded<'a, Strays>,
    pub(crate) clocks: &'a Clocks,
    pub(crate) peers: Guarded<'a, Peers>,
    pub(crate) planted: Option<Planted>,
    pub(crate) shrink: Shrink,
    pub(crate) stats: &'a mut EngineStats,
    pub(crate) exchanges: Guarded<'a, Exchanges>,
    pub(crate) damaged: Guarded<'a, DamagedRecords>,
    pub(crate) refill: Guarded<'a, Refill>,
    pub(crate) reclaims: Guarded<'a, Reclaims>,
    pub(crate) undecided: Guarded<'a, Undecided>,
    pub(crate) events: Guarded<'a, Events>,
    pub(crate) effects: Guarded<'a, VecDeque<Effect>>,
    pub(crate) response: Option<Response>,
    pub(crate) outcome: Option<ChildOutcome>,
    pub(crate) alarm_ns: Option<u64>,
    pub(crate) parts: Vec<Part>,
    /// Machines that this one starts, each with an index that comes back with its answer.
    pub(crate) children: Vec<(usize, Kind, Box<dyn Machine>)>,
    /// Owners for whom there are new hints.
    pub(crate) hinted: Vec<NodeId>,
    /// The machine that takes this one's place.
    pub(crate) successor: Option<Box<dyn Machine>>,
    /// The request that is begun again in this machine's place.
    pub(crate) again: Option<Box<Again>>,
    pub(crate) scheduler: Guarded<'a, Scheduler>,
    /// Messages to machines of nodes that may be this one.
    pub(crate) to_any: Vec<(NodeId, u64, PeerMessage)>,
}

impl Turn<'_> {
    /// Whether a node can be asked: this one, or a peer that is believed up.
    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        node == self.me || self.peers.is_up(node) && !self.is_behind()
    }

    /// Whether a later epoch than the machine's was adopted.
    pub(crate) fn is_behind(&self) -> bool {
        self.epoch < self.view.epoch.number
    }

    /// The machine belongs to the present epoch from now on: nothing that it knows depends on who owns what.
    pub(crate) fn move_on(&mut self) -> Progress {
        self.epoch = self.view.epoch.number;
        Progress::Waiting
    }

    /// Has a request admitted anew, and answered in this machine's place.
    pub(crate) fn again(&mut self, request: Request, deadline_ns: u64) -> Progress {
        self.stats.begun_again += 1;
        self.again = Some(Box::new(Again { request, deadline_ns, retry_checked: true }));
        Progress::Done
    }

    /// Whether a node that can be asked should be asked before others: it is not silent, and its breaker is closed.
    pub(crate) fn prefers(&self, node: NodeId) -> bool {
        let now_ns = self.now.mono_ns;
        self.reaches(node)
            && self.peers.lets_pass(node, now_ns)
            && !self.peers.is_silent(node, now_ns)
    }

    /// Whether this bug is planted here.
    pub(crate) fn has_planted(&self, bug: Planted) -> bool {
        bug.is_armed(self.planted)
    }

    /// Remembers what happened to a key, for `kv key why`.
    pub(crate) fn note(&mut self, key: KeyHash, what: Happened) {
        if self.has_planted(Planted::LeftBehindUntold)
            && matches!(what, Happened::LeftBehind { .. })
        {
            return;
        }
        self.events.0.note(self.now, key, what);
    }

    /// An exchange with a peer has ended.
    pub(crate) fn note_compared(&mut self, peer: NodeId) {
        self.events.0.compared(self.now, peer);
    }

    /// What is remembered of a key.
    pub(crate) fn remembered(&self, key: KeyHash) -> Remembered {
        self.events.about(self.now, key)
    }

    /// How a peer was seen.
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
        let frame = PeerFrame { token, epoch: self.epoch, message };
        self.effects.0.push_back(Effect::Send { to, frame });
    }

    /// Asks the store, which answers through [`Machine::on_store`].
    pub(crate) fn store(&mut self, request: StoreRequest) {
        if let StoreRequest::Write { key, hint: Some(_), .. } = &request
            && !self.has_planted(Planted::GivenUnseen)
        {
            self.reclaims.0.promises.given(key);
        }
        self.effects.0.push_back(Effect::Store(request));
    }

    /// Merges a set into this node's record of a key.
    pub(crate) fn merge(&mut self, key: RecordKey, set: EncodedSet) {
        let (token, write) = (self.token, StoreWrite::Merge { set });
        self.store(StoreRequest::Write { token, key, hint: None, write });
    }

    /// Replies to whoever began the machine; exactly once.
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
    pub(crate) fn go_on_as(&mut self, machine: Box<dyn Machine>) -> Progress {
        self.successor = Some(machine);
        Progress::Waiting
    }

    /// Sets the machine's alarm to a monotonic time, instead of the one that was set before.
    pub(crate) fn wake_at(&mut self, at_ns: u64) {
        self.alarm_ns = Some(at_ns);
    }

    /// Whether so many bytes of reading count as a step of background work.
    pub(crate) fn is_step(&self, bytes: usize) -> bool {
        bytes >= self.shrink.size(limits::STEP_BYTES as usize)
    }

    /// Begins a step of background work, or says when to ask again, in monotonic nanoseconds.
    pub(crate) fn begin_step(&mut self, kind: TaskKind, peer: Option<NodeId>) -> Result<(), u64> {
        self.scheduler.0.begin(self.now, (kind, peer))
    }

    /// The step that was begun last moves so many bytes.
    pub(crate) fn charge(&mut self, kind: TaskKind, bytes: usize) {
        self.scheduler.0.charge(self.now, kind, bytes);
    }

    /// Records the progress of a background task, in the task's own unit.
    pub(crate) fn report_progress(&mut self, task: TaskName, done: u64, total: u64) {
        self.scheduler.0.reach(self.now, task, done, total);
    }

    /// Answers a query for the state of an upload.
    pub(crate) fn report_verdict(&mut self, number: u64, verdict: Verdict) {
        self.effects.0.push_back(Effect::Judged { number, verdict });
    }

    /// This node has new hints for these owners.
    pub(crate) fn hinted(&mut self, targets: &[NodeId]) {
        self.hinted.extend_from_slice(targets);
    }

    /// Starts a child machine. It must end with [`Turn::finish`], which leads to [`Machine::on_child`] here.
    pub(crate) fn start(&mut self, index: usize, kind: Kind, machine: Box<dyn Machine>) {
        self.children.push((index, kind, machine));
    }

    /// Sends to a node that may be this one: who leads a reclaim round, or proposes an epoch, takes part like the others.
    pub(crate) fn send_to_any(&mut self, to: NodeId, token: u64, message: PeerMessage) {
        if !self.is_behind() {
            self.to_any.push((to, token, message));
        }
    }

    /// Starts a request on the machine's own behalf, which answers through [`Machine::on_part`].
    pub(crate) fn begin(&mut self, part: Part) {
        self.parts.push(part);
    }
}

/// What is left until a deadline in milliseconds, rounded up: a peer that is told 0 does not begin.
pub(crate) fn remaining_ms(now: Now, deadline_ns: u64) -> u32 {
    let left_ms = deadline_ns.saturating_sub(now.mono_ns).div_ceil(1_000_000);
    u32::try_from(left_ms).unwrap_or(u32::MAX)
}

/// A number of owners as it stands in messages, in one byte.
pub(crate) fn small(count: usize) -> u8 {
    u8::try_from(count).expect("a partition has at most 255 owners")
}

/// The error of a part. An answer that this version does not know says nothing.
pub(crate) fn error_of(response: Response) -> RequestError {
    match response {
        Response::Error { error } => error,
        _ => RequestError::Other(0),
    }
}
