//! Asks the nodes for their readiness, and checks it after the loss of a disk.
//!
//! The decision is the production code's. The simulator has no certificates, hung disks, graceful shutdown or configuration check, so those
//! inputs are always favourable.

use kvorum_node::engine::planted::Planted;
use kvorum_node::readiness::{self, NodeCondition, OwnerState, Quorums};
use kvorum_ring::ClassId;

use crate::checkers::p17_fragment_gc::Need;
use crate::checkers::p29_readiness;
use crate::fragments::Count;
use crate::plan::Rule;
use crate::world::World;

impl World {
    /// Whether a node would answer `/readyz` with 200.
    pub(crate) fn is_ready(&mut self, number: u16) -> bool {
        let (view, peers) = (self.view_of(number), self.peers_of(number));
        let node = &self.nodes[usize::from(number)];
        let Some(process) = node.process.as_ref().filter(|_| node.is_awake()) else { return false };
        let state = |owner| match owner == node.id || peers.contains(&owner) {
            true if self.is_rebuilding(self.number_of(owner)) => OwnerState::Rebuilding,
            true => OwnerState::Up,
            false => OwnerState::Down,
        };
        let bulk = process.bulk.as_ref();
        let condition = NodeCondition {
            is_stopping: false,
            has_valid_certificate: true,
            is_serving: true,
            is_stalled_behind: false,
            has_hung_disk: false,
            has_lost_catalog: process.engine.has_lost_catalog(),
            is_rebuilding: readiness::is_rebuilding(&process.shard.stats()),
            quorums: Quorums::count(&view, state),
            has_fragments: bulk.is_none_or(|bulk| bulk.machine.has_its_fragments()),
            has_passed_startup: bulk.is_none_or(|bulk| bulk.machine.is_ready()),
            awaits_vote: process.engine.awaits_vote(),
        };
        condition.decide(self.plan.planted.as_deref().and_then(Planted::named)).is_ok()
    }

    /// Checks a node whose startup check has just passed with a new disk, or that has just become ready after a wipe.
    pub(crate) fn check_readiness(&mut self, number: u16) {
        if self.is_written_off(number) {
            return;
        }
        let process = self.nodes[usize::from(number)].process.as_ref();
        // The startup check is tested by itself, because a slow rebuild of the records would hide its errors.
        if let Some(bulk) = process.and_then(|process| process.bulk.as_ref())
            && !bulk.machine.has_new_disk()
            && self.fragments.has_new_disk(number)
        {
            let syncs = p29_readiness::after_last_check(&bulk.sync_requests, &bulk.check_requests);
            let order =
                [bulk.check_requests.clone(), syncs].into_iter().try_for_each(|mut requests| {
                    requests.retain(|peer, _| !self.is_gone(self.epoch_of(number), *peer));
                    p29_readiness::check_order(&requests)
                });
            self.fragments.note_checked_disk(number);
            self.check_sync_after_loss(number);
            if self.fragments.is_replaced(number) {
                self.check_restored(number);
                self.report(order, Some(number), None);
            }
        }
        if self.fragments.is_replaced(number) && self.is_ready(number) {
            self.fragments.note_ready(number);
            let is_rebuilding = self.process(number).is_some_and(|it| it.rebuild.is_some());
            self.report(p29_readiness::check_records(is_rebuilding), Some(number), None);
            self.check_restored(number);
            self.check_wiped_writes(number);
            self.check_ready_vote(number);
        }
    }

    /// Checks that an owner with peers has asked for a full sync since it lost records.
    fn check_sync_after_loss(&mut self, number: u16) {
        let me = self.nodes[usize::from(number)].id;
        let Some(bulk) = self.bulk(number) else { return };
        let Some(lost_ns) = bulk.records_lost_ns.take() else { return };
        if bulk.view.layout().member(me).is_some() && bulk.view.members.len() > 1 {
            let checked = p29_readiness::check_sync_since(lost_ns, &bulk.sync_requests);
            self.report(checked, Some(number), None);
        }
    }

    /// Whether a node is a voter whose chosen epoch lists another store than the one on its disk, or none.
    pub(crate) fn is_unlisted_voter(&self, number: u16) -> bool {
        let epoch = self.epoch_of(number);
        let node = &self.nodes[usize::from(number)];
        let is_listed = epoch.stores.get(&node.id) == node.store.as_ref();
        epoch.number > 0 && !is_listed && epoch.voters().contains(&node.id)
    }

    /// Checks that a ready voter counts towards a majority.
    pub(crate) fn check_ready_vote(&mut self, number: u16) {
        if self.is_unlisted_voter(number) {
            let checked = p29_readiness::check_unlisted_voter(self.is_ready(number));
            self.report(checked, Some(number), None);
        }
    }

    /// Checks that a ready node reaches a majority of the voters of a `consensus` bucket, for at least half of the partitions.
    pub(crate) fn check_ready_quorum(&mut self, number: u16) {
        if self.plan.rule != Rule::Consensus || !self.is_ready(number) {
            return;
        }
        let (layout, mut reached) = (self.epoch_of(number).layout.clone(), self.peers_of(number));
        reached.push(self.nodes[usize::from(number)].id);
        reached.retain(|node| !self.is_rebuilding(self.number_of(*node)));
        let (mut all, mut without_majority) = (0, 0);
        for partition in layout.partitions().partitions() {
            let list = layout.preference(ClassId::default(), partition).expect("it exists");
            let voters = list.owners().filter(|owner| reached.contains(owner)).count();
            let owners = list.owners().len();
            all += 1;
            // One or two owners tolerate no failure, so readiness ignores their votes.
            without_majority += usize::from(owners > 2 && 2 * voters <= owners);
        }
        self.report(p29_readiness::check_quorums(without_majority, all), Some(number), None);
    }

    /// Records the acknowledged writes that have a copy on a disk that is about to be wiped, and another one elsewhere.
    ///
    /// A node that is still joining has only additional copies, which the layout change restores. Its readiness says nothing about a write
    /// that an earlier fault has left with one copy on the owners.
    pub(crate) fn note_wiped_writes(&mut self, number: u16) {
        let (epoch, id) = (&self.view.epoch, self.nodes[usize::from(number)].id);
        let is_joining = epoch.layout.member(id).is_none()
            && epoch.target().is_some_and(|target| target.member(id).is_some());
        let fewest_others = if is_joining { 2 } else { 1 };
        let (nodes, mut writes) = (self.plan.topology.nodes, Vec::new());
        for (oracle, key) in self.oracle.iter().zip(0..) {
            for version in self.holders.now(number, key).iter() {
                let write = oracle.versions()[version].write;
                if oracle.acknowledged().contains(write as usize)
                    && self.holders.copies(key, oracle, write, nodes, Some(number)) >= fewest_others
                {
                    writes.push((key, version));
                }
            }
        }
        self.budget.last_wipe = Some((number, writes));
    }

    /// Checks that the writes on a node's lost disk have two copies again, unless another loss has followed.
    fn check_wiped_writes(&mut self, number: u16) {
        // Only plans with large values run the startup check.
        let is_due = |wipe: &mut (u16, _)| wipe.0 == number && self.plan.large.is_some();
        let Some((_, writes)) = self.budget.last_wipe.take_if(is_due) else { return };
        for (key, version) in writes {
            let oracle = &self.oracle[usize::from(key)];
            let is_live = oracle.is_undeleted(version)
                && !oracle.is_replaced(version)
                && !oracle.collected().contains(version)
                && oracle.expires_at_ms(version).is_none();
            let (owners, _) = self.preference_list(self.view.layout(), key);
            let write = oracle.versions()[version].write;
            let copies = self.holders.copies(key, oracle, write, self.plan.topology.nodes, None);
            if is_live && owners.len() > 1 {
                self.report(p29_readiness::check_copies(write, copies), Some(number), Some(key));
            }
        }
    }

    /// Checks the values that had fragments on a node's lost disk. The losses of other nodes are left to their own readiness.
    fn check_restored(&mut self, number: u16) {
        let zones = self.zones_in(self.view.layout());
        for part in self.fragments.wiped_parts(number) {
            let is_value = self.need_of_part(part) == Need::Value;
            let Some(promise) = self.promise_of(part).filter(|_| is_value) else { continue };
            let held = self.fragments.holdings(part, Count::Ever(Some(number)));
            let needed = self.fragments.needed(part.1);
            let checked = p29_readiness::check_fragments(part.1, &held, needed, (promise, &zones));
            self.report(checked, Some(number), None);
        }
    }
}
