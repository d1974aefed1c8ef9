//! Subdirectories of fragments: where files go, how old ones move, and which directories are listed again.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::{Actor, PartId};
use kvorum_ring::KeyHash;
use kvorum_store::fragments::subdirectory_of;
use kvorum_store::limits::VERIFIED_FILES;
use kvorum_store::sim_files::{Fault, SimFiles};
use kvorum_store::{
    DiskFiles, Files, FragmentDirectory, FragmentDone, FragmentJob, FragmentListing, FragmentName,
    FragmentWorker,
};

use crate::support::fragments::{Holder, NARROW, Part, SMALL};

fn start<F: Files>(files: F) -> (Holder<F>, Arc<FragmentDirectory<F>>) {
    let (directory, found) = FragmentDirectory::open(Arc::new(files)).unwrap();
    let directory = Arc::new(directory);
    let worker = FragmentWorker::sharing(Arc::clone(&directory), NARROW);
    (Holder { worker, found }, directory)
}

fn parts() -> [Part; 3] {
    [0, 1, 2].map(|number| Part::new(number, SMALL, 2_500))
}

fn list_changed<F: Files>(holder: &mut Holder<F>) -> FragmentListing {
    let FragmentDone::Listed(listing) = holder.run(FragmentJob::List) else { panic!("a listing") };
    listing
}

#[test]
fn no_crash_during_a_split_loses_a_sealed_fragment() {
    let (files, [old, begun, new]) = (SimFiles::new(), parts());
    let recording = files.start_recording();
    let (mut holder, directory) = start(files.clone());
    holder.store(&old).unwrap();
    let mut sealed = vec![(&old, recording.len())];
    assert_eq!(holder.run(begun.write(0)), FragmentDone::Written);
    directory.split();
    for part in [&begun, &new] {
        holder.store(part).unwrap();
        sealed.push((part, recording.len()));
    }
    assert_eq!(files.list().unwrap().len(), 2, "only the new one is in a subdirectory");
    for part in [&old, &begun] {
        assert_eq!(holder.describe(part), Ok(part.sealed()));
    }
    assert_eq!(files.list().unwrap(), [""; 0]);

    for n in 0..=recording.len() {
        let prefix = recording.prefix(n);
        for kept in 0..1_u64 << prefix.unsynced().min(6) {
            let (mut holder, _) = start(prefix.cut(kept));
            for (part, _) in sealed.iter().filter(|(_, since)| *since <= n) {
                let copies = holder.found.iter().filter(|name| **name == part.name()).count();
                assert_eq!(copies, 1, "operation {n}, survivors {kept:b}");
                holder.check(part).unwrap();
            }
        }
    }
}

#[test]
fn no_power_cut_brings_back_a_corrupt_file_that_hides_its_replacement() {
    let (files, [part, neighbour, _]) = (SimFiles::new(), parts());
    let recording = files.start_recording();
    let (mut holder, directory) = start(files.clone());
    holder.store(&part).unwrap();
    directory.split();
    // Creating the subdirectory syncs the top one.
    holder.store(&neighbour).unwrap();
    holder.run(FragmentJob::Remove { names: vec![part.name()] });
    holder.store(&part).unwrap();

    let end = recording.prefix(recording.len());
    for kept in 0..1_u64 << end.unsynced().min(6) {
        let files = end.cut(kept);
        // This corrupts the old file, if it is back.
        files.flip(&part.name().to_string(), 20, 1);
        start(files).0.check(&part).unwrap();
    }
}

#[test]
fn a_failed_move_leaves_the_fragment_readable_and_removable() {
    for n in 0..20 {
        let (files, [part, ..]) = (SimFiles::new(), parts());
        let (mut holder, directory) = start(files.clone());
        holder.store(&part).unwrap();
        directory.split();
        files.fail_nth(n, Fault::Eio);
        assert_eq!(holder.describe(&part), Ok(part.sealed()), "operation {n}");
        if files.fault_is_pending() {
            return;
        }
        assert_eq!(start(files.snapshot().crash(n)).0.found, [part.name()], "operation {n}");
        holder.run(FragmentJob::Remove { names: vec![part.name()] });
        assert_eq!(start(files.snapshot()).0.found, [], "operation {n}");
    }
    panic!("a move takes fewer operations");
}

#[test]
fn only_a_change_by_another_process_causes_a_listing() {
    let (root, [kept, dropped, lost]) = (tempfile::tempdir().unwrap(), parts());
    let (mut holder, directory) = start(DiskFiles::new(root.path()).unwrap());
    directory.split();
    holder.store(&kept).unwrap();
    assert_eq!(list_changed(&mut holder), FragmentListing::default());
    holder.store(&dropped).unwrap();
    holder.store(&lost).unwrap();
    holder.run(FragmentJob::Remove { names: vec![dropped.name()] });
    directory.probe(NARROW).unwrap();
    assert_eq!(list_changed(&mut holder), FragmentListing::default());

    let file = lost.name().to_string();
    let subdirectory = root.path().join(subdirectory_of(&file));
    let files = DiskFiles::new(&subdirectory).unwrap();
    let stamp = files.stamp();
    fs::remove_file(subdirectory.join(&file)).unwrap();
    // The stamp follows the kernel's coarse clock.
    while files.stamp() == stamp {
        fs::write(subdirectory.join("other"), "").unwrap();
        fs::remove_file(subdirectory.join("other")).unwrap();
    }
    // A later change of this node must not hide it.
    holder.store(&dropped).unwrap();
    let listing = list_changed(&mut holder);
    assert!(matches!(&listing.keys[..], [keys] if keys.contains(&lost.name().key)));
    assert!(listing.names.contains(&kept.name()) && !listing.names.contains(&lost.name()));
    assert_eq!(list_changed(&mut holder), FragmentListing::default());

    fs::remove_dir_all(subdirectory).unwrap();
    holder.store(&lost).unwrap();
    let (restarted, directory) = start(DiskFiles::new(root.path()).unwrap());
    assert_eq!((restarted.found, directory.is_split()), (vec![lost.name()], true));
}

/// Fragments of different keys, each in a subdirectory of its own.
fn store_apart(holder: &mut Holder<SimFiles>, count: usize) -> Vec<FragmentName> {
    let mut names = BTreeMap::new();
    for number in 0.. {
        let part = Part::of_key(number, SMALL, 100);
        let subdirectory = subdirectory_of(&part.name().to_string()).to_owned();
        if let Entry::Vacant(free) = names.entry(subdirectory) {
            holder.store(&part).unwrap();
            free.insert(part.name());
        }
        if names.len() == count {
            break;
        }
    }
    names.into_values().collect()
}

/// The fragments that a start finds, and how many subdirectories it did not list.
fn restart(files: &SimFiles, saved: Vec<Bytes>) -> (Vec<FragmentName>, usize) {
    let (directory, found) =
        FragmentDirectory::open_saved(Arc::new(files.clone()), saved, None).unwrap();
    (found, directory.restored_subdirectories())
}

#[test]
fn a_start_lists_only_the_subdirectories_that_have_changed_since_the_stop() {
    let (files, [in_top, ..]) = (SimFiles::new(), parts());
    let (mut holder, directory) = start(files.clone());
    holder.store(&in_top).unwrap();
    directory.split();
    let mut names = store_apart(&mut holder, 20);
    let removed = *names.iter().find(|name| name.key != in_top.name().key).unwrap();
    names.push(in_top.name());
    names.sort_unstable();
    let saved = Vec::from_iter(directory.save_listings(names.iter().copied()));
    assert_eq!(restart(&files, saved.clone()), (names.clone(), 20));

    let file = removed.to_string();
    files.directory(subdirectory_of(&file)).rename(&file, "other").unwrap();
    names.retain(|name| *name != removed);
    assert_eq!(restart(&files, saved), (names, 19));
}

#[test]
fn a_subdirectory_with_a_file_that_the_node_does_not_hold_gets_no_listing() {
    let changes: [fn(&mut Holder<SimFiles>, &SimFiles, &Part); 3] = [
        |holder, _, part| assert_eq!(holder.run(part.write(0)), FragmentDone::Written),
        |holder, _, part| holder.store(part).unwrap(),
        |holder, files, part| {
            let file = part.name().to_string();
            files.directory(subdirectory_of(&file)).create(&file).unwrap();
            list_changed(holder);
        },
    ];
    for change in changes {
        let (files, [held, other, _]) = (SimFiles::new(), parts());
        let (mut holder, directory) = start(files.clone());
        directory.split();
        holder.store(&held).unwrap();
        assert_eq!(directory.save_listings([held.name()].into_iter()).count(), 1);
        change(&mut holder, &files, &other);
        assert_eq!(directory.save_listings([held.name()].into_iter()).count(), 0);
    }
}

#[test]
fn a_corrupt_listing_is_ignored() {
    let (files, [part, ..]) = (SimFiles::new(), parts());
    let (mut holder, directory) = start(files.clone());
    directory.split();
    holder.store(&part).unwrap();
    let saved = directory.save_listings([part.name()].into_iter()).next().unwrap();
    for position in 0..saved.len() {
        let mut flipped = saved.to_vec();
        flipped[position] ^= 1;
        for corrupt in [flipped.into(), saved.slice(..position)] {
            assert_eq!(restart(&files, vec![corrupt]), (vec![part.name()], 0), "byte {position}");
        }
    }
}

#[test]
fn restored_subdirectories_are_listed_later_a_limited_number_of_files_at_a_time() {
    let files = SimFiles::new();
    let sizes = [VERIFIED_FILES - 1, 2, 3];
    for (prefix, size) in (0_u128..).zip(sizes) {
        for part in 0..size as u64 {
            let (key, upload) = (KeyHash(prefix << 120), Actor(0));
            let file = FragmentName { key, upload, part: PartId(part), index: 0 }.to_string();
            files.directory(subdirectory_of(&file)).create(&file).unwrap();
        }
    }
    let (holder, directory) = start(files.clone());
    let saved = directory.save_listings(holder.found.into_iter());
    let (directory, found) = FragmentDirectory::open_saved(Arc::new(files), saved, None).unwrap();
    let mut holder = Holder { worker: FragmentWorker::sharing(Arc::new(directory), NARROW), found };
    let listed = [(); 3].map(|()| list_changed(&mut holder).names.len());
    assert_eq!(listed, [VERIFIED_FILES + 1, 3, 0]);
}

#[test]
fn a_probe_also_tests_a_subdirectory_until_it_works_again() {
    let (files, [part, ..]) = (SimFiles::new(), parts());
    let (mut holder, directory) = start(files.clone());
    directory.split();
    holder.store(&part).unwrap();
    let before = files.counts().operations;
    directory.probe(NARROW).unwrap();
    let operations_in_top = files.counts().operations - before;

    // The first operation looks for the file in the top directory.
    files.fail_nth(1, Fault::Eio);
    let removal = holder.run(FragmentJob::Remove { names: vec![part.name()] });
    assert!(matches!(removal, FragmentDone::Failed(_)));
    files.fail_nth(operations_in_top, Fault::Eio);
    assert!(directory.probe(NARROW).is_err());
    directory.probe(NARROW).unwrap();
    files.fail_nth(operations_in_top, Fault::Eio);
    directory.probe(NARROW).unwrap();
}
