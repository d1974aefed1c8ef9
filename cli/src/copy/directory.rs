//! The permissions of a directory that contains keys: a backup repository, or a mirror's state.

use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;
use std::{fs, io};

use rustix::fs::Mode;
use rustix::process::umask;

use crate::terminal::files::sync_parent;
use crate::terminal::output::Output;

/// Creates a directory durably, and makes sure that other users cannot read the files that this process writes to it.
pub(super) fn create_private(path: &Path) -> io::Result<()> {
    let absolute = std::path::absolute(path)?;
    let missing = absolute.ancestors().take_while(|it| !it.exists()).count();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    for created in absolute.ancestors().take(missing) {
        sync_parent(created)?;
    }
    // A directory that is closed to others protects its files, and may be shared with a group on purpose.
    if fs::metadata(path)?.mode() & 0o001 != 0 {
        umask(Mode::RWXG | Mode::RWXO);
    }
    Ok(())
}

/// Warns root if this file of the directory belongs to another user, who may be unable to read or remove root's files.
///
/// It is no error, because root may have taken the job over for good.
pub(super) fn warn_of_other_owner(directory: &Path, file: &str, output: Output) {
    let Ok(existing) = fs::metadata(directory.join(file)) else { return };
    // Some file systems give all files one owner, so only a new file shows whose they would be.
    let Ok(new) = tempfile::tempfile_in(directory).and_then(|file| file.metadata()) else {
        return;
    };
    let owner = existing.uid();
    if new.uid() == 0 && owner != 0 {
        output.warn(&format!(
            "the files in {} belong to user {owner}, but new ones will belong to root. Before that user uses the directory again, run chown -R {owner} on it.",
            directory.display()
        ));
    }
}
