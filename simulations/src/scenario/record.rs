//! What a run of a scenario leaves, simulated or real. Times are microseconds from when all keys have been written once.

use serde::Serialize;

use crate::history::Outcome;
use crate::oracle::WriteId;
use crate::violation::Violation;

/// See the page.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// Every request, those that load the keys included, in the order in which they were due.
    pub sightings: Vec<Sighting>,
    /// The cluster, a few times a second, until it is complete.
    pub looks: Vec<Look>,
    /// What nodes did to get there.
    pub work: Work,
    /// Keys of which an acknowledged write went with the disks that the script destroyed.
    pub lost: u64,
    /// Losses of disks that the simulator did not play, because its checkers could not judge what follows: when, and of which node.
    pub left_out: Vec<(u64, u16)>,
    /// What real nodes said when they refused a change for good, because the script had destroyed too many of them. The run ended there.
    pub refusal: Option<String>,
    /// The first violation.
    pub violation: Option<Violation>,
    /// The last that is known of what nodes did before it.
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
    /// Of a read: it lacks a write that was acknowledged before it began.
    pub is_stale: bool,
    /// Of a read of values: the writes that it showed. Several are siblings.
    pub shown: Vec<WriteId>,
}

/// The cluster at one moment. A key is judged by its latest write that was acknowledged [`SETTLED_US`](crate::limits::SETTLED_US) before.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Look {
    /// When.
    pub at_us: u64,
    /// The fewest running nodes that hold a key, as owners or for them.
    pub copies: u8,
    /// The share of keys that some owner lacks, running or not.
    pub behind: f64,
    /// Keys that running nodes hold for others.
    pub hints: u64,
    /// Whether a change of the cluster was asked for and is not over.
    pub is_changing: bool,
    /// Whether all nodes run and see each other, and nothing is behind, held for others, being refilled or changing.
    pub is_complete: bool,
}

/// What nodes did by themselves, in records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Work {
    /// Handed to owners that had been away.
    pub hints_delivered: u64,
    /// Repaired because a read found them stale.
    pub read_repairs: u64,
    /// Repaired because hash trees differed.
    pub exchanged: u64,
    /// Given back to nodes that had lost their disks.
    pub refilled: u64,
    /// Copied to new owners.
    pub copied: u64,
    /// Bytes that nodes sent each other, for whatever reason.
    pub peer_bytes: u64,
}

impl Work {
    /// The records of all kinds.
    pub const fn records(&self) -> u64 {
        self.hints_delivered + self.read_repairs + self.exchanged + self.refilled + self.copied
    }

    /// Both put together, figure by figure.
    #[must_use]
    pub fn with(self, other: Self, both: fn(u64, u64) -> u64) -> Self {
        Self {
            hints_delivered: both(self.hints_delivered, other.hints_delivered),
            read_repairs: both(self.read_repairs, other.read_repairs),
            exchanged: both(self.exchanged, other.exchanged),
            refilled: both(self.refilled, other.refilled),
            copied: both(self.copied, other.copied),
            peer_bytes: both(self.peer_bytes, other.peer_bytes),
        }
    }
}
