//! Which nodes hold the fragments of a part, and when enough of them do.
//!
//! A part names a partition, and its fragments lie on that partition's owners and fallbacks: six nodes, or all where there are fewer. Each of
//! them holds as many as the others or one more, no matter which. A node that is away is left out, and the others take its share. So 4 + 2
//! bears the loss of any one node wherever three can be reached, and of two where six can. With two nodes a part is mirrored.
//!
//! The layout is the one that is in force: while records are copied for another one, that may still be cancelled. So nothing is placed on a node
//! that joins, leaves or holds no data.

use std::collections::BTreeSet;

use kvorum_protocol::message::{OwnerFailure, RequestError};
use kvorum_protocol::{Coding, PartId, PartPlace, limits as bounds};
use kvorum_ring::{ClassId, NodeId, PartitionId};

use super::message::Refusal;
use super::task::Turn;
use crate::engine::ClusterView;

/// The class in whose table parts are placed. It always exists.
const CLASS: ClassId = ClassId(0);

/// Partitions that are drawn for a part at most, to find one all of whose nodes can be reached.
const DRAWS: u32 = 16;

/// Fragments that hold bytes, and computed ones, where three nodes or more can be reached.
const SPREAD: (u8, u8) = (4, 2);

/// The nodes that hold the fragments of a partition's parts. Other members of the layout take the places of those that are gone.
pub fn row(view: &ClusterView, partition: PartitionId) -> Vec<NodeId> {
    let Some(preference) = view.layout().preference(CLASS, partition) else { return Vec::new() };
    let members = view.layout().members();
    let (before, behind) = members.split_at(partition.0 as usize % members.len().max(1));
    let others = behind.iter().chain(before).map(|member| member.id);
    let others = others.filter(|node| preference.nodes().all(|other| other != *node));
    let nodes = preference.nodes().chain(others).filter(|node| !view.epoch.gone.contains(node));
    nodes.take(preference.nodes().count()).collect()
}

/// Chooses where to store a part.
///
/// # Errors
/// `Unavailable` when so few nodes can be reached that the loss of one would be the loss of the part.
pub(super) fn place(turn: &mut Turn<'_>, number: u32) -> Result<PartPlace, RequestError> {
    let partitions = u64::from(turn.view.layout().partitions().get());
    let mut best: Option<(PartitionId, Vec<NodeId>, usize)> = None;
    for _ in 0..DRAWS {
        let partition = PartitionId((turn.draws.next() % partitions) as u32);
        let row = row(turn.view, partition);
        let (now, width) = (turn.now, row.len());
        let reachable = || row.iter().copied().filter(|node| turn.reaches(*node));
        let mut nodes: Vec<NodeId> =
            reachable().filter(|node| !turn.peers.is_avoided(*node, now)).collect();
        if nodes.len() < width.min(3) {
            nodes = reachable().collect();
        }
        let found = nodes.len();
        if best.as_ref().is_none_or(|(_, best, _)| best.len() < found) {
            best = Some((partition, nodes, width));
        }
        if found == width {
            break;
        }
    }
    let (partition, nodes, width) = best.ok_or(RequestError::WrongLayout)?;
    let (data, parity) = match (nodes.len(), width) {
        (3.., _) => SPREAD,
        (2, _) => (1, 1),
        (1, 1) => (1, 0),
        (got, _) => {
            let got = u8::try_from(got).unwrap_or(u8::MAX);
            return Err(RequestError::Unavailable { needed: 2, got, causes: Vec::new() });
        }
    };
    let coding = Coding { data, parity, piece_bytes: turn.options.piece_bytes };
    let holders = nodes.iter().copied().cycle().take(coding.fragments()).collect();
    Ok(PartPlace { id: PartId(turn.draws.next()), number, partition, coding, holders })
}

/// Whether a client's place can be one that a node gave it, of this release or a later one.
pub(super) fn is_valid(place: &PartPlace, view: &ClusterView) -> bool {
    // Since the place was given some may have gone, and of those that have joined this node may know only the ids.
    let is_member = |node: &NodeId| {
        view.member(*node).is_some()
            || view.epoch.gone.contains(node)
            || view.layout().member(*node).is_some()
    };
    place.coding.is_valid()
        && (place.number as usize) < bounds::PARTS
        && place.holders.len() == place.coding.fragments()
        && place.holders.iter().all(is_member)
}

/// Whether the loss of any one node leaves enough of a part with these fragments. Where a single node makes up the cluster, that it holds the
/// part has to do.
pub(super) fn is_safe(coding: Coding, held: &BTreeSet<(u8, NodeId)>) -> bool {
    let needed = usize::from(coding.data);
    let without = |lost: Option<NodeId>| {
        let left = held.iter().filter(|(_, node)| Some(*node) != lost).map(|(index, _)| *index);
        left.collect::<BTreeSet<u8>>().len()
    };
    let bears = |node: &NodeId| without(Some(*node)) >= needed;
    match coding.parity {
        0 => without(None) >= needed,
        _ => !held.is_empty() && held.iter().all(|(_, node)| bears(node)),
    }
}

/// What a client is told when too few holders took something.
pub(super) fn too_few(coding: Coding, held: usize, refusals: &[(NodeId, Refusal)]) -> RequestError {
    if refusals.iter().any(|(_, refusal)| *refusal == Refusal::Full) {
        return RequestError::DiskFull;
    }
    let failure =
        |(node, refusal): &(NodeId, Refusal)| OwnerFailure { node: *node, cause: refusal.cause() };
    RequestError::Unavailable {
        needed: u8::try_from(coding.fragments()).unwrap_or(u8::MAX),
        got: u8::try_from(held).unwrap_or(u8::MAX),
        causes: refusals.iter().map(failure).collect(),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::Coding;
    use kvorum_ring::NodeId;

    use super::is_safe;

    fn held(coding: (u8, u8), nodes: &[u128]) -> bool {
        let coding = Coding { data: coding.0, parity: coding.1, piece_bytes: 1 };
        let held = nodes.iter().enumerate();
        is_safe(coding, &held.map(|(index, node)| (index as u8, NodeId(*node))).collect())
    }

    #[test]
    fn a_part_is_safe_when_any_one_node_may_be_lost() {
        assert!(held((4, 2), &[1, 2, 3, 4, 5, 6]));
        assert!(held((4, 2), &[1, 2, 3, 4, 5]), "one is away");
        assert!(held((4, 2), &[1, 2, 3, 1, 2, 3]), "three nodes");
        assert!(held((4, 2), &[1, 2, 3, 4, 1, 2]), "two of six are away");
        assert!(!held((4, 2), &[1, 2, 3, 4]));
        assert!(!held((4, 2), &[1, 2, 1, 2, 1, 2]));
        assert!(!held((4, 2), &[1, 1, 1, 2, 3, 4]));
        assert!(held((1, 1), &[1, 2]) && !held((1, 1), &[1]) && !held((1, 1), &[]));
        assert!(held((1, 0), &[1]) && !held((1, 0), &[]));
    }
}
