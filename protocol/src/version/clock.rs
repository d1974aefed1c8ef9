//! Vector clocks ([`Clock`]) and the ids of writers ([`Actor`]), writes ([`Dot`]) and client operations ([`OperationId`]).

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use smallvec::SmallVec;

use crate::codec::{DecodeError, Fields, Invalid, Reader, Wire, WireFields, Writer};
use crate::limits;

/// A random id under which a node writes **one key**. It is not the node id: after a restart, or if the record is missing, the node picks a
/// new actor ([`choose_actor`](super::choose_actor)).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Actor(pub u64);

impl fmt::Debug for Actor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}")
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

/// The unique id of a write to a key: an actor and that actor's event counter. No two writes to a key share a dot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The actor that minted the write.
    pub actor: Actor,
    /// From 1 to [`limits::COUNTER`](crate::limits::COUNTER).
    pub counter: u64,
}

impl Dot {
    /// The dot of an actor's `counter`-th event.
    pub fn new(actor: Actor, counter: u64) -> Dot {
        Dot { actor, counter }
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}")
    }
}

impl fmt::Display for Dot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}:{}", self.actor, self.counter)
    }
}

/// The id of a client operation, the same in every retry. Written as 32 hex digits.
///
/// It has 72 random bits, followed by 56 bits of [time](OperationId::at). Only `consensus` buckets use the time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub u128);

impl OperationId {
    const TIME_MASK: u128 = (1 << 56) - 1;

    /// A moment in the year 2005, in microseconds since 1970.
    const EARLIEST_TIME_US: u64 = 1 << 50;

    /// This id with another time, in microseconds since 1970.
    pub fn at(self, time_us: u64) -> OperationId {
        let random_bits = self.0 & !Self::TIME_MASK;
        let time_bits = u128::from(time_us) & Self::TIME_MASK;
        OperationId(random_bits | time_bits)
    }

    /// The id's time, in microseconds since 1970.
    pub fn time_us(self) -> u64 {
        (self.0 & Self::TIME_MASK) as u64
    }

    /// Whether two ids differ at most in their times. A `consensus` bucket treats them as one operation.
    pub fn is_same(self, other: OperationId) -> bool {
        self.at(0) == other.at(0)
    }

    /// Whether the id has random bits and a time after the year 2005. A mere counter does not, and would repeat an operation.
    pub fn is_timed(self) -> bool {
        let has_random_bits = (self.0 >> 64) != 0;
        has_random_bits && self.time_us() >= Self::EARLIEST_TIME_US
    }
}

/// A text that is not 32 hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an operation id is 32 lowercase hex digits")]
pub struct NotAnOperationId;

impl fmt::Debug for OperationId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "op-{:08x}", self.0 >> 96)
    }
}

impl fmt::Display for OperationId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}", self.0)
    }
}

impl FromStr for OperationId {
    type Err = NotAnOperationId;

    fn from_str(text: &str) -> Result<OperationId, NotAnOperationId> {
        let canonical =
            text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if !canonical {
            return Err(NotAnOperationId);
        }
        u128::from_str_radix(text, 16).map(OperationId).map_err(|_| NotAnOperationId)
    }
}

/// Entries of a clock, ascending by actor. Most keys were written through one or two coordinators; their clocks allocate no memory.
pub(super) type Entries = SmallVec<(Actor, u64), 2>;

/// A version vector: for each actor, the counter up to which all of its events are known. Entries ascend by actor, and their
/// counters are at least one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Clock {
    entries: Entries,
}

impl Clock {
    /// The empty clock.
    pub const EMPTY: Clock = Clock { entries: SmallVec::new() };

    /// Builds a clock, keeping the highest counter per actor and ignoring zeros.
    pub fn of(entries: impl IntoIterator<Item = (Actor, u64)>) -> Clock {
        let mut clock = Clock::EMPTY;
        for (actor, counter) in entries {
            clock.raise(Dot::new(actor, counter));
        }
        clock
    }

    /// The entries must be sorted by actor and have nonzero counters.
    pub(super) fn from_sorted(entries: Entries) -> Clock {
        debug_assert!(entries.is_sorted_by(|left, right| left.0 < right.0));
        Clock { entries }
    }

    /// The actor's counter; 0 if it has no entry.
    pub fn get(&self, actor: Actor) -> u64 {
        match self.find(actor) {
            Ok(index) => self.entries[index].1,
            Err(_) => 0,
        }
    }

    /// Whether the clock includes the event.
    pub fn covers(&self, dot: Dot) -> bool {
        self.get(dot.actor) >= dot.counter
    }

    /// Whether this clock covers every event that `other` covers.
    pub fn descends(&self, other: &Clock) -> bool {
        other.iter().all(|(actor, counter)| self.get(actor) >= counter)
    }

    /// Adds an event and all earlier ones of its actor.
    pub fn raise(&mut self, dot: Dot) {
        if dot.counter == 0 {
            return;
        }
        match self.find(dot.actor) {
            Ok(index) => {
                let counter = &mut self.entries[index].1;
                *counter = dot.counter.max(*counter);
            }
            Err(index) => self.entries.insert(index, (dot.actor, dot.counter)),
        }
    }

    /// The pointwise maximum of both clocks.
    pub fn merge(&self, other: &Clock) -> Clock {
        let mut merged = Entries::with_capacity(self.len().max(other.len()));
        let mut left = self.entries.as_slice();
        let mut right = other.entries.as_slice();
        while let Some((&(left_actor, left_counter), left_rest)) = left.split_first()
            && let Some((&(right_actor, right_counter), right_rest)) = right.split_first()
        {
            match left_actor.cmp(&right_actor) {
                Ordering::Less => {
                    merged.push((left_actor, left_counter));
                    left = left_rest;
                }
                Ordering::Greater => {
                    merged.push((right_actor, right_counter));
                    right = right_rest;
                }
                Ordering::Equal => {
                    merged.push((left_actor, left_counter.max(right_counter)));
                    left = left_rest;
                    right = right_rest;
                }
            }
        }
        merged.extend(left);
        merged.extend(right);
        Clock { entries: merged }
    }

    /// A copy without the selected actors. The predicate is called in ascending actor order.
    pub(super) fn without(&self, mut is_left_out: impl FnMut(Actor) -> bool) -> Clock {
        let entries = self.iter().filter(|(actor, _)| !is_left_out(*actor)).collect();
        Clock { entries }
    }

    /// The entries, ascending by actor.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (Actor, u64)> + '_ {
        self.entries.iter().copied()
    }

    /// How many actors have an entry.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether the clock has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn find(&self, actor: Actor) -> Result<usize, usize> {
        self.entries.binary_search_by_key(&actor, |entry| entry.0)
    }
}

crate::wire_newtype!(Actor, OperationId);

impl WireFields for Dot {
    const COUNT: u32 = 2;

    fn write_fields(&self, writer: &mut Writer<'_>) {
        self.actor.write(writer);
        writer.uint(self.counter);
    }

    fn read_fields(reader: &mut Reader, fields: &mut Fields) -> Result<Dot, DecodeError> {
        let actor = reader.field(fields)?;
        let counter = checked_counter(reader.field(fields)?)?;
        Ok(Dot { actor, counter })
    }
}

impl Wire for Dot {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(Dot::COUNT);
        self.write_fields(writer);
    }

    fn read(reader: &mut Reader) -> Result<Dot, DecodeError> {
        let mut fields = reader.open()?;
        let dot = Dot::read_fields(reader, &mut fields)?;
        reader.close(fields)?;
        Ok(dot)
    }
}

impl Wire for Clock {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(2 * self.len() as u32);
        for (actor, counter) in self.iter() {
            actor.write(writer);
            writer.uint(counter);
        }
    }

    fn read(reader: &mut Reader) -> Result<Clock, DecodeError> {
        let mut entries = Entries::new();
        // Actors and counters alternate in one flat array.
        let mut pending_actor = None;
        reader.each(2 * limits::CLOCK_ENTRIES, |reader| {
            let number = reader.uint()?;
            match pending_actor.take() {
                None => pending_actor = Some(Actor(number)),
                Some(actor) if entries.last().is_some_and(|last| last.0 >= actor) => {
                    return Err(Invalid::ClockOrder.into());
                }
                Some(actor) => entries.push((actor, checked_counter(number)?)),
            }
            Ok(())
        })?;
        if pending_actor.is_some() {
            return Err(DecodeError::MissingField);
        }
        Ok(Clock::from_sorted(entries))
    }
}

fn checked_counter(counter: u64) -> Result<u64, DecodeError> {
    if (1..=limits::COUNTER).contains(&counter) {
        Ok(counter)
    } else {
        Err(Invalid::Counter.into())
    }
}
