//! Removes the parts of an upload that its client has abandoned.
//!
//! An abort alone frees nothing at once, because a finish may be in flight. Only the client knows that it has sent none. A holder that
//! misses the message removes its fragments once the owners have forgotten the upload.
//!
//! In a `consensus` bucket, the abort itself decides against any finish. There the holders only visit the upload soon, so that no other
//! client can empty a value that is about to be acknowledged, and perhaps locked.

use kvorum_protocol::message::{Nothing, RequestError, Response};
use kvorum_protocol::{Actor, RecordKey};
use kvorum_ring::NodeId;

use crate::bulk::message::{BulkMessage, UploadName};
use crate::bulk::task::{Progress, Task, Turn};
use crate::engine::Verdict;
use crate::engine::planted::Planted;

pub(crate) struct Discard {
    pub(crate) key: RecordKey,
    pub(crate) upload: Actor,
}

impl Task for Discard {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.look_up_upload(self.key.clone(), self.upload)
    }

    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        if verdict != Verdict::Open && !Planted::DiscardsValue.is_armed(turn.options.planted) {
            return turn.fail(RequestError::NoSuchUpload);
        }
        let upload = UploadName { key: self.key.key_hash(), upload: self.upload };
        let awaits_abort = turn.view.is_consensus(&self.key.bucket)
            && !Planted::DiscardsDuringFinish.is_armed(turn.options.planted);
        let notice = if awaits_abort { BulkMessage::Replaced } else { BulkMessage::Discard };
        for node in turn.reachable() {
            turn.notify(node, notice(upload));
        }
        turn.answer(Response::Done(Nothing {}))
    }

    fn on_answer(&mut self, _: &mut Turn<'_>, _: NodeId, _: u32, _: BulkMessage) -> Progress {
        Progress::Waiting
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.fail(RequestError::DeadlineExceeded)
    }
}
