//! The directory of the fragments: `fragments` in the log's directory, or `paths.fragments`.
//!
//! A separate directory names its owner, as a log does. Fragment GC would otherwise empty a disk of another cluster that was mounted there.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kvorum_store::FragmentOptions;

use crate::config::Config;
use crate::runtime::error::RunError;
use crate::runtime::storage::disk_space::DiskSpace;
use crate::runtime::storage::set_aside::{self, FRAGMENTS, OWNER_FILE, place_of};

pub(crate) struct FragmentsPath {
    pub(crate) path: PathBuf,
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
        FragmentsPath { path, log, index: root.join(&config.paths.index) }
    }

    fn is_separate(&self) -> bool {
        place_of(&self.path) != place_of(&self.log.join(FRAGMENTS))
    }

    /// Refuses a setting under which the node would remove fragments, or overlook its own.
    pub(crate) fn check(&self, config: &Config) -> Result<(), RunError> {
        if !self.is_separate() {
            return Ok(());
        }
        let is_within = |other: &PathBuf| {
            self.path.starts_with(other) || place_of(&self.path).starts_with(place_of(other))
        };
        if is_within(&self.log) || is_within(&self.index) {
            return Err(RunError::FragmentsMisplaced { path: self.path.clone() });
        }
        let old = self.log.join(FRAGMENTS);
        if fs::read_dir(&old).is_ok_and(|mut entries| entries.next().is_some()) {
            return Err(RunError::FragmentsLeft { old, new: self.path.clone() });
        }
        set_aside::check_owner(&self.path, config).map_err(|error| match error {
            RunError::OtherOwner { path, node, cluster } => {
                RunError::OtherFragments { path, node, cluster }
            }
            error => error,
        })
    }

    /// Whether the node has never used this directory. The mount point of a new disk exists, but names no owner.
    pub(crate) fn is_new(&self) -> bool {
        let proof = if self.is_separate() { self.path.join(OWNER_FILE) } else { self.path.clone() };
        !proof.exists()
    }

    /// Records this node as the owner of a separate directory, which must exist.
    pub(crate) fn claim(&self, config: &Config) -> Result<(), RunError> {
        if self.is_separate() { set_aside::note_owner(&self.path, config) } else { Ok(()) }
    }

    /// Fragments leave a reserve for the log and the index, unless they have a disk of their own.
    pub(crate) fn options(&self) -> FragmentOptions {
        let mut options = FragmentOptions::default();
        if let Some(disk) = DiskSpace::of(&self.path) {
            options.fit_to_disk(disk.total_bytes);
        }
        let device = |path: &PathBuf| fs::metadata(path).ok().map(|it| it.dev());
        if ![device(&self.log), device(&self.index)].contains(&device(&self.path)) {
            options.kept_free_bytes = 0;
        }
        options
    }
}
