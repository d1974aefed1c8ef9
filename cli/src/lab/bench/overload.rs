//! `kv bench overload`: offers more load than the nodes can serve, and checks the result ([`verdict`]).
//!
//! Four phases use the same keys: the peak (the best of several closed loops), normal load, overload, and immediately normal load again.
//! The last three are open loops. The first two have a warm-up.
//!
//! **Invariant:** the generator does not throttle itself. It allows as many operations in flight as are scheduled within one deadline, sets
//! no limit per connection, never retries, and reports if it fell behind.
//!
//! All phases use the same small number of connections, so that many requests share a packet. With many connections, the overload would
//! mostly measure the cost of packets.

mod memory;
#[cfg(target_os = "linux")]
mod processors;
mod verdict;

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use kvorum_client::Config;
use kvorum_client::limits::ANSWER_GRACE;
use tokio::join;

use crate::lab::bench::arguments::{
    ClusterArguments, KeyArguments, LoadArguments, Place, RunArguments, SECONDS_MIN,
};
use crate::lab::bench::dataset::{Bench, check};
use crate::lab::bench::overload::memory::MemoryMonitor;
use crate::lab::bench::overload::verdict::{Measurements, OverloadReport, flaw, print, verify};
use crate::lab::bench::report::Header;
use crate::lab::bench::site::{Site, at_site};
use crate::lab::bench::worker::{Load, Phase, Running, alone};
use crate::lab::bench::workload::Workload;
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

pub(super) const EXAMPLES: &str = "\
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
    workload: Workload,
    #[command(flatten)]
    push: OverloadLoad,
    #[command(flatten)]
    keys: KeyArguments,
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

impl OverloadArguments {
    /// Validates the arguments and converts them for the load generator.
    fn generator(&self) -> Outcome<RunArguments> {
        let least = Duration::from_secs(SECONDS_MIN);
        if self.push.calm < least || self.push.time < least {
            let message = format!(
                "--time and --calm must be at least {SECONDS_MIN}s, because results are compared second by second"
            );
            return Err(Failure::usage(message));
        }
        let push = &self.push;
        let load = LoadArguments::phased(push.most_in_flight(), push.connections, push.seed);
        let place = Place { cluster: &self.cluster, connection: &self.connection };
        RunArguments::single(self.workload, load, &self.keys, place)
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load")]
struct OverloadLoad {
    /// How long the overload lasts
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    time: Duration,
    /// How long normal load (40 % of the peak) is measured before and after the overload. Each peak measurement takes half as long, which
    /// should cover one or two index flushes
    #[arg(long, value_name = "TIME", default_value = "40s", value_parser = duration)]
    calm: Duration,
    /// Offered load as a multiple of the peak
    #[arg(long, value_name = "TIMES", default_value_t = 2, value_parser = clap::value_parser!(u32).range(2..=20))]
    factor: u32,
    /// Maximum latency at which an operation still counts as good
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = duration)]
    deadline: Duration,
    /// Concurrency levels at which to measure the peak; the best result counts
    #[arg(long, value_name = "COUNT,...", value_delimiter = ',', default_values_t = [64, 256, 1_024], value_parser = clap::value_parser!(u32).range(1..=10_000))]
    in_flight: Vec<u32>,
    /// Connections to each node
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    connections: u16,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

impl OverloadLoad {
    fn most_in_flight(&self) -> u32 {
        self.in_flight.iter().copied().max().unwrap_or(1)
    }

    fn warmup(&self) -> Duration {
        self.calm / 4
    }

    /// The duration of each peak measurement: a whole number of seconds, and long enough to average over.
    fn peak_time(&self) -> Duration {
        Duration::from_secs((self.calm.as_secs() / 2).max(SECONDS_MIN))
    }
}

/// Overloads the nodes.
pub(crate) async fn run(options: &OverloadArguments, output: Output) -> Outcome<ExitCode> {
    let arguments = options.generator()?;
    let report = at_site(arguments.place(), output, async |site| {
        measure(&site, options, &arguments, output).await
    });
    let report = report.await?;
    print(&report, output)?;
    report.verify().map(|()| ExitCode::Success)
}

/// Normal load, as a fraction of the peak.
const USUAL: f64 = 0.4;

/// Bounds the generator's memory: each operation in flight takes a few KiB.
const MAX_IN_FLIGHT: u64 = 100_000;

/// Overloads a cluster.
///
/// # Errors
/// When it cannot be reached, keys cannot be loaded or read again, or nothing succeeds at all.
async fn measure(
    site: &Site<'_>,
    options: &OverloadArguments,
    arguments: &RunArguments,
    output: Output,
) -> Outcome<OverloadReport> {
    let push = &options.push;
    let connections = usize::from(push.connections);
    let bench = Bench::prepare(site, arguments, output).await?;
    #[cfg(target_os = "linux")]
    processors::pin(site.pids().into_values());
    let watch = MemoryMonitor::begin(bench.clients[0].clone(), site.pids());

    let peaks = peaks(&bench, push, output).await?;
    let per_second = peaks.iter().map(Phase::good_per_second).fold(0.0, f64::max);
    let open = |rate: f64| {
        let in_flight = in_flight(push, rate).min(options.keys.count() / 2).max(1) as u32;
        Load { rate: Some((rate as u64).max(1)), in_flight, within: push.deadline }
    };
    // All operations may be in flight on one connection. Rejecting the excess is the node's job.
    let one_go = |config: Config| config.attempts(1).in_flight(MAX_IN_FLIGHT as usize);
    let eager = site.connect(connections, |config| one_go(config).deadline(push.deadline)).await?;
    let eager = Arc::new(bench.over(eager, push.deadline));
    let usual = open(per_second * USUAL);
    let before = alone("normal load", &eager, usual, push.warmup(), push.calm, output).await?;
    let calm_memory = watch.most();

    let step = Step::begin(output, "overload", push.time.as_secs());
    let too_much = open(per_second * f64::from(push.factor));
    let during = Running::begin(&eager, too_much, too_much.earliest(), Duration::ZERO, push.time);
    during.wait(&step, usual.lead()).await;
    step.end(&format!("{} due/s", units::count(too_much.rate.unwrap_or(0))));
    // There is no pause, because the time until recovery is measured.
    let again = push.calm.max(verdict::BACK_WITHIN * 2);
    let after = Running::begin(&eager, usual, during.until(), Duration::ZERO, again);
    let overloaded_memory = watch.most();
    let step = Step::begin(output, "normal load again", again.as_secs());
    let (during, ()) = join!(during.finish(), after.wait(&step, Duration::ZERO));
    step.end("");
    let memory = watch.end().await.since(&calm_memory, &overloaded_memory);
    let after = after.finish().await;

    let check = check(&bench, output).await?;
    let course = Measurements { peak: per_second, before, during, after, memory };
    Ok(OverloadReport {
        header: Header::of(site, &bench.clients[0]),
        workload: options.workload,
        factor: push.factor,
        deadline_seconds: push.deadline.as_secs_f64(),
        peaks,
        flaw: flaw(&course),
        criteria: verify(&course),
        course,
        check,
    })
}

/// The concurrency limit of an open loop: all operations scheduled within one deadline.
fn in_flight(push: &OverloadLoad, rate: f64) -> u64 {
    let lasts = push.deadline + ANSWER_GRACE;
    let due = (rate * lasts.as_secs_f64()) as u64 + u64::from(push.most_in_flight());
    due.min(MAX_IN_FLIGHT)
}

/// Runs a closed loop at each concurrency level, because the best level is not known in advance.
async fn peaks(bench: &Arc<Bench>, push: &OverloadLoad, output: Output) -> Outcome<Vec<Phase>> {
    let mut peaks = Vec::new();
    for in_flight in &push.in_flight {
        let load = Load { rate: None, in_flight: *in_flight, within: push.deadline };
        let name = format!("peak with {in_flight} in flight");
        let (warmup, time) = (push.warmup(), push.peak_time());
        peaks.push(alone(&name, bench, load, warmup, time, output).await?);
    }
    Ok(peaks)
}
