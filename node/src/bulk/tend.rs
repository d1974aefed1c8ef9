//! Looking after what this node holds of an upload.
//!
//! ```text
//!   whose is it?  read a fragment's head
//!     │
//!   what became of it?  the engine asks the key's owners
//!     ├─ replaced or unknown: drop all of it
//!     ├─ being uploaded, or nobody can say: leave it
//!     └─ a value: who holds what of it?
//!           ├─ parts that the value does not have, left by interrupted requests: drop them once all owners agree on the value
//!           ├─ fragments that two nodes hold: one of them drops its own
//!           └─ fragments that nobody holds, or that lie together on few nodes: compute them anew for those that have fewest
//! ```
//!
//! Of the holders of a part one mends it, so the work is spread over all; the others see that it was done. A node that is away keeps what it has:
//! only after a while is its share computed anew for the others. Parts whose turn has not come are put off (`round.rs`).

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{Response, TaskKind};
use kvorum_protocol::{Manifest, Part, PartId, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::FragmentName;

use super::located::Places;
use super::mend::Mend;
use super::message::{BulkMessage, HeldPart, UploadName};
use super::place::row;
use super::round::{Margin, Visit};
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
    Finding(Manifest),
    /// Parts are mended, one after the other.
    Mending(Vec<Due>),
}

/// A part that this node is to mend now.
struct Due {
    margin: Margin,
    mend: Mend,
    /// The node from which a fragment moves away.
    source: Option<NodeId>,
}

/// See the module's page.
pub(super) struct Tend {
    upload: UploadName,
    /// As in [`Visit`].
    mends: Option<Margin>,
    key: Option<RecordKey>,
    /// The parts of which this node holds something.
    held: BTreeSet<PartId>,
    phase: Phase,
    places: Places,
    /// That of the part which is being mended.
    source: Option<NodeId>,
    /// Nodes from which a fragment has moved away.
    relieved: BTreeSet<NodeId>,
}

impl Tend {
    pub(super) fn new(Visit { upload, mends }: Visit) -> Tend {
        let (held, places) = (BTreeSet::new(), Places::new());
        let (source, relieved) = (None, BTreeSet::new());
        Tend { upload, mends, key: None, held, phase: Phase::Describing, places, source, relieved }
    }

    fn judge(&mut self, turn: &mut Turn<'_>, thoroughly: bool) -> Progress {
        let Some(key) = self.key.clone() else { return Progress::Done };
        self.phase = Phase::Judging { thoroughly };
        let (upload, work) = (self.upload.upload, (TaskKind::Collections, 0));
        turn.judge = Some(Question { key, upload, thoroughly, work });
        turn.wait_long();
        Progress::Waiting
    }

    /// Drops the parts for which `goes` holds.
    fn drop_parts(&self, turn: &mut Turn<'_>, goes: impl Fn(PartId) -> bool) {
        turn.drop_fragments(self.upload, |name| goes(name.part));
    }

    fn find(&mut self, turn: &mut Turn<'_>, manifest: Manifest) -> Progress {
        self.phase = Phase::Finding(manifest);
        turn.ask_all(&BulkMessage::Find(self.upload));
        *turn.alarm_ns = turn.now.after_ms(limits::JUDGE_DEADLINE_MS.into());
        Progress::Waiting
    }

    /// Everybody who can be reached has said what they hold.
    fn found(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Finding(manifest) = &self.phase else { return Progress::Done };
        let mut mending = Vec::new();
        for (number, part) in (0..).zip(&manifest.parts) {
            let Some(held) = self.places.get(&part.id) else { continue };
            let state = PartState::of(turn, part, held);
            if let Some(index) = state.spare(turn.me) {
                let is_it = |name: &FragmentName| name.part == part.id && name.index == index;
                turn.drop_fragments(self.upload, is_it);
            }
            let moves = state.moves();
            if moves.is_empty() || state.mender(part.id) != Some(turn.me) {
                continue;
            }
            let (Some(key), Some(margin)) = (self.key.clone(), state.margin(part)) else {
                continue;
            };
            if Some(margin) > self.mends && !Planted::MendedUnasked.is_armed(turn.options.planted) {
                turn.round.put_off(self.upload, margin);
                continue;
            }
            let source =
                moves.iter().find_map(|(index, _)| state.holders.get(index)?.first().copied());
            let mend = Mend::new((key, self.upload.upload), (number, *part), moves);
            mending.push(Due { margin, mend, source });
        }
        // Those of which fewest are left come first, and so last in the list.
        mending.sort_by_key(|due| std::cmp::Reverse(due.margin));
        self.phase = Phase::Mending(mending);
        self.mend(turn)
    }

    fn mend(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Mending(mending) = &mut self.phase else { return Progress::Done };
        match mending.pop() {
            None if Planted::MendedUnasked.is_armed(turn.options.planted) => {
                self.judge(turn, false)
            }
            None => {
                // They see for themselves what they can drop. Whoever does not hear it does so in its next round.
                for (number, node) in (0..).zip(&self.relieved) {
                    turn.ask(*node, number, BulkMessage::Tend(self.upload));
                }
                Progress::Done
            }
            Some(Due { mend, source, .. }) => {
                self.source = source;
                turn.start = Some(Box::new(mend));
                turn.wait_long();
                Progress::Waiting
            }
        }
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
        match (&self.phase, answer) {
            (Phase::Describing, BulkMessage::Described { key, parts }) => {
                self.key = key;
                self.held = parts.iter().map(|part| part.id).collect();
                match Planted::MendedUnasked.is_armed(turn.options.planted) {
                    true => self
                        .find(turn, Manifest { parts: parts.iter().map(HeldPart::part).collect() }),
                    false => self.judge(turn, false),
                }
            }
            (Phase::Describing, _) => Progress::Done,
            (Phase::Finding(_), answer) => {
                if let BulkMessage::Found { fragments } = answer {
                    for held in fragments {
                        self.places.entry(held.part).or_default().push((held.index, from));
                    }
                }
                if turn.open.is_empty() { self.found(turn) } else { Progress::Waiting }
            }
            _ => Progress::Waiting,
        }
    }

    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        let Phase::Judging { thoroughly } = self.phase else { return Progress::Waiting };
        match verdict {
            Verdict::Replaced | Verdict::Unknown => {
                self.drop_parts(turn, |_| true);
                Progress::Done
            }
            Verdict::Open | Verdict::Unsure => Progress::Done,
            Verdict::Value { manifest, is_agreed } => {
                let needed: BTreeSet<PartId> = manifest.parts.iter().map(|part| part.id).collect();
                let has_more = !self.held.is_subset(&needed);
                if has_more && is_agreed {
                    self.drop_parts(turn, |part| !needed.contains(&part));
                } else if has_more && !thoroughly {
                    return self.judge(turn, true);
                }
                match Planted::MendedUnasked.is_armed(turn.options.planted) {
                    true => Progress::Done,
                    false => self.find(turn, manifest),
                }
            }
        }
    }

    /// A part is mended.
    fn on_response(&mut self, turn: &mut Turn<'_>, _response: Response) -> Progress {
        self.relieved.extend(self.source);
        self.mend(turn)
    }

    /// A part was left for the next time.
    fn on_child(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.mend(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            // Who is silent may hold something. It is looked at next time.
            Phase::Finding(_) => {
                turn.give_up();
                Progress::Done
            }
            _ => Progress::Done,
        }
    }
}

/// A fragment that is to lie on a node.
pub(super) type Move = (u8, NodeId);

/// Who holds what of a part.
struct PartState {
    /// How many fragments there should be.
    fragments: u8,
    /// The holders of each fragment that is left.
    holders: BTreeMap<u8, BTreeSet<NodeId>>,
    /// The nodes that should hold something and can be reached, with the fragments that each has.
    loads: BTreeMap<NodeId, BTreeSet<u8>>,
    /// A node that should hold something has not been away for long, and may have what is missing.
    is_awaited: bool,
}

impl PartState {
    fn of(turn: &Turn<'_>, part: &Part, held: &[(u8, NodeId)]) -> PartState {
        let row = row(turn.view, part.partition);
        let mut loads: BTreeMap<NodeId, BTreeSet<u8>> = BTreeMap::new();
        for node in row.iter().filter(|node| turn.reaches(**node)) {
            loads.entry(*node).or_default();
        }
        let mut holders: BTreeMap<u8, BTreeSet<NodeId>> = BTreeMap::new();
        for (index, node) in held {
            holders.entry(*index).or_default().insert(*node);
            loads.entry(*node).or_default().insert(*index);
        }
        let is_expected = |node: &NodeId| {
            *node != turn.me && turn.peers.is_expected(*node, turn.now, turn.options.away_ms)
        };
        let is_awaited = row.iter().any(is_expected);
        PartState { fragments: part.coding.fragments() as u8, holders, loads, is_awaited }
    }

    /// Different fragments that are left.
    fn left(&self) -> usize {
        self.holders.len()
    }

    /// `None` if too few fragments are left to compute the others.
    fn margin(&self, part: &Part) -> Option<Margin> {
        match self.left() < usize::from(self.fragments) {
            true => self.left().checked_sub(part.coding.data.into()).map(Margin::Fragments),
            false => Some(Margin::Whole),
        }
    }

    /// The node that mends the part: one of its holders, another one for each part.
    fn mender(&self, part: PartId) -> Option<NodeId> {
        let holders: Vec<NodeId> =
            self.loads.iter().filter(|(_, held)| !held.is_empty()).map(|(node, _)| *node).collect();
        let place = part.0 as usize % holders.len().max(1);
        holders.get(place).copied()
    }

    /// What has to be computed for whom: each fragment that is missing, and one for each node that has two fewer than another one.
    fn moves(&self) -> Vec<Move> {
        if self.is_awaited {
            return Vec::new();
        }
        let mut loads: BTreeMap<NodeId, usize> =
            self.loads.iter().map(|(node, held)| (*node, held.len())).collect();
        let mut moves = Vec::new();
        let least = |loads: &BTreeMap<NodeId, usize>| {
            loads.iter().min_by_key(|(_, load)| **load).map(|(node, load)| (*node, *load))
        };
        for index in (0..self.fragments).filter(|index| !self.holders.contains_key(index)) {
            let Some((node, _)) = least(&loads) else { break };
            *loads.entry(node).or_default() += 1;
            moves.push((index, node));
        }
        if !moves.is_empty() || self.holders.values().any(|holders| holders.len() > 1) {
            return moves;
        }
        let most = loads.iter().max_by_key(|(_, load)| **load).map(|(node, load)| (*node, *load));
        if let (Some((low, fewest)), Some((high, many))) = (least(&loads), most)
            && many >= fewest + 2
        {
            moves.extend(self.loads[&high].first().map(|index| (*index, low)));
        }
        moves
    }

    /// The fragment that a node need not hold, because others are complete without it. Of two holders of one fragment the one with more has it
    /// to spare.
    fn spare(&self, me: NodeId) -> Option<u8> {
        if self.left() < usize::from(self.fragments) {
            return None;
        }
        let load = |node: &NodeId| (self.loads.get(node).map_or(0, BTreeSet::len), *node);
        let spares = |(_, holders): &(&u8, &BTreeSet<NodeId>)| {
            holders.len() > 1 && holders.iter().max_by_key(|node| load(node)) == Some(&me)
        };
        self.holders.iter().find(spares).map(|(index, _)| *index)
    }
}
