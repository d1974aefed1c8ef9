//! Cluster time as a client knows it.
//!
//! Each topology carries the time. Between two of them, the monotonic clock advances it. The local wall clock is used while it agrees,
//! because it is more exact. So a wrong local clock neither makes operation ids unacceptable nor expires data early.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// The local clock counts as right within this distance. Nodes allow each other one second.
const TOLERANCE_US: u64 = 2_000_000;

/// A node's report of cluster time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    /// 0 if the node does not know the time.
    pub(crate) time_ms: u64,
    pub(crate) asked: Instant,
    pub(crate) answered: Instant,
}

#[derive(Debug)]
pub(crate) struct ClusterClock {
    started: Instant,
    /// Cluster time at `started`, in microseconds since 1970; 0 while it is unknown.
    started_us: AtomicU64,
}

pub(crate) fn local_us() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}

impl ClusterClock {
    pub(crate) fn new() -> ClusterClock {
        ClusterClock { started: Instant::now(), started_us: AtomicU64::new(0) }
    }

    pub(crate) fn set(&self, reading: Reading) {
        self.set_at(reading, Instant::now(), local_us());
    }

    fn set_at(&self, reading: Reading, now: Instant, local_us: u64) {
        if reading.time_ms == 0 {
            return;
        }
        // The node has read its clock between the request and the response.
        let told_us = reading.time_ms.saturating_mul(1_000);
        let earliest_us = told_us.saturating_add(micros(now - reading.answered));
        let latest_us = told_us.saturating_add(micros(now - reading.asked));
        let now_us = local_us.clamp(earliest_us, latest_us);
        self.started_us.store(now_us.saturating_sub(micros(now - self.started)), Ordering::Relaxed);
    }

    /// Whether any node has reported the time.
    pub(crate) fn is_known(&self) -> bool {
        self.started_us.load(Ordering::Relaxed) != 0
    }

    /// Microseconds since 1970.
    pub(crate) fn now_us(&self) -> u64 {
        self.time_at(Instant::now(), local_us())
    }

    fn time_at(&self, now: Instant, local_us: u64) -> u64 {
        let started_us = self.started_us.load(Ordering::Relaxed);
        let cluster_us = started_us.saturating_add(micros(now - self.started));
        let is_local_right = started_us == 0 || local_us.abs_diff(cluster_us) <= TOLERANCE_US;
        if is_local_right { local_us } else { cluster_us }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;
    const NOON_US: u64 = 1_798_000_000 * SECOND_US;

    #[test]
    fn the_local_clock_counts_only_while_it_agrees_with_the_cluster() {
        let clock = ClusterClock::new();
        let at = |seconds| clock.started + Duration::from_secs(seconds);
        let reading = |time_ms| Reading { time_ms, asked: at(0), answered: at(10) };
        clock.set_at(reading(0), at(10), 5);
        assert_eq!(clock.time_at(at(10), 5), 5, "an older node reports no time");

        // The response took ten seconds, which does not make a right clock look wrong.
        clock.set_at(reading(NOON_US / 1_000), at(10), NOON_US + 9 * SECOND_US);
        assert_eq!(
            clock.time_at(at(11), NOON_US + 10 * SECOND_US + 7),
            NOON_US + 10 * SECOND_US + 7
        );
        assert_eq!(clock.time_at(at(11), 2 * NOON_US), NOON_US + 10 * SECOND_US, "it was set");

        clock.set_at(reading(NOON_US / 1_000), at(10), 5);
        assert_eq!(clock.time_at(at(13), 8), NOON_US + 3 * SECOND_US);
    }
}
