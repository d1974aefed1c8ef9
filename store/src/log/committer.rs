//! The committer: appends batches to the write-ahead log and syncs them.
//!
//! It buffers a whole batch, so each segment needs one write and one sync. The batch is published only after both succeed. After a failure
//! the state of the disk is unknown, so all further batches are refused.
//!
//! A full disk is the exception: the whole batch is retried at the same offsets, which overwrites whatever the failed attempt left. Even
//! preallocated files can run out of space on a copy-on-write or compressing file system. To free space, the committer deletes spare files
//! except the last one, which compaction needs.

use std::sync::Arc;

use super::last_sync::LastSync;
use super::{
    BatchHeader, FileName, Handle, Handles, Location, LogEntry, SEGMENT_HEADER_BYTES,
    SegmentHeader, SegmentId, SegmentKind, append_frame, is_filled, segment_name,
};
use crate::files::{File, FileError, FileErrorKind, FileOperation, Files, preallocate};
use crate::job::{CommitJob, Committed, Done, Finished};

/// A segment, and how far it is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentExtent {
    pub(crate) id: SegmentId,
    pub(crate) kind: SegmentKind,
    pub(crate) first_batch: u64,
    pub(crate) last_batch: u64,
    /// Bytes written, header included.
    pub(crate) end: u32,
    /// Bytes of the file.
    pub(crate) size: u32,
}

#[derive(Clone)]
struct Active<F: Files> {
    extent: SegmentExtent,
    handle: Arc<Handle<F>>,
    /// This segment's part of the current batch.
    buffer: Vec<u8>,
    frames: u32,
}

/// The result of a commit.
#[derive(Clone, Debug, Default)]
pub(crate) struct Written {
    pub(crate) batch: u64,
    /// The highest segment that existed when the batch was written. Its removal markers cover the segments up to this one.
    pub(crate) newest_segment: SegmentId,
    /// The location of each entry, in batch order. For a marker with two copies, that of the main copy.
    pub(crate) locations: Vec<Location>,
    /// The segments that were written to, in order of their ids.
    pub(crate) extents: Vec<SegmentExtent>,
    /// Preallocated files used up.
    pub(crate) spares_used: Vec<u32>,
    pub(crate) bytes: u64,
    pub(crate) syncs: u32,
}

impl Written {
    pub(crate) fn has_begun_bulk_segment(&self) -> bool {
        self.extents.iter().any(|it| it.kind == SegmentKind::Bulk && it.first_batch == self.batch)
    }
}

/// How the log is cut into segments.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogShape {
    pub(crate) shard: u16,
    pub(crate) segment_bytes: u32,
}

/// The one writer of the log.
#[derive(Clone)]
pub struct Committer<F: Files> {
    handles: Handles<F>,
    last_sync: LastSync<F>,
    shape: LogShape,
    next_segment: SegmentId,
    next_batch: u64,
    first_of_run: u64,
    synced_sequence: u64,
    main: Option<Active<F>>,
    bulk: Option<Active<F>>,
    /// The effects so far of a batch that ran out of space and will be retried.
    begun: Option<Written>,
    /// A write or sync failed: nothing is written any more.
    failed: bool,
}

impl<F: Files> Committer<F> {
    /// A committer that begins with new segments.
    pub(crate) fn new(
        handles: Handles<F>,
        last_sync: LastSync<F>,
        shape: LogShape,
        next_segment: SegmentId,
        next_batch: u64,
        synced_sequence: u64,
    ) -> Committer<F> {
        Committer {
            handles,
            last_sync,
            shape,
            next_segment,
            next_batch,
            first_of_run: next_batch,
            synced_sequence,
            main: None,
            bulk: None,
            begun: None,
            failed: false,
        }
    }

    /// Runs one job. A batch that found no space is returned, to be written again before any other. After any other failure all
    /// further batches fail, because the state of the disk is unknown and another attempt would only hide it.
    pub fn run(&mut self, job: CommitJob) -> Done {
        if self.failed {
            let refused = FileErrorKind::Io(std::io::ErrorKind::BrokenPipe);
            return Done(Finished::Committed(Err(FileError::new(FileOperation::Write, refused))));
        }
        let CommitJob { entries, spares, locations, bytes, begins_segments } = job;
        if begins_segments {
            (self.main, self.bulk) = (None, None);
        }
        // Recovery's own commit leaves `last_sync` alone: until the next manifest, that file may be the only evidence of a loss.
        let committed = self.commit(&entries, spares, locations).and_then(|written| {
            self.last_sync.write(written.batch)?;
            Ok(written)
        });
        Done(match committed {
            Ok(written) => Finished::Committed(Ok(Committed { written, entries })),
            Err(error) if error.is_no_space() => {
                let (spares, locations, begins_segments) = (Vec::new(), Vec::new(), false);
                let again = CommitJob { entries, spares, locations, bytes, begins_segments };
                Finished::Unwritten(again, error)
            }
            Err(error) => {
                self.failed = true;
                Finished::Committed(Err(error))
            }
        })
    }

    /// Writes and syncs a batch. It may use the spare files, and fills `locations` with the places of the entries.
    ///
    /// # Errors
    /// The I/O error. After running out of space, the same entries may be committed again, after other errors nothing may be written.
    pub(crate) fn commit(
        &mut self,
        entries: &[LogEntry],
        mut spares: Vec<u32>,
        locations: Vec<Location>,
    ) -> Result<Written, FileError> {
        let new = || Written { batch: self.next_batch, ..Written::default() };
        let mut written = self.begun.take().unwrap_or_else(new);
        written.locations = locations;
        spares.retain(|spare| !written.spares_used.contains(spare));
        loop {
            match self.write(entries, &mut spares, &mut written) {
                Ok(()) => return Ok(written),
                Err(error) if error.is_no_space() && self.gives_up(&mut spares, &mut written) => {}
                Err(error) => {
                    self.begun = Some(written);
                    return Err(error);
                }
            }
        }
    }

    /// Deletes a spare file for its space, unless it is the last one, which compaction needs.
    fn gives_up(&self, spares: &mut Vec<u32>, written: &mut Written) -> bool {
        if spares.len() < 2 {
            return false;
        }
        let files = self.handles.files();
        spares.pop().is_some_and(|spare| {
            written.spares_used.push(spare);
            let removed = files.remove(&FileName::Spare(spare).to_string());
            removed.and_then(|()| files.sync_dir()).is_ok()
        })
    }

    /// Writes the whole batch. A retry writes to the same offsets, because they depend only on the entries and the previous batch.
    fn write(
        &mut self,
        entries: &[LogEntry],
        spares: &mut Vec<u32>,
        written: &mut Written,
    ) -> Result<(), FileError> {
        written.locations.clear();
        let [main_bytes, bulk_bytes] = sizes(entries);
        for untouched in [&mut self.main, &mut self.bulk].into_iter().flatten() {
            untouched.frames = 0;
        }
        self.make_room(SegmentKind::Main, main_bytes, spares, written)?;
        if bulk_bytes > 0 {
            self.make_room(SegmentKind::Bulk, bulk_bytes, spares, written)?;
        }
        let newest = SegmentId(self.next_segment.0 - 1);
        written.newest_segment = newest;
        for entry in entries {
            written.locations.push(self.place(entry, entry.home(), newest));
            if entry.has_bulk_copy() {
                self.place(entry, SegmentKind::Bulk, newest);
            }
        }
        // The bulk part first: when the main part is on disk, the bulk part was synced before.
        if bulk_bytes > 0 {
            self.write_part(SegmentKind::Bulk, written)?;
        }
        self.write_part(SegmentKind::Main, written)?;
        if bulk_bytes > 0 {
            self.end_part(SegmentKind::Bulk, written);
        }
        self.end_part(SegmentKind::Main, written);
        self.next_batch += 1;
        let newest_sequence = entries.iter().map(|entry| entry.sequence).max();
        self.synced_sequence = self.synced_sequence.max(newest_sequence.unwrap_or(0));
        written.extents.sort_by_key(|extent| (extent.id, extent.end));
        Ok(())
    }

    fn active(&mut self, kind: SegmentKind) -> &mut Active<F> {
        let active = match kind {
            SegmentKind::Main => &mut self.main,
            SegmentKind::Bulk => &mut self.bulk,
        };
        active.as_mut().expect("room was made in this segment")
    }

    /// Appends an entry to the part of the batch that goes to `kind`.
    fn place(&mut self, entry: &LogEntry, kind: SegmentKind, newest: SegmentId) -> Location {
        let Active { extent, handle, buffer, frames } = self.active(kind);
        let (offset, length) = append_frame(
            buffer,
            &handle.key,
            extent.end,
            entry.frame_kind(),
            entry.sequence,
            |out| {
                entry.write_payload(newest, out);
            },
        );
        *frames += 1;
        Location { segment: extent.id, offset, length }
    }

    /// Begins the batch's part in the active segment of this kind, or in a new one if `bytes` of frames do not fit.
    fn make_room(
        &mut self,
        kind: SegmentKind,
        bytes: usize,
        spares: &mut Vec<u32>,
        written: &mut Written,
    ) -> Result<(), FileError> {
        let needed = BatchHeader::FRAME_BYTES + bytes;
        let slot = match kind {
            SegmentKind::Main => &mut self.main,
            SegmentKind::Bulk => &mut self.bulk,
        };
        let fits = slot
            .as_ref()
            .is_some_and(|active| (active.extent.size - active.extent.end) as usize >= needed);
        if !fits {
            let mut buffer = Vec::new();
            if let Some(full) = slot {
                written.extents.push(full.extent);
                buffer = std::mem::take(&mut full.buffer);
            }
            let opened = self.open_segment(kind, needed, spares, written)?;
            let opened = Active { buffer, ..opened };
            match kind {
                SegmentKind::Main => self.main = Some(opened),
                SegmentKind::Bulk => self.bulk = Some(opened),
            }
        }
        let active = self.active(kind);
        active.buffer.clear();
        // The header is written when the part is complete.
        active.buffer.resize(BatchHeader::FRAME_BYTES, 0);
        active.frames = 0;
        Ok(())
    }

    fn open_segment(
        &mut self,
        kind: SegmentKind,
        needed: usize,
        spares: &mut Vec<u32>,
        written: &mut Written,
    ) -> Result<Active<F>, FileError> {
        let id = self.next_segment;
        self.next_segment = SegmentId(id.0 + 1);
        let name = segment_name(id, kind);
        let opened = self.make_file((&name, kind), needed, spares, written);
        if opened.is_err() {
            // An unfinished file only takes space. If it cannot be removed now, the next startup removes it.
            let _ = self.handles.files().remove(&name);
        }
        let (file, size) = opened?;
        written.syncs += 1;
        let (first_batch, end) = (written.batch, SEGMENT_HEADER_BYTES);
        let extent = SegmentExtent { id, kind, first_batch, last_batch: first_batch, end, size };
        Ok(Active { extent, handle: self.handles.adopt(id, file), buffer: Vec::new(), frames: 0 })
    }

    /// Creates a segment's file, or takes a spare one. Returns it with its size.
    fn make_file(
        &self,
        (name, kind): (&str, SegmentKind),
        needed: usize,
        spares: &mut Vec<u32>,
        written: &mut Written,
    ) -> Result<(F::File, u32), FileError> {
        let files = self.handles.files();
        let wanted = SEGMENT_HEADER_BYTES as usize + needed;
        let made = if wanted > self.shape.segment_bytes as usize {
            // An entry that is larger than a segment gets one of its own size.
            let file = files.create(name)?;
            preallocate(&file, wanted as u64)?;
            (file, wanted as u32)
        } else if let Some(spare) = best_spare(spares, kind) {
            files.rename(&FileName::Spare(spare).to_string(), name)?;
            spares.retain(|other| *other != spare);
            written.spares_used.push(spare);
            (files.open(name)?, self.shape.segment_bytes)
        } else {
            let file = files.create(name)?;
            let size = self.preallocate_what_fits(&file, wanted as u32)?;
            (file, size)
        };
        files.sync_dir()?;
        Ok(made)
    }

    /// Preallocates a segment, or a smaller one if space is short, but at least `needed` bytes. Returns its size.
    fn preallocate_what_fits(&self, file: &F::File, needed: u32) -> Result<u32, FileError> {
        let mut size = self.shape.segment_bytes;
        loop {
            match preallocate(file, size.into()) {
                Ok(()) => return Ok(size),
                Err(error) if error.is_no_space() && size > needed => {
                    file.truncate(0)?;
                    size = (size / 4).max(needed);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes and syncs the part of the batch that goes to `kind`, with the segment's header if it is the first part.
    fn write_part(&mut self, kind: SegmentKind, written: &mut Written) -> Result<(), FileError> {
        let (shard, store_id) = (self.shape.shard, self.handles.store_id());
        let other = match kind {
            SegmentKind::Main => &self.bulk,
            SegmentKind::Bulk => &self.main,
        };
        let other_frames = other.as_ref().map_or(0, |active| active.frames);
        let (first_of_run, synced_sequence) = (self.first_of_run, self.synced_sequence);
        let Active { extent, handle, buffer, frames } = self.active(kind);
        let bytes = (buffer.len() - BatchHeader::FRAME_BYTES) as u32;
        let header = BatchHeader {
            number: written.batch,
            first_of_run,
            synced_sequence,
            frames: *frames,
            bytes,
            other_frames,
        };
        let mut head = Vec::with_capacity(BatchHeader::FRAME_BYTES);
        header.append(&mut head, &handle.key, extent.end);
        buffer[..BatchHeader::FRAME_BYTES].copy_from_slice(&head);
        if extent.end == SEGMENT_HEADER_BYTES {
            let SegmentExtent { id, first_batch, .. } = *extent;
            let header = SegmentHeader { kind, shard, id, store_id, first_batch };
            handle.file.write_at(0, &header.encode())?;
        }
        // Pad to a block boundary, or the write would wait for that block to be read from disk.
        let length = buffer.len();
        let end = (extent.end + length as u32).next_multiple_of(handle.file.block_bytes());
        buffer.resize(length.max((end.min(extent.size) - extent.end) as usize), 0);
        let result = handle.file.write_at(u64::from(extent.end), buffer);
        buffer.truncate(length);
        result?;
        handle.file.sync_data()?;
        written.syncs += 1;
        Ok(())
    }

    /// Advances the segment's end past the batch. Call it only once the whole batch is synced.
    fn end_part(&mut self, kind: SegmentKind, written: &mut Written) {
        let Active { extent, buffer, .. } = self.active(kind);
        extent.end += buffer.len() as u32;
        extent.last_batch = written.batch;
        written.extents.push(*extent);
        written.bytes += buffer.len() as u64;
    }
}

/// The newest spare that suits a kind of segment, or else any.
fn best_spare(spares: &[u32], kind: SegmentKind) -> Option<u32> {
    let suits = |spare: &&u32| is_filled(**spare) == (kind == SegmentKind::Main);
    spares.iter().rfind(suits).or(spares.last()).copied()
}

/// Upper bounds for the entries' bytes in the main and in the bulk segment.
fn sizes(entries: &[LogEntry]) -> [usize; 2] {
    let mut sizes = [0; 2];
    for entry in entries {
        let bytes = entry.size_bound();
        match entry.home() {
            SegmentKind::Main => sizes[0] += bytes,
            SegmentKind::Bulk => sizes[1] += bytes,
        }
        if entry.has_bulk_copy() {
            sizes[1] += bytes;
        }
    }
    sizes
}
