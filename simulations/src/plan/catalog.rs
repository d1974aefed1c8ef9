//! The catalog run of a plan: a second cluster, in which buckets and tokens change while clients use them.
//!
//! Nodes are numbered in the preference order of the first partition, and a node number wraps around. Every step is valid in any state, so
//! any event can be removed.

use serde::{Deserialize, Serialize};

use super::{LockAction, NetworkPlan, UsageAction, is_zero};
use crate::limits;

/// With a larger error, a value's expiry would no longer show which settings its write has used.
const MAX_CLOCK_ERROR_S: u16 = 3_600;

/// The bucket of [`CatalogStep::History`].
pub const HISTORY_BUCKET: u8 = 1;

/// The cluster and the events of a catalog run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CatalogPlan {
    /// The members of the first layout.
    pub members: u8,
    /// Further nodes, which may join.
    pub spares: u8,
    /// The number of partitions, a power of two.
    pub partitions: u8,
    /// The links' behaviour outside of faults.
    pub network: NetworkPlan,
    /// The mean duration of a sync.
    pub sync_us: u32,
    /// The mean delay of failure detectors.
    pub detect_us: u32,
    /// The time that a node takes to move its fragments in a layout change.
    pub phase_us: u32,
    /// The interval of anti-entropy and tombstone GC during faults; 0 disables them.
    pub repair_every_ms: u32,
    /// The interval at which a node asks its peers for their clocks. With 0, every node uses only its own.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ask_clock_every_ms: u32,
    /// As [`Plan::shrink`](super::Plan::shrink).
    pub shrink: u64,
    /// Whether the cluster ran a release without the catalog. Only node 0 then knows bucket 0 at first.
    pub upgraded: bool,
    /// Requests and faults.
    pub events: Vec<CatalogEvent>,
}

impl CatalogPlan {
    /// The number of nodes.
    pub const fn nodes(&self) -> u16 {
        self.members as u16 + self.spares as u16
    }

    /// Whether any bucket may get versioning.
    pub(crate) fn has_versioning(&self) -> bool {
        self.events.iter().any(|event| {
            matches!(
                event.step,
                CatalogStep::SetVersioning { .. } | CatalogStep::GossipBucket { versioning: true }
            )
        })
    }

    /// Whether the nodes collect usage periodically.
    pub(crate) fn has_usage(&self) -> bool {
        self.events.iter().any(|event| matches!(event.step, CatalogStep::Usage { .. }))
    }

    /// Whether a node may know only slow clocks, or mostly slow ones. A single slow clock is corrected by any peer that is polled.
    pub(crate) fn may_have_slow_time(&self) -> bool {
        let is_slow = |event: &&CatalogEvent| matches!(event.step, CatalogStep::SetClock { ahead_s } if ahead_s < 0);
        let slow = self.events.iter().filter(is_slow).map(|event| 1 + usize::from(event.repeats));
        let tolerated = usize::from(self.ask_clock_every_ms > 0 && self.members > 1);
        slow.sum::<usize>() > tolerated
    }

    pub(super) fn is_valid(&self) -> bool {
        let is_too_wrong = |event: &CatalogEvent| match event.step {
            CatalogStep::SetClock { ahead_s } => ahead_s.unsigned_abs() > MAX_CLOCK_ERROR_S,
            _ => false,
        };
        self.members > 0
            && self.nodes() <= limits::MAX_NODES
            && self.partitions.is_power_of_two()
            && !self.events.iter().any(is_too_wrong)
    }
}

/// A step, and when and where it happens.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogEvent {
    /// When it happens, or begins to wait for its trigger.
    pub at_us: u32,
    /// The moment that it waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trigger: Option<CatalogTrigger>,
    /// The node. With `None`, the node of the trigger's moment, or without a trigger a random node each time.
    pub node: Option<u16>,
    /// How often the step is repeated after the first time.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub repeats: u8,
    /// The mean interval between repetitions.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub every_us: u32,
    /// What happens.
    #[serde(flatten)]
    pub step: CatalogStep,
}

/// Delays an event until a moment that is too brief for a random time to hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogTrigger {
    /// The moment.
    pub moment: CatalogMoment,
    /// The delay after it.
    pub delay_us: u32,
}

/// A moment at some node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CatalogMoment {
    /// Its store is the first to hold a new value.
    Written,
    /// It has durably accepted a proposal for an epoch or an edit.
    Accepted,
    /// It is the first to adopt a revision of the catalog.
    Chosen,
    /// It proposes an edit while a bucket is closed.
    Removing,
    /// It is the first to adopt the copy phase of a layout change.
    Copying,
    /// It is the first to adopt the handover phase.
    Switched,
    /// It begins to serve clients.
    Serving,
}

/// A request to a node, or a fault of it. Buckets 0 and 1 have the rule `consensus`, and the others `siblings`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "step")]
pub enum CatalogStep {
    /// Writes a new value.
    Put {
        /// The key.
        key: CatalogKey,
        /// The request's deadline.
        deadline_ms: u16,
        /// In a `siblings` bucket, whether one copy on any node is enough. Otherwise the write is strict.
        sloppy: bool,
    },
    /// Writes a new value with the bucket's quorum. In a `siblings` bucket, hints count towards it.
    DefaultPut {
        /// The key.
        key: CatalogKey,
    },
    /// Lists the versions of a key in a `consensus` bucket.
    GetVersions {
        /// The key.
        key: CatalogKey,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: CatalogKey,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: CatalogKey,
    },
    /// Uses a key with a long history, in [`HISTORY_BUCKET`].
    History {
        /// The key's number. No other step uses these keys.
        key: u8,
        /// The request.
        action: HistoryAction,
    },
    /// Uses the bucket with Object Lock.
    Lock {
        /// The key's number.
        key: u8,
        /// The request.
        action: LockAction,
    },
    /// Uses the buckets whose usage is checked.
    Usage {
        /// The request.
        action: UsageAction,
    },
    /// Writes the key of the bucket `default` with W = N, if the node serves clients.
    PutToAllOwners,
    /// Reads that key with R = 1, if the node serves clients.
    GetFromOneOwner,
    /// Creates a bucket.
    CreateBucket {
        /// The bucket.
        bucket: u8,
        /// Its replication factor.
        copies: u8,
    },
    /// Sends the same creation of a bucket, which is never deleted, to this node and the next.
    CreateTwice,
    /// Reads a bucket's settings, and changes them.
    SetBucket {
        /// The bucket.
        bucket: u8,
        /// The client also sends the change to the next node after this delay.
        hedge_us: Option<u32>,
    },
    /// Reads the settings of a `consensus` bucket, and enables or suspends its versioning.
    SetVersioning {
        /// The bucket.
        bucket: u8,
        /// False suspends it.
        enabled: bool,
    },
    /// Reads the settings of a `siblings` bucket, and changes its W.
    SetWriteQuorum {
        /// The bucket.
        bucket: u8,
        /// The new W.
        w: u8,
    },
    /// Before the upgrade is finished, sends bucket 0 to the other nodes by gossip.
    GossipBucket {
        /// Whether the node enables its versioning first.
        versioning: bool,
    },
    /// Deletes a bucket.
    DeleteBucket {
        /// The bucket.
        bucket: u8,
    },
    /// Lists the buckets.
    ListBuckets,
    /// Creates a token, and then revokes it.
    RotateToken,
    /// Delivers a late copy of the creation of an earlier token.
    ReplayToken,
    /// Runs `kv cluster upgrade finish`.
    FinishUpgrade,
    /// Changes the members of the layout.
    Move {
        /// The nodes that join.
        join: Vec<u16>,
        /// The nodes that leave.
        leave: Vec<u16>,
    },
    /// Separates the node and `with` from all others.
    Partition {
        /// The other nodes on its side.
        with: Vec<u16>,
        /// The duration.
        for_us: u32,
    },
    /// Cuts the link to a peer in both directions.
    Cut {
        /// The peer.
        peer: u16,
        /// The duration.
        for_us: u32,
    },
    /// Holds back the node's outgoing messages. No failure detector notices.
    Clog {
        /// The duration.
        for_us: u32,
    },
    /// Delays writes of the epoch file, as a full disk does.
    StallSaves {
        /// The duration.
        for_us: u32,
    },
    /// Pauses or resumes the delivery of the node's hints, as an operator can. A restart resumes it too.
    PauseHints {
        /// False resumes it.
        paused: bool,
    },
    /// Sets the wall clock, for the rest of the run.
    SetClock {
        /// Its error, up to an hour in either direction.
        ahead_s: i16,
    },
    /// Cuts the power.
    Crash {
        /// How long the node is down.
        down_us: u32,
    },
    /// Replaces the whole directory, if the fault budget allows it.
    Wipe {
        /// How long the node is down.
        down_us: u32,
    },
    /// Replaces the log and the index, but not the rest of the directory, if the fault budget allows it.
    LoseLog {
        /// How long the node is down.
        down_us: u32,
    },
    /// Damages the epoch file, if the fault budget allows it.
    LoseEpochFile {
        /// How long the node is down.
        down_us: u32,
    },
    /// Loses all other nodes, and forces a recovery. That ends the run.
    LoseMajority,
    /// Replaces the directories of all nodes, but not their logs. That ends the run.
    LoseDirectories,
}

/// A request for a key with a long history. Those for a version choose one that a client knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HistoryAction {
    /// Adds a small value.
    Put {
        /// Its length.
        bytes: u32,
    },
    /// Adds a large value, without storing its fragments.
    Upload,
    /// Removes a version.
    Remove,
    /// Reads the current value.
    Get,
    /// Reads a version.
    GetVersion,
    /// Reads all versions, as a backup does.
    GetState,
    /// Asks whether the fragments of a version are needed.
    LookUpUpload,
    /// Looks for unneeded contents in the node's archives.
    Sweep,
}

/// A key in a catalog run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CatalogKey {
    /// The number of its bucket.
    pub bucket: u8,
    /// Its number within the bucket.
    pub number: u8,
}
