//! Tells the outcome of a write: to the client, to its session, and to the event log.

use kvorum_protocol::message::{
    Happened, PutDone, RequestError, Response, UpdateDone, Way, WriteMode,
};
use kvorum_protocol::{Change, Clock, EncodedSet, Replaces};
use kvorum_store::MintedDot;

use super::{Applied, Phase, Put, Write};
use crate::engine::kernel::machine::{Progress, Turn, remaining_ms, small};
use crate::engine::planted::Planted;
use crate::engine::request::forward::{self, Forward};
use crate::limits;

impl Put {
    /// Whether the reply waits for the remaining owners, so that the session need not list the write.
    pub(super) fn lingers(&mut self, turn: &mut Turn<'_>) -> bool {
        let is_awaited = !self.copies.owners().is_settled();
        let session = self.write.session.as_mut().filter(|_| is_awaited);
        session.is_some_and(|session| session.lingers(turn, self.deadline_ns))
    }

    /// Replies that the write has reached its quorum.
    pub(super) fn succeed(&mut self, turn: &mut Turn<'_>) {
        // The deletion may have checked for keys before the copies arrived.
        if turn.view.has_ended_since(&self.write.place.key.bucket, self.catalog_revision)
            && !Planted::PutOutlivesBucket.is_armed(turn.planted)
        {
            let error = RequestError::OutcomeUnknown { operation: self.write.operation };
            return self.answer(turn, Response::Error { error });
        }
        let Phase::Replicating(applied) = &mut self.phase else { return };
        let (copies, retry_checked) = (&self.copies, self.retry_checked);
        let (acked_owners, acked_fallbacks) =
            (small(copies.at_owners()), small(copies.at_fallbacks()));
        let (dot, needed) = (applied.dot, small(copies.needed()));
        let response = match self.is_operation {
            true => {
                let value = applied.value.take();
                Response::Update(UpdateDone {
                    dot,
                    acked_owners,
                    acked_fallbacks,
                    needed,
                    retry_checked,
                    value,
                })
            }
            false => {
                let (hash, keys) = (self.write.place.hash, &turn.view.context_keys);
                Response::Put(PutDone {
                    context: applied.context.as_ref().map(|clock| keys.seal(hash, clock)),
                    dot,
                    replaced: std::mem::take(&mut applied.replaced),
                    acked_owners,
                    acked_fallbacks,
                    needed,
                    retry_checked,
                    versioning: None,
                })
            }
        };
        turn.stats.writes_applied += 1;
        turn.stats.writes_with_fallbacks += u64::from(!copies.has_enough_owners());
        let response = match &mut self.write.session {
            Some(session) => {
                session.wrote(turn, applied.dot, &applied.set, copies.owners().is_complete());
                session.answer(response)
            }
            None => response,
        };
        self.answer(turn, response);
    }

    /// Replies that the write reached the store but not its quorum.
    pub(super) fn fall_short(&mut self, turn: &mut Turn<'_>) {
        let operation = self.write.operation;
        let error = match self.copies.got() {
            0 => RequestError::OutcomeUnknown { operation },
            got => RequestError::AppliedBelowW {
                needed: small(self.copies.needed()),
                got: small(got),
                operation,
                causes: self.copies.failures(),
            },
        };
        self.answer(turn, Response::Error { error });
    }

    /// Ends an attempt that has applied nothing. If the cause is node-local, forwards the write to another owner.
    pub(super) fn fail(&mut self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        let may_forward = self.is_owner(turn) && forward::may_forward(&error);
        if let Some(request) = self.request.take_if(|it| may_forward && it.hops <= limits::MAX_HOPS)
        {
            let Write { place, sloppy, .. } = &self.write;
            let mut fallbacks = turn.view.coordinating_fallbacks(place, &request.request);
            fallbacks.retain(|node| *sloppy && *node != turn.me);
            let nodes = (place.coordinators(), fallbacks);
            let needed = small(self.copies.needed());
            let forward = Forward::new(request, self.deadline_ns, needed, nodes);
            return turn.replace_with(Box::new(forward.after(turn.me, error)));
        }
        let error = match self.write.retry {
            true => error.of_retry(self.write.operation),
            false => error,
        };
        self.answer(turn, Response::Error { error });
        Progress::Done
    }

    fn answer(&mut self, turn: &mut Turn<'_>, response: Response) {
        self.answered = true;
        turn.answer(response);
    }

    /// Stops waiting, at the deadline or after a store failure. Sends the reply if it is still due.
    pub(super) fn give_up(&mut self, turn: &mut Turn<'_>) {
        self.copies.expire();
        if !self.answered && self.copies.is_reached() {
            self.succeed(turn);
        } else if !self.answered {
            self.fall_short(turn);
        }
    }

    pub(super) fn note_applied(
        &self,
        turn: &mut Turn<'_>,
        set: &EncodedSet,
        minted: Option<&MintedDot>,
        changed: bool,
    ) {
        if let Change::Abort { .. } = self.write.change {
            // An abort mints no dot. The upload's dot was logged at its start.
            return;
        }
        let (live, key) = (set.live(), self.write.place.event_key());
        if let Some(MintedDot { dot, replaced, .. }) = minted {
            let mode = match &self.write.replaces {
                Replaces::Latest => WriteMode::Latest,
                Replaces::Nothing
                | Replaces::Revision { .. }
                | Replaces::Version { .. }
                | Replaces::OldVersion { .. } => WriteMode::Beside,
                Replaces::Context { .. } => WriteMode::Context,
            };
            let minted = Happened::Minted {
                dot: *dot,
                operation: self.write.operation,
                mode,
                replaced: u32::try_from(replaced.len()).unwrap_or(u32::MAX),
                live,
                within_ms: remaining_ms(turn.now, self.deadline_ns),
                stands_in: !self.is_owner(turn),
            };
            turn.note(key, minted);
        } else if changed {
            turn.note(key, Happened::Merged { from: turn.me, way: Way::Retry, live });
        }
    }

    /// Logs the owners that did not acknowledge the write. A retry logs none: they may have acknowledged the attempt that minted the dot.
    pub(super) fn note_left_behind(&self, turn: &mut Turn<'_>) {
        let (key, operation) = (self.write.place.event_key(), self.write.operation);
        match self.phase {
            Phase::Replicating(Applied { dot, has_minted: true, .. }) => {
                for failure in self.copies.owners().failures() {
                    let (node, cause) = (failure.node, failure.cause);
                    turn.note(key, Happened::LeftBehind { node, cause, dot });
                }
            }
            Phase::Replicating(_) | Phase::Applying { earlier: Some(_) } => {}
            _ => turn.note(key, Happened::Unanswered { operation }),
        }
    }

    /// Removes the versions that this write replaced from the session.
    pub(super) fn forget_replaced(&mut self, set: &EncodedSet) {
        let Some(session) = &mut self.write.session else { return };
        let replaced = match &self.write.replaces {
            Replaces::Latest => set.clock(),
            Replaces::Context { context: clock } => clock,
            Replaces::Nothing
            | Replaces::Revision { .. }
            | Replaces::Version { .. }
            | Replaces::OldVersion { .. } => &Clock::EMPTY,
        };
        session.forget(|dot| replaced.covers(dot));
    }
}
