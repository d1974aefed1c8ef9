//! The script of a scenario and a seed: every request and every incident with its time, for the simulator and for real processes alike.

use super::action::{Selector, Step, StepAction};
use super::{Kind, Scenario};
use crate::oracle::WriteId;
use crate::streams::{Purpose, Stream};

/// The requests and incidents of one run. Times are microseconds since all keys were first written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Script {
    /// The seed that it was drawn from.
    pub seed: u64,
    /// The first write of each key.
    pub loading: Vec<Request>,
    /// The measured requests, in time order.
    pub requests: Vec<Request>,
    /// The occurrences of the steps, in time order.
    pub incidents: Vec<Incident>,
}

/// One request of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Unique in the script. A written value contains it.
    pub id: WriteId,
    /// When it is due.
    pub at_us: u64,
    /// The key.
    pub key: u16,
    /// Whether it writes.
    pub is_write: bool,
    /// Whether the write sends the context of the key's last reply, instead of replacing the latest value.
    pub has_context: bool,
}

/// One occurrence of a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incident {
    /// When it begins.
    pub at_us: u64,
    /// When it ends. Equal to `at_us` for a layout change, whose duration depends on the cluster.
    pub until_us: u64,
    /// The step's text, with `any` and `each` replaced by node names.
    pub words: String,
    /// The action.
    pub step_action: StepAction,
    /// The affected nodes.
    pub nodes: Vec<u16>,
    /// The other end of a cut.
    pub others: Vec<u16>,
}

impl Incident {
    /// Whether the incident is active at this time.
    pub const fn lasts_at(&self, at_us: u64) -> bool {
        self.at_us <= at_us && at_us < self.until_us
    }

    /// The links that it affects in a cluster of `nodes`, as sender and receiver.
    pub fn links(&self, nodes: u16) -> Vec<(u16, u16)> {
        let is_hit = |(from, to): &(u16, u16)| {
            let leads = |from, to| self.nodes.contains(from) && self.others.contains(to);
            match self.step_action {
                StepAction::Cut { both } => leads(from, to) || both && leads(to, from),
                StepAction::Drop { .. } | StepAction::Delay { .. } => {
                    self.nodes.contains(from) || self.nodes.contains(to)
                }
                _ => false,
            }
        };
        let all = (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to)));
        all.filter(|(from, to)| from != to).filter(is_hit).collect()
    }
}

impl Script {
    /// Generates the script of a scenario from a seed.
    pub fn of(scenario: &Scenario, seed: u64) -> Self {
        let first = |key: u16| {
            let id = WriteId::from(key) + 1;
            Request { id, at_us: 0, key, is_write: true, has_context: false }
        };
        let incidents = incidents(scenario, seed);
        let loading = (0..scenario.workload.keys).map(first).collect();
        Self { seed, loading, requests: requests(scenario, seed, &incidents), incidents }
    }

    /// The number of disks that `wipe` and `replace --lost` steps destroy.
    pub fn lost_disks(&self) -> usize {
        let disks = |incident: &Incident| match &incident.step_action {
            StepAction::Wipe => incident.nodes.len(),
            StepAction::Change(change) if change.lost => change.leave.len(),
            _ => 0,
        };
        self.incidents.iter().map(disks).sum()
    }
}

fn incidents(scenario: &Scenario, seed: u64) -> Vec<Incident> {
    let mut due: Vec<(u64, u16, &Step)> = Vec::new();
    for step in &scenario.steps {
        due.extend(step.at_us.iter().zip(0..).map(|(at_us, turn)| (*at_us, turn, step)));
    }
    due.sort_by_key(|(at_us, ..)| *at_us);
    let mut stream = Stream::new(seed, Purpose::Faults, 0);
    let mut incidents: Vec<Incident> = Vec::new();
    let (founders, all) = (scenario.founders() as u16, scenario.nodes.len() as u16);
    for (at_us, turn, step) in due {
        let is_there = |node: &u16| !incidents.iter().any(|earlier| keeps(earlier, *node, at_us));
        let there: Vec<u16> = (0..founders).filter(is_there).collect();
        let any = if there.is_empty() { 0 } else { stream.pick(&there) };
        let named = |who: &Selector| match who {
            Selector::Those(nodes) => nodes.clone(),
            Selector::Any => vec![any],
            Selector::Each => vec![turn % founders],
            Selector::Others => Vec::new(),
        };
        let settled = |who: &Selector, beside: &Selector| match who {
            Selector::Others => (0..all).filter(|node| !named(beside).contains(node)).collect(),
            who => named(who),
        };
        let (mut nodes, others) = (settled(&step.who, &step.whom), settled(&step.whom, &step.who));
        // If no other nodes remain, all are cut off from each other.
        let others =
            if others.is_empty() && step.whom == Selector::Others { nodes.clone() } else { others };
        nodes.retain(|node| !step.step_action.halts() || is_there(node));
        let is_vain = step.step_action.halts() && nodes.is_empty();
        let words = step.words.split(' ').map(|word| match word {
            "any" => &scenario.nodes[usize::from(any)].name,
            "each" => &scenario.nodes[usize::from(turn % founders)].name,
            word => word,
        });
        let until_us = match step.step_action {
            StepAction::Change(_) => at_us,
            _ if is_vain => at_us,
            _ => at_us.saturating_add(step.for_us.unwrap_or(u64::MAX)).min(scenario.time_us),
        };
        let words = words.chain(is_vain.then_some("(skipped: already down)"));
        let (words, step_action) =
            (words.collect::<Vec<&str>>().join(" "), step.step_action.clone());
        incidents.push(Incident { at_us, until_us, words, step_action, nodes, others });
    }
    incidents
}

/// Whether an incident has already halted a node or failed it permanently, so that another cannot halt it.
fn keeps(incident: &Incident, node: u16, at_us: u64) -> bool {
    match &incident.step_action {
        StepAction::Change(change) => change.lost && change.leave.contains(&node),
        step_action => {
            step_action.halts() && incident.nodes.contains(&node) && at_us <= incident.until_us
        }
    }
}

/// Divides the time into equal slots, and places one request at a random point in each.
fn requests(scenario: &Scenario, seed: u64, incidents: &[Incident]) -> Vec<Request> {
    let workload = scenario.workload;
    let loads = incidents.iter().filter_map(|incident| match incident.step_action {
        StepAction::Load { rate } => Some((incident, rate)),
        _ => None,
    });
    let loads: Vec<(&Incident, u32)> = loads.collect();
    let mut ends: Vec<u64> = loads.iter().flat_map(|(it, _)| [it.at_us, it.until_us]).collect();
    ends.extend([0, scenario.time_us]);
    ends.sort_unstable();
    let mut stream = Stream::new(seed, Purpose::Workload, 0);
    let mut requests = Vec::new();
    for span in ends.windows(2) {
        let load = loads.iter().rfind(|(load, _)| load.lasts_at(span[0]));
        let (rate, span_us) = (load.map_or(workload.rate, |(_, rate)| *rate), span[1] - span[0]);
        let count = u64::from(rate) * span_us / 1_000_000;
        for number in 0..count {
            let id = WriteId::from(workload.keys) + 1 + requests.len() as WriteId;
            let is_write = stream.below(100) >= workload.read_percent.into();
            requests.push(Request {
                id,
                at_us: span[0] + (number * span_us + stream.below(span_us)) / count,
                key: stream.below(workload.keys.into()) as u16,
                is_write,
                has_context: is_write
                    && matches!(workload.kind, Kind::Register | Kind::Consensus)
                    && id.is_multiple_of(2),
            });
        }
    }
    requests
}
