//! Verifies that peers have the same initial layout, and gives the results to the [check](crate::serving) that decides when to serve.
//!
//! Initial members with different settings derive different layouts with the same number. The first metadata exchange reveals that, in
//! every release. Such a peer is treated as down, and no metadata or records pass between the two.

use kvorum_gossip::{Fact, FactKind, FactVersion, FactsMessage};
use kvorum_protocol::message::{Features, OwnerCause, RequestError};
use kvorum_ring::NodeId;

use crate::catalog::intent::unavailable;
use crate::config::Config;
use crate::epoch::CatalogPhase;
use crate::runtime::cluster::initial_layout::current_layout_key;
use crate::runtime::cluster::{Cluster, ClusterOutput};
use crate::runtime::{handicap, limits};
use crate::serving::{ConfigCheck, Decision, OwnState, has_lost_epoch};

/// The check of a node that is starting. `is_new` says that it has no saved metadata.
pub(super) fn begin(config: &Config, is_new: bool) -> ConfigCheck {
    let wait = if is_new && config.cluster.members.len() == 1 {
        limits::SOLE_MEMBER_WAIT
    } else {
        limits::CONFIG_CHECK_WITHIN
    };
    let wait_ns = u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX);
    ConfigCheck::new(config.node.id, is_new, wait_ns, handicap::planted())
}

impl Cluster {
    /// Whether a peer's settings give a different layout 1, or its release would corrupt the records of `consensus` buckets or ignore the
    /// catalog.
    pub(crate) fn has_config_mismatch(&self, peer: NodeId) -> bool {
        let (epoch, lacking) = (&self.view.epoch, self.lacking_features.get(&peer));
        let lacks = |features| lacking.is_some_and(|it| Features(*it).contains(features));
        self.config_check.matches(peer) == Some(false)
            || epoch.consensus.is_some() && lacks(Features::CONSENSUS)
            || epoch.catalog != CatalogPhase::Absent && lacks(Features::CATALOG)
    }

    /// Whether an entry may be exchanged with a peer. Entries derived from settings wait until the settings are known to match.
    fn lets_pass(&self, peer: NodeId, fact: &Fact) -> bool {
        let is_written = fact.version != FactVersion::DERIVED;
        let is_shared = !matches!(fact.key.kind, FactKind::CURRENT_LAYOUT | FactKind::KEPT);
        is_shared && self.config_check.matches(peer).unwrap_or(is_written)
    }

    /// Removes the entries that may not be exchanged with this peer.
    pub(super) fn filter(&self, peer: NodeId, mut message: FactsMessage) -> Option<FactsMessage> {
        if let FactsMessage::Bodies { facts } = &mut message {
            facts.retain(|fact| self.lets_pass(peer, fact));
            if facts.is_empty() {
                return None;
            }
        }
        Some(message)
    }

    /// Records the epoch and the catalog revision of a peer's message.
    pub(crate) fn note_stamp(&mut self, epoch: u64, revision: u64) {
        self.config_check.note_stamp(epoch, revision);
    }

    /// Refuses requests for keys while this node [has an outgrown layout](ConfigCheck::is_outgrown).
    pub(crate) fn check_is_not_outgrown(&self) -> Result<(), RequestError> {
        match self.config_check.is_outgrown(&self.view) {
            true => Err(unavailable(self.me, OwnerCause::Refilling)),
            false => Ok(()),
        }
    }

    pub(super) fn tick_config_check(&mut self, now_ns: u64) {
        let was_alone = self.config_check.is_new_and_alone();
        let was_waiting = self.config_check.deadline_ns().is_some();
        self.config_check.tick(now_ns);
        let has_waited = was_waiting && self.config_check.deadline_ns().is_none();
        if has_waited && has_lost_epoch(&self.view, self.marks.has_changed) {
            tracing::error!(
                "this node has lost its epoch file, and accepts no clients until another member supplies the layout. Start the other \
                 members. If all have lost the file, see \"A lost catalog\" in the manual"
            );
        }
        if self.config_check.is_new_and_alone() && !was_alone {
            tracing::warn!(
                "this node has a new directory, and no other member has answered. If the cluster has other members, it accepts clients \
                 only after they have confirmed its layout. Start them"
            );
        }
    }

    /// Records whether the sender has the same layout 1, if the message reveals that.
    pub(super) fn look_up(&mut self, peer: NodeId, message: &FactsMessage) {
        let (set, key) = (self.facts.set(), current_layout_key());
        let agrees = match message {
            FactsMessage::Digest { digest } if *digest == set.digest() => true,
            FactsMessage::Summaries { summaries } => {
                let theirs = summaries.iter().find(|summary| summary.key == key);
                theirs.is_none() || theirs == set.summary(&key).as_ref()
            }
            _ => return,
        };
        if !self.config_check.note_peer(peer, agrees) {
            return;
        }
        if !agrees {
            tracing::error!(
                %peer, name = self.name_of(peer),
                "treating this peer as down: its kvorum.toml has other initial members, zones, weights or partitions than this node's"
            );
        }
        self.outputs.push_back(ClusterOutput::UploadQuery(peer));
    }

    /// Starts serving or stops the node, once enough peers have reported.
    pub(super) fn decide_serving(&mut self) {
        let own = OwnState {
            view: &self.view,
            facts: self.facts.set(),
            has_had_epoch: self.marks.has_changed,
            knows_all_members: self.config.listen.dev_plaintext,
        };
        match self.config_check.decide(own) {
            Some(Decision::Serve) => self.outputs.push_back(ClusterOutput::Serves),
            Some(Decision::Stop) => self.outputs.push_back(ClusterOutput::Outvoted),
            None => {}
        }
    }
}
