//! Large values as scripts: stored, read and replaced at every boundary of their pieces and parts, through a node and on the direct path.

mod plans;

use kvorum_simulations::plan::{
    Action, ContextChoice, Fault, LargePlan, OperationKind, Plan, PlanEvent, ReclaimPlan, Topology,
    UploadEnd,
};
use kvorum_simulations::run::RunReport;
use plans::{operation, play, quiet};

const LARGE: LargePlan =
    LargePlan { piece_bytes: 40, part_pieces: 2, round_ms: 200, away_ms: 1_000 };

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
        reclaim: Some(ReclaimPlan { every_ms: 50, rest_ms: 100 }),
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
        // The part is placed before anybody has noticed.
        plan.detector.minimum_us = 200_000;
        let report = play(&plan, None, false);
        assert_eq!(report.violation, None, "{fault:?}: {}", report.last_events.join("\n"));
        assert_eq!(times(&report, "fell back in mid part"), 1, "{fault:?}");
        assert!(times(&report, "range read") >= 2, "{fault:?}");
    }
}
