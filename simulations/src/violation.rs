//! Violations: the property, its class, and where it was found.

use serde::{Deserialize, Serialize};

/// A property of the system that a checker watches. The names are those of the documentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Property {
    /// No acknowledged write is lost.
    P1,
    /// Owners converge once faults have ended.
    P2,
    /// No false concurrency: sibling sets are antichains.
    P3,
    /// No false domination: a clock covers nothing that is neither stored nor superseded.
    P4,
    /// No two writes share a dot.
    P5,
    /// A context covers exactly what was returned with it.
    P6,
    /// A session reads what it wrote, and nothing older than what it has read.
    P7,
    /// Deleted values never come back, even after tombstone GC.
    P8,
    /// A hint is removed only after its owner has stored it, or if the write has W other copies.
    P9,
    /// All nodes agree on each epoch, every change ends, and records follow their owners.
    P10,
    /// During a layout change, a write reaches its quorum among both old and new owners, and no request from an earlier epoch is served.
    P11,
    /// Merkle trees match the records, and anti-entropy converges.
    P12,
    /// Reads return the bytes that were written.
    P13,
    /// A definite failure is never visible.
    P14,
    /// A read of a large value returns the bytes of one write, or an error.
    P15,
    /// Lost fragments are reconstructed.
    P16,
    /// No needed fragment is removed.
    P17,
    /// Tombstones and unreferenced fragments are garbage-collected.
    P18,
    /// Every operation ends, every queue drains.
    P19,
    /// The same seed gives the same trace.
    P22,
    /// An operation id has one effect.
    P23,
    /// Every difference between owners has a reason, and the reason is true.
    P24,
    /// A value expires at the requested time, even if one clock is wrong.
    P25,
    /// Each key of a `consensus` bucket is linearizable, and its revisions increase.
    P26,
    /// Every answer for such a key is based on a chosen state, and later states continue it.
    P27,
    /// Once the owners agree, a watcher has their state.
    P28,
    /// A node that is ready after the loss of its disk lacks no records or fragments.
    P29,
    /// After a manual repair that reports success, no owner lacks a value or keeps a deleted one.
    P30,
    /// Cluster metadata only moves forward, and converges.
    P31,
    /// All nodes agree on each revision of the catalog, its changes and reads are linearizable, and a revoked token stays invalid.
    P33,
    /// A write obeys the acknowledged settings of its bucket, survives a deletion of the bucket, and never appears in a later bucket.
    P34,
    /// Every version keeps its contents until a client removes it, and the archive then frees them.
    P35,
    /// A protected version stays readable and unchanged, until its date or an authorised release.
    P36,
    /// Usage is exact at rest, and a quota refuses only what it may.
    P37,
    /// The code did not panic.
    Crash,
}

/// The class of a violation. Each has its own exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailureClass {
    /// The code under test panicked.
    Crash,
    /// A safety property does not hold.
    Safety,
    /// A liveness property does not hold.
    Liveness,
    /// Two runs of one plan differ.
    NotDeterministic,
}

impl FailureClass {
    /// The exit code of a process that reports this class.
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::Crash => 20,
            Self::Safety => 21,
            Self::Liveness => 22,
            Self::NotDeterministic => 23,
        }
    }
}

impl Property {
    /// Returns a violation of this property unless `holds` is true.
    pub fn check(self, holds: bool, what: impl FnOnce() -> String) -> Result<(), Violation> {
        if holds { Ok(()) } else { Err(Violation::new(self, what())) }
    }

    /// What it promises, in a few words.
    pub const fn promise(self) -> &'static str {
        match self {
            Self::P1 => "no acknowledged write is lost",
            Self::P2 => "replicas converge",
            Self::P3 => "siblings are concurrent",
            Self::P4 => "no write is replaced unseen",
            Self::P5 => "no two writes share a dot",
            Self::P6 => "a context covers what was read",
            Self::P7 => "sessions and strict reads are monotonic",
            Self::P8 => "no deleted value reappears",
            Self::P9 => "a hint is kept until its owner has it",
            Self::P10 => "nodes agree on each layout change, and it finishes",
            Self::P11 => "quorums hold while owners change",
            Self::P12 => "Merkle trees match the records",
            Self::P13 => "reads return the bytes that were written",
            Self::P14 => "whatever a response reports as certain is true",
            Self::P15 => "a large value is read whole or not at all",
            Self::P16 => "lost fragments are reconstructed",
            Self::P17 => "no needed fragment is deleted",
            Self::P18 => "unneeded data is removed",
            Self::P19 => "every request ends, and every queue drains",
            Self::P22 => "a seed always gives the same trace",
            Self::P23 => "an operation takes effect once",
            Self::P24 => "every difference between replicas is explained correctly",
            Self::P25 => "a value lives for its time to live",
            Self::P26 => "keys with consensus are linearizable",
            Self::P27 => "such a key answers only from a chosen state",
            Self::P28 => "a watch misses no change",
            Self::P29 => "a ready node lacks nothing",
            Self::P30 => "a successful repair leaves the owners equal",
            Self::P31 => "cluster metadata converges",
            Self::P33 => "buckets and tokens are linearizable",
            Self::P34 => "writes obey the changes of their bucket",
            Self::P35 => "old versions keep their contents",
            Self::P36 => "protected versions stay",
            Self::P37 => "usage is exact, and quotas hold",
            Self::Crash => "no node crashes by itself",
        }
    }

    /// The class that a violation of this property belongs to.
    pub const fn class(self) -> FailureClass {
        match self {
            Self::Crash => FailureClass::Crash,
            Self::P2 | Self::P16 | Self::P18 | Self::P19 => FailureClass::Liveness,
            Self::P22 => FailureClass::NotDeterministic,
            Self::P1
            | Self::P3
            | Self::P4
            | Self::P5
            | Self::P6
            | Self::P7
            | Self::P8
            | Self::P9
            | Self::P10
            | Self::P11
            | Self::P12
            | Self::P13
            | Self::P14
            | Self::P15
            | Self::P17
            | Self::P23
            | Self::P24
            | Self::P25
            | Self::P26
            | Self::P27
            | Self::P28
            | Self::P29
            | Self::P30
            | Self::P31
            | Self::P33
            | Self::P34
            | Self::P35
            | Self::P36
            | Self::P37 => FailureClass::Safety,
        }
    }
}

/// One violation of one property.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// The property that does not hold.
    pub property: Property,
    /// What was seen and what was expected.
    pub what: String,
    /// The virtual time at which it was detected, in nanoseconds.
    pub at_ns: u64,
    /// The node at which it was detected.
    pub node: Option<u16>,
    /// The affected key, by its number in the plan.
    pub key: Option<u16>,
}

impl Violation {
    /// Creates a violation. The event loop fills in the time, node and key.
    pub fn new(property: Property, what: String) -> Self {
        Self { property, what, at_ns: 0, node: None, key: None }
    }

    /// The same violation at `key`.
    pub fn on_key(mut self, key: u16) -> Self {
        self.key = Some(key);
        self
    }
}
