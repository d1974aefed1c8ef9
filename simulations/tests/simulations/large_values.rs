//! Scripted tests of large values: every piece and part boundary, the direct path and its fallback, and layout changes.

use kvorum_simulations::plan::{
    Action, ContextChoice, Fault, GcPlan, LargePlan, Move, OperationKind, Operator, Plan,
    PlanEvent, Step, Topology, UploadEnd,
};
use kvorum_simulations::run::RunReport;

use crate::plans::{operation, play, quiet};

const LARGE: LargePlan =
    LargePlan { piece_bytes: 40, part_pieces: 2, round_ms: 200, away_ms: 1_000, zones: 0 };

fn script(nodes: u16, kinds: impl IntoIterator<Item = OperationKind>) -> Plan {
    let events = kinds.into_iter().zip(1_u32..).map(|(kind, id)| PlanEvent {
        at_us: u64::from(id) * 400_000,
        action: operation(id, 0, id as u16 % nodes, kind),
    });
    let events: Vec<PlanEvent> = events.collect();
    Plan {
        topology: Topology { nodes, replicas: 3, partitions: 4, keys: 1, clients: 1 },
        heal_at_us: events.last().map_or(0, |event| event.at_us) + 1_000_000,
        large: Some(LARGE),
        gc: Some(GcPlan { every_ms: 50, rest_ms: 100 }),
        events,
        ..quiet(1, 1)
    }
}

fn upload(size: u32, direct: bool) -> OperationKind {
    let (key, replaces, end) = (0, ContextChoice::Latest, UploadEnd::Finished);
    OperationKind::Upload { key, replaces, size, end, resumes: false, doubled: false, direct }
}

fn times(report: &RunReport, state: &str) -> u64 {
    report.reached.iter().find(|visits| visits.state == state).map_or(0, |visits| visits.times)
}

#[test]
fn values_of_every_length_are_read_back_and_leave_nothing_when_they_are_replaced() {
    for (nodes, direct) in
        [2, 3, 6, 7].into_iter().flat_map(|nodes| [(nodes, false), (nodes, true)])
    {
        let part = LARGE.part_bytes();
        let sizes =
            (0..=3).flat_map(|parts| [parts * part, parts * part + 1, (parts + 1) * part - 1]);
        let kinds = sizes.flat_map(|size| {
            let read = |range| OperationKind::Read { key: 0, range, direct };
            [upload(size, direct), read(None), read(Some((300, 700)))]
        });
        let report = play(&script(nodes, kinds), None, false);
        assert_eq!(report.violation, None, "{nodes}: {}", report.last_events.join("\n"));
        assert!(times(&report, "range read") > 30, "{nodes}: {:?}", report.reached);
        for state in ["piece sent directly", "range read directly"] {
            assert_eq!(times(&report, state) > 0, direct, "{nodes}: {state}");
        }
        assert_eq!(times(&report, "fell back in mid part"), 0, "{nodes}");
    }
}

#[test]
fn a_part_goes_through_a_node_when_a_holder_is_full_or_silent() {
    let (node, for_us) = (4, 1_600_000);
    for fault in [Fault::FullDisk { node, for_us }, Fault::Pause { node, for_us }] {
        let mut plan = script(6, [upload(LARGE.part_bytes(), true)]);
        let read = OperationKind::Read { key: 0, range: None, direct: true };
        plan.events.insert(0, PlanEvent { at_us: 390_000, action: Action::Fault(fault.clone()) });
        plan.events.push(PlanEvent { at_us: 2_500_000, action: operation(2, 0, 0, read) });
        plan.heal_at_us = 3_000_000;
        // The part is placed before any node detects the fault.
        plan.detector.minimum_us = 200_000;
        let report = play(&plan, None, false);
        assert_eq!(report.violation, None, "{fault:?}: {}", report.last_events.join("\n"));
        assert_eq!(times(&report, "fell back in mid part"), 1, "{fault:?}");
        assert!(times(&report, "range read") >= 2, "{fault:?}");
    }
}

/// Uploads and downloads through node 0, while an operator submits one of `steps` about every three seconds.
fn changing(members: u16, spares: u16, steps: &[Step]) -> Plan {
    let kinds = (0..4 * steps.len() + 2).flat_map(|turn| {
        let direct = turn % 2 == 0;
        let read = OperationKind::Read { key: 0, range: None, direct };
        [if turn % 4 == 0 { upload(2 * LARGE.part_bytes(), direct) } else { read.clone() }, read]
    });
    let mut plan = script(1, kinds);
    (plan.topology.nodes, plan.spares) = (members + spares, spares);
    for (step, turn) in steps.iter().zip(0..) {
        let action = Action::Operator(Operator { node: 0, step: step.clone(), retries: 12 });
        plan.events.push(PlanEvent { at_us: 790_000 + turn * 3_200_000, action });
    }
    plan.events.sort_by_key(|event| event.at_us);
    plan
}

fn change(join: &[u16], leave: &[u16]) -> Step {
    Step::Move(Move { join: join.into(), leave: leave.into(), ..Move::default() })
}

#[test]
fn values_are_read_throughout_while_a_cluster_grows_shrinks_and_replaces_a_node() {
    let lose = Step::Lose { lost: 2, anew: false, back_us: None };
    for (members, spares, steps) in [
        (3, 3, [change(&[3, 4, 5], &[]), change(&[], &[1, 2, 3])]),
        (3, 1, [lose, change(&[3], &[])]),
        (3, 0, [change(&[], &[2]), change(&[], &[1])]),
        (1, 6, [change(&[1, 2], &[]), change(&[3, 4, 5, 6], &[])]),
    ] {
        let report = play(&changing(members, spares, &steps), None, false);
        assert_eq!(report.violation, None, "{steps:?}: {}", report.last_events.join("\n"));
        assert!(times(&report, "fragment mended") > 0, "{steps:?}");
        // 17 downloads of four pieces each.
        assert!(times(&report, "range read") >= 17 * 4, "{steps:?}: {:?}", report.reached);
    }
}

#[test]
fn a_node_takes_no_fragment_with_it_when_it_leaves() {
    let plan = changing(4, 0, &[change(&[], &[3])]);
    let report = play(&plan, None, false);
    assert_eq!(report.violation, None, "{}", report.last_events.join("\n"));
    assert!(times(&report, "node left") > 0 && times(&report, "fragment followed") > 0);
}
