//! Layout changes that add, remove and replace nodes: the chosen epochs, the placement of records, and what clients see.

use std::sync::Arc;

use kvorum_node::engine::Input;
use kvorum_node::epoch::{Ballot, Epoch};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::message::{
    ChangePhase, ChangeRefusal, ChangeStep, Features, List, MemberState, Request, RequestError,
    RequestOptions, Response, TaskKind,
};
use kvorum_protocol::{Key, Replaces};

use crate::cluster::{Cluster, Settings, bucket, error, key, node_id, put_done, values};
use crate::operator::losing;

/// A cluster that holds 24 keys, with the given numbers of storage nodes and gateway nodes.
fn filled(owning: usize, doors: usize) -> (Cluster, Vec<Key>) {
    let mut cluster = Cluster::with(owning + doors, Settings { doors, ..Settings::default() });
    let keys: Vec<Key> = (0..24).map(|number| key(&format!("key {number}"))).collect();
    for key in &keys {
        cluster.put(0, key, "old", Replaces::Latest);
    }
    (cluster, keys)
}

/// Waits for the change to finish, and asserts that every key has `value` and is stored on exactly its owners.
fn assert_ends_with(cluster: &mut Cluster, at: usize, keys: &[Key], value: &str) {
    cluster.pass_until(Cluster::rests);
    cluster.pass_ms(2_000);
    for key in keys {
        assert_eq!(values(&cluster.strict_get(at, key)), [value], "{key:?}");
        assert_eq!(cluster.holders(key), cluster.owners_at(at, key), "{key:?}");
    }
}

fn pause_moves(cluster: &mut Cluster, node: usize, paused: bool) {
    cluster.tell(node, Input::TaskPaused { kind: TaskKind::Moves, paused });
}

#[test]
fn a_cluster_grows_and_shrinks_and_keeps_every_record_on_its_owners_alone() {
    let (mut cluster, keys) = filled(3, 3);
    for members in [&[0, 1, 2, 3, 4][..], &[0, 2, 3, 4], &[0], &[0, 5]] {
        cluster.move_to(0, members);
        cluster.pass_until(Cluster::rests);
        for key in &keys {
            assert_eq!(cluster.holders(key), cluster.owners_at(0, key), "without any repair");
        }
        assert_ends_with(&mut cluster, 0, &keys, "old");
    }
    assert_eq!(cluster.epoch(0).gone, [1, 2, 3, 4].map(node_id).into());
    let get = Request::Get(cluster.get_request(&keys[0]));
    assert_eq!(error(cluster.call(1, get)), RequestError::Moved, "who has left serves nobody");
}

#[test]
fn nothing_is_kept_or_said_before_the_first_change_nor_after_the_last() {
    let (mut cluster, _) = filled(3, 1);
    cluster.pass_ms(10_000);
    assert!(cluster.nodes.iter().all(|node| node.kept.vote == Default::default()));
    cluster.move_to(3, &[0, 1, 2, 3]);
    cluster.pass_until(Cluster::rests);
    cluster.pass_ms(10_000);
    assert!(cluster.nodes.iter().all(|node| node.engine.next_deadline().is_none()));
}

#[test]
fn bug_48_a_new_owner_reads_every_old_one() {
    let mut cluster = Cluster::with(6, Settings { doors: 3, ..Settings::default() });
    let keys: Vec<Key> = (0..9).map(|number| key(&format!("key {number}"))).collect();
    for (number, key) in keys.iter().enumerate() {
        let away = number % 3;
        cluster.kill(away);
        cluster.put((away + 1) % 3, key, "v", Replaces::Latest);
        cluster.restart(away);
    }
    cluster.move_to(0, &[3, 4, 5]);
    cluster.pass_until(|cluster| cluster.epoch(3).former().is_some());
    for key in &keys {
        assert!([3, 4, 5].iter().all(|node| cluster.holders(key).contains(node)));
    }
}

#[test]
fn bug_23_while_copying_a_write_needs_a_quorum_of_both_replica_sets() {
    let (mut cluster, keys) = filled(3, 2);
    pause_moves(&mut cluster, 3, true);
    cluster.move_to(0, &[0, 3, 4]);
    cluster.kill(3);
    cluster.kill(4);
    let mut put = cluster.put_request(&keys[0], "new", Replaces::Latest);
    put.options.strict = true;
    let refused = error(cluster.call(0, Request::Put(put)));
    assert!(matches!(refused, RequestError::Unavailable { needed: 2, got: 1, .. }), "{refused:?}");
    cluster.restart(3);
    pause_moves(&mut cluster, 3, true);
    let done = cluster.put(3, &keys[0], "new", Replaces::Latest);
    assert_eq!(done.replaced.len(), 1, "a new owner passes it on to one that has the old version");
    assert_eq!(cluster.holders(&keys[0]), [0, 1, 2, 3]);
}

#[test]
fn a_request_that_the_epoch_changes_under_succeeds_and_takes_effect_once() {
    let (mut cluster, keys) = filled(3, 1);
    let order = cluster.moving(1, &[0, 1, 3]);
    let order = cluster.order_request(order);
    cluster.cuts = vec![(1, 0), (2, 0), (3, 0)];
    cluster.call(1, order);
    cluster.cuts.clear();
    assert_eq!((cluster.epoch(0).number, cluster.epoch(1).number), (0, 1));
    let put = Request::Put(cluster.put_request(&keys[0], "new", Replaces::Latest));
    let get = Request::Get(cluster.get_request(&keys[1]));
    let asked = [put, get].map(|request| cluster.ask(0, request));
    cluster.settle();
    put_done(cluster.reply(asked[0]).unwrap().clone());
    assert!(matches!(cluster.reply(asked[1]), Some(Response::Get(done)) if done.is_found()));
    assert_eq!(cluster.nodes[0].engine.stats().begun_again, 2);
    assert_ends_with(&mut cluster, 0, &keys[..1], "new");
    assert_eq!(cluster.holdings(&keys[0]).iter().flatten().map(|set| set.live()).max(), Some(1));
}

#[test]
fn a_dead_node_is_waited_for_until_it_is_named_lost() {
    let (mut cluster, keys) = filled(3, 1);
    assert_eq!(
        cluster.refusal(0, losing(&[2], false)),
        ChangeRefusal::Running { node: cluster.view.name_of(node_id(2)) }
    );
    cluster.kill(2);
    cluster.move_to(0, &[0, 1, 3]);
    cluster.pass_ms(5_000);
    let status = cluster.status(3);
    let is_done = status.members.iter().map(|member| member.duty.map(|duty| duty.done));
    assert_eq!(is_done.collect::<Vec<_>>(), [Some(true), Some(true), None, Some(false)]);
    cluster.order(1, losing(&[2], false));
    assert_ends_with(&mut cluster, 3, &keys, "old");
    assert_eq!(cluster.status(0).members[2].state, MemberState::Gone);
}

#[test]
fn a_quorum_hint_for_a_lost_node_stays_until_the_node_is_replaced() {
    for (w, kept) in [(2, 0), (3, 1)] {
        let (mut cluster, key) = (Cluster::new(5), key("k"));
        let owners = cluster.owners(&key);
        cluster.kill(owners[2]);
        let mut put = cluster.put_request(&key, "v", Replaces::Latest);
        put.options.w = Some(w);
        put_done(cluster.call(owners[0], Request::Put(put)));
        assert_eq!(cluster.hints(), 1);
        cluster.order(owners[0], losing(&owners[2..], false));
        (0..20).for_each(|_| cluster.pass_ms(100));
        assert_eq!(cluster.hints(), kept, "W = {w}");
        let remaining: Vec<usize> = (0..5).filter(|node| *node != owners[2]).collect();
        cluster.move_to(owners[0], &remaining);
        assert_ends_with(&mut cluster, owners[0], &[key], "v");
        assert_eq!(cluster.hints(), 0);
    }
}

#[test]
fn a_lost_node_that_comes_back_is_told_so_and_brings_nothing_back() {
    let (mut cluster, keys) = filled(3, 1);
    cluster.kill(2);
    cluster.order(0, losing(&[2], false));
    cluster.move_to(0, &[0, 1, 3]);
    cluster.pass_until(Cluster::rests);
    cluster.restart(2);
    let put = Request::Put(cluster.put_request(&keys[0], "ghost", Replaces::Latest));
    assert!(matches!(cluster.await_reply(2, put), Response::Error { .. }));
    assert!(cluster.epoch(2).gone.contains(&node_id(2)));
    cluster.pass_ms(5_000);
    cluster.kill(2);
    assert_ends_with(&mut cluster, 0, &keys, "old");
}

#[test]
fn bug_62_a_change_whose_new_owners_die_is_cancelled() {
    let (mut cluster, keys) = filled(3, 2);
    pause_moves(&mut cluster, 4, true);
    cluster.move_to(0, &[0, 3, 4]);
    cluster.kill(3);
    cluster.kill(4);
    cluster.order(0, losing(&[3, 4], false));
    cluster.pass_ms(5_000);
    let status = cluster.status(0);
    assert_eq!((status.phase, status.is_stuck), (ChangePhase::Copying, true));
    cluster.order(0, ChangeStep::Cancel);
    for key in &keys {
        cluster.put(1, key, "new", Replaces::Latest);
    }
    assert_ends_with(&mut cluster, 0, &keys, "new");
    assert_eq!(cluster.refusal(0, ChangeStep::Cancel), ChangeRefusal::NothingToCancel);
}

#[test]
fn after_a_cancel_the_new_node_holds_nothing_and_can_join_again() {
    let (mut cluster, keys) = filled(3, 2);
    pause_moves(&mut cluster, 4, true);
    cluster.move_to(0, &[0, 1, 2, 3, 4]);
    cluster.pass_ms(1_000);
    assert!(keys.iter().any(|key| cluster.holders(key).contains(&3)));
    cluster.order(0, ChangeStep::Cancel);
    pause_moves(&mut cluster, 4, false);
    assert_ends_with(&mut cluster, 0, &keys, "old");
    assert!(cluster.epoch(0).gone.is_empty());
    cluster.move_to(0, &[0, 1, 2, 3]);
    assert_ends_with(&mut cluster, 0, &keys, "old");
}

#[test]
fn bug_53_of_two_operators_at_once_one_wins_and_the_other_is_told() {
    let (mut cluster, keys) = filled(3, 2);
    let asked = [(0, 3), (1, 4)].map(|(at, new)| {
        let step = cluster.moving(at, &[0, 1, 2, new]);
        let order = cluster.order_request(step);
        cluster.ask(at, order)
    });
    cluster.pass_until(|cluster| asked.iter().all(|one| cluster.reply(*one).is_some()));
    let mut errors = asked.iter().filter_map(|one| match cluster.reply(*one) {
        Some(Response::Error { error }) => Some(error.clone()),
        _ => None,
    });
    let reason = ChangeRefusal::UnderWay;
    assert_eq!(
        (errors.next(), errors.next()),
        (Some(RequestError::ChangeRefused { reason }), None)
    );
    let late = cluster.moving(2, &[0, 1]);
    assert_ends_with(&mut cluster, 0, &keys, "old");
    cluster.order(0, ChangeStep::AddClass { n: 5 });
    assert_eq!(cluster.refusal(0, late), ChangeRefusal::Outdated);
}

/// Nodes 0 and 1 accept a layout change, so it is chosen. Node 0 dies before any node learns that. Node 2 receives no message.
fn chosen_unknown(cluster: &mut Cluster) {
    let step = cluster.moving(0, &[0, 1, 2, 3]);
    let order = cluster.order_request(step);
    cluster.cuts = vec![(0, 2)];
    cluster.ask(0, order);
    while cluster.nodes[1].kept.vote.accepted.is_none() {
        cluster.deliver(0);
        cluster.sync_all();
    }
    cluster.kill(0);
    cluster.cuts.clear();
}

#[test]
fn an_epoch_that_was_chosen_unknown_to_anybody_is_found() {
    let (mut cluster, _) = filled(3, 1);
    chosen_unknown(&mut cluster);
    cluster.pass_until(|cluster| cluster.epoch(2).target().is_some());
}

#[test]
fn a_wiped_voter_makes_no_majority() {
    let (mut cluster, keys) = filled(3, 1);
    chosen_unknown(&mut cluster);
    cluster.wipe(1);
    let refusal = cluster.refusal(2, losing(&[0], false));
    assert_eq!(refusal, ChangeRefusal::NoMajority { needed: 2, got: 1 });
    cluster.restart(0);
    cluster.pass_until(|cluster| cluster.epoch(2).number > 0);
    assert_ends_with(&mut cluster, 0, &keys, "old");
    assert_eq!(cluster.epoch(0).layout.members().len(), 4);
    assert_eq!(
        cluster.epoch(0).stores[&node_id(1)],
        cluster.nodes[1].kept.store,
        "it counts again"
    );
}

#[test]
fn bug_53_two_members_continue_when_one_was_wiped() {
    let (mut cluster, keys) = filled(2, 1);
    cluster.wipe(1);
    cluster.move_to(0, &[0, 1, 2]);
    assert_ends_with(&mut cluster, 0, &keys, "old");
}

#[test]
fn without_a_majority_only_forced_recovery_helps() {
    let (mut cluster, keys) = filled(3, 2);
    cluster.kill(1);
    cluster.kill(2);
    let refusal = cluster.refusal(0, losing(&[1, 2], false));
    assert_eq!(refusal, ChangeRefusal::NoMajority { needed: 2, got: 1 });
    cluster.order(0, losing(&[1, 2], true));
    assert_eq!(cluster.status(3).lineage, 1);
    cluster.move_to(0, &[0, 3, 4]);
    cluster.put(3, &keys[0], "old", Replaces::Latest);
    assert_ends_with(&mut cluster, 0, &keys, "old");
}

#[test]
fn bug_45_a_new_owner_that_is_wiped_when_it_has_copied_says_nothing_until_it_is_rebuilt() {
    let settings = Settings { owners: 1, doors: 1, ..Settings::default() };
    let mut cluster = Cluster::with(2, settings);
    let key = key("k");
    cluster.put(0, &key, "v", Replaces::Latest);
    cluster.move_to(0, &[1]);
    cluster.pass_until(|cluster| cluster.nodes[1].kept.is_done());
    pause_moves(&mut cluster, 0, true);
    cluster.pass_until(|cluster| cluster.epoch(1).former().is_some());
    cluster.wipe(1);
    cluster.settle();
    cluster.pass_until(|cluster| !cluster.nodes[1].disk.stats().rebuilding);
    assert_eq!(values(&cluster.strict_get(1, &key)), ["v"], "from the former owner");
}

#[test]
fn a_rebuild_finishes_while_copying_is_paused() {
    let (mut cluster, keys) = filled(3, 1);
    (0..4).for_each(|node| pause_moves(&mut cluster, node, true));
    cluster.move_to(0, &[0, 1, 2, 3]);
    cluster.wipe(1);
    cluster.settle();
    cluster.pass_until(|cluster| !cluster.nodes[1].disk.stats().rebuilding);
    pause_moves(&mut cluster, 3, false);
    cluster.pass_ms(10_000);
    assert!(keys.iter().all(|key| cluster.holders(key).contains(&1)));
    assert!(cluster.epoch(0).target().is_some(), "paused sources still hold up the change");
}

#[test]
fn bug_58_hints_for_a_former_owner_go_to_the_owners_of_today() {
    let (mut cluster, keys) = filled(5, 0);
    cluster.kill(4);
    for key in &keys {
        cluster.put(0, key, "new", Replaces::Latest);
    }
    assert!(cluster.hints() > 0);
    cluster.order(0, losing(&[4], false));
    cluster.pass_until(|cluster| cluster.hints() == 0);
    cluster.put(0, &keys[0], "new", Replaces::Latest);
    assert_eq!(cluster.hints(), 0, "and none is made for who is gone");
    cluster.move_to(0, &[0, 1, 2, 3]);
    assert_ends_with(&mut cluster, 0, &keys, "new");
}

#[test]
fn a_write_that_only_a_former_owner_has_is_found_and_handed_over() {
    let (mut cluster, _) = filled(3, 1);
    let (key, absent) = (key("late"), key("absent"));
    cluster.move_to(0, &[0, 1, 3]);
    pause_moves(&mut cluster, 2, true);
    cluster.cuts = vec![(2, 0), (2, 1), (2, 3)];
    let put = Request::Put(cluster.put_request(&key, "v", Replaces::Latest));
    cluster.ask(2, put);
    cluster.settle();
    cluster.cuts.clear();
    assert_eq!(cluster.holders(&key), [2]);
    cluster.pass_ms(3_000);
    cluster.pass_until(|cluster| cluster.epoch(0).former().is_some());
    assert_eq!(values(&cluster.get(0, &key)), ["v"]);
    assert!(cluster.get(0, &absent).complete, "\"not found\" stays certain");
    pause_moves(&mut cluster, 2, false);
    assert_ends_with(&mut cluster, 0, &[key], "v");
}

#[test]
fn owners_are_sent_only_what_they_lack_when_a_former_owner_hands_over() {
    let (mut cluster, _) = filled(3, 1);
    cluster.move_to(0, &[0, 1, 3]);
    while !cluster.rests() {
        cluster.wait_ms(100);
        while !cluster.in_flight.is_empty() {
            assert!(!matches!(cluster.in_flight[0].message, PeerMessage::Deliver { .. }));
            cluster.deliver(0);
            cluster.sync_all();
        }
        cluster.sync_all();
    }
    assert_eq!(cluster.nodes[2].engine.stats().handed_over, 24);
}

#[test]
fn a_leaving_node_stays_a_member_while_it_holds_fragments() {
    let (mut cluster, _) = filled(4, 0);
    cluster.nodes[3].fragments = 2;
    cluster.move_to(0, &[0, 1, 2]);
    cluster.pass_until(|cluster| cluster.epoch(0).is_resting());
    cluster.pass_ms(5_000);
    assert_eq!(cluster.status(0).members[3].state, MemberState::Leaving);
    let since = cluster.epoch(3).since;
    cluster.tell(3, Input::Fragments { since, to_move: 0, held: 0 });
    cluster.pass_until(|cluster| cluster.epoch(3).gone.contains(&node_id(3)));
}

#[test]
fn a_member_of_an_old_release_forbids_every_change_but_its_own_loss() {
    let (mut cluster, _) = filled(3, 1);
    let mut view = (*cluster.view).clone();
    view.members[2].features = Features::NONE;
    let node = view.members[2].name.clone();
    cluster.tell(0, Input::View(Arc::new(view)));
    let step = cluster.moving(0, &[0, 1, 3]);
    let order = cluster.order_request(step);
    assert_eq!(error(cluster.call(0, order)), RequestError::OldNode { node });
    cluster.kill(2);
    cluster.order(0, losing(&[2], false));
    cluster.move_to(0, &[0, 1, 3]);
}

#[test]
fn another_class_moves_nothing() {
    let (mut cluster, _) = filled(5, 0);
    let before = cluster.epoch(0);
    cluster.order(0, ChangeStep::AddClass { n: 5 });
    cluster.order(1, ChangeStep::AddClass { n: 5 });
    let after = cluster.epoch(4);
    assert!(after.is_resting() && after.layout.keeps_owners_of(&before.layout));
    assert_eq!((after.number, after.layout.classes().len()), (1, 2));
    assert!(cluster.nodes.iter().all(|node| !node.kept.lacks));
    assert_eq!(cluster.refusal(0, ChangeStep::AddClass { n: 0 }), ChangeRefusal::BadLayout);
}

#[test]
fn a_listing_by_a_quorum_needs_the_new_owners_too_while_copying() {
    let (mut cluster, keys) = filled(3, 2);
    pause_moves(&mut cluster, 3, true);
    cluster.move_to(0, &[0, 3, 4]);
    let list = |cluster: &mut Cluster| {
        let options = RequestOptions::new(cluster.new_operation());
        let (prefix, delimiter) = Default::default();
        let (after, limit, partial, quorum) = (None, 100, false, true);
        let list =
            List { bucket: bucket(), prefix, after, limit, partial, options, delimiter, quorum };
        cluster.await_reply(0, Request::List(list))
    };
    assert!(matches!(list(&mut cluster), Response::List(done) if done.items.len() == keys.len()));
    cluster.kill(3);
    cluster.kill(4);
    assert_eq!(error(list(&mut cluster)), RequestError::Uncovered { partitions: 8 });
}

#[test]
fn copying_continues_after_a_crash_where_it_was() {
    let (mut cluster, keys) = filled(3, 1);
    cluster.kill(2);
    cluster.move_to(0, &[0, 1, 3]);
    cluster.pass_ms(5_000);
    let progress = |cluster: &Cluster| {
        let duty = cluster.nodes[3].engine.duty();
        (duty.partitions_done, duty.partitions)
    };
    assert_eq!(progress(&cluster), (16, 24));
    cluster.kill(3);
    cluster.restart(3);
    assert_eq!(progress(&cluster), (16, 24), "before anything was asked");
    cluster.wipe(3);
    cluster.restart(2);
    assert_ends_with(&mut cluster, 0, &keys, "old");
}

#[test]
fn a_late_message_of_a_lower_ballot_is_not_answered_as_if_it_were_of_the_promised_one() {
    let (mut cluster, _) = filled(3, 0);
    let epoch = Arc::new(Epoch { number: 1, ..Epoch::clone(&cluster.epoch(1)) });
    let mut vote = |round, epoch: Option<&Arc<Epoch>>| {
        let ballot = Box::new(Ballot { round, node: node_id(0), token: 7 });
        let message = PeerMessage::Propose { ballot, epoch: epoch.cloned(), catalog: None };
        let frame = PeerFrame::new(7, 0, message);
        cluster.tell(1, Input::Peer { from: node_id(0), frame });
        cluster.sync(1);
        match cluster.in_flight.pop().map(|flight| flight.message) {
            Some(PeerMessage::Voted { vote, has_taken, .. }) => {
                (vote.promised.unwrap().round, vote.accepted.map(|it| it.ballot.round), has_taken)
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(vote(2, Some(&epoch)), (2, None, true));
    assert_eq!(vote(3, None), (3, Some(2), false));
    assert_eq!(vote(2, Some(&epoch)), (3, Some(2), false), "ballot 3 is not accepted");
    assert_eq!(vote(1, Some(&epoch)), (3, Some(2), false), "the accepted proposal is reported");
}
