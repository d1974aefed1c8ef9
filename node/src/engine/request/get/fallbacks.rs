//! Reads from fallbacks, and the race with hinted handoff.
//!
//! A write that was acknowledged while owners were down may exist only on fallbacks. A fallback's reply counts only in place of an owner
//! that has not replied. Fallbacks get no read repair, because they store only hints. A strict get never counts them.
//!
//! A get can race with hinted handoff: the owner replies before the hint arrives, and the fallback replies after deleting it. Reading the
//! owners again after the fallback finds the record. To avoid most of these second reads, each fallback includes a handover counter in its
//! reply. If the coordinator had seen the same value before it read the owners, no hint has moved.

use kvorum_protocol::message::{
    Get as GetRequest, GetDone, MergedDone, OwnerCause, Request, RequestOptions, Response,
};
use kvorum_protocol::{OperationId, Space};
use kvorum_ring::NodeId;
use kvorum_store::StoreRequest;
use smallvec::SmallVec;

use super::{Get, Handover, Phase, ReadMode};
use crate::engine::cluster::quorum::Quorum;
use crate::engine::kernel::machine::{SubRequest, Turn, remaining_ms, small};
use crate::engine::replica::cause_of;
use crate::peer_message::{FetchOutcome, PeerMessage};

impl Get {
    /// Whether to read the fallbacks now: too few owners are reachable, or no owner's reply is pending.
    pub(super) fn wants_fallbacks(&self) -> bool {
        let is_time = !self.owners.is_reachable() || self.owners.is_settled();
        self.read.sloppy && self.fallbacks.is_none() && is_time
    }

    pub(super) fn ask_fallbacks(&mut self, turn: &mut Turn<'_>) {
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

    pub(super) fn handle_fallback(
        &mut self,
        turn: &Turn<'_>,
        node: NodeId,
        outcome: FetchOutcome,
        rebuilding: bool,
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
            FetchOutcome::Absent if rebuilding => asked.fail(node, OwnerCause::Refilling),
            FetchOutcome::Absent => asked.count(node),
            // No digest was requested.
            FetchOutcome::Damaged | FetchOutcome::Digest { .. } => {
                asked.fail(node, OwnerCause::Damaged);
            }
            FetchOutcome::Refused { reason } => asked.fail(node, cause_of(reason)),
        }
    }

    /// The number of fallback replies that count towards R. They count only in a sloppy quorum, even if a session requested them.
    pub(super) fn at_fallbacks(&self) -> usize {
        let asked = self.fallbacks.as_ref().filter(|_| self.read.sloppy);
        asked.map_or(0, |asked| asked.counted().len())
    }

    /// Whether the read quorum is reached. Each fallback can replace one missing owner.
    pub(super) fn has_enough(&self) -> bool {
        let replacements = match self.at_fallbacks() {
            0 => 0,
            replies => replies.min(self.owners.missing().len()),
        };
        self.owners.got() + replacements >= self.owners.needed()
    }

    /// Whether enough nodes are reachable for the quorum.
    pub(super) fn could_have_enough(&self, turn: &Turn<'_>) -> bool {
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
    pub(super) fn is_settled(&self) -> bool {
        self.owners.is_settled() && self.fallbacks.as_ref().is_none_or(Quorum::is_settled)
    }

    /// Whether every owner and every fallback has reported its record.
    pub(super) fn all_have_answered(&self, turn: &Turn<'_>) -> bool {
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
    pub(super) fn reads_again(&mut self, turn: &mut Turn<'_>) -> bool {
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
    pub(super) fn handle_second_read(&mut self, turn: &mut Turn<'_>, response: Response) {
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
