//! The client's size limits and timeouts, each with its reason.

use std::time::Duration;

/// The default limit on requests in flight per connection, equal to the node's own. Further requests wait, within their deadlines.
pub const IN_FLIGHT: usize = kvorum_protocol::limits::REQUESTS_IN_FLIGHT;

/// The highest configurable in-flight limit: about 10 MiB of pending requests.
pub const IN_FLIGHT_MAX: usize = 100_000;

/// Frames that wait for the writer of one connection. Small, because a request that has not been queued can still time out as unsent.
pub const WRITE_QUEUE: usize = 128;

/// The maximum number of bytes written at once: waiting frames share one system call, and no frame waits for others.
pub const WRITE_BATCH_BYTES: usize = 64 * 1024;

/// The size of a receive buffer. Many small answers arrive with one system call. Values are slices of the buffer, so one that a program
/// keeps holds this much memory besides its own.
pub const READ_BYTES: usize = 16 * 1024;

/// How long opening a connection may take, including the handshake. On a LAN it takes milliseconds, and other nodes can coordinate, too.
pub const CONNECT_PATIENCE: Duration = Duration::from_secs(2);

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

/// An extra wait before declaring a connection silent. A process starved of CPU may not have read a response that has arrived.
pub const LAST_LOOK: Duration = Duration::from_millis(10);

/// The longest delay before a request is hedged. When nodes fail, the other answers are slow, too, and must not make the client wait longer
/// for failed nodes.
pub const PATIENCE_LONGEST: Duration = Duration::from_secs(1);

/// Hedges per hundred operations. Without a bound an overloaded cluster would get every request twice.
pub const HEDGE_PERCENT: u32 = 5;

/// How many unused hedges are kept for later. One is enough to find a silent node, which fails all other requests that wait for it. The
/// rest is for several nodes that fail together.
pub const HEDGES_SAVED: u32 = 10;

/// How long one node may take to send the topology while others could send it.
pub const TOPOLOGY_PATIENCE: Duration = Duration::from_millis(500);

/// First pause between two attempts of one request.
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

/// The age at which the topology is fetched again. Owners change rarely, and a wrong first choice costs a forward, not a failure.
pub const TOPOLOGY_AGE: Duration = Duration::from_secs(30);

/// The shortest time between two fetches of the topology, whatever the errors: failures must not add load.
pub const TOPOLOGY_PAUSE: Duration = Duration::from_millis(200);

/// The receive buffer requested for a UDP socket: what a LAN delivers in the tens of milliseconds for which a busy process may not read.
/// Packets that do not fit are lost, which slows the connection down.
pub const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// How long closing a QUIC connection may take: a few round trips.
pub const GOODBYE_PATIENCE: Duration = Duration::from_millis(500);

/// The interval of keep-alive packets on an idle QUIC connection.
pub const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// After how long without a packet a QUIC connection is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Concurrent pieces per transfer. Each has up to 4 MiB and is briefly in memory twice, so a transfer uses about 32 MiB. More would not be
/// faster: three saturate a fast network while a fourth is being read.
pub const PIECES_UNDER_WAY: usize = 3;

/// Transmission time allowed for a piece on top of its deadline: enough for three at a time at 2 Mbit/s.
pub const PIECE_ON_THE_WAY: Duration = Duration::from_secs(60);

/// How long a request of a large transfer is repeated while nodes answer that they are overloaded. After this time holders discard the
/// unsealed fragments of a part.
pub const TRANSFER_THROTTLED_LONGEST: Duration = Duration::from_secs(600);

/// The factor by which a transfer extends its deadline after nodes were too slow. Two steps lead from a usual deadline to the longest.
pub const TRANSFER_DEADLINE_GROWTH: u32 = 4;

/// Attempts to upload one part. Individual requests have their own retries, so a part is resent only if one of its holders goes down.
pub const PART_ATTEMPTS: u32 = 4;

/// Attempts to finish an upload, when parts must be resent or the response is lost.
pub const FINISH_ATTEMPTS: u32 = 4;

/// How often a large value is looked up again because it was replaced before its first byte had come.
pub const REPLACED_ATTEMPTS: u32 = 4;

/// The maximum number of a key's interrupted uploads that are compared with a file. More than two are rare.
pub const UPLOADS_COMPARED: usize = 8;

/// How much longer than the deadline sent with a request the client waits: an answer "outcome unknown" says more than a timeout.
pub const ANSWER_GRACE: Duration = Duration::from_millis(250);

/// The maximum number of nodes of a cluster: as many as a layout can have.
pub const NODES: usize = kvorum_ring::limits::MAX_MEMBERS;
