//! Versioning in `consensus` buckets, as in Amazon S3: a key's record keeps its earlier values.
//!
//! A put adds a version, and a delete adds a *delete marker*. The *current* value is the version with the highest revision, unless that is
//! a marker. A write made while versioning is off or suspended is the key's *null version*, and replaces the previous null version. All
//! other versions stay until a client removes them or they expire.
//!
//! A copy of a history adds its older versions *beneath* the newest one, so that readers never take them for current. Revisions still order
//! the versions, so the same write gives the newest version a higher revision.
//!
//! Each of these is one write to one record, so a crash leaves nothing to repair. In return, every write carries the metadata of all
//! versions. Their contents move to an archive (`archive.rs`).

use bytes::Bytes;

use super::clock::Dot;
use super::conditional::{ConditionalWrite, Decision};
use super::mint::Change;
use super::set::{Version, VersionSet};
use crate::about::{About, INCOMPLETE_TAG, Tag};
use crate::limits;
use crate::lock::Retention;

crate::wire_enum! {
    /// Whether a bucket's writes keep the values that they replace.
    #[derive(Copy, Default)]
    pub enum Versioning {
        /// Versioning was never enabled.
        #[default]
        1 = Off,
        /// Every write adds a version.
        2 = Enabled,
        /// Writes replace the null version. The other versions stay.
        3 = Suspended,
    }
}

impl Versioning {
    /// The inverse of [`Versioning::name`].
    pub fn named(name: &str) -> Option<Versioning> {
        [Versioning::Off, Versioning::Enabled, Versioning::Suspended]
            .into_iter()
            .find(|it| it.name() == name)
    }

    /// The name used on the command line and in output.
    pub fn name(self) -> &'static str {
        match self {
            Versioning::Off => "off",
            Versioning::Enabled => "enabled",
            Versioning::Suspended => "suspended",
        }
    }
}

crate::wire_struct! {
    /// A version's role in the history of its key.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct HistoryEntry {
        /// The version's revision.
        pub revision: u64,
        /// It is the null version.
        pub is_null: bool,
        /// It is a delete marker.
        pub is_marker: bool,
    }
}

crate::wire_enum! {
    /// A change to one existing version.
    pub enum VersionEdit {
        /// Removes it permanently. If it was the newest, the next one becomes current.
        1 = Remove,
        /// Changes its tags, and keeps its revision.
        2 = Retag {
            /// The tags whose names begin with this are removed first.
            prefix: String,
            /// The tags to set.
            tags: Vec<Tag>,
        },
        /// Sets or removes its retention. A running one can only be [extended](Retention::extends), unless it is bypassed.
        3 = Retain {
            /// The new retention.
            retention: Option<Retention>,
            /// Ignore a retention in governance mode.
            bypass: bool,
        },
        /// Places or lifts its legal hold.
        4 = Hold {
            /// False lifts it.
            hold: bool,
        },
        /// Removes it, even under a retention in governance mode.
        5 = RemoveBypassing,
    }
}

impl VersionEdit {
    /// Whether it ignores a retention in governance mode.
    pub fn bypasses_governance(&self) -> bool {
        matches!(self, VersionEdit::RemoveBypassing | VersionEdit::Retain { bypass: true, .. })
    }

    /// Whether it can end a protection early, which needs the right [`UNLOCK`](crate::Rights::UNLOCK).
    pub fn unlocks(&self) -> bool {
        self.bypasses_governance() || *self == VersionEdit::Hold { hold: false }
    }

    /// Whether it sets a part of the version's lock.
    pub fn sets_lock(&self) -> bool {
        matches!(self, VersionEdit::Retain { .. } | VersionEdit::Hold { .. })
    }
}

impl VersionSet {
    /// The version that a get returns.
    pub fn current(&self) -> Option<&(Dot, Version)> {
        self.newest().filter(|(dot, _)| !self.entry(*dot).is_marker)
    }

    /// Whether the newest version is a delete marker.
    pub fn is_marked_deleted(&self) -> bool {
        let has_history = self.agreement().is_some_and(|it| !it.history.is_empty());
        has_history && self.newest().is_some_and(|(dot, _)| self.entry(*dot).is_marker)
    }

    /// The version or delete marker with the highest revision.
    fn newest(&self) -> Option<&(Dot, Version)> {
        self.written().max_by_key(|(dot, _)| dot.counter)
    }

    /// Whether the newest version has this revision, and a write would not replace it.
    pub(super) fn can_stay_newest(&self, revision: u64, versioning: Versioning) -> bool {
        self.newest()
            .is_some_and(|it| it.0.counter == revision && !self.is_overwritten(it, versioning))
    }

    /// Gives a version the next revision. It keeps its actor, by which its fragments are found. Its [`INCOMPLETE_TAG`] gets the write
    /// time of the version that has just been added.
    pub(super) fn make_newest(&mut self, revision: u64) {
        let copied_ms = self.newest().and_then(|(_, added)| added.about.written_ms);
        let found = self.written().find(|(dot, _)| dot.counter == revision);
        let (dot, mut version) = found.cloned().expect("the write has not replaced it");
        if version.about.tag(INCOMPLETE_TAG).is_some()
            && let Some(about) = version.about.tagged_incomplete(copied_ms)
        {
            version.about = about;
        }
        let agreement = self.agreement.get_or_insert_default();
        agreement.count += 1;
        let moved = Dot::new(dot.actor, agreement.count);
        self.note(HistoryEntry { revision: moved.counter, ..self.entry(dot) });
        self.replace(|_, it| it.0 == dot, Some((moved, version)));
    }

    /// All versions and delete markers, the newest first.
    pub fn history(&self) -> Vec<(&(Dot, Version), HistoryEntry)> {
        let mut all = Vec::from_iter(self.written().map(|it| (it, self.entry(it.0))));
        all.sort_unstable_by_key(|(_, entry)| std::cmp::Reverse(entry.revision));
        all
    }

    /// The versioning under which the write with this dot was stored. It differs from the bucket's `current` one if a retry follows a
    /// change of the setting. Without a catalog, `current` is assumed of a write that is no longer stored.
    pub fn versioning_of(&self, dot: Dot, current: Versioning) -> Versioning {
        if !self.written().any(|it| it.0 == dot) {
            return match self.agreement().and_then(|it| it.was_versioned(dot.counter)) {
                Some(true) => Versioning::Enabled,
                Some(false) if current == Versioning::Enabled => Versioning::Suspended,
                _ => current,
            };
        }
        let entry = self.entry(dot);
        if !entry.is_null {
            Versioning::Enabled
        } else if entry.is_marker || current != Versioning::Off {
            Versioning::Suspended
        } else {
            Versioning::Off
        }
    }

    /// A null version that is a value needs no stored entry, so buckets without versioning have none.
    pub(super) fn entry(&self, dot: Dot) -> HistoryEntry {
        let (entries, revision) = (self.agreement().map_or(&[][..], |it| &it.history), dot.counter);
        let place = entries.binary_search_by_key(&revision, |it| it.revision);
        place.map_or(HistoryEntry { revision, is_null: true, is_marker: false }, |it| entries[it])
    }

    /// Stores the entry of the newest version.
    pub(super) fn note(&mut self, entry: HistoryEntry) {
        let history = &mut self.agreement.get_or_insert_default().history;
        history.retain(|it| it.revision != entry.revision);
        history.extend(Some(entry).filter(|it| it.is_marker || !it.is_null));
    }

    /// Whether a delete adds a marker. A coordinator that has not learned the bucket's setting yet must not uncover an older version.
    pub(super) fn marks_deletes(&self, versioning: Versioning) -> bool {
        versioning != Versioning::Off || self.agreement().is_some_and(|it| !it.history.is_empty())
    }

    /// Whether a put or delete replaces this version.
    pub(super) fn is_overwritten(
        &self,
        (dot, version): &(Dot, Version),
        versioning: Versioning,
    ) -> bool {
        !version.is_open() && versioning != Versioning::Enabled && self.entry(*dot).is_null
    }

    /// Refuses a write for which the record has no room. A value can always be deleted.
    ///
    /// A history that fits if it is written from the oldest version on also fits if the newest comes first. A copy has room for one
    /// further version, so that it can store a version of a full key again before it removes the old one.
    pub(super) fn lacks_room(&self, write: &ConditionalWrite) -> Option<Decision> {
        let new_bytes = match &write.change {
            Change::Value { bytes, .. } => bytes.len(),
            Change::Finish(_) => 0,
            Change::Delete if self.current().is_none() || write.beneath.is_some() => 0,
            _ => return None,
        };
        let kept = || self.written().filter(|it| !self.is_overwritten(it, write.versioning));
        let older = kept().filter(|(dot, _)| Some(dot.counter) != write.beneath);
        let can_archive = write.archived.is_some();
        let sizes = older.map(|(_, it)| match can_archive && it.is_worth_archiving() {
            true => it.about.bytes(),
            false => it.record_bytes() + it.about.bytes(),
        });
        let is_beneath_value = write.beneath.is_some() && self.current().is_some();
        let mut count = usize::from(is_beneath_value);
        let mut bytes = 0;
        let mut largest = 0;
        for size in sizes {
            count += 1;
            bytes += size;
            largest = largest.max(size);
        }
        if write.is_copy {
            count = count.saturating_sub(1);
            bytes -= largest;
        }
        if count >= limits::VERSIONS || bytes >= limits::SIBLING_BYTES {
            return Some(Decision::TooManyVersions);
        }
        if can_archive {
            return None;
        }
        let inline_bytes = new_bytes + kept().map(|(_, it)| it.value.len()).sum::<usize>();
        (inline_bytes > limits::INLINE_VALUE_BYTES && new_bytes > limits::ALWAYS_INLINE_BYTES)
            .then_some(Decision::NeedsUpload)
    }

    /// Whether the record has used nine tenths of its room for versions, or for their metadata.
    pub fn is_nearly_full(&self) -> bool {
        if self.agreement().is_none_or(|it| it.history.is_empty()) {
            return false;
        }
        let bytes: usize = self.written().map(|(_, it)| it.record_bytes() + it.about.bytes()).sum();
        self.live() as usize * 10 >= limits::VERSIONS * 9 || bytes * 10 >= limits::SIBLING_BYTES * 9
    }

    /// Whether a version or an open upload has expired by `wall_ms`.
    pub fn has_expired(&self, wall_ms: u64) -> bool {
        self.versions.iter().any(|(_, it)| is_expired(it, wall_ms))
    }

    /// Deletes what has expired. Merely hiding it would let a coordinator with a slower clock return it again. An expired current value
    /// becomes a delete marker if older versions remain.
    pub fn delete_expired(&mut self, wall_ms: u64) {
        if !self.has_expired(wall_ms) {
            return;
        }
        let has_older = self.written().any(|(_, it)| !is_expired(it, wall_ms));
        let current = self.current().filter(|(_, it)| has_older && is_expired(it, wall_ms));
        let marker = current.map(|(dot, it)| {
            let mut about = About { written_ms: it.expires_at_ms, ..About::default() };
            // The history beneath the marker is as incomplete as before.
            if let Some(tag) = it.about.tags().iter().find(|tag| tag.name == INCOMPLETE_TAG) {
                about = about.retagged(INCOMPLETE_TAG, std::slice::from_ref(tag));
            }
            (
                *dot,
                Version {
                    value: Bytes::new(),
                    expires_at_ms: None,
                    large: None,
                    archived: None,
                    about,
                    ..it.clone()
                },
            )
        });
        if let Some((dot, _)) = marker {
            self.note(HistoryEntry { is_marker: true, ..self.entry(dot) });
        }
        self.agreement.get_or_insert_default().count += 1;
        self.replace(|_, (_, it)| is_expired(it, wall_ms), marker);
    }
}

fn is_expired(version: &Version, wall_ms: u64) -> bool {
    version.expires_at_ms.is_some_and(|at_ms| at_ms <= wall_ms)
}
