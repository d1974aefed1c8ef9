//! Reads records and lists keys.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::{Key, RecordKey, Rollup, Upload};
use kvorum_ring::PartitionId;

use super::contents;
use crate::clock::Now;
use crate::event::ReadError;
use crate::files::{File, Files};
use crate::index::{EntryState, Index, IndexEntry, IndexError, summary_at};
use crate::job::{Digested, Done, Finished, Loaded, Need, Overlay, ReadJob, Reading, Undigested};
use crate::limits;
use crate::log::{Handle, Handles, Location, Logged, SegmentKind, parse_frame};
use crate::request::{ScanPage, ScanRange, ScannedKey, StoreRequest, Wanted};
use crate::shard::Shard;

/// A reader. There may be several; cloning makes another.
pub struct Reader<F: Files, I: Index> {
    pub(super) handles: Handles<F>,
    pub(super) index: Arc<I>,
}

impl<F: Files, I: Index> Clone for Reader<F, I> {
    fn clone(&self) -> Reader<F, I> {
        Reader { handles: self.handles.clone(), index: self.index.clone() }
    }
}

impl<F: Files, I: Index> Reader<F, I> {
    pub(crate) fn new(handles: Handles<F>, index: Arc<I>) -> Reader<F, I> {
        Reader { handles, index }
    }

    /// Runs one job.
    pub fn run(&self, job: ReadJob) -> Done {
        Done(match job.0 {
            Reading::Load { number, keys } => {
                let mut found = Vec::with_capacity(keys.len());
                for (key, need) in keys {
                    let loaded = self.load(&key, need);
                    found.push((key, loaded));
                }
                Finished::Loaded { number, found }
            }
            Reading::Scan { token, range, overlay, wall_ms } => {
                let result =
                    self.scan(&range, overlay, wall_ms).map_err(|_| ReadError::IndexDamaged);
                Finished::Scanned { token, result }
            }
            Reading::Contents { token, range, by, overlay } => {
                let result = contents::page(&*self.index, &range, &by, &overlay);
                let result = result.map_err(|_| ReadError::IndexDamaged);
                Finished::Contents { token, result }
            }
            Reading::Records { token, range, fetch, verify_through, overlay, ahead } => {
                let result = self.records(&range, &fetch, verify_through, &overlay);
                let result = result.and_then(|page| self.add_fingerprints(page, ahead));
                Finished::Records { token, result }
            }
            Reading::Log { read, partitions } => {
                Finished::Log { read, result: self.read_log(read, &partitions) }
            }
            Reading::Tombstones { token, range, overlay, expired_by_ms } => {
                let result = contents::tombstones(&*self.index, &range, &overlay, expired_by_ms);
                let result = result.map_err(|_| ReadError::IndexDamaged);
                Finished::Tombstones { token, range, result }
            }
            Reading::Digest { records } => Finished::Digested(
                records
                    .into_iter()
                    .map(|Undigested { slot, sequence, record }| {
                        let digest = record.set.live_digest().0;
                        Digested { slot, sequence, record, digest }
                    })
                    .collect(),
            ),
            Reading::Scrub(scrubbing) => Finished::Scrubbed(self.scrub(scrubbing)),
        })
    }

    /// Like [`Shard::submit`], called on the shard's thread. Loads a missing key inline if that blocks on neither disk nor lock, which
    /// saves the hand-off to a reader thread.
    pub fn submit_at_once(&self, shard: &mut Shard, now: Now, request: StoreRequest) {
        shard.submit_with(now, request, &|key, need| self.load_at_once(key, need));
    }

    /// A non-blocking load. A failure here is not treated as corruption.
    fn load_at_once(&self, key: &RecordKey, need: Need) -> Option<Loaded> {
        let entry = match without_reading(self.index.get_at_once(&key.to_index_bytes())?, need) {
            ControlFlow::Break(loaded) => return Some(loaded),
            ControlFlow::Continue(entry) => entry,
        };
        Some(Loaded::Found { logged: Box::new(self.read_cached(key, &entry)?), entry })
    }

    /// Reads a small record if it is in the page cache. Otherwise Linux starts to read it in the background.
    fn read_cached(&self, key: &RecordKey, entry: &IndexEntry) -> Option<Logged> {
        let Location { segment, offset, length } = entry.location;
        let handle = self.handles.get(segment).filter(|_| length <= limits::READ_AT_ONCE_BYTES)?;
        let mut bytes = vec![0; length as usize];
        handle.file.read_at_once(offset.into(), &mut bytes).then_some(())?;
        named(&handle, bytes.into(), key, entry)
    }

    pub(super) fn load(&self, key: &RecordKey, need: Need) -> Loaded {
        let Ok(entry) = self.index.get(&key.to_index_bytes()) else { return Loaded::IndexFailed };
        let entry = match without_reading(entry, need) {
            ControlFlow::Break(loaded) => return loaded,
            ControlFlow::Continue(entry) => entry,
        };
        let again = |first| self.read(key, &entry).map_err(|second| (first, second));
        match self.read(key, &entry).or_else(again) {
            Ok(logged) => Loaded::Found { entry, logged: Box::new(logged) },
            // Corrupt records are discarded, so only two bad reads count as corruption.
            Err((Unread::Frame, Unread::Frame)) => Loaded::Damaged { entry },
            Err(_) => Loaded::Unreadable { entry },
        }
    }

    /// Reads the record that an index entry names.
    pub(super) fn read(&self, key: &RecordKey, entry: &IndexEntry) -> Result<Logged, Unread> {
        let location = entry.location;
        let handle = match self.handles.get(location.segment) {
            Some(handle) => handle,
            // The kind is only needed for the file's name.
            None => [SegmentKind::Main, SegmentKind::Bulk]
                .into_iter()
                .find_map(|kind| self.handles.open(location.segment, kind).ok())
                .ok_or(Unread::File)?,
        };
        let mut bytes = vec![0; location.length as usize];
        let read = handle.file.read_at(u64::from(location.offset), &mut bytes);
        bytes.truncate(read.map_err(|_| Unread::File)?);
        named(&handle, bytes.into(), key, entry).ok_or(Unread::Frame)
    }

    /// The lowest keys over all partitions. Each partition is read only as far as it can contribute.
    fn scan(
        &self,
        range: &ScanRange,
        overlay: Vec<Overlay>,
        wall_ms: u64,
    ) -> Result<ScanPage, IndexError> {
        let mut page = Page::new(range, wall_ms);
        for partition in &range.partitions {
            self.scan_partition(range, *partition, &overlay, &mut page)?;
        }
        Ok(self.finish(range, page))
    }

    /// Builds the result page, reading the records whose index entries do not show their expired values or uploads.
    fn finish(&self, range: &ScanRange, page: Page) -> ScanPage {
        let (wall_ms, rollup) = (page.wall_ms, page.rollup.clone());
        let Lowest { keys, mut more, mut through } = page.finish(range.limit as usize);
        let (mut told, mut bytes, mut last) = (Vec::new(), 0, None);
        for (key, mut counted) in keys {
            if let Some((partition, entry)) = counted.in_doubt.take() {
                if bytes > limits::SCAN_READ_BYTES {
                    (more, through) = (true, None);
                    break;
                }
                bytes += entry.location.length as usize;
                let (space, class, bucket) = (range.space, range.class, range.bucket.clone());
                let record = RecordKey { space, class, partition, bucket, key: key.clone() };
                // For an unreadable record, keep the index's counts. A later read reports the corruption.
                if let Ok(Logged::Record(record)) = self.read(&record, &entry) {
                    counted.values = summary_at(&record.set, wall_ms);
                    counted.uploads = record.set.uploads().collect();
                }
            }
            last = Some(key.clone());
            // Keys were skipped in favour of a representative key that has expired. The next page examines them.
            if counted.values.0 == 0 && rollup.witnessed_by(&key).is_some() {
                (more, through) = (true, None);
                break;
            }
            if counted.is_wanted(range.wanted) {
                let Counted { values: (values, value_bytes), uploads, digest, .. } = counted;
                told.push(ScannedKey { key, values, value_bytes, uploads, digest });
            }
        }
        let is_told = told.last().map(|told| &told.key) == last.as_ref();
        if more && through.is_none() && !is_told {
            through = last;
        }
        ScanPage { keys: told, more, through }
    }

    fn scan_partition(
        &self,
        range: &ScanRange,
        partition: PartitionId,
        overlay: &[Overlay],
        page: &mut Page,
    ) -> Result<(), IndexError> {
        let bounds = Bounds::of(range, partition);
        let mut taken = 0;
        // The overlay is in index order, so the keys of a partition are adjacent.
        let first = overlay.partition_point(|known| known.key[..] < bounds.start[..]);
        for known in
            overlay[first..].iter().take_while(|known| known.key.starts_with(&bounds.prefix))
        {
            if let (Some(values), Some(key)) = (known.values, bounds.key(&known.key)) {
                let uploads = known.uploads.clone();
                let digest = known.undigested.as_ref().map(|record| record.set.live_digest().0);
                if page.add(key, Counted { values, uploads, digest, in_doubt: None }).is_break() {
                    break;
                }
            }
        }
        let known = |key: &[u8]| overlay.binary_search_by(|known| (*known.key).cmp(key)).is_ok();
        let (mut looked, mut next) = (0, Some(bounds.start.clone()));
        while let Some(start) = next.take() {
            self.index.scan(&start, &mut |bytes, entry| {
                if !bytes.starts_with(&bounds.prefix) {
                    return ControlFlow::Break(());
                }
                if bounds.is_passed(bytes) {
                    return ControlFlow::Continue(());
                }
                looked += 1;
                if page.looks_no_further(looked, || bounds.key(bytes)) {
                    return ControlFlow::Break(());
                }
                if known(bytes) || entry.is_removed() {
                    return ControlFlow::Continue(());
                }
                let Some(key) = bounds.key(bytes) else { return ControlFlow::Continue(()) };
                let values = match entry.has_expired(page.wall_ms) {
                    true => (0, 0),
                    false => (entry.values, entry.value_bytes),
                };
                let is_in_doubt = entry.has_uploads || (range.unexpired_only && values.0 > 1);
                let in_doubt = is_in_doubt.then(|| (partition, Box::new(*entry)));
                let digest = range.digests.then_some(entry.digest);
                let counted = Counted { values, uploads: Vec::new(), digest, in_doubt };
                if let Some(quota) = page.quota {
                    taken += usize::from(page.wants(&counted));
                    if taken == quota {
                        page.bound = page.bound.take().into_iter().chain([key.clone()]).min();
                    }
                    return page.add(key, counted);
                }
                page.add(key.clone(), counted)?;
                next = page.rollup.skipped(&page.keys, &key).map(|rolled| bounds.behind(&rolled));
                if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        Ok(())
    }
}

/// The result of a load if the index entry suffices, or else the entry whose record must be read.
fn without_reading(entry: Option<IndexEntry>, need: Need) -> ControlFlow<Loaded, IndexEntry> {
    let Some(entry) = entry else { return ControlFlow::Break(Loaded::Absent) };
    match (entry.state, entry.set_digest, need) {
        (EntryState::Removed { covers_through }, ..) => {
            ControlFlow::Break(Loaded::Removed { entry, covers_through })
        }
        (_, Some(digest), Need::Digest) => ControlFlow::Break(Loaded::Digest { digest, entry }),
        _ => ControlFlow::Continue(entry),
    }
}

/// Decodes a frame, if it is intact and matches the index entry.
fn named<F: Files>(
    handle: &Handle<F>,
    bytes: Bytes,
    key: &RecordKey,
    entry: &IndexEntry,
) -> Option<Logged> {
    let frame = parse_frame(&bytes, &handle.key, entry.location.offset)?;
    let logged = Logged::read(&frame, &bytes)?;
    (frame.sequence == entry.sequence && logged.key() == key).then_some(logged)
}

/// Why a record was not read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Unread {
    /// The file could not be opened or read, which says nothing about the record.
    File,
    /// The frame is invalid, or belongs to another key or sequence.
    Frame,
}

/// The live values of a key and their bytes, and its open uploads.
struct Counted {
    values: (u16, u64),
    uploads: Vec<Upload>,
    digest: Option<u128>,
    /// Set if the record at this entry must be read, because values may have expired or uploads are open.
    in_doubt: Option<(PartitionId, Box<IndexEntry>)>,
}

impl Counted {
    /// Whether the key matches the scan's filter. Before its record is read, this may be a false positive.
    fn is_wanted(&self, wanted: Wanted) -> bool {
        match wanted {
            Wanted::Keys => true,
            Wanted::Siblings => self.values.0 > 1,
            Wanted::Uploads => {
                let has_uploads =
                    self.in_doubt.as_ref().is_some_and(|(_, entry)| entry.has_uploads);
                has_uploads || !self.uploads.is_empty()
            }
        }
    }
}

/// The lowest keys, before their records are read.
struct Lowest {
    keys: Vec<(Key, Counted)>,
    more: bool,
    through: Option<Key>,
}

/// Collects the lowest matching keys across partitions, up to a limit.
struct Page {
    keys: BTreeMap<Key, Counted>,
    wanted: Wanted,
    rollup: Rollup,
    /// Whether tombstones are left out.
    live_only: bool,
    /// The page limit plus one, which shows whether more keys follow.
    most: usize,
    /// Values that have expired by this time are not counted.
    wall_ms: u64,
    /// Maximum keys to examine per partition.
    looks_at: usize,
    /// Some partition was looked at only up to this key, so the page ends here.
    bound: Option<Key>,
    /// For a scan of digests: the most keys to take from one partition. Hashing spreads keys evenly, so that the lowest such limit usually
    /// lies just beyond the page. Few keys are then collected in vain, and they go to `unsorted` instead of `keys`.
    quota: Option<usize>,
    unsorted: Vec<(Key, Counted)>,
}

impl Page {
    fn new(range: &ScanRange, wall_ms: u64) -> Page {
        let share = limits::RARE_KEYS_LOOKED_FOR / range.partitions.len().max(1);
        let rollup = Rollup::new(&range.prefix, &range.delimiter, range.after.as_ref());
        let live_only = range.live_only || !range.delimiter.is_empty();
        let looks_at = match range.wanted {
            Wanted::Keys if !live_only => usize::MAX,
            _ => share.max(limits::RARE_KEYS_LOOKED_FOR_LEAST),
        };
        let (keys, most) = (BTreeMap::new(), range.limit as usize + 1);
        let mean = most.div_ceil(range.partitions.len().max(1));
        let is_dense = range.wanted == Wanted::Keys && range.delimiter.is_empty();
        let quota = (range.digests && is_dense).then(|| mean + (16 * mean).isqrt() + 4);
        Page {
            keys,
            wanted: range.wanted,
            quota,
            unsorted: Vec::new(),
            rollup,
            live_only,
            most,
            wall_ms,
            looks_at,
            bound: None,
        }
    }

    /// Whether to stop at this key because it is past `bound`. Sets `bound` when `looked` reaches the partition's budget.
    fn looks_no_further(&mut self, looked: usize, key: impl FnOnce() -> Option<Key>) -> bool {
        if self.looks_at == usize::MAX {
            return false;
        }
        let Some(key) = key() else { return false };
        if self.bound.as_ref().is_some_and(|bound| key > *bound) {
            return true;
        }
        if looked == self.looks_at {
            self.bound = Some(key);
        }
        false
    }

    fn wants(&self, counted: &Counted) -> bool {
        let is_dead = counted.values.0 == 0;
        counted.is_wanted(self.wanted) && !(self.live_only && is_dead)
    }

    /// Whether the page is full of keys that are lower than this one.
    fn ends_before(&self, key: &Key) -> bool {
        self.keys.len() >= self.most
            && self.keys.last_key_value().is_some_and(|(last, _)| last <= key)
    }

    /// Adds a key if it is wanted. Breaks when the page is full of lower ones.
    fn add(&mut self, key: Key, counted: Counted) -> ControlFlow<()> {
        if self.quota.is_some() {
            if self.bound.as_ref().is_some_and(|bound| key > *bound) {
                return ControlFlow::Break(());
            }
            if self.wants(&counted) {
                self.unsorted.push((key, counted));
            }
            return ControlFlow::Continue(());
        }
        if !self.wants(&counted) {
            return if self.ends_before(&key) {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            };
        }
        if !self.rollup.make_room(&mut self.keys, &key) {
            return ControlFlow::Continue(());
        }
        if self.ends_before(&key) {
            return ControlFlow::Break(());
        }
        if self.keys.len() >= self.most {
            self.keys.pop_last();
        }
        self.keys.insert(key, counted);
        ControlFlow::Continue(())
    }

    /// The lowest keys, at most `limit`.
    fn finish(self, limit: usize) -> Lowest {
        let mut keys = self.unsorted;
        keys.extend(self.keys);
        keys.retain(|(key, _)| self.bound.as_ref().is_none_or(|bound| key <= bound));
        keys.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        let is_full = keys.len() > limit;
        let more = is_full || self.bound.is_some();
        keys.truncate(limit);
        Lowest { keys, more, through: self.bound.filter(|_| !is_full) }
    }
}

/// The bounds of a partition's keys in the index.
struct Bounds {
    /// The prefix of all matching index keys, and the offset at which the client's key begins.
    prefix: Vec<u8>,
    head: usize,
    /// The first index key that is looked at.
    start: Vec<u8>,
    /// Whether `start` is the previous page's last key, which must be skipped.
    starts_behind: bool,
}

impl Bounds {
    fn of(range: &ScanRange, partition: PartitionId) -> Bounds {
        // A placeholder of one byte, cut off below.
        let any = Key::new(Bytes::from_static(&[0])).expect("one byte is a key");
        let (space, class, bucket) = (range.space, range.class, range.bucket.clone());
        let mut prefix = RecordKey { space, class, partition, bucket, key: any }.to_index_bytes();
        prefix.pop();
        let head = prefix.len();
        let mut after = prefix.clone();
        prefix.extend_from_slice(&range.prefix);
        after.extend_from_slice(range.after.as_ref().map_or(&[][..], Key::as_bytes));
        let starts_behind = range.after.is_some() && after >= prefix;
        let start = if starts_behind { after } else { prefix.clone() };
        Bounds { prefix, head, start, starts_behind }
    }

    /// Whether an index key is the last one of the page before.
    fn is_passed(&self, key: &[u8]) -> bool {
        self.starts_behind && key == self.start
    }

    /// The first index key after all keys that begin with `rolled`.
    fn behind(&self, rolled: &Key) -> Vec<u8> {
        let mut bytes = [&self.prefix[..self.head], rolled.as_bytes()].concat();
        let last =
            bytes.iter().rposition(|byte| *byte < u8::MAX).expect("a bucket's name is ASCII");
        bytes.truncate(last + 1);
        bytes[last] += 1;
        bytes
    }

    /// The client's key.
    fn key(&self, index_key: &[u8]) -> Option<Key> {
        Key::new(Bytes::copy_from_slice(&index_key[self.head..])).ok()
    }
}
