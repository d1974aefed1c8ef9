//! Corrects the response of a write that an epoch change restarted after it may have been applied.
//!
//! The write restarts as a retry, for which "not applied" refers to the latest attempt only. But the client sent the write once, and does
//! not know about the first attempt. So a refusal is changed to "outcome unknown".
//!
//! If the first attempt minted its dot without a conclusive retry lookup, the response still reports that, although the second attempt
//! finds the dot at once.

use kvorum_protocol::OperationId;
use kvorum_protocol::message::{Request, RequestError, Response};

use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn};

/// A request to restart in a new epoch.
pub(crate) struct Restart {
    pub(crate) request: Request,
    pub(crate) deadline_ns: u64,
    /// False if an attempt so far minted a dot without a conclusive retry lookup.
    pub(crate) retry_checked: bool,
}

/// Runs the retry as a sub-request, and corrects its response.
#[derive(Clone)]
pub(crate) struct ResumedWrite {
    /// `None` once the retry has started.
    request: Option<Request>,
    operation: OperationId,
    deadline_ns: u64,
    retry_checked: bool,
}

impl ResumedWrite {
    pub(crate) fn new(again: Restart, operation: OperationId) -> ResumedWrite {
        let Restart { request, deadline_ns, retry_checked } = again;
        ResumedWrite { request: Some(request), operation, deadline_ns, retry_checked }
    }

    fn amend(&self, response: &mut Response) {
        match response {
            Response::InSession { response, .. } => self.amend(response),
            Response::Put(done) => done.retry_checked &= self.retry_checked,
            Response::Update(done) => done.retry_checked &= self.retry_checked,
            Response::Error { error }
                if error.of_attempt().is_not_applied() && !error.settles_retry() =>
            {
                *error = RequestError::OutcomeUnknown { operation: self.operation };
            }
            _ => {}
        }
    }
}

impl Machine for ResumedWrite {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let deadline_ns = self.deadline_ns;
        if let Some(request) = self.request.take() {
            turn.begin(SubRequest { index: 0, request, deadline_ns });
        }
        Progress::Waiting
    }

    fn on_response(
        &mut self,
        turn: &mut Turn<'_>,
        _index: usize,
        mut response: Response,
    ) -> Progress {
        self.amend(&mut response);
        turn.answer(response);
        Progress::Done
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
