//! Fragment migration: copies fragments of one part to their target nodes, and then drops the local ones.
//!
//! A holder sends its own files unchanged. That needs no other fragment and no manifest, so it also works for open uploads.
//!
//! Holders plan independently, possibly under different epochs, so two of them may each expect the other to keep a fragment. A plan alone
//! therefore never justifies dropping one. The other holders must first *vouch* for theirs, which means promising to keep them:
//!
//! ```text
//!   offer the fragment: this node no longer vouches for it
//!     │
//!   the keeper checks its own file and vouches for it, unless the keeper has offered it too or is leaving
//!   every other holder vouches in the same way for each fragment that the plan leaves with it, without reading the file
//!     │
//!   drop it
//! ```
//!
//! The holder that offers last sees all earlier offers. If it drops its fragment, everything in its plan is still stored, and the part has
//! that plan's tolerance. A node that restarts may have lost what it vouched for, so its startup check cancels all offers.
//!
//! The task replies only if it has changed something or was postponed.

use std::collections::BTreeMap;

use kvorum_protocol::message::{Nothing, RequestError, Response, TaskKind};
use kvorum_protocol::{Part, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::FragmentName;

use crate::bulk::maintenance::targets::Move;
use crate::bulk::message::{BulkMessage, UploadName};
use crate::bulk::task::{Progress, Question, Task, Turn};
use crate::engine::Verdict;
use crate::engine::planted::Planted;
use crate::limits;

/// The node that keeps a copy of the fragment to be dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keeper {
    pub(crate) node: NodeId,
    /// The most fragments of the part that the node may hold. With more, its failure would lose more than the plan allows.
    pub(crate) most: u8,
}

/// The fragments that a node removes after its copies are made.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    pub(crate) keepers: BTreeMap<u8, Keeper>,
    /// The fragments that the plan keeps, each with its holder.
    pub(crate) staying: Vec<Move>,
}

#[derive(Clone, Copy)]
enum Step {
    LookingUp,
    Reading(Move, u32),
    Writing(Move, u32),
    Sealing,
    Vouching(u8),
}

pub(crate) struct Migrate {
    key: RecordKey,
    upload: UploadName,
    part: Part,
    copies: Vec<Move>,
    spares: Spares,
    step: Step,
    /// Requests sent so far. Each has its own number, so a duplicate reply is not mistaken for the next one.
    asked: u32,
    has_changed: bool,
}

impl Migrate {
    pub(crate) fn new(
        (key, upload): (RecordKey, UploadName),
        part: Part,
        copies: Vec<Move>,
        spares: Spares,
    ) -> Migrate {
        let step = Step::LookingUp;
        Migrate { key, upload, part, copies, spares, step, asked: 0, has_changed: false }
    }

    fn name(&self, index: u8) -> FragmentName {
        let UploadName { key, upload } = self.upload;
        FragmentName { key, upload, part: self.part.id, index }
    }

    fn ask(&mut self, turn: &mut Turn<'_>, step: Step, to: NodeId, what: BulkMessage) -> Progress {
        (self.step, self.asked) = (step, self.asked + 1);
        if !turn.reaches(to) {
            return self.skip_step(turn);
        }
        turn.ask(to, self.asked, what);
        *turn.alarm_ns = turn.now.after_ms(turn.options.hand_over_ms);
        Progress::Waiting
    }

    /// Reads a piece of a fragment, or has it sealed after the last one.
    fn copy(&mut self, turn: &mut Turn<'_>, copy: Move, piece: u32) -> Progress {
        let (name, length) = (self.name(copy.0), self.part.length);
        if piece == self.part.coding.pieces(length) {
            return self.ask(turn, Step::Sealing, copy.1, BulkMessage::Seal { name, length });
        }
        self.ask(turn, Step::Reading(copy, piece), turn.me, BulkMessage::Export { name, piece })
    }

    /// Asks the holder of each remaining fragment to vouch for it.
    fn ask_holders(&mut self, turn: &mut Turn<'_>, spare: u8, keeper: Keeper) -> Progress {
        let kept = (spare, keeper.node);
        let mut others = self.spares.staying.clone();
        others.retain(|it| *it != kept && !Planted::AsksKeeperAlone.is_armed(turn.options.planted));
        self.step = Step::Vouching(spare);
        if !others.iter().all(|(_, node)| turn.reaches(*node)) {
            return self.skip_step(turn);
        }
        for (index, node) in others {
            let (name, most) = (self.name(index), u8::MAX);
            self.asked += 1;
            turn.ask(node, self.asked, BulkMessage::Vouch { name, most, unread: true });
        }
        let question =
            BulkMessage::Vouch { name: self.name(spare), most: keeper.most, unread: false };
        self.ask(turn, self.step, keeper.node, question)
    }

    /// Starts the next copy or, after all copies, the next removal. Ends the task if neither is left.
    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Some(copy) = self.copies.pop() {
            return self.copy(turn, copy, 0);
        }
        while let Some((index, keeper)) = self.spares.keepers.pop_first() {
            if turn.holder.offer(self.name(index)) {
                return self.ask_holders(turn, index, keeper);
            }
        }
        if !self.has_changed {
            return Progress::Done;
        }
        turn.locations.forget(self.upload);
        turn.answer(Response::Done(Nothing {}))
    }

    /// Skips a failed step. Its fragment stays on this node until the next visit.
    fn skip_step(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.open.clear();
        match self.step {
            Step::LookingUp => return Progress::Done,
            // The part may need its spares until every copy is made.
            Step::Reading(..) | Step::Writing(..) | Step::Sealing => self.spares.keepers.clear(),
            Step::Vouching(_) if Planted::OfferNotWithdrawn.is_armed(turn.options.planted) => {}
            Step::Vouching(index) => turn.holder.withdraw_offer(self.name(index)),
        }
        self.advance(turn)
    }
}

impl Task for Migrate {
    /// Asks the engine first. That paces the work, and avoids moving fragments that are no longer needed.
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Part { length, coding, .. } = self.part;
        let files = self.copies.len().max(self.spares.keepers.len());
        let work =
            Some((TaskKind::Moves, files * length as usize / usize::from(coding.data.max(1))));
        let (key, upload) = (self.key.clone(), self.upload.upload);
        turn.look_up = Some(Question::for_maintenance(key, upload, work));
        turn.wait_long();
        Progress::Waiting
    }

    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        match verdict {
            Verdict::Replaced | Verdict::Unknown => Progress::Done,
            Verdict::Postponed => {
                turn.fail(RequestError::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS })
            }
            _ => self.advance(turn),
        }
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        match (self.step, answer) {
            (Step::Reading(copy, piece), BulkMessage::Exported(write)) => {
                self.ask(turn, Step::Writing(copy, piece), copy.1, BulkMessage::Write(write))
            }
            (Step::Writing(copy, piece), BulkMessage::Written) => self.copy(turn, copy, piece + 1),
            (Step::Sealing, BulkMessage::Sealed(_)) => {
                turn.peers.note_write(from);
                self.has_changed = true;
                self.advance(turn)
            }
            (Step::Writing(..) | Step::Sealing, refused) => {
                turn.note_refusal(from, refused.refusal());
                self.skip_step(turn)
            }
            (Step::Vouching(_), BulkMessage::Vouched) if !turn.open.is_empty() => Progress::Waiting,
            (Step::Vouching(index), BulkMessage::Vouched)
                if turn.holder.is_offered(self.name(index)) =>
            {
                let name = self.name(index);
                turn.drop_fragments(self.upload, |other| *other == name);
                turn.holder.withdraw_offer(name);
                self.has_changed = true;
                self.advance(turn)
            }
            _ => self.skip_step(turn),
        }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.skip_step(turn)
    }
}
