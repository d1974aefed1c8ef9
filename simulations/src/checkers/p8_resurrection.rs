//! P8: deleted values are never resurrected after tombstone GC.
//!
//! Only its tombstone suppresses a deleted version. So once an owner has durably removed the tombstone, no node may store a version that it
//! covered, whether from a hint, a late message, a repair or an owner that was down. GC must never remove an undeleted version.
//!
//! A durably removed record must not return, as a value or as a tombstone, after a power cut that damages the index.

use crate::bits::Bits;
use crate::oracle::{KeyOracle, Seen, WriteId};
use crate::violation::{Property, Violation};

/// Checks that a record which `node` durably removed has not reappeared.
pub fn check_removed(node: u16, seen: &Seen) -> Result<(), Violation> {
    if seen.clock.is_empty() && seen.live.is_empty() {
        return Ok(());
    }
    let what = if seen.live.is_empty() { "its tombstone" } else { "an old value" };
    Err(Violation::new(
        Property::P8,
        format!("node {node} had removed the record durably, and {what} came back"),
    ))
}

/// Checks a record: it must not contain a version that tombstone GC removed on any node.
pub fn check_stays_away(oracle: &KeyOracle, seen: &Seen) -> Result<(), Violation> {
    let live = seen.live.iter().filter_map(|dot| oracle.version_of(*dot));
    match live.into_iter().find(|version| oracle.collected().contains(*version)) {
        None => Ok(()),
        Some(version) => {
            let write = oracle.versions()[version].write;
            let what = format!("write {write} was resurrected after its tombstone was removed");
            Err(Violation::new(Property::P8, what))
        }
    }
}

/// Checks a mint: a late attempt of an operation whose version was garbage-collected must not be applied again.
pub fn check_mint(oracle: &KeyOracle, write: WriteId) -> Result<(), Violation> {
    if !oracle.write_is_in(write, oracle.collected()) {
        return Ok(());
    }
    let what = format!("write {write} is minted again, though it was deleted and reclaimed");
    Err(Violation::new(Property::P8, what))
}

/// Checks the removal of the clock entries of these versions: all of them must have been replaced or deleted.
pub fn check_spent(oracle: &KeyOracle, versions: &Bits) -> Result<(), Violation> {
    let is_left = |version: &usize| oracle.is_undeleted(*version) && !oracle.is_replaced(*version);
    match versions.iter().find(is_left) {
        None => Ok(()),
        Some(version) => {
            let write = oracle.versions()[version].write;
            let what = format!("the clock entry of write {write} is pruned, but the write is live");
            Err(Violation::new(Property::P8, what))
        }
    }
}

/// Checks the removal of a record that accounted for these versions: all of them must have been deleted. Those whose clock entries were
/// removed earlier were checked then.
pub fn check_collected(oracle: &KeyOracle, versions: &Bits) -> Result<(), Violation> {
    let is_left =
        |version: &usize| oracle.is_undeleted(*version) && !oracle.collected().contains(*version);
    match versions.iter().find(is_left) {
        None => Ok(()),
        Some(version) => {
            let write = oracle.versions()[version].write;
            let what = format!("tombstone GC removed write {write}, which was never deleted");
            Err(Violation::new(Property::P8, what))
        }
    }
}

/// Checks a node that tells tombstone GC that a watched partition stayed undisturbed. The node must not have restarted, held a hint or lost
/// records during the watch.
pub fn check_quiet(is_undisturbed: bool) -> Result<(), Violation> {
    let what = "a node reports an undisturbed watch to tombstone GC, although it has restarted, held a hint or lost records";
    Property::P8.check(is_undisturbed, || what.to_owned())
}

/// One participant's answers to the leader of a tombstone GC round.
#[derive(Clone, Copy, Debug, Default)]
pub struct Answers {
    /// When it first confirmed that it is watching the partition.
    pub watching_ns: Option<u64>,
    /// Whether it has reported that its earlier requests have ended.
    pub is_settled: bool,
    /// Whether it has reported an undisturbed watch.
    pub is_quiet: bool,
}

/// Checks that one participant's answers allow the leader to fence or, if `drops` is set, to drop the tombstones.
pub fn check_step(
    node: u16,
    answers: Answers,
    (now_ns, rest_ns): (u64, u64),
    drops: bool,
) -> Result<(), Violation> {
    let has_rested = answers.watching_ns.is_some_and(|since_ns| now_ns - since_ns >= rest_ns);
    Property::P8.check(has_rested && answers.is_settled && (answers.is_quiet || !drops), || {
        format!("tombstone GC takes a step before node {node} is ready: {answers:?}")
    })
}

/// Checks that the grace period since the last delete has passed when a tombstone is removed.
pub fn check_rested(deleted_ms: u64, rest_ms: u64) -> Result<(), Violation> {
    Property::P8.check(deleted_ms >= rest_ms, || {
        format!(
            "a tombstone is removed after {deleted_ms} ms, within its grace period of {rest_ms} ms"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::{check_collected, check_mint, check_removed, check_spent, check_stays_away};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    #[test]
    fn a_removed_record_that_comes_back_is_caught() {
        assert_eq!(check_removed(0, &Seen::default()), Ok(()));
        let tombstone = Seen { clock: vec![(1, 2)], live: vec![] };
        assert!(check_removed(0, &tombstone).unwrap_err().what.contains("tombstone"));
        let old = Seen { clock: vec![(1, 1)], live: vec![ShadowDot { actor: 1, counter: 1 }] };
        assert!(check_removed(0, &old).unwrap_err().what.contains("old value"));
    }

    #[test]
    fn a_version_that_returns_after_its_gc_is_caught_and_so_is_a_removal_of_what_lives() {
        let [first, delete, later] = [1, 2, 3].map(|counter| ShadowDot { actor: 7, counter });
        let mut key = KeyOracle::default();
        let old = key.register(1, first, false, Bits::new());
        let past = key.closure([old]);
        let tombstone = key.register(2, delete, true, past);
        let covered: Bits = [old, tombstone].into_iter().collect();
        assert_eq!(check_collected(&key, &covered), Ok(()));
        let back = Seen { clock: vec![(7, 1)], live: vec![first] };
        assert_eq!(check_stays_away(&key, &back), Ok(()), "nothing was reclaimed yet");
        assert_eq!(check_mint(&key, 1), Ok(()));
        key.note_collected(&covered);
        assert!(check_mint(&key, 1).is_err() && check_mint(&key, 3).is_ok());
        assert!(check_stays_away(&key, &back).unwrap_err().what.contains("write 1"));
        let new = key.register(3, later, false, Bits::new());
        let seen = Seen { clock: vec![(7, 3)], live: vec![later] };
        assert_eq!(check_stays_away(&key, &seen), Ok(()));
        assert!(check_collected(&key, &[new].into_iter().collect()).is_err());
    }

    #[test]
    fn a_clock_entry_goes_only_when_all_that_it_counts_was_replaced() {
        let mut key = KeyOracle::default();
        let old = key.register(1, ShadowDot { actor: 7, counter: 1 }, false, Bits::new());
        let counted: Bits = [old].into_iter().collect();
        assert!(check_spent(&key, &counted).unwrap_err().what.contains("write 1"));
        key.register(2, ShadowDot { actor: 8, counter: 1 }, false, counted.clone());
        assert_eq!(check_spent(&key, &counted), Ok(()));
        assert!(check_collected(&key, &counted).is_err(), "it is replaced, and not deleted");
        key.note_collected(&counted);
        assert_eq!(check_collected(&key, &counted), Ok(()));
    }
}
