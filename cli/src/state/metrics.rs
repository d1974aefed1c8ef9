//! The nodes' metrics: parsed from the text format of Prometheus, and compared over time.
//!
//! The parser reads only what nodes of this project write. It skips other lines, which later versions may add.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::{Duration, Instant};

use kvorum_client::{Client, ConnectError, Endpoint, ErrorKind, OperationError};
use kvorum_protocol::message::ErrorClass;
use kvorum_ring::NodeId;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::state::health;

pub(crate) mod figures;

/// One line of the Prometheus text format.
#[derive(Debug, Clone, PartialEq)]
struct Sample {
    name: String,
    labels: BTreeMap<String, String>,
    value: f64,
}

impl Sample {
    /// Formats the name and labels in Prometheus syntax.
    fn series(&self) -> String {
        let mut out = self.name.clone();
        for (position, (label, text)) in self.labels.iter().enumerate() {
            let before = if position == 0 { '{' } else { ',' };
            let _ = write!(out, "{before}{label}=\"{text}\"");
        }
        out + if self.labels.is_empty() { "" } else { "}" }
    }
}

/// All metrics of one node at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Metrics {
    samples: Vec<Sample>,
}

impl Metrics {
    /// Reads the text format.
    pub(crate) fn parse(text: &str) -> Metrics {
        let lines = text.lines().filter(|line| !line.starts_with('#'));
        Metrics { samples: lines.filter_map(sample).collect() }
    }

    /// The sum of all samples with this name and at least these labels; `None` if there are none.
    pub(crate) fn sum(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let mut values = self.matching(name, labels).map(|sample| sample.value).peekable();
        values.peek()?;
        Some(values.sum())
    }

    /// A histogram, or the sum of several that carry these labels.
    pub(crate) fn histogram(&self, name: &str, labels: &[(&str, &str)]) -> Buckets {
        let name = format!("{name}_bucket");
        let mut buckets = Buckets::default();
        for sample in self.matching(&name, labels) {
            let bound = sample.labels.get("le").and_then(|bound| bound.parse().ok());
            buckets.add(bound.unwrap_or(f64::INFINITY), sample.value);
        }
        buckets
    }

    /// The largest value among the samples of this name.
    pub(crate) fn largest(&self, name: &str) -> Option<f64> {
        self.matching(name, &[]).map(|sample| sample.value).reduce(f64::max)
    }

    /// How many samples have this name.
    pub(crate) fn count(&self, name: &str) -> usize {
        self.matching(name, &[]).count()
    }

    /// The values that a label has among the samples of this name.
    pub(crate) fn values_of(&self, name: &str, label: &str) -> BTreeSet<&str> {
        let samples = self.samples.iter().filter(|sample| sample.name == name);
        samples.filter_map(|sample| sample.labels.get(label)).map(String::as_str).collect()
    }

    /// Every series whose name has this prefix, with its value. Histogram buckets are omitted.
    pub(crate) fn series<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = (String, f64)> + use<'a> {
        let chosen = move |name: &str| name.starts_with(prefix) && !name.ends_with("_bucket");
        let samples = self.samples.iter().filter(move |sample| chosen(&sample.name));
        samples.map(|sample| (sample.series(), sample.value))
    }

    fn matching<'a>(
        &'a self,
        name: &'a str,
        labels: &'a [(&str, &str)],
    ) -> impl Iterator<Item = &'a Sample> + use<'a> {
        self.samples.iter().filter(move |sample| {
            sample.name == name
                && labels
                    .iter()
                    .all(|(name, text)| sample.labels.get(*name).is_some_and(|held| held == text))
        })
    }
}

/// Parses a line of the form `name{label="text",..} value`.
fn sample(line: &str) -> Option<Sample> {
    let (series, value) = line.rsplit_once(' ')?;
    let (name, rest) = series.split_once('{').unwrap_or((series, "}"));
    let mut labels = BTreeMap::new();
    let mut rest = rest;
    while let Some((label, after)) = rest.split_once("=\"") {
        let (text, end) = quoted(after)?;
        labels.insert(label.trim_start_matches(',').to_owned(), text);
        rest = &after[end..];
    }
    Some(Sample { name: name.to_owned(), labels, value: value.parse().ok()? })
}

/// Unescapes a label value up to its closing quote. Also returns the offset after that quote.
fn quoted(text: &str) -> Option<(String, usize)> {
    let mut out = String::new();
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match character {
            '"' => return Some((out, at + 1)),
            '\\' => match characters.next()?.1 {
                'n' => out.push('\n'),
                other => out.push(other),
            },
            other => out.push(other),
        }
    }
    None
}

/// The section of a diagnosis that holds the metrics.
const SECTION: &str = "metrics";

/// Why a node's metrics are unavailable.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum Silence {
    /// It is unreachable at this endpoint.
    #[error("does not answer: {0}: {1}")]
    Unreachable(Endpoint, ConnectError),
    /// The request failed, or was refused.
    #[error("no metrics: {0}")]
    Failed(OperationError),
    /// It did not answer in time.
    #[error("does not answer within {} s", .0.as_secs_f64())]
    TooLate(Duration),
    /// Its version has no metrics.
    #[error("no metrics: its version does not report any")]
    NoMetrics,
}

impl Silence {
    /// Whether the node refused the request. Unlike an outage, this persists on a retry.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Silence::Failed(error) if error.class() == ErrorClass::Refused)
    }

    fn of(error: OperationError) -> Silence {
        match &error.kind {
            ErrorKind::NoNode(causes) => match causes.last() {
                Some((place, cause)) => Silence::Unreachable(place.clone(), cause.clone()),
                None => Silence::Failed(error),
            },
            _ => Silence::Failed(error),
        }
    }
}

/// One node's answer.
#[derive(Debug, Clone)]
pub(crate) struct Told {
    pub(crate) node: NodeId,
    pub(crate) name: String,
    pub(crate) metrics: Result<Metrics, Silence>,
}

/// One sample of the nodes' metrics, sorted by node name.
#[derive(Debug, Clone)]
pub(crate) struct Moment {
    /// When the last answer arrived, by this machine's clock.
    pub(crate) at: Instant,
    /// An answer for each node that was asked.
    pub(crate) nodes: Vec<Told>,
}

impl Moment {
    /// Queries all nodes, or one. Each query is bounded by the client's deadline and by `patience`.
    pub(crate) async fn ask(client: &Client, only: Option<NodeId>, patience: Duration) -> Moment {
        Moment::ask_those(client, |node| only.is_none_or(|only| only == node), patience).await
    }

    /// Like [`Moment::ask`], but skips lost nodes unless `only` names one.
    pub(crate) async fn ask_present(
        client: &Client,
        only: Option<NodeId>,
        patience: Duration,
    ) -> Moment {
        let lost = health::lost(client, &client.topology()).await;
        let is_meant = |node| only.map_or(!lost.contains(&node), |only| only == node);
        Moment::ask_those(client, is_meant, patience).await
    }

    pub(crate) async fn ask_those(
        client: &Client,
        is_meant: impl Fn(NodeId) -> bool,
        patience: Duration,
    ) -> Moment {
        let topology = client.topology();
        let mut asking = JoinSet::new();
        for node in &topology.nodes {
            if is_meant(node.id) {
                let (client, node, name) = (client.clone(), node.id, node.name.clone());
                asking.spawn(async move {
                    let answer = timeout(patience, ask_one(&client, node)).await;
                    let metrics = answer.unwrap_or(Err(Silence::TooLate(patience)));
                    Told { node, name, metrics }
                });
            }
        }
        let mut nodes = asking.join_all().await;
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        Moment { at: Instant::now(), nodes }
    }

    /// The metrics of a node, if there are any.
    pub(crate) fn of(&self, node: NodeId) -> Option<&Metrics> {
        let told = self.nodes.iter().find(|told| told.node == node)?;
        told.metrics.as_ref().ok()
    }
}

async fn ask_one(client: &Client, node: NodeId) -> Result<Metrics, Silence> {
    let diagnosis = client.diagnosis_of(node, &[SECTION]).await.map_err(Silence::of)?;
    let section = diagnosis.sections.into_iter().find(|section| section.name == SECTION);
    section.map(|section| Metrics::parse(&section.text)).ok_or(Silence::NoMetrics)
}

#[cfg(test)]
impl Moment {
    /// Nodes n1, n2, .. with these metrics; `None` is a node that does not answer.
    pub(crate) fn sample<const N: usize>(at: Instant, nodes: [Option<Metrics>; N]) -> Moment {
        let told = |(position, metrics): (usize, Option<Metrics>)| Told {
            node: NodeId(position as u128 + 1),
            name: format!("n{}", position + 1),
            metrics: metrics.ok_or(Silence::TooLate(Duration::from_secs(1))),
        };
        Moment { at, nodes: nodes.into_iter().enumerate().map(told).collect() }
    }
}

/// Two samples of one node.
#[derive(Debug, Clone, Copy)]
struct Pair<'a> {
    before: Option<&'a Metrics>,
    after: &'a Metrics,
    /// The time between the samples, or since the restart if the node restarted; 0 if there is only one sample.
    seconds: f64,
}

impl<'a> Pair<'a> {
    fn new(before: Option<&'a Metrics>, after: &'a Metrics) -> Pair<'a> {
        let told = |metrics: &Metrics, name: &str| metrics.sum(name, &[]).unwrap_or(0.0);
        let uptime = |metrics| told(metrics, "kvorum_uptime_seconds");
        let starts = |metrics| told(metrics, "kvorum_starts_total");
        match before {
            None => Pair { before, after, seconds: 0.0 },
            Some(held) if starts(held) != starts(after) || uptime(held) > uptime(after) => {
                Pair { before: None, after, seconds: uptime(after) }
            }
            Some(held) => Pair { before, after, seconds: uptime(after) - uptime(held) },
        }
    }

    /// The increase of a counter. A decrease, which is possible for a gauge, counts as 0.
    fn gained(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let of = |metrics: &Metrics| metrics.sum(name, labels).unwrap_or(0.0);
        if self.seconds > 0.0 {
            (of(self.after) - self.before.map_or(0.0, of)).max(0.0)
        } else {
            0.0
        }
    }
}

/// The change of metrics between two samples, of one node or several.
#[derive(Debug, Clone, Default)]
pub(crate) struct Interval<'a> {
    pairs: Vec<Pair<'a>>,
}

impl<'a> Interval<'a> {
    /// The interval between two samples of one node.
    pub(crate) fn of(before: Option<&'a Metrics>, after: &'a Metrics) -> Interval<'a> {
        Interval { pairs: vec![Pair::new(before, after)] }
    }

    /// Adds the nodes of another interval.
    pub(crate) fn and(mut self, other: &Interval<'a>) -> Interval<'a> {
        self.pairs.extend(&other.pairs);
        self
    }

    /// The longest time between the two samples, in seconds; 0 when there was only one.
    pub(crate) fn seconds(&self) -> f64 {
        self.pairs.iter().map(|pair| pair.seconds).fold(0.0, f64::max)
    }

    /// The increase of a counter per second.
    pub(crate) fn rate(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let known = self.pairs.iter().filter(|pair| pair.seconds > 0.0);
        known.map(|pair| pair.gained(name, labels) / pair.seconds).sum()
    }

    /// The sum of a metric over all nodes at the later sample; `None` if no node reports it.
    pub(crate) fn sum(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let told = self.pairs.iter().filter_map(|pair| pair.after.sum(name, labels));
        told.reduce(|sum, value| sum + value)
    }

    /// The largest current sample on any node.
    pub(crate) fn largest(&self, name: &str) -> Option<f64> {
        let told = self.pairs.iter().filter_map(|pair| pair.after.largest(name));
        told.reduce(f64::max)
    }

    /// The number of series with this name at the later sample, over all nodes.
    pub(crate) fn count(&self, name: &str) -> usize {
        self.pairs.iter().map(|pair| pair.after.count(name)).sum()
    }

    /// The values of a label at the later sample.
    pub(crate) fn values_of(&self, name: &str, label: &str) -> BTreeSet<&'a str> {
        self.pairs.iter().flat_map(|pair| pair.after.values_of(name, label)).collect()
    }

    /// The histogram of the observations between the two samples, summed over all nodes.
    pub(crate) fn times(&self, name: &str, labels: &[(&str, &str)]) -> Buckets {
        let known = self.pairs.iter().filter(|pair| pair.seconds > 0.0);
        known.fold(Buckets::default(), |sum, pair| {
            let now = pair.after.histogram(name, labels);
            let before = pair.before.map(|before| before.histogram(name, labels));
            sum.and(&before.map_or_else(|| now.clone(), |before| now.since(&before)))
        })
    }
}

/// A histogram: cumulative counts by ascending upper bound in seconds. The last bound is infinite.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Buckets {
    bounds: Vec<(f64, f64)>,
}

impl Buckets {
    /// Adds a cumulative count to that of the same bound.
    pub(crate) fn add(&mut self, bound: f64, count: f64) {
        match self.bounds.iter_mut().find(|(held, _)| *held == bound) {
            Some((_, sum)) => *sum += count,
            None => {
                let place = self.bounds.partition_point(|(held, _)| *held < bound);
                self.bounds.insert(place, (bound, count));
            }
        }
    }

    /// The counts since an earlier sample, or since the start of the process if it restarted meanwhile.
    pub(crate) fn since(&self, earlier: &Buckets) -> Buckets {
        if self.count() < earlier.count() {
            return self.clone();
        }
        let before = |bound| earlier.bounds.iter().find(|(held, _)| *held == bound);
        let difference = |(bound, count): &(f64, f64)| {
            (*bound, count - before(*bound).map_or(0.0, |(_, before)| *before))
        };
        Buckets { bounds: self.bounds.iter().map(difference).collect() }
    }

    /// The sum of two histograms.
    pub(crate) fn and(mut self, other: &Buckets) -> Buckets {
        other.bounds.iter().for_each(|(bound, count)| self.add(*bound, *count));
        self
    }

    /// The number of observations.
    pub(crate) fn count(&self) -> f64 {
        self.bounds.last().map_or(0.0, |(_, count)| *count)
    }

    /// The duration in seconds of this percentile (0 to 1), interpolated within its bucket; `None` when nothing was counted. Durations
    /// above the last finite bound are given as that bound.
    pub(crate) fn percentile(&self, share: f64) -> Option<f64> {
        let wanted = self.count() * share;
        if self.count() <= 0.0 {
            return None;
        }
        let (mut low, mut below) = (0.0, 0.0);
        for (bound, count) in &self.bounds {
            if *count >= wanted && *count > below {
                let part = ((wanted - below) / (count - below)).clamp(0.0, 1.0);
                return Some(if bound.is_finite() { low + (bound - low) * part } else { low });
            }
            if bound.is_finite() {
                low = *bound;
            }
            below = *count;
        }
        Some(low)
    }
}

#[cfg(test)]
mod tests {
    use super::{Buckets, Interval, Metrics};

    const TEXT: &str = "# TYPE a counter\na{x=\"1\",y=\"p \\\"q\\\"\"} 2\na{x=\"2\"} 3.5\nb 7\nnonsense\n\
        h_bucket{le=\"0.1\"} 1\nh_bucket{le=\"+Inf\"} 4\nh_sum 1\nh_count 4\n";

    #[test]
    fn samples_are_found_by_name_and_labels() {
        let metrics = Metrics::parse(TEXT);
        assert_eq!(metrics.sum("a", &[]), Some(5.5));
        assert_eq!(metrics.sum("a", &[("y", "p \"q\"")]), Some(2.0));
        assert_eq!(metrics.sum("b", &[]), Some(7.0));
        assert_eq!(metrics.sum("c", &[]), None);
        assert_eq!(metrics.count("a"), 2);
        assert_eq!(metrics.values_of("a", "x").into_iter().collect::<Vec<_>>(), ["1", "2"]);
    }

    #[test]
    fn series_are_chosen_by_the_beginning_of_their_name_and_buckets_are_left_out() {
        let metrics = Metrics::parse(TEXT);
        let all: Vec<(String, f64)> = metrics.series("h").collect();
        assert_eq!(all, [("h_sum".to_owned(), 1.0), ("h_count".to_owned(), 4.0)]);
        let labelled = metrics.series("a").nth(1).expect("the second");
        assert_eq!(labelled, ("a{x=\"2\"}".to_owned(), 3.5));
    }

    #[test]
    fn a_histogram_is_read_from_its_buckets() {
        let buckets = Metrics::parse(TEXT).histogram("h", &[]);
        assert_eq!(buckets.count(), 4.0);
        assert_eq!(buckets.percentile(0.2), Some(0.1 * 0.8));
    }

    fn metrics(starts: u64, uptime: f64, puts: f64) -> Metrics {
        Metrics::parse(&format!(
            "kvorum_starts_total {starts}\nkvorum_uptime_seconds {uptime}\nputs_total {puts}\n\
             t_bucket{{le=\"1\"}} {puts}\nt_bucket{{le=\"+Inf\"}} {puts}\n"
        ))
    }

    #[test]
    fn each_nodes_rate_is_over_its_own_time() {
        let (a0, a1) = (metrics(1, 10.0, 100.0), metrics(1, 12.0, 300.0));
        let (b0, b1) = (metrics(7, 50.0, 0.0), metrics(7, 51.0, 50.0));
        let both = Interval::of(Some(&a0), &a1).and(&Interval::of(Some(&b0), &b1));
        assert_eq!(both.rate("puts_total", &[]), 150.0);
        assert_eq!(both.sum("puts_total", &[]), Some(350.0));
        assert_eq!(both.times("t", &[]).count(), 250.0);
        assert_eq!((both.seconds(), both.sum("absent", &[])), (2.0, None));
    }

    #[test]
    fn a_node_that_was_started_again_counts_from_its_start() {
        let before = metrics(1, 2.0, 100.0);
        let after = metrics(2, 4.0, 8.0);
        let interval = Interval::of(Some(&before), &after);
        assert_eq!(
            (interval.rate("puts_total", &[]), interval.times("t", &[]).count()),
            (2.0, 8.0)
        );
    }

    #[test]
    fn a_node_seen_for_the_first_time_has_no_rate() {
        let after = metrics(1, 1_000.0, 5e9);
        let interval = Interval::of(None, &after);
        assert_eq!(
            (interval.rate("puts_total", &[]), interval.times("t", &[]).count()),
            (0.0, 0.0)
        );
    }

    fn buckets(counts: [f64; 3]) -> Buckets {
        let mut buckets = Buckets::default();
        for (bound, count) in [f64::INFINITY, 1.0, 2.0].into_iter().zip(counts) {
            buckets.add(bound, count);
        }
        buckets
    }

    #[test]
    fn percentiles_lie_in_their_bucket() {
        let buckets = buckets([12.0, 5.0, 10.0]);
        assert_eq!(buckets.percentile(0.25), Some(0.6));
        assert_eq!(buckets.percentile(7.5 / 12.0), Some(1.5));
        assert_eq!(buckets.percentile(1.0), Some(2.0));
        assert_eq!(Buckets::default().percentile(0.5), None);
    }

    #[test]
    fn a_difference_counts_what_came_between_and_forgives_a_restart() {
        let (early, late) = (buckets([4.0, 1.0, 3.0]), buckets([12.0, 5.0, 10.0]));
        assert_eq!(late.since(&early), buckets([8.0, 4.0, 7.0]));
        assert_eq!(early.since(&late), early);
        assert_eq!(late.since(&early).and(&early), late);
    }
}
