//! All keys of the index with their values, in memory: [`Page`]s in a tree, each under the lowest key that it may hold, its *bound*.
//!
//! A page that outgrows its size is split. One that has become empty goes when it is next saved. The first page has the empty bound, and stays.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use smallvec::SmallVec;

use super::page::Page;
use crate::limits::PAGE_BYTES;

/// Most bounds are so short that a search finds them within the nodes of the tree.
pub(super) type Bound = SmallVec<[u8; 40]>;

/// Memory that a page takes beside its bytes, about: its part of the tree, and what the allocator keeps.
const PAGE_OVERHEAD_BYTES: usize = 160;

#[derive(Debug, Default)]
struct Kept {
    page: Page,
    /// It is on the disk as it is here.
    is_saved: bool,
}

/// See the module's page.
#[derive(Debug)]
pub(super) struct Pages {
    pages: BTreeMap<Bound, Kept>,
    /// The sum of their capacities.
    bytes: usize,
    room: Vec<u8>,
}

impl Pages {
    /// No keys.
    pub(super) fn new() -> Pages {
        Pages { pages: [(Bound::new(), Kept::default())].into(), bytes: 0, room: Vec::new() }
    }

    /// Adds a page that was saved, behind all others. The one before it may have been saved before the two were split.
    pub(super) fn push_saved(&mut self, bound: &[u8], page: Page) {
        self.change(bound, |before| before.is_saved &= !before.page.cut(bound));
        self.bytes += page.capacity();
        self.pages.insert(bound.into(), Kept { page, is_saved: true });
    }

    /// Bytes of memory that all of it takes, about.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes + self.pages.len() * PAGE_OVERHEAD_BYTES
    }

    /// The page that holds a key, if any does.
    pub(super) fn page_of(&self, key: &[u8]) -> &Page {
        let mut up_to = self.pages.range::<[u8], _>((Unbounded, Included(key)));
        &up_to.next_back().expect("the first page stays").1.page
    }

    /// The bound of the page behind that one.
    pub(super) fn bound_above(&self, key: &[u8]) -> Option<Bound> {
        let mut above = self.pages.range::<[u8], _>((Excluded(key), Unbounded));
        above.next().map(|(bound, _)| bound.clone())
    }

    fn change<T>(&mut self, key: &[u8], change: impl FnOnce(&mut Kept) -> T) -> T {
        let mut up_to = self.pages.range_mut::<[u8], _>((Unbounded, Included(key)));
        let (_, kept) = up_to.next_back().expect("the first page stays");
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
            (kept.page.bytes().len() > PAGE_BYTES).then(|| kept.page.split())?
        });
        self.room = room;
        if let Some((bound, page)) = second {
            self.bytes += page.capacity();
            self.pages.insert(bound[..].into(), Kept { page, is_saved: false });
        }
    }

    /// Takes the last page below a bound, or the last of all, for saved. Returns its bound, its length, and its bytes unless it was saved
    /// already.
    pub(super) fn save_below(&mut self, bound: Option<&[u8]>) -> (Bound, usize, Option<Vec<u8>>) {
        let mut below =
            self.pages.range_mut::<[u8], _>((Unbounded, bound.map_or(Unbounded, Excluded)));
        let (bound, kept) = below.next_back().expect("nobody asks below the first page");
        let (bound, bytes) = (bound.clone(), kept.page.bytes());
        let unsaved = (!std::mem::replace(&mut kept.is_saved, true)).then(|| bytes.to_vec());
        let length = bytes.len();
        if length == 0 && !bound.is_empty() {
            self.bytes -= kept.page.capacity();
            self.pages.remove(&bound);
        }
        (bound, length, unsaved)
    }
}
