//! Handles corruption of records and of the index while the shard runs.
//!
//! **A corrupt record** cannot be read. The next write or merge of its key is accepted, but the new record is *in doubt*: it may lack an
//! acknowledged write, so it does not count towards a quorum. This flag is stored in the record and survives restarts. A notice asks the
//! engine to merge the records of all other replicas, which clears the flag. No new run is needed: the mark was lost with the record, so
//! the key's next write uses a fresh actor.
//!
//! **A corrupt index** is rebuilt segment by segment, and requests are refused meanwhile. This starts a new run, because a stale version of
//! a record may have been served.
//!
//! If the affected keys are unknown or too many to track, the whole shard is rebuilt from the other replicas (*refilling*). Its "not found"
//! does not count towards a quorum until all their records are merged and durable.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use kvorum_protocol::{Record, RecordKey, Run, Space, VersionSet};

use super::Shard;
use super::table::{Body, Entry, Slot};
use super::tombstones::Tombstones;
use crate::clock::{NS_PER_MS, Now};
use crate::event::{DamageNotice, PoisonReason, StoreEvent};
use crate::index::IndexError;
use crate::job::{Indexing, RebuildError, Recounted, Reindexed};
use crate::limits;
use crate::log::{Location, SegmentId, SegmentKind};
use crate::request::Token;

/// Owned records found to be corrupt or in doubt since the shard was opened.
#[derive(Clone, Debug, Default)]
pub(crate) struct Doubts {
    pub(super) keys: BTreeSet<RecordKey>,
    /// Records found damaged since the shard was opened.
    pub(super) damaged: u64,
    /// Records that were repaired since the shard was opened.
    pub(super) healed: u64,
    /// See [`Shard::altered_records`].
    altered: u64,
}

impl Shard {
    /// The location of a key's newest synced version, if it is in the table. Tests and simulations damage it there.
    pub fn place_of(&self, key: &RecordKey) -> Option<Location> {
        let placed = self.table.entry(self.table.find(key)?).placed();
        placed.map(|placed| placed.location)
    }

    /// The records that are known to be damaged, in doubt or unreadable.
    pub fn doubted_keys(&self) -> impl Iterator<Item = &RecordKey> {
        self.doubts.keys.union(&self.read_errors.keys)
    }

    /// Whether a record is known to be damaged or in doubt, so that it does not count towards a quorum.
    pub fn doubts(&self, key: &RecordKey) -> bool {
        self.doubts.keys.contains(key)
    }

    /// The corrupt records that were replaced by other live versions than they had, since the shard was opened. Their vector clocks were
    /// unreadable, so the replacements may be older.
    pub fn altered_records(&self) -> u64 {
        self.doubts.altered
    }

    /// Whether `set` is a bare promise that would replace a corrupt value. The key would then read as missing. Only corruption repair may
    /// decide that the value was never chosen.
    pub(super) fn would_hide_corruption(&self, slot: Option<Slot>, set: &VersionSet) -> bool {
        let had_value =
            |entry: &Entry| matches!(entry.body, Body::Damaged) && entry.tree_digest != 0;
        set.is_only_promise() && slot.is_some_and(|slot| had_value(self.table.entry(slot)))
    }

    /// Call this before `set` replaces the record in a slot.
    pub(super) fn note_replacement(&mut self, slot: Slot, set: &VersionSet) {
        let entry = self.table.entry(slot);
        if matches!(entry.body, Body::Damaged) && entry.tree_digest != set.live_digest().0 {
            self.doubts.altered += 1;
        }
    }

    /// Handles an indexed record whose frame is corrupt.
    pub(super) fn record_is_damaged(&mut self, key: &RecordKey, at: Location) {
        let Location { segment, offset, .. } = at;
        let is_new = !self.doubts.keys.contains(key);
        self.doubts.damaged += u64::from(is_new);
        let has_room = self.doubts.keys.len() < limits::DOUBTED_RECORDS;
        if key.space == Space::Owned && (has_room || !is_new) {
            self.doubts.keys.insert(key.clone());
        } else {
            // The record cannot be repaired individually: it is a hint, which no other replica has, or too many are in doubt.
            self.begin_new_run();
        }
        let notice = DamageNotice::Record { key: key.clone(), segment, offset };
        self.events.push_back(StoreEvent::Damage(notice));
    }

    /// A segment has corrupt bytes. A scrub identifies the affected keys. If scrubbing is disabled, all keys are in doubt.
    pub(super) fn note_unlocated_damage(&mut self) {
        match self.options.scrub_bytes_per_s {
            0 => self.begin_new_run(),
            _ => self.scrub.demand(),
        }
    }

    /// Looks for records in doubt among those that recovery found in the log.
    pub(super) fn find_doubts(&mut self) {
        for slot in self.table.occupied().collect::<Vec<Slot>>() {
            if let Some(record) = self.table.entry(slot).body.record().cloned() {
                self.note_read(&record);
            }
        }
    }

    /// A record was read. If it is in doubt, it is reported once.
    pub(super) fn note_read(&mut self, record: &Record) {
        if record.in_doubt && !self.doubts.keys.contains(&record.key) {
            self.report_doubt(&record.key);
        }
    }

    /// Requests repair again for all records that are corrupt or in doubt.
    pub(super) fn report_doubts(&mut self) {
        let notice = |key: &RecordKey| StoreEvent::Damage(DamageNotice::Doubt { key: key.clone() });
        self.events.extend(self.doubts.keys.iter().map(notice));
    }

    /// Asks for a record to be repaired. If too many are known, the next scrub asks again.
    pub(super) fn report_doubt(&mut self, key: &RecordKey) {
        let is_known = self.doubts.keys.contains(key);
        if is_known || self.doubts.keys.len() < limits::DOUBTED_RECORDS {
            self.doubts.keys.insert(key.clone());
            let notice = DamageNotice::Doubt { key: key.clone() };
            self.events.push_back(StoreEvent::Damage(notice));
        }
    }

    /// A record was repaired from the other replicas, or turned out to be readable.
    pub(super) fn note_repaired(&mut self, key: &RecordKey) {
        self.doubts.healed += u64::from(self.doubts.keys.remove(key));
    }

    /// Counts a corrupt record that is rewritten from memory as both damaged and repaired.
    pub(super) fn is_saved(&mut self) {
        self.doubts.damaged += 1;
        self.doubts.healed += 1;
    }
}

/// A request to end the rebuild.
#[derive(Clone, Debug)]
pub(super) struct Ending {
    token: Token,
    run: Run,
    /// The newest sequence at the time of the request.
    sequence: u64,
}

impl Shard {
    /// Starts a rebuild from the other replicas, because the caller found that records were lost.
    pub fn begin_rebuilding(&mut self, now: Now) {
        self.now = now;
        self.begin_new_run();
        self.advance();
    }

    /// Whether records may be missing, so that absent keys do not count towards a quorum.
    pub fn is_rebuilding(&self) -> bool {
        self.rebuilding
    }

    /// Ends the rebuild once all applied writes are synced, unless more records were lost since `run` began. A crash could still lose
    /// unsynced records, and the other replicas would not resend them.
    pub(super) fn end_replica_rebuild(&mut self, token: Token, run: Run) {
        let ending = Ending { token, run, sequence: self.commits.newest };
        if let Some(Ending { token, .. }) = self.ending.replace(ending) {
            // A second request follows a second loss.
            self.events.push_back(StoreEvent::Rebuilt { token, is_over: false });
        }
        self.advance();
    }

    /// Ends the rebuild once its writes are synced. A restart before the next checkpoint repeats the rebuild.
    pub(super) fn advance_replica_rebuild(&mut self) {
        let synced = self.commits.synced;
        let Some(Ending { token, run, .. }) = self.ending.take_if(|end| end.sequence <= synced)
        else {
            return;
        };
        let is_over = run == self.run;
        if is_over {
            self.rebuilding = false;
            self.checkpoint.demand();
        }
        self.events.push_back(StoreEvent::Rebuilt { token, is_over });
    }
}

/// Progress of a rebuild of the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RebuildProgress {
    /// Bytes of the log that were read.
    pub done_bytes: u64,
    /// Bytes of the whole log; 0 when no rebuild is running.
    pub total_bytes: u64,
    /// Time since the rebuild began, in milliseconds.
    pub took_ms: u64,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Reindexing {
    No,
    /// It waits until all writes are synced and all jobs have returned.
    Wanted,
    /// The indexer reads the segments.
    Running(Rebuild),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rebuild {
    /// Segments that are yet to be read.
    left: VecDeque<(SegmentId, SegmentKind, u32)>,
    existing: Arc<BTreeSet<SegmentId>>,
    began_ns: u64,
    done_bytes: u64,
    total_bytes: u64,
    /// Entries that were missing or outdated.
    repaired: u64,
    /// Corrupt bytes found in segments.
    damaged: u32,
}

impl Shard {
    /// The index failed, or lacks a record that the log holds: a rebuild and a new run begin.
    pub(super) fn index_is_damaged(&mut self) {
        if self.is_reindexing() {
            return;
        }
        self.begin_new_run();
        self.index_is_behind();
    }

    /// The index lacks its last changes and has answered nothing since. The log holds them, so the rebuild needs no new run.
    pub(super) fn index_is_behind(&mut self) {
        if self.is_reindexing() {
            return;
        }
        self.reindexing = Reindexing::Wanted;
        self.events.push_back(StoreEvent::Damage(DamageNotice::IndexRebuildStarted));
        self.refuse_queued();
        self.compaction.victim = None;
        self.scrub.abandon();
    }

    pub(super) fn advance_rebuild(&mut self) {
        let still = self.is_quiet() && !self.feed.busy && !self.compaction.busy;
        if self.reindexing != Reindexing::Wanted || !still {
            return;
        }
        let left: VecDeque<_> = self.segments.main_first().into();
        self.reindexing = Reindexing::Running(Rebuild {
            existing: Arc::new(left.iter().map(|(id, ..)| *id).collect()),
            began_ns: self.now.mono_ns,
            done_bytes: 0,
            total_bytes: left.iter().map(|(_, _, end)| u64::from(*end)).sum(),
            repaired: 0,
            damaged: 0,
            left,
        });
    }

    pub(super) fn rebuild_progress(&self) -> RebuildProgress {
        let Reindexing::Running(rebuild) = &self.reindexing else {
            return RebuildProgress::default();
        };
        RebuildProgress {
            done_bytes: rebuild.done_bytes,
            total_bytes: rebuild.total_bytes,
            took_ms: self.now.mono_ns.saturating_sub(rebuild.began_ns) / NS_PER_MS,
        }
    }

    /// The next step of a running rebuild.
    pub(super) fn rebuild_job(&mut self) -> Option<Indexing> {
        let Reindexing::Running(rebuild) = &mut self.reindexing else { return None };
        let existing = Arc::clone(&rebuild.existing);
        let segment = rebuild.left.pop_front();
        let end = Indexing::Recount { newest: self.commits.newest };
        Some(segment.map_or(end, |segment| Indexing::Reindex { segment, existing }))
    }

    /// Handles the result of reindexing one segment.
    pub(super) fn reindexed(&mut self, result: Result<Reindexed, RebuildError>) {
        self.feed.busy = false;
        match (result, &mut self.reindexing) {
            (Err(RebuildError::Index(error)), _) => self.poison(PoisonReason::Index(error)),
            (Err(RebuildError::File(error)), _) => self.poison(PoisonReason::Segment(error)),
            (Ok(reindexed), Reindexing::Running(rebuild)) => {
                rebuild.repaired += reindexed.repaired;
                rebuild.damaged = rebuild.damaged.saturating_add(reindexed.damaged);
                let left: u64 = rebuild.left.iter().map(|(_, _, end)| u64::from(*end)).sum();
                rebuild.done_bytes = rebuild.total_bytes - left;
            }
            (Ok(_), _) => {}
        }
    }

    /// Completes an index rebuild: the index now covers the whole log.
    pub(super) fn recounted(&mut self, result: Result<Recounted, IndexError>) {
        self.feed.busy = false;
        let recounted = match result {
            Ok(recounted) => recounted,
            Err(error) => return self.poison(PoisonReason::Index(error)),
        };
        let (repaired, damaged) = match &self.reindexing {
            Reindexing::Running(rebuild) => (rebuild.repaired, rebuild.damaged),
            _ => (0, 0),
        };
        // Everything is synced and indexed, so the table can begin empty.
        self.table.clear();
        self.forget_trees();
        self.usage = recounted.usage;
        self.tombstones = Tombstones::default();
        self.unindexed.clear();
        (self.sum, self.index_bytes) = (recounted.sum, recounted.memory_bytes);
        self.segments.set_live(&recounted.live);
        self.find_hints(recounted.hinted);
        recounted.corrupt.iter().for_each(|key| self.report_doubt(key));
        self.feed.full_until = None;
        self.reindexing = Reindexing::No;
        self.checkpoint.demand();
        if damaged > 0 {
            // Damaged frames may have held newer versions, which the old index or the table knew.
            self.begin_new_run();
            let notice = DamageNotice::Segment { segment: SegmentId::default(), bytes: damaged };
            self.events.push_back(StoreEvent::Damage(notice));
        }
        self.events.push_back(StoreEvent::Damage(DamageNotice::IndexRebuilt { repaired }));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use kvorum_protocol::{Change, Key, OperationId, RecordKey, Replaces};
    use kvorum_ring::{ClassId, PartitionCount};

    use super::RebuildProgress;
    use crate::clock::Now;
    use crate::memory_index::{MemoryDisk, MemoryIndex};
    use crate::options::ShardOptions;
    use crate::recovery::{Opened, open};
    use crate::request::{StoreRequest, StoreWrite, Token};
    use crate::sim_files::SimFiles;

    type Store = Opened<SimFiles, MemoryIndex>;

    /// Runs the next job. False when there is none.
    fn step(store: &mut Store) -> bool {
        let Some(job) = store.shard.poll_job() else { return false };
        let done = store.run(job);
        store.shard.complete(Now::default(), done);
        true
    }

    fn put(number: u32) -> StoreRequest {
        let key = Key::new(number.to_be_bytes().to_vec()).unwrap();
        let key = RecordKey::new(ClassId(0), PartitionCount::default(), "b".parse().unwrap(), key);
        let change = Change::Value { bytes: Bytes::from(vec![7; 400]), expires_at_ms: None };
        let (replaces, operation) = (Replaces::Latest, OperationId(number.into()));
        let write = StoreWrite::update(replaces, change, operation);
        StoreRequest::Write { token: Token(number.into()), key, hint: None, write }
    }

    #[test]
    fn a_rebuild_goes_from_segment_to_segment_and_says_how_far_it_is() {
        let (files, disk) = (Arc::new(SimFiles::new()), MemoryDisk::new());
        let mut store = open(files, disk, ShardOptions::small(), 1).unwrap();
        for number in 0..100 {
            store.shard.submit(Now::default(), put(number));
            while step(&mut store) {}
        }
        let segments = store.shard.stats().segments;
        assert!(segments > 3, "{segments} segments");
        store.shard.index_is_damaged();
        let mut seen: Vec<RebuildProgress> = Vec::new();
        store.shard.tick(Now::default());
        while step(&mut store) {
            let progress = store.shard.stats().rebuild;
            if progress.total_bytes > 0 && seen.last() != Some(&progress) {
                seen.push(progress);
            }
        }
        assert!(seen.len() >= segments, "{seen:?}");
        assert!(seen.is_sorted_by_key(|progress| progress.done_bytes));
        let last = seen.last().unwrap();
        assert_eq!(last.done_bytes, last.total_bytes);
        let stats = store.shard.stats();
        assert_eq!((stats.reindexing, stats.rebuild), (false, RebuildProgress::default()));
        assert_eq!(stats.keys, 100);
    }
}
