//! Which parts an upload has: asked by a client that goes on with a broken one, and by this node before an upload ends.
//!
//! To go on with a broken upload is to begin another one and to give it the parts of the first. So an upload has one client, whose end of it is the
//! same whenever it is repeated; two ends with different values would have one dot.
//!
//! A key may show a value only when the loss of any one node leaves enough of each of its parts. Holders that cannot be reached were counted when
//! the part was sealed, and are believed to have kept what they had. A fragment that is being handed over may be found at neither of its holders, so an
//! end is refused only when they have said the same twice.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{
    FinishUpload, Request, RequestError, Response, UploadedPart, UploadedParts,
};
use kvorum_protocol::{Part, PartId};
use kvorum_ring::NodeId;

use super::message::{BulkMessage, HeldPart, UploadName};
use super::place::{is_safe, row};
use super::task::{Outcome, Progress, Task, Turn};

/// What is done with the parts.
pub(super) enum Wanted {
    /// Those of another upload are given to this one, too, and then all are listed.
    Take(UploadName),
    /// They are listed.
    List,
    /// The upload ends, if it has what its end names.
    Finish(FinishUpload),
}

/// Parts by their numbers and names, each with the fragments that were found.
type Found = BTreeMap<(u32, PartId), (Part, BTreeSet<(u8, NodeId)>)>;

/// See the module's page.
pub(super) struct FindParts {
    upload: UploadName,
    wanted: Wanted,
    deadline_ns: u64,
    parts: Found,
    /// What was found the time before.
    earlier: Option<Found>,
    /// The parts that were durable at any of these times.
    durable: BTreeMap<(u32, PartId), Part>,
}

impl FindParts {
    pub(super) fn new(upload: UploadName, wanted: Wanted) -> FindParts {
        let (parts, durable) = (BTreeMap::new(), BTreeMap::new());
        FindParts { upload, wanted, deadline_ns: 0, parts, earlier: None, durable }
    }

    fn hear(&mut self, from: NodeId, held: HeldPart) {
        let part = held.part();
        let place = (held.number, held.id);
        let (known, holders) = self.parts.entry(place).or_insert((part, BTreeSet::new()));
        if *known == part {
            holders.extend(held.fragments.into_iter().map(|index| (index, from)));
        }
    }

    /// Whether the loss of any one node leaves enough of a part. Where one node is all that is left, that it holds the part has to do.
    fn is_durable(turn: &Turn<'_>, part: &Part, found: &BTreeSet<(u8, NodeId)>) -> bool {
        let (row, epoch) = (row(turn.view, part.partition), &turn.view.epoch);
        // Another layout may have put them anywhere.
        let members = turn.view.layout().members().iter().map(|member| &member.id);
        let others = members.chain(&epoch.leaving).filter(|_| epoch.number > 0);
        let others = others.filter(|node| !row.contains(node) && !epoch.gone.contains(node));
        let away: Vec<NodeId> =
            row.iter().chain(others).copied().filter(|node| !turn.reaches(*node)).collect();
        let indices: BTreeSet<u8> = found.iter().map(|(index, _)| *index).collect();
        let missing = (0..part.coding.fragments() as u8).filter(|index| !indices.contains(index));
        let mut held = found.clone();
        held.extend(missing.zip(away.iter().copied().cycle()));
        indices.len() >= usize::from(part.coding.data)
            && (row.len() == 1 || is_safe(part.coding, &held))
    }

    fn ask(&self, turn: &mut Turn<'_>, question: &BulkMessage) -> Progress {
        turn.ask_all(question);
        let left_ns = self.deadline_ns.saturating_sub(turn.now.mono_ns);
        *turn.alarm_ns = turn.now.mono_ns + left_ns / 2;
        Progress::Waiting
    }

    /// Everybody has answered, or was waited for long enough.
    fn conclude(&mut self, turn: &mut Turn<'_>, has_time: bool) -> Progress {
        if let Wanted::Take(_) = self.wanted {
            self.wanted = Wanted::List;
            return self.ask(turn, &BulkMessage::Describe(self.upload));
        }
        let found = std::mem::take(&mut self.parts);
        let durable =
            found.iter().filter(|(_, (part, held))| FindParts::is_durable(turn, part, held));
        self.durable.extend(durable.map(|(place, (part, _))| (*place, *part)));
        match std::mem::replace(&mut self.wanted, Wanted::List) {
            Wanted::Take(_) | Wanted::List => {
                let parts = self.durable.iter();
                let parts = parts
                    .map(|((number, _), part)| UploadedPart { number: *number, part: *part })
                    .collect();
                turn.answer(Response::UploadedParts(UploadedParts { parts }))
            }
            Wanted::Finish(finish) => {
                let has = |(number, part): &(u32, &Part)| {
                    self.durable.get(&(*number, part.id)) == Some(*part)
                };
                let numbered = (0..).zip(&finish.parts);
                let numbers: Vec<u32> =
                    numbered.filter(|part| !has(part)).map(|(number, _)| number).collect();
                if !numbers.is_empty() && has_time && self.earlier.as_ref() != Some(&found) {
                    (self.wanted, self.earlier) = (Wanted::Finish(finish), Some(found));
                    return self.ask(turn, &BulkMessage::Describe(self.upload));
                }
                if !numbers.is_empty() {
                    return turn.fail(RequestError::PartsMissing { numbers });
                }
                turn.outcome = Some(Outcome::Pass(Request::FinishUpload(finish)));
                Progress::Done
            }
        }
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
            parts.into_iter().for_each(|part| self.hear(from, part));
        }
        if turn.open.is_empty() { self.conclude(turn, true) } else { Progress::Waiting }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.give_up();
        self.conclude(turn, false)
    }
}
