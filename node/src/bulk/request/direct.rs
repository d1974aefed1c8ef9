//! The direct path: requests of clients that erasure-code pieces themselves and contact the holders.
//!
//! It only saves a hop, and changes no guarantee. A part is durable once it is sealed, however its fragments arrived. Any node can serve
//! any range, from its own disk or from others.

use std::sync::Arc;

use kvorum_protocol::message::{Nothing, PartHolders, PutFragment, Response};
use kvorum_protocol::{Part, RecordKey};
use kvorum_ring::NodeId;

use crate::bulk::message::{BulkMessage, FragmentWrite, Refusal, UploadName};
use crate::bulk::placement::too_few;
use crate::bulk::request::location_cache::{Places, of_whole_part};
use crate::bulk::task::{Progress, Task, Turn};

/// Writes one fragment to its holder, which is usually this node.
pub(crate) struct StoreFragment {
    holder: NodeId,
    write: FragmentWrite,
}

impl StoreFragment {
    /// `None` if the fragment's index or length does not fit its piece. The caller has validated the placement.
    pub(crate) fn new(key: RecordKey, fragment: PutFragment) -> Option<StoreFragment> {
        let holder = fragment.holder()?;
        let length = fragment.place.coding.fragment_length(fragment.piece_length);
        let fits = fragment.bytes.len() == length as usize;
        fits.then(|| StoreFragment { holder, write: FragmentWrite::of(key, fragment) })
    }

    fn fail(&self, turn: &mut Turn<'_>, refusal: Refusal) -> Progress {
        turn.note_refusal(self.holder, refusal);
        turn.fail(too_few(self.write.head.coding, 0, &[(self.holder, refusal)]))
    }
}

impl Task for StoreFragment {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !turn.reaches(self.holder) {
            return self.fail(turn, Refusal::Unreachable);
        }
        turn.ask(self.holder, 0, BulkMessage::Write(self.write.clone()));
        Progress::Waiting
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        _from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        match answer {
            BulkMessage::Written => turn.answer(Response::Done(Nothing {})),
            other => self.fail(turn, other.refusal()),
        }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.give_up();
        self.fail(turn, Refusal::Unreachable)
    }
}

/// Finds the holders of a part's fragments. It asks all members only if the preferred holders lack one.
pub(crate) struct Locate {
    upload: UploadName,
    part: Part,
    places: Places,
    /// Members that have replied.
    heard: usize,
    /// Only the preferred holders were asked so far.
    is_narrow: bool,
}

impl Locate {
    pub(crate) fn new(upload: UploadName, part: Part) -> Locate {
        Locate { upload, part, places: Places::new(), heard: 0, is_narrow: false }
    }

    fn answer(&self, turn: &mut Turn<'_>, places: &Places) -> Progress {
        let held = places.get(&self.part.id).map_or(&[][..], Vec::as_slice);
        let holder = |wanted: usize| {
            let holders = held.iter().filter(|(index, _)| usize::from(*index) == wanted);
            holders.map(|(_, node)| *node).find(|node| turn.reaches(*node))
        };
        let holders = (0..self.part.coding.fragments()).map(holder).collect();
        turn.answer(Response::PartHolders(PartHolders { holders }))
    }
}

impl Task for Locate {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Some(places) = turn.cached_places(self.upload, &self.part) {
            return self.answer(turn, &places);
        }
        *turn.alarm_ns = turn.now.after_ms(turn.options.patience_ms).min(*turn.alarm_ns);
        let question = BulkMessage::Find(self.upload);
        match turn.preferred_holders(&self.part) {
            Some(preferred) => {
                self.is_narrow = true;
                // These numbers differ from those of a later survey of all members.
                for (number, node) in (1 << u16::BITS..).zip(preferred) {
                    turn.ask(node, number, question.clone());
                }
            }
            None => turn.ask_all(&question),
        }
        Progress::Waiting
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        if let BulkMessage::Found { fragments } = answer {
            self.heard += 1;
            for held in fragments {
                self.places.entry(held.part).or_default().push((held.index, from));
            }
        }
        if !turn.open.is_empty() {
            return Progress::Waiting;
        }
        if std::mem::take(&mut self.is_narrow) {
            if let Some(places) = of_whole_part(std::mem::take(&mut self.places), &self.part) {
                turn.locations.insert(turn.now, self.upload, Arc::clone(&places));
                return self.answer(turn, &places);
            }
            self.heard = 0;
            turn.ask_all(&BulkMessage::Find(self.upload));
            return Progress::Waiting;
        }
        let places = Arc::new(std::mem::take(&mut self.places));
        if self.heard == turn.view.members.len() {
            turn.locations.insert(turn.now, self.upload, Arc::clone(&places));
        }
        self.answer(turn, &places)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.answer(turn, &self.places)
    }
}
