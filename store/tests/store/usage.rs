//! The usage counters equal the records at once, after a crash, and after the loss of the index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_protocol::message::Usage;
use kvorum_protocol::{Change, Replaces, Space};
use kvorum_ring::NodeId;
use kvorum_store::memory_index::{IndexDamage, MemoryDisk};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{Hint, Planted, ShardOptions, StoreRequest};

use crate::support::history::Rng;
use crate::support::{Store, key, update, value};

const KEYS: u64 = 60;

/// The length of each key's value.
type Model = BTreeMap<String, u64>;

fn name(number: u64) -> String {
    format!("k{number}")
}

/// Compares the counters with the model, for the partitions of a random set of keys.
fn check(store: &mut Store, model: &Model, rng: &mut Rng) -> Result<(), String> {
    let place = |name: &str| (key(name).class, key(name).partition);
    let share =
        BTreeSet::from_iter((0..KEYS).filter(|_| rng.below(3) > 0).map(|it| place(&name(it))));
    let counted = model.iter().filter(|(name, _)| share.contains(&place(name)));
    let one = |bytes: &u64| Usage { keys: 1, versions: 1, bytes: *bytes, upload_bytes: 0 };
    let expected = counted.fold(Usage::default(), |sum, (_, bytes)| sum.plus(one(bytes)));
    let token = store.submit(|token| StoreRequest::Usage { token, share: Arc::new(share) });
    let found = store.outcome(token).usage.expect("it is answered at once");
    if found == expected { Ok(()) } else { Err(format!("{found:?} instead of {expected:?}")) }
}

fn change(store: &mut Store, model: &mut Model, rng: &mut Rng) {
    let (name, operation) = (name(rng.below(KEYS)), u128::from(rng.next()));
    match rng.below(8) {
        0 if model.remove(&name).is_some() => {
            store.apply(&name, update(Replaces::Latest, Change::Delete, operation));
        }
        1 => {
            let (key, write) = (
                key(&name).in_space(Space::Hinted),
                update(Replaces::Latest, value("hint"), operation),
            );
            let hint = Some(Hint { targets: vec![NodeId(1)], spare: false });
            store.submit(|token| StoreRequest::Write { token, key, hint, write });
        }
        _ => {
            let length = rng.below(300);
            store.put(&name, &"v".repeat(length as usize));
            model.insert(name, length);
        }
    }
    store.settle();
    store.pass_ms(rng.below(30));
}

fn run(planted: Option<Planted>, seed: u64) -> Result<(), String> {
    let (mut files, disk) = (SimFiles::new(), MemoryDisk::new());
    let (mut model, mut rng) = (Model::new(), Rng(seed));
    for opening in 0..4 {
        let options = ShardOptions { planted, ..ShardOptions::small() };
        let mut store = Store::open(&files, &disk, options, seed * 10 + opening)
            .map_err(|it| it.to_string())?;
        store.settle();
        for _ in 0..80 {
            check(&mut store, &model, &mut rng)?;
            change(&mut store, &mut model, &mut rng);
        }
        drop(store);
        files = files.crash(seed);
        disk.crash(IndexDamage::ALL[rng.below(6) as usize], seed);
    }
    Ok(())
}

#[test]
fn the_counters_follow_every_write_and_survive_crashes() {
    for seed in 1..=12 {
        assert_eq!(run(None, seed), Ok(()), "seed {seed}");
    }
}

#[test]
#[cfg(feature = "planted")]
fn bugs_558_and_559_are_found() {
    for planted in [Planted::UsageKeepsReplaced, Planted::UsageCountsHints] {
        assert!(run(Some(planted), 1).is_err(), "{planted:?}");
    }
}
