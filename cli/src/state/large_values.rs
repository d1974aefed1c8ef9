//! Cluster-wide statistics on large values: their disk usage, how many are at risk or lost, and which failures they survive.

use std::collections::BTreeMap;

use kvorum_node::bulk::{Policy, Tolerance};
use kvorum_protocol::limits::{LARGE_VALUE_COPIES, PIECE_BYTES};
use kvorum_protocol::message::{LargeValueStatus, ValueCount};
use kvorum_protocol::{BucketName, BucketSettings};
use kvorum_ring::limits::DEFAULT_REPLICAS;
use kvorum_ring::{ClassId, Layout, NodeId, Preference};
use serde::Serialize;

use crate::state::classes::classes_in_use;
use crate::terminal::output::units;

/// Large-value totals over all nodes that report them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Totals {
    pub(crate) fragments: u64,
    pub(crate) bytes: u64,
    /// The largest number of unchecked values on any one node.
    pub(crate) unchecked: u64,
    pub(crate) at_risk: u64,
    pub(crate) lost: u64,
}

impl Totals {
    pub(crate) fn of(nodes: &[LargeValueStatus]) -> Totals {
        // Exactly one node counts each value, but it may not have checked it yet. So the total is at least what any node knows of.
        let values = |count: fn(&LargeValueStatus) -> ValueCount| {
            let counted: u64 = nodes.iter().map(|node| count(node).counted).sum();
            let most_known = nodes.iter().map(|node| count(node).known).max().unwrap_or(0);
            counted.max(most_known)
        };
        Totals {
            fragments: nodes.iter().map(|node| node.fragments).sum(),
            bytes: nodes.iter().map(|node| node.bytes).sum(),
            unchecked: nodes.iter().map(|node| node.unchecked).max().unwrap_or(0),
            at_risk: values(|node| node.at_risk),
            lost: values(|node| node.lost),
        }
    }

    /// `large values: 429.2 MiB in 360 fragments; 2 below full redundancy, 0 lost; kv repair ls lists them`.
    ///
    /// The nodes count the values at risk only after they have noticed that a node is down.
    pub(crate) fn line(&self, have_all_answered: bool) -> String {
        let bytes = units::bytes(self.bytes);
        let fragments = units::plural(self.fragments, "fragment");
        let at_risk = units::count(self.at_risk);
        let lost = units::count(self.lost);
        let advice = if self.at_risk + self.lost > 0 { "; kv repair ls lists them" } else { "" };
        let risk = match have_all_answered || self.at_risk > 0 {
            true => format!("{at_risk} below full redundancy"),
            false => "redundancy unknown".to_owned(),
        };
        let caveat = if have_all_answered {
            ""
        } else {
            ", not counting nodes that are down or not upgraded"
        };
        // Nodes estimate the size every few seconds.
        let size = if self.bytes > 0 { format!("{bytes} in ") } else { String::new() };
        format!("large values: {size}{fragments}{caveat}; {risk}, {lost} lost{advice}")
    }
}

/// The number of partitions whose large values may be unreadable without the `missing` nodes. Nodes that are `gone` hold no fragments.
pub(crate) fn unreadable_partitions(
    layout: &Layout,
    is_gone: impl Fn(NodeId) -> bool,
    is_missing: impl Fn(NodeId) -> bool,
) -> usize {
    let policy = Policy::new(layout, is_gone, DEFAULT_REPLICAS);
    let is_unreadable = |list: &Preference<'_>| {
        let missing: Vec<NodeId> = list.nodes().filter(|node| is_missing(*node)).collect();
        !policy.tolerates(&missing)
    };
    preference_lists(layout).filter(is_unreadable).count()
}

/// The preference list of each partition, in the first replication class.
fn preference_lists(layout: &Layout) -> impl Iterator<Item = Preference<'_>> {
    let partitions = layout.partitions().partitions();
    partitions.filter_map(move |partition| layout.preference(ClassId(0), partition))
}

/// The fault tolerance and storage overhead of large values at full redundancy, in buckets with replication factor `n`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub(crate) struct Survival {
    pub(crate) n: u8,
    /// How many arbitrary nodes can be lost without losing a value.
    pub(crate) nodes: usize,
    /// Whether values also survive the loss of any one zone, as an alternative to `nodes` nodes.
    pub(crate) zone: bool,
    /// Whether they survive the loss of any one machine. Absent if no node names its machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) machine: Option<bool>,
    /// The most space that a new value takes, as a multiple of its size.
    pub(crate) space: f64,
}

impl Survival {
    /// One entry for each of the buckets' replication factors that supports large values.
    pub(crate) fn of(
        layout: &Layout,
        buckets: &BTreeMap<BucketName, BucketSettings>,
        is_gone: impl Fn(NodeId) -> bool,
    ) -> Vec<Survival> {
        let classes = classes_in_use(layout, buckets);
        let factors = classes.iter().map(|class| class.n()).filter(|n| *n >= LARGE_VALUE_COPIES);
        let survival = |n| {
            let policy = Policy::new(layout, &is_gone, n);
            let overheads = preference_lists(layout).take(LISTS_SAMPLED).filter_map(|list| {
                let nodes: Vec<NodeId> = list.nodes().filter(|node| !is_gone(*node)).collect();
                let coding = policy.coding(&nodes, PIECE_BYTES)?;
                Some(coding.fragments() as f64 / f64::from(coding.data))
            });
            // The policy's failure domain is either a zone or a machine.
            let Tolerance { nodes, zone: survives_domain } = policy.full;
            let machine = layout.has_machines().then_some(survives_domain);
            let zone = survives_domain && !policy.is_by_machine();
            Survival { n, nodes, zone, machine, space: overheads.fold(1.0, f64::max) }
        };
        factors.map(survival).collect()
    }

    /// One line per entry, such as `large values survive the loss of any one node; new ones take 1.5 times their size`.
    pub(crate) fn lines(all: &[Survival]) -> Vec<String> {
        let line = |Survival { n, nodes, zone, machine, space }: &Survival| {
            let buckets =
                if all.len() > 1 { format!(" in buckets with n = {n}") } else { String::new() };
            let nodes = match nodes {
                0 => "no node",
                1 => "any one node",
                _ => "any two nodes",
            };
            let domain = match machine {
                _ if *zone => " or any one zone",
                Some(true) => " or any one machine",
                Some(false) => ", but not of a machine",
                None => "",
            };
            let space = (space * 100.0).round() / 100.0;
            format!(
                "large values{buckets} survive the loss of {nodes}{domain}; new ones take {space} times their size"
            )
        };
        all.iter().map(line).collect()
    }
}

/// The number of preference lists sampled for the storage overhead. The lists differ only in their choice among equivalent nodes and zones.
const LISTS_SAMPLED: usize = 64;

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::{LargeValueStatus, ValueCount};

    use super::{Survival, Totals};
    use crate::state::sample::survey;

    #[test]
    fn a_value_that_several_nodes_know_to_be_at_risk_counts_once() {
        let node = |known, counted| LargeValueStatus {
            at_risk: ValueCount { known, counted },
            ..LargeValueStatus::default()
        };
        assert_eq!(Totals::of(&[node(5, 4), node(5, 2)]).at_risk, 6);
        assert_eq!(Totals::of(&[node(0, 0), node(5, 0)]).at_risk, 5, "the first has yet to look");
    }

    #[test]
    fn the_tolerance_is_that_of_the_nodes_that_are_left() {
        let survey = survey(6, 0);
        let lines = |gone: u128| {
            Survival::lines(&Survival::of(&survey.cluster.layout, &survey.buckets, |node| {
                node.0 <= gone
            }))
        };
        assert!(lines(0)[0].ends_with("loss of any two nodes; new ones take 1.5 times their size"));
        assert!(lines(4)[0].ends_with("loss of any one node; new ones take 2 times their size"));
    }
}
