//! Conditional writes: computes the next state of a key in a `consensus` bucket, and the answer that holds once that state is chosen.
//!
//! **An operation takes effect at most once,** however late its attempts arrive. Its id contains a time. A state remembers the outcomes of
//! the [`limits::CONSENSUS_OPERATIONS`] operations with the highest times, and its *horizon* is the highest time that it has forgotten. An
//! unknown operation is applied only above the horizon. The time is just a number that all attempts share: a wrong clock causes refusals,
//! never a second effect.
//!
//! A retry that is refused is remembered too. Otherwise its delayed first attempt could be applied after the client was told "no".

use std::collections::BTreeSet;

use bytes::Bytes;

use super::archive::ArchiveId;
use super::clock::{Actor, Clock, Dot, OperationId};
use super::consensus::{Agreement, Floor};
use super::history::{HistoryEntry, Versioning};
use super::mint::Change;
use super::retried::RetriedIds;
use super::set::{SupersededIds, Version, VersionSet};
use crate::about::About;
use crate::codec::Surplus;
use crate::large::Large;
use crate::limits;

/// A write to a key of a `consensus` bucket.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ConditionalWrite {
    /// A value, a delete or a step of an upload.
    pub change: Change,
    /// The revision that the key must have; 0 if it must have no value.
    pub condition: Option<u64>,
    /// The revision that the newest version must have, if the write adds its version beneath that one.
    pub beneath: Option<u64>,
    /// It copies a version of another history, and may exceed the key's limits by one version.
    pub is_copy: bool,
    /// The versions whose contents the coordinator has stored in the archive. With `None`, all contents stay in the record.
    pub archived: Option<Vec<ArchiveId>>,
    /// The client's operation id.
    pub operation: OperationId,
    /// The value's metadata.
    pub about: About,
    /// The bucket's setting.
    pub versioning: Versioning,
    /// For the beginning of an upload: how long it may stay open.
    pub upload_ttl_ms: Option<u64>,
    /// A time that the clocks of most members have reached; 0 if too few are known. A retention has ended only if it is not later.
    pub passed_ms: u64,
    /// Whether deleting a key without a value adds a delete marker. A bucket that is over its quota must not grow that way.
    pub marks_absent: bool,
    /// Another attempt may still arrive.
    pub is_retry: bool,
    /// This attempt or another may have been applied.
    pub may_be_applied: bool,
}

/// The outcome of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Decision {
    /// It was applied at this revision.
    Applied(u64),
    /// Its condition failed at this revision; 0 if the key had no value.
    ConditionFailed(u64),
    /// It is a delete, and the key had no value.
    NothingToDelete,
    /// It ends an upload that was not open.
    NoSuchUpload,
    /// It begins an upload, and too many are open.
    TooManyUploads,
    /// It adds a version, and the key has too many.
    TooManyVersions,
    /// Its value does not fit into the record beside the other versions.
    NeedsUpload,
    /// It changes nothing yet, because the contents of [some versions](VersionSet::unarchived) must first be stored in the archive.
    NeedsArchive,
    /// It edits a version that does not exist.
    NoSuchVersion,
    /// It would make a version's metadata invalid.
    InvalidTags,
    /// It would remove or change a protected version.
    Locked,
    /// Its id is not above the horizon, so it may have been forgotten. This is the highest time that the key has seen.
    Stale(u64),
    /// Its id is far ahead of the coordinator's clock. Applying it would make the ids of other clients stale.
    Premature,
}

/// A remembered operation: its id, the kind of its outcome, and a revision.
type Entry = [u8; 25];

/// The kind of a write that was applied with versioning enabled. Only releases with the catalog know it.
const APPLIED_AS_VERSION: u8 = 9;

fn pack(operation: OperationId, decision: Decision, is_version: bool) -> Entry {
    let (kind, revision) = match decision {
        Decision::Applied(revision) if is_version => (APPLIED_AS_VERSION, revision),
        Decision::Applied(revision) => (0, revision),
        Decision::ConditionFailed(revision) => (1, revision),
        Decision::NothingToDelete => (2, 0),
        Decision::NoSuchUpload => (3, 0),
        Decision::TooManyUploads => (4, 0),
        Decision::TooManyVersions => (5, 0),
        Decision::NeedsUpload => (6, 0),
        Decision::NoSuchVersion => (7, 0),
        Decision::InvalidTags => (8, 0),
        Decision::Locked => (10, 0),
        Decision::Stale(_) | Decision::Premature | Decision::NeedsArchive => {
            unreachable!("such a write changes nothing")
        }
    };
    let mut entry = [kind; 25];
    entry[..16].copy_from_slice(&operation.0.to_be_bytes());
    entry[17..].copy_from_slice(&revision.to_be_bytes());
    entry
}

fn unpack(entry: &Entry) -> (OperationId, Decision) {
    let operation = u128::from_be_bytes(*entry.first_chunk().expect("an entry has an id"));
    let revision = u64::from_be_bytes(*entry.last_chunk().expect("an entry has a revision"));
    let decision = match entry[16] {
        0 | APPLIED_AS_VERSION => Decision::Applied(revision),
        1 => Decision::ConditionFailed(revision),
        2 => Decision::NothingToDelete,
        3 => Decision::NoSuchUpload,
        4 => Decision::TooManyUploads,
        5 => Decision::TooManyVersions,
        6 => Decision::NeedsUpload,
        7 => Decision::NoSuchVersion,
        10 => Decision::Locked,
        _ => Decision::InvalidTags,
    };
    (OperationId(operation), decision)
}

impl Agreement {
    /// The remembered operations with their outcomes, in the order of their times.
    pub fn operations(&self) -> impl DoubleEndedIterator<Item = (OperationId, Decision)> {
        self.recent.as_chunks().0.iter().map(unpack)
    }

    /// The highest time of any operation, remembered or not.
    pub(super) fn latest_us(&self) -> u64 {
        self.operations().next_back().map_or(self.horizon_us, |(id, _)| id.time_us())
    }

    /// Whether the write with this revision was applied with versioning enabled; `None` if that is not remembered.
    pub(super) fn was_versioned(&self, revision: u64) -> Option<bool> {
        let mut entries = self.recent.as_chunks().0.iter();
        let entry = entries.find(|entry| unpack(entry).1 == Decision::Applied(revision))?;
        (self.bucket_revision > 0).then_some(entry[16] == APPLIED_AS_VERSION)
    }

    fn remember(&mut self, operation: OperationId, decision: Decision, versioning: Versioning) {
        let is_version = versioning == Versioning::Enabled && self.bucket_revision > 0;
        let mut entries: Vec<Entry> = self.recent.as_chunks().0.to_vec();
        let place = entries.partition_point(|it| unpack(it).0.time_us() <= operation.time_us());
        entries.insert(place, pack(operation, decision, is_version));
        if entries.len() > limits::CONSENSUS_OPERATIONS {
            self.horizon_us = unpack(&entries.remove(0)).0.time_us();
        }
        self.recent = entries.into_flattened().into();
    }
}

impl VersionSet {
    /// The revision of the key's value; 0 if it has none.
    pub fn revision(&self) -> u64 {
        self.current().map_or(0, |(dot, _)| dot.counter)
    }

    /// Checks a write against this state, and applies it if its condition holds. The caller must hold the record's ballot.
    pub fn decide(&mut self, write: ConditionalWrite, floor: Floor, wall_ms: u64) -> Decision {
        let (refusal, operation) = (self.refusal(&write), write.operation);
        let needs_archive = self.needs_archive(&write);
        let agreement = self.agreement.get_or_insert_default();
        if let Some((_, earlier)) = agreement.operations().find(|(id, _)| id.is_same(operation)) {
            return earlier;
        }
        let is_stale = operation.time_us() <= agreement.horizon_us;
        // The second bound keeps the key writable after the cluster's clocks were set back.
        let most_us = wall_ms
            .saturating_add(limits::OPERATION_AHEAD_MS)
            .saturating_mul(1_000)
            .max(agreement.latest_us() + limits::OPERATION_STEP_US);
        match refusal {
            Some(refusal) if !(write.is_retry || is_stale && write.may_be_applied) => {
                return refusal;
            }
            _ if is_stale => return Decision::Stale(agreement.latest_us()),
            _ if operation.time_us() > most_us => return Decision::Premature,
            None if needs_archive => return Decision::NeedsArchive,
            _ => {}
        }
        agreement.count = agreement.count.max(floor.count) + 1;
        let decision = refusal.unwrap_or(Decision::Applied(agreement.count));
        agreement.remember(operation, decision, write.versioning);
        if let Decision::Applied(revision) = decision {
            let beneath = write.beneath;
            self.archive(write.archived.as_deref().unwrap_or_default());
            self.apply(write, revision);
            if let Some(newest) = beneath {
                self.make_newest(newest);
            }
        }
        decision
    }

    /// The dot to report for an operation that was applied at `revision`.
    pub fn dot_of(&self, operation: OperationId, revision: u64) -> Dot {
        let live = self.versions.iter().map(|(dot, _)| *dot).find(|dot| dot.counter == revision);
        live.unwrap_or(Dot::new(actor_of(operation), revision))
    }

    fn refusal(&self, write: &ConditionalWrite) -> Option<Decision> {
        let revision = self.revision();
        let is_ended = |dot: Dot| !self.uploads().any(|open| open.id == dot.actor);
        match &write.change {
            _ if write.change.end_dot().is_some_and(is_ended) => Some(Decision::NoSuchUpload),
            _ if write.condition.is_some_and(|expected| expected != revision) => {
                Some(Decision::ConditionFailed(revision))
            }
            _ if write
                .beneath
                .is_some_and(|newest| !self.can_stay_newest(newest, write.versioning)) =>
            {
                Some(Decision::ConditionFailed(revision))
            }
            _ if self.displaces_protected(write) => Some(Decision::Locked),
            Change::Edit(revision, edit) => self.edited(*revision, edit, write.passed_ms).err(),
            Change::Delete
                if revision == 0
                    && !(write.marks_absent && self.marks_deletes(write.versioning)) =>
            {
                Some(Decision::NothingToDelete)
            }
            Change::Begin { .. } if self.uploads().count() >= limits::CONSENSUS_UPLOADS => {
                Some(Decision::TooManyUploads)
            }
            _ => self.lacks_room(write),
        }
    }

    fn apply(&mut self, write: ConditionalWrite, revision: u64) {
        let ConditionalWrite { change, operation, about, versioning, upload_ttl_ms, .. } = write;
        let is_marker = change == Change::Delete && self.marks_deletes(versioning);
        let ended = change.end_dot().map(|dot| dot.actor);
        let keeps_value = matches!(change, Change::Begin { .. } | Change::Abort { .. });
        let version = |value, expires_at_ms, large: Option<Large>| Version {
            operation,
            superseded: SupersededIds::NONE,
            retried: RetriedIds::NONE,
            value,
            expires_at_ms,
            large: large.map(Box::new),
            archived: None,
            about,
            surplus: Surplus::NONE,
        };
        let version = match change {
            Change::Value { bytes, expires_at_ms } => Some(version(bytes, expires_at_ms, None)),
            Change::Begin { begun_ms } => {
                let expires_at_ms = upload_ttl_ms.map(|ttl_ms| begun_ms.saturating_add(ttl_ms));
                Some(version(Bytes::new(), expires_at_ms, Some(Large::Open { begun_ms })))
            }
            Change::Finish(it) => {
                Some(version(Bytes::new(), it.expires_at_ms, Some(Large::Whole(it.manifest))))
            }
            Change::Delete if is_marker => Some(version(Bytes::new(), None, None)),
            Change::Delete | Change::Abort { .. } => None,
            Change::Edit(revision, edit) => {
                let (dot, new) =
                    self.edited(revision, &edit, write.passed_ms).expect("it was not refused");
                return self.replace(|_, it| it.0 == dot, new.map(|new| (dot, new)));
            }
            Change::Stamped(_) | Change::Operation(_) => unreachable!("these need other rules"),
        };
        let dot = Dot::new(ended.unwrap_or_else(|| self.unused_actor(operation)), revision);
        if !keeps_value {
            self.note(HistoryEntry {
                revision,
                is_null: versioning != Versioning::Enabled,
                is_marker,
            });
        }
        self.replace(
            |set, it| {
                Some(it.0.actor) == ended || !keeps_value && set.is_overwritten(it, versioning)
            },
            version.map(|version| (dot, version)),
        );
    }

    /// The actor of a new version or upload. Clients choose their operation ids, and one with the actor of an existing version would
    /// share its fragments and its archived contents. Aborting such an upload would even remove that version.
    fn unused_actor(&self, operation: OperationId) -> Actor {
        let mut actor = actor_of(operation);
        while self.clock.get(actor) > 0 {
            actor.0 = actor.0.wrapping_add(1);
        }
        actor
    }

    pub(super) fn replace(
        &mut self,
        is_replaced: impl Fn(&VersionSet, &(Dot, Version)) -> bool,
        new: Option<(Dot, Version)>,
    ) {
        let mut versions = std::mem::take(&mut self.versions);
        versions.retain(|it| !is_replaced(self, it));
        self.versions = versions;
        self.deletions.clear();
        new.into_iter().for_each(|(dot, version)| self.add(dot, version));
        self.clock = Clock::of(self.versions.iter().map(|(dot, _)| (dot.actor, dot.counter)));
        if let Some(agreement) = self.agreement.as_mut().filter(|it| !it.history.is_empty()) {
            let live = BTreeSet::from_iter(self.versions.iter().map(|(dot, _)| dot.counter));
            agreement.history.retain(|it| live.contains(&it.revision));
        }
    }
}

/// An actor from the random bits of an id, so that every attempt to begin an upload reports the same upload.
fn actor_of(operation: OperationId) -> Actor {
    Actor((operation.0 >> 64) as u64)
}
