//! Log compaction and disk space.
//!
//! **Spares** are preallocated segment files. They make a full disk show up in the background rather than during a commit. When no new
//! spare can be created, the remaining ones are rationed: client writes are refused first, then peer writes, then deletes. The last spare
//! is reserved for compaction, the only way to free space. On a copy-on-write or compressing file system, preallocation reserves nothing.
//! Once a batch has run out of space there, client writes are also refused while the free space is less than the spares' size.
//! A spare that replaces a bulk segment's is not filled with zeros, which would double the bytes written for large records.
//!
//! **Compaction** rewrites the live entries of a sealed segment so that its file can be freed. The compactor reads part of the segment and
//! drops the entries that the index shows to be dead. The core checks the rest against the table, which is newer. Entries that are still
//! live when the next batch is built join it under their original sequence numbers. A record that is in neither the table nor the index,
//! and that no marker covers, is never dropped: the index has lost it.

use std::collections::BTreeSet;

use kvorum_protocol::{Change, RecordKey, VersionEdit};

use super::commit::Move;
use super::feed::LogReader;
use super::loads::Operation;
use super::segments::State;
use super::table::{Body, Entry, Placed, Slot};
use super::{Life, Shard};
use crate::clock::{NS_PER_MS, Now};
use crate::event::{DamageNotice, PoisonReason, StoreEvent};
use crate::files::FileError;
use crate::job::{Candidate, CompactJob, Compacting, CompactionStep, StepError};
use crate::limits;
use crate::log::committer::SegmentExtent;
use crate::log::{
    BatchHeader, Copies, EntryBody, Location, LogEntry, Logged, SEGMENT_HEADER_BYTES, SegmentId,
    SegmentKind, is_filled,
};
use crate::planted::Planted;
use crate::request::StoreWrite;

/// The spare files and the state of the disk's free space.
#[derive(Clone, Debug)]
pub(crate) struct Space {
    pub(super) spares: Vec<u32>,
    next_spare: u32,
    /// The last spare that was used has become a bulk segment.
    pub(super) was_last_for_bulk: bool,
    /// The disk had no room for another spare.
    pub(super) full: bool,
    /// A write to a preallocated file ran out of space, so preallocation reserves nothing on this file system.
    holds_nothing: bool,
    /// Free bytes of the disk, as last reported.
    free_bytes: Option<u64>,
    retry_at: Option<u64>,
}

impl Space {
    pub(crate) fn new(spares: Vec<u32>) -> Space {
        let next_spare = spares.iter().max().map_or(0, |last| last + 1);
        Space {
            spares,
            next_spare,
            was_last_for_bulk: false,
            full: false,
            holds_nothing: false,
            free_bytes: None,
            retry_at: None,
        }
    }

    fn ran_out(&mut self, now: Now) {
        self.full = true;
        self.retry_at = Some(now.after_ms(limits::SPACE_RETRY_MS));
    }

    fn gained(&mut self, spare: u32, reserve: usize) {
        self.spares.push(spare);
        self.full &= self.spares.len() <= reserve;
    }

    /// The number of a new spare.
    fn next_spare(&mut self, will_be_filled: bool) -> u32 {
        let spare = self.next_spare + u32::from(is_filled(self.next_spare) != will_be_filled);
        self.next_spare = spare + 1;
        spare
    }
}

impl Shard {
    /// Whether another spare is needed. The target is the reserve plus one for client writes.
    pub(super) fn lacks_spares(&self) -> bool {
        self.space.spares.len() <= self.options.reserve_segments
    }

    /// Whether to recycle a freed segment as a spare. This limit exceeds the preallocation target, because a checkpoint frees several files
    /// at once, and preallocating writes a file an extra time.
    pub(super) fn takes_spares(&self) -> bool {
        self.space.spares.len() <= self.options.reserve_segments + limits::KEPT_SEGMENTS
    }

    /// When to retry creating a spare. There is no deadline while the compactor is busy.
    pub(super) fn space_deadline(&self) -> Option<u64> {
        let may_ask = !self.compaction.busy && self.lacks_spares() && self.life == Life::Open;
        self.space.retry_at.filter(|_| may_ask)
    }

    /// Reports the free bytes of the log's disk.
    pub fn note_free(&mut self, now: Now, bytes: Option<u64>) {
        self.now = now;
        self.space.free_bytes = bytes;
    }

    /// Whether client writes are refused for lack of space.
    pub(super) fn refuses_clients(&self) -> bool {
        let is_reserve = self.space.spares.len() <= self.options.reserve_segments;
        self.commits.is_stuck || self.space.full && is_reserve || self.is_nearly_out()
    }

    /// Whether free space is below the reserve, on a file system where preallocation reserves nothing.
    fn is_nearly_out(&self) -> bool {
        let reserve = self.options.reserve_segments as u64 + 1;
        let reserve_bytes = reserve * u64::from(self.options.segment_bytes);
        self.space.holds_nothing && self.space.free_bytes.is_some_and(|free| free < reserve_bytes)
    }

    /// Whether there is no room for a write. Clients may not use the reserve. Peer writes and deletes may use half of it, plus the rest of
    /// their active segment. Part of that rest is kept for deletes.
    pub(super) fn has_no_room_for(&self, write: &StoreWrite) -> bool {
        if self.commits.is_stuck {
            return true;
        }
        match (write.change(), write.set()) {
            (None, Some(set)) if self.space.full && !set.is_tombstone() => {
                let left = self.options.segment_bytes / limits::DELETES_SHARE;
                self.lacks_room_for_set(write.bytes() + left as usize)
            }
            (None | Some(Change::Delete | Change::Abort { .. }), _) => {
                self.lacks_room_for_set(write.bytes())
            }
            // A lock may have to end before anything can be removed.
            (Some(Change::Edit(_, edit)), _) if **edit == VersionEdit::Remove || edit.unlocks() => {
                self.lacks_room_for_set(write.bytes())
            }
            (Some(_), _) => self.refuses_clients(),
        }
    }

    /// Whether a peer write or delete has no room for a set of this size. A merge checks again with the merged set, which may be larger and
    /// belong in the other kind of segment.
    pub(super) fn lacks_room_for_set(&self, bytes: usize) -> bool {
        let is_large = bytes > limits::BULK_RECORD_BYTES;
        self.lacks_room(if is_large { SegmentKind::Bulk } else { SegmentKind::Main }, bytes)
    }

    /// Whether there is no room for a removal marker, which goes to both kinds of segments.
    pub(super) fn lacks_room_for_marker(&self) -> bool {
        self.lacks_room(SegmentKind::Main, 0) || self.lacks_room(SegmentKind::Bulk, 0)
    }

    fn lacks_room(&self, kind: SegmentKind, bytes: usize) -> bool {
        if !self.space.full || self.space.spares.len() > self.options.reserve_segments / 2 {
            return false;
        }
        // Once the spares are used up, the rest of the active segments is reserved for compaction.
        let to_move = self.to_move().filter(|_| self.space.spares.is_empty());
        let moves = to_move.filter(|(other, _)| *other == kind).map_or(0, |(_, moves)| moves);
        let waiting = self.commits.pending_bytes + self.loads.queued_bytes + bytes;
        moves + waiting + limits::ROOM_SLACK_BYTES > self.segments.room(kind)
    }

    /// Whether compaction has no room for the live entries of its segment.
    pub(super) fn lacks_room_for_moves(&self) -> bool {
        let is_last = self.space.full && self.space.spares.is_empty();
        is_last && self.to_move().is_some_and(|(kind, _)| self.lacks_room(kind, 0))
    }

    /// A job that makes a spare, if one is lacking.
    pub(super) fn prepare_job(&mut self) -> Option<CompactJob> {
        let waits = self.space.retry_at.is_some_and(|at| at > self.now.mono_ns);
        if !self.lacks_spares() || waits || self.life != Life::Open {
            return None;
        }
        let files = self.segments.len() + self.space.spares.len();
        if self.options.max_segments.is_some_and(|max| files >= max) {
            self.ran_out();
            return None;
        }
        self.space.retry_at = None;
        let has_one_for_main = self.space.spares.iter().any(|spare| is_filled(*spare));
        let spare = self.space.next_spare(!(self.space.was_last_for_bulk && has_one_for_main));
        Some(CompactJob(Compacting::Prepare { spare, bytes: self.options.segment_bytes }))
    }

    pub(super) fn prepared(&mut self, spare: u32, result: Result<(), FileError>) {
        self.compaction.busy = false;
        match result {
            Ok(()) => self.space.gained(spare, self.options.reserve_segments),
            Err(error) if error.is_no_space() => self.ran_out(),
            // A spare is optional. A failing disk will show in the next commit.
            Err(_) => self.space.retry_at = Some(self.now.after_ms(limits::SPACE_RETRY_MS)),
        }
    }

    /// A batch found no space.
    pub(super) fn found_no_space(&mut self) {
        self.space.holds_nothing = true;
        self.ran_out();
    }

    /// The disk has no room for a spare. A checkpoint frees the segments that compaction has emptied.
    fn ran_out(&mut self) {
        self.space.ran_out(self.now);
        if self.segments.unsealed().any(|segment| matches!(segment.state, State::Emptied { .. })) {
            self.checkpoint.demand();
        }
    }

    /// A segment's file was removed, or became a spare.
    pub(super) fn freed(&mut self, spare: Option<u32>) {
        self.space.retry_at = None;
        if let Some(spare) = spare {
            self.space.gained(spare, self.options.reserve_segments);
        }
    }
}

/// The segment that is being compacted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Victim {
    segment: SegmentId,
    kind: SegmentKind,
    /// The offset of the next step.
    offset: u32,
    end: u32,
    began_ns: u64,
}

/// Progress in the segment that is being compacted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CompactionProgress {
    /// Bytes that were read.
    pub done_bytes: u64,
    /// All its bytes; 0 when no segment is being compacted.
    pub total_bytes: u64,
    /// Time since its compaction began, in milliseconds.
    pub took_ms: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Compaction {
    pub(super) victim: Option<Victim>,
    /// Whether the compactor has a job of any kind.
    pub(super) busy: bool,
    /// Entries moved since the shard was opened.
    pub(super) moved: u64,
    /// The sequences of the markers whose second copies the last step has moved.
    second_copies: BTreeSet<u64>,
}

/// Compaction's decision about one entry.
pub(super) enum Verdict {
    /// A newer version exists, or another copy is the referenced one.
    Dead,
    /// Live, and in this slot of the table.
    Alive(Slot),
    /// Live, and not in the table.
    Unknown,
    /// Unknown to the index, and covered by no marker.
    Lost,
}

impl Shard {
    pub(super) fn compaction_progress(&self) -> CompactionProgress {
        let progress = |victim: Victim| CompactionProgress {
            done_bytes: victim.offset.into(),
            total_bytes: victim.end.into(),
            took_ms: self.now.mono_ns.saturating_sub(victim.began_ns) / NS_PER_MS,
        };
        self.compaction.victim.map(progress).unwrap_or_default()
    }

    /// The next job for the compactor.
    pub(super) fn compact_job(&mut self) -> Option<CompactJob> {
        // An index rebuild reads the segments, so none may be freed.
        if self.compaction.busy || self.is_reindexing() {
            return None;
        }
        let job = self.retire_job().or_else(|| self.prepare_job()).or_else(|| self.step_job())?;
        self.compaction.busy = true;
        Some(job)
    }

    fn retire_job(&mut self) -> Option<CompactJob> {
        let ready = self.segments.unsealed().find(|segment| match segment.state {
            State::Retiring { reads_before } => self.loads.all_back_before(reads_before),
            _ => false,
        })?;
        let (segment, kind) = (ready.extent.id, ready.extent.kind);
        let keep_as = self.takes_spares().then(|| self.space.next_spare(true));
        let bytes = self.options.segment_bytes;
        Some(CompactJob(Compacting::Retire { segment, kind, keep_as, bytes }))
    }

    fn step_job(&mut self) -> Option<CompactJob> {
        let quiet = self.commits.has_no_moves()
            && self.commits.pending_bytes <= self.options.pending_bytes / 2;
        if self.life != Life::Open || !quiet || !self.may_compact() {
            return None;
        }
        self.advance_purge();
        if let Some(Victim { segment, offset, end, .. }) = self.compaction.victim
            && offset >= end
        {
            self.empty(segment);
            return None;
        }
        // A commit must not run out of space for the moves.
        if self.lacks_room_for_moves() {
            self.compaction.victim = None;
            return None;
        }
        if self.compaction.victim.is_none() {
            let extent = self.next_victim()?;
            self.segments.forget_spent(extent.id);
            self.compaction.victim = Some(Victim {
                segment: extent.id,
                kind: extent.kind,
                offset: SEGMENT_HEADER_BYTES,
                end: extent.end,
                began_ns: self.now.mono_ns,
            });
        }
        let Victim { segment, kind, offset, end, .. } = self.compaction.victim?;
        self.feed.pin(LogReader::Compaction);
        let budget = self.options.compact_step_bytes;
        Some(CompactJob(Compacting::Step { segment, kind, offset, end, budget }))
    }

    fn next_victim(&self) -> Option<SegmentExtent> {
        self.purge_victim().or_else(|| self.segments.victim(&self.options, self.space.full))
    }

    /// The kind and live bytes of the segment being compacted, or else of the next one.
    pub(super) fn to_move(&self) -> Option<(SegmentKind, usize)> {
        let in_work = self.compaction.victim.map(|victim| (victim.segment, victim.kind));
        let (segment, kind) = in_work.or_else(|| {
            let next = self.next_victim()?;
            Some((next.id, next.kind))
        })?;
        // Moves get a quarter of each batch, and each batch has a header.
        let live = self.segments.live(segment);
        let batches = 2 + 8 * live / self.options.batch_bytes();
        Some((kind, live + batches * BatchHeader::FRAME_BYTES))
    }

    /// Marks a segment as emptied, once all its live entries are synced elsewhere.
    fn empty(&mut self, segment: SegmentId) {
        self.compaction.victim = None;
        let after = self.commits.newest;
        self.segments.update(segment, |it| it.state = State::Emptied { after });
        // The next regular checkpoint frees its file. An early one is worth its cost only when space or memory is short.
        if self.space.full || self.purge.is_running() {
            self.checkpoint.demand();
        }
    }

    pub(super) fn stepped(
        &mut self,
        segment: SegmentId,
        result: Result<CompactionStep, StepError>,
    ) {
        self.compaction.busy = false;
        self.feed.unpin(LogReader::Compaction);
        let Some(victim) = self.compaction.victim else { return };
        if self.life != Life::Open {
            // Nothing may be written after a clean manifest, and the closing shard may be saving one.
            return self.compaction.victim = None;
        }
        let step = match result {
            Ok(step) => step,
            Err(StepError::Index(_)) => return self.index_is_damaged(),
            Err(StepError::File(_)) => {
                // Single records may still be readable, so the segment stays.
                self.compaction.victim = None;
                self.segments.update(segment, |it| it.state = State::Unreadable);
                return;
            }
        };
        self.compaction.victim = Some(Victim { offset: step.next, ..victim });
        if step.damaged > 0 {
            let notice = DamageNotice::Segment { segment, bytes: step.damaged };
            self.events.push_back(StoreEvent::Damage(notice));
            self.note_unlocated_damage();
        }
        self.compaction.second_copies.clear();
        for candidate in step.candidates {
            if !self.consider(victim, candidate) {
                return;
            }
        }
    }

    /// Moves or drops one entry. Returns false if the index turns out to be corrupt.
    fn consider(&mut self, victim: Victim, candidate: Candidate) -> bool {
        let key = candidate.logged.key().clone();
        if let Logged::Removal { covers_through, .. } = candidate.logged {
            return self.consider_marker(victim, &key, covers_through, &candidate);
        }
        match self.evaluate(&key, &candidate) {
            Verdict::Dead => true,
            Verdict::Lost => self.lost(),
            Verdict::Alive(slot) => {
                self.restore_record(slot, &candidate);
                self.move_entry(slot, candidate.placed)
            }
            Verdict::Unknown => {
                let slot = self.bring_in(&key, &candidate);
                self.move_entry(slot, candidate.placed)
            }
        }
    }

    /// Restores a record that an earlier load could not read, from the copy that compaction read.
    fn restore_record(&mut self, slot: Slot, candidate: &Candidate) {
        let Logged::Record(record) = &candidate.logged else { return };
        self.hint_is_readable(record);
        if matches!(self.table.entry(slot).body, Body::Damaged) {
            self.note_repaired(&record.key);
            self.note_read(record);
            let body = Body::Record(record.clone().into());
            self.table.set_body(slot, body.clone(), candidate.sequence);
            if let Some(synced) = &mut self.table.entry_mut(slot).synced {
                synced.body = body;
            }
        }
    }

    fn lost(&mut self) -> bool {
        if self.compaction_trusts_index() {
            return true;
        }
        self.index_is_damaged();
        false
    }

    /// Whether absence from the index marks a record as dead: only under planted bugs. (`RebuildResurrects` leaves markers out of the
    /// index, which must not be noticed here.)
    pub(super) fn compaction_trusts_index(&self) -> bool {
        Planted::CompactionTrustsIndex.is_armed(self.options.planted)
            || Planted::RebuildResurrects.is_armed(self.options.planted)
    }

    pub(super) fn evaluate(&self, key: &RecordKey, candidate: &Candidate) -> Verdict {
        let here = Placed { sequence: candidate.sequence, location: candidate.placed };
        let (sequence, placed, slot) = match self.table.find(key) {
            Some(slot) => {
                let entry = self.table.entry(slot);
                (entry.sequence, entry.placed(), Some(slot))
            }
            None => match candidate.index {
                Some(index) => {
                    let placed = Placed { sequence: index.sequence, location: index.location };
                    (index.sequence, Some(placed), None)
                }
                None => return Verdict::Lost,
            },
        };
        if sequence < candidate.sequence {
            Verdict::Lost
        } else if sequence > candidate.sequence || placed != Some(here) {
            Verdict::Dead
        } else {
            slot.map_or(Verdict::Unknown, Verdict::Alive)
        }
    }

    /// Puts an entry into the table, as a load does, and performs the operations that wait for its key.
    fn bring_in(&mut self, key: &RecordKey, candidate: &Candidate) -> Slot {
        let body = match &candidate.logged {
            Logged::Record(record) => Body::Record(record.clone().into()),
            Logged::Removal { covers_through, .. } => {
                Body::Removed { covers_through: Some(*covers_through) }
            }
        };
        if let Body::Record(record) = &body {
            self.hint_is_readable(record);
            self.note_read(record);
        }
        let placed = Placed { sequence: candidate.sequence, location: candidate.placed };
        let slot =
            self.table.insert(Entry::loaded(key.clone(), body, placed, candidate.index.as_ref()));
        let operations = self.loads.take(key, None);
        self.perform_all(key, operations);
        slot
    }

    fn move_entry(&mut self, slot: Slot, from: Location) -> bool {
        let entry = self.table.entry_mut(slot);
        let Some(synced) = &entry.synced else { return true };
        let body = match &synced.body {
            Body::Record(record) => EntryBody::Record(record.clone()),
            Body::Removed { covers_through } => EntryBody::Removal {
                key: entry.key.clone(),
                copies: Copies::One(SegmentKind::Main),
                covers_through: *covers_through,
            },
            Body::Gone | Body::Damaged => return true,
        };
        let sequence = synced.placed.sequence;
        entry.moving = true;
        self.compaction.moved += 1;
        self.commits.moves.push_back(Move {
            slot: Some(slot),
            from,
            entry: LogEntry { sequence, body },
        });
        true
    }

    /// Moves or drops a marker. It is needed while another segment may hold an older record of its key. The index references one of its two
    /// copies; the other copy is moved without a table entry.
    fn consider_marker(
        &mut self,
        victim: Victim,
        key: &RecordKey,
        covers_through: SegmentId,
        candidate: &Candidate,
    ) -> bool {
        let verdict = self.evaluate(key, candidate);
        let newest = match self.table.find(key) {
            Some(slot) => Some(self.table.entry(slot).sequence),
            None => candidate.index.map(|index| index.sequence),
        };
        let superseded = newest.is_some_and(|newest| newest > candidate.sequence);
        let named = matches!(verdict, Verdict::Alive(_) | Verdict::Unknown);
        if superseded {
            return true;
        }
        if !self.segments.any_through(covers_through, victim.segment) {
            if named {
                self.segments.update(victim.segment, |segment| {
                    segment.spent_markers.push((key.clone(), candidate.sequence));
                    segment.spent_bytes += u64::from(candidate.placed.length);
                });
            }
            return true;
        }
        match verdict {
            Verdict::Alive(slot) => self.move_entry(slot, candidate.placed),
            Verdict::Unknown => {
                let slot = self.bring_in(key, candidate);
                self.move_entry(slot, candidate.placed)
            }
            Verdict::Lost => self.lost(),
            // The main copy was moved before, so the index references another place.
            Verdict::Dead if victim.kind == SegmentKind::Main => true,
            Verdict::Dead => {
                // A crash during compaction leaves two second copies. Moving both would double them in every crash.
                let is_duplicate =
                    self.segments.has_second_copy(candidate.sequence, victim.segment)
                        || !self.compaction.second_copies.insert(candidate.sequence);
                if is_duplicate {
                    return true;
                }
                let copies = Copies::One(victim.kind);
                let covers_through = Some(covers_through);
                let body = EntryBody::Removal { key: key.clone(), copies, covers_through };
                let entry = LogEntry { sequence: candidate.sequence, body };
                self.commits.moves.push_back(Move { slot: None, from: candidate.placed, entry });
                true
            }
        }
    }

    pub(super) fn retired(
        &mut self,
        segment: SegmentId,
        keep_as: Option<u32>,
        result: Result<bool, FileError>,
    ) {
        self.compaction.busy = false;
        match result {
            Ok(kept) => {
                let gone = self.segments.remove(segment);
                self.freed(keep_as.filter(|_| kept));
                for (key, sequence) in gone.into_iter().flat_map(|gone| gone.spent_markers) {
                    self.operate(key, Operation::DropMarker { sequence });
                }
            }
            Err(error) => self.poison(PoisonReason::Segment(error)),
        }
    }

    /// Removes an obsolete marker from the index.
    pub(super) fn drop_marker(&mut self, slot: Option<Slot>, sequence: u64) {
        let Some(slot) = slot else { return };
        let entry = self.table.entry(slot);
        let same = entry.sequence == sequence
            && matches!(entry.body, Body::Removed { .. })
            && entry.is_synced();
        if same {
            self.table.set_body(slot, Body::Gone, sequence);
            self.unindexed.note(&mut self.table, slot);
            self.checkpoint.note_change(self.now);
            self.purge.remove_marker();
        }
    }
}
