//! Pipelines the requests of a command over many keys, within a limit on their number and size.

use std::collections::VecDeque;

use tokio::task::JoinHandle;

/// The limit on keys in flight: enough to keep a cluster busy, far fewer than one connection allows.
const KEYS_IN_FLIGHT: usize = 128;

/// The limit on value bytes in flight. A key that exceeds it is processed alone.
pub(crate) const BYTES_IN_FLIGHT: u64 = 32 * 1024 * 1024;

/// Requests in flight, the oldest first.
pub(crate) struct InFlight<T> {
    tasks: VecDeque<(u64, JoinHandle<T>)>,
    bytes: u64,
}

impl<T: Send + 'static> InFlight<T> {
    pub(crate) fn new() -> InFlight<T> {
        InFlight { tasks: VecDeque::new(), bytes: 0 }
    }

    /// Starts a request of about this size. If the window is full, first waits for the oldest requests, and returns their results.
    pub(crate) async fn begin(
        &mut self,
        bytes: u64,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Vec<T> {
        let mut ended = Vec::new();
        while self.tasks.len() >= KEYS_IN_FLIGHT || self.bytes + bytes > BYTES_IN_FLIGHT {
            match self.next().await {
                Some(result) => ended.push(result),
                None => break,
            }
        }
        self.bytes += bytes;
        self.tasks.push_back((bytes, tokio::spawn(work)));
        ended
    }

    /// Waits for the oldest request; `None` if none is in flight.
    pub(crate) async fn next(&mut self) -> Option<T> {
        let (bytes, task) = self.tasks.pop_front()?;
        self.bytes -= bytes;
        Some(task.await.expect("a request does not panic"))
    }
}

/// Cancels all requests.
impl<T> Drop for InFlight<T> {
    fn drop(&mut self) {
        self.tasks.iter().for_each(|(_, task)| task.abort());
    }
}
