//! Where the fragments of uploads lie, as their holders said lately.
//!
//! Only a guess: a holder that has lost, dropped or handed over a fragment says so when it is read, and then everybody is asked again. Who only
//! tells clients where to read never hears that, so a guess also grows old.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_protocol::PartId;
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::bulk::message::UploadName;
use crate::limits;

/// The holders of each fragment of each part of one upload, in the order of the fragments.
pub(crate) type Places = BTreeMap<PartId, Vec<(u8, NodeId)>>;

/// See the module's page.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocationCache {
    /// Each with the time until which it is believed, in monotonic nanoseconds.
    uploads: BTreeMap<UploadName, (Arc<Places>, u64)>,
    /// The oldest first.
    order: VecDeque<UploadName>,
}

impl LocationCache {
    pub(crate) fn get(&self, now: Now, upload: UploadName) -> Option<Arc<Places>> {
        let (places, until_ns) = self.uploads.get(&upload)?;
        (now.mono_ns < *until_ns).then(|| Arc::clone(places))
    }

    /// Remembers an upload in the place of the oldest one.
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
