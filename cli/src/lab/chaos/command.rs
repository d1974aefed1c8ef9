//! `kv chaos run`: plays scenarios on real processes.
//!
//! It has no option that names a cluster: each scenario gets a new one on this machine, which ends with it.

use std::panic::resume_unwind;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use tokio::task::spawn_blocking;

use crate::admin::node::BugArguments;
use crate::lab::answer::{Answer, Run, Stage, check_writable, conclude};
use crate::lab::chaos::{self, Setup};
use crate::lab::sim::refused;
use crate::lab::sim::scenario::{FIRST_SEED, find};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::signals::Signals;

const EXAMPLES: &str = "\
Examples:
  kv chaos run zone-lost                       a built-in scenario (see kv sim scenarios)
  kv chaos run mine.toml --html run.html
  kv chaos run rolling-upgrade --from ./kv-old
  kv chaos run all

The nodes run in a temporary directory (TMPDIR), which is kept if a property is violated. No other cluster is touched.
";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ChaosVerb {
    /// Run a scenario on a new local cluster and compare the results with its simulation
    #[command(after_help = EXAMPLES)]
    Run(RunArguments),
}

/// Arguments of `kv chaos run`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RunArguments {
    /// A scenario file, the name of a built-in scenario, or all
    scenario: String,
    /// Random seed for requests and steps. Results still vary between runs on real processes
    #[arg(long, default_value_t = FIRST_SEED)]
    seed: u64,
    /// An older kv binary that each node runs until a step upgrades it
    #[arg(long, value_name = "PROGRAM")]
    from: Option<PathBuf>,
    /// Write an HTML report to this file
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    html: Option<PathBuf>,
    #[command(flatten)]
    bug: BugArguments,
}

pub(crate) async fn run(options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    let (all, html) = (find(&options.scenario)?, options.html.as_deref());
    let from = options.from.as_deref().map(|program| {
        program.canonicalize().map_err(|error| Failure::file("find", program, &error))
    });
    let setup =
        Setup { seed: options.seed, from: from.transpose()?, planted: options.bug.in_engine()? };
    all.iter().try_for_each(|named| setup.check(named))?;
    check_writable(html)?;
    let mut signals = Signals::watch()?;
    let mut answers = Vec::new();
    for named in &all {
        let real = chaos::play(named, &setup, &mut signals, output).await?;
        let (scenario, seed) = (named.scenario.clone(), options.seed);
        let simulated = tokio::select! {
            () = signals.first() => return Err(Failure::unavailable("interrupted")),
            run = spawn_blocking(move || Run::simulated(&scenario, seed, None)) => run,
        };
        let simulated =
            simulated.unwrap_or_else(|error| resume_unwind(error.into_panic())).map_err(refused)?;
        let mut answer = Answer::of(named, Stage::Processes, &real);
        answer.replay.extend(options.from.iter().map(|it| format!(" --from {}", it.display())));
        let answer = answer.planted(options.bug.name().as_deref()).beside(&simulated);
        if all.len() == 1 || output.is_verbose() {
            answer.say(output)?;
        }
        answers.push(answer);
    }
    conclude((&answers, &[]), html, output)
}
