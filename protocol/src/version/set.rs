//! The dotted version vector set of a key: its siblings, its merge rule and its encoding.
//!
//! **Merging.** A version or delete that only one side holds stays unless the other side's clock covers its dot: covered and absent
//! means replaced.
//!
//! **Duplicate retries.** A retry minted again on another node leaves two live versions with one operation id. Both are kept. Readers see
//! one ([`VersionSet::values`]), and their context replaces both. Dropping the higher dot would lose data: two retried operations can each
//! replace the other on different branches. A replica that dropped one duplicate and then saw the other replaced would treat both as
//! replaced, and merging two such replicas would lose both operations.
//!
//! **Pruning the clock.** After a restart, a coordinator uses a new actor for each key that it writes. The old actor's clock entry stays,
//! to prevent replaced versions from being resurrected. An entry without a live version or delete is *spent*. It can be pruned
//! ([`VersionSet::without`]) once no replica holds such a replaced version and no node uses the actor. Merging with an unpruned set
//! restores the entry, which is harmless.
//!
//! **Encoding** is the same on the wire and in the log. Unknown fields are preserved, and a set is encoded only once ([`EncodedSet`]).
//! - Set: `[clock, versions, deletions]`, then optionally the [`Agreement`] and the archived versions (`packed.rs`).
//! - Clock: `[actor, counter, actor, counter, ...]`.
//! - Version: `[actor, counter, operation, superseded, value, expiry or nil]`, then optionally `large`, write time, description,
//!   `retried` and lock.
//! - Deletion: `[actor, counter, operation, superseded]`, then optionally `retried`.

use std::cmp::{Ordering, Reverse};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use smallvec::SmallVec;

use super::archive::Archived;
use super::clock::{Clock, Dot, OperationId};
use super::consensus::Agreement;
use super::retried::RetriedIds;
use crate::about::About;
use crate::codec::{
    DecodeError, Invalid, Reader, Surplus, Wire, WireFields, Writer, decode, encode,
};
use crate::large::{Large, Manifest};
use crate::limits;

/// A live version. Immutable once minted.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Version {
    /// The client operation that made it.
    pub operation: OperationId,
    /// The operations that it replaced, so that their late retries are recognised.
    pub superseded: SupersededIds,
    /// The value, up to [`limits::INLINE_VALUE_BYTES`](crate::limits::INLINE_VALUE_BYTES).
    pub value: Bytes,
    /// The expiry in milliseconds since 1970. An expired value reads as deleted. It stays live for merging.
    pub expires_at_ms: Option<u64>,
    /// Set for a large value (`value` is empty) or an open upload (`value` holds the key's tips at its start). Boxed, as it is rare.
    pub large: Option<Box<Large>>,
    /// Set if the value or its manifest is stored in the bucket's archive. `value` and `large` are then empty.
    pub archived: Option<Box<Archived>>,
    /// The value's metadata.
    pub about: About,
    /// The retried operations among this write and its predecessors.
    pub retried: RetriedIds,
    /// Fields of a later version of this format.
    pub surplus: Surplus,
}

impl Version {
    /// Whether this is an unfinished upload.
    pub fn is_open(&self) -> bool {
        matches!(self.large.as_deref(), Some(Large::Open { .. }))
    }

    /// The manifest, if the value is large and not archived.
    pub fn manifest(&self) -> Option<&Manifest> {
        match self.large.as_deref() {
            Some(Large::Whole(manifest)) => Some(manifest),
            _ => None,
        }
    }

    /// The value's length in bytes, whether inline, large or archived.
    pub fn size(&self) -> u64 {
        if let Some(archived) = &self.archived {
            return archived.size();
        }
        self.manifest().map_or(self.value.len() as u64, Manifest::size)
    }

    /// The value's approximate size in its record.
    pub(super) fn record_bytes(&self) -> usize {
        self.manifest().map_or(self.value.len(), Manifest::record_bytes)
    }
}

/// A delete that has not been replaced. It keeps only operation ids, to detect retries of the delete or of the deleted writes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Deletion {
    /// The client operation that deleted.
    pub operation: OperationId,
    /// The operations that it replaced.
    pub superseded: SupersededIds,
    /// The retried operations among this delete and its predecessors.
    pub retried: RetriedIds,
    /// Fields of a later version of this format.
    pub surplus: Surplus,
}

/// The operation ids of a live version or an unreplaced delete.
struct Operations<'a> {
    dot: Dot,
    own: OperationId,
    superseded: &'a SupersededIds,
    retried: &'a RetriedIds,
}

impl Operations<'_> {
    /// Whether the write is known to have replaced the operation, directly or through other writes.
    fn has_replaced(&self, operation: OperationId) -> bool {
        self.superseded.contains(operation)
            || (operation != self.own && self.retried.contains(operation))
    }
}

/// The result of looking up an operation id in a set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    /// The operation created this live version.
    Live(Dot),
    /// The operation is a delete that has not been replaced.
    Deleted(Dot),
    /// Its version was replaced, and a later write remembers its id.
    Superseded {
        /// The write that remembers the operation.
        by: Dot,
    },
}

/// The live versions of a set. Nearly every key has one, which is stored without an allocation.
pub(super) type Versions = SmallVec<(Dot, Version), 1>;

/// A dotted version vector set: one clock, the live versions and the unreplaced deletes.
///
/// Invariants: versions and deletions are each sorted by dot, no dot appears twice, and the clock covers every dot.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct VersionSet {
    pub(super) clock: Clock,
    pub(super) versions: Versions,
    pub(super) deletions: Vec<(Dot, Deletion)>,
    pub(super) agreement: Option<Box<Agreement>>,
    pub(super) surplus: Surplus,
}

impl VersionSet {
    /// The set of a key that was never written.
    pub fn empty() -> VersionSet {
        VersionSet::default()
    }

    /// Builds a set and checks its invariants.
    ///
    /// # Errors
    /// The invariant that is violated.
    pub fn from_parts(
        clock: Clock,
        versions: impl IntoIterator<Item = (Dot, Version)>,
        deletions: Vec<(Dot, Deletion)>,
        surplus: Surplus,
    ) -> Result<VersionSet, Invalid> {
        let versions = versions.into_iter().collect();
        VersionSet { clock, versions, deletions, agreement: None, surplus }.checked()
    }

    pub(super) fn checked(self) -> Result<VersionSet, Invalid> {
        let set = self;
        if set.agreement().is_some_and(|agreement| !agreement.is_valid()) {
            return Err(Invalid::Counter);
        }
        let ascending = set.versions.is_sorted_by(|left, right| left.0 < right.0)
            && set.deletions.is_sorted_by(|left, right| left.0 < right.0)
            && !set.deletions.iter().any(|(dot, _)| set.version(*dot).is_some());
        if !ascending {
            return Err(Invalid::DotOrder);
        }
        let mut dots =
            set.versions.iter().map(|(dot, _)| dot).chain(set.deletions.iter().map(|(dot, _)| dot));
        if !dots.all(|dot| set.clock.covers(*dot)) {
            return Err(Invalid::UncoveredDot);
        }
        Ok(set)
    }

    /// The vector clock, which covers every event that the set has seen.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The live versions sorted by dot, including open uploads and duplicates from retries.
    pub fn versions(&self) -> &[(Dot, Version)] {
        &self.versions
    }

    /// How many live versions there are without open uploads.
    pub fn live(&self) -> u32 {
        u32::try_from(self.written().count()).unwrap_or(u32::MAX)
    }

    /// The live versions without open uploads, ascending by dot.
    pub(super) fn written(&self) -> impl Iterator<Item = &(Dot, Version)> {
        self.versions.iter().filter(|(_, version)| !version.is_open())
    }

    /// The versions visible to readers, sorted by dot: one per unreplaced operation, without open uploads.
    ///
    /// A retry through another coordinator gives an operation a second dot. If both versions are live, only one is returned. If a
    /// later write lists the operation as superseded, the surviving duplicate is hidden, because that write's client has already read the
    /// value. If two retried operations have superseded each other on different replicas, both are returned.
    pub fn values(&self) -> impl Iterator<Item = &(Dot, Version)> {
        self.written()
            .filter(|entry| !self.has_preferred_duplicate(entry) && !self.is_replaced(&entry.1))
    }

    /// Of an operation's versions, readers see the one that expires last, and among equals the one with the lowest dot.
    ///
    /// Each coordinator applies the TTL that it knows. The failed attempt on a stale node must not expire the acknowledged one.
    fn has_preferred_duplicate(&self, entry: &(Dot, Version)) -> bool {
        if self.versions.len() < 2 || self.agreement.is_some() {
            return false;
        }
        let preference = |(dot, version): &(Dot, Version)| {
            (version.expires_at_ms.unwrap_or(u64::MAX), Reverse(*dot))
        };
        let mut attempts = self.written().filter(|(_, other)| other.operation == entry.1.operation);
        attempts.any(|other| preference(other) > preference(entry))
    }

    /// Whether a write or delete in this set has superseded the version's operation, without being superseded itself.
    pub(crate) fn is_replaced(&self, version: &Version) -> bool {
        if self.versions.len() + self.deletions.len() < 2 || self.agreement.is_some() {
            return false;
        }
        self.operations().any(|other| {
            other.has_replaced(version.operation)
                && !self.is_retried_elsewhere(&other)
                && !self.remembers(other.own)
        })
    }

    fn remembers(&self, operation: OperationId) -> bool {
        self.operations()
            .any(|write| write.has_replaced(operation) && !self.is_retried_elsewhere(&write))
    }

    /// Whether a write is a first attempt whose retry was stored elsewhere. It hides nothing: it may have met other retried writes in
    /// another order than the retry, which is the attempt that its client knows of.
    fn is_retried_elsewhere(&self, write: &Operations<'_>) -> bool {
        !write.retried.contains(write.own)
            && self.operations().any(|other| other.retried.contains(write.own))
    }

    /// The deletes that nothing has replaced, ascending by dot.
    pub fn deletions(&self) -> &[(Dot, Deletion)] {
        &self.deletions
    }

    /// Fields of a later version of this format.
    pub fn surplus(&self) -> &Surplus {
        &self.surplus
    }

    /// The live version of this dot.
    pub fn version(&self, dot: Dot) -> Option<&Version> {
        let index = self.versions.binary_search_by_key(&dot, |entry| entry.0).ok()?;
        Some(&self.versions[index].1)
    }

    /// The causal frontier: the dots of the unreplaced writes and deletes. A replica that has seen them has seen this set's whole history.
    /// If there are none, or deletes may have been dropped, returns each actor's last event instead. Excludes open uploads.
    pub fn tips(&self) -> Vec<Dot> {
        let deletions = self.deletions.iter().map(|(dot, _)| *dot);
        let tips: Vec<Dot> = self.written().map(|(dot, _)| *dot).chain(deletions).collect();
        match tips.is_empty() || self.deletions.len() >= crate::limits::SUPERSEDED_IDS {
            true => {
                let clock = self.visible_clock();
                clock.iter().map(|(actor, counter)| Dot::new(actor, counter)).collect()
            }
            false => tips,
        }
    }

    /// When the latest of the live versions was written, as far as is known. See [`About::written_ms`].
    pub fn written_ms(&self) -> Option<u64> {
        self.written().filter_map(|(_, version)| version.about.written_ms).max()
    }

    /// Whether this is the set of a key that was never written.
    pub fn is_empty(&self) -> bool {
        self.clock.is_empty() && self.agreement.is_none()
    }

    /// Whether the key was written and has no live version.
    pub fn is_tombstone(&self) -> bool {
        self.versions.is_empty() && !self.is_empty()
    }

    /// When the last live version expires. `None` if there is none, or if one never expires, such as an open upload. A hidden attempt of a
    /// replaced write counts as expired, so that tombstone GC removes it with the delete or the value that hides it.
    pub fn expires_at_ms(&self) -> Option<u64> {
        let mut last_ms = None;
        for (_, version) in &self.versions {
            let is_hidden = !version.is_open() && self.is_replaced(version);
            let at_ms = if is_hidden { 0 } else { version.expires_at_ms? };
            last_ms = last_ms.max(Some(at_ms));
        }
        last_ms
    }

    /// Converts the set to a tombstone if it has live versions and all have expired by `wall_ms`. The tombstone has the same clock, so
    /// merging it removes those versions on any replica. A record with ballots changes only by consensus.
    pub fn expired(&self, wall_ms: u64) -> Option<VersionSet> {
        let has_expired = self.expires_at_ms().is_some_and(|at_ms| at_ms <= wall_ms);
        let tombstone = || VersionSet { versions: Versions::new(), ..self.clone() };
        (has_expired && self.agreement.is_none()).then(tombstone)
    }

    /// The approximate size of the live values in the record.
    pub fn value_bytes(&self) -> usize {
        self.versions.iter().map(|(_, version)| version.record_bytes()).sum()
    }

    /// Looks up an operation id. Ignores open uploads, because a repeated begin starts a new upload.
    pub fn find_operation(&self, operation: OperationId) -> Option<Found> {
        let live = self.written().find(|(_, version)| version.operation == operation);
        if let Some((dot, _)) = live {
            return Some(Found::Live(*dot));
        }
        let deleted = self.deletions.iter().find(|(_, deletion)| deletion.operation == operation);
        if let Some((dot, _)) = deleted {
            return Some(Found::Deleted(*dot));
        }
        let by = self.operations().find(|write| write.has_replaced(operation))?.dot;
        Some(Found::Superseded { by })
    }

    /// Whether operation ids may have been dropped. If so, an operation may have been applied even though [`VersionSet::find_operation`]
    /// does not find it, and the response to its retry must say so.
    pub fn operation_ids_full(&self) -> bool {
        self.deletions.len() >= crate::limits::SUPERSEDED_IDS
            || self.operations().any(|write| write.superseded.is_full())
    }

    /// The operation ids of each version, and then of each delete.
    fn operations(&self) -> impl Iterator<Item = Operations<'_>> {
        let versions = self.versions.iter().map(|(dot, version)| {
            let Version { operation, superseded, retried, .. } = version;
            Operations { dot: *dot, own: *operation, superseded, retried }
        });
        let deletions = self.deletions.iter().map(|(dot, deletion)| {
            let Deletion { operation, superseded, retried, .. } = deletion;
            Operations { dot: *dot, own: *operation, superseded, retried }
        });
        versions.chain(deletions)
    }
}

const WIDTH: usize = 16;

/// The operations that a version replaced: up to [`limits::SUPERSEDED_IDS`] ids, the most recently replaced first.
///
/// A context may cover writes that the coordinator does not hold. The zero id stands for these.
///
/// Kept as one byte string: in a received version it is a slice of the frame, without an allocation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct SupersededIds(Bytes);

impl SupersededIds {
    /// The ids of a version that replaces nothing.
    pub const NONE: SupersededIds = SupersededIds(Bytes::new());

    /// Stands for replaced operations whose ids are unknown.
    pub(super) const UNKNOWN: OperationId = OperationId(0);

    /// The first [`limits::SUPERSEDED_IDS`] distinct ids.
    pub fn of(ids: impl IntoIterator<Item = OperationId>) -> SupersededIds {
        let mut kept = [[0; WIDTH]; limits::SUPERSEDED_IDS];
        let mut count = 0;
        for id in ids {
            if count == kept.len() {
                break;
            }
            let bytes = id.0.to_be_bytes();
            if !kept[..count].contains(&bytes) {
                kept[count] = bytes;
                count += 1;
            }
        }
        SupersededIds(Bytes::copy_from_slice(kept[..count].as_flattened()))
    }

    /// Wraps encoded ids; `None` if the length is invalid.
    pub(super) fn from_bytes(bytes: Bytes) -> Option<SupersededIds> {
        let whole =
            bytes.len().is_multiple_of(WIDTH) && bytes.len() <= limits::SUPERSEDED_IDS * WIDTH;
        whole.then_some(SupersededIds(bytes))
    }

    /// The ids, sixteen big-endian bytes each.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// How many ids there are.
    pub fn len(&self) -> usize {
        self.0.len() / WIDTH
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether replaced operations may be missing from the list.
    pub fn is_full(&self) -> bool {
        self.len() == limits::SUPERSEDED_IDS || self.iter().any(|id| id == SupersededIds::UNKNOWN)
    }

    /// The id at index `age`, where 0 is the most recently replaced.
    pub fn get(&self, age: usize) -> Option<OperationId> {
        self.iter().nth(age)
    }

    /// The ids, the most recently replaced first.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = OperationId> + '_ {
        self.0.as_chunks().0.iter().map(|chunk| OperationId(u128::from_be_bytes(*chunk)))
    }

    /// Whether the id is among them.
    pub fn contains(&self, id: OperationId) -> bool {
        id != SupersededIds::UNKNOWN && self.iter().any(|other| other == id)
    }
}

impl std::fmt::Debug for SupersededIds {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

impl VersionSet {
    /// Merges two replicas' sets.
    pub fn merge(&self, other: &VersionSet) -> VersionSet {
        if other.overtakes(self) {
            return other.clone();
        }
        match self.agreement.is_some() || other.agreement.is_some() {
            true => self.merge_by_ballots(other),
            false => self.merge_by_dots(other),
        }
    }

    pub(super) fn merge_by_dots(&self, other: &VersionSet) -> VersionSet {
        let versions: Versions = join(&self.versions, &self.clock, &other.versions, &other.clock);
        let mut deletions: Vec<_> =
            join(&self.deletions, &self.clock, &other.deletions, &other.clock);
        // No correct node mints a value and a delete under one dot. If one did, the merged set must still be valid.
        deletions.retain(|(dot, _)| !versions.iter().any(|version| version.0 == *dot));
        VersionSet {
            clock: self.clock.merge(&other.clock),
            versions,
            deletions,
            agreement: None,
            surplus: later(&self.surplus, &other.surplus).clone(),
        }
    }

    /// A cheap test for the common case that this set is one newer write that replaces all of `other`, so that their merge equals this set.
    /// It may return false negatives.
    pub fn overtakes(&self, other: &VersionSet) -> bool {
        if self.agreement.is_some() || other.agreement.is_some() {
            return self.rank() > other.rank() && self.promised() >= other.promised();
        }
        let [(dot, _)] = &self.versions[..] else { return false };
        self.deletions.is_empty()
            && other.surplus.is_empty()
            && !other.clock.covers(*dot)
            && self.clock.descends(&other.clock)
    }

    /// Merges `other` into this set. Returns whether the set changed.
    pub fn merge_into(&mut self, other: &VersionSet) -> bool {
        let merged = self.merge(other);
        let changed = merged != *self;
        if changed {
            *self = merged;
        }
        changed
    }
}

/// Merges two lists sorted by dot. An entry on only one side is dropped if the other side's clock covers it.
fn join<T: Clone + Ord, C: Default + Extend<(Dot, T)>>(
    left: &[(Dot, T)],
    left_clock: &Clock,
    right: &[(Dot, T)],
    right_clock: &Clock,
) -> C {
    let mut joined = C::default();
    let (mut left, mut right) = (left.iter().peekable(), right.iter().peekable());
    loop {
        let order = match (left.peek(), right.peek()) {
            (Some(a), Some(b)) => a.0.cmp(&b.0),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return joined,
        };
        match order {
            Ordering::Less => {
                joined.extend(left.next().filter(|entry| !right_clock.covers(entry.0)).cloned())
            }
            Ordering::Greater => {
                joined.extend(right.next().filter(|entry| !left_clock.covers(entry.0)).cloned())
            }
            // The same write. Copies can differ only in fields of a later version; every replica keeps the greater one.
            Ordering::Equal => joined.extend(left.next().max(right.next()).cloned()),
        }
    }
}

/// Unknown fields cannot be merged, so every replica deterministically keeps the maximum.
fn later<'a>(left: &'a Surplus, right: &'a Surplus) -> &'a Surplus {
    left.max(right)
}

impl VersionSet {
    /// The last event of each actor that has neither a live version nor an unreplaced delete.
    pub fn spent(&self) -> Vec<Dot> {
        let events = self.clock().iter().map(|(actor, counter)| Dot::new(actor, counter));
        events.filter(|event| !self.names(*event)).collect()
    }

    /// The set without these clock entries, except those that are no longer spent.
    pub fn without(&self, spent: &[Dot]) -> VersionSet {
        let goes = |event: &Dot| spent.contains(event) && !self.names(*event);
        let events = self.clock().iter().map(|(actor, counter)| Dot::new(actor, counter));
        let clock = Clock::of(
            events.filter(|event| !goes(event)).map(|event| (event.actor, event.counter)),
        );
        VersionSet { clock, ..self.clone() }
    }

    /// Whether the event's actor has a live version or an unreplaced delete.
    fn names(&self, event: Dot) -> bool {
        self.versions().iter().any(|(dot, _)| dot.actor == event.actor)
            || self.deletions().iter().any(|(dot, _)| dot.actor == event.actor)
    }
}

/// The digest by which replicas are compared: BLAKE3-128 of the live versions' dots, expiries and values, in dot order. It excludes the
/// clock and operation ids, so that replicas that differ only in their history compare equal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LiveDigest(pub u128);

impl LiveDigest {
    /// The digest of an empty set or a tombstone. It is zero, so it does not affect a sum of digests.
    pub const NOTHING: LiveDigest = LiveDigest(0);
}

/// Domain separation for BLAKE3. Change the number if the format of the hash input changes.
const DOMAIN: &[u8] = b"kvorum live versions 1";

/// The size of the header that precedes each value in the hash input.
const HEAD_BYTES: usize = 33;

/// Values up to this length are hashed in one call, together with their header.
const GATHERED_BYTES: usize = 512;

impl VersionSet {
    /// The digest of the live versions.
    pub fn live_digest(&self) -> LiveDigest {
        // With consensus, tags and locks can change while the dot stays.
        let has_tags = |it: &Version| self.agreement.is_some() && it.about.description.is_some();
        let hash = match &self.versions[..] {
            [] => return LiveDigest::NOTHING,
            [(dot, version)]
                if version.value.len() <= GATHERED_BYTES
                    && version.large.is_none()
                    && version.archived.is_none()
                    && version.about.lock.is_none()
                    && !has_tags(version) =>
            {
                gathered(*dot, version)
            }
            versions => {
                let mut hasher = blake3::Hasher::new();
                hasher.update(DOMAIN);
                for (dot, version) in versions {
                    hasher.update(&head(*dot, version)).update(&version.value);
                    if let Some(large) = &version.large {
                        hasher.update(&encode(large));
                    }
                    if let Some(archived) = &version.archived {
                        hasher.update(&archived.length.to_be_bytes());
                    }
                    if has_tags(version) {
                        hasher.update(&encode(&version.about.description));
                    }
                    if let Some(lock) = &version.about.lock {
                        hasher.update(&encode(lock));
                    }
                }
                hasher.finalize()
            }
        };
        let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
        LiveDigest(u128::from_be_bytes(*first))
    }
}

/// A version's header in the hash input. Fixed-width fields and the value's length make the input unambiguous.
fn head(dot: Dot, version: &Version) -> [u8; HEAD_BYTES] {
    let mut head = [0u8; HEAD_BYTES];
    head[0..8].copy_from_slice(&dot.actor.0.to_be_bytes());
    head[8..16].copy_from_slice(&dot.counter.to_be_bytes());
    head[16] = u8::from(version.expires_at_ms.is_some()) | u8::from(version.large.is_some()) << 1;
    head[17..25].copy_from_slice(&version.expires_at_ms.unwrap_or(0).to_be_bytes());
    head[25..33].copy_from_slice(&(version.value.len() as u64).to_be_bytes());
    head
}

/// The fast path for a single small value. Hashing a stack buffer takes a third of the time of an incremental hasher.
fn gathered(dot: Dot, version: &Version) -> blake3::Hash {
    const VALUE: usize = DOMAIN.len() + HEAD_BYTES;
    let mut bytes = [0u8; VALUE + GATHERED_BYTES];
    bytes[..DOMAIN.len()].copy_from_slice(DOMAIN);
    bytes[DOMAIN.len()..VALUE].copy_from_slice(&head(dot, version));
    let end = VALUE + version.value.len();
    bytes[VALUE..end].copy_from_slice(&version.value);
    blake3::hash(&bytes[..end])
}

impl Wire for SupersededIds {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(self.as_bytes());
    }

    fn read(reader: &mut Reader) -> Result<SupersededIds, DecodeError> {
        SupersededIds::from_bytes(reader.bytes()?).ok_or(Invalid::OperationIds.into())
    }
}

impl Wire for (Dot, Version) {
    fn write(&self, writer: &mut Writer<'_>) {
        let (dot, version) = self;
        let About { written_ms, description, lock } = &version.about;
        // Omit trailing empty fields.
        let appended = match version {
            _ if version.surplus.count() > 0 || lock.is_some() => 5,
            _ if !version.retried.is_empty() => 4,
            _ if description.is_some() => 3,
            _ if written_ms.is_some() => 2,
            _ => u32::from(version.large.is_some()),
        };
        writer.array(Dot::COUNT + 4 + appended + version.surplus.count());
        dot.write_fields(writer);
        version.operation.write(writer);
        version.superseded.write(writer);
        version.value.write(writer);
        version.expires_at_ms.write(writer);
        if appended > 0 {
            version.large.write(writer);
        }
        if appended > 1 {
            written_ms.write(writer);
        }
        if appended > 2 {
            description.write(writer);
        }
        if appended > 3 {
            version.retried.write(writer);
        }
        if appended > 4 {
            lock.write(writer);
        }
        writer.encoded(version.surplus.encoded());
    }

    fn read(reader: &mut Reader) -> Result<(Dot, Version), DecodeError> {
        let mut fields = reader.open()?;
        let dot = Dot::read_fields(reader, &mut fields)?;
        let operation = reader.field(&mut fields)?;
        let superseded = reader.field(&mut fields)?;
        let value = reader.field(&mut fields)?;
        let expires_at_ms = reader.field(&mut fields)?;
        let large = reader.field_or(&mut fields, || None)?;
        let written_ms = reader.field_or(&mut fields, || None)?;
        let description = reader.field_or(&mut fields, || None)?;
        let retried = reader.field_or(&mut fields, || RetriedIds::NONE)?;
        let about = About { written_ms, description, lock: reader.field_or(&mut fields, || None)? };
        let surplus = reader.close_keeping(fields)?;
        Ok((
            dot,
            Version {
                operation,
                superseded,
                value,
                expires_at_ms,
                large,
                archived: None,
                about,
                retried,
                surplus,
            },
        ))
    }
}

impl Wire for Versions {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(self.len() as u32);
        self.iter().for_each(|version| version.write(writer));
    }

    fn read(reader: &mut Reader) -> Result<Versions, DecodeError> {
        let mut versions = Versions::new();
        reader.each(limits::LIST_ITEMS, |reader| {
            versions.push(<(Dot, Version)>::read(reader)?);
            Ok(())
        })?;
        Ok(versions)
    }
}

impl Wire for (Dot, Deletion) {
    fn write(&self, writer: &mut Writer<'_>) {
        let (dot, deletion) = self;
        // Omit the trailing field if it is empty.
        let has_retried = deletion.surplus.count() > 0 || !deletion.retried.is_empty();
        writer.array(Dot::COUNT + 2 + u32::from(has_retried) + deletion.surplus.count());
        dot.write_fields(writer);
        deletion.operation.write(writer);
        deletion.superseded.write(writer);
        if has_retried {
            deletion.retried.write(writer);
        }
        writer.encoded(deletion.surplus.encoded());
    }

    fn read(reader: &mut Reader) -> Result<(Dot, Deletion), DecodeError> {
        let mut fields = reader.open()?;
        let dot = Dot::read_fields(reader, &mut fields)?;
        let operation = reader.field(&mut fields)?;
        let superseded = reader.field(&mut fields)?;
        let retried = reader.field_or(&mut fields, || RetriedIds::NONE)?;
        let surplus = reader.close_keeping(fields)?;
        Ok((dot, Deletion { operation, superseded, retried, surplus }))
    }
}

impl Wire for VersionSet {
    fn write(&self, writer: &mut Writer<'_>) {
        let split = self.agreement.as_ref().and_then(|_| self.packed());
        let (set, packed) =
            split.as_ref().map_or((self, None), |(set, packed)| (set, Some(packed)));
        // Omit trailing empty fields.
        let has_packed = packed.is_some() || !set.surplus.is_empty();
        let has_agreement = has_packed || set.agreement.is_some();
        writer.array(3 + u32::from(has_agreement) + u32::from(has_packed) + set.surplus.count());
        set.clock.write(writer);
        set.versions.write(writer);
        set.deletions.write(writer);
        if has_agreement {
            set.agreement.write(writer);
        }
        match packed {
            Some(packed) => packed.write(writer),
            None if has_packed => writer.nil(),
            None => {}
        }
        writer.encoded(set.surplus.encoded());
    }

    fn read(reader: &mut Reader) -> Result<VersionSet, DecodeError> {
        let mut fields = reader.open()?;
        let clock = reader.field(&mut fields)?;
        let versions = reader.field(&mut fields)?;
        let deletions = reader.field(&mut fields)?;
        let agreement = reader.field_or(&mut fields, || None)?;
        let packed = reader.field_or(&mut fields, || None)?;
        let surplus = reader.close_keeping(fields)?;
        let mut set = VersionSet { clock, versions, deletions, agreement, surplus };
        if let Some(packed) = packed {
            set = set.with_packed(packed)?;
        }
        Ok(set.checked()?)
    }
}

/// A version set with its encoding. Cheap to clone; dereferences to the set.
///
/// A small set is copied when it is read from a frame. It is likely to stay in memory and must not keep the whole frame there, and a
/// copy costs less than decoding it again later.
#[derive(Clone, Debug)]
pub struct EncodedSet(Arc<Whole>);

#[derive(Debug)]
struct Whole {
    set: VersionSet,
    encoded: Bytes,
    /// Whether `encoded` is a slice of a received frame.
    is_in_frame: bool,
    /// Computed on first use.
    digest: OnceLock<SetDigest>,
}

/// BLAKE3-128 of a set's encoding, used to compare whole records. Equal digests imply equal sets. The converse holds for the encodings that
/// this version writes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct SetDigest(pub [u8; 16]);

crate::wire_newtype!(SetDigest);

impl EncodedSet {
    /// Encodes a set that is within the limits, such as one that was just read.
    ///
    /// # Panics
    /// On a set that exceeds a limit. For merged or minted sets use [`EncodedSet::bounded`].
    pub fn new(set: &VersionSet) -> EncodedSet {
        EncodedSet::bounded(set).expect("a set within the limits")
    }

    /// Encodes a set. The result shares no memory with the set's values, so it keeps no received frame in memory.
    ///
    /// # Errors
    /// The limit that the set exceeds. A merged or minted set can have more clock entries or versions than readers accept. Correct
    /// nodes do not cause that, but a node may receive anything.
    pub fn bounded(set: &VersionSet) -> Result<EncodedSet, DecodeError> {
        let mut out = Vec::with_capacity(size_estimate(set));
        set.write(&mut Writer::new(&mut out));
        EncodedSet::decode(out.into())
    }

    /// Decodes a set and keeps the bytes; its values are slices of them.
    ///
    /// # Errors
    /// If the bytes cannot be decoded.
    pub fn decode(encoded: Bytes) -> Result<EncodedSet, DecodeError> {
        let set = decode(encoded.clone())?;
        Ok(EncodedSet::of(set, encoded, false))
    }

    fn of(set: VersionSet, encoded: Bytes, is_in_frame: bool) -> EncodedSet {
        EncodedSet(Arc::new(Whole { set, encoded, is_in_frame, digest: OnceLock::new() }))
    }

    /// A copy that does not keep the received frame in memory.
    pub fn detached(&self) -> EncodedSet {
        if !self.0.is_in_frame {
            return self.clone();
        }
        EncodedSet::decode(Bytes::copy_from_slice(&self.0.encoded))
            .expect("a copy decodes as its original did")
    }

    /// The set.
    pub fn set(&self) -> &VersionSet {
        &self.0.set
    }

    /// The encoding's digest.
    pub fn digest(&self) -> SetDigest {
        *self.0.digest.get_or_init(|| {
            let hash = blake3::hash(&self.0.encoded);
            let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
            SetDigest(*first)
        })
    }

    /// The encoding.
    pub fn encoded(&self) -> &Bytes {
        &self.0.encoded
    }
}

/// A generous estimate of the encoded size, because growing the buffer would copy the values again.
fn size_estimate(set: &VersionSet) -> usize {
    let versions = set.versions().iter().map(|(_, it)| it.record_bytes() + it.about.bytes());
    let ids = set.operations().map(|write| WIDTH * (write.superseded.len() + write.retried.len()));
    let heads = 56 * (set.versions().len() + set.deletions().len()) + 18 * set.clock().len() + 16;
    let agreement = set.agreement().map_or(0, |it| 73 + it.recent.len() + 12 * it.history.len());
    versions.sum::<usize>() + ids.sum::<usize>() + heads + agreement
}

impl Deref for EncodedSet {
    type Target = VersionSet;

    fn deref(&self) -> &VersionSet {
        &self.0.set
    }
}

/// Compares the sets, not their bytes.
impl PartialEq for EncodedSet {
    fn eq(&self, other: &EncodedSet) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || self.0.set == other.0.set
    }
}

impl Eq for EncodedSet {}

impl Wire for EncodedSet {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.encoded(&self.0.encoded);
    }

    fn read(reader: &mut Reader) -> Result<EncodedSet, DecodeError> {
        let start = reader.position();
        reader.skip()?;
        let in_frame = reader.slice_from(start);
        if in_frame.len() <= limits::COPIED_SET_BYTES {
            return EncodedSet::decode(Bytes::copy_from_slice(&in_frame));
        }
        let set = decode(in_frame.clone())?;
        Ok(EncodedSet::of(set, in_frame, true))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{DOMAIN, GATHERED_BYTES, head};
    use crate::version::{Actor, Change, Dot, OperationId, Replaces, VersionSet};

    #[test]
    fn only_entries_of_which_nothing_is_left_are_spent_and_only_as_they_were_do_they_go() {
        let write = |set: &VersionSet, actor, operation| {
            let change = Change::Value { bytes: Bytes::from_static(b"v"), expires_at_ms: None };
            set.mint(Actor(actor), Replaces::Latest, change, OperationId(operation)).unwrap().set
        };
        let set = write(&write(&write(&VersionSet::empty(), 1, 1), 2, 2), 3, 3);
        let spent = [Dot::new(Actor(1), 1), Dot::new(Actor(2), 1)];
        assert_eq!(set.spent(), spent);
        let pruned = set.without(&spent);
        assert_eq!((pruned.clock().len(), pruned.spent().len()), (1, 0));
        assert_eq!(pruned.versions(), set.versions());
        assert_eq!(pruned.merge(&set), set, "whoever has it gives it back");
        let later = write(&set, 2, 4);
        assert_eq!(later.without(&spent).clock().len(), 2, "the second actor went on");
    }

    #[test]
    fn gathered_or_piece_by_piece_the_digest_is_the_same() {
        for length in [0, 1, GATHERED_BYTES - 1, GATHERED_BYTES, GATHERED_BYTES + 1] {
            let change =
                Change::Value { bytes: Bytes::from(vec![7; length]), expires_at_ms: Some(9) };
            let minted =
                VersionSet::empty().mint(Actor(3), Replaces::Nothing, change, OperationId(1));
            let set = minted.expect("minted").set;
            let (dot, version) = &set.versions()[0];
            let mut hasher = blake3::Hasher::new();
            hasher.update(DOMAIN).update(&head(*dot, version)).update(&version.value);
            assert_eq!(set.live_digest().0.to_be_bytes(), hasher.finalize().as_bytes()[..16]);
        }
    }
}
