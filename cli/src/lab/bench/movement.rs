//! `kv bench move`: measures how fast data reaches a node in a replacement, a join, a rebuild or a catch-up.
//!
//! Each [`trial`] has a new cluster. Several binaries take turns, because a machine's speed drifts, and all get the same load. The report
//! gives each binary's medians.

mod trial;
mod watch;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Arg, Args, ValueEnum};
use serde::Serialize;

use crate::lab::bench::arguments::{
    Carrier, ClusterArguments, KeyArguments, LoadArguments, Place, RunArguments, key_count,
};
use crate::lab::bench::movement::trial::{Measured, measure};
use crate::lab::bench::recorder::median;
use crate::lab::bench::report::{FORMAT, number};
use crate::lab::bench::site::with_clusters;
use crate::lab::bench::workload::Workload;
use crate::lab::local::process::own_binary;
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv bench move replace --keys 1m                replace one of three idle temporary nodes
  kv bench move join --add 2 --part 40           three nodes become five, at 40 % of the peak
  kv bench move join --keys 0                    the fixed cost of a layout change
  kv bench move rebuild --baseline ./kv-old --turns 3 --json
                                                 compare with another release, in turns

Afterwards each receiving node is read alone, and the same number of bytes is copied into plain synced files.
The exit code is 7 if a key has not arrived or was wrongly reported as not found, and 3 if the data does not move within
--patience. With --json, -v prints the progress.
";

/// The reason for which data moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Event {
    /// A new node replaces a running one
    Replace,
    /// New nodes take their share of the data
    Join,
    /// A killed node restarts with an empty disk
    Rebuild,
    /// A killed node restarts and gets the writes that it missed
    CatchUp,
}

/// Arguments of `kv bench move`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("keys", with_zero), mut_arg("no_load", |flag| flag.hide(true)))]
pub(crate) struct MoveArguments {
    /// What makes the data move
    #[arg(value_enum, value_name = "EVENT")]
    event: Event,
    /// Initial number of temporary nodes
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = clap::value_parser!(u16).range(3..=50))]
    nodes: u16,
    /// For join: the number of new nodes
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=50))]
    add: u16,
    /// For rebuild and catch-up: how long the node stays down
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    away: Duration,
    /// For catch-up: new keys to write just before the restart, in addition to the load
    #[arg(long, value_name = "COUNT", default_value = "1000", value_parser = key_count)]
    missed: u64,
    /// For rebuild: also store this many values of 64 MiB, and wait for the node's fragments
    #[arg(long, value_name = "COUNT", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=100_000))]
    large: u64,
    /// Run the mixed workload at this percentage of the first cluster's peak [default: no load]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    part: Option<u32>,
    /// Run the mixed workload at this rate instead
    #[arg(long, value_name = "PER_SECOND", conflicts_with = "part", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    rate: Option<u64>,
    /// Connections to each node, and maximum number of concurrent operations
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    in_flight: u16,
    /// How long to measure the peak and the normal load; without load, the pause before the event
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    calm: Duration,
    /// Also measure nodes that run this kv binary, first in each turn
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// How often to measure each binary; the report shows the medians
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=100))]
    turns: u16,
    /// The number of partitions
    #[arg(long, value_name = "COUNT", default_value_t = kvorum_ring::limits::DEFAULT_PARTITIONS)]
    partitions: u32,
    /// How long the data may take to move
    #[arg(long, value_name = "TIME", default_value = "60m", value_parser = duration)]
    patience: Duration,
    /// How long an operation may take, retries included
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    keys: KeyArguments,
}

fn with_zero(keys: Arg) -> Arg {
    keys.value_parser(|text: &str| if text == "0" { Ok(0) } else { key_count(text) })
}

impl MoveArguments {
    /// Validates the arguments and converts them for the load generator, with nodes that run `program`.
    fn generator(&self, program: &Path) -> Outcome<RunArguments> {
        let is_loaded = self.part.is_some() || self.rate.is_some();
        if is_loaded && self.calm < Duration::from_secs(1) {
            return Err(Failure::usage("--calm must be at least 1s to measure a load"));
        }
        if self.large > 0 && (self.event != Event::Rebuild || self.nodes != 3) {
            return Err(Failure::usage("--large needs the event rebuild and three nodes"));
        }
        if self.keys.no_load {
            return Err(Failure::usage("--no-load is not possible: each cluster starts empty"));
        }
        let cluster = &ClusterArguments {
            nodes: Some(self.nodes),
            transport: Carrier::Quic,
            dir: None,
            port_base: 0,
            program: Some(program.to_owned()),
            partitions: Some(self.partitions),
        };
        let (endpoints, timeout) = (Vec::new(), self.timeout);
        let connection =
            &ConnectionArguments { endpoints, config: None, token_file: None, timeout };
        // A read-only workload needs neither a minimum of keys nor memory for their contexts.
        let (workload, connections) =
            if is_loaded { (Workload::Mixed, self.in_flight) } else { (Workload::Get, 1) };
        let load = LoadArguments::phased(self.in_flight.into(), connections, 1);
        // The trial loads the keys itself, in batches.
        let keys = KeyArguments { no_load: true, ..self.keys.clone() };
        RunArguments::single(workload, load, &keys, Place { cluster, connection })
    }
}

/// Measures each binary in turns.
pub(crate) async fn run(options: &MoveArguments, output: Output) -> Outcome<ExitCode> {
    let programs = options.baseline.iter().cloned().chain([own_binary()?]);
    let mut binaries: Vec<Binary> =
        programs.map(|path| Binary { path, ..Binary::default() }).collect();
    let mut rate = options.rate;
    for turn in 1..=options.turns {
        for binary in &mut binaries {
            let arguments = options.generator(&binary.path)?;
            let title = format!("turn {turn} of {}: {}", options.turns, binary.path.display());
            match output.is_json() {
                true => output.detail(|| title),
                false => output.remark(&title),
            }
            let places = [arguments.place()];
            let measured = with_clusters(&places, options.nodes, async |clusters| {
                measure(&mut clusters[0], options, &arguments, &mut rate, output).await
            });
            binary.add(measured.await?);
        }
    }
    let (event, nodes, keys) = (options.event, options.nodes, options.keys.count());
    let report = MoveReport { format: FORMAT, event, nodes, keys, offered_per_s: rate, binaries };
    match output.is_json() {
        true => output.json(&report)?,
        false => output.table(&table(&report.binaries))?,
    }
    Ok(ExitCode::Success)
}

/// The `--json` document.
#[derive(Serialize)]
struct MoveReport {
    format: u32,
    event: Event,
    nodes: u16,
    keys: u64,
    offered_per_s: Option<u64>,
    /// The baseline, if there is one, and then the running binary.
    binaries: Vec<Binary>,
}

#[derive(Default, Serialize)]
struct Binary {
    path: PathBuf,
    /// Those of the [`RESULTS`] that apply.
    medians: BTreeMap<&'static str, f64>,
    turns: Vec<Measured>,
}

impl Binary {
    fn add(&mut self, measured: Measured) {
        self.turns.push(measured);
        for (name, _, _, result) in RESULTS {
            let values: Vec<f64> = self.turns.iter().filter_map(result).collect();
            if !values.is_empty() {
                self.medians.insert(name, median(values));
            }
        }
    }
}

/// A result's name in JSON, its label and decimal places in text, and its value.
type Row = (&'static str, &'static str, usize, fn(&Measured) -> Option<f64>);

const RESULTS: [Row; 14] = [
    ("records", "records moved", 0, |it| Some(it.records as f64)),
    ("copy_seconds", "copying, s", 2, |it| Some(it.times.copy_seconds)),
    ("handover_seconds", "handing over, s", 2, |it| it.times.handover_seconds),
    ("total_seconds", "total, s", 2, |it| Some(it.times.total_seconds)),
    ("planned_seconds", "the plan's estimate, s", 0, |it| it.planned_seconds),
    ("mb_per_s", "copying, MB/s", 2, |it| it.mb_per_s(it.times.copy_seconds)),
    ("plain_copy_mb_per_s", "plain copy, MB/s", 2, |it| it.mb_per_s(it.plain_copy_seconds?)),
    ("share_of_plain_copy", "share of the plain copy's speed", 3, |it| {
        Some(it.plain_copy_seconds? / it.times.copy_seconds)
    }),
    ("nodes_cpu_seconds", "CPU time of all nodes, s", 2, |it| Some(it.nodes_cpu_seconds)),
    ("p99_before_ms", "p99 before, ms", 1, |it| Some(it.before.as_ref()?.p99_ms)),
    ("p99_during_ms", "p99 during, ms", 1, |it| Some(it.during.as_ref()?.p99_ms)),
    ("failed", "operations failed", 0, |it| Some(it.during.as_ref()?.failed() as f64)),
    ("unbegun", "operations never sent", 0, |it| Some(it.during.as_ref()?.unbegun as f64)),
    ("verified", "records verified", 0, |it| Some(it.verified as f64)),
];

fn table(binaries: &[Binary]) -> Table {
    let titles: &[&str] =
        if binaries.len() > 1 { &["baseline", "this kv", "baseline / this"] } else { &["this kv"] };
    let mut columns = vec![("median", Align::Left)];
    columns.extend(titles.iter().map(|title| (*title, Align::Right)));
    let mut table = Table::new(&columns);
    for (name, label, digits, _) in RESULTS {
        let values = binaries.iter().map(|binary| binary.medians.get(name).copied());
        let Some(values) = values.collect::<Option<Vec<f64>>>() else { continue };
        let mut row = vec![label.to_owned()];
        row.extend(values.iter().map(|value| number(Some(*value), digits)));
        if let [baseline, own] = values[..] {
            row.push(if own > 0.0 { format!("{:.2}", baseline / own) } else { String::new() });
        }
        table.row(row);
    }
    table
}
