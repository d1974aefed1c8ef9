//! Requests for the archived contents of old versions. `kvorum_protocol::version` explains the archive.
//!
//! Its records are ordinary keys, so these machines use ordinary requests. `gc/archive.rs` deletes them.

pub(crate) mod load;
pub(crate) mod read;
pub(crate) mod repair;
pub(crate) mod store;

use kvorum_protocol::message::Request;

use crate::engine::kernel::machine::{SubRequest, Turn};
use crate::limits;

/// Sub-requests of which only a few are in flight at a time, because a key may have a thousand versions.
#[derive(Clone, Default)]
pub(crate) struct RequestQueue {
    /// Each with the index that identifies its response. The last one is sent first.
    waiting: Vec<(usize, Request)>,
    in_flight: usize,
    are_reads: bool,
}

impl RequestQueue {
    pub(crate) fn of_reads() -> RequestQueue {
        RequestQueue { are_reads: true, ..RequestQueue::default() }
    }

    pub(crate) fn push(&mut self, index: usize, request: Request) {
        self.waiting.push((index, request));
    }

    /// Begins as many requests as there is room for.
    pub(crate) fn send(&mut self, turn: &mut Turn<'_>, deadline_ns: u64) {
        let most = if self.are_reads { limits::ARCHIVE_READS } else { limits::ARCHIVE_REQUESTS };
        while self.in_flight < turn.shrink.size(most)
            && let Some((index, request)) = self.waiting.pop()
        {
            self.in_flight += 1;
            turn.begin(SubRequest { index, request, deadline_ns });
        }
    }

    pub(crate) fn note_response(&mut self) {
        self.in_flight -= 1;
    }

    /// Drops the requests that were not sent.
    pub(crate) fn cancel(&mut self) {
        self.waiting.clear();
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    pub(crate) fn is_done(&self) -> bool {
        self.is_idle() && self.waiting.is_empty()
    }
}
