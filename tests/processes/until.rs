//! Waits for a condition with a deadline.

use std::time::{Duration, Instant};

/// The deadline only detects hangs. It is long, because a busy machine can be very slow.
pub(crate) const HANGS: Duration = Duration::from_secs(600);

const SHORTEST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// Polls `condition` until it returns a value. Panics at the deadline with `what` in the message.
///
/// The pause grows with the wait, because most conditions run a process, which takes the CPU from the cluster.
#[track_caller]
pub(crate) fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(began.elapsed() < HANGS, "not within {HANGS:?}: {what}");
        std::thread::park_timeout((began.elapsed() / 10).clamp(SHORTEST_PAUSE, LONGEST_PAUSE));
    }
}
