//! Tombstones are listed, and are removed only if they have not changed.

use std::collections::BTreeSet;

use kvorum_protocol::{Actor, Change, EncodedSet, OperationId, RecordKey, Replaces, Space};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};
use kvorum_store::memory_index::{IndexDamage, MemoryDisk};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    Hint, Obsolete, ScanRange, ShardOptions, StoreRefusal, StoreRequest, StoreWrite, TombstonePage,
    TombstoneRange, Wanted,
};

use crate::support::{Store, key, update, value};

const PARTITIONS: u32 = 4;

fn open(files: &SimFiles, disk: &MemoryDisk, seed: u64) -> Store {
    Store::open(files, disk, ShardOptions::small(), seed).unwrap()
}

fn delete(store: &mut Store, name: &str) {
    let operation = u128::from(store.token().0) << 32;
    let token = store.apply(name, update(Replaces::Latest, Change::Delete, operation));
    store.settle();
    assert!(store.outcome(token).durable, "{name}");
}

/// How long ago a value must have expired to be listed with the tombstones.
const EXPIRED_MS: u64 = 1_000;

fn page(store: &mut Store, partition: u32, from: KeyHash, limit: u32) -> TombstonePage {
    let (class, partition, expired_ms) = (ClassId(0), PartitionId(partition), EXPIRED_MS);
    let range = TombstoneRange { class, partition, from, limit, expired_ms, unchanged_ms: 0 };
    let token = store.submit(|token| StoreRequest::Tombstones { token, range });
    store.settle();
    store.outcome(token).tombstones.expect("it is answered").expect("the index is whole")
}

/// All tombstones, found in pages of two.
fn tombstones(store: &mut Store) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for partition in 0..PARTITIONS {
        let mut from = Some(KeyHash(0));
        while let Some(next) = from {
            let page = page(store, partition, next, 2);
            for key in page.keys {
                assert_eq!(key.partition, PartitionId(partition));
                assert!(key.key_hash() >= next, "pages ascend");
                let name = String::from_utf8(key.key.as_bytes().to_vec()).unwrap();
                assert!(found.insert(name), "each is named once");
            }
            from = page.next;
        }
    }
    found
}

fn names(numbers: impl Iterator<Item = u32>) -> BTreeSet<String> {
    numbers.map(|number| format!("k{number}")).collect()
}

#[test]
fn every_tombstone_is_listed_and_nothing_else_wherever_it_is() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    assert!(tombstones(&mut store).is_empty());
    for number in 0..60 {
        store.put(&format!("k{number}"), "x");
        store.settle();
    }
    assert!(tombstones(&mut store).is_empty());
    for number in (0..60).step_by(3) {
        delete(&mut store, &format!("k{number}"));
    }
    assert_eq!(tombstones(&mut store), names((0..60).step_by(3)), "most wait for the index");
    for number in (0..60).step_by(6) {
        store.put(&format!("k{number}"), "again");
    }
    store.settle();
    assert_eq!(tombstones(&mut store), names((3..60).step_by(6)));
    store.close();
    let mut store = open(&files, &disk, 2);
    assert_eq!(tombstones(&mut store), names((3..60).step_by(6)), "all are in the index");
    for number in (3..60).step_by(6) {
        store.remove(&format!("k{number}"));
    }
    store.settle();
    assert!(tombstones(&mut store).is_empty());
    delete(&mut store, "k1");
    assert_eq!(tombstones(&mut store), names(1..2), "a partition that was known to hold none");
}

#[test]
fn a_tombstone_is_removed_only_if_unchanged_and_never_returns() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    store.put("k", "old");
    delete(&mut store, "k");
    let tombstone = store.get_set("k").unwrap();
    store.put("k", "new");
    store.settle();
    let gc = |store: &mut Store, digest| {
        let (key, what) = (key("k"), Obsolete::Tombstone(digest));
        let token = store.submit(|token| StoreRequest::Collect { token, key, what });
        store.settle();
        store.outcome(token)
    };
    let refused = gc(&mut store, tombstone.digest()).refused;
    assert_eq!(refused, Some(StoreRefusal::Changed), "a later write");
    let live = store.get_set("k").unwrap();
    let refused = gc(&mut store, live.digest()).refused;
    assert_eq!(refused, Some(StoreRefusal::Changed), "what is live is no tombstone");
    assert_eq!(store.get("k"), ["new"]);

    delete(&mut store, "k");
    let tombstone = store.get_set("k").unwrap();
    assert!(gc(&mut store, tombstone.digest()).durable);
    assert_eq!(store.get_set("k"), None);
    assert_eq!(gc(&mut store, tombstone.digest()).refused, Some(StoreRefusal::Changed));
    // The old values are still in the log, and the index is lost.
    let files = files.crash(7);
    disk.crash(IndexDamage::Empty, 7);
    let mut store = open(&files, &disk, 2);
    assert_eq!(store.get_set("k"), None);
    assert!(tombstones(&mut store).is_empty());
}

#[test]
fn a_spent_entry_of_a_clock_goes_with_the_mark_on_its_actor() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    let mine = store.put("k", "mine");
    store.settle();
    let mine = store.outcome(mine).minted.expect("it is a write").dot;
    let (replaces, operation) = (Replaces::Latest, OperationId(7));
    let theirs = store.get_set("k").unwrap().mint(Actor(9), replaces, value("theirs"), operation);
    let set = EncodedSet::new(&theirs.unwrap().set);
    store.apply("k", StoreWrite::Merge { set });
    store.settle();
    let spent = store.get_set("k").unwrap().spent();
    assert_eq!(spent, [mine]);
    assert_eq!(tombstones(&mut store), BTreeSet::from(["k".to_owned()]), "it is worth a round");
    let gc = |store: &mut Store| {
        let (key, what) = (key("k"), Obsolete::Entries(spent.clone()));
        let token = store.submit(|token| StoreRequest::Collect { token, key, what });
        store.settle();
        store.outcome(token)
    };
    assert!(gc(&mut store).durable);
    assert_eq!(store.get_set("k").unwrap().clock().get(mine.actor), 0);
    assert_eq!(store.get("k"), ["theirs"]);
    assert!(tombstones(&mut store).is_empty());
    assert_eq!(gc(&mut store).refused, Some(StoreRefusal::Changed));
    let next = store.put("k", "next");
    store.settle();
    assert_ne!(store.outcome(next).minted.unwrap().dot.actor, mine.actor, "it would begin again");
}

#[test]
fn a_removed_record_is_not_listed_for_its_spent_clock_entries() {
    let mut store = open(&SimFiles::new(), &MemoryDisk::new(), 1);
    store.put("k0", "mine");
    let mine = store.get_set("k0").unwrap();
    let theirs = mine.mint(Actor(9), Replaces::Latest, value("theirs"), OperationId(7));
    store.apply("k0", StoreWrite::Merge { set: EncodedSet::new(&theirs.unwrap().set) });
    store.settle();
    assert_eq!(tombstones(&mut store), names(0..1));
    store.remove("k0");
    store.settle();
    assert!(tombstones(&mut store).is_empty());
}

#[test]
fn a_removal_that_a_full_disk_refuses_is_not_announced() {
    let files = SimFiles::new();
    let options = ShardOptions { compact_segments: 1_000, ..ShardOptions::small() };
    let mut store = Store::open(&files, &MemoryDisk::new(), options, 1).unwrap();
    store.put("k", "v");
    delete(&mut store, "k");
    let tombstone = store.get_set("k").unwrap();
    for name in names(0..1_200) {
        store.apply(&name, StoreWrite::Merge { set: tombstone.clone() });
        store.settle();
    }
    files.set_capacity(Some(files.used()));
    let is_refused = |name: &String| {
        let (key, what) = (key(name), Obsolete::Tombstone(tombstone.digest()));
        let token = store.submit(|token| StoreRequest::Collect { token, key, what });
        store.settle();
        let outcome = store.outcome(token);
        assert_eq!(outcome.collecting, outcome.refused.is_none(), "{outcome:?}");
        outcome.refused == Some(StoreRefusal::DiskFull)
    };
    assert!(names(0..1_200).iter().step_by(3).any(is_refused));
}

#[test]
fn a_queued_hint_is_reported_before_it_is_written() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    let hinted = key("k").in_space(Space::Hinted);
    let partition = hinted.partition;
    let hint_targets = |store: &mut Store, partition| {
        let class = ClassId(0);
        let token = store.submit(|token| StoreRequest::HintTargets { token, class, partition });
        store.outcome(token).hint_targets.expect("it is answered at once")
    };
    assert_eq!(hint_targets(&mut store, partition), (false, vec![]));
    let (hint, key) = (Some(Hint { targets: vec![NodeId(9)], spare: true }), hinted.clone());
    let write = update(Replaces::Latest, value("v"), 1);
    store.submit(|token| StoreRequest::Write { token, key, hint, write });
    assert_eq!(hint_targets(&mut store, partition), (true, vec![]), "its record is being read");
    store.settle();
    assert_eq!(hint_targets(&mut store, partition), (true, vec![NodeId(9)]));
    let other = PartitionId((partition.0 + 1) % PARTITIONS);
    assert_eq!(hint_targets(&mut store, other), (false, vec![]));
}

#[test]
fn what_has_expired_is_listed_no_more_and_later_found_with_the_tombstones() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    let scan = |store: &mut Store| {
        let range = ScanRange {
            space: Space::Owned,
            class: ClassId(0),
            partitions: (0..PARTITIONS).map(PartitionId).collect(),
            bucket: key("k").bucket,
            prefix: bytes::Bytes::new(),
            after: None,
            limit: 9,
            wanted: Wanted::Keys,
            unexpired_only: true,
            delimiter: Default::default(),
            digests: false,
            live_only: false,
            current_only: false,
        };
        let token = store.submit(|token| StoreRequest::Scan { token, range });
        store.settle();
        let page =
            store.outcome(token).scanned.expect("it is answered").expect("the index is whole");
        page.keys.iter().map(|key| key.values).collect::<Vec<u16>>()
    };
    let expiring = |text: &str, expires_at_ms| Change::Value {
        bytes: bytes::Bytes::copy_from_slice(text.as_bytes()),
        expires_at_ms: Some(expires_at_ms),
    };
    store.apply("k", update(Replaces::Nothing, expiring("soon", 5_000), 1));
    store.apply("k", update(Replaces::Nothing, expiring("later", 9_000), 2));
    store.settle();
    for is_open_again in [false, true] {
        for (wall_ms, values, is_found) in [
            (1, 2, false),
            (5_000, 1, false),
            (9_000, 0, false),
            (9_999, 0, false),
            (10_000, 0, true),
        ] {
            store.now.wall_ms = wall_ms;
            assert_eq!(scan(&mut store), [values], "{wall_ms}");
            assert_eq!(!tombstones(&mut store).is_empty(), is_found, "{wall_ms}");
        }
        if !is_open_again {
            store.close();
            store = open(&files, &disk, 2);
        }
    }
}

#[test]
fn a_value_that_is_written_after_its_expiry_waits_by_the_monotonic_clock() {
    const UNCHANGED_MS: u64 = 500;
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    let is_listed = |store: &mut Store| {
        let RecordKey { class, partition, .. } = key("k");
        let (from, unchanged_ms) = (KeyHash(0), UNCHANGED_MS);
        let range =
            TombstoneRange { class, partition, from, limit: 9, expired_ms: 0, unchanged_ms };
        let token = store.submit(|token| StoreRequest::Tombstones { token, range });
        store.settle();
        !store.outcome(token).tombstones.unwrap().unwrap().keys.is_empty()
    };
    store.now.wall_ms = 3_600_000;
    let expired = Change::Value { bytes: bytes::Bytes::from_static(b"v"), expires_at_ms: Some(1) };
    store.apply("k", update(Replaces::Nothing, expired, 1));
    store.settle();
    for is_open_again in [false, true] {
        assert!(!is_listed(&mut store), "{is_open_again}");
        store.now.wall_ms += 3_600_000;
        assert!(!is_listed(&mut store), "{is_open_again}");
        store.now.mono_ns += UNCHANGED_MS * 1_000_000;
        assert!(is_listed(&mut store), "{is_open_again}");
        store.close();
        store = open(&files, &disk, 2);
        store.now.wall_ms = 3_600_000;
    }
}
