//! Keeps clients from adding fragments to a finished value.
//!
//! Holders cannot verify a fragment that a client has coded. A client that may write a key could therefore seal forged fragments of a
//! finished value on further nodes, or link them in from another upload. Readers would find those, and maintenance would take the real
//! ones for spares. So the key is read before a part is sealed or linked.
//!
//! Fragments that are not sealed are harmless: nobody reads them, and maintenance never continues one that a client has begun
//! (`holder.rs`). An upload that is still open is not protected.

use kvorum_protocol::message::{Get, GetValue, Request, RequestError, RequestOptions, Response};
use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{Actor, OperationId, PartId, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::message::BulkMessage;
use crate::bulk::task::{Progress, Task, Turn};
use crate::engine::planted::Planted;

/// Runs a task unless it would change a finished value.
pub(crate) struct IfUnfinished {
    key: RecordKey,
    upload: Actor,
    /// The part that the task seals; `None` if it may add any.
    part: Option<PartId>,
    task: Box<dyn Task>,
    has_started: bool,
}

impl IfUnfinished {
    pub(crate) fn new(
        key: RecordKey,
        (upload, part): (Actor, Option<PartId>),
        task: Box<dyn Task>,
    ) -> IfUnfinished {
        IfUnfinished { key, upload, part, task, has_started: false }
    }

    /// Whether the task would change this value. Further parts do not: fragment GC removes them.
    fn changes(&self, value: &GetValue) -> bool {
        let Some(manifest) = value.large.as_ref().filter(|_| value.dot.actor == self.upload) else {
            return false;
        };
        // An archived manifest does not show its parts.
        manifest.parts.iter().any(|part| {
            self.part.is_none_or(|id| id == part.id)
                || ArchiveId::of_part(self.upload, part).is_some()
        })
    }

    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.has_started = true;
        self.task.start(turn)
    }
}

impl Task for IfUnfinished {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if Planted::SealsFinishedValue.is_armed(turn.options.planted) {
            return self.proceed(turn);
        }
        let left_ms = turn.alarm_ns.saturating_sub(turn.now.mono_ns) / NS_PER_MS;
        let deadline_ms = u32::try_from(left_ms / 4).unwrap_or(u32::MAX).max(1);
        // Any other get of a key without a value would wait for every owner.
        let options =
            RequestOptions { deadline_ms, strict: true, ..RequestOptions::new(OperationId(0)) };
        let RecordKey { bucket, key, .. } = self.key.clone();
        turn.to_engine = Some(match turn.view.is_consensus(&bucket) {
            true => Request::GetStored(Get { bucket, key, options, about_only: true }),
            false => Request::Get(Get { bucket, key, options, about_only: true }),
        });
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        match response {
            Response::Get(done) | Response::Stored(done)
                if done.values.iter().any(|value| self.changes(value)) =>
            {
                turn.fail(RequestError::NoSuchUpload)
            }
            // Other buckets take uploads while the key's owners are down. Their writers could delete the value anyway.
            Response::Error { error } if turn.view.is_consensus(&self.key.bucket) => {
                turn.fail(error)
            }
            _ => self.proceed(turn),
        }
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        number: u32,
        answer: BulkMessage,
    ) -> Progress {
        self.task.on_answer(turn, from, number, answer)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.has_started {
            true => self.task.on_deadline(turn),
            false => turn.fail(RequestError::DeadlineExceeded),
        }
    }
}
