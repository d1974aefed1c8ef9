//! P16: what was lost of a large value is computed anew, so that any one node may be lost next.
//!
//! Some time after all faults have ended, every fragment of every part is there, and the nodes that should hold the part have as many of them as
//! the others, or one more. These are the nodes of its row in the last layout, and no others. Six of them bear the loss of any two.

use std::collections::BTreeMap;

use crate::violation::{Property, Violation};

/// The fragments of one part after healing.
#[derive(Clone, Debug)]
pub struct Spread {
    /// How many there should be.
    pub fragments: u8,
    /// How many give the part back.
    pub needed: usize,
    /// What each node that should hold some has.
    pub held: BTreeMap<u16, Vec<u8>>,
    /// The other nodes that hold some.
    pub outside: Vec<u16>,
}

/// Judges one part.
pub fn check(part: u64, spread: &Spread) -> Result<(), Violation> {
    let of_all_but = |lost: &[u16]| {
        let held = spread.held.iter().filter(|(node, _)| !lost.contains(node));
        let mut left: Vec<u8> = held.flat_map(|(_, held)| held).copied().collect();
        left.sort_unstable();
        left.dedup();
        left.len()
    };
    let loads = || spread.held.values().map(Vec::len);
    let widest = loads().max().unwrap_or(0) - loads().min().unwrap_or(0);
    let is_whole = of_all_but(&[]) == usize::from(spread.fragments);
    let bears = |node: &u16| match spread.held.len() {
        ..2 => true,
        2..6 => of_all_but(&[*node]) >= spread.needed,
        _ => spread.held.keys().all(|other| of_all_but(&[*node, *other]) >= spread.needed),
    };
    if is_whole && widest <= 1 && spread.outside.is_empty() && spread.held.keys().all(bears) {
        return Ok(());
    }
    let what = format!("part {part:x} is not spread as it should be: {spread:?}");
    Err(Violation::new(Property::P16, what))
}

#[cfg(test)]
mod tests {
    use super::{Spread, check};

    fn spread(held: &[&[u8]]) -> Spread {
        let held = (0..).zip(held).map(|(node, held)| (node, held.to_vec())).collect();
        Spread { fragments: 6, needed: 4, held, outside: Vec::new() }
    }

    #[test]
    fn a_part_that_lacks_a_fragment_or_lies_on_few_nodes_is_caught() {
        assert_eq!(check(1, &spread(&[&[0, 1], &[2, 3], &[4, 5]])), Ok(()));
        assert_eq!(check(1, &spread(&[&[0, 1], &[2, 3], &[4], &[5]])), Ok(()));
        assert!(check(1, &spread(&[&[0, 1], &[2, 3], &[4]])).is_err());
        assert!(check(1, &spread(&[&[0, 1, 2], &[3, 4], &[5]])).is_err());
        assert!(check(1, &spread(&[&[0, 1], &[0, 1], &[4, 5]])).is_err());
        let whole = spread(&[&[0, 1], &[2, 3], &[4, 5]]);
        assert!(check(1, &Spread { outside: vec![3], ..whole }).is_err());
        let mirrored = spread(&[&[0], &[1], &[], &[], &[], &[]]);
        assert!(check(1, &Spread { fragments: 2, needed: 1, ..mirrored }).is_err());
    }
}
