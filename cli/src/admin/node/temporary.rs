//! A temporary directory that several node processes share. The last one to exit removes it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use crate::terminal::failure::{Failure, Outcome};

/// The marker file. A directory that contains it is removed when the last process that uses it exits.
const MARK: &str = "temporary";

/// Marks a directory for removal when the last process that uses it exits.
///
/// # Errors
/// A failure that names the file.
pub(crate) fn mark(directory: &Path) -> Outcome<()> {
    let path = directory.join(MARK);
    File::create(&path).map(drop).map_err(|error| Failure::file("create", &path, &error))
}

/// Removes the marker file, so that the directory is kept.
pub(crate) fn keep(directory: &Path) {
    // There may be no mark.
    let _ = fs::remove_file(directory.join(MARK));
}

/// A process that uses a marked directory.
#[derive(Debug)]
pub(crate) struct Occupant {
    directory: PathBuf,
    lock: File,
}

impl Occupant {
    /// Takes a shared lock on the directory; `None` if it is not marked, or is being removed.
    pub(crate) fn enter(directory: &Path) -> Option<Occupant> {
        let lock = File::open(directory.join(MARK)).ok()?;
        lock.try_lock_shared().ok()?;
        Some(Occupant { directory: directory.to_owned(), lock })
    }

    /// Releases the lock, and removes the directory if no other process holds one. Errors are ignored: no parent is left to report them.
    pub(crate) fn leave(self) {
        let is_last = self.lock.unlock().is_ok() && self.lock.try_lock().is_ok();
        if is_last && self.directory.join(MARK).exists() {
            let _ = fs::remove_dir_all(&self.directory);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Occupant, keep, mark};

    #[test]
    fn the_last_one_out_removes_a_marked_directory() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let directory = root.path().join("cluster");
        std::fs::create_dir(&directory).expect("created");
        assert!(Occupant::enter(&directory).is_none(), "not marked");
        mark(&directory).expect("marked");
        let enter = || Occupant::enter(&directory).expect("marked");
        let (first, killed, last) = (enter(), enter(), enter());
        first.leave();
        drop(killed);
        assert!(directory.exists());
        last.leave();
        assert!(!directory.exists());
    }

    #[test]
    fn a_directory_that_is_kept_stays() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        mark(directory.path()).expect("marked");
        let occupant = Occupant::enter(directory.path()).expect("marked");
        keep(directory.path());
        occupant.leave();
        assert!(directory.path().exists());
    }
}
