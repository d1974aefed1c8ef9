//! P12: an owner's Merkle tree matches its records, and anti-entropy converges.
//!
//! A wrong tree makes equal replicas look different, which causes endless repairs, or different replicas look equal, so they never
//! converge.

use crate::violation::{Property, Violation};

/// Checks an owner's tree of one partition. `kept` are its stored leaves, if any; `counted` are computed from its records.
pub fn check_tree<const N: usize>(
    kept: Option<[u128; N]>,
    counted: [u128; N],
) -> Result<(), Violation> {
    let Some(kept) = kept else {
        let what = "a Merkle tree is missing after anti-entropy".to_owned();
        return Err(Violation::new(Property::P12, what));
    };
    let off: Vec<usize> = (0..N).filter(|leaf| kept[*leaf] != counted[*leaf]).collect();
    if off.is_empty() {
        return Ok(());
    }
    let what = format!("a Merkle tree does not match the records in leaves {off:?}");
    Err(Violation::new(Property::P12, what))
}

/// Checks that anti-entropy has converged. `repaired` counts the repairs of the last interval.
pub fn check_rest(rests: bool, repaired: u64, keys: u64) -> Result<(), Violation> {
    if rests {
        return Ok(());
    }
    let what = format!(
        "anti-entropy over {keys} keys does not converge: {repaired} repairs in the last interval"
    );
    Err(Violation::new(Property::P12, what))
}

#[cfg(test)]
mod tests {
    use super::{check_rest, check_tree};

    #[test]
    fn a_tree_that_is_off_and_one_that_is_not_known_are_caught() {
        assert_eq!(check_tree(Some([1, 2]), [1, 2]), Ok(()));
        assert!(check_tree(Some([1, 2]), [1, 3]).is_err());
        assert!(check_tree(None, [1]).is_err());
    }

    #[test]
    fn anti_entropy_that_does_not_converge_is_caught() {
        assert_eq!(check_rest(true, 0, 3), Ok(()));
        assert!(check_rest(false, 3, 3).is_err());
        assert!(check_rest(false, 0, 3).is_err(), "nor may pairs fail to compare");
    }
}
