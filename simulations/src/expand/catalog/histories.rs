//! Draws a catalog run in which keys get long histories, so that their old versions are archived.

use super::{BEGIN_US, Draft};
use crate::plan::{CatalogStep, HISTORY_BUCKET, HistoryAction};

impl Draft {
    pub(super) fn draw_histories(&mut self) {
        let plan = &mut self.plan;
        plan.members = self.stream.pick(&[1, 3, 3, 3, 4, 5]);
        plan.spares = self.stream.pick(&[0, 1]);
        plan.partitions = self.stream.pick(&[1, 2, 4]);
        plan.network.loss_ppm = self.stream.pick(&[0, 0, 5_000, 50_000]);
        // Only anti-entropy brings a delete to every copy.
        plan.repair_every_ms = 300;
        let (bucket, span_us) =
            (HISTORY_BUCKET, self.stream.pick(&[100_000, 2_000_000, 4_000_000]));
        let create = CatalogStep::CreateBucket { bucket, copies: self.stream.pick(&[3, 3, 5]) };
        self.add(20_000, create).repeated(3, 50_000);
        self.add(100_000, CatalogStep::SetVersioning { bucket, enabled: true }).repeated(6, 50_000);
        if self.below(4) == 0 {
            self.spread(CatalogStep::SetVersioning { bucket, enabled: false }, 2, span_us);
            self.spread(CatalogStep::SetVersioning { bucket, enabled: true }, 4, span_us);
        }
        for key in 0..self.stream.pick(&[1, 1, 2]) {
            self.draw_history(key, span_us);
        }
        if self.below(4) == 0 {
            let emptying = CatalogStep::History { key: 0, action: HistoryAction::Remove };
            self.add(BEGIN_US + span_us, emptying).repeated(60, 10_000);
            self.add(BEGIN_US + span_us, CatalogStep::DeleteBucket { bucket }).repeated(5, 200_000);
        }
        for _ in 0..self.stream.pick(&[0, 0, 1, 2]) {
            let (join, leave) =
                (vec![self.plan.members.into(), self.any_node()], vec![self.any_node()]);
            let at_us = BEGIN_US + self.below(span_us);
            self.add(at_us, CatalogStep::Move { join, leave }).repeated(2, 100_000);
        }
        for _ in 0..self.stream.pick(&[1, 4, 8]) {
            self.draw_fault(span_us);
        }
    }

    fn draw_history(&mut self, key: u8, span_us: u32) {
        let bytes = self.stream.pick(&[1_000, 3_000, 5_000, 9_000]);
        let removals = self.stream.pick(&[4, 15]);
        for (action, repeats) in [
            (HistoryAction::Put { bytes }, 16),
            (HistoryAction::Put { bytes: 16 }, 2),
            (HistoryAction::Upload, 4),
            (HistoryAction::Remove, removals),
            (HistoryAction::Get, 10),
            (HistoryAction::GetVersion, 10),
            (HistoryAction::GetState, 6),
            (HistoryAction::LookUpUpload, 20),
            (HistoryAction::Sweep, 6),
        ] {
            self.spread(CatalogStep::History { key, action }, repeats, span_us);
        }
    }
}
