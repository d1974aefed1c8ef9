//! A counter CRDT that stores each actor's contribution and deduplicates retried increments.
//!
//! **Slots.** An actor's *slot* holds its increments, numbered by their dots, each with its operation id. The actor folds the oldest
//! increments into a sum and forgets their ids. A counter keeps [`limits::UNFOLDED_INCREMENTS`], in equal shares for active actors and at
//! least [`limits::REMEMBERED_EVENTS`] per actor. A field of a map keeps the increments among the actor's last
//! [`limits::REMEMBERED_EVENTS`] events in the whole map. The newest increment is never folded.
//!
//! An actor writes its own slot when it mints, and always holds the latest copy. A join therefore keeps the copy with the newer increment
//! or, on a tie, the one with more folded. Comparing only folds would restore deleted increments from an older copy, because a slot starts
//! empty after a delete.
//!
//! **An operation id counts once.** A retry through another coordinator puts the same id in two slots. While both are unfolded, the lower
//! actor's increment counts. Folding must decide permanently which sum contains it:
//!
//! - If a lower actor's slot has the id, the folding actor adds nothing: the lower one counts it.
//! - Otherwise it adds the increment, and keeps the id as *claimed* while a higher slot holds it unfolded. A claimed id counts nowhere
//!   else.
//!
//! This holds even if both fold concurrently. An id counts twice only if an actor folds it before receiving the duplicate. That takes at
//! least sixteen later operations by that actor, whereas deduplication is guaranteed only for eight. A counter keeps more ids when its size
//! allows, because a partitioned coordinator accepts writes for a second or two before it notices, and clients retry all of them elsewhere.
//!
//! **No other actor may fold an active actor's slot.** If two folded it, each could count a retried id unknown to the other. An
//! ended actor's slot (about 300 bytes) stays until tombstone GC drops the actor from the key's clock. By then all owners have the slot, no
//! older copy exists, and none of its ids can be retried. The next write folds it down to about 40 bytes. It keeps the newest increment,
//! and stops at the first id that another slot also holds, since both slots would have to agree on which one counts it.

mod clears;

use super::events::{read_ids, read_numbers, unzigzag, write_ids, write_numbers, zigzag};
use super::{Event, Joined, Operation, OperationRefusal};
use crate::codec::{DecodeError, Invalid, Reader, Wire, Writer};
use crate::limits;
use crate::version::{Actor, Dot, OperationId};

/// One increment that is not folded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Increment {
    /// The counter of its dot.
    number: u64,
    operation: OperationId,
    by: i64,
}

/// One actor's contribution to the counter.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct Slot {
    /// Ascending by number; never empty.
    unfolded: Vec<Increment>,
    /// The number of the newest folded increment; 0 if there is none.
    folded_through: u64,
    /// The sum of the folded increments.
    sum: i64,
    /// Folded ids that a higher actor's slot may still hold unfolded, sorted.
    claimed: Vec<OperationId>,
}

impl Slot {
    fn newest(&self) -> u64 {
        self.unfolded.last().map_or(0, |increment| increment.number)
    }

    /// Orders the copies of a slot: it increases with every write to the slot.
    fn age(&self) -> (u64, u64) {
        (self.newest(), self.folded_through)
    }

    fn has(&self, operation: OperationId) -> bool {
        self.unfolded.iter().any(|increment| increment.operation == operation)
    }

    fn remembers(&self, operation: OperationId) -> bool {
        self.has(operation) || self.claims(operation)
    }

    fn claims(&self, operation: OperationId) -> bool {
        self.claimed.binary_search(&operation).is_ok()
    }

    fn total(&self) -> i128 {
        self.total_of(self.unfolded.len())
    }

    /// The sum including the `oldest` unfolded increments.
    fn total_of(&self, oldest: usize) -> i128 {
        let unfolded = self.unfolded[..oldest].iter().map(|increment| i128::from(increment.by));
        i128::from(self.sum) + unfolded.sum::<i128>()
    }

    /// The length of the longest prefix of the unfolded increments, up to `most`, that can be folded without overflowing the sum. After
    /// clearing a value beyond 64 bits, a short prefix may overflow although a longer one fits.
    fn foldable(&self, most: usize) -> usize {
        let fits = |oldest: &usize| i64::try_from(self.total_of(*oldest)).is_ok();
        (1..=most).rev().find(fits).unwrap_or(0)
    }
}

fn saturated(sum: i128) -> i64 {
    i64::try_from(sum).unwrap_or(if sum < 0 { i64::MIN } else { i64::MAX })
}

/// A counter that supports concurrent increments and decrements.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Counter {
    /// Ascending by actor.
    slots: Vec<(Actor, Slot)>,
}

impl Counter {
    /// Keeps the newer slot of each actor.
    pub fn join(&self, other: &Counter) -> Counter {
        let mut slots = self.slots.clone();
        for (actor, theirs) in &other.slots {
            match slots.binary_search_by_key(actor, |slot| slot.0) {
                Err(place) => slots.insert(place, (*actor, theirs.clone())),
                Ok(place) => {
                    let ours = &mut slots[place].1;
                    // Equal ages imply equal slots. Comparing the contents too keeps the join commutative if a faulty node breaks that.
                    if (ours.age(), &*ours) < (theirs.age(), theirs) {
                        *ours = theirs.clone();
                    }
                }
            }
        }
        Counter { slots }
    }

    /// Applies an increment or decrement, then folds the increments beyond the actor's share of the id budget.
    pub(super) fn apply(
        &mut self,
        event: Event,
        operation: &Operation,
    ) -> Result<(), OperationRefusal> {
        let (by, sign) = match operation {
            Operation::Increment { by } => (*by, 1),
            Operation::Decrement { by } => (*by, -1),
            _ => return Err(OperationRefusal::WrongType),
        };
        let by = sign * i128::from(by);
        i64::try_from(by).map_err(|_| OperationRefusal::OutOfRange)?;
        self.add(event, by)?;
        // An ended actor keeps one increment and needs no share.
        let sharing = self.slots.iter().filter(|(_, slot)| slot.unfolded.len() > 1).count();
        let share = limits::UNFOLDED_INCREMENTS / sharing.max(1);
        self.fold_before(event.dot, share.max(limits::REMEMBERED_EVENTS));
        Ok(())
    }

    /// Cancels all increments (`counter/clears.rs`). The ids stay, or a retry of an increment that was cleared would count again.
    ///
    /// If an actor has counted beyond 2^62, the clear is stored as a decrement instead, and concurrent clears each subtract.
    pub(super) fn clear(&mut self, event: Event) -> Result<(), OperationRefusal> {
        if let Some(offsets) = self.offsets() {
            *self = self.join(&offsets);
        }
        match self.value() {
            0 => Ok(()),
            rest => self.add(event, -rest),
        }
    }

    fn add(&mut self, event: Event, by: i128) -> Result<(), OperationRefusal> {
        let actor = event.dot.actor;
        let place = match self.slots.binary_search_by_key(&actor, |slot| slot.0) {
            Ok(place) => place,
            Err(place) => {
                self.slots.insert(place, (actor, Slot::default()));
                place
            }
        };
        let slot = &mut self.slots[place].1;
        if i64::try_from(slot.total() + by).is_err() {
            return Err(OperationRefusal::OutOfRange);
        }
        // Only a clear can overflow `i64`: it negates `i64::MIN` or the total of several actors. The excess goes into the sum.
        let most = by.clamp(i64::MIN.into(), i64::MAX.into());
        let sum = i64::try_from(i128::from(slot.sum) + by - most);
        let sum = sum.map_err(|_| OperationRefusal::OutOfRange)?;
        let by = i64::try_from(most).map_err(|_| OperationRefusal::OutOfRange)?;
        if slot.newest() >= event.dot.counter {
            // The slot already covers this new dot, so the state is corrupt.
            return Err(OperationRefusal::Unreadable);
        }
        slot.sum = sum;
        let (number, operation) = (event.dot.counter, event.operation);
        slot.unfolded.push(Increment { number, operation, by });
        Ok(())
    }

    /// Folds the increments of the dot's actor that are older than its last `kept` events. `dot` is being minted and counts as one.
    pub(super) fn fold_before(&mut self, dot: Dot, kept: usize) {
        self.maintain_offsets();
        let Ok(place) = self.slots.binary_search_by_key(&dot.actor, |slot| slot.0) else { return };
        let slot = &self.slots[place].1;
        let through = dot.counter.saturating_sub(kept as u64);
        let old = slot.unfolded.partition_point(|increment| increment.number <= through);
        let excess = slot.foldable(old.min(slot.unfolded.len().saturating_sub(1)));
        if excess == 0 {
            return;
        }
        let mut sum = i128::from(slot.sum);
        for index in 0..excess {
            let Increment { number, operation, by } = self.slots[place].1.unfolded[index];
            let counts_elsewhere = self.counts_elsewhere(place, operation);
            let is_claimed = self.slots[place + 1..].iter().any(|(_, slot)| slot.has(operation));
            let slot = &mut self.slots[place].1;
            slot.folded_through = number;
            if !counts_elsewhere {
                sum += i128::from(by);
                if is_claimed && let Err(place) = slot.claimed.binary_search(&operation) {
                    slot.claimed.insert(place, operation);
                }
            }
        }
        let mut claimed = std::mem::take(&mut self.slots[place].1.claimed);
        claimed.retain(|id| {
            self.slots.iter().enumerate().any(|(other, (_, slot))| other != place && slot.has(*id))
        });
        let slot = &mut self.slots[place].1;
        slot.claimed = claimed;
        slot.sum = saturated(sum);
        slot.unfolded.drain(..excess);
        self.maintain_offsets();
    }

    /// Folds the slots of actors that tombstone GC has dropped from the key's clock.
    pub(super) fn fold_ended(&mut self, has_ended: impl Fn(Actor) -> bool) {
        self.maintain_offsets();
        for place in 0..self.slots.len() {
            let (actor, slot) = &self.slots[place];
            if slot.unfolded.len() < 2 || slot.is_offset() || !has_ended(*actor) {
                continue;
            }
            let others = || self.slots.iter().enumerate().filter(|(other, _)| *other != place);
            let is_shared =
                |one: &Increment| others().any(|(_, (_, slot))| slot.remembers(one.operation));
            let older = &slot.unfolded[..slot.unfolded.len() - 1];
            let folded = slot.foldable(older.iter().position(is_shared).unwrap_or(older.len()));
            let slot = &mut self.slots[place].1;
            slot.sum = saturated(slot.total_of(folded));
            for one in slot.unfolded.drain(..folded) {
                slot.folded_through = one.number;
            }
        }
    }

    /// The first dot of each slot that started afresh, as after a delete, later than that actor's last event in `earlier`.
    pub(super) fn begun_after(&self, earlier: &Counter) -> Vec<Dot> {
        let begun = |(actor, slot): &(Actor, Slot)| {
            let place = earlier.slots.binary_search_by_key(actor, |slot| slot.0).ok()?;
            let first = slot.unfolded.first().filter(|_| slot.folded_through == 0)?.number;
            (first > earlier.slots[place].1.newest()).then(|| Dot::new(*actor, first))
        };
        self.slots.iter().filter_map(begun).collect()
    }

    /// A copy with the actor ids mapped through `name`.
    pub(super) fn renamed(&self, name: impl Fn(Actor) -> Actor) -> Counter {
        let renamed = |entry: &(Actor, Slot)| (clears::renamed(entry, &name), entry.1.clone());
        let mut slots: Vec<(Actor, Slot)> = self.slots.iter().map(renamed).collect();
        slots.sort_by_key(|slot| slot.0);
        Counter { slots }
    }

    /// Whether another slot counts the id: a lower one holds it, or one has claimed it.
    fn counts_elsewhere(&self, place: usize, operation: OperationId) -> bool {
        self.slots.iter().enumerate().any(|(other, (_, slot))| {
            (other != place && slot.claims(operation)) || (other < place && slot.has(operation))
        })
    }

    /// The sum of all increments, each operation id once.
    pub fn value(&self) -> i128 {
        let slots = || self.slots.iter().filter(|entry| self.emptied(entry).is_none()).enumerate();
        let folded: i128 = slots().map(|(_, (_, slot))| i128::from(slot.sum)).sum();
        let mut unfolded: Vec<(OperationId, usize, i64)> = slots()
            .flat_map(|(place, (_, slot))| {
                slot.unfolded.iter().map(move |one| (one.operation, place, one.by))
            })
            .collect();
        if self.slots.len() > 1 {
            unfolded.sort_unstable();
            unfolded.dedup_by_key(|one| one.0);
            let mut claimed: Vec<OperationId> =
                slots().flat_map(|(_, (_, slot))| slot.claimed.iter().copied()).collect();
            claimed.sort_unstable();
            unfolded.retain(|one| claimed.binary_search(&one.0).is_err());
        }
        folded + unfolded.iter().map(|one| i128::from(one.2)).sum::<i128>()
    }

    /// Whether an increment of this id is remembered.
    pub fn knows(&self, operation: OperationId) -> bool {
        self.slots.iter().any(|(_, slot)| slot.remembers(operation))
    }

    /// The value as a client sees it, limited to 64 bits.
    pub(super) fn shown(&self) -> Joined {
        let value = self.value();
        let magnitude = u64::try_from(value.unsigned_abs()).unwrap_or(u64::MAX);
        Joined::Counter { negative: value < 0, magnitude }
    }

    /// How many increments are not folded.
    pub fn unfolded(&self) -> usize {
        self.slots.iter().map(|(_, slot)| slot.unfolded.len()).sum()
    }
}

/// `[actor, slot, actor, slot, ...]`.
impl Wire for Counter {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(2 * self.slots.len() as u32);
        for (actor, slot) in &self.slots {
            actor.write(writer);
            slot.write(writer);
        }
    }

    fn read(reader: &mut Reader) -> Result<Counter, DecodeError> {
        let mut slots: Vec<(Actor, Slot)> = Vec::new();
        let mut pending = None;
        reader.each(2 * limits::CLOCK_ENTRIES, |reader| {
            match pending.take() {
                None => pending = Some(Actor::read(reader)?),
                Some(actor) if slots.last().is_some_and(|last| last.0 >= actor) => {
                    return Err(Invalid::ClockOrder.into());
                }
                Some(actor) => slots.push((actor, Slot::read(reader)?)),
            }
            Ok(())
        })?;
        if pending.is_some() {
            return Err(DecodeError::MissingField);
        }
        Ok(Counter { slots })
    }
}

/// `[folded through, sum, claimed, numbers, ids, amounts]`.
impl Wire for Slot {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(6);
        writer.uint(self.folded_through);
        writer.uint(zigzag(self.sum));
        write_ids(writer, self.claimed.iter().copied());
        write_numbers(writer, self.unfolded.iter().map(|increment| increment.number));
        write_ids(writer, self.unfolded.iter().map(|increment| increment.operation));
        writer.array(self.unfolded.len() as u32);
        self.unfolded.iter().for_each(|increment| writer.uint(zigzag(increment.by)));
    }

    fn read(reader: &mut Reader) -> Result<Slot, DecodeError> {
        let mut fields = reader.open()?;
        let folded_through = reader.field(&mut fields)?;
        let sum = unzigzag(reader.field(&mut fields)?);
        let claimed = reader.field_with(&mut fields, read_ids)?;
        let numbers = reader.field_with(&mut fields, read_numbers)?;
        let ids = reader.field_with(&mut fields, read_ids)?;
        let amounts = reader.field_with(&mut fields, read_amounts)?;
        reader.close_exactly(fields)?;
        let sound = !numbers.is_empty()
            && numbers[0] > folded_through
            && ids.len() == numbers.len()
            && amounts.len() == numbers.len()
            && claimed.is_sorted_by(|left, right| left < right);
        if !sound {
            return Err(Invalid::State.into());
        }
        let columns = numbers.into_iter().zip(ids).zip(amounts);
        let unfolded =
            columns.map(|((number, operation), by)| Increment { number, operation, by }).collect();
        Ok(Slot { unfolded, folded_through, sum, claimed })
    }
}

fn read_amounts(reader: &mut Reader) -> Result<Vec<i64>, DecodeError> {
    let mut amounts = Vec::new();
    reader.each(limits::STATE_ITEMS, |reader| {
        amounts.push(unzigzag(reader.uint()?));
        Ok(())
    })?;
    Ok(amounts)
}

#[cfg(test)]
mod tests {
    use super::{Counter, Event};
    use crate::codec::encode;
    use crate::limits;
    use crate::mergeable::{Joined, Operation, OperationRefusal};
    use crate::version::{Actor, Dot, OperationId};

    #[test]
    fn a_counter_lives_through_a_thousand_restarts_of_its_coordinators() {
        let (lives, increments) = (1_000, 25);
        let mut counter = Counter::default();
        for life in 1..=lives {
            for number in 1..=increments {
                let operation = OperationId(u128::from(life * increments + number));
                let event = Event { dot: Dot::new(Actor(life << 40), number), operation };
                counter.apply(event, &Operation::Increment { by: 1 }).expect("a small number");
            }
        }
        assert_eq!(counter.value(), i128::from(lives * increments));
        let bytes = encode(&counter).len();
        assert!(bytes < limits::INLINE_VALUE_BYTES * 2 / 5, "{bytes} bytes");
    }

    fn event(actor: u64, number: u64) -> Event {
        let operation = OperationId(u128::from(actor) << 64 | u128::from(number));
        Event { dot: Dot::new(Actor(actor), number), operation }
    }

    #[test]
    fn a_counter_takes_every_number_of_64_bits_with_a_sign_and_can_be_cleared_from_there() {
        let (least, most) = (1 << 63, i64::MAX as u64);
        for (operation, beyond, negative, magnitude) in [
            (Operation::Decrement { by: least }, Operation::Decrement { by: 1 }, true, least),
            (Operation::Increment { by: most }, Operation::Increment { by: 1 }, false, most),
        ] {
            let mut counter = Counter::default();
            counter.apply(event(1, 1), &operation).expect("64 bits hold it");
            assert_eq!(counter.shown(), Joined::Counter { negative, magnitude });
            let refused = counter.clone().apply(event(1, 2), &beyond);
            assert_eq!(refused, Err(OperationRefusal::OutOfRange));
            counter.clear(event(1, 2)).expect("whatever it holds");
            assert_eq!(counter.value(), 0);
        }
        let too_much = Counter::default().apply(event(1, 1), &Operation::Increment { by: least });
        assert_eq!(too_much, Err(OperationRefusal::OutOfRange));
    }

    #[test]
    fn a_concurrent_sum_beyond_64_bits_can_be_read_and_cleared() {
        let most = i64::MAX as u64;
        let counted = |actor| {
            let mut counter = Counter::default();
            counter.apply(event(actor, 1), &Operation::Increment { by: most }).expect("it fits");
            counter
        };
        let mut both = counted(1).join(&counted(2));
        assert_eq!(both.shown(), Joined::Counter { negative: false, magnitude: 2 * most });
        both.clear(event(1, 2)).expect("whatever it holds");
        assert_eq!(both.value(), 0);
    }

    #[test]
    fn folding_preserves_a_clear_beyond_64_bits() {
        let most = i64::MAX as u64;
        let up = |by| Operation::Increment { by };
        let down = |by| Operation::Decrement { by };
        for (first, second, one, sign) in
            [(up(most), down(most), down(1), -1), (down(most), up(most), up(1), 1)]
        {
            let mut counter = Counter::default();
            let changes = [(2, 1, &second), (1, 1, &first), (1, 2, &second), (1, 3, &second)];
            for (actor, number, change) in changes {
                counter.apply(event(actor, number), change).expect("it fits");
            }
            counter.clear(event(1, 4)).expect("whatever it holds");
            for number in 5..30 {
                counter.apply(event(1, number), &one).expect("it fits");
                counter.fold_before(event(1, number).dot, limits::REMEMBERED_EVENTS);
                assert_eq!(counter.value(), sign * (i128::from(number) - 4));
            }
            assert_eq!(counter.unfolded(), limits::REMEMBERED_EVENTS + 1);
        }
    }
}
