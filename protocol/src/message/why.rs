//! Messages for `kv key why`: one replica report ([`Testimony`]) per owner and fallback of a key.
//!
//! The coordinator only collects the reports, which contain no values. The client interprets them with [`explain`](crate::explain).
//!
//! Times are ages in milliseconds before the report, by a monotonic clock. Only `now_ms` and expiries are wall-clock times.

use kvorum_ring::{NodeId, PartitionId};

use super::cluster::LayoutLabel;
use super::error::{OwnerCause, OwnerFailure};
use super::request::RequestOptions;
use crate::key::{BucketName, Key};
use crate::limits::WHY_PATIENCE_MS;
use crate::version::{Actor, Ballot, Clock, Dot, OperationId};

crate::wire_struct! {
    /// Requests the replica reports for a key.
    pub struct Why {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// Only the deadline is used.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// The reports of a key's owners and fallbacks.
    pub struct WhyDone {
        /// The key's partition.
        pub partition: PartitionId,
        /// Its owners in preference order, by the layout of the responding node.
        pub owners: Vec<NodeId>,
        /// Its fallbacks in their order.
        pub fallbacks: Vec<NodeId>,
        /// The reports of the nodes that responded.
        pub testimonies: Vec<Testimony>,
        /// The nodes that did not respond, with the reasons.
        pub silent: Vec<OwnerFailure>,
        /// How long collecting the reports took, in milliseconds. It bounds the time between any two of them.
        pub took_ms: u32 = WHY_PATIENCE_MS,
        /// Milliseconds since any ownership last changed; 0 during a layout change, `None` if there never was one.
        pub unchanged_ms: Option<u64> = None,
    }
}

crate::wire_struct! {
    /// A replica report: one node's state and history of a key, and its view of its peers.
    pub struct Testimony {
        /// The node.
        pub node: NodeId,
        /// Its wall clock in milliseconds since 1970.
        pub now_ms: u64,
        /// Its uptime.
        pub up_ms: u64,
        /// How far back its event history is complete.
        pub remembers_ms: u64,
        /// The layout that it uses.
        pub layout: LayoutLabel,
        /// Whether it is rebuilding after data loss. Meanwhile its "not found" does not count.
        pub refilling: bool,
        /// The node's copy as an owner.
        pub owned: KeptCopy,
        /// The node's copy as a hint.
        pub hinted: KeptCopy,
        /// The hash of the key's leaf in its Merkle tree; `None` if unknown or if the node is not an owner.
        pub leaf: Option<LeafSum>,
        /// Its view of its peers.
        pub peers: Vec<PeerSight>,
        /// The key's event history on this node, oldest first.
        pub events: Vec<KeyEvent>,
    }
}

crate::wire_enum! {
    /// A node's copy of a key, as an owner or as a hint.
    pub enum KeptCopy {
        /// No record.
        1 = Absent,
        /// The marker of a removed record.
        2 = Removed {
            /// The marker's sequence number in the store.
            sequence: u64,
        },
        /// A corrupt record. It counts as missing, and the next merge repairs it.
        3 = Damaged {
            /// The record's sequence number in the store.
            sequence: u64,
            /// Where it is stored.
            place: Option<LogPlace>,
        },
        /// A record.
        4 = Record(record: KeptRecord),
        /// The store did not perform the read.
        5 = Unread {
            /// The reason.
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
        /// The record's vector clock.
        pub clock: Clock,
        /// Its live versions, ascending by dot; at most [`WHY_VERSIONS`](crate::limits::WHY_VERSIONS) of them.
        pub versions: Vec<KeptVersion>,
        /// The total number of live versions, including any omitted from `versions`.
        pub live: u32,
        /// Its deletes that nothing has replaced.
        pub deletions: Vec<KeptDeletion>,
        /// The digest of its live versions.
        pub digest: LeafSum,
        /// Its sequence number in the store.
        pub sequence: u64,
        /// Whether it has been synced to disk.
        pub synced: bool,
        /// Whether it was in memory.
        pub in_memory: bool,
        /// Where its newest synced version is stored; none before the first sync.
        pub place: Option<LogPlace>,
        /// Whether the index points to `place`.
        pub indexed: bool,
        /// The actor of this node's last write to the key, if the record has a mark.
        pub actor: Option<Actor>,
        /// For a hint: the owners that it is for.
        pub held_for: Vec<NodeId>,
        /// For a hint: whether it is a best-effort hint, which may be dropped because enough owners have the write.
        pub spare: bool,
        /// For a hint: its age, capped at the node's uptime.
        pub held_ms: Option<u64>,
        /// Its Paxos state, in a `consensus` bucket.
        pub ballots: Option<Box<KeptBallots>> = None,
    }
}

impl KeptRecord {
    /// Whether its node has promised a ballot, but accepted no state. Such a record is not a delete.
    pub fn is_promise(&self) -> bool {
        self.ballots.as_ref().is_some_and(|it| it.accepted == Ballot::default())
    }
}

crate::wire_struct! {
    /// The Paxos state of a record.
    #[derive(Copy)]
    pub struct KeptBallots {
        /// The promised ballot.
        pub promised: Ballot,
        /// The ballot under which its state was proposed.
        pub accepted: Ballot,
        /// Increases with every change of the state.
        pub count: u64,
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
        /// The expiry in milliseconds since 1970. An expired value reads as deleted.
        pub expires_at_ms: Option<u64>,
        /// Whether it is an open upload, which is invisible to readers.
        pub open: bool = false,
        /// Whether it is a further attempt of a retried write, which readers of this record do not see.
        pub hidden: bool = false,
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
        /// The byte offset in the segment.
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
        /// How long ago this node last completed an anti-entropy round that it had started with the peer.
        pub compared_ms: Option<u64>,
    }
}

crate::wire_struct! {
    /// An event of a key.
    #[derive(Copy)]
    pub struct KeyEvent {
        /// How long ago.
        pub ago_ms: u64,
        /// The event.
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
            /// How the write selected the versions to replace.
            mode: WriteMode,
            /// Live versions that it replaced.
            replaced: u32,
            /// Live versions after the write: more than one are siblings.
            live: u32,
            /// The time allowed for replication. An owner that has not acknowledged by then gets a `LeftBehind` event.
            within_ms: u32,
            /// The node is a fallback and keeps the write as a hint.
            stands_in: bool,
        },
        /// A version set from another node changed the record.
        2 = Merged {
            /// The sender.
            from: NodeId,
            /// The mechanism that sent it.
            way: Way,
            /// Live versions after the merge.
            live: u32,
        },
        /// An owner did not acknowledge a write that this node coordinated.
        3 = LeftBehind {
            /// The owner.
            node: NodeId,
            /// The reason.
            cause: OwnerCause,
            /// The write.
            dot: Dot,
        },
        /// A version set from another node was refused.
        4 = Refused {
            /// The sender.
            from: NodeId,
            /// The mechanism that sent it.
            way: Way,
            /// The reason.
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
            /// The reason.
            cause: OwnerCause,
        },
        /// A best-effort hint was dropped because of its age.
        7 = HintDropped,
        /// The record could not be read.
        8 = FoundDamaged,
        /// Tombstone GC removed the record.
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
    /// The [`Replaces`](crate::Replaces) mode of a write, without the context.
    #[derive(Copy)]
    pub enum WriteMode {
        /// The write replaced the coordinator's current versions.
        1 = Latest,
        /// The write replaced nothing and added a sibling.
        2 = Beside,
        /// The write replaced the versions that its client had read.
        3 = Context,
    } else {
        /// A mode that a later version added.
        Other
    }
}

crate::wire_enum! {
    /// The mechanism by which a record reached a node.
    #[derive(Copy)]
    pub enum Way {
        /// Replication: the coordinator sent a write.
        1 = Write,
        /// Read repair: a read found the owner behind.
        2 = ReadRepair,
        /// Anti-entropy found a difference.
        3 = Exchange,
        /// Hinted handoff: a hint for this owner was delivered.
        4 = Hint,
        /// The record was sent to this node to be stored as a hint.
        5 = Hold,
        /// A retry found the write at another node and replicated it again.
        6 = Retry,
        /// Handover: a former owner sent the record after a layout change.
        7 = HandOver,
        /// Rebuild: the node fetched it from another owner after data loss.
        8 = Rebuild,
        /// Streaming: a new owner fetched it from an old owner.
        9 = Streaming,
        /// An operator ordered a repair.
        10 = Repair,
        /// Tombstone GC synchronised the owners before removing tombstones.
        11 = TombstoneGc,
    } else {
        /// A mechanism that a later version added, or that the sender did not specify.
        Other
    }
}
