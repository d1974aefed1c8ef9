//! Tells by write times whether a key may have lost a write since it was copied.
//!
//! This is the only evidence while a cluster's [disks](super::disks) are unknown, as after an upgrade. A rollback, an import and the removal
//! of a version look like a loss too.

use std::collections::BTreeSet;

use kvorum_protocol::Versioning;
use kvorum_protocol::message::KeyVersion;

/// When the versions of a key were written.
#[derive(PartialEq)]
pub(super) struct WriteTimes {
    times_ms: BTreeSet<u64>,
}

impl WriteTimes {
    pub(super) fn of(versions: &[KeyVersion]) -> WriteTimes {
        WriteTimes {
            times_ms: versions.iter().filter_map(|it| it.value.about.written_ms).collect(),
        }
    }

    /// Whether the latest write is earlier than that of the `copy`.
    pub(super) fn are_older_than(&self, copy: &WriteTimes) -> bool {
        self.times_ms.last().is_some_and(|latest_ms| Some(latest_ms) < copy.times_ms.last())
    }

    /// Whether new writes explain why the key differs from a `copy` that has all writes from before `copied_ms`.
    pub(super) fn explain_difference(
        &self,
        copy: &WriteTimes,
        copied_ms: u64,
        versioning: Versioning,
    ) -> bool {
        // CRDTs have no write times.
        let Some(latest_ms) = self.times_ms.last() else { return true };
        let lacks_version =
            versioning == Versioning::Enabled && !copy.times_ms.is_subset(&self.times_ms);
        *latest_ms >= copied_ms && !lacks_version
    }
}
