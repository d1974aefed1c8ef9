//! The events that a shard emits: replies to requests, and notices.

use kvorum_antientropy::{LEAVES, Sum};
use kvorum_protocol::mergeable::OperationRefusal;
use kvorum_protocol::message::RecentPage;
use kvorum_protocol::version::{ArchiveId, Decision};
use kvorum_protocol::{Actor, Clock, Dot, EncodedSet, RecordKey, Run, SetDigest};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};

use crate::files::FileError;
use crate::index::IndexError;
use crate::log::SegmentId;
use crate::request::{ContentsPage, LogPage, RecordsPage, ScanPage, Token, TombstonePage};
use crate::shard::{Inspection, ScrubProgress};

/// An answer or a notice. The events of one token come in the order `Applied`, `Durable`.
#[derive(Clone, Debug)]
pub enum StoreEvent {
    /// The write is visible to later reads. It may be replicated now, but not acknowledged.
    Applied {
        /// The request's token.
        token: Token,
        /// The key's version set after the write.
        set: EncodedSet,
        /// The version that an update minted; `None` for a merge, and for an update that was applied before.
        minted: Option<MintedDot>,
        /// Whether the record changed. An update that minted always changes it.
        changed: bool,
    },
    /// The answer to [`crate::StoreWrite::Vote`]. The vote counts once `Durable` has followed.
    Voted {
        /// The request's token.
        token: Token,
        /// The key's version set after the step.
        set: EncodedSet,
        /// The outcome of the client's write, if the store holds the ballot.
        decision: Option<Decision>,
        /// The store may have lost earlier votes for the key. So this one does not count, and nothing was proposed.
        abstains: bool,
        /// The key's record is corrupt or awaits its repair, which is one reason to abstain.
        in_doubt: bool,
    },
    /// The applied write is durable, with everything it depends on.
    Durable {
        /// The request's token.
        token: Token,
    },
    /// The answer to [`crate::StoreRequest::Read`].
    Read {
        /// The request's token.
        token: Token,
        /// The record's set; `None` when there is no record.
        result: Result<Option<EncodedSet>, ReadError>,
        /// Whether the record is on disk.
        synced: bool,
        /// The result may lack writes: the shard is being rebuilt, the record is in doubt, or this node also holds a hint for the key.
        rebuilding: bool,
    },
    /// One answer to [`crate::StoreRequest::ReadHead`]. The record is on disk.
    Head {
        /// The request's token.
        token: Token,
        /// The record's head.
        head: Box<kvorum_protocol::SetHead>,
        /// As in [`StoreEvent::Read`].
        rebuilding: bool,
    },
    /// The answer to [`crate::StoreRequest::Digest`]: like [`StoreEvent::Read`], but with a digest instead of the set.
    Digest {
        /// The request's token.
        token: Token,
        /// The digest of the record's set; `None` when there is no record.
        result: Result<Option<SetDigest>, ReadError>,
        /// As in [`StoreEvent::Read`].
        synced: bool,
        /// As in [`StoreEvent::Read`].
        rebuilding: bool,
    },
    /// The answer to [`crate::StoreRequest::Inspect`].
    Inspected {
        /// The request's token.
        token: Token,
        /// The key's storage state. Boxed, because it is rare and large.
        inspection: Box<Inspection>,
        /// The shard is being rebuilt, so an absent key does not count towards a quorum.
        rebuilding: bool,
    },
    /// The answer to [`crate::StoreRequest::Scan`].
    Scanned {
        /// The request's token.
        token: Token,
        /// The page.
        result: Result<ScanPage, ReadError>,
        /// The shard is being rebuilt, so the page may lack keys.
        rebuilding: bool,
    },
    /// The answer to [`crate::StoreRequest::Recent`].
    Recent {
        /// The request's token.
        token: Token,
        /// The page.
        page: RecentPage,
    },
    /// The answer to [`crate::StoreRequest::Hints`].
    Hints {
        /// The request's token.
        token: Token,
        /// The keys, ascending.
        keys: Vec<RecordKey>,
        /// Whether more keys follow.
        more: bool,
        /// Whether the list may be incomplete: some hints are unread, queued for writing, or hidden by an I/O error.
        unread: bool,
    },
    /// The answer to [`crate::StoreRequest::Usage`].
    Usage {
        /// The request's token.
        token: Token,
        /// The buckets that are not empty.
        buckets: Vec<(kvorum_protocol::BucketName, kvorum_protocol::message::Usage)>,
        /// The store may lack records that it has lost.
        rebuilding: bool,
    },
    /// The answer to [`crate::StoreRequest::Roots`].
    Roots {
        /// The request's token.
        token: Token,
        /// The sum of each partition's tree, in the request's order; `None` while one of them is being computed.
        roots: Option<Vec<Sum>>,
    },
    /// The answer to [`crate::StoreRequest::Leaves`].
    Leaves {
        /// The request's token.
        token: Token,
        /// The leaves; `None` while they are being computed. Boxed, because all events are as large as the largest.
        leaves: Option<Box<[Sum; LEAVES]>>,
    },
    /// The answer to [`crate::StoreRequest::Contents`].
    Contents {
        /// The request's token.
        token: Token,
        /// The page.
        result: Result<ContentsPage, ReadError>,
    },
    /// The answer to [`crate::StoreRequest::Records`].
    Records {
        /// The request's token.
        token: Token,
        /// The page.
        result: Result<RecordsPage, ReadError>,
    },
    /// The answer to [`crate::StoreRequest::Log`].
    Log {
        /// The request's token.
        token: Token,
        /// The page.
        page: LogPage,
    },
    /// The answer to [`crate::StoreRequest::EndRebuilding`].
    Rebuilt {
        /// The request's token.
        token: Token,
        /// Whether the rebuild has ended. If not, more records were lost, as reported by [`StoreEvent::Rebuilding`].
        is_over: bool,
    },
    /// An unknown set of records was lost. Absent keys do not count towards a quorum until the shard is rebuilt from all other replicas.
    /// The event is repeated after a restart.
    Rebuilding {
        /// The run that begins with the loss.
        run: Run,
    },
    /// The answer to [`crate::StoreRequest::Scrub`]: a pass will begin soon, or is in progress.
    Scrubbing {
        /// The request's token.
        token: Token,
        /// Its progress, later available from [`crate::Shard::scrub_progress`].
        progress: ScrubProgress,
    },
    /// The answer to [`crate::StoreRequest::Tombstones`].
    Tombstones {
        /// The request's token.
        token: Token,
        /// The page.
        result: Result<TombstonePage, ReadError>,
    },
    /// A tombstone or vector clock entries are being removed. `Durable` follows.
    Collecting {
        /// The request's token.
        token: Token,
        /// The removed vector clock. All versions that it covers were permanently deleted.
        clock: Clock,
    },
    /// The answer to [`crate::StoreRequest::HintTargets`].
    HintTargets {
        /// The request's token.
        token: Token,
        /// Whether the partition has a hint, or a queued hint might belong to it.
        holds: bool,
        /// The owners, as far as they are known.
        targets: Vec<NodeId>,
    },
    /// The request was refused and had no effect.
    Refused {
        /// The request's token.
        token: Token,
        /// Why.
        reason: StoreRefusal,
    },
    /// A best-effort hint was dropped because it expired or is corrupt.
    HintDropped {
        /// Its key.
        key: RecordKey,
    },
    /// An unreadable hint was read and is listed again.
    HintReadable {
        /// The hint's target owners.
        targets: Vec<NodeId>,
    },
    /// A write has replaced, deleted or removed a large value in an owned record. It is not durable yet, so this only says where to look for garbage.
    LargeValueReplaced {
        /// The hash of the value's key.
        key: KeyHash,
        /// The value's upload.
        upload: Actor,
        /// The partitions of its parts.
        partitions: Vec<PartitionId>,
    },
    /// A write has removed an archived version from an owned record. Like [`StoreEvent::LargeValueReplaced`], this proves nothing.
    ArchivedVersionRemoved {
        /// The version's key.
        key: RecordKey,
        /// The version.
        id: ArchiveId,
    },
    /// An append or a sync failed. The node must stop: no event follows, and requests are ignored.
    Poisoned {
        /// What failed.
        reason: PoisonReason,
    },
    /// The answer to [`crate::StoreRequest::AllHints`].
    AllHints {
        /// The request's token.
        token: Token,
        /// The keys, ascending, with their target owners. Unread and unreadable hints list no targets.
        hints: Vec<(RecordKey, Vec<NodeId>)>,
        /// Those of the keys that are known to be best-effort hints, ascending.
        best_effort: Vec<RecordKey>,
        /// Whether more keys follow.
        more: bool,
        /// Owned or hinted keys with a queued write, which no listing shows yet.
        awaited: Vec<RecordKey>,
    },
    /// Damage was found, and handled as the notice says.
    Damage(DamageNotice),
    /// After [`crate::Shard::begin_close`]: everything is on disk and in the index. The last event.
    Closed,
}

impl StoreEvent {
    /// The token of the request that this answers; none for other events.
    pub fn token(&self) -> Option<Token> {
        match self {
            StoreEvent::Applied { token, .. }
            | StoreEvent::Voted { token, .. }
            | StoreEvent::Durable { token }
            | StoreEvent::Read { token, .. }
            | StoreEvent::Head { token, .. }
            | StoreEvent::Digest { token, .. }
            | StoreEvent::Inspected { token, .. }
            | StoreEvent::Scanned { token, .. }
            | StoreEvent::Hints { token, .. }
            | StoreEvent::Recent { token, .. }
            | StoreEvent::Roots { token, .. }
            | StoreEvent::Usage { token, .. }
            | StoreEvent::Leaves { token, .. }
            | StoreEvent::Contents { token, .. }
            | StoreEvent::Records { token, .. }
            | StoreEvent::Log { token, .. }
            | StoreEvent::Rebuilt { token, .. }
            | StoreEvent::Scrubbing { token, .. }
            | StoreEvent::Tombstones { token, .. }
            | StoreEvent::Collecting { token, .. }
            | StoreEvent::HintTargets { token, .. }
            | StoreEvent::AllHints { token, .. }
            | StoreEvent::Refused { token, .. } => Some(*token),
            StoreEvent::Rebuilding { .. }
            | StoreEvent::HintDropped { .. }
            | StoreEvent::HintReadable { .. }
            | StoreEvent::LargeValueReplaced { .. }
            | StoreEvent::ArchivedVersionRemoved { .. }
            | StoreEvent::Poisoned { .. }
            | StoreEvent::Damage(_)
            | StoreEvent::Closed => None,
        }
    }
}

/// A minted version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MintedDot {
    /// Its dot.
    pub dot: Dot,
    /// The live versions it replaced, ascending.
    pub replaced: Vec<Dot>,
    /// The digest of the previous record, if the other replicas can overwrite that record and probably do not have it in memory.
    pub base: Option<SetDigest>,
}

/// Why a read failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadError {
    /// The record is damaged. It counts as missing until it is repaired.
    #[error("the record is damaged")]
    Damaged,
    /// The index failed to answer; the shard rebuilds it.
    #[error("the index is damaged")]
    IndexDamaged,
    /// The file could not be read now. Nothing is known of the record, and a later read may succeed.
    #[error("the record cannot be read now")]
    Unreadable,
}

/// Why a request was refused. It had no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum StoreRefusal {
    /// A queue is full, or the index is being rebuilt.
    #[error("the store is overloaded; try again in {retry_after_ms} ms")]
    Overloaded {
        /// When to try again.
        retry_after_ms: u32,
    },
    /// The disk is full. Deletes and merges may still be accepted.
    #[error("the disk is full")]
    DiskFull,
    /// The index is at its memory limit, and a client's write would add a key.
    #[error("there is no memory for another key")]
    MemoryFull,
    /// The key has too many siblings for a write that replaces none of them.
    #[error("the key has too many siblings")]
    TooManySiblings,
    /// A delete that replaces nothing.
    #[error("there is nothing to delete")]
    NothingToDelete,
    /// The record lacks writes that the context covers, and has a value that may be another attempt of one of them.
    #[error("the record is behind the context")]
    Behind,
    /// The upload to complete or abort is not open in this record.
    #[error("there is no such upload")]
    NoSuchUpload,
    /// The record's clock is too long for another upload.
    #[error("the key has had too many uploads lately")]
    TooManyUploads,
    /// The operation does not fit the mergeable value, or would make it too large.
    #[error("{0}")]
    Operation(OperationRefusal),
    /// The record would have more clock entries or versions than any reader accepts. Writes of correct nodes stay far below.
    #[error("the record would be too large")]
    Oversized,
    /// There is no room for more hints.
    #[error("there is no room for more hints")]
    HintsFull,
    /// The record has changed, and is not removed.
    #[error("the record has changed")]
    Changed,
    /// The store is closing.
    #[error("the store is closing")]
    Closing,
}

/// What stopped the store.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum PoisonReason {
    /// The log could not be written or synced.
    #[error("the log failed: {0}")]
    Log(FileError),
    /// The manifest could not be written or synced.
    #[error("the manifest failed: {0}")]
    Manifest(FileError),
    /// The index could not be written or synced; it is rebuilt at the next startup.
    #[error("the index failed: {0}")]
    Index(IndexError),
    /// A segment could not be read for a rebuild, renamed or removed.
    #[error("a segment failed: {0}")]
    Segment(FileError),
}

impl PoisonReason {
    /// Whether the disk was full. Commits, index updates and checkpoints wait for space, unless the store is closing.
    pub fn is_no_space(&self) -> bool {
        match self {
            PoisonReason::Index(error) => *error == IndexError::NoSpace,
            PoisonReason::Log(error)
            | PoisonReason::Manifest(error)
            | PoisonReason::Segment(error) => error.is_no_space(),
        }
    }
}

/// Damage that was found while running.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DamageNotice {
    /// An indexed record is corrupt. It counts as missing until [`crate::StoreWrite::Heal`] merges the other replicas' records.
    Record {
        /// Its key.
        key: RecordKey,
        /// The segment that holds it.
        segment: SegmentId,
        /// The byte offset in the segment.
        offset: u32,
    },
    /// The file of a record could not be read. It is tried again.
    Unreadable {
        /// The segment that holds it.
        segment: SegmentId,
        /// The byte offset in the segment.
        offset: u32,
    },
    /// A record is in doubt: it replaced a corrupt one and has not been merged with all other replicas yet.
    Doubt {
        /// Its key.
        key: RecordKey,
    },
    /// A segment holds bytes that are not a valid frame. The index tells which live records they held.
    Segment {
        /// The segment.
        segment: SegmentId,
        /// The number of corrupt bytes.
        bytes: u32,
    },
    /// The index failed, or lacks a record that the log holds. It is rebuilt from the segments, and requests are refused as
    /// overloaded until then.
    IndexRebuildStarted,
    /// The rebuild is done.
    IndexRebuilt {
        /// Entries that were missing or outdated.
        repaired: u64,
    },
    /// The Merkle tree of a partition did not match its records, and was replaced.
    Tree {
        /// The replication class.
        class: ClassId,
        /// The partition.
        partition: PartitionId,
    },
}
