//! Checks that streaming to a new owner (a copy) and rebuilds fetch every version that their sources held.
//!
//! The sources' durable versions are recorded at the start. The reader must hold them durably when it finishes. When it saves a bookmark,
//! it must hold those of the bookmarked partitions.
//!
//! If a source is wiped or lost, a version stays required as long as another source holds it. A version is excused only if it is corrupted
//! at its source, or if no source has it any more.

use std::collections::BTreeSet;

use kvorum_node::epoch::{Epoch, Kept, Walked};
use kvorum_ring::{ClassId, NodeId, PartitionId, Preference};
use kvorum_store::{StoreEvent, StoreRequest, Token};

use super::rebuilds::Rebuild;
use super::store::seen;
use crate::bits::Bits;
use crate::checkers::{p1_acknowledged_writes, p11_transitions};
use crate::holders::Shelf;
use crate::reached::Rare;
use crate::world::World;
use crate::world::machines::node::OWN_TOKENS;

/// The base token for reading keys that a rebuilt store seems to lack; the key is added to it.
pub(crate) const OWED_TOKENS: u64 = OWN_TOKENS + (1 << 28);

/// The versions of one key that a reader must get from one source.
#[derive(Debug)]
pub(crate) struct Owed {
    key: u16,
    other: u16,
    /// The source's durable versions when the streaming or rebuild began.
    held: Bits,
    /// The versions that this source held when another source lost them.
    inherited: Bits,
    /// The newest epoch when the streaming or rebuild began.
    epoch: u64,
}

impl Owed {
    fn versions(&self) -> Bits {
        self.held.iter().chain(self.inherited.iter()).collect()
    }

    fn retain(&mut self, keep: impl Fn(usize) -> bool) {
        for versions in [&mut self.held, &mut self.inherited] {
            *versions = versions.iter().filter(|version| keep(*version)).collect();
        }
    }
}

/// The sources from which a node must stream a partition: all other old owners if it is a new owner or the replica set shrinks, else none.
fn copy_sources(
    epoch: &Epoch,
    node: NodeId,
    (class, partition): (ClassId, PartitionId),
) -> Vec<NodeId> {
    let owners = |row: Option<Preference<'_>>| row.map_or(Vec::new(), |row| row.owners().collect());
    let mut old = owners(epoch.layout.preference(class, partition));
    let new = owners(epoch.target().and_then(|target| target.preference(class, partition)));
    let copies = new.contains(&node) && (new.len() < old.len() || !old.contains(&node));
    old.retain(|source| copies && *source != node);
    old
}

impl World {
    /// Records the versions that each node must stream, if a layout change begins with this epoch.
    pub(crate) fn begin_copies(&mut self, epoch: &Epoch) {
        if epoch.since != epoch.number {
            return;
        }
        for number in 0..self.plan.topology.nodes {
            let mut owed = Vec::new();
            for key in 0..self.plan.topology.keys {
                let sources =
                    copy_sources(epoch, self.nodes[usize::from(number)].id, self.partition_of(key));
                owed.extend(
                    sources
                        .into_iter()
                        .map(|id| self.owed_from(self.number_of(id), key, epoch.number)),
                );
            }
            self.copies.insert(number, owed);
        }
    }

    pub(crate) fn partition_of(&self, key: u16) -> (ClassId, PartitionId) {
        let record = self.record_of(self.keys[usize::from(key)].clone());
        (record.class, record.partition)
    }

    /// Checks the streaming progress that a node is about to save: a bookmark, or completion.
    pub(crate) fn check_copy(&mut self, number: u16, kept: &Kept) {
        if self.budget.failed.contains(&number) {
            // Peers ignore a lost node that has restarted, and its copies are not tracked.
            return;
        }
        let is_claimed = |owed: &&Owed| owed.epoch == kept.epoch.since;
        let bookmarked: BTreeSet<_> =
            kept.walked.iter().flat_map(|it| self.bookmarked(number, &kept.epoch, it)).collect();
        let mut claims = Vec::new();
        for owed in self.copies.get(&number).into_iter().flatten().filter(is_claimed) {
            if kept.is_done() {
                claims.push((owed.key, owed.other, owed.versions()));
            } else if bookmarked.contains(&(owed.other, self.partition_of(owed.key))) {
                claims.push((owed.key, owed.other, owed.held.clone()));
            }
        }
        for (key, source, mut owed) in claims {
            // A corrupt record is brought back by corruption repair.
            let Some(here) = self.holders.at_most(number, key) else { continue };
            owed.intersect_with(&self.holders.now_on(source, key, Shelf::Owned));
            if self.is_removing_tombstone(source, key) {
                continue;
            }
            let oracle = &self.oracle[usize::from(key)];
            let here = oracle.with_collected(here);
            let checked =
                p11_transitions::check_copied(oracle, source, &owed, &here, kept.is_done());
            self.report(checked, Some(number), Some(key));
        }
    }

    /// Whether a tombstone removal is pending at this node. P8 checks the removal once it is durable.
    fn is_removing_tombstone(&self, number: u16, key: u16) -> bool {
        let pending =
            self.nodes[usize::from(number)].process.iter().flat_map(|process| &process.pending);
        let mut of_record = pending.filter(|one| (one.key, one.shelf) == (key, Shelf::Owned));
        of_record.any(|one| one.released.is_some() && one.handed_to.is_none())
    }

    /// The partitions that a bookmark claims to be fully streamed, each with the bookmark's source.
    fn bookmarked(
        &self,
        number: u16,
        epoch: &Epoch,
        walked: &Walked,
    ) -> Vec<(u16, (ClassId, PartitionId))> {
        let (layout, id) = (&epoch.layout, self.nodes[usize::from(number)].id);
        let all = layout.classes().flat_map(|class| {
            layout.partitions().partitions().map(move |partition| (class.id(), partition))
        });
        let read: Vec<_> =
            all.filter(|it| copy_sources(epoch, id, *it).contains(&walked.node)).collect();
        let counted = read.iter().cycle().skip(walked.first as usize).take(walked.count as usize);
        counted.map(|partition| (self.number_of(walked.node), *partition)).collect()
    }

    /// Records the other owners' versions when a store starts rebuilding, and checks that it holds them all when it finishes.
    pub(crate) fn check_rebuild(&mut self, number: u16, event: &StoreEvent) {
        match event {
            StoreEvent::Rebuilding { .. } => {
                self.log(Some(number), None, || "its store starts rebuilding".to_owned());
                self.explanations.note_rebuilding(number);
                self.disturb_watches(number, None);
                if let Some(process) = self.process(number) {
                    process.rebuild = Some(Rebuild::default());
                }
                let owed = self.owed_to(number);
                // If the simulator removed a tombstone here but another owner still has it, the rebuild is right to restore it.
                for owed in owed.iter().filter(|owed| owed.held.iter().next().is_some()) {
                    self.removed.remove(&(number, owed.key));
                }
                self.losses.insert(number, owed);
            }
            StoreEvent::Rebuilt { is_over: true, .. } => {
                self.log(Some(number), None, || "its store is rebuilt".to_owned());
                self.reached.mark(Rare::Refilled);
                self.end_rebuild(number);
                let mut owed = self.losses.remove(&number).unwrap_or_default();
                owed.retain(|owed| {
                    let oracle = &self.oracle[usize::from(owed.key)];
                    let here = oracle.with_collected(self.holders.now(number, owed.key));
                    // A node that has missed a layout change rebuilds again when it learns of it.
                    let epoch = self.epoch_of(number);
                    let serves =
                        self.remaining_owners(epoch, &epoch.layout, owed.key).contains(&number);
                    serves
                        && epoch.number >= owed.epoch
                        && owed.versions().first_missing_from(&here).is_some()
                });
                let keys: BTreeSet<u16> = owed.iter().map(|owed| owed.key).collect();
                self.losses.insert(number, owed);
                keys.into_iter().for_each(|key| self.ask_for_owed(number, key));
                (0..self.plan.topology.keys).for_each(|key| self.check_findable(key));
            }
            StoreEvent::Read { token, result: Ok(held), synced, .. }
                if *synced || held.is_none() =>
            {
                let key = token.0.checked_sub(OWED_TOKENS).and_then(|key| u16::try_from(key).ok());
                if let Some(key) = key {
                    let held = held.as_ref().map(|set| seen(set)).unwrap_or_default();
                    // Garbage-collected versions need not come back.
                    let oracle = &self.oracle[usize::from(key)];
                    let here = oracle.with_collected(oracle.recorded(&held));
                    self.check_owed(number, key, &here);
                }
            }
            _ => {}
        }
    }

    /// Reads a key that a rebuilt store seems to lack. Versions may have survived a power cut without ever being reported durable.
    fn ask_for_owed(&mut self, number: u16, key: u16) {
        let (token, record) = (
            Token(OWED_TOKENS + u64::from(key)),
            self.record_of(self.keys[usize::from(key)].clone()),
        );
        let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
        if let Some(process) = &mut self.nodes[usize::from(number)].process {
            process
                .shard
                .submit(process.store_time(now), StoreRequest::Read { token, key: record });
        }
    }

    fn check_owed(&mut self, number: u16, key: u16, here: &Bits) {
        let owed = self.losses.get(&number).into_iter().flatten().filter(|owed| owed.key == key);
        let checks: Vec<_> = owed
            .map(|owed| p1_acknowledged_writes::check_rebuilt(&owed.versions(), here))
            .collect();
        for checked in checks {
            self.report(checked, Some(number), Some(key));
        }
    }

    fn owed_to(&self, number: u16) -> Vec<Owed> {
        let mut owed = Vec::new();
        for (key, owners) in (0..).zip(&self.owners) {
            if owners.contains(&number) {
                let others = owners.iter().filter(|other| **other != number);
                let others = others.filter(|other| !self.removed.contains(&(**other, key)));
                owed.extend(
                    others.map(|other| self.owed_from(*other, key, self.view.epoch.number)),
                );
            }
        }
        owed
    }

    fn owed_from(&self, other: u16, key: u16, epoch: u64) -> Owed {
        let held = self.holders.now_on(other, key, Shelf::Owned);
        Owed { key, other, held, inherited: Bits::new(), epoch }
    }

    /// Adjusts the required versions before a record is corrupted. The node stops being a source of the key. It need not fetch the versions
    /// that it already had, because corruption repair restores those.
    pub(crate) fn excuse_rotted(&mut self, number: u16, key: u16) {
        let had = self.holders.at_most(number, key).unwrap_or_default();
        for (reader, owed) in self.losses.iter_mut().chain(&mut self.copies) {
            for owed in owed.iter_mut().filter(|owed| owed.key == key) {
                let is_source = owed.other == number;
                owed.retain(|version| !(is_source || *reader == number && had.contains(version)));
            }
        }
    }

    /// Moves the versions required from a lost disk to the other sources that hold them now.
    pub(crate) fn excuse_lost(&mut self, number: u16) {
        for all in self.losses.values_mut().chain(self.copies.values_mut()) {
            let mut lost = Vec::new();
            for owed in all.iter_mut().filter(|owed| owed.other == number) {
                lost.push((owed.key, owed.versions()));
                owed.retain(|_| false);
            }
            for (key, versions) in lost {
                for heir in all.iter_mut().filter(|owed| owed.key == key) {
                    let mut held = self.holders.now_on(heir.other, key, Shelf::Owned);
                    held.intersect_with(&versions);
                    heir.inherited.union_with(&held);
                }
            }
        }
    }
}
