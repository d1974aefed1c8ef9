//! Confirms that the owners have synced what a repair has compared. The comparison also sees writes that are only in memory.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_client::Client;
use kvorum_ring::NodeId;
use tokio::time::{sleep, timeout};

use crate::connect::reports::statuses;

/// The pause between two questions to a node that has yet to sync.
const POLL_PAUSE: Duration = Duration::from_millis(50);

/// The run of each node at the start of a repair. A restart may lose writes that were compared but not synced.
pub(super) struct Runs {
    by_node: BTreeMap<NodeId, u64>,
    patience: Duration,
}

impl Runs {
    pub(super) async fn ask(client: &Client, patience: Duration) -> Runs {
        let answers = statuses(client, patience).await.into_iter();
        let by_node = answers.filter_map(|(node, status)| Some((node, status?.node.run))).collect();
        Runs { by_node, patience }
    }

    /// Waits until these nodes have synced their writes so far. Returns those that have not confirmed it, or have restarted.
    pub(super) async fn unsynced(&self, client: &Client, nodes: Vec<NodeId>) -> Vec<NodeId> {
        let unless_synced = async |node| {
            let confirmed = timeout(self.patience, self.await_sync(client, node)).await;
            (confirmed != Ok(true)).then_some(node)
        };
        join_all(nodes.into_iter().map(unless_synced)).await.into_iter().flatten().collect()
    }

    async fn await_sync(&self, client: &Client, node: NodeId) -> bool {
        let mut awaited = None;
        loop {
            let Ok(status) = client.status_of(node).await else { return false };
            if self.by_node.get(&node) != Some(&status.node.run) {
                return false;
            }
            // An earlier release does not report its syncs.
            let Some(log) = &status.log else { return true };
            if log.synced >= *awaited.get_or_insert(log.newest) {
                return true;
            }
            sleep(POLL_PAUSE).await;
        }
    }
}
