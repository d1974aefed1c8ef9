//! Runs one seed or plan and reports the result.

use std::panic::{self, AssertUnwindSafe};

use serde::Serialize;

use crate::catalog_run;
use crate::checkers::p22_determinism;
use crate::expand::expand;
use crate::plan::{Plan, PlanError};
use crate::reached::{Reached, Visits};
use crate::scenario::Record;
use crate::shrink::{Shrunk, shrink_with};
use crate::trace::last_lines;
use crate::violation::{FailureClass, Property, Violation};
use crate::world::{Verdict, World};

/// Where a run's plan comes from.
#[derive(Clone, Debug)]
pub enum Source {
    /// Expand this seed.
    Seed(u64),
    /// Play this plan.
    Plan(Box<Plan>),
}

/// The options of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Where the plan comes from.
    pub source: Source,
    /// The planted bug to enable. If `None`, the plan's own setting applies.
    pub planted: Option<String>,
    /// Whether the report contains the whole trace, with or without a violation.
    pub trace: bool,
}

/// Why a run has no result.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The plan is invalid.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// A measurement run violated a property.
    #[error("{:?} was violated: {}", .0.property, .0.what)]
    Violated(Violation),
    /// No such planted bug in this build.
    #[error("no planted bug {name:?} in this build; it has: {known}")]
    UnknownPlanted {
        /// The name that was asked for.
        name: String,
        /// The planted bugs of this build.
        known: String,
    },
}

/// The result of a run.
#[derive(Clone, Debug, Serialize)]
pub struct RunReport {
    /// The plan's seed.
    pub seed: u64,
    /// The planted bug that was enabled.
    pub planted: Option<String>,
    /// The hash over everything that happened, 16 hex digits.
    pub trace_hash: String,
    /// The number of events in the run.
    pub events: u64,
    /// Virtual time of the run in milliseconds.
    pub virtual_ms: u64,
    /// The violation, if there was one.
    pub violation: Option<Violation>,
    /// The violation's class, which determines the exit code.
    pub class: Option<FailureClass>,
    /// The command that replays the run.
    pub replay: String,
    /// The whole trace if it was asked for; otherwise, after a violation, its last lines about the violation's key.
    pub last_events: Vec<String>,
    /// The plan that was played.
    pub plan: Plan,
    /// The rare states that were reached.
    pub reached: Vec<Visits>,
    /// Differences between owners that were explained during faults.
    pub explained: u64,
    /// For each tombstone that a tombstone GC round removed from an owner, the milliseconds since its delete.
    #[serde(rename = "reclaimed_ms")]
    pub collected_ms: Vec<u64>,
}

/// Plays a plan. After a violation it is played again to get the trace's text.
pub fn run(options: &RunOptions) -> Result<RunReport, RunError> {
    let plan = plan_of(&options.source, options.planted.as_deref())?;
    let mut verdict = play(&plan, options.trace)?;
    if verdict.violation.is_some() && !options.trace {
        verdict = play(&plan, true)?;
    }
    Ok(report(options, plan, verdict))
}

/// Plays a timed plan and returns its measurements. A violation's time is relative to the end of key loading.
pub fn watch(plan: Plan, planted: Option<&str>) -> Result<Record, RunError> {
    let plan = plan_of(&Source::Plan(Box::new(plan)), planted)?;
    let Verdict { mut record, violation, .. } = play(&plan, false)?;
    if let Some(mut violation) = violation {
        record.last_events = last_lines(&play(&plan, true)?.lines, violation.key);
        let begins_at_us = plan.lifelike.map_or(0, |timing| timing.begins_at_us);
        violation.at_ns = violation.at_ns.saturating_sub(begins_at_us * 1_000);
        record.violation = Some(violation);
    }
    Ok(record)
}

/// Plays a plan twice. Different traces violate P22.
pub fn twins(options: &RunOptions) -> Result<RunReport, RunError> {
    let plan = plan_of(&options.source, options.planted.as_deref())?;
    let first = play(&plan, options.trace)?;
    let mut second = play(&plan, options.trace)?;
    if let Err(violation) = p22_determinism::check(first.trace_hash, second.trace_hash) {
        second.violation = Some(violation);
    }
    Ok(report(options, plan, second))
}

/// Searches for the smallest plan that violates the same property, in at most `runs` runs. `None` if the plan violates nothing.
pub fn shrink(options: &RunOptions, runs: u32) -> Result<Option<Shrunk>, RunError> {
    let plan = plan_of(&options.source, options.planted.as_deref())?;
    let Some(violation) = play(&plan, false)?.violation else { return Ok(None) };
    let mut violates =
        |plan: &Plan| play(plan, false).ok()?.violation.map(|violation| violation.property);
    Ok(Some(shrink_with(&plan, violation.property, runs, &mut violates)))
}

/// The names of the planted bugs in this build: none without the `planted` feature.
#[cfg(not(feature = "planted"))]
pub const fn planted_bugs() -> Vec<&'static str> {
    Vec::new()
}

/// The names of the planted bugs in this build. If a swarm misses one within its seed budget, the simulator has a defect.
#[cfg(feature = "planted")]
pub fn planted_bugs() -> Vec<&'static str> {
    use kvorum_node::engine::planted::Planted;
    use kvorum_store::Planted::{DigestStale, EmptyIndexTrusted, TreeHidesLoss, UsageCountsHints};
    let in_engine = Planted::ALL.map(|planted| planted.name());
    // `store/tests/store` covers these four instead. `TreeHidesLoss` needs a disk that loses only its log, which no plan has.
    // The next two need many index lookups, and plans have too few keys for that. `UsageCountsHints` needs an owner with a hint.
    let is_found = |planted: &kvorum_store::Planted| {
        !matches!(planted, TreeHidesLoss | DigestStale | EmptyIndexTrusted | UsageCountsHints)
    };
    let in_store = kvorum_store::Planted::ALL.into_iter().filter(is_found);
    let in_store = in_store.map(|planted| planted.name());
    let in_gossip = kvorum_gossip::Planted::ALL.map(|planted| planted.name());
    let mut names: Vec<&str> = in_engine.into_iter().chain(in_store).chain(in_gossip).collect();
    names.sort_by_key(|name| name.split('-').next().and_then(|number| number.parse::<u32>().ok()));
    names
}

/// The validated plan of a source. `armed` overrides its planted bug.
pub(crate) fn plan_of(source: &Source, armed: Option<&str>) -> Result<Plan, RunError> {
    let mut plan = match source {
        Source::Seed(seed) => expand(*seed),
        Source::Plan(plan) => Plan::clone(plan),
    };
    if let Some(name) = armed {
        plan.planted = Some(name.to_owned());
    }
    plan.validate()?;
    let known = planted_bugs();
    match &plan.planted {
        Some(name) if !known.contains(&name.as_str()) => {
            Err(RunError::UnknownPlanted { name: name.clone(), known: known.join(", ") })
        }
        _ => Ok(plan),
    }
}

/// Plays a plan. A panic of the code under test is reported as a violation.
pub(crate) fn play(plan: &Plan, text: bool) -> Result<Verdict, PlanError> {
    let runs = AssertUnwindSafe(|| {
        let verdict = World::new(plan.clone(), text)?.play();
        Ok(catalog_run::play_after(verdict, plan, text))
    });
    match panic::catch_unwind(runs) {
        Ok(verdict) => verdict,
        Err(payload) => {
            let message = payload
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| payload.downcast_ref::<&str>().map(|text| (*text).to_owned()))
                .unwrap_or_else(|| "no message".to_owned());
            Ok(Verdict {
                violation: Some(Violation::new(Property::Crash, format!("panicked: {message}"))),
                trace_hash: 0,
                events: 0,
                end_ns: 0,
                reached: Reached::default(),
                explained: 0,
                collected_ms: Vec::new(),
                lines: Vec::new(),
                record: Record::default(),
            })
        }
    }
}

fn report(options: &RunOptions, plan: Plan, verdict: Verdict) -> RunReport {
    let planted = match &plan.planted {
        Some(name) => format!(" --planted {name}"),
        None => String::new(),
    };
    let replay = match &options.source {
        Source::Seed(seed) => format!("kv sim run --seed {seed}{planted}"),
        Source::Plan(_) => format!("kv sim run --plan FILE{planted}"),
    };
    let key = verdict.violation.as_ref().and_then(|violation| violation.key);
    let last_events = match options.trace {
        true => verdict.lines.iter().map(ToString::to_string).collect(),
        false => last_lines(&verdict.lines, key),
    };
    RunReport {
        seed: plan.seed,
        planted: plan.planted.clone(),
        trace_hash: format!("{:016x}", verdict.trace_hash),
        events: verdict.events,
        virtual_ms: verdict.end_ns / 1_000_000,
        class: verdict.violation.as_ref().map(|violation| violation.property.class()),
        violation: verdict.violation,
        replay,
        last_events,
        plan,
        reached: verdict.reached.visits(),
        explained: verdict.explained,
        collected_ms: verdict.collected_ms,
    }
}
