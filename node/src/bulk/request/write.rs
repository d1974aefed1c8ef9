//! Writes a part: erasure-codes its pieces, sends the fragments to their holders, and seals them, which makes them durable.
//!
//! A holder that misses a piece cannot seal its fragment. The coordinator therefore keeps no state between requests, and each request may
//! go to a different node. A write or seal succeeds when the accepted fragments give the part its minimum tolerance.
//!
//! The holders are told the result. After a failure they remove unsealed fragments. After a success they record who sealed which fragment,
//! so that the upload can finish while one of them is down (`parts.rs`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_protocol::message::{PieceDone, PutPiece, Response, SealPart, Sealed};
use kvorum_protocol::{ContentHash, Part, PartPlace, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::FragmentName;

use crate::bulk::message::{BulkMessage, FragmentWrite, Refusal, UploadName};
use crate::bulk::placement::too_few;
use crate::bulk::task::{Progress, Task, Turn};
use crate::bulk::tolerance::{Policy, holdings};
use crate::engine::planted::Planted;

/// The holders of one part, and their replies.
struct Share {
    upload: UploadName,
    place: PartPlace,
    policy: Policy,
    took: BTreeSet<(u8, NodeId)>,
    refused: Vec<(NodeId, Refusal)>,
    /// Deadline for slow holders that the part needs, in monotonic nanoseconds.
    last_ns: u64,
}

impl Share {
    fn new(upload: UploadName, place: PartPlace, policy: Policy) -> Share {
        Share { upload, place, policy, took: BTreeSet::new(), refused: Vec::new(), last_ns: 0 }
    }

    fn is_safe(&self, fragments: &BTreeSet<(u8, NodeId)>) -> bool {
        let held = holdings(fragments.iter().copied());
        self.policy.survives(self.policy.minimum, self.place.coding, &held)
    }

    fn tell_holders(&self, turn: &mut Turn<'_>, message: &BulkMessage) {
        let holders: BTreeSet<NodeId> = self.place.holders.iter().copied().collect();
        holders.into_iter().for_each(|node| turn.notify(node, message.clone()));
    }

    /// Sends a request to every holder. Skips those that were recently full or slow, if the others are enough.
    fn ask(&mut self, turn: &mut Turn<'_>, question: impl Fn(u8) -> BulkMessage) {
        let holders = self.place.holders.iter().copied();
        let all: BTreeSet<(u8, NodeId)> = (0..).zip(holders).collect();
        let is_avoided = |node: NodeId| {
            let has_refused = turn.peers.has_refused(node, turn.now, turn.options.avoid_ms);
            !turn.reaches(node) || has_refused || turn.peers.is_avoided(node, turn.now)
        };
        let mut asked = all.clone();
        asked.retain(|(_, node)| !is_avoided(*node));
        if !self.is_safe(&asked) {
            asked = all.clone();
            asked.retain(|(_, node)| turn.reaches(*node));
        }
        let left_out = all.difference(&asked).map(|(_, node)| (*node, Refusal::Unreachable));
        self.refused.extend(left_out);
        for (index, node) in asked {
            turn.ask(node, index.into(), question(index));
        }
        // The answer has to reach the client before its deadline.
        let left_ns = turn.alarm_ns.saturating_sub(turn.now.mono_ns);
        self.last_ns = turn.now.mono_ns + left_ns / 8 * 7;
        *turn.alarm_ns = turn.now.mono_ns + left_ns / 2;
    }

    fn note(&mut self, turn: &mut Turn<'_>, node: NodeId, number: u32, refusal: Option<Refusal>) {
        match refusal {
            None => drop(self.took.insert((number as u8, node))),
            Some(refusal) => {
                turn.note_refusal(node, refusal);
                self.refused.push((node, refusal));
            }
        }
    }

    /// Stops waiting for silent holders: after half the deadline if the others are enough, otherwise just before the deadline.
    fn give_up(&mut self, turn: &mut Turn<'_>) {
        if turn.now.mono_ns < self.last_ns && !self.is_safe(&self.took) {
            *turn.alarm_ns = self.last_ns;
            return;
        }
        let silent = turn.give_up().into_values();
        self.refused.extend(silent.map(|node| (node, Refusal::TimedOut)));
    }

    /// Fails the request. `taken` is the number of accepted fragments.
    fn fail(&self, turn: &mut Turn<'_>, taken: usize) -> Progress {
        let reason =
            self.refused.iter().map(|(_, refusal)| *refusal).find(|it| it.is_disk_failure());
        let (upload, part) = (self.upload, self.place.id);
        self.tell_holders(turn, &BulkMessage::Abandon { upload, part, reason });
        turn.fail(too_few(self.place.coding, taken, &self.refused))
    }
}

/// Stores a piece.
pub(crate) struct StorePiece {
    key: RecordKey,
    piece: PutPiece,
    share: Share,
    hash: ContentHash,
}

impl StorePiece {
    pub(crate) fn new(key: RecordKey, piece: PutPiece, policy: Policy) -> StorePiece {
        let upload = UploadName { key: key.key_hash(), upload: piece.upload };
        let share = Share::new(upload, piece.place.clone(), policy);
        let hash = ContentHash::of_piece(&piece.bytes);
        StorePiece { key, piece, share, hash }
    }

    fn evaluate(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.share.is_safe(&self.share.took) {
            _ if !turn.open.is_empty() => Progress::Waiting,
            true => turn.answer(Response::Piece(PieceDone { hash: self.hash })),
            false => self.share.fail(turn, self.share.took.len()),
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
        self.evaluate(turn)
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
        self.evaluate(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.share.give_up(turn);
        self.evaluate(turn)
    }
}

/// Makes a part durable.
pub(crate) struct SealAll {
    seal: SealPart,
    share: Share,
    /// The sealed fragments, grouped by the part hash that their holders report.
    contents: BTreeMap<ContentHash, BTreeSet<(u8, NodeId)>>,
}

impl SealAll {
    pub(crate) fn new(key: &RecordKey, seal: SealPart, policy: Policy) -> SealAll {
        let upload = UploadName { key: key.key_hash(), upload: seal.upload };
        let share = Share::new(upload, seal.place.clone(), policy);
        SealAll { seal, share, contents: BTreeMap::new() }
    }

    fn evaluate(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !turn.open.is_empty() {
            return Progress::Waiting;
        }
        let (share, upload) = (&self.share, self.share.upload);
        // Holders store the hash sent with each piece, so they disagree only if a piece was sent twice with different bytes.
        let Some((hash, held)) = self.contents.iter().find(|(_, held)| share.is_safe(held)) else {
            return share.fail(turn, self.contents.values().map(BTreeSet::len).max().unwrap_or(0));
        };
        let PartPlace { id, partition, coding, .. } = share.place;
        let holders = match Planted::ConfirmsPlannedHolders.is_armed(turn.options.planted) {
            true => (0u8..).zip(share.place.holders.iter().copied()).collect(),
            false => held.iter().copied().collect(),
        };
        share.tell_holders(turn, &BulkMessage::Confirm { upload, part: id, holders });
        let part = Part { id, partition, coding, length: self.seal.length, hash: *hash };
        turn.answer(Response::Sealed(Sealed { part }))
    }
}

impl Task for SealAll {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let SealPart { upload, length, .. } = self.seal;
        let (key, part) = (self.share.upload.key, self.share.place.id);
        self.share.ask(turn, |index| BulkMessage::Seal {
            name: FragmentName { key, upload, part, index },
            length,
        });
        self.evaluate(turn)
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
        self.evaluate(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.share.give_up(turn);
        self.evaluate(turn)
    }
}
