//! The in-memory index: a sorted list of [`Page`]s. A page's *bound* is the lowest key that it may hold.
//!
//! An oversized page is split, and an empty page is dropped at its next save. The first page has the empty bound and is never dropped.
//!
//! Cache misses dominate lookups. So pages are grouped by the first eight bytes of their bounds, which identify the partition. The top
//! level is then an array of integers that stays short for any number of keys.

use std::hint::black_box;
use std::ops::ControlFlow;

use smallvec::SmallVec;

use super::page::{Page, Scratch};
use crate::limits::PAGE_BYTES;

/// Most bounds fit inline, so a search follows no pointer out of their group.
pub(super) type Bound = SmallVec<u8, 40>;

/// Approximate overhead per page: its slot in a group, and allocator metadata.
const PAGE_OVERHEAD_BYTES: usize = 160;

/// A page with its bound.
#[derive(Debug, Default)]
struct Entry {
    bound: Bound,
    page: Page,
    /// The page is unchanged since it was saved.
    is_saved: bool,
}

#[derive(Debug)]
pub(super) struct Pages {
    /// The number of each group, ascending.
    numbers: Vec<u64>,
    /// No group is empty.
    groups: Vec<Vec<Entry>>,
    /// The memory of all pages.
    bytes: usize,
    scratch: Scratch,
}

/// The number of a key's group: its first eight bytes, padded with zeros. A higher key never has a lower number.
fn number_of(key: &[u8]) -> u64 {
    let mut head = [0; 8];
    let length = key.len().min(8);
    head[..length].copy_from_slice(&key[..length]);
    u64::from_be_bytes(head)
}

impl Pages {
    pub(super) fn new() -> Pages {
        Pages {
            numbers: vec![0],
            groups: vec![vec![Entry::default()]],
            bytes: PAGE_OVERHEAD_BYTES,
            scratch: Scratch::default(),
        }
    }

    fn group_of(&self, key: &[u8]) -> usize {
        let number = number_of(key);
        self.numbers.partition_point(|other| *other <= number) - 1
    }

    /// The group and position of the page that covers `key`.
    fn locate(&self, key: &[u8]) -> (usize, usize) {
        self.last_where(key, |entry| entry.bound[..] <= *key)
    }

    /// The group and position of the last page whose bound is below `key`.
    fn last_below(&self, key: &[u8]) -> (usize, usize) {
        self.last_where(key, |entry| entry.bound[..] < *key)
    }

    /// The group and position of the last page in `key`'s group that `is_below`, or else of the last page in the previous group.
    fn last_where(&self, key: &[u8], is_below: impl Fn(&Entry) -> bool) -> (usize, usize) {
        let group = self.group_of(key);
        match self.groups[group].partition_point(is_below) {
            0 => (group - 1, self.groups[group - 1].len() - 1),
            below => (group, below - 1),
        }
    }

    /// Inserts a page after the page that covered its keys until now.
    fn insert(&mut self, entry: Entry) {
        self.bytes += entry.page.capacity() + PAGE_OVERHEAD_BYTES;
        let (previous_group, previous_at) = self.locate(&entry.bound);
        let number = number_of(&entry.bound);
        let (group, at) = match self.numbers.binary_search(&number) {
            Ok(group) if group == previous_group => (group, previous_at + 1),
            Ok(group) => (group, 0),
            Err(group) => {
                self.numbers.insert(group, number);
                self.groups.insert(group, Vec::new());
                (group, 0)
            }
        };
        let pages = &mut self.groups[group];
        if pages.len() == pages.capacity() {
            // Grow by an eighth instead of doubling, to save memory.
            pages.reserve_exact(pages.len() / 8 + 1);
        }
        pages.insert(at, entry);
    }

    fn remove(&mut self, group: usize, at: usize) {
        let removed = self.groups[group].remove(at);
        self.bytes -= removed.page.capacity() + PAGE_OVERHEAD_BYTES;
        if self.groups[group].is_empty() {
            self.numbers.remove(group);
            self.groups.remove(group);
        }
    }

    /// Appends a saved page. Truncates the previous page at `bound`, because it may have been saved before the two were split.
    pub(super) fn push_saved(&mut self, bound: &[u8], page: Page) {
        let saved = Entry { bound: bound.into(), page, is_saved: true };
        if bound.is_empty() {
            return self.change(bound, |first| *first = saved);
        }
        self.change(bound, |previous| {
            if previous.page.cut(bound) {
                previous.is_saved = false;
            }
        });
        self.insert(saved);
    }

    /// Approximate memory of all pages, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// The page whose range covers `key`.
    pub(super) fn page_of(&self, key: &[u8]) -> &Page {
        let (group, at) = self.locate(key);
        &self.groups[group][at].page
    }

    /// The values of a few keys. Each step is done for all of them before the next, so that their cache misses overlap.
    pub(super) fn get_all(&self, keys: &[Vec<u8>]) -> Vec<Option<&[u8]>> {
        let groups: Vec<_> = keys.iter().map(|key| &self.groups[self.group_of(key)]).collect();
        for group in groups {
            // Load up to eight evenly spaced entries into the CPU cache: roughly those that a binary search compares first.
            for entry in group.iter().step_by(group.len().div_ceil(8)) {
                black_box(entry.bound.len() + entry.page.len());
            }
        }
        let pages: Vec<_> = keys.iter().map(|key| self.page_of(key)).collect();
        pages.iter().for_each(|page| page.prefetch());
        let values: Vec<_> = pages.iter().zip(keys).map(|(page, key)| page.get(key)).collect();
        for value in values.iter().flatten() {
            black_box((value.first().copied(), value.last().copied()));
        }
        values
    }

    /// The bound of the page after the one that covers `key`.
    pub(super) fn bound_above(&self, key: &[u8]) -> Option<Bound> {
        let (group, at) = self.locate(key);
        let above = self.groups[group].get(at + 1).or_else(|| self.groups.get(group + 1)?.first());
        above.map(|entry| entry.bound.clone())
    }

    /// Visits the keys from `start` on, until the visitor breaks.
    pub(super) fn visit(
        &self,
        start: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        let mut next = Some(Bound::from(start));
        while let Some(from) = next
            && self.page_of(&from).visit(&from, &mut visit).is_continue()
        {
            next = self.bound_above(&from);
        }
    }

    fn change<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Entry) -> T) -> T {
        let (group, at) = self.locate(key);
        let entry = &mut self.groups[group][at];
        let before = entry.page.capacity();
        let result = change(entry);
        self.bytes = self.bytes - before + entry.page.capacity();
        result
    }

    /// Sets a key's value, or removes the key if the value is empty. `replaced` gets the old value, which is empty for a new key.
    pub(super) fn set(&mut self, key: &[u8], value: &[u8], replaced: impl FnOnce(&[u8])) {
        let mut scratch = std::mem::take(&mut self.scratch);
        let upper_half = self.change(key, |entry| {
            entry.page.update(key, &mut scratch, |old, new| {
                replaced(old);
                new.extend_from_slice(value);
            });
            entry.is_saved = false;
            if entry.page.len() > PAGE_BYTES { entry.page.split() } else { None }
        });
        self.scratch = scratch;
        if let Some((bound, page)) = upper_half {
            self.insert(Entry { bound: bound[..].into(), page, is_saved: false });
        }
    }

    /// Marks as saved the last page below `bound`, or the last of all. Returns its bound, its length and, if it was dirty, its bytes.
    pub(super) fn save_below(&mut self, bound: Option<&[u8]>) -> (Bound, usize, Option<Vec<u8>>) {
        let last_group = self.groups.len() - 1;
        let (group, at) = match bound {
            Some(bound) => self.last_below(bound),
            None => (last_group, self.groups[last_group].len() - 1),
        };
        let Entry { bound, page, is_saved } = &mut self.groups[group][at];
        let was_dirty = !*is_saved;
        *is_saved = true;
        let unsaved = was_dirty.then(|| {
            let mut bytes = Vec::new();
            page.write(&mut bytes);
            bytes
        });
        let bound = bound.clone();
        let length = page.len();
        if length == 0 && !bound.is_empty() {
            self.remove(group, at);
        }
        (bound, length, unsaved)
    }
}
