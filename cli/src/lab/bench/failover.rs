//! `kv bench failover`: kills a node under load, and measures the effect on clients and the time until the node has caught up.
//!
//! Five phases use the same keys: the peak (with `--part`), normal load, load while the node is down, load after its restart, and no load
//! until the replicas have converged ([`Convergence`]). Then all other nodes are killed, and the restarted node is read alone and compared
//! with a read from all owners.
//!
//! With `--wipe` the node restarts with an empty disk, and the load continues until it is rebuilt.
//!
//! **Invariant:** the report contains only what nodes reported or a client observed.

mod convergence;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use kvorum_client::Client;
use kvorum_protocol::Dot;
use kvorum_protocol::message::GetDone;
use serde::Serialize;
use tokio::time::sleep;

use crate::lab::bench::arguments::{
    Carrier, ClusterArguments, KeyArguments, LoadArguments, Place, RunArguments,
};
use crate::lab::bench::dataset::{Bench, Check, check};
use crate::lab::bench::failover::convergence::{Convergence, Recovery};
use crate::lab::bench::read_back::{MAX_KEYS, id_of, owned, read, shown};
use crate::lab::bench::report::FORMAT;
use crate::lab::bench::site::{Site, with_clusters};
use crate::lab::bench::worker::{KEY_MISSING, Load, NOT_CERTAIN, Phase, Running, alone};
use crate::lab::bench::workload::Workload;
use crate::lab::local::LocalCluster;
use crate::lab::local::ready::wait_until_ready;
use crate::lab::poll;
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv bench failover                              three temporary nodes, one of them killed for 20 s
  kv bench failover --nodes 5 --away 60s --json  one of five, for a script
  kv bench failover --wipe --part 40 --keys 1000000
                                                 the node restarts with an empty disk, at 40 % of the peak

By default, 64 connections work on 100,000 keys. One node is killed (SIGKILL) and restarted after --away. The report
shows the longest time without a write, failed and hung requests, false not-found replies, and the time the node took
to catch up. Finally the other nodes are killed, and the restarted node is read alone.
The exit code is 7 if a key is lost, missing on that node, or wrongly reported as not found; 4 if there are siblings;
and 3 if the replicas do not converge within --patience.
";

/// Arguments of `kv bench failover`.
#[derive(Debug, Clone, Args)]
pub(crate) struct FailoverArguments {
    /// Workload to run
    #[arg(value_enum, value_name = "WORKLOAD", default_value = "mixed")]
    workload: Workload,
    #[command(flatten)]
    push: FailureArguments,
    #[command(flatten)]
    keys: KeyArguments,
    #[command(flatten)]
    cluster: OwnCluster,
    /// How long an operation may take, retries included
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration)]
    timeout: Duration,
}

impl FailoverArguments {
    /// The maximum duration of the load after the restart.
    fn longest_return(&self) -> Duration {
        match self.push.wipe {
            true => self.push.back.max(self.push.patience),
            false => self.push.back,
        }
    }

    /// Validates the arguments and converts them for the load generator.
    fn generator(&self) -> Outcome<RunArguments> {
        let OwnCluster { nodes, transport, dir, port_base } = self.cluster.clone();
        let cluster = &ClusterArguments {
            nodes: Some(nodes),
            transport,
            dir,
            port_base,
            program: None,
            partitions: None,
        };
        let (endpoints, timeout) = (Vec::new(), self.timeout);
        let connection =
            &ConnectionArguments { endpoints, config: None, token_file: None, timeout };
        let FailureArguments { in_flight, seed, .. } = self.push;
        let load = LoadArguments::phased(in_flight, in_flight as u16, seed);
        RunArguments::single(self.workload, load, &self.keys, Place { cluster, connection })
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Temporary cluster")]
struct OwnCluster {
    /// Start this many local nodes for the run, and remove them afterwards
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=50))]
    nodes: u16,
    /// Client transport to those nodes
    #[arg(long, value_enum, value_name = "NAME", default_value = "quic")]
    transport: Carrier,
    /// Data directory of those nodes [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// First port of those nodes; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    port_base: u16,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load and failure")]
struct FailureArguments {
    /// How long to measure before the failure; with --part, also how long to measure the peak
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    calm: Duration,
    /// How long the node stays down
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = duration)]
    away: Duration,
    /// How long the load continues after the restart; with --wipe, at least until the node is rebuilt
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    back: Duration,
    /// How long to wait for the replicas to converge
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    patience: Duration,
    /// Delete the node's data before restarting it
    #[arg(long)]
    wipe: bool,
    /// Offer this percentage of the peak at a fixed rate, instead of saturating the nodes
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    part: Option<u32>,
    /// Connections to each node, and maximum number of concurrent operations
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    in_flight: u32,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

/// Kills a node under load.
pub(crate) async fn run(options: &FailoverArguments, output: Output) -> Outcome<ExitCode> {
    let arguments = options.generator()?;
    let places = [arguments.place()];
    let report = with_clusters(&places, options.cluster.nodes, async |clusters| {
        measure(&mut clusters[0], options, &arguments, output).await
    });
    let report = report.await?;
    print(&report, output)?;
    report.verify().map(|()| ExitCode::Success)
}

pub(super) const WARMUP: Duration = Duration::from_secs(2);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Runs all phases on a cluster that was started for this benchmark.
///
/// # Errors
/// When keys cannot be loaded or read again, a node does not start, or nothing succeeds at all.
async fn measure(
    cluster: &mut LocalCluster,
    options: &FailoverArguments,
    arguments: &RunArguments,
    output: Output,
) -> Outcome<FailoverReport> {
    let site = Site::of(cluster, arguments.place(), output);
    let transport = site.transport().to_owned();
    let bench = Bench::prepare(&site, arguments, output).await?;
    // Kill the middle node, which clients try neither first nor last.
    let victim = cluster.nodes().len() / 2;
    let (name, client) = (cluster.nodes()[victim].name.clone(), bench.clients[0].clone());

    let course = Failover { bench: &bench, options, output };
    let peak = course.peak().await?;
    let load = course.load(peak.as_ref());
    let before = course.phase("normal load", load, options.push.calm).await?;

    let step = Step::begin(output, &format!("{name} is down"), options.push.away.as_secs());
    let away = course.begin(load, options.push.away);
    cluster.kill(victim).await?;
    away.wait(&step, Duration::ZERO).await;
    let away = away.finish().await;
    step.end(&format!("{} failed", units::count(away.failed())));
    if options.push.wipe {
        wipe(&cluster.directory().join(&name))?;
    }

    let mut together = Convergence::begin(&client).await;
    let begun = Instant::now();
    let back = course.begin(load, options.longest_return());
    cluster.start(victim)?;
    wait_until_ready(cluster, &[victim]).await?;
    let ready = begun.elapsed();
    let step = Step::begin(output, &format!("{name} is back"), options.longest_return().as_secs());
    let back = course.until_rebuilt(back, &client, &mut together, &step).await;
    step.end(&format!("{} failed", units::count(back.failed())));

    let step = Step::begin(output, "waiting for convergence", options.push.patience.as_secs());
    let has_converged = watch(&client, &mut together, begun, options.push.patience).await;
    step.end(if has_converged { "converged" } else { "NOT converged" });
    let check = check(&bench, output).await?;
    let alone = Alone::compare(&bench, cluster, victim, output).await?;
    Ok(FailoverReport {
        format: FORMAT,
        nodes: cluster.nodes().len(),
        transport,
        workload: options.workload,
        keys: options.keys.count(),
        connections: options.push.in_flight,
        wiped: options.push.wipe,
        killed: name,
        peak,
        before,
        away,
        back,
        ready_seconds: ready.as_secs_f64(),
        together: together.summary(has_converged),
        check,
        alone,
    })
}

struct Failover<'a> {
    bench: &'a Arc<Bench>,
    options: &'a FailoverArguments,
    output: Output,
}

impl Failover<'_> {
    /// Measures the peak if `--part` needs it.
    async fn peak(&self) -> Outcome<Option<Phase>> {
        let push = &self.options.push;
        if push.part.is_none() {
            return Ok(None);
        }
        let closed = Load { rate: None, in_flight: push.in_flight, within: self.bench.deadline };
        self.phase("peak", closed, push.calm).await.map(Some)
    }

    /// The load of all phases but the peak.
    fn load(&self, peak: Option<&Phase>) -> Load {
        let push = &self.options.push;
        let part = push.part.zip(peak);
        let rate = part.map(|(part, peak)| peak.good_per_second() * f64::from(part) / 100.0);
        let rate = rate.map(|rate| (rate as u64).max(1));
        Load { rate, in_flight: push.in_flight, within: self.bench.deadline }
    }

    fn begin(&self, load: Load, time: Duration) -> Running {
        Running::begin(self.bench, load, load.earliest(), Duration::ZERO, time)
    }

    async fn phase(&self, name: &str, load: Load, time: Duration) -> Outcome<Phase> {
        alone(name, self.bench, load, WARMUP.min(time / 2), time, self.output).await
    }

    /// Continues the load for its minimum time, and until a wiped node is rebuilt.
    async fn until_rebuilt(
        &self,
        mut running: Running,
        client: &Client,
        together: &mut Convergence,
        step: &Step,
    ) -> Phase {
        let (begun, push) = (Instant::now(), &self.options.push);
        while begun.elapsed() < self.options.longest_return() {
            sleep(POLL_INTERVAL).await;
            together.poll(client, begun.elapsed()).await;
            step.reach_saying(begun.elapsed().as_secs(), together.progress());
            if begun.elapsed() >= push.back && (!push.wipe || together.is_rebuilt()) {
                break;
            }
        }
        running.cut_short();
        running.finish().await
    }
}

/// Polls until the replicas have converged. Returns false on timeout.
async fn watch(
    client: &Client,
    together: &mut Convergence,
    begun: Instant,
    patience: Duration,
) -> bool {
    let has_converged = async || {
        together.poll(client, begun.elapsed()).await;
        if together.is_certain() { Ok(()) } else { Err(()) }
    };
    poll::until(patience, POLL_INTERVAL, has_converged).await.is_ok()
}

/// Removes a node's data, as if its disk had been replaced.
pub(super) fn wipe(directory: &Path) -> Outcome<()> {
    for data in ["log", "index"] {
        let path = directory.join(data);
        fs::remove_dir_all(&path).map_err(|error| Failure::file("remove", &path, &error))?;
    }
    Ok(())
}

/// The maximum number of missing keys listed.
const NAMED: usize = 20;

/// The result of reading the restarted node alone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
struct Alone {
    /// Keys compared. The node owns all of them.
    keys: u64,
    /// The number of keys for which the node's reply differs from a read of all owners.
    lacking: u64,
    /// The names of the first `NAMED` such keys.
    first_lacking: Vec<String>,
}

impl Alone {
    /// Reads the node's keys from all owners, kills the other nodes, reads the keys again, and compares the results.
    async fn compare(
        bench: &Arc<Bench>,
        cluster: &mut LocalCluster,
        node: usize,
        output: Output,
    ) -> Outcome<Alone> {
        let numbers = 0..bench.keys.given().min(MAX_KEYS);
        let owned = owned(bench, &bench.clients[0], id_of(cluster, node)?, numbers);
        let dots = |done: &GetDone| done.values.iter().map(|value| value.dot).collect::<Vec<Dot>>();
        let step = Step::begin(output, "reading the node alone", 2 * owned.len() as u64);
        let together =
            read(&bench.bucket(0), &owned, bench.owners().unwrap_or(1), &step, dots).await?;
        for other in (0..cluster.nodes().len()).filter(|other| *other != node) {
            cluster.kill(other).await?;
        }
        let client = Site::of(cluster, bench.options.place(), output).connect_to(&[node]).await?;
        let alone =
            read(&client.bucket_named(bench.bucket.clone()), &owned, 1, &step, dots).await?;
        let lacking = || owned.iter().filter(|key| together.get(*key) != alone.get(*key));
        let summary = Alone {
            keys: owned.len() as u64,
            lacking: lacking().count() as u64,
            first_lacking: lacking().take(NAMED).map(shown).collect(),
        };
        step.end(&format!("lacks {}", units::count(summary.lacking)));
        Ok(summary)
    }
}

/// A client that waits longer than this for an answer counts as hanging, in milliseconds.
const HUNG_MS: f64 = 10_000.0;

/// The `--json` document.
#[derive(Debug, Serialize)]
struct FailoverReport {
    format: u32,
    nodes: usize,
    transport: String,
    workload: Workload,
    /// Keys that were loaded.
    keys: u64,
    /// Connections to each node, and operations in flight.
    connections: u32,
    /// Whether the node's data was deleted before its restart.
    wiped: bool,
    /// The name of the killed node.
    killed: String,
    /// Measured only with `--part`.
    peak: Option<Phase>,
    before: Phase,
    away: Phase,
    back: Phase,
    /// The time from the restart until the node answered.
    ready_seconds: f64,
    together: Recovery,
    check: Check,
    alone: Alone,
}

impl FailoverReport {
    /// Fails if keys are lost, were reported as not found, have siblings, or have not reached the restarted node.
    fn verify(&self) -> Outcome<()> {
        self.check.verify()?;
        let damaged = |message| Err(Failure::new(ExitCode::Damaged, message));
        if self.wrong_not_founds() > 0 {
            let times = units::plural(self.wrong_not_founds(), "time");
            return damaged(format!(
                "reads returned a definite not-found for an existing key {times}"
            ));
        }
        if self.alone.lacking > 0 {
            let keys = units::plural(self.alone.lacking, "key");
            let first = self.alone.first_lacking.join(", ");
            return damaged(format!("{} lacks {keys} after its restart: {first}", self.killed));
        }
        if self.together.complete_seconds.is_none() {
            return Err(Failure::unavailable("the replicas did not converge within --patience"));
        }
        Ok(())
    }

    /// The phases during and after the outage.
    fn disrupted(&self) -> [&Phase; 2] {
        [&self.away, &self.back]
    }

    fn failures(&self, kind: &str) -> u64 {
        self.disrupted().iter().filter_map(|phase| phase.failures.get(kind)).sum()
    }

    fn wrong_not_founds(&self) -> u64 {
        self.failures(KEY_MISSING)
    }

    /// The p99 during recovery, relative to the p99 before the failure.
    fn slower(&self) -> f64 {
        self.back.p99_ms / self.before.p99_ms
    }

    /// A one-line summary of the effect on clients.
    fn row(&self) -> String {
        let gap = self.disrupted().iter().map(|phase| phase.write_gap_ms).fold(0.0, f64::max);
        let failed: u64 = self.disrupted().iter().map(|phase| phase.failed()).sum();
        let operations: u64 = self.disrupted().iter().map(|phase| phase.operations()).sum();
        let hung =
            self.disrupted().iter().map(|phase| phase.waited_longer(HUNG_MS)).max().unwrap_or(0);
        let longest =
            self.disrupted().into_iter().filter_map(|phase| phase.waits_ms.last()).copied();
        let complete = match self.together.complete_seconds {
            Some(seconds) => format!("the restarted node caught up after {seconds:.1} s"),
            None => "the restarted node did not catch up".to_owned(),
        };
        format!(
            "{:.2} s without a write; {} of {} operations failed; {hung} of {} connections hung for over {} s (longest wait \
             {:.1} s); {} gets of existing keys returned a definite not-found, and {} an uncertain one; {complete}",
            gap / 1e3,
            units::count(failed),
            units::count(operations),
            self.connections,
            HUNG_MS / 1e3,
            longest.fold(0.0, f64::max) / 1e3,
            units::count(self.wrong_not_founds()),
            units::count(self.failures(NOT_CERTAIN)),
        )
    }
}

fn print(report: &FailoverReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    output.line(&format!(
        "{}, {}: {} with {} killed{}",
        units::plural(report.nodes as u64, "node"),
        report.transport,
        report.workload.name(),
        style.name(&report.killed),
        if report.wiped { " and wiped" } else { "" },
    ))?;
    output.table(&phases(report))?;
    for (name, phase) in [("away", &report.away), ("back", &report.back)] {
        for (kind, count) in &phase.failures {
            output.line(&format!("{name}: {} failed: {kind}", units::count(*count)))?;
        }
    }
    let together = &report.together;
    let seconds = |time: Option<f64>| match time {
        Some(seconds) => format!("{seconds:.1} s"),
        None => "never".to_owned(),
    };
    output.line(&format!(
        "{} answered {:.1} s after its restart; it received {} ({:.0}/s at most), 99.9 % of them within {}, all within {}",
        report.killed,
        report.ready_seconds,
        units::plural(together.given, "record"),
        together.most_given_per_second,
        seconds(together.nearly_seconds),
        seconds(together.complete_seconds),
    ))?;
    if report.wiped {
        let filled = match together.filled_seconds {
            Some(seconds) => format!("the rebuild finished after {seconds:.1} s"),
            None => "the node did not report the end of its rebuild".to_owned(),
        };
        output.line(&format!(
            "{filled}; p99 during the rebuild was {:.2} times the normal p99",
            report.slower()
        ))?;
    }
    output.line(&format!(
        "restarted node alone: {} of {} out of date; whole cluster: {} read back, {}, {} missing",
        units::count(report.alone.lacking),
        units::plural(report.alone.keys, "key"),
        units::count(report.check.read),
        units::plural(report.check.siblings, "sibling"),
        units::count(report.check.missing),
    ))?;
    output.line(&format!("what clients saw: {}", report.row()))
}

fn phases(report: &FailoverReport) -> Table {
    let mut table = Table::new(&[
        ("phase", Align::Left),
        ("offered/s", Align::Right),
        ("done/s", Align::Right),
        ("p99 ms", Align::Right),
        ("longest ms", Align::Right),
        ("failed", Align::Right),
        ("no write for ms", Align::Right),
    ]);
    let peak = report.peak.iter().map(|peak| ("peak", peak));
    let others = [("normal", &report.before), ("away", &report.away), ("back", &report.back)];
    for (name, phase) in peak.chain(others) {
        table.row(vec![
            name.to_owned(),
            phase.load.rate.map_or_else(String::new, units::count),
            units::count(phase.per_second(|second| second.done) as u64),
            format!("{:.2}", phase.p99_ms),
            format!("{:.1}", phase.max_ms),
            units::count(phase.failed()),
            format!("{:.0}", phase.write_gap_ms),
        ]);
    }
    table
}
