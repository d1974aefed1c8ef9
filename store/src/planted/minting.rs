//! Planted bugs in the choice of the actor under which a write is minted.

use kvorum_protocol::{Actor, Mark, Run, VersionSet};

use super::Planted;

/// The mark that minting sees. [`Planted::ActorContinued`] makes one of an earlier run look current.
pub(crate) fn continued_mark(armed: Option<Planted>, mark: Option<Mark>, run: Run) -> Option<Mark> {
    if Planted::ActorContinued.is_armed(armed) {
        return mark.map(|mark| Mark { run, ..mark });
    }
    mark
}

/// The actor to mint under, which is `chosen` unless a bug replaces it.
pub(crate) fn actor(
    armed: Option<Planted>,
    store_id: u128,
    set: &VersionSet,
    chosen: Actor,
) -> Actor {
    if Planted::ActorFromClock.is_armed(armed) {
        own_actor(set, store_id).unwrap_or(recognisable(store_id, chosen))
    } else if Planted::ActorReused.is_armed(armed) {
        Actor(store_id as u64)
    } else if Planted::MarkFromMerge.is_armed(armed) {
        recognisable(store_id, chosen)
    } else {
        chosen
    }
}

/// The mark of a record that a merge creates. It has none, except under [`Planted::MarkFromMerge`].
pub(crate) fn mark_of_merge(
    armed: Option<Planted>,
    store_id: u128,
    set: &VersionSet,
    run: Run,
) -> Option<Mark> {
    if !Planted::MarkFromMerge.is_armed(armed) {
        return None;
    }
    own_actor(set, store_id).map(|actor| Mark { actor, run })
}

/// Finds one of this store's actors in the set's clock. Only a planted bug makes them recognisable.
fn own_actor(set: &VersionSet, store_id: u128) -> Option<Actor> {
    let mut known = set.clock().iter().map(|(actor, _)| actor);
    known.find(|actor| recognisable(store_id, *actor) == *actor)
}

/// An actor that encodes its store's id.
fn recognisable(store_id: u128, drawn: Actor) -> Actor {
    Actor(drawn.0 & !u64::from(u32::MAX) | u64::from(store_id as u32))
}
