//! Accounts for the versions that a read of a `lossy-lww` bucket does not return, so that P1 and P6 apply to that read.
//!
//! The read's context covers the losing versions too. A covered version may be missing from the result only if the winner has a higher
//! timestamp. A version that should have won stays unaccounted for, and the checkers report it.

use kvorum_protocol::VersionSet;
use kvorum_protocol::mergeable::Stamped;

use super::store::shadow;
use crate::oracle::{KeyOracle, Seen, ShadowDot};
use crate::plan::Rule;
use crate::world::World;

impl World {
    /// Records the timestamp of a version that was just minted.
    pub(crate) fn note_stamp(&mut self, key: u16, dot: ShadowDot, set: &VersionSet) {
        if self.plan.rule != Rule::LossyLww {
            return;
        }
        let oracle = &mut self.oracle[usize::from(key)];
        let minted = set.versions().iter().find(|(live, _)| shadow(*live) == dot);
        let stamped = minted.and_then(|(_, version)| Stamped::decode(version.value.clone()).ok());
        if let (Some(version), Some(stamped)) = (oracle.version_of(dot), stamped) {
            oracle.stamp(version, stamped.at_ms);
        }
    }
}

/// Extends a read's result by the covered versions that have lost. If the read returned nothing, the winner can only be a version that has
/// expired by `latest_ms`.
pub(crate) fn with_losers(oracle: &KeyOracle, mut seen: Seen, latest_ms: u64) -> Seen {
    let rank = |version: usize| Some((oracle.stamp_ms(version)?, oracle.versions()[version].dot));
    let (known, covered) = (oracle.known(&seen), oracle.covered(&seen.clock));
    let may_have_expired =
        |version: &usize| oracle.expires_at_ms(*version).is_some_and(|at_ms| at_ms <= latest_ms);
    let winner = match seen.live.first() {
        Some(dot) => oracle.version_of(*dot).and_then(rank),
        None => covered.iter().filter(may_have_expired).filter_map(rank).max(),
    };
    let hidden = covered.iter().filter(|version| !known.contains(*version));
    let losers = hidden.filter_map(rank).filter(|rank| Some(*rank) < winner);
    seen.live.extend(losers.map(|(_, dot)| dot));
    seen
}

#[cfg(test)]
mod tests {
    use super::with_losers;
    use crate::bits::Bits;
    use crate::checkers::p1_acknowledged_writes::check_strict_read;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    #[test]
    fn a_strict_read_may_omit_only_a_write_that_it_has_seen_and_that_is_older() {
        let mut key = KeyOracle::default();
        let [older, newer] = [1, 2].map(|actor| ShadowDot { actor, counter: 1 });
        for (write, dot, at_ms) in [(1, older, 100), (2, newer, 200)] {
            let version = key.register(write, dot, false, Bits::new());
            key.stamp(version, at_ms);
        }
        let owed: Bits = [1, 2].into_iter().collect();
        let accepts = |clock: &[(u64, u64)], live: &[ShadowDot]| {
            let seen = Seen { clock: clock.to_vec(), live: live.to_vec() };
            check_strict_read(&key, &owed, &with_losers(&key, seen, 0)).is_ok()
        };
        let both = [(1, 1), (2, 1)];
        assert!(accepts(&both, &[newer]));
        assert!(!accepts(&both, &[older]), "the newer write has lost");
        assert!(!accepts(&both, &[]), "nothing has expired");
        assert!(!accepts(&both[..1], &[older]), "the newer write was missed");
    }
}
