//! Minting: which versions a write replaces, which operation ids it keeps, and when it is rejected.

use bytes::Bytes;
use kvorum_protocol::codec::{Surplus, decode, encode};
use kvorum_protocol::limits::{
    RETRIED_IDS, SIBLING_BYTES, SIBLINGS, SUPERSEDED_IDS, UPLOAD_CLOCK_ENTRIES,
};
use kvorum_protocol::mergeable::{Operation, State};
use kvorum_protocol::{
    Actor, Change, Clock, Coding, ContentHash, Dot, Finish, Found, LiveDigest, Manifest,
    MintRefusal, Minted, OperationId, Part, PartId, Replaces, Upload, VersionSet,
};
use kvorum_ring::PartitionId;

const A: Actor = Actor(1);
const B: Actor = Actor(2);

fn value(text: &str) -> Change {
    Change::Value { bytes: Bytes::copy_from_slice(text.as_bytes()), expires_at_ms: None }
}

fn operation(number: usize) -> OperationId {
    OperationId(number as u128)
}

fn put(set: &VersionSet, actor: Actor, replaces: Replaces, number: usize) -> Minted {
    set.mint(actor, replaces, value("value"), operation(number)).expect("minted")
}

fn delete(set: &VersionSet, actor: Actor, replaces: Replaces, number: usize) -> Minted {
    set.mint(actor, replaces, Change::Delete, operation(number)).expect("minted")
}

#[test]
fn two_puts_with_one_old_context_are_siblings_and_a_put_with_both_resolves_them() {
    let first = put(&VersionSet::empty(), A, Replaces::Nothing, 1);
    let context = first.set.clock().clone();
    let left = put(&first.set, A, Replaces::Context { context: context.clone() }, 2);
    let right = put(&left.set, A, Replaces::Context { context }, 3);
    assert_eq!(left.replaced, [first.dot]);
    assert_eq!(right.replaced, []);
    assert_eq!(right.set.versions().len(), 2);
    let resolved = put(&right.set, A, Replaces::Context { context: right.set.clock().clone() }, 4);
    assert_eq!(resolved.replaced, [left.dot, right.dot]);
    assert_eq!(resolved.set.versions().len(), 1);
    assert_eq!(resolved.dot, Dot::new(A, 4));
}

#[test]
fn a_context_that_knows_more_than_the_coordinator_raises_its_clock() {
    let elsewhere =
        put(&put(&VersionSet::empty(), B, Replaces::Nothing, 1).set, B, Replaces::Latest, 2);
    let minted = put(
        &VersionSet::empty(),
        A,
        Replaces::Context { context: elsewhere.set.clock().clone() },
        3,
    );
    assert_eq!(minted.set.clock(), &Clock::of([(A, 1), (B, 2)]));
    // A replaced version that arrives late does not become a sibling.
    assert_eq!(minted.set.merge(&elsewhere.set).versions().len(), 1);
}

#[test]
fn a_delete_leaves_a_tombstone_that_knows_what_it_deleted() {
    let written = put(&VersionSet::empty(), A, Replaces::Nothing, 1);
    let deleted = delete(&written.set, A, Replaces::Latest, 2);
    assert!(deleted.set.is_tombstone() && !deleted.set.is_empty());
    assert_eq!(deleted.set.live_digest(), LiveDigest::NOTHING);
    assert_eq!(deleted.set.find_operation(operation(2)), Some(Found::Deleted(deleted.dot)));
    assert_eq!(
        deleted.set.find_operation(operation(1)),
        Some(Found::Superseded { by: deleted.dot })
    );
    // A retried put that was deleted meanwhile is recognised, wherever the delete has arrived.
    let merged = written.set.merge(&deleted.set);
    assert_eq!(merged, deleted.set);
}

#[test]
fn a_delete_of_nothing_is_refused() {
    let refused =
        |set: &VersionSet, replaces| set.mint(A, replaces, Change::Delete, operation(1)).err();
    let empty = VersionSet::empty();
    let written = put(&empty, A, Replaces::Nothing, 1).set;
    assert_eq!(refused(&empty, Replaces::Latest), Some(MintRefusal::NothingToDelete));
    assert_eq!(refused(&written, Replaces::Nothing), Some(MintRefusal::NothingToDelete));
    assert_eq!(
        refused(&written, Replaces::Context { context: Clock::EMPTY }),
        Some(MintRefusal::NothingToDelete)
    );
    assert_eq!(refused(&written, Replaces::Latest), None);
}

#[test]
fn the_last_eight_operations_are_remembered_and_a_full_list_is_reported() {
    let mut set = VersionSet::empty();
    for number in 1..=SUPERSEDED_IDS + 1 {
        assert!(!set.operation_ids_full(), "full before {number}");
        set = put(&set, A, Replaces::Latest, number).set;
    }
    assert!(set.operation_ids_full());
    for number in 1..=SUPERSEDED_IDS {
        assert!(
            matches!(set.find_operation(operation(number)), Some(Found::Superseded { .. })),
            "{number}"
        );
    }
    let set = put(&set, A, Replaces::Latest, 100).set;
    assert_eq!(set.find_operation(operation(1)), None);
    assert!(matches!(set.find_operation(operation(2)), Some(Found::Superseded { .. })));
    assert!(matches!(set.find_operation(operation(100)), Some(Found::Live(_))));
}

fn retried_put(set: &VersionSet, number: usize) -> VersionSet {
    let mut minted = put(set, A, Replaces::Latest, number);
    minted.note_retry();
    minted.set
}

#[test]
fn only_other_retries_make_a_key_forget_a_retried_operation() {
    let duplicate = put(&VersionSet::empty(), B, Replaces::Latest, 1).set;
    let shows_duplicate = |set: &VersionSet| {
        assert_eq!(decode::<VersionSet>(encode(set)).as_ref(), Ok(set));
        set.merge(&duplicate).values().any(|(_, version)| version.operation == operation(1))
    };
    let mut set = retried_put(&VersionSet::empty(), 1);
    assert!(shows_duplicate(&set), "a write does not hide itself");
    for number in 100..200 {
        set = put(&set, A, Replaces::Latest, number).set;
        assert!(!shows_duplicate(&set), "{number}");
        if number % 10 == 0 {
            set = delete(&set, A, Replaces::Latest, number + 1_000).set;
            assert!(!shows_duplicate(&set), "{number}");
        }
    }
    for number in 2..=RETRIED_IDS {
        set = retried_put(&set, number);
    }
    set = put(&set, A, Replaces::Latest, 200).set;
    assert!(!shows_duplicate(&set));
    assert!(matches!(set.find_operation(operation(1)), Some(Found::Superseded { .. })));

    set = put(&retried_put(&set, 201), A, Replaces::Latest, 202).set;
    assert_eq!(set.versions()[0].1.retried.len(), RETRIED_IDS);
    assert!(shows_duplicate(&set));
}

#[test]
fn a_hedge_whose_first_attempt_has_succeeded_stays_hidden() {
    let mut hedge = put(&VersionSet::empty(), B, Replaces::Latest, 1);
    hedge.note_retry();
    for writes_before_hedge in 0..SUPERSEDED_IDS - 1 {
        // Each write has the context of the one before, which never covers the hedge.
        let mut own = put(&VersionSet::empty(), A, Replaces::Latest, 1).set;
        let mut stored = own.clone();
        for number in 0..30 {
            if number == writes_before_hedge {
                stored = stored.merge(&hedge.set);
            }
            let read = || Replaces::Context { context: own.clock().clone() };
            stored = put(&stored, A, read(), 100 + number).set;
            own = put(&own, A, read(), 100 + number).set;
            let shown = Vec::from_iter(stored.values().map(|(_, version)| version.operation));
            assert_eq!(shown, [operation(100 + number)], "{writes_before_hedge} writes before");
        }
    }
}

#[test]
fn the_order_of_the_retries_decides_and_not_that_of_the_first_attempts() {
    let retried = |mut minted: Minted| {
        minted.note_retry();
        minted.set
    };
    let shown = |left: &VersionSet, right: &VersionSet| -> Vec<OperationId> {
        left.merge(right).values().map(|(_, version)| version.operation).collect()
    };
    let old = put(&VersionSet::empty(), A, Replaces::Latest, 1).set;
    let read = || Replaces::Context { context: old.clock().clone() };

    let put_first = delete(&put(&old, B, read(), 2).set, B, Replaces::Latest, 3).set;
    let deleted = retried(delete(&old, A, Replaces::Latest, 3));
    let written = retried(put(&deleted, A, read(), 2));
    assert_eq!(shown(&written, &put_first), [operation(2)]);

    let delete_first = put(&delete(&old, B, Replaces::Latest, 3).set, B, Replaces::Latest, 2).set;
    let deleted = retried(delete(&retried_put(&old, 2), A, Replaces::Latest, 3));
    assert_eq!(shown(&deleted, &delete_first), []);
}

#[test]
fn a_deleted_counter_stays_deleted_beside_a_hidden_attempt() {
    let increment = |set: &VersionSet, actor, number| {
        let change = Change::Operation(Box::new(Operation::Increment { by: 5 }));
        set.mint(actor, Replaces::Latest, change, operation(number)).expect("minted").set
    };
    let duplicate = increment(&VersionSet::empty(), B, 1);
    let deleted = delete(&increment(&VersionSet::empty(), A, 1), A, Replaces::Latest, 2).set;
    let merged = deleted.merge(&duplicate);
    assert_eq!(State::of(&merged), Ok(None));
    let shown = |set: &VersionSet| State::of(set).expect("readable").map(|state| state.shown());
    assert_eq!(shown(&increment(&merged, B, 3)), shown(&increment(&deleted, A, 3)));
}

#[test]
fn a_hidden_attempt_does_not_keep_its_key_from_expiring() {
    let duplicate = put(&VersionSet::empty(), B, Replaces::Latest, 1).set;
    let short = Change::Value { bytes: Bytes::new(), expires_at_ms: Some(9) };
    let replaced =
        retried_put(&VersionSet::empty(), 1).mint(A, Replaces::Latest, short, operation(2));
    let merged = replaced.expect("minted").set.merge(&duplicate);
    assert_eq!((merged.live(), merged.expires_at_ms()), (2, Some(9)));
    assert!(merged.expired(8).is_none());
    assert!(merged.expired(9).expect("it has expired").merge(&duplicate).is_tombstone());

    let deleted = delete(&retried_put(&VersionSet::empty(), 1), A, Replaces::Latest, 2).set;
    let tombstone = deleted.merge(&duplicate).expired(0).expect("nothing is shown");
    assert!(tombstone.is_tombstone() && tombstone.find_operation(operation(1)).is_some());
}

#[test]
fn a_resolving_put_remembers_the_newest_operation_of_each_sibling_first() {
    let chain = |actor, numbers: std::ops::RangeInclusive<usize>| {
        numbers
            .fold(VersionSet::empty(), |set, number| put(&set, actor, Replaces::Latest, number).set)
    };
    let siblings = chain(A, 1..=6).merge(&chain(B, 11..=13));
    let resolved = put(&siblings, A, Replaces::Latest, 20);
    let (_, version) = &resolved.set.versions()[0];
    let remembered: Vec<u128> = version.superseded.iter().map(|id| id.0).collect();
    assert_eq!(
        remembered,
        [6, 13, 5, 12, 4, 11, 3, 2],
        "what was live first, then what those remembered, in turn"
    );
}

#[test]
fn unreplaced_deletes_stay_few_and_the_newest_stays() {
    let mut set = put(&VersionSet::empty(), A, Replaces::Nothing, 1).set;
    let context = Clock::of([(B, 1)]);
    for number in 10..40 {
        let minted = delete(&set, A, Replaces::Context { context: context.clone() }, number);
        assert_eq!(minted.set.find_operation(operation(number)), Some(Found::Deleted(minted.dot)));
        set = minted.set;
        assert!(set.deletions().len() <= SUPERSEDED_IDS);
    }
    assert!(set.operation_ids_full());
    assert_eq!(set.find_operation(operation(1)), Some(Found::Live(Dot::new(A, 1))));
}

#[test]
fn a_key_at_the_sibling_limit_rejects_only_new_siblings() {
    let mut set = VersionSet::empty();
    for number in 0..SIBLINGS {
        set = put(&set, A, Replaces::Nothing, number).set;
    }
    let refused =
        |set: &VersionSet, replaces| set.mint(A, replaces, value("more"), operation(999)).err();
    assert_eq!(refused(&set, Replaces::Nothing), Some(MintRefusal::TooManySiblings));
    let unrelated = Clock::of([(B, 1)]);
    assert_eq!(
        refused(&set, Replaces::Context { context: unrelated }),
        Some(MintRefusal::TooManySiblings)
    );
    assert_eq!(refused(&set, Replaces::Latest), None);
    assert!(set.mint(A, Replaces::Latest, Change::Delete, operation(999)).is_ok());
    // Merging never refuses.
    let more = put(&VersionSet::empty(), B, Replaces::Nothing, 1_000).set;
    assert_eq!(set.merge(&more).versions().len(), SIBLINGS + 1);
}

#[test]
fn a_key_heavy_with_siblings_refuses_another() {
    let heavy = Change::Value { bytes: Bytes::from(vec![0; SIBLING_BYTES]), expires_at_ms: None };
    let set =
        VersionSet::empty().mint(A, Replaces::Nothing, heavy, operation(1)).expect("minted").set;
    assert_eq!(set.value_bytes(), SIBLING_BYTES);
    let another = set.mint(A, Replaces::Nothing, value("more"), operation(2));
    assert_eq!(another.err(), Some(MintRefusal::TooManySiblings));
}

#[test]
fn of_two_versions_of_one_operation_a_reader_sees_the_lower_dots_and_replaces_both() {
    let here = put(&VersionSet::empty(), A, Replaces::Nothing, 7);
    let there = put(&VersionSet::empty(), B, Replaces::Nothing, 7);
    let merged = here.set.merge(&there.set);
    assert_eq!(merged.values().map(|(dot, _)| *dot).collect::<Vec<_>>(), [here.dot]);
    assert_eq!(merged.versions().len(), 2);
    let next = put(&merged, A, Replaces::Context { context: merged.clock().clone() }, 8);
    assert_eq!(next.replaced, [here.dot, there.dot]);
}

#[test]
fn a_retry_met_after_its_first_version_was_replaced_stays_live_unseen_whatever_the_order() {
    let first = put(&VersionSet::empty(), A, Replaces::Nothing, 7);
    let retried = put(&VersionSet::empty(), B, Replaces::Nothing, 7);
    let replaced = put(&first.set, A, Replaces::Latest, 8);
    let pair_first = first.set.merge(&retried.set).merge(&replaced.set);
    let replacement_first = first.set.merge(&retried.set.merge(&replaced.set));
    assert_eq!(pair_first, replacement_first);
    assert_eq!(pair_first.versions().len(), 2);
    assert_eq!(pair_first.values().count(), 1);
}

#[test]
fn the_digest_sees_dots_values_and_expiries_and_nothing_else() {
    let base = put(&VersionSet::empty(), A, Replaces::Nothing, 1).set;
    let digest = base.live_digest();
    assert_eq!(
        put(&VersionSet::empty(), A, Replaces::Nothing, 2).set.live_digest(),
        digest,
        "not the operation"
    );
    assert_ne!(
        put(&VersionSet::empty(), B, Replaces::Nothing, 1).set.live_digest(),
        digest,
        "the dot"
    );
    let other = VersionSet::empty()
        .mint(A, Replaces::Nothing, value("other"), operation(1))
        .expect("minted");
    assert_ne!(other.set.live_digest(), digest, "the value");
    let expiring = Change::Value { bytes: Bytes::from_static(b"value"), expires_at_ms: Some(0) };
    let expiring =
        VersionSet::empty().mint(A, Replaces::Nothing, expiring, operation(1)).expect("minted");
    assert_ne!(expiring.set.live_digest(), digest, "the expiry");
    let wider = VersionSet::from_parts(
        Clock::of([(A, 1), (B, 9)]),
        base.versions().to_vec(),
        Vec::new(),
        base.surplus().clone(),
    );
    assert_eq!(wider.map(|set| set.live_digest()), Ok(digest), "not the clock");
}

#[test]
fn replacing_an_unseen_write_marks_the_operation_ids_as_incomplete() {
    let unseen = put(&VersionSet::empty(), A, Replaces::Nothing, 1).set;
    let context = Replaces::Context { context: unseen.clock().clone() };
    let second = put(&VersionSet::empty(), B, context.clone(), 2).set;
    let merged = unseen.merge(&second);
    assert_eq!(merged.find_operation(operation(1)), None);
    assert!(merged.operation_ids_full());
    let third = put(&merged, B, Replaces::Latest, 3).set;
    assert!(third.operation_ids_full(), "whoever replaces it inherits the doubt");
    assert_eq!(third.find_operation(operation(0)), None, "the doubt is no operation");

    let held = put(&unseen, B, context, 2).set;
    assert!(!held.operation_ids_full(), "what is held has a name");
}

const UPLOAD: Actor = Actor(77);
const BEGIN: Change = Change::Begin { begun_ms: 5 };

fn begin(set: &VersionSet, number: usize) -> Minted {
    set.mint(UPLOAD, Replaces::Nothing, BEGIN, operation(number)).expect("begun")
}

fn finish(length: u32) -> Finish {
    let coding = Coding { data: 4, parity: 2, piece_bytes: 4 << 20 };
    let (id, partition, hash) = (PartId(length.into()), PartitionId(1), ContentHash([7; 16]));
    let manifest = Manifest { parts: vec![Part { id, partition, coding, length, hash }] };
    Finish { upload: UPLOAD, manifest, expires_at_ms: None }
}

fn end(set: &VersionSet, finish: Finish, replaces: Replaces) -> Result<Minted, MintRefusal> {
    set.mint(A, replaces, Change::Finish(Box::new(finish)), operation(50))
}

#[test]
fn an_open_upload_is_no_value_and_nothing_that_was_read_covers_it() {
    let begun = begin(&VersionSet::empty(), 1);
    assert_eq!(begun.dot, Dot::new(UPLOAD, 1));
    assert!(begun.set.values().next().is_none() && !begun.set.is_tombstone());
    assert_eq!((begun.set.visible_clock(), begun.set.tips()), (Clock::EMPTY, Vec::new()));
    assert_eq!((begun.set.spent(), begun.set.expired(u64::MAX)), (Vec::new(), None));
    let deleted = begun.set.mint(A, Replaces::Latest, Change::Delete, operation(2));
    assert_eq!(deleted.err(), Some(MintRefusal::NothingToDelete));
    let written = put(&begun.set, A, Replaces::Latest, 3);
    assert_eq!(written.replaced, []);
    assert!(written.set.uploads().eq([Upload { id: UPLOAD, begun_ms: 5 }]));
    assert!(written.set.mint(A, Replaces::Latest, Change::Delete, operation(4)).is_ok());
}

#[test]
fn the_end_of_an_upload_replaces_as_a_put_does_and_its_value_counts_by_its_parts() {
    let written = put(&VersionSet::empty(), A, Replaces::Nothing, 1);
    let begun = begin(&written.set, 2).set;
    let finished = end(&begun, finish(9), Replaces::Latest).expect("finished");
    assert_eq!((finished.dot, &finished.replaced[..]), (Dot::new(UPLOAD, 2), &[written.dot][..]));
    let sizes: Vec<u64> = finished.set.values().map(|(_, version)| version.size()).collect();
    assert_eq!((sizes, finished.set.uploads().count()), (vec![9], 0));
    let beside = end(&begun, finish(9), Replaces::Nothing).expect("finished").set;
    assert_eq!(beside.values().count(), 2);
    // A different placement of the parts changes the digest, so owners detect it.
    let other = Finish { upload: UPLOAD, ..finish(8) };
    let other = end(&begun, other, Replaces::Latest).expect("finished").set;
    assert_ne!(other.live_digest(), finished.set.live_digest());
}

#[test]
fn an_upload_ends_once_and_the_same_end_is_known_again() {
    let begun = begin(&VersionSet::empty(), 1).set;
    assert!(!begun.has_finished(&finish(9), operation(50)));
    let finished = end(&begun, finish(9), Replaces::Latest).expect("finished").set;
    let again = end(&finished, finish(9), Replaces::Latest);
    assert_eq!(again.err(), Some(MintRefusal::NoSuchUpload));
    assert!(finished.has_finished(&finish(8), operation(50)), "by its operation");
    assert!(finished.has_finished(&finish(9), operation(51)), "by its content");
    assert!(!finished.has_finished(&finish(8), operation(51)));
    let deleted = delete(&finished, A, Replaces::Latest, 60).set;
    assert!(deleted.has_finished(&finish(8), operation(50)), "the delete remembers it");
    assert!(!deleted.has_finished(&finish(9), operation(51)));
    // The context was read after the finish, which has not reached this replica.
    let context = finished.visible_clock();
    let late = end(&begun, finish(9), Replaces::Context { context });
    assert_eq!(late.err(), Some(MintRefusal::NoSuchUpload));
}

#[test]
fn an_aborted_upload_shows_nothing_and_an_end_at_the_same_time_wins() {
    let begun = begin(&VersionSet::empty(), 1).set;
    let abort = |set: &VersionSet| {
        set.mint(A, Replaces::Latest, Change::Abort { upload: UPLOAD }, operation(2))
    };
    let aborted = abort(&begun).expect("aborted").set;
    assert!(aborted.has_aborted(UPLOAD) && !begun.has_aborted(UPLOAD));
    assert_eq!(abort(&aborted).err(), Some(MintRefusal::NoSuchUpload));
    assert_eq!(aborted.spent(), [Dot::new(UPLOAD, 1)]);
    assert_eq!(end(&aborted, finish(9), Replaces::Latest).err(), Some(MintRefusal::NoSuchUpload));
    let finished = end(&begun, finish(9), Replaces::Latest).expect("finished").set;
    assert_eq!(abort(&finished).err(), Some(MintRefusal::NoSuchUpload));
    assert_eq!(aborted.merge(&finished), finished);
}

#[test]
fn a_key_with_a_long_clock_rejects_new_uploads_but_continues_open_ones() {
    let clock = Clock::of((1_000..1_000 + UPLOAD_CLOCK_ENTRIES as u64 - 1).map(|n| (Actor(n), 1)));
    let set = VersionSet::from_parts(clock, Vec::new(), Vec::new(), Surplus::NONE).unwrap();
    let begun = begin(&set, 1).set;
    let another = begun.mint(B, Replaces::Nothing, BEGIN, operation(2));
    assert_eq!(another.err(), Some(MintRefusal::TooManyUploads));
    assert!(end(&begun, finish(9), Replaces::Latest).is_ok());
}
