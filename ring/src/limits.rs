//! Bounds on everything in this crate that could grow, each with its reason.

/// Maximum partitions in a layout. At 65,536 the table of one class with n = 3 is below 1 MiB, and a thousand nodes still own about two
/// hundred partitions each, enough for an even balance.
pub const MAX_PARTITIONS: u32 = 65_536;

/// Default number of partitions: three hundred nodes own about forty each, and an idle partition costs next to nothing.
pub const DEFAULT_PARTITIONS: u32 = 4_096;

/// Maximum owners of one partition. Beyond seven, a quorum waits for more machines than it gains in safety.
pub const MAX_REPLICAS: u8 = 7;

/// Default number of owners of a partition: the smallest that keeps a majority after one failure.
pub const DEFAULT_REPLICAS: u8 = 3;

/// Maximum replication classes in one layout. Each costs a table of its own; a cluster needs a handful at most.
pub const MAX_CLASSES: usize = 16;

/// Maximum members of a layout: keeps the planner within seconds and a hostile layout body from costing much memory (tables name members by
/// 16 bits).
pub const MAX_MEMBERS: usize = 1_024;

/// Largest weight of a member. A ratio of 1,000 between the largest and the smallest machine is beyond any real
/// fleet.
pub const MAX_WEIGHT: u16 = 1_000;

/// Default weight: leaves room for machines a hundred times smaller and ten times larger.
pub const DEFAULT_WEIGHT: u16 = 100;

/// Longest zone name in bytes: the length of a DNS label, which is what operators name racks and zones after.
pub const MAX_ZONE_BYTES: usize = 63;

/// Longest zone name and machine name together, in bytes: they are encoded as one zone name, with a separator of ten bytes.
pub const MAX_ZONE_AND_MACHINE_BYTES: usize = MAX_ZONE_BYTES - 10;
