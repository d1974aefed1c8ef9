//! The client-side history checker: records every request and checks its reply. It reads no clock and does no I/O.
//!
//! Each write stores its own id, so a read reveals which writes it includes. Sets and counters must include all acknowledged writes. A
//! register may instead hold another write, unless that one was acknowledged before the missing write began and so cannot have replaced it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_protocol::{Clock, Context, Dot};
use kvorum_simulations::checkers::p13_integrity;
use kvorum_simulations::checkers::p23_one_effect::{check_counter, check_set};
use kvorum_simulations::history::Outcome;
use kvorum_simulations::oracle::WriteId;
use kvorum_simulations::scenario::{Kind, Request, Scenario, Script, Sighting, Workload};
use kvorum_simulations::violation::{Property, Violation};

/// How a request ended.
#[derive(Debug)]
pub(super) enum Ended {
    Written(Written),
    Found(ReadAnswer),
    /// A correct answer, although nothing was written.
    ConditionFailed,
    /// `is_certain` means that the write was definitely not applied.
    Failed {
        is_certain: bool,
    },
}

/// The answer to a write.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) dot: Dot,
    /// The write was retried, so a duplicate may still be in flight.
    pub(super) was_repeated: bool,
    pub(super) context: Option<Context>,
}

/// A dot that stands for a revision in a `consensus` bucket, so that a clock with a later revision covers it.
pub(super) fn by_revision(revision: u64) -> Dot {
    Dot::new(kvorum_protocol::Actor(0), revision)
}

/// The answer to a read.
#[derive(Debug)]
pub(super) struct ReadAnswer {
    pub(super) shown: Shown,
    /// Whether an empty result is a definite not-found.
    pub(super) is_complete: bool,
    pub(super) context: Option<Context>,
}

/// The contents of a key. A missing key has no values.
#[derive(Debug)]
pub(super) enum Shown {
    Values(Vec<(Dot, Bytes)>),
    Set(Vec<Bytes>),
    Counter(i128),
}

#[derive(Debug, Default)]
struct Write {
    sent_us: i64,
    /// When it was acknowledged, and with which dot.
    acknowledged: Option<(i64, Dot)>,
    was_repeated: bool,
    was_refused: bool,
    was_shown: bool,
    /// The versions that the write's context covers.
    replaces: Vec<Dot>,
}

#[derive(Debug, Default)]
struct KeyHistory {
    writes: BTreeMap<WriteId, Write>,
    /// The context of the last reply, and the dots of the versions in that reply.
    context: Option<(Context, Vec<Dot>)>,
}

impl KeyHistory {
    fn acknowledged_before(&self, at_us: i64) -> impl Iterator<Item = (WriteId, &Write)> {
        let writes = self.writes.iter().map(|(id, write)| (*id, write));
        writes.filter(move |(_, write)| {
            write.acknowledged.is_some_and(|(acked_us, _)| acked_us < at_us)
        })
    }
}

/// Whether a read misses a write that was acknowledged before the read was sent.
#[derive(Debug, Default)]
struct Reading {
    /// Describes one missing write.
    lacks: Option<String>,
    /// False if a delayed duplicate of a retried write may have replaced the missing write.
    is_certain: bool,
}

#[derive(Debug)]
pub(super) struct Ledger {
    workload: Workload,
    forbids_stale_reads: bool,
    /// The scenario destroys enough disks to lose every copy of a write.
    may_lose: bool,
    histories: Vec<KeyHistory>,
    /// Every request, with the time at which it was sent.
    sightings: BTreeMap<WriteId, (Sighting, i64)>,
    lost: BTreeSet<u16>,
}

impl Ledger {
    pub(super) fn new(scenario: &Scenario, script: &Script) -> Ledger {
        Ledger {
            workload: scenario.workload,
            forbids_stale_reads: scenario.forbids_stale_reads(),
            may_lose: script.lost_disks() >= scenario.w.into(),
            histories: (0..scenario.workload.keys).map(|_| KeyHistory::default()).collect(),
            sightings: BTreeMap::new(),
            lost: BTreeSet::new(),
        }
    }

    /// Records the start of a request that was scheduled for `begun_us`.
    pub(super) fn begin(
        &mut self,
        Request { id, key, is_write, .. }: Request,
        begun_us: i64,
        sent_us: i64,
    ) {
        let (took_us, outcome, shown) = (0, Outcome::Pending, Vec::new());
        let sighting = Sighting {
            id,
            key,
            is_write,
            begun_us,
            took_us,
            outcome,
            node: None,
            is_stale: false,
            shown,
        };
        self.sightings.insert(id, (sighting, sent_us));
        if is_write {
            self.histories[usize::from(key)]
                .writes
                .insert(id, Write { sent_us, ..Write::default() });
        }
    }

    /// The context to send with a write.
    pub(super) fn context_for(&mut self, request: Request) -> Option<Context> {
        let history = &mut self.histories[usize::from(request.key)];
        let (context, dots) = history.context.clone().filter(|_| request.has_context)?;
        history.writes.get_mut(&request.id)?.replaces = dots;
        Some(context)
    }

    /// The dot of the key's last write that was acknowledged before `at_us`.
    pub(super) fn latest(&self, key: u16, at_us: i64) -> Option<Dot> {
        let writes = self.histories[usize::from(key)].acknowledged_before(at_us);
        writes.filter_map(|(_, write)| write.acknowledged).max().map(|(_, dot)| dot)
    }

    /// Records and checks a request's result.
    pub(super) fn end(
        &mut self,
        request: Request,
        at_us: i64,
        node: Option<u16>,
        ended: Ended,
    ) -> Result<(), Violation> {
        let Some((sighting, sent_us)) = self.sightings.get_mut(&request.id) else { return Ok(()) };
        (sighting.took_us, sighting.node) = (at_us.abs_diff(sighting.begun_us), node);
        sighting.outcome = match ended {
            Ended::Failed { is_certain: false } if request.is_write => Outcome::Indeterminate,
            Ended::Failed { .. } => Outcome::Failed,
            _ => Outcome::Ok,
        };
        let (sent_us, history) = (*sent_us, &mut self.histories[usize::from(request.key)]);
        match (ended, history.writes.get_mut(&request.id)) {
            (Ended::Written(Written { dot, was_repeated, context }), Some(write)) => {
                (write.acknowledged, write.was_repeated) = (Some((at_us, dot)), was_repeated);
                history.context =
                    context.map(|context| (context, vec![dot])).or(history.context.take());
                Ok(())
            }
            (Ended::Failed { is_certain: true } | Ended::ConditionFailed, Some(write)) => {
                write.was_refused = true;
                check_honest(request.id, write)
            }
            (Ended::Found(found), _) => self.end_read(request, sent_us, &found),
            _ => Ok(()),
        }
    }

    fn end_read(
        &mut self,
        request: Request,
        sent_us: i64,
        found: &ReadAnswer,
    ) -> Result<(), Violation> {
        let reading = self.read(request.key, sent_us, &found.shown);
        if let Some((sighting, _)) = self.sightings.get_mut(&request.id) {
            sighting.is_stale = reading.as_ref().is_ok_and(|reading| reading.lacks.is_some());
            if let Shown::Values(values) = &found.shown {
                sighting.shown =
                    values.iter().filter_map(|(_, it)| p13_integrity::write_of(it)).collect();
            }
        }
        let Reading { lacks, is_certain } = reading?;
        if let (Some(context), Shown::Values(values)) = (&found.context, &found.shown) {
            let dots = values.iter().map(|(dot, _)| *dot).collect();
            self.histories[usize::from(request.key)].context = Some((context.clone(), dots));
        }
        let Some(lacks) = lacks.filter(|_| is_certain && !self.may_lose) else { return Ok(()) };
        let is_denied =
            found.is_complete && matches!(&found.shown, Shown::Values(it) if it.is_empty());
        let (property, what) = match (is_denied, self.workload.ttl_us) {
            (true, Some(_)) => (Property::P25, "the key expired long before its TTL"),
            (true, None) => (Property::P14, "a read returned a definite not-found"),
            (false, _) if self.forbids_stale_reads => (Property::P1, "a strict read is stale"),
            (false, _) => return Ok(()),
        };
        Err(Violation::new(property, format!("{what}: it lacks {lacks}")))
    }

    /// Checks the final read of a key from all its owners.
    pub(super) fn check_final(&mut self, key: u16, found: &ReadAnswer) -> Result<(), Violation> {
        let Reading { lacks, is_certain } = self.read(key, i64::MAX, &found.shown)?;
        match lacks.filter(|_| is_certain) {
            Some(_) if self.may_lose => drop(self.lost.insert(key)),
            Some(lacks) => {
                return Err(Violation::new(Property::P1, format!("the final read lacks {lacks}")));
            }
            None => {}
        }
        Ok(())
    }

    /// Checks the owners' final vector clock, which reveals a lost write even if a later write has replaced it.
    pub(super) fn note_clock(&mut self, key: u16, clock: &Clock) {
        let mut dots =
            self.histories[usize::from(key)].writes.values().filter_map(|it| it.acknowledged);
        if self.may_lose && dots.any(|(_, dot)| !clock.covers(dot)) {
            self.lost.insert(key);
        }
    }

    /// Checks the properties that even a stale read must satisfy.
    fn read(&mut self, key: u16, sent_us: i64, shown: &Shown) -> Result<Reading, Violation> {
        let history = &self.histories[usize::from(key)];
        let must: BTreeSet<WriteId> =
            history.acknowledged_before(sent_us).map(|(id, _)| id).collect();
        let may = history.writes.iter().filter(|(_, write)| !write.was_refused).map(|(id, _)| *id);
        let (may, none): (BTreeSet<WriteId>, _) = (may.collect(), BTreeSet::new());
        let lacks = match shown {
            Shown::Values(values) => return self.read_values(key, sent_us, values),
            Shown::Counter(value) => {
                if check_counter(*value, &none, &may).is_err() {
                    let what = format!(
                        "a counter is {value}, which its {} writes cannot add up to",
                        may.len()
                    );
                    return Err(Violation::new(Property::P23, what));
                }
                check_counter(*value, &must, &may)
                    .err()
                    .map(|_| format!("an increment: it is {value}"))
            }
            Shown::Set(elements) => {
                let number =
                    |element: &Bytes| element[..].try_into().map_or(0, WriteId::from_be_bytes);
                let elements: BTreeSet<WriteId> = elements.iter().map(number).collect();
                check_set(&elements, &none, &may)?;
                must.difference(&elements).next().map(|id| format!("the element of write {id}"))
            }
        };
        Ok(Reading { lacks, is_certain: true })
    }

    fn read_values(
        &mut self,
        key: u16,
        sent_us: i64,
        values: &[(Dot, Bytes)],
    ) -> Result<Reading, Violation> {
        let history = &mut self.histories[usize::from(key)];
        let property =
            if self.workload.kind == Kind::Large { Property::P15 } else { Property::P13 };
        let mut shown = Vec::new();
        for (_, bytes) in values {
            let is_whole = bytes.len() == self.workload.value_bytes as usize;
            let id = p13_integrity::check(bytes).ok().filter(|_| is_whole);
            let Some((id, write)) = id.and_then(|id| Some((id, history.writes.get_mut(&id)?)))
            else {
                let what = format!(
                    "a read returned {} bytes that were never written to this key",
                    bytes.len()
                );
                return Err(Violation::new(property, what));
            };
            write.was_shown = true;
            check_honest(id, write)?;
            if values.iter().any(|(dot, _)| write.replaces.contains(dot)) {
                let what = format!("write {id} is a sibling of a value that it replaced");
                return Err(Violation::new(Property::P3, what));
            }
            shown.push(id);
        }
        let Some((owed, last)) =
            history.acknowledged_before(sent_us).max_by_key(|(_, it)| it.sent_us)
        else {
            return Ok(Reading::default());
        };
        let writes = || shown.iter().map(|id| &history.writes[id]);
        let is_older =
            |write: &Write| write.acknowledged.is_some_and(|(at_us, _)| at_us < last.sent_us);
        let lacks = writes().all(is_older).then(|| format!("write {owed}, which was acknowledged"));
        Ok(Reading { is_certain: !writes().any(|write| write.was_repeated), lacks })
    }

    /// Returns all requests, and the number of keys that lost a write because the scenario destroyed disks.
    pub(super) fn sum_up(&self) -> (Vec<Sighting>, u64) {
        (
            self.sightings.values().map(|(sighting, _)| sighting.clone()).collect(),
            self.lost.len() as u64,
        )
    }
}

fn check_honest(id: WriteId, write: &Write) -> Result<(), Violation> {
    let what = || format!("write {id} was reported as not applied, but a read returned it");
    if write.was_refused && write.was_shown {
        Err(Violation::new(Property::P14, what()))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{Actor, Context, Dot};
    use kvorum_simulations::checkers::p13_integrity::value_of;
    use kvorum_simulations::checkers::p23_one_effect::amount;
    use kvorum_simulations::scenario::{Request, Scenario, Script};
    use kvorum_simulations::violation::Property;

    use super::{Ended, Ledger, ReadAnswer, Shown, Written};

    fn ledger(text: &str) -> Ledger {
        let scenario = Scenario::parse(text).unwrap();
        Ledger::new(&scenario, &Script::of(&scenario, 1))
    }

    fn dot(id: u32) -> Dot {
        Dot::new(Actor(1), id.into())
    }

    /// Records request `id`, which starts at `10 * id` µs and takes 5 µs. Returns the violated property, if any.
    fn ask(ledger: &mut Ledger, id: u32, ended: Ended) -> Option<Property> {
        let is_write = !matches!(ended, Ended::Found(_));
        let request = Request { id, at_us: 0, key: 0, is_write, has_context: true };
        let at_us = 10 * i64::from(id);
        ledger.begin(request, at_us, at_us);
        ledger.context_for(request);
        ledger.end(request, at_us + 5, None, ended).err().map(|violation| violation.property)
    }

    /// Writes 1 and 2 are acknowledged, 3 was not applied, and 4 is indeterminate.
    fn written(text: &str) -> Ledger {
        let mut ledger = ledger(text);
        for id in [1, 2] {
            let context = Some(Context::from_bytes(vec![1]));
            ask(
                &mut ledger,
                id,
                Ended::Written(Written { dot: dot(id), was_repeated: false, context }),
            );
        }
        ask(&mut ledger, 3, Ended::Failed { is_certain: true });
        ask(&mut ledger, 4, Ended::Failed { is_certain: false });
        ledger
    }

    fn found(shown: Shown) -> ReadAnswer {
        ReadAnswer { shown, is_complete: true, context: None }
    }

    fn values(ids: &[u32]) -> ReadAnswer {
        found(Shown::Values(ids.iter().map(|id| (dot(*id), value_of(*id, 256).into())).collect()))
    }

    #[test]
    fn each_wrong_read_of_values_violates_its_property() {
        let read = |text, found| ask(&mut written(text), 5, Ended::Found(found));
        assert_eq!(read("", values(&[2])), None);
        assert_eq!(read("strict = true", values(&[4])), None);
        assert_eq!(read("", values(&[1])), None, "a plain read may be stale");
        assert_eq!(read("strict = true", values(&[1])), Some(Property::P1));
        assert_eq!(read("strict = true\nr = 1", values(&[1])), None);
        assert_eq!(read("", values(&[1, 2])), Some(Property::P3));
        assert_eq!(read("", values(&[3])), Some(Property::P14));
        assert_eq!(read("", values(&[])), Some(Property::P14));
        assert_eq!(read("", ReadAnswer { is_complete: false, ..values(&[]) }), None);
        assert_eq!(read("[workload]\nttl = \"1h\"", values(&[])), Some(Property::P25));
        assert_eq!(read("", values(&[9])), Some(Property::P13));
        let cut_short = found(Shown::Values(vec![(dot(2), value_of(2, 255).into())]));
        assert_eq!(read("", cut_short), Some(Property::P13));
    }

    #[test]
    fn a_write_that_is_missing_in_the_end_is_a_violation_unless_its_disks_were_destroyed() {
        assert_eq!(written("").check_final(0, &values(&[2])), Ok(()));
        assert_eq!(written("").check_final(0, &values(&[1])).unwrap_err().property, Property::P1);
        let wiping = |nodes| format!("[[step]]\nat = \"1s\"\ndo = \"wipe {nodes}\"");
        assert!(written(&wiping("n1")).check_final(0, &values(&[1])).is_err());
        let mut ledger = written(&wiping("n1,n2"));
        assert_eq!(ledger.check_final(0, &values(&[1])), Ok(()));
        assert_eq!(ledger.sum_up().1, 1);
    }

    #[test]
    fn counters_and_sets_include_each_acknowledged_write_once() {
        let last = |shown| written("").check_final(0, &found(shown)).err().map(|it| it.property);
        let counter =
            |ids: &[u32]| Shown::Counter(ids.iter().map(|id| i128::from(amount(*id))).sum());
        let set = |ids: &[u32]| {
            Shown::Set(ids.iter().map(|id| id.to_be_bytes().to_vec().into()).collect())
        };
        for shown in [counter, set] {
            assert_eq!([last(shown(&[1, 2])), last(shown(&[1, 2, 4]))], [None, None]);
            assert_eq!(last(shown(&[2])), Some(Property::P1));
            assert!(last(shown(&[1, 2, 3])).is_some());
        }
        assert_eq!(last(counter(&[1, 2, 2, 4])), Some(Property::P23));
    }
}
