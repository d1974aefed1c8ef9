//! Planted bugs of backup, restore and mirror, which `tests/backup/randomised` must find.
//!
//! With the `planted` feature, the environment variable `KVORUM_PLANTED` arms one by its name. Without it, the compiler removes their code.

#[derive(Clone, Copy, Debug)]
pub(super) enum Planted {
    /// Bug 379: a key is deleted before its new value is written.
    DeletesFirst,
    /// Bug 381: the mirror copies the loss of the source's disks as deletes.
    DiskLossMirrored,
    /// Bug 382: the mirror does not ask the target for its lost values.
    LostCopyNotReplaced,
    /// Bug 383: a prune removes the last backup that has a lost value.
    LastCopyPruned,
    /// Bug 384: a cluster that has lost its data is backed up like any other.
    EmptiedClusterBackedUp,
    /// Bug 385: one lost value makes the whole backup fail.
    LostValueEndsBackup,
    /// Bug 386: a restore keeps an S3 configuration that the backup lacks.
    AbsenceNotRestored,
    /// Bug 387: the mirror keeps an S3 configuration that the source lacks.
    AbsenceNotMirrored,
}

impl Planted {
    fn name(self) -> &'static str {
        match self {
            Planted::DeletesFirst => "379-deletes-first",
            Planted::DiskLossMirrored => "381-disk-loss-mirrored",
            Planted::LostCopyNotReplaced => "382-lost-copy-not-replaced",
            Planted::LastCopyPruned => "383-last-copy-pruned",
            Planted::EmptiedClusterBackedUp => "384-emptied-cluster-backed-up",
            Planted::LostValueEndsBackup => "385-lost-value-ends-backup",
            Planted::AbsenceNotRestored => "386-absence-not-restored",
            Planted::AbsenceNotMirrored => "387-absence-not-mirrored",
        }
    }

    pub(super) fn is_armed(self) -> bool {
        cfg!(feature = "planted")
            && std::env::var("KVORUM_PLANTED").is_ok_and(|it| it == self.name())
    }
}
