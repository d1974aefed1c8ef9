//! Which failures a large value has to survive, and the coding and placement that follow from that.
//!
//! A value survives what its bucket survives: the loss of N / 2 nodes, and with three zones or more the loss of any one zone. That is the
//! *minimum*, without which no part is acknowledged. On six nodes or more a part is spread so that any two may be lost; that is its *full*
//! redundancy, which background work restores after an outage.
//!
//! A value that survives the loss of a zone survives that of a machine in it. With fewer than three zones, named machines take the place of
//! the zones, and "zone" in this module then means a machine.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::Coding;
use kvorum_protocol::message::Features;
use kvorum_ring::limits::DEFAULT_REPLICAS;
use kvorum_ring::{ClassId, Layout, NodeId, Zone};

use crate::bulk::maintenance::targets::Holdings;
use crate::engine::ClusterView;
use crate::engine::planted::Planted;

/// From this many nodes up, a value must survive the loss of any two.
const NODES_FOR_TWO: usize = 6;

/// From this many zones up, a value must survive the loss of any one.
const ZONES_FOR_ONE: usize = 3;

/// Data and parity fragments of new parts, the cheapest first. Fewer than three nodes get mirrors.
const CODINGS: [(u8, u8); 3] = [(4, 2), (3, 2), (2, 2)];

/// The failures that a value survives: the loss of any `nodes` nodes, or of any one zone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tolerance {
    /// The number of simultaneous node failures tolerated.
    pub nodes: usize,
    /// Whether all nodes of one zone may be lost, or of one machine if [`Policy::is_by_machine`].
    pub zone: bool,
}

/// The redundancy policy for the large values of one bucket in one layout.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Policy {
    /// The tolerance that a part needs before it is acknowledged.
    pub minimum: Tolerance,
    /// The tolerance at full redundancy.
    pub full: Tolerance,
    /// The zone of each node; empty unless a zone failure must be tolerated.
    zones: BTreeMap<NodeId, String>,
    is_by_machine: bool,
}

impl Policy {
    /// The policy for a bucket with replication factor `copies`. Removed nodes do not count.
    pub fn new(layout: &Layout, is_gone: impl Fn(NodeId) -> bool, copies: u8) -> Policy {
        let members = layout.members().iter().filter(|member| !is_gone(member.id));
        let names: BTreeSet<&str> = members.clone().map(|member| member.zone.name()).collect();
        let is_by_machine = names.len() < ZONES_FOR_ONE && layout.has_machines();
        let mut zones: BTreeMap<NodeId, String> =
            members.map(|it| (it.id, domain(it.id, &it.zone, is_by_machine))).collect();
        let (members, zone) = (zones.len(), count_zones(zones.values()) >= ZONES_FOR_ONE);
        zones.retain(|_, _| zone);
        let nodes = usize::from(copies / 2).min(members.saturating_sub(1));
        let full = if members >= NODES_FOR_TWO { nodes.max(2) } else { nodes };
        Policy {
            minimum: Tolerance { nodes, zone },
            full: Tolerance { nodes: full, zone },
            zones,
            is_by_machine,
        }
    }

    /// Whether machines take the place of zones in this policy.
    pub fn is_by_machine(&self) -> bool {
        self.is_by_machine
    }

    /// Whether a value at full redundancy survives the loss of these nodes.
    pub fn tolerates(&self, lost: &[NodeId]) -> bool {
        let is_one_zone = lost.iter().all(|node| self.zones.get(node) == self.zones.get(&lost[0]));
        lost.len() <= self.full.nodes || self.full.zone && is_one_zone
    }

    /// The policy for a bucket class. While a member runs an older release, its rules apply, because it would otherwise undo migrations.
    pub(crate) fn of(view: &ClusterView, class: ClassId, planted: Option<Planted>) -> Policy {
        let is_current = view.knows(Features::REDUNDANCY).is_ok();
        let class = view.layout().classes().find(|other| other.id() == class && is_current);
        let copies = class.map_or(DEFAULT_REPLICAS, |class| class.n());
        let mut policy = Policy::new(view.layout(), |node| view.epoch.gone.contains(&node), copies);
        let bug = if policy.is_by_machine {
            Planted::FragmentsIgnoreMachines
        } else {
            Planted::ZonesIgnored
        };
        if !is_current || bug.is_armed(planted) {
            (policy.minimum.zone, policy.full.zone) = (false, false);
            policy.zones.clear();
        }
        // Nodes that are leaving still hold fragments.
        for member in view.members.iter().filter(|_| policy.full.zone) {
            let former = view.epoch.former().and_then(|former| former.member(member.id));
            let zone = former.map_or(&member.zone, |former| &former.zone);
            policy
                .zones
                .entry(member.id)
                .or_insert_with(|| domain(member.id, zone, policy.is_by_machine));
        }
        policy
    }

    /// Whether full redundancy under `earlier` implies full redundancy under this policy.
    pub(crate) fn follows_from(&self, earlier: &Policy) -> bool {
        let is_same = |(node, zone)| earlier.zones.get(node).is_none_or(|before| before == zone);
        self.full.nodes <= earlier.full.nodes
            && (!self.full.zone || earlier.full.zone && self.zones.iter().all(is_same))
    }

    /// The tolerance to aim for when only `nodes` are available.
    pub(crate) fn within(&self, nodes: &[NodeId]) -> Tolerance {
        let wanted = if nodes.len() >= NODES_FOR_TWO { self.full } else { self.minimum };
        let zones = count_zones(nodes.iter().filter_map(|node| self.zones.get(node)));
        Tolerance { nodes: wanted.nodes.min(nodes.len().saturating_sub(1)), zone: zones > 1 }
    }

    /// The subsets of `nodes` whose joint failure must be tolerated. Returns at least one, which may be empty.
    pub(crate) fn failures(&self, tolerance: Tolerance, nodes: &[NodeId]) -> Vec<Vec<NodeId>> {
        let mut failures = vec![Vec::new()];
        for _ in 0..tolerance.nodes.min(nodes.len()) {
            let extended = failures.iter().flat_map(|lost: &Vec<NodeId>| {
                let later = nodes.iter().filter(|node| lost.last().is_none_or(|last| last < *node));
                later.map(|node| [&lost[..], &[*node]].concat())
            });
            failures = extended.collect();
        }
        let mut by_zone: BTreeMap<&String, Vec<NodeId>> = BTreeMap::new();
        for node in nodes.iter().filter(|_| tolerance.zone) {
            self.zones.get(node).inspect(|zone| by_zone.entry(*zone).or_default().push(*node));
        }
        failures.extend(by_zone.into_values());
        failures
    }

    /// Whether a part with these fragments can be read after every failure that is tolerated.
    pub(crate) fn survives(&self, tolerance: Tolerance, coding: Coding, held: &Holdings) -> bool {
        let nodes: Vec<NodeId> = held.keys().copied().collect();
        let is_enough = |lost: &Vec<NodeId>| left(held, lost).len() >= coding.data.into();
        self.failures(tolerance, &nodes).iter().all(is_enough)
    }

    /// Assigns a holder to each fragment: evenly over the zones if zones count, and evenly over the nodes within each.
    pub fn holders(&self, fragments: usize, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut holders: Vec<NodeId> = Vec::new();
        for _ in 0..fragments {
            let load = |node: &&NodeId| {
                let zone = self.zones.get(node);
                let beside = holders.iter().filter(|holder| self.zones.get(holder) == zone);
                (beside.count(), holders.iter().filter(|holder| holder == node).count())
            };
            let next = nodes.iter().min_by_key(load).copied();
            holders.extend(next);
        }
        holders
    }

    /// The most fragments that each node may hold. Without zones, it does not matter which nodes hold one more than the others.
    pub(crate) fn quotas(&self, fragments: usize, nodes: &[NodeId]) -> Vec<usize> {
        if !self.full.zone {
            return vec![fragments.div_ceil(nodes.len().max(1)); nodes.len()];
        }
        let holders = self.holders(fragments, nodes);
        nodes.iter().map(|node| holders.iter().filter(|holder| *holder == node).count()).collect()
    }

    /// The cheapest coding of a new part on these nodes. `None` if no coding gives the minimum tolerance.
    pub fn coding(&self, nodes: &[NodeId], piece_bytes: u32) -> Option<Coding> {
        let tolerance = self.within(nodes);
        let spread = CODINGS.into_iter().filter(|_| nodes.len() > 2);
        let mirrors = (0..nodes.len() as u8).map(|parity| (1, parity));
        let fits = |coding: &Coding| {
            let held = holdings((0..).zip(self.holders(coding.fragments(), nodes)));
            self.survives(tolerance, *coding, &held) && self.survives(self.minimum, *coding, &held)
        };
        spread.chain(mirrors).map(|(data, parity)| Coding { data, parity, piece_bytes }).find(fits)
    }
}

/// The name of a node's zone, or of its machine.
fn domain(node: NodeId, zone: &Zone, is_by_machine: bool) -> String {
    let name = if is_by_machine { zone.machine() } else { Some(zone.name()) };
    name.map_or_else(|| node.to_string(), str::to_owned)
}

fn count_zones<'a>(zones: impl Iterator<Item = &'a String>) -> usize {
    zones.collect::<BTreeSet<_>>().len()
}

/// Groups `(fragment, holder)` pairs by holder.
pub(crate) fn holdings(fragments: impl IntoIterator<Item = (u8, NodeId)>) -> Holdings {
    let mut held = Holdings::new();
    for (index, node) in fragments {
        held.entry(node).or_default().insert(index);
    }
    held
}

/// The distinct fragments that remain after losing some nodes.
pub(crate) fn left(held: &Holdings, lost: &[NodeId]) -> BTreeSet<u8> {
    let others = held.iter().filter(|(node, _)| !lost.contains(node));
    others.flat_map(|(_, held)| held).copied().collect()
}

#[cfg(test)]
pub(super) mod tests {
    use kvorum_protocol::Coding;
    use kvorum_ring::{Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass};

    use super::{Policy, Tolerance, holdings};

    /// The policy for nodes 0, 1, ..., with one letter of `zones` as each node's zone.
    pub(in crate::bulk) fn policy(zones: &str, copies: u8) -> Policy {
        let member = |(zone, id): (char, u128)| Member {
            zone: zone.to_string().parse().unwrap(),
            ..Member::new(NodeId(id))
        };
        let input = LayoutInput {
            lineage: 0,
            version: 1,
            partitions: PartitionCount::new(1).unwrap(),
            classes: vec![ReplicationClass::default()],
            members: zones.chars().zip(0..).map(member).collect(),
        };
        Policy::new(&Layout::plan(input, None).unwrap(), |_| false, copies)
    }

    fn coding(zones: &str, copies: u8, up: usize) -> Option<(u8, u8)> {
        let nodes: Vec<NodeId> = (0..up as u128).map(NodeId).collect();
        policy(zones, copies).coding(&nodes, 1).map(|coding| (coding.data, coding.parity))
    }

    #[test]
    fn a_value_tolerates_what_its_bucket_does_and_two_of_six_nodes() {
        let full = |zones, copies| policy(zones, copies).full;
        let nodes = |zones, copies| full(zones, copies).nodes;
        assert_eq!(["a", "aa", "aaaaa", "aaaaaa"].map(|zones| nodes(zones, 3)), [0, 1, 1, 2]);
        assert_eq!([3, 4, 5].map(|copies| nodes("aaaaa", copies)), [1, 2, 2]);
        assert_eq!(["aabb", "aabc"].map(|zones| full(zones, 3).zone), [false, true]);
        assert_eq!(policy("aabbcc", 3).minimum, Tolerance { nodes: 1, zone: true });
    }

    #[test]
    fn the_cheapest_coding_is_chosen_that_gives_the_tolerance() {
        for (zones, copies, up, expected) in [
            ("a", 3, 1, Some((1, 0))),
            ("aaa", 3, 3, Some((4, 2))),
            ("aaa", 3, 2, Some((1, 1))),
            ("aaa", 3, 1, None),
            ("aaaaaa", 3, 4, Some((4, 2))),
            ("aaaaa", 5, 5, Some((3, 2))),
            ("aaaaa", 5, 4, Some((2, 2))),
            ("aaaaa", 5, 3, Some((1, 2))),
            ("aaaaa", 5, 2, None),
            ("aaaaaa", 5, 6, Some((4, 2))),
            ("aabc", 3, 4, Some((4, 2))),
            ("aaabc", 3, 5, Some((4, 2))),
            ("aabbcc", 3, 6, Some((4, 2))),
            ("aabbcc", 3, 4, Some((2, 2))),
            ("aabbcc", 3, 2, None),
            ("aaabcd", 3, 6, Some((3, 2))),
            ("aaaabc", 3, 6, Some((2, 2))),
        ] {
            assert_eq!(coding(zones, copies, up), expected, "{zones}, N = {copies}, {up} up");
        }
    }

    #[test]
    fn a_part_survives_only_if_every_tolerated_failure_leaves_enough() {
        let survives = |zones, copies, holders: &[u128]| {
            let policy = policy(zones, copies);
            let held = holdings((0..).zip(holders.iter().copied().map(NodeId)));
            policy.survives(policy.minimum, Coding { data: 4, parity: 2, piece_bytes: 1 }, &held)
        };
        assert!(survives("aaa", 3, &[0, 1, 2, 0, 1, 2]) && survives("aaaaaa", 3, &[0, 1, 2, 3, 4]));
        assert!(!survives("aaa", 3, &[0, 1, 0, 1]) && !survives("aaa", 3, &[]));
        assert!(survives("aabc", 3, &[0, 1, 2, 3, 2, 3]));
        assert!(!survives("aabc", 3, &[0, 1, 2, 3, 0, 2]), "three are in one zone");
        assert!(!survives("aaaaa", 5, &[0, 1, 2, 3, 4, 0]), "two nodes have three");
    }
}
