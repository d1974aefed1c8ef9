//! Bounds on everything in this crate that could grow, each with its reason, and the defaults of [`crate::ShardOptions`].

/// Encoded size above which a record goes to a bulk segment. Moving it costs more than it frees, so it does not share segments with
/// records that are overwritten often.
pub const BULK_RECORD_BYTES: usize = 64 * 1024;

/// Bytes of a segment. Large enough that a new one is rare (every second or two at full write load), small enough that compaction
/// frees space soon.
pub const SEGMENT_BYTES: u32 = 64 * 1024 * 1024;

/// The minimum number of segments that should fit on a disk. Small disks get smaller segments, because several are reserved.
pub const SEGMENTS_OF_DISK: u64 = 64;

/// The smallest segment that is made for a small disk. Three of the largest values fit into it.
pub const SEGMENT_BYTES_SMALL: u32 = 4 * 1024 * 1024;

/// The smallest useful disk. At half this size the reserve takes all the space, and deletes cannot free any.
pub const DISK_BYTES_USEFUL: u64 = 32 * 1024 * 1024;

/// Maximum open segment files. Most reads hit a few segments, and the others are reopened on demand.
pub const OPEN_SEGMENTS: usize = 512;

/// Smallest segment: a header and a few records.
pub const SEGMENT_BYTES_MIN: u32 = 4 * 1024;

/// Largest segment: offsets are 32 bit.
pub const SEGMENT_BYTES_MAX: u32 = 1 << 30;

/// A batch is limited to the segment size divided by this. A batch that does not fit wastes the rest of the segment, so this bounds
/// the waste to an eighth.
pub const BATCH_SEGMENT_SHARE: u32 = 8;

/// Maximum bytes of one batch. A larger write is no more efficient, and all writes of the batch wait for it.
pub const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Maximum entries of one batch. It bounds the work between two acknowledgements when records are tiny.
pub const BATCH_ENTRIES: usize = 8_192;

/// Maximum keys whose entries are prefetched together. They take about 64 KiB of the processor's cache.
pub const PREFETCHED_KEYS: usize = 64;

/// Maximum bytes prefetched of a record's encoding. The processor prefetches the rest by itself, because it is read in order.
pub const PREFETCHED_BYTES: usize = 512;

/// A batch with at least this many writes is followed by a commit delay. With fewer, the delay only adds latency.
pub const PACED_ENTRIES: usize = 12;

/// The commit delay: minimum nanoseconds between the starts of two such batches. A fast disk syncs in a tenth of it, and a slow one takes
/// longer anyway.
pub const PACE_NS: u64 = 1_200_000;

/// Waiting entries that end the commit delay early. Twice as many would barely lower the cost per entry.
pub const PACED_COMPANY: usize = 128;

/// Maximum unsynced bytes before requests are refused: a sixth of a second at 100 MB/s.
pub const PENDING_BYTES: usize = 16 * 1024 * 1024;

/// Maximum records in the backlog (logged but not yet indexed). They are pinned in memory, and recovery replays them.
pub const UNINDEXED_RECORDS: usize = 256 * 1024;

/// Bytes of records that the table may keep in memory.
pub const TABLE_BYTES: usize = 128 * 1024 * 1024;

/// Pinned entries may grow the table to this multiple of its budget. Beyond it writes are refused, because large values
/// would fill the memory long before the backlog is full.
pub const TABLE_PINNED_MULTIPLE: usize = 2;

/// A full table admits one in this many records that were used only once. Making room for a record costs as much as loading it.
pub const NEWCOMERS_FOR_A_KEPT_ONE: usize = 8;

/// Maximum operations that wait for a record to be read from disk.
pub const QUEUED_OPERATIONS: usize = 16 * 1024;

/// Maximum outstanding read jobs: one running and one queued for each of two threads.
pub const READ_JOBS: usize = 4;

/// Maximum read jobs that list keys. A listing takes milliseconds and should not delay cache misses.
pub const LIST_JOBS: usize = 2;

/// Maximum keys per read job: enough to amortise the hand-off between threads, few enough that a slow read delays few others.
pub const LOADS_PER_JOB: usize = 64;

/// Maximum entries of one index job. A checkpoint or a close waits for at most one job.
pub const INDEX_BATCH: usize = 4_096;

/// One-off keys (written once) that are indexed together: few enough that their records are still in the CPU cache.
pub const FED_EARLY: usize = 2_048;

/// How many such groups of copied records may wait for the indexer. They keep it busy while the copy pauses.
pub const COPIED_AHEAD: usize = 4;

/// An index job is applied in this many portions. Lookups block while a portion is applied.
pub const INDEX_PORTIONS: usize = 8;

/// A throttled sweep uses index jobs that are this many times smaller.
pub const SPREAD_SHARE: usize = 4;

/// Log bytes after which a checkpoint is due. It bounds the replay after a crash.
pub const CHECKPOINT_BYTES: u64 = 64 * 1024 * 1024;

/// Recovery reads two listed frames together if they are at most this far apart. Reading the gap costs about as much as a second read.
pub const LISTED_NEAR_BYTES: u32 = 64 * 1024;

/// A busy shard defers indexing a record for a number of writes equal to this multiple of the backlog's capacity. Hot keys are overwritten
/// much sooner.
pub const KEPT_FROM_INDEX: u64 = 4;

/// The time over which a sweep is spread, in milliseconds.
pub const SPREAD_MS: u64 = 20_000;

/// Longest time between checkpoints while anything is written, in milliseconds.
pub const CHECKPOINT_MS: u64 = 30_000;

/// How long to wait for space before trying again, in milliseconds.
pub const SPACE_RETRY_MS: u64 = 1_000;

/// Spare segments reserved for a full disk: one for compaction to move records into, and one for peer writes and deletes until compaction
/// has freed space.
pub const RESERVE_SEGMENTS: usize = 2;

/// Segment files that are kept beyond the reserve: about as many as one checkpoint frees.
pub const KEPT_SEGMENTS: usize = 4;

/// A full disk reserves 1/N of its last segment for deletes. That is room for a few thousand deletes, or for
/// hundreds in the smallest segment.
pub const DELETES_SHARE: u32 = 8;

/// Allowance for a write's overhead in the log: key, clock, operation ids and frame. It is charged when the remaining space of a
/// full disk is rationed.
pub const ROOM_SLACK_BYTES: usize = 1024;

/// Bytes of a segment that one compaction step reads.
pub const COMPACT_STEP_BYTES: usize = 1024 * 1024;

/// Compaction begins when 1/N of the sealed log is dead. So the log takes about twice the live bytes at most, and
/// each freed byte costs one moved byte at most.
pub const COMPACT_DEAD_SHARE: u64 = 2;

/// Minimum sealed segments before compaction starts, unless the disk is full. By then, the old versions of hot keys are dead.
pub const COMPACT_SEGMENTS: usize = 4;

/// Replaces [`COMPACT_DEAD_SHARE`] when the disk is full. A lower threshold would move much data to free very little.
pub const COMPACT_DEAD_SHARE_FULL: u64 = 5;

/// A purge compacts the whole log to free index memory. It requires that at most 1/N of the index's memory limit is free.
pub const PURGE_HEADROOM_SHARE: u64 = 8;

/// A purge also requires more than one removal marker in this many entries. Fewer do not justify rewriting all records.
pub const PURGE_MARKER_SHARE: u64 = 16;

/// Tolerated segments that are less than a quarter full. Each restart leaves one, and compaction merges any excess.
pub const SHORT_SEGMENTS: usize = 8;

/// Maximum bytes of quorum hints: a few minutes of a node's writes. They must not be dropped, so further ones are refused.
pub const BEARING_BYTES: usize = 256 * 1024 * 1024;

/// Maximum bytes of best-effort hints. Anti-entropy makes up for the refused ones.
pub const SPARE_BYTES: usize = 256 * 1024 * 1024;

/// Lifetime of a best-effort hint, in milliseconds. After a longer outage, anti-entropy is cheaper.
pub const SPARE_MS: u64 = 3 * 60 * 60 * 1_000;

/// Estimated memory for tracking one hint: up to three copies of its key, in ordered maps. It counts towards the hint limits
/// above, so that small records cannot fill the memory.
pub const HINT_LISTING_BYTES: usize = 512;

/// Hints that are read or dropped at once in the background.
pub const HINTS_READING: usize = 64;

/// Records with I/O errors that are tracked and read again. Further ones are noticed by their next read, or by a scrub.
pub const UNREADABLE_RECORDS: usize = 128;

/// Initial backoff for an unreadable hint or record, in milliseconds: enough to outlast a shortage of file descriptors. It doubles with each retry.
pub const UNREADABLE_REST_MS: u64 = 1_000;

/// Maximum backoff for an unreadable hint or record, in milliseconds.
pub const UNREADABLE_REST_LONGEST_MS: u64 = 60_000;

/// Records digested in one job for a Merkle tree. Small records take a quarter of a millisecond in total.
pub const DIGESTS_AT_ONCE: usize = 256;

/// Maximum record bytes in one digest job: about a millisecond on a reader thread.
pub const DIGESTED_BYTES_AT_ONCE: usize = 1024 * 1024;

/// How long each digested record delays the next job while there are writes, in nanoseconds. A digest costs about 2 µs, mostly in cache
/// misses, so 4,000 a second take less than a hundredth of a processor.
pub const DIGEST_RECORD_NS: u64 = 250_000;

/// Like [`DIGEST_RECORD_NS`], per digested byte. 64 MB a second take a fiftieth of a processor.
pub const DIGEST_BYTE_NS: u64 = 15;

/// Maximum records digested for one multi-partition request under write load: a quarter of a second at the throttled rate. Beyond it, the
/// trees are reported as unknown, and the initiator can ask for fewer partitions.
pub const DIGESTS_FOR_AN_ANSWER: usize = 1_024;

/// Maximum queued requests for Merkle trees: a few per peer.
pub const TREE_QUESTIONS: usize = 256;

/// Merkle trees computed in one job. With 1,000,000 keys in 4,096 partitions that is 4,000 keys, as in an index update.
pub const COUNTED_AT_ONCE: usize = 16;

/// Maximum keys in one page of a partition listing. Keys may be a kilobyte long, so a page takes a few megabytes at most.
pub const CONTENTS_KEYS: u32 = 4_096;

/// Keys of one page of a scan.
pub const SCAN_KEYS: u32 = 10_000;

/// Maximum keys examined per page of a scan, however few of them match: about 0.1 s on a reader thread.
pub const SCAN_EXAMINED_KEYS: usize = 128 * 1024;

/// Bytes of records that one page of a scan reads to see which siblings have expired.
pub const SCAN_READ_BYTES: usize = 16 * 1024 * 1024;

/// Maximum partitions of one scan: all those of the largest layout.
pub const SCAN_PARTITIONS: usize = kvorum_ring::limits::MAX_PARTITIONS as usize;

/// The scrub rate: a small part of a slow disk's bandwidth, which covers a modest machine's full store in a few days.
pub const SCRUB_BYTES_PER_S: u64 = 4 * 1024 * 1024;

/// The time between two passes of the scrub, in milliseconds: a week, in which a second disk seldom fails.
pub const SCRUB_EVERY_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Maximum bytes that a scrub reads in one step. A cold read may have to wait for it.
pub const SCRUB_STEP_BYTES: usize = 256 * 1024;

/// Maximum records that a scrub reads in one step. Each is a random read.
pub const SCRUB_ENTRIES: usize = 256;

/// Minimum bytes charged to the scrub rate per record read.
pub const SCRUB_BLOCK_BYTES: u64 = 4 * 1024;

/// Index entries that a scrub checksums in one step. This blocks index updates for a millisecond or two.
pub const SCRUB_SUMMED: usize = 2_048;

/// Bytes charged to the scrub rate per checksummed entry. At the default rate, a million take a few seconds.
pub const SCRUB_ENTRY_BYTES: u64 = 16;

/// Maximum records that are corrupt or in doubt before the whole shard is rebuilt from the other replicas.
pub const DOUBTED_RECORDS: usize = 4_096;

/// Maximum records in one page of a rebuild or of streaming.
pub const RECORDS_KEYS: usize = 1_024;

/// The byte limit of a page of records. The page's last record may exceed it.
pub const RECORDS_BYTES: usize = 512 * 1024;

/// Maximum records that are listed for the fingerprints of one page: a few milliseconds on a reader thread.
pub const FINGERPRINTED_KEYS: usize = 32 * 1024;

/// The retry delay suggested for a refused request, in milliseconds: about the time in which a full queue drains.
pub const RETRY_AFTER_MS: u32 = 20;

/// Sequence numbers skip this far at each startup. If a record was unreadable then and reappears, it is still older than all later writes.
pub const SEQUENCE_JUMP: u64 = 1 << 20;

/// The size at which an index page is split: about 70 keys. A lookup scans half a page on average, and sled stores whole pages.
pub const PAGE_BYTES: usize = 4 * 1024;

/// The size at which a page of the index's second order is split. Smaller pages are quicker to change, but each has a fixed overhead.
pub const ORDERED_PAGE_BYTES: usize = 1024;

/// Estimated index memory of a typical key. A longer key is estimated at its length.
pub const KEY_BYTES: u64 = 64;

/// The increment by which a page's allocation grows. On average half of it is unused.
pub const PAGE_GROWTH_BYTES: usize = 128;

/// Page bytes saved per byte of the index journal. The journal, which startup replays, is smaller than the pages by this factor.
pub const SAVED_FOR_A_BYTE: usize = 2;

/// The minimum size charged for a journal entry, so that entries never outnumber pages.
pub const JOURNAL_ENTRY_BYTES_LEAST: usize = PAGE_BYTES / SAVED_FOR_A_BYTE;

/// The largest record that the shard's thread reads inline from the page cache. That takes a few microseconds, like a hand-off to a reader.
pub const READ_AT_ONCE_BYTES: u32 = 8 * 1024;

/// The largest log for which a lost index is rebuilt before the shard opens. That takes a fraction of a second.
pub const REBUILT_FIRST_BYTES: u64 = 32 * 1024 * 1024;

/// Obsolete vector clock entries (a few hundred bytes) at which a GC round for the record is worthwhile.
pub const SPENT_ENTRIES: usize = 8;

/// Maximum tracked records with oversized vector clocks. Others are found at their next write.
pub const OVERGROWN_RECORDS: usize = 4_096;

/// Maximum tracked keys near the limit of their versions. Others are found at their next write.
pub const LONG_HISTORIES: usize = 100;

/// Maximum pieces in one part of a large value: 512 MiB at 4 MiB per piece. Their hashes fit into one block of a fragment's file.
pub const FRAGMENT_PIECES: u32 = 128;

/// Maximum cells in one piece's fragment: 8 MiB at 64 KiB per cell. Their checksums fit into one block.
pub const FRAGMENT_CELLS: usize = 128;

/// Unsealed fragments that one worker keeps open: more than it usually writes at a time, but few compared with [`OPEN_SEGMENTS`].
pub const OPEN_FRAGMENTS: usize = 64;

/// The files of restored listings that one job verifies: a tenth of a second on a warm disk. There is a job about once a minute.
pub const VERIFIED_FILES: usize = 100_000;

/// Maximum unsynced bytes of a fragment. With more, sealing delays the log's syncs. With fewer, the frequent fragment syncs delay them.
pub const UNSYNCED_FRAGMENT_BYTES: u64 = 4 * 1024 * 1024;

/// Free disk space that fragments leave to the log. A large value can go to another node, but this node's small writes cannot wait. The
/// low-disk warning starts at this level, so fragments do not shorten the operator's time to react.
pub const KEPT_FOR_LOG_BYTES: u64 = 10 * 1024 * 1024 * 1024;

/// On a smaller disk, fragments leave 1/N of the space to the log, which is eight segments or more.
pub const KEPT_FOR_LOG_SHARE: u64 = 8;

/// The minimum space left to the log: eight segments of [`SEGMENT_BYTES_SMALL`].
pub const KEPT_FOR_LOG_BYTES_SMALL: u64 = 8 * SEGMENT_BYTES_SMALL as u64;

/// The memory for recently changed keys: about 300,000 short ones.
pub const RECENT_BYTES: usize = 16 * 1024 * 1024;

/// The part of that memory that one poll examines, on the shard's thread.
pub const RECENT_PAGE_BYTES: usize = 512 * 1024;

/// A read of metadata skips a value of more than this many bytes. That takes a second read, and 13 bytes in the index.
pub const LEFT_OUT_VALUE_BYTES: usize = 8 * 1024;
