//! P3: no false concurrency, no sibling explosion.
//!
//! In every stored or returned version set, no live value supersedes another according to the oracle. The live values also never outnumber
//! the covered versions that are not superseded. A store that keeps superseded values grows without bound when two clients take turns.

use crate::bits::Bits;
use crate::oracle::{KeyOracle, Seen};
use crate::violation::{Property, Violation};

/// Checks one stored or returned set.
pub fn check(oracle: &KeyOracle, seen: &Seen) -> Result<(), Violation> {
    let mut live = Vec::with_capacity(seen.live.len());
    for dot in &seen.live {
        match oracle.version_of(*dot) {
            Some(version) => live.push(version),
            None => {
                return Err(Violation::new(
                    Property::P3,
                    format!("a live value has {dot:?}, which was never minted"),
                ));
            }
        }
    }
    for older in &live {
        for newer in &live {
            if oracle.versions()[*newer].surely_supersedes(*older) {
                let (old, new) = (&oracle.versions()[*older], &oracle.versions()[*newer]);
                return Err(Violation::new(
                    Property::P3,
                    format!(
                        "write {} is a sibling of write {}, which superseded it",
                        old.write, new.write
                    ),
                ));
            }
        }
    }
    if live.len() > 1 { check_size(oracle, seen, live.len()) } else { Ok(()) }
}

fn check_size(oracle: &KeyOracle, seen: &Seen, siblings: usize) -> Result<(), Violation> {
    let covered = oracle.covered(&seen.clock);
    let superseded: Bits = covered
        .iter()
        .map(|version| &oracle.versions()[version])
        .flat_map(|newer| newer.past.iter().filter(|older| newer.surely_supersedes(*older)))
        .collect();
    let maximal = covered.iter().filter(|version| !superseded.contains(*version)).count();
    if siblings > maximal {
        return Err(Violation::new(
            Property::P3,
            format!("{siblings} siblings where only {maximal} covered versions are not superseded"),
        ));
    }
    Ok(())
}

/// Checks a read of a last-write-wins bucket: it returns one value at most.
pub fn check_winner(seen: &Seen) -> Result<(), Violation> {
    if seen.live.len() <= 1 {
        return Ok(());
    }
    let what = format!("a last-write-wins read returned {} values", seen.live.len());
    Err(Violation::new(Property::P3, what))
}

#[cfg(test)]
mod tests {
    use super::{check, check_winner};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    const fn dot(actor: u64, counter: u64) -> ShadowDot {
        ShadowDot { actor, counter }
    }

    #[test]
    fn concurrent_writes_are_siblings_and_a_superseded_one_is_caught() {
        let mut key = KeyOracle::default();
        let first = key.register(1, dot(10, 1), false, Bits::new());
        key.register(2, dot(20, 1), false, Bits::new());
        let past = key.closure([first]);
        key.register(3, dot(10, 2), false, past);
        let honest = Seen { clock: vec![(10, 2), (20, 1)], live: vec![dot(10, 2), dot(20, 1)] };
        assert_eq!(check(&key, &honest), Ok(()));
        let explosion =
            Seen { clock: vec![(10, 2), (20, 1)], live: vec![dot(10, 1), dot(10, 2), dot(20, 1)] };
        assert!(
            check(&key, &explosion).unwrap_err().what.contains("write 1 is a sibling of write 3")
        );
    }

    #[test]
    fn a_set_with_more_siblings_than_maximal_versions_is_caught() {
        let mut key = KeyOracle::default();
        key.register(1, dot(10, 1), false, Bits::new());
        key.register(2, dot(20, 1), false, Bits::new());
        let uncovered = Seen { clock: vec![(10, 1)], live: vec![dot(10, 1), dot(20, 1)] };
        assert!(check(&key, &uncovered).is_err());
    }

    #[test]
    fn a_live_value_that_nobody_minted_is_caught() {
        let invented = Seen { clock: vec![(1, 1)], live: vec![dot(1, 1)] };
        assert!(check(&KeyOracle::default(), &invented).is_err());
    }

    #[test]
    fn two_winners_are_caught() {
        let [one, two] = [dot(1, 1), dot(2, 1)];
        assert_eq!(check_winner(&Seen { clock: vec![(1, 1)], live: vec![one] }), Ok(()));
        assert!(check_winner(&Seen { clock: vec![(1, 1), (2, 1)], live: vec![one, two] }).is_err());
    }
}
