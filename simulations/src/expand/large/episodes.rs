//! Episodes with large values: scripted sequences that random faults hardly ever produce. The seed chooses the nodes' roles and the delays.

use crate::expand::episodes::calm;
use crate::expand::large::{has_placements, loses_notices};
use crate::plan::{
    Action, ContextChoice, Fault, GcPlan, Inspection, InspectionKind, LargePlan, Moment, Move,
    Operation, OperationKind, Operator, Plan, PlanEvent, Step, Trigger, UploadEnd,
};
use crate::streams::{Purpose, Stream};
use crate::world::nodes_by_preference;

const KEY: u16 = 0;
const LATEST: ContextChoice = ContextChoice::Latest;
const PUT: OperationKind =
    OperationKind::Put { key: KEY, replaces: LATEST, size: 64, ttl_ms: None };
const DELETE: OperationKind = OperationKind::Delete { key: KEY, replaces: LATEST };
const READ: OperationKind = OperationKind::Read { key: KEY, range: None, direct: false };

const LARGE: LargePlan =
    LargePlan { piece_bytes: 40, part_pieces: 1, round_ms: 50, away_ms: 5_000, zones: 0 };

/// The number of requests after which a single-part upload has sealed its part.
const SEALED: u16 = 4;

const fn upload(end: UploadEnd, doubled: bool) -> OperationKind {
    let (resumes, direct) = (false, false);
    OperationKind::Upload { key: KEY, replaces: LATEST, size: 40, end, resumes, doubled, direct }
}

/// A link loses all messages without the failure detector noticing.
const fn lossy(from: u16, to: u16, for_us: u64) -> Fault {
    Fault::Degrade { from, to, loss_ppm: 1_000_000, duplicate_ppm: 0, reorder_ppm: 0, for_us }
}

/// Replaces half of the plans with large values by an episode, and returns whether it did.
pub(super) fn replace_plan(own: &mut Stream, plan: &mut Plan) -> bool {
    let episode = own.below(8);
    let other = (episode > 1).then(|| Stream::at(plan.seed, Purpose::Topology, 60, 0) % 16);
    let is_unused = other.is_some_and(|other| !matches!(other, 0..=7 | 13));
    if is_unused && !(has_placements(plan.seed) && loses_notices(plan.seed)) {
        return false;
    }
    calm(plan);
    (plan.disk.commit_us, plan.large) = (500, Some(LARGE));
    plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 100 });
    plan.events.clear();
    let mut script = Episode { own, plan, at_us: 0, timeout_us: 500_000 };
    match (episode > 0).then(|| script.own.below(5)) {
        _ if is_unused => script.replaces_settled_values(),
        _ if other == Some(0) => script.moves_by_two_layouts(),
        _ if other == Some(1) => script.outlives_outages(),
        _ if other == Some(4) => script.replaces_a_disk_during_an_outage(),
        _ if other == Some(5) => script.cleans_up_and_inspects(),
        _ if other == Some(6) => script.replaces_a_disk_among_many(),
        _ if other == Some(7) => script.replaces_a_disk_that_holds_a_hint(),
        _ if other == Some(13) => script.replaces_disks_beside_lost_nodes(),
        _ if other.is_some() => script.fails_before_the_end(),
        None => script.loses_an_owner_that_has_answered(),
        Some(0 | 1) => script.ends_too_late(),
        Some(2) => script.hands_over_between_two_questions(),
        Some(3) => script.asks_a_rebuilding_owner(),
        Some(_) => script.deletes_what_is_still_being_written(),
    }
    plan.heal_at_us = script.at_us + 1_000_000;
    true
}

struct Episode<'a> {
    own: &'a mut Stream,
    plan: &'a mut Plan,
    at_us: u64,
    /// The timeout of client requests.
    timeout_us: u64,
}

impl Episode<'_> {
    fn after(&mut self, ms: u64, action: Action) {
        self.at_us += 1_000 * ms;
        self.plan.events.push(PlanEvent { at_us: self.at_us, action });
    }

    fn fault(&mut self, ms: u64, fault: Fault) {
        self.after(ms, Action::Fault(fault));
    }

    fn ask(&mut self, ms: u64, node: u16, kind: OperationKind) {
        let (id, timeout_us) = (self.plan.events.len() as u32 + 1, self.timeout_us);
        let (client, quorum, strict, retries) = (0, 2, false, 1);
        let operation = Operation { id, client, node, kind, quorum, strict, timeout_us, retries };
        self.after(ms, Action::Operation(operation));
    }

    /// Resizes the cluster to `NODES`. Returns the key's three owners in random rotation, then its fallbacks, then the other nodes.
    fn cast<const NODES: usize>(&mut self) -> [u16; NODES] {
        self.plan.topology.nodes = NODES as u16;
        let mut nodes = nodes_by_preference(&self.plan.topology).expect("a calm plan has a layout");
        nodes[..3].rotate_left(self.own.below(3) as usize);
        std::array::from_fn(|place| nodes[place])
    }

    /// A node that missed an overwrite asks the other two owners whether its value was replaced. One confirms it, and loses its disk before
    /// the other's answer arrives over a slow link.
    fn loses_an_owner_that_has_answered(&mut self) {
        self.plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 1_500 });
        let [misses, lost, slow] = self.cast();
        for _ in 0..3 {
            self.ask(200, misses, upload(UploadEnd::Finished, false));
            let (both, for_us) = (true, 60_000);
            self.fault(300, Fault::Cut { from: misses, to: lost, both, for_us });
            self.fault(0, Fault::Cut { from: misses, to: slow, both, for_us });
            self.ask(5, lost, PUT);
            self.fault(40, Fault::Clog { from: slow, to: misses, for_us: 200_000 });
            let ms = self.own.between(20, 120);
            self.fault(ms, Fault::Wipe { node: lost, down_us: 600_000 });
            self.ask(1_500, misses, READ);
        }
    }

    /// Values are replaced after their holders have settled them. The plan loses the notices, so only the slow pass finds their fragments.
    fn replaces_settled_values(&mut self) {
        let [first, second, _] = self.cast();
        self.ask(200, first, upload(UploadEnd::Finished, false));
        self.ask(500, second, upload(UploadEnd::Finished, false));
        let last = if self.own.below(2) == 0 { PUT } else { DELETE };
        self.ask(500, first, last);
    }

    /// Nodes join, but their bulk machines learn of it late, so they send back the fragments that the others migrate to them.
    fn moves_by_two_layouts(&mut self) {
        let (initial_members, nodes) = (3, self.own.pick(&[5, 6]));
        (self.plan.topology.nodes, self.plan.spares) = (nodes, nodes - initial_members);
        (self.plan.network.mean_us, self.plan.network.reorder_ppm) = (2_000, 1_000_000);
        self.ask(200, 0, upload(UploadEnd::Finished, false));
        for node in initial_members..nodes {
            self.fault(50, Fault::StaleView { node, for_us: 8_000_000 });
        }
        let step = Step::Move(Move { join: (initial_members..nodes).collect(), ..Move::default() });
        self.after(50, Action::Operator(Operator { node: 0, step, retries: 3 }));
        self.ask(7_500, 1, READ);
    }

    /// A holder fails after uploads have stored their parts. The uploads then finish in turn, some before any fragment is reconstructed.
    fn fails_before_the_end(&mut self) {
        let nodes = self.own.between(3, 6) as u16;
        (self.plan.topology.nodes, self.plan.network.mean_us) = (nodes, 1_000);
        let (node, kind) = (self.own.between(1, u64::from(nodes) - 1) as u16, self.own.below(4));
        if kind == 3 && node < 3 {
            // Only on three nodes does one wipe take a part below its minimum tolerance.
            self.plan.topology.nodes = 3;
        }
        self.at_us = 200_000;
        for turn in 0..8 {
            let after_us = 200_000 + turn * 15_000;
            let end = match kind > 1 && self.own.below(2) == 0 {
                true => UploadEnd::Resumed { after_us, careless: self.own.below(2) == 0 },
                false => UploadEnd::Late(after_us),
            };
            self.ask(1, 0, upload(end, false));
        }
        match kind {
            0 | 1 => self.declare_lost(200, 0, node),
            2 => self.fault(200, Fault::restart(node, 300_000)),
            _ => self.fault(200, Fault::Wipe { node, down_us: 20_000 }),
        }
        self.ask(1_000, 0, READ);
    }

    /// A value is uploaded while only two nodes are up. Later, disks are wiped while another node's replies are delayed. An operator polls
    /// the status throughout.
    fn outlives_outages(&mut self) {
        self.plan.large = Some(LargePlan { round_ms: 200, away_ms: 100, ..LARGE });
        let [first, second, third, fallback] = self.cast();
        self.fault(100, Fault::restart(third, 400_000));
        self.fault(0, Fault::restart(fallback, 400_000));
        self.ask(100, first, upload(UploadEnd::Finished, false));
        self.fault(0, Fault::ReplaceDisks { nodes: Vec::new(), down_us: 0, for_us: 6_000_000 });
        for (asks, lost) in [(first, second), (second, first), (first, second)] {
            let (ms, for_us) = (self.own.between(900, 1_100), self.own.between(300_000, 600_000));
            self.fault(ms, Fault::Clog { from: fallback, to: asks, for_us });
            self.fault(250, Fault::Wipe { node: lost, down_us: 1_000 });
        }
        self.ask(1_000, first, READ);
    }

    /// A node gets a new disk while another is cut off, for longer than a starting node waits for its peers. It may restart meanwhile.
    /// An operator replaces the next disk as soon as all nodes are ready.
    fn replaces_a_disk_during_an_outage(&mut self) {
        self.plan.large = Some(LargePlan { round_ms: 1_000, away_ms: 60_000, ..LARGE });
        let [wiped, next, away] = self.cast();
        // A value that is written while `next` is down is mirrored on the other two.
        if self.own.below(2) == 0 {
            self.fault(100, Fault::restart(next, 400_000));
        }
        self.ask(200, wiped, upload(UploadEnd::Finished, false));
        let for_us = 13_000_000;
        let outage = match self.own.below(3) {
            0 => Fault::Pause { node: away, for_us },
            1 => Fault::Isolate { node: away, inbound: true, outbound: true, for_us },
            _ => Fault::Cut { from: away, to: self.own.pick(&[wiped, next]), both: true, for_us },
        };
        self.fault(1_000, outage);
        self.fault(0, Fault::Wipe { node: wiped, down_us: 1_000 });
        if self.own.below(2) == 0 {
            self.fault(6_000, Fault::restart(wiped, 1_000));
        }
        let (nodes, for_us) = (vec![next], 15_000_000);
        self.fault(10, Fault::ReplaceDisksWhenReady { nodes, down_us: 1_000, for_us });
        self.ask(15_000, away, READ);
    }

    /// On six nodes or more, a value still has its minimum tolerance after one loss. A new disk is too slow or too full to get its
    /// fragments back at once, and an operator replaces the next disk as soon as that seems safe.
    fn replaces_a_disk_among_many(&mut self) {
        let count = self.own.between(6, 7) as u16;
        self.plan.topology.nodes = count;
        self.plan.large = Some(LargePlan { round_ms: 200, zones: self.own.pick(&[0, 3]), ..LARGE });
        self.ask(200, 0, upload(UploadEnd::Finished, false));
        let (node, for_us) = (self.own.below(count.into()) as u16, 1_500_000);
        self.fault(500, Fault::Wipe { node, down_us: 20_000 });
        let delay = match self.own.below(2) {
            0 => Fault::FullDisk { node, for_us },
            _ => Fault::SlowDisk { node, factor: 100, for_us },
        };
        self.fault(21, delay);
        let nodes = vec![(node + 1) % count, (node + 2) % count];
        let (down_us, for_us) = (1_000, 4_000_000);
        let replacement = match self.own.below(2) {
            0 => Fault::ReplaceDisks { nodes, down_us, for_us },
            _ => Fault::ReplaceDisksWhenReady { nodes, down_us, for_us },
        };
        self.fault(10, replacement);
        self.ask(4_000, 0, READ);
    }

    /// A write during an outage has one copy on a fallback, and the other on an owner or a second fallback. The first loses its disk
    /// as the owners return, while the node with the other copy loses its messages to them for a while, or cannot read.
    fn replaces_a_disk_that_holds_a_hint(&mut self) {
        let [first, second, third, wiped, fallback] = self.cast();
        let holder = self.own.pick(&[third, fallback]);
        for node in [first, second, third, fallback].into_iter().filter(|node| *node != holder) {
            self.fault(1, Fault::restart(node, 700_000));
        }
        self.ask(300, holder, PUT);
        self.fault(300, Fault::Wipe { node: wiped, down_us: 150_000 });
        let for_us = self.own.between(500_000, 1_500_000);
        let mut patience_ms = 12_000;
        if self.own.below(2) == 0 {
            // The first restart replays the record. Only the second leaves it out of the cache.
            self.fault(0, Fault::restart(holder, 1_000));
            self.fault(50, Fault::restart(holder, 1_000));
            self.fault(1, Fault::Unreadable { node: holder, for_us: 20_000_000 });
            patience_ms += 20_000;
        } else {
            for node in [first, second, third].into_iter().filter(|node| *node != holder) {
                self.fault(0, lossy(holder, node, for_us));
            }
        }
        let (nodes, down_us, for_us) = (vec![holder], 1_000, patience_ms * 1_000);
        self.fault(10, Fault::ReplaceDisksWhenReady { nodes, down_us, for_us });
        self.ask(patience_ms, first, READ);
    }

    /// Disks are replaced while lost nodes are still in the layout. A write is on one owner, and in hints for the lost ones.
    fn replaces_disks_beside_lost_nodes(&mut self) {
        // A node is ready only if most partitions keep a quorum.
        self.plan.topology.partitions = 8;
        let [owner, second, lost, fallback, last] = self.cast();
        self.declare_lost(500, owner, lost);
        if self.own.below(3) == 0 {
            // One owner remains, and the fallbacks lose their hints.
            self.declare_lost(1_500, owner, second);
            self.ask(1_500, owner, PUT);
            self.fault(300, Fault::Wipe { node: fallback, down_us: 1_000 });
            self.fault(3_000, Fault::Wipe { node: last, down_us: 1_000 });
        } else {
            // The second owner misses the write and may get no hint. The first loses its copy, and the first handover of the hint is lost.
            let holder = self.own.pick(&[fallback, last]);
            let other = if holder == last { fallback } else { last };
            self.fault(1_500, lossy(owner, second, 300_000));
            self.fault(0, lossy(owner, other, 300_000));
            self.ask(1, owner, PUT);
            self.fault(200, Fault::Wipe { node: owner, down_us: 150_000 });
            // That handover begins in the epoch that lists the new store.
            for target in [owner, second] {
                let action = Box::new(Action::Fault(lossy(holder, target, 20_000)));
                let (moment, at) = (Moment::Accepted, Some(holder));
                let trigger = Trigger { moment, at, delay_us: 50, aimed: false, action };
                self.after(0, Action::Ambush(trigger));
            }
        }
        self.ask(10_000, owner, READ);
    }

    fn declare_lost(&mut self, ms: u64, node: u16, lost: u16) {
        let step = Step::Lose { lost, anew: false, back_us: None };
        self.after(ms, Action::Operator(Operator { node, step, retries: 12 }));
    }

    fn inspect(&mut self, ms: u64, node: u16, key: u16, kind: InspectionKind) {
        self.after(ms, Action::Inspect(Inspection { node, key, kind }));
    }

    /// A node aborts the old ones of several abandoned uploads, and a client discards the parts of another. Then a node goes down, and an
    /// operator lists and repairs the values at risk.
    fn cleans_up_and_inspects(&mut self) {
        let nodes = self.own.between(3, 6) as u16;
        (self.plan.topology.nodes, self.plan.topology.keys) = (nodes, 3);
        self.plan.large = Some(LargePlan { round_ms: 200, ..LARGE });
        for pause_ms in [200, 1_000] {
            self.at_us += pause_ms * 1_000;
            for key in 0..3 {
                let end = self.own.pick(&[UploadEnd::Finished, UploadEnd::Broken(SEALED)]);
                let (replaces, size) = (LATEST, 40);
                let (resumes, doubled, direct) = (false, false, false);
                let kind =
                    OperationKind::Upload { key, replaces, size, end, resumes, doubled, direct };
                self.ask(10, key, kind);
            }
        }
        let node = self.own.below(nodes.into()) as u16;
        self.inspect(200, node, KEY, InspectionKind::AbortOldUploads { age_ms: 700 });
        self.inspect(1_500, node, KEY, InspectionKind::ListUploads);
        self.inspect(50, node, KEY, InspectionKind::DiscardParts);
        self.fault(100, Fault::restart((node + 1) % nodes, 1_500_000));
        self.at_us += 800_000;
        (0..nodes).for_each(|node| self.inspect(10, node, KEY, InspectionKind::ListAtRisk));
        (0..3).for_each(|key| self.inspect(10, node, key, InspectionKind::RepairValues));
        self.ask(1_000, node, READ);
    }

    /// A finish request has verified its parts, and waits for an unrelated node. Meanwhile the upload is aborted, or finished elsewhere and
    /// replaced, and its fragments are removed.
    fn ends_too_late(&mut self) {
        let [waits, other, .., outsider] = self.cast::<7>();
        self.timeout_us = 4_000_000;
        let for_us = self.own.between(300_000, 1_500_000);
        self.fault(300, Fault::Clog { from: outsider, to: waits, for_us });
        if self.own.below(2) == 0 {
            self.ask(1, waits, upload(UploadEnd::Contested, false));
        } else {
            // The record must still cover the first finish when the second arrives.
            self.plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 1_500 });
            self.ask(1, waits, upload(UploadEnd::Finished, true));
            self.ask(100, other, PUT);
        }
        self.ask(1_600, other, READ);
    }

    /// Only two fallbacks have an upload's record. A third holds fragments and asks the owners about the upload. The first two deliver
    /// their hints before its request reaches them.
    fn hands_over_between_two_questions(&mut self) {
        let [owners @ .., first, second, asks] = self.cast::<6>();
        self.timeout_us = 4_000_000;
        for from in [first, second] {
            for to in owners {
                self.fault(0, Fault::Cut { from, to, both: true, for_us: 600_000 });
            }
        }
        // The third fallback misses the upload's record. The clog delays the upload until the loss ends, so the fragments do reach it.
        self.fault(300, lossy(first, asks, 10_000));
        self.fault(0, Fault::Clog { from: second, to: first, for_us: 10_000 });
        self.ask(0, first, upload(UploadEnd::Broken(SEALED), false));
        self.fault(100, Fault::Clog { from: asks, to: first, for_us: 1_500_000 });
        self.fault(0, Fault::Clog { from: asks, to: second, for_us: 1_500_000 });
        self.ask(2_000, asks, READ);
    }

    /// An upload is aborted and its record removed before the holders ask about it. By then a wiped owner is stuck in its rebuild.
    fn asks_a_rebuilding_owner(&mut self) {
        self.plan.large = Some(LargePlan { round_ms: 1_000, ..LARGE });
        let [asks, lost, cut] = self.cast();
        self.ask(200, asks, upload(UploadEnd::Aborted(SEALED), false));
        let ms = self.own.between(200, 800);
        self.fault(ms, Fault::Cut { from: lost, to: cut, both: true, for_us: 2_000_000 });
        self.fault(0, Fault::Wipe { node: lost, down_us: 50_000 });
        self.ask(2_000, asks, READ);
    }

    /// One owner misses the finish of an upload, so a hint is sent after the timeout. The value was deleted long before.
    fn deletes_what_is_still_being_written(&mut self) {
        let [from, to, other, _fallback] = self.cast();
        self.timeout_us = 1_000_000;
        for _ in 0..4 {
            self.ask(200, from, upload(UploadEnd::Finished, false));
            let ms = self.own.between(4, 14);
            self.fault(ms, lossy(from, to, 10_000));
            self.ask(600, other, DELETE);
            self.ask(1_200, other, READ);
        }
    }
}
