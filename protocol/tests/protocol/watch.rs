//! A watch's scan, for all states of a few keys and all page boundaries. Simulated pages rarely end at a deleted key.

use std::collections::BTreeSet;

use kvorum_protocol::Key;
use kvorum_protocol::message::{DigestPage, KeyDigest};
use kvorum_protocol::watch::{ChangeQueue, Delivered};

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
            pages.push(DigestPage { items: std::mem::take(&mut items), next: Some(key.clone()) });
        }
    }
    pages.push(DigestPage { items, next: None });
    pages
}

#[test]
fn a_scan_queues_exactly_the_changed_keys_wherever_its_pages_end() {
    let choices = 2 * STATES.len();
    for number in 0..choices.pow(KEYS) {
        let cases = Vec::from_iter((0..KEYS).map(|place| {
            let choice = number / choices.pow(place) % choices;
            let (delivered, stored) = STATES[choice / 2];
            let key = Key::new(format!("k{place}")).unwrap();
            Case { key, delivered, stored, ends_page: choice % 2 == 1 }
        }));
        let mut queue = ChangeQueue::new(100);
        let mut delivered = Delivered::default();
        for case in &cases {
            delivered.note(&case.key, case.delivered);
        }

        for page in pages(&cases) {
            assert!(Delivered::wants_page(&mut queue));
            delivered.compare(page, &mut queue);
        }

        let changed = cases.into_iter().filter(|case| case.delivered != case.stored);
        let expected = BTreeSet::from_iter(changed.map(|case| case.key));
        assert_eq!(BTreeSet::from_iter(queue.take(usize::MAX)), expected, "case {number}");
        assert!(!queue.needs_scan());
    }
}
