//! Clears a map's counter field so that concurrent clears subtract each increment once.
//!
//! A clear stores a negated copy of each actor's slot, its *offset*, under an actor id that is derived from the original. An offset is
//! an ordinary slot, so a join keeps the newer of two copies. The cleared amount per actor therefore merges by maximum. Operation ids are
//! mapped too, so an increment that a retry has put into two slots is also subtracted once.
//!
//! The state's format does not change: releases that know nothing of offsets join and sum them correctly.
//!
//! **Deletes.** An actor's slot starts empty after a delete, and replaces its older copy. If a concurrent operation brings back the offset
//! of that older copy, the offset is *outdated* and does not count. This can be recognised until the new slot is folded, so outdated
//! offsets are emptied before each fold.

use super::{Counter, Increment, Slot};
use crate::limits;
use crate::version::{Actor, OperationId};

/// Maps an actor to its offset's actor, and back. Any constant would do, because actors are random. It is part of the stored format.
const ACTOR_MASK: u64 = 0x9e37_79b9_7f4a_7c15;

/// The same for operation ids.
const OPERATION_MASK: u128 = 0xf39c_c060_5ced_c834_1082_276b_f3a2_7251;

/// The increments of an offset are numbered from here, which marks it. No actor has that many events.
const FIRST_NUMBER: u64 = limits::COUNTER / 2;

/// The largest total that an offset cancels. The actor's slot keeps its total, and needs room for further increments.
const MOST_CANCELLED: u128 = 1 << 62;

const fn counterpart(actor: Actor) -> Actor {
    Actor(actor.0 ^ ACTOR_MASK)
}

/// The number of an increment in an offset. The odd numbers in between are for emptied offsets.
fn offset_number(number: u64) -> Option<u64> {
    (number < FIRST_NUMBER / 2).then(|| FIRST_NUMBER + 2 * number)
}

impl Slot {
    pub(super) fn is_offset(&self) -> bool {
        self.newest() >= FIRST_NUMBER
    }

    /// The offset that cancels this slot; `None` if its numbers are too large.
    fn offset(&self) -> Option<Slot> {
        if self.total().unsigned_abs() > MOST_CANCELLED {
            return None;
        }
        let mapped = |id: &OperationId| OperationId(id.0 ^ OPERATION_MASK);
        let negated = |one: &Increment| {
            let (number, by) = (offset_number(one.number)?, one.by.checked_neg()?);
            Some(Increment { number, operation: mapped(&one.operation), by })
        };
        let mut claimed: Vec<OperationId> = self.claimed.iter().map(mapped).collect();
        claimed.sort_unstable();
        Some(Slot {
            unfolded: self.unfolded.iter().map(negated).collect::<Option<_>>()?,
            folded_through: offset_number(self.folded_through)?,
            sum: self.sum.checked_neg()?,
            claimed,
        })
    }
}

impl Counter {
    /// The offsets that cancel all increments; `None` if a slot is too large for one.
    pub(super) fn offsets(&self) -> Option<Counter> {
        let originals = self.slots.iter().filter(|(_, slot)| !slot.is_offset());
        let offsets = originals.map(|(actor, slot)| Some((counterpart(*actor), slot.offset()?)));
        let mut slots: Vec<(Actor, Slot)> = offsets.collect::<Option<_>>()?;
        slots.sort_by_key(|slot| slot.0);
        Some(Counter { slots })
    }

    /// The slot that an offset cancels; `None` if the entry is no offset.
    fn original(&self, (actor, offset): &(Actor, Slot)) -> Option<&Slot> {
        let original = offset.is_offset().then(|| counterpart(*actor))?;
        let place = self.slots.binary_search_by_key(&original, |slot| slot.0).ok()?;
        Some(&self.slots[place].1)
    }

    /// An empty replacement for an outdated offset, which is newer than it and older than any later clear. `None` for other entries.
    pub(super) fn emptied(&self, entry: &(Actor, Slot)) -> Option<Slot> {
        let original = self.original(entry).filter(|slot| slot.folded_through == 0)?;
        let number = offset_number(original.unfolded.first()?.number)? - 1;
        let nothing = Increment { number, operation: OperationId(OPERATION_MASK), by: 0 };
        (entry.1.newest() <= number).then(|| Slot { unfolded: vec![nothing], ..Slot::default() })
    }

    /// A shorter replacement for an offset that still cancels its whole slot, after that slot was folded. An offset keeps the ids that it
    /// shares with another one, because only they prevent a second subtraction.
    fn shortened(&self, entry: &(Actor, Slot)) -> Option<Slot> {
        let (actor, offset) = entry;
        let original = self.original(entry).filter(|slot| slot.claimed.is_empty())?;
        if original.unfolded.len() >= offset.unfolded.len() || !offset.claimed.is_empty() {
            return None;
        }
        let shorter = original.offset()?;
        let others = || self.slots.iter().filter(|(other, _)| other != actor);
        let is_shared = |one: &Increment| others().any(|(_, slot)| slot.remembers(one.operation));
        let is_equivalent = shorter.newest() == offset.newest()
            && shorter.total() == offset.total()
            && !offset.unfolded.iter().any(is_shared);
        is_equivalent.then_some(shorter)
    }

    /// Empties the outdated offsets, and shortens those whose slots were folded.
    pub(super) fn maintain_offsets(&mut self) {
        for place in 0..self.slots.len() {
            let entry = &self.slots[place];
            if let Some(slot) = self.emptied(entry).or_else(|| self.shortened(entry)) {
                self.slots[place].1 = slot;
            }
        }
    }
}

/// Maps the actor of a slot through `name`. An offset follows its original.
pub(super) fn renamed((actor, slot): &(Actor, Slot), name: impl Fn(Actor) -> Actor) -> Actor {
    if slot.is_offset() { counterpart(name(counterpart(*actor))) } else { name(*actor) }
}
