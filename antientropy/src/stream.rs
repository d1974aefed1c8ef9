//! Describes a part of a replica's log, for a first copy that is streamed in log order.

use bytes::Bytes;
use kvorum_protocol::wire_struct;
use kvorum_ring::ClassId;

use crate::walk::ClassPartition;

wire_struct! {
    /// The remainder of one of several concurrent reads of a log.
    pub struct LogRange {
        /// The partitions whose records are returned. With none, the read verifies the checksums of all records instead.
        pub partitions: PartitionSet,
        /// This read takes the segments whose id modulo `shares` equals it.
        pub share: u32,
        /// The number of concurrent reads.
        pub shares: u32,
        /// Where the previous page ended; `None` for the first page.
        pub from: Option<LogPosition>,
    }
}

wire_struct! {
    /// A position in a log. Only the store that returned it interprets it.
    #[derive(Copy)]
    pub struct LogPosition {
        /// The id of a segment.
        pub segment: u32,
        /// A byte offset in that segment.
        pub offset: u32,
        /// The first segment that did not exist when the read began. The read ends there, however fast clients write.
        pub end_segment: u32,
    }
}

wire_struct! {
    /// A set of partitions.
    #[derive(Default)]
    pub struct PartitionSet {
        /// One bitmap for each replication class, least significant bit first.
        pub bitmaps: Vec<(ClassId, Bytes)>,
    }
}

impl PartitionSet {
    /// The set of these partitions.
    pub fn new(partitions: &[ClassPartition]) -> PartitionSet {
        let mut bitmaps = std::collections::BTreeMap::<ClassId, Vec<u8>>::new();
        for (class, partition) in partitions {
            let (bitmap, byte) = (bitmaps.entry(*class).or_default(), partition.0 as usize / 8);
            bitmap.resize(bitmap.len().max(byte + 1), 0);
            bitmap[byte] |= 1 << (partition.0 % 8);
        }
        PartitionSet {
            bitmaps: bitmaps.into_iter().map(|(class, it)| (class, it.into())).collect(),
        }
    }

    /// Whether the set has this partition.
    pub fn contains(&self, (class, partition): ClassPartition) -> bool {
        let bitmap = self.bitmaps.iter().find(|(other, _)| *other == class);
        let byte = bitmap.and_then(|(_, bitmap)| bitmap.get(partition.0 as usize / 8));
        byte.is_some_and(|byte| byte >> (partition.0 % 8) & 1 == 1)
    }

    /// Whether the set has no partition.
    pub fn is_empty(&self) -> bool {
        self.bitmaps.is_empty()
    }
}
