//! Whether a retried write was applied before.
//!
//! Every version remembers the operation that made it, and some that it replaced. So the coordinator of a retry looks for the operation's
//! id: first in its own record, then in those of the other owners, and in those of the fallbacks, which may have taken the first
//! attempt in an owner's place. If it is anywhere, the write took effect, and the record that knows it is replicated instead of a second
//! dot.
//!
//! "Not found" is certain only if all of them answered, no list of ids was full, and no hint was handed over between their answers (`get.rs`).
//! Otherwise the write is minted all the same, because one slow owner must not stop everybody, and the reply says that it could not be
//! checked. Two dots of one operation become one version when they meet in a merge.
//!
//! Silent nodes are not waited for: a retry usually comes because the first coordinator has just died.
//!
//! In the same way whoever is to end an upload that it does not know gets the record of it.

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

/// What is known so far.
pub(crate) enum Recalled {
    /// Answers are outstanding.
    Searching,
    /// A record knows it: the operation took effect.
    Found {
        /// Everything that was heard of the key.
        set: EncodedSet,
        /// How it stands in it.
        found: Found,
    },
    /// Nobody who answered knows it.
    NotFound {
        /// Nobody else can know it.
        certain: bool,
    },
}

/// What is looked for in the records of a key.
#[derive(Clone, Copy)]
pub(crate) enum Sought {
    /// An operation, in a bucket of this rule.
    Operation(OperationId, MergeRule),
    /// An upload, whatever became of it.
    Upload(Actor),
}

impl Sought {
    fn find(self, set: &VersionSet) -> Option<Found> {
        match self {
            Sought::Operation(operation, rule) => find_operation(set, rule, operation),
            Sought::Upload(upload) => {
                let last = Dot::new(upload, set.clock().get(upload));
                (last.counter > 0).then_some(Found::Live(last))
            }
        }
    }
}

/// A search among a key's owners and fallbacks.
#[derive(Clone)]
pub(crate) struct Recall {
    key: RecordKey,
    sought: Sought,
    deadline_ns: u64,
    owners: Owners,
    answers: Quorum,
    /// The merge of what was heard.
    heard: VersionSet,
    /// A record that does not know the operation has forgotten others.
    has_full_list: bool,
    /// A hint may have been handed over between two answers.
    may_hide: bool,
    /// The own record was read, and the other nodes are asked.
    is_own_read: bool,
    /// When the search began, in monotonic nanoseconds.
    asked_ns: u64,
    /// Until when answers are waited for.
    until_ns: u64,
}

impl Recall {
    /// Reads the own record. The search may take half of the time that is left; the write needs the other half.
    pub(crate) fn start(
        turn: &mut Turn<'_>,
        place: &Place,
        sought: Sought,
        deadline_ns: u64,
    ) -> Recall {
        let key = place.key.clone();
        let mut all = place.owners.clone();
        all.extend(turn.view.holders(key.class, key.partition));
        let now_ns = turn.now.mono_ns;
        let until_ns = now_ns + deadline_ns.saturating_sub(now_ns) / 2;
        // What this node has yet to hand over is not read.
        let may_hide = turn.view.has_owned(turn.me, key.class, key.partition);
        let recall = Recall {
            key,
            sought,
            deadline_ns,
            owners: place.owners.clone(),
            answers: Quorum::new(all.len(), &all, |node| turn.reaches(node)),
            heard: VersionSet::empty(),
            has_full_list: false,
            may_hide,
            is_own_read: false,
            asked_ns: now_ns,
            until_ns,
        };
        turn.wake_at(until_ns.min(turn.now.after_ms(limits::SILENCE_MS)));
        turn.store(StoreRequest::Read { token: turn.token, key: recall.record_at(turn.me) });
        recall
    }

    /// The record in which a node would have the key.
    fn record_at(&self, node: NodeId) -> RecordKey {
        let is_owner = self.owners.contains(&node);
        self.key.clone().in_space(if is_owner { Space::Owned } else { Space::Hinted })
    }

    /// The own record was read, or could not be. If it does not know the operation, the other nodes are asked.
    pub(crate) fn hear_own(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Recalled {
        if std::mem::replace(&mut self.is_own_read, true) {
            return Recalled::Searching;
        }
        let (outcome, refilling) = match event {
            StoreEvent::Read { result, refilling, .. } => (fetch_outcome(result), refilling),
            _ => (FetchOutcome::Damaged, false),
        };
        let recalled = self.hear(turn.me, outcome, refilling);
        if !matches!(recalled, Recalled::Searching) {
            return recalled;
        }
        if turn.has_planted(Planted::RecallsAlone) {
            return Recalled::NotFound { certain: true };
        }
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        for node in self.answers.awaited() {
            let key = self.record_at(node);
            turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
        }
        self.pass_over_silent(turn)
    }

    fn pass_over_silent(&mut self, turn: &Turn<'_>) -> Recalled {
        for node in self.answers.awaited() {
            if turn.peers.is_silent(node, turn.now.mono_ns) {
                self.answers.fail(node, OwnerCause::TimedOut);
            }
        }
        self.verdict()
    }

    /// A peer has answered. If it is a fallback, what it handed over meanwhile may be where nobody has looked.
    pub(crate) fn note_handovers(&mut self, turn: &Turn<'_>, node: NodeId) {
        self.may_hide |= !self.owners.contains(&node)
            && self.answers.awaits(node)
            && turn.peers.may_have_handed_over_after(node, self.asked_ns);
    }

    /// A node said what it holds.
    pub(crate) fn hear(
        &mut self,
        node: NodeId,
        outcome: FetchOutcome,
        refilling: bool,
    ) -> Recalled {
        match outcome {
            FetchOutcome::Held { set } => {
                self.heard.merge_into(&set);
                if let Some(found) = self.sought.find(&set) {
                    // The merge may be more than one record can be. Then this node's own set will do.
                    let set = EncodedSet::bounded(&self.heard).unwrap_or(set);
                    return Recalled::Found { set, found };
                }
                let is_operation = matches!(self.sought, Sought::Operation(..));
                self.has_full_list |= is_operation && set.operation_ids_full();
                match refilling {
                    // The record may have come after the loss of one that knew the operation.
                    true => self.answers.fail(node, OwnerCause::Refilling),
                    false => self.answers.count(node),
                }
            }
            // Nobody asked for a digest.
            FetchOutcome::Digest { .. } => self.answers.fail(node, OwnerCause::Damaged),
            FetchOutcome::Absent if refilling => self.answers.fail(node, OwnerCause::Refilling),
            FetchOutcome::Absent => self.answers.count(node),
            FetchOutcome::Damaged => self.answers.fail(node, OwnerCause::Damaged),
            FetchOutcome::Refused { reason } => self.answers.fail(node, cause_of(reason)),
        }
        self.verdict()
    }

    /// A node will not answer.
    pub(crate) fn lose(&mut self, node: NodeId, cause: OwnerCause) -> Recalled {
        self.answers.fail(node, cause);
        self.verdict()
    }

    /// The alarm has rung: silent nodes are not waited for, and nobody is after half of the time.
    pub(crate) fn lose_patience(&mut self, turn: &mut Turn<'_>) -> Recalled {
        if turn.now.mono_ns >= self.until_ns {
            return Recalled::NotFound { certain: false };
        }
        turn.wake_at(self.until_ns.min(turn.now.after_ms(limits::SILENCE_MS)));
        self.pass_over_silent(turn)
    }

    /// The error for want of nodes that would have to say that they know nothing.
    pub(crate) fn unavailable(&self) -> RequestError {
        let (needed, got) = (small(self.answers.needed()), small(self.answers.got()));
        RequestError::Unavailable { needed, got, causes: self.answers.failures() }
    }

    fn verdict(&self) -> Recalled {
        match self.answers.is_settled() {
            true => {
                let certain = self.answers.is_complete() && !self.has_full_list && !self.may_hide;
                Recalled::NotFound { certain }
            }
            false => Recalled::Searching,
        }
    }
}
