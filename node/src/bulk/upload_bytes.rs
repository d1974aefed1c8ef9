//! Counts this node's share of the bytes of open uploads, in buckets with a quota of bytes. A record has them only once it is finished.
//!
//! Each fragment counts as an equal share of its part, from its first piece until it is dropped or its upload is finished. The counts are
//! kept in memory. After a restart, and after a finish that has failed, the next visit of the upload restores them.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::{BucketName, Coding};
use kvorum_store::FragmentName;

use crate::bulk::message::UploadName;
use crate::engine::ClusterView;

#[derive(Clone, Debug, Default)]
pub(crate) struct UploadBytes {
    /// The buckets whose uploads are counted.
    counted: BTreeSet<BucketName>,
    fragments: BTreeMap<FragmentName, (BucketName, u64)>,
    sums: BTreeMap<BucketName, u64>,
    has_changed: bool,
}

impl UploadBytes {
    pub(crate) fn follow_view(&mut self, view: &ClusterView) {
        let limited =
            view.buckets.iter().filter(|(_, it)| it.quota.is_some_and(|it| it.bytes.is_some()));
        self.counted = limited.map(|(name, _)| name.clone()).collect();
    }

    pub(crate) fn counts(&self, bucket: &BucketName) -> bool {
        self.counted.contains(bucket)
    }

    /// Notes that a fragment's part has at least `part_bytes`.
    pub(crate) fn note(
        &mut self,
        name: FragmentName,
        bucket: &BucketName,
        coding: Coding,
        part_bytes: u64,
    ) {
        if !self.counts(bucket) {
            return;
        }
        let (_, bytes) = self.fragments.entry(name).or_insert_with(|| (bucket.detached(), 0));
        let growth = (part_bytes / coding.fragments().max(1) as u64).saturating_sub(*bytes);
        if growth > 0 {
            *bytes += growth;
            *self.sums.entry(bucket.detached()).or_default() += growth;
            self.has_changed = true;
        }
    }

    pub(crate) fn forget(&mut self, name: &FragmentName) {
        let Some((bucket, bytes)) = self.fragments.remove(name) else { return };
        if let Some(sum) = self.sums.get_mut(&bucket) {
            *sum -= bytes;
            if *sum == 0 {
                self.sums.remove(&bucket);
            }
        }
        self.has_changed = true;
    }

    /// The counted fragments of an upload.
    pub(crate) fn of(&self, upload: UploadName) -> Vec<FragmentName> {
        self.fragments.range(upload.fragment_names()).map(|(name, _)| *name).collect()
    }

    /// The bytes of each bucket, if they have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Option<BTreeMap<BucketName, u64>> {
        std::mem::take(&mut self.has_changed).then(|| self.sums.clone())
    }
}
