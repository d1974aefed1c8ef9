//! Assesses a cluster's health: the status of every node and the quorum of every partition.
//!
//! A partition has a quorum if one of its owners reaches enough of the others, whether or not this client reaches them. A node that answers
//! its peers but not this client counts as up, and is reported. While rebalancing copies data, a partition needs a quorum in both layouts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvorum_client::admin::Cluster;
use kvorum_client::{Client, ConnectError, ErrorKind, OperationError, Topology};
use kvorum_protocol::OperationId;
use kvorum_protocol::message::{
    CatalogState, DiskFault, DiskRoom, LargeValueStatus, NodeStatus, PeerStatus, StatusDone,
};
use kvorum_ring::{Layout, NodeId, ReplicationClass};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::state::classes::classes_in_use;
use crate::state::large_values::Totals;
use crate::state::progress::Progress;
use crate::state::quorums::UnmetQuorum;
use crate::state::survey::{is_gone, members_if_available};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::output::units;

/// The maximum number of below-quorum partitions to list.
const NAMED_PARTITIONS: usize = 16;

/// The age at which a hint for a node that is up counts as overdue. Such hints are normally delivered at once.
const HANDED_OVER_MS: u64 = 10_000;

/// An index is low on memory once it uses this percentage of its limit.
const MEMORY_LOW_PERCENT: u128 = 90;

/// The timeout for fetching the peer list from the node that has just supplied the topology.
const LOST_WITHIN: Duration = Duration::from_secs(1);

/// The nodes' replies, and the cluster health derived from them.
#[derive(Debug)]
pub(crate) struct Health {
    /// Sorted by node name.
    pub(crate) nodes: Vec<NodeHealth>,
    pub(crate) partitions: Partitions,
    pub(crate) unmet_quorums: Vec<UnmetQuorum>,
    /// The members' roles and any change in progress; `None` if unavailable, as it is to clients with a token.
    pub(crate) progress: Option<Progress>,
}

#[derive(Debug)]
pub(crate) struct NodeHealth {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    /// The status that it reported, or the error.
    pub(crate) status: Result<StatusDone, OperationError>,
    /// The names of the nodes that believe it down.
    pub(crate) doubted_by: Vec<String>,
    pub(crate) troubles: Vec<Trouble>,
}

/// The number of partitions by the state of their owners.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Partitions {
    /// Some owner reaches all owners, and all of them accept writes.
    pub(crate) healthy: u32,
    /// Some owner reaches a majority of the owners, but none reaches all. Only owners that accept writes count as reached.
    pub(crate) degraded: u32,
    /// No owner reaches a majority.
    pub(crate) below_quorum: u32,
    /// The first partitions below quorum, by number.
    pub(crate) first_below_quorum: Vec<u32>,
    /// Those of the healthy and degraded partitions whose majority needs an owner that is being rebuilt.
    pub(crate) without_read_quorum: u32,
}

type Answers = BTreeMap<NodeId, Result<StatusDone, OperationError>>;

impl Partitions {
    /// Rates the partitions for the buckets that exist. An excluded node counts for no quorum.
    fn of(
        topology: &Topology,
        layouts: (&Layout, Option<&Layout>),
        answers: &Answers,
        is_excluded: impl Fn(&NodeId) -> bool,
    ) -> Partitions {
        let classes = classes_in_use(layouts.0, &topology.buckets);
        let is_rebuilding =
            |node: &NodeId| matches!(answers.get(node), Some(Ok(it)) if it.node.refilling);
        let evaluate = |counts_rebuilding: bool| {
            let mut reachability = Reachability::of(answers);
            reachability
                .taking
                .retain(|node| !is_excluded(node) && (counts_rebuilding || !is_rebuilding(node)));
            Partitions::evaluate(layouts, &classes, &reachability)
        };
        // A node does not vote in `consensus` buckets until it is rebuilt.
        let mut partitions =
            evaluate(!topology.buckets.keys().any(|bucket| topology.is_consensus(bucket)));
        partitions.without_read_quorum = evaluate(false).below_quorum - partitions.below_quorum;
        partitions
    }

    /// Classifies every partition by the connectivity of its owners, taking the worst of these replication classes.
    fn evaluate(
        (layout, target): (&Layout, Option<&Layout>),
        classes: &[ReplicationClass],
        reachability: &Reachability,
    ) -> Partitions {
        let mut evaluated = Partitions::default();
        for partition in layout.partitions().partitions() {
            let layouts = [layout].into_iter().chain(target);
            let rows = layouts.flat_map(|layout| {
                classes.iter().filter_map(move |class| layout.preference(class.id(), partition))
            });
            let counts = rows.map(|row| {
                let owners: Vec<NodeId> = row.owners().collect();
                (reachability.most_reached(&owners), owners.len())
            });
            let counts: Vec<(usize, usize)> = counts.collect();
            if counts.iter().all(|(reached, owners)| reached == owners) {
                evaluated.healthy += 1;
            } else if counts.iter().all(|(reached, owners)| *reached > owners / 2) {
                evaluated.degraded += 1;
            } else {
                evaluated.below_quorum += 1;
                if evaluated.first_below_quorum.len() < NAMED_PARTITIONS {
                    evaluated.first_below_quorum.push(partition.0);
                }
            }
        }
        evaluated
    }

    /// The exit code based only on the partitions, ignoring the problems of individual nodes.
    pub(crate) fn code(&self) -> ExitCode {
        match self {
            Partitions { below_quorum: 1.., .. } => ExitCode::BelowQuorum,
            Partitions { degraded: 1.., .. } => ExitCode::Degraded,
            _ => ExitCode::Success,
        }
    }
}

/// Which nodes reach each other, according to those that answered.
#[derive(Debug, Default)]
struct Reachability {
    /// Nodes that take writes: they answer this client or a peer, their disk is not full, and they are not stalled.
    taking: BTreeSet<NodeId>,
    /// Pairs of nodes in which at least one sees the other as down. The lower id comes first.
    apart: BTreeSet<(NodeId, NodeId)>,
}

impl Reachability {
    fn of(answers: &Answers) -> Reachability {
        let mut reachability = Reachability::default();
        let mut refusing = BTreeSet::new();
        for (node, status) in answers {
            let Ok(status) = status else { continue };
            reachability.taking.insert(*node);
            let is_stalled =
                status.catalog.as_ref().is_some_and(|it| it.state == CatalogState::Stalled);
            if status.node.disk == DiskRoom::Full || is_stalled || hung_ms(status).is_some() {
                refusing.insert(*node);
            }
            let conflicts = status.catalog.as_ref().map_or(&[][..], |it| &it.conflicts);
            for peer in others(*node, status) {
                if peer.up && !conflicts.contains(&peer.node) {
                    reachability.taking.insert(peer.node);
                } else {
                    reachability.apart.insert(pair(*node, peer.node));
                }
            }
        }
        reachability.taking.retain(|node| !refusing.contains(node));
        reachability
    }

    /// The largest quorum that any of these owners could gather as coordinator, counting itself.
    fn most_reached(&self, owners: &[NodeId]) -> usize {
        let taking: Vec<NodeId> =
            owners.iter().copied().filter(|owner| self.taking.contains(owner)).collect();
        let reached = |coordinator: &NodeId| {
            taking.iter().filter(|owner| !self.apart.contains(&pair(*coordinator, **owner))).count()
        };
        taking.iter().map(reached).max().unwrap_or(0)
    }
}

/// How long a node's disk has hung, if it does.
fn hung_ms(status: &StatusDone) -> Option<u64> {
    status.log.as_ref().map(|log| log.hung_ms).filter(|ms| *ms > 0)
}

fn pair(one: NodeId, other: NodeId) -> (NodeId, NodeId) {
    (one.min(other), one.max(other))
}

/// A node's view of its peers, excluding itself.
fn others(node: NodeId, status: &StatusDone) -> impl Iterator<Item = &PeerStatus> {
    status.peers.iter().filter(move |peer| peer.node != node)
}

impl Health {
    /// Asks every member at once.
    pub(crate) async fn ask(client: &Client) -> Health {
        let topology = client.topology();
        let lost = lost(client, &topology).await;
        let mut asking = JoinSet::new();
        for node in topology.nodes.iter().filter(|node| !lost.contains(&node.id)) {
            let (client, id) = (client.clone(), node.id);
            asking.spawn(async move { (id, client.status_of(id).await) });
        }
        let cluster = members_if_available(client).await;
        let mut answers = Answers::new();
        while let Some(answer) = asking.join_next().await {
            // If a task panicked, its node is omitted. The panic hook has already printed the message.
            if let Ok((id, status)) = answer {
                answers.insert(id, status);
            }
        }
        Health::evaluate(&topology, cluster, &lost, answers)
    }

    fn evaluate(
        topology: &Topology,
        cluster: Option<Cluster>,
        lost: &[NodeId],
        mut answers: Answers,
    ) -> Health {
        let member = |node: &NodeId| cluster.as_ref().and_then(|cluster| cluster.member(*node));
        let is_gone = |node: &NodeId| lost.contains(node) || member(node).is_some_and(is_gone);
        let is_unlisted = |node: &NodeId| member(node).is_some_and(|member| member.is_unlisted);
        let has_chosen_epoch = cluster.as_ref().is_some_and(|cluster| cluster.epoch > 0);
        add_unasked(&mut answers, topology, lost);
        let layout = cluster.as_ref().map_or(&topology.layout, |cluster| &cluster.layout);
        answers.retain(|node, _| !is_gone(node) || layout.member(*node).is_some());
        // Outside the bucket `default`, a new disk counts for no quorum until a majority has listed its store.
        let needs_listing = has_chosen_epoch && topology.buckets.len() > 1;
        let is_excluded = |node: &NodeId| is_gone(node) || needs_listing && is_unlisted(node);
        let layouts = (layout, cluster.as_ref().and_then(Cluster::target));
        let partitions = Partitions::of(topology, layouts, &answers, is_excluded);
        let names = |nodes: Vec<NodeId>| {
            let mut names: Vec<String> = nodes.iter().map(|node| topology.name_of(*node)).collect();
            names.sort();
            names
        };
        let behind = behind(&answers);
        let has_fragments =
            answers.values().flatten().filter_map(|it| it.large).any(|it| it.fragments > 0);
        let has_data = answers.values().flatten().any(|it| it.node.keys + it.node.hinted_keys > 0);
        let told = answers.keys().map(|node| {
            if is_gone(node) {
                return (*node, (Vec::new(), vec![Trouble::Lost]));
            }
            let (reached_by, doubted_by) = seen_by(*node, &answers);
            let (reached_by, doubted_by) = (names(reached_by), names(doubted_by));
            let behind = names(behind.get(node).cloned().unwrap_or_default());
            let held = held_for(*node, &answers);
            let mut troubles =
                Trouble::of(&answers[node], (&reached_by, &doubted_by), (&behind, held));
            let large = answers[node].as_ref().ok().and_then(|status| status.large);
            troubles.extend(
                large.into_iter().flat_map(|it| Trouble::of_large_values(it, has_fragments)),
            );
            // While an empty cluster waits for a member, only that member is worth a remark.
            let is_relevant = has_data || answers.values().all(Result::is_ok);
            let has_new_disk = is_relevant && large.is_some_and(|it| it.has_new_disk);
            troubles.extend(has_new_disk.then_some(Trouble::NewDisk));
            if is_unlisted(node) {
                troubles.push(Trouble::UnlistedVoter { will_be_listed: has_chosen_epoch });
            }
            let catalog = answers[node].as_ref().ok().and_then(|status| status.catalog.as_ref());
            if let Some(catalog) = catalog.filter(|catalog| !catalog.conflicts.is_empty()) {
                troubles.push(Trouble::OtherCatalog { than: names(catalog.conflicts.clone()) });
            }
            troubles.extend(catalog.and_then(|catalog| Trouble::of_catalog(catalog.state)));
            (*node, (doubted_by, troubles))
        });
        let mut told: BTreeMap<NodeId, (Vec<String>, Vec<Trouble>)> = told.collect();
        let mut nodes: Vec<NodeHealth> = answers
            .into_iter()
            .map(|(id, status)| {
                let (doubted_by, troubles) = told.remove(&id).unwrap_or_default();
                NodeHealth { id, name: topology.name_of(id), status, doubted_by, troubles }
            })
            .collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        let unmet_quorums = unmet_quorums(topology, layout);
        let progress = cluster.map(|cluster| Progress::of(cluster, &BTreeMap::new()));
        Health { nodes, partitions, unmet_quorums, progress }
    }

    /// The nodes that should answer: all except those that were declared lost.
    pub(crate) fn expected(&self) -> impl Iterator<Item = &NodeHealth> {
        self.nodes.iter().filter(|node| !node.troubles.contains(&Trouble::Lost))
    }

    /// The large-value totals of the nodes that answered.
    pub(crate) fn large_values(&self) -> Totals {
        let report_of = |node: &NodeHealth| node.status.as_ref().ok()?.large;
        let all = Vec::from_iter(self.nodes.iter().filter_map(report_of));
        let mut totals = Totals { at_risk: 0, lost: 0, ..Totals::of(&all) };
        // Each side of a network partition counts a value once, so only the counts of one side may be added.
        for node in self.nodes.iter().filter(|node| report_of(node).is_some()) {
            let reached = self.nodes.iter().filter(|other| !other.doubted_by.contains(&node.name));
            let side = Totals::of(&Vec::from_iter(reached.filter_map(report_of)));
            totals.at_risk = totals.at_risk.max(side.at_risk);
            totals.lost = totals.lost.max(side.lost);
        }
        totals
    }

    /// Whether the cluster is degraded only by comparisons and checks that end by themselves.
    pub(crate) fn is_only_checking(&self) -> bool {
        let is_check = |trouble: &Trouble| {
            matches!(
                trouble,
                Trouble::CatchingUp { .. }
                    | Trouble::CheckingValues { .. }
                    | Trouble::MayLackFragments
                    | Trouble::UnlistedVoter { .. }
            )
        };
        let troubles = self.nodes.iter().flat_map(|node| &node.troubles);
        self.code() == ExitCode::Degraded
            && self.partitions.code() == ExitCode::Success
            && self.unmet_quorums.is_empty()
            && troubles.filter(|trouble| trouble.degrades()).all(is_check)
    }

    /// Where the nodes that answered keep buckets and tokens: the earliest step of an upgrade that any of them is at. `None` if one runs a
    /// release without the catalog, or if none answered.
    pub(crate) fn catalog_state(&self) -> Option<CatalogState> {
        let answers = self.nodes.iter().filter_map(|node| node.status.as_ref().ok());
        let states: Option<Vec<CatalogState>> =
            answers.map(|it| Some(it.catalog.as_ref()?.state)).collect();
        let states = states?;
        let steps = [
            CatalogState::Lost,
            CatalogState::Gossiped,
            CatalogState::Importing,
            CatalogState::Missing,
            CatalogState::Active,
            CatalogState::Stalled,
        ];
        steps.into_iter().find(|step| states.contains(step))
    }

    /// The exit code of `kv status`. A node in trouble or an unusable bucket degrades the cluster even if every partition has all its
    /// owners.
    pub(crate) fn code(&self) -> ExitCode {
        let mut troubles = self.nodes.iter().flat_map(|node| &node.troubles);
        match self.partitions.code() {
            ExitCode::Success if troubles.any(Trouble::degrades) => ExitCode::Degraded,
            ExitCode::Success if !self.unmet_quorums.is_empty() => ExitCode::Degraded,
            code => code,
        }
    }
}

fn unmet_quorums(topology: &Topology, layout: &Layout) -> Vec<UnmetQuorum> {
    let unmet = |(name, settings)| UnmetQuorum::of(name, settings, layout.members().len());
    topology.buckets.iter().flat_map(unmet).collect()
}

/// Adds the nodes that could not be asked: lost ones, and owners whose names and addresses were lost with the other nodes' directories.
fn add_unasked(answers: &mut Answers, topology: &Topology, lost: &[NodeId]) {
    let owners = topology.layout.members().iter().map(|member| member.id);
    let unknown = owners.filter(|owner| topology.node(*owner).is_none());
    for node in lost.iter().copied().chain(unknown) {
        let (operation, kind) = (OperationId(0), ErrorKind::NoAnswer);
        answers.insert(node, Err(OperationError { operation, attempts: 0, retried: false, kind }));
    }
}

/// The nodes that were declared lost. While they are in the layout, the topology lists them as down, but peer lists omit them.
pub(crate) async fn lost(client: &Client, topology: &Topology) -> Vec<NodeId> {
    let down = topology.nodes.iter().filter(|node| !node.up).map(|node| node.id);
    let mut down: Vec<NodeId> = down.collect();
    if down.is_empty() {
        return down;
    }
    // If the node is slow, assume that no node is lost, so that all are queried.
    let Ok(Ok(status)) = timeout(LOST_WITHIN, client.status_of(topology.told_by)).await else {
        return Vec::new();
    };
    down.retain(|node| status.peers.iter().all(|peer| peer.node != *node));
    down
}

/// The peers that see this node as up, and those that see it as down.
fn seen_by(node: NodeId, answers: &Answers) -> (Vec<NodeId>, Vec<NodeId>) {
    let said = answers.iter().filter_map(|(observer, status)| {
        let peer = others(*observer, status.as_ref().ok()?).find(|peer| peer.node == node)?;
        Some((*observer, peer.up))
    });
    let (reached, doubted): (Vec<_>, Vec<_>) = said.partition(|(_, up)| *up);
    let ids = |said: Vec<(NodeId, bool)>| said.into_iter().map(|(observer, _)| observer).collect();
    (ids(reached), ids(doubted))
}

/// The largest number of overdue hints that any one peer stores for this node.
fn held_for(node: NodeId, answers: &Answers) -> u64 {
    let told = answers.iter().filter_map(|(observer, status)| {
        others(*observer, status.as_ref().ok()?).find(|peer| peer.node == node)
    });
    let late = told.filter(|peer| peer.up && peer.hinted_ms >= HANDED_OVER_MS);
    late.map(|peer| peer.hinted_keys).max().unwrap_or(0)
}

/// The nodes that may have missed writes, each with the peers with which anti-entropy is still pending.
///
/// If only one node of a pair may lack data, that one is behind. If both may, it is the one with more pending pairs, because it was
/// probably cut off from all of them. On a tie it is the one that started last. A node whose disk was full reports this itself.
fn behind(answers: &Answers) -> BTreeMap<NodeId, Vec<NodeId>> {
    let open = open_pairs(answers);
    let weight = |node: NodeId| {
        let pairs = open.iter().filter(|pair| [pair.one, pair.other].contains(&node)).count();
        let status = answers.get(&node).and_then(|status| status.as_ref().ok());
        (pairs, Reverse(status.map_or(0, |status| status.node.uptime_ms)))
    };
    let mut behind: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
    for pair in &open {
        let is_first = match (pair.one_may_lack, pair.other_may_lack) {
            (true, true) => weight(pair.one) > weight(pair.other),
            (one_may_lack, _) => one_may_lack,
        };
        let (late, with) = if is_first { (pair.one, pair.other) } else { (pair.other, pair.one) };
        behind.entry(late).or_default().push(with);
    }
    for (node, status) in answers {
        let peers = status.iter().flat_map(|status| others(*node, status));
        for peer in peers.filter(|peer| peer.up && peer.is_ahead) {
            let with = behind.entry(*node).or_default();
            if !with.contains(&peer.node) {
                with.push(peer.node);
            }
        }
    }
    behind
}

/// Two nodes that were disconnected and have not completed an anti-entropy round since.
struct OpenPair {
    one: NodeId,
    other: NodeId,
    one_may_lack: bool,
    other_may_lack: bool,
}

fn open_pairs(answers: &Answers) -> Vec<OpenPair> {
    let told = |node: NodeId| answers.get(&node).and_then(|status| status.as_ref().ok());
    let holds_more = |one: NodeId, other: NodeId| {
        told(one).is_some_and(|status| {
            others(one, status).any(|peer| peer.node == other && peer.may_lack)
        })
    };
    let mut open = Vec::new();
    for one in answers.keys().copied() {
        let peers = told(one).into_iter().flat_map(|status| others(one, status));
        for peer in peers.filter(|peer| peer.up && peer.uncompared) {
            let (one_may_lack, other_may_lack) = (holds_more(peer.node, one), peer.may_lack);
            if one_may_lack || other_may_lack {
                open.push(OpenPair { one, other: peer.node, one_may_lack, other_may_lack });
            }
        }
    }
    open
}

/// A problem that `kv status` reports for a node. [`Trouble::degrades`] says whether it affects the verdict. Node names are sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// It answers neither this client nor any node.
    Down { seen_by: Vec<String> },
    /// It was declared lost and has not been replaced yet.
    Lost,
    /// It answers other nodes, but not this client.
    NoAnswer { reached_by: Vec<String> },
    /// It answers this client, but not these nodes.
    CutOff { from: Vec<String> },
    /// Its buckets and tokens are from another catalog than those of these nodes, so it treats them as down.
    OtherCatalog { than: Vec<String> },
    /// It cannot save changes of the catalog or the epoch.
    Stalled,
    /// It has the log of a catalog that it has lost.
    CatalogLost,
    /// It lost records and is being rebuilt from the other replicas.
    Refilling,
    /// The epoch does not list its store, so it does not count towards the majority that a change needs.
    UnlistedVoter {
        /// The node proposes an epoch that lists it. Before the cluster's first change it does not, and waiting would not help.
        will_be_listed: bool,
    },
    /// It may lack what was written while it was down or its disk was full.
    CatchingUp {
        /// The peers with which anti-entropy is pending.
        with: Vec<String>,
    },
    /// Its peers store overdue hints for it.
    NotHandedOver { keys: u64 },
    /// It has just started, and may lack fragments of large values.
    MayLackFragments,
    /// Its lost disk may have left writes with a single copy.
    NewDisk,
    /// It has yet to check the redundancy of large values.
    CheckingValues { values: u64 },
    /// It knows of large values that are below full redundancy.
    ValuesAtRisk { values: u64 },
    /// It knows of large values that are lost.
    ValuesLost { values: u64 },
    /// It has found records corrupt, and has not repaired them yet.
    CorruptRecords { records: u64 },
    /// Its disk has completed no write for this long.
    DiskHung { ms: u64 },
    /// Its disk has no room for writes.
    DiskFull { free_bytes: u64 },
    /// Its disk is nearly full.
    DiskLow { free_bytes: u64 },
    /// Its disk does not accept fragments of large values.
    DiskFault(DiskFault),
    /// Others refuse its certificate, for this reason.
    CertificateRefused(String),
    /// It cannot use its certificate files, for this reason.
    CertificateFiles(String),
    /// Its index has no memory for new keys.
    MemoryFull,
    /// Its index is near its memory limit.
    MemoryLow { free_bytes: u64 },
    /// Its clock is ahead of the one that most nodes share.
    ClockAhead { ms: u64 },
    /// Its clock is behind the one that most nodes share.
    ClockBehind { ms: u64 },
}

impl Trouble {
    /// All problems of a node. `reached_by` and `doubted_by` are the peers that see it up and down. `with` lists the peers with pending
    /// anti-entropy, and `keys` counts its overdue hints.
    pub(crate) fn of(
        status: &Result<StatusDone, OperationError>,
        (reached_by, doubted_by): (&[String], &[String]),
        (with, keys): (&[String], u64),
    ) -> Vec<Trouble> {
        let Ok(status) = status else {
            let silence = match reached_by {
                [] => Trouble::Down { seen_by: doubted_by.to_vec() },
                _ => Trouble::NoAnswer { reached_by: reached_by.to_vec() },
            };
            let certificate = status.as_ref().err().and_then(Trouble::of_handshake);
            return [silence].into_iter().chain(certificate).collect();
        };
        let figures = &status.node;
        let free_bytes = figures.disk_free_bytes;
        let disk = match figures.disk {
            DiskRoom::Full => Some(Trouble::DiskFull { free_bytes }),
            DiskRoom::Low => Some(Trouble::DiskLow { free_bytes }),
            DiskRoom::Enough | DiskRoom::Unknown(_) => None,
        };
        // Do not report a full disk twice.
        let is_news =
            |fault: &DiskFault| (*fault, figures.disk) != (DiskFault::NoSpace, DiskRoom::Full);
        let fault = figures.disk_fault.filter(is_news).map(Trouble::DiskFault);
        let clock = match (figures.clock_ahead_ms, figures.clock_behind_ms) {
            (0, 0) => None,
            (0, ms) => Some(Trouble::ClockBehind { ms }),
            (ms, _) => Some(Trouble::ClockAhead { ms }),
        };
        let cut_off =
            (!doubted_by.is_empty()).then(|| Trouble::CutOff { from: doubted_by.to_vec() });
        let certificates = *figures.certificate_errors.clone().unwrap_or_default();
        let refilling = figures.refilling.then_some(Trouble::Refilling);
        let catching_up = (!with.is_empty()).then(|| Trouble::CatchingUp { with: with.to_vec() });
        let not_handed_over = (keys > 0).then_some(Trouble::NotHandedOver { keys });
        [
            cut_off,
            refilling,
            catching_up,
            not_handed_over,
            (status.corrupt_records > 0)
                .then_some(Trouble::CorruptRecords { records: status.corrupt_records }),
            hung_ms(status).map(|ms| Trouble::DiskHung { ms }),
            disk,
            fault,
            certificates.in_use.map(Trouble::CertificateRefused),
            certificates.files.map(Trouble::CertificateFiles),
            Trouble::of_memory(figures),
            clock,
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// The problem to report if this client rejected the node's certificate.
    fn of_handshake(error: &OperationError) -> Option<Trouble> {
        let ErrorKind::NoNode(causes) = &error.kind else { return None };
        causes.iter().find_map(|(_, cause)| match cause {
            ConnectError::NodeCertificate { fault, .. } => {
                Some(Trouble::CertificateRefused(format!("{fault}: {}", fault.remedy())))
            }
            _ => None,
        })
    }

    /// A starting node can lack fragments only if the cluster `has_fragments`.
    fn of_large_values(large: LargeValueStatus, has_fragments: bool) -> Vec<Trouble> {
        let some = |values: u64| Some(values).filter(|values| *values > 0);
        let troubles = [
            (large.is_starting && has_fragments).then_some(Trouble::MayLackFragments),
            some(large.unchecked).map(|values| Trouble::CheckingValues { values }),
            some(large.at_risk.known).map(|values| Trouble::ValuesAtRisk { values }),
            some(large.lost.known).map(|values| Trouble::ValuesLost { values }),
        ];
        troubles.into_iter().flatten().collect()
    }

    fn of_catalog(state: CatalogState) -> Option<Trouble> {
        match state {
            CatalogState::Stalled => Some(Trouble::Stalled),
            CatalogState::Lost => Some(Trouble::CatalogLost),
            _ => None,
        }
    }

    fn of_memory(figures: &NodeStatus) -> Option<Trouble> {
        let (bytes, limit) = (figures.index_bytes, figures.index_limit_bytes);
        let is_low = u128::from(bytes) * 100 >= u128::from(limit) * MEMORY_LOW_PERCENT;
        match limit.saturating_sub(bytes) {
            0 => (limit > 0).then_some(Trouble::MemoryFull),
            free_bytes => is_low.then_some(Trouble::MemoryLow { free_bytes }),
        }
    }

    /// Whether it degrades the cluster.
    pub(crate) fn degrades(&self) -> bool {
        !matches!(
            self,
            Trouble::ClockAhead { .. }
                | Trouble::ClockBehind { .. }
                | Trouble::UnlistedVoter { will_be_listed: false }
        )
    }

    /// Its stable name in `--json`.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Trouble::Down { .. } => "down",
            Trouble::Lost => "lost",
            Trouble::NoAnswer { .. } => "no_answer",
            Trouble::CutOff { .. } => "cut_off",
            Trouble::OtherCatalog { .. } => "other_catalog",
            Trouble::Stalled => "stalled",
            Trouble::CatalogLost => "catalog_lost",
            Trouble::Refilling => "refilling",
            Trouble::UnlistedVoter { .. } => "unlisted_voter",
            Trouble::CatchingUp { .. } => "catching_up",
            Trouble::NotHandedOver { .. } => "not_handed_over",
            Trouble::MayLackFragments => "may_lack_fragments",
            Trouble::NewDisk => "new_disk",
            Trouble::CheckingValues { .. } => "checking_values",
            Trouble::ValuesAtRisk { .. } => "values_at_risk",
            Trouble::ValuesLost { .. } => "values_lost",
            Trouble::CorruptRecords { .. } => "corrupt_records",
            Trouble::DiskHung { .. } => "disk_hung",
            Trouble::DiskFull { .. } => "disk_full",
            Trouble::DiskLow { .. } => "disk_low",
            Trouble::DiskFault(DiskFault::NoInodes) => "no_inodes",
            Trouble::DiskFault(DiskFault::NoSpace) => "no_fragment_space",
            Trouble::DiskFault(_) => "disk_failing",
            Trouble::CertificateRefused(_) => "certificate_refused",
            Trouble::CertificateFiles(_) => "certificate_files",
            Trouble::MemoryFull => "memory_full",
            Trouble::MemoryLow { .. } => "memory_low",
            Trouble::ClockAhead { .. } => "clock_ahead",
            Trouble::ClockBehind { .. } => "clock_behind",
        }
    }

    /// Its label in the summary line, where the names of the affected nodes follow it.
    pub(crate) fn title(&self) -> &'static str {
        match self {
            Trouble::Down { .. } => "down",
            Trouble::Lost => "lost",
            Trouble::NoAnswer { .. } => "unreachable from this client",
            Trouble::CutOff { .. } => "cut off from others",
            Trouble::OtherCatalog { .. } => "conflicting catalogs",
            Trouble::Stalled => "cannot save the catalog",
            Trouble::CatalogLost => "catalog lost",
            Trouble::Refilling => "rebuilding",
            Trouble::UnlistedVoter { .. } => "no vote on changes",
            Trouble::CatchingUp { .. } => "catching up",
            Trouble::NotHandedOver { .. } => "waiting for hints",
            Trouble::MayLackFragments => "may lack fragments",
            Trouble::NewDisk => "new disk",
            Trouble::CheckingValues { .. } => "checking large values",
            Trouble::ValuesAtRisk { .. } => "large values at risk, seen by",
            Trouble::ValuesLost { .. } => "large values lost, seen by",
            Trouble::CorruptRecords { .. } => "corrupt records",
            Trouble::DiskHung { .. } => "disk hung",
            Trouble::DiskFull { .. } => "disk full",
            Trouble::DiskLow { .. } => "disk nearly full",
            Trouble::DiskFault(DiskFault::NoInodes) => "out of inodes",
            Trouble::DiskFault(DiskFault::NoSpace) => "disk too full for large values",
            Trouble::DiskFault(_) => "disk writes fail",
            Trouble::CertificateRefused(_) => "certificate refused",
            Trouble::CertificateFiles(_) => "certificate files unusable",
            Trouble::MemoryFull => "memory full",
            Trouble::MemoryLow { .. } => "memory nearly full",
            Trouble::ClockAhead { .. } | Trouble::ClockBehind { .. } => "clock skew",
        }
    }

    /// Its text in the node's row.
    pub(crate) fn remark(&self) -> String {
        let large = |values: &u64| units::plural(*values, "large value");
        let time = |ms: u64| units::duration(Duration::from_millis(ms));
        match self {
            Trouble::Down { seen_by } if seen_by.is_empty() => "does not answer".to_owned(),
            Trouble::Down { seen_by } => {
                format!("seen down by this client, {}", seen_by.join(", "))
            }
            Trouble::Lost => "lost: its partitions lack a copy until it is replaced".to_owned(),
            Trouble::NoAnswer { reached_by } => {
                format!("unreachable from this client, but reached by {}", reached_by.join(", "))
            }
            Trouble::CutOff { from } => format!("believed down by {}", from.join(", ")),
            Trouble::OtherCatalog { than } => format!(
                "has other buckets and tokens than {}: empty the directories of the side that had lost its disks",
                than.join(", ")
            ),
            Trouble::Stalled => {
                "cannot save the catalog: the disk of its directory or log is full or stalled"
                    .to_owned()
            }
            Trouble::CatalogLost => "has lost the catalog of its records".to_owned(),
            Trouble::Refilling => "rebuilding".to_owned(),
            Trouble::UnlistedVoter { .. } => {
                "no vote on changes: its store is not listed yet".to_owned()
            }
            Trouble::CatchingUp { with } => {
                format!("catching up: anti-entropy pending with {}", with.join(", "))
            }
            Trouble::NotHandedOver { keys } => {
                format!("hints for {} are not delivered yet", units::plural(*keys, "key"))
            }
            Trouble::MayLackFragments => "may lack fragments".to_owned(),
            Trouble::NewDisk => "new disk: waiting for hinted handoff and anti-entropy".to_owned(),
            Trouble::CheckingValues { values } => format!("{} to check", large(values)),
            Trouble::ValuesAtRisk { values } => format!("{} below full redundancy", large(values)),
            Trouble::ValuesLost { values } => format!("{} LOST", large(values)),
            Trouble::CorruptRecords { records } => {
                let records = units::plural(*records, "corrupt or unreadable record");
                format!("{records}: kv repair ls lists them")
            }
            Trouble::DiskHung { ms } => format!("DISK HUNG: no write completed for {}", time(*ms)),
            Trouble::DiskFull { free_bytes } => {
                format!("DISK FULL: {} left, writes are refused", units::bytes(*free_bytes))
            }
            Trouble::DiskLow { free_bytes } => {
                format!("disk nearly full: {} left", units::bytes(*free_bytes))
            }
            Trouble::DiskFault(fault) => format!("cannot store large values: {fault}"),
            Trouble::CertificateRefused(error) => format!("its certificate {error}"),
            Trouble::CertificateFiles(error) => {
                format!("cannot use its certificate files: {error}")
            }
            Trouble::MemoryFull => "MEMORY FULL: new keys are refused".to_owned(),
            Trouble::MemoryLow { free_bytes } => {
                format!("memory nearly full: {} left for the index", units::bytes(*free_bytes))
            }
            Trouble::ClockAhead { ms } => format!("clock {} ahead of the others", time(*ms)),
            Trouble::ClockBehind { ms } => format!("clock {} behind the others", time(*ms)),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use kvorum_client::{ErrorKind, OperationError, Topology};
    use kvorum_protocol::OperationId;
    use kvorum_protocol::message::{
        CatalogState, CatalogStatus, ChangePhase, DiskFault, DiskRoom, MemberState, NodeStatus,
        PeerStatus, StatusDone, TopologyNode,
    };
    use kvorum_ring::{Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass};

    use super::{Answers, Health, Trouble};
    use crate::state::sample::{layout_of, member, survey};
    use crate::state::survey::Survey;
    use crate::terminal::exit_code::ExitCode;

    /// Three nodes that each own every partition.
    fn topology() -> Topology {
        let ids = [1, 2, 3].map(NodeId);
        let input = LayoutInput {
            lineage: 0,
            version: 1,
            partitions: PartitionCount::new(16).expect("a power of two"),
            classes: vec![ReplicationClass::default()],
            members: ids.into_iter().map(Member::new).collect(),
        };
        let node = |id: NodeId| TopologyNode {
            id,
            name: format!("n{}", id.0),
            zone: String::new(),
            weight: 1,
            peer_address: String::new(),
            client_address: String::new(),
            admin_address: String::new(),
            up: true,
        };
        Topology {
            cluster: "c".to_owned(),
            told_by: NodeId(1),
            nodes: ids.into_iter().map(node).collect(),
            layout: Layout::plan(input, None).expect("a layout"),
            buckets: BTreeMap::new(),
        }
    }

    fn status(answers: &mut Answers, node: u128) -> &mut StatusDone {
        answers.get_mut(&NodeId(node)).expect("a node").as_mut().expect("an answer")
    }

    fn peer(answers: &mut Answers, observer: u128, node: u128) -> &mut PeerStatus {
        let peers = &mut status(answers, observer).peers;
        peers.iter_mut().find(|peer| peer.node == NodeId(node)).expect("a peer")
    }

    /// The status of a healthy node.
    pub(crate) fn node_status(id: u128, name: &str) -> NodeStatus {
        NodeStatus {
            node: NodeId(id),
            name: name.to_owned(),
            version: "0.1.0".to_owned(),
            run: 1,
            uptime_ms: 61_000,
            keys: 5,
            log_bytes: 0,
            live_bytes: 0,
            index_backlog: 0,
            refilling: false,
            requests: 0,
            hinted_keys: 0,
            certificate_expires_at_ms: 0,
            disk_free_bytes: 1 << 30,
            disk: DiskRoom::Enough,
            clock_ahead_ms: 0,
            clock_behind_ms: 0,
            index_bytes: 0,
            index_limit_bytes: 0,
            disk_fault: None,
            certificate_errors: None,
            store: 0,
        }
    }

    /// Three nodes that answer and reach each other.
    fn whole() -> Answers {
        connected(3)
    }

    fn connected(nodes: u128) -> Answers {
        let answer = |id: u128| {
            let peers = (1..=nodes).filter(|other| *other != id).map(|other| PeerStatus {
                node: NodeId(other),
                name: format!("n{other}"),
                up: true,
                p95_us: 0,
                hinted_keys: 0,
                hinted_ms: 0,
                may_lack: false,
                uncompared: false,
                is_ahead: false,
            });
            let (peers, tasks) = (peers.collect(), Vec::new());
            let node = node_status(id, &format!("n{id}"));
            (
                NodeId(id),
                Ok(StatusDone {
                    node,
                    peers,
                    tasks,
                    below_quorum: 0,
                    degraded: 0,
                    large: None,
                    catalog: None,
                    corrupt_records: 0,
                    corrupt_keys: Vec::new(),
                    departed: Vec::new(),
                    cancelled_changes: 0,
                    long_histories: None,
                    log: None,
                }),
            )
        };
        (1..=nodes).map(answer).collect()
    }

    fn cut(answers: &mut Answers, one: u128, other: u128) {
        peer(answers, one, other).up = false;
        peer(answers, other, one).up = false;
    }

    fn silence(answers: &mut Answers, node: u128) {
        let (operation, kind) = (OperationId(1), ErrorKind::NoAnswer);
        let error = OperationError { operation, attempts: 0, retried: false, kind };
        answers.insert(NodeId(node), Err(error));
    }

    #[test]
    fn the_smaller_side_of_a_split_is_a_minority() {
        let mut answers = connected(5);
        for (one, other) in [4, 5].into_iter().flat_map(|one| [(one, 1), (one, 2), (one, 3)]) {
            cut(&mut answers, one, other);
        }
        let statuses = Vec::from_iter(answers.iter().map(|(id, it)| (*id, it.clone().ok())));
        let minority = statuses.iter().filter(|(_, status)| {
            crate::connect::reports::is_in_minority(status.as_ref().unwrap(), &statuses)
        });
        assert_eq!(Vec::from_iter(minority.map(|(node, _)| node.0)), [4, 5]);
    }

    #[test]
    fn a_node_is_cut_off_only_if_it_reaches_none_of_the_running_ones() {
        let is_first_cut_off = |answers: &Answers| {
            let statuses = Vec::from_iter(answers.iter().map(|(id, it)| (*id, it.clone().ok())));
            crate::connect::reports::is_cut_off(statuses[0].1.as_ref().unwrap(), &statuses)
        };
        let mut answers = whole();
        cut(&mut answers, 1, 2);
        assert!(!is_first_cut_off(&answers));
        cut(&mut answers, 1, 3);
        assert!(is_first_cut_off(&answers));
        silence(&mut answers, 2);
        silence(&mut answers, 3);
        assert!(!is_first_cut_off(&answers));
    }

    #[test]
    fn a_value_that_both_sides_of_a_network_partition_count_is_at_risk_once() {
        let mut answers = whole();
        for (node, counted) in [(1, 4), (2, 3), (3, 1)] {
            let large = status(&mut answers, node).large.insert(Default::default());
            (large.at_risk.known, large.at_risk.counted) = (counted, counted);
        }
        cut(&mut answers, 1, 2);
        cut(&mut answers, 1, 3);
        assert_eq!(Health::evaluate(&topology(), None, &[], answers).large_values().at_risk, 4);
    }

    #[test]
    fn owners_with_conflicting_catalogs_do_not_reach_each_other() {
        let mut answers = whole();
        status(&mut answers, 3).catalog = Some(Box::new(kvorum_protocol::message::CatalogStatus {
            state: super::CatalogState::Active,
            revision: 1,
            conflicts: vec![NodeId(1), NodeId(2)],
            requires_encryption: false,
            encryption: None,
        }));
        assert_eq!(Health::evaluate(&topology(), None, &[], answers).partitions.healthy, 0);
    }

    #[test]
    fn an_owner_that_no_member_knows_by_name_is_listed_as_down() {
        let (mut topology, mut answers) = (topology(), whole());
        topology.nodes.pop();
        answers.remove(&NodeId(3));
        for node in [1, 2] {
            status(&mut answers, node).peers.retain(|peer| peer.node != NodeId(3));
        }
        let health = Health::evaluate(&topology, None, &[], answers);
        let owner = health.expected().find(|node| node.id == NodeId(3)).expect("it is listed");
        assert_eq!(owner.troubles, [Trouble::Down { seen_by: Vec::new() }]);
        assert_eq!(health.code(), ExitCode::Degraded);
    }

    /// The exit code, and the troubles of each node.
    fn evaluated(answers: Answers) -> (ExitCode, Vec<Vec<&'static str>>) {
        let health = Health::evaluate(&topology(), None, &[], answers);
        let troubles = |node: &crate::state::health::NodeHealth| {
            node.troubles.iter().map(crate::state::health::Trouble::name).collect()
        };
        (health.code(), health.nodes.iter().map(troubles).collect())
    }

    #[test]
    fn nodes_that_cannot_hear_each_other_are_below_quorum_although_we_reach_them_all() {
        assert_eq!(evaluated(whole()), (ExitCode::Success, vec![vec![]; 3]));
        let mut answers = whole();
        cut(&mut answers, 1, 2);
        // The third reaches both, so it can coordinate.
        let one_cut = Health::evaluate(&topology(), None, &[], answers.clone());
        assert_eq!((one_cut.code(), one_cut.partitions.healthy), (ExitCode::Degraded, 16));
        cut(&mut answers, 1, 3);
        assert_eq!(
            Health::evaluate(&topology(), None, &[], answers.clone()).partitions.degraded,
            16
        );
        cut(&mut answers, 2, 3);
        assert_eq!(evaluated(answers), (ExitCode::BelowQuorum, vec![vec!["cut_off"]; 3]));
    }

    #[test]
    fn a_formerly_full_node_is_catching_up_while_a_peer_may_have_what_it_refused() {
        let mut answers = whole();
        peer(&mut answers, 2, 1).is_ahead = true;
        assert_eq!(
            evaluated(answers),
            (ExitCode::Degraded, vec![vec![], vec!["catching_up"], vec![]])
        );
    }

    #[test]
    fn a_node_that_only_we_cannot_reach_takes_no_quorum_away() {
        let mut answers = whole();
        silence(&mut answers, 2);
        silence(&mut answers, 3);
        let health = Health::evaluate(&topology(), None, &[], answers.clone());
        assert_eq!((health.code(), health.partitions.healthy), (ExitCode::Degraded, 16));
        assert_eq!(evaluated(answers.clone()).1, [vec![], vec!["no_answer"], vec!["no_answer"]]);
        peer(&mut answers, 1, 2).up = false;
        peer(&mut answers, 1, 3).up = false;
        let (code, troubles) = evaluated(answers);
        assert_eq!(
            (code, &troubles[1..]),
            (ExitCode::BelowQuorum, &[vec!["down"], vec!["down"]][..])
        );
    }

    #[test]
    fn a_node_that_came_back_is_named_until_it_was_compared_with_the_others() {
        let mut answers = whole();
        // All nodes have data. In each pair, only the node with the lower id knows whether anti-entropy has completed.
        for (one, other) in [(1, 2), (1, 3), (2, 3)] {
            peer(&mut answers, one, other).may_lack = true;
            peer(&mut answers, other, one).may_lack = true;
        }
        assert_eq!(evaluated(answers.clone()).0, ExitCode::Success, "all were compared");
        peer(&mut answers, 1, 2).uncompared = true;
        peer(&mut answers, 1, 3).uncompared = true;
        let behind = vec![vec!["catching_up"], vec![], vec![]];
        assert_eq!(
            evaluated(answers.clone()),
            (ExitCode::Degraded, behind),
            "it was away from both"
        );
        peer(&mut answers, 1, 3).uncompared = false;
        status(&mut answers, 2).node.uptime_ms = 1_000;
        assert_eq!(evaluated(answers).1, [vec![], vec!["catching_up"], vec![]], "it started last");
    }

    #[test]
    fn a_lost_node_is_named_until_it_is_replaced_and_a_change_needs_the_quorums_of_both_layouts() {
        let mut survey = survey(3, 2);
        member(&mut survey, 2).state = MemberState::Gone;
        let mut answers = whole();
        silence(&mut answers, 2);
        let health = |survey: &Survey| {
            Health::evaluate(&topology(), Some(survey.cluster.clone()), &[], answers.clone())
        };
        let lost = health(&survey);
        assert_eq!(
            (lost.partitions.degraded, &lost.nodes[1].troubles[..]),
            (64, &[Trouble::Lost][..])
        );
        assert_eq!(lost.expected().map(|node| &node.name).collect::<Vec<_>>(), ["n1", "n3"]);
        survey.cluster.other = Some(layout_of(&survey, &[1, 4, 5]));
        survey.cluster.phase = ChangePhase::Copying;
        assert_eq!(health(&survey).code(), ExitCode::BelowQuorum, "nobody reaches n4 and n5");
        survey.cluster.phase = ChangePhase::Resting;
        (survey.cluster.layout, survey.cluster.other) = (layout_of(&survey, &[1, 3]), None);
        assert_eq!((health(&survey).code(), health(&survey).nodes.len()), (ExitCode::Success, 2));
    }

    #[test]
    fn a_voter_with_an_unlisted_store_degrades_a_cluster_that_will_list_it() {
        for (epoch, code) in [(0, ExitCode::Success), (1, ExitCode::Degraded)] {
            let mut survey = survey(3, 0);
            survey.cluster.epoch = epoch;
            member(&mut survey, 2).is_unlisted = true;
            let health = Health::evaluate(&topology(), Some(survey.cluster), &[], whole());
            assert_eq!(
                health.nodes[1].troubles,
                [Trouble::UnlistedVoter { will_be_listed: epoch > 0 }]
            );
            assert_eq!(health.code(), code);
        }
    }

    #[test]
    fn an_unlisted_store_counts_for_no_quorum_outside_the_default_bucket() {
        let mut topology = topology();
        for (bucket, code) in [("default", ExitCode::Degraded), ("carts", ExitCode::BelowQuorum)] {
            topology.buckets.insert(bucket.parse().unwrap(), Default::default());
            let (mut survey, mut answers) = (survey(3, 0), whole());
            survey.cluster.epoch = 1;
            member(&mut survey, 2).is_unlisted = true;
            status(&mut answers, 1).node.disk = DiskRoom::Full;
            assert_eq!(
                Health::evaluate(&topology, Some(survey.cluster), &[], answers).code(),
                code
            );
        }
    }

    #[test]
    fn nodes_that_began_empty_have_nothing_to_catch_up_with() {
        let mut answers = whole();
        peer(&mut answers, 1, 3).uncompared = true;
        assert_eq!(evaluated(answers.clone()).0, ExitCode::Success);
        peer(&mut answers, 3, 1).may_lack = true;
        assert_eq!(evaluated(answers).1, [vec!["catching_up"], vec![], vec![]]);
    }

    #[test]
    fn a_node_that_is_being_rebuilt_completes_no_read_quorum() {
        let mut answers = whole();
        status(&mut answers, 2).node.refilling = true;
        let counts = |answers: &Answers| {
            let partitions = Health::evaluate(&topology(), None, &[], answers.clone()).partitions;
            (partitions.below_quorum, partitions.without_read_quorum)
        };
        assert_eq!(counts(&answers), (0, 0));
        cut(&mut answers, 1, 3);
        cut(&mut answers, 2, 3);
        assert_eq!(counts(&answers), (0, 16));
    }

    #[test]
    fn only_overdue_hints_are_reported() {
        let mut answers = whole();
        let held = peer(&mut answers, 1, 3);
        (held.hinted_keys, held.hinted_ms) = (7, 900);
        assert_eq!(evaluated(answers.clone()).0, ExitCode::Success);
        peer(&mut answers, 1, 3).hinted_ms = 60_000;
        assert_eq!(evaluated(answers).1, [vec![], vec![], vec!["not_handed_over"]]);
    }

    #[test]
    fn an_index_that_is_short_of_memory_degrades_and_takes_no_quorum_away() {
        let of = |bytes, limit| {
            let mut answers = whole();
            for node in 1..=3 {
                let figures = &mut status(&mut answers, node).node;
                (figures.index_bytes, figures.index_limit_bytes) = (bytes, limit);
            }
            let (code, troubles) = evaluated(answers);
            (code, troubles[0].clone())
        };
        assert_eq!(of(899, 1_000), (ExitCode::Success, vec![]));
        assert_eq!(of(900, 1_000), (ExitCode::Degraded, vec!["memory_low"]));
        assert_eq!(of(1_000, 1_000), (ExitCode::Degraded, vec!["memory_full"]));
        assert_eq!(of(2_000, 1_000), (ExitCode::Degraded, vec!["memory_full"]));
        assert_eq!(of(2_000, 0), (ExitCode::Success, vec![]), "no limit");
    }

    #[test]
    fn a_disk_that_takes_no_fragments_degrades_the_cluster() {
        for (disk, fault, kind) in [
            (DiskRoom::Enough, DiskFault::NoInodes, "no_inodes"),
            (DiskRoom::Enough, DiskFault::NoSpace, "no_fragment_space"),
            (DiskRoom::Enough, DiskFault::ReadOnly, "disk_failing"),
            (DiskRoom::Full, DiskFault::NoSpace, "disk_full"),
        ] {
            let mut answers = whole();
            let node = &mut status(&mut answers, 1).node;
            (node.disk, node.disk_fault) = (disk, Some(fault));
            assert_eq!(evaluated(answers), (ExitCode::Degraded, vec![vec![kind], vec![], vec![]]));
        }
    }

    #[test]
    fn a_wrong_clock_is_named_and_disks_count_and_full_ones_take_quorums_away() {
        let mut answers = whole();
        status(&mut answers, 2).node.clock_behind_ms = 3_600_000;
        let troubles = vec![vec![], vec!["clock_behind"], vec![]];
        assert_eq!(evaluated(answers.clone()), (ExitCode::Success, troubles));
        status(&mut answers, 1).node.disk = DiskRoom::Low;
        let troubles = vec![vec!["disk_low"], vec!["clock_behind"], vec![]];
        assert_eq!(evaluated(answers.clone()), (ExitCode::Degraded, troubles));
        status(&mut answers, 1).node.disk = DiskRoom::Full;
        assert_eq!(evaluated(answers.clone()).0, ExitCode::Degraded);
        status(&mut answers, 3).node.disk = DiskRoom::Full;
        assert_eq!(evaluated(answers.clone()).0, ExitCode::BelowQuorum);
        status(&mut answers, 3).node.disk = DiskRoom::Enough;
        let (state, conflicts) = (CatalogState::Stalled, Vec::new());
        status(&mut answers, 3).catalog = Some(Box::new(CatalogStatus {
            state,
            revision: 1,
            conflicts,
            requires_encryption: false,
            encryption: None,
        }));
        assert_eq!(evaluated(answers).0, ExitCode::BelowQuorum);
    }
}
