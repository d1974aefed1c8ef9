//! Sloppy quorum: counts the durable copies of a write on its owners, and on the fallbacks that replace missing owners.
//!
//! Each node counts once. A fallback counts only if the coordinator assigned it to an owner, and never for a strict write. Fallbacks are
//! assigned in preference order, one per missing owner. If there are too few, the first also stores the hints for the remaining owners. A
//! fallback that refuses or stays silent is replaced by the next, but still counts if it acknowledges later.
//!
//! An acknowledgement covers only the owners that were assigned when its request was sent. So each request lists all of the fallback's
//! owners, and the reply says how many it covers.
//!
//! While two layouts are active, a fallback still replaces only one owner. It counts in each replica set that contains that owner.
//!
//! A fallback does not count on a machine that already has a counted copy. On an owner's machine it counts only for that owner: otherwise
//! another fallback could count for that owner, and its handoff would leave both copies on one machine. A fallback that does not count
//! still stores its hint.
//!
//! The caller decides which owners are missing. A missing owner that acknowledges later still counts.

use std::sync::Arc;

use kvorum_protocol::message::{OwnerCause, OwnerFailure};
use kvorum_ring::NodeId;
use smallvec::SmallVec;

use crate::engine::cluster::quorum::{Owners, Quorum};
use crate::engine::planted::Planted;
use crate::epoch::Epoch;

/// A fallback that was asked to store a hint.
#[derive(Clone, Debug)]
struct Fallback {
    node: NodeId,
    /// The owners that it replaces, in the order of assignment.
    targets: Owners,
    /// The hint is durable for the first `held` targets.
    held: usize,
    /// Why it failed for the remaining targets.
    failed: Option<OwnerCause>,
    /// It has been silent for so long that another fallback may replace it.
    is_overdue: bool,
}

impl Fallback {
    /// Whether an acknowledgement is pending for some of its targets.
    fn is_awaited(&self) -> bool {
        self.failed.is_none() && self.held < self.targets.len()
    }

    /// Whether it holds the write for this owner, or is expected to soon.
    fn covers(&self, owner: NodeId) -> bool {
        let place = self.targets.iter().position(|target| *target == owner);
        place.is_some_and(|place| place < self.held || self.failed.is_none() && !self.is_overdue)
    }

    /// Records an acknowledgement for `held_for` targets. An older release sends 0, which counts for the first target.
    fn hold(&mut self, held_for: usize) {
        self.held = self.held.max(held_for.clamp(1, self.targets.len()));
        self.is_overdue = false;
    }

    /// Records the refusal of a request for `held_for` targets; 0 stands for any request. The refusal of a superseded request is ignored.
    fn fail(&mut self, held_for: usize, cause: OwnerCause) {
        if self.is_awaited() && (held_for == 0 || held_for >= self.targets.len()) {
            self.failed = Some(cause);
        }
    }
}

/// The fallbacks of a write.
#[derive(Clone, Debug)]
struct Fallbacks {
    untried: Owners,
    assigned: Vec<Fallback>,
    /// Set if the coordinator is a fallback, whose hint is for all owners. The inner value is the local write's result, once known.
    own: Option<Option<Result<(), OwnerCause>>>,
}

/// The sloppy quorum of one write.
#[derive(Clone, Debug)]
pub(crate) struct SloppyQuorum {
    owners: Quorum,
    /// Whether copies at fallbacks count.
    sloppy: bool,
    /// `None` until the write needs a fallback.
    fallbacks: Option<Box<Fallbacks>>,
    /// The coordinator, if it is a fallback.
    coordinator: Option<NodeId>,
    /// The source of the nodes' machines. Without it, each node has its own.
    pub(crate) epoch: Option<Arc<Epoch>>,
}

impl SloppyQuorum {
    /// For a coordinator that is an owner.
    pub(crate) fn new(owners: Quorum, sloppy: bool) -> SloppyQuorum {
        SloppyQuorum { owners, sloppy, fallbacks: None, coordinator: None, epoch: None }
    }

    /// For a coordinator that is one of the `fallbacks`.
    pub(crate) fn at_fallback(owners: Quorum, me: NodeId, fallbacks: Owners) -> SloppyQuorum {
        let mut copies = SloppyQuorum::new(owners, true);
        copies.coordinator = Some(me);
        let untried = fallbacks.into_iter().filter(|node| *node != me).collect();
        copies.fallbacks =
            Some(Box::new(Fallbacks { untried, assigned: Vec::new(), own: Some(None) }));
        copies
    }

    /// The write quorum, W.
    pub(crate) fn needed(&self) -> usize {
        self.owners.needed()
    }

    pub(crate) fn owners(&self) -> &Quorum {
        &self.owners
    }

    /// The number of owners with a durable copy.
    pub(crate) fn at_owners(&self) -> usize {
        self.owners.counted().len()
    }

    /// The number of fallbacks that hold a copy in place of an owner. A fallback stops counting once its owner has the write, because
    /// handoff will soon delete the hint.
    pub(crate) fn at_fallbacks(&self) -> usize {
        self.covered_owners().len()
    }

    /// The missing owners that fallbacks cover, one per fallback.
    fn covered_owners(&self) -> Owners {
        let mut taken = Owners::new();
        let Some(fallbacks) = &self.fallbacks else { return taken };
        let mut missing = self.owners.missing();
        missing.sort_by_key(|owner| std::cmp::Reverse(self.owners.sets_of(*owner)));
        // Match the fallbacks with the fewest targets first, since the others have more choice.
        let mut assigned: SmallVec<&Fallback, 3> = fallbacks.assigned.iter().collect();
        assigned.sort_by_key(|one| one.held);
        let own = self.coordinator.filter(|_| fallbacks.own == Some(Some(Ok(()))));
        let hints = assigned.iter().map(|one| (one.node, &one.targets[..one.held]));
        let mut hints: SmallVec<_, 4> = hints.chain(own.map(|me| (me, &missing[..]))).collect();
        // A fallback on an owner's machine has no choice at all.
        hints.sort_by_key(|(node, _)| !self.shares_machine(*node, &missing));
        let mut counted = self.owners.counted();
        for (node, held) in hints {
            let free = missing.iter().filter(|it| held.contains(it) && !taken.contains(it));
            let free = free.filter(|owner| self.may_count(node, **owner, &counted));
            let most = if Planted::FallbackCountsTwice.is_armed(self.owners.planted) {
                usize::MAX
            } else {
                1
            };
            let free: Owners = free.take(most).copied().collect();
            counted.extend((!free.is_empty()).then_some(node));
            taken.extend(free);
        }
        taken
    }

    /// Whether a node is on the machine of one of the `others`.
    fn shares_machine(&self, node: NodeId, others: &[NodeId]) -> bool {
        let machine = |node| self.epoch.as_ref()?.machine_of(node);
        machine(node).is_some_and(|own| others.iter().any(|other| machine(*other) == Some(own)))
    }

    /// Whether the machines allow a fallback to count for an owner, beside the copies on the `counted` nodes.
    fn may_count(&self, fallback: NodeId, owner: NodeId, counted: &[NodeId]) -> bool {
        let shares = |others: &[NodeId]| self.shares_machine(fallback, others);
        !shares(counted)
            && (shares(&[owner])
                || !shares(&self.owners.all())
                || Planted::HandoffJoinsCopies.is_armed(self.owners.planted))
    }

    /// The number of machines that these fallbacks add to those of the coordinator and the awaited owners.
    pub(crate) fn further_machines(
        &self,
        me: NodeId,
        fallbacks: impl Iterator<Item = NodeId>,
    ) -> usize {
        let mut nodes = self.owners.awaited();
        nodes.push(me);
        let before = nodes.len();
        for node in fallbacks {
            if !self.shares_machine(node, &nodes) {
                nodes.push(node);
            }
        }
        nodes.len() - before
    }

    /// The number of durable copies that count towards W.
    pub(crate) fn got(&self) -> usize {
        match self.sloppy && self.fallbacks.is_some() {
            true => self.owners.got_with(&self.covered_owners()),
            false => self.owners.got(),
        }
    }

    /// Whether the write has reached W.
    pub(crate) fn is_reached(&self) -> bool {
        self.got() >= self.needed()
    }

    /// Whether copies at fallbacks count.
    pub(crate) fn counts_fallbacks(&self) -> bool {
        self.sloppy
    }

    /// Whether the owners alone have reached W.
    pub(crate) fn has_enough_owners(&self) -> bool {
        self.owners.is_reached()
    }

    /// Whether the owners alone can still reach W.
    pub(crate) fn owners_suffice(&self) -> bool {
        self.owners.is_reachable()
    }

    /// Whether W can still be reached with this many more fallbacks.
    pub(crate) fn could_reach(&self, fallbacks: usize) -> bool {
        self.possible(fallbacks) >= self.needed()
    }

    /// The most copies that can still count, with this many more fallbacks.
    pub(crate) fn possible(&self, fallbacks: usize) -> usize {
        if !self.sloppy {
            return self.owners.possible();
        }
        let own = self
            .fallbacks
            .as_ref()
            .and_then(|fallbacks| fallbacks.own)
            .map_or(0, |own| usize::from(!matches!(own, Some(Err(_)))));
        self.owners.possible() + own + fallbacks
    }

    /// Whether no reply is pending.
    pub(crate) fn is_settled(&self) -> bool {
        let Some(fallbacks) = &self.fallbacks else { return self.owners.is_settled() };
        let is_awaited = fallbacks.assigned.iter().any(Fallback::is_awaited);
        self.owners.is_settled() && !is_awaited && fallbacks.own != Some(None)
    }

    /// Counts the local copy as durable.
    pub(crate) fn count_own(&mut self, me: NodeId) {
        self.owners.count(me);
        if let Some(Fallbacks { own: Some(own), .. }) = self.fallbacks.as_deref_mut() {
            *own = Some(Ok(()));
        }
    }

    /// Counts a peer's copy as durable. For a fallback, `held_for` is the number of targets in its reply.
    pub(crate) fn count(&mut self, node: NodeId, held_for: u8) {
        self.owners.count(node);
        if let Some(fallback) = self.assigned_mut(node) {
            fallback.hold(held_for.into());
        }
    }

    /// Records a refusal or timeout. `held_for` is the number of targets in a fallback's refusal, and 0 otherwise.
    pub(crate) fn fail(&mut self, node: NodeId, held_for: u8, cause: OwnerCause) {
        self.owners.fail(node, cause);
        if let Some(fallback) = self.assigned_mut(node) {
            fallback.fail(held_for.into(), cause);
        }
    }

    /// Marks all pending fallbacks as overdue.
    pub(crate) fn handle_timeout(&mut self) {
        let assigned = self.fallbacks.iter_mut().flat_map(|fallbacks| &mut fallbacks.assigned);
        assigned.filter(|one| one.is_awaited()).for_each(|one| one.is_overdue = true);
    }

    fn assigned_mut(&mut self, node: NodeId) -> Option<&mut Fallback> {
        self.fallbacks.as_mut()?.assigned.iter_mut().find(|one| one.node == node)
    }

    /// Marks all pending nodes as timed out.
    pub(crate) fn expire(&mut self) {
        self.owners.expire();
        let Some(fallbacks) = &mut self.fallbacks else { return };
        for fallback in &mut fallbacks.assigned {
            fallback.fail(0, OwnerCause::TimedOut);
        }
        if fallbacks.own == Some(None) {
            fallbacks.own = Some(Some(Err(OwnerCause::TimedOut)));
        }
    }

    /// The failed nodes with their causes.
    pub(crate) fn failures(&self) -> Vec<OwnerFailure> {
        let mut failures = self.owners.failures();
        let assigned = self.fallbacks.iter().flat_map(|fallbacks| &fallbacks.assigned);
        failures.extend(assigned.filter_map(|Fallback { node, failed, .. }| {
            failed.map(|cause| OwnerFailure { node: *node, cause })
        }));
        failures
    }

    /// Assigns fallbacks to the `missed` owners that have none. Returns each fallback to contact, with all of its targets. `all` gives the
    /// key's fallbacks.
    pub(crate) fn assign_fallbacks(
        &mut self,
        missed: &[NodeId],
        all: impl FnOnce() -> Owners,
        reaches: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, Vec<NodeId>)> {
        let mut fallbacks = self.fallbacks.take().unwrap_or_else(|| {
            Box::new(Fallbacks { untried: all(), assigned: Vec::new(), own: None })
        });
        let (mut asked, mut missed) = (Owners::new(), Owners::from(missed));
        // A coordinating fallback already counts for the owner on its machine.
        missed.sort_by_key(|owner| self.shares_machine(*owner, self.coordinator.as_slice()));
        for owner in missed {
            let Some(node) = self.choose(&fallbacks, owner, &reaches) else { continue };
            fallbacks.untried.retain(|other| *other != node);
            match fallbacks.assigned.iter_mut().find(|one| one.node == node) {
                Some(fallback) => fallback.targets.push(owner),
                None => {
                    let targets = Owners::from(&[owner]);
                    let (held, failed, is_overdue) = (0, None, false);
                    fallbacks.assigned.push(Fallback { node, targets, held, failed, is_overdue });
                }
            }
            asked.push(node);
        }
        let assigned = self.fallbacks.insert(fallbacks).assigned.iter();
        assigned
            .filter(|one| asked.contains(&one.node))
            .map(|one| (one.node, one.targets.to_vec()))
            .collect()
    }

    /// The fallback to ask for an owner, unless it has one. Prefers a fallback that would count.
    fn choose(
        &self,
        fallbacks: &Fallbacks,
        owner: NodeId,
        reaches: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        if fallbacks.assigned.iter().any(|one| one.covers(owner)) {
            return None;
        }
        let untried = || fallbacks.untried.iter().copied().filter(|node| reaches(*node));
        let active =
            || fallbacks.assigned.iter().filter(|one| one.failed.is_none() && !one.is_overdue);
        let willing = || active().filter(|one| !one.targets.contains(&owner)).map(|one| one.node);
        let used: Owners = active().map(|one| one.node).chain(self.coordinator).collect();
        untried()
            .find(|node| self.may_count(*node, owner, &used))
            .or_else(|| willing().find(|node| self.shares_machine(*node, &[owner])))
            .or_else(|| untried().next())
            .or_else(|| willing().next().filter(|_| fallbacks.own.is_none()))
    }
}

#[cfg(test)]
mod tests;
