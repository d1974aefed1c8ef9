//! `kv bench run`: runs workloads one after the other, and reports throughput, latency and resource use.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};

use crate::lab::bench::arguments::RunArguments;
use crate::lab::bench::dataset::{Bench, check};
use crate::lab::bench::recorder::Recorder;
use crate::lab::bench::report::{
    Cost, Costs, Header, Report, RunReport, Settings, TIMEOUT, follow, number, read_again,
};
use crate::lab::bench::site::{Site, at_site};
use crate::lab::bench::threads::own_cpu;
use crate::lab::bench::worker::{Bound, FINE, Pace, Work};
use crate::lab::bench::workload::Workload;
use crate::state::metrics::Moment;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::write_text;
use crate::terminal::output::{Align, Output, Step, Table, units};

pub(super) const EXAMPLES: &str = "\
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

/// Runs the workloads.
pub(crate) async fn run(options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    options.check()?;
    let report =
        at_site(options.place(), output, async |site| measure(&site, options, output).await);
    let report = report.await?;
    if let Some(path) = &options.html {
        write_text(path, &report.page())?;
        output.remark(&format!("the page is in {}", path.display()));
    }
    print(&report, output)?;
    report.check.verify().map(|()| ExitCode::Success)
}

async fn measure(site: &Site<'_>, options: &RunArguments, output: Output) -> Outcome<RunReport> {
    let bench = Bench::prepare(site, options, output).await?;
    let mut workloads = Vec::new();
    for workload in &options.workloads {
        workloads.push(run_workload(&bench, *workload, output).await?);
    }
    let check = check(&bench, output).await?;
    Ok(RunReport { header: Header::of(site, &bench.clients[0]), workloads, check })
}

/// Time allowed for operations to finish after the measurement; longer than the default deadline. An open loop still starts overdue ones.
const DRAIN: Duration = Duration::from_secs(15);

/// Runs one workload.
///
/// # Errors
/// Unavailable when nothing succeeded.
pub(crate) async fn run_workload(
    bench: &Bench,
    workload: Workload,
    output: Output,
) -> Outcome<Report> {
    let load = &bench.options.load;
    let begin = Instant::now();
    let from = begin + load.warmup;
    let (bound, until) = match load.count {
        None => (Bound::Until(from + load.time), Some(from + load.time)),
        Some(count) => (Bound::Count { from, count }, None),
    };
    let pace = match load.rate {
        None => Pace::closed(begin, bound),
        Some(rate) => Pace::open(begin, bound, rate, FINE),
    };
    let work = Arc::new(Work::new(bench, workload, pace, Recorder::new(from, until)));
    let redrawn = bench.keys.redrawn();
    let mut workers = JoinSet::new();
    for worker in 0..load.in_flight {
        let bucket = bench.bucket(worker as usize);
        let seed = load.seed.wrapping_mul(1_000_003).wrapping_add(u64::from(worker));
        workers.spawn(Arc::clone(&work).run(bucket, seed));
    }
    let client = &bench.clients[0];
    sleep_until(from.into()).await;
    let (before, own) = (Moment::ask(client, None, TIMEOUT).await, own_cpu());
    let (mut looks, name) = (Vec::new(), workload.name());
    tokio::select! {
        () = wait(&mut workers, &work, until, &name, output) => {}
        () = follow(client, from, &before, &mut looks) => {}
    }
    let (after, own) = (Moment::ask(client, None, TIMEOUT).await, own_cpu() - own);
    let unbegun = drain(&mut workers, &work).await;

    let settings = Settings::of(&bench.options, workload, &work, bench.value.len());
    let read_again = work.read_again.load(Ordering::Relaxed);
    let siblings = work.siblings.load(Ordering::Relaxed);
    let work = Arc::into_inner(work).expect("all workers have ended");
    let (measured, tallies, seconds) = work.recorder.finish();
    let mut report = Report::new(settings, measured, tallies, seconds);
    report.unbegun = unbegun;
    report.read_again = read_again;
    report.siblings_seen = siblings;
    report.redrawn = bench.keys.redrawn() - redrawn;
    report.generator_cores = own / (after.at - before.at).as_secs_f64();
    report.servers_over_time = looks;
    report.servers = Costs::between(&before, &after, report.answered_per_second());
    if report.succeeded() == 0 {
        let kinds = report.failures().into_keys().collect::<Vec<_>>().join(", ");
        let message = format!("{name}: nothing succeeded ({kinds})");
        return Err(Failure::unavailable(message));
    }
    Ok(report)
}

/// Waits for operations in flight. Returns how many scheduled operations were never sent.
async fn drain(workers: &mut JoinSet<()>, work: &Work) -> u64 {
    let all = async { while workers.join_next().await.is_some() {} };
    if timeout(DRAIN, all).await.is_ok() {
        return 0;
    }
    let unbegun = work.pace.stop();
    // Operations that have already started end by their deadlines.
    while workers.join_next().await.is_some() {}
    unbegun
}

/// The refresh interval of the progress bar.
const INTERVAL: Duration = Duration::from_millis(100);

/// The displayed rate is averaged over this many refreshes.
const SPAN: usize = 10;

/// A moving average of operations per second.
#[derive(Debug, Default)]
struct Speed {
    seen: VecDeque<(Instant, u64)>,
}

impl Speed {
    /// Adds a sample of the total count, and returns the rate.
    fn at(&mut self, now: Instant, done: u64) -> u64 {
        if self.seen.len() > SPAN {
            self.seen.pop_front();
        }
        self.seen.push_back((now, done));
        let (since, before) = self.seen.front().copied().unwrap_or((now, done));
        let seconds = now.saturating_duration_since(since).as_secs_f64();
        if seconds > 0.0 {
            (done.saturating_sub(before) as f64 / seconds).round() as u64
        } else {
            0
        }
    }
}

/// Waits until the measured time is over or, with `--count`, until all operations have ended.
async fn wait(
    workers: &mut JoinSet<()>,
    work: &Work,
    until: Option<Instant>,
    name: &str,
    output: Output,
) {
    let begun = Instant::now();
    let time = until.map(|until| until.saturating_duration_since(begun));
    let whole = time.map_or_else(|| work.pace.count(), |time| time.as_millis() as u64);
    let step = Step::measured(output, name, whole);
    let mut speed = Speed::default();
    let mut drawn = begun;
    loop {
        let left = until.map_or(INTERVAL, |until| until.saturating_duration_since(Instant::now()));
        if left.is_zero() {
            return;
        }
        if let Ok(None) = timeout(left.min(INTERVAL), workers.join_next()).await {
            return;
        }
        let now = Instant::now();
        if now - drawn < INTERVAL {
            continue;
        }
        drawn = now;
        let rate = units::count(speed.at(now, work.recorder.done()));
        let elapsed = now - begun;
        let (reached, said) = match time {
            Some(time) => {
                let so_far = format!("{} of {}", units::duration(elapsed), units::duration(time));
                (elapsed.as_millis() as u64, so_far)
            }
            None => {
                let counted = work.pace.counted();
                (counted, format!("{} of {}", units::count(counted), units::count(whole)))
            }
        };
        step.reach_saying(reached, format!("{said}  {rate}/s"));
    }
}

fn print(report: &RunReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    output.line(&report.header.text(output))?;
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

fn servers(workloads: &[Report]) -> Table {
    let mut table = Table::new(&[
        ("workload", Align::Left),
        ("load", Align::Left),
        ("CPU/op µs", Align::Right),
        ("busiest thread", Align::Right),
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
            number(report.servers.busiest_thread_us_per_operation, 1),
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
    use std::time::{Duration, Instant};

    use super::{Speed, operations, servers};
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

    #[test]
    fn the_rate_is_of_the_last_second() {
        let begun = Instant::now();
        let mut speed = Speed::default();
        let at = |tenths: u32| begun + Duration::from_millis(100) * tenths;
        assert_eq!(speed.at(at(0), 5_000), 0);
        assert_eq!(speed.at(at(1), 5_100), 1_000);
        for tenths in 2..=20 {
            speed.at(at(tenths), 5_100);
        }
        assert_eq!(speed.at(at(21), 5_300), 200);
    }
}
