//! Looking after what this node holds of an upload.
//!
//! ```text
//!   whose is it?  read the fragments' heads
//!     │
//!   what became of it?  the engine asks the key's owners
//!     ├─ replaced or unknown: drop all of it
//!     ├─ a value without some of these parts, left by interrupted requests: drop them once all owners agree on the value
//!     │
//!   who holds what of it?  (`chores.rs`)
//!     ├─ fragments that nobody holds: compute them anew, if the upload is open or a value (`mend.rs`)
//!     └─ fragments that belong elsewhere: hand them over, whatever became of the upload (`hand.rs`)
//! ```
//!
//! So a node that leaves never has to wait until somebody can say whether its fragments are needed. Parts whose turn has not come are put off
//! (`round.rs`). What is left to do is noted, and a new epoch ends the visit.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{Response, TaskKind};
use kvorum_protocol::{Part, PartId, RecordKey};
use kvorum_ring::NodeId;

use super::chores::Chores;
use super::hand::HandOver;
use super::mend::Mend;
use super::message::{BulkMessage, HeldPart, UploadName};
use super::round::{Margin, Visit};
use super::spread::Holdings;
use super::task::{Progress, Question, Task, Turn};
use crate::engine::Verdict;
use crate::engine::planted::Planted;
use crate::limits;

/// How far it is.
enum Phase {
    Describing,
    /// The engine is asked; the second time for what all owners agree on.
    Judging {
        thoroughly: bool,
    },
    /// Everybody is asked what they hold.
    Finding(BTreeMap<PartId, Holdings>),
    /// Parts are mended and moved, one after the other.
    Working(Vec<Due>),
}

/// What this node is to do now about a part.
struct Due {
    margin: Margin,
    task: Box<dyn Task>,
    /// By so many fragments less is left to do after it.
    settles: u64,
}

/// Whether the missing fragments of a part have to come back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Yes,
    No,
    /// Nobody could say. They are not computed, and not forgotten.
    Perhaps,
}

/// A part of which this node holds something.
struct Held {
    number: u32,
    part: Part,
    need: Need,
}

/// See the module's page.
pub(super) struct Tend {
    upload: UploadName,
    /// As in [`Visit`].
    mends: Option<Margin>,
    /// The number of the epoch in which it began.
    epoch: u64,
    key: Option<RecordKey>,
    held: BTreeMap<PartId, Held>,
    phase: Phase,
    /// That of the work which is under way.
    settles: u64,
    /// Something was done since everybody was asked.
    has_changed: bool,
    /// How often they were.
    looks: u32,
    /// Nodes that get fragments, and are then to look after the upload themselves.
    heirs: BTreeSet<NodeId>,
}

impl Tend {
    pub(super) fn new(Visit { upload, mends }: Visit, epoch: u64) -> Tend {
        let (key, held, phase) = (None, BTreeMap::new(), Phase::Describing);
        let (settles, has_changed, looks, heirs) = (0, false, 0, BTreeSet::new());
        Tend { upload, mends, epoch, key, held, phase, settles, has_changed, looks, heirs }
    }

    fn judge(&mut self, turn: &mut Turn<'_>, thoroughly: bool) -> Progress {
        let Some(key) = self.key.clone() else { return Progress::Done };
        self.phase = Phase::Judging { thoroughly };
        let (upload, work) = (self.upload.upload, (TaskKind::Collections, 0));
        turn.judge = Some(Question { key, upload, thoroughly, work });
        turn.wait_long();
        Progress::Waiting
    }

    fn need_all(&mut self, need: Need) {
        self.held.values_mut().for_each(|held| held.need = need);
    }

    fn find(&mut self, turn: &mut Turn<'_>) -> Progress {
        (self.phase, self.has_changed) = (Phase::Finding(BTreeMap::new()), false);
        self.looks += 1;
        // A late answer to one look must not be taken for that to the next.
        let first = self.looks << u16::BITS;
        for (number, node) in (first..).zip(turn.reachable()) {
            let ask = if self.heirs.remove(&node) { BulkMessage::Tend } else { BulkMessage::Find };
            turn.ask(node, number, ask(self.upload));
        }
        *turn.alarm_ns = turn.now.after_ms(limits::JUDGE_DEADLINE_MS.into());
        Progress::Waiting
    }

    /// Everybody who can be reached has said what they hold.
    fn found(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (Phase::Finding(found), Some(key)) = (&self.phase, &self.key) else {
            return Progress::Done;
        };
        if turn.view.epoch.number != self.epoch {
            return Progress::Done;
        }
        let (mut due, mut left) = (Vec::new(), 0);
        for (id, holdings) in found {
            let Some(own) = holdings.get(&turn.me) else { continue };
            let Some(Held { number, part, need }) = self.held.get(id) else {
                // It has come meanwhile, or its head could not be read.
                left += own.len() as u64;
                continue;
            };
            let chores = Chores::of(turn, part, holdings, *need != Need::No);
            let Chores { mends, margin, copies, spares, .. } = chores;
            left += chores.left;
            if chores.goes_on {
                self.heirs.extend(mends.iter().chain(&copies).map(|(_, node)| *node));
            }
            if let Some(margin) = margin.filter(|_| *need == Need::Yes && !mends.is_empty()) {
                let mend = Mend::new((key.clone(), self.upload.upload), (*number, *part), mends);
                let (margin, settles) = (Margin::Fragments(margin), 0);
                due.push(Due { margin, task: Box::new(mend), settles });
            }
            if !copies.is_empty() || !spares.is_empty() {
                let settles = spares.len() as u64;
                let task =
                    Box::new(HandOver::new((key.clone(), self.upload), *part, copies, spares));
                due.push(Due { margin: Margin::Whole, task, settles });
            }
        }
        turn.holder.note_left(self.upload, left);
        let is_unasked = Planted::MendedUnasked.is_armed(turn.options.planted);
        let is_later = |due: &mut Due| Some(due.margin) > self.mends && !is_unasked;
        due.extract_if(.., is_later)
            .for_each(|later| turn.round.put_off(self.upload, later.margin));
        // Those of which fewest are left come first, and so last in the list.
        due.sort_by_key(|due| std::cmp::Reverse(due.margin));
        self.phase = Phase::Working(due);
        self.work(turn)
    }

    fn work(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Working(due) = &mut self.phase else { return Progress::Done };
        match due.pop() {
            _ if turn.view.epoch.number != self.epoch => Progress::Done,
            Some(Due { task, settles, .. }) => {
                (self.settles, turn.start) = (settles, Some(task));
                turn.wait_long();
                Progress::Waiting
            }
            None if Planted::MendedUnasked.is_armed(turn.options.planted) => {
                self.judge(turn, false)
            }
            None if self.has_changed && self.looks < limits::TEND_LOOKS => self.find(turn),
            None => Progress::Done,
        }
    }

    /// The upload is a value with these parts. Says whether this node holds others, too.
    fn compare(&mut self, parts: &[Part]) -> bool {
        self.need_all(Need::No);
        for (number, part) in (0..).zip(parts) {
            if let Some(held) = self.held.get_mut(&part.id) {
                *held = Held { number, part: *part, need: Need::Yes };
            }
        }
        self.held.values().any(|held| held.need == Need::No)
    }
}

impl Task for Tend {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.ask(turn.me, 0, BulkMessage::Describe(self.upload));
        turn.wait_long();
        Progress::Waiting
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        match (&mut self.phase, answer) {
            (Phase::Describing, BulkMessage::Described { key, parts }) => {
                let held = |held: &HeldPart| {
                    (held.id, Held { number: held.number, part: held.part(), need: Need::Perhaps })
                };
                (self.key, self.held) = (key, parts.iter().map(held).collect());
                if Planted::MendedUnasked.is_armed(turn.options.planted) {
                    self.need_all(Need::Yes);
                    return self.find(turn);
                }
                self.judge(turn, false)
            }
            (Phase::Finding(found), BulkMessage::Found { fragments }) => {
                for held in fragments {
                    found.entry(held.part).or_default().entry(from).or_default().insert(held.index);
                }
                if turn.open.is_empty() { self.found(turn) } else { Progress::Waiting }
            }
            // Who has not said what it holds would be taken for empty. It is looked at next time.
            (Phase::Describing | Phase::Finding(_), _) => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        let Phase::Judging { thoroughly } = self.phase else { return Progress::Waiting };
        match verdict {
            Verdict::Replaced | Verdict::Unknown => {
                turn.drop_fragments(self.upload, |_| true);
                return Progress::Done;
            }
            Verdict::Postponed => return Progress::Done,
            Verdict::Unsure => {}
            Verdict::Open => self.need_all(Need::Yes),
            Verdict::Ending => self.need_all(Need::No),
            Verdict::Value { manifest, is_agreed } => {
                let has_more = self.compare(&manifest.parts);
                if has_more && is_agreed {
                    let is_needed =
                        |id| self.held.get(&id).is_none_or(|held| held.need == Need::Yes);
                    turn.drop_fragments(self.upload, |name| !is_needed(name.part));
                } else if has_more && !thoroughly {
                    return self.judge(turn, true);
                }
            }
        }
        match Planted::MendedUnasked.is_armed(turn.options.planted) {
            true => Progress::Done,
            false => self.find(turn),
        }
    }

    /// A part was mended or moved, or such work has to wait.
    fn on_response(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        if let Response::Error { .. } = response {
            turn.round.put_off(self.upload, Margin::Whole);
            return Progress::Done;
        }
        self.has_changed = true;
        if turn.view.epoch.number == self.epoch {
            turn.holder.note_done(self.upload, self.settles);
        }
        self.work(turn)
    }

    /// A part was left for the next time.
    fn on_child(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.work(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        // Who is silent may hold something. It is looked at next time.
        turn.give_up();
        Progress::Done
    }
}
