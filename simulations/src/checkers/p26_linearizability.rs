//! P26: each key of a `consensus` bucket is a linearizable register whose revisions increase.
//!
//! The check searches for an order of the operations (Wing and Gong, "Testing and Verifying Concurrent Objects", 1993). Three facts keep
//! that search short, even with hundreds of concurrent operations:
//!
//! - The revisions that clients were told fix the order of their writes.
//! - An operation that changes nothing is placed as early as possible.
//! - A write with an unknown outcome may take effect at any later time, so of several equal ones only the earliest is tried.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::bits::Bits;
use crate::oracle::WriteId;
use crate::violation::{Property, Violation};

/// One operation on a key, as its client saw it. Operations that certainly had no effect and returned nothing are left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// Identifies the operation, and the value that a put writes.
    pub id: WriteId,
    /// When it was sent.
    pub began: i64,
    /// When it was answered.
    pub ended: i64,
    /// `None` for a read.
    pub write: Option<Write>,
    /// What the client was told.
    pub answer: Answer,
}

/// A put or a delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Write {
    /// Whether it is a delete.
    pub deletes: bool,
    /// The revision that the key must have; 0 for no value.
    pub condition: Option<u64>,
    /// Whether its value may expire. The checker allows that at any time.
    pub expires: bool,
    /// Whether a delete adds a delete marker, which it does even if the key has no value.
    #[serde(default)]
    pub marks: bool,
}

/// The result of a [`Call`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    /// The write may take effect once, at any time after it began.
    Unknown,
    /// The write was applied with this revision.
    Applied(u64),
    /// The key had this revision, or with 0 no value. A write was refused for that reason.
    Saw(u64),
    /// A get returned this revision, with the value of this put.
    Read(u64, WriteId),
    /// A listing included the key.
    Listed,
}

impl Write {
    fn is_allowed_at(self, revision: u64) -> bool {
        self.condition.is_none_or(|it| it == revision)
            && !(self.deletes && !self.marks && revision == 0)
    }
}

/// The revision of a value that no client has seen.
const UNSEEN: u64 = u64::MAX;

/// A prefix of an order.
#[derive(Clone, Default)]
struct Prefix {
    /// The answered calls in it, and the first one that is not.
    answered: Bits,
    first_open: usize,
    /// The writes with unknown outcomes in it.
    unknown: Bits,
    /// How many of the known revisions it has produced.
    revisions: usize,
    /// The register after it.
    revision: u64,
    expires: bool,
}

struct Search {
    /// In the order in which they began.
    calls: Vec<Call>,
    /// The known revisions in ascending order, each with its write if that is known.
    revisions: Vec<(u64, Option<usize>)>,
    /// The writes with unknown outcomes whose values were never read.
    free: Vec<usize>,
}

/// Checks the history of one key.
pub fn check(calls: &[Call]) -> Result<(), Violation> {
    let search = Search::of(calls)?;
    let mut seen: BTreeMap<(usize, u64, bool), Vec<(Bits, Bits)>> = BTreeMap::new();
    let (mut stack, mut stuck) = (vec![Prefix::default()], (i64::MIN, 0));
    while let Some(mut prefix) = stack.pop() {
        let Some(due) = search.observe(&mut prefix) else { return Ok(()) };
        stuck = stuck.max(due);
        let others = seen.entry((prefix.revisions, prefix.revision, prefix.expires)).or_default();
        let is_better = |(answered, unknown): &(Bits, Bits)| {
            prefix
                .answered
                .first_missing_from(answered)
                .or(unknown.first_missing_from(&prefix.unknown))
                .is_none()
        };
        if !others.iter().any(is_better) {
            stack.extend(search.successors(&prefix, due.0));
            others.push((prefix.answered, prefix.unknown));
        }
    }
    Err(Violation::new(
        Property::P26,
        format!("no order of the operations explains {:?}", search.calls[stuck.1]),
    ))
}

impl Search {
    fn of(calls: &[Call]) -> Result<Self, Violation> {
        let mut calls = calls.to_vec();
        calls.sort_by_key(|call| call.began);
        let places: BTreeMap<WriteId, usize> = calls.iter().map(|call| call.id).zip(0..).collect();
        let (mut revisions, mut writers) = (BTreeMap::new(), BTreeMap::new());
        for call in &calls {
            let (revision, id) = match call.answer {
                Answer::Unknown | Answer::Listed => continue,
                Answer::Applied(revision) => (revision, call.id),
                Answer::Read(revision, id) => (revision, id),
                Answer::Saw(revision) => {
                    let is_refused = !call.write.is_some_and(|write| write.is_allowed_at(revision));
                    Property::P26
                        .check(is_refused, || format!("{call:?} was refused for no reason"))?;
                    revisions.entry(revision).or_insert(None);
                    continue;
                }
            };
            let may_write =
                |it: &usize| matches!(calls[*it].answer, Answer::Unknown | Answer::Applied(_));
            let Some(writer) = places.get(&id).copied().filter(may_write) else {
                return Err(Violation::new(
                    Property::P26,
                    format!("{call:?} returned a refused write"),
                ));
            };
            let is_unique = *writers.entry(writer).or_insert(revision) == revision
                && *revisions.entry(revision).or_default().get_or_insert(writer) == writer;
            Property::P26
                .check(is_unique, || format!("write {id} or revision {revision} occurs twice"))?;
        }
        revisions.remove(&0);
        let is_free =
            |it: &usize| calls[*it].answer == Answer::Unknown && !writers.contains_key(it);
        let free = (0..calls.len()).filter(is_free).collect();
        Ok(Self { calls, revisions: revisions.into_iter().collect(), free })
    }

    /// Appends the calls that only observe the register. Returns the end and the index of the remaining call that ends first.
    fn observe(&self, prefix: &mut Prefix) -> Option<(i64, usize)> {
        let mut due: Option<(i64, usize)> = None;
        for (place, call) in self.calls.iter().enumerate().skip(prefix.first_open) {
            if due.is_some_and(|(ended, _)| call.began > ended) {
                break;
            }
            let fits = match call.answer {
                Answer::Unknown => continue,
                Answer::Applied(_) => false,
                Answer::Saw(revision) | Answer::Read(revision, _) => revision == prefix.revision,
                Answer::Listed => prefix.revision != 0,
            };
            if fits || prefix.answered.contains(place) {
                prefix.answered.insert(place);
            } else if let Some(due) = &mut due {
                *due = (call.ended, place).min(*due);
            } else {
                (prefix.first_open, due) = (place, Some((call.ended, place)));
            }
        }
        due
    }

    /// The prefixes with one more change that began by `due`. The most promising is last.
    fn successors(&self, prefix: &Prefix, due: i64) -> Vec<Prefix> {
        let allowed = |place: usize| {
            let Call { began, write, .. } = self.calls[place];
            write.filter(|write| began <= due && write.is_allowed_at(prefix.revision))
        };
        let after = |place: usize, write: Write, known: Option<u64>| {
            let revision = if write.deletes { 0 } else { known.unwrap_or(UNSEEN) };
            let revisions = prefix.revisions + usize::from(known.is_some());
            let mut next = Prefix { revision, revisions, expires: write.expires, ..prefix.clone() };
            match self.calls[place].answer {
                Answer::Unknown => next.unknown.insert(place),
                _ => next.answered.insert(place),
            };
            next
        };
        let mut kinds = BTreeSet::new();
        let free = self.free.iter().filter(|place| !prefix.unknown.contains(**place));
        let mut free: Vec<_> = free.filter_map(|place| Some((*place, allowed(*place)?))).collect();
        free.retain(|(_, write)| kinds.insert(*write));
        free.sort_by_key(|(_, write)| *write);
        let mut next: Vec<Prefix> = free.iter().map(|it| after(it.0, it.1, None)).collect();
        next.extend(prefix.expires.then(|| Prefix {
            revision: 0,
            expires: false,
            ..prefix.clone()
        }));
        if let Some((revision, writer)) = self.revisions.get(prefix.revisions) {
            free.retain(|(_, write)| writer.is_none() && !write.deletes);
            free.extend(writer.and_then(|place| Some((place, allowed(place)?))));
            next.extend(free.iter().map(|it| after(it.0, it.1, Some(*revision))));
        }
        next
    }
}

/// Checks a listing that began at `began` and omitted the key. Any delete or expiry that may have followed the last put excuses that.
pub fn check_unlisted(calls: &[Call], (began, ended): (i64, i64)) -> Result<(), Violation> {
    let removes = |call: &&Call| call.write.is_some_and(|write| write.deletes || write.expires);
    let end = |call: &Call| if call.answer == Answer::Unknown { i64::MAX } else { call.ended };
    let removed = calls.iter().filter(removes).filter(|call| call.began <= ended).map(end).max();
    let is_owed = |call: &&Call| {
        matches!(call.answer, Answer::Applied(_))
            && call.ended < began
            && Some(call.began) > removed
    };
    let owed = calls.iter().find(is_owed);
    Property::P26.check(owed.is_none(), || format!("a listing omits the key of {owed:?}"))
}

#[cfg(test)]
mod tests {
    use super::Answer::{Applied, Listed, Read, Saw, Unknown};
    use super::*;

    const GET: Option<Write> = None;
    const PUT: Option<Write> =
        Some(Write { deletes: false, condition: None, expires: false, marks: false });
    const CLAIM: Option<Write> =
        Some(Write { deletes: false, condition: Some(0), expires: false, marks: false });
    const LEASE: Option<Write> =
        Some(Write { deletes: false, condition: Some(0), expires: true, marks: false });
    const DELETE: Option<Write> =
        Some(Write { deletes: true, condition: None, expires: false, marks: false });

    /// Calls with the ids 0, 1, ..., which run one after the other.
    fn in_turn(steps: &[(Option<Write>, Answer)]) -> Vec<Call> {
        let call = |((write, answer), id): (&(Option<Write>, Answer), u32)| {
            let began = 10 * i64::from(id);
            Call { id, began, ended: began + 5, write: *write, answer: *answer }
        };
        steps.iter().zip(0..).map(call).collect()
    }

    #[test]
    fn unknown_writes_and_expiry_explain_later_results() {
        for steps in [
            &[(PUT, Unknown), (GET, Saw(0)), (GET, Read(7, 0))][..],
            &[(PUT, Unknown), (CLAIM, Saw(3)), (DELETE, Applied(4))],
            &[(PUT, Unknown), (GET, Listed), (DELETE, Applied(4))],
            &[(DELETE, Unknown), (CLAIM, Applied(1)), (CLAIM, Applied(3))],
            &[(LEASE, Applied(1)), (LEASE, Applied(3)), (DELETE, Saw(0))],
        ] {
            assert_eq!(check(&in_turn(steps)), Ok(()), "{steps:?}");
        }
    }

    #[test]
    fn each_kind_of_anomaly_is_found() {
        for steps in [
            &[(CLAIM, Applied(1)), (CLAIM, Applied(2))][..],
            &[(PUT, Applied(1)), (PUT, Applied(2)), (GET, Read(1, 0))],
            &[(PUT, Applied(5)), (DELETE, Applied(6)), (PUT, Applied(1))],
            &[(PUT, Applied(1)), (PUT, Applied(1))],
            &[(PUT, Applied(1)), (GET, Read(3, 0))],
            &[(PUT, Unknown), (GET, Read(1, 0)), (GET, Saw(0))],
            &[(GET, Read(1, 1)), (PUT, Unknown)],
            &[(PUT, Applied(1)), (CLAIM, Saw(1)), (GET, Read(2, 1))],
            &[(LEASE, Applied(1)), (GET, Saw(0)), (GET, Read(1, 0))],
            &[(DELETE, Unknown), (CLAIM, Applied(1)), (CLAIM, Applied(3)), (CLAIM, Applied(5))],
            &[(CLAIM, Saw(0))],
            &[(GET, Listed)],
        ] {
            assert!(check(&in_turn(steps)).is_err(), "{steps:?}");
        }
    }

    #[test]
    fn a_read_may_miss_only_a_concurrent_write() {
        let mut calls = in_turn(&[(PUT, Applied(1)), (GET, Saw(0))]);
        assert!(check(&calls).is_err() && check_unlisted(&calls, (10, 15)).is_err());
        calls[0].ended = 12;
        assert!(check(&calls).is_ok() && check_unlisted(&calls, (10, 15)).is_ok());
    }
}
