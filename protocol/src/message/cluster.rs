//! Messages for topology, node status, background tasks and repair.
//!
//! Clients need only [`TopologyDone`], for routing. The rest is for operators.
//!
//! A repair synchronises the replicas of a key or partition and reports their differences. A partition is repaired in steps, one request
//! each. The response gives the hash at which to continue, so a repair can be stopped and resumed without any state on the nodes.

use bytes::Bytes;
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};

use super::catalog::CatalogStatus;
use super::error::OwnerCause;
use super::redundancy::LargeValueStatus;
use super::request::RequestOptions;
use crate::certificate::CertificateErrors;
use crate::key::{BucketName, Key};
use crate::version::{Dot, SetDigest};

crate::wire_struct! {
    /// A member of the cluster.
    pub struct TopologyNode {
        /// Its id.
        pub id: NodeId,
        /// Its name, as the operator gave it.
        pub name: String,
        /// Its failure domain.
        pub zone: String,
        /// Its share of partitions relative to the other members.
        pub weight: u16,
        /// `host:port` that peers dial (UDP).
        pub peer_address: String,
        /// `host:port` that clients dial (TCP and UDP).
        pub client_address: String,
        /// `host:port` of its administration page.
        pub admin_address: String,
        /// Whether the responding node considers it up.
        pub up: bool,
    }
}

crate::wire_struct! {
    /// Identifies a layout.
    #[derive(Copy)]
    pub struct LayoutLabel {
        /// The generation, raised by each forced recovery.
        pub lineage: u64,
        /// The version within the generation.
        pub version: u64,
        /// The hash of the encoded layout.
        pub hash: LayoutHash,
    }
}

/// The BLAKE3 hash of an encoded layout.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct LayoutHash(pub [u8; 32]);

crate::wire_struct! {
    /// The cluster as the responding node knows it.
    pub struct TopologyDone {
        /// The cluster's name.
        pub cluster_name: String,
        /// The responding node.
        pub node: NodeId,
        /// All members, ascending by id.
        pub nodes: Vec<TopologyNode>,
        /// The layout's generation, version and hash.
        pub layout_name: LayoutLabel,
        /// The layout, as encoded by `kvorum-ring`.
        pub layout: Bytes,
        /// How many partitions it has.
        pub partitions: u32,
        /// Cluster time, in milliseconds since 1970; 0 until the node knows enough clocks, or runs an older release.
        pub time_ms: u64 = 0,
    }
}

impl std::fmt::Debug for LayoutHash {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        crate::context::write_hex(&self.0, formatter)
    }
}

crate::wire_newtype!(LayoutHash);

crate::wire_struct! {
    /// A peer as the responding node sees it.
    pub struct PeerStatus {
        /// The peer.
        pub node: NodeId,
        /// Its name.
        pub name: String,
        /// Whether it is believed up.
        pub up: bool,
        /// The 95th percentile of its response time in microseconds; 0 until there are enough samples.
        pub p95_us: u64 = 0,
        /// Hints that the responding node holds for it.
        pub hinted_keys: u64 = 0,
        /// The age of the oldest of those hints, in milliseconds.
        pub hinted_ms: u64 = 0,
        /// The peer may lack records, because the responding node already had some when the peer last became reachable.
        pub may_lack: bool = false,
        /// No anti-entropy round has completed since the peer last became reachable. Reported only by the node with the lower id.
        pub uncompared: bool = false,
        /// The peer may have writes that the responding node has refused because its disk was full.
        pub is_ahead: bool = false,
    }
}

crate::wire_enum! {
    /// The free-space status of a node's disk.
    #[derive(Copy)]
    pub enum DiskRoom {
        /// There is enough free space.
        1 = Enough,
        /// Writes are accepted, but may soon be refused.
        2 = Low,
        /// Writes are refused for lack of space.
        3 = Full,
    } else {
        /// Not known (0), or a state that a later version added.
        Unknown
    }
}

crate::wire_enum! {
    /// Why a node's disk does not accept new files, such as fragments of large values.
    #[derive(Copy, thiserror::Error)]
    pub enum DiskFault {
        /// The file system has no free inodes.
        #[error("the disk is out of inodes")]
        1 = NoInodes,
        /// The disk or a quota is full, or the free space is reserved for the log.
        #[error("the disk has no space for fragments")]
        2 = NoSpace,
        /// The file system is read-only.
        #[error("the file system is read-only")]
        3 = ReadOnly,
        /// The node may not write to the directory of its fragments.
        #[error("no permission to write fragments")]
        4 = NoPermission,
        /// Any other error. The node's log names it.
        #[error("fragment writes fail with an I/O error")]
        5 = Io,
    } else {
        /// A fault that a later version added.
        #[error("disk fault {0}")]
        Other
    }
}

crate::wire_struct! {
    /// A background task.
    pub struct TaskStatus {
        /// The task's name.
        pub name: String,
        /// Steps done.
        pub done: u64,
        /// The total number of steps, as far as known.
        pub total: u64,
        /// Whether it is paused.
        pub paused: bool,
        /// The name of an unreachable node that blocks the task.
        pub waits_for: Option<String> = None,
    }
}

crate::wire_struct! {
    /// One node's status and metrics.
    pub struct NodeStatus {
        /// The node.
        pub node: NodeId,
        /// Its name.
        pub name: String,
        /// The software's version.
        pub version: String,
        /// Identifies this run of the node's process.
        pub run: u64,
        /// Milliseconds since it started.
        pub uptime_ms: u64,
        /// Records in its index, including tombstones. Excludes `index_backlog`, whose entries may be new keys or updates.
        pub keys: u64,
        /// Bytes of its log.
        pub log_bytes: u64,
        /// Bytes of the log that are still needed.
        pub live_bytes: u64,
        /// Records that are not in the index yet.
        pub index_backlog: u64,
        /// Whether the node is rebuilding from its peers after data loss. Meanwhile its "not found" does not count.
        pub refilling: bool,
        /// Client requests answered since the start.
        pub requests: u64,
        /// Keys for which it holds hints.
        pub hinted_keys: u64 = 0,
        /// When its certificate expires, in milliseconds since 1970; 0 when it is not known.
        pub certificate_expires_at_ms: u64 = 0,
        /// Free bytes on the log's disk, or on the index's disk if only that is low on space. Meaningless if `disk` is unknown.
        pub disk_free_bytes: u64 = 0,
        /// Whether the free space is sufficient.
        pub disk: DiskRoom = DiskRoom::Unknown(0),
        /// How far its wall clock is ahead of cluster time; 0 if in sync or unknown.
        pub clock_ahead_ms: u64 = 0,
        /// How far its wall clock is behind cluster time; 0 if in sync or unknown.
        pub clock_behind_ms: u64 = 0,
        /// The memory that its index takes.
        pub index_bytes: u64 = 0,
        /// The index size at which it rejects new keys; 0 if unlimited or unknown.
        pub index_limit_bytes: u64 = 0,
        /// Why it cannot store fragments of large values; `None` when it can or that is not known.
        pub disk_fault: Option<DiskFault> = None,
        /// Problems with its certificates; `None` if there are none or the node does not report them.
        pub certificate_errors: Option<Box<CertificateErrors>> = None,
        /// Identifies the node's disk: it changes when the node starts without all its data. 0 from an older release.
        pub store: u64 = 0,
    }
}

crate::wire_struct! {
    /// The responding node's status, its view of its peers, and its tasks.
    pub struct StatusDone {
        /// Its own status.
        pub node: NodeStatus,
        /// Its peers, ascending by id.
        pub peers: Vec<PeerStatus>,
        /// Its background tasks.
        pub tasks: Vec<TaskStatus>,
        /// Partitions with fewer owners up than a default write needs.
        pub below_quorum: u32 = 0,
        /// Partitions with an owner down.
        pub degraded: u32 = 0,
        /// The redundancy of its large values; `None` from a release that does not report it.
        pub large: Option<LargeValueStatus> = None,
        /// Its copy of the catalog; `None` from a release without one. Boxed like `log`.
        pub catalog: Option<Box<CatalogStatus>> = None,
        /// The number of its records that were found corrupt, and are not repaired yet.
        pub corrupt_records: u64 = 0,
        /// The first of these records. Empty for an access token that may not read all buckets.
        pub corrupt_keys: Vec<CorruptKey> = Vec::new(),
        /// How far its log is synced; `None` from a release that does not report it. Boxed, because this is the largest response.
        pub log: Option<Box<LogStatus>> = None,
        /// The nodes that have left the cluster after handing all their data over. Nodes that were declared lost are not listed.
        pub departed: Vec<DepartedNode> = Vec::new(),
        /// The changes that were cancelled since its layout came into force. Each has used up a layout version.
        pub cancelled_changes: u32 = 0,
        /// `None` from an earlier release, and for an access token that may not read all buckets.
        pub long_histories: Option<Box<LongHistories>> = None,
    }
}

crate::wire_struct! {
    /// Some of a node's keys that are near the limit of their versions.
    pub struct LongHistories {
        /// The keys.
        pub keys: Vec<LongHistory>,
    }
}

crate::wire_struct! {
    /// A key that has used nine tenths of its room for versions, or for their metadata.
    pub struct LongHistory {
        /// Its bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The number of its versions and delete markers.
        pub versions: u32,
    }
}

crate::wire_struct! {
    /// A node that has left the cluster in order.
    pub struct DepartedNode {
        /// Its id.
        pub node: NodeId,
        /// The [disk](NodeStatus::store) whose data it handed over.
        pub store: u64,
    }
}

crate::wire_struct! {
    /// How far a node's log is synced. Sequence numbers are comparable only within one [run](NodeStatus::run).
    pub struct LogStatus {
        /// The sequence number of the newest write.
        pub newest: u64,
        /// Every write up to this sequence number is synced.
        pub synced: u64,
        /// How long the disk has hung on one batch of writes, in milliseconds; 0 unless the node takes it for hung.
        pub hung_ms: u64,
    }
}

crate::wire_struct! {
    /// The key of a corrupt record.
    #[derive(PartialOrd, Ord)]
    pub struct CorruptKey {
        /// Its bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The record has the archived contents of an old version, and the key's own record is not affected.
        pub is_old_version: bool = false,
    }
}

crate::wire_enum! {
    /// A kind of background work.
    #[derive(Copy, PartialOrd, Ord)]
    pub enum TaskKind {
        /// Hinted handoff: delivers hints to their owners.
        1 = Hints,
        /// Anti-entropy: replicas compare Merkle trees and exchange the records that differ.
        2 = Exchanges,
        /// Partitions are repaired on an operator's request.
        3 = Repairs,
        /// Tombstone GC: removes tombstones that are no longer needed.
        4 = Reclaims,
        /// Rebuild: a node that lost data fetches its records from the other owners.
        5 = Refills,
        /// All stored records are read to find damage.
        6 = Scrubs,
        /// Live records of old log segments are rewritten, so that the segments can be deleted.
        7 = Compactions,
        /// Corruption repair: restores damaged records from other owners.
        8 = Healings,
        /// A damaged index is rebuilt from the log. The node serves no requests meanwhile, so this cannot be paused.
        9 = Rebuilds,
        /// Fragment GC: frees the space of replaced large values and aborted uploads.
        10 = Collections,
        /// Fragment reconstruction: recomputes lost fragments from the remaining ones.
        11 = Mendings,
        /// Rebalancing: moves data to its owners under a new layout.
        12 = Moves,
    } else {
        /// A kind that a later version added.
        Other
    }
}

impl TaskKind {
    /// All kinds known to this release.
    pub const ALL: [TaskKind; 12] = [
        TaskKind::Hints,
        TaskKind::Exchanges,
        TaskKind::Repairs,
        TaskKind::Reclaims,
        TaskKind::Refills,
        TaskKind::Scrubs,
        TaskKind::Compactions,
        TaskKind::Healings,
        TaskKind::Rebuilds,
        TaskKind::Collections,
        TaskKind::Mendings,
        TaskKind::Moves,
    ];

    /// The stable name of the kind.
    pub fn name(self) -> &'static str {
        match self {
            TaskKind::Hints => "hints",
            TaskKind::Exchanges => "exchanges",
            TaskKind::Repairs => "repairs",
            TaskKind::Refills => "refills",
            TaskKind::Scrubs => "scrubs",
            TaskKind::Compactions => "compactions",
            TaskKind::Reclaims => "reclaims",
            TaskKind::Healings => "healings",
            TaskKind::Rebuilds => "rebuilds",
            TaskKind::Collections => "collections",
            TaskKind::Mendings => "mendings",
            TaskKind::Moves => "moves",
            TaskKind::Other(_) => "other",
        }
    }

    /// Whether the store runs this task itself, outside the node's scheduler.
    pub fn is_upkeep(self) -> bool {
        matches!(self, TaskKind::Scrubs | TaskKind::Compactions | TaskKind::Rebuilds)
    }

    /// Whether it can be paused.
    pub fn can_wait(self) -> bool {
        self != TaskKind::Rebuilds
    }

    /// Looks up a kind by its stable name.
    pub fn named(name: &str) -> Option<TaskKind> {
        TaskKind::ALL.into_iter().find(|kind| kind.name() == name)
    }
}

crate::wire_enum! {
    /// What a task is doing.
    #[derive(Copy)]
    pub enum TaskState {
        /// There is nothing to do.
        1 = Idle,
        /// It is running.
        2 = Running,
        /// It is throttled because client latency has risen.
        3 = Yielding,
        /// It is paused.
        4 = Paused,
        /// It is waiting for an unreachable node.
        5 = Waiting,
    } else {
        /// A state that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// Lists a node's background tasks, and may pause or resume some.
    pub struct TasksAsk {
        /// The kinds concerned; empty for all.
        pub kinds: Vec<TaskKind>,
        /// True pauses them until they are resumed or the node restarts; false resumes them; nil changes nothing.
        pub paused: Option<bool>,
    }
}

crate::wire_struct! {
    /// A background task of the responding node.
    pub struct Task {
        /// The kind of work.
        pub kind: TaskKind,
        /// The peer that the task works with, if any.
        pub peer: Option<NodeId>,
        /// The peer's name; empty if there is no peer.
        pub peer_name: String,
        /// The task's current state.
        pub state: TaskState,
        /// Progress: hints delivered, partitions for anti-entropy or a node rebuild, bytes for a scrub or compaction.
        pub done: u64,
        /// The total in the same unit; 0 if unknown.
        pub total: u64,
        /// Steps since the task began. A step is one record sent, received or individually compared.
        pub steps: u64,
        /// Recent steps per second; for a scrub or a compaction, bytes.
        pub per_s: u64,
        /// Milliseconds until it is done at this rate, if known.
        pub left_ms: Option<u64>,
    }
}

crate::wire_struct! {
    /// The background tasks of a node.
    pub struct TasksDone {
        /// One entry per kind and peer. An idle kind has a single entry.
        pub tasks: Vec<Task>,
        /// The shared rate limit: steps that all tasks together may begin per second.
        pub pace_per_s: u64,
        /// How often the limit was lowered since the node's start, because clients' requests took longer than usual.
        pub yields: u64,
        /// The floor of the rate limit, in bytes per second; nil from a release that cannot set one.
        pub floor_bytes_per_s: Option<u64> = None,
    }
}

crate::wire_struct! {
    /// Lists a node's hints, and may pause or resume their delivery.
    #[derive(Copy)]
    pub struct HintsAsk {
        /// True pauses delivery until it is resumed or the node restarts; false resumes it at once; nil changes nothing.
        pub paused: Option<bool>,
    }
}

crate::wire_struct! {
    /// A node's hints for one owner.
    pub struct TargetHints {
        /// The owner.
        pub node: NodeId,
        /// Its name.
        pub name: String,
        /// Whether the responding node considers it up.
        pub up: bool,
        /// Hinted keys.
        pub keys: u64,
        /// The approximate size of those hints, in the log and in memory.
        pub bytes: u64,
        /// Quorum hints, which count as copies because too few owners have the write.
        pub bearing: u64,
        /// The age of the oldest hint in milliseconds, capped at the node's uptime.
        pub oldest_ms: u64,
    }
}

crate::wire_struct! {
    /// A node's hints. The cumulative counters reset when the node restarts.
    pub struct HintsDone {
        /// Delivery is paused.
        pub paused: bool,
        /// Hinted keys, each counted once.
        pub keys: u64,
        /// Hints not read since startup, whose target owners are still unknown.
        pub unread: u64,
        /// Quorum hints, which count as copies because too few owners have the write.
        pub bearing: u64,
        /// Approximate bytes of quorum hints.
        pub bearing_bytes: u64,
        /// Approximate bytes of best-effort hints.
        pub spare_bytes: u64,
        /// Hints delivered.
        pub delivered: u64,
        /// Best-effort hints dropped because of their age.
        pub dropped: u64,
        /// Quorum hints rejected for lack of space.
        pub refused: u64,
        /// Hints lost to corruption: unreadable best-effort hints, and hints missing from a damaged log.
        pub damaged: u64,
        /// Totals per target owner, sorted by id. A hint counts for each of its targets. Unread and unreadable hints are excluded.
        pub targets: Vec<TargetHints>,
        /// Keys whose record could not be read. Reading is retried, and nothing is delivered until it succeeds.
        pub unreadable: u64 = 0,
        /// Bytes of unread hints, and of unreadable ones that may be quorum hints.
        pub unread_bytes: u64 = 0,
        /// Best-effort hints rejected for lack of space.
        pub spare_refused: u64 = 0,
    }
}

crate::wire_enum! {
    /// The state of tombstone GC for a partition at one owner.
    pub enum ReclaimState {
        /// Tombstones were found and await the next round.
        1 = Found,
        /// An earlier owner in the preference list is expected to run the GC round. If it does not, this node takes over later.
        2 = LeftTo {
            /// That owner.
            node: NodeId,
        },
        /// The owners are being durably synchronised.
        3 = Confirming,
        /// All owners have the tombstones, which must stay while a write that they deleted can still be retried.
        4 = Resting {
            /// Milliseconds left.
            left_ms: u64,
        },
        /// The nodes involved are draining their in-flight requests.
        5 = Settling,
        /// The tombstones are being removed.
        6 = Dropping,
        /// The last round was aborted because `node` is unreachable.
        7 = Away {
            /// The node.
            node: NodeId,
        },
        /// The last round was aborted because `node` timed out.
        8 = Silent {
            /// The node.
            node: NodeId,
        },
        /// The last round was aborted because `node` holds hints for the partition, which must be delivered first.
        9 = Hinted {
            /// The node.
            node: NodeId,
            /// The owners that they are for, as far as known.
            targets: Vec<NodeId>,
        },
        /// The last round was aborted because `node` received a hint during it, lost records, or is overloaded.
        10 = Disturbed {
            /// The node.
            node: NodeId,
        },
        /// The last round could not synchronise all owners.
        11 = Unconfirmed {
            /// An owner that may differ.
            node: Option<NodeId>,
        },
    } else {
        /// Something that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// The tombstones of a partition at one of its owners.
    pub struct WaitingTombstones {
        /// The replication class.
        pub class: ClassId,
        /// The partition.
        pub partition: PartitionId,
        /// Tombstones found by the last scan.
        pub count: u64,
        /// Whether the partition has more tombstones than `count`.
        pub more: bool,
        /// How long the partition has had tombstones in every scan, in milliseconds.
        pub for_ms: u64,
        /// The progress of tombstone GC, or what blocks it.
        pub state: ReclaimState,
    }
}

crate::wire_struct! {
    /// A node's tombstones. The cumulative counters reset when the node restarts.
    pub struct TombstonesDone {
        /// Whether new GC rounds are paused.
        pub paused: bool,
        /// Tombstones removed on this node.
        pub reclaimed: u64,
        /// Rounds that this node led and completed.
        pub rounds: u64,
        /// Rounds that were aborted.
        pub broken_off: u64,
        /// Partitions with tombstones, ascending.
        pub partitions: Vec<WaitingTombstones>,
    }
}

crate::wire_enum! {
    /// What is to be repaired.
    pub enum RepairTarget {
        /// One key. Any node forwards the request to an owner.
        1 = Key {
            /// Its bucket.
            bucket: BucketName,
            /// The key.
            key: Key,
        },
        /// One step of a partition repair, which visits keys in hash order. The request must be sent to an owner.
        2 = Partition {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// The hash at which the step begins: 0 at first, then [`RepairDone::next`].
            from: KeyHash,
        },
    }
}

crate::wire_struct! {
    /// Synchronises the replicas of a key or partition.
    pub struct Repair {
        /// What is repaired.
        pub target: RepairTarget,
        /// Only the deadline is used. Unfinished work is left for the next step.
        pub options: RequestOptions,
    }
}

crate::wire_enum! {
    /// The state of a key at one owner.
    #[derive(Copy)]
    pub enum RepairHolding {
        /// No record.
        1 = Nothing,
        /// A record.
        2 = Record {
            /// The number of live versions; 0 for a tombstone.
            values: u32,
            /// Bytes of the record.
            bytes: u64,
            /// The record's digest: equal for equal records.
            digest: SetDigest,
        },
        /// A record that it cannot read.
        3 = Damaged,
    }
}

crate::wire_struct! {
    /// What a repair found and did at one owner.
    #[derive(Copy)]
    pub struct RepairedOwner {
        /// The owner.
        pub node: NodeId,
        /// For a key repair, the owner's state beforehand; `None` if it did not respond.
        pub before: Option<RepairHolding>,
        /// Keys for which it received and durably stored missing data.
        pub given: u64,
        /// Bytes of their records.
        pub bytes: u64,
        /// Why it may still differ from the others; nil if it is durably in sync.
        pub cause: Option<OwnerCause>,
    }
}

crate::wire_struct! {
    /// The state of a large value's fragments, as found by a repair of its key.
    pub struct RepairedValue {
        /// The value's dot.
        pub dot: Dot,
        /// The number of parts; 0 for an archived version that no owner has intact.
        pub parts: u32,
        /// Parts with a fragment that no responding node has. The repair starts their reconstruction.
        pub lacking: u32,
        /// Those parts that have too few fragments for reconstruction.
        pub unreadable: u32,
        /// Members that may hold the missing fragments: they did not respond, or their disk failed a read.
        pub silent: Vec<NodeId>,
    }
}

impl RepairedValue {
    /// Whether a part cannot be read, and no member may still hold its missing fragments.
    pub fn is_lost(&self) -> bool {
        self.unreadable > 0 && self.silent.is_empty()
    }
}

crate::wire_struct! {
    /// What a repair found and did.
    pub struct RepairDone {
        /// Each owner, in preference order.
        pub owners: Vec<RepairedOwner>,
        /// For a key: the state of every owner without a `cause`, unless there were concurrent writes. Nil for a partition.
        pub after: Option<RepairHolding>,
        /// Keys that were compared.
        pub compared: u64,
        /// Keys that differed between owners.
        pub differing: u64,
        /// Keys that may still differ after the repair.
        pub left: u64,
        /// The hash at which the next step begins; nil after the last key.
        pub next: Option<KeyHash>,
        /// The key's large values. Nil for a partition, or if they could not be determined.
        pub large: Option<Vec<RepairedValue>> = None,
    }
}

impl RepairDone {
    /// Whether all owners are known to be durably in sync in the repaired range.
    pub fn all_agree(&self) -> bool {
        self.left == 0 && self.owners.iter().all(|owner| owner.cause.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::TaskKind;

    #[test]
    fn every_kind_is_found_by_its_name() {
        for kind in TaskKind::ALL {
            assert_eq!(TaskKind::named(kind.name()), Some(kind));
        }
        assert_eq!(TaskKind::named("other"), None);
    }
}
