//! Scripted failures of the catalog, which need too many coincidences for random plans.
//!
//! Each has one partition, which nodes 0, 1 and 2 own, and node 0 coordinates. Delays vary with the seed, and some get a further fault.

use super::{BEGIN_US, Draft};
use crate::plan::CatalogMoment::{Accepted, Chosen, Copying, Removing, Switched, Written};
use crate::plan::{CatalogKey, CatalogStep};

const KEY: CatalogKey = CatalogKey { bucket: 0, number: 0 };
const GET: CatalogStep = CatalogStep::Get { key: KEY };
const PUT: CatalogStep = CatalogStep::Put { key: KEY, deadline_ms: 1_000, sloppy: false };
const BRIEF_PUT: CatalogStep = CatalogStep::Put { key: KEY, deadline_ms: 50, sloppy: false };
const SET: CatalogStep = CatalogStep::SetBucket { bucket: 0, hedge_us: None };
const WIPE: CatalogStep = CatalogStep::Wipe { down_us: 1_000 };

/// Milliseconds after the beginning of the workload.
const fn ms(after: u32) -> u32 {
    BEGIN_US + after * 1_000
}

fn partition(with: &[u16], for_ms: u32) -> CatalogStep {
    CatalogStep::Partition { with: with.to_vec(), for_us: for_ms * 1_000 }
}

const fn stall(for_ms: u32) -> CatalogStep {
    CatalogStep::StallSaves { for_us: for_ms * 1_000 }
}

const fn cut(peer: u16, for_ms: u32) -> CatalogStep {
    CatalogStep::Cut { peer, for_us: for_ms * 1_000 }
}

impl Draft {
    /// Draws the episode with this number. The kinds take turns.
    pub(super) fn draw_episode(&mut self, number: u64) {
        let episodes: [fn(&mut Self); _] = [
            Self::stale_owners,
            Self::unfinished_write,
            Self::unfinished_write_at_former_owner,
            Self::stale_old_owners,
            Self::wiped_witness,
            Self::wiped_new_owner,
            Self::late_epoch,
            Self::late_deletion,
            Self::write_to_removed_bucket,
            Self::lost_decision,
        ];
        self.add(20_000, CatalogStep::CreateBucket { bucket: 0, copies: 3 }).at(0);
        self.add(200_000, PUT).at(0);
        episodes[number as usize % episodes.len()](self);
        if self.below(4) == 0 {
            self.draw_fault(2_000_000);
        }
    }

    /// A majority of the voters changes the settings, while two of the three owners cannot learn of it.
    fn stale_owners(&mut self) {
        self.plan.members = self.stream.pick(&[5, 7]);
        self.add(ms(0), stall(2_000)).at(0);
        self.add(ms(0), stall(2_000)).at(1);
        self.add(ms(0), cut(2, 2_000)).at(0);
        let hedge_us = Some(self.stream.pick(&[50_000, 300_000]));
        self.add(ms(20), CatalogStep::SetBucket { bucket: 0, hedge_us }).at(3);
        self.add(ms(100), PUT).at(0).repeated(12, 150_000);
    }

    /// Only the coordinator holds a write when the settings change. The other owners answer gets, and then it returns.
    fn unfinished_write(&mut self) {
        self.add(ms(0), BRIEF_PUT).at(0);
        self.add(ms(0), partition(&[], 1_500)).after(Written, 0);
        self.add(ms(300), SET).at(1);
        self.add(ms(800), GET).at(1).repeated(3, 100_000);
        self.add(ms(1_600), GET).at(0).repeated(3, 100_000);
    }

    /// The same, but the coordinator leaves the cluster. It makes the write after its records were copied, and hands it over late.
    fn unfinished_write_at_former_owner(&mut self) {
        (self.plan.spares, self.plan.shrink) = (1, 0);
        self.add(ms(0), CatalogStep::Move { join: vec![3], leave: vec![0] }).at(1);
        let written_ms = 50 + self.below(150);
        self.add(ms(written_ms), BRIEF_PUT).at(0);
        self.add(ms(written_ms), partition(&[], 100)).after(Written, 0);
        self.add(ms(0), partition(&[], 1_500)).at(0).after(Switched, 0);
        self.add(ms(0), SET).at(1).after(Switched, 200_000);
        self.add(ms(0), GET).after(Switched, 700_000).at(1).repeated(20, 150_000);
    }

    /// Two leaving owners miss the start of a layout change, and then a change of the settings.
    fn stale_old_owners(&mut self) {
        (self.plan.members, self.plan.phase_us) = (self.stream.pick(&[5, 7]), 100_000);
        self.add(ms(0), CatalogStep::Move { join: Vec::new(), leave: vec![0, 1] }).at(3);
        self.add(ms(0), partition(&[1], 2_000)).at(0).after(Copying, 0);
        self.add(ms(200), SET).at(3);
        self.add(ms(300), PUT).at(0).repeated(8, 200_000);
    }

    /// One of the two owners that know a change loses its disk, and gets its catalog from the third.
    fn wiped_witness(&mut self) {
        self.add(ms(0), cut(2, 3_000)).at(0);
        self.add(ms(0), cut(1, 600)).at(0);
        self.add(ms(50), SET).at(2);
        self.add(ms(500), WIPE).at(1);
        self.add(ms(500), cut(2, 400)).at(1);
        self.add(ms(650), CatalogStep::ListBuckets).at(0).repeated(4, 50_000);
        let stalled_ms = 850 + self.below(100);
        self.add(ms(stalled_ms), stall(2_000)).at(1);
        self.add(ms(1_000), PUT).at(0).repeated(10, 150_000);
    }

    /// A new owner confirms a change after the layout has switched. It loses its disk, and meets old owners that are still copying.
    fn wiped_new_owner(&mut self) {
        (self.plan.members, self.plan.spares, self.plan.shrink) = (7, 2, 0);
        self.add(ms(0), CatalogStep::Move { join: vec![7, 8], leave: (1..7).collect() }).at(3);
        self.add(ms(100), partition(&[1, 2], 4_100)).at(0).after(Accepted, 0);
        self.add(ms(0), SET).at(8).after(Switched, 50_000);
        self.add(ms(100), WIPE).at(7).after(Accepted, 4_000_000);
        self.add(ms(100), partition(&[1, 2, 7], 1_000)).at(0).after(Accepted, 4_000_000);
        self.add(ms(100), PUT).at(0).after(Accepted, 4_300_000).repeated(2, 100_000);
    }

    /// A node is still saving an epoch when later edits are chosen, and adopts it during a read barrier.
    fn late_epoch(&mut self) {
        self.add(ms(0), partition(&[], 600)).at(0);
        self.add(ms(0), stall(1_500)).at(0);
        self.add(ms(10), CatalogStep::CreateBucket { bucket: 1, copies: 4 })
            .at(1)
            .repeated(2, 100_000);
        self.add(ms(650), GET).at(0);
        self.add(ms(900), SET).at(1);
        self.add(ms(1_200), CatalogStep::ListBuckets).at(0).repeated(3, 50_000);
    }

    /// A deletion stalls just before its last edit. Another node gives it up, and the bucket gets a new value.
    fn late_deletion(&mut self) {
        (self.plan.members, self.plan.detect_us) = (7, 1_000);
        let deleter = self.stream.pick(&[3, 4, 5, 6]);
        self.add(ms(0), CatalogStep::Delete { key: KEY }).at(0);
        self.add(ms(100), CatalogStep::DeleteBucket { bucket: 0 }).at(deleter);
        self.add(ms(0), CatalogStep::Clog { for_us: 3_200_000 }).after(Removing, 0);
        self.add(ms(0), partition(&[2], 2_600)).at(1).after(Removing, 0);
        self.add(ms(0), PUT).at(0).after(Removing, 2_700_000).repeated(4, 100_000);
    }

    /// A node that is cut off acknowledges a write to a bucket that the others have deleted and created again.
    fn write_to_removed_bucket(&mut self) {
        let key = CatalogKey { bucket: 2, number: 0 };
        self.plan.repair_every_ms = self.stream.pick(&[0, 300]);
        self.add(100_000, CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(1);
        self.add(ms(0), partition(&[], 1_500)).at(0);
        self.add(ms(300), CatalogStep::DeleteBucket { bucket: 2 }).at(1);
        self.add(ms(1_000), CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(1);
        self.add(ms(600), CatalogStep::Put { key, deadline_ms: 300, sloppy: true }).at(0);
        self.add(ms(1_500), CatalogStep::Get { key }).repeated(8, 50_000);
    }

    /// A node has accepted an edit, but does not learn that it was chosen. It answers lists, or is the only one to survive.
    fn lost_decision(&mut self) {
        self.add(ms(0), SET).at(0);
        let in_flight_us = self.below(self.plan.sync_us + 2 * self.plan.network.mean_us as u32);
        self.add(ms(0), partition(&[], 500)).at(1).after(Accepted, in_flight_us);
        if self.below(2) == 0 {
            self.add(ms(0), CatalogStep::LoseMajority).at(1).after(Accepted, 100_000);
        } else {
            self.add(ms(0), CatalogStep::ListBuckets).after(Chosen, 0).repeated(3, 300);
        }
    }
}
