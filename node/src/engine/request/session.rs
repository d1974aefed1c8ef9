//! Session guarantees (read your writes, monotonic reads) for a single-key request.
//!
//! The session token lists the versions that the client has seen and that some owner may lack. A get must return these versions or their
//! successors. A write adds its version, unless it is durable on every owner. In a healthy cluster the last owner replies just after the
//! quorum, so the coordinator waits briefly for it, and the token stays empty.

use kvorum_protocol::message::{Request, Response};
use kvorum_protocol::{Clock, Dot, EncodedSet, Session};
use kvorum_ring::KeyHash;

use crate::engine::kernel::machine::Turn;
use crate::engine::planted::Planted;
use crate::limits;

/// A client's session, with the key that the request accesses.
#[derive(Clone, Debug)]
pub(crate) struct KeySession {
    session: Session,
    key: KeyHash,
    /// Until when the reply waits for owners beyond the quorum.
    wait_until_ns: Option<u64>,
}

impl KeySession {
    pub(crate) fn new(session: Session, key: KeyHash) -> KeySession {
        KeySession { session, key, wait_until_ns: None }
    }

    /// Whether the token has room for this many versions of the key.
    pub(crate) fn has_room(&self, versions: usize) -> bool {
        let already_listed = self.session.of(self.key).count();
        self.session.has_room(versions.saturating_sub(already_listed))
    }

    /// Whether at least one owner must reply, because the token omits versions that all owners hold.
    pub(crate) fn needs_owner(&self) -> bool {
        self.session.needs_owner()
    }

    /// Whether the session has seen a version of the key that `clock` does not cover.
    pub(crate) fn is_ahead_of(&self, clock: &Clock) -> bool {
        self.session.of(self.key).any(|dot| !clock.covers(dot))
    }

    /// Whether the reply should keep waiting for the remaining owners. The first call starts the wait, and the timer is set to its end.
    pub(crate) fn lingers(&mut self, turn: &mut Turn<'_>, deadline_ns: u64) -> bool {
        let until_ns = turn.now.after_ms(limits::SESSION_PATIENCE_MS);
        let until_ns = *self.wait_until_ns.get_or_insert(until_ns);
        let lingers = turn.now.mono_ns < until_ns && until_ns < deadline_ns;
        if lingers {
            turn.wake_at(until_ns);
        }
        lingers
    }

    /// Removes the key's matching versions from the token.
    pub(crate) fn forget(&mut self, is_done: impl Fn(Dot) -> bool) {
        self.session.forget(self.key, is_done);
    }

    /// Records the write `dot`, which produced `set`. The token lists it unless every owner has it.
    pub(crate) fn wrote(
        &mut self,
        turn: &Turn<'_>,
        dot: Dot,
        set: &EncodedSet,
        is_everywhere: bool,
    ) {
        if is_everywhere || Planted::SessionForgetsEarly.is_armed(turn.planted) {
            self.forget(|listed| set.clock().covers(listed));
            self.session.settle();
        } else {
            self.session.add(self.key, &[dot]);
        }
    }

    /// Records a read. The token lists its versions unless every owner has them, or all later reads are strict and will find them.
    pub(crate) fn read(&mut self, merged: Option<&EncodedSet>, is_everywhere: bool, strict: bool) {
        self.forget(|_| true);
        let later_reads_find_it = is_everywhere || (strict && self.session.is_strict());
        match merged {
            Some(merged) if !later_reads_find_it => self.session.add(self.key, &merged.tips()),
            Some(_) => self.session.settle(),
            None => {}
        }
    }

    /// Wraps a request, so that it has the session's guarantees.
    pub(crate) fn ask(&self, request: Request) -> Request {
        Request::InSession { session: self.session.token(), request: Box::new(request) }
    }

    /// Wraps a response with the updated token.
    pub(crate) fn answer(&self, response: Response) -> Response {
        Response::InSession { session: self.session.token(), response: Box::new(response) }
    }
}
