//! Episodes: scripted sequences of events that broke similar systems, with randomised nodes and delays.
//!
//! Each event is a common fault, but only one random seed in many thousands would combine them all. So some seeds play one of these
//! sequences, with small variations, in a cluster without other faults.

use crate::plan::{
    Action, ContextChoice, DetectorPlan, DiskPlan, Fault, GcPlan, IndexDamage, NetworkPlan,
    Operation, OperationKind, Plan, PlanEvent, Rule, Topology,
};
use crate::streams::{Purpose, Stream};

/// Replaces the plan of one seed in ten by an episode, and returns whether it did.
pub(super) fn replace_plan(plan: &mut Plan) -> bool {
    let mut own = Stream::new(plan.seed, Purpose::Topology, 62);
    let rare = own.below(256);
    if rare < 7 {
        rare_episode(plan, own, rare);
        return true;
    }
    let mut own = Stream::new(plan.seed, Purpose::Topology, 61);
    if own.below(12) > 0 {
        return false;
    }
    calm(plan);
    let mut script = Episode { own, events: Vec::new(), next_id: 1 };
    match script.own.below(10) {
        0 | 1 => script.is_given_back_the_older_write(),
        2 | 3 => {
            // With buffers this small, a few keys are enough to make the store write index entries.
            (plan.buggify, plan.topology.keys) = (3, 1 + OTHERS);
            script.loses_the_newest_copy();
        }
        4 | 5 => {
            plan.topology.nodes = 7;
            plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 1_500 });
            plan.patience_us = 50_000;
            script.passes_on_a_write_too_late();
        }
        6..9 => {
            plan.topology.nodes = 4;
            plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 100 });
            script.deletes_what_is_still_on_its_way();
        }
        _ => {
            (plan.topology.nodes, plan.topology.keys) = (4, MANY);
            plan.disk.commit_us = 500;
            script.restarts_with_many_keys();
        }
    }
    script.end(plan);
    true
}

/// Episodes that get few seeds, because most runs reach their target state, or because one run costs as much as ten others.
fn rare_episode(plan: &mut Plan, own: Stream, rare: u64) {
    calm(plan);
    plan.topology.nodes = 4;
    let mut script = Episode { own, events: Vec::new(), next_id: 1 };
    if rare == 0 {
        plan.topology.keys = HUNDREDS;
        plan.disk.commit_us = 500;
        script.holds_hundreds_of_keys();
    } else if rare >= 5 {
        plan.topology.nodes = 3;
        plan.rule = script.own.pick(&[Rule::Siblings, Rule::Set, Rule::Map]);
        plan.sessions = script.own.pick(&[None, Some(32), Some(0)]);
        script.deletes_at_a_stale_owner(plan.sessions.is_none());
    } else {
        plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 100 });
        match rare {
            1 | 2 => script.deletes_what_a_fallback_cannot_read(),
            _ => script.deletes_what_a_fallback_is_still_given(),
        }
    }
    script.end(plan);
}

/// Keys that are written only to fill the store.
const OTHERS: u16 = 12;

/// More keys than fit in a store's buffers, batches and lists in most seeds.
const MANY: u16 = 150;

/// More keys than fit in one page of hints.
const HUNDREDS: u16 = 300;

/// Kinds of damage after which most indexes catch up from the log. A full rebuild would index every record.
const KEPT_INDEXES: [IndexDamage; 4] =
    [IndexDamage::Whole, IndexDamage::Whole, IndexDamage::Unflushed, IndexDamage::Stale];

/// Removes all faults and background work from the settings of a plan.
pub(super) fn calm(plan: &mut Plan) {
    let topology = Topology { nodes: 3, replicas: 3, partitions: 1, keys: 1, clients: 1 };
    let network = NetworkPlan {
        minimum_us: 100,
        mean_us: 100,
        loss_ppm: 0,
        duplicate_ppm: 0,
        reorder_ppm: 0,
    };
    let disk = DiskPlan { commit_us: 20_000, load_us: 500, index_us: 2_000, compact_us: 2_000 };
    let detector = DetectorPlan { minimum_us: 1_000, mean_us: 1_000 };
    *plan = Plan {
        rule: Rule::Siblings,
        topology,
        network,
        disk,
        detector,
        gossip: None,
        clocks: Vec::new(),
        buggify: 0,
        shrink: 0,
        read_all_every_ms: 0,
        missed_keys_bytes: 0,
        stream_after_records: 0,
        index_loss: false,
        exchange_every_ms: 0,
        ask_clock_every_ms: 0,
        gc: None,
        explain_at_us: Vec::new(),
        patience_us: 0,
        sessions: None,
        over_budget: false,
        reach: Vec::new(),
        machines: Vec::new(),
        large: None,
        ..plan.clone()
    };
}

struct Episode {
    own: Stream,
    events: Vec<PlanEvent>,
    next_id: u32,
}

impl Episode {
    fn end(self, plan: &mut Plan) {
        plan.events = self.events;
        plan.heal_at_us = plan.events.last().map_or(0, |event| event.at_us) + 1_000_000;
    }

    /// Adds an event `ms` after the last one, with up to 25% jitter.
    fn after(&mut self, ms: u64, action: Action) {
        let last_us = self.events.last().map_or(0, |event| event.at_us);
        let gap_us = self.own.between(750 * ms, 1_250 * ms);
        self.events.push(PlanEvent { at_us: last_us + gap_us, action });
    }

    fn fault(&mut self, ms: u64, fault: Fault) {
        self.after(ms, Action::Fault(fault));
    }

    fn ask(&mut self, ms: u64, node: u16, kind: OperationKind, strict: bool) {
        let (client, quorum, timeout_us, retries) = (0, 2, 500_000, 0);
        let id = self.next_id;
        let operation = Operation { id, client, node, kind, quorum, strict, timeout_us, retries };
        self.next_id += operation.keys().len() as u32;
        self.after(ms, Action::Operation(operation));
    }

    /// Sets the retries and the deadline of the last operation.
    fn persist(&mut self, retries: u8, timeout_us: u64) {
        if let Some(PlanEvent { action: Action::Operation(last), .. }) = self.events.last_mut() {
            (last.retries, last.timeout_us) = (retries, timeout_us);
        }
    }

    fn put(&mut self, ms: u64, node: u16, key: u16) {
        let replaces = ContextChoice::Latest;
        self.ask(ms, node, OperationKind::Put { key, replaces, size: 64, ttl_ms: None }, false);
    }

    fn delete(&mut self, ms: u64, node: u16) {
        let replaces = ContextChoice::Latest;
        self.ask(ms, node, OperationKind::Delete { key: 0, replaces }, false);
    }

    fn get(&mut self, ms: u64, node: u16, strict: bool) {
        self.ask(ms, node, OperationKind::Get { key: 0 }, strict);
    }

    /// Nodes 0, 1 and 2 in random order.
    fn three(&mut self) -> [u16; 3] {
        let first = self.own.below(3) as u16;
        let step = self.own.between(1, 2) as u16;
        [first, (first + step) % 3, (first + 2 * step) % 3]
    }

    /// A coordinator loses two writes. Read repair gives it back only the older one.
    fn is_given_back_the_older_write(&mut self) {
        let [writer, first, second] = self.three();
        self.fault(5, Fault::SlowDisk { node: writer, factor: 100, for_us: 400_000 });
        self.put(5, writer, 0);
        self.fault(90, Fault::Cut { from: writer, to: first, both: false, for_us: 900_000 });
        self.put(10, writer, 0);
        self.fault(90, Fault::restart(writer, 50_000));
        let (inbound, outbound) = (true, true);
        self.fault(10, Fault::Isolate { node: second, inbound, outbound, for_us: 2_000_000 });
        self.get(990, first, true);
        self.put(600, writer, 0);
        self.get(1_200, first, false);
    }

    /// The newest copy is corrupted after its index entry was written, the other one is out of reach, and the third owner has an older
    /// version.
    fn loses_the_newest_copy(&mut self) {
        let [writer, holder, behind] = self.three();
        self.put(10, writer, 0);
        for from in [writer, holder] {
            let (to, both, for_us) = (behind, true, 2_500_000);
            self.fault(300, Fault::Cut { from, to, both, for_us });
        }
        self.put(200, writer, 0);
        (1..=OTHERS).for_each(|key| self.put(20, writer, key));
        self.fault(2_400, Fault::Rot { node: writer, key: 0, bit: 700 });
        let (within_io, index) = (false, IndexDamage::Whole);
        self.fault(10, Fault::Crash { node: writer, down_us: 5_000, within_io, index });
        self.fault(10, Fault::Pause { node: holder, for_us: 700_000 });
        self.get(80, behind, true);
        self.get(300, writer, true);
        self.get(700, behind, true);
    }

    /// An owner misses a write, and then coordinates the delete of its key.
    fn deletes_at_a_stale_owner(&mut self, strict: bool) {
        for _ in 0..3 {
            let [writer, _, behind] = self.three();
            self.put(200, writer, 0);
            self.fault(200, Fault::restart(behind, 400_000));
            self.put(50, writer, 0);
            let replaces = ContextChoice::Latest;
            self.ask(600, behind, OperationKind::Delete { key: 0, replaces }, strict);
            self.get(300, writer, strict);
        }
    }

    /// A node outside the preference list forwards a write very late. By then the client has retried it elsewhere and deleted the key, and
    /// tombstone GC has removed the tombstone.
    fn passes_on_a_write_too_late(&mut self) {
        let slow = self.own.below(7) as u16;
        let other = (slow + self.own.between(1, 6) as u16) % 7;
        self.fault(490, Fault::SlowNode { node: slow, factor: 30_000, for_us: 20_000 });
        self.put(10, slow, 0);
        self.persist(2, 900_000);
        self.delete(1_000, other);
        self.get(10_500, other, false);
    }

    /// A key is written while owners are down, and deleted when they are back. Copies of the write remain in hints, which a restarted
    /// fallback must read from disk, and in messages that arrive after tombstone GC.
    fn deletes_what_is_still_on_its_way(&mut self) {
        let by_us = self.own.pick(&[1_500_000, 8_000_000]);
        self.fault(5, Fault::Late { ppm: 300_000, by_us, for_us: 60_000_000 });
        for _ in 0..3 {
            let (owners, node) = (self.own.pick(&[1, 1, 2]), self.own.below(4) as u16);
            self.fault(50, Fault::OwnersAway { key: 0, owners, down_us: 600_000 });
            self.put(90, node, 0);
            self.persist(3, 900_000);
            if self.own.below(2) == 0 {
                let (down_us, slow_us) = (1_000_000, 4_000_000);
                let unreadable = self.own.below(3) == 0;
                let factor = if unreadable { 1 } else { 10_000 };
                self.fault(300, Fault::FallbacksRestart { down_us, factor, slow_us, unreadable });
            }
            if self.own.below(2) == 0 {
                self.get(350, node, false);
            }
            let node = self.own.below(4) as u16;
            self.delete(350, node);
            self.persist(3, 500_000);
            self.get(6_000, node, false);
        }
    }

    /// A fallback restarts on a disk that cannot be read, so it knows a hint only from its index. Meanwhile the key is
    /// deleted, and the tombstone is due for GC.
    fn deletes_what_a_fallback_cannot_read(&mut self) {
        for _ in 0..2 {
            let (writer, deleter) = (self.own.below(4) as u16, self.own.below(4) as u16);
            self.fault(50, Fault::OwnersAway { key: 0, owners: 1, down_us: 1_500_000 });
            self.put(90, writer, 0);
            self.persist(3, 900_000);
            let (down_us, factor, slow_us, unreadable) = (600_000, 1, 4_000_000, true);
            self.fault(1_000, Fault::FallbacksRestart { down_us, factor, slow_us, unreadable });
            self.delete(1_000, deleter);
            self.persist(3, 500_000);
            self.get(6_000, writer, false);
        }
    }

    /// A coordinator cannot reach an owner, and sends a hint to a fallback. By then another node has deleted the key, and a tombstone GC
    /// round for it is running.
    fn deletes_what_a_fallback_is_still_given(&mut self) {
        for _ in 0..3 {
            let from = self.own.below(4) as u16;
            let mut other = || (from + self.own.between(1, 3) as u16) % 4;
            let (to, deleter) = (other(), other());
            self.fault(50, Fault::Clog { from, to, for_us: 1_500_000 });
            self.put(10, from, 0);
            self.persist(0, 900_000);
            self.delete(100, deleter);
            self.get(3_000, deleter, false);
        }
    }

    /// Fallbacks hold hints of hundreds of keys, and may have to recover them. One node may lose its disk and be rebuilt. All keys are
    /// listed at once.
    fn holds_hundreds_of_keys(&mut self) {
        let node = self.own.below(4) as u16;
        self.fault(5, Fault::OwnersAway { key: 0, owners: 2, down_us: 400_000 });
        for first in (0..HUNDREDS).step_by(usize::from(HUNDREDS / 4)) {
            let keys = (first..first + HUNDREDS / 4).collect();
            self.ask(40, node, OperationKind::BatchPut { keys, size: 4 }, false);
            self.persist(3, 500_000);
        }
        if self.own.below(2) == 0 {
            let (down_us, factor, slow_us, unreadable) = (50_000, 1, 0, false);
            self.fault(50, Fault::FallbacksRestart { down_us, factor, slow_us, unreadable });
        }
        if self.own.below(2) == 0 {
            let node = self.own.below(4) as u16;
            self.fault(1_000, Fault::Wipe { node, down_us: 50_000 });
        }
        let (limit, after, partial) = (HUNDREDS, None, false);
        let list = OperationKind::List { limit, after, partial, rolls_up: false, quorum: false };
        self.ask(400, node, list, false);
    }

    /// Stores crash repeatedly before most of their keys are indexed. In most seeds the keys exceed one batch, page or list.
    fn restarts_with_many_keys(&mut self) {
        let size = self.own.pick(&[16, 100]);
        for _ in 0..4 {
            if self.own.below(2) == 0 {
                self.fault(50, Fault::OwnersAway { key: 0, owners: 1, down_us: 200_000 });
            }
            let first = self.own.below(MANY.into()) as u16;
            for third in 0..4 {
                let (from, node) = (first + third * (MANY / 3), self.own.below(4) as u16);
                let mut keys: Vec<u16> = (from..from + MANY / 3).map(|key| key % MANY).collect();
                keys.sort_unstable();
                self.ask(40, node, OperationKind::BatchPut { keys, size }, false);
                self.persist(2, 500_000);
            }
            let (down_us, node) = (50_000, self.own.below(4) as u16);
            let (within_io, index) = (self.own.below(2) == 0, self.own.pick(&KEPT_INDEXES));
            let fault = match self.own.below(2) {
                0 => Fault::PowerCut { down_us, within_io, index },
                _ => Fault::Crash { node, down_us, within_io, index },
            };
            self.fault(40, fault);
        }
    }
}
