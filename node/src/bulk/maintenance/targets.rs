//! Computes the target nodes for the fragments of one part from their current locations.
//!
//! 1. Each fragment gets one node, within the nodes' quotas. A maximum matching of fragments to their holders keeps as many as possible in
//!    place. The others go to the nodes that have the fewest.
//! 2. A part keeps its original coding. If that does not give the required tolerance, some fragments are stored twice.
//! 3. All other copies are spare.
//!
//! Every holder computes this independently and does its own share of the work. Spares are chosen in a fixed order, by a monotone test:
//! extra fragments never make it fail. Holders therefore agree on the remaining spares, whichever removals they have seen.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::Coding;
use kvorum_ring::NodeId;

use crate::bulk::tolerance::{Policy, left};

/// The fragments of one part by node.
pub(crate) type Holdings = BTreeMap<NodeId, BTreeSet<u8>>;

/// A fragment that is to be stored on a node.
pub(crate) type Move = (u8, NodeId);

#[derive(Debug)]
pub(crate) struct Targets {
    /// The target fragments of each node.
    shares: Holdings,
    /// Target fragments that are not in place yet.
    pub(crate) moves: Vec<Move>,
}

impl Targets {
    /// Spreads a part over `nodes`. Other nodes may hold fragments of it, too.
    pub(crate) fn plan(
        policy: &Policy,
        coding: Coding,
        nodes: &[NodeId],
        held: &Holdings,
    ) -> Targets {
        let (fragments, tolerance) = (coding.fragments(), policy.within(nodes));
        let quotas = policy.quotas(fragments, nodes);
        let matching = |held: &Holdings| Matching::of(fragments, nodes, &quotas, held);
        let found = left(held, &[]);
        let mut shares = matching(held).completed(&found);
        for (node, share) in &mut shares {
            share.extend(held.get(node).into_iter().flatten());
        }
        for lost in policy.failures(tolerance, nodes) {
            while left(&shares, &lost).len() < coding.data.into() {
                let (have, others) = (left(&shares, &lost), nodes.iter());
                let lacking = (0..fragments as u8).filter(|index| !have.contains(index));
                let index = lacking.min_by_key(|index| !found.contains(index));
                let others = others.filter(|node| !lost.contains(node));
                let node = others.min_by_key(|node| shares[node].len());
                let Some((index, node)) = index.zip(node) else { break };
                shares.entry(*node).or_default().insert(index);
            }
        }
        for (index, node) in
            pairs(&shares).rev().filter(|_| count(&shares) > fragments).collect::<Vec<_>>()
        {
            shares.entry(node).or_default().remove(&index);
            if !matching(&shares).is_complete() || !policy.survives(tolerance, coding, &shares) {
                shares.entry(node).or_default().insert(index);
            }
        }
        let is_there = |(index, node): &Move| held.get(node).is_some_and(|it| it.contains(index));
        let moves = pairs(&shares).filter(|one| !is_there(one)).collect();
        Targets { shares, moves }
    }

    pub(crate) fn share(&self, node: NodeId) -> BTreeSet<u8> {
        self.shares.get(&node).cloned().unwrap_or_default()
    }

    /// All target locations, as `(fragment, node)`.
    pub(crate) fn places(&self) -> impl Iterator<Item = Move> + '_ {
        pairs(&self.shares)
    }

    /// A target node of a fragment.
    pub(crate) fn keeper(&self, index: u8) -> Option<NodeId> {
        self.places().find(|(other, _)| *other == index).map(|(_, node)| node)
    }

    /// Whether some fragment has more than one target node.
    pub(crate) fn has_duplicates(&self) -> bool {
        count(&self.shares) > left(&self.shares, &[]).len()
    }
}

/// Each fragment with its holder.
pub(crate) fn pairs(held: &Holdings) -> impl DoubleEndedIterator<Item = Move> + '_ {
    held.iter().flat_map(|(node, held)| held.iter().map(|index| (*index, *node)))
}

fn count(held: &Holdings) -> usize {
    held.values().map(BTreeSet::len).sum()
}

/// An assignment of fragments to nodes, possibly incomplete. Each fragment has at most one node.
struct Matching<'a> {
    fragments: usize,
    nodes: &'a [NodeId],
    quotas: &'a [usize],
    /// The fragments assigned to each of `nodes`.
    shares: Vec<BTreeSet<u8>>,
}

impl<'a> Matching<'a> {
    /// Leaves as many fragments as possible with nodes that hold them.
    fn of(fragments: usize, nodes: &'a [NodeId], quotas: &'a [usize], held: &Holdings) -> Self {
        let shares = vec![BTreeSet::new(); nodes.len()];
        let mut matching = Matching { fragments, nodes, quotas, shares };
        let turns = quotas.iter().copied().max().unwrap_or(0);
        for place in (0..turns).flat_map(|_| 0..nodes.len()) {
            let _ = matching.has_room(place) && matching.keep(place, held, &mut BTreeSet::new());
        }
        matching
    }

    fn is_complete(&self) -> bool {
        self.shares.iter().map(BTreeSet::len).sum::<usize>() == self.fragments
    }

    /// Assigns the remaining fragments to the least loaded nodes. Fragments not in `found` go first, because they are reconstructed even
    /// while migration has to wait.
    fn completed(mut self, found: &BTreeSet<u8>) -> Holdings {
        let all = 0..self.fragments as u8;
        let mut unplaced: Vec<u8> = all.filter(|index| self.place_of(*index).is_none()).collect();
        unplaced.sort_by_key(|index| found.contains(index));
        for index in unplaced {
            let open = (0..self.nodes.len()).filter(|place| self.has_room(*place));
            if let Some(place) = open.min_by_key(|place| self.shares[*place].len()) {
                self.shares[place].insert(index);
            }
        }
        self.nodes.iter().copied().zip(self.shares).collect()
    }

    fn place_of(&self, index: u8) -> Option<usize> {
        self.shares.iter().position(|share| share.contains(&index))
    }

    /// Whether a node may take another fragment. If the quotas have slack, only some nodes may fill theirs, so that none ends two short.
    fn has_room(&self, place: usize) -> bool {
        let slack = self.quotas.iter().sum::<usize>().saturating_sub(self.fragments);
        let has_gap = |place: &usize| self.shares[*place].len() < self.quotas[*place];
        let is_last = self.shares[place].len() + 1 == self.quotas[place];
        has_gap(&place) && (!is_last || (0..self.nodes.len()).filter(has_gap).count() > slack)
    }

    /// Finds an augmenting path: lets a node keep one more of its fragments, reassigning other nodes if necessary.
    fn keep(&mut self, place: usize, held: &Holdings, tried: &mut BTreeSet<u8>) -> bool {
        let Some(own) = held.get(&self.nodes[place]) else { return false };
        let mut own: Vec<u8> = own.difference(&self.shares[place]).copied().collect();
        own.retain(|index| usize::from(*index) < self.fragments);
        own.sort_by_key(|index| self.place_of(*index).is_some());
        for index in own {
            if !tried.insert(index) {
                continue;
            }
            match self.place_of(index) {
                Some(other) if !self.keep(other, held, tried) => continue,
                Some(other) => drop(self.shares[other].remove(&index)),
                None => {}
            }
            return self.shares[place].insert(index);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::Coding;
    use kvorum_ring::NodeId;

    use super::{Holdings, Targets, pairs};
    use crate::bulk::tolerance::tests::policy;
    use crate::bulk::tolerance::{Policy, holdings, left};

    /// Plans for the nodes `0..width`.
    fn plan(policy: &Policy, (data, parity): (u8, u8), width: usize, held: &Holdings) -> Targets {
        let nodes: Vec<NodeId> = (0..width as u128).map(NodeId).collect();
        Targets::plan(policy, Coding { data, parity, piece_bytes: 1 }, &nodes, held)
    }

    #[test]
    fn no_more_moves_than_must() {
        let moves = |coding, width, held: &[&[u8]]| {
            let held =
                (0..).map(NodeId).zip(held.iter().map(|held| held.iter().copied().collect()));
            plan(&policy(&"a".repeat(width), 3), coding, width, &held.collect()).moves.len()
        };
        let (three, six): (&[&[u8]], &[&[u8]]) =
            (&[&[0, 1], &[2, 3], &[4, 5]], &[&[0], &[1], &[2], &[3], &[4], &[5]]);
        assert_eq!([3, 4, 5, 6].map(|width| moves((4, 2), width, three)), [0, 1, 2, 3]);
        assert_eq!([6, 5, 3, 2, 1].map(|width| moves((4, 2), width, six)), [0, 1, 3, 6, 5]);
        assert_eq!(moves((4, 2), 6, &[&[0, 1], &[0], &[2], &[3], &[4], &[5]]), 0);
        assert_eq!([1, 2, 5, 6].map(|width| moves((1, 0), width, &[&[0]])), [0, 1, 1, 2]);
        assert_eq!(moves((1, 0), 6, &[&[], &[], &[], &[0], &[0], &[0]]), 0);
    }

    /// Copies are made in any order, and then spares removed in any order, with a new plan after each step.
    #[test]
    fn wherever_fragments_are_the_plans_end_with_the_tolerance_and_agree_on_the_spares() {
        let mut seed = 1_u64;
        let mut draw = |below: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % below
        };
        for _ in 0..2_000 {
            let coding @ (data, parity) = [(4, 2), (4, 2), (3, 2), (2, 2), (1, 1), (1, 0)][draw(6)];
            let (width, copies) = (2 + draw(5), [3, 5][draw(2)]);
            let zones: String = (0..width).map(|_| ['a', 'a', 'b', 'c', 'd'][draw(5)]).collect();
            let policy = policy(&zones, copies);
            let files = usize::from(data + parity) + draw(4);
            let indexes = (0..data + parity).cycle().take(files);
            let mut held = holdings(indexes.map(|index| (index, NodeId(draw(8) as u128))));
            let mut spread = plan(&policy, coding, width, &held);
            while !spread.moves.is_empty() {
                let (index, node) = spread.moves[draw(spread.moves.len())];
                assert!(held.entry(node).or_default().insert(index), "{held:?}");
                spread = plan(&policy, coding, width, &held);
            }
            let is_spare = |(index, node): &(u8, NodeId)| !spread.share(*node).contains(index);
            let mut spares: Vec<(u8, NodeId)> = pairs(&held).filter(is_spare).collect();
            while !spares.is_empty() {
                let (index, node) = spares.swap_remove(draw(spares.len()));
                held.entry(node).or_default().remove(&index);
                assert_eq!(plan(&policy, coding, width, &held).shares, spread.shares, "{held:?}");
            }
            let ids = || (0..width as u128).map(NodeId);
            let zone = |node: NodeId| zones.as_bytes()[node.0 as usize];
            let most = policy.full.nodes;
            let twos = ids().flat_map(|one| ids().map(move |other| vec![one, other]));
            let twos = twos.filter(|lost| most >= 2 || lost[0] == lost[1]);
            let of_zones = ids().filter(|_| policy.full.zone);
            let of_zones = of_zones.map(|one| ids().filter(|it| zone(*it) == zone(one)).collect());
            for lost in twos.chain(of_zones) {
                assert!(left(&held, &lost).len() >= data.into(), "{zones} {lost:?} {held:?}");
            }
        }
    }
}
