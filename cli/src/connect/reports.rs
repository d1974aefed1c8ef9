//! Asks nodes for what only they know: their status, and the large values that they have found at risk.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_client::pages::Pages;
use kvorum_client::{Client, ConnectError, ErrorKind, OperationError};
use kvorum_protocol::message::{PeerStatus, StatusDone, ValueAtRisk};
use kvorum_ring::NodeId;
use tokio::time::timeout;

/// The result of asking nodes for their status.
#[derive(Default)]
pub(crate) struct Survey {
    /// Each node's status, if it has answered in time.
    pub(crate) statuses: Vec<(NodeId, Option<StatusDone>)>,
    /// The nodes that run, but have answered with an error. One that is cut off does so if it cannot check a new token.
    pub(crate) refusing: Vec<NodeId>,
}

impl Survey {
    async fn of(
        client: &Client,
        nodes: impl IntoIterator<Item = NodeId>,
        patience: Duration,
    ) -> Survey {
        let ask = async |node| (node, timeout(patience, client.status_of(node)).await);
        let mut survey = Survey::default();
        for (node, answer) in join_all(nodes.into_iter().map(ask)).await {
            if matches!(&answer, Ok(Err(error)) if is_refusal(error)) {
                survey.refusing.push(node);
            }
            survey.statuses.push((node, answer.ok().and_then(Result::ok)));
        }
        survey
    }

    pub(crate) async fn of_members(client: &Client, patience: Duration) -> Survey {
        let members = Vec::from_iter(client.topology().nodes.iter().map(|node| node.id));
        Survey::of(client, members, patience).await
    }
}

fn is_refusal(error: &OperationError) -> bool {
    match &error.kind {
        ErrorKind::Answered { .. } => true,
        ErrorKind::NoNode(causes) => {
            causes.iter().any(|(_, cause)| matches!(cause, ConnectError::Refused(_)))
        }
        _ => false,
    }
}

/// Each node's status, if it has answered in time.
pub(crate) async fn statuses_of(
    client: &Client,
    nodes: impl IntoIterator<Item = NodeId>,
    patience: Duration,
) -> Vec<(NodeId, Option<StatusDone>)> {
    Survey::of(client, nodes, patience).await.statuses
}

/// The same for all members.
pub(crate) async fn statuses(
    client: &Client,
    patience: Duration,
) -> Vec<(NodeId, Option<StatusDone>)> {
    Survey::of_members(client, patience).await.statuses
}

/// All pages of the values that one node lists.
pub(crate) async fn values_at_risk(
    client: &Client,
    node: NodeId,
) -> Result<Vec<ValueAtRisk>, OperationError> {
    let (mut pages, mut values) = (Pages::new(), Vec::new());
    while let Some(page) = pages.next(|after| client.at_risk_of(node, after)).await? {
        values.extend(page.values);
    }
    Ok(values)
}

/// Whether a node reaches none of the other nodes that have answered. It may then have writes with W = 1 that no quorum read finds.
pub(crate) fn is_cut_off(status: &StatusDone, statuses: &[(NodeId, Option<StatusDone>)]) -> bool {
    let (reached, unreached) = count_running_peers(status, statuses);
    reached == 0 && unreached > 0
}

/// Whether a node reaches no more than half of the nodes that have answered, itself included. A split may leave it a few peers.
pub(crate) fn is_in_minority(
    status: &StatusDone,
    statuses: &[(NodeId, Option<StatusDone>)],
) -> bool {
    let (reached, unreached) = count_running_peers(status, statuses);
    unreached > reached
}

/// Of the other nodes that have answered: how many a node reaches, and how many it does not.
fn count_running_peers(
    status: &StatusDone,
    statuses: &[(NodeId, Option<StatusDone>)],
) -> (usize, usize) {
    let has_answered = |node| statuses.iter().any(|(other, it)| *other == node && it.is_some());
    let running = status.peers.iter().filter(|peer| has_answered(peer.node));
    let (reached, unreached): (Vec<_>, Vec<_>) = running.partition(|peer| peer.up);
    (reached.len(), unreached.len())
}

/// Whether a node has records that it has not compared with a peer since the two reconnected. A write with W = 1 may have no hint.
fn has_unshared_records(status: &StatusDone, statuses: &[(NodeId, Option<StatusDone>)]) -> bool {
    // Only the node with the lower id reports on a pair.
    let mut uncompared = BTreeSet::new();
    for (node, answer) in statuses {
        for peer in answer.iter().flat_map(|answer| &answer.peers).filter(|peer| peer.uncompared) {
            uncompared.extend([(*node, peer.node), (peer.node, *node)]);
        }
    }
    let may_lack = |peer: &PeerStatus| {
        peer.up && peer.may_lack && uncompared.contains(&(status.node.node, peer.node))
    };
    status.peers.iter().any(may_lack)
}

/// Describes each node that may have writes which are on too few owners for a scan to find them.
pub(crate) fn nodes_with_unseen_writes(
    client: &Client,
    statuses: &[(NodeId, Option<StatusDone>)],
) -> Vec<String> {
    let mut found = Vec::new();
    for (node, status) in statuses {
        let fault = match status {
            Some(status) if is_cut_off(status, statuses) => "is cut off from the others",
            Some(status) if is_in_minority(status, statuses) => "is cut off from the majority",
            Some(status) if status.node.hinted_keys > 0 => "holds hints",
            Some(status) if has_unshared_records(status, statuses) => {
                "has not completed anti-entropy since it reconnected to a peer"
            }
            Some(_) => continue,
            None => "does not answer",
        };
        found.push(format!("node {} {fault}", client.topology().name_of(*node)));
    }
    found
}
