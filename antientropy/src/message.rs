//! Wire messages of anti-entropy exchanges and rebuild walks.
//!
//! Each question is self-contained, so the responder is stateless. Tags are never reused, and fields are only appended.

use bytes::Bytes;
use kvorum_protocol::{BucketName, Clock, EncodedSet, Key, RecordKey, wire_enum, wire_newtype};
use kvorum_ring::{ClassId, KeyHash, PartitionId};

use crate::tree::{LEAVES, Sum};

wire_enum! {
    /// A question about what the other owner holds.
    pub enum Question {
        /// Is the sum of the trees of these shared partitions the same at the other owner?
        1 = Range {
            /// The replication class.
            class: ClassId,
            /// Identifies the key of the trees and the assignment of partitions.
            scope: u64,
            /// The first of the shared partitions, counted from 0 in ascending order.
            first: u32,
            /// How many of them.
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
            /// As in a range.
            scope: u64,
            /// The initiator's leaves, sixteen bytes each.
            leaves: Bytes,
        },
        /// Which of these keys does the other owner hold differently, and which others does it hold?
        3 = Contents {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// As in a range.
            scope: u64,
            /// The leaves concerned, one bit for each.
            leaves: u16,
            /// The lowest hash concerned.
            from: KeyHash,
            /// The highest.
            through: KeyHash,
            /// The initiator's live keys between them: hash (16 bytes) and tag (8) of each, ascending.
            keys: Bytes,
        },
        /// Offers a key: which owner lacks something of it?
        4 = Offer {
            /// The record.
            key: RecordKey,
            /// The clock of the initiator's record; empty without one.
            clock: Clock,
            /// The digest of its live versions, big-endian; zero without any.
            digest: Sum,
        },
        /// Sent by a replica that is being rebuilt: requests all records other than the listed ones, including tombstones.
        5 = Records {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// As in a range.
            scope: u64,
            /// Only keys after this one, in the order of the index; from the first if there is none.
            after: Option<(BucketName, Key)>,
            /// And up to this one; to the last if there is none.
            through: Option<(BucketName, Key)>,
            /// The initiator's records between them: hash (16 bytes) and the first 8 bytes of the record's digest, ascending.
            held: Bytes,
            /// Sync all applied writes before the page is read. A release that does not know this does not sync.
            sync_first: bool = false,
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
            /// Live keys here that were not listed.
            extra: Vec<(BucketName, Key)>,
            /// The hash up to which this answer is complete.
            through: KeyHash,
        },
        /// The answer to an offer.
        5 = Offered {
            /// The record here, if the initiator lacks something of it.
            set: Option<EncodedSet>,
            /// Whether this owner lacks something.
            wants: bool,
        },
        /// No answer.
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
            /// Set while the sender is being rebuilt, so that the page may lack records. Each rebuild has its own number. A release that
            /// does not know this never sets it.
            rebuild: Option<u64> = None,
        },
    }
}

wire_enum! {
    /// Why a question was not answered. The initiator continues with other work.
    #[derive(Copy)]
    pub enum Refusal {
        /// The owners use different keys for their trees, or another assignment of partitions.
        1 = OtherScope,
        /// The trees are being computed.
        2 = Unknown,
        /// The partition is being compared with another owner, so differences may already be under repair.
        3 = Busy,
        /// By its layout the node does not own the partition.
        4 = NotShared,
        /// It is overloaded.
        5 = Overloaded,
        /// It is stopping.
        6 = Stopping,
        /// It cannot read its index or its record.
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

/// The keys in a list; `None` when it is cut short, too long or not ascending.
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

/// The leaves that [`pack_leaves`] packed; `None` when they are not sixteen.
pub fn unpack_leaves(packed: &[u8]) -> Option<[Sum; LEAVES]> {
    let (leaves, rest) = packed.as_chunks::<16>();
    let leaves: [[u8; 16]; LEAVES] = leaves.try_into().ok()?;
    rest.is_empty().then(|| leaves.map(|bytes| Sum(u128::from_be_bytes(bytes))))
}
