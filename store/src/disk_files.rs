//! Implements [`Files`] on a real directory, without any policy. Only this module and `sled_index/database.rs` access the disk.

use std::fs::{self, FileType, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::buffer::spare_capacity;
use rustix::fs::statvfs;
use rustix::io::Errno;

use crate::files::{File, FileError, FileErrorKind, FileOperation, Files};

/// A directory on a real disk.
#[derive(Debug, Clone)]
pub struct DiskFiles {
    directory: PathBuf,
}

impl DiskFiles {
    /// The files in `directory`, which is made (with its parents) when it does not exist.
    ///
    /// # Errors
    /// The I/O error.
    pub fn new(directory: &Path) -> Result<DiskFiles, FileError> {
        let failed = |error: std::io::Error| FileError::from_io(FileOperation::Create, &error);
        fs::create_dir_all(directory).map_err(failed)?;
        // The directory's own name must be durable, or every file in it is lost.
        if let Some(parent) = directory.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            sync_directory(parent).map_err(sync_failed)?;
        }
        Ok(DiskFiles { directory: directory.to_path_buf() })
    }

    /// The directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The names of one type, in ascending order.
    fn names(&self, is_wanted: fn(&FileType) -> bool) -> Result<Vec<String>, FileError> {
        let failed = |error: std::io::Error| FileError::from_io(FileOperation::List, &error);
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            if is_wanted(&entry.file_type().map_err(failed)?) {
                // The store's own names are UTF-8.
                names.extend(entry.file_name().into_string());
            }
        }
        names.sort();
        Ok(names)
    }
}

/// Makes the names in a directory durable.
pub(crate) fn sync_directory(directory: &Path) -> io::Result<()> {
    fs::File::open(directory)?.sync_all()
}

fn sync_failed(error: io::Error) -> FileError {
    FileError::from_io(FileOperation::SyncDir, &error)
}

impl Files for DiskFiles {
    type File = DiskFile;

    fn create(&self, name: &str) -> Result<DiskFile, FileError> {
        let file = OpenOptions::new().read(true).write(true).create_new(true).open(self.path(name));
        file.map(|file| DiskFile { file })
            .map_err(|error| FileError::from_io(FileOperation::Create, &error))
    }

    fn open(&self, name: &str) -> Result<DiskFile, FileError> {
        let file = OpenOptions::new().read(true).write(true).open(self.path(name));
        file.map(|file| DiskFile { file })
            .map_err(|error| FileError::from_io(FileOperation::Open, &error))
    }

    fn open_to_read(&self, name: &str) -> Result<DiskFile, FileError> {
        let file = fs::File::open(self.path(name));
        file.map(|file| DiskFile { file })
            .map_err(|error| FileError::from_io(FileOperation::Open, &error))
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), FileError> {
        fs::rename(self.path(from), self.path(to))
            .map_err(|error| FileError::from_io(FileOperation::Rename, &error))
    }

    fn link(&self, from: &str, to: &str) -> Result<(), FileError> {
        fs::hard_link(self.path(from), self.path(to))
            .map_err(|error| FileError::from_io(FileOperation::Link, &error))
    }

    fn remove(&self, name: &str) -> Result<(), FileError> {
        fs::remove_file(self.path(name))
            .map_err(|error| FileError::from_io(FileOperation::Remove, &error))
    }

    fn list(&self) -> Result<Vec<String>, FileError> {
        self.names(FileType::is_file)
    }

    fn subdirectories(&self) -> Result<Vec<String>, FileError> {
        self.names(FileType::is_dir)
    }

    fn subdirectory(&self, name: &str) -> Result<DiskFiles, FileError> {
        let directory = self.path(name);
        match fs::create_dir(&directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(FileError::from_io(FileOperation::Create, &error))
            }
            _ => Ok(DiskFiles { directory }),
        }
    }

    /// Two changes within one tick of the file system's clock give the same stamp.
    fn stamp(&self) -> Option<u64> {
        let directory = fs::metadata(&self.directory).ok()?;
        let changed_ns = (directory.ctime() as u64)
            .wrapping_mul(1_000_000_000)
            .wrapping_add(directory.ctime_nsec() as u64);
        Some(changed_ns ^ directory.ino())
    }

    fn sync_dir(&self) -> Result<(), FileError> {
        sync_directory(&self.directory).map_err(sync_failed)
    }

    fn free_bytes(&self) -> Result<u64, FileError> {
        let disk = statvfs(&self.directory)
            .map_err(|error| FileError::from_io(FileOperation::FreeBytes, &error.into()))?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }
}

/// An open file on a real disk.
#[derive(Debug)]
pub struct DiskFile {
    file: fs::File,
}

impl File for DiskFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        self.file.write_all_at(bytes, offset).map_err(|error| match error.kind() {
            // Nothing was written, because there was no room.
            std::io::ErrorKind::WriteZero => {
                FileError::new(FileOperation::Write, FileErrorKind::NoSpace)
            }
            _ => FileError::from_io(FileOperation::Write, &error),
        })
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.file.read_at(&mut buffer[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(FileError::from_io(FileOperation::Read, &error)),
            }
        }
        Ok(filled)
    }

    /// Does not fill the memory with zeros first.
    fn read_to_vec(&self, offset: u64, length: usize) -> Result<Vec<u8>, FileError> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            let place = offset + bytes.len() as u64;
            match rustix::io::pread(&self.file, spare_capacity(&mut bytes), place) {
                Ok(0) => break,
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(FileError::from_io(FileOperation::Read, &error.into())),
            }
        }
        // The capacity may exceed the one that was asked for.
        bytes.truncate(length);
        Ok(bytes)
    }

    #[cfg(target_os = "linux")]
    fn read_at_once(&self, offset: u64, buffer: &mut [u8]) -> bool {
        let (length, flags) = (buffer.len(), rustix::io::ReadWriteFlags::NOWAIT);
        rustix::io::preadv2(&self.file, &mut [io::IoSliceMut::new(buffer)], offset, flags)
            == Ok(length)
    }

    fn block_bytes(&self) -> u32 {
        4_096
    }

    fn sync_data(&self) -> Result<(), FileError> {
        self.file.sync_data().map_err(|error| FileError::from_io(FileOperation::SyncData, &error))
    }

    fn len(&self) -> Result<u64, FileError> {
        let metadata =
            self.file.metadata().map_err(|error| FileError::from_io(FileOperation::Len, &error))?;
        Ok(metadata.len())
    }

    #[cfg(target_os = "linux")]
    fn read_no_further(&self) {
        // This is only a hint to the kernel, so a failure is ignored.
        let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::Random);
    }

    #[cfg(target_os = "linux")]
    fn reserve(&self, len: u64) -> Result<bool, FileError> {
        match rustix::fs::fallocate(&self.file, rustix::fs::FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::INTR) => Ok(false),
            Err(error) => Err(FileError::from_io(FileOperation::Write, &error.into())),
        }
    }

    fn truncate(&self, len: u64) -> Result<(), FileError> {
        self.file.set_len(len).map_err(|error| FileError::from_io(FileOperation::Truncate, &error))
    }
}
