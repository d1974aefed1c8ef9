//! Manual repair of a key with versioning: first its record, and then the archived contents of its versions.

use kvorum_protocol::message::{
    OwnerCause, Repair, RepairDone, RepairHolding, RepairTarget, RepairedOwner, RepairedValue,
    Request, RequestError, RequestOptions, Response,
};
use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{Dot, RecordKey};
use kvorum_store::{StoreEvent, StoreRequest};

use super::RequestQueue;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::kernel::registry::Kind;
use crate::engine::request::put::refusal_of;
use crate::engine::sync::repair::RepairKey;

#[derive(Clone)]
pub(crate) struct RepairHistory {
    key: RecordKey,
    /// The repair of the record, until it is started.
    first: Option<RepairKey>,
    options: RequestOptions,
    /// Its result, to which those of the contents are added.
    done: Option<RepairDone>,
    repairs: RequestQueue,
    /// The archived versions, by the indexes of their repairs.
    versions: Vec<Dot>,
    deadline_ns: u64,
}

impl RepairHistory {
    pub(crate) fn new(
        key: RecordKey,
        first: RepairKey,
        options: RequestOptions,
        deadline_ns: u64,
    ) -> RepairHistory {
        let repairs = RequestQueue::default();
        RepairHistory {
            key,
            first: Some(first),
            options,
            done: None,
            versions: Vec::new(),
            repairs,
            deadline_ns,
        }
    }

    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.repairs.send(turn, self.deadline_ns);
        match self.done.take_if(|_| self.repairs.is_done()) {
            Some(done) => end(turn, Response::Repair(done)),
            None => Progress::Waiting,
        }
    }
}

fn end(turn: &mut Turn<'_>, response: Response) -> Progress {
    turn.answer(response);
    Progress::Done
}

/// Adds the repair of archived contents to that of their key, which has the same owners. Lost ones are reported like a large value without
/// parts.
fn add(done: &mut RepairDone, dot: Dot, contents: &RepairDone) {
    let lacks_contents = |owner: &RepairedOwner| {
        matches!(owner.before, Some(RepairHolding::Nothing | RepairHolding::Damaged))
            && owner.cause.is_none_or(|cause| cause == OwnerCause::Damaged)
    };
    if contents.owners.iter().all(lacks_contents) {
        let lost = RepairedValue { dot, parts: 0, lacking: 1, unreadable: 1, silent: Vec::new() };
        done.large.get_or_insert_default().push(lost);
        return;
    }
    done.differing = done.differing.max(contents.differing);
    done.left = done.left.max(contents.left);
    for owner in &mut done.owners {
        if let Some(same) = contents.owners.iter().find(|it| it.node == owner.node) {
            owner.given = owner.given.max(same.given);
            owner.bytes += same.bytes;
            owner.cause = owner.cause.or(same.cause);
        }
    }
}

impl Machine for RepairHistory {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let first = self.first.take().expect("a machine starts once");
        turn.start(0, Kind::Background, Box::new(first));
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        let Response::Repair(repaired) = response else { return end(turn, response) };
        if let Some(done) = &mut self.done {
            self.repairs.note_response();
            add(done, self.versions[index], &repaired);
            return self.proceed(turn);
        }
        if repaired.owners.iter().any(|owner| owner.node == turn.me && owner.cause.is_some()) {
            return end(turn, Response::Repair(repaired));
        }
        self.done = Some(repaired);
        turn.store(StoreRequest::Read { token: turn.token, key: self.key.clone() });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let error = match event {
            StoreEvent::Read { result: Ok(set), .. } => {
                let versions = set.iter().flat_map(|set| set.versions());
                let archived = versions.filter(|(_, version)| version.archived.is_some());
                for entry @ (dot, _) in archived {
                    let Some(key) = ArchiveId::of(entry).key(&self.key.key) else { continue };
                    let target = RepairTarget::Key { bucket: self.key.bucket.archive(), key };
                    let options = self.options.clone();
                    self.repairs
                        .push(self.versions.len(), Request::Repair(Repair { target, options }));
                    self.versions.push(*dot);
                }
                return self.proceed(turn);
            }
            StoreEvent::Read { .. } => RequestError::Damaged,
            StoreEvent::Refused { reason, .. } => refusal_of(reason),
            _ => RequestError::Stopping,
        };
        end(turn, Response::Error { error })
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    /// It writes nothing itself.
    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // Its sub-requests share its deadline, and answer by then.
        Progress::Waiting
    }
}
