//! `kv sim`: the command line of the deterministic simulator.
//!
//! The simulator reads no clock and starts no thread, so these commands do both. The exit code gives the class of a violated property.

mod consistency;
mod corpus;
mod rehearse;
pub(super) mod runner;
mod scale;
pub(super) mod scenario;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use kvorum_simulations::applied::FaultCount;
use kvorum_simulations::limits::SHRINK_RUNS;
use kvorum_simulations::run::{
    RunError, RunOptions, RunReport, Source, run as run_once, twins as run_twins,
};
use kvorum_simulations::swarm::{Swarm, SwarmOptions, SwarmReport};
use kvorum_simulations::violation::FailureClass;

use crate::admin::node::BugArguments;
use crate::lab::sim::runner::{code_of, cores, describe, read_plan, refused};
use crate::lab::sim::scenario::RunArguments;
use crate::terminal::encoding::quoted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

const RUN_EXAMPLES: &str = "\
Examples:
  kv sim run zone-lost                  a built-in scenario (see kv sim scenarios)
  kv sim run mine.toml --seeds 100      your own scenario, with 100 seeds
  kv sim run mine.toml --html run.html  write an HTML report
  kv sim run --seed 42                  a random cluster, workload and faults, generated from the seed
  kv sim run --plan failing.json        an edited or shrunk plan
";

const SWARM_EXAMPLES: &str = "\
Examples:
  kv sim swarm --seconds 60            one seed after another, until time is up or a property is violated
  kv sim swarm --seconds 10 --first-seed 1000

A passing swarm proves little unless it reached the rare states in which bugs hide. The swarm counts these states, and
fails (exit code 24) if it missed one that this many seeds should have reached.
";

const TWINS_EXAMPLES: &str = "\
Examples:
  kv sim twins --seed 42               the same seed twice: the traces must be identical
  kv sim twins --seed 0 --count 20
";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SimVerb {
    /// List the built-in scenarios, or print one
    #[command(after_help = scenario::LIST_EXAMPLES)]
    Scenarios {
        /// Scenario to print
        name: Option<String>,
    },
    /// Simulate a scenario, a saved plan, or a random plan generated from a seed
    #[command(after_help = RUN_EXAMPLES)]
    Run(RunArguments),
    /// Simulate a layout change on a model of a running cluster, without changing the cluster
    #[command(after_help = rehearse::EXAMPLES)]
    Rehearse(Box<rehearse::RehearseArguments>),
    /// Estimate how often reads are stale, and for how long
    #[command(after_help = consistency::EXAMPLES)]
    Consistency(consistency::ConsistencyArguments),
    /// Run random seeds until time is up
    #[command(after_help = SWARM_EXAMPLES)]
    Swarm(SwarmArguments),
    /// Check determinism: run each seed twice and compare the traces
    #[command(after_help = TWINS_EXAMPLES)]
    Twins(TwinsArguments),
    /// Find the smallest plan that still violates a property
    #[command(after_help = corpus::SHRINK_EXAMPLES)]
    Shrink(corpus::ShrinkArguments),
    /// Replay saved plans
    #[command(after_help = corpus::REPLAY_EXAMPLES)]
    Replay(corpus::ReplayArguments),
    /// Measure how the traffic per node grows with cluster size
    #[command(after_help = scale::EXAMPLES)]
    Scale(scale::ScaleArguments),
}

/// Arguments of `kv sim swarm`.
#[derive(Debug, Clone, Args)]
pub(crate) struct SwarmArguments {
    /// How long to run
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=604_800))]
    pub(crate) seconds: u64,
    /// Stop after this many seeds
    #[arg(long, value_name = "COUNT")]
    pub(crate) seeds: Option<u64>,
    /// Continue after a violation
    #[arg(long)]
    pub(crate) keep_going: bool,
    /// Number of threads [default: one per core]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub(crate) threads: Option<u16>,
    /// First of the consecutive seeds
    #[arg(long, default_value_t = 0, value_name = "SEED")]
    pub(crate) first_seed: u64,
    /// Shrink failing seeds and write their plans to this directory
    #[arg(long, value_name = "DIR")]
    corpus: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) bug: BugArguments,
}

impl SwarmArguments {
    pub(crate) fn budget(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// Arguments of `kv sim twins`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TwinsArguments {
    /// First seed
    #[arg(long, default_value_t = 0)]
    pub(crate) seed: u64,
    /// Number of seeds
    #[arg(long, default_value_t = 1, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: u64,
    #[command(flatten)]
    pub(crate) bug: BugArguments,
}

impl From<FailureClass> for ExitCode {
    fn from(class: FailureClass) -> ExitCode {
        match class {
            FailureClass::Crash => ExitCode::SimulationCrash,
            FailureClass::Safety => ExitCode::SimulationSafety,
            FailureClass::Liveness => ExitCode::SimulationLiveness,
            FailureClass::NotDeterministic => ExitCode::SimulationNotDeterministic,
        }
    }
}

pub(crate) fn run(verb: SimVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        SimVerb::Scenarios { name } => scenario::list(name.as_deref(), output),
        SimVerb::Run(options) => match &options.scenario {
            Some(named) => scenario::run(named, &options, output),
            None => one(&options, output),
        },
        SimVerb::Rehearse(options) => crate::terminal::wait(rehearse::run(&options, output)),
        SimVerb::Consistency(options) => consistency::run(&options, output),
        SimVerb::Shrink(options) => corpus::shrink(&options, output),
        SimVerb::Replay(options) => corpus::replay(&options, output),
        SimVerb::Swarm(options) => swarm(&options, output),
        SimVerb::Twins(options) => twins(&options, output),
        SimVerb::Scale(options) => scale::run(&options, output),
    }
}

fn one(options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    let source = match (&options.plan, options.seed) {
        (Some(path), _) => Source::Plan(Box::new(read_plan(path)?)),
        (None, seed) => Source::Seed(seed.unwrap_or_default()),
    };
    let options_of_run = RunOptions { source, planted: options.bug.name(), trace: options.trace };
    let mut report = run_once(&options_of_run).map_err(refused)?;
    if let Some(path) = &options.plan {
        report.replay = report.replay.replace("FILE", &quoted(path.display().to_string()));
    }
    if let Some(path) = &options.shrink
        && let Some(shrunk) = corpus::write_shrunk(&options_of_run, SHRINK_RUNS, path)?
    {
        output.remark(&corpus::summary(&shrunk, path));
    }
    print_run(&report, output)?;
    Ok(code_of(report.class))
}

fn twins(options: &TwinsArguments, output: Output) -> Outcome<ExitCode> {
    let mut reports = Vec::new();
    for number in 0..options.count {
        let source = Source::Seed(options.seed.wrapping_add(number));
        let options = RunOptions { source, planted: options.bug.name(), trace: false };
        let report = run_twins(&options).map_err(refused)?;
        if report.violation.is_some() {
            print_run(&report, output)?;
            return Ok(code_of(report.class));
        }
        if !output.is_json() {
            output.line(&format!("seed {}  trace {} twice", report.seed, report.trace_hash))?;
        }
        reports.push((report.seed, report.trace_hash));
    }
    if output.is_json() {
        let twins: Vec<_> = reports
            .iter()
            .map(|(seed, hash)| serde_json::json!({ "seed": seed, "trace_hash": hash }))
            .collect();
        output.json(&serde_json::json!({ "twins": twins }))?;
    }
    Ok(ExitCode::Success)
}

fn swarm(options: &SwarmArguments, output: Output) -> Outcome<ExitCode> {
    let swarm = Swarm::new(SwarmOptions {
        start_seed: options.first_seed,
        seeds: options.seeds,
        planted: options.bug.name(),
        keep_going: options.keep_going,
    });
    let swarm = swarm.map_err(refused)?;
    let begun = Instant::now();
    let budget = options.budget();
    let threads = options.threads.map_or_else(cores, usize::from);
    let step = Step::measured(output, "swarm", options.seconds);
    let outcomes: Vec<Result<(), RunError>> = thread::scope(|scope| {
        let work = || {
            swarm.work(|progress| {
                let said = units::plural(progress.seeds, "seed");
                step.reach_saying(begun.elapsed().as_secs(), said);
                begun.elapsed() < budget
            })
        };
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers.into_iter().filter_map(|worker| worker.join().ok()).collect()
    });
    drop(step);
    let finished = outcomes.len();
    outcomes.into_iter().collect::<Result<(), RunError>>().map_err(refused)?;
    let elapsed = begun.elapsed();
    let report = swarm.report(elapsed.as_millis() as u64).map_err(refused)?;
    print_swarm(&report, elapsed, threads, output)?;
    if let Some(directory) = &options.corpus {
        corpus::add(directory, &report.violations, options.bug.name(), output)?;
    }
    if finished < threads {
        return Err(Failure::new(ExitCode::SimulationCrash, "a thread of the swarm panicked"));
    }
    Ok(code_of_swarm(&report))
}

/// A swarm's exit code. A violation takes precedence over missed rare states.
fn code_of_swarm(report: &SwarmReport) -> ExitCode {
    match &report.first {
        Some(first) => code_of(first.class),
        None if !report.missed.is_empty() => ExitCode::SimulationMissed,
        None => ExitCode::Success,
    }
}

fn print_run(report: &RunReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    let plan = &report.plan;
    output.line(&format!(
        "seed {}: {}, {}, {}",
        report.seed,
        units::plural(u64::from(plan.topology.nodes), "node"),
        units::plural(u64::from(plan.topology.clients), "client"),
        units::plural(plan.events.len() as u64, "planned event"),
    ))?;
    if output.is_verbose() {
        output.line(&plan.to_json())?;
    }
    output.line(&format!(
        "{} in {} of virtual time, trace {}",
        units::plural(report.events, "event"),
        units::duration(Duration::from_millis(report.virtual_ms)),
        report.trace_hash,
    ))?;
    for line in &report.last_events {
        output.line(&format!("  {}", style.dim(line)))?;
    }
    match &report.violation {
        None => output.line(&format!("{}: no property was violated", style.good("ok"))),
        Some(violation) => {
            output.line(&format!("{} {}", style.bad("violated"), describe(violation)))?;
            output.line(&format!("run it again: {}", style.name(&report.replay)))
        }
    }
}

fn print_swarm(
    report: &SwarmReport,
    elapsed: Duration,
    threads: usize,
    output: Output,
) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    let last = report.start_seed.wrapping_add(report.seeds.saturating_sub(1));
    output.line(&format!(
        "{} ({} to {last}) in {}, {} run twice to compare their traces",
        units::plural(report.seeds, "seed"),
        report.start_seed,
        units::duration(elapsed),
        units::count(report.twins),
    ))?;
    output.line(&format!(
        "{}, {} a second ({} a second on each of {})",
        units::plural(report.events, "event"),
        units::count(report.events_per_s),
        units::count(report.events_per_s / threads.max(1) as u64),
        units::plural(threads as u64, "thread"),
    ))?;
    output.line(&format!(
        "{} between replicas during faults, all explained by those faults",
        units::plural(report.explained, "difference"),
    ))?;
    output.line(&format!(
        "{} garbage-collected; {} reappeared",
        units::plural(report.collected, "tombstone"),
        units::plural(report.resurrections(), "deleted value"),
    ))?;
    let columns =
        [("rare state", Align::Left), ("reached", Align::Right), ("in seeds", Align::Right)];
    let mut table = Table::new(&columns);
    for visits in &report.reached {
        let counts = [units::count(visits.times), units::count(visits.runs)];
        table.row([vec![visits.state.clone()], counts.to_vec()].concat());
    }
    for state in &report.never_reached {
        table.row(vec![style.warn(state), style.warn("never"), units::count(0)]);
    }
    output.table(&table)?;
    print_faults(&report.faults, output)?;
    match &report.first {
        None if !report.missed.is_empty() => output.line(&format!(
            "{} {}: no property was violated, but this many seeds should have reached these states",
            style.bad("never reached"),
            report.missed.join(", ")
        )),
        None => output.line(&format!("{}: no property was violated", style.good("ok"))),
        Some(first) => {
            let seeds: Vec<String> =
                report.violations.iter().take(100).map(|(seed, _)| seed.to_string()).collect();
            output.line(&format!(
                "{} by seed {} ({} in all); the first:",
                style.bad("violated"),
                seeds.join(", "),
                report.violations.len()
            ))?;
            print_run(first, output)
        }
    }
}

/// Prints the seeds that applied and that scheduled each kind of fault, with a column for each merge rule.
fn print_faults(counts: &[FaultCount], output: Output) -> Outcome<()> {
    let rules = BTreeSet::from_iter(counts.iter().map(|count| count.rule.as_str()));
    let mut columns = vec![("fault: applied/scheduled", Align::Left)];
    columns.extend(rules.iter().map(|rule| (*rule, Align::Right)));
    let mut table = Table::new(&columns);
    for of_fault in counts.chunk_by(|one, other| one.fault == other.fault) {
        let cell = |rule: &&str| match of_fault.iter().find(|count| count.rule == *rule) {
            Some(count) => format!("{}/{}", count.applied, count.scheduled),
            None => "-".to_owned(),
        };
        table.row([vec![of_fault[0].fault.clone()], rules.iter().map(cell).collect()].concat());
    }
    output.table(&table)?;
    let never = counts.iter().filter(|count| count.applied == 0);
    let never = Vec::from_iter(never.map(|count| format!("{} ({})", count.fault, count.rule)));
    let never = if never.is_empty() { "none".to_owned() } else { never.join(", ") };
    output.line(&format!("scheduled but never applied: {never}"))
}

#[cfg(test)]
mod tests {
    use kvorum_simulations::run::{RunOptions, RunReport, Source, run as run_once};
    use kvorum_simulations::swarm::{SwarmOptions, swarm as simulated_swarm};
    use kvorum_simulations::violation::{FailureClass, Property, Violation};

    use super::{code_of, code_of_swarm, describe};
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn a_violation_names_its_time_node_and_key() {
        let violation = Violation {
            at_ns: 1_500_000_000,
            node: Some(2),
            ..Violation::new(Property::P1, "lost".to_owned())
        };
        assert_eq!(describe(&violation.on_key(7)), "P1 at 1.5 s, node 2, key 7: lost");
    }

    #[test]
    fn each_class_of_violations_has_the_exit_code_that_the_simulator_promises() {
        let classes = [
            FailureClass::Crash,
            FailureClass::Safety,
            FailureClass::Liveness,
            FailureClass::NotDeterministic,
        ];
        for class in classes {
            assert_eq!(code_of(Some(class)).number(), class.exit_code());
        }
        assert_eq!(code_of(None).number(), 0);
    }

    #[test]
    fn a_swarm_that_missed_a_rare_state_fails_unless_it_found_something_worse() {
        let options = |seeds| SwarmOptions { seeds: Some(seeds), ..SwarmOptions::default() };
        let mut report = simulated_swarm(options(1), |_| true).unwrap();
        assert_eq!(code_of_swarm(&report), ExitCode::Success, "one seed owes nothing");
        report.missed.push("wiped".to_owned());
        assert_eq!(code_of_swarm(&report).number(), 24);
        let worse = RunOptions { source: Source::Seed(0), planted: None, trace: false };
        let class = Some(FailureClass::Liveness);
        report.first = Some(Box::new(RunReport { class, ..run_once(&worse).unwrap() }));
        assert_eq!(code_of_swarm(&report).number(), 22);
    }
}
