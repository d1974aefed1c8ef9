//! Scenarios: what users ask of the simulator and of `kv chaos`.
//!
//! A scenario is a small TOML file: a cluster, a workload, and steps that happen to them. With a seed it becomes a [`Script`], which
//! names every request and every incident with its time. The simulator plays a script as a plan, and `kv chaos` plays the same one on
//! real processes. Both leave a [`Record`], from which the [`Figures`] are computed.
//!
//! - `file`: the text and its checks; `deed`: the words of a step; `script`: the draws; `plan`: the script for the simulator;
//! - `record`: what a run leaves; `figures`: what follows from it.

mod deed;
mod figures;
mod file;
mod plan;
mod record;
mod script;

use serde::{Deserialize, Serialize};

pub use deed::{Change, Deed};
pub use figures::{Figures, Moment, moments};
pub use file::{ScenarioError, parse_time};
pub use record::{Look, Record, Sighting, Work};
pub use script::{Incident, Request, Script};

/// The scenarios that come with the program, by name.
pub const BUILT_IN: [(&str, &str); 16] = [
    ("rolling-restart", include_str!("../scenarios/rolling-restart.toml")),
    ("rolling-upgrade", include_str!("../scenarios/rolling-upgrade.toml")),
    ("zone-lost", include_str!("../scenarios/zone-lost.toml")),
    ("one-way-partition", include_str!("../scenarios/one-way-partition.toml")),
    ("slow-disk", include_str!("../scenarios/slow-disk.toml")),
    ("full-disk", include_str!("../scenarios/full-disk.toml")),
    ("wiped-node", include_str!("../scenarios/wiped-node.toml")),
    ("wrong-clock", include_str!("../scenarios/wrong-clock.toml")),
    ("overload", include_str!("../scenarios/overload.toml")),
    ("flapping", include_str!("../scenarios/flapping.toml")),
    ("join-and-replace", include_str!("../scenarios/join-and-replace.toml")),
    ("large-values-under-loss", include_str!("../scenarios/large-values-under-loss.toml")),
    ("resumed-puts", include_str!("../scenarios/resumed-puts.toml")),
    ("replace-disks", include_str!("../scenarios/replace-disks.toml")),
    ("large-values-lose-a-zone", include_str!("../scenarios/large-values-lose-a-zone.toml")),
    (
        "large-values-beside-a-full-disk",
        include_str!("../scenarios/large-values-beside-a-full-disk.toml"),
    ),
];

/// A scenario whose settings have all been checked. Times are microseconds, and nodes are positions in `nodes`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Scenario {
    /// What it is about, in a sentence.
    pub about: String,
    /// All nodes, the doors last.
    pub nodes: Vec<Node>,
    /// Partitions of the cluster.
    pub partitions: u32,
    /// Owners of each key.
    pub n: u8,
    /// Answers that a read waits for.
    pub r: u8,
    /// Durable copies that a write waits for.
    pub w: u8,
    /// Whether requests count owners alone.
    pub strict: bool,
    /// How long clients work. All faults end then.
    pub time_us: u64,
    /// What clients do.
    pub workload: Workload,
    /// How fast the machines are.
    pub machines: Machines,
    /// What has to come out.
    pub expect: Expect,
    #[serde(skip)]
    steps: Vec<deed::Step>,
}

/// A node of a scenario.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// What steps call it.
    pub name: String,
    /// Its failure zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// How much it carries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// Whether it holds nothing until a step has it join.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub door: bool,
}

/// What clients do: they begin requests at random moments, whatever became of earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Workload {
    /// What a key holds.
    pub kind: Kind,
    /// Requests a second.
    pub rate: u32,
    /// Reads among a hundred requests.
    pub read_percent: u8,
    /// Keys. Each is written once before the time begins.
    pub keys: u16,
    /// Bytes of a value.
    pub value_bytes: u32,
    /// The time to live of values, which is longer than the run.
    pub ttl_us: Option<u64>,
    /// Every put of a large value is interrupted, and resumed after so long.
    pub resume_us: Option<u64>,
    /// How long a request may take, retries included.
    pub timeout_us: u64,
    /// From when on an answer counts as late.
    pub late_us: u64,
}

/// What a key holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A value. Every other put names the context of the last reply for its key; the others replace the latest value.
    #[default]
    Register,
    /// A set, to which each write adds an element.
    Set,
    /// A counter, to which each write adds an amount.
    Counter,
    /// A value that is stored in fragments. It goes through a node, because steps disturb the links between nodes alone.
    Large,
}

/// How fast the machines are, where a scenario says it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Machines {
    /// The mean time of a message from one node to another.
    pub network_us: Option<u64>,
    /// The mean time of a sync.
    pub disk_us: Option<u64>,
    /// The processor time for a message.
    pub cpu_us: Option<u64>,
}

/// Bounds on the figures of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Expect {
    /// The most requests that may be refused, or end without a known outcome.
    pub failed: Option<u64>,
    /// The most answers that may be late.
    pub late: Option<u64>,
    /// The most reads that may be stale.
    pub stale: Option<u64>,
    /// The most keys that may lose an acknowledged write with their disks.
    pub lost: u64,
    /// The longest gap in the writes of a key.
    pub gap_us: Option<u64>,
    /// The fewest copies.
    pub copies: Option<u8>,
    /// The longest time from the last step until the cluster is complete.
    pub complete_us: Option<u64>,
}

impl Scenario {
    /// How many nodes hold partitions at first.
    pub fn founders(&self) -> usize {
        self.nodes.iter().filter(|node| !node.door).count()
    }

    /// Whether every read has to show the writes that were acknowledged before it began.
    pub const fn forbids_stale_reads(&self) -> bool {
        self.strict && self.r + self.w > self.n
    }
}
