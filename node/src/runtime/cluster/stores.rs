//! The entries of the cluster metadata about this node's store: its [id](crate::lost_stores), and whether it is being rebuilt.

use bytes::Bytes;
use kvorum_gossip::FactKey;
use kvorum_ring::NodeId;

use crate::lost_stores::{Finding, LostStores};
use crate::runtime::cluster::Cluster;

impl Cluster {
    /// Runs [`LostStores::check`] on the metadata.
    pub(crate) fn check_store(
        &mut self,
        lost_stores: &mut LostStores,
        store: u128,
        is_rebuilding: bool,
    ) -> Option<Finding> {
        let finding = lost_stores.check(&mut self.facts, store, is_rebuilding)?;
        if finding.is_unrecorded {
            tracing::error!("cannot record this node's new store: the cluster metadata is full");
        }
        self.settle();
        Some(finding)
    }

    /// Whether a member has announced that it is rebuilding its records. Earlier releases never do.
    pub(crate) fn is_rebuilding(&self, node: NodeId) -> bool {
        self.facts.set().body(&FactKey::rebuilding(node)).is_some_and(|body| !body.is_empty())
    }

    /// Announces whether this node is rebuilding its records, because its peers' readiness depends on that.
    pub(crate) fn note_rebuilding(&mut self, is_rebuilding: bool) {
        if self.is_rebuilding(self.me) == is_rebuilding {
            return;
        }
        let body = if is_rebuilding { Bytes::from_static(&[1]) } else { Bytes::new() };
        if self.facts.write(FactKey::rebuilding(self.me), body).is_none() {
            tracing::error!("cannot announce this node's rebuild: the cluster metadata is full");
        }
        self.settle();
    }

    /// Records that a store is complete.
    #[cfg(test)]
    pub(super) fn note_store(&mut self, store: u128) {
        crate::lost_stores::record(&mut self.facts, self.me, store, &Default::default());
        self.settle();
    }
}
