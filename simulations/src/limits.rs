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

/// Events that a lifelike plan may have beyond [`MAX_EVENTS`], for each of its own, and for each node and second.
pub const EVENTS_PER_STEP: u64 = 1_000;

/// Microseconds of a scenario: an hour. Every second of an idle cluster costs some hundred events.
pub const MAX_TIME_US: u64 = 3_600_000_000;

/// Requests a second of a scenario: several times what a few nodes serve.
pub const MAX_RATE: u32 = 200_000;

/// Requests of a scenario. Each is kept until the end, and takes some ten events.
pub const MAX_REQUESTS: u64 = 300_000;

/// The same with sets and counters, where each answer is held against all earlier requests.
pub const MAX_MERGED_REQUESTS: u64 = 20_000;

/// Keys of a scenario.
pub const MAX_KEYS: u16 = 20_000;

/// Keys times requests of a scenario: the oracle has a few bits for each pair.
pub const MAX_KEYS_TIMES_REQUESTS: u64 = 1_000_000_000;

/// MiB that a scenario may write. The simulated disks hold each copy twice in memory.
pub const MAX_WRITTEN_MIB: u64 = 256;

/// Times that one step of a scenario happens.
pub const MAX_REPETITIONS: u64 = 1_000;

/// Times that all steps of a scenario happen together. Each is checked against all earlier ones.
pub const MAX_INCIDENTS: usize = 4_000;

/// Microseconds by which a step may delay a packet or a sync. More is a cut, or a disk that hangs.
pub const MAX_DELAY_US: u64 = 10_000_000;

/// Packets of a hundred that a step may drop. Beyond that real connections break.
pub const MAX_LOSS_PERCENT: u8 = MAX_SCALE_LOSS_PERCENT;

/// MiB of a segment of the log in a scenario: the least that a node takes, so that a full disk is felt within seconds.
pub const SEGMENT_MIB: u32 = 1;

/// Microseconds between two looks at the cluster of a scenario.
pub const LOOK_EVERY_US: u64 = 250_000;

/// For so many microseconds after its acknowledgement a write may lack copies without counting: the last owner is still storing it.
pub const SETTLED_US: u64 = 1_000_000;

/// Keys that a look examines.
pub const KEYS_WATCHED: usize = 1_024;

/// How long after the end of a scenario the simulator waits for the cluster to become complete by itself, in microseconds.
pub const COMPLETE_WITHIN_US: u64 = 600_000_000;

/// Points of a plot over time: about as many as it is wide.
pub const MOMENTS: u64 = 400;

/// After how many microseconds the client libraries ask another node as well.
pub const CLIENT_PATIENCE_US: u64 = 300_000;

/// For how many microseconds they pass over a node that they could not reach.
pub const CLIENT_REST_US: u64 = 500_000;

/// Their longest first pause between two attempts, in microseconds.
pub const CLIENT_BACKOFF_US: u64 = 20_000;

/// Their attempts after the first.
pub const CLIENT_RETRIES: u8 = 15;

/// The deadline of the requests that measure stale reads, in microseconds: none may meet it.
pub const PROBE_TIMEOUT_US: u64 = 60_000_000;

/// Writes of one run that measures stale reads. The oracle's cost grows with their square.
pub const PROBES_PER_RUN: u32 = 2_000;

/// Trials of the model of stale reads: enough for a hundredth of a percent.
pub const MODEL_TRIALS: u32 = 200_000;

/// The longest round trip of a file of latencies, in microseconds. From about there on nodes take each other for silent.
pub const MAX_ROUND_TRIP_US: u64 = 2_000_000;
