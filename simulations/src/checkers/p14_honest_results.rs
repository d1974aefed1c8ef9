//! P14: a definite failure is never visible, and a response claims no more than its coordinator knows.
//!
//! A write that was reported as not applied may appear in no reply and on no replica, then or later. If a coordinator
//! is not certain, it reports an unknown outcome.

pub mod large_values;

use crate::bits::Bits;
use crate::oracle::{KeyOracle, Seen, WriteId};
use crate::violation::{Property, Violation};

/// Checks a response that says that `write` is not applied.
pub fn check_failure(oracle: &KeyOracle, write: WriteId) -> Result<(), Violation> {
    match oracle.versions_of(write).first() {
        None => Ok(()),
        Some(version) => Err(Violation::new(
            Property::P14,
            format!(
                "write {write} was reported as not applied, but was minted as {:?}",
                oracle.versions()[*version].dot
            ),
        )),
    }
}

/// Checks a claim that all replicas replied. `silent` are the owners and fallbacks that did not.
pub fn check_all_replied(silent: &[u16]) -> Result<(), Violation> {
    match silent.first() {
        None => Ok(()),
        Some(node) => {
            let what =
                format!("a coordinator claims that all replicas replied, but node {node} did not");
            Err(Violation::new(Property::P14, what))
        }
    }
}

/// Checks that at least as many owners replied as a response claims or needs.
pub fn check_replies(replies: usize, claimed: usize) -> Result<(), Violation> {
    if replies >= claimed {
        return Ok(());
    }
    let what = format!("a response claims replies from {claimed} owners, but {replies} replied");
    Err(Violation::new(Property::P14, what))
}

/// Checks a success against the requested quorum. Fallbacks do not count in a strict request.
pub fn check_quorum(
    (owners, fallbacks): (u8, u8),
    quorum: u8,
    strict: bool,
) -> Result<(), Violation> {
    Property::P14.check(owners + if strict { 0 } else { fallbacks } >= quorum, || {
        format!("a quorum of {quorum} succeeds with {owners} owners and {fallbacks} fallbacks")
    })
}

/// Checks a replica's reply: one that is being rebuilt has to say so.
pub fn check_rebuild_reported(denies_rebuild: bool) -> Result<(), Violation> {
    let what = "a replica that is being rebuilt reports its record as complete";
    Property::P14.check(!denies_rebuild, || what.to_owned())
}

/// Checks a reply that reports a record as synced. `unsynced` is a write in it that is not.
pub fn check_sync_reported(unsynced: Option<WriteId>) -> Result<(), Violation> {
    let Some(write) = unsynced else { return Ok(()) };
    let what = format!("a replica reports write {write} as synced before it is");
    Err(Violation::new(Property::P14, what))
}

/// Checks a "not found" that claims to be certain. `held` lists the versions that each node held throughout the request.
pub fn check_complete(oracle: &KeyOracle, held: &[(u16, Bits)]) -> Result<(), Violation> {
    let is_there =
        |version: &usize| oracle.is_undeleted(*version) && !oracle.collected().contains(*version);
    for (node, versions) in held {
        if let Some(version) = versions.iter().find(is_there) {
            let write = oracle.versions()[version].write;
            let what = format!(
                "a read claims that no replica has the key, but node {node} holds write {write}"
            );
            return Err(Violation::new(Property::P14, what));
        }
    }
    Ok(())
}

/// Checks a mint: its client must not have been told that the write failed.
pub fn check_mint(oracle: &KeyOracle, write: WriteId) -> Result<(), Violation> {
    if oracle.failed().contains(write as usize) {
        return Err(Violation::new(
            Property::P14,
            format!("write {write} was minted after it was reported as failed"),
        ));
    }
    Ok(())
}

/// Checks that a stored or returned version set contains no failed write.
pub fn check_seen(oracle: &KeyOracle, seen: &Seen) -> Result<(), Violation> {
    for dot in &seen.live {
        let Some(version) = oracle.version_of(*dot) else { continue };
        let write = oracle.versions()[version].write;
        if oracle.failed().contains(write as usize) {
            return Err(Violation::new(
                Property::P14,
                format!("write {write} is visible, but was reported as failed"),
            ));
        }
    }
    Ok(())
}

/// Checks the timestamp of a last-write-wins write against the wall clocks at its mint. It must be within `most_ms` of a majority of the
/// owners, or of owners and fallbacks together. A timestamp in the future would beat every write until then.
pub fn check_stamp(
    stamp_ms: u64,
    owners_ms: &[u64],
    fallbacks_ms: &[u64],
    most_ms: u64,
) -> Result<(), Violation> {
    let agreeing = |clocks_ms: &[u64]| {
        clocks_ms.iter().filter(|theirs_ms| stamp_ms.abs_diff(**theirs_ms) <= most_ms).count()
    };
    let owners = agreeing(owners_ms);
    let all = owners + agreeing(fallbacks_ms);
    if owners > owners_ms.len() / 2 || all > (owners_ms.len() + fallbacks_ms.len()) / 2 {
        return Ok(());
    }
    let what = format!(
        "a write has timestamp {stamp_ms}, but the owners' clocks read {owners_ms:?} and the fallbacks' {fallbacks_ms:?}"
    );
    Err(Violation::new(Property::P14, what))
}

#[cfg(test)]
mod tests {
    use super::{
        check_all_replied, check_complete, check_failure, check_mint, check_replies, check_seen,
        check_stamp,
    };
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    #[test]
    fn a_node_that_did_not_reply_is_named() {
        assert_eq!((check_all_replied(&[]), check_replies(2, 2)), (Ok(()), Ok(())));
        assert!(check_all_replied(&[4]).unwrap_err().what.contains("node 4"));
        assert!(check_replies(1, 2).is_err());
    }

    #[test]
    fn what_a_node_holds_is_there_unless_it_was_deleted() {
        let mut key = KeyOracle::default();
        let first = key.register(1, ShadowDot { actor: 1, counter: 1 }, false, Bits::new());
        let held = [(0, Bits::new()), (2, [first].into_iter().collect())];
        assert!(check_complete(&key, &held).unwrap_err().what.contains("node 2"));
        let past = key.closure([first]);
        key.register(2, ShadowDot { actor: 1, counter: 2 }, true, past);
        assert_eq!(check_complete(&key, &held), Ok(()));
    }

    #[test]
    fn a_failed_write_that_exists_or_appears_is_caught() {
        let dot = ShadowDot { actor: 1, counter: 1 };
        let mut key = KeyOracle::default();
        assert_eq!(check_failure(&key, 1), Ok(()));
        key.register(1, dot, false, Bits::new());
        assert!(check_failure(&key, 1).is_err());
        let seen = Seen { clock: vec![(1, 1)], live: vec![dot] };
        assert_eq!(check_seen(&key, &seen), Ok(()));
        key.fail(1);
        assert!(check_seen(&key, &seen).is_err());
        assert!(check_mint(&key, 1).is_err());
    }

    #[test]
    fn a_stamp_of_a_wrong_clock_is_caught() {
        assert_eq!(check_stamp(1_000, &[1_000, 5_000_000, 1_900], &[], 1_000), Ok(()));
        assert!(check_stamp(1_000, &[1_000, 5_000_000, 2_001], &[], 1_000).is_err());
        assert_eq!(check_stamp(1_000, &[1_000], &[], 1_000), Ok(()));
    }

    #[test]
    fn an_owner_and_a_fallback_with_the_same_error_are_no_majority() {
        let right = 5_000_000;
        assert!(check_stamp(1_000, &[1_000, right, right], &[1_000], 1_000).is_err());
        assert_eq!(check_stamp(1_000, &[1_000, right, right], &[1_000; 3], 1_000), Ok(()));
        assert!(check_stamp(1_000, &[right; 3], &[1_000; 3], 1_000).is_err());
    }
}
