//! Object Lock, as in Amazon S3: retention and legal holds on versions, and a bucket's default retention.
//!
//! A version is *protected* while it has a legal hold or a retention that has not ended. Its lock is part of its record, so the key's own
//! consensus refuses to remove it (`version/protection.rs`), whatever a node believes about the bucket.

use std::fmt;

use crate::limits;

/// A day of retention, in milliseconds.
pub const DAY_MS: u64 = 86_400_000;

/// A year of retention: the Gregorian calendar's mean of 365.2425 days.
pub const YEAR_MS: u64 = 31_556_952_000;

crate::wire_enum! {
    /// Who can end a retention early.
    #[derive(Copy, PartialOrd, Ord)]
    pub enum RetentionMode {
        /// A caller with the right [`UNLOCK`](crate::Rights::UNLOCK).
        1 = Governance,
        /// Nobody.
        2 = Compliance,
    }
}

impl RetentionMode {
    /// Both modes.
    pub const ALL: [RetentionMode; 2] = [RetentionMode::Governance, RetentionMode::Compliance];

    /// The name used on the command line and in output.
    pub fn name(self) -> &'static str {
        match self {
            RetentionMode::Governance => "governance",
            RetentionMode::Compliance => "compliance",
        }
    }

    /// The inverse of [`RetentionMode::name`].
    pub fn named(name: &str) -> Option<RetentionMode> {
        RetentionMode::ALL.into_iter().find(|mode| mode.name() == name)
    }

    /// How far ahead a retention of this mode may end, in milliseconds.
    pub fn longest_ms(self) -> u64 {
        match self {
            RetentionMode::Governance => limits::GOVERNANCE_MS,
            RetentionMode::Compliance => limits::COMPLIANCE_MS,
        }
    }
}

impl fmt::Display for RetentionMode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}

crate::wire_struct! {
    /// Protects a version until a date.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Retention {
        /// Who can end it early.
        pub mode: RetentionMode,
        /// Its end, in milliseconds since 1970.
        pub until_ms: u64,
    }
}

impl Retention {
    /// Whether this keeps the mode of `other`, and does not end before it.
    pub fn extends(self, other: Retention) -> bool {
        self.mode == other.mode && self.until_ms >= other.until_ms
    }
}

crate::wire_struct! {
    /// What protects a version. The default is no lock.
    #[derive(Copy, Default, PartialOrd, Ord)]
    pub struct Lock {
        /// Its retention, which may have ended.
        pub retention: Option<Retention>,
        /// A legal hold, which lasts until it is lifted.
        pub hold: bool,
    }
}

impl Lock {
    /// The retention, unless it has ended by `now_ms`.
    pub fn running_retention(self, now_ms: u64) -> Option<Retention> {
        self.retention.filter(|retention| retention.until_ms > now_ms)
    }

    /// Whether the version cannot be removed at `now_ms`.
    pub fn protects(self, now_ms: u64) -> bool {
        self.hold || self.running_retention(now_ms).is_some()
    }
}

crate::wire_struct! {
    /// The retention of new versions that do not name their own.
    #[derive(Copy)]
    pub struct DefaultRetention {
        /// Its mode.
        pub mode: RetentionMode,
        /// How long after the write it ends, in milliseconds; from 1 to [`RetentionMode::longest_ms`].
        pub duration_ms: u64,
    }
}

impl DefaultRetention {
    /// The retention of a version that is written at `now_ms`.
    pub fn starting_at(self, now_ms: u64) -> Retention {
        Retention { mode: self.mode, until_ms: now_ms.saturating_add(self.duration_ms) }
    }
}

crate::wire_struct! {
    /// The Object Lock setting of a bucket. It needs enabled versioning and no time to live, and lasts as long as the bucket.
    #[derive(Copy, Default)]
    pub struct BucketLock {
        /// Without it, only versions that ask for a lock get one.
        pub default_retention: Option<DefaultRetention>,
    }
}
