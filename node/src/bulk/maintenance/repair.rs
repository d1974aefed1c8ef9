//! Manual repair of a key: first its record, then its large values.
//!
//! 1. The engine repairs the record and reads it.
//! 2. Every member checks which fragment files of the values it has.
//! 3. Every member is told to maintain these values next. The reply reports what was missing before that.
//!
//! Maintenance rounds do the same automatically, only later. A manual repair does not trust the in-memory fragment lists, so it checks the
//! files.

use std::collections::BTreeSet;

use kvorum_protocol::message::{
    Get, GetValue, Repair, RepairDone, RepairedValue, Request, RequestOptions, Response,
};
use kvorum_protocol::{Coding, Dot, Manifest, Part, PartId, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::message::{BulkMessage, HeldPart, UploadName};
use crate::bulk::task::{Progress, Task, Turn};

enum Phase {
    Repairing,
    Reading(RepairDone),
    Asking(RepairDone),
}

/// The fragments found for one large value.
struct Found {
    dot: Dot,
    manifest: Manifest,
    fragments: BTreeSet<(PartId, u8)>,
    /// Members that have not replied.
    silent: BTreeSet<NodeId>,
}

pub(crate) struct RepairValues {
    repair: Repair,
    key: RecordKey,
    phase: Phase,
    deadline_ns: u64,
    values: Vec<Found>,
    /// Members that can be reached.
    asked: Vec<NodeId>,
}

impl RepairValues {
    pub(crate) fn new(key: RecordKey, repair: Repair) -> RepairValues {
        let (phase, values, asked) = (Phase::Repairing, Vec::new(), Vec::new());
        RepairValues { repair, key, phase, deadline_ns: 0, values, asked }
    }

    /// Half of the time that is left, in milliseconds: each step leaves some to the next.
    fn half_ms(&self, turn: &Turn<'_>) -> u32 {
        let left_ns = self.deadline_ns.saturating_sub(turn.now.mono_ns);
        u32::try_from(left_ns / NS_PER_MS / 2).unwrap_or(u32::MAX).max(1)
    }

    /// Sends a request about each value to each reachable member. Requests about one value have consecutive numbers.
    fn ask(&self, turn: &mut Turn<'_>, question: impl Fn(UploadName) -> BulkMessage) {
        let upload =
            |value: &Found| UploadName { key: self.key.key_hash(), upload: value.dot.actor };
        let uploads = self.values.iter().map(upload);
        let questions =
            uploads.flat_map(|upload| self.asked.iter().map(move |node| (upload, *node)));
        for (number, (upload, node)) in (0..).zip(questions) {
            turn.ask(node, number, question(upload));
        }
    }

    /// Asks all members about the large values of the repaired record.
    fn look(&mut self, turn: &mut Turn<'_>, done: RepairDone, values: Vec<GetValue>) -> Progress {
        let members: BTreeSet<NodeId> = turn.view.members.iter().map(|member| member.id).collect();
        let found = |value: GetValue| {
            let (dot, fragments, silent) = (value.dot, BTreeSet::new(), members.clone());
            value.large.map(|manifest| Found { dot, manifest, fragments, silent })
        };
        self.values = values.into_iter().filter_map(found).collect();
        (self.phase, self.asked) = (Phase::Asking(done), turn.reachable());
        *turn.alarm_ns = turn.now.after_ms(self.half_ms(turn).into());
        self.ask(turn, BulkMessage::Describe);
        self.conclude(turn)
    }

    /// Once all members have replied, schedules maintenance and reports the missing fragments.
    fn conclude(&mut self, turn: &mut Turn<'_>) -> Progress {
        match &mut self.phase {
            Phase::Asking(done) if turn.open.is_empty() => {
                done.large = Some(self.values.iter().map(Found::told).collect());
                let done = done.clone();
                for (value, told) in self.values.iter().zip(done.large.iter().flatten()) {
                    let upload = UploadName { key: self.key.key_hash(), upload: value.dot.actor };
                    if told.lacking > 0 {
                        turn.doubt(upload, Some(&self.key).filter(|_| told.unreadable > 0));
                    }
                }
                // Replies are not awaited: a node that misses this does the work in its next round.
                self.ask(turn, BulkMessage::Tend);
                turn.answer(Response::Repair(done))
            }
            _ => Progress::Waiting,
        }
    }
}

impl Found {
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
            (Phase::Repairing, Response::Repair(done)) => {
                self.phase = Phase::Reading(done);
                let RecordKey { bucket, key, .. } = self.key.clone();
                let options = RequestOptions {
                    deadline_ms: self.half_ms(turn),
                    strict: true,
                    ..RequestOptions::new(self.repair.options.operation)
                };
                turn.to_engine = Some(Request::Get(Get::new(bucket, key, options)));
                Progress::Waiting
            }
            (Phase::Reading(done), Response::Get(read)) => self.look(turn, done, read.values),
            // A CRDT is never a large value.
            (Phase::Reading(done), Response::Merged(_)) => self.look(turn, done, Vec::new()),
            // The read failed, so the values are unknown.
            (Phase::Reading(done) | Phase::Asking(done), _) => turn.answer(Response::Repair(done)),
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
        if let BulkMessage::Described { parts, .. } = answer
            && let Some(value) = self.values.get_mut(number as usize / self.asked.len())
        {
            let fragments =
                |part: HeldPart| part.fragments.into_iter().map(move |index| (part.id, index));
            value.fragments.extend(parts.into_iter().flat_map(fragments));
            value.silent.remove(&from);
        }
        self.conclude(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            Phase::Asking(_) => drop(turn.give_up()),
            // The engine answers by its own deadline.
            _ => turn.wait_long(),
        }
        self.conclude(turn)
    }
}
