//! Applies a write to the record in the table: mints a version, merges a set, or removes the record.
//!
//! A write has passed `admission.rs` before, and its result joins the next batch in `commit.rs`.

use kvorum_protocol::codec::Surplus;
use kvorum_protocol::version::{choose_actor, mark_after_merge};
use kvorum_protocol::{
    About, Actor, Change, EncodedSet, Mark, MintRefusal, OperationId, Record, RecordKey, Replaces,
    SetDigest, VersionSet, limits as bounds, mergeable,
};
use kvorum_ring::NodeId;

use super::Shard;
use super::table::{Body, Slot};
use crate::event::{MintedDot, StoreEvent, StoreRefusal};
use crate::log::EntryBody;
use crate::planted::{self};
use crate::request::{Hint, StoreWrite, Token};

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
        let bug = planted::UploadBug::of(self.options.planted, current, &write);
        let is_copy = matches!(write, StoreWrite::Copy { .. });
        let is_rewrite = matches!(write, StoreWrite::Rewrite { .. });
        let applied = match write {
            StoreWrite::Update {
                replaces: Replaces::Context { context },
                can_catch_up: true,
                ..
            } if current.is_some_and(|record| record.set.is_behind_beside_value(&context)) => {
                Err(StoreRefusal::Behind)
            }
            StoreWrite::Update { replaces, change, operation, about, is_retry, .. } => {
                let shown = bug.and_then(|bug| bug.shown(&key, current));
                let current = shown.as_ref().or(current);
                self.mint(slot, current, (replaces, change), operation, about, is_retry)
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
        let Applied { mut set, mark, in_doubt, mut minted, changed } = match applied {
            Ok(applied) => applied,
            Err(reason) => return self.refuse(token, reason),
        };
        if let (Some(bug), Some(minted)) = (bug, &mut minted) {
            set = bug.stored(current, &set, minted);
        }
        let widens = current.zip(hint).is_some_and(|(record, hint)| widens(record, hint));
        let mut slot = slot;
        if changed || widens {
            let key = match slot {
                Some(slot) => self.table.entry(slot).key.clone(),
                // Copy the key, so that it does not keep the received frame in memory.
                None => key.detached(),
            };
            if let Some(slot) = slot {
                self.note_replacement(slot, &set);
            }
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
        is_retry: bool,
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
        let mark = planted::continued_mark(self.options.planted, mark, run);
        // An upload has an actor of its own, and the mark stays for ordinary writes.
        let is_of_upload = change.is_of_upload();
        let usable = mark.filter(|_| !is_of_upload);
        let actor = choose_actor(usable, run, || Actor(self.actors.next_u64()));
        let actor = planted::actor(self.options.planted, self.store_id, set, actor);
        let mut minted =
            set.mint_about(actor, replaces, change, operation, about).map_err(|refusal| {
                match refusal {
                    MintRefusal::TooManySiblings => StoreRefusal::TooManySiblings,
                    MintRefusal::NothingToDelete => StoreRefusal::NothingToDelete,
                    MintRefusal::NoSuchUpload => StoreRefusal::NoSuchUpload,
                    MintRefusal::TooManyUploads => StoreRefusal::TooManyUploads,
                    MintRefusal::Operation(refusal) => StoreRefusal::Operation(refusal),
                }
            })?;
        if is_retry {
            minted.note_retry();
        }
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
            None if !is_repair && self.would_hide_corruption(slot, incoming) => {
                self.report_doubt(key);
                let (set, mark) = (EncodedSet::new(&VersionSet::empty()), None);
                return Ok(Applied { set, mark, in_doubt, minted: None, changed: false });
            }
            None => {
                let mark =
                    planted::mark_of_merge(self.options.planted, self.store_id, incoming, self.run);
                (incoming.detached(), mark)
            }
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
        kept_for: &[NodeId],
    ) {
        let is_kept = |record: &Record| {
            !record.spare && record.hinted_for.iter().any(|node| kept_for.contains(node))
        };
        let is_same = match slot.map(|slot| &self.table.entry(slot).body) {
            Some(Body::Record(record)) => record.set.digest() == digest && !is_kept(record),
            Some(Body::Damaged) => false,
            Some(Body::Removed { .. } | Body::Gone) | None => true,
        };
        match is_same {
            true => self.remove(Some(token), slot, key),
            false => self.refuse(token, StoreRefusal::Changed),
        }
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
