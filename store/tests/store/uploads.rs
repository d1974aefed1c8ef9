//! Uploads of large values, which the store tracks as entries in the key's record.

use bytes::Bytes;
use kvorum_protocol::{
    Actor, Change, Coding, ContentHash, Dot, Finish, Manifest, Part, PartId, Replaces, Space,
    Upload,
};
use kvorum_ring::{ClassId, KeyHash, PartitionId};
use kvorum_store::memory_index::MemoryDisk;
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{ScanRange, ShardOptions, StoreRefusal, StoreRequest, TombstoneRange, Wanted};

use crate::support::{Store, bucket, update, value};

const PARTITIONS: u32 = 4;

/// Enough parts that the value's size does not fit into 32 bits.
const PARTS: u32 = 100;

const BEGUN_MS: u64 = 700;

fn open(files: &SimFiles, disk: &MemoryDisk, seed: u64) -> Store {
    Store::open(files, disk, ShardOptions::small(), seed).unwrap()
}

/// Applies a write. Returns its dot, if one was minted, or the refusal.
fn write(
    store: &mut Store,
    name: &str,
    (replaces, change): (Replaces, Change),
    operation: u128,
) -> Result<Option<Dot>, StoreRefusal> {
    let token = store.apply(name, update(replaces, change, operation));
    store.settle();
    let outcome = store.outcome(token);
    match outcome.refused {
        Some(reason) => Err(reason),
        None => Ok(outcome.minted.map(|minted| minted.dot)),
    }
}

fn begin(store: &mut Store, name: &str, operation: u128) -> Actor {
    let change = Change::Begin { begun_ms: BEGUN_MS };
    let dot = write(store, name, (Replaces::Nothing, change), operation).unwrap().unwrap();
    assert_eq!(dot.counter, 1);
    dot.actor
}

fn finish(upload: Actor) -> (Replaces, Change) {
    let coding = Coding { data: 4, parity: 2, piece_bytes: 4 << 20 };
    let (partition, length, hash) = (PartitionId(1), 64 << 20, ContentHash([7; 16]));
    let part = |id| Part { id: PartId(id), partition, coding, length, hash };
    let manifest = Manifest { parts: (0..PARTS.into()).map(part).collect() };
    (Replaces::Latest, Change::Finish(Box::new(Finish { upload, manifest, expires_at_ms: None })))
}

/// Scans all keys. Returns each with its value count, value bytes and open uploads.
fn scan(store: &mut Store, wanted: Wanted) -> Vec<(String, u16, u64, Vec<Upload>)> {
    let range = ScanRange {
        space: Space::Owned,
        class: ClassId(0),
        partitions: (0..PARTITIONS).map(PartitionId).collect(),
        bucket: bucket(),
        prefix: Bytes::new(),
        after: None,
        limit: 100,
        wanted,
        unexpired_only: true,
        delimiter: Bytes::new(),
        digests: false,
        live_only: false,
        current_only: false,
    };
    let token = store.submit(|token| StoreRequest::Scan { token, range });
    store.settle();
    let page = store.outcome(token).scanned.unwrap().unwrap();
    let name = |key: &[u8]| String::from_utf8(key.to_vec()).unwrap();
    let keys = page.keys.into_iter();
    keys.map(|it| (name(it.key.as_bytes()), it.values, it.value_bytes, it.uploads)).collect()
}

fn tombstones(store: &mut Store) -> usize {
    let count = |partition| {
        let (class, partition, from) = (ClassId(0), PartitionId(partition), KeyHash(0));
        let range =
            TombstoneRange { class, partition, from, limit: 9, expired_ms: 0, unchanged_ms: 0 };
        let token = store.submit(|token| StoreRequest::Tombstones { token, range });
        store.settle();
        store.outcome(token).tombstones.unwrap().unwrap().keys.len()
    };
    (0..PARTITIONS).map(count).sum()
}

#[test]
fn an_open_upload_is_neither_a_value_nor_a_tombstone_before_and_after_a_restart() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    let expiring = Change::Value { bytes: Bytes::from_static(b"gone"), expires_at_ms: Some(5) };
    write(&mut store, "expired", (Replaces::Latest, expiring), 1).unwrap();
    write(&mut store, "value", (Replaces::Latest, value("here")), 2).unwrap();
    let names = ["alone", "expired", "finished", "value"];
    let uploads =
        [10, 11, 12, 13].map(|number| begin(&mut store, names[number - 10], number as u128));
    write(&mut store, "finished", finish(uploads[2]), 20).unwrap();
    let size = u64::from(PARTS) * (64 << 20);
    let open_in = |place: usize| vec![Upload { id: uploads[place], begun_ms: BEGUN_MS }];
    for seed in 2..4 {
        store.now.wall_ms = 1_000;
        let all = [
            ("alone".to_owned(), 0, 0, open_in(0)),
            ("expired".to_owned(), 0, 0, open_in(1)),
            ("finished".to_owned(), 1, size, Vec::new()),
            ("value".to_owned(), 1, 4, open_in(3)),
        ];
        assert_eq!(scan(&mut store, Wanted::Keys), all);
        let with_uploads = all.iter().filter(|key| !key.3.is_empty()).cloned();
        assert_eq!(scan(&mut store, Wanted::Uploads), with_uploads.collect::<Vec<_>>());
        assert_eq!(scan(&mut store, Wanted::Siblings), []);
        assert_eq!(tombstones(&mut store), 0);
        store.close();
        store = self::open(&files, &disk, seed);
    }
    // An aborted upload leaves a tombstone.
    let abort = (Replaces::Nothing, Change::Abort { upload: uploads[0] });
    write(&mut store, "alone", abort, 30).unwrap();
    assert_eq!(tombstones(&mut store), 1);
}

#[test]
fn an_upload_gets_a_new_actor_and_ordinary_writes_keep_theirs() {
    let mut store = open(&SimFiles::new(), &MemoryDisk::new(), 1);
    let put = || (Replaces::Latest, value("v"));
    let first = write(&mut store, "k", put(), 1).unwrap().unwrap();
    let upload = begin(&mut store, "k", 2);
    assert_ne!(begin(&mut store, "k", 2), upload, "begun again, it is another one");
    let second = write(&mut store, "k", put(), 3).unwrap().unwrap();
    let finished = write(&mut store, "k", finish(upload), 4).unwrap().unwrap();
    let third = write(&mut store, "k", put(), 5).unwrap().unwrap();
    assert_eq!([second, third], [2, 3].map(|counter| Dot::new(first.actor, counter)));
    assert_eq!(finished, Dot::new(upload, 2));
}

#[test]
fn ending_an_upload_is_idempotent() {
    let mut store = open(&SimFiles::new(), &MemoryDisk::new(), 1);
    let (one, other) = (begin(&mut store, "k", 1), begin(&mut store, "k", 2));
    assert!(write(&mut store, "k", finish(one), 3).unwrap().is_some());
    assert_eq!(write(&mut store, "k", finish(one), 3), Ok(None), "the same again");
    assert_eq!(write(&mut store, "k", finish(one), 4), Ok(None), "the same value");
    let abort = |upload| (Replaces::Nothing, Change::Abort { upload });
    assert_eq!(write(&mut store, "k", abort(one), 5), Err(StoreRefusal::NoSuchUpload));
    assert!(write(&mut store, "k", abort(other), 6).unwrap().is_some());
    assert_eq!(write(&mut store, "k", abort(other), 6), Ok(None));
    assert_eq!(write(&mut store, "k", finish(other), 7), Err(StoreRefusal::NoSuchUpload));
    assert_eq!(write(&mut store, "k", finish(Actor(9)), 8), Err(StoreRefusal::NoSuchUpload));
}
