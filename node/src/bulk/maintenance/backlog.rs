//! The maintenance backlog: uploads that are unchecked, below full redundancy, lost, or have fragments to migrate.
//!
//! `kv status` and readiness are computed from it. Any event that may reduce a value's redundancy first marks the value as unchecked. Only
//! a check that started after the event clears the mark.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kvorum_protocol::RecordKey;
use kvorum_protocol::message::ValueCount;
use kvorum_ring::NodeId;

use crate::bulk::message::UploadName;

/// How far a value is from its full redundancy, in ascending order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Risk {
    #[default]
    None,
    /// It is below full redundancy until a node is back, or can write or read again.
    Waiting,
    /// It is below full redundancy, and that is being repaired.
    Repairing,
    /// Too few fragments are left to read it.
    Lost,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Entry {
    /// The number of fragments to migrate or reconstruct.
    pub(crate) fragments: u64,
    pub(crate) risk: Risk,
    /// The reachable nodes that lack their share of a value at risk.
    pub(crate) lacking: BTreeSet<NodeId>,
    /// This node counts the value in cluster-wide totals, so that it is counted only once.
    pub(crate) is_counted: bool,
    /// The key, if no local fragment records it.
    pub(crate) key: Option<Box<RecordKey>>,
    /// This node has lost a fragment, and the other holders have not been told.
    pub(crate) has_unreported_loss: bool,
    /// No local fragment header could be read, so the last check does not know which nodes lack their share.
    pub(crate) has_unreadable_headers: bool,
    /// The key by another holder's headers, while no local one can be read.
    pub(crate) key_from_peer: Option<Box<RecordKey>>,
    /// The value cannot be read without the nodes that are down.
    pub(crate) needs_absent_nodes: bool,
    /// The last survey found fragments for another holder to reconstruct, and no work for this node.
    pub(crate) is_left_to_others: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Unsettled {
    entries: BTreeMap<UploadName, Entry>,
    unchecked: BTreeSet<UploadName>,
    /// The uploads that are being visited, unless they were marked since their visits began.
    checking: BTreeSet<UploadName>,
    fragments: u64,
    /// Indexed by [`Risk`].
    counts: [ValueCount; 4],
    /// For each node, the number of entries that list it as lacking its share.
    lacking: BTreeMap<NodeId, u64>,
    with_unreadable_headers: u64,
    needing_absent_nodes: u64,
}

impl Unsettled {
    /// The number of fragments to migrate or reconstruct, over all uploads.
    pub(crate) fn fragments(&self) -> u64 {
        self.fragments
    }

    /// Counts the values that have one of these risks.
    pub(crate) fn count(&self, risks: &[Risk]) -> ValueCount {
        let counts = || risks.iter().map(|risk| self.counts[*risk as usize]);
        let known = counts().map(|count| count.known).sum();
        ValueCount { known, counted: counts().map(|count| count.counted).sum() }
    }

    /// Counts the values at risk of which this node lacks its share.
    pub(crate) fn lacked_by(&self, node: NodeId) -> u64 {
        self.lacking.get(&node).copied().unwrap_or(0)
    }

    /// Counts the uploads that could not be checked because of read errors.
    pub(crate) fn with_unreadable_headers(&self) -> u64 {
        self.with_unreadable_headers
    }

    /// Counts the values that cannot be read without the nodes that are down.
    pub(crate) fn needing_absent_nodes(&self) -> u64 {
        self.needing_absent_nodes
    }

    pub(crate) fn unchecked(&self) -> u64 {
        self.unchecked.len() as u64
    }

    pub(crate) fn is_unchecked(&self, upload: UploadName) -> bool {
        self.unchecked.contains(&upload)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn get(&self, upload: UploadName) -> Option<&Entry> {
        self.entries.get(&upload)
    }

    /// Changes the entry of an upload, and removes the entry if nothing is outstanding.
    pub(crate) fn update(&mut self, upload: UploadName, change: impl FnOnce(&mut Entry)) {
        let mut entry = self.take(upload).unwrap_or_default();
        change(&mut entry);
        if entry.fragments > 0 || entry.risk != Risk::None || self.is_unchecked(upload) {
            let count = &mut self.counts[entry.risk as usize];
            count.known += 1;
            count.counted += u64::from(entry.is_counted);
            self.fragments += entry.fragments;
            self.with_unreadable_headers += u64::from(entry.has_unreadable_headers);
            self.needing_absent_nodes += u64::from(entry.needs_absent_nodes);
            entry.lacking.iter().for_each(|node| *self.lacking.entry(*node).or_default() += 1);
            self.entries.insert(upload, entry);
        }
    }

    fn take(&mut self, upload: UploadName) -> Option<Entry> {
        let entry = self.entries.remove(&upload)?;
        let count = &mut self.counts[entry.risk as usize];
        count.known -= 1;
        count.counted -= u64::from(entry.is_counted);
        self.fragments -= entry.fragments;
        self.with_unreadable_headers -= u64::from(entry.has_unreadable_headers);
        self.needing_absent_nodes -= u64::from(entry.needs_absent_nodes);
        entry.lacking.iter().for_each(|node| *self.lacking.entry(*node).or_default() -= 1);
        Some(entry)
    }

    /// Removes an upload from the backlog.
    pub(crate) fn forget(&mut self, upload: UploadName) {
        self.unchecked.remove(&upload);
        self.take(upload);
    }

    /// Marks an upload as unchecked, because it may have lost redundancy.
    pub(crate) fn mark(&mut self, upload: UploadName) {
        self.unchecked.insert(upload);
        self.checking.remove(&upload);
        self.update(upload, |entry| entry.fragments = entry.fragments.max(1));
    }

    /// Marks all uploads in `Risk::Waiting` as unchecked.
    pub(crate) fn mark_waiting(&mut self) {
        let waiting = self.after(None).filter(|(_, entry)| entry.risk == Risk::Waiting);
        let waiting: Vec<UploadName> = waiting.map(|(upload, _)| *upload).collect();
        waiting.into_iter().for_each(|upload| self.mark(upload));
    }

    pub(crate) fn begin_check(&mut self, upload: UploadName) {
        self.checking.insert(upload);
    }

    pub(crate) fn end_visit(&mut self, upload: UploadName) {
        self.checking.remove(&upload);
    }

    /// Records a check's result. The mark is cleared unless the upload was marked again during the check.
    pub(crate) fn end_check(&mut self, upload: UploadName, change: impl FnOnce(&mut Entry)) {
        if self.checking.contains(&upload) {
            self.unchecked.remove(&upload);
        }
        self.update(upload, change);
    }

    /// The entries after an upload.
    pub(crate) fn after(
        &self,
        after: Option<UploadName>,
    ) -> impl Iterator<Item = (&UploadName, &Entry)> {
        self.entries.range(behind(after))
    }

    pub(crate) fn next(&self, after: Option<UploadName>) -> Option<UploadName> {
        self.after(after).next().map(|(upload, _)| *upload)
    }

    pub(crate) fn next_unchecked(&self, after: Option<UploadName>) -> Option<UploadName> {
        self.unchecked.range(behind(after)).next().copied()
    }
}

fn behind(after: Option<UploadName>) -> (Bound<UploadName>, Bound<UploadName>) {
    (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}
