//! The last check of a chaos run: after all nodes are killed at once, each must still hold its replicas.
//!
//! Nodes restart one at a time, so that neither a quorum read nor anti-entropy can hide a missing record. The check compares record digests
//! instead of values, because a single node cannot serve an erasure-coded value.

use std::time::Duration;

use kvorum_client::{Client, Config};
use kvorum_protocol::BucketName;
use kvorum_protocol::message::KeptCopy;
use kvorum_simulations::violation::{Property, Violation};
use tokio::time::{sleep, timeout};

use crate::lab::chaos::director::Director;
use crate::lab::chaos::state::{RunState, key};
use crate::lab::chaos::watch::{COMPLETE_WITHIN, FINAL_TIMEOUT, Replica};
use crate::terminal::failure::Outcome;

const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Restarts each node alone and checks it against the `replicas` that it held before.
pub(super) async fn check(
    director: &mut Director,
    state: &RunState,
    replicas: &[Replica],
) -> Outcome<()> {
    for (position, id) in director.ids().into_iter().enumerate() {
        let own: Vec<&Replica> = replicas.iter().filter(|replica| replica.node == id).collect();
        if own.is_empty() || state.has_failed() {
            continue;
        }
        let config = director.restart_alone(position).await?;
        let lost = tokio::select! {
            () = director.supervise() => break,
            lost = timeout(COMPLETE_WITHIN, first_lost(config, &state.bucket, &own)) => lost,
        };
        let (property, key, what) = match lost {
            Ok(None) => continue,
            Ok(key) => (Property::P1, key, "restarted alone, the node lacks its replica"),
            Err(_) => (Property::P19, None, "restarted alone, the node does not answer"),
        };
        let node = Some(position as u16);
        state.report(Violation { node, key, ..Violation::new(property, what.to_owned()) });
    }
    Ok(())
}

/// The first key whose replica is missing or outdated. Retries for as long as the node does not answer.
async fn first_lost(config: Config, bucket: &BucketName, replicas: &[&Replica]) -> Option<u16> {
    let client = loop {
        match Client::connect(config.clone()).await {
            Ok(client) => break client,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    };
    for replica in replicas {
        loop {
            let about = (bucket.clone(), key(replica.key));
            let reply = client.why_of(replica.node, about, FINAL_TIMEOUT).await;
            let mut reports = reply.into_iter().flat_map(|reply| reply.testimonies);
            match reports.find(|report| report.node == replica.node).map(|report| report.owned) {
                None | Some(KeptCopy::Unread { .. }) => sleep(RETRY_PAUSE).await,
                Some(KeptCopy::Record(now)) if now.digest == replica.digest => break,
                // A delayed write may have arrived after the replicas were compared.
                Some(KeptCopy::Record(now)) if replica.clock.merge(&now.clock) != replica.clock => {
                    break;
                }
                Some(_) => return Some(replica.key),
            }
        }
    }
    None
}
