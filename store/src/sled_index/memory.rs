//! The index in memory: its entries, and their keys in the second order.

use super::merge::in_second_order;
use super::ordered_keys::{OrderedKeys, listed};
use super::pages::Pages;

#[derive(Debug)]
pub(super) struct Memory {
    pub(super) pages: Pages,
    pub(super) ordered: OrderedKeys,
}

impl Memory {
    /// Derives the second order from the entries.
    pub(super) fn new(pages: Pages) -> Memory {
        let ordered = OrderedKeys::of_sorted(in_second_order(&pages));
        Memory { pages, ordered }
    }

    /// Gives keys their new values. An empty value removes its key. An overwrite leaves the second order alone.
    pub(super) fn apply(&mut self, changes: &[(&[u8], &[u8])]) {
        for (key, value) in changes {
            let after = listed(key, value);
            self.pages.set(key, value, |old| {
                if listed(key, old) != after {
                    self.ordered.set(key, after);
                }
            });
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.pages.memory_bytes() + self.ordered.memory_bytes()
    }
}
