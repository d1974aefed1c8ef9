//! P11: during a layout change, quorums hold in both the old and the new replica set.
//!
//! An acknowledged write has w copies in each replica set of its coordinator's epoch. A larger new set needs one more copy per extra owner.
//! A fallback counts for one absent owner, in the sets that contain that owner. No write waits for owners of a retired layout, and no node
//! serves a request from an earlier epoch than its own.
//!
//! Before a node saves its streaming progress, it must durably hold every version that its sources had in the finished partitions.
//!
//! After a switch, cancel or wipe, no majority of owners may lack an acknowledged write while reporting complete records. This is checked
//! even if no client reads. P1 checks actual reads and the final state.

use crate::bits::Bits;
use crate::oracle::{KeyOracle, WriteId};
use crate::violation::{Property, Violation};

/// A replica set: the owners of a key in one layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSet {
    /// The owners.
    pub owners: Vec<u16>,
    /// The write quorum within this set.
    pub needed: usize,
}

// An alias for the name under which the type was released.
#[doc(hidden)]
pub use ReplicaSet as Row;

/// Checks an acknowledged write against the one or two replica sets of an epoch. `owners` have stored it durably, and `fallbacks` is the
/// number of nodes that have stored it as a hint.
pub fn check_acknowledged(
    write: WriteId,
    rows: &[ReplicaSet],
    owners: &[u16],
    fallbacks: usize,
) -> Result<(), Violation> {
    let lacking = |row: &ReplicaSet| {
        row.needed.saturating_sub(row.owners.iter().filter(|node| owners.contains(node)).count())
    };
    let stand_ins = match rows {
        [old, new] => {
            // A fallback for an owner of both replica sets counts in both.
            let is_shared = |node: &&u16| new.owners.contains(node) && !owners.contains(node);
            let shared = old.owners.iter().filter(is_shared).count();
            lacking(old) + lacking(new) - shared.min(lacking(old)).min(lacking(new))
        }
        _ => rows.iter().map(lacking).sum(),
    };
    if stand_ins <= fallbacks {
        return Ok(());
    }
    let what = format!(
        "write {write} is acknowledged with copies on owners {owners:?} and {fallbacks} fallbacks, but needs {rows:?}"
    );
    Err(Violation::new(Property::P11, what))
}

/// Checks a write that missed its quorum while a single replica set serves. The error may blame non-owners only if the owners that it does
/// not blame are too few for the quorum.
pub fn check_refused(write: WriteId, row: &ReplicaSet, blamed: &[u16]) -> Result<(), Violation> {
    let waits_for_others = blamed.iter().any(|node| !row.owners.contains(node));
    let left = row.owners.iter().filter(|node| !blamed.contains(node)).count();
    if !waits_for_others || left < row.needed {
        return Ok(());
    }
    let what =
        format!("write {write} is refused because of nodes {blamed:?}, but needs only {row:?}");
    Err(Violation::new(Property::P11, what))
}

/// Checks that strict reads would still find a write that a majority acknowledged. `denying` are the current owners that lack it but report
/// complete records. They must not be a majority of the `owners`.
pub fn check_findable(write: WriteId, owners: usize, denying: &[u16]) -> Result<(), Violation> {
    if denying.len() <= owners / 2 {
        return Ok(());
    }
    let what = format!(
        "write {write} was acknowledged, but a strict read of nodes {denying:?} would miss it"
    );
    Err(Violation::new(Property::P11, what))
}

/// Checks one key when a node saves its streaming progress. Its durable versions (`here`) must include those `owed` from `source`.
pub fn check_copied(
    oracle: &KeyOracle,
    source: u16,
    owed: &Bits,
    here: &Bits,
    is_done: bool,
) -> Result<(), Violation> {
    let Some(version) = owed.first_missing_from(here) else { return Ok(()) };
    let write = oracle.versions()[version].write;
    let claim = if is_done { "is done" } else { "has bookmarked the partition" };
    let what = format!("streaming {claim} without write {write}, which node {source} holds");
    Err(Violation::new(Property::P11, what))
}

/// Checks that a node in epoch `acts_by` does not serve a request from an earlier epoch.
pub fn check_served(asked_in: u64, acts_by: u64) -> Result<(), Violation> {
    if asked_in >= acts_by {
        return Ok(());
    }
    let what = format!("a node in epoch {acts_by} serves a request from epoch {asked_in}");
    Err(Violation::new(Property::P11, what))
}

#[cfg(test)]
mod tests {
    use super::{ReplicaSet, check_acknowledged, check_findable, check_refused, check_served};

    fn rows(old: [u16; 3], new: [u16; 3]) -> [ReplicaSet; 2] {
        [old, new].map(|owners| ReplicaSet { owners: owners.into(), needed: 2 })
    }

    #[test]
    fn a_write_with_a_quorum_in_only_one_replica_set_is_caught() {
        let rows = rows([0, 1, 2], [2, 3, 4]);
        assert_eq!(check_acknowledged(1, &rows, &[0, 2, 3], 0), Ok(()));
        assert!(check_acknowledged(1, &rows, &[0, 1, 2], 0).is_err());
        assert!(check_acknowledged(1, &rows, &[2, 3, 4], 0).is_err());
        assert_eq!(check_acknowledged(1, &rows[..1], &[0, 1], 0), Ok(()));
    }

    #[test]
    fn a_fallback_counts_in_both_replica_sets_only_for_an_owner_of_both() {
        assert_eq!(check_acknowledged(1, &rows([0, 1, 2], [2, 3, 4]), &[0, 3], 1), Ok(()));
        assert!(check_acknowledged(1, &rows([0, 1, 2], [2, 3, 4]), &[2], 1).is_err());
        assert_eq!(check_acknowledged(1, &rows([0, 1, 2], [2, 3, 4]), &[2], 2), Ok(()));
        assert!(check_acknowledged(1, &rows([0, 1, 2], [3, 4, 5]), &[0, 3], 1).is_err());
    }

    #[test]
    fn a_write_that_fails_for_owners_of_a_layout_that_serves_no_more_is_caught() {
        let [_, row] = rows([0, 1, 2], [2, 3, 4]);
        assert_eq!(check_refused(1, &row, &[0, 2, 3]), Ok(()));
        assert!(check_refused(1, &row, &[0, 1]).is_err());
    }

    #[test]
    fn a_majority_of_owners_without_an_acknowledged_write_is_caught() {
        assert_eq!(check_findable(1, 3, &[2]), Ok(()));
        assert!(check_findable(1, 3, &[0, 2]).is_err());
        assert!(check_findable(1, 1, &[0]).is_err());
    }

    #[test]
    fn an_answer_to_an_earlier_epoch_is_caught() {
        assert_eq!(check_served(2, 2), Ok(()));
        assert!(check_served(1, 2).is_err());
    }
}
