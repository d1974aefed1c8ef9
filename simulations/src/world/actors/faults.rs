//! Fault injection. Each fault of a plan becomes a time-limited rule for a link, node, disk, clock or failure detector.
//!
//! Every fault ends at healing, even if the plan gives it a longer duration.
//!
//! A corrupted record does not count as a copy until it is rewritten, even while its node still serves it from memory.

use kvorum_protocol::Space;
use kvorum_store::{Location, sim_files};

use crate::network::Rates;
use crate::plan::{DiskErrorKind, Fault, IndexDamage, Rule};
use crate::reached::Rare;
use crate::world::checks::redundancy::Replacement;
use crate::world::machines::node::{Death, PlannedDeath};
use crate::world::{Event, World};

impl World {
    /// When a fault that begins now and lasts `for_us` ends: at healing at the latest.
    fn until_ns(&self, for_us: u64) -> u64 {
        let end_ns = self.schedule.now_ns().saturating_add(for_us.saturating_mul(1_000));
        end_ns.min(self.plan.heal_at_us * 1_000)
    }

    pub(crate) fn begin_fault(&mut self, fault: &Fault) {
        if self.healed {
            return;
        }
        self.log(None, None, || format!("fault: {fault:?}"));
        match fault {
            Fault::Cut { .. }
            | Fault::Isolate { .. }
            | Fault::Bipartition { .. }
            | Fault::Clog { .. }
            | Fault::Degrade { .. }
            | Fault::Late { .. }
            | Fault::SlowNode { .. }
            | Fault::Reset { .. } => self.begin_network_fault(fault),
            Fault::Crash { .. }
            | Fault::CrashAfterMint { .. }
            | Fault::OwnersAway { .. }
            | Fault::FallbacksRestart { .. }
            | Fault::PowerCut { .. }
            | Fault::Stop { .. } => self.begin_deaths(fault),
            Fault::Pause { node, for_us } => self.pause(*node, *for_us * 1_000),
            Fault::Wipe { node, down_us } => {
                if !self.wipe(*node, down_us * 1_000) {
                    self.watch_left_out(*node);
                }
            }
            Fault::LoseMetadata { node, down_us } => self.lose_metadata(*node, down_us * 1_000),
            Fault::Lossy { for_us, .. }
            | Fault::Far { for_us, .. }
            | Fault::SlowSync { for_us, .. }
            | Fault::NoRoom { for_us, .. } => self.begin_timed_fault(fault, self.until_ns(*for_us)),
            Fault::DiskError { .. }
            | Fault::Rot { .. }
            | Fault::RotFragment { .. }
            | Fault::FullDisk { .. }
            | Fault::SlowDisk { .. }
            | Fault::Unreadable { .. } => {
                self.begin_disk_fault(fault);
            }
            Fault::ReplaceDisks { nodes, down_us, for_us }
            | Fault::ReplaceDisksWhenReady { nodes, down_us, for_us } => {
                let (nodes, down_ns) = (nodes.iter().rev().copied().collect(), down_us * 1_000);
                let by_readiness = matches!(fault, Fault::ReplaceDisksWhenReady { .. });
                let until_ns = self.until_ns(*for_us);
                self.ask_status(Replacement {
                    nodes,
                    down_ns,
                    until_ns,
                    by_readiness,
                    lost_nodes: 0,
                });
            }
            Fault::StaleView { node, for_us } => self.withhold_views(*node, self.until_ns(*for_us)),
            Fault::ClockJump { node, by_ms } => self.jump_clock(*node, *by_ms),
            Fault::Suspect { observer, target, for_us } => {
                let until_ns = self.until_ns(*for_us);
                self.suspect(*observer, *target, until_ns.saturating_sub(self.schedule.now_ns()));
            }
        }
    }

    fn begin_deaths(&mut self, fault: &Fault) {
        match fault {
            Fault::Crash { node, down_us, within_io, index } => {
                let death = Death {
                    within_io: *within_io,
                    index: *index,
                    power: *index != IndexDamage::Unflushed,
                };
                self.die(*node, death, down_us * 1_000);
            }
            Fault::CrashAfterMint { node, mints, delay_us, down_us, within_io } => {
                let node = &mut self.nodes[usize::from(*node)];
                node.planned = Some(PlannedDeath {
                    mints: *mints,
                    delay_ns: delay_us * 1_000,
                    down_ns: down_us * 1_000,
                    within_io: *within_io,
                });
            }
            Fault::OwnersAway { key, owners, down_us } => {
                self.cut_owners(*key, *owners, down_us * 1_000);
            }
            Fault::FallbacksRestart { down_us, factor, slow_us, unreadable } => {
                let until_ns = self.until_ns(down_us.saturating_add(*slow_us));
                let slow_disk = ((*factor).max(1).into(), until_ns);
                let unreadable_until_ns = if *unreadable { until_ns } else { 0 };
                self.restart_fallbacks(down_us * 1_000, slow_disk, unreadable_until_ns);
            }
            Fault::PowerCut { down_us, within_io, index } => {
                for node in 0..self.plan.topology.nodes {
                    let death = Death { within_io: *within_io, index: *index, power: true };
                    self.die(node, death, down_us * 1_000);
                }
                self.reached.mark(Rare::AllDown);
            }
            Fault::Stop { node, down_us, index } => {
                let death = Death { within_io: false, index: *index, power: false };
                self.stop(*node, death, down_us * 1_000);
            }
            _ => {}
        }
    }

    pub(crate) fn jump_clock(&mut self, node: u16, by_ms: i64) {
        (0..self.plan.topology.keys).for_each(|key| self.note_lapses(key));
        self.latest_ms = self.latest_time_ms();
        self.jumped_ns = self.schedule.now_ns();
        self.nodes[usize::from(node)].clock.offset_ms += by_ms;
        self.note_clock(node);
    }

    fn begin_disk_fault(&mut self, fault: &Fault) {
        match fault {
            Fault::DiskError { node, after, error, down_us } => {
                let node = &mut self.nodes[usize::from(*node)];
                let fault = match error {
                    DiskErrorKind::Io => sim_files::Fault::Eio,
                    DiskErrorKind::Full => sim_files::Fault::NoSpace,
                    DiskErrorKind::Short => sim_files::Fault::ShortWrite,
                    DiskErrorKind::FlippedRead => sim_files::Fault::FlipRead,
                };
                node.files.fail_nth(u64::from(after.saturating_sub(1)), fault);
                node.stopped_for_ns = down_us * 1_000;
            }
            Fault::Rot { node, key, bit } => self.rot(*node, *key, *bit),
            Fault::RotFragment { node, place } => self.rot_fragment(*node, *place),
            Fault::FullDisk { node, for_us } => {
                self.nodes[usize::from(*node)].full_until_ns = self.until_ns(*for_us);
            }
            Fault::SlowDisk { node, factor, for_us } => {
                let until_ns = self.until_ns(*for_us);
                self.nodes[usize::from(*node)].slow_disk = (u64::from((*factor).max(1)), until_ns);
            }
            Fault::Unreadable { node, for_us } => {
                self.nodes[usize::from(*node)].unreadable_until_ns = self.until_ns(*for_us);
            }
            _ => {}
        }
    }

    fn cut_owners(&mut self, key: u16, owners: u8, down_ns: u64) {
        let all = self.owners[usize::from(key)].clone();
        for node in all.into_iter().take(owners.into()) {
            let death = Death { within_io: false, index: IndexDamage::Whole, power: true };
            self.die(node, death, down_ns);
        }
    }

    fn restart_fallbacks(&mut self, down_ns: u64, slow_disk: (u64, u64), unreadable_until_ns: u64) {
        for number in 0..self.plan.topology.nodes {
            if self.nodes[usize::from(number)].hints() > 0 {
                let death = Death { within_io: false, index: IndexDamage::Whole, power: true };
                self.die(number, death, down_ns);
                let node = &mut self.nodes[usize::from(number)];
                (node.slow_disk, node.unreadable_until_ns) = (slow_disk, unreadable_until_ns);
                self.reached.mark(Rare::FallbackRestarted);
            }
        }
    }

    fn begin_network_fault(&mut self, fault: &Fault) {
        let now_ns = self.schedule.now_ns();
        let nodes = 0..self.plan.topology.nodes;
        match fault {
            Fault::Cut { from, to, both, for_us } => {
                let until_ns = self.until_ns(*for_us);
                self.network.cut(*from, *to, until_ns);
                if *both {
                    self.network.cut(*to, *from, until_ns);
                }
                self.cuts_until(until_ns);
            }
            Fault::Isolate { node, inbound, outbound, for_us } => {
                let until_ns = self.until_ns(*for_us);
                for other in nodes.filter(|other| other != node) {
                    if *inbound {
                        self.network.cut(other, *node, until_ns);
                    }
                    if *outbound {
                        self.network.cut(*node, other, until_ns);
                    }
                }
                self.cuts_until(until_ns);
            }
            Fault::Bipartition { side, for_us } => {
                let until_ns = self.until_ns(*for_us);
                for other in nodes.filter(|other| !side.contains(other)) {
                    for node in side {
                        self.network.cut(*node, other, until_ns);
                        self.network.cut(other, *node, until_ns);
                    }
                }
                self.cuts_until(until_ns);
            }
            Fault::Clog { from, to, for_us } => {
                let until_ns = self.until_ns(*for_us);
                self.network.clog(*from, *to, until_ns);
            }
            Fault::Degrade { from, to, loss_ppm, duplicate_ppm, reorder_ppm, for_us } => {
                let rates = Rates {
                    loss_ppm: *loss_ppm,
                    duplicate_ppm: *duplicate_ppm,
                    reorder_ppm: *reorder_ppm,
                };
                let until_ns = self.until_ns(*for_us);
                self.network.degrade(*from, *to, rates, until_ns);
            }
            Fault::Late { ppm, by_us, for_us } => {
                let until_ns = self.until_ns(*for_us);
                self.network.delay_some(*ppm, by_us.saturating_mul(1_000), until_ns);
            }
            Fault::SlowNode { node, factor, for_us } => {
                let until_ns = self.until_ns(*for_us);
                self.network.slow_node(*node, *factor, until_ns);
            }
            Fault::Reset { left, right } if left != right => {
                self.network.reset(now_ns, *left, *right);
                self.notice_pair(*left, *right);
            }
            _ => {}
        }
    }

    /// Detectors check their peers now and when the cut ends.
    fn cuts_until(&mut self, until_ns: u64) {
        self.check_all_peers();
        let left_ns = until_ns.saturating_sub(self.schedule.now_ns());
        self.after(left_ns, Event::CheckAllPeers);
    }

    /// Wipes a node's disk. Returns false if the fault budget forbids it.
    pub(crate) fn wipe(&mut self, node: u16, down_ns: u64) -> bool {
        let nodes = self.plan.topology.nodes;
        if !self.may_lose_fragments(node) || !self.keeps_majorities(node) {
            self.reached.mark(Rare::WipeOverBudget);
            return false;
        }
        if !self.holders.may_lose(node, nodes, &self.oracle) {
            self.reached.mark(Rare::WipeOverBudget);
            // A corrupted record without another copy could never be repaired.
            if !self.plan.over_budget || self.has_rotted || self.epochs.may_change {
                return false;
            }
            self.holders.lose(node, nodes, &self.oracle);
            self.reached.mark(Rare::LastCopyDestroyed);
        }
        if self.epochs.may_change && !self.allow_wipe(node) {
            return false;
        }
        let death = Death { within_io: false, index: IndexDamage::Whole, power: true };
        self.die(node, death, down_ns);
        self.nodes[usize::from(node)].wipe();
        self.epochs.name_store(self.nodes[usize::from(node)].id, None);
        self.note_wiped_writes(node);
        self.holders.wipe(node);
        self.acceptors.lose(node, None);
        self.forget_corrupted(node);
        self.metadata.lose_file(node);
        self.fragments.wipe(node);
        self.check_survival();
        self.lose_uploads(node, None);
        self.recovered.retain(|(holder, _), _| *holder != node);
        self.excuse_lost(node);
        self.reached.mark(Rare::Wiped);
        if self.oracle.iter().any(|oracle| !oracle.collected().is_empty()) {
            self.reached.mark(Rare::WipedAfterReclaim);
        }
        true
    }

    fn pause(&mut self, node: u16, for_ns: u64) {
        let until_ns = self.until_ns(for_ns / 1_000);
        let paused = &mut self.nodes[usize::from(node)];
        if !paused.is_awake() {
            return;
        }
        paused.paused = true;
        paused.disturbed_ns = until_ns;
        self.notice(node);
        let left_ns = until_ns.saturating_sub(self.schedule.now_ns());
        self.after(left_ns, Event::Wake { node });
    }

    /// A paused node continues, with all events that arrived meanwhile.
    pub(crate) fn wake(&mut self, node: u16) {
        let woken = &mut self.nodes[usize::from(node)];
        if !woken.paused {
            return;
        }
        woken.paused = false;
        woken.disturbed_ns = self.schedule.now_ns();
        let waiting = std::mem::take(&mut woken.deferred);
        if !waiting.is_empty() {
            self.reached.mark(Rare::WokeLate);
        }
        self.log(Some(node), None, || format!("resumes with {} deferred inputs", waiting.len()));
        for event in waiting {
            self.after(0, event);
        }
        self.notice(node);
    }

    /// Whether a node's current record of a key is the one at this place in its log.
    pub(crate) fn is_newest_place(&self, number: u16, key: u16, place: Location) -> bool {
        let record = self.record_of(self.keys[usize::from(key)].clone());
        let node = &self.nodes[usize::from(number)];
        let in_memory = node.process.as_ref().and_then(|process| process.shard.place_of(&record));
        in_memory.is_none_or(|newest| newest == place)
            && node.index.entry(&record.to_index_bytes()) == Some(place)
    }

    /// Flips a bit of a node's record of a key, if other disks hold all its versions and open uploads.
    fn rot(&mut self, number: u16, key: u16, bit: u32) {
        let nodes = self.plan.topology.nodes;
        let oracle = &self.oracle[usize::from(key)];
        // A former owner's copy may be removed at any moment, so it does not back up a sole owner.
        let is_other = |owner: &u16| *owner != number && !self.budget.failed.contains(owner);
        let is_tolerated = !self.epochs.may_change
            || self.owners[usize::from(key)].iter().any(is_other) && self.keeps_copies(number, key);
        let is_last = self.has_last_upload(number, Some(key));
        let has_other_copies = match self.plan.rule {
            Rule::Consensus => self.may_corrupt_vote(number, key),
            _ => self.holders.may_rot(number, nodes, key, oracle),
        };
        if !is_tolerated || is_last || !has_other_copies {
            return;
        }
        let record = self.record_of(self.keys[usize::from(key)].clone());
        assert!(record.space == Space::Owned, "only owned records are corrupted");
        let node = &self.nodes[usize::from(number)];
        // Corrupt only records before a checkpoint. The manifest proves that they were synced, so recovery cannot mistake the damage for a
        // torn tail.
        let Some(place) = node.index.flushed(&record.to_index_bytes()) else { return };
        if !self.is_newest_place(number, key, place) {
            return;
        }
        let bit = bit % (place.length * 8);
        let (offset, mask) = (u64::from(place.offset + bit / 8), 1 << (bit % 8));
        let flipped = ["main", "bulk"]
            .iter()
            .any(|kind| node.files.flip(&format!("{}.{kind}", place.segment), offset, mask));
        if flipped {
            self.excuse_rotted(number, key);
            self.budget.last_wipe = None;
            self.holders.rot(number, key);
            self.acceptors.lose(number, Some(key));
            self.note_corrupted(number, key, place);
            self.lose_uploads(number, Some(key));
            self.has_rotted = true;
            self.reached.mark(Rare::Rotted);
            self.log(Some(number), Some(key), || format!("record is corrupted at {place:?}"));
        }
    }
}
