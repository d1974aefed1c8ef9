//! The limits of the simulator itself, each with its reason.

/// Nodes of one run. In most published failures three nodes were enough; the rest is for plans written by hand.
pub const MAX_NODES: u16 = 64;

/// The number of events after which a run counts as non-terminating. A long seed needs a few thousand, or a hundred times more if it waits
/// minutes for a layout change.
pub const MAX_EVENTS: u64 = 1_000_000;

/// Steps between an engine and its store that one input may cause. The clients that return after a power cut cause a few hundred.
pub const MAX_STEPS_OF_A_TURN: u64 = 50_000;

/// Events of a round of reads after healing, for each key and node, before it counts as endless. A read of all owners with its repair takes
/// a few dozen.
pub const HEALED_EVENTS_PER_KEY_AND_NODE: u64 = 400;

/// Ticks in a row after healing without any other event. Idle machines look for work every half minute at most, and
/// the slowest message takes some ticks.
pub const VAIN_TICKS: u64 = 1_000;

/// Milliseconds within which all members must detect a failure or return. With seven members: twelve periods until the node is probed, the
/// probe, three periods of suspicion, and as long again for dissemination.
pub const NOTICE_WITHIN_MS: u64 = 30_000;

/// Seconds after healing within which every change must have ended. One takes a few, and on the slowest links and disks a few dozen.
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

/// The maximum nodes of a scale run: as many as a layout can have.
pub const MAX_SCALE_NODES: u16 = kvorum_ring::limits::MAX_MEMBERS as u16;

/// The maximum packet loss of a scale run. Above it real connections break, which is not modelled.
pub const MAX_SCALE_LOSS_PERCENT: u8 = 30;

/// Events that a timed plan may take beyond [`MAX_EVENTS`], per plan event and per node-second.
pub const EVENTS_PER_STEP: u64 = 1_000;

/// The maximum duration of a scenario: one hour. Each idle second costs a few hundred events.
pub const MAX_TIME_US: u64 = 3_600_000_000;

/// The maximum requests per second of a scenario: several times the capacity of a few nodes.
pub const MAX_RATE: u32 = 200_000;

/// The maximum requests of a scenario. Each is kept until the end, and takes about ten events.
pub const MAX_REQUESTS: u64 = 300_000;

/// The maximum requests with sets and counters, where each response is compared with all earlier requests.
pub const MAX_MERGED_REQUESTS: u64 = 20_000;

/// Keys of a scenario.
pub const MAX_KEYS: u16 = 20_000;

/// Keys times requests of a scenario: the oracle has a few bits for each pair.
pub const MAX_KEYS_TIMES_REQUESTS: u64 = 1_000_000_000;

/// MiB that a scenario may write. The simulated disks hold each copy twice in memory.
pub const MAX_WRITTEN_MIB: u64 = 256;

/// The maximum repetitions of one step.
pub const MAX_REPETITIONS: u64 = 1_000;

/// The maximum occurrences of all steps together. Each is checked against all earlier ones.
pub const MAX_INCIDENTS: usize = 4_000;

/// Microseconds by which a step may delay a packet or a sync. More is a cut, or a disk that hangs.
pub const MAX_DELAY_US: u64 = 10_000_000;

/// The maximum packet loss of a step. Above it real connections break.
pub const MAX_LOSS_PERCENT: u8 = MAX_SCALE_LOSS_PERCENT;

/// The log segment size in a scenario: the smallest allowed, so that a full disk has an effect within seconds.
pub const SEGMENT_MIB: u32 = 1;

/// The interval at which a scenario samples the cluster.
pub const LOOK_EVERY_US: u64 = 250_000;

/// How long after its acknowledgement a write is ignored when copies are counted, because the last owner may still be storing it.
pub const SETTLED_US: u64 = 1_000_000;

/// The maximum keys that one sample examines.
pub const KEYS_WATCHED: usize = 1_024;

/// How long after the end of a scenario the simulator waits for the cluster to become complete by itself, in microseconds.
pub const COMPLETE_WITHIN_US: u64 = 600_000_000;

/// The points of a time series: about the width of its plot.
pub const MOMENTS: u64 = 400;

/// The hedge delay of the client libraries, after which they also ask another node.
pub const CLIENT_PATIENCE_US: u64 = 300_000;

/// How long the client libraries avoid an unreachable node.
pub const CLIENT_REST_US: u64 = 500_000;

/// The maximum first backoff of the client libraries.
pub const CLIENT_BACKOFF_US: u64 = 20_000;

/// The number of retries of the client libraries.
pub const CLIENT_RETRIES: u8 = 15;

/// The timeout of the requests that measure staleness: long enough never to expire.
pub const PROBE_TIMEOUT_US: u64 = 60_000_000;

/// Writes of one run that measures stale reads. The oracle's cost grows with their square.
pub const PROBES_PER_RUN: u32 = 2_000;

/// Trials of the model of stale reads: enough for a hundredth of a percent.
pub const MODEL_TRIALS: u32 = 200_000;

/// The longest round trip allowed in a latency file. Above it, nodes consider each other unresponsive.
pub const MAX_ROUND_TRIP_US: u64 = 2_000_000;
