//! Waits for a condition with a deadline, and repeats work until an operation ends.

use std::sync::mpsc::{TryRecvError, sync_channel};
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

/// Runs `work` on another thread, at least once, and repeats it until `operate` returns or panics.
pub(crate) fn repeat_during(mut work: impl FnMut() + Send, operate: impl FnOnce()) {
    std::thread::scope(|scope| {
        let (_operating, ended) = sync_channel::<()>(0);
        scope.spawn(move || {
            work();
            while ended.try_recv() == Err(TryRecvError::Empty) {
                work();
            }
        });
        operate();
    });
}
