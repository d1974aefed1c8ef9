//! Measures how costs grow with cluster size: a node's idle traffic, and the time and traffic of one layout change.
//!
//! Hundreds of nodes run in virtual time on a lossy network. Each runs gossip, cluster metadata and the engine on an empty store, with
//! production code and settings. Every message is encoded, counted with its packet headers and acknowledgements, and decoded. The stages
//! are:
//!
//! 1. The nodes discover each other, and the gossip about that subsides.
//! 2. The last node, which held no partitions, joins the layout. This is measured from the commit until all nodes are stable.
//! 3. After a pause, idle traffic is measured.
//!
//! Not simulated: CPU time, records, large values and QUIC itself. Connections never break, and keep-alive traffic is calculated.

mod bootstrap;
mod cluster;
mod network;
mod node;

use kvorum_node::runtime::limits::KEEP_ALIVE;
use serde::Serialize;

use crate::limits;
use cluster::Cluster;
use network::{HEADER_BYTES, Sent, Topic};

const NS_PER_MS: u64 = 1_000_000;

/// The timeout for node discovery, and for each stage of the layout change.
const TIMEOUT_MS: u64 = 600_000;

/// The pause before a stage: longer than the anti-entropy that follows a start or a new epoch.
const PAUSE_MS: u64 = 10_000;

/// The pause after startup, per node. Each node's arrival is gossiped a hundred times, in full datagrams.
const GOSSIP_PAUSE_MS: u64 = 400;

/// Connections between two nodes: for requests, large values and membership.
const CONNECTIONS: u64 = 3;

/// What to run.
#[derive(Clone, Copy, Debug)]
pub struct ScaleOptions {
    /// Members after the change: from 2 to [`limits::MAX_SCALE_NODES`].
    pub nodes: u16,
    /// Packet loss: at most [`limits::MAX_SCALE_LOSS_PERCENT`].
    pub loss_percent: u8,
    /// How long idle traffic is measured, in virtual seconds; at least 1.
    pub rest_s: u32,
    /// Determines the whole run.
    pub seed: u64,
}

/// Why a scale run has no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ScaleError {
    /// See [`ScaleOptions`].
    #[error("an option is out of range")]
    OutOfRange,
    /// The nodes never all considered each other alive at the same time.
    #[error("the nodes did not find each other within ten minutes")]
    NotFormed,
    /// The cluster did not become stable in its new layout.
    #[error("the change did not end within ten minutes")]
    NotChanged,
}

/// The results of one run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct ScaleReport {
    /// Members after the change.
    pub nodes: u16,
    /// Idle traffic.
    pub rest: Rest,
    /// The cost of one node joining.
    pub change: Change,
    /// How often a node declared a peer down. All are false alarms.
    pub false_downs: u64,
}

/// Idle traffic: the mean bytes per second that a node sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Rest {
    /// All simulated traffic.
    pub bytes_per_s: u64,
    /// Bytes of gossip probes and updates.
    pub membership: u64,
    /// Bytes of cluster metadata.
    pub facts: u64,
    /// Bytes of clock requests.
    pub clocks: u64,
    /// Bytes of anti-entropy.
    pub exchanges: u64,
    /// Additional, calculated traffic: a keep-alive or its acknowledgement on each connection to each peer.
    pub keep_alives: u64,
}

/// The cost of a change. Times are from the commit. Bytes are all engine traffic until the end, except clock requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Change {
    /// Until every node has adopted the epoch that begins the change.
    pub agreed_ms: u64,
    /// Until every node has adopted the final epoch, two later. Includes streaming the new owner's empty partitions.
    pub ended_ms: u64,
    /// The mean bytes sent by a node.
    pub bytes_per_node: u64,
    /// That mean divided by the number of members.
    pub bytes_per_node_and_member: u64,
    /// The bytes sent by the busiest node.
    pub most_bytes: u64,
}

/// Runs one cluster. The same options give the same results.
///
/// # Errors
/// [`ScaleError`].
pub fn run(options: &ScaleOptions) -> Result<ScaleReport, ScaleError> {
    let fits = (2..=limits::MAX_SCALE_NODES).contains(&options.nodes)
        && options.loss_percent <= limits::MAX_SCALE_LOSS_PERCENT;
    if !fits || options.rest_s == 0 {
        return Err(ScaleError::OutOfRange);
    }
    let mut cluster = Cluster::new(options);
    let peers = usize::from(options.nodes) - 1;
    if !cluster.run_until(TIMEOUT_MS, |node| node.membership.alive().len() == peers) {
        return Err(ScaleError::NotFormed);
    }
    cluster.run_for(GOSSIP_PAUSE_MS * u64::from(options.nodes));
    cluster.serve();
    cluster.run_for(PAUSE_MS);
    let change = change(&mut cluster).ok_or(ScaleError::NotChanged)?;
    cluster.run_for(PAUSE_MS);
    let rest = rest(&mut cluster, options.rest_s.into());
    Ok(ScaleReport { nodes: options.nodes, rest, change, false_downs: cluster.downs })
}

fn change(cluster: &mut Cluster) -> Option<Change> {
    cluster.network.take_sent();
    let begun_ns = cluster.now_ns();
    cluster.order();
    let mut until = |holds: fn(&node::Node) -> bool| {
        cluster.run_until(TIMEOUT_MS, holds).then(|| (cluster.now_ns() - begun_ns) / NS_PER_MS)
    };
    let agreed_ms = until(|node| node.engine.epoch().since > 0)?;
    let ended_ms = until(|node| node.engine.epoch().is_resting())?;
    let of_engine = |sent: &Sent| sent.of(Topic::Changes) + sent.of(Topic::Exchanges);
    let sent: Vec<u64> = cluster.network.take_sent().iter().map(of_engine).collect();
    let nodes = sent.len() as u64;
    let bytes_per_node = sent.iter().sum::<u64>() / nodes;
    Some(Change {
        agreed_ms,
        ended_ms,
        bytes_per_node,
        bytes_per_node_and_member: bytes_per_node / nodes,
        most_bytes: sent.into_iter().max()?,
    })
}

fn rest(cluster: &mut Cluster, seconds: u64) -> Rest {
    cluster.network.take_sent();
    cluster.run_for(seconds * 1_000);
    let sent = cluster.network.take_sent();
    let nodes = sent.len() as u64;
    let topics = [Topic::Membership, Topic::Facts, Topic::Clocks, Topic::Exchanges, Topic::Changes];
    let rates =
        topics.map(|topic| sent.iter().map(|sent| sent.of(topic)).sum::<u64>() / nodes / seconds);
    let [membership, facts, clocks, exchanges, _] = rates;
    let keep_alives =
        CONNECTIONS * (nodes - 1) * HEADER_BYTES * 1_000 / KEEP_ALIVE.as_millis() as u64;
    Rest { bytes_per_s: rates.iter().sum(), membership, facts, clocks, exchanges, keep_alives }
}
