//! The configuration check: verifies that peers have the same initial layout, and decides when this node may serve.
//!
//! Initial members with different settings derive different layouts with the same number. The first metadata exchange reveals that, in
//! every release. Such a peer is treated as down, and no metadata or records pass between the two.
//!
//! A starting node may be misconfigured, behind or removed. It therefore accepts clients once a majority matches and it has caught up with
//! them, or after they have had [`limits::CONFIG_CHECK_WITHIN`] to object.
//!
//! An initial member without saved metadata cannot tell a new cluster from a disk lost years later. So it never serves on its own. It
//! waits for all members, and after that time for a majority, or for one peer that remembers its earlier store. A sole initial member has
//! nobody to wait for.

use std::collections::BTreeMap;

use kvorum_gossip::{Fact, FactKind, FactVersion, FactsMessage};
use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;

use crate::epoch::CatalogPhase;
use crate::runtime::cluster::initial_layout::current_layout_key;
use crate::runtime::cluster::{Cluster, ClusterOutput};
use crate::runtime::limits;

pub(super) struct ConfigCheck {
    /// Whether each peer last reported the same layout 1.
    peers: BTreeMap<NodeId, bool>,
    /// Layout 1 was derived at this start, and no majority has confirmed it. It is not saved before the node serves, so that wrong settings
    /// can be corrected.
    is_new: bool,
    /// When to stop waiting for peers. Set by the first tick.
    until_ns: Option<u64>,
    has_waited: bool,
    /// The highest epoch seen in a peer's message.
    latest: u64,
    /// The same for the catalog's revision. Peers drop a revocation once it is in the catalog, so a node must not serve with an older one.
    latest_revision: u64,
    serves: bool,
}

impl ConfigCheck {
    pub(super) fn new(is_new: bool) -> ConfigCheck {
        ConfigCheck {
            peers: BTreeMap::new(),
            is_new,
            until_ns: None,
            has_waited: false,
            latest: 0,
            latest_revision: 0,
            serves: false,
        }
    }

    /// Whether the node accepts clients.
    pub(super) fn serves(&self) -> bool {
        self.serves
    }

    /// Whether the cluster metadata may be saved.
    pub(super) fn may_save(&self) -> bool {
        self.serves || !self.is_new
    }

    /// Whether any peer has the same layout 1.
    pub(super) fn has_matching_peer(&self) -> bool {
        self.peers.values().any(|agrees| *agrees)
    }

    /// The end of the wait for peers, or `None` if the node is not waiting.
    pub(super) fn deadline_ns(&self) -> Option<u64> {
        self.until_ns.filter(|_| !self.has_waited && !self.serves)
    }

    pub(super) fn tick(&mut self, now_ns: u64) {
        let within_ns = u64::try_from(limits::CONFIG_CHECK_WITHIN.as_nanos()).unwrap_or(u64::MAX);
        let until_ns = *self.until_ns.get_or_insert(now_ns.saturating_add(within_ns));
        let has_waited_before = std::mem::replace(&mut self.has_waited, now_ns >= until_ns);
        if self.has_waited && !has_waited_before && self.is_new && self.peers.is_empty() {
            tracing::warn!(
                "this node has a new directory, and no other member has answered. If the cluster has other members, it accepts clients \
                 only after they have confirmed its layout. Start them"
            );
        }
    }

    /// Whether an entry may be exchanged with a peer. Entries derived from settings wait until the settings are known to match.
    fn lets_pass(&self, peer: NodeId, fact: &Fact) -> bool {
        let is_written = fact.version != FactVersion::DERIVED;
        let is_shared = !matches!(fact.key.kind, FactKind::CURRENT_LAYOUT | FactKind::KEPT);
        is_shared && self.peers.get(&peer).copied().unwrap_or(is_written)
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
}

impl Cluster {
    /// Whether a peer's settings give a different layout 1, or its release would corrupt the records of `consensus` buckets or ignore the
    /// catalog.
    pub(crate) fn has_config_mismatch(&self, peer: NodeId) -> bool {
        let (epoch, lacking) = (&self.view.epoch, self.lacking_features.get(&peer));
        let lacks = |features| lacking.is_some_and(|it| Features(*it).contains(features));
        self.config_check.peers.get(&peer) == Some(&false)
            || epoch.consensus.is_some() && lacks(Features::CONSENSUS)
            || epoch.catalog != CatalogPhase::Absent && lacks(Features::CATALOG)
    }

    /// Records the epoch and the catalog revision of a peer's message.
    pub(crate) fn note_stamp(&mut self, epoch: u64, revision: u64) {
        let check = &mut self.config_check;
        check.latest = check.latest.max(epoch);
        check.latest_revision = check.latest_revision.max(revision);
    }

    /// Records whether the sender has the same layout 1, if the message reveals that.
    pub(super) fn judge(&mut self, peer: NodeId, message: &FactsMessage) {
        let (set, key) = (self.facts.set(), current_layout_key());
        let agrees = match message {
            FactsMessage::Digest { digest } if *digest == set.digest() => true,
            FactsMessage::Summaries { summaries } => {
                let theirs = summaries.iter().find(|summary| summary.key == key);
                theirs.is_none() || theirs == set.summary(&key).as_ref()
            }
            _ => return,
        };
        if self.config_check.peers.insert(peer, agrees).unwrap_or(true) == agrees {
            return;
        }
        if !agrees {
            tracing::error!(
                %peer, name = self.name_of(peer),
                "treating this peer as down: its kvorum.toml has other initial members, zones, weights or partitions than this node's"
            );
        }
        self.outputs.push_back(ClusterOutput::Judged(peer));
    }

    /// Starts serving or stops the node, once enough peers have reported.
    pub(super) fn decide_serving(&mut self) {
        let ConfigCheck { peers, is_new, has_waited, serves, latest, .. } = &self.config_check;
        let members = &self.view.members;
        let count =
            |verdict| members.iter().filter(|it| peers.get(&it.id) == Some(&verdict)).count();
        let (with, against) = (count(true) + 1, count(false));
        let is_outvoted = 2 * against > members.len();
        if is_outvoted && *is_new {
            return self.outputs.push_back(ClusterOutput::Outvoted);
        }
        let is_doubted = is_outvoted || (*is_new && against > 0);
        // The epoch file is lost, and layout 1 is known to be outdated.
        let is_behind = self.marks.has_changed && self.view.epoch.number == 0 && members.len() > 1;
        let has_majority = 2 * with > members.len();
        // A sole initial member waits for nodes that may have joined, except under `kv dev`, where none can join before the first start.
        let has_all = with == members.len() && (with > 1 || self.config.listen.dev_plaintext);
        let is_confirmed = if *is_new { has_all } else { has_majority };
        let has_caught_up = self.view.epoch.number >= *latest
            && self.view.position().revision >= self.config_check.latest_revision;
        let may_serve = match (has_waited, is_new) {
            (false, _) => is_confirmed && has_caught_up,
            (true, false) => has_majority || !is_doubted,
            (true, true) => {
                has_caught_up && (has_majority || !is_doubted && self.is_remembered_by_peer())
            }
        };
        if !serves && !is_behind && may_serve {
            self.serve();
        }
        self.config_check.is_new &= !(has_majority && self.config_check.serves);
    }

    /// Whether a peer has sent the entry of an earlier store of this node, which shows that it has the cluster's metadata.
    fn is_remembered_by_peer(&self) -> bool {
        let is_own = |fact: &&Fact| fact.key.name.starts_with(&self.me.to_bytes());
        let own_stores = self.facts.set().of_kind(FactKind::STORE).filter(is_own).count();
        own_stores > 1 && self.config_check.has_matching_peer()
    }

    /// Starts accepting clients.
    pub(super) fn serve(&mut self) {
        self.config_check.serves = true;
        self.outputs.push_back(ClusterOutput::Serves);
    }
}
