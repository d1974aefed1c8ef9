//! Export, import, backup, restore and mirror: copy keys by comparing their state.
//!
//! An [`export`] is JSON Lines ([`mod@line`]) in a fixed order, so equal clusters have equal exports. A [`backup`] or [`mirror`] lists keys
//! with their digests ([`scan`]), and reads only those that differ. [`import`], restore and mirror all [`mod@write`] keys as ordinary new
//! versions. Vector clocks are never copied: the source forgets tombstones that the target would still need.

pub(crate) mod backup;
mod buckets;
mod directory;
mod disks;
pub(crate) mod export;
mod followed_nodes;
pub(crate) mod import;
pub(crate) mod line;
pub(crate) mod mirror;
mod planted;
mod scan;
pub(crate) mod write;
mod write_times;

use std::collections::BTreeSet;
use std::time::Duration;

use kvorum_client::Client;

use crate::connect::reports::statuses;

/// How long a warning waits for a node's status.
const STATUS_PATIENCE: Duration = Duration::from_secs(2);

/// A mirror or a backup accepts that fewer keys vanish all at once, as released locks do.
const GUARDED_DELETES: usize = 10;

/// The ids of a cluster's nodes. Two clusters may have the same name, but they share no node.
fn members(client: &Client) -> BTreeSet<String> {
    client.topology().nodes.iter().map(|node| disks::name_of(node.id)).collect()
}

/// Whether a cluster is the one that had the `earlier` members. All of them may have been replaced since.
async fn is_same_cluster(client: &Client, earlier: &BTreeSet<String>) -> bool {
    if earlier.is_empty() {
        return false;
    }
    if !earlier.is_disjoint(&members(client)) {
        return true;
    }
    let answers = statuses(client, STATUS_PATIENCE).await;
    let mut departed =
        answers.iter().flat_map(|(_, status)| status).flat_map(|status| &status.departed);
    departed.any(|departed| earlier.contains(&disks::name_of(departed.node)))
}
