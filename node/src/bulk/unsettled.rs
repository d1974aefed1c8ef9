//! The uploads of which this node's fragments are not known to be as they should, each with how many are to be handed over or mended.
//!
//! After a start and under another layout that is all of them, until each was looked at. There is no entry without a fragment on the disk.

use std::collections::BTreeMap;
use std::ops::Bound;

use super::message::UploadName;

/// See the module's page.
#[derive(Clone, Debug, Default)]
pub(super) struct Unsettled {
    uploads: BTreeMap<UploadName, u64>,
    fragments: u64,
}

impl Unsettled {
    /// Those of all uploads.
    pub(super) fn fragments(&self) -> u64 {
        self.fragments
    }

    /// Those of one.
    pub(super) fn of(&self, upload: UploadName) -> u64 {
        self.uploads.get(&upload).copied().unwrap_or(0)
    }

    pub(super) fn set(&mut self, upload: UploadName, fragments: u64) {
        let before = match fragments {
            0 => self.uploads.remove(&upload),
            _ => self.uploads.insert(upload, fragments),
        };
        self.fragments = self.fragments - before.unwrap_or(0) + fragments;
    }

    /// One more of an upload.
    pub(super) fn add(&mut self, upload: UploadName) {
        self.set(upload, self.of(upload) + 1);
    }

    /// The first upload behind another one.
    pub(super) fn next(&self, after: Option<UploadName>) -> Option<UploadName> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.uploads.range((from, Bound::Unbounded)).next().map(|(upload, _)| *upload)
    }
}
