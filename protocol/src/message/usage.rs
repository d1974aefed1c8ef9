//! Messages about the usage and the quotas of buckets.
//!
//! Usage counts each value once, whatever its number of replicas or fragments. It comes from counters that the nodes keep, so asking for it
//! reads no keys.

use super::request::RequestOptions;
use crate::key::BucketName;

crate::wire_struct! {
    /// Limits on a bucket. The default is none.
    #[derive(Copy, Default)]
    pub struct Quota {
        /// The limit on [`Usage::bytes`] and [`Usage::upload_bytes`] together.
        pub bytes: Option<u64>,
        /// The limit on [`Usage::versions`].
        pub versions: Option<u64>,
    }
}

crate::wire_enum! {
    /// What a quota limits.
    #[derive(Copy, thiserror::Error)]
    pub enum QuotaKind {
        /// [`Quota::bytes`].
        #[error("bytes")]
        1 = Bytes,
        /// [`Quota::versions`].
        #[error("versions")]
        2 = Versions,
    } else {
        /// A kind that a later version added.
        #[error("of kind {0}")]
        Other
    }
}

crate::wire_struct! {
    /// Replaces a bucket's quota. A later bucket of the same name inherits it.
    pub struct QuotaSet {
        /// The bucket.
        pub name: BucketName,
        /// Without limits, the quota is removed.
        pub quota: Quota,
    }
}

crate::wire_struct! {
    /// Asks for the usage of buckets.
    pub struct UsageAsk {
        /// One bucket; `None` for all in which the caller has any right.
        pub bucket: Option<BucketName>,
        /// Only the deadline is used.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// What a bucket holds.
    #[derive(Copy, Default)]
    pub struct Usage {
        /// The keys that have a current value.
        pub keys: u64,
        /// All values: current ones, siblings, old versions and delete markers.
        pub versions: u64,
        /// The sizes of those values, without their keys and metadata.
        pub bytes: u64,
        /// The bytes that open uploads have stored. Counted only in a bucket with a quota of bytes.
        pub upload_bytes: u64,
    }
}

impl Usage {
    /// The sum of each number.
    pub fn plus(self, other: Usage) -> Usage {
        Usage {
            keys: self.keys.saturating_add(other.keys),
            versions: self.versions.saturating_add(other.versions),
            bytes: self.bytes.saturating_add(other.bytes),
            upload_bytes: self.upload_bytes.saturating_add(other.upload_bytes),
        }
    }

    /// The bytes that count towards a quota.
    pub fn quota_bytes(self) -> u64 {
        self.bytes.saturating_add(self.upload_bytes)
    }
}

crate::wire_struct! {
    /// The usage of one bucket.
    pub struct BucketUsage {
        /// The bucket.
        pub name: BucketName,
        /// What it holds.
        pub usage: Usage,
        /// Its quota.
        pub quota: Quota,
    }
}

crate::wire_struct! {
    /// The usage of buckets.
    pub struct UsageDone {
        /// The buckets, sorted by name.
        pub buckets: Vec<BucketUsage>,
        /// False if no owner could report some partitions, whose share is then estimated from the others.
        pub is_complete: bool,
    }
}
