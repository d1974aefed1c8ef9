//! Rebuild walks between two replicas modelled as maps: from any initial state, the initiator ends up with all of the peer's records.
//!
//! A failing property test prints its minimal case and how to reproduce it.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kvorum_antientropy::walk::{Held, Named};
use kvorum_antientropy::{Answer, Question, Walk, WalkStep};
use kvorum_protocol::codec::decode;
use kvorum_protocol::{
    Actor, Change, EncodedSet, Key, OperationId, RecordKey, Replaces, VersionSet,
};
use kvorum_ring::{ClassId, PartitionCount, PartitionId};
use proptest::collection::vec;
use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

const CLASS: ClassId = ClassId(0);
const PARTITIONS: u32 = 4;
const PAGE: usize = 3;

type Owner = BTreeMap<(PartitionId, Named), (RecordKey, VersionSet)>;
type Page = (Vec<(RecordKey, EncodedSet)>, Option<Named>);

fn write(owner: &mut Owner, number: u32, actor: u64, deletes: bool) {
    let partitions = PartitionCount::new(PARTITIONS).unwrap();
    let key = Key::new(number.to_string().into_bytes()).unwrap();
    let key = RecordKey::new(CLASS, partitions, "b".parse().unwrap(), key);
    let name = (key.partition, (key.bucket.clone(), key.key.clone()));
    let set = owner.get(&name).map(|(_, set)| set.clone()).unwrap_or_default();
    let change = match deletes {
        true => Change::Delete,
        false => Change::Value { bytes: vec![1].into(), expires_at_ms: None },
    };
    let operation = OperationId(u128::from(actor) << 64 | owner.len() as u128);
    if let Ok(minted) = set.mint(Actor(actor), Replaces::Latest, change, operation) {
        owner.insert(name, (key, minted.set));
    }
}

fn page(
    owner: &Owner,
    partition: PartitionId,
    after: Option<Named>,
    through: Option<&Named>,
) -> Page {
    let from = match after {
        Some(after) => Bound::Excluded((partition, after)),
        None => Bound::Unbounded,
    };
    let of_partition = owner.range((from, Bound::Unbounded)).filter(|((of, name), _)| {
        *of == partition && through.is_none_or(|through| name <= through)
    });
    let found: Vec<_> = of_partition.take(PAGE + 1).collect();
    let last = found.get(PAGE - 1).map(|((_, name), _)| name.clone());
    let through = last.filter(|_| found.len() > PAGE);
    let records =
        found.into_iter().take(PAGE).map(|(_, (key, set))| (key.clone(), EncodedSet::new(set)));
    (records.collect(), through)
}

/// Streams the records of `there` to `here`, and returns how many were sent. The given number of page reads fail first.
fn walk(here: &mut Owner, there: &Owner, mut unreadable: usize) -> usize {
    let places = (0..PARTITIONS).map(|number| (CLASS, PartitionId(number))).collect();
    let mut walk = Walk::new(7, places);
    let (mut step, mut travelled) = (walk.go_on(), 0);
    for _ in 0..10_000 {
        step = match step {
            WalkStep::Own(_, partition, after) => {
                let (records, through) = page(here, partition, after, None);
                let held = records.iter().map(|(key, set)| (key.key_hash(), set.digest()));
                walk.on_own(Held::new(held), through, false, true)
            }
            WalkStep::Ask(_) if unreadable > 0 => {
                unreadable -= 1;
                walk.postpone();
                walk.go_on()
            }
            WalkStep::Ask(Question::Records { partition, after, through, held, .. }) => {
                let (mut records, through) = page(there, partition, after, through.as_ref());
                let held = Held::decode(&held).expect("a list");
                records.retain(|(key, set)| !held.contains(key, set.digest()));
                walk.on_records(records, through)
            }
            WalkStep::Ask(question) => panic!("{question:?}"),
            WalkStep::Take(records) => {
                travelled += records.len();
                for (key, set) in records {
                    let name = (key.partition, (key.bucket.clone(), key.key.clone()));
                    let (_, held) = here.entry(name).or_insert((key, VersionSet::default()));
                    *held = held.merge(&set);
                }
                walk.taken()
            }
            WalkStep::End => {
                assert_eq!((walk.done(), walk.total()), (PARTITIONS as usize, PARTITIONS as usize));
                return travelled;
            }
        };
    }
    panic!("it does not end");
}

proptest! {
    #[test]
    fn a_walk_transfers_each_record_of_the_peer_once(
        common in vec((0..40_u32, proptest::bool::ANY), 0..60),
        here in vec((0..40_u32, proptest::bool::ANY), 0..20),
        there in vec((0..40_u32, proptest::bool::ANY), 0..60),
        unreadable in 0..9_usize,
    ) {
        let mut one = Owner::new();
        common.iter().for_each(|(key, deletes)| write(&mut one, *key, 1, *deletes));
        let mut other = one.clone();
        here.iter().for_each(|(key, deletes)| write(&mut one, *key, 2, *deletes));
        there.iter().for_each(|(key, deletes)| write(&mut other, *key, 3, *deletes));
        let differing = other.iter().filter(|(name, held)| one.get(*name) != Some(held)).count();
        prop_assert_eq!(walk(&mut one, &other, unreadable), differing);
        for (name, (_, set)) in &other {
            let (_, held) = &one[name];
            prop_assert!(held.clock().descends(set.clock()), "tombstones, too");
            prop_assert_eq!(held, &held.merge(set));
        }
        // A second walk resends the records that are newer at the initiator, and must change nothing.
        let before = one.clone();
        walk(&mut one, &other, 0);
        prop_assert_eq!(one, before);
    }
}

#[test]
fn questions_and_answers_of_a_release_without_rebuild_reports_are_read() {
    let question = decode(Bytes::from_static(&[0x97, 5, 0, 1, 7, 0xc0, 0xc0, 0xc4, 0]));
    assert!(
        matches!(question, Ok(Question::Records { scope: 7, sync_first: false, .. })),
        "{question:?}"
    );
    let answer = decode(Bytes::from_static(&[0x93, 7, 0x90, 0xc0]));
    assert_eq!(
        answer,
        Ok(Answer::Records {
            records: Vec::new(),
            through: None,
            rebuild: None,
            floor: Default::default(),
            fingerprints: None
        })
    );
}
