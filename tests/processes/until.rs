//! Waits for a condition with a deadline.

use std::time::{Duration, Instant};

/// The deadline only detects hangs. It is long, because a busy machine can be very slow.
pub(crate) const HANGS: Duration = Duration::from_secs(600);

/// Polls `condition` until it returns a value. Panics at the deadline with `what` in the message.
///
/// It only yields between polls, because most conditions run a process and take milliseconds anyway.
#[track_caller]
pub(crate) fn until<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + HANGS;
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(Instant::now() < deadline, "not within {HANGS:?}: {what}");
        std::thread::park_timeout(Duration::from_millis(5));
    }
}
