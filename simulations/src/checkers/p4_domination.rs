//! P4: no false domination.
//!
//! Every version that a stored clock covers must be live in the record, or superseded by a version that the record knows. Otherwise every
//! later merge silently discards that version. This is checked at every store event, so the loss is found at its origin and not when a
//! client misses the value.

use crate::oracle::{KeyOracle, Seen};
use crate::violation::{Property, Violation};

/// Checks one stored set.
pub fn check(oracle: &KeyOracle, seen: &Seen) -> Result<(), Violation> {
    // Tombstone GC may have pruned the clock entry of the write that superseded a version.
    let known = oracle.with_collected(oracle.recorded(seen));
    match oracle.covered(&seen.clock).first_missing_from(&known) {
        None => Ok(()),
        Some(version) => {
            let version = &oracle.versions()[version];
            Err(Violation::new(
                Property::P4,
                format!(
                    "a clock covers write {} ({:?}), which nothing here superseded",
                    version.write, version.dot
                ),
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    #[test]
    fn a_clock_that_covers_an_unseen_write_is_caught() {
        // A node reused its actor after losing its record, so the second dot covers a first one that the writer never read.
        let (first, second) =
            (ShadowDot { actor: 7, counter: 1 }, ShadowDot { actor: 7, counter: 2 });
        let mut key = KeyOracle::default();
        key.register(1, first, false, Bits::new());
        key.register(2, second, false, Bits::new());
        let both = Seen { clock: vec![(7, 2)], live: vec![first, second] };
        assert_eq!(check(&key, &both), Ok(()));
        let silent = Seen { clock: vec![(7, 2)], live: vec![second] };
        assert!(check(&key, &silent).unwrap_err().what.contains("write 1"));
    }
}
