//! P29: a node that reports itself ready after the loss of its disk lacks nothing.
//!
//! Its records are rebuilt, every write on the lost disk has two copies again, and every large value that had fragments there has its
//! guaranteed redundancy without them. Its votes count again.

use std::collections::BTreeMap;

use super::p15_large_values::{Holdings, Promise, Zones};
use crate::oracle::WriteId;
use crate::violation::{Property, Violation};

/// When one peer first received each of a node's startup checks, by the check's number.
pub type CheckRequests = BTreeMap<u64, u64>;

/// Checks that a ready node is not rebuilding its records.
pub fn check_records(is_rebuilding: bool) -> Result<(), Violation> {
    Property::P29.check(!is_rebuilding, || "the node is ready while it lacks records".to_owned())
}

/// Checks a voter whose store the epoch does not list. If it were ready, an operator could stop a node that the majority needs.
pub fn check_unlisted_voter(is_ready: bool) -> Result<(), Violation> {
    Property::P29.check(!is_ready, || "the node is ready, but its votes do not count".to_owned())
}

/// Checks that a ready node can serve at least half of the partitions.
pub fn check_quorums(without_majority: usize, partitions: usize) -> Result<(), Violation> {
    Property::P29.check(2 * without_majority <= partitions, || {
        format!("the node is ready, but {without_majority} of {partitions} partitions lack voters")
    })
}

/// Checks a live write that had one of its copies on the ready node's lost disk. It must survive the loss of the next disk.
pub fn check_copies(write: WriteId, copies: usize) -> Result<(), Violation> {
    Property::P29.check(copies > 1, || format!("the node is ready, but write {write} has one copy"))
}

/// Checks that a part has its guarantee again. `held` omits the fragments that the ready node has lost.
pub fn check_fragments(
    part: u64,
    held: &Holdings,
    needed: usize,
    (promise, zones): (Promise, &Zones),
) -> Result<(), Violation> {
    let Some(lost) = promise.breach(held, needed, zones) else { return Ok(()) };
    let what = format!(
        "the node is ready, but part {part:x} has fewer than {needed} fragments without nodes {lost:?}: {held:?}"
    );
    Err(Violation::new(Property::P29, what))
}

/// Checks that a peer has received a request for a full sync since the node lost records, which may have included hints.
pub fn check_sync_since(
    lost_ns: u64,
    syncs: &BTreeMap<u16, CheckRequests>,
) -> Result<(), Violation> {
    let has_synced = syncs.values().flat_map(BTreeMap::values).any(|at_ns| *at_ns >= lost_ns);
    let what = || "the node is ready without a full sync since it lost records".to_owned();
    Property::P29.check(has_synced, what)
}

/// The requests for a full sync that follow the node's last check. A node that starts over discards the earlier ones.
pub fn after_last_check(
    syncs: &BTreeMap<u16, CheckRequests>,
    checks: &BTreeMap<u16, CheckRequests>,
) -> BTreeMap<u16, CheckRequests> {
    // The numbers of checks and syncs count down.
    let last_check = checks.values().flat_map(BTreeMap::keys).min();
    let mut later = syncs.clone();
    for requests in later.values_mut() {
        requests.retain(|number, _| last_check.is_none_or(|last| number < last));
    }
    later.retain(|_, requests| !requests.is_empty());
    later
}

/// Checks that every peer began a check, or a full sync, after all peers had begun their first.
///
/// Until then, a peer may drop a fragment that the node vouched for before it lost its disk, or deliver a hint to only one owner. An earlier
/// check does not see that. Faults rarely hit that moment, so the order is checked instead of the loss.
pub fn check_order(requests: &BTreeMap<u16, CheckRequests>) -> Result<(), Violation> {
    let told = requests.iter().filter_map(|(peer, times)| Some((*times.values().min()?, *peer)));
    let Some((last_told_ns, last_told)) = told.max() else { return Ok(()) };
    let is_early = |times: &CheckRequests| times.values().all(|at_ns| *at_ns < last_told_ns);
    let Some((early, _)) = requests.iter().find(|(_, times)| is_early(times)) else {
        return Ok(());
    };
    let what = format!(
        "the node is ready, but node {early} began its last check before node {last_told} began its first"
    );
    Err(Violation::new(Property::P29, what))
}

/// Checks a member that reports no unchecked value. `unvisited` is an upload for which no visit has begun since the request arrived.
///
/// The second check usually finds what such a report hides, so the rule is checked instead of the loss.
pub fn check_visited(unvisited: Option<u64>) -> Result<(), Violation> {
    let Some(upload) = unvisited else { return Ok(()) };
    let what =
        format!("upload {upload:x} counts as checked, but its visit began before the request");
    Err(Violation::new(Property::P29, what))
}
