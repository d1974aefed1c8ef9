//! The reads of a write that needs a record which this node may lack: a delete without a context, the end of an upload, or a write
//! with a context that is newer than the local record.
//!
//! A delete without a context covers the versions in the local store. A strict one must cover every earlier strict write, so it first runs
//! a strict get, and checks that read repair has brought the result here. A node whose disk has been full reads first for every such delete,
//! and forwards it if the result cannot be stored. In a session, the get belongs to the session, so that the delete covers what the client
//! has seen. All this also holds for a CRDT operation that removes elements or clears a field.

use kvorum_protocol::Space;
use kvorum_protocol::message::{
    ArgumentKind, Get as GetRequest, Request, RequestError, RequestOptions, Response,
};
use kvorum_store::StoreRequest;

use super::{Phase, Put, ReadReason};
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{Progress, SubRequest, Turn, error_of, small};
use crate::engine::request::retry_lookup::{LookupTarget, RetryLookup};

impl Put {
    /// Fetches a record that is missing locally, because this owner may have been down or lost it.
    ///
    /// A delete without a context runs a get, whose read repair updates this node.
    /// Ending an unknown upload also reads the fallbacks, and a coordinating fallback stores the result as a hint.
    ///
    /// A put that finds nothing needs no search: it creates a sibling, and loses no data.
    pub(super) fn search(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.has_searched = true;
        if let Some(dot) = self.write.change.end_dot() {
            let (place, sought) = (&self.write.place, LookupTarget::Upload(dot.actor));
            let lookup = RetryLookup::start(turn, place, sought, 0, self.deadline_ns);
            self.phase = Phase::LookingUp(lookup);
            return Progress::Waiting;
        }
        self.phase = Phase::Searching;
        self.read(turn)
    }

    /// Reads the key before a write whose context covers writes that this owner lacks. The get's read repair delivers them, so that the
    /// write records their operation ids. If the get fails, the write proceeds without them.
    pub(super) fn catch_up(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.has_caught_up = true;
        self.phase = Phase::CatchingUp;
        self.read(turn)
    }

    /// Fails a delete that has not seen every owner's record. A retry may succeed.
    pub(super) fn fail_incomplete(&mut self, turn: &mut Turn<'_>, heard: Option<u8>) -> Progress {
        let needed = small(self.copies.owners().all().len());
        let got = heard.unwrap_or(needed).min(needed.saturating_sub(1));
        self.fail(turn, RequestError::Unavailable { needed, got, causes: self.copies.failures() })
    }

    pub(super) fn reads_for(&self, reason: ReadReason) -> bool {
        self.write.first_read.is_some_and(|it| it.reason == reason)
    }

    /// Starts a get of the key, which may use half of the remaining time.
    pub(super) fn read(&self, turn: &mut Turn<'_>) -> Progress {
        let left_ns = self.deadline_ns.saturating_sub(turn.now.mono_ns);
        let key = &self.write.place.key;
        let r = match self.phase {
            // It overlaps with the bucket's W, and includes another owner.
            Phase::CatchingUp => {
                let n = self.write.place.n();
                Some(small((n + 1).saturating_sub(self.write.bucket_w).max(2).min(n)))
            }
            // A search needs the bucket's R, because it looks beyond what the session has seen.
            Phase::Searching if self.reads_for(ReadReason::Session) => None,
            _ => self.write.first_read.map(|it| small(it.r)),
        };
        let options = RequestOptions {
            r,
            strict: self.reads_for(ReadReason::Strict),
            ..RequestOptions::new(self.write.operation)
        };
        let get = GetRequest::new(key.bucket.clone(), key.key.clone(), options);
        let request = match (&self.write.session, &self.phase) {
            (Some(session), Phase::Reading { .. }) => session.ask(Request::Get(get)),
            _ => Request::Get(get),
        };
        let deadline_ns = turn.now.mono_ns + left_ns / 2;
        turn.begin(SubRequest { index: 0, request, deadline_ns });
        Progress::Waiting
    }

    /// Handles the result of a delete's get. "Nothing to delete" needs a complete read.
    pub(super) fn handle_read(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        if matches!(self.phase, Phase::CatchingUp) {
            return self.mint(turn);
        }
        let (is_found, is_complete, got, context) = match response {
            Response::InSession { response, .. } => return self.handle_read(turn, *response),
            Response::Get(done) => (done.is_found(), done.complete, done.owners, done.context),
            Response::Merged(done) => {
                (done.value.is_some(), done.complete, done.owners, done.context)
            }
            // A plain delete needs no read quorum.
            _ if matches!(self.phase, Phase::Reading { .. })
                && self.reads_for(ReadReason::FullDisk)
                && self.write.session.is_none() =>
            {
                return self.mint(turn);
            }
            other => return self.fail(turn, error_of(other)),
        };
        let space = if self.is_owner(turn) { Space::Owned } else { Space::Hinted };
        if let Phase::Reading { found } = &mut self.phase {
            let Place { key, hash, .. } = &self.write.place;
            let Some(context) = context.filter(|_| is_found) else { return self.mint(turn) };
            let Ok(clock) = turn.view.context_keys.open(*hash, &context) else {
                return self.fail_incomplete(turn, None);
            };
            *found = Some(clock);
            turn.store(StoreRequest::Read { token: turn.token, key: key.clone().in_space(space) });
            return Progress::Waiting;
        }
        let argument = ArgumentKind::NothingToDelete;
        match (is_found, is_complete) {
            (true, _) => self.mint(turn),
            (false, true) => self.fail(turn, RequestError::InvalidArgument { argument }),
            (false, false) => self.fail_incomplete(turn, Some(got)),
        }
    }
}
