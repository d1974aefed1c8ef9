//! Limits and timeouts of the engine and the bulk machine, each with its reason. Limits on a single request, such as value size and
//! deadline, are in [`kvorum_protocol::limits`].

use kvorum_protocol::limits as protocol;

/// Concurrent client requests per engine, including batch items and forwarded requests. Each holds a few hundred bytes and a reference to
/// its value. Admitting more would only add latency.
pub const MAX_REQUESTS: usize = 16_384;

/// Requests of peers (replicate, fetch, scan) that one engine works on at once. Counted apart from [`MAX_REQUESTS`], so that a flood of
/// clients at one node cannot stop it from serving the coordinators of the other nodes.
pub const MAX_REPLICA_TASKS: usize = 65_536;

/// Retry delay after hitting [`MAX_REQUESTS`]: about the time that a loaded node needs to drain its queue.
pub const RETRY_AFTER_MS: u32 = 50;

/// Forwarded requests remembered for deduplication. A duplicate that arrives after this many others is past its deadline.
pub const HEARD_FORWARDS: usize = 4_096;

/// How often a request may be forwarded. The second hop covers the moment in which two nodes have different layouts. More could only loop.
pub const MAX_HOPS: u8 = 2;

/// How often the backoff of a coordinator doubles while higher ballots preempt its own. The unit is the duration of its last round.
/// The backoff must exceed the rounds of all requests that compete for a key, which can be hundreds, or none of them ever wins.
pub const BALLOT_BACKOFF_DOUBLINGS: u32 = 10;

/// How long a get in a `consensus` bucket waits for the digests of a bare majority before it asks all owners, in milliseconds.
pub const DIGEST_PATIENCE_MS: u64 = 20;

/// The same for a record with a long value, which asking all owners sends to each. That would delay the digests of other gets in turn.
pub const LONG_DIGEST_PATIENCE_MS: u64 = 500;

/// How far revisions jump when a majority of some replica set is declared lost: more than a key's writes in years.
pub const REVISIONS_SKIPPED: u64 = 1 << 40;

/// The gets that one listing runs at once to decide its keys.
pub const LIST_GETS: usize = 128;

/// The bytes of the values of those gets. A get sends its record to the other owners if one differs, and a peer's queue takes 32 MiB.
pub const LIST_GET_BYTES: u64 = 8 << 20;

/// The metadata at which a page of a listing ends early. It keeps the reply well below the frame limit.
pub const LIST_DETAIL_BYTES: usize = 4 << 20;

/// Scans per page of a listing: about a second's work. A scan among tombstones, or for siblings or uploads, examines many keys and may find
/// none. At the limit, a short page is returned with a continuation token.
pub const MAX_LIST_SCANS: usize = 64;

/// Deadline of a read repair, which outlives its request and so has no client deadline. The next read or anti-entropy catches a repair that
/// expired.
pub const REPAIR_DEADLINE_MS: u32 = 5_000;

/// A write turns to fallbacks (sloppy quorum) after its deadline divided by this. That is longer than a busy owner takes, because extra
/// copies would add load to an overloaded cluster.
pub const STAND_IN_SHARE: u64 = 4;

/// Minimum time between a write's checks for unresponsive nodes, in milliseconds: enough for a new fallback to reply.
pub const STAND_IN_AGAIN_MS: u64 = 50;

/// Fallbacks per hundred writes for owners that are slow but working. Without this budget, an overloaded cluster would send every write to
/// fallbacks too, and double its load.
pub const SLOW_OWNER_PERCENT: u32 = 5;

/// Burst size of that budget, in hundredths of a fallback: enough for a pause of one owner.
pub const SLOW_OWNERS_SAVED: u32 = 1_000;

/// Concurrent hint deliveries that an idle node accepts from one peer: enough to fill its disk batches at a network latency of a few
/// milliseconds.
pub const DELIVERY_CREDIT: u32 = 64;

/// How long a delivered hint may take to become durable at its owner before it is sent again, in milliseconds.
pub const DELIVERY_DEADLINE_MS: u32 = 5_000;

/// Keys in a page of hints: a few rounds of deliveries.
pub const HINT_PAGE: usize = 256;

/// Initial backoff after a failed hint delivery, in milliseconds. It doubles until a delivery succeeds.
pub const DELIVERY_REST_MS: u64 = 250;

/// Maximum backoff of hint delivery, in milliseconds. A record that its owner always refuses costs one message per interval.
pub const DELIVERY_REST_LONGEST_MS: u64 = 30_000;

/// How long a reply waits for owners that only its session needs, in milliseconds: longer than the third healthy owner lags behind the
/// second.
pub const SESSION_PATIENCE_MS: u64 = 20;

/// How long a read waits for the local record before it fetches the record from other owners: longer than a healthy disk takes, shorter
/// than a person notices.
pub const OWN_READ_PATIENCE_MS: u32 = 10;

/// The same for a get of metadata. A listing queues many of those, and the other owners would have to send whole values.
pub const OWN_HEAD_PATIENCE_MS: u32 = 500;

/// The interval between a coordinator's gets that ask all owners, in milliseconds. A quiet node repairs on every get, and a busy one pays
/// little to keep the latencies of all peers current.
pub const READ_ALL_EVERY_MS: u64 = 10;

/// The least time that a get waits for R owners before it asks the others, in milliseconds: longer than a busy peer waits for a processor.
pub const GET_HEDGE_MS: u64 = 5;

/// How many times its owners' mean latency a get waits before it asks the others. Few healthy replies take longer.
pub const GET_HEDGE_LATENCIES: u64 = 3;

/// How many gets ask all owners after one was delayed by asking only R. More than 100, so that such delays stay beyond the 99th percentile.
pub const READ_ALL_PER_DELAY: u32 = 128;

/// The most gets that ask all owners because of earlier delays: a few seconds on a busy node.
pub const READ_ALL_OWED: u32 = 65_536;

/// How long a peer with an open request may send nothing before it counts as silent, in milliseconds: longer than a live peer pauses, much
/// shorter than failure detection.
pub const SILENCE_MS: u64 = 200;

/// How long after the last request a peer still counts as silent, in milliseconds. It is then tried again.
pub const SILENCE_MEMORY_MS: u64 = 1_000;

/// Latency samples per peer after which older ones are halved in weight: a few seconds on a busy node.
pub const LATENCY_MEMORY: u32 = 2_048;

/// Samples needed to estimate a peer's 95th percentile. Fewer contain too few slow replies.
pub const LATENCY_SAMPLES: u32 = 64;

/// Hedges per hundred forwarded reads. Hedging targets the slowest 5 %. Without this budget, a uniformly slow cluster would get every read
/// twice.
pub const HEDGE_PERCENT: u32 = 5;

/// Burst size of the hedge budget, in hundredths of a hedge: enough for a pause of one node.
pub const HEDGES_SAVED: u32 = 1_000;

/// Consecutive failed forwards that open a peer's circuit breaker. Fewer would occur by chance when all nodes are busy.
pub const BREAKER_FAILURES: u32 = 5;

/// How long a circuit breaker first stays open, in milliseconds: longer than a process pause or a burst.
pub const BREAKER_FIRST_MS: u64 = 500;

/// The longest that a circuit breaker stays open, in milliseconds. It bounds how long others coordinate for a peer that has recovered.
pub const BREAKER_LONGEST_MS: u64 = 30_000;

/// A timeout counts as the peer's failure only if the peer had at least this many milliseconds.
pub const BREAKER_PATIENCE_MS: u64 = 100;

/// Concurrent keys in one step of a manual repair: enough to fill a disk batch on each owner, and few compared with client requests.
pub const REPAIR_KEYS: usize = 16;

/// Concurrent manual repair steps per node. Each holds a page of keys, and an operator repairs one partition at a time.
pub const REPAIR_STEPS: usize = 8;

/// How long a manual repair waits before it retries a busy owner, in milliseconds.
pub const REPAIR_PAUSE_MS: u64 = 250;

/// Key events kept for `kv key why`, at 96 bytes each. They cover minutes on a quiet node and less than a second on a busy one. The reply
/// says how far back they reach.
pub const EVENTS: usize = 4_096;

/// Milliseconds between queries of a peer's clock. A clock jump goes unnoticed for this long, and quartz drifts less than a millisecond.
pub const ASK_CLOCK_EVERY_MS: u64 = 10_000;

/// Up to this many peers, clock queries and anti-entropy run at the full rate. With more, the intervals grow in proportion, so an idle node
/// sends as much in a cluster of hundreds as in one of ten.
pub const PEERS_AT_FULL_RATE: u64 = 9;

/// Milliseconds before an unanswered clock query is repeated.
pub const ASK_CLOCK_AGAIN_MS: u64 = 1_000;

/// Milliseconds between anti-entropy exchanges with a replica that was in sync. Each costs one small round trip. A difference that nothing
/// else repairs lasts about this long.
pub const EXCHANGE_EVERY_MS: u64 = 10_000;

/// Divides that interval after an exchange that found differences or was aborted, and when the peer comes up.
pub const EXCHANGES_SOONER: u64 = 10;

/// The pause after an incomplete exchange, while a node with a new disk waits for it.
pub const REQUIRED_EXCHANGE_RETRY_MS: u64 = 250;

/// How long concurrent writes have to arrive before a difference is examined, in milliseconds: longer than a replica's disk takes, and
/// a small part of the interval between exchanges.
pub const EXCHANGE_SETTLE_MS: u64 = 500;

/// How long an exchange waits for an answer, in milliseconds. A silent peer's claim on a partition ends after the same time.
pub const EXCHANGE_SILENCE_MS: u64 = 5_000;

/// How long an exchange waits for its repairs before it checks again whether any is left, in milliseconds.
pub const EXCHANGE_PATIENCE_MS: u64 = 5_000;

/// Concurrent anti-entropy repairs per node: enough to keep both owners' disks busy with small records, while clients hardly notice.
pub const EXCHANGE_REPAIRS: usize = 32;

/// The memory for keys that other owners have missed: about 150,000 keys, which covers a restart under full load.
pub const MISSED_KEYS_BYTES: usize = 32 << 20;

/// Damaged records queued for corruption repair. At about this many, the store starts a rebuild.
pub const HEALS: usize = 4_096;

/// Concurrent corruption repairs: a damaged disk region is repaired in seconds, and clients hardly notice.
pub const HEALS_AT_ONCE: usize = 8;

/// Timeout for fetching a damaged record from the other replicas, in milliseconds.
pub const HEAL_DEADLINE_MS: u32 = 2_000;

/// Initial backoff of a corruption repair that some replica did not answer, in milliseconds. It doubles each time.
pub const HEAL_REST_MS: u64 = 500;

/// Maximum backoff of a corruption repair, in milliseconds. It ends early when a peer comes up.
pub const HEAL_REST_LONGEST_MS: u64 = 60_000;

/// The default floor of background work, in steps per second. A step is, for example, one hint delivered or one key repaired. This rate is
/// 8 MiB/s: a small part of what a disk or a network carries.
pub const STEPS_LEAST_PER_S: u64 = 1_024;

/// Steps per second at a node's start, before the effect on its clients was measured.
pub const STEPS_FIRST_PER_S: u64 = STEPS_LEAST_PER_S;

/// Maximum steps per second: more than today's hardware manages when otherwise idle.
pub const STEPS_MOST_PER_S: u64 = 50_000;

/// Milliseconds without client work after which background work runs at its maximum rate: longer than a usual stall of the disk.
pub const PACE_IDLE_MS: u64 = 500;

/// The size up to which a record is one step. A larger one counts as several.
pub const STEP_BYTES: u64 = 8 * 1024;

/// How long unused steps accumulate, in nanoseconds. A machine that wakes slightly late loses none, and no burst outlasts a disk sync.
pub const STEPS_SAVED_NS: u64 = 5_000_000;

/// A peer's steps in flight here are limited to the rate per second divided by this: 10 ms' worth, which is time enough to finish one.
pub const CREDIT_SHARE: u64 = 100;

/// Milliseconds between pauses of all background work. The pauses measure baseline request latency, which changes within seconds.
pub const REST_EVERY_MS: u64 = 5_000;

/// Length of such a pause, in milliseconds: enough for a few hundred requests, and 5 % of the time.
pub const REST_MS: u64 = 250;

/// How often the pace of background work is adjusted, in milliseconds. Its effect on requests shows within this time.
pub const LOOK_MS: u64 = 100;

/// Added request latency that background work may always cause, in microseconds: too little to notice, though more than a read from memory
/// takes.
pub const UNFELT_US: u64 = 500;

/// How long background work is reported as yielding after its pace was lowered, in milliseconds.
pub const YIELDING_MS: u64 = 5_000;

/// The scrub rate while background work is yielding, in percent.
pub const YIELDING_SCRUB_PERCENT: u8 = 25;

/// The longest that a kind of background work keeps its share of the pace after it last asked for a step, in milliseconds.
pub const ASKED_LATELY_MS: u64 = 1_000;

/// The longest that a machine waits before it asks again for a step, in milliseconds. Paused work always waits this long.
pub const LONGEST_TURN_MS: u64 = 500;

/// How long a task counts as running after its last step, in milliseconds: longer than any task waits for an answer.
pub const TASK_MEMORY_MS: u64 = 6_000;

/// The time over which the rate of a task is measured, in milliseconds.
pub const RATE_MS: u64 = 2_000;

/// The cost of reading, merging or removing one record of a page, on top of its size. It counts against [`STEP_BYTES`].
pub const LOOKUP_BYTES: usize = 256;

/// The cost of sending a record in a message of its own while many others are in flight, on top of its size.
pub const MESSAGE_COST_BYTES: usize = 1_024;

/// The fixed cost of a page: a round trip, a job for a reader thread, and often a sync.
pub const PAGE_COST_BYTES: usize = 2 * STEP_BYTES as usize;

/// The cost of listing one record from the index: its key hash and its digest.
pub const DIGEST_BYTES: usize = 32;

/// Bytes of a sequential read of the log that cost as much as one byte of a record that is sent.
pub const SCANNED_PER_BYTE: u64 = 8;

/// Missing records after which a copy switches to log order: a large enough sample to tell a first copy from a repair.
pub const STREAM_AFTER_RECORDS: usize = 512;

/// The most bytes of log that a source reads for each record that it streams. A read in key order costs the disk a block of this size.
pub const SCANNED_PER_RECORD: u64 = 4 * 1024;

/// Partitions that a node copies or hands over at a time, so that it does not wait for each round trip and sync. The sources of a copy
/// share them, but each gets at least one.
pub const PARTITIONS_AT_ONCE: usize = 16;

/// Records of one page that a rebuild merges as a batch: enough for group commit.
pub const REBUILD_RECORDS: usize = 128;

/// The same on a node without client requests, which a long batch cannot delay.
pub const IDLE_REBUILD_RECORDS: usize = 512;

/// How long a rebuild waits before it retries a write that the store refused, in milliseconds.
pub const REBUILD_PAUSE_MS: u64 = 20;

/// How long a rebuild waits for a page, in milliseconds. The source serves its own clients first, and gossip reports if it dies.
pub const REBUILD_SILENCE_MS: u64 = 30_000;

/// The pause of a rebuild when either node is overloaded, in milliseconds.
pub const REBUILD_REST_MS: u64 = 500;

/// Milliseconds between tombstone GC sweeps: a small fraction of the grace period.
pub const GC_EVERY_MS: u64 = 15_000;

/// The longest pause between two counts of tombstones that wait for a node that is down. Each count scans their partition's keys.
pub const GC_BLOCKED_MS: u64 = 10 * 60 * 1_000;

/// Grace period of a tombstone after all owners hold it, in milliseconds. A request sent before the delete may use its whole deadline, be
/// retried within the retry window, and be forwarded with a stamp that is still valid.
pub const GC_REST_MS: u64 =
    (protocol::DEADLINE_MAX_MS + protocol::RETRY_WINDOW_MS) as u64 + STAMP_MS;

/// Lifetime of the stamp that a node issues to peers that forward writes, in milliseconds. An expired stamp costs an extra round trip.
pub const STAMP_MS: u64 = 10_000;

/// How long a tombstone GC round waits for a reply before it aborts, in milliseconds.
pub const GC_SILENCE_MS: u64 = 10_000;

/// Steps of one sweep over all partitions. An idle node wakes up four times a second for it.
pub const GC_STEPS: usize = 60;

/// Tombstone GC rounds that a node may coordinate, or have waiting for it to settle. Most are in their grace period.
pub const GC_ROUNDS: usize = 4_096;

/// Tombstones per GC round. With 1,000 partitions, GC keeps up with 10,000 deletes per second.
pub const GC_PAGE: u32 = 1_024;

/// Memory for the tombstones of all rounds during their grace period: about 200,000 with typical keys. Further tombstones wait.
pub const GC_BYTES: usize = 32 * 1024 * 1024;

/// The size of a tombstone without its key, roughly.
pub const TOMBSTONE_BYTES: usize = 128;

/// GC rounds per node that confirm tombstones concurrently. A few are enough to use the whole background work budget.
pub const GC_CONFIRMING: usize = 8;

/// Concurrent tombstone removals per round and owner: one disk batch, and few compared with client requests.
pub const GC_DROPS: usize = 32;

/// Clock entries of removed tombstones that an owner remembers for sessions: two megabytes, for about 10,000 deletes.
pub const COLLECTED_ENTRIES: usize = 32_768;

/// Tombstones of one round that are confirmed at a time. Each takes a few small messages.
pub const GC_CONFIRMS: usize = 4;

/// The most turns that an owner defers to preceding owners. It then coordinates a GC round itself, because they may lack its tombstones.
pub const GC_LEFT: u64 = 4;

/// Runs of one peer for which late messages are fenced off. Messages from older runs can no longer be in flight.
pub const GC_LIVES: usize = 16;

/// Bytes of client pieces and ranges in flight on a node, including their fragments: a few pieces each for a few clients.
pub const BULK_BYTES: usize = 64 * 1024 * 1024;

/// How long a read waits for a holder before it hedges, in milliseconds: longer than a disk sync, much shorter than failure detection.
pub const HOLDER_PATIENCE_MS: u64 = 250;

/// How long a full or unresponsive holder is avoided, in milliseconds.
pub const HOLDER_AVOIDED_MS: u64 = 10_000;

/// Fragment jobs queued for a node's disk. Each holds at most a megabyte.
pub const FRAGMENT_JOBS: usize = 256;

/// No visit begins while this many of them remove files. That leaves the rest of the queue to reads and writes.
pub const QUEUED_REMOVALS: usize = FRAGMENT_JOBS / 8;

/// Uploads in the fragment location cache.
pub const LOCATED_UPLOADS: usize = 64;

/// Lifetime of a cached location, in milliseconds. After that, readers go straight to a migrated fragment's new holder.
pub const LOCATED_MS: u64 = 60_000;

/// Timeout for determining the state of an upload, in milliseconds.
pub const UPLOAD_LOOKUP_MS: u32 = 5_000;

/// Last-resort timeout of a maintenance step, in milliseconds. It is long because the scheduler may delay the step, and the step's requests
/// have their own deadlines.
pub const TEND_DEADLINE_MS: u64 = 60 * 60 * 1_000;

/// Milliseconds between fragment maintenance rounds, and between comparisons of placements.
pub const ROUND_MS: u64 = 60_000;

/// Passes over the changed uploads in the interval of one round. The pause lets a put finish, and merges the notices of a key's owners.
pub const URGENT_PASSES_PER_ROUND: u64 = 30;

/// The pause after an urgent visit to an open upload, for each of its parts. Those visits then read ten parts' headers a second at most.
pub const OPEN_PART_REST_MS: u64 = 100;

/// The duration of the slow pass over all large values, in milliseconds. The next two limits make it shorter for few, and longer for many.
pub const SLOW_PASS_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The slow pass makes at least this many visits in that time: one a minute.
pub const SLOW_PASS_VISITS: u64 = 7 * 24 * 60;

/// The shortest pause between two visits of the slow pass, in milliseconds. It then takes about 2 % of a core.
pub const SLOW_VISIT_MS: u64 = 100;

/// A range with at most this many placements is compared entry by entry, which then takes about as many bytes as splitting it.
pub const LISTED_PLACEMENTS: usize = 64;

/// How often changed placements are saved in the interval of one round.
pub const SAVES_PER_ROUND: u64 = 60;

/// The bytes of placements that are saved at a time. After a crash, the uploads with unsaved placements are visited again.
pub const SAVED_PLACEMENT_BYTES: usize = 1 << 20;

/// A saved slice counts as at least this many bytes, because a small file costs a block and an inode's update.
pub const LEAST_SAVE_BYTES: usize = 4 << 10;

/// The pause before a fragment is read again after an I/O error.
pub const REREAD_MS: u64 = 5_000;

/// The pause after a round is at least this multiple of its duration, so rounds become less frequent with many values.
pub const ROUND_SHARE: u64 = 20;

/// How long a node may be down before its fragments are reconstructed elsewhere, in milliseconds: longer than a restart or an upgrade.
pub const HOLDER_AWAY_MS: u64 = 15 * 60 * 1_000;

/// Delay of the maintenance round after a node returns, in milliseconds. Other nodes may return with it.
pub const HURRY_MS: u64 = 2_000;

/// Records queued for pruning of their spent clock entries. Further ones are handled later.
pub const RECORDS_TO_PRUNE: usize = 1_000;

/// How long an unsealed fragment is kept after its last write, in milliseconds: longer than a slow client takes for a piece.
pub const UNSEALED_MS: u64 = 10 * 60 * 1_000;

/// Replaces [`UNSEALED_MS`] on a leaving node, and after a request for the part has failed. A slower client resends its part.
pub const UNSEALED_SHORT_MS: u64 = 15_000;

/// Abandoned parts whose late pieces are refused. Beyond this many, a late piece creates a file that then expires.
pub const GIVEN_UP_PARTS: usize = 1_024;

/// Initial polling interval of the startup check for missing fragments, in milliseconds. It grows over time.
pub const STARTUP_ASK_MS: u64 = 50;

/// How long the startup check waits for members to connect before it treats them as down, in milliseconds. A new disk waits for ever.
pub const STARTUP_CONNECT_MS: u64 = 5_000;

/// No longer used: a starting node trusts no sample.
#[doc(hidden)]
pub const STARTUP_SAMPLE_MS: u64 = 30_000;

/// Lost values that a node remembers although it holds no fragment of them. Each takes the memory of its key. The same limit applies to
/// values whose local fragments are all unreadable.
pub const LOST_KEYS: u64 = 10_000;

/// Page size when listing values that are lost or below full redundancy. Each value costs a disk read.
pub const AT_RISK_PAGE: usize = 128;

/// Timeout for writing, sealing or verifying a migrated fragment, in milliseconds. The target may be throttled.
pub const HAND_OVER_MS: u64 = 30_000;

/// Initial delay before fragments that have not migrated are retried, in milliseconds.
pub const AGAIN_MS: u64 = 250;

/// Surveys of the holders per visit: before the work, after it to find spares, and to confirm completion.
pub const TEND_LOOKS: u32 = 3;

/// Maintenance visits that a node runs at once. Each mostly waits for other nodes.
pub const CONCURRENT_VISITS: usize = 16;

/// Those of them that may reconstruct or migrate fragments. Each takes 8 MiB of [`BULK_BYTES`] at most, and clients need the rest.
pub const CONCURRENT_REPAIRS: usize = 4;

/// The number of fragments from which a node uses subdirectories. The smallest ext4 directories end at 78,000 such names.
pub const FLAT_FRAGMENTS: usize = 10_000;

/// Queued requests for maintenance visits. Further ones are left to the regular rounds.
pub const ORDERED_UPLOADS: usize = 64;

/// The most uploads that status reports count as undecided while a node is down.
pub const UNDECIDED_UPLOADS: usize = 10_000;

/// How long an upload may stay open, in milliseconds: 30 days. One that was not resumed by then is considered abandoned.
pub const UPLOAD_AGE_MS: u64 = 30 * ABANDONED_EVERY_MS;

/// Milliseconds between searches for abandoned uploads, each of which scans all keys: a day.
pub const ABANDONED_EVERY_MS: u64 = 24 * 60 * 60 * 1_000;

/// Delay of the first such search after a start, in milliseconds. It is shorter because some nodes run for only hours.
pub const ABANDONED_FIRST_MS: u64 = 60 * 60 * 1_000;

/// Minimum milliseconds between epoch messages to a peer in a different epoch. An epoch holds whole layouts, and adopting it takes a sync.
pub const TELL_EPOCH_MS: u64 = 100;

/// Requests from a later epoch that are queued until it is adopted: a few milliseconds' worth. Further ones are dropped.
pub const PARKED_FRAMES: usize = 4_096;

/// Paxos replies queued until the vote is durable. Each proposer has one request in flight, and retries.
pub const OWED_VOTES: usize = 256;

/// How long a proposer or a survey waits before it asks again, in milliseconds.
pub const ASK_AGAIN_MS: u64 = 300;

/// How long a survey waits for members that are silent, in milliseconds.
pub const SURVEY_MS: u64 = 1_000;

/// Timeout of a proposal that no operator waits for, in milliseconds. A voter does not compete with a proposer for the same time.
pub const PROPOSAL_MS: u64 = 2_000;

/// Milliseconds between the change coordinator's surveys.
pub const STEWARD_MS: u64 = 200;
/// Added to [`STEWARD_MS`] for each voter, so that the coordinator's load does not grow with the cluster.
pub const STEWARD_MEMBER_MS: u64 = 2;

/// Milliseconds between greetings of the change coordinator during a change. They only compensate for lost messages.
pub const GREET_STEWARD_MS: u64 = 1_000;

/// A node counts as stalled once a write of its epoch file has taken this many milliseconds. Clients then have time to try another node.
pub const STALLED_SAVE_MS: u64 = 1_000;

/// Each further voter waits this many times longer before it takes over a deletion, so that few nodes repeat a slow one.
pub const TAKEOVER_FACTOR: u64 = 4;

/// Edits of the catalog that a node keeps for peers that lag. A peer that lacks more gets the whole catalog.
pub const RECENT_EDITS: usize = 128;

/// Revocations that one edit records in the catalog.
pub const TOKENS_RETIRED_AT_ONCE: usize = 64;

/// Timeout of a read barrier, in milliseconds. It covers the completion of an edit whose proposer has died.
pub const BARRIER_MS: u64 = 2_000;

/// How long a voter leaves an accepted proposal to its proposer while a read barrier waits for the outcome, in milliseconds.
pub const BARRIER_PATIENCE_MS: u64 = 250;

/// Timeout of a change of buckets or tokens, in milliseconds: shorter than a client's first attempt, so that it learns why one has failed.
pub const CATALOG_CHANGE_MS: u64 = 4_000;

/// Timeout of a bucket's deletion, in milliseconds. It may have to scan many tombstones.
pub const BUCKET_DELETION_MS: u64 = 55_000;

/// How long a change of a bucket waits for responsive members beyond those that it needs, in milliseconds.
pub const FENCE_PATIENCE_MS: u64 = 250;

/// Milliseconds between checks while the catalog has unfinished work. The change coordinator takes over a deletion that lasts as long.
pub const CATALOG_UPKEEP_MS: u64 = 1_000;

/// Records of a closed or removed bucket that are read or dropped at once.
pub const BUCKET_WALK_KEYS: usize = 256;

/// Milliseconds between checkpoints of copy progress. A crash loses at most this much work.
pub const BOOKMARK_MS: u64 = 2_000;

/// Batches of one page that a node removes at a time, so that it does not wait for each sync.
pub const REMOVAL_BATCHES: usize = 4;

/// Records of one page that a node sends at a time, or removes as a batch: enough for the disk to sync many at once.
pub const HANDED_RECORDS: usize = 128;

/// The size of the records of one page that a node sends to their owners at a time. One record may exceed it.
pub const HANDED_BYTES: usize = 512 * 1024;

/// Milliseconds between checks for machines of an earlier epoch, and for hints whose owner is gone.
pub const STRAYS_SOON_MS: u64 = 50;

/// Milliseconds before a failed hand-over is retried.
pub const STRAYS_REST_MS: u64 = 1_000;

/// How long the coordinator of a `consensus` request waits for its own disk once a majority of the other owners has voted, in
/// milliseconds. It is far above a usual sync, and leaves a lease of a few seconds time for its renewal.
pub const OWN_VOTE_PATIENCE_MS: u64 = 1_000;

/// A disk counts as hung once one batch of writes has taken this long, in milliseconds. By then the default deadline of its writes is over.
pub const HUNG_DISK_MS: u64 = 10_000;

/// The requests that one machine has in flight for the archived versions of a key.
pub const ARCHIVE_REQUESTS: usize = 32;

/// The same for a client's read. A backup reads hundreds of keys at once, which must stay below [`MAX_REQUESTS`].
pub const ARCHIVE_READS: usize = 2;

/// How long the notices of removed versions accumulate. The removal is then normally chosen, and one read covers several.
pub const ARCHIVE_NOTICE_MS: u64 = 1_000;

/// How long the other owners leave a removed version's contents to the first one.
pub const ARCHIVE_RECHECK_MS: u64 = 5_000;

/// The notices that wait for archive GC. The daily sweep finds the contents of further ones.
pub const ARCHIVE_NOTICES: usize = 65_536;

/// The interval at which the usage of buckets with a quota is collected. A bucket can overshoot its quota by the writes of this time.
pub(crate) const USAGE_EVERY_MS: u64 = 1_000;

/// The usage of all buckets is collected once in this many intervals. Only metrics need it.
pub(crate) const ALL_USAGE_EVERY: u64 = 30;

/// A node collects itself after this many intervals without totals, because the collector may be unable to reach it.
pub(crate) const MISSED_USAGE_TOTALS: u64 = 3;

/// How long a collector waits for a member's counters before it asks the other owners instead.
pub(crate) const USAGE_PATIENCE_MS: u64 = 1_000;

/// How long a collection may take: three rounds with a silent member each.
pub(crate) const USAGE_DEADLINE_MS: u64 = 3 * USAGE_PATIENCE_MS;

/// Members whose times of connection differ by less than this count as equally complete. Their answers are up to a round's time apart.
pub(crate) const USAGE_ORDER_SLACK_MS: u64 = USAGE_PATIENCE_MS;
