//! The coordinator of a write: a put, a delete, a CRDT operation, or the start or end of an upload.
//!
//! An owner of the key coordinates, or a fallback if no owner is reachable. To *mint* a dot is to give the write its id in the key's vector
//! clock.
//!
//! ```text
//!   lossy-lww? check the owners' clocks (lww_clock_check.rs)
//!     │
//!   a retry? look for an earlier attempt (retry_lookup.rs) ── found ──┐
//!     │                                                               │
//!   the local store mints a dot                       the local store merges that record
//!     │   └─ nothing here to delete or complete, or a newer context?  │
//!     │      fetch the other replicas, then mint                      │
//!     │                                                               │
//!   replicate: send the record to the other owners <──────────────────┘
//!     │
//!   count durable copies (sloppy_quorum.rs); reply at W
//!     │
//!   all owners have replied, or the deadline has passed: leave hints for those that lack the write
//! ```
//!
//! Replication starts while the local disk is still syncing. That is safe because a dot is never minted twice, whatever this node loses in
//! a crash (`node/tests/engine/actor_rule.rs`). A copy counts only once it is durable, the local one included.
//!
//! The reply is "not applied" only if the store has not applied the write. Otherwise it is "applied", "applied at k of W" or "unknown". For
//! a retry, "not applied" refers to this attempt only: an earlier one may have been applied.
//!
//! An epoch change restarts a write that has not been answered. It restarts as a retry if it has already reached the store.
//!
//! `confirm` delays the first writes after a restart, `delete` reads before a delete, `hints` uses fallbacks, and `reply` answers the client.

mod confirm;
mod delete;
mod hints;
mod reply;

use kvorum_protocol::limits as bounds;
use kvorum_protocol::mergeable::Joined;
use kvorum_protocol::message::{LimitKind, MergeRule, OwnerCause, RequestError, Response, Way};
use kvorum_protocol::{
    About, Change, Clock, Dot, EncodedSet, Found, MintRefusal, OperationId, Replaces, Space,
    Version,
};
use kvorum_ring::NodeId;
use kvorum_store::{Hint, MintedDot, StoreEvent, StoreRefusal, StoreRequest, StoreWrite};

use crate::catalog::intent::unavailable;
use crate::engine::cluster::peers::Peers;
use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes, remaining_ms, small};
use crate::engine::planted::Planted;
use crate::engine::replica::cause_of;
use crate::engine::request::forward::Relay;
use crate::engine::request::lww_clock_check::ClockCheck;
use crate::engine::request::resolve;
use crate::engine::request::retry_lookup::{LookupResult, LookupTarget, RetryLookup};
use crate::engine::request::route::RequestContext;
use crate::engine::request::session::KeySession;
use crate::engine::request::sloppy_quorum::SloppyQuorum;
use crate::engine::sync::anti_entropy::AntiEntropy;
use crate::limits;
use crate::peer_message::{PeerMessage, ReplicateOutcome};

/// A validated write request.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) place: Place,
    /// The bucket's merge rule.
    pub(crate) rule: MergeRule,
    pub(crate) replaces: Replaces,
    pub(crate) change: Change,
    pub(crate) operation: OperationId,
    /// The value's metadata.
    pub(crate) about: About,
    /// The write quorum.
    pub(crate) w: usize,
    /// The bucket's default W.
    pub(crate) bucket_w: usize,
    pub(crate) first_read: Option<FirstRead>,
    /// An earlier attempt may have been applied.
    pub(crate) retry: bool,
    /// Copies on fallbacks count towards W.
    pub(crate) sloppy: bool,
    pub(crate) session: Option<KeySession>,
}

/// The get that may precede a delete without a context, or a removal from a CRDT. Both affect only what their coordinator has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FirstRead {
    pub(crate) r: usize,
    pub(crate) reason: ReadReason,
}

/// Why a write reads its key first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReadReason {
    /// The write must cover every earlier strict write.
    Strict,
    /// The coordinator may lack a write that its full disk has refused.
    FullDisk,
    /// The write must cover what its session has seen.
    Session,
}

#[derive(Clone)]
#[expect(
    clippy::large_enum_variant,
    reason = "every write gets to the largest one, and a box for it would cost more"
)]
enum Phase {
    /// The owners are asked for their clocks.
    CheckingClock(ClockCheck),
    /// Owners and fallbacks are asked for an earlier attempt.
    LookingUp(RetryLookup),
    /// A delete reads the key, and then checks that the local record covers what it `found`.
    /// Until the get has answered, a local read is a late result of the lookup.
    Reading { found: Option<Clock> },
    /// This node has restarted, and waits for a member to confirm its epoch.
    Confirming,
    /// The local store mints a dot, or merges the record of an earlier attempt.
    Applying { earlier: Option<Found> },
    /// The local store lacks the value to delete or the upload to end, and is catching up from other nodes.
    Searching,
    /// The local store is behind the write's context, and a get repairs it.
    CatchingUp,
    /// The local store holds the write. Durable copies are counted.
    Replicating(Applied),
}

/// A write that the local store holds.
#[derive(Clone)]
struct Applied {
    /// The record to replicate.
    set: EncodedSet,
    /// When it was sent, in monotonic nanoseconds.
    sent_ns: u64,
    dot: Dot,
    /// Whether this attempt minted the dot.
    has_minted: bool,
    replaced: Vec<Dot>,
    /// A clock that covers exactly the write and what it replaced, if there is one.
    context: Option<Clock>,
    /// For a counter: its new value.
    value: Option<Joined>,
}

/// Coordinates one write.
#[derive(Clone)]
pub(crate) struct Put {
    write: Write,
    /// The write is a CRDT operation, which has its own response type.
    is_operation: bool,
    deadline_ns: u64,
    phase: Phase,
    copies: SloppyQuorum,
    /// Owners that fallbacks stand in for because they are silent.
    silent: Owners,
    /// False if the lookup for an earlier attempt was inconclusive.
    retry_checked: bool,
    /// The other replicas were already searched for the value to delete or the upload to end.
    has_searched: bool,
    /// The other replicas were already read for the writes that the context covers.
    has_caught_up: bool,
    answered: bool,
    /// The revision of the catalog under which the request was admitted.
    catalog_revision: u64,
    /// The client's request, kept for forwarding after a node-local refusal, or for a restart after an epoch change.
    request: Option<Relay>,
}

impl Put {
    /// Creates a write on one of the key's owners or fallbacks.
    pub(crate) fn new(
        write: Write,
        deadline_ns: u64,
        context: &RequestContext<'_>,
        request: Relay,
    ) -> Put {
        // A wiped node may have forgotten that it is no owner any more. A session's reads would never ask it. If it has left the cluster,
        // it would stop with the only copy when it learns that.
        let w = if context.may_be_outdated { write.w.max(write.place.n().min(2)) } else { write.w };
        let mut owners = write.place.quorum(w, |node| context.reaches(node));
        owners.planted = context.planted;
        let mut copies = match write.place.owners.contains(&context.me) {
            true => SloppyQuorum::new(owners, write.sloppy),
            false => SloppyQuorum::at_fallback(owners, context.me, context.fallbacks(&write.place)),
        };
        if !Planted::MachineCountsTwice.is_armed(context.planted) {
            copies.epoch = Some(context.view.epoch.clone());
        }
        Put {
            is_operation: matches!(write.change, Change::Operation(_)),
            write,
            deadline_ns,
            phase: Phase::Applying { earlier: None },
            copies,
            silent: Owners::new(),
            retry_checked: true,
            has_searched: false,
            has_caught_up: false,
            answered: false,
            catalog_revision: context.view.position().revision,
            request: Some(request),
        }
    }

    fn is_owner(&self, turn: &Turn<'_>) -> bool {
        self.copies.owners().has(turn.me)
    }

    fn check_clocks(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::CheckingClock(check) = &mut self.phase else { return Progress::Waiting };
        match check.verdict(turn) {
            None => Progress::Waiting,
            Some(Ok(())) => self.begin(turn),
            Some(Err(error)) => self.fail(turn, error),
        }
    }

    /// Starts the write, after the clock check if there is one.
    fn begin(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.write.retry {
            let sought = LookupTarget::Operation(self.write.operation, self.write.rule);
            let Write { place, w, .. } = &self.write;
            let lookup = RetryLookup::start(turn, place, sought, *w, self.deadline_ns);
            self.phase = Phase::LookingUp(lookup);
            return Progress::Waiting;
        }
        turn.wake_at(self.patience_ns(turn));
        self.read_or_mint(turn)
    }

    fn read_or_mint(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.write.first_read.is_none() {
            return self.mint(turn);
        }
        self.phase = Phase::Reading { found: None };
        self.read(turn)
    }

    /// Acts on the result of the lookup for an earlier attempt or an upload.
    fn follow(&mut self, turn: &mut Turn<'_>, result: LookupResult) -> Progress {
        if matches!(result, LookupResult::Searching) {
            return Progress::Waiting;
        }
        turn.wake_at(self.patience_ns(turn).max(turn.now.mono_ns + 1));
        match result {
            LookupResult::Searching => Progress::Waiting,
            LookupResult::TooLate => {
                // A client that is still waiting sends another attempt.
                self.fail(turn, RequestError::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS })
            }
            LookupResult::Found { set, .. } if self.has_searched => {
                self.phase = Phase::Searching;
                self.apply(turn, StoreWrite::Merge { set });
                Progress::Waiting
            }
            LookupResult::NotFound { certain } if self.has_searched => {
                let error = match &self.phase {
                    Phase::LookingUp(lookup) if !certain => lookup.unavailable(),
                    _ => RequestError::NoSuchUpload,
                };
                self.fail(turn, error)
            }
            LookupResult::Found { set, found } => {
                self.phase = Phase::Applying { earlier: Some(found) };
                self.apply(turn, StoreWrite::Merge { set });
                Progress::Waiting
            }
            LookupResult::NotFound { certain } => {
                self.retry_checked = certain;
                self.read_or_mint(turn)
            }
        }
    }

    /// Asks the local store to mint a dot. From here on the write may take effect.
    fn mint(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.now.mono_ns >= self.deadline_ns {
            return self.fail(turn, RequestError::DeadlineExceeded);
        }
        if !self.could_reach(turn) {
            let needed = small(self.copies.needed());
            let got = small(self.copies.possible(self.further_fallbacks(turn)));
            let causes = self.copies.failures();
            return self.fail(turn, RequestError::Unavailable { needed, got, causes });
        }
        if self.awaits_confirmation(turn) {
            return Progress::Waiting;
        }
        self.phase = Phase::Applying { earlier: None };
        let has_context = matches!(self.write.replaces, Replaces::Context { .. });
        let can_catch_up = has_context && !self.has_caught_up && self.is_owner(turn);
        // A write can get here again after a search, or after catching up. Other changes need not be kept.
        let kept = match can_catch_up || self.write.change.is_of_upload() {
            true => self.write.change.clone(),
            false => Change::Delete,
        };
        let change = std::mem::replace(&mut self.write.change, kept);
        let Write { replaces, operation, about, .. } = &self.write;
        let (replaces, operation, about) = (replaces.clone(), *operation, about.clone());
        let is_retry = self.write.retry;
        let update =
            StoreWrite::Update { replaces, change, operation, about, is_retry, can_catch_up };
        self.apply(turn, update);
        Progress::Waiting
    }

    /// Writes to the local store: to the replica on an owner, or to a hint for all owners on a fallback.
    fn apply(&self, turn: &mut Turn<'_>, write: StoreWrite) {
        let key = self.write.place.key.clone();
        let (key, hint) = match self.is_owner(turn) {
            true => (key, None),
            false => {
                let targets = self.copies.owners().all().to_vec();
                (key.in_space(Space::Hinted), Some(Hint { targets, spare: false }))
            }
        };
        turn.store(StoreRequest::Write { token: turn.token, key, hint, write });
    }

    /// Handles a refusal by the local store, which has changed nothing.
    fn refused(&mut self, turn: &mut Turn<'_>, reason: StoreRefusal) -> Progress {
        let Phase::Applying { earlier } = &self.phase else { return Progress::Waiting };
        if self.answered {
            return Progress::Done;
        }
        if reason == StoreRefusal::Behind {
            return self.catch_up(turn);
        }
        let finds_nothing = reason == StoreRefusal::NothingToDelete;
        if (finds_nothing || reason == StoreRefusal::NoSuchUpload) && !self.has_searched {
            return self.search(turn);
        }
        if earlier.is_some() && reason != StoreRefusal::DiskFull {
            // The earlier attempt was applied. (If the disk is full, the write is forwarded instead, and another owner replicates it.)
            let operation = self.write.operation;
            return self.fail(turn, RequestError::OutcomeUnknown { operation });
        }
        if finds_nothing && self.write.replaces == Replaces::Latest {
            // Another owner has a value that has not arrived here yet.
            return self.fail_incomplete(turn, None);
        }
        self.fail(turn, refusal_of(reason))
    }

    /// Sends the locally applied record to the other owners, the same bytes to each.
    fn replicate(
        &mut self,
        turn: &mut Turn<'_>,
        set: EncodedSet,
        minted: Option<MintedDot>,
        changed: bool,
    ) -> Progress {
        let Phase::Applying { earlier } = self.phase else { return Progress::Waiting };
        self.note_applied(turn, &set, minted.as_ref(), changed);
        let base = minted.as_ref().and_then(|minted| minted.base);
        let has_minted = minted.is_some();
        let (dot, replaced, context) = match minted {
            Some(MintedDot { dot, replaced, .. }) => {
                self.forget_replaced(&set);
                (dot, replaced, exact_context(&self.write.replaces, dot, &set, turn.planted))
            }
            None => {
                // An earlier attempt minted the dot. The versions that it replaced are no longer known, so there is no context.
                let (rule, operation) = (self.write.rule, self.write.operation);
                let found = || earlier.or_else(|| resolve::find_operation(&set, rule, operation));
                let minted = || dot_of(found().expect("an update mints or is known"));
                // An earlier attempt may have used another upload. This upload's dot applies only if the record covers it.
                let ended = self.write.change.end_dot().filter(|dot| set.clock().covers(*dot));
                (ended.unwrap_or_else(minted), Vec::new(), None)
            }
        };
        let value = match self.is_operation {
            true => resolve::counter_value(&set, self.write.rule),
            false => None,
        };
        if !self.is_owner(turn) {
            // A fallback coordinates, so silent owners are replaced without waiting.
            let is_silent = |node: &NodeId| turn.peers.is_silent(*node, turn.now.mono_ns);
            self.silent = self.copies.owners().awaited().into_iter().filter(is_silent).collect();
        }
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        for node in self.copies.owners().awaited() {
            if node != turn.me {
                let (key, set, way) = (self.write.place.key.clone(), set.clone(), Way::Write);
                let base = base.map(Box::new);
                turn.send(node, PeerMessage::Replicate { key, set, deadline_ms, way, base });
            }
        }
        turn.peers.write(self).earn_stand_in();
        let sent_ns = turn.now.mono_ns;
        self.phase =
            Phase::Replicating(Applied { set, sent_ns, dot, has_minted, replaced, context, value });
        self.advance(turn)
    }

    /// Replies as soon as the outcome is certain, and ends when every node has answered.
    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !matches!(self.phase, Phase::Replicating(_)) {
            return Progress::Waiting;
        }
        if !self.answered && !self.copies.is_reached() {
            self.replace_missing(turn);
        }
        if !self.answered {
            if self.copies.is_reached() {
                if !self.lingers(turn) {
                    self.succeed(turn);
                }
            } else if self.copies.is_settled() {
                self.fall_short(turn);
            }
        }
        if self.copies.is_settled() { self.finish(turn) } else { Progress::Waiting }
    }

    /// Ends the write, and leaves hints for the owners that lack it.
    fn finish(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !self.copies.owners().is_complete() {
            turn.stats.writes_left_behind += 1;
            self.note_left_behind(turn);
            let mut away = self.away();
            away.retain(|node| !turn.view.epoch.gone.contains(node));
            if !away.is_empty() {
                self.assign_fallbacks(turn, &away);
                self.note_missed(turn, &away);
            }
        }
        self.hand_off(turn);
        Progress::Done
    }
}

impl Writes<AntiEntropy> for Put {}
impl Writes<Peers> for Put {}

impl Machine for Put {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.may_have_forgotten_deletion(&self.write.place.key.bucket) {
            return self.fail(turn, unavailable(turn.me, OwnerCause::Refilling));
        }
        match &self.write.change {
            Change::Stamped(stamping) => {
                let (place, sloppy) = (&self.write.place, self.write.sloppy);
                let deadline_ns = self.deadline_ns;
                let check = ClockCheck::start(turn, stamping.wall_ms, place, sloppy, deadline_ns);
                self.phase = Phase::CheckingClock(check);
                self.check_clocks(turn)
            }
            _ => self.begin(turn),
        }
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match (&mut self.phase, event) {
            (Phase::Applying { .. } | Phase::Replicating(_), StoreEvent::Poisoned { .. }) => {
                self.give_up(turn);
                self.finish(turn)
            }
            (_, StoreEvent::Poisoned { .. }) => self.fail(turn, RequestError::Stopping),
            (Phase::Reading { found: Some(found) }, StoreEvent::Read { result, .. }) => {
                let covers = |set: EncodedSet| {
                    found.iter().all(|(actor, last)| set.clock().get(actor) >= last)
                };
                match result.ok().flatten().is_some_and(covers) {
                    true => self.mint(turn),
                    false if self.reads_for(ReadReason::FullDisk) => {
                        self.fail(turn, RequestError::DiskFull)
                    }
                    false => self.fail_incomplete(turn, None),
                }
            }
            (Phase::Searching, StoreEvent::Durable { .. }) => {
                self.hand_off(turn);
                self.mint(turn)
            }
            (Phase::Reading { .. } | Phase::Searching, StoreEvent::Refused { reason, .. }) => {
                self.fail(turn, refusal_of(reason))
            }
            (Phase::LookingUp(lookup), event) => {
                let result = lookup.handle_local_read(turn, event);
                self.follow(turn, result)
            }
            (_, StoreEvent::Applied { set, minted, changed, .. }) => {
                self.replicate(turn, set, minted, changed)
            }
            (_, StoreEvent::Durable { .. }) => {
                self.copies.count_own(turn.me);
                self.advance(turn)
            }
            (_, StoreEvent::Refused { reason, .. }) => self.refused(turn, reason),
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match (&mut self.phase, message) {
            (Phase::CheckingClock(check), PeerMessage::Clock { wall_ms }) => {
                check.receive(from, wall_ms, turn.now.mono_ns);
                self.check_clocks(turn)
            }
            (Phase::Confirming, _) if turn.peers.has_confirmed_epoch => self.resume(turn),
            (Phase::LookingUp(lookup), PeerMessage::Fetched { outcome, rebuilding, .. }) => {
                lookup.note_handovers(turn, from);
                let result = lookup.handle_reply(turn, from, outcome, rebuilding);
                self.follow(turn, result)
            }
            (Phase::Replicating(_), PeerMessage::Replicated { outcome, held_for }) => {
                match outcome {
                    ReplicateOutcome::Durable => self.copies.count(from, held_for),
                    ReplicateOutcome::Refused { reason } => {
                        self.copies.fail(from, held_for, cause_of(reason));
                    }
                }
                self.advance(turn)
            }
            _ => Progress::Waiting,
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.copies.fail(node, 0, OwnerCause::Unreachable);
        match &mut self.phase {
            Phase::CheckingClock(check) => {
                check.lose(node, OwnerCause::Unreachable);
                self.check_clocks(turn)
            }
            Phase::LookingUp(lookup) => {
                let result = lookup.lose(node, OwnerCause::Unreachable);
                self.follow(turn, result)
            }
            Phase::Confirming => self.resume(turn),
            _ => self.advance(turn),
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_applying = matches!(self.phase, Phase::Applying { .. });
        if is_applying && Planted::MintsLate.is_armed(turn.planted) {
            return turn.enter_current_epoch();
        }
        let is_out = is_applying || matches!(self.phase, Phase::Replicating(_));
        let owed = self.request.take().filter(|_| !self.answered);
        if let Some(Relay { mut request, .. }) = owed {
            request.options_mut().into_iter().for_each(|options| options.retry |= is_out);
            turn.restart(request, self.deadline_ns);
            turn.again.iter_mut().for_each(|it| it.retry_checked = self.retry_checked || !is_out);
        }
        self.answered = true;
        self.copies.expire();
        match self.phase {
            // Wait for the store: the result may be a hint that needs handoff.
            Phase::Applying { .. } => Progress::Waiting,
            Phase::Replicating(_) => self.finish(turn),
            Phase::CheckingClock(_)
            | Phase::LookingUp(_)
            | Phase::Reading { .. }
            | Phase::CatchingUp
            | Phase::Confirming
            | Phase::Searching => {
                self.hand_off(turn);
                Progress::Done
            }
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        self.handle_read(turn, response)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_over = turn.now.mono_ns >= self.deadline_ns;
        match &mut self.phase {
            Phase::CheckingClock(check) => {
                check.expire();
                self.check_clocks(turn)
            }
            Phase::Confirming => self.resume(turn),
            Phase::LookingUp(lookup) if !is_over => {
                let result = lookup.handle_timeout(turn);
                self.follow(turn, result)
            }
            _ if !is_over => self.handle_timeout(turn),
            Phase::LookingUp(_) | Phase::Reading { .. } | Phase::CatchingUp | Phase::Searching => {
                self.hand_off(turn);
                self.fail(turn, RequestError::DeadlineExceeded)
            }
            Phase::Applying { .. } => {
                self.give_up(turn);
                match self.is_owner(turn) {
                    true => self.finish(turn),
                    // Wait for the store: the hint needs handoff, however late it is applied.
                    false => Progress::Waiting,
                }
            }
            Phase::Replicating(_) => {
                self.give_up(turn);
                self.finish(turn)
            }
        }
    }
}

/// The dot to report for an earlier attempt: its own, or that of the write that superseded it.
fn dot_of(found: Found) -> Dot {
    match found {
        Found::Live(dot) | Found::Deleted(dot) => dot,
        Found::Superseded { by } => by,
    }
}

/// Converts the local store's refusal into a client error.
pub(super) fn refusal_of(reason: StoreRefusal) -> RequestError {
    match reason {
        StoreRefusal::Overloaded { retry_after_ms } => RequestError::Overloaded { retry_after_ms },
        StoreRefusal::DiskFull => RequestError::DiskFull,
        StoreRefusal::MemoryFull => RequestError::MemoryFull,
        StoreRefusal::HintsFull => {
            RequestError::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS }
        }
        StoreRefusal::TooManySiblings => RequestError::TooManySiblings,
        StoreRefusal::NothingToDelete => MintRefusal::NothingToDelete.into(),
        StoreRefusal::NoSuchUpload => MintRefusal::NoSuchUpload.into(),
        StoreRefusal::TooManyUploads => MintRefusal::TooManyUploads.into(),
        StoreRefusal::Operation(refusal) => refusal.into(),
        StoreRefusal::Oversized => RequestError::TooLarge {
            what: LimitKind::Record,
            size: bounds::CLOCK_ENTRIES as u64 + 1,
            limit: bounds::CLOCK_ENTRIES as u64,
        },
        StoreRefusal::Closing => RequestError::Stopping,
        StoreRefusal::Behind => unreachable!("the write catches up instead"),
        StoreRefusal::Changed => unreachable!("no update says what a record has to be"),
    }
}

/// A vector clock that covers exactly the write and the versions that it replaced, if such a clock exists.
///
/// A clock covers the first n dots of each actor, and cannot express "the 1st and the 3rd". If the actor has minted another dot since the
/// client's read, any clock that covers the new dot also covers that unseen one. The client's next put would then erase it. In that case
/// there is no context, and the client must read again.
///
/// An open upload has no context, because a put with it would end the upload. A completed upload has no gap, because its client knows all
/// of its dots.
fn exact_context(
    replaces: &Replaces,
    dot: Dot,
    set: &EncodedSet,
    planted: Option<Planted>,
) -> Option<Clock> {
    let version = set.version(dot);
    if version.is_some_and(Version::is_open) {
        return None;
    }
    let is_large = version.is_some_and(|version| version.manifest().is_some());
    let seen = match replaces {
        // Values written during an upload remain as its siblings.
        Replaces::Latest if is_large && set.values().count() > 1 => return None,
        Replaces::Latest => return Some(set.visible_clock()),
        Replaces::Context { context: clock } => clock,
        Replaces::Nothing
        | Replaces::Revision { .. }
        | Replaces::Version { .. }
        | Replaces::OldVersion { .. } => &Clock::EMPTY,
    };
    let skips_gap = Planted::ContextSkipsGap.is_armed(planted) && seen.get(dot.actor) == 0;
    if seen.get(dot.actor) + 1 != dot.counter && !is_large && !skips_gap {
        return None;
    }
    let mut clock = seen.clone();
    clock.raise(dot);
    Some(clock)
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{Actor, Clock, Dot, EncodedSet, Replaces, VersionSet};

    use super::exact_context;

    const A: Actor = Actor(1);

    fn context(seen: &[(Actor, u64)], counter: u64) -> Option<Clock> {
        let replaces = Replaces::Context { context: Clock::of(seen.iter().copied()) };
        exact_context(&replaces, Dot::new(A, counter), &EncodedSet::new(&VersionSet::empty()), None)
    }

    #[test]
    fn a_context_never_covers_a_write_that_its_client_has_not_seen() {
        let read = [(A, 1), (Actor(2), 7)];
        assert_eq!(context(&read, 2), Some(Clock::of([(A, 2), (Actor(2), 7)])));
        assert_eq!(context(&read, 3), None, "the actor's 2nd write is somebody else's");
        assert_eq!(context(&[], 1), Some(Clock::of([(A, 1)])));
        let nothing = exact_context(
            &Replaces::Nothing,
            Dot::new(A, 2),
            &EncodedSet::new(&VersionSet::empty()),
            None,
        );
        assert_eq!(nothing, None);
    }
}
