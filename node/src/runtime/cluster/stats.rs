//! A snapshot of a node's state, from which status replies and metrics are built.

use std::rc::Rc;
use std::sync::Arc;

use kvorum_protocol::message::{CatalogStatus, CorruptKey, LongHistory, NodeStatus, TaskKind};
use kvorum_ring::NodeId;
use kvorum_store::{ShardStats, TargetHints};

use crate::catalog::BucketTable;
use crate::engine::{EngineStats, PeerStats, TaskFigures, UsageTable};
use crate::readiness::Quorums;
use crate::runtime::admission::AdmissionStats;
use crate::runtime::metrics::{LargeValues, Meters, ProcessUse};
use crate::runtime::storage::disk_space::Measured;

/// Traffic counters of the open connections to a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) pending_bytes: usize,
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
    pub(crate) sent_packets: u64,
    pub(crate) lost_packets: u64,
    pub(crate) congestion_events: u64,
}

/// A peer as the driver sees it.
#[derive(Clone, Debug)]
pub(crate) struct PeerState {
    pub(crate) node: NodeId,
    /// Believed up by the engine.
    pub(crate) up: bool,
    /// The failure detector considers it alive.
    pub(crate) alive: bool,
    /// This node held records when the peer last came up.
    pub(crate) may_lack: bool,
    /// Round trip on the requests connection in microseconds, while it is open.
    pub(crate) rtt_us: Option<u64>,
    /// The engine's statistics on its replies.
    pub(crate) answers: PeerStats,
    /// Frames dropped because its send buffer was full.
    pub(crate) dropped: u64,
    pub(crate) traffic: Traffic,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Detection {
    /// Times that the failure detector noticed a pause of this process.
    pub(crate) irregularities: u64,
    /// This node's recent lateness, which extends the timeout for suspects.
    pub(crate) lateness: u64,
    /// Peers that may be down.
    pub(crate) suspects: usize,
}

/// Partition availability as seen by this node. Each partition counts in its least available class.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PartitionCounts {
    pub(crate) all: u32,
    /// Partitions with at least one owner down.
    pub(crate) degraded: u32,
    /// Partitions without a majority of their owners up.
    pub(crate) below_quorum: u32,
}

#[derive(Clone)]
pub(crate) struct Snapshot {
    /// The node's own status. Its name is filled in from the view.
    pub(crate) node: NodeStatus,
    /// Cluster time, once it is known.
    pub(crate) time_ms: Option<u64>,
    /// Ascending by id, without this node.
    pub(crate) peers: Vec<PeerState>,
    pub(crate) engine: EngineStats,
    pub(crate) catalog: CatalogStatus,
    /// The usage of all buckets if this node collects it, and their settings.
    pub(crate) usage: (Option<Arc<UsageTable>>, Arc<BucketTable>),
    pub(crate) store: ShardStats,
    /// The first of the store's records in doubt.
    pub(crate) corrupt_keys: Vec<CorruptKey>,
    pub(crate) long_histories: Vec<LongHistory>,
    /// Space on the disks of the log and the index.
    pub(crate) disks: Measured,
    /// Hints by target owner, ascending by id.
    pub(crate) hinted: Vec<TargetHints>,
    /// Unreadable logs that were set aside.
    pub(crate) set_aside: Rc<[String]>,
    /// Background work.
    pub(crate) tasks: Vec<TaskFigures>,
    /// Steps of background work since startup, by kind.
    pub(crate) steps: Vec<(TaskKind, u64)>,
    pub(crate) process: ProcessUse,
    /// The runtime's live counters.
    pub(crate) meters: Rc<Meters>,
    pub(crate) admission: AdmissionStats,
    /// Client connections.
    pub(crate) clients: usize,
    pub(crate) detection: Detection,
    pub(crate) partitions: PartitionCounts,
    /// The partitions that count for readiness.
    pub(crate) quorums: Quorums,
    /// The node accepts clients.
    pub(crate) is_serving: bool,
    /// The node knows of an edit or an epoch that it cannot save.
    pub(crate) is_stalled_behind: bool,
    /// How long the disk of the log has hung, if it does.
    pub(crate) hung_ms: Option<u64>,
    /// The node has records of buckets that it no longer knows.
    pub(crate) has_lost_catalog: bool,
    /// The node's votes count only once an epoch names its store.
    pub(crate) awaits_vote: bool,
    /// A node that was declared lost is still in the layout.
    pub(crate) has_lost_member: bool,
    /// A graceful shutdown is in progress.
    pub(crate) is_stopping: bool,
}

impl Snapshot {
    /// Whether a node is up, this one included.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        node == self.node.node || self.peers.iter().any(|peer| peer.node == node && peer.up)
    }

    /// The state of this node's large values.
    pub(crate) fn large(&self) -> LargeValues {
        self.meters.fragments.get(self.disks.mean_fragment_bytes)
    }

    /// The number of hints for a node, and the age of the oldest in milliseconds.
    pub(crate) fn hinted_for(&self, node: NodeId) -> (u64, u64) {
        let hinted = self.hinted.iter().find(|hinted| hinted.target == node);
        hinted.map_or((0, 0), |hinted| (hinted.keys as u64, hinted.oldest_ms))
    }

    #[cfg(test)]
    fn sample_node() -> NodeStatus {
        NodeStatus {
            node: NodeId(1),
            name: String::new(),
            version: "0".to_owned(),
            run: 1,
            uptime_ms: 0,
            keys: 3,
            log_bytes: 0,
            live_bytes: 0,
            index_backlog: 0,
            refilling: false,
            requests: 0,
            hinted_keys: 0,
            certificate_expires_at_ms: 0,
            disk_free_bytes: 0,
            disk: kvorum_protocol::message::DiskRoom::Unknown(0),
            clock_ahead_ms: 0,
            clock_behind_ms: 0,
            index_bytes: 0,
            index_limit_bytes: 0,
            disk_fault: None,
            certificate_errors: None,
            store: 0,
        }
    }

    /// Node 1 of four, with all three peers up.
    #[cfg(test)]
    pub(crate) fn sample() -> Snapshot {
        let peer = |node| PeerState {
            node: NodeId(node),
            up: true,
            alive: true,
            may_lack: false,
            rtt_us: Some(100),
            answers: PeerStats::default(),
            dropped: 0,
            traffic: Traffic::default(),
        };
        Snapshot {
            node: Snapshot::sample_node(),
            time_ms: None,
            peers: (2..=4).map(peer).collect(),
            engine: EngineStats::default(),
            store: ShardStats::default(),
            disks: Measured::default(),
            hinted: Vec::new(),
            set_aside: Rc::new([]),
            tasks: Vec::new(),
            steps: vec![(TaskKind::Hints, 0)],
            process: ProcessUse::default(),
            meters: Rc::new(Meters {
                fragments: crate::runtime::metrics::FragmentCounts::ready().into(),
                ..Meters::default()
            }),
            admission: AdmissionStats::default(),
            clients: 1,
            detection: Detection::default(),
            partitions: PartitionCounts { all: 64, ..PartitionCounts::default() },
            quorums: Quorums { reached: 64, partitions: 64 },
            usage: (None, Default::default()),
            catalog: CatalogStatus {
                state: kvorum_protocol::message::CatalogState::Active,
                revision: 1,
                conflicts: Vec::new(),
                requires_encryption: false,
                encryption: None,
            },
            corrupt_keys: Vec::new(),
            long_histories: Vec::new(),
            is_serving: true,
            is_stalled_behind: false,
            hung_ms: None,
            has_lost_catalog: false,
            awaits_vote: false,
            has_lost_member: false,
            is_stopping: false,
        }
    }
}
