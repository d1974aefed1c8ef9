//! Cache misses: operations on keys that are not in the table.
//!
//! A key is loaded inline if that needs no disk I/O. Otherwise its operations queue, in order, until a reader has fetched the record.
//! Digest requests are answered from the index. They, heads and most reads do not add the key to the table.

use std::collections::{BTreeSet, VecDeque};

use kvorum_protocol::{EncodedSet, RecordKey, Space};

use super::Shard;
use super::table::{Body, Entry, KeyMap, Placed, Seeded, Slot};
use crate::event::{DamageNotice, ReadError, StoreEvent, StoreRefusal};
use crate::index::IndexEntry;
use crate::job::{LoadAtOnce, Loaded, Missing, Need, ReadJob, Reading};
use crate::limits;
use crate::log::{Location, Logged};
use crate::planted::Planted;
use crate::request::{StoreRequest, StoreWrite, Token};

/// An operation that waits for its key to be loaded.
#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Serve an admitted request.
    Serve(StoreRequest),
    /// Remove an obsolete removal marker from the index, if its sequence is still the newest.
    DropMarker { sequence: u64 },
    /// Check whether the index lacks an entry, as a scrub found.
    Confirm(Missing),
    /// Read a record that was in doubt or unreadable, and note its state.
    Recheck,
    /// Rewrite an entry that a scrub could not read at this location.
    Rewrite { location: Location },
    /// List a hint of which only the key is known.
    LearnHint,
    /// Drop a best-effort hint. Only a planted bug also drops quorum hints.
    DropHint { even_quorum_hint: bool },
}

impl Operation {
    /// Approximate bytes that it adds to the unsynced total.
    fn bytes(&self) -> usize {
        match self {
            Operation::Serve(StoreRequest::Write { write, .. }) => write.bytes(),
            _ => 0,
        }
    }

    fn is_hint(&self) -> bool {
        matches!(self, Operation::Serve(StoreRequest::Write { hint: Some(_), .. }))
    }

    fn need(&self) -> Need {
        match self {
            Operation::Serve(request) => need_of(request),
            _ => Need::Record,
        }
    }

    fn token(&self) -> Option<Token> {
        match self {
            Operation::Serve(request) => Some(request.token()),
            _ => None,
        }
    }
}

/// The operations on a key that is being read.
#[derive(Clone, Debug)]
struct Queue {
    /// The job that reads it; `None` until one is dispatched.
    job: Option<u64>,
    operations: VecDeque<Operation>,
}

/// Keys that are being read.
#[derive(Clone, Debug)]
pub(crate) struct Loads {
    keys: KeyMap<Queue>,
    /// Keys that no job reads yet, in order.
    wanted: VecDeque<RecordKey>,
    /// The number of the next job. Jobs with lower numbers may have read outdated locations.
    pub(super) next_job: u64,
    /// Jobs in flight.
    pub(super) jobs: BTreeSet<u64>,
    /// Operations that wait, and the bytes that they will write.
    pub(super) queued: usize,
    pub(super) queued_bytes: usize,
    /// The number of queued operations that write hints.
    pub(super) hints: usize,
}

impl Loads {
    pub(crate) fn new(hasher: Seeded) -> Loads {
        Loads {
            keys: KeyMap::with_hasher(hasher),
            wanted: VecDeque::new(),
            next_job: 0,
            jobs: BTreeSet::new(),
            queued: 0,
            queued_bytes: 0,
            hints: 0,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.keys.is_empty() && self.jobs.is_empty()
    }

    /// The keys for which a write waits, ascending.
    pub(super) fn to_be_written(&self) -> Vec<RecordKey> {
        let writes = |queue: &Queue| {
            let mut operations = queue.operations.iter();
            operations.any(|one| matches!(one, Operation::Serve(StoreRequest::Write { .. })))
        };
        let waiting = self.keys.iter().filter(|(_, queue)| writes(queue));
        let mut keys: Vec<RecordKey> = waiting.map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    /// Whether every job below `number` has come back.
    pub(crate) fn all_back_before(&self, number: u64) -> bool {
        self.jobs.first().is_none_or(|first| *first >= number)
    }

    /// A job that reads keys, if any are wanted.
    pub(super) fn job(&mut self, in_doubt: &BTreeSet<RecordKey>) -> Option<ReadJob> {
        let number = self.next_job;
        let mut keys = Vec::new();
        while keys.len() < limits::LOADS_PER_JOB {
            let Some(key) = self.wanted.pop_front() else { break };
            // Compaction may have brought the key in meanwhile.
            if let Some(waiting) = self.keys.get_mut(&key).filter(|waiting| waiting.job.is_none()) {
                waiting.job = Some(number);
                let most = waiting.operations.iter().map(Operation::need).max();
                let need = need(most.unwrap_or(Need::Digest), &key, in_doubt);
                keys.push((key, need));
            }
        }
        if keys.is_empty() {
            return None;
        }
        self.next_job += 1;
        self.jobs.insert(number);
        Some(ReadJob(Reading::Load { number, keys }))
    }

    /// Queues an operation until its key is loaded.
    pub(super) fn queue(&mut self, key: RecordKey, operation: Operation) {
        self.queued += 1;
        self.queued_bytes += operation.bytes();
        self.hints += usize::from(operation.is_hint());
        match self.keys.get_mut(&key) {
            Some(waiting) => waiting.operations.push_back(operation),
            None => {
                // Copy the key, so that it does not keep the received frame in memory.
                let key = key.detached();
                self.wanted.push_back(key.clone());
                self.keys.insert(key, Queue { job: None, operations: VecDeque::from([operation]) });
            }
        }
    }

    /// Takes a key's queued operations. If `job` is given, takes them only if that job loads the key.
    pub(crate) fn take(&mut self, key: &RecordKey, job: Option<u64>) -> VecDeque<Operation> {
        let mine = self.keys.get(key).is_some_and(|waiting| job.is_none() || waiting.job == job);
        let operations = match mine {
            true => self.keys.remove(key).map(|waiting| waiting.operations).unwrap_or_default(),
            false => VecDeque::new(),
        };
        self.queued -= operations.len();
        self.queued_bytes -= operations.iter().map(Operation::bytes).sum::<usize>();
        self.hints -= operations.iter().filter(|operation| operation.is_hint()).count();
        operations
    }
}

fn need_of(request: &StoreRequest) -> Need {
    match request {
        StoreRequest::Digest { .. } => Need::Digest,
        StoreRequest::ReadHead { .. } => Need::Head,
        _ => Need::Record,
    }
}

/// How much of a key's record to load. A record that is `in_doubt` is always read.
fn need(wanted: Need, key: &RecordKey, in_doubt: &BTreeSet<RecordKey>) -> Need {
    if wanted == Need::Record || in_doubt.contains(key) { Need::Record } else { wanted }
}

/// Why operations are refused after a failed read.
enum Unserved {
    Index,
    /// The record cannot be read now.
    Record,
}

/// An entry whose bytes are damaged.
fn damaged(key: &RecordKey, entry: &IndexEntry) -> Entry {
    let placed = Placed { sequence: entry.sequence, location: entry.location };
    Entry::loaded(key.clone(), Body::Damaged, placed, Some(entry))
}

impl Shard {
    /// Performs an operation now if the table has the key, otherwise once the key is loaded.
    pub(super) fn operate(&mut self, key: RecordKey, operation: Operation) {
        match self.table.find(&key) {
            Some(slot) => self.perform(Some(slot), &key, operation),
            None => self.loads.queue(key, operation),
        }
    }

    /// Serves a cache miss: inline if the load does not block and no other operation is queued for the key.
    pub(super) fn serve_cold(&mut self, request: StoreRequest, load: LoadAtOnce<'_>) {
        if self.serve_unread(&request, load) {
            return;
        }
        let key = request.key().expect("only what has a key is looked up");
        let need = need(need_of(&request), key, &self.doubts.keys);
        let loaded = if self.loads.keys.contains_key(key) { None } else { load(key, need) };
        let Some(loaded) = loaded else {
            return self.loads.queue(key.clone(), Operation::Serve(request));
        };
        if self.answer_uncached(&request, &loaded) {
            return;
        }
        // Copy the key, so that the table entry does not keep the received frame in memory.
        let key = if matches!(loaded, Loaded::Absent) { key.clone() } else { key.detached() };
        let operation = Operation::Serve(request);
        match self.take_in(&key, loaded) {
            Ok(()) => self.perform(self.table.find(&key), &key, operation),
            Err(unserved) => self.leave_unserved(unserved, [operation].into()),
        }
    }

    /// Removes or overwrites a record without reading it, if the index has the digest that the request names. Returns whether it did.
    fn serve_unread(&mut self, request: &StoreRequest, load: LoadAtOnce<'_>) -> bool {
        let (key, expected, set) = match request {
            StoreRequest::Release { key, digest, .. } if !self.lacks_room_for_marker() => {
                (key, digest, None)
            }
            StoreRequest::Write { key, write: StoreWrite::Supersede { set, base }, .. }
                if !self.doubts.keys.contains(key) =>
            {
                (key, base, Some(set))
            }
            _ => return false,
        };
        if key.space == Space::Owned
            && !self.loads.keys.contains_key(key)
            && let Some(Loaded::Digest { digest, entry }) = load(key, Need::Digest)
            && (digest == *expected
                || set.is_some() && Planted::OverwritesAnyRecord.is_armed(self.options.planted))
        {
            // Like a damaged record, it is known only by its index entry, and is replaced at once.
            // A removal is not cached, so its key may share the memory of its page.
            let detached = set.map(|_| key.detached());
            let slot = self.table.insert(damaged(detached.as_ref().unwrap_or(key), &entry));
            self.table.entry_mut(slot).is_transient = set.is_none();
            match set {
                Some(set) => self.overwrite(request.token(), slot, set),
                None => self.remove(Some(request.token()), Some(slot), key),
            }
            return true;
        }
        false
    }

    /// Handles a reader's results, and resumes the queued operations in order.
    pub(super) fn loaded(&mut self, number: u64, found: Vec<(RecordKey, Loaded)>) {
        self.loads.jobs.remove(&number);
        for (key, loaded) in found {
            let mut operations = self.loads.take(&key, Some(number));
            while let Some(Operation::Serve(request)) = operations.front()
                && self.answer_uncached(request, &loaded)
            {
                operations.pop_front();
            }
            match loaded {
                _ if operations.is_empty() => {}
                Loaded::Digest { .. } | Loaded::Head(_) if self.is_reindexing() => {
                    self.refuse_all(operations)
                }
                // Operations that were queued meanwhile need more of the record.
                Loaded::Digest { .. } | Loaded::Head(_) => {
                    operations.into_iter().for_each(|more| self.loads.queue(key.clone(), more));
                }
                loaded => match self.take_in(&key, loaded) {
                    Ok(()) => self.perform_all(&key, operations),
                    Err(unserved) => self.leave_unserved(unserved, operations),
                },
            }
        }
    }

    /// Answers a request directly from a load, unless the record should be cached. Returns whether it answered.
    fn answer_uncached(&mut self, request: &StoreRequest, loaded: &Loaded) -> bool {
        let event = match (request, loaded) {
            (StoreRequest::Digest { token, key }, Loaded::Digest { digest, .. }) => {
                let (result, rebuilding) = (Ok(Some(*digest)), self.may_lack_writes(key));
                StoreEvent::Digest { token: *token, result, synced: true, rebuilding }
            }
            (StoreRequest::Digest { token, key }, Loaded::Head(head)) => {
                let (result, rebuilding) = (Ok(Some(head.digest)), self.may_lack_writes(key));
                StoreEvent::Digest { token: *token, result, synced: true, rebuilding }
            }
            (StoreRequest::ReadHead { token, key }, Loaded::Head(head)) => {
                let rebuilding = self.may_lack_writes(key);
                StoreEvent::Head { token: *token, head: head.clone(), rebuilding }
            }
            (
                StoreRequest::Read { token, key } | StoreRequest::ReadHead { token, key },
                Loaded::Found { logged, .. },
            ) => {
                let Logged::Record(record) = &**logged else { return false };
                if record.in_doubt || key.space != Space::Owned || self.table.admits_one_off_key() {
                    return false;
                }
                let (result, rebuilding) =
                    (Ok(Some(record.set.clone())), self.may_lack_writes(key));
                StoreEvent::Read { token: *token, result, synced: true, rebuilding }
            }
            _ => return false,
        };
        self.events.push_back(event);
        true
    }

    fn leave_unserved(&mut self, unserved: Unserved, operations: VecDeque<Operation>) {
        match unserved {
            Unserved::Index => self.refuse_all(operations),
            Unserved::Record => self.answer_unreadable(operations),
        }
    }

    /// Inserts the result of a load into the table, except for absent keys and temporarily unreadable records.
    fn take_in(&mut self, key: &RecordKey, loaded: Loaded) -> Result<(), Unserved> {
        if Planted::DigestStale.is_armed(self.options.planted) && self.table.find(key).is_some() {
            return Ok(());
        }
        let (entry, body) = match loaded {
            Loaded::Absent if key.space == Space::Hinted && self.holds_hint(key) => {
                // A listed hint has a record or a marker, so the index has lost it.
                self.index_is_damaged();
                return Err(Unserved::Index);
            }
            Loaded::Absent => return Ok(()),
            Loaded::Digest { .. } | Loaded::Head(_) => {
                unreachable!("only whole records are cached")
            }
            Loaded::Found { entry, logged } => match *logged {
                Logged::Record(record) => {
                    self.note_read(&record);
                    (entry, Body::Record(record.into()))
                }
                Logged::Removal { covers_through, .. } => {
                    (entry, Body::Removed { covers_through: Some(covers_through) })
                }
            },
            Loaded::Removed { entry, covers_through } => {
                (entry, Body::Removed { covers_through: Some(covers_through) })
            }
            Loaded::Damaged { entry } | Loaded::Unreadable { entry }
                if key.space == Space::Hinted
                    && Planted::UnreadableGivenUp.is_armed(self.options.planted) =>
            {
                let slot = self.table.insert(damaged(key, &entry));
                self.remove(None, Some(slot), key);
                return Ok(());
            }
            Loaded::Damaged { entry } if key.space == Space::Hinted => {
                return self.hint_is_damaged(key, &entry);
            }
            Loaded::Damaged { entry } => {
                self.record_is_damaged(key, entry.location);
                (entry, Body::Damaged)
            }
            Loaded::Unreadable { entry } => {
                let is_new = match key.space {
                    Space::Owned => self.note_read_error(key),
                    _ => self.set_hint_aside(key, ReadError::Unreadable),
                };
                if is_new {
                    let Location { segment, offset, .. } = entry.location;
                    let notice = DamageNotice::Unreadable { segment, offset };
                    self.events.push_back(StoreEvent::Damage(notice));
                }
                return Err(Unserved::Record);
            }
            Loaded::IndexFailed => {
                self.index_is_damaged();
                return Err(Unserved::Index);
            }
        };
        self.read_errors.keys.remove(key);
        if let (Space::Hinted, Body::Record(record)) = (key.space, &body) {
            self.hint_is_readable(record);
        }
        let placed = Placed { sequence: entry.sequence, location: entry.location };
        self.table.insert(Entry::loaded(key.clone(), body, placed, Some(&entry)));
        Ok(())
    }

    /// Handles a corrupt hint. A best-effort hint is discarded. A quorum hint counted towards a write quorum, so it is kept and retried.
    fn hint_is_damaged(&mut self, key: &RecordKey, entry: &IndexEntry) -> Result<(), Unserved> {
        if self.may_give_up(key) {
            self.record_is_damaged(key, entry.location);
            let slot = self.table.insert(damaged(key, entry));
            self.give_up_hint(slot, key);
            return Ok(());
        }
        if self.set_hint_aside(key, ReadError::Damaged) {
            self.record_is_damaged(key, entry.location);
        }
        Err(Unserved::Record)
    }

    /// Refuses operations that cannot be done now.
    pub(super) fn refuse_all(&mut self, operations: VecDeque<Operation>) {
        let is_learning = |operation: &&Operation| matches!(operation, Operation::LearnHint);
        self.hints.end_reading(operations.iter().filter(is_learning).count());
        for token in operations.iter().filter_map(Operation::token) {
            self.refuse(token, StoreRefusal::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS });
        }
    }

    /// Answers operations on a record that cannot be read now. Writes are refused, because they build on it.
    fn answer_unreadable(&mut self, operations: VecDeque<Operation>) {
        let (error, synced, rebuilding) = (ReadError::Unreadable, false, self.rebuilding);
        let mut others = VecDeque::new();
        for operation in operations {
            match operation {
                Operation::Serve(
                    StoreRequest::Read { token, .. } | StoreRequest::ReadHead { token, .. },
                ) => {
                    self.events.push_back(StoreEvent::Read {
                        token,
                        result: Err(error),
                        synced,
                        rebuilding,
                    });
                }
                Operation::Serve(StoreRequest::Digest { token, .. }) => {
                    self.events.push_back(StoreEvent::Digest {
                        token,
                        result: Err(error),
                        synced,
                        rebuilding,
                    });
                }
                other => others.push_back(other),
            }
        }
        self.refuse_all(others);
    }

    /// Refuses the queued operations whose keys no reader is loading yet.
    pub(super) fn refuse_queued(&mut self) {
        let wanted = std::mem::take(&mut self.loads.wanted);
        for key in wanted {
            let operations = self.loads.take(&key, None);
            self.refuse_all(operations);
        }
    }

    /// Does the operations that waited for a key, in order.
    pub(super) fn perform_all(&mut self, key: &RecordKey, operations: VecDeque<Operation>) {
        for operation in operations {
            // The first one may have brought an absent key into the table.
            let slot = self.table.find(key);
            self.perform(slot, key, operation);
        }
    }

    /// Does an operation on a key that is in the table, or known to be absent.
    fn perform(&mut self, slot: Option<Slot>, key: &RecordKey, operation: Operation) {
        if let Some(slot) = slot {
            self.table.touch(slot);
        }
        match operation {
            Operation::Serve(StoreRequest::Inspect { token, key }) => {
                let was_in_memory = false;
                self.inspect(token, slot, &key, was_in_memory);
            }
            Operation::Serve(request) => self.serve(slot, request),
            Operation::LearnHint => self.learn_hint(slot, key),
            Operation::DropHint { even_quorum_hint } => self.drop_hint(slot, key, even_quorum_hint),
            Operation::Confirm(missing) => self.confirm(slot, &missing),
            Operation::Recheck => {
                self.read_errors.keys.remove(key);
                let record = self.table.record(slot).cloned();
                record.iter().for_each(|record| self.note_read(record));
            }
            Operation::Rewrite { location } => self.rewrite_unreadable(slot, key, location),
            Operation::DropMarker { sequence } => self.drop_marker(slot, sequence),
        }
    }

    /// Answers a read with the newest version, synced or not.
    pub(super) fn read(&mut self, token: Token, slot: Option<Slot>, key: RecordKey) {
        let (synced, rebuilding) = self.standing(slot, key);
        let result = self.newest(slot).map(Option::<&EncodedSet>::cloned);
        self.events.push_back(StoreEvent::Read { token, result, synced, rebuilding });
    }

    /// Answers with the digest of the newest version, synced or not.
    pub(super) fn digest(&mut self, token: Token, slot: Option<Slot>, key: RecordKey) {
        let (result, (synced, rebuilding)) = if let Some(slot) = slot
            && let Some(digest) = self.table.trusted_digest(slot)
        {
            (Ok(Some(digest)), (self.table.entry(slot).is_synced(), self.may_lack_writes(&key)))
        } else {
            (self.newest(slot).map(|set| set.map(EncodedSet::digest)), self.standing(slot, key))
        };
        self.events.push_back(StoreEvent::Digest { token, result, synced, rebuilding });
    }

    fn newest(&self, slot: Option<Slot>) -> Result<Option<&EncodedSet>, ReadError> {
        match slot.map(|slot| &self.table.entry(slot).body) {
            Some(Body::Record(record)) => Ok(Some(&record.set)),
            Some(Body::Damaged) if !Planted::DamageIsAbsence.is_armed(self.options.planted) => {
                Err(ReadError::Damaged)
            }
            Some(Body::Damaged | Body::Removed { .. } | Body::Gone) | None => Ok(None),
        }
    }

    /// Whether the newest version is synced, and whether it may lack writes.
    fn standing(&self, slot: Option<Slot>, key: RecordKey) -> (bool, bool) {
        let is_in_doubt = self.table.record(slot).is_some_and(|record| record.in_doubt);
        let is_synced = slot.is_none_or(|slot| self.table.entry(slot).is_synced());
        (is_synced, is_in_doubt || self.may_lack_writes(&key))
    }

    /// Whether a key may lack writes, regardless of its record's contents.
    fn may_lack_writes(&self, key: &RecordKey) -> bool {
        // A fallback that has become an owner may not have merged its own hints yet.
        let may_be_hinted = key.space == Space::Owned && !self.hints.keys.is_empty();
        self.rebuilding || may_be_hinted && self.holds_hint(&key.clone().in_space(Space::Hinted))
    }
}
