//! Finds the parts of an upload: for a client that resumes it, and to verify it before it finishes.
//!
//! Resuming starts a new upload and links the old one's parts into it. Each upload therefore has one client, whose retries of the finish
//! are identical. Two finishes with different values would share one dot.
//!
//! A value becomes visible only when each part has the minimum tolerance (`tolerance.rs`). A fragment counts only if it is known to be
//! durable for this upload: its holder reports it now, or does not reply while another holder has its confirmation. A migrating fragment
//! can be missed at both of its holders, so a finish is refused only after two identical surveys.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{
    FinishUpload, OwnerCause, OwnerFailure, Request, RequestError, Response, UploadedPart,
    UploadedParts,
};
use kvorum_protocol::{Actor, Part, PartId, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::maintenance::targets::Move;
use crate::bulk::message::{BulkMessage, HeldPart, UploadName};
use crate::bulk::placement::row;
use crate::bulk::task::{Outcome, Progress, Task, Turn};
use crate::bulk::tolerance::{Policy, holdings, left};
use crate::engine::planted::Planted;

/// The operation to perform on the parts.
#[expect(clippy::large_enum_variant, reason = "each task has one")]
pub(crate) enum Wanted {
    /// Link another upload's parts into this one, then continue as [`Wanted::Durable`].
    Take(UploadName),
    /// List the parts that are durable enough to finish the upload.
    Durable,
    /// List the readable parts: they take space, and may be worth resuming.
    Readable,
    /// Finish the upload, if all parts in the request are durable.
    Finish(FinishUpload),
}

/// The holders' reports about one part.
#[derive(PartialEq, Eq)]
struct Reported {
    part: Part,
    /// Fragments that their holders have reported.
    found: BTreeSet<Move>,
    /// Fragments that some holder knows to have been sealed.
    confirmed: BTreeSet<Move>,
}

/// Reports by part number and part id.
type PartReports = BTreeMap<(u32, PartId), Reported>;

pub(crate) struct FindParts {
    key: RecordKey,
    upload: UploadName,
    wanted: Wanted,
    deadline_ns: u64,
    parts: PartReports,
    /// The nodes that have replied in the current survey.
    heard: BTreeSet<NodeId>,
    /// The result of the previous survey.
    earlier: Option<PartReports>,
    /// The parts that passed `is_good` in any survey.
    good: BTreeMap<(u32, PartId), Part>,
    /// The parts found at full redundancy in any survey.
    full: BTreeSet<PartId>,
}

impl FindParts {
    pub(crate) fn new(key: RecordKey, upload: Actor, wanted: Wanted) -> FindParts {
        FindParts {
            upload: UploadName { key: key.key_hash(), upload },
            key,
            wanted,
            deadline_ns: 0,
            parts: PartReports::new(),
            heard: BTreeSet::new(),
            earlier: None,
            good: BTreeMap::new(),
            full: BTreeSet::new(),
        }
    }

    fn add_report(&mut self, from: NodeId, held: HeldPart) {
        let (part, found, confirmed) = (held.part(), BTreeSet::new(), BTreeSet::new());
        let known = self.parts.entry((held.number, held.id));
        let known = known.or_insert(Reported { part, found, confirmed });
        if known.part == part {
            known.found.extend(held.fragments.into_iter().map(|index| (index, from)));
            known.confirmed.extend(held.confirmed);
        }
    }

    /// Whether a part meets the requirements of the requested operation.
    fn is_good(&self, turn: &Turn<'_>, policy: &Policy, reported: &Reported) -> bool {
        let Reported { part, found, confirmed } = reported;
        let indexes = left(&holdings(found.iter().copied()), &[]);
        let counts_lost = Planted::LostHolderCounts.is_armed(turn.options.planted);
        let is_gone = |node: &NodeId| turn.view.epoch.gone.contains(node) && !counts_lost;
        let counts_empty = Planted::EmptyHolderCounts.is_armed(turn.options.planted);
        let has_answered = |node: &NodeId| self.heard.contains(node) && !counts_empty;
        let is_silent = |node: &NodeId| !has_answered(node) && !is_gone(node);
        // A fragment that was found may have been moved since it was confirmed.
        let counts = |(index, node): &&Move| is_silent(node) && !indexes.contains(index);
        let mut held: Vec<Move> =
            found.iter().chain(confirmed.iter().filter(counts)).copied().collect();
        if Planted::AbsentHolderCounts.is_armed(turn.options.planted) {
            let missing = (0..part.coding.fragments() as u8).filter(|it| !indexes.contains(it));
            held.extend(
                missing.zip(row(turn.view, part.partition).into_iter().filter(is_silent).cycle()),
            );
        }
        let needs_less = matches!(self.wanted, Wanted::Readable)
            || Planted::FinishWithBareK.is_armed(turn.options.planted);
        indexes.len() >= part.coding.data.into()
            && (needs_less || policy.survives(policy.minimum, part.coding, &holdings(held)))
    }

    fn ask(&self, turn: &mut Turn<'_>, question: &BulkMessage) -> Progress {
        turn.ask_all(question);
        let left_ns = self.deadline_ns.saturating_sub(turn.now.mono_ns);
        *turn.alarm_ns = turn.now.mono_ns + left_ns / 2;
        Progress::Waiting
    }

    /// Evaluates the survey once all members have replied or timed out.
    fn conclude(&mut self, turn: &mut Turn<'_>, has_time: bool) -> Progress {
        if let Wanted::Take(_) = self.wanted {
            self.wanted = Wanted::Durable;
            return self.ask(turn, &BulkMessage::Describe(self.upload));
        }
        let (found, policy) = (std::mem::take(&mut self.parts), turn.policy(&self.key));
        for (place, reported) in &found {
            let Reported { part, found, .. } = reported;
            if self.is_good(turn, &policy, reported) {
                self.good.insert(*place, *part);
            }
            if policy.survives(policy.full, part.coding, &holdings(found.iter().copied())) {
                self.full.insert(part.id);
            }
        }
        let heard = std::mem::take(&mut self.heard);
        match std::mem::replace(&mut self.wanted, Wanted::Durable) {
            Wanted::Take(_) | Wanted::Durable | Wanted::Readable => {
                let parts = self.good.iter();
                let parts = parts
                    .map(|((number, _), part)| UploadedPart { number: *number, part: *part })
                    .collect();
                turn.answer(Response::UploadedParts(UploadedParts { parts }))
            }
            Wanted::Finish(mut finish) => {
                // Parts may be stored in any order, so their numbers need not be their positions.
                let good = BTreeSet::from_iter(self.good.values());
                let has = |(_, part): &(u32, &Part)| good.contains(part);
                let numbered = (0..).zip(&finish.parts);
                let numbers: Vec<u32> =
                    numbered.filter(|part| !has(part)).map(|(number, _)| number).collect();
                if !numbers.is_empty() && has_time && self.earlier.as_ref() != Some(&found) {
                    (self.wanted, self.earlier) = (Wanted::Finish(finish), Some(found));
                    return self.ask(turn, &BulkMessage::Describe(self.upload));
                }
                if !numbers.is_empty() {
                    return turn.fail(refuse_finish(turn, &policy, &heard, numbers));
                }
                if finish.parts.iter().any(|part| !self.full.contains(&part.id)) {
                    turn.doubt(self.upload, None);
                }
                if turn.holder.upload_bytes_mut().counts(&self.key.bucket) {
                    for node in turn.reachable() {
                        turn.notify(node, BulkMessage::Finishing(self.upload));
                    }
                }
                // The engine gets only the time that the surveys have left.
                let left_ms = self.deadline_ns.saturating_sub(turn.now.mono_ns) / NS_PER_MS;
                finish.options.deadline_ms = u32::try_from(left_ms).unwrap_or(u32::MAX).max(1);
                turn.outcome = Some(Outcome::Pass(Request::FinishUpload(finish)));
                Progress::Done
            }
        }
    }
}

/// The error for parts that were not found on the nodes in `heard`. If those are too few to store a part, this node may be cut off. The
/// client should then try another node, instead of sending the parts again.
fn refuse_finish(
    turn: &Turn<'_>,
    policy: &Policy,
    heard: &BTreeSet<NodeId>,
    numbers: Vec<u32>,
) -> RequestError {
    let needed = policy.minimum.nodes + 1;
    if heard.len() >= needed {
        return RequestError::PartsMissing { numbers };
    }
    let members = turn.view.members.iter().map(|member| member.id);
    let silent = members.filter(|node| !heard.contains(node)).map(|node| {
        let cause = if turn.reaches(node) { OwnerCause::TimedOut } else { OwnerCause::Unreachable };
        OwnerFailure { node, cause }
    });
    RequestError::Unavailable {
        needed: needed as u8,
        got: heard.len() as u8,
        causes: silent.collect(),
    }
}

impl Task for FindParts {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.deadline_ns = *turn.alarm_ns;
        let question = match self.wanted {
            Wanted::Take(from) => BulkMessage::Share { from, upload: self.upload.upload },
            _ => BulkMessage::Describe(self.upload),
        };
        self.ask(turn, &question)
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        if let BulkMessage::Described { parts, .. } = answer {
            self.heard.insert(from);
            parts.into_iter().for_each(|part| self.add_report(from, part));
        }
        if turn.open.is_empty() { self.conclude(turn, true) } else { Progress::Waiting }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.give_up();
        self.conclude(turn, false)
    }
}
