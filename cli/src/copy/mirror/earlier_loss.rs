//! Keeps a mirror from copying a loss that happened before it knew the source's disks.
//!
//! Earlier releases neither report nor remember disks. After an upgrade, a key that only the target has may have been deleted in the
//! source, or lost. One that is older in the source may have been rolled back, or have lost a write. So the target keeps such keys until
//! all nodes are upgraded, and a scan finds none or `--once --overwrite` accepts the source.
//!
//! A node's report proves no change: a refused put or a rebuild causes one too. So a reported delete is copied only if a scan of this run
//! has found the key in the source.

use kvorum_protocol::message::{KeyState, KeyVersions};

use crate::copy::disks::Disks;
use crate::copy::mirror::bucket::BucketMirror;
use crate::copy::scan::{is_lasting, is_older_than, latest_write_ms};
use crate::terminal::failure::Outcome;

impl BucketMirror {
    /// Call this with the source's disks before the first copy, and at the start of each scan.
    pub(super) fn suspect_earlier_loss(&self, disks: &Disks) {
        self.marks().suspects_earlier_loss =
            !self.only_compares && self.guard.may_have_missed_loss(disks);
    }

    /// Whether a key may have lost a write, so that the target must keep its `copy`.
    pub(super) fn may_have_gone_back(&self, entry: &KeyVersions, copy: &KeyState) -> bool {
        let is_kept = self.status.keeps_key(&self.source.bucket, &entry.key);
        let marks = self.marks();
        if !marks.suspects_earlier_loss {
            return false;
        }
        if !entry.versions.is_empty() {
            return is_older_than(&entry.versions, latest_write_ms(&copy.versions));
        }
        let is_new_delete =
            marks.knows_kept_keys && !is_kept && !marks.scanned.contains(&entry.key);
        !is_new_delete && is_lasting(&copy.versions, self.copier.target.range.client.time_ms())
    }

    /// Call this after a complete scan that began with these disks.
    pub(super) fn judge_earlier_loss(&self, disks: &Disks, has_kept_keys: bool) -> Outcome<()> {
        self.marks().knows_kept_keys = self.status.names_all_keys(&self.source.bucket);
        if self.marks().suspects_earlier_loss && !has_kept_keys {
            self.guard.rule_out_missed_loss(disks)?;
            self.suspect_earlier_loss(disks);
        }
        Ok(())
    }
}
