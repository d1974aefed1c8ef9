//! The production index: held entirely in memory and persisted in sled.
//!
//! One sled lookup or insert costs as much as the rest of a request. So sled is read only at startup, and each write to it covers many
//! keys. A key takes about 60 bytes of memory. Each of the two orders adds the suffix that it does not share with the previous key.
//!
//! - `memory.rs`: the entries in `pages.rs`, and the second order in `ordered_keys.rs`. Both consist of `page.rs`.
//! - `merge.rs`: derives the second order from the entries.
//! - `encoding.rs`: the format of the entries.
//! - `journal.rs`: persistence and recovery of the pages.
//! - `database.rs`: the wrapper around sled.
//!
//! Readers block only while a batch is applied in memory, never on disk I/O.

mod database;
mod encoding;
mod journal;
mod memory;
mod merge;
mod ordered_keys;
mod page;
mod pages;
#[cfg(test)]
mod tests;

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use database::{Database, Home};
pub use encoding::{decode_entry, decode_sentinel, encode_entry, encode_sentinel};
use journal::Journal;
use kvorum_ring::PartitionId;
use memory::Memory;
use page::Page;
use pages::{Bound, Pages};

use crate::index::{
    Index, IndexBatch, IndexEntry, IndexError, IndexOpener, OrderedRange, Sentinel,
};

/// Keys that are looked up together: few enough for their pages to fit in the CPU's first-level cache.
const LOOKUPS_AT_ONCE: usize = 32;

/// sled's key of the sentinel: after all others.
const SENTINEL_KEY: &[u8] = &[0xff];

/// Opens sled in a directory of its own.
#[derive(Debug, Clone)]
pub struct SledOpener(Home);

impl SledOpener {
    /// The index in `directory`. `cache_bytes` is a hint for sled.
    pub fn new(directory: &Path, cache_bytes: u64) -> SledOpener {
        SledOpener(Home { directory: directory.to_path_buf(), cache_bytes })
    }
}

impl IndexOpener for SledOpener {
    type Index = SledIndex;

    fn open(&mut self) -> Result<SledIndex, IndexError> {
        let (disk, memory) = Disk::open(&self.0)?;
        let (disk, memory) = (Mutex::new(disk), RwLock::new(memory));
        Ok(SledIndex { home: self.0.clone(), disk, memory, is_behind: AtomicBool::new(false) })
    }

    fn size_on_disk(&self) -> Option<u64> {
        self.0.size_on_disk()
    }

    fn destroy(&mut self) -> Result<(), IndexError> {
        self.0.destroy()
    }
}

/// The persistent side of the index, which lookups never touch.
#[derive(Debug)]
struct Disk {
    /// `None` if it could not be opened again.
    database: Option<Database>,
    journal: Journal,
    /// A write found no space.
    is_stuck: bool,
}

impl Disk {
    fn open(home: &Home) -> Result<(Disk, Memory), IndexError> {
        let database = home.open()?;
        // Read the sentinel first, because it distinguishes another release's index from a corrupt one.
        database.get(SENTINEL_KEY, decode_sentinel)?;
        let (mut journal, mut pages) = (Journal::default(), Pages::new());
        database.visit(SENTINEL_KEY, |key, value| journal.load(&mut pages, key, value))?;
        Ok((Disk { database: Some(database), journal, is_stuck: false }, Memory::new(pages)))
    }

    fn database(&self) -> Result<&Database, IndexError> {
        self.database.as_ref().ok_or(IndexError::Unopenable)
    }
}

/// An open index.
#[derive(Debug)]
pub struct SledIndex {
    home: Home,
    disk: Mutex<Disk>,
    memory: RwLock<Memory>,
    /// sled was reopened, and the pages were reloaded from it.
    is_behind: AtomicBool,
}

impl SledIndex {
    /// Checked while holding the data's lock, so that no read sees an index that has just fallen behind.
    fn unless_behind<T>(&self, locked: T) -> Result<T, IndexError> {
        if self.is_behind.load(Ordering::Acquire) { Err(IndexError::Behind) } else { Ok(locked) }
    }

    fn memory(&self) -> Result<RwLockReadGuard<'_, Memory>, IndexError> {
        self.unless_behind(self.memory.read().unwrap_or_else(PoisonError::into_inner))
    }

    fn memory_mut(&self) -> RwLockWriteGuard<'_, Memory> {
        self.memory.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn disk(&self) -> Result<MutexGuard<'_, Disk>, IndexError> {
        self.unless_behind(self.disk.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Writes to sled, unless an earlier write found no space.
    fn write(
        &self,
        write: impl FnOnce(&mut Disk) -> Result<(), IndexError>,
    ) -> Result<(), IndexError> {
        let mut disk = self.disk()?;
        if disk.is_stuck {
            return Err(self.open_again(&mut disk));
        }
        let written = write(&mut disk);
        disk.is_stuck = written == Err(IndexError::NoSpace);
        written
    }

    /// Opens sled again if there is space, and returns why nothing can be written now.
    fn open_again(&self, disk: &mut Disk) -> IndexError {
        if !self.home.has_room() {
            return IndexError::NoSpace;
        }
        self.is_behind.store(true, Ordering::Release);
        // Drop the old database first: it holds the file lock, and two sets of pages may not fit in memory.
        (disk.database, *self.memory_mut()) = (None, Memory::new(Pages::new()));
        match Disk::open(&self.home) {
            Ok(opened) => {
                (*disk, *self.memory_mut()) = opened;
                IndexError::Behind
            }
            Err(error) => error,
        }
    }
}

fn entry_in(pages: &Pages, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
    pages.page_of(key).get(key).map(decode_entry).transpose()
}

impl Index for SledIndex {
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        entry_in(&self.memory()?.pages, key)
    }

    fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<IndexEntry>>, IndexError> {
        let mut entries = Vec::with_capacity(keys.len());
        for keys in keys.chunks(LOOKUPS_AT_ONCE) {
            for value in self.memory()?.pages.get_all(keys) {
                entries.push(value.map(decode_entry).transpose()?);
            }
        }
        Ok(entries)
    }

    fn get_at_once(&self, key: &[u8]) -> Option<Option<IndexEntry>> {
        let memory = self.unless_behind(self.memory.try_read().ok()?).ok()?;
        entry_in(&memory.pages, key).ok()
    }

    fn prefetch(&self, keys: &[Vec<u8>]) {
        let Ok(memory) = self.memory.try_read() else { return };
        for keys in keys.chunks(LOOKUPS_AT_ONCE) {
            memory.pages.get_all(keys);
        }
    }

    fn apply(&self, batch: &IndexBatch) -> Result<(), IndexError> {
        let (mut values, mut ranges) = (Vec::new(), Vec::with_capacity(batch.changes.len()));
        for (_, entry) in &batch.changes {
            let start = values.len();
            entry.inspect(|entry| encode_entry(entry, &mut values));
            ranges.push(start..values.len());
        }
        let keys = batch.changes.iter().map(|(key, _)| &key[..]);
        let changes = Vec::from_iter(keys.zip(ranges.into_iter().map(|range| &values[range])));
        let entries = Page::several(changes.iter().copied());
        self.write(|disk| {
            let mut writes = match batch.changes.is_empty() {
                true => Vec::new(),
                false => disk.journal.record(&mut self.memory_mut().pages, &entries),
            };
            writes.push((SENTINEL_KEY.to_vec(), Some(encode_sentinel(&batch.sentinel))));
            disk.database()?.write(writes)?;
            self.memory_mut().apply(&changes);
            Ok(())
        })
    }

    fn scan(
        &self,
        start: &[u8],
        visit: &mut dyn FnMut(&[u8], &IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        let mut next = Some(Bound::from(start));
        while let Some(from) = next {
            // Copy the page, so that the visitor does not block batches.
            let memory = self.memory()?;
            let page = memory.pages.page_of(&from).clone();
            next = memory.pages.bound_above(&from);
            drop(memory);
            let visited = page.visit(&from, |key, value| match decode_entry(value) {
                Ok(entry) => visit(key, &entry).map_break(Ok),
                Err(error) => ControlFlow::Break(Err(error)),
            });
            if let ControlFlow::Break(result) = visited {
                return result;
            }
        }
        Ok(())
    }

    fn scan_ordered(
        &self,
        range: OrderedRange<'_>,
        visit: &mut dyn FnMut(&[u8], PartitionId) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        let mut next = Some(range.start.to_vec());
        while let Some(start) = next {
            let rest = OrderedRange { start: &start, ..range };
            let Some((page, after_page)) = self.memory()?.ordered.first_page(rest) else { break };
            if ordered_keys::visit_page(&page, rest, visit).is_break() {
                break;
            }
            next = after_page;
        }
        Ok(())
    }

    fn sentinel(&self) -> Result<Option<Sentinel>, IndexError> {
        self.disk()?.database()?.get(SENTINEL_KEY, decode_sentinel)
    }

    fn flush(&self) -> Result<(), IndexError> {
        self.write(|disk| disk.database()?.flush())
    }

    fn size_on_disk(&self) -> Result<u64, IndexError> {
        self.disk()?.database()?.size_on_disk()
    }

    fn memory_bytes(&self) -> u64 {
        self.memory().map_or(0, |memory| memory.bytes() as u64)
    }

    fn catch_up(&self) {
        self.is_behind.store(false, Ordering::Release);
    }
}
