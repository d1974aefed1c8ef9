//! The plan that scripted tests start from, and how they play it.

use kvorum_simulations::plan::{
    Action, DetectorPlan, DiskPlan, NetworkPlan, Operation, OperationKind, PLAN_FORMAT, Plan, Rule,
    Topology,
};
use kvorum_simulations::run::{RunOptions, RunReport, Source, run};

/// Three nodes that own every key, without faults, clock errors or background work.
pub(crate) fn quiet(keys: u16, clients: u16) -> Plan {
    Plan {
        versioning: false,
        old_versions: false,
        placements: false,
        loses_notices: false,
        unverified_reads: false,
        metadata_reads: false,
        format: PLAN_FORMAT,
        seed: 7,
        planted: None,
        note: None,
        expect: None,
        rule: Rule::Siblings,
        topology: Topology { nodes: 3, replicas: 3, partitions: 1, keys, clients },
        spares: 0,
        machines: Vec::new(),
        network: NetworkPlan {
            minimum_us: 100,
            mean_us: 100,
            loss_ppm: 0,
            duplicate_ppm: 0,
            reorder_ppm: 0,
        },
        disk: DiskPlan { commit_us: 20_000, load_us: 500, index_us: 2_000, compact_us: 2_000 },
        detector: DetectorPlan { minimum_us: 1_000, mean_us: 1_000 },
        gossip: None,
        clocks: Vec::new(),
        through_codec: true,
        buggify: 0,
        shrink: 0,
        read_all_every_ms: 0,
        watcher: None,
        missed_keys_bytes: 0,
        stream_after_records: 0,
        heal_at_us: 0,
        final_cut: None,
        index_loss: false,
        exchange_every_ms: 0,
        patience_us: 0,
        ask_clock_every_ms: 0,
        gc: None,
        explain_at_us: Vec::new(),
        sessions: None,
        over_budget: false,
        reach: Vec::new(),
        large: None,
        lifelike: None,
        catalog: None,
        events: Vec::new(),
    }
}

/// An operation with a quorum of two, a deadline of half a second and no retries.
pub(crate) fn operation(id: u32, client: u16, node: u16, kind: OperationKind) -> Action {
    let (quorum, strict, timeout_us, retries) = (2, false, 500_000, 0);
    Action::Operation(Operation { id, client, node, kind, quorum, strict, timeout_us, retries })
}

/// Plays a plan, with a planted bug if one is named. `trace` asks for the whole trace.
pub(crate) fn play(plan: &Plan, planted: Option<&str>, trace: bool) -> RunReport {
    let source = Source::Plan(Box::new(plan.clone()));
    run(&RunOptions { source, planted: planted.map(str::to_owned), trace }).unwrap()
}
