//! Completes the answer to a read with the archived contents that it needs.
//!
//! The state of a key has all its versions, whose bytes could take a gigabyte. So it shows the larger old values as large ones, which a copy
//! reads only if it lacks them. A lost version is shown in the same way, and does not keep the others from being copied.

use std::collections::BTreeMap;

use kvorum_protocol::codec::decode;
use kvorum_protocol::message::{
    GetRange, GetState, GetValue, KeyState, LimitKind, Request, RequestError, Response,
};
use kvorum_protocol::version::{ArchiveId, Archived};
use kvorum_protocol::{Dot, Manifest, VersionSet, limits};

use super::RequestQueue;
use crate::engine::kernel::machine::{Machine, Progress, Turn, error_of};

/// An archived version of the state that was read.
#[derive(Clone, Copy)]
struct ArchivedVersion {
    dot: Dot,
    id: ArchiveId,
    contents: Archived,
}

#[derive(Clone)]
pub(crate) struct Load {
    request: Request,
    /// The answer, in which the missing contents are left out.
    response: Response,
    /// Sorted by dot.
    versions: Vec<ArchivedVersion>,
    /// The position of each value in the answer.
    positions: BTreeMap<Dot, usize>,
    reads: RequestQueue,
    deadline_ns: u64,
}

/// The value at a position in the answer to a read.
fn value_at(response: &mut Response, position: usize) -> Option<&mut GetValue> {
    match response {
        Response::InSession { response, .. } => value_at(response, position),
        Response::Get(done) | Response::Stored(done) => done.values.get_mut(position),
        Response::Versions(done) => done.versions.get_mut(position).map(|it| &mut it.value),
        Response::State(state) => state.versions.get_mut(position).map(|it| &mut it.value),
        _ => None,
    }
}

impl Load {
    pub(crate) fn new(
        request: Request,
        set: &VersionSet,
        mut response: Response,
        deadline_ns: u64,
    ) -> Load {
        let dot_at = |position| Some((value_at(&mut response, position)?.dot, position));
        let positions = (0..).map_while(dot_at).collect();
        let versions = set.versions().iter().filter_map(|entry @ (dot, version)| {
            let contents = **version.archived.as_ref()?;
            Some(ArchivedVersion { dot: *dot, id: ArchiveId::of(entry), contents })
        });
        let (versions, reads) = (versions.collect(), RequestQueue::of_reads());
        Load { request, response, versions, positions, reads, deadline_ns }
    }

    /// The indexes of the versions whose contents the request asks for.
    fn wanted(&mut self) -> Result<Vec<usize>, RequestError> {
        let versions = &self.versions;
        let index_of = |dot: Dot| index_of(versions, dot);
        Ok(match (self.request.bare(), &mut self.response) {
            (Request::GetState(get), Response::State(state)) => plan_state(get, state, versions)?,
            (Request::GetVersions(get), Response::Versions(done)) => {
                let newest = done.versions.first().map(|it| it.revision());
                let revision = if get.revision == Some(0) { newest } else { get.revision };
                let named = done.versions.iter().find(|it| Some(it.revision()) == revision);
                named.and_then(|it| index_of(it.value.dot)).into_iter().collect()
            }
            // Fragment GC reads the one manifest that it needs afterwards.
            (Request::GetStored(get), _) if get.about_only => Vec::new(),
            (request, _) => {
                let about_only = matches!(request, Request::Get(get) if get.about_only);
                let archived = self.positions.keys().filter_map(|dot| index_of(*dot));
                archived
                    .filter(|it| !about_only || versions[*it].contents.large.is_some())
                    .collect()
            }
        })
    }

    fn read_request(&self, version: ArchivedVersion) -> Request {
        let (bucket, key) = self.request.key().expect("it has read a key");
        Request::GetRange(GetRange {
            bucket: bucket.clone(),
            key: key.clone(),
            upload: version.dot.actor,
            part: version.id.part(&version.contents),
            offset: 0,
            length: version.contents.length,
            options: self.request.options().expect("a read has options").clone(),
            unverified: false,
        })
    }

    /// Puts the result of a read into the answer.
    fn fill(&mut self, version: ArchivedVersion, read: Response) -> Result<(), RequestError> {
        let about_only = matches!(self.request.bare(), Request::Get(get) if get.about_only);
        let is_copied = matches!(self.request, Request::GetState(GetState { stored: true, .. }));
        let value = value_at(&mut self.response, self.positions[&version.dot]);
        let value = value.expect("the answer has the version");
        match read {
            Response::Range(range) if version.contents.large.is_some() => {
                value.large = Some(decode(range.bytes).map_err(|_| RequestError::Damaged)?);
            }
            Response::Range(range) => value.value = range.bytes,
            Response::Error { error: RequestError::Damaged } if is_copied => {
                value.large = Some(lost_manifest(version));
            }
            other => return Err(error_of(other)),
        }
        if !about_only {
            value.left_out = None;
        }
        Ok(())
    }

    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.reads.send(turn, self.deadline_ns);
        if !self.reads.is_done() {
            return Progress::Waiting;
        }
        turn.answer(self.response.clone());
        Progress::Done
    }
}

/// Stands for lost contents. Clients identify a value by the hashes of parts with the usual pieces, so an unknown hash comes with others.
fn lost_manifest(version: ArchivedVersion) -> Manifest {
    let mut manifest = version.id.manifest(&version.contents);
    if version.contents.hash.is_none() {
        manifest.parts.iter_mut().for_each(|part| part.coding.piece_bytes /= 2);
    }
    manifest
}

fn index_of(versions: &[ArchivedVersion], dot: Dot) -> Option<usize> {
    versions.binary_search_by_key(&dot, |it| it.dot).ok()
}

/// Shows the larger old values of a state as large ones, and returns the indexes of the versions whose contents must be read.
fn plan_state(
    get: &GetState,
    state: &mut KeyState,
    versions: &[ArchivedVersion],
) -> Result<Vec<usize>, RequestError> {
    let mut wanted = Vec::new();
    let mut manifests = Vec::new();
    let mut bytes = 0;
    for (age, version) in state.versions.iter_mut().enumerate() {
        let value = &mut version.value;
        bytes += value.about.bytes() + value.value.len();
        bytes += value.large.as_ref().map_or(0, |manifest| manifest.record_bytes());
        let Some(index) = index_of(versions, value.dot) else { continue };
        let ArchivedVersion { id, contents, .. } = versions[index];
        if contents.large.is_some() {
            manifests.push(index);
        } else if contents.hash.is_some() && age > 0 {
            (value.large, value.left_out) = (Some(id.manifest(&contents)), None);
        } else {
            bytes += contents.length as usize;
            wanted.push(index);
        }
    }
    manifests
        .retain(|it| get.manifests_through.is_none_or(|last| versions[*it].dot.counter <= last));
    for (count, index) in manifests.into_iter().enumerate() {
        bytes += versions[index].contents.length as usize;
        // The first manifest is always included, so that paging ends.
        if bytes <= limits::STATE_BYTES || count == 0 {
            wanted.push(index);
        } else if get.manifests_through.is_some() {
            break;
        } else {
            let (size, limit) = (bytes as u64, limits::STATE_BYTES as u64);
            return Err(RequestError::TooLarge { what: LimitKind::Answer, size, limit });
        }
    }
    Ok(wanted)
}

fn fail(turn: &mut Turn<'_>, error: RequestError) -> Progress {
    turn.answer(Response::Error { error });
    Progress::Done
}

impl Machine for Load {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.wanted() {
            Ok(wanted) => {
                for index in wanted {
                    self.reads.push(index, self.read_request(self.versions[index]));
                }
                self.proceed(turn)
            }
            Err(error) => fail(turn, error),
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        self.reads.note_response();
        match self.fill(self.versions[index], response) {
            Ok(()) => self.proceed(turn),
            // The version was removed since the key was read.
            Err(RequestError::Replaced) => turn.restart(self.request.clone(), self.deadline_ns),
            Err(error) => fail(turn, error),
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    /// It writes nothing.
    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // Its sub-requests share its deadline, and answer by then.
        Progress::Waiting
    }
}
