//! P28, for a node's answers to polls: a page that reports no gap names every key that has changed since the reader's position.

use std::collections::{BTreeMap, BTreeSet};

use crate::violation::{Property, Violation};

/// A position in a node's buffer of recent keys: the buffer's id, and an offset.
pub type Position = (u64, u64);

/// The changes in one run of a store.
#[derive(Debug, Default)]
pub struct Changes {
    /// The changed keys, the oldest first.
    keys: Vec<u16>,
    /// For each position that a reader was given, the number of changes before it.
    positions: BTreeMap<Position, usize>,
}

impl Changes {
    /// Records that a key's record has changed.
    pub fn note(&mut self, key: u16) {
        self.keys.push(key);
    }

    /// Records the position at the end of a reader's last page.
    pub fn note_position(&mut self, position: Position) {
        self.positions.entry(position).or_insert(self.keys.len());
    }

    /// Checks the keys of a last page without a gap, which continues at `from`.
    pub fn check_page(&self, from: Position, named: &BTreeSet<u16>) -> Result<(), Violation> {
        let Some(before) = self.positions.get(&from) else { return Ok(()) };
        let Some(key) = self.keys[*before..].iter().find(|key| !named.contains(key)) else {
            return Ok(());
        };
        let what = "a poll reports neither a changed key nor a gap".to_owned();
        Err(Violation::new(Property::P28, what).on_key(*key))
    }
}

#[cfg(test)]
mod tests {
    use super::Changes;

    #[test]
    fn a_page_must_name_the_changes_after_its_position() {
        let mut changes = Changes::default();
        changes.note(1);
        changes.note_position((7, 1));
        changes.note(2);
        changes.note(3);
        assert_eq!(changes.check_page((7, 1), &[2, 3].into()), Ok(()));
        assert!(changes.check_page((7, 1), &[1, 3].into()).is_err());
    }
}
