//! Makes retries idempotent: looks up whether an earlier attempt of a write was applied.
//!
//! Every version stores its operation id, and some ids of the versions that it replaced. The coordinator of a retry searches its local
//! record first, and then those of the other owners and the fallbacks. If it finds the id, it replicates that record instead of minting a
//! second dot.
//!
//! "Not found" is certain only if all nodes replied, no list of ids was full, and no hint was delivered between the replies
//! (see `get/fallbacks.rs`).
//! Otherwise the write still proceeds, so that one slow owner does not block it, and the response says that the check was incomplete. Readers
//! see one version for two dots of one operation, and none once it is replaced (`protocol/src/version/retried.rs`).
//!
//! The lookup does not wait for silent nodes, because the usual reason for a retry is that the first coordinator has just died. But it
//! does wait until W nodes have replied. With fewer the write would fail anyway, and would leave an attempt on a node that is cut off. If an
//! earlier attempt then succeeded, no record would remember that there was a retry. Other writes may replace that attempt during the wait.
//! So a retry that had to wait is refused if a record may have forgotten its id.
//!
//! A coordinator also uses this lookup when it must end an upload that it has no record of.

use kvorum_protocol::message::{MergeRule, OwnerCause, RequestError};
use kvorum_protocol::{Actor, Dot, EncodedSet, Found, OperationId, RecordKey, Space, VersionSet};
use kvorum_ring::NodeId;
use kvorum_store::{StoreEvent, StoreRequest};

use crate::engine::cluster::quorum::{Owners, Quorum};
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{Turn, remaining_ms, small};
use crate::engine::planted::Planted;
use crate::engine::replica::{cause_of, fetch_outcome};
use crate::engine::request::resolve::find_operation;
use crate::limits;
use crate::peer_message::{FetchOutcome, PeerMessage};

/// The result so far.
pub(crate) enum LookupResult {
    /// Answers are outstanding.
    Searching,
    /// A record contains the operation, so it took effect.
    Found {
        /// The merge of all records received.
        set: EncodedSet,
        /// Whether the operation's version is live, deleted or superseded.
        found: Found,
    },
    /// No record received contains the operation.
    NotFound {
        /// No other record can contain it either.
        certain: bool,
    },
    /// The replies came so late that an earlier attempt may have been applied and forgotten meanwhile.
    TooLate,
}

/// What the lookup searches for in a key's records.
#[derive(Clone, Copy)]
pub(crate) enum LookupTarget {
    /// An operation id, with the bucket's merge rule.
    Operation(OperationId, MergeRule),
    /// An upload in any state.
    Upload(Actor),
}

impl LookupTarget {
    fn find(self, set: &VersionSet) -> Option<Found> {
        match self {
            LookupTarget::Operation(operation, rule) => find_operation(set, rule, operation),
            LookupTarget::Upload(upload) => {
                let last = Dot::new(upload, set.clock().get(upload));
                (last.counter > 0).then_some(Found::Live(last))
            }
        }
    }
}

/// A search among a key's owners and fallbacks.
#[derive(Clone)]
pub(crate) struct RetryLookup {
    key: RecordKey,
    sought: LookupTarget,
    deadline_ns: u64,
    owners: Owners,
    answers: Quorum,
    /// The nodes that have replied in any way, and how many must before silent ones are passed over.
    replied: Owners,
    least_replies: usize,
    /// A timeout has found too few replies.
    is_overdue: bool,
    /// The merge of all records received.
    heard: VersionSet,
    /// A record's list of operation ids is full, so this id may have been evicted.
    has_full_list: bool,
    /// A hint may have been handed over between two answers.
    may_hide: bool,
    /// The local record was read, and the other nodes are asked.
    is_own_read: bool,
    /// When the search began, in monotonic nanoseconds.
    asked_ns: u64,
    /// When the lookup stops waiting for replies.
    until_ns: u64,
}

impl RetryLookup {
    /// Reads the local record. The search may take half of the time that is left; the write needs the other half.
    ///
    /// It waits for silent nodes until `least_replies` nodes have replied, this one included.
    pub(crate) fn start(
        turn: &mut Turn<'_>,
        place: &Place,
        sought: LookupTarget,
        least_replies: usize,
        deadline_ns: u64,
    ) -> RetryLookup {
        let key = place.key.clone();
        let mut all = place.owners.clone();
        all.extend(turn.view.holders(key.class, key.partition));
        let now_ns = turn.now.mono_ns;
        let until_ns = now_ns + deadline_ns.saturating_sub(now_ns) / 2;
        // A former owner reads only its hints, and not the records that it has yet to hand over.
        let may_hide = turn.view.has_owned(turn.me, key.class, key.partition);
        let lookup = RetryLookup {
            key,
            sought,
            deadline_ns,
            owners: place.owners.clone(),
            answers: Quorum::new(all.len(), &all, |node| turn.reaches(node)),
            replied: Owners::new(),
            least_replies,
            is_overdue: false,
            heard: VersionSet::empty(),
            has_full_list: false,
            may_hide,
            is_own_read: false,
            asked_ns: now_ns,
            until_ns,
        };
        turn.wake_at(until_ns.min(turn.now.after_ms(limits::SILENCE_MS)));
        turn.store(StoreRequest::Read { token: turn.token, key: lookup.record_at(turn.me) });
        lookup
    }

    fn has_heard_enough(&self) -> bool {
        self.replied.len() >= self.least_replies
    }

    /// The key under which a node stores the record: as a replica or as a hint.
    fn record_at(&self, node: NodeId) -> RecordKey {
        let is_owner = self.owners.contains(&node);
        self.key.clone().in_space(if is_owner { Space::Owned } else { Space::Hinted })
    }

    /// Handles the local read. If the operation is not found there, asks the other nodes.
    pub(crate) fn handle_local_read(
        &mut self,
        turn: &mut Turn<'_>,
        event: StoreEvent,
    ) -> LookupResult {
        if std::mem::replace(&mut self.is_own_read, true) {
            return LookupResult::Searching;
        }
        let (outcome, rebuilding) = match event {
            StoreEvent::Read { result, rebuilding, .. } => (fetch_outcome(result), rebuilding),
            _ => (FetchOutcome::Damaged, false),
        };
        let result = self.receive(turn.me, outcome, rebuilding);
        if !matches!(result, LookupResult::Searching) {
            return result;
        }
        if Planted::RecallsAlone.is_armed(turn.planted) {
            return LookupResult::NotFound { certain: true };
        }
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        for node in self.answers.awaited() {
            let key = self.record_at(node);
            turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
        }
        self.pass_over_silent(turn)
    }

    fn pass_over_silent(&mut self, turn: &Turn<'_>) -> LookupResult {
        for node in self.answers.awaited() {
            if self.has_heard_enough() && turn.peers.is_silent(node, turn.now.mono_ns) {
                self.answers.fail(node, OwnerCause::TimedOut);
            }
        }
        self.verdict()
    }

    /// Notes whether a replying fallback may have delivered the record to an owner that was already read.
    pub(crate) fn note_handovers(&mut self, turn: &Turn<'_>, node: NodeId) {
        self.may_hide |= !self.owners.contains(&node)
            && self.answers.awaits(node)
            && turn.peers.may_have_handed_over_after(node, self.asked_ns);
    }

    /// Handles another node's read result.
    pub(crate) fn handle_reply(
        &mut self,
        turn: &Turn<'_>,
        node: NodeId,
        outcome: FetchOutcome,
        rebuilding: bool,
    ) -> LookupResult {
        match self.receive(node, outcome, rebuilding) {
            LookupResult::Searching => self.pass_over_silent(turn),
            result => result,
        }
    }

    fn receive(&mut self, node: NodeId, outcome: FetchOutcome, rebuilding: bool) -> LookupResult {
        if !self.replied.contains(&node) {
            self.replied.push(node);
        }
        match outcome {
            FetchOutcome::Held { set } => {
                self.heard.merge_into(&set);
                if let Some(found) = self.sought.find(&set) {
                    // If the merge exceeds the limits of a record, the replying node's record is sufficient.
                    let set = EncodedSet::bounded(&self.heard).unwrap_or(set);
                    return LookupResult::Found { set, found };
                }
                let is_operation = matches!(self.sought, LookupTarget::Operation(..));
                self.has_full_list |= is_operation && set.operation_ids_full();
                match rebuilding {
                    // The node may have lost an earlier record that contained the operation.
                    true => self.answers.fail(node, OwnerCause::Refilling),
                    false => self.answers.count(node),
                }
            }
            // No digest was requested.
            FetchOutcome::Digest { .. } => self.answers.fail(node, OwnerCause::Damaged),
            FetchOutcome::Absent if rebuilding => self.answers.fail(node, OwnerCause::Refilling),
            FetchOutcome::Absent => self.answers.count(node),
            FetchOutcome::Damaged => self.answers.fail(node, OwnerCause::Damaged),
            FetchOutcome::Refused { reason } => self.answers.fail(node, cause_of(reason)),
        }
        self.verdict()
    }

    /// Stops waiting for a node.
    pub(crate) fn lose(&mut self, node: NodeId, cause: OwnerCause) -> LookupResult {
        self.answers.fail(node, cause);
        self.verdict()
    }

    /// Handles the timer: stops waiting for silent nodes, and for all nodes halfway to the deadline.
    pub(crate) fn handle_timeout(&mut self, turn: &mut Turn<'_>) -> LookupResult {
        let is_late = turn.now.mono_ns >= self.until_ns;
        self.is_overdue |= !self.has_heard_enough();
        if is_late && self.has_heard_enough() {
            return self.not_found(false);
        }
        let end_ns = if is_late { self.deadline_ns } else { self.until_ns };
        turn.wake_at(end_ns.min(turn.now.after_ms(limits::SILENCE_MS)));
        self.pass_over_silent(turn)
    }

    /// The error for a lookup with too few replies to be certain.
    pub(crate) fn unavailable(&self) -> RequestError {
        let (needed, got) = (small(self.answers.needed()), small(self.answers.got()));
        RequestError::Unavailable { needed, got, causes: self.answers.failures() }
    }

    fn not_found(&self, certain: bool) -> LookupResult {
        match self.is_overdue && self.has_full_list {
            true => LookupResult::TooLate,
            false => LookupResult::NotFound { certain },
        }
    }

    fn verdict(&self) -> LookupResult {
        match self.answers.is_settled() {
            true => {
                let certain = self.answers.is_complete() && !self.has_full_list && !self.may_hide;
                self.not_found(certain)
            }
            false => LookupResult::Searching,
        }
    }
}
