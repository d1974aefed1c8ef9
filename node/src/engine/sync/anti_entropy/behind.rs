//! Tracks whether this node may lack writes that its full disk has refused.
//!
//! A refusal makes every shared partition suspect. A partition is cleared for a peer once an exchange that began after the last refusal
//! has compared it and repaired all differences. Until all are cleared, the node is *behind*: status reports that, and the node reads a
//! key before it deletes it without a context. No timer ends this state.
//!
//! The state is kept in memory. After a restart, the peers report the node as catching up, like any node that was down.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_ring::{ClassId, NodeId, PartitionId};

/// The partitions that are left to compare with each peer. `None` stands for all shared partitions.
#[derive(Clone, Debug, Default)]
pub(super) struct Uncompared(BTreeMap<(NodeId, ClassId), Option<BTreeSet<PartitionId>>>);

impl Uncompared {
    pub(super) fn add(&mut self, peer: NodeId, class: ClassId) {
        self.0.insert((peer, class), None);
    }

    /// Records an exchange that has compared all partitions except those in `passed_over`.
    pub(super) fn compared(&mut self, peer: NodeId, class: ClassId, passed_over: &[PartitionId]) {
        let Some(left) = self.0.get_mut(&(peer, class)) else { return };
        let passed_over: BTreeSet<PartitionId> = passed_over.iter().copied().collect();
        let still = left.as_ref().map_or(passed_over.clone(), |left| left & &passed_over);
        if still.is_empty() {
            self.0.remove(&(peer, class));
        } else {
            *left = Some(still);
        }
    }

    pub(super) fn has(&self, peer: NodeId) -> bool {
        self.0.keys().any(|(node, _)| *node == peer)
    }
}

/// The comparisons that this node needs after a refusal. A full sync tracks its own in the same way.
#[derive(Clone, Debug, Default)]
pub(super) struct Behind {
    left: Uncompared,
    /// The exchanges that have begun since the last refusal.
    begun: BTreeSet<(NodeId, ClassId)>,
    /// `left` lists all peers, and no exchange has begun since, so another refusal changes nothing.
    is_untouched: bool,
}

impl Behind {
    /// Starts over with these peers.
    pub(super) fn reset(&mut self, pairs: impl IntoIterator<Item = (NodeId, ClassId)>) {
        let left = Uncompared(pairs.into_iter().map(|pair| (pair, None)).collect());
        *self = Behind { is_untouched: !left.0.is_empty(), left, begun: BTreeSet::new() };
    }

    pub(super) fn is_untouched(&self) -> bool {
        self.is_untouched
    }

    pub(super) fn begin(&mut self, peer: NodeId, class: ClassId) {
        if self.is_behind(peer) {
            self.begun.insert((peer, class));
            self.is_untouched = false;
        }
    }

    pub(super) fn compared(&mut self, peer: NodeId, class: ClassId, passed_over: &[PartitionId]) {
        if self.begun.remove(&(peer, class)) {
            self.left.compared(peer, class, passed_over);
        }
    }

    pub(super) fn is_behind(&self, peer: NodeId) -> bool {
        self.left.has(peer)
    }

    pub(super) fn is_behind_any(&self) -> bool {
        !self.left.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use kvorum_ring::{ClassId, NodeId, PartitionId};

    use super::Behind;

    #[test]
    fn only_exchanges_that_began_after_the_last_refusal_count() {
        let (mut behind, peer, class) = (Behind::default(), NodeId(1), ClassId(0));
        behind.reset([(peer, class)]);
        behind.begin(peer, class);
        behind.reset([(peer, class)]);
        behind.compared(peer, class, &[]);
        for passed_over in [PartitionId(3), PartitionId(4)] {
            assert!(behind.is_behind(peer));
            behind.begin(peer, class);
            behind.compared(peer, class, &[passed_over]);
        }
        assert!(!behind.is_behind_any());
    }
}
