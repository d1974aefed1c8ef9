//! Corruption repair (bug 38): a damaged record does not spread or hide writes, and is soon repaired.

use kvorum_node::engine::Input;
use kvorum_protocol::message::{Request, RequestError, Response, TaskKind};
use kvorum_protocol::{Key, Replaces};

use crate::cluster::{Cluster, Settings, error, get_done, key, put_done, values};

fn pass(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 50 {
        cluster.pass_ms(50);
    }
}

/// Three nodes whose writes have been checkpointed and evicted from memory.
fn rested(write: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::new(3);
    write(&mut cluster);
    pass(&mut cluster, 3_000);
    cluster
}

/// Stops a node, corrupts its record of the key on disk, and restarts it.
fn rot(cluster: &mut Cluster, node: usize, key: &Key) {
    let record = cluster.record(key);
    cluster.kill(node);
    cluster.nodes[node].disk.rot(&record);
    cluster.restart(node);
}

fn held(cluster: &mut Cluster, node: usize, key: &Key) -> Option<String> {
    let record = cluster.record(key);
    let set = cluster.nodes[node].disk.peek(&record)?;
    let values: Vec<String> = set
        .values()
        .map(|(_, version)| String::from_utf8(version.value.to_vec()).unwrap())
        .collect();
    Some(values.join(" "))
}

#[test]
fn bug_38_a_damaged_record_is_repaired_from_the_others_though_nobody_reads_it() {
    for node in 0..3 {
        let keys: Vec<Key> = (0..12).map(|number| key(&format!("key{number}"))).collect();
        let mut cluster = rested(|cluster| {
            keys.iter().for_each(|key| drop(cluster.put(0, key, "value", Replaces::Latest)));
        });
        rot(&mut cluster, node, &keys[5]);
        cluster.nodes[node].disk.scrub();
        pass(&mut cluster, 2_000);
        let stats = cluster.nodes[node].disk.stats();
        assert_eq!((stats.records_damaged, stats.records_healed), (1, 1));
        assert_eq!((stats.records_in_doubt, stats.rebuilding), (0, false));
        assert_eq!(cluster.nodes[node].engine.stats().healed, 1);
        for key in &keys {
            assert_eq!(held(&mut cluster, node, key).as_deref(), Some("value"));
        }
    }
}

#[test]
fn corruption_repair_waits_for_an_owner_that_cannot_read_its_record_at_the_moment() {
    let key = key("key");
    let mut cluster = rested(|cluster| drop(cluster.put(0, &key, "value", Replaces::Latest)));
    rot(&mut cluster, 1, &key);
    let record = cluster.record(&key);
    cluster.nodes[2].disk.unreadable.push(record);
    cluster.nodes[1].disk.scrub();
    pass(&mut cluster, 2_000);
    assert_eq!(cluster.nodes[1].engine.stats().healed, 0);
    cluster.nodes[2].disk.unreadable.clear();
    pass(&mut cluster, 10_000);
    assert_eq!(cluster.nodes[1].engine.stats().healed, 1);
}

#[test]
fn corruption_repair_can_be_told_to_wait_and_says_how_far_it_is() {
    let key = key("key");
    let mut cluster = rested(|cluster| drop(cluster.put(0, &key, "value", Replaces::Latest)));
    rot(&mut cluster, 1, &key);
    let kind = TaskKind::Healings;
    cluster.tell(1, Input::TaskPaused { kind, paused: true });
    cluster.nodes[1].disk.scrub();
    pass(&mut cluster, 2_000);
    assert_eq!(cluster.nodes[1].engine.stats().healed, 0);
    cluster.tell(1, Input::TaskPaused { kind, paused: false });
    pass(&mut cluster, 2_000);
    assert_eq!(cluster.nodes[1].engine.stats().healed, 1);
    let tasks = cluster.nodes[1].engine.tasks(cluster.now);
    let healing = tasks.into_iter().find(|task| task.kind == kind).unwrap().reading;
    assert_eq!((healing.done, healing.total), (1, 1));
}

#[test]
fn bug_38_what_takes_the_place_of_a_damaged_record_hides_no_acknowledged_write() {
    let key = key("key");
    // Only nodes 0 and 1 acknowledge the newest version. Then node 0's copy is corrupted.
    let mut cluster = rested(|cluster| {
        cluster.put(0, &key, "old", Replaces::Latest);
        cluster.cuts = vec![(0, 2), (1, 2), (2, 0), (2, 1)];
        let mut put = cluster.put_request(&key, "new", Replaces::Latest);
        put.options.strict = true;
        put.options.w = Some(2);
        let request = cluster.ask(0, Request::Put(put));
        cluster.settle();
        assert!(matches!(cluster.reply(request), Some(Response::Put(_))));
    });
    cluster.kill(1);
    rot(&mut cluster, 0, &key);
    cluster.cuts.clear();
    cluster.nodes[0].disk.scrub();
    pass(&mut cluster, 2_000);
    assert_eq!(
        held(&mut cluster, 0, &key).as_deref(),
        Some("old"),
        "one copy more of what there is"
    );
    assert_eq!(cluster.nodes[0].disk.stats().records_in_doubt, 1);
    for node in [0, 2] {
        let mut get = cluster.get_request(&key);
        (get.options.strict, get.options.r) = (true, Some(2));
        let request = cluster.ask(node, Request::Get(get));
        pass(&mut cluster, 10_000);
        let reply = cluster.reply(request);
        let refused =
            matches!(reply, Some(Response::Error { error: RequestError::Unavailable { .. } }));
        assert!(refused, "node {node}: {reply:?}");
    }
    cluster.restart(1);
    pass(&mut cluster, 2_000);
    assert_eq!(cluster.nodes[0].disk.stats().records_in_doubt, 0, "all others were asked");
    for node in 0..3 {
        assert_eq!(values(&cluster.strict_get(node, &key)), ["new"]);
    }
}

#[test]
fn a_record_that_nobody_else_holds_stays_damaged_and_is_not_called_absent() {
    let key = key("key");
    let mut cluster = rested(|cluster| {
        cluster.cuts = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
        let mut put = cluster.put_request(&key, "only here", Replaces::Latest);
        put.options.w = Some(1);
        put.options.sloppy = false;
        let request = cluster.ask(0, Request::Put(put));
        cluster.settle();
        assert!(matches!(cluster.reply(request), Some(Response::Put(_))));
    });
    rot(&mut cluster, 0, &key);
    cluster.cuts.clear();
    cluster.nodes[0].disk.scrub();
    pass(&mut cluster, 3_000);
    let stats = cluster.nodes[0].disk.stats();
    assert_eq!((stats.records_in_doubt, stats.records_healed), (1, 0));
    let done = cluster.get(0, &key);
    assert!(values(&done).is_empty() && !done.complete, "{done:?}");
    cluster.put(1, &key, "anew", Replaces::Latest);
    assert_eq!(held(&mut cluster, 0, &key).as_deref(), Some("anew"));
    pass(&mut cluster, 3_000);
    assert_eq!(cluster.nodes[0].disk.stats().records_in_doubt, 0, "the others hold something now");
}

#[test]
fn a_last_tombstone_that_rots_is_got_rid_of_by_a_put_and_then_a_delete() {
    let key = key("key");
    // Only one owner has the tombstone, as if the others had garbage-collected theirs.
    let mut cluster = rested(|cluster| {
        cluster.cuts = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
        let mut put = cluster.put_request(&key, "old", Replaces::Latest);
        let mut delete = cluster.delete_request(&key, Replaces::Latest);
        (put.options.w, delete.options.w) = (Some(1), Some(1));
        for request in [Request::Put(put), Request::Delete(delete)] {
            put_done(cluster.call(0, request));
        }
    });
    rot(&mut cluster, 0, &key);
    cluster.cuts.clear();
    cluster.nodes[0].disk.scrub();
    pass(&mut cluster, 3_000);
    let ask_all = |cluster: &mut Cluster| {
        let mut get = cluster.get_request(&key);
        (get.options.strict, get.options.r) = (true, Some(3));
        cluster.call(1, Request::Get(get))
    };
    for node in 0..3 {
        let delete = cluster.delete_request(&key, Replaces::Latest);
        let refusal = error(cluster.call(node, Request::Delete(delete)));
        assert!(matches!(refusal, RequestError::Unavailable { .. }), "{refusal:?}");
    }
    assert!(matches!(error(ask_all(&mut cluster)), RequestError::Unavailable { .. }));
    cluster.put(1, &key, "anything", Replaces::Latest);
    cluster.delete(1, &key, Replaces::Latest);
    pass(&mut cluster, 3_000);
    assert_eq!(cluster.nodes[0].disk.stats().records_in_doubt, 0);
    let done = get_done(ask_all(&mut cluster));
    assert!(values(&done).is_empty() && done.complete, "{done:?}");
}

/// Nodes 0 to 2 own a key, and some of their records are corrupt. Then the key begins to move to nodes 3 to 5.
fn moving_with_corrupt_records(key: &Key, corrupt: &[usize]) -> Cluster {
    let mut cluster = Cluster::with(6, Settings { doors: 3, partitions: 1, ..Settings::default() });
    cluster.put(0, key, "value", Replaces::Latest);
    pass(&mut cluster, 3_000);
    for node in corrupt {
        rot(&mut cluster, *node, key);
    }
    cluster.move_to(0, &[3, 4, 5]);
    cluster
}

#[test]
fn a_layout_change_waits_until_a_value_without_an_intact_copy_is_written_again() {
    let key = key("key");
    let mut cluster = moving_with_corrupt_records(&key, &[0, 1, 2]);
    pass(&mut cluster, 60_000);
    assert!(cluster.epoch(0).target().is_some(), "the copy has ended without the key");
    assert_eq!(cluster.nodes[0].disk.stats().records_in_doubt, 1, "the status names the cause");
    for strict in [false, true] {
        let mut get = cluster.get_request(&key);
        get.options.strict = strict;
        let response = cluster.await_reply(0, Request::Get(get));
        assert_eq!(error(response), RequestError::Damaged);
    }
    cluster.put(0, &key, "restored", Replaces::Latest);
    cluster.pass_until(Cluster::rests);
    assert_eq!(values(&cluster.strict_get(3, &key)), ["restored"]);
}

#[test]
fn one_intact_copy_is_enough_for_a_layout_change() {
    let key = key("key");
    let mut cluster = moving_with_corrupt_records(&key, &[0, 1]);
    cluster.pass_until(Cluster::rests);
    assert_eq!(values(&cluster.strict_get(3, &key)), ["value"]);
}
