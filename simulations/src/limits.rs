//! The limits of the simulator itself, each with its reason.

/// The maximum nodes of a run. Most published failures needed only three; larger clusters are for handwritten plans.
pub const MAX_NODES: u16 = 64;

/// The number of events after which a run counts as non-terminating. A long seed needs a few thousand, or a hundred times more if it waits
/// minutes for a layout change.
pub const MAX_EVENTS: u64 = 1_000_000;

/// The maximum steps between an engine and its store for one input. The clients that return after a power cut cause a few hundred.
pub const MAX_STEPS_OF_A_TURN: u64 = 50_000;

/// The maximum events per key and node in a round of reads after healing. A read of all owners, with its repair, takes a few dozen.
pub const HEALED_EVENTS_PER_KEY_AND_NODE: u64 = 400;

/// The maximum consecutive ticks after healing without any other event. Idle machines look for work at most every half minute, and the
/// slowest message takes several ticks.
pub const VAIN_TICKS: u64 = 1_000;

/// Milliseconds within which all members must detect a failure or return. With seven members: twelve periods until the node is probed, the
/// probe, three periods of suspicion, and as long again for dissemination.
pub const NOTICE_WITHIN_MS: u64 = 30_000;

/// Seconds after healing within which all layout changes must finish. A change takes a few, or a few dozen on the slowest hardware.
pub const SETTLE_WITHIN_S: u64 = 180;

/// A swarm fails if it has not reached a rare state after this multiple of the expected number of seeds. By chance, that happens once in
/// 485 million swarms.
pub const MISSED_AFTER: u64 = 20;

/// Contexts of one key that a client keeps, so that a write can use a stale one.
pub const CONTEXTS_KEPT: usize = 8;

/// Lines of the trace that a report shows for the key of a violation, unless the whole trace was asked for.
pub const TRACE_LINES: usize = 60;

/// Lines of the trace that are kept while a run is traced; older ones are dropped.
pub const TRACE_LINES_KEPT: usize = 20_000;

/// The maximum runs spent on shrinking one plan. Each takes a few milliseconds, and most plans are small after a few hundred.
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

/// The maximum keys of a scenario.
pub const MAX_KEYS: u16 = 20_000;

/// The maximum product of a scenario's keys and requests. The oracle stores a few bits for each pair.
pub const MAX_KEYS_TIMES_REQUESTS: u64 = 1_000_000_000;

/// MiB that a scenario may write. The simulated disks hold each copy twice in memory.
pub const MAX_WRITTEN_MIB: u64 = 256;

/// The maximum repetitions of one step.
pub const MAX_REPETITIONS: u64 = 1_000;

/// The maximum occurrences of all steps together. Each is checked against all earlier ones.
pub const MAX_INCIDENTS: usize = 4_000;

/// The longest delay that a step may add to a packet or a sync. A longer one amounts to a cut link or a hung disk.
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

/// How long the simulator waits after a scenario for the cluster to recover by itself, in microseconds.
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

/// The number of trials of the staleness model: enough to resolve a hundredth of a percent.
pub const MODEL_TRIALS: u32 = 200_000;

/// The longest round trip allowed in a latency file. Above it, nodes consider each other unresponsive.
pub const MAX_ROUND_TRIP_US: u64 = 2_000_000;

/// The events per second that a cluster may spend on polling while a layout change waits for a blocked link.
pub const POLLING_EVENTS_PER_S: u64 = 1_000;
