//! The settings of a timed plan (`lifelike` in JSON).
//!
//! Plans from seeds search for bugs: their queues are tiny, their links are harsher than real ones, and their timings mean nothing. A timed
//! plan measures how long things take. Its nodes use production settings, work costs CPU time, links have a bandwidth and retransmit lost
//! packets, and clients choose nodes as the client libraries do. The same checkers apply to both.

use kvorum_node::limits::{GC_EVERY_MS, GC_REST_MS};
use serde::{Deserialize, Serialize};

use super::{DetectorPlan, DiskPlan, GcPlan, NetworkPlan, PLAN_FORMAT, Plan, Rule, Topology};

/// The settings that make a plan model real timings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The zone and weight of each node. Nodes without an entry get the defaults.
    pub placings: Vec<Placement>,
    /// The bucket's write quorum.
    pub w: u8,
    /// The CPU time for one message or request. Storing a record costs three times as much.
    pub cpu_us: u64,
    /// When loading the keys is finished and measuring begins.
    pub begins_at_us: u64,
    /// Present if the plan measures stale reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Probe>,
}

/// A node's zone and weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The number of its zone.
    pub zone: Option<u8>,
    /// Its weight.
    pub weight: Option<u16>,
}

/// A staleness probe: a read through a random owner after each acknowledged write. Its id is the write's id plus one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// How long after the acknowledgement it begins.
    pub after_us: u64,
    /// Its quorum.
    pub r: u8,
    /// The one-way delays between nodes. Each message draws one at random.
    pub delays_us: Vec<u64>,
}

impl GcPlan {
    /// The production settings.
    pub const fn of_production() -> Self {
        Self { every_ms: GC_EVERY_MS, rest_ms: GC_REST_MS }
    }
}

impl Plan {
    /// A timed plan without events, with these mean network and sync latencies.
    pub fn lifelike(
        seed: u64,
        topology: Topology,
        (network_us, disk_us): (u64, u64),
        timing: Timing,
    ) -> Self {
        Self {
            versioning: false,
            old_versions: false,
            placements: true,
            loses_notices: false,
            unverified_reads: true,
            metadata_reads: false,
            format: PLAN_FORMAT,
            seed,
            planted: None,
            note: None,
            expect: None,
            rule: Rule::Siblings,
            topology,
            spares: 0,
            machines: Vec::new(),
            network: NetworkPlan {
                minimum_us: network_us - network_us / 4,
                mean_us: network_us / 4,
                loss_ppm: 0,
                duplicate_ppm: 0,
                reorder_ppm: 0,
            },
            disk: DiskPlan { commit_us: disk_us, load_us: 100, index_us: 1_000, compact_us: 1_000 },
            detector: DetectorPlan { minimum_us: 0, mean_us: 0 },
            gossip: None,
            clocks: Vec::new(),
            through_codec: false,
            buggify: 0,
            shrink: 0,
            read_all_every_ms: 0,
            missed_keys_bytes: 0,
            stream_after_records: 0,
            watcher: None,
            heal_at_us: timing.begins_at_us,
            final_cut: None,
            index_loss: false,
            exchange_every_ms: 0,
            ask_clock_every_ms: 0,
            gc: None,
            explain_at_us: Vec::new(),
            sessions: None,
            over_budget: false,
            patience_us: 0,
            reach: Vec::new(),
            large: None,
            lifelike: Some(timing),
            catalog: None,
            events: Vec::new(),
        }
    }
}
