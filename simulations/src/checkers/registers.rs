//! P1 and P3 for the register CRDT: a read returns exactly the assignments that nothing in its context has replaced.

use std::collections::BTreeSet;

use crate::bits::Bits;
use crate::oracle::{KeyOracle, WriteId};
use crate::violation::{Property, Violation};

/// Checks the `values` of a register, each as the write that assigned it. `covered` are the versions in the read's context. Each of them
/// either assigns a value, and is then among `assigning`, or clears the register.
pub fn check(
    oracle: &KeyOracle,
    covered: &Bits,
    assigning: &BTreeSet<WriteId>,
    values: &[WriteId],
) -> Result<(), Violation> {
    let mut replaced = Bits::new();
    covered.iter().for_each(|version| replaced.union_with(&oracle.versions()[version].past));
    let live = covered.iter().filter(|version| !replaced.contains(*version));
    let live = BTreeSet::from_iter(live.map(|version| oracle.versions()[version].write));
    let outdated = values.iter().find(|write| !live.contains(write) || !assigning.contains(write));
    Property::P3.check(outdated.is_none(), || {
        format!(
            "a register has the value of write {outdated:?}, but only {live:?} are not replaced"
        )
    })?;
    Property::P23.check(BTreeSet::from_iter(values).len() == values.len(), || {
        format!("a register has a value twice: {values:?}")
    })?;
    // The second version of a retried write is hidden once the first has been replaced.
    let is_owed = |write: &&WriteId| oracle.versions_of(**write).len() == 1;
    let lost = live.intersection(assigning).filter(is_owed).find(|write| !values.contains(write));
    Property::P1.check(lost.is_none(), || format!("a register lacks the value of write {lost:?}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::check;
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, ShadowDot};

    #[test]
    fn a_replaced_a_repeated_and_a_lost_value_are_caught() {
        let mut key = KeyOracle::default();
        let dot = |actor| ShadowDot { actor, counter: 1 };
        let first = key.register(1, dot(1), false, Bits::new());
        let second = key.register(2, dot(2), false, [first].into_iter().collect());
        let concurrent = key.register(3, dot(3), false, Bits::new());
        let covered: Bits = [first, second, concurrent].into_iter().collect();
        let accepts = |values| check(&key, &covered, &BTreeSet::from([1, 2, 3]), values).is_ok();
        assert!(accepts(&[2, 3]));
        assert!(!accepts(&[1, 2, 3]) && !accepts(&[2, 3, 3]) && !accepts(&[2]));
    }
}
