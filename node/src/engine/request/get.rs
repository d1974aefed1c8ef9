//! The coordinator of a get: quorum read, then read repair.
//!
//! ```text
//!   read the local record, ask the R - 1 fastest other owners for digests
//!     │     a reply is late, unusable or different, or nothing is found: ask the remaining owners
//!     │     a digest differs: fetch that owner's full record
//!     │
//!   R owners have replied
//!     │     nothing found, or too few owners: read the fallbacks too
//!     │     nothing found, and a hint was delivered meanwhile: read the owners again
//!     │
//!   strict, or in a session: make the merged record durable on enough nodes
//!     │
//!   reply with its live versions, and a context that covers exactly the merged record
//!     │
//!   read repair: update stale owners, until all have replied or the deadline passes
//! ```
//!
//! A damaged record does not count towards R. Nor does "no record" from an owner that is being rebuilt. Neither shows what was written. A
//! record that arrives after the response is used for read repair, but the context does not cover it, because the client has not seen it.
//!
//! Read repair does not wait for owners that may be down. A stale coordinator that returned newer data from its peers must not base its
//! next write on its old local record.
//!
//! The steps have their own modules: `hedging`, `digests`, `head`, `fallbacks`, `confirm`, `session` and `reply`.

mod confirm;
mod digests;
mod fallbacks;
mod head;
mod hedging;
mod reply;
mod session;

use kvorum_protocol::message::{GetDone, Happened, MergeRule, OwnerCause, Request, Response, Way};
use kvorum_protocol::{EncodedSet, SetDigest, SetHead};
use kvorum_ring::NodeId;
use kvorum_store::StoreEvent;
use smallvec::SmallVec;

use crate::engine::cluster::peers::{Asking, Peers};
use crate::engine::cluster::quorum::{Owners, Quorum};
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::planted::Planted;
use crate::engine::replica::{cause_of, fetch_outcome, refusal_of};
use crate::engine::request::resolve;
use crate::engine::request::route::RequestContext;
use crate::engine::request::session::KeySession;
use crate::engine::sync::read_repair::Holdings;
use crate::peer_message::{FetchOutcome, PeerMessage, ReplicaRefusal, ReplicateOutcome};

/// The form in which a get returns the record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadMode {
    /// The values, resolved by the bucket's merge rule.
    Shown,
    /// Like `Shown`, but metadata only.
    About,
    /// The stored representation, for export.
    Stored,
    /// Like `Shown` or `Stored`, with the digest.
    State { stored: bool },
}

impl ReadMode {
    fn response(self, done: GetDone) -> Response {
        if self == ReadMode::Stored { Response::Stored(done) } else { Response::Get(done) }
    }

    /// The time by which values have expired. Listings, watches and copies get every value that may be live.
    fn expired_by_ms(self, turn: &Turn<'_>) -> u64 {
        match self {
            ReadMode::Shown => turn.now.wall_ms,
            ReadMode::About | ReadMode::Stored | ReadMode::State { .. } => {
                turn.clocks.bounds_ms(turn.now).0
            }
        }
    }
}

/// A validated read request.
#[derive(Clone, Debug)]
pub(crate) struct Read {
    pub(crate) place: Place,
    /// The bucket's merge rule.
    pub(crate) rule: MergeRule,
    pub(crate) look: ReadMode,
    /// The read quorum.
    pub(crate) r: usize,
    /// The bucket's default W.
    pub(crate) bucket_w: usize,
    pub(crate) strict: bool,
    /// Fallbacks may answer in the place of owners.
    pub(crate) sloppy: bool,
    pub(crate) session: Option<KeySession>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Reading from the owners, and from fallbacks if needed.
    Reading,
    /// Nothing was found, and a hint may have been handed over meanwhile: the owners are read again.
    Rereading,
    /// Making the merged record durable before the reply.
    Confirming,
    /// The client has its reply, and read repair is running.
    Repairing,
}

/// Whether a record may have moved from a fallback to an owner between their answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Handover {
    None,
    Possible,
    /// A record may have been missed, and a second read of the owners cannot rule that out.
    Unknown,
}

/// The local record, which the other owners' digests are compared with.
#[derive(Clone)]
enum Own {
    Awaited,
    Holds(EncodedSet),
    /// There is no local record, it is unreadable, or its read timed out.
    Nothing,
}

/// Which owners have been asked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Asked {
    /// Exactly R, including this node.
    Quorum,
    All,
    /// All, because one of the first R was late.
    Hedged,
}

/// A digest that came before the local record was read.
#[derive(Clone, Copy)]
struct EarlyDigest {
    node: NodeId,
    digest: SetDigest,
    rebuilding: bool,
}

/// Coordinates one get.
#[derive(Clone)]
pub(crate) struct Get {
    read: Read,
    deadline_ns: u64,
    phase: Phase,
    /// When the first owners were asked, in monotonic nanoseconds.
    asked_ns: u64,
    /// The read quorum.
    owners: Quorum,
    asked: Asked,
    /// The reachable owners that were not asked at the start.
    reserve: Owners,
    /// The fallbacks' replies, once they are asked.
    fallbacks: Option<Quorum>,
    handover: Handover,
    holdings: Holdings,
    own: Own,
    /// The head of the local record, while it may spare reading the rest.
    head: Option<Box<SetHead>>,
    early_digests: SmallVec<EarlyDigest, 2>,
    /// Owners whose full record was requested, because their digest matched no local record.
    asked_whole: SmallVec<NodeId, 2>,
    /// The timeout for the local read has been set.
    watches_own: bool,
    /// At least one of the records read may not be durable.
    is_volatile: bool,
    /// The nodes whose replies prove no durable copy: the record was not synced, or the node is being rebuilt.
    unproven: Owners,
    /// The record to make durable before the reply, and its acknowledgements.
    confirmed: Option<(EncodedSet, Quorum)>,
    /// The owners that will be sent that record, unless their pending replies show that they have it.
    unsent: Owners,
    /// The revision of the catalog under which the request was admitted.
    catalog_revision: u64,
    /// The client's request, kept for a restart after an epoch change.
    request: Request,
}

impl Get {
    /// Creates a get on one of the key's owners or fallbacks.
    pub(crate) fn new(
        read: Read,
        deadline_ns: u64,
        context: &RequestContext<'_>,
        request: Request,
    ) -> Get {
        Get {
            deadline_ns,
            phase: Phase::Reading,
            asked_ns: 0,
            owners: read.place.quorum(read.r, |node| context.reaches(node)),
            asked: Asked::All,
            reserve: Owners::new(),
            fallbacks: None,
            handover: Handover::None,
            holdings: Holdings::default(),
            own: Own::Awaited,
            head: None,
            early_digests: SmallVec::new(),
            asked_whole: SmallVec::new(),
            watches_own: false,
            is_volatile: false,
            unproven: Owners::new(),
            confirmed: None,
            unsent: Owners::new(),
            catalog_revision: context.view.position().revision,
            read,
            request,
        }
    }

    fn is_answered(&self) -> bool {
        self.phase == Phase::Repairing
    }

    fn answer(&mut self, turn: &mut Turn<'_>, response: Response) {
        let is_overtaken = |node: &NodeId| !self.reserve.contains(node);
        if self.asked == Asked::Hedged && self.owners.awaited().iter().any(is_overtaken) {
            turn.peers.write(self).note_delayed_get();
        }
        self.phase = Phase::Repairing;
        turn.answer(response);
    }

    /// Handles one node's read result.
    fn receive(
        &mut self,
        turn: &mut Turn<'_>,
        node: NodeId,
        outcome: FetchOutcome,
        rebuilding: bool,
    ) {
        if !self.owners.awaits(node) {
            return self.handle_fallback(turn, node, outcome, rebuilding);
        }
        let is_absent = matches!(outcome, FetchOutcome::Absent);
        match outcome {
            FetchOutcome::Held { set } => {
                if let Err(cause) = self.holdings.holds(node, set) {
                    return self.owners.fail(node, cause);
                }
            }
            FetchOutcome::Digest { digest } => {
                return self.compare(turn, EarlyDigest { node, digest, rebuilding });
            }
            FetchOutcome::Absent => self.holdings.holds_nothing(node),
            FetchOutcome::Damaged => {
                self.holdings.is_damaged(node);
                return self.owners.fail(node, OwnerCause::Damaged);
            }
            FetchOutcome::Refused { reason } => return self.owners.fail(node, cause_of(reason)),
        }
        let is_strict = self.read.strict && !Planted::StrictCountsRebuilding.is_armed(turn.planted);
        match rebuilding && (is_absent || is_strict || self.read.session.is_some()) {
            true => self.owners.fail(node, OwnerCause::Refilling),
            false => self.owners.count(node),
        }
        if rebuilding && self.handover == Handover::None {
            self.handover = Handover::Unknown;
        }
    }

    /// Advances as far as the replies allow.
    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.answers_with_head(turn) {
            return Progress::Done;
        }
        if matches!(self.phase, Phase::Reading | Phase::Rereading) {
            let (rule, wall_ms) = (self.read.rule, self.read.look.expired_by_ms(turn));
            let is_found = self.holdings.is_found(|set| resolve::finds(set, rule, wall_ms));
            if self.asked == Asked::Quorum && self.needs_reserve(is_found) {
                if !is_found && Planted::UnaskedOwnersCount.is_armed(turn.planted) {
                    self.reserve.iter().for_each(|node| self.owners.count(*node));
                }
                self.ask_reserve(turn, Asked::All);
            }
            if !(is_found && self.has_enough()) && self.wants_fallbacks() {
                self.ask_fallbacks(turn);
            }
            let is_certain = is_found || self.knows_nothing(turn);
            if self.is_kept_back(turn) {
                // The session has seen newer data, or is waiting for the remaining owners.
            } else if self.has_enough() && is_certain && (is_found || !self.reads_again(turn)) {
                self.conclude(turn);
            } else if self.is_settled() && !self.has_enough() {
                self.fail(turn);
            }
        }
        self.send_copies(turn);
        if self.is_answered() {
            self.holdings.repair(turn, &self.read.place.key);
        }
        self.watch_own(turn);
        let is_heard = self.asked == Asked::Quorum || self.is_settled();
        if self.is_answered() && is_heard { Progress::Done } else { Progress::Waiting }
    }

    /// Whether the get may return "not found": no reply is pending, or a strict get has enough replies to be certain.
    fn knows_nothing(&self, turn: &Turn<'_>) -> bool {
        self.is_settled() || (self.read.strict && self.is_complete(turn))
    }

    /// Whether "not found" is certain.
    fn is_complete(&self, turn: &Turn<'_>) -> bool {
        if !self.read.strict {
            return self.all_have_answered(turn) && self.handover == Handover::None;
        }
        let n = self.read.place.n();
        if turn.view.may_be_new() {
            // The owners that have replied may all have new disks, without knowing it.
            return self.owners.would_reach(n);
        }
        self.owners.would_reach((n + 1).saturating_sub(self.read.bucket_w))
    }

    /// Stops waiting for a node.
    fn lose(&mut self, node: NodeId, cause: OwnerCause) {
        self.owners.fail(node, cause);
        if let Some(asked) = &mut self.fallbacks {
            asked.fail(node, cause);
        }
    }

    /// Records a peer's latency, or the time until it was abandoned. Only the owners that were asked at the start are timed.
    fn note_time(&self, turn: &mut Turn<'_>, node: NodeId) {
        if node != turn.me && !self.reserve.contains(&node) {
            let took_ns = turn.now.mono_ns.saturating_sub(self.asked_ns);
            turn.peers.write(self).note(node, Asking::Fetch, took_ns);
        }
    }
}

impl Writes<Peers> for Get {}

impl Machine for Get {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.wake_at(self.deadline_ns);
        if self.read.sloppy && !self.owners.has(turn.me) {
            self.ask_fallbacks(turn);
        }
        if !self.could_have_enough(turn) {
            self.fail(turn);
            return Progress::Done;
        }
        self.asked_ns = turn.now.mono_ns;
        self.keep_reserve(turn);
        self.ask_owners(turn, |node| !self.reserve.contains(node));
        self.advance(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Read { result, rebuilding, synced, .. } => {
                self.is_volatile |= !synced;
                self.note_proof(turn.me, synced && !rebuilding);
                let outcome = match turn.may_have_forgotten_deletion(&self.read.place.key.bucket) {
                    true => FetchOutcome::Refused { reason: ReplicaRefusal::Rebuilding },
                    false => fetch_outcome(result),
                };
                let own = match &outcome {
                    FetchOutcome::Held { set } => Own::Holds(set.clone()),
                    _ => Own::Nothing,
                };
                self.receive(turn, turn.me, outcome, rebuilding);
                self.compare_with(turn, own);
            }
            StoreEvent::Head { head, rebuilding, .. } => {
                self.note_proof(turn.me, !rebuilding);
                self.head = Some(head);
            }
            StoreEvent::Applied { set, changed: true, .. } => {
                let live = set.live();
                let (from, way) = (turn.me, Way::ReadRepair);
                turn.note(self.read.place.event_key(), Happened::Merged { from, way, live });
            }
            StoreEvent::Durable { .. } => {
                self.hand_over_kept(turn);
                self.confirmed_at(turn, turn.me);
            }
            StoreEvent::Refused { reason, .. } => {
                let cause = cause_of(refusal_of(reason));
                self.lose(turn.me, cause);
                self.compare_with(turn, Own::Nothing);
                self.unconfirmed_at(turn, turn.me, cause);
            }
            StoreEvent::Poisoned { .. } => {
                self.lose(turn.me, OwnerCause::Stopping);
                self.unconfirmed_at(turn, turn.me, OwnerCause::Stopping);
            }
            _ => {}
        }
        self.advance(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Fetched { outcome, rebuilding, synced, .. } => {
                self.is_volatile |=
                    !synced && !Planted::PeerReadAssumedSynced.is_armed(turn.planted);
                self.note_proof(from, synced && !rebuilding);
                // Only a peer's first reply is a valid latency sample.
                if self.owners.awaits(from) && !self.asked_whole.contains(&from) {
                    self.note_time(turn, from);
                }
                self.receive(turn, from, outcome, rebuilding);
            }
            PeerMessage::Replicated { outcome: ReplicateOutcome::Durable, .. } => {
                self.confirmed_at(turn, from);
            }
            PeerMessage::Replicated { outcome: ReplicateOutcome::Refused { reason }, .. } => {
                self.unconfirmed_at(turn, from, cause_of(reason));
            }
            _ => {}
        }
        self.advance(turn)
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        self.handle_second_read(turn, response);
        self.advance(turn)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.hand_over_kept(turn);
        match self.is_answered() {
            true => Progress::Done,
            false => turn.restart(self.request.clone(), self.deadline_ns),
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        // A peer whose digest is queued has already replied.
        if !self.has_early_digest(node) {
            self.lose(node, OwnerCause::Unreachable);
        }
        self.unconfirmed_at(turn, node, OwnerCause::Unreachable);
        self.advance(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.now.mono_ns < self.deadline_ns {
            if self.asked == Asked::Quorum {
                self.ask_reserve(turn, Asked::Hedged);
                return self.advance(turn);
            }
            // The local disk is slow, or the session has waited for long enough.
            turn.wake_at(self.deadline_ns);
            self.compare_with(turn, Own::Nothing);
            return self.advance(turn);
        }
        for node in self.owners.awaited() {
            self.note_time(turn, node);
        }
        self.owners.expire();
        if let Some(asked) = &mut self.fallbacks {
            asked.expire();
        }
        // A pending local hint may still become durable.
        self.hand_over_kept(turn);
        if let Some((_, copies)) = &mut self.confirmed {
            copies.expire();
        }
        if !self.is_answered() {
            self.conclude_late(turn);
        }
        self.holdings.repair(turn, &self.read.place.key);
        Progress::Done
    }
}
