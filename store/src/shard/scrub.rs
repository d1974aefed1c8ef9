//! Background scrubbing: reads all stored data to detect corruption while other replicas can still repair it.
//!
//! ```text
//!   sums     the index entries match the sentinel's checksum
//!     │
//!   log      every frame is intact, and the index points to it or to a newer version
//!     │
//!   index    every index entry points to a readable record that matches it
//!     │
//!   trees    every partition's Merkle tree matches its records
//! ```
//!
//! Each phase relies on the previous one. An index with a correct checksum contains every live record, so a corrupt frame that it does not
//! reference was garbage, and the third phase identifies the affected keys. An index with a wrong checksum is rebuilt. Corrupt frames then
//! force a rebuild of the shard from the other replicas.
//!
//! A pass is rate-limited, and runs in small steps when the readers or the indexer are idle. It starts at a fixed interval or on request,
//! and restarts if the index is rebuilt. Startup after a clean shutdown verifies nothing, so the first phase then runs immediately.
//!
//! The index and the log change during a step, so each finding is confirmed against the table and the index.

use std::collections::VecDeque;

use kvorum_protocol::RecordKey;

use super::loads::Operation;
use super::table::{Body, Slot};
use super::{Life, Shard};
use crate::clock::{NS_PER_MS, Now};
use crate::event::{DamageNotice, StoreEvent};
use crate::index::{IndexError, IndexKey};
use crate::job::{
    Indexing, Missing, ReadJob, Reading, ScrubNext, Scrubbed, Scrubbing, StepError, Verified,
};
use crate::limits;
use crate::log::{EntryBody, Location, SEGMENT_HEADER_BYTES, SegmentId, SegmentKind};
use crate::manifest::Partition;
use crate::request::Token;

/// The step that a scrub is at.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ScrubPhase {
    /// No pass is due.
    #[default]
    Idle,
    /// Verifying the index's checksum.
    Sums,
    /// Reading the segments.
    Log,
    /// Reading the indexed records.
    Index,
    /// Recomputing the Merkle trees.
    Trees,
}

/// Progress of the scrub. Counters count since the shard was opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubProgress {
    /// The current step.
    pub phase: ScrubPhase,
    /// Bytes read by the current pass, or else by the last one.
    pub done_bytes: u64,
    /// Approximate bytes to read in the pass. It reads the log, and then each live frame, which takes at least a disk block.
    pub total_bytes: u64,
    /// Time since this pass began, in milliseconds.
    pub took_ms: u64,
    /// Finished passes.
    pub passes: u64,
    /// Damaged frames, records, index entries and trees that were found.
    pub found: u64,
    /// Wall-clock time of the end of the last pass, in milliseconds since 1970; 0 for never.
    pub ended_at_ms: u64,
}

/// The position of a pass.
#[derive(Clone, Debug, Default)]
enum Place {
    #[default]
    Idle,
    Sums {
        begun: bool,
    },
    Log {
        left: VecDeque<(SegmentId, SegmentKind, u32)>,
        offset: u32,
    },
    Index {
        after: Option<IndexKey>,
    },
    Trees {
        left: VecDeque<Partition>,
    },
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Scrub {
    place: Place,
    /// A scrub job is in flight.
    busy: bool,
    /// The result of that job is void, because the index was replaced.
    is_void: bool,
    /// When the next step may begin.
    next_ns: u64,
    /// A pass was requested.
    demanded: bool,
    /// This pass verifies only the index's checksum, because it follows a clean shutdown.
    only_sums: bool,
    began_ns: u64,
    progress: ScrubProgress,
}

impl Scrub {
    /// `ended_at_ms` is when the last pass ended. With `checks_sums`, a pass that verifies only the index's checksum starts at once.
    pub(crate) fn new(ended_at_ms: u64, checks_sums: bool) -> Scrub {
        Scrub {
            place: if checks_sums { Place::Sums { begun: false } } else { Place::Idle },
            only_sums: checks_sums,
            progress: ScrubProgress { ended_at_ms, ..ScrubProgress::default() },
            ..Scrub::default()
        }
    }

    /// When the last pass ended, by the wall clock.
    pub(super) fn ended_at_ms(&self) -> u64 {
        self.progress.ended_at_ms
    }

    /// Requests a full pass. A pass in progress may already be past the suspect location.
    pub(super) fn demand(&mut self) {
        self.demanded = true;
    }

    /// Restarts a pass in progress, because the index is being replaced.
    pub(super) fn abandon(&mut self) {
        self.is_void = self.busy;
        self.demanded |= !matches!(self.place, Place::Idle) && !self.only_sums;
        self.place = Place::Idle;
        self.only_sums = false;
    }

    /// The next step may begin now.
    pub(super) fn hurry(&mut self, now: Now) {
        self.next_ns = self.next_ns.min(now.mono_ns);
    }

    /// Charges a finished job to the rate limit. Returns false if its result is void.
    fn came_back(&mut self, now: Now, bytes: u64, bytes_per_s: u64) -> bool {
        let pause_ns = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_s.max(1));
        self.next_ns = now.mono_ns.saturating_add(pause_ns as u64);
        self.busy = false;
        !std::mem::take(&mut self.is_void)
    }
}

impl Shard {
    /// Progress of the scrub.
    pub fn scrub_progress(&self) -> ScrubProgress {
        let phase = match self.scrub.place {
            Place::Idle => ScrubPhase::Idle,
            Place::Sums { .. } => ScrubPhase::Sums,
            Place::Log { .. } => ScrubPhase::Log,
            Place::Index { .. } => ScrubPhase::Index,
            Place::Trees { .. } => ScrubPhase::Trees,
        };
        let took_ns = self.now.mono_ns.saturating_sub(self.scrub.began_ns);
        let took_ms = if phase == ScrubPhase::Idle { 0 } else { took_ns / NS_PER_MS };
        ScrubProgress { phase, took_ms, ..self.scrub.progress }
    }

    /// Answers a request for a pass. One that is in progress continues.
    pub(super) fn demand_scrub(&mut self, token: Token) {
        self.scrub.demanded |= matches!(self.scrub.place, Place::Idle) || self.scrub.only_sums;
        self.events.push_back(StoreEvent::Scrubbing { token, progress: self.scrub_progress() });
    }

    fn may_scrub(&self) -> bool {
        self.life == Life::Open
            && !self.is_reindexing()
            && self.scrub_rate() > 0
            && !self.scrub.busy
    }

    /// When the next regular pass is due.
    fn scrub_due_ns(&self) -> Option<u64> {
        let every_ms = self.options.scrub_every_ms;
        let due_at_ms = self.scrub.progress.ended_at_ms.saturating_add(every_ms);
        let left_ms = due_at_ms.saturating_sub(self.now.wall_ms).min(every_ms);
        (every_ms > 0).then(|| self.now.after_ms(left_ms))
    }

    /// When the next pass or step can begin.
    pub(super) fn scrub_deadline(&self) -> Option<u64> {
        let waits_for_worker = match &self.scrub.place {
            Place::Idle => false,
            Place::Sums { .. } | Place::Trees { .. } => self.feed.busy,
            Place::Log { .. } | Place::Index { .. } => self.readers_are_busy(),
        };
        match &self.scrub.place {
            _ if waits_for_worker || !self.may_scrub() => None,
            Place::Idle if self.scrub.demanded => Some(self.now.mono_ns),
            Place::Idle => self.scrub_due_ns(),
            _ => Some(self.scrub.next_ns.max(self.now.mono_ns)),
        }
    }

    /// Begins a pass that is due.
    pub(super) fn advance_scrub(&mut self) {
        if !self.may_scrub() || !matches!(self.scrub.place, Place::Idle) {
            return;
        }
        let is_due = self.scrub_due_ns().is_some_and(|due_ns| due_ns <= self.now.mono_ns);
        if !std::mem::take(&mut self.scrub.demanded) && !is_due {
            return;
        }
        let log: u64 = self.segments.iter().map(|segment| u64::from(segment.extent.end)).sum();
        let live: u64 = self.segments.iter().map(|segment| segment.live).sum();
        self.scrub.place = Place::Sums { begun: false };
        self.scrub.began_ns = self.now.mono_ns;
        self.scrub.progress.done_bytes = 0;
        self.scrub.progress.total_bytes = log + live.max(self.keys() * limits::SCRUB_BLOCK_BYTES);
    }

    fn scrub_step_bytes(&self) -> usize {
        let rate = usize::try_from(self.scrub_rate()).unwrap_or(usize::MAX);
        limits::SCRUB_STEP_BYTES.min(rate.div_ceil(4)).max(1)
    }

    fn is_scrub_due(&self) -> bool {
        self.may_scrub() && self.scrub.next_ns <= self.now.mono_ns
    }

    /// The next scrub step, if it runs on a reader.
    pub(super) fn scrub_job(&mut self) -> Option<ReadJob> {
        if !self.is_scrub_due() {
            return None;
        }
        let budget = self.scrub_step_bytes();
        let step = match &mut self.scrub.place {
            Place::Log { left, offset } => {
                while left.front().is_some_and(|(_, _, end)| *offset >= *end) {
                    left.pop_front();
                    *offset = SEGMENT_HEADER_BYTES;
                }
                match left.front() {
                    Some((segment, kind, end)) => Scrubbing::Log {
                        segment: *segment,
                        kind: *kind,
                        offset: *offset,
                        end: *end,
                        budget,
                    },
                    None => {
                        self.scrub.place = Place::Index { after: None };
                        Scrubbing::Index { after: None, budget }
                    }
                }
            }
            Place::Index { after } => Scrubbing::Index { after: after.clone(), budget },
            Place::Idle | Place::Sums { .. } | Place::Trees { .. } => return None,
        };
        self.scrub.busy = true;
        Some(ReadJob(Reading::Scrub(step)))
    }

    /// The next scrub step, if it runs on the indexer.
    pub(super) fn scrub_index_job(&mut self) -> Option<Indexing> {
        if !self.is_scrub_due() {
            return None;
        }
        match &mut self.scrub.place {
            Place::Sums { begun } => {
                let begins = !std::mem::replace(begun, true);
                self.scrub.busy = true;
                Some(Indexing::Verify { begins, most: limits::SCRUB_SUMMED })
            }
            Place::Trees { left } => {
                let mut left = std::mem::take(left);
                let job = std::iter::from_fn(|| left.pop_front()).find_map(|of| self.check_job(of));
                match job.is_some() {
                    true => {
                        self.scrub.place = Place::Trees { left };
                        self.scrub.busy = true;
                    }
                    false => self.end_scrub(),
                }
                job
            }
            Place::Idle | Place::Log { .. } | Place::Index { .. } => None,
        }
    }

    fn end_scrub(&mut self) {
        self.scrub.place = Place::Idle;
        self.scrub.progress.passes += 1;
        self.scrub.progress.ended_at_ms = self.now.wall_ms;
    }
}

impl Shard {
    pub(in crate::shard) fn verified(&mut self, result: Result<Verified, IndexError>) {
        self.feed.busy = false;
        let entries = result.as_ref().map_or(0, |verified| verified.entries as u64);
        let bytes = entries * limits::SCRUB_ENTRY_BYTES;
        if !self.scrub.came_back(self.now, bytes, self.scrub_rate()) {
            return;
        }
        match result {
            Ok(Verified { adds_up: None, .. }) => {}
            Ok(Verified { adds_up: Some(true), .. }) => {
                let is_all = std::mem::take(&mut self.scrub.only_sums);
                self.scrub.place = match is_all {
                    true => Place::Idle,
                    false => Place::Log {
                        left: self.segments.main_first().into(),
                        offset: SEGMENT_HEADER_BYTES,
                    },
                };
            }
            Ok(Verified { adds_up: Some(false), .. }) | Err(_) => {
                self.scrub.progress.found += 1;
                self.index_is_damaged();
            }
        }
    }

    pub(in crate::shard) fn scrubbed(&mut self, result: Result<Scrubbed, StepError>) {
        let bytes = result.as_ref().map_or(0, |scrubbed| scrubbed.bytes);
        if !self.scrub.came_back(self.now, bytes, self.scrub_rate()) || self.life != Life::Open {
            return;
        }
        let scrubbed = match result {
            Ok(scrubbed) => scrubbed,
            Err(StepError::Index(_)) => {
                self.scrub.progress.found += 1;
                return self.index_is_damaged();
            }
            Err(StepError::File(_)) => return self.skip_segment(),
        };
        self.scrub.progress.done_bytes += bytes;
        if !self.continue_scrub(&scrubbed) {
            return;
        }
        let Scrubbed { missing, unreadable, doubted, wrong, .. } = scrubbed;
        if wrong > 0 {
            self.scrub.progress.found += wrong;
            return self.index_is_damaged();
        }
        for missing in missing {
            let key = missing.key.clone();
            self.operate(key, Operation::Confirm(missing));
        }
        for (key, location) in unreadable {
            self.operate(key, Operation::Rewrite { location });
        }
        doubted.into_iter().for_each(|key| self.operate(key, Operation::Recheck));
    }

    /// Moves on to the next step. False when the segment that was read has gone meanwhile.
    fn continue_scrub(&mut self, scrubbed: &Scrubbed) -> bool {
        match (&mut self.scrub.place, &scrubbed.next) {
            (Place::Log { left, offset }, ScrubNext::Offset(next)) => {
                *offset = *next;
                let Some(segment) = left.front().map(|(segment, ..)| *segment) else {
                    return false;
                };
                let is_there = self.segments.is_readable(segment);
                if !is_there {
                    self.skip_segment();
                } else if scrubbed.damaged > 0 {
                    self.scrub.progress.found += 1;
                    let notice = DamageNotice::Segment { segment, bytes: scrubbed.damaged };
                    self.events.push_back(StoreEvent::Damage(notice));
                }
                is_there
            }
            (Place::Index { after }, ScrubNext::Behind(key)) => {
                *after = Some(key.clone());
                true
            }
            (Place::Index { .. }, ScrubNext::IndexEnd) => {
                self.report_doubts();
                self.scrub.place = Place::Trees { left: self.trees.known().into() };
                true
            }
            _ => false,
        }
    }

    /// Skips to the next segment.
    fn skip_segment(&mut self) {
        if let Place::Log { left, offset } = &mut self.scrub.place {
            left.pop_front();
            *offset = SEGMENT_HEADER_BYTES;
        }
    }

    /// Rechecks, after a fresh lookup, a log entry that a scrub found missing from the index.
    pub(in crate::shard) fn confirm(&mut self, slot: Option<Slot>, missing: &Missing) {
        let Missing { sequence, segment, covers_through, .. } = missing;
        let is_known = slot.is_some_and(|slot| self.table.entry(slot).sequence >= *sequence);
        // A marker that no longer covers any segment was dropped from the index on purpose.
        let is_spent =
            covers_through.is_some_and(|through| !self.segments.any_through(through, *segment));
        if !is_known && !is_spent && self.segments.is_readable(*segment) {
            self.scrub.progress.found += 1;
            self.index_is_damaged();
        }
    }

    /// Handles an indexed entry that a scrub could not read. If the table has the record, it is rewritten to the log. Otherwise the key's
    /// load has already reported the corruption.
    pub(in crate::shard) fn rewrite_unreadable(
        &mut self,
        slot: Option<Slot>,
        key: &RecordKey,
        location: Location,
    ) {
        let Some(slot) = slot else { return };
        let entry = self.table.entry(slot);
        let is_there = entry.is_synced()
            && !entry.moving
            && entry.placed().is_some_and(|placed| placed.location == location);
        if !is_there {
            return;
        }
        self.scrub.progress.found += u64::from(!matches!(entry.body, Body::Gone));
        self.rewrite(slot, key);
    }

    /// Rewrites a record that a listing found corrupt, if the table has it. Merging an intact copy from a peer would change nothing.
    pub(in crate::shard) fn rewrite_cached(&mut self, key: &RecordKey) {
        if let Some(slot) = self.table.find(key).filter(|_| !self.is_reindexing())
            && self.table.entry(slot).is_synced()
            && !self.table.entry(slot).moving
        {
            self.rewrite(slot, key);
        }
    }

    fn rewrite(&mut self, slot: Slot, key: &RecordKey) {
        match &self.table.entry(slot).body {
            Body::Record(record) if !self.lacks_room_for_set(record.set.encoded().len()) => {
                let record = record.clone();
                self.is_saved();
                self.append(Some(slot), EntryBody::Record(record));
            }
            Body::Removed { .. } if !self.lacks_room_for_marker() => {
                self.append(Some(slot), EntryBody::removal(key));
            }
            Body::Record(_) | Body::Removed { .. } | Body::Damaged | Body::Gone => {}
        }
    }

    /// A partition's tree was recomputed.
    pub(in crate::shard) fn tree_was_checked(&mut self, is_right: bool) {
        let bytes = limits::SCRUB_STEP_BYTES as u64 / 16;
        self.scrub.came_back(self.now, bytes, self.scrub_rate());
        self.scrub.progress.found += u64::from(!is_right);
    }
}
