//! Detects when data has moved, and samples the nodes' counters meanwhile.
//!
//! **Invariant:** no query repairs a key, and none depends on the mechanism that moves the data, so releases can be compared.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvorum_client::Client;
use kvorum_protocol::message::{ChangePhase, KeptCopy};
use kvorum_protocol::{BucketName, Key};
use kvorum_ring::NodeId;
use serde::Serialize;
use tokio::time::sleep;

use crate::connect::request::together;
use crate::state::metrics::Moment;
use crate::state::progress::Progress;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Step, units};

/// The timeout of a query.
const TIMEOUT: Duration = Duration::from_secs(2);

const FIRST_SAMPLE_TRIES: u32 = 10;

/// The resolution of the progress bar.
pub(super) const PARTS: u64 = 1_000;

/// Missed keys that are queried concurrently.
const KEYS_AT_ONCE: usize = 32;

/// Durations, starting at the commit of the change or at the restart of the node.
#[derive(Serialize)]
pub(super) struct Times {
    pub(super) copy_seconds: f64,
    /// Only a layout change has this phase.
    pub(super) handover_seconds: Option<f64>,
    /// For a layout change, until `kv cluster status --wait` would return.
    pub(super) total_seconds: f64,
}

/// Watches one receiving node. A query that fails is repeated, so the caller must set a timeout.
pub(super) struct MoveMonitor<'a> {
    pub(super) client: &'a Client,
    pub(super) node: NodeId,
    pub(super) begun: Instant,
    pub(super) step: &'a Step,
}

impl MoveMonitor<'_> {
    /// Shows the progress, and waits for 1 % of the time so far, because polling costs the nodes CPU time.
    async fn pause(&self, part_done: f64, text: String) {
        self.step.reach_saying((part_done * PARTS as f64) as u64, text);
        let pause = self.begun.elapsed() / 100;
        sleep(pause.clamp(Duration::from_millis(50), Duration::from_millis(500))).await;
    }

    fn copied(&self) -> Times {
        let seconds = self.begun.elapsed().as_secs_f64();
        Times { copy_seconds: seconds, handover_seconds: None, total_seconds: seconds }
    }

    /// Waits for the end of the layout change that makes the node an owner.
    pub(super) async fn change(&self) -> Times {
        let (mut copied, mut handover_seconds) = (None, None);
        loop {
            let Ok(cluster) = self.client.cluster().await else {
                self.pause(0.0, "no node answers".to_owned()).await;
                continue;
            };
            let now = self.begun.elapsed().as_secs_f64();
            let progress = Progress::of(cluster, &BTreeMap::new());
            if progress.cluster.layout.member(self.node).is_some() {
                let copy_seconds = *copied.get_or_insert(now);
                if progress.cluster.phase == ChangePhase::Resting {
                    handover_seconds.get_or_insert(now - copy_seconds);
                }
                if progress.is_settled() {
                    return Times { copy_seconds, handover_seconds, total_seconds: now };
                }
            }
            self.pause(progress.part_done(), progress.headline()).await;
        }
    }

    /// Waits until the node reports the end of its rebuild, which brings at most `keys` keys, and has its `fragments` again.
    pub(super) async fn rebuild(&self, keys: u64, fragments: u64) -> Times {
        loop {
            let held = match self.client.status_of(self.node).await {
                Ok(status) if !status.node.refilling => break,
                Ok(status) => status.node.keys + status.node.index_backlog,
                Err(_) => 0,
            };
            self.pause(held as f64 / keys.max(1) as f64, units::plural(held, "key")).await;
        }
        loop {
            let held = fragments_of(self.client, self.node).await.unwrap_or(0);
            if held >= fragments {
                return self.copied();
            }
            self.pause(held as f64 / fragments as f64, units::plural(held, "fragment")).await;
        }
    }

    /// Waits until the node has synced all these keys.
    pub(super) async fn catch_up(&self, bucket: &BucketName, keys: &[Key]) -> Times {
        let holds = |key: &Key| {
            let (client, node, about) =
                (self.client.clone(), self.node, (bucket.clone(), key.clone()));
            async move {
                let Ok(reply) = client.why_of(node, about, TIMEOUT).await else { return false };
                let mut own = reply.testimonies.iter().filter(|report| report.node == node);
                own.any(|report| matches!(&report.owned, KeptCopy::Record(record) if record.synced))
            }
        };
        for (position, chunk) in keys.chunks(KEYS_AT_ONCE).enumerate() {
            let part_done = (position * KEYS_AT_ONCE) as f64 / keys.len() as f64;
            for (key, is_held) in chunk.iter().zip(together(chunk.iter().map(holds)).await) {
                while !is_held && !holds(key).await {
                    self.pause(part_done, units::duration(self.begun.elapsed())).await;
                }
            }
        }
        self.copied()
    }
}

/// The number of a node's fragments.
pub(super) async fn fragments_of(client: &Client, node: NodeId) -> Outcome<u64> {
    Ok(Counter::begin("kvorum_fragments", client, &[node]).await?.first as u64)
}

/// The increase of a counter, summed over nodes. A node that starts later counts from 0, and one that exits counts until its last sample.
pub(super) struct Counter {
    name: &'static str,
    first: f64,
    latest: BTreeMap<NodeId, f64>,
}

impl Counter {
    /// Takes the first sample. It waits for all `nodes`, because a missing one would count from its own start.
    pub(super) async fn begin(
        name: &'static str,
        client: &Client,
        nodes: &[NodeId],
    ) -> Outcome<Counter> {
        let mut counter = Counter { name, first: 0.0, latest: BTreeMap::new() };
        for _ in 0..FIRST_SAMPLE_TRIES {
            let first = counter.sample(client, nodes).await;
            if counter.latest.len() == nodes.len() {
                return Ok(Counter { first, ..counter });
            }
        }
        Err(Failure::unavailable(format!("a node does not report {name}")))
    }

    /// Queries these nodes, and returns the increase so far.
    pub(super) async fn sample(&mut self, client: &Client, nodes: &[NodeId]) -> f64 {
        let moment = Moment::ask_those(client, |node| nodes.contains(&node), TIMEOUT).await;
        let value = |node: &NodeId| Some((*node, moment.of(*node)?.sum(self.name, &[])?));
        self.latest.extend(nodes.iter().filter_map(value));
        self.latest.values().sum::<f64>() - self.first
    }
}
