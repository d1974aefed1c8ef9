//! Crash consistency of fragments. After any power cut or failed operation, a fragment reported as sealed is present, and any other is
//! complete or absent.
//!
//! Runs are deterministic, and a failure prints the parameters that reproduce it.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum_store::sim_files::{Fault, Recording, SimFile, SimFiles};
use kvorum_store::{
    FileError, FileErrorKind, FileOperation, Files, FragmentDone, FragmentError, FragmentJob,
    FragmentOptions, open_fragments,
};

use crate::support::fragments::{Holder, NARROW, Part, SMALL};

/// Two sync policies: frequent syncs, and syncs only when a file is closed or sealed.
const WAYS: [FragmentOptions; 2] =
    [NARROW, FragmentOptions { kept_free_bytes: 0, unsynced_bytes: u64::MAX, open_files: 2 }];

fn parts() -> [Part; 3] {
    [(0, 2_500), (1, 1_000), (2, 1)].map(|(number, length)| Part::new(number, SMALL, length))
}

/// A recorded run of a node.
struct Run {
    recording: Recording,
    parts: [Part; 3],
    /// For each part, the range of recorded operations during which it must survive a crash.
    held: Vec<(Part, RangeInclusive<usize>)>,
}

/// Writes the parts at once, seals them, and repairs the first one as if it were damaged.
fn record(options: FragmentOptions) -> Run {
    let files = SimFiles::new();
    let recording = files.start_recording();
    let mut holder = Holder::start(files, options);
    let parts = parts();
    for piece in [2, 0, 1, 0] {
        for part in parts.iter().filter(|part| piece < part.pieces()) {
            assert_eq!(holder.run(part.write(piece)), FragmentDone::Written);
        }
    }
    let mut sealed = Vec::new();
    for part in &parts {
        assert_eq!(holder.run(part.seal()), FragmentDone::Sealed(part.sealed()));
        sealed.push(recording.len());
    }
    let removed = recording.len();
    holder.run(FragmentJob::Remove { names: vec![parts[0].name()] });
    holder.store(&parts[0]).unwrap();
    let healed = recording.len();
    let mut held: Vec<_> =
        parts.iter().cloned().zip(sealed).map(|(part, from)| (part, from..=usize::MAX)).collect();
    held[0].1 = *held[0].1.start()..=removed;
    held.push((parts[0].clone(), healed..=usize::MAX));
    Run { recording, parts, held }
}

impl Run {
    /// Starts a node on what is left after the `n`-th operation.
    fn check(&self, n: usize, files: &SimFiles, case: &str) {
        let holder = Holder::start(files.clone(), NARROW);
        let names: Vec<String> = holder.found.iter().map(ToString::to_string).collect();
        assert_eq!(files.list().unwrap(), names, "operation {n}, {case}: nothing unsealed is left");
        for (part, _) in self.held.iter().filter(|(_, held)| held.contains(&n)) {
            let is_found = holder.found.contains(&part.name());
            assert!(is_found, "operation {n}, {case}: {} is lost", part.name());
        }
        // The node reports these fragments to its peers, so they must survive the next power cut.
        let files = files.start_recording().prefix(0).cut(0);
        let found = holder.found;
        let mut holder = Holder::start(files, NARROW);
        assert_eq!(holder.found, found, "operation {n}, {case}: after another power cut");
        for part in self.parts.iter().filter(|part| found.contains(&part.name())) {
            let checked = holder.check(part);
            checked.unwrap_or_else(|problem| panic!("operation {n}, {case}: {problem}"));
        }
        for part in &self.parts {
            holder.store(part).unwrap_or_else(|error| panic!("operation {n}, {case}: {error}"));
        }
    }
}

#[test]
fn a_crash_after_every_operation_keeps_what_was_sealed() {
    for run in WAYS.map(record) {
        assert!(run.recording.len() > 40, "{} operations", run.recording.len());
        for n in 0..=run.recording.len() {
            let prefix = run.recording.prefix(n);
            run.check(n, &prefix.cut(0), "only the synced");
            run.check(n, &prefix.cut(u64::MAX), "all written");
            run.check(n, &prefix.killed(), "killed");
        }
    }
}

#[test]
fn any_few_unsynced_writes_may_survive_or_be_torn() {
    for run in WAYS.map(record) {
        for n in 0..=run.recording.len() {
            let prefix = run.recording.prefix(n);
            let unsynced = prefix.unsynced().min(6);
            for kept in 0..1_u64 << unsynced {
                run.check(n, &prefix.cut(kept), &format!("survivors {kept:b}"));
            }
            for torn in 0..4 {
                run.check(n, &prefix.torn(torn), &format!("torn by seed {torn}"));
            }
        }
    }
}

/// Stores the parts like a client that retries: unsealed fragments are sent again.
fn store_patiently<F: Files>(holder: &mut Holder<F>, parts: &[Part], case: &str) -> u32 {
    let mut failed = 0;
    for part in parts {
        while let Err(error) = holder.store(part) {
            failed += 1;
            assert!(failed < 4, "{case}: {error}");
        }
    }
    failed
}

#[test]
fn any_failing_operation_loses_one_fragment_at_most_and_never_a_sealed_one() {
    for options in WAYS {
        for fault in [Fault::Eio, Fault::NoSpace, Fault::ShortWrite, Fault::FlipRead] {
            let mut failures = 0;
            for n in 0.. {
                let case = format!("{options:?}, {fault:?} in operation {n}");
                let (files, parts) = (SimFiles::new(), parts());
                let mut holder = Holder::start(files.clone(), options);
                // All parts are in progress at once, so the fault can hit any of them.
                files.fail_nth(n, fault);
                parts.iter().for_each(|part| drop(holder.run(part.write(0))));
                failures += store_patiently(&mut holder, &parts, &case);
                if files.fault_is_pending() {
                    break;
                }
                let files = files.start_recording().prefix(0).cut(0);
                let mut holder = Holder::start(files, options);
                for part in &parts {
                    holder.check(part).unwrap_or_else(|problem| panic!("{case}: {problem}"));
                }
            }
            let is_error = fault != Fault::FlipRead;
            assert!(!is_error || failures > 10, "{fault:?}: {failures} failures were reported");
        }
    }
}

#[test]
fn a_start_that_fails_loses_nothing() {
    let parts = parts();
    for fault in Fault::ERRORS {
        for n in 0.. {
            let files = SimFiles::new();
            let mut holder = Holder::start(files.clone(), NARROW);
            holder.store(&parts[0]).unwrap();
            parts.iter().for_each(|part| drop(holder.run(part.write(0))));
            let files = files.kill();
            files.fail_nth(n, fault);
            let is_over = open_fragments(&files).is_ok();
            assert_eq!(is_over, files.fault_is_pending(), "{fault:?} in operation {n}");
            if is_over {
                assert!(n > 3, "a start lists, removes two files and syncs");
                break;
            }
            let holder = Holder::start(files.crash(n), NARROW);
            assert_eq!(holder.found, [parts[0].name()], "{fault:?} in operation {n}");
        }
    }
}

#[test]
fn a_failing_read_says_nothing_about_a_fragment() {
    let files = SimFiles::new();
    let mut holder = Holder::start(files.clone(), NARROW);
    let part = Part::new(0, SMALL, 2_500);
    holder.store(&part).unwrap();
    files.set_unreadable(true);
    for job in [part.read(0), part.seal(), part.write(0)] {
        let done = holder.run(job);
        assert!(matches!(done, FragmentDone::Failed(FragmentError::Disk(_))), "{done:?}");
    }
    files.set_unreadable(false);
    for n in 0..10 {
        files.fail_nth(n, Fault::FlipRead);
        assert!(matches!(holder.scrub(&part), FragmentDone::Sound { .. }), "bad read {n}");
    }
    holder.check(&part).unwrap();
}

/// Files that cannot be removed for a while.
#[derive(Clone)]
struct Sticky {
    files: SimFiles,
    sticks: Arc<AtomicBool>,
}

impl Files for Sticky {
    type File = SimFile;

    fn create(&self, name: &str) -> Result<SimFile, FileError> {
        self.files.create(name)
    }

    fn open(&self, name: &str) -> Result<SimFile, FileError> {
        self.files.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.files.rename(from, to)
    }

    fn remove(&self, name: &str) -> Result<(), FileError> {
        if self.sticks.load(Ordering::Relaxed) {
            let kind = FileErrorKind::Io(std::io::ErrorKind::ReadOnlyFilesystem);
            return Err(FileError::new(FileOperation::Remove, kind));
        }
        self.files.remove(name)
    }

    fn list(&self) -> Result<Vec<String>, FileError> {
        self.files.list()
    }

    fn sync_dir(&self) -> Result<(), FileError> {
        self.files.sync_dir()
    }

    fn free_bytes(&self) -> Result<u64, FileError> {
        self.files.free_bytes()
    }
}

/// After a failed sync the next one succeeds and saves nothing.
#[test]
fn a_file_that_failed_and_cannot_be_removed_is_never_sealed() {
    let part = Part::new(0, SMALL, 2_500);
    for n in 0.. {
        let files = Sticky { files: SimFiles::new(), sticks: Arc::default() };
        let mut holder = Holder::start(files.clone(), NARROW);
        files.sticks.store(true, Ordering::Relaxed);
        files.files.fail_nth(n, Fault::Eio);
        let first = holder.store(&part);
        let second = holder.store(&part);
        if first.is_err() {
            assert!(second.is_err(), "operation {n}");
        }
        if files.files.fault_is_pending() {
            break;
        }
        files.sticks.store(false, Ordering::Relaxed);
        holder.store(&part).unwrap();
        let after = files.files.start_recording().prefix(0).cut(0);
        let checked = Holder::start(after, NARROW).check(&part);
        checked.unwrap_or_else(|problem| panic!("operation {n}: {problem}"));
    }
}
