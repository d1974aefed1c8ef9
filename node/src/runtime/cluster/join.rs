//! Letting an invited node in. Its certificate is the invitation; what is left to check is whether it fits the cluster of today.

use kvorum_gossip::facts::encode_file;
use kvorum_gossip::{FactKey, MemberFact};
use kvorum_protocol::message::Features;

use crate::identity::render_context_keys;
use crate::runtime::cluster::Cluster;
use crate::runtime::peers::{Answer, Welcome};

impl Cluster {
    /// Makes a node a member, unless it is one, and gives it what it lacks to start.
    pub(crate) fn welcome(&mut self, guest: &MemberFact) -> Answer {
        if !self.config_check.serves() {
            return Answer::NotNow;
        }
        if !self.view.members.iter().any(|member| member.id == guest.id) {
            if self.listed().any(|member| member.name == guest.name) {
                return Answer::NameTaken;
            }
            // It would refuse the new node's connections, and could take part in no change.
            let members = &self.view.members;
            if let Some(old) = members.iter().find(|it| !it.features.contains(Features::EPOCHS)) {
                return Answer::OldMember { name: old.name.clone() };
            }
            // So the name is taken at once, and those who have to dial the node know where.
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
            },
        }
    }
}
