//! Compaction keeps exactly the live records, removal markers last as long as needed, and a full disk refuses writes without stopping the
//! store.

use kvorum_protocol::{Change, Replaces, VersionEdit};
use kvorum_store::memory_index::{IndexDamage, MemoryDisk};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    File, Files, Job, Proposal, ShardOptions, StoreRefusal, StoreWrite, Token, Upkeep,
};

use crate::support::history::{History, Mix, Rng};
use crate::support::{Store, update, versioned};

fn open(files: &SimFiles, options: ShardOptions, seed: u64) -> Store {
    Store::open(files, &MemoryDisk::new(), options, seed).unwrap()
}

/// Writes `count` keys, each in its own batch.
fn fill(store: &mut Store, prefix: &str, count: usize, text: &str) {
    for number in 0..count {
        store.put(&format!("{prefix}{number}"), text);
        store.settle();
    }
}

/// Writes keys that are never overwritten, so that compaction has to move them.
fn write_kept_keys(store: &mut Store) {
    for number in 0..20 {
        store.put(&format!("kept{number}"), &format!("{number}"));
        store.settle();
    }
}

/// Writes a value on `peer` and submits its record to `store`, as replication does.
fn merge(store: &mut Store, peer: &mut Store, name: &str, text: &str) -> Token {
    let put = peer.put(name, text);
    peer.settle();
    store.apply(name, StoreWrite::Merge { set: peer.outcome(put).applied.unwrap() })
}

fn delete(store: &mut Store, name: &str, operation: u128) -> Token {
    store.apply(name, update(Replaces::Latest, Change::Delete, operation))
}

fn edit_version(store: &mut Store, name: &str, edit: VersionEdit) -> Token {
    let write = Some(versioned(Change::Edit(1, edit.into())));
    let proposal = Proposal {
        won: None,
        write,
        floor: Default::default(),
        bucket_revision: 0,
        wall_ms: 0,
        latest_ms: 0,
    };
    store.apply(name, StoreWrite::Vote { set: None, proposal: Some(proposal.into()) })
}

fn is_disk_full(store: &Store, token: Token) -> bool {
    store.outcome(token).refused == Some(StoreRefusal::DiskFull)
}

#[track_caller]
fn assert_durable(store: &mut Store, token: Token) {
    store.settle();
    let outcome = store.outcome(token);
    assert!(outcome.durable, "{outcome:?} {:?}", store.opened.shard.stats());
}

fn churn(store: &mut Store, rounds: usize) {
    for round in 0..rounds {
        store.put(&format!("churn{}", round % 5), &"c".repeat(200));
        store.settle();
        store.pass_ms(20);
    }
}

#[test]
fn overwriting_does_not_grow_the_log() {
    let mut store = open(&SimFiles::new(), ShardOptions::small(), 1);
    write_kept_keys(&mut store);
    churn(&mut store, 150);
    let early = store.opened.shard.stats();
    churn(&mut store, 600);
    let late = store.opened.shard.stats();
    assert!(late.moved > 0 && late.bytes > 4 * early.log_bytes, "{late:?}");
    assert!(
        late.log_bytes < 2 * early.log_bytes && late.segments <= early.segments + 1,
        "{early:?} {late:?}"
    );
    for number in 0..20 {
        assert_eq!(store.get(&format!("kept{number}")), [format!("{number}")]);
    }
    assert!(store.damage.is_empty(), "{:?}", store.damage);
}

#[test]
fn without_compaction_the_log_grows_until_the_disk_is_full_and_no_further() {
    let options = ShardOptions { max_segments: Some(40), ..ShardOptions::small() };
    let mut store = open(&SimFiles::new(), options, 1);
    store.opened.shard.keep_up(store.now, Upkeep { compacts: false, ..Upkeep::default() });
    write_kept_keys(&mut store);
    let mut most = 0;
    for round in 0..3_000 {
        let put = store.put(&format!("churn{}", round % 5), &"c".repeat(200));
        store.settle();
        assert!(store.outcome(put).durable, "write {round}: {:?}", store.opened.shard.stats());
        store.pass_ms(20);
        most = most.max(store.opened.shard.stats().segments);
    }
    assert!((30..=40).contains(&most), "{most} segments");
    assert_eq!(store.get("kept7"), ["7"]);
}

#[test]
fn compaction_causes_no_commit_delay_for_a_single_writer() {
    let hour_ns = 3_600_000_000_000;
    let options = ShardOptions { paced_entries: 4, pace_ns: hour_ns, ..ShardOptions::small() };
    let mut store = open(&SimFiles::new(), options, 1);
    write_kept_keys(&mut store);
    for round in 0..600 {
        let put = store.put(&format!("churn{}", round % 5), &"c".repeat(200));
        store.settle();
        assert!(store.outcome(put).durable, "write {round} waits");
        store.pass_ms(20);
    }
    let stats = store.opened.shard.stats();
    assert!(stats.moved > 20, "{stats:?}");
}

#[test]
fn what_was_removed_stays_removed_and_its_marker_goes_in_the_end() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
    for number in 0..15 {
        store.put(&format!("gone{number}"), &"g".repeat(100));
    }
    store.settle();
    for number in 0..15 {
        let removed = store.remove(&format!("gone{number}"));
        assert_durable(&mut store, removed);
    }
    for round in 0..8 {
        // Bulk segments are made and freed, too.
        store.put("churn", &"b".repeat(66_000));
        churn(&mut store, 60);
        // Whenever the index is lost, the rebuild finds the marker or nothing, but never the record.
        let (files, disk) = (files.snapshot(), disk.snapshot());
        disk.crash(IndexDamage::Empty, round);
        let mut rebuilt =
            Store::open(&files.crash(round), &disk, ShardOptions::small(), 2 + round).unwrap();
        assert!(!rebuilt.opened.report.rebuilding);
        for number in 0..15 {
            assert_eq!(
                rebuilt.get(&format!("gone{number}")),
                Vec::<String>::new(),
                "round {round}"
            );
        }
    }
    store.put("churn", "small again");
    churn(&mut store, 200);
    let stats = store.opened.shard.stats();
    assert_eq!(stats.keys, 6, "the markers are forgotten: {stats:?}");
    assert!(store.damage.is_empty(), "{:?}", store.damage);
}

#[test]
fn a_full_disk_stops_clients_first_and_lets_deletes_make_room() {
    let options = ShardOptions { max_segments: Some(8), ..ShardOptions::small() };
    let mut store = open(&SimFiles::new(), options, 1);
    let mut written = 0;
    loop {
        let put = store.put(&format!("k{written}"), &"v".repeat(300));
        store.settle();
        store.pass_ms(20);
        match store.outcome(put).refused {
            None => written += 1,
            Some(StoreRefusal::DiskFull) => break,
            Some(other) => panic!("{other}"),
        }
        assert!(written < 1_000, "the limit is never reached");
    }
    assert!(store.poisoned.is_none() && store.opened.shard.stats().disk_full);
    for edit in
        [VersionEdit::Remove, VersionEdit::RemoveBypassing, VersionEdit::Hold { hold: false }]
    {
        let edited = edit_version(&mut store, "versioned", edit);
        assert_durable(&mut store, edited);
    }
    let deleted = delete(&mut store, "k0", 1);
    let merge = StoreWrite::Merge { set: store.get_set("k1").unwrap() };
    let merged = store.apply("k1", merge);
    store.settle();
    let outcomes = (store.outcome(deleted), store.outcome(merged));
    let stats = store.opened.shard.stats();
    assert!(
        outcomes.0.durable && outcomes.1.durable,
        "deletes and peers go on: {outcomes:?} {stats:?}"
    );
    for number in 1..written {
        store.remove(&format!("k{number}"));
        store.settle();
        store.pass_ms(20);
    }
    for _ in 0..20 {
        store.pass_ms(1_100);
    }
    let put = store.put("again", "v");
    assert_durable(&mut store, put);
}

#[test]
fn deletes_make_room_also_when_peers_have_used_up_their_part_of_the_reserve() {
    // Small records, and bulk ones.
    for (segment_bytes, length) in [(128 * 1024, 8_000), (512 * 1024, 100_000)] {
        let options = ShardOptions {
            segment_bytes,
            max_segments: Some(10),
            pending_bytes: 1024 * 1024,
            ..ShardOptions::small()
        };
        let mut peer = open(&SimFiles::new(), ShardOptions::default(), 9);
        let mut store = open(&SimFiles::new(), options, 1);
        let value = "v".repeat(length);
        let fills = |store: &mut Store, token| {
            store.settle();
            store.pass_ms(20);
            store.outcome(token).refused != Some(StoreRefusal::DiskFull)
        };
        let mut mine = 0;
        while {
            let put = store.put(&format!("k{mine}"), &value);
            fills(&mut store, put)
        } {
            mine += 1;
        }
        let mut theirs = 0;
        while {
            let merged = merge(&mut store, &mut peer, &format!("theirs{theirs}"), &value);
            fills(&mut store, merged)
        } {
            theirs += 1;
        }
        assert!(mine > 5 && theirs > 0, "{mine} {theirs}");
        // Every segment keeps a live record, and peers keep writing.
        for number in (0..mine).filter(|number| number % 4 != 0) {
            delete(&mut store, &format!("k{number}"), number as u128 + 1);
            merge(&mut store, &mut peer, "more", &value);
            store.settle();
            store.pass_ms(20);
        }
        (0..60).for_each(|_| store.pass_ms(1_100));
        let put = store.put("again", &value);
        store.settle();
        let stats = store.opened.shard.stats();
        assert!(store.outcome(put).durable, "{length}: {:?} {stats:?}", store.outcome(put));
    }
}

#[test]
fn a_disk_without_any_room_refuses_and_recovers() {
    let files = SimFiles::new();
    let mut store = open(&files, ShardOptions::small(), 1);
    store.put("a", "1");
    store.settle();
    files.set_capacity(Some(files.used()));
    let mut refused = 0;
    for number in 0..200 {
        let put = store.put(&format!("k{}", number % 7), &"v".repeat(300));
        store.settle();
        store.pass_ms(20);
        refused += u32::from(is_disk_full(&store, put));
    }
    assert!(refused > 0 && store.poisoned.is_none(), "{refused} refused, {:?}", store.poisoned);
    files.set_capacity(None);
    store.pass_ms(1_100);
    let put = store.put("b", "2");
    assert_durable(&mut store, put);
    assert_eq!(store.get("a"), ["1"]);
}

#[test]
fn where_overwriting_takes_space_a_full_disk_refuses_writes_lets_deletes_make_room_and_recovers() {
    let files = SimFiles::new();
    files.set_copies_on_write(true);
    let capacity = 20 * 8 * 1024;
    files.set_capacity(Some(capacity));
    let mut store = open(&files, ShardOptions::small(), 1);
    let mut kept = Vec::new();
    let mut round = |store: &mut Store, number: usize| {
        let name = format!("k{number}");
        let put = store.put(&name, &"v".repeat(300));
        store.settle();
        store.pass_ms(1_100);
        let free = capacity - files.used();
        store.opened.shard.note_free(store.now, Some(free));
        assert_eq!(store.poisoned, None, "write {number}");
        let outcome = store.outcome(put);
        kept.extend(outcome.durable.then_some(name));
        outcome.refused == Some(StoreRefusal::DiskFull)
    };
    let refused = (0..600).filter(|number| round(&mut store, *number)).count();
    assert!(refused > 50, "{refused} were refused");
    assert!(store.opened.shard.stats().refuses_clients && kept.len() > 100, "{}", kept.len());
    for name in &kept {
        assert_eq!(store.get(name), ["v".repeat(300)]);
    }
    let mut deleted = 0;
    for (number, name) in kept.iter().enumerate() {
        let token = delete(&mut store, name, number as u128 + 1);
        store.settle();
        store.pass_ms(1_100);
        store.opened.shard.note_free(store.now, Some(capacity - files.used()));
        deleted += usize::from(store.outcome(token).durable);
    }
    assert!(deleted > kept.len() / 2, "{deleted} of {} were deleted", kept.len());
    let put = store.put("again", "v");
    assert_durable(&mut store, put);
}

#[test]
fn what_peers_write_to_a_full_disk_leaves_room_for_deletes() {
    let options =
        ShardOptions { segment_bytes: 32 * 1024, compact_segments: 1_000, ..ShardOptions::small() };
    let mut peer = open(&SimFiles::new(), options.clone(), 9);
    let files = SimFiles::new();
    let mut store = open(&files, options, 1);
    fill(&mut store, "mine", 10, "v");
    store.pass_ms(20);
    files.set_capacity(Some(files.used()));
    let mut refused = 0;
    for number in 0..1_000 {
        let name = format!("theirs{number}");
        let merged = merge(&mut store, &mut peer, &name, &"x".repeat(200));
        store.settle();
        refused += u32::from(is_disk_full(&store, merged));
    }
    assert!(refused > 0);
    for number in 0..10 {
        let deleted = delete(&mut store, &format!("mine{number}"), number + 1);
        store.settle();
        assert!(store.outcome(deleted).durable, "{number}: {:?}", store.outcome(deleted));
    }
}

#[test]
fn a_small_disk_gets_small_segments_and_a_large_one_those_that_were_set() {
    let mib = 1 << 20;
    let sizes = [(300, 4), (1_000, 8), (2_048, 32), (4_096, 64), (1 << 20, 64), (1, 4), (0, 4)];
    for (disk_mib, segment_mib) in sizes {
        let mut options = ShardOptions::default();
        options.fit_to_disk(disk_mib * mib);
        assert_eq!(u64::from(options.segment_bytes), segment_mib * mib, "{disk_mib} MiB");
    }
    let mut options = ShardOptions::small();
    options.fit_to_disk(1);
    assert_eq!(options, ShardOptions::small(), "never larger than set");
}

#[test]
fn a_store_on_a_full_disk_starts_again_and_deletes_still_work() {
    let (mut files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
    fill(&mut store, "k", 60, &"v".repeat(300));
    store.pass_ms(1_100);
    drop(store);
    files.set_capacity(Some(files.used()));
    for start in 2..4 {
        files = files.crash(start);
        disk.crash(IndexDamage::None, start);
        let opened = Store::open(&files, &disk, ShardOptions::small(), start);
        let mut store = opened.unwrap_or_else(|error| panic!("start {start}: {error}"));
        assert_eq!(store.get("k59"), ["v".repeat(300)]);
        let deleted = delete(&mut store, &format!("k{start}"), start.into());
        store.settle();
        assert!(store.outcome(deleted).durable, "start {start}: {:?}", store.outcome(deleted));
        (0..5).for_each(|_| store.pass_ms(1_100));
    }
}

#[test]
fn many_starts_leave_few_segments() {
    let (mut files, disk) = (SimFiles::new(), MemoryDisk::new());
    for start in 0..40 {
        let mut store = Store::open(&files, &disk, ShardOptions::small(), 10 + start).unwrap();
        store.put(&format!("k{start}"), "v");
        store.settle();
        store.pass_ms(600);
        store.pass_ms(600);
        assert!(store.opened.shard.stats().segments < 16, "{:?}", store.opened.shard.stats());
        drop(store);
        disk.crash(IndexDamage::None, start);
        files = files.crash(start);
    }
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 99).unwrap();
    for start in 0..40 {
        assert_eq!(store.get(&format!("k{start}")), ["v"]);
    }
}

#[test]
fn a_long_life_of_crashes_keeps_everything() {
    for seed in 1..=6 {
        let (mut files, disk, mut rng) = (SimFiles::new(), MemoryDisk::new(), Rng(seed));
        let mut history = History::new();
        let (mut moved, mut rebuilt) = (0, 0);
        for life in 0..12 {
            let mut store =
                Store::open(&files, &disk, ShardOptions::small(), seed * 100 + life).unwrap();
            let report = store.opened.report;
            assert!(!report.rebuilding, "seed {seed}, life {life}: {report:?}");
            rebuilt += u64::from(matches!(report.index, kvorum_store::IndexFate::Rebuilt(_)));
            let checked = history.check(&mut store, usize::MAX);
            checked.unwrap_or_else(|problem| panic!("seed {seed}, life {life}: {problem}"));
            history.forget_lost(&mut store);
            history.run(
                &mut store,
                None,
                &disk,
                &mut rng,
                Mix { keys: 8, steps: 60, removals: 8, bulk: 40 },
            );
            moved += store.opened.shard.stats().moved;
            assert!(store.damage.is_empty(), "seed {seed}, life {life}: {:?}", store.damage);
            drop(store);
            disk.crash(IndexDamage::ALL[rng.below(6) as usize], life);
            files = if rng.below(3) == 0 { files.kill() } else { files.crash(rng.next()) };
        }
        assert!(moved > 0 && rebuilt > 0, "seed {seed}: {moved} moved, {rebuilt} rebuilt");
    }
}

#[test]
fn a_full_disk_refuses_large_records_of_peers_before_it_stops_the_store() {
    let options = ShardOptions {
        segment_bytes: 256 * 1024,
        pending_bytes: 1024 * 1024,
        ..ShardOptions::small()
    };
    let mut peer = open(&SimFiles::new(), options.clone(), 9);
    let files = SimFiles::new();
    let mut store = open(&files, options, 1);
    store.put("a", "1");
    store.settle();
    store.pass_ms(20);
    files.set_capacity(Some(files.used()));
    let mut refused = 0;
    for number in 0..60 {
        let (name, small) = (format!("large{number}"), format!("small{number}"));
        let merged = merge(&mut store, &mut peer, &name, &"x".repeat(100_000));
        store.put(&small, &"s".repeat(300));
        store.settle();
        store.pass_ms(20);
        assert_eq!(store.poisoned, None, "after {number} merges and {refused} refusals");
        refused += u32::from(is_disk_full(&store, merged));
    }
    assert!(refused > 0);
    let deleted = delete(&mut store, "a", 1);
    assert_durable(&mut store, deleted);
}

#[test]
fn a_full_disk_refuses_merges_that_would_grow_large_before_they_stop_the_store() {
    let options = ShardOptions {
        segment_bytes: 256 * 1024,
        pending_bytes: 1024 * 1024,
        compact_segments: 1_000,
        ..ShardOptions::small()
    };
    let mut peer = open(&SimFiles::new(), options.clone(), 9);
    let files = SimFiles::new();
    let mut store = open(&files, options, 1);
    fill(&mut store, "k", 61, &"x".repeat(40_000));
    files.set_capacity(Some(files.used()));
    let mut refused = 0;
    // Every fifth, so that no segment becomes empty and is freed.
    for number in (0..60).step_by(5) {
        // Both records are small, and only their merge belongs to a bulk segment.
        let name = format!("k{number}");
        let merged = merge(&mut store, &mut peer, &name, &"y".repeat(40_000));
        store.settle();
        assert_eq!(store.poisoned, None, "after {number} keys and {refused} refusals");
        refused += u32::from(is_disk_full(&store, merged));
    }
    assert!(refused > 0);
}

#[test]
fn a_full_disk_refuses_removals_before_they_stop_the_store() {
    let files = SimFiles::new();
    let options = ShardOptions { compact_segments: 1_000, ..ShardOptions::small() };
    let mut store = open(&files, options, 1);
    fill(&mut store, "k", 400, "v");
    files.set_capacity(Some(files.used()));
    let mut refused = 0;
    for number in (0..400).step_by(2) {
        let removed = store.remove(&format!("k{number}"));
        store.settle();
        assert_eq!(store.poisoned, None, "after {number} keys and {refused} refusals");
        refused += u32::from(is_disk_full(&store, removed));
    }
    assert!(refused > 0);
}

#[test]
fn a_full_disk_is_not_asked_again_and_again_while_the_compactor_is_at_work() {
    let files = SimFiles::new();
    let mut store = open(&files, ShardOptions::small(), 1);
    churn(&mut store, 20);
    files.set_capacity(Some(files.used()));
    let mut held = 0;
    for round in 0..400 {
        store.put(&format!("k{}", round % 7), &"v".repeat(300));
        store.now.mono_ns += 20_000_000;
        store.opened.shard.tick(store.now);
        store.collect();
        while let Some(job) = store.poll_job() {
            let is_step = matches!(&job, Job::Compact(job) if format!("{job:?}").contains("Step"));
            if is_step && store.opened.shard.stats().disk_full {
                held += 1;
                store.now.mono_ns += 2_000_000_000;
                store.opened.shard.tick(store.now);
                // Once all due jobs are dispatched, the next deadline must be in the future.
                let due: Vec<Job> = std::iter::from_fn(|| store.poll_job()).collect();
                let next = store.opened.shard.next_deadline();
                assert!(next.is_none_or(|at| at > store.now.mono_ns), "round {round}: {next:?}");
                due.into_iter().for_each(|job| store.run(job));
            }
            store.run(job);
        }
    }
    assert!(held > 0, "no step was held while the disk was full");
}

#[test]
fn large_values_are_refused_while_compaction_is_slow_and_taken_again_after() {
    let options =
        ShardOptions { segment_bytes: 64 * 1024, table_bytes: 64 * 1024, ..ShardOptions::small() };
    let mut store = open(&SimFiles::new(), options, 1);
    let text = "v".repeat(4 * 1024);
    let (mut held, mut refused) = (None, None);
    for round in 0..400 {
        let name = if held.is_some() { format!("key {round}") } else { format!("k{}", round % 7) };
        let put = store.put(&name, &text);
        while let Some(job) = store.poll_job() {
            // With spares in stock, and moves from the step before, the slow job is a compaction step.
            let stats = store.opened.shard.stats();
            match job {
                Job::Compact(_) if stats.moved > 0 && stats.spares > 2 => held = Some(job),
                job => store.run(job),
            }
        }
        if store.outcome(put).refused.is_some() {
            refused = Some(store.opened.shard.stats());
            break;
        }
    }
    let stats = refused.expect("what compaction keeps in the table is bounded in bytes");
    assert!((2 * 64 * 1024..3 * 64 * 1024).contains(&stats.table_bytes), "{stats:?}");
    assert_eq!(stats.index_backlog, 0, "the index keeps nothing there");
    store.run(held.expect("the step that is slow"));
    store.settle();
    let put = store.put("after", &text);
    store.settle();
    assert!(store.outcome(put).durable, "compaction has made progress");
}

/// Removes keys whose records share their segments with mostly live data, so that their markers stay needed. Then restarts cleanly.
fn with_needed_markers(keys: usize) -> (SimFiles, MemoryDisk) {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 1).unwrap();
    let name = |number: usize| format!("removed{number:0200}");
    for number in 0..keys {
        store.put(&name(number), "v");
        store.put(&format!("kept{number}"), &"v".repeat(2_000));
        store.settle();
    }
    for number in 0..keys {
        store.remove(&name(number));
    }
    store.settle();
    store.close();
    (files, disk)
}

#[test]
fn compaction_comes_to_rest_beside_segments_full_of_needed_markers() {
    let (files, disk) = with_needed_markers(100);
    let mut store = Store::open(&files, &disk, ShardOptions::small(), 2).unwrap();
    (0..20).for_each(|_| store.pass_ms(500));
    let batches = store.opened.shard.stats().batches;
    (0..20).for_each(|_| store.pass_ms(500));
    assert_eq!(store.opened.shard.stats().batches, batches);
}

#[test]
fn crashes_during_compaction_do_not_multiply_markers() {
    const CRASHES: u64 = 10;
    let (mut files, disk) = with_needed_markers(4);
    for seed in 0..CRASHES {
        // Little time passes, so no checkpoint frees the segments that compaction has emptied.
        let options = ShardOptions { checkpoint_bytes: 1 << 30, ..ShardOptions::small() };
        let mut store = Store::open(&files, &disk, options, 2 + seed).unwrap();
        (0..50).for_each(|_| store.pass_ms(1));
        assert!(store.opened.shard.stats().batches > 0, "the markers were moved");
        files = files.kill();
    }
    let is_bulk = |name: &String| name.ends_with(".bulk");
    let mut copies = 0;
    for name in files.list().unwrap().into_iter().filter(is_bulk) {
        let file = files.open(&name).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        copies += bytes.windows(7).filter(|window| window == b"removed").count() as u64;
    }
    assert!(copies <= 4 * (1 + CRASHES), "{copies} copies of 4 markers");
}
