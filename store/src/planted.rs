//! Planted bugs that the tests and the simulator must find. [`crate::ShardOptions::planted`] selects one. Without the `planted` feature no
//! bug can be armed, and the compiler removes their code.
//!
//! A bug takes one line in the store: `Planted::is_armed`, or a call into this module.

mod minting;
mod uploads;
mod voting;

pub(crate) use minting::{actor, continued_mark, mark_of_merge};
pub(crate) use uploads::UploadBug;
pub(crate) use voting::conditional_write;

/// A known bug that can be armed in the store.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Planted {
    /// Bug 1: mint under one actor forever, so that the counter begins again after a record was lost.
    ActorReused,
    /// Bug 2: reuse one of this store's actors from a vector clock, without the mark that proves that no write is missing.
    ActorFromClock,
    /// Bug 3: a merge that finds no record derives the mark from the incoming clock.
    MarkFromMerge,
    /// Bug 4, on a fallback that has just started: unread hints are not reported to tombstone GC.
    UnreadUntold,
    /// Bug 4, on a fallback with a bad disk: unreadable hints are not reported to tombstone GC.
    UnreadableUntold,
    /// Bug 12: the digest that goes into a Merkle tree is not canonical, so that equal records differ.
    TreeNotCanonical,
    /// Bug 13: recovery trusts the saved trees although the log has later writes.
    TreeMissesCrash,
    /// Bug 14: the tree is not updated by a delete.
    TreeKeepsDeleted,
    /// A variant of bug 55: a recovery that lost records keeps the saved trees, and the next recovery trusts them.
    TreeHidesLoss,
    /// Bug 38: a damaged record reads as if there had never been one.
    DamageIsAbsence,
    /// Bug 40: acknowledge before the sync.
    AckBeforeSync,
    /// Bug 46, the store's half: reuse the actor of a mark from an earlier run.
    ActorContinued,
    /// Bug 49: compaction drops records that a damaged index does not reference.
    CompactionTrustsIndex,
    /// A variant of bug 49: a checkpoint leaves one key of the backlog out of its list.
    CheckpointForgetsOne,
    /// A variant of bug 49: recovery loses a record when the backlog overflows.
    OverflowLosesOne,
    /// Bug 50: a rebuild ignores removal markers, so that removed records come back.
    RebuildResurrects,
    /// Bug 21: unreadable hints are discarded, even quorum hints.
    UnreadableGivenUp,
    /// Bug 59: an entry of a clock is dropped, and the mark on its actor stays.
    SpentMarkKept,
    /// Bug 47: when there is no room for a hint, the first one is dropped, even a quorum hint.
    BearingDropped,
    /// Bug 86: a retried completion of an upload gets a new dot.
    SecondDot,
    /// Bug 87: an abort overrides a concurrent completion of the upload.
    AbortCoversFinish,
    /// Bug 88: an upload is completed even if it is not open.
    FinishBlind,
    /// Bug 89: a write with `Replaces::Latest` also ends the open uploads.
    PutsCoverUploads,
    /// Bug 115: a digest is read from the index although the table has a newer version.
    DigestStale,
    /// Bug 116: recovery checkpoints the empty index when it defers the index rebuild to the running shard.
    EmptyIndexTrusted,
    /// Bug 163: a replica overwrites its record unread, although the coordinator has superseded a different one.
    OverwritesAnyRecord,
    /// Bug 212: a read in log order returns records that an unindexed write or removal has superseded.
    StreamsSuperseded,
    /// Bug 213: a partition's fingerprint ignores the records that are not indexed yet.
    FingerprintOfIndex,
    /// Bug 326: a delete by a coordinator that takes versioning for off leaves no marker above the key's versions.
    StaleDeleteUnmarked,
    /// Bug 389: a version that should go beneath the newest one becomes current.
    OldVersionCurrent,
    /// Bug 449: a starting node restores the saved listing of a directory that has changed since.
    OutdatedListingRestored,
    /// Bug 558: the usage of a bucket still counts the versions that a write has replaced.
    UsageKeepsReplaced,
    /// Bug 559: hints count towards the usage of their bucket.
    UsageCountsHints,
}

impl Planted {
    /// All of them.
    pub const ALL: [Planted; 33] = [
        Planted::ActorReused,
        Planted::ActorFromClock,
        Planted::MarkFromMerge,
        Planted::UnreadUntold,
        Planted::UnreadableUntold,
        Planted::TreeNotCanonical,
        Planted::TreeMissesCrash,
        Planted::TreeKeepsDeleted,
        Planted::TreeHidesLoss,
        Planted::DamageIsAbsence,
        Planted::AckBeforeSync,
        Planted::ActorContinued,
        Planted::CompactionTrustsIndex,
        Planted::CheckpointForgetsOne,
        Planted::OverflowLosesOne,
        Planted::RebuildResurrects,
        Planted::UnreadableGivenUp,
        Planted::BearingDropped,
        Planted::SpentMarkKept,
        Planted::SecondDot,
        Planted::AbortCoversFinish,
        Planted::FinishBlind,
        Planted::PutsCoverUploads,
        Planted::DigestStale,
        Planted::EmptyIndexTrusted,
        Planted::OverwritesAnyRecord,
        Planted::StreamsSuperseded,
        Planted::FingerprintOfIndex,
        Planted::StaleDeleteUnmarked,
        Planted::OldVersionCurrent,
        Planted::OutdatedListingRestored,
        Planted::UsageKeepsReplaced,
        Planted::UsageCountsHints,
    ];

    /// The name by which it is armed, which begins with its number in the list of known bugs.
    pub fn name(self) -> &'static str {
        match self {
            Planted::ActorReused => "1-actor-reused",
            Planted::ActorFromClock => "2-actor-from-clock",
            Planted::MarkFromMerge => "3-mark-from-merge",
            Planted::UnreadUntold => "4-unread-untold",
            Planted::UnreadableUntold => "4-unreadable-untold",
            Planted::UnreadableGivenUp => "21-unreadable-given-up",
            Planted::BearingDropped => "47-bearing-dropped",
            Planted::SpentMarkKept => "59-spent-mark-kept",
            Planted::TreeNotCanonical => "12-tree-not-canonical",
            Planted::TreeMissesCrash => "13-tree-misses-crash",
            Planted::TreeKeepsDeleted => "14-tree-keeps-deleted",
            Planted::TreeHidesLoss => "55-tree-hides-loss",
            Planted::DamageIsAbsence => "38-damage-is-absence",
            Planted::AckBeforeSync => "40-ack-before-sync",
            Planted::ActorContinued => "46-actor-continued",
            Planted::CompactionTrustsIndex => "49-compaction-trusts-index",
            Planted::CheckpointForgetsOne => "49-checkpoint-forgets-one",
            Planted::OverflowLosesOne => "49-overflow-loses-one",
            Planted::RebuildResurrects => "50-rebuild-resurrects",
            Planted::SecondDot => "86-second-dot",
            Planted::AbortCoversFinish => "87-abort-covers-finish",
            Planted::FinishBlind => "88-finish-blind",
            Planted::PutsCoverUploads => "89-puts-cover-uploads",
            Planted::DigestStale => "115-digest-stale",
            Planted::EmptyIndexTrusted => "116-empty-index-trusted",
            Planted::OverwritesAnyRecord => "163-overwrites-any-record",
            Planted::StreamsSuperseded => "212-streams-superseded",
            Planted::FingerprintOfIndex => "213-fingerprint-of-index",
            Planted::StaleDeleteUnmarked => "326-stale-delete-unmarked",
            Planted::OldVersionCurrent => "389-old-version-current",
            Planted::OutdatedListingRestored => "449-outdated-listing-restored",
            Planted::UsageKeepsReplaced => "558-usage-keeps-replaced",
            Planted::UsageCountsHints => "559-usage-counts-hints",
        }
    }

    /// The bug of this name.
    pub fn named(name: &str) -> Option<Planted> {
        Planted::ALL.into_iter().find(|planted| planted.name() == name)
    }

    /// Whether this bug is the armed one. Always false without the `planted` feature.
    pub(crate) fn is_armed(self, armed: Option<Planted>) -> bool {
        cfg!(feature = "planted") && armed == Some(self)
    }
}
