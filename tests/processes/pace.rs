//! Closed-loop and open-loop pacing of client operations.
//!
//! In an open loop, each operation has a fixed due time and its latency counts from then, including any wait for a free client. This avoids
//! coordinated omission, where a slow node reduces its own load and the p99 hides the stall.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

/// How often the clock thread releases due operations. Tokio's timers are too coarse, at one millisecond.
const TICK: Duration = Duration::from_micros(200);

/// Enough permits to wake every waiting client.
const WAKE_ALL: usize = 1 << 20;

/// Decides when the clients of a group start their next operation.
pub(crate) enum Pace {
    /// Each operation starts when the previous one ends.
    Closed { end: Instant },
    /// `rate` operations per second, `last` in total.
    Open { begin: Instant, rate: f64, last: u64, begun: AtomicU64, due: Arc<Semaphore> },
}

impl Pace {
    /// A closed loop that runs for `time`.
    pub(crate) fn closed(time: Duration) -> Pace {
        Pace::Closed { end: Instant::now() + time }
    }

    /// An open loop of `rate` operations a second for `time`, driven by a clock thread.
    pub(crate) fn open(time: Duration, rate: f64) -> Pace {
        let (begin, due) = (Instant::now(), Arc::new(Semaphore::new(0)));
        let last = (time.as_secs_f64() * rate) as u64;
        let given = due.clone();
        std::thread::spawn(move || tick(begin, rate, last, &given));
        Pace::Open { begin, rate, last, begun: AtomicU64::new(0), due }
    }

    /// Waits until the next operation is due and returns its scheduled time, or `None` at the end.
    pub(crate) async fn next(&self) -> Option<Instant> {
        match self {
            Pace::Closed { end } => Some(Instant::now()).filter(|now| now < end),
            Pace::Open { begin, rate, last, begun, due } => {
                due.acquire().await.expect("never closed").forget();
                let number = begun.fetch_add(1, Ordering::Relaxed);
                (number < *last).then(|| *begin + Duration::from_secs_f64(number as f64 / rate))
            }
        }
    }
}

/// Releases operations as they become due, and wakes all waiting clients at the end.
fn tick(begin: Instant, rate: f64, last: u64, due: &Semaphore) {
    let mut given = 0;
    while given < last {
        let now = ((begin.elapsed().as_secs_f64() * rate) as u64 + 1).min(last);
        due.add_permits((now - given) as usize);
        given = now;
        std::thread::park_timeout(TICK);
    }
    due.add_permits(WAKE_ALL);
}
