//! The simulator's index: a sorted map that reproduces the failures observed in a real index.
//!
//! Its state is in a [`MemoryDisk`], which survives simulated crashes. `flush` saves an image, and [`IndexDamage`] selects what remains of
//! the images after a crash.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvorum_ring::PartitionId;

use crate::index::key_order::{Listed, write_ordered_key};
use crate::index::{
    Index, IndexBatch, IndexEntry, IndexError, IndexKey, IndexOpener, OrderedRange, Sentinel,
};
use crate::log::Location;
use crate::random::Stream;

/// What a crash does to the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IndexDamage {
    /// The last flushed image comes back whole.
    None,
    /// Everything applied comes back, flushed or not: the process was killed, but not the machine.
    Unflushed,
    /// An image older than the last flushed one comes back.
    Stale,
    /// It comes back empty and without an error, as sled does after a power cut.
    Empty,
    /// The last image comes back without some of its entries, but with its sentinel.
    MissingEntries,
    /// It refuses to open until it is destroyed.
    Unopenable,
}

impl IndexDamage {
    /// Every kind of damage, for tests that go through all of them.
    pub const ALL: [IndexDamage; 6] = [
        IndexDamage::None,
        IndexDamage::Unflushed,
        IndexDamage::Stale,
        IndexDamage::Empty,
        IndexDamage::MissingEntries,
        IndexDamage::Unopenable,
    ];
}

/// How many flushed images are kept for `IndexDamage::Stale`.
const IMAGES_KEPT: usize = 3;

#[derive(Clone, Default, Debug)]
struct Image {
    entries: BTreeMap<IndexKey, IndexEntry>,
    sentinel: Option<Sentinel>,
}

impl Image {
    fn bytes(&self) -> u64 {
        self.entries.keys().map(|key| key.len() as u64 + 32).sum()
    }
}

#[derive(Clone, Debug, Default)]
struct Disk {
    live: Image,
    /// Flushed images, the newest last. The empty index counts as flushed at the beginning.
    flushed: Vec<Image>,
    unopenable: bool,
    /// Nothing more can be written.
    full: bool,
    /// A write found no space. All writes fail until the index is opened again, as with sled.
    stuck: bool,
    /// The index was reopened after a full disk and lost its unflushed changes.
    behind: bool,
    /// Calls until one fails.
    fail_after: Option<u64>,
}

/// The contents of a [`MemoryDisk`] at one moment.
#[derive(Clone, Debug)]
pub struct IndexMoment(Disk);

/// The simulated disk of a [`MemoryIndex`]. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    disk: Arc<Mutex<Disk>>,
}

impl MemoryDisk {
    /// An empty disk.
    pub fn new() -> MemoryDisk {
        MemoryDisk::default()
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        // A panicking test leaves no half-done change.
        self.disk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An independent copy.
    pub fn snapshot(&self) -> MemoryDisk {
        let Disk { live, flushed, unopenable, .. } = &*self.lock();
        let disk = Disk {
            live: live.clone(),
            flushed: flushed.clone(),
            unopenable: *unopenable,
            ..Disk::default()
        };
        MemoryDisk { disk: Arc::new(Mutex::new(disk)) }
    }

    /// Crashes. Everything that was open must be dropped, and the next opening sees what `damage` left. The seed picks the stale
    /// image and the missing entries.
    pub fn crash(&self, damage: IndexDamage, seed: u64) {
        let mut disk = self.lock();
        let mut stream = Stream::new(seed, "index damage");
        let last = disk.flushed.last().cloned().unwrap_or_default();
        disk.live = match damage {
            IndexDamage::None => last,
            IndexDamage::Unflushed => disk.live.clone(),
            IndexDamage::Empty => Image::default(),
            IndexDamage::Stale => {
                let older = disk.flushed.len().saturating_sub(1) as u64;
                let chosen = stream.below(older.max(1)) as usize;
                if older == 0 { Image::default() } else { disk.flushed[chosen].clone() }
            }
            IndexDamage::MissingEntries => thinned(last, &mut stream),
            IndexDamage::Unopenable => {
                disk.unopenable = true;
                Image::default()
            }
        };
        disk.flushed = vec![disk.live.clone()];
        (disk.stuck, disk.behind, disk.fail_after) = (false, false, None);
    }

    /// Loses a seeded subset of the entries of the open index, at least one if there are any; returns how many. The
    /// sentinel stays as it was.
    pub fn lose_entries(&self, seed: u64) -> usize {
        let mut disk = self.lock();
        let before = disk.live.entries.len();
        let live = std::mem::take(&mut disk.live);
        disk.live = thinned(live, &mut Stream::new(seed, "index loss"));
        before - disk.live.entries.len()
    }

    /// Loses one entry of the open index. False when there is none of this key.
    pub fn lose_entry(&self, key: &[u8]) -> bool {
        self.lock().live.entries.remove(key).is_some()
    }

    /// Simulates a full disk, or ends that.
    pub fn set_full(&self, full: bool) {
        self.lock().full = full;
    }

    /// A snapshot for [`MemoryDisk::return_to`].
    pub fn moment(&self) -> IndexMoment {
        IndexMoment(self.lock().clone())
    }

    /// Restores a snapshot. An index that was open at the time works again.
    pub fn return_to(&self, moment: &IndexMoment) {
        *self.lock() = moment.0.clone();
    }

    /// Makes the n-th call from now (0 is the next one) fail once.
    pub fn fail_nth(&self, n: u64) {
        self.lock().fail_after = Some(n);
    }

    /// Cancels [`MemoryDisk::fail_nth`], if nothing has failed yet.
    pub fn fail_none(&self) {
        self.lock().fail_after = None;
    }

    /// Gives the entry of a key a wrong digest. Returns whether the index references the key.
    pub fn misdescribe(&self, key: &[u8], digest: u128) -> bool {
        let mut disk = self.lock();
        let entry = disk.live.entries.get_mut(key);
        entry.is_some_and(|entry| std::mem::replace(&mut entry.digest, digest) != digest)
    }

    /// Clears the fields that index format 4 lacks. Returns how many entries had one.
    pub fn reduce_to_format_4(&self) -> usize {
        let mut changed = 0;
        for entry in self.lock().live.entries.values_mut() {
            let reduced = IndexEntry {
                head: None,
                is_marked_deleted: false,
                has_lasting_siblings: false,
                ..*entry
            };
            changed += usize::from(reduced != *entry);
            *entry = reduced;
        }
        changed
    }

    /// The location of a key's newest version in the open index.
    pub fn entry(&self, key: &[u8]) -> Option<Location> {
        self.lock().live.entries.get(key).map(|entry| entry.location)
    }

    /// The location of a key's newest version in the last flushed image.
    pub fn flushed(&self, key: &[u8]) -> Option<Location> {
        let disk = self.lock();
        disk.flushed.last()?.entries.get(key).map(|entry| entry.location)
    }

    /// Entries in the open index.
    pub fn entries(&self) -> usize {
        self.lock().live.entries.len()
    }
}

/// The image without a seeded subset of its entries, at least one if there are any.
fn thinned(mut image: Image, stream: &mut Stream) -> Image {
    let keys: Vec<IndexKey> = image.entries.keys().cloned().collect();
    if keys.is_empty() {
        return image;
    }
    let doomed = stream.below(keys.len() as u64) as usize;
    for (position, key) in keys.iter().enumerate() {
        if position == doomed || stream.one_in(4) {
            image.entries.remove(key);
        }
    }
    image
}

impl Disk {
    /// Fails a write that has no space or is due to fail.
    fn count_write(&mut self) -> Result<(), IndexError> {
        self.count_call()?;
        if self.full {
            self.stuck = true;
            return Err(IndexError::NoSpace);
        }
        if std::mem::take(&mut self.stuck) {
            self.live = self.flushed.last().cloned().unwrap_or_default();
            self.behind = true;
        }
        self.is_there()
    }

    fn is_there(&self) -> Result<(), IndexError> {
        if self.behind { Err(IndexError::Behind) } else { Ok(()) }
    }

    fn count_call(&mut self) -> Result<(), IndexError> {
        match self.fail_after {
            Some(0) => {
                self.fail_after = None;
                Err(IndexError::Io)
            }
            Some(left) => {
                self.fail_after = Some(left - 1);
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl IndexOpener for MemoryDisk {
    type Index = MemoryIndex;

    fn open(&mut self) -> Result<MemoryIndex, IndexError> {
        let mut disk = self.lock();
        disk.count_call()?;
        if disk.unopenable {
            return Err(IndexError::Unopenable);
        }
        drop(disk);
        Ok(MemoryIndex { disk: self.clone() })
    }

    fn size_on_disk(&self) -> Option<u64> {
        Some(self.lock().live.bytes())
    }

    fn destroy(&mut self) -> Result<(), IndexError> {
        let mut disk = self.lock();
        disk.count_call()?;
        disk.live = Image::default();
        disk.flushed.clear();
        disk.unopenable = false;
        Ok(())
    }
}

/// An open index in a [`MemoryDisk`].
#[derive(Clone, Debug)]
pub struct MemoryIndex {
    disk: MemoryDisk,
}

impl Index for MemoryIndex {
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        let mut disk = self.disk.lock();
        disk.count_call()?;
        disk.is_there()?;
        Ok(disk.live.entries.get(key).copied())
    }

    fn get_at_once(&self, key: &[u8]) -> Option<Option<IndexEntry>> {
        self.get(key).ok()
    }

    fn apply(&self, batch: &IndexBatch) -> Result<(), IndexError> {
        let mut disk = self.disk.lock();
        disk.count_write()?;
        for (key, change) in &batch.changes {
            match change {
                Some(entry) => drop(disk.live.entries.insert(key.clone(), *entry)),
                None => drop(disk.live.entries.remove(key)),
            }
        }
        disk.live.sentinel = Some(batch.sentinel);
        Ok(())
    }

    fn scan(
        &self,
        start: &[u8],
        visit: &mut dyn FnMut(&[u8], &IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        let mut disk = self.disk.lock();
        disk.count_call()?;
        disk.is_there()?;
        for (key, entry) in
            disk.live.entries.range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
        {
            if visit(key, entry).is_break() {
                break;
            }
        }
        Ok(())
    }

    /// Sorts the entries on every call. A simulated node has few.
    fn scan_ordered(
        &self,
        range: OrderedRange<'_>,
        visit: &mut dyn FnMut(&[u8], PartitionId) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        let mut found = Vec::new();
        let mut ordered = Vec::new();
        self.scan(&[], &mut |key, entry| {
            let listed = Listed::of(key, entry).filter(|it| range.filter.passes(*it));
            if let Some(listed) = listed {
                write_ordered_key(key, &mut ordered);
                if ordered.starts_with(range.prefix) && ordered[..] >= *range.start {
                    found.push((ordered.clone(), listed.partition));
                }
            }
            ControlFlow::Continue(())
        })?;
        found.sort_unstable();
        let _ = found.iter().try_for_each(|(key, partition)| visit(key, *partition));
        Ok(())
    }

    fn sentinel(&self) -> Result<Option<Sentinel>, IndexError> {
        let mut disk = self.disk.lock();
        disk.count_call()?;
        disk.is_there()?;
        Ok(disk.live.sentinel)
    }

    fn flush(&self) -> Result<(), IndexError> {
        let mut disk = self.disk.lock();
        disk.count_write()?;
        let image = disk.live.clone();
        disk.flushed.push(image);
        let surplus = disk.flushed.len().saturating_sub(IMAGES_KEPT);
        disk.flushed.drain(..surplus);
        Ok(())
    }

    fn size_on_disk(&self) -> Result<u64, IndexError> {
        Ok(self.disk.lock().live.bytes())
    }

    fn memory_bytes(&self) -> u64 {
        self.disk.lock().live.entries.len() as u64 * crate::limits::KEY_BYTES
    }

    fn catch_up(&self) {
        self.disk.lock().behind = false;
    }
}
