//! Paging through a partition returns every record exactly once, including tombstones.

use std::collections::BTreeMap;

use kvorum_antientropy::walk::Held;
use kvorum_protocol::{Change, EncodedSet, RecordKey, Replaces, SetDigest};
use kvorum_ring::{ClassId, PartitionId};
use kvorum_store::memory_index::{IndexDamage, MemoryDisk};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    Fetch, Named, RecordsPage, RecordsRange, ShardOptions, StoreRequest, StoreWrite, limits,
};

use crate::scrub::{flip, place, reopened};
use crate::support::{self, Store, key, update};

fn page(store: &mut Store, partition: u32, after: Option<Named>) -> RecordsPage {
    let (class, partition, through) = (ClassId(0), PartitionId(partition), None);
    list(store, RecordsRange { class, partition, after, through }, Fetch::Lacking(Held::default()))
}

fn list(store: &mut Store, range: RecordsRange, fetch: Fetch) -> RecordsPage {
    let ahead = vec![(range.class, range.partition)];
    let token = store.submit(|token| StoreRequest::Records { token, range, fetch, ahead });
    store.settle();
    store.outcome(token).records.expect("a page").expect("it can be read")
}

/// All records of the store, and the number of pages.
fn walked(store: &mut Store) -> (BTreeMap<RecordKey, EncodedSet>, usize) {
    let (mut all, mut pages) = (BTreeMap::new(), 0);
    for partition in 0..support::trees::PARTITIONS {
        let mut after = None;
        loop {
            let RecordsPage { records, through, .. } = page(store, partition, after);
            pages += 1;
            for (key, set) in records {
                assert!(all.insert(key, set).is_none(), "each comes once");
            }
            after = through;
            if after.is_none() {
                break;
            }
        }
    }
    (all, pages)
}

#[test]
fn pages_hold_everything_once_wherever_it_is() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let options = ShardOptions { segment_bytes: 1 << 20, ..ShardOptions::small() };
    let mut store = Store::open(&files, &disk, options.clone(), 1).unwrap();
    let keys = 5 * limits::RECORDS_KEYS;
    let name = |number: usize| format!("k{number}");
    for number in 0..keys {
        store.put(&name(number), "old");
        store.settle();
    }
    store.close();
    drop(store);
    // These writes stay in the backlog, and the index has older versions of some keys.
    let mut store = Store::open(&files, &disk, options, 2).unwrap();
    store.apply(&name(3), update(Replaces::Latest, Change::Delete, 1 << 100));
    store.put(&name(4), "new");
    store.put("another", "new");
    store.settle();
    let (all, pages) = walked(&mut store);
    assert_eq!(all.len(), keys + 1);
    assert!(pages > support::trees::PARTITIONS as usize, "it takes more than one");
    assert!(all[&key(&name(3))].is_tombstone());
    assert_eq!(support::texts(&all[&key(&name(4))]), ["new"]);
    assert_eq!(support::texts(&all[&key("another")]), ["new"]);
    assert_eq!(support::texts(&all[&key(&name(5))]), ["old"]);
}

#[test]
fn a_page_of_large_records_is_short_and_ends_where_it_is_told() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let options = ShardOptions { pending_bytes: 1 << 30, ..ShardOptions::default() };
    let mut store = Store::open(&files, &disk, options, 1).unwrap();
    let text = "v".repeat(limits::RECORDS_BYTES / 2);
    for number in 0..40 {
        store.put(&format!("k{number}"), &text);
        store.settle();
    }
    let first = page(&mut store, 0, None);
    assert_eq!(first.records.len(), 2, "as many as fit, and the one that is over");
    let (class, partition, after) = (ClassId(0), PartitionId(0), None);
    let range = RecordsRange { class, partition, after, through: first.through.clone() };
    let again = list(&mut store, range, Fetch::Lacking(Held::default()));
    assert_eq!((again.records, again.through), (first.records, None), "all that was asked for");
}

/// The page of the only key in `reopened(1)`.
fn only_page(store: &mut Store, fetch: Fetch) -> RecordsPage {
    let RecordKey { class, partition, .. } = key("k0");
    list(store, RecordsRange { class, partition, after: None, through: None }, fetch)
}

#[test]
fn only_records_that_a_peer_lacks_are_read() {
    let (_, _, mut store) = reopened(1);
    let listed = only_page(&mut store, Fetch::Digests);
    assert_eq!((listed.digests.len(), listed.read_bytes), (1, 0));
    let held = |digest| Fetch::Lacking(Held::new([(key("k0").key_hash(), digest)].into_iter()));
    assert_eq!(only_page(&mut store, held(listed.digests[0].digest)), listed);
    let sent = only_page(&mut store, held(SetDigest([0; 16])));
    assert_eq!(sent.records[0].1.digest(), listed.digests[0].digest);
}

#[test]
fn a_fingerprint_follows_every_change_and_does_not_depend_on_indexing() {
    let (files, disk, mut store) = reopened(40);
    let changes: [fn(&mut Store) -> _; 3] = [
        |store| store.put("k0", "new"),
        |store| store.apply("k0", update(Replaces::Latest, Change::Delete, 1 << 100)),
        |store| store.remove("k0"),
    ];
    let mut earlier = only_page(&mut store, Fetch::Digests).fingerprints;
    for (change, seed) in changes.into_iter().zip(3..) {
        change(&mut store);
        store.settle();
        let unindexed = only_page(&mut store, Fetch::Digests).fingerprints;
        assert!(unindexed[0].is_some() && !earlier.contains(&unindexed[0]));
        store.close();
        store = Store::open(&files, &disk, ShardOptions::small(), seed).unwrap();
        assert_eq!(only_page(&mut store, Fetch::Digests).fingerprints, unindexed);
        earlier.extend(unindexed);
    }
}

#[test]
fn a_corrupt_record_is_found_among_adjacent_ones_that_are_read_at_once() {
    let names = (0..).map(|number| format!("k{number}"));
    let names: Vec<_> =
        names.filter(|it| key(it).partition == key("k0").partition).take(5).collect();
    for (corrupt, value) in names.iter().flat_map(|name| [(name, "odd"), (name, "even")]) {
        let (files, disk) = (SimFiles::new(), MemoryDisk::new());
        let mut store = Store::open(
            &files,
            &disk,
            ShardOptions { segment_bytes: 1 << 20, ..ShardOptions::small() },
            1,
        )
        .unwrap();
        for name in &names {
            store.put(name, value);
        }
        store.close();
        let mut store = Store::open(&files, &disk, ShardOptions::small(), 2).unwrap();
        let mut intact = only_page(&mut store, Fetch::Verified).digests;
        intact.retain(|it| it.key != key(corrupt));
        flip(&files, place(&disk, &key(corrupt)), "main");
        let page = only_page(&mut store, Fetch::Verified);
        assert_eq!((page.digests.len(), page.damaged), (4, vec![key(corrupt)]));
        assert!(page.digests.iter().zip(intact).all(|(found, it)| found.digest == it.digest));
    }
}

#[test]
fn a_corrupt_record_that_is_not_indexed_yet_is_found_and_written_again() {
    let written = || {
        let (files, disk) = (SimFiles::new(), MemoryDisk::new());
        let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
        store.put("k0", "value");
        store.settle();
        (files, disk, store)
    };
    // The index of an equal store, once it is closed, tells where the record is.
    let (_, indexed, mut twin) = written();
    twin.close();
    let (files, disk, mut store) = written();
    assert_eq!(disk.entry(&key("k0").to_index_bytes()), None);
    flip(&files, place(&indexed, &key("k0")), "main");
    let page = only_page(&mut store, Fetch::Verified);
    assert_eq!((page.digests, page.damaged), (vec![], vec![key("k0")]));
    assert_eq!(only_page(&mut store, Fetch::Verified).digests.len(), 1);
    store.close();
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 2).unwrap();
    assert_eq!(store.get("k0"), ["value"]);
}

#[test]
fn the_index_is_not_trusted_during_a_rebuild_or_after_damage_was_found() {
    let suspicions: [fn(_) -> _; 2] = [
        |token| StoreRequest::BeginRebuilding { token },
        |token| StoreRequest::Read { token, key: key("k0") },
    ];
    for suspicion in suspicions {
        let (files, disk, mut store) = reopened(1);
        flip(&files, place(&disk, &key("k0")), "main");
        assert_eq!(only_page(&mut store, Fetch::Digests).digests.len(), 1);
        store.submit(suspicion);
        store.settle();
        let page = only_page(&mut store, Fetch::Digests);
        assert_eq!((page.digests, page.damaged), (vec![], vec![key("k0")]));
        assert_eq!(page.fingerprints, [None]);
    }
}

#[test]
fn a_corrupt_record_still_counts_as_a_value_after_an_index_rebuild() {
    for has_older_record in [false, true] {
        let (files, disk, mut store) = reopened(1);
        if has_older_record {
            store.put("k0", "newest");
        }
        store.close();
        drop(store);
        flip(&files, place(&disk, &key("k0")), "main");
        disk.crash(IndexDamage::Empty, 1);
        let mut store = Store::open(&files, &disk, ShardOptions::small(), 3).unwrap();
        store.settle();
        assert_eq!(only_page(&mut store, Fetch::Digests).damaged_values, [key("k0")]);
    }
}

#[test]
fn a_record_is_released_by_its_digest_in_the_index_and_stays_removed() {
    for is_same in [false, true] {
        let (files, disk, mut store) = reopened(1);
        let mut digest = only_page(&mut store, Fetch::Digests).digests[0].digest;
        match is_same {
            // Reading the record would fail now.
            true => flip(&files, place(&disk, &key("k0")), "main"),
            false => digest.0[0] ^= 1,
        }
        store.at_once = true;
        let token = store.submit(|token| StoreRequest::Release {
            token,
            key: key("k0"),
            digest,
            kept_for: Vec::new(),
        });
        store.settle();
        assert_eq!(store.outcome(token).durable, is_same);
        store.close();
        drop(store);
        let mut store = Store::open(&files, &disk, ShardOptions::small(), 3).unwrap();
        assert_eq!(store.get("k0").is_empty(), is_same);
    }
}

#[test]
fn a_record_is_overwritten_unread_only_if_it_is_the_superseded_one() {
    let mut other =
        Store::open(&SimFiles::new(), &MemoryDisk::new(), ShardOptions::small(), 9).unwrap();
    other.apply("k0", update(Replaces::Latest, support::value("new"), 99));
    let set = other.get_set("k0").unwrap();
    for is_same in [false, true] {
        let (files, disk, mut store) = reopened(1);
        let own = only_page(&mut store, Fetch::Digests).digests[0].digest;
        let base = if is_same { own } else { set.digest() };
        store.at_once = true;
        // The two records are concurrent, so a store that reads its own keeps both values.
        let token = store.apply("k0", StoreWrite::Supersede { set: set.clone(), base });
        store.settle();
        assert!(store.outcome(token).durable);
        store.close();
        drop(store);
        let mut store = Store::open(&files, &disk, ShardOptions::small(), 3).unwrap();
        assert!(store.get("k0").contains(&"new".to_owned()));
        assert_eq!(store.get("k0").len(), if is_same { 1 } else { 2 });
    }
}

#[test]
fn a_record_is_released_only_as_its_owners_have_it() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
    let release = |store: &mut Store, set: &EncodedSet| {
        let (key, digest) = (key("k"), set.digest());
        let token = store.submit(|token| StoreRequest::Release {
            token,
            key,
            digest,
            kept_for: Vec::new(),
        });
        store.settle();
        store.outcome(token).durable
    };
    let [old, new] = ["old", "new"].map(|text| {
        store.put("k", text);
        store.get_set("k").unwrap()
    });
    assert!(!release(&mut store, &old));
    assert_eq!(store.get("k"), ["new"]);
    assert!(release(&mut store, &new));
    assert!(walked(&mut store).0.is_empty());
}

#[test]
fn a_sync_waits_for_what_was_applied_before() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
    store.put("k", "old");
    store.settle();
    let put = store.put("k", "new");
    let sync = store.submit(|token| StoreRequest::Sync { token });
    assert!(store.outcome(put).applied.is_some() && !store.outcome(sync).durable);
    store.settle();
    assert!(store.outcome(sync).durable);
}
