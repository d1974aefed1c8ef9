//! The raw measurements of a scenario run, simulated or real. Times are microseconds since all keys were first written.

use serde::Serialize;

use crate::history::Outcome;
use crate::oracle::WriteId;
use crate::violation::Violation;

/// The raw measurements of one run.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Every request, including the initial loading of the keys, in the order of their scheduled times.
    pub sightings: Vec<Sighting>,
    /// Samples of the cluster, a few per second, until it has recovered.
    pub looks: Vec<Look>,
    /// The background work that recovery took.
    pub work: Work,
    /// Keys that lost an acknowledged write to destroyed disks.
    pub lost: u64,
    /// The time and node of each disk loss that was skipped because the checkers could not check its consequences.
    pub left_out: Vec<(u64, u16)>,
    /// The error with which real nodes refused a change because too many of them were destroyed. The run ended there.
    pub refusal: Option<String>,
    /// The first violation.
    pub violation: Option<Violation>,
    /// The last known node events before the violation.
    pub last_events: Vec<String>,
}

/// One request as its client saw it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Sighting {
    /// Its number in the script.
    pub id: WriteId,
    /// Its key.
    pub key: u16,
    /// Whether it writes.
    pub is_write: bool,
    /// When it was due; negative while the keys are loaded.
    pub begun_us: i64,
    /// How long it took.
    pub took_us: u64,
    /// How it ended.
    pub outcome: Outcome,
    /// The node that answered, if that is known.
    pub node: Option<u16>,
    /// Whether a read missed a write that was acknowledged before it began.
    pub is_stale: bool,
    /// The writes whose values a read returned. More than one means siblings.
    pub shown: Vec<WriteId>,
}

/// A sample of the cluster. Each key is represented by its latest write acknowledged at least [`SETTLED_US`](crate::limits::SETTLED_US)
/// ago.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Look {
    /// The time of the sample.
    pub at_us: u64,
    /// The fewest copies of any key on running nodes, including hints.
    pub copies: u8,
    /// The share of keys that some owner lacks, running or not.
    pub behind: f64,
    /// Hinted keys on running nodes.
    pub hints: u64,
    /// Whether a requested layout change is unfinished.
    pub is_changing: bool,
    /// Whether the cluster has fully recovered: all nodes are up and connected, with no stale replica, hint, rebuild or layout change.
    pub is_complete: bool,
}

/// The nodes' background work, in records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Work {
    /// Delivered by hinted handoff.
    pub hints_delivered: u64,
    /// Repaired by read repair.
    pub read_repairs: u64,
    /// Repaired by anti-entropy.
    pub exchanged: u64,
    /// Restored by rebuilds after a lost disk.
    #[serde(rename = "refilled")]
    pub rebuilt: u64,
    /// Copied to new owners.
    pub copied: u64,
    /// Bytes that nodes sent each other, for whatever reason.
    pub peer_bytes: u64,
}

impl Work {
    /// The records of all kinds.
    pub const fn records(&self) -> u64 {
        self.hints_delivered + self.read_repairs + self.exchanged + self.rebuilt + self.copied
    }

    /// Combines each pair of counters with `both`.
    #[must_use]
    pub fn with(self, other: Self, both: fn(u64, u64) -> u64) -> Self {
        Self {
            hints_delivered: both(self.hints_delivered, other.hints_delivered),
            read_repairs: both(self.read_repairs, other.read_repairs),
            exchanged: both(self.exchanged, other.exchanged),
            rebuilt: both(self.rebuilt, other.rebuilt),
            copied: both(self.copied, other.copied),
            peer_bytes: both(self.peer_bytes, other.peer_bytes),
        }
    }
}
