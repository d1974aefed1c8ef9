//! A cache of fragment locations.
//!
//! Entries may be stale. If a holder no longer has a fragment, the read fails and all members are asked again. A node that only passes
//! locations to clients never sees that failure, so entries also expire.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use kvorum_protocol::{Part, PartId};
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::bulk::message::UploadName;
use crate::limits;

/// The fragment locations of one upload: `(index, holder)` pairs by part.
pub(crate) type Places = BTreeMap<PartId, Vec<(u8, NodeId)>>;

/// The number of a part's distinct fragments that have a known holder.
pub(crate) fn count_located(places: &Places, part: &Part) -> usize {
    let held = places.get(&part.id).into_iter().flatten();
    BTreeSet::from_iter(held.map(|(index, _)| *index)).len()
}

/// The locations of one part alone, if all its fragments have one.
pub(crate) fn of_whole_part(mut places: Places, part: &Part) -> Option<Arc<Places>> {
    places.retain(|id, _| *id == part.id);
    (count_located(&places, part) == part.coding.fragments()).then(|| Arc::new(places))
}

#[derive(Clone, Debug, Default)]
pub(crate) struct LocationCache {
    /// Each upload's locations and their expiry time, in monotonic nanoseconds.
    uploads: BTreeMap<UploadName, (Arc<Places>, u64)>,
    /// Eviction order, oldest first.
    order: VecDeque<UploadName>,
}

impl LocationCache {
    pub(crate) fn get(&self, now: Now, upload: UploadName) -> Option<Arc<Places>> {
        let (places, until_ns) = self.uploads.get(&upload)?;
        (now.mono_ns < *until_ns).then(|| Arc::clone(places))
    }

    /// Caches an upload's locations, evicting the oldest entry if the cache is full.
    pub(crate) fn insert(&mut self, now: Now, upload: UploadName, places: Arc<Places>) {
        if self.uploads.insert(upload, (places, now.after_ms(limits::LOCATED_MS))).is_none() {
            self.order.push_back(upload);
        }
        while self.order.len() > limits::LOCATED_UPLOADS {
            let oldest = self.order.pop_front();
            oldest.map(|oldest| self.uploads.remove(&oldest));
        }
    }

    pub(crate) fn forget(&mut self, upload: UploadName) {
        if self.uploads.remove(&upload).is_some() {
            self.order.retain(|other| *other != upload);
        }
    }
}
