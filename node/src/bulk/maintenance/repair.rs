//! Manual repair of a key: first its record, then its large values.
//!
//! 1. The engine repairs the record and reads it. Siblings and older versions are values too.
//! 2. Every member checks which fragment files of the values it has. If a value seems lost, the record and the files are read again until
//!    the result repeats, because the value may have been replaced meanwhile, or its fragments may be migrating.
//! 3. Every member is told to maintain these values next. The reply reports what was missing before that.
//!
//! Maintenance rounds do the same automatically, only later. A manual repair does not trust the in-memory fragment lists, so it checks the
//! files.

use std::collections::BTreeSet;

use kvorum_protocol::message::{
    GetValue, GetVersions, Repair, RepairDone, RepairedOwner, RepairedValue, Request,
    RequestOptions, Response,
};
use kvorum_protocol::{Coding, Dot, Manifest, Part, PartId, RecordKey, Versioning};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::message::{BulkMessage, HeldPart, UploadName};
use crate::bulk::task::{Progress, Task, Turn};
use crate::limits;

/// A key may have a thousand versions, and a holder refuses requests while its queue of disk jobs is full.
const VALUES_AT_ONCE: usize = limits::FRAGMENT_JOBS / 8;

enum Phase {
    Repairing,
    Reading(RepairDone),
    /// Reads an archived manifest. These values follow.
    Loading(RepairDone, Vec<GetValue>),
    Asking(RepairDone),
}

/// The fragments found for one large value.
#[derive(PartialEq, Eq)]
struct ValueFragments {
    dot: Dot,
    manifest: Manifest,
    fragments: BTreeSet<(PartId, u8)>,
    /// Members that have not replied, or could not read their fragments.
    silent: BTreeSet<NodeId>,
}

pub(crate) struct RepairValues {
    repair: Repair,
    key: RecordKey,
    phase: Phase,
    deadline_ns: u64,
    values: Vec<ValueFragments>,
    /// The number of values that the members were asked about so far.
    surveyed: usize,
    /// The number of requests in earlier surveys. A late reply to one of them must not count.
    earlier_requests: u32,
    /// The previous survey, if it found a value lost.
    previous: Vec<ValueFragments>,
    /// Members that can be reached.
    asked: Vec<NodeId>,
}

impl RepairValues {
    pub(crate) fn new(key: RecordKey, repair: Repair) -> RepairValues {
        RepairValues {
            repair,
            key,
            phase: Phase::Repairing,
            deadline_ns: 0,
            values: Vec::new(),
            surveyed: 0,
            earlier_requests: 0,
            previous: Vec::new(),
            asked: Vec::new(),
        }
    }

    /// Half of the time that is left, in milliseconds: each step leaves some to the next.
    fn half_ms(&self, turn: &Turn<'_>) -> u32 {
        let left_ns = self.deadline_ns.saturating_sub(turn.now.mono_ns);
        u32::try_from(left_ns / NS_PER_MS / 2).unwrap_or(u32::MAX).max(1)
    }

    fn name(&self, value: &ValueFragments) -> UploadName {
        UploadName { key: self.key.key_hash(), upload: value.dot.actor }
    }

    fn read(&mut self, turn: &mut Turn<'_>, done: RepairDone) -> Progress {
        let options = RequestOptions {
            r: self.raised_read_quorum(turn, &done),
            deadline_ms: self.half_ms(turn),
            ..RequestOptions::new(self.repair.options.operation)
        };
        self.phase = Phase::Reading(done);
        turn.read_values(&self.key, options);
        Progress::Waiting
    }

    /// A read quorum that includes an owner with the repaired record, if the bucket's own may not. Otherwise the owners that have refused
    /// the repair could answer alone, and hide a value. If no owner has the record, the quorum exceeds N and the read fails.
    fn raised_read_quorum(&self, turn: &Turn<'_>, done: &RepairDone) -> Option<u8> {
        let RecordKey { bucket, key, .. } = &self.key;
        if turn.view.is_consensus(bucket) {
            // Its reads are linearizable.
            return None;
        }
        let may_be_behind =
            |owner: &&RepairedOwner| owner.cause.is_some() && owner.before != done.after;
        let needed = done.owners.iter().filter(may_be_behind).count() + 1;
        let majority = turn.view.place(bucket, key).ok()?.n() / 2 + 1;
        let usual = turn.view.bucket(bucket).ok()?.r.map_or(majority, usize::from);
        (needed > usual).then_some(needed as u8)
    }

    /// Asks each reachable member about the next few values. Requests about one value have consecutive numbers.
    fn survey_next(&mut self, turn: &mut Turn<'_>) {
        let end = self.values.len().min(self.surveyed + VALUES_AT_ONCE);
        let mut number = self.earlier_requests + (self.surveyed * self.asked.len()) as u32;
        for value in &self.values[self.surveyed..end] {
            for node in &self.asked {
                turn.ask(*node, number, BulkMessage::Describe(self.name(value)));
                number += 1;
            }
        }
        self.surveyed = end;
    }

    /// Takes the manifests of these values. Those that are left out are read one after the other, because they may be archived.
    fn load(
        &mut self,
        turn: &mut Turn<'_>,
        done: RepairDone,
        mut values: Vec<GetValue>,
    ) -> Progress {
        let members: BTreeSet<NodeId> = turn.view.members.iter().map(|member| member.id).collect();
        let has_history =
            turn.view.bucket(&self.key.bucket).is_ok_and(|it| it.versioning() != Versioning::Off);
        while let Some(value) = values.pop() {
            if let Some(manifest) = value.large {
                let (fragments, silent) = (BTreeSet::new(), members.clone());
                self.values.push(ValueFragments { dot: value.dot, manifest, fragments, silent });
            } else if has_history && value.size() > 0 {
                let RecordKey { bucket, key, .. } = self.key.clone();
                let options = RequestOptions {
                    deadline_ms: self.half_ms(turn),
                    ..RequestOptions::new(self.repair.options.operation)
                };
                let revision = Some(value.dot.counter);
                turn.to_engine =
                    Some(Request::GetVersions(GetVersions { bucket, key, revision, options }));
                self.phase = Phase::Loading(done, values);
                return Progress::Waiting;
            }
        }
        self.values.sort_unstable_by_key(|value| value.dot);
        self.look(turn, done)
    }

    /// Asks all members about the large values of the repaired record.
    fn look(&mut self, turn: &mut Turn<'_>, done: RepairDone) -> Progress {
        (self.phase, self.asked) = (Phase::Asking(done), turn.reachable());
        *turn.alarm_ns = turn.now.after_ms(self.half_ms(turn).into());
        self.surveyed = 0;
        self.conclude(turn)
    }

    /// Once all members have replied about all values, schedules maintenance and reports the missing fragments.
    fn conclude(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Asking(done) = &self.phase else { return Progress::Waiting };
        if !turn.open.is_empty() {
            return Progress::Waiting;
        }
        if self.surveyed < self.values.len() {
            self.survey_next(turn);
            return Progress::Waiting;
        }
        let mut done = done.clone();
        let reports: Vec<RepairedValue> = self.values.iter().map(ValueFragments::told).collect();
        self.earlier_requests += (self.values.len() * self.asked.len()) as u32;
        let seems_lost = reports.iter().any(RepairedValue::is_lost);
        if seems_lost && self.previous != self.values {
            self.previous = std::mem::take(&mut self.values);
            return self.read(turn, done);
        }
        let mut values: Vec<_> = self.values.iter().zip(&reports).collect();
        // A member queues only a limited number of requested visits, so the incomplete values go first.
        values.sort_by_key(|(_, report)| report.lacking == 0);
        let mut number = self.earlier_requests;
        for (value, report) in values {
            if report.lacking > 0 {
                turn.doubt(self.name(value), (report.unreadable > 0).then_some(&self.key));
            }
            // Replies are not awaited: a node that misses this does the work in its next round.
            for node in &self.asked {
                turn.ask(*node, number, BulkMessage::Tend(self.name(value)));
                number += 1;
            }
        }
        // The engine has reported the archived versions that are lost.
        done.large.get_or_insert_default().extend(reports);
        turn.answer(Response::Repair(done))
    }
}

impl ValueFragments {
    fn told(&self) -> RepairedValue {
        let parts = &self.manifest.parts;
        let fewer_than = |needed: fn(&Coding) -> usize| {
            let found =
                |part: &Part| self.fragments.range((part.id, 0)..=(part.id, u8::MAX)).count();
            parts.iter().filter(|part| found(part) < needed(&part.coding)).count() as u32
        };
        RepairedValue {
            dot: self.dot,
            parts: parts.len() as u32,
            lacking: fewer_than(Coding::fragments),
            unreadable: fewer_than(|coding| coding.data.into()),
            silent: self.silent.iter().copied().collect(),
        }
    }
}

impl Task for RepairValues {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.deadline_ns = *turn.alarm_ns;
        let mut repair = self.repair.clone();
        repair.options.deadline_ms = self.half_ms(turn);
        turn.to_engine = Some(Request::Repair(repair));
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        match (std::mem::replace(&mut self.phase, Phase::Repairing), response) {
            (Phase::Repairing, Response::Repair(done)) => self.read(turn, done),
            (Phase::Reading(done), Response::Get(read) | Response::Stored(read)) => {
                self.load(turn, done, read.values)
            }
            (Phase::Loading(done, mut values), Response::Versions(read)) => {
                let mut versions = read.versions.into_iter();
                if let Some(loaded) = versions.find(|version| version.value.large.is_some()) {
                    values.push(loaded.value);
                }
                self.load(turn, done, values)
            }
            // A CRDT is never a large value.
            (Phase::Reading(done), Response::Merged(_)) => self.look(turn, done),
            // The read failed, so the values are unknown.
            (Phase::Reading(done) | Phase::Loading(done, _) | Phase::Asking(done), _) => {
                turn.answer(Response::Repair(done))
            }
            (Phase::Repairing, refused) => turn.answer(refused),
        }
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        number: u32,
        answer: BulkMessage,
    ) -> Progress {
        if let BulkMessage::Described { parts, has_unreadable, .. } = answer
            && let Some(value) =
                self.values.get_mut((number - self.earlier_requests) as usize / self.asked.len())
        {
            let fragments =
                |part: HeldPart| part.fragments.into_iter().map(move |index| (part.id, index));
            // A read error may pass, so it must not lead to the advice to delete the value. Nor may the fragment count as stored.
            if !has_unreadable {
                value.fragments.extend(parts.into_iter().flat_map(fragments));
                value.silent.remove(&from);
            }
        }
        self.conclude(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            Phase::Asking(_) => {
                turn.give_up();
                self.surveyed = self.values.len();
            }
            // The engine answers by its own deadline.
            _ => turn.wait_long(),
        }
        self.conclude(turn)
    }
}
