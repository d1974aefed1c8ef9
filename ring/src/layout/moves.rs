//! Rebalancing: gives each node its target number of partitions while moving as few replicas as possible.
//!
//! 1. Keep every previous owner that the new zones allow.
//! 2. Give the slots of departed nodes to nodes below their target.
//! 3. Move partitions directly from nodes above their target to nodes below it.
//! 4. Where zones or distinctness forbid a direct move, use the cheapest chain: a node takes the slot and gives up another one, and so on.
//!
//! Steps 2 and 3 move each surplus replica once, which is optimal. Only chains that displace a previous owner cost more. A chain is an
//! augmenting path in the flow network from nodes through zones to partitions. One always exists because the targets are feasible, and the
//! shortest of the cheapest chains keeps every row valid. Ties go to the step that adds the fewest *neighbours*: pairs of nodes that share
//! a partition.
//!
//! In the sweep in `tests/layout`, the moves exceed the minimum by 0.3 % overall, and by 17 % in the worst change (a few dozen moves).

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::spread::{HOLE, Spread};

/// Candidate slots to compare before a node gives one up. More would rarely find a better one, and would slow the doubling of a cluster.
const ENOUGH_PLACES: usize = 8;

/// Returns owner rows in which each member owns exactly its target. `kept` lists each partition's previous owners that are still members.
/// `targets` must sum to `owners` times the number of partitions.
pub(super) fn rebalance(
    kept: &[Vec<u16>],
    targets: Vec<u32>,
    spread: &Spread,
    owners: usize,
) -> Vec<u16> {
    let mut table = Rebalance::keep(kept, targets, spread, owners);
    table.fill_holes();
    table.pass_directly();
    table.pass_through_others();
    table.rows.into_cells()
}

struct Rebalance<'a> {
    spread: &'a Spread,
    rows: Rows,
    targets: Vec<u32>,
    /// Cells that hold the same member as in the previous layout.
    kept: Vec<bool>,
}

impl<'a> Rebalance<'a> {
    /// Keeps previous owners. If a row violates the new zones, drops the owner with the largest surplus.
    fn keep(
        kept: &[Vec<u16>],
        targets: Vec<u32>,
        spread: &'a Spread,
        owners: usize,
    ) -> Rebalance<'a> {
        let mut surplus: Vec<i64> = targets.iter().map(|target| -i64::from(*target)).collect();
        kept.iter().flatten().for_each(|member| surplus[usize::from(*member)] += 1);
        let rows = Rows::empty(kept.len(), owners, targets.len());
        let mut table = Rebalance { spread, rows, targets, kept: vec![false; kept.len() * owners] };
        for (partition, previous) in kept.iter().enumerate() {
            let mut previous = previous.clone();
            previous.sort_by_key(|member| surplus[usize::from(*member)]);
            let mut place = Place { partition, position: 0 };
            for member in previous {
                if place.position < owners && table.fits(place, member) {
                    table.rows.put(place, member);
                    table.kept[table.rows.cell(place)] = true;
                    place.position += 1;
                }
            }
        }
        table
    }

    fn fits(&self, place: Place, coming: u16) -> bool {
        self.spread.admits(self.rows.row(place.partition), place.position, coming)
    }

    fn put(&mut self, place: Place, coming: u16) {
        self.rows.put(place, coming);
        self.kept[self.rows.cell(place)] = false;
    }

    /// Whether a member is below its target.
    fn wants_more(&self, member: u16) -> bool {
        self.rows.owned(member) < self.targets[usize::from(member)]
    }

    fn has_surplus(&self, member: u16) -> bool {
        self.rows.owned(member) > self.targets[usize::from(member)]
    }

    fn members(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.targets.len() as u16
    }

    /// The best node below its target for a slot: the fewest new neighbours, then the largest deficit.
    fn best_taker(&self, place: Place, takers: &[u16]) -> Option<(usize, u16)> {
        let fits = |taker: &u16| self.wants_more(*taker) && self.fits(place, *taker);
        let need = |taker: u16| self.targets[usize::from(taker)] - self.rows.owned(taker);
        let fitting = takers.iter().copied().filter(fits);
        let rank =
            |taker: u16| (self.rows.new_neighbours(place, taker), Reverse(need(taker)), taker);
        fitting.map(rank).min().map(|(new_neighbours, _, taker)| (new_neighbours, taker))
    }

    fn takers(&self) -> Vec<u16> {
        self.members().filter(|member| self.wants_more(*member)).collect()
    }

    fn fill_holes(&mut self) {
        let takers = self.takers();
        for place in self.rows.holes() {
            if let Some((_, taker)) = self.best_taker(place, &takers) {
                self.put(place, taker);
            }
        }
    }

    fn pass_directly(&mut self) {
        let mut takers = self.takers();
        for giver in self.members().filter(|member| self.has_surplus(*member)).collect::<Vec<u16>>()
        {
            let mut places = self.rows.places_of(giver);
            while self.has_surplus(giver) {
                takers.retain(|taker| self.wants_more(*taker));
                let mut best: Option<(usize, usize, u16)> = None;
                let mut looked_at = 0;
                for (at, place) in places.iter().enumerate() {
                    let Some((new_neighbours, taker)) = self.best_taker(*place, &takers) else {
                        continue;
                    };
                    if best.is_none_or(|best| new_neighbours < best.0) {
                        best = Some((new_neighbours, at, taker));
                    }
                    looked_at += 1;
                    if new_neighbours == 0 || looked_at == ENOUGH_PLACES {
                        break;
                    }
                }
                let Some((_, at, taker)) = best else { break };
                self.put(places.swap_remove(at), taker);
            }
        }
    }

    fn pass_through_others(&mut self) {
        for place in self.rows.holes() {
            self.chain(vec![place]);
        }
        for giver in self.members() {
            while self.has_surplus(giver) {
                self.chain(self.rows.places_of(giver));
            }
        }
    }

    /// Fills one of the slots (all empty, or all of one node) along the cheapest augmenting path. Each member on the path takes a slot and
    /// passes one on, and the last is below its target. A step costs a move only if it displaces a previous owner.
    fn chain(&mut self, places: Vec<Place>) {
        let mut takes: Vec<Option<Place>> = vec![None; self.targets.len()];
        let mut cost = vec![(usize::MAX, usize::MAX); self.targets.len()];
        let giver = places.first().map_or(HOLE, |place| self.rows.at(*place));
        let mut cheapest_end = (usize::MAX, usize::MAX);
        let mut queue = BinaryHeap::from([Reverse(((0, 0), true, giver))]);
        while let Some(Reverse(((moves, steps), is_content, member))) = queue.pop() {
            if !is_content {
                return self.shift(member, giver, &takes);
            }
            let leaves = if member == giver { places.clone() } else { self.rows.places_of(member) };
            for place in leaves {
                let reached = (moves + usize::from(self.kept[self.rows.cell(place)]), steps + 1);
                if reached >= cheapest_end {
                    continue;
                }
                for taker in self.members().filter(|taker| *taker != giver) {
                    if reached < cost[usize::from(taker)] && self.fits(place, taker) {
                        cost[usize::from(taker)] = reached;
                        takes[usize::from(taker)] = Some(place);
                        let is_content = !self.wants_more(taker);
                        cheapest_end =
                            if is_content { cheapest_end } else { cheapest_end.min(reached) };
                        queue.push(Reverse((reached, is_content, taker)));
                    }
                }
            }
        }
        unreachable!("the targets can be met, so an augmenting path exists");
    }

    /// Walks the chain back from its end.
    fn shift(&mut self, end: u16, giver: u16, takes: &[Option<Place>]) {
        let mut taker = end;
        while taker != giver {
            let place = takes[usize::from(taker)].expect("every member on the chain was reached");
            let leaving = self.rows.at(place);
            self.put(place, taker);
            taker = leaving;
        }
    }
}

/// A slot in the table.
#[derive(Clone, Copy)]
struct Place {
    partition: usize,
    /// Within the partition's row.
    position: usize,
}

/// The owner table under construction. All slots start empty (`HOLE`).
struct Rows {
    width: usize,
    cells: Vec<u16>,
    /// The cells of each member, ascending.
    standing: Vec<Vec<u32>>,
    /// For each pair of members the number of rows they share.
    shared: Vec<u32>,
}

impl Rows {
    fn empty(partitions: usize, width: usize, members: usize) -> Rows {
        let (cells, standing) = (vec![HOLE; partitions * width], vec![Vec::new(); members]);
        Rows { width, cells, standing, shared: vec![0; members * members] }
    }

    fn into_cells(self) -> Vec<u16> {
        self.cells
    }

    fn row(&self, partition: usize) -> &[u16] {
        &self.cells[partition * self.width..(partition + 1) * self.width]
    }

    fn cell(&self, place: Place) -> usize {
        place.partition * self.width + place.position
    }

    /// The member at a place, or a hole.
    fn at(&self, place: Place) -> u16 {
        self.cells[self.cell(place)]
    }

    /// The number of rows that contain a member.
    fn owned(&self, member: u16) -> u32 {
        self.standing[usize::from(member)].len() as u32
    }

    /// A member's slots, ascending by partition.
    fn places_of(&self, member: u16) -> Vec<Place> {
        self.standing[usize::from(member)].iter().map(|cell| self.place(*cell as usize)).collect()
    }

    /// The empty slots, ascending by partition.
    fn holes(&self) -> Vec<Place> {
        let cells = self.cells.iter().enumerate();
        cells.filter(|(_, member)| **member == HOLE).map(|(cell, _)| self.place(cell)).collect()
    }

    fn place(&self, cell: usize) -> Place {
        Place { partition: cell / self.width, position: cell % self.width }
    }

    /// How many new neighbours `coming` would gain by taking this slot.
    fn new_neighbours(&self, place: Place, coming: u16) -> usize {
        let from = usize::from(coming) * self.members();
        let beside = self.row(place.partition).iter().enumerate();
        let others = beside.filter(|(at, cell)| *at != place.position && **cell != HOLE);
        others.filter(|(_, cell)| self.shared[from + usize::from(**cell)] == 0).count()
    }

    /// Assigns a slot to a member that is not in the row yet.
    fn put(&mut self, place: Place, coming: u16) {
        let cell = self.cell(place);
        let leaving = std::mem::replace(&mut self.cells[cell], coming);
        let cell = cell as u32;
        if leaving != HOLE {
            let cells = &mut self.standing[usize::from(leaving)];
            let stood = cells.binary_search(&cell).expect("a member stands where it is");
            cells.remove(stood);
        }
        let place_in_order = self.standing[usize::from(coming)].partition_point(|at| *at < cell);
        self.standing[usize::from(coming)].insert(place_in_order, cell);
        self.count_pairs(place, leaving, coming);
    }

    fn count_pairs(&mut self, place: Place, leaving: u16, coming: u16) {
        let members = self.members();
        for other in (0..self.width).filter(|other| *other != place.position) {
            let beside = self.cells[place.partition * self.width + other];
            if beside == HOLE {
                continue;
            }
            let (beside, coming) = (usize::from(beside), usize::from(coming));
            self.shared[coming * members + beside] += 1;
            self.shared[beside * members + coming] += 1;
            if leaving != HOLE {
                let leaving = usize::from(leaving);
                self.shared[leaving * members + beside] -= 1;
                self.shared[beside * members + leaving] -= 1;
            }
        }
    }

    fn members(&self) -> usize {
        self.standing.len()
    }
}
