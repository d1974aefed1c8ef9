//! Subdirectories of fragments: where files go, how old ones move, and which directories are listed again.

use std::fs;
use std::sync::Arc;

use kvorum_store::fragments::subdirectory_of;
use kvorum_store::sim_files::{Fault, SimFiles};
use kvorum_store::{
    DiskFiles, Files, FragmentDirectory, FragmentDone, FragmentJob, FragmentListing, FragmentWorker,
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
