//! The index's second order, by bucket and key. A listing follows it, and so need not seek in every partition.
//!
//! ```text
//!   index key   = space │ class │ partition │ length of the bucket │ bucket │ key
//!   ordered key = space │ class │             length of the bucket │ bucket │ key
//! ```
//!
//! It has the keys of all records, and none of removal markers. It is derived from the entries, and is never saved.

use std::ops::Range;

use kvorum_ring::PartitionId;

use super::IndexEntry;

/// Where an index key has its partition.
const PARTITION: Range<usize> = 2..6;

/// A part of the second order.
#[derive(Clone, Copy, Debug)]
pub struct OrderedRange<'a> {
    /// Only ordered keys that begin with this.
    pub prefix: &'a [u8],
    /// The lowest ordered key. It begins with `prefix`, or is above all keys that do.
    pub start: &'a [u8],
    /// Only the records that pass this.
    pub filter: KeyFilter,
}

/// A selection of records. The second order skips the others without reading their entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyFilter {
    /// Every record.
    All,
    /// The records with a live value: no tombstones, and none that have only open uploads.
    Live,
    /// The live records whose newest version is no delete marker.
    Current,
    /// The records with several live values.
    Siblings,
    /// The records with an open upload.
    Uploads,
}

impl KeyFilter {
    /// In the order of their discriminants.
    pub(crate) const EACH: [KeyFilter; 5] = [
        KeyFilter::All,
        KeyFilter::Live,
        KeyFilter::Current,
        KeyFilter::Siblings,
        KeyFilter::Uploads,
    ];

    pub(crate) fn passes(self, Listed { flags, .. }: Listed) -> bool {
        match self {
            KeyFilter::All => true,
            KeyFilter::Live => flags & NO_VALUE == 0,
            KeyFilter::Current => flags & (NO_VALUE | MARKED_DELETED) == 0,
            KeyFilter::Siblings => flags & SIBLINGS != 0,
            KeyFilter::Uploads => flags & UPLOADS != 0,
        }
    }
}

/// The flags of a [`Listed`]. A record with one value has none.
const NO_VALUE: u8 = 1;
const MARKED_DELETED: u8 = 2;
const SIBLINGS: u8 = 4;
const UPLOADS: u8 = 8;

/// What the second order knows about a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Listed {
    pub(crate) partition: PartitionId,
    flags: u8,
}

impl Listed {
    /// `None` for a removal marker.
    pub(crate) fn of(index_key: &[u8], entry: &IndexEntry) -> Option<Listed> {
        let partition = partition_in(index_key).filter(|_| !entry.is_removed())?;
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(entry.values == 0, NO_VALUE)
            | flag(entry.is_marked_deleted, MARKED_DELETED)
            | flag(entry.values > 1, SIBLINGS)
            | flag(entry.has_uploads, UPLOADS);
        Some(Listed { partition, flags })
    }

    /// The flags come above the low half of the partition, so that most numbers are short varints.
    pub(crate) fn to_number(self) -> u64 {
        let partition = u64::from(self.partition.0);
        (partition >> 16) << 24 | u64::from(self.flags) << 16 | partition & 0xffff
    }

    pub(crate) fn from_number(number: u64) -> Listed {
        let partition = (number >> 24) << 16 | number & 0xffff;
        Listed { partition: PartitionId(partition as u32), flags: (number >> 16) as u8 }
    }
}

/// `None` if the key is too short to have one.
pub(crate) fn partition_in(index_key: &[u8]) -> Option<PartitionId> {
    let bytes = index_key.get(PARTITION)?.try_into().ok()?;
    Some(PartitionId(u32::from_be_bytes(bytes)))
}

/// The beginning of an index key that all keys of its partition share. `None` if the key is too short.
pub(crate) fn partition_prefix(index_key: &[u8]) -> Option<&[u8]> {
    index_key.get(..PARTITION.end)
}

/// Replaces the contents of `out` with the ordered key of an index key that has a partition.
pub(crate) fn write_ordered_key(index_key: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&index_key[..PARTITION.start]);
    out.extend_from_slice(&index_key[PARTITION.end..]);
}

/// The inverse of [`write_ordered_key`].
pub(crate) fn write_index_key(ordered_key: &[u8], partition: PartitionId, out: &mut Vec<u8>) {
    let (head, rest) = ordered_key.split_at(PARTITION.start);
    out.clear();
    out.extend_from_slice(head);
    out.extend_from_slice(&partition.0.to_be_bytes());
    out.extend_from_slice(rest);
}
