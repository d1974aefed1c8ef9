//! Bounds on everything in this crate that could grow, each with its reason.

/// Largest membership datagram in bytes. QUIC starts at an MTU of 1,200; its own header and tag take less than a hundred.
pub const MAX_DATAGRAM_BYTES: usize = 1_100;

/// Longest fact name in bytes. A bucket's name is the longest there is.
pub const MAX_NAME_BYTES: usize = 255;

/// Largest body of one fact in bytes: a layout of 65,536 partitions in four replication classes.
pub const MAX_BODY_BYTES: usize = 4 << 20;

/// Maximum facts of one cluster: room for 4,096 members and as many buckets, layouts and tokens.
pub const MAX_FACTS: usize = 16_384;

/// Maximum bytes of facts in one message; a larger fact is sent alone. So a transfer of all facts never delays the requests that share the
/// connection.
pub const BODIES_BATCH_BYTES: usize = 256 << 10;

/// The largest fact that its writer pushes to every peer: enough for a bucket's settings or a member, but not for a layout.
pub const PUSHED_FACT_BYTES: usize = 4 << 10;

/// Highest Lamport number accepted from other nodes. A number near 2^64, as from a flipped bit, would leave no room for later writes. At a
/// write per microsecond, this one is reached after nine years.
pub const MAX_LAMPORT: u64 = 1 << 48;

/// Received announcements of facts that the caller has not read yet. Further ones are dropped; the next exchange of digests finds them.
pub const MAX_UNREAD_NEWS: usize = 1_024;

/// Seeds that a node announces itself to in one round: more than one, because datagrams get lost, and few in a large cluster.
pub const SEEDS_PER_ROUND: usize = 3;

/// Time between two such rounds, while any seed is not known to be alive.
pub const ANNOUNCE_EVERY_MS: u64 = 2_000;

/// Time between two exchanges of fact digests, each with one peer. Announcements spread a change within a second; the exchange finds those
/// that were lost.
pub const RECONCILE_EVERY_MS: u64 = 5_000;
