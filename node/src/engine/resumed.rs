//! A write that is begun again in another epoch after it may have been applied in the last one.
//!
//! A retry says "not applied" of itself alone, and leaves it to the client to remember the attempts before. Of this attempt the client knows
//! nothing: it has sent the write once. So a refusal becomes "unknown" here.

use kvorum_protocol::OperationId;
use kvorum_protocol::message::{Request, RequestError, Response};

use crate::engine::machine::{Machine, Part, Progress, Turn};

/// See the module's page.
#[derive(Clone)]
pub(super) struct Resumed {
    /// None once it has begun.
    request: Option<Request>,
    operation: OperationId,
    deadline_ns: u64,
}

impl Resumed {
    pub(super) fn new(request: Request, operation: OperationId, deadline_ns: u64) -> Resumed {
        Resumed { request: Some(request), operation, deadline_ns }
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

    fn on_part(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        turn.answer(match response {
            Response::Error { error } if error.of_attempt().is_not_applied() => {
                let operation = self.operation;
                Response::Error { error: RequestError::OutcomeUnknown { operation } }
            }
            response => response,
        });
        Progress::Done
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.move_on()
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
