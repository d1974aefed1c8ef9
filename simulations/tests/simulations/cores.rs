//! Runs test work on all cores. The simulator itself starts no threads.

use std::num::NonZero;
use std::thread;

/// Runs `work` on one thread per core, and waits for all of them.
#[expect(clippy::disallowed_methods, reason = "each run stays on one thread")]
pub(crate) fn on_all(work: impl Fn() + Sync) {
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            scope.spawn(&work);
        }
    });
}
