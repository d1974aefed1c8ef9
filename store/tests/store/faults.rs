//! Fault injection: every failed operation is either harmless or stops the store, and recovery finds all acknowledged writes.

use kvorum_store::memory_index::{IndexDamage, MemoryDisk};
use kvorum_store::sim_files::{Fault, SimFiles};
use kvorum_store::{ShardOptions, StoreRefusal, StoreRequest};

use crate::support::history::{History, Mix, Rng};
use crate::support::{self, Store, key};

const MIX: Mix = Mix { keys: 5, steps: 28, removals: 9, bulk: 30 };
const SEED: u64 = 5;

/// Runs the workload with the faults that are set. Returns its history, and whether the store was stopped.
fn run(files: &SimFiles, disk: &MemoryDisk) -> (History, bool) {
    let mut history = History::new();
    let Ok(mut store) = Store::open(files, disk, ShardOptions::small(), SEED) else {
        return (history, true);
    };
    history.run(&mut store, None, disk, &mut Rng(SEED), MIX);
    if store.poisoned.is_some() {
        assert!(store.poll_job().is_none(), "a stopped store has no jobs");
        let late = store.put("late", "v");
        let read = store.submit(|token| StoreRequest::Read { token, key: key("late") });
        store.settle();
        for token in [late, read] {
            let outcome = store.outcome(token);
            assert!(
                outcome.applied.is_none() && outcome.read.is_none(),
                "a stopped store answers nothing"
            );
        }
    }
    let stopped = store.poisoned.is_some();
    (history, stopped)
}

fn reopen_and_check(history: &History, files: &SimFiles, disk: &MemoryDisk, case: &str) {
    let opened = Store::open(files, disk, ShardOptions::small(), SEED + 1);
    let mut store = opened.unwrap_or_else(|error| panic!("{case}: does not open: {error}"));
    history.check(&mut store, usize::MAX).unwrap_or_else(|problem| panic!("{case}: {problem}"));
    history.mint_afresh(&mut store).unwrap_or_else(|problem| panic!("{case}: {problem}"));
}

/// Operations of the workload when nothing fails.
fn operations() -> u64 {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    run(&files, &disk);
    files.counts().operations
}

#[test]
fn any_failing_file_operation_loses_nothing_acknowledged() {
    let total = operations();
    assert!(total > 100, "{total} operations");
    for fault in Fault::ERRORS {
        let mut stopped = 0;
        for n in 0..total {
            let (files, disk) = (SimFiles::new(), MemoryDisk::new());
            files.fail_nth(n, fault);
            let (history, poisoned) = run(&files, &disk);
            stopped += u64::from(poisoned);
            let case = format!("{fault:?} at operation {n}");
            // The process ends or the power fails. A failed sync saved nothing, and another one would not report that.
            if n % 2 == 0 {
                disk.crash(IndexDamage::Unflushed, n);
                reopen_and_check(&history, &files.kill(), &disk, &case);
            } else {
                disk.crash(IndexDamage::None, n);
                reopen_and_check(&history, &files.crash(n), &disk, &case);
            }
        }
        assert!(
            stopped > total / 4 || fault != Fault::Eio,
            "{fault:?}: a failed append or sync stops the store ({stopped} of {total})"
        );
    }
}

#[test]
fn want_of_space_in_any_operation_stops_nothing_and_loses_nothing() {
    let opening = {
        let (files, disk) = (SimFiles::new(), MemoryDisk::new());
        Store::open(&files, &disk, ShardOptions::small(), SEED).unwrap();
        files.counts().operations
    };
    let mut refused = 0;
    for fault in [Fault::NoSpace, Fault::ShortWrite] {
        for n in 0..operations() - opening {
            let case = format!("{fault:?} at operation {n}");
            let (files, disk) = (SimFiles::new(), MemoryDisk::new());
            let mut store = Store::open(&files, &disk, ShardOptions::small(), SEED).unwrap();
            files.fail_nth(n, fault);
            let mut history = History::new();
            history.run(&mut store, None, &disk, &mut Rng(SEED), MIX);
            let full = |outcome: &support::Outcome| outcome.refused == Some(StoreRefusal::DiskFull);
            refused += store.outcomes.values().filter(|outcome| full(outcome)).count();
            (0..3).for_each(|_| store.pass_ms(1_100));
            assert_eq!(store.poisoned, None, "{case}");
            let put = store.put("after", "v");
            store.settle();
            assert!(store.outcome(put).durable, "{case}: {:?}", store.outcome(put));
            history
                .check(&mut store, usize::MAX)
                .unwrap_or_else(|problem| panic!("{case}: {problem}"));
            drop(store);
            disk.crash(IndexDamage::None, n);
            reopen_and_check(&history, &files.crash(n), &disk, &case);
        }
    }
    assert!(refused > 100, "{refused} writes were refused");
}

#[test]
fn a_read_that_comes_back_wrong_costs_nothing_on_the_disk() {
    for n in 0..operations() {
        let (files, disk) = (SimFiles::new(), MemoryDisk::new());
        files.fail_nth(n, Fault::FlipRead);
        let (history, stopped) = run(&files, &disk);
        assert!(!stopped, "operation {n}: no write failed");
        disk.crash(IndexDamage::None, n);
        reopen_and_check(
            &history,
            &files.crash(n),
            &disk,
            &format!("a flipped bit in operation {n}"),
        );
    }
}

#[test]
fn any_failing_index_call_loses_nothing_acknowledged() {
    let mut hit = 0;
    for n in 0..200 {
        let (files, disk) = (SimFiles::new(), MemoryDisk::new());
        disk.fail_nth(n);
        let (history, poisoned) = run(&files, &disk);
        hit += u64::from(poisoned);
        disk.crash(IndexDamage::Unflushed, n);
        reopen_and_check(&history, &files.kill(), &disk, &format!("index call {n}"));
    }
    assert!(hit > 10, "{hit} of the calls stop the store");
}

#[test]
fn a_fault_while_opening_leaves_everything_for_the_next_try() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let (history, _) = run(&files, &disk);
    let files = files.kill();
    let before = files.counts().operations;
    reopen_and_check(&history, &files, &disk, "no fault");
    let operations = files.counts().operations - before;
    for fault in Fault::ERRORS {
        for n in 0..operations.min(40) {
            let (files, disk) = (SimFiles::new(), MemoryDisk::new());
            let (history, _) = run(&files, &disk);
            disk.crash(IndexDamage::Unflushed, n);
            let files = files.kill();
            files.fail_nth(n, fault);
            let failed = Store::open(&files, &disk, ShardOptions::small(), SEED + 7).is_err();
            disk.crash(IndexDamage::None, n);
            let files = if failed { files.crash(n) } else { files.kill() };
            reopen_and_check(
                &history,
                &files,
                &disk,
                &format!("{fault:?} at operation {n} of opening"),
            );
        }
    }
}

#[test]
fn a_start_that_fails_leaves_nothing_in_the_index_that_the_log_may_lose() {
    let mut twice = 0;
    for n in (0..operations()).step_by(4) {
        for m in 0..16 {
            let (files, disk) = (SimFiles::new(), MemoryDisk::new());
            files.fail_nth(n, Fault::Eio);
            let (history, poisoned) = run(&files, &disk);
            if !poisoned {
                break;
            }
            // The next process sees what the failed sync left, and fails too. Then the power fails.
            disk.crash(IndexDamage::Unflushed, n);
            let files = files.kill();
            files.fail_nth(m, Fault::Eio);
            if Store::open(&files, &disk, ShardOptions::small(), SEED + 7).is_ok() {
                continue;
            }
            twice += 1;
            disk.crash(IndexDamage::Unflushed, n);
            let case = format!("operation {n}, then {m} of opening");
            reopen_and_check(&history, &files.crash(n + m), &disk, &case);
        }
    }
    assert!(twice > 50, "{twice} starts failed");
}

/// The index is the only evidence that the log has lost records.
#[test]
fn a_start_that_is_broken_off_hides_no_loss_from_the_next_one() {
    let (files, disk) = (SimFiles::new(), MemoryDisk::new());
    let mut store = Store::open(&files, &disk, ShardOptions::small(), SEED).unwrap();
    let mut write = |names: std::ops::Range<u32>| {
        for name in names {
            store.put(&format!("k{name}"), "v");
        }
        store.settle();
        store.pass_ms(60_000);
        store.settle();
    };
    write(0..5);
    let earlier = files.snapshot();
    write(5..10);
    drop(store);
    let mut broken_off = 0;
    for fault in [Fault::Death, Fault::Eio, Fault::NoSpace] {
        for n in 0.. {
            let (files, disk) = (earlier.snapshot(), disk.snapshot());
            files.fail_nth(n, fault);
            let opened = Store::open(&files, &disk, ShardOptions::small(), SEED);
            let is_over = files.counts().operations <= n;
            let is_rebuilding = opened.as_ref().map(|store| store.opened.report.rebuilding);
            assert!(is_rebuilding.unwrap_or(true), "{fault:?} at operation {n}");
            broken_off += u32::from(opened.is_err());
            drop(opened);
            disk.crash(IndexDamage::None, n);
            let next = Store::open(&files.crash(n), &disk, ShardOptions::small(), SEED).unwrap();
            assert!(next.opened.report.rebuilding, "after {fault:?} at operation {n}");
            if is_over {
                break;
            }
        }
    }
    assert!(broken_off > 10, "{broken_off}");
}
