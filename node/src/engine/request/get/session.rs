//! Session guarantees: the reply includes every version that the session has seen, or a successor.
//!
//! If the quorum lacks such a version, the remaining owners and the fallbacks are read. If one of them does not reply, the client gets an
//! error instead of an older value. If all reply and none has the version, it was deleted and garbage-collected.

use kvorum_protocol::Clock;
use kvorum_protocol::message::{RequestError, Response};

use super::{Get, Handover};
use crate::engine::cluster::quorum::Quorum;
use crate::engine::kernel::machine::{Turn, small};

impl Get {
    /// Whether the session may have seen versions that the replies lack.
    pub(super) fn is_behind(&self) -> bool {
        let Some(session) = &self.read.session else { return false };
        let nothing = Clock::EMPTY;
        let clock = self.holdings.merged().map_or(&nothing, |merged| merged.clock());
        session.is_ahead_of(clock) || (session.needs_owner() && self.owners.got() == 0)
    }

    /// Whether the session prevents a reply although the quorum is reached. Fails the get if the session cannot be satisfied.
    pub(super) fn is_kept_back(&mut self, turn: &mut Turn<'_>) -> bool {
        let hash = self.read.place.hash;
        let Some(session) = self.read.session.as_mut() else { return false };
        // A version whose tombstone was removed here was deleted on all owners.
        session.forget(|dot| turn.tombstone_gc.collected.covers(hash, dot));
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
    pub(super) fn fail_unmet(&mut self, turn: &mut Turn<'_>) {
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
