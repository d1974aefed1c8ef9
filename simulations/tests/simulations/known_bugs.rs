//! Scripted reproductions of bugs that similar systems had.
//!
//! Every script must pass without planted bugs. With each planted bug that it lists, it must violate the listed property. A planted bug has
//! the same number as its test.

use kvorum_simulations::plan::{
    Action, ClockPlan, ContextChoice, DiskErrorKind, Fault, GcPlan, GossipPlan, IndexDamage,
    Operation, OperationKind, Plan, PlanEvent, Rule, Topology,
};
use kvorum_simulations::run::RunReport;
use kvorum_simulations::violation::Property;

use crate::plans::{operation, play, quiet};

/// In clusters of four, the node that owns nothing.
const FALLBACK: u16 = 3;

/// In clusters of seven, a node that is neither owner nor fallback.
const OUTSIDER: u16 = 3;

/// Gives a plan its events, in order, and heals the cluster a second after the last one.
fn script(mut plan: Plan, events: impl IntoIterator<Item = (u64, Action)>) -> Plan {
    plan.events = events
        .into_iter()
        .map(|(at_ms, action)| PlanEvent { at_us: at_ms * 1_000, action })
        .collect();
    plan.heal_at_us = plan.events.last().map_or(0, |event| event.at_us) + 1_000_000;
    plan
}

fn put(id: u32, client: u16, node: u16, replaces: ContextChoice) -> Action {
    operation(id, client, node, OperationKind::Put { key: 0, replaces, size: 64, ttl_ms: None })
}

fn get(id: u32, client: u16, node: u16) -> Action {
    operation(id, client, node, OperationKind::Get { key: 0 })
}

/// Plays a script, which must pass. With the feature `planted`, each of `bugs` must then violate its property.
fn check(plan: &Plan, bugs: &[(&str, Property)]) -> RunReport {
    let honest = play(plan, None, false);
    assert_eq!(honest.violation, None, "{}", honest.last_events.join("\n"));
    for (bug, property) in bugs.iter().filter(|_| cfg!(feature = "planted")) {
        let report = play(plan, Some(bug), false);
        let found = report.violation.map(|violation| violation.property);
        assert_eq!(found, Some(*property), "{bug}");
    }
    honest
}

fn reached(report: &RunReport, state: &str) -> bool {
    report.reached.iter().any(|visits| visits.state == state)
}

/// A node mints, sends the dot to its peers, dies before its own sync, and mints again.
fn dot_that_outlives_its_minter() -> Plan {
    let crash = Fault::CrashAfterMint {
        node: 0,
        mints: 1,
        delay_us: 2_000,
        down_us: 50_000,
        within_io: false,
    };
    script(
        quiet(1, 1),
        [
            (10, put(1, 0, 0, ContextChoice::Latest)),
            (500, Action::Fault(crash)),
            (510, put(2, 0, 0, ContextChoice::Nothing)),
            (900, put(3, 0, 0, ContextChoice::Nothing)),
            (1_500, get(4, 0, 1)),
        ],
    )
}

#[test]
fn bug_01_a_node_that_lost_its_record_does_not_reuse_its_actor() {
    let report = check(&dot_that_outlives_its_minter(), &[("1-actor-reused", Property::P5)]);
    assert!(reached(&report, "crash between mint and sync"));
    assert!(reached(&report, "fresh actor for old key"));
}

#[test]
fn bug_02_a_node_does_not_continue_an_actor_that_a_clock_names() {
    check(&dot_that_outlives_its_minter(), &[("2-actor-from-clock", Property::P5)]);
}

/// Cuts the link from `from` to `to` for `for_ms`, and the reverse link too if `both` is set.
fn cut(from: u16, to: u16, both: bool, for_ms: u64) -> Action {
    Action::Fault(Fault::Cut { from, to, both, for_us: for_ms * 1_000 })
}

fn strict_get(id: u32, client: u16, node: u16) -> Action {
    let Action::Operation(get) = get(id, client, node) else { unreachable!("a get is one") };
    Action::Operation(Operation { strict: true, ..get })
}

#[test]
fn bug_03_a_node_that_is_given_back_its_own_older_write_does_not_continue_from_there() {
    let slow = Fault::SlowDisk { node: 0, factor: 100, for_us: 400_000 };
    let events = [
        (5, Action::Fault(slow)),
        (10, put(1, 0, 0, ContextChoice::Latest)),
        // The second write reaches only node 2, and its minter loses both.
        (100, cut(0, 1, false, 900)),
        (110, put(2, 0, 0, ContextChoice::Latest)),
        (200, Action::Fault(Fault::restart(0, 50_000))),
        (
            210,
            Action::Fault(Fault::Isolate {
                node: 2,
                inbound: true,
                outbound: true,
                for_us: 2_000_000,
            }),
        ),
        // Read repair gives node 0 the record of node 1, which has only the first write.
        (1_200, strict_get(3, 0, 1)),
        (1_800, put(4, 0, 0, ContextChoice::Latest)),
        (3_000, get(5, 0, 1)),
    ];
    let report = check(&script(quiet(1, 1), events), &[("3-mark-from-merge", Property::P5)]);
    assert!(reached(&report, "dot outlived its minter") && reached(&report, "read repair"));
}

/// Enables tombstone GC with a grace period of `rest_ms`.
fn collecting(rest_ms: u64, plan: Plan) -> Plan {
    Plan { gc: Some(GcPlan { every_ms: 50, rest_ms }), ..plan }
}

fn delete(id: u32, node: u16) -> Action {
    operation(id, 0, node, OperationKind::Delete { key: 0, replaces: ContextChoice::Latest })
}

#[test]
fn bug_04_what_a_fallback_holds_does_not_undo_a_delete_that_was_collected() {
    // The fallback is cut off with its hint for the first owner until GC could remove the tombstone.
    let topology = Topology { nodes: 4, replicas: 3, partitions: 1, keys: 1, clients: 1 };
    let isolate =
        Fault::Isolate { node: FALLBACK, inbound: true, outbound: true, for_us: 2_500_000 };
    let kind = OperationKind::Delete { key: 0, replaces: ContextChoice::Latest };
    let Action::Operation(delete) = operation(2, 0, FALLBACK ^ 1, kind) else { unreachable!() };
    let events = [
        (10, away(1, 600)),
        (100, stubborn_put(1, 0, 64)),
        (500, Action::Fault(isolate)),
        (900, Action::Operation(Operation { retries: 5, ..delete })),
        (3_500, get(3, 0, 0)),
    ];
    let plan = collecting(100, Plan { topology, ..quiet(1, 1) });
    let report = check(&script(plan, events), &[("4-fallbacks-unasked", Property::P8)]);
    for state in ["hint held", "hint delivered", "reclaim broken off", "reclaimed amid faults"] {
        assert!(reached(&report, state), "{state}");
    }
}

/// The last owner misses a delete and still has the value when `fault` ends.
fn deleted_without_the_last(fault: Fault) -> Plan {
    let events = [
        (10, put(1, 0, 0, ContextChoice::Latest)),
        (300, Action::Fault(fault)),
        (400, delete(2, 0)),
        (2_800, get(3, 0, 0)),
    ];
    script(collecting(100, quiet(1, 1)), events)
}

#[test]
fn bug_05_a_tombstone_waits_for_an_owner_that_is_down() {
    let crash =
        Fault::Crash { node: 2, down_us: 2_000_000, within_io: false, index: IndexDamage::Whole };
    let plan = deleted_without_the_last(crash);
    let report = check(&plan, &[("5-silent-owner-passed-over", Property::P8)]);
    assert!(reached(&report, "reclaim broken off") && reached(&report, "reclaimed amid faults"));
}

#[test]
fn bug_09_an_owner_that_missed_a_delete_is_given_it_before_it_is_forgotten() {
    let isolate = Fault::Isolate { node: 2, inbound: true, outbound: true, for_us: 400_000 };
    let report = check(&deleted_without_the_last(isolate), &[("9-unconfirmed", Property::P8)]);
    assert!(reached(&report, "reclaimed amid faults"));
}

#[test]
fn bug_10_what_was_written_while_a_tombstone_rested_is_not_removed_with_it() {
    let events = [
        (10, put(1, 0, 0, ContextChoice::Latest)),
        (400, delete(2, 0)),
        (700, put(3, 0, 0, ContextChoice::Latest)),
        (1_500, get(4, 0, 1)),
    ];
    let plan = script(collecting(400, quiet(1, 1)), events);
    check(&plan, &[("10-reaps-blindly", Property::P8)]);
}

#[test]
fn bug_11_values_expire_by_skewed_clocks_and_anti_entropy_brings_none_back() {
    let skew = |offset_ms| ClockPlan { offset_ms, drift_ppm: 0 };
    let clocks = vec![skew(-600), skew(600), skew(0)];
    let puts = (0..8).map(|key| {
        let replaces = ContextChoice::Latest;
        let kind = OperationKind::Put { key, replaces, size: 64, ttl_ms: Some(900) };
        (10 + 50 * u64::from(key), operation(u32::from(key) + 1, 0, key % 3, kind))
    });
    let events = puts.chain([(4_000, get(9, 0, 0))]);
    let plan = Plan { clocks, exchange_every_ms: 100, ..collecting(100, quiet(8, 1)) };
    assert!(reached(&check(&script(plan, events), &[]), "reclaimed amid faults"));
}

#[test]
fn bug_51_an_older_value_does_not_return_when_the_one_that_replaced_it_has_expired() {
    let replaces = ContextChoice::Latest;
    let kind = OperationKind::Put { key: 0, replaces, size: 64, ttl_ms: Some(300) };
    let isolate = Fault::Isolate { node: 2, inbound: true, outbound: true, for_us: 700_000 };
    let events = [
        (10, put(1, 0, 0, replaces)),
        (300, Action::Fault(isolate)),
        (400, operation(2, 0, 0, kind)),
        (3_000, get(3, 0, 2)),
    ];
    let plan = script(collecting(100, quiet(1, 1)), events);
    assert!(reached(&check(&plan, &[]), "reclaimed amid faults"));
}

#[test]
fn bug_52_a_write_that_was_on_its_way_all_the_time_is_refused_after_the_round() {
    // For a short time, the coordinator's messages to the last owner are delayed by seconds. All later messages overtake them.
    let reorder_ppm = 1_000_000;
    let degrade = Fault::Degrade {
        from: 0,
        to: 2,
        loss_ppm: 0,
        duplicate_ppm: 0,
        reorder_ppm,
        for_us: 9_000_000,
    };
    let events = [
        (480, Action::Fault(degrade)),
        (495, Action::Fault(Fault::SlowNode { node: 2, factor: 20_000, for_us: 15_000 })),
        (500, put(1, 0, 0, ContextChoice::Latest)),
        (700, delete(2, 0)),
        (9_000, get(3, 0, 0)),
    ];
    let plan = script(collecting(100, quiet(1, 1)), events);
    let report = check(&plan, &[("52-late-writes-taken", Property::P8)]);
    assert!(reached(&report, "reclaimed amid faults"));
}

#[test]
fn bug_52_a_write_that_was_passed_on_long_ago_is_not_carried_out_after_the_round() {
    // A node outside the tombstone GC round forwards the write seconds late. By then the client has retried it elsewhere and deleted the
    // key.
    let topology = Topology { nodes: 7, replicas: 3, partitions: 1, keys: 1, clients: 1 };
    let kind =
        OperationKind::Put { key: 0, replaces: ContextChoice::Latest, size: 64, ttl_ms: None };
    let Action::Operation(put) = operation(1, 0, OUTSIDER, kind) else { unreachable!() };
    let events = [
        (490, Action::Fault(Fault::SlowNode { node: OUTSIDER, factor: 30_000, for_us: 20_000 })),
        (500, Action::Operation(Operation { retries: 2, timeout_us: 900_000, ..put })),
        (1_500, delete(2, OUTSIDER ^ 1)),
        (12_000, get(3, 0, OUTSIDER ^ 1)),
    ];
    let plan = Plan { topology, patience_us: 50_000, ..quiet(1, 1) };
    let plan = script(collecting(1_500, plan), events);
    let report = check(&plan, &[("52-old-stamps-taken", Property::P8)]);
    assert!(reached(&report, "reclaimed amid faults"));
}

#[test]
fn bug_07_two_clients_that_take_turns_leave_at_most_two_siblings() {
    let turns = (0..100).flat_map(|turn: u32| {
        let (client, at_ms) = ((turn % 2) as u16, u64::from(turn) * 200);
        [
            (at_ms + 10, get(2 * turn + 1, client, 0)),
            // The other client has written since: this context is one write behind.
            (at_ms + 250, put(2 * turn + 2, client, 0, ContextChoice::Held)),
        ]
    });
    let mut turns: Vec<(u64, Action)> = turns.collect();
    turns.sort_by_key(|(at_ms, _)| *at_ms);
    let report = check(&script(quiet(1, 2), turns), &[("7-sibling-explosion", Property::P3)]);
    assert!(reached(&report, "siblings"));
    assert!(!reached(&report, "three siblings"));
}

#[test]
fn bug_08_concurrent_writes_under_skewed_clocks_all_survive() {
    let skew = |offset_ms| ClockPlan { offset_ms, drift_ppm: 0 };
    let plan = Plan { clocks: vec![skew(-10_000), skew(10_000), skew(0)], ..quiet(1, 2) };
    let events = [
        (10, put(1, 0, 0, ContextChoice::Nothing)),
        (10, put(2, 1, 1, ContextChoice::Nothing)),
        (500, get(3, 0, 2)),
    ];
    assert!(reached(&check(&script(plan, events), &[]), "siblings"));
}

/// Six nodes: three own every key, the other three are fallbacks.
fn with_fallbacks(keys: u16) -> Plan {
    let topology = Topology { nodes: 6, replicas: 3, partitions: 1, keys, clients: 1 };
    Plan { topology, ..quiet(keys, 1) }
}

/// The first owners of key 0 are down for a while.
fn away(owners: u8, for_ms: u64) -> Action {
    Action::Fault(Fault::OwnersAway { key: 0, owners, down_us: for_ms * 1_000 })
}

/// A put that is retried at other nodes.
fn stubborn_put(id: u32, key: u16, size: u32) -> Action {
    let kind = OperationKind::Put { key, replaces: ContextChoice::Latest, size, ttl_ms: None };
    let Action::Operation(put) = operation(id, 0, 0, kind) else { unreachable!("just made") };
    Action::Operation(Operation { retries: 5, timeout_us: 900_000, ..put })
}

#[test]
fn bug_18_hints_are_delivered_though_the_owner_was_back_before_its_fallback() {
    let cut = Fault::PowerCut { down_us: 900_000, within_io: false, index: IndexDamage::Whole };
    let events = [
        (10, away(2, 600)),
        (100, stubborn_put(1, 0, 64)),
        // All other nodes go down, and return long after the owner.
        (400, Action::Fault(cut)),
        (1_500, get(2, 0, 1)),
    ];
    let plan = script(with_fallbacks(1), events);
    let report = check(&plan, &[("18-not-resumed", Property::P19)]);
    assert!(reached(&report, "hint found at start") && reached(&report, "hint delivered"));
}

#[test]
fn bug_21_what_cannot_be_read_is_kept_and_delivered_when_it_can_be() {
    let puts = (0..6).map(|number: u32| {
        let at_ms = 100 + u64::from(number) * 100;
        (at_ms, stubborn_put(number + 1, number as u16, 600))
    });
    // No file can be read when the owners are back, and the hints do not fit into memory.
    let unreadable = (0..6).map(|node| {
        let fault = Fault::Unreadable { node, for_us: 600_000 };
        (1_900, Action::Fault(fault))
    });
    let events: Vec<(u64, Action)> =
        std::iter::once((10, away(2, 2_000))).chain(puts).chain(unreadable).collect();
    let plan = script(Plan { buggify: 1, ..with_fallbacks(6) }, events);
    let report = check(&plan, &[("21-unreadable-given-up", Property::P9)]);
    assert!(reached(&report, "unreadable") && reached(&report, "hint readable"));
    assert!(reached(&report, "hint delivered"));
}

#[test]
fn bug_20_a_hint_is_forgotten_only_when_its_owner_has_it_durably() {
    let events = [(10, away(1, 300)), (100, stubborn_put(1, 0, 64)), (900, get(2, 0, 1))];
    let plan = script(with_fallbacks(1), events);
    let report = check(&plan, &[("20-hint-forgotten-early", Property::P9)]);
    assert!(reached(&report, "hint delivered"));
}

#[test]
fn bug_47_fallbacks_that_are_full_refuse_and_keep_the_only_copies() {
    let puts = (0..12).map(|number: u32| {
        let at_ms = 100 + u64::from(number) * 100;
        (at_ms, stubborn_put(number + 1, (number % 6) as u16, 2_000))
    });
    let events: Vec<(u64, Action)> = std::iter::once((10, away(3, 2_000))).chain(puts).collect();
    let plan = script(Plan { buggify: 2, ..with_fallbacks(6) }, events);
    let report = check(&plan, &[("47-bearing-dropped", Property::P9)]);
    assert!(reached(&report, "fallback minted") && reached(&report, "fallback counted"));
    assert!(reached(&report, "hint refused"));
}

#[test]
fn with_all_owners_away_what_fallbacks_took_is_read_and_reaches_the_owners() {
    let events = [
        (10, away(3, 900)),
        (100, stubborn_put(1, 0, 64)),
        (300, get(2, 0, 4)),
        (310, get(3, 0, 5)),
        (320, get(4, 0, 3)),
        (2_000, get(5, 0, 0)),
    ];
    let report = check(&script(with_fallbacks(1), events), &[]);
    for state in ["fallback minted", "fallback counted", "fallback read", "hint delivered"] {
        assert!(reached(&report, state), "{state}: {:?}", report.reached);
    }
}

/// One owner is cut off while key 0 is overwritten and key 1 is deleted. No client reads them afterwards.
fn missed_by_one_owner() -> Plan {
    let isolate = Fault::Isolate { node: 2, inbound: true, outbound: true, for_us: 900_000 };
    let delete = OperationKind::Delete { key: 1, replaces: ContextChoice::Latest };
    let two = |number: u32| (number % 2) as u16;
    let before =
        (0..4).map(|id| (10 + u64::from(id), put(id + 1, 0, two(id), ContextChoice::Latest)));
    let meanwhile =
        (0..4).map(|id| (600 + u64::from(id), put(id + 5, 0, two(id), ContextChoice::Latest)));
    let other =
        OperationKind::Put { key: 1, replaces: ContextChoice::Latest, size: 64, ttl_ms: None };
    let cut = [
        (20, operation(10, 0, 0, other)),
        (500, Action::Fault(isolate)),
        (700, operation(9, 0, 0, delete)),
    ];
    let mut events: Vec<(u64, Action)> = before.chain(meanwhile).chain(cut).collect();
    events.sort_by_key(|(at_ms, _)| *at_ms);
    script(quiet(2, 1), events)
}

#[test]
fn bug_12_equal_records_have_equal_digests_and_what_was_missed_is_repaired_once() {
    let report = check(&missed_by_one_owner(), &[("12-tree-not-canonical", Property::P12)]);
    assert!(reached(&report, "exchange repaired"));
}

#[test]
fn bug_13_trees_that_were_saved_before_a_crash_are_not_taken_for_what_came_after() {
    let crash =
        Fault::Crash { node: 0, down_us: 5_000, within_io: false, index: IndexDamage::Whole };
    let events = [
        (10, put(1, 0, 0, ContextChoice::Latest)),
        // There is a checkpoint between the two writes, and none between the second one and the crash.
        (2_000, put(2, 0, 0, ContextChoice::Latest)),
        (2_200, Action::Fault(crash)),
    ];
    let report = check(&script(quiet(1, 1), events), &[("13-tree-misses-crash", Property::P12)]);
    assert!(reached(&report, "tree counted"));
}

#[test]
fn bug_14_a_delete_leaves_the_tree_as_if_the_key_had_never_been() {
    let events = [(10, put(1, 0, 0, ContextChoice::Latest)), (500, delete(2, 0))];
    // Anti-entropy makes the tree include the put before the delete arrives.
    let plan = Plan { exchange_every_ms: 100, ..quiet(1, 1) };
    check(&script(plan, events), &[("14-tree-keeps-deleted", Property::P12)]);
}

/// Three nodes that run production gossip. After healing, node 0 is cut off until it considers all others down.
fn detected() -> Plan {
    Plan { gossip: Some(GossipPlan { node: 0, dies: false }), ..quiet(1, 1) }
}

#[test]
fn bug_29_a_node_that_was_cut_off_until_it_saw_nobody_returns_by_itself() {
    let plan = script(detected(), [(10, put(1, 0, 0, ContextChoice::Latest))]);
    let report = check(&plan, &[("29-never-rejoins", Property::P19)]);
    assert!(reached(&report, "falsely down") && reached(&report, "renewed"), "{report:?}");
}

#[test]
fn bug_30_a_node_whose_first_datagrams_were_lost_joins_all_the_same() {
    let isolate = Fault::Isolate { node: 0, inbound: true, outbound: true, for_us: 900_000 };
    let events = [(0, Action::Fault(isolate)), (1_000, get(1, 0, 1))];
    check(&script(detected(), events), &[("30-announces-once", Property::P19)]);
}

#[test]
fn a_node_that_was_paused_declares_nobody_down() {
    let events = (0..8).map(|number| {
        let pause = Fault::Pause { node: 0, for_us: 1_500_000 + number * 700_000 };
        (5_000 + number * 10_000, Action::Fault(pause))
    });
    let plan = Plan { gossip: Some(GossipPlan { node: 1, dies: true }), ..quiet(1, 1) };
    let report = check(&script(plan, events), &[]);
    assert!(reached(&report, "declared down"), "a pause is noticed: {report:?}");
    assert!(!reached(&report, "falsely down"), "{report:?}");
}

#[test]
fn bug_31_a_coordinator_that_dies_after_its_mint_leaves_no_definite_failure() {
    let crash = Fault::CrashAfterMint {
        node: 0,
        mints: 1,
        delay_us: 50,
        down_us: 50_000,
        within_io: false,
    };
    let events = [
        (10, Action::Fault(crash)),
        (20, put(1, 0, 0, ContextChoice::Latest)),
        (900, get(2, 0, 1)),
    ];
    let report = check(&script(quiet(1, 1), events), &[]);
    assert!(reached(&report, "crash between mint and sync"));
    assert!(!reached(&report, "definite failure"));
}

/// The record of key 0 is corrupted at a node, which then restarts, so that it must read the record from disk.
fn rots(node: u16, at_ms: u64) -> [(u64, Action); 2] {
    let (within_io, index) = (false, IndexDamage::Whole);
    [
        (at_ms, Action::Fault(Fault::Rot { node, key: 0, bit: 700 })),
        (at_ms + 10, Action::Fault(Fault::Crash { node, down_us: 5_000, within_io, index })),
    ]
}

#[test]
fn bug_38_one_corrupt_copy_of_three_is_repaired_and_never_read() {
    for node in 0..3 {
        let [rot, crash] = rots(node, 3_000);
        let reads = (0..3)
            .map(|reader| (3_100 + 100 * u64::from(reader), get(2 + u32::from(reader), 0, reader)));
        let writes = [(10, put(1, 0, 0, ContextChoice::Latest)), rot, crash];
        let report = check(&script(quiet(1, 1), writes.into_iter().chain(reads)), &[]);
        for state in ["rotted", "record damaged", "record healed"] {
            assert!(reached(&report, state), "node {node}: {state}");
        }
    }
}

#[test]
fn bug_38_the_newest_copy_rots_and_an_older_one_does_not_win() {
    // Node 2 misses the second write, and node 0's copy of it is corrupted. Only node 1 still has it, and is paused for some time.
    let [rot, crash] = rots(0, 3_500);
    let pause = Action::Fault(Fault::Pause { node: 1, for_us: 700_000 });
    // Many other writes follow, so that the record gets indexed. Recovery reads only unindexed records, so it misses the corruption.
    let others = (1..=40).map(|key| {
        let replaces = ContextChoice::Latest;
        let write = OperationKind::Put { key, replaces, size: 64, ttl_ms: None };
        (900 + 10 * u64::from(key), operation(10 + u32::from(key), 0, 0, write))
    });
    let first = [
        (10, put(1, 0, 0, ContextChoice::Latest)),
        (600, cut(0, 2, true, 2_500)),
        (600, cut(1, 2, true, 2_500)),
        (800, put(2, 0, 0, ContextChoice::Latest)),
    ];
    let then = [
        rot,
        crash,
        (3_520, pause),
        (3_600, strict_get(3, 0, 2)),
        (3_900, strict_get(4, 0, 0)),
        (4_600, strict_get(5, 0, 2)),
    ];
    let bugs = [("38-damage-is-absence", Property::P1)];
    let report = check(&script(quiet(41, 1), first.into_iter().chain(others).chain(then)), &bugs);
    assert!(reached(&report, "rotted") && reached(&report, "record healed"));
}

#[test]
fn bug_39_a_node_whose_sync_fails_stops() {
    let error = DiskErrorKind::Io;
    let events = (1..12).map(|after| {
        let fault = Fault::DiskError { node: 0, after, error, down_us: 20_000 };
        (u64::from(after) * 1_000, Action::Fault(fault))
    });
    let puts = (1..12).map(|id| (u64::from(id) * 1_000 + 10, put(id, 0, 0, ContextChoice::Latest)));
    let mut events: Vec<(u64, Action)> = events.chain(puts).collect();
    events.sort_by_key(|(at_ms, _)| *at_ms);
    assert!(reached(&check(&script(quiet(1, 1), events), &[]), "poisoned"));
}

#[test]
fn bug_40_what_was_acknowledged_survives_a_power_cut() {
    let cut = Fault::PowerCut { down_us: 50_000, within_io: false, index: IndexDamage::Whole };
    let write = (10, put(1, 0, 0, ContextChoice::Latest));
    let early = [write.clone(), (13, Action::Fault(cut.clone())), (500, get(2, 0, 1))];
    let report = check(&script(quiet(1, 1), early), &[("40-ack-before-sync", Property::P1)]);
    assert!(reached(&report, "all down"));
    // Here the coordinator's own disk is the last to sync the write.
    let slow = Fault::SlowDisk { node: 0, factor: 100, for_us: 400_000 };
    let late = [(5, Action::Fault(slow)), write, (150, Action::Fault(cut)), (500, get(2, 0, 1))];
    check(&script(quiet(1, 1), late), &[("40-engine-counts-unsynced", Property::P1)]);
}

#[test]
fn bug_41_a_store_opens_after_every_crash() {
    let damages = [
        IndexDamage::Refuses,
        IndexDamage::Empty,
        IndexDamage::Subset,
        IndexDamage::Stale,
        IndexDamage::Unflushed,
        IndexDamage::Whole,
    ];
    let rounds = damages.into_iter().zip(0..).flat_map(|(index, round): (_, u32)| {
        let at_ms = 10 + u64::from(round) * 700;
        let crash = |within_io| Fault::Crash { node: 0, down_us: 5_000, within_io, index };
        [
            (at_ms, put(round + 1, 0, 0, ContextChoice::Nothing)),
            (at_ms + 4, Action::Fault(crash(true))),
            (at_ms + 12, Action::Fault(crash(false))),
        ]
    });
    let report = check(&script(quiet(1, 1), rounds), &[]);
    assert!(reached(&report, "crash loop") && reached(&report, "index rebuilt"));
}

#[test]
fn bug_45_a_wiped_node_is_not_believed_before_every_other_owner_was_gone_through() {
    // Node 2 misses the write. Node 0 has it and loses its disk, and then reaches only node 2 for some time.
    let isolate = Fault::Isolate { node: 2, inbound: true, outbound: true, for_us: 780_000 };
    let events = [
        (10, Action::Fault(isolate)),
        (100, put(1, 0, 0, ContextChoice::Latest)),
        (700, Action::Fault(Fault::Wipe { node: 0, down_us: 200_000 })),
        (800, Action::Fault(Fault::Pause { node: 1, for_us: 2_000_000 })),
        (2_000, get(2, 0, 2)),
    ];
    let report = check(&script(quiet(1, 1), events), &[("45-refilled-by-one", Property::P1)]);
    assert!(reached(&report, "wiped") && reached(&report, "refilled"));
}

#[test]
fn bug_46_an_actor_is_not_continued_after_a_crash() {
    let report = check(&dot_that_outlives_its_minter(), &[("46-actor-continued", Property::P5)]);
    assert!(reached(&report, "dot outlived its minter"));
}

#[test]
fn bug_49_compaction_drops_nothing_that_a_damaged_index_does_not_name() {
    let final_cut = Some(IndexDamage::Empty);
    let plan = Plan { buggify: 3, final_cut, index_loss: true, ..quiet(1, 1) };
    let events = [(10, put(1, 0, 0, ContextChoice::Latest))];
    check(&script(plan, events), &[("49-compaction-trusts-index", Property::P1)]);
}

#[test]
fn bug_50_a_removed_record_stays_away_when_the_index_is_rebuilt() {
    let events =
        [(10, put(1, 0, 0, ContextChoice::Latest)), (500, delete(2, 0)), (1_000, get(3, 0, 1))];
    let plan = Plan { final_cut: Some(IndexDamage::Empty), ..quiet(1, 1) };
    let report = check(&script(plan, events), &[("50-rebuild-resurrects", Property::P8)]);
    assert!(reached(&report, "removed"));
}

#[test]
fn bug_08_where_the_last_write_wins_a_wrong_clock_is_refused() {
    let skew = |offset_ms| ClockPlan { offset_ms, drift_ppm: 0 };
    let clocks = vec![skew(-10_000), skew(200), skew(0)];
    let plan = Plan { clocks, rule: Rule::LossyLww, ..quiet(1, 2) };
    let events = [
        (10, put(1, 0, 0, ContextChoice::Latest)),
        (10, put(2, 1, 1, ContextChoice::Latest)),
        (10, put(3, 0, 2, ContextChoice::Latest)),
        (500, get(4, 0, 2)),
    ];
    assert!(reached(&check(&script(plan, events), &[]), "clock refused"));
}

#[test]
fn bug_56_a_late_retry_elsewhere_does_not_revive_what_was_overwritten() {
    let put = put(2, 0, 0, ContextChoice::Held);
    let Action::Operation(put) = put else { unreachable!("a put is one") };
    let retried = Action::Operation(Operation { retries: 3, ..put });
    let events = [
        (10, self::put(1, 0, 0, ContextChoice::Latest)),
        (200, get(3, 0, 0)),
        // The write reaches all owners, but their acknowledgements are lost. Another client replaces it before it is retried elsewhere.
        (500, cut(1, 0, false, 3_000)),
        (500, cut(2, 0, false, 3_000)),
        (500, retried),
        (503, get(4, 1, 1)),
        (506, self::put(5, 1, 1, ContextChoice::Held)),
        (2_600, strict_get(6, 1, 2)),
        (4_000, strict_get(7, 1, 0)),
    ];
    let report = check(&script(quiet(1, 2), events), &[]);
    assert!(reached(&report, "retry recognised") && !reached(&report, "siblings"));
}

#[test]
fn bug_61_an_increment_retried_on_another_branch_counts_once() {
    let isolated = Fault::Isolate { node: 0, inbound: true, outbound: true, for_us: 2_000_000 };
    let kind =
        || OperationKind::Put { key: 0, replaces: ContextChoice::Latest, size: 4, ttl_ms: None };
    let retried = |id| match operation(id, 0, 0, kind()) {
        Action::Operation(operation) => Action::Operation(Operation { retries: 2, ..operation }),
        fault => fault,
    };
    let events = [
        (1, operation(1, 1, 1, kind())),
        // The cut is not detected yet, so the first attempt is applied only at node 0, and the retry goes to another node.
        (500, Action::Fault(isolated)),
        (500, retried(2)),
        (1_500, operation(3, 1, 2, kind())),
        (4_000, strict_get(4, 1, 0)),
        (5_000, strict_get(5, 1, 1)),
    ];
    let plan = Plan { rule: Rule::Counter, ..quiet(1, 2) };
    let report = check(&script(plan, events), &[("61-counts-twice", Property::P23)]);
    assert!(reached(&report, "twin mint") && reached(&report, "branches met"));
}

#[test]
fn bug_59_an_actor_whose_clock_entry_was_dropped_is_not_continued() {
    let crash =
        Fault::Crash { node: 1, down_us: 5_000, within_io: false, index: IndexDamage::Whole };
    // Nodes 0 and 1 write under their own actors. Write 3 replaces node 0's write, so tombstone GC prunes node 0's clock entry before node
    // 0 writes again.
    let events = [
        (10, put(1, 0, 1, ContextChoice::Latest)),
        (200, Action::Fault(crash)),
        (300, put(2, 0, 0, ContextChoice::Latest)),
        (400, put(3, 0, 1, ContextChoice::Latest)),
        (2_000, put(4, 0, 0, ContextChoice::Latest)),
        (2_500, get(5, 0, 2)),
    ];
    let plan = script(collecting(100, quiet(1, 1)), events);
    let report = check(&plan, &[("59-spent-mark-kept", Property::P5)]);
    assert!(reached(&report, "clock pruned"));
}
