//! The [second order](crate::index::key_order) in memory: a tree of [`Page`]s.
//!
//! A key's value is a varint with its partition and its flags. A key has one partition, but corruption can put a second record of it into
//! another one, so the value is a list. Each page counts its records that pass each filter, so that a listing can skip pages.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use kvorum_ring::PartitionId;
use smallvec::SmallVec;

use super::encoding::decode_entry;
use super::page::{Page, Scratch, common};
use crate::index::key_order::{Listed, partition_in, write_ordered_key};
use crate::index::{KeyFilter, OrderedRange};
use crate::limits::ORDERED_PAGE_BYTES;
use crate::log::{put_varint, take_varint};

/// Approximate overhead per page: its bound, its share of the tree, and allocator metadata.
const PAGE_OVERHEAD_BYTES: usize = 160;

/// The most records of one key. Their varints fit into the 255 bytes of a page's value.
const RECORDS_OF_KEY: usize = 40;

/// The size of the pages that are built at startup. It leaves room for new keys, as pages that have been split do.
const BUILT_PAGE_BYTES: usize = ORDERED_PAGE_BYTES * 3 / 4;

/// A key of the second order, while that is built.
pub(super) type OrderedKey = SmallVec<u8, 56>;

/// A page's lowest possible key. Most fit inline, so a search follows no pointer out of the tree.
type PageBound = SmallVec<u8, 32>;

#[derive(Debug, Default)]
struct CountedPage {
    page: Page,
    counts: Counts,
}

/// How many records of a page pass each [`KeyFilter`].
#[derive(Debug, Default)]
struct Counts([i16; KeyFilter::EACH.len()]);

impl Counts {
    fn of(page: &Page) -> Counts {
        let mut counts = Counts::default();
        page.for_each(|_, value| counts.change(value, 1));
        counts
    }

    /// Adds `change` for each record of a key's value.
    fn change(&mut self, value: &[u8], change: i16) {
        for record in records_in(value) {
            for filter in KeyFilter::EACH {
                if filter.passes(record) {
                    self.0[filter as usize] += change;
                }
            }
        }
    }

    fn has_any(&self, filter: KeyFilter) -> bool {
        self.0[filter as usize] > 0
    }
}

#[derive(Debug)]
pub(super) struct OrderedKeys {
    /// The first page has the empty bound. Only that one may be empty.
    pages: BTreeMap<PageBound, CountedPage>,
    /// The memory of all pages.
    bytes: usize,
    /// Buffers that [`OrderedKeys::set`] reuses.
    key: Vec<u8>,
    scratch: Scratch,
}

fn records_in(mut value: &[u8]) -> impl Iterator<Item = Listed> {
    std::iter::from_fn(move || take_varint(&mut value).map(Listed::from_number))
}

/// Writes the value of a key with these records, which are sorted.
fn write_records(records: impl IntoIterator<Item = Listed>, value: &mut Vec<u8>) {
    for record in records.into_iter().take(RECORDS_OF_KEY) {
        put_varint(value, record.to_number());
    }
}

/// An entry that does not decode is left out. The check of the index at startup reports it.
pub(super) fn listed(key: &[u8], value: &[u8]) -> Option<Listed> {
    Listed::of(key, &decode_entry(value).ok()?)
}

impl OrderedKeys {
    /// Builds the order from ascending records.
    pub(super) fn of_sorted(records: impl Iterator<Item = (OrderedKey, Listed)>) -> OrderedKeys {
        let mut order = OrderedKeys {
            pages: BTreeMap::new(),
            bytes: 0,
            key: Vec::new(),
            scratch: Scratch::default(),
        };
        let (mut bound, mut page) = (PageBound::new(), Page::default());
        let (mut previous, mut value) = (OrderedKey::new(), Vec::new());
        let mut records = records.peekable();
        while let Some((key, first)) = records.next() {
            let mut of_key = SmallVec::<Listed, 2>::from([first]);
            while let Some((_, other)) = records.next_if(|(next, _)| *next == key) {
                of_key.push(other);
            }
            if page.len() >= BUILT_PAGE_BYTES {
                order.add_page(bound, std::mem::take(&mut page));
                bound = key[..=common(&previous, &key)].into();
                previous.clear();
            }
            value.clear();
            write_records(of_key, &mut value);
            page.push(&previous, &key, &value);
            previous = key;
        }
        order.add_page(bound, page);
        order
    }

    fn add_page(&mut self, bound: PageBound, mut page: Page) {
        page.shrink_to_fit();
        self.bytes += page.capacity() + PAGE_OVERHEAD_BYTES;
        self.pages.insert(bound, CountedPage { counts: Counts::of(&page), page });
    }

    /// Approximate memory of all pages, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    /// Adds or changes the record of an index key, or removes it.
    pub(super) fn set(&mut self, index_key: &[u8], listed: Option<Listed>) {
        let Some(partition) = partition_in(index_key) else { return };
        let OrderedKeys { pages, bytes, key, scratch } = self;
        write_ordered_key(index_key, key);
        let up_to_key = (Bound::Unbounded, Bound::Included(&key[..]));
        let covering = pages.range_mut::<[u8], _>(up_to_key).next_back();
        let (bound, counted) = covering.expect("the first page has the empty bound");

        let capacity = counted.page.capacity();
        counted.page.update(key, scratch, |old, new| {
            let others = records_in(old).filter(|it| it.partition != partition);
            let mut records = SmallVec::<Listed, 2>::from_iter(others.chain(listed));
            records.sort_unstable();
            write_records(records, new);
            counted.counts.change(old, -1);
            counted.counts.change(new, 1);
        });
        let is_too_large = counted.page.len() > ORDERED_PAGE_BYTES;
        let upper_half = if is_too_large { counted.page.split() } else { None };
        *bytes = *bytes - capacity + counted.page.capacity();

        if let Some((bound, page)) = upper_half {
            let upper = CountedPage { counts: Counts::of(&page), page };
            counted.counts = Counts::of(&counted.page);
            *bytes += upper.page.capacity() + PAGE_OVERHEAD_BYTES;
            pages.insert(bound[..].into(), upper);
        } else if counted.page.len() == 0 && !bound.is_empty() {
            *bytes -= counted.page.capacity() + PAGE_OVERHEAD_BYTES;
            let bound = bound.clone();
            pages.remove(&bound);
        }
    }

    /// A copy of the first page that may have keys of the range, and the start of the rest of the range.
    pub(super) fn first_page(&self, range: OrderedRange<'_>) -> Option<(Page, Option<Vec<u8>>)> {
        let up_to_start = (Bound::Unbounded, Bound::Included(range.start));
        let covering = self.pages.range::<[u8], _>(up_to_start).next_back();
        let above = self.pages.range::<[u8], _>((Bound::Excluded(range.start), Bound::Unbounded));
        let above = above.take_while(|(bound, _)| bound.starts_with(range.prefix));
        let mut pages = covering.into_iter().chain(above);
        let (_, counted) = pages.find(|(_, counted)| counted.counts.has_any(range.filter))?;
        Some((counted.page.clone(), pages.next().map(|(bound, _)| bound.to_vec())))
    }
}

/// Visits a page's records in the range. Breaks if the visitor does, or at the end of the range.
pub(super) fn visit_page(
    page: &Page,
    range: OrderedRange<'_>,
    visit: &mut dyn FnMut(&[u8], PartitionId) -> ControlFlow<()>,
) -> ControlFlow<()> {
    page.visit(range.start, |key, value| {
        if !key.starts_with(range.prefix) {
            return ControlFlow::Break(());
        }
        let mut wanted = records_in(value).filter(|it| range.filter.passes(*it));
        wanted.try_for_each(|it| visit(key, it.partition))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::key_order::write_index_key;
    use crate::index::{EntryState, IndexEntry, removal_entry};
    use crate::log::{Location, SegmentId};

    const BUCKET: &[u8] = b"\0\0\x01b";

    fn set(order: &mut OrderedKeys, number: u32, is_tombstone: Option<bool>) {
        let partition = PartitionId(number.wrapping_mul(2_654_435_761) >> 20);
        let ordered = [BUCKET, format!("photos/{number:08}").as_bytes()].concat();
        let mut key = Vec::new();
        write_index_key(&ordered, partition, &mut key);
        let location = Location { segment: SegmentId(0), offset: 0, length: 0 };
        let entry = is_tombstone.map(|is_tombstone| IndexEntry {
            state: EntryState::Record,
            values: (!is_tombstone).into(),
            ..removal_entry(SegmentId(0), 0, location)
        });
        order.set(&key, entry.and_then(|entry| Listed::of(&key, &entry)));
    }

    #[test]
    fn a_key_takes_few_bytes_and_none_once_it_is_removed() {
        let keys = 20_000;
        let mut order = OrderedKeys::of_sorted(std::iter::empty());
        for step in 0..keys {
            set(&mut order, step * 7_919 % keys, Some(false));
        }
        assert!(order.memory_bytes() < 9 * keys as usize, "{}", order.memory_bytes());
        for number in 0..keys {
            set(&mut order, number, None);
        }
        assert!(order.memory_bytes() < 1_000, "{}", order.memory_bytes());
    }

    #[test]
    fn a_range_of_live_keys_skips_the_pages_of_tombstones() {
        let mut order = OrderedKeys::of_sorted(std::iter::empty());
        for number in 0..5_000 {
            set(&mut order, number, Some(false));
        }
        for number in (0..5_000).filter(|number| *number != 4_000) {
            set(&mut order, number, Some(true));
        }
        let range = OrderedRange { prefix: BUCKET, start: BUCKET, filter: KeyFilter::Live };
        let (page, rest) = order.first_page(range).unwrap();
        let mut found = Vec::new();
        let _ = visit_page(&page, range, &mut |key, _| {
            found.push(key[BUCKET.len()..].to_vec());
            ControlFlow::Continue(())
        });
        assert_eq!(found, [b"photos/00004000"]);
        assert!(order.first_page(OrderedRange { start: &rest.unwrap(), ..range }).is_none());
    }
}
