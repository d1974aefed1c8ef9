//! Operators who repair a key or its partition, with the same requests as `kv repair`, and the check of the result (P30).

use std::collections::BTreeMap;

use kvorum_node::engine::{ClientId, Input};
use kvorum_protocol::OperationId;
use kvorum_protocol::message::{Repair, RepairTarget, Request, RequestOptions, Response};
use kvorum_ring::KeyHash;

use crate::bits::Bits;
use crate::checkers::p30_repair;
use crate::holders::Shelf;
use crate::plan::ManualRepair;
use crate::reached::Rare;
use crate::world::{Event, World};

/// The client id of these operators. No client of the plan uses it.
pub(crate) const REPAIRERS: ClientId = ClientId(1 << 18);

/// The deadline of one step, in milliseconds.
const DEADLINE_MS: u32 = 2_000;

/// The pause between the answer to one step and the request for the next.
const PAUSE_NS: u64 = 300_000;

/// A repair that has begun.
#[derive(Debug)]
pub(crate) struct RepairTask {
    order: ManualRepair,
    node: u16,
    /// For each key that it covers, the versions that any owner held at the start.
    known: BTreeMap<u16, Bits>,
    /// The versions that each owner had applied at the start, by key and owner.
    applied: BTreeMap<(u16, u16), Bits>,
    /// The result of [`World::owner_states`] at the start.
    owners: Option<Vec<(u32, u64)>>,
    /// Whether a step has reported an owner or a key that it could not repair.
    has_failures: bool,
}

impl World {
    pub(crate) fn begin_repair(&mut self, order: ManualRepair) {
        let owners = self.owners[usize::from(order.key)].clone();
        let Some(node) = owners.get(usize::from(order.owner) % owners.len().max(1)) else { return };
        let is_covered = |key: &u16| match order.whole_partition {
            true => self.partition_of(*key) == self.partition_of(order.key),
            false => *key == order.key,
        };
        let held = |key: u16| {
            let mut held = Bits::new();
            for owner in &owners {
                held.union_with(&self.holders.now_on(*owner, key, Shelf::Owned));
            }
            (key, held)
        };
        let known: BTreeMap<u16, Bits> =
            (0..self.plan.topology.keys).filter(is_covered).map(held).collect();
        let replicas = known.keys().flat_map(|key| owners.iter().map(|owner| (*key, *owner)));
        // A crash may have dropped all that an owner had applied.
        let applied = |(key, owner)| match self.has_record(owner, key) {
            true => ((key, owner), self.applied_at(owner, key)),
            false => ((key, owner), Bits::new()),
        };
        let applied = replicas.map(applied).collect();
        let owners = self.owner_states(order.key);
        self.repairs.push(RepairTask {
            order,
            node: *node,
            known,
            applied,
            owners,
            has_failures: false,
        });
        self.log(Some(*node), Some(order.key), || format!("operator: {order:?}"));
        self.ask_for_repair(self.repairs.len() - 1, KeyHash(0));
    }

    /// The run and the epoch of each owner of a key. `None` if one may lack records that it has synced, or a layout change is running.
    fn owner_states(&self, key: u16) -> Option<Vec<(u32, u64)>> {
        let has_damage = self.has_rotted || self.reached.count(Rare::RecordDamaged) > 0;
        let state = |owner: &u16| {
            let (node, epoch) = (&self.nodes[usize::from(*owner)], self.epoch_of(*owner));
            let is_current = epoch.is_resting() && epoch.number == self.view.epoch.number;
            let is_whole = node.is_up() && !self.is_rebuilding(*owner) && !has_damage;
            (is_current && is_whole).then_some((node.run, epoch.number))
        };
        self.owners[usize::from(key)].iter().map(state).collect()
    }

    /// Requests the step that begins at `from`. The operator gives up if the node is down.
    pub(crate) fn ask_for_repair(&mut self, task: usize, from: KeyHash) {
        let RepairTask { order, node, .. } = self.repairs[task];
        if self.healed || !self.nodes[usize::from(node)].is_awake() {
            return;
        }
        let (class, partition) = self.partition_of(order.key);
        let (bucket, key) = (self.bucket.clone(), self.keys[usize::from(order.key)].clone());
        let target = match order.whole_partition {
            true => RepairTarget::Partition { class, partition, from },
            false => RepairTarget::Key { bucket, key },
        };
        let options =
            RequestOptions { deadline_ms: DEADLINE_MS, ..RequestOptions::new(OperationId(0)) };
        let request = Request::Repair(Repair { target, options });
        self.feed(node, Input::Client { client: REPAIRERS, request_id: task as u64, request });
    }

    /// A node answers a step. The operator gives up after an error.
    pub(crate) fn answer_repair(&mut self, request_id: u64, response: &Response) {
        let task = request_id as usize;
        self.log(None, None, || format!("repair {task}: {response:?}"));
        let Response::Repair(done) = response else { return };
        let has_failures = done.left > 0 || done.owners.iter().any(|owner| owner.cause.is_some());
        self.repairs[task].has_failures |= has_failures;
        if self.repairs[task].order.whole_partition && done.differing > 0 {
            self.reached.mark(Rare::PartitionRepaired);
        }
        match done.next {
            Some(from) => self.after(PAUSE_NS, Event::RepairStep { task, from }),
            None => self.check_repaired(task),
        }
    }

    fn check_repaired(&mut self, task: usize) {
        let RepairTask { order, ref known, ref owners, has_failures, .. } = self.repairs[task];
        if has_failures || owners.is_none() || *owners != self.owner_states(order.key) {
            return;
        }
        for (key, known) in known.clone() {
            if self.oracle[usize::from(key)].has_expiries() {
                continue;
            }
            for owner in self.owners[usize::from(key)].clone() {
                let after = self.applied_at(owner, key);
                let before = &self.repairs[task].applied[&(key, owner)];
                let checked =
                    p30_repair::check(&self.oracle[usize::from(key)], &known, (before, &after));
                self.report(checked, Some(owner), Some(key));
            }
        }
    }

    /// Whether an owner's store has a record of a key, synced or not.
    fn has_record(&self, owner: u16, key: u16) -> bool {
        let node = &self.nodes[usize::from(owner)];
        let record = self.record_of(self.keys[usize::from(key)].clone());
        let is_in_memory = node.process.as_ref().is_some_and(|process| {
            process.shard.place_of(&record).is_some()
                || process.pending.iter().any(|one| (one.key, one.shelf) == (key, Shelf::Owned))
        });
        is_in_memory || node.index.entry(&record.to_index_bytes()).is_some()
    }

    /// The versions that an owner has ever applied. The comparison of a partition does not wait for their sync.
    fn applied_at(&self, owner: u16, key: u16) -> Bits {
        let mut applied = self.holders.given(owner, key);
        let pending = self.nodes[usize::from(owner)].process.iter().flat_map(|it| &it.pending);
        let pending = pending.filter(|one| (one.key, one.shelf) == (key, Shelf::Owned));
        pending.filter_map(|one| one.covered.as_ref()).for_each(|it| applied.union_with(it));
        applied
    }
}
