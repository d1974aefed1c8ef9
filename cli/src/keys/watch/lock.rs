//! Keeps two watches from using one state file. The one that saved last would forget the keys that only the other has printed.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{Target, beside, inherit};

/// A locked file beside the state. The state itself cannot be locked, because each save replaces it.
pub(super) struct StateLock {
    path: PathBuf,
    _file: File,
}

impl StateLock {
    /// `None` if the state is no regular file, or if its directory takes no lock. Reading or saving the state reports what is wrong there.
    ///
    /// # Errors
    /// Another watch has the lock, or this user may not open it.
    pub(super) fn take(state: &Path) -> Outcome<Option<StateLock>> {
        if fs::metadata(state).is_ok_and(|found| !found.is_file()) {
            return Ok(None);
        }
        let Ok(Target::File(target)) = Target::of(state) else { return Ok(None) };
        let path = beside(&target, "lock");
        loop {
            // Another user's watch may have created a file that can only be read.
            let file = match File::create(&path).or_else(|_| File::open(&path)) {
                Ok(file) => file,
                Err(error) if path.exists() => {
                    return Err(Failure::file("lock", &path, &error)
                        .advise("Remove that file if no other watch is running."));
                }
                Err(_) => return Ok(None),
            };
            // Every user of the state must be able to lock it. Best effort: only root may change an owner.
            let _ = inherit(&file, &target);
            match file.try_lock() {
                Ok(()) if is_removed(&file) => {}
                Ok(()) => return Ok(Some(StateLock { path, _file: file })),
                Err(TryLockError::Error(_)) => return Ok(None),
                Err(TryLockError::WouldBlock) => {
                    let message = format!("another watch is using {}", state.display());
                    return Err(Failure::new(ExitCode::Refused, message)
                        .advise("Wait until it has ended, or give --state another file."));
                }
            }
        }
    }
}

/// Whether the previous holder has removed the file since it was opened.
fn is_removed(file: &File) -> bool {
    file.metadata().is_ok_and(|found| found.nlink() == 0)
}

impl Drop for StateLock {
    fn drop(&mut self) {
        // A file that stays does no harm.
        let _ = fs::remove_file(&self.path);
    }
}
