//! Bounds on everything in this crate that could grow, each with its reason.

/// Parts into which a range of partitions is divided when its sums differ. With sixteen, one differing partition among 4,096 is found
/// in three questions, with answers of 256 bytes.
pub const PARTS: usize = 16;

/// Differing partitions to collect before their leaves are compared. They share one pause for writes in flight, which favours a high
/// number, but the other partitions' sums grow stale meanwhile.
pub const SUSPECTS: usize = 256;

/// Single partitions in a row without a known root, after which an exchange ends. They are being computed, and the next exchange compares
/// them.
pub const UNKNOWN: usize = 16;

/// Keys of one page that two owners compare: 48 KiB with hash and tag. One leaf of a partition with a hundred thousand keys then takes
/// a few questions, and none of them delays a connection.
pub const PAGE_KEYS: usize = 2_048;

/// Maximum keys that an answer names beyond the initiator's list, because names may be kilobytes long. The next page covers the rest.
pub const EXTRA_KEYS: usize = 512;

/// Partitions that a page of a walk also compares by their fingerprints. Equal replicas then need 2 % of the round trips.
pub const PARTITIONS_AHEAD: usize = 48;
