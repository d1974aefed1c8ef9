//! The write path: a write is *admitted*, *applied* to the record in the table, *appended* to the next batch, and *committed*.
//!
//! A refused request has no effect. Commits use group commit (Gawlick and Kinkade, IMS Fast Path, 1985): the next batch accumulates while
//! the current one is synced. A single writer gets a batch of one immediately, and batches grow with the load.
//!
//! With many writers and fast syncs, thread wake-ups dominate the cost of a batch. So a large batch is followed by a commit delay (the
//! *pace*), like PostgreSQL's `commit_delay`: the next batch starts a minimum interval later, or once [`limits::PACED_COMPANY`] entries
//! wait.
//!
//! Invariants: one batch is in flight at a time, so the synced sequence numbers form a prefix. A delayed batch has a deadline in
//! [`Shard::next_deadline`], so it cannot stall.

#[cfg(feature = "planted")]
mod planted;

use std::collections::VecDeque;

use kvorum_protocol::codec::Surplus;
use kvorum_protocol::version::{choose_actor, mark_after_merge};
use kvorum_protocol::{
    About, Actor, Change, EncodedSet, Mark, MintRefusal, OperationId, Record, RecordKey, Replaces,
    SetDigest, Space, VersionSet, limits as bounds, mergeable,
};
use kvorum_ring::NodeId;

use super::table::{Body, Entry, Placed, Slot, Synced};
use super::tombstones::Tombstones;
use super::{Life, Shard};
use crate::event::{MintedDot, PoisonReason, StoreEvent, StoreRefusal};
use crate::files::FileError;
use crate::index::expiry;
use crate::job::{CommitJob, Committed};
use crate::limits;
use crate::log::{EntryBody, Location, LogEntry};
use crate::manifest::Partition;
use crate::request::{ContentsRange, Hint, StoreRequest, StoreWrite, Token, TombstoneRange};

/// Admission.
impl Shard {
    /// Refuses a request that cannot be served now.
    pub(super) fn admit(&mut self, request: &StoreRequest) -> Result<(), StoreRefusal> {
        if self.life != Life::Open {
            return Err(StoreRefusal::Closing);
        }
        if let StoreRequest::Scrub { .. }
        | StoreRequest::BeginRefilling { .. }
        | StoreRequest::EndRefilling { .. } = request
        {
            // These requests take no space in a queue.
            return Ok(());
        }
        let most = self.options.queued_operations;
        let is_full = self.scans.len() >= most;
        let is_overloaded = match request {
            _ if self.is_rebuilding() || self.loads.queued >= most => true,
            StoreRequest::Write { hint, write, .. } => {
                return self.admit_write(hint.as_ref(), write);
            }
            StoreRequest::Remove { .. }
            | StoreRequest::Release { .. }
            | StoreRequest::Reclaim { .. }
            | StoreRequest::EndHint { .. } => self.lacks_credit(0),
            StoreRequest::Leaves { .. } => !self.takes_questions(),
            StoreRequest::Roots { partitions, .. } => {
                partitions.len() > limits::SCAN_PARTITIONS || !self.takes_questions()
            }
            StoreRequest::Records { .. } | StoreRequest::Log { .. } => is_full,
            StoreRequest::Contents { range: ContentsRange { limit, .. }, .. }
            | StoreRequest::Tombstones { range: TombstoneRange { limit, .. }, .. } => {
                *limit > limits::CONTENTS_KEYS || is_full
            }
            StoreRequest::Scan { range, .. } => {
                range.partitions.len() > limits::SCAN_PARTITIONS
                    || range.limit > limits::SCAN_KEYS
                    || is_full
            }
            StoreRequest::Scrub { .. }
            | StoreRequest::EndRefilling { .. }
            | StoreRequest::Read { .. }
            | StoreRequest::Digest { .. }
            | StoreRequest::Inspect { .. }
            | StoreRequest::Hints { .. }
            | StoreRequest::AllHints { .. }
            | StoreRequest::Sync { .. }
            | StoreRequest::Recent { .. }
            | StoreRequest::BeginRefilling { .. }
            | StoreRequest::HintTargets { .. } => false,
        };
        if is_overloaded { Err(OVERLOADED) } else { Ok(()) }
    }

    fn admit_write(&mut self, hint: Option<&Hint>, write: &StoreWrite) -> Result<(), StoreRefusal> {
        let bytes = write.bytes();
        if self.lacks_credit(bytes) {
            // An index without space will not catch up soon.
            return Err(if self.feed.is_full() { StoreRefusal::DiskFull } else { OVERLOADED });
        }
        if let Some(hint) = hint
            && self.has_no_place_for(hint, bytes)
            && !self.drops_quorum_hints()
        {
            self.hint_refused(hint);
            return Err(StoreRefusal::HintsFull);
        }
        if self.has_no_room_for(write) { Err(StoreRefusal::DiskFull) } else { Ok(()) }
    }

    /// Whether the index is at its memory limit.
    pub(super) fn refuses_new_keys(&self) -> bool {
        self.index_bytes() >= self.options.index_limit_bytes
    }

    /// The index's memory, including an estimate for keys that are not indexed yet.
    pub(super) fn index_bytes(&self) -> u64 {
        self.index_bytes + self.unindexed.unknown_bytes()
    }

    /// Whether this write would exceed the limits on unsynced or unindexed data. A single write is always accepted.
    fn lacks_credit(&self, bytes: usize) -> bool {
        let waiting = self.commits.pending_bytes + self.loads.queued_bytes;
        let bytes_full = waiting > 0 && waiting + bytes > self.options.pending_bytes;
        let pinned = !self.unindexed.is_empty() || self.is_pinned();
        bytes_full
            || (pinned && self.table.is_overfull())
            || self.unindexed.len() + self.loads.queued >= self.options.unindexed_records
    }
}

const OVERLOADED: StoreRefusal =
    StoreRefusal::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS };

/// The result of applying a write to a record.
struct Applied {
    set: EncodedSet,
    mark: Option<Mark>,
    in_doubt: bool,
    minted: Option<MintedDot>,
    changed: bool,
}

impl Applied {
    fn unchanged(record: &Record) -> Applied {
        let (set, mark, in_doubt) = (record.set.clone(), record.mark, record.in_doubt);
        Applied { set, mark, in_doubt, minted: None, changed: false }
    }
}

/// Applying, and appending to the next batch.
impl Shard {
    /// Applies a write to the newest version of a record, synced or not. `slot` is `None` for an absent key.
    pub(super) fn apply(
        &mut self,
        token: Token,
        slot: Option<Slot>,
        key: RecordKey,
        hint: Option<&Hint>,
        write: StoreWrite,
    ) {
        let current = self.table.record(slot).cloned();
        let current = current.as_deref();
        if hint.is_some_and(|hint| hinted_for(current, hint).len() > bounds::HINTED_FOR) {
            // A longer list could not be read back.
            return self.refuse(token, StoreRefusal::Oversized);
        }
        if slot.is_none() && self.refuses_new_keys() && makes_key(&write) {
            return self.refuse(token, StoreRefusal::MemoryFull);
        }
        #[cfg(feature = "planted")]
        let bug = planted::UploadBug::of(self.options.planted, current, &write);
        let is_copy = matches!(write, StoreWrite::Copy { .. });
        let is_rewrite = matches!(write, StoreWrite::Rewrite { .. });
        let applied = match write {
            StoreWrite::Update { replaces, change, operation, about } => {
                #[cfg(feature = "planted")]
                let shown = bug.and_then(|bug| bug.shown(&key, current));
                #[cfg(feature = "planted")]
                let current = shown.as_ref().or(current);
                self.mint(slot, current, (replaces, change), operation, about)
            }
            StoreWrite::Merge { set }
            | StoreWrite::Copy { set }
            | StoreWrite::Rewrite { set }
            | StoreWrite::Supersede { set, .. } => self.merge(slot, &key, current, &set, false),
            StoreWrite::Heal { set } => self.merge(slot, &key, current, &set, true),
            StoreWrite::Vote { set, proposal } => {
                return self.vote(token, (slot, key), set, proposal);
            }
        };
        #[cfg(feature = "planted")]
        let applied = applied.map(|applied| planted::stored(bug, current, applied));
        let Applied { set, mark, in_doubt, minted, changed } = match applied {
            Ok(applied) => applied,
            Err(reason) => return self.refuse(token, reason),
        };
        let widens = current.zip(hint).is_some_and(|(record, hint)| widens(record, hint));
        let mut slot = slot;
        if changed || widens {
            let key = match slot {
                Some(slot) => self.table.entry(slot).key.clone(),
                // Copy the key, so that it does not keep the received frame in memory.
                None => key.detached(),
            };
            if in_doubt && current.is_none() {
                // Ask the other replicas again, now that there is a record to repair.
                self.report_doubt(&key);
            }
            match is_copy {
                true => self.recent.leave_out(),
                false => self.recent.note(&key),
            }
            let record = Record { mark, in_doubt, ..next_record(current, key, &set, hint) };
            let appended = self.append(slot, EntryBody::Record(record.into()));
            self.table.entry_mut(appended).is_transient = is_copy && slot.is_none();
            slot = Some(appended);
        } else if is_rewrite && let Some(record) = self.table.record(slot).cloned() {
            self.append(slot, EntryBody::Record(record));
        }
        self.events.push_back(StoreEvent::Applied { token, set, minted, changed });
        self.await_sync(token, slot);
    }

    /// Mints a version for a client's write. If the record already contains the operation, it is a retry and is not applied again.
    fn mint(
        &mut self,
        slot: Option<Slot>,
        current: Option<&Record>,
        (replaces, change): (Replaces, Change),
        operation: OperationId,
        about: About,
    ) -> Result<Applied, StoreRefusal> {
        if let Some(record) = current
            && knows(&record.set, operation, &change)
        {
            return Ok(Applied::unchanged(record));
        }
        let empty = VersionSet::empty();
        let set = current.map_or(&empty, |record| record.set.set());
        let mark = current.and_then(|record| record.mark);
        // Like a merge, a context carries information from other vector clocks.
        let mark = match &replaces {
            Replaces::Context { context: clock } => mark_after_merge(mark, set.clock(), clock),
            _ => mark,
        };
        let run = self.run;
        #[cfg(feature = "planted")]
        let mark = match self.options.planted {
            Some(crate::Planted::ActorContinued) => mark.map(|mark| Mark { run, ..mark }),
            _ => mark,
        };
        // An upload has an actor of its own, and the mark stays for ordinary writes.
        let is_of_upload = change.is_of_upload();
        let usable = mark.filter(|_| !is_of_upload);
        let actor = choose_actor(usable, run, || Actor(self.actors.next_u64()));
        #[cfg(feature = "planted")]
        let actor = planted_actor(self.options.planted, self.store_id, set, actor);
        let minted =
            set.mint_about(actor, replaces, change, operation, about).map_err(|refusal| {
                match refusal {
                    MintRefusal::TooManySiblings => StoreRefusal::TooManySiblings,
                    MintRefusal::NothingToDelete => StoreRefusal::NothingToDelete,
                    MintRefusal::NoSuchUpload => StoreRefusal::NoSuchUpload,
                    MintRefusal::TooManyUploads => StoreRefusal::TooManyUploads,
                    MintRefusal::Operation(refusal) => StoreRefusal::Operation(refusal),
                }
            })?;
        // Overwriting drops a replica's mark. If two coordinators took turns, each write would then add an actor to the vector clock.
        let is_continued = matches!(minted.replaced[..], [last] if last.actor == actor);
        let is_cold = slot.is_some_and(|slot| self.table.entry(slot).noted.is_none());
        let base = current.filter(|_| is_cold && is_continued && minted.set.overtakes(set));
        let base = base.map(|record| record.set.digest());
        Ok(Applied {
            set: EncodedSet::bounded(&minted.set).map_err(|_| StoreRefusal::Oversized)?,
            mark: if is_of_upload { mark } else { Some(Mark { actor, run }) },
            in_doubt: self.table.is_in_doubt(slot),
            minted: Some(MintedDot { dot: minted.dot, replaced: minted.replaced, base }),
            changed: true,
        })
    }

    /// Merges a set from another node. For corruption repair, it is the merge of all other replicas' records.
    fn merge(
        &mut self,
        slot: Option<Slot>,
        key: &RecordKey,
        current: Option<&Record>,
        incoming: &EncodedSet,
        is_repair: bool,
    ) -> Result<Applied, StoreRefusal> {
        let was_in_doubt = self.table.is_in_doubt(slot);
        let in_doubt = was_in_doubt && !is_repair;
        // Avoid keeping the whole received frame in memory.
        let (set, mark) = match current {
            None if incoming.is_empty() => {
                let (set, mark) = (incoming.detached(), None);
                return Ok(Applied { set, mark, in_doubt, minted: None, changed: false });
            }
            None => (incoming.detached(), None),
            // The common case: a newer write of the same record.
            Some(record) if incoming.overtakes(&record.set) => {
                let mark = mark_after_merge(record.mark, record.set.clock(), incoming.clock());
                (incoming.detached(), mark)
            }
            Some(record) => {
                let merged = record.set.merge(incoming);
                if merged == *record.set.set() && was_in_doubt == in_doubt {
                    if is_repair {
                        self.note_repaired(key);
                    }
                    return Ok(Applied::unchanged(record));
                }
                let mark = mark_after_merge(record.mark, record.set.clock(), incoming.clock());
                let set = match merged == *incoming.set() {
                    true => incoming.detached(),
                    false => EncodedSet::bounded(&merged).map_err(|_| StoreRefusal::Oversized)?,
                };
                (set, mark)
            }
        };
        #[cfg(feature = "planted")]
        let mark = match self.options.planted {
            Some(crate::Planted::MarkFromMerge) if current.is_none() => {
                let own = own_actor(incoming.set(), self.store_id);
                own.map(|actor| Mark { actor, run: self.run })
            }
            _ => mark,
        };
        if self.lacks_room_for_set(set.encoded().len()) {
            return Err(StoreRefusal::DiskFull);
        }
        if is_repair {
            self.note_repaired(key);
        }
        Ok(Applied { set, mark, in_doubt, minted: None, changed: true })
    }

    /// Replaces a record that `set` supersedes.
    pub(super) fn overwrite(&mut self, token: Token, slot: Slot, set: &EncodedSet) {
        let (key, set) = (self.table.entry(slot).key.clone(), set.detached());
        self.recent.note(&key);
        self.append(Some(slot), EntryBody::Record(Record::new(key, set.clone()).into()));
        self.events.push_back(StoreEvent::Applied { token, set, minted: None, changed: true });
        self.await_sync(token, Some(slot));
    }

    /// Removes a record and leaves a marker. Without a token, the removal is not acknowledged.
    pub(super) fn remove(&mut self, token: Option<Token>, slot: Option<Slot>, key: &RecordKey) {
        let mut slot = slot;
        let holds = slot.is_some_and(|slot| {
            matches!(self.table.entry(slot).body, Body::Record(_) | Body::Damaged)
        });
        if holds {
            if self.lacks_room_for_marker() {
                token.into_iter().for_each(|token| self.refuse(token, StoreRefusal::DiskFull));
                return;
            }
            slot = Some(self.append(slot, EntryBody::removal(key)));
        }
        token.into_iter().for_each(|token| self.await_sync(token, slot));
    }

    /// Removes a record if it still matches the digest that its owners stored.
    pub(super) fn release(
        &mut self,
        token: Token,
        slot: Option<Slot>,
        (key, digest): (&RecordKey, SetDigest),
    ) {
        let is_same = match slot.map(|slot| &self.table.entry(slot).body) {
            Some(Body::Record(record)) => record.set.digest() == digest,
            Some(Body::Damaged) => false,
            Some(Body::Removed { .. } | Body::Gone) | None => true,
        };
        match is_same {
            true => self.remove(Some(token), slot, key),
            false => self.refuse(token, StoreRefusal::Changed),
        }
    }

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
                    false => self.note_tombstone(record),
                }
                Body::Record(record.clone())
            }
            EntryBody::Removal { .. } => {
                match is_hinted {
                    true => self.hints.forget(key),
                    false => {
                        self.doubts.keys.remove(key);
                        self.tombstones.overgrown.remove(key);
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
        slot
    }

    /// Updates the cache of tombstone-free partitions, and the set of oversized vector clocks, after a write.
    fn note_tombstone(&mut self, record: &Record) {
        let RecordKey { class, partition, .. } = record.key;
        let place = Partition { class, partition };
        let Tombstones { none, looked_at, overgrown } = &mut self.tombstones;
        if record.set.is_tombstone() {
            none.remove(&place);
            looked_at.remove(&place);
        } else if let Some(at_ms) = expiry(&record.set) {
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

/// Whether a write to an absent key counts as a client creating it. Deletes, ends of uploads and merges from peers do not.
fn makes_key(write: &StoreWrite) -> bool {
    write.change().is_some_and(|change| {
        change.end_dot().is_none() && !matches!(change, Change::Delete | Change::Edit(..))
    })
}

/// The record that replaces `current`, without a mark and not in doubt.
fn next_record(
    current: Option<&Record>,
    key: RecordKey,
    set: &EncodedSet,
    hint: Option<&Hint>,
) -> Record {
    let was_best_effort = current.map_or(hint.is_some(), |record| record.spare);
    Record {
        hinted_for: match hint {
            Some(hint) => hinted_for(current, hint),
            None => current.map_or(Vec::new(), |record| record.hinted_for.clone()),
        },
        spare: was_best_effort && hint.is_none_or(|hint| hint.spare),
        surplus: current.map_or(Surplus::NONE, |record| record.surplus.clone()),
        ..Record::new(key, set.clone())
    }
}

/// The union of the record's and the hint's target owners.
fn hinted_for(record: Option<&Record>, hint: &Hint) -> Vec<NodeId> {
    let mut targets = record.map_or(Vec::new(), |record| record.hinted_for.clone());
    let held = targets.len();
    let is_new = |target: &&NodeId| !targets[..held].contains(target);
    let added: Vec<NodeId> = hint.targets.iter().filter(is_new).copied().collect();
    targets.extend(added);
    targets
}

/// Whether a hint adds a target owner, or turns a best-effort hint into a quorum hint.
fn widens(record: &Record, hint: &Hint) -> bool {
    let is_new = |target: &NodeId| !record.hinted_for.contains(target);
    hint.targets.iter().any(is_new) || record.spare && !hint.spare
}

/// Whether the operation was applied before. The state of a mergeable value remembers more operations than its version does.
fn knows(set: &VersionSet, operation: OperationId, change: &Change) -> bool {
    let is_found = || set.find_operation(operation).is_some();
    match change {
        // A repeated begin starts a new upload, so that a delayed duplicate cannot revive an aborted one.
        Change::Begin { .. } => false,
        Change::Finish(finish) => set.has_finished(finish, operation),
        Change::Abort { upload } => set.has_aborted(*upload),
        Change::Operation(_) => is_found() || mergeable::remembering(set, operation).is_some(),
        Change::Value { .. } | Change::Stamped(_) | Change::Delete | Change::Edit(..) => is_found(),
    }
}

/// The actor that a planted bug mints under.
#[cfg(feature = "planted")]
fn planted_actor(
    planted: Option<crate::Planted>,
    store_id: u128,
    set: &VersionSet,
    drawn: Actor,
) -> Actor {
    match planted {
        Some(crate::Planted::ActorFromClock) => {
            own_actor(set, store_id).unwrap_or(recognisable(store_id, drawn))
        }
        Some(crate::Planted::ActorReused) => Actor(store_id as u64),
        Some(crate::Planted::MarkFromMerge) => recognisable(store_id, drawn),
        _ => drawn,
    }
}

/// Finds one of this store's actors in the set's clock. Only a planted bug makes them recognisable.
#[cfg(feature = "planted")]
fn own_actor(set: &VersionSet, store_id: u128) -> Option<Actor> {
    let mut known = set.clock().iter().map(|(actor, _)| actor);
    known.find(|actor| recognisable(store_id, *actor) == *actor)
}

/// An actor that encodes its store's id.
#[cfg(feature = "planted")]
fn recognisable(store_id: u128, drawn: Actor) -> Actor {
    Actor(drawn.0 & !u64::from(u32::MAX) | u64::from(store_id as u32))
}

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
        #[cfg(feature = "planted")]
        if self.options.planted == Some(crate::Planted::AckBeforeSync) {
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
        self.space.spares.retain(|spare| !written.spares_used.contains(spare));
        self.segments.extend(&written.extents);
        let newest = entries[batch.moves.len()..].last().map(|entry| entry.sequence);
        let mut logged = entries.drain(..).zip(written.locations.drain(..));
        for (slot, (moved, location)) in batch.moves.drain(..).zip(&mut logged) {
            self.moved(slot, Placed { sequence: moved.sequence, location });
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
    fn moved(&mut self, slot: Option<Slot>, placed: Placed) {
        let Some(slot) = slot else { return };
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
            self.feed.note_one_off_key(slot, &self.options);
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
