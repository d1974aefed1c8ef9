//! Readiness: whether clients should be sent to this node, and whether the next node may be restarted or wiped.
//!
//! The runtime serves the decision at `/readyz`, and the simulator's operator acts on it. Both only gather the inputs.
//!
//! A problem of the whole cluster must not take all nodes out of service. Missing quorums therefore count only if they affect most
//! partitions. Buckets with one or two copies are ignored, because any failure costs them a quorum.

use std::collections::BTreeSet;

use kvorum_protocol::MergeRule;
use kvorum_ring::{ClassId, NodeId, PartitionId};
use kvorum_store::ShardStats;
use kvorum_store::clock::NS_PER_MS;

use crate::engine::ClusterView;
use crate::engine::planted::Planted;
use crate::limits;

/// With fewer owners, the failure of one leaves no majority.
const OWNERS_FOR_TOLERANCE: usize = 3;

/// The state of an owner, as the deciding node sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OwnerState {
    /// It cannot be reached.
    Down,
    /// It accepts writes, but does not vote for keys of `consensus` buckets.
    Rebuilding,
    /// It counts towards every quorum.
    Up,
}

/// The number of partitions for which a node reaches a quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorums {
    /// The partitions with a quorum.
    pub reached: u32,
    /// All partitions.
    pub partitions: u32,
}

impl Quorums {
    /// Counts the partitions that have a majority of owners up for the default replication factor, and a majority of voters for every
    /// `consensus` bucket.
    pub fn count(view: &ClusterView, state: impl Fn(NodeId) -> OwnerState) -> Quorums {
        let partitions = || view.layout().partitions().partitions();
        let all = partitions().count() as u32;
        // The usual case needs no walk over the buckets and the partitions.
        let layouts = std::iter::once(view.layout()).chain(view.epoch.target());
        let mut owners = layouts.flat_map(|layout| layout.members());
        if owners.all(|owner| state(owner.id) == OwnerState::Up) {
            return Quorums { reached: all, partitions: all };
        }
        let buckets = view.live_buckets().map(|(_, settings)| settings);
        let consensus_buckets = buckets.filter(|settings| settings.rule == MergeRule::Consensus);
        let voting: BTreeSet<ClassId> = consensus_buckets.map(|settings| settings.class).collect();
        let has_majority = |owners: &[NodeId], counts: fn(OwnerState) -> bool| {
            2 * owners.iter().filter(|owner| counts(state(**owner))).count() > owners.len()
        };
        let can_vote = |owners: &[NodeId]| {
            owners.len() < OWNERS_FOR_TOLERANCE || has_majority(owners, |it| it == OwnerState::Up)
        };
        let has_quorum = |partition: &PartitionId| {
            let owners = view.replica_sets(ClassId::default(), *partition).serving;
            let mut voters = voting.iter().map(|class| view.replica_sets(*class, *partition));
            has_majority(&owners, |it| it != OwnerState::Down)
                && voters.all(|sets| can_vote(&sets.serving) && can_vote(&sets.next))
        };
        Quorums { reached: partitions().filter(has_quorum).count() as u32, partitions: all }
    }
}

/// Whether a store counts for no read quorum yet, because it is rebuilding its records or its index.
pub fn is_rebuilding(store: &ShardStats) -> bool {
    store.rebuilding || store.reindexing
}

/// How long a store's disk has hung on one batch of writes, in milliseconds; `None` unless that is [too long](limits::HUNG_DISK_MS).
pub fn hung_ms(store: &ShardStats, now_ns: u64) -> Option<u64> {
    let waited_ms = now_ns.saturating_sub(store.committing_since_ns?) / NS_PER_MS;
    (waited_ms >= limits::HUNG_DISK_MS).then_some(waited_ms)
}

/// Everything that readiness depends on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NodeCondition {
    /// A graceful shutdown is in progress.
    pub is_stopping: bool,
    /// Peers and clients accept the certificate in use.
    pub has_valid_certificate: bool,
    /// The node accepts clients, because its peers have confirmed its layout.
    pub is_serving: bool,
    /// The result of [`Engine::is_stalled_behind`](crate::engine::Engine::is_stalled_behind).
    pub is_stalled_behind: bool,
    /// Whether [`hung_ms`] has a result.
    pub has_hung_disk: bool,
    /// The node has records of buckets that it no longer knows.
    pub has_lost_catalog: bool,
    /// The result of [`is_rebuilding`].
    pub is_rebuilding: bool,
    /// The result of [`Quorums::count`].
    pub quorums: Quorums,
    /// The result of [`Bulk::has_its_fragments`](crate::bulk::Bulk::has_its_fragments).
    pub has_fragments: bool,
    /// The result of [`Bulk::is_ready`](crate::bulk::Bulk::is_ready).
    pub has_passed_startup: bool,
    /// The result of [`Engine::awaits_vote`](crate::engine::Engine::awaits_vote).
    pub awaits_vote: bool,
}

/// Why a node is not ready.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unready {
    /// It takes no new requests.
    Stopping,
    /// Its certificate is expired, revoked or not yet valid.
    CertificateRefused,
    /// It does not accept clients yet.
    Starting,
    /// It cannot save a change that the other members have made.
    Stalled,
    /// Its disk completes no writes, so it counts towards no write quorum.
    DiskHung,
    /// It has lost the catalog. Replacing the disks would erase the evidence, and the cluster would start an empty one.
    CatalogLost,
    /// It may lack records.
    Rebuilding,
    /// It reaches no quorum for most partitions.
    BelowQuorum,
    /// It may lack fragments of large values.
    CheckingFragments,
    /// Its lost disk may have left writes with a single copy.
    AwaitingFullSync,
    /// Its votes do not count yet, so the catalog and `consensus` buckets may not survive the next node's outage.
    AwaitingVote,
}

impl NodeCondition {
    /// Decides whether the node is ready.
    ///
    /// # Errors
    /// The first reason that applies, in the order of the variants.
    pub fn decide(&self, planted: Option<Planted>) -> Result<(), Unready> {
        let Quorums { reached, partitions } = self.quorums;
        if self.is_stopping {
            Err(Unready::Stopping)
        } else if !self.has_valid_certificate {
            Err(Unready::CertificateRefused)
        } else if !self.is_serving {
            Err(Unready::Starting)
        } else if self.is_stalled_behind {
            Err(Unready::Stalled)
        } else if self.has_hung_disk {
            Err(Unready::DiskHung)
        } else if self.has_lost_catalog {
            Err(Unready::CatalogLost)
        } else if self.is_rebuilding && !Planted::ReadyWhileRebuilding.is_armed(planted) {
            Err(Unready::Rebuilding)
        } else if 2 * reached < partitions {
            Err(Unready::BelowQuorum)
        } else if !self.has_fragments {
            Err(Unready::CheckingFragments)
        } else if !self.has_passed_startup {
            Err(Unready::AwaitingFullSync)
        } else if self.awaits_vote && !Planted::ReadyWithoutVote.is_armed(planted) {
            Err(Unready::AwaitingVote)
        } else {
            Ok(())
        }
    }
}
