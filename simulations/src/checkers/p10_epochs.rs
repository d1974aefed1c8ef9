//! P10: all nodes agree on ownership, and records move to their owners.
//!
//! One epoch is chosen for each number. A node adopts an epoch only once it is on disk, and never returns to an earlier one. Layout
//! versions never decrease, and no layout starts serving without a majority of each key's owners. A former owner removes a record only
//! after every owner has durably stored all its versions.
//!
//! A vote is durable before it is sent. An epoch is chosen only when a majority of the voters has durably accepted it under one ballot.
//!
//! After healing, every change finishes: all nodes are stable in one epoch, none is still leaving, and only owners store records.

use kvorum_node::epoch::Vote;

use crate::bits::Bits;
use crate::oracle::KeyOracle;
use crate::violation::{Property, Violation};

fn check(holds: bool, what: impl FnOnce() -> String) -> Result<(), Violation> {
    Property::P10.check(holds, what)
}

/// Checks that an epoch that a node considers chosen equals the first one chosen under that number.
pub fn check_chosen<Epoch: PartialEq>(
    number: u64,
    first: &Epoch,
    taken: &Epoch,
) -> Result<(), Violation> {
    check(first == taken, || format!("two epochs were chosen under the number {number}"))
}

/// Checks an outgoing vote against the vote on disk. `has_taken` means that the sender accepted the promised ballot's proposal.
pub fn check_vote(on_disk: &Vote, sent: &Vote, has_taken: bool) -> Result<(), Violation> {
    check(sent.promised <= on_disk.promised, || {
        "a promise is sent before it is on disk".to_owned()
    })?;
    let accepted = |vote: &Vote| vote.accepted.as_ref().map(|accepted| accepted.ballot);
    let claimed = if has_taken { sent.promised } else { accepted(sent) };
    check(claimed <= accepted(on_disk), || {
        "an acceptance is sent before it is on disk".to_owned()
    })?;
    // The disk may hold a later accepted proposal than the message reports, but only one at or above the promised ballot.
    let is_hidden = claimed < accepted(on_disk) && accepted(on_disk) < sent.promised;
    check(!is_hidden, || "a promise is sent without the proposal that was accepted".to_owned())
}

/// Checks a vote that overwrites another of the same epoch: it must retract nothing, and accept no proposal below a promise.
pub fn check_next_vote(on_disk: &Vote, written: &Vote) -> Result<(), Violation> {
    let accepted = |vote: &Vote| vote.accepted.as_ref().map(|accepted| accepted.ballot);
    let is_allowed = written.accepted == on_disk.accepted || accepted(written) >= on_disk.promised;
    let is_promised = written.promised >= on_disk.promised.max(accepted(written));
    check(is_allowed && is_promised, || "a voter breaks its promise, or forgets a vote".to_owned())
}

/// Checks that a majority of the voters has promised the ballot of a proposal.
pub fn check_promises(promised: usize, voters: usize) -> Result<(), Violation> {
    check(2 * promised > voters, || {
        format!("a proposal has promises from only {promised} of {voters} voters")
    })
}

/// Checks a proposal: a majority must have promised, and the proposer must adopt the highest accepted proposal that they reported.
pub fn check_proposal(
    (promised, voters): (usize, usize),
    is_adopted: bool,
) -> Result<(), Violation> {
    check_promises(promised, voters)?;
    check(is_adopted, || "a proposal ignores one that a voter has accepted".to_owned())
}

/// Checks an epoch that ends streaming or handover. `busy` is a member that has not finished that phase.
pub fn check_phase_ended(number: u64, busy: Option<u16>) -> Result<(), Violation> {
    let Some(node) = busy else { return Ok(()) };
    Err(Violation::new(
        Property::P10,
        format!("epoch {number} ends a phase before node {node} is done"),
    ))
}

/// Checks that a majority of the voters has durably accepted a chosen epoch under one ballot.
pub fn check_majority(number: u64, accepted: usize, voters: usize) -> Result<(), Violation> {
    check(2 * accepted > voters, || {
        format!(
            "epoch {number} counts as chosen, but only {accepted} of {voters} voters have it on disk"
        )
    })
}

/// Checks that a node does not overwrite its epoch with an earlier one.
pub fn check_kept(on_disk: u64, written: u64) -> Result<(), Violation> {
    check(written >= on_disk, || format!("epoch {written} is written over epoch {on_disk}"))
}

/// Checks that a node with an intact disk does not restart in an earlier epoch than the last one it adopted.
pub fn check_resumed(acted_by: u64, resumed: u64) -> Result<(), Violation> {
    check(resumed >= acted_by, || {
        format!("a node had adopted epoch {acted_by}, but restarts in epoch {resumed}")
    })
}

/// Checks that a starting node does not take the id under which it voted before it lost its votes or its records.
pub fn check_voter_id(id: u128, voided_id: Option<u128>) -> Result<(), Violation> {
    check(voided_id != Some(id), || "a voter keeps its id after it has lost its state".to_owned())
}

/// Checks that the serving layout's version does not decrease. A layout that has served alone has writes that earlier ones lack.
pub fn check_version(before: u64, version: u64) -> Result<(), Violation> {
    check(version >= before, || format!("layout {version} serves again after layout {before}"))
}

/// Checks one replica set at a layout switch. `left` of its `owners` remain; without a majority, no write could succeed.
pub fn check_switch(owners: usize, left: usize) -> Result<(), Violation> {
    check(2 * left > owners, || {
        format!("a layout takes over with only {left} of a key's {owners} owners")
    })
}

/// Checks a former owner's removal of a record that covers the versions in `held`. `owners` lists each current owner with the versions that
/// it has ever stored durably.
pub fn check_released(
    oracle: &KeyOracle,
    held: &Bits,
    owners: &[(u16, Bits)],
) -> Result<(), Violation> {
    let lacks = |(owner, given): &(u16, Bits)| Some((*owner, held.first_missing_from(given)?));
    let Some((owner, version)) = owners.iter().find_map(lacks) else { return Ok(()) };
    let write = oracle.versions()[version].write;
    let what =
        format!("a former owner removes write {write}, which node {owner} never had durably");
    Err(Violation::new(Property::P10, what))
}

/// A node's progress in layout changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The node.
    pub node: u16,
    /// The number of its epoch.
    pub epoch: u64,
    /// Whether the epoch is stable: no data is moving and no node is leaving.
    pub rests: bool,
}

/// Checks, long after healing, that all remaining nodes are stable in the `newest` adopted epoch.
pub fn check_settled(newest: u64, nodes: &[Standing]) -> Result<(), Violation> {
    nodes.iter().try_for_each(|Standing { node, epoch, rests }| {
        check(*epoch == newest, || format!("node {node} is stuck in epoch {epoch} of {newest}"))?;
        check(*rests, || format!("the layout change is stuck in epoch {epoch}"))
    })
}

/// Checks that a non-owner has no record of a key at the end.
pub fn check_stray(node: u16, has_record: bool) -> Result<(), Violation> {
    check(!has_record, || format!("node {node} keeps a record that it does not own"))
}

/// Checks that a partition has as many distinct owners as the replication factor, or all members if there are fewer.
pub fn check_row(owners: &[u16], copies: usize, members: usize) -> Result<(), Violation> {
    let are_distinct = owners.iter().enumerate().all(|(at, node)| !owners[..at].contains(node));
    check(are_distinct && owners.len() == copies.min(members), || {
        format!("{copies} copies among {members} members are given to the nodes {owners:?}")
    })
}

#[cfg(test)]
mod tests {
    use kvorum_node::epoch::{Ballot, Vote};
    use kvorum_ring::NodeId;

    use super::{
        Standing, check_chosen, check_kept, check_majority, check_released, check_resumed,
        check_row, check_settled, check_stray, check_switch, check_version, check_vote,
    };
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, ShadowDot};

    #[test]
    fn a_second_epoch_under_one_number_and_a_step_back_are_caught() {
        assert_eq!(check_chosen(2, &"join", &"join"), Ok(()));
        assert!(check_chosen(2, &"join", &"leave").is_err());
        assert_eq!(check_kept(2, 2), Ok(()));
        assert!(check_kept(2, 1).is_err());
        assert_eq!(check_resumed(2, 3), Ok(()));
        assert!(check_resumed(2, 1).is_err());
        assert_eq!(check_version(2, 2), Ok(()));
        assert!(check_version(2, 1).is_err());
    }

    #[test]
    fn a_vote_that_is_not_on_disk_and_an_epoch_without_a_majority_are_caught() {
        let promised = |round| Vote {
            promised: Some(Ballot { round, node: NodeId(1), token: 1 }),
            accepted: None,
        };
        assert_eq!(check_vote(&promised(2), &promised(1), false), Ok(()));
        assert!(check_vote(&promised(1), &promised(2), false).is_err());
        assert!(check_vote(&promised(1), &promised(1), true).is_err());
        assert_eq!(check_majority(1, 2, 3), Ok(()));
        assert!(check_majority(1, 2, 4).is_err());
    }

    #[test]
    fn a_record_that_goes_before_every_owner_has_it_or_never_goes_is_caught() {
        let mut key = KeyOracle::default();
        let version = key.register(1, ShadowDot { actor: 9, counter: 1 }, false, Bits::new());
        let held: Bits = [version].into_iter().collect();
        assert_eq!(check_released(&key, &held, &[(1, held.clone()), (2, held.clone())]), Ok(()));
        assert!(check_released(&key, &held, &[(1, held.clone()), (2, Bits::new())]).is_err());
        assert_eq!(check_stray(0, false), Ok(()));
        assert!(check_stray(0, true).is_err());
    }

    #[test]
    fn a_node_that_lags_and_a_change_without_an_end_are_caught() {
        let standing = |epoch, rests| Standing { node: 0, epoch, rests };
        assert_eq!(check_settled(3, &[standing(3, true), standing(3, true)]), Ok(()));
        assert!(check_settled(3, &[standing(3, true), standing(0, true)]).is_err());
        assert!(check_settled(2, &[standing(2, false)]).is_err());
    }

    #[test]
    fn a_replica_set_with_too_few_or_duplicate_owners_is_caught() {
        assert_eq!(check_row(&[0, 2, 1], 3, 5), Ok(()));
        assert_eq!(check_row(&[0, 2], 3, 2), Ok(()));
        assert!(check_row(&[0, 2], 3, 3).is_err());
        assert!(check_row(&[0, 2, 0], 3, 3).is_err());
        assert_eq!(check_switch(3, 2), Ok(()));
        assert!(check_switch(2, 1).is_err());
    }
}
