//! A request for a key of a `consensus` bucket: chooses its coordinator, and converts the result for the client.
//!
//! Any owner may coordinate (`consensus/paxos.rs`), but two that propose at once preempt each other. So a write goes to the first owner
//! that responds. A get runs on whichever owner receives it, and moves to that first owner only if it needs a ballot.
//!
//! Unlike in other buckets, a forwarded write can fail over: the key remembers its operations, so the next owner simply gets a retry. An
//! owner that receives a forwarded request coordinates it or refuses it.

mod paxos;

use kvorum_protocol::message::{
    ArgumentKind, GetDone, GetValue, GetVersions, KeyState, KeyVersion, KeyVersions, LimitKind,
    OwnerCause, OwnerFailure, PutDone, Request, RequestError, Response,
};
use kvorum_protocol::version::{ArchiveId, ConditionalWrite, Decision, HistoryEntry};
use kvorum_protocol::{
    Change, Clock, Context, Dot, RecordKey, Replaces, Version, Versioning, limits as bounds,
};
use kvorum_ring::NodeId;
use kvorum_store::StoreEvent;

use self::paxos::{Chosen, Ended, Paxos};
use crate::catalog::intent::unavailable;
use crate::engine::cluster::peers::Peers;
use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::Place;
use crate::engine::gc::archive::ArchiveGc;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes, remaining_ms, small};
use crate::engine::planted::{self, Planted};
use crate::engine::request::archive::load::Load;
use crate::engine::request::archive::store::Archiving;
use crate::engine::request::forward::Relay;
use crate::engine::request::put::Write;
use crate::engine::request::replay_guard::{NO_STAMP, has_restarted};
use crate::engine::request::resolve;
use crate::engine::request::write_queues::WriteQueues;
use crate::engine::sync::anti_entropy::AntiEntropy;
use crate::epoch::CatalogPhase;
use crate::limits;
use crate::peer_message::PeerMessage;

/// One request, on the node that received it or on the owner that it was forwarded to.
#[derive(Clone)]
pub(crate) struct Consensus {
    request: Request,
    is_forwarded: bool,
    paxos: Paxos,
    /// The owners that have not been tried as the coordinator, in preference order.
    untried: Owners,
    /// The peer that coordinates, if this node does not.
    asked: Option<NodeId>,
    /// The stamp with which the request was last sent to that peer.
    sent_stamp: u64,
    /// A peer got the write and may have applied it.
    is_in_doubt: bool,
    /// The most informative error so far.
    error: Option<RequestError>,
    /// The write waits while these contents are stored in the archive.
    archiving: Option<Archiving>,
    /// The write waits in [`WriteQueues`].
    is_queued: bool,
}

impl Consensus {
    /// A get.
    pub(crate) fn new(place: Place, relay: Relay, deadline_ns: u64) -> Consensus {
        let untried = place.coordinators().into();
        let mut paxos = Paxos::new(place, deadline_ns);
        paxos.needs_values = match relay.request.bare() {
            Request::Get(get) | Request::GetStored(get) => !get.about_only,
            Request::GetVersions(get) => get.revision.is_some(),
            _ => true,
        };
        Consensus {
            request: relay.request,
            is_forwarded: relay.hops > 0,
            untried,
            paxos,
            asked: None,
            sent_stamp: NO_STAMP,
            is_in_doubt: false,
            error: None,
            archiving: None,
            is_queued: false,
        }
    }

    pub(crate) fn write(
        write: Write,
        versioning: Versioning,
        relay: Relay,
        deadline_ns: u64,
    ) -> Consensus {
        let Write { place, replaces, change, operation, about, retry, .. } = write;
        let (change, versioning) = match replaces {
            Replaces::Version { is_null, is_marker }
            | Replaces::OldVersion { is_null, is_marker, .. } => (
                if is_marker { Change::Delete } else { change },
                if is_null { Versioning::Suspended } else { Versioning::Enabled },
            ),
            _ => (change, versioning),
        };
        let beneath = match replaces {
            Replaces::OldVersion { beneath, .. } => Some(beneath),
            _ => None,
        };
        let is_copy = matches!(replaces, Replaces::Version { .. } | Replaces::OldVersion { .. });
        let condition = match replaces {
            _ if matches!(change, Change::Begin { .. } | Change::Abort { .. }) => None,
            Replaces::Latest | Replaces::Version { .. } | Replaces::OldVersion { .. } => None,
            Replaces::Nothing => Some(0),
            Replaces::Revision { revision } => Some(revision),
            Replaces::Context { context } => Some(context.iter().map(|it| it.1).max().unwrap_or(0)),
        };
        let upload_ttl_ms = match &relay.request {
            Request::BeginUpload(begin) => begin.ttl_ms,
            _ => None,
        };
        let mut machine = Consensus::new(place, relay, deadline_ns);
        let (is_retry, may_be_applied) = (retry, retry);
        machine.paxos.write = Some(ConditionalWrite {
            change,
            condition,
            beneath,
            is_copy,
            archived: None,
            operation,
            about,
            versioning,
            upload_ttl_ms,
            passed_ms: 0,
            marks_absent: true,
            is_retry,
            may_be_applied,
        });
        machine
    }

    fn sets_expiry(&self) -> bool {
        match self.paxos.write.as_ref().map(|write| &write.change) {
            Some(Change::Value { expires_at_ms, .. }) => expires_at_ms.is_some(),
            Some(Change::Finish(finish)) => finish.expires_at_ms.is_some(),
            _ => false,
        }
    }

    /// Whether the write starts a retention, or must know whether one has ended.
    fn involves_retention(&self, turn: &Turn<'_>) -> bool {
        let Some(write) = &self.paxos.write else { return false };
        let has_object_lock = || {
            let settings = turn.view.buckets.get(&self.paxos.place.key.bucket);
            settings.is_some_and(|settings| settings.lock.is_some())
        };
        write.about.lock().retention.is_some()
            || matches!(write.change, Change::Edit(..)) && has_object_lock()
    }

    /// Whether the write may have been applied since this node received it.
    fn may_have_applied(&self) -> bool {
        self.is_in_doubt || self.paxos.may_have_applied()
    }

    /// The request for another coordinator.
    fn repeated(&self) -> Request {
        let mut request = self.request.clone();
        request.options_mut().into_iter().for_each(|it| it.retry |= self.may_have_applied());
        request
    }

    /// Passes the request to the next owner, which may be this node.
    fn try_next(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_in_time = turn.now.mono_ns < self.paxos.deadline_ns;
        self.untried.retain(|node| is_in_time && turn.reaches(*node));
        if self.untried.is_empty() {
            return self.give_up(turn);
        }
        let next = self.untried.iter().position(|node| turn.prefers(*node));
        let node = self.untried.remove(next.unwrap_or(0));
        self.asked = Some(node).filter(|node| *node != turn.me);
        if self.asked.is_some() {
            turn.stats.forwarded += 1;
            return self.forward(turn, node);
        }
        let (key, token) = (&self.paxos.place.key, turn.token);
        let (is_write, is_long) = (self.paxos.write.is_some(), self.adds_long_version(turn));
        if is_write && turn.write_queues.write(self).enter(key, token, is_long) {
            self.is_queued = true;
            // The puts before it may be stuck.
            turn.wake_at(turn.now.mono_ns.midpoint(self.paxos.deadline_ns));
            return Progress::Waiting;
        }
        self.coordinate(turn)
    }

    fn adds_long_version(&self, turn: &Turn<'_>) -> bool {
        let Some(write) = &self.paxos.write else { return false };
        let Change::Value { bytes, .. } = &write.change else { return false };
        write.versioning == Versioning::Enabled
            && bytes.len() > turn.shrink.size(bounds::KEPT_HISTORY_BYTES)
    }

    fn coordinate(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.is_queued = false;
        if let Some(write) = self.paxos.write.as_mut().filter(|_| self.is_in_doubt) {
            (write.is_retry, write.may_be_applied) = (true, true);
        }
        let ended = self.paxos.start(turn, true);
        self.follow(turn, ended)
    }

    fn forward(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        let (request, stamp) = (Box::new(self.repeated()), turn.peers.stamp(node));
        self.sent_stamp = stamp;
        let deadline_ms = remaining_ms(turn.now, self.paxos.deadline_ns);
        turn.send(node, PeerMessage::Forward { hops: 1, request, deadline_ms, stamp });
        self.wait(turn)
    }

    /// Sets the timer for checking whether the coordinator has fallen silent.
    fn wait(&self, turn: &mut Turn<'_>) -> Progress {
        turn.wake_at(turn.now.after_ms(limits::SILENCE_MS / 2).min(self.paxos.deadline_ns));
        Progress::Waiting
    }

    /// Stops waiting for the peer that coordinates.
    fn abandon(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.is_in_doubt = self.paxos.write.is_some();
        self.try_next(turn)
    }

    fn follow(&mut self, turn: &mut Turn<'_>, ended: Option<Ended>) -> Progress {
        match ended {
            None => Progress::Waiting,
            Some(Ended::NeedsBallot) => self.try_next(turn),
            Some(Ended::Failed(error)) => {
                self.untried.retain(|node| *node != turn.me);
                self.handle_error(turn, error)
            }
            Some(Ended::Chosen(Chosen {
                set: Some(set),
                decision: Some(Decision::NeedsArchive),
                ..
            })) => {
                let Paxos { place, write, deadline_ns, .. } = &self.paxos;
                let versions = set.unarchived(write.as_ref().expect("a write was decided"));
                self.archiving = Some(Archiving::begin(turn, &place.key, versions, *deadline_ns));
                Progress::Waiting
            }
            Some(Ended::Chosen(chosen)) => {
                self.note_missed(turn, &chosen);
                self.note_archived(turn, &chosen);
                let response = match (self.response(turn, &chosen), &self.request) {
                    (Err(error), _) => return self.handle_error(turn, error),
                    // Linearizability includes the session guarantees, so the token need not change.
                    (Ok(response), Request::InSession { session, .. }) => Response::InSession {
                        session: session.clone(),
                        response: Box::new(response),
                    },
                    (Ok(response), _) => response,
                };
                if let Some(set) = chosen.set.as_ref().filter(|_| self.paxos.write.is_none())
                    && set.versions().iter().any(|(_, it)| it.archived.is_some())
                {
                    let load =
                        Load::new(self.request.clone(), set, response, self.paxos.deadline_ns);
                    return turn.replace_with(Box::new(load));
                }
                turn.answer(response);
                Progress::Done
            }
        }
    }

    /// Repeats the write, now that archiving has ended.
    fn resume(
        &mut self,
        turn: &mut Turn<'_>,
        stored: Result<Vec<ArchiveId>, RequestError>,
    ) -> Progress {
        let write = self.paxos.write.as_mut().expect("a write was decided");
        match stored {
            Ok(ids) => write.archived.get_or_insert_default().extend(ids),
            // The index has no room for further keys, but the record may have.
            Err(RequestError::MemoryFull) => write.archived = None,
            Err(error) => return self.follow(turn, Some(Ended::Failed(error))),
        }
        let ended = self.paxos.start(turn, true);
        self.follow(turn, ended)
    }

    /// Lets archive GC find the contents that this write has stored for versions that were removed meanwhile.
    fn note_archived(&self, turn: &mut Turn<'_>, chosen: &Chosen) {
        let stored = self.paxos.write.as_ref().and_then(|write| write.archived.as_deref());
        if let Some((stored, set)) = stored.zip(chosen.set.as_ref()) {
            turn.archive_gc.write(self).note_stored(turn.now, &self.paxos.place.key, stored, set);
        }
    }

    /// Remembers a write for the catch-up of the owners that are down.
    fn note_missed(&self, turn: &mut Turn<'_>, chosen: &Chosen) {
        let (Some(set), Some(Decision::Applied(_))) = (&chosen.set, chosen.decision) else {
            return;
        };
        turn.stats.writes_applied += 1;
        let Place { key, owners, .. } = &self.paxos.place;
        for node in owners {
            if !turn.reaches(*node) {
                turn.anti_entropy.write(self).note_missed(*node, key, set);
            }
        }
    }

    /// Handles a coordinator's error, and tries another owner if that could help.
    fn handle_error(&mut self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        if error.settles_retry() {
            turn.answer(Response::Error { error });
            return Progress::Done;
        }
        match error.of_attempt().clone() {
            RequestError::OutcomeUnknown { .. } => return self.abandon(turn),
            error @ (RequestError::Unavailable { .. } | RequestError::DiskFull) => {
                self.error = Some(error)
            }
            RequestError::Stopping | RequestError::NoSuchBucket => {}
            error => {
                self.error = Some(error);
                self.untried.clear();
            }
        }
        self.try_next(turn)
    }

    fn give_up(&mut self, turn: &mut Turn<'_>) -> Progress {
        let error = match self.paxos.write.as_ref().filter(|_| self.may_have_applied()) {
            Some(write) => RequestError::OutcomeUnknown { operation: write.operation },
            None => {
                let error = self.error.take().unwrap_or_else(|| self.no_coordinator(turn));
                self.request.refused(error)
            }
        };
        turn.answer(Response::Error { error });
        Progress::Done
    }

    fn no_coordinator(&self, turn: &Turn<'_>) -> RequestError {
        let failure = |node: &NodeId| match turn.reaches(*node) {
            false => Some(OwnerFailure { node: *node, cause: OwnerCause::Unreachable }),
            true => (self.asked == Some(*node))
                .then_some(OwnerFailure { node: *node, cause: OwnerCause::TimedOut }),
        };
        let causes = self.paxos.place.owners.iter().filter_map(failure).collect();
        RequestError::Unavailable { needed: self.paxos.needed(), got: 0, causes }
    }
}

/// Responses.
impl Consensus {
    fn response(&self, turn: &Turn<'_>, chosen: &Chosen) -> Result<Response, RequestError> {
        let (Some(write), Some(set), Some(decision)) =
            (&self.paxos.write, &chosen.set, chosen.decision)
        else {
            return Ok(self.read(turn, chosen));
        };
        if decision == Decision::Premature && turn.clocks.is_unconfirmed() {
            // This node's clock may be the wrong one, so another owner decides.
            return Err(unavailable(turn.me, OwnerCause::ClockSkew));
        }
        let revision = revision_of(decision, turn.now.wall_ms)?;
        let dot = set.dot_of(write.operation, revision);
        let is_value = matches!(write.change, Change::Value { .. } | Change::Finish(_));
        Ok(Response::Put(PutDone {
            context: is_value.then(|| self.context(turn, dot)),
            dot,
            replaced: Vec::new(),
            acked_owners: small(chosen.votes),
            acked_fallbacks: 0,
            needed: self.paxos.needed(),
            retry_checked: true,
            versioning: Some(set.versioning_of(dot, write.versioning)),
        }))
    }

    fn read(&self, turn: &Turn<'_>, chosen: &Chosen) -> Response {
        let (is_stored, about_only) = match self.request.bare() {
            Request::GetVersions(get) => return Response::Versions(versions(get, chosen)),
            Request::GetState(get) => return Response::State(self.state(turn, chosen, get.stored)),
            Request::GetStored(get) => (true, get.about_only),
            request => (false, matches!(request, Request::Get(get) if get.about_only)),
        };
        let hides = Planted::ExpiryUnwritten.is_armed(turn.planted);
        let set = chosen.set.as_ref().filter(|set| !(hides && set.has_expired(turn.now.wall_ms)));
        let value = set.and_then(|set| set.current());
        let mut values: Vec<GetValue> = match set {
            // Fragment GC needs everything that has fragments: open uploads and older versions too.
            Some(set) if is_stored && about_only => {
                let keeps_old = !Planted::OldVersionsCollected.is_armed(turn.planted);
                let keeps_archived = !Planted::ArchivedManifestCollected.is_armed(turn.planted);
                let large = set.versions().iter().filter(|it| {
                    it.1.is_open()
                        || keeps_old && it.1.large.is_some()
                        || keeps_archived
                            && it.1.archived.as_ref().is_some_and(|it| it.large.is_some())
                        || Some(it.0) == value.map(|it| it.0)
                });
                large.map(|it| chosen.value(it)).collect()
            }
            _ => value.map(|it| chosen.value(it)).into_iter().collect(),
        };
        values.iter_mut().filter(|_| about_only).for_each(GetValue::leave_out);
        let done = GetDone {
            values,
            context: value.map(|(dot, _)| self.context(turn, *dot)),
            complete: true,
            owners: small(chosen.votes),
            fallbacks: 0,
            needed: self.paxos.needed(),
        };
        if is_stored { Response::Stored(done) } else { Response::Get(done) }
    }

    fn state(&self, turn: &Turn<'_>, chosen: &Chosen, has_history: bool) -> KeyState {
        let Some(set) = &chosen.set else { return KeyState::default() };
        let current = set.current().map(|(dot, _)| *dot);
        let versions = Vec::from_iter(
            history(chosen).filter(|it| has_history || Some(it.value.dot) == current),
        );
        let digest = if versions.is_empty() { 0 } else { set.live_digest().0 };
        KeyState {
            digest,
            versions,
            merged: None,
            context: current.map(|dot| self.context(turn, dot)),
            hides_expiry: false,
        }
    }

    /// A context that acts as a condition on this value's revision.
    fn context(&self, turn: &Turn<'_>, dot: Dot) -> Context {
        turn.view.context_keys.seal(self.paxos.place.hash, &Clock::of([(dot.actor, dot.counter)]))
    }
}

impl Chosen {
    fn value(&self, version: &(Dot, Version)) -> GetValue {
        let mut value = resolve::value(version);
        if let Some((_, bytes)) = self.left_out.filter(|(dot, _)| *dot == version.0) {
            value.left_out = Some(bytes.into());
        }
        value
    }
}

fn history(chosen: &Chosen) -> impl Iterator<Item = KeyVersion> {
    chosen.set.iter().flat_map(|set| set.history()).map(
        |(version, HistoryEntry { is_null, is_marker, .. })| KeyVersion {
            value: chosen.value(version),
            is_null,
            is_marker,
            added_ms: version.1.operation.time_us() / 1_000,
        },
    )
}

fn versions(get: &GetVersions, chosen: &Chosen) -> KeyVersions {
    let versions = history(chosen).enumerate().map(|(age, version)| {
        let is_wanted =
            get.revision == Some(version.revision()) || get.revision == Some(0) && age == 0;
        if is_wanted { version } else { version.metadata() }
    });
    KeyVersions { key: get.key.clone(), versions: versions.collect() }
}

/// The revision of an applied write, or the error for any other.
fn revision_of(decision: Decision, wall_ms: u64) -> Result<u64, RequestError> {
    let invalid = |argument| RequestError::InvalidArgument { argument };
    Err(match decision {
        Decision::Applied(revision) => return Ok(revision),
        Decision::ConditionFailed(revision) => RequestError::ConditionFailed { revision },
        Decision::NothingToDelete => invalid(ArgumentKind::NothingToDelete),
        Decision::NoSuchUpload => RequestError::NoSuchUpload,
        Decision::TooManyVersions => RequestError::TooManyVersions,
        Decision::NeedsUpload => RequestError::NeedsUpload,
        Decision::NeedsArchive => unreachable!("the write is repeated"),
        Decision::NoSuchVersion => RequestError::NoSuchVersion,
        Decision::InvalidTags => invalid(ArgumentKind::About),
        Decision::Locked => RequestError::Locked,
        Decision::TooManyUploads => {
            let limit = bounds::CONSENSUS_UPLOADS as u64;
            RequestError::TooLarge { what: LimitKind::Record, size: limit + 1, limit }
        }
        Decision::Stale(latest_us) => RequestError::StaleOperation {
            time_us: wall_ms.saturating_mul(1_000).max(latest_us + 1),
        },
        Decision::Premature => invalid(ArgumentKind::OperationTime),
    })
}

impl Writes<AntiEntropy> for Consensus {}
impl Writes<ArchiveGc> for Consensus {}
impl Writes<Peers> for Consensus {}
impl Writes<WriteQueues> for Consensus {}

impl Machine for Consensus {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.paxos.revision = turn.view.revision_of(&self.paxos.place.key.bucket).unwrap_or(0);
        // Earlier releases cannot read archived versions. The catalog shuts them out.
        if let Some(write) = &mut self.paxos.write
            && turn.view.epoch.catalog == CatalogPhase::Active
            && ArchiveId::fits(&self.paxos.place.key.key)
        {
            write.archived = Some(Vec::new());
        }
        self.untried.retain(|node| !self.is_forwarded || *node == turn.me);
        if let Some(write) =
            self.paxos.write.as_mut().filter(|it| it.change == Change::Delete && !it.is_copy)
        {
            write.marks_absent = !turn.usages.is_full(turn.view, &self.paxos.place.key.bucket);
        }
        let needs_clocks = self.involves_retention(turn)
            && !Planted::RetentionByKnownClocks.is_armed(turn.planted);
        if self.sets_expiry() && turn.clocks.is_unconfirmed()
            || needs_clocks && !turn.clocks.is_settled()
        {
            // This node's clock may be slow, and a lease or a retention would then end early. So another owner computes the time.
            self.untried.retain(|node| *node != turn.me);
            self.error = Some(unavailable(turn.me, OwnerCause::ClockSkew));
        }
        if self.paxos.write.is_some() || !self.untried.contains(&turn.me) {
            return self.try_next(turn);
        }
        let ended = self.paxos.start(turn, false);
        self.follow(turn, ended)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        if let StoreEvent::Poisoned { .. } = event {
            self.is_in_doubt |= self.asked.is_some() && self.paxos.write.is_some();
            self.error = Some(RequestError::Stopping);
            return self.give_up(turn);
        }
        let ended = self.paxos.on_store(turn, event);
        self.follow(turn, ended)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let is_asked = self.asked == Some(from);
        let is_expected = is_asked || planted::is_early_answer(turn.planted, &message);
        match message {
            PeerMessage::Stamped { stamp } if is_asked => {
                turn.peers.write(self).take_stamp(from, stamp);
                if has_restarted(self.sent_stamp, stamp) {
                    return self.abandon(turn);
                }
                self.forward(turn, from)
            }
            PeerMessage::Forwarded { response, stamp } if is_expected => {
                turn.peers.write(self).take_stamp(from, stamp);
                match *response {
                    Response::Error { error } => self.handle_error(turn, error),
                    response => {
                        turn.answer(response);
                        Progress::Done
                    }
                }
            }
            message => {
                let ended = self.paxos.on_reply(turn, from, message);
                self.follow(turn, ended)
            }
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        let Some(stored) = self.archiving.as_mut().and_then(|it| it.receive(turn, response)) else {
            return Progress::Waiting;
        };
        self.archiving = None;
        self.resume(turn, stored)
    }

    fn on_released(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.is_queued { self.coordinate(turn) } else { Progress::Waiting }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        if self.asked == Some(node) {
            return self.abandon(turn);
        }
        let ended = self.paxos.lose(turn, node, OwnerCause::Unreachable);
        self.follow(turn, ended)
    }

    fn on_loss(&mut self, turn: &mut Turn<'_>, key: Option<&RecordKey>) -> Progress {
        let is_affected = key.is_none_or(|key| *key == self.paxos.place.key);
        let ended = if is_affected { self.paxos.abstain(turn, key.is_some()) } else { None };
        self.follow(turn, ended)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.is_in_doubt |= self.asked.is_some() && self.paxos.write.is_some();
        turn.restart(self.repeated(), self.paxos.deadline_ns)
    }

    fn on_catalog(&mut self, turn: &mut Turn<'_>) -> Progress {
        let revision = turn.view.revision_of(&self.paxos.place.key.bucket);
        match revision == Some(self.paxos.revision) || Planted::NoRestart.is_armed(turn.planted) {
            true => Progress::Waiting,
            false => self.on_epoch(turn),
        }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.is_queued {
            return self.coordinate(turn);
        }
        if self.archiving.is_some() {
            // Its requests answer by the same deadline.
            return Progress::Waiting;
        }
        let Some(node) = self.asked else {
            let ended = self.paxos.on_deadline(turn);
            return self.follow(turn, ended);
        };
        let has_better = !turn.prefers(node) && self.untried.iter().any(|it| turn.prefers(*it));
        match has_better || turn.now.mono_ns >= self.paxos.deadline_ns {
            true => self.abandon(turn),
            false => self.wait(turn),
        }
    }
}
