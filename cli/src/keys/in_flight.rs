//! Pipelines the requests of a command over many keys, within a limit on their number and size.
//!
//! The limit on the size follows the requests' durations. On a slow link, they would otherwise queue beyond their deadlines, and their
//! retries would lengthen the queue.

use std::collections::VecDeque;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// The limit on keys in flight: enough to keep a cluster busy, far fewer than one connection allows.
const KEYS_IN_FLIGHT: usize = 128;

/// The highest limit on value bytes in flight. A key that exceeds it is processed alone.
pub(crate) const BYTES_IN_FLIGHT: u64 = 32 * 1024 * 1024;

/// The first and lowest limit.
const FEWEST_BYTES: u64 = BYTES_IN_FLIGHT / 8;

/// A request that takes longer halves the limit. By default, an attempt times out after 15 seconds.
const SLOW: Duration = Duration::from_secs(4);

/// Requests in flight, the oldest first.
pub(crate) struct InFlight<T> {
    tasks: VecDeque<(u64, JoinHandle<(T, Duration)>)>,
    bytes: u64,
    limit_bytes: u64,
}

impl<T: Send + 'static> InFlight<T> {
    pub(crate) fn new() -> InFlight<T> {
        InFlight { tasks: VecDeque::new(), bytes: 0, limit_bytes: FEWEST_BYTES }
    }

    /// Starts a request of about this size. If the window is full, first waits for the oldest requests, and returns their results.
    pub(crate) async fn begin(
        &mut self,
        bytes: u64,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Vec<T> {
        let mut ended = Vec::new();
        while self.tasks.len() >= KEYS_IN_FLIGHT || self.bytes + bytes > self.limit_bytes {
            match self.next().await {
                Some(result) => ended.push(result),
                None => break,
            }
        }
        self.bytes += bytes;
        let began = Instant::now();
        let timed = work.map(move |result| (result, began.elapsed()));
        self.tasks.push_back((bytes, tokio::spawn(timed)));
        ended
    }

    /// Waits for the oldest request; `None` if none is in flight.
    pub(crate) async fn next(&mut self) -> Option<T> {
        let (bytes, task) = self.tasks.pop_front()?;
        self.bytes -= bytes;
        let (result, took) = task.await.expect("a request does not panic");
        self.limit_bytes = next_limit(self.limit_bytes, bytes, took);
        Some(result)
    }
}

/// The limit after a request of this size and duration.
fn next_limit(limit_bytes: u64, bytes: u64, took: Duration) -> u64 {
    let wanted = if took > SLOW { limit_bytes / 2 } else { limit_bytes + bytes };
    wanted.clamp(FEWEST_BYTES, BYTES_IN_FLIGHT)
}

/// Cancels all requests.
impl<T> Drop for InFlight<T> {
    fn drop(&mut self) {
        self.tasks.iter().for_each(|(_, task)| task.abort());
    }
}

#[cfg(test)]
mod tests {
    use super::{BYTES_IN_FLIGHT, FEWEST_BYTES, SLOW, next_limit};

    #[test]
    fn the_window_grows_with_quick_requests_and_shrinks_with_slow_ones() {
        let mut limit_bytes = FEWEST_BYTES;
        for (took, expected) in [(SLOW / 2, BYTES_IN_FLIGHT), (SLOW * 2, FEWEST_BYTES)] {
            for _ in 0..10 {
                limit_bytes = next_limit(limit_bytes, FEWEST_BYTES, took);
            }
            assert_eq!(limit_bytes, expected);
        }
    }
}
