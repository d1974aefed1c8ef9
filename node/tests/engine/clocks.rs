//! Cluster time: one wrong clock neither hides nor loses values, and is reported. Leases outlast wrong clocks and a hung disk.

use std::sync::Arc;

use kvorum_node::engine::{EngineOptions, Input};
use kvorum_node::limits;
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::message::{
    ChangeStep, Get, GetState, List, MergeRule, Request, RequestError, RequestOptions, Response,
};
use kvorum_protocol::{Key, Replaces};

use crate::cluster::{Cluster, Settings, bucket, error, key, node_id, put_done, values, view_of};

const HOUR_MS: i64 = 3_600_000;
const WRONG_MS: [i64; 4] = [HOUR_MS, -HOUR_MS, 24 * HOUR_MS, -24 * HOUR_MS];
const ASK_EVERY_MS: u64 = 10_000;
const TTL_MS: u64 = 600_000;

/// A cluster with clock polling enabled.
fn cluster_of(nodes: usize, rule: MergeRule) -> Cluster {
    let settings = Settings::default();
    let engine = EngineOptions { ask_clock_every_ms: ASK_EVERY_MS, ..settings.engine };
    let mut cluster = Cluster::with(nodes, Settings { engine, rule, ..settings });
    cluster.settle();
    cluster
}

/// A cluster whose first node's clock is ahead by `wrong_ms`.
fn with_wrong_clock(nodes: usize, wrong_ms: i64) -> Cluster {
    let mut cluster = cluster_of(nodes, MergeRule::Siblings);
    cluster.nodes[0].ahead_ms = wrong_ms;
    cluster.pass_ms(ASK_EVERY_MS);
    cluster
}

fn put_for(cluster: &mut Cluster, node: usize, key: &Key, ttl_ms: u64) {
    let mut put = cluster.put_request(key, "v", Replaces::Latest);
    put.ttl_ms = Some(ttl_ms);
    put_done(cluster.call(node, Request::Put(put)));
}

fn listed(cluster: &mut Cluster, node: usize) -> usize {
    let (prefix, options) = (Default::default(), RequestOptions::new(cluster.new_operation()));
    let list = List {
        bucket: bucket(),
        prefix,
        after: None,
        limit: 100,
        partial: cluster.nodes.iter().any(|node| !node.up),
        options,
        delimiter: Default::default(),
        quorum: false,
    };
    match cluster.call(node, Request::List(list)) {
        Response::List(done) => done.items.len(),
        other => panic!("{other:?}"),
    }
}

/// Asserts that gets and listings through every node return all of the keys if `is_shown`, and none otherwise.
fn check_shown(cluster: &mut Cluster, keys: &[Key], is_shown: bool, when: &str) {
    for node in 0..cluster.nodes.len() {
        for key in keys {
            assert_eq!(
                !cluster.get(node, key).values.is_empty(),
                is_shown,
                "{when}, {key:?} at {node}"
            );
        }
        assert_eq!(
            listed(cluster, node),
            if is_shown { keys.len() } else { 0 },
            "{when}, at {node}"
        );
    }
}

#[test]
fn one_wrong_clock_neither_hides_a_value_early_nor_shows_it_late() {
    for wrong_ms in WRONG_MS {
        let mut cluster = with_wrong_clock(4, wrong_ms);
        let keys: Vec<Key> = (0..12).map(|number| key(&format!("k{number}"))).collect();
        for (number, key) in keys.iter().enumerate() {
            put_for(&mut cluster, number % 4, key, TTL_MS);
        }
        check_shown(&mut cluster, &keys, true, "at once");
        cluster.pass_ms(TTL_MS - 3_000);
        check_shown(&mut cluster, &keys, true, "shortly before the end");
        cluster.pass_ms(6_000);
        check_shown(&mut cluster, &keys, false, "shortly after the end");
    }
}

#[test]
fn a_clock_that_is_set_wrong_while_nobody_can_be_asked_hides_nothing() {
    for wrong_ms in WRONG_MS {
        let mut cluster = cluster_of(3, MergeRule::Siblings);
        let key = key("k");
        put_for(&mut cluster, 1, &key, TTL_MS);
        [1, 2].into_iter().for_each(|node| cluster.kill(node));
        cluster.nodes[0].ahead_ms = wrong_ms;
        let mut get = cluster.get_request(&key);
        get.options.r = Some(1);
        match cluster.call(0, Request::Get(get)) {
            Response::Get(done) => assert_eq!(values(&done), ["v"], "{wrong_ms}"),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn the_clocks_of_nodes_that_left_the_cluster_count_no_more() {
    let mut cluster = cluster_of(7, MergeRule::Siblings);
    (3..7).for_each(|node| cluster.nodes[node].ahead_ms = HOUR_MS);
    cluster.pass_ms(ASK_EVERY_MS);
    let off_ms = |cluster: &Cluster| cluster.nodes[0].engine.stats().clock_off_ms;
    assert_eq!(off_ms(&cluster), -HOUR_MS, "most of them say so");
    cluster.tell(0, Input::View(Arc::new(view_of(3, 8))));
    (3..7).for_each(|node| cluster.kill(node));
    cluster.pass_ms(ASK_EVERY_MS);
    assert_eq!(off_ms(&cluster), 0);
}

#[test]
fn of_two_clocks_that_differ_neither_loses_a_value() {
    for wrong_ms in WRONG_MS {
        let mut cluster = with_wrong_clock(2, wrong_ms);
        for writer in 0..2 {
            let key = key(&format!("k{writer}"));
            put_for(&mut cluster, writer, &key, TTL_MS);
            cluster.pass_ms(TTL_MS / 2);
            for reader in 0..2 {
                assert_eq!(values(&cluster.get(reader, &key)), ["v"], "{wrong_ms}");
            }
        }
        assert_eq!(
            cluster.nodes[0].engine.stats().clock_off_ms,
            0,
            "nobody can tell which is wrong"
        );
    }
}

#[test]
fn where_the_last_write_wins_a_wrong_clock_neither_refuses_nor_wins() {
    for wrong_ms in WRONG_MS {
        let mut cluster = cluster_of(3, MergeRule::LossyLww);
        cluster.nodes[0].ahead_ms = wrong_ms;
        for (node, value) in [(1, "before"), (0, "wrong"), (2, "after")] {
            cluster.pass_ms(10);
            cluster.put(node, &key("k"), value, Replaces::Nothing);
            assert_eq!(values(&cluster.get(1, &key("k"))), [value], "{wrong_ms}");
        }
    }
}

#[test]
fn a_put_that_one_owner_refuses_for_its_clock_goes_to_another() {
    // Clock polling is off, so the owner cannot correct its timestamp.
    let settings = Settings { rule: MergeRule::LossyLww, ..Settings::default() };
    let mut cluster = Cluster::with(4, settings);
    let key = key("k");
    let (first, non_owner) = (cluster.owners(&key)[0], cluster.non_owner(&key));
    cluster.nodes[first].ahead_ms = HOUR_MS;
    cluster.put(non_owner, &key, "v", Replaces::Latest);
    assert_eq!(cluster.nodes[first].engine.stats().clocks_refused, 1);
    assert_eq!(values(&cluster.get(non_owner, &key)), ["v"]);
}

#[test]
fn the_node_whose_clock_is_wrong_is_named_by_all_until_it_is_set_right() {
    for wrong_ms in WRONG_MS {
        let mut cluster = with_wrong_clock(4, wrong_ms);
        // The clock error that each node reports for itself and for each peer.
        let told = |cluster: &Cluster| -> Vec<Vec<i64>> {
            let of = |node: usize, other: usize| match node == other {
                true => cluster.nodes[node].engine.stats().clock_off_ms,
                false => cluster.nodes[node].engine.peer_stats(node_id(other)).clock_off_ms,
            };
            (0..4).map(|node| (0..4).map(|other| of(node, other)).collect()).collect()
        };
        assert_eq!(told(&cluster), [[wrong_ms, 0, 0, 0]; 4]);
        cluster.nodes[0].ahead_ms = 0;
        cluster.tell(0, Input::Tick);
        assert_eq!(cluster.nodes[0].engine.stats().clock_off_ms, 0, "at once");
        cluster.pass_ms(ASK_EVERY_MS);
        assert_eq!(told(&cluster), [[0; 4]; 4]);
    }
}

/// Restarts the first coordinator of a key with a wrong clock, and returns that node. No peer has told it the time yet.
fn restart_coordinator(cluster: &mut Cluster, key: &Key, wrong_ms: i64) -> usize {
    let node = cluster.owners(key)[0];
    cluster.kill(node);
    cluster.nodes[node].ahead_ms = wrong_ms;
    cluster.restart(node);
    settle_without_clocks(cluster);
    node
}

/// Like `settle`, but the answers to clock polls are lost.
fn settle_without_clocks(cluster: &mut Cluster) {
    loop {
        cluster.sync_all();
        cluster.in_flight.retain(|flight| !matches!(flight.message, PeerMessage::Clock { .. }));
        if cluster.in_flight.is_empty() {
            return;
        }
        cluster.deliver(0);
    }
}

fn consensus_cluster(nodes: usize) -> Cluster {
    let mut cluster = cluster_of(nodes, MergeRule::Consensus);
    cluster.order(0, ChangeStep::AllowConsensus);
    cluster.pass_until(Cluster::rests);
    cluster.pass_ms(ASK_EVERY_MS);
    cluster
}

const LEASE_MS: u64 = 15_000;

fn lease_request(cluster: &mut Cluster, holder: &str) -> Request {
    cluster.wait_ms(1);
    let mut take = cluster.put_request(&key("lock"), holder, Replaces::Nothing);
    take.options.operation = take.options.operation.at(cluster.now.wall_ms * 1_000);
    take.ttl_ms = Some(LEASE_MS);
    Request::Put(take)
}

/// Tries to take a lease through a node, and returns the answer.
fn take_lease(cluster: &mut Cluster, node: usize, holder: &str) -> Response {
    let request = lease_request(cluster, holder);
    let request_id = cluster.ask(node, request);
    settle_without_clocks(cluster);
    cluster.reply(request_id).cloned().expect("an answer")
}

#[test]
fn a_node_that_starts_with_a_fast_clock_does_not_end_a_lease() {
    let mut cluster = consensus_cluster(3);
    put_done(take_lease(&mut cluster, 0, "holder"));
    let node = restart_coordinator(&mut cluster, &key("lock"), HOUR_MS);
    // A put without a TTL is decided by the node itself.
    let mut put = cluster.put_request(&key("lock"), "another", Replaces::Nothing);
    put.options.operation = put.options.operation.at(cluster.now.wall_ms * 1_000 + 1);
    let request_id = cluster.ask(node, Request::Put(put));
    settle_without_clocks(&mut cluster);
    let refusal = error(cluster.reply(request_id).cloned().expect("an answer"));
    assert!(matches!(refusal, RequestError::ConditionFailed { .. }), "{refusal:?}");
    cluster.pass_ms(ASK_EVERY_MS);
    assert_eq!(values(&cluster.get(node, &key("lock"))), ["holder"]);
}

#[test]
fn a_node_that_starts_with_a_slow_clock_does_not_shorten_a_lease() {
    let mut cluster = consensus_cluster(3);
    let node = restart_coordinator(&mut cluster, &key("lock"), -30_000);
    put_done(take_lease(&mut cluster, node, "holder"));
    cluster.pass_ms(LEASE_MS - 3_000);
    assert_eq!(values(&cluster.get(node, &key("lock"))), ["holder"]);
}

#[test]
fn two_wrong_clocks_of_five_end_no_lease_although_only_three_are_known() {
    for wrong_ms in [HOUR_MS, -30_000, -HOUR_MS] {
        let mut cluster = consensus_cluster(5);
        let owners = cluster.owners(&key("lock"));
        for node in (0..5).filter(|node| !owners.contains(node)) {
            cluster.kill(node);
        }
        if wrong_ms > 0 {
            put_done(take_lease(&mut cluster, owners[0], "holder"));
        }
        for &node in &owners[..2] {
            cluster.kill(node);
            cluster.nodes[node].ahead_ms = wrong_ms;
        }
        owners[..2].iter().for_each(|node| cluster.restart(*node));
        cluster.settle();
        if wrong_ms < 0 {
            put_done(take_lease(&mut cluster, owners[0], "holder"));
        }
        assert_eq!(values(&cluster.get(owners[0], &key("lock"))), ["holder"], "{wrong_ms}");
        owners.iter().for_each(|node| cluster.nodes[*node].ahead_ms = 0);
        cluster.pass_ms(LEASE_MS - 3_000);
        assert_eq!(values(&cluster.get(owners[2], &key("lock"))), ["holder"], "{wrong_ms}");
    }
}

#[test]
fn two_fast_clocks_of_five_keep_no_value_from_being_copied_although_only_three_are_known() {
    let mut cluster = cluster_of(5, MergeRule::Siblings);
    let key = key("k");
    let owners = cluster.owners(&key);
    put_for(&mut cluster, owners[0], &key, TTL_MS);
    (0..5).for_each(|node| cluster.kill(node));
    owners[..2].iter().for_each(|node| cluster.nodes[*node].ahead_ms = HOUR_MS);
    owners.iter().for_each(|node| cluster.restart(*node));
    cluster.pass_ms(ASK_EVERY_MS);
    for node in owners {
        assert_eq!(listed(&mut cluster, node), 1, "at {node}");
        let stat = Get { about_only: true, ..cluster.get_request(&key) };
        let undecided = RequestError::Unavailable { needed: 5, got: 3, causes: Vec::new() };
        assert_eq!(cluster.call(node, Request::Get(stat)), Response::Error { error: undecided });
        for stored in [false, true] {
            let (bucket, options) = (bucket(), RequestOptions::new(cluster.new_operation()));
            let get =
                GetState { bucket, key: key.clone(), stored, options, manifests_through: None };
            match cluster.call(node, Request::GetState(get)) {
                Response::State(state) => assert_eq!(state.versions.len(), 1, "at {node}"),
                other => panic!("{other:?}"),
            }
        }
        let mut copy = cluster.put_request(&key, "v", Replaces::Latest);
        copy.expires_at_ms = Some(cluster.now.wall_ms + TTL_MS);
        put_done(cluster.call(node, Request::Put(copy)));
    }
}

#[test]
fn a_lease_is_taken_although_the_disk_of_its_first_owner_hangs() {
    for asked in 0..3 {
        let mut cluster = consensus_cluster(3);
        let owners = cluster.owners(&key("lock"));
        cluster.nodes[owners[0]].holds_syncs = true;
        let request = lease_request(&mut cluster, "holder");
        let request_id = cluster.ask(owners[asked], request);
        cluster.settle();
        cluster.pass_ms(limits::OWN_VOTE_PATIENCE_MS);
        put_done(cluster.reply(request_id).cloned().expect("an answer before the deadline"));
        assert_eq!(values(&cluster.get(owners[1], &key("lock"))), ["holder"]);
    }
}
