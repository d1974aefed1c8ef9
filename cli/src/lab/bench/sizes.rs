//! `kv bench run` with several sizes in `--keys`: runs the same workloads on clusters with different numbers of keys.
//!
//! A machine's speed drifts, so only consecutive runs are comparable. All clusters therefore run at once and take turns, and each rate is
//! divided by that of the first size in the same turn.

use serde::Serialize;

use crate::lab::bench::arguments::RunArguments;
use crate::lab::bench::dataset::{Bench, Check, check};
use crate::lab::bench::recorder::median;
use crate::lab::bench::report::{FORMAT, Report, number, read_again};
use crate::lab::bench::run::run_workload;
use crate::lab::bench::site::{Site, with_clusters};
use crate::lab::bench::workload::Workload;
use crate::lab::local::LocalCluster;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

/// How often each workload is measured on each size.
const TURNS: usize = 3;

/// The `--json` document.
#[derive(Debug, Serialize)]
struct SizesReport {
    format: u32,
    /// How many nodes each cluster has.
    nodes: usize,
    transport: &'static str,
    /// Sorted by workload, then by size.
    comparison: Vec<Medians>,
    /// In ascending order.
    sizes: Vec<Size>,
}

/// The results of one cluster.
#[derive(Debug, Serialize)]
struct Size {
    /// How many keys were loaded.
    keys: u64,
    /// Sorted by workload, then by turn.
    reports: Vec<Report>,
    check: Check,
}

/// The medians of one workload on one size. `None` if the nodes did not report a metric.
#[derive(Debug, Serialize)]
struct Medians {
    workload: Workload,
    keys: u64,
    per_second: f64,
    /// The p99 latency of the slowest kind of operation.
    p99_ms: f64,
    /// CPU time, summed over all nodes.
    cpu_us_per_operation: Option<f64>,
    /// Averaged over the nodes.
    resident_bytes_per_node: Option<f64>,
    /// The rate, divided by that of the first size in the same turn.
    ratio: f64,
}

impl Medians {
    /// `first` is the baseline: the reports of the same turns on the smallest size.
    fn of(turns: &[Report], first: &[Report]) -> Medians {
        let rates = |turns: &[Report]| turns.iter().map(Report::per_second).collect::<Vec<_>>();
        let p99 = |turn: &Report| {
            turn.operations.iter().map(|operation| operation.latency_ms.p99).fold(0.0, f64::max)
        };
        let told = |figure: fn(&Report) -> Option<f64>| {
            let figures: Vec<f64> = turns.iter().filter_map(figure).collect();
            (!figures.is_empty()).then(|| median(figures))
        };
        Medians {
            workload: turns[0].settings.workload,
            keys: turns[0].settings.keys,
            per_second: median(rates(turns)),
            p99_ms: median(turns.iter().map(p99).collect()),
            cpu_us_per_operation: told(|turn| turn.servers.cpu_us_per_operation),
            resident_bytes_per_node: told(|turn| {
                Some(turn.servers.all.resident_bytes? / turn.servers.nodes.len() as f64)
            }),
            ratio: ratio(&rates(turns), &rates(first)),
        }
    }
}

/// The median of the turns' ratios. No rate is 0: a workload without a success fails the run.
fn ratio(rates: &[f64], first: &[f64]) -> f64 {
    median(rates.iter().zip(first).map(|(rate, first)| rate / first).collect())
}

/// Loads each cluster with the corresponding arguments in `each`, and compares the clusters. Requires at least one cluster.
///
/// # Errors
/// Unavailable if keys cannot be written or read, or no operation of a workload succeeds.
async fn measure(
    clusters: &[LocalCluster],
    each: &[RunArguments],
    output: Output,
) -> Outcome<SizesReport> {
    let (mut benches, mut sizes) = (Vec::new(), Vec::new());
    for (cluster, options) in clusters.iter().zip(each) {
        let site = Site::of(cluster, options.place(), output);
        benches.push(Bench::prepare(&site, options, output).await?);
        let keys = options.keys.count();
        sizes.push(Size { keys, reports: Vec::new(), check: Check::default() });
    }
    let mut comparison = Vec::new();
    for workload in &each[0].workloads {
        let from = sizes[0].reports.len();
        for turn in 1..=TURNS {
            for (bench, size) in benches.iter().zip(&mut sizes) {
                let (name, keys) = (workload.name(), units::plural(size.keys, "key"));
                if output.is_watched() {
                    output.remark(&format!("{name} on {keys}, turn {turn} of {TURNS}"));
                }
                // Vary the seed, or this turn would request the keys that the previous one left in the caches.
                let mut bench = bench.over(bench.clients.clone(), bench.deadline);
                let load = &mut bench.options.load;
                load.seed = load.seed.wrapping_add(size.reports.len() as u64);
                size.reports.push(run_workload(&bench, *workload, output).await?);
            }
        }
        let first = &sizes[0].reports[from..];
        comparison.extend(sizes.iter().map(|size| Medians::of(&size.reports[from..], first)));
    }
    for (bench, size) in benches.iter().zip(&mut sizes) {
        size.check = check(bench, output).await?;
    }
    let transport = Site::of(&clusters[0], each[0].place(), output).transport();
    let nodes = clusters[0].nodes().len();
    Ok(SizesReport { format: FORMAT, nodes, transport, comparison, sizes })
}

pub(super) async fn run(options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    let nodes = nodes_of_each(options)?;
    let each: Vec<_> = options.keys.sizes.iter().map(|keys| of_size(options, *keys)).collect();
    let places: Vec<_> = each.iter().map(RunArguments::place).collect();
    let report =
        with_clusters(&places, nodes, async |clusters| measure(clusters, &each, output).await);
    let report = report.await?;
    print(&report, output)?;
    // Missing keys take precedence over siblings, across all sizes.
    let checks = report.sizes.iter().map(|size| size.check);
    let worst = checks.max_by_key(|check| (check.missing, check.siblings));
    worst.unwrap_or_default().verify().map(|()| ExitCode::Success)
}

/// Checks that the arguments allow a comparison, and returns the number of nodes per cluster.
pub(super) fn nodes_of_each(options: &RunArguments) -> Outcome<u16> {
    let refuse = |message: &str, advice: &str| Err(Failure::usage(message).advise(advice));
    if !options.keys.sizes.is_sorted_by(|smaller, larger| smaller < larger) {
        let advice = "List each size once, smallest first: --keys 100k,1m.";
        return refuse("the sizes in --keys are not in ascending order", advice);
    }
    let Some(nodes) = options.cluster.nodes else {
        let advice = "Add --nodes 3, or give one size in --keys.";
        return refuse("several sizes need --nodes: each has a cluster of its own", advice);
    };
    for (is_given, option, reason) in [
        (options.keys.no_load, "--no-load", "each is loaded into a cluster of its own"),
        (options.cluster.port_base != 0, "--port-base", "their clusters take free ports"),
        (options.html.is_some(), "--html", "the page shows one size"),
    ] {
        if is_given {
            let message = format!("{option} cannot be used with several sizes: {reason}");
            return refuse(&message, &format!("Leave out {option}, or give one size in --keys."));
        }
    }
    options.check().map(|()| nodes)
}

/// The arguments of one of the sizes.
fn of_size(options: &RunArguments, keys: u64) -> RunArguments {
    let mut options = options.clone();
    options.keys.sizes = vec![keys];
    if let Some(directory) = &mut options.cluster.dir {
        directory.push(format!("keys-{keys}"));
    }
    options
}

fn print(report: &SizesReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    output.line(&format!(
        "{} of {}, {}: medians of {TURNS} turns",
        units::plural(report.sizes.len() as u64, "cluster"),
        units::plural(report.nodes as u64, "node"),
        report.transport
    ))?;
    output.table(&table(&report.comparison))?;
    for size in &report.sizes {
        let keys = units::plural(size.keys, "key");
        for (position, turn) in size.reports.iter().enumerate() {
            let (name, nth) = (turn.settings.workload.name(), position % TURNS + 1);
            for remark in turn.remarks() {
                let line = format!("{name} on {keys}, turn {nth}: {remark}");
                output.line(&output.style().warn(&line))?;
            }
        }
    }
    report.sizes.iter().try_for_each(|size| output.line(&read_again(&size.check)))
}

fn table(comparison: &[Medians]) -> Table {
    let mut table = Table::new(&[
        ("workload", Align::Left),
        ("keys", Align::Right),
        ("per second", Align::Right),
        ("p99 ms", Align::Right),
        ("CPU/op µs", Align::Right),
        ("memory/node", Align::Right),
        ("ratio", Align::Right),
    ]);
    for medians in comparison {
        let memory = medians.resident_bytes_per_node.map(|bytes| units::bytes(bytes as u64));
        table.row(vec![
            medians.workload.name(),
            units::count(medians.keys),
            units::count(medians.per_second.round() as u64),
            number(Some(medians.p99_ms), 2),
            number(medians.cpu_us_per_operation, 1),
            memory.unwrap_or_else(|| "not known".to_owned()),
            number(Some(medians.ratio), 2),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::ratio;

    #[test]
    fn a_rate_is_compared_with_that_of_its_own_turn() {
        // Dividing the medians of the rates, 100 and 200, would give 0.5.
        assert_eq!(ratio(&[75.0, 100.0, 300.0], &[100.0, 200.0, 400.0]), 0.75);
    }
}
