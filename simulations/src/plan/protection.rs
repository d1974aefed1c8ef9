//! The requests of a catalog run about Object Lock, usage and quotas.

use serde::{Deserialize, Serialize};

/// A request for the bucket with Object Lock. Those for a version choose one that a client knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LockAction {
    /// Creates the bucket, without versioning.
    Create,
    /// Enables versioning and Object Lock. All such actions of a run have the same default.
    Enable {
        /// The default retention.
        default: Option<PlannedRetention>,
    },
    /// Suspends versioning.
    Suspend,
    /// Deletes the bucket.
    DeleteBucket,
    /// Adds a version.
    Put {
        /// Its retention.
        retention: Option<PlannedRetention>,
        /// Its legal hold.
        hold: bool,
        /// What else the put asks for.
        kind: PutKind,
    },
    /// Adds a delete marker.
    Delete,
    /// Removes a version.
    Remove {
        /// Whether it bypasses governance.
        bypass: bool,
    },
    /// Sets or removes a version's retention.
    Retain {
        /// The new retention.
        retention: Option<PlannedRetention>,
        /// Whether it bypasses governance.
        bypass: bool,
    },
    /// Places or lifts a legal hold.
    Hold {
        /// False lifts it.
        on: bool,
    },
    /// Replaces a version's user metadata.
    Retag,
    /// Aborts an upload that has the actor of a version.
    AbortAsUpload,
    /// Reads all versions.
    Read,
}

/// A retention that begins when its request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedRetention {
    /// False means governance mode.
    pub compliance: bool,
    /// Its duration.
    pub for_ms: u32,
}

/// What a put asks for besides a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PutKind {
    /// Nothing.
    Plain,
    /// A write time long ago.
    Backdated,
    /// A time to live.
    Expiring,
    /// To replace the null version.
    NullVersion,
    /// To go beneath the newest version.
    Beneath,
}

/// A request for the buckets whose usage is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UsageAction {
    /// Creates them.
    Create,
    /// Writes all keys of the quiet one to all their owners, unless that was tried before.
    Fill,
    /// Gives the other one a quota.
    SetQuota,
    /// Puts more than that quota at once.
    Burst,
    /// Sends a put that says that it is a retry.
    Retry,
    /// Deletes a key.
    Delete,
    /// Asks for the usage.
    Ask,
}
