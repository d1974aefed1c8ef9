//! Handing over: a node gives what it should not hold to all owners, and removes it when each has it durably.
//!
//! A *stray* is a record of a partition that the node does not own, or a hint that it is no fallback for, or that is for somebody who is no
//! owner. Owners usually have a former owner's records already. But one may have been wiped after it had copied, and a write that was
//! not acknowledged in time may be here alone. So nothing is removed unasked.
//!
//! ```text
//!   Pass          goes through all hints, then through the partitions that this node does not own, a page at a time
//!     ├─ OfferAnswer   at each owner: which records of the page does it lack?
//!     └─ Handing       sends one record to those who lack it, and removes it here if it has not changed
//! ```
//!
//! A pass begins when no machine of an earlier epoch is left that could still write. One that leaves nothing behind ends the node's duty
//! of handing over; any other is repeated.

mod offer;
mod pass;
mod record;

use kvorum_store::Now;

use crate::engine::Engine;
use crate::engine::kernel::registry::Kind;
use crate::engine::sync::rebalance::pass::Pass;
use crate::limits;

/// When this node looks for strays.
#[derive(Clone, Debug, Default)]
pub(crate) struct Strays {
    /// In monotonic nanoseconds.
    due_ns: Option<u64>,
    is_running: bool,
    /// Partitions that this node has owned: those that the pass has left empty, and all.
    progress: (u64, u64),
}

impl Strays {
    /// There may be strays.
    pub(crate) fn look(&mut self, now: Now) {
        self.look_at(now.mono_ns);
    }

    /// The same where more of them are likely to follow.
    pub(crate) fn look_soon(&mut self, now: Now) {
        self.due_ns.get_or_insert(now.after_ms(limits::STRAYS_SOON_MS));
    }

    fn look_at(&mut self, at_ns: u64) {
        self.due_ns = Some(self.due_ns.map_or(at_ns, |due_ns| due_ns.min(at_ns)));
    }

    /// When the next pass is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.due_ns.filter(|_| !self.is_running)
    }

    pub(crate) fn progress(&self) -> (u64, u64) {
        self.progress
    }

    /// A pass has ended. One that has left something is repeated at `again_ns`.
    fn end(&mut self, again_ns: Option<u64>) {
        self.is_running = false;
        self.due_ns = again_ns.or(self.due_ns);
    }
}

impl Engine {
    /// Starts a pass if one is due.
    pub(crate) fn start_handing_over(&mut self, now: Now) {
        if self.strays.next_ns().is_none_or(|next_ns| next_ns > now.mono_ns) {
            return;
        }
        self.strays.due_ns = None;
        let epoch = &self.view.epoch;
        if epoch.gone.contains(&self.me) {
            return;
        }
        if self.machines.has_carrier_behind(epoch.number) {
            return self.strays.look_soon(now);
        }
        self.strays.is_running = true;
        let is_duty = epoch.target().is_none() && !self.epochs.kept().is_done();
        let pass = Pass::new(self.me, &self.view, is_duty);
        self.start(now, Box::new(pass), None, Kind::Background);
    }
}
