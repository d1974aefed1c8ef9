//! Finds what keeps the nodes from repairing or removing a key's records: paused tasks, or a full disk.

use std::time::Duration;

use kvorum_client::Client;
use kvorum_protocol::message::{CatalogState, DiskRoom, StatusDone, TaskKind};
use kvorum_ring::NodeId;

use crate::connect::reports::statuses_of;
use crate::inspect::tasks;
use crate::state::health::Trouble;

/// The timeout for a node's status, which is optional.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The tasks that change a key's replicas.
const KINDS: [TaskKind; 6] = [
    TaskKind::Hints,
    TaskKind::Exchanges,
    TaskKind::Refills,
    TaskKind::Healings,
    TaskKind::Moves,
    TaskKind::Reclaims,
];

/// A sentence for each obstacle on these nodes.
pub(in crate::inspect) async fn ask(
    client: &Client,
    nodes: impl Iterator<Item = NodeId>,
) -> Vec<String> {
    let mut obstacles = Vec::new();
    for (node, status) in statuses_of(client, nodes, TIMEOUT).await {
        if let Some(status) = status {
            obstacles.extend(sentences(&client.topology().name_of(node), &status));
        }
    }
    obstacles
}

fn sentences(name: &str, status: &StatusDone) -> Vec<String> {
    let mut sentences = Vec::new();
    if status.catalog.as_ref().is_some_and(|it| it.state == CatalogState::Stalled) {
        sentences.push(format!("{name} {}", Trouble::Stalled.remark()));
    } else if status.node.disk == DiskRoom::Full {
        sentences.push(format!("{name} stores no new values, because its disk is full"));
    }
    let is_paused =
        |kind: &TaskKind| status.tasks.iter().any(|task| task.paused && task.name == kind.name());
    let paused: Vec<&str> = KINDS.into_iter().filter(is_paused).map(tasks::label).collect();
    if !paused.is_empty() {
        let paused = paused.join(", ");
        sentences.push(format!("{name} has paused {paused}: kv tasks resume --node {name}"));
    }
    sentences
}
