//! A read in log order returns the newest records of the wanted partitions, and no superseded one.

use kvorum_antientropy::stream::{LogRange, PartitionSet};
use kvorum_protocol::RecordKey;
use kvorum_ring::{ClassId, PartitionId};
use kvorum_store::{LogPage, StoreRequest};

use crate::scrub::{flip, place, reopened};
use crate::support::{Store, key, texts};

const KEYS: usize = 150;

fn range(partitions: &[u32], share: u32, shares: u32) -> LogRange {
    let partitions: Vec<_> = partitions.iter().map(|it| (ClassId(0), PartitionId(*it))).collect();
    LogRange { partitions: PartitionSet::new(&partitions), share, shares, from: None }
}

/// All pages of the log, read in three shares.
fn pages(store: &mut Store, partitions: &[u32]) -> Vec<LogPage> {
    let mut pages = Vec::new();
    for share in 0..3 {
        let mut next = Some(range(partitions, share, 3));
        while let Some(range) = next {
            let token = store.submit(|token| StoreRequest::Log { token, range: range.clone() });
            store.settle();
            let page = store.outcome(token).log.unwrap();
            next = page.next.map(|from| LogRange { from: Some(from), ..range });
            pages.push(page);
        }
    }
    pages
}

fn values(pages: &[LogPage]) -> Vec<(RecordKey, Vec<String>)> {
    let records = pages.iter().flat_map(|page| &page.records);
    let mut values: Vec<_> = records.map(|(key, set)| (key.clone(), texts(set))).collect();
    values.sort();
    values
}

#[test]
fn the_shares_hold_each_newest_record_of_the_wanted_partitions_once() {
    let (_, _, mut store) = reopened(KEYS);
    store.put("k1", "unindexed");
    store.remove("k2");
    store.put("k3", &"larger than one read ".repeat(250));
    store.settle();
    for wanted in [&[0, 1, 2, 3][..], &[1, 3], &[0]] {
        let streamed = values(&pages(&mut store, wanted));
        let names = (0..KEYS).map(|number| format!("k{number}"));
        let mut expected: Vec<_> = names.map(|name| (key(&name), store.get(&name))).collect();
        expected.retain(|(key, values)| wanted.contains(&key.partition.0) && !values.is_empty());
        expected.sort();
        assert_eq!(streamed, expected);
    }
}

#[test]
fn a_corrupt_record_is_reported_and_only_that_one_is_skipped() {
    for corrupt in ["k0", "k77", "k149"] {
        let (files, disk, mut store) = reopened(KEYS);
        let is_damaged = |store: &mut Store| pages(store, &[]).iter().any(|page| page.is_damaged);
        assert!(!is_damaged(&mut store));
        flip(&files, place(&disk, &key(corrupt)), "main");
        assert!(is_damaged(&mut store));
        let streamed = values(&pages(&mut store, &[0, 1, 2, 3]));
        assert_eq!(streamed.len(), KEYS - 1);
        assert!(streamed.iter().all(|(other, _)| *other != key(corrupt)));
    }
}

#[test]
fn a_removal_that_is_indexed_while_the_reader_works_still_hides_its_record() {
    let (_, _, mut store) = reopened(KEYS);
    store.remove("k0");
    store.settle();
    let token =
        store.submit(|token| StoreRequest::Log { token, range: range(&[0, 1, 2, 3], 0, 1) });
    let job = store.poll_job().unwrap();
    let done = store.work(job);
    // Without the pin, these writes would evict the marker.
    for number in 0..60 {
        store.put(&format!("other{number}"), "value");
        store.settle();
        store.pass_ms(500);
    }
    store.opened.shard.complete(store.now, done);
    store.collect();
    let streamed = values(&[store.outcome(token).log.unwrap()]);
    let has = |name| streamed.iter().any(|(other, _)| *other == key(name));
    assert!(has("k1") && !has("k0"));
}
