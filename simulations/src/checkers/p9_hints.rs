//! P9: hinted handoff uses bounded space and loses no write.
//!
//! A fallback removes a hint as delivered only after the owner has durably stored all its versions. It drops an undelivered hint only if
//! the write has W other copies. No hints remain once all owners have been up for long enough.

use crate::bits::Bits;
use crate::oracle::KeyOracle;
use crate::violation::{Property, Violation};

/// Checks the removal of a delivered hint. The versions that it covers (`held`) must all have been durable at its owner (`given`).
pub fn check_forgotten(
    oracle: &KeyOracle,
    held: &Bits,
    given: &Bits,
    owner: u16,
) -> Result<(), Violation> {
    match held.first_missing_from(given) {
        None => Ok(()),
        Some(version) => Err(Violation::new(
            Property::P9,
            format!(
                "the hint of write {} is removed as delivered, but node {owner} never stored it durably",
                oracle.versions()[version].write
            ),
        )),
    }
}

/// Checks a dropped hint. `held` yields each version in it, its number of other copies, and the number that its write needed.
pub fn check_dropped(
    oracle: &KeyOracle,
    held: impl IntoIterator<Item = (usize, usize, usize)>,
) -> Result<(), Violation> {
    for (version, copies, needed) in held {
        if copies < needed {
            let write = oracle.versions()[version].write;
            return Err(Violation::new(
                Property::P9,
                format!(
                    "the hint of write {write} was dropped, leaving {copies} of {needed} copies"
                ),
            ));
        }
    }
    Ok(())
}

/// Checks a fallback's record of a key: `durable` are its durable versions, `is_listed` says whether the store lists it as a hint. Hints
/// that cannot be read at the moment are listed as well.
pub fn check_held(oracle: &KeyOracle, durable: &Bits, is_listed: bool) -> Result<(), Violation> {
    let version = durable.iter().next().filter(|_| !is_listed);
    match version.map(|version| oracle.versions()[version].write) {
        None => Ok(()),
        Some(write) => Err(Violation::new(
            Property::P9,
            format!("the hint of write {write} vanished without delivery or a report"),
        )),
    }
}

/// Checks the size of a node's hints.
pub fn check_bounded(bytes: usize, most: usize) -> Result<(), Violation> {
    if bytes <= most {
        return Ok(());
    }
    let what = format!("hints take {bytes} bytes, above the limit of {most}");
    Err(Violation::new(Property::P9, what))
}

/// Checks that no hints remain after all owners have been up for long enough.
pub fn check_drained(keys: usize) -> Result<(), Violation> {
    if keys == 0 {
        return Ok(());
    }
    let what = format!("hints for {keys} keys are undelivered long after all faults ended");
    Err(Violation::new(Property::P19, what))
}

#[cfg(test)]
mod tests {
    use super::{check_bounded, check_drained, check_dropped, check_forgotten, check_held};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, ShadowDot};

    #[test]
    fn lost_oversized_and_undelivered_hints_are_caught() {
        let mut key = KeyOracle::default();
        let version = key.register(1, ShadowDot { actor: 9, counter: 1 }, false, Bits::new());
        let held: Bits = [version].into_iter().collect();
        assert_eq!(check_forgotten(&key, &held, &held, 2), Ok(()));
        assert!(check_forgotten(&key, &held, &Bits::new(), 2).is_err());
        assert_eq!(check_dropped(&key, [(version, 2, 2)]), Ok(()));
        assert!(check_dropped(&key, [(version, 1, 2)]).is_err());
        assert_eq!(check_held(&key, &held, true), Ok(()));
        assert_eq!(check_held(&key, &Bits::new(), false), Ok(()));
        assert!(check_held(&key, &held, false).is_err());
        assert_eq!(check_bounded(5, 5), Ok(()));
        assert!(check_bounded(6, 5).is_err());
        assert_eq!(check_drained(0), Ok(()));
        assert!(check_drained(1).is_err());
    }
}
