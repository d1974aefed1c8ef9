//! Bounds on everything in this crate that could grow, each with its reason, and the defaults of [`crate::ShardOptions`].

/// Encoded size above which a record goes to a bulk segment. Moving it costs more than it frees, so it does not share segments with
/// records that are overwritten often.
pub const BULK_RECORD_BYTES: usize = 64 * 1024;

/// Bytes of a segment. Large enough that a new one is rare (every second or two at full write load), small enough that compaction
/// frees space soon.
pub const SEGMENT_BYTES: u32 = 64 * 1024 * 1024;

/// Segments that a disk has room for at least. On smaller disks segments are made smaller, because a handful is reserved.
pub const SEGMENTS_OF_DISK: u64 = 64;

/// The smallest segment that is made for a small disk. Three of the largest values fit into it.
pub const SEGMENT_BYTES_SMALL: u32 = 4 * 1024 * 1024;

/// The smallest useful disk. On half of it deletes cannot make room, because all of it is reserved.
pub const DISK_BYTES_USEFUL: u64 = 32 * 1024 * 1024;

/// Segments whose files are kept open. Most reads are of a few, and others are opened again.
pub const OPEN_SEGMENTS: usize = 512;

/// Smallest segment: a header and a few records.
pub const SEGMENT_BYTES_MIN: u32 = 4 * 1024;

/// Largest segment: offsets are 32 bit.
pub const SEGMENT_BYTES_MAX: u32 = 1 << 30;

/// Bytes of one batch in proportion to a segment: a batch that does not fit wastes the rest of the segment, so this bounds
/// the waste to an eighth.
pub const BATCH_SEGMENT_SHARE: u32 = 8;

/// Most bytes of one batch. A larger write is no more efficient, and all writes of the batch wait for it.
pub const BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Most entries of one batch. It bounds the work between two acknowledgements when records are tiny.
pub const BATCH_ENTRIES: usize = 8_192;

/// Writes of a batch from which on the next batch has a pace. With fewer, a pace only adds latency.
pub const PACED_ENTRIES: usize = 12;

/// The least time between the beginnings of two such batches, in nanoseconds. A quick disk syncs in a tenth of it, a slow one needs
/// longer anyway.
pub const PACE_NS: u64 = 1_200_000;

/// Entries with which a batch goes at once: twice as many would cost hardly less each.
pub const PACED_COMPANY: usize = 128;

/// Bytes that wait for their sync. At 100 MB/s that is a sixth of a second, beyond which requests are refused.
pub const PENDING_BYTES: usize = 16 * 1024 * 1024;

/// Records in the backlog. They are pinned in memory, and a start replays them.
pub const UNINDEXED_RECORDS: usize = 256 * 1024;

/// Bytes of records that the table may keep in memory.
pub const TABLE_BYTES: usize = 128 * 1024 * 1024;

/// How many times its budget the table may take while its entries are pinned. Beyond it writes are refused, because large values
/// would fill the memory long before the backlog is full.
pub const TABLE_PINNED_MULTIPLE: usize = 2;

/// Records that were used once, of which a full table keeps one. Making room for one costs as much as loading it.
pub const NEWCOMERS_FOR_A_KEPT_ONE: usize = 8;

/// Operations that wait for a record to be read from the disk.
pub const QUEUED_OPERATIONS: usize = 16 * 1024;

/// Jobs that may be at the readers at once: one in work and one waiting for each of two threads.
pub const READ_JOBS: usize = 4;

/// Those of them that may list keys. Such a job takes milliseconds, and cold reads should not wait for it.
pub const LIST_JOBS: usize = 2;

/// Keys of one read job. Enough to hide the hop between threads, few enough that a slow read delays few others.
pub const LOADS_PER_JOB: usize = 64;

/// Entries of one index job. A checkpoint or a close waits for one at most.
pub const INDEX_BATCH: usize = 4_096;

/// Keys that were written once and are fed together: so few that their records are still in the processor's cache.
pub const FED_EARLY: usize = 2_048;

/// Portions in which a job's changes are applied. Lookups wait while the index takes one.
pub const INDEX_PORTIONS: usize = 8;

/// The share of an index job that a spread sweep feeds at a time: one in this many.
pub const SPREAD_SHARE: usize = 4;

/// Log bytes after which a checkpoint is due. It bounds the replay after a crash.
pub const CHECKPOINT_BYTES: u64 = 64 * 1024 * 1024;

/// Bytes between two listed frames up to which a start reads both at once. Reading them takes about as long as a second read.
pub const LISTED_NEAR_BYTES: u32 = 64 * 1024;

/// A busy shard keeps a record out of the index for so many times the backlog's capacity of later writes. Keys that are overwritten
/// all the time come back in a fraction of that.
pub const KEPT_FROM_INDEX: u64 = 4;

/// The time over which a sweep is spread, in milliseconds.
pub const SPREAD_MS: u64 = 20_000;

/// Longest time between checkpoints while anything is written, in milliseconds.
pub const CHECKPOINT_MS: u64 = 30_000;

/// How long to wait for space before trying again, in milliseconds.
pub const SPACE_RETRY_MS: u64 = 1_000;

/// Spare segments that are reserved when the disk is full: one for compaction to move records into, and one for peers and deletes
/// until that has freed something.
pub const RESERVE_SEGMENTS: usize = 2;

/// Segment files that are kept beyond the reserve: about as many as one checkpoint frees.
pub const KEPT_SEGMENTS: usize = 4;

/// The part of a full disk's last segment that is left to deletes: one in this many. It has room for some thousand deletes, and for
/// hundreds in the smallest segment.
pub const DELETES_SHARE: u32 = 8;

/// Bytes that a write may take in the log beyond its value: key, clock, operation ids and frame. It counts when the last room of a
/// full disk is rationed.
pub const ROOM_SLACK_BYTES: usize = 1024;

/// Bytes of a segment that one compaction step reads.
pub const COMPACT_STEP_BYTES: usize = 1024 * 1024;

/// Compaction begins when one part in this many of the sealed log is dead. So the log takes about twice the live bytes at most, and
/// each freed byte costs one moved byte at most.
pub const COMPACT_DEAD_SHARE: u64 = 2;

/// Sealed segments from which on compaction begins while there is space. Frequently overwritten keys are dead by the time that so
/// many are full.
pub const COMPACT_SEGMENTS: usize = 4;

/// The same when the disk is full. Less would move much to free next to nothing.
pub const COMPACT_DEAD_SHARE_FULL: u64 = 5;

/// The whole log is compacted for the index's memory when less than one part in this many of its limit is free.
pub const PURGE_HEADROOM_SHARE: u64 = 8;

/// That also takes more than one removal marker in this many entries. Fewer are not worth writing all records again.
pub const PURGE_MARKER_SHARE: u64 = 16;

/// Segments less than a quarter full that are left alone. Each start leaves one; more of them are joined.
pub const SHORT_SEGMENTS: usize = 8;

/// Bytes of bearing hints: some minutes of a node's share of writes. They may not be dropped, so beyond it they are refused.
pub const BEARING_BYTES: usize = 256 * 1024 * 1024;

/// Bytes of spare hints. Comparing the owners finds what is refused.
pub const SPARE_BYTES: usize = 256 * 1024 * 1024;

/// How long a spare hint is kept, in milliseconds. After a longer absence comparing the owners is cheaper.
pub const SPARE_MS: u64 = 3 * 60 * 60 * 1_000;

/// Bytes that listing a hint takes in memory, about: its key up to three times, in ordered maps. They count towards the bounds
/// above, so that small records cannot fill the memory.
pub const HINT_LISTING_BYTES: usize = 512;

/// Hints that are read or dropped at once in the background.
pub const HINTS_READING: usize = 64;

/// How long an unreadable hint rests before it is read again, in milliseconds. Want of file handles is over by then. The rest
/// doubles each time.
pub const UNREADABLE_REST_MS: u64 = 1_000;

/// The longest such rest, in milliseconds.
pub const UNREADABLE_REST_LONGEST_MS: u64 = 60_000;

/// Records that are digested in one job for a hash tree: a quarter of a millisecond of small ones.
pub const DIGESTS_AT_ONCE: usize = 256;

/// Bytes of records in such a job: about a millisecond of a reader.
pub const DIGESTED_BYTES_AT_ONCE: usize = 1024 * 1024;

/// How long each digested record delays the next job while there are writes, in nanoseconds. 8,000 a second take less than a
/// hundredth of a processor.
pub const DIGEST_RECORD_NS: u64 = 125_000;

/// The same for each byte. 64 MB a second take a fiftieth of a processor.
pub const DIGEST_BYTE_NS: u64 = 15;

/// Records that are digested at most for one answer about several partitions while there are writes: a quarter of a second at that
/// pace. Beyond it the trees are reported as unknown, and fewer partitions can be asked for.
pub const DIGESTS_FOR_AN_ANSWER: usize = 2_048;

/// Requests for hash trees that may wait: a few of each peer.
pub const TREE_QUESTIONS: usize = 256;

/// Partitions that are counted in one job. With 1,000,000 keys in 4,096 partitions that is 4,000 keys, as in a job that feeds the
/// index.
pub const COUNTED_AT_ONCE: usize = 16;

/// Keys of one page of what a partition holds. Keys may be a kilobyte long, so a page takes a few megabytes at most.
pub const CONTENTS_KEYS: u32 = 4_096;

/// Keys of one page of a scan.
pub const SCAN_KEYS: u32 = 10_000;

/// Keys that one page of a scan for siblings, uploads or prefixes looks at, over all partitions: a tenth of a second of one reader.
pub const RARE_KEYS_LOOKED_FOR: usize = 128 * 1024;

/// Keys that such a page looks at in each partition at least, so that every page makes progress.
pub const RARE_KEYS_LOOKED_FOR_LEAST: usize = 16;

/// Bytes of records that one page of a scan reads to see which siblings have expired.
pub const SCAN_READ_BYTES: usize = 16 * 1024 * 1024;

/// Partitions of one scan: what a layout can have at most.
pub const SCAN_PARTITIONS: usize = kvorum_ring::limits::MAX_PARTITIONS as usize;

/// Bytes that a scrub reads in a second: a small part of a slow disk's rate, and a full store of a modest machine in some days.
pub const SCRUB_BYTES_PER_S: u64 = 4 * 1024 * 1024;

/// The time between two passes of the scrub, in milliseconds: a week, in which a second disk seldom fails.
pub const SCRUB_EVERY_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Most bytes that a scrub reads in one step. A cold read may have to wait for it.
pub const SCRUB_STEP_BYTES: usize = 256 * 1024;

/// Most records that a scrub reads in one step, each from another place.
pub const SCRUB_ENTRIES: usize = 256;

/// The least cost of reading one of them, in bytes.
pub const SCRUB_BLOCK_BYTES: u64 = 4 * 1024;

/// Index entries that a scrub adds up in one step: a millisecond or two, in which the index is not fed.
pub const SCRUB_SUMMED: usize = 2_048;

/// The cost of adding one up, in bytes. At the usual rate a million take some seconds.
pub const SCRUB_ENTRY_BYTES: u64 = 16;

/// Records that may be damaged or in doubt before the whole shard counts as refilling.
pub const DOUBTED_RECORDS: usize = 4_096;

/// Records of one page for an owner that lost its log.
pub const RECORDS_KEYS: usize = 1_024;

/// Bytes of such a page, which may hold one record more.
pub const RECORDS_BYTES: usize = 512 * 1024;

/// When a refused request is worth another try, in milliseconds: about the time in which a full queue drains.
pub const RETRY_AFTER_MS: u32 = 20;

/// How far sequences jump at each start. So records of an earlier life that could not be read at a start are older than all later
/// writes, if the disk shows them again.
pub const SEQUENCE_JUMP: u64 = 1 << 20;

/// Bytes beyond which a page of the index is split: some 70 keys. A lookup goes through half a page, and sled is told of whole ones.
pub const PAGE_BYTES: usize = 4 * 1024;

/// Memory that a usual key will take in the index. A longer one is expected to take its length.
pub const KEY_BYTES: u64 = 64;

/// The steps in which the memory of a page grows. Half a step lies idle.
pub const PAGE_GROWTH_BYTES: usize = 128;

/// Bytes of pages that are saved for each byte of the index's journal. A start plays the journal, which is so many times smaller than they.
pub const SAVED_FOR_A_BYTE: usize = 2;

/// What an entry of that journal counts for at least, so that there are no more entries than pages.
pub const JOURNAL_ENTRY_BYTES_LEAST: usize = PAGE_BYTES / SAVED_FOR_A_BYTE;

/// Bytes of a record up to which whoever drives the shard reads it, if it is in the system's cache: some microseconds, as a hop to a
/// reader.
pub const READ_AT_ONCE_BYTES: u32 = 8 * 1024;

/// Bytes of a log up to which a start rebuilds a lost index before the shard opens: a fraction of a second.
pub const REBUILT_FIRST_BYTES: u64 = 32 * 1024 * 1024;

/// Spent entries of a record's clock from which on a round to drop them pays: some hundred bytes.
pub const SPENT_ENTRIES: usize = 8;

/// Records with too many spent entries that are remembered. Others are found when they are written again.
pub const OVERGROWN_RECORDS: usize = 4_096;

/// Pieces of one part of a large value. Their hashes fit into one block of a fragment's file, and 4 MiB each make half a gigabyte.
pub const FRAGMENT_PIECES: u32 = 128;

/// Cells of the fragment of one piece. Their checksums fit into one block, too, and 64 KiB each make 8 MiB.
pub const FRAGMENT_CELLS: usize = 128;

/// Unsealed fragments that one worker keeps open: more than it usually writes at a time, few beside [`OPEN_SEGMENTS`].
pub const OPEN_FRAGMENTS: usize = 64;

/// Bytes of a fragment that may wait for their sync. With more, the log's syncs wait behind a fragment that is sealed; with less, they wait
/// for the many syncs of fragments.
pub const UNSYNCED_FRAGMENT_BYTES: u64 = 4 * 1024 * 1024;

/// Free bytes of a disk that fragments leave to the log, which could not go on otherwise: a large value can go to another node, the small
/// writes of this one cannot wait. From here on the operator is told that the disk is low, and has as much time as without fragments.
pub const KEPT_FOR_LOG_BYTES: u64 = 10 * 1024 * 1024 * 1024;

/// The share of a smaller disk that is left to the log: one part in this many, which is eight segments or more.
pub const KEPT_FOR_LOG_SHARE: u64 = 8;

/// The least that is left to the log: eight of the smallest segments.
pub const KEPT_FOR_LOG_BYTES_SMALL: u64 = 8 * SEGMENT_BYTES_SMALL as u64;
