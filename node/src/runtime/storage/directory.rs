//! A node's directory: its lock, and the files that are not part of the store.
//!
//! - `LOCK` is held with an OS lock for the life of the process, so a killed process leaves nothing to clean up.
//! - `STARTS` counts starts, which numbers the node's incarnations. It also proves that a store existed, so a missing log is known to be
//!   lost.
//! - `facts` holds the cluster metadata, `epoch` the engine's epoch state, and `epoch-catalog-*` the catalog.
//! - `GONE` marks a node that is no longer a member.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use kvorum_gossip::FactSet;
use kvorum_gossip::facts::decode_file;

use crate::runtime::error::RunError;

const LOCK_FILE: &str = "LOCK";
const STARTS_FILE: &str = "STARTS";
const METADATA_FILE: &str = "facts";
const EPOCH_FILE: &str = "epoch";

/// The file that marks a node that is no longer a member.
pub const GONE_FILE: &str = "GONE";

/// A node's directory, locked by this process.
#[derive(Debug)]
pub(crate) struct Directory {
    root: PathBuf,
    starts: u64,
    _lock: File,
}

impl Directory {
    /// Locks the directory and reads its start counter.
    ///
    /// # Errors
    /// [`RunError::Locked`] names the process that uses it already.
    pub(crate) fn open(root: &Path) -> Result<Directory, RunError> {
        let lock = lock(&root.join(LOCK_FILE))?;
        let starts = read_number(&root.join(STARTS_FILE))?;
        Ok(Directory { root: root.to_owned(), starts, _lock: lock })
    }

    /// Resolves a path from the settings relative to this directory.
    pub(crate) fn path(&self, path: &Path) -> PathBuf {
        self.root.join(path)
    }

    /// Whether a store was opened here before.
    pub(crate) fn has_started_before(&self) -> bool {
        self.starts > 0
    }

    /// Durably increments the start counter and returns it. Call once the store is open.
    pub(crate) fn note_start(&mut self) -> Result<u64, RunError> {
        let starts = self.starts + 1;
        let path = self.root.join(STARTS_FILE);
        let text = format!("{starts}\n");
        let written = match replace(&path, text.as_bytes()) {
            // A node must start on a full disk. The text fits into the file's first sector, and never gets shorter.
            Err(error) if error.kind() == io::ErrorKind::StorageFull && self.starts > 0 => {
                overwrite(&path, text.as_bytes())
            }
            replaced => replaced,
        };
        written.map_err(RunError::file(path))?;
        self.starts = starts;
        Ok(starts)
    }

    /// Loads the saved cluster metadata. A damaged file is set aside, because every other node has a copy.
    pub(crate) fn load_metadata(&self) -> Result<FactSet, RunError> {
        let path = self.metadata_path();
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(FactSet::default()),
            Err(error) => return Err(RunError::file(path)(error)),
        };
        match decode_file(&bytes) {
            Ok(facts) => Ok(facts),
            Err(error) => {
                let aside = path.with_extension("damaged");
                tracing::warn!(path = %path.display(), %error, "setting the damaged facts file aside; the cluster metadata will be fetched from peers");
                fs::rename(&path, aside).map_err(RunError::file(path))?;
                Ok(FactSet::default())
            }
        }
    }

    pub(crate) fn metadata_path(&self) -> PathBuf {
        self.root.join(METADATA_FILE)
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    pub(crate) fn epoch_path(&self) -> PathBuf {
        self.root.join(EPOCH_FILE)
    }

    /// Whether the node is marked as removed from the cluster.
    pub(crate) fn is_gone(&self) -> bool {
        self.root.join(GONE_FILE).exists()
    }

    /// Marks the node as removed, so that the next start fails even without peers.
    pub(crate) fn note_gone(&self) {
        let text = b"This node is no longer a member of its cluster and will not start. Its directory may be removed.\n";
        if let Err(error) = replace(&self.root.join(GONE_FILE), text) {
            tracing::warn!(%error, "cannot record that this node was removed: never start it again");
        }
    }
}

/// Replaces a file atomically and durably. Only its owner can read it, because the cluster metadata has the secrets of S3 keys.
pub(crate) fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let next = path.with_extension("next");
    let mut file =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&next)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&next, path)?;
    // The rename is durable only once the directory is synced.
    sync_directory(path.parent())
}

/// Durably overwrites the beginning of a file, which needs no free space.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}

/// Makes the names in a directory durable.
pub(crate) fn sync_directory(directory: Option<&Path>) -> io::Result<()> {
    let named = directory.filter(|directory| !directory.as_os_str().is_empty());
    File::open(named.unwrap_or(Path::new(".")))?.sync_all()
}

fn lock(path: &Path) -> Result<File, RunError> {
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .map_err(RunError::file(path))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(fs::TryLockError::WouldBlock) => {
            let mut holder = String::new();
            file.read_to_string(&mut holder).map_err(RunError::file(path))?;
            return Err(RunError::Locked {
                path: path.to_owned(),
                holder: holder.trim().to_owned(),
            });
        }
        Err(fs::TryLockError::Error(error)) => return Err(RunError::file(path)(error)),
    }
    let write_holder = |file: &mut File| {
        file.set_len(0)?;
        file.write_all(format!("{}\n", std::process::id()).as_bytes())
    };
    match write_holder(&mut file) {
        // The process id is only informational. A node must start on a full disk, so that it can free space.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(file),
        written => written.map_err(RunError::file(path)).map(|()| file),
    }
}

/// The number in a file, or 0 if there is no file.
pub(super) fn read_number(path: &Path) -> Result<u64, RunError> {
    match fs::read_to_string(path) {
        Ok(text) => {
            let malformed = || io::Error::new(io::ErrorKind::InvalidData, "not a number");
            text.trim().parse().map_err(|_| RunError::file(path)(malformed()))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(RunError::file(path)(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::{Directory, replace};
    use crate::runtime::RunError;
    use kvorum_gossip::facts::encode_file;
    use kvorum_gossip::{Fact, FactKey, FactSet, FactVersion};
    use kvorum_ring::NodeId;

    #[test]
    #[cfg(target_os = "linux")]
    fn a_start_is_counted_on_a_full_disk() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(Directory::open(root.path()).unwrap().note_start().unwrap(), 1);
        std::os::unix::fs::symlink("/dev/full", root.path().join("STARTS.next")).unwrap();
        for starts in 2..12 {
            assert_eq!(Directory::open(root.path()).unwrap().note_start().unwrap(), starts);
        }
    }

    #[test]
    fn a_second_user_of_a_directory_is_refused_and_told_who_holds_it() {
        let root = tempfile::tempdir().unwrap();
        let first = Directory::open(root.path()).unwrap();
        let Err(RunError::Locked { holder, .. }) = Directory::open(root.path()) else {
            panic!("refused")
        };
        assert_eq!(holder, std::process::id().to_string());
        drop(first);
        Directory::open(root.path()).unwrap();
    }

    #[test]
    fn starts_are_counted_across_lives() {
        let root = tempfile::tempdir().unwrap();
        for life in 1..=3 {
            let mut directory = Directory::open(root.path()).unwrap();
            assert_eq!(directory.has_started_before(), life > 1);
            assert_eq!(directory.note_start().unwrap(), life);
        }
    }

    #[test]
    fn saved_facts_are_found_again_and_damaged_ones_set_aside() {
        let root = tempfile::tempdir().unwrap();
        let directory = Directory::open(root.path()).unwrap();
        let mut facts = FactSet::default();
        facts.merge(Fact::new(
            FactKey::bucket("a"),
            FactVersion { lamport: 1, node: NodeId(1) },
            "x",
        ));
        let mut file = encode_file(&facts);
        replace(&directory.metadata_path(), &file).unwrap();
        assert_eq!(directory.load_metadata().unwrap(), facts);
        file[20] ^= 1;
        replace(&directory.metadata_path(), &file).unwrap();
        assert!(directory.load_metadata().unwrap().is_empty());
        assert!(root.path().join("facts.damaged").exists() && !directory.metadata_path().exists());
    }
}
