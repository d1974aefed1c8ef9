//! The compactor: reads segments for compaction, preallocates spare files and removes emptied segments.

use std::sync::Arc;

use crate::files::{File, FileError, Files, preallocate, reserve};
use crate::index::{Index, IndexError};
use crate::job::{Candidate, CompactJob, Compacting, CompactionStep, Done, Finished, StepError};
use crate::log::scan::{ScannedEntry, Window, read_window};
use crate::log::{FileName, Handles, SegmentId, SegmentKind, is_filled, segment_name};

/// Reads sealed segments for entries that may be live, makes spare files and removes emptied ones. All decisions are the shard's.
#[derive(Clone)]
pub struct Compactor<F: Files, I: Index> {
    handles: Handles<F>,
    index: Arc<I>,
}

impl<F: Files, I: Index> Compactor<F, I> {
    pub(crate) fn new(handles: Handles<F>, index: Arc<I>) -> Compactor<F, I> {
        Compactor { handles, index }
    }

    /// Runs one job.
    pub fn run(&mut self, job: CompactJob) -> Done {
        Done(match job.0 {
            Compacting::Step { segment, kind, offset, end, budget } => {
                let result = self.step(segment, kind, offset, end, budget);
                Finished::Stepped { segment, result }
            }
            Compacting::Prepare { spare, bytes } => {
                Finished::Prepared { spare, result: self.prepare(spare, bytes) }
            }
            Compacting::Retire { segment, kind, keep_as, bytes } => Finished::Retired {
                segment,
                keep_as,
                result: self.retire(segment, kind, keep_as, bytes),
            },
        })
    }

    fn step(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        offset: u32,
        end: u32,
        budget: usize,
    ) -> Result<CompactionStep, StepError> {
        let handle = self.handles.open(segment, kind).map_err(StepError::File)?;
        let window =
            read_window(&handle, segment, (offset, end), budget).map_err(StepError::File)?;
        let Window { found, damaged, next } = window;
        let live = candidates(&*self.index, found).map_err(StepError::Index)?;
        let candidates = live.map(|it| Candidate { logged: it.logged.detached(), ..it }).collect();
        Ok(CompactionStep { candidates, next, damaged })
    }

    fn prepare(&self, spare: u32, bytes: u32) -> Result<(), FileError> {
        let name = FileName::Spare(spare).to_string();
        let files = self.handles.files();
        let file = files.create(&name)?;
        let allocate = if is_filled(spare) { preallocate } else { reserve };
        let made = allocate(&file, u64::from(bytes)).and_then(|()| files.sync_dir());
        if made.is_err() {
            // An unfinished file only takes space. If it cannot be removed now, the next startup removes it.
            let _ = files.remove(&name);
        }
        made
    }

    /// Removes a segment's file or recycles it as a spare. Returns whether it was recycled.
    fn retire(
        &self,
        segment: SegmentId,
        kind: SegmentKind,
        keep_as: Option<u32>,
        bytes: u32,
    ) -> Result<bool, FileError> {
        let name = segment_name(segment, kind);
        let handle = self.handles.open(segment, kind)?;
        let whole = handle.file.len()? == u64::from(bytes);
        drop(handle);
        self.handles.forget(segment);
        let files = self.handles.files();
        match keep_as.filter(|_| whole) {
            Some(spare) => files.rename(&name, &FileName::Spare(spare).to_string())?,
            None => files.remove(&name)?,
        }
        files.sync_dir()?;
        Ok(keep_as.is_some() && whole)
    }
}

/// Skips an entry if the index has a higher sequence for its key. The shard decides about the rest.
pub(super) fn candidates<I: Index>(
    index: &I,
    found: Vec<ScannedEntry>,
) -> Result<impl Iterator<Item = Candidate>, IndexError> {
    let keys: Vec<_> = found.iter().map(|it| it.logged.key().to_index_bytes()).collect();
    Ok(found.into_iter().zip(index.get_all(&keys)?).filter_map(|(found, index)| {
        let ScannedEntry { location: placed, sequence, logged } = found;
        let may_be_live = index.is_none_or(|entry| entry.sequence <= sequence);
        may_be_live.then_some(Candidate { placed, sequence, logged, index })
    }))
}
