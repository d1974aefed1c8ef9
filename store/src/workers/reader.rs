//! Runs the jobs of a reader, and reads records.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::key::EncodedHead;
use kvorum_protocol::{RecordKey, SetHead};

use super::contents;
use crate::clock::Now;
use crate::event::ReadError;
use crate::files::{File, Files};
use crate::index::{EntryState, HeadEntry, Index, IndexEntry};
use crate::job::{Digested, Done, Finished, Loaded, Need, ReadJob, Reading, Undigested};
use crate::limits;
use crate::log::{
    FRAME_HEADER_BYTES, Handle, Handles, Location, Logged, SegmentId, SegmentKind, parse_frame,
};
use crate::request::StoreRequest;
use crate::shard::Shard;
use crate::shard::table::Placed;

/// A reader. There may be several; cloning makes another.
pub struct Reader<F: Files, I: Index> {
    pub(super) handles: Handles<F>,
    pub(super) index: Arc<I>,
}

impl<F: Files, I: Index> Clone for Reader<F, I> {
    fn clone(&self) -> Reader<F, I> {
        Reader { handles: self.handles.clone(), index: self.index.clone() }
    }
}

impl<F: Files, I: Index> Reader<F, I> {
    pub(crate) fn new(handles: Handles<F>, index: Arc<I>) -> Reader<F, I> {
        Reader { handles, index }
    }

    /// Runs one job.
    pub fn run(&self, job: ReadJob) -> Done {
        Done(match job.0 {
            Reading::Load { number, keys } => {
                let mut found = Vec::with_capacity(keys.len());
                for (key, need) in keys {
                    let loaded = self.load(&key, need);
                    found.push((key, loaded));
                }
                Finished::Loaded { number, found }
            }
            Reading::Scan { token, range, overlay, examined_keys, wall_ms } => {
                let result = self.scan(&range, &overlay, examined_keys, wall_ms);
                let result = result.map_err(|_| ReadError::IndexDamaged);
                Finished::Scanned { token, result }
            }
            Reading::Contents { token, range, by, overlay } => {
                let result = contents::page(&*self.index, &range, &by, &overlay);
                let result = result.map_err(|_| ReadError::IndexDamaged);
                Finished::Contents { token, result }
            }
            Reading::Records { token, range, fetch, verify_through, overlay, ahead } => {
                let result = self.records(&range, &fetch, verify_through, &overlay);
                let result = result.and_then(|page| self.add_fingerprints(page, ahead));
                Finished::Records { token, result }
            }
            Reading::Log { read, partitions } => {
                Finished::Log { read, result: self.read_log(read, &partitions) }
            }
            Reading::Tombstones { token, range, overlay, expired } => {
                let result = contents::tombstones(&*self.index, &range, &overlay, expired);
                let result = result.map_err(|_| ReadError::IndexDamaged);
                Finished::Tombstones { token, range, result }
            }
            Reading::Digest { records } => Finished::Digested(
                records
                    .into_iter()
                    .map(|Undigested { slot, sequence, record }| {
                        let digest = record.set.live_digest().0;
                        Digested { slot, sequence, record, digest }
                    })
                    .collect(),
            ),
            Reading::Scrub(scrubbing) => Finished::Scrubbed(self.scrub(scrubbing)),
        })
    }

    /// Like [`Shard::submit`], called on the shard's thread. Loads a missing key inline if that blocks on neither disk nor lock, which
    /// saves the hand-off to a reader thread.
    pub fn submit_at_once(&self, shard: &mut Shard, now: Now, request: StoreRequest) {
        shard.submit_with(now, request, &|key, need| self.load_at_once(key, need));
    }

    /// Prepares the processor's cache for the inline loads of these keys. This only saves time, by overlapping their cache misses.
    pub fn prefetch(&self, keys: &[&RecordKey]) {
        if keys.len() > 1 {
            self.index.prefetch(&Vec::from_iter(keys.iter().map(|key| key.to_index_bytes())));
        }
    }

    /// A non-blocking load. A failure here is not treated as corruption.
    fn load_at_once(&self, key: &RecordKey, need: Need) -> Option<Loaded> {
        let entry = match without_reading(self.index.get_at_once(&key.to_index_bytes())?, need) {
            ControlFlow::Break(loaded) => return Some(loaded),
            ControlFlow::Continue(entry) => entry,
        };
        Some(Loaded::Found { logged: Box::new(self.read_cached(key, &entry)?), entry })
    }

    /// Reads a small record if it is in the page cache. Otherwise Linux starts to read it in the background.
    fn read_cached(&self, key: &RecordKey, entry: &IndexEntry) -> Option<Logged> {
        let Location { segment, offset, length } = entry.location;
        let handle = self.handles.get(segment).filter(|_| length <= limits::READ_AT_ONCE_BYTES)?;
        let mut bytes = vec![0; length as usize];
        handle.file.read_at_once(offset.into(), &mut bytes).then_some(())?;
        named(&handle, bytes.into(), key, entry)
    }

    pub(super) fn load(&self, key: &RecordKey, need: Need) -> Loaded {
        let Ok(entry) = self.index.get(&key.to_index_bytes()) else { return Loaded::IndexFailed };
        let entry = match without_reading(entry, need) {
            ControlFlow::Break(loaded) => return loaded,
            ControlFlow::Continue(entry) => entry,
        };
        if need == Need::Head
            && let Some(head) = self.read_head(key, &entry)
        {
            return Loaded::Head(Box::new(head));
        }
        let again = |first| self.read(key, &entry).map_err(|second| (first, second));
        match self.read(key, &entry).or_else(again) {
            Ok(logged) => Loaded::Found { entry, logged: Box::new(logged) },
            // Corrupt records are discarded, so only two bad reads count as corruption.
            Err((Unread::Frame, Unread::Frame)) => Loaded::Damaged { entry },
            Err(_) => Loaded::Unreadable { entry },
        }
    }

    fn handle(&self, segment: SegmentId) -> Option<Arc<Handle<F>>> {
        // The kind is only needed for the file's name.
        let mut kinds = [SegmentKind::Main, SegmentKind::Bulk].into_iter();
        kinds.find_map(|kind| self.handles.open(segment, kind).ok())
    }

    /// Reads a record's head. After any failure the caller reads the whole record, which tells whether it is corrupt.
    fn read_head(&self, key: &RecordKey, entry: &IndexEntry) -> Option<SetHead> {
        let HeadEntry { before_bytes, after_bytes, position, checksum } = entry.head?;
        let digest = entry.set_digest?;
        let Location { segment, offset, length } = entry.location;
        let record_bytes = length.checked_sub(FRAME_HEADER_BYTES as u32)?;
        let value_bytes = record_bytes.checked_sub(before_bytes)?.checked_sub(after_bytes)?;
        let handle = self.handle(segment)?;
        let read = |from: u32, length: u32| {
            let mut bytes = vec![0; length as usize];
            let place = u64::from(offset) + FRAME_HEADER_BYTES as u64 + u64::from(from);
            handle.file.read_at(place, &mut bytes).ok().map(|_| bytes)
        };
        let before = read(0, before_bytes)?;
        let after = read(before_bytes + value_bytes, after_bytes)?;
        let head = EncodedHead { before, after, position };
        if head.checksum() != checksum {
            return None;
        }
        let (record, dot) = head.decode(value_bytes)?;
        let head = SetHead { set: record.set, digest, left_out: (dot, value_bytes) };
        (record.key == *key).then_some(head)
    }

    /// Reads the record that an index entry names.
    pub(super) fn read(&self, key: &RecordKey, entry: &IndexEntry) -> Result<Logged, Unread> {
        let (handle, bytes) = self.read_bytes(entry.location).ok_or(Unread::File)?;
        named(&handle, bytes.into(), key, entry).ok_or(Unread::Frame)
    }

    /// Whether a frame can be read, and has the right checksum and sequence.
    pub(super) fn is_intact(&self, Placed { sequence, location }: Placed) -> bool {
        let Some((handle, bytes)) = self.read_bytes(location) else { return false };
        parse_frame(&bytes, &handle.key, location.offset).is_some_and(|it| it.sequence == sequence)
    }

    /// The bytes at a location, which are fewer if the file ends early. `None` if the file cannot be opened or read.
    fn read_bytes(&self, location: Location) -> Option<(Arc<Handle<F>>, Vec<u8>)> {
        let handle = self.handle(location.segment)?;
        let mut bytes = vec![0; location.length as usize];
        let length = handle.file.read_at(u64::from(location.offset), &mut bytes).ok()?;
        bytes.truncate(length);
        Some((handle, bytes))
    }
}

/// The result of a load if the index entry suffices, or else the entry whose record must be read.
fn without_reading(entry: Option<IndexEntry>, need: Need) -> ControlFlow<Loaded, IndexEntry> {
    let Some(entry) = entry else { return ControlFlow::Break(Loaded::Absent) };
    match (entry.state, entry.set_digest, need) {
        (EntryState::Removed { covers_through }, ..) => {
            ControlFlow::Break(Loaded::Removed { entry, covers_through })
        }
        (_, Some(digest), Need::Digest) => ControlFlow::Break(Loaded::Digest { digest, entry }),
        _ => ControlFlow::Continue(entry),
    }
}

/// Decodes a frame, if it is intact and matches the index entry.
fn named<F: Files>(
    handle: &Handle<F>,
    bytes: Bytes,
    key: &RecordKey,
    entry: &IndexEntry,
) -> Option<Logged> {
    let frame = parse_frame(&bytes, &handle.key, entry.location.offset)?;
    let logged = Logged::read(&frame, &bytes)?;
    (frame.sequence == entry.sequence && logged.key() == key).then_some(logged)
}

/// Why a record was not read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unread {
    /// The file could not be opened or read, which says nothing about the record.
    File,
    /// The frame is invalid, or belongs to another key or sequence.
    Frame,
}
