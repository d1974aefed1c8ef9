//! Scripted reproductions of bugs that similar systems had during membership changes.
//!
//! Every script must pass without planted bugs. With each planted bug that it lists, it must violate the listed property. There is one
//! partition, so in a layout of three members or fewer, every member is an owner.

use kvorum_simulations::plan::{
    Action, ContextChoice, DiskPlan, Fault, GcPlan, IndexDamage, Moment, Move, Operation,
    OperationKind, Operator, Plan, PlanEvent, Rule, Step, Topology, Trigger,
};
use kvorum_simulations::run::RunReport;
use kvorum_simulations::violation::Property;

use crate::plans::{operation, play, quiet};

/// In a layout of the first four nodes, the one that owns nothing.
const FALLBACK: u16 = 3;

/// A plan with fast disks and these events, timed in milliseconds. Faults end three seconds after the last event.
fn script(members: u16, spares: u16, events: impl IntoIterator<Item = (u64, Action)>) -> Plan {
    let event = |(at_ms, action): (u64, Action)| PlanEvent { at_us: at_ms * 1_000, action };
    let mut events: Vec<PlanEvent> = events.into_iter().map(event).collect();
    events.sort_by_key(|event| event.at_us);
    let mut id = 0;
    for event in &mut events {
        if let Action::Operation(operation) = event.action.bare_mut() {
            id += 1;
            operation.id = id;
        }
    }
    Plan {
        topology: Topology { nodes: members + spares, ..quiet(1, 1).topology },
        spares,
        disk: DiskPlan { commit_us: 2_000, load_us: 500, index_us: 2_000, compact_us: 2_000 },
        heal_at_us: events.last().map_or(0, |event| event.at_us) + 3_000_000,
        events,
        ..quiet(1, 1)
    }
}

fn collecting(plan: Plan) -> Plan {
    Plan { gc: Some(GcPlan { every_ms: 50, rest_ms: 100 }), ..plan }
}

/// Plays a script, which must pass and reach `states`. With the feature `planted`, each of `bugs` must then violate its property.
fn check(plan: &Plan, states: &[&str], bugs: &[(&str, Property)]) -> RunReport {
    let honest = play(plan, None, false);
    assert_eq!(honest.violation, None, "{}", honest.last_events.join("\n"));
    for state in states {
        assert!(times(&honest, state) > 0, "{state} was not reached");
    }
    for (bug, property) in bugs.iter().filter(|_| cfg!(feature = "planted")) {
        let violation = play(plan, Some(bug), false).violation;
        assert_eq!(
            violation.as_ref().map(|it| it.property),
            Some(*property),
            "{bug} {violation:?}"
        );
    }
    honest
}

fn times(report: &RunReport, state: &str) -> u64 {
    report.reached.iter().find(|visits| visits.state == state).map_or(0, |visits| visits.times)
}

fn write(node: u16, replaces: ContextChoice) -> Action {
    operation(0, 0, node, OperationKind::Put { key: 0, replaces, size: 64, ttl_ms: None })
}

/// A put that replaces nothing, so that it cannot mask the loss of another write.
fn put(node: u16) -> Action {
    write(node, ContextChoice::Nothing)
}

fn delete(node: u16) -> Action {
    operation(0, 0, node, OperationKind::Delete { key: 0, replaces: ContextChoice::Latest })
}

fn with(mut action: Action, change: impl FnOnce(&mut Operation)) -> Action {
    if let Action::Operation(operation) = &mut action {
        change(operation);
    }
    action
}

fn strict(action: Action) -> Action {
    with(action, |operation| operation.strict = true)
}

fn strict_get(node: u16) -> Action {
    strict(operation(0, 0, node, OperationKind::Get { key: 0 }))
}

fn order(node: u16, step: Step) -> Action {
    Action::Operator(Operator { node, step, retries: 12 })
}

fn change(node: u16, join: &[u16], leave: &[u16]) -> Action {
    order(node, Step::Move(Move { join: join.into(), leave: leave.into(), ..Move::default() }))
}

fn lose(node: u16, lost: u16) -> Action {
    order(node, Step::Lose { lost, anew: false, back_us: None })
}

fn isolate(node: u16, for_ms: u64) -> Action {
    Action::Fault(Fault::Isolate { node, inbound: true, outbound: true, for_us: for_ms * 1_000 })
}

fn restart(node: u16, down_ms: u64) -> Action {
    Action::Fault(Fault::restart(node, down_ms * 1_000))
}

fn wipe(node: u16) -> Action {
    Action::Fault(Fault::Wipe { node, down_us: 1_000 })
}

/// An action that fires `delay_ms` after a node reaches `moment`.
fn when(moment: Moment, node: u16, delay_ms: u64, action: Action) -> Action {
    let (at, delay_us, action) = (Some(node), delay_ms * 1_000, Box::new(action));
    Action::Ambush(Trigger { moment, at, delay_us, aimed: false, action })
}

/// A strict put and a strict get every 30 ms for a second, at one node after the other.
fn traffic(from_ms: u64, nodes: u16) -> impl Iterator<Item = (u64, Action)> {
    (0..33).flat_map(move |turn: u16| {
        let at_ms = from_ms + 30 * u64::from(turn);
        let put = strict(write(turn % nodes, ContextChoice::Latest));
        [(at_ms, put), (at_ms + 15, strict_get((turn + 1) % nodes))]
    })
}

#[test]
fn bug_23_a_write_during_a_move_survives_its_end_and_its_cancel() {
    for is_cancelled in [false, true] {
        // The move waits for node 4.
        let mut events = vec![(10, isolate(4, 1_000)), (20, change(0, &[3, 4], &[0, 1]))];
        let alone = with(put(0), |operation| operation.quorum = 1);
        events.extend([(300, put(0)), (350, alone), (400, strict_get(1)), (2_500, strict_get(2))]);
        events.extend(is_cancelled.then(|| (500, order(1, Step::Cancel))));
        let end = if is_cancelled { "change cancelled" } else { "node left" };
        check(&script(3, 2, events), &["acknowledged in both rows", end], &[]);
    }
}

#[test]
fn bug_23_a_write_that_is_minted_after_the_move_has_begun_needs_the_new_owners() {
    // The store of node 0 is still looking the key up when the node adopts the epoch.
    let events = [(10, when(Moment::Accepted, 0, 0, put(0))), (20, change(0, &[3, 4], &[1, 2]))];
    let plan = script(3, 2, events);
    let plan = Plan { disk: DiskPlan { load_us: 100_000, ..plan.disk }, ..plan };
    check(&plan, &["begun again"], &[("102-late-mint", Property::P11)]);
}

#[test]
fn bug_24_all_owners_may_change_at_once() {
    for leave in [&[][..], &[0, 1, 2]] {
        let events = [(10, put(0)), (100, change(0, &[3, 4, 5], leave))];
        let plan = script(3, 3, events.into_iter().chain(traffic(90, 6)));
        check(&plan, &["change ended", "strict read owed"], &[]);
    }
}

#[test]
fn bug_25_an_owner_that_is_left_alone_has_copied_what_it_had_missed() {
    let events = [
        (10, isolate(0, 200)),
        (50, strict(put(1))),
        (300, change(0, &[], &[1, 2])),
        // Node 0 serves the read before any former owner can hand the write over.
        (300, when(Moment::Switched, 0, 0, isolate(0, 500))),
        (300, when(Moment::Switched, 0, 100, strict_get(0))),
    ];
    let states = ["fewer members than copies", "strict read owed"];
    check(&script(3, 0, events), &states, &[("111-gainers-only", Property::P11)]);
}

#[test]
fn bug_26_a_node_that_has_missed_an_epoch_is_not_served() {
    // Node 2 receives no message until after it has sent its request.
    let clog = |from| Action::Fault(Fault::Clog { from, to: 2, for_us: 300_000 });
    let events = [0, 1, 3].map(|from| (10, when(Moment::Promised, 0, 0, clog(from))));
    let later = [(110, when(Moment::Copying, 1, 10, strict_get(2))), (110, change(0, &[3], &[0]))];
    let plan = script(3, 1, events.into_iter().chain(later));
    check(
        &plan,
        &["earlier epoch refused", "begun again"],
        &[("100-read-old-epoch", Property::P11)],
    );
}

#[test]
fn bug_27_a_move_outlasts_a_partition_and_a_power_cut() {
    let halves = Action::Fault(Fault::Bipartition { side: vec![0, 3], for_us: 400_000 });
    let cut = Fault::PowerCut { down_us: 50_000, within_io: true, index: IndexDamage::Stale };
    let events = [
        (10, when(Moment::Copying, 1, 0, halves)),
        (10, when(Moment::Copying, 1, 0, restart(1, 100))),
        (10, when(Moment::Switched, 0, 0, Action::Fault(cut))),
        (100, change(0, &[3, 4], &[0])),
    ];
    let plan = script(3, 2, events.into_iter().chain(traffic(50, 5)));
    check(&plan, &["all down", "node left"], &[("103-act-before-saving", Property::P10)]);
}

#[test]
fn bug_28_a_restart_after_a_move_moves_nothing() {
    let events = [(10, put(0)), (100, change(0, &[3], &[1]))];
    let restarts = [0, 2, 3].map(|node| (2_000 + 200 * u64::from(node), restart(node, 50)));
    let plan = script(3, 1, events.into_iter().chain(restarts).chain([(3_000, strict_get(3))]));
    let report = check(&plan, &["node left", "strict read owed"], &[]);
    let counts = ["copying began", "stray handed over", "store named anew", "refilled"];
    assert_eq!(counts.map(|state| times(&report, state)), [1, 1, 0, 0]);
}

#[test]
fn bug_28_a_restart_during_a_move_resumes_where_it_was() {
    // Only nodes 1 and 2 have the write, and node 2 is down for a long time.
    let events = [
        (10, isolate(0, 100)),
        (20, strict(put(1))),
        (200, restart(2, 12_000)),
        (300, change(0, &[3, 4], &[1, 2])),
        (11_000, restart(3, 50)),
        (14_000, strict_get(3)),
    ];
    check(&script(3, 2, events), &["copying resumed", "node left", "strict read owed"], &[]);
}

#[test]
fn bug_33_a_coordinator_that_wakes_in_an_old_epoch_begins_again() {
    let pause = Action::Fault(Fault::Pause { node: 2, for_us: 60_000_000 });
    let patient = with(put(2), |operation| operation.timeout_us = 70_000_000);
    let events = [
        (10, pause),
        (20, patient),
        (100, change(0, &[3, 4], &[1, 2])),
        (1_000, put(0)),
        (62_000, strict_get(3)),
    ];
    let states = ["woke late", "earlier epoch refused", "begun again", "node left"];
    check(&script(3, 2, events), &states, &[]);
}

#[test]
fn bug_42_clocks_are_pruned_under_puts_while_a_key_moves_twice() {
    let moves = [(200, change(0, &[3, 4], &[0, 1])), (1_500, change(2, &[5, 6], &[2, 3]))];
    let events = traffic(10, 5).chain(traffic(1_300, 7)).chain(traffic(2_600, 7)).chain(moves);
    let report = check(&collecting(script(3, 4, events)), &["clock pruned"], &[]);
    assert_eq!(times(&report, "switched"), 2);
}

#[test]
fn bug_45_a_node_that_has_lost_its_disk_comes_back_as_itself_or_as_another() {
    let before = [(10, put(0)), (100, change(0, &[3], &[0])), (1_500, isolate(1, 200))];
    let before = || before.clone().into_iter().chain([(1_550, strict(put(2)))]);
    // The last read reaches only the wiped node and the node that missed the write.
    let after = || [(4_000, isolate(2, 500)), (4_100, strict_get(1))];
    let same = script(3, 2, before().chain([(2_000, wipe(3))]).chain(after()));
    let states = ["wiped after change", "store named anew", "strict read owed"];
    check(&same, &states, &[("108-done-survives-wipe", Property::P11)]);
    let replaced = [(2_000, lose(1, 3)), (2_300, change(1, &[4], &[]))];
    let other = script(3, 2, before().chain(replaced).chain(after()));
    check(&other, &["named lost", "strict read owed"], &[]);
}

#[test]
fn bug_48_new_owners_copy_from_every_old_one() {
    let events = [
        (10, isolate(0, 200)),
        (50, strict(put(1))),
        (300, change(0, &[3, 4], &[0, 1])),
        // Nodes 1 and 2, which had the write, are cut off before any handover, so only the new owners can answer.
        (300, when(Moment::Switched, 3, 0, isolate(1, 500))),
        (300, when(Moment::Switched, 3, 0, isolate(2, 500))),
        (300, when(Moment::Switched, 3, 100, strict_get(3))),
    ];
    check(&script(3, 2, events), &["strict read owed", "node left"], &[]);
}

#[test]
fn bug_48_a_former_owner_hands_over_what_a_new_one_never_got() {
    // Node 4 misses the write after it has finished streaming.
    let cut = Action::Fault(Fault::Cut { from: 0, to: 4, both: false, for_us: 100_000 });
    let events = [
        (100, change(0, &[3, 4, 5], &[0, 1, 2])),
        (100, when(Moment::Copied, 4, 0, cut)),
        (100, when(Moment::Copied, 4, 20, strict(put(0)))),
    ];
    check(&script(3, 3, events), &["stray handed over"], &[("110-remove-unasked", Property::P10)]);
}

#[test]
fn bug_53_two_operators_do_not_split_the_votes_of_five_members_with_one_dead() {
    let events = [
        (10, restart(4, 2_000)),
        (100, change(0, &[5], &[])),
        (100, change(3, &[], &[1])),
        (2_000, put(0)),
    ];
    check(&script(5, 1, events), &["vote contested", "change refused", "change ended"], &[]);
}

#[test]
fn bug_53_two_members_get_over_the_loss_of_one() {
    let wiped = [(10, put(0)), (100, wipe(1)), (500, change(0, &[2], &[])), (2_000, strict_get(2))];
    check(&script(2, 1, wiped), &["wiped", "change ended", "strict read owed"], &[]);
    let anew = order(0, Step::Lose { lost: 1, anew: true, back_us: Some(1_000_000) });
    let dead = [(10, put(0)), (100, anew), (500, change(0, &[2], &[])), (2_000, strict_get(2))];
    check(&script(2, 1, dead), &["new lineage", "lost node returned", "strict read owed"], &[]);
}

#[test]
fn bug_53_a_voter_that_has_forgotten_its_vote_does_not_give_another() {
    // Nodes 0 and 1 choose an epoch that node 2 misses. Node 1 is then wiped, and node 2 asks for its vote.
    let events = [
        (10, isolate(2, 400)),
        (10, isolate(3, 400)),
        (100, change(0, &[3], &[])),
        (300, isolate(0, 2_000)),
        (310, wipe(1)),
        (600, change(2, &[], &[0])),
    ];
    check(&script(3, 1, events), &["wiped while copying"], &[("107-wiped-votes", Property::P10)]);
}

#[test]
fn bug_54_a_fallback_counts_for_one_owner_of_a_move() {
    // Of the old owners 0, 1, 2 and the new owners 0, 4, 5, only node 0 is up. Node 3 is the fallback.
    let away = [1, 2, 4, 5].map(|node| (0, when(Moment::Copying, 0, 0, restart(node, 1_000))));
    let events = [(10, change(0, &[4, 5], &[1, 2, 3])), (0, when(Moment::Copying, 0, 100, put(0)))];
    let plan = script(4, 2, away.into_iter().chain(events));
    check(&plan, &["hint held", "node left"], &[("104-fallback-counts-twice", Property::P1)]);
}

/// The fallback holds a hint for node 1 and is paused. Both nodes leave, and the key is deleted.
fn hint_on_a_node_that_leaves(for_ms: u64) -> Plan {
    let events = [
        (10, restart(1, 400)),
        (50, put(0)),
        (300, Action::Fault(Fault::Pause { node: FALLBACK, for_us: for_ms * 1_000 })),
        (500, change(0, &[4], &[1, FALLBACK])),
        (1_000, delete(0)),
        (for_ms + 2_000, strict_get(0)),
    ];
    collecting(script(4, 1, events))
}

#[test]
fn bug_57_a_hint_on_a_node_that_leaves_does_not_undo_a_delete() {
    check(&hint_on_a_node_that_leaves(3_000), &["node left", "reclaimed after change"], &[]);
}

#[test]
fn bug_57_a_hint_for_a_node_that_leaves_goes_to_the_owners() {
    // The fallback cannot reach the targets of its hints until one of them has stopped being an owner.
    let cut = |to| Action::Fault(Fault::Cut { from: FALLBACK, to, both: true, for_us: 3_000_000 });
    let missed = Fault::Cut { from: 0, to: 4, both: false, for_us: 100_000 };
    let events = [
        (0, cut(1)),
        (0, cut(4)),
        (0, when(Moment::Copied, 4, 0, isolate(1, 100))),
        (0, when(Moment::Copied, 4, 0, Action::Fault(missed))),
        (0, when(Moment::Copied, 4, 20, put(0))),
        (100, change(0, &[4], &[1, FALLBACK])),
    ];
    let plan = script(4, 1, events);
    check(&plan, &["hint readdressed"], &[("105-drop-foreign-hints", Property::P9)]);
}

#[test]
fn bug_58_tombstones_move_like_values() {
    // Node 2 misses both the put and the delete. The fallback cannot deliver its hint of the put until the owners have changed.
    let cut = Fault::Cut { from: FALLBACK, to: 2, both: true, for_us: 3_000_000 };
    let events = [
        (10, restart(2, 400)),
        (10, Action::Fault(cut)),
        (50, put(0)),
        (200, isolate(FALLBACK, 200)),
        (250, strict(delete(0))),
        (500, change(0, &[4, 5], &[0, 1, FALLBACK])),
        (5_000, strict_get(4)),
    ];
    check(&collecting(script(4, 2, events)), &["hint held", "reclaimed after change"], &[]);
}

#[test]
fn bug_62_a_move_continues_without_a_new_owner_that_has_died() {
    let events = [(10, put(0)), (20, isolate(4, 500)), (100, change(0, &[3, 4], &[0, 1]))];
    let plan = script(3, 2, events.into_iter().chain([(400, lose(2, 4)), (2_500, strict_get(3))]));
    let report = check(&plan, &["lost while copying", "change ended", "strict read owed"], &[]);
    assert_eq!(times(&report, "change cancelled"), 0);
}

#[test]
fn bug_62_a_move_waits_to_be_cancelled_when_most_new_owners_have_died() {
    let away = [(20, isolate(3, 2_000)), (20, isolate(4, 2_000))];
    let events =
        [(10, put(0)), (100, change(0, &[3, 4], &[0, 1])), (400, lose(2, 3)), (900, lose(2, 4))];
    let plan = script(3, 2, away.into_iter().chain(events));
    let report = check(&plan, &["change cancelled"], &[("114-advance-onto-lost", Property::P10)]);
    assert_eq!(times(&report, "switched"), 0);
}

#[test]
fn a_wiped_owner_is_rebuilt_from_former_owners_before_their_handover() {
    // The key moves from node 0 to node 1, which is wiped after it has reported its streaming as done. Node 0 is slow to hand over.
    let slow = Action::Fault(Fault::SlowDisk { node: 0, factor: 5_000, for_us: 1_000_000 });
    let events = [
        (10, put(0)),
        (100, change(0, &[1], &[0])),
        (100, when(Moment::Copied, 1, 0, when(Moment::Promised, 0, 0, wipe(1)))),
        (100, when(Moment::Switched, 0, 0, slow)),
        (100, when(Moment::Switched, 1, 0, isolate(0, 1_000))),
        (100, when(Moment::Switched, 1, 200, strict_get(1))),
    ];
    let bugs = [("112-refill-own-row", Property::P11), ("108-done-survives-wipe", Property::P11)];
    check(&script(1, 1, events), &["wiped while copying", "node left"], &bugs);
}

#[test]
fn changes_and_tombstone_gc_wait_for_a_former_owner_that_is_down() {
    // If they did not wait, node 0's copy would outlive the next change and the tombstone, and resurrect the value.
    let events = [
        (10, put(0)),
        (100, change(0, &[1], &[0])),
        (100, when(Moment::Switched, 0, 0, restart(0, 5_000))),
        (1_000, change(1, &[2], &[1])),
        (3_000, delete(2)),
        (7_000, strict_get(2)),
    ];
    let plan = collecting(script(1, 2, events));
    check(
        &plan,
        &["change refused", "node left"],
        &[("113-change-early", Property::P8), ("106-reclaim-across", Property::P8)],
    );
}

#[test]
fn a_conditional_write_survives_a_voter_that_is_wiped_and_rebuilt_during_its_round() {
    let latest = |node| with(write(node, ContextChoice::Latest), |it| it.timeout_us = 9_000_000);
    let (first, wiped, late) = (0, 1, 2);
    let events = [
        (10, latest(first)),
        (500, Action::Fault(Fault::Clog { from: first, to: late, for_us: 2_000_000 })),
        (500, Action::Fault(Fault::SlowSync { node: first, by_us: 3_000_000, for_us: 10_000 })),
        (501, latest(first)),
        (550, wipe(wiped)),
        (2_600, isolate(late, 3_000)),
        (2_600, restart(first, 10)),
        (4_000, strict_get(wiped)),
    ];
    let plan = Plan { rule: Rule::Consensus, ..script(3, 0, events) };
    check(&plan, &[], &[("193-own-vote-skipped", Property::P27)]);
}
