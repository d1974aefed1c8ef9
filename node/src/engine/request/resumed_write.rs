//! A write that is begun again in another epoch after it may have been applied in the last one.
//!
//! A retry says "not applied" of itself alone, and leaves it to the client to remember the attempts before. Of this attempt the client knows
//! nothing: it has sent the write once. So a refusal becomes "unknown" here. And where the first beginning had minted without
//! being sure that no earlier attempt had, the reply still says so, though the second one finds that dot at once.

use kvorum_protocol::OperationId;
use kvorum_protocol::message::{Request, RequestError, Response};

use crate::engine::kernel::machine::{Machine, Part, Progress, Turn};

/// A request that is begun again.
pub(crate) struct Again {
    pub(crate) request: Request,
    pub(crate) deadline_ns: u64,
    /// As in the reply to a write, of what was done so far.
    pub(crate) retry_checked: bool,
}

/// See the module's page.
#[derive(Clone)]
pub(crate) struct Resumed {
    /// None once it has begun.
    request: Option<Request>,
    operation: OperationId,
    deadline_ns: u64,
    retry_checked: bool,
}

impl Resumed {
    pub(crate) fn new(again: Again, operation: OperationId) -> Resumed {
        let Again { request, deadline_ns, retry_checked } = again;
        Resumed { request: Some(request), operation, deadline_ns, retry_checked }
    }

    fn amend(&self, response: &mut Response) {
        match response {
            Response::InSession { response, .. } => self.amend(response),
            Response::Put(done) => done.retry_checked &= self.retry_checked,
            Response::Update(done) => done.retry_checked &= self.retry_checked,
            Response::Error { error } if error.of_attempt().is_not_applied() => {
                *error = RequestError::OutcomeUnknown { operation: self.operation };
            }
            _ => {}
        }
    }
}

impl Machine for Resumed {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let deadline_ns = self.deadline_ns;
        if let Some(request) = self.request.take() {
            turn.begin(Part { index: 0, request, deadline_ns });
        }
        Progress::Waiting
    }

    fn on_part(&mut self, turn: &mut Turn<'_>, _index: usize, mut response: Response) -> Progress {
        self.amend(&mut response);
        turn.answer(response);
        Progress::Done
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.move_on()
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
