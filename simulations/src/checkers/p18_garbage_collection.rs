//! P18: garbage is collected.
//!
//! Some time after healing, no owner holds a tombstone, and no disk holds a fragment that no live version refers to. That includes the
//! fragments of replaced and deleted values, of aborted uploads, and of parts that were resent.

use crate::fragments::Fragment;
use crate::oracle::Seen;
use crate::violation::{Property, Violation};

/// Checks an owner's record after the tombstone GC rounds.
pub fn check(node: u16, seen: &Seen) -> Result<(), Violation> {
    if !seen.live.is_empty() || seen.clock.is_empty() {
        return Ok(());
    }
    let what = format!("node {node} still holds a tombstone, although nothing blocks its removal");
    Err(Violation::new(Property::P18, what))
}

/// Checks a node's disk. `left` is a remaining fragment that no live version refers to.
pub fn check_left(node: u16, left: Option<Fragment>) -> Result<(), Violation> {
    match left {
        None => Ok(()),
        Some(Fragment { upload, part, index }) => {
            let what = format!(
                "node {node} keeps the unreferenced fragment {index} of part {part:x} of upload {upload:x}"
            );
            Err(Violation::new(Property::P18, what))
        }
    }
}

/// Checks a holder that has just learned of a replaced value. `settled` is its upload, if the holder still plans no visit.
pub fn check_notice(settled: Option<u64>) -> Result<(), Violation> {
    let Some(upload) = settled else { return Ok(()) };
    let what =
        format!("upload {upload:x} stays settled, although its holder knows that it was replaced");
    Err(Violation::new(Property::P18, what))
}

#[cfg(test)]
mod tests {
    use super::{check, check_left};
    use crate::fragments::Fragment;
    use crate::oracle::{Seen, ShadowDot};

    #[test]
    fn a_tombstone_that_stays_is_caught() {
        let live = Seen { clock: vec![(1, 1)], live: vec![ShadowDot { actor: 1, counter: 1 }] };
        assert_eq!((check(0, &live), check(0, &Seen::default())), (Ok(()), Ok(())));
        assert!(check(0, &Seen { clock: vec![(1, 2)], live: vec![] }).is_err());
    }

    #[test]
    fn a_fragment_that_stays_is_caught() {
        assert_eq!(check_left(0, None), Ok(()));
        assert!(check_left(0, Some(Fragment { upload: 1, part: 2, index: 3 })).is_err());
    }
}
