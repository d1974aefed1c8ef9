//! What the operations of a plan do in CRDT buckets, and the checks of the values that reads return.
//!
//! An operation's number determines what it adds, so a value reveals which operations it includes. A map has a counter, a set and a
//! register, and each operation changes all three. A delete clears the register.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_protocol::limits::REMEMBERED_EVENTS;
use kvorum_protocol::mergeable::{FieldChange, Joined, JoinedField, Operation as Change};

use crate::checkers::{p23_one_effect, registers};
use crate::history::Outcome;
use crate::oracle::{KeyOracle, ShadowDot, Version, WriteId};
use crate::plan::{Operation, OperationKind, Rule};
use crate::violation::{Property, Violation};
use crate::world::World;

/// A delete removes the set elements of this many preceding operations.
const REMOVED: u32 = 4;

/// The names of a map's fields, with their types.
const FIELDS: [(&[u8], Rule); 3] =
    [(b"c", Rule::Counter), (b"r", Rule::Register), (b"s", Rule::Set)];

/// The update of a put or delete under this rule; `None` if the rule is not that of a CRDT.
fn change(rule: Rule, id: WriteId, is_delete: bool) -> Option<Change> {
    Some(match rule {
        Rule::Counter => Change::Increment { by: p23_one_effect::amount(id) },
        Rule::Set if is_delete => {
            Change::Remove { elements: removed_by(id).map(element).collect() }
        }
        Rule::Set => Change::Add { elements: vec![element(id)] },
        Rule::Register => Change::Assign { value: element(id) },
        Rule::Map => {
            let field = |(name, rule): (&'static [u8], Rule)| {
                let change = match rule {
                    Rule::Register if is_delete => Change::Clear,
                    _ => change(rule, id, is_delete)?,
                };
                Some(FieldChange { name: Bytes::from_static(name), change })
            };
            Change::Fields { changes: FIELDS.into_iter().filter_map(field).collect() }
        }
        Rule::Siblings | Rule::LossyLww | Rule::Consensus => return None,
    })
}

/// The value of a key or field that was never written.
fn nothing(rule: Rule) -> Joined {
    match rule {
        Rule::Counter => Joined::Counter { negative: false, magnitude: 0 },
        Rule::Register => Joined::Register { values: Vec::new() },
        Rule::Map => Joined::Map { fields: Vec::new() },
        _ => Joined::Set { elements: Vec::new() },
    }
}

/// A response with the value of a CRDT.
pub(crate) struct Reading<'a> {
    pub(crate) key: u16,
    /// The writes that the value must include.
    pub(crate) must: &'a BTreeSet<WriteId>,
    /// The clock of its context. The response to an update has none, and only counters are returned that way.
    pub(crate) clock: &'a [(u64, u64)],
}

impl World {
    /// The key and the update of a write in a CRDT bucket; `None` for other operations and rules.
    pub(crate) fn change_of(&self, operation: &Operation) -> Option<(u16, Change)> {
        let (key, is_delete) = written(operation)?;
        Some((key, change(self.plan.rule, operation.id, is_delete)?))
    }

    /// Checks a value of the type `rule`, or its absence.
    pub(crate) fn check_value(
        &self,
        rule: Rule,
        value: Option<&Joined>,
        reading: &Reading<'_>,
    ) -> Result<(), Violation> {
        let Reading { key, must, .. } = *reading;
        match (rule, value.unwrap_or(&nothing(rule))) {
            (Rule::Counter, Joined::Counter { negative: false, magnitude }) => {
                self.check_counter(i128::from(*magnitude), reading)
            }
            (Rule::Set, Joined::Set { elements }) => {
                let elements = elements.iter().map(number).collect::<Result<_, _>>()?;
                let adds: BTreeSet<WriteId> = self.writes_of(key, false).collect();
                let removed: BTreeSet<WriteId> =
                    self.writes_of(key, true).flat_map(removed_by).collect();
                let must = must.iter().filter(|id| adds.contains(*id) && !removed.contains(*id));
                p23_one_effect::check_set(&elements, &must.copied().collect(), &adds)
            }
            (Rule::Register, Joined::Register { values }) => self.check_register(values, reading),
            (Rule::Map, Joined::Map { fields }) if fields.iter().all(is_known) => {
                FIELDS.into_iter().try_for_each(|(name, rule)| {
                    let field = fields.iter().find(|field| field.name == name);
                    self.check_value(rule, field.map(|field| &field.value), reading)
                })
            }
            (_, other) => {
                let what = format!(
                    "a read returned {other:?}, which does not fit the bucket's merge rule"
                );
                Err(Violation::new(Property::P13, what))
            }
        }
    }

    fn check_counter(&self, value: i128, reading: &Reading<'_>) -> Result<(), Violation> {
        let Reading { key, must, .. } = *reading;
        let amount = |write| i128::from(p23_one_effect::amount(write));
        let all: BTreeSet<WriteId> =
            self.writes_of(key, false).chain(self.writes_of(key, true)).collect();
        let oracle = &self.oracle[usize::from(key)];
        let may_be_forgotten = |write: &&WriteId| is_folded_before_its_twin(oracle, **write);
        let forgotten = all.iter().filter(may_be_forgotten).filter(|_| self.plan.rule == Rule::Map);
        let repeats =
            forgotten.flat_map(|write| oracle.versions_of(*write)[1..].iter().map(|_| *write));
        p23_one_effect::check_counter(value, must, &all).or_else(|violation| {
            let most = all.iter().copied().chain(repeats.clone()).map(amount).sum::<i128>();
            let least = must.iter().copied().map(amount).sum::<i128>();
            let is_explained = repeats.count() > 0 && (least..=most).contains(&value);
            if is_explained { Ok(()) } else { Err(violation) }
        })
    }

    fn check_register(&self, values: &[Bytes], reading: &Reading<'_>) -> Result<(), Violation> {
        let Reading { key, must, clock } = *reading;
        let values = values.iter().map(number).collect::<Result<Vec<_>, _>>()?;
        let mut assigning: BTreeSet<WriteId> = self.writes_of(key, false).collect();
        if self.plan.rule == Rule::Register {
            assigning.extend(self.writes_of(key, true));
        }
        let oracle = &self.oracle[usize::from(key)];
        let covered = oracle.covered(clock);
        let known = oracle.with_collected(oracle.closure(covered.iter()));
        let lost = must.iter().find(|write| !oracle.write_is_in(**write, &known));
        Property::P1.check(lost.is_none(), || {
            format!("write {lost:?} was acknowledged, but a strict read of a register misses it")
        })?;
        registers::check(oracle, &covered, &assigning, &values)
    }

    /// The puts to `key` that may have taken effect, or the deletes if `deletes` is set. Batches are excluded.
    fn writes_of(&self, key: u16, deletes: bool) -> impl Iterator<Item = WriteId> + '_ {
        self.running.iter().filter_map(move |running| {
            let id = running.operation.id;
            let failed = self.history.row(id).is_some_and(|row| row.outcome == Outcome::Failed);
            (written(&running.operation)? == (key, deletes) && !failed).then_some(id)
        })
    }
}

/// Whether an actor folded an attempt of this write before it had received another attempt. Only then may a map count the write twice.
fn is_folded_before_its_twin(oracle: &KeyOracle, write: WriteId) -> bool {
    let attempts = oracle.versions_of(write);
    attempts.iter().any(|attempt| {
        let dot = oracle.versions()[*attempt].dot;
        let folding_dot = ShadowDot { counter: dot.counter + REMEMBERED_EVENTS as u64, ..dot };
        let folds = |later: &&Version| later.dot.actor == dot.actor && later.dot >= folding_dot;
        let Some(folding) = oracle.versions().iter().find(folds) else { return false };
        attempts.iter().any(|twin| !folding.past.contains(*twin))
    })
}

/// The key of a put or delete, and whether it is a delete.
const fn written(operation: &Operation) -> Option<(u16, bool)> {
    match operation.kind {
        OperationKind::Put { key, .. } => Some((key, false)),
        OperationKind::Delete { key, .. } => Some((key, true)),
        _ => None,
    }
}

fn is_known(field: &JoinedField) -> bool {
    FIELDS.iter().any(|(name, _)| field.name == name)
}

fn element(id: WriteId) -> Bytes {
    Bytes::copy_from_slice(&id.to_be_bytes())
}

fn number(element: &Bytes) -> Result<WriteId, Violation> {
    let bytes = <[u8; 4]>::try_from(&element[..]);
    bytes.map(WriteId::from_be_bytes).map_err(|_| {
        Violation::new(
            Property::P13,
            format!("a value contains {element:?}, which was never added"),
        )
    })
}

/// The elements that a delete removes, by the numbers of the operations that added them.
const fn removed_by(id: WriteId) -> std::ops::Range<WriteId> {
    id.saturating_sub(REMOVED)..id
}
