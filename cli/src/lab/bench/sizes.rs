//! `kv bench run` with several sizes in `--keys`: runs the same workloads on clusters with different numbers of keys.
//!
//! A machine's speed drifts, so only consecutive runs are comparable. All clusters therefore run at once and take turns, and each rate is
//! divided by that of the first size in the same turn.

use std::sync::Arc;

use serde::Serialize;

use crate::lab::bench::command::RunArguments;
use crate::lab::bench::recorder::median;
use crate::lab::bench::report::Report;
use crate::lab::bench::site::Site;
use crate::lab::bench::workload::Workload;
use crate::lab::bench::{self, Bench, Check};
use crate::lab::local::LocalCluster;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Output, units};

/// The version of what `--json` prints.
const FORMAT: u32 = 1;

/// How often each workload is measured on each size.
pub(crate) const TURNS: usize = 3;

/// The `--json` document.
#[derive(Debug, Serialize)]
pub(crate) struct SizesReport {
    pub(crate) format: u32,
    /// How many nodes each cluster has.
    pub(crate) nodes: usize,
    pub(crate) transport: &'static str,
    /// By workload, then by size.
    pub(crate) comparison: Vec<Medians>,
    /// In ascending order.
    pub(crate) sizes: Vec<Size>,
}

/// The results of one cluster.
#[derive(Debug, Serialize)]
pub(crate) struct Size {
    /// How many keys were loaded.
    pub(crate) keys: u64,
    /// By workload, then by turn.
    pub(crate) reports: Vec<Report>,
    pub(crate) check: Check,
}

/// The medians of one workload on one size. `None` if the nodes did not report a metric.
#[derive(Debug, Serialize)]
pub(crate) struct Medians {
    pub(crate) workload: Workload,
    pub(crate) keys: u64,
    pub(crate) per_second: f64,
    /// Of the slowest kind of operation.
    pub(crate) p99_ms: f64,
    /// Of all nodes together.
    pub(crate) cpu_us_per_operation: Option<f64>,
    /// The mean of the nodes.
    pub(crate) resident_bytes_per_node: Option<f64>,
    /// The rate, divided by that of the first size in the same turn.
    pub(crate) ratio: f64,
}

impl Medians {
    /// `first` holds the same turns of the first size.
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

/// Loads each cluster as its arguments in `each` say, and compares them. There is at least one.
///
/// # Errors
/// Unavailable when keys cannot be written or read, or nothing of a workload succeeded.
pub(crate) async fn run(
    clusters: &[LocalCluster],
    each: &[RunArguments],
    output: Output,
) -> Outcome<SizesReport> {
    let (mut benches, mut sizes) = (Vec::new(), Vec::new());
    for (cluster, options) in clusters.iter().zip(each) {
        let site = Site::of(cluster, options.place(), output);
        let clients = site.connect(options.load.connections.into(), |config| config).await?;
        let bench = Arc::new(Bench::new(clients, options)?);
        bench::load(&bench, output).await?;
        benches.push(bench);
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
                // With the same seed a turn would ask for the keys that the last one left in the caches.
                let mut bench = bench.over(bench.clients.clone(), bench.deadline);
                let load = &mut bench.options.load;
                load.seed = load.seed.wrapping_add(size.reports.len() as u64);
                size.reports.push(bench::run(&bench, *workload, output).await?);
            }
        }
        let first = &sizes[0].reports[from..];
        comparison.extend(sizes.iter().map(|size| Medians::of(&size.reports[from..], first)));
    }
    for (bench, size) in benches.iter().zip(&mut sizes) {
        size.check = bench::check(bench, output).await?;
    }
    let transport = Site::of(&clusters[0], each[0].place(), output).transport();
    let nodes = clusters[0].nodes().len();
    Ok(SizesReport { format: FORMAT, nodes, transport, comparison, sizes })
}

#[cfg(test)]
mod tests {
    use super::ratio;

    #[test]
    fn a_rate_is_compared_with_that_of_its_own_turn() {
        // The medians of the rates, 100 and 200, would say 0.5.
        assert_eq!(ratio(&[75.0, 100.0, 300.0], &[100.0, 200.0, 400.0]), 0.75);
    }
}
