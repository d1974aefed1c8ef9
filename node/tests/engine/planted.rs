//! Checks that the tests detect their planted bugs. Needs the `planted` feature.

use kvorum_node::engine::planted::Planted;
use kvorum_node::engine::{EngineOptions, Verdict};
use kvorum_protocol::Replaces;
use kvorum_protocol::message::{MergeRule, Response};
use kvorum_store::ShardOptions;

use crate::actor_rule::{self, Fault, Nodes};
use crate::cluster::{Cluster, Settings, context, key};
use crate::incomplete_sources;
use crate::move_rule;
use crate::rebuild;
use crate::retry_rule;
use crate::tombstone_rule::{self, Disturbance};
use crate::upload_state;

fn in_store(planted: kvorum_store::Planted) -> Settings {
    let store = ShardOptions { planted: Some(planted), ..ShardOptions::small() };
    Settings { store, ..Settings::default() }
}

fn in_engine(planted: Planted) -> Settings {
    let engine = EngineOptions { planted: Some(planted), ..EngineOptions::default() };
    Settings { engine, ..Settings::default() }
}

#[test]
fn bug_46_an_actor_continued_after_a_crash_is_found() {
    let settings = in_store(kvorum_store::Planted::ActorContinued);
    for nodes in [Nodes::Owners, Nodes::WithFallback] {
        let found = actor_rule::explore(nodes, Fault::Crash, &settings).unwrap_err();
        assert!(found.starts_with("P5"), "{found}");
    }
}

#[test]
fn bug_01_an_actor_continued_after_a_lost_record_is_found() {
    let settings = in_store(kvorum_store::Planted::ActorReused);
    for nodes in [Nodes::Owners, Nodes::WithFallback] {
        let found = actor_rule::explore(nodes, Fault::Loss, &settings).unwrap_err();
        assert!(found.starts_with("P5") || found.starts_with("P4"), "{found}");
    }
}

#[test]
fn bug_02_an_actor_continued_from_what_others_hand_back_is_found() {
    let settings = in_store(kvorum_store::Planted::ActorFromClock);
    for nodes in [Nodes::Owners, Nodes::WithFallback] {
        let found = actor_rule::explore(nodes, Fault::Crash, &settings).unwrap_err();
        assert!(found.starts_with("P5") || found.starts_with("P4"), "{found}");
    }
}

#[test]
fn bug_119_a_source_that_counts_although_it_was_incomplete_is_found() {
    for (name, schedule) in incomplete_sources::SCHEDULES {
        assert!(!schedule(Some(Planted::CountsIncompleteSource)), "{name}");
    }
}

#[test]
fn bug_81_an_owner_that_is_believed_while_it_is_rebuilt_is_found() {
    let found = rebuild::unknown_upload(Some(Planted::RebuildingCounts));
    assert_eq!(found[0], Verdict::Unknown);
}

#[test]
fn bug_91_new_owners_that_have_no_say_are_found() {
    assert_eq!(
        upload_state::replaced_while_copying(Some(Planted::OldRowDrops))[0],
        Verdict::Replaced
    );
}

#[test]
fn bug_92_an_upload_that_is_unknown_during_a_change_is_found() {
    let found = upload_state::unknown_while_handing_over(Some(Planted::UnknownInChange));
    assert_eq!(found[0], Verdict::Unknown);
}

#[test]
fn bug_56_and_61_a_retry_under_another_id_is_found() {
    let settings = in_engine(Planted::CountsTwice);
    let found = retry_rule::explore(MergeRule::Siblings, false, &settings).unwrap_err();
    assert!(found.starts_with("bug 56"), "{found}");
    let found = retry_rule::explore(MergeRule::Counter, false, &settings).unwrap_err();
    assert!(found.starts_with("bug 61"), "{found}");
}

#[test]
fn bug_31_a_write_that_is_denied_though_it_is_there_is_found() {
    let settings = in_engine(Planted::DeniesApplied);
    let found = retry_rule::explore(MergeRule::Siblings, true, &settings).unwrap_err();
    assert!(found.starts_with("bug 31"), "{found}");
}

#[test]
fn bugs_09_10_and_52_of_tombstone_gc_are_found() {
    let find = |disturbance, planted| {
        tombstone_rule::explore(disturbance, in_engine(planted).engine).unwrap_err()
    };
    for bug in [Planted::Unconfirmed, Planted::LateWritesTaken] {
        let found = find(Disturbance::Crash, bug);
        assert!(found.starts_with("P8"), "{found}");
    }
    let found = find(Disturbance::Client, Planted::ReapsBlindly);
    assert!(found.starts_with("P1"), "{found}");
}

#[test]
fn bug_07_a_coordinator_that_ignores_contexts_piles_up_siblings() {
    let mut cluster = Cluster::with(3, in_engine(Planted::SiblingExplosion));
    let key = key("k");
    let owner = cluster.owners(&key)[0];
    let mut siblings = 0;
    for round in 0..5 {
        let read = cluster.get(owner, &key);
        siblings = read.values.len();
        let replaces = if round == 0 { Replaces::Latest } else { context(&read.context) };
        cluster.put(owner, &key, "v", replaces);
    }
    assert!(siblings > 2, "{siblings} siblings: the bug is not armed");
}

#[test]
fn bug_40_a_coordinator_that_counts_its_own_unsynced_copy_acknowledges_too_early() {
    let mut cluster = Cluster::with(3, in_engine(Planted::CountsUnsynced));
    let key = key("k");
    let (_, request, owners) = cluster.put_unsynced(&key, "v");
    cluster.sync(owners[1]);
    cluster.settle();
    assert!(
        matches!(cluster.reply(request), Some(Response::Put(_))),
        "with one durable copy of two"
    );
}

#[test]
fn bugs_108_and_110_are_found_in_the_smallest_move() {
    for (bug, property) in [(Planted::DoneSurvivesWipe, "P11:"), (Planted::RemovesUnasked, "P1:")] {
        let found = move_rule::explore(move_rule::Replaced::Alone, Some(bug)).unwrap_err();
        assert!(found.starts_with(property), "{found}");
    }
}
