//! Reads a node's keys back after a benchmark, usually while it runs alone, so that no other replica can hide a missing key.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvorum_client::{Bucket, Client};
use kvorum_protocol::Key;
use kvorum_protocol::message::{GetDone, GetOutcome};
use kvorum_ring::NodeId;
use tokio::time::sleep;

use crate::lab::bench::dataset::{Bench, kind};
use crate::lab::local::LocalCluster;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Step;

/// Keys per batch read.
const BATCH: usize = 100;

/// The maximum number of keys compared. Their dots are kept in memory.
pub(super) const MAX_KEYS: u64 = 1_000_000;

/// How long a batch is retried. A node needs some seconds to notice that it is alone.
const ALONE_TIMEOUT: Duration = Duration::from_secs(30);

/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(100);

pub(super) fn shown(key: &Key) -> String {
    String::from_utf8_lossy(key.as_bytes()).into_owned()
}

pub(super) fn id_of(cluster: &LocalCluster, node: usize) -> Outcome<NodeId> {
    cluster.nodes()[node].id.parse::<NodeId>().map_err(|error| Failure::usage(error.to_string()))
}

/// Those of the numbered keys that a node owns, in the layout that `client` knows.
pub(super) fn owned(
    bench: &Bench,
    client: &Client,
    node: NodeId,
    numbers: impl Iterator<Item = u64>,
) -> Vec<Key> {
    let topology = client.topology();
    let is_owned = |key: &Key| {
        let place = topology.place_of(&bench.bucket, key);
        place.is_some_and(|place| place.owners.contains(&node))
    };
    numbers.map(|number| bench.keys.key(number)).filter(is_owned).collect()
}

/// Reads the keys, and keeps a summary of each reply.
pub(super) async fn read<T>(
    bucket: &Bucket,
    keys: &[Key],
    r: u8,
    step: &Step,
    summary: impl Fn(&GetDone) -> T,
) -> Outcome<BTreeMap<Key, T>> {
    let mut found = BTreeMap::new();
    for batch in keys.chunks(BATCH) {
        let mut left = batch.to_vec();
        let deadline = Instant::now() + ALONE_TIMEOUT;
        let mut reason = String::new();
        while !left.is_empty() {
            if Instant::now() > deadline {
                return Err(Failure::unavailable(format!("cannot read a key: {reason}")));
            }
            let answer = match bucket.get_batch(left.clone()).r(r).send().await {
                Ok(answer) => answer,
                Err(error) => {
                    reason = kind(&error).into_owned();
                    sleep(PAUSE).await;
                    continue;
                }
            };
            let mut again = Vec::new();
            for (key, outcome) in left.into_iter().zip(&answer.outcomes) {
                match outcome {
                    GetOutcome::Done(done) => {
                        found.insert(key, summary(done));
                    }
                    other => {
                        reason = format!("{other:?}");
                        again.push(key);
                    }
                }
            }
            left = again;
        }
        step.advance(batch.len() as u64);
    }
    Ok(found)
}
