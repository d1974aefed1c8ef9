//! Answers a poll for recently changed keys from this node's store.

use kvorum_protocol::message::RecentKeys;
use kvorum_protocol::{RequestError, Response};
use kvorum_store::{StoreEvent, StoreRequest};

use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::limits::RETRY_AFTER_MS;

#[derive(Clone)]
pub(crate) struct Recent(pub(crate) RecentKeys);

impl Machine for Recent {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_copying = turn.rebuild.is_copying();
        turn.store(StoreRequest::Recent {
            token: turn.token,
            request: self.0.clone().into(),
            is_copying,
        });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        turn.answer(match event {
            StoreEvent::Recent { page, .. } => Response::Recent(page),
            _ => Response::Error {
                error: RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS },
            },
        });
        Progress::Done
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // It sets no timer: the store answers from memory.
        Progress::Waiting
    }
}
