//! Fragment reconstruction: computes the missing fragments of a part from the others, and writes them to their target nodes.
//!
//! Each piece is read through the normal read path and erasure-coded again. The new fragments are sealed only if the pieces together match
//! the part's hash. The next piece is read while the previous one is written. The task replies only if it has sealed a fragment.
//!
//! The task has to hash each piece anyway, so the holders skip their checksums. Only a piece with the wrong hash is read again with them.

use bytes::Bytes;
use kvorum_protocol::message::{
    GetRange, Nothing, Request, RequestOptions, Response, TaskKind, UnverifiedRange,
};
use kvorum_protocol::{Actor, ContentHash, OperationId, Part, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::{FragmentHead, FragmentName};

use crate::bulk::maintenance::targets::Move;
use crate::bulk::message::{BulkMessage, FragmentWrite, UploadName};
use crate::bulk::task::{Progress, Question, Task, Turn};
use crate::engine::Verdict;
use crate::engine::planted::Planted;

/// Who verifies the bytes of a read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Verifier {
    Task,
    Holders,
}

pub(crate) struct Reconstruct {
    key: RecordKey,
    upload: Actor,
    number: u32,
    part: Part,
    moves: Vec<Move>,
    /// The hashes of the pieces that were written.
    pieces: Vec<ContentHash>,
    /// A piece that was read, with its hash. It waits until the previous one is written.
    next: Option<(Bytes, ContentHash)>,
    is_sealing: bool,
}

impl Reconstruct {
    pub(crate) fn new(
        (key, upload): (RecordKey, Actor),
        (number, part): (u32, Part),
        mut moves: Vec<Move>,
    ) -> Reconstruct {
        // A fragment that is to be stored twice is copied afterwards.
        moves.sort_unstable();
        moves.dedup_by_key(|(index, _)| *index);
        let (pieces, next) = (Vec::new(), None);
        Reconstruct { key, upload, number, part, moves, pieces, next, is_sealing: false }
    }

    /// The number of the current request for a fragment. It changes with each step, so that duplicate replies are ignored.
    fn number_of(&self, (index, _): Move) -> u32 {
        (self.pieces.len() as u32 + u32::from(self.is_sealing)) << u8::BITS | u32::from(index)
    }

    fn begin(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.read(turn, Verifier::Task);
        self.advance(turn)
    }

    /// Writes the next piece if it was read, or seals after the last one. No write is in flight.
    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.wait_long();
        let Part { coding, length, hash, .. } = self.part;
        if self.pieces.len() as u32 == coding.pieces(length) {
            // After a mismatch, the unsealed fragments expire.
            let is_right = ContentHash::of_part(&self.pieces) == hash;
            return if is_right { self.seal(turn) } else { Progress::Done };
        }
        match self.next.take() {
            Some((bytes, piece_hash)) => self.write(turn, &bytes, piece_hash),
            None => Progress::Waiting,
        }
    }

    /// Requests the next piece, if there is one.
    fn read(&self, turn: &mut Turn<'_>, verifier: Verifier) {
        let (Part { coding, length, .. }, piece) = (self.part, self.pieces.len() as u32);
        if piece == coding.pieces(length) {
            return;
        }
        let RecordKey { bucket, key, .. } = self.key.clone();
        let (offset, part) = (piece * coding.piece_bytes, self.part);
        let length = coding.piece_length(length, piece);
        let options = RequestOptions::new(OperationId(0));
        let (upload, unverified) = (self.upload, verifier == Verifier::Task);
        let range = GetRange { bucket, key, upload, part, offset, length, options, unverified };
        turn.request = Some(Request::GetRange(range));
    }

    /// Keeps a piece that was read, and writes it unless the previous one is still being written.
    fn accept(&mut self, turn: &mut Turn<'_>, bytes: Bytes, hash: ContentHash) -> Progress {
        self.next = Some((bytes, hash));
        if turn.open.is_empty() { self.advance(turn) } else { Progress::Waiting }
    }

    fn write(&mut self, turn: &mut Turn<'_>, bytes: &Bytes, piece_hash: ContentHash) -> Progress {
        let Part { id: part, partition, coding, .. } = self.part;
        let needs_parity = self.moves.iter().any(|(index, _)| *index >= coding.data);
        let fragments = if needs_parity { coding.encode(bytes) } else { coding.split(bytes) };
        let (piece, piece_length) = (self.pieces.len() as u32, bytes.len() as u32);
        self.pieces.push(piece_hash);
        *turn.alarm_ns = turn.now.after_ms(turn.options.hand_over_ms);
        self.moves.retain(|(_, node)| turn.reaches(*node));
        for (index, node) in self.moves.clone() {
            let (key, upload, number) = (self.key.clone(), self.upload, self.number);
            let head = FragmentHead { key, upload, part, number, partition, coding, index };
            let bytes = fragments[usize::from(index)].clone();
            let write =
                FragmentWrite { head, piece, piece_length, piece_hash, bytes, is_repair: true };
            turn.ask(node, self.number_of((index, node)), BulkMessage::Write(write));
        }
        if self.moves.is_empty() {
            return Progress::Done;
        }
        self.read(turn, Verifier::Task);
        Progress::Waiting
    }

    fn seal(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.is_sealing = true;
        *turn.alarm_ns = turn.now.after_ms(turn.options.hand_over_ms);
        let (key, upload, part) = (self.key.key_hash(), self.upload, self.part.id);
        for (index, node) in self.moves.clone() {
            let name = FragmentName { key, upload, part, index };
            let length = self.part.length;
            turn.ask(node, self.number_of((index, node)), BulkMessage::Seal { name, length });
        }
        if self.moves.is_empty() { Progress::Done } else { Progress::Waiting }
    }
}

impl Task for Reconstruct {
    /// Checks first that the value was not replaced. Reconstruction would otherwise restore fragments that others have just collected.
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if Planted::MendedUnasked.is_armed(turn.options.planted) {
            return self.begin(turn);
        }
        let (key, upload) = (self.key.clone(), self.upload);
        let work = Some((TaskKind::Mendings, self.part.length as usize));
        turn.look_up = Some(Question::for_maintenance(key, upload, work));
        turn.wait_long();
        Progress::Waiting
    }

    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        match verdict {
            Verdict::Value { manifest, .. } if manifest.parts.contains(&self.part) => {
                self.begin(turn)
            }
            Verdict::Open | Verdict::Corrupt => self.begin(turn),
            _ => Progress::Done,
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        match response {
            Response::Range(range) => {
                let hash = ContentHash::of_piece(&range.bytes);
                self.accept(turn, range.bytes, hash)
            }
            Response::UnverifiedRange(UnverifiedRange { piece_hashes, bytes }) => {
                let hash = ContentHash::of_piece(&bytes);
                let offset = self.pieces.len() as u32 * self.part.coding.piece_bytes;
                if self.part.has_piece(offset, hash, &piece_hashes) {
                    return self.accept(turn, bytes, hash);
                }
                // The holder will now find its corrupt fragment, and the piece is decoded from others.
                self.read(turn, Verifier::Holders);
                Progress::Waiting
            }
            // The next round retries.
            _ => Progress::Done,
        }
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        number: u32,
        answer: BulkMessage,
    ) -> Progress {
        let is_done = matches!(answer, BulkMessage::Written | BulkMessage::Sealed(_));
        if is_done {
            turn.peers.note_write(from);
        } else {
            // Continue with the other targets.
            turn.note_refusal(from, answer.refusal());
            self.moves.retain(|(index, _)| *index != number as u8);
        }
        match turn.open.is_empty() {
            false => Progress::Waiting,
            true if self.is_sealing || self.moves.is_empty() => {
                let (key, upload) = (self.key.key_hash(), self.upload);
                turn.locations.forget(UploadName { key, upload });
                match self.moves.is_empty() {
                    true => Progress::Done,
                    false => turn.answer(Response::Done(Nothing {})),
                }
            }
            true => self.advance(turn),
        }
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Done
    }
}
