//! Planted bugs of backup, restore and mirror, which the tests in `tests/backup` must find.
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
    /// Bug 531: the first key file replaces that of a simultaneous run.
    KeyFileOverwritten,
    /// Bug 532: all files are encrypted with one key and one nonce.
    SaltRepeated,
    /// Bug 533: a file can be read under another name.
    PathNotAuthenticated,
    /// Bug 534: the names of parts show their bucket and their hash.
    PlainPartNames,
    /// Bug 535: an earlier release cannot read the format of an encrypted file.
    FormatHidden,
    /// Bug 536: a passphrase is ignored if the repository is not encrypted.
    PlaintextAccepted,
    /// Bug 537: a restore makes revoked tokens valid.
    RevocationsIgnored,
    /// Bug 568: every restore adds the wanted value again above a protected version.
    ProtectedAddedAgain,
    /// Bug 569: a copy keeps the lock that its version had when it was first copied.
    ExtensionNotCopied,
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
            Planted::KeyFileOverwritten => "531-key-file-overwritten",
            Planted::SaltRepeated => "532-salt-repeated",
            Planted::PathNotAuthenticated => "533-path-not-authenticated",
            Planted::PlainPartNames => "534-plain-part-names",
            Planted::FormatHidden => "535-format-hidden",
            Planted::PlaintextAccepted => "536-plaintext-accepted",
            Planted::RevocationsIgnored => "537-revocations-ignored",
            Planted::ProtectedAddedAgain => "568-protected-added-again",
            Planted::ExtensionNotCopied => "569-extension-not-copied",
        }
    }

    pub(super) fn is_armed(self) -> bool {
        cfg!(feature = "planted")
            && std::env::var("KVORUM_PLANTED").is_ok_and(|it| it == self.name())
    }
}
