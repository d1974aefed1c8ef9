//! Keeps a mirror from copying the loss of the source's disks.
//!
//! The mirror remembers the source's disks from the last time that the source had all its data. If [too many](crate::copy::disks) of them
//! are gone, it changes nothing more in the target. No comparison could tell a new write from the effect of a loss: a lost delete looks
//! like a put, and a counter that was reset and incremented looks newer than its copy.
//!
//! It remembers the target's disks in the same way. After a loss there, a scan copies again what is missing.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::copy::disks::{Copies, Disks, Loss, OwnerDisks};
use crate::copy::mirror::state::read_json;
use crate::copy::planted::Planted;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::write_state;

pub(super) struct LossGuard {
    file: PathBuf,
    copies: Copies,
    known: Mutex<Known>,
}

struct Known {
    /// The disks that had everything that the target has.
    complete: OwnerDisks,
    /// The disks at the start of the last scan that found them all rebuilt.
    scanned: OwnerDisks,
    /// `complete` is only assumed, and is not saved.
    is_assumed: bool,
}

impl LossGuard {
    pub(super) fn open(file: PathBuf, copies: Copies) -> Outcome<LossGuard> {
        let complete = read_json(&file)?.unwrap_or_default();
        Ok(LossGuard {
            file,
            copies,
            known: Mutex::new(Known {
                complete,
                scanned: OwnerDisks::default(),
                is_assumed: false,
            }),
        })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn loss(&self, disks: &Disks) -> Loss {
        disks.loss_since(&self.known().complete, self.copies)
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
        let is_first = self.known().complete.is_empty();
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
        let owners = disks.of_owners();
        if known.complete != owners && !known.is_assumed {
            self.save(&owners)?;
        }
        known.complete = owners;
        Ok(())
    }

    /// Takes the source as complete with these disks, as `--overwrite` asks. That is saved only by [`LossGuard::confirm`], so a run that
    /// fails or is interrupted leaves the next one guarded.
    pub(super) fn assume(&self, disks: &Disks) {
        let mut known = self.known();
        known.complete = disks.of_owners().with_unseen_from(&known.complete);
        known.is_assumed = true;
    }

    pub(super) fn is_assumed(&self) -> bool {
        self.known().is_assumed
    }

    /// Call this after a complete scan.
    pub(super) fn confirm(&self) -> Outcome<()> {
        let mut known = self.known();
        if known.is_assumed {
            self.save(&known.complete)?;
            known.is_assumed = false;
        }
        Ok(())
    }

    fn save(&self, owners: &OwnerDisks) -> Outcome<()> {
        write_state(&self.file, &serde_json::to_vec(owners).expect("its keys are text"))
    }
}
