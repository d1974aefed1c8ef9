//! The only module that calls sled. It works around these limitations of version 0.34.7:
//!
//! - `flush` ends in `sync_file_range`, which flushes neither the disk's write cache nor metadata: a power cut after it loses everything.
//!   So each flush is followed by an fdatasync of the data file and of its directory.
//! - It stores items above 128 KiB in blob files, which it never syncs, and it deletes the blobs that they replace without waiting for a
//!   flush. So new blobs are synced after every write.
//! - After a power cut it may open empty, without an error. An index without the sentinel that the manifest expects is damaged.
//! - On damaged or missing pages it panics, while opening and later. So every call is guarded, a panic counts as an error, and the index is
//!   rebuilt from the segments. (This is why every build profile unwinds.)
//! - Its cache evicts pages only after a few thousand accesses, whatever its size, and a full scan accesses each page once. So each key is
//!   looked up, too.
//! - Its directory may be a mount point, which cannot be removed and may hold a `lost+found`. So sled's files are removed by name.
//! - After a write fails on a full disk, all later writes fail. So it is reopened once there is space, which loses unflushed changes.
//!
//! Its own flusher is off: checkpoints decide when entries become durable.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::panic::{self, AssertUnwindSafe};
use std::path::{Path, PathBuf};

use super::journal::Write;
use crate::disk_files::sync_directory;
use crate::index::IndexError;

/// sled's data file within its directory.
pub(super) const DATA_FILE: &str = "db";

/// Its blob files, each named by its position in sled's log.
pub(super) const BLOBS_DIRECTORY: &str = "blobs";

/// Other names that sled uses there.
const CONFIG_FILE: &str = "conf";
const SNAPSHOT_PREFIX: &str = "snap.";

/// Written and removed again to test for space.
const PROBE_FILE: &str = "probe";

/// Where sled keeps its files, and how it is opened.
#[derive(Debug, Clone)]
pub(super) struct Home {
    pub(super) directory: PathBuf,
    /// A hint for sled.
    pub(super) cache_bytes: u64,
}

impl Home {
    /// Opens sled, making an empty one where there is none.
    pub(super) fn open(&self) -> Result<Database, IndexError> {
        self.await_lock();
        let config = sled::Config::new()
            .path(&self.directory)
            .cache_capacity(self.cache_bytes)
            .flush_every_ms(None)
            .print_profile_on_drop(false);
        match guarded(|| config.open()) {
            Ok(db) => {
                Ok(Database { db, directory: self.directory.clone(), next_blob: Cell::new(0) })
            }
            Err(IndexError::NoSpace) => Err(IndexError::NoSpace),
            Err(_) => Err(IndexError::Unopenable),
        }
    }

    /// Waits until an earlier sled of this process has released its file. Its last threads do so some time after it was dropped,
    /// and sled does not wait. (The log's lock keeps other processes out.)
    fn await_lock(&self) {
        // If the file cannot be opened or locked, sled reports any error itself.
        if let Ok(data) = File::open(self.directory.join(DATA_FILE)) {
            let _ = data.lock();
        }
    }

    /// Whether the disk has space for some growth. It is tested by writing, because opening sled on a full disk may damage it.
    pub(super) fn has_room(&self) -> bool {
        let probe = self.directory.join(PROBE_FILE);
        let fill = || {
            let mut file = File::create(&probe)?;
            for _ in 0..PROBE_BYTES / ZEROS.len() {
                file.write_all(&ZEROS)?;
            }
            file.sync_data()
        };
        let filled = fill();
        // If it cannot be removed, the next test overwrites it.
        let _ = fs::remove_file(&probe);
        filled.is_ok()
    }

    /// Bytes of the data file.
    pub(super) fn size_on_disk(&self) -> Option<u64> {
        fs::metadata(self.directory.join(DATA_FILE)).ok().map(|data| data.len())
    }

    /// Deletes the index durably.
    pub(super) fn destroy(&self) -> Result<(), IndexError> {
        match remove_sleds_files(&self.directory) {
            // The removal must be durable: an old index that came back after a crash would have a valid old sentinel.
            Ok(()) => sync_directory(&self.directory).map_err(|error| io_error(&error)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(io_error(&error)),
        }
    }
}

/// Removes sled's files from its directory.
fn remove_sleds_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == BLOBS_DIRECTORY {
            fs::remove_dir_all(entry.path())?;
        } else if [DATA_FILE, CONFIG_FILE, PROBE_FILE].iter().any(|sleds| name == *sleds)
            || name.to_string_lossy().starts_with(SNAPSHOT_PREFIX)
        {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Free bytes required before an index that ran out of space is reopened: several sled segments.
const PROBE_BYTES: usize = 8 * 1024 * 1024;

static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// An open sled database with one tree.
#[derive(Debug)]
pub(super) struct Database {
    db: sled::Db,
    directory: PathBuf,
    /// Blobs with lower numbers are durable. It starts at 0, because a killed process may have left unsynced ones.
    next_blob: Cell<u64>,
}

impl Database {
    /// Looks up a key and decodes its value with `read`.
    pub(super) fn get<T>(
        &self,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> Result<T, IndexError>,
    ) -> Result<Option<T>, IndexError> {
        guarded(|| self.db.get(key))?.map(|value| read(&value)).transpose()
    }

    /// Visits all keys below `end`, ascending, with their values.
    pub(super) fn visit(
        &self,
        end: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        let mut range = self.db.range(..end);
        while let Some((key, value)) = guarded(|| range.next().transpose())? {
            visit(&key, &value)?;
            // The lookup lets sled's cache evict pages. Without it, sled would keep a second copy of the index.
            guarded(|| self.db.contains_key(&key))?;
        }
        Ok(())
    }

    /// Applies the writes atomically.
    pub(super) fn write(&self, writes: Vec<Write>) -> Result<(), IndexError> {
        let mut batch = sled::Batch::default();
        for (key, value) in writes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        guarded(|| self.db.apply_batch(batch))?;
        self.sync_blobs().map_err(|error| io_error(&error))
    }

    /// Makes the new blob files and their names durable.
    fn sync_blobs(&self) -> io::Result<()> {
        let directory = self.directory.join(BLOBS_DIRECTORY);
        let mut newest = None;
        for entry in fs::read_dir(&directory)? {
            let entry = entry?;
            let number = entry.file_name().to_str().and_then(|name| name.parse::<u64>().ok());
            if number >= Some(self.next_blob.get()) {
                match File::open(entry.path()) {
                    // A thread of sled has deleted it since the listing.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    blob => blob?.sync_data()?,
                }
                newest = newest.max(number);
            }
        }
        if let Some(newest) = newest {
            sync_directory(&directory)?;
            self.next_blob.set(newest.saturating_add(1));
        }
        Ok(())
    }

    /// Makes everything durable that was written.
    pub(super) fn flush(&self) -> Result<(), IndexError> {
        self.sync_blobs().map_err(|error| io_error(&error))?;
        guarded(|| self.db.flush())?;
        let data = File::open(self.directory.join(DATA_FILE)).map_err(|error| io_error(&error))?;
        data.sync_data().map_err(|error| io_error(&error))?;
        sync_directory(&self.directory).map_err(|error| io_error(&error))
    }

    pub(super) fn size_on_disk(&self) -> Result<u64, IndexError> {
        guarded(|| self.db.size_on_disk())
    }
}

/// Calls sled, treating a panic as corruption. This is unwind safe: the call mutably borrows none of our state, and sled's state is
/// discarded after an error.
fn guarded<T>(call: impl FnOnce() -> sled::Result<T>) -> Result<T, IndexError> {
    match panic::catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(|error| sled_error(&error)),
        Err(_) => Err(IndexError::Damaged),
    }
}

fn sled_error(error: &sled::Error) -> IndexError {
    match error {
        sled::Error::Io(error) => io_error(error),
        sled::Error::Corruption { .. } | sled::Error::ReportableBug(_) => IndexError::Damaged,
        sled::Error::CollectionNotFound(_) | sled::Error::Unsupported(_) => IndexError::Io,
    }
}

fn io_error(error: &io::Error) -> IndexError {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => IndexError::NoSpace,
        _ => IndexError::Io,
    }
}
