//! Scans log segments, skipping corrupt frames.
//!
//! After a bad frame, the scan searches for the next valid one. Magic, offset and keyed checksum rule out false matches. If it finds none,
//! the segment ends at the bad frame. Recovery knows what was written later, and decides whether that is corruption or a torn tail.

use bytes::Bytes;

use super::{
    BatchHeader, FRAME_HEADER_BYTES, Frame, FrameKind, Handle, Location, Logged, MAGIC_OFFSET,
    SegmentId, SegmentKey, parse_frame,
};
use crate::files::{File, FileError, Files};

/// A step of a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Step<'a> {
    /// A valid frame.
    Frame(Frame<'a>),
    /// Bytes that are not a valid frame, with a valid frame after them.
    Gap {
        /// Bytes skipped.
        length: u32,
    },
    /// No valid frame from here on.
    End {
        /// Offset in the segment.
        offset: u32,
    },
}

/// A scan over the bytes of a segment.
#[derive(Clone, Debug)]
pub(crate) struct Scan<'a> {
    bytes: &'a [u8],
    key: &'a SegmentKey,
    base: u32,
    position: usize,
}

/// The scan skips preallocated space in blocks of this size.
const ZEROS: [u8; 4096] = [0; 4096];

impl<'a> Scan<'a> {
    /// A scan of `bytes`, which start at offset `base` of the segment, where a frame begins.
    pub(crate) fn new(bytes: &'a [u8], key: &'a SegmentKey, base: u32) -> Scan<'a> {
        Scan { bytes, key, base, position: 0 }
    }

    fn at(&self, position: usize) -> Option<Frame<'a>> {
        parse_frame(self.bytes.get(position..)?, self.key, self.base + position as u32)
    }

    /// Advances the scan. At the end, it keeps returning [`Step::End`].
    pub(crate) fn step(&mut self) -> Step<'a> {
        if let Some(frame) = self.at(self.position) {
            self.position += frame.length() as usize;
            return Step::Frame(frame);
        }
        match self.next_valid() {
            Some(position) => {
                let length = (position - self.position) as u32;
                self.position = position;
                Step::Gap { length }
            }
            None => Step::End { offset: self.base + self.position as u32 },
        }
    }

    fn next_valid(&self) -> Option<usize> {
        let magic = self.key.magic();
        let mut position = self.position + 1;
        while position + MAGIC_OFFSET < self.bytes.len() {
            let rest = &self.bytes[position + MAGIC_OFFSET..];
            if rest.starts_with(&ZEROS) {
                // The magic does not begin with a zero, so no frame begins here.
                position += ZEROS.len();
                continue;
            }
            let step = rest.len().min(ZEROS.len());
            match rest[..step].iter().position(|byte| *byte == magic[0]) {
                None => position += step,
                Some(skip) => {
                    position += skip;
                    if self.at(position).is_some() {
                        return Some(position);
                    }
                    position += 1;
                }
            }
        }
        None
    }
}

/// A piece of a segment.
#[derive(Debug)]
pub(crate) enum Piece {
    /// A batch begins.
    Batch {
        offset: u32,
        header: BatchHeader,
    },
    Entry(ScannedEntry),
    /// Bytes that are not a valid frame, with a readable one after them.
    Gap {
        offset: u32,
        length: u32,
    },
}

/// An entry found in a segment.
#[derive(Clone, Debug)]
pub(crate) struct ScannedEntry {
    pub(crate) location: Location,
    pub(crate) sequence: u64,
    pub(crate) logged: Logged,
}

/// Reads from `start` to `end`, or to the end of the file. Reads twice, and a third time if the results differ or one fails. Corrupt frames
/// are discarded permanently, so a transient bit error must not count as corruption.
pub(crate) fn read_bytes<F: Files>(
    handle: &Handle<F>,
    start: u32,
    end: u32,
) -> Result<Bytes, FileError> {
    let first = read_once(handle, start, end);
    match (first, read_once(handle, start, end)) {
        (Ok(first), Ok(second)) if first == second => Ok(first),
        _ => read_once(handle, start, end),
    }
}

pub(crate) fn read_once<F: Files>(
    handle: &Handle<F>,
    start: u32,
    end: u32,
) -> Result<Bytes, FileError> {
    Ok(handle.file.read_to_vec(start.into(), end.saturating_sub(start) as usize)?.into())
}

/// Visits all pieces of `bytes`, which start at offset `base` of the segment. Returns the offset after the last one.
pub(crate) fn walk(
    segment: SegmentId,
    key: &SegmentKey,
    base: u32,
    bytes: &Bytes,
    visit: &mut dyn FnMut(Piece),
) -> u32 {
    let mut scan = Scan::new(bytes, key, base);
    let mut position = base;
    loop {
        match scan.step() {
            Step::Frame(frame) => {
                visit(piece(segment, &frame, bytes));
                position = frame.offset + frame.length();
            }
            Step::Gap { length } => {
                visit(Piece::Gap { offset: position, length });
                position += length;
            }
            Step::End { offset } => return offset,
        }
    }
}

fn piece(segment: SegmentId, frame: &Frame<'_>, bytes: &Bytes) -> Piece {
    let (offset, length) = (frame.offset, frame.length());
    let read = match frame.kind {
        FrameKind::Batch => BatchHeader::parse(frame).map(|header| Piece::Batch { offset, header }),
        FrameKind::Record | FrameKind::Removal => Logged::read(frame, bytes).map(|logged| {
            let location = Location { segment, offset, length };
            Piece::Entry(ScannedEntry { location, sequence: frame.sequence, logged })
        }),
    };
    read.unwrap_or(Piece::Gap { offset, length })
}

/// A part of a segment that begins and ends with whole frames.
#[derive(Debug, Default)]
pub(crate) struct Window {
    pub(crate) found: Vec<ScannedEntry>,
    /// The number of bytes that belong to no valid frame.
    pub(crate) damaged: u32,
    /// Where the next part begins.
    pub(crate) next: u32,
}

/// Reads about `budget` bytes of a segment from `offset`, where a frame begins, or more if that frame is longer. The segment ends
/// at `end`.
pub(crate) fn read_window<F: Files>(
    handle: &Handle<F>,
    segment: SegmentId,
    (offset, end): (u32, u32),
    budget: usize,
) -> Result<Window, FileError> {
    let mut wanted = budget.max(FRAME_HEADER_BYTES);
    loop {
        let window_end = offset.saturating_add(u32::try_from(wanted).unwrap_or(u32::MAX)).min(end);
        let bytes = read_bytes(handle, offset, window_end)?;
        let mut window = Window::default();
        let reached = walk(segment, &handle.key, offset, &bytes, &mut |piece| match piece {
            Piece::Entry(entry) => window.found.push(entry),
            Piece::Gap { length, .. } => window.damaged += length,
            Piece::Batch { .. } => {}
        });
        if window_end < end && reached == offset {
            // The frame is larger than the window, or the corruption extends beyond it.
            wanted = wanted.saturating_mul(4);
            continue;
        }
        window.next = if window_end == end { end } else { reached };
        if window_end == end {
            window.damaged += end - reached;
        }
        return Ok(window);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_protocol::{
        Actor, Change, EncodedSet, Key, OperationId, Record, RecordKey, Replaces, Space, VersionSet,
    };
    use kvorum_ring::{ClassId, NodeId, PartitionId};

    use super::{Piece, Scan, Step};
    use crate::fuzz::Target;
    use crate::log::{BatchHeader, FrameKind, SegmentId, SegmentKey, append_frame};

    fn segment(zeros_behind: usize) -> (Vec<u8>, SegmentKey) {
        let key = SegmentKey::new(9, SegmentId(1));
        let mut out = Vec::new();
        for sequence in 1..=3 {
            append_frame(&mut out, &key, 100, FrameKind::Record, sequence, |out| {
                out.extend_from_slice(&[7; 40])
            });
        }
        out.resize(out.len() + zeros_behind, 0);
        (out, key)
    }

    fn walk(bytes: &[u8], key: &SegmentKey) -> (Vec<u64>, Vec<u32>, u32) {
        let (mut sequences, mut gaps) = (Vec::new(), Vec::new());
        let mut scan = Scan::new(bytes, key, 100);
        loop {
            match scan.step() {
                Step::Frame(frame) => sequences.push(frame.sequence),
                Step::Gap { length } => gaps.push(length),
                Step::End { offset } => return (sequences, gaps, offset),
            }
        }
    }

    #[test]
    fn a_walk_ends_where_the_frames_end() {
        for zeros in [0, 1, 31, 4_095, 20_000] {
            let (bytes, key) = segment(zeros);
            assert_eq!(walk(&bytes, &key), (vec![1, 2, 3], vec![], 100 + 3 * 72), "{zeros} zeros");
        }
    }

    #[test]
    fn a_bad_frame_costs_itself_only() {
        for byte in 72..144 {
            let (mut bytes, key) = segment(50);
            bytes[byte] ^= 0x40;
            assert_eq!(walk(&bytes, &key), (vec![1, 3], vec![72], 100 + 3 * 72), "byte {byte}");
        }
        let (mut bytes, key) = segment(50);
        bytes[3 * 72 - 1] ^= 1;
        assert_eq!(walk(&bytes, &key), (vec![1, 2], vec![], 100 + 2 * 72));
    }

    #[test]
    fn a_batch_header_reads_back() {
        let key = SegmentKey::new(9, SegmentId(1));
        let header = BatchHeader {
            number: 5,
            first_of_run: 2,
            synced_sequence: 1 << 50,
            frames: 3,
            bytes: 99,
            other_frames: 1,
        };
        let mut out = Vec::new();
        header.append(&mut out, &key, 0);
        assert_eq!(out.len(), BatchHeader::FRAME_BYTES);
        let Step::Frame(frame) = Scan::new(&out, &key, 0).step() else { panic!("no frame") };
        assert_eq!(BatchHeader::parse(&frame), Some(header));
    }

    /// The kind and the payload of a batch's header, a hint and a removal.
    fn payloads() -> [Vec<u8>; 3] {
        let (bucket, key) = ("b".parse().unwrap(), Key::new("k").unwrap());
        let key =
            RecordKey::hashed(ClassId(0), PartitionId(5), bucket, key).in_space(Space::Hinted);
        let change = Change::Value { bytes: "v".into(), expires_at_ms: None };
        let minted = VersionSet::empty().mint(Actor(7), Replaces::Nothing, change, OperationId(9));
        let record = Record::new(key.clone(), EncodedSet::new(&minted.unwrap().set));
        let mut hint = vec![FrameKind::Record.to_byte()];
        Record { hinted_for: vec![NodeId(3)], ..record }.encode(&mut hint);
        let removal =
            [&[FrameKind::Removal.to_byte(), 1, 0, 0, 0][..], &key.to_index_bytes()].concat();
        [vec![FrameKind::Batch.to_byte(); 1 + BatchHeader::PAYLOAD_BYTES], hint, removal]
    }

    /// The fuzzed frame is placed between two valid ones. An input counts as accepted if all three are read.
    #[test]
    fn fuzz_segments() {
        let (key, payloads) = (SegmentKey::new(9, SegmentId(1)), payloads());
        let seal = |body: &[u8]| {
            let mut out = Vec::new();
            for body in [&payloads[0][..], body, &payloads[2]] {
                let (kind, payload) = body.split_first().unwrap_or((&0, &[]));
                let kind = FrameKind::from_byte(*kind).unwrap_or(FrameKind::Record);
                append_frame(&mut out, &key, 100, kind, 7, |out| out.extend_from_slice(payload));
            }
            out
        };
        Target::new(&payloads).sealed(seal).run(|input| {
            let (mut next, mut read) = (100, 0);
            let end = super::walk(
                SegmentId(1),
                &key,
                100,
                &Bytes::copy_from_slice(input),
                &mut |piece| {
                    read += u32::from(!matches!(piece, Piece::Gap { .. }));
                    let (offset, length) = match piece {
                        Piece::Batch { offset, .. } => (offset, BatchHeader::FRAME_BYTES as u32),
                        Piece::Entry(found) => (found.location.offset, found.location.length),
                        Piece::Gap { offset, length } => (offset, length),
                    };
                    assert!(offset == next && length > 0, "every byte is told of once");
                    next += length;
                },
            );
            assert!(end == next && end as usize <= 100 + input.len());
            (read == 3).then_some(())
        });
    }
}
