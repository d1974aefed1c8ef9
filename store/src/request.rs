//! The requests that the engine sends to a shard.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_antientropy::stream::{LogPosition, LogRange};
use kvorum_antientropy::walk::{ClassPartition, Held};
use kvorum_antientropy::{Leaves, Sum};
use kvorum_protocol::message::RecentKeys;
use kvorum_protocol::version::{Ballot, ConditionalWrite, Floor};
use kvorum_protocol::{
    About, BucketName, Change, Dot, EncodedSet, Key, OperationId, RecordKey, Replaces, Run,
    SetDigest, Space, Upload, VersionSet,
};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};

use crate::index::summary_at;

/// The engine's id for a request, echoed in its events.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

/// A request. Requests for one key take effect in the order in which they are submitted.
#[derive(Clone, Debug)]
pub enum StoreRequest {
    /// Write a record: answered by `Applied` and then `Durable`, or by `Refused`.
    Write {
        /// Echoed in the events.
        token: Token,
        /// Which record.
        key: RecordKey,
        /// For a hint: its target owners, which are added to those of earlier hints.
        hint: Option<Hint>,
        /// What to write.
        write: StoreWrite,
    },
    /// An owner has durably stored a hint. If the record is unchanged, that owner is removed from the targets, and the record is removed
    /// with its last target. Answered by `Durable` or `Refused`.
    EndHint {
        /// Echoed in the event.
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
        /// Echoed in the event.
        token: Token,
        /// The owner.
        target: NodeId,
        /// Only keys after this one.
        after: Option<RecordKey>,
        /// Maximum keys to return.
        limit: usize,
    },
    /// Read a record, durable or not: answered by `Read`, or by `Refused`.
    Read {
        /// Echoed in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// Like [`StoreRequest::Read`], but the answer may be a [`crate::StoreEvent::Head`], if that saves reading a large value from disk.
    ReadHead {
        /// Names the request in its answer.
        token: Token,
        /// The record's key.
        key: RecordKey,
    },
    /// Get the digest of a record: answered by `Digest`, or by `Refused`. The record is not read if the index has the digest, so corruption
    /// may go unnoticed.
    Digest {
        /// Echoed in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// Inspect a key: answered by `Inspected`, or by `Refused`.
    Inspect {
        /// Echoed in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// List keys: answered by `Scanned`, or by `Refused`.
    Scan {
        /// Echoed in the event.
        token: Token,
        /// Which keys.
        range: ScanRange,
    },
    /// Read the usage of each bucket in some partitions: answered by `Usage`, or by `Refused`.
    Usage {
        /// Echoed in the event.
        token: Token,
        /// The partitions. Asking for the same ones again is cheap.
        share: crate::UsageShare,
    },
    /// Read the roots of the Merkle trees of partitions: answered by `Roots`, or by `Refused`.
    Roots {
        /// Echoed in the event.
        token: Token,
        /// The replication class.
        class: ClassId,
        /// The partitions.
        partitions: Vec<PartitionId>,
    },
    /// Read the leaves of a partition's Merkle tree: answered by `Leaves`, or by `Refused`.
    Leaves {
        /// Echoed in the event.
        token: Token,
        /// The replication class.
        class: ClassId,
        /// The partition.
        partition: PartitionId,
    },
    /// Scrub everything, in the background: answered at once by `Scrubbing`.
    Scrub {
        /// Echoed in the event.
        token: Token,
    },
    /// List the records of a partition, tombstones included: answered by `Records`, or by `Refused`.
    Records {
        /// Echoed in the event.
        token: Token,
        /// Which records.
        range: RecordsRange,
        /// Which of them are returned whole.
        fetch: Fetch,
        /// Further partitions, of which only fingerprints are returned.
        ahead: Vec<ClassPartition>,
    },
    /// Read owned records in log order: answered by `Log`, or by `Refused`. Bulk segments are skipped, and so are records that are
    /// unreadable or that compaction moves meanwhile. A range without partitions only verifies checksums, but of all segments.
    Log {
        /// Echoed in the event.
        token: Token,
        /// Which records.
        range: LogRange,
    },
    /// End a rebuild: all records of the other replicas were merged since this run began. Absent keys count towards quorums again, unless
    /// more records were lost meanwhile. Answered by `Rebuilt`.
    EndRebuilding {
        /// Echoed in the event.
        token: Token,
        /// The run that began with the loss.
        run: Run,
    },
    /// List the keys of a partition by hash: answered by `Contents`, or by `Refused`.
    Contents {
        /// Echoed in the event.
        token: Token,
        /// Which keys.
        range: ContentsRange,
    },
    /// Remove a record of a dropped partition without a tombstone: answered by `Durable` once the removal marker is synced, or by
    /// `Refused`.
    Remove {
        /// Echoed in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
    },
    /// List the tombstones of a partition: answered by `Tombstones`, or by `Refused`.
    Tombstones {
        /// Echoed in the event.
        token: Token,
        /// Which ones.
        range: TombstoneRange,
    },
    /// Remove a tombstone or clock entries that no owner needs any more: answered by `Durable`, or by `Refused`. If the record has changed,
    /// the reason is [`Changed`](crate::StoreRefusal::Changed).
    Collect {
        /// Echoed in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
        /// What to remove.
        what: Obsolete,
    },
    /// List the owners for which any record of a partition is hinted: answered by `HintTargets`, or by `Refused`.
    HintTargets {
        /// Echoed in the event.
        token: Token,
        /// The replication class.
        class: ClassId,
        /// The partition.
        partition: PartitionId,
    },
    /// List the hinted records of all owners: answered by `AllHints`, or by `Refused`.
    AllHints {
        /// Echoed in the event.
        token: Token,
        /// Only keys after this one.
        after: Option<RecordKey>,
        /// Maximum keys to return.
        limit: usize,
    },
    /// Remove a record that its owners have stored durably: answered by `Durable`, or by `Refused`. If the record has changed, the reason
    /// is [`Changed`](crate::StoreRefusal::Changed).
    Release {
        /// Echoed in the event.
        token: Token,
        /// Which record.
        key: RecordKey,
        /// The digest of the set that the owners stored.
        digest: SetDigest,
        /// A quorum hint for one of these nodes counts as changed too. A hint can become one and keep its digest.
        kept_for: Vec<NodeId>,
    },
    /// List recently changed keys: answered by `Recent`, or by `Refused`.
    Recent {
        /// Echoed in the event.
        token: Token,
        /// Which keys.
        request: Box<RecentKeys>,
        /// A rebuild or a layout change is still copying records to this store.
        is_copying: bool,
    },
    /// Wait until all writes applied so far are synced: answered by `Durable`, or by `Refused`.
    Sync {
        /// Echoed in the event.
        token: Token,
    },
    /// Start a rebuild, as if records had been lost. Followed by `Rebuilding`, or answered by `Refused`.
    BeginRebuilding {
        /// Echoed in a refusal.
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
            | StoreRequest::ReadHead { token, .. }
            | StoreRequest::Digest { token, .. }
            | StoreRequest::Inspect { token, .. }
            | StoreRequest::Scan { token, .. }
            | StoreRequest::Roots { token, .. }
            | StoreRequest::Usage { token, .. }
            | StoreRequest::Leaves { token, .. }
            | StoreRequest::Contents { token, .. }
            | StoreRequest::Records { token, .. }
            | StoreRequest::Log { token, .. }
            | StoreRequest::EndRebuilding { token, .. }
            | StoreRequest::Scrub { token }
            | StoreRequest::Remove { token, .. }
            | StoreRequest::Tombstones { token, .. }
            | StoreRequest::Collect { token, .. }
            | StoreRequest::AllHints { token, .. }
            | StoreRequest::Release { token, .. }
            | StoreRequest::Sync { token }
            | StoreRequest::Recent { token, .. }
            | StoreRequest::BeginRebuilding { token }
            | StoreRequest::HintTargets { token, .. } => *token,
        }
    }
    /// The key, if the request is about a single one.
    pub(crate) fn key(&self) -> Option<&RecordKey> {
        match self {
            StoreRequest::Write { key, .. }
            | StoreRequest::EndHint { key, .. }
            | StoreRequest::Read { key, .. }
            | StoreRequest::ReadHead { key, .. }
            | StoreRequest::Digest { key, .. }
            | StoreRequest::Inspect { key, .. }
            | StoreRequest::Remove { key, .. }
            | StoreRequest::Release { key, .. }
            | StoreRequest::Collect { key, .. } => Some(key),
            _ => None,
        }
    }
}

/// The part of a record that no owner needs any more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Obsolete {
    /// The whole record, a tombstone with this digest.
    Tombstone(SetDigest),
    /// These entries of its clock.
    Entries(Vec<Dot>),
}

/// The unreachable owners that a record is held for (hinted handoff).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hint {
    /// Owners; at least one.
    pub targets: Vec<NodeId>,
    /// True for a best-effort hint, which may be dropped because enough owners have the write. False for a quorum hint.
    pub spare: bool,
}

/// What to write to a record.
#[derive(Clone, Debug)]
pub enum StoreWrite {
    /// A client's write that this node coordinates. It mints a new version. If the record already contains the operation, nothing changes,
    /// and `Applied` returns the current set.
    Update {
        /// The versions that it replaces.
        replaces: Replaces,
        /// A value, a delete, a CRDT operation or a step of an upload.
        change: Change,
        /// The client's id for the operation, which makes retries idempotent.
        operation: OperationId,
        /// The value's metadata.
        about: About,
        /// Another node may have an earlier attempt of this write.
        is_retry: bool,
        /// The coordinator can still fetch other replicas, so the store may answer [`StoreRefusal::Behind`](crate::StoreRefusal::Behind).
        can_catch_up: bool,
    },
    /// A version set from another node, sent by replication, repair, hinted handoff or anti-entropy.
    Merge {
        /// The other node's version set.
        set: EncodedSet,
    },
    /// Like `Merge`, for a rebuild or a layout change. The key does not count as recently changed.
    Copy {
        /// The other node's version set.
        set: EncodedSet,
    },
    /// Like `Merge`, for a manual repair. An unchanged record is written again, because its cached copy may hide a corrupt one on disk.
    Rewrite {
        /// The merge of all owners' version sets.
        set: EncodedSet,
    },
    /// Like `Merge`, but a record with the digest `base` is replaced without being read.
    Supersede {
        /// The other node's version set. Merging that record into it would change nothing.
        set: EncodedSet,
        /// From [`crate::MintedDot::base`].
        base: SetDigest,
    },
    /// Corruption repair: the merged records of all other replicas. Afterwards the record is no longer in doubt.
    Heal {
        /// The merged version set.
        set: EncodedSet,
    },
    /// A Paxos step for a key of a `consensus` bucket. Answered by `Voted` instead of `Applied`.
    Vote {
        /// A record to merge first.
        set: Option<EncodedSet>,
        /// What to do next, if this node coordinates.
        proposal: Option<Box<Proposal>>,
    },
}

/// A coordinator's step. If this store holds the record's ballot, it computes the next state. Otherwise it promises a new ballot.
#[derive(Clone, Debug)]
pub struct Proposal {
    /// A ballot of this store that a majority has promised.
    pub won: Option<Ballot>,
    /// The client's write; `None` for a read.
    pub write: Option<ConditionalWrite>,
    /// The node's floor.
    pub floor: Floor,
    /// The revision of the bucket's settings. A ballot that began with another one is not used again.
    pub bucket_revision: u64,
    /// Cluster time, in milliseconds since 1970.
    pub wall_ms: u64,
    /// The latest time that it may be, which limits the time in the operation's id. It is later if half of the known clocks are wrong.
    pub latest_ms: u64,
}

impl StoreWrite {
    /// A client's write without metadata.
    pub fn update(replaces: Replaces, change: Change, operation: OperationId) -> StoreWrite {
        StoreWrite::Update {
            replaces,
            change,
            operation,
            about: About::default(),
            is_retry: false,
            can_catch_up: false,
        }
    }

    /// The version set from another node, if there is one.
    pub fn set(&self) -> Option<&EncodedSet> {
        match self {
            StoreWrite::Merge { set }
            | StoreWrite::Copy { set }
            | StoreWrite::Rewrite { set }
            | StoreWrite::Supersede { set, .. }
            | StoreWrite::Heal { set } => Some(set),
            StoreWrite::Vote { set, .. } => set.as_ref(),
            StoreWrite::Update { .. } => None,
        }
    }

    /// The client's change, if this node coordinates one.
    pub(crate) fn change(&self) -> Option<&Change> {
        match self {
            StoreWrite::Update { change, .. } => Some(change),
            StoreWrite::Vote { proposal, .. } => Some(&proposal.as_ref()?.write.as_ref()?.change),
            _ => None,
        }
    }

    /// Approximate bytes that it adds to the unsynced total.
    pub(crate) fn bytes(&self) -> usize {
        let changed = match self.change() {
            Some(Change::Value { bytes, .. }) => bytes.len(),
            Some(Change::Stamped(stamping)) => stamping.bytes.len(),
            Some(Change::Operation(operation)) => operation.bytes(),
            Some(Change::Finish(finish)) => finish.manifest.record_bytes(),
            Some(
                Change::Delete | Change::Edit(..) | Change::Begin { .. } | Change::Abort { .. },
            )
            | None => 0,
        };
        changed.max(self.set().map_or(0, |set| set.encoded().len()))
    }
}

/// Keys of one bucket, in key order over all the partitions named.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanRange {
    /// Records held as an owner, or hints.
    pub space: Space,
    /// The bucket's replication class.
    pub class: ClassId,
    /// The partitions to look at, ascending. At most [`crate::limits::SCAN_PARTITIONS`].
    pub partitions: Vec<PartitionId>,
    /// The bucket.
    pub bucket: BucketName,
    /// Keys that begin with these bytes; empty for all.
    pub prefix: Bytes,
    /// Only keys above this one: the last key of the page before.
    pub after: Option<Key>,
    /// Maximum keys to return, up to [`crate::limits::SCAN_KEYS`].
    pub limit: u32,
    /// The filter on keys.
    pub wanted: Wanted,
    /// Only siblings that have not expired count. Their records are read, because the index knows only the last expiry.
    pub unexpired_only: bool,
    /// If not empty, the scan returns only live keys, and only representative keys for each common prefix: see [`kvorum_protocol::rollup`].
    pub delimiter: Bytes,
    /// Whether keys come with their digests.
    pub digests: bool,
    /// Whether tombstones and expired keys are left out.
    pub live_only: bool,
    /// Whether a key whose newest version is a delete marker counts as a tombstone. An index entry of an earlier release does not show that.
    pub current_only: bool,
}

impl ScanRange {
    /// The number of values that the scan sees in a set at `wall_ms`, and their bytes.
    pub(crate) fn summary(&self, set: &VersionSet, wall_ms: u64) -> (u16, u64) {
        if self.current_only && set.is_marked_deleted() { (0, 0) } else { summary_at(set, wall_ms) }
    }

    /// A page of all keys and tombstones that a node has of a bucket as an owner.
    pub fn of_bucket(
        class: ClassId,
        partitions: Vec<PartitionId>,
        bucket: BucketName,
        after: Option<Key>,
        limit: u32,
    ) -> ScanRange {
        ScanRange {
            space: Space::Owned,
            class,
            partitions,
            bucket,
            prefix: Bytes::new(),
            after,
            limit,
            wanted: Wanted::Keys,
            unexpired_only: false,
            delimiter: Bytes::new(),
            digests: false,
            live_only: false,
            current_only: false,
        }
    }
}

/// The filter of a scan. A page examines at most [`crate::ShardOptions::scan_examined_keys`] keys, however few match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wanted {
    /// All, and tombstones too unless [`ScanRange::live_only`] is set.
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
    /// The last key examined, if that is after the last key returned.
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

/// A hash range of a partition's owned keys.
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
    /// Only keys whose hash is at most this.
    pub through: KeyHash,
    /// Maximum keys to return, up to [`crate::limits::CONTENTS_KEYS`].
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
    /// A keyed fingerprint of the key's live versions; `None` if it has none.
    pub tag: Option<u64>,
}

/// A bucket and a key in it.
pub type Named = (BucketName, Key);

/// A range of a partition's owned records, in index order.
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

/// Which records of a page are read from the log. The others are listed with their digests from the index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Fetch {
    /// None. Where the log is suspect, records are still read to verify them: in a partition with known damage, and during a rebuild if
    /// they predate it.
    Digests,
    /// All, but only to verify them: the page lists the digests of the intact ones.
    Verified,
    /// Those that a peer does not hold.
    Lacking(Held),
}

/// A record without its contents.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordDigest {
    /// Its key.
    pub key: RecordKey,
    /// The digest of its version set.
    pub digest: SetDigest,
    /// Its approximate size.
    pub bytes: usize,
}

/// A page of at most [`crate::limits::RECORDS_KEYS`] records. It ends with the read that reaches [`crate::limits::RECORDS_BYTES`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecordsPage {
    /// The fetched records, in index order.
    pub records: Vec<(RecordKey, EncodedSet)>,
    /// The other records.
    pub digests: Vec<RecordDigest>,
    /// The size of the records that were fetched or verified.
    pub read_bytes: usize,
    /// The last key of the page, if there may be more.
    pub through: Option<Named>,
    /// Keys of the page whose records were found damaged on disk. They are in neither list.
    pub damaged: Vec<RecordKey>,
    /// Those of them that had a live value, according to the index.
    pub damaged_values: Vec<RecordKey>,
    /// For the first partitions of the request's `ahead`: a hash of all keys and digests. `None` if a record would have to be read.
    pub fingerprints: Vec<Option<Sum>>,
    /// The records that were listed for the fingerprints.
    pub fingerprinted: usize,
}

/// A page of records in log order, within the same limits as a [`RecordsPage`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogPage {
    /// Each was the newest record of its key at some time after the request.
    pub records: Vec<(RecordKey, EncodedSet)>,
    /// Where the next page begins, unless the range has ended.
    pub next: Option<LogPosition>,
    /// The bytes of the log that the page covers.
    pub read_bytes: u64,
    /// Some of them are corrupt, or could not be read.
    pub is_damaged: bool,
    /// The size of all main segments.
    pub log_bytes: u64,
    /// The keys of the whole store.
    pub keys: u64,
}

/// A hash range of a partition's owned tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TombstoneRange {
    /// The replication class.
    pub class: ClassId,
    /// The partition.
    pub partition: PartitionId,
    /// Only keys whose hash is at least this.
    pub from: KeyHash,
    /// Maximum keys to return, up to [`crate::limits::CONTENTS_KEYS`].
    pub limit: u32,
    /// Values that expired at least this long ago count as tombstones, in milliseconds of the wall clock.
    pub expired_ms: u64,
    /// They count only if their record has not changed for this long, in milliseconds of the monotonic clock.
    pub unchanged_ms: u64,
}

/// A page of tombstones.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TombstonePage {
    /// Their keys, ascending by hash.
    pub keys: Vec<RecordKey>,
    /// Where the next page begins, if there may be more.
    pub next: Option<KeyHash>,
    /// The keys that are listed because their values have expired, each with the digest of its record.
    pub expired: BTreeMap<RecordKey, SetDigest>,
}
