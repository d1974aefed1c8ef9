//! Reads of a record without its largest value.

use kvorum_store::limits::LEFT_OUT_VALUE_BYTES;
use kvorum_store::memory_index::MemoryDisk;
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{Files, Location, ReadError, ShardOptions, StoreRequest};

use crate::support::{Outcome, Store, key};

const VALUE_BYTES: usize = LEFT_OUT_VALUE_BYTES + 1;

fn open(files: &SimFiles, disk: &MemoryDisk) -> Store {
    let options = ShardOptions { segment_bytes: 1 << 16, ..ShardOptions::small() };
    let mut store = Store::open(files, disk, options, 1).unwrap();
    store.at_once = false;
    store
}

/// A closed store with one large record.
fn closed() -> (SimFiles, MemoryDisk, Location) {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk);
    store.put("photo", &"x".repeat(VALUE_BYTES));
    store.settle();
    let place = store.opened.shard.place_of(&key("photo")).unwrap();
    store.close();
    (files, disk, place)
}

fn flip(files: &SimFiles, place: Location, offset: u32) {
    let mut names = files.list().unwrap().into_iter();
    let segment = names.find(|it| it.starts_with(&format!("{}.main", place.segment))).unwrap();
    assert!(files.flip(&segment, u64::from(place.offset + offset), 1));
}

fn read_head(store: &mut Store) -> Outcome {
    let token = store.submit(|token| StoreRequest::ReadHead { token, key: key("photo") });
    store.settle();
    store.outcome(token)
}

#[test]
fn a_head_has_the_metadata_and_does_not_depend_on_the_value() {
    let (files, disk, place) = closed();
    let whole = open(&files.snapshot(), &MemoryDisk::new()).get_set("photo").unwrap();
    flip(&files, place, place.length / 2);
    let mut store = open(&files, &disk);
    let head = read_head(&mut store).head.unwrap();
    let (dot, version) = &whole.versions()[0];
    assert_eq!((head.digest, head.left_out), (whole.digest(), (*dot, VALUE_BYTES as u32)));
    assert_eq!(head.set.versions()[0].1.operation, version.operation);
    assert_eq!(store.opened.shard.stats().table_keys, 0, "an incomplete record is not cached");
}

#[test]
fn a_corrupt_head_is_reported_as_corruption() {
    for from_end in [false, true] {
        let (files, disk, place) = closed();
        flip(&files, place, if from_end { place.length - 2 } else { 60 });
        let outcome = read_head(&mut open(&files, &disk));
        assert_eq!((outcome.head, outcome.read), (None, Some(Err(ReadError::Damaged))));
    }
}

#[test]
fn a_write_that_comes_while_a_head_is_read_gets_the_whole_record() {
    let (files, disk, _) = closed();
    let mut store = open(&files, &disk);
    let before = store.submit(|token| StoreRequest::ReadHead { token, key: key("photo") });
    let job = store.poll_job().unwrap();
    let read = store.submit(|token| StoreRequest::Read { token, key: key("photo") });
    store.put("photo", "new");
    store.run(job);
    store.settle();
    assert!(store.outcome(before).head.is_some());
    let old = store.outcome(read).read.unwrap().unwrap().unwrap();
    assert_eq!(old.value_bytes(), VALUE_BYTES);
    assert_eq!(read_head(&mut store).read.unwrap().unwrap().unwrap().value_bytes(), 3);
}
