//! An observed-remove set CRDT: an add wins over a concurrent remove.
//!
//! Each element has the dots of its adds that were not removed. If only one side of a join holds a dot, it was removed if the other side
//! has seen its event, and is new otherwise. So a remove affects only the adds that its coordinator has seen, and leaves no tombstone
//! except the actors' newest events (`events.rs`).
//!
//! **A retry does not resurrect a removed element.** A retried add through another coordinator gets a second dot, which the remove has not
//! seen. Both events have the same operation id, however. An add is *hidden* if the element lacks the dot of another event with that id,
//! and the next operation drops it. To make this sound, an add keeps the element's other recent dots, so that a recent dot can be missing
//! only because of a remove.

use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;

use super::events::Events;
use super::{Event, Operation, OperationRefusal};
use crate::codec::{DecodeError, Invalid, Reader, Wire, WireFields, Writer};
use crate::limits;
use crate::version::{Actor, Dot, OperationId};

/// The dots of an element's surviving adds, sorted; never empty.
type Dots = SmallVec<Dot, 1>;

/// A set of byte strings in which an add wins over a concurrent remove.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct AddWinsSet {
    /// Covers every dot of every element.
    events: Events,
    elements: BTreeMap<Bytes, Dots>,
}

impl AddWinsSet {
    /// Merges two sets.
    pub fn join(&self, other: &AddWinsSet) -> AddWinsSet {
        let mut elements = BTreeMap::new();
        let nothing = Dots::new();
        let both = self.elements.keys().chain(other.elements.keys());
        for element in both {
            if elements.contains_key(element) {
                continue;
            }
            let left = self.elements.get(element).unwrap_or(&nothing);
            let right = other.elements.get(element).unwrap_or(&nothing);
            let mut dots: Dots = left
                .iter()
                .filter(|dot| right.contains(dot) || !other.events.covers(**dot))
                .chain(right.iter().filter(|dot| !left.contains(dot) && !self.events.covers(**dot)))
                .copied()
                .collect();
            if !dots.is_empty() {
                dots.sort_unstable();
                elements.insert(element.clone(), dots);
            }
        }
        AddWinsSet { events: self.events.join(&other.events), elements }
    }

    /// The first event of each actor whose history was restarted after `earlier`.
    pub(super) fn begun_after(&self, earlier: &AddWinsSet) -> Vec<Dot> {
        self.events.begun_after(&earlier.events)
    }

    /// A copy with the actor ids mapped through `name`.
    pub(super) fn renamed(&self, name: impl Fn(Actor) -> Actor) -> AddWinsSet {
        let renamed = |(element, dots): (&Bytes, &Dots)| {
            let mut dots: Dots =
                dots.iter().map(|dot| Dot::new(name(dot.actor), dot.counter)).collect();
            dots.sort_unstable();
            (element.clone(), dots)
        };
        let elements = self.elements.iter().map(renamed).collect();
        AddWinsSet { events: self.events.renamed(&name), elements }
    }

    /// Applies an add or a remove.
    pub(super) fn apply(
        &mut self,
        event: Event,
        operation: &Operation,
    ) -> Result<(), OperationRefusal> {
        match operation {
            Operation::Add { elements } => {
                check(elements)?;
                self.drop_hidden();
                elements.iter().for_each(|element| self.add(event, element.clone()));
                OperationRefusal::more_than(limits::SET_ELEMENTS, self.elements.len())?;
            }
            Operation::Remove { elements } => {
                check(elements)?;
                self.drop_hidden();
                elements.iter().for_each(|element| drop(self.elements.remove(element)));
            }
            _ => return Err(OperationRefusal::WrongType),
        }
        self.note(event)
    }

    /// Adds one element. The caller [notes](AddWinsSet::note) the event once, after all of its adds and removes.
    pub(super) fn add(&mut self, event: Event, element: Bytes) {
        let dots = self.elements.entry(element).or_default();
        let events = &self.events;
        dots.retain(|dot| events.id_of(*dot).is_some());
        let place = dots.partition_point(|dot| *dot < event.dot);
        if dots.get(place) != Some(&event.dot) {
            dots.insert(place, event.dot);
        }
    }

    /// Removes one element. The caller notes the event.
    pub(super) fn remove(&mut self, element: &[u8]) {
        self.elements.remove(element);
    }

    pub(super) fn clear(&mut self, event: Event) -> Result<(), OperationRefusal> {
        self.elements.clear();
        self.note(event)
    }

    /// Records the event in the set's causal history.
    pub(super) fn note(&mut self, event: Event) -> Result<(), OperationRefusal> {
        self.events.note(event.dot, event.operation)
    }

    /// Drops hidden adds. The history still covers their dots, so merging drops them on every replica.
    pub(super) fn drop_hidden(&mut self) {
        let removed = self.removed();
        if removed.is_empty() {
            return;
        }
        let events = &self.events;
        self.elements.retain(|_, dots| {
            let before = dots.clone();
            dots.retain(|dot| !is_hidden(events, &removed, &before, *dot));
            !dots.is_empty()
        });
    }

    /// The elements, ascending.
    pub fn elements(&self) -> impl Iterator<Item = &Bytes> + '_ {
        let removed = self.removed();
        self.elements
            .iter()
            .filter(move |(_, dots)| {
                dots.iter().any(|dot| !is_hidden(&self.events, &removed, dots, *dot))
            })
            .map(|(element, _)| element)
    }

    /// The elements, hidden ones included, ascending.
    pub(super) fn held(&self) -> impl Iterator<Item = &Bytes> + '_ {
        self.elements.keys()
    }

    /// Whether the element is in the set.
    pub fn contains(&self, element: &[u8]) -> bool {
        let removed = self.removed();
        self.elements.get(element).is_some_and(|dots| {
            dots.iter().any(|dot| !is_hidden(&self.events, &removed, dots, *dot))
        })
    }

    /// Whether an operation of this id is remembered.
    pub fn knows(&self, operation: OperationId) -> bool {
        self.events.knows(operation)
    }

    /// Events that share their operation id with another one. Nearly always there are none.
    fn removed(&self) -> Vec<(OperationId, Dot)> {
        self.events.repeated()
    }
}

/// Whether the add duplicates one that was removed: the element lacks the dot of another event with the same operation id.
fn is_hidden(events: &Events, twins: &[(OperationId, Dot)], dots: &[Dot], dot: Dot) -> bool {
    if twins.is_empty() {
        return false;
    }
    let Some(id) = events.id_of(dot) else { return false };
    let from = twins.partition_point(|twin| twin.0 < id);
    twins[from..].iter().take_while(|twin| twin.0 == id).any(|twin| !dots.contains(&twin.1))
}

fn check(elements: &[Bytes]) -> Result<(), OperationRefusal> {
    if elements.is_empty() {
        return Err(OperationRefusal::Empty);
    }
    OperationRefusal::more_than(limits::OPERATION_ITEMS, elements.len())?;
    let longest = elements.iter().map(Bytes::len).max().unwrap_or(0);
    OperationRefusal::longer_than(limits::ELEMENT_BYTES, longest)
}

/// `[events, [element, [actor, counter, ...], element, ...]]`.
impl Wire for AddWinsSet {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(2);
        self.events.write(writer);
        writer.array(2 * self.elements.len() as u32);
        for (element, dots) in &self.elements {
            writer.bytes(element);
            writer.array(2 * dots.len() as u32);
            dots.iter().for_each(|dot| dot.write_fields(writer));
        }
    }

    fn read(reader: &mut Reader) -> Result<AddWinsSet, DecodeError> {
        let mut fields = reader.open()?;
        let events: Events = reader.field(&mut fields)?;
        let elements = reader.field_with(&mut fields, |reader| read_elements(reader, &events))?;
        reader.close_exactly(fields)?;
        Ok(AddWinsSet { events, elements })
    }
}

fn read_elements(
    reader: &mut Reader,
    events: &Events,
) -> Result<BTreeMap<Bytes, Dots>, DecodeError> {
    let mut elements: BTreeMap<Bytes, Dots> = BTreeMap::new();
    let mut fields = reader.open()?;
    while fields.left() > 0 {
        let element: Bytes = reader.field(&mut fields)?;
        let ascends = elements.last_key_value().is_none_or(|last| *last.0 < element);
        let dots = reader.field_with(&mut fields, read_dots)?;
        if !ascends || dots.is_empty() || !dots.iter().all(|dot| events.covers(*dot)) {
            return Err(Invalid::State.into());
        }
        elements.insert(element, dots);
    }
    reader.close_exactly(fields)?;
    Ok(elements)
}

fn read_dots(reader: &mut Reader) -> Result<Dots, DecodeError> {
    let mut dots = Dots::new();
    let mut fields = reader.open()?;
    while fields.left() > 0 {
        let dot = Dot::read_fields(reader, &mut fields)?;
        if dots.last().is_some_and(|last| *last >= dot) {
            return Err(Invalid::DotOrder.into());
        }
        dots.push(dot);
    }
    reader.close_exactly(fields)?;
    Ok(dots)
}
