//! The file `NEW_DISK`, which marks a node that has not yet proved that its lost fragments and records have been replaced.
//!
//! It is written at startup, before the directory of the fragments is created or a rebuild begins, and removed when the startup check has
//! passed. A restart in between therefore cannot make a new disk look like one that has everything.

use std::fs;
use std::io;
use std::path::PathBuf;

use crate::runtime::error::RunError;
use crate::runtime::storage::directory::{Directory, replace};

const FILE: &str = "NEW_DISK";

const TEXT: &[u8] =
    b"This node may lack fragments of large values. It removes this file when all members have checked theirs.\n";

pub(crate) struct NewDiskMark {
    path: PathBuf,
    is_set: bool,
}

impl NewDiskMark {
    /// Reads the mark, and sets it if the node has lost fragments or records.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(crate) fn open(
        directory: &Directory,
        has_lost_data: bool,
    ) -> Result<NewDiskMark, RunError> {
        let path = directory.root().join(FILE);
        if !path.exists() && has_lost_data {
            replace(&path, TEXT).map_err(RunError::file(&path))?;
        }
        Ok(NewDiskMark { is_set: path.exists(), path })
    }

    pub(crate) fn is_set(&self) -> bool {
        self.is_set
    }

    /// Writes or removes the file. A removal need not be durable, because the mark only makes the next check stricter.
    pub(crate) fn set(&mut self, is_new: bool) {
        if std::mem::replace(&mut self.is_set, is_new) == is_new {
            return;
        }
        let changed = if is_new { replace(&self.path, TEXT) } else { fs::remove_file(&self.path) };
        if let Err(error) = changed
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot update the mark of a new disk");
        }
    }
}
