//! `kv stats`: shows the metrics of each node and their totals, once or repeatedly.

use std::collections::BTreeMap;
use std::time::Duration;

use Align::{Left, Right};
use clap::Args;
use kvorum_client::{Client, Topology};
use kvorum_ring::NodeId;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::connect::connect;
use crate::state::metrics::figures::{Count, Figures, LargeValues};
use crate::state::metrics::{Interval, Moment, Silence};
use crate::state::survey::follow_members;
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Style, Table, units};
use crate::terminal::signals::Signals;

pub(crate) const STATS_EXAMPLES: &str = "\
Examples:
  kv stats                             rates, percentiles, queues, storage, syncs and network of every node
  kv stats --node n1 --watch 5s        one node, every five seconds, until Ctrl-C
  kv stats --match kvorum_store        every series of /metrics with this prefix
  kv stats --json

Rates and percentiles cover one second, or the interval of --watch. Exit 0: every node
answered, 12: some did not and their rows say why, 3: none did, 5: they need the operator's certificate.
docs/reference/metrics.md explains the series and the names in the JSON.
";

/// Arguments of `kv stats`.
#[derive(Debug, Clone, Args)]
pub(crate) struct StatsArguments {
    /// Only this node, by its name or id
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<String>,
    /// Repeat at this interval until Ctrl-C; with --json, print one line each time
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) watch: Option<Duration>,
    /// Show the raw metrics with this name prefix instead of the summary; docs/reference/metrics.md lists them
    #[arg(long = "match", value_name = "PREFIX")]
    pub(crate) prefix: Option<String>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

pub(crate) fn interval(text: &str) -> Result<Duration, String> {
    let interval = duration(text)?;
    if interval < Duration::from_millis(200) {
        return Err("it must be at least 200ms, because sampling adds load to the nodes".to_owned());
    }
    Ok(interval)
}

/// The default time between two samples: long enough for a rate, short enough to wait for.
const INTERVAL: Duration = Duration::from_secs(1);

/// One node's metrics over the interval between two samples.
pub(super) struct Row {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) figures: Result<NodeReadings, Silence>,
}

/// The metrics of a node that answered.
pub(super) struct NodeReadings {
    pub(super) version: String,
    pub(super) uptime: Duration,
    pub(super) figures: Figures,
}

/// The metrics between two samples.
pub(super) struct Stats {
    pub(super) rows: Vec<Row>,
    /// The totals over all nodes that answered.
    pub(super) all: Figures,
}

impl Stats {
    /// Compares two samples.
    pub(super) fn between(earlier: &Moment, later: &Moment) -> Stats {
        let mut all = Interval::default();
        let mut rows = Vec::new();
        for told in &later.nodes {
            let figures = told.metrics.as_ref().map_err(Clone::clone).map(|after| {
                let interval = Interval::of(earlier.of(told.node), after);
                all = std::mem::take(&mut all).and(&interval);
                let versions = after.values_of("kvorum_build_info", "version");
                let uptime = after.sum("kvorum_uptime_seconds", &[]).unwrap_or(0.0);
                NodeReadings {
                    version: versions.into_iter().next().unwrap_or("not known").to_owned(),
                    uptime: Duration::try_from_secs_f64(uptime).unwrap_or_default(),
                    figures: Figures::of(&interval),
                }
            });
            rows.push(Row { node: told.node, name: told.name.clone(), figures });
        }
        Stats { rows, all: Figures::of(&all) }
    }

    /// How many nodes answered.
    pub(super) fn answering(&self) -> usize {
        self.rows.iter().filter(|row| row.figures.is_ok()).count()
    }

    /// The exit code: whether all, some or none of the nodes answered, or whether they refused.
    pub(super) fn code(&self) -> ExitCode {
        let refused = |row: &Row| row.figures.as_ref().is_err_and(Silence::is_refusal);
        match self.answering() {
            0 if self.rows.iter().any(refused) => ExitCode::Refused,
            0 => ExitCode::Unavailable,
            some if some < self.rows.len() => ExitCode::SomeSilent,
            _ => ExitCode::Success,
        }
    }
}

/// Prints the metrics, once or until a signal comes.
pub(crate) async fn run(options: &StatsArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let only = options.node.as_deref().map(|node| named(&client.topology(), node)).transpose()?;
    let patience = options.connection.timeout;
    let mut signals = Signals::watch()?;
    follow_members(&client);
    let mut earlier = Moment::ask_present(&client, only, patience).await;
    loop {
        tokio::select! {
            () = signals.first() => return Ok(ExitCode::Success),
            () = sleep(options.watch.unwrap_or(INTERVAL)) => {}
        }
        let later = Moment::ask_present(&client, only, patience).await;
        let stats = Stats::between(&earlier, &later);
        say(&client, options, &stats, [&earlier, &later], output)?;
        if options.watch.is_none() {
            return Ok(stats.code());
        }
        earlier = later;
    }
}

fn say(
    client: &Client,
    options: &StatsArguments,
    stats: &Stats,
    moments: [&Moment; 2],
    output: Output,
) -> Outcome<()> {
    let cluster = &client.topology().cluster;
    let series = options.prefix.as_deref().map(|prefix| series_of(moments, prefix));
    if output.is_json() {
        let mut document = document(cluster, stats);
        if let Some(series) = series {
            document["series"] = series_json(&series);
        }
        return output.json(&document);
    }
    output.line(&head(cluster, stats, output.style()))?;
    let tables = match series {
        Some(series) => vec![series_table(&series, stats, output.style())],
        None => tables(stats, output.style()),
    };
    for table in &tables {
        output.line("")?;
        output.table(table)?;
    }
    if options.watch.is_some() { output.line("") } else { Ok(()) }
}

/// The node with this name or id.
fn named(topology: &Topology, wanted: &str) -> Outcome<NodeId> {
    let called = |name: &str, id: NodeId| name == wanted || id.to_string() == wanted;
    let found = topology.nodes.iter().find(|node| called(&node.name, node.id));
    found.map(|node| node.id).ok_or_else(|| {
        let mut names: Vec<&str> = topology.nodes.iter().map(|node| node.name.as_str()).collect();
        names.sort_unstable();
        Failure::usage(format!("no node {wanted} in this cluster, only {}", names.join(", ")))
    })
}

#[cfg(test)]
pub(super) mod samples {
    //! Sample metrics for the tests of `kv stats` and `kv top`.

    use std::time::Instant;

    use super::Stats;
    use crate::state::metrics::Moment;
    use crate::state::metrics::figures::samples::metrics;

    /// Two nodes that each serve 1,001 requests per second, and one that does not answer.
    pub(crate) fn stats() -> Stats {
        let [earlier, later] = moments();
        Stats::between(&earlier, &later)
    }

    /// The two samples from which `stats` is computed.
    pub(crate) fn moments() -> [Moment; 2] {
        [10, 12].map(|uptime| {
            let told = || Some(metrics(uptime));
            Moment::sample(Instant::now(), [told(), None, told()])
        })
    }
}

/// The heading: the cluster's name, how many nodes answered, and the sampling interval.
pub(super) fn head(cluster: &str, stats: &Stats, style: Style) -> String {
    let (answering, nodes) = (stats.answering(), stats.rows.len());
    let answers = format!("{answering} of {} answer", units::plural(nodes as u64, "node"));
    let answers = if answering < nodes { style.warn(&answers) } else { answers };
    let time = units::duration(std::time::Duration::from_secs_f64(stats.all.interval_seconds));
    format!("cluster {}  {answers}; rates and percentiles over {time}", style.name(cluster))
}

pub(super) fn tables(stats: &Stats, style: Style) -> Vec<Table> {
    let mut tables = vec![operations(&stats.all, style)];
    if !stats.all.quorums.is_empty() {
        tables.push(quorums(&stats.all, style));
    }
    tables.extend([work(stats, style), store(stats, style), syncs(stats, style)]);
    tables.push(network(stats, style));
    if stats.all.large_values != LargeValues::default() {
        tables.push(large_values(stats, style));
    }
    tables
}

fn rate(per_second: f64) -> String {
    match per_second {
        none if none <= 0.0 => "0".to_owned(),
        few if few < 10.0 => format!("{few:.1}"),
        many => units::count(many.round() as u64),
    }
}

fn ms(value: Option<f64>) -> String {
    value.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.2}"))
}

fn bytes_a_second(value: f64) -> String {
    units::bytes(value as u64)
}

/// Formats each count except `but`, as in `overloaded 12 (3.0/s)`.
fn others<'a>(counts: impl IntoIterator<Item = (&'a String, &'a Count)>, but: &str) -> String {
    let others = counts.into_iter().filter(|(name, _)| name.as_str() != but);
    let texts: Vec<String> = others
        .map(|(name, count)| {
            let now = if count.per_second > 0.0 {
                format!(" ({}/s)", rate(count.per_second))
            } else {
                String::new()
            };
            format!("{name} {}{now}", units::count(count.total))
        })
        .collect();
    texts.join(", ")
}

fn operations(all: &Figures, style: Style) -> Table {
    let mut table = Table::new(&[
        ("operation", Left),
        ("per second", Right),
        ("p50 ms", Right),
        ("p99 ms", Right),
        ("since start", Right),
        ("not ok, since start", Left),
    ]);
    let mut operations: Vec<_> = all.operations.iter().collect();
    operations.sort_by_key(|(_, operation)| std::cmp::Reverse(operation.total));
    for (name, operation) in operations {
        table.row(vec![
            style.name(name),
            rate(operation.per_second),
            ms(operation.p50_ms),
            ms(operation.p99_ms),
            units::count(operation.total),
            others(&operation.results, "ok"),
        ]);
    }
    table
}

fn quorums(all: &Figures, style: Style) -> Table {
    let mut table = Table::new(&[
        ("quorum", Left),
        ("met/s", Right),
        ("met, since start", Right),
        ("other outcomes, since start", Left),
        ("holders, since start", Left),
    ]);
    for (kind, quorum) in &all.quorums {
        let met = quorum.outcomes.get("met").copied().unwrap_or_default();
        table.row(vec![
            style.name(kind),
            rate(met.per_second),
            units::count(met.total),
            others(&quorum.outcomes, "met"),
            others(&quorum.holders, ""),
        ]);
    }
    table
}

/// A table with one row per node, and a row of totals if there are several nodes. `columns` pairs each heading with its cell.
fn by_node(
    stats: &Stats,
    style: Style,
    subject: &str,
    columns: impl Fn(&Figures) -> Vec<(&'static str, String)>,
) -> Table {
    let cells = |figures| columns(figures).into_iter().map(|(_, cell)| cell);
    let columns = columns(&stats.all).into_iter().map(|(name, _)| (name, Right));
    let columns: Vec<_> =
        std::iter::once((subject, Left)).chain(columns).chain([("remarks", Left)]).collect();
    let mut table = Table::new(&columns);
    for row in &stats.rows {
        let mut line = vec![style.name(&row.name)];
        let remarks = match &row.figures {
            Ok(told) => {
                line.extend(cells(&told.figures));
                remarks(told).join(", ")
            }
            Err(silence) => {
                line.resize(columns.len() - 1, style.dim("-"));
                style.bad(&silence.to_string())
            }
        };
        line.push(remarks);
        table.row(line);
    }
    if stats.rows.len() > 1 {
        let mut line = vec![style.bold("all")];
        line.extend(cells(&stats.all));
        table.row(line);
    }
    table
}

/// What is unusual about a node.
fn remarks(told: &NodeReadings) -> Vec<String> {
    let store = &told.figures.store;
    let states = [
        (store.disk_full, "disk full"),
        (store.refilling, "rebuilding"),
        (store.rebuilding, "rebuilding its index"),
    ];
    let states = states.into_iter().filter(|(is, _)| *is > 0);
    let mut remarks: Vec<String> = states.map(|(_, text)| text.to_owned()).collect();
    if told.figures.interval_seconds <= 0.0 {
        remarks.push("no rates yet".to_owned());
    } else if told.uptime.as_secs_f64() <= told.figures.interval_seconds {
        remarks.push("has just started".to_owned());
    }
    remarks
}

fn work(stats: &Stats, style: Style) -> Table {
    by_node(stats, style, "requests", |figures| {
        let requests = &figures.requests;
        vec![
            ("ops/s", rate(requests.per_second)),
            ("p50 ms", ms(requests.p50_ms)),
            ("p99 ms", ms(requests.p99_ms)),
            ("CPU", units::percent(figures.cpu_cores)),
            ("memory", figures.resident_bytes.map_or_else(|| "-".to_owned(), units::bytes)),
            ("clients", units::count(requests.clients)),
            ("in flight", units::count(requests.at_work)),
            ("for peers", units::count(requests.replica_at_work)),
            ("forwarded/s", rate(requests.forwarded.per_second)),
            ("refused/s", rate(requests.refused.per_second)),
        ]
    })
}

fn store(stats: &Stats, style: Style) -> Table {
    by_node(stats, style, "storage", |figures| {
        let store = &figures.store;
        vec![
            ("keys", units::count(store.keys)),
            ("log", units::bytes(store.log_bytes)),
            ("live", units::bytes(store.live_bytes)),
            ("in memory", units::bytes(store.table_bytes)),
            ("backlog", units::count(store.index_backlog)),
            ("credits", units::count(store.record_credits)),
            ("unsynced", units::bytes(store.pending_bytes)),
            ("reads waiting", units::count(store.queued_operations)),
            ("written/s", bytes_a_second(store.appended_bytes.per_second)),
            ("moved/s", rate(store.compacted_records.per_second)),
        ]
    })
}

fn large_values(stats: &Stats, style: Style) -> Table {
    by_node(stats, style, "large values", |figures| {
        let LargeValues { fragments, bytes, at_risk, lost } = figures.large_values;
        vec![
            ("fragments", units::count(fragments)),
            ("space", units::bytes(bytes)),
            ("below full redundancy", units::count(at_risk)),
            ("lost", units::count(lost)),
        ]
    })
}

fn syncs(stats: &Stats, style: Style) -> Table {
    by_node(stats, style, "syncs", |figures| {
        let of = |purpose| figures.syncs.get(purpose).cloned().unwrap_or_default();
        let (commits, others) = (of("commit"), of("other"));
        let records = figures.records_per_commit();
        vec![
            ("commits/s", rate(commits.per_second)),
            ("p50 ms", ms(commits.p50_ms)),
            ("p99 ms", ms(commits.p99_ms)),
            (
                "records each",
                records.map_or_else(|| "-".to_owned(), |records| format!("{records:.1}")),
            ),
            ("others/s", rate(others.per_second)),
            ("others p50 ms", ms(others.p50_ms)),
            ("others p99 ms", ms(others.p99_ms)),
        ]
    })
}

fn network(stats: &Stats, style: Style) -> Table {
    by_node(stats, style, "peers", |figures| {
        let network = &figures.network;
        vec![
            ("up", format!("{}/{}", network.peers_up, network.peers)),
            ("rtt ms", ms(network.rtt_ms)),
            ("sent/s", bytes_a_second(network.sent_bytes_per_second)),
            ("received/s", bytes_a_second(network.received_bytes_per_second)),
            ("lost packets/s", rate(network.lost_packets_per_second)),
            ("dropped/s", rate(network.dropped_frames.per_second)),
            ("unsent", units::bytes(network.pending_bytes)),
            ("repairs/s", rate(figures.requests.read_repairs.per_second)),
            ("left behind/s", rate(figures.requests.writes_left_behind.per_second)),
        ]
    })
}

/// One series: its value on each node that reports it, and its rate.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Series {
    nodes: BTreeMap<String, f64>,
    /// The rate, if the series is a counter.
    per_second: Option<f64>,
}

/// Series by name and labels.
type AllSeries = BTreeMap<String, Series>;

/// Every series whose name begins with `prefix`.
fn series_of([earlier, later]: [&Moment; 2], prefix: &str) -> AllSeries {
    let mut all = AllSeries::new();
    for told in &later.nodes {
        let Ok(after) = &told.metrics else { continue };
        let before: Option<BTreeMap<String, f64>> =
            earlier.of(told.node).map(|before| before.series(prefix).collect());
        let uptime = |moment: &Moment| moment.of(told.node)?.sum("kvorum_uptime_seconds", &[]);
        let seconds = uptime(later).zip(uptime(earlier)).map(|(after, before)| after - before);
        for (name, value) in after.series(prefix) {
            let is_counter = is_counter(&name);
            let series = all.entry(name.clone()).or_default();
            series.nodes.insert(told.name.clone(), value);
            let Some((before, seconds)) = before.as_ref().zip(seconds) else { continue };
            if is_counter && seconds > 0.0 {
                let gained = value - before.get(&name).copied().unwrap_or(0.0);
                *series.per_second.get_or_insert(0.0) += gained.max(0.0) / seconds;
            }
        }
    }
    all
}

/// Whether a series is a counter, judging by Prometheus naming conventions.
fn is_counter(series: &str) -> bool {
    let name = series.split('{').next().unwrap_or_default();
    ["_total", "_count", "_sum"].iter().any(|ending| name.ends_with(ending))
}

fn sum(series: &Series) -> f64 {
    series.nodes.values().sum()
}

fn series_json(all: &AllSeries) -> Value {
    let series = all.iter().map(|(name, series)| {
        let figures =
            json!({ "nodes": series.nodes, "sum": sum(series), "per_second": series.per_second });
        (name.clone(), figures)
    });
    Value::Object(series.collect())
}

/// Formats a number with up to three decimals.
fn number(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// A line for each series, a column for each node.
fn series_table(all: &AllSeries, stats: &Stats, style: Style) -> Table {
    let names = stats.rows.iter().map(|row| (row.name.as_str(), Align::Right));
    let columns: Vec<(&str, Align)> = std::iter::once(("series", Align::Left))
        .chain(names)
        .chain([("sum", Align::Right), ("per second", Align::Right)])
        .collect();
    let mut table = Table::new(&columns);
    for (name, series) in all {
        let mut row = vec![style.name(name)];
        row.extend(stats.rows.iter().map(|node| {
            series.nodes.get(&node.name).map_or_else(|| style.dim("-"), |value| number(*value))
        }));
        row.push(number(sum(series)));
        row.push(series.per_second.map(number).unwrap_or_default());
        table.row(row);
    }
    table
}

/// The version of the JSON format.
const FORMAT: u32 = 1;

pub(super) fn document(cluster: &str, stats: &Stats) -> Value {
    let nodes: Vec<Value> = stats.rows.iter().map(node).collect();
    json!({ "format": FORMAT, "cluster": cluster, "nodes": nodes, "all": stats.all })
}

fn node(row: &Row) -> Value {
    let told = row.figures.as_ref().ok();
    json!({
        "name": row.name,
        "id": row.node.to_string(),
        "answers": told.is_some(),
        "error": row.figures.as_ref().err().map(ToString::to_string),
        "version": told.map(|told| &told.version),
        "uptime_seconds": told.map(|told| told.uptime.as_secs_f64()),
        "figures": told.map(|told| &told.figures),
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Stats, document, head, interval, series_json, series_of, series_table, tables};
    use crate::inspect::stats::samples::{moments, stats};
    use crate::state::metrics::Moment;
    use crate::state::metrics::figures::samples::metrics;
    use crate::terminal::exit_code::ExitCode;
    use crate::terminal::output::Style;

    #[test]
    fn the_sampling_interval_has_a_minimum() {
        assert_eq!(interval("200ms"), Ok(Duration::from_millis(200)));
        assert!(interval("199ms").is_err() && interval("2").is_err());
    }

    #[test]
    fn a_node_that_does_not_answer_is_a_row_and_has_an_exit_code() {
        let stats = stats();
        assert_eq!((stats.rows.len(), stats.answering()), (3, 2));
        assert_eq!(stats.code(), ExitCode::SomeSilent);
        assert_eq!(stats.all.requests.per_second, 2_002.0);
        let code = |nodes| {
            let moment = Moment::sample(Instant::now(), nodes);
            Stats::between(&moment, &moment).code()
        };
        assert_eq!(code([Some(metrics(1)), Some(metrics(1))]), ExitCode::Success);
        assert_eq!(code([None, None]), ExitCode::Unavailable);
    }

    #[test]
    fn each_table_has_a_row_for_every_node_and_one_for_all() {
        let style = Style::plain();
        let stats = stats();
        let tables: Vec<Vec<String>> =
            tables(&stats, style).iter().map(|table| table.lines(style)).collect();
        assert_eq!(tables.len(), 6);
        assert!(tables[0][1].starts_with("put"), "{:?}", tables[0]);
        assert!(tables[0][1].ends_with("overloaded 24 (2.0/s)"), "{:?}", tables[0]);
        for table in &tables[2..] {
            assert_eq!(table.len(), 5, "{table:?}");
            assert!(table[2].ends_with("does not answer within 1 s"), "{table:?}");
            assert!(table[4].starts_with("all"), "{table:?}");
        }
        assert!(
            tables[2][1].contains("1,001") && tables[2][4].contains("2,002"),
            "{:?}",
            tables[2]
        );
        let head = head("c", &stats, style);
        assert_eq!(head, "cluster c  2 of 3 nodes answer; rates and percentiles over 2.0 s");
    }

    #[test]
    fn series_are_told_by_node_summed_and_counters_have_a_rate() {
        let [earlier, later] = moments();
        let all = series_of([&earlier, &later], "kvorum_s");
        let json = series_json(&all);
        assert_eq!(json["kvorum_store_keys"]["sum"], 2_468.0);
        assert!(json["kvorum_store_keys"]["per_second"].is_null());
        assert_eq!(json["kvorum_sync_seconds_count{purpose=\"commit\"}"]["per_second"], 200.0);
        assert_eq!(json["kvorum_store_records_total"]["nodes"]["n3"], 12_000.0);
        let lines = series_table(&all, &stats(), Style::plain()).lines(Style::plain());
        assert_eq!(lines.len(), all.len() + 1);
        let keys = lines.iter().find(|line| line.starts_with("kvorum_store_keys")).expect("keys");
        let cells: Vec<&str> = keys.split_whitespace().collect();
        assert_eq!(cells, ["kvorum_store_keys", "1234", "-", "1234", "2468"]);
    }

    #[test]
    fn every_node_is_there_whether_it_answers_or_not() {
        let document = document("c", &stats());
        assert_eq!(document["nodes"][0]["figures"]["operations"]["put"]["per_second"], 1_001.0);
        assert_eq!(document["nodes"][0]["version"], "0.1.0");
        assert_eq!(document["nodes"][1]["answers"], false);
        assert_eq!(document["nodes"][1]["error"], "does not answer within 1 s");
        assert!(document["nodes"][1]["figures"].is_null());
        assert_eq!(document["all"]["requests"]["per_second"], 2_002.0);
    }
}
