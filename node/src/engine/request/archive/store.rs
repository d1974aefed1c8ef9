//! Stores the contents of versions in the archive, on a majority of the key's owners.

use kvorum_protocol::message::{Put, Request, RequestError, RequestOptions, Response};
use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{Dot, RecordKey, Replaces, Version};

use super::RequestQueue;
use crate::engine::kernel::machine::{Turn, error_of, remaining_ms};
use crate::engine::planted::Planted;

/// The puts that a write waits for.
#[derive(Clone)]
pub(crate) struct Archiving {
    ids: Vec<ArchiveId>,
    puts: RequestQueue,
    deadline_ns: u64,
    error: Option<RequestError>,
}

impl Archiving {
    /// The versions must be part of a chosen state, and there must be at least one.
    pub(crate) fn begin<'a>(
        turn: &mut Turn<'_>,
        key: &RecordKey,
        versions: impl Iterator<Item = &'a (Dot, Version)>,
        deadline_ns: u64,
    ) -> Archiving {
        let mut ids = Vec::new();
        let mut puts = RequestQueue::default();
        for entry @ (_, version) in versions {
            let id = ArchiveId::of(entry);
            // Under the version's own operation id, concurrent writes store the contents once.
            let mut options = RequestOptions::new(version.operation);
            options.strict = true;
            options.deadline_ms = remaining_ms(turn.now, deadline_ns).max(1);
            if Planted::ArchivesOneCopy.is_armed(turn.planted) {
                (options.strict, options.w) = (false, Some(1));
            }
            let archive_key = id.key(&key.key).expect("only a key that fits has an archive");
            let put = Put::new(
                key.bucket.archive(),
                archive_key,
                version.contents(),
                Replaces::Latest,
                options,
            );
            puts.push(ids.len(), Request::Put(put));
            ids.push(id);
        }
        puts.send(turn, deadline_ns);
        Archiving { ids, puts, deadline_ns, error: None }
    }

    /// Takes the response to a put. After the last one, returns the stored versions, or an error for the write that has waited.
    pub(crate) fn receive(
        &mut self,
        turn: &mut Turn<'_>,
        response: Response,
    ) -> Option<Result<Vec<ArchiveId>, RequestError>> {
        self.puts.note_response();
        if !matches!(response, Response::Put(_)) {
            self.error.get_or_insert(not_applied(error_of(response)));
            self.puts.cancel();
        }
        self.puts.send(turn, self.deadline_ns);
        if !self.puts.is_done() {
            return None;
        }
        Some(self.error.take().map_or_else(|| Ok(std::mem::take(&mut self.ids)), Err))
    }
}

/// A put to the archive may be in doubt, but the write that has waited for it is not.
fn not_applied(error: RequestError) -> RequestError {
    match error {
        RequestError::AppliedBelowW { needed, got, causes, .. } => {
            RequestError::Unavailable { needed, got, causes }
        }
        error if error.is_not_applied() => error,
        _ => RequestError::DeadlineExceeded,
    }
}
