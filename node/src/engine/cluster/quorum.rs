//! Quorums: counts replies from the owners of a key.
//!
//! A request needs a quorum in *every* replica set. While data is copied for a new layout there are two sets, the old and the new. A reply
//! counts in each set that contains its sender. A node counts only once per set, so duplicate messages are harmless.
//!
//! A request's R or W refers to the old set. If the new set is larger, its quorum grows by the difference, so that it intersects every
//! quorum that the new layout will use later. During the copy, the old set's quorum is capped at the number of its owners that are not
//! gone: such quorums contain all remaining owners, so they still intersect.
//!
//! The caller decides what counts: durable copies for a put, usable replies for a get.

use kvorum_protocol::message::{OwnerCause, OwnerFailure};
use kvorum_ring::NodeId;
use smallvec::SmallVec;

use crate::engine::planted::Planted;

/// A list of nodes, usually a key's owners. Up to three need no allocation.
pub(crate) type Owners = SmallVec<NodeId, 3>;

/// The replica sets of a partition, one for each active layout, in preference order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ReplicaSets {
    /// The owners in the epoch's layout.
    pub(crate) serving: Owners,
    /// The owners in the target layout while data is copied. Empty in other phases.
    pub(crate) next: Owners,
    /// The owners in either set that have left or were declared lost.
    pub(crate) gone: Owners,
}

impl ReplicaSets {
    /// The owners in both sets that are not gone, without duplicates.
    pub(crate) fn owners(&self) -> Owners {
        let new = self.next.iter().filter(|node| !self.serving.contains(node));
        self.serving.iter().chain(new).filter(|node| !self.gone.contains(node)).copied().collect()
    }

    /// Whether data is being copied to fewer owners than now serve it.
    pub(crate) fn shrinks(&self) -> bool {
        !self.next.is_empty() && self.next.len() < self.serving.len()
    }
}

/// The state of one owner in a quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OwnerState {
    /// Has not replied yet.
    Awaited,
    Counted,
    Failed(OwnerCause),
    /// Has left the cluster or was declared lost, so it is not awaited.
    Gone,
}

/// One replica set with the state of each owner, in preference order.
#[derive(Clone, Debug)]
struct OwnerSet {
    owners: SmallVec<(NodeId, OwnerState), 3>,
}

impl OwnerSet {
    fn new(owners: &[NodeId], gone: &[NodeId], reachable: impl Fn(NodeId) -> bool) -> OwnerSet {
        let state = |node: &NodeId| match reachable(*node) {
            _ if gone.contains(node) => (*node, OwnerState::Gone),
            true => (*node, OwnerState::Awaited),
            false => (*node, OwnerState::Failed(OwnerCause::Unreachable)),
        };
        OwnerSet { owners: owners.iter().map(state).collect() }
    }

    fn count(&self, wanted: impl Fn(NodeId, OwnerState) -> bool) -> usize {
        self.owners.iter().filter(|(node, state)| wanted(*node, *state)).count()
    }
}

/// Tracks the replies that each replica set needs and has received.
#[derive(Clone, Debug)]
pub(crate) struct Quorum {
    needed: usize,
    sets: SmallVec<OwnerSet, 1>,
    pub(crate) planted: Option<Planted>,
}

impl Quorum {
    /// A quorum over one replica set. Owners that are not `reachable` fail at once.
    pub(crate) fn new(
        needed: usize,
        owners: &[NodeId],
        reachable: impl Fn(NodeId) -> bool,
    ) -> Quorum {
        let sets = SmallVec::from([OwnerSet::new(owners, &[], reachable)]);
        Quorum { needed, sets, planted: None }
    }

    /// Like [`Quorum::new`], over all replica sets of a partition.
    pub(crate) fn of_replica_sets(
        needed: usize,
        replicas: &ReplicaSets,
        reachable: impl Fn(NodeId) -> bool,
    ) -> Quorum {
        let all = std::iter::once(&replicas.serving)
            .chain(Some(&replicas.next).filter(|it| !it.is_empty()));
        let sets = all.map(|list| OwnerSet::new(list, &replicas.gone, &reachable)).collect();
        Quorum { needed, sets, planted: None }
    }

    /// The quorum size: the request's R or W.
    pub(crate) fn needed(&self) -> usize {
        self.needed
    }

    /// Counts a node's reply, even if the node was marked as failed before.
    pub(crate) fn count(&mut self, node: NodeId) {
        for (owner, state) in self.slots_mut() {
            if *owner == node {
                *state = OwnerState::Counted;
            }
        }
    }

    /// Marks an awaited node as failed.
    pub(crate) fn fail(&mut self, node: NodeId, cause: OwnerCause) {
        for (owner, state) in self.slots_mut() {
            if *owner == node && *state == OwnerState::Awaited {
                *state = OwnerState::Failed(cause);
            }
        }
    }

    /// The owners whose replies are pending, in preference order and without duplicates.
    pub(crate) fn awaited(&self) -> Owners {
        self.nodes(|state| state == OwnerState::Awaited)
    }

    /// The owners whose replies were counted, in preference order and without duplicates.
    pub(crate) fn counted(&self) -> Owners {
        self.nodes(|state| state == OwnerState::Counted)
    }

    /// The owners that were not counted, for any reason. They are the candidates for a hint or a repair.
    pub(crate) fn missing(&self) -> Owners {
        self.nodes(|state| state != OwnerState::Counted)
    }

    pub(crate) fn awaits(&self, node: NodeId) -> bool {
        self.slots().any(|(owner, state)| *owner == node && *state == OwnerState::Awaited)
    }

    pub(crate) fn has_failed(&self, node: NodeId, cause: OwnerCause) -> bool {
        self.slots().any(|(owner, state)| *owner == node && *state == OwnerState::Failed(cause))
    }

    /// The number of counted replies in the replica set that is furthest from its quorum.
    pub(crate) fn got(&self) -> usize {
        self.got_with(&[])
    }

    /// Like [`Quorum::got`], but also counts `others`.
    pub(crate) fn got_with(&self, others: &[NodeId]) -> usize {
        self.least(self.needed, |node, it| it == OwnerState::Counted || others.contains(&node))
    }

    /// Whether the replies so far would satisfy a quorum of `needed`.
    pub(crate) fn would_reach(&self, needed: usize) -> bool {
        self.least(needed, |_, state| state == OwnerState::Counted) >= needed
    }

    /// The number of replica sets that contain a node.
    pub(crate) fn sets_of(&self, node: NodeId) -> usize {
        self.slots().filter(|(owner, _)| *owner == node).count()
    }

    /// Whether every replica set has reached its quorum.
    pub(crate) fn is_reached(&self) -> bool {
        self.got() >= self.needed
    }

    /// Whether every replica set can still reach its quorum.
    pub(crate) fn is_reachable(&self) -> bool {
        self.possible() >= self.needed
    }

    /// Like `got`, but assumes that all pending replies will arrive.
    pub(crate) fn possible(&self) -> usize {
        self.least(self.needed, |_, it| matches!(it, OwnerState::Awaited | OwnerState::Counted))
    }

    /// Whether a node is an owner.
    pub(crate) fn has(&self, node: NodeId) -> bool {
        self.slots().any(|(owner, _)| *owner == node)
    }

    /// All owners, in preference order and without duplicates.
    pub(crate) fn all(&self) -> Owners {
        self.nodes(|_| true)
    }

    /// Whether every owner has replied or failed.
    pub(crate) fn is_settled(&self) -> bool {
        self.slots().all(|(_, state)| *state != OwnerState::Awaited)
    }

    /// Whether every owner in every replica set was counted or is gone.
    pub(crate) fn is_complete(&self) -> bool {
        self.slots().all(|(_, state)| matches!(state, OwnerState::Counted | OwnerState::Gone))
    }

    /// Marks all awaited owners as timed out.
    pub(crate) fn expire(&mut self) {
        for node in self.awaited() {
            self.fail(node, OwnerCause::TimedOut);
        }
    }

    /// The failed owners with their causes.
    pub(crate) fn failures(&self) -> Vec<OwnerFailure> {
        let mut failures: Vec<OwnerFailure> = Vec::new();
        for (node, state) in self.slots() {
            let is_new = failures.iter().all(|failure| failure.node != *node);
            let cause = match *state {
                OwnerState::Failed(cause) => cause,
                OwnerState::Gone => OwnerCause::Unreachable,
                OwnerState::Awaited | OwnerState::Counted => continue,
            };
            if is_new {
                failures.push(OwnerFailure { node: *node, cause });
            }
        }
        failures
    }

    fn nodes(&self, wanted: impl Fn(OwnerState) -> bool) -> Owners {
        let mut nodes = Owners::new();
        for (node, state) in self.slots() {
            if wanted(*state) && !nodes.contains(node) {
                nodes.push(*node);
            }
        }
        nodes
    }

    /// Counts the `wanted` nodes in the set that is furthest from its quorum. The count is shifted as if that quorum were exactly `needed`.
    fn least(&self, needed: usize, wanted: impl Fn(NodeId, OwnerState) -> bool) -> usize {
        let [old, new] = &self.sets[..] else { return self.sets[0].count(wanted) };
        let grows = needed > 0 && !Planted::LongerRowSameQuorum.is_armed(self.planted);
        let longer = if grows { new.owners.len().saturating_sub(old.owners.len()) } else { 0 };
        let of_old = needed.min(old.count(|_, state| state != OwnerState::Gone));
        let of_new = (needed + longer).min(new.owners.len());
        let got = |set: &OwnerSet, its: usize| (set.count(&wanted) + needed).saturating_sub(its);
        got(old, of_old).min(got(new, of_new))
    }

    fn slots(&self) -> impl Iterator<Item = &(NodeId, OwnerState)> {
        self.sets.iter().flat_map(|set| &set.owners)
    }

    fn slots_mut(&mut self) -> impl Iterator<Item = &mut (NodeId, OwnerState)> {
        self.sets.iter_mut().flat_map(|set| &mut set.owners)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::OwnerCause;
    use kvorum_ring::NodeId;

    use super::{Quorum, ReplicaSets};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const D: NodeId = NodeId(4);

    #[test]
    fn an_answer_counts_once_however_often_it_comes() {
        let mut quorum = Quorum::new(2, &[A, B, C], |_| true);
        quorum.count(A);
        quorum.count(A);
        assert!(!quorum.is_reached());
        quorum.count(C);
        assert!(quorum.is_reached() && !quorum.is_settled());
        assert_eq!(quorum.counted()[..], [A, C]);
        assert_eq!(quorum.missing()[..], [B]);
    }

    #[test]
    fn every_owner_that_does_not_count_has_its_cause() {
        let mut quorum = Quorum::new(2, &[A, B, C], |node| node != C);
        assert_eq!(quorum.awaited()[..], [A, B]);
        quorum.fail(B, OwnerCause::Overloaded);
        quorum.fail(B, OwnerCause::Unreachable);
        assert!(!quorum.is_reachable());
        quorum.expire();
        let failures: Vec<_> =
            quorum.failures().iter().map(|failure| (failure.node, failure.cause)).collect();
        assert_eq!(
            failures,
            [(A, OwnerCause::TimedOut), (B, OwnerCause::Overloaded), (C, OwnerCause::Unreachable)]
        );
    }

    #[test]
    fn an_answer_of_a_node_given_up_still_counts_and_stays_counted() {
        let mut quorum = Quorum::new(1, &[A, B, C], |_| true);
        quorum.fail(B, OwnerCause::Unreachable);
        quorum.count(B);
        quorum.fail(B, OwnerCause::Unreachable);
        assert!(quorum.is_reached());
    }

    fn of_replica_sets(needed: usize, [serving, next, gone]: [&[NodeId]; 3]) -> Quorum {
        let replicas =
            ReplicaSets { serving: serving.into(), next: next.into(), gone: gone.into() };
        Quorum::of_replica_sets(needed, &replicas, |_| true)
    }

    #[test]
    fn a_longer_new_row_needs_as_many_more_and_a_shorter_one_no_more_than_it_has() {
        let mut growing = of_replica_sets(1, [&[A], &[A, B, C], &[]]);
        growing.count(A);
        growing.count(B);
        assert!(!growing.is_reached());
        growing.count(C);
        assert!(growing.is_reached());
        let mut shrinking = of_replica_sets(2, [&[A, B, C], &[A], &[]]);
        shrinking.count(B);
        shrinking.count(C);
        assert!(!shrinking.is_reached());
        shrinking.count(A);
        assert!(shrinking.is_reached());
    }

    #[test]
    fn owners_that_are_gone_are_done_without_only_while_new_ones_take_their_place() {
        let mut alone = of_replica_sets(2, [&[A, B, C], &[], &[B, C]]);
        alone.count(A);
        assert!(!alone.is_reachable() && alone.is_complete());
        let mut copying = of_replica_sets(2, [&[A, B, C], &[A, D], &[B, C]]);
        copying.count(A);
        assert!(!copying.is_reached());
        copying.count(D);
        assert!(copying.is_reached());
    }

    #[test]
    fn two_sets_need_their_quorum_each() {
        let mut quorum = of_replica_sets(2, [&[A, B, C], &[A, D, C], &[]]);
        quorum.count(A);
        quorum.count(B);
        assert!(!quorum.is_reached(), "only one owner of the second set holds it");
        quorum.count(D);
        assert!(quorum.is_reached());
        assert_eq!(quorum.awaited()[..], [C]);
    }
}
