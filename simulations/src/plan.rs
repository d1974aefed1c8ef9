//! The plan of a run: everything that the code under test does not decide.
//!
//! A seed expands to a plan (see [`crate::expand`]). A plan can be printed, edited, shrunk and replayed. Times are
//! virtual microseconds from the start. Nodes, keys and clients are numbers from 0. The plan's seed determines the
//! random streams of the run (message delays, what a crashed disk keeps), so a plan and the code together determine
//! every bit of the run.

mod catalog;
mod changes;
mod protection;
mod timing;

use kvorum_protocol::limits::SESSION_VERSIONS;
use serde::{Deserialize, Serialize};

pub use catalog::{
    CatalogEvent, CatalogKey, CatalogMoment, CatalogPlan, CatalogStep, CatalogTrigger,
    HISTORY_BUCKET, HistoryAction,
};
pub use changes::{Moment, Move, Operator, Step, Trigger};
pub use protection::{LockAction, PlannedRetention, PutKind, UsageAction};
pub use timing::{Placement, Probe, Timing};
// Aliases for the names under which these types were released.
#[doc(hidden)]
pub use self::{Placement as Placing, Timing as Lifelike, Trigger as Ambush};

use crate::violation::Property;

/// The format number of a saved plan.
pub const PLAN_FORMAT: u32 = 1;

/// The plan of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// Must be [`PLAN_FORMAT`].
    pub format: u32,
    /// The seed of all random streams of the run.
    pub seed: u64,
    /// The planted bug that is enabled, by name; needs the `planted` feature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planted: Option<String>,
    /// In a saved plan: why it is kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// In a saved plan of a planted bug: the property that it violates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<Property>,
    /// The merge rule of the one bucket.
    #[serde(default, skip_serializing_if = "Rule::is_siblings")]
    pub rule: Rule,
    /// Whether that bucket, if its rule is `consensus`, has versioning enabled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub versioning: bool,
    /// With versioning: whether some puts add their version beneath the newest one, as the copy of a history does.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub old_versions: bool,
    /// With large values: whether holders record and compare placements. If not, they visit every value in every round.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub placements: bool,
    /// With placements: whether all notices of replaced values are lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub loses_notices: bool,
    /// With large values: whether a client that reads whole pieces through a node verifies them in place of their holders.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unverified_reads: bool,
    /// Whether most gets ask only for metadata. Most values are then too long to be read for it, whatever size their operation names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub metadata_reads: bool,
    /// The size of the cluster.
    pub topology: Topology,
    /// The number of spares: the last nodes, which start outside the layout. They serve clients, but store nothing until they join.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub spares: u16,
    /// The number of each node's machine. A node without one has a machine to itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub machines: Vec<Option<u8>>,
    /// The links' behaviour outside of faults.
    pub network: NetworkPlan,
    /// How disks behave.
    pub disk: DiskPlan,
    /// The delay of failure detectors.
    pub detector: DetectorPlan,
    /// Present if the production membership machines detect failures; otherwise detection is modelled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gossip: Option<GossipPlan>,
    /// The clocks of the nodes, one entry for each node; missing ones are exact.
    #[serde(default)]
    pub clocks: Vec<ClockPlan>,
    /// Whether peer messages are encoded and decoded on their way. Slower, but checks the codec.
    pub through_codec: bool,
    /// Shrinks the stores' buffers and queues, so that rare code paths run often: from 0 (the usual size) to 3 (the smallest).
    pub buggify: u8,
    /// A seed that reduces the page sizes, batch sizes and intervals of engines and stores; 0 for the usual ones.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub shrink: u64,
    /// The interval between a node's gets that ask all owners; 0 if every get does.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub read_all_every_ms: u64,
    /// A node's memory for keys that other owners have missed; 0 disables catch-up.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub missed_keys_bytes: u64,
    /// The missing records after which a copy is streamed in log order; 0 disables that, and fingerprints.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub stream_after_records: u64,
    /// A client that watches the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watcher: Option<WatcherPlan>,
    /// When all faults end and the healed phase begins.
    pub heal_at_us: u64,
    /// If set, the run ends with a power cut that does this damage to all indexes, and every record is then read again. Before the cut, the
    /// simulator removes the tombstones on which all owners agree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub final_cut: Option<IndexDamage>,
    /// Whether, before the last power cut, open indexes lose entries and the logs are compacted.
    #[serde(default)]
    pub index_loss: bool,
    /// The anti-entropy interval during faults; 0 disables anti-entropy.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub exchange_every_ms: u64,
    /// The interval at which a node asks each peer for its clock, in milliseconds. With 0, every node uses only its own clock.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ask_clock_every_ms: u64,
    /// The timing of tombstone GC, which is disabled if this is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "reclaim")]
    pub gc: Option<GcPlan>,
    /// Moments during faults at which `why` requests for all keys are sent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub explain_at_us: Vec<u64>,
    /// If set, every client uses a session whose token has room for this many versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sessions: Option<u8>,
    /// Whether wipes may destroy the last copy of an acknowledged write. The checkers then excuse the loss of exactly those writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub over_budget: bool,
    /// The hedge delay, after which a client also sends the operation to the next node; 0 disables hedging.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub patience_us: u64,
    /// The nodes that each client can reach during faults. A client without an entry reaches all nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reach: Vec<Vec<u16>>,
    /// Present if clients store large values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub large: Option<LargePlan>,
    /// Present in a timed plan, which measures how long things take.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifelike: Option<Timing>,
    /// A second run, which tries the catalog of buckets and tokens. It is played if the first violates nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub catalog: Option<CatalogPlan>,
    /// Operations and faults in the order of their times.
    pub events: Vec<PlanEvent>,
}

/// A client that watches the bucket. It polls and reads in turns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WatcherPlan {
    /// A node's memory for recently changed keys.
    pub buffer_bytes: u16,
    /// The capacity of the client's queue.
    pub queue_keys: u16,
    /// It starts this many turns late.
    pub late_turns: u8,
    /// It restarts from its saved state in this turn; 0 for never.
    pub restart_turn: u8,
    /// Which of its requests are slow: 1 for polls, 2 for the pages of scans, 3 for reads, 0 for none.
    pub slow: u8,
}

/// The merge rule of a plan's bucket, and what puts and deletes do under it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// Puts and deletes write and delete values.
    #[default]
    Siblings,
    /// Puts and deletes are increments, each by a different amount.
    Counter,
    /// A put adds its operation id to the key's set. A delete removes the few ids that precede its own.
    Set,
    /// Last write wins. Puts and deletes replace the latest value.
    LossyLww,
    /// Contexts stand for conditions, and `Nothing` for "if absent". Without `large`, uploads have no fragments, and each operation looks up
    /// their states.
    Consensus,
    /// Puts and deletes each change a counter, a set and a register in the key's map.
    Map,
    /// Puts and deletes assign their operation ids to the key's register.
    Register,
}

impl Rule {
    const fn is_siblings(&self) -> bool {
        matches!(self, Self::Siblings)
    }
}

fn is_zero<Number: Default + PartialEq>(number: &Number) -> bool {
    *number == Number::default()
}

/// The size of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// The number of nodes, at least 1.
    pub nodes: u16,
    /// The replication factor.
    pub replicas: u8,
    /// The number of partitions, a power of two.
    pub partitions: u32,
    /// The number of keys in the workload.
    pub keys: u16,
    /// The number of clients.
    pub clients: u16,
}

/// The links' behaviour outside of faults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPlan {
    /// The minimum delay of a message.
    pub minimum_us: u64,
    /// The mean of the exponentially distributed delay above the minimum.
    pub mean_us: u64,
    /// Messages lost per million, each independently.
    pub loss_ppm: u32,
    /// Messages delivered twice per million.
    pub duplicate_ppm: u32,
    /// Messages per million that may overtake others. All others on a link stay in order.
    pub reorder_ppm: u32,
}

/// How disks behave.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskPlan {
    /// Mean time of a commit: append and sync of one batch.
    pub commit_us: u64,
    /// Mean time of a read that misses memory.
    pub load_us: u64,
    /// Mean time of an update of the index.
    pub index_us: u64,
    /// Mean time of one step of compaction.
    pub compact_us: u64,
}

/// The delay of failure detectors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetectorPlan {
    /// The minimum time to detect a peer's failure or return.
    pub minimum_us: u64,
    /// The mean of the exponentially distributed time above the minimum.
    pub mean_us: u64,
}

/// The timing of tombstone GC.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcPlan {
    /// Milliseconds between two searches for tombstones.
    pub every_ms: u64,
    /// The grace period of a tombstone, in milliseconds.
    pub rest_ms: u64,
}

/// How large values are split and maintained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LargePlan {
    /// The size of a piece in bytes.
    pub piece_bytes: u32,
    /// The number of pieces in a part.
    pub part_pieces: u32,
    /// Milliseconds between two fragment maintenance rounds.
    pub round_ms: u64,
    /// Milliseconds that a node may be down before its fragments are reconstructed.
    pub away_ms: u64,
    /// The number of zones, assigned to the nodes round-robin; 0 for none.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub zones: u8,
}

impl LargePlan {
    /// The size of a part in bytes.
    pub const fn part_bytes(&self) -> u32 {
        self.piece_bytes * self.part_pieces
    }
}

/// The node that fails and returns after healing, which all others must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipPlan {
    /// The node.
    pub node: u16,
    /// Whether it dies; otherwise it is cut off from all others.
    pub dies: bool,
}

/// The wall clock of one node. All monotonic clocks show virtual time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockPlan {
    /// The error at the start, in milliseconds.
    pub offset_ms: i64,
    /// The drift, in parts per million.
    pub drift_ppm: i32,
}

/// An operation or a fault with its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanEvent {
    /// The virtual time of the event.
    pub at_us: u64,
    /// The action at that time.
    #[serde(flatten)]
    pub action: Action,
}

/// What a plan event does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    /// A client sends an operation.
    Operation(Operation),
    /// A fault begins.
    Fault(Fault),
    /// An operator asks for a change of the cluster.
    Operator(Operator),
    /// Sets a trigger: an action that waits for a moment of a layout change.
    Ambush(Trigger),
    /// An operator runs `kv repair`.
    Repair(ManualRepair),
    /// An operator runs a command for large values.
    Inspect(Inspection),
}

/// An operator's command for large values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inspection {
    /// The node that is asked.
    pub node: u16,
    /// The key, if the command is about one.
    pub key: u16,
    /// The command.
    pub kind: InspectionKind,
}

/// The kinds of [`Inspection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InspectionKind {
    /// `kv repair key`, including the key's large values.
    RepairValues,
    /// `kv repair ls` on one node.
    ListAtRisk,
    /// `kv uploads ls`. The answer must be exact, so the cluster must be quiet.
    ListUploads,
    /// Discards the parts of the key's last abandoned upload, and tries the same with its values.
    DiscardParts,
    /// The node searches for abandoned uploads. The clocks must be right.
    AbortOldUploads {
        /// The age from which an upload counts as abandoned.
        age_ms: u64,
    },
}

/// A manual repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualRepair {
    /// The key.
    pub key: u16,
    /// The owner that is asked: its place in the key's preference list, modulo the number of owners.
    pub owner: u8,
    /// Whether all keys of that partition are compared.
    pub whole_partition: bool,
}

/// An operation of a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Unique in the plan, and embedded in the written value. A batch uses `id`, `id + 1` and so on, one for each key.
    pub id: u32,
    /// The client.
    pub client: u16,
    /// The node that is asked first.
    pub node: u16,
    /// The kind of operation.
    pub kind: OperationKind,
    /// The quorum: r of a read, w of a write.
    pub quorum: u8,
    /// Whether it is strict: no fallbacks, repair before the response.
    pub strict: bool,
    /// The request's deadline.
    pub timeout_us: u64,
    /// How often the client retries at another node under the same operation id.
    #[serde(default)]
    pub retries: u8,
}

/// The kinds of operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "op")]
pub enum OperationKind {
    /// Reads a key.
    Get {
        /// The key.
        key: u16,
    },
    /// Writes a key.
    Put {
        /// The key.
        key: u16,
        /// What the write replaces.
        replaces: ContextChoice,
        /// The size of the value in bytes, at least 4.
        size: u32,
        /// The time to live of the value, in milliseconds.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: u16,
        /// What the delete replaces.
        replaces: ContextChoice,
    },
    /// Lists the bucket's keys, one page.
    List {
        /// The maximum number of keys on the page.
        limit: u16,
        /// The key after which the page begins.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<u16>,
        /// Whether the page may leave out partitions that cannot be read.
        #[serde(default)]
        partial: bool,
        /// Whether keys are grouped into common prefixes, with the digit 1 as the delimiter.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        rolls_up: bool,
        /// Whether a quorum of owners is asked.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        quorum: bool,
    },
    /// Writes several keys at once, each as `latest`.
    BatchPut {
        /// The keys.
        keys: Vec<u16>,
        /// The size of each value in bytes, at least 4.
        size: u32,
    },
    /// Reads several keys at once.
    BatchGet {
        /// The keys.
        keys: Vec<u16>,
    },
    /// Stores a large value: begins an upload, sends its parts, and finishes it.
    Upload {
        /// The key.
        key: u16,
        /// What the value replaces.
        replaces: ContextChoice,
        /// Bytes of the value. An empty value is an ordinary put.
        size: u32,
        /// How it ends.
        #[serde(default)]
        end: UploadEnd,
        /// Whether it resumes the key's last interrupted upload, with the same value.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        resumes: bool,
        /// Whether each request is also sent to another node.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        doubled: bool,
        /// Whether the client erasure-codes the pieces and sends the fragments to their holders. Otherwise a node does.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        direct: bool,
    },
    /// Reads a key, and then all bytes of its large values, or a range of them.
    Read {
        /// The key.
        key: u16,
        /// Where the range begins and ends, in thousandths of a value.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        range: Option<(u32, u32)>,
        /// Whether the client reads directly from the fragment holders. Otherwise it reads through a node.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        direct: bool,
    },
}

/// How an upload ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UploadEnd {
    /// The client finishes it.
    #[default]
    Finished,
    /// The client aborts it after this many requests.
    Aborted(u16),
    /// The client disappears after this many requests.
    Broken(u16),
    /// The client finishes it while another client aborts it.
    Contested,
    /// The client waits this many microseconds before finishing it.
    Late(u64),
    /// The client is interrupted just before finishing, and resumes with a new upload.
    Resumed {
        /// The delay before it resumes.
        after_us: u64,
        /// Whether the client finishes with all its old parts, ignoring which of them the new upload took over.
        careless: bool,
    },
}

/// The context that a write sends, which determines the versions that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContextChoice {
    /// No context: the write replaces the coordinator's current versions.
    Latest,
    /// The write replaces nothing and becomes a sibling.
    Nothing,
    /// The client's newest context of the key; nothing if it has none.
    Held,
    /// One of the client's older contexts of the key; nothing if it has none.
    Stale,
    /// The client's context of another key: must be refused. `Latest` if it has none.
    Foreign,
    /// The client's context with a changed byte: must be refused. `Latest` if it has none.
    Forged,
}

impl Operation {
    /// The keys that the operation reads or writes, in order. None for a listing.
    pub fn keys(&self) -> &[u16] {
        match &self.kind {
            OperationKind::Get { key }
            | OperationKind::Put { key, .. }
            | OperationKind::Delete { key, .. }
            | OperationKind::Upload { key, .. }
            | OperationKind::Read { key, .. } => std::slice::from_ref(key),
            OperationKind::List { .. } => &[],
            OperationKind::BatchPut { keys, .. } | OperationKind::BatchGet { keys } => keys,
        }
    }

    /// Whether it transfers a large value, which takes several requests and needs `Plan::large`.
    pub const fn is_large(&self) -> bool {
        matches!(self.kind, OperationKind::Upload { .. } | OperationKind::Read { .. })
    }

    /// Whether it writes.
    pub const fn is_write(&self) -> bool {
        matches!(
            self.kind,
            OperationKind::Put { .. }
                | OperationKind::Delete { .. }
                | OperationKind::BatchPut { .. }
                | OperationKind::Upload { .. }
        )
    }

    /// The key after which a listing begins.
    const fn after(&self) -> Option<u16> {
        match self.kind {
            OperationKind::List { after, .. } => after,
            _ => None,
        }
    }
}

impl Plan {
    /// The plan as JSON, with one line for each setting and each event.
    pub fn to_json(&self) -> String {
        let pretty = serde_json::to_string_pretty(self).expect("a plan has only string keys");
        // Lines with more than `max_indent` spaces, and their closing brackets, join the previous line.
        let (mut json, mut max_indent) = ("{".to_owned(), 2);
        for line in pretty.lines().skip(1) {
            let content = line.trim_start();
            let indent = line.len() - content.len() + usize::from(content.starts_with(['}', ']']));
            json.extend(if indent > max_indent { [" ", content] } else { ["\n", line] });
            if content == "\"events\": [" {
                max_indent = 4;
            }
        }
        json
    }

    /// Reads a plan from JSON and validates it.
    pub fn from_json(text: &str) -> Result<Self, PlanError> {
        let plan: Self = serde_json::from_str(text).map_err(PlanError::Syntax)?;
        plan.validate()?;
        Ok(plan)
    }

    /// Whether some operator asks for a change.
    pub fn has_operators(&self) -> bool {
        self.events.iter().any(|event| matches!(event.action.bare(), Action::Operator(_)))
    }

    /// Checks the format, the topology, and the nodes, keys and clients that events refer to.
    pub fn validate(&self) -> Result<(), PlanError> {
        let topology = &self.topology;
        if self.format != PLAN_FORMAT {
            return Err(PlanError::Format(self.format));
        }
        let probe = self.lifelike.as_ref().and_then(|timing| timing.probe.as_ref());
        let sound = topology.nodes > self.spares
            && topology.nodes <= crate::limits::MAX_NODES
            && topology.keys > 0
            && topology.clients > 0
            && topology.replicas > 0
            && self.sessions.is_none_or(|room| usize::from(room) <= SESSION_VERSIONS)
            && self.gossip.is_none_or(|gossip| gossip.node < topology.nodes)
            && self.large.is_none_or(|large| large.piece_bytes > 0 && large.part_pieces > 0)
            && probe.is_none_or(|probe| !probe.delays_us.is_empty())
            && self.catalog.as_ref().is_none_or(CatalogPlan::is_valid)
            && topology.partitions.is_power_of_two();
        if !sound {
            return Err(PlanError::Topology);
        }
        for (index, event) in self.events.iter().enumerate() {
            let fits = match event.action.bare() {
                Action::Operation(operation) => {
                    operation.node < topology.nodes
                        && (self.large.is_some()
                            || self.rule == Rule::Consensus
                            || !operation.is_large())
                        && operation.client < topology.clients
                        && operation.keys().iter().all(|key| *key < topology.keys)
                        && operation.after().is_none_or(|key| key < topology.keys)
                }
                Action::Fault(Fault::OwnersAway { key, .. }) => *key < topology.keys,
                Action::Fault(Fault::Rot { key, .. }) if *key >= topology.keys => false,
                Action::Fault(fault) => fault.nodes().iter().all(|node| *node < topology.nodes),
                Action::Operator(operator) => {
                    operator.nodes().iter().all(|node| *node < topology.nodes)
                }
                Action::Ambush(_) => true,
                Action::Repair(repair) => repair.key < topology.keys,
                Action::Inspect(it) => it.node < topology.nodes && it.key < topology.keys,
            };
            if !fits {
                return Err(PlanError::Event(index));
            }
        }
        Ok(())
    }
}

/// Why a text is not a plan.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// The text is not JSON, or does not have the structure of a plan.
    #[error("not a plan: {0}")]
    Syntax(serde_json::Error),
    /// A format that this version does not know.
    #[error("this version does not support plan format {0}")]
    Format(u32),
    /// The topology cannot be built.
    #[error(
        "invalid topology: a plan needs at least one non-spare node, key, client and replica, and a partition count that is a power of two"
    )]
    Topology,
    /// An event names a node, key or client that does not exist.
    #[error("event {0} of the plan names a node, key or client that the topology does not have")]
    Event(usize),
}

/// What an index loses in a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IndexDamage {
    /// The index returns to its last durable state.
    Whole,
    /// The index keeps all entries, even unflushed ones, as when only the process is killed.
    Unflushed,
    /// The index returns to an older checkpoint.
    Stale,
    /// The index opens without an error, but is empty.
    Empty,
    /// A random subset of its entries is missing.
    Subset,
    /// The index fails to open.
    Refuses,
}

/// An injected fault. A lasting fault ends after its own duration, or at healing if that is earlier.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "fault")]
pub enum Fault {
    /// Messages from one node to another are lost, or in both directions.
    Cut {
        /// The sender.
        from: u16,
        /// The receiver.
        to: u16,
        /// Whether the other direction is cut as well.
        both: bool,
        /// How long.
        for_us: u64,
    },
    /// All messages to a node, from it, or both, are lost.
    Isolate {
        /// The node.
        node: u16,
        /// Whether messages to it are lost.
        inbound: bool,
        /// Whether messages from it are lost.
        outbound: bool,
        /// How long.
        for_us: u64,
    },
    /// Messages between two groups of nodes are lost.
    Bipartition {
        /// The nodes on one side.
        side: Vec<u16>,
        /// How long.
        for_us: u64,
    },
    /// A link delays all messages and then delivers them in one burst.
    Clog {
        /// The sender.
        from: u16,
        /// The receiver.
        to: u16,
        /// How long.
        for_us: u64,
    },
    /// A link loses, duplicates and reorders messages at rates of its own.
    Degrade {
        /// The sender.
        from: u16,
        /// The receiver.
        to: u16,
        /// Lost per million.
        loss_ppm: u32,
        /// Duplicated per million.
        duplicate_ppm: u32,
        /// Out of order per million.
        reorder_ppm: u32,
        /// How long.
        for_us: u64,
    },
    /// Some messages arrive a second time long after they were sent, or for the first time if they were lost.
    Late {
        /// Affected messages per million.
        ppm: u32,
        /// The longest delay.
        by_us: u64,
        /// How long the fault applies to newly sent messages.
        for_us: u64,
    },
    /// All links of a node take many times longer.
    SlowNode {
        /// The node.
        node: u16,
        /// The slowdown factor.
        factor: u32,
        /// How long.
        for_us: u64,
    },
    /// A connection breaks and is opened again at once. Messages under way in both directions are lost.
    Reset {
        /// One end.
        left: u16,
        /// The other end.
        right: u16,
    },
    /// The process dies and starts again.
    Crash {
        /// The node.
        node: u16,
        /// How long it is down.
        down_us: u64,
        /// Whether it dies within a disk operation, if one is under way.
        within_io: bool,
        /// What its index loses.
        index: IndexDamage,
    },
    /// The process dies shortly after it minted its `mints`-th dot from now on.
    CrashAfterMint {
        /// The node.
        node: u16,
        /// The number of mints until the crash, at least 1.
        mints: u32,
        /// The delay between that mint and the crash.
        delay_us: u64,
        /// How long it is down.
        down_us: u64,
        /// Whether it dies within a disk operation, if one is under way.
        #[serde(default)]
        within_io: bool,
    },
    /// All processes die at once, as in a power cut.
    PowerCut {
        /// How long they are down.
        down_us: u64,
        /// Whether each dies within a disk operation, if one is under way.
        #[serde(default)]
        within_io: bool,
        /// What the indexes lose.
        index: IndexDamage,
    },
    /// The first owners of a key die at once, as if their rack lost power.
    OwnersAway {
        /// The key.
        key: u16,
        /// The number of owners that die.
        owners: u8,
        /// How long they are down.
        down_us: u64,
    },
    /// All nodes that hold hints die at once, and start again on slow disks.
    FallbacksRestart {
        /// How long they are down.
        down_us: u64,
        /// How many times longer their disks take.
        factor: u32,
        /// How long the disks stay slow after the restart.
        slow_us: u64,
        /// Whether their files cannot be read for that time.
        #[serde(default)]
        unreadable: bool,
    },
    /// The process stops and continues, as with SIGSTOP and SIGCONT.
    Pause {
        /// The node.
        node: u16,
        /// How long.
        for_us: u64,
    },
    /// The process dies and its disk is erased. Skipped if that exceeds the fault budget.
    Wipe {
        /// The node.
        node: u16,
        /// How long it is down.
        down_us: u64,
    },
    /// The process dies and its metadata file is deleted. A plan with this fault and with `gossip` also gossips cluster metadata.
    LoseMetadata {
        /// The node.
        node: u16,
        /// How long it is down.
        down_us: u64,
    },
    /// One disk operation fails.
    DiskError {
        /// The node.
        node: u16,
        /// Which disk operation fails: 1 is the next one.
        after: u32,
        /// How it fails.
        error: DiskErrorKind,
        /// How long the node stays down if the error stops it.
        down_us: u64,
    },
    /// A bit of a record on the disk flips. Skipped if that would destroy the last durable copy of a write, or if
    /// nothing proves yet that the record was synced.
    Rot {
        /// The node.
        node: u16,
        /// The key.
        key: u16,
        /// The bit's offset in the record's frame, modulo the frame's length.
        bit: u32,
    },
    /// An operator replaces the disks of these nodes in turn, each as soon as the status says "healthy".
    ReplaceDisks {
        /// The nodes.
        nodes: Vec<u16>,
        /// How long each is down.
        down_us: u64,
        /// How long the operator keeps trying.
        for_us: u64,
    },
    /// An operator replaces the disks of these nodes in turn, each as soon as all nodes are ready.
    ReplaceDisksWhenReady {
        /// The nodes.
        nodes: Vec<u16>,
        /// How long each is down.
        down_us: u64,
        /// How long the operator keeps trying.
        for_us: u64,
    },
    /// A node's bulk machine, which serves large values, misses new epochs while its engine adopts them.
    StaleView {
        /// The node.
        node: u16,
        /// The duration.
        for_us: u64,
    },
    /// A bit of one of a node's fragments of large values flips. Skipped if it is beyond the fault budget.
    RotFragment {
        /// The node.
        node: u16,
        /// A number that selects the fragment and the bit.
        place: u32,
    },
    /// A node's disk has no room for fragments, but still has room for the log.
    FullDisk {
        /// The node.
        node: u16,
        /// How long.
        for_us: u64,
    },
    /// All disk operations of a node take many times longer.
    SlowDisk {
        /// The node.
        node: u16,
        /// The slowdown factor.
        factor: u32,
        /// How long.
        for_us: u64,
    },
    /// All file reads of a node fail, while writes succeed. The fault also ends when the process dies.
    Unreadable {
        /// The node.
        node: u16,
        /// How long.
        for_us: u64,
    },
    /// The wall clock of a node jumps.
    ClockJump {
        /// The node.
        node: u16,
        /// How far, in milliseconds.
        by_ms: i64,
    },
    /// The process stops gracefully, so that its peers notice at once, and restarts.
    Stop {
        /// The node.
        node: u16,
        /// How long it is down.
        down_us: u64,
        /// What its index loses.
        index: IndexDamage,
    },
    /// In a timed plan: a link loses packets, which are then retransmitted.
    Lossy {
        /// The sender.
        from: u16,
        /// The receiver.
        to: u16,
        /// Lost per million.
        ppm: u32,
        /// How long.
        for_us: u64,
    },
    /// In a timed plan: everything on a link takes longer.
    Far {
        /// The sender.
        from: u16,
        /// The receiver.
        to: u16,
        /// The added delay.
        by_us: u64,
        /// How long.
        for_us: u64,
    },
    /// Each commit of a node takes longer.
    SlowSync {
        /// The node.
        node: u16,
        /// The added delay.
        by_us: u64,
        /// How long.
        for_us: u64,
    },
    /// No file of a node can grow. Preallocated and freed space remains usable.
    NoRoom {
        /// The node.
        node: u16,
        /// How long.
        for_us: u64,
    },
    /// A node considers a healthy peer down.
    Suspect {
        /// The node.
        observer: u16,
        /// The peer.
        target: u16,
        /// How long.
        for_us: u64,
    },
}

/// How a disk operation fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DiskErrorKind {
    /// An input or output error.
    Io,
    /// No space is left.
    Full,
    /// A write is cut short.
    Short,
    /// One read returns a wrong bit.
    FlippedRead,
}

impl Fault {
    /// A crash that loses only memory and unsynced writes.
    pub fn restart(node: u16, down_us: u64) -> Self {
        Self::Crash { node, down_us, within_io: false, index: IndexDamage::Whole }
    }

    /// The nodes that the fault names.
    pub fn nodes(&self) -> Vec<u16> {
        match self {
            Self::Cut { from, to, .. }
            | Self::Clog { from, to, .. }
            | Self::Lossy { from, to, .. }
            | Self::Far { from, to, .. }
            | Self::Degrade { from, to, .. } => {
                vec![*from, *to]
            }
            Self::Reset { left, right } => vec![*left, *right],
            Self::Suspect { observer, target, .. } => vec![*observer, *target],
            Self::Isolate { node, .. }
            | Self::SlowNode { node, .. }
            | Self::Crash { node, .. }
            | Self::CrashAfterMint { node, .. }
            | Self::Pause { node, .. }
            | Self::Wipe { node, .. }
            | Self::LoseMetadata { node, .. }
            | Self::DiskError { node, .. }
            | Self::Rot { node, .. }
            | Self::RotFragment { node, .. }
            | Self::StaleView { node, .. }
            | Self::FullDisk { node, .. }
            | Self::SlowDisk { node, .. }
            | Self::Unreadable { node, .. }
            | Self::Stop { node, .. }
            | Self::SlowSync { node, .. }
            | Self::NoRoom { node, .. }
            | Self::ClockJump { node, .. } => vec![*node],
            Self::Bipartition { side: nodes, .. }
            | Self::ReplaceDisks { nodes, .. }
            | Self::ReplaceDisksWhenReady { nodes, .. } => nodes.clone(),
            Self::PowerCut { .. }
            | Self::OwnersAway { .. }
            | Self::FallbacksRestart { .. }
            | Self::Late { .. } => Vec::new(),
        }
    }
}
