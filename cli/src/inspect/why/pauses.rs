//! Finds the paused tasks that would otherwise repair or remove a key's records.

use std::time::Duration;

use kvorum_client::Client;
use kvorum_protocol::message::{TaskKind, WhyDone};
use kvorum_ring::NodeId;
use tokio::time::timeout;

use crate::connect::together;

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

/// The nodes that have reported on the key and have such tasks paused, each with those tasks.
pub(super) async fn ask(client: &Client, done: &WhyDone) -> Vec<(NodeId, Vec<TaskKind>)> {
    let asking = done.testimonies.iter().map(|report| {
        let (client, node) = (client.clone(), report.node);
        async move {
            let tasks = timeout(TIMEOUT, client.status_of(node)).await.ok()?.ok()?.tasks;
            let is_paused =
                |kind: &TaskKind| tasks.iter().any(|task| task.paused && task.name == kind.name());
            let kinds: Vec<TaskKind> = KINDS.into_iter().filter(is_paused).collect();
            (!kinds.is_empty()).then_some((node, kinds))
        }
    });
    together(asking).await.into_iter().flatten().collect()
}
