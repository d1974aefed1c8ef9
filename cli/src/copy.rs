//! Backup, restore and mirror: copy keys by comparing their state.
//!
//! A [`scan`] lists keys with their digests, and only the keys that differ are read. A [`target`] writes them as ordinary new versions, with
//! the code of `kv import`. Vector clocks are never copied: the source forgets tombstones that the target would still need.

pub(crate) mod backup;
mod buckets;
mod history;
pub(crate) mod mirror;
mod salvage;
mod scan;
mod target;

/// The ids of a cluster's nodes. Two clusters may have the same name, but they share no node.
fn members(client: &kvorum_client::Client) -> std::collections::BTreeSet<String> {
    client.topology().nodes.iter().map(|node| format!("{:032x}", node.id.0)).collect()
}
