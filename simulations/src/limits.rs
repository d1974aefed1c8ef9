//! The limits of the simulator itself, each with its reason.

/// Nodes of one run. In most published failures three nodes were enough; the rest is for plans written by hand.
pub const MAX_NODES: u16 = 64;

/// Events of one run, after which it is stopped as endless. A long seed needs some thousands, and one that waits minutes for a change of the
/// layout a hundred times as many.
pub const MAX_EVENTS: u64 = 1_000_000;

/// Steps between an engine and its store that one input may cause. The clients that return after a power cut cause
/// some hundreds.
pub const MAX_STEPS_OF_A_TURN: u64 = 50_000;

/// Events of a round of reads after healing, for each key and node, before it counts as endless. A read of all owners
/// with its repair takes some tens.
pub const HEALED_EVENTS_PER_KEY_AND_NODE: u64 = 400;

/// Ticks in a row after healing without any other event. Idle machines look for work every half minute at most, and
/// the slowest message takes some ticks.
pub const VAIN_TICKS: u64 = 1_000;

/// Milliseconds within which all members must notice that one went or returned. With seven members: twelve probe
/// periods until it is probed, the probe, three periods of suspicion, and as much again for the news.
pub const NOTICE_WITHIN_MS: u64 = 30_000;

/// Seconds after healing within which every change must have ended. One takes a few, and on the slowest links and disks some tens.
pub const SETTLE_WITHIN_S: u64 = 180;

/// A swarm is broken if it misses a rare state in this many times the seeds that the state needs on average. By chance
/// that happens once in 485 million swarms.
pub const MISSED_AFTER: u64 = 20;

/// Contexts of one key that a client keeps, so that a write can use a stale one.
pub const CONTEXTS_KEPT: usize = 8;

/// Lines of the trace that a report shows for the key of a violation, unless the whole trace was asked for.
pub const TRACE_LINES: usize = 60;

/// Lines of the trace that are kept while a run is traced; older ones are dropped.
pub const TRACE_LINES_KEPT: usize = 20_000;

/// Runs that one shrinking may spend. Each takes some milliseconds, and most plans are small after a few hundred.
pub const SHRINK_RUNS: u32 = 2_000;

/// Nodes of a run that measures what size costs: as many as a layout can have.
pub const MAX_SCALE_NODES: u16 = kvorum_ring::limits::MAX_MEMBERS as u16;

/// Packets of a hundred that such a run may lose. Beyond that real connections break, which it does not model.
pub const MAX_SCALE_LOSS_PERCENT: u8 = 30;
