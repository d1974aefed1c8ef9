//! State-based CRDTs (counters, add-wins sets, registers and maps), and the timestamped values of `lossy-lww`.
//!
//! In a CRDT bucket, each version holds a *state*, and clients send operations. The coordinator joins the states of its live versions,
//! applies the operation, and stores the result as one new version that replaces them. Replicas merge version sets as usual and never
//! inspect a state. A read returns the join of the live versions.
//!
//! **Why replicas agree.** A version's state includes every event that its dot and clock cover, unless another covered event removed it. A
//! state therefore subsumes every state that it replaced. Events are numbered by their dots. [`counter`] and [`set`] keep one entry per
//! actor, written only by that actor, so the newer copy of an entry subsumes the older one. Every join is thus commutative, associative and
//! idempotent (`tests/protocol/mergeable.rs`).
//!
//! **An operation id counts once.** A retry through another coordinator creates two events with the same id. Neither can be dropped without
//! coordination, so both stay, and readers deduplicate them. A counter keeps an event's id until it *folds* the event into a sum. Sets and
//! maps keep the ids of each actor's last [`limits::REMEMBERED_EVENTS`] events. If one id is forgotten before the two events are merged,
//! the operation counts twice.
//!
//! **Deletes** remove the versions that they saw, as in any bucket. A concurrent operation brings back the state that it was based on. If
//! an actor saw the delete, its share of that state disappears again with its next operation, whose entry replaces the older one.
//!
//! **An exported state** joins idempotently, like another replica's ([`Operation::Join`]). Actors are random, so clusters never share one.
//! After a delete, however, an actor's new entry would hide its exported entry. So while the live state remembers the actor's first event
//! after the delete, the exported entry joins under a different actor id, derived deterministically from that event. Later it joins
//! unchanged. A register does not recover its exported value, because a later assignment has replaced it.
//!
//! The types are from Shapiro, Preguiça, Baquero and Zawirski, "Conflict-free replicated data types" (2011); the set without
//! tombstones is from Bieniusa and others, "An optimized conflict-free replicated set" (2012).

use bytes::Bytes;
use kvorum_ring::KeyHash;

use crate::codec::{DecodeError, Reader, Surplus, Wire, Writer};
use crate::limits;
use crate::version::{Actor, Clock, Dot, OperationId, Version, VersionSet};

pub mod counter;
mod events;
pub mod map;
pub mod register;
pub mod set;
pub mod stamped;

pub use counter::Counter;
pub use map::Map;
pub use register::Register;
pub use set::AddWinsSet;
pub use stamped::Stamped;

/// The format version of an encoded state. Readers reject any other. Never append fields: a node cannot join a field unknown to it.
pub const STATE_FORMAT: u8 = 1;

/// The state of a CRDT.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum State {
    /// A counter that can be incremented and decremented.
    Counter(Counter),
    /// A set in which an add wins against a concurrent remove.
    Set(AddWinsSet),
    /// A multi-value register, which keeps all concurrent assignments.
    Register(Register),
    /// Named counters, sets and registers.
    Map(Map),
}

/// Identifies one application of an operation.
#[derive(Clone, Copy, Debug)]
pub struct Event {
    /// The dot of the version that will hold the result.
    pub dot: Dot,
    /// The client's operation id.
    pub operation: OperationId,
}

impl State {
    /// The initial state for an operation on a key without a live version: an empty CRDT, or the imported state for a join.
    ///
    /// # Errors
    /// The operation applies to no CRDT, or contains an invalid state.
    pub fn before(operation: &Operation) -> Result<State, OperationRefusal> {
        Ok(match operation {
            Operation::Increment { .. } | Operation::Decrement { .. } => {
                State::Counter(Counter::default())
            }
            Operation::Add { .. } | Operation::Remove { .. } => State::Set(AddWinsSet::default()),
            Operation::Assign { .. } => State::Register(Register::default()),
            Operation::Fields { .. } | Operation::Clear => State::Map(Map::default()),
            Operation::Join { state } => State::given(state)?,
            // `lossy-lww` buckets hold stamped values, not states.
            Operation::Restore { .. } => return Err(OperationRefusal::WrongType),
        })
    }

    /// Decodes a state supplied by a client.
    fn given(state: &Bytes) -> Result<State, OperationRefusal> {
        State::decode(state.clone()).map_err(|_| OperationRefusal::Unreadable)
    }

    /// The join of the states of a set's live versions; `None` when nothing is live, or only hidden attempts of deleted operations are.
    ///
    /// Beside another version, a hidden attempt is joined too, because its state may have events that the other lacks.
    ///
    /// # Errors
    /// [`OperationRefusal::Unreadable`] when a value is not a state, or when two are of different kinds.
    pub fn of(set: &VersionSet) -> Result<Option<State>, OperationRefusal> {
        if set.values().next().is_none() {
            return Ok(None);
        }
        let mut joined: Option<State> = None;
        for (_, version) in set.versions() {
            let state = State::from_version(version)?;
            joined = Some(match joined {
                None => state,
                Some(joined) => joined.join(&state)?,
            });
        }
        Ok(joined)
    }

    fn from_version(version: &Version) -> Result<State, OperationRefusal> {
        State::decode(version.value.clone()).map_err(|_| OperationRefusal::Unreadable)
    }

    /// Merges two states.
    ///
    /// # Errors
    /// [`OperationRefusal::Unreadable`] when the two are of different kinds.
    pub fn join(&self, other: &State) -> Result<State, OperationRefusal> {
        Ok(match (self, other) {
            (State::Counter(left), State::Counter(right)) => State::Counter(left.join(right)),
            (State::Set(left), State::Set(right)) => State::Set(left.join(right)),
            (State::Register(left), State::Register(right)) => State::Register(left.join(right)),
            (State::Map(left), State::Map(right)) => State::Map(left.join(right)),
            _ => return Err(OperationRefusal::Unreadable),
        })
    }

    /// Returns the state after an operation. `self` must contain all earlier events of the event's actor.
    ///
    /// # Errors
    /// Why the operation was not applied.
    pub fn applied(&self, event: Event, operation: &Operation) -> Result<State, OperationRefusal> {
        let mut state = self.clone();
        match (&mut state, operation) {
            (_, Operation::Join { state: given }) => return self.taking_in(&State::given(given)?),
            (State::Counter(counter), operation) => counter.apply(event, operation)?,
            (State::Set(set), operation) => set.apply(event, operation)?,
            (State::Register(register), operation) => register.apply(event, operation)?,
            (State::Map(fields), operation) => fields.apply(event, operation)?,
        }
        Ok(state)
    }

    /// Folds the increments of actors that have ended permanently.
    fn fold_ended(&mut self, has_ended: impl Fn(Actor) -> bool) {
        match self {
            State::Counter(counter) => counter.fold_ended(has_ended),
            State::Map(fields) => fields.fold_ended(has_ended),
            State::Set(_) | State::Register(_) => {}
        }
    }

    /// Whether the state remembers that the operation was applied.
    pub fn knows(&self, operation: OperationId) -> bool {
        match self {
            State::Counter(counter) => counter.knows(operation),
            State::Set(set) => set.knows(operation),
            State::Register(register) => register.knows(operation),
            State::Map(fields) => fields.knows(operation),
        }
    }

    /// The value that a read returns.
    pub fn shown(&self) -> Joined {
        match self {
            State::Counter(counter) => counter.shown(),
            State::Set(set) => Joined::Set { elements: set.elements().cloned().collect() },
            State::Register(register) => Joined::Register { values: register.values() },
            State::Map(fields) => Joined::Map { fields: fields.shown() },
        }
    }

    /// The encoding: one byte of format, then `[tag, field, ...]`. Equal states have equal bytes.
    pub fn encode(&self) -> Bytes {
        let mut out = vec![STATE_FORMAT];
        let mut writer = Writer::new(&mut out);
        writer.array(2);
        match self {
            State::Counter(counter) => {
                writer.uint(COUNTER);
                counter.write(&mut writer);
            }
            State::Set(set) => {
                writer.uint(SET);
                set.write(&mut writer);
            }
            State::Map(fields) => {
                writer.uint(MAP);
                fields.write(&mut writer);
            }
            State::Register(register) => {
                writer.uint(REGISTER);
                register.write(&mut writer);
            }
        }
        out.into()
    }

    /// Decodes exactly one state. Elements and values share the input's memory. Declared lengths are not trusted for allocation.
    ///
    /// # Errors
    /// If the bytes cannot be decoded.
    pub fn decode(mut bytes: Bytes) -> Result<State, DecodeError> {
        let format = *bytes.first().ok_or(DecodeError::Truncated)?;
        if format != STATE_FORMAT {
            return Err(DecodeError::UnknownFormat(format));
        }
        let mut reader = Reader::new(bytes.split_off(1));
        let mut fields = reader.open()?;
        let state = match reader.field::<u64>(&mut fields)? {
            COUNTER => State::Counter(reader.field(&mut fields)?),
            SET => State::Set(reader.field(&mut fields)?),
            MAP => State::Map(reader.field(&mut fields)?),
            REGISTER => State::Register(reader.field(&mut fields)?),
            tag => return Err(DecodeError::UnknownTag(tag.try_into().unwrap_or(u32::MAX))),
        };
        reader.close_exactly(fields)?;
        reader.finish()?;
        Ok(state)
    }
}

// These equal the wire tags of the corresponding `MergeRule` variants.
const COUNTER: u64 = 2;
const SET: u64 = 3;
const MAP: u64 = 4;
const REGISTER: u64 = 6;

/// Joins the live versions, applies the operation and encodes the result.
///
/// # Errors
/// Why it was not applied; [`OperationRefusal::TooLarge`] when the result exceeds [`limits::INLINE_VALUE_BYTES`] and is no smaller than
/// before. Concurrent states can join to more than the limit, and then operations that remove something must be possible.
pub fn operate(
    set: &VersionSet,
    event: Event,
    operation: &Operation,
) -> Result<Bytes, OperationRefusal> {
    let before = State::of(set)?.map_or_else(|| State::before(operation), Ok)?;
    let mut after = before.applied(event, operation)?;
    if !matches!(operation, Operation::Join { .. }) {
        // Only tombstone GC removes an actor from a clock. An actor of another cluster was never in it and counts as ended.
        after.fold_ended(|actor| actor != event.dot.actor && set.clock().get(actor) == 0);
    }
    let after = after.encode();
    match OperationRefusal::longer_than(limits::INLINE_VALUE_BYTES, after.len()) {
        Err(refusal) if after.len() >= before.encode().len() => Err(refusal),
        _ => Ok(after),
    }
}

/// The first live version whose state contains the operation id. A CRDT state keeps more ids than the version set does.
pub fn remembering(set: &VersionSet, operation: OperationId) -> Option<Dot> {
    let knows =
        |version: &Version| State::from_version(version).is_ok_and(|state| state.knows(operation));
    set.versions().iter().find(|(_, version)| knows(version)).map(|(dot, _)| *dot)
}

crate::wire_enum! {
    /// An operation on a CRDT. It must match the bucket's merge rule, or the type of the map field.
    pub enum Operation {
        /// For a counter: add.
        1 = Increment {
            /// How much, at most 2^63 - 1.
            by: u64,
        },
        /// For a counter: subtract.
        2 = Decrement {
            /// How much, at most 2^63.
            by: u64,
        },
        /// For a set: add these elements. Wins against concurrent removes.
        3 = Add {
            /// Up to [`OPERATION_ITEMS`](crate::limits::OPERATION_ITEMS).
            elements: Vec<Bytes>,
        },
        /// For a set: removes the adds of these elements that the coordinator has seen.
        4 = Remove {
            /// Up to [`OPERATION_ITEMS`](crate::limits::OPERATION_ITEMS).
            elements: Vec<Bytes>,
        },
        /// For a register: replace the value.
        5 = Assign {
            /// The new value.
            value: Bytes,
        },
        /// For a map: changes several fields atomically.
        6 = Fields {
            /// Each field once, up to [`OPERATION_ITEMS`](crate::limits::OPERATION_ITEMS).
            changes: Vec<FieldChange>,
        },
        /// For a map field: removes the changes that the coordinator has seen.
        7 = Clear,
        /// For any CRDT bucket: merges in an exported state. Idempotent.
        8 = Join {
            /// The encoding of a [`State`] of the bucket's kind.
            state: Bytes,
        },
        /// For a `lossy-lww` bucket: writes a value with its original timestamp, so it loses to every later write.
        9 = Restore {
            /// The encoding of a [`Stamped`] value.
            stamped: Bytes,
            /// The expiry in milliseconds since 1970. An expired value reads as deleted.
            expires_at_ms: Option<u64> = None,
        },
    }
}

impl Operation {
    /// Whether it carries a whole exported value, and not a change of the stored one.
    pub fn is_import(&self) -> bool {
        matches!(self, Operation::Join { .. } | Operation::Restore { .. })
    }

    /// Whether it removes elements or clears a field. That affects only the changes that its coordinator has seen.
    pub fn removes(&self) -> bool {
        match self {
            Operation::Remove { .. } | Operation::Clear => true,
            Operation::Fields { changes } => changes.iter().any(|field| field.change.removes()),
            _ => false,
        }
    }

    /// Approximate bytes of its arguments.
    pub fn bytes(&self) -> usize {
        let all = |parts: &[Bytes]| parts.iter().map(Bytes::len).sum();
        match self {
            Operation::Increment { .. } | Operation::Decrement { .. } | Operation::Clear => 8,
            Operation::Add { elements } | Operation::Remove { elements } => all(elements),
            Operation::Assign { value } => value.len(),
            Operation::Join { state } => state.len(),
            Operation::Restore { stamped, .. } => stamped.len(),
            Operation::Fields { changes } => {
                changes.iter().map(|change| change.name.len() + change.change.bytes()).sum()
            }
        }
    }
}

crate::wire_struct! {
    /// A change of one field of a map.
    pub struct FieldChange {
        /// The field, 1 to [`FIELD_NAME_BYTES`](crate::limits::FIELD_NAME_BYTES) bytes.
        pub name: Bytes,
        /// Any operation but `Fields`.
        pub change: Operation,
    }
}

crate::wire_enum! {
    /// A CRDT as a reader sees it.
    pub enum Joined {
        /// A counter.
        2 = Counter {
            /// Whether it is below zero.
            negative: bool,
            /// The absolute value, saturated at 64 bits.
            magnitude: u64,
        },
        /// A set.
        3 = Set {
            /// The elements, sorted.
            elements: Vec<Bytes>,
        },
        /// A map.
        4 = Map {
            /// Its fields, ascending by name.
            fields: Vec<JoinedField>,
        },
        /// A register.
        6 = Register {
            /// One value; several when they were assigned concurrently; none when it was cleared.
            values: Vec<Bytes>,
        },
    } else {
        /// A kind that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// A field of a map.
    pub struct JoinedField {
        /// Its name. Two fields share a name only if they were created concurrently with different kinds.
        pub name: Bytes,
        /// A counter, a set or a register.
        pub value: Joined,
    }
}

impl OperationRefusal {
    fn longer_than(limit: usize, bytes: usize) -> Result<(), OperationRefusal> {
        match bytes > limit {
            true => Err(OperationRefusal::TooLarge { bytes: bytes as u64, limit: limit as u64 }),
            false => Ok(()),
        }
    }

    fn more_than(limit: usize, items: usize) -> Result<(), OperationRefusal> {
        match items > limit {
            true => Err(OperationRefusal::TooMany { items: items as u64, limit: limit as u64 }),
            false => Ok(()),
        }
    }
}

/// Why an operation was not applied. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum OperationRefusal {
    /// The operation does not match the CRDT type of the value or field.
    #[error("the operation does not match the value's type")]
    WrongType,
    /// The operation has no elements or fields.
    #[error("the operation has no elements or fields")]
    Empty,
    /// A field name is empty or appears twice.
    #[error("a field name is empty or appears twice")]
    FieldTwice,
    /// The counter would overflow a signed 64-bit integer.
    #[error("the counter would overflow a signed 64-bit integer")]
    OutOfRange,
    /// The value, an element or a name would be too long.
    #[error("{bytes} bytes: at most {limit}")]
    TooLarge {
        /// How long it would be.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The operation or the resulting value has too many elements or fields.
    #[error("{items} elements or fields: at most {limit}")]
    TooMany {
        /// How many there would be.
        items: u64,
        /// The limit.
        limit: u64,
    },
    /// The stored value is not a valid CRDT.
    #[error("the stored value is not a valid CRDT")]
    Unreadable,
}

impl State {
    /// Joins an exported state, including entries that a delete has since removed.
    ///
    /// # Errors
    /// As for [`State::join`].
    pub fn taking_in(&self, given: &State) -> Result<State, OperationRefusal> {
        let begun = match (self, given) {
            (State::Counter(live), State::Counter(given)) => live.begun_after(given),
            (State::Set(live), State::Set(given)) => live.begun_after(given),
            (State::Map(live), State::Map(given)) => live.begun_after(given),
            _ => Vec::new(),
        };
        if begun.is_empty() {
            return self.join(given);
        }
        let name = |actor| match begun.iter().find(|first| first.actor == actor) {
            Some(first) => before(*first),
            None => actor,
        };
        self.join(&match given {
            State::Counter(counter) => State::Counter(counter.renamed(name)),
            State::Set(set) => State::Set(set.renamed(name)),
            State::Map(fields) => State::Map(fields.renamed(name)),
            State::Register(register) => State::Register(register.clone()),
        })
    }
}

/// Derives an actor id for an actor's history before the event `first`.
fn before(first: Dot) -> Actor {
    let hash = KeyHash::of(&first.actor.0.to_be_bytes(), &first.counter.to_be_bytes());
    Actor((hash.0 >> 64) as u64)
}

impl Register {
    /// A copy with the actor ids mapped through `name`.
    fn renamed(&self, name: impl Fn(Actor) -> Actor) -> Register {
        let dot = |dot: Dot| Dot::new(name(dot.actor), dot.counter);
        let clock = self.assigned.clock().iter().map(|(actor, counter)| (name(actor), counter));
        let mut versions = self.assigned.versions().to_vec();
        versions.iter_mut().for_each(|entry| entry.0 = dot(entry.0));
        versions.sort_by_key(|entry| entry.0);
        let mut deletions = self.assigned.deletions().to_vec();
        deletions.iter_mut().for_each(|entry| entry.0 = dot(entry.0));
        deletions.sort_by_key(|entry| entry.0);
        let set = VersionSet::from_parts(Clock::of(clock), versions, deletions, Surplus::NONE);
        // Actor ids collide only in forged states.
        Register { assigned: set.unwrap_or_else(|_| self.assigned.clone()) }
    }
}
