//! How transfers of large values make way for small requests, where a low priority does not: on the disk and in the peers' sockets.
//!
//! - A sync of the log waits for all that is being written. So a writer of fragments *rests* after each job, and meanwhile lets no bytes gather
//!   for one long sync. Its answer waits as long, which slows the whole transfer down to the client.
//! - Packets of all connections between two nodes wait in one socket. So a transfer's *window* is narrowed to what is read in a moment.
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

    /// Begins to count anew.
    pub(crate) fn span(&self) -> Span {
        Span { small: self.clone(), begun: Instant::now(), before: self.0.load(Ordering::Relaxed) }
    }
}

/// The small requests since some moment.
pub(crate) struct Span {
    small: SmallRequests,
    begun: Instant,
    before: u32,
}

impl Span {
    fn count(&self) -> u32 {
        self.small.0.load(Ordering::Relaxed).wrapping_sub(self.before)
    }

    /// How long a writer rests whose job has taken this span.
    pub(crate) fn rest(&self) -> Duration {
        rest(self.begun.elapsed(), self.count())
    }

    /// Once the span is long enough to tell: the bytes that a transfer may have under way to a peer. The next span begins then.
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
    let is_crowded = limits::THROTTLE_PER_REQUEST * small >= took;
    if is_crowded { limits::NARROW_WINDOW_BYTES } else { limits::PEER_WINDOW_BYTES }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{rest, window};
    use crate::runtime::limits::{
        NARROW_WINDOW_BYTES, PEER_WINDOW_BYTES, REST_LONGEST, THROTTLE_PER_REQUEST,
    };

    #[test]
    fn a_writer_rests_only_for_small_requests_and_is_never_kept_from_its_work() {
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
