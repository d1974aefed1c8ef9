//! A watch's scan, for all states of a few keys and all page boundaries. Simulated pages rarely end at a deleted key.

use std::collections::BTreeSet;

use kvorum_protocol::Key;
use kvorum_protocol::message::{DigestPage, KeyDigest};
use kvorum_protocol::watch::{ChangeQueue, Delivered, PartialScan};
use kvorum_ring::PartitionId;

const KEYS: u32 = 3;

/// The digest of a key without a value.
const DELETED: u128 = 0;

/// A key's digest as the watch has delivered it, and as the cluster has it.
const STATES: [(u128, u128); 5] = [(DELETED, DELETED), (DELETED, 1), (1, DELETED), (1, 1), (1, 2)];

struct Case {
    key: Key,
    delivered: u128,
    stored: u128,
    ends_page: bool,
}

fn pages(cases: &[Case]) -> Vec<DigestPage> {
    let mut pages = Vec::new();
    let mut items = Vec::new();
    for Case { key, stored, ends_page, .. } in cases {
        if *stored != DELETED {
            items.push(KeyDigest { key: key.clone(), digest: Some(*stored), value_bytes: 1 });
        }
        if *ends_page {
            let items = std::mem::take(&mut items);
            pages.push(DigestPage { items, next: Some(key.clone()), uncovered: Vec::new() });
        }
    }
    pages.push(DigestPage { items, next: None, uncovered: Vec::new() });
    pages
}

/// Every combination of states and page boundaries.
fn all_cases() -> impl Iterator<Item = Vec<Case>> {
    let choices = 2 * STATES.len();
    (0..choices.pow(KEYS)).map(move |number| {
        Vec::from_iter((0..KEYS).map(|place| {
            let choice = number / choices.pow(place) % choices;
            let (delivered, stored) = STATES[choice / 2];
            let key = Key::new(format!("k{place}")).unwrap();
            Case { key, delivered, stored, ends_page: choice % 2 == 1 }
        }))
    })
}

fn delivered(cases: &[Case]) -> Delivered {
    let mut delivered = Delivered::default();
    for case in cases {
        delivered.note(&case.key, case.delivered);
    }
    delivered
}

fn changed(cases: &[Case]) -> BTreeSet<Key> {
    cases.iter().filter(|case| case.delivered != case.stored).map(|case| case.key.clone()).collect()
}

#[test]
fn a_scan_queues_exactly_the_changed_keys_wherever_its_pages_end() {
    for (number, cases) in all_cases().enumerate() {
        let mut queue = ChangeQueue::new(100);
        let mut delivered = delivered(&cases);

        for page in pages(&cases) {
            assert!(Delivered::wants_page(&mut queue));
            delivered.compare(page, &mut queue);
        }

        assert_eq!(BTreeSet::from_iter(queue.take(usize::MAX)), changed(&cases), "case {number}");
        assert!(!queue.needs_scan());
    }
}

#[test]
fn a_partial_scan_queues_the_changed_keys_of_covered_partitions_and_leaves_the_scan_running() {
    let uncovered_key = Key::new("k1").unwrap();
    let partition_of = |key: &Key| PartitionId((*key == uncovered_key).into());
    for (number, cases) in all_cases().enumerate() {
        let mut queue = ChangeQueue::new(100);
        let mut partial = PartialScan::default();
        assert!(Delivered::wants_page(&mut queue));
        partial.begin(&queue);

        for mut page in pages(&cases) {
            assert!(partial.is_running());
            page.items.retain(|item| item.key != uncovered_key);
            page.uncovered = vec![PartitionId(1)];
            partial.compare(page, &delivered(&cases), &mut queue, partition_of);
        }

        let mut expected = changed(&cases);
        expected.remove(&uncovered_key);
        assert_eq!(BTreeSet::from_iter(queue.take(usize::MAX)), expected, "case {number}");
        assert!(queue.needs_scan());
        partial.begin(&queue);
        assert!(!partial.is_running(), "the next one must wait");
    }
}

#[test]
fn a_key_whose_read_has_failed_waits_apart_from_the_others() {
    let [failing, other] = ["failing", "other"].map(|name| Key::new(name).unwrap());
    let mut queue = ChangeQueue::new(100);
    queue.read_again(&failing);
    assert_eq!(queue.take_new(9).len(), 1);
    queue.read_again(&failing);
    queue.finish(&failing, false);
    queue.read_again(&failing);
    queue.read_again(&other);

    assert_eq!(queue.take_new(9), [other]);
    assert_eq!(queue.take_failed(9), [failing]);
    assert_eq!(queue.take(9), []);
}
