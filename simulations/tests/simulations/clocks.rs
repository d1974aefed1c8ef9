//! Expiry of values with a ten-minute TTL, in a cluster of four in which one clock is an hour off.

use kvorum_simulations::plan::{
    ClockPlan, ContextChoice, DiskPlan, OperationKind, Plan, PlanEvent, Topology,
};
use kvorum_simulations::run::RunReport;
use kvorum_simulations::violation::Property;

use crate::plans::{self, operation, quiet};

const NODES: u16 = 4;

const VALUES: u16 = 200;

/// Seeds for each wrong clock.
const RUNS: u64 = if cfg!(feature = "planted") { 5 } else { 1 };

const HOUR_MS: i64 = 3_600_000;
const TTL_MS: u64 = 600_000;

/// Milliseconds between two operations.
const GAP_MS: u64 = 10;

/// A plan in which nodes exchange clock readings, and node 0's clock is off by `wrong_ms`.
fn with_wrong_clock(wrong_ms: i64) -> Plan {
    Plan {
        topology: Topology { nodes: NODES, replicas: 3, partitions: 16, keys: VALUES, clients: 1 },
        disk: DiskPlan { commit_us: 1_000, load_us: 500, index_us: 2_000, compact_us: 2_000 },
        clocks: vec![ClockPlan { offset_ms: wrong_ms, drift_ppm: 0 }],
        through_codec: false,
        ask_clock_every_ms: 10_000,
        ..quiet(VALUES, 1)
    }
}

/// One operation on each key, through all nodes in turn.
fn for_all(
    from_ms: u64,
    first_id: u32,
    kind: impl Fn(u16) -> OperationKind,
) -> impl Iterator<Item = PlanEvent> {
    (0..VALUES).map(move |key| {
        let at_us = (from_ms + GAP_MS * u64::from(key)) * 1_000;
        let action = operation(first_id + u32::from(key), 0, key % NODES, kind(key));
        PlanEvent { at_us, action }
    })
}

/// Writes every key, and reads it 5 seconds before and 5 seconds after it expires.
fn plan(wrong_ms: i64) -> Plan {
    let put = |key| {
        let (replaces, size) = (ContextChoice::Latest, 64);
        OperationKind::Put { key, replaces, size, ttl_ms: Some(TTL_MS) }
    };
    let get = |key| OperationKind::Get { key };
    let (written_ms, count) = (1_000, u32::from(VALUES));
    let puts = for_all(written_ms, 1, put);
    let early = for_all(written_ms + TTL_MS - 5_000, 1 + count, get);
    let late = for_all(written_ms + TTL_MS + 5_000, 1 + 2 * count, get);
    let mut events: Vec<PlanEvent> = puts.chain(early).chain(late).collect();
    events.sort_by_key(|event| event.at_us);
    let heal_at_us = events.last().map_or(0, |event| event.at_us) + 1_000_000;
    Plan { events, heal_at_us, ..with_wrong_clock(wrong_ms) }
}

fn play(seed: u64, wrong_ms: i64, planted: Option<&str>) -> RunReport {
    plans::play(&Plan { seed, ..plan(wrong_ms) }, planted, true)
}

/// The number of reads that returned a value before its expiry, and after it.
fn shown(report: &RunReport) -> (usize, usize) {
    let read = |line: &String| {
        let (_, told) = line.split_once("operation ")?;
        let (id, told) = told.split_once(" reads ")?;
        let id: u32 = id.parse().ok()?;
        (!told.contains("live []")).then_some(id > 2 * u32::from(VALUES))
    };
    let reads: Vec<bool> = report.last_events.iter().filter_map(read).collect();
    let late = reads.iter().filter(|is_late| **is_late).count();
    (reads.len() - late, late)
}

#[test]
fn with_one_clock_an_hour_off_no_value_is_missing_early_or_shown_late() {
    for wrong_ms in [-HOUR_MS, HOUR_MS] {
        for seed in 0..RUNS {
            let report = play(seed, wrong_ms, None);
            assert_eq!(report.violation, None, "{wrong_ms}");
            assert_eq!(shown(&report), (VALUES.into(), 0), "{wrong_ms}");
        }
        if cfg!(feature = "planted") {
            let report = play(0, wrong_ms, Some("71-own-clock-trusted"));
            let found = report.violation.map(|violation| violation.property);
            assert_eq!(found, Some(Property::P25), "{wrong_ms}");
        }
    }
}
