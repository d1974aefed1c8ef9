//! What a plan is made from: the members and the layout as the cluster has agreed on them, and what each node holds.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_client::admin::Cluster;
use kvorum_client::{Client, ErrorKind, OperationError};
use kvorum_protocol::message::{
    BucketSettings, ClusterMember, DiskRoom, LargeValueStatus, MemberState, StatusDone,
};
use kvorum_protocol::{BucketName, RequestError};
use kvorum_ring::NodeId;
use tokio::time::{sleep, timeout};

use crate::connect::{explain, together};
use crate::state::metrics::{Metrics, Moment};
use crate::state::refusal::Refusal;
use crate::terminal::failure::Outcome;

/// How long a node may take to tell its figures. One that has died is silent for all of it.
const PATIENCE: Duration = Duration::from_secs(3);

/// After so long a view that runs on shows a node that has come, and no longer one that has gone.
const FOLLOW_EVERY: Duration = Duration::from_secs(10);

/// A cluster at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Survey {
    pub(crate) cluster: Cluster,
    pub(crate) buckets: BTreeMap<BucketName, BucketSettings>,
    /// Of the nodes that answer us.
    pub(crate) loads: BTreeMap<NodeId, Load>,
}

/// What one node holds, and how much more it can take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) records: u64,
    pub(crate) record_bytes: u64,
    /// Of large values.
    pub(crate) fragments: u64,
    pub(crate) fragment_bytes: u64,
    /// `None` when its system does not say; 0 when it refuses writes.
    pub(crate) free_bytes: Option<u64>,
    /// It has lost records and does not have them back yet.
    pub(crate) is_refilling: bool,
    /// `None` from a release that does not report them.
    pub(crate) large: Option<LargeValueStatus>,
}

impl Load {
    fn of(done: &StatusDone, metrics: Option<&Metrics>) -> Load {
        let status = &done.node;
        let figure =
            |name| metrics.and_then(|metrics| metrics.sum(name, &[])).unwrap_or(0.0) as u64;
        Load {
            records: status.keys.max(status.index_backlog),
            record_bytes: status.live_bytes,
            fragments: figure("kvorum_fragments"),
            fragment_bytes: figure("kvorum_fragment_bytes"),
            free_bytes: match status.disk {
                DiskRoom::Enough | DiskRoom::Low => Some(status.disk_free_bytes),
                DiskRoom::Full => Some(0),
                DiskRoom::Unknown(_) => None,
            },
            is_refilling: status.refilling,
            large: done.large,
        }
    }
}

impl Survey {
    /// Asks one node for the members, and each of them for its figures.
    ///
    /// # Errors
    /// No node tells the members.
    pub(crate) async fn ask(client: &Client) -> Outcome<Survey> {
        let cluster = members(client).await?;
        let present = cluster.members.iter().filter(|member| !is_gone(member));
        let statuses = together(present.map(|member| {
            let (client, node) = (client.clone(), member.id);
            async move { timeout(PATIENCE, client.status_of(node)).await.ok()?.ok() }
        }));
        let (statuses, moment) =
            tokio::join!(statuses, Moment::ask_present(client, None, PATIENCE));
        let statuses = statuses.iter().flatten();
        let loads = statuses.map(|it| (it.node.node, Load::of(it, moment.of(it.node.node))));
        Ok(Survey { loads: loads.collect(), buckets: client.topology().buckets.clone(), cluster })
    }

    /// The member with this name or id. Where several have the name, those that `is_likely` come first, and those that are gone last.
    ///
    /// # Errors
    /// None has it, or several that are as likely.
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

    /// Whether a node is a member of the layout in force. It may be lost.
    pub(crate) fn is_placed(&self, node: NodeId) -> bool {
        self.cluster.layout.member(node).is_some()
    }

    /// Whether a node was named lost, or has left.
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

    /// Whether any node that answers holds a part of a large value.
    pub(crate) fn has_large_values(&self) -> bool {
        self.loads.values().any(|load| load.fragments > 0)
    }
}

/// Whether a member was named lost, or has left.
pub(crate) fn is_gone(member: &ClusterMember) -> bool {
    member.state == MemberState::Gone
}

/// The members and the layout. Afterwards the client knows the address of every member.
///
/// # Errors
/// No node tells them.
pub(crate) async fn members(client: &Client) -> Outcome<Cluster> {
    let mut cluster = client.cluster().await;
    // In the middle of an upgrade only some nodes can tell. Each request begins with the next one.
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
    let topology = client.topology();
    let is_known = |member: &ClusterMember| topology.node(member.id).is_some() != is_gone(member);
    if !cluster.members.iter().all(is_known) {
        // If it fails, the new members count as silent.
        let _ = client.refresh_topology().await;
    }
    Ok(cluster)
}

/// The same for a verb that does without them: holders of tokens are not told, and old releases do not tell.
pub(crate) async fn members_if_told(client: &Client) -> Option<Cluster> {
    timeout(PATIENCE, client.cluster()).await.ok()?.ok()
}

/// Keeps the topology of a verb that runs on up to date: requests for one node alone never fetch it.
pub(crate) fn follow_members(client: &Client) {
    let client = client.clone();
    tokio::spawn(async move {
        loop {
            sleep(FOLLOW_EVERY).await;
            // If it fails, the last one stays.
            let _ = client.refresh_topology().await;
        }
    });
}
