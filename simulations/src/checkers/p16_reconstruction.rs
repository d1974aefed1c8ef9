//! P16: lost fragments are reconstructed, and each large value regains full redundancy.
//!
//! Some time after healing, every fragment exists, and only on nodes of its part's preference list in the final layout. The part survives
//! the losses that the manual guarantees. No fragment is duplicated needlessly. The nodes' fragment counts differ by at most one, unless
//! zones or a large N require otherwise.

use std::collections::BTreeSet;

use kvorum_protocol::message::LargeValueStatus;
use kvorum_store::FragmentName;

use super::p15_large_values::{Holdings, Promise, Zones};
use crate::violation::{Property, Violation};

/// The fragments of one part after healing.
#[derive(Clone, Debug)]
pub struct Spread {
    /// The expected number of fragments.
    pub fragments: u8,
    /// How many are needed to decode the part.
    pub needed: usize,
    /// The fragments on each node of the preference list.
    pub held: Holdings,
    /// The nodes outside the preference list that hold fragments of the part.
    pub outside: Vec<u16>,
}

/// Checks the placement of one part, with replication factor `copies`.
pub fn check(part: u64, spread: &Spread, members: &Zones, copies: usize) -> Result<(), Violation> {
    let (promise, held) = (Promise::of(members, copies), &spread.held);
    let survives = |held: &Holdings| promise.breach(held, spread.needed, members).is_none();
    let holders = |index: u8| held.keys().filter(move |node| held[node].contains(&index));
    let is_needed = |index: u8| {
        holders(index).count() == 1
            || holders(index).any(|node| {
                let mut without = held.clone();
                without.entry(*node).or_default().remove(&index);
                !survives(&without)
            })
    };
    let loads = || held.values().map(BTreeSet::len);
    let widest = loads().max().unwrap_or(0) - loads().min().unwrap_or(0);
    let has_duplicates = loads().sum::<usize>() > spread.fragments.into();
    let is_even = widest <= 1 || promise.zone || copies > 3 && has_duplicates;
    if (0..spread.fragments).all(is_needed)
        && is_even
        && spread.outside.is_empty()
        && survives(held)
    {
        return Ok(());
    }
    let what = format!("the fragments of part {part:x} are missing or misplaced: {spread:?}");
    Err(Violation::new(Property::P16, what))
}

/// Checks that a node declares a value lost only while it reaches every member. An absent one may hold the missing fragments.
pub fn check_loss(is_new_loss: bool, absent: usize) -> Result<(), Violation> {
    Property::P16.check(!is_new_loss || absent == 0, || {
        format!("a value is declared lost while {absent} members cannot be reached")
    })
}

/// Checks that no upload is settled while one of its preferred holders is down. Nothing would give that holder its share later.
pub fn check_settled(in_outage: Option<u64>) -> Result<(), Violation> {
    let Some(upload) = in_outage else { return Ok(()) };
    let what = format!("upload {upload:x} is settled while one of its preferred holders is down");
    Err(Violation::new(Property::P16, what))
}

/// Checks that a node's final status reports no value as unchecked, at risk or lost.
pub fn check_status(node: u16, status: LargeValueStatus) -> Result<(), Violation> {
    if status.is_safe() && status.lost.known == 0 {
        return Ok(());
    }
    let what =
        format!("node {node} still reports values as unchecked, at risk or lost: {status:?}");
    Err(Violation::new(Property::P16, what))
}

/// Checks that a node does not report its values as safe while it knows that it cannot read a fragment.
pub fn check_read_errors(is_safe: bool, unreadable: Option<FragmentName>) -> Result<(), Violation> {
    let Some(name) = unreadable.filter(|_| is_safe) else { return Ok(()) };
    let what = format!("the values are reported as safe, although fragment {name} is unreadable");
    Err(Violation::new(Property::P16, what))
}

/// Checks that a holder does not report its values as safe when it has just found a corrupt fragment.
pub fn check_damage(is_safe: bool, has_found_damage: bool) -> Result<(), Violation> {
    Property::P16.check(!(is_safe && has_found_damage), || {
        "a node reports its values as safe, although it has dropped a corrupt fragment".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use kvorum_ring::Zone;

    use super::Spread;
    use crate::violation::Violation;

    fn check(part: u64, spread: &Spread) -> Result<(), Violation> {
        let members = spread.held.keys().map(|node| (*node, Zone::default())).collect();
        super::check(part, spread, &members, 3)
    }

    fn spread(held: &[&[u8]]) -> Spread {
        let held =
            (0..).zip(held).map(|(node, held)| (node, held.iter().copied().collect())).collect();
        Spread { fragments: 6, needed: 4, held, outside: Vec::new() }
    }

    #[test]
    fn a_part_that_lacks_a_fragment_or_is_stored_on_few_nodes_is_caught() {
        assert_eq!(check(1, &spread(&[&[0, 1], &[2, 3], &[4, 5]])), Ok(()));
        assert_eq!(check(1, &spread(&[&[0, 1], &[2, 3], &[4], &[5]])), Ok(()));
        assert!(check(1, &spread(&[&[0, 1], &[2, 3], &[4]])).is_err());
        assert!(check(1, &spread(&[&[0, 1, 2], &[3, 4], &[5]])).is_err());
        assert!(check(1, &spread(&[&[0, 1], &[0, 1], &[4, 5]])).is_err());
        assert!(check(1, &spread(&[&[0, 1], &[2, 3], &[4, 0], &[5]])).is_err(), "a spare stays");
        let whole = spread(&[&[0, 1], &[2, 3], &[4, 5]]);
        assert!(check(1, &Spread { outside: vec![3], ..whole }).is_err());
        let mirrored = spread(&[&[0], &[1], &[], &[], &[], &[]]);
        assert!(check(1, &Spread { fragments: 2, needed: 1, ..mirrored }).is_err());
    }
}
