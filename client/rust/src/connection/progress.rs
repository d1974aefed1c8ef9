//! Tells a slow link from a node that hangs, by the progress of large frames.
//!
//! The client sees progress only when the socket takes or returns bytes. On a slow link that happens in bursts, and the end of a request
//! spends time in the socket's buffer. Both delays grow with that buffer, so the pauses seen so far say how long to wait for more.
//!
//! Frames keep their order in each direction. So the link does not explain the delay of a request that later ones have overtaken.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits;

/// The progress of the large frames on one connection, in both directions. Reads no clock.
#[derive(Debug, Default)]
pub(super) struct Progress {
    moved_at: Option<Instant>,
    /// A decaying maximum of the recent pauses.
    longest_pause: Duration,
    /// A recently answered request.
    sample: Option<Answered>,
    /// The requests that began before this are overtaken.
    overtaken_before: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Answered {
    began: Instant,
    at: Instant,
}

impl Progress {
    /// A socket takes more bytes when about a third of its buffer is free, so the whole buffer takes three pauses.
    const PAUSES: u32 = 4;

    /// Each step reduces the longest pause by 1/`MEMORY`.
    const MEMORY: u32 = 64;

    /// Records a read or write of part of a large frame, which has waited since `began`.
    pub(super) fn note(&mut self, began: Instant, now: Instant) {
        let decayed = self.longest_pause - self.longest_pause / Progress::MEMORY;
        self.longest_pause = decayed.max(now - began);
        self.moved_at = Some(now);
    }

    /// Records the answer to a request.
    ///
    /// The requests before the sample had reached the node when the sample was answered. If this one began [`limits::SILENCE`] after
    /// that, the node has had that long for them, and their answers would have come first.
    pub(super) fn note_answer(&mut self, began: Instant, now: Instant) {
        if self.sample.is_some_and(|sample| began < sample.at + limits::SILENCE) {
            return;
        }
        self.overtaken_before = self.sample.map(|sample| sample.began);
        self.sample = Some(Answered { began, at: now });
    }

    /// Whether an unanswered request is held up in the node, and not on the link.
    pub(super) fn is_overtaken(&self, began: Instant) -> bool {
        self.overtaken_before.is_some_and(|before| began < before)
    }

    /// Whether a large frame may still be in transit. A pause shorter than `tolerated` never counts against that.
    pub(super) fn is_moving(&self, now: Instant, tolerated: Duration) -> bool {
        let expected = self.longest_pause * Progress::PAUSES;
        let patience = expected.min(limits::SLOW_LINK_PATIENCE).max(tolerated);
        self.moved_at.is_some_and(|moved_at| now < moved_at + patience)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::Progress;
    use crate::limits::SILENCE;

    #[test]
    fn the_wait_for_more_progress_follows_the_pauses_so_far() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut progress = Progress::default();
        assert!(!progress.is_moving(at(0), SILENCE));
        progress.note(at(0), at(1));
        assert!(progress.is_moving(at(300), SILENCE) && !progress.is_moving(at(301), SILENCE));
        progress.note(at(1), at(1_001));
        assert!(progress.is_moving(at(5_000), SILENCE) && !progress.is_moving(at(5_001), SILENCE));
        progress.note(at(1_001), at(60_000));
        assert!(!progress.is_moving(at(70_000), SILENCE), "the wait has an upper bound");
        for _ in 0..1_000 {
            progress.note(at(80_000), at(80_000));
        }
        assert!(!progress.is_moving(at(80_300), SILENCE), "a fast link is recognised again");
    }

    #[test]
    fn a_request_is_overtaken_only_after_the_node_has_had_time_for_it() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut progress = Progress::default();
        progress.note_answer(at(1_000), at(5_000));
        progress.note_answer(at(4_000), at(6_000));
        assert!(!progress.is_overtaken(at(0)), "all three may have reached the node together");
        progress.note_answer(at(5_300), at(7_000));
        assert!(progress.is_overtaken(at(0)));
        assert!(!progress.is_overtaken(at(2_000)), "it may have arrived just before the last one");
    }
}
