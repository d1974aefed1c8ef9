//! Scenarios: failure experiments that users write for the simulator and for `kv chaos`.
//!
//! A scenario is a small TOML file with a cluster, a workload and timed steps. A seed turns it into a [`Script`], which lists every request
//! and incident with its time. The simulator plays the script as a plan; `kv chaos` plays it on real processes. Both produce a [`Record`],
//! from which the results ([`Figures`]) are computed.
//!
//! The modules follow that order: `file` and `action` parse the scenario, `script` generates the script, `plan` translates it, `record`
//! holds the measurements, and `results` summarises them.

mod action;
mod file;
mod plan;
mod record;
mod results;
mod script;

use kvorum_ring::Zone;
use serde::{Deserialize, Serialize};

pub use action::{Change, StepAction};
pub use file::{ScenarioError, parse_time};
pub use record::{Look, Record, Sighting, Work};
pub use results::{Figures, Moment, moments};
pub use script::{Incident, Request, Script};

/// The scenarios that come with the program, by name.
pub const BUILT_IN: [(&str, &str); 19] = [
    ("rolling-restart", include_str!("../scenarios/rolling-restart.toml")),
    ("rolling-upgrade", include_str!("../scenarios/rolling-upgrade.toml")),
    ("zone-lost", include_str!("../scenarios/zone-lost.toml")),
    ("one-way-partition", include_str!("../scenarios/one-way-partition.toml")),
    ("slow-disk", include_str!("../scenarios/slow-disk.toml")),
    ("full-disk", include_str!("../scenarios/full-disk.toml")),
    ("wiped-node", include_str!("../scenarios/wiped-node.toml")),
    ("compare-and-set", include_str!("../scenarios/compare-and-set.toml")),
    ("wrong-clock", include_str!("../scenarios/wrong-clock.toml")),
    ("overload", include_str!("../scenarios/overload.toml")),
    ("flapping", include_str!("../scenarios/flapping.toml")),
    ("join-and-replace", include_str!("../scenarios/join-and-replace.toml")),
    ("large-values-under-loss", include_str!("../scenarios/large-values-under-loss.toml")),
    ("resumed-puts", include_str!("../scenarios/resumed-puts.toml")),
    ("machine-lost", include_str!("../scenarios/machine-lost.toml")),
    ("large-values-lose-a-machine", include_str!("../scenarios/large-values-lose-a-machine.toml")),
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
    /// A one-sentence description.
    pub about: String,
    /// All nodes, with gateway nodes last.
    pub nodes: Vec<Node>,
    /// Partitions of the cluster.
    pub partitions: u32,
    /// The replication factor.
    pub n: u8,
    /// Answers that a read waits for.
    pub r: u8,
    /// Durable copies that a write waits for.
    pub w: u8,
    /// Whether requests are strict, so that only owners count towards a quorum.
    pub strict: bool,
    /// How long the workload runs. All faults end then.
    pub time_us: u64,
    /// What clients do.
    pub workload: Workload,
    /// How fast the machines are.
    pub machines: Machines,
    /// The bounds that the results must meet.
    pub expect: Expect,
    #[serde(skip)]
    steps: Vec<action::Step>,
}

/// A node of a scenario.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Node {
    /// The name by which steps refer to it.
    pub name: String,
    /// Its failure zone, as the text of a [`Zone`], which may also name its machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Its relative share of the partitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<u16>,
    /// Whether it is a gateway node, which holds no partitions until a step joins it. Scenario files may write `gateway`.
    #[serde(default, alias = "gateway", skip_serializing_if = "std::ops::Not::not")]
    pub door: bool,
}

impl Node {
    /// Its zone's name, without the machine.
    fn zone_name(&self) -> Option<&str> {
        let text = self.zone.as_deref()?;
        Some(text.parse().map_or(text, |zone: Zone| &text[..zone.name().len()]))
    }

    /// Its machine, if it names one.
    fn machine(&self) -> Option<String> {
        self.zone.as_ref()?.parse::<Zone>().ok()?.machine().map(str::to_owned)
    }
}

/// An open-loop workload: requests begin at random times, even if earlier ones are pending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Workload {
    /// The type of the values.
    pub kind: Kind,
    /// Requests a second.
    pub rate: u32,
    /// The percentage of requests that are reads.
    pub read_percent: u8,
    /// The number of keys. Each is written once before measuring begins.
    pub keys: u16,
    /// Bytes of a value.
    pub value_bytes: u32,
    /// The time to live of values, which is longer than the run.
    pub ttl_us: Option<u64>,
    /// If set, every put of a large value is interrupted, and resumed after this delay.
    pub resume_us: Option<u64>,
    /// How long a request may take, retries included.
    pub timeout_us: u64,
    /// The latency above which a response counts as late.
    pub late_us: u64,
}

/// The type of a workload's values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A plain value. About half of the puts send the context of the key's last reply; the others replace the latest value.
    #[default]
    Register,
    /// A set, to which each write adds an element.
    Set,
    /// A counter, to which each write adds an amount.
    Counter,
    /// An erasure-coded value. Clients transfer it through a node, because steps affect only the links between nodes.
    Large,
    /// A value in a `consensus` bucket. About half of the puts are conditional on the revision in the key's last reply.
    Consensus,
}

/// Hardware latencies, if the scenario sets them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Machines {
    /// The mean time of a message from one node to another.
    pub network_us: Option<u64>,
    /// The mean time of a sync.
    pub disk_us: Option<u64>,
    /// The processor time for a message.
    pub cpu_us: Option<u64>,
}

/// Bounds on the results of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Expect {
    /// The maximum number of requests that are refused or have an unknown outcome.
    pub failed: Option<u64>,
    /// The maximum number of late responses.
    pub late: Option<u64>,
    /// The maximum number of stale reads.
    pub stale: Option<u64>,
    /// The maximum number of keys that may lose an acknowledged write to destroyed disks.
    pub lost: u64,
    /// The longest time for which a key may accept no write.
    pub gap_us: Option<u64>,
    /// The minimum number of copies that every key must keep on running nodes.
    pub copies: Option<u8>,
    /// The longest allowed time from the last step until the cluster has fully recovered.
    pub complete_us: Option<u64>,
}

impl Scenario {
    /// How many nodes hold partitions at first.
    pub fn founders(&self) -> usize {
        self.nodes.iter().filter(|node| !node.door).count()
    }

    /// Whether every read has to show the writes that were acknowledged before it began.
    pub const fn forbids_stale_reads(&self) -> bool {
        self.strict && self.r + self.w > self.n || matches!(self.workload.kind, Kind::Consensus)
    }
}
