//! An index page: a few dozen sorted keys and their values. They are stored separately, so a search touches little memory.
//!
//! ```text
//!   on the disk = length of the items: varint │ items │ values
//!   item        = shared: varint │ length of the rest: varint │ length of the value: u8 │ rest of the key
//! ```
//!
//! `shared` is the length of the longest common prefix with the previous key (front coding). A search skips most items by that number
//! alone, and never reconstructs a key.

use std::cmp::Ordering;
use std::convert::Infallible;
use std::hint::black_box;
use std::ops::{ControlFlow, Range};

use crate::limits::{PAGE_BYTES, PAGE_GROWTH_BYTES};
use crate::log::{put_varint, take_varint};

const CACHE_LINE_BYTES: usize = 64;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Page {
    items: Vec<u8>,
    values: Vec<u8>,
}

/// Buffers that [`Page::update`] reuses.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    items: Vec<u8>,
    value: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Item<'a> {
    shared: usize,
    rest: &'a [u8],
    /// The length of the item's value.
    length: usize,
}

impl<'a> Item<'a> {
    /// Parses the next item; `None` if it is missing or truncated.
    fn take(bytes: &mut &'a [u8]) -> Option<Item<'a>> {
        let (shared, rest) = (take_varint(bytes)? as usize, take_varint(bytes)? as usize);
        let length = usize::from(*bytes.split_off_first()?);
        Some(Item { shared, rest: bytes.split_off(..rest)?, length })
    }

    fn write(self, out: &mut Vec<u8>) {
        put_varint(out, self.shared as u64);
        put_varint(out, self.rest.len() as u64);
        out.push(u8::try_from(self.length).expect("an entry has less than 256 bytes"));
        out.extend_from_slice(self.rest);
    }
}

/// The position of a key in a page, or its insertion point.
struct Place<'a> {
    /// The byte range of the first item at or above the key; empty at the page's end.
    bytes: Range<usize>,
    /// That item, and the length of the prefix that the key has in common with it.
    item: Option<(Item<'a>, usize)>,
    is_found: bool,
    /// The byte range of the key's value; empty if the key is absent.
    value: Range<usize>,
    /// The length of the prefix that the key shares with the previous item.
    shared: usize,
}

/// The length of the longest common prefix.
pub(super) fn common(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Like [`Vec::splice`], but grows the capacity in small steps and also shrinks it.
fn replace(bytes: &mut Vec<u8>, old: Range<usize>, new: &[u8]) {
    let (before, after) = (bytes.len(), bytes.len() - old.len() + new.len());
    if after > bytes.capacity() {
        bytes.reserve_exact(after.next_multiple_of(PAGE_GROWTH_BYTES) - before);
    }
    bytes.resize(before.max(after), 0);
    if before != after {
        bytes.copy_within(old.end..before, old.start + new.len());
    }
    bytes[old.start..][..new.len()].copy_from_slice(new);
    bytes.truncate(after);
    if bytes.capacity() > after + 2 * PAGE_GROWTH_BYTES {
        bytes.shrink_to_fit();
    }
}

impl Page {
    /// Builds a page from pairs in ascending key order.
    pub(super) fn of<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Page {
        let (mut page, mut last) = (Page::default(), None::<K>);
        for (key, value) in pairs {
            page.push(last.as_ref().map_or(&[], K::as_ref), key.as_ref(), value.as_ref());
            last = Some(key);
        }
        page
    }

    /// Appends a key that is above `last`, the page's last key. That is empty if the page is.
    pub(super) fn push(&mut self, last: &[u8], key: &[u8], value: &[u8]) {
        let shared = common(last, key);
        Item { shared, rest: &key[shared..], length: value.len() }.write(&mut self.items);
        self.values.extend_from_slice(value);
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.items.shrink_to_fit();
        self.values.shrink_to_fit();
    }

    /// Like [`Page::of`], but begins another page after [`PAGE_BYTES`].
    pub(super) fn several<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Vec<Page> {
        let (mut pairs, mut pages) = (pairs.into_iter().peekable(), Vec::new());
        while pairs.peek().is_some() {
            let mut bytes = 0;
            pages.push(Page::of(std::iter::from_fn(|| {
                let (key, value) = pairs.next_if(|_| bytes < PAGE_BYTES)?;
                bytes += key.as_ref().len() + value.as_ref().len();
                Some((key, value))
            })));
        }
        pages
    }

    /// Loads the keys into the CPU cache.
    pub(super) fn prefetch(&self) {
        black_box(self.items.iter().step_by(CACHE_LINE_BYTES).fold(0, |all, byte| all ^ byte));
    }

    /// Decodes a page; `None` if the bytes are invalid.
    pub(super) fn read(mut bytes: &[u8]) -> Option<Page> {
        let length = take_varint(&mut bytes)? as usize;
        let (items, values) = bytes.split_at_checked(length)?;
        let (mut left, mut key, mut lengths) = (items, Vec::new(), 0);
        while !left.is_empty() {
            let Item { shared, rest, length } = Item::take(&mut left)?;
            let before = key.get(shared..)?;
            if rest.first() <= before.first() {
                return None;
            }
            key.truncate(shared);
            key.extend_from_slice(rest);
            lengths += length;
        }
        (lengths == values.len()).then(|| Page { items: items.to_vec(), values: values.to_vec() })
    }

    /// Appends the page's on-disk encoding to `out`.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        out.reserve(self.len() + 4);
        put_varint(out, self.items.len() as u64);
        out.extend_from_slice(&self.items);
        out.extend_from_slice(&self.values);
    }

    /// Bytes of its keys and values.
    pub(super) fn len(&self) -> usize {
        self.items.len() + self.values.len()
    }

    pub(super) fn capacity(&self) -> usize {
        self.items.capacity() + self.values.capacity()
    }

    fn find(&self, key: &[u8]) -> Place<'_> {
        let (mut left, mut shared, mut at) = (&self.items[..], 0, 0);
        loop {
            let start = self.items.len() - left.len();
            let Some(item) = Item::take(&mut left) else {
                return Place {
                    bytes: start..start,
                    item: None,
                    is_found: false,
                    value: at..at,
                    shared,
                };
            };
            let (alike, order) = match item.shared.cmp(&shared) {
                // This item differs from the key at the same byte as the previous item.
                Ordering::Greater => (shared, Ordering::Less),
                Ordering::Less => (item.shared, Ordering::Greater),
                Ordering::Equal => {
                    let more = common(item.rest, &key[shared..]);
                    (shared + more, item.rest.get(more).cmp(&key.get(shared + more)))
                }
            };
            if order.is_ge() {
                let bytes = start..self.items.len() - left.len();
                let is_found = order.is_eq();
                let value = at..at + if is_found { item.length } else { 0 };
                return Place { bytes, item: Some((item, alike)), is_found, value, shared };
            }
            (shared, at) = (alike, at + item.length);
        }
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let Place { is_found, value, .. } = self.find(key);
        is_found.then(|| &self.values[value])
    }

    /// Gives a key the value that `change` writes, or removes the key if that is empty. `change` gets the old value, which is empty if the
    /// key is absent.
    pub(super) fn update(
        &mut self,
        key: &[u8],
        Scratch { items, value }: &mut Scratch,
        change: impl FnOnce(&[u8], &mut Vec<u8>),
    ) {
        let place = self.find(key);
        value.clear();
        change(&self.values[place.value.clone()], value);
        if let Some((old_items, old_value)) = self.write_items(place, key, value.len(), items) {
            replace(&mut self.items, old_items, items);
            replace(&mut self.values, old_value, value);
        }
    }

    /// Writes to `room` the items that give a key a value of this length. Returns the bytes of the items and of the value that are to be
    /// replaced, unless nothing changes.
    fn write_items(
        &self,
        place: Place<'_>,
        key: &[u8],
        length: usize,
        room: &mut Vec<u8>,
    ) -> Option<(Range<usize>, Range<usize>)> {
        let Place { mut bytes, item, is_found, value: old, shared } = place;
        room.clear();
        if length > 0 {
            Item { shared, rest: &key[shared..], length }.write(room);
        }
        match (item, is_found, length == 0) {
            (_, false, true) => return None,
            (Some((next, alike)), false, false) => {
                Item { shared: alike, rest: &next.rest[alike - next.shared..], ..next }.write(room);
            }
            (_, true, true) => {
                let mut left = &self.items[bytes.end..];
                if let Some(next) = Item::take(&mut left).filter(|next| next.shared > shared) {
                    let rest = &[&key[shared..next.shared], next.rest].concat();
                    Item { shared, rest, ..next }.write(room);
                    bytes.end = self.items.len() - left.len();
                }
            }
            (_, _, false) => {}
        }
        Some((bytes, old))
    }

    pub(super) fn for_each(&self, mut visit: impl FnMut(&[u8], &[u8])) {
        let ControlFlow::<Infallible>::Continue(()) = self.visit(&[], |key, value| {
            visit(key, value);
            ControlFlow::Continue(())
        });
    }

    /// Visits the keys from `start` on, until the visitor breaks.
    pub(super) fn visit<B>(
        &self,
        start: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        let Place { bytes, value, .. } = self.find(start);
        // The first item's shared prefix is also a prefix of `start`, so its key can be rebuilt from `start`.
        let (mut left, mut key, mut at) = (&self.items[bytes.start..], start.to_vec(), value.start);
        while let Some(Item { shared, rest, length }) = Item::take(&mut left) {
            key.truncate(shared);
            key.extend_from_slice(rest);
            visit(&key, &self.values[at..at + length])?;
            at += length;
        }
        ControlFlow::Continue(())
    }

    /// Removes the keys from `bound` on. Returns whether there were any.
    pub(super) fn cut(&mut self, bound: &[u8]) -> bool {
        let Place { bytes, value, .. } = self.find(bound);
        self.truncate(bytes.start, value.start);
        !bytes.is_empty()
    }

    fn truncate(&mut self, items: usize, values: usize) {
        for (bytes, length) in [(&mut self.items, items), (&mut self.values, values)] {
            replace(bytes, length..bytes.len(), &[]);
        }
    }

    /// Splits off the upper half, unless the page has only one key. Returns it with the shortest key that separates the halves.
    pub(super) fn split(&mut self) -> Option<(Vec<u8>, Page)> {
        let (mut left, mut key, mut at) = (&self.items[..], Vec::new(), 0);
        loop {
            let start = self.items.len() - left.len();
            let item = Item::take(&mut left)?;
            key.truncate(item.shared);
            key.extend_from_slice(item.rest);
            if start > 0 && (start + at >= self.len() / 2 || left.is_empty()) {
                let mut items = Vec::new();
                Item { shared: 0, rest: &key, ..item }.write(&mut items);
                let (items, values) = ([&items, left].concat(), self.values[at..].to_vec());
                key.truncate(item.shared + 1);
                self.truncate(start, at);
                return Some((key, Page { items, values }));
            }
            at += item.length;
        }
    }
}
