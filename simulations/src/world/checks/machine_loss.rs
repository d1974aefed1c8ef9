//! Checks that acknowledged writes would survive the loss of a machine.
//!
//! The fault budget skips or excuses a wipe that destroys the last copy, so wiping a machine proves nothing by itself. Instead, the copies'
//! machines are counted at each acknowledgement and after each hinted handoff. Copies that a fault has destroyed still count.

use std::collections::BTreeSet;

use crate::checkers::p1_acknowledged_writes;
use crate::oracle::WriteId;
use crate::world::World;

impl World {
    pub(crate) fn machine_of(&self, node: u16) -> Option<u8> {
        *self.plan.machines.get(usize::from(node))?
    }

    fn count_machines(&self, nodes: impl Iterator<Item = u16>) -> usize {
        nodes.map(|node| self.machine_of(node).ok_or(node)).collect::<BTreeSet<_>>().len()
    }

    /// Checks a key after a node has removed its hint, if nodes share machines or an owner is lost.
    ///
    /// A former fallback has to hand its hints over. If a new owner is lost meanwhile, that owner's copy counts as destroyed by a fault.
    pub(crate) fn check_handoff(&mut self, number: u16, key: u16) {
        let epoch = self.epoch_of(number);
        let (owners, fallbacks) = self.preference_list(&epoch.layout, key);
        let has_lost_owner = owners.iter().any(|owner| self.is_gone(epoch, *owner));
        if self.plan.machines.is_empty() && !has_lost_owner {
            return;
        }
        if !has_lost_owner || fallbacks.contains(&number) {
            self.holders.end_hint(number, key);
        }
        self.check_copies(number, key);
    }

    /// Checks all acknowledged writes to a key, if nodes share machines.
    pub(crate) fn check_machines(&mut self, number: u16, key: u16) {
        if !self.plan.machines.is_empty() {
            self.check_copies(number, key);
        }
    }

    /// Checks that each acknowledged write to a key is on W machines. A node that names no machine has its own.
    fn check_copies(&mut self, number: u16, key: u16) {
        let layouts = self
            .epochs
            .chosen
            .values()
            .flat_map(|it| std::iter::once(&it.layout).chain(it.target()));
        let machines = layouts
            .map(|it| self.count_machines(it.members().iter().map(|it| self.number_of(it.id))));
        // For each machine that a layout lacks, one more owner shares a machine.
        let shared =
            usize::from(self.plan.topology.replicas).saturating_sub(machines.min().unwrap_or(0));
        let (oracle, nodes) = (&self.oracle[usize::from(key)], 0..self.plan.topology.nodes);
        let kept: Vec<_> =
            nodes.clone().map(|node| self.holders.without_faults(node, key)).collect();
        let writes = oracle.acknowledged().iter().map(|write| write as WriteId);
        let checked = writes
            .filter(|write| !oracle.write_is_in(*write, oracle.collected()))
            .try_for_each(|write| {
                let holders = nodes
                    .clone()
                    .filter(|node| oracle.write_is_in(write, &kept[usize::from(*node)]));
                let quorum = self.history.row(write).map_or(0, |row| usize::from(row.quorum));
                p1_acknowledged_writes::check_machines(
                    write,
                    self.count_machines(holders),
                    quorum.saturating_sub(shared),
                )
            });
        self.report(checked, Some(number), Some(key));
    }
}
