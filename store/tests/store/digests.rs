//! Digests served from the index without reading the record, and the index's memory limit.

use kvorum_protocol::{Change, Replaces};
use kvorum_store::limits::{COPIED_AHEAD, KEY_BYTES};
use kvorum_store::memory_index::MemoryDisk;
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    Index, IndexBatch, IndexEntry, IndexOpener, Job, ReadError, ShardOptions, StoreRefusal,
    StoreRequest, StoreWrite, Upkeep,
};

use crate::support::{Store, key, update};

/// A store that was closed with five keys, so that they are in the index alone.
fn closed() -> (SimFiles, MemoryDisk) {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = open(&files, &disk, 1);
    for number in 0..5 {
        store.put(&format!("k{number}"), "old");
        store.settle();
    }
    store.close();
    (files, disk)
}

fn open(files: &SimFiles, disk: &MemoryDisk, seed: u64) -> Store {
    Store::open(files, disk, ShardOptions::small(), seed).unwrap()
}

#[test]
fn a_digest_brings_nothing_into_the_table_and_is_that_of_the_newest_version() {
    let (files, disk) = closed();
    let mut store = open(&files, &disk, 2);
    let (old, _) = store.digest("k1");
    assert_eq!(store.opened.shard.stats().table_keys, 0);
    assert_eq!(old, Ok(store.get_set("k1").map(|set| set.digest())));
    assert_eq!(store.digest("absent"), (Ok(None), false));
    store.put("k1", "new");
    store.check_digest("k1").unwrap();
    store.remove("k2");
    assert_eq!(store.digest("k2"), (Ok(None), false));
}

#[test]
fn a_write_that_comes_while_a_digest_is_looked_up_keeps_its_place_in_the_order() {
    let (files, disk) = closed();
    let mut store = open(&files, &disk, 2);
    let (old, _) = store.digest("k1");
    let before = store.submit(|token| StoreRequest::Digest { token, key: key("k1") });
    let job = store.poll_job().unwrap();
    let write = store.put("k1", "new");
    let after = store.submit(|token| StoreRequest::Digest { token, key: key("k1") });
    store.run(job);
    store.settle();
    let new = store.outcome(write).applied.map(|set| set.digest());
    assert_eq!(
        [before, after].map(|token| store.outcome(token).digest),
        [Some(old), Some(Ok(new))]
    );
    assert_eq!(store.get("k1"), ["new"], "it has replaced what it had to read");
}

#[test]
fn known_corruption_and_the_resulting_doubt_are_reported_across_restarts() {
    let (files, disk) = closed();
    let mut store = open(&files, &disk, 2);
    let set = store.get_set("k0").unwrap();
    let place = store.opened.shard.place_of(&key("k0")).unwrap();
    store.close();
    let first =
        kvorum_store::Files::list(&files).unwrap().into_iter().find(|name| name.ends_with(".main"));
    assert!(files.flip(&first.unwrap(), u64::from(place.offset) + 40, 1));
    let mut store = open(&files, &disk, 3);
    assert_eq!(store.digest("k0"), (Ok(Some(set.digest())), false), "it was the newest version");
    store.submit(|token| StoreRequest::Read { token, key: key("k0") });
    store.settle();
    for number in 0..60 {
        // These writes evict `k0` from the table.
        store.put(&format!("other{number}"), "value");
        store.pass_ms(100);
    }
    assert_eq!(store.opened.shard.place_of(&key("k0")), None);
    assert_eq!(store.digest("k0").0, Err(ReadError::Damaged));
    store.apply("k0", StoreWrite::Merge { set: set.clone() });
    store.close();
    let mut store = open(&files, &disk, 4);
    assert_eq!(store.digest("k0"), (Ok(Some(set.digest())), true));
}

#[test]
fn a_stale_place_in_the_index_is_damage_and_never_an_older_value() {
    for at_once in [false, true] {
        let (files, mut disk) = closed();
        let name = key("k1").to_index_bytes();
        let stale = disk.open().unwrap().get(&name).unwrap().unwrap().location;
        let mut store = open(&files, &disk, 2);
        store.put("k1", "new");
        store.close();
        let index = disk.open().unwrap();
        let entry = IndexEntry { location: stale, ..index.get(&name).unwrap().unwrap() };
        let (changes, sentinel) =
            (vec![(name.into(), Some(entry))], index.sentinel().unwrap().unwrap());
        index.apply(&IndexBatch { changes, sentinel }).unwrap();
        let mut store = open(&files, &disk, 3);
        store.at_once = at_once;
        let read = store.submit(|token| StoreRequest::Read { token, key: key("k1") });
        store.settle();
        assert_eq!(store.outcome(read).read, Some(Err(ReadError::Damaged)));
    }
}

#[test]
fn keys_that_were_written_once_are_fed_early_and_those_written_again_wait() {
    let options = ShardOptions { fed_early: 4, checkpoint_bytes: 1 << 20, ..ShardOptions::small() };
    let mut store = Store::open(&SimFiles::new(), &MemoryDisk::new(), options, 1).unwrap();
    store.at_once = true;
    let mut backlogs = Vec::new();
    for number in 0..8 {
        store.put(&format!("k{}", number % 4), "value");
        store.settle();
        backlogs.push(store.opened.shard.stats().index_backlog);
    }
    assert_eq!(backlogs, [1, 2, 3, 0, 1, 2, 3, 4]);
}

#[test]
fn a_copy_pauses_while_the_indexer_is_behind_and_other_writes_continue() {
    let options = ShardOptions {
        fed_early: 2,
        checkpoint_bytes: 1 << 20,
        table_bytes: 1 << 20,
        ..ShardOptions::small()
    };
    let mut store = Store::open(&SimFiles::new(), &MemoryDisk::new(), options, 1).unwrap();
    store.put("source", "value");
    let set = store.get_set("source").unwrap();
    let mut index_job = None;
    let mut copy = |store: &mut Store, number: usize| {
        let token = store.apply(&format!("k{number}"), StoreWrite::Copy { set: set.clone() });
        while let Some(job) = store.poll_job() {
            match job {
                Job::Index(_) => index_job = Some(job),
                job => store.run(job),
            }
        }
        store.outcome(token)
    };
    let accepted = (0..30).take_while(|number| copy(&mut store, *number).durable).count();
    assert!((2 * COPIED_AHEAD..20).contains(&accepted), "{accepted}");
    assert!(matches!(copy(&mut store, accepted).refused, Some(StoreRefusal::Overloaded { .. })));

    let put = store.put("client", "value");
    store.settle();
    assert!(store.outcome(put).durable);

    store.run(index_job.unwrap());
    store.settle();
    let resumed = store.apply("resumed", StoreWrite::Copy { set });
    store.settle();
    assert!(store.outcome(resumed).durable);
}

#[test]
fn without_memory_clients_get_no_new_keys_and_everything_else_continues() {
    let (files, disk) = closed();
    let options = ShardOptions { index_limit_bytes: 6 * KEY_BYTES, ..ShardOptions::small() };
    let mut store = Store::open(&files, &disk, options, 2).unwrap();
    let set = store.get_set("k0").unwrap();
    let tokens = ["sixth", "seventh"].map(|name| store.put(name, "value"));
    store.settle();
    assert_eq!(
        tokens.map(|token| store.outcome(token).refused),
        [None, Some(StoreRefusal::MemoryFull)]
    );
    assert!(store.get("seventh").is_empty());
    let others = [
        store.put("k1", "new"),
        store.apply("k2", update(Replaces::Latest, Change::Delete, 99)),
        store.apply("from another node", StoreWrite::Merge { set }),
    ];
    store.settle();
    assert_eq!(others.map(|token| store.outcome(token).durable), [true; 3]);
    assert_eq!(store.opened.shard.stats().index_bytes, 7 * KEY_BYTES);
}

#[test]
fn removed_keys_free_their_memory_also_across_a_restart_and_among_live_ones() {
    // As in production, only a purge compacts so small a log.
    let options = ShardOptions {
        index_limit_bytes: 200 * KEY_BYTES,
        segment_bytes: 16 << 10,
        compact_segments: 1_000,
        ..ShardOptions::small()
    };
    for (removed, restarts) in [(200, false), (40, false), (40, true), (5, false)] {
        let (files, disk) = (SimFiles::new(), MemoryDisk::new());
        let mut store = Store::open(&files, &disk, options.clone(), 1).unwrap();
        for number in 0..200 {
            store.put(&format!("k{number}"), &"v".repeat(if number == 7 { 66_000 } else { 100 }));
            store.settle();
        }
        let refused = store.put("new", "v");
        store.settle();
        assert_eq!(store.outcome(refused).refused, Some(StoreRefusal::MemoryFull));
        let is_removed = |number: u64| number.is_multiple_of(200 / removed);
        store.opened.shard.keep_up(store.now, Upkeep { compacts: false, ..Upkeep::default() });
        for number in (0..200).filter(|number| is_removed(*number)) {
            store.remove(&format!("k{number}"));
            store.settle();
        }
        if restarts {
            store.close();
            store = Store::open(&files, &disk, options.clone(), 2).unwrap();
        }
        store.opened.shard.keep_up(store.now, Upkeep::default());
        (0..20).for_each(|_| store.pass_ms(options.checkpoint_ms));
        // A few markers are not worth the work.
        let left = if removed == 5 { 200 } else { 200 - removed };
        assert_eq!(store.opened.shard.stats().index_bytes, left * KEY_BYTES, "{removed}");
        let mut rebuilt =
            Store::open(&files.crash(1), &MemoryDisk::new(), options.clone(), 3).unwrap();
        for number in 0..200 {
            assert_eq!(rebuilt.get(&format!("k{number}")).is_empty(), is_removed(number));
        }
    }
}
