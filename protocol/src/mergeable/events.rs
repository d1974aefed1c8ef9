//! The causal history of a CRDT: a version vector with the operation ids of each actor's recent events.
//!
//! Event counters and operation ids are encoded as separate columns, because one long byte string decodes much faster than many short ones.

use bytes::Bytes;

use super::OperationRefusal;
use crate::codec::{DecodeError, Invalid, Reader, Wire, Writer};
use crate::limits;
use crate::version::{Actor, Dot, OperationId};

/// One actor's recent events, oldest first; never empty. Only that actor appends to it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct Line {
    recent: Vec<(u64, OperationId)>,
}

impl Line {
    fn newest(&self) -> u64 {
        self.recent.last().map_or(0, |event| event.0)
    }
}

/// Per actor, the newest event (which covers all earlier ones) and the operation ids of the most recent events.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Events {
    /// Ascending by actor.
    lines: Vec<(Actor, Line)>,
}

impl Events {
    /// Keeps the newer history of each actor.
    pub(super) fn join(&self, other: &Events) -> Events {
        let mut lines = self.lines.clone();
        for (actor, theirs) in &other.lines {
            match lines.binary_search_by_key(actor, |line| line.0) {
                Err(place) => lines.insert(place, (*actor, theirs.clone())),
                // Two histories with the same newest counter differ only if a node is faulty. Breaking the tie by content keeps the join
                // commutative even then.
                Ok(place)
                    if (lines[place].1.newest(), &lines[place].1) < (theirs.newest(), theirs) =>
                {
                    lines[place].1 = theirs.clone();
                }
                Ok(_) => {}
            }
        }
        Events { lines }
    }

    /// Finds the actors whose history has restarted since `earlier`, as it does after a delete. Returns the first dot of each new history.
    pub(super) fn begun_after(&self, earlier: &Events) -> Vec<Dot> {
        let begun = |(actor, line): &(Actor, Line)| {
            let newest = earlier.line(*actor)?.newest();
            let is_whole = line.recent.len() < limits::REMEMBERED_EVENTS;
            let first = line.recent.first().filter(|_| is_whole)?.0;
            (first > newest).then(|| Dot::new(*actor, first))
        };
        self.lines.iter().filter_map(begun).collect()
    }

    /// A copy with the actor ids mapped through `name`.
    pub(super) fn renamed(&self, name: impl Fn(Actor) -> Actor) -> Events {
        let renamed = |(actor, line): &(Actor, Line)| (name(*actor), line.clone());
        let mut lines: Vec<(Actor, Line)> = self.lines.iter().map(renamed).collect();
        lines.sort_by_key(|line| line.0);
        Events { lines }
    }

    /// Whether the event was seen.
    pub(super) fn covers(&self, dot: Dot) -> bool {
        self.line(dot.actor).is_some_and(|line| line.newest() >= dot.counter)
    }

    /// Adds an actor's next event. Fails if the state already covers it, which means that the state is corrupt.
    pub(super) fn note(
        &mut self,
        dot: Dot,
        operation: OperationId,
    ) -> Result<(), OperationRefusal> {
        if self.covers(dot) {
            return Err(OperationRefusal::Unreadable);
        }
        let place = match self.lines.binary_search_by_key(&dot.actor, |line| line.0) {
            Ok(place) => place,
            Err(place) => {
                self.lines.insert(place, (dot.actor, Line::default()));
                place
            }
        };
        let line = &mut self.lines[place].1;
        line.recent.push((dot.counter, operation));
        let excess = line.recent.len().saturating_sub(limits::REMEMBERED_EVENTS);
        line.recent.drain(..excess);
        Ok(())
    }

    /// The event's operation id; `None` if the event is unknown or no longer recent.
    pub(super) fn id_of(&self, dot: Dot) -> Option<OperationId> {
        let line = self.line(dot.actor)?;
        let place = line.recent.binary_search_by_key(&dot.counter, |event| event.0).ok()?;
        Some(line.recent[place].1)
    }

    /// Whether an event of this id is remembered.
    pub(super) fn knows(&self, operation: OperationId) -> bool {
        self.all().any(|(id, _)| id == operation)
    }

    /// The recent events that share their operation id with another event, sorted by id.
    pub(super) fn repeated(&self) -> Vec<(OperationId, Dot)> {
        if self.lines.len() < 2 {
            return Vec::new();
        }
        let mut all: Vec<(OperationId, Dot)> = self.all().collect();
        all.sort_unstable();
        let is_repeated = |place: usize| {
            let same = |other: Option<&(OperationId, Dot)>| {
                other.is_some_and(|other| other.0 == all[place].0)
            };
            same(all.get(place + 1)) || (place > 0 && same(all.get(place - 1)))
        };
        (0..all.len()).filter(|place| is_repeated(*place)).map(|place| all[place]).collect()
    }

    fn all(&self) -> impl Iterator<Item = (OperationId, Dot)> + '_ {
        self.lines.iter().flat_map(|(actor, line)| {
            line.recent.iter().map(|(number, id)| (*id, Dot::new(*actor, *number)))
        })
    }

    fn line(&self, actor: Actor) -> Option<&Line> {
        let place = self.lines.binary_search_by_key(&actor, |line| line.0).ok()?;
        Some(&self.lines[place].1)
    }
}

/// `[actor, numbers, ids, actor, numbers, ids, ...]`.
impl Wire for Events {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(3 * self.lines.len() as u32);
        for (actor, line) in &self.lines {
            actor.write(writer);
            write_numbers(writer, line.recent.iter().map(|event| event.0));
            write_ids(writer, line.recent.iter().map(|event| event.1));
        }
    }

    fn read(reader: &mut Reader) -> Result<Events, DecodeError> {
        let mut fields = reader.open()?;
        let mut lines: Vec<(Actor, Line)> = Vec::new();
        while fields.left() > 0 {
            let actor: Actor = reader.field(&mut fields)?;
            if lines.last().is_some_and(|last| last.0 >= actor) {
                return Err(Invalid::ClockOrder.into());
            }
            let numbers = reader.field_with(&mut fields, read_numbers)?;
            let ids = reader.field_with(&mut fields, read_ids)?;
            let sound = !numbers.is_empty()
                && numbers.len() == ids.len()
                && numbers.len() <= limits::REMEMBERED_EVENTS;
            if !sound || lines.len() == limits::CLOCK_ENTRIES {
                return Err(Invalid::State.into());
            }
            lines.push((actor, Line { recent: numbers.into_iter().zip(ids).collect() }));
        }
        reader.close_exactly(fields)?;
        Ok(Events { lines })
    }
}

const WIDTH: usize = 16;

/// Operation ids, sixteen big-endian bytes each, as one byte string.
pub(super) fn write_ids(writer: &mut Writer<'_>, ids: impl ExactSizeIterator<Item = OperationId>) {
    let mut bytes = Vec::with_capacity(ids.len() * WIDTH);
    ids.for_each(|id| bytes.extend_from_slice(&id.0.to_be_bytes()));
    writer.bytes(&bytes);
}

/// The inverse of [`write_ids`].
pub(super) fn read_ids(reader: &mut Reader) -> Result<Vec<OperationId>, DecodeError> {
    let bytes: Bytes = reader.bytes()?;
    let (ids, rest) = bytes.as_chunks::<WIDTH>();
    if !rest.is_empty() {
        return Err(Invalid::OperationIds.into());
    }
    Ok(ids.iter().map(|id| OperationId(u128::from_be_bytes(*id))).collect())
}

/// Delta-encodes ascending event numbers.
pub(super) fn write_numbers(writer: &mut Writer<'_>, numbers: impl ExactSizeIterator<Item = u64>) {
    writer.array(numbers.len() as u32);
    let mut before = 0;
    for number in numbers {
        writer.uint(number - before);
        before = number;
    }
}

/// The inverse of [`write_numbers`]. The numbers must be strictly ascending, from 1 to [`limits::COUNTER`].
pub(super) fn read_numbers(reader: &mut Reader) -> Result<Vec<u64>, DecodeError> {
    let mut numbers = Vec::new();
    let mut before = 0u64;
    reader.each(limits::STATE_ITEMS, |reader| {
        let number = before.saturating_add(reader.uint()?);
        if number <= before || number > limits::COUNTER {
            return Err(Invalid::Counter.into());
        }
        before = number;
        numbers.push(number);
        Ok(())
    })?;
    Ok(numbers)
}

/// Zigzag encoding: maps signed numbers near zero to small unsigned ones.
pub(super) fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)) as u64
}

/// The inverse of [`zigzag`].
pub(super) fn unzigzag(number: u64) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

#[cfg(test)]
mod tests {
    use super::{unzigzag, zigzag};

    #[test]
    fn a_sign_is_folded_and_unfolded() {
        for (number, folded) in
            [(0, 0), (-1, 1), (1, 2), (i64::MAX, u64::MAX - 1), (i64::MIN, u64::MAX)]
        {
            assert_eq!(zigzag(number), folded);
            assert_eq!(unzigzag(folded), number);
        }
    }
}
