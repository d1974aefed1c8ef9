//! A shard's settings. The caller parses and validates them; this module does not read the environment.

use kvorum_antientropy::LeafKey;

use crate::limits;
use crate::planted::Planted;

/// A shard's settings. The defaults are for production; [`ShardOptions::small`] is for tests and simulations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardOptions {
    /// This shard's number, below `shards`.
    pub shard: u16,
    /// The number of shards that the node's keys are spread over. It is fixed when the shard is created.
    pub shards: u16,
    /// Whether this shard is known to have held data. If none is found, it opens empty and *refilling*: absent keys do not count towards a
    /// quorum until it is rebuilt from the other replicas.
    pub expects_existing: bool,
    /// Bytes of a segment file, from [`limits::SEGMENT_BYTES_MIN`] to [`limits::SEGMENT_BYTES_MAX`].
    pub segment_bytes: u32,
    /// Maximum segment files, spares included; `None` for as many as the disk holds. Client writes stop before it is reached.
    pub max_segments: Option<usize>,
    /// Spare segments that client writes may not use.
    pub reserve_segments: usize,
    /// The number of obsolete vector clock entries at which a record is listed for GC, with the tombstones.
    pub spent_entries: usize,
    /// Bytes of records that the table tries to keep below.
    pub table_bytes: usize,
    /// Bytes of memory that the index may take before clients are refused new keys.
    pub index_limit_bytes: u64,
    /// The largest log for which a lost index is rebuilt before the shard opens. With a larger log, the shard opens immediately and refuses
    /// requests during the rebuild.
    pub rebuilt_first_bytes: u64,
    /// Maximum unsynced bytes before requests are refused.
    pub pending_bytes: usize,
    /// A batch with at least this many writes is followed by a commit delay.
    pub paced_entries: usize,
    /// The commit delay: minimum nanoseconds between the starts of two such batches; 0 disables it.
    pub pace_ns: u64,
    /// Records that the backlog may hold before requests are refused.
    pub unindexed_records: usize,
    /// Maximum records that one job digests for a Merkle tree request.
    pub digests_at_once: usize,
    /// Maximum records digested for one multi-partition Merkle tree request under write load.
    pub digests_for_an_answer: usize,
    /// The secret of the Merkle trees, the same on all owners.
    pub leaf_key: LeafKey,
    /// Operations that may wait for a read before requests are refused.
    pub queued_operations: usize,
    /// The memory for recently changed keys.
    pub recent_bytes: usize,
    /// Maximum keys that one page of a scan examines.
    pub scan_examined_keys: usize,
    /// Entries of one index job.
    pub index_batch: usize,
    /// The number of one-off keys (written once) at which they are indexed without waiting for a sweep.
    pub fed_early: usize,
    /// Log bytes after which a checkpoint is due.
    pub checkpoint_bytes: u64,
    /// Longest time between checkpoints while anything is written, in milliseconds.
    pub checkpoint_ms: u64,
    /// The time over which a sweep spreads its index updates, in milliseconds; 0 disables throttling.
    pub spread_ms: u64,
    /// Minimum sealed segments before compaction starts, unless the disk is full.
    pub compact_segments: usize,
    /// Bytes of a segment that one compaction step reads.
    pub compact_step_bytes: usize,
    /// Shifts the thresholds of checkpoints and compaction, from 0 to 99. Replicas get the same writes, so with equal thresholds they
    /// would all be slow at the same moment, and no quorum could hide it.
    pub stagger_percent: u8,
    /// Bytes of quorum hints. Beyond it they are refused.
    pub bearing_bytes: usize,
    /// Bytes of best-effort hints. Beyond it they are refused.
    pub spare_bytes: usize,
    /// How long a best-effort hint is kept, in milliseconds.
    pub spare_ms: u64,
    /// Bytes that a scrub reads in a second; 0 for no scrubs.
    pub scrub_bytes_per_s: u64,
    /// The time between two passes of the scrub, in milliseconds; 0 for passes on request only.
    pub scrub_every_ms: u64,
    /// A planted bug. Ignored without the `planted` feature.
    pub planted: Option<Planted>,
}

impl Default for ShardOptions {
    fn default() -> ShardOptions {
        ShardOptions {
            shard: 0,
            shards: 1,
            expects_existing: false,
            segment_bytes: limits::SEGMENT_BYTES,
            max_segments: None,
            reserve_segments: limits::RESERVE_SEGMENTS,
            spent_entries: limits::SPENT_ENTRIES,
            table_bytes: limits::TABLE_BYTES,
            index_limit_bytes: u64::MAX,
            rebuilt_first_bytes: limits::REBUILT_FIRST_BYTES,
            pending_bytes: limits::PENDING_BYTES,
            paced_entries: limits::PACED_ENTRIES,
            pace_ns: limits::PACE_NS,
            unindexed_records: limits::UNINDEXED_RECORDS,
            digests_at_once: limits::DIGESTS_AT_ONCE,
            digests_for_an_answer: limits::DIGESTS_FOR_AN_ANSWER,
            leaf_key: LeafKey::new([0; 32]),
            queued_operations: limits::QUEUED_OPERATIONS,
            recent_bytes: limits::RECENT_BYTES,
            scan_examined_keys: limits::SCAN_EXAMINED_KEYS,
            index_batch: limits::INDEX_BATCH,
            fed_early: limits::FED_EARLY,
            checkpoint_bytes: limits::CHECKPOINT_BYTES,
            checkpoint_ms: limits::CHECKPOINT_MS,
            spread_ms: limits::SPREAD_MS,
            compact_segments: limits::COMPACT_SEGMENTS,
            compact_step_bytes: limits::COMPACT_STEP_BYTES,
            stagger_percent: 0,
            bearing_bytes: limits::BEARING_BYTES,
            spare_bytes: limits::SPARE_BYTES,
            spare_ms: limits::SPARE_MS,
            scrub_bytes_per_s: limits::SCRUB_BYTES_PER_S,
            scrub_every_ms: limits::SCRUB_EVERY_MS,
            planted: None,
        }
    }
}

/// A setting out of its range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OptionsError {
    /// The shard's number is not below the number of shards.
    #[error("shard {shard} of {shards} does not exist")]
    Shard {
        /// The number given.
        shard: u16,
        /// The number of shards.
        shards: u16,
    },
    /// The segment size is out of range.
    #[error("segments of {0} bytes: must be from {min} to {max}", min = limits::SEGMENT_BYTES_MIN, max = limits::SEGMENT_BYTES_MAX)]
    SegmentBytes(u32),
    /// A queue or batch size is zero.
    #[error("{0} must be at least 1")]
    Zero(&'static str),
    /// Too few segments for compaction to move anything.
    #[error("a limit of {0} segments is too low: allow two active ones, the reserve and one more")]
    MaxSegments(usize),
}

impl ShardOptions {
    /// Lowers a threshold by up to an eighth.
    pub(crate) fn staggered(&self, threshold: u64) -> u64 {
        threshold - threshold / 800 * u64::from(self.stagger_percent)
    }

    /// Small segments and queues, so that a short run reaches every limit. There is no commit delay, so tests need not advance time.
    pub fn small() -> ShardOptions {
        ShardOptions {
            segment_bytes: 8 * 1024,
            table_bytes: 8 * 1024,
            pending_bytes: 16 * 1024,
            pace_ns: 0,
            unindexed_records: 64,
            digests_at_once: 4,
            digests_for_an_answer: 24,
            queued_operations: 256,
            recent_bytes: 4_096,
            index_batch: 16,
            checkpoint_bytes: 4 * 1024,
            checkpoint_ms: 500,
            spread_ms: 20,
            compact_segments: 1,
            compact_step_bytes: 4 * 1024,
            bearing_bytes: 16 * 1024,
            spare_bytes: 8 * 1024,
            spare_ms: 5_000,
            spent_entries: 1,
            scrub_bytes_per_s: 1 << 20,
            scrub_every_ms: 0,
            ..ShardOptions::default()
        }
    }

    /// Shrinks new segments if too few would fit on a disk of this size. Segments of any size are readable, so the disk may grow later.
    pub fn fit_to_disk(&mut self, disk_bytes: u64) {
        let share = disk_bytes / limits::SEGMENTS_OF_DISK;
        let largest = 1 << share.max(1).ilog2().min(30);
        self.segment_bytes = self.segment_bytes.min(largest.max(limits::SEGMENT_BYTES_SMALL));
    }

    /// Checks the ranges.
    ///
    /// # Errors
    /// The first setting that is out of its range.
    pub fn check(&self) -> Result<(), OptionsError> {
        if self.shard >= self.shards {
            return Err(OptionsError::Shard { shard: self.shard, shards: self.shards });
        }
        if !(limits::SEGMENT_BYTES_MIN..=limits::SEGMENT_BYTES_MAX).contains(&self.segment_bytes) {
            return Err(OptionsError::SegmentBytes(self.segment_bytes));
        }
        if let Some(max) = self.max_segments.filter(|max| *max < self.reserve_segments + 3) {
            return Err(OptionsError::MaxSegments(max));
        }
        let bounds = [
            ("pending_bytes", self.pending_bytes),
            ("unindexed_records", self.unindexed_records),
            ("queued_operations", self.queued_operations),
            ("scan_examined_keys", self.scan_examined_keys),
            ("index_batch", self.index_batch),
            ("compact_step_bytes", self.compact_step_bytes),
        ];
        match bounds.iter().find(|(_, value)| *value == 0) {
            Some((name, _)) => Err(OptionsError::Zero(name)),
            None => Ok(()),
        }
    }

    /// Maximum bytes of one batch.
    pub(crate) fn batch_bytes(&self) -> usize {
        limits::BATCH_BYTES.min((self.segment_bytes / limits::BATCH_SEGMENT_SHARE) as usize)
    }
}
