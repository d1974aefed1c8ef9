//! P23: an operation takes effect once, even if it is retried through other coordinators.
//!
//! A counter includes every acknowledged increment exactly once, and each increment with an unknown outcome at most once. The amounts are
//! chosen so that the sum reveals how many increments it includes and, if few are in doubt, which ones. A set contains every acknowledged
//! element that no operation may have removed, and no element that was never added.

use std::collections::BTreeSet;

use crate::bits::Bits;
use crate::oracle::{KeyOracle, WriteId};
use crate::violation::{Property, Violation};

/// The amount that a write adds: 2^32, which counts the write, plus the square of its number, which identifies it.
pub const fn amount(write: WriteId) -> u64 {
    (1 << 32) + write as u64 * write as u64
}

/// Checks a counter: `must` are the writes that it must include, `may` all that it can include.
pub fn check_counter(
    value: i128,
    must: &BTreeSet<WriteId>,
    may: &BTreeSet<WriteId>,
) -> Result<(), Violation> {
    let sum = |writes: &mut dyn Iterator<Item = WriteId>| -> i128 {
        writes.map(|write| i128::from(amount(write))).sum()
    };
    let rest = value - sum(&mut must.iter().copied());
    let open: Vec<WriteId> = may.difference(must).copied().collect();
    let amounts = || open.iter().map(|write| i128::from(amount(*write)));
    // The amounts are sorted, so this yields the smallest and largest sum of k writes with unknown outcomes, for k = 1, 2 and so on.
    let bounds = amounts().zip(amounts().rev()).scan((0, 0), |(least, most), (low, high)| {
        (*least, *most) = (*least + low, *most + high);
        Some(*least..=*most)
    });
    let is_possible = rest == 0
        || amounts().any(|amount| amount == rest)
        || bounds.skip(1).any(|bounds| bounds.contains(&rest));
    if is_possible {
        return Ok(());
    }
    let what = format!(
        "a counter is {value}, which is {rest} more than the writes {must:?}, and only {open:?} are in doubt"
    );
    Err(Violation::new(Property::P23, what))
}

/// Checks a retry that minted `version` and claims that no replica had an earlier attempt. `held` are the versions that nodes held from the
/// request to the response.
pub fn check_repeated(
    oracle: &KeyOracle,
    version: usize,
    held: &[(u16, Bits)],
) -> Result<(), Violation> {
    let write = oracle.versions()[version].write;
    let is_earlier = |other: &usize| {
        *other != version
            && oracle.versions()[*other].write == write
            && !oracle.collected().contains(*other)
    };
    match held.iter().find(|(_, versions)| versions.iter().any(|other| is_earlier(&other))) {
        None => Ok(()),
        Some((node, _)) => {
            let what = format!(
                "write {write} was minted again with the claim that no replica had it, but node {node} did"
            );
            Err(Violation::new(Property::P23, what))
        }
    }
}

/// Checks a set of write numbers: `must` are the adds that it must contain, `may` all that it can contain.
pub fn check_set(
    elements: &BTreeSet<WriteId>,
    must: &BTreeSet<WriteId>,
    may: &BTreeSet<WriteId>,
) -> Result<(), Violation> {
    if let Some(lost) = must.difference(elements).next() {
        let what = format!("the element of write {lost} was acknowledged, but is not in the set");
        return Err(Violation::new(Property::P1, what));
    }
    match elements.difference(may).next() {
        None => Ok(()),
        Some(invented) => {
            let what = format!("a set has {invented}, which no write added to it");
            Err(Violation::new(Property::P23, what))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{amount, check_counter, check_repeated, check_set};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, ShadowDot};

    fn writes(writes: &[u32]) -> BTreeSet<u32> {
        writes.iter().copied().collect()
    }

    fn sum(writes: &[u32]) -> i128 {
        writes.iter().map(|write| i128::from(amount(*write))).sum()
    }

    #[test]
    fn a_counter_counts_what_was_acknowledged_once_and_what_is_in_doubt_at_most_once() {
        let (must, may) = (writes(&[1, 5]), writes(&[1, 5, 7, 9, 11]));
        for counted in [&[1, 5][..], &[1, 5, 9], &[1, 5, 7, 11], &[1, 5, 7, 9, 11]] {
            assert_eq!(check_counter(sum(counted), &must, &may), Ok(()), "{counted:?}");
        }
        for wrong in [&[1][..], &[1, 5, 5], &[1, 1, 5], &[1, 5, 6], &[1, 5, 7, 9, 11, 11], &[]] {
            assert!(check_counter(sum(wrong), &must, &may).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_repetition_that_overlooked_the_first_attempt_is_caught() {
        let mut key = KeyOracle::default();
        let [other, first, again] = [(1, 7), (2, 7), (2, 9)].map(|(write, actor)| {
            let counter = key.highest_counter(actor).unwrap_or(0) + 1;
            key.register(write, ShadowDot { actor, counter }, false, Bits::new())
        });
        let at_one = |version: usize| [(1, [version, again].into_iter().collect())];
        assert_eq!(check_repeated(&key, again, &at_one(other)), Ok(()));
        assert!(check_repeated(&key, again, &at_one(first)).unwrap_err().what.contains("write 2"));
        key.note_collected(&[first].into_iter().collect());
        assert_eq!(check_repeated(&key, again, &at_one(first)), Ok(()));
    }

    #[test]
    fn a_lost_and_an_invented_element_are_caught() {
        let (must, may) = (writes(&[1]), writes(&[1, 2]));
        assert_eq!(check_set(&writes(&[1]), &must, &may), Ok(()));
        assert_eq!(check_set(&writes(&[1, 2]), &must, &may), Ok(()));
        assert!(check_set(&writes(&[2]), &must, &may).is_err());
        assert!(check_set(&writes(&[1, 3]), &must, &may).is_err());
    }
}
