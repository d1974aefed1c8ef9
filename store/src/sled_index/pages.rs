//! The in-memory index: a sorted list of [`Page`]s. A page's *bound* is the lowest key that it may hold.
//!
//! An oversized page is split, and an empty page is dropped at its next save. The first page has the empty bound and is never dropped.
//!
//! Cache misses dominate lookups. So pages are grouped by the first eight bytes of their bounds, which identify the partition. The top
//! level is then an array of integers that stays short for any number of keys.

use std::hint::black_box;

use smallvec::SmallVec;

use super::page::Page;
use crate::limits::PAGE_BYTES;

/// Most bounds fit inline, so a search follows no pointer out of their group.
pub(super) type Bound = SmallVec<[u8; 40]>;

/// Approximate overhead per page: its slot in a group, and allocator metadata.
const PAGE_OVERHEAD_BYTES: usize = 160;

#[derive(Debug, Default)]
struct Kept {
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
    groups: Vec<Vec<Kept>>,
    /// The memory of all pages.
    bytes: usize,
    room: Vec<u8>,
}

/// The number of a key's group, monotonic in the key.
fn number_of(key: &[u8]) -> u64 {
    let (mut head, length) = ([0; 8], key.len().min(8));
    head[..length].copy_from_slice(&key[..length]);
    u64::from_be_bytes(head)
}

impl Pages {
    pub(super) fn new() -> Pages {
        let (numbers, groups) = (vec![0], vec![vec![Kept::default()]]);
        Pages { numbers, groups, bytes: PAGE_OVERHEAD_BYTES, room: Vec::new() }
    }

    fn group_of(&self, key: &[u8]) -> usize {
        let number = number_of(key);
        self.numbers.partition_point(|other| *other <= number) - 1
    }

    /// The group and position of the last page whose bound is below `key`, or equal to it if `or_at` is set.
    fn last_below(&self, key: &[u8], or_at: bool) -> (usize, usize) {
        let is_below =
            |kept: &Kept| if or_at { kept.bound[..] <= *key } else { kept.bound[..] < *key };
        let group = self.group_of(key);
        match self.groups[group].partition_point(is_below) {
            0 => (group - 1, self.groups[group - 1].len() - 1),
            below => (group, below - 1),
        }
    }

    /// Inserts a page after the page that covered its keys until now.
    fn insert(&mut self, kept: Kept) {
        self.bytes += kept.page.capacity() + PAGE_OVERHEAD_BYTES;
        let ((group, at), number) = (self.last_below(&kept.bound, true), number_of(&kept.bound));
        let (group, at) = match self.numbers.binary_search(&number) {
            Ok(own) => (own, if own == group { at + 1 } else { 0 }),
            Err(own) => {
                self.numbers.insert(own, number);
                self.groups.insert(own, Vec::new());
                (own, 0)
            }
        };
        let pages = &mut self.groups[group];
        if pages.len() == pages.capacity() {
            pages.reserve_exact(pages.len() / 8 + 1);
        }
        pages.insert(at, kept);
    }

    fn remove(&mut self, group: usize, at: usize) {
        self.bytes -= self.groups[group].remove(at).page.capacity() + PAGE_OVERHEAD_BYTES;
        if self.groups[group].is_empty() {
            self.numbers.remove(group);
            self.groups.remove(group);
        }
    }

    /// Appends a saved page. Truncates the previous page at `bound`, because it may have been saved before the two were split.
    pub(super) fn push_saved(&mut self, bound: &[u8], page: Page) {
        let saved = Kept { bound: bound.into(), page, is_saved: true };
        if bound.is_empty() {
            return self.change(bound, |first| *first = saved);
        }
        self.change(bound, |before| before.is_saved &= !before.page.cut(bound));
        self.insert(saved);
    }

    /// Approximate memory of all pages, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// The page whose range covers `key`.
    pub(super) fn page_of(&self, key: &[u8]) -> &Page {
        let (group, at) = self.last_below(key, true);
        &self.groups[group][at].page
    }

    /// The values of a few keys. Each step is done for all of them before the next, so that their cache misses overlap.
    pub(super) fn get_all(&self, keys: &[Vec<u8>]) -> Vec<Option<&[u8]>> {
        let groups: Vec<_> = keys.iter().map(|key| &self.groups[self.group_of(key)]).collect();
        for group in groups {
            // About the bounds that a binary search compares first.
            for kept in group.iter().step_by(group.len().div_ceil(8)) {
                black_box(kept.bound.len() + kept.page.len());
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
        let (group, at) = self.last_below(key, true);
        let above = self.groups[group].get(at + 1).or_else(|| self.groups.get(group + 1)?.first());
        above.map(|kept| kept.bound.clone())
    }

    fn change<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Kept) -> T) -> T {
        let (group, at) = self.last_below(key, true);
        let kept = &mut self.groups[group][at];
        let before = kept.page.capacity();
        let result = change(kept);
        self.bytes = self.bytes - before + kept.page.capacity();
        result
    }

    /// Gives a key a value, or removes it if that is empty.
    pub(super) fn set(&mut self, key: &[u8], value: &[u8]) {
        let mut room = std::mem::take(&mut self.room);
        let second = self.change(key, |kept| {
            kept.page.set(key, value, &mut room);
            kept.is_saved = false;
            (kept.page.len() > PAGE_BYTES).then(|| kept.page.split())?
        });
        self.room = room;
        if let Some((bound, page)) = second {
            self.insert(Kept { bound: bound[..].into(), page, is_saved: false });
        }
    }

    /// Marks as saved the last page below `bound`, or the last of all. Returns its bound, its length and, if it was dirty, its bytes.
    pub(super) fn save_below(&mut self, bound: Option<&[u8]>) -> (Bound, usize, Option<Vec<u8>>) {
        let last = self.groups.len() - 1;
        let (group, at) = bound
            .map_or((last, self.groups[last].len() - 1), |bound| self.last_below(bound, false));
        let Kept { bound, page, is_saved } = &mut self.groups[group][at];
        let unsaved = (!std::mem::replace(is_saved, true)).then(|| {
            let mut bytes = Vec::new();
            page.write(&mut bytes);
            bytes
        });
        let (bound, length) = (bound.clone(), page.len());
        if length == 0 && !bound.is_empty() {
            self.remove(group, at);
        }
        (bound, length, unsaved)
    }
}
