//! Moves the contents of old versions out of their key's record, so that a write does not carry them.
//!
//! The *contents* of a version are its bytes, or the manifest of a large value. Those of an *archived* version are the value of an ordinary,
//! immutable record in the bucket's [archive](crate::BucketName::archive), on the key's own owners. The key's record keeps everything that
//! decisions and listings need. Two rules make this safe:
//!
//! 1. **Contents are stored before a state refers to them.** A write that would leave too many old bytes in the record is answered with
//!    [`Decision::NeedsArchive`](super::Decision::NeedsArchive). Its coordinator stores them on a majority, and repeats the write.
//! 2. **Only versions of a chosen state are archived.** A removed version never returns. So its contents are garbage once a linearizable
//!    read lacks it, however late they were stored.

use bytes::Bytes;
use kvorum_ring::PartitionId;
use kvorum_ring::hash::ARCHIVE_SUFFIX_BYTES;

use super::clock::{Actor, Dot};
use super::conditional::ConditionalWrite;
use super::mint::Change;
use super::set::{Version, VersionSet};
use crate::codec::encode;
use crate::key::Key;
use crate::large::{Coding, ContentHash, Manifest, Part, PartId};
use crate::limits;
use crate::message::KeyVersion;

crate::wire_struct! {
    /// What a record keeps of archived contents.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Archived {
        /// Their length in bytes.
        pub length: u32,
        /// For a value over [`limits::LOADED_VERSION_BYTES`]: its hash as a [`Part`].
        pub hash: Option<ContentHash>,
        /// Set if the contents are a manifest.
        pub large: Option<ArchivedManifest>,
    }
}

crate::wire_struct! {
    /// What a record keeps of an archived manifest.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct ArchivedManifest {
        /// The value's length in bytes.
        pub size: u64,
        /// The partition of its first part, whose holders are notified when the version is removed.
        pub partition: PartitionId,
    }
}

impl Archived {
    /// The length of the version's value.
    pub fn size(&self) -> u64 {
        self.large.map_or(self.length.into(), |it| it.size)
    }
}

/// Identifies a version among those of its key. Unlike the revision, it never changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ArchiveId {
    actor: Actor,
    /// The time in the id of the operation that added the version.
    time_us: u64,
}

/// The partition of a part that stands for archived contents. No ring has it.
const NO_PARTITION: PartitionId = PartitionId(u32::MAX);

impl ArchiveId {
    /// The id of a version, whether it is archived or not.
    pub fn of((dot, version): &(Dot, Version)) -> ArchiveId {
        ArchiveId { actor: dot.actor, time_us: version.operation.time_us() }
    }

    /// The id of the contents that a part stands for; `None` if it is an erasure-coded one.
    pub fn of_part(upload: Actor, part: &Part) -> Option<ArchiveId> {
        (part.partition == NO_PARTITION).then_some(ArchiveId { actor: upload, time_us: part.id.0 })
    }

    /// Whether a version that a read has returned may have these contents. A read shows its time only in milliseconds.
    pub fn may_belong_to(self, version: &KeyVersion) -> bool {
        !version.is_marker
            && version.value.dot.actor == self.actor
            && version.added_ms == self.time_us / 1_000
    }

    /// Whether a key is short enough to have archived versions.
    pub fn fits(key: &Key) -> bool {
        key.as_bytes().len() + ARCHIVE_SUFFIX_BYTES <= limits::KEY_BYTES
    }

    /// The key in the archive; `None` unless the version's key [fits](ArchiveId::fits).
    pub fn key(self, key: &Key) -> Option<Key> {
        let (actor, time) = (self.actor.0.to_be_bytes(), self.time_us.to_be_bytes());
        Key::new([key.as_bytes(), &actor, &time].concat()).ok()
    }

    /// The inverse of [`ArchiveId::key`].
    pub fn split(archive_key: &Key) -> Option<(Key, ArchiveId)> {
        let (key, suffix) = archive_key.as_bytes().split_last_chunk::<ARCHIVE_SUFFIX_BYTES>()?;
        let suffix = u128::from_be_bytes(*suffix);
        let id = ArchiveId { actor: Actor((suffix >> 64) as u64), time_us: suffix as u64 };
        Some((Key::new(Bytes::copy_from_slice(key)).ok()?, id))
    }

    /// A part that stands for the contents, so that any client can read them like a large value.
    pub fn part(self, archived: &Archived) -> Part {
        Part {
            id: PartId(self.time_us),
            partition: NO_PARTITION,
            coding: Coding { data: 1, parity: 0, piece_bytes: limits::PIECE_BYTES },
            length: archived.length,
            hash: archived.hash.unwrap_or(ContentHash([0; 16])),
        }
    }

    /// A manifest of the value's size whose parts stand for the contents. Reading them fails if the contents are lost.
    pub fn manifest(self, archived: &Archived) -> Manifest {
        let size = archived.size();
        let starts = (0..size).step_by(limits::PART_BYTES as usize);
        let lengths = starts.map(|start| (size - start).min(limits::PART_BYTES.into()) as u32);
        Manifest { parts: lengths.map(|length| Part { length, ..self.part(archived) }).collect() }
    }
}

impl Version {
    /// The bytes or the encoded manifest, unless they are archived.
    pub fn contents(&self) -> Bytes {
        self.manifest().map_or_else(|| self.value.clone(), encode)
    }

    /// Whether the contents are larger than what a record and an index would keep in their place.
    pub(super) fn is_worth_archiving(&self) -> bool {
        self.record_bytes() > limits::ALWAYS_KEPT_BYTES && self.surplus.is_empty()
    }

    fn archive(&mut self) {
        let large = self.manifest().and_then(|manifest| {
            Some(ArchivedManifest {
                size: manifest.size(),
                partition: manifest.parts.first()?.partition,
            })
        });
        let hash = (self.value.len() > limits::LOADED_VERSION_BYTES)
            .then(|| ContentHash::of_part(&[ContentHash::of_piece(&self.value)]));
        let length = self.contents().len() as u32;
        self.archived = Some(Box::new(Archived { length, hash, large }));
        (self.value, self.large) = (Bytes::new(), None);
    }
}

impl VersionSet {
    /// The versions that are old after this write, and whose contents its coordinator has yet to store.
    pub fn unarchived<'a>(
        &'a self,
        write: &'a ConditionalWrite,
    ) -> impl Iterator<Item = &'a (Dot, Version)> {
        let stored = write.archived.as_deref().unwrap_or_default();
        self.written().filter(move |it| {
            it.1.is_worth_archiving()
                && Some(it.0.counter) != write.beneath
                && !self.is_overwritten(it, write.versioning)
                && !stored.contains(&ArchiveId::of(it))
        })
    }

    /// Whether the write must wait until more contents are stored. A delete never does, so that it needs no space.
    pub(super) fn needs_archive(&self, write: &ConditionalWrite) -> bool {
        let (Some(stored), Change::Value { .. } | Change::Finish(_)) =
            (&write.archived, &write.change)
        else {
            return false;
        };
        // Concurrent writes have added versions since. Waiting for each of them could starve this one.
        let most_bytes =
            if stored.is_empty() { limits::KEPT_HISTORY_BYTES } else { limits::INLINE_VALUE_BYTES };
        self.unarchived(write).map(|(_, it)| it.record_bytes()).sum::<usize>() > most_bytes
    }

    /// Drops the contents that are stored in the archive.
    pub(super) fn archive(&mut self, stored: &[ArchiveId]) {
        for version in &mut self.versions {
            if version.1.is_worth_archiving() && stored.contains(&ArchiveId::of(version)) {
                version.1.archive();
            }
        }
    }
}
