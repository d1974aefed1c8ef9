//! One full disk is invisible to clients while other owners have space: a write through any node is applied exactly once.

use kvorum_node::engine::{EngineOptions, Input};
use kvorum_protocol::Replaces;
use kvorum_protocol::mergeable::{Joined, Operation};
use kvorum_protocol::message::{
    BatchPut, MergeRule, OwnerCause, PutItem, PutOutcome, Request, RequestError, RequestOptions,
    Response, TaskKind, Update,
};
use kvorum_store::StoreRefusal;

use crate::cluster::{Cluster, Settings, bucket, error, key, node_id, put_done, values};

fn fill(cluster: &mut Cluster, node: usize) {
    cluster.nodes[node].disk.refuses = Some(StoreRefusal::DiskFull);
}

#[test]
fn any_node_accepts_writes_while_one_owner_is_full_and_that_owner_catches_up_later() {
    let engine = EngineOptions { exchange_every_ms: 1_000, ..EngineOptions::default() };
    for nodes in [3, 5] {
        for full in 0..3 {
            let settings = Settings { engine, ..Settings::default() };
            let mut cluster = Cluster::with(nodes, settings);
            let key = key("k");
            let owners = cluster.owners(&key);
            cluster.put(owners[0], &key, "before", Replaces::Latest);
            fill(&mut cluster, owners[full]);
            for node in 0..nodes {
                let done = cluster.put(node, &key, &format!("v{node}"), Replaces::Latest);
                assert_eq!(done.acked_owners, 2, "{full} is full, {node} was asked");
                assert_eq!(values(&cluster.get(node, &key)), [format!("v{node}")]);
            }
            cluster.delete(owners[full], &key, Replaces::Latest);
            cluster.put(owners[full], &key, "last", Replaces::Latest);

            cluster.nodes[owners[full]].disk.refuses = None;
            for _ in 0..1_200 {
                cluster.pass_ms(50);
            }
            let held = cluster.holdings(&key);
            let live: Vec<_> = held.iter().flatten().map(|set| set.live_digest()).collect();
            assert_eq!(live, [live[0]; 3], "{full} of {nodes} has caught up");
            assert_eq!(cluster.hints(), 0);
        }
    }
}

#[test]
fn a_delete_at_a_full_owner_covers_the_put_that_it_has_missed() {
    for refusal in [Some(StoreRefusal::DiskFull), None] {
        let mut cluster = Cluster::new(3);
        let key = key("k");
        cluster.put(0, &key, "old", Replaces::Latest);
        cluster.nodes[0].disk.refuses_merges = Some(StoreRefusal::DiskFull);
        let put = cluster.put(1, &key, "new", Replaces::Latest);
        assert!(cluster.holdings(&key).windows(2).any(|pair| pair[0] != pair[1]));
        cluster.nodes[0].disk.refuses_merges = refusal;
        assert_eq!(cluster.delete(0, &key, Replaces::Latest).replaced, [put.dot], "{refusal:?}");
        assert!(cluster.get(1, &key).values.is_empty());
    }
}

#[test]
fn a_formerly_full_owner_is_behind_until_anti_entropy_has_brought_what_it_missed() {
    let engine = EngineOptions { exchange_every_ms: 1_000, ..EngineOptions::default() };
    for full in 0..3 {
        let mut cluster = Cluster::with(3, Settings { engine, ..Settings::default() });
        let is_behind = |cluster: &Cluster| {
            (0..3).any(|peer| cluster.nodes[full].engine.peer_stats(node_id(peer)).is_ahead)
        };
        let pause = |cluster: &mut Cluster, paused| {
            let input = || Input::TaskPaused { kind: TaskKind::Exchanges, paused };
            (0..3).for_each(|node| cluster.tell(node, input()));
        };
        let [deleted, kept] = ["deleted", "kept"].map(key);
        cluster.put(full, &deleted, "old", Replaces::Latest);
        assert!(!is_behind(&cluster));
        cluster.nodes[full].disk.refuses_merges = Some(StoreRefusal::DiskFull);
        let missed = cluster.put((full + 1) % 3, &deleted, "new", Replaces::Latest);
        cluster.put((full + 1) % 3, &kept, "v", Replaces::Latest);
        for _ in 0..100 {
            cluster.pass_ms(50);
            assert!(is_behind(&cluster), "node {full} is still full");
        }
        pause(&mut cluster, true);
        (0..100).for_each(|_| cluster.pass_ms(50));
        cluster.nodes[full].disk.refuses_merges = None;
        cluster.pass_ms(3_600_000);
        assert!(is_behind(&cluster), "time alone repairs nothing");
        assert_eq!(cluster.delete(full, &deleted, Replaces::Latest).replaced, [missed.dot]);
        pause(&mut cluster, false);
        cluster.pass_until(|cluster| !is_behind(cluster));
        assert!(cluster.holdings(&kept).iter().all(Option::is_some));
    }
}

#[test]
fn a_new_view_of_the_same_layout_does_not_restart_the_catching_up() {
    let engine = EngineOptions { exchange_every_ms: 1_000, ..EngineOptions::default() };
    let mut cluster = Cluster::with(3, Settings { engine, ..Settings::default() });
    let is_behind =
        |cluster: &Cluster, peer| cluster.nodes[0].engine.peer_stats(node_id(peer)).is_ahead;
    cluster.nodes[0].disk.refuses_merges = Some(StoreRefusal::DiskFull);
    cluster.put(1, &key("missed"), "v", Replaces::Latest);
    assert!(is_behind(&cluster, 1));
    cluster.nodes[0].disk.refuses_merges = None;
    cluster.kill(2);
    cluster.pass_until(|cluster| !is_behind(cluster, 1));
    let view = cluster.nodes[0].engine.view().clone();
    cluster.tell(0, Input::View(view));
    assert_eq!((is_behind(&cluster, 1), is_behind(&cluster, 2)), (false, true));
}

#[test]
fn a_full_owner_deletes_without_a_read_quorum() {
    let mut cluster = Cluster::new(3);
    let put = cluster.put(0, &key("k"), "v", Replaces::Latest);
    cluster.nodes[0].disk.refuses_merges = Some(StoreRefusal::DiskFull);
    cluster.put(1, &key("missed"), "v", Replaces::Latest);
    cluster.kill(1);
    cluster.kill(2);
    let mut delete = cluster.delete_request(&key("k"), Replaces::Latest);
    delete.options.w = Some(1);
    assert_eq!(put_done(cluster.call(0, Request::Delete(delete))).replaced, [put.dot]);
}

#[test]
fn a_batch_and_an_operation_are_taken_by_other_owners_too() {
    let mut cluster = Cluster::new(3);
    fill(&mut cluster, 0);
    let items = ["a", "b", "c", "d"].map(|name| PutItem {
        key: key(name),
        value: "v".into(),
        replaces: Replaces::Latest,
        operation: cluster.new_operation(),
        expires_at_ms: None,
        ttl_ms: None,
    });
    let options = RequestOptions::new(cluster.new_operation());
    let batch = BatchPut::new(bucket(), items.to_vec(), options);
    let Response::BatchPut(done) = cluster.call(0, Request::BatchPut(batch)) else { panic!() };
    assert!(done.outcomes.iter().all(|outcome| matches!(outcome, PutOutcome::Done(_))), "{done:?}");

    let settings = Settings { rule: MergeRule::Counter, ..Settings::default() };
    let mut cluster = Cluster::with(3, settings);
    let owners = cluster.owners(&key("k"));
    fill(&mut cluster, owners[0]);
    let options = RequestOptions::new(cluster.new_operation());
    let change = Operation::Increment { by: 2 };
    let mut update = Update::new(bucket(), key("k"), change, options);
    for attempt in 0..3 {
        let Response::Update(done) = cluster.call(owners[0], Request::Update(update.clone()))
        else {
            panic!("attempt {attempt}")
        };
        assert_eq!(done.value, Some(Joined::Counter { negative: false, magnitude: 2 }));
        update.options.retry = true;
    }
}

#[test]
fn every_node_reports_when_all_owners_are_full() {
    for nodes in [3, 5] {
        let mut cluster = Cluster::new(nodes);
        let key = key("k");
        for owner in cluster.owners(&key) {
            fill(&mut cluster, owner);
        }
        for node in 0..nodes {
            let put = cluster.put_request(&key, "v", Replaces::Latest);
            let asked = cluster.call(node, Request::Put(put.clone()));
            assert_eq!(error(asked), RequestError::DiskFull, "{node} of {nodes}");
            let operation = put.options.operation;
            let options = RequestOptions { retry: true, ..put.options.clone() };
            let retried =
                cluster.call(node, Request::Put(kvorum_protocol::message::Put { options, ..put }));
            assert_eq!(error(retried), RequestError::DiskFull.of_retry(operation));
        }
        assert_eq!(cluster.holdings(&key), [None, None, None]);
        assert_eq!(cluster.hints(), 0);
        assert!(cluster.in_flight.is_empty());
    }
}

#[test]
fn a_full_owner_whose_peers_are_away_leaves_the_write_to_fallbacks_as_a_dead_one_does() {
    let mut cluster = Cluster::new(6);
    let key = key("k");
    let owners = cluster.owners(&key);
    fill(&mut cluster, owners[0]);
    cluster.kill(owners[1]);
    cluster.kill(owners[2]);
    let up: Vec<usize> = (0..6).filter(|node| cluster.nodes[*node].up).collect();
    for node in up {
        let done = cluster.put(node, &key, &format!("v{node}"), Replaces::Latest);
        assert_eq!((done.acked_owners, done.acked_fallbacks), (0, 2), "{node} was asked");
    }
}

#[test]
fn an_owner_that_is_full_alone_says_what_keeps_the_others_from_it() {
    let mut cluster = Cluster::new(3);
    let key = key("k");
    let owners = cluster.owners(&key);
    fill(&mut cluster, owners[0]);
    cluster.kill(owners[1]);
    cluster.kill(owners[2]);
    let mut put = cluster.put_request(&key, "v", Replaces::Latest);
    put.options.w = Some(1);
    match error(cluster.call(owners[0], Request::Put(put))) {
        RequestError::Unavailable { got: 0, causes, .. } => {
            let causes: Vec<OwnerCause> = causes.iter().map(|failure| failure.cause).collect();
            let away = OwnerCause::Unreachable;
            assert_eq!(causes, [OwnerCause::DiskFull, away, away]);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_put_that_one_owner_refuses_for_its_clock_is_taken_by_another_one() {
    let settings = Settings { rule: MergeRule::LossyLww, ..Settings::default() };
    let mut cluster = Cluster::with(3, settings);
    let key = key("k");
    let owners = cluster.owners(&key);
    cluster.nodes[owners[0]].ahead_ms = 3_600_000;
    for owner in owners {
        let put = cluster.put_request(&key, "v", Replaces::Latest);
        put_done(cluster.call(owner, Request::Put(put)));
    }
}
