//! Forwarding: any node accepts any request.

use kvorum_node::limits::SILENCE_MS;
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::Replaces;
use kvorum_protocol::message::{Request, RequestError, Response};

use crate::cluster::{Cluster, Flight, error, key, values};

#[test]
fn a_node_that_does_not_own_the_key_passes_the_request_to_the_first_owner() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    cluster.put(non_owner, &key, "v", Replaces::Latest);
    assert_eq!(values(&cluster.get(non_owner, &key)), ["v"]);
    assert_eq!(cluster.nodes[owners[0]].engine.stats().writes_applied, 1);
    assert_eq!(cluster.nodes[non_owner].engine.stats().forwarded, 2);
    let record = cluster.record(&key);
    assert_eq!(cluster.nodes[non_owner].disk.peek(&record), None);
}

#[test]
fn an_owner_that_is_down_is_passed_over() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    cluster.kill(owners[0]);
    cluster.put(non_owner, &key, "v", Replaces::Latest);
    assert_eq!(cluster.nodes[owners[1]].engine.stats().writes_applied, 1);
}

#[test]
fn a_write_whose_coordinator_dies_with_it_is_unknown_and_not_sent_elsewhere() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    let put = cluster.put_request(&key, "v", Replaces::Latest);
    let operation = put.options.operation;
    let request = cluster.ask(non_owner, Request::Put(put));
    cluster.kill(owners[0]);
    assert_eq!(
        error(cluster.reply(request).unwrap().clone()),
        RequestError::OutcomeUnknown { operation }
    );
    assert!(cluster.in_flight.is_empty());
}

#[test]
fn a_read_whose_coordinator_dies_with_it_is_tried_at_the_next_owner() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    cluster.put(non_owner, &key, "v", Replaces::Latest);
    let get = cluster.get_request(&key);
    let request = cluster.ask(non_owner, Request::Get(get));
    cluster.kill(owners[0]);
    cluster.settle();
    assert_eq!(values(&crate::cluster::get_done(cluster.reply(request).unwrap().clone())), ["v"]);
}

#[test]
fn a_read_does_not_spend_all_of_its_time_on_a_silent_owner() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    cluster.put(non_owner, &key, "v", Replaces::Latest);
    cluster.cuts.push((non_owner, owners[0]));
    let mut get = cluster.get_request(&key);
    get.options.deadline_ms = 3_000;
    let request = cluster.ask(non_owner, Request::Get(get));
    cluster.settle();
    assert_eq!(cluster.reply(request), None);
    cluster.pass_ms(1_000);
    assert_eq!(values(&crate::cluster::get_done(cluster.reply(request).unwrap().clone())), ["v"]);
}

#[test]
fn a_request_is_not_passed_on_for_ever() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    let mut get = cluster.get_request(&key);
    get.options.strict = true;
    cluster.ask(non_owner, Request::Get(get));
    let mut flight = cluster.in_flight.remove(0);
    let PeerMessage::Forward { hops, .. } = &mut flight.message else { panic!("{flight:?}") };
    assert_eq!(*hops, 1);
    *hops = kvorum_node::limits::MAX_HOPS;
    // Simulate a sender with a different layout, which forwards to a node that is not an owner.
    flight.to = (0..5).find(|node| *node != non_owner && !owners.contains(node)).unwrap();
    let to = flight.to;
    cluster.in_flight.push(flight);
    cluster.deliver(0);
    let answer = cluster.in_flight.pop().unwrap();
    assert_eq!(answer.from, to);
    match answer.message {
        PeerMessage::Forwarded { response, .. } => {
            assert_eq!(error(*response), RequestError::WrongLayout)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_forwarded_write_that_arrives_twice_is_minted_once() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    let put = cluster.put_request(&key, "v", Replaces::Latest);
    cluster.ask(non_owner, Request::Put(put));
    let forward = cluster.in_flight.pop().expect("the request is passed on");
    assert!(matches!(forward.message, PeerMessage::Forward { .. }));
    cluster.in_flight.push(Flight { message: forward.message.clone(), ..forward });
    cluster.in_flight.push(forward);
    cluster.settle();
    assert_eq!(cluster.nodes[owners[0]].engine.stats().writes_applied, 1);
    assert_eq!(values(&cluster.get(non_owner, &key)), ["v"]);
}

#[test]
fn a_late_error_of_an_owner_given_up_does_not_end_a_read_that_another_has_in_hand() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    cluster.put(non_owner, &key, "v", Replaces::Latest);
    let mut get = cluster.get_request(&key);
    get.options.deadline_ms = 3_000;
    let request = cluster.ask(non_owner, Request::Get(get));
    let forward = cluster.in_flight.remove(0);
    assert!(matches!(forward.message, PeerMessage::Forward { .. }));
    let token = forward.token;
    cluster.cuts.push((non_owner, owners[1]));
    cluster.pass_ms(1_000);
    let late =
        |error| PeerMessage::Forwarded { response: Box::new(Response::Error { error }), stamp: 0 };
    for error in [RequestError::Damaged, RequestError::Stopping] {
        let message = late(error);
        cluster.in_flight.push(Flight { from: owners[0], to: non_owner, token, epoch: 0, message });
        cluster.settle();
        assert_eq!(cluster.reply(request), None);
        assert_eq!(cluster.nodes[non_owner].engine.stats().forwarded, 3, "the second has it still");
    }
    cluster.pass_ms(1_000);
    assert_eq!(values(&crate::cluster::get_done(cluster.reply(request).unwrap().clone())), ["v"]);
}

/// A cluster in which a non-owner of `k` has forwarded enough reads to learn the first owner's latency of 1 ms.
fn used_to_quick_reads() -> (Cluster, Vec<usize>, usize) {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    cluster.put(non_owner, &key, "v", Replaces::Latest);
    for _ in 0..100 {
        read_within_ms(&mut cluster, non_owner, 1);
    }
    (cluster, owners, non_owner)
}

/// Runs a get through this node, with a network delay of `ms`.
fn read_within_ms(cluster: &mut Cluster, non_owner: usize, ms: u64) {
    let get = cluster.get_request(&key("k"));
    let request = cluster.ask(non_owner, Request::Get(get));
    cluster.now.mono_ns = cluster.now.after_ms(ms);
    cluster.settle();
    assert!(cluster.reply(request).is_some());
}

#[test]
fn a_slow_read_is_asked_of_a_second_owner_and_the_first_ones_time_stays_its_own() {
    let (mut cluster, owners, non_owner) = used_to_quick_reads();
    let before = cluster.nodes[non_owner].engine.stats();
    assert_eq!(before.hedged, 0, "nothing was slow");
    let get = cluster.get_request(&key("k"));
    let request = cluster.ask(non_owner, Request::Get(get));
    let slow = cluster.in_flight.remove(0);
    assert_eq!(slow.to, owners[0]);
    cluster.pass_ms(2);
    let read = crate::cluster::get_done(cluster.reply(request).expect("the second owner").clone());
    assert_eq!(values(&read), ["v"]);
    let after = cluster.nodes[non_owner].engine.stats();
    assert_eq!((after.hedged, after.forwarded), (1, before.forwarded + 2));
    assert_eq!(after.requests, 1, "it stays to learn what the first one takes");
    cluster.in_flight.push(slow);
    cluster.settle();
    assert_eq!(cluster.nodes[non_owner].engine.stats().requests, 0);
}

#[test]
fn hedges_are_a_small_share_of_all_reads_however_slow_everybody_is() {
    let (mut cluster, owners, non_owner) = used_to_quick_reads();
    // From now on the first owner is silent for longer than usual, every time.
    let before = cluster.nodes[non_owner].engine.stats();
    let reads = 400;
    for _ in 0..reads {
        let get = cluster.get_request(&key("k"));
        cluster.ask(non_owner, Request::Get(get));
        let held: Vec<Flight> = std::mem::take(&mut cluster.in_flight);
        cluster.pass_ms(2);
        cluster.in_flight.extend(held);
        cluster.settle();
    }
    let after = cluster.nodes[non_owner].engine.stats();
    let (hedged, forwarded) = (after.hedged - before.hedged, after.forwarded - before.forwarded);
    assert!(hedged > 0 && forwarded == reads + hedged, "{hedged} hedges, {forwarded} sent");
    assert!(hedged <= 10 + forwarded / 20, "{hedged} hedges of {reads} reads");
    assert_eq!(cluster.owners(&key("k")), owners);
}

#[test]
fn an_error_of_one_hedged_owner_is_told_only_when_the_other_fails_too() {
    let (mut cluster, owners, non_owner) = used_to_quick_reads();
    let get = cluster.get_request(&key("k"));
    let request = cluster.ask(non_owner, Request::Get(get));
    let forward = cluster.in_flight.remove(0);
    assert!(matches!(forward.message, PeerMessage::Forward { .. }));
    let token = forward.token;
    cluster.cuts.push((non_owner, owners[1]));
    cluster.cuts.push((non_owner, owners[2]));
    cluster.pass_ms(2);
    let response = Box::new(Response::Error { error: RequestError::Damaged });
    let message = PeerMessage::Forwarded { response, stamp: 0 };
    cluster.in_flight.push(Flight { from: owners[0], to: non_owner, token, epoch: 0, message });
    cluster.settle();
    assert_eq!(cluster.reply(request), None);
    for _ in 0..3 {
        cluster.pass_ms(5_000);
    }
    assert_eq!(error(cluster.reply(request).unwrap().clone()), RequestError::Damaged);
}

#[test]
fn a_peers_p95_is_known_once_it_has_answered_often_enough() {
    let mut cluster = Cluster::new(3);
    let key = key("k");
    let owners = cluster.owners(&key);
    let peer = cluster.nodes[owners[1]].id;
    assert_eq!(cluster.nodes[owners[0]].engine.peer_stats(peer).p95_us, None);
    for _ in 0..100 {
        read_within_ms(&mut cluster, owners[0], 3);
    }
    let p95_us = cluster.nodes[owners[0]].engine.peer_stats(peer).p95_us.unwrap();
    assert!((3_000..=3_750).contains(&p95_us), "{p95_us} us");
}

#[test]
fn when_all_owners_have_just_died_a_fallback_coordinates_before_anybody_is_declared_down() {
    let mut cluster = Cluster::new(5);
    let key = key("k");
    let (owners, non_owner) = (cluster.owners(&key), cluster.non_owner(&key));
    let others = (0..5).filter(|node| !owners.contains(node));
    cluster.cuts.extend(others.flat_map(|node| owners.iter().map(move |owner| (node, *owner))));
    // The client times out and retries repeatedly.
    let mut put = cluster.put_request(&key, "v", Replaces::Nothing);
    let mut answered = None;
    for _ in 0..10 {
        let request = cluster.ask(non_owner, Request::Put(put.clone()));
        cluster.settle();
        cluster.pass_ms(SILENCE_MS);
        put.options.retry = true;
        answered = answered.or(cluster.reply(request).cloned());
    }
    let Some(Response::Put(done)) = answered else { panic!("{answered:?}") };
    assert_eq!((done.acked_owners, done.acked_fallbacks), (0, 2));
}
