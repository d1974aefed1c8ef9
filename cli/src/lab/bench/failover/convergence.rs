//! Detects from the nodes' metrics when a restarted node has caught up.

use std::time::Duration;

use kvorum_client::Client;
use serde::Serialize;

use crate::state::metrics::{Metrics, Moment};
use crate::terminal::output::units;

/// Replicas have converged after this many anti-entropy rounds per pair of nodes without a difference.
const ROUNDS: f64 = 2.0;

/// A rebuild counts as finished after this long with negligible transfers. It exceeds the anti-entropy interval.
const QUIET_TIME: Duration = Duration::from_secs(12);

/// Negligible transfers: this fraction of all transferred records, plus this many records.
const NEGLIGIBLE: (f64, f64) = (0.001, 10.0);

/// The timeout for a node's metrics.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Metrics summed over all nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Totals {
    /// Stored hints plus hint deliveries in flight.
    held: f64,
    /// Records transferred by hinted handoff, anti-entropy and rebuilds.
    given: f64,
    /// Completed anti-entropy rounds.
    exchanges: f64,
    /// Nodes that are rebuilding.
    rebuilding: f64,
}

impl Totals {
    fn of(nodes: &[&Metrics]) -> Totals {
        let sum = |names: &[&str]| {
            let of_one = |metrics: &&Metrics| {
                names.iter().filter_map(|name| metrics.sum(name, &[])).sum::<f64>()
            };
            nodes.iter().map(of_one).sum::<f64>()
        };
        Totals {
            held: sum(&["kvorum_hints", "kvorum_hint_deliveries"]),
            given: sum(&[
                "kvorum_hints_delivered_total",
                "kvorum_exchange_given_total",
                "kvorum_exchange_taken_total",
                "kvorum_refilled_records_total",
            ]),
            exchanges: sum(&["kvorum_exchanges_total"]),
            rebuilding: sum(&["kvorum_store_refilling"]),
        }
    }
}

/// The progress of recovery, in seconds since the node's restart.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Recovery {
    /// When the last record was transferred; `None` if the replicas did not converge.
    pub(crate) complete_seconds: Option<f64>,
    /// When 99.9 % of the records had been transferred.
    pub(crate) nearly_seconds: Option<f64>,
    /// When a poll first found that no node was rebuilding.
    pub(crate) filled_seconds: Option<f64>,
    /// Records transferred.
    pub(crate) given: u64,
    /// The highest transfer rate over five seconds.
    pub(crate) most_given_per_second: f64,
}

/// Detects from the nodes' metrics when the replicas have converged.
#[derive(Debug)]
pub(super) struct Convergence {
    pairs: f64,
    nodes: usize,
    /// Records transferred before the restart.
    before: f64,
    /// Records transferred since the restart, with the time of each increase.
    given: Vec<(Duration, f64)>,
    /// The number of completed anti-entropy rounds when a transfer or a hint was last seen.
    since: f64,
    rebuilt_at: Option<Duration>,
    last: Totals,
    has_sample: bool,
    sampled_at: Duration,
}

impl Convergence {
    /// Takes the baseline. Call this before restarting the node.
    pub(crate) async fn begin(client: &Client) -> Convergence {
        let nodes = client.topology().nodes.len();
        let mut together = Convergence::of(nodes);
        let moment = Moment::ask(client, None, TIMEOUT).await;
        let summary: Vec<&Metrics> =
            moment.nodes.iter().filter_map(|summary| summary.metrics.as_ref().ok()).collect();
        together.before = Totals::of(&summary).given;
        together
    }

    fn of(nodes: usize) -> Convergence {
        Convergence {
            pairs: (nodes * nodes.saturating_sub(1) / 2) as f64,
            nodes,
            before: 0.0,
            given: Vec::new(),
            since: 0.0,
            rebuilt_at: None,
            last: Totals::default(),
            has_sample: false,
            sampled_at: Duration::ZERO,
        }
    }

    /// Polls all nodes. The sample is discarded if one does not answer.
    pub(crate) async fn poll(&mut self, client: &Client, at: Duration) {
        let moment = Moment::ask(client, None, TIMEOUT).await;
        let summary: Vec<&Metrics> =
            moment.nodes.iter().filter_map(|summary| summary.metrics.as_ref().ok()).collect();
        if summary.len() == self.nodes {
            self.record(at, Totals::of(&summary));
        }
    }

    fn record(&mut self, at: Duration, summary: Totals) {
        let given = (summary.given - self.before).max(0.0);
        if !self.has_sample
            || summary.held > 0.0
            || self.given.last().is_none_or(|(_, last)| given > *last)
        {
            self.since = summary.exchanges;
        }
        if self.given.last().is_none_or(|(_, last)| given > *last) {
            self.given.push((at, given));
        }
        if summary.rebuilding == 0.0 && self.rebuilt_at.is_none() {
            self.rebuilt_at = Some(at);
        }
        (self.last, self.has_sample, self.sampled_at) = (summary, true, at);
    }

    /// Whether all rebuilds have finished, as far as that can be detected under load.
    pub(crate) fn is_rebuilt(&self) -> bool {
        self.has_sample && (self.rebuilt_at.is_some() || self.is_quiet())
    }

    fn is_quiet(&self) -> bool {
        let Some(earlier) = self.sampled_at.checked_sub(QUIET_TIME) else { return false };
        let all = self.given.last().map_or(0.0, |(_, given)| *given);
        let before = self.given.iter().rev().find(|(at, _)| *at <= earlier);
        let (part, records) = NEGLIGIBLE;
        before.is_some_and(|(_, before)| all - before <= all * part + records)
    }

    /// Whether the replicas have converged: no hints remain, and enough anti-entropy rounds have found no difference.
    pub(crate) fn is_certain(&self) -> bool {
        self.has_sample
            && self.last.held == 0.0
            && self.last.exchanges >= self.since + ROUNDS * self.pairs
    }

    /// Text for the progress bar.
    pub(crate) fn progress(&self) -> String {
        let given = self.given.last().map_or(0.0, |(_, given)| *given);
        format!("{} records transferred", units::count(given as u64))
    }

    pub(crate) fn summary(&self, has_converged: bool) -> Recovery {
        let all = self.given.last().map_or(0.0, |(_, given)| *given);
        let reached = |share: f64| {
            let first = self.given.iter().find(|(_, given)| *given >= all * share);
            first.map(|(at, _)| at.as_secs_f64()).filter(|_| has_converged)
        };
        Recovery {
            complete_seconds: reached(1.0),
            nearly_seconds: reached(0.999),
            filled_seconds: self.rebuilt_at.map(|at| at.as_secs_f64()),
            given: all as u64,
            most_given_per_second: self.fastest(),
        }
    }

    fn fastest(&self) -> f64 {
        const OVER: Duration = Duration::from_secs(5);
        let rate = |(position, (at, given)): (usize, &(Duration, f64))| {
            let earlier = self.given[..position].iter().rev().find(|(then, _)| *then + OVER <= *at);
            earlier.map(|(then, before)| (given - before) / (*at - *then).as_secs_f64())
        };
        self.given.iter().enumerate().filter_map(rate).fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Convergence, Totals};

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn convergence_needs_two_anti_entropy_rounds_without_a_difference() {
        let mut together = Convergence::of(3);
        let summary = |given, exchanges| Totals { given, exchanges, ..Totals::default() };
        together.record(at(1), Totals { held: 4.0, ..summary(0.0, 10.0) });
        together.record(at(2), summary(1_000.0, 20.0));
        assert!(!together.is_certain());
        together.record(at(7), summary(6_000.0, 21.0));
        together.record(at(8), summary(6_001.0, 22.0));
        together.record(at(20), summary(6_001.0, 27.0));
        assert!(!together.is_certain(), "two rounds of three pairs are needed");
        together.record(at(30), summary(6_001.0, 28.0));
        assert!(together.is_certain());
        let course = together.summary(true);
        assert_eq!((course.complete_seconds, course.nearly_seconds), (Some(8.0), Some(7.0)));
        assert_eq!((course.given, course.most_given_per_second), (6_001, 1_000.0));
        assert_eq!(together.summary(false).complete_seconds, None);
    }

    #[test]
    fn pending_hints_prevent_convergence() {
        let mut together = Convergence::of(2);
        together.record(at(1), Totals { held: 1.0, exchanges: 9.0, ..Totals::default() });
        together.record(at(2), Totals { held: 1.0, exchanges: 99.0, ..Totals::default() });
        assert!(!together.is_certain());
        together.record(at(3), Totals { exchanges: 101.0, ..Totals::default() });
        assert!(together.is_certain());
    }

    #[test]
    fn a_rebuild_ends_when_reported_or_when_transfers_become_negligible() {
        let mut together = Convergence::of(2);
        let summary = |given, rebuilding| Totals { given, rebuilding, ..Totals::default() };
        together.record(at(1), summary(0.0, 1.0));
        together.record(at(5), summary(20_000.0, 1.0));
        together.record(at(16), summary(20_020.0, 1.0));
        assert!(!together.is_rebuilt(), "only eleven of twelve quiet seconds");
        together.record(at(18), summary(20_030.0, 1.0));
        assert!(together.is_rebuilt());
        assert_eq!(together.summary(true).filled_seconds, None);
        together.record(at(19), summary(30_000.0, 1.0));
        assert!(!together.is_rebuilt());
        together.record(at(20), summary(30_000.0, 0.0));
        assert!(together.is_rebuilt());
        assert_eq!(together.summary(true).filled_seconds, Some(20.0));
    }
}
