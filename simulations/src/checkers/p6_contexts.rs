//! P6: a context covers exactly what was returned with it.
//!
//! A context that covers more erases versions that its client never saw. One that covers less leaves superseded versions alive, unless they
//! were garbage-collected. The clock after a write must descend from the write's context. A write with a forged context, or another key's,
//! is refused and has no effect.

use crate::oracle::{KeyOracle, Seen, covers};
use crate::violation::{Property, Violation};

/// Checks a reply: the clock of its context and the dots of the values that came with it.
pub fn check_reply(oracle: &KeyOracle, reply: &Seen) -> Result<(), Violation> {
    if let Some(dot) = reply.live.iter().find(|dot| !covers(&reply.clock, **dot)) {
        return Err(Violation::new(
            Property::P6,
            format!("a context does not cover {dot:?}, which came with it"),
        ));
    }
    let covered = oracle.covered(&reply.clock);
    let shown = oracle.known(reply);
    if let Some(version) = covered.first_missing_from(&oracle.with_collected(shown.clone())) {
        let version = &oracle.versions()[version];
        return Err(Violation::new(
            Property::P6,
            format!(
                "a context covers write {} ({:?}), which was not shown with it",
                version.write, version.dot
            ),
        ));
    }
    let mut accounted = oracle.with_collected(covered);
    accounted.union_with(oracle.doubted());
    match shown.first_missing_from(&accounted) {
        None => Ok(()),
        Some(version) => Err(Violation::new(
            Property::P6,
            format!(
                "a context omits write {}, which a returned version superseded",
                oracle.versions()[version].write
            ),
        )),
    }
}

/// Checks a mint with a context: the stored clock must descend from the context's.
pub fn check_mint(context: &[(u64, u64)], stored: &[(u64, u64)]) -> Result<(), Violation> {
    let missing = context.iter().find(|(actor, counter)| {
        !stored.iter().any(|(known, reached)| known == actor && reached >= counter)
    });
    match missing {
        None => Ok(()),
        Some(entry) => Err(Violation::new(
            Property::P6,
            format!(
                "a write with a context led to a clock that lacks the context's entry {entry:?}"
            ),
        )),
    }
}

/// Checks a write whose context was forged or belongs to another key: it must be refused.
pub fn check_bad_context(refused_as_such: bool, minted: bool) -> Result<(), Violation> {
    if minted {
        return Err(Violation::new(
            Property::P6,
            "a write with a forged or foreign context was minted".to_owned(),
        ));
    }
    if !refused_as_such {
        let what = "a write with a forged or foreign context was not refused".to_owned();
        return Err(Violation::new(Property::P6, what));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{check_bad_context, check_mint, check_reply};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    const X: ShadowDot = ShadowDot { actor: 1, counter: 1 };
    const Y: ShadowDot = ShadowDot { actor: 1, counter: 2 };

    fn concurrent() -> KeyOracle {
        let mut key = KeyOracle::default();
        key.register(1, X, false, Bits::new());
        key.register(2, Y, false, Bits::new());
        key
    }

    #[test]
    fn a_context_that_claims_an_unshown_write_is_caught() {
        let mut key = concurrent();
        assert_eq!(check_reply(&key, &Seen { clock: vec![(1, 2)], live: vec![X, Y] }), Ok(()));
        let claims = check_reply(&key, &Seen { clock: vec![(1, 2)], live: vec![Y] });
        assert!(claims.unwrap_err().what.contains("covers write 1"));
        key.note_collected(&[0].into_iter().collect());
        let claims = check_reply(&key, &Seen { clock: vec![(1, 2)], live: vec![Y] });
        assert_eq!(claims, Ok(()), "nothing of it is left");
    }

    #[test]
    fn a_context_that_leaves_out_what_was_shown_is_caught() {
        let mut key = concurrent();
        assert!(check_reply(&key, &Seen { clock: vec![(1, 1)], live: vec![X, Y] }).is_err());
        let past = key.closure([0, 1]);
        let z = ShadowDot { actor: 5, counter: 3 };
        key.register(3, z, false, past);
        let shown = Seen { clock: vec![(5, 3)], live: vec![z] };
        assert!(check_reply(&key, &shown).is_err());
        key.note_collected(&[0, 1].into_iter().collect());
        assert_eq!(check_reply(&key, &shown), Ok(()), "nobody holds them any more");
    }

    #[test]
    fn a_write_that_does_not_descend_from_its_context_is_caught() {
        assert_eq!(check_mint(&[(1, 2)], &[(1, 2), (9, 3)]), Ok(()));
        assert!(check_mint(&[(1, 2)], &[(1, 1), (9, 3)]).is_err());
        assert!(check_mint(&[(1, 2)], &[(9, 3)]).is_err());
    }

    #[test]
    fn a_bad_context_that_took_effect_or_was_not_refused_is_caught() {
        assert_eq!(check_bad_context(true, false), Ok(()));
        assert!(check_bad_context(true, true).is_err());
        assert!(check_bad_context(false, false).is_err());
    }
}
