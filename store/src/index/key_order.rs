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
    /// Whether the keys that [hold nothing](IndexEntry::holds_nothing) are included.
    pub tombstones: bool,
}

/// What the second order knows about a record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Listed {
    pub(crate) partition: PartitionId,
    pub(crate) is_tombstone: bool,
}

impl Listed {
    /// `None` for a removal marker.
    pub(crate) fn of(index_key: &[u8], entry: &IndexEntry) -> Option<Listed> {
        let partition = partition_in(index_key).filter(|_| !entry.is_removed())?;
        Some(Listed { partition, is_tombstone: entry.holds_nothing() })
    }
}

/// `None` if the key is too short to have one.
pub(crate) fn partition_in(index_key: &[u8]) -> Option<PartitionId> {
    let bytes = index_key.get(PARTITION)?.try_into().ok()?;
    Some(PartitionId(u32::from_be_bytes(bytes)))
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
