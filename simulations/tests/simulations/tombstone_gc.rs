//! How long tombstone GC takes in a healthy cluster with production settings, in virtual time.

use kvorum_node::engine::EngineOptions;
use kvorum_node::limits::GC_EVERY_MS;
use kvorum_simulations::plan::{
    ContextChoice, DiskPlan, GcPlan, OperationKind, Plan, PlanEvent, Topology,
};

use crate::plans::{self, play, quiet};

const KEYS: u16 = 32;
const MINUTE_US: u64 = 60_000_000;

/// The median that the documentation promises.
const MEDIAN_MS: u64 = 5 * 60_000;

/// Five nodes without faults. Clients write all keys and then delete them, spread over two minutes.
fn healthy() -> Plan {
    let operation = |number: u16, kind| PlanEvent {
        at_us: u64::from(number) * MINUTE_US / u64::from(KEYS),
        action: plans::operation(u32::from(number) + 1, 0, number % 5, kind),
    };
    let replaces = ContextChoice::Latest;
    let puts = (0..KEYS)
        .map(|key| operation(key, OperationKind::Put { key, replaces, size: 64, ttl_ms: None }));
    let deletes =
        (0..KEYS).map(|key| operation(KEYS + key, OperationKind::Delete { key, replaces }));
    Plan {
        topology: Topology { nodes: 5, replicas: 3, partitions: 16, keys: KEYS, clients: 1 },
        disk: DiskPlan { commit_us: 1_000, load_us: 500, index_us: 2_000, compact_us: 2_000 },
        heal_at_us: 12 * MINUTE_US,
        exchange_every_ms: 10_000,
        gc: Some(GcPlan { every_ms: GC_EVERY_MS, rest_ms: EngineOptions::default().gc_rest_ms }),
        events: puts.chain(deletes).collect(),
        ..quiet(KEYS, 1)
    }
}

#[test]
fn a_delete_leaves_no_trace_after_some_minutes() {
    let report = play(&healthy(), None, false);
    assert_eq!(report.violation, None, "{}", report.last_events.join("\n"));
    let mut collected_ms = report.collected_ms;
    collected_ms.sort_unstable();
    assert_eq!(
        collected_ms.len(),
        3 * usize::from(KEYS),
        "every owner removes each tombstone once"
    );
    let median_ms = collected_ms[collected_ms.len() / 2];
    println!(
        "{} tombstones reclaimed, median {median_ms} ms, longest {} ms, none came back",
        collected_ms.len(),
        collected_ms[collected_ms.len() - 1],
    );
    assert!(median_ms < MEDIAN_MS, "{median_ms} ms");
}
