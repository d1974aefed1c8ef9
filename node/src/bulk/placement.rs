//! Placement: chooses the holders and the erasure coding of a new part.
//!
//! A part names a partition, and is stored on that partition's preference list: six nodes across as many zones as possible, or all nodes of
//! a smaller cluster. Nodes that are down or cannot write are skipped. The part gets the cheapest coding that gives it the required
//! tolerance on the remaining nodes (`tolerance.rs`).
//!
//! Placement uses the layout in force, because a change can be cancelled during its copy phase. Nothing is therefore placed on a node that
//! is joining, is leaving or holds no data.

use kvorum_protocol::message::{OwnerCause, OwnerFailure, RequestError};
use kvorum_protocol::{Coding, PartId, PartPlace, RecordKey, limits as bounds};
use kvorum_ring::{ClassId, NodeId, PartitionId};

use crate::bulk::message::Refusal;
use crate::bulk::task::Turn;
use crate::bulk::tolerance::Policy;
use crate::engine::ClusterView;

/// The class whose preference lists are used for all parts. It always exists.
pub(super) const CLASS: ClassId = ClassId(0);

/// How many random partitions are tried, to find one whose nodes are all reachable.
const DRAWS: u32 = 16;

/// The nodes that store a partition's parts: its preference list, with removed nodes replaced by other members of the layout.
pub fn row(view: &ClusterView, partition: PartitionId) -> Vec<NodeId> {
    let Some(preference) = view.layout().preference(CLASS, partition) else { return Vec::new() };
    let members = view.layout().members();
    let (before, behind) = members.split_at(partition.0 as usize % members.len().max(1));
    let others = behind.iter().chain(before).map(|member| member.id);
    let others = others.filter(|node| preference.nodes().all(|other| other != *node));
    let nodes = preference.nodes().chain(others).filter(|node| !view.epoch.gone.contains(node));
    nodes.take(preference.nodes().count()).collect()
}

/// Chooses where to store a part of a key's value.
///
/// # Errors
/// `Unavailable` when the nodes that can be reached cannot give the part the minimum tolerance.
pub(crate) fn place(
    turn: &mut Turn<'_>,
    key: &RecordKey,
    number: u32,
) -> Result<PartPlace, RequestError> {
    let (policy, partitions) = (turn.policy(key), turn.view.layout().partitions().get());
    let mut best: Option<(Rank, PartitionId, Coding, Vec<NodeId>)> = None;
    let mut last = Vec::new();
    for _ in 0..DRAWS {
        let partition = PartitionId((turn.draws.next() % u64::from(partitions)) as u32);
        last = row(turn.view, partition);
        let Some((rank, coding, nodes)) = choose(turn, &policy, &last) else { continue };
        let is_whole = rank == (false, 0);
        if best.as_ref().is_none_or(|(best, ..)| rank < *best) {
            best = Some((rank, partition, coding, nodes));
        }
        if is_whole {
            break;
        }
    }
    let Some((_, partition, coding, nodes)) = best else {
        let down = last.iter().filter(|node| !turn.reaches(**node));
        let causes: Vec<OwnerFailure> =
            down.map(|node| OwnerFailure { node: *node, cause: OwnerCause::Unreachable }).collect();
        let got = (last.len() - causes.len()) as u8;
        let needed = (policy.minimum.nodes as u8).max(got) + 1;
        return Err(RequestError::Unavailable { needed, got, causes });
    };
    let holders = policy.holders(coding.fragments(), &nodes);
    Ok(PartPlace { id: PartId(turn.draws.next()), number, partition, coding, holders })
}

/// Ranks a placement: whether it uses nodes whose last write failed, then how many nodes it omits. Lower is better.
type Rank = (bool, usize);

/// Chooses a part's holders from a preference list, and its coding.
///
/// A slow node is omitted only if the coding stays the same. A node whose last write failed is used only as a last resort: it may have
/// space again, and if not, the client gets the real error.
fn choose(turn: &Turn<'_>, policy: &Policy, row: &[NodeId]) -> Option<(Rank, Coding, Vec<NodeId>)> {
    let (now, avoid_ms) = (turn.now, turn.options.avoid_ms);
    let without = |nodes: &[NodeId], is_out: &dyn Fn(NodeId) -> bool| -> Vec<NodeId> {
        nodes.iter().copied().filter(|node| !is_out(*node)).collect()
    };
    let reachable = without(row, &|node| !turn.reaches(node));
    let writing = without(&reachable, &|node| turn.peers.has_refused(node, now, avoid_ms));
    let quick = without(&writing, &|node| turn.peers.is_avoided(node, now));
    let with = |nodes: Vec<NodeId>, is_doubtful: bool| {
        let coding = policy.coding(&nodes, turn.options.piece_bytes)?;
        Some(((is_doubtful, row.len() - nodes.len()), coding, nodes))
    };
    let Some(usual) = with(writing, false) else { return with(reachable, true) };
    with(quick, false).filter(|quick| quick.1 == usual.1).or(Some(usual))
}

/// Whether a node of this or a later release could have issued the placement that a client sent.
pub(crate) fn is_valid(place: &PartPlace, view: &ClusterView) -> bool {
    // Holders may have left since the placement was issued, and this node may know new members only by their ids.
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

/// The error for a write that too few holders accepted.
pub(crate) fn too_few(coding: Coding, held: usize, refusals: &[(NodeId, Refusal)]) -> RequestError {
    if refusals.iter().any(|(_, refusal)| refusal.cause() == OwnerCause::DiskFull) {
        return RequestError::DiskFull;
    }
    let failure = |(node, refusal): &(NodeId, Refusal)| {
        let cause = if refusal.is_disk_failure() { OwnerCause::DiskError } else { refusal.cause() };
        OwnerFailure { node: *node, cause }
    };
    RequestError::Unavailable {
        needed: u8::try_from(coding.fragments()).unwrap_or(u8::MAX),
        got: u8::try_from(held).unwrap_or(u8::MAX),
        causes: refusals.iter().map(failure).collect(),
    }
}
