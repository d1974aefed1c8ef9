//! Tombstone GC step by step, on the real engine and store: tombstones are removed, and deleted values never return.

use kvorum_node::engine::{EngineOptions, Input, PaceOptions, Verdict};
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::message::{ReclaimState, Request, TaskKind, WaitingTombstones};
use kvorum_protocol::{Key, Replaces, VersionSet};
use kvorum_store::ShardOptions;

use crate::cluster::{Cluster, Flight, Settings, key, node_id, put_done, values};
use crate::upload_state::look_up;
use crate::uploads::{abort, begin, finish};

const EVERY_MS: u64 = 1_000;
const REST_MS: u64 = 10_000;
const PAGE: u32 = 8;

/// Long enough for the first owner's round after a delete, but too short for the next owner to take over.
const ROUND_MS: u64 = 2 * EVERY_MS + REST_MS + 1_000;

fn cluster(nodes: usize) -> Cluster {
    // Keep best-effort hints for the whole test.
    with_store(nodes, ShardOptions { spare_ms: 1_000_000, ..ShardOptions::small() })
}

fn with_store(nodes: usize, store: ShardOptions) -> Cluster {
    let engine = EngineOptions {
        gc_every_ms: EVERY_MS,
        gc_rest_ms: REST_MS,
        gc_page: PAGE,
        stamp_ms: 1_000,
        pace: PaceOptions::unfelt(),
        ..EngineOptions::default()
    };
    Cluster::with(nodes, Settings { engine, store, ..Settings::default() })
}

fn pass(cluster: &mut Cluster, ms: u64) {
    for _ in 0..ms / 100 {
        cluster.pass_ms(100);
    }
}

/// A key that was put and then deleted, with its owners.
fn deleted(cluster: &mut Cluster) -> (Key, Vec<usize>) {
    let key = key("k");
    let owners = cluster.owners(&key);
    cluster.put(owners[0], &key, "old", Replaces::Latest);
    cluster.delete(owners[0], &key, Replaces::Latest);
    (key, owners)
}

fn tombstones(cluster: &mut Cluster, key: &Key) -> usize {
    let holdings = cluster.holdings(key);
    holdings.iter().flatten().filter(|set| set.is_tombstone()).count()
}

/// The first entry of a node's report on tombstones that await removal.
fn told(cluster: &Cluster, node: usize) -> Option<WaitingTombstones> {
    cluster.nodes[node].engine.tombstones(cluster.now).partitions.into_iter().next()
}

#[test]
fn a_tombstone_rests_and_then_leaves_no_trace_on_any_owner() {
    let mut cluster = cluster(5);
    let (key, owners) = deleted(&mut cluster);
    pass(&mut cluster, REST_MS);
    assert_eq!(tombstones(&mut cluster, &key), 3, "it remembers the operations for a while");
    let waiting = told(&cluster, owners[0]).expect("it is known to wait");
    assert!(
        matches!(waiting.state, ReclaimState::Resting { left_ms } if left_ms > 0),
        "{waiting:?}"
    );
    let waiting = told(&cluster, owners[1]).expect("others know of it, too");
    assert_eq!(waiting.state, ReclaimState::LeftTo { node: node_id(owners[0]) });
    pass(&mut cluster, ROUND_MS - REST_MS);
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
    assert_eq!(told(&cluster, owners[0]), None);
    let collected = owners.iter().map(|owner| cluster.nodes[*owner].engine.stats().collected);
    assert_eq!(collected.collect::<Vec<u64>>(), [1, 1, 1]);
    cluster.put(owners[1], &key, "new", Replaces::Latest);
    assert_eq!(values(&cluster.get(owners[2], &key)), ["new"]);
}

#[test]
fn an_upload_keeps_its_record_until_nothing_of_it_is_live() {
    let mut cluster = cluster(5);
    let key = key("k");
    let owners = cluster.owners(&key);
    let (one, other) = (begin(&mut cluster, owners[0], &key), begin(&mut cluster, owners[1], &key));
    pass(&mut cluster, 2 * ROUND_MS);
    let held = cluster.holdings(&key);
    assert!(held.iter().flatten().all(|set| set.uploads().count() == 2), "it is no tombstone");
    put_done(finish(&mut cluster, owners[0], &key, one));
    put_done(abort(&mut cluster, owners[0], &key, other));
    pass(&mut cluster, 2 * ROUND_MS);
    let held = cluster.holdings(&key);
    assert!(held.iter().flatten().all(|set| set.clock().get(one) == 2));
    cluster.delete(owners[1], &key, Replaces::Latest);
    pass(&mut cluster, 2 * ROUND_MS);
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
}

#[test]
fn an_aborted_upload_beside_a_value_is_forgotten_when_its_fragments_wait_for_that() {
    let mut cluster = with_store(6, ShardOptions { spent_entries: 8, ..ShardOptions::small() });
    let key = key("k");
    let owners = cluster.owners(&key);
    cluster.put(owners[0], &key, "small", Replaces::Latest);
    let upload = begin(&mut cluster, owners[0], &key);
    put_done(abort(&mut cluster, owners[1], &key, upload));
    pass(&mut cluster, 2 * ROUND_MS);
    let knows = |set: &VersionSet| set.clock().get(upload) == 1;
    assert!(cluster.holdings(&key).iter().flatten().all(knows), "nobody asks for its end");
    let holder = cluster.non_owner(&key);
    assert_eq!(look_up(&mut cluster, holder, &key, upload), Verdict::Ending);
    pass(&mut cluster, 2 * ROUND_MS);
    assert_eq!(look_up(&mut cluster, holder, &key, upload), Verdict::Unknown);
    assert_eq!(values(&cluster.get(owners[2], &key)), ["small"]);
}

#[test]
fn bug_09_an_owner_that_missed_the_delete_is_given_it_first() {
    let mut cluster = cluster(3);
    let key = key("k");
    let owners = cluster.owners(&key);
    cluster.put(owners[0], &key, "old", Replaces::Latest);
    cluster.cuts = vec![(owners[0], owners[2]), (owners[1], owners[2])];
    let delete = cluster.delete_request(&key, Replaces::Latest);
    cluster.ask(owners[0], Request::Delete(delete));
    cluster.settle();
    cluster.cuts.clear();
    assert!(!cluster.holdings(&key)[2].as_ref().unwrap().is_tombstone());
    // The delete waits for the third owner until its deadline, and the round waits for the delete to end.
    pass(&mut cluster, ROUND_MS + 10_000);
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
}

#[test]
fn bug_05_an_owner_that_is_away_holds_its_tombstones_up_and_is_named() {
    let mut cluster = cluster(3);
    let (key, owners) = deleted(&mut cluster);
    cluster.kill(owners[2]);
    pass(&mut cluster, 3 * ROUND_MS);
    assert_eq!(tombstones(&mut cluster, &key), 3);
    let waiting = told(&cluster, owners[0]).expect("it is known to wait");
    assert_eq!(waiting.state, ReclaimState::Away { node: node_id(owners[2]) });
    cluster.restart(owners[2]);
    pass(&mut cluster, ROUND_MS);
    assert_eq!(tombstones(&mut cluster, &key), 0);
}

#[test]
fn tombstones_that_wait_for_a_node_are_counted_less_and_less_often() {
    let mut cluster = cluster(3);
    let (_, owners) = deleted(&mut cluster);
    cluster.kill(owners[2]);
    pass(&mut cluster, 70 * EVERY_MS);
    let now = cluster.now;
    let rounds = cluster.nodes[owners[0]].engine.tombstones(now).broken_off;
    assert!((2..=10).contains(&rounds), "{rounds}");
}

#[test]
fn bug_04_what_a_fallback_holds_has_to_be_handed_over_first() {
    let mut cluster = cluster(5);
    let key = key("k");
    let owners = cluster.owners(&key);
    cluster.kill(owners[2]);
    cluster.put(owners[0], &key, "old", Replaces::Latest);
    assert_eq!(cluster.hints(), 1);
    for node in 0..5 {
        cluster.tell(node, Input::TaskPaused { kind: TaskKind::Hints, paused: true });
    }
    cluster.restart(owners[2]);
    cluster.delete(owners[0], &key, Replaces::Latest);
    pass(&mut cluster, 2 * ROUND_MS);
    assert_eq!(tombstones(&mut cluster, &key), 3);
    let waiting = told(&cluster, owners[0]).expect("it is known to wait");
    let ReclaimState::Hinted { node, targets } = waiting.state else { panic!("{waiting:?}") };
    assert!(cluster.fallbacks(&key).contains(&cluster.index_of(node)));
    assert_eq!(targets, [node_id(owners[2])]);
    for node in 0..5 {
        cluster.tell(node, Input::TaskPaused { kind: TaskKind::Hints, paused: false });
    }
    pass(&mut cluster, ROUND_MS);
    assert_eq!((cluster.hints(), tombstones(&mut cluster, &key)), (0, 0));
    assert!(values(&cluster.get(owners[2], &key)).is_empty());
}

#[test]
fn bug_52_a_write_that_was_on_its_way_all_the_time_is_refused_after_the_round() {
    let mut cluster = cluster(3);
    let key = key("k");
    let owners = cluster.owners(&key);
    let put = cluster.put_request(&key, "old", Replaces::Latest);
    cluster.ask(owners[0], Request::Put(put));
    let to_last = |flight: &Flight| {
        flight.to == owners[2] && matches!(flight.message, PeerMessage::Replicate { .. })
    };
    let late = cluster.in_flight.iter().position(to_last).expect("it is sent to all owners");
    let late = cluster.in_flight.remove(late);
    cluster.settle();
    pass(&mut cluster, 11_000);
    cluster.delete(owners[0], &key, Replaces::Latest);
    pass(&mut cluster, ROUND_MS);
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
    cluster.in_flight.push(late);
    cluster.settle();
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
}

#[test]
fn bug_10_what_was_written_while_the_tombstone_rested_stays() {
    let mut cluster = cluster(3);
    let (key, owners) = deleted(&mut cluster);
    pass(&mut cluster, REST_MS);
    cluster.put(owners[1], &key, "new", Replaces::Latest);
    pass(&mut cluster, 2 * ROUND_MS);
    assert_eq!(values(&cluster.strict_get(owners[0], &key)), ["new"]);
}

#[test]
fn a_node_that_started_again_has_forgotten_its_part_and_the_round_ends() {
    let mut cluster = cluster(3);
    let (key, owners) = deleted(&mut cluster);
    pass(&mut cluster, REST_MS);
    cluster.kill(owners[1]);
    cluster.restart(owners[1]);
    pass(&mut cluster, ROUND_MS - REST_MS);
    assert_eq!(tombstones(&mut cluster, &key), 3);
    pass(&mut cluster, ROUND_MS);
    assert_eq!(tombstones(&mut cluster, &key), 0);
}

/// Returns a delayed, forwarded put whose sender takes no part in the GC round. Meanwhile the client has retried it through an owner, the
/// key was deleted, and the tombstone was removed.
fn passed_on_for_long() -> (Cluster, Key, Vec<usize>, Flight) {
    let mut cluster = cluster(7);
    let key = key("k");
    let (owners, fallbacks) = (cluster.owners(&key), cluster.fallbacks(&key));
    let outsider = (0..7).find(|node| !owners.contains(node) && !fallbacks.contains(node)).unwrap();
    // Forwarding this write gives the node a valid stamp.
    cluster.put(outsider, &key, "older", Replaces::Latest);
    let mut put = cluster.put_request(&key, "old", Replaces::Latest);
    cluster.ask(outsider, Request::Put(put.clone()));
    let late = cluster.in_flight.pop().expect("it is passed on");
    assert!(matches!(late.message, PeerMessage::Forward { .. }));
    put.options.retry = true;
    cluster.call(owners[0], Request::Put(put));
    cluster.delete(owners[0], &key, Replaces::Latest);
    pass(&mut cluster, ROUND_MS);
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
    (cluster, key, owners, late)
}

#[test]
fn a_write_that_was_passed_on_before_a_round_and_arrives_after_it_brings_nothing_back() {
    let (mut cluster, key, _, late) = passed_on_for_long();
    cluster.in_flight.push(late);
    cluster.settle();
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
}

#[test]
fn a_write_that_was_passed_on_before_a_round_does_not_replace_what_came_after_it() {
    let (mut cluster, key, owners, late) = passed_on_for_long();
    cluster.put(owners[1], &key, "new", Replaces::Latest);
    cluster.in_flight.push(late);
    cluster.settle();
    assert_eq!(values(&cluster.strict_get(owners[0], &key)), ["new"]);
}

#[test]
fn a_write_is_passed_on_again_when_its_stamp_was_old() {
    let mut cluster = cluster(7);
    let key = key("k");
    let non_owner = cluster.non_owner(&key);
    for value in ["first", "second"] {
        cluster.put(non_owner, &key, value, Replaces::Latest);
        assert_eq!(values(&cluster.get(non_owner, &key)), [value]);
        pass(&mut cluster, 2_000);
    }
}

#[test]
fn a_flood_of_deletes_is_worked_off_page_by_page_while_the_first_rest() {
    let mut cluster = cluster(3);
    let partition = cluster.record(&key("k")).partition;
    let names = (0..).map(|number: u32| key(&format!("k{number}")));
    let here = names.filter(|key| cluster.record(key).partition == partition);
    let keys: Vec<Key> = here.take(5 * PAGE as usize - 1).collect();
    for key in &keys {
        let owner = cluster.owners(key)[0];
        cluster.put(owner, key, "v", Replaces::Latest);
        cluster.delete(owner, key, Replaces::Latest);
    }
    // Each sweep starts another page, so the pages' grace periods overlap.
    pass(&mut cluster, ROUND_MS + 5 * EVERY_MS);
    let left = keys.iter().filter(|key| tombstones(&mut cluster, key) > 0).count();
    assert_eq!(left, 0);
}

#[test]
fn a_pause_ends_rounds_and_a_resumption_begins_them_again() {
    let mut cluster = cluster(3);
    let (key, owners) = deleted(&mut cluster);
    let pause = |cluster: &mut Cluster, paused| {
        for node in 0..3 {
            cluster.tell(node, Input::TaskPaused { kind: TaskKind::Reclaims, paused });
        }
    };
    pass(&mut cluster, REST_MS / 2);
    pause(&mut cluster, true);
    pass(&mut cluster, 2 * ROUND_MS);
    assert_eq!(tombstones(&mut cluster, &key), 3);
    assert!(cluster.nodes[owners[0]].engine.tombstones(cluster.now).paused);
    pause(&mut cluster, false);
    pass(&mut cluster, ROUND_MS);
    assert_eq!(tombstones(&mut cluster, &key), 0);
}

#[test]
fn what_has_expired_leaves_no_trace_once_all_clocks_agree() {
    let mut cluster = cluster(3);
    let key = key("k");
    let owners = cluster.owners(&key);
    cluster.nodes[owners[0]].ahead_ms = 3_600_000;
    let mut put = cluster.put_request(&key, "v", Replaces::Latest);
    put.ttl_ms = Some(60_000);
    cluster.call(owners[2], Request::Put(put));
    assert!(cluster.get(owners[0], &key).values.is_empty(), "a wrong clock can hide it");
    pass(&mut cluster, 2 * ROUND_MS);
    assert_eq!(values(&cluster.get(owners[2], &key)), ["v"], "and never destroy it");
    pass(&mut cluster, 60_000 + 2 * ROUND_MS);
    assert_eq!(cluster.holdings(&key), [const { None::<VersionSet> }; 3]);
}

#[test]
fn a_value_written_after_its_coordinators_clock_was_read_and_set_back_is_not_destroyed() {
    for writer in 0..3 {
        let mut cluster = cluster(3);
        let (key, owners) = deleted(&mut cluster);
        let is_reading = |flight: &Flight| matches!(flight.message, PeerMessage::Collected { .. });
        // Run until the other owners have read their clocks, and hold their answers back.
        while cluster.in_flight.iter().filter(|flight| is_reading(flight)).count() < 2 {
            match cluster.in_flight.iter().position(|flight| !is_reading(flight)) {
                Some(index) => cluster.deliver(index),
                None => cluster.wait_ms(100),
            }
        }
        let readings = std::mem::take(&mut cluster.in_flight);
        cluster.nodes[owners[writer]].ahead_ms = -3_600_000;
        let mut put = cluster.put_request(&key, "new", Replaces::Latest);
        put.ttl_ms = Some(600_000);
        put_done(cluster.call(owners[writer], Request::Put(put)));
        cluster.in_flight = readings;
        pass(&mut cluster, 2 * ROUND_MS);
        assert_eq!(values(&cluster.get(owners[writer], &key)), ["new"], "owner {writer}");
    }
}
