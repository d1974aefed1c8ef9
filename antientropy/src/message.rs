//! Wire messages of anti-entropy exchanges and rebuild walks.
//!
//! Each question is self-contained, so the responder is stateless. Tags are never reused, and fields are only appended.

use bytes::Bytes;
use kvorum_protocol::version::Floor;
use kvorum_protocol::{BucketName, Clock, EncodedSet, Key, RecordKey, wire_enum, wire_newtype};
use kvorum_ring::{ClassId, KeyHash, PartitionId};

use crate::stream::{LogPosition, LogRange};
use crate::tree::{LEAVES, Sum};
use crate::walk::ClassPartition;

wire_enum! {
    /// A request from the initiator about the responder's records.
    pub enum Question {
        /// Is the sum of the trees of these shared partitions the same at the other owner?
        1 = Range {
            /// The replication class.
            class: ClassId,
            /// Identifies the trees' secret and the assignment of partitions.
            scope: u64,
            /// The start of the range, as an index into the ascending list of shared partitions.
            first: u32,
            /// The number of partitions in the range.
            count: u32,
            /// The sum of their trees.
            sum: Sum,
        },
        /// Which leaves of this partition differ?
        2 = Leaves {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// As in `Range`.
            scope: u64,
            /// The initiator's leaves, sixteen bytes each.
            leaves: Bytes,
        },
        /// Which of these keys differ at the responder, and which additional keys does it have?
        3 = Contents {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// As in `Range`.
            scope: u64,
            /// A bit mask of the leaves to compare.
            leaves: u16,
            /// The lowest key hash of the range.
            from: KeyHash,
            /// The highest key hash of the range.
            through: KeyHash,
            /// The initiator's live keys in the range: hash (16 bytes) and tag (8 bytes) of each, ascending.
            keys: Bytes,
        },
        /// Offers one key: which of the two replicas lacks writes?
        4 = Offer {
            /// The record.
            key: RecordKey,
            /// The vector clock of the initiator's record; empty if it has none.
            clock: Clock,
            /// The digest of its live versions, big-endian; zero if it has none.
            digest: Sum,
        },
        /// Sent by a replica that is being rebuilt: requests all records other than the listed ones, including tombstones.
        5 = Records {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// As in `Range`.
            scope: u64,
            /// Only keys after this one, in index order; `None` starts at the first key.
            after: Option<(BucketName, Key)>,
            /// Only keys up to and including this one; `None` continues to the last key.
            through: Option<(BucketName, Key)>,
            /// The initiator's records in the range: key hash (16 bytes) and the first 8 bytes of the record's digest, ascending.
            held: Bytes,
            /// Sync all applied writes before the page is read. Older releases ignore this field.
            sync_first: bool = false,
            /// Further partitions, whose fingerprints are requested. Older releases ignore this field.
            ahead: Vec<ClassPartition> = Vec::new(),
            /// The initiator has lost records, so the page restores redundancy even during a layout change. Older releases ignore this field.
            is_rebuild: bool = false,
        },
        /// Requests records in the order of the responder's log. Sent only to a responder that has answered with fingerprints.
        6 = Log {
            /// As in `Range`.
            scope: u64,
            /// Which records.
            range: LogRange,
            /// As in `Records`.
            is_rebuild: bool = false,
        },
    }
}

wire_enum! {
    /// The answer to a [`Question`].
    pub enum Answer {
        /// The sum is the same.
        1 = Equal,
        /// The sum differs; these are the sums of the range's parts, all of one length except the last.
        2 = Parts {
            /// One for each part.
            sums: Vec<Sum>,
        },
        /// These leaves differ, one bit for each.
        3 = Leaves {
            /// The leaves.
            leaves: u16,
        },
        /// How the contents differ.
        4 = Contents {
            /// Zero-based positions of the listed keys that the responder lacks.
            lacking: Vec<u32>,
            /// Positions of the listed keys whose record differs at the responder.
            differing: Vec<u32>,
            /// The responder's live keys that the initiator did not list.
            extra: Vec<(BucketName, Key)>,
            /// The hash up to which this answer is complete.
            through: KeyHash,
        },
        /// The answer to an offer.
        5 = Offered {
            /// The responder's record, if it has writes that the initiator lacks.
            set: Option<EncodedSet>,
            /// Whether the responder lacks writes that the initiator has.
            wants: bool,
        },
        /// The question was refused.
        6 = Refused {
            /// Why.
            reason: Refusal,
        },
        /// The records that the initiator does not hold.
        7 = Records {
            /// In the order of the index.
            records: Vec<(RecordKey, EncodedSet)>,
            /// The key up to which this answer is complete; none if it covers the whole question.
            through: Option<(BucketName, Key)>,
            /// Set while the responder is itself being rebuilt, so the page may lack records. Each rebuild has its own number. Older
            /// releases never set it.
            rebuild: Option<u64> = None,
            /// Stands for the tombstones of `consensus` buckets that the responder has removed.
            floor: Floor = Floor::default(),
            /// For the first partitions of `ahead`: a hash of all keys and digests, if the index has them. `None` from older releases.
            fingerprints: Option<Vec<Option<Sum>>> = None,
        },
        /// A page of the responder's log.
        8 = Log {
            /// Each was the newest record of its key at some time after the question arrived.
            records: Vec<(RecordKey, EncodedSet)>,
            /// Where the next page begins. `None` at the end, or if the responder prefers reads in key order.
            next: Option<LogPosition>,
            /// The bytes of the log that this page covers.
            read_bytes: u64,
            /// The size of the whole log.
            log_bytes: u64,
        },
    }
}

wire_enum! {
    /// Why a question was not answered. The initiator continues with other work.
    #[derive(Copy)]
    pub enum Refusal {
        /// The replicas use different secrets for their trees, or different assignments of partitions.
        1 = OtherScope,
        /// The trees are being computed.
        2 = Unknown,
        /// The partition is being compared with another owner, so differences may already be under repair.
        3 = Busy,
        /// The responder does not own the partition according to its layout.
        4 = NotShared,
        /// The responder is overloaded.
        5 = Overloaded,
        /// The responder is stopping.
        6 = Stopping,
        /// The responder cannot read its index or its record, or the question's key list is malformed.
        7 = Damaged,
    } else {
        /// A reason that a later version added.
        Other
    }
}

wire_newtype!(Sum);

/// Bytes of one key in a list of contents.
const LISTED_BYTES: usize = 24;

/// Encodes a list of keys with their tags.
pub fn pack_keys(keys: impl Iterator<Item = (KeyHash, u64)>) -> Bytes {
    let mut packed = Vec::with_capacity(keys.size_hint().0 * LISTED_BYTES);
    for (hash, tag) in keys {
        packed.extend_from_slice(&hash.to_bytes());
        packed.extend_from_slice(&tag.to_be_bytes());
    }
    packed.into()
}

/// Decodes a list of keys; `None` if it is truncated, too long or not ascending.
pub fn unpack_keys(packed: &[u8]) -> Option<Vec<(KeyHash, u64)>> {
    let (listed, rest) = packed.as_chunks::<LISTED_BYTES>();
    if !rest.is_empty() || listed.len() > crate::limits::PAGE_KEYS {
        return None;
    }
    let key = |listed: &[u8; LISTED_BYTES]| {
        let (hash, tag) = listed.split_first_chunk::<16>()?;
        Some((KeyHash::from_bytes(*hash), u64::from_be_bytes(*tag.first_chunk()?)))
    };
    let keys: Vec<(KeyHash, u64)> = listed.iter().map(key).collect::<Option<_>>()?;
    keys.is_sorted_by(|left, right| left.0 < right.0).then_some(keys)
}

/// Encodes leaves.
pub fn pack_leaves(leaves: &[Sum; LEAVES]) -> Bytes {
    leaves.iter().flat_map(|sum| sum.0.to_be_bytes()).collect::<Vec<u8>>().into()
}

/// Decodes the output of [`pack_leaves`]; `None` unless there are exactly sixteen leaves.
pub fn unpack_leaves(packed: &[u8]) -> Option<[Sum; LEAVES]> {
    let (leaves, rest) = packed.as_chunks::<16>();
    let leaves: [[u8; 16]; LEAVES] = leaves.try_into().ok()?;
    rest.is_empty().then(|| leaves.map(|bytes| Sum(u128::from_be_bytes(bytes))))
}
