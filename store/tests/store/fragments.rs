//! Fragment storage: sealed fragments read back unchanged, corrupt bytes are never returned, and the log keeps its reserved space.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::limits::CELL_BYTES;
use kvorum_protocol::{Actor, Coding, ContentHash};
use kvorum_store::memory_index::MemoryDisk;
use kvorum_store::sim_files::{Fault, SimFiles};
use kvorum_store::{
    DiskFiles, File, Files, FragmentDone, FragmentError, FragmentHead, FragmentJob, FragmentName,
    FragmentOptions, FragmentWorker, ShardOptions, StoreRefusal, open_fragments, probe_fragments,
};

use crate::support::Store;
use crate::support::fragments::{Holder, NARROW, Part, SMALL};
use crate::support::history::Rng;

/// Pieces whose fragments have three cells, the last of which is short.
const LARGE: Coding = Coding { data: 2, parity: 2, piece_bytes: 300_000 };

const DAMAGED: FragmentDone = FragmentDone::Failed(FragmentError::Damaged);
const MISMATCH: FragmentDone = FragmentDone::Failed(FragmentError::Mismatch);

#[test]
fn parts_of_any_length_come_back_however_their_pieces_arrived() {
    let mut holder = Holder::start(SimFiles::new(), NARROW);
    let around = |whole: u32| [whole - 1, whole, whole + 1];
    for (coding, most) in [(SMALL, 3), (LARGE, 2)] {
        let lengths = (1..=most).flat_map(|pieces| around(pieces * coding.piece_bytes));
        for (number, length) in (0..).zip([1, 2, 3].into_iter().chain(lengths)) {
            let part = Part::new(number, coding, length);
            let mut rng = Rng(u64::from(length));
            let mut left: Vec<u32> = (0..part.pieces()).chain(0..part.pieces()).collect();
            while !left.is_empty() {
                let piece = left.swap_remove(rng.below(left.len() as u64) as usize);
                assert_eq!(holder.run(part.write(piece)), FragmentDone::Written);
            }
            assert_eq!(holder.run(part.seal()), FragmentDone::Sealed(part.sealed()));
            holder.check(&part).unwrap_or_else(|problem| panic!("{length} bytes: {problem}"));
            let gone = FragmentJob::Remove { names: vec![part.name()] };
            assert_eq!(holder.run(gone), FragmentDone::Removed);
            assert_eq!(holder.describe(&part), Err(FragmentError::Missing));
        }
    }
}

#[test]
fn pieces_wait_for_one_sync_unless_each_is_to_be_synced_at_once() {
    let (files, part) = (SimFiles::new(), Part::new(0, SMALL, 4_000));
    let mut holder =
        Holder::start(files.clone(), FragmentOptions { unsynced_bytes: 1 << 20, ..NARROW });
    for (piece, at_once) in (0..).zip([false, true, true, false]) {
        holder.worker.sync_at_once(at_once);
        let before = files.counts().syncs;
        assert_eq!(holder.run(part.write(piece)), FragmentDone::Written);
        assert_eq!(files.counts().syncs - before, u64::from(at_once));
    }
}

#[test]
fn a_real_disk_holds_fragments_too() {
    let directory = tempfile::tempdir().unwrap();
    let files = DiskFiles::new(&directory.path().join("fragments")).unwrap();
    let parts = [(0, 900_000), (1, 1)].map(|(number, length)| Part::new(number, LARGE, length));
    let mut holder = Holder::start(files.clone(), NARROW);
    parts.iter().for_each(|part| holder.store(part).unwrap());
    files.create(&format!("{}.unsealed", parts[0].name())).unwrap();
    files.create("a-stranger").unwrap();
    let mut holder = Holder::start(files.clone(), NARROW);
    assert_eq!(holder.found, parts.each_ref().map(Part::name));
    assert_eq!(files.list().unwrap().len(), 3, "the unsealed one is gone");
    parts.iter().for_each(|part| holder.check(part).unwrap());
}

#[test]
fn a_range_of_whole_cells_is_read_alone_and_no_other() {
    let mut holder = Holder::start(SimFiles::new(), NARROW);
    let part = Part::new(0, LARGE, 400_000);
    holder.store(&part).unwrap();
    let (cell, whole) = (CELL_BYTES as u32, part.fragment(0));
    let mut read = |piece, offset, length| {
        holder.run(FragmentJob::Read {
            name: part.name(),
            piece,
            offset,
            length,
            unverified: false,
        })
    };
    let end = whole.len() as u32;
    for (from, to) in [(0, cell), (cell, 2 * cell), (cell, end), (2 * cell, end), (0, end)] {
        let range = whole.slice(from as usize..to as usize);
        assert_eq!(read(0, from, to - from), FragmentDone::Read(range), "{from}..{to}");
    }
    for (piece, offset, length) in
        [(0, 1, cell), (0, 0, 1), (0, cell, end), (1, 0, end), (2, 0, 0), (0, cell, u32::MAX)]
    {
        assert_eq!(read(piece, offset, length), MISMATCH, "{piece}, {offset}, {length}");
    }
}

#[test]
fn a_repeated_seal_and_a_late_piece_change_nothing() {
    let files = SimFiles::new();
    let mut holder = Holder::start(files.clone(), NARROW);
    let part = Part::new(0, SMALL, 2_500);
    assert_eq!(holder.run(part.seal()), FragmentDone::Failed(FragmentError::Missing));
    for piece in [2, 0] {
        holder.run(part.write(piece));
        assert_eq!(holder.run(part.seal()), FragmentDone::Failed(FragmentError::Incomplete));
    }
    holder.store(&part).unwrap();
    holder.store(&part).unwrap();
    assert_eq!(files.list().unwrap(), [part.name().to_string()]);
    holder.check(&part).unwrap();
}

#[test]
fn a_reconstruction_finishes_a_fragment_that_a_copy_has_begun_under_another_number() {
    let mut holder = Holder::start(SimFiles::new(), NARROW);
    let copied = Part::new(0, SMALL, 1_500);
    let mut reconstructed = Part::new(0, SMALL, 1_500);
    reconstructed.head = Arc::new(FragmentHead { number: 7, ..(*copied.head).clone() });
    assert_eq!(holder.run(copied.write(0)), FragmentDone::Written);
    for piece in 0..reconstructed.pieces() {
        assert_eq!(holder.run(reconstructed.write(piece)), FragmentDone::Written);
    }
    assert_eq!(holder.run(reconstructed.seal()), FragmentDone::Sealed(copied.sealed()));
    holder.check(&copied).unwrap();
}

#[test]
fn a_write_that_contradicts_the_coding_or_an_earlier_piece_is_refused_without_effect() {
    let files = SimFiles::new();
    let mut holder = Holder::start(files.clone(), NARROW);
    let part = Part::new(0, SMALL, 1_500);
    let other = Part::new(3, SMALL, 3_000);
    // The pieces of another part under this one's name.
    let imitation = |piece| match other.write(piece) {
        FragmentJob::Write { piece, piece_length, piece_hash, bytes, .. } => FragmentJob::Write {
            starts_over: false,
            head: part.head.clone(),
            piece,
            piece_length,
            piece_hash,
            bytes,
        },
        job => panic!("{job:?}"),
    };
    let seal = |length| FragmentJob::Seal { name: part.name(), length };
    holder.run(part.write(0));
    holder.run(part.write(1));
    for job in [imitation(0), imitation(1), seal(0), seal(1_000), seal(1_499), seal(u32::MAX)] {
        assert_eq!(holder.run(job.clone()), MISMATCH, "{job:?}");
    }
    assert_eq!(holder.run(part.seal()), FragmentDone::Sealed(part.sealed()));
    for job in [imitation(0), imitation(2), seal(1_499)] {
        assert_eq!(holder.run(job.clone()), MISMATCH, "{job:?}");
    }
    holder.check(&part).unwrap();

    let hostile = |data, piece_bytes, index, piece_length| FragmentJob::Write {
        starts_over: false,
        head: Arc::new(FragmentHead {
            coding: Coding { data, parity: 1, piece_bytes },
            index,
            ..(*part.head).clone()
        }),
        piece: 0,
        piece_length,
        piece_hash: ContentHash::of_piece(b""),
        bytes: Bytes::from_static(&[0; 2]),
    };
    for job in [
        hostile(0, 1, 0, 1),
        hostile(1, 0, 0, 0),
        hostile(1, 1, 2, 1),
        hostile(1, u32::MAX, 0, u32::MAX),
        hostile(1, 1, 0, 2),
        hostile(1, 64 << 20, 0, 2),
    ] {
        assert_eq!(holder.run(job.clone()), MISMATCH, "{job:?}");
    }
    assert_eq!(files.list().unwrap(), [part.name().to_string()]);
}

/// A disk with one sealed fragment.
fn sealed(part: &Part) -> (SimFiles, Holder) {
    let files = SimFiles::new();
    let mut holder = Holder::start(files.clone(), NARROW);
    holder.store(part).unwrap();
    (files, holder)
}

/// Checks that no read returns corrupt bytes, and that a scrub finds the corruption.
fn check_damaged(holder: &mut Holder, part: &Part, case: &str) {
    assert_eq!(holder.scrub(part), DAMAGED, "{case}");
    let described = holder.describe(part);
    let is_right = described == Ok(part.sealed()) || described == Err(FragmentError::Damaged);
    assert!(is_right, "{case}: {described:?}");
    for piece in 0..part.pieces() {
        let read = holder.run(part.read(piece));
        let is_right = read == FragmentDone::Read(part.fragment(piece)) || read == DAMAGED;
        assert!(is_right, "{case}: piece {piece} reads {read:?}");
    }
}

#[test]
fn a_flipped_bit_anywhere_is_found_and_never_returned() {
    let part = Part::new(1, SMALL, 2_500);
    let (files, mut holder) = sealed(&part);
    let name = part.name().to_string();
    let length = files.open(&name).unwrap().len().unwrap();
    for (turn, offset) in (0..length).step_by(13).chain([length - 1]).enumerate() {
        let mask = 1 << (turn % 8);
        assert!(files.flip(&name, offset, mask));
        check_damaged(&mut holder, &part, &format!("byte {offset}"));
        assert!(files.flip(&name, offset, mask));
    }
    holder.check(&part).unwrap();
}

#[test]
fn a_file_that_lost_its_end_or_grew_is_damaged() {
    let part = Part::new(1, SMALL, 2_500);
    let length = {
        let (files, _) = sealed(&part);
        files.open(&part.name().to_string()).unwrap().len().unwrap()
    };
    for left in (0..length).step_by(500).chain([length - 1]) {
        let (files, mut holder) = sealed(&part);
        files.open(&part.name().to_string()).unwrap().truncate(left).unwrap();
        check_damaged(&mut holder, &part, &format!("{left} bytes are left"));
    }
    let (files, mut holder) = sealed(&part);
    files.open(&part.name().to_string()).unwrap().write_at(length, &[0]).unwrap();
    check_damaged(&mut holder, &part, "one more byte");
}

#[test]
fn bytes_in_the_wrong_place_are_damaged() {
    let part = Part::new(1, LARGE, 600_000);
    let (cell, fragment) = (CELL_BYTES as u64, part.fragment(0).len() as u64);
    // The pieces are one fragment and one piece header apart.
    let [head, block] = [8_192, 4_096];
    let first = head + block;
    for (from, to, length) in [
        (first, first + cell, cell),
        (first, first + block + fragment, fragment),
        (head, head + block + fragment, block + fragment),
        (first, first + 512, 512),
    ] {
        let (files, mut holder) = sealed(&part);
        let file = files.open(&part.name().to_string()).unwrap();
        let mut bytes = vec![0; length as usize];
        file.read_at(from, &mut bytes).unwrap();
        file.write_at(to, &bytes).unwrap();
        check_damaged(&mut holder, &part, &format!("{length} bytes from {from} at {to}"));
    }
}

#[test]
fn swapped_files_are_damaged_and_lost_ones_missing() {
    let [a, b] = [1, 4].map(|number| Part::new(number, SMALL, 2_500));
    let (files, mut holder) = sealed(&a);
    holder.store(&b).unwrap();
    let [name_a, name_b] = [&a, &b].map(|part| part.name().to_string());
    files.rename(&name_a, "between").unwrap();
    assert_eq!(holder.scrub(&a), FragmentDone::Failed(FragmentError::Missing));
    assert_eq!(holder.run(a.read(0)), FragmentDone::Failed(FragmentError::Missing));
    files.rename(&name_b, &name_a).unwrap();
    files.rename("between", &name_b).unwrap();
    for part in [&a, &b] {
        check_damaged(&mut holder, part, "swapped");
        // It is repaired by removing and writing it again, and not by writing alone.
        assert_eq!(holder.store(part), Err(FragmentError::Damaged));
        holder.run(FragmentJob::Remove { names: vec![part.name()] });
        holder.store(part).unwrap();
        holder.check(part).unwrap();
    }
}

/// Fills a small disk with fragments, then writes records until some are refused. Returns how many were accepted.
fn records_beside_fragments(kept_free_bytes: u64) -> usize {
    let files = SimFiles::new();
    files.set_capacity(Some(400_000));
    let mut store = Store::open(&files, &MemoryDisk::new(), ShardOptions::small(), 1).unwrap();
    store.put("before", "v");
    store.settle();
    let fragments = files.directory("fragments");
    let mut holder =
        Holder::start(fragments.clone(), FragmentOptions { kept_free_bytes, ..NARROW });
    let parts = (0..).map(|number| Part::new(number, SMALL, 3_000));
    let taken: Vec<Part> = parts.take_while(|part| holder.store(part).is_ok()).collect();
    let refused = Part::new(taken.len() as u32, SMALL, 3_000);
    assert_eq!(holder.store(&refused), Err(FragmentError::Full));
    assert!(taken.len() > 3, "{} fragments", taken.len());
    assert_eq!(fragments.list().unwrap().len(), taken.len(), "nothing is left of those refused");

    let value = "v".repeat(1_000);
    let is_taken = |number: &usize| {
        let put = store.put(&format!("k{number}"), &value);
        store.settle();
        let outcome = store.outcome(put);
        assert!(outcome.durable || outcome.refused == Some(StoreRefusal::DiskFull), "{outcome:?}");
        outcome.durable
    };
    let records = (0..).take_while(is_taken).count();
    assert_eq!(store.poisoned, None);
    taken.iter().for_each(|part| holder.check(part).unwrap());
    records
}

#[test]
fn the_log_continues_when_fragments_have_taken_all_they_may() {
    let (without_room, with_room) =
        (records_beside_fragments(0), records_beside_fragments(150_000));
    assert!(with_room > 80 && without_room < 20, "{without_room} records, then {with_room}");
}

#[test]
fn the_reserve_for_the_log_scales_with_the_disk() {
    let kept = |disk_bytes| {
        let mut options = FragmentOptions::default();
        options.fit_to_disk(disk_bytes);
        options.kept_free_bytes >> 20
    };
    assert_eq!([64, 800, 1 << 20].map(|mib: u64| kept(mib << 20)), [32, 100, 10 * 1_024]);
}

/// A fragment file in format 1: the offsets of its non-zero bytes, and those bytes in hex.
const FORMAT_1: [(usize, &str); 3] = [
    (
        0,
        "6b76667261670001f9d160e5b18b785fad3abc2f72d09b8f9795000000c40162c4016b07650103930201cd03e801",
    ),
    (
        8_192,
        "6b766672616700016778522daf30fc26760035c654b946699307c41034c65ad31f929dc7f01be20dfd51e9bd91c41066\
         56e60952ac98fe11c534abd725d4bd",
    ),
    (
        12_288,
        "29b386006b76667261670001276ecb46b86043deee0e1c24f17c507a9307c4107e15989537e181239140e6c683aa5404\
         91c41034c65ad31f929dc7f01be20dfd51e9bd",
    ),
];
const FORMAT_1_BYTES: usize = 8_192 + 4_096 + 4 + 4_096;

#[test]
fn files_of_format_1_stay_readable_and_are_still_written() {
    let mut old = vec![0; FORMAT_1_BYTES];
    for (place, digits) in FORMAT_1 {
        for (byte, digits) in old[place..].iter_mut().zip(digits.as_bytes().chunks(2)) {
            let digits = std::str::from_utf8(digits).unwrap();
            *byte = u8::from_str_radix(digits, 16).unwrap();
        }
    }
    let part = Part::new(1, SMALL, 7);
    let (files, _) = sealed(&part);
    let mut new = vec![0; FORMAT_1_BYTES + 1];
    let read = files.open(&part.name().to_string()).unwrap().read_at(0, &mut new).unwrap();
    assert!(new[..read] == old, "a new format needs a new version");

    let files = SimFiles::new();
    files.create(&part.name().to_string()).unwrap().write_at(0, &old).unwrap();
    Holder::start(files, NARROW).check(&part).unwrap();
}

#[test]
fn a_shared_fragment_is_read_under_both_uploads_until_neither_has_it() {
    let part = Part::new(1, SMALL, 2_500);
    let (files, name) = (sealed(&part).0, part.name());
    let mut worker = FragmentWorker::new(Arc::new(files.clone()), NARROW);
    let upload = Actor(8);
    let other = FragmentName { upload, ..name };
    let used = files.used();
    let lost = FragmentName { index: 9, ..name };
    for _ in 0..2 {
        let share = FragmentJob::Share { names: vec![name, lost], upload };
        assert_eq!(worker.run(share), FragmentDone::Shared(vec![other]));
    }
    assert_eq!(files.used(), used, "it takes no more space");
    let remove = |name| FragmentJob::Remove { names: vec![name] };
    assert_eq!(worker.run(remove(name)), FragmentDone::Removed);
    let FragmentDone::Described(described) =
        worker.run(FragmentJob::Describe { names: vec![other] })
    else {
        panic!("it is described");
    };
    let sealed = described[0].1.clone().unwrap();
    assert_eq!((sealed.head.name(), sealed.length), (other, 2_500));
    assert!(matches!(worker.run(FragmentJob::Scrub { name: other }), FragmentDone::Sound { .. }));
    assert!(open_fragments(&files.snapshot().crash(1)).unwrap().contains(&other));
    assert_eq!(worker.run(remove(other)), FragmentDone::Removed);
    assert_eq!(files.used(), 0);
}

/// Runs `job` with each fault in each of its file operations. A job that fails must name the kind of the fault and leave no file behind.
fn check_faults(job: impl Fn(&SimFiles) -> Result<(), FragmentError>) {
    for fault in Fault::ERRORS {
        let mut failures = 0;
        for operation in 0.. {
            let files = sealed(&Part::new(1, SMALL, 2_500)).0;
            let before = files.list().unwrap();
            files.fail_nth(operation, fault);
            let done = job(&files);
            if files.fault_is_pending() {
                assert_eq!(done, Ok(()));
                break;
            }
            let Err(error) = done else { continue };
            failures += 1;
            let case = format!("{fault:?} in operation {operation}: {error:?}");
            match fault {
                Fault::Eio => assert!(matches!(error, FragmentError::Disk(_)), "{case}"),
                _ => assert_eq!(error, FragmentError::Full, "{case}"),
            }
            assert_eq!(open_fragments(&files.snapshot()).unwrap().len(), 1, "{case}");
            let mut left = files.list().unwrap();
            left.retain(|file| file != "probe");
            assert_eq!(left, before, "{case}");
        }
        assert!(failures > 0);
    }
}

#[test]
fn a_failed_write_share_or_probe_says_full_or_disk_and_leaves_no_fragment_behind() {
    let holder = |files: &SimFiles| {
        let worker = FragmentWorker::new(Arc::new(files.clone()), NARROW);
        Holder { worker, found: Vec::new() }
    };
    check_faults(|files| holder(files).store(&Part::new(2, SMALL, 2_500)));
    check_faults(|files| {
        let names = vec![Part::new(1, SMALL, 2_500).name()];
        match holder(files).run(FragmentJob::Share { names, upload: Actor(8) }) {
            FragmentDone::Failed(error) => Err(error),
            _ => Ok(()),
        }
    });
    check_faults(|files| probe_fragments(files, NARROW));
}

#[test]
fn a_probe_respects_the_reserve_of_the_log_and_removes_its_file() {
    let files = SimFiles::new();
    files.set_capacity(Some(8 << 20));
    let probe =
        |kept_free_bytes| probe_fragments(&files, FragmentOptions { kept_free_bytes, ..NARROW });
    assert_eq!([probe(7 << 20), probe(0)], [Err(FragmentError::Full), Ok(())]);
    assert!(files.list().unwrap().is_empty());
}

#[test]
fn a_missing_directory_is_a_fault_of_the_disk() {
    let root = tempfile::tempdir().unwrap();
    let (directory, part) = (root.path().join("fragments"), Part::new(1, SMALL, 2_500));
    let mut holder = Holder::start(DiskFiles::new(&directory).unwrap(), NARROW);
    std::fs::remove_dir(&directory).unwrap();
    assert!(matches!(holder.store(&part), Err(FragmentError::Disk(_))));
    std::fs::create_dir(&directory).unwrap();
    assert_eq!(holder.store(&part), Ok(()));

    // A fragment must not count as missing while its directory is away.
    let away = root.path().join("away");
    std::fs::rename(&directory, &away).unwrap();
    assert!(matches!(holder.describe(&part), Err(FragmentError::Disk(_))));
    std::fs::rename(&away, &directory).unwrap();
    holder.check(&part).unwrap();
}
