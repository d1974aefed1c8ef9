//! Persists the index pages with a journal and a fuzzy checkpoint (Gray and Reuter 1993, chapter 11).
//!
//! Writes hit random pages, so saving each changed page would amplify them a hundredfold. Instead, each batch becomes journal *entries*.
//! A cursor cycles through the pages in *rounds* and saves the dirty ones, advancing by a fixed multiple of each entry's size. One full
//! round later, every saved page includes the batch, and its entries are deleted. An entry is about as large as a page, because sled would
//! store larger ones in files of their own, each of which costs two syncs.
//!
//! **Invariant.** Truncating each saved page at the next page's bound, then replaying the journal in order, yields the pages in memory.
//!
//! A round runs from the last page to the first. After a split, the upper half is therefore saved first, while the old copy of the lower
//! page still holds both halves.
//!
//! | key | value |
//! |---|---|
//! | [`PAGE`], bound | the page |
//! | [`ENTRY`], number as 8 bytes | the cursor's round and bound, then the changes as a page in which an empty value is a removal |

use std::cmp::Reverse;
use std::collections::VecDeque;

use super::page::Page;
use super::pages::{Bound, Pages};
use crate::index::IndexError;
use crate::limits::{JOURNAL_ENTRY_BYTES_LEAST, SAVED_FOR_A_BYTE};
use crate::log::{put_varint, take_varint};

/// Key prefixes in sled.
const PAGE: u8 = 0x10;
const ENTRY: u8 = 0x11;

/// A sled key and its new value; `None` removes the key.
pub(super) type Write = (Vec<u8>, Option<Vec<u8>>);

/// The position of the checkpoint cursor. Later positions compare greater.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Position {
    round: u64,
    /// The bound of the last page that this round passed. Never the empty bound, which ends the round.
    passed: Option<Reverse<Bound>>,
}

impl Position {
    fn bound(&self) -> Option<&[u8]> {
        self.passed.as_ref().map(|Reverse(bound)| &bound[..])
    }

    fn at(round: u64, bound: &[u8]) -> Position {
        Position { round, passed: (!bound.is_empty()).then(|| Reverse(bound.into())) }
    }

    fn write(&self, out: &mut Vec<u8>) {
        let bound = self.bound().unwrap_or_default();
        put_varint(out, self.round);
        put_varint(out, bound.len() as u64);
        out.extend_from_slice(bound);
    }

    fn take(bytes: &mut &[u8]) -> Option<Position> {
        let (round, length) = (take_varint(bytes)?, take_varint(bytes)? as usize);
        Some(Position::at(round, bytes.split_off(..length)?))
    }
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    /// The number of the oldest entry.
    first: u64,
    /// For each entry, the position at which it becomes obsolete.
    entries: VecDeque<Position>,
    position: Position,
    /// Page bytes that the cursor still has to pass for the entries so far; negative if it is ahead.
    owed: isize,
}

fn key_of(kind: u8, rest: &[u8]) -> Vec<u8> {
    [&[kind], rest].concat()
}

impl Journal {
    /// Loads the stored items in key order: pages, then entries.
    ///
    /// # Errors
    /// [`IndexError::Damaged`] for any other item, and for an entry that does not follow the one before.
    pub(super) fn load(
        &mut self,
        pages: &mut Pages,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), IndexError> {
        let loaded = match key.split_first() {
            Some((&PAGE, bound)) => Page::read(value).map(|page| pages.push_saved(bound, page)),
            Some((&ENTRY, number)) => self.load_entry(pages, number, value),
            _ => None,
        };
        loaded.ok_or(IndexError::Damaged)
    }

    fn load_entry(&mut self, pages: &mut Pages, number: &[u8], mut value: &[u8]) -> Option<()> {
        let number = u64::from_be_bytes(number.try_into().ok()?);
        if self.entries.is_empty() {
            self.first = number;
        }
        self.position = Position::take(&mut value)?;
        // Both counters need room to grow, and no real index reaches half of their range.
        if number.max(self.position.round) > u64::MAX / 2 {
            return None;
        }
        play(&Page::read(value)?, pages);
        (self.note_entry()? == number).then_some(())
    }

    /// Adds an entry at the present position, and returns its number.
    fn note_entry(&mut self) -> Option<u64> {
        let round = self.position.round.checked_add(1)?;
        self.entries.push_back(Position { round, ..self.position.clone() });
        self.first.checked_add(self.entries.len() as u64 - 1)
    }

    /// The writes to apply atomically before these changes are [applied](play) to the pages.
    pub(super) fn record(&mut self, pages: &mut Pages, changes: &[Page]) -> Vec<Write> {
        let mut writes = Vec::new();
        let bytes = changes.iter().map(|it| it.len().max(JOURNAL_ENTRY_BYTES_LEAST)).sum::<usize>();
        self.owed += (bytes * SAVED_FOR_A_BYTE) as isize;
        while self.owed > 0 {
            let (bound, length, unsaved) = pages.save_below(self.position.bound());
            writes
                .extend(unsaved.map(|bytes| (key_of(PAGE, &bound), (length > 0).then_some(bytes))));
            self.owed -= length as isize;
            self.position = Position::at(self.position.round + u64::from(bound.is_empty()), &bound);
            if bound.is_empty() {
                // Do not cycle through a small index twice.
                self.owed = 0;
            }
        }
        while self.entries.front().is_some_and(|until| *until <= self.position) {
            self.entries.pop_front();
            writes.push((key_of(ENTRY, &self.first.to_be_bytes()), None));
            self.first += 1;
        }
        for changes in changes {
            let mut value = Vec::new();
            self.position.write(&mut value);
            changes.write(&mut value);
            let number = self.note_entry().expect("no index has so many batches");
            writes.push((key_of(ENTRY, &number.to_be_bytes()), Some(value)));
        }
        writes
    }
}

/// Applies a journal entry's changes to the pages in memory.
pub(super) fn play(changes: &Page, pages: &mut Pages) {
    changes.for_each(|key, value| pages.set(key, value, |_| {}));
}
