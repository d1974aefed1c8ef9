//! A page: some dozen keys with their values, ascending, in one run of bytes that is the same in memory and on the disk.
//!
//! ```text
//!   item = shared: varint │ length of the rest: varint │ length of the value: u8 │ rest of the key │ value
//! ```
//!
//! `shared` is the length of the longest prefix that a key has in common with the one before it (front coding). Because it is the longest, a
//! search passes most items by that number alone, and never puts a key together.

use std::cmp::Ordering;
use std::ops::{ControlFlow, Range};

use crate::limits::PAGE_GROWTH_BYTES;
use crate::log::{put_varint, take_varint};

/// See the module's page.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Page(Vec<u8>);

#[derive(Clone, Copy)]
struct Item<'a> {
    shared: usize,
    rest: &'a [u8],
    value: &'a [u8],
}

impl<'a> Item<'a> {
    /// Takes an item off the front; `None` if there is none, or no whole one.
    fn take(bytes: &mut &'a [u8]) -> Option<Item<'a>> {
        let (shared, rest) = (take_varint(bytes)? as usize, take_varint(bytes)? as usize);
        let value = usize::from(*bytes.split_off_first()?);
        Some(Item { shared, rest: bytes.split_off(..rest)?, value: bytes.split_off(..value)? })
    }

    fn write(self, out: &mut Vec<u8>) {
        put_varint(out, self.shared as u64);
        put_varint(out, self.rest.len() as u64);
        out.push(u8::try_from(self.value.len()).expect("an entry has less than a hundred bytes"));
        out.extend_from_slice(self.rest);
        out.extend_from_slice(self.value);
    }
}

/// Where a key is, or belongs.
struct Place<'a> {
    /// Of the first item that is not below the key; empty at the page's end.
    bytes: Range<usize>,
    /// That item, and the length of the prefix that the key has in common with it.
    item: Option<(Item<'a>, usize)>,
    is_found: bool,
    /// The same length for the item before.
    shared: usize,
}

/// The length of the longest common prefix.
pub(super) fn common(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

impl Page {
    /// The page of these keys, which ascend.
    pub(super) fn of<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        items: impl IntoIterator<Item = (K, V)>,
    ) -> Page {
        let (mut bytes, mut last) = (Vec::new(), None::<K>);
        for (key, value) in items {
            let shared = last.map_or(0, |last| common(last.as_ref(), key.as_ref()));
            Item { shared, rest: &key.as_ref()[shared..], value: value.as_ref() }.write(&mut bytes);
            last = Some(key);
        }
        Page(bytes)
    }

    /// The page that was saved as these bytes; `None` if they are none.
    pub(super) fn read(bytes: &[u8]) -> Option<Page> {
        let (mut left, mut key) = (bytes, Vec::new());
        while !left.is_empty() {
            let Item { shared, rest, .. } = Item::take(&mut left)?;
            let before = key.get(shared..)?;
            if rest.first() <= before.first() {
                return None;
            }
            key.truncate(shared);
            key.extend_from_slice(rest);
        }
        Some(Page(bytes.to_vec()))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// Bytes of memory that it has taken.
    pub(super) fn capacity(&self) -> usize {
        self.0.capacity()
    }

    fn find(&self, key: &[u8]) -> Place<'_> {
        let (mut left, mut shared) = (&self.0[..], 0);
        loop {
            let start = self.0.len() - left.len();
            let Some(item) = Item::take(&mut left) else {
                return Place { bytes: start..start, item: None, is_found: false, shared };
            };
            let (alike, order) = match item.shared.cmp(&shared) {
                // It differs from the key where the one before does.
                Ordering::Greater => continue,
                Ordering::Less => (item.shared, Ordering::Greater),
                Ordering::Equal => {
                    let more = common(item.rest, &key[shared..]);
                    (shared + more, item.rest.get(more).cmp(&key.get(shared + more)))
                }
            };
            if order.is_ge() {
                let bytes = start..self.0.len() - left.len();
                return Place { bytes, item: Some((item, alike)), is_found: order.is_eq(), shared };
            }
            shared = alike;
        }
    }

    /// The value of a key.
    pub(super) fn get(&self, key: &[u8]) -> Option<&[u8]> {
        let place = self.find(key);
        place.item.filter(|_| place.is_found).map(|(item, _)| item.value)
    }

    /// Gives a key a value, or removes it if that is empty. `room` is any buffer.
    pub(super) fn set(&mut self, key: &[u8], value: &[u8], room: &mut Vec<u8>) {
        let Place { mut bytes, item, is_found, shared } = self.find(key);
        room.clear();
        if !value.is_empty() {
            Item { shared, rest: &key[shared..], value }.write(room);
        }
        match (item, is_found, value.is_empty()) {
            (_, false, true) => return,
            (Some((next, alike)), false, false) => {
                Item { shared: alike, rest: &next.rest[alike - next.shared..], ..next }.write(room);
            }
            (_, true, true) => {
                let mut left = &self.0[bytes.end..];
                if let Some(next) = Item::take(&mut left).filter(|next| next.shared > shared) {
                    let rest = &[&key[shared..next.shared], next.rest].concat();
                    Item { shared, rest, ..next }.write(room);
                    bytes.end = self.0.len() - left.len();
                }
            }
            (_, _, false) => {}
        }
        self.replace(bytes, room);
    }

    /// A vector would double, and never shrink.
    fn replace(&mut self, old: Range<usize>, new: &[u8]) {
        let (before, after) = (self.0.len(), self.0.len() - old.len() + new.len());
        if after > self.0.capacity() {
            self.0.reserve_exact(after.next_multiple_of(PAGE_GROWTH_BYTES) - before);
        }
        self.0.resize(before.max(after), 0);
        if before != after {
            self.0.copy_within(old.end..before, old.start + new.len());
        }
        self.0[old.start..][..new.len()].copy_from_slice(new);
        self.0.truncate(after);
        if self.0.capacity() > after + 2 * PAGE_GROWTH_BYTES {
            self.0.shrink_to_fit();
        }
    }

    /// Visits the keys from `start` on, until the visitor breaks.
    pub(super) fn visit<B>(
        &self,
        start: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> ControlFlow<B>,
    ) -> ControlFlow<B> {
        // The first of them shares no more with the one before it than with `start`.
        let (mut left, mut key) = (&self.0[self.find(start).bytes.start..], start.to_vec());
        while let Some(Item { shared, rest, value }) = Item::take(&mut left) {
            key.truncate(shared);
            key.extend_from_slice(rest);
            visit(&key, value)?;
        }
        ControlFlow::Continue(())
    }

    /// Removes the keys from `bound` on. Returns whether there were any.
    pub(super) fn cut(&mut self, bound: &[u8]) -> bool {
        let behind = self.find(bound).bytes.start..self.0.len();
        self.replace(behind.clone(), &[]);
        !behind.is_empty()
    }

    /// Takes the second half away, unless there is one key alone. Returns it with the shortest key that is above the first half and not
    /// above the second.
    pub(super) fn split(&mut self) -> Option<(Vec<u8>, Page)> {
        let (mut left, mut key) = (&self.0[..], Vec::new());
        loop {
            let start = self.0.len() - left.len();
            let item = Item::take(&mut left)?;
            key.truncate(item.shared);
            key.extend_from_slice(item.rest);
            if start > 0 && (start >= self.0.len() / 2 || left.is_empty()) {
                let mut second = Page::of([(&key, item.value)]);
                second.replace(second.0.len()..second.0.len(), left);
                key.truncate(item.shared + 1);
                self.replace(start..self.0.len(), &[]);
                return Some((key, second));
            }
        }
    }
}
