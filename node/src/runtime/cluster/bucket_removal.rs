//! Removes deleted buckets from the cluster metadata, which frees their names for any rule and replication factor.
//!
//! The member with the lowest id checks each deleted bucket in turn (`engine/gc/deleted_buckets.rs`). It removes those that were vacant in
//! two passes in a row. The first pass shows that no member accepts requests for the bucket any more. By the second, the earlier requests
//! have ended. If the bucket is created again meanwhile, its entry has a newer version and stays.

use kvorum_gossip::facts::{FactKey, FactSummary};
use kvorum_protocol::{BucketName, Request, codec};

use crate::runtime::cluster::Cluster;
use crate::runtime::cluster::buckets::Pending;
use crate::runtime::limits::BUCKET_REMOVAL_PAUSE_NS;

#[derive(Default)]
pub(super) struct Removal {
    /// The buckets that the current pass has yet to check. `None` between passes.
    unchecked: Option<Vec<(BucketName, FactSummary)>>,
    /// The buckets that were vacant in this pass, and in the one before.
    vacant: Vec<FactSummary>,
    earlier: Vec<FactSummary>,
    /// A pass has ended, and the next tick starts the pause.
    has_ended: bool,
    next_ns: u64,
}

impl Cluster {
    /// Starts a pass if one is due.
    pub(super) fn start_removal(&mut self, now_ns: u64) {
        if std::mem::take(&mut self.removal.has_ended) {
            self.removal.next_ns = now_ns + BUCKET_REMOVAL_PAUSE_NS;
        }
        let is_lowest = self.view.members.first().is_some_and(|it| it.id == self.me);
        if !is_lowest || self.removal.unchecked.is_some() || now_ns < self.removal.next_ns {
            return;
        }
        let deleted = self.view.buckets.iter().filter(|(_, settings)| settings.is_deleted());
        let deleted = Vec::from_iter(deleted.filter_map(|(name, _)| {
            Some((name.clone(), self.facts.set().summary(&FactKey::bucket(name.as_str()))?))
        }));
        self.removal.next_ns = self.facts.next_deadline();
        if !deleted.is_empty() {
            self.removal.unchecked = Some(deleted);
            self.continue_removal(None);
        }
    }

    /// Notes the bucket that was just found vacant, if any, and checks the next one.
    pub(super) fn continue_removal(&mut self, vacant: Option<FactSummary>) {
        self.removal.vacant.extend(vacant);
        if let Some((name, fact)) = self.removal.unchecked.as_mut().and_then(Vec::pop) {
            return self
                .ask(Pending::Remove(fact), |options| Request::BucketVacancy { name, options });
        }
        let Removal { vacant, earlier, .. } = std::mem::take(&mut self.removal);
        let (removed, earlier): (Vec<_>, _) =
            vacant.into_iter().partition(|it| earlier.contains(it));
        self.removal = Removal { earlier, has_ended: true, ..Removal::default() };
        if !removed.is_empty() {
            tracing::info!(buckets = removed.len(), "the names of deleted buckets are free");
            self.facts.write(FactKey::dropped(), codec::encode(&removed));
            self.settle();
        }
    }
}
