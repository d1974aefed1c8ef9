//! Estimates the cost of rebalancing: each node's data before and after, the bytes moved, the duration, and the lowest replica count.
//!
//! Nodes report only totals. Keys are hashed, so all partitions are assumed to be equally large. This is accurate for many small values. It
//! is rough for a few large ones, or if buckets with different replication factors differ much in size.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_node::bulk::Policy;
use kvorum_node::limits::STEPS_LEAST_PER_S;
use kvorum_ring::limits::DEFAULT_REPLICAS;
use kvorum_ring::{ClassId, Layout, NodeId, PartitionId, ReplicationClass};
use serde::Serialize;

use crate::state::classes::classes_in_use;
use crate::state::survey::{Load, Survey};

/// Records per second that a node receives or hands over: the rate of small records at the default floor.
pub(crate) const RECORDS_PER_S: u64 = 12_000;

/// Partitions per second that a node compares with three others at that floor, if their fingerprints differ.
const PARTITIONS_PER_S: u64 = 170;

/// At most one partition is assumed to differ for this many records that move. It fits `kv bench move join` under load.
const RECORDS_PER_DIFFERENCE: u64 = 20;

/// Bytes per second of large records and fragments that a node receives or hands over: the rate of fragment reconstruction.
pub(crate) const BYTES_PER_S: u64 = 40 << 20;

/// The rates of an idle node, which its CPU limits: `kv bench move` on two cores.
const IDLE_RATES: Rates =
    Rates { records_per_s: 80_000, bytes_per_s: 90 << 20, partitions_per_s: 8_000 };

/// The rates that an estimate assumes for each node.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Rates {
    pub(crate) records_per_s: u64,
    pub(crate) bytes_per_s: u64,
    partitions_per_s: u64,
}

impl Rates {
    /// Whether these are the rates of the floor, which the nodes exceed while their clients' latency allows it.
    pub(crate) fn is_floor(self) -> bool {
        self != IDLE_RATES
    }

    /// Scales the rates at the default floor to the lowest limit of any node.
    fn of(survey: &Survey) -> Rates {
        let limits = survey.loads.values().map(|it| it.steps_per_s.unwrap_or(STEPS_LEAST_PER_S));
        let steps_per_s = limits.min().unwrap_or(STEPS_LEAST_PER_S);
        let scaled =
            |rate: u64, idle| (rate.saturating_mul(steps_per_s) / STEPS_LEAST_PER_S).clamp(1, idle);
        Rates {
            records_per_s: scaled(RECORDS_PER_S, IDLE_RATES.records_per_s),
            bytes_per_s: scaled(BYTES_PER_S, IDLE_RATES.bytes_per_s),
            partitions_per_s: scaled(PARTITIONS_PER_S, IDLE_RATES.partitions_per_s),
        }
    }
}

/// The duration of a change without data, which is the time to agree on three epochs.
const CONSENSUS_TIME: Duration = Duration::from_secs(1);

/// The cost of a change.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Cost {
    /// The members of either layout, sorted by name.
    pub(crate) nodes: Vec<NodeCost>,
    pub(crate) moved_records: u64,
    /// Includes both records and fragments.
    pub(crate) moved_bytes: u64,
    pub(crate) time: Duration,
    pub(crate) rates: Rates,
    /// The replica counts of each replication class that a bucket uses.
    pub(crate) copies: Vec<Copies>,
}

/// A quantity before and after the change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Both {
    pub(crate) before: u64,
    pub(crate) after: u64,
}

/// What a change means for one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeCost {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) is_lost: bool,
    /// The partitions that it owns in the default replication class.
    pub(crate) partitions: Both,
    pub(crate) record_bytes: Both,
    pub(crate) fragment_bytes: Both,
    /// The bytes of records and fragments that it receives.
    pub(crate) incoming_bytes: u64,
    /// The free space of the log's disk.
    pub(crate) free_bytes: Option<u64>,
    /// The log's disk, and that of the fragments if it is another. Empty if their free space is unknown.
    pub(crate) disks: Vec<DiskCost>,
    /// Whether the keys that it receives take its index to the memory limit.
    pub(crate) fills_index: bool,
}

/// What a change means for one disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DiskCost {
    pub(crate) incoming_bytes: u64,
    pub(crate) free_bytes: u64,
}

impl DiskCost {
    /// The disks of a node that receives these bytes of records and of fragments.
    fn of_node(load: &Load, record_bytes: u64, fragment_bytes: u64) -> Vec<DiskCost> {
        let disk = |incoming_bytes, free_bytes| DiskCost { incoming_bytes, free_bytes };
        match (load.free_bytes, load.fragments_free_bytes) {
            (None, _) => Vec::new(),
            (Some(shared), None) => vec![disk(record_bytes + fragment_bytes, shared)],
            (Some(of_log), Some(of_fragments)) => {
                vec![disk(record_bytes, of_log), disk(fragment_bytes, of_fragments)]
            }
        }
    }
}

/// The replica counts of one replication class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Copies {
    /// The replication factor.
    pub(crate) n: u8,
    /// The lowest replica count of any partition during the change. Old replicas are dropped only after the new ones are complete.
    pub(crate) lowest: usize,
    /// The replica count afterwards.
    pub(crate) after: usize,
}

/// How many partitions' worth of records or fragments a node stores, receives and drops.
#[derive(Debug, Clone, Copy, Default)]
struct Share {
    held: f64,
    gained: f64,
    dropped: f64,
}

#[derive(Debug, Default)]
struct Shares(BTreeMap<NodeId, Share>);

/// The fraction of a partition's data that each node stores.
type Holders = BTreeMap<NodeId, f64>;

impl Shares {
    /// Each owner holds all records of a partition.
    fn of_records(before: &Layout, after: &Layout, classes: &[ReplicationClass]) -> Shares {
        let mut shares = Shares::default();
        for class in classes {
            shares.add(before, after, |layout, partition| {
                let row = layout.preference(class.id(), partition);
                row.iter().flat_map(|row| row.owners()).map(|node| (node, 1.0)).collect()
            });
        }
        shares
    }

    /// A partition's fragments are spread evenly over its preference list, or by zone. With only one or two nodes, each stores four of
    /// the six fragments, enough to decode a value alone.
    fn of_fragments(before: &Layout, after: &Layout) -> Shares {
        let mut shares = Shares::default();
        let [old, new] = [before, after].map(|it| Policy::new(it, |_| false, DEFAULT_REPLICAS));
        shares.add(before, after, |layout, partition| {
            let row = layout.preference(ClassId(0), partition);
            let mut nodes: Vec<NodeId> = row.iter().flat_map(|row| row.nodes()).collect();
            let policy = if std::ptr::eq(layout, before) { &old } else { &new };
            if policy.full.zone {
                nodes = policy.holders(6, &nodes);
            }
            let part = if nodes.len() <= 2 { 4.0 / 6.0 } else { 1.0 / nodes.len() as f64 };
            let mut row = Holders::new();
            nodes.iter().for_each(|node| *row.entry(*node).or_default() += part);
            row
        });
        shares
    }

    fn add(
        &mut self,
        before: &Layout,
        after: &Layout,
        row: impl Fn(&Layout, PartitionId) -> Holders,
    ) {
        for partition in before.partitions().partitions() {
            let (old, new) = (row(before, partition), row(after, partition));
            let part = |row: &Holders, node| row.get(node).copied().unwrap_or(0.0);
            for (node, held) in &old {
                let share = self.0.entry(*node).or_default();
                share.held += held;
                share.dropped += (held - part(&new, node)).max(0.0);
            }
            for (node, held) in &new {
                self.0.entry(*node).or_default().gained += (held - part(&old, node)).max(0.0);
            }
        }
    }

    /// How much of a quantity each node stores, gains and drops. Gains are estimated from the mean of the nodes that have all their data.
    fn flows(&self, survey: &Survey, metric: fn(&Load) -> u64) -> BTreeMap<NodeId, Flow> {
        let complete =
            self.0.iter().filter(|(_, share)| share.held > 0.0).filter_map(|(node, share)| {
                let load = survey.loads.get(node).filter(|load| !load.is_rebuilding)?;
                Some((metric(load) as f64, share.held))
            });
        let (sum, held) = complete.fold((0.0, 0.0), |all, one| (all.0 + one.0, all.1 + one.1));
        let mean = if held > 0.0 { sum / held } else { 0.0 };
        let flow = |(node, share): (&NodeId, &Share)| {
            let held = survey.loads.get(node).map_or(0, metric);
            let part = if share.held > 0.0 { share.dropped / share.held } else { 0.0 };
            let (gained, dropped) = ((share.gained * mean).round(), (held as f64 * part).round());
            (*node, Flow { held, gained: gained as u64, dropped: dropped as u64 })
        };
        self.0.iter().map(flow).collect()
    }
}

/// A [`Share`] in records or bytes.
#[derive(Debug, Clone, Copy, Default)]
struct Flow {
    held: u64,
    gained: u64,
    dropped: u64,
}

impl Flow {
    fn both(self) -> Both {
        Both { before: self.held, after: (self.held + self.gained).saturating_sub(self.dropped) }
    }
}

impl Cost {
    /// The cost of going from the current layout to `target`.
    pub(crate) fn of(survey: &Survey, target: &Layout, is_lost: impl Fn(NodeId) -> bool) -> Cost {
        let layout = &survey.cluster.layout;
        let shares = Shares::of_records(layout, target, &classes_in_use(layout, &survey.buckets));
        let records = shares.flows(survey, |load| load.records);
        let bytes = shares.flows(survey, |load| load.record_bytes);
        let index = shares.flows(survey, |load| load.index_bytes);
        let fragments =
            Shares::of_fragments(layout, target).flows(survey, |load| load.fragment_bytes);
        let mut ids: Vec<NodeId> =
            layout.members().iter().chain(target.members()).map(|member| member.id).collect();
        ids.sort();
        ids.dedup();
        let node = |id: NodeId| {
            let of = |flows: &BTreeMap<NodeId, Flow>| flows.get(&id).copied().unwrap_or_default();
            NodeCost {
                id,
                name: survey.cluster.name_of(id),
                is_lost: is_lost(id),
                partitions: Both { before: owned(layout, id), after: owned(target, id) },
                record_bytes: of(&bytes).both(),
                fragment_bytes: of(&fragments).both(),
                incoming_bytes: of(&bytes).gained + of(&fragments).gained,
                free_bytes: survey.loads.get(&id).and_then(|load| load.free_bytes),
                disks: survey.loads.get(&id).map_or(Vec::new(), |load| {
                    DiskCost::of_node(load, of(&bytes).gained, of(&fragments).gained)
                }),
                fills_index: survey.loads.get(&id).is_some_and(|load| {
                    let gained = of(&index).gained;
                    gained > 0 && (1..=load.index_bytes + gained).contains(&load.index_limit_bytes)
                }),
            }
        };
        let mut nodes: Vec<NodeCost> = ids.into_iter().map(node).collect();
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        // Nodes work in parallel, and the three phases are sequential: copying, handing over, moving fragments.
        let seconds = |flows: &BTreeMap<NodeId, Flow>, metric: fn(&Flow) -> u64, per_s: u64| {
            flows.values().map(metric).max().unwrap_or(0) / per_s
        };
        let rates = Rates::of(survey);
        let step = |metric| {
            seconds(&records, metric, rates.records_per_s).max(seconds(
                &bytes,
                metric,
                rates.bytes_per_s,
            ))
        };
        let last = seconds(&fragments, |flow| flow.gained.max(flow.dropped), rates.bytes_per_s);
        let partitions = nodes.iter().map(|it| it.partitions.before.abs_diff(it.partitions.after));
        let moved = records.values().map(|flow| flow.gained.max(flow.dropped)).max().unwrap_or(0);
        let partitions = partitions.max().unwrap_or(0).min(moved / RECORDS_PER_DIFFERENCE);
        let moving = step(|flow| flow.gained) + step(|flow| flow.dropped) + last;
        let time = Duration::from_secs(moving + 2 * partitions / rates.partitions_per_s);
        Cost {
            moved_records: records.values().map(|flow| flow.gained).sum(),
            moved_bytes: nodes.iter().map(|node| node.incoming_bytes).sum(),
            time: CONSENSUS_TIME + time,
            rates,
            copies: copies(survey, target, is_lost),
            nodes,
        }
    }
}

/// The number of partitions that a node owns in the default replication class.
pub(crate) fn owned(layout: &Layout, node: NodeId) -> u64 {
    layout.owned_by(node, ClassId(0)).count() as u64
}

fn copies(survey: &Survey, target: &Layout, is_lost: impl Fn(NodeId) -> bool) -> Vec<Copies> {
    let layout = &survey.cluster.layout;
    let is_complete = |node: &NodeId| {
        !is_lost(*node) && !survey.loads.get(node).is_some_and(|load| load.is_rebuilding)
    };
    let of_class = |class: ReplicationClass| {
        let partitions = layout.partitions().partitions();
        let rows = partitions.filter_map(|partition| layout.preference(class.id(), partition));
        let now = rows.map(|row| row.owners().filter(is_complete).count()).min().unwrap_or(0);
        let after = usize::from(class.n()).min(target.members().len());
        Copies { n: class.n(), lowest: now.min(after), after }
    };
    classes_in_use(layout, &survey.buckets).into_iter().map(of_class).collect()
}

#[cfg(test)]
mod tests {
    use kvorum_ring::NodeId;

    use super::{Both, Copies, Cost};
    use crate::state::sample::{GIB, layout_of, survey};

    fn gib(before: u64, after: u64) -> Both {
        Both { before: before * GIB, after: after * GIB }
    }

    #[test]
    fn a_fourth_node_takes_a_quarter_of_the_records_and_of_the_fragments() {
        let mut survey = survey(3, 1);
        (1..=3).for_each(|node| {
            survey.loads.get_mut(&NodeId(node)).expect("a load").fragment_bytes = 8 * GIB
        });
        let cost = Cost::of(&survey, &layout_of(&survey, &[1, 2, 3, 4]), |_| false);
        let (old, new) = (&cost.nodes[0], &cost.nodes[3]);
        assert_eq!(
            (old.partitions, old.record_bytes),
            (Both { before: 64, after: 48 }, gib(40, 30))
        );
        assert_eq!((old.fragment_bytes, old.incoming_bytes), (gib(8, 6), 0));
        assert_eq!((new.record_bytes, new.fragment_bytes), (gib(0, 30), gib(0, 6)));
        assert_eq!((cost.moved_bytes, cost.moved_records), (36 * GIB, 750_000));
        assert_eq!(cost.copies, [Copies { n: 3, lowest: 3, after: 3 }]);
        assert_eq!(cost.time.as_secs(), 1 + 768 + 256 + 153);
    }

    #[test]
    fn the_node_with_the_lowest_limit_decides_the_rate() {
        for (lowest, records_per_s) in
            [(None, 12_000), (Some(2_048), 24_000), (Some(50_000), 80_000)]
        {
            let mut survey = survey(3, 1);
            survey.loads.values_mut().for_each(|load| load.steps_per_s = Some(50_000));
            survey.loads.get_mut(&NodeId(2)).expect("a load").steps_per_s = lowest;
            let cost = Cost::of(&survey, &layout_of(&survey, &[1, 2, 3, 4]), |_| false);
            assert_eq!(cost.rates.records_per_s, records_per_s);
        }
    }

    #[test]
    fn a_replacement_gets_the_lost_nodes_data_and_a_replica_is_missing_until_then() {
        let mut survey = survey(3, 1);
        survey.loads.remove(&NodeId(2));
        let cost = Cost::of(&survey, &layout_of(&survey, &[1, 3, 4]), |node| node == NodeId(2));
        assert_eq!((cost.nodes[1].is_lost, cost.nodes[3].record_bytes), (true, gib(0, 40)));
        assert_eq!(cost.copies, [Copies { n: 3, lowest: 2, after: 3 }]);
    }
}
