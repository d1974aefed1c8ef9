//! The log's segments with their states and live bytes, and the choice of the next one to compact.
//!
//! A terabyte of log has 16,000 segments, and the shard asks for work in every turn. So a summary answers those questions without visiting
//! the segments. Every change of a segment goes through [`Segments::update`], which keeps the summary current.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_protocol::RecordKey;

use super::table::Placed;
use crate::limits;
use crate::log::committer::SegmentExtent;
use crate::log::{Location, SEGMENT_HEADER_BYTES, SegmentId, SegmentKind};
use crate::manifest::SegmentRecord;
use crate::options::ShardOptions;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// The committer appends to it.
    Active,
    /// Nothing more is appended to it.
    Sealed,
    /// It is sealed, and compaction could not read it. It stays until the next startup.
    Unreadable,
    /// Compaction has moved all live entries. The file can be freed after a checkpoint covers this sequence. An unreadable frame that is
    /// still referenced keeps the file until its record is repaired.
    Emptied { after: u64 },
    /// The manifest no longer lists it. The file is freed once all read jobs below this number have finished.
    Retiring { reads_before: u64 },
}

#[derive(Clone, Debug)]
pub(crate) struct Segment {
    pub(crate) extent: SegmentExtent,
    /// Bytes of live frames: those that hold the newest synced version of their key.
    pub(crate) live: u64,
    pub(crate) state: State,
    /// Removal markers, with their sequences, that cover only this segment. They leave the index once it is freed.
    pub(crate) spent_markers: Vec<(RecordKey, u64)>,
    /// Bytes of their frames, which count as live until then.
    pub(crate) spent_bytes: u64,
    second_copies: SecondCopies,
}

/// The second copies of removal markers that compaction has moved into a bulk segment since the shard was opened.
///
/// The index does not reference them, so they are not among the live bytes. Without this record, a segment that they fill would look empty,
/// and compaction would move it for ever. After a restart it is moved once more.
#[derive(Clone, Debug, Default)]
struct SecondCopies {
    sequences: Vec<u64>,
    bytes: u64,
    /// The highest segment that one of them covers.
    covers_through: SegmentId,
}

impl Segment {
    fn new(extent: SegmentExtent, state: State) -> Segment {
        let (spent_markers, second_copies) = (Vec::new(), SecondCopies::default());
        Segment { extent, live: 0, state, spent_markers, spent_bytes: 0, second_copies }
    }

    /// A retiring segment is not: its file may be freed at any moment.
    fn is_readable(&self) -> bool {
        !matches!(self.state, State::Retiring { .. })
    }

    /// The bytes that compaction is known to have to move.
    fn needed(&self) -> u64 {
        self.live + self.second_copies.bytes
    }

    fn written(&self) -> u64 {
        u64::from(self.extent.end.saturating_sub(SEGMENT_HEADER_BYTES))
    }

    fn dead(&self) -> u64 {
        self.written().saturating_sub(self.needed())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Summary {
    /// The sealed segments by their length.
    sealed: BTreeSet<(u32, SegmentId)>,
    /// Those of them that compaction need not move anything from.
    empty: BTreeSet<SegmentId>,
    /// The written and the dead bytes of all sealed segments.
    written: u64,
    dead: u64,
    /// The segments in any other state, which are few.
    unsealed: BTreeSet<SegmentId>,
}

impl Summary {
    fn add(&mut self, segment: &Segment) {
        let SegmentExtent { id, end, .. } = segment.extent;
        if segment.state != State::Sealed {
            self.unsealed.insert(id);
            return;
        }
        self.sealed.insert((end, id));
        if segment.needed() == 0 {
            self.empty.insert(id);
        }
        self.written += segment.written();
        self.dead += segment.dead();
    }

    fn remove(&mut self, segment: &Segment) {
        let SegmentExtent { id, end, .. } = segment.extent;
        if segment.state != State::Sealed {
            self.unsealed.remove(&id);
            return;
        }
        self.sealed.remove(&(end, id));
        self.empty.remove(&id);
        self.written -= segment.written();
        self.dead -= segment.dead();
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Segments {
    segments: BTreeMap<SegmentId, Segment>,
    summary: Summary,
    next: SegmentId,
    /// For each marker among the segments' second copies, by its sequence: the segment that got it last.
    second_copy_in: BTreeMap<u64, SegmentId>,
}

impl Segments {
    /// The segments that recovery found, all sealed.
    pub(crate) fn recovered(extents: Vec<SegmentExtent>, next: SegmentId) -> Segments {
        let mut segments = Segments { next, ..Segments::default() };
        for extent in extents {
            segments.insert(Segment::new(extent, State::Sealed));
        }
        segments
    }

    fn insert(&mut self, segment: Segment) {
        self.summary.add(&segment);
        self.segments.insert(segment.extent.id, segment);
    }

    /// Changes a segment, if it exists.
    pub(crate) fn update(&mut self, id: SegmentId, change: impl FnOnce(&mut Segment)) {
        if let Some(segment) = self.segments.get_mut(&id) {
            self.summary.remove(segment);
            change(segment);
            self.summary.add(segment);
        }
    }

    /// Sets the live bytes of all segments.
    pub(crate) fn set_live(&mut self, live: &[(SegmentId, u64)]) {
        for id in Vec::from_iter(self.segments.keys().copied()) {
            self.update(id, |segment| segment.live = 0);
        }
        for (id, bytes) in live {
            self.update(*id, |segment| segment.live = *bytes);
        }
    }

    /// Records the segments that a commit wrote to. A new segment seals the active one of its kind.
    pub(crate) fn extend(&mut self, extents: &[SegmentExtent]) {
        for extent in extents {
            if self.segments.contains_key(&extent.id) {
                self.update(extent.id, |known| known.extent = *extent);
                continue;
            }
            self.seal(extent.kind);
            self.next = self.next.max(SegmentId(extent.id.0 + 1));
            self.insert(Segment::new(*extent, State::Active));
        }
    }

    /// Nothing more is appended to the active segments.
    pub(crate) fn seal_active(&mut self) {
        self.seal(SegmentKind::Main);
        self.seal(SegmentKind::Bulk);
    }

    fn seal(&mut self, kind: SegmentKind) {
        if let Some(active) = self.active(kind) {
            self.update(active.id, |segment| segment.state = State::Sealed);
        }
    }

    fn active(&self, kind: SegmentKind) -> Option<SegmentExtent> {
        let is_wanted = |it: &&Segment| it.state == State::Active && it.extent.kind == kind;
        self.unsealed().find(is_wanted).map(|segment| segment.extent)
    }

    /// Counts a frame as live.
    pub(crate) fn occupy(&mut self, location: Location) {
        self.update(location.segment, |segment| segment.live += u64::from(location.length));
    }

    /// Counts a frame as dead.
    pub(crate) fn release(&mut self, location: Location) {
        self.update(location.segment, |segment| {
            segment.live = segment.live.saturating_sub(u64::from(location.length));
        });
    }

    pub(crate) fn next(&self) -> SegmentId {
        self.next
    }

    pub(crate) fn len(&self) -> usize {
        self.segments.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Segment> {
        self.segments.values()
    }

    /// The segments in any state but [`State::Sealed`], the oldest first.
    pub(crate) fn unsealed(&self) -> impl Iterator<Item = &Segment> {
        self.summary.unsealed.iter().map(|id| &self.segments[id])
    }

    pub(crate) fn remove(&mut self, id: SegmentId) -> Option<Segment> {
        let mut removed = self.segments.remove(&id)?;
        self.summary.remove(&removed);
        let copies = std::mem::take(&mut removed.second_copies);
        self.forget_second_copies(id, copies);
        // Markers are obsolete once all segments that they cover are gone.
        let oldest = self.segments.keys().next().copied();
        let is_obsolete = |copies: &SecondCopies| {
            !copies.sequences.is_empty() && Some(copies.covers_through) < oldest
        };
        let holders = self.iter().filter(|segment| is_obsolete(&segment.second_copies));
        for id in Vec::from_iter(holders.map(|segment| segment.extent.id)) {
            let mut copies = SecondCopies::default();
            self.update(id, |segment| copies = std::mem::take(&mut segment.second_copies));
            self.forget_second_copies(id, copies);
        }
        Some(removed)
    }

    /// Forgets the second copies of a segment. Those that have moved to another segment stay known.
    fn forget_second_copies(&mut self, id: SegmentId, copies: SecondCopies) {
        for sequence in copies.sequences {
            if self.second_copy_in.get(&sequence) == Some(&id) {
                self.second_copy_in.remove(&sequence);
            }
        }
    }

    /// Records that compaction has synced the second copy of a marker at this place.
    pub(crate) fn add_second_copy(&mut self, placed: Placed, covers_through: SegmentId) {
        let Location { segment: id, length, .. } = placed.location;
        if !self.segments.contains_key(&id) {
            return;
        }
        self.second_copy_in.insert(placed.sequence, id);
        self.update(id, |segment| {
            let copies = &mut segment.second_copies;
            copies.sequences.push(placed.sequence);
            copies.bytes += u64::from(length);
            copies.covers_through = copies.covers_through.max(covers_through);
        });
    }

    /// Whether the second copy of a marker is known to be in a segment that stays, other than `but`.
    pub(crate) fn has_second_copy(&self, sequence: u64, but: SegmentId) -> bool {
        let id = self.second_copy_in.get(&sequence).filter(|id| **id != but);
        let segment = id.and_then(|id| self.segments.get(id));
        segment.is_some_and(|segment| matches!(segment.state, State::Active | State::Sealed))
    }

    /// Resets a segment's obsolete markers, because a restarted compaction counts them again.
    pub(crate) fn forget_spent(&mut self, id: SegmentId) {
        self.update(id, |segment| {
            segment.spent_markers.clear();
            segment.spent_bytes = 0;
        });
    }

    /// Live bytes of a segment.
    pub(crate) fn live(&self, id: SegmentId) -> usize {
        self.segments.get(&id).map_or(0, |segment| segment.live as usize)
    }

    /// Free bytes in the active segment of a kind.
    pub(crate) fn room(&self, kind: SegmentKind) -> usize {
        self.active(kind).map_or(0, |active| active.size.saturating_sub(active.end) as usize)
    }

    /// Whether a segment other than `but` exists that may hold records covered by a marker.
    pub(crate) fn any_through(&self, covers_through: SegmentId, but: SegmentId) -> bool {
        self.segments.range(..=covers_through).any(|(id, _)| *id != but)
    }

    /// All segments but the retiring ones.
    pub(crate) fn readable(&self) -> impl Iterator<Item = SegmentExtent> {
        self.iter().filter(|segment| segment.is_readable()).map(|segment| segment.extent)
    }

    pub(crate) fn is_readable(&self, id: SegmentId) -> bool {
        self.segments.get(&id).is_some_and(Segment::is_readable)
    }

    /// The readable segments with their end offsets, main segments first.
    pub(crate) fn main_first(&self) -> Vec<(SegmentId, SegmentKind, u32)> {
        let mut all: Vec<_> =
            self.readable().map(|extent| (extent.id, extent.kind, extent.end)).collect();
        all.sort_by_key(|(id, kind, _)| (*kind, *id));
        all
    }

    /// Picks the next segment to compact. Waiting is cheaper than moving, because overwrites empty most segments. A segment without live
    /// frames comes first. Next is the one with the most dead bytes, if several are sealed and half of the log is dead (a fifth when space
    /// is short). Last is the shortest one, if restarts have left many short segments.
    pub(crate) fn victim(
        &self,
        options: &ShardOptions,
        space_is_short: bool,
    ) -> Option<SegmentExtent> {
        let Summary { sealed, empty, written, dead, .. } = &self.summary;
        if let Some(id) = empty.first() {
            return Some(self.segments[id].extent);
        }
        let share = if space_is_short {
            limits::COMPACT_DEAD_SHARE_FULL
        } else {
            limits::COMPACT_DEAD_SHARE
        };
        // Replicas seal a segment at the same moment, so it counts only once the next one is filled to this shard's share.
        let unfilled =
            (100 - usize::from(options.stagger_percent.min(99))) * options.segment_bytes as usize;
        let is_early = self.room(SegmentKind::Main) * 100 > unfilled;
        let needed = options.compact_segments + usize::from(is_early);
        let many = space_is_short || sealed.len() >= needed;
        if many && *dead > 0 && dead.saturating_mul(share) >= options.staggered(*written) {
            let all = self.iter().filter(|segment| segment.state == State::Sealed);
            let deadest = all.max_by_key(|segment| (segment.dead(), Reverse(segment.extent.id)));
            return deadest.map(|segment| segment.extent);
        }
        let short = || sealed.iter().take_while(|(end, _)| *end < options.segment_bytes / 4);
        let are_too_many = short().nth(limits::SHORT_SEGMENTS).is_some();
        short().next().filter(|_| are_too_many).map(|(_, id)| self.segments[id].extent)
    }

    /// The segments for a manifest that covers everything written so far, without those that are gone.
    pub(crate) fn records(&self, gone: &BTreeSet<SegmentId>) -> Vec<SegmentRecord> {
        let kept = self
            .segments
            .values()
            .filter(|segment| segment.is_readable() && !gone.contains(&segment.extent.id));
        kept.map(|Segment { extent, live, .. }| SegmentRecord {
            id: extent.id,
            kind: extent.kind,
            first_batch: extent.first_batch,
            last_batch: extent.last_batch,
            covered: extent.end,
            end: extent.end,
            live: *live,
            listed: Bytes::new(),
        })
        .collect()
    }

    /// Emptied segments that a checkpoint up to `synced` frees, given that all markers up to `fed` are indexed.
    pub(crate) fn freeable(&self, synced: u64, fed: u64, trust_index: bool) -> BTreeSet<SegmentId> {
        let freeable = |segment: &&Segment| {
            let through = if segment.spent_markers.is_empty() { synced } else { fed };
            let unnamed = trust_index || segment.live <= segment.spent_bytes;
            matches!(segment.state, State::Emptied { after } if after <= through) && unnamed
        };
        self.unsealed().filter(freeable).map(|segment| segment.extent.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Placed, Segments, State, Summary};
    use crate::log::committer::SegmentExtent;
    use crate::log::{Location, SegmentId, SegmentKind};
    use crate::random::Stream;

    fn extent(id: SegmentId, end: u32) -> SegmentExtent {
        let kind = if id.0.is_multiple_of(3) { SegmentKind::Bulk } else { SegmentKind::Main };
        SegmentExtent { id, kind, first_batch: 0, last_batch: 0, end, size: 8_192 }
    }

    #[test]
    fn the_summary_equals_a_count_of_all_segments_after_every_change() {
        let mut random = Stream::new(1, "changes");
        let mut segments = Segments::recovered(vec![extent(SegmentId(0), 4_096)], SegmentId(1));
        for sequence in 0..5_000 {
            let id = SegmentId(segments.next().0.saturating_sub(1 + random.below(8) as u32));
            let length = random.below(4_096) as u32;
            let location = Location { segment: id, offset: 0, length };
            match random.below(10) {
                0 => segments.extend(&[extent(segments.next(), length)]),
                1 => segments.extend(&[extent(id, length)]),
                2 | 3 => segments.occupy(location),
                4 => segments.release(location),
                5 => segments.add_second_copy(Placed { sequence, location }, id),
                6 => segments.update(id, |it| it.state = State::Emptied { after: sequence }),
                7 => segments.set_live(&[(id, length.into())]),
                8 => segments.seal_active(),
                _ => {
                    let oldest = segments.iter().next().map(|segment| segment.extent.id);
                    segments.remove(oldest.unwrap_or(id));
                }
            }
            let mut counted = Summary::default();
            segments.iter().for_each(|segment| counted.add(segment));
            assert_eq!(segments.summary, counted, "step {sequence}");
        }
    }
}
