//! Storing a part: its pieces are cut and sent to their holders, and sealed at the end.
//!
//! A holder that misses a piece cannot seal its fragment. So nothing has to be remembered between the requests for one part, and each may come
//! to another node. Both kinds of request succeed when so many holders took their share that the loss of any one node leaves enough.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_protocol::message::{PieceDone, PutPiece, RequestError, Response, SealPart, Sealed};
use kvorum_protocol::{ContentHash, Part, PartPlace, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::FragmentName;

use super::message::{BulkMessage, FragmentWrite, Refusal};
use super::place::{is_safe, too_few};
use super::task::{Progress, Task, Turn};

/// The holders of one part, and what each said.
struct Share {
    place: PartPlace,
    took: BTreeSet<(u8, NodeId)>,
    refused: Vec<(NodeId, Refusal)>,
}

impl Share {
    fn new(place: PartPlace) -> Share {
        Share { place, took: BTreeSet::new(), refused: Vec::new() }
    }

    /// Asks the holders of all fragments, but leaves out who was full or silent lately if the others are enough.
    fn ask(&mut self, turn: &mut Turn<'_>, question: impl Fn(u8) -> BulkMessage) {
        let holders = self.place.holders.iter().copied();
        let all: BTreeSet<(u8, NodeId)> = (0..).zip(holders).collect();
        let is_avoided =
            |node: NodeId| !turn.reaches(node) || turn.peers.is_avoided(node, turn.now);
        let mut asked = all.clone();
        asked.retain(|(_, node)| !is_avoided(*node));
        if !is_safe(self.place.coding, &asked) {
            asked = all.clone();
            asked.retain(|(_, node)| turn.reaches(*node));
        }
        let left_out = all.difference(&asked).map(|(_, node)| (*node, Refusal::Unreachable));
        self.refused.extend(left_out);
        for (index, node) in asked {
            turn.ask(node, index.into(), question(index));
        }
        // Whoever is silent for so long is left out.
        *turn.alarm_ns = turn.now.mono_ns + turn.alarm_ns.saturating_sub(turn.now.mono_ns) / 2;
    }

    fn note(&mut self, turn: &mut Turn<'_>, node: NodeId, number: u32, refusal: Option<Refusal>) {
        match refusal {
            None => drop(self.took.insert((number as u8, node))),
            Some(refusal) => {
                turn.hear(node, refusal);
                self.refused.push((node, refusal));
            }
        }
    }

    /// Nobody is waited for any longer.
    fn give_up(&mut self, turn: &mut Turn<'_>) {
        let silent = turn.give_up().into_values();
        self.refused.extend(silent.map(|node| (node, Refusal::Unreachable)));
    }

    /// What came of it, once everybody has answered.
    fn outcome(&self, turn: &Turn<'_>) -> Option<Result<(), RequestError>> {
        let coding = self.place.coding;
        turn.open.is_empty().then(|| match is_safe(coding, &self.took) {
            true => Ok(()),
            false => Err(too_few(coding, self.took.len(), &self.refused)),
        })
    }
}

/// Stores a piece.
pub(super) struct StorePiece {
    key: RecordKey,
    piece: PutPiece,
    share: Share,
    hash: ContentHash,
}

impl StorePiece {
    pub(super) fn new(key: RecordKey, piece: PutPiece) -> StorePiece {
        let (share, hash) = (Share::new(piece.place.clone()), ContentHash::of_piece(&piece.bytes));
        StorePiece { key, piece, share, hash }
    }

    fn judge(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.share.outcome(turn) {
            None => Progress::Waiting,
            Some(Ok(())) => turn.answer(Response::Piece(PieceDone { hash: self.hash })),
            Some(Err(error)) => turn.fail(error),
        }
    }
}

impl Task for StorePiece {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let fragments = self.piece.fragments(self.hash);
        self.piece.bytes = Bytes::new();
        self.share.ask(turn, |index| {
            let fragment = fragments[usize::from(index)].clone();
            BulkMessage::Write(FragmentWrite::of(self.key.clone(), fragment))
        });
        self.judge(turn)
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        number: u32,
        answer: BulkMessage,
    ) -> Progress {
        let refusal = match answer {
            BulkMessage::Written => None,
            other => Some(other.refusal()),
        };
        self.share.note(turn, from, number, refusal);
        self.judge(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.share.give_up(turn);
        self.judge(turn)
    }
}

/// Makes a part durable.
pub(super) struct SealAll {
    key: RecordKey,
    seal: SealPart,
    share: Share,
    /// What the holders say that they have sealed, and whose fragments.
    contents: BTreeMap<ContentHash, BTreeSet<(u8, NodeId)>>,
}

impl SealAll {
    pub(super) fn new(key: RecordKey, seal: SealPart) -> SealAll {
        let share = Share::new(seal.place.clone());
        SealAll { key, seal, share, contents: BTreeMap::new() }
    }

    fn judge(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.share.outcome(turn) {
            None => Progress::Waiting,
            Some(Err(error)) => turn.fail(error),
            Some(Ok(())) => {
                let PartPlace { id, partition, coding, .. } = self.share.place;
                // All pieces have the hash that they came with, so holders can differ only where a piece was sent twice with other bytes.
                let agreed = self.contents.iter().find(|(_, held)| is_safe(coding, held));
                match agreed {
                    Some((hash, _)) => {
                        let (length, hash) = (self.seal.length, *hash);
                        let part = Part { id, partition, coding, length, hash };
                        turn.answer(Response::Sealed(Sealed { part }))
                    }
                    None => turn.fail(too_few(coding, 0, &self.share.refused)),
                }
            }
        }
    }
}

impl Task for SealAll {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let SealPart { upload, length, .. } = self.seal;
        let (key, part) = (self.key.key_hash(), self.share.place.id);
        self.share.ask(turn, |index| BulkMessage::Seal {
            name: FragmentName { key, upload, part, index },
            length,
        });
        self.judge(turn)
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        number: u32,
        answer: BulkMessage,
    ) -> Progress {
        let refusal = match answer {
            BulkMessage::Sealed(fragment) => {
                self.contents.entry(fragment.hash).or_default().insert((number as u8, from));
                None
            }
            other => Some(other.refusal()),
        };
        self.share.note(turn, from, number, refusal);
        self.judge(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.share.give_up(turn);
        self.judge(turn)
    }
}
