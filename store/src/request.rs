//! The requests that the engine sends to a shard.

use bytes::Bytes;
use kvorum_antientropy::Leaves;
use kvorum_protocol::{
    About, BucketName, Change, Dot, EncodedSet, Key, OperationId, RecordKey, Replaces, Run,
    SetDigest, Space, Upload,
};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};

/// The engine's name for a request, returned in its events.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

/// A request. Requests for one key take effect in the order in which they are submitted.
#[derive(Clone, Debug)]
pub enum StoreRequest {
    /// Write a record: answered by `Applied` and then `Durable`, or by `Refused`.
    Write {
        /// Comes back in the events.
        token: Token,
        /// Which record.
        key: RecordKey,
        /// Of a record in the hinted space: the owners that it is held for, in addition to those of earlier hints.
        hint: Option<Hint>,
        /// What to write.
        write: StoreWrite,
    },
    /// An owner has durably stored a hinted record. If the record has not changed since, it is held for one owner less, and
    /// removed after the last: answered by `Durable`, or by `Refused`.
    EndHint {
        /// Comes back in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
        /// The owner.
        target: NodeId,
        /// The set that it stored.
        set: EncodedSet,
    },
    /// List the hinted records of an owner: answered by `Hints`, or by `Refused`.
    Hints {
        /// Comes back in the event.
        token: Token,
        /// The owner.
        target: NodeId,
        /// Only keys behind this one.
        after: Option<RecordKey>,
        /// Most keys to return.
        limit: usize,
    },
    /// Read a record, durable or not: answered by `Read`, or by `Refused`.
    Read {
        /// Comes back in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// Tell the digest of a record: answered by `Digest`, or by `Refused`. The record is not read if the index knows it, so its
    /// damage may go unnoticed.
    Digest {
        /// Comes back in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// Inspect a key: answered by `Inspected`, or by `Refused`.
    Inspect {
        /// Comes back in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// List keys: answered by `Scanned`, or by `Refused`.
    Scan {
        /// Comes back in the event.
        token: Token,
        /// Which keys.
        range: ScanRange,
    },
    /// Read the roots of the hash trees of partitions: answered by `Roots`, or by `Refused`.
    Roots {
        /// Comes back in the event.
        token: Token,
        /// The replication class.
        class: ClassId,
        /// The partitions.
        partitions: Vec<PartitionId>,
    },
    /// Read the leaves of a partition's hash tree: answered by `Leaves`, or by `Refused`.
    Leaves {
        /// Comes back in the event.
        token: Token,
        /// The replication class.
        class: ClassId,
        /// The partition.
        partition: PartitionId,
    },
    /// Scrub everything, in the background: answered at once by `Scrubbing`.
    Scrub {
        /// Comes back in the event.
        token: Token,
    },
    /// Read whole records of a partition, tombstones included: answered by `Records`, or by `Refused`.
    Records {
        /// Comes back in the event.
        token: Token,
        /// Which.
        range: RecordsRange,
    },
    /// All records of the other owners were merged since this run began: absences count again, unless more was lost meanwhile.
    /// Answered by `Refilled`.
    EndRefilling {
        /// Comes back in the event.
        token: Token,
        /// The run that began with the loss.
        run: Run,
    },
    /// List the keys of a partition by hash: answered by `Contents`, or by `Refused`.
    Contents {
        /// Comes back in the event.
        token: Token,
        /// Which keys.
        range: ContentsRange,
    },
    /// Remove a record of a dropped partition without a tombstone: answered by `Durable` once the removal marker is, or by
    /// `Refused`.
    Remove {
        /// Comes back in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// List the tombstones of a partition: answered by `Tombstones`, or by `Refused`.
    Tombstones {
        /// Comes back in the event.
        token: Token,
        /// Which ones.
        range: TombstoneRange,
    },
    /// Remove a tombstone or clock entries that no owner needs any more, if the record has not changed: answered by `Durable`, or
    /// by `Refused`, as [`Changed`](crate::StoreRefusal::Changed) if it has.
    Reclaim {
        /// Comes back in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
        /// What to remove.
        what: Obsolete,
    },
    /// List the owners for which any record of a partition is hinted: answered by `HintTargets`, or by `Refused`.
    HintTargets {
        /// Comes back in the event.
        token: Token,
        /// The replication class.
        class: ClassId,
        /// The partition.
        partition: PartitionId,
    },
    /// List the hinted records of all owners: answered by `AllHints`, or by `Refused`.
    AllHints {
        /// Comes back in the event.
        token: Token,
        /// Only keys behind this one.
        after: Option<RecordKey>,
        /// Most keys to return.
        limit: usize,
    },
    /// Remove a record that those who own it hold durably, if it has not changed: answered by `Durable`, or by `Refused`, as
    /// [`Changed`](crate::StoreRefusal::Changed) if it has.
    Release {
        /// Comes back in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
        /// Of what they hold.
        digest: SetDigest,
    },
    /// Wait for everything that was applied so far: answered by `Durable`, or by `Refused`.
    Sync {
        /// Comes back in the event.
        token: Token,
    },
    /// This node lacks records, as if it had lost them: followed by `Refilling`, or answered by `Refused`.
    BeginRefilling {
        /// Comes back in a refusal.
        token: Token,
    },
}

impl StoreRequest {
    /// The request's token.
    pub fn token(&self) -> Token {
        match self {
            StoreRequest::Write { token, .. }
            | StoreRequest::EndHint { token, .. }
            | StoreRequest::Hints { token, .. }
            | StoreRequest::Read { token, .. }
            | StoreRequest::Digest { token, .. }
            | StoreRequest::Inspect { token, .. }
            | StoreRequest::Scan { token, .. }
            | StoreRequest::Roots { token, .. }
            | StoreRequest::Leaves { token, .. }
            | StoreRequest::Contents { token, .. }
            | StoreRequest::Records { token, .. }
            | StoreRequest::EndRefilling { token, .. }
            | StoreRequest::Scrub { token }
            | StoreRequest::Remove { token, .. }
            | StoreRequest::Tombstones { token, .. }
            | StoreRequest::Reclaim { token, .. }
            | StoreRequest::AllHints { token, .. }
            | StoreRequest::Release { token, .. }
            | StoreRequest::Sync { token }
            | StoreRequest::BeginRefilling { token }
            | StoreRequest::HintTargets { token, .. } => *token,
        }
    }
    /// The key, if the request is about a single one.
    pub(crate) fn key(&self) -> Option<&RecordKey> {
        match self {
            StoreRequest::Write { key, .. }
            | StoreRequest::EndHint { key, .. }
            | StoreRequest::Read { key, .. }
            | StoreRequest::Digest { key, .. }
            | StoreRequest::Inspect { key, .. }
            | StoreRequest::Remove { key, .. }
            | StoreRequest::Release { key, .. }
            | StoreRequest::Reclaim { key, .. } => Some(key),
            _ => None,
        }
    }
}

/// The part of a record that no owner needs any more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Obsolete {
    /// This tombstone.
    Tombstone(SetDigest),
    /// These entries of its clock.
    Entries(Vec<Dot>),
}

/// The owners that a record is held for while they are away.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    /// Owners; at least one.
    pub targets: Vec<NodeId>,
    /// Enough owners for the write have it already, so this copy may be dropped. Otherwise the hint is *bearing*.
    pub spare: bool,
}

/// What to write to a record.
#[derive(Clone, Debug)]
pub enum StoreWrite {
    /// A client's write, coordinated here: a version is minted under the actor rule. If the record knows the operation already,
    /// nothing changes, and `Applied` says what is there.
    Update {
        /// The versions that it replaces.
        replaces: Replaces,
        /// Value, delete, operation, or what becomes of an upload.
        change: Change,
        /// The client's name for the operation.
        operation: OperationId,
        /// What is known about the value.
        about: About,
    },
    /// A set from another node: replicated, repaired, handed off or exchanged.
    Merge {
        /// What the other node holds.
        set: EncodedSet,
    },
    /// The merge of what all other owners hold of a record that was damaged here, which ends its doubt.
    Heal {
        /// The merge.
        set: EncodedSet,
    },
}

impl StoreWrite {
    /// A client's write that says nothing about its value.
    pub fn update(replaces: Replaces, change: Change, operation: OperationId) -> StoreWrite {
        StoreWrite::Update { replaces, change, operation, about: About::default() }
    }

    /// Bytes that it adds to what waits for the disk, about.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            StoreWrite::Merge { set } | StoreWrite::Heal { set } => set.encoded().len(),
            StoreWrite::Update { change: Change::Value { bytes, .. }, .. } => bytes.len(),
            StoreWrite::Update { change: Change::Stamped(stamping), .. } => stamping.bytes.len(),
            StoreWrite::Update { change: Change::Operation(operation), .. } => operation.bytes(),
            StoreWrite::Update { change: Change::Finish(finish), .. } => {
                finish.manifest.record_bytes()
            }
            StoreWrite::Update {
                change: Change::Delete | Change::Begin { .. } | Change::Abort { .. },
                ..
            } => 0,
        }
    }
}

/// Keys of one bucket, in key order over all the partitions named.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanRange {
    /// Records held as an owner, or hints.
    pub space: Space,
    /// The bucket's replication class.
    pub class: ClassId,
    /// The partitions to look at. At most [`crate::limits::SCAN_PARTITIONS`].
    pub partitions: Vec<PartitionId>,
    /// The bucket.
    pub bucket: BucketName,
    /// Keys that begin with these bytes; empty for all.
    pub prefix: Bytes,
    /// Only keys above this one: the last key of the page before.
    pub after: Option<Key>,
    /// Most keys to return, up to [`crate::limits::SCAN_KEYS`].
    pub limit: u32,
    /// Which of them.
    pub wanted: Wanted,
    /// Only siblings that have not expired count. Their records are read, because the index knows only the last expiry.
    pub unexpired_only: bool,
    /// Unless it is empty only live keys are wanted, and of those that it rolls up only witnesses: see [`kvorum_protocol::rollup`]. The
    /// page then looks at [`crate::limits::RARE_KEYS_LOOKED_FOR`] keys at most.
    pub delimiter: Bytes,
    /// Whether keys come with their digests.
    pub digests: bool,
}

/// The keys that a scan is for. Of any but all of them a page looks at [`crate::limits::RARE_KEYS_LOOKED_FOR`] keys at most, whatever it
/// finds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// All, tombstones included.
    Keys,
    /// Those with siblings.
    Siblings,
    /// Those with open uploads.
    Uploads,
}

/// A page of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScanPage {
    /// Ascending by key.
    pub keys: Vec<ScannedKey>,
    /// Whether there are keys beyond the last one.
    pub more: bool,
    /// How far the page looked, if that is beyond its last key.
    pub through: Option<Key>,
}

/// One key of a page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScannedKey {
    /// The key.
    pub key: Key,
    /// Live values: 0 for a tombstone and when all have expired, more than 1 for siblings.
    pub values: u16,
    /// Bytes of all live values together.
    pub value_bytes: u64,
    /// Its open uploads, ascending.
    pub uploads: Vec<Upload>,
    /// The digest of its live versions, if that was asked for.
    pub digest: Option<u128>,
}

/// Keys of a partition that are held as an owner, by hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ContentsRange {
    /// The replication class.
    pub class: ClassId,
    /// The partition.
    pub partition: PartitionId,
    /// Only keys of these leaves.
    pub leaves: Leaves,
    /// Only keys whose hash is at least this.
    pub from: KeyHash,
    /// And at most this.
    pub through: KeyHash,
    /// Most keys to return, up to [`crate::limits::CONTENTS_KEYS`].
    pub limit: u32,
}

/// A page of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ContentsPage {
    /// Ascending by hash.
    pub keys: Vec<ContentsKey>,
    /// Whether there are keys beyond the last one.
    pub more: bool,
}

/// A key that holds a record, perhaps a tombstone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ContentsKey {
    /// Its hash.
    pub hash: KeyHash,
    /// The record's key.
    pub key: RecordKey,
    /// Tells its live versions apart from others; `None` when nothing is live.
    pub tag: Option<u64>,
}

/// A bucket and a key in it.
pub type Named = (BucketName, Key);

/// Records of a partition that are held as an owner, in index order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordsRange {
    /// The replication class.
    pub class: ClassId,
    /// The partition.
    pub partition: PartitionId,
    /// Only keys above this one.
    pub after: Option<Named>,
    /// Only keys up to this one.
    pub through: Option<Named>,
}

/// A page of records: [`crate::limits::RECORDS_KEYS`] at most, and one more than fit into [`crate::limits::RECORDS_BYTES`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecordsPage {
    /// In index order.
    pub records: Vec<(RecordKey, EncodedSet)>,
    /// The last key of the page, if there may be more.
    pub through: Option<Named>,
    /// Keys of the page whose records are damaged on disk, and are not among `records`.
    pub damaged: Vec<RecordKey>,
}

/// Tombstones of a partition that are held as an owner, by hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TombstoneRange {
    /// The replication class.
    pub class: ClassId,
    /// The partition.
    pub partition: PartitionId,
    /// Only keys whose hash is at least this.
    pub from: KeyHash,
    /// Most keys to return, up to [`crate::limits::CONTENTS_KEYS`].
    pub limit: u32,
    /// Values that expired at least this long ago count as tombstones, in milliseconds of the wall clock.
    pub expired_ms: u64,
}

/// A page of tombstones.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TombstonePage {
    /// Their keys, ascending by hash.
    pub keys: Vec<RecordKey>,
    /// Where the next page begins, if there may be more.
    pub next: Option<KeyHash>,
}
