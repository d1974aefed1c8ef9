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
//! # Which owners are asked
//! Owners that are not asked stay pending in the quorum, so nothing is concluded about them. A sample of gets asks all owners at once,
//! which repairs the others and measures their latency. So do the gets that follow a delayed one, which bounds the share of delayed gets.
//!
//! # Strict gets
//! A later strict get must not return older data. So the merged record is made durable on N - R + 1 owners before the reply, and any R
//! owners include one of them. An owner that is being rebuilt does not count at all, because a record written after its data loss may lack
//! earlier versions. An owner that has reported the same record as synced counts as a durable copy, and is not sent the record.
//!
//! A strict "not found" is certain once N - W + 1 owners report it, where W is the bucket's setting: one of them would hold any write that
//! W owners acknowledged. Strict writes cannot lower W. Other writes can, and then lose this guarantee.
//!
//! # Fallbacks
//! A write that was acknowledged while owners were down may exist only on fallbacks. A fallback's reply counts only in place of an owner
//! that has not replied. Fallbacks get no read repair, because they store only hints. A strict get never counts them.
//!
//! A get can race with hinted handoff: the owner replies before the hint arrives, and the fallback replies after deleting it. Reading the
//! owners again after the fallback finds the record. To avoid most of these second reads, each fallback includes a handover counter in its
//! reply. If the coordinator had seen the same value before it read the owners, no hint has moved.

use kvorum_protocol::message::{
    Get as GetRequest, GetDone, GetValue, Happened, MergeRule, MergedDone, OwnerCause,
    OwnerFailure, Request, RequestError, RequestOptions, Response, Way,
};
use kvorum_protocol::{Clock, EncodedSet, OperationId, SetDigest, Space};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Hint, StoreEvent, StoreRequest, StoreWrite};
use smallvec::SmallVec;

use crate::engine::cluster::peers::{Asking, Peers};
use crate::engine::cluster::quorum::{Owners, Quorum};
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{
    Machine, Progress, SubRequest, Turn, Writes, remaining_ms, small,
};
use crate::engine::planted::Planted;
use crate::engine::replica::{cause_of, fetch_outcome, refusal_of};
use crate::engine::request::resolve::{self, Shown};
use crate::engine::request::route::RequestContext;
use crate::engine::request::session::KeySession;
use crate::engine::sync::read_repair::{Holdings, give};
use crate::limits;
use crate::peer_message::{FetchOutcome, PeerMessage, ReplicateOutcome};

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
    refilling: bool,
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
    early_digests: SmallVec<[EarlyDigest; 2]>,
    /// Owners whose full record was requested, because their digest matched no local record.
    asked_whole: SmallVec<[NodeId; 2]>,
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
            early_digests: SmallVec::new(),
            asked_whole: SmallVec::new(),
            watches_own: false,
            is_volatile: false,
            unproven: Owners::new(),
            confirmed: None,
            unsent: Owners::new(),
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
        refilling: bool,
    ) {
        if !self.owners.awaits(node) {
            return self.handle_fallback(turn, node, outcome, refilling);
        }
        let is_absent = matches!(outcome, FetchOutcome::Absent);
        match outcome {
            FetchOutcome::Held { set } => {
                if let Err(cause) = self.holdings.holds(node, set) {
                    return self.owners.fail(node, cause);
                }
            }
            FetchOutcome::Digest { digest } => {
                return self.compare(turn, EarlyDigest { node, digest, refilling });
            }
            FetchOutcome::Absent => self.holdings.holds_nothing(node),
            FetchOutcome::Damaged => {
                self.holdings.is_damaged(node);
                return self.owners.fail(node, OwnerCause::Damaged);
            }
            FetchOutcome::Refused { reason } => return self.owners.fail(node, cause_of(reason)),
        }
        let is_strict = self.read.strict && !turn.has_planted(Planted::StrictCountsRefilling);
        match refilling && (is_absent || is_strict || self.read.session.is_some()) {
            true => self.owners.fail(node, OwnerCause::Refilling),
            false => self.owners.count(node),
        }
        if refilling && self.handover == Handover::None {
            self.handover = Handover::Unknown;
        }
    }

    /// Advances as far as the replies allow.
    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        if matches!(self.phase, Phase::Reading | Phase::Rereading) {
            let (rule, wall_ms) = (self.read.rule, turn.now.wall_ms);
            let is_found = self.holdings.is_found(|set| resolve::finds(set, rule, wall_ms));
            if self.asked == Asked::Quorum && self.needs_reserve(is_found) {
                if !is_found && turn.has_planted(Planted::UnaskedOwnersCount) {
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
        match self.read.strict {
            false => self.all_have_answered(turn) && self.handover == Handover::None,
            true => self
                .owners
                .would_reach((self.read.place.n() + 1).saturating_sub(self.read.bucket_w)),
        }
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

/// Asks R owners first, and the others only if needed ("The Tail at Scale", Dean and Barroso 2013).
impl Get {
    /// Whether R equal replies are all that this get needs.
    fn may_keep_reserve(&self, turn: &Turn<'_>) -> bool {
        let Read { ref place, r, bucket_w, strict, .. } = self.read;
        // These gets must learn which owners hold their result durably.
        let counts_copies = strict || self.read.session.is_some();
        // Without overlapping quorums, a fixed choice of peers could miss the same write on every get.
        let depends_on_choice = r > 1 && r + bucket_w <= place.n();
        !(counts_copies || depends_on_choice)
            && turn.view.epoch.target().is_none()
            && self.owners.awaits(turn.me)
            && self.owners.possible() > r
    }

    /// Leaves out all but the R fastest owners, if this get may, and sets the timer for asking them.
    fn keep_reserve(&mut self, turn: &mut Turn<'_>) {
        let now_ns = turn.now.mono_ns;
        if !turn.peers.spares_owners()
            || !self.may_keep_reserve(turn)
            || turn.peers.write(self).take_read_all(now_ns)
        {
            return;
        }
        let mut owners = self.owners.awaited();
        owners.sort_unstable_by_key(|&node| {
            (
                node != turn.me,
                turn.peers.is_silent(node, now_ns),
                turn.peers.recent_fetch_ns(node),
                node,
            )
        });
        let usual_ns = turn.peers.recent_fetch_ns(owners[self.read.r - 1]);
        let delay_ns = usual_ns
            .saturating_mul(limits::GET_HEDGE_LATENCIES)
            .max(limits::GET_HEDGE_MS * NS_PER_MS);
        // Most of the time until the deadline must remain for the reserve and the fallbacks.
        if delay_ns <= self.deadline_ns.saturating_sub(now_ns) / 4 {
            (self.asked, self.reserve) = (Asked::Quorum, owners[self.read.r..].into());
            turn.wake_at(now_ns + delay_ns);
        }
    }

    /// Whether an owner has failed, differs or is being rebuilt, or the local record has no value.
    fn needs_reserve(&self, is_found: bool) -> bool {
        self.owners.possible() < self.read.r + self.reserve.len()
            || !(self.asked_whole.is_empty() && self.holdings.agree())
            || self.handover != Handover::None
            || !(is_found || matches!(self.own, Own::Awaited))
    }

    fn ask_reserve(&mut self, turn: &mut Turn<'_>, asked: Asked) {
        self.asked = asked;
        turn.wake_at(self.deadline_ns);
        self.ask_owners(turn, |node| self.reserve.contains(node));
    }

    fn ask_owners(&self, turn: &mut Turn<'_>, is_wanted: impl Fn(&NodeId) -> bool) {
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        for node in self.owners.awaited().into_iter().filter(is_wanted) {
            let key = self.read.place.key.clone();
            if node == turn.me {
                turn.store(StoreRequest::Read { token: turn.token, key });
            } else {
                turn.send(node, PeerMessage::Fetch { key, digest_only: true, deadline_ms });
            }
        }
    }
}

/// Digest reads: replicas are usually equal, so only the local record is read in full, and the other owners send digests.
impl Get {
    /// A matching digest counts as a copy of the local record. Otherwise the owner's full record is fetched.
    fn compare(&mut self, turn: &mut Turn<'_>, early: EarlyDigest) {
        let EarlyDigest { node, digest, refilling } = early;
        if !self.owners.awaits(node) || self.asked_whole.contains(&node) {
            return;
        }
        match &self.own {
            Own::Awaited => {
                if !self.has_early_digest(node) {
                    self.early_digests.push(early);
                }
            }
            Own::Holds(set) if set.digest() == digest => {
                let set = set.clone();
                turn.stats.digests_agreed += 1;
                self.receive(turn, node, FetchOutcome::Held { set }, refilling);
            }
            Own::Holds(_) => {
                turn.stats.digests_differed += 1;
                self.ask_whole(turn, node);
            }
            Own::Nothing => self.ask_whole(turn, node),
        }
    }

    fn has_early_digest(&self, node: NodeId) -> bool {
        self.early_digests.iter().any(|early| early.node == node)
    }

    /// Compares the queued digests, after the local read has finished or timed out.
    fn compare_with(&mut self, turn: &mut Turn<'_>, own: Own) {
        if !matches!(self.own, Own::Awaited) {
            return;
        }
        self.own = own;
        for early in std::mem::take(&mut self.early_digests) {
            self.compare(turn, early);
        }
    }

    /// Sets a timeout once only the local read is missing, so that other owners can serve the get if the local disk is slow.
    fn watch_own(&mut self, turn: &mut Turn<'_>) {
        let is_last = matches!(self.own, Own::Awaited)
            && !self.early_digests.is_empty()
            && self.owners.got() + self.early_digests.len() >= self.owners.needed();
        if is_last && !std::mem::replace(&mut self.watches_own, true) {
            let patience_ns = turn.now.after_ms(limits::OWN_READ_PATIENCE_MS.into());
            turn.wake_at(patience_ns.min(self.deadline_ns));
        }
    }

    fn ask_whole(&mut self, turn: &mut Turn<'_>, node: NodeId) {
        if !turn.reaches(node) {
            return self.owners.fail(node, OwnerCause::Unreachable);
        }
        self.asked_whole.push(node);
        let key = self.read.place.key.clone();
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
    }
}

/// Reads from fallbacks, and the race with hinted handoff.
impl Get {
    /// Whether to read the fallbacks now: too few owners are reachable, or no owner's reply is pending.
    fn wants_fallbacks(&self) -> bool {
        let is_time = !self.owners.is_reachable() || self.owners.is_settled();
        self.read.sloppy && self.fallbacks.is_none() && is_time
    }

    fn ask_fallbacks(&mut self, turn: &mut Turn<'_>) {
        let key = self.read.place.key.clone().in_space(Space::Hinted);
        let all = turn.view.holders(key.class, key.partition);
        if turn.view.has_owned(turn.me, key.class, key.partition) {
            // This node reads only its hints, and not the records that it has yet to hand over.
            self.handover = Handover::Unknown;
        }
        let asked = Quorum::new(0, &all, |node| turn.reaches(node));
        turn.stats.fallbacks_asked += u64::from(!all.is_empty());
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        for node in asked.awaited() {
            let key = key.clone();
            if node == turn.me {
                turn.store(StoreRequest::Read { token: turn.token, key });
            } else {
                turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
            }
        }
        self.fallbacks = Some(asked);
    }

    fn handle_fallback(
        &mut self,
        turn: &Turn<'_>,
        node: NodeId,
        outcome: FetchOutcome,
        refilling: bool,
    ) {
        let Some(asked) = self.fallbacks.as_mut().filter(|asked| asked.awaits(node)) else {
            return;
        };
        // Only peers' handovers are checked: a coordinating fallback reads its own hint before it asks the owners.
        let may_hide =
            node != turn.me && turn.peers.may_have_handed_over_after(node, self.asked_ns);
        if may_hide && self.handover == Handover::None {
            self.handover = Handover::Possible;
        }
        match outcome {
            FetchOutcome::Held { set } => match self.holdings.adds(&set) {
                Ok(()) => asked.count(node),
                Err(cause) => asked.fail(node, cause),
            },
            FetchOutcome::Absent if refilling => asked.fail(node, OwnerCause::Refilling),
            FetchOutcome::Absent => asked.count(node),
            // No digest was requested.
            FetchOutcome::Damaged | FetchOutcome::Digest { .. } => {
                asked.fail(node, OwnerCause::Damaged);
            }
            FetchOutcome::Refused { reason } => asked.fail(node, cause_of(reason)),
        }
    }

    /// The number of fallback replies that count towards R. They count only in a sloppy quorum, even if a session requested them.
    fn at_fallbacks(&self) -> usize {
        let asked = self.fallbacks.as_ref().filter(|_| self.read.sloppy);
        asked.map_or(0, |asked| asked.counted().len())
    }

    /// Whether the read quorum is reached. Each fallback can replace one missing owner.
    fn has_enough(&self) -> bool {
        let replacements = match self.at_fallbacks() {
            0 => 0,
            replies => replies.min(self.owners.missing().len()),
        };
        self.owners.got() + replacements >= self.owners.needed()
    }

    /// Whether enough nodes are reachable for the quorum.
    fn could_have_enough(&self, turn: &Turn<'_>) -> bool {
        if self.owners.is_reachable() {
            return true;
        }
        let key = &self.read.place.key;
        let fallbacks = match self.read.sloppy {
            true => turn.view.fallbacks(key.class, key.partition),
            false => SmallVec::new(),
        };
        let fallbacks = fallbacks.into_iter().filter(|node| turn.reaches(*node)).count();
        self.owners.possible() + fallbacks >= self.owners.needed()
    }

    /// Whether no reply is pending.
    fn is_settled(&self) -> bool {
        self.owners.is_settled() && self.fallbacks.as_ref().is_none_or(Quorum::is_settled)
    }

    /// Whether every owner and every fallback has reported its record.
    fn all_have_answered(&self, turn: &Turn<'_>) -> bool {
        let key = &self.read.place.key;
        self.owners.is_complete()
            && match &self.fallbacks {
                Some(asked) => asked.is_complete(),
                None => turn.view.holders(key.class, key.partition).is_empty(),
            }
    }

    /// Reads the owners again if that could make "not found" certain. Returns whether that read is running.
    ///
    /// It is a separate get without fallbacks, so late replies to the first read cannot count for it.
    fn reads_again(&mut self, turn: &mut Turn<'_>) -> bool {
        if self.handover == Handover::Possible
            && self.phase == Phase::Reading
            && self.all_have_answered(turn)
        {
            self.phase = Phase::Rereading;
            turn.stats.second_looks += 1;
            let key = &self.read.place.key;
            let options = RequestOptions {
                r: Some(1),
                sloppy: false,
                ..RequestOptions::new(OperationId(turn.token.0.into()))
            };
            let get = GetRequest::new(key.bucket.clone(), key.key.clone(), options);
            let request = match self.read.look {
                ReadMode::Shown => Request::Get(get),
                ReadMode::About => Request::Get(GetRequest { about_only: true, ..get }),
                ReadMode::Stored => Request::GetStored(get),
                ReadMode::State { .. } => {
                    unreachable!("a strict get outside a session asks no fallback")
                }
            };
            turn.begin(SubRequest { index: 0, request, deadline_ns: self.deadline_ns });
        }
        self.phase == Phase::Rereading
    }

    /// Handles the result of the second read.
    fn handle_second_read(&mut self, turn: &mut Turn<'_>, response: Response) {
        if self.phase != Phase::Rereading {
            return;
        }
        self.phase = Phase::Reading;
        let heard = small(self.owners.counted().len());
        let fallbacks = small(self.at_fallbacks());
        let needed = small(self.owners.needed());
        let (is_found, owners, response) = match response {
            Response::Get(done) | Response::Stored(done) => {
                let (is_found, owners) = (done.is_found(), done.owners);
                let done = GetDone { owners: heard, fallbacks, needed, ..done };
                (is_found, owners, self.read.look.response(done))
            }
            Response::Merged(done) => {
                let (is_found, owners) = (done.value.is_some(), done.owners);
                let done = MergedDone { owners: heard, fallbacks, needed, ..done };
                (is_found, owners, Response::Merged(done))
            }
            other => (false, 0, other),
        };
        match is_found {
            // The response does not identify its versions, which the session must list. A retry will find them.
            true if self.read.session.is_some() => self.fail_unmet(turn),
            true => self.answer(turn, response),
            false if owners == small(self.read.place.owners.len()) => {
                self.handover = Handover::None;
            }
            false => self.handover = Handover::Unknown,
        }
    }
}

/// Where the merged record must be durable before the reply, so that later reads cannot return older data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    /// No further copy is needed.
    Enough,
    /// A copy at this node.
    Here,
    /// Copies on this number of owners.
    AtOwners(usize),
}

impl Get {
    /// The quorum is reached: replies, or first makes the result durable.
    fn conclude(&mut self, turn: &mut Turn<'_>) {
        let Some(merged) = self.holdings.merged().cloned() else { return self.succeed(turn, None) };
        match self.durability(&merged) {
            Durability::Enough => self.succeed(turn, Some(&merged)),
            Durability::Here => self.confirm_here(turn, merged),
            Durability::AtOwners(needed) => self.confirm(turn, merged, needed),
        }
    }

    /// Like [`Get::conclude`], but at the deadline, when there is no time to make the result durable.
    fn conclude_late(&mut self, turn: &mut Turn<'_>) {
        let merged = self.holdings.merged().cloned();
        let lasts =
            merged.as_ref().is_none_or(|merged| self.durability(merged) == Durability::Enough)
                || turn.has_planted(Planted::LateGetUnconfirmed);
        match self.has_enough() {
            true if self.is_behind() => self.fail_unmet(turn),
            true if lasts => self.succeed(turn, merged.as_ref()),
            _ => self.fail(turn),
        }
    }

    fn durability(&self, merged: &EncodedSet) -> Durability {
        let Read { strict, bucket_w, .. } = self.read;
        match &self.read.session {
            None if strict => Durability::AtOwners(
                (self.read.place.n() + 1).saturating_sub(self.owners.needed()).max(1),
            ),
            None => Durability::Enough,
            // Versions that the token does not list must be visible to every strict read of the session, whatever its R.
            Some(session)
                if strict || !(self.is_everywhere() || session.has_room(merged.tips().len())) =>
            {
                Durability::AtOwners(bucket_w)
            }
            Some(_) if self.is_volatile => Durability::Here,
            Some(_) => Durability::Enough,
        }
    }

    /// Whether every owner durably stores exactly the merged record.
    fn is_everywhere(&self) -> bool {
        self.owners.is_complete() && !self.is_volatile && self.holdings.agree()
    }

    fn confirm(&mut self, turn: &mut Turn<'_>, merged: EncodedSet, needed: usize) {
        let copies = self.read.place.quorum(needed, |node| turn.reaches(node));
        self.unsent = copies.awaited();
        (self.phase, self.confirmed) = (Phase::Confirming, Some((merged, copies)));
    }

    /// Counts the owners that have reported a durable copy of the result, and sends the result to those that have reported anything else.
    fn send_copies(&mut self, turn: &mut Turn<'_>) {
        let Some((merged, copies)) = &mut self.confirmed else { return };
        let spares = turn.peers.spares_owners();
        for node in std::mem::take(&mut self.unsent) {
            if spares && self.owners.awaits(node) {
                self.unsent.push(node);
            } else if spares
                && !self.unproven.contains(&node)
                && self.holdings.is_held_by(node, merged)
            {
                copies.count(node);
            } else if copies.awaits(node) {
                give(turn, node, &self.read.place.key, merged, (Way::ReadRepair, self.deadline_ns));
            }
        }
        self.check_copies(turn);
    }

    /// One reply without proof outweighs a node's other replies, because they may describe different records.
    fn note_proof(&mut self, node: NodeId, is_durable: bool) {
        if !is_durable && !self.unproven.contains(&node) {
            self.unproven.push(node);
        }
    }

    /// Stores the merged record locally: as a replica on an owner, or as a hint on a fallback.
    fn confirm_here(&mut self, turn: &mut Turn<'_>, merged: EncodedSet) {
        let (me, Place { key, owners, .. }) = (turn.me, &self.read.place);
        if owners.contains(&me) {
            give(turn, me, key, &merged, (Way::ReadRepair, self.deadline_ns));
        } else {
            let (token, key) = (turn.token, key.clone().in_space(Space::Hinted));
            let hint = Some(Hint { targets: self.owners.all().to_vec(), spare: false });
            let write = StoreWrite::Merge { set: merged.clone() };
            turn.store(StoreRequest::Write { token, key, hint, write });
        }
        let copies = Quorum::new(1, &[me], |_| true);
        (self.phase, self.confirmed) = (Phase::Confirming, Some((merged, copies)));
    }

    /// Starts hinted handoff if this get has stored a hint.
    fn hand_over_kept(&self, turn: &mut Turn<'_>) {
        if self.confirmed.is_some() && !self.owners.has(turn.me) {
            turn.hinted(&self.owners.all());
        }
    }

    fn confirmed_at(&mut self, turn: &mut Turn<'_>, node: NodeId) {
        let first = self.confirmed.as_mut().filter(|(_, copies)| copies.awaits(node));
        if let Some((merged, copies)) = first {
            copies.count(node);
            // A fallback has stored a hint. Read repair would give it a replica that nothing removes.
            if self.owners.has(node) {
                self.holdings.was_given(node, merged);
            }
        }
        self.check_copies(turn);
    }

    fn unconfirmed_at(&mut self, turn: &mut Turn<'_>, node: NodeId, cause: OwnerCause) {
        if let Some((_, copies)) = &mut self.confirmed {
            copies.fail(node, cause);
        }
        self.check_copies(turn);
    }

    fn check_copies(&mut self, turn: &mut Turn<'_>) {
        let Some((merged, copies)) = &self.confirmed else { return };
        if self.is_answered() {
            return;
        }
        if copies.is_reached() {
            let merged = merged.clone();
            self.succeed(turn, Some(&merged));
        } else if !copies.is_reachable() {
            self.fail(turn);
        }
    }
}

/// Replies.
impl Get {
    fn succeed(&mut self, turn: &mut Turn<'_>, merged: Option<&EncodedSet>) {
        let (hash, keys) = (self.read.place.hash, &turn.view.context_keys);
        let seen = merged.map(|set| set.visible_clock()).filter(|clock| !clock.is_empty());
        let context = seen.map(|clock| keys.seal(hash, &clock));
        let Read { look, rule, .. } = self.read;
        let shown = match look {
            ReadMode::Stored | ReadMode::State { stored: true } => {
                resolve::stored(merged, rule, turn.now.wall_ms)
            }
            _ => resolve::shown(merged, rule, turn.now.wall_ms),
        };
        let shown = match shown {
            Ok(shown) => shown,
            Err(error) => return self.answer(turn, Response::Error { error }),
        };
        if let ReadMode::State { .. } = look {
            return self.answer(turn, Response::State(shown.state(merged, context)));
        }
        let complete = shown.is_found() || self.is_complete(turn);
        let (owners, fallbacks) = (small(self.owners.counted().len()), small(self.at_fallbacks()));
        let needed = small(self.owners.needed());
        let response = match shown {
            Shown::Values(mut values) => {
                if look == ReadMode::About {
                    values.iter_mut().for_each(GetValue::leave_out);
                }
                look.response(GetDone { values, context, complete, owners, fallbacks, needed })
            }
            Shown::Merged(value) => {
                let written_ms = merged.and_then(|set| set.written_ms());
                Response::Merged(MergedDone {
                    value,
                    context,
                    complete,
                    owners,
                    fallbacks,
                    needed,
                    written_ms,
                })
            }
        };
        let is_everywhere = self.is_everywhere()
            || turn.has_planted(Planted::SessionIgnoresDisagreement)
                && self.owners.is_complete()
                && !self.is_volatile;
        let response = match &mut self.read.session {
            Some(session) => {
                session.read(merged, is_everywhere, self.read.strict);
                session.answer(response)
            }
            None => response,
        };
        self.answer(turn, response);
    }

    /// Replies "damaged" if every owner's record is damaged, and "unavailable" otherwise.
    fn fail(&mut self, turn: &mut Turn<'_>) {
        let quorum = match &self.confirmed {
            Some((_, copies)) => copies,
            None => &self.owners,
        };
        let causes = quorum.failures();
        let is_damaged = |failure: &OwnerFailure| failure.cause == OwnerCause::Damaged;
        let owners = self.read.place.owners.len();
        let error = match causes.len() == owners && causes.iter().all(is_damaged) {
            true => RequestError::Damaged,
            false => {
                let (needed, got) = (small(quorum.needed()), small(quorum.possible()));
                RequestError::Unavailable { needed, got, causes }
            }
        };
        self.answer(turn, Response::Error { error });
    }
}

/// Session guarantees: the reply includes every version that the session has seen, or a successor.
///
/// If the quorum lacks such a version, the remaining owners and the fallbacks are read. If one of them does not reply, the client gets an
/// error instead of an older value. If all reply and none has the version, it was deleted and garbage-collected.
impl Get {
    /// Whether the session may have seen versions that the replies lack.
    fn is_behind(&self) -> bool {
        let Some(session) = &self.read.session else { return false };
        let nothing = Clock::EMPTY;
        let clock = self.holdings.merged().map_or(&nothing, |merged| merged.clock());
        session.is_ahead_of(clock) || (session.needs_owner() && self.owners.got() == 0)
    }

    /// Whether the session prevents a reply although the quorum is reached. Fails the get if the session cannot be satisfied.
    fn is_kept_back(&mut self, turn: &mut Turn<'_>) -> bool {
        let hash = self.read.place.hash;
        let Some(session) = self.read.session.as_mut() else { return false };
        // A version whose tombstone was removed here was deleted on all owners.
        session.forget(|dot| turn.tombstone_gc.reclaimed.covers(hash, dot));
        if !self.has_enough() {
            return false;
        }
        let is_heard = self.owners.is_settled() || !self.lingers(turn);
        if !self.is_behind() {
            return !is_heard;
        }
        if is_heard && self.fallbacks.is_none() {
            self.ask_fallbacks(turn);
        }
        let is_forgotten =
            |get: &Get| get.all_have_answered(turn) && get.handover == Handover::None;
        if !self.is_settled() || is_forgotten(self) {
            return !self.is_settled();
        }
        self.fail_unmet(turn);
        true
    }

    fn lingers(&mut self, turn: &mut Turn<'_>) -> bool {
        let session = self.read.session.as_mut();
        session.is_some_and(|session| session.lingers(turn, self.deadline_ns))
    }

    /// Fails because a version that the session has seen is unavailable.
    fn fail_unmet(&mut self, turn: &mut Turn<'_>) {
        let asked = self.fallbacks.as_ref();
        let mut causes = self.owners.failures();
        causes.extend(asked.map(Quorum::failures).unwrap_or_default());
        let heard = self.owners.counted().len() + asked.map_or(0, |asked| asked.counted().len());
        let of = self.owners.all().len() + asked.map_or(0, |asked| asked.all().len());
        let error = RequestError::SessionUnmet { heard: small(heard), of: small(of), causes };
        turn.stats.sessions_unmet += 1;
        self.answer(turn, Response::Error { error });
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
            StoreEvent::Read { result, refilling, synced, .. } => {
                self.is_volatile |= !synced;
                self.note_proof(turn.me, synced && !refilling);
                let outcome = fetch_outcome(result);
                let own = match &outcome {
                    FetchOutcome::Held { set } => Own::Holds(set.clone()),
                    _ => Own::Nothing,
                };
                self.receive(turn, turn.me, outcome, refilling);
                self.compare_with(turn, own);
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
            PeerMessage::Fetched { outcome, refilling, synced, .. } => {
                self.is_volatile |= !synced && !turn.has_planted(Planted::PeerReadAssumedSynced);
                self.note_proof(from, synced && !refilling);
                // Only a peer's first reply is a valid latency sample.
                if self.owners.awaits(from) && !self.asked_whole.contains(&from) {
                    self.note_time(turn, from);
                }
                self.receive(turn, from, outcome, refilling);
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
