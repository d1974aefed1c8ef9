//! What a cluster's size costs: the bytes that a node sends at rest, and the time and bytes of one change.
//!
//! Hundreds of nodes run in virtual time on a network that loses packets. Each has the production machines that talk, with production
//! settings: membership, facts, and the engine on an empty store. Every message is encoded, counted with the headers and acknowledgements of its
//! packets, and decoded. A run goes through these stages:
//!
//! 1. The nodes find each other, and the news of that dies down.
//! 2. The last node, which held nothing, is given its share. This is measured from the operator's commit until all nodes rest again.
//! 3. After a pause, the rest is measured.
//!
//! Not simulated: the time that processors take, records, large values, and QUIC itself. Its connections never break, and their keep-alives are
//! reckoned, not played.

mod cluster;
mod founding;
mod network;
mod node;

use kvorum_node::runtime::limits::KEEP_ALIVE;
use serde::Serialize;

use crate::limits;
use cluster::Cluster;
use network::{HEADER_BYTES, Sent, Topic};

const NS_PER_MS: u64 = 1_000_000;

/// How long nodes may take to find each other, or for a change.
const PATIENCE_MS: u64 = 600_000;

/// The pause before a stage: longer than the exchanges take that follow a start or an epoch.
const PAUSE_MS: u64 = 10_000;

/// What each node adds to the pause after the start. News of its coming is repeated a hundred times, in datagrams that are full.
const NEWS_MS: u64 = 400;

/// Connections between two nodes: for requests, large values and membership.
const CONNECTIONS: u64 = 3;

/// What to run.
#[derive(Clone, Copy, Debug)]
pub struct ScaleOptions {
    /// Members after the change: from 2 to [`limits::MAX_SCALE_NODES`].
    pub nodes: u16,
    /// Packets of a hundred that are lost: at most [`limits::MAX_SCALE_LOSS_PERCENT`].
    pub loss_percent: u8,
    /// For how long the rest is measured, in seconds of virtual time; at least one.
    pub rest_s: u32,
    /// Determines the whole run.
    pub seed: u64,
}

/// Why there are no figures.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ScaleError {
    /// See [`ScaleOptions`].
    #[error("an option is out of its range")]
    OutOfRange,
    /// There was no moment at which all nodes took all others for alive.
    #[error("the nodes did not find each other within ten minutes")]
    NotFormed,
    /// The cluster did not come to rest with its new layout.
    #[error("the change did not end within ten minutes")]
    NotChanged,
}

/// The figures of one run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct ScaleReport {
    /// Members after the change.
    pub nodes: u16,
    /// While nothing happens.
    pub rest: Rest,
    /// Of one node's joining.
    pub change: Change,
    /// How often a node took a peer for dead. None was.
    pub false_downs: u64,
}

/// Bytes that a node sends in a second, on average.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Rest {
    /// All that is simulated.
    pub bytes_per_s: u64,
    /// Of these, for probes and their news.
    pub membership: u64,
    /// For comparing facts.
    pub facts: u64,
    /// For asking clocks.
    pub clocks: u64,
    /// For comparing hash trees.
    pub exchanges: u64,
    /// On top of all that, by reckoning: a keep-alive or its acknowledgement on each connection to each peer.
    pub keep_alives: u64,
}

/// Times are milliseconds from the commit. Bytes are all that engines send until the end, but for clocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Change {
    /// Until every node acts by the epoch that begins the change.
    pub agreed_ms: u64,
    /// Until every node acts by the one that ends it, two epochs later. Includes the new owner's walk through its empty partitions.
    pub ended_ms: u64,
    /// What a node sends on average.
    pub bytes_per_node: u64,
    /// That for each member.
    pub bytes_per_node_and_member: u64,
    /// What the node sends that sends most.
    pub most_bytes: u64,
}

/// Runs one cluster. The same options give the same figures.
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
    if !cluster.run_until(PATIENCE_MS, |node| node.membership.alive().len() == peers) {
        return Err(ScaleError::NotFormed);
    }
    cluster.run_for(NEWS_MS * u64::from(options.nodes));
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
        cluster.run_until(PATIENCE_MS, holds).then(|| (cluster.now_ns() - begun_ns) / NS_PER_MS)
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
