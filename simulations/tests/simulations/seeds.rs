//! A small swarm: seeds violate no property, replay exactly, and reach the rare states.
//!
//! `kv sim run --seed S` replays one seed; `kv sim swarm` runs as many as time allows.

use kvorum_simulations::expand::expand;
use kvorum_simulations::plan::{Plan, PlanEvent};
use kvorum_simulations::run::{RunOptions, Source, run, twins};
use kvorum_simulations::swarm::{Swarm, SwarmOptions};

use crate::cores;

/// The default build runs a quick sample. Only the build with planted bugs has enough seeds to require the rare states.
const SEEDS: u64 = if cfg!(feature = "planted") { 3_000 } else { 40 };

/// A fault that this many seeds schedule must take effect in one of them.
const MANY_SEEDS: u64 = 30;

fn options(source: Source) -> RunOptions {
    RunOptions { source, planted: None, trace: false }
}

#[test]
fn seeds_violate_nothing_and_reach_the_rare_states() {
    let seeds = SwarmOptions { seeds: Some(SEEDS), ..SwarmOptions::default() };
    let swarm = Swarm::new(seeds).unwrap();
    cores::on_all(|| swarm.work(|_| true).unwrap());
    let report = swarm.report(0).unwrap();
    if let Some(first) = &report.first {
        panic!("{:?}\n{}\n{}", first.violation, first.last_events.join("\n"), first.replay);
    }
    assert_eq!(report.seeds, SEEDS);
    assert!(report.missed.is_empty(), "the seeds never reached {:?}", report.missed);
    for count in report.faults.iter().filter(|count| count.scheduled >= MANY_SEEDS) {
        // A `consensus` bucket has no hints, and so no fallbacks.
        let is_void = count.rule == "consensus" && count.fault == "fallbacks_restart";
        assert!(count.applied > 0 || is_void, "a fault is always skipped: {count:?}");
    }
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    for seed in 1_000..1_008 {
        let report = twins(&options(Source::Seed(seed))).unwrap();
        assert_eq!(report.violation, None, "{}", report.replay);
    }
}

#[test]
fn another_seed_gives_another_trace() {
    let hash = |seed| run(&options(Source::Seed(seed))).unwrap().trace_hash;
    assert_ne!(hash(1), hash(2));
}

#[test]
fn a_printed_plan_replays_its_seed() {
    let from_seed = run(&options(Source::Seed(11))).unwrap();
    let printed = Plan::from_json(&from_seed.plan.to_json()).unwrap();
    let from_plan = run(&options(Source::Plan(Box::new(printed)))).unwrap();
    assert_eq!(from_plan.trace_hash, from_seed.trace_hash);
    assert_eq!(from_plan.events, from_seed.events);
}

#[test]
fn a_printed_plan_has_one_line_for_each_event() {
    for plan in (0..20).map(expand) {
        let json = plan.to_json();
        let lines = json.lines().filter(|line| line.starts_with("    "));
        let events = lines.map(|line| serde_json::from_str(line.trim_end_matches(',')).unwrap());
        assert_eq!(events.collect::<Vec<PlanEvent>>(), plan.events);
    }
}

#[test]
fn a_whole_trace_says_what_happened_and_why() {
    let report = run(&RunOptions { trace: true, ..options(Source::Seed(3)) }).unwrap();
    assert!(report.last_events.iter().any(|line| line.contains("mints")));
    assert!(report.last_events.iter().all(|line| line.contains(" from #")));
}
