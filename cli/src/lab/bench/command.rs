//! `kv bench`: measures a cluster, or one that is started for it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{ArgAction, Args, Subcommand, ValueEnum};
use kvorum_client::Client;

use crate::lab::bench::report::{Cost, Report, RunReport};
use crate::lab::bench::site::{Place, at_site, with_own};
use crate::lab::bench::workload::{Distribution, Workload};
use crate::lab::bench::{self, Bench, Check, failover, overload};
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::write_text;
use crate::terminal::output::{Align, Output, Table, units};

pub(crate) mod beside;
pub(crate) mod large;
mod sizes;

pub(crate) use beside::BesideArguments;
pub(crate) use large::LargeArguments;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BenchVerb {
    /// Measure throughput, latency and resource use under a workload
    #[command(after_help = RUN_EXAMPLES)]
    Run(RunArguments),
    /// Offer twice the peak load and check that the nodes shed it and recover
    #[command(after_help = OVERLOAD_EXAMPLES)]
    Overload(OverloadArguments),
    /// Measure the throughput of large values and compare it with a plain file copy
    #[command(after_help = large::EXAMPLES)]
    Large(LargeArguments),
    /// Measure how much a large upload slows down small requests
    #[command(after_help = beside::EXAMPLES)]
    Beside(BesideArguments),
    /// Kill a node under load and measure the effect on clients and the recovery time
    #[command(after_help = FAILOVER_EXAMPLES)]
    Failover(FailoverArguments),
}

const RUN_EXAMPLES: &str = "\
Examples:
  kv bench run put get --nodes 3                 three temporary nodes, 64 in flight, 10 s per workload
  kv bench run ycsb-a ycsb-b --endpoint 127.0.0.1:7401 --time 60s --html report.html
  kv bench run put --nodes 3 --rate 5000         an open loop: 5,000 puts a second, however long each takes
  kv bench run new-keys --nodes 3 --count 1000000 --in-flight 256 --json
  kv bench run get mixed put --nodes 3 --keys 100k,1m
                                                 compare two data sizes, each on its own cluster

A put either creates a key or overwrites it with the context of its last reply. Each key has at most one write in flight.
At the end the keys are read back: a sibling (exit code 4) or a missing key (exit code 7) fails the run.
Keys start with bench/ and are not deleted; use --bucket to keep them apart from other data.
With several sizes, the clusters take turns: each runs every workload three times for --time. The report shows the
medians, and the throughput relative to the first size in the same turn.
";

/// How the generator reaches a cluster that it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Carrier {
    /// QUIC with mutual TLS
    Quic,
    /// TCP with mutual TLS
    Tls,
    /// TCP on loopback without TLS, as in kv dev
    Plain,
}

/// Arguments of `kv bench run`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("keys", sizes::as_list))]
pub(crate) struct RunArguments {
    /// Workloads to run in order, on the same keys
    #[arg(required = true, value_enum, value_name = "WORKLOAD")]
    pub(crate) workloads: Vec<Workload>,
    #[command(flatten)]
    pub(crate) load: LoadArguments,
    #[command(flatten)]
    pub(crate) keys: KeyArguments,
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// Write an HTML report with plots to this file
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub(crate) html: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load")]
pub(crate) struct LoadArguments {
    /// Maximum number of concurrent operations
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) in_flight: u32,
    /// Start operations at this fixed rate (open loop); latency counts from each operation's scheduled time
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(crate) rate: Option<u64>,
    /// Connections to each node
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub(crate) connections: u16,
    /// How long each workload is measured
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration, conflicts_with = "count")]
    pub(crate) time: Duration,
    /// Measure this many operations per workload instead of a fixed time
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// How long each workload runs before it is measured
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = duration)]
    pub(crate) warmup: Duration,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) seed: u64,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Keys and values")]
pub(crate) struct KeyArguments {
    /// Initial number of keys, such as 5000, 100k or 1m
    #[arg(id = "keys", long = "keys", value_name = "COUNT", default_value = "100000", action = ArgAction::Set, value_parser = sizes::key_count)]
    sizes: Vec<u64>,
    /// Skip loading: reuse the keys of an earlier run with the same --keys
    #[arg(long)]
    pub(crate) no_load: bool,
    /// Value size [default: 256; 1000 for YCSB]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub(crate) value_bytes: Option<u32>,
    /// Key distribution [default: uniform; for YCSB, the workload's own]
    #[arg(long, value_enum, value_name = "NAME")]
    pub(crate) distribution: Option<Distribution>,
    /// Bucket to use
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) bucket: String,
    /// Read quorum [default: the bucket's]
    #[arg(long, value_name = "COUNT")]
    pub(crate) r: Option<u8>,
    /// Write quorum [default: the bucket's]
    #[arg(long, value_name = "COUNT")]
    pub(crate) w: Option<u8>,
    /// Use strict quorums: count only owners, not fallbacks
    #[arg(long)]
    pub(crate) strict: bool,
}

impl KeyArguments {
    /// The initial number of keys. If `kv bench run` was given several sizes, the first one.
    pub(crate) fn count(&self) -> u64 {
        self.sizes[0]
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Temporary cluster")]
pub(crate) struct ClusterArguments {
    /// Start this many local nodes for the run, and remove them afterwards
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["endpoints", "config"], value_parser = clap::value_parser!(u16).range(1..=50))]
    pub(crate) nodes: Option<u16>,
    /// Client transport to those nodes
    #[arg(long, value_enum, value_name = "NAME", default_value = "quic", requires = "nodes")]
    pub(crate) transport: Carrier,
    /// Data directory of those nodes [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR", requires = "nodes")]
    pub(crate) dir: Option<PathBuf>,
    /// First port of those nodes; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 0, requires = "nodes")]
    pub(crate) port_base: u16,
}

impl RunArguments {
    /// Checks that there are enough keys for the writes in flight.
    pub(crate) fn check(&self) -> Outcome<()> {
        let writes = self.workloads.iter().any(|workload| workload.mix().overwrites());
        if writes && u64::from(self.load.in_flight) * 2 > self.keys.count() {
            let needed = u64::from(self.load.in_flight) * 2;
            return Err(Failure::usage(format!(
                "{} keys are too few for {} in flight: each key takes one write at a time",
                self.keys.count(),
                self.load.in_flight
            ))
            .advise(format!("Use --keys {needed} or more.")));
        }
        Ok(())
    }

    /// Where it happens.
    pub(crate) fn place(&self) -> Place<'_> {
        Place { cluster: &self.cluster, connection: &self.connection }
    }

    /// The value size, which is the same for loading and for all workloads.
    pub(crate) fn value_bytes(&self) -> usize {
        let usual = self.workloads.first().map_or(256, |workload| workload.value_bytes());
        self.keys.value_bytes.map_or(usual, |bytes| bytes as usize)
    }
}

/// The minimum duration of a measurement.
const SECONDS_MIN: u64 = 3;

const OVERLOAD_EXAMPLES: &str = "\
Examples:
  kv bench overload --nodes 3                    three temporary nodes, 30 s at twice their peak
  kv bench overload --nodes 3 --time 5m --json   five minutes, for a script
  kv bench overload get --endpoint 127.0.0.1:7401 --factor 4

The run first measures peak throughput: the best of several closed loops, each after a warm-up. It then offers 40 % of
the peak, --factor times the peak for --time, and 40 % again. These phases are open loops without retries. An operation
is good if it succeeds within --deadline of its scheduled time.
The run passes (exit code 0) if excess requests were promptly rejected as overloaded, memory stayed within its bound,
goodput was at least 80 % of the peak, and the nodes recovered within 5 s. Otherwise the exit code is 13. It is also 13
if the nodes were not overloaded or the load generator fell behind.
";

/// Arguments of `kv bench overload`.
#[derive(Debug, Clone, Args)]
pub(crate) struct OverloadArguments {
    /// Workload to run
    #[arg(value_enum, value_name = "WORKLOAD", default_value = "put")]
    pub(crate) workload: Workload,
    #[command(flatten)]
    pub(crate) push: PushArguments,
    #[command(flatten)]
    pub(crate) keys: KeyArguments,
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load")]
pub(crate) struct PushArguments {
    /// How long the overload lasts
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    pub(crate) time: Duration,
    /// How long normal load (40 % of the peak) is measured before and after the overload. Each peak measurement takes half as long, which
    /// should cover one or two index flushes
    #[arg(long, value_name = "TIME", default_value = "40s", value_parser = duration)]
    pub(crate) calm: Duration,
    /// Offered load as a multiple of the peak
    #[arg(long, value_name = "TIMES", default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=20))]
    pub(crate) factor: u32,
    /// Maximum latency at which an operation still counts as good
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration)]
    pub(crate) deadline: Duration,
    /// Concurrency levels at which to measure the peak; the best result counts
    #[arg(long, value_name = "COUNT,...", value_delimiter = ',', default_values_t = [64, 256, 1_024], value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) in_flight: Vec<u32>,
    /// Connections to each node
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub(crate) connections: u16,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) seed: u64,
}

impl PushArguments {
    pub(crate) fn most_in_flight(&self) -> u32 {
        self.in_flight.iter().copied().max().unwrap_or(1)
    }

    pub(crate) fn warmup(&self) -> Duration {
        self.calm / 4
    }

    /// How long each measurement of the peak takes: whole seconds, and enough for a mean.
    pub(crate) fn peak_time(&self) -> Duration {
        Duration::from_secs((self.calm.as_secs() / 2).max(SECONDS_MIN))
    }
}

impl OverloadArguments {
    /// Validates the arguments and converts them for the load generator.
    pub(crate) fn run(&self) -> Outcome<RunArguments> {
        let least = Duration::from_secs(SECONDS_MIN);
        if self.push.calm < least || self.push.time < least {
            let message = format!(
                "--time and --calm must be at least {SECONDS_MIN}s, because results are compared second by second"
            );
            return Err(Failure::usage(message));
        }
        let options = RunArguments {
            workloads: vec![self.workload],
            load: LoadArguments {
                in_flight: self.push.most_in_flight(),
                rate: None,
                connections: self.push.connections,
                time: self.push.calm,
                count: None,
                warmup: self.push.warmup(),
                seed: self.push.seed,
            },
            keys: self.keys.clone(),
            cluster: self.cluster.clone(),
            html: None,
            connection: self.connection.clone(),
        };
        options.check().map(|()| options)
    }
}

const FAILOVER_EXAMPLES: &str = "\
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
    pub(crate) workload: Workload,
    #[command(flatten)]
    pub(crate) push: FailureArguments,
    #[command(flatten)]
    pub(crate) keys: KeyArguments,
    #[command(flatten)]
    cluster: OwnCluster,
    /// How long an operation may take, retries included
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration)]
    pub(crate) timeout: Duration,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Temporary cluster")]
struct OwnCluster {
    /// Start this many local nodes for the run, and remove them afterwards
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(2..=50))]
    pub(crate) nodes: u16,
    /// Client transport to those nodes
    #[arg(long, value_enum, value_name = "NAME", default_value = "quic")]
    pub(crate) transport: Carrier,
    /// Data directory of those nodes [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// First port of those nodes; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    pub(crate) port_base: u16,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load and failure")]
pub(crate) struct FailureArguments {
    /// How long to measure before the failure; with --part, also how long to measure the peak
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    pub(crate) calm: Duration,
    /// How long the node stays down
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = duration)]
    pub(crate) away: Duration,
    /// How long the load continues after the restart; with --wipe, at least until the node is rebuilt
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    pub(crate) back: Duration,
    /// How long to wait for the replicas to converge
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    pub(crate) patience: Duration,
    /// Delete the node's data before restarting it
    #[arg(long)]
    pub(crate) wipe: bool,
    /// Offer this percentage of the peak at a fixed rate, instead of saturating the nodes
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) part: Option<u32>,
    /// Connections to each node, and maximum number of concurrent operations
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) in_flight: u32,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) seed: u64,
}

impl FailoverArguments {
    /// The maximum duration of the load after the restart.
    pub(crate) fn longest_return(&self) -> Duration {
        match self.push.wipe {
            true => self.push.back.max(self.push.patience),
            false => self.push.back,
        }
    }

    /// Validates the arguments and converts them for the load generator.
    pub(crate) fn run(&self) -> Outcome<RunArguments> {
        let OwnCluster { nodes, transport, dir, port_base } = self.cluster.clone();
        let options = RunArguments {
            workloads: vec![self.workload],
            load: LoadArguments {
                in_flight: self.push.in_flight,
                rate: None,
                connections: 1,
                time: self.push.calm,
                count: None,
                warmup: Duration::ZERO,
                seed: self.push.seed,
            },
            keys: self.keys.clone(),
            cluster: ClusterArguments { nodes: Some(nodes), transport, dir, port_base },
            html: None,
            connection: ConnectionArguments {
                endpoints: Vec::new(),
                config: None,
                token_file: None,
                timeout: self.timeout,
            },
        };
        options.check().map(|()| options)
    }
}

/// The version of what `--json` prints.
const FORMAT: u32 = 1;

/// Runs the workloads.
pub(crate) async fn run(options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    if options.keys.sizes.len() > 1 {
        return sizes::run(options, output).await;
    }
    options.check()?;
    let report = at_site(options.place(), output, async |site| {
        let clients = site.connect(options.load.connections.into(), |config| config).await?;
        measure(clients, site.transport(), options, output).await
    });
    let report = report.await?;
    if let Some(path) = &options.html {
        write_text(path, &report.page())?;
        output.remark(&format!("the page is in {}", path.display()));
    }
    say(&report, output)?;
    report.check.judge().map(|()| ExitCode::Success)
}

/// Overloads the nodes.
pub(crate) async fn overload(options: &OverloadArguments, output: Output) -> Outcome<ExitCode> {
    let arguments = options.run()?;
    let report = at_site(arguments.place(), output, async |site| {
        overload::run(&site, options, &arguments, output).await
    });
    let report = report.await?;
    overload::say(&report, output)?;
    report.judge().map(|()| ExitCode::Success)
}

/// Kills a node under load.
pub(crate) async fn failover(options: &FailoverArguments, output: Output) -> Outcome<ExitCode> {
    let arguments = options.run()?;
    let report = with_own(arguments.place(), options.cluster.nodes, async |cluster| {
        failover::run(cluster, options, &arguments, output).await
    });
    let report = report.await?;
    failover::say(&report, output)?;
    report.judge().map(|()| ExitCode::Success)
}

async fn measure(
    clients: Vec<Client>,
    transport: &str,
    options: &RunArguments,
    output: Output,
) -> Outcome<RunReport> {
    let topology = clients[0].topology();
    let bench = Arc::new(Bench::new(clients, options)?);
    if !options.keys.no_load {
        bench::load(&bench, output).await?;
    }
    let mut workloads = Vec::new();
    for workload in &options.workloads {
        workloads.push(bench::run(&bench, *workload, output).await?);
    }
    let check = bench::check(&bench, output).await?;
    Ok(RunReport {
        format: FORMAT,
        cluster: topology.cluster.to_string(),
        nodes: topology.nodes.len(),
        transport: transport.to_owned(),
        workloads,
        check,
    })
}

fn say(report: &RunReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    output.line(&format!(
        "cluster {} of {}, {}",
        style.name(&report.cluster),
        units::plural(report.nodes as u64, "node"),
        report.transport
    ))?;
    output.table(&operations(&report.workloads))?;
    output.line("")?;
    output.table(&servers(&report.workloads))?;
    for workload in &report.workloads {
        for remark in workload.remarks() {
            let name = workload.settings.workload.name();
            output.line(&style.warn(&format!("{name}: {remark}")))?;
        }
    }
    output.line(&read_again(&report.check))
}

fn read_again(check: &Check) -> String {
    format!(
        "{} of {} read back: {}, {} missing",
        units::count(check.read),
        units::plural(check.keys, "key"),
        units::plural(check.siblings, "sibling"),
        units::count(check.missing)
    )
}

fn operations(workloads: &[Report]) -> Table {
    let mut table = Table::new(&[
        ("workload", Align::Left),
        ("operation", Align::Left),
        ("per second", Align::Right),
        ("p50 ms", Align::Right),
        ("p90 ms", Align::Right),
        ("p99 ms", Align::Right),
        ("p99.9 ms", Align::Right),
        ("max ms", Align::Right),
        ("failed", Align::Right),
    ]);
    for report in workloads {
        for operation in &report.operations {
            let latency = &operation.latency_ms;
            let mut row = vec![
                report.settings.workload.name(),
                operation.name.to_owned(),
                units::count(operation.per_second.round() as u64),
            ];
            let latencies = [latency.p50, latency.p90, latency.p99, latency.p999, latency.max];
            row.extend(latencies.map(|ms| format!("{ms:.2}")));
            row.push(units::count(operation.failures.values().sum()));
            table.row(row);
        }
    }
    table
}

/// Formats a metric that may be unknown.
fn number(value: Option<f64>, digits: usize) -> String {
    value.map_or_else(|| "not known".to_owned(), |value| format!("{value:.digits$}"))
}

fn servers(workloads: &[Report]) -> Table {
    let mut table = Table::new(&[
        ("workload", Align::Left),
        ("load", Align::Left),
        ("CPU/op µs", Align::Right),
        ("CPUs", Align::Right),
        ("generator", Align::Right),
        ("syncs/s", Align::Right),
        ("sync p50 ms", Align::Right),
        ("p99 ms", Align::Right),
        ("writes/sync", Align::Right),
        ("to peers/s", Align::Right),
        ("memory", Align::Right),
        ("backlog", Align::Right),
    ]);
    for report in workloads {
        let all: &Cost = &report.servers.all;
        let settings = &report.settings;
        let bytes = |value: Option<f64>| {
            value.map_or_else(|| "not known".to_owned(), |value| units::bytes(value as u64))
        };
        let load = match settings.rate {
            Some(rate) => format!("{} due/s", units::count(rate)),
            None => format!("{} in flight", units::count(settings.in_flight.into())),
        };
        table.row(vec![
            settings.workload.name(),
            load,
            number(report.servers.cpu_us_per_operation, 1),
            number(all.cpu_cores, 2),
            number(Some(report.generator_cores), 2),
            number(all.syncs_per_second, 0),
            number(all.sync_p50_ms, 2),
            number(all.sync_p99_ms, 2),
            number(all.records_per_sync, 1),
            bytes(all.peer_bytes_per_second),
            bytes(all.resident_bytes),
            number(all.index_backlog, 0),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::{operations, servers};
    use crate::lab::bench::report::samples::report;
    use crate::terminal::output::Style;

    #[test]
    fn every_operation_has_a_line_and_unknown_costs_say_so() {
        let reports = [report()];
        let lines = operations(&reports).lines(Style::plain());
        assert_eq!(lines.len(), 2);
        assert!(lines[1].starts_with("get") && lines[1].contains("100"), "{}", lines[1]);
        let lines = servers(&reports).lines(Style::plain());
        assert!(lines[1].contains("64 in flight") && lines[1].contains("not known"), "{lines:?}");
    }
}
