//! `kv bench beside`: how much longer small requests take while a large value is stored.

use std::time::Duration;

use clap::Args;

use super::{ClusterArguments, KeyArguments, LoadArguments, RunArguments, SECONDS_MIN};
use crate::lab::bench::beside::{self, BesideReport, Turn};
use crate::lab::bench::recorder::median;
use crate::lab::bench::site::at_site;
use crate::lab::bench::worker::Phase;
use crate::lab::bench::workload::Workload;
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv bench beside --nodes 3                      small puts at 40 % of their peak, without and with an upload
  kv bench beside get --nodes 3 --through-node
  kv bench beside --endpoint 127.0.0.1:7401 --part 10 --json

Small requests run in an open loop, so latency counts from their scheduled time. The upload runs as fast as the nodes
allow, and needs disk space for the whole run. Its keys start with bench/large/ and are deleted at the end.
";

/// Arguments of `kv bench beside`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("transport", |transport| transport.default_value("tls")))]
pub(crate) struct BesideArguments {
    /// Workload of the small requests
    #[arg(value_enum, value_name = "WORKLOAD", default_value = "put")]
    workload: Workload,
    #[command(flatten)]
    turns: TurnArguments,
    #[command(flatten)]
    keys: KeyArguments,
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load")]
pub(crate) struct TurnArguments {
    /// Rate of small requests, as a percentage of their peak
    #[arg(long, value_name = "PERCENT", default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) part: u32,
    /// Maximum number of concurrent small requests
    #[arg(long, value_name = "COUNT", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub(crate) in_flight: u32,
    /// How long each measurement takes
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    pub(crate) time: Duration,
    /// Number of measurement pairs, each without and with the upload
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) turns: u32,
    /// Size of each large value, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 128, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    pub(crate) value_mib: u64,
    /// Upload through a node instead of directly to the fragment holders
    #[arg(long)]
    pub(crate) through_node: bool,
}

impl BesideArguments {
    /// Validates the arguments and converts them for the load generator.
    fn small(&self) -> Outcome<RunArguments> {
        let TurnArguments { in_flight, time, .. } = self.turns;
        if time.as_secs() < SECONDS_MIN {
            return Err(Failure::usage(format!("--time must be at least {SECONDS_MIN}s")));
        }
        let (rate, count, warmup) = (None, None, Duration::ZERO);
        let options = RunArguments {
            workloads: vec![self.workload],
            load: LoadArguments { in_flight, rate, connections: 1, time, count, warmup, seed: 1 },
            keys: self.keys.clone(),
            cluster: self.cluster.clone(),
            html: None,
            connection: self.connection.clone(),
        };
        options.check().map(|()| options)
    }
}

/// Measures, and says what the upload has cost.
pub(crate) async fn run(options: &BesideArguments, output: Output) -> Outcome<ExitCode> {
    let small = options.small()?;
    let report = at_site(small.place(), output, async |site| {
        beside::run(&site, &options.turns, &small, output).await
    });
    let report = report.await?;
    say(&report, output)?;
    report.check.judge().map(|()| ExitCode::Success)
}

fn say(report: &BesideReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    output.line(&format!(
        "cluster {} of {}, {}: {} small requests a second (peak: {})",
        output.style().name(&report.cluster),
        units::plural(report.nodes as u64, "node"),
        report.transport,
        units::count(report.offered_per_s),
        units::count(report.peak_per_s as u64),
    ))?;
    output.table(&turns(&report.turns))?;
    let of_turns = |figure: fn(&Turn) -> f64| median(report.turns.iter().map(figure).collect());
    output.line(&format!(
        "median of all turns: the upload multiplies p99 by {:.2} ({:.2} in a typical second) and reaches {} of its standalone {:.0} MB/s",
        of_turns(|turn| turn.beside.p99_ms / turn.alone.p99_ms),
        of_turns(|turn| usual_p99_ms(&turn.beside) / usual_p99_ms(&turn.alone)),
        units::percent(of_turns(|turn| turn.upload_mb_per_s) / report.upload_alone_mb_per_s),
        report.upload_alone_mb_per_s,
    ))
}

fn turns(turns: &[Turn]) -> Table {
    let columns =
        ["p99 ms alone", "with upload", "typical second", "with upload", "upload MB/s", "failed"];
    let mut table = Table::new(&columns.map(|name| (name, Align::Right)));
    for Turn { alone, beside, upload_mb_per_s } in turns {
        let figures = [
            alone.p99_ms,
            beside.p99_ms,
            usual_p99_ms(alone),
            usual_p99_ms(beside),
            *upload_mb_per_s,
        ];
        let figures = figures.map(|figure| format!("{figure:.1}"));
        table.row([&figures[..], &[units::count(alone.failed() + beside.failed())]].concat());
    }
    table
}

/// The p99 of the median second. A single stall dominates the p99 of a whole turn and would hide the upload's effect.
fn usual_p99_ms(phase: &Phase) -> f64 {
    median(phase.seconds.iter().map(|second| second.p99_ms).collect())
}
