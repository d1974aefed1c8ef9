//! Looks up the state of an upload. A fragment holder does this before it removes or reconstructs fragments.
//!
//! The state follows from the owners' vector clocks ([`kvorum_protocol::version`]), so it needs no extra storage:
//!
//! ```text
//!   read the key's record from the owners
//!     │   a majority has durably replaced the value           ─>  Replaced
//!     │   an owner holds it as a live version                 ─>  Open, or Value
//!     │   all owners have replied, and none knows the upload
//!     │
//!   read the fallbacks, then the owners again: none knows it  ─>  Unknown
//! ```
//!
//! Removing a fragment by mistake loses data, while keeping one only wastes space. So any doubt gives [`Verdict::Unsure`]:
//!
//! - "Replaced" needs a majority. One owner is too few: it may have the only copy of the later put, and lose it with its disk. All owners
//!   are too many: one node that is down would block all fragment GC.
//! - A reply is valid only while its connection is open: a node that restarts may have lost the state it reported.
//! - The owners are read after the fallbacks, so a hint that is delivered in between is found at its owner.
//! - An owner that is being rebuilt does not count, because it does not know what it has lost.
//! - An aborted upload may have been completed concurrently. So a tombstone GC round must first remove it from all owners.
//!
//! In a `consensus` bucket, a linearizable get decides instead: even a majority may hold a delete that is never chosen.
//!
//! During a layout change:
//!
//! - Replies are valid within one epoch. A new epoch ends the lookup.
//! - While two layouts are active, either may be the final one. So a majority is needed in both replica sets.
//! - A record can move from a node that has not been read to one that has. So no verdict that needs *all* nodes is given until the change
//!   ends.
//! - Owners that are gone are not read. They reduce the required majority only if fewer owners than that remain.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{
    Get, GetValue, GetVersions, OwnerCause, Request, RequestError, RequestOptions, Response,
    TaskKind,
};
use kvorum_protocol::{Actor, Dot, EncodedSet, Large, Manifest, OperationId, RecordKey, Space};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Now, StoreEvent, StoreRequest};

use crate::engine::Engine;
use crate::engine::cluster::quorum::Owners;
use crate::engine::gc::tombstones::TombstoneGc;
use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::replica::fetch_outcome;
use crate::limits;
use crate::peer_message::{FetchOutcome, PeerMessage};

/// A query for the state of an upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UploadQuery {
    /// Identifies the query in the result.
    pub number: u64,
    /// The upload's key, in the owners' key space.
    pub key: RecordKey,
    /// The upload.
    pub upload: Actor,
    /// If the upload is a live value, also check whether all replicas agree on it.
    pub thoroughly: bool,
    /// Call the upload open only if a majority has replied. A single owner may have missed its completion.
    pub needs_majority: bool,
    /// The kind and size in bytes of the background work that depends on the result. With `None`, the query is not throttled.
    pub work: Option<(TaskKind, usize)>,
}

/// The state of an upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The upload is in progress.
    Open,
    /// The upload is complete, and is a live value of the key.
    Value {
        /// The parts of the value.
        manifest: Manifest,
        /// All owners hold this manifest, and no fallback holds another state. Checked only with [`UploadQuery::thoroughly`].
        is_agreed: bool,
    },
    /// Its value was replaced or deleted. Its fragments can be removed.
    Replaced,
    /// No owner or fallback has a record of it. Its fragments can be removed.
    Unknown,
    /// It has expired, was aborted but may still complete elsewhere, has a replacement that is not durable yet, or is in a bucket of a lost
    /// catalog. Keep its fragments, but do not reconstruct any.
    Ending,
    /// Too few nodes could be asked, the owners disagree, or the layout is changing. Ask again later.
    Unsure,
    /// Undecided because records of the key are corrupt, which may last until an operator acts. Keep its fragments, and reconstruct
    /// missing ones, because a new disk waits for its share.
    Corrupt,
    /// The lookup was cancelled because the work is paused or the epoch has changed. Do not start the work; query again.
    Postponed,
}

/// For each unreachable node, the uploads whose state cannot be decided until it returns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Undecided(BTreeMap<NodeId, BTreeSet<Actor>>);

impl Undecided {
    /// Records which unreachable nodes blocked the latest lookup of an upload.
    fn note(&mut self, upload: Actor, away: &[NodeId]) {
        self.0.retain(|node, uploads| {
            let _ = !away.contains(node) && uploads.remove(&upload);
            !uploads.is_empty()
        });
        for node in away {
            let uploads = self.0.entry(*node).or_default();
            if uploads.len() < limits::UNDECIDED_UPLOADS {
                uploads.insert(upload);
            }
        }
    }

    /// The number of uploads that each node blocks.
    pub(crate) fn away(&self) -> impl Iterator<Item = (NodeId, usize)> {
        self.0.iter().map(|(node, uploads)| (*node, uploads.len()))
    }
}

/// The state of an upload on one owner or fallback.
#[derive(Clone, PartialEq, Eq, Debug)]
enum ReplicaState {
    Open,
    Value(Manifest),
    /// Durably replaced.
    Replaced,
    /// Aborted, or replaced and not synced yet.
    Ended,
    Nothing,
}

impl ReplicaState {
    fn of(set: &EncodedSet, upload: Actor, synced: bool) -> ReplicaState {
        let live = set.versions().iter().find(|(dot, _)| dot.actor == upload);
        match live.map(|(_, version)| version.large.as_deref()) {
            Some(Some(Large::Whole(manifest))) => ReplicaState::Value(manifest.clone()),
            Some(_) => ReplicaState::Open,
            None if synced && set.clock().covers(Dot::new(upload, 2)) => ReplicaState::Replaced,
            None if set.clock().get(upload) > 0 => ReplicaState::Ended,
            None => ReplicaState::Nothing,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Waiting for the background scheduler.
    Waiting,
    Owners,
    Fallbacks,
    /// The owners are asked once more, after the fallbacks.
    OwnersAgain,
    /// Waiting for a linearizable get.
    Reading,
}

/// One lookup.
#[derive(Clone)]
struct UploadLookup {
    query: UploadQuery,
    phase: Phase,
    awaited: BTreeSet<NodeId>,
    states: BTreeMap<NodeId, ReplicaState>,
    /// A node has not replied, or has disconnected since its reply.
    lacks_replies: bool,
    /// A replica holds the value, but its TTL has passed.
    has_expired: bool,
    /// A replica's record is corrupt or unreadable.
    has_corrupt_record: bool,
    /// When the lookup started, in monotonic nanoseconds.
    asked_ns: u64,
    /// Fragment GC is paused, so the verdict must not lead to a removal.
    keeps_garbage: bool,
}

impl Engine {
    /// Looks up the state of an upload. The result is an [`Effect::UploadVerdict`](crate::engine::Effect::UploadVerdict).
    pub(crate) fn look_up_upload(&mut self, now: Now, query: UploadQuery) {
        let look_up = UploadLookup {
            query,
            phase: Phase::Waiting,
            awaited: BTreeSet::new(),
            states: BTreeMap::new(),
            lacks_replies: false,
            has_expired: false,
            has_corrupt_record: false,
            asked_ns: now.mono_ns,
            keeps_garbage: false,
        };
        self.start(now, Box::new(look_up), None, Kind::Background);
    }
}

impl UploadLookup {
    fn end(&self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        let RecordKey { class, partition, .. } = self.query.key;
        let is_undecided = matches!(verdict, Verdict::Unsure | Verdict::Corrupt | Verdict::Ending);
        if is_undecided && self.states.values().any(|state| *state == ReplicaState::Ended) {
            self.request_pruning(turn);
        }
        let mut away = match is_undecided {
            true => turn.view.owners(class, partition),
            false => Owners::new(),
        };
        if !away.is_empty() {
            away.extend(turn.view.fallbacks(class, partition));
        }
        away.retain(|node| !turn.reaches(*node));
        turn.undecided.write(self).note(self.query.upload, &away);
        let verdict = match verdict {
            Verdict::Replaced | Verdict::Unknown if self.keeps_garbage => Verdict::Postponed,
            Verdict::Value { manifest, .. } if self.keeps_garbage => {
                Verdict::Value { manifest, is_agreed: false }
            }
            verdict => verdict,
        };
        turn.report_verdict(self.query.number, verdict);
        Progress::Done
    }

    fn postpone(&self, turn: &mut Turn<'_>) -> Progress {
        turn.report_verdict(self.query.number, Verdict::Postponed);
        Progress::Done
    }

    /// Asks the owners to prune an aborted upload from the vector clock. Until then it may still complete somewhere.
    fn request_pruning(&self, turn: &mut Turn<'_>) {
        let key = &self.query.key;
        for node in turn.view.owners(key.class, key.partition) {
            if node == turn.me {
                turn.tombstone_gc.write(self).prune(key.clone());
            } else if turn.reaches(node) {
                turn.send(node, PeerMessage::Prune { key: key.clone() });
            }
        }
    }

    fn begin(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Some((mut kind, bytes)) = self.query.work {
            // Every visit begins with this lookup. One that would find missing fragments must not wait for fragment GC to resume.
            self.keeps_garbage = kind == TaskKind::Collections && turn.scheduler.is_paused(kind);
            if self.keeps_garbage {
                kind = TaskKind::Mendings;
            }
            if let Err(at_ns) = turn.begin_step(kind, None) {
                // The caller runs only a few jobs at a time, so paused work must not block more urgent work.
                let waited_ms = (turn.now.mono_ns - self.asked_ns) / NS_PER_MS;
                if turn.scheduler.is_paused(kind) && waited_ms >= limits::UPLOAD_LOOKUP_MS.into() {
                    return self.postpone(turn);
                }
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            turn.charge(kind, bytes);
        }
        if turn.view.is_removed(&self.query.key.bucket) {
            return self.end(turn, Verdict::Replaced);
        }
        if turn
            .view
            .catalog
            .as_ref()
            .is_some_and(|it| it.is_of_lost_catalog(&self.query.key.bucket))
        {
            return self.end(turn, Verdict::Ending);
        }
        turn.wake_at(turn.now.after_ms(limits::UPLOAD_LOOKUP_MS.into()));
        match turn.view.is_consensus(&self.query.key.bucket)
            && !Planted::UploadStateByMajority.is_armed(turn.planted)
        {
            true => self.read_chosen(turn),
            false => self.ask(turn, Phase::Owners),
        }
    }

    fn read_chosen(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.phase = Phase::Reading;
        let RecordKey { bucket, key, .. } = self.query.key.clone();
        let options = RequestOptions::new(OperationId(0));
        let request = Request::GetStored(Get { bucket, key, options, about_only: true });
        let deadline_ns = turn.now.after_ms(limits::UPLOAD_LOOKUP_MS.into());
        turn.begin(SubRequest { index: 0, request, deadline_ns });
        Progress::Waiting
    }

    fn read_manifest(&self, turn: &mut Turn<'_>, version: Dot) -> Progress {
        let RecordKey { bucket, key, .. } = self.query.key.clone();
        let (revision, options) = (Some(version.counter), RequestOptions::new(OperationId(0)));
        let request = Request::GetVersions(GetVersions { bucket, key, revision, options });
        let deadline_ns = turn.now.after_ms(limits::UPLOAD_LOOKUP_MS.into());
        turn.begin(SubRequest { index: 0, request, deadline_ns });
        Progress::Waiting
    }

    fn ask(&mut self, turn: &mut Turn<'_>, phase: Phase) -> Progress {
        let RecordKey { class, partition, .. } = self.query.key;
        let (nodes, space) = match phase {
            Phase::Fallbacks => (turn.view.fallbacks(class, partition), Space::Hinted),
            _ => (turn.view.owners(class, partition), Space::Owned),
        };
        self.phase = phase;
        self.states.clear();
        let deadline_ms = limits::UPLOAD_LOOKUP_MS;
        for node in nodes {
            let (token, key) = (turn.token, self.query.key.clone().in_space(space));
            if node == turn.me {
                turn.store(StoreRequest::Read { token, key });
            } else if turn.reaches(node) {
                turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
            } else {
                self.lacks_replies |= !Planted::UnreachableKnowsNothing.is_armed(turn.planted);
                continue;
            }
            self.awaited.insert(node);
        }
        self.conclude(turn)
    }

    fn receive(
        &mut self,
        turn: &Turn<'_>,
        node: NodeId,
        outcome: &FetchOutcome,
        (rebuilding, synced): (bool, bool),
    ) {
        if !self.awaited.remove(&node) {
            return;
        }
        let rebuilding = rebuilding && !Planted::RebuildingCounts.is_armed(turn.planted);
        let synced = synced || Planted::MemoryCounts.is_armed(turn.planted);
        if let FetchOutcome::Held { set } = outcome {
            let live = set.versions().iter().find(|(dot, _)| dot.actor == self.query.upload);
            let expires_at_ms = live.and_then(|(_, version)| version.expires_at_ms);
            let (earliest_ms, _) = turn.clocks.bounds_ms(turn.now);
            self.has_expired |= expires_at_ms.is_some_and(|at_ms| at_ms <= earliest_ms);
        }
        self.has_corrupt_record |= matches!(outcome, FetchOutcome::Damaged);
        let state = match outcome {
            _ if rebuilding => None,
            // The bucket's rule has not reached this node yet.
            FetchOutcome::Held { set } if set.agreement().is_some() => {
                let is_gone = synced && set.clock().get(self.query.upload) == 0;
                (is_gone && Planted::UploadStateByMajority.is_armed(turn.planted))
                    .then_some(ReplicaState::Replaced)
            }
            FetchOutcome::Held { set } => match ReplicaState::of(set, self.query.upload, synced) {
                ReplicaState::Ended
                    if synced && Planted::AbortedCountsAsReplaced.is_armed(turn.planted) =>
                {
                    Some(ReplicaState::Replaced)
                }
                state => Some(state),
            },
            FetchOutcome::Absent => Some(ReplicaState::Nothing),
            _ => None,
        };
        match state {
            Some(state) => drop(self.states.insert(node, state)),
            None => self.lacks_replies = true,
        }
    }

    fn lose(&mut self, turn: &Turn<'_>, node: NodeId) {
        if Planted::RestartsIgnored.is_armed(turn.planted) && !self.awaited.contains(&node) {
            return;
        }
        let has_answered = self.states.remove(&node).is_some();
        self.lacks_replies |= self.awaited.remove(&node) || has_answered;
        // A node that replied in an earlier phase may have restarted too.
        self.lacks_replies |= self.phase != Phase::Owners;
    }

    /// Ends the phase once no reply is pending.
    fn conclude(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !self.awaited.is_empty() {
            return Progress::Waiting;
        }
        let verdict = match self.phase {
            Phase::Owners => self.verdict(turn),
            Phase::Fallbacks => match self.all_say(|state| *state == ReplicaState::Nothing) {
                true if Planted::OwnersFirst.is_armed(turn.planted) && !self.query.thoroughly => {
                    Some(Verdict::Unknown)
                }
                true => return self.ask(turn, Phase::OwnersAgain),
                false => Some(Verdict::Unsure),
            },
            Phase::OwnersAgain => Some(self.last_verdict()),
            Phase::Waiting | Phase::Reading => return Progress::Waiting,
        };
        match verdict {
            Some(verdict) => self.end(turn, verdict),
            None => self.ask(turn, Phase::Fallbacks),
        }
    }

    fn all_say(&self, what: impl Fn(&ReplicaState) -> bool) -> bool {
        !self.lacks_replies && self.states.values().all(what)
    }

    /// The verdict from the owners' replies. `None` if the fallbacks must be read too.
    fn verdict(&self, turn: &Turn<'_>) -> Option<Verdict> {
        if self.is_replaced(turn) {
            return Some(Verdict::Replaced);
        }
        if self.has_expired {
            return Some(Verdict::Ending);
        }
        if self
            .states
            .values()
            .any(|state| matches!(state, ReplicaState::Replaced | ReplicaState::Ended))
        {
            // An owner on which the upload is still live may have acknowledged its completion, which wins over an abort.
            let is_over =
                self.all_say(|state| !matches!(state, ReplicaState::Open | ReplicaState::Value(_)));
            return Some(if is_over { Verdict::Ending } else { Verdict::Unsure });
        }
        let is_resting =
            turn.view.epoch.is_resting() || Planted::UnknownInChange.is_armed(turn.planted);
        let value = self.states.values().find_map(|state| match state {
            ReplicaState::Value(manifest) => Some(manifest.clone()),
            _ => None,
        });
        if let Some(manifest) = value {
            let may_agree = is_resting && self.query.thoroughly && self.agree_on(&manifest);
            return (!may_agree).then_some(Verdict::Value { manifest, is_agreed: false });
        }
        if self.states.values().any(|state| *state == ReplicaState::Open) {
            let is_certain = !self.query.needs_majority || self.has_heard_majority(turn);
            return Some(if is_certain { Verdict::Open } else { Verdict::Unsure });
        }
        if self.has_corrupt_record {
            return Some(Verdict::Corrupt);
        }
        (!is_resting || !self.all_say(|state| *state == ReplicaState::Nothing))
            .then_some(Verdict::Unsure)
    }

    /// Whether a majority of each replica set has durably replaced the value.
    fn is_replaced(&self, turn: &Turn<'_>) -> bool {
        let replicas = turn.view.replica_sets(self.query.key.class, self.query.key.partition);
        let agrees = |list: &Owners| {
            self.majority_says(list, &replicas.gone, |state| *state == ReplicaState::Replaced)
        };
        let is_enough = agrees(&replicas.serving)
            && (agrees(&replicas.next) || Planted::OldRowDrops.is_armed(turn.planted));
        self.states.values().any(|state| *state == ReplicaState::Replaced)
            && (is_enough || Planted::OneWordDrops.is_armed(turn.planted))
    }

    /// Whether a majority of each replica set has replied.
    fn has_heard_majority(&self, turn: &Turn<'_>) -> bool {
        let replicas = turn.view.replica_sets(self.query.key.class, self.query.key.partition);
        let has_replied = |list: &Owners| self.majority_says(list, &replicas.gone, |_| true);
        has_replied(&replicas.serving) && has_replied(&replicas.next)
    }

    fn majority_says(
        &self,
        owners: &[NodeId],
        gone: &[NodeId],
        what: impl Fn(&ReplicaState) -> bool,
    ) -> bool {
        let saying = owners.iter().filter(|node| self.states.get(node).is_some_and(&what));
        let left = owners.iter().filter(|node| !gone.contains(node));
        saying.count() >= left.count().min(owners.len() / 2 + 1)
    }

    fn agree_on(&self, manifest: &Manifest) -> bool {
        self.all_say(|state| matches!(state, ReplicaState::Value(other) if other == manifest))
    }

    /// The verdict after the second read of the owners.
    fn last_verdict(&self) -> Verdict {
        match self.states.values().next() {
            Some(ReplicaState::Value(manifest)) if self.agree_on(manifest) => {
                Verdict::Value { manifest: manifest.clone(), is_agreed: true }
            }
            Some(ReplicaState::Nothing)
                if self.all_say(|state| *state == ReplicaState::Nothing) =>
            {
                Verdict::Unknown
            }
            _ => Verdict::Unsure,
        }
    }
}

impl Writes<TombstoneGc> for UploadLookup {}
impl Writes<Undecided> for UploadLookup {}

impl Machine for UploadLookup {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.begin(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Read { result, rebuilding, synced, .. } => {
                let me = turn.me;
                self.receive(turn, me, &fetch_outcome(result), (rebuilding, synced));
                self.conclude(turn)
            }
            StoreEvent::Refused { .. } => {
                let me = turn.me;
                self.lose(turn, me);
                self.conclude(turn)
            }
            StoreEvent::Poisoned { .. } => self.end(turn, Verdict::Unsure),
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        if let PeerMessage::Fetched { outcome, rebuilding, synced, .. } = message {
            self.receive(turn, from, &outcome, (rebuilding, synced));
        }
        self.conclude(turn)
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        let values = match response {
            Response::Stored(done) => done.values,
            // The manifest was archived, and its version may have got another revision since the first read.
            Response::Versions(done) => {
                let mut values = done.versions.into_iter().map(|it| it.value);
                let own = values.find(|it| it.dot.actor == self.query.upload && it.large.is_some());
                let Some(own) = own else { return self.end(turn, Verdict::Unsure) };
                vec![own]
            }
            Response::Error { error: RequestError::Damaged } => {
                return self.end(turn, Verdict::Corrupt);
            }
            Response::Error { error: RequestError::Unavailable { causes, .. } }
                if causes.iter().any(|failure| failure.cause == OwnerCause::Damaged) =>
            {
                return self.end(turn, Verdict::Corrupt);
            }
            _ => return self.end(turn, Verdict::Unsure),
        };
        let verdict = match values.into_iter().find(|it| it.dot.actor == self.query.upload) {
            Some(GetValue { large: Some(manifest), .. }) => {
                Verdict::Value { manifest, is_agreed: self.query.thoroughly }
            }
            Some(archived) if archived.size() > 0 => return self.read_manifest(turn, archived.dot),
            Some(_) => Verdict::Open,
            None => Verdict::Replaced,
        };
        self.end(turn, verdict)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.lose(turn, node);
        self.conclude(turn)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.postpone(turn)
    }

    /// It writes nothing, so tombstone GC need not wait for it.
    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            Phase::Waiting => self.begin(turn),
            _ => self.end(turn, Verdict::Unsure),
        }
    }
}
