//! Group commit: appends new versions to the next batch, and acknowledges them once it is synced.
//!
//! The next batch accumulates while the current one is synced (Gawlick and Kinkade, IMS Fast Path, 1985).
//! A single writer gets a batch of one immediately, and batches grow with the load.
//!
//! With many writers and fast syncs, thread wake-ups dominate the cost of a batch. So a large batch is followed by a commit delay (the
//! *pace*), like PostgreSQL's `commit_delay`: the next batch starts a minimum interval later, or once [`limits::PACED_COMPANY`] entries
//! wait.
//!
//! Invariants: one batch is in flight at a time, so the synced sequence numbers form a prefix. A delayed batch has a deadline in
//! [`Shard::next_deadline`], so it cannot stall.

use std::collections::VecDeque;

use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{Record, RecordKey, Space};

use super::table::{Body, Entry, Placed, Slot, Synced};
use super::tombstones::Tombstones;
use super::{Life, Shard};
use crate::event::{PoisonReason, StoreEvent};
use crate::files::FileError;
use crate::job::{CommitJob, Committed};
use crate::limits;
use crate::log::{EntryBody, Location, LogEntry};
use crate::manifest::Partition;
use crate::planted::Planted;
use crate::request::Token;

/// An entry that waits for its batch.
#[derive(Clone, Debug)]
struct Pending {
    slot: Slot,
    entry: LogEntry,
}

/// A live entry of a sealed segment that compaction writes again.
#[derive(Clone, Debug)]
pub(crate) struct Move {
    /// `None` for the second copy of a marker, which the index does not reference.
    pub(crate) slot: Option<Slot>,
    pub(crate) from: Location,
    pub(crate) entry: LogEntry,
}

/// The batch that the committer has: moved entries, then new ones. All vectors are used again for the next batch.
#[derive(Clone, Debug, Default)]
struct InFlight {
    is_out: bool,
    moves: Vec<Option<Slot>>,
    slots: Vec<Slot>,
    bytes: usize,
    entries: Vec<LogEntry>,
    locations: Vec<Location>,
}

/// The batch in flight, and the entries queued for the next one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Commits {
    /// The highest sequence given out.
    pub(super) newest: u64,
    /// Every sequence up to this one is synced.
    pub(super) synced: u64,
    pub(super) last_batch: u64,
    pending: VecDeque<Pending>,
    /// Bytes that are not synced yet, those in flight included.
    pub(super) pending_bytes: usize,
    pub(super) moves: VecDeque<Move>,
    in_flight: InFlight,
    /// When the last batch went to the committer, in monotonic nanoseconds, and how many new entries it had.
    began_ns: u64,
    began_with: usize,
    /// The batch in flight found no space and is being written again. No write is admitted meanwhile.
    pub(super) is_stuck: bool,
    /// The next batch goes to new segments.
    begins_segments: bool,
    /// The batch that found no space, and when it goes to the committer again.
    unwritten: Option<(CommitJob, u64)>,
    /// Tokens by the sequence whose sync they wait for, ascending.
    waiting: VecDeque<(u64, Token)>,
    pub(super) batches: u64,
    pub(super) syncs: u64,
    pub(super) entries: u64,
    pub(super) bytes: u64,
}

impl Commits {
    /// The state after recovery, which synced everything up to this sequence and batch.
    pub(super) fn new(newest: u64, last_batch: u64) -> Commits {
        Commits { newest, synced: newest, last_batch, ..Commits::default() }
    }

    /// Whether nothing waits for a sync.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.moves.is_empty() && !self.in_flight.is_out
    }

    /// When the batch in flight went to the committer, in monotonic nanoseconds. A batch that waits for space does not count.
    pub(super) fn in_flight_since_ns(&self) -> Option<u64> {
        (self.in_flight.is_out && !self.is_stuck).then_some(self.began_ns)
    }

    /// Directs the next batch to new segments. Returns false if a batch is still being appended to the current ones.
    pub(super) fn begin_new_segments(&mut self) -> bool {
        self.begins_segments |= !self.in_flight.is_out;
        !self.in_flight.is_out
    }

    /// Whether compaction's moves are all synced.
    pub(super) fn has_no_moves(&self) -> bool {
        self.moves.is_empty() && self.in_flight.moves.is_empty()
    }

    /// Answers the tokens that wait for a sequence up to this one.
    fn durable(&mut self, through: u64) -> impl Iterator<Item = StoreEvent> + '_ {
        let count = self.waiting.partition_point(|(sequence, _)| *sequence <= through);
        self.waiting.drain(..count).map(|(_, token)| StoreEvent::Durable { token })
    }
}

/// Appending to the next batch.
impl Shard {
    /// Replies once all writes applied so far are synced.
    pub(super) fn sync(&mut self, token: Token) {
        match self.commits.newest <= self.commits.synced {
            true => self.events.push_back(StoreEvent::Durable { token }),
            false => self.commits.waiting.push_back((self.commits.newest, token)),
        }
    }

    /// Gives a key its newest version: visible to reads at once, and a part of the next batch.
    pub(super) fn append(&mut self, slot: Option<Slot>, logged: EntryBody) -> Slot {
        let key = logged.key();
        let is_hinted = key.space == Space::Hinted;
        if slot.is_some_and(|slot| matches!(self.table.entry(slot).body, Body::Removed { .. })) {
            self.purge.remove_marker();
        }
        let body = match &logged {
            EntryBody::Record(record) => {
                match is_hinted {
                    true => self.hints.note(record, self.now.mono_ns),
                    false => {
                        self.note_tombstone(record);
                        self.note_history(record);
                        self.report_replaced_contents(slot, Some(record));
                    }
                }
                Body::Record(record.clone())
            }
            EntryBody::Removal { .. } => {
                match is_hinted {
                    true => self.hints.forget(key),
                    false => {
                        self.doubts.keys.remove(key);
                        self.tombstones.overgrown.remove(key);
                        self.long_histories.remove(key);
                    }
                }
                self.purge.add_marker();
                // The commit decides which segments it covers.
                Body::Removed { covers_through: None }
            }
        };
        self.commits.newest += 1;
        let sequence = self.commits.newest;
        let slot = match slot {
            Some(slot) => {
                self.table.set_body(slot, body, sequence);
                slot
            }
            None => self.table.insert(Entry::fresh(key.clone(), body, sequence)),
        };
        let entry = LogEntry { sequence, body: logged };
        self.commits.pending_bytes += entry.size_bound();
        self.commits.pending.push_back(Pending { slot, entry });
        self.unindexed.note(&mut self.table, slot);
        self.table.entry_mut(slot).change();
        self.count_usage(slot);
        slot
    }

    /// Call this before the record in a slot is replaced by `next`, or removed. A write that replaces a large value always reads the old
    /// record, because only a version of the same actor is overwritten unread.
    pub(super) fn report_replaced_contents(&mut self, slot: Option<Slot>, next: Option<&Record>) {
        let before = self.table.record(slot).filter(|record| record.key.space == Space::Owned);
        let Some(before) = before else { return };
        let remaining = next.map_or(&[][..], |next| next.set.versions());
        for entry @ (dot, version) in before.set.versions() {
            if version.large.is_none() && version.archived.is_none() {
                continue;
            }
            let successor = remaining.binary_search_by_key(dot, |(dot, _)| *dot).ok();
            // An expired value leaves a delete marker under its dot.
            if successor.is_some_and(|index| remaining[index].1.size() >= version.size()) {
                continue;
            }
            let partitions = match (version.manifest(), &version.archived) {
                (Some(manifest), _) => Some(manifest.parts.iter().map(|it| it.partition).collect()),
                (_, Some(archived)) => archived.large.map(|it| vec![it.partition]),
                _ => None,
            };
            if let Some(partitions) = partitions {
                let (key, upload) = (before.key.key_hash(), dot.actor);
                self.events.push_back(StoreEvent::LargeValueReplaced { key, upload, partitions });
            }
            if version.archived.is_some() {
                let (key, id) = (before.key.detached(), ArchiveId::of(entry));
                self.events.push_back(StoreEvent::ArchivedVersionRemoved { key, id });
            }
        }
    }

    /// Updates the cache of tombstone-free partitions, and the set of oversized vector clocks, after a write.
    fn note_tombstone(&mut self, record: &Record) {
        let RecordKey { class, partition, .. } = record.key;
        let place = Partition { class, partition };
        let Tombstones { none, looked_at, overgrown, .. } = &mut self.tombstones;
        if record.set.is_tombstone() {
            none.remove(&place);
            looked_at.remove(&place);
        } else if let Some(at_ms) = record.set.expires_at_ms() {
            for until_ms in [none, looked_at].into_iter().filter_map(|known| known.get_mut(&place))
            {
                *until_ms = at_ms.min(*until_ms);
            }
        }
        let most = self.options.spent_entries;
        let is_long = record.set.clock().len() > most && !record.set.is_tombstone();
        if is_long && record.set.spent().len() >= most {
            if overgrown.len() < limits::OVERGROWN_RECORDS {
                overgrown.insert(record.key.clone());
            }
        } else if !overgrown.is_empty() {
            overgrown.remove(&record.key);
        }
    }

    /// Answers `Durable` when the newest version of a key is synced.
    pub(super) fn await_sync(&mut self, token: Token, slot: Option<Slot>) {
        let unsynced = slot.map(|slot| self.table.entry(slot)).filter(|entry| !entry.is_synced());
        let Some(Entry { sequence, .. }) = unsynced else {
            return self.events.push_back(StoreEvent::Durable { token });
        };
        let waiting = &mut self.commits.waiting;
        let place = waiting.partition_point(|(other, _)| other <= sequence);
        waiting.insert(place, (*sequence, token));
    }
}

/// Committing.
impl Shard {
    /// When the commit delay ends, if the next batch is waiting for it. A closing shard has no delay.
    pub(super) fn commit_deadline(&self) -> Option<u64> {
        let Commits { in_flight, pending, began_ns, began_with, .. } = &self.commits;
        let options = &self.options;
        let was_large = *began_with >= options.paced_entries;
        let gathers = !in_flight.is_out && !pending.is_empty();
        let is_paced = gathers && was_large && pending.len() < limits::PACED_COMPANY;
        (is_paced && self.life == Life::Open).then(|| began_ns.saturating_add(options.pace_ns))
    }

    /// The next batch, if the committer is idle and there is anything to commit.
    pub(super) fn commit_job(&mut self) -> Option<CommitJob> {
        if let Some((job, _)) = self.commits.unwritten.take_if(|(_, at)| *at <= self.now.mono_ns) {
            return Some(CommitJob { spares: self.space.spares.clone(), ..job });
        }
        let is_held_back = self.commit_deadline().is_some_and(|due| due > self.now.mono_ns);
        if self.commits.in_flight.is_out || is_held_back {
            return None;
        }
        let limit = self.options.batch_bytes();
        let mut batch = std::mem::take(&mut self.commits.in_flight);
        let mut entries = std::mem::take(&mut batch.entries);
        let mut bytes = 0;
        // Moves go first, because a marker must cover the records moved in its own batch. They get a quarter of the batch, so that neither
        // moves nor new writes starve.
        while let Some(moved) = self.commits.moves.pop_front() {
            if self.is_still_newest(&moved) {
                bytes += moved.entry.size_bound();
                batch.moves.push(moved.slot);
                entries.push(moved.entry);
            }
            if bytes >= limit / 4 {
                break;
            }
        }
        while let Some(next) = self.commits.pending.front() {
            let size = next.entry.size_bound();
            if !entries.is_empty()
                && (bytes + size > limit || entries.len() >= limits::BATCH_ENTRIES)
            {
                break;
            }
            let Some(Pending { slot, entry }) = self.commits.pending.pop_front() else { break };
            bytes += size;
            batch.bytes += size;
            batch.slots.push(slot);
            entries.push(entry);
        }
        batch.is_out = !entries.is_empty();
        let locations = std::mem::take(&mut batch.locations);
        self.commits.in_flight = batch;
        if entries.is_empty() {
            self.commits.in_flight.entries = entries;
            self.commits.in_flight.locations = locations;
            return None;
        }
        self.commits.began_ns = self.now.mono_ns;
        self.commits.began_with = self.commits.in_flight.slots.len();
        if Planted::AckBeforeSync.is_armed(self.options.planted) {
            let newest = entries[self.commits.in_flight.moves.len()..].last();
            let through = newest.map_or(0, |entry| entry.sequence);
            self.events.extend(self.commits.durable(through));
        }
        let (spares, begins_segments) =
            (self.space.spares.clone(), std::mem::take(&mut self.commits.begins_segments));
        Some(CommitJob { entries, spares, bytes, locations, begins_segments })
    }

    /// There was no space for a batch. It is written again as it is, because its versions are visible and may have been replicated.
    pub(super) fn unwritten(&mut self, job: CommitJob, error: FileError) {
        if self.life != Life::Open {
            // Nothing of it was acknowledged, and a closing shard does not wait for space.
            return self.poison(PoisonReason::Log(error));
        }
        let again_ns = self.now.after_ms(limits::SPACE_RETRY_MS);
        (self.commits.is_stuck, self.commits.unwritten) = (true, Some((job, again_ns)));
        self.found_no_space();
    }

    /// When a batch that found no space is written again.
    pub(super) fn rewrite_deadline(&self) -> Option<u64> {
        self.commits.unwritten.as_ref().map(|(_, at)| *at)
    }

    /// Whether a moved entry is still its key's newest version, and still at the location where compaction read it.
    fn is_still_newest(&mut self, moved: &Move) -> bool {
        let Some(slot) = moved.slot else { return !self.is_overtaken(&moved.entry) };
        let entry = self.table.entry_mut(slot);
        let here = Placed { sequence: moved.entry.sequence, location: moved.from };
        let newest = entry.sequence == here.sequence && entry.placed() == Some(here);
        if !newest {
            entry.moving = false;
        }
        newest
    }

    /// Whether the table has a newer version of the key. If so, a marker's second copy must not be appended after it: recovery might replay
    /// only the marker and treat the key as removed.
    fn is_overtaken(&self, entry: &LogEntry) -> bool {
        let newest = self.table.find(entry.body.key()).map(|slot| self.table.entry(slot).sequence);
        newest.is_some_and(|newest| newest > entry.sequence)
    }

    /// Handles a synced batch: acknowledges its writes and makes them eligible for indexing.
    pub(super) fn committed(&mut self, committed: Committed) {
        let Committed { mut written, mut entries } = committed;
        let mut batch = std::mem::take(&mut self.commits.in_flight);
        self.commits.is_stuck = false;
        self.commits.batches += 1;
        self.commits.syncs += u64::from(written.syncs);
        self.commits.bytes += written.bytes;
        self.commits.entries += batch.slots.len() as u64;
        self.commits.last_batch = written.batch;
        self.commits.pending_bytes -= batch.bytes;
        self.checkpoint.note_written(self.now, written.bytes);
        if !written.spares_used.is_empty() {
            self.space.spares.retain(|spare| !written.spares_used.contains(spare));
            self.space.was_last_for_bulk = written.has_begun_bulk_segment();
        }
        self.segments.extend(&written.extents);
        let newest = entries[batch.moves.len()..].last().map(|entry| entry.sequence);
        let mut logged = entries.drain(..).zip(written.locations.drain(..));
        for (slot, (moved, location)) in batch.moves.drain(..).zip(&mut logged) {
            let placed = Placed { sequence: moved.sequence, location };
            match (slot, moved.body) {
                (Some(slot), _) => self.moved(slot, placed),
                (None, EntryBody::Removal { covers_through: Some(covered), .. }) => {
                    self.segments.add_second_copy(placed, covered);
                }
                (None, _) => {}
            }
        }
        for (slot, (entry, location)) in batch.slots.drain(..).zip(logged) {
            let placed = Placed { sequence: entry.sequence, location };
            let body = match entry.body {
                EntryBody::Record(record) => Body::Record(record),
                EntryBody::Removal { .. } => {
                    Body::Removed { covers_through: Some(written.newest_segment) }
                }
            };
            self.place(slot, placed, body);
        }
        let locations = std::mem::take(&mut written.locations);
        self.commits.in_flight = InFlight { is_out: false, bytes: 0, entries, locations, ..batch };
        if let Some(sequence) = newest {
            self.commits.synced = sequence;
            self.events.extend(self.commits.durable(sequence));
        }
    }

    /// Compaction's copy of an entry is synced.
    fn moved(&mut self, slot: Slot, placed: Placed) {
        let entry = self.table.entry_mut(slot);
        entry.moving = false;
        if let Some(body) = entry.synced.as_ref().map(|synced| synced.body.clone()) {
            self.place(slot, placed, body);
        }
    }

    /// Records the location of a synced version, and counts the previous synced version as dead.
    fn place(&mut self, slot: Slot, placed: Placed, body: Body) {
        let entry = self.table.entry_mut(slot);
        if entry.sequence == placed.sequence && matches!(body, Body::Removed { .. }) {
            // Which segments a marker covers is known only now.
            entry.body = body.clone();
        }
        if entry.fed_by == 0 && entry.placed() == entry.indexed {
            self.feed.note_one_off_key(slot, entry.is_transient, &self.options);
        }
        if let Some(before) = entry.synced.replace(Synced { placed, body }) {
            self.segments.release(before.placed.location);
        }
        self.segments.occupy(placed.location);
        self.unindexed.note(&mut self.table, slot);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use kvorum_protocol::{Change, Key, OperationId, RecordKey, Replaces, Space};
    use kvorum_ring::{ClassId, NodeId, PartitionCount};

    use super::Move;
    use crate::clock::Now;
    use crate::job::Job;
    use crate::log::{Copies, EntryBody, LogEntry, SegmentKind};
    use crate::memory_index::{MemoryDisk, MemoryIndex};
    use crate::options::ShardOptions;
    use crate::recovery::{Opened, open};
    use crate::request::{Hint, StoreRequest, StoreWrite, Token};
    use crate::sim_files::SimFiles;

    fn settle(opened: &mut Opened<SimFiles, MemoryIndex>) {
        while let Some(job) = opened.shard.poll_job() {
            let done = opened.run(job);
            opened.shard.complete(Now::default(), done);
        }
    }

    fn hint(opened: &mut Opened<SimFiles, MemoryIndex>, key: &RecordKey, operation: u128) {
        let change = Change::Value { bytes: Bytes::from_static(b"v"), expires_at_ms: None };
        let (replaces, operation) = (Replaces::Latest, OperationId(operation));
        let write = StoreWrite::update(replaces, change, operation);
        let hint = Some(Hint { targets: vec![NodeId(1)], spare: false });
        let (token, key) = (Token(operation.0 as u64), key.clone());
        opened.shard.submit(Now::default(), StoreRequest::Write { token, key, hint, write });
        settle(opened);
    }

    #[test]
    fn the_second_copy_of_a_marker_is_not_moved_behind_what_is_newer() {
        let options = ShardOptions::small();
        let mut opened = open(Arc::new(SimFiles::new()), MemoryDisk::new(), options, 1).unwrap();
        let key = Key::new(Bytes::from_static(b"k")).unwrap();
        let bucket = "b".parse().unwrap();
        let key = RecordKey::new(ClassId(0), PartitionCount::default(), bucket, key);
        let key = key.in_space(Space::Hinted);
        hint(&mut opened, &key, 1);
        let request = StoreRequest::Remove { token: Token(2), key: key.clone() };
        opened.shard.submit(Now::default(), request);
        settle(&mut opened);
        let slot = opened.shard.table.find(&key).expect("it was just removed");
        let marker = opened.shard.table.entry(slot).placed().expect("it is synced");
        let copy = |key: &RecordKey| Move {
            slot: None,
            from: marker.location,
            entry: LogEntry {
                sequence: marker.sequence,
                body: EntryBody::Removal {
                    key: key.clone(),
                    copies: Copies::One(SegmentKind::Bulk),
                    covers_through: Some(marker.location.segment),
                },
            },
        };
        opened.shard.commits.moves.push_back(copy(&key));
        assert!(matches!(opened.shard.poll_job(), Some(Job::Commit(_))), "nothing is newer");

        let options = ShardOptions::small();
        let mut opened = open(Arc::new(SimFiles::new()), MemoryDisk::new(), options, 1).unwrap();
        for operation in 1..=9 {
            hint(&mut opened, &key, operation);
        }
        opened.shard.commits.moves.push_back(copy(&key));
        settle(&mut opened);
        let newest = opened.shard.table.find(&key).map(|slot| opened.shard.table.entry(slot));
        assert!(newest.is_some_and(|newest| newest.body.record().is_some()));
        let (batches, entries) = (opened.shard.stats().batches, opened.shard.stats().entries);
        assert_eq!((batches, entries), (9, 9), "the marker was not written");
    }
}
