//! The configuration check: decides when a starting node may serve clients.
//!
//! A starting node may be misconfigured, behind or removed. It therefore accepts clients once a majority has the same initial layout and it
//! has caught up with them, or after they have had some time to object.
//!
//! An initial member without saved metadata cannot tell a new cluster from a disk lost years later. So it never serves on its own. It
//! waits for all members, and after that time for a majority, or for one peer that remembers its earlier store. A sole initial member has
//! nobody to wait for.
//!
//! The decision is pure, and the simulator runs it. `runtime/cluster/config_check.rs` compares the layouts.

use std::collections::BTreeMap;

use kvorum_gossip::FactSet;
use kvorum_ring::NodeId;

use crate::engine::ClusterView;
use crate::engine::planted::Planted;
use crate::lost_stores;

/// What a node has heard from its peers since its start, and whether it serves.
#[derive(Debug)]
pub struct ConfigCheck {
    me: NodeId,
    /// Whether each peer last reported the same layout 1.
    peers: BTreeMap<NodeId, bool>,
    /// Layout 1 was derived at this start, and no majority has confirmed it. It is not saved before the node serves, so that wrong settings
    /// can be corrected.
    is_new: bool,
    /// How long to wait for peers, and when that ends. The first tick starts the wait.
    wait_ns: u64,
    until_ns: Option<u64>,
    has_waited: bool,
    /// The highest epoch seen in a peer's message.
    latest_epoch: u64,
    /// The same for the catalog's revision. Peers drop a revocation once it is in the catalog, so a node must not serve with an older one.
    latest_revision: u64,
    serves: bool,
    planted: Option<Planted>,
}

/// The node's own state, on which the decision also depends.
#[derive(Clone, Copy)]
pub struct OwnState<'a> {
    /// Its members, epoch and catalog.
    pub view: &'a ClusterView,
    /// Its cluster metadata.
    pub facts: &'a FactSet,
    /// The metadata says that the node has had an epoch above 0.
    pub has_had_epoch: bool,
    /// No node can have joined the initial members before this start, as under `kv dev`.
    pub knows_all_members: bool,
}

/// What the node must do now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// Start accepting clients.
    Serve,
    /// Stop: the initial layout that it has just derived differs from the majority's.
    Stop,
}

/// Whether a node has lost its epoch file and is back in epoch 0, whose layout may be outdated. It must wait for another member's epoch.
pub(crate) fn has_lost_epoch(view: &ClusterView, has_had_epoch: bool) -> bool {
    has_had_epoch && view.epoch.number == 0 && view.members.len() > 1
}

impl ConfigCheck {
    /// `is_new` says that the node has no saved metadata. Its peers have `wait_ns` to object.
    pub fn new(me: NodeId, is_new: bool, wait_ns: u64, planted: Option<Planted>) -> ConfigCheck {
        ConfigCheck {
            me,
            peers: BTreeMap::new(),
            is_new,
            wait_ns,
            until_ns: None,
            has_waited: false,
            latest_epoch: 0,
            latest_revision: 0,
            serves: false,
            planted,
        }
    }

    /// Whether the node accepts clients.
    pub fn serves(&self) -> bool {
        self.serves
    }

    /// Whether the cluster metadata may be saved. A node adopts an epoch only once that file records it, so a new node that has an epoch
    /// to record must save before it serves.
    pub fn may_save(&self, has_epoch_to_record: bool) -> bool {
        self.serves || !self.is_new || has_epoch_to_record && self.has_matching_peer()
    }

    /// Whether a peer has the same layout 1, if that is known.
    pub fn matches(&self, peer: NodeId) -> Option<bool> {
        self.peers.get(&peer).copied()
    }

    fn has_matching_peer(&self) -> bool {
        self.peers.values().any(|matches| *matches)
    }

    /// Whether the node has a new directory, and has waited without an answer from any peer.
    pub fn is_new_and_alone(&self) -> bool {
        self.has_waited && self.is_new && self.peers.is_empty()
    }

    /// The end of the wait for peers, or `None` if the node is not waiting.
    pub fn deadline_ns(&self) -> Option<u64> {
        self.until_ns.filter(|_| !self.has_waited && !self.serves)
    }

    /// Call at the start, and at the [deadline](ConfigCheck::deadline_ns).
    pub fn tick(&mut self, now_ns: u64) {
        let until_ns = *self.until_ns.get_or_insert(now_ns.saturating_add(self.wait_ns));
        self.has_waited = now_ns >= until_ns;
    }

    /// Records the epoch and the catalog revision of a peer's message. A peer sends them before its metadata.
    pub fn note_stamp(&mut self, epoch: u64, revision: u64) {
        self.latest_epoch = self.latest_epoch.max(epoch);
        self.latest_revision = self.latest_revision.max(revision);
    }

    /// Records whether a peer has the same layout 1. Returns whether it has begun or ceased to differ.
    pub fn note_peer(&mut self, peer: NodeId, matches: bool) -> bool {
        self.peers.insert(peer, matches).unwrap_or(true) != matches
    }

    /// Decides once enough peers have reported. Call after every change of the inputs.
    pub fn decide(&mut self, own: OwnState<'_>) -> Option<Decision> {
        let (view, members) = (own.view, &own.view.members);
        let count =
            |verdict| members.iter().filter(|it| self.matches(it.id) == Some(verdict)).count();
        let (with, against) = (count(true) + 1, count(false));
        let is_outvoted = 2 * against > members.len();
        if is_outvoted && self.is_new {
            return Some(Decision::Stop);
        }
        let is_doubted = is_outvoted || (self.is_new && against > 0);
        let has_majority = 2 * with > members.len();
        // A sole initial member waits for nodes that may have joined.
        let has_all = with == members.len() && (with > 1 || own.knows_all_members);
        let is_confirmed = if self.is_new { has_all } else { has_majority };
        let has_caught_up = view.epoch.number >= self.latest_epoch
            && view.position().revision >= self.latest_revision
            || Planted::ServesBehind.is_armed(self.planted);
        let may_serve = match (self.has_waited, self.is_new) {
            (false, _) => is_confirmed && has_caught_up,
            (true, false) => has_majority || !is_doubted,
            (true, true) if Planted::ServesAlone.is_armed(self.planted) => has_caught_up,
            (true, true) => {
                has_caught_up && (has_majority || !is_doubted && self.is_remembered(own.facts))
            }
        };
        let begins = !self.serves && !has_lost_epoch(view, own.has_had_epoch) && may_serve;
        self.serves |= begins;
        if has_majority && self.serves {
            self.is_new = false;
        }
        begins.then_some(Decision::Serve)
    }

    /// Whether a node that may already serve has just learned that the cluster has outgrown its initial layout. Until it has adopted
    /// the later epoch, it would answer as an empty cluster. Clients no longer notice that, because it now lists all members.
    pub fn is_outgrown(&self, view: &ClusterView) -> bool {
        let has_later_members = view.members.len() > view.epoch.layout.members().len();
        view.epoch.number == 0 && self.latest_epoch > 0 && has_later_members
    }

    /// Whether a peer has sent the entry of an earlier store of this node, which shows that it has the cluster's metadata.
    fn is_remembered(&self, facts: &FactSet) -> bool {
        lost_stores::count(facts, self.me) > 1 && self.has_matching_peer()
    }

    /// Skips the check.
    #[cfg(test)]
    pub(crate) fn serve(&mut self) {
        self.serves = true;
    }
}
