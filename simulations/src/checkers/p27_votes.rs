//! P27: the invariants of Paxos hold for each key of a `consensus` bucket.
//!
//! A violation of these is rarely visible to clients, because that takes further faults. So the checker follows the records that stores
//! apply and sync, and works out by itself which states are chosen.

use std::collections::{BTreeMap, BTreeSet};

use crate::violation::{Property, Violation};

/// A round and an actor.
pub type Ballot = (u64, u64);

/// The contents of a record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The value's revision; 0 for none.
    pub revision: u64,
    /// The actors of its value and of its open uploads.
    pub actors: Vec<u64>,
    /// The operations that it remembers.
    pub operations: Vec<u32>,
}

/// The ballots of a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The accepted ballot and the count.
    pub rank: (Ballot, u64),
    /// The promised ballot.
    pub promised: Ballot,
}

/// All records of one key so far.
#[derive(Clone, Debug, Default)]
pub struct Votes {
    states: BTreeMap<(Ballot, u64), State>,
    /// The positions that each node has synced, even if it lost them later.
    synced: BTreeSet<(u16, Position)>,
    /// Those of them that may not be votes.
    uncertain: BTreeSet<(u16, Position)>,
    /// The ballot that each node has synced last.
    promises: BTreeMap<u16, Ballot>,
    /// By node and ballot: the epoch in which the node has promised another one. Its votes under that ballot count in no later epoch.
    superseded: BTreeMap<(u16, Ballot), u64>,
    /// The positions at which coordinators have applied or recognised a write.
    proposed: BTreeSet<(u16, Position)>,
    /// The newest state that an answer was based on.
    answered: (Ballot, u64),
    ballots: BTreeSet<Ballot>,
    /// The newest tombstone that was removed from any owner.
    removed: Position,
}

impl Votes {
    /// Checks a record that a store has applied.
    pub fn apply(&mut self, at: Position, state: State) -> Result<(), Violation> {
        let is_high = !self.ballots.insert(at.promised) || at.promised.0 > self.removed.promised.0;
        Property::P27.check(is_high || at == Position::default(), || {
            format!("the new ballot of {at:?} is not above the removed {:?}", self.removed)
        })?;
        let is_stateless = at.rank.0 == Ballot::default();
        Property::P27.check(is_stateless || at.rank >= self.removed.rank, || {
            format!("{at:?} is back after {:?} was removed", self.removed)
        })?;
        Property::P27
            .check(at.rank.0 <= self.answered.0 || at.rank.1 >= self.answered.1, || {
                format!("{at:?} does not continue the chosen state {:?}", self.answered)
            })?;
        let first = self.states.entry(at.rank).or_insert_with(|| state.clone());
        Property::P27
            .check(*first == state, || format!("{at:?} names both {first:?} and {state:?}"))
    }

    /// Records that a node has synced a record.
    pub fn sync(&mut self, node: u16, at: Position) {
        self.synced.insert((node, at));
        self.uncertain.remove(&(node, at));
    }

    /// Records a position that may not be a vote: its node crashed during the sync, or abstains until it has recovered lost data.
    pub fn sync_uncertain(&mut self, node: u16, at: Position) {
        self.superseded.remove(&(node, at.promised));
        if self.synced.insert((node, at)) {
            self.uncertain.insert((node, at));
        }
    }

    /// Records that a node has synced a promise, and in which epoch.
    pub fn promise(&mut self, node: u16, ballot: Ballot, epoch: u64) {
        if let Some(before) = self.promises.insert(node, ballot) {
            self.superseded.insert((node, before), epoch);
        }
        self.superseded.remove(&(node, ballot));
    }

    /// Records that a coordinator proposes a write.
    pub fn propose(&mut self, node: u16, at: Position) {
        self.proposed.insert((node, at));
    }

    /// Checks that a coordinator has synced an acknowledged write. A voter that was wiped during the round recovers it from there.
    /// `ranks` are those of the states with which coordinators have applied the write, or have recognised its retry.
    pub fn acknowledge(&self, ranks: &BTreeSet<(Ballot, u64)>) -> Result<(), Violation> {
        let mut synced = self.proposed.intersection(&self.synced);
        Property::P27.check(synced.any(|(_, at)| ranks.contains(&at.rank)), || {
            "a write is acknowledged before its coordinator has synced it".to_owned()
        })
    }

    /// Checks that all owners have synced a record that tombstone GC removes, and that it is a tombstone.
    pub fn remove(&mut self, at: Position, owners: &[u16]) -> Result<(), Violation> {
        self.removed = self.removed.max(at);
        let has =
            |owner: &u16| self.synced_from(*owner, at.rank).any(|it| it.promised >= at.promised);
        let is_tombstone = self.states.get(&at.rank).is_none_or(|state| state.actors.is_empty());
        Property::P27.check(is_tombstone && owners.iter().all(has), || {
            format!("{at:?} is removed, but is not a tombstone on all owners")
        })
    }

    /// Whether any store has applied a state that `fits`, by count and contents. It need not be chosen.
    pub fn has_applied(&self, fits: impl Fn(u64, &State) -> bool) -> bool {
        self.states.iter().any(|(rank, state)| fits(rank.1, state))
    }

    /// Checks that an answer is based on a chosen state. `fits` selects the states, by count and contents, that justify it.
    /// `is_quorum` gets a state's rank, and a function that says whether a node's vote for it counts in an epoch.
    pub fn answer(
        &mut self,
        fits: impl Fn(u64, &State) -> bool,
        is_quorum: impl Fn((Ballot, u64), &dyn Fn(u16, u64) -> bool) -> bool,
    ) -> Result<(), Violation> {
        let has_voted = |node, epoch, rank: (Ballot, u64), surely: bool| {
            if self.superseded.get(&(node, rank.0)).is_some_and(|last| epoch > *last) {
                return false;
            }
            self.synced_from(node, rank)
                .take_while(|it| it.rank.0 == rank.0)
                .filter(|it| !(surely && self.uncertain.contains(&(node, *it))))
                .any(|it| it.promised == rank.0)
        };
        let mut ranks =
            self.states.iter().filter(|(rank, state)| fits(rank.1, state)).map(|it| *it.0);
        let has_quorum =
            |rank, surely| is_quorum(rank, &|node, epoch| has_voted(node, epoch, rank, surely));
        let chosen = ranks.find(|rank| has_quorum(*rank, false));
        let certain = chosen.filter(|rank| has_quorum(*rank, true));
        self.answered = self.answered.max(certain.unwrap_or_default());
        Property::P27
            .check(chosen.is_some(), || "no majority has synced its vote for the answer".to_owned())
    }

    /// Whether tombstone GC has removed a state with this count or a higher one.
    pub const fn has_removed(&self, count: u64) -> bool {
        self.removed.rank.1 >= count
    }

    /// The rank of the newest state that an answer was based on, or that tombstone GC has removed.
    pub fn settled(&self) -> (Ballot, u64) {
        self.answered.max(self.removed.rank)
    }

    /// Whether a node has synced a promise of this ballot.
    pub fn has_promised(&self, node: u16, ballot: Ballot) -> bool {
        self.synced_from(node, Default::default()).any(|at| at.promised == ballot)
    }

    /// Whether a node has synced the newest state that any store has applied.
    pub fn has_newest(&self, node: u16) -> bool {
        let Some((newest, _)) = self.states.last_key_value() else { return true };
        self.synced_from(node, *newest).any(|at| !self.uncertain.contains(&(node, at)))
    }

    fn synced_from(&self, node: u16, rank: (Ballot, u64)) -> impl Iterator<Item = Position> {
        let range =
            (node, Position { rank, promised: Ballot::default() })..(node + 1, Position::default());
        self.synced.range(range).map(|(_, at)| *at)
    }
}

/// Checks a tombstone that a node removes. The floor on its disk must keep the key's next revisions above the tombstone's.
pub fn check_floor(removed: Position, floor: u64) -> Result<(), Violation> {
    Property::P27.check(removed.rank.1 <= floor, || {
        format!("the tombstone {removed:x?} is removed while the floor is {floor}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(round: u64, count: u64) -> Position {
        Position { rank: ((round, 0), count), promised: (round, 0) }
    }

    #[test]
    fn a_state_is_chosen_by_synced_votes_and_must_then_be_continued() {
        let (mut votes, state) = (Votes::default(), State { revision: 5, ..State::default() });
        let answer = |votes: &mut Votes| {
            votes.answer(|_, it| it.revision == 5, |_, has| has(0, 0) && has(1, 0))
        };
        assert_eq!(votes.apply(at(1, 5), state), Ok(()));
        assert!(votes.apply(at(1, 5), State::default()).is_err(), "one position, two states");
        votes.sync(0, at(1, 5));
        votes.sync(1, Position { promised: (2, 0), ..at(1, 5) });
        assert!(answer(&mut votes).is_err(), "a copy is no vote");
        votes.sync(1, at(1, 6));
        assert_eq!(answer(&mut votes), Ok(()));
        assert!(votes.apply(at(2, 4), State::default()).is_err());
        assert!(votes.remove(at(1, 6), &[0, 1]).is_err(), "node 0 lacks it");
    }

    #[test]
    fn a_vote_counts_in_no_epoch_after_the_one_in_which_it_was_superseded() {
        let mut votes = Votes::default();
        assert_eq!(votes.apply(at(1, 5), State::default()), Ok(()));
        votes.sync(0, at(1, 5));
        votes.promise(0, (1, 0), 3);
        votes.promise(0, (2, 0), 4);
        let mut answer_in = |epoch| votes.answer(|_, _| true, |_, has| has(0, epoch));
        assert!(answer_in(5).is_err());
        assert_eq!(answer_in(4), Ok(()));
    }
}
