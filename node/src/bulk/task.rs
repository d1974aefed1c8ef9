//! The interface between the bulk machine and its tasks.
//!
//! A task handles one request or one piece of maintenance. It sends requests to holders, including the local one, and is called once for
//! each: with the reply, or with a refusal if the holder becomes unreachable.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use kvorum_protocol::message::{
    Features, Get, Request, RequestError, RequestOptions, Response, TaskKind,
};
use kvorum_protocol::{Actor, Part, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{FragmentName, Now};

use crate::bulk::holder::Holder;
use crate::bulk::maintenance::round::Round;
use crate::bulk::message::{BulkMessage, Refusal, UploadName};
use crate::bulk::placement::row;
use crate::bulk::request::location_cache::{LocationCache, Places};
use crate::bulk::tolerance::Policy;
use crate::bulk::{BulkOptions, Draws};
use crate::engine::planted::Planted;
use crate::engine::{ClusterView, Verdict};
use crate::limits;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    Waiting,
    Done,
}

pub(crate) trait Task: Send {
    /// Called once, before any other method.
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress;

    /// Handles the reply to request `number`, which is a refusal if the holder went down.
    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        number: u32,
        answer: BulkMessage,
    ) -> Progress;

    /// The engine, or this machine itself, answered a request of the task.
    fn on_response(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        let _ = (turn, response);
        Progress::Waiting
    }

    /// The engine has determined the state of an upload.
    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        let _ = (turn, verdict);
        Progress::Waiting
    }

    /// A child task has ended without a reply.
    fn on_child(&mut self, turn: &mut Turn<'_>) -> Progress {
        let _ = turn;
        Progress::Waiting
    }

    /// The task's timer has fired. It is initially set to the request's deadline.
    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress;
}

pub(crate) enum Outcome {
    /// Reply to the client or the parent task.
    Answer(Response),
    /// Pass a client's request to the engine, which completes and answers it.
    Pass(Request),
}

/// A query to the engine for the state of an upload.
pub(crate) struct Question {
    pub(crate) key: RecordKey,
    pub(crate) upload: Actor,
    pub(crate) thoroughly: bool,
    pub(crate) needs_majority: bool,
    pub(crate) work: Option<(TaskKind, usize)>,
}

impl Question {
    /// A query of background maintenance. It needs no majority, because maintenance removes nothing of an open upload.
    pub(crate) fn for_maintenance(
        key: RecordKey,
        upload: Actor,
        work: Option<(TaskKind, usize)>,
    ) -> Question {
        Question { key, upload, thoroughly: false, needs_majority: false, work }
    }
}

/// What a task sees and can do during one call.
pub(crate) struct Turn<'a> {
    pub(crate) now: Now,
    pub(crate) me: NodeId,
    pub(crate) options: BulkOptions,
    pub(crate) view: &'a Arc<ClusterView>,
    pub(crate) peers: &'a mut Holders,
    pub(crate) locations: &'a mut LocationCache,
    pub(crate) draws: &'a mut Draws,
    pub(crate) alarm_ns: &'a mut u64,
    /// The recipient of each unanswered request, by request number.
    pub(crate) open: &'a mut BTreeMap<u32, NodeId>,
    pub(crate) questions: VecDeque<(NodeId, u32, BulkMessage)>,
    pub(crate) holder: &'a mut Holder,
    pub(crate) round: &'a mut Round,
    /// A request for this node's engine.
    pub(crate) to_engine: Option<Request>,
    /// A request for this machine itself.
    pub(crate) request: Option<Request>,
    pub(crate) look_up: Option<Question>,
    /// A child task to start and wait for.
    pub(crate) start: Option<Box<dyn Task>>,
    pub(crate) outcome: Option<Outcome>,
}

impl Turn<'_> {
    /// Sends a request to a holder. `number` must be unique among the task's open requests.
    pub(crate) fn ask(&mut self, node: NodeId, number: u32, question: BulkMessage) {
        let earlier = self.open.insert(number, node);
        assert!(earlier.is_none(), "a question has a number of its own");
        self.questions.push_back((node, number, question));
    }

    /// Asks the engine for the state of an upload. A client is waiting, so the query is not rate-limited. It may act on "open", so that
    /// needs a majority.
    pub(crate) fn look_up_upload(&mut self, key: RecordKey, upload: Actor) -> Progress {
        self.look_up =
            Some(Question { key, upload, thoroughly: false, needs_majority: true, work: None });
        Progress::Waiting
    }

    /// Asks the engine for all large values of a key, including its older versions. The answer is a `Get`, a `Stored` or an error.
    pub(crate) fn read_values(&mut self, key: &RecordKey, options: RequestOptions) {
        let options = RequestOptions { strict: true, ..options };
        let get = Get::new(key.bucket.clone(), key.key.clone(), options);
        let has_history = self.view.is_consensus(&key.bucket)
            && !Planted::RepairSkipsOldVersions.is_armed(self.options.planted);
        self.to_engine = Some(match has_history {
            true => Request::GetStored(Get { about_only: true, ..get }),
            false => Request::Get(get),
        });
    }

    /// Sends a request to every reachable member.
    pub(crate) fn ask_all(&mut self, question: &BulkMessage) {
        for (number, node) in (0..).zip(self.reachable()) {
            self.ask(node, number, question.clone());
        }
    }

    /// Sends a one-way message, if the node is reachable and supports it.
    pub(crate) fn notify(&mut self, node: NodeId, message: BulkMessage) {
        if self.reaches(node) && is_current(self.view, node) {
            self.questions.push_back((node, UNAWAITED, message));
        }
    }

    /// Tells all members that an upload may have lost redundancy. If `key` is given, members without fragments check it too.
    pub(crate) fn doubt(&mut self, upload: UploadName, key: Option<&RecordKey>) {
        for node in self.reachable() {
            self.notify(node, BulkMessage::Doubt { upload, key: key.cloned() });
        }
    }

    /// Whether visits record placements. A member of an earlier release would have none to compare, and would send no notices.
    pub(crate) fn records_placements(&self) -> bool {
        let mut members = self.view.members.iter();
        self.options.trusts_placements
            && self.view.knows(Features::REDUNDANCY | Features::PLACEMENTS).is_ok()
            && members.all(|member| self.peers.knows_placements(self.view, member.id))
    }

    /// The reachable nodes that should hold a part, if asking them first can spare other members a request.
    pub(crate) fn preferred_holders(&self, part: &Part) -> Option<Vec<NodeId>> {
        let row = row(self.view, part.partition);
        let is_useful = self.options.trusts_placements
            && (1..self.view.members.len()).contains(&row.len())
            && row.iter().all(|node| self.reaches(*node));
        is_useful.then_some(row)
    }

    /// The cached locations of an upload, if they can be used for this part.
    pub(crate) fn cached_places(&self, upload: UploadName, part: &Part) -> Option<Arc<Places>> {
        // A survey of the preferred holders covers only one part.
        let has_part = |places: &Arc<Places>| places.contains_key(&part.id);
        self.locations
            .get(self.now, upload)
            .filter(|it| has_part(it) || !self.options.trusts_placements)
    }

    /// The redundancy policy for a key's large values.
    pub(crate) fn policy(&self, key: &RecordKey) -> Policy {
        Policy::of(self.view, key.class, self.options.planted)
    }

    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        node == self.me || self.peers.up.contains(&node) && !self.view.epoch.gone.contains(&node)
    }

    /// The reachable members, including this node.
    pub(crate) fn reachable(&self) -> Vec<NodeId> {
        let members = self.view.members.iter().map(|member| member.id);
        members.filter(|node| self.reaches(*node)).collect()
    }

    /// Whether every possible holder is reachable, including members that are known only from the layout so far.
    pub(crate) fn reaches_all(&self) -> bool {
        self.peers.reaches_all(self.me, self.view)
    }

    /// Records a refused write, so that later writes avoid the node.
    pub(crate) fn note_refusal(&mut self, node: NodeId, refusal: Refusal) {
        if refusal.is_disk_failure() {
            self.peers.note_refusal(node, self.now);
        } else if refusal == Refusal::Leaving {
            self.peers.avoid(node, self.now.after_ms(self.options.avoid_ms));
        }
    }

    /// Abandons the open requests and returns their recipients, which are then avoided for a while.
    pub(crate) fn give_up(&mut self) -> BTreeMap<u32, NodeId> {
        let open = std::mem::take(self.open);
        let until_ns = self.now.after_ms(self.options.avoid_ms);
        open.values().for_each(|node| self.peers.avoid(*node, until_ns));
        open
    }

    /// Sets the last-resort timeout, for a step that has its own deadline.
    pub(crate) fn wait_long(&mut self) {
        *self.alarm_ns = self.now.after_ms(limits::TEND_DEADLINE_MS);
    }

    pub(crate) fn drop_fragments(
        &mut self,
        upload: UploadName,
        goes: impl Fn(&FragmentName) -> bool,
    ) {
        self.holder.drop_fragments(upload, goes);
    }

    /// Replies and ends the task.
    pub(crate) fn answer(&mut self, response: Response) -> Progress {
        self.outcome = Some(Outcome::Answer(response));
        Progress::Done
    }

    pub(crate) fn fail(&mut self, error: RequestError) -> Progress {
        self.answer(Response::Error { error })
    }
}

/// The number of a message whose reply is ignored.
pub(crate) const UNAWAITED: u32 = u32::MAX;

/// Whether a member supports the feature `REDUNDANCY`.
pub(crate) fn is_current(view: &ClusterView, node: NodeId) -> bool {
    view.member(node).is_some_and(|member| member.features.contains(Features::REDUNDANCY))
}

/// The health of the peers as holders.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holders {
    pub(crate) up: BTreeSet<NodeId>,
    /// Until when each slow or leaving peer is avoided, in monotonic nanoseconds.
    avoided: BTreeMap<NodeId, u64>,
    /// When the disk of each node last refused a fragment, this node included.
    refused: BTreeMap<NodeId, u64>,
    /// When each unreachable peer went down.
    away: BTreeMap<NodeId, u64>,
    /// The features in each peer's last greeting.
    greetings: BTreeMap<NodeId, Features>,
}

impl Holders {
    pub(crate) fn note_greeting(&mut self, peer: NodeId, features: Features) {
        self.greetings.insert(peer, features);
    }

    pub(crate) fn greeting(&self, peer: NodeId) -> Option<Features> {
        self.greetings.get(&peer).copied()
    }

    /// Whether a node supports the feature `PLACEMENTS`. Its greeting is newer than the list of members.
    pub(crate) fn knows_placements(&self, view: &ClusterView, node: NodeId) -> bool {
        let features = self.greeting(node).or(view.member(node).map(|member| member.features));
        features.is_some_and(|features| features.contains(Features::PLACEMENTS))
    }

    pub(crate) fn on_peer_up(&mut self, node: NodeId) {
        self.up.insert(node);
        self.away.remove(&node);
        self.refused.remove(&node);
    }

    pub(crate) fn on_peer_down(&mut self, node: NodeId, now: Now) {
        self.up.remove(&node);
        self.away.entry(node).or_insert(now.mono_ns);
    }

    /// As [`Turn::reaches_all`], for the node `me`.
    pub(crate) fn reaches_all(&self, me: NodeId, view: &ClusterView) -> bool {
        let is_here = |node: NodeId| {
            let is_up = node == me || self.up.contains(&node);
            view.epoch.gone.contains(&node) || view.member(node).is_some() && is_up
        };
        view.members.iter().all(|member| is_here(member.id))
            && view.layout().members().iter().all(|member| is_here(member.id))
    }

    pub(crate) fn avoid(&mut self, node: NodeId, until_ns: u64) {
        self.avoided.insert(node, until_ns);
    }

    pub(crate) fn is_avoided(&self, node: NodeId, now: Now) -> bool {
        self.avoided.get(&node).is_some_and(|until_ns| *until_ns > now.mono_ns)
    }

    /// A node's disk has refused a fragment.
    pub(crate) fn note_refusal(&mut self, node: NodeId, now: Now) {
        self.refused.insert(node, now.mono_ns);
    }

    /// Records a successful write, which clears the node's last refusal.
    pub(crate) fn note_write(&mut self, node: NodeId) {
        self.refused.remove(&node);
    }

    /// Whether a node's disk has refused a fragment in the last `within_ms`.
    pub(crate) fn has_refused(&self, node: NodeId, now: Now, within_ms: u64) -> bool {
        let passed_ms = |at_ns: &u64| now.mono_ns.saturating_sub(*at_ns) / NS_PER_MS;
        self.refused.get(&node).is_some_and(|at_ns| passed_ms(at_ns) < within_ms)
    }

    /// Whether an unreachable node is still within its grace period. A node never seen counts as down since this process started.
    pub(crate) fn is_expected(&self, node: NodeId, now: Now, within_ms: u64) -> bool {
        let since_ns = self.away.get(&node).copied().unwrap_or(0);
        !self.up.contains(&node) && now.mono_ns.saturating_sub(since_ns) < within_ms * NS_PER_MS
    }
}
