//! The write-ahead log: the segment file format and the cache of open segments.
//!
//! The log is a shard's only durable copy of its records. Segments are append-only files of fixed size. A commit appends one *batch* and
//! syncs it before the next is written. A batch header therefore proves that the earlier batches were durable, which lets recovery
//! distinguish a torn tail from corruption of acknowledged records. Large records go to separate *bulk* segments, so that compacting small
//! records never copies large ones.
//!
//! A segment is a header of one sector, then frames. A frame is a 32-byte header and a payload; all numbers are little-endian:
//!
//! | bytes | what |
//! |---|---|
//! | 0..8 | checksum of everything after it: the first 8 bytes of keyed BLAKE3 |
//! | 8..12 | the segment's magic |
//! | 12..16 | the frame's own offset in the segment |
//! | 16..20 | length of the payload |
//! | 20 | kind |
//! | 21..24 | zero |
//! | 24..32 | sequence (of a batch header: the batch's number) |
//!
//! The checksum key and the magic are derived from the store id and segment id, so a frame is valid only at its own offset, segment and
//! store. This rejects stale bytes in a reused file, misdirected writes, and values that imitate a frame.

pub(crate) mod committer;
pub(crate) mod corrupt;
pub(crate) mod last_sync;
pub(crate) mod scan;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use kvorum_protocol::{Record, RecordKey};

use crate::files::{FileError, Files};
use crate::limits;

/// The number of a segment. It is never used twice in a shard's life, not even for a reused file, so frames of different
/// generations cannot be confused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SegmentId(pub u32);

impl fmt::Display for SegmentId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:08x}", self.0)
    }
}

/// Where a frame is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Location {
    /// The segment.
    pub segment: SegmentId,
    /// Byte offset of the frame's header in the segment's file.
    pub offset: u32,
    /// Bytes of the whole frame, header included.
    pub length: u32,
}

/// Bytes of the header at the start of a segment. One sector, so that it is never torn.
pub(crate) const SEGMENT_HEADER_BYTES: u32 = 512;

const SEGMENT_MAGIC: &[u8; 8] = b"kvorumsg";
/// The version of the segment format: header, frames, batches.
const SEGMENT_FORMAT: u16 = 1;
/// Bytes of the header that its checksum covers.
const SEGMENT_HEADER_COVERED: usize = 8 + 2 + 1 + 1 + 4 + 4 + 16 + 8;

/// Segments are of two kinds, so that compaction of small records never copies large ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum SegmentKind {
    /// For records of ordinary size, and one copy of each removal marker.
    Main,
    /// For large records, and the other copy of each removal marker.
    Bulk,
}

impl SegmentKind {
    pub(crate) fn to_byte(self) -> u8 {
        match self {
            SegmentKind::Main => 0,
            SegmentKind::Bulk => 1,
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Option<SegmentKind> {
        match byte {
            0 => Some(SegmentKind::Main),
            1 => Some(SegmentKind::Bulk),
            _ => None,
        }
    }

    fn suffix(self) -> &'static str {
        match self {
            SegmentKind::Main => ".main",
            SegmentKind::Bulk => ".bulk",
        }
    }
}

/// A parsed file name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FileName {
    Segment(SegmentId, SegmentKind),
    /// A preallocated file that waits to become a segment.
    Spare(u32),
}

impl FileName {
    /// Parses a name; `None` for files that are not segments.
    pub(crate) fn parse(name: &str) -> Option<FileName> {
        let (stem, suffix) = name.split_at_checked(8)?;
        let number = u32::from_str_radix(stem, 16).ok()?;
        let parsed = match suffix {
            ".main" => FileName::Segment(SegmentId(number), SegmentKind::Main),
            ".bulk" => FileName::Segment(SegmentId(number), SegmentKind::Bulk),
            ".spare" => FileName::Spare(number),
            _ => return None,
        };
        (parsed.to_string() == name).then_some(parsed)
    }
}

impl std::fmt::Display for FileName {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            FileName::Segment(id, kind) => write!(formatter, "{id}{}", kind.suffix()),
            FileName::Spare(number) => write!(formatter, "{number:08x}.spare"),
        }
    }
}

/// Whether a spare's bytes have been written. A spare with an odd number is only [reserved](crate::files::reserve), for a bulk segment.
pub(crate) const fn is_filled(spare: u32) -> bool {
    spare.is_multiple_of(2)
}

pub(crate) fn segment_name(id: SegmentId, kind: SegmentKind) -> String {
    FileName::Segment(id, kind).to_string()
}

/// A segment's header. Frames do not depend on it; it identifies the store that a file belongs to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentHeader {
    pub(crate) kind: SegmentKind,
    pub(crate) shard: u16,
    pub(crate) id: SegmentId,
    pub(crate) store_id: u128,
    /// The number of its first batch.
    pub(crate) first_batch: u64,
}

impl SegmentHeader {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(SEGMENT_HEADER_BYTES as usize);
        out.extend_from_slice(SEGMENT_MAGIC);
        out.extend_from_slice(&SEGMENT_FORMAT.to_le_bytes());
        out.extend_from_slice(&[self.kind.to_byte(), 0]);
        out.extend_from_slice(&u32::from(self.shard).to_le_bytes());
        out.extend_from_slice(&self.id.0.to_le_bytes());
        out.extend_from_slice(&self.store_id.to_be_bytes());
        out.extend_from_slice(&self.first_batch.to_le_bytes());
        let checksum = blake3::hash(&out);
        out.extend_from_slice(checksum.as_bytes());
        out.resize(SEGMENT_HEADER_BYTES as usize, 0);
        out
    }

    /// Reads a header; `None` when it is damaged or of another format.
    pub(crate) fn decode(bytes: &[u8]) -> Option<SegmentHeader> {
        let covered = bytes.get(..SEGMENT_HEADER_COVERED)?;
        if bytes.get(SEGMENT_HEADER_COVERED..SEGMENT_HEADER_COVERED + 32)?
            != blake3::hash(covered).as_bytes()
        {
            return None;
        }
        let (magic, rest) = covered.split_first_chunk::<8>()?;
        let (format, rest) = rest.split_first_chunk::<2>()?;
        let ([kind, _], rest) = rest.split_first_chunk::<2>()?;
        let (shard, rest) = rest.split_first_chunk::<4>()?;
        let (id, rest) = rest.split_first_chunk::<4>()?;
        let (store_id, rest) = rest.split_first_chunk::<16>()?;
        let (first_batch, _) = rest.split_first_chunk::<8>()?;
        if magic != SEGMENT_MAGIC || u16::from_le_bytes(*format) != SEGMENT_FORMAT {
            return None;
        }
        Some(SegmentHeader {
            kind: SegmentKind::from_byte(*kind)?,
            shard: u16::try_from(u32::from_le_bytes(*shard)).ok()?,
            id: SegmentId(u32::from_le_bytes(*id)),
            store_id: u128::from_be_bytes(*store_id),
            first_batch: u64::from_le_bytes(*first_batch),
        })
    }
}

/// An open segment.
pub(crate) struct Handle<F: Files> {
    pub(crate) file: F::File,
    pub(crate) key: SegmentKey,
    /// The reference bit of the CLOCK algorithm.
    is_used: AtomicBool,
}

/// The open segments, and the hand of the CLOCK algorithm.
struct Open<F: Files> {
    handles: BTreeMap<SegmentId, Arc<Handle<F>>>,
    hand: SegmentId,
}

impl<F: Files> Default for Open<F> {
    fn default() -> Open<F> {
        Open { handles: BTreeMap::new(), hand: SegmentId::default() }
    }
}

impl<F: Files> Open<F> {
    /// Closes the next segment that was not used since the CLOCK hand last passed it.
    fn close_one(&mut self) {
        for _ in 0..=2 * self.handles.len() {
            let next = self.handles.range(self.hand..).next().or(self.handles.iter().next());
            let Some((id, handle)) = next else { return };
            let id = *id;
            self.hand = SegmentId(id.0.wrapping_add(1));
            if !handle.is_used.swap(false, Ordering::Relaxed) {
                self.handles.remove(&id);
                return;
            }
        }
    }
}

/// The open segment files, shared by the workers through clones. Their number is bounded, because a log has a file for every 64 MiB and
/// descriptors are limited. The CLOCK algorithm (Corbató 1968) chooses which one is closed. The lock is held for lookups only, never during
/// I/O.
pub(crate) struct Handles<F: Files> {
    files: Arc<F>,
    store_id: u128,
    open: Arc<RwLock<Open<F>>>,
}

impl<F: Files> Clone for Handles<F> {
    fn clone(&self) -> Handles<F> {
        Handles { files: self.files.clone(), store_id: self.store_id, open: self.open.clone() }
    }
}

impl<F: Files> Handles<F> {
    pub(crate) fn new(files: Arc<F>, store_id: u128) -> Handles<F> {
        Handles { files, store_id, open: Arc::default() }
    }

    pub(crate) fn files(&self) -> &F {
        &self.files
    }

    pub(crate) fn store_id(&self) -> u128 {
        self.store_id
    }

    /// The handle of a segment, if it is open.
    pub(crate) fn get(&self, id: SegmentId) -> Option<Arc<Handle<F>>> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let handle = open.handles.get(&id)?;
        handle.is_used.store(true, Ordering::Relaxed);
        Some(handle.clone())
    }

    /// Opens an existing segment's file.
    pub(crate) fn open(
        &self,
        id: SegmentId,
        kind: SegmentKind,
    ) -> Result<Arc<Handle<F>>, FileError> {
        match self.get(id) {
            Some(handle) => Ok(handle),
            None => Ok(self.adopt(id, self.files.open(&segment_name(id, kind))?)),
        }
    }

    /// Adds an open file to the cache.
    pub(crate) fn adopt(&self, id: SegmentId, file: F::File) -> Arc<Handle<F>> {
        let (key, is_used) = (SegmentKey::new(self.store_id, id), AtomicBool::new(true));
        let handle = Arc::new(Handle { file, key, is_used });
        let mut open = self.open.write().unwrap_or_else(PoisonError::into_inner);
        while open.handles.len() >= limits::OPEN_SEGMENTS {
            open.close_one();
        }
        open.handles.insert(id, handle.clone());
        handle
    }

    /// Drops a segment's handle. The file closes when its last user is done.
    pub(crate) fn forget(&self, id: SegmentId) {
        self.open.write().unwrap_or_else(PoisonError::into_inner).handles.remove(&id);
    }
}

/// Bytes of a frame in front of its payload.
pub(crate) const FRAME_HEADER_BYTES: usize = 32;
/// Offset of the magic in a frame.
pub(crate) const MAGIC_OFFSET: usize = 8;

/// What a frame holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FrameKind {
    /// The header of a batch's part in this segment.
    Batch,
    Record,
    Removal,
}

impl FrameKind {
    fn to_byte(self) -> u8 {
        match self {
            FrameKind::Batch => 1,
            FrameKind::Record => 2,
            FrameKind::Removal => 3,
        }
    }

    fn from_byte(byte: u8) -> Option<FrameKind> {
        match byte {
            1 => Some(FrameKind::Batch),
            2 => Some(FrameKind::Record),
            3 => Some(FrameKind::Removal),
            _ => None,
        }
    }
}

/// Key and magic of a segment's frames.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SegmentKey {
    key: [u8; 32],
    magic: [u8; 4],
}

impl SegmentKey {
    pub(crate) fn new(store_id: u128, segment: SegmentId) -> SegmentKey {
        let mut material = [0; 20];
        material[..16].copy_from_slice(&store_id.to_be_bytes());
        material[16..].copy_from_slice(&segment.0.to_be_bytes());
        let key = blake3::derive_key("kvorum store 1: segment frames", &material);
        let [m0, m1, m2, m3] = [key[0] | 1, key[9], key[18], key[27]];
        SegmentKey { key, magic: [m0, m1, m2, m3] }
    }

    /// Four bytes that appear in every frame of the segment, never all zero.
    pub(crate) fn magic(&self) -> [u8; 4] {
        self.magic
    }

    fn checksum(&self, covered: &[u8]) -> [u8; 8] {
        let hash = blake3::keyed_hash(&self.key, covered);
        let mut checksum = [0; 8];
        checksum.copy_from_slice(&hash.as_bytes()[..8]);
        checksum
    }
}

/// A valid frame, read in place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: FrameKind,
    pub(crate) sequence: u64,
    pub(crate) payload: &'a [u8],
    /// Where the frame is in its segment.
    pub(crate) offset: u32,
}

impl Frame<'_> {
    /// Bytes of the whole frame.
    pub(crate) fn length(&self) -> u32 {
        (FRAME_HEADER_BYTES + self.payload.len()) as u32
    }
}

/// Appends a frame to `out`, whose first byte is at offset `base` of the segment. Returns the frame's offset and length.
pub(crate) fn append_frame(
    out: &mut Vec<u8>,
    key: &SegmentKey,
    base: u32,
    kind: FrameKind,
    sequence: u64,
    write_payload: impl FnOnce(&mut Vec<u8>),
) -> (u32, u32) {
    let start = out.len();
    let offset = base + start as u32;
    out.extend_from_slice(&[0; MAGIC_OFFSET]);
    out.extend_from_slice(&key.magic);
    out.extend_from_slice(&offset.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&[kind.to_byte(), 0, 0, 0]);
    out.extend_from_slice(&sequence.to_le_bytes());
    write_payload(out);
    let length = (out.len() - start - FRAME_HEADER_BYTES) as u32;
    out[start + 16..start + 20].copy_from_slice(&length.to_le_bytes());
    let checksum = key.checksum(&out[start + MAGIC_OFFSET..]);
    out[start..start + MAGIC_OFFSET].copy_from_slice(&checksum);
    (offset, length + FRAME_HEADER_BYTES as u32)
}

/// The frame at the start of `bytes`, which start at `offset` of the segment; `None` when there is no valid one.
pub(crate) fn parse_frame<'a>(bytes: &'a [u8], key: &SegmentKey, offset: u32) -> Option<Frame<'a>> {
    let frame = parse_unverified(bytes, key, offset)?;
    let (checksum, covered) = bytes[..frame.length() as usize].split_at(MAGIC_OFFSET);
    (key.checksum(covered) == checksum).then_some(frame)
}

/// Like [`parse_frame`], but ignores the checksum.
pub(crate) fn parse_unverified<'a>(
    bytes: &'a [u8],
    key: &SegmentKey,
    offset: u32,
) -> Option<Frame<'a>> {
    let covered = bytes.get(MAGIC_OFFSET..)?;
    let header = covered.first_chunk::<{ FRAME_HEADER_BYTES - MAGIC_OFFSET }>()?;
    if header[..4] != key.magic || le_u32(&header[4..8]) != offset || header[13..16] != [0; 3] {
        return None;
    }
    let length = le_u32(&header[8..12]) as usize;
    let kind = FrameKind::from_byte(header[12])?;
    let covered = covered.get(..header.len().checked_add(length)?)?;
    let mut sequence = [0; 8];
    sequence.copy_from_slice(&header[16..24]);
    Some(Frame {
        kind,
        sequence: u64::from_le_bytes(sequence),
        payload: &covered[header.len()..],
        offset,
    })
}

fn le_u32(bytes: &[u8]) -> u32 {
    bytes.iter().rev().fold(0, |value, byte| value << 8 | u32::from(*byte))
}

/// The header of a batch's part in one segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchHeader {
    /// The batch's number, counting from 1 without a gap.
    pub(crate) number: u64,
    /// The first batch of this run of the committer. Every batch from that one on was synced before this one was written. This proves
    /// nothing about the last batch of an earlier run.
    pub(crate) first_of_run: u64,
    /// Every sequence up to this one was synced before this batch was written.
    pub(crate) synced_sequence: u64,
    /// Frames of the batch in this segment.
    pub(crate) frames: u32,
    /// Their bytes.
    pub(crate) bytes: u32,
    /// Frames of the batch in the other kind of segment.
    pub(crate) other_frames: u32,
}

impl BatchHeader {
    const PAYLOAD_BYTES: usize = 28;

    /// Bytes of the header's frame.
    pub(crate) const FRAME_BYTES: usize = FRAME_HEADER_BYTES + BatchHeader::PAYLOAD_BYTES;

    /// Appends the header's frame.
    pub(crate) fn append(&self, out: &mut Vec<u8>, key: &SegmentKey, base: u32) {
        append_frame(out, key, base, FrameKind::Batch, self.number, |out| {
            out.extend_from_slice(&self.first_of_run.to_le_bytes());
            out.extend_from_slice(&self.synced_sequence.to_le_bytes());
            for number in [self.frames, self.bytes, self.other_frames] {
                out.extend_from_slice(&number.to_le_bytes());
            }
        });
    }

    /// Reads a header from its frame; `None` when the payload has another length (a later format).
    pub(crate) fn parse(frame: &Frame<'_>) -> Option<BatchHeader> {
        let payload = <[u8; BatchHeader::PAYLOAD_BYTES]>::try_from(frame.payload).ok()?;
        let (first, rest) = payload.split_first_chunk::<8>()?;
        let (sequence, rest) = rest.split_first_chunk::<8>()?;
        let (numbers, _) = rest.as_chunks::<4>();
        let [frames, bytes, other_frames] =
            <[[u8; 4]; 3]>::try_from(numbers).ok()?.map(u32::from_le_bytes);
        let [first_of_run, synced_sequence] = [*first, *sequence].map(u64::from_le_bytes);
        Some(BatchHeader {
            number: frame.sequence,
            first_of_run,
            synced_sequence,
            frames,
            bytes,
            other_frames,
        })
    }
}

/// One entry of a batch.
#[derive(Clone, Debug)]
pub(crate) struct LogEntry {
    /// Unique in the shard. A key's newest entry has the highest sequence. Compaction preserves it.
    pub(crate) sequence: u64,
    pub(crate) body: EntryBody,
}

#[derive(Clone, Debug)]
pub(crate) enum EntryBody {
    Record(Arc<Record>),
    Removal {
        key: RecordKey,
        copies: Copies,
        /// No older version of the key is in a higher segment. `None` in a new marker: the committer fills in the highest segment
        /// that exists when it writes.
        covers_through: Option<SegmentId>,
    },
}

impl EntryBody {
    /// A new removal marker.
    pub(crate) fn removal(key: &RecordKey) -> EntryBody {
        EntryBody::Removal { key: key.detached(), copies: Copies::Both, covers_through: None }
    }

    pub(crate) fn key(&self) -> &RecordKey {
        match self {
            EntryBody::Record(record) => &record.key,
            EntryBody::Removal { key, .. } => key,
        }
    }
}

/// The segments that a removal marker is written to. A new one goes to both kinds, so that one bad sector cannot bring the record
/// back; a copy that compaction moves goes to one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Copies {
    Both,
    One(SegmentKind),
}

impl LogEntry {
    /// The kind of segment that holds the copy that the index references.
    pub(crate) fn home(&self) -> SegmentKind {
        match &self.body {
            EntryBody::Record(record) if is_bulk(record) => SegmentKind::Bulk,
            EntryBody::Removal { copies: Copies::One(kind), .. } => *kind,
            EntryBody::Record(_) | EntryBody::Removal { .. } => SegmentKind::Main,
        }
    }

    /// Whether a second copy goes to the bulk segment.
    pub(crate) fn has_bulk_copy(&self) -> bool {
        matches!(self.body, EntryBody::Removal { copies: Copies::Both, .. })
    }

    /// An upper bound for the bytes of the frame.
    pub(crate) fn size_bound(&self) -> usize {
        match &self.body {
            EntryBody::Record(record) => record_bytes(record),
            EntryBody::Removal { key, .. } => key_bytes(key) + 64,
        }
    }

    /// Writes the payload of the entry's frame.
    pub(crate) fn write_payload(&self, newest_segment: SegmentId, out: &mut Vec<u8>) {
        match &self.body {
            EntryBody::Record(record) => record.encode(out),
            EntryBody::Removal { key, covers_through, .. } => {
                out.extend_from_slice(&covers_through.unwrap_or(newest_segment).0.to_le_bytes());
                out.extend_from_slice(&key.to_index_bytes());
            }
        }
    }

    pub(crate) fn frame_kind(&self) -> FrameKind {
        match self.body {
            EntryBody::Record(_) => FrameKind::Record,
            EntryBody::Removal { .. } => FrameKind::Removal,
        }
    }
}

/// Whether a record is too large for a main segment.
pub(crate) fn is_bulk(record: &Record) -> bool {
    record.set.encoded().len() > limits::BULK_RECORD_BYTES
}

/// An upper bound for the bytes of a record's frame, and about what it takes in memory.
pub(crate) fn record_bytes(record: &Record) -> usize {
    // Head, mark and field tags stay below a hundred bytes, and each hinted owner below eighteen.
    let fixed = FRAME_HEADER_BYTES + 100;
    let surplus = record.surplus.encoded().len();
    fixed
        + key_bytes(&record.key)
        + record.set.encoded().len()
        + record.hinted_for.len() * 18
        + surplus
}

fn key_bytes(key: &RecordKey) -> usize {
    key.bucket.as_bytes().len() + key.key.as_bytes().len()
}

/// An entry read back from its frame.
#[derive(Clone, Debug)]
pub(crate) enum Logged {
    Record(Record),
    Removal { key: RecordKey, covers_through: SegmentId },
}

impl Logged {
    pub(crate) fn key(&self) -> &RecordKey {
        match self {
            Logged::Record(record) => &record.key,
            Logged::Removal { key, .. } => key,
        }
    }

    pub(crate) fn is_removal(&self) -> bool {
        matches!(self, Logged::Removal { .. })
    }

    /// A copy that does not keep the segment's bytes in memory.
    pub(crate) fn detached(self) -> Logged {
        match self {
            Logged::Record(record) => {
                let (key, set) = (record.key.detached(), record.set.detached());
                Logged::Record(Record { key, set, ..record })
            }
            Logged::Removal { key, covers_through } => {
                Logged::Removal { key: key.detached(), covers_through }
            }
        }
    }

    /// Decodes a frame's payload, which is a slice of `bytes`; `None` if it is not a valid entry.
    pub(crate) fn read(frame: &Frame<'_>, bytes: &Bytes) -> Option<Logged> {
        match frame.kind {
            FrameKind::Batch => None,
            FrameKind::Record => {
                Record::decode(bytes.slice_ref(frame.payload)).ok().map(Logged::Record)
            }
            FrameKind::Removal => {
                let (segment, key) = frame.payload.split_first_chunk::<4>()?;
                let key = RecordKey::from_index_bytes(&bytes.slice_ref(key)).ok()?;
                Some(Logged::Removal {
                    key,
                    covers_through: SegmentId(u32::from_le_bytes(*segment)),
                })
            }
        }
    }
}

/// Appends a number in LEB128: seven bits a byte, the low ones first.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Takes a number off the front; `None` when there is none.
#[inline]
pub(crate) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if *byte < 0x80 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{
        FileName, Frame, FrameKind, Handles, SEGMENT_HEADER_BYTES, SEGMENT_HEADER_COVERED,
        SegmentHeader, SegmentId, SegmentKey, SegmentKind, append_frame, parse_frame, put_varint,
        segment_name, take_varint,
    };
    use crate::files::Files;
    use crate::fuzz::Target;
    use crate::limits::OPEN_SEGMENTS;
    use crate::sim_files::SimFiles;

    #[test]
    fn names_read_back_and_others_are_left_alone() {
        for name in ["0000001f.main", "ffffffff.bulk", "00000000.spare"] {
            assert_eq!(FileName::parse(name).unwrap().to_string(), name);
        }
        for name in ["0000001F.main", "1f.main", "0000001f.tmp", "manifest-a", "", "äöüäöü.main"]
        {
            assert_eq!(FileName::parse(name), None, "{name}");
        }
    }

    #[test]
    fn a_header_reads_back_and_a_flipped_bit_is_seen() {
        let header = SegmentHeader {
            kind: SegmentKind::Bulk,
            shard: 3,
            id: SegmentId(9),
            store_id: 1 << 127,
            first_batch: 12,
        };
        let bytes = header.encode();
        assert_eq!(bytes.len(), SEGMENT_HEADER_BYTES as usize);
        assert_eq!(SegmentHeader::decode(&bytes), Some(header));
        for bit in 0..(SEGMENT_HEADER_COVERED + 32) * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&flipped), None, "bit {bit}");
        }
    }

    #[test]
    fn a_bounded_number_of_segments_is_open_and_those_in_use_stay() {
        let handles = Handles::new(Arc::new(SimFiles::new()), 1);
        let open = |id| handles.open(id, SegmentKind::Main).expect("it exists");
        let used = SegmentId(3);
        for id in (0..3 * OPEN_SEGMENTS as u32).map(SegmentId) {
            drop(handles.files().create(&segment_name(id, SegmentKind::Main)).expect("new"));
            open(id);
            if id > used {
                assert!(handles.get(used).is_some(), "{id} took its place");
            }
        }
        let is_open = |id: &u32| handles.get(SegmentId(*id)).is_some();
        assert_eq!((0..3 * OPEN_SEGMENTS as u32).filter(is_open).count(), OPEN_SEGMENTS);
        open(SegmentId(0));
    }

    fn written(base: u32) -> (Vec<u8>, SegmentKey) {
        let key = SegmentKey::new(1, SegmentId(2));
        let mut out = Vec::new();
        append_frame(&mut out, &key, base, FrameKind::Record, 77, |out| {
            out.extend_from_slice(b"payload")
        });
        (out, key)
    }

    #[test]
    fn a_frame_reads_back_at_its_place_only() {
        let (bytes, key) = written(512);
        let frame =
            Frame { kind: FrameKind::Record, sequence: 77, payload: b"payload", offset: 512 };
        assert_eq!(parse_frame(&bytes, &key, 512), Some(frame));
        assert_eq!(parse_frame(&bytes, &key, 513), None, "another place");
        assert_eq!(
            parse_frame(&bytes, &SegmentKey::new(1, SegmentId(3)), 512),
            None,
            "another segment"
        );
        assert_eq!(
            parse_frame(&bytes, &SegmentKey::new(2, SegmentId(2)), 512),
            None,
            "another store"
        );
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_seen() {
        let (bytes, key) = written(0);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_frame(&flipped, &key, 0), None, "bit {bit}");
        }
        for end in 0..bytes.len() {
            assert_eq!(parse_frame(&bytes[..end], &key, 0), None, "cut at {end}");
        }
    }

    #[test]
    fn numbers_read_back_one_after_the_other() {
        let numbers = [0, 1, 127, 128, 300, 1 << 32, u64::MAX];
        let mut out = Vec::new();
        numbers.iter().for_each(|number| put_varint(&mut out, *number));
        let mut rest = &out[..];
        assert_eq!(numbers.map(|_| take_varint(&mut rest)), numbers.map(Some));
        assert_eq!((take_varint(&mut rest), take_varint(&mut &[255; 11][..])), (None, None));
    }

    #[test]
    fn fuzz_segment_headers() {
        let (kind, id) = (SegmentKind::Bulk, SegmentId(9));
        let sample = SegmentHeader { kind, shard: 3, id, store_id: 5, first_batch: 12 }.encode();
        let seal = |body: &[u8]| [body, blake3::hash(body).as_bytes()].concat();
        Target::new([&sample[..SEGMENT_HEADER_COVERED]]).sealed(seal).run(|input| {
            let header = SegmentHeader::decode(input)?;
            assert_eq!(SegmentHeader::decode(&header.encode()), Some(header));
            Some(())
        });
    }

    #[test]
    fn fuzz_segment_names() {
        Target::new(["0000001f.main", "ffffffff.bulk", "00000000.spare"]).run_on_text(|name| {
            FileName::parse(name).map(|read| assert_eq!(read.to_string(), name))
        });
    }
}
