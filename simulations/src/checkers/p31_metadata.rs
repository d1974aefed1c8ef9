//! P31: cluster metadata only moves forward, and all nodes end up with the same, even if some have lost their metadata file.

use std::collections::BTreeMap;

use crate::violation::{Property, Violation};

/// The state of an entry: its Lamport timestamp, its writer and its body. The greater of two states wins.
pub type State = (u64, u128, Vec<u8>);

/// A node's entries, by kind and name.
pub type Entries = BTreeMap<(u16, Vec<u8>), State>;

/// Checks that one step of a running node has neither removed an entry nor returned it to an earlier state.
pub fn check_step(before: &Entries, after: &Entries) -> Result<(), Violation> {
    let lost = before.iter().find(|(name, state)| after.get(*name) < Some(*state));
    Property::P31.check(lost.is_none(), || format!("a node has lost the metadata entry {lost:?}"))
}

/// Checks that two nodes agree, some time after the last write and the last fault.
pub fn check_agreed(one: &Entries, other: &Entries) -> Result<(), Violation> {
    let differing = one.keys().chain(other.keys()).find(|name| one.get(*name) != other.get(*name));
    Property::P31.check(differing.is_none(), || {
        format!("two nodes still differ in the metadata entry {differing:?}")
    })
}

#[cfg(test)]
mod tests {
    use super::{Entries, check_agreed, check_step};

    fn entries(lamport: u64, body: u8) -> Entries {
        Entries::from([((1, vec![7]), (lamport, 9, vec![body]))])
    }

    #[test]
    fn an_earlier_state_a_missing_entry_and_a_lasting_difference_are_caught() {
        assert_eq!(check_step(&entries(1, 5), &entries(2, 0)), Ok(()));
        assert!(check_step(&entries(2, 0), &entries(1, 5)).is_err());
        assert!(check_step(&entries(2, 0), &Entries::new()).is_err());
        assert_eq!(check_agreed(&entries(1, 5), &entries(1, 5)), Ok(()));
        assert!(check_agreed(&entries(1, 5), &entries(1, 6)).is_err());
    }
}
