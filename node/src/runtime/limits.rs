//! Limits and timeouts of the runtime, each with its reason.

use std::ops::RangeInclusive;
use std::time::Duration;

use crate::limits::MAX_REQUESTS;

/// Peer events queued for the driver. A full queue blocks the readers, and flow control then slows the senders without using memory.
pub const PEER_EVENTS: usize = 4_096;

/// Client events queued for the driver. Every admitted request fits, so a connection never blocks and can keep shedding load. The rest is
/// for events that admission control does not count.
pub const CLIENT_EVENTS: usize = MAX_REQUESTS + 4_096;

/// The keys of corrupt records that a status names.
pub const CORRUPT_KEYS_LISTED: usize = 100;

/// Events that the driver takes from one queue per batch, so that no queue starves the others.
pub const EVENTS_PER_TURN: usize = 256;

/// Peer messages per batch. Each client put causes about four: two replica writes and two replies. With fewer, a node would start more work
/// than its peers can finish.
pub const PEER_EVENTS_PER_TURN: usize = 4 * EVENTS_PER_TURN;

/// Refusals by all connections per driver turn, after which each connection yields after every refusal. This many take a few milliseconds,
/// so admitted requests still progress.
pub const REFUSALS_PER_TURN: usize = 1_024;

/// The burst size that suggests more requests are waiting in the sockets: about a third of what an endpoint reads at a time.
pub const CROWD: usize = 32;

/// How often in a row the driver yields to the connections during a burst. Each time reads about 50 microseconds of packets per socket.
pub const READS_PER_TURN: usize = 32;

/// Bytes queued for one peer. If a peer falls this far behind, more memory would not help: frames are dropped, and their requests time out.
pub const PEER_PENDING_BYTES: usize = 32 << 20;

/// Requests in flight per client connection, so that one connection cannot use all capacity. Further ones are refused as overloaded.
pub const REQUESTS_PER_CLIENT: usize = kvorum_protocol::limits::REQUESTS_IN_FLIGHT;

/// The longest retry delay that admission control suggests. Longer latencies say little about when capacity will be free.
pub const RETRY_AFTER_MAX_MS: u32 = 1_000;

/// The latency target of admission control under overload: a few times two syncs of a slow disk, and a fraction of any deadline.
pub const ADMITTED_WITHIN: Duration = Duration::from_millis(200);

/// The lowest admission limit. Waiting for a slow disk or a distant peer is not overload, and group commit needs concurrency.
pub const ADMITTED_MIN: usize = 512;

/// Latency samples needed before the admission limit is adjusted.
pub const ADMISSION_SAMPLES: u64 = 16;

/// How long slow replies are tolerated after a lower admission limit has failed to speed them up.
pub const ADMISSION_PATIENCE: Duration = Duration::from_secs(10);

/// How long after one tenant's request the others are held to half of the limit, so that an occasional client always finds capacity.
pub const SHARED_FOR: Duration = Duration::from_secs(1);

/// Larger requests also count towards [`REQUEST_BYTES`]. Smaller ones are bounded well enough by their number, and skip the accounting.
pub const LARGE_REQUEST_BYTES: usize = 16 << 10;

/// Bytes of all large requests that are arriving or in flight; one source may use half. Further ones are discarded as they arrive and
/// refused as overloaded.
pub const REQUEST_BYTES: usize = 256 << 20;

/// Unread reply bytes that each client may always have. Above this, the node stops reading from it. That is a few thousand refusals, and
/// small enough to allow for every client.
pub const UNREAD_FREE_BYTES: usize = 64 << 10;

/// Unread reply bytes per client above which its reads are refused as overloaded, because a slow reader costs memory.
pub const UNREAD_BYTES_PER_CLIENT: usize = 32 << 20;

/// Like [`UNREAD_BYTES_PER_CLIENT`], for all clients together; one source may use half.
pub const UNREAD_BYTES: usize = 256 << 20;

/// Timeout for receiving a whole frame, so that a slow sender cannot hold its memory for ever. The largest frame needs 4 Mbit/s.
pub const FRAME_WITHIN: Duration = Duration::from_secs(30);

/// Timeout for a client to read its replies, so that it cannot hold their memory for ever.
pub const READ_WITHIN: Duration = Duration::from_secs(30);

/// Encrypted bytes that a client's connection writes at once. With rustls's 64 KiB, each write of a large value would be one full segment of
/// the kernel and a tiny one.
pub const TLS_WRITE_BYTES: usize = 256 * 1024;

/// Idle time before TCP keepalive probes, which free the slots of dead clients at negligible cost. QUIC has its own keepalive.
pub const CLIENT_PROBED_AFTER: Duration = Duration::from_secs(60);

/// Interval of TCP keepalive probes. The system default decides how many may go unanswered.
pub const CLIENT_PROBED_EVERY: Duration = Duration::from_secs(10);

/// Client connections, if the open file limit allows; one source may use half. An idle one costs a few tens of KiB.
pub const CLIENTS: usize = 4_096;

/// Retry delay for a client that hit the connection limit.
pub const PLACE_RETRY_AFTER_MS: u32 = 1_000;

/// File descriptors reserved for segments, the index, peers and pending handshakes.
pub const OTHER_FILES: u64 = 2_048;

/// Concurrent handshakes per port. Each costs a few tens of KiB.
pub const HANDSHAKES: usize = 512;

/// Pending handshakes per source, so that one machine cannot lock out the others.
pub const HANDSHAKES_PER_SOURCE: usize = 256;

/// Connections accepted before the accept loop yields. A handshake costs a few hundred microseconds of CPU, so a flood has to wait in the
/// kernel's queue and not delay established connections.
pub const ACCEPTED_PER_TURN: u64 = 4;

/// QUIC window per client and direction: enough for a fast network, and small enough to allow for every client.
pub const CLIENT_WINDOW_BYTES: u32 = 1 << 20;

/// Bytes that a QUIC endpoint buffers for connections that are not accepted yet.
pub const INCOMING_BYTES: u64 = 4 << 20;

/// Timeout from the first packet of a connection to the end of its greeting.
pub const GREETING_WITHIN: Duration = Duration::from_secs(5);

/// How long a greeting with an unknown token waits for a majority. Clients give up after two seconds, and would then not learn the reason.
pub(crate) const TOKEN_CHECK_WITHIN: Duration = Duration::from_millis(1_500);

/// Size limit of a peer's greeting or join request, which holds only a few numbers and names.
pub const GREETING_BYTES: usize = 4_096;

/// Requested kernel buffer per UDP socket and direction: about what a local network delivers while a busy process does not read for tens of
/// milliseconds.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// Timeout of one connection attempt. Packets to a process that has not started are silently lost, and a new attempt reaches it sooner than
/// the old attempt's retransmission backoff.
pub const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// Delay before a peer's next address is tried in parallel. A local network answers within milliseconds, and the first address that a name
/// resolves to may have no listener.
pub const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(200);

/// The longest interval at which a node announces itself to a peer that should dial it. A wiped peer must learn of it before serving.
pub const COME_BY_EVERY: Duration = RECONNECT_MAX;

/// Shortest wait between two attempts to connect.
pub const RECONNECT_MIN: Duration = Duration::from_millis(50);

/// Longest wait between two attempts to connect.
pub const RECONNECT_MAX: Duration = Duration::from_secs(1);

/// Buckets while they are kept in gossip. Deleted ones may take as many entries again.
pub const GOSSIPED_BUCKETS: usize = 4_096;

/// Tokens while they are kept in gossip, including revoked ones. They fit in the cluster metadata beside the buckets and the members.
pub const GOSSIPED_TOKENS: usize = 2_048;

/// Administrative requests of the runtime that wait for the engine: for an epoch, a listing or a read barrier.
pub const BUCKETS_AWAITING_CLASS: usize = 64;

/// Timeout for adding a class, in milliseconds: shorter than a client's first attempt, so that the client learns the reason for a failure.
pub const ADD_CLASS_WITHIN_MS: u32 = 4_000;

/// Idle timeout of a peer connection. A shorter one would mistake a pause of a busy machine for a failure.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Idle timeout of a bulk connection. Its thread encodes and copies megabytes at low priority, so on a busy machine it may be silent for
/// seconds. The requests connection detects a dead peer, and its loss closes this one.
pub(crate) const BULK_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Keepalive interval, short enough that three lost packets do not end an idle connection.
pub const KEEP_ALIVE: Duration = Duration::from_millis(600);

/// When a second process claims a node id, the first has this long to prove that it is alive: just over two keepalives. A restarted node
/// would otherwise wait for its old connections' idle timeout.
pub const PROOF_OF_LIFE: Duration = Duration::from_millis(1_300);

/// A node exits after being refused as a duplicate for this long: enough for peers to notice that its previous process is dead.
pub const DUPLICATE_FOR: Duration = Duration::from_secs(12);

/// Jobs queued to one store worker thread. The shard keeps few under way; more would only hide a slow disk from it.
pub const WORKER_JOBS: usize = 1_024;

/// Finished jobs that wait for the driver.
pub const DONE_JOBS: usize = 4_096;

/// Threads that read records from the log.
pub const READERS: usize = 2;

/// How long a shutdown waits for requests in flight and for the store to close.
pub const STOP_WITHIN: Duration = Duration::from_secs(10);

/// How long a shutdown waits for connections to flush. Live receivers need only moments, and dead ones must not delay it further.
pub const WRITE_OUT_WITHIN: Duration = Duration::from_secs(2);

/// How long a stop waits for the other sides to acknowledge that their connections are closed.
pub(crate) const CLOSE_WITHIN: Duration = Duration::from_millis(500);

/// Connections to the admin port that are served at a time: scrapers are few, and each asks once.
pub const ADMIN_CONNECTIONS: usize = 8;

/// Snapshot requests from the admin port that are queued for the driver.
pub const ADMIN_QUESTIONS: usize = 8;

/// How long a request at the admin port may take, from the end of its handshake to the end of the answer.
pub const ADMIN_WITHIN: Duration = Duration::from_secs(5);

/// Minimum time between log lines about the same certificate rejection.
pub const FAULT_TOLD_EVERY: Duration = Duration::from_secs(60);

/// Distinct rejections logged in that time, so that unauthenticated connections cannot fill the disk.
pub const FAULTS_TOLD: usize = 64;

/// Polling interval of the certificate files. A renewal takes effect within two polls, each of which reads a few small files.
pub const CREDENTIALS_LOOKED_AT_EVERY: Duration = Duration::from_secs(1);

/// Size limit of a certificate revocation list: about 25,000 certificates, and well below the limit of a metadata entry.
pub const REVOCATION_LIST_BYTES: usize = 1 << 20;

/// Pause after a failed accept on the admin port, so that the loop does not spin.
pub const ADMIN_PAUSE: Duration = Duration::from_millis(100);

/// Bytes of a request's head at the admin port. A scraper sends a few hundred.
pub const ADMIN_HEAD_BYTES: usize = 8 << 10;

/// Warnings and errors that are remembered for a diagnosis: enough to see how trouble began, few enough to read.
pub const RECENT_EVENTS: usize = 50;

/// Bytes of one remembered warning or error.
pub const RECENT_EVENT_BYTES: usize = 1_024;

/// Retry interval for saving metadata on a full disk.
pub(crate) const METADATA_RETRY: Duration = Duration::from_secs(1);

/// Disk space that startup may need before the store can free any: for the index, the manifest and a few tiny files.
pub(crate) const START_BYTES: u64 = 4 * 1024 * 1024;

/// Interval of free space measurements. Even a disk that fills at 1 GB/s is reported as low before it is full.
pub(crate) const DISK_MEASURED_EVERY: Duration = Duration::from_secs(5);

/// Fragment files sampled per measurement to estimate their mean size: about a millisecond of work.
pub(crate) const FRAGMENTS_SAMPLED: usize = 512;

/// A disk is low when its free space is below both its size divided by this and [`DISK_LOW_BYTES`].
pub(crate) const DISK_LOW_SHARE: u64 = 10;

/// A disk with this much free space is never low. A low disk makes `kv status` report degraded, yet a large shared disk that is 90 % full
/// may have room for years.
pub(crate) const DISK_LOW_BYTES: u64 = 10 * 1024 * 1024 * 1024;

/// The disk of a node's directory is low below this. It holds only small files, and is often a system disk that others fill.
pub(crate) const DIRECTORY_LOW_BYTES: u64 = 1024 * 1024;

/// A disk with fewer free inodes is out of inodes: one part of a large value and a checkpoint can take this many files.
pub(crate) const INODES_NEEDED: u64 = 16;

/// Minimum time between a log line about the disk and the next one that reports an improvement.
pub(crate) const DISK_NOTICE_PAUSE: Duration = Duration::from_secs(60);

/// The least memory that the index gets by default: a quarter of a million keys, however small the machine is.
pub(crate) const INDEX_BYTES_LEAST: u64 = 16 * 1024 * 1024;

/// The watchdog's polling interval.
pub(crate) const INDEX_LOOKED_AT_EVERY: Duration = Duration::from_secs(1);

/// Consecutive polls with a worker in the same job and no index thread active, after which the index counts as hung. A normal wake-up takes
/// milliseconds.
pub(crate) const INDEX_IDLE_LOOKS: u32 = 120;

/// Polls after which a job counts as hung even with active threads. The longest job, counting 100 million keys, takes minutes.
pub(crate) const INDEX_LOOKS: u32 = 3_600;

/// The watchdog's exit code, shared with other failures that a restart may fix.
pub(crate) const INDEX_HANGS_EXIT_CODE: i32 = 3;

/// Unreadable logs that are kept. A disk that has corrupted this many needs an operator, and each takes the space of a whole log.
pub(crate) const SET_ASIDE: usize = 3;

/// Capacity of each queue to or from the bulk thread. An entry may hold a few megabytes.
pub const BULK_ORDERS: usize = 32;

/// Files of placements that wait for their write. It holds several seconds of saves, and further ones are dropped.
pub const QUEUED_PLACEMENT_FILES: usize = 1_024;

/// Threads that write the files of large values. One syncs while another one writes.
pub const FRAGMENT_WRITERS: usize = 2;

/// Added to the nice value of the threads of large values. At 5 such a thread gets a third of the processor time of a competing thread. The
/// competitors include other programs, so a much higher value starves transfers on a busy machine: at 15 the share is a thirtieth.
#[cfg(target_os = "linux")]
pub(crate) const BULK_NICENESS: i32 = 5;

/// Bulk frames below this size are queued even when fragments have filled [`PEER_PENDING_BYTES`], up to twice that limit.
pub(crate) const SHORT_BULK_FRAME_BYTES: usize = 16 << 10;

/// How long transfers are throttled for each small request. The throttle saturates at 1,000 requests per second, so transfers progress
/// under any load.
pub(crate) const THROTTLE_PER_REQUEST: Duration = Duration::from_millis(1);

/// The longest pause of a fragment writer, so that a disk stall is not doubled and does not cost a piece its deadline.
pub(crate) const REST_LONGEST: Duration = Duration::from_millis(100);

/// Send window of a peer connection: many times the bandwidth-delay product of the fastest network.
pub(crate) const PEER_WINDOW_BYTES: u64 = 32 << 20;

/// Send window of throttled transfers. A peer reads it in under a millisecond, and it allows 128 MB/s at a round trip of 1 ms.
pub(crate) const NARROW_WINDOW_BYTES: u64 = 128 << 10;

/// How often the send window is chosen: long enough to sample requests, and only a few pieces.
pub(crate) const WINDOW_SET_EVERY: Duration = Duration::from_millis(100);

/// Bytes of a client's large frame that are read or written before the task yields: about 0.1 ms of TLS work.
pub(crate) const BYTES_PER_TURN: usize = 128 << 10;

/// A starting node accepts clients after this time even without a majority. Live peers dial it within [`RECONNECT_MAX`], and would have
/// reported by then that it was removed or is misconfigured.
pub(crate) const CONFIG_CHECK_WITHIN: Duration = Duration::from_secs(2);

/// The same for the only initial member, if its directory is new. Nodes that have joined it may still be connected to its killed process,
/// and dial it only once that connection has timed out.
pub(crate) const SOLE_MEMBER_WAIT: Duration = IDLE_TIMEOUT.saturating_add(CONFIG_CHECK_WITHIN);

/// How long an invited node tries to join: long enough for members to restart, short enough to report a wrong address soon.
pub(crate) const JOIN_WITHIN: Duration = Duration::from_secs(20);

/// Size limit of the reply to a join request: all metadata, and an epoch with two layouts of the largest size.
pub(crate) const WELCOME_BYTES: usize = 64 << 20;

/// Each node shortens its anti-entropy interval by a random time in this range. Exchanges with equal periods, or with one twice the other,
/// stay in step. The same one would then always claim a partition that cannot be repaired, and a new disk would wait for the other for ever.
pub(crate) const EXCHANGE_JITTER_MS: RangeInclusive<u64> = 500..=2_000;
