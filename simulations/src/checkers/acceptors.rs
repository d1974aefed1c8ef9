//! P27, for single steps: the rules that each voter and proposer of a `consensus` bucket must follow.
//!
//! Breaking one of these rules changes a client's result only after further faults. So each rule is checked when it applies.

use std::collections::BTreeSet;

use kvorum_node::limits::REVISIONS_SKIPPED;

use crate::checkers::p27_votes::Position;
use crate::violation::{Property, Violation};

/// One owner's votes for one key.
#[derive(Clone, Debug, Default)]
pub struct Acceptor {
    /// The highest rank and the highest promise that it has synced since its record was last repaired, rebuilt or removed.
    synced: Position,
    /// The records that it has synced as votes.
    votes: BTreeSet<Position>,
}

impl Acceptor {
    /// Records that a record is on the disk. `is_vote` says whether the owner was allowed to vote when it applied the record.
    pub fn sync(&mut self, at: Position, is_vote: bool) {
        self.synced.rank = self.synced.rank.max(at.rank);
        self.synced.promised = self.synced.promised.max(at.promised);
        if is_vote {
            self.votes.insert(at);
        }
    }

    /// Records a repair, a rebuild or a removal. The record may then be lower than the earlier ones.
    pub fn reset(&mut self) {
        self.synced = Position::default();
    }

    /// Whether the record `at` lacks a state or a promise that the owner had synced. The owner must then abstain.
    pub fn has_forgotten(&self, at: Position) -> bool {
        at.rank < self.synced.rank || at.promised < self.synced.promised
    }

    /// Checks a promise or a vote that the owner sends.
    pub fn check_reply(&self, at: Position) -> Result<(), Violation> {
        Property::P27.check(self.votes.contains(&at), || {
            format!("an owner votes with {at:?} before its sync, or although it has lost data")
        })
    }
}

/// What a state knows about the operations before it.
#[derive(Clone, Debug, Default)]
pub struct OperationMemory {
    /// It refuses the operations up to this time.
    pub horizon_us: u64,
    /// The operations that it remembers, each with its time.
    pub operations: Vec<(u128, u64)>,
}

impl OperationMemory {
    /// Checks that this state would not apply an operation again that the `earlier` state has applied or refused.
    pub fn check_continues(&self, earlier: &Self) -> Result<(), Violation> {
        let forgotten = earlier.operations.iter().filter(|it| !self.operations.contains(it));
        let needed_us = forgotten.map(|(_, time_us)| *time_us).fold(earlier.horizon_us, u64::max);
        Property::P27.check(self.horizon_us >= needed_us, || {
            format!(
                "a state has forgotten an operation of time {needed_us}, but accepts all after {}",
                self.horizon_us
            )
        })
    }
}

/// Checks the revision of a new write. `losses` is how often half of the key's owners were declared lost, or recovery was forced.
pub fn check_revision(revision: u64, losses: u64) -> Result<(), Violation> {
    Property::P27.check(revision > losses * REVISIONS_SKIPPED, || {
        format!("revision {revision} has not jumped past those that lost owners may have issued")
    })
}

#[cfg(test)]
mod tests {
    use super::{Acceptor, OperationMemory, Position, REVISIONS_SKIPPED, check_revision};

    fn at(count: u64, promised: u64) -> Position {
        Position { rank: ((1, 0), count), promised: (promised, 0) }
    }

    #[test]
    fn a_vote_must_be_synced_and_must_include_the_earlier_ones() {
        let mut acceptor = Acceptor::default();
        assert!(acceptor.check_reply(at(5, 2)).is_err());
        acceptor.sync(at(5, 2), true);
        assert_eq!(acceptor.check_reply(at(5, 2)), Ok(()));
        assert!(acceptor.has_forgotten(at(4, 3)) && acceptor.has_forgotten(at(6, 1)));
        acceptor.sync(at(4, 3), false);
        assert!(acceptor.check_reply(at(4, 3)).is_err());
        acceptor.reset();
        assert!(!acceptor.has_forgotten(at(4, 3)));
    }

    #[test]
    fn a_forgotten_operation_must_be_below_the_horizon() {
        let earlier = OperationMemory { horizon_us: 5, operations: vec![(1, 10), (2, 20)] };
        let later = |horizon_us| OperationMemory { horizon_us, operations: vec![(2, 20)] };
        assert_eq!(later(10).check_continues(&earlier), Ok(()));
        assert!(later(9).check_continues(&earlier).is_err());
    }

    #[test]
    fn revisions_jump_once_for_each_loss() {
        assert_eq!(check_revision(1, 0).and(check_revision(REVISIONS_SKIPPED + 1, 1)), Ok(()));
        assert!(check_revision(REVISIONS_SKIPPED + 1, 2).is_err());
    }
}
