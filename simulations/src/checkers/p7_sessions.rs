//! P7: sessions guarantee read-your-writes and monotonic reads.
//!
//! Every read of a session, through any node, must account for the writes that the session has made or read: each is live, superseded by a
//! known version, deleted, or garbage-collected. A version counts as read if the reply's context covers it; P6 checks that context.
//!
//! All strict reads of a key are checked as one session, across clients. Each must account for the results of earlier ones, including
//! writes that were never acknowledged.

use crate::bits::Bits;
use crate::oracle::{KeyOracle, WriteId};
use crate::violation::{Property, Violation};

/// Checks a read of a session. `owed` are the writes that the session had seen when the read began. `clock` is that of the reply's context,
/// empty if nothing was found.
pub fn check_read(oracle: &KeyOracle, owed: &Bits, clock: &[(u64, u64)]) -> Result<(), Violation> {
    match unaccounted(oracle, owed, clock) {
        None => Ok(()),
        Some(write) => {
            let what = format!("a session had seen write {write}, but then read an older state");
            Err(Violation::new(Property::P7, what))
        }
    }
}

/// Checks that the dots `listed` in a session's token account for `owed`: the writes that the session has seen and a read could miss.
pub fn check_token(
    oracle: &KeyOracle,
    owed: &Bits,
    listed: &[(u64, u64)],
) -> Result<(), Violation> {
    let Some(write) = unaccounted(oracle, owed, listed) else { return Ok(()) };
    let what = format!("a session's token leaves out write {write}, which too few owners have");
    Err(Violation::new(Property::P7, what))
}

/// The first of the `owed` writes for which a reply with this clock does not account.
pub fn unaccounted(oracle: &KeyOracle, owed: &Bits, clock: &[(u64, u64)]) -> Option<WriteId> {
    let known = seen(oracle, clock);
    let is_forgotten = |write| clock.is_empty() && oracle.is_deleted(write);
    let accounted = |write| {
        oracle.write_is_in(write, &known)
            || oracle.write_is_in(write, oracle.collected())
            || is_forgotten(write)
    };
    owed.iter().map(|write| write as WriteId).find(|write| !accounted(*write))
}

/// The versions for which a reply with this clock accounts.
pub fn seen(oracle: &KeyOracle, clock: &[(u64, u64)]) -> Bits {
    oracle.closure(oracle.covered(clock).iter())
}

/// Checks a strict read. `owed` are the writes that earlier strict reads returned, `clock` is that of the reply's context.
pub fn check_strict_read(
    oracle: &KeyOracle,
    owed: &Bits,
    clock: &[(u64, u64)],
) -> Result<(), Violation> {
    match unaccounted(oracle, owed, clock) {
        None => Ok(()),
        Some(write) => {
            let what = format!(
                "a strict read missed write {write}, which an earlier strict read had returned"
            );
            Err(Violation::new(Property::P7, what))
        }
    }
}

/// Checks a write that a strict read returns. It is durable on `copies` owners. At least `needed` are required, so that every later strict
/// read reaches one of them.
pub fn check_lasting(write: WriteId, copies: usize, needed: usize) -> Result<(), Violation> {
    if copies >= needed {
        return Ok(());
    }
    let what = format!(
        "a strict read returns write {write}, which is durable on {copies} owners instead of {needed}"
    );
    Err(Violation::new(Property::P7, what))
}

/// Checks a version that a session's read returns. It must be among the `synced` ones, which have reached some node's disk: otherwise a
/// power cut could lose it, and the session's next read would go back.
pub fn check_synced(oracle: &KeyOracle, version: usize, synced: &Bits) -> Result<(), Violation> {
    if synced.contains(version) || oracle.collected().contains(version) {
        return Ok(());
    }
    let write = oracle.versions()[version].write;
    let what = format!("a session reads write {write}, which no node has synced");
    Err(Violation::new(Property::P7, what))
}

#[cfg(test)]
mod tests {
    use super::{check_lasting, check_read, check_strict_read, check_synced};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, ShadowDot};

    /// Write 1, superseded by write 2.
    fn two_writes(delete: bool) -> KeyOracle {
        let mut key = KeyOracle::default();
        let first = key.register(1, ShadowDot { actor: 10, counter: 1 }, false, Bits::new());
        let past = key.closure([first]);
        key.register(2, ShadowDot { actor: 20, counter: 1 }, delete, past);
        key
    }

    #[test]
    fn a_session_that_reads_less_than_it_had_seen_is_caught() {
        let owed: Bits = [2].into_iter().collect();
        let key = two_writes(false);
        assert_eq!(check_read(&key, &owed, &[(10, 1), (20, 1)]), Ok(()));
        assert!(check_read(&key, &owed, &[(10, 1)]).unwrap_err().what.contains("write 2"));
        assert!(check_read(&key, &owed, &[]).is_err(), "nobody deleted it");
    }

    #[test]
    fn a_session_that_reads_an_unsynced_version_is_caught() {
        let (key, synced): (_, Bits) = (two_writes(false), [0].into_iter().collect());
        assert_eq!(check_synced(&key, 0, &synced), Ok(()));
        assert!(check_synced(&key, 1, &synced).unwrap_err().what.contains("write 2"));
    }

    #[test]
    fn what_was_replaced_is_accounted_for_and_what_was_deleted_may_be_forgotten() {
        let first: Bits = [1].into_iter().collect();
        assert_eq!(check_read(&two_writes(false), &first, &[(20, 1)]), Ok(()));
        let both: Bits = [1, 2].into_iter().collect();
        assert_eq!(check_read(&two_writes(true), &both, &[]), Ok(()));
        assert!(check_read(&two_writes(true), &both, &[(10, 1)]).is_err(), "it is back");
    }

    #[test]
    fn what_was_collected_is_owed_no_more_and_what_came_after_it_is() {
        let mut key = two_writes(true);
        key.register(3, ShadowDot { actor: 30, counter: 1 }, false, Bits::new());
        let owed: Bits = [1, 2, 3].into_iter().collect();
        assert!(check_read(&key, &owed, &[(30, 1)]).is_err());
        key.note_collected(&[0, 1].into_iter().collect());
        assert_eq!(check_read(&key, &owed, &[(30, 1)]), Ok(()));
        assert!(check_read(&key, &owed, &[]).unwrap_err().what.contains("write 3"));
    }

    #[test]
    fn later_strict_reads_must_return_unacknowledged_writes_that_one_returned() {
        let mut key = KeyOracle::default();
        key.register(1, ShadowDot { actor: 10, counter: 1 }, false, Bits::new());
        key.register(2, ShadowDot { actor: 20, counter: 1 }, false, Bits::new());
        let told: Bits = [1, 2].into_iter().collect();
        assert_eq!(check_strict_read(&key, &told, &[(10, 1), (20, 1)]), Ok(()));
        assert!(check_strict_read(&key, &told, &[(10, 1)]).unwrap_err().what.contains("write 2"));
        assert!(check_strict_read(&key, &told, &[]).is_err(), "nobody deleted them");
        assert!(check_lasting(1, 2, 2).is_ok() && check_lasting(1, 1, 2).is_err());
    }
}
