//! Messages that read, list and edit the versions of keys. [`Versioning`](crate::Versioning) is a setting of `consensus` buckets.

use super::request::{List, RequestOptions};
use super::response::GetValue;
use crate::key::{BucketName, Key};
use crate::version::VersionEdit;

crate::wire_struct! {
    /// Reads the metadata of all versions of a key, and the bytes of one.
    pub struct GetVersions {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The version whose bytes or manifest to include; 0 for the newest.
        pub revision: Option<u64>,
        /// The deadline.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Removes one version of a key, or changes its tags or its lock.
    pub struct EditVersion {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The version.
        pub revision: u64,
        /// The change.
        pub edit: VersionEdit,
        /// The revision that the current value must have; 0 if there must be none.
        pub condition: Option<u64>,
        /// The deadline and retry options.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Lists keys with the metadata of their values. It is always a quorum listing, and never partial.
    pub struct ListVersions {
        /// The keys.
        pub list: List,
        /// Include older versions and delete markers.
        pub history: bool,
    }
}

crate::wire_struct! {
    /// A version of a key.
    pub struct KeyVersion {
        /// The value or its metadata. The counter of its dot is the revision.
        pub value: GetValue,
        /// It was written without versioning, so the next such write replaces it. Always true in a listing without history.
        pub is_null: bool,
        /// It is a delete marker, which has no value.
        pub is_marker: bool,
        /// When it was added to this cluster, by its writer's clock; 0 if unknown. For a copy or a long upload, that is later than the
        /// value's write time.
        pub added_ms: u64 = 0,
    }
}

crate::wire_struct! {
    /// A key and its versions.
    pub struct KeyVersions {
        /// The key.
        pub key: Key,
        /// The newest first. In a `siblings` bucket these are the siblings, ascending by dot.
        pub versions: Vec<KeyVersion>,
    }
}

crate::wire_struct! {
    /// A page of keys with their versions, in key order.
    pub struct VersionPage {
        /// The keys.
        pub items: Vec<KeyVersions>,
        /// As in [`ListDone::next`](super::ListDone::next).
        pub next: Option<Key>,
        /// As in [`ListDone::prefixes`](super::ListDone::prefixes).
        pub prefixes: Vec<Key>,
    }
}

impl KeyVersion {
    /// A value of a bucket without versioning.
    pub fn unversioned(value: GetValue) -> KeyVersion {
        KeyVersion { value, is_null: true, is_marker: false, added_ms: 0 }
    }

    /// The version's revision.
    pub fn revision(&self) -> u64 {
        self.value.dot.counter
    }

    /// This version without its bytes and its manifest.
    pub fn metadata(mut self) -> KeyVersion {
        self.value.leave_out();
        self.value.large = None;
        self
    }
}
