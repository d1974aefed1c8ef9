//! Reads the entries in the second order, by merging the partitions. Each of them is already sorted by bucket and key.
//!
//! Inserting the keys one by one would miss the CPU's cache for each of them. Sorting them would need a copy of all keys in memory.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::ControlFlow;

use super::ordered_keys::{OrderedKey, listed};
use super::pages::{Bound, Pages};
use crate::index::key_order::{Listed, partition_prefix, write_ordered_key};

/// The keys that are read from a partition at once. Each read begins with a search.
const KEYS_AT_ONCE: usize = 16;

/// The unread records of one partition.
struct Partition {
    read_ahead: VecDeque<(OrderedKey, Listed)>,
    /// The index key from which to read more.
    rest: Option<Bound>,
}

impl Partition {
    fn next(&mut self, pages: &Pages) -> Option<(OrderedKey, Listed)> {
        if self.read_ahead.is_empty() {
            self.read_more(pages);
        }
        self.read_ahead.pop_front()
    }

    fn read_more(&mut self, pages: &Pages) {
        let Some(start) = self.rest.take() else { return };
        let mut ordered_key = Vec::new();
        pages.visit(&start, |key, value| {
            if partition_prefix(key) != partition_prefix(&start) {
                return ControlFlow::Break(());
            }
            if self.read_ahead.len() == KEYS_AT_ONCE {
                self.rest = Some(key.into());
                return ControlFlow::Break(());
            }
            if let Some(record) = listed(key, value) {
                write_ordered_key(key, &mut ordered_key);
                self.read_ahead.push_back((ordered_key[..].into(), record));
            }
            ControlFlow::Continue(())
        });
    }
}

fn partitions_of(pages: &Pages) -> Vec<Partition> {
    let mut starts = Vec::<Bound>::new();
    pages.visit(&[], |key, _| {
        let prefix = partition_prefix(key);
        if prefix.is_some() && prefix != starts.last().and_then(|last| partition_prefix(last)) {
            starts.push(key.into());
        }
        ControlFlow::Continue(())
    });
    let unread = |start| Partition { read_ahead: VecDeque::new(), rest: Some(start) };
    starts.into_iter().map(unread).collect()
}

/// All records with their ordered keys, ascending.
pub(super) fn in_second_order(pages: &Pages) -> impl Iterator<Item = (OrderedKey, Listed)> {
    let mut partitions = partitions_of(pages);
    // The lowest unread record of each partition, with that partition's position.
    let mut lowest = BinaryHeap::new();
    for (position, partition) in partitions.iter_mut().enumerate() {
        lowest.extend(partition.next(pages).map(|record| Reverse((record, position))));
    }
    std::iter::from_fn(move || {
        let mut top = lowest.peek_mut()?;
        let Reverse((record, position)) = &mut *top;
        if let Some(next) = partitions[*position].next(pages) {
            return Some(std::mem::replace(record, next));
        }
        let Reverse((last, _)) = PeekMut::pop(top);
        Some(last)
    })
}
