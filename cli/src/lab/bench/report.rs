//! Benchmark results, including the nodes' resource use, and the output code that all benchmarks share.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvorum_client::Client;
use serde::Serialize;
use serde_json::json;
use tokio::time::sleep_until;

use crate::lab::bench::arguments::RunArguments;
use crate::lab::bench::dataset::Check;
use crate::lab::bench::recorder::{Second, Tally, histogram, ms};
use crate::lab::bench::site::Site;
use crate::lab::bench::worker::Work;
use crate::lab::bench::workload::{Distribution, Operation, Workload};
use crate::state::metrics::figures::Figures;
use crate::state::metrics::{Buckets, Interval, Metrics, Moment};
use crate::terminal::output::{Output, units};

/// The timeout for a node's metrics.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// The version of the `--json` document.
pub(super) const FORMAT: u32 = 1;

pub(super) fn read_again(check: &Check) -> String {
    format!(
        "{} of {} read back: {}, {} missing",
        units::count(check.read),
        units::plural(check.keys, "key"),
        units::plural(check.siblings, "sibling"),
        units::count(check.missing)
    )
}

/// Formats a metric that may be unknown.
pub(super) fn number(value: Option<f64>, digits: usize) -> String {
    value.map_or_else(|| "not known".to_owned(), |value| format!("{value:.digits$}"))
}

/// The fields that all reports on a single cluster share.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Header {
    format: u32,
    cluster: String,
    nodes: usize,
    transport: &'static str,
}

impl Header {
    pub(crate) fn of(site: &Site<'_>, client: &Client) -> Header {
        let topology = client.topology();
        let (cluster, nodes) = (topology.cluster.to_string(), topology.nodes.len());
        Header { format: FORMAT, cluster, nodes, transport: site.transport() }
    }

    pub(crate) fn text(&self, output: Output) -> String {
        let nodes = units::plural(self.nodes as u64, "node");
        format!("cluster {} of {nodes}, {}", output.style().name(&self.cluster), self.transport)
    }
}

/// The `--json` document.
#[derive(Debug, Serialize)]
pub(crate) struct RunReport {
    #[serde(flatten)]
    pub(crate) header: Header,
    /// The workloads, in the order in which they ran.
    pub(crate) workloads: Vec<Report>,
    pub(crate) check: Check,
}

impl RunReport {
    /// The HTML report for `--html`, which `page.js` renders in the browser.
    pub(crate) fn page(&self) -> String {
        let mut document = json!(self);
        for (position, workload) in self.workloads.iter().enumerate() {
            document["workloads"][position]["remarks"] = json!(workload.remarks());
        }
        crate::lab::page::page(include_str!("page.js"), &document)
    }
}

/// The settings of a workload.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Settings {
    pub(crate) workload: Workload,
    pub(crate) distribution: Distribution,
    pub(crate) in_flight: u32,
    /// Operations per second of an open loop, or `None` for a closed loop.
    pub(crate) rate: Option<u64>,
    pub(crate) connections: u16,
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
    pub(crate) r: Option<u8>,
    pub(crate) w: Option<u8>,
    pub(crate) strict: bool,
    pub(crate) warmup_seconds: f64,
    pub(crate) seed: u64,
}

impl Settings {
    pub(crate) fn of(
        options: &RunArguments,
        workload: Workload,
        work: &Work,
        value_bytes: usize,
    ) -> Settings {
        Settings {
            workload,
            distribution: work.distribution,
            in_flight: options.load.in_flight,
            rate: options.load.rate,
            connections: options.load.connections,
            keys: options.keys.count(),
            value_bytes,
            r: options.keys.r,
            w: options.keys.w,
            strict: options.keys.strict,
            warmup_seconds: options.load.warmup.as_secs_f64(),
            seed: options.load.seed,
        }
    }
}

/// Latencies in milliseconds.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Latency {
    pub(crate) mean: f64,
    pub(crate) p50: f64,
    pub(crate) p90: f64,
    pub(crate) p95: f64,
    pub(crate) p99: f64,
    pub(crate) p999: f64,
    pub(crate) max: f64,
}

/// The results of one kind of operation.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct OperationReport {
    pub(crate) name: &'static str,
    /// Successes within the measured time.
    pub(crate) count: u64,
    pub(crate) per_second: f64,
    pub(crate) latency_ms: Latency,
    /// Failures by kind.
    pub(crate) failures: BTreeMap<String, u64>,
    /// Pairs of a quantile (0 to 1) and its latency in milliseconds.
    pub(crate) percentiles: Vec<(f64, f64)>,
}

/// A second of the measured time.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct SecondReport {
    pub(crate) done: u64,
    pub(crate) failed: u64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
}

/// The results of a workload.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Report {
    pub(crate) settings: Settings,
    /// The measured time.
    pub(crate) seconds: f64,
    pub(crate) operations: Vec<OperationReport>,
    pub(crate) over_time: Vec<SecondReport>,
    pub(crate) servers: Costs,
    /// The nodes' resource use in each second.
    pub(crate) servers_over_time: Vec<Look>,
    /// CPU cores used by the generator. Near 1, it was the bottleneck.
    pub(crate) generator_cores: f64,
    /// Operations of an open loop that were scheduled but never sent.
    pub(crate) unbegun: u64,
    /// How often a key had to be redrawn because the chosen one had a write in flight or was cooling down.
    pub(crate) redrawn: u64,
    /// Writes that first had to read their key's context.
    pub(crate) read_again: u64,
    /// Reads that found siblings.
    pub(crate) siblings_seen: u64,
}

/// The CPU use above which the generator's single thread counts as the bottleneck.
const BUSY: f64 = 0.93;

impl Report {
    pub(crate) fn new(
        settings: Settings,
        measured: Duration,
        tallies: BTreeMap<Operation, Tally>,
        seconds: Vec<Second>,
    ) -> Report {
        let time = measured.as_secs_f64();
        let operations = tallies
            .into_iter()
            .map(|(operation, tally)| OperationReport::new(operation, &tally, time));
        let second = |second: Second| SecondReport {
            done: second.done,
            failed: second.failed,
            p50_ms: second.p50_ms,
            p99_ms: second.p99_ms,
            max_ms: second.max_ms,
        };
        Report {
            settings,
            seconds: time,
            operations: operations.collect(),
            over_time: seconds.into_iter().map(second).collect(),
            servers: Costs::default(),
            servers_over_time: Vec::new(),
            generator_cores: 0.0,
            unbegun: 0,
            redrawn: 0,
            read_again: 0,
            siblings_seen: 0,
        }
    }

    /// The number of successful operations of all kinds.
    pub(crate) fn succeeded(&self) -> u64 {
        self.operations.iter().map(|operation| operation.count).sum()
    }

    /// Successful operations of all kinds, per second.
    pub(crate) fn per_second(&self) -> f64 {
        self.operations.iter().map(|operation| operation.per_second).sum()
    }

    /// Operations per second including failed ones, which also cost the nodes work.
    pub(crate) fn answered_per_second(&self) -> f64 {
        let failed: u64 = self.over_time.iter().map(|second| second.failed).sum();
        self.per_second() + if self.seconds > 0.0 { failed as f64 / self.seconds } else { 0.0 }
    }

    /// Failures of all operations by kind.
    pub(crate) fn failures(&self) -> BTreeMap<String, u64> {
        let mut sums = BTreeMap::new();
        for (kind, count) in self.operations.iter().flat_map(|operation| &operation.failures) {
            *sums.entry(kind.clone()).or_insert(0) += count;
        }
        sums
    }

    /// Warnings that affect how the results should be read.
    pub(crate) fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        for (kind, count) in self.failures() {
            remarks.push(format!("{count} failed: {kind}"));
        }
        if self.generator_cores > BUSY {
            remarks.push("the generator's one thread was the bottleneck".to_owned());
        }
        if self.unbegun > 0 {
            remarks.push(format!("{} scheduled operations were never sent", self.unbegun));
        }
        if self.siblings_seen > 0 {
            remarks.push(format!("{} reads found siblings", self.siblings_seen));
        }
        if self.read_again > 0 {
            remarks
                .push(format!("{} writes first had to read their key's context", self.read_again));
        }
        remarks
    }
}

impl OperationReport {
    fn new(operation: Operation, tally: &Tally, seconds: f64) -> OperationReport {
        let latencies =
            if tally.latencies.is_empty() { histogram() } else { tally.latencies.clone() };
        let at = |share| ms(latencies.value_at_quantile(share));
        let steps = latencies.iter_quantiles(5);
        OperationReport {
            name: operation.name(),
            count: tally.in_time,
            per_second: if seconds > 0.0 { tally.in_time as f64 / seconds } else { 0.0 },
            latency_ms: Latency {
                mean: latencies.mean() / 1_000.0,
                p50: at(0.5),
                p90: at(0.9),
                p95: at(0.95),
                p99: at(0.99),
                p999: at(0.999),
                max: ms(latencies.max()),
            },
            failures: tally.failures.clone(),
            percentiles: steps
                .map(|step| (step.quantile_iterated_to(), ms(step.value_iterated_to())))
                .collect(),
        }
    }
}

#[cfg(test)]
pub(crate) mod samples {
    //! A report for tests.

    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::{Check, Header, Report, RunReport, Settings};
    use crate::lab::bench::recorder::{Second, Tally};
    use crate::lab::bench::report::{Look, Use};
    use crate::lab::bench::workload::{Distribution, Operation, Workload};

    /// Two seconds of 100 reads each.
    pub(crate) fn report() -> Report {
        let mut tally = Tally { in_time: 200, ..Tally::default() };
        (1..=200).for_each(|number| tally.latencies.saturating_record(number * 100));
        tally.failures.insert("Overloaded".to_owned(), 3);
        let settings = Settings {
            workload: Workload::Get,
            distribution: Distribution::Uniform,
            in_flight: 64,
            rate: None,
            connections: 1,
            keys: 1_000,
            value_bytes: 256,
            r: None,
            w: None,
            strict: false,
            warmup_seconds: 1.0,
            seed: 1,
        };
        let second = Second {
            done: 100,
            failed: 1,
            p50_ms: 10.0,
            p99_ms: 19.8,
            max_ms: 20.0,
            ..Second::default()
        };
        let tallies = BTreeMap::from([(Operation::Read, tally)]);
        let mut report = Report::new(settings, Duration::from_secs(2), tallies, vec![second; 2]);
        report.servers_over_time = [1.0, 2.0].map(look).to_vec();
        report
    }

    fn look(at_seconds: f64) -> Look {
        let used = Use {
            index_backlog: 2_000,
            resident_bytes: Some(64 << 20),
            cpu_cores: 0.5,
            syncs_per_second: 100.0,
            sync_p99_ms: None,
        };
        let nodes = ["n1", "n2", "n3"].map(|name| (name.to_owned(), used));
        Look { at_seconds, nodes: BTreeMap::from(nodes) }
    }

    /// A run whose only workload is `report()`.
    pub(crate) fn run() -> RunReport {
        RunReport {
            header: Header { cluster: "test <&>".to_owned(), ..Header::default() },
            workloads: vec![report()],
            check: Check { keys: 1_000, read: 1_000, siblings: 0, missing: 0 },
        }
    }
}

/// The resource use of one node, or of all, between two samples. `None` means unknown.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Cost {
    pub(crate) cpu_cores: Option<f64>,
    /// The rate of commit syncs, which are the disk syncs that writes wait for.
    pub(crate) syncs_per_second: Option<f64>,
    pub(crate) sync_p50_ms: Option<f64>,
    pub(crate) sync_p99_ms: Option<f64>,
    /// The fraction of time that a node spent in these syncs.
    pub(crate) sync_share: Option<f64>,
    pub(crate) records_per_sync: Option<f64>,
    /// Resident memory at the later sample.
    pub(crate) resident_bytes: Option<f64>,
    pub(crate) peer_bytes_per_second: Option<f64>,
    /// The index backlog at the end, in records.
    pub(crate) index_backlog: Option<f64>,
}

/// The cost of a workload.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Costs {
    /// The cost of each node.
    pub(crate) nodes: BTreeMap<String, Cost>,
    /// The total, which is unknown if any node did not answer.
    pub(crate) all: Cost,
    /// Summed over all nodes.
    pub(crate) cpu_us_per_operation: Option<f64>,
    /// The share of the busiest main thread, which limits the throughput when there are enough cores.
    pub(crate) busiest_thread_us_per_operation: Option<f64>,
}

impl Costs {
    /// The cost between two samples, at `rate` operations a second.
    pub(crate) fn between(earlier: &Moment, later: &Moment, rate: f64) -> Costs {
        let seconds = (later.at - earlier.at).as_secs_f64();
        let mut all = Span::default();
        let mut nodes = BTreeMap::new();
        let mut complete = !later.nodes.is_empty();
        for told in &later.nodes {
            let before = earlier.of(told.node);
            let after = told.metrics.as_ref().ok();
            let span = before.zip(after).map(|(before, after)| Span::of(before, after));
            complete &= span.is_some();
            let cost = span.as_ref().map(|span| span.cost(seconds, 1)).unwrap_or_default();
            nodes.insert(told.name.clone(), cost);
            all = all.and(span.unwrap_or_default());
        }
        let count = nodes.len();
        let busiest_thread_us_per_operation =
            Some(all.busiest_thread * 1e6 / seconds / rate).filter(|it| complete && it.is_normal());
        let all = if complete { all.cost(seconds, count) } else { Cost::default() };
        let cpu_us_per_operation =
            all.cpu_cores.filter(|_| rate > 0.0).map(|cores| cores * 1e6 / rate);
        Costs { nodes, all, cpu_us_per_operation, busiest_thread_us_per_operation }
    }
}

/// The change in the metrics between two samples. `resident` and `backlog` are gauges, taken from the later sample.
#[derive(Debug, Clone, Default)]
struct Span {
    cpu: f64,
    busiest_thread: f64,
    records: f64,
    syncs: Buckets,
    sync_seconds: f64,
    peer_bytes: f64,
    resident: Option<f64>,
    backlog: f64,
}

const COMMIT: &[(&str, &str)] = &[("purpose", "commit")];

impl Span {
    fn of(before: &Metrics, after: &Metrics) -> Span {
        let difference = |name: &str, labels: &[(&str, &str)]| {
            let of = |metrics: &Metrics| metrics.sum(name, labels).unwrap_or(0.0);
            (of(after) - of(before)).max(0.0)
        };
        let syncs = |metrics: &Metrics| metrics.histogram("kvorum_sync_seconds", COMMIT);
        Span {
            cpu: difference("process_cpu_seconds_total", &[]),
            busiest_thread: difference("kvorum_main_thread_cpu_seconds_total", &[]),
            records: difference("kvorum_store_records_total", &[]),
            syncs: syncs(after).since(&syncs(before)),
            sync_seconds: difference("kvorum_sync_seconds_sum", COMMIT),
            peer_bytes: difference("kvorum_peer_sent_bytes_total", &[]),
            resident: after.sum("process_resident_memory_bytes", &[]),
            backlog: after.sum("kvorum_store_index_backlog", &[]).unwrap_or(0.0),
        }
    }

    fn and(self, other: Span) -> Span {
        let resident = [self.resident, other.resident].into_iter().flatten();
        Span {
            cpu: self.cpu + other.cpu,
            busiest_thread: self.busiest_thread.max(other.busiest_thread),
            records: self.records + other.records,
            syncs: self.syncs.and(&other.syncs),
            sync_seconds: self.sync_seconds + other.sync_seconds,
            peer_bytes: self.peer_bytes + other.peer_bytes,
            resident: resident.reduce(|sum, bytes| sum + bytes),
            backlog: self.backlog + other.backlog,
        }
    }

    fn cost(&self, seconds: f64, nodes: usize) -> Cost {
        let per_second = |number: f64| Some(number / seconds).filter(|rate| rate.is_finite());
        let count = self.syncs.count();
        let percentile = |share| self.syncs.percentile(share).map(|seconds| seconds * 1e3);
        Cost {
            cpu_cores: per_second(self.cpu),
            syncs_per_second: per_second(count),
            sync_p50_ms: percentile(0.5),
            sync_p99_ms: percentile(0.99),
            sync_share: per_second(self.sync_seconds / nodes as f64),
            records_per_sync: (count > 0.0).then(|| self.records / count),
            resident_bytes: self.resident,
            peer_bytes_per_second: per_second(self.peer_bytes),
            index_backlog: Some(self.backlog),
        }
    }
}

/// The time between two samples.
const INTERVAL: Duration = Duration::from_secs(1);

/// One day of samples.
const MAX_SAMPLES: usize = 86_400;

/// One node's resource use during one second.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Use {
    /// Records not yet indexed at the end of the second.
    pub(crate) index_backlog: u64,
    /// `None` if the system does not report it.
    pub(crate) resident_bytes: Option<u64>,
    pub(crate) cpu_cores: f64,
    /// The rate of commit syncs.
    pub(crate) syncs_per_second: f64,
    pub(crate) sync_p99_ms: Option<f64>,
}

/// The resource use of all nodes during one second.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Look {
    /// Seconds since the measured time began.
    pub(crate) at_seconds: f64,
    /// Resource use by node name. Nodes that did not answer are omitted.
    pub(crate) nodes: BTreeMap<String, Use>,
}

impl Look {
    pub(crate) fn between(from: Instant, earlier: &Moment, later: &Moment) -> Look {
        let mut nodes = BTreeMap::new();
        for told in &later.nodes {
            let (Some(before), Ok(after)) = (earlier.of(told.node), &told.metrics) else {
                continue;
            };
            let figures = Figures::of(&Interval::of(Some(before), after));
            let commits = figures.syncs.get("commit").cloned().unwrap_or_default();
            let used = Use {
                index_backlog: figures.store.index_backlog,
                resident_bytes: figures.resident_bytes,
                cpu_cores: figures.cpu_cores,
                syncs_per_second: commits.per_second,
                sync_p99_ms: commits.p99_ms,
            };
            nodes.insert(told.name.clone(), used);
        }
        Look { at_seconds: later.at.saturating_duration_since(from).as_secs_f64(), nodes }
    }
}

/// Samples the nodes every second until the future is dropped. A sample omits the nodes that did not answer.
pub(crate) async fn follow(client: &Client, from: Instant, first: &Moment, looks: &mut Vec<Look>) {
    let mut earlier = first.clone();
    let mut next = from + INTERVAL;
    while looks.len() < MAX_SAMPLES {
        sleep_until(next.into()).await;
        let later = Moment::ask(client, None, INTERVAL).await;
        looks.push(Look::between(from, &earlier, &later));
        earlier = later;
        next = (next + INTERVAL).max(Instant::now());
    }
    std::future::pending().await
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use serde_json::Value;

    use super::samples::{report, run};
    use super::{Costs, Look};
    use crate::state::metrics::figures::samples::metrics;
    use crate::state::metrics::{Metrics, Moment};

    #[test]
    fn rates_and_percentiles_are_of_what_was_recorded() {
        let report = report();
        assert_eq!((report.succeeded(), report.per_second()), (200, 100.0));
        assert_eq!(report.answered_per_second(), 101.0);
        let latency = &report.operations[0].latency_ms;
        assert!((9.9..10.1).contains(&latency.p50), "{latency:?}");
        assert!((19.7..20.1).contains(&latency.p99), "{latency:?}");
        assert_eq!(report.remarks(), ["3 failed: Overloaded"]);
        let last = report.operations[0].percentiles.last().expect("steps");
        assert_eq!(last.0, 1.0);
    }

    fn moment(at: Instant, texts: [Option<&str>; 2]) -> Moment {
        Moment::sample(at, texts.map(|text| text.map(Metrics::parse)))
    }

    #[test]
    fn cost_is_what_the_counters_gained_over_all_nodes() {
        let begin = Instant::now();
        let end = begin + Duration::from_secs(2);
        let before = "process_cpu_seconds_total 10\nkvorum_store_records_total 5\n";
        let after = "process_cpu_seconds_total 11\nkvorum_store_records_total 905\n\
            kvorum_main_thread_cpu_seconds_total 0.5\n\
            kvorum_sync_seconds_bucket{purpose=\"commit\",le=\"0.001\"} 100\n\
            kvorum_sync_seconds_bucket{purpose=\"commit\",le=\"+Inf\"} 100\n\
            kvorum_sync_seconds_bucket{purpose=\"other\",le=\"+Inf\"} 7\n";
        let costs = Costs::between(
            &moment(begin, [Some(before); 2]),
            &moment(end, [Some(after); 2]),
            1_000.0,
        );
        assert_eq!(costs.all.cpu_cores, Some(1.0));
        assert_eq!(costs.nodes["n1"].cpu_cores, Some(0.5));
        assert_eq!(costs.cpu_us_per_operation, Some(1_000.0));
        assert_eq!(costs.busiest_thread_us_per_operation, Some(250.0));
        assert_eq!(costs.all.syncs_per_second, Some(100.0));
        assert_eq!(costs.all.records_per_sync, Some(9.0));
    }

    #[test]
    fn a_node_that_cannot_be_asked_makes_the_sum_unknown_and_not_smaller() {
        let begin = Instant::now();
        let text = Some("process_cpu_seconds_total 10\n");
        let end = begin + Duration::from_secs(1);
        let costs = Costs::between(&moment(begin, [text; 2]), &moment(end, [text, None]), 1.0);
        assert_eq!((costs.all.cpu_cores, costs.cpu_us_per_operation), (None, None));
        assert_eq!(costs.nodes["n1"].cpu_cores, Some(0.0));
    }

    #[test]
    fn a_sample_covers_its_interval_and_omits_silent_nodes() {
        let from = Instant::now();
        let earlier = Moment::sample(from, [Some(metrics(10)), Some(metrics(10))]);
        let later = Moment::sample(from + Duration::from_secs(2), [Some(metrics(12)), None]);
        let look = Look::between(from, &earlier, &later);
        assert_eq!((look.at_seconds, look.nodes.len()), (2.0, 1));
        let used = look.nodes["n1"];
        assert_eq!((used.index_backlog, used.resident_bytes), (55, Some(100 << 20)));
        assert_eq!((used.cpu_cores, used.syncs_per_second), (0.5, 100.0));
    }

    #[test]
    fn the_page_holds_the_whole_report_and_fetches_nothing() {
        let page = run().page();
        for fetching in ["src=", "href=", "url(", "import", "fetch("] {
            assert!(!page.contains(fetching), "{fetching}");
        }
        let (_, report) = page.split_once("id=\"report\">").expect("a place for it");
        let (report, _) = report.split_once("</script>").expect("its end");
        let report: Value = serde_json::from_str(report).expect("JSON");
        assert_eq!(report["cluster"], "test <&>");
        assert_eq!(report["workloads"][0]["remarks"][0], "3 failed: Overloaded");
        assert_eq!(report["workloads"][0]["over_time"][1]["done"], 100);
    }
}
