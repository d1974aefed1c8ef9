//! P30: after a manual repair that reports success, no owner lacks a value or keeps a deleted one.
//!
//! Only versions that an owner had synced before the repair began count. A tombstone need not reach an owner that has no value. So
//! a delayed write may still bring that owner a deleted value, during the repair just as after it.

use crate::bits::Bits;
use crate::oracle::KeyOracle;
use crate::violation::{Property, Violation};

/// Checks one owner. `known` are the versions that any owner held before the repair. `before` and `after` are those that this owner had
/// received at its start and its end.
pub fn check(
    oracle: &KeyOracle,
    known: &Bits,
    (before, after): (&Bits, &Bits),
) -> Result<(), Violation> {
    let is_replaced_in = |version: usize, versions: &Bits| {
        versions.iter().any(|later| oracle.versions()[later].past.contains(version))
    };
    for version in known.iter().filter(|version| !oracle.collected().contains(*version)) {
        let write = oracle.versions()[version].write;
        let is_live = oracle.is_undeleted(version) && !oracle.is_replaced(version);
        Property::P30.check(!is_live || after.contains(version), || {
            format!("a repair reports success, but an owner still lacks write {write}")
        })?;
        let is_kept = !oracle.versions()[version].delete
            && before.contains(version)
            && !is_replaced_in(version, after);
        Property::P30.check(!is_kept || !is_replaced_in(version, known), || {
            format!("a repair reports success, but an owner still has the replaced write {write}")
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, ShadowDot};

    #[test]
    fn a_missing_value_and_a_missing_delete_are_caught() {
        let mut key = KeyOracle::default();
        let put = key.register(1, ShadowDot { actor: 9, counter: 1 }, false, Bits::new());
        let value: Bits = [put].into_iter().collect();
        let nothing = Bits::new();
        assert_eq!(check(&key, &value, (&nothing, &value)), Ok(()));
        assert!(check(&key, &value, (&nothing, &nothing)).is_err());
        let delete = key.register(2, ShadowDot { actor: 9, counter: 2 }, true, value.clone());
        let tombstone: Bits = [put, delete].into_iter().collect();
        assert_eq!(check(&key, &tombstone, (&nothing, &nothing)), Ok(()), "it needs no tombstone");
        assert_eq!(check(&key, &tombstone, (&nothing, &value)), Ok(()), "a delayed write");
        assert!(check(&key, &tombstone, (&value, &value)).is_err());
    }
}
