//! Lists a partition across all buckets: keys by hash for anti-entropy, tombstones for GC, and whole records for rebuilds.
//!
//! A replica that lost its log needs all records, including tombstones, so those are compared one by one rather than by Merkle trees.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use kvorum_antientropy::{Digest, LeafKey, Sum};
use kvorum_protocol::{BucketName, EncodedSet, Key, Record, RecordKey, SetDigest, Space};
use kvorum_ring::{ClassId, KeyHash, PartitionId};

use super::Reader;
use crate::event::ReadError;
use crate::files::{File, Files};
use crate::index::{Index, IndexEntry, IndexError};
use crate::job::{ContentsOverlay, Expired, Fingerprinting, Loaded, Need, TombstoneOverlay};
use crate::limits;
use crate::log::{Location, Logged, parse_frame};
use crate::request::{
    ContentsKey, ContentsPage, ContentsRange, Fetch, Named, RecordDigest, RecordsPage,
    RecordsRange, TombstonePage, TombstoneRange,
};
use crate::shard::table::Placed;

/// Bytes of an index key in front of its bucket: space, class, partition, and the length of the bucket's name.
const HEAD_BYTES: usize = 7;

/// The common prefix of a partition's index keys.
pub(super) fn prefix(class: ClassId, partition: PartitionId) -> Vec<u8> {
    // The prefix ends before the bucket, so any bucket and key will do.
    let bucket = BucketName::from_bytes(Bytes::from_static(b"b")).expect("a letter is a name");
    let key = Key::new(Bytes::from_static(&[0])).expect("one byte is a key");
    let any = RecordKey { space: Space::Owned, class, partition, bucket, key };
    let mut prefix = any.to_index_bytes();
    prefix.truncate(HEAD_BYTES - 1);
    prefix
}

/// The hash of the bucket and key in an index key; `None` if it is malformed.
pub(crate) fn hash_of(index_key: &[u8]) -> Option<KeyHash> {
    let (head, rest) = index_key.split_first_chunk::<HEAD_BYTES>()?;
    let (bucket, key) = rest.split_at_checked(usize::from(head[HEAD_BYTES - 1]))?;
    Some(KeyHash::of(bucket, key))
}

/// Visits the index entries of a partition's owned records, ascending by index key.
pub(crate) fn visit<I: Index>(
    index: &I,
    class: ClassId,
    partition: PartitionId,
    each: &mut dyn FnMut(&[u8], &IndexEntry),
) -> Result<(), IndexError> {
    let prefix = prefix(class, partition);
    index.scan(&prefix, &mut |key, entry| {
        if !key.starts_with(&prefix) {
            return ControlFlow::Break(());
        }
        each(key, entry);
        ControlFlow::Continue(())
    })
}

/// Collects the keys with the lowest hashes in a range, at most `limit + 1`.
struct Lowest {
    range: ContentsRange,
    keys: BTreeMap<KeyHash, (Box<[u8]>, Option<Digest>)>,
}

impl Lowest {
    /// Adds a key that holds a record.
    fn add(&mut self, key: &[u8], digest: impl FnOnce() -> u128) {
        let ContentsRange { leaves, from, through, limit, .. } = self.range;
        let Some(hash) = hash_of(key) else { return };
        if !leaves.contain(hash) || hash < from || hash > through {
            return;
        }
        self.keys.insert(hash, (key.into(), Digest::new(digest())));
        if self.keys.len() > limit as usize + 1 {
            self.keys.pop_last();
        }
    }
}

/// A page of a partition's keys. `overlay`, ascending by index key, takes precedence over the index.
pub(crate) fn page<I: Index>(
    index: &I,
    range: &ContentsRange,
    leaf_key: &LeafKey,
    overlay: &[ContentsOverlay],
) -> Result<ContentsPage, IndexError> {
    let mut lowest = Lowest { range: *range, keys: BTreeMap::new() };
    for ContentsOverlay { key, record, digest, .. } in overlay {
        if let Some(record) = record {
            lowest.add(key, || digest.unwrap_or_else(|| record.set.live_digest().0));
        }
    }
    visit(index, range.class, range.partition, &mut |key, entry| {
        let is_in_overlay = overlay.binary_search_by(|newer| (*newer.key).cmp(key)).is_ok();
        if !is_in_overlay && !entry.is_removed() {
            lowest.add(key, || entry.digest);
        }
    })?;
    let more = lowest.keys.len() > range.limit as usize;
    let mut keys = Vec::with_capacity(lowest.keys.len());
    for (hash, (key, digest)) in lowest.keys.into_iter().take(range.limit as usize) {
        let key =
            RecordKey::from_index_bytes(&Bytes::from(key)).map_err(|_| IndexError::Damaged)?;
        let tag = digest.map(|digest| leaf_key.term(hash, digest, range.class).tag());
        keys.push(ContentsKey { hash, key, tag });
    }
    Ok(ContentsPage { keys, more })
}

/// A page of a partition's tombstones, including the `expired` values. Also returns the earliest expiry of the other keys,
/// `u64::MAX` for never. `overlay`, ascending by index key, takes precedence over the index.
pub(crate) fn tombstones<I: Index>(
    index: &I,
    range: &TombstoneRange,
    overlay: &[TombstoneOverlay],
    expired: Expired,
) -> Result<(TombstonePage, u64), IndexError> {
    let TombstoneRange { class, partition, from, limit, .. } = *range;
    let mut next_expiry_ms = u64::MAX;
    // One extra key shows whether there is another page.
    let mut lowest = BTreeMap::new();
    let mut add = |key: &[u8], expired: Option<SetDigest>| {
        let Some(hash) = hash_of(key).filter(|hash| *hash >= from) else { return };
        lowest.insert(hash, (Box::<[u8]>::from(key), expired));
        if lowest.len() > limit as usize + 1 {
            lowest.pop_last();
        }
    };
    for newer in overlay {
        if newer.is_spent {
            add(&newer.key, newer.digest);
        } else if let Some(at_ms) = newer.expires_at_ms {
            next_expiry_ms = next_expiry_ms.min(at_ms);
        }
    }
    visit(index, class, partition, &mut |key, entry| {
        let is_in_overlay = overlay.binary_search_by(|newer| (*newer.key).cmp(key)).is_ok();
        if is_in_overlay || entry.is_removed() {
            return;
        }
        if entry.holds_nothing() || expired.includes(entry.expires_at_ms, entry.sequence) {
            add(key, entry.expires_at_ms.and(entry.set_digest));
        } else if let Some(at_ms) = entry.expires_at_ms {
            next_expiry_ms = next_expiry_ms.min(at_ms);
        }
    })?;
    let next = lowest.keys().nth(limit as usize).copied();
    let mut page = TombstonePage { next, ..TombstonePage::default() };
    for (key, expired) in lowest.into_values().take(limit as usize) {
        let key = RecordKey::from_index_bytes(&key.into()).map_err(|_| IndexError::Damaged)?;
        if let Some(digest) = expired {
            page.expired.insert(key.clone(), digest);
        }
        page.keys.push(key);
    }
    Ok((page, next_expiry_ms))
}

/// Where the newest version of a record is.
enum Stored<'a> {
    /// In the table, and at this place in the log if it is synced.
    Overlay(&'a Record, Option<Placed>),
    Log(IndexEntry),
}

impl Stored<'_> {
    fn entry(&self) -> Option<&IndexEntry> {
        match self {
            Stored::Overlay(..) => None,
            Stored::Log(entry) => Some(entry),
        }
    }

    /// Where the record is in the log.
    fn placed(&self) -> Option<Placed> {
        match self {
            Stored::Overlay(_, placed) => *placed,
            Stored::Log(entry) => {
                Some(Placed { sequence: entry.sequence, location: entry.location })
            }
        }
    }

    /// The digest of the version set, if it is known without reading the log.
    fn digest(&self) -> Option<SetDigest> {
        match self {
            Stored::Overlay(record, _) => Some(record.set.digest()),
            Stored::Log(entry) => entry.set_digest,
        }
    }

    /// Whether the record must be read from the log even if only its digest is wanted.
    fn needs_verifying(&self, verify_through: u64) -> bool {
        self.placed().is_some_and(|placed| placed.sequence <= verify_through)
    }

    /// The record's approximate size.
    fn bytes(&self) -> usize {
        match self {
            Stored::Overlay(record, _) => record.set.encoded().len(),
            Stored::Log(entry) => entry.location.length as usize,
        }
    }
}

/// A listed record that must be read.
struct PendingRead<'a> {
    key: RecordKey,
    stored: &'a Stored<'a>,
    /// Its digest, if the record is read only to verify it.
    unverified: Option<SetDigest>,
    /// Its digest is known, and shows that the peer lacks the record.
    is_lacking: bool,
}

impl PendingRead<'_> {
    /// The frame to read. A record in the table is read only to verify it.
    fn place(&self) -> Option<Placed> {
        self.stored.placed().filter(|_| self.unverified.is_some() || self.stored.entry().is_some())
    }
}

/// The lowest keys of a range.
struct Listing<'a> {
    /// All index keys in one allocation.
    names: Bytes,
    /// Ascending, each with the position of its key in `names`.
    records: Vec<(Range<usize>, Stored<'a>)>,
    more: bool,
}

/// The index keys that bound a range: exclusive below, inclusive above.
fn bounds(range: &RecordsRange) -> (Option<Vec<u8>>, Option<Vec<u8>>) {
    let key = |(bucket, key): &Named| {
        RecordKey::hashed(range.class, range.partition, bucket.clone(), key.clone())
            .to_index_bytes()
    };
    (range.after.as_ref().map(key), range.through.as_ref().map(key))
}

impl<F: Files, I: Index> Reader<F, I> {
    /// A page of records. `overlay` takes precedence over the index. Keys of corrupt records are listed separately.
    pub(super) fn records(
        &self,
        range: &RecordsRange,
        fetch: &Fetch,
        verify_through: u64,
        overlay: &[ContentsOverlay],
    ) -> Result<RecordsPage, ReadError> {
        let is_fetched = |key: &RecordKey, digest| match fetch {
            Fetch::Digests | Fetch::Verified => false,
            Fetch::Lacking(held) => !held.contains(key, digest),
        };
        let Listing { names, records, more } = self.list(range, overlay)?;
        let mut page = RecordsPage::default();
        let mut reads = Vec::new();
        page.digests.reserve(records.len());
        for (place, (name, stored)) in records.iter().enumerate() {
            let name = names.slice(name.clone());
            let parse = || RecordKey::from_index_bytes(&name).map_err(|_| ReadError::IndexDamaged);
            let key = parse()?;
            let digest = stored.digest();
            let bytes = stored.bytes();
            let is_lacking = digest.is_some_and(|digest| is_fetched(&key, digest));
            if let Some(digest) = digest
                && !is_lacking
                && !stored.needs_verifying(verify_through)
            {
                page.digests.push(RecordDigest { key, digest, bytes });
            } else {
                let unverified = if is_lacking { None } else { digest };
                reads.push(PendingRead { key, stored, unverified, is_lacking });
                page.read_bytes += bytes;
            }
            let is_last = place + 1 == records.len();
            let has_next_page =
                if is_last { more } else { page.read_bytes >= limits::RECORDS_BYTES };
            if has_next_page {
                page.through = Some(parse().map(|last| (last.bucket, last.key))?);
                break;
            }
        }
        let places: Vec<_> = reads.iter().map(PendingRead::place).collect();
        let payloads = self.cached_payloads(&places);
        for (read, payload) in reads.into_iter().zip(payloads) {
            let PendingRead { key, stored, unverified, is_lacking } = read;
            if let (Some(digest), Some(payload)) = (unverified, &payload) {
                page.digests.push(RecordDigest { key, digest, bytes: payload.len() });
                continue;
            }
            let cached = payload.and_then(|it| Record::decode(it).ok()).filter(|it| it.key == key);
            let loaded = match cached {
                Some(record) => Ok(Some(record.set)),
                None if unverified.is_some() && self.is_corrupt_unindexed(stored) => {
                    Err(ReadError::Damaged)
                }
                None => self.set_of(&key, stored),
            };
            match loaded {
                Ok(Some(set)) if is_lacking || is_fetched(&key, set.digest()) => {
                    page.records.push((key, set));
                }
                Ok(Some(set)) => {
                    let digest = set.digest();
                    let bytes = set.encoded().len();
                    page.digests.push(RecordDigest { key, digest, bytes });
                }
                Ok(None) => {}
                Err(ReadError::Damaged) => {
                    if stored.entry().is_some_and(|entry| entry.values > 0) {
                        page.damaged_values.push(key.clone());
                    }
                    page.damaged.push(key);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(page)
    }

    /// Adds the fingerprints of as many partitions as [`limits::FINGERPRINTED_KEYS`] allows.
    pub(super) fn add_fingerprints(
        &self,
        mut page: RecordsPage,
        ahead: Vec<Fingerprinting>,
    ) -> Result<RecordsPage, ReadError> {
        let mut hashed = Vec::new();
        for Fingerprinting { range, verify_through, overlay } in ahead {
            let most = limits::FINGERPRINTED_KEYS - page.fingerprinted;
            hashed.clear();
            let mut has_all_digests = true;
            let more = self.visit_range(&range, &overlay, most, |key, stored| {
                let digest =
                    if stored.needs_verifying(verify_through) { None } else { stored.digest() };
                page.fingerprinted += 1;
                has_all_digests &= digest.is_some();
                hashed.extend_from_slice(&(key.len() as u32).to_be_bytes());
                hashed.extend_from_slice(key);
                hashed.extend_from_slice(&digest.map_or([0; 16], |it| it.0));
            })?;
            if more {
                break;
            }
            let hash = if has_all_digests {
                blake3::hash(&hashed).as_bytes().first_chunk().copied()
            } else {
                None
            };
            page.fingerprints.push(hash.map(|hash| Sum(u128::from_be_bytes(hash))));
        }
        Ok(page)
    }

    /// Whether a record that the index does not know yet has a corrupt frame. The table would hide that until the next start.
    fn is_corrupt_unindexed(&self, stored: &Stored<'_>) -> bool {
        matches!(stored, Stored::Overlay(_, Some(placed)) if !self.is_intact(*placed))
    }

    /// The payloads of these frames, as far as they are intact and in the page cache. The disk starts to read the others in
    /// parallel. Frames are read in log order, and adjacent ones at once.
    fn cached_payloads(&self, places: &[Option<Placed>]) -> Vec<Option<Bytes>> {
        let mut payloads = vec![None; places.len()];
        let listed = places.iter().zip(&mut payloads);
        let mut sorted: Vec<_> = listed
            .filter_map(|(placed, payload)| placed.map(|it| (it.location, it.sequence, payload)))
            .collect();
        sorted.sort_unstable_by_key(|(location, ..)| *location);
        let end = |at: Location| at.offset.saturating_add(at.length);
        let are_adjacent = |left: Location, right: Location| {
            left.segment == right.segment && end(left) == right.offset
        };
        for run in sorted.chunk_by_mut(|left, right| are_adjacent(left.0, right.0)) {
            let (first, ..) = run[0];
            let (last, ..) = run[run.len() - 1];
            let Some(handle) = self.handles.get(first.segment) else { continue };
            let mut bytes = vec![0; (end(last) - first.offset) as usize];
            if !handle.file.read_at_once(first.offset.into(), &mut bytes) {
                continue;
            }
            let bytes = Bytes::from(bytes);
            for (at, sequence, payload) in run {
                let rest = &bytes[(at.offset - first.offset) as usize..];
                let frame = parse_frame(rest, &handle.key, at.offset);
                let frame = frame.filter(|frame| frame.sequence == *sequence);
                **payload = frame.map(|frame| bytes.slice_ref(frame.payload));
            }
        }
        payloads
    }

    /// The contents of a listed record; `None` if it was removed since.
    fn set_of(
        &self,
        key: &RecordKey,
        stored: &Stored<'_>,
    ) -> Result<Option<EncodedSet>, ReadError> {
        let entry = match stored {
            Stored::Overlay(record, _) => return Ok(Some(record.set.clone())),
            Stored::Log(entry) => entry,
        };
        if let Ok(Logged::Record(record)) = self.read(key, entry) {
            return Ok(Some(record.set));
        }
        // Compaction may have moved it since it was listed.
        match self.load(key, Need::Record) {
            Loaded::Found { logged, .. } => match *logged {
                Logged::Record(record) => Ok(Some(record.set)),
                Logged::Removal { .. } => Ok(None),
            },
            Loaded::Absent | Loaded::Removed { .. } => Ok(None),
            Loaded::Digest { .. } | Loaded::Head(_) => unreachable!("the record was asked for"),
            Loaded::Damaged { .. } => Err(ReadError::Damaged),
            Loaded::Unreadable { .. } => Err(ReadError::Unreadable),
            Loaded::IndexFailed => Err(ReadError::IndexDamaged),
        }
    }

    fn list<'a>(
        &self,
        range: &RecordsRange,
        overlay: &'a [ContentsOverlay],
    ) -> Result<Listing<'a>, ReadError> {
        let mut names = Vec::new();
        let mut records = Vec::with_capacity(limits::RECORDS_KEYS / 2);
        let more = self.visit_range(range, overlay, limits::RECORDS_KEYS, |key, stored| {
            records.push((names.len()..names.len() + key.len(), stored));
            names.extend_from_slice(key);
        })?;
        Ok(Listing { names: names.into(), records, more })
    }

    /// Visits the first `most` records of a range by ascending index key. Returns whether there are more.
    fn visit_range<'a>(
        &self,
        range: &RecordsRange,
        overlay: &'a [ContentsOverlay],
        most: usize,
        mut each: impl FnMut(&[u8], Stored<'a>),
    ) -> Result<bool, ReadError> {
        let (after, through) = bounds(range);
        let prefix = prefix(range.class, range.partition);
        let is_past = |key: &[u8]| through.as_deref().is_some_and(|through| key > through);
        let mut count = 0;
        let mut add = |key: &[u8], stored: Option<Stored<'a>>| {
            if let Some(stored) = stored
                && after.as_deref().is_none_or(|after| key > after)
                && !is_past(key)
            {
                count += 1;
                if count > most {
                    return ControlFlow::Break(());
                }
                each(key, stored);
            }
            ControlFlow::Continue(())
        };
        let stored =
            |it: &'a ContentsOverlay| Some(Stored::Overlay(it.record.as_deref()?, it.placed));
        let mut overlay = overlay.iter().map(|it| (&*it.key, stored(it))).peekable();
        let scanned = self.index.scan(after.as_deref().unwrap_or(&prefix), &mut |key, entry| {
            if !key.starts_with(&prefix) || is_past(key) {
                return ControlFlow::Break(());
            }
            while let Some((newer, stored)) = overlay.next_if(|(newer, _)| *newer <= key) {
                add(newer, stored)?;
                if newer == key {
                    return ControlFlow::Continue(());
                }
            }
            add(key, (!entry.is_removed()).then_some(Stored::Log(*entry)))
        });
        scanned.map_err(|_| ReadError::IndexDamaged)?;
        // Visit the overlay keys that the scan has not reached.
        let _ = overlay.try_for_each(|(key, stored)| add(key, stored));
        Ok(count > most)
    }
}
