//! P35: every version keeps its contents until a client removes it, and the archive then frees them.
//!
//! Two rules of the archive are also checked directly, because breaking them loses data only after several further faults.

use std::collections::{BTreeMap, BTreeSet};

use crate::oracle::WriteId;
use crate::violation::{Property, Violation};

/// What is known about the versions of one key.
#[derive(Debug, Default)]
pub struct History {
    /// The writes that were acknowledged with versioning enabled, each with the time of that.
    lasting: BTreeMap<WriteId, u64>,
    /// The writes whose version a client has asked to remove.
    removed: BTreeSet<WriteId>,
}

impl History {
    /// Records a write that only a removal may destroy.
    pub fn add(&mut self, write: WriteId, now_ns: u64) {
        self.lasting.insert(write, now_ns);
    }

    /// Records that a removal begins.
    pub fn remove(&mut self, write: WriteId) {
        self.removed.insert(write);
    }

    /// Checks the claim that a version is gone, in the answer to a request that began at this time.
    pub fn check_gone(&self, write: WriteId, began_ns: u64) -> Result<(), Violation> {
        let must_exist = self.lasting.get(&write).is_some_and(|at_ns| *at_ns < began_ns);
        Property::P35.check(!must_exist || self.removed.contains(&write), || {
            format!("the version of write {write} is said to be gone, but nobody has removed it")
        })
    }

    /// Checks a complete list of the key's versions.
    pub fn check_list(&self, listed: &BTreeSet<WriteId>, began_ns: u64) -> Result<(), Violation> {
        let mut unlisted = self.lasting.keys().filter(|write| !listed.contains(write));
        unlisted.try_for_each(|write| self.check_gone(*write, began_ns))
    }
}

/// Checks that a version's contents are archived only after `needed` nodes have held the version.
pub fn check_chosen(write: WriteId, holders: usize, needed: usize) -> Result<(), Violation> {
    Property::P35.check(holders >= needed, || {
        format!("write {write} is being archived, but only {holders} nodes have held its version")
    })
}

/// Checks that a record drops a version's contents only after `needed` nodes have got them.
pub fn check_stored(write: WriteId, copies: usize, needed: usize) -> Result<(), Violation> {
    Property::P35.check(copies >= needed, || {
        format!("a record has dropped the contents of write {write}, which {copies} nodes have got")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_removed_or_concurrent_version_may_be_missing() {
        let mut history = History::default();
        history.add(1, 10);
        history.add(2, 20);
        assert!(history.check_list(&BTreeSet::from([1]), 15).is_ok());
        assert!(history.check_list(&BTreeSet::from([1]), 25).is_err());
        history.remove(2);
        assert!(history.check_list(&BTreeSet::from([1]), 25).is_ok());
    }
}
