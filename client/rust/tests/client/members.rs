//! The client tracks membership changes and needs its configured endpoints only once.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::scripted::{Cluster, Node, Reaction, Shape};
use kvorum_client::{Client, Config, Endpoint};
use kvorum_protocol::message::{ArgumentKind, RequestError};
use kvorum_ring::NodeId;

/// Far longer than anything here takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Long enough that the topology is never refreshed because of its age.
const NEVER: Duration = Duration::from_secs(3_600);

const OLD: Range<usize> = 0..3;
const NEW: Range<usize> = 3..6;

fn shape(version: u64, members: &[Arc<Node>]) -> Shape {
    let addresses = members.iter().map(|node| (node.id, node.address)).collect();
    Shape::of_version(version, "test", addresses)
}

fn tell(nodes: &[Arc<Node>], shape: Shape) {
    let shape = Arc::new(shape);
    nodes.iter().for_each(|node| node.tell(&shape));
}

/// Starts six nodes, of which the first three are members, and a client with the first as its seed.
async fn before(topology_age: Duration) -> (Vec<Arc<Node>>, Client) {
    let nodes = Cluster::start(6).await.nodes;
    tell(&nodes, shape(1, &nodes[OLD]));
    let config = Config::new([Endpoint::loopback(nodes[0].address.port())]);
    let client = Client::connect(config.topology_age(topology_age)).await.expect("it answers");
    (nodes, client)
}

async fn until(what: &str, is_so: impl Fn() -> bool) {
    let begun = Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}");
        tokio::task::yield_now().await;
    }
}

/// Puts a key and returns the index of the responding node.
async fn put(client: &Client, key: String) -> usize {
    let bucket = client.bucket("default").expect("a name");
    bucket.put(key, "v").deadline(PATIENCE).send().await.expect("stored").node.0 as usize - 1
}

#[tokio::test]
async fn an_idle_client_survives_the_replacement_of_all_its_seed_nodes() {
    let (nodes, client) = before(Duration::ZERO).await;
    tell(&nodes, shape(2, &nodes[NEW]));
    until("the new members", || client.topology().node(nodes[5].id).is_some()).await;
    for node in &nodes[OLD] {
        node.stop().await;
    }
    assert!(NEW.contains(&put(&client, "k".to_owned()).await));
}

#[tokio::test]
async fn the_topology_of_a_node_that_is_cut_off_is_used_only_without_another() {
    let nodes = Cluster::start(3).await.nodes;
    let mut cut_off = shape(1, &nodes);
    cut_off.is_cut_off = true;
    tell(&nodes, shape(1, &nodes));
    tell(&nodes[..1], cut_off);
    let config = || Config::new([Endpoint::loopback(nodes[0].address.port())]);
    let told_by = async || Client::connect(config()).await.expect("it answers").topology().told_by;
    // The others get only a moment, which a busy machine may miss.
    let begun = Instant::now();
    while told_by().await == nodes[0].id {
        assert!(begun.elapsed() < PATIENCE, "it never asks the majority");
    }
    for node in &nodes[1..] {
        node.stop().await;
    }
    assert_eq!(told_by().await, nodes[0].id);
}

#[tokio::test]
async fn the_topology_of_an_upgraded_node_is_preferred() {
    let nodes = Cluster::start(3).await.nodes;
    tell(&nodes, shape(1, &nodes));
    nodes[0].is_old.store(true, std::sync::atomic::Ordering::Relaxed);
    let config = || Config::new([Endpoint::loopback(nodes[0].address.port())]);
    let told_by = async || Client::connect(config()).await.expect("it answers").topology().told_by;
    let begun = Instant::now();
    while told_by().await == nodes[0].id {
        assert!(begun.elapsed() < PATIENCE, "it never asks another node");
    }
}

/// A gateway applies no lifecycle rules until the time is confirmed.
#[tokio::test]
async fn cluster_time_is_awaited_only_from_a_node_that_can_report_it() {
    for is_old in [false, true] {
        let cluster = Cluster::start(1).await;
        cluster.nodes[0].is_old.store(is_old, std::sync::atomic::Ordering::Relaxed);
        assert_eq!(cluster.client().await.confirm_time().await, is_old);
    }
}

#[tokio::test]
async fn a_first_node_that_has_forgotten_the_others_is_not_believed() {
    let nodes = Cluster::start(3).await.nodes;
    tell(&nodes[..1], shape(1, &nodes[..1]));
    tell(&nodes[1..], shape(2, &nodes));
    let seeds = nodes.iter().map(|node| Endpoint::loopback(node.address.port()));
    let connect = async || Client::connect(Config::new(seeds.clone())).await.expect("it answers");
    let begun = Instant::now();
    while connect().await.topology().nodes.len() == 1 {
        assert!(begun.elapsed() < PATIENCE, "it never asks another seed");
    }
}

#[tokio::test]
async fn no_request_goes_to_a_node_that_has_forgotten_the_others_until_it_knows_them() {
    let nodes = Cluster::start(3).await.nodes;
    tell(&nodes[..1], shape(1, &nodes[..1]));
    tell(&nodes[1..], shape(2, &nodes));
    let seed = Endpoint::loopback(nodes[1].address.port());
    let client = Client::connect(Config::new([seed])).await.expect("it answers");
    let is_first_used = async || {
        let mut coordinators = Vec::new();
        for number in 0..30 {
            coordinators.push(put(&client, format!("k{number}")).await);
        }
        coordinators.contains(&0)
    };
    assert!(!is_first_used().await);
    tell(&nodes, shape(2, &nodes));
    assert!(is_first_used().await);
}

#[tokio::test]
async fn nodes_that_were_removed_lead_a_request_to_the_new_ones() {
    let unavailable = RequestError::Unavailable { needed: 2, got: 1, causes: Vec::new() };
    for error in [RequestError::Moved, RequestError::Stopping, unavailable] {
        let (nodes, client) = before(NEVER).await;
        tell(&nodes, shape(2, &nodes[NEW]));
        for node in &nodes[OLD] {
            node.script(std::iter::repeat_n(Reaction::Fail(error.clone()), 100));
        }
        assert!(NEW.contains(&put(&client, "k".to_owned()).await), "{error}");
    }
}

#[tokio::test]
async fn the_connection_to_a_former_member_ends_when_its_requests_have() {
    let (nodes, client) = before(NEVER).await;
    tell(&nodes, shape(2, &nodes[..1]));
    client.refresh_topology().await.expect("fetched");
    nodes[0].script([Reaction::Hang]);
    let bucket = client.bucket("default").expect("a name");
    let mut waiting = Box::pin(bucket.put("k", "v").deadline(PATIENCE).send());
    let leaving = async {
        until("the request", || !nodes[0].asked().is_empty()).await;
        tell(&nodes, shape(3, &nodes[NEW]));
        client.refresh_topology().await.expect("fetched");
    };
    tokio::select! {
        () = leaving => assert_eq!(nodes[0].open_connections(), 1),
        ended = &mut waiting => assert!(ended.is_ok(), "it was sent to a new member as well"),
    }
    drop(waiting);
    until("the end", || nodes[OLD].iter().all(|node| node.open_connections() == 0)).await;
}

#[tokio::test]
async fn an_owner_that_is_lost_for_good_is_passed_over() {
    let (nodes, client) = before(NEVER).await;
    let mut lost = shape(1, &nodes[OLD]);
    lost.addresses.remove(0);
    tell(&nodes, lost);
    nodes[0].stop().await;
    let topology = client.refresh_topology().await.expect("fetched");
    assert!(topology.layout.member(NodeId(1)).is_some() && topology.node(NodeId(1)).is_none());
    let bucket = client.bucket("default").expect("a name");
    for number in 0..30 {
        bucket.put(format!("k{number}"), "v").send().await.expect("stored");
    }
    assert!(nodes[0].asked().is_empty());
}

#[tokio::test]
async fn a_removed_node_that_returns_does_not_make_the_client_forget_the_members() {
    let (nodes, client) = before(NEVER).await;
    tell(&nodes, shape(3, &nodes[NEW]));
    client.refresh_topology().await.expect("fetched");
    // The seed node restarts from an old disk while the current members are unresponsive.
    tell(&nodes[OLD], Shape { is_cut_off: true, ..shape(2, &nodes[OLD]) });
    nodes[NEW].iter().for_each(|node| node.mute(usize::MAX));
    let version = async || {
        let fetched = client.refresh_topology().await;
        fetched.map_or(0, |topology| topology.layout.name().version)
    };
    assert_eq!(version().await, 3, "the removed node is not believed");
    tell(&nodes[NEW], shape(4, &nodes[NEW]));
    nodes[NEW].iter().for_each(|node| node.mute(0));
    let begun = Instant::now();
    while version().await != 4 {
        assert!(begun.elapsed() < PATIENCE, "the members are not asked any more");
    }
}

#[tokio::test]
async fn a_restarted_dev_cluster_replaces_one_with_a_later_layout() {
    let (nodes, client) = before(NEVER).await;
    tell(&nodes, shape(2, &nodes[NEW]));
    client.refresh_topology().await.expect("fetched");
    tell(&nodes[OLD], shape(1, &nodes[OLD]));
    for node in &nodes[NEW] {
        node.stop().await;
    }
    assert!(OLD.contains(&put(&client, "k".to_owned()).await));
}

#[tokio::test]
async fn requests_refresh_a_provisional_topology() {
    let (nodes, client) = before(NEVER).await;
    tell(&nodes, Shape { is_cut_off: true, ..shape(1, &nodes[OLD]) });
    assert!(!client.refresh_topology().await.expect("fetched").reaches_majority());
    tell(&nodes, shape(1, &nodes[OLD]));
    let begun = Instant::now();
    while !client.topology().reaches_majority() {
        assert!(begun.elapsed() < PATIENCE, "the topology is not refreshed");
        put(&client, "k".to_owned()).await;
    }
}

#[tokio::test]
async fn requests_that_are_cancelled_early_learn_to_avoid_a_silent_node() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client().await;
    let silent = &cluster.preference(&client, "k")[0];
    silent.script(std::iter::repeat_n(Reaction::Hang, 10_000));
    let (begun, before_any_hedge) = (Instant::now(), kvorum_client::limits::SILENCE / 3);
    while tokio::time::timeout(before_any_hedge, put(&client, "k".to_owned())).await.is_err() {
        assert!(begun.elapsed() < PATIENCE / 3, "every request goes to the silent node");
    }
}

#[tokio::test]
async fn a_refusal_by_the_rule_of_a_bucket_is_believed_the_second_time() {
    let wrong_rule = RequestError::InvalidArgument { argument: ArgumentKind::Rule };
    let nodes = Cluster::start(1).await.nodes;
    let config = Config::new([Endpoint::loopback(nodes[0].address.port())]);
    let client = Client::connect(config).await.expect("it answers");
    let bucket = client.bucket("default").expect("a name");
    for refusals in [1, 2] {
        nodes[0].script(std::iter::repeat_n(Reaction::Fail(wrong_rule.clone()), refusals));
        let put = bucket.put("k", "v").deadline(PATIENCE).send().await;
        assert_eq!(put.is_ok(), refusals == 1);
    }
}
