//! `kv bench failover`: kills a node under load, and measures the effect on clients and the time until the node has caught up.
//!
//! Five phases use the same keys: the peak (with `--part`), normal load, load while the node is down, load after its restart, and no load
//! until the replicas have converged ([`Convergence`]). Then all other nodes are killed, and the restarted node is read alone and compared
//! with a read from all owners.
//!
//! With `--wipe` the node restarts with an empty disk, and the load continues until it is rebuilt.
//!
//! **Invariant:** the report contains only what nodes reported or a client observed.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum_client::{Bucket, Client};
use kvorum_protocol::message::GetOutcome;
use kvorum_protocol::{Dot, Key};
use kvorum_ring::NodeId;
use serde::Serialize;
use tokio::time::sleep;

use crate::lab::bench::command::{FailoverArguments, RunArguments};
use crate::lab::bench::site::Site;
use crate::lab::bench::worker::{KEY_MISSING, Load, NOT_CERTAIN, Phase, Running};
use crate::lab::bench::workload::Workload;
use crate::lab::bench::{Bench, Check, check, kind, load};
use crate::lab::local::LocalCluster;
use crate::lab::local::process::wait_until_ready;
use crate::state::metrics::{Metrics, Moment};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

const WARMUP: Duration = Duration::from_secs(2);

const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Runs all phases on a cluster that was started for this benchmark.
///
/// # Errors
/// When keys cannot be loaded or read again, a node does not start, or nothing succeeds at all.
pub(crate) async fn run(
    cluster: &mut LocalCluster,
    options: &FailoverArguments,
    arguments: &RunArguments,
    output: Output,
) -> Outcome<FailoverReport> {
    let site = Site::of(cluster, arguments.place(), output);
    let (transport, connections) = (site.transport().to_owned(), options.push.in_flight as usize);
    let clients = site.connect(connections, |config| config).await?;
    let bench = Arc::new(Bench::new(clients, arguments)?);
    if !options.keys.no_load {
        load(&bench, output).await?;
    }
    // In the middle: neither the first nor the last one that clients try.
    let victim = cluster.nodes().len() / 2;
    let (name, client) = (cluster.nodes()[victim].name.clone(), bench.clients[0].clone());

    let course = Failover { bench: &bench, options, output };
    let peak = course.peak().await?;
    let load = course.load(peak.as_ref());
    let before = course.phase("normal load", load, options.push.calm).await?;

    let step = Step::begin(output, &format!("{name} is down"), options.push.away.as_secs());
    let away = course.begin(load, options.push.away);
    cluster.kill(victim).await?;
    away.wait(&step, Duration::ZERO).await;
    let away = away.finish().await;
    step.end(&format!("{} failed", units::count(away.failed())));
    if options.push.wipe {
        wipe(&cluster.directory().join(&name))?;
    }

    let mut together = Together::begin(&client).await;
    let begun = Instant::now();
    let back = course.begin(load, options.longest_return());
    cluster.start(victim)?;
    wait_until_ready(cluster, &[victim]).await?;
    let ready = begun.elapsed();
    let step = Step::begin(output, &format!("{name} is back"), options.longest_return().as_secs());
    let back = course.until_filled(back, &client, &mut together, &step).await;
    step.end(&format!("{} failed", units::count(back.failed())));

    let step = Step::begin(output, "waiting for convergence", options.push.patience.as_secs());
    let is_together = watch(&client, &mut together, begun, options.push.patience).await;
    step.end(if is_together { "converged" } else { "NOT converged" });
    let check = check(&bench, output).await?;
    let alone = Alone::compare(&bench, cluster, victim, output).await?;
    Ok(FailoverReport {
        format: FORMAT,
        nodes: cluster.nodes().len(),
        transport,
        workload: options.workload,
        keys: options.keys.count(),
        connections: options.push.in_flight,
        wiped: options.push.wipe,
        killed: name,
        peak,
        before,
        away,
        back,
        ready_seconds: ready.as_secs_f64(),
        together: together.told(is_together),
        check,
        alone,
    })
}

struct Failover<'a> {
    bench: &'a Arc<Bench>,
    options: &'a FailoverArguments,
    output: Output,
}

impl Failover<'_> {
    /// Measures the peak if `--part` needs it.
    async fn peak(&self) -> Outcome<Option<Phase>> {
        let push = &self.options.push;
        if push.part.is_none() {
            return Ok(None);
        }
        let closed = Load { rate: None, in_flight: push.in_flight, within: self.bench.deadline };
        self.phase("peak", closed, push.calm).await.map(Some)
    }

    /// The load of all phases but the peak.
    fn load(&self, peak: Option<&Phase>) -> Load {
        let push = &self.options.push;
        let part = push.part.zip(peak);
        let rate = part.map(|(part, peak)| peak.good_per_second() * f64::from(part) / 100.0);
        let rate = rate.map(|rate| (rate as u64).max(1));
        Load { rate, in_flight: push.in_flight, within: self.bench.deadline }
    }

    fn begin(&self, load: Load, time: Duration) -> Running {
        Running::begin(self.bench, load, load.earliest(), Duration::ZERO, time)
    }

    async fn phase(&self, name: &str, load: Load, time: Duration) -> Outcome<Phase> {
        let step = Step::begin(self.output, name, (WARMUP + time).as_secs());
        let running = Running::begin(self.bench, load, load.earliest(), WARMUP, time);
        running.wait(&step, Duration::ZERO).await;
        let phase = running.finish().await;
        step.end(&format!("{}/s", units::count(phase.good_per_second() as u64)));
        phase.with_successes(name)
    }

    /// Continues the load for its minimum time, and until a wiped node is rebuilt.
    async fn until_filled(
        &self,
        mut running: Running,
        client: &Client,
        together: &mut Together,
        step: &Step,
    ) -> Phase {
        let (begun, push) = (Instant::now(), &self.options.push);
        while begun.elapsed() < self.options.longest_return() {
            sleep(LOOK_EVERY).await;
            together.look(client, begun.elapsed()).await;
            step.reach_saying(begun.elapsed().as_secs(), together.said());
            if begun.elapsed() >= push.back && (!push.wipe || together.is_filled()) {
                break;
            }
        }
        running.cut_short();
        running.finish().await
    }
}

/// Polls until the replicas have converged. Returns false on timeout.
async fn watch(
    client: &Client,
    together: &mut Together,
    begun: Instant,
    patience: Duration,
) -> bool {
    let deadline = Instant::now() + patience;
    while Instant::now() < deadline {
        if together.is_certain() {
            return true;
        }
        sleep(LOOK_EVERY).await;
        together.look(client, begun.elapsed()).await;
    }
    false
}

/// Removes a node's data, as if its disk had been replaced.
fn wipe(directory: &Path) -> Outcome<()> {
    for data in ["log", "index"] {
        let path = directory.join(data);
        fs::remove_dir_all(&path).map_err(|error| Failure::file("remove", &path, &error))?;
    }
    Ok(())
}

/// Keys of a batch.
const BATCH: usize = 100;

/// The maximum number of keys compared. Their dots are kept in memory.
const MOST: u64 = 1_000_000;

/// How long a batch is retried. A node needs some seconds to notice that it is alone.
const ALONE_PATIENCE: Duration = Duration::from_secs(30);

/// The pause before a retry.
const PAUSE: Duration = Duration::from_millis(100);

/// The maximum number of missing keys listed.
const NAMED: usize = 20;

/// The result of reading the restarted node alone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub(crate) struct Alone {
    /// Keys compared. The node owns all of them.
    pub(crate) keys: u64,
    /// Keys that differ from a read of all owners.
    pub(crate) lacking: u64,
    /// The first of them.
    pub(crate) first_lacking: Vec<String>,
}

impl Alone {
    /// Kills all other nodes, and compares.
    ///
    /// # Errors
    /// When keys cannot be read.
    pub(super) async fn compare(
        bench: &Arc<Bench>,
        cluster: &mut LocalCluster,
        node: usize,
        output: Output,
    ) -> Outcome<Alone> {
        let owned = owned(bench, cluster, node)?;
        let step = Step::begin(output, "reading the node alone", 2 * owned.len() as u64);
        let together = read(&bench.bucket(0), &owned, bench.owners().unwrap_or(1), &step).await?;
        for other in (0..cluster.nodes().len()).filter(|other| *other != node) {
            cluster.kill(other).await?;
        }
        let client = Site::of(cluster, bench.options.place(), output).connect_to(&[node]).await?;
        let alone = read(&client.bucket_named(bench.bucket.clone()), &owned, 1, &step).await?;
        let lacking = || owned.iter().filter(|key| together.get(*key) != alone.get(*key));
        let told = Alone {
            keys: owned.len() as u64,
            lacking: lacking().count() as u64,
            first_lacking: lacking().take(NAMED).map(shown).collect(),
        };
        step.end(&format!("lacks {}", units::count(told.lacking)));
        Ok(told)
    }
}

fn shown(key: &Key) -> String {
    String::from_utf8_lossy(key.as_bytes()).into_owned()
}

/// The keys that a node owns.
fn owned(bench: &Bench, cluster: &LocalCluster, node: usize) -> Outcome<Vec<Key>> {
    let id = cluster.nodes()[node].id.parse::<NodeId>();
    let id = id.map_err(|error| Failure::usage(error.to_string()))?;
    let client: &Client = &bench.clients[0];
    let topology = client.topology();
    let keys = (0..bench.keys.given().min(MOST))
        .filter_map(|number| Key::new(bench.keys.name(number).into_bytes()).ok());
    let is_owned = |key: &Key| {
        let place = topology.place_of(&bench.bucket, key);
        place.is_some_and(|place| place.owners.contains(&id))
    };
    Ok(keys.filter(is_owned).collect())
}

/// Reads the dots of each key's live versions.
async fn read(
    bucket: &Bucket,
    keys: &[Key],
    r: u8,
    step: &Step,
) -> Outcome<BTreeMap<Key, Vec<Dot>>> {
    let mut dots = BTreeMap::new();
    for batch in keys.chunks(BATCH) {
        let mut left = batch.to_vec();
        let deadline = Instant::now() + ALONE_PATIENCE;
        let mut reason = String::new();
        while !left.is_empty() {
            if Instant::now() > deadline {
                return Err(Failure::unavailable(format!("cannot read a key: {reason}")));
            }
            let answer = match bucket.get_batch(left.clone()).r(r).send().await {
                Ok(answer) => answer,
                Err(error) => {
                    reason = kind(&error).into_owned();
                    sleep(PAUSE).await;
                    continue;
                }
            };
            let mut again = Vec::new();
            for (key, outcome) in left.into_iter().zip(&answer.outcomes) {
                match outcome {
                    GetOutcome::Done(done) => {
                        dots.insert(key, done.values.iter().map(|value| value.dot).collect());
                    }
                    other => {
                        reason = format!("{other:?}");
                        again.push(key);
                    }
                }
            }
            left = again;
        }
        step.advance(batch.len() as u64);
    }
    Ok(dots)
}

/// Replicas have converged after this many anti-entropy rounds per pair of nodes without a difference.
const ROUNDS: f64 = 2.0;

/// A rebuild counts as finished after this long with negligible transfers. It exceeds the anti-entropy interval.
const DRIED_UP: Duration = Duration::from_secs(12);

/// Negligible transfers: this fraction of all transferred records, plus this many records.
const HARDLY: (f64, f64) = (0.001, 10.0);

/// The timeout for a node's metrics.
const PATIENCE: Duration = Duration::from_secs(2);

/// Metrics summed over all nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Told {
    /// Hints, and deliveries in flight.
    held: f64,
    /// Records transferred by hinted handoff, anti-entropy and rebuilds.
    given: f64,
    /// Completed anti-entropy rounds.
    exchanges: f64,
    /// Nodes that are rebuilding.
    filling: f64,
}

impl Told {
    fn of(nodes: &[&Metrics]) -> Told {
        let sum = |names: &[&str]| {
            let of_one = |metrics: &&Metrics| {
                names.iter().filter_map(|name| metrics.sum(name, &[])).sum::<f64>()
            };
            nodes.iter().map(of_one).sum::<f64>()
        };
        Told {
            held: sum(&["kvorum_hints", "kvorum_hint_deliveries"]),
            given: sum(&[
                "kvorum_hints_delivered_total",
                "kvorum_exchange_given_total",
                "kvorum_exchange_taken_total",
                "kvorum_refilled_records_total",
            ]),
            exchanges: sum(&["kvorum_exchanges_total"]),
            filling: sum(&["kvorum_store_refilling"]),
        }
    }
}

/// The progress of recovery, in seconds since the node's restart.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Course {
    /// Until the last record was transferred; `None` if the replicas did not converge.
    pub(crate) complete_seconds: Option<f64>,
    /// Until 99.9 % of the records were transferred.
    pub(crate) nearly_seconds: Option<f64>,
    /// Until a wiped node reported the end of its rebuild, if it did.
    pub(crate) filled_seconds: Option<f64>,
    /// Records transferred.
    pub(crate) given: u64,
    /// The highest transfer rate over five seconds.
    pub(crate) most_given_per_second: f64,
}

/// Detects from the nodes' metrics when the replicas have converged.
#[derive(Debug)]
struct Together {
    pairs: f64,
    nodes: usize,
    /// Records transferred before the restart.
    before: f64,
    /// Records transferred since the restart, with the time of each increase.
    given: Vec<(Duration, f64)>,
    /// The number of completed anti-entropy rounds when a transfer or a hint was last seen.
    since: f64,
    filled_at: Option<Duration>,
    last: Told,
    is_heard: bool,
    heard_at: Duration,
}

impl Together {
    /// Takes the baseline. Call this before restarting the node.
    pub(crate) async fn begin(client: &Client) -> Together {
        let nodes = client.topology().nodes.len();
        let mut together = Together::of(nodes);
        let moment = Moment::ask(client, None, PATIENCE).await;
        let told: Vec<&Metrics> =
            moment.nodes.iter().filter_map(|told| told.metrics.as_ref().ok()).collect();
        together.before = Told::of(&told).given;
        together
    }

    fn of(nodes: usize) -> Together {
        Together {
            pairs: (nodes * nodes.saturating_sub(1) / 2) as f64,
            nodes,
            before: 0.0,
            given: Vec::new(),
            since: 0.0,
            filled_at: None,
            last: Told::default(),
            is_heard: false,
            heard_at: Duration::ZERO,
        }
    }

    /// Polls all nodes. The sample is discarded if one does not answer.
    pub(crate) async fn look(&mut self, client: &Client, at: Duration) {
        let moment = Moment::ask(client, None, PATIENCE).await;
        let told: Vec<&Metrics> =
            moment.nodes.iter().filter_map(|told| told.metrics.as_ref().ok()).collect();
        if told.len() == self.nodes {
            self.hear(at, Told::of(&told));
        }
    }

    fn hear(&mut self, at: Duration, told: Told) {
        let given = (told.given - self.before).max(0.0);
        if !self.is_heard
            || told.held > 0.0
            || self.given.last().is_none_or(|(_, last)| given > *last)
        {
            self.since = told.exchanges;
        }
        if self.given.last().is_none_or(|(_, last)| given > *last) {
            self.given.push((at, given));
        }
        if told.filling == 0.0 && self.filled_at.is_none() {
            self.filled_at = Some(at);
        }
        (self.last, self.is_heard, self.heard_at) = (told, true, at);
    }

    /// Whether all rebuilds have finished, as far as that can be detected under load.
    pub(crate) fn is_filled(&self) -> bool {
        self.is_heard && (self.filled_at.is_some() || self.has_dried_up())
    }

    fn has_dried_up(&self) -> bool {
        let Some(earlier) = self.heard_at.checked_sub(DRIED_UP) else { return false };
        let all = self.given.last().map_or(0.0, |(_, given)| *given);
        let before = self.given.iter().rev().find(|(at, _)| *at <= earlier);
        let (part, records) = HARDLY;
        before.is_some_and(|(_, before)| all - before <= all * part + records)
    }

    /// Whether there is certainly nothing left to deliver.
    pub(crate) fn is_certain(&self) -> bool {
        self.is_heard
            && self.last.held == 0.0
            && self.last.exchanges >= self.since + ROUNDS * self.pairs
    }

    /// Text for the progress bar.
    pub(crate) fn said(&self) -> String {
        let given = self.given.last().map_or(0.0, |(_, given)| *given);
        format!("{} records transferred", units::count(given as u64))
    }

    pub(crate) fn told(&self, is_together: bool) -> Course {
        let all = self.given.last().map_or(0.0, |(_, given)| *given);
        let reached = |share: f64| {
            let first = self.given.iter().find(|(_, given)| *given >= all * share);
            first.map(|(at, _)| at.as_secs_f64()).filter(|_| is_together)
        };
        Course {
            complete_seconds: reached(1.0),
            nearly_seconds: reached(0.999),
            filled_seconds: self.filled_at.map(|at| at.as_secs_f64()),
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

/// The version of what `--json` prints.
pub(super) const FORMAT: u32 = 1;

/// A client that waits longer than this for an answer counts as hanging, in milliseconds.
const HUNG_MS: f64 = 10_000.0;

/// The `--json` document.
#[derive(Debug, Serialize)]
pub(crate) struct FailoverReport {
    pub(crate) format: u32,
    pub(crate) nodes: usize,
    pub(crate) transport: String,
    pub(crate) workload: Workload,
    /// Keys that were loaded.
    pub(crate) keys: u64,
    /// Connections to each node, and operations in flight.
    pub(crate) connections: u32,
    /// The node lost its data.
    pub(crate) wiped: bool,
    /// The node's name.
    pub(crate) killed: String,
    /// Measured only with `--part`.
    pub(crate) peak: Option<Phase>,
    pub(crate) before: Phase,
    pub(crate) away: Phase,
    pub(crate) back: Phase,
    /// From the restart until the node answered.
    pub(crate) ready_seconds: f64,
    pub(crate) together: Course,
    pub(crate) check: Check,
    pub(crate) alone: Alone,
}

impl FailoverReport {
    /// Fails if keys are lost, were reported as not found, have siblings, or have not reached the restarted node.
    pub(crate) fn judge(&self) -> Outcome<()> {
        self.check.judge()?;
        let damaged = |message| Err(Failure::new(ExitCode::Damaged, message));
        if self.wrong_not_founds() > 0 {
            let times = units::plural(self.wrong_not_founds(), "time");
            return damaged(format!(
                "reads returned a definite not-found for an existing key {times}"
            ));
        }
        if self.alone.lacking > 0 {
            let keys = units::plural(self.alone.lacking, "key");
            let first = self.alone.first_lacking.join(", ");
            return damaged(format!("{} lacks {keys} after its restart: {first}", self.killed));
        }
        if self.together.complete_seconds.is_none() {
            return Err(Failure::unavailable("the replicas did not converge within --patience"));
        }
        Ok(())
    }

    /// The phases during and after the outage.
    fn hard(&self) -> [&Phase; 2] {
        [&self.away, &self.back]
    }

    fn failures(&self, kind: &str) -> u64 {
        self.hard().iter().filter_map(|phase| phase.failures.get(kind)).sum()
    }

    fn wrong_not_founds(&self) -> u64 {
        self.failures(KEY_MISSING)
    }

    /// The p99 during recovery, relative to the p99 before the failure.
    fn slower(&self) -> f64 {
        self.back.p99_ms / self.before.p99_ms
    }

    /// A one-line summary of the effect on clients.
    fn row(&self) -> String {
        let gap = self.hard().iter().map(|phase| phase.write_gap_ms).fold(0.0, f64::max);
        let failed: u64 = self.hard().iter().map(|phase| phase.failed()).sum();
        let operations: u64 = self.hard().iter().map(|phase| phase.operations()).sum();
        let hung = self.hard().iter().map(|phase| phase.waited_longer(HUNG_MS)).max().unwrap_or(0);
        let longest = self.hard().into_iter().filter_map(|phase| phase.waits_ms.last()).copied();
        let complete = match self.together.complete_seconds {
            Some(seconds) => format!("the restarted node caught up after {seconds:.1} s"),
            None => "the restarted node did not catch up".to_owned(),
        };
        format!(
            "{:.2} s without a write; {} of {} operations failed; {hung} of {} connections hung for over {} s (longest wait \
             {:.1} s); {} gets of existing keys returned a definite not-found, and {} an uncertain one; {complete}",
            gap / 1e3,
            units::count(failed),
            units::count(operations),
            self.connections,
            HUNG_MS / 1e3,
            longest.fold(0.0, f64::max) / 1e3,
            units::count(self.wrong_not_founds()),
            units::count(self.failures(NOT_CERTAIN)),
        )
    }
}

pub(crate) fn say(report: &FailoverReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    output.line(&format!(
        "{}, {}: {} with {} killed{}",
        units::plural(report.nodes as u64, "node"),
        report.transport,
        report.workload.name(),
        style.name(&report.killed),
        if report.wiped { " and wiped" } else { "" },
    ))?;
    output.table(&phases(report))?;
    for (name, phase) in [("away", &report.away), ("back", &report.back)] {
        for (kind, count) in &phase.failures {
            output.line(&format!("{name}: {} failed: {kind}", units::count(*count)))?;
        }
    }
    let together = &report.together;
    let seconds = |time: Option<f64>| match time {
        Some(seconds) => format!("{seconds:.1} s"),
        None => "never".to_owned(),
    };
    output.line(&format!(
        "{} answered {:.1} s after its restart; it received {} ({:.0}/s at most), 99.9 % of them within {}, all within {}",
        report.killed,
        report.ready_seconds,
        units::plural(together.given, "record"),
        together.most_given_per_second,
        seconds(together.nearly_seconds),
        seconds(together.complete_seconds),
    ))?;
    if report.wiped {
        let filled = match together.filled_seconds {
            Some(seconds) => format!("the rebuild finished after {seconds:.1} s"),
            None => "the node did not report the end of its rebuild".to_owned(),
        };
        output.line(&format!(
            "{filled}; p99 during the rebuild was {:.2} times the normal p99",
            report.slower()
        ))?;
    }
    output.line(&format!(
        "restarted node alone: {} of {} out of date; whole cluster: {} read back, {}, {} missing",
        units::count(report.alone.lacking),
        units::plural(report.alone.keys, "key"),
        units::count(report.check.read),
        units::plural(report.check.siblings, "sibling"),
        units::count(report.check.missing),
    ))?;
    output.line(&format!("what clients saw: {}", report.row()))
}

fn phases(report: &FailoverReport) -> Table {
    let mut table = Table::new(&[
        ("phase", Align::Left),
        ("offered/s", Align::Right),
        ("done/s", Align::Right),
        ("p99 ms", Align::Right),
        ("longest ms", Align::Right),
        ("failed", Align::Right),
        ("no write for ms", Align::Right),
    ]);
    let peak = report.peak.iter().map(|peak| ("peak", peak));
    let others = [("normal", &report.before), ("away", &report.away), ("back", &report.back)];
    for (name, phase) in peak.chain(others) {
        table.row(vec![
            name.to_owned(),
            phase.load.rate.map_or_else(String::new, units::count),
            units::count(phase.per_second(|second| second.done) as u64),
            format!("{:.2}", phase.p99_ms),
            format!("{:.1}", phase.max_ms),
            units::count(phase.failed()),
            format!("{:.0}", phase.write_gap_ms),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Together, Told};

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn nodes_are_together_only_when_exchanges_find_nothing_for_long_enough() {
        let mut together = Together::of(3);
        let told = |given, exchanges| Told { given, exchanges, ..Told::default() };
        together.hear(at(1), Told { held: 4.0, ..told(0.0, 10.0) });
        together.hear(at(2), told(1_000.0, 20.0));
        assert!(!together.is_certain());
        together.hear(at(7), told(6_000.0, 21.0));
        together.hear(at(8), told(6_001.0, 22.0));
        together.hear(at(20), told(6_001.0, 27.0));
        assert!(!together.is_certain(), "two rounds of three pairs are needed");
        together.hear(at(30), told(6_001.0, 28.0));
        assert!(together.is_certain());
        let course = together.told(true);
        assert_eq!((course.complete_seconds, course.nearly_seconds), (Some(8.0), Some(7.0)));
        assert_eq!((course.given, course.most_given_per_second), (6_001, 1_000.0));
        assert_eq!(together.told(false).complete_seconds, None);
    }

    #[test]
    fn a_node_that_is_held_for_is_not_together_with_others() {
        let mut together = Together::of(2);
        together.hear(at(1), Told { held: 1.0, exchanges: 9.0, ..Told::default() });
        together.hear(at(2), Told { held: 1.0, exchanges: 99.0, ..Told::default() });
        assert!(!together.is_certain());
        together.hear(at(3), Told { exchanges: 101.0, ..Told::default() });
        assert!(together.is_certain());
    }

    #[test]
    fn a_node_is_filled_when_it_says_so_or_when_hardly_anything_is_given() {
        let mut together = Together::of(2);
        let told = |given, filling| Told { given, filling, ..Told::default() };
        together.hear(at(1), told(0.0, 1.0));
        together.hear(at(5), told(20_000.0, 1.0));
        together.hear(at(16), told(20_020.0, 1.0));
        assert!(!together.is_filled(), "only eleven of twelve quiet seconds");
        together.hear(at(18), told(20_030.0, 1.0));
        assert!(together.is_filled());
        assert_eq!(together.told(true).filled_seconds, None);
        together.hear(at(19), told(30_000.0, 1.0));
        assert!(!together.is_filled());
        together.hear(at(20), told(30_000.0, 0.0));
        assert!(together.is_filled());
        assert_eq!(together.told(true).filled_seconds, Some(20.0));
    }
}
