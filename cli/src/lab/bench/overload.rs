//! `kv bench overload`: offers more than the nodes can do.
//!
//! Four phases on the same keys: the peak, as the best of several closed loops; a part of it in an open loop, as the usual load; a multiple of it in
//! an open loop; and the usual load again, from the moment in which the overload ends. The first two have a warm-up. The [`verdict`] judges them.
//!
//! **Invariant:** the generator does not throttle itself. It allows as many operations in flight as can be due within one deadline, has no limit on
//! its connections, retries nothing, and reports when it fell behind.
//!
//! The connections are few, and the same in every phase, so that many requests share a packet. With many connections an overload would measure the
//! cost of packets.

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

/// The share of the peak that is usual load.
const USUAL: f64 = 0.4;

/// The most operations in flight, whatever the rate: each takes a few KiB.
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
    // All operations may be in flight on one connection. The node has to refuse what is too much.
    let one_go = |config: Config| config.attempts(1).in_flight(MOST_IN_FLIGHT as usize);
    let eager = site.connect(connections, |config| one_go(config).deadline(push.deadline)).await?;
    let eager = Arc::new(bench.over(eager, push.deadline));
    let usual = open(per_second * USUAL);
    let before = alone("usual load", &eager, usual, push.warmup(), push.calm, output).await?;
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
    let step = Step::begin(output, "usual load again", again.as_secs());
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

/// The most operations of an open loop in flight: as many as are due within one deadline.
fn in_flight(push: &PushArguments, rate: f64) -> u64 {
    let lasts = push.deadline + ANSWER_GRACE;
    let due = (rate * lasts.as_secs_f64()) as u64 + u64::from(push.most_in_flight());
    due.min(MOST_IN_FLIGHT)
}

/// Measures the peak with a closed loop for each number in flight. The best number is not known before.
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

/// The interval at which the nodes are asked.
const INTERVAL: Duration = Duration::from_secs(1);

/// What is known so far of the memory of each node, by name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Most(BTreeMap<String, Mark>);

/// What is known of one.
#[derive(Debug, Clone, Copy, Default)]
struct Mark {
    /// The most bytes.
    bytes: Option<u64>,
    /// How often it has reported them.
    answers: u64,
    /// Whether the kernel's highest mark is included.
    by_kernel: bool,
}

/// The memory of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Held {
    /// The most bytes before the overload.
    pub(crate) before: u64,
    /// The most bytes at any time.
    pub(crate) most: u64,
    /// How often it reported them during the overload; `None` where the kernel kept the highest mark.
    pub(crate) answers: Option<u64>,
}

impl Mark {
    fn raise(&mut self, bytes: u64) {
        self.bytes = self.bytes.max(Some(bytes));
    }
}

impl Most {
    /// Notes the answer of a node.
    fn note(&mut self, node: &str, bytes: Option<u64>) {
        let mark = self.0.entry(node.to_owned()).or_default();
        if let Some(bytes) = bytes {
            mark.raise(bytes);
            mark.answers += 1;
        }
    }

    /// The kernel's highest mark of a node.
    fn note_by_kernel(&mut self, node: &str, bytes: u64) {
        let mark = self.0.entry(node.to_owned()).or_default();
        mark.raise(bytes);
        mark.by_kernel = true;
    }

    /// Beside what it was when the overload began and when it ended: each node, `None` where either is not known.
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

/// Asks the nodes until it is ended.
pub(crate) struct Watch {
    most: Arc<Mutex<Most>>,
    task: JoinHandle<()>,
    client: Client,
    /// Processes of nodes on this machine.
    pids: BTreeMap<String, u32>,
}

impl Watch {
    /// Begins to ask. For nodes of which the process is known, the kernel is asked, too.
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

    /// The most bytes so far.
    pub(crate) fn most(&self) -> Most {
        let mut most = self.most.lock().unwrap_or_else(PoisonError::into_inner);
        for (node, pid) in &self.pids {
            if let Some(bytes) = high_water(*pid) {
                most.note_by_kernel(node, bytes);
            }
        }
        most.clone()
    }

    /// Asks a last time.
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

/// The most bytes that a process has had in memory, where the system keeps that in a file.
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
