//! Messages that find and read changed keys, for watches, backups and mirrors. [`crate::watch`] says how they work together.

use bytes::Bytes;
use kvorum_ring::PartitionId;

use super::{KeyVersion, RequestError, RequestOptions};
use crate::mergeable::Joined;
use crate::{BucketName, Context, Key};

crate::wire_struct! {
    /// A key that has a value on at least one of the replicas listed.
    pub struct KeyDigest {
        /// The key.
        pub key: Key,
        /// As in [`KeyState::digest`]; absent if the replicas differ.
        pub digest: Option<u128>,
        /// The size of its values on one replica.
        pub value_bytes: u64,
    }
}

crate::wire_struct! {
    /// A page of keys with their digests, in key order.
    pub struct DigestPage {
        /// The keys.
        pub items: Vec<KeyDigest>,
        /// As in [`ListDone::next`](super::ListDone::next).
        pub next: Option<Key>,
        /// As in [`ListDone::uncovered`](super::ListDone::uncovered). The page has none of their keys.
        pub uncovered: Vec<PartitionId> = Vec::new(),
    }
}

crate::wire_struct! {
    /// Reads a key with its digest. The read is strict, and its quorum overlaps every write that the bucket's `w` owners acknowledged.
    pub struct GetState {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// Return what a copy needs: values in their stored form, older versions and delete markers.
        pub stored: bool,
        /// The deadline.
        pub options: RequestOptions,
        /// Lets the answer leave out archived manifests: those above this revision, and the oldest ones if it would be too large.
        pub manifests_through: Option<u64> = None,
    }
}

crate::wire_struct! {
    /// [`GetState`] for several keys. Each succeeds or fails independently.
    pub struct BatchGetState {
        /// The bucket.
        pub bucket: BucketName,
        /// At most [`limits::BATCH_ITEMS`](crate::limits::BATCH_ITEMS).
        pub keys: Vec<Key>,
        /// As in [`GetState::stored`].
        pub stored: bool,
        /// The deadline.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// The state of a key.
    #[derive(Default)]
    pub struct KeyState {
        /// Changes with every write; 0 if there is nothing to return. Digests of different clusters are unrelated.
        pub digest: u128,
        /// As in [`KeyVersions::versions`](super::KeyVersions::versions), each with its bytes or its manifest.
        pub versions: Vec<KeyVersion>,
        /// The value of a CRDT, unless the stored form was requested.
        pub merged: Option<Joined>,
        /// As in [`GetDone::context`](super::GetDone::context).
        pub context: Option<Context>,
        /// The digest also covers a value that has an expiry time and is not among `versions`, such as an expired sibling.
        pub hides_expiry: bool = false,
    }
}

crate::wire_enum! {
    /// The outcome of one read of a batch.
    pub enum StateOutcome {
        /// It was read.
        1 = Done(state: KeyState),
        /// It failed.
        2 = Failed {
            /// The reason.
            error: RequestError,
        },
    }
}

crate::wire_struct! {
    /// The outcome of a [`BatchGetState`], in the order of its keys.
    pub struct BatchStateDone {
        /// One for each key.
        pub outcomes: Vec<StateOutcome>,
    }
}

crate::wire_struct! {
    /// A position in one node's buffer of recently changed keys.
    #[derive(Copy, Default)]
    pub struct RecentPosition {
        /// The buffer's random id.
        pub buffer: u64,
        /// The number of keys appended before this position.
        pub offset: u64,
    }
}

crate::wire_struct! {
    /// Asks which keys have changed on the responding node.
    pub struct RecentKeys {
        /// The bucket.
        pub bucket: BucketName,
        /// Only keys that start with this; empty for all.
        pub prefix: Bytes,
        /// The position in this node's previous answer.
        pub position: Option<RecentPosition>,
        /// The deadline.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Keys that have changed on one node.
    #[derive(Default)]
    pub struct RecentPage {
        /// The keys, in the order of their changes. A key may repeat.
        pub keys: Vec<Key>,
        /// The position for the next request.
        pub position: RecentPosition,
        /// The requested position was absent, unknown or overwritten, so any key may have changed.
        pub is_gap: bool,
        /// The buffer continues after `position`, so the client should ask again at once.
        pub has_more: bool,
    }
}
