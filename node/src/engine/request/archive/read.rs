//! Reads a range of one version's archived contents.
//!
//! They never change, so any one copy will do. If there is none, a linearizable read tells a removed version from a lost one.

use kvorum_protocol::message::{
    ArgumentKind, Get, GetDone, GetRange, GetVersions, OwnerCause, RangeDone, Request,
    RequestError, RequestOptions, Response,
};
use kvorum_protocol::version::ArchiveId;

use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn, error_of};
use crate::engine::planted::Planted;

const MALFORMED: RequestError = RequestError::InvalidArgument { argument: ArgumentKind::Malformed };

#[derive(Clone)]
pub(crate) struct ReadArchived {
    range: GetRange,
    id: ArchiveId,
    deadline_ns: u64,
    /// Why the archive has not returned the contents. It is the answer if their version still exists.
    error: RequestError,
}

impl ReadArchived {
    /// Fails unless the range's part stands for archived contents.
    pub(crate) fn new(range: GetRange, deadline_ns: u64) -> Result<ReadArchived, RequestError> {
        let id = ArchiveId::of_part(range.upload, &range.part);
        let id = id.filter(|_| ArchiveId::fits(&range.key)).ok_or(MALFORMED)?;
        Ok(ReadArchived { range, id, deadline_ns, error: RequestError::Damaged })
    }

    fn options(&self) -> RequestOptions {
        let RequestOptions { operation, deadline_ms, .. } = self.range.options;
        RequestOptions { deadline_ms, ..RequestOptions::new(operation) }
    }

    fn begin(&self, turn: &mut Turn<'_>, request: Request) -> Progress {
        turn.begin(SubRequest { index: 0, request, deadline_ns: self.deadline_ns });
        Progress::Waiting
    }

    fn receive_contents(&mut self, turn: &mut Turn<'_>, done: &GetDone) -> Progress {
        let Some(contents) = done.values.first().map(|it| &it.value) else {
            if !done.complete {
                self.error = RequestError::Unavailable { needed: 1, got: 0, causes: Vec::new() };
            }
            return self.read_versions(turn);
        };
        let start = self.range.offset as usize;
        let end = start + self.range.length as usize;
        if contents.len() != self.range.part.length as usize || end > contents.len() {
            return self.read_versions(turn);
        }
        turn.answer(Response::Range(RangeDone { bytes: contents.slice(start..end) }));
        Progress::Done
    }

    fn read_versions(&self, turn: &mut Turn<'_>) -> Progress {
        if Planted::RemovedVersionLost.is_armed(turn.planted) {
            return fail(turn, self.error.clone());
        }
        let (bucket, key) = (self.range.bucket.clone(), self.range.key.clone());
        let get = GetVersions { bucket, key, revision: None, options: self.options() };
        self.begin(turn, Request::GetVersions(get))
    }
}

fn fail(turn: &mut Turn<'_>, error: RequestError) -> Progress {
    turn.answer(Response::Error { error });
    Progress::Done
}

impl Machine for ReadArchived {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let key = self.id.key(&self.range.key).expect("the key fits");
        let options = RequestOptions { r: Some(1), ..self.options() };
        self.begin(turn, Request::Get(Get::new(self.range.bucket.archive(), key, options)))
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        match response {
            Response::Get(done) => self.receive_contents(turn, &done),
            Response::Versions(done)
                if done.versions.iter().any(|it| self.id.may_belong_to(it)) =>
            {
                fail(turn, self.error.clone())
            }
            Response::Versions(_) => fail(turn, RequestError::Replaced),
            Response::Error { error: RequestError::Unavailable { causes, .. } }
                if !causes.is_empty()
                    && causes.iter().all(|it| it.cause == OwnerCause::Damaged) =>
            {
                fail(turn, RequestError::Damaged)
            }
            other => fail(turn, error_of(other)),
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    /// Its sub-requests are separate machines, and are tracked separately.
    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // Its sub-requests share its deadline, and answer by then.
        Progress::Waiting
    }
}
