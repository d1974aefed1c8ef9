//! Keeps a mirror from copying the loss of the source's disks.
//!
//! The mirror remembers the source's disks from the last time that the source had all its data. If [too many](crate::copy::disks) of them
//! are gone, it changes nothing more in the target. No comparison could tell a new write from the effect of a loss: a lost delete looks
//! like a put, and a counter that was reset and incremented looks newer than its copy.
//!
//! It remembers the target's disks in the same way. After a loss there, a scan copies again what is missing.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvorum_protocol::BucketSettings;
use serde::{Deserialize, Serialize};

use crate::copy::disks::{Copies, Disks, Loss, OwnerDisks};
use crate::copy::mirror::state::read_json;
use crate::copy::planted::Planted;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::write_state;

pub(super) struct LossGuard {
    file: PathBuf,
    settings: BucketSettings,
    known: Mutex<Known>,
}

struct Known {
    complete: Complete,
    /// The disks at the start of the last scan that found them all rebuilt.
    scanned: OwnerDisks,
    /// `complete` is only assumed. Its changes are not saved.
    is_assumed: bool,
}

/// The source when it last had everything that the target has.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub(super) struct Complete {
    /// Under the bucket's settings at that time. Raising N or W later does not bring a lost write back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    copies: Option<Copies>,
    /// The source has stopped listing the bucket, and had lost nothing of it by then. A token may merely hide it, so the disks stay.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_deleted: bool,
    #[serde(flatten)]
    disks: OwnerDisks,
}

impl Complete {
    /// For a target that an older release has written.
    pub(super) fn unrecorded() -> Complete {
        Complete { disks: OwnerDisks::unrecorded(), ..Complete::default() }
    }

    /// For the settings of a bucket that the source has deleted.
    pub(super) fn deleted() -> Complete {
        Complete { is_deleted: true, ..Complete::default() }
    }

    pub(super) fn save(&self, file: &Path) -> Outcome<()> {
        write_state(file, &serde_json::to_vec(self).expect("its keys are text"))
    }
}

impl LossGuard {
    pub(super) fn open(file: PathBuf, settings: BucketSettings) -> Outcome<LossGuard> {
        let complete = read_json(&file)?.unwrap_or_default();
        let known = Known { complete, scanned: OwnerDisks::default(), is_assumed: false };
        Ok(LossGuard { file, settings, known: Mutex::new(known) })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn loss(&self, disks: &Disks) -> Loss {
        let complete = &self.known().complete;
        let now = Copies::of(disks, &self.settings);
        let copies = complete.copies.map_or(now, |then| then.fewer(now));
        disks.loss_since(&complete.disks, copies)
    }

    /// Whether a difference between the clusters may come from a loss. Read the disks after the source's state, so that they include every
    /// replacement that it could show.
    pub(super) fn may_have_lost_writes(&self, disks: &Disks) -> Outcome<bool> {
        match self.loss(disks) {
            Loss::Impossible => Ok(false),
            Loss::Unknown => Err(Failure::unavailable(
                "cannot tell changes from lost writes while a node of the source does not answer",
            )),
            Loss::Possible => Ok(!Planted::DiskLossMirrored.is_armed()),
        }
    }

    /// Follows the source's disks, so that replacing them one after the other is no loss. Returns whether a scan must find out what is lost.
    pub(super) fn observe(&self, disks: &Disks) -> Outcome<bool> {
        let is_first = self.is_new();
        match self.loss(disks) {
            Loss::Impossible if disks.is_settled || is_first => {
                self.accept(disks)?;
                Ok(false)
            }
            Loss::Possible => Ok(disks.is_settled && !self.has_scanned(disks)),
            _ => Ok(false),
        }
    }

    /// Whether a scan has compared the clusters with these disks.
    pub(super) fn has_scanned(&self, disks: &Disks) -> bool {
        self.known().scanned == disks.of_owners()
    }

    /// Call this after a comparison of the clusters that began with these disks. If nothing differs, nothing was lost.
    pub(super) fn end_comparison(&self, disks: &Disks, has_differences: bool) -> Outcome<()> {
        if !disks.is_settled {
            return Ok(());
        }
        self.known().scanned = disks.of_owners();
        if has_differences { Ok(()) } else { self.accept(disks) }
    }

    /// Takes the source as complete with these disks.
    fn accept(&self, disks: &Disks) -> Outcome<()> {
        let mut known = self.known();
        let copies = Some(Copies::of(disks, &self.settings));
        let disks = disks.of_owners().following(&known.complete.disks);
        self.update(&mut known, Complete { copies, is_deleted: false, disks })
    }

    /// Whether the source may have had an [earlier loss](super::earlier_loss), which its disks do not show.
    pub(super) fn may_have_missed_loss(&self, disks: &Disks) -> bool {
        // Until the source's upgrade begins, every delete would need --overwrite.
        let precedes_upgrade = self.is_new() && disks.are_all_without_id();
        !self.is_assumed() && !precedes_upgrade && self.known().complete.disks.is_partial()
    }

    /// Whether no disk is known yet.
    pub(super) fn is_new(&self) -> bool {
        self.known().complete.disks.is_empty()
    }

    /// Whether the source has deleted the bucket before it could lose any of it.
    pub(super) fn is_deleted(&self) -> bool {
        self.known().complete.is_deleted
    }

    pub(super) fn set_deleted(&self, is_deleted: bool) -> Outcome<()> {
        let mut known = self.known();
        let complete = Complete { is_deleted, ..known.complete.clone() };
        self.update(&mut known, complete)
    }

    /// Call this after a scan that began with these disks, and found no sign of an earlier loss.
    pub(super) fn rule_out_missed_loss(&self, disks: &Disks) -> Outcome<()> {
        let mut known = self.known();
        let disks = known.complete.disks.completed_by(disks.of_owners());
        let complete = Complete { disks, ..known.complete };
        self.update(&mut known, complete)
    }

    fn update(&self, known: &mut Known, complete: Complete) -> Outcome<()> {
        if known.complete != complete && !known.is_assumed {
            complete.save(&self.file)?;
        }
        known.complete = complete;
        Ok(())
    }

    /// Takes the source as complete with these disks, as `--overwrite` asks. That is saved only by [`LossGuard::confirm`], so a run that
    /// fails or is interrupted leaves the next one guarded.
    pub(super) fn assume(&self, disks: &Disks) {
        let mut known = self.known();
        let copies = Some(Copies::of(disks, &self.settings));
        let disks = disks.last_of_owners().with_unseen_from(&known.complete.disks);
        known.complete = Complete { copies, is_deleted: false, disks };
        known.is_assumed = true;
    }

    /// Like [`LossGuard::assume`], but only for a bucket that has not been copied before, and saved at once.
    pub(super) fn assume_if_new(&self, disks: &Disks) -> Outcome<()> {
        if self.known().complete != Complete::default() {
            return Ok(());
        }
        self.assume(disks);
        self.known().complete.save(&self.file)
    }

    pub(super) fn is_assumed(&self) -> bool {
        self.known().is_assumed
    }

    /// Call this after a complete scan.
    pub(super) fn confirm(&self) -> Outcome<()> {
        let mut known = self.known();
        if known.is_assumed {
            known.complete.save(&self.file)?;
            known.is_assumed = false;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::BucketSettings;

    use super::LossGuard;
    use crate::copy::disks::Disks;

    #[test]
    fn a_half_upgraded_source_is_accepted_for_the_first_scan_of_a_fail_back_only() {
        let directory = tempfile::tempdir().unwrap();
        let open = || LossGuard::open(directory.path().join("disks"), BucketSettings::default());
        let (guard, disks) = (open().unwrap(), Disks::half_upgraded());
        guard.assume_if_new(&disks).unwrap();
        assert!(!guard.may_have_missed_loss(&disks));

        let restarted = open().unwrap();
        restarted.assume_if_new(&disks).unwrap();
        assert!(restarted.may_have_missed_loss(&disks));

        guard.confirm().unwrap();
        assert!(guard.may_have_missed_loss(&disks));
    }
}
