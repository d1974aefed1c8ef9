//! Notices what happens to settled uploads, which no round visits.
//!
//! | event | noticed by |
//! |---|---|
//! | the value is replaced, deleted or expired | a notice from each of the key's owners |
//! | another holder loses or removes a fragment | a comparison, in each round's interval and in every check (`compare.rs`) |
//! | a local file is removed | a listing of its directory, if another process has changed that |
//! | a holder stays down, or too many are down | the time that they have been down |
//! | anything else, such as a value whose notices were all lost | the slow pass (`round.rs`) |
//!
//! Each of these only causes a visit. No fragment is removed because of a notice.

use std::collections::BTreeSet;

use kvorum_ring::{NodeId, PartitionId};
use kvorum_store::{FragmentListing, Now};

use crate::bulk::inventory::HolderSet;
use crate::bulk::message::{BulkFrame, BulkMessage, UploadName};
use crate::bulk::placement::row;
use crate::bulk::task::UNAWAITED;
use crate::bulk::{Bulk, BulkEffect, Origin};
use crate::engine::planted::Planted;
use crate::limits;

/// When each periodic step is due, in monotonic nanoseconds. A time is `None` while there is nothing to do.
#[derive(Clone, Debug, Default)]
pub(crate) struct Monitor {
    compare_ns: Option<u64>,
    outage_ns: Option<u64>,
    save_ns: Option<u64>,
    list_ns: Option<u64>,
    /// When the running listing began.
    listing_since_ns: Option<u64>,
}

impl Monitor {
    pub(crate) fn next_ns(&self) -> Option<u64> {
        [self.compare_ns, self.outage_ns, self.save_ns, self.list_ns].into_iter().flatten().min()
    }

    /// Brings the next listing forward. After a fault or a lost file, further files may be gone, so the status must not turn healthy yet.
    pub(crate) fn list_now(&mut self, now: Now) {
        self.list_ns = self.list_ns.map(|due_ns| due_ns.min(now.mono_ns));
    }
}

/// Whether a timer fires now. It runs only while `is_needed`, and then fires after each `pause_ms`.
fn fires(timer: &mut Option<u64>, now: Now, is_needed: bool, pause_ms: u64) -> bool {
    if !is_needed {
        *timer = None;
        return false;
    }
    let is_due = timer.is_some_and(|at_ns| at_ns <= now.mono_ns);
    if is_due || timer.is_none() {
        *timer = Some(now.after_ms(pause_ms));
    }
    is_due
}

impl Bulk {
    /// Runs the steps that are due.
    pub(in crate::bulk) fn monitor(&mut self, now: Now) {
        let round_ms = self.options.round_ms;
        let has_placements = self.holder.inventory().has_placements();
        let compares =
            has_placements && !Planted::NoPeriodicComparison.is_armed(self.options.planted);
        if fires(&mut self.monitor.compare_ns, now, compares, round_ms) {
            let peers = self.holder.inventory().peers();
            self.holder.comparisons_mut().schedule(peers);
        }
        while let Some(compare) = self.holder.comparisons_mut().next(now, &self.peers) {
            self.start(now, Origin::Monitor, 0, Box::new(compare), 0);
        }

        let needs_listing = has_placements && self.monitor.listing_since_ns.is_none();
        if fires(&mut self.monitor.list_ns, now, needs_listing, round_ms) {
            (self.monitor.list_ns, self.monitor.listing_since_ns) = (None, Some(now.mono_ns));
            let (job, what) = self.holder.list_files();
            self.effects.push_back(BulkEffect::Disk { job, what });
        }

        let is_waiting = self.holder.inventory().waiting().known > 0;
        let grace_ms = round_ms.min(limits::STARTUP_CONNECT_MS);
        if fires(&mut self.monitor.outage_ns, now, is_waiting, grace_ms) {
            self.check_outage(now, grace_ms);
        }

        let has_unsaved = self.holder.inventory().has_unsaved();
        let pause_ms = round_ms.div_ceil(limits::SAVES_PER_ROUND);
        if fires(&mut self.monitor.save_ns, now, has_unsaved, pause_ms) {
            self.save_some_placements();
        }
    }

    /// Marks the values that must be reconstructed elsewhere, and those that may be unreadable. Only a visit tells which they are.
    fn check_outage(&mut self, now: Now, grace_ms: u64) {
        let down_for = |holders: &HolderSet, ms: u64| {
            let others = holders.nodes.iter().filter(|node| **node != self.me);
            let down = others.filter(|node| !self.peers.up.contains(node));
            down.filter(|node| !self.peers.is_expected(**node, now, ms)).count()
        };
        let uploads = self.holder.inventory().settled_on(|holders| {
            down_for(holders, self.options.away_ms) > 0
                || down_for(holders, grace_ms) > holders.tolerated.into()
        });
        for upload in uploads {
            self.holder.mark_unchecked(upload);
        }
    }

    fn save_some_placements(&mut self) {
        let mut saved_bytes = 0;
        while saved_bytes < limits::SAVED_PLACEMENT_BYTES
            && let Some((slice, bytes)) = self.holder.inventory_mut().take_unsaved()
        {
            saved_bytes += bytes.len().max(limits::LEAST_SAVE_BYTES);
            self.effects.push_back(BulkEffect::SavePlacements { slice, bytes });
        }
    }

    pub(in crate::bulk) fn handle_listing(&mut self, now: Now, listing: &FragmentListing) {
        let since_ns = self.monitor.listing_since_ns.take().unwrap_or(now.mono_ns);
        let rest_ns = now.mono_ns.saturating_sub(since_ns).saturating_mul(limits::ROUND_SHARE);
        let next_ns = now.after_ms(self.options.round_ms).max(now.mono_ns.saturating_add(rest_ns));
        self.monitor.list_ns = Some(next_ns);
        if Planted::RemovedFileUnnoticed.is_armed(self.options.planted) {
            return;
        }
        let inventory = self.holder.inventory_mut();
        for upload in inventory.lacking_files(listing) {
            inventory.make_urgent(upload);
        }
    }

    /// Tells the preferred holders of a value's parts that this node's record no longer has the value.
    pub(in crate::bulk) fn announce_replaced(
        &mut self,
        upload: UploadName,
        partitions: &[PartitionId],
    ) {
        if Planted::NoNotice.is_armed(self.options.planted) {
            return;
        }
        let rows = partitions.iter().flat_map(|partition| row(&self.view, *partition));
        for to in BTreeSet::<NodeId>::from_iter(rows) {
            if to == self.me {
                self.holder.note_replaced(upload);
            } else if self.peers.up.contains(&to) && self.peers.knows_placements(&self.view, to) {
                let message = BulkMessage::Replaced(upload);
                let frame = BulkFrame { task: 0, number: UNAWAITED, message };
                self.effects.push_back(BulkEffect::Send { to, frame });
            }
        }
    }
}
