//! Full compaction that drops removal markers to free index memory.
//!
//! A removed key stays in the index as a marker while any segment may hold an older record of it. Normal compaction is driven by disk space
//! and may never pick that segment. So when the index is nearly full and has enough markers, a *purge* seals the active segments and
//! compacts every segment once: bulk segments first, then main segments, oldest first. The index points to a marker's copy in a main
//! segment, so all records that the marker covers are gone by the time that segment is compacted.

use super::Shard;
use super::segments::State;
use crate::limits;
use crate::log::committer::SegmentExtent;
use crate::log::{SegmentId, SegmentKind};

/// The markers that a purge would remove, and the purge that is running.
#[derive(Clone, Debug, Default)]
pub(crate) struct Purge {
    /// An estimate of the markers that were written since the last purge began.
    markers: u64,
    /// Index entries from a release that did not count markers. Until a purge has ended, any of them may be one.
    uncounted: u64,
    /// The running purge: it compacts the segments below this id, and expects to remove this many markers.
    running: Option<(SegmentId, u64)>,
}

impl Purge {
    /// For an index with so many `entries`, and the estimate in its manifest.
    pub(super) fn new(markers: Option<u64>, entries: u64) -> Purge {
        match markers {
            Some(markers) => Purge { markers, uncounted: 0, running: None },
            None => Purge { markers: 0, uncounted: entries, running: None },
        }
    }

    /// The markers that are known. They include the running purge's, because a restart repeats the purge.
    pub(super) fn markers(&self) -> u64 {
        self.markers + self.running.map_or(0, |(_, markers)| markers)
    }

    /// The estimate for the manifest. There is none while the index has uncounted entries.
    pub(super) fn saved(&self) -> Option<u64> {
        (self.uncounted == 0).then(|| self.markers())
    }

    /// How many entries a purge might remove.
    fn candidates(&self) -> u64 {
        self.markers + self.uncounted
    }

    fn end(&mut self) {
        self.running = None;
        self.uncounted = 0;
    }

    pub(super) fn add_marker(&mut self) {
        self.markers += 1;
    }

    /// Counts a marker as replaced or dropped. During a purge, it is deducted from the purge's count.
    pub(super) fn remove_marker(&mut self) {
        let markers = self.running.as_mut().map_or(&mut self.markers, |(_, markers)| markers);
        *markers = markers.saturating_sub(1);
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }
}

impl Shard {
    /// Begins a purge if one is due, or ends the one that is running.
    pub(super) fn advance_purge(&mut self) {
        if let Some((below, _)) = self.purge.running {
            let mut left = self.segments.iter().filter(|segment| segment.extent.id < below);
            if left.all(|segment| segment.state == State::Unreadable) {
                self.purge.end();
            }
            return;
        }
        let limit = self.options.index_limit_bytes;
        let is_tight = self.index_bytes() >= limit - limit / limits::PURGE_HEADROOM_SHARE;
        let is_worth = self.purge.candidates() > self.sum.entries / limits::PURGE_MARKER_SHARE;
        // New segments need room on the disk.
        if is_tight && is_worth && !self.space.full && self.commits.begin_new_segments() {
            self.segments.seal_active();
            let markers = std::mem::take(&mut self.purge.markers);
            self.purge.running = Some((self.segments.next(), markers));
        }
    }

    /// The next segment of the running purge. Each waits until the one before it is gone, or its markers would only be moved.
    pub(super) fn purge_victim(&self) -> Option<SegmentExtent> {
        let (below, _) = self.purge.running.filter(|_| !self.space.full)?;
        let left =
            self.segments.iter().filter(|it| it.extent.id < below && it.state != State::Unreadable);
        let next = left.min_by_key(|it| (it.extent.kind == SegmentKind::Main, it.extent.id))?;
        (next.state == State::Sealed).then_some(next.extent)
    }
}

#[cfg(test)]
mod tests {
    use super::Purge;

    #[test]
    fn the_records_of_an_earlier_release_justify_a_purge_but_are_not_reported_as_removed() {
        let mut purge = Purge::new(None, 3_000);
        purge.add_marker();
        assert_eq!((purge.markers(), purge.candidates(), purge.saved()), (1, 3_001, None));
        purge.end();
        assert_eq!((purge.markers(), purge.candidates(), purge.saved()), (1, 1, Some(1)));
    }
}
