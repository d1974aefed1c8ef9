//! P28, for single steps: a watch must not become idle while it owes a read or a scan.
//!
//! A skipped read loses a change only if no later notice names the key, so the final state seldom shows it. This checker lists the work
//! that each event requires, independently of the client's queue.

use std::collections::BTreeSet;

use kvorum_protocol::Key;

use crate::violation::{Property, Violation};

/// The work that a watch has yet to begin.
#[derive(Debug)]
pub struct Obligations {
    /// The keys that need a read which begins later.
    reads: BTreeSet<Key>,
    needs_scan: bool,
    is_scanning: bool,
}

impl Default for Obligations {
    /// Those of a watch that starts.
    fn default() -> Self {
        Self { reads: BTreeSet::new(), needs_scan: true, is_scanning: false }
    }
}

impl Obligations {
    /// Records keys that may have changed, or whose read has failed.
    pub fn require_reads(&mut self, keys: impl IntoIterator<Item = Key>) {
        self.reads.extend(keys);
    }

    /// Records that notices may be missing.
    pub fn note_gap(&mut self) {
        self.needs_scan = true;
    }

    /// Records that the reads of these keys begin.
    pub fn begin_reads(&mut self, keys: &[Key]) {
        self.reads.retain(|key| !keys.contains(key));
    }

    /// Records a request for a page. The first page begins a scan, which covers all earlier notices. But a read that is `running` may
    /// deliver an older state after the scan has passed its key.
    pub fn begin_page(&mut self, running: impl IntoIterator<Item = Key>) {
        if !self.is_scanning {
            let reads = running.into_iter().collect();
            *self = Self { reads, needs_scan: false, is_scanning: true };
        }
    }

    /// Records the last page of a scan.
    pub const fn end_scan(&mut self) {
        self.is_scanning = false;
    }

    /// Checks a watch that has no read or scan pending or running.
    pub fn check_idle(&self) -> Result<(), Violation> {
        Property::P28.check(self.reads.is_empty(), || {
            format!("the watcher is idle, but has not read {:?} again", self.reads)
        })?;
        Property::P28.check(!self.needs_scan && !self.is_scanning, || {
            "the watcher is idle, but has not completed a scan since the last gap".to_owned()
        })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::Key;

    use super::Obligations;

    #[test]
    fn a_read_that_runs_when_a_scan_begins_must_be_repeated() {
        let (mut owed, key) = (Obligations::default(), Key::new(b"k".to_vec()).unwrap());
        assert!(owed.check_idle().is_err(), "no scan yet");
        owed.begin_page([key.clone()]);
        owed.end_scan();
        assert!(owed.check_idle().is_err());
        owed.begin_reads(&[key]);
        assert_eq!(owed.check_idle(), Ok(()));
        owed.note_gap();
        assert!(owed.check_idle().is_err());
    }
}
