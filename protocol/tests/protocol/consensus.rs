//! The records of `consensus` buckets: merging by ballots, and conditional writes.

use std::collections::BTreeMap;

use kvorum_protocol::codec::{decode, encode};
use kvorum_protocol::limits::{CONSENSUS_OPERATIONS, CONSENSUS_UPLOADS, OPERATION_AHEAD_MS};
use kvorum_protocol::version::Decision::{self, Applied, ConditionFailed, Stale};
use kvorum_protocol::version::{ConditionalWrite, Floor};
use kvorum_protocol::{Actor, Change, VersionSet};

use crate::merge_laws::{BEGIN, finish};
use crate::samples::consensus::{decide, leading, write};
use crate::samples::{WRITTEN_MS, value};
use crate::uploads::draw;

fn put(number: u64, condition: Option<u64>) -> ConditionalWrite {
    write(number, value("v"), condition)
}

fn retry(write: ConditionalWrite) -> ConditionalWrite {
    ConditionalWrite { is_retry: true, may_be_applied: true, ..write }
}

/// Three replicas after random prepares, writes and merges. Only the replica that has created a ballot writes under it.
fn replicas(mut seed: u64) -> [VersionSet; 3] {
    let mut sets: [VersionSet; 3] = Default::default();
    for number in 1..draw(&mut seed, 40) as u64 {
        let (at, other) = (draw(&mut seed, 3), sets[draw(&mut seed, 3)].clone());
        let (set, actor) = (&mut sets[at], Actor(at as u64 + 1));
        match draw(&mut seed, 7) {
            0 => *set = set.prepared(actor, Floor::default()),
            1 => *set = set.merge(&VersionSet::promise(other.promised())),
            kind @ 2..=4 if set.promised().actor == actor.0 => {
                *set = set.adopted(Floor::default());
                let change = [value("v"), Change::Delete, BEGIN][kind - 2].clone();
                decide(set, write(number, change, None));
            }
            _ => *set = set.merge(&other),
        }
    }
    sets
}

#[test]
fn merging_obeys_the_laws_and_keeps_the_highest_promise_and_the_newest_state() {
    for seed in 0..2_000 {
        let [a, b, c] = replicas(seed);
        let merged = a.merge(&b);
        assert_eq!(merged, b.merge(&a), "seed {seed}");
        assert_eq!(merged.merge(&c), a.merge(&b.merge(&c)), "seed {seed}");
        for known in [&a, &merged, &VersionSet::empty()] {
            assert_eq!(merged.merge(known), merged, "seed {seed}");
        }
        let newest = if a.rank() > b.rank() { &a } else { &b };
        assert_eq!(merged.promised(), a.promised().max(b.promised()), "seed {seed}");
        assert_eq!(merged.rank(), newest.rank(), "seed {seed}");
        assert_eq!(merged.versions(), newest.versions(), "seed {seed}");
        assert_eq!(decode(encode(&merged)), Ok(merged), "seed {seed}");
    }
}

#[test]
fn no_order_of_attempts_and_tombstone_gc_changes_a_final_outcome() {
    for seed in 0..200 {
        let (mut set, mut random) = (leading(Floor::default()), seed);
        let (mut outcomes, mut highest) = (BTreeMap::new(), 0);
        for step in 0..200 {
            let number = step / 2 + draw(&mut random, 40) as u64;
            let first = match number % 3 {
                0 => write(number, Change::Delete, None),
                kind => put(number, (kind == 1).then_some(0)),
            };
            let (is_retry, before) = (draw(&mut random, 2) == 0, set.clone());
            let decision = decide(&mut set, if is_retry { retry(first) } else { first });
            let is_final =
                matches!(decision, Applied(_)) || is_retry && !matches!(decision, Stale(_));
            let is_new = is_final && !outcomes.contains_key(&number);
            assert_eq!(set != before, is_new, "seed {seed}");
            if is_final {
                assert_eq!(*outcomes.entry(number).or_insert(decision), decision, "seed {seed}");
            }
            if let (Applied(revision), true) = (decision, is_new) {
                assert!(std::mem::replace(&mut highest, revision) < revision, "seed {seed}");
            }
            if set.is_tombstone() && draw(&mut random, 50) == 0 {
                set = leading(set.floor());
            }
        }
        assert!(highest > 0, "seed {seed}");
    }
}

#[test]
fn an_operation_below_the_horizon_needs_a_later_time() {
    let (mut set, last) = (leading(Floor::default()), CONSENSUS_OPERATIONS as u64 + 1);
    for number in 1..=last {
        assert_eq!(decide(&mut set, put(number, None)), Applied(number));
    }
    let latest_us = put(last, None).operation.time_us();
    assert_eq!(decide(&mut set, retry(put(2, None))), Applied(2));
    assert_eq!(decide(&mut set, retry(put(1, Some(0)))), Stale(latest_us));
    let mut late = put(0, None);
    let too_far_us = (WRITTEN_MS + OPERATION_AHEAD_MS) * 1_000 + 1;
    for (time_us, decision) in [
        (late.operation.time_us(), Stale(latest_us)),
        (too_far_us, Decision::Premature),
        (latest_us + 1, Applied(last + 1)),
        (latest_us + 2, Applied(last + 1)),
    ] {
        late.operation = late.operation.at(time_us);
        assert_eq!(decide(&mut set, late.clone()), decision);
    }
}

#[test]
fn only_the_refusal_of_a_retry_is_remembered() {
    let mut set = leading(Floor::default());
    decide(&mut set, put(1, None));
    assert_eq!(decide(&mut set, put(2, Some(0))), ConditionFailed(1));
    assert_eq!(decide(&mut set, retry(put(3, Some(0)))), ConditionFailed(1));
    assert_eq!(decide(&mut set, write(4, Change::Delete, Some(1))), Applied(3));
    assert_eq!(decide(&mut set, put(3, Some(0))), ConditionFailed(1));
    assert_eq!(decide(&mut set, put(2, Some(0))), Applied(4));
}

#[test]
fn expiry_is_a_change_of_the_state_that_keeps_open_uploads() {
    let mut set = leading(Floor::default());
    let lease = Change::Value { bytes: "v".into(), expires_at_ms: Some(100) };
    decide(&mut set, write(1, lease, None));
    assert_eq!(set.expired(100), None, "no replica expires it alone");
    decide(&mut set, write(2, BEGIN, None));
    let before = set.clone();
    set.delete_expired(99);
    assert_eq!(set, before);
    set.delete_expired(100);
    assert!(set.rank() > before.rank() && set.uploads().count() == 1);
    assert_eq!(decide(&mut set, put(3, Some(1))), ConditionFailed(0));
}

#[test]
fn an_upload_stays_open_until_it_meets_its_condition_or_is_aborted() {
    let mut set = leading(Floor::default());
    let (won, lost) = (Actor(1), Actor(2));
    let steps = [
        (BEGIN, None, Applied(1), (0, 1)),
        (BEGIN, None, Applied(2), (0, 2)),
        (value("v"), Some(0), Applied(3), (3, 2)),
        (finish(won), Some(3), Applied(4), (4, 1)),
        (finish(lost), Some(3), ConditionFailed(4), (4, 1)),
        (Change::Abort { upload: lost }, None, Applied(5), (4, 0)),
        (finish(lost), None, Decision::NoSuchUpload, (4, 0)),
        (Change::Abort { upload: won }, None, Decision::NoSuchUpload, (4, 0)),
    ];
    for (number, (change, condition, decision, after)) in (1..).zip(steps) {
        assert_eq!(decide(&mut set, write(number, change, condition)), decision, "step {number}");
        assert_eq!((set.revision(), set.uploads().count()), after, "step {number}");
    }
    assert_eq!(set.clock().iter().collect::<Vec<_>>(), [(won, 4)]);
    let mut begun = (10..2_000).map(|number| decide(&mut set, write(number, BEGIN, None)));
    assert_eq!(begun.position(|it| it == Decision::TooManyUploads), Some(CONSENSUS_UPLOADS));
}
