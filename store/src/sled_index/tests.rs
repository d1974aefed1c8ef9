//! Tests the index on real files, and checks its pages and journal against a sorted map.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

use kvorum_protocol::SetDigest;
use tempfile::TempDir;

use super::database::{BLOBS_DIRECTORY, DATA_FILE};
use super::journal::{Journal, play};
use super::memory::Memory;
use super::ordered_keys::visit_page;
use super::page::Page;
use super::pages::Pages;
use super::{SledOpener, decode_entry, decode_sentinel, encode_entry, encode_sentinel};
use crate::conformance::index_checks;
use crate::fuzz::Target;
use crate::index::{
    EntryState, EntrySum, Index, IndexBatch, IndexEntry, IndexError, IndexOpener, KeyFilter,
    OrderedRange, Sentinel, verify,
};
use crate::log::{Location, SegmentId, put_varint};
use crate::random::Stream;

const CACHE_BYTES: u64 = 1 << 20;
const ENTRIES: u64 = 2_000;

#[test]
fn sled_keeps_the_contract_of_an_index() {
    let root = TempDir::new().unwrap();
    let mut made = 0;
    index_checks::check_all(|| {
        made += 1;
        SledOpener::new(&root.path().join(made.to_string()), CACHE_BYTES)
    });
}

fn filled(directory: &Path) -> Sentinel {
    let index = SledOpener::new(directory, CACHE_BYTES).open().unwrap();
    let mut sum = EntrySum::default();
    let mut sentinel = Sentinel::default();
    for batch in 0..10 {
        let keys = (batch * ENTRIES / 10)..((batch + 1) * ENTRIES / 10);
        let changes = keys.map(|number| {
            let key = number.to_be_bytes();
            sum.add(&key, number);
            (key[..].into(), Some(entry(number)))
        });
        let changes = changes.collect();
        sentinel = Sentinel { store_id: 9, batch, sum };
        index.apply(&IndexBatch { changes, sentinel }).unwrap();
    }
    index.flush().unwrap();
    sentinel
}

fn entry(sequence: u64) -> IndexEntry {
    let location = Location::default();
    IndexEntry {
        sequence,
        location,
        state: EntryState::Record,
        values: 1,
        value_bytes: 9,
        has_uploads: false,
        is_marked_deleted: false,
        has_lasting_siblings: false,
        expires_at_ms: None,
        digest: 3,
        set_digest: Some(SetDigest([4; 16])),
        head: None,
    }
}

/// Whether the index at `directory` opens and agrees with the sentinel.
fn is_trusted(directory: &Path, sentinel: Sentinel) -> bool {
    let Ok(index) = SledOpener::new(directory, CACHE_BYTES).open() else { return false };
    index.sentinel() == Ok(Some(sentinel)) && verify(&index, |_, _| {}) == Ok(true)
}

#[test]
fn a_flushed_index_is_trusted_after_reopening() {
    let root = TempDir::new().unwrap();
    let directory = root.path().join("index");
    let sentinel = filled(&directory);
    assert!(is_trusted(&directory, sentinel));
}

/// A sync of `/dev/null` fails, so a link to it shows which files are synced. `tests/power-cut` checks the effect on a real file system.
#[cfg(target_os = "linux")]
#[test]
fn a_write_or_flush_succeeds_only_after_each_new_blob_file_was_synced() {
    let root = TempDir::new().unwrap();
    let database = SledOpener::new(root.path(), CACHE_BYTES).0.open().unwrap();
    let write = |key| database.write(vec![(vec![key], Some(vec![key; 200 << 10]))]);
    let blobs = root.path().join(BLOBS_DIRECTORY);
    let spoil = |number: u64| {
        let blob = blobs.join(number.to_string());
        std::os::unix::fs::symlink("/dev/null", &blob).unwrap();
        blob
    };
    write(1).unwrap();
    let names = fs::read_dir(&blobs).unwrap().map(|blob| blob.unwrap().file_name());
    let newest = names.map(|name| name.to_str().unwrap().parse::<u64>().unwrap()).max();
    let newest = newest.expect("sled stores a large item in a blob file");
    let new = spoil(newest + 1);
    assert_eq!([write(2), database.flush()], [Err(IndexError::Io); 2]);
    fs::remove_file(new).unwrap();
    spoil(newest - 1);
    assert_eq!([write(3), database.flush()], [Ok(()); 2], "old blobs are not synced again");
}

#[test]
fn an_index_that_found_no_space_is_opened_again_and_answers_nothing_before_it_is_caught_up() {
    let root = TempDir::new().unwrap();
    let directory = root.path().join("index");
    let sentinel = filled(&directory);
    let index = SledOpener::new(&directory, CACHE_BYTES).open().unwrap();
    let more = Sentinel { batch: 99, ..sentinel };
    index.apply(&IndexBatch { changes: Vec::new(), sentinel: more }).unwrap();
    index.disk().unwrap().is_stuck = true;
    assert_eq!(index.sentinel(), Ok(Some(more)), "it goes on reading");
    let batch = IndexBatch { changes: Vec::new(), sentinel: more };
    assert_eq!(index.apply(&batch), Err(IndexError::Behind));
    assert_eq!(index.get(&7_u64.to_be_bytes()), Err(IndexError::Behind));
    assert_eq!(index.get_at_once(&7_u64.to_be_bytes()), None);
    index.catch_up();
    assert!(index.get(&7_u64.to_be_bytes()).unwrap().is_some());
    index.apply(&batch).unwrap();
    index.flush().unwrap();
    assert_eq!(index.sentinel(), Ok(Some(more)));
}

#[test]
fn the_index_is_destroyed_to_its_last_file_and_what_is_not_its_own_stays() {
    let root = TempDir::new().unwrap();
    let directory = root.path().join("index");
    filled(&directory);
    // Simulates a directory that is a mount point.
    fs::create_dir(directory.join("lost+found")).unwrap();
    fs::write(directory.join("probe"), b"left behind").unwrap();
    let mut opener = SledOpener::new(&directory, CACHE_BYTES);
    opener.destroy().unwrap();
    let left: Vec<_> =
        fs::read_dir(&directory).unwrap().map(|one| one.unwrap().file_name()).collect();
    assert_eq!(left, ["lost+found"]);
    assert_eq!(opener.open().unwrap().sentinel(), Ok(None));
}

#[test]
fn a_damaged_data_file_is_never_trusted_silently_and_never_a_panic() {
    let root = TempDir::new().unwrap();
    let directory = root.path().join("index");
    let sentinel = filled(&directory);
    let data_file = directory.join(DATA_FILE);
    let whole = fs::read(&data_file).unwrap();
    let zeroed_from = |from: usize| {
        let mut bytes = whole.clone();
        bytes[from..].fill(0);
        bytes
    };
    let spoiled = [
        ("emptied", Vec::new()),
        ("cut to a third", whole[..whole.len() / 3].to_vec()),
        ("zeroed", zeroed_from(0)),
        ("zeroed behind its first sector", zeroed_from(512)),
    ];
    for (what, bytes) in spoiled {
        fs::write(&data_file, bytes).unwrap();
        assert!(!is_trusted(&directory, sentinel), "trusted although {what}");
        let mut opener = SledOpener::new(&directory, CACHE_BYTES);
        opener.destroy().unwrap();
        assert_eq!(opener.open().unwrap().sentinel(), Ok(None));
        fs::write(&data_file, &whole).unwrap();
    }
}

fn entry_of(state: EntryState, expires_at_ms: Option<u64>) -> IndexEntry {
    let location = Location { segment: SegmentId(3), offset: 4_096, length: 300 };
    IndexEntry {
        sequence: 1 << 40,
        location,
        state,
        values: 2,
        value_bytes: 300 << 30,
        has_uploads: expires_at_ms.is_none(),
        is_marked_deleted: expires_at_ms.is_none(),
        has_lasting_siblings: expires_at_ms.is_none(),
        expires_at_ms,
        digest: 7 << 100,
        set_digest: expires_at_ms.map(|_| SetDigest([9; 16])),
        head: expires_at_ms.map(|_| crate::index::HeadEntry {
            before_bytes: 90,
            after_bytes: u32::MAX,
            position: 300,
            checksum: [5; 8],
        }),
    }
}

#[test]
fn entries_and_sentinels_read_back() {
    for state in [EntryState::Record, EntryState::Removed { covers_through: SegmentId(u32::MAX) }] {
        for expires_at_ms in [None, Some(0), Some(u64::MAX)] {
            let mut bytes = Vec::new();
            encode_entry(&entry_of(state, expires_at_ms), &mut bytes);
            assert_eq!(decode_entry(&bytes), Ok(entry_of(state, expires_at_ms)));
        }
    }
    let sentinel = Sentinel { store_id: 5, batch: 6, sum: EntrySum { entries: 7, hash: 8 } };
    assert_eq!(decode_sentinel(&encode_sentinel(&sentinel)), Ok(sentinel));
}

#[test]
fn an_index_of_an_earlier_version_is_known_as_such_and_not_misread() {
    for version in [1, 2, 3] {
        let root = TempDir::new().unwrap();
        let mut opener = SledOpener::new(root.path(), CACHE_BYTES);
        let entry = [&[version, 0, 9, 3, 0x80, 0x20, 0xac, 2, 1, 5][..], &[0; 16]].concat();
        let sentinel = [&[version][..], &[0; 40]].concat();
        let database = opener.0.open().unwrap();
        database.write(vec![(vec![0, 7], Some(entry)), (vec![0xff], Some(sentinel))]).unwrap();
        database.flush().unwrap();
        drop(database);
        assert_eq!(opener.open().err(), Some(IndexError::OtherFormat));
    }
}

#[test]
fn cut_surplus_and_unknown_bytes_are_damage_and_never_a_panic() {
    let mut bytes = Vec::new();
    encode_entry(&entry_of(EntryState::Record, Some(1 << 40)), &mut bytes);
    for end in 0..bytes.len() {
        assert_eq!(decode_entry(&bytes[..end]), Err(IndexError::Damaged), "cut at {end}");
    }
    bytes.push(0);
    assert_eq!(decode_entry(&bytes), Err(IndexError::Damaged));
    bytes.pop();
    bytes[0] |= 128;
    assert_eq!(decode_entry(&bytes), Err(IndexError::Damaged));
    assert_eq!(
        decode_entry(&[1, 0, 255, 255, 255, 255, 255, 255, 255, 255, 255, 255]),
        Err(IndexError::Damaged)
    );
    assert_eq!(decode_sentinel(&[1; 12]), Err(IndexError::Damaged));
}

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// A key over a small alphabet, so that many keys are prefixes of each other. Some keys fill half a page.
fn any_key(stream: &mut Stream) -> Vec<u8> {
    let mut key: Vec<u8> =
        (0..=stream.below(7)).map(|_| [0, 1, 255][stream.below(3) as usize]).collect();
    if stream.one_in(2) {
        // So that groups have many pages.
        key.splice(..0, [stream.below(2) as u8; 7]);
    }
    if stream.one_in(60) {
        key.resize(2_500, 7);
    }
    key
}

/// A batch that fills the model, or empties a range of it. Empty values remove.
fn any_changes(stream: &mut Stream, model: &Map) -> Map {
    if stream.one_in(12) {
        let doomed = model.range(any_key(stream)..).take(stream.below(300) as usize);
        return doomed.map(|(key, _)| (key.clone(), Vec::new())).collect();
    }
    let change = |stream: &mut Stream| {
        let length = if stream.one_in(5) { 0 } else { 40 + stream.below(60) as usize };
        (any_key(stream), vec![stream.below(256) as u8; length])
    };
    (0..=stream.below(40)).map(|_| change(stream)).collect()
}

fn contents(pages: &Pages, start: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut found = Vec::new();
    pages.visit(start, |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    });
    found
}

fn start(disk: &Map) -> Result<(Journal, Pages), IndexError> {
    let (mut journal, mut pages) = (Journal::default(), Pages::new());
    disk.iter().try_for_each(|(key, value)| journal.load(&mut pages, key, value))?;
    Ok((journal, pages))
}

/// The pages in memory, their persisted form, and a model of the expected contents.
struct Life {
    journal: Journal,
    pages: Pages,
    disk: Map,
    model: Map,
}

impl Life {
    fn new() -> Life {
        let (journal, pages) = (Journal::default(), Pages::new());
        Life { journal, pages, disk: Map::new(), model: Map::new() }
    }

    fn apply(&mut self, changes: &Map) {
        let entries = Page::several(changes);
        for (key, value) in self.journal.record(&mut self.pages, &entries) {
            self.disk.remove(&key);
            self.disk.extend(value.map(|value| (key, value)));
        }
        entries.iter().for_each(|it| play(it, &mut self.pages));
        self.model.extend(changes.clone());
        changes.iter().filter(|(_, value)| value.is_empty()).for_each(|(key, _)| {
            self.model.remove(key);
        });
    }
}

fn bytes_of(map: &Map) -> usize {
    map.iter().map(|(key, value)| key.len() + value.len()).sum()
}

#[test]
fn after_every_batch_memory_and_a_start_from_the_disk_hold_what_a_sorted_map_does() {
    for seed in 0..8 {
        let (mut stream, mut life) = (Stream::new(seed, "pages"), Life::new());
        for batch in 0..250 {
            life.apply(&any_changes(&mut stream, &life.model));
            let (journal, started) = start(&life.disk).unwrap();
            let all: Vec<_> = life.model.clone().into_iter().collect();
            assert!(contents(&started, &[]) == all, "seed {seed}, batch {batch}");
            let key = any_key(&mut stream);
            let keys: Vec<_> = life.model.keys().step_by(50).chain([&key]).cloned().collect();
            let values: Vec<_> =
                keys.iter().map(|key| life.model.get(key).map(Vec::as_slice)).collect();
            assert_eq!(life.pages.get_all(&keys), values);
            let from = all.partition_point(|(other, _)| *other < key);
            assert!(contents(&life.pages, &key) == all[from..], "seed {seed}, batch {batch}");
            let found = life.pages.page_of(&key).get(&key);
            assert_eq!(found, life.model.get(&key).map(Vec::as_slice), "seed {seed}");
            if stream.one_in(20) {
                (life.journal, life.pages) = (journal, started);
            }
        }
    }
}

/// The ordered keys that pass a filter, with their partitions.
fn listing(memory: &Memory, filter: KeyFilter) -> Vec<(Vec<u8>, u32)> {
    let (mut found, mut next) = (Vec::new(), Some(Vec::new()));
    while let Some(start) = next {
        let range = OrderedRange { prefix: &[], start: &start, filter };
        let Some((page, rest)) = memory.ordered.first_page(range) else { break };
        let _ = visit_page(&page, range, &mut |key, partition| {
            found.push((key.to_vec(), partition.0));
            ControlFlow::Continue(())
        });
        next = rest;
    }
    found
}

#[test]
fn a_start_derives_the_second_order_that_the_changes_have_built() {
    let mut stream = Stream::new(0, "second order");
    let (mut running, mut restarted) = (Memory::new(Pages::new()), Memory::new(Pages::new()));
    for batch in 0..200 {
        let mut changes = any_changes(&mut stream, &Map::new());
        // One in five stays empty, or does not decode.
        for value in changes.values_mut().filter(|_| !stream.one_in(5)) {
            let values = (value.len() % 3) as _;
            value.clear();
            encode_entry(&IndexEntry { values, ..entry(1) }, value);
        }
        let changes = Vec::from_iter(changes.iter().map(|(key, value)| (&key[..], &value[..])));
        running.apply(&changes);
        restarted.apply(&changes);
        if stream.one_in(10) {
            restarted = Memory::new(restarted.pages);
        }
        for filter in KeyFilter::EACH {
            assert!(listing(&restarted, filter) == listing(&running, filter), "batch {batch}");
        }
    }
    assert!(listing(&restarted, KeyFilter::All).len() > 500);
}

#[test]
fn disk_and_memory_stay_in_proportion_to_the_keys_however_often_the_index_is_opened() {
    let (mut stream, mut life) = (Stream::new(1, "proportion"), Life::new());
    let key = |number: u64| format!("users/by-number/{number:012}").into_bytes();
    for batch in 0..1_000 {
        life.apply(&(0..50).map(|_| (key(stream.below(5_000)), vec![1; 45])).collect());
        if batch % 10 == 0 {
            (life.journal, life.pages) = start(&life.disk).unwrap();
        }
    }
    let keys = life.model.len();
    assert!(life.pages.memory_bytes() < 60 * keys, "{}", life.pages.memory_bytes() / keys);
    assert!(bytes_of(&life.disk) < 85 * keys, "{}", bytes_of(&life.disk) / keys);
    life.apply(&life.model.keys().map(|key| (key.clone(), Vec::new())).collect());
    (0..3).for_each(|_| life.apply(&[(key(0), vec![1])].into()));
    assert!(life.pages.memory_bytes() + bytes_of(&life.disk) < 1_000, "nothing is left of them");
}

#[test]
fn a_journal_with_a_gap_is_damage_and_no_bytes_are_a_panic() {
    let (mut stream, mut life) = (Stream::new(2, "damage"), Life::new());
    (0..60).for_each(|_| life.apply(&any_changes(&mut stream, &Map::new())));
    let mut gapped = life.disk.clone();
    gapped.remove(life.disk.keys().nth_back(1).unwrap());
    assert_eq!(start(&gapped).err(), Some(IndexError::Damaged));
    for _ in 0..300 {
        let mut disk = life.disk.clone();
        let value = disk.values_mut().nth(stream.below(life.disk.len() as u64) as usize).unwrap();
        let at = stream.below(value.len().min(200) as u64) as usize;
        value[at] = stream.below(256) as u8;
        if let Ok((_, mut pages)) = start(&disk) {
            play(&Page::of(any_changes(&mut stream, &life.model)), &mut pages);
            contents(&pages, &[]);
        }
    }
}

#[test]
fn a_journal_whose_numbers_leave_no_room_to_continue_is_damage() {
    let opens = |number: u64, round| {
        let mut value = Vec::new();
        put_varint(&mut value, round);
        // No bound, and no changes.
        value.extend([0, 0]);
        start(&[([&[0x11][..], &number.to_be_bytes()].concat(), value)].into()).map(drop)
    };
    assert_eq!(opens(1 << 60, 1 << 60), Ok(()));
    assert_eq!([opens(u64::MAX, 1), opens(1, u64::MAX - 1)], [Err(IndexError::Damaged); 2]);
}

#[test]
fn fuzz_index_entries() {
    let encoded = |entry: &IndexEntry| {
        let mut bytes = Vec::new();
        encode_entry(entry, &mut bytes);
        bytes
    };
    let removed = entry_of(EntryState::Removed { covers_through: SegmentId(3) }, Some(1 << 40));
    let samples = [encoded(&entry(7)), encoded(&removed), encode_sentinel(&Sentinel::default())];
    Target::new(samples).run(|input| {
        let entry =
            decode_entry(input).map(|entry| assert_eq!(decode_entry(&encoded(&entry)), Ok(entry)));
        // The first byte is the version, of which two are read.
        let sentinel =
            decode_sentinel(input).map(|read| assert_eq!(encode_sentinel(&read)[1..], input[1..]));
        entry.or(sentinel).ok()
    });
}

fn few_changes(value: &[u8]) -> Map {
    ["a", "ab", "abc", "abd", "b"].map(|key| (key.into(), value.to_vec())).into()
}

/// Checks that loaded pages are sorted without duplicates, and handle lookups and changes like a sorted map.
fn behave_as_a_map(journal: Journal, pages: Pages) {
    let all = contents(&pages, &[]);
    assert!(all.is_sorted_by(|left, right| left.0 < right.0), "{all:?}");
    assert!(all.iter().all(|(key, value)| pages.page_of(key).get(key) == Some(value)));
    let mut life = Life { journal, pages, disk: Map::new(), model: all.into_iter().collect() };
    for value in [&b"new"[..], b""] {
        life.apply(&few_changes(value));
        assert_eq!(contents(&life.pages, &[]), Vec::from_iter(life.model.clone()));
    }
}

#[test]
fn fuzz_index_pages() {
    let mut sample = Vec::new();
    Page::of(few_changes(b"v")).write(&mut sample);
    Target::new([sample]).run(|input| {
        let mut pages = Pages::new();
        pages.push_saved(&[], Page::read(input)?);
        behave_as_a_map(Journal::default(), pages);
        Some(())
    });
}

/// An input is one sled pair (key length, key, value), which is inserted among valid pairs.
#[test]
fn fuzz_index_journals() {
    let mut life = Life::new();
    [&b"one"[..], b"", b"two"].into_iter().for_each(|value| life.apply(&few_changes(value)));
    life.apply(&[(b"c".to_vec(), b"three".to_vec())].into());
    let samples =
        life.disk.iter().map(|(key, value)| [&[key.len() as u8][..], key, value].concat());
    Target::new(samples).run(|input| {
        let (length, pair) = input.split_first()?;
        let (key, value) = pair.split_at_checked(usize::from(*length))?;
        let mut disk = life.disk.clone();
        disk.insert(key.to_vec(), value.to_vec());
        let (journal, pages) = start(&disk).ok()?;
        behave_as_a_map(journal, pages);
        Some(())
    });
}
