//! A get asks R owners, and the others only when it needs them. A strict get sends its result only to owners that lack it.

use kvorum_node::engine::EngineOptions;
use kvorum_node::limits::{GET_HEDGE_MS, OWN_READ_PATIENCE_MS, READ_ALL_PER_DELAY};
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::message::Request;
use kvorum_protocol::{Replaces, SessionToken};

use crate::cluster::{Cluster, Settings, get_done, key, values};

const SAMPLE_MS: u64 = 60_000;

/// Three owners of `k`. Node 0 has just taken its sample, and asks node 1 first.
fn sampled() -> Cluster {
    let engine = EngineOptions { read_all_every_ms: SAMPLE_MS, ..Settings::default().engine };
    let mut cluster = Cluster::with(3, Settings { engine, ..Settings::default() });
    cluster.put(0, &key("k"), "v", Replaces::Latest);
    cluster.get(0, &key("k"));
    cluster
}

fn ask(cluster: &mut Cluster, r: u8, strict: bool) -> u64 {
    let mut get = cluster.get_request(&key("k"));
    (get.options.r, get.options.strict) = (Some(r), strict);
    cluster.ask(0, Request::Get(get))
}

/// Delivers everything. Returns the nodes that were asked for a digest, and those that were sent a record.
fn deliver_all(cluster: &mut Cluster) -> (Vec<usize>, Vec<usize>) {
    let (mut asked, mut sent) = (Vec::new(), Vec::new());
    while let Some(flight) = cluster.in_flight.first() {
        match flight.message {
            PeerMessage::Fetch { digest_only: true, .. } => asked.push(flight.to),
            PeerMessage::Replicate { .. } => sent.push(flight.to),
            _ => {}
        }
        cluster.deliver(0);
        cluster.sync_all();
    }
    asked.sort_unstable();
    sent.dedup();
    (asked, sent)
}

fn found(cluster: &Cluster, request: u64) -> Vec<String> {
    values(&get_done(cluster.reply(request).expect("a reply").clone()))
}

/// Reads `v` without any time passing, and returns the peers that were asked.
fn asked_by_get(cluster: &mut Cluster, r: u8) -> Vec<usize> {
    let request = ask(cluster, r, false);
    let (asked, _) = deliver_all(cluster);
    assert_eq!(found(cluster, request), ["v"]);
    asked
}

fn forget(cluster: &mut Cluster, node: usize) {
    let record = cluster.record(&key("k"));
    cluster.nodes[node].disk.forget(&record);
}

#[test]
fn a_get_whose_owners_agree_asks_only_r_of_them_and_ends() {
    let mut cluster = sampled();
    for r in 1..=3 {
        assert_eq!(asked_by_get(&mut cluster, r).len(), usize::from(r) - 1);
        assert_eq!(cluster.nodes[0].engine.stats().requests, 0);
    }
}

#[test]
fn an_owner_that_differs_is_damaged_or_rebuilds_makes_a_get_ask_all_at_once() {
    let faults: [fn(&mut Cluster, usize); 4] = [
        forget,
        |cluster, node| cluster.nodes[node].disk.damaged = true,
        |cluster, node| cluster.nodes[node].disk.rebuilding = true,
        |cluster, node| {
            cluster.cuts.push((2, node));
            cluster.put(2, &key("k"), "v", Replaces::Latest);
            cluster.cuts.clear();
        },
    ];
    for (number, fault) in faults.iter().enumerate() {
        for node in 0..2 {
            let mut cluster = sampled();
            fault(&mut cluster, node);
            assert_eq!(asked_by_get(&mut cluster, 2), [1, 2], "fault {number} at node {node}");
        }
    }
}

#[test]
fn an_owner_that_goes_down_is_replaced_at_once() {
    let mut cluster = sampled();
    let request = ask(&mut cluster, 2, false);
    cluster.kill(1);
    cluster.settle();
    assert_eq!(found(&cluster, request), ["v"]);
}

#[test]
fn not_found_needs_every_owner() {
    let mut cluster = sampled();
    let read = cluster.get(0, &key("nothing"));
    assert_eq!((read.values.len(), read.complete, read.owners), (0, true, 3));
    (0..2).for_each(|node| forget(&mut cluster, node));
    assert_eq!(asked_by_get(&mut cluster, 1), [1, 2]);
}

#[test]
fn a_sample_repairs_the_owner_that_other_gets_leave_out() {
    let mut cluster = sampled();
    forget(&mut cluster, 2);
    assert_eq!(asked_by_get(&mut cluster, 2), [1]);
    cluster.pass_ms(SAMPLE_MS);
    assert_eq!(asked_by_get(&mut cluster, 2), [1, 2]);
    assert!(cluster.holdings(&key("k")).iter().all(Option::is_some));
}

#[test]
fn a_hanging_owner_delays_less_than_one_get_in_a_hundred() {
    let mut cluster = sampled();
    cluster.cuts.push((0, 1));
    let request = ask(&mut cluster, 2, false);
    cluster.settle();
    assert_eq!(cluster.reply(request), None);
    cluster.pass_ms(GET_HEDGE_MS);
    assert_eq!(found(&cluster, request), ["v"]);
    for _ in 0..READ_ALL_PER_DELAY {
        assert_eq!(asked_by_get(&mut cluster, 2), [1, 2]);
    }
    cluster.pass_ms(500);
    assert_eq!(asked_by_get(&mut cluster, 2), [2], "a silent owner comes last");
}

#[test]
fn the_faster_owner_is_asked() {
    let mut cluster = sampled();
    ask(&mut cluster, 2, false);
    cluster.pass_ms(1);
    assert_eq!(asked_by_get(&mut cluster, 2), [2]);
}

#[test]
fn the_other_owners_serve_a_get_whose_local_read_hangs() {
    for r in 1..=2 {
        let mut cluster = sampled();
        cluster.nodes[0].disk.holds_reads = true;
        let request = ask(&mut cluster, r, false);
        cluster.pass_ms(GET_HEDGE_MS);
        cluster.pass_ms(OWN_READ_PATIENCE_MS.into());
        assert_eq!(found(&cluster, request), ["v"]);
    }
}

#[test]
fn a_get_in_a_session_asks_all_owners() {
    let mut cluster = sampled();
    let request = Box::new(Request::Get(cluster.get_request(&key("k"))));
    let request = cluster.ask(0, Request::InSession { session: SessionToken::default(), request });
    assert_eq!(deliver_all(&mut cluster).0, [1, 2]);
    assert!(cluster.reply(request).is_some());
}

#[test]
fn a_strict_get_sends_its_result_only_to_owners_that_lack_it() {
    for r in 1..=3 {
        for lacking in [vec![], vec![1], vec![2]] {
            let mut cluster = sampled();
            lacking.iter().for_each(|node| forget(&mut cluster, *node));
            let request = ask(&mut cluster, r, true);
            assert_eq!(deliver_all(&mut cluster).1, lacking, "R = {r}");
            assert_eq!(found(&cluster, request), ["v"]);
        }
    }
}

#[test]
fn a_strict_get_does_not_count_an_equal_record_before_it_is_synced() {
    for first in 0..2 {
        let mut cluster = sampled();
        cluster.put_unsynced(&key("k"), "w");
        cluster.sync(first);
        let request = ask(&mut cluster, 2, true);
        cluster.settle();
        assert_eq!(cluster.reply(request), None);
        cluster.sync(2);
        cluster.settle();
        assert_eq!(found(&cluster, request), ["w"]);
    }
}
