//! Connects the engine's epochs to the cluster metadata: updates the view, and marks the facts file (`initial_layout`).

use std::sync::Arc;

use kvorum_protocol::message::{DiskEncryption, Features};
use kvorum_ring::NodeId;

use crate::access::AccessTokens;
use crate::engine::MemberView;
use crate::epoch::{CatalogPhase, Epoch};
use crate::runtime::cluster::{Cluster, ClusterOutput, view};

impl Cluster {
    /// Call when the epoch file is durable. [`ClusterOutput::Kept`] follows once the facts file is marked accordingly.
    pub(crate) fn note_kept(&mut self, epoch: &Epoch) {
        let marks = self.marks.with(epoch);
        if marks == self.marks {
            return self.outputs.push_back(ClusterOutput::Kept);
        }
        self.marks = marks;
        self.generation += 1;
        self.marked_at = Some(self.generation);
        self.settle();
    }

    /// Call when the engine has adopted this epoch.
    pub(crate) fn adopt(&mut self, epoch: &Arc<Epoch>) {
        self.show_view(epoch);
        self.settle();
    }

    /// Records the features in a peer's greeting. Its member entry keeps all features even after a downgrade. An older release must still
    /// block layout changes, and its rules for large values must apply.
    pub(crate) fn greeted(&mut self, peer: NodeId, features: Features) {
        let lacking = (Features::EPOCHS
            | Features::REDUNDANCY
            | Features::MACHINES
            | Features::CONSENSUS
            | Features::OBJECTS
            | Features::CATALOG
            | Features::PROTECT
            | Features::ENCRYPTED_DISKS)
            .0
            & !features.0;
        if self.lacking_features.insert(peer, lacking).unwrap_or(0) != lacking {
            if self.view.epoch.consensus.is_some() && !features.contains(Features::CONSENSUS) {
                tracing::error!(%peer, "treating this peer as down: the cluster has consensus buckets, which its release lacks. Upgrade it");
            }
            if !features.contains(Features::CATALOG) {
                if self.view.epoch.catalog != CatalogPhase::Absent {
                    tracing::error!(%peer, "treating this peer as down: the cluster has a catalog, which its release lacks. Upgrade it");
                }
                self.note_earlier_release();
            }
            self.show_view(&self.view.epoch.clone());
            self.settle();
        }
    }

    /// Rebuilds and publishes the view.
    pub(super) fn show_view(&mut self, epoch: &Arc<Epoch>) {
        let name = &self.config.cluster.name;
        let mut view = view::build(name, self.facts.set(), &self.context_keys, epoch);
        for member in &mut view.members {
            member.features.0 &= !self.lacking_features.get(&member.id).unwrap_or(&0);
        }
        self.view = Arc::new(view.with_catalog(self.catalog.clone()));
        self.access = Arc::new(AccessTokens(self.view.tokens.clone()));
        self.outputs.push_back(ClusterOutput::View(self.view.clone()));
    }

    /// The nodes listed to clients, sorted by id: the members, plus removed nodes that are still in the layout.
    pub(super) fn listed(&self) -> impl Iterator<Item = &MemberView> {
        let named = self.view.gone.iter().filter(|it| self.view.layout().member(it.id).is_some());
        let mut listed: Vec<&MemberView> = self.view.members.iter().chain(named).collect();
        listed.sort_by_key(|member| member.id);
        listed.into_iter()
    }

    pub(crate) fn encryption(&self) -> Option<DiskEncryption> {
        self.config.store.encryption
    }

    pub(crate) fn own_name(&self) -> String {
        self.config.node.name.clone()
    }
}
