//! Throttles large transfers while the node serves small requests. It covers what thread priority cannot: the disk and the peers' sockets.
//!
//! - A log sync waits for all pending writes. A fragment writer therefore pauses after each job, and syncs at once instead of building up
//!   one long sync. Its reply is delayed too, which applies backpressure to the client.
//! - All connections between two nodes share one socket. A transfer's send window is therefore narrowed to what the peer reads quickly.
//!
//! A node without small requests does neither.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::runtime::limits;

/// Counts the small requests that a node takes part in.
#[derive(Clone, Default)]
pub(crate) struct SmallRequests(Arc<AtomicU32>);

impl SmallRequests {
    pub(crate) fn count_one(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Starts a measurement.
    pub(crate) fn span(&self) -> Span {
        Span { small: self.clone(), begun: Instant::now(), before: self.0.load(Ordering::Relaxed) }
    }
}

/// Measures elapsed time and counts the small requests in it.
pub(crate) struct Span {
    small: SmallRequests,
    begun: Instant,
    before: u32,
}

impl Span {
    fn count(&self) -> u32 {
        self.small.0.load(Ordering::Relaxed).wrapping_sub(self.before)
    }

    /// How long a writer pauses after a job that took this span.
    pub(crate) fn rest(&self) -> Duration {
        rest(self.begun.elapsed(), self.count())
    }

    /// Once the span is long enough, returns the send window in bytes and starts a new span.
    pub(crate) fn window(&mut self) -> Option<u64> {
        let took = self.begun.elapsed();
        (took >= limits::WINDOW_SET_EVERY).then(|| {
            let window = window(took, self.count());
            *self = self.small.span();
            window
        })
    }
}

fn rest(took: Duration, small: u32) -> Duration {
    (limits::THROTTLE_PER_REQUEST * small).min(took).min(limits::REST_LONGEST)
}

fn window(took: Duration, small: u32) -> u64 {
    let is_bursting = limits::THROTTLE_PER_REQUEST * small >= took;
    if is_bursting { limits::NARROW_WINDOW_BYTES } else { limits::PEER_WINDOW_BYTES }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{rest, window};
    use crate::runtime::limits::{
        NARROW_WINDOW_BYTES, PEER_WINDOW_BYTES, REST_LONGEST, THROTTLE_PER_REQUEST,
    };

    #[test]
    fn a_writer_pauses_only_for_small_requests_and_always_makes_progress() {
        let took = Duration::from_millis(10);
        assert_eq!(rest(took, 0), Duration::ZERO);
        assert_eq!(rest(took, 2), 2 * THROTTLE_PER_REQUEST);
        assert_eq!(rest(took, u32::MAX), took);
        assert_eq!(rest(1_000 * took, u32::MAX), REST_LONGEST);
    }

    #[test]
    fn a_few_small_requests_do_not_narrow_the_window() {
        let windows = [0, 999, 1_000].map(|small| window(Duration::from_secs(1), small));
        assert_eq!(windows, [PEER_WINDOW_BYTES, PEER_WINDOW_BYTES, NARROW_WINDOW_BYTES]);
    }
}
