//! Admits an invited node. Its certificate proves the invitation, so this only checks for conflicts with the current cluster.

use kvorum_gossip::facts::encode_file;
use kvorum_gossip::{FactKey, MemberFact};
use kvorum_protocol::message::Features;

use crate::epoch::CatalogPhase;
use crate::identity::render_context_keys;
use crate::runtime::cluster::Cluster;
use crate::runtime::peers::{Answer, Welcome};

impl Cluster {
    /// Adds a node as a member, unless it is one, and returns the state that it needs to start.
    pub(crate) fn welcome(&mut self, guest: &MemberFact) -> Answer {
        if !self.config_check.serves() {
            return Answer::NotNow;
        }
        if !guest.features.contains(self.view.epoch.required_features()) {
            return Answer::NotEncrypted;
        }
        if !self.view.members.iter().any(|member| member.id == guest.id) {
            if self.listed().any(|member| member.name == guest.name) {
                return Answer::NameTaken;
            }
            // An older member would refuse the new node's connections, and could not take part in a layout change.
            let members = &self.view.members;
            let machines = guest.zone.machine().map_or(Features::NONE, |_| Features::MACHINES);
            let lacks = |features| !guest.features.contains(features);
            if self.view.epoch.has_machines() && lacks(Features::MACHINES)
                || self.view.epoch.catalog != CatalogPhase::Absent && lacks(Features::CATALOG)
            {
                return Answer::OldMember { name: guest.name.clone() };
            }
            // With a catalog, no member is old. But after the loss of their directories, some features may not have arrived yet.
            let may_be_old = self.view.epoch.catalog == CatalogPhase::Absent;
            let is_old =
                |features: Features| may_be_old && !features.contains(Features::EPOCHS | machines);
            if let Some(old) = members.iter().find(|member| is_old(member.features)) {
                return Answer::OldMember { name: old.name.clone() };
            }
            // Writing the entry now reserves the name, and tells the peers where to dial.
            if self.facts.write(FactKey::member(guest.id), guest.encode()).is_none() {
                tracing::error!(
                    name = guest.name,
                    "cannot add a member: the cluster metadata is full"
                );
                return Answer::NotNow;
            }
            tracing::info!(node = %guest.id, name = guest.name, "accepted a new member");
            self.settle();
        }
        Answer::Welcome {
            welcome: Welcome {
                context_keys: render_context_keys(&self.context_keys),
                facts: encode_file(self.facts.set()).into(),
                epoch: self.view.epoch.clone(),
                catalog: self.catalog.clone(),
            },
        }
    }
}
