//! Selects the source nodes and partitions for a rebuild or streaming.

use std::collections::BTreeMap;

use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;

use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::{ClassPartition, ClusterView};
use crate::engine::planted::Planted;

/// Why a node fetches partitions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Reason {
    /// It is an owner in a new layout. It reads every old owner, because any of them may have missed a write. An existing owner does so
    /// only if the replica set shrinks: otherwise read quorums do not get smaller.
    Copying,
    /// It lost records during a handover, and reads the former owners first. Any record that they have already removed is on the owners.
    LostFromFormer,
    /// It lost records, and reads all other owners.
    Lost,
}

/// The nodes to read, each with its partitions.
pub(super) fn sources(
    view: &ClusterView,
    me: NodeId,
    reason: Reason,
    planted: Option<Planted>,
) -> BTreeMap<NodeId, Vec<ClassPartition>> {
    let mut sources: BTreeMap<NodeId, Vec<ClassPartition>> = BTreeMap::new();
    for (class, partition) in view.partitions() {
        if !view.owns(me, class, partition) {
            continue;
        }
        let replicas = view.replica_sets(class, partition);
        let mut nodes = match reason {
            Reason::Copying => {
                let shrinks = replicas.shrinks() && !Planted::GainersOnly.is_armed(planted);
                let copies =
                    replicas.next.contains(&me) && (shrinks || !replicas.serving.contains(&me));
                if copies { replicas.serving } else { Owners::new() }
            }
            Reason::LostFromFormer => {
                let mut holders = view.holders(class, partition);
                holders.retain(|node| view.has_owned(*node, class, partition));
                holders
            }
            Reason::Lost => replicas.owners(),
        };
        if view.is_orphaned((class, partition)) {
            // Earlier releases serve only the partitions that they own.
            let members = view.members.iter().filter(|it| it.features.contains(Features::CATALOG));
            for member in members {
                if !nodes.contains(&member.id) {
                    nodes.push(member.id);
                }
            }
        }
        nodes.retain(|node| *node != me && !view.epoch.gone.contains(node));
        nodes
            .into_iter()
            .for_each(|node| sources.entry(node).or_default().push((class, partition)));
    }
    sources
}
