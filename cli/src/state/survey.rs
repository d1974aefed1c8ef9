//! A snapshot of the cluster for planning: the agreed members and layout, and each node's data volume.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_client::admin::Cluster;
use kvorum_client::{Client, ErrorKind, OperationError};
use kvorum_node::limits::{STEP_BYTES, STEPS_MOST_PER_S};
use kvorum_protocol::message::{
    BucketSettings, ClusterMember, DiskFault, DiskRoom, LargeValueStatus, MemberState, StatusDone,
    TaskKind,
};
use kvorum_protocol::{BucketName, RequestError};
use kvorum_ring::{NodeId, Zone};
use kvorum_store::FragmentOptions;
use tokio::time::{sleep, timeout};

use crate::connect::explain;
use crate::connect::reports::statuses_of;
use crate::state::metrics::{Metrics, Moment};
use crate::state::refusal::Refusal;
use crate::terminal::failure::Outcome;

/// The timeout for a node's status. A dead node delays the survey by this long.
const TIMEOUT: Duration = Duration::from_secs(3);

/// How often long-running commands refresh the member list.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);

/// A cluster at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Survey {
    pub(crate) cluster: Cluster,
    pub(crate) buckets: BTreeMap<BucketName, BucketSettings>,
    /// The load of each node that answered.
    pub(crate) loads: BTreeMap<NodeId, Load>,
}

/// A node's data volume and free disk space.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) records: u64,
    pub(crate) record_bytes: u64,
    /// The memory of its index, and the limit, which is 0 if there is none.
    pub(crate) index_bytes: u64,
    pub(crate) index_limit_bytes: u64,
    /// The number of erasure-coded fragments.
    pub(crate) fragments: u64,
    pub(crate) fragment_bytes: u64,
    /// `None` if unknown; 0 if the node refuses writes.
    pub(crate) free_bytes: Option<u64>,
    /// The free space of the fragments' disk, if that is not the log's.
    pub(crate) fragments_free_bytes: Option<u64>,
    /// The free space that fragments may not use; 0 if unknown.
    pub(crate) log_reserve_bytes: u64,
    /// Whether the node is being rebuilt after losing records.
    pub(crate) is_rebuilding: bool,
    /// Its corrupt records that are not repaired yet.
    pub(crate) corrupt_records: u64,
    /// Whether its disk fails for another reason than a lack of room.
    pub(crate) has_failing_disk: bool,
    /// Whether its rebalancing task is paused.
    pub(crate) is_paused: bool,
    /// The status of its large values; `None` if its release does not report it.
    pub(crate) large: Option<LargeValueStatus>,
    /// The steps of background work per second to expect: its floor, or its highest limit while it has no clients. `None` if not reported.
    pub(crate) steps_per_s: Option<u64>,
}

impl Load {
    fn of(done: &StatusDone, metrics: Option<&Metrics>) -> Load {
        let status = &done.node;
        let figure =
            |name| metrics.and_then(|metrics| metrics.sum(name, &[])).unwrap_or(0.0) as u64;
        let floor = figure("kvorum_background_floor_bytes_per_second") / STEP_BYTES;
        let idle = Some(figure("kvorum_background_pace")).filter(|it| *it >= STEPS_MOST_PER_S);
        let of_disk = |name, disk| Some(metrics?.sum(name, &[("of", disk)])? as u64);
        let fragments_free_bytes = of_disk("kvorum_disk_free_bytes", "fragments");
        let shared_disk_bytes =
            of_disk("kvorum_disk_size_bytes", "log").filter(|_| fragments_free_bytes.is_none());
        Load {
            steps_per_s: (floor > 0).then_some(idle.unwrap_or(floor)),
            records: status
                .keys
                .max(status.index_backlog)
                .saturating_sub(figure("kvorum_store_removed_keys")),
            record_bytes: status.live_bytes,
            index_bytes: status.index_bytes,
            index_limit_bytes: status.index_limit_bytes,
            fragments: figure("kvorum_fragments"),
            fragment_bytes: figure("kvorum_fragment_bytes"),
            free_bytes: match status.disk {
                // The status may have the figure of the fragments' disk.
                DiskRoom::Low if fragments_free_bytes.is_some() => {
                    of_disk("kvorum_disk_free_bytes", "log")
                }
                DiskRoom::Enough | DiskRoom::Low => Some(status.disk_free_bytes),
                DiskRoom::Full => Some(0),
                DiskRoom::Unknown(_) => None,
            },
            fragments_free_bytes,
            log_reserve_bytes: shared_disk_bytes.map_or(0, |bytes| {
                let mut options = FragmentOptions::default();
                options.fit_to_disk(bytes);
                options.kept_free_bytes
            }),
            is_rebuilding: status.refilling,
            corrupt_records: done.corrupt_records,
            has_failing_disk: status
                .disk_fault
                .is_some_and(|fault| !matches!(fault, DiskFault::NoSpace | DiskFault::NoInodes)),
            is_paused: done.tasks.iter().any(|it| it.paused && it.name == TaskKind::Moves.name()),
            large: done.large,
        }
    }
}

impl Survey {
    /// Asks one node for the members, and each of them for its metrics.
    ///
    /// # Errors
    /// No node reports the members.
    pub(crate) async fn ask(client: &Client) -> Outcome<Survey> {
        let cluster = members(client).await?;
        let present = cluster.members.iter().filter(|member| !is_gone(member));
        let statuses = statuses_of(client, present.map(|member| member.id), TIMEOUT);
        let (statuses, moment) = tokio::join!(statuses, Moment::ask_present(client, None, TIMEOUT));
        let statuses = statuses.iter().filter_map(|(_, status)| status.as_ref());
        let loads = statuses.map(|it| (it.node.node, Load::of(it, moment.of(it.node.node))));
        Ok(Survey { loads: loads.collect(), buckets: client.topology().buckets.clone(), cluster })
    }

    /// Finds a member by name or id. If several share the name, prefers those for which `is_likely` holds, and then those that are not
    /// gone.
    ///
    /// # Errors
    /// The name is unknown or ambiguous.
    pub(crate) fn named(
        &self,
        name: &str,
        is_likely: impl Fn(NodeId) -> bool,
    ) -> Result<&ClusterMember, Refusal> {
        let is_meant =
            |member: &&ClusterMember| member.name == name || member.id.to_string() == name;
        let rank = |member: &ClusterMember| (is_likely(member.id), !is_gone(member));
        let meant = || self.cluster.members.iter().filter(is_meant);
        let best = meant().map(rank).max();
        match meant().filter(|member| Some(rank(member)) == best).collect::<Vec<_>>()[..] {
            [] => Err(Refusal::Unknown { name: name.to_owned() }),
            [member] => Ok(member),
            ref several => {
                let ids = several.iter().map(|member| member.id).collect();
                Err(Refusal::Ambiguous { name: name.to_owned(), ids })
            }
        }
    }

    /// The names of a machine's nodes, sorted: those for which `is_likely` holds, or else all. Any other name is returned as it is.
    pub(crate) fn nodes_of(&self, name: &str, is_likely: impl Fn(NodeId) -> bool) -> Vec<String> {
        let members = || self.cluster.members.iter();
        let is_on = |it: &&ClusterMember| {
            it.zone.parse().is_ok_and(|zone: Zone| zone.machine() == Some(name))
        };
        let mut nodes: Vec<NodeId> = members().filter(is_on).map(|member| member.id).collect();
        if nodes.is_empty()
            || members().any(|it| it.name == name && (!is_gone(it) || self.is_placed(it.id)))
        {
            return vec![name.to_owned()];
        }
        if nodes.iter().any(|node| is_likely(*node)) {
            nodes.retain(|node| is_likely(*node));
        }
        // The name of a removed node may be in use on another machine.
        let unique = |node: NodeId| {
            let name = self.cluster.name_of(node);
            if members().filter(|it| it.name == name).count() == 1 {
                name
            } else {
                node.to_string()
            }
        };
        let mut names: Vec<String> = nodes.into_iter().map(unique).collect();
        names.sort();
        names
    }

    /// Whether a node is a member of the current layout. It may be lost.
    pub(crate) fn is_placed(&self, node: NodeId) -> bool {
        self.cluster.layout.member(node).is_some()
    }

    /// Whether a node was declared lost, or has left.
    pub(crate) fn is_gone(&self, node: NodeId) -> bool {
        self.cluster.member(node).is_some_and(is_gone)
    }

    /// The names of these nodes, sorted.
    pub(crate) fn names(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let mut names: Vec<String> =
            nodes.into_iter().map(|node| self.cluster.name_of(node)).collect();
        names.sort();
        names
    }

    /// Whether any node that answered stores fragments of large values.
    pub(crate) fn has_large_values(&self) -> bool {
        self.loads.values().any(|load| load.fragments > 0)
    }
}

/// Whether a member was declared lost, or has left.
pub(crate) fn is_gone(member: &ClusterMember) -> bool {
    member.state == MemberState::Gone
}

/// The members and the layout. Afterwards the client knows the address of every member.
///
/// # Errors
/// No node reports them.
pub(crate) async fn members(client: &Client) -> Outcome<Cluster> {
    let mut cluster = client.cluster().await;
    // During an upgrade only some nodes support the request. Each attempt starts with the next node.
    for _ in 1..client.topology().nodes.len() {
        if let Err(OperationError {
            kind: ErrorKind::Answered { error: RequestError::OldNode { .. }, .. },
            ..
        }) = cluster
        {
            cluster = client.cluster().await;
        }
    }
    let cluster = cluster
        .map_err(|error| explain::operation("ask for the members", &error, &client.topology()))?;
    let cluster = cross_check(cluster, members_if_available(client)).await;
    let topology = client.topology();
    let is_known = |member: &ClusterMember| topology.node(member.id).is_some() != is_gone(member);
    if !cluster.members.iter().all(is_known) {
        // If the refresh fails, the new members are reported as not answering.
        let _ = client.refresh_topology().await;
    }
    Ok(cluster)
}

/// Asks a second node if the first sees no majority up, as when it has just started or is cut off. Returns the better view.
async fn cross_check(first: Cluster, second: impl Future<Output = Option<Cluster>>) -> Cluster {
    let up = |cluster: &Cluster| cluster.members.iter().filter(|member| member.up).count();
    if 2 * up(&first) > first.members.iter().filter(|member| !is_gone(member)).count() {
        return first;
    }
    second.await.filter(|it| it.epoch >= first.epoch && up(it) > up(&first)).unwrap_or(first)
}

/// Like [`members`], for commands that work without the list. Clients with a token do not get it, and old releases do not provide it.
pub(crate) async fn members_if_available(client: &Client) -> Option<Cluster> {
    timeout(TIMEOUT, client.cluster()).await.ok()?.ok()
}

/// Refreshes the topology in the background for a long-running command, because requests to a specific node never do.
pub(crate) fn follow_members(client: &Client) {
    let client = client.clone();
    tokio::spawn(async move {
        loop {
            sleep(FOLLOW_EVERY).await;
            // If the refresh fails, the client keeps its previous topology.
            let _ = client.refresh_topology().await;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::{Cluster, cross_check};
    use crate::state::sample::survey;

    #[tokio::test]
    async fn a_node_that_sees_no_majority_is_overruled_by_a_current_one_that_sees_more() {
        let view = |(epoch, up): (u64, usize)| {
            let mut cluster = Cluster { epoch, ..survey(4, 0).cluster };
            cluster.members[up..].iter_mut().for_each(|member| member.up = false);
            cluster
        };
        for (first, second, expected) in [
            ((2, 2), Some((2, 4)), 4),
            ((2, 2), Some((1, 4)), 2),
            ((2, 2), Some((2, 1)), 2),
            ((2, 2), None, 2),
            ((2, 3), Some((2, 4)), 3),
        ] {
            let chosen = cross_check(view(first), async { second.map(view) }).await;
            let up = chosen.members.iter().filter(|member| member.up).count();
            assert_eq!(up, expected, "{first:?} {second:?}");
        }
    }
}
