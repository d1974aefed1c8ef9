//! A scan lists every key once and in order, wherever its record is.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_protocol::{Change, Key, Replaces, Space};
use kvorum_ring::{ClassId, PartitionId};
use kvorum_store::memory_index::MemoryDisk;
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{ScanRange, ShardOptions, StoreRefusal, StoreRequest, Wanted};

use crate::support::history::{Rng, text};
use crate::support::{self, Store, bucket, update};

fn range(partitions: &[u32], prefix: &str, after: Option<Key>, limit: u32) -> ScanRange {
    ScanRange {
        space: Space::Owned,
        class: ClassId(0),
        partitions: partitions.iter().copied().map(PartitionId).collect(),
        bucket: bucket(),
        prefix: Bytes::copy_from_slice(prefix.as_bytes()),
        after,
        limit,
        wanted: Wanted::Keys,
        unexpired_only: false,
        delimiter: Bytes::new(),
        digests: false,
        live_only: false,
        current_only: false,
    }
}

/// A store whose pages examine at most this many keys.
fn examining(scan_examined_keys: usize) -> Store {
    let options = ShardOptions { scan_examined_keys, ..ShardOptions::small() };
    Store::open(&SimFiles::new(), &MemoryDisk::new(), options, 1).unwrap()
}

/// All keys with their numbers of live values, page by page.
fn list(store: &mut Store, partitions: &[u32], prefix: &str, limit: u32) -> Vec<(String, u16)> {
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        let range = range(partitions, prefix, after, limit);
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        while store.outcome(token).scanned.is_none() {
            assert!(store.step());
        }
        let page = store.outcome(token).scanned.unwrap().unwrap();
        assert!(page.keys.len() <= limit as usize);
        let named = |key: &Key| String::from_utf8(key.as_bytes().to_vec()).unwrap();
        found.extend(page.keys.iter().map(|scanned| (named(&scanned.key), scanned.values)));
        after = page.through.or_else(|| page.keys.last().map(|last| last.key.clone()));
        if !page.more {
            return found;
        }
    }
}

#[test]
fn scans_that_keep_paying_for_the_backlog_have_it_indexed() {
    let options = ShardOptions { fed_early: 8, checkpoint_bytes: 1 << 20, ..ShardOptions::small() };
    let mut store = Store::open(&SimFiles::new(), &MemoryDisk::new(), options, 1).unwrap();
    store.at_once = true;
    for key in ["a/1", "a/2", "a/3", "b/1"] {
        store.put(key, "value");
    }
    let mut backlog_after = |prefix, keys| {
        assert_eq!(list(&mut store, &[0, 1, 2, 3], prefix, 9).len(), keys);
        store.settle();
        store.opened.shard.stats().index_backlog
    };
    assert_eq!([(); 9].map(|()| backlog_after("c/", 0)), [4; 9], "these scans meet none of it");
    assert_eq!([(); 4].map(|()| backlog_after("a/", 3)), [4, 4, 0, 0]);
}

/// Some keys equal the prefix that is listed.
fn name(rng: &mut Rng) -> String {
    let begin = ["a", "ab", "b"][rng.below(3) as usize];
    match rng.below(40) {
        0 => begin.to_owned(),
        number => format!("{begin}{number}"),
    }
}

#[test]
fn a_listing_agrees_with_a_sorted_map_at_any_moment() {
    for seed in 1..=4 {
        let (files, disk, mut rng) = (SimFiles::new(), MemoryDisk::new(), Rng(seed));
        let scan_examined_keys = [1_000, 3][seed as usize % 2];
        let options = ShardOptions { scan_examined_keys, ..support::small_for(seed) };
        let mut store = Store::open(&files, &disk, options, seed).unwrap();
        let mut model: BTreeMap<String, u16> = BTreeMap::new();
        let mut refused = 0;
        for round in 0..250_u128 {
            let name = name(&mut rng);
            let (token, values) = match rng.below(5) {
                0 if model.contains_key(&name) => {
                    let deleted = update(Replaces::Latest, Change::Delete, round);
                    (store.apply(&name, deleted), Some(0))
                }
                1 => (store.remove(&name), None),
                _ => {
                    let written = update(Replaces::Latest, text(format!("{round}")), round);
                    (store.apply(&name, written), Some(1))
                }
            };
            // Refused requests have no effect, and the index catches up meanwhile.
            match (&store.outcome(token).refused, values) {
                (Some(StoreRefusal::NothingToDelete), _) => assert_eq!(model[&name], 0),
                (Some(reason), _) => {
                    assert!(matches!(reason, StoreRefusal::Overloaded { .. }), "{reason:?}");
                    refused += 1;
                }
                (None, Some(values)) => drop(model.insert(name, values)),
                (None, None) => drop(model.remove(&name)),
            }
            // The writes must be applied before a scan sees them, because a scan does not wait for loads.
            while store.opened.shard.stats().queued > 0 {
                assert!(store.step());
            }
            for _ in 0..rng.below(4) {
                store.step();
            }
            if rng.below(6) == 0 {
                store.now.mono_ns += 10_000_000;
            }
            let prefix = ["", "a", "ab", "zz"][rng.below(4) as usize];
            let expected: Vec<(String, u16)> = model
                .iter()
                .filter(|(name, _)| name.starts_with(prefix))
                .map(|(name, values)| (name.clone(), *values))
                .collect();
            let limit = 1 + rng.below(30) as u32;
            assert_eq!(
                list(&mut store, &[0, 1, 2, 3], prefix, limit),
                expected,
                "seed {seed}, round {round}"
            );
            store.outcomes.clear();
        }
        assert!(refused < 50, "nearly everything is taken, but {refused} were refused");
        let parts: usize =
            (0..4).map(|partition| list(&mut store, &[partition], "", 7).len()).sum();
        assert_eq!(parts, model.len(), "each key is in one partition");
        assert!(list(&mut store, &[], "", 7).is_empty());
    }
}

#[test]
fn keys_with_siblings_are_found_page_by_page_however_few_keys_a_page_looks_at() {
    let mut store = examining(16);
    let mut expected = Vec::new();
    for number in 0..240 {
        let name = format!("k{number:03}");
        store.put(&name, "one");
        if number % 7 == 3 {
            store.apply(&name, update(Replaces::Nothing, support::value("two"), 9_000 + number));
            expected.push(name);
        }
        // A small store admits few writes at once.
        store.settle();
        // Index the keys so far, so that the scan covers both index and backlog.
        if number == 200 {
            store.pass_ms(60_000);
        }
    }
    store.settle();
    let refused = store.outcomes.values().filter(|outcome| outcome.refused.is_some());
    assert_eq!(refused.count(), 0, "every write was taken");
    let partitions = [0, 1, 2, 3];
    let (mut found, mut after, mut pages) = (Vec::new(), None, 0);
    loop {
        let range = ScanRange {
            wanted: Wanted::Siblings,
            unexpired_only: true,
            ..range(&partitions, "k", after, 4)
        };
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        store.settle();
        let page = store.outcome(token).scanned.unwrap().unwrap();
        assert!(page.keys.len() <= 4 && page.keys.iter().all(|key| key.values == 2));
        pages += 1;
        let name = |key: &Key| String::from_utf8(key.as_bytes().to_vec()).unwrap();
        found.extend(page.keys.iter().map(|scanned| name(&scanned.key)));
        after = page.through.or_else(|| page.keys.last().map(|last| last.key.clone()));
        if !page.more {
            break;
        }
    }
    assert_eq!(found, expected);
    assert!((9..60).contains(&pages), "{pages}");
}

#[test]
fn siblings_are_read_to_be_counted_only_if_one_expires() {
    for expires_at_ms in [None, Some(u64::MAX)] {
        let (files, disk) = (SimFiles::new(), MemoryDisk::new());
        let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
        store.put("twins", "first");
        let second = Change::Value { bytes: "other".into(), expires_at_ms };
        store.apply("twins", update(Replaces::Nothing, second, 9_000));
        store.settle();
        // Meanwhile the key is indexed.
        store.pass_ms(60_000);
        store.settle();
        let before = files.counts().operations;
        let range = ScanRange { unexpired_only: true, ..range(&[0, 1, 2, 3], "", None, 9) };
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        store.settle();
        let page = store.outcome(token).scanned.unwrap().unwrap();
        let counted = Vec::from_iter(page.keys.iter().map(|key| (key.values, key.value_bytes)));
        assert_eq!(counted, [(2, 10)]);
        assert_eq!(files.counts().operations > before, expires_at_ms.is_some());
    }
}

/// Some keys are indexed, and the index stores only a key's latest expiry.
#[test]
fn siblings_that_have_expired_are_none_any_more() {
    let mut store =
        Store::open(&SimFiles::new(), &MemoryDisk::new(), ShardOptions::small(), 1).unwrap();
    let expiring = |at_ms| Change::Value { bytes: "later".into(), expires_at_ms: Some(at_ms) };
    for (round, name) in ["indexed", "recent"].into_iter().enumerate() {
        for (number, at_ms) in [(0, 5_000), (1, 9_000)] {
            let name = format!("{name}{number}");
            store.put(&name, "stays");
            let operation = 9_000 + 10 * round as u128 + number;
            store.apply(&name, update(Replaces::Nothing, expiring(at_ms), operation));
            store.settle();
        }
        if round == 0 {
            store.pass_ms(60_000);
            store.settle();
        }
    }
    let mut scan = |wall_ms, wanted| {
        store.now.wall_ms = wall_ms;
        let range = ScanRange { wanted, unexpired_only: true, ..range(&[0, 1, 2, 3], "", None, 9) };
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        store.settle();
        let page = store.outcome(token).scanned.unwrap().unwrap();
        let counted = page.keys.iter().map(|key| {
            let name = String::from_utf8(key.key.as_bytes().to_vec()).unwrap();
            (name, key.values, key.value_bytes)
        });
        counted.collect::<Vec<_>>()
    };
    let both = |name: &str| (name.to_owned(), 2, 10);
    let one = |name: &str| (name.to_owned(), 1, 5);
    assert_eq!(
        scan(4_999, Wanted::Siblings),
        ["indexed0", "indexed1", "recent0", "recent1"].map(both)
    );
    assert_eq!(scan(5_000, Wanted::Siblings), ["indexed1", "recent1"].map(both));
    let (indexed, recent) = (one("indexed0"), one("recent0"));
    assert_eq!(scan(5_000, Wanted::Keys), [indexed, both("indexed1"), recent, both("recent1")]);
    assert_eq!(scan(9_000, Wanted::Siblings), []);
}

#[test]
fn a_prefix_is_represented_by_its_lowest_live_key() {
    let mut store = examining(16);
    let representatives = |store: &mut Store| {
        // A page examines few keys, so it gets past a prefix only by skipping it.
        let partitions = [0, 1, 2, 3];
        let range =
            ScanRange { delimiter: "/".into(), digests: true, ..range(&partitions, "", None, 9) };
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        store.settle();
        let page = store.outcome(token).scanned.unwrap().unwrap();
        assert!(!page.more);
        page.keys
    };
    let many = (100..300).map(|number| format!("a/{number}"));
    for name in many.chain(["a0", "b/1", "c/2"].map(str::to_owned)) {
        store.put(&name, "v");
        store.settle();
    }
    store.pass_ms(60_000);
    store.settle();
    store.apply("a/100", update(Replaces::Latest, Change::Delete, 9_000));
    store.apply("b/1", update(Replaces::Latest, Change::Delete, 9_001));
    store.put("c/1", "v");
    store.settle();
    let recent = representatives(&mut store);
    let names: Vec<String> = recent.iter().map(|scanned| scanned.key.to_string()).collect();
    assert_eq!(names, ["a/101", "a0", "c/1"]);
    store.pass_ms(60_000);
    store.settle();
    assert_eq!(representatives(&mut store), recent, "from the index alone, with the same digests");
}

#[test]
fn a_page_ends_at_a_representative_key_whose_expiry_only_its_record_shows() {
    let mut store =
        Store::open(&SimFiles::new(), &MemoryDisk::new(), ShardOptions::small(), 1).unwrap();
    // The index knows no expiry of a key with an open upload.
    let expiring = Change::Value { bytes: "v".into(), expires_at_ms: Some(5_000) };
    store.apply("a/1", update(Replaces::Latest, expiring, 9_000));
    store.apply("a/1", update(Replaces::Nothing, Change::Begin { begun_ms: 0 }, 9_001));
    store.put("a/2", "v");
    store.settle();
    store.pass_ms(60_000);
    store.settle();
    store.now.wall_ms = 5_000;
    let mut scan = |after| {
        let range = ScanRange { delimiter: "/".into(), ..range(&[0, 1, 2, 3], "", after, 9) };
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        store.settle();
        store.outcome(token).scanned.unwrap().unwrap()
    };
    let first = scan(None);
    assert!(first.keys.is_empty() && first.more, "{first:?}");
    assert_eq!(scan(first.through).keys[0].key.to_string(), "a/2");
}

#[test]
fn a_scan_of_one_partition_passes_over_the_keys_of_the_others_in_short_pages() {
    let mut store = examining(10);
    let names = Vec::from_iter((100..300).map(|number| format!("k{number}")));
    for name in &names {
        store.put(name, "v");
        store.settle();
    }
    store.pass_ms(60_000);
    store.settle();
    let range = range(&[2], "", None, 200);
    let token = store.submit(|token| StoreRequest::Scan { token, range });
    store.settle();
    let page = store.outcome(token).scanned.unwrap().unwrap();
    assert_eq!(page.through.unwrap().to_string(), "k109");

    let expected = names.into_iter().filter(|name| support::key(name).partition == PartitionId(2));
    assert_eq!(list(&mut store, &[2], "", 200), Vec::from_iter(expected.map(|name| (name, 1))));
}

#[test]
fn a_page_of_live_keys_examines_no_tombstones() {
    let mut store = examining(16);
    for number in 100..300 {
        store.put(&format!("k{number}"), "v");
        store.settle();
        if number < 290 {
            let delete = update(Replaces::Latest, Change::Delete, 9_000 + number);
            store.apply(&format!("k{number}"), delete);
            store.settle();
        }
    }
    store.pass_ms(60_000);
    store.settle();
    let range = ScanRange { live_only: true, ..range(&[0, 1, 2, 3], "", None, 2) };
    let token = store.submit(|token| StoreRequest::Scan { token, range });
    store.settle();
    let page = store.outcome(token).scanned.unwrap().unwrap();
    assert_eq!(Vec::from_iter(page.keys.iter().map(|it| it.key.to_string())), ["k290", "k291"]);
    assert!(page.more);
}

#[test]
fn a_page_of_siblings_or_uploads_examines_no_other_keys() {
    let mut store = examining(16);
    for number in 100..300 {
        store.put(&format!("k{number}"), "v");
        store.settle();
    }
    store.pass_ms(60_000);
    store.settle();
    for wanted in [Wanted::Siblings, Wanted::Uploads] {
        let range = ScanRange { wanted, ..range(&[0, 1, 2, 3], "", None, 2) };
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        store.settle();
        let page = store.outcome(token).scanned.unwrap().unwrap();
        assert!(page.keys.is_empty() && !page.more, "{page:?}");
    }
}
