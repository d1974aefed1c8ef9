//! `kv sim scenarios` and `kv sim run SCENARIO`.

use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_simulations::scenario::{BUILT_IN, Scenario};
use serde_json::json;

use crate::admin::node::BugArguments;
use crate::lab::answer::run::{Named, Run, Stage};
use crate::lab::answer::variation::Variation;
use crate::lab::answer::{Answer, check_writable, conclude};
use crate::lab::sim::runner::{on_all_cores, refused};
use crate::terminal::encoding::quoted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{is_standard, read_text_up_to};
use crate::terminal::output::{Align, Output, Table};

/// Arguments of `kv sim run`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RunArguments {
    /// A scenario file, the name of a built-in scenario, or all
    #[arg(conflicts_with_all = ["plan", "trace", "shrink"])]
    pub(super) scenario: Option<String>,
    /// Random seed [default with a scenario: 1]
    #[arg(long, required_unless_present_any = ["plan", "scenario"], conflicts_with = "plan")]
    pub(crate) seed: Option<u64>,
    /// Run the scenario with this many seeds, starting at --seed, and report the worst
    #[arg(long, value_name = "COUNT", requires = "scenario", value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(super) seeds: Option<u64>,
    /// Write an HTML report to this file
    #[arg(long, value_name = "FILE", requires = "scenario", help_heading = "Output")]
    pub(super) html: Option<PathBuf>,
    /// Run this saved plan instead of generating one
    #[arg(long, value_name = "FILE")]
    pub(crate) plan: Option<PathBuf>,
    /// Print the full trace, even if the run passes
    #[arg(long)]
    pub(crate) trace: bool,
    /// After a violation, write the smallest plan that reproduces it to this file
    #[arg(long, value_name = "FILE")]
    pub(crate) shrink: Option<PathBuf>,
    #[command(flatten)]
    pub(super) bug: BugArguments,
}

pub(super) const LIST_EXAMPLES: &str = "\
Examples:
  kv sim scenarios
  kv sim scenarios zone-lost > mine.toml     a copy to edit
";

/// The seed of a scenario when none is given.
pub(crate) const FIRST_SEED: u64 = 1;

/// The maximum size of a scenario file: enough for the largest allowed number of steps.
const SCENARIO_BYTES: u64 = 1 << 20;

fn parsed(name: &str, argument: String, text: &str) -> Outcome<Named> {
    let scenario = Scenario::parse(text).map_err(|error| {
        Failure::usage(format!("{argument}: {error}")).advise(
            "kv sim scenarios NAME prints an example; docs/operate/scenarios.md has all settings.",
        )
    })?;
    Ok(Named { name: name.to_owned(), argument, scenario })
}

fn unknown(name: &str) -> Failure {
    let names = BUILT_IN.map(|(name, _)| name).join(", ");
    Failure::usage(format!("no file or scenario is called {}", quoted(name)))
        .advise(format!("Built-in scenarios: {names}."))
}

/// Resolves an argument to scenarios: a built-in name, `all`, or a file.
///
/// # Errors
/// Nothing has that name, or the file is not a valid scenario.
pub(crate) fn find(word: &str) -> Outcome<Vec<Named>> {
    let built_in = BUILT_IN.iter().filter(|(name, _)| word == *name || word == "all");
    let found = built_in.map(|(name, text)| parsed(name, (*name).to_owned(), text));
    let (found, path) = (found.collect::<Outcome<Vec<Named>>>()?, Path::new(word));
    match (found.is_empty(), path.exists() || is_standard(path)) {
        (false, _) => Ok(found),
        (true, false) => Err(unknown(word)),
        (true, true) => {
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            Ok(vec![parsed(&name, quoted(word), &read_text_up_to(path, SCENARIO_BYTES)?)?])
        }
    }
}

/// Lists the scenarios, or prints one.
pub(super) fn list(name: Option<&str>, output: Output) -> Outcome<ExitCode> {
    let all = find("all")?.into_iter().zip(BUILT_IN);
    let shown: Vec<_> = all.filter(|(one, _)| name.is_none_or(|name| name == one.name)).collect();
    if let (Some(name), []) = (name, &shown[..]) {
        return Err(unknown(name));
    }
    if output.is_json() {
        let one = |(one, (name, text)): &(Named, (&str, &str))| json!({ "name": name, "about": one.scenario.about, "text": text });
        output.json(&json!({ "scenarios": shown.iter().map(one).collect::<Vec<_>>() }))?;
    } else if name.is_some() {
        output.raw(shown[0].1.1.as_bytes())?;
    } else {
        let mut table = Table::new(&[("scenario", Align::Left), ("about", Align::Left)]);
        for (one, _) in shown {
            table.row(vec![output.style().name(&one.name), one.scenario.about]);
        }
        output.table(&table)?;
    }
    Ok(ExitCode::Success)
}

/// Simulates the scenarios that `word` names.
pub(super) fn run(word: &str, options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    let (all, html) = (find(word)?, options.html.as_deref());
    check_writable(html)?;
    let first = options.seed.unwrap_or(FIRST_SEED);
    let seeds: Vec<u64> =
        (0..options.seeds.unwrap_or(1)).map(|at| first.wrapping_add(at)).collect();
    let mut answers = Vec::new();
    for named in &all {
        let answer = answer(named, &seeds, options.bug.name().as_deref(), output)?;
        if all.len() == 1 || output.is_verbose() {
            answer.print(output)?;
        }
        answers.push(answer);
    }
    conclude((&answers, &[]), html, output)
}

/// Runs all seeds and reports the worst.
pub(super) fn answer(
    named: &Named,
    seeds: &[u64],
    bug: Option<&str>,
    output: Output,
) -> Outcome<Answer> {
    let (scenario, step) = (&named.scenario, (output, named.name.as_str()));
    let play = |seed: &u64| Run::simulated(scenario, *seed, bug).map_err(refused);
    let variations = match seeds {
        [_] => Vec::new(),
        _ => on_all_cores(seeds, step, |seed| play(seed).map(|run| run.variation(scenario))),
    };
    let variations: Vec<Variation> = variations.into_iter().collect::<Outcome<_>>()?;
    let worst = variations.iter().rev().max_by_key(|variation| variation.badness());
    let run = on_all_cores(&[worst.map_or(seeds[0], |worst| worst.seed)], step, play).remove(0)?;
    let answer = Answer::of(named, Stage::Simulator, &run).planted(bug);
    Ok(if variations.is_empty() { answer } else { answer.among(variations) })
}
