//! The index in memory: its entries, and their keys in the second order.

use super::encoding::decode_entry;
use super::ordered_keys::OrderedKeys;
use super::page::Page;
use super::pages::{Bound, Pages};
use crate::index::key_order::Listed;

#[derive(Debug)]
pub(super) struct Memory {
    pub(super) pages: Pages,
    pub(super) ordered: OrderedKeys,
}

/// An entry that does not decode is left out. The check of the index at startup reports it.
fn listed(key: &[u8], value: &[u8]) -> Option<Listed> {
    Listed::of(key, &decode_entry(value).ok()?)
}

impl Memory {
    /// Derives the second order from the entries.
    pub(super) fn new(pages: Pages) -> Memory {
        let mut ordered = OrderedKeys::new();
        let mut next = Some(Bound::new());
        while let Some(bound) = next {
            pages.page_of(&bound).for_each(|key, value| ordered.set(key, listed(key, value)));
            next = pages.bound_above(&bound);
        }
        Memory { pages, ordered }
    }

    /// Applies the changes of a journal entry. An overwrite leaves the second order alone.
    pub(super) fn apply(&mut self, changes: &Page) {
        changes.for_each(|key, value| {
            let after = listed(key, value);
            self.pages.set(key, value, |old| {
                if listed(key, old) != after {
                    self.ordered.set(key, after);
                }
            });
        });
    }

    pub(super) fn bytes(&self) -> usize {
        self.pages.memory_bytes() + self.ordered.memory_bytes()
    }
}
