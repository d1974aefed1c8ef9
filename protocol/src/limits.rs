//! The size and time limits of the protocol, each with its reason.

/// Longest key in bytes. A key is an index entry and part of every message about it; longer data belongs in the value.
pub const KEY_BYTES: usize = 4 * 1024;

/// Longest bucket name in bytes: short enough to precede every key of the index, long enough for a descriptive name.
pub const BUCKET_NAME_BYTES: usize = 64;

/// Longest bucket name with a generation: the name, the mark and the digits of a 64-bit number.
pub const STORED_BUCKET_NAME_BYTES: usize = BUCKET_NAME_BYTES + 1 + 20;

/// Largest value stored inside its record, which every replica holds in memory and logs as a whole. Larger values are erasure-coded.
pub const INLINE_VALUE_BYTES: usize = 1024 * 1024;

/// The limits to which a bucket can lower [`INLINE_VALUE_BYTES`]. Six fragment files of a smaller value take as much space as three copies.
pub const BUCKET_INLINE_BYTES: std::ops::RangeInclusive<u32> =
    128 * 1024..=INLINE_VALUE_BYTES as u32;

/// Total bytes of a value's content type and tags. Small, because every copy of the record includes them.
pub const DESCRIPTION_BYTES: usize = 4 * 1024;

/// The size of each part except the last. An interrupted part is resent in full, but each part costs six files and a manifest entry.
pub const PART_BYTES: u32 = 64 * 1024 * 1024;

/// The size of each piece except the last: one request. A few in flight saturate a fast network with little memory.
pub const PIECE_BYTES: u32 = 4 * 1024 * 1024;

/// Parts of one value: 1 TiB. With more its manifest would outgrow [`INLINE_VALUE_BYTES`].
pub const PARTS: usize = 16 * 1024;

/// Maximum fragments per part. Six is usual; more cost more files, messages and CPU time.
pub const FRAGMENTS: usize = 32;

/// The clock size at which a key rejects new uploads. Each upload leaves an entry until the next tombstone GC round, which a down node can
/// block. This allows one upload per minute for eleven days. It is far below [`CLOCK_ENTRIES`], so ordinary writes still work.
pub const UPLOAD_CLOCK_ENTRIES: usize = 16 * 1024;

/// The unit of erasure coding and of checksums on disk. Ranges are read in whole cells.
pub const CELL_BYTES: usize = 64 * 1024;

/// The sibling count at which a coordinator rejects a put that replaces none of them. Merges are never rejected, because an existing
/// version must be able to reach every owner.
pub const SIBLINGS: usize = 64;

/// The total size of siblings at which a put that replaces none of them is rejected. Keeps a key's response far below the frame limit.
pub const SIBLING_BYTES: usize = 4 * 1024 * 1024;

/// The number of replaced operation ids that a version keeps, and of concurrent deletes that a coordinator keeps. A retry is recognised if
/// it arrives within this many later writes and within [`RETRY_WINDOW_MS`].
pub const SUPERSEDED_IDS: usize = 8;

/// The number of retried operations whose ids a write inherits from its predecessors, however many other writes lie between them.
pub const RETRIED_IDS: usize = 8;

/// Operations whose outcomes a key of a `consensus` bucket remembers, at 25 bytes each. A later retry ends as "outcome unknown".
pub const CONSENSUS_OPERATIONS: usize = 16;

/// Open uploads of one key in a `consensus` bucket. Every write of the key carries all of them.
pub const CONSENSUS_UPLOADS: usize = 1_000;

/// Versions of one key in a bucket with versioning, or [`SIBLING_BYTES`] in its record. Every write of the key carries their metadata.
pub const VERSIONS: usize = 1_000;

/// How far ahead a retention in compliance mode may end: ten years. Nobody can undo a mistyped date.
pub const COMPLIANCE_MS: u64 = 3_653 * 86_400_000;

/// The same in governance mode: a thousand years. It only keeps the date printable.
pub const GOVERNANCE_MS: u64 = 100 * COMPLIANCE_MS;

/// Without an archive, a version up to this size is stored in its record even if that already holds [`INLINE_VALUE_BYTES`]. An upload would
/// cost six files.
pub const ALWAYS_INLINE_BYTES: usize = 1_024;

/// The contents of old versions that a record keeps before a put archives them. Archiving small ones together saves round trips.
pub const KEPT_HISTORY_BYTES: usize = 8 * 1024;

/// Contents up to this size are never archived. A record of their own, with its index entry, would be larger.
pub const ALWAYS_KEPT_BYTES: usize = 128;

/// The state of a key includes archived values up to this size, so that [`VERSIONS`] of them fit. Larger ones appear as large values.
pub const LOADED_VERSION_BYTES: usize = 4 * 1024;

/// The values, manifests and metadata in the state of a key. With their framing, they fit into [`CLIENT_FRAME_BYTES`].
pub const STATE_BYTES: usize = 12 * 1024 * 1024;

/// How far the time in an operation id may be ahead of cluster time, in milliseconds. It is below the grace period of tombstones, so a
/// client with a fast clock affects only the keys that it writes.
pub const OPERATION_AHEAD_MS: u64 = 60_000;

/// How far the time in an operation id may always be ahead of the highest time that its key has seen, in microseconds.
pub const OPERATION_STEP_US: u64 = 1_000_000;

/// Length of one client frame, without its four length bytes: room for a batch of inline values, or for the siblings of one key. A reader
/// refuses a longer one before it allocates.
pub const CLIENT_FRAME_BYTES: usize = 16 * 1024 * 1024;

/// Length of one frame between nodes. A replica's record may exceed a client's frame if several coordinators accepted siblings
/// concurrently.
pub const PEER_FRAME_BYTES: usize = 64 * 1024 * 1024;

/// Requests of one connection that a node serves at a time: enough to keep a node busy from one machine, few enough that one connection
/// does not take all of its capacity. Further requests are answered with Overloaded.
pub const REQUESTS_IN_FLIGHT: usize = 1_024;

/// How deep arrays may nest. The deepest message needs seven levels; the limit protects the stack from hostile frames.
pub const DEPTH: usize = 16;

/// The default maximum length of a list. It exceeds the member count of any cluster.
pub const LIST_ITEMS: usize = 65_536;

/// Keys in one batch: enough to hide the round trip, few enough not to delay other requests for long.
pub const BATCH_ITEMS: usize = 1_024;

/// Keys in one page of a listing.
pub const LIST_PAGE_ITEMS: usize = 1_000;

/// Keys in one page of digests. Every page visits every partition, so large pages make a scan of all keys cheaper.
pub const DIGEST_PAGE_ITEMS: usize = 10_000;

/// Total key bytes in one page of a listing, so that long keys do not slow a page down. [`LIST_PAGE_ITEMS`] applies too.
pub const LIST_PAGE_BYTES: usize = 1024 * 1024;

/// Clock entries above which a clock is refused. It only limits hostile input: each restart of a coordinator adds an entry to the keys
/// that it writes, and even a few dozen are rare.
pub const CLOCK_ENTRIES: usize = 65_536;

/// Largest counter of one actor. Counters start at one and grow by one, so none comes near it. The room above it keeps arithmetic on
/// hostile clocks from overflowing.
pub const COUNTER: u64 = 1 << 62;

/// Maximum length of a context: enough for the largest clock, the key hash and the MAC.
pub const CONTEXT_BYTES: usize = 2 * 1024 * 1024;

/// Maximum versions listed in a session token: more than one user action writes, but few enough to send with every request. Beyond this,
/// the session's reads become strict.
pub const SESSION_VERSIONS: usize = 32;

/// Maximum length of a session token: a full list of versions with the largest dots, plus room for future fields.
pub const SESSION_BYTES: usize = 4 * 1024;

/// Longest request deadline in milliseconds. It bounds how long tombstone GC must wait for requests in flight.
pub const DEADLINE_MAX_MS: u32 = 60_000;

/// The default request deadline in milliseconds.
pub const DEADLINE_DEFAULT_MS: u32 = 10_000;

/// How long deduplication of retries is guaranteed, in milliseconds.
pub const RETRY_WINDOW_MS: u32 = 60_000;

/// The allowed floors of a node's background work, in MiB per second. 0 would let repair stop, and no node moves more than the maximum.
pub const FLOOR_MIB_PER_S: std::ops::RangeInclusive<u64> = 1..=1_024;

/// How long a `Why` request waits for a node's report before listing the node as unresponsive, in milliseconds. Longer than a disk read,
/// but capped at half of the deadline. It also bounds the time between any two reports.
pub const WHY_PATIENCE_MS: u32 = 2_000;

/// Maximum live versions per record in a replica report: all that a key in a `consensus` bucket can have. Earlier releases report 256.
pub const WHY_VERSIONS: usize = VERSIONS + CONSENSUS_UPLOADS;

/// Maximum events in a replica report. This covers days for a manually written key, or about a second for a busy counter.
pub const WHY_EVENTS: usize = 128;

/// Longest string in a message, sized for a section of a diagnostic report. Names and addresses are far shorter.
pub const TEXT_BYTES: usize = 4 * 1024 * 1024;

/// Buckets per cluster. Every node keeps them in memory, and every client fetches their list.
pub const BUCKETS: usize = 16_384;

/// The highest replication factor. Each factor needs a layout table, and five copies keep a majority after losing two machines.
pub const COPIES: u8 = 5;

/// The lowest replication factor for large values. Their fragments survive two lost disks, so the manifest must too.
pub const LARGE_VALUE_COPIES: u8 = 3;

/// Longest name of an access token in bytes.
pub const TOKEN_NAME_BYTES: usize = 64;

/// Grants per access token. Even with the longest names, its metadata entry is small enough to send to all peers at once.
pub const TOKEN_GRANTS: usize = 32;

/// Valid access tokens per cluster. Revoked and expired ones do not count.
pub const TOKENS: usize = 4_096;

/// Revoked or expired tokens that a cluster remembers, so that their bearers learn why they are refused. The oldest are forgotten.
pub const RETIRED_TOKENS: usize = 2_048;

/// The encoded size of all tokens together, so that their list fits in one frame. Only very long prefixes reach it.
pub const TOKENS_BYTES: usize = 8 * 1024 * 1024;

/// How far a new token's creation time may be ahead of cluster time. Once the token is forgotten, earlier creation times are refused.
pub const TOKEN_AHEAD_MS: u64 = 24 * 60 * 60 * 1_000;

/// Length of a client's first frame, which is read before the client is authenticated: a greeting with an access token, and room for fields
/// of later versions.
pub const HELLO_BYTES: usize = 4 * 1024;

/// Maximum target owners of a hint: the partition's owners, plus the new ones during a layout change.
pub const HINTED_FOR: usize = 64;

/// Version sets up to this many bytes are copied when they are read, so that they do not keep the received frame in memory.
pub const COPIED_SET_BYTES: usize = 4 * 1024;

/// Increments that a counter stores individually, with their operation ids, to detect retries. Actors get equal shares, each at least
/// [`REMEMBERED_EVENTS`]. Every write carries them, at 18 bytes or more each. Shares shrink as actors are added, because other actors
/// cannot fold a retired actor's slot before tombstone GC. A counter thus survives about 2,000 coordinator restarts before it reaches
/// [`INLINE_VALUE_BYTES`]. With a fixed 1,000 per actor it would survive 57.
pub const UNFOLDED_INCREMENTS: usize = 512;

/// Operation ids per actor that a set or map remembers, and the minimum for a counter: twice the guaranteed [`SUPERSEDED_IDS`].
pub const REMEMBERED_EVENTS: usize = 16;

/// The size at which a set or map rejects additions. The join of two concurrent sets of this size still fits in one response.
pub const SET_ELEMENTS: usize = 32_768;

/// Longest element of a set in bytes: an element is a name, like a key.
pub const ELEMENT_BYTES: usize = 4 * 1024;

/// Longest name of a field of a map in bytes.
pub const FIELD_NAME_BYTES: usize = 256;

/// Maximum elements or fields in one CRDT operation, the same as the batch limit.
pub const OPERATION_ITEMS: usize = 1_024;

/// Elements of one list in the state of a CRDT. It only limits hostile input: a state is at most [`INLINE_VALUE_BYTES`] long
/// when it is written, and a join of a few is not much longer.
pub const STATE_ITEMS: usize = 1 << 24;

/// The maximum skew in milliseconds between a coordinator's clock and a majority of the key's owners for a `lossy-lww` write. It is far
/// above NTP error plus a round trip, and far below a clock that is an hour off.
pub const CLOCK_SKEW_MS: u64 = 1_000;
