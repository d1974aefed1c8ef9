//! The clients of a `consensus` bucket: their conditions, and the histories that the linearizability checker reads.

use std::collections::BTreeMap;

use kvorum_node::engine::{Input, UploadQuery};
use kvorum_node::limits::UPLOAD_LOOKUP_MS;
use kvorum_protocol::message::{
    BeginUpload, EditVersion, FinishUpload, GetDone, GetOutcome, GetVersions, ListDone, PutOutcome,
    Request, RequestError, Response,
};
use kvorum_protocol::{Coding, ContentHash, Dot, Part, PartId, Replaces, VersionEdit};
use kvorum_ring::PartitionId;

use crate::checkers::p13_integrity;
use crate::checkers::p26_linearizability::{self, Answer, Call, Write};
use crate::checkers::versions::Versions;
use crate::history::Outcome;
use crate::oracle::WriteId;
use crate::plan::{ContextChoice, Operation, OperationKind, Rule};
use crate::world::{Attempt, World};

/// The manifest of every upload in a plan without fragments. The engine does not look at them.
const PART: Part = Part {
    id: PartId(1),
    partition: PartitionId(0),
    coding: Coding { data: 1, parity: 2, piece_bytes: 8 },
    length: 8,
    hash: ContentHash([0; 16]),
};

/// What the clients have asked and learned.
#[derive(Debug, Default)]
pub(crate) struct Registers {
    writes: BTreeMap<WriteId, Write>,
    answers: BTreeMap<WriteId, Answer>,
    /// For each key, the revisions that clients were told, the latest last.
    told: BTreeMap<u16, Vec<u64>>,
    /// For each operation, the highest revision of its key that any client knew when it began.
    pub(crate) known: BTreeMap<WriteId, u64>,
    /// The uploads that were begun, each with its key.
    pub(crate) uploads: BTreeMap<WriteId, (u16, Dot)>,
    /// The stored parts of the uploads, in a plan with fragments.
    pub(crate) parts: BTreeMap<WriteId, Vec<Part>>,
    /// The deadline of the latest lookup of an upload.
    pub(crate) lookup_deadline_ns: u64,
    /// For each operation: when it began, and the oldest epoch in which it could still find a majority.
    pub(crate) began: BTreeMap<WriteId, (i64, u64)>,
    /// For each key, the listings that covered it, and whether they included it.
    listings: BTreeMap<u16, Vec<(Call, bool)>>,
    versions: BTreeMap<u16, Versions>,
    /// The deletes that remove a version instead, each with its revision.
    removals: BTreeMap<WriteId, u64>,
    /// For each key, the acknowledged write with the highest revision.
    newest_writes: BTreeMap<u16, (u64, WriteId)>,
    /// The puts that add their version beneath the newest one.
    insertions: BTreeMap<WriteId, Insertion>,
}

/// A put beneath the value of an acknowledged put. To readers, it is a conditional put of that same value.
#[derive(Clone, Copy, Debug)]
struct Insertion {
    /// The earlier put, and its revision.
    newest: WriteId,
    beneath: u64,
}

impl Registers {
    /// Whether a client was told any revision of the key.
    pub(crate) fn was_written(&self, key: u16) -> bool {
        self.told.get(&key).is_some_and(|told| told.iter().any(|revision| *revision > 0))
    }

    /// The revision of an acknowledged write.
    pub(crate) fn revision_of(&self, write: WriteId) -> Option<u64> {
        let Answer::Applied(revision) = self.answers.get(&write)? else { return None };
        Some(*revision)
    }

    /// Whether a put adds its version beneath the newest one.
    pub(crate) fn is_insertion(&self, write: WriteId) -> bool {
        self.insertions.contains_key(&write)
    }

    /// Makes a put an insertion, if the key's newest known version is the value of a plain put. Returns that value's revision.
    fn begin_insertion(&mut self, id: WriteId, key: u16) -> Option<u64> {
        let (beneath, newest) = *self.newest_writes.get(&key)?;
        let write = self.writes[&newest];
        let is_plain_put = !write.deletes && !write.expires && !self.is_insertion(newest);
        if !is_plain_put || !self.versions.entry(key).or_default().begin_move(beneath) {
            return None;
        }
        self.insertions.insert(id, Insertion { newest, beneath });
        Some(beneath)
    }

    /// Records the versions of an acknowledged write, after which the key's newest version has this revision.
    fn note_applied(&mut self, id: WriteId, key: u16, revision: u64, now: i64) {
        let newest = self.newest_writes.entry(key).or_default();
        *newest = (revision, id).max(*newest);
        let versions = self.versions.entry(key).or_default();
        if !self.writes[&id].expires {
            versions.add(revision, now);
        }
        if let Some(insertion) = self.insertions.get(&id) {
            versions.add(revision - 1, now);
            versions.remove(insertion.beneath, now);
        }
    }

    /// What an answer says about the key's current value. An insertion moves that value to the revision after its own.
    fn of_current_value(&self, id: WriteId, answer: Answer) -> Answer {
        match answer {
            Answer::Applied(revision) if self.is_insertion(id) => Answer::Applied(revision + 1),
            Answer::Read(revision, write) => {
                let mut insertions = self.insertions.iter();
                let mover = insertions.find(|(_, it)| it.newest == write && it.beneath < revision);
                Answer::Read(revision, mover.map_or(write, |(id, _)| *id))
            }
            answer => answer,
        }
    }
}

/// The answer or the error for each key of a request.
pub(crate) fn answers(response: &Response) -> Vec<Result<Answer, &RequestError>> {
    // A damaged value is attributed to operation 0, which does not exist.
    let read = |done: &GetDone| match &done.values[..] {
        [] => Answer::Saw(0),
        [one] if one.large.is_some() => {
            Answer::Read(done.revision(), (one.dot.actor.0 >> 32) as WriteId)
        }
        [one] => Answer::Read(done.revision(), p13_integrity::check(&one.value).unwrap_or(0)),
        _ => Answer::Read(done.revision(), 0),
    };
    let failed = |error| match error {
        &RequestError::ConditionFailed { revision } => Ok(Answer::Saw(revision)),
        RequestError::InvalidArgument { .. } if error.settles_retry() => Ok(Answer::Saw(0)),
        _ => Err(error),
    };
    match response.bare() {
        Response::Put(done) => vec![Ok(Answer::Applied(done.revision()))],
        Response::Get(done) => vec![Ok(read(done))],
        Response::Versions(done) => {
            let current = done.versions.first().filter(|it| !it.is_marker);
            vec![Ok(Answer::Saw(current.map_or(0, |it| it.revision())))]
        }
        Response::Error { error } => vec![failed(error)],
        Response::BatchPut(batch) => Vec::from_iter(batch.outcomes.iter().map(|it| match it {
            PutOutcome::Done(done) => Ok(Answer::Applied(done.revision())),
            PutOutcome::Failed { error } => failed(error),
        })),
        Response::BatchGet(batch) => Vec::from_iter(batch.outcomes.iter().map(|it| match it {
            GetOutcome::Done(done) => Ok(read(done)),
            GetOutcome::Failed { error } => failed(error),
            GetOutcome::Merged(_) => Ok(Answer::Read(0, 0)),
        })),
        _ => Vec::new(),
    }
}

impl World {
    /// Chooses the condition of an operation that begins now.
    pub(super) fn begin_calls(&mut self, operation: &Operation) {
        let epochs = operation.keys().iter().map(|key| self.oldest_serving_epoch(*key));
        let epoch = epochs.min().unwrap_or(0);
        self.registers.began.insert(operation.id, (self.schedule.now_ns() as i64, epoch));
        for (key, id) in operation.keys().iter().zip(operation.id..) {
            let known = self.registers.told.get(key).and_then(|told| told.iter().max());
            self.registers.known.insert(id, known.copied().unwrap_or(0));
            if self.plan.large.is_none() {
                self.look_up_uploads(operation.node, *key);
            }
        }
        let (replaces, deletes, expires) = match operation.kind {
            OperationKind::Put { replaces, ttl_ms, .. } => (replaces, false, ttl_ms.is_some()),
            OperationKind::Upload { replaces, .. } => (replaces, false, false),
            OperationKind::Delete { replaces, .. } => (replaces, true, false),
            OperationKind::BatchPut { .. } => (ContextChoice::Latest, false, false),
            _ => return,
        };
        for (key, id) in operation.keys().iter().zip(operation.id..) {
            let marks = deletes && self.plan.versioning;
            if marks
                && id.is_multiple_of(2)
                && let Some(revision) =
                    self.registers.versions.entry(*key).or_default().begin_removal()
            {
                self.registers.removals.insert(id, revision);
                continue;
            }
            if self.plan.old_versions
                && matches!(
                    operation.kind,
                    OperationKind::Put { .. } | OperationKind::Upload { .. }
                )
                && !expires
                && id.is_multiple_of(2)
                && let Some(beneath) = self.registers.begin_insertion(id, *key)
            {
                let write = Write { condition: Some(beneath), ..Write::default() };
                self.registers.writes.insert(id, write);
                continue;
            }
            let told = self.registers.told.entry(*key).or_insert_with(|| vec![0]);
            let condition = match replaces {
                ContextChoice::Nothing => (!deletes).then_some(0),
                ContextChoice::Held => told.last().copied(),
                ContextChoice::Stale => Some(told[id as usize % told.len()]),
                _ => None,
            };
            let expires = expires && self.plan.lifelike.is_none();
            self.registers.writes.insert(id, Write { deletes, condition, expires, marks });
        }
    }

    /// Has a node look up the key's latest uploads, as a holder of their fragments would.
    fn look_up_uploads(&mut self, node: u16, key: u16) {
        let uploads = self.registers.uploads.iter().rev().filter(|(_, (of, _))| *of == key);
        let uploads = uploads.filter(|_| self.nodes[usize::from(node)].is_awake()).take(3);
        for (number, upload) in Vec::from_iter(uploads.map(|(id, it)| ((*id).into(), it.1.actor))) {
            let key = self.record_of(self.keys[usize::from(key)].clone());
            self.registers.lookup_deadline_ns =
                self.schedule.now_ns() + u64::from(UPLOAD_LOOKUP_MS) * 1_000_000;
            self.feed(
                node,
                Input::LookUpUpload(UploadQuery {
                    number,
                    key,
                    upload,
                    thoroughly: false,
                    needs_majority: false,
                    work: None,
                }),
            );
        }
    }

    /// Adds the condition and the operation's time to a request.
    pub(super) fn with_condition(&self, operation: &Operation, mut request: Request) -> Request {
        let Some(row) = self.history.row(operation.id) else { return request };
        let time_us = row.earliest_ms * 1_000 + row.invoked_ns / 1_000 % 1_000;
        if let Some(options) = request.options_mut() {
            (options.operation, options.r, options.w) = (options.operation.at(time_us), None, None);
        }
        let condition = self.registers.writes.get(&operation.id).and_then(|write| write.condition);
        let replaces = match condition {
            Some(beneath) if self.registers.is_insertion(operation.id) => {
                Replaces::OldVersion { is_null: false, is_marker: false, beneath }
            }
            Some(revision) => Replaces::Revision { revision },
            None => Replaces::Latest,
        };
        match &mut request {
            Request::Put(put) if operation.is_large() => {
                let (bucket, key, mut options) =
                    (put.bucket.clone(), put.key.clone(), put.options.clone());
                let Some((_, begun)) = self.registers.uploads.get(&operation.id) else {
                    options.operation.0 |= 1 << 64;
                    return Request::BeginUpload(BeginUpload {
                        bucket,
                        key,
                        options,
                        ttl_ms: None,
                    });
                };
                return Request::FinishUpload(FinishUpload {
                    bucket,
                    key,
                    upload: begun.actor,
                    parts: self.registers.parts.get(&operation.id).cloned().unwrap_or(vec![PART]),
                    replaces,
                    options,
                    expires_at_ms: None,
                    ttl_ms: None,
                    about: put.about.clone(),
                });
            }
            Request::Get(get) if self.plan.versioning && operation.id.is_multiple_of(2) => {
                let (bucket, key, options) =
                    (get.bucket.clone(), get.key.clone(), get.options.clone());
                return Request::GetVersions(GetVersions { bucket, key, revision: None, options });
            }
            Request::Delete(delete) if self.registers.removals.contains_key(&operation.id) => {
                let (bucket, key, options) =
                    (delete.bucket.clone(), delete.key.clone(), delete.options.clone());
                let (revision, edit) =
                    (self.registers.removals[&operation.id], VersionEdit::Remove);
                return Request::EditVersion(EditVersion {
                    bucket,
                    key,
                    revision,
                    edit,
                    condition: None,
                    options,
                });
            }
            Request::Put(put) => put.replaces = replaces,
            Request::Delete(delete) => delete.replaces = replaces,
            Request::BatchPut(batch) => {
                batch.items.iter_mut().for_each(|it| it.operation = it.operation.at(time_us))
            }
            _ => {}
        }
        request
    }

    /// Handles a success of any awaited attempt, or an error of the latest one.
    pub(crate) fn end_calls(&mut self, attempt: Attempt, response: &Response) {
        let running = &mut self.running[attempt.slot as usize];
        let operation = running.operation.clone();
        match response {
            Response::Error { error } if !error.settles_retry() => {
                running.uncertain |= !error.of_attempt().is_not_applied();
                let pause_ns = self.backoff_ns(attempt);
                return self.retry_or_end(attempt.slot, pause_ns);
            }
            Response::Put(done)
                if operation.is_large() && !self.registers.uploads.contains_key(&operation.id) =>
            {
                return self.continue_upload(attempt.slot, done.dot);
            }
            Response::Versions(done) => {
                let (key, read) = (
                    operation.keys()[0],
                    Vec::from_iter(done.versions.iter().map(|it| it.revision())),
                );
                let versions = self.registers.versions.entry(key).or_default();
                let checked = versions.check(&read, self.registers.began[&operation.id].0);
                self.report(checked, None, Some(key));
            }
            Response::List(done) => self.note_listing(&operation, done),
            _ => {}
        }
        let is_uncertain = self.running[attempt.slot as usize].uncertain;
        for ((result, key), id) in
            answers(response).into_iter().zip(operation.keys()).zip(operation.id..)
        {
            let now = self.schedule.now_ns() as i64;
            match result {
                Ok(_) if self.registers.removals.contains_key(&id) => {
                    let versions = self.registers.versions.entry(*key).or_default();
                    versions.remove(self.registers.removals[&id], now)
                }
                Err(error) if is_uncertain || !error.of_attempt().is_not_applied() => {
                    self.end_row(id, Outcome::Indeterminate)
                }
                Err(_) => self.end_row(id, Outcome::Failed),
                Ok(answer) => {
                    let answer = self.registers.of_current_value(id, answer);
                    if let Answer::Applied(revision) = answer {
                        self.registers.note_applied(id, *key, revision, now);
                    }
                    if let Answer::Applied(it) | Answer::Saw(it) | Answer::Read(it, _) = answer {
                        self.registers.told.entry(*key).or_default().push(it);
                    }
                    // A failed condition is a successful read.
                    if let (Answer::Saw(_), Some(row)) = (answer, self.history.row_mut(id)) {
                        row.write = false;
                    }
                    self.log(None, Some(*key), || format!("operation {id} gets {answer:?}"));
                    self.registers.answers.insert(id, answer);
                }
            }
        }
        self.end(attempt.slot, Outcome::Ok);
        if let (Response::Get(done), Some(_)) = (response, self.plan.large) {
            self.begin_ranges(operation, done);
        }
    }

    /// Continues an operation whose upload has begun: stores its parts if the plan has fragments, and finishes it.
    fn continue_upload(&mut self, slot: u32, begun: Dot) {
        let running = &mut self.running[slot as usize];
        let operation = running.operation.clone();
        self.registers.uploads.insert(operation.id, (operation.keys()[0], begun));
        if self.schedule.now_ns() >= running.deadline_ns {
            return self.end(slot, Outcome::Failed);
        }
        (running.attempt, running.overtaken, running.arrived_ns) =
            (running.attempt + 1, Vec::new(), None);
        match self.plan.large {
            Some(_) => self.begin_parts(slot, operation, begun),
            None => self.send_attempt(slot, 0),
        }
    }

    fn note_listing(&mut self, operation: &Operation, done: &ListDone) {
        let OperationKind::List { after, rolls_up, .. } = operation.kind else { return };
        let (began, ended) = (self.registers.began[&operation.id].0, self.schedule.now_ns() as i64);
        let call = Call { id: operation.id, began, ended, write: None, answer: Answer::Listed };
        for (key, number) in self.keys.iter().zip(0..) {
            let is_listed = done.items.iter().any(|item| item.key == *key);
            let is_in_page = after.is_none_or(|after| self.keys[usize::from(after)] < *key)
                && done.next.as_ref().is_none_or(|next| key <= next);
            // A partial listing includes undecided keys of the partitions that it names.
            if !done.uncovered.contains(&self.partition_of(number).1)
                && (is_listed || is_in_page && !rolls_up)
            {
                self.registers.listings.entry(number).or_default().push((call, is_listed));
            }
        }
    }

    /// Checks the history of every key, at the end of a run.
    pub(crate) fn check_registers(&mut self) {
        if self.plan.rule != Rule::Consensus || self.violation.is_some() {
            return;
        }
        let mut histories = vec![Vec::new(); self.keys.len()];
        for row in self.history.rows() {
            let (id, began, ended) = (row.operation, row.invoked_ns as i64, row.ended_ns as i64);
            let write = self.registers.writes.get(&id).copied();
            let unknown = write.filter(|_| row.outcome != Outcome::Failed).map(|_| Answer::Unknown);
            let answer = self.registers.answers.get(&id).copied().or(unknown);
            histories[usize::from(row.key)].extend(answer.map(|answer| Call {
                id,
                began,
                ended,
                write,
                answer,
            }));
        }
        for (mut calls, key) in histories.into_iter().zip(0..) {
            for (call, is_listed) in self.registers.listings.remove(&key).unwrap_or_default() {
                match is_listed {
                    true => calls.push(call),
                    false => self.report(
                        p26_linearizability::check_unlisted(&calls, (call.began, call.ended)),
                        None,
                        Some(key),
                    ),
                }
            }
            self.report(p26_linearizability::check(&calls), None, Some(key));
        }
    }
}
