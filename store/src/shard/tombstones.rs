//! The store's part of tombstone GC: lists tombstones and removes obsolete ones.
//!
//! Index entries record tombstones and expiry times, so a listing scans the partition's index keys. GC polls every partition, and most have
//! no tombstones, so empty results are cached in memory. Writing a tombstone invalidates the cached result. So does an expired value, which
//! counts as a tombstone after a grace period. Partitions in which values expire constantly are rescanned only periodically. Listings also
//! include records with oversized vector clocks.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::{Clock, Dot, EncodedSet, Record, RecordKey, Space};
use kvorum_ring::KeyHash;

use super::Shard;
use super::backlog::Region;
use super::lists::Listing;
use super::table::Slot;
use crate::clock::NS_PER_MS;
use crate::event::{ReadError, StoreEvent, StoreRefusal};
use crate::job::{Expired, TombstoneOverlay};
use crate::log::EntryBody;
use crate::manifest::Partition;
use crate::planted::Planted;
use crate::request::{Obsolete, Token, TombstonePage, TombstoneRange};

/// Cached results of tombstone listings.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones {
    /// Partitions without tombstones, with the wall-clock time at which expiry invalidates that result.
    pub(super) none: BTreeMap<Partition, u64>,
    /// Partitions whose first page is being scanned, each with the earliest expiry among the values written during the scan. Writing a
    /// tombstone removes the partition from this map, so that the outdated result is not cached.
    pub(super) looked_at: BTreeMap<Partition, u64>,
    /// Records with too many obsolete vector clock entries, among those written since the shard was opened.
    pub(super) overgrown: BTreeSet<RecordKey>,
    /// Records up to this sequence have not changed for [`TombstoneRange::unchanged_ms`].
    unchanged_through: u64,
    /// The next value of `unchanged_through`, and the monotonic time at which it was the newest sequence.
    sample: Option<(u64, u64)>,
}

impl Tombstones {
    /// Advances `unchanged_through`. With one sample at a time, a record waits between one and two periods.
    fn note_newest(&mut self, newest: u64, now_ns: u64, period_ms: u64) {
        if period_ms == 0 {
            self.unchanged_through = newest;
            self.sample = Some((newest, now_ns));
            return;
        }
        let (sequence, sampled_ns) = *self.sample.get_or_insert((newest, now_ns));
        if now_ns - sampled_ns >= period_ms * NS_PER_MS {
            self.unchanged_through = sequence;
            self.sample = Some((newest, now_ns));
        }
    }
}

fn place(range: &TombstoneRange) -> Partition {
    Partition { class: range.class, partition: range.partition }
}

impl Shard {
    /// A partition's records with oversized vector clocks. They are listed with the first page.
    fn overgrown(&self, range: &TombstoneRange) -> Vec<RecordKey> {
        let is_here =
            |key: &&RecordKey| (key.class, key.partition) == (range.class, range.partition);
        let known = self.tombstones.overgrown.iter().filter(|_| range.from == KeyHash(0));
        known.filter(is_here).take(range.limit as usize).cloned().collect()
    }

    pub(super) fn list_tombstones(&mut self, token: Token, range: TombstoneRange) {
        self.tombstones.note_newest(self.commits.newest, self.now.mono_ns, range.unchanged_ms);
        let until_ms = self.tombstones.none.get(&place(&range));
        if until_ms.is_some_and(|until_ms| *until_ms > self.expired(&range).by_ms) {
            let result = Ok(TombstonePage { keys: self.overgrown(&range), ..Default::default() });
            return self.events.push_back(StoreEvent::Tombstones { token, result });
        }
        self.scans.push_back((token, Listing::Tombstones(range)));
    }

    /// The expired values that count as tombstones now.
    pub(super) fn expired(&self, range: &TombstoneRange) -> Expired {
        Expired {
            by_ms: self.now.wall_ms.saturating_sub(range.expired_ms),
            through_sequence: self.tombstones.unchanged_through,
        }
    }

    /// The keys of a partition whose newest version is not indexed.
    pub(super) fn tombstone_overlays(&mut self, range: &TombstoneRange) -> Vec<TombstoneOverlay> {
        if range.from == KeyHash(0) {
            self.tombstones.looked_at.insert(place(range), u64::MAX);
        }
        let expired = self.expired(range);
        let region = Region::new(Space::Owned, range.class, range.partition);
        self.table.prefetch_slots(self.unindexed.region(region).iter());
        let entries = self.unindexed.region(region).iter().map(|slot| self.table.entry(*slot));
        let known = entries.map(|entry| {
            let record = entry.body.record();
            let expires_at_ms = record.and_then(|record| record.set.expires_at_ms());
            TombstoneOverlay {
                key: entry.key.to_index_bytes().into(),
                is_spent: record.is_some_and(|record| record.set.is_tombstone())
                    || expired.includes(expires_at_ms, entry.sequence),
                expires_at_ms,
                digest: expires_at_ms.and(record).map(|record| record.set.digest()),
            }
        });
        let mut overlay: Vec<TombstoneOverlay> = known.collect();
        overlay.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        overlay
    }

    pub(super) fn tombstones_listed(
        &mut self,
        token: Token,
        range: &TombstoneRange,
        result: Result<(TombstonePage, u64), ReadError>,
    ) {
        self.scans_out -= 1;
        let until_ms = match &result {
            Ok((page, until_ms)) if page.keys.is_empty() && page.next.is_none() => Some(*until_ms),
            _ => None,
        };
        if range.from == KeyHash(0)
            && let Some(written_ms) = self.tombstones.looked_at.remove(&place(range))
            && let Some(until_ms) = until_ms
        {
            // Cache the result for at least `expired_ms`, so that constant expiry does not cause constant rescans.
            let now_ms = self.now.wall_ms.saturating_sub(range.expired_ms);
            let soonest_ms = now_ms.saturating_add(range.expired_ms);
            let until_ms = until_ms.min(written_ms).max(soonest_ms);
            self.tombstones.none.insert(place(range), until_ms);
        }
        let mut result = result.map(|(page, _)| page);
        if let Ok(page) = &mut result {
            page.keys.extend(self.overgrown(range));
        }
        if result.is_err() {
            self.index_is_damaged();
        }
        self.events.push_back(StoreEvent::Tombstones { token, result });
    }

    /// Removes a tombstone, or entries of a clock, if the record has not changed.
    pub(super) fn collect_garbage(
        &mut self,
        token: Token,
        slot: Option<Slot>,
        key: &RecordKey,
        what: &Obsolete,
    ) {
        let record = self.table.record(slot).cloned();
        match (record, what) {
            (Some(record), Obsolete::Tombstone(digest))
                if record.set.is_tombstone() && record.set.digest() == *digest =>
            {
                if self.lacks_room_for_marker() {
                    return self.refuse(token, StoreRefusal::DiskFull);
                }
                let clock = record.set.clock().clone();
                self.events.push_back(StoreEvent::Collecting { token, clock });
                self.remove(Some(token), slot, key);
            }
            (Some(record), Obsolete::Entries(spent)) => self.prune(token, slot, &record, spent),
            _ => self.refuse(token, StoreRefusal::Changed),
        }
    }

    /// Drops entries of a vector clock. The record's mark names the actor under which this node writes. If that actor's entry is dropped,
    /// the mark must be dropped too: otherwise the actor's counter would restart at one and reuse dots.
    fn prune(&mut self, token: Token, slot: Option<Slot>, record: &Record, spent: &[Dot]) {
        let set = record.set.without(spent);
        if set == *record.set.set() {
            return self.refuse(token, StoreRefusal::Changed);
        }
        if self.lacks_room_for_set(record.set.encoded().len()) {
            return self.refuse(token, StoreRefusal::DiskFull);
        }
        let keeps_spent = Planted::SpentMarkKept.is_armed(self.options.planted);
        let mark = record.mark.filter(|mark| set.clock().get(mark.actor) > 0 || keeps_spent);
        let gone = spent.iter().filter(|event| set.clock().get(event.actor) == 0);
        let clock = Clock::of(gone.map(|event| (event.actor, event.counter)));
        self.events.push_back(StoreEvent::Collecting { token, clock });
        let record = Record { set: EncodedSet::new(&set), mark, ..record.clone() };
        let slot = self.append(slot, EntryBody::Record(record.into()));
        self.await_sync(token, Some(slot));
    }
}
