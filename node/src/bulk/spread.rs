//! Where the fragments of one part belong, given where they lie.
//!
//! Each node of the part's row gets as many as the others or one more, no matter which. So as many as possible stay where they are: a maximum
//! matching of fragments with the places of their holders. What is left goes to those that have fewest.
//!
//! A part keeps the coding with which it was stored. Where that does not bear what the cluster promises, some fragments are kept twice: each of
//! two nodes needs k of them, and a part that was mirrored on one or two nodes needs more mirrors on many.
//!
//! Every holder plans for itself and does its own share. The same findings give the same plan, and a plan that is half done leads to its rest.
//! Nothing that is safe depends on that (`hand.rs`).

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::Coding;
use kvorum_ring::NodeId;

/// The fragments of one part by node.
pub(super) type Holdings = BTreeMap<NodeId, BTreeSet<u8>>;

/// A fragment that is to lie on a node.
pub(super) type Move = (u8, NodeId);

/// Files that a part needs on so many nodes of a row that is so wide.
pub(super) fn files(coding: Coding, nodes: usize, width: usize) -> usize {
    let mirrors = if width >= 6 { 3 } else { 2 };
    let needed = match (coding.data, nodes) {
        (1, _) => nodes.min(mirrors),
        (data, 2) => 2 * usize::from(data),
        _ => 0,
    };
    needed.max(coding.fragments())
}

/// See the module's page.
#[derive(Debug)]
pub(super) struct Spread {
    /// What each node has in the end, in the order of the row.
    shares: Vec<(NodeId, BTreeSet<u8>)>,
    files: usize,
    /// What of that is not there yet.
    pub(super) moves: Vec<Move>,
}

impl Spread {
    /// Spreads so many fragments in so many files over `nodes`. Others may hold some, too.
    pub(super) fn plan(fragments: u8, files: usize, nodes: &[NodeId], held: &Holdings) -> Spread {
        let shares = nodes.iter().map(|node| (*node, BTreeSet::new())).collect();
        let mut spread = Spread { shares, files, moves: Vec::new() };
        let places = || (0..files.div_ceil(nodes.len().max(1))).flat_map(|_| 0..nodes.len());
        for place in places() {
            let _ = spread.has_room(place) && spread.keep(place, held, &mut BTreeSet::new());
        }
        let mut left: Vec<u8> = (0..fragments).filter(|i| spread.place_of(*i).is_none()).collect();
        let mut loads: Vec<usize> = spread.shares.iter().map(|(_, share)| share.len()).collect();
        let mut twice = files.saturating_sub(fragments.into());
        for place in places() {
            let (node, share) = &spread.shares[place];
            let more = held.get(node).and_then(|held| held.difference(share).next().copied());
            if let Some(index) = more.filter(|_| twice > 0 && spread.has_room(place)) {
                spread.shares[place].1.insert(index);
                twice -= 1;
            }
        }
        // What is missing is computed even while nothing else may move, so it chooses first.
        let is_held = |index: &u8| held.values().any(|held| held.contains(index));
        left.sort_by_key(is_held);
        for index in left {
            spread.give(&mut loads, |_| Some(index));
        }
        for _ in 0..twice {
            spread.give(&mut loads, |share| {
                (0..fragments).find(|i| is_held(i) && !share.contains(i))
            });
        }
        spread
    }

    /// What a node has in the end.
    pub(super) fn share(&self, node: NodeId) -> BTreeSet<u8> {
        let found = self.shares.iter().find(|(other, _)| *other == node);
        found.map(|(_, share)| share.clone()).unwrap_or_default()
    }

    /// A node that has a fragment in the end.
    pub(super) fn keeper(&self, index: u8) -> Option<NodeId> {
        self.place_of(index).map(|place| self.shares[place].0)
    }

    fn place_of(&self, index: u8) -> Option<usize> {
        self.shares.iter().position(|(_, share)| share.contains(&index))
    }

    fn has_room(&self, place: usize) -> bool {
        let (each, more) = (self.files / self.shares.len(), self.files % self.shares.len());
        let fuller = self.shares.iter().filter(|(_, share)| share.len() > each).count();
        let load = self.shares[place].1.len();
        load < each || load == each && fuller < more
    }

    /// Lets a node keep one more of those that it holds and nobody keeps, if need be by letting others keep other ones.
    fn keep(&mut self, place: usize, held: &Holdings, tried: &mut BTreeSet<u8>) -> bool {
        let (node, share) = &self.shares[place];
        let Some(own) = held.get(node) else { return false };
        let mut own: Vec<u8> = own.difference(share).copied().collect();
        own.sort_by_key(|index| self.place_of(*index).is_some());
        for index in own {
            if !tried.insert(index) {
                continue;
            }
            match self.place_of(index) {
                Some(other) if !self.keep(other, held, tried) => continue,
                Some(other) => drop(self.shares[other].1.remove(&index)),
                None => {}
            }
            return self.shares[place].1.insert(index);
        }
        false
    }

    /// Gives the node with the smallest load the fragment that is chosen for its share. Second copies that are there already are no load, or
    /// each that arrives would send the others elsewhere.
    fn give(&mut self, loads: &mut [usize], choose: impl Fn(&BTreeSet<u8>) -> Option<u8>) {
        let open = (0..self.shares.len()).filter(|place| self.has_room(*place));
        let Some(place) = open.min_by_key(|place| loads[*place]) else { return };
        let (node, share) = &mut self.shares[place];
        if let Some(index) = choose(share) {
            share.insert(index);
            loads[place] += 1;
            self.moves.push((index, *node));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvorum_protocol::Coding;
    use kvorum_ring::NodeId;

    use super::{Holdings, Spread, files};

    /// Plans for the first nodes.
    fn plan((data, parity): (u8, u8), width: usize, held: &Holdings) -> Spread {
        let nodes: Vec<NodeId> = (0..width as u128).map(NodeId).collect();
        let files = files(Coding { data, parity, piece_bytes: 1 }, width, width);
        Spread::plan(data + parity, files, &nodes, held)
    }

    fn holdings(held: &[&[u8]]) -> Holdings {
        (0..).map(NodeId).zip(held.iter().map(|held| held.iter().copied().collect())).collect()
    }

    #[test]
    fn no_more_moves_than_must() {
        let moves =
            |coding, width, held: &[&[u8]]| plan(coding, width, &holdings(held)).moves.len();
        let (three, six): (&[&[u8]], &[&[u8]]) =
            (&[&[0, 1], &[2, 3], &[4, 5]], &[&[0], &[1], &[2], &[3], &[4], &[5]]);
        assert_eq!([3, 4, 5, 6].map(|width| moves((4, 2), width, three)), [0, 1, 2, 3]);
        assert_eq!([6, 5, 3, 2, 1].map(|width| moves((4, 2), width, six)), [0, 1, 3, 6, 5]);
        assert_eq!(moves((4, 2), 6, &[&[0, 1], &[0], &[2], &[3], &[4], &[5]]), 0);
        assert_eq!([1, 2, 5, 6].map(|width| moves((1, 0), width, &[&[0]])), [0, 1, 1, 2]);
        assert_eq!(moves((1, 0), 6, &[&[], &[], &[], &[0], &[0], &[0]]), 0);
    }

    #[test]
    fn wherever_fragments_lie_a_plan_bears_a_loss_and_each_move_leaves_one_fewer() {
        let mut seed = 1_u64;
        let mut draw = |below: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % below
        };
        for _ in 0..2_000 {
            let coding @ (data, parity) = [(4, 2), (4, 2), (1, 1), (1, 0)][draw(4) as usize];
            let (width, mut held) = (2 + draw(5) as usize, Holdings::new());
            for index in
                (0..data + parity).cycle().take(usize::from(data + parity) + draw(4) as usize)
            {
                held.entry(NodeId(draw(8).into())).or_default().insert(index);
            }
            let mut spread = plan(coding, width, &held);
            while !spread.moves.is_empty() {
                let before = spread.moves.len();
                let (index, node) = spread.moves[draw(before as u64) as usize];
                assert!(held.entry(node).or_default().insert(index), "{held:?}");
                spread = plan(coding, width, &held);
                assert!(spread.moves.len() < before, "{coding:?} {width} {held:?} {spread:?}");
            }
            let nodes = || (0..width as u128).map(NodeId);
            for lost in nodes().flat_map(|one| nodes().map(move |other| [one, other])) {
                let left = nodes().filter(|node| !lost.contains(node));
                let left: BTreeSet<u8> = left.flat_map(|node| spread.share(node)).collect();
                let is_promised = width == 6 || lost[0] == lost[1];
                assert!(!is_promised || left.len() >= data.into(), "{held:?} {spread:?}");
            }
        }
    }
}
