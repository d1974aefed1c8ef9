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

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kvorum_client::limits::ANSWER_GRACE;
use kvorum_client::{Client, Config};
use serde::Serialize;
use tokio::join;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};

use crate::lab::bench::command::{OverloadArguments, PushArguments, RunArguments};
use crate::lab::bench::overload::verdict::{Course, flaw, judge};
use crate::lab::bench::site::Site;
use crate::lab::bench::worker::{Load, Phase, Running};
use crate::lab::bench::{Bench, PATIENCE, alone, check, load};
use crate::state::metrics::Moment;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Output, Step, units};

#[cfg(target_os = "linux")]
mod processors;
mod verdict;

pub(crate) use verdict::{OverloadReport, say};

/// Normal load, as a fraction of the peak.
const USUAL: f64 = 0.4;

/// Bounds the generator's memory: each operation in flight takes a few KiB.
const MOST_IN_FLIGHT: u64 = 100_000;

/// Overloads a cluster.
///
/// # Errors
/// When it cannot be reached, keys cannot be loaded or read again, or nothing succeeds at all.
pub(crate) async fn run(
    site: &Site<'_>,
    options: &OverloadArguments,
    arguments: &RunArguments,
    output: Output,
) -> Outcome<OverloadReport> {
    let push = &options.push;
    let connections = usize::from(push.connections);
    let clients = site.connect(connections, |config| config).await?;
    let bench = Arc::new(Bench::new(clients, arguments)?);
    let topology = bench.clients[0].topology();
    if !options.keys.no_load {
        load(&bench, output).await?;
    }
    #[cfg(target_os = "linux")]
    processors::part(site.pids().into_values());
    let watch = Watch::begin(bench.clients[0].clone(), site.pids());

    let peaks = peaks(&bench, push, output).await?;
    let per_second = peaks.iter().map(Phase::good_per_second).fold(0.0, f64::max);
    let open = |rate: f64| {
        let in_flight = in_flight(push, rate).min(options.keys.count() / 2).max(1) as u32;
        Load { rate: Some((rate as u64).max(1)), in_flight, within: push.deadline }
    };
    // All operations may be in flight on one connection. Rejecting the excess is the node's job.
    let one_go = |config: Config| config.attempts(1).in_flight(MOST_IN_FLIGHT as usize);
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
    let course = Course { peak: per_second, before, during, after, memory };
    Ok(OverloadReport {
        format: verdict::FORMAT,
        cluster: topology.cluster.to_string(),
        nodes: topology.nodes.len(),
        transport: site.transport().to_owned(),
        workload: options.workload,
        factor: push.factor,
        deadline_seconds: push.deadline.as_secs_f64(),
        peaks,
        flaw: flaw(&course),
        criteria: judge(&course),
        course,
        check,
    })
}

/// The concurrency limit of an open loop: all operations scheduled within one deadline.
fn in_flight(push: &PushArguments, rate: f64) -> u64 {
    let lasts = push.deadline + ANSWER_GRACE;
    let due = (rate * lasts.as_secs_f64()) as u64 + u64::from(push.most_in_flight());
    due.min(MOST_IN_FLIGHT)
}

/// Runs a closed loop at each concurrency level, because the best level is not known in advance.
async fn peaks(bench: &Arc<Bench>, push: &PushArguments, output: Output) -> Outcome<Vec<Phase>> {
    let mut peaks = Vec::new();
    for in_flight in &push.in_flight {
        let load = Load { rate: None, in_flight: *in_flight, within: push.deadline };
        let name = format!("peak with {in_flight} in flight");
        let (warmup, time) = (push.warmup(), push.peak_time());
        peaks.push(alone(&name, bench, load, warmup, time, output).await?);
    }
    Ok(peaks)
}

const INTERVAL: Duration = Duration::from_secs(1);

/// The peak memory of each node so far, by name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Most(BTreeMap<String, Mark>);

#[derive(Debug, Clone, Copy, Default)]
struct Mark {
    bytes: Option<u64>,
    /// The number of samples that the node reported.
    answers: u64,
    /// Whether the kernel's high-water mark is included.
    by_kernel: bool,
}

/// The memory of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Held {
    /// Peak bytes before the overload.
    pub(crate) before: u64,
    /// Peak bytes over the whole run.
    pub(crate) most: u64,
    /// Samples reported during the overload; `None` if the kernel's high-water mark was available.
    pub(crate) answers: Option<u64>,
}

impl Mark {
    fn raise(&mut self, bytes: u64) {
        self.bytes = self.bytes.max(Some(bytes));
    }
}

impl Most {
    fn note(&mut self, node: &str, bytes: Option<u64>) {
        let mark = self.0.entry(node.to_owned()).or_default();
        if let Some(bytes) = bytes {
            mark.raise(bytes);
            mark.answers += 1;
        }
    }

    fn note_by_kernel(&mut self, node: &str, bytes: u64) {
        let mark = self.0.entry(node.to_owned()).or_default();
        mark.raise(bytes);
        mark.by_kernel = true;
    }

    /// Compares each node's final peak with the snapshots from the start and end of the overload. `None` if a value is unknown.
    pub(crate) fn since(&self, begin: &Most, end: &Most) -> BTreeMap<String, Option<Held>> {
        let of = |most: &Most, node: &str| most.0.get(node).copied().unwrap_or_default();
        let held = |(node, last): (&String, &Mark)| {
            let (begin, end) = (of(begin, node), of(end, node));
            let held = begin.bytes.zip(last.bytes).map(|(before, most)| Held {
                before,
                most,
                answers: (!(begin.by_kernel && last.by_kernel))
                    .then(|| end.answers - begin.answers),
            });
            (node.clone(), held)
        };
        self.0.iter().map(held).collect()
    }
}

/// Polls the nodes' memory in the background.
pub(crate) struct Watch {
    most: Arc<Mutex<Most>>,
    task: JoinHandle<()>,
    client: Client,
    /// Processes of nodes on this machine.
    pids: BTreeMap<String, u32>,
}

impl Watch {
    /// Starts polling. For the nodes in `pids`, the kernel's high-water mark is used as well.
    pub(crate) fn begin(client: Client, pids: BTreeMap<String, u32>) -> Watch {
        let most = Arc::new(Mutex::new(Most::default()));
        let task = tokio::spawn({
            let (client, most) = (client.clone(), Arc::clone(&most));
            async move {
                let mut ticks = interval(INTERVAL);
                ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
                loop {
                    ticks.tick().await;
                    ask(&client, &most).await;
                }
            }
        });
        Watch { most, task, client, pids }
    }

    pub(crate) fn most(&self) -> Most {
        let mut most = self.most.lock().unwrap_or_else(PoisonError::into_inner);
        for (node, pid) in &self.pids {
            if let Some(bytes) = high_water(*pid) {
                most.note_by_kernel(node, bytes);
            }
        }
        most.clone()
    }

    /// Takes a final sample and stops polling.
    pub(crate) async fn end(self) -> Most {
        self.task.abort();
        ask(&self.client, &self.most).await;
        self.most()
    }
}

async fn ask(client: &Client, most: &Mutex<Most>) {
    for told in Moment::ask(client, None, PATIENCE).await.nodes {
        let metrics = told.metrics.ok();
        let bytes = metrics.and_then(|all| all.sum("process_resident_memory_bytes", &[]));
        let mut most = most.lock().unwrap_or_else(PoisonError::into_inner);
        most.note(&told.name, bytes.map(|bytes| bytes as u64));
    }
}

/// The peak resident memory of a process, on systems with `/proc`.
fn high_water(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok().map(|kib| kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::{Held, Most};

    #[test]
    fn the_most_is_kept_for_each_node_and_compared_with_what_it_was() {
        let mut most = Most::default();
        [5, 9, 7].into_iter().for_each(|bytes| most.note("n1", Some(bytes)));
        let begin = most.clone();
        most.note("n1", Some(20));
        most.note("n1", None);
        most.note("n2", Some(1));
        let end = most.clone();
        most.note("n1", Some(8));
        let held = most.since(&begin, &end);
        assert_eq!(held["n1"], Some(Held { before: 9, most: 20, answers: Some(1) }));
        assert_eq!(held["n2"], None, "nobody knows what it held before");
    }

    #[test]
    fn what_nobody_answered_during_the_overload_the_kernel_may_know() {
        let mut most = Most::default();
        most.note("n1", Some(5));
        most.note("n2", Some(5));
        most.note_by_kernel("n2", 6);
        let begin = most.clone();
        most.note_by_kernel("n2", 30);
        let held = most.since(&begin, &most);
        assert_eq!(held["n1"], Some(Held { before: 5, most: 5, answers: Some(0) }));
        assert_eq!(held["n2"], Some(Held { before: 6, most: 30, answers: None }));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_kernel_knows_the_most_that_a_process_had() {
        let most = crate::lab::bench::overload::high_water(std::process::id());
        assert!(most > Some(1 << 20), "{most:?}");
        assert_eq!(crate::lab::bench::overload::high_water(u32::MAX), None);
    }
}
