//! Episodes with few operations and long pauses.
//!
//! A busy workload overwrites a record before a checkpoint covers it, so it is seldom corrupted. It also never leaves a tombstone alone
//! until tombstone GC, and keeps the fault budget from allowing a second loss. About half of these episodes are random, and the others
//! are scripted.

use kvorum_protocol::limits::REMEMBERED_EVENTS;

use crate::expand::episodes::calm;
use crate::plan::{
    Action, ContextChoice, Fault, GcPlan, IndexDamage, Moment, Move, Operation, OperationKind,
    Operator, Plan, PlanEvent, Rule, Step, Trigger,
};
use crate::streams::Stream;
use crate::world::nodes_by_preference;

/// A pause after which a checkpoint covers the earlier writes, so that they can be corrupted.
const CHECKPOINT_MS: u64 = 900;

/// The number of steps of a random episode.
const STEPS: u32 = 20;

/// Replaces a plan by a random episode.
pub(super) fn replace_plan(own: Stream, plan: &mut Plan) {
    let mut script = Episode::begin(own, plan);
    match script.own.below(15) {
        0 => script.votes_with_a_corrupt_record(),
        1 => script.votes_without_a_listed_store(),
        2 => script.loses_half_of_the_owners(),
        3 => script.retries_after_tombstone_gc(),
        4 => script.corrupts_a_streamed_copy(),
        5 => script.compares_unknown_fingerprints(),
        6 => script.corrupts_the_last_tombstone(),
        7 => script.leaves_with_a_hint(),
        8 => script.lists_with_a_stale_owner(),
        13 => script.folds_retried_increments(),
        14 => script.times_out_on_a_slow_read(),
        _ => script.takes_random_steps(),
    }
    script.end();
}

/// Replaces a plan by an episode in which each owner in turn misses a put, and then coordinates gets of that key.
pub(super) fn read_metadata_on_stale_owners(own: Stream, plan: &mut Plan) {
    let mut script = Episode::begin(own, plan);
    let members = script.members;
    for (place, stale) in members.into_iter().enumerate() {
        let writer = members[(place + 1) % members.len()];
        script.after(100, put(writer, 0));
        // Meanwhile the record is indexed, and leaves the store's memory.
        script.after(CHECKPOINT_MS, isolate(stale, 50));
        script.after(10, put(writer, 0));
        script.at_us += 35_000;
        for _ in 0..4 {
            script.after(5, get(stale, 0));
        }
    }
    script.end();
}

struct Episode<'a> {
    own: Stream,
    plan: &'a mut Plan,
    /// The first three nodes, randomly rotated.
    members: [u16; 3],
    at_us: u64,
    next_id: u32,
}

/// The spare of an episode with three members.
const SPARE: u16 = 3;

fn operation(node: u16, kind: OperationKind) -> Operation {
    let (id, client, quorum, strict, timeout_us, retries) = (0, 0, 2, true, 300_000, 0);
    Operation { id, client, node, kind, quorum, strict, timeout_us, retries }
}

const fn put_kind(key: u16) -> OperationKind {
    OperationKind::Put { key, replaces: ContextChoice::Latest, size: 64, ttl_ms: None }
}

fn put(node: u16, key: u16) -> Action {
    Action::Operation(operation(node, put_kind(key)))
}

fn put_all(node: u16, keys: std::ops::Range<u16>, size: u32) -> Action {
    Action::Operation(operation(node, OperationKind::BatchPut { keys: keys.collect(), size }))
}

fn delete(node: u16, key: u16) -> Action {
    let replaces = ContextChoice::Latest;
    Action::Operation(operation(node, OperationKind::Delete { key, replaces }))
}

fn get(node: u16, key: u16) -> Action {
    Action::Operation(operation(node, OperationKind::Get { key }))
}

fn order(node: u16, step: Step) -> Action {
    Action::Operator(Operator { node, step, retries: 12 })
}

fn change(node: u16, join: &[u16], leave: &[u16]) -> Action {
    order(node, Step::Move(Move { join: join.into(), leave: leave.into(), ..Move::default() }))
}

fn lose(node: u16, lost: u16) -> Action {
    order(node, Step::Lose { lost, anew: false, back_us: None })
}

fn restart(node: u16) -> Action {
    Action::Fault(Fault::restart(node, 1_000))
}

const fn wipe(node: u16) -> Action {
    Action::Fault(Fault::Wipe { node, down_us: 1_000 })
}

const fn cut(from: u16, to: u16, for_ms: u64) -> Action {
    Action::Fault(Fault::Cut { from, to, both: true, for_us: for_ms * 1_000 })
}

const fn isolate(node: u16, for_ms: u64) -> Action {
    Action::Fault(Fault::Isolate { node, inbound: true, outbound: true, for_us: for_ms * 1_000 })
}

impl Episode<'_> {
    /// An episode has three members and one spare, unless its script changes that.
    fn begin(mut own: Stream, plan: &mut Plan) -> Episode<'_> {
        calm(plan);
        (plan.topology.nodes, plan.spares, plan.disk.commit_us) = (4, 1, 2_000);
        (plan.events, plan.watcher) = (Vec::new(), None);
        let mut members = [0, 1, 2];
        members.rotate_left(own.below(3) as usize);
        Episode { own, plan, members, at_us: 0, next_id: 1 }
    }

    fn end(self) {
        self.plan.heal_at_us = self.at_us + 1_000_000;
    }

    /// `ms` with up to 10% jitter, in microseconds.
    fn about(&mut self, ms: u64) -> u64 {
        self.own.between(900 * ms, 1_100 * ms)
    }

    /// Adds an event about `ms` after the last one.
    fn after(&mut self, ms: u64, mut action: Action) {
        if let Action::Operation(operation) = action.bare_mut() {
            operation.id = self.next_id;
            self.next_id += operation.keys().len().max(1) as u32;
        }
        self.at_us += self.about(ms);
        self.plan.events.push(PlanEvent { at_us: self.at_us, action });
    }

    /// Adds a trigger that fires `action` about `ms` after the next `moment`, at the node `at` or at any.
    fn when(&mut self, (moment, at): (Moment, Option<u16>), ms: u64, action: Action) {
        let (delay_us, action) = (self.about(ms), Box::new(action));
        self.after(0, Action::Ambush(Trigger { moment, at, delay_us, aimed: false, action }));
    }

    fn rot(&mut self, node: u16, key: u16) -> Action {
        Action::Fault(Fault::Rot { node, key, bit: self.own.below(1 << 20) as u32 })
    }

    /// An owner misses the deletes of keys that represent a common prefix, and clients list the keys in every manner.
    fn lists_with_a_stale_owner(&mut self) {
        let [first, second, stale] = self.members;
        // The keys 1 and 10 to 19 share a prefix.
        (self.plan.topology.keys, self.plan.topology.partitions) = (22, self.own.pick(&[1, 4]));
        self.after(100, put_all(first, 0..22, 16));
        for key in [1, 10, 11] {
            self.after(200, isolate(stale, 50));
            self.after(10, delete(second, key));
            self.at_us += 50_000;
            for _ in 0..2 {
                let list = OperationKind::List {
                    limit: self.own.pick(&[2, 3, 30]),
                    after: self.own.pick(&[None, None, Some(0)]),
                    partial: false,
                    rolls_up: self.own.below(4) > 0,
                    quorum: self.own.below(4) > 0,
                };
                let node = self.own.pick(&self.members);
                self.after(5, Action::Operation(operation(node, list)));
            }
        }
    }

    /// Operations, lost data, manual repairs and layout changes in any order, under any merge rule.
    fn takes_random_steps(&mut self) {
        use Rule::{Consensus, LossyLww, Map, Register, Siblings};
        let rules = [Consensus, Consensus, Consensus, Siblings, Siblings, LossyLww, Map, Register];
        let members = self.own.pick(&[3, 3, 5]);
        let gc = GcPlan { every_ms: 50, rest_ms: self.own.pick(&[100, 700]) };
        self.plan.rule = self.own.pick(&rules);
        self.plan.gc = (self.own.below(2) == 0).then_some(gc);
        self.plan.stream_after_records = self.own.below(2);
        (self.plan.topology.nodes, self.plan.spares) = (members + 2, 2);
        (self.plan.topology.keys, self.plan.topology.partitions) = self.own.pick(&[(1, 1), (3, 4)]);
        for _ in 0..STEPS {
            let pause_ms = self.own.pick(&[1, 20, 200, CHECKPOINT_MS]);
            let node = self.own.below(self.plan.topology.nodes.into()) as u16;
            let member = self.own.below(members.into()) as u16;
            let key = self.own.below(self.plan.topology.keys.into()) as u16;
            let action = match self.own.below(20) {
                0..6 => put(node, key),
                6..8 => delete(node, key),
                8..10 => get(node, key),
                10..13 => {
                    let rot = self.rot(member, key);
                    self.after(CHECKPOINT_MS, rot);
                    // The restart drops the intact copy in memory.
                    restart(member)
                }
                13 => restart(node),
                14 => wipe(node),
                15 => lose(node, member),
                16 => change(node, &[members + key % 2], &[member][..self.own.below(2) as usize]),
                17 => super::repair(&mut self.own, self.plan),
                _ => isolate(node, self.own.pick(&[100, 1_500])),
            };
            self.after(pause_ms, action);
        }
    }

    /// An owner's record is corrupted. After a power cut, the next write prepares a new ballot before any repair has begun.
    fn votes_with_a_corrupt_record(&mut self) {
        let [corrupt, other, _] = self.members;
        self.plan.rule = Rule::Consensus;
        self.after(10, put(other, 0));
        let rot = self.rot(corrupt, 0);
        self.after(CHECKPOINT_MS, rot);
        let index = IndexDamage::Whole;
        self.after(1, Action::Fault(Fault::PowerCut { down_us: 1_000, within_io: false, index }));
        self.after(50, put(other, 0));
        self.after(200, get(corrupt, 0));
    }

    /// The deadline of a write passes while its coordinator, which holds the ballot, reads the record from a slow disk.
    fn times_out_on_a_slow_read(&mut self) {
        const KEYS: u16 = 13;
        // With buffers this small, the other keys push a record out of memory.
        (self.plan.rule, self.plan.buggify, self.plan.topology.keys) = (Rule::Consensus, 2, KEYS);
        for node in self.members {
            self.after(10, put(node, 0));
            self.after(50, put_all(node, 1..KEYS, 300));
            let slow = Fault::SlowDisk { node, factor: 1_000, for_us: 100_000 };
            self.after(CHECKPOINT_MS, Action::Fault(slow));
            let brief = Operation { timeout_us: 20_000, ..operation(node, put_kind(0)) };
            self.after(5, Action::Operation(brief));
            self.after(2_000, get(node, 0));
        }
    }

    /// A member is rebuilt before the first change, whose epoch therefore lists no store for it. Clients write until the next epoch does.
    fn votes_without_a_listed_store(&mut self) {
        let [wiped, proposer, writer] = self.members;
        self.plan.rule = Rule::Consensus;
        self.after(10, put(writer, 0));
        self.after(100, wipe(wiped));
        // The restart gives the proposer the current store ids.
        self.after(500, restart(proposer));
        for (ms, node) in [(0, writer), (1, wiped), (2, proposer), (4, writer)] {
            self.when((Moment::Copying, Some(wiped)), ms, put(node, 0));
        }
        self.when((Moment::Copying, Some(wiped)), 1, get(writer, 0));
        self.after(200, change(proposer, &[SPARE], &[]));
        self.after(1_000, get(wiped, 0));
    }

    /// Half or more of a key's owners are lost one after the other, and then removed from the layout.
    fn loses_half_of_the_owners(&mut self) {
        self.plan.rule = Rule::Consensus;
        let replicas = self.own.pick(&[2, 3, 3, 4]);
        (self.plan.topology.nodes, self.plan.topology.replicas) = (5, replicas);
        let mut owners = nodes_by_preference(&self.plan.topology).expect("the topology is valid");
        owners[..replicas.into()].rotate_left(self.own.below(replicas.into()) as usize);
        let (survivor, spare) = (owners[usize::from(replicas) - 1], 5);
        self.plan.topology.nodes += 1;
        for lost in owners.into_iter().take(replicas.div_ceil(2).into()) {
            self.after(300, put(survivor, 0));
            self.after(100, lose(survivor, lost));
        }
        self.after(300, put(survivor, 0));
        self.after(100, change(survivor, &[spare], &[]));
        self.after(1_500, put(spare, 0));
        self.after(100, get(survivor, 0));
    }

    /// A put waits at a paused gateway node, while its retry succeeds elsewhere. The key is deleted and collected before the put continues.
    fn retries_after_tombstone_gc(&mut self) {
        let [writer, reader, _] = self.members;
        self.plan.rule = Rule::Consensus;
        self.plan.gc = Some(GcPlan { every_ms: 50, rest_ms: 100 });
        self.plan.patience_us = 20_000;
        self.after(10, Action::Fault(Fault::Pause { node: SPARE, for_us: 2_000_000 }));
        self.after(
            10,
            Action::Operation(Operation { retries: 1, ..operation(SPARE, put_kind(0)) }),
        );
        self.after(100, delete(writer, 0));
        if self.own.below(2) == 0 {
            // The operation times of the removed tombstone must survive this too.
            let forget = if self.own.below(2) == 0 { wipe(writer) } else { restart(writer) };
            self.after(1_200, forget);
        }
        self.after(2_500, get(reader, 0));
    }

    /// Each owner in turn is cut off while it applies an update, which the client retries elsewhere. After the attempts have met, each
    /// owner applies so many updates that it folds its attempt into its sum.
    fn folds_retried_increments(&mut self) {
        self.plan.rule = Rule::Map;
        let read_all =
            |node| Operation { quorum: 3, ..operation(node, OperationKind::Get { key: 0 }) };
        for node in self.members {
            self.after(300, isolate(node, 100));
            let retried =
                Operation { timeout_us: 20_000, retries: 2, ..operation(node, put_kind(0)) };
            self.after(0, Action::Operation(retried));
        }
        for node in self.members {
            self.after(300, Action::Operation(read_all(node)));
            self.at_us += 100_000;
            for _ in 0..=REMEMBERED_EVENTS {
                self.after(10, put(node, 0));
            }
        }
        self.after(100, Action::Operation(read_all(SPARE)));
    }

    /// A new owner streams a log of small records. Its copies of some keys are corrupted while the switch waits for a member.
    fn corrupts_a_streamed_copy(&mut self) {
        const KEYS: u16 = 24;
        let [writer, leaver, slow] = self.members;
        (self.plan.topology.keys, self.plan.topology.partitions) = (KEYS, 16);
        self.plan.stream_after_records = 1;
        for first in (0..KEYS).step_by(6) {
            self.after(50, put_all(writer, first..first + 6, 300));
        }
        let copied = (Moment::Copied, Some(SPARE));
        self.when(copied, 0, isolate(slow, 2 * CHECKPOINT_MS));
        for _ in 0..4 {
            let key = self.own.below(KEYS.into()) as u16;
            let rot = self.rot(SPARE, key);
            self.when(copied, CHECKPOINT_MS, rot);
        }
        self.after(CHECKPOINT_MS, change(writer, &[SPARE], &[leaver]));
        self.after(4_000, get(SPARE, 0));
    }

    /// A source has written over corrupt records, and cannot repair them. A rebuild that was interrupted has older records of these keys.
    /// Neither node can compute a fingerprint of their partitions.
    fn compares_unknown_fingerprints(&mut self) {
        const KEYS: u16 = 4;
        let [wiped, source, behind] = self.members;
        (self.plan.topology.nodes, self.plan.spares) = (3, 0);
        (self.plan.topology.keys, self.plan.topology.partitions) = (KEYS, 16);
        self.plan.stream_after_records = 1;
        self.after(10, put_all(source, 0..KEYS, 64));
        self.at_us += CHECKPOINT_MS * 1_000;
        for key in 0..KEYS {
            let rot = self.rot(source, key);
            self.after(0, rot);
        }
        self.after(1, cut(source, behind, 5_000));
        self.after(1, restart(source));
        self.after(50, put_all(source, 0..KEYS, 64));
        self.after(CHECKPOINT_MS, cut(wiped, source, 1_500));
        self.after(10, wipe(wiped));
        self.after(CHECKPOINT_MS, restart(wiped));
        self.after(2_000, get(wiped, 0));
    }

    /// A fallback leaves the layout while it cannot reach the owner for which it holds a hint.
    fn leaves_with_a_hint(&mut self) {
        self.plan.spares = 0;
        let nodes = nodes_by_preference(&self.plan.topology).expect("the topology is valid");
        let (writer, away) = (nodes[0].min(nodes[1]), nodes[0].max(nodes[1]));
        let fallback = nodes[3];
        self.after(10, cut(fallback, away, 3_000));
        self.after(0, cut(writer, away, 500));
        let sloppy = Operation { quorum: 3, strict: false, ..operation(writer, put_kind(0)) };
        self.after(100, Action::Operation(sloppy));
        self.after(600, change(writer, &[], &[fallback]));
        self.after(3_000, get(away, 0));
    }

    /// An owner crashes before it removes a tombstone that the others do remove, and its copy is corrupted.
    fn corrupts_the_last_tombstone(&mut self) {
        let [last, writer, _] = self.members;
        self.plan.rule = self.own.pick(&[Rule::Siblings, Rule::LossyLww, Rule::Consensus]);
        self.plan.gc = Some(GcPlan { every_ms: 50, rest_ms: CHECKPOINT_MS });
        self.after(10, put(writer, 0));
        self.after(100, delete(writer, 0));
        let rot = self.rot(last, 0);
        self.when((Moment::Collecting, None), 0, Action::Fault(Fault::restart(last, 100_000)));
        self.when((Moment::Collecting, None), 50, rot);
        let read_all = Operation { quorum: 3, ..operation(last, OperationKind::Get { key: 0 }) };
        self.after(2_500, Action::Operation(read_all));
        match self.own.below(3) {
            0 => self.after(100, change(writer, &[SPARE], &[writer])),
            1 => self.after(100, change(writer, &[SPARE], &[last])),
            _ => self.after(100, get(writer, 0)),
        }
    }
}
