//! The reader's part of a read in log order (`shard/stream.rs`).

use kvorum_antientropy::stream::PartitionSet;
use kvorum_protocol::{Record, RecordKey, Space};

use super::Reader;
use super::compactor::candidates;
use crate::files::{FileError, Files};
use crate::index::Index;
use crate::job::{CompactionStep, LogRead, StepError};
use crate::limits;
use crate::log::scan::{ScannedEntry, Window, read_once, read_window};
use crate::log::{FrameKind, Location, Logged, SegmentId, parse_frame, parse_unverified};

impl<F: Files, I: Index> Reader<F, I> {
    /// The owned records of these partitions that may be live.
    pub(super) fn read_log(
        &self,
        read: LogRead,
        partitions: &PartitionSet,
    ) -> Result<CompactionStep, StepError> {
        let Window { mut found, damaged, mut next } =
            self.select(read, partitions).map_err(StepError::File)?;
        let start = found.first().map_or(0, |first| first.location.offset);
        let fitting = found
            .partition_point(|it| ((it.location.offset - start) as usize) < limits::RECORDS_BYTES);
        if let Some(rest) = found.drain(fitting.min(limits::RECORDS_KEYS)..).next() {
            next = rest.location.offset;
        }
        // Both nodes' lookups then pass through their indexes once.
        found.sort_by_cached_key(|it| it.logged.key().partition);
        let mut live = Vec::with_capacity(found.len());
        live.extend(candidates(&*self.index, found).map_err(StepError::Index)?);
        Ok(CompactionStep { candidates: live, next, damaged })
    }

    /// Like [`read_window`], but skips the frames of other partitions by their headers. Without partitions it verifies every frame.
    fn select(&self, read: LogRead, partitions: &PartitionSet) -> Result<Window, FileError> {
        let is_wanted = |(space, class, partition)| {
            space == Space::Owned && partitions.contains((class, partition))
        };
        let (segment, start) = (SegmentId(read.from.segment), read.from.offset);
        let handle = self.handles.open(segment, read.kind)?;
        let bytes =
            read_once(&handle, start, read.end.min(start.saturating_add(read.budget as u32)))?;
        let (mut found, mut offset) = (Vec::with_capacity(limits::RECORDS_KEYS / 2), start);
        while let rest = &bytes[(offset - start) as usize..]
            && let Some(frame) = parse_unverified(rest, &handle.key, offset)
        {
            let is_selected = frame.kind == FrameKind::Record
                && Record::peek_partition(frame.payload).is_some_and(is_wanted);
            if (is_selected || partitions.is_empty())
                && parse_frame(rest, &handle.key, offset).is_none()
            {
                break;
            }
            let (location, sequence) =
                (Location { segment, offset, length: frame.length() }, frame.sequence);
            if is_selected {
                found.extend(Logged::read(&frame, &bytes).map(|logged| ScannedEntry {
                    location,
                    sequence,
                    logged,
                }));
            }
            offset += location.length;
        }
        if offset > start {
            return Ok(Window { found, damaged: 0, next: offset });
        }
        // The first frame is corrupt, or larger than the budget.
        let mut window = read_window(&handle, segment, (start, read.end), read.budget)?;
        window.found.retain(|it| {
            let RecordKey { space, class, partition, .. } = *it.logged.key();
            is_wanted((space, class, partition))
        });
        Ok(window)
    }
}
