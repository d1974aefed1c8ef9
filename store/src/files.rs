//! The file system interface of the store.
//!
//! A shard's log is stored in one flat directory. The contract is as weak as that of real disks:
//! - Writes are visible immediately, but survive a power cut only after `sync_data` on *that file*.
//! - A creation, rename or removal survives only after `sync_dir`, even if the file was synced.
//! - Unsynced writes may be kept, torn at a sector boundary or lost, in any order.
//! - After a failed `sync_data`, earlier writes may be lost permanently. A successful retry proves nothing.
//!
//! [`crate::disk_files`] is the real implementation. [`crate::sim_files`] simulates every failure that the contract allows.

use std::io;

/// What went wrong in a file operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FileErrorKind {
    /// The disk (or a quota) is full. Nothing can be assumed about how much was written.
    #[error("no space left")]
    NoSpace,
    /// No file has this name.
    #[error("no such file")]
    NotFound,
    /// A file of this name exists already.
    #[error("the file exists already")]
    AlreadyExists,
    /// Anything else, as the operating system named it.
    #[error("{0}")]
    Io(io::ErrorKind),
}

/// The operation that failed.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Debug)]
pub enum FileOperation {
    /// Make a new file.
    Create,
    /// Open an existing file.
    Open,
    /// Read at an offset.
    Read,
    /// Write at an offset.
    Write,
    /// Make a file's bytes durable.
    SyncData,
    /// Make names durable.
    SyncDir,
    /// Give a file another name.
    Rename,
    /// Give a file a second name.
    Link,
    /// Remove a name.
    Remove,
    /// List the names.
    List,
    /// Ask for a file's length.
    Len,
    /// Shorten a file.
    Truncate,
    /// Ask for the disk's free space.
    FreeBytes,
}

/// A failed file operation. A failed write or sync leaves the file in an unknown state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{operation:?} failed: {kind}")]
pub struct FileError {
    /// The operation that failed.
    pub operation: FileOperation,
    /// Why it failed.
    pub kind: FileErrorKind,
}

impl FileError {
    /// An error of `operation`.
    pub fn new(operation: FileOperation, kind: FileErrorKind) -> FileError {
        FileError { operation, kind }
    }

    /// Converts an error of the operating system.
    pub fn from_io(operation: FileOperation, error: &io::Error) -> FileError {
        let kind = match error.kind() {
            io::ErrorKind::NotFound => FileErrorKind::NotFound,
            io::ErrorKind::AlreadyExists => FileErrorKind::AlreadyExists,
            io::ErrorKind::StorageFull
            | io::ErrorKind::QuotaExceeded
            | io::ErrorKind::FileTooLarge => FileErrorKind::NoSpace,
            other => FileErrorKind::Io(other),
        };
        FileError { operation, kind }
    }

    /// Whether the disk was full.
    pub fn is_no_space(&self) -> bool {
        self.kind == FileErrorKind::NoSpace
    }

    /// Whether the file does not exist.
    pub fn is_not_found(&self) -> bool {
        self.kind == FileErrorKind::NotFound
    }
}

/// One directory.
pub trait Files: Send + Sync + 'static {
    /// An open file. Dropping it closes it and makes nothing durable.
    type File: File;

    /// Makes a new empty file and opens it.
    ///
    /// # Errors
    /// `AlreadyExists` when the name is taken; otherwise the I/O error.
    fn create(&self, name: &str) -> Result<Self::File, FileError>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// `NotFound` when there is none; otherwise the I/O error.
    fn open(&self, name: &str) -> Result<Self::File, FileError>;

    /// Opens an existing file that will only be read. This also works on a read-only disk.
    ///
    /// # Errors
    /// As for [`Files::open`].
    fn open_to_read(&self, name: &str) -> Result<Self::File, FileError> {
        self.open(name)
    }

    /// Atomically renames a file, replacing any file of that name. After a crash, the name refers to one of the two.
    ///
    /// # Errors
    /// The I/O error.
    fn rename(&self, from: &str, to: &str) -> Result<(), FileError>;

    /// Creates a hard link. The file exists until both names are removed. `to` may be in a subdirectory, as in `abc/name`.
    ///
    /// # Errors
    /// `AlreadyExists` when the name is taken; otherwise the I/O error.
    fn link(&self, from: &str, to: &str) -> Result<(), FileError> {
        let _ = (from, to);
        let unsupported = FileErrorKind::Io(io::ErrorKind::Unsupported);
        Err(FileError::new(FileOperation::Link, unsupported))
    }

    /// Removes a name. Open files stay readable.
    ///
    /// # Errors
    /// The I/O error.
    fn remove(&self, name: &str) -> Result<(), FileError>;

    /// All names, in ascending order.
    ///
    /// # Errors
    /// The I/O error.
    fn list(&self) -> Result<Vec<String>, FileError>;

    /// The names of the subdirectories, which [`Files::list`] leaves out.
    ///
    /// # Errors
    /// The I/O error.
    fn subdirectories(&self) -> Result<Vec<String>, FileError> {
        Ok(Vec::new())
    }

    /// Opens a subdirectory, and creates it if it does not exist. Like a file, it survives only after [`Files::sync_dir`].
    ///
    /// # Errors
    /// The I/O error; `Unsupported` if the implementation has no subdirectories.
    fn subdirectory(&self, name: &str) -> Result<Self, FileError>
    where
        Self: Sized,
    {
        let _ = name;
        Err(FileError::new(FileOperation::Create, FileErrorKind::Io(io::ErrorKind::Unsupported)))
    }

    /// A number that changes when a name is added or removed, also by another process. `None` if there is no such number.
    fn stamp(&self) -> Option<u64> {
        None
    }

    /// Makes all creations, renames and removals so far durable.
    ///
    /// # Errors
    /// The I/O error. The names may be lost in the next power cut.
    fn sync_dir(&self) -> Result<(), FileError>;

    /// Bytes that may still be written to the disk, over all of its directories.
    ///
    /// # Errors
    /// The I/O error; `Unsupported` if the implementation does not report free space.
    fn free_bytes(&self) -> Result<u64, FileError> {
        let unsupported = FileErrorKind::Io(io::ErrorKind::Unsupported);
        Err(FileError::new(FileOperation::FreeBytes, unsupported))
    }
}

/// An open file with positioned reads and writes. Shared between the threads of a shard.
pub trait File: Send + Sync + 'static {
    /// Writes all of `bytes` at `offset`; a gap before it reads as zeros.
    ///
    /// # Errors
    /// The I/O error. Any part may have been written.
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), FileError>;

    /// Fills `buffer` from `offset` and returns the bytes read. A short read means end of file.
    ///
    /// # Errors
    /// The I/O error.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError>;

    /// Reads `length` bytes from `offset` into new memory, or fewer at the end of the file.
    ///
    /// # Errors
    /// The I/O error.
    fn read_to_vec(&self, offset: u64, length: usize) -> Result<Vec<u8>, FileError> {
        let mut bytes = vec![0; length];
        let read = self.read_at(offset, &mut bytes)?;
        bytes.truncate(read);
        Ok(bytes)
    }

    /// Fills `buffer` from `offset` only if the whole range is in the page cache. Returns whether it did.
    fn read_at_once(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let _ = (offset, buffer);
        false
    }

    /// The block size. A partial write to an uncached block forces the system to read it first.
    fn block_bytes(&self) -> u32 {
        1
    }

    /// Makes all bytes written to this file so far durable, and its length with them (fdatasync).
    ///
    /// # Errors
    /// The I/O error. Earlier writes may be lost, even if a retry succeeds.
    fn sync_data(&self) -> Result<(), FileError>;

    /// The file's length in bytes.
    ///
    /// # Errors
    /// The I/O error.
    fn len(&self) -> Result<u64, FileError>;

    /// Whether the file has no bytes.
    ///
    /// # Errors
    /// The I/O error.
    fn is_empty(&self) -> Result<bool, FileError> {
        Ok(self.len()? == 0)
    }

    /// Advises the system to disable read-ahead for this file.
    fn read_no_further(&self) {}

    /// Makes an empty file `len` bytes long, and reserves their space without writing them. Returns false if the file system cannot.
    ///
    /// # Errors
    /// The I/O error.
    fn reserve(&self, len: u64) -> Result<bool, FileError> {
        let _ = len;
        Ok(false)
    }

    /// Shortens the file to `len` bytes.
    ///
    /// # Errors
    /// The I/O error.
    fn truncate(&self, len: u64) -> Result<(), FileError>;
}

/// The buffer of one preallocating write: large enough for sequential speed, yet negligible in memory.
static ZEROS: [u8; 128 * 1024] = [0; 128 * 1024];

/// Bytes of zeros per sync. This bounds the delay of a concurrent commit.
const PREALLOCATED_PART: u64 = 1024 * 1024;

/// Writes `len` zeros from the file's start and makes them durable, so that later writes into them can neither run out of space nor change
/// the file's metadata (which is what makes their fdatasync cheap).
///
/// # Errors
/// The I/O error; the caller removes the file.
pub fn preallocate<F: File>(file: &F, len: u64) -> Result<(), FileError> {
    let mut offset = 0;
    while offset < len {
        let part = (len - offset).min(ZEROS.len() as u64);
        file.write_at(offset, &ZEROS[..part as usize])?;
        offset += part;
        if offset == len || offset % PREALLOCATED_PART == 0 {
            file.sync_data()?;
        }
    }
    Ok(())
}

/// Like [`preallocate`], but writes no zeros if the file system can reserve space. Every later sync must then update the file's metadata,
/// which is cheaper only if the writes are large.
///
/// # Errors
/// The I/O error; the caller removes the file.
pub(crate) fn reserve<F: File>(file: &F, len: u64) -> Result<(), FileError> {
    if file.reserve(len)? { file.sync_data() } else { preallocate(file, len) }
}
