//! Tracks the peak memory of each node during an overload run.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kvorum_client::Client;
use serde::Serialize;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval};

use crate::lab::bench::report::TIMEOUT;
use crate::state::metrics::Moment;

const INTERVAL: Duration = Duration::from_secs(1);

/// The peak memory of each node so far, by name.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeakMemory(BTreeMap<String, Mark>);

impl PeakMemory {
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

    /// Each node's memory use, given snapshots from the start and end of the overload. `None` if its initial or final peak is unknown.
    pub(crate) fn since(
        &self,
        begin: &PeakMemory,
        end: &PeakMemory,
    ) -> BTreeMap<String, Option<NodeMemory>> {
        let of = |most: &PeakMemory, node: &str| most.0.get(node).copied().unwrap_or_default();
        let held = |(node, last): (&String, &Mark)| {
            let (begin, end) = (of(begin, node), of(end, node));
            let held = begin.bytes.zip(last.bytes).map(|(before, most)| NodeMemory {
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

#[derive(Debug, Clone, Copy, Default)]
struct Mark {
    bytes: Option<u64>,
    /// The number of samples that the node reported.
    answers: u64,
    /// Whether the kernel's high-water mark is included.
    by_kernel: bool,
}

impl Mark {
    fn raise(&mut self, bytes: u64) {
        self.bytes = self.bytes.max(Some(bytes));
    }
}

/// The memory of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct NodeMemory {
    /// Peak bytes before the overload.
    pub(crate) before: u64,
    /// Peak bytes over the whole run.
    pub(crate) most: u64,
    /// Samples reported during the overload; `None` if the kernel's high-water mark was available.
    pub(crate) answers: Option<u64>,
}

/// Polls the nodes' memory in the background.
pub(crate) struct MemoryMonitor {
    most: Arc<Mutex<PeakMemory>>,
    task: JoinHandle<()>,
    client: Client,
    /// The process ids of the local nodes, by node name.
    pids: BTreeMap<String, u32>,
}

impl MemoryMonitor {
    /// Starts polling. For the nodes in `pids`, the kernel's high-water mark is used as well.
    pub(crate) fn begin(client: Client, pids: BTreeMap<String, u32>) -> MemoryMonitor {
        let most = Arc::new(Mutex::new(PeakMemory::default()));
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
        MemoryMonitor { most, task, client, pids }
    }

    pub(crate) fn most(&self) -> PeakMemory {
        let mut most = self.most.lock().unwrap_or_else(PoisonError::into_inner);
        for (node, pid) in &self.pids {
            if let Some(bytes) = high_water(*pid) {
                most.note_by_kernel(node, bytes);
            }
        }
        most.clone()
    }

    /// Takes a final sample and stops polling.
    pub(crate) async fn end(self) -> PeakMemory {
        self.task.abort();
        ask(&self.client, &self.most).await;
        self.most()
    }
}

async fn ask(client: &Client, most: &Mutex<PeakMemory>) {
    for reported in Moment::ask(client, None, TIMEOUT).await.nodes {
        let metrics = reported.metrics.ok();
        let bytes = metrics.and_then(|all| all.sum("process_resident_memory_bytes", &[]));
        let mut most = most.lock().unwrap_or_else(PoisonError::into_inner);
        most.note(&reported.name, bytes.map(|bytes| bytes as u64));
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
    use super::{NodeMemory, PeakMemory};

    #[test]
    fn peak_memory_is_tracked_per_node() {
        let mut most = PeakMemory::default();
        [5, 9, 7].into_iter().for_each(|bytes| most.note("n1", Some(bytes)));
        let begin = most.clone();
        most.note("n1", Some(20));
        most.note("n1", None);
        most.note("n2", Some(1));
        let end = most.clone();
        most.note("n1", Some(8));
        let held = most.since(&begin, &end);
        assert_eq!(held["n1"], Some(NodeMemory { before: 9, most: 20, answers: Some(1) }));
        assert_eq!(held["n2"], None, "nobody knows what it held before");
    }

    #[test]
    fn the_high_water_mark_replaces_missing_samples() {
        let mut most = PeakMemory::default();
        most.note("n1", Some(5));
        most.note("n2", Some(5));
        most.note_by_kernel("n2", 6);
        let begin = most.clone();
        most.note_by_kernel("n2", 30);
        let held = most.since(&begin, &most);
        assert_eq!(held["n1"], Some(NodeMemory { before: 5, most: 5, answers: Some(0) }));
        assert_eq!(held["n2"], Some(NodeMemory { before: 6, most: 30, answers: None }));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn the_kernel_reports_peak_memory() {
        let most = super::high_water(std::process::id());
        assert!(most > Some(1 << 20), "{most:?}");
        assert_eq!(super::high_water(u32::MAX), None);
    }
}
