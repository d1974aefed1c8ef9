//! `kv bench beside`: measures how a large upload affects the latency of small requests.
//!
//! First each load is measured alone. Then a fraction of the small requests' peak is offered in an open loop, alternately without and with
//! an upload at full speed. Several short turns expose both cases to the same variations in machine speed.
//!
//! The upload has its own thread and connections, as a separate program would.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use kvorum_client::Bucket;
use kvorum_client::large::Progress;
use serde::Serialize;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::lab::bench::arguments::{
    ClusterArguments, KeyArguments, LoadArguments, Place, RunArguments, SECONDS_MIN,
};
use crate::lab::bench::dataset::{Bench, Check, check};
use crate::lab::bench::large::{failed, key, random_value};
use crate::lab::bench::recorder::median;
use crate::lab::bench::report::Header;
use crate::lab::bench::site::{Site, at_site};
use crate::lab::bench::threads::own_thread;
use crate::lab::bench::worker::{Load, Phase, alone};
use crate::lab::bench::workload::Workload;
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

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

impl BesideArguments {
    /// Validates the arguments and converts them for the load generator.
    fn small(&self) -> Outcome<RunArguments> {
        let TurnArguments { in_flight, time, .. } = self.turns;
        if time.as_secs() < SECONDS_MIN {
            return Err(Failure::usage(format!("--time must be at least {SECONDS_MIN}s")));
        }
        let load = LoadArguments::phased(in_flight, 1, 1);
        let place = Place { cluster: &self.cluster, connection: &self.connection };
        RunArguments::single(self.workload, load, &self.keys, place)
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load")]
struct TurnArguments {
    /// Rate of small requests, as a percentage of their peak
    #[arg(long, value_name = "PERCENT", default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..=100))]
    part: u32,
    /// Maximum number of concurrent small requests
    #[arg(long, value_name = "COUNT", default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    in_flight: u32,
    /// How long each measurement takes
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration)]
    time: Duration,
    /// Number of measurement pairs, each without and with the upload
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    turns: u32,
    /// Size of each large value, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 128, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    value_mib: u64,
    /// Upload through a node instead of directly to the fragment holders
    #[arg(long)]
    through_node: bool,
}

/// Runs the benchmark and reports how much the upload slowed small requests.
pub(crate) async fn run(options: &BesideArguments, output: Output) -> Outcome<ExitCode> {
    let small = options.small()?;
    let report = at_site(small.place(), output, async |site| {
        measure(&site, &options.turns, &small, output).await
    });
    let report = report.await?;
    print(&report, output)?;
    report.check.verify().map(|()| ExitCode::Success)
}

const WARMUP: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Serialize)]
struct BesideReport {
    #[serde(flatten)]
    header: Header,
    /// Small requests a second in a closed loop.
    peak_per_s: f64,
    /// Small requests a second offered in each turn.
    offered_per_s: u64,
    /// Upload throughput without small requests.
    upload_alone_mb_per_s: f64,
    turns: Vec<Turn>,
    check: Check,
}

/// Two consecutive measurements of the small requests: first without an upload, then with one.
#[derive(Debug, Clone, Serialize)]
struct Turn {
    alone: Phase,
    beside: Phase,
    upload_mb_per_s: f64,
}

/// Measures each load on its own, then runs the turns.
///
/// # Errors
/// Unavailable when keys or a large value cannot be written, or no small request succeeds.
async fn measure(
    site: &Site<'_>,
    options: &TurnArguments,
    arguments: &RunArguments,
    output: Output,
) -> Outcome<BesideReport> {
    let bench = Bench::prepare(site, arguments, output).await?;
    let client = site.connect(1, |config| config.direct(!options.through_node)).await?.remove(0);
    let uploader = Uploader {
        thread: own_thread("upload").map_err(|error| Failure::unavailable(error.to_string()))?,
        bucket: client.bucket_named(bench.bucket.clone()),
        value: random_value(options.value_mib),
        values: Arc::default(),
    };
    let small = async |name, load| alone(name, &bench, load, WARMUP, options.time, output).await;

    let closed = Load { rate: None, in_flight: options.in_flight, within: bench.deadline };
    let peak_per_s = small("peak of small requests", closed).await?.good_per_second();
    let step = Step::begin(output, "the upload alone", 1);
    let ((), upload_alone_mb_per_s) = uploader.during(sleep(WARMUP + options.time)).await?;
    step.end(&format!("{} MB/s", units::count(upload_alone_mb_per_s as u64)));

    let offered_per_s = ((peak_per_s * f64::from(options.part) / 100.0) as u64).max(1);
    let open = Load { rate: Some(offered_per_s), ..closed };
    let mut turns = Vec::new();
    for _ in 0..options.turns {
        let alone = small("small requests alone", open).await?;
        let (beside, upload_mb_per_s) = uploader.during(small("beside the upload", open)).await?;
        turns.push(Turn { alone, beside: beside?, upload_mb_per_s });
    }
    uploader.delete().await?;

    Ok(BesideReport {
        header: Header::of(site, &client),
        peak_per_s,
        offered_per_s,
        upload_alone_mb_per_s,
        turns,
        check: check(&bench, output).await?,
    })
}

/// Stores one large value after the other.
#[derive(Clone)]
struct Uploader {
    thread: Handle,
    bucket: Bucket,
    value: Bytes,
    /// The number of uploads started. Each has its own key, so that overwrites do not cause fragment GC during the measurement.
    values: Arc<AtomicU64>,
}

impl Uploader {
    /// Uploads while `other` runs, then finishes the current value. Also returns the MB/s reached while `other` ran.
    async fn during<T>(&self, other: impl Future<Output = T>) -> Outcome<(T, f64)> {
        let (is_over, bytes) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let upload = self.thread.spawn(self.clone().until(is_over.clone(), bytes.clone()));
        let begun = Instant::now();
        let done = other.await;
        let mb_per_s = bytes.load(Ordering::Relaxed) as f64 / begun.elapsed().as_secs_f64() / 1e6;
        is_over.store(true, Ordering::Relaxed);
        upload.await.map_err(|error| Failure::unavailable(error.to_string()))??;
        Ok((done, mb_per_s))
    }

    /// Uploads until `is_over`, counting the bytes in `stored`.
    async fn until(self, is_over: Arc<AtomicBool>, stored: Arc<AtomicU64>) -> Outcome<()> {
        while !is_over.load(Ordering::Relaxed) {
            let number = self.values.fetch_add(1, Ordering::Relaxed);
            let (before, stored) = (stored.load(Ordering::Relaxed), stored.clone());
            let put = self.bucket.put_from(key(number), self.value.clone()).watch(move |told| {
                if let Progress::Stored { bytes } = told {
                    stored.store(before + bytes, Ordering::Relaxed);
                }
            });
            put.send().await.map_err(|error| failed("put", number, &error))?;
        }
        Ok(())
    }

    async fn delete(self) -> Outcome<()> {
        for number in 0..self.values.load(Ordering::Relaxed) {
            let deleted = self.bucket.delete(key(number)).send().await;
            deleted.map_err(|error| failed("delete", number, &error))?;
        }
        Ok(())
    }
}

fn print(report: &BesideReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    output.line(&format!(
        "{}: {} small requests a second (peak: {})",
        report.header.text(output),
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

/// The median of the per-second p99 latencies. A single stall would dominate the p99 of a whole turn and hide the upload's effect.
fn usual_p99_ms(phase: &Phase) -> f64 {
    median(phase.seconds.iter().map(|second| second.p99_ms).collect())
}
