//! Lists a page of a bucket's keys: the lowest among the unindexed ones, and those in the index's second order.
//!
//! The cost follows the page, and not the number of partitions or keys. The exceptions are the keys of other partitions, and expired
//! ones. A page ends early once it has examined too many.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use kvorum_protocol::{Key, RecordKey, Rollup, Upload};
use kvorum_ring::PartitionId;

use super::Reader;
use crate::files::Files;
use crate::index::key_order::{write_index_key, write_ordered_key};
use crate::index::{Index, IndexEntry, IndexError, KeyFilter, OrderedRange};
use crate::job::Overlay;
use crate::limits;
use crate::log::Logged;
use crate::request::{ScanPage, ScanRange, ScannedKey, Wanted};

impl<F: Files, I: Index> Reader<F, I> {
    /// `overlay` has the range's unindexed keys, in index order.
    pub(super) fn scan(
        &self,
        range: &ScanRange,
        overlay: &[Overlay],
        examined_keys: usize,
        wall_ms: u64,
    ) -> Result<ScanPage, IndexError> {
        let bucket = BucketKeys::of(range);
        let mut page = Page::new(range, examined_keys, wall_ms);
        page.add_unindexed(&bucket, overlay);

        let prefix = bucket.ordered(&range.prefix);
        let filter = match range.wanted {
            Wanted::Keys if !page.live_only => KeyFilter::All,
            Wanted::Keys if range.current_only => KeyFilter::Current,
            Wanted::Keys => KeyFilter::Live,
            Wanted::Siblings => KeyFilter::Siblings,
            Wanted::Uploads => KeyFilter::Uploads,
        };
        // Appending a zero gives the lowest key above another one.
        let after = range.after.as_ref().map(|it| bucket.ordered(&[it.as_bytes(), &[0]].concat()));
        let mut next = Some(after.unwrap_or_default().max(prefix.clone()));
        while let Some(start) = next {
            let keys = OrderedRange { prefix: &prefix, start: &start, filter };
            let represented = self.add_indexed(range, keys, &bucket, overlay, &mut page)?;
            next = represented.map(|prefix| bucket.behind(&prefix));
        }
        Ok(self.finish(range, page))
    }

    /// Adds keys until the page is complete, or a common prefix has its representative key. Returns that prefix.
    fn add_indexed(
        &self,
        range: &ScanRange,
        keys: OrderedRange<'_>,
        bucket: &BucketKeys,
        overlay: &[Overlay],
        page: &mut Page,
    ) -> Result<Option<Key>, IndexError> {
        let mut result = Ok(None);
        let mut index_key = Vec::new();
        self.index.scan_ordered(keys, &mut |ordered, partition| {
            let name = bucket.name_in(ordered);
            page.examine(name)?;
            if range.partitions.binary_search(&partition).is_err() {
                return ControlFlow::Continue(());
            }
            write_index_key(ordered, partition, &mut index_key);
            if overlay.binary_search_by(|unindexed| (*unindexed.key).cmp(&index_key)).is_ok() {
                return ControlFlow::Continue(());
            }
            let entry = match self.index.get(&index_key) {
                Ok(Some(entry)) if !entry.is_removed() => entry,
                // It was removed a moment ago.
                Ok(_) => return ControlFlow::Continue(()),
                Err(error) => {
                    result = Err(error);
                    return ControlFlow::Break(());
                }
            };
            let Some(key) = key_of(name) else { return ControlFlow::Continue(()) };
            page.add(key.clone(), Counted::indexed(range, partition, entry, page.wall_ms));
            let Some(represented) = page.rollup.skipped(&page.keys, &key) else {
                return ControlFlow::Continue(());
            };
            result = Ok(Some(represented));
            ControlFlow::Break(())
        })?;
        result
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
                    counted.values = range.summary(&record.set, wall_ms);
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
}

fn key_of(name: &[u8]) -> Option<Key> {
    Key::new(Bytes::copy_from_slice(name)).ok()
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
    fn indexed(
        range: &ScanRange,
        partition: PartitionId,
        entry: IndexEntry,
        wall_ms: u64,
    ) -> Counted {
        let is_hidden = range.current_only && entry.is_marked_deleted;
        let values = match is_hidden || entry.has_expired(wall_ms) {
            true => (0, 0),
            false => (entry.values, entry.value_bytes),
        };
        let may_have_expired = values.0 > 1 && !entry.has_lasting_siblings;
        let is_in_doubt = entry.has_uploads || (range.unexpired_only && may_have_expired);
        Counted {
            values,
            uploads: Vec::new(),
            digest: range.digests.then_some(entry.digest),
            in_doubt: is_in_doubt.then(|| (partition, Box::new(entry))),
        }
    }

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

/// Collects the lowest matching keys, up to a limit.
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
    /// How many more keys of the index may be examined.
    budget: usize,
    /// The index was examined only up to this key, so the page ends here.
    bound: Option<Key>,
}

impl Page {
    fn new(range: &ScanRange, budget: usize, wall_ms: u64) -> Page {
        Page {
            keys: BTreeMap::new(),
            wanted: range.wanted,
            rollup: Rollup::new(&range.prefix, &range.delimiter, range.after.as_ref()),
            live_only: range.live_only || !range.delimiter.is_empty(),
            most: range.limit as usize + 1,
            wall_ms,
            budget,
            bound: None,
        }
    }

    fn add_unindexed(&mut self, bucket: &BucketKeys, overlay: &[Overlay]) {
        let mut ordered = Vec::new();
        for unindexed in overlay {
            write_ordered_key(&unindexed.key, &mut ordered);
            let name = bucket.name_in(&ordered);
            if let Some(values) = unindexed.values
                && !self.is_full_below(name)
                && let Some(key) = key_of(name)
            {
                let uploads = unindexed.uploads.clone();
                let digest = unindexed.undigested.as_ref().map(|it| it.set.live_digest().0);
                self.add(key, Counted { values, uploads, digest, in_doubt: None });
            }
        }
    }

    /// Counts the index's next key against the budget. Breaks if the page ends before it.
    fn examine(&mut self, name: &[u8]) -> ControlFlow<()> {
        let is_past_bound = self.bound.as_ref().is_some_and(|bound| name > bound.as_bytes());
        if is_past_bound || self.is_full_below(name) {
            return ControlFlow::Break(());
        }
        self.budget = self.budget.saturating_sub(1);
        if self.budget == 0 {
            self.bound = key_of(name);
        }
        ControlFlow::Continue(())
    }

    /// Whether the page is full of keys that are lower than this one.
    fn is_full_below(&self, name: &[u8]) -> bool {
        self.keys.len() >= self.most
            && self.keys.last_key_value().is_some_and(|(last, _)| last.as_bytes() <= name)
    }

    /// Adds a key if it is wanted, and drops the highest one if the page is then too long.
    fn add(&mut self, key: Key, counted: Counted) {
        let is_left_out = self.live_only && counted.values.0 == 0;
        let is_wanted = counted.is_wanted(self.wanted) && !is_left_out;
        if is_wanted && self.rollup.make_room(&mut self.keys, &key) {
            self.keys.insert(key, counted);
        }
        if self.keys.len() > self.most {
            self.keys.pop_last();
        }
    }

    /// The lowest keys, at most `limit`.
    fn finish(self, limit: usize) -> Lowest {
        let mut keys = Vec::from_iter(self.keys);
        keys.retain(|(key, _)| self.bound.as_ref().is_none_or(|bound| key <= bound));
        let is_full = keys.len() > limit;
        let more = is_full || self.bound.is_some();
        keys.truncate(limit);
        Lowest { keys, more, through: self.bound.filter(|_| !is_full) }
    }
}

/// Converts between the keys of one bucket and its ordered keys.
struct BucketKeys {
    /// What precedes the client's key in each ordered key.
    head: Vec<u8>,
}

impl BucketKeys {
    fn of(range: &ScanRange) -> BucketKeys {
        let placeholder = RecordKey {
            space: range.space,
            class: range.class,
            partition: PartitionId(0),
            bucket: range.bucket.clone(),
            key: key_of(&[0]).expect("one byte is a key"),
        };
        let mut head = Vec::new();
        write_ordered_key(&placeholder.to_index_bytes(), &mut head);
        head.pop();
        BucketKeys { head }
    }

    fn ordered(&self, name: &[u8]) -> Vec<u8> {
        [&self.head, name].concat()
    }

    fn name_in<'a>(&self, ordered: &'a [u8]) -> &'a [u8] {
        &ordered[self.head.len()..]
    }

    /// The first ordered key after all keys that begin with `prefix`.
    fn behind(&self, prefix: &Key) -> Vec<u8> {
        let mut bytes = self.ordered(prefix.as_bytes());
        let last =
            bytes.iter().rposition(|byte| *byte < u8::MAX).expect("a bucket's name is ASCII");
        bytes.truncate(last + 1);
        bytes[last] += 1;
        bytes
    }
}
