//! The directory of the fragments: `fragments` in the log's directory, or `paths.fragments`.
//!
//! Fragment GC removes every fragment that no record refers to. So a separate directory names its owner and that node's log. It would
//! otherwise be emptied if it belongs to another cluster, or if the nodes start while the disks of their logs are not mounted. A file in the log's
//! directory says that there is a separate directory, so that the node does not take a bare mount point for it either.

use std::fs::{self, DirEntry};
use std::path::{Path, PathBuf};

use kvorum_store::fragments::is_subdirectory;
use kvorum_store::{FileError, FragmentName, FragmentOptions};

use crate::config::Config;
use crate::runtime::error::RunError;
use crate::runtime::storage::directory::replace;
use crate::runtime::storage::disk_space::{DiskSpace, device_of};
use crate::runtime::storage::set_aside::{self, FRAGMENTS, OWNER_FILE, place_of};

/// Marks a log whose node has used a separate directory.
const HAD_FRAGMENTS_PATH: &str = "HAD_FRAGMENTS_PATH";

pub(crate) struct FragmentsPath {
    pub(crate) path: PathBuf,
    root: PathBuf,
    log: PathBuf,
    index: PathBuf,
}

impl FragmentsPath {
    /// `root` is the node's directory.
    pub(crate) fn of(root: &Path, config: &Config) -> FragmentsPath {
        let log = root.join(&config.paths.log);
        let path = match &config.paths.fragments {
            Some(path) => root.join(path),
            None => log.join(FRAGMENTS),
        };
        FragmentsPath { path, root: root.to_owned(), log, index: root.join(&config.paths.index) }
    }

    fn is_separate(&self) -> bool {
        place_of(&self.path) != place_of(&self.log.join(FRAGMENTS))
    }

    /// Refuses a setting under which the node would remove fragments, or overlook its own.
    pub(crate) fn check(&self, config: &Config) -> Result<(), RunError> {
        let mark = self.log.join(HAD_FRAGMENTS_PATH);
        if !self.is_separate() {
            return self.check_moved_back(mark);
        }
        let is_within = |other: &PathBuf| {
            self.path.starts_with(other) || place_of(&self.path).starts_with(place_of(other))
        };
        if is_within(&self.log) || is_within(&self.index) {
            return Err(RunError::FragmentsMisplaced { path: self.path.clone() });
        }
        let old = self.log.join(FRAGMENTS);
        if has_fragments(&old) {
            return Err(RunError::FragmentsLeft { old, new: self.path.clone() });
        }
        if self.is_new() {
            self.check_not_nested()?;
        }
        if mark.exists() && self.is_new() && !has_fragments(&self.path) {
            return Err(RunError::FragmentsAbsent { path: self.path.clone(), mark });
        }
        // Another node's default directory has no owner file, but its log has.
        for directory in place_of(&self.path).ancestors().take(2) {
            set_aside::check_owner(directory, config).map_err(|error| match error {
                RunError::OtherOwner { node, cluster, .. } => {
                    RunError::OtherFragments { path: self.path.clone(), node, cluster }
                }
                error => error,
            })?;
        }
        Ok(())
    }

    /// Refuses the default directory if the node has last used a separate one, and its fragments are not here.
    fn check_moved_back(&self, mark: PathBuf) -> Result<(), RunError> {
        if !mark.exists() {
            return Ok(());
        }
        self.check_not_nested()?;
        // The owner's file shows that a directory without fragments was moved.
        if has_fragments(&self.path) || self.path.join(OWNER_FILE).exists() {
            return Ok(());
        }
        Err(RunError::FragmentsNotMovedBack { path: self.path.clone(), mark })
    }

    /// Refuses a directory into which the former one was moved as a whole, instead of its contents.
    fn check_not_nested(&self) -> Result<(), RunError> {
        let is_nested = |entry: &DirEntry| {
            let is_directory = entry.file_type().is_ok_and(|kind| kind.is_dir());
            is_directory && !is_own_subdirectory(entry) && has_fragments(&entry.path())
        };
        match entries(&self.path).find(is_nested) {
            Some(nested) => {
                Err(RunError::FragmentsNested { nested: nested.path(), path: self.path.clone() })
            }
            None => Ok(()),
        }
    }

    /// Refuses fragments that were stored with another log than the one that is open.
    pub(crate) fn check_log(&self, store_id: u128) -> Result<(), RunError> {
        if !self.is_separate() {
            return Ok(());
        }
        let owner = fs::read_to_string(self.path.join(OWNER_FILE)).unwrap_or_default();
        let is_other = owner.lines().nth(1).is_some_and(|line| line != log_line(store_id));
        if is_other && has_fragments(&self.path) {
            let (path, log) = (self.path.clone(), self.log.clone());
            return Err(RunError::FragmentsOfOtherLog { path, log });
        }
        Ok(())
    }

    /// Whether the node has never used this directory. The mount point of a new disk exists, but names no owner.
    pub(crate) fn is_new(&self) -> bool {
        let proof = if self.is_separate() { self.path.join(OWNER_FILE) } else { self.path.clone() };
        !proof.exists()
    }

    /// Records this node and its log as the owner of a separate directory, which must exist.
    pub(crate) fn claim(&self, config: &Config, store_id: u128) -> Result<(), RunError> {
        let (path, mark) = (self.path.join(OWNER_FILE), self.log.join(HAD_FRAGMENTS_PATH));
        let text = format!("{}\n{}\n", set_aside::owner_line(config), log_line(store_id));
        let is_separate = self.is_separate();
        if is_separate && !fs::read(&path).is_ok_and(|noted| noted == text.as_bytes()) {
            replace(&path, text.as_bytes()).map_err(RunError::file(&path))?;
        }
        match (is_separate, mark.exists()) {
            (true, false) => replace(&mark, &[]).map_err(RunError::file(mark))?,
            (false, true) => fs::remove_file(&mark).map_err(RunError::file(mark))?,
            (true, true) | (false, false) => {}
        }
        Ok(())
    }

    /// The error for a directory that the store has failed to open. It names a subdirectory that cannot be read, if there is one.
    pub(crate) fn cannot_open(&self, error: FileError) -> RunError {
        for entry in entries(&self.path).filter(is_own_subdirectory) {
            if fs::read_dir(entry.path()).is_err() {
                return RunError::FragmentsUnopenable { path: entry.path(), error };
            }
        }
        RunError::FragmentsUnopenable { path: self.path.clone(), error }
    }

    /// The file whose absence shows that the directory's disk was unmounted or replaced.
    pub(crate) fn required_file(&self) -> Option<&'static str> {
        self.is_separate().then_some(OWNER_FILE)
    }

    /// Fragments leave a reserve for the log, the index and the node's directory, unless they have a disk of their own.
    pub(crate) fn options(&self) -> FragmentOptions {
        let mut options = FragmentOptions::default();
        if let Some(disk) = DiskSpace::of(&self.path) {
            options.fit_to_disk(disk.total_bytes);
        }
        let others = [&self.log, &self.index, &self.root].map(|path| device_of(path));
        if !others.contains(&device_of(&self.path)) {
            options.kept_free_bytes = 0;
        }
        options
    }
}

fn log_line(store_id: u128) -> String {
    format!("log {store_id:032x}")
}

fn entries(directory: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

/// Whether an entry is named like one of the store's subdirectories.
fn is_own_subdirectory(entry: &DirEntry) -> bool {
    entry.file_name().to_str().is_some_and(is_subdirectory)
}

/// Whether a directory or one of its direct subdirectories has a fragment. Other files, such as a note in a mount point, do not count.
fn has_fragments(directory: &Path) -> bool {
    let is_fragment =
        |entry: &DirEntry| entry.file_name().to_str().and_then(FragmentName::parse).is_some();
    entries(directory)
        .any(|entry| is_fragment(&entry) || entries(&entry.path()).any(|it| is_fragment(&it)))
}
