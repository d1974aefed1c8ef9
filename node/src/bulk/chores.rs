//! What one holder has to do about one part, so that it is whole and lies where the layout says (`spread.rs`).
//!
//! - A fragment that is missing is computed by one of the part's holders, another one for each part, so the work is spread over all.
//! - One that lies in the wrong place is handed over by its holder, unless records are being copied: that change may still be cancelled.
//! - A node of the row that is away keeps what it has: only after a while is its share computed anew for the others. And until it is back or
//!   gone nothing leaves a node outside the row, because fewer nodes would have the part than now.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::Part;
use kvorum_ring::NodeId;

use super::hand::Keeper;
use super::place::row;
use super::spread::{Holdings, Move, Spread, files};
use super::task::Turn;

/// See the module's page.
#[derive(Debug, Default)]
pub(super) struct Chores {
    /// Fragments to compute.
    pub(super) mends: Vec<Move>,
    /// How many more the part can lose, if it lacks some that can be computed.
    pub(super) margin: Option<usize>,
    /// Own fragments to copy.
    pub(super) copies: Vec<Move>,
    /// Own fragments to give up after that.
    pub(super) spares: BTreeMap<u8, Keeper>,
    /// Fragments that this node has still to hand over or to see mended, whether that can be done now or not.
    pub(super) left: u64,
    /// Whoever gets a fragment may have the next chore.
    pub(super) goes_on: bool,
}

impl Chores {
    /// `held` is what those hold who can be reached. What is missing of a part that `is_wanted` has to come back.
    pub(super) fn of(turn: &Turn<'_>, part: &Part, held: &Holdings, is_wanted: bool) -> Chores {
        let row = row(turn.view, part.partition);
        let (nodes, away): (Vec<NodeId>, Vec<NodeId>) =
            row.iter().partition(|node| turn.reaches(**node));
        let (fragments, files) =
            (part.coding.fragments(), files(part.coding, nodes.len(), row.len()));
        let spread = Spread::plan(fragments as u8, files, &nodes, held);
        let found: BTreeSet<u8> = held.values().flatten().copied().collect();
        let margin = found.len().checked_sub(part.coding.data.into());
        let margin = margin.filter(|_| is_wanted && found.len() < fragments);
        let (copies, mends): (Vec<Move>, Vec<Move>) =
            spread.moves.iter().partition(|(index, _)| found.contains(index));
        // Where fragments are kept twice, the row bears a loss only when it has all of them.
        let is_short = files > fragments && (!copies.is_empty() || margin.is_some());
        let own = held.get(&turn.me).cloned().unwrap_or_default();
        let spares: Vec<u8> = own.difference(&spread.share(turn.me)).copied().collect();
        let waits = is_short || margin.is_some() || !away.is_empty();
        let left = spares.len().max(waits.into()) as u64;
        let goes_on = is_short || margin.is_some() && !copies.is_empty();
        let mut chores = Chores { margin, left, goes_on, ..Chores::default() };

        let is_expected =
            |node: &NodeId| turn.peers.is_expected(*node, turn.now, turn.options.away_ms);
        if away.iter().any(is_expected) {
            return chores;
        }
        if margin.is_some() && held.keys().nth(part.id.0 as usize % held.len()) == Some(&turn.me) {
            chores.mends = mends;
        }
        let is_narrow = !away.is_empty() && held.keys().any(|node| !row.contains(node));
        if is_narrow || turn.view.epoch.target().is_some() {
            return chores;
        }
        chores.copies = copies;
        chores.copies.retain(|(index, _)| source(&spread, held, *index) == Some(turn.me));
        if !is_short {
            let keeper = |index| Some((index, chores.keeper(&spread, held, index)?));
            chores.spares = spares.into_iter().filter_map(keeper).collect();
        }
        chores
    }

    /// Who keeps a fragment in this node's place, if it has it or gets it from here.
    fn keeper(&self, spread: &Spread, held: &Holdings, index: u8) -> Option<Keeper> {
        let node = spread.keeper(index)?;
        let has = held.get(&node).cloned().unwrap_or_default();
        let most = has.union(&spread.share(node)).count() as u8;
        (has.contains(&index) || self.copies.contains(&(index, node)))
            .then_some(Keeper { node, most })
    }
}

/// The holder that copies a fragment: rather one that does not keep it.
fn source(spread: &Spread, held: &Holdings, index: u8) -> Option<NodeId> {
    let holders = held.iter().filter(|(_, held)| held.contains(&index)).map(|(node, _)| *node);
    holders.min_by_key(|node| spread.share(*node).contains(&index))
}
