//! Fault injection for `kv chaos`: a slow disk, a full disk or a wrong clock for one process, without privileges.
//!
//! The faults sit between the node and the OS, so the node sees them as real. No setting or request can enable them. They do not affect the
//! index, the small files next to the log, or the clock that TLS uses.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use kvorum_store::files::{FileErrorKind, FileOperation};
use kvorum_store::{File, FileError, Files};
use serde::{Deserialize, Serialize};

use crate::engine::planted::Planted;

/// The value of `ROOM_BYTES` while no full disk is simulated.
const UNLIMITED: u64 = u64::MAX;

static SYNC_US: AtomicU64 = AtomicU64::new(0);
static ROOM_BYTES: AtomicU64 = AtomicU64::new(UNLIMITED);
static CLOCK_MS: AtomicI64 = AtomicI64::new(0);
static PLANTED: OnceLock<Planted> = OnceLock::new();

/// The faults injected into a process. The default is none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Handicap {
    /// Extra latency of each sync, in microseconds.
    pub sync_us: u64,
    /// Simulates a full disk: only space freed by removing files can be written.
    pub is_full: bool,
    /// Milliseconds by which the wall clock is ahead.
    pub clock_ms: i64,
}

impl Handicap {
    /// Applies these faults to this process, replacing the previous ones.
    pub fn impose(self) {
        SYNC_US.store(self.sync_us, Relaxed);
        CLOCK_MS.store(self.clock_ms, Relaxed);
        if self.is_full != room().is_some() {
            ROOM_BYTES.store(if self.is_full { 0 } else { UNLIMITED }, Relaxed);
        }
    }
}

/// Enables a planted bug in the engines that this process starts. Has no effect without the feature `planted`.
pub fn plant(bug: Planted) {
    PLANTED.get_or_init(|| bug);
}

pub(crate) fn planted() -> Option<Planted> {
    PLANTED.get().copied()
}

pub(crate) fn clock_ms() -> i64 {
    CLOCK_MS.load(Relaxed)
}

fn room() -> Option<u64> {
    Some(ROOM_BYTES.load(Relaxed)).filter(|room| *room != UNLIMITED)
}

/// Updates the free space of a simulated full disk. Returns false if `change` returns `None`.
fn change_room(change: impl Fn(u64) -> Option<u64>) -> bool {
    let changed = |room| if room == UNLIMITED { Some(room) } else { change(room) };
    ROOM_BYTES.try_update(Relaxed, Relaxed, changed).is_ok()
}

fn slowly<T>(sync: impl FnOnce() -> T) -> T {
    if let us @ 1.. = SYNC_US.load(Relaxed) {
        thread::sleep(Duration::from_micros(us));
    }
    sync()
}

/// A directory or file that is subject to the injected faults.
#[derive(Debug)]
pub(crate) struct FaultInjected<F>(pub(crate) F);

impl<F: Files> Files for FaultInjected<F> {
    type File = FaultInjected<F::File>;

    fn create(&self, name: &str) -> Result<Self::File, FileError> {
        self.0.create(name).map(FaultInjected)
    }

    fn open(&self, name: &str) -> Result<Self::File, FileError> {
        self.0.open(name).map(FaultInjected)
    }

    fn open_to_read(&self, name: &str) -> Result<Self::File, FileError> {
        self.0.open_to_read(name).map(FaultInjected)
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.0.rename(from, to)
    }

    fn link(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.0.link(from, to)
    }

    fn remove(&self, name: &str) -> Result<(), FileError> {
        if let Some(bytes) = room().and_then(|_| self.0.open(name).ok()?.len().ok()) {
            change_room(|room| Some(room + bytes));
        }
        self.0.remove(name)
    }

    fn list(&self) -> Result<Vec<String>, FileError> {
        self.0.list()
    }

    fn subdirectories(&self) -> Result<Vec<String>, FileError> {
        self.0.subdirectories()
    }

    fn subdirectory(&self, name: &str) -> Result<Self, FileError> {
        self.0.subdirectory(name).map(FaultInjected)
    }

    fn stamp(&self) -> Option<u64> {
        self.0.stamp()
    }

    fn sync_dir(&self) -> Result<(), FileError> {
        slowly(|| self.0.sync_dir())
    }

    fn free_bytes(&self) -> Result<u64, FileError> {
        room().map_or_else(|| self.0.free_bytes(), Ok)
    }
}

impl<F: File> File for FaultInjected<F> {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        if room().is_some() {
            let grown = (offset + bytes.len() as u64).saturating_sub(self.0.len()?);
            if !change_room(|room| room.checked_sub(grown)) {
                return Err(FileError::new(FileOperation::Write, FileErrorKind::NoSpace));
            }
        }
        self.0.write_at(offset, bytes)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError> {
        self.0.read_at(offset, buffer)
    }

    fn read_to_vec(&self, offset: u64, length: usize) -> Result<Vec<u8>, FileError> {
        self.0.read_to_vec(offset, length)
    }

    fn read_at_once(&self, offset: u64, buffer: &mut [u8]) -> bool {
        self.0.read_at_once(offset, buffer)
    }

    fn block_bytes(&self) -> u32 {
        self.0.block_bytes()
    }

    fn sync_data(&self) -> Result<(), FileError> {
        slowly(|| self.0.sync_data())
    }

    fn len(&self) -> Result<u64, FileError> {
        self.0.len()
    }

    fn read_no_further(&self) {
        self.0.read_no_further();
    }

    /// A simulated full disk counts only written bytes.
    fn reserve(&self, len: u64) -> Result<bool, FileError> {
        if room().is_some() { Ok(false) } else { self.0.reserve(len) }
    }

    fn truncate(&self, len: u64) -> Result<(), FileError> {
        self.0.truncate(len)
    }
}
