//! Why a key holds what it holds: the question, and the testimony of each node.
//!
//! The node that is asked collects the testimonies of the key's owners and fallbacks and draws no conclusions. Readers of the answer
//! draw them with [`explain`](crate::explain). Values are not sent.
//!
//! Times are ages: milliseconds before the testimony, by a monotonic clock. Only `now_ms` is wall-clock time.

use kvorum_ring::{NodeId, PartitionId};

use super::cluster::LayoutLabel;
use super::error::{OwnerCause, OwnerFailure};
use super::request::RequestOptions;
use crate::key::{BucketName, Key};
use crate::limits::WHY_PATIENCE_MS;
use crate::version::{Actor, Clock, Dot, OperationId};

crate::wire_struct! {
    /// Asks why a key holds what it holds.
    pub struct Why {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// Only the deadline counts.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// What the owners and fallbacks of a key testify.
    pub struct WhyDone {
        /// The key's partition.
        pub partition: PartitionId,
        /// Its owners in preference order, by the layout of the node that answers.
        pub owners: Vec<NodeId>,
        /// Its fallbacks in their order.
        pub fallbacks: Vec<NodeId>,
        /// The testimonies of those that answered.
        pub testimonies: Vec<Testimony>,
        /// Those that did not answer, and why.
        pub silent: Vec<OwnerFailure>,
        /// How long the collection took, in milliseconds: the largest time between two testimonies.
        pub took_ms: u32 = WHY_PATIENCE_MS,
        /// No key's owners have changed for so many milliseconds; 0 during a change. Absent if they never have.
        pub unchanged_ms: Option<u64> = None,
    }
}

crate::wire_struct! {
    /// What one node knows of a key, and of the others.
    pub struct Testimony {
        /// The node.
        pub node: NodeId,
        /// Its wall clock in milliseconds since 1970.
        pub now_ms: u64,
        /// The age of its process.
        pub up_ms: u64,
        /// How far its memory of events goes back. Later events of the key are complete.
        pub remembers_ms: u64,
        /// The layout that it uses.
        pub layout: LayoutLabel,
        /// Whether it has lost records and is being refilled. Until then its "not found" does not count.
        pub refilling: bool,
        /// What it holds as an owner.
        pub owned: KeptCopy,
        /// What it holds as a hint.
        pub hinted: KeptCopy,
        /// The sum of the key's leaf in its hash tree; absent if it is no owner or does not know the sum.
        pub leaf: Option<LeafSum>,
        /// How it sees the others.
        pub peers: Vec<PeerSight>,
        /// The key's events there, the newest last.
        pub events: Vec<KeyEvent>,
    }
}

crate::wire_enum! {
    /// A node's copy of a key, as an owner or as a hint.
    pub enum KeptCopy {
        /// Nothing.
        1 = Absent,
        /// The marker of a removed record.
        2 = Removed {
            /// The marker's sequence.
            sequence: u64,
        },
        /// A record whose bytes cannot be read. It counts as missing, and heals with the next merge.
        3 = Damaged {
            /// The record's sequence.
            sequence: u64,
            /// Where it is stored.
            place: Option<LogPlace>,
        },
        /// A record.
        4 = Record(record: KeptRecord),
        /// The store did not look.
        5 = Unread {
            /// Why.
            cause: OwnerCause,
        },
    } else {
        /// Something that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// A record without its values.
    pub struct KeptRecord {
        /// The clock of its set.
        pub clock: Clock,
        /// Its live versions, ascending by dot; at most [`WHY_VERSIONS`](crate::limits::WHY_VERSIONS) of them.
        pub versions: Vec<KeptVersion>,
        /// How many there are.
        pub live: u32,
        /// Its deletes that nothing has replaced.
        pub deletions: Vec<KeptDeletion>,
        /// The digest of its live versions.
        pub digest: LeafSum,
        /// Its sequence in the store.
        pub sequence: u64,
        /// Whether it is on the disk.
        pub synced: bool,
        /// Whether it was in memory.
        pub in_memory: bool,
        /// Where its newest synced version is stored; none before the first sync.
        pub place: Option<LogPlace>,
        /// Whether the index names that place.
        pub indexed: bool,
        /// The actor that the node minted under last, as far as the record tells.
        pub actor: Option<Actor>,
        /// Of a hint: the owners that it is for.
        pub held_for: Vec<NodeId>,
        /// Of a hint: whether enough owners have it, so that it may be dropped.
        pub spare: bool,
        /// Of a hint: its age, as far as the process knows.
        pub held_ms: Option<u64>,
    }
}

crate::wire_struct! {
    /// A live version without its value.
    #[derive(Copy)]
    pub struct KeptVersion {
        /// Its dot.
        pub dot: Dot,
        /// The operation that made it.
        pub operation: OperationId,
        /// Bytes of its value.
        pub bytes: u64,
        /// Wall-clock time in milliseconds since 1970 from which on it reads as deleted.
        pub expires_at_ms: Option<u64>,
        /// Whether it is an open upload, of which readers see nothing.
        pub open: bool = false,
    }
}

crate::wire_struct! {
    /// A delete that nothing has replaced.
    #[derive(Copy)]
    pub struct KeptDeletion {
        /// Its dot.
        pub dot: Dot,
        /// The operation that deleted.
        pub operation: OperationId,
    }
}

crate::wire_struct! {
    /// A place in a node's log.
    #[derive(Copy)]
    pub struct LogPlace {
        /// The segment's number.
        pub segment: u32,
        /// Bytes from its beginning.
        pub offset: u32,
        /// Bytes of the whole frame.
        pub length: u32,
    }
}

/// A sum or digest of 128 bits, for comparison only.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct LeafSum(pub u128);

crate::wire_newtype!(LeafSum);

crate::wire_struct! {
    /// How a node sees another one.
    #[derive(Copy)]
    pub struct PeerSight {
        /// The other node.
        pub node: NodeId,
        /// Whether it can be reached.
        pub up: bool,
        /// How long ago it last became unreachable.
        pub fell_ms: Option<u64>,
        /// How long ago it last became reachable.
        pub rose_ms: Option<u64>,
        /// How long ago this node last completed an exchange that it had begun with the other.
        pub compared_ms: Option<u64>,
    }
}

crate::wire_struct! {
    /// An event of a key.
    #[derive(Copy)]
    pub struct KeyEvent {
        /// How long ago.
        pub ago_ms: u64,
        /// What.
        pub what: Happened,
    }
}

crate::wire_enum! {
    /// What happened to a key on a node.
    #[derive(Copy)]
    pub enum Happened {
        /// The node coordinated a write, and its store minted a version, or a delete.
        1 = Minted {
            /// Its dot.
            dot: Dot,
            /// The operation.
            operation: OperationId,
            /// What the write replaced.
            mode: WriteMode,
            /// Live versions that it replaced.
            replaced: u32,
            /// Live versions after the write: more than one are siblings.
            live: u32,
            /// Milliseconds for which the write is replicated. Owners that have not acknowledged it by then are left behind.
            within_ms: u32,
            /// The node is a fallback and keeps the write as a hint.
            stands_in: bool,
        },
        /// A version set from another node changed the record.
        2 = Merged {
            /// Who sent it.
            from: NodeId,
            /// By which way it came.
            way: Way,
            /// Live versions after the merge.
            live: u32,
        },
        /// A write that the node coordinated ended without the acknowledgement of this owner.
        3 = LeftBehind {
            /// The owner.
            node: NodeId,
            /// Why not.
            cause: OwnerCause,
            /// The write.
            dot: Dot,
        },
        /// A version set from another node was refused.
        4 = Refused {
            /// Who sent it.
            from: NodeId,
            /// By which way it came.
            way: Way,
            /// Why.
            cause: OwnerCause,
        },
        /// A hint was delivered: its owner has it durably.
        5 = HintDelivered {
            /// The owner.
            to: NodeId,
        },
        /// A hint could not be delivered. Delivery is retried.
        6 = HintUndelivered {
            /// The owner.
            to: NodeId,
            /// Why.
            cause: OwnerCause,
        },
        /// A hint was dropped for its age; enough owners had it.
        7 = HintDropped,
        /// The record could not be read.
        8 = FoundDamaged,
        /// The record was a tombstone and was reclaimed.
        9 = Reclaimed,
        /// A write that the node coordinated ended before its own store answered. It may have been minted later.
        10 = Unanswered {
            /// The operation.
            operation: OperationId,
        },
    } else {
        /// Something that a later version added.
        Other
    }
}

crate::wire_enum! {
    /// What a write replaced, without the context: [`Replaces`](crate::Replaces) as a node remembers it.
    #[derive(Copy)]
    pub enum WriteMode {
        /// What the coordinator held.
        1 = Latest,
        /// Nothing: the write added a sibling.
        2 = Beside,
        /// What its client had read.
        3 = Context,
    } else {
        /// A mode that a later version added.
        Other
    }
}

crate::wire_enum! {
    /// The way by which a record came to a node.
    #[derive(Copy)]
    pub enum Way {
        /// Replication: the coordinator sent a write.
        1 = Write,
        /// Read repair: a read found the owner behind.
        2 = ReadRepair,
        /// Anti-entropy: an exchange found a difference.
        3 = Exchange,
        /// Hinted handoff: a hint for this owner was delivered.
        4 = Hint,
        /// The node keeps it as a hint for an owner.
        5 = Hold,
        /// A retry found the write at another node and replicated it again.
        6 = Retry,
        /// Hand-over: a former owner gave it to this one.
        7 = HandOver,
        /// The node read it from another owner after it had lost records.
        8 = Rebuild,
        /// The node read it from an old owner, to become a new one.
        9 = Streaming,
        /// An operator ordered a repair.
        10 = Repair,
        /// Tombstone GC made the owners equal before it removes anything.
        11 = TombstoneGc,
    } else {
        /// A way that a later version added, or one that the sender did not name.
        Other
    }
}
