//! Keeps a mirror from copying a loss that happened before it knew the source's disks.
//!
//! Earlier releases neither report nor remember disks. After an upgrade, a key that only the target has may have been deleted in the
//! source, or lost. One whose difference no [new write](crate::copy::write_times) explains may have been rolled back, or have lost a
//! write. So the target keeps such keys until all nodes are upgraded, and a scan finds none or `--once --overwrite` accepts the source.
//!
//! A node's report proves no change: a refused put or a rebuild causes one too. So such a change is copied only if a scan of this run
//! has found the key equal before.

use kvorum_protocol::message::{KeyState, KeyVersions};

use crate::copy::disks::Disks;
use crate::copy::mirror::bucket::BucketMirror;
use crate::copy::mirror::key_file::KeyFile;
use crate::copy::mirror::state::{age_ms, remove_if_present};
use crate::copy::scan::is_lasting;
use crate::copy::write_times::WriteTimes;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::read_state;

impl BucketMirror {
    /// Call this with the source's disks before the first copy, and at the start of each scan.
    pub(super) fn suspect_earlier_loss(&self, disks: &Disks) -> Outcome<()> {
        // Write times follow the source's clock, which may differ from this machine's.
        let compared_ms = self.source.client.time_ms().saturating_sub(age_ms(&self.pairs)?);
        let was_missing = read_state(&self.pairs.with_extension("missing"))?.is_some();
        let mut marks = self.marks();
        marks.was_missing = was_missing;
        marks.suspects_earlier_loss = self.guard.may_have_missed_loss(disks);
        marks.compared_ms = compared_ms;
        Ok(())
    }

    /// Whether a key that differs may have lost a write, so that the target must keep its `copy`.
    pub(super) fn may_have_gone_back(&self, entry: &KeyVersions, copy: &KeyState) -> bool {
        if !self.marks().suspects_earlier_loss {
            return false;
        }
        let (times, copied_times) =
            (WriteTimes::of(&entry.versions), WriteTimes::of(&copy.versions));
        if times.are_older_than(&copied_times) {
            return true;
        }
        if !is_lasting(&copy.versions, self.copier.target.range.client.time_ms()) {
            return false;
        }
        let marks = self.marks();
        if marks.was_missing || self.kept.contains(&entry.key) {
            return true;
        }
        let is_new_change = marks.knows_kept_keys && !marks.scanned.contains(&entry.key);
        if is_new_change {
            return false;
        }
        let versioning = self.source_bucket.settings.versioning();
        entry.versions.is_empty()
            || !times.explain_difference(&copied_times, marks.compared_ms, versioning)
    }

    /// Call this before a scan refuses to delete the `extra` keys. It has not judged them, but a new write must not replace them either.
    pub(super) fn keep_refused_deletes(&self, extra: &mut KeyFile) -> Outcome<()> {
        if !self.marks().suspects_earlier_loss {
            return Ok(());
        }
        let unreadable =
            |error| Failure::file("read the keys of a scan beside", &self.pairs, &error);
        for keys in extra.batches().map_err(unreadable)? {
            self.kept.add(keys.map_err(unreadable)?.iter())?;
        }
        Ok(())
    }

    /// Call this after a complete scan that began with these disks.
    pub(super) fn judge_earlier_loss(&self, disks: &Disks, has_kept_keys: bool) -> Outcome<()> {
        self.kept.save(has_kept_keys)?;
        self.marks().knows_kept_keys = true;
        // Each key that differs is now saved as kept.
        if self.marks().scanned.is_empty() {
            remove_if_present(&self.pairs.with_extension("missing"))?;
            self.marks().was_missing = false;
        }
        if self.marks().suspects_earlier_loss && !has_kept_keys && !self.only_compares {
            self.guard.rule_out_missed_loss(disks)?;
            self.suspect_earlier_loss(disks)?;
        }
        Ok(())
    }
}
