//! Files that the user names, treated as `cp` and `curl` treat them.
//!
//! `-` is standard input or output. Links are followed. A file that is replaced keeps its owner and permissions.

use std::borrow::Cow;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use kvorum_protocol::text;
use kvorum_ring::KeyHash;
use rustix::fs::{
    Access, FlockOperation, XattrFlags, access, fcntl_lock, fremovexattr, fsetxattr, getxattr,
};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::units;
use crate::terminal::signals::OVERWRITING;

/// The size limit for text files such as settings, certificates or latencies. It keeps an endless or wrong file from filling memory.
const TEXT_BYTES: u64 = 16 << 20;

/// The maximum number of symbolic links to follow, as on Linux.
const LINKS: usize = 40;

/// How much of a file's name is reused in its temporary file's name. File systems limit the whole name to between 143 and 255 bytes.
const NAME_BYTES: usize = 100;

/// Whether a path stands for standard input or output.
pub(crate) fn is_standard(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Reads a text file and decodes it to UTF-8.
///
/// # Errors
/// A usage failure that names the file.
pub(crate) fn read_text(path: &Path) -> Outcome<String> {
    read_text_up_to(path, TEXT_BYTES)
}

/// Like `read_text`, with a custom size limit.
///
/// # Errors
/// As for [`read_text`].
pub(crate) fn read_text_up_to(path: &Path, most_bytes: u64) -> Outcome<String> {
    let file = if is_standard(path) { open_standard_input() } else { File::open(path) };
    let bytes = read_up_to(file, path, most_bytes)?;
    let text = text::decode(&bytes).map(Cow::into_owned);
    text.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

/// The standard input as a file, which has no buffer and may be seekable.
pub(crate) fn open_standard_input() -> io::Result<File> {
    duplicate(super::standard_streams::input()?.as_fd())
}

fn read_up_to(file: io::Result<File>, path: &Path, most_bytes: u64) -> Outcome<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = file.and_then(|file| file.take(most_bytes + 1).read_to_end(&mut bytes));
    if read.map_err(|error| Failure::file("read", path, &error))? as u64 > most_bytes {
        let (path, most) = (path.display(), units::bytes(most_bytes));
        let failure = Failure::usage(format!("{path} is too large: the limit is {most}"));
        return Err(failure.advise("Check that it is the right file."));
    }
    Ok(bytes)
}

/// Writes text to a file or stream. A file is overwritten in place.
///
/// # Errors
/// A usage failure that names the file.
pub(crate) fn write_text(path: &Path, text: &str) -> Outcome<()> {
    let written = Target::of(path).and_then(|target| match target {
        Target::Stream(mut file) => file.write_all(text.as_bytes()),
        Target::File(path) => fs::write(path, text),
    });
    written.map_err(|error| Failure::file("write", path, &error))
}

/// Raises the limit on open files as far as this process may. If that fails, the old limit stays.
pub(crate) fn raise_open_files() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Creates or empties a file for a program's state. It may name keys, so a new one is closed to other users.
pub(crate) fn create_state(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(true).mode(0o660).open(path)
}

/// Writes a program's state. After a crash, the file has either the old or the new bytes.
pub(crate) fn write_state(path: &Path, bytes: &[u8]) -> Outcome<()> {
    let unwritable = |error| Failure::file("write", path, &error);
    let target = match Target::of(path).map_err(unwritable)? {
        Target::Stream(mut file) => return file.write_all(bytes).map_err(unwritable),
        Target::File(target) => target,
    };
    let new = beside(&target, "new");
    let mut file = create_state(&new).map_err(|error| {
        let advice = is_forbidden(&error).then(|| {
            format!(
                "It is replaced by way of {}, so its directory must be writable.",
                new.display()
            )
        });
        unwritable(error).advise_all(advice)
    })?;
    file.write_all(bytes).map_err(unwritable)?;
    replace(&file, Some(&new), &target).map(drop).map_err(unwritable)
}

/// Opens a file with a program's state; `None` if it does not exist.
pub(crate) fn open_state(path: &Path) -> Outcome<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some).map_err(|error| Failure::file("read", path, &error)),
    }
}

/// The bytes of a small file with a program's state; `None` if it does not exist.
pub(crate) fn read_state(path: &Path) -> Outcome<Option<Vec<u8>>> {
    open_state(path)?.map(|file| read_up_to(Ok(file), path, TEXT_BYTES)).transpose()
}

/// The destination of a write.
pub(crate) enum Target {
    /// An open device, pipe or descriptor of this process, which is written directly.
    Stream(File),
    /// The path of a regular file, with links resolved. The file need not exist, and can be replaced.
    File(PathBuf),
}

impl Target {
    /// Resolves a path for writing.
    ///
    /// # Errors
    /// The file is write-protected, or it is not a regular file and cannot be opened.
    pub(crate) fn of(path: &Path) -> io::Result<Target> {
        if is_standard(path) {
            return duplicate(io::stdout().as_fd()).map(Target::Stream);
        }
        let (mut path, descriptors) = (path.to_owned(), fs::canonicalize("/dev/fd").ok());
        for _ in 0..LINKS {
            let directory = path.parent().unwrap_or(Path::new(""));
            // `/dev/stdout` may resolve to a log file that the shell appends to, which must not be replaced.
            if descriptors.is_some() && fs::canonicalize(directory).ok() == descriptors {
                return descriptor(&path).map(Target::Stream);
            }
            let Ok(link) = fs::read_link(&path) else { break };
            let target = directory.join(link);
            // Another process's descriptor, such as `/proc/1/fd/1`, can lead to a pipe, which has no path.
            if path.exists() && !target.exists() {
                break;
            }
            path = target;
        }
        match fs::metadata(&path) {
            Ok(found) if found.is_file() => match access(&path, Access::WRITE_OK) {
                // Another process may have just moved the file away.
                Ok(()) | Err(Errno::NOENT) => Ok(Target::File(path)),
                Err(error) => Err(error.into()),
            },
            Ok(_) => File::options().write(true).open(path).map(Target::Stream),
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(error) if path.as_os_str().as_bytes().ends_with(b"/") => Err(error),
            Err(_) => Ok(Target::File(path)),
        }
    }
}

fn duplicate(descriptor: BorrowedFd<'_>) -> io::Result<File> {
    descriptor.try_clone_to_owned().map(File::from)
}

/// Opens an entry of `/dev/fd`. A duplicate shares its position with the shell's descriptor.
fn descriptor(path: &Path) -> io::Result<File> {
    match path.file_name().map(OsStrExt::as_bytes) {
        Some(b"1") => duplicate(io::stdout().as_fd()),
        Some(b"2") => duplicate(io::stderr().as_fd()),
        _ => File::options().append(true).open(path),
    }
}

/// `.NAME.SUFFIX` in the directory of a file. A long name is truncated, and a hash keeps it unique.
pub(crate) fn beside(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().as_bytes().to_vec();
    if name.len() > NAME_BYTES {
        let hash = KeyHash::of(b"", &name).0 as u64;
        // Cut at a character boundary, because some file systems accept only UTF-8 names.
        let whole = name[..NAME_BYTES].utf8_chunks().next().map_or(0, |chunk| chunk.valid().len());
        name.truncate(whole);
        name.extend(format!("-{hash:016x}").bytes());
    }
    path.with_file_name(OsString::from_vec([b".", &name[..], b".", suffix.as_bytes()].concat()))
}

/// Whether an error means that no file can be created in the directory.
pub(crate) fn is_forbidden(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

/// Whether an error means that the file system lacks an operation.
pub(crate) fn is_unsupported(error: &io::Error) -> bool {
    let numbers = [Errno::INVAL, Errno::NOSYS, Errno::NOTSUP, Errno::OPNOTSUPP, Errno::PERM];
    Errno::from_io_error(error).is_some_and(|number| numbers.contains(&number))
}

/// Makes the name of a file durable, where that is possible.
///
/// # Errors
/// The disk has failed.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let absolute = std::path::absolute(path)?;
    // A directory that may be written but not read cannot be opened.
    let Some(Ok(parent)) = absolute.parent().map(File::open) else { return Ok(()) };
    match parent.sync_all() {
        Err(error) if is_unsupported(&error) => Ok(()),
        synced => synced,
    }
}

/// `None` only if there is no such file. Any other error may hide one.
pub(crate) fn metadata_if_present(path: &Path) -> io::Result<Option<fs::Metadata>> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    }
}

/// Replaces `path` with a finished file, whose name is `from` if it is in the same directory. Returns whether it was renamed.
///
/// The old file is overwritten in place instead if it has hard links, is a mount point, or has an owner that cannot be preserved.
///
/// # Errors
/// The file cannot be written or moved.
pub(crate) fn replace(mut file: &File, from: Option<&Path>, path: &Path) -> io::Result<bool> {
    let old = metadata_if_present(path)?;
    if let Some(from) = from
        && old.as_ref().is_none_or(|old| prepare_rename(file, path, old))
    {
        file.sync_all()?;
        match fs::rename(from, path) {
            Ok(()) => return sync_parent(path).map(|()| true),
            Err(error) if old.is_none() => return Err(error),
            Err(_) => {}
        }
    }
    let mut target = File::options().write(true).open(path)?;
    // Two writers would leave a mixture. Unlike `flock`, this lock cannot be held by a `flock FILE kv ...` around this process. Some file
    // systems have no locks.
    let _ = fcntl_lock(&target, FlockOperation::LockExclusive);
    let _overwriting = OVERWRITING.lock();
    // The old contents must stay if the new ones have no room.
    reserve(&target, file.metadata()?.len())?;
    file.rewind()?;
    target.rewind()?;
    let overwritten = io::copy(&mut file, &mut target)
        .and_then(|bytes| target.set_len(bytes))
        .and_then(|()| target.sync_all());
    overwritten.map(|()| false).map_err(|error| io::Error::other(PartlyOverwritten(error)))
}

/// Gives `file` the owner and permissions of the `old` file at `path`. Returns whether a rename may replace that file.
fn prepare_rename(file: &File, path: &Path, old: &fs::Metadata) -> bool {
    // The count is 0 for a file that another process has just replaced.
    if old.nlink() > 1 {
        return false;
    }
    match inherit(file, path) {
        Ok(()) => true,
        // Another process has just moved the file away.
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// The error of a [`replace`] that has failed after it began to overwrite the old file.
#[derive(Debug, thiserror::Error)]
#[error("{0}; it may be partly overwritten")]
pub(crate) struct PartlyOverwritten(io::Error);

impl PartlyOverwritten {
    pub(crate) fn is(error: &io::Error) -> bool {
        error.get_ref().is_some_and(|cause| cause.is::<PartlyOverwritten>())
    }
}

/// Makes room for a file to grow to this length. If that fails, the file is unchanged.
fn reserve(mut file: &File, bytes: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::KEEP_SIZE, 0, bytes) {
        Ok(()) => return Ok(()),
        Err(error @ (Errno::NOSPC | Errno::DQUOT)) => return Err(error.into()),
        Err(_) => {}
    }
    // Other file systems allocate only what is written.
    let old_bytes = file.seek(io::SeekFrom::End(0))?;
    let mut zeros = io::repeat(0).take(bytes.saturating_sub(old_bytes));
    let grown = io::copy(&mut zeros, &mut file).and_then(|_| file.sync_all());
    if grown.is_err() {
        file.set_len(old_bytes)?;
    }
    grown
}

/// Gives a new file the owner, the group and the permissions of the one that it replaces.
///
/// # Errors
/// The old file does not exist, or this user may not change a file's owner.
pub(crate) fn inherit(file: &File, replaced: &Path) -> io::Result<()> {
    let owner = fs::metadata(replaced)?.uid();
    if file.metadata()?.uid() != owner {
        fchown(file, Some(owner), None)?;
    }
    inherit_access(file, replaced)
}

/// Like [`inherit`], but leaves the owner.
pub(crate) fn inherit_access(file: &File, replaced: &Path) -> io::Result<()> {
    let old = fs::metadata(replaced)?;
    if file.metadata()?.gid() != old.gid() {
        fchown(file, None, Some(old.gid()))?;
    }
    inherit_acl(file, replaced)?;
    file.set_permissions(old.permissions())
}

/// With a POSIX ACL, the group's bits are only a limit for its entries. Without the ACL they would open the file to the whole group.
fn inherit_acl(file: &File, replaced: &Path) -> io::Result<()> {
    const ACL: &str = "system.posix_acl_access";
    const ATTRIBUTE_BYTES: usize = 65_536;
    let mut acl = vec![0; ATTRIBUTE_BYTES];
    match getxattr(replaced, ACL, &mut acl[..]) {
        Ok(length) => fsetxattr(file, ACL, &acl[..length], XattrFlags::empty())?,
        // The new file may have an ACL from its directory. Most have none to remove.
        Err(_) => drop(fremovexattr(file, ACL)),
    }
    Ok(())
}
