//! The client abandons a connection only when it receives no bytes at all.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::scripted::{Cluster, Node, Reaction};
use kvorum_client::bucket::Bucket;
use kvorum_client::{Client, Config, Endpoint};
use kvorum_protocol::message::{ErrorClass, Request, RequestError};
use tokio::task::JoinSet;

/// An attempt gets half of this, which is enough to declare a connection silent.
const DEADLINE: Duration = Duration::from_millis(1_500);

/// Long enough that a test can tell if an attempt waited for its half of the deadline.
const LONG: Duration = Duration::from_secs(40);

/// Reads a key repeatedly until `other` completes. Also returns the responding node and the attempt count of each read.
async fn meanwhile<T>(bucket: &Bucket, other: impl Future<Output = T>) -> (T, Vec<(u128, u32)>) {
    let mut answered = Vec::new();
    let asking = async {
        loop {
            let reply = bucket.get("k").send().await.expect("an answer");
            answered.push((reply.node.0, reply.attempts));
            tokio::task::yield_now().await;
        }
    };
    let other = tokio::select! {
        // Let the other request go first.
        biased;
        other = other => other,
        () = asking => unreachable!("it asks for ever"),
    };
    (other, answered)
}

fn all_by(node: &Node, answered: &[(u128, u32)]) {
    assert!(answered.len() > 100, "{}", answered.len());
    assert!(answered.iter().all(|answer| *answer == (node.id.0, 1)), "{answered:?}");
}

#[tokio::test]
async fn one_request_without_an_answer_costs_the_others_nothing() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    let bucket = client.bucket("default").expect("a name");
    let order = cluster.preference(&client, "k");
    bucket.get("k").send().await.expect("a connection is open");
    let connections = order[0].connections();
    order[0].script([Reaction::Hang]);
    let put = bucket.put("k", "v").deadline(DEADLINE).send();
    let (put, answered) = meanwhile(&bucket, put).await;
    assert_eq!(put.expect("the second attempt").node, order[1].id, "another one may be quicker");
    all_by(&order[0], &answered);
    assert_eq!(bucket.get("k").send().await.expect("an answer").node, order[0].id);
    assert_eq!(order[0].connections(), connections, "nobody gave it up");
}

#[tokio::test]
async fn a_poll_of_the_catalog_does_not_wait_for_a_silent_node() {
    let cluster = Cluster::start(3).await;
    let seed = Endpoint::loopback(cluster.nodes[0].address.port());
    let client = Client::connect(Config::new([seed]).deadline(LONG)).await.expect("connected");
    cluster.nodes[1].mute(1_000);
    for _ in 0..6 {
        let polled = tokio::time::timeout(LONG / 4, client.local_buckets()).await;
        polled.expect("it does not wait for its half of the deadline").expect("an answer");
    }
}

#[tokio::test]
async fn a_silent_node_causes_one_short_delay_and_is_then_skipped() {
    let cluster = Cluster::start(5).await;
    let client = cluster.client().await;
    let bucket = client.bucket("default").expect("a name");
    let order = cluster.preference(&client, "k");
    order[0].script(std::iter::repeat_n(Reaction::Hang, 1_000));
    let begun = Instant::now();
    // Far more than the hedging budget: one successful hedge releases all the others.
    let mut puts = JoinSet::new();
    for _ in 0..200 {
        puts.spawn(bucket.put("k", "v").deadline(LONG).send());
    }
    while let Some(put) = puts.join_next().await {
        let reply = put.expect("no panic").expect("another one takes it");
        assert!(reply.node != order[0].id && reply.attempts > 1, "{reply:?}");
    }
    bucket.put("k", "v").deadline(LONG).send().await.expect("another one takes it");
    assert!(
        begun.elapsed() < LONG / 4,
        "{:?}: nobody waited for a part of the deadline",
        begun.elapsed()
    );

    let operations = |node: &Arc<Node>| {
        let options = |request: &Request| request.options().expect("a put").clone();
        node.asked().iter().map(options).map(|options| (options.operation, options.retry)).collect()
    };
    let first: Vec<_> = operations(&order[0]);
    let others: Vec<_> = order[1..].iter().flat_map(operations).collect();
    assert!(first.iter().all(|(operation, _)| others.contains(&(*operation, true))), "as retries");
}

#[tokio::test]
async fn a_first_answer_that_comes_late_counts() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    let bucket = client.bucket("default").expect("a name");
    let order = cluster.preference(&client, "k");
    order[0].script([Reaction::Gather(1)]);
    order[1].script(std::iter::repeat_n(Reaction::Hang, 100));
    order[2].script(std::iter::repeat_n(Reaction::Hang, 100));
    let put = bucket.put("k", "v").deadline(LONG).send();
    let second = async {
        while order[1].asked().is_empty() {
            tokio::task::yield_now().await;
        }
        // The next request makes the first node release its held response.
        bucket.get("k").send().await.expect("an answer");
    };
    let (put, ()) = tokio::join!(put, second);
    assert_eq!(put.expect("the first attempt").node, order[0].id);
}

#[tokio::test]
async fn a_topology_that_does_not_come_costs_the_requests_nothing() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let node = &cluster.nodes[0];
    let bucket = client.bucket("default").expect("a name");
    node.mute(1);
    let (topology, answered) = meanwhile(&bucket, client.refresh_topology()).await;
    topology.expect("the seed has told it");
    all_by(node, &answered);
    assert_eq!(node.connections(), 2, "the seed was asked over one of its own");
    bucket.get("k").send().await.expect("an answer");
    assert_eq!(node.last_on(), 1, "the requests keep the one they had");
}

#[tokio::test]
async fn a_request_on_an_abandoned_connection_does_not_close_its_replacement() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let node = &cluster.nodes[0];
    let bucket = client.bucket("default").expect("a name");
    node.script([Reaction::Hang, Reaction::Hang]);
    let short = bucket.get("k").deadline(Duration::from_millis(400)).send();
    let long = bucket.get("k").deadline(Duration::from_secs(6)).send();
    // Requests fail until the node's backoff has passed.
    let again = async {
        short.await.expect_err("no answer");
        while bucket.get("k").deadline(DEADLINE).send().await.is_err() {}
        assert_eq!((node.connections(), node.last_on()), (2, 2));
    };
    let (long, ()) = tokio::join!(long, again);
    assert_eq!(long.expect("the second attempt").attempts, 2);
    assert_eq!((node.connections(), node.last_on()), (2, 2), "the new one was kept");
}

#[tokio::test]
async fn a_refusal_is_no_silence() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let node = &cluster.nodes[0];
    let bucket = client.bucket("default").expect("a name");
    let overloaded = RequestError::Overloaded { retry_after_ms: 1 };
    node.script([Reaction::Hang]);
    let put = bucket.put("k", "v").deadline(DEADLINE).send();
    let others = async {
        while node.asked().is_empty() {
            tokio::task::yield_now().await;
        }
        for _ in 0..200 {
            node.script([Reaction::Fail(overloaded.clone())]);
            bucket.get("k").send().await.expect("the next attempt");
        }
    };
    let (put, ()) = tokio::join!(put, others);
    put.expect("the second attempt");
    assert_eq!(node.connections(), 1);
}

#[tokio::test]
async fn a_question_to_one_node_outlives_the_connection_that_another_request_gives_up() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    let bucket = client.bucket("default").expect("a name");
    let node = &cluster.preference(&client, "k")[0];
    // The third reaction proves that the status request was resent.
    node.script([Reaction::Hang, Reaction::Hang, Reaction::Fail(RequestError::NoSuchBucket)]);
    let (told, got) = tokio::join!(client.status_of(node.id), bucket.get("k").send());
    assert_ne!(got.expect("another node answers").node, node.id);
    let error = told.expect_err("as scripted");
    assert_eq!((error.class(), error.attempts), (ErrorClass::NotFound, 2), "{error:?}");

    node.script(std::iter::repeat_n(Reaction::Hangup, 10));
    let error = client.status_of(node.id).await.expect_err("it never answers");
    assert_eq!(error.attempts, 3, "{error:?}");
}
