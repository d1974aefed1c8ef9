//! Follows the deletions of buckets: which may still take effect, and which must have noticed the writes with a sloppy quorum.
//!
//! Such a write may be only on fallbacks. A deletion must fail for every write that was acknowledged before the bucket was closed, unless a
//! wipe has taken one of that write's copies. After a removal, no such write may be acknowledged in the removed bucket, and no get may return a
//! value of it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use kvorum_node::catalog::Catalog;
use kvorum_protocol::Response;

use super::admin::AdminRequest;
use super::{Asked, CatalogRun, OpenRequest};
use crate::checkers::p26_linearizability::Call;
use crate::violation::{Property, Violation};

#[derive(Debug, Default)]
pub(super) struct Deletions {
    /// The buckets with a deletion whose client has not learned its outcome.
    undecided: BTreeSet<u8>,
    last_wipe_ns: i64,
    /// For each closed bucket without a wipe since its closing, by generation: the times of the writes that count.
    closed: BTreeMap<u64, Range<i64>>,
    /// The same for those that were then removed.
    removed: BTreeMap<u64, Range<i64>>,
    /// When each generation was removed; `None` while it exists.
    removed_at_ns: BTreeMap<u64, Option<i64>>,
}

impl Deletions {
    /// Records how a request to delete a bucket has ended.
    pub(super) fn note_response(&mut self, bucket: u8, response: Option<&Response>) {
        let is_decided = match response {
            Some(Response::Error { error }) => error.is_not_applied(),
            response => response.is_some(),
        };
        if !is_decided {
            self.undecided.insert(bucket);
        }
    }

    pub(super) fn note_wipe(&mut self, now_ns: u64) {
        self.last_wipe_ns = now_ns as i64;
        self.closed.clear();
    }

    /// Checks a request that a quorum has answered in this generation.
    pub(super) fn check_not_late(&self, generation: u64, call: &Call) -> Result<(), Violation> {
        let removed_ns = self.removed_at_ns.get(&generation).copied().flatten();
        Property::P34.check(removed_ns.is_none_or(|removed_ns| call.began <= removed_ns), || {
            format!("{call:?} succeeds in a bucket that had been deleted before")
        })
    }

    /// Whether this generation was removed while all copies of the put existed.
    pub(super) fn could_see(&self, generation: u64, put: &Call) -> bool {
        let times = self.removed.get(&generation);
        times.is_some_and(|times| times.contains(&put.began) && times.contains(&put.ended))
    }
}

impl CatalogRun<'_> {
    /// Checks that a bucket is removed only while a client waits for its deletion, or has not learned the outcome.
    pub(super) fn check_removal(&self, bucket: u8) -> Result<(), Violation> {
        let is_deletion = |open: &OpenRequest| match open.asked {
            Asked::Admin(AdminRequest::DeleteBucket(deleted)) => deleted == bucket,
            _ => false,
        };
        let is_requested =
            self.deletions.undecided.contains(&bucket) || self.requests.values().any(is_deletion);
        Property::P14.check(is_requested, || {
            format!("bucket {bucket} is removed, although every deletion has ended for certain")
        })
    }

    /// Call when the first node adopts a catalog.
    pub(super) fn follow_deletions(&mut self, catalog: &Catalog) {
        let now_ns = self.now_ns() as i64;
        let Deletions { last_wipe_ns, closed, removed, removed_at_ns, .. } = &mut self.deletions;
        removed_at_ns.values_mut().for_each(|at_ns| _ = at_ns.get_or_insert(now_ns));
        let mut before = std::mem::take(closed);
        for revision in catalog.buckets.values().filter_map(|settings| settings.revision) {
            removed_at_ns.insert(revision.generation, None);
            let earlier = before.remove(&revision.generation);
            let is_changed = revision.number == catalog.position.revision;
            let times = match is_changed {
                true => revision.is_closed.then_some(*last_wipe_ns..now_ns),
                false => earlier,
            };
            closed.extend(times.map(|times| (revision.generation, times)));
        }
        removed.append(&mut before);
    }
}
