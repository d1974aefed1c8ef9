//! The one place that reads the clocks.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};

use crate::engine::Now;
use crate::runtime::handicap;

/// The driver sets it, and the listener checks tokens with it.
pub(crate) type ClockOff = Rc<Cell<Offsets>>;

#[derive(Clone, Copy, Default)]
pub(crate) struct Offsets {
    /// How far this node's wall clock is ahead of most nodes'.
    pub(crate) ahead_ms: i64,
    /// How much earlier than that the time may be, because some clocks are unknown.
    pub(crate) doubt_ms: u64,
}

/// Monotonic time counts from the start of the process.
#[derive(Clone, Copy)]
pub(crate) struct Clock {
    started: Instant,
}

impl Clock {
    pub(crate) fn start() -> Clock {
        Clock { started: Instant::now() }
    }

    /// Reads the monotonic clock and the wall clock. A wall clock before 1970 is clamped to 1970.
    pub(crate) fn now(&self) -> Now {
        let mono_ns = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let wall_ms = u64::try_from(wall.as_millis()).unwrap_or(u64::MAX);
        Now { mono_ns, wall_ms: wall_ms.saturating_add_signed(handicap::clock_ms()) }
    }

    /// Converts the state machines' monotonic time to a timer's instant.
    pub(crate) fn instant(&self, mono_ns: u64) -> tokio::time::Instant {
        // Cap it far beyond any uptime, so that the addition cannot overflow.
        let bounded = mono_ns.min(u64::MAX / 4);
        tokio::time::Instant::from_std(self.started + Duration::from_nanos(bounded))
    }
}
