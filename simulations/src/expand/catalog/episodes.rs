//! Scripted failures of the catalog, which need too many coincidences for random plans.
//!
//! Each has one partition, which nodes 0, 1 and 2 own, and node 0 coordinates. Delays vary with the seed, and some get a further fault.

use super::{BEGIN_US, Draft};
use crate::plan::CatalogMoment::{Accepted, Chosen, Copying, Removing, Serving, Switched, Written};
use crate::plan::{CatalogKey, CatalogStep};

const KEY: CatalogKey = CatalogKey { bucket: 0, number: 0 };
const GET: CatalogStep = CatalogStep::Get { key: KEY };
const PUT: CatalogStep = CatalogStep::Put { key: KEY, deadline_ms: 1_000, sloppy: false };
const BRIEF_PUT: CatalogStep = CatalogStep::Put { key: KEY, deadline_ms: 50, sloppy: false };
const SIBLINGS_KEY: CatalogKey = CatalogKey { bucket: 2, number: 0 };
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
            Self::late_hint,
            Self::write_in_hints,
            Self::stale_versioning,
            Self::new_directory,
            Self::get_forwarded_to_new_directory,
            Self::stalled_coordinator,
            Self::stalled_owner_of_closed_bucket,
            Self::deleted_keys_before_live_one,
            Self::hidden_hint,
            Self::edge_of_recent_edits,
            Self::slow_clock_after_restart,
            Self::lost_directories,
            Self::unaware_coordinator,
            Self::interrupted_deletion,
            Self::epoch_among_edits,
            Self::deletion_with_old_versions,
            Self::preempted_proposer,
            Self::forgotten_revocation,
            Self::forgotten_deletion,
        ];
        self.add(20_000, CatalogStep::CreateBucket { bucket: 0, copies: 3 }).at(0);
        self.add(200_000, PUT).at(0);
        episodes[number as usize % episodes.len()](self);
        if self.below(4) == 0 {
            self.draw_fault(2_000_000);
        }
        if self.below(3) == 0 && !self.plan.upgraded {
            // The episode's change then enables versioning, and no later write may destroy the first value.
            for event in self.plan.events.iter_mut().filter(|event| event.step == SET) {
                event.step = CatalogStep::SetVersioning { bucket: 0, enabled: true };
            }
        }
    }

    /// Leaves node 0 only its link to node 1. While that one is stalled, node 0 learns of no edit.
    fn isolate_with_node_1(&mut self, for_ms: u32) {
        for peer in 2..self.plan.nodes() {
            self.add(ms(0), cut(peer, for_ms)).at(0);
        }
    }

    /// A majority of the voters changes the settings, while two of the three owners cannot learn of it.
    fn stale_owners(&mut self) {
        self.plan.members = self.stream.pick(&[5, 7]);
        // The longer time exceeds the deadline of the change.
        let for_ms = self.stream.pick(&[2_000, 6_000]);
        self.add(ms(0), stall(for_ms)).at(0);
        self.add(ms(0), stall(for_ms)).at(1);
        self.isolate_with_node_1(for_ms);
        let hedge_us = Some(self.stream.pick(&[50_000, 300_000]));
        self.add(ms(20), CatalogStep::SetBucket { bucket: 0, hedge_us }).at(3);
        self.add(ms(100), PUT).at(0).repeated(12, for_ms * 75);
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

    /// One or two nodes are cut off, and get writes to a bucket that the others delete and create again.
    fn write_to_removed_bucket(&mut self) {
        let key = SIBLINGS_KEY;
        self.plan.repair_every_ms = self.stream.pick(&[0, 300]);
        self.add(100_000, CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(1);
        if self.below(2) == 0 {
            self.add(ms(0), partition(&[], 1_500)).at(0);
            if self.below(2) == 0 {
                self.miss_raised_quorum();
            }
        } else {
            self.plan.members = 5;
            // The cut may also come after the deletion has checked which nodes it reaches.
            let cut_ms = self.stream.pick(&[0, 300, 302]);
            self.add(ms(cut_ms), partition(&[3], 1_500)).at(0);
            self.add(ms(700), CatalogStep::DefaultPut { key }).at(0).repeated(3, 250_000);
        }
        self.add(ms(300), CatalogStep::DeleteBucket { bucket: 2 }).at(1);
        self.add(ms(1_000), CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(1);
        self.add(ms(600), CatalogStep::Put { key, deadline_ms: 300, sloppy: true }).at(0);
        self.add(ms(1_500), CatalogStep::Get { key }).repeated(8, 50_000);
    }

    /// While node 0 is cut off, it acknowledges writes with a W of 1 that the others have raised. A deletion follows its return.
    fn miss_raised_quorum(&mut self) {
        self.add(250_000, CatalogStep::SetWriteQuorum { bucket: 2, w: 1 }).at(1);
        self.add(ms(100), CatalogStep::SetWriteQuorum { bucket: 2, w: 2 }).at(1);
        self.add(ms(700), CatalogStep::DefaultPut { key: SIBLINGS_KEY }).at(0).repeated(3, 250_000);
        self.add(ms(1_500), CatalogStep::DeleteBucket { bucket: 2 }).at(1).repeated(3, 50_000);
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

    /// An owner is down for a bucket's whole life, and then gets its hint. The first time it has not caught up yet. The other times it has,
    /// and crashes at about the moment at which the hint's record is synced.
    fn late_hint(&mut self) {
        (self.plan.members, self.plan.detect_us, self.plan.sync_us) = (4, 1_000, 3_000);
        for round in 0..8 {
            let at = |after_ms: u32| ms(round * 2_000 + after_ms);
            self.add(at(0), CatalogStep::Crash { down_us: 800_000 }).at(0);
            self.add(at(100), CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(1);
            self.add(at(200), CatalogStep::DefaultPut { key: SIBLINGS_KEY }).at(1);
            self.add(at(300), CatalogStep::Delete { key: SIBLINGS_KEY }).at(1);
            self.add(at(400), CatalogStep::DeleteBucket { bucket: 2 }).at(1);
            if round == 0 {
                self.add(at(700), stall(300)).at(0);
                continue;
            }
            self.add(at(700), CatalogStep::PauseHints { paused: true }).at(3);
            self.add(at(1_200), stall(100)).at(0);
            self.add(at(1_210), CatalogStep::PauseHints { paused: false }).at(3);
            let crash_us = at(1_211) + self.below(5_000);
            self.add(crash_us, CatalogStep::Crash { down_us: 1_000 }).at(0);
        }
    }

    /// A bucket is to be deleted while fallbacks have yet to deliver an acknowledged write. At most one owner has it.
    fn write_in_hints(&mut self) {
        (self.plan.members, self.plan.detect_us) = (5, 1_000);
        self.add(100_000, CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(1);
        let second_copy = self.stream.pick(&[4, 4, 1, 2]);
        self.add(ms(0), partition(&[second_copy], 400)).at(3);
        self.add(ms(0), CatalogStep::PauseHints { paused: true }).at(3);
        self.add(ms(0), CatalogStep::PauseHints { paused: true }).at(4);
        self.add(ms(100), CatalogStep::DefaultPut { key: SIBLINGS_KEY }).at(3);
        if self.below(2) == 0 {
            // The owners that the hints are for leave the cluster.
            let leave = self.stream.pick(&[&[0, 1][..], &[0, 1, 2]]).to_vec();
            self.plan.spares = 2;
            self.add(ms(500), CatalogStep::Move { join: vec![5, 6], leave }).at(3);
        }
        self.add(ms(500), CatalogStep::DeleteBucket { bucket: 2 }).repeated(5, 200_000);
    }

    /// Before the upgrade is finished, the coordinator misses that versioning is enabled, and then deletes a key that has versions.
    fn stale_versioning(&mut self) {
        (self.plan.upgraded, self.plan.detect_us) = (true, 1_000);
        self.add(0, CatalogStep::GossipBucket { versioning: false }).at(0);
        self.add(ms(0), partition(&[], 450)).at(0);
        self.add(ms(10), CatalogStep::GossipBucket { versioning: true }).at(1);
        self.add(ms(100), PUT).at(1).repeated(1, 50_000);
        self.add(ms(550), CatalogStep::Delete { key: KEY }).at(0);
        self.add(ms(600), GET).repeated(3, 50_000);
        self.add(ms(700), CatalogStep::FinishUpgrade).repeated(3, 100_000);
        self.add(ms(700), PUT).repeated(5, 200_000);
    }

    /// An owner loses its directory again and again. It starts cut off, or is cut off as soon as it serves.
    fn new_directory(&mut self) {
        (self.plan.detect_us, self.plan.sync_us) = (1_000, 100);
        self.add(200_000, CatalogStep::PutToAllOwners);
        for round in 0..6 {
            let at = |after_ms: u32| ms(round * 2_000 + after_ms);
            self.add(at(0), WIPE).at(0);
            let cut_off = self.add(at(0), partition(&[], 800)).at(0);
            if round > 0 {
                cut_off.after(Serving, 0);
            }
            if round % 2 == 1 {
                self.add(at(0), stall(50)).at(0);
            }
            self.add(at(100), CatalogStep::GetFromOneOwner).at(0).repeated(6, 100_000);
        }
    }

    /// An owner loses its directory, and then reaches only a node that forwards gets to it.
    fn get_forwarded_to_new_directory(&mut self) {
        (self.plan.members, self.plan.detect_us, self.plan.sync_us) = (4, 1_000, 100);
        // The cluster has no `consensus` bucket, for whose votes the owner would also check its store.
        self.plan.events.clear();
        self.add(200_000, CatalogStep::PutToAllOwners);
        self.add(ms(0), WIPE).at(0);
        self.add(ms(0), cut(1, 800)).at(0);
        self.add(ms(0), cut(2, 800)).at(0);
        self.add(ms(0), CatalogStep::GetFromOneOwner).at(3).repeated(40, 300);
    }

    /// An owner learns of changes that it cannot save, while it gets puts from clients and from a node that is no owner.
    fn stalled_coordinator(&mut self) {
        self.plan.members = 4;
        let bucket = self.stream.pick(&[0, 2]);
        let create = CatalogStep::CreateBucket { bucket, copies: 3 };
        self.add(100_000, create.clone()).at(1);
        self.add(ms(0), stall(4_000)).at(0);
        self.add(ms(50), CatalogStep::SetBucket { bucket, hedge_us: None }).repeated(3, 400_000);
        let key = CatalogKey { bucket, number: 0 };
        self.add(ms(100), CatalogStep::DefaultPut { key }).repeated(12, 150_000);
        self.add(ms(2_000), CatalogStep::Delete { key }).repeated(3, 100_000);
        self.add(ms(2_400), CatalogStep::DeleteBucket { bucket }).repeated(2, 200_000);
        self.add(ms(3_200), create).repeated(2, 200_000);
    }

    /// A deletion needs an owner that cannot save the closing of the bucket. The third owner is cut off, and writes with that one.
    fn stalled_owner_of_closed_bucket(&mut self) {
        (self.plan.members, self.plan.detect_us) = (5, 1_000);
        self.add(260_000, CatalogStep::Delete { key: KEY }).at(0);
        self.isolate_with_node_1(4_000);
        self.add(ms(0), stall(4_000)).at(1);
        self.add(ms(50), CatalogStep::DeleteBucket { bucket: 0 }).at(3);
        self.add(ms(2_000), CatalogStep::CreateBucket { bucket: 0, copies: 3 }).at(3);
        self.add(ms(2_200), PUT).at(0).repeated(3, 200_000);
    }

    /// An owner has missed the deletes of several pages of keys, which sort before a live one. Its listings begin with empty pages.
    fn deleted_keys_before_live_one(&mut self) {
        const LIVE: u8 = 8;
        (self.plan.detect_us, self.plan.shrink) = (1_000, self.stream.word());
        for number in 1..=LIVE {
            let key = CatalogKey { number, ..KEY };
            self.add(200_000, CatalogStep::DefaultPut { key }).at(0);
        }
        self.add(ms(0), partition(&[], 300)).at(0);
        for number in 0..LIVE {
            self.add(ms(50), CatalogStep::Delete { key: CatalogKey { number, ..KEY } }).at(1);
        }
        self.add(ms(400), CatalogStep::DeleteBucket { bucket: 0 }).at(0);
        self.add(ms(1_000), CatalogStep::Delete { key: CatalogKey { number: LIVE, ..KEY } }).at(0);
        self.add(ms(1_200), CatalogStep::DeleteBucket { bucket: 0 });
    }

    /// A deletion could overlook the hint of an acknowledged write.
    fn hidden_hint(&mut self) {
        match self.below(4) {
            0 => self.hint_on_later_page(),
            1 => self.hint_behind_cut_links(&[0, 1], ms(450)),
            2 => self.hint_behind_cut_links(&[4], ms(450)),
            _ => {
                // The link fails while the deletion waits for node 3.
                self.add(ms(490), stall(200)).at(3);
                self.hint_behind_cut_links(&[4], ms(580));
            }
        }
    }

    /// One owner and node 3 have an acknowledged write. Node 3 is cut off from these peers while node 4 deletes the bucket.
    fn hint_behind_cut_links(&mut self, peers: &[u16], cut_us: u32) {
        (self.plan.members, self.plan.detect_us) = (5, 1_000);
        self.add(100_000, CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(1);
        self.add(ms(0), CatalogStep::PauseHints { paused: true }).at(3);
        self.add(ms(0), partition(&[3], 400)).at(2);
        self.add(ms(100), CatalogStep::DefaultPut { key: SIBLINGS_KEY }).at(2);
        for peer in peers {
            self.add(cut_us, cut(*peer, 2_000)).at(3);
        }
        self.add(ms(500), CatalogStep::DeleteBucket { bucket: 2 }).at(4).repeated(2, 200_000);
    }

    /// Only fallbacks have an acknowledged write when its bucket is to be deleted. Its hint follows a page of another bucket's.
    fn hint_on_later_page(&mut self) {
        (self.plan.members, self.plan.detect_us) = (5, 1_000);
        self.add(ms(0), partition(&[4], 400)).at(3);
        for node in [3, 4] {
            self.add(ms(0), CatalogStep::PauseHints { paused: true }).at(node);
        }
        for (bucket, keys) in [(2, 3), (3, 1)] {
            self.add(100_000, CatalogStep::CreateBucket { bucket, copies: 3 }).at(1);
            for number in 0..keys {
                let key = CatalogKey { bucket, number };
                self.add(ms(100), CatalogStep::DefaultPut { key }).at(3);
            }
        }
        self.add(ms(500), CatalogStep::DeleteBucket { bucket: 3 }).repeated(2, 200_000);
    }

    /// A node misses some edits before its peers restart, and some afterwards. The peers may remember only the latter.
    fn edge_of_recent_edits(&mut self) {
        self.plan.detect_us = 1_000;
        self.add(ms(0), partition(&[], 1_200)).at(0);
        for edit in 0..self.stream.pick(&[0, 1, 1, 2]) {
            self.add(ms(50 + edit * 100), SET).at(1);
        }
        for node in [1, 2] {
            self.add(ms(400), CatalogStep::Crash { down_us: 10_000 }).at(node);
        }
        for edit in 0..self.below(3) {
            self.add(ms(700 + edit * 100), SET).at(1);
        }
    }

    /// All nodes lose power, and only a majority returns. One of its two clocks is slow.
    fn slow_clock_after_restart(&mut self) {
        (self.plan.ask_clock_every_ms, self.plan.detect_us) = (10_000, 1_000);
        let slow = self.below(2) as u16;
        self.add(0, CatalogStep::SetClock { ahead_s: -3_600 }).at(slow);
        for (node, down_us) in [(0, 10_000), (1, 10_000), (2, 2_500_000)] {
            self.add(ms(0), CatalogStep::Crash { down_us }).at(node);
        }
        // A key that was written recently accepts a slightly later time by any clock.
        let key = CatalogKey { number: 1, ..KEY };
        self.add(ms(10), CatalogStep::DefaultPut { key }).repeated(15, 150_000);
    }

    /// The coordinator misses the announcement of a change. It learns of it only from an owner's reply, and cannot save it in time.
    fn unaware_coordinator(&mut self) {
        self.plan.detect_us = 1_000;
        self.add(ms(0), cut(1, 1_500)).at(0);
        self.add(ms(0), stall(1_000)).at(0);
        self.add(ms(50), SET).at(1);
        self.add(ms(400), PUT).at(0).repeated(3, 300_000);
    }

    /// A deletion loses its majority after it has closed the bucket. The other nodes finish it, before or after its client has an answer.
    fn interrupted_deletion(&mut self) {
        self.plan.detect_us = self.stream.pick(&[1_000, 200_000]);
        let deleter = self.any_node();
        self.add(ms(0), CatalogStep::Delete { key: KEY }).at(0);
        self.add(ms(100), CatalogStep::DeleteBucket { bucket: 0 }).at(deleter);
        self.add(ms(0), partition(&[], 6_000)).after(Removing, 0);
        if self.below(2) == 0 {
            self.add(ms(0), cut(deleter + 2, 5_000)).at(deleter + 1).after(Removing, 0);
        }
        self.add(ms(5_000), GET).repeated(3, 500_000);
    }

    /// Edits are chosen while the epochs of a layout change are proposed.
    fn epoch_among_edits(&mut self) {
        (self.plan.members, self.plan.spares) = (self.stream.pick(&[3, 5]), 1);
        let join = vec![self.plan.members.into()];
        self.add(ms(0), CatalogStep::RotateToken).repeated(40, 3_000);
        self.add(ms(10), CatalogStep::Move { join, leave: Vec::new() });
    }

    /// A bucket is to be deleted while its only key has a delete marker above older versions.
    fn deletion_with_old_versions(&mut self) {
        self.add(ms(0), CatalogStep::SetVersioning { bucket: 0, enabled: true });
        self.add(ms(100), PUT);
        self.add(ms(200), CatalogStep::Delete { key: KEY });
        self.add(ms(300), CatalogStep::DeleteBucket { bucket: 0 }).repeated(2, 100_000);
    }

    /// Changes compete, and a node is cut off soon after it has accepted one. Its own ballot may have been preempted by then.
    fn preempted_proposer(&mut self) {
        let vote_us = self.plan.sync_us + 2 * self.plan.network.mean_us as u32;
        for round in 0..8 {
            let at_us = ms(round * 5_000);
            for node in 0..3 {
                let delay_us = self.below(2 * vote_us);
                self.add(at_us + delay_us, SET).at(node);
            }
            let delay_us = self.below(2 * vote_us);
            self.add(at_us, partition(&[], 4_500)).after(Accepted, delay_us);
        }
    }

    /// A node has retired a revoked token, and loses its epoch file. It then reaches only a node for which that token is still valid.
    fn forgotten_revocation(&mut self) {
        (self.plan.detect_us, self.plan.shrink) = (1_000, 0);
        // Node 0 revokes the token once it has saved its creation. By then, node 1 is cut off.
        self.add(ms(0), stall(200)).at(0).after(Accepted, 0);
        self.add(ms(0), CatalogStep::RotateToken).at(0);
        self.add(ms(100), cut(0, 2_400)).at(1);
        self.add(ms(100), cut(2, 4_000)).at(1);
        self.add(ms(2_400), cut(2, 1_500)).at(0);
        self.add(ms(2_400), CatalogStep::LoseEpochFile { down_us: 1_000 }).at(0);
        self.add(ms(2_600), CatalogStep::ListBuckets).at(0).repeated(2, 200_000);
    }

    /// An owner or a fallback has confirmed a bucket's deletion, and loses its disk. It then reaches only the owner that missed the deletion.
    fn forgotten_deletion(&mut self) {
        (self.plan.members, self.plan.detect_us) = (4, 1_000);
        let wiped = self.stream.pick(&[1, 3]);
        self.add(100_000, CatalogStep::CreateBucket { bucket: 2, copies: 3 }).at(2);
        let key = SIBLINGS_KEY;
        self.add(200_000, CatalogStep::DefaultPut { key }).at(0);
        self.add(ms(0), partition(&[], 900)).at(0);
        self.add(ms(100), CatalogStep::Delete { key }).at(2);
        self.add(ms(300), CatalogStep::DeleteBucket { bucket: 2 }).at(2);
        self.add(ms(800), WIPE).at(wiped);
        self.add(ms(800), partition(&[wiped], 2_000)).at(0);
        for node in [0, wiped] {
            self.add(ms(1_100), CatalogStep::Get { key }).at(node).repeated(3, 100_000);
        }
        self.add(ms(1_600), CatalogStep::DefaultPut { key }).at(0).repeated(4, 150_000);
        // After the cut, that owner learns of the deletion from the fallback, while its requests wait for the other owners.
        for (node, for_us) in [(1, 700_000), (2, 700_000), (3, 120_000)] {
            self.add(ms(2_750), CatalogStep::Clog { for_us }).at(node);
        }
        self.add(ms(2_850), CatalogStep::Get { key }).at(0);
        self.add(ms(2_850), CatalogStep::DefaultPut { key }).at(0);
    }

    /// All nodes get new directories, and keep their logs.
    fn lost_directories(&mut self) {
        self.plan.members = self.stream.pick(&[1, 2, 3, 5]);
        self.add(ms(100), CatalogStep::LoseDirectories);
    }
}
