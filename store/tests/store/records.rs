//! Paging through a partition returns every record exactly once, including tombstones.

use std::collections::BTreeMap;

use kvorum_protocol::{Change, EncodedSet, RecordKey, Replaces};
use kvorum_ring::{ClassId, PartitionId};
use kvorum_store::memory_index::MemoryDisk;
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{Named, RecordsPage, RecordsRange, ShardOptions, StoreRequest, limits};

use crate::support::{self, Store, key, update};

fn page(store: &mut Store, partition: u32, after: Option<Named>) -> RecordsPage {
    let (class, partition, through) = (ClassId(0), PartitionId(partition), None);
    let range = RecordsRange { class, partition, after, through };
    let token = store.submit(|token| StoreRequest::Records { token, range });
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
    let token = store.submit(|token| StoreRequest::Records { token, range });
    store.settle();
    let again = store.outcome(token).records.unwrap().unwrap();
    assert_eq!((again.records, again.through), (first.records, None), "all that was asked for");
}

#[test]
fn a_record_is_released_only_as_its_owners_have_it() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
    let release = |store: &mut Store, set: &EncodedSet| {
        let (key, digest) = (key("k"), set.digest());
        let token = store.submit(|token| StoreRequest::Release { token, key, digest });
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
