//! Rebalancing: after a layout change, a node hands over the records that no longer belong on it.
//!
//! Data moves in two phases, which `epochs.rs` sequences. First the new owners stream their partitions from the old owners (`rebuild.rs`).
//! Then, in this module, each node removes its *misplaced* records once they are durable on all owners.
//!
//! A record is misplaced if this node does not own its partition. A hint is misplaced if this node is no longer a fallback, or its target
//! is no longer an owner. The owners usually have these records already, but they are always asked: one may have been wiped since it
//! copied, and an unacknowledged write may exist only here.
//!
//! A quorum hint for a lost owner goes to the remaining owners too, but stays until a layout has replaced that owner.
//!
//! ```text
//!   HandoverPass            hands over the misplaced hints, and then starts several scans
//!     └─ PartitionScan        lists the digests of partitions that this node does not own, a page at a time
//!         ├─ OfferAnswer        on each owner: reports which records of the page it lacks
//!         ├─ RemovalBatch       removes the records that no owner lacks, if they have not changed
//!         └─ RecordHandover     sends one record to the owners that lack it, and removes it here if it has not changed
//! ```
//!
//! A pass starts once no machine of an earlier epoch can still write. Passes repeat until one leaves nothing behind, which completes this
//! node's part of the phase.

mod offer;
mod pass;
mod record;
mod removal;
mod scan;
mod verify;

use kvorum_store::Now;

use crate::engine::Engine;
use crate::engine::kernel::registry::Kind;
use crate::engine::sync::rebalance::pass::HandoverPass;
use crate::engine::sync::rebalance::verify::Verification;
use crate::limits;

/// Schedules the handover passes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rebalancing {
    /// When the next pass is due, in monotonic nanoseconds.
    due_ns: Option<u64>,
    is_running: bool,
    /// The number of the last pass that has begun, and of the last one that has left nothing behind. The first pass has number 1.
    last_begun: u64,
    last_complete: u64,
    /// How many formerly owned partitions the pass has finished, and their total number.
    progress: (u64, u64),
    /// The last verification of the log, with the number of its epoch.
    verification: Option<(u64, Verification)>,
}

impl Rebalancing {
    /// Schedules a pass now.
    pub(crate) fn schedule(&mut self, now: Now) {
        self.schedule_at(now.mono_ns);
    }

    /// Schedules a pass after a short delay, because more misplaced records are likely to follow.
    pub(crate) fn schedule_soon(&mut self, now: Now) {
        self.due_ns.get_or_insert(now.after_ms(limits::STRAYS_SOON_MS));
    }

    fn schedule_at(&mut self, at_ns: u64) {
        self.due_ns = Some(self.due_ns.map_or(at_ns, |due_ns| due_ns.min(at_ns)));
    }

    /// When the next pass is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.due_ns.filter(|_| !self.is_running)
    }

    pub(crate) fn progress(&self) -> (u64, u64) {
        self.progress
    }

    /// The number of the next pass to begin.
    pub(crate) fn next_pass(&self) -> u64 {
        self.last_begun + 1
    }

    /// Whether this pass or a later one has left nothing behind.
    pub(crate) fn has_completed(&self, pass: u64) -> bool {
        self.last_complete >= pass
    }

    /// Ends a pass that has left nothing behind.
    fn complete(&mut self) {
        self.last_complete = self.last_begun;
        self.end(None);
    }

    /// Ends a pass. `again_ns` schedules another one if records remain.
    fn end(&mut self, again_ns: Option<u64>) {
        self.is_running = false;
        self.due_ns = again_ns.or(self.due_ns);
    }
}

impl Engine {
    /// Starts a pass if one is due.
    pub(crate) fn start_rebalancing(&mut self, now: Now) {
        if self.rebalancing.next_ns().is_none_or(|next_ns| next_ns > now.mono_ns) {
            return;
        }
        self.rebalancing.due_ns = None;
        let epoch = &self.view.epoch;
        if epoch.gone.contains(&self.me) {
            return;
        }
        if self.machines.has_carrier_behind(epoch.number) {
            return self.rebalancing.schedule_soon(now);
        }
        self.rebalancing.is_running = true;
        self.rebalancing.last_begun += 1;
        let is_migration = epoch.target().is_none() && !self.epochs.kept().is_done();
        self.start(now, Box::new(HandoverPass::new(is_migration)), None, Kind::Background);
    }
}
