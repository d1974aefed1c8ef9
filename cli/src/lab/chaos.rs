//! `kv chaos run`: runs scenarios on real processes, with real QUIC, files and signals.
//!
//! Three tasks share one thread: the `director` injects faults, `load` sends requests, and `watch` counts replicas. The `ledger` checks
//! every reply. Once the cluster has recovered, every key is read and its replicas are compared. Finally all nodes are killed, and each is
//! restarted alone to check its disk. Nodes communicate through the `relay`; `site` creates their directories.
//!
//! Each scenario gets a new local cluster. The user's settings are never read, so no other cluster can be affected.

mod director;
mod durability;
mod ledger;
mod load;
mod operator;
mod registers;
mod relay;
mod site;
mod state;
mod watch;

use std::cell::Cell;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::rc::Rc;

use clap::{Args, Subcommand};
use kvorum_client::Client;
use kvorum_protocol::{BucketSettings, MergeRule};
use kvorum_simulations::scenario::{Kind, Record, Scenario, Script};
use tokio::task::{LocalSet, spawn_blocking};
use tokio::time::{Instant, sleep};

use crate::admin::node::BugArguments;
use crate::lab::answer::run::{Named, Run, Stage};
use crate::lab::answer::{Answer, check_writable, conclude};
use crate::lab::chaos::director::Director;
use crate::lab::chaos::state::{RunState, Setup};
use crate::lab::chaos::watch::ReplicaMonitor;
use crate::lab::local::ready::end_of;
use crate::lab::sim::runner::refused;
use crate::lab::sim::scenario::{FIRST_SEED, find};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step};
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
    /// Write the operations of a consensus workload to this file as JSON, for another linearizability checker
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    history: Option<PathBuf>,
    #[command(flatten)]
    bug: BugArguments,
}

pub(crate) async fn run(options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    let (all, html) = (find(&options.scenario)?, options.html.as_deref());
    let from = options.from.as_deref().map(|program| {
        program.canonicalize().map_err(|error| Failure::file("find", program, &error))
    });
    let setup = Setup {
        seed: options.seed,
        from: from.transpose()?,
        planted: options.bug.in_engine()?,
        history: options.history.clone(),
    };
    all.iter().try_for_each(|named| setup.check(named))?;
    check_writable(html)?;
    check_writable(setup.history.as_deref())?;
    let mut signals = Signals::watch()?;
    let mut answers = Vec::new();
    for named in &all {
        let real = play(named, &setup, &mut signals, output).await?;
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
            answer.print(output)?;
        }
        answers.push(answer);
    }
    conclude((&answers, &[]), html, output)
}

/// Creating a bucket with a non-default n fails until the nodes know each other's releases.
const BUCKET_ATTEMPTS: u32 = 20;

/// Runs a scenario on a new cluster. Stops the cluster afterwards, even after an error.
///
/// # Errors
/// The cluster does not start, the keys cannot be loaded, or a signal interrupts the run.
async fn play(named: &Named, setup: &Setup, signals: &mut Signals, output: Output) -> Outcome<Run> {
    let (scenario, script) = (&named.scenario, Script::of(&named.scenario, setup.seed));
    let step = Step::measured(output, &named.name, scenario.time_us);
    let state = Rc::new(RunState::new(scenario, &script));
    let mut director = Director::new(site::make(scenario, setup.seed)?, &state, setup);
    let tasks = LocalSet::new();
    let played = tokio::select! {
        () = signals.first() => Err(Failure::unavailable("interrupted")),
        record = tasks.run_until(run_stages(&mut director, &state, &script, &step)) => record,
    };
    drop(tasks);
    let mut cluster = director.into_cluster();
    state.registers.borrow().check().unwrap_or_else(|violation| state.report(violation));
    let violation = state.violation.take();
    let log =
        violation.iter().flat_map(|it| it.node).flat_map(|node| end_of(&cluster.log(node.into())));
    let last_events = log.collect();
    let kept = violation.as_ref().and_then(|_| cluster.keep());
    let stopped = cluster.stop(std::future::ready(())).await;
    let record = Record { violation, last_events, refusal: state.refusal.take(), ..played? };
    stopped?;
    setup.history.iter().try_for_each(|path| state.registers.borrow().save(path))?;
    match record.violation.as_ref().zip(kept) {
        None => step.end("done"),
        Some((violation, kept)) => {
            drop(step);
            let (name, property, kept) = (&named.name, violation.property, kept.display());
            output.remark(&format!(
                "  {name} violated {property:?}; the nodes' directories and logs are kept in {kept}"
            ));
        }
    }
    for error in state.errors.take() {
        output.remark(&format!("    {error}"));
    }
    Ok(Run::of(scenario, script, record))
}

async fn run_stages(
    director: &mut Director,
    state: &Rc<RunState>,
    script: &Script,
    step: &Step,
) -> Outcome<Record> {
    step.reach_saying(0, "starting".to_owned());
    let config = load::configure(director.start().await?, state);
    let connect = async || {
        let client = Client::connect(config.clone()).await;
        client
            .map_err(|error| Failure::unavailable(format!("cannot reach the new cluster: {error}")))
    };
    create_bucket(&connect().await?, state).await?;
    let (client, mut watch) =
        (connect().await?, ReplicaMonitor::new(connect().await?, state, director.ids()));
    step.reach_saying(0, "loading keys".to_owned());
    load::fill(&client, state, &script.loading).await?;
    watch.settle().await?;
    state.zero.set(Instant::now());
    let is_over = Cell::new(false);
    let playing = async {
        let directed = tokio::try_join!(director.direct(&client, &script.incidents), async {
            load::run(&client, state, &script.requests).await;
            Ok(())
        });
        is_over.set(true);
        directed.map(drop)
    };
    let (played, ()) = tokio::join!(playing, watch.keep(|| is_over.get(), step));
    played?;
    let mut replicas = Vec::new();
    tokio::select! {
        () = director.supervise() => {}
        () = async {
            watch.until_complete(step).await;
            step.reach_saying(state.scenario.time_us, "reading every key".to_owned());
            replicas = watch.compare_owners().await;
            load::read_all(&client, state).await;
        } => {}
    }
    step.reach_saying(state.scenario.time_us, "checking each node alone".to_owned());
    durability::check(director, state, &replicas).await?;
    let (sightings, lost) = state.ledger.borrow().sum_up();
    let left_out = std::mem::take(&mut director.left_out);
    Ok(Record { sightings, lost, left_out, ..watch.into_record() })
}

async fn create_bucket(client: &Client, state: &RunState) -> Outcome<()> {
    let Scenario { n, r, w, workload, .. } = state.scenario;
    let rule = match workload.kind {
        Kind::Register | Kind::Large => MergeRule::Siblings,
        Kind::Set => MergeRule::Set,
        Kind::Counter => MergeRule::Counter,
        Kind::Consensus => MergeRule::Consensus,
    };
    let [r, w] = [r, w].map(|it| (rule != MergeRule::Consensus).then_some(it));
    let settings = BucketSettings { rule, r, w, ..BucketSettings::default() };
    let settings = settings.with_n(n).map_err(|error| Failure::usage(error.to_string()))?;
    let mut attempts = 1;
    while let Err(error) = client.create_bucket(state.bucket.clone(), settings.clone()).await {
        if client.show_bucket(state.bucket.clone()).await.is_ok() {
            break;
        }
        if attempts == BUCKET_ATTEMPTS {
            return Err(Failure::unavailable(format!("cannot create the bucket: {error}")));
        }
        attempts += 1;
        sleep(watch::INTERVAL).await;
    }
    Ok(())
}
