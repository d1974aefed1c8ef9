//! `kv sim shrink` reduces a failure to a minimal plan. `kv sim replay` runs saved plans as regression tests.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_simulations::limits::SHRINK_RUNS;
use kvorum_simulations::plan::Plan;
use kvorum_simulations::run::{self, RunOptions, RunReport, Source, planted_bugs};
use kvorum_simulations::scenario::Script;
use kvorum_simulations::violation::Violation;
use serde::Serialize;
use serde_json::json;

use crate::admin::node::BugArguments;
use crate::lab::sim::runner::{code_of, describe, on_all_cores, read_plan, refused};
use crate::lab::sim::scenario::{FIRST_SEED, find};
use crate::terminal::encoding::quoted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::write_text;
use crate::terminal::output::{Output, Step, units};

pub(super) const SHRINK_EXAMPLES: &str = "\
Examples:
  kv sim shrink --seed 4711 --out small.json             a seed of kv sim swarm
  kv sim shrink mine.toml --seed 7 --out small.json      a seed of a scenario
  kv sim shrink --plan failing.json --out small.json

Exit code 1 means that there is nothing to shrink: no property is violated.
";

pub(super) const REPLAY_EXAMPLES: &str = "\
Examples:
  kv sim replay small.json
  kv sim replay simulations/regress     all saved regression plans

Every plan must pass. In a build with planted bugs, a plan that names a bug must also detect it (exit code 24 if not).
";

/// The maximum number of seeds shrunk per swarm. Further seeds usually show the same bug.
const SEEDS_SHRUNK: usize = 20;

/// Arguments of `kv sim shrink`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ShrinkArguments {
    /// The scenario that the seed belongs to: its file or its name
    #[arg(conflicts_with = "plan")]
    scenario: Option<String>,
    /// The failing seed
    #[arg(long, required_unless_present_any = ["plan", "scenario"], conflicts_with = "plan")]
    seed: Option<u64>,
    /// The failing plan, instead of a seed
    #[arg(long, value_name = "FILE")]
    plan: Option<PathBuf>,
    /// Write the smallest plan to this file
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Maximum number of simulation runs
    #[arg(long, value_name = "COUNT", default_value_t = SHRINK_RUNS)]
    runs: u32,
    #[command(flatten)]
    bug: BugArguments,
}

/// Arguments of `kv sim replay`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReplayArguments {
    /// Plan files, or directories that contain them
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
}

pub(super) fn shrink(options: &ShrinkArguments, output: Output) -> Outcome<ExitCode> {
    let seed = options.seed.unwrap_or(FIRST_SEED);
    let source = match (&options.plan, &options.scenario) {
        (Some(path), _) => Source::Plan(Box::new(read_plan(path)?)),
        (None, None) => Source::Seed(seed),
        (None, Some(word)) => match &find(word)?[..] {
            [one] => Source::Plan(Box::new(one.scenario.plan(&Script::of(&one.scenario, seed)))),
            _ => return Err(Failure::usage("only one scenario can be shrunk at a time")),
        },
    };
    crate::lab::answer::check_writable(Some(&options.out))?;
    let step = Step::measured(output, "shrinking", 1);
    let run = RunOptions { source, planted: options.bug.name(), trace: false };
    let shrunk = write_shrunk(&run, options.runs, &options.out)?;
    drop(step);
    let plan = shrunk.ok_or_else(|| {
        Failure::new(ExitCode::NotFound, "no property is violated, so there is nothing to shrink")
    })?;
    match output.is_json() {
        true => output.json(
            &json!({ "file": options.out.to_string_lossy(), "property": plan.expect, "events": plan.events.len() }),
        )?,
        false => output.line(&summary(&plan, &options.out))?,
    }
    Ok(ExitCode::Success)
}

/// Writes the smallest plan that violates the same property, and returns it; none if nothing is violated.
pub(super) fn write_shrunk(options: &RunOptions, runs: u32, path: &Path) -> Outcome<Option<Plan>> {
    let Some(shrunk) = run::shrink(options, runs).map_err(refused)? else { return Ok(None) };
    let source = Source::Plan(Box::new(shrunk.plan));
    let RunReport { mut plan, violation, .. } = play(source)?;
    plan.expect = violation.as_ref().map(|violation| violation.property);
    plan.note = plan.note.or(violation.map(|violation| violation.what));
    write_text(path, &(plan.to_json() + "\n"))?;
    Ok(Some(plan))
}

pub(super) fn summary(plan: &Plan, path: &Path) -> String {
    let events = units::plural(plan.events.len() as u64, "event");
    format!("shrunk to {events}: kv sim run --plan {}", quoted(path.as_os_str().as_encoded_bytes()))
}

/// Shrinks a swarm's failing seeds and writes their plans to `directory`.
pub(super) fn add(
    directory: &Path,
    violations: &[(u64, Violation)],
    planted: Option<String>,
    output: Output,
) -> Outcome<()> {
    fs::create_dir_all(directory).map_err(|error| Failure::file("create", directory, &error))?;
    let violations = &violations[..violations.len().min(SEEDS_SHRUNK)];
    let written = on_all_cores(violations, (output, "shrinking"), |(seed, violation)| {
        let path = directory.join(format!("found-{:?}-{seed}.json", violation.property));
        let options =
            RunOptions { source: Source::Seed(*seed), planted: planted.clone(), trace: false };
        Ok(write_shrunk(&options, SHRINK_RUNS, &path)?.map(|plan| summary(&plan, &path)))
    });
    let written: Vec<Option<String>> = written.into_iter().collect::<Outcome<_>>()?;
    written.iter().flatten().for_each(|line| output.remark(line));
    Ok(())
}

fn play(source: Source) -> Outcome<RunReport> {
    run::run(&RunOptions { source, planted: None, trace: false }).map_err(refused)
}

/// The result of a saved plan.
#[derive(Debug, Serialize)]
struct Replayed {
    file: String,
    /// The violation found when the plan runs without its planted bug.
    violation: Option<Violation>,
    /// Whether the plan detects its planted bug; `None` if it names none, or this build lacks the bug.
    shows_bug: Option<bool>,
}

fn replay_one(path: &Path) -> Outcome<Replayed> {
    let plan = read_plan(path)?;
    let violation = play(Source::Plan(Box::new(Plan { planted: None, ..plan.clone() })))?.violation;
    let is_armed = plan.planted.as_deref().is_some_and(|bug| planted_bugs().contains(&bug));
    let expected = plan.expect;
    let armed = is_armed.then(|| play(Source::Plan(Box::new(plan)))).transpose()?;
    let shows = |it: Violation| expected.is_none_or(|property| property == it.property);
    let shows_bug = armed.map(|report| report.violation.is_some_and(shows));
    Ok(Replayed { file: path.display().to_string(), violation, shows_bug })
}

fn plans_at(path: &Path) -> Outcome<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = fs::read_dir(path).and_then(|entries| entries.map(|it| Ok(it?.path())).collect());
    let mut plans: Vec<PathBuf> = entries.map_err(|error| Failure::file("read", path, &error))?;
    plans.retain(|plan| plan.extension().is_some_and(|extension| extension == "json"));
    plans.sort();
    match plans.is_empty() {
        true => Err(Failure::usage(format!("{} holds no plan (*.json)", path.display()))),
        false => Ok(plans),
    }
}

pub(super) fn replay(options: &ReplayArguments, output: Output) -> Outcome<ExitCode> {
    let paths = options.paths.iter().map(|path| plans_at(path)).collect::<Outcome<Vec<_>>>()?;
    let replayed = on_all_cores(&paths.concat(), (output, "replaying"), |path| replay_one(path));
    let replayed: Vec<Replayed> = replayed.into_iter().collect::<Outcome<_>>()?;
    let first = replayed.iter().find_map(|one| one.violation.as_ref());
    let code = match code_of(first.map(|violation| violation.property.class())) {
        ExitCode::Success if replayed.iter().any(|one| one.shows_bug == Some(false)) => {
            ExitCode::SimulationMissed
        }
        code => code,
    };
    if output.is_json() {
        return output.json(&json!({ "result": code.name(), "plans": replayed })).map(|()| code);
    }
    let style = output.style();
    for Replayed { file, violation, shows_bug } in &replayed {
        if let Some(violation) = violation {
            output.line(&format!("{file}: {} {}", style.bad("violated"), describe(violation)))?;
        } else if *shows_bug == Some(false) {
            output.line(&format!("{file}: {}", style.bad("does not detect its planted bug")))?;
        }
    }
    if code == ExitCode::Success {
        let shown = replayed.iter().filter(|one| one.shows_bug.is_some()).count();
        let bugs = (shown > 0).then(|| format!("; {shown} detected their planted bugs"));
        let plans = units::plural(replayed.len() as u64, "plan");
        output.line(&format!(
            "{}: {plans} violated no property{}",
            style.good("ok"),
            bugs.unwrap_or_default()
        ))?;
    }
    Ok(code)
}
