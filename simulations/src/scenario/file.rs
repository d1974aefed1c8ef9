//! Parses and validates a scenario file. Unknown keys are errors, because a run that ignored a misspelt fault would prove nothing.

use std::ops::RangeInclusive;

use kvorum_protocol::limits::{DEADLINE_MAX_MS, INLINE_VALUE_BYTES};
use kvorum_ring::limits::MAX_PARTITIONS;
use kvorum_ring::{PartitionCount, Weight, Zone};
use serde::Deserialize;
use toml::Spanned;

use super::action::{Roster, Selector, Step, StepAction, check_name, zones};
use super::{Expect, Kind, Machines, Node, Scenario, Workload};
use crate::limits;

const SECOND_US: u64 = 1_000_000;

/// Why a scenario is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The text is not TOML, or has an unknown key or an invalid value.
    #[error("{}", .0.to_string().trim_end())]
    Syntax(#[from] toml::de::Error),
    /// A setting is out of its range, or does not fit another one.
    #[error("{setting}: {problem}")]
    Setting {
        /// Its name.
        setting: &'static str,
        /// The problem, with the allowed values.
        problem: String,
    },
    /// A step is invalid.
    #[error("line {line}: `{words}`: {problem}")]
    Step {
        /// The line of its `do`, from 1.
        line: usize,
        /// The text of its `do`.
        words: String,
        /// What is wrong.
        problem: String,
    },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioText {
    #[serde(default)]
    about: String,
    nodes: Option<i64>,
    zones: Option<i64>,
    nodes_per_machine: Option<i64>,
    #[serde(default)]
    node: Vec<Node>,
    partitions: Option<i64>,
    n: Option<i64>,
    r: Option<i64>,
    w: Option<i64>,
    #[serde(default)]
    strict: bool,
    time: Option<Time>,
    #[serde(default)]
    workload: WorkloadText,
    #[serde(default)]
    machines: MachinesText,
    #[serde(default)]
    step: Vec<StepText>,
    #[serde(default)]
    expect: ExpectText,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct WorkloadText {
    kind: Kind,
    rate: Option<i64>,
    read_percent: Option<i64>,
    keys: Option<i64>,
    value_bytes: Option<i64>,
    ttl: Option<Time>,
    resume: Option<Time>,
    timeout: Option<Time>,
    late: Option<Time>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct MachinesText {
    network: Option<Time>,
    disk: Option<Time>,
    cpu: Option<Time>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StepText {
    at: Time,
    #[serde(rename = "do")]
    words: Spanned<String>,
    #[serde(rename = "for")]
    lasts: Option<Time>,
    every: Option<Time>,
    times: Option<u64>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExpectText {
    failed: Option<u64>,
    late: Option<u64>,
    stale: Option<u64>,
    lost: Option<u64>,
    gap: Option<Time>,
    copies: Option<u8>,
    complete: Option<Time>,
}

/// Microseconds.
#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "toml::Value")]
struct Time(u64);

impl TryFrom<toml::Value> for Time {
    type Error = String;

    fn try_from(value: toml::Value) -> Result<Self, String> {
        parse_time(value.as_str().unwrap_or_default()).map(Time)
    }
}

fn us(time: Option<Time>) -> Option<u64> {
    time.map(|time| time.0)
}

/// Parses a duration such as `200us`, `1.5s` or `2h` into microseconds.
///
/// # Errors
/// A message that shows the valid forms.
pub fn parse_time(text: &str) -> Result<u64, String> {
    let digits = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.');
    let (number, unit) = text.split_at(digits.unwrap_or(text.len()));
    let unit_us = match unit.trim_start() {
        "us" | "µs" => Some(1.0),
        "ms" => Some(1e3),
        "s" => Some(1e6),
        "m" | "min" => Some(60e6),
        "h" => Some(3_600e6),
        _ => None,
    };
    let us = number.parse::<f64>().ok().zip(unit_us).map(|(number, unit_us)| number * unit_us);
    let us = us.filter(|us| *us <= 24.0 * 3_600e6).map(|us| us.round() as u64);
    us.ok_or_else(|| {
        "a time is a number with a unit, up to a day: \"200us\", \"50ms\", \"1.5s\", \"2m\", \"1h\""
            .to_owned()
    })
}

fn wrong<T>(setting: &'static str, problem: impl Into<String>) -> Result<T, ScenarioError> {
    Err(ScenarioError::Setting { setting, problem: problem.into() })
}

/// Checks that a number is in range. It is parsed as `i64`, so that the error states the limits even if it would overflow `T`.
fn within<T: PartialOrd + std::fmt::Display + TryFrom<i64>>(
    setting: &'static str,
    value: i64,
    range: RangeInclusive<T>,
) -> Result<T, ScenarioError> {
    match T::try_from(value).ok().filter(|value| range.contains(value)) {
        Some(value) => Ok(value),
        None => wrong(setting, format!("must be from {} to {}", range.start(), range.end())),
    }
}

/// Checks that an optional duration is between one microsecond and `most_us`.
fn at_most(
    setting: &'static str,
    time: Option<Time>,
    most_us: u64,
) -> Result<Option<u64>, ScenarioError> {
    match us(time) {
        Some(us) if us == 0 || us > most_us => {
            wrong(setting, format!("must be above 0 and at most {}s", most_us as f64 / 1e6))
        }
        us => Ok(us),
    }
}

impl Scenario {
    /// Reads and checks a scenario.
    ///
    /// # Errors
    /// [`ScenarioError`] names the line or the setting, and the allowed values.
    pub fn parse(text: &str) -> Result<Self, ScenarioError> {
        let mut file: ScenarioText = toml::from_str(text)?;
        let nodes = nodes(&mut file)?;
        let founders = nodes.iter().filter(|node| !node.door).count().min(5) as u8;
        let n = within("n", file.n.unwrap_or(founders.min(3).into()), 1..=5_u8)?;
        if n > founders {
            return wrong("n", format!("{n} replicas need {n} nodes, but there are {founders}"));
        }
        let quorum = |name, quorum: Option<i64>| match quorum.map_or(Ok(n / 2 + 1), u8::try_from) {
            Ok(quorum) if (1..=n).contains(&quorum) => Ok(quorum),
            _ => wrong(name, format!("must be from 1 to n, which is {n}")),
        };
        let time_us = at_most("time", file.time, limits::MAX_TIME_US)?.unwrap_or(20 * SECOND_US);
        let partitions = within("partitions", file.partitions.unwrap_or(256), 1..=MAX_PARTITIONS)?;
        if let Err(error) = PartitionCount::new(partitions) {
            return wrong("partitions", error.to_string());
        }
        let mut roster = Roster::new(nodes, n);
        file.step.sort_by_key(|step| step.at.0);
        let (mut steps, mut incidents) = (Vec::new(), 0);
        for written in &file.step {
            let step =
                written.read(&mut roster, time_us).map_err(|problem| ScenarioError::Step {
                    line: text[..written.words.span().start].matches('\n').count() + 1,
                    words: written.words.get_ref().clone(),
                    problem,
                })?;
            within("nodes", roster.nodes.len() as i64, 1..=limits::MAX_NODES)?;
            incidents += step.at_us.len();
            if incidents > limits::MAX_INCIDENTS {
                let most = limits::MAX_INCIDENTS;
                return wrong(
                    "step",
                    format!("at most {most} steps are allowed, counting repeats"),
                );
            }
            steps.push(step);
        }
        let MachinesText { network, disk, cpu } = file.machines;
        let ExpectText { failed, late, stale, lost, gap, copies, complete } = file.expect;
        let (lost, gap_us, complete_us) = (lost.unwrap_or(0), us(gap), us(complete));
        let scenario = Self {
            about: file.about,
            nodes: roster.nodes,
            partitions,
            n,
            r: quorum("r", file.r)?,
            w: quorum("w", file.w)?,
            strict: file.strict,
            time_us,
            workload: file.workload.read(n, time_us)?,
            machines: Machines {
                network_us: at_most("machines.network", network, SECOND_US / 5)?,
                disk_us: at_most("machines.disk", disk, SECOND_US / 5)?,
                cpu_us: at_most("machines.cpu", cpu, SECOND_US / 100)?,
            },
            expect: Expect { failed, late, stale, lost, gap_us, copies, complete_us },
            steps,
        };
        let majority = n / 2 + 1;
        if scenario.workload.kind == Kind::Consensus
            && (n < 3 || (scenario.r, scenario.w) != (majority, majority))
        {
            return wrong(
                "workload.kind",
                "consensus needs n of 3 or more, and r and w of a majority".to_owned(),
            );
        }
        scenario.check_size()?;
        Ok(scenario)
    }

    /// Limits the size of a run, because the simulator keeps every request and value in memory.
    fn check_size(&self) -> Result<(), ScenarioError> {
        let Workload { kind, rate, read_percent, keys, value_bytes, .. } = self.workload;
        let extra = self.steps.iter().map(|step| match step.step_action {
            StepAction::Load { rate } => {
                let lasts = |at_us: &u64| step.for_us.unwrap_or(u64::MAX).min(self.time_us - at_us);
                u64::from(rate) * step.at_us.iter().map(lasts).sum::<u64>()
            }
            _ => 0,
        });
        let requests = (u64::from(rate) * self.time_us + extra.sum::<u64>()) / SECOND_US;
        let most = match kind {
            Kind::Set | Kind::Counter => limits::MAX_MERGED_REQUESTS,
            _ => limits::MAX_REQUESTS.min(limits::MAX_KEYS_TIMES_REQUESTS / u64::from(keys)),
        };
        if requests > most {
            let problem = format!(
                "the scenario makes {requests} requests, but this workload allows {most}: lower the rate, the load or the time"
            );
            return wrong("workload.rate", problem);
        }
        let writes = u64::from(keys) + requests * u64::from(100 - read_percent) / 100;
        let (mib, most) = ((writes * u64::from(value_bytes)) >> 20, limits::MAX_WRITTEN_MIB);
        if mib > most {
            let problem = format!(
                "the scenario writes {mib} MiB, but the limit is {most}: use smaller values, fewer keys or a lower rate"
            );
            return wrong("workload.value_bytes", problem);
        }
        Ok(())
    }
}

/// The listed nodes. Without a list, generates n1, n2 and so on, and assigns any zones round-robin.
fn nodes(file: &mut ScenarioText) -> Result<Vec<Node>, ScenarioError> {
    let mut nodes = std::mem::take(&mut file.node);
    if nodes.is_empty() {
        let count = within("nodes", file.nodes.unwrap_or(5), 1..=limits::MAX_NODES)?;
        let zones = file.zones.map(|zones| within("zones", zones, 1..=count)).transpose()?;
        let size = file
            .nodes_per_machine
            .map(|size| within("nodes_per_machine", size, 1..=count))
            .transpose()?;
        let zone = |number: u16| zones.map(|zones| format!("zone{}", number % zones + 1));
        let on_machine = |machine: u16| {
            let zone: Zone = zone(machine).and_then(|zone| zone.parse().ok()).unwrap_or_default();
            zone.with_machine(Some(&format!("m{}", machine + 1))).map(String::from)
        };
        let node = |number: u16| Node {
            name: format!("n{}", number + 1),
            zone: size.map_or(zone(number), |size| on_machine(number / size)),
            weight: None,
            door: false,
        };
        return Ok((0..count).map(node).collect());
    }
    if file.nodes.or(file.zones).or(file.nodes_per_machine).is_some() {
        return wrong("node", "give either `nodes` and `zones`, or a [[node]] for each");
    }
    within("node", nodes.len() as i64, 1..=limits::MAX_NODES)?;
    nodes.sort_by_key(|node| node.door);
    if nodes[0].door {
        return wrong("node", "at least one node must not be a gateway");
    }
    let mut names = zones(&nodes);
    for node in &nodes {
        if names.contains(&node.name.as_str()) {
            return wrong("node", format!("two nodes or zones are called {}", node.name));
        }
        names.push(&node.name);
        if let Some(Err(error)) = node.weight.map(Weight::new) {
            return wrong("node.weight", error.to_string());
        }
    }
    names.into_iter().try_for_each(check_name).or_else(|problem| wrong("node", problem))?;
    Ok(nodes)
}

impl WorkloadText {
    fn read(&self, n: u8, time_us: u64) -> Result<Workload, ScenarioError> {
        let inline = INLINE_VALUE_BYTES as u32;
        let (rate, keys, value_bytes, sizes) = match self.kind {
            Kind::Large => (2, 4, 2 * inline, inline + 1..=64 * inline),
            _ => (200, 500, 256, 4..=inline),
        };
        if self.kind == Kind::Large && n < 3 {
            return wrong("workload.kind", "large values need n = 3 or more, and as many nodes");
        }
        if self.value_bytes.is_some() && matches!(self.kind, Kind::Set | Kind::Counter) {
            return wrong("workload.value_bytes", "does not apply to sets and counters");
        }
        let outlives = |ttl_us| self.kind == Kind::Register && ttl_us >= time_us + 600 * SECOND_US;
        if !us(self.ttl).is_none_or(outlives) {
            return wrong(
                "workload.ttl",
                "applies only to registers, and must exceed `time` by at least 10m",
            );
        }
        if self.resume.is_some() && self.kind != Kind::Large {
            return wrong("workload.resume", "only puts of large values can be resumed");
        }
        let keys = within("workload.keys", self.keys.unwrap_or(keys), 1..=limits::MAX_KEYS);
        let value_bytes = self.value_bytes.unwrap_or(value_bytes.into());
        let timeout = at_most("workload.timeout", self.timeout, u64::from(DEADLINE_MAX_MS) * 1_000);
        let late_us = if self.kind == Kind::Large { SECOND_US } else { SECOND_US / 10 };
        Ok(Workload {
            kind: self.kind,
            rate: within("workload.rate", self.rate.unwrap_or(rate), 1..=limits::MAX_RATE)?,
            read_percent: within(
                "workload.read_percent",
                self.read_percent.unwrap_or(50),
                0..=100,
            )?,
            keys: keys?,
            value_bytes: within("workload.value_bytes", value_bytes, sizes)?,
            ttl_us: us(self.ttl),
            resume_us: at_most("workload.resume", self.resume, 60 * SECOND_US)?,
            timeout_us: timeout?.unwrap_or(5 * SECOND_US).max(1_000),
            late_us: us(self.late).unwrap_or(late_us),
        })
    }
}

impl StepText {
    fn read(&self, roster: &mut Roster, time_us: u64) -> Result<Step, String> {
        let step = roster.read(self.words.get_ref())?;
        let (every_us, seconds) = (us(self.every), |us: u64| us as f64 / 1e6);
        if matches!(step.step_action, StepAction::Change(_)) && self.lasts.or(self.every).is_some()
        {
            return Err(
                "a layout change runs once, until done: remove `for` and `every`".to_owned()
            );
        }
        let is_brief = matches!(
            step.step_action,
            StepAction::Restart | StepAction::Upgrade | StepAction::Wipe
        );
        let for_us = us(self.lasts).or(is_brief.then_some(SECOND_US));
        let is_each = step.who == Selector::Each || step.whom == Selector::Each;
        let founders = roster.nodes.iter().filter(|node| !node.door).count() as u64;
        let times = match (every_us, self.times) {
            _ if for_us == Some(0) || self.times == Some(0) => {
                Err("`for` and `times` must be above 0")
            }
            (None, None) if !is_each => Ok(1),
            (None, _) => Err("`each` and `times` need `every`, such as every = \"3s\""),
            (Some(every_us), _) if for_us.is_none_or(|for_us| for_us >= every_us) => {
                Err("a step that is repeated needs a `for` that is shorter than `every`")
            }
            (Some(_), Some(times)) => Ok(times),
            (Some(_), None) if is_each => Ok(founders),
            (Some(every_us), None) => {
                Ok(time_us.saturating_sub(self.at.0).div_ceil(every_us).max(1))
            }
        }?;
        if times > limits::MAX_REPETITIONS {
            return Err(format!("a step can repeat at most {} times", limits::MAX_REPETITIONS));
        }
        let at_us: Vec<u64> =
            (0..times).map(|number| self.at.0 + number * every_us.unwrap_or(0)).collect();
        if let Some(last_us) = at_us.last().filter(|last_us| **last_us >= time_us) {
            let (last, time) = (seconds(*last_us), seconds(time_us));
            return Err(format!("the step would begin at {last}s, but `time` ends at {time}s"));
        }
        Ok(Step { at_us, for_us, ..step })
    }
}
