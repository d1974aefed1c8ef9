//! Draws a catalog run with Object Lock, usage and a quota.

use super::{BEGIN_US, Draft};
use crate::plan::{CatalogMoment, CatalogStep, LockAction, PlannedRetention, PutKind, UsageAction};

const fn lock(action: LockAction) -> CatalogStep {
    CatalogStep::Lock { key: 0, action }
}

const fn usage(action: UsageAction) -> CatalogStep {
    CatalogStep::Usage { action }
}

impl Draft {
    pub(super) fn draw_protection(&mut self) {
        let plan = &mut self.plan;
        plan.members = self.stream.pick(&[3, 3, 4, 5]);
        plan.spares = self.stream.pick(&[0, 1]);
        plan.partitions = self.stream.pick(&[1, 2, 4]);
        plan.network.loss_ppm = self.stream.pick(&[0, 0, 5_000, 50_000]);
        plan.phase_us = self.stream.pick(&[0, 50_000, 400_000]);
        plan.repair_every_ms = 300;
        plan.ask_clock_every_ms = self.stream.pick(&[1_000, 10_000]);
        let span_us = self.stream.pick(&[1_000_000, 3_000_000, 6_000_000]);
        let moves = self.stream.pick(&[0, 0, 1, 2]);
        for _ in 0..moves {
            let (join, leave) =
                (vec![self.plan.members.into(), self.any_node()], vec![self.any_node()]);
            let at_us = BEGIN_US + self.below(span_us);
            self.add(at_us, CatalogStep::Move { join, leave }).repeated(2, 100_000);
        }
        if self.below(3) == 0 {
            self.draw_usage(span_us);
        } else {
            self.draw_locks(span_us);
            // The wrong clocks stay a minority, even if nodes leave.
            let wrong = if self.plan.members == 5 && moves == 0 { 2 } else { 1 };
            self.draw_wrong_clocks(wrong, span_us);
        }
        for _ in 0..self.stream.pick(&[1, 3, 6]) {
            self.draw_fault(span_us);
        }
    }

    fn draw_retention(&mut self) -> PlannedRetention {
        PlannedRetention {
            compliance: self.below(2) == 0,
            for_ms: self.stream.pick(&[2_000, 4_000, 100_000]),
        }
    }

    fn draw_locks(&mut self, span_us: u32) {
        let put = |retention, hold, kind| LockAction::Put { retention, hold, kind };
        self.add(20_000, lock(LockAction::Create)).repeated(3, 30_000);
        // This one becomes a null version.
        self.add(150_000, lock(put(None, false, PutKind::Plain)));
        let default = (self.below(2) == 0).then(|| self.draw_retention());
        self.add(200_000, lock(LockAction::Enable { default })).repeated(4, 50_000);
        let [first, second] = [(); 2].map(|()| Some(self.draw_retention()));
        let special =
            self.stream.pick(&[PutKind::NullVersion, PutKind::Beneath, PutKind::Expiring]);
        for (action, repeats) in [
            (put(first, false, PutKind::Plain), 4),
            (put(None, false, PutKind::Backdated), 3),
            (put(second, false, special), 4),
            (LockAction::Retain { retention: second, bypass: false }, 4),
            (LockAction::Retain { retention: None, bypass: false }, 4),
            (LockAction::Remove { bypass: false }, 15),
            (LockAction::Read, 15),
        ] {
            self.spread(lock(action), repeats, span_us);
        }
        for action in [
            put(None, true, PutKind::Plain),
            LockAction::Hold { on: true },
            LockAction::Hold { on: false },
            LockAction::Remove { bypass: true },
            LockAction::Retain { retention: first, bypass: true },
            LockAction::Retag,
            LockAction::Delete,
            LockAction::AbortAsUpload,
            LockAction::Suspend,
        ] {
            if self.below(2) == 0 {
                self.spread(lock(action), 3, span_us);
            }
        }
        if self.below(4) == 0 {
            self.add(BEGIN_US + span_us, lock(LockAction::DeleteBucket));
        }
    }

    /// Such a node also restarts, and is asked to add and remove versions before it knows the right clocks. Two of five can be the
    /// majority of a key's owners.
    fn draw_wrong_clocks(&mut self, count: u16, span_us: u32) {
        let ahead_s = self.stream.pick(&[-3_600, 30, 3_600, 3_600]);
        for node in 0..count {
            let at_us = if self.below(2) == 0 { 0 } else { self.below(BEGIN_US + span_us) };
            self.add(at_us, CatalogStep::SetClock { ahead_s }).at(node);
        }
        for _ in 0..self.stream.pick(&[0, 1, 3]) {
            let at_us = BEGIN_US + self.below(span_us);
            self.add(at_us, CatalogStep::Crash { down_us: 5_000 }).at(0);
            let every_us = if count > 1 { 20_000 } else { 2_000 };
            if count > 1 {
                self.add(at_us, CatalogStep::Partition { with: vec![1], for_us: 300_000 }).at(0);
            }
            let put = LockAction::Put { retention: None, hold: false, kind: PutKind::Plain };
            for action in [put, LockAction::Remove { bypass: false }] {
                self.add(at_us + 5_000, lock(action)).at(0).repeated(8, every_us);
            }
        }
    }

    fn draw_usage(&mut self, span_us: u32) {
        self.add(20_000, usage(UsageAction::Create)).repeated(2, 20_000);
        self.add(150_000, usage(UsageAction::Fill));
        self.add(200_000, usage(UsageAction::SetQuota)).repeated(2, 50_000);
        for (action, repeats) in [
            (UsageAction::Burst, 4),
            (UsageAction::Retry, 4),
            (UsageAction::Delete, 20),
            (UsageAction::Ask, 20),
        ] {
            self.spread(usage(action), repeats, span_us);
        }
        self.add(0, usage(UsageAction::Ask)).after(CatalogMoment::Copying, 0).repeated(6, 2_000);
        if self.below(2) == 0 {
            let at_us = BEGIN_US + self.below(span_us);
            self.add(at_us, CatalogStep::Wipe { down_us: 5_000 }).at(0);
            self.add(at_us + 5_000, usage(UsageAction::Ask)).repeated(12, 3_000);
            // The node may then be the only owner that answers, before it is rebuilt.
            let cut_us = at_us + 5_000 + self.below(30_000);
            self.add(cut_us, CatalogStep::Partition { with: Vec::new(), for_us: 500_000 }).at(0);
            self.add(cut_us, usage(UsageAction::Ask)).at(0).repeated(6, 80_000);
        }
    }
}
