//! The interface of the ordered index, which maps a record's key to its location in the log.
//!
//! The index can be rebuilt from the log, so it may be lost, but it must never be *silently* wrong. Each batch therefore atomically updates
//! a [`Sentinel`], which holds the index's progress and a checksum of its entries. A record that is in the log but unknown to the index
//! indicates index corruption. It is never treated as deleted.
//!
//! Implementations: [`crate::memory_index`] for simulations, and [`crate::sled_index`]. Both pass the suite `conformance`.

pub(crate) mod key_order;

use std::ops::ControlFlow;
use std::sync::Arc;

use kvorum_protocol::{Record, SetDigest, Version, VersionSet};
use kvorum_ring::PartitionId;

pub use self::key_order::{KeyFilter, OrderedRange};
use crate::limits;
use crate::log::{Location, SegmentId};
use crate::random::mix;

/// A record's key as the index orders it: class, partition, bucket, key (see `RecordKey`'s index bytes).
pub type IndexKey = Arc<[u8]>;

/// An entry of the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct IndexEntry {
    /// The sequence number of the key's newest record or removal marker.
    pub sequence: u64,
    /// Its place in the log.
    pub location: Location,
    /// Record or removal marker.
    pub state: EntryState,
    /// The number of live values; 0 for a tombstone or a removal marker.
    pub values: u16,
    /// Total size of the live values, including those stored as fragments; saturating.
    pub value_bytes: u64,
    /// Whether an upload of the key is open.
    pub has_uploads: bool,
    /// Whether the newest version is a delete marker. Never set in entries of an earlier release.
    pub is_marked_deleted: bool,
    /// Whether there are several live values, and none expires. Never set in entries of an earlier release.
    pub has_lasting_siblings: bool,
    /// When the last live value expires, in milliseconds since 1970. `None` if a value never expires, no value is live, or an upload is
    /// open.
    pub expires_at_ms: Option<u64>,
    /// Digest of the live versions: equal for replicas that would answer a read alike.
    pub digest: u128,
    /// Digest of the whole version set, which quorum reads compare. `None` for a removal marker, and for a record that may lack writes
    /// after corruption ([`Record::in_doubt`]). Such a record must be read from the log.
    pub set_digest: Option<SetDigest>,
    /// How to read the record without its largest value. `None` if all values are small, and in entries of an earlier release.
    pub head: Option<HeadEntry>,
}

/// Locates and verifies a record's [head](kvorum_protocol::key::EncodedHead), because a frame's checksum also covers the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeadEntry {
    /// The record's bytes before the value.
    pub before_bytes: u32,
    /// Its bytes after the value.
    pub after_bytes: u32,
    /// The position of the value's version in its set.
    pub position: u16,
    /// The head's checksum.
    pub checksum: [u8; 8],
}

/// What an entry refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryState {
    /// A record, perhaps a tombstone.
    Record,
    /// A removal marker: the key is gone. Segments up to `covers_through` may hold older records of it, which must not come back.
    Removed {
        /// The highest segment that may hold an older record of the key.
        covers_through: SegmentId,
    },
}

impl IndexEntry {
    /// Whether this is a removal marker.
    pub fn is_removed(&self) -> bool {
        matches!(self.state, EntryState::Removed { .. })
    }

    /// Whether all values have expired, so that reads show none.
    pub fn has_expired(&self, wall_ms: u64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms <= wall_ms)
    }

    /// Whether this entry has the contents of one that was just computed from the log, ignoring sequence, location and a marker's range.
    ///
    /// Scrubs and index rebuilds must both use this. If a rebuild kept an entry that a scrub rejects, each would start the other forever.
    pub(crate) fn has_contents_of(&self, computed: &IndexEntry) -> bool {
        let IndexEntry { sequence, location, state, .. } = *computed;
        let completed = IndexEntry {
            sequence,
            location,
            state,
            // An entry of an earlier release lacks these three.
            head: self.head.or(computed.head),
            is_marked_deleted: self.is_marked_deleted || computed.is_marked_deleted,
            has_lasting_siblings: self.has_lasting_siblings || computed.has_lasting_siblings,
            ..*self
        };
        self.is_removed() == computed.is_removed() && completed == *computed
    }

    /// Compares two copies of a removal marker: true if this one covers more segments, as it does after recovery has rewritten it. The
    /// index must reference the copy that covers more. Otherwise it would drop the marker too early.
    pub(crate) fn covers_more(&self, other: &IndexEntry) -> bool {
        let reach = |entry: &IndexEntry| match entry.state {
            EntryState::Removed { covers_through } => Some(covers_through),
            EntryState::Record => None,
        };
        reach(self) > reach(other)
    }

    /// Whether the entry has neither live values nor open uploads, like a tombstone.
    pub fn holds_nothing(&self) -> bool {
        self.values == 0 && !self.has_uploads
    }
}

/// The index's progress and the checksum of its entries. An index that does not match its sentinel is corrupt.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sentinel {
    /// The store that the index belongs to.
    pub store_id: u128,
    /// At least the number of the last log batch that the index covers. Every checkpoint increases it, even if nothing was written, so
    /// recovery can always detect an index that is older than the manifest.
    pub batch: u64,
    /// The count and checksum of all entries.
    pub sum: EntrySum,
}

/// A count and a checksum over a set of entries, updated with each change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EntrySum {
    /// Entries, markers included.
    pub entries: u64,
    /// Sum of a hash of (key, sequence) over all entries, modulo 2^64.
    pub hash: u64,
}

impl EntrySum {
    /// Adds the entry of a key at a sequence.
    pub fn add(&mut self, key: &[u8], sequence: u64) {
        self.entries = self.entries.wrapping_add(1);
        self.hash = self.hash.wrapping_add(entry_hash(key, sequence));
    }

    /// Reverses [`EntrySum::add`].
    pub fn subtract(&mut self, key: &[u8], sequence: u64) {
        self.entries = self.entries.wrapping_sub(1);
        self.hash = self.hash.wrapping_sub(entry_hash(key, sequence));
    }
}

/// FNV over the key, mixed with the sequence. It guards against loss, not against an adversary.
fn entry_hash(key: &[u8], sequence: u64) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for chunk in key.chunks(8) {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        hash =
            (hash ^ u64::from_le_bytes(word)).wrapping_mul(0x0000_0100_0000_01b3).rotate_left(29);
    }
    mix(hash ^ mix(sequence) ^ key.len() as u64)
}

/// Changes that take effect together with a new sentinel.
#[derive(Clone, Debug, Default)]
pub struct IndexBatch {
    /// Changes in ascending key order, at most one for a key; `None` removes the entry.
    pub changes: Vec<(IndexKey, Option<IndexEntry>)>,
    /// The sentinel after the changes.
    pub sentinel: Sentinel,
}

/// Why an index failed. The caller may always delete the index and rebuild it from the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum IndexError {
    /// It could not be opened, or it panicked while opening.
    #[error("the index cannot be opened")]
    Unopenable,
    /// An entry does not decode.
    #[error("an index entry is damaged")]
    Damaged,
    /// Another release has written it.
    #[error("the index has the format of another release")]
    OtherFormat,
    /// Reading, writing or syncing failed; the state on disk is unknown.
    #[error("the index failed to read or write")]
    Io,
    /// The disk is full. Reads still work, and the write may be retried.
    #[error("the index has no space left")]
    NoSpace,
    /// There is space again, but changes since the last flush may be lost. The index answers nothing until [`Index::catch_up`],
    /// after which it must be compared with the log.
    #[error("the index may have lost recent changes while its disk was full")]
    Behind,
}

/// An ordered map from keys to entries. The shard's workers share it; only the indexer applies and flushes.
pub trait Index: Send + Sync + 'static {
    /// The entry of a key.
    ///
    /// # Errors
    /// The index's error.
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError>;

    /// The entries of many keys, in their order.
    ///
    /// # Errors
    /// The index's error.
    fn get_all(&self, keys: &[Vec<u8>]) -> Result<Vec<Option<IndexEntry>>, IndexError> {
        keys.iter().map(|key| self.get(key)).collect()
    }

    /// A non-blocking [`Index::get`]. Returns `None` if it would block or fail.
    fn get_at_once(&self, key: &[u8]) -> Option<Option<IndexEntry>>;

    /// A hint that these keys are about to be looked up. It never blocks.
    fn prefetch(&self, _keys: &[Vec<u8>]) {}

    /// Applies a batch. Either all of it or nothing survives a crash, and batches survive in order: a later one never without an earlier
    /// one.
    ///
    /// # Errors
    /// The index's error. Its state is then unknown.
    fn apply(&self, batch: &IndexBatch) -> Result<(), IndexError>;

    /// Visits entries in ascending key order, from the first key at or after `start`, until the visitor breaks. The sentinel is not among
    /// them.
    ///
    /// # Errors
    /// The index's error.
    fn scan(
        &self,
        start: &[u8],
        visit: &mut dyn FnMut(&[u8], &IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError>;

    /// Visits the ordered keys of a range with their partitions, ascending, until the visitor breaks. The visitor may read the index.
    ///
    /// # Errors
    /// The index's error.
    fn scan_ordered(
        &self,
        range: OrderedRange<'_>,
        visit: &mut dyn FnMut(&[u8], PartitionId) -> ControlFlow<()>,
    ) -> Result<(), IndexError>;

    /// The sentinel of the last batch; `None` when the index is empty.
    ///
    /// # Errors
    /// The index's error.
    fn sentinel(&self) -> Result<Option<Sentinel>, IndexError>;

    /// Makes everything applied so far durable.
    ///
    /// # Errors
    /// The index's error. Its state is then unknown.
    fn flush(&self) -> Result<(), IndexError>;

    /// Bytes on disk, as far as known.
    ///
    /// # Errors
    /// The index's error.
    fn size_on_disk(&self) -> Result<u64, IndexError>;

    /// Approximate bytes of memory that the entries take.
    fn memory_bytes(&self) -> u64;

    /// Re-enables an index that is [`behind`](IndexError::Behind). The caller must reconcile it with the log before relying on it.
    fn catch_up(&self);
}

/// Opens the index of one shard, or deletes it. Opening may fail or panic; both count as unopenable.
pub trait IndexOpener: Send + 'static {
    /// The type of the opened index.
    type Index: Index;

    /// Opens the index, making an empty one when there is none.
    ///
    /// # Errors
    /// Any index error. The caller then destroys the index and opens it again.
    fn open(&mut self) -> Result<Self::Index, IndexError>;

    /// Bytes of the index on disk before it is opened, comparable with [`Index::size_on_disk`] at the last flush; `None` if
    /// unknown.
    fn size_on_disk(&self) -> Option<u64>;

    /// Deletes the index. The next `open` makes an empty one.
    ///
    /// # Errors
    /// [`IndexError::Io`] when the files cannot be deleted; then the shard cannot be opened.
    fn destroy(&mut self) -> Result<(), IndexError>;
}

/// Visits all entries of an index, ascending by key.
///
/// # Errors
/// The error of the index scan.
pub fn visit_all<I: Index>(
    index: &I,
    mut visit: impl FnMut(&[u8], &IndexEntry),
) -> Result<(), IndexError> {
    index.scan(&[], &mut |key, entry| {
        visit(key, entry);
        ControlFlow::Continue(())
    })
}

/// Visits all entries, and returns whether their count and checksum match the sentinel.
///
/// # Errors
/// The error of the index scan.
pub fn verify<I: Index>(
    index: &I,
    mut visit: impl FnMut(&[u8], &IndexEntry),
) -> Result<bool, IndexError> {
    let Some(sentinel) = index.sentinel()? else { return Ok(false) };
    let mut sum = EntrySum::default();
    visit_all(index, |key, entry| {
        sum.add(key, entry.sequence);
        visit(key, entry);
    })?;
    Ok(sum == sentinel.sum)
}

/// The index entry of a record.
pub(crate) fn record_entry(record: &Record, sequence: u64, location: Location) -> IndexEntry {
    digested_entry(record, record.set.live_digest().0, sequence, location)
}

/// The index entry of a record whose live versions have this digest.
pub(crate) fn digested_entry(
    record: &Record,
    digest: u128,
    sequence: u64,
    location: Location,
) -> IndexEntry {
    let set = &record.set;
    let (values, value_bytes) = summary(set);
    IndexEntry {
        sequence,
        location,
        state: EntryState::Record,
        values,
        value_bytes,
        has_uploads: set.uploads().next().is_some(),
        is_marked_deleted: set.is_marked_deleted(),
        has_lasting_siblings: values > 1 && set.values().all(|(_, it)| it.expires_at_ms.is_none()),
        expires_at_ms: set.expires_at_ms(),
        digest,
        set_digest: (!record.in_doubt).then(|| set.digest()),
        head: record.head(limits::LEFT_OUT_VALUE_BYTES).map(|head| HeadEntry {
            before_bytes: head.before.len() as u32,
            after_bytes: head.after.len() as u32,
            position: head.position,
            checksum: head.checksum(),
        }),
    }
}

/// The index entry of a removal marker.
pub(crate) fn removal_entry(
    covers_through: SegmentId,
    sequence: u64,
    location: Location,
) -> IndexEntry {
    IndexEntry {
        sequence,
        location,
        state: EntryState::Removed { covers_through },
        values: 0,
        value_bytes: 0,
        has_uploads: false,
        is_marked_deleted: false,
        has_lasting_siblings: false,
        expires_at_ms: None,
        digest: 0,
        set_digest: None,
        head: None,
    }
}

/// The number of values that a reader sees, and their bytes, saturating.
pub(crate) fn summary(set: &VersionSet) -> (u16, u64) {
    totals(set.values().map(|(_, version)| version))
}

fn totals<'a>(versions: impl Iterator<Item = &'a Version>) -> (u16, u64) {
    versions.fold((0, 0), |(values, bytes), version| {
        (values.saturating_add(1), bytes.saturating_add(version.size()))
    })
}

/// As [`summary`], without values that have expired at `wall_ms`.
pub(crate) fn summary_at(set: &VersionSet, wall_ms: u64) -> (u16, u64) {
    let versions = set.values().map(|(_, version)| version);
    totals(versions.filter(|version| version.expires_at_ms.is_none_or(|at_ms| at_ms > wall_ms)))
}
