//! P1 and P8 with versioning: a key keeps every acknowledged version until a client removes it, and a removed version never returns.

use std::collections::BTreeMap;

use crate::violation::{Property, Violation};

/// What clients know about a version. The times are those of the acknowledgements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    Added(i64),
    BeingRemoved,
    Removed(i64),
}

/// The acknowledged versions and delete markers of one key that never expire, by revision.
#[derive(Debug, Default)]
pub struct Versions(BTreeMap<u64, Known>);

impl Versions {
    /// Records an acknowledged put or delete.
    pub fn add(&mut self, revision: u64, now: i64) {
        self.0.insert(revision, Known::Added(now));
    }

    /// Chooses a version to remove. It is never the newest, so the key's current value stays a register for P26.
    pub fn begin_removal(&mut self) -> Option<u64> {
        let mut older = self.0.iter_mut().rev().skip(1);
        let (revision, known) = older.find(|(_, it)| matches!(it, Known::Added(_)))?;
        *known = Known::BeingRemoved;
        Some(*revision)
    }

    /// Records that a put beneath this version may give it another revision. Returns false if it was chosen before.
    pub fn begin_move(&mut self, revision: u64) -> bool {
        let Some(known @ Known::Added(_)) = self.0.get_mut(&revision) else { return false };
        *known = Known::BeingRemoved;
        true
    }

    /// Records an acknowledged removal.
    pub fn remove(&mut self, revision: u64, now: i64) {
        self.0.insert(revision, Known::Removed(now));
    }

    /// Checks the revisions returned by a read that began at `began`.
    pub fn check(&self, read: &[u64], began: i64) -> Result<(), Violation> {
        self.0.iter().try_for_each(|(revision, known)| match *known {
            Known::Added(at) if at < began => Property::P1
                .check(read.contains(revision), || format!("version {revision} is lost")),
            Known::Removed(at) if at < began => Property::P8
                .check(!read.contains(revision), || {
                    format!("the removed version {revision} is back")
                }),
            _ => Ok(()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Versions;

    #[test]
    fn only_a_removal_in_flight_leaves_a_version_undecided() {
        let mut versions = Versions::default();
        let accepts = |it: &Versions| [&[2, 1][..], &[2]].map(|read| it.check(read, 9).is_ok());
        versions.add(1, 1);
        versions.add(2, 2);
        assert_eq!(accepts(&versions), [true, false]);
        assert_eq!((versions.begin_removal(), versions.begin_removal()), (Some(1), None));
        assert_eq!(accepts(&versions), [true, true]);
        versions.remove(1, 3);
        assert_eq!(accepts(&versions), [false, true]);
    }
}
