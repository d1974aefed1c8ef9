//! The contract of [`Index`] and [`IndexOpener`].

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use kvorum_protocol::SetDigest;
use kvorum_ring::PartitionId;

use crate::index::{
    EntryState, EntrySum, Index, IndexBatch, IndexEntry, IndexKey, IndexOpener, KeyFilter,
    OrderedRange, Sentinel, visit_all,
};
use crate::log::{Location, SegmentId};
use crate::random::Stream;

/// Runs all checks. `fresh` gives the opener of an index that does not exist yet, another one each time.
pub(crate) fn check_all<O: IndexOpener>(mut fresh: impl FnMut() -> O) {
    a_new_index_is_empty(fresh());
    batches_act_whole_and_in_order(fresh());
    scans_ascend_from_their_start(fresh());
    random_batches_match_a_sorted_map(fresh());
    the_second_order_follows_every_change_and_a_restart(fresh());
    a_flushed_index_reopens_as_it_was(fresh());
    a_destroyed_index_is_new_again(fresh());
}

fn entry(sequence: u64) -> IndexEntry {
    let state = match sequence % 3 {
        0 => EntryState::Removed { covers_through: SegmentId(sequence as u32) },
        _ => EntryState::Record,
    };
    let location = Location { segment: SegmentId(7), offset: sequence as u32 * 64, length: 64 };
    IndexEntry {
        sequence,
        location,
        state,
        values: 1,
        value_bytes: 12,
        has_uploads: false,
        is_marked_deleted: false,
        has_lasting_siblings: false,
        expires_at_ms: sequence.is_multiple_of(2).then_some(sequence << 20),
        digest: u128::from(sequence) << 64,
        set_digest: (sequence % 3 == 1).then_some(SetDigest([sequence as u8; 16])),
        head: None,
    }
}

fn key(text: &str) -> IndexKey {
    text.as_bytes().into()
}

fn batch(number: u64, changes: &[(&str, Option<u64>)], sum: EntrySum) -> IndexBatch {
    let changes = changes.iter().map(|(name, sequence)| (key(name), sequence.map(entry))).collect();
    IndexBatch { changes, sentinel: Sentinel { store_id: 1, batch: number, sum } }
}

fn all<I: Index>(index: &I, start: &str) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    let visit = &mut |key: &[u8], entry: &IndexEntry| {
        found.push((String::from_utf8(key.to_vec()).unwrap(), entry.sequence));
        ControlFlow::Continue(())
    };
    index.scan(start.as_bytes(), visit).unwrap();
    found
}

fn a_new_index_is_empty<O: IndexOpener>(mut opener: O) {
    let index = opener.open().unwrap();
    assert_eq!(index.sentinel().unwrap(), None);
    assert_eq!(index.get(b"a").unwrap(), None);
    assert_eq!(all(&index, ""), []);
}

fn batches_act_whole_and_in_order<O: IndexOpener>(mut opener: O) {
    let index = opener.open().unwrap();
    index.apply(&batch(1, &[("a", Some(1)), ("b", Some(2))], EntrySum::default())).unwrap();
    let second =
        batch(2, &[("a", None), ("b", Some(3)), ("c", Some(4))], EntrySum { entries: 2, hash: 9 });
    index.apply(&second).unwrap();
    assert_eq!(index.get(b"a").unwrap(), None);
    assert_eq!(index.get(b"b").unwrap(), Some(entry(3)), "the newest entry, with all its fields");
    assert_eq!(
        (index.get_at_once(b"a"), index.get_at_once(b"b")),
        (Some(None), Some(Some(entry(3))))
    );
    assert_eq!(all(&index, ""), [("b".into(), 3), ("c".into(), 4)]);
    assert_eq!(index.sentinel().unwrap(), Some(second.sentinel));
    index.apply(&batch(3, &[], EntrySum::default())).unwrap();
    assert_eq!(index.sentinel().unwrap().unwrap().batch, 3, "a batch may carry the sentinel alone");
}

fn scans_ascend_from_their_start<O: IndexOpener>(mut opener: O) {
    let index = opener.open().unwrap();
    let names: Vec<String> = (0..40).map(|number| format!("k{number:02}")).collect();
    let changes: Vec<(&str, Option<u64>)> =
        names.iter().zip(1..).map(|(name, at)| (&**name, Some(at))).collect();
    index.apply(&batch(1, &changes, EntrySum::default())).unwrap();
    assert_eq!(all(&index, "").len(), 40);
    assert_eq!(all(&index, "k37"), [("k37".into(), 38), ("k38".into(), 39), ("k39".into(), 40)]);
    assert_eq!(all(&index, "k371"), [("k38".into(), 39), ("k39".into(), 40)]);
    assert_eq!(all(&index, "l"), []);
    let mut seen = 0;
    let visit = &mut |_: &[u8], _: &IndexEntry| {
        seen += 1;
        if seen == 5 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    index.scan(b"", visit).unwrap();
    assert_eq!(seen, 5, "a scan stops when the visitor says so");
}

/// Returns a batch of random changes, and applies them to `model` and `sum`.
fn random_changes(
    stream: &mut Stream,
    model: &mut BTreeMap<IndexKey, u64>,
    sum: &mut EntrySum,
    number: u64,
) -> IndexBatch {
    let mut changes: BTreeMap<IndexKey, Option<IndexEntry>> = BTreeMap::new();
    for _ in 0..stream.below(30) {
        let name: IndexKey = vec![stream.below(4) as u8; 1 + stream.below(9) as usize].into();
        if changes.contains_key(&name) {
            continue;
        }
        if let Some(old) = model.remove(&name) {
            sum.subtract(&name, old);
        }
        let change = (!stream.one_in(3)).then(|| entry(number * 100 + stream.below(100)));
        if let Some(new) = change {
            sum.add(&name, new.sequence);
            model.insert(name.clone(), new.sequence);
        }
        changes.insert(name, change);
    }
    IndexBatch {
        changes: changes.into_iter().collect(),
        sentinel: Sentinel { store_id: 1, batch: number, sum: *sum },
    }
}

fn random_batches_match_a_sorted_map<O: IndexOpener>(mut opener: O) {
    let index = opener.open().unwrap();
    let mut stream = Stream::new(11, "index conformance");
    let (mut model, mut sum) = (BTreeMap::new(), EntrySum::default());
    for number in 1..=60 {
        index.apply(&random_changes(&mut stream, &mut model, &mut sum, number)).unwrap();
    }
    let (mut found, mut scanned) = (Vec::new(), EntrySum::default());
    let visit = |key: &[u8], entry: &IndexEntry| {
        scanned.add(key, entry.sequence);
        found.push((IndexKey::from(key), entry.sequence));
    };
    visit_all(&index, visit).unwrap();
    assert_eq!(scanned, sum, "the sum follows every change");
    assert_eq!(found, model.into_iter().collect::<Vec<_>>());
}

/// The entry of each ordered key's record in a partition.
type OrderModel = BTreeMap<(Vec<u8>, PartitionId), IndexEntry>;

/// A key of one of two buckets. The keys are long enough to fill many pages.
fn ordered_key(stream: &mut Stream) -> Vec<u8> {
    let bucket = ["a", "b"][stream.below(2) as usize];
    format!("\0\0\x01{bucket}{:03}/{}", stream.below(400), "x".repeat(40)).into_bytes()
}

fn check_random_range(index: &impl Index, model: &OrderModel, stream: &mut Stream) {
    let start = ordered_key(stream);
    let prefix = &start[..3 + stream.below(4) as usize];
    let filter = KeyFilter::EACH[stream.below(KeyFilter::EACH.len() as u64) as usize];
    let range = OrderedRange { prefix, start: &start, filter };
    let mut found = Vec::new();
    let visit = &mut |key: &[u8], partition| {
        found.push((key.to_vec(), partition));
        ControlFlow::Continue(())
    };
    index.scan_ordered(range, visit).unwrap();
    let expected = model.iter().filter(|((key, _), entry)| {
        let passes = match filter {
            KeyFilter::All => true,
            KeyFilter::Live => entry.values > 0,
            KeyFilter::Current => entry.values > 0 && !entry.is_marked_deleted,
            KeyFilter::Siblings => entry.values > 1,
            KeyFilter::Uploads => entry.has_uploads,
        };
        key.starts_with(prefix) && *key >= start && passes
    });
    assert!(found.iter().eq(expected.map(|(record, _)| record)), "{range:?}");
}

fn the_second_order_follows_every_change_and_a_restart<O: IndexOpener>(mut opener: O) {
    let mut index = opener.open().unwrap();
    let mut stream = Stream::new(12, "second order");
    let mut model = OrderModel::new();
    for number in 1..=90 {
        let mut changes = BTreeMap::<IndexKey, Option<IndexEntry>>::new();
        for _ in 0..60 {
            let ordered = ordered_key(&mut stream);
            let partition = PartitionId([7, 90_000][stream.below(2) as usize]);
            let key = [&ordered[..2], &partition.0.to_be_bytes(), &ordered[2..]].concat();
            // The index first fills, then gets mostly tombstones, and then empties.
            let kind = if stream.one_in(30) { stream.below(7) } else { (number - 1) / 30 };
            let change = match kind {
                0 => Some(entry(1)),
                1 => Some(IndexEntry { values: 0, ..entry(1) }),
                2 => None,
                3 => Some(entry(3)),
                4 => Some(IndexEntry { values: 2, is_marked_deleted: true, ..entry(1) }),
                5 => Some(IndexEntry { values: 2, ..entry(1) }),
                _ => Some(IndexEntry { values: 0, has_uploads: true, ..entry(1) }),
            };
            match change.filter(|it| !it.is_removed()) {
                Some(entry) => model.insert((ordered, partition), entry),
                None => model.remove(&(ordered, partition)),
            };
            changes.insert(key.into(), change);
        }
        let sentinel = Sentinel { store_id: 1, batch: number, sum: EntrySum::default() };
        index.apply(&IndexBatch { changes: changes.into_iter().collect(), sentinel }).unwrap();
        if number % 40 == 0 {
            index.flush().unwrap();
            drop(index);
            index = opener.open().unwrap();
        }
        for _ in 0..5 {
            check_random_range(&index, &model, &mut stream);
        }
    }
}

fn a_flushed_index_reopens_as_it_was<O: IndexOpener>(mut opener: O) {
    let first = batch(4, &[("a", Some(1)), ("b", Some(3))], EntrySum { entries: 2, hash: 5 });
    {
        let index = opener.open().unwrap();
        index.apply(&first).unwrap();
        index.flush().unwrap();
        index.size_on_disk().unwrap();
    }
    let index = opener.open().unwrap();
    assert_eq!(index.get(b"b").unwrap(), Some(entry(3)));
    assert_eq!(all(&index, ""), [("a".into(), 1), ("b".into(), 3)]);
    assert_eq!(index.sentinel().unwrap(), Some(first.sentinel));
}

fn a_destroyed_index_is_new_again<O: IndexOpener>(mut opener: O) {
    {
        let index = opener.open().unwrap();
        index.apply(&batch(1, &[("a", Some(1))], EntrySum::default())).unwrap();
        index.flush().unwrap();
    }
    opener.destroy().unwrap();
    opener.destroy().unwrap();
    a_new_index_is_empty(opener);
}

#[test]
fn the_memory_index_keeps_the_contract() {
    check_all(crate::memory_index::MemoryDisk::new);
}
