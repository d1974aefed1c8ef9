//! The client's size limits and timeouts, each with its reason.

use std::ops::RangeInclusive;
use std::time::Duration;

/// The default limit on requests in flight per connection, equal to the node's own. Further requests wait, within their deadlines.
pub const IN_FLIGHT: usize = kvorum_protocol::limits::REQUESTS_IN_FLIGHT;

/// The highest configurable in-flight limit: about 10 MiB of pending requests.
pub const IN_FLIGHT_MAX: usize = 100_000;

/// The number of operations in progress from which a client groups its gets by owner. Fewer would rarely share a packet.
pub const GROUP_GETS_FROM: usize = 16;

/// The number of operations after which a client chooses new owners for its gets: many packets, but a fraction of a second.
pub const GROUP_OPERATIONS: u64 = 4_096;

/// The capacity of a connection's write queue, in frames. Small, because a write that times out is in doubt once it has been queued.
pub const WRITE_QUEUE: usize = 128;

/// The size up to which queued frames are batched into one system call. The writer never waits for more frames.
pub const WRITE_BATCH_BYTES: usize = 64 * 1024;

/// The size of a receive buffer, which lets one system call read many small responses. Values are slices of the buffer, so keeping one
/// value keeps the whole buffer allocated.
pub const READ_BYTES: usize = 16 * 1024;

/// The read buffer under a TLS connection. rustls alone would make one or more system calls for each record of 16 KiB.
pub(crate) const TLS_READ_BYTES: usize = 128 * 1024;

/// The connect timeout, including the handshake. TLS and the greeting need four round trips, each of 700 ms by satellite.
pub const CONNECT_PATIENCE: Duration = Duration::from_secs(4);

/// The timeout for resolving a host name. By default, glibc waits five seconds for each name server that is down.
pub const LOOKUP_PATIENCE: Duration = Duration::from_secs(12);

/// The connect timeout while another transport remains to be tried. It is shorter because an unused UDP port does not respond.
pub const OTHERWISE_PATIENCE: Duration = Duration::from_millis(700);

/// How long a node is skipped after it could not be reached or fell silent. Short enough to notice a restart within the deadline of a
/// request, long enough to limit the attempts.
pub const UNREACHABLE_REST: Duration = Duration::from_millis(500);

/// How long a request waits to reconnect to a recently failed node if others could serve it. This is enough on a LAN. A slower connection
/// completes in the background, for later requests.
pub const SECOND_LOOK: Duration = Duration::from_millis(50);

/// A connection counts as silent if it receives nothing for this long while a request waits. Also the minimum delay before hedging, since a
/// shorter pause proves nothing about the node.
pub const SILENCE: Duration = Duration::from_millis(300);

/// The size from which a frame's progress is tracked. At 2 Mbit/s, a smaller one arrives before it could be hedged.
pub(crate) const LARGE_FRAME_BYTES: usize = 64 * 1024;

/// The longest pause that is put down to a slow link, and the longest delay before bulk data is hedged. A node that hangs on such a link
/// costs this long.
pub(crate) const SLOW_LINK_PATIENCE: Duration = Duration::from_secs(10);

/// The response time that is assumed for bulk data until faster responses have come. On a slow link the pieces of a transfer compete, so
/// one connection may get nothing for seconds.
pub(crate) const BULK_TIME_ASSUMED: Duration = Duration::from_millis(1_500);

/// How long [`Bucket::update_with`](crate::Bucket::update_with) keeps trying while other writes intervene.
pub const UPDATE_PATIENCE: Duration = Duration::from_secs(30);

/// The longest pause between those tries, as a multiple of a try's duration. Longer pauses would favour the client that won last.
pub const UPDATE_SPREAD: u32 = 4;

/// An upper bound for that pause, because a try that spans a failover takes unusually long.
pub const UPDATE_PAUSE_LONGEST: Duration = Duration::from_millis(200);

/// An extra wait before declaring a connection silent. A process starved of CPU may not have read a response that has arrived.
pub const LAST_LOOK: Duration = Duration::from_millis(10);

/// The longest delay before hedging a small request. Node failures slow down other responses too, which must not delay failover further.
pub const PATIENCE_LONGEST: Duration = Duration::from_secs(1);

/// Hedges per hundred operations. Without a bound an overloaded cluster would get every request twice.
pub const HEDGE_PERCENT: u32 = 5;

/// The burst size of the hedging budget. One hedge is enough to detect a silent node and make all of its pending requests fail over. The
/// rest allow for several nodes failing together.
pub const HEDGES_SAVED: u32 = 10;

/// The timeout for fetching the topology from one node, if other nodes remain to be tried. The round trip is added.
pub const TOPOLOGY_PATIENCE: Duration = Duration::from_millis(500);

/// The upper bound of the jittered backoff before the first retry.
pub const BACKOFF_FIRST: Duration = Duration::from_millis(20);

/// Longest pause between two attempts. A deadline is seconds, so a longer pause would waste it.
pub const BACKOFF_LONGEST: Duration = Duration::from_millis(1_000);

/// Attempts of one request. The deadline alone is not a bound: a node that refuses within microseconds would get ten thousand attempts.
pub const ATTEMPTS: u32 = 16;

/// Attempts of a request for one specific node, if its connection keeps closing. There is no backoff between them.
pub const ATTEMPTS_AT_ONE_NODE: u32 = 3;

/// A write fails after this many `DiskFull` errors: the usual replication factor. A node returns the error only if no other owner has
/// space, but older releases check only their own disk.
pub const FULL_NODES: u32 = 3;

/// The topology refresh interval. Ownership rarely changes, and stale routing only costs an extra hop.
pub const TOPOLOGY_AGE: Duration = Duration::from_secs(30);

/// The age at which a request refreshes a provisional or outdated topology. Its node may answer from stale data without any error.
pub(crate) const PROVISIONAL_AGE: Duration = Duration::from_secs(1);

/// The shortest time between two fetches of the topology, whatever the errors: failures must not add load.
pub const TOPOLOGY_PAUSE: Duration = Duration::from_millis(200);

/// The receive buffer requested for a UDP socket: what a LAN delivers in the tens of milliseconds for which a busy process may not read.
/// Packets that do not fit are lost, which slows the connection down.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// How long closing a QUIC connection may take: a few round trips.
pub const GOODBYE_PATIENCE: Duration = Duration::from_millis(500);

/// The interval of keep-alive packets on an idle QUIC connection.
pub const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The interval of TCP keep-alive probes. Without them, a NAT or firewall silently drops an idle connection.
pub(crate) const TCP_KEEP_ALIVE: Duration = Duration::from_secs(15);

/// A QUIC connection is closed after this long without a packet.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Concurrent pieces per transfer. Each has up to 4 MiB and is briefly in memory twice, so a transfer uses about 32 MiB. More would not be
/// faster: three saturate a fast network while a fourth is being read.
pub const PIECES_UNDER_WAY: usize = 3;

/// The size of the pieces of a [`PartsWriter`](crate::large::PartsWriter) that finds no spare pieces left. They need a quarter of the
/// memory, but a fifth more CPU time to read.
pub const STREAMED_PIECE_BYTES: u32 = 1 << 20;

/// How long a change of a bucket waits for the other nodes to learn it. That normally takes one round trip.
pub const BUCKET_SPREAD_PATIENCE: Duration = Duration::from_secs(1);

/// Concurrent deletes while a bucket is emptied.
pub const DELETES_AT_ONCE: usize = 64;

/// The bytes of their values. A delete can make the owners exchange the old record, and their queues are limited.
pub const DELETED_BYTES_AT_ONCE: u64 = 8 << 20;

/// Transmission time allowed for a piece on top of its deadline: enough for three at a time at 2 Mbit/s.
pub const PIECE_ON_THE_WAY: Duration = Duration::from_secs(60);

/// How long a read of a watch or download waits beyond its deadline while its link is busy. A retry would queue behind the answer.
pub(crate) const SLOW_READ_LONGEST: Duration = Duration::from_secs(600);

/// How long a request of a large transfer is repeated while nodes answer that they are overloaded. After this time holders discard the
/// unsealed fragments of a part.
pub const TRANSFER_THROTTLED_LONGEST: Duration = Duration::from_secs(600);

/// The factor by which a transfer extends its deadline after a timeout. Two extensions take the default deadline to the maximum.
pub const TRANSFER_DEADLINE_GROWTH: u32 = 4;

/// Attempts to upload one part. Individual requests have their own retries, so a part is resent only if its holders fail or time out.
pub const PART_ATTEMPTS: u32 = 4;

/// The pause before a part or a finish is first repeated. It grows fourfold, so that the attempts outlast the few seconds in which a
/// restarted node does not reach all of its peers.
pub const UPLOAD_PAUSE: Duration = Duration::from_millis(200);

/// Attempts to finish an upload, when parts must be resent or the response is lost.
pub const FINISH_ATTEMPTS: u32 = 4;

/// The least number of attempts to open a large value that keeps being replaced before its first bytes arrive. More follow until the
/// deadline, as long as each finds another value.
pub const REPLACED_ATTEMPTS: u32 = 4;

/// The maximum number of a key's interrupted uploads that are compared with a file. More than two are rare.
pub const UPLOADS_COMPARED: usize = 8;

/// How long the client waits beyond the deadline that it sent, because the node's error is more informative than a local timeout.
pub const ANSWER_GRACE: Duration = Duration::from_millis(250);

/// The maximum number of nodes of a cluster: as many as a layout can have.
pub const NODES: usize = kvorum_ring::limits::MAX_MEMBERS;

/// The interval between two polls of a node for its recently changed keys, and the pause of a watch after a failed request.
pub const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A node that has not reported its changed keys for this long counts as silent.
pub const POLL_SILENCE: Duration = Duration::from_secs(10);

/// Changed keys that wait to be read. If there are more, a scan finds them later.
pub const CHANGED_KEYS: usize = 250_000;

/// The full batches that a watch reads at once. It retries as many besides.
pub const WATCH_BATCHES: usize = 4;

/// The keys in each of these batches. Their sizes are unknown, and a node holds all their values until it replies.
pub const WATCH_BATCH_KEYS: usize = 128;

/// The keys of an oversized batch that are read at once.
pub const SINGLE_READS: usize = 16;

/// How long to wait for the answer of a member that may be cut off from the others.
pub const CUT_OFF_PATIENCE: Duration = Duration::from_secs(2);

/// The default time to live of a lease: short enough for a failover, and long enough to outlast one of the cluster.
pub const LEASE_TTL: Duration = Duration::from_secs(15);

/// The times to live that a lease may have. A shorter one would be lost in an ordinary pause, and a longer one would block its successor.
pub const LEASE_TTL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_hours(24);

/// The mean pause between attempts to take or renew a lease.
pub const LEASE_POLL: Duration = Duration::from_millis(200);
