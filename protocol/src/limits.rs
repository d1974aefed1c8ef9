//! Bounds on everything in this crate that could grow, each with its reason.

/// Longest key in bytes. A key is an index entry and part of every message about it; longer data belongs in the value.
pub const KEY_BYTES: usize = 4 * 1024;

/// Longest bucket name in bytes: short enough to precede every key of the index, long enough for a descriptive name.
pub const BUCKET_NAME_BYTES: usize = 64;

/// Largest value that is stored inside its record. It passes through every replica's memory and log as one piece; above it a value is cut
/// into stripes.
pub const INLINE_VALUE_BYTES: usize = 1024 * 1024;

/// What a writer may say of a value, in bytes of its texts together. It is part of every copy of the value's record, which is meant for the value.
pub const DESCRIPTION_BYTES: usize = 4 * 1024;

/// Bytes of each part of a large value but the last. One that was interrupted is sent again as a whole; each costs six files and an entry of
/// the manifest.
pub const PART_BYTES: u32 = 64 * 1024 * 1024;

/// Bytes of each piece of a part but the last: one request. A few under way fill a fast network, and a node's memory stays small.
pub const PIECE_BYTES: u32 = 4 * 1024 * 1024;

/// Parts of one value: 1 TiB. With more its manifest would outgrow [`INLINE_VALUE_BYTES`].
pub const PARTS: usize = 16 * 1024;

/// Fragments of one part. Six are made; more would be more files and messages for each part, and longer to compute.
pub const FRAGMENTS: usize = 32;

/// Entries of a key's clock from which on it takes no further upload. Each upload leaves one until the next round that reclaims, for which a node
/// that is away may keep everybody waiting: this is a new value every minute for eleven days. Ordinary writes go on, far from
/// [`CLOCK_ENTRIES`].
pub const UPLOAD_CLOCK_ENTRIES: usize = 16 * 1024;

/// Bytes that are coded, and checked on a disk, as one. A range is read from disks in whole cells.
pub const CELL_BYTES: usize = 64 * 1024;

/// Live versions from which on a coordinator refuses a put that replaces none of them. Merging never refuses: an existing version must be
/// able to reach every owner.
pub const SIBLINGS: usize = 64;

/// Bytes of live values from which on a coordinator refuses a put that replaces none of them, so that one key's reply
/// stays far below a frame.
pub const SIBLING_BYTES: usize = 4 * 1024 * 1024;

/// Operation ids of replaced writes that a version remembers, and concurrent deletes that a coordinator keeps. A retry is recognised
/// within this many later writes and [`RETRY_WINDOW_MS`].
pub const SUPERSEDED_IDS: usize = 8;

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

/// Elements of a list without a limit of its own: more than any cluster has members.
pub const LIST_ITEMS: usize = 65_536;

/// Keys in one batch: enough to hide the round trip, few enough not to delay other requests for long.
pub const BATCH_ITEMS: usize = 1_024;

/// Keys in one page of a listing.
pub const LIST_PAGE_ITEMS: usize = 1_000;

/// Bytes of keys in one page of a listing: a page ends at this or at [`LIST_PAGE_ITEMS`], whichever comes first, so that
/// pages of long keys are answered as quickly as pages of short ones.
pub const LIST_PAGE_BYTES: usize = 1024 * 1024;

/// Clock entries above which a clock is refused. It only limits hostile input: each restart of a coordinator adds an entry to the keys
/// that it writes, and even a few dozen are rare.
pub const CLOCK_ENTRIES: usize = 65_536;

/// Largest counter of one actor. Counters start at one and grow by one, so none comes near it. The room above it keeps arithmetic on
/// hostile clocks from overflowing.
pub const COUNTER: u64 = 1 << 62;

/// Length of a context: the largest clock with its key hash and tag.
pub const CONTEXT_BYTES: usize = 2 * 1024 * 1024;

/// Versions that a session's token lists: more than one user action writes, few enough to send with every request. With more, the session's
/// reads become strict.
pub const SESSION_VERSIONS: usize = 32;

/// Length of a session's token: the most versions with the longest names, and room for fields of later versions.
pub const SESSION_BYTES: usize = 4 * 1024;

/// Longest deadline of a request in milliseconds. The reclaim of a tombstone waits for the longest request that may still be in flight, so
/// this limits that wait.
pub const DEADLINE_MAX_MS: u32 = 60_000;

/// Deadline of a request that names none, in milliseconds.
pub const DEADLINE_DEFAULT_MS: u32 = 10_000;

/// How long a retry of an operation is promised to be recognised, in milliseconds.
pub const RETRY_WINDOW_MS: u32 = 60_000;

/// How long a why request waits for the testimony of one node, in milliseconds, and at most for half of its deadline. Longer than a disk
/// takes; then the node is reported as silent. Two testimonies are at most this far apart.
pub const WHY_PATIENCE_MS: u32 = 2_000;

/// Live versions of one record that a testimony names. A coordinator refuses more than [`SIBLINGS`], so only concurrent coordinators can
/// create more.
pub const WHY_VERSIONS: usize = 256;

/// Events of one key in a testimony: days for a key that is written by hand, the last second for a busy counter.
pub const WHY_EVENTS: usize = 128;

/// Longest text in a message: a section of a diagnosis. Names and addresses are far shorter.
pub const TEXT_BYTES: usize = 4 * 1024 * 1024;

/// Buckets of one cluster: each is a cluster fact that every node holds in memory and gossips.
pub const BUCKETS: usize = 4_096;

/// Most copies of a bucket's keys. Each number costs a table in the layout, and five copies keep a majority when two machines are lost.
pub const COPIES: u8 = 5;

/// Fewest copies of a bucket that takes large values. Their fragments outlive two lost disks, and so must the record that names them.
pub const LARGE_VALUE_COPIES: u8 = 3;

/// Longest name of an access token in bytes.
pub const TOKEN_NAME_BYTES: usize = 64;

/// Grants of one access token: even with the longest names, its fact is small enough to be sent to all peers at once.
pub const TOKEN_GRANTS: usize = 32;

/// Access tokens of one cluster, revoked ones included: a revocation must never be forgotten, so neither is removed. Together with their
/// revocations and the most buckets and members, they fit into the cluster facts that a node holds.
pub const TOKENS: usize = 2_048;

/// Length of a client's first frame, which is read before the client is authenticated: a greeting with an access token, and room for fields
/// of later versions.
pub const HELLO_BYTES: usize = 4 * 1024;

/// Owners that a hint may be for: those of its partition, and the new ones while a layout changes.
pub const HINTED_FOR: usize = 64;

/// Version sets up to this many bytes are copied when they are read, so that they do not keep the received frame in memory.
pub const COPIED_SET_BYTES: usize = 4 * 1024;

/// Increments that a counter keeps unfolded, with the operation ids by which it recognises retries, in equal shares for each actor and at
/// least [`REMEMBERED_EVENTS`] per actor. Every write of the counter carries them, at 18 bytes or more each. The shares shrink with more
/// actors, because nobody may fold the slot of an ended actor: so a counter survives some 2,000 restarts of its coordinators before it
/// fills [`INLINE_VALUE_BYTES`]. With a fixed thousand per actor it would survive 57.
pub const UNFOLDED_INCREMENTS: usize = 512;

/// Events of one actor whose operation ids a set or a map remembers, and a counter at least: twice [`SUPERSEDED_IDS`], the later writes
/// within which a retry is promised to be recognised.
pub const REMEMBERED_EVENTS: usize = 16;

/// Elements of a set, or fields of a map, from which on an operation that adds one is refused. The join of two concurrent sets of this size
/// still fits into one answer.
pub const SET_ELEMENTS: usize = 32_768;

/// Longest element of a set in bytes: an element is a name, like a key.
pub const ELEMENT_BYTES: usize = 4 * 1024;

/// Longest name of a field of a map in bytes.
pub const FIELD_NAME_BYTES: usize = 256;

/// Elements or fields that one operation names: as many as a batch has items.
pub const OPERATION_ITEMS: usize = 1_024;

/// Elements of one list in the state of a mergeable value. It only limits hostile input: a state is at most [`INLINE_VALUE_BYTES`] long
/// when it is written, and a join of a few is not much longer.
pub const STATE_ITEMS: usize = 1 << 24;

/// How far a coordinator's clock may differ from those of a majority of a key's owners, in milliseconds, for it to stamp a write of a
/// `lossy-lww` bucket. Far above the error of NTP and a round trip between nodes, far below a wrong hour.
pub const CLOCK_SKEW_MS: u64 = 1_000;
