//! Checks the storage and removal of fragments against the oracle.
//!
//! A sealed fragment must survive every restart of its holder, and may be removed only when it is no longer needed. A plan may wipe a disk
//! or corrupt a file if each affected part is guaranteed to survive that (see `redundancy`) or has enough other fragments. The record of
//! every open upload must also keep a copy.
//!
//! The fragments of a leaving node are checked as removals. Fragments on lost or removed nodes do not count.

use std::collections::BTreeSet;

use kvorum_protocol::{Actor, PartId, Run};
use kvorum_store::fragments::subdirectory_of;
use kvorum_store::{Files, FragmentDone, FragmentError, FragmentJob, FragmentName, Shard};

use crate::checkers::p17_fragment_gc::{self, Need};
use crate::fragments::{Fragment, PartName};
use crate::oracle::ShadowDot;
use crate::reached::Rare;
use crate::world::World;
use crate::world::machines::bulk::fragments_of;

/// The counter of the dot that finishes an upload.
pub(crate) const FINISHED: u64 = 2;

/// Nodes that are down or rebuilding, and so cannot report their records. Each entry is `(node, process run, store run if rebuilding)`.
pub(crate) type Unable = BTreeSet<(u16, u32, Option<Run>)>;

/// Corruption flips a bit below this offset, which is within a fragment file's header or its first piece.
const CORRUPTIBLE_BYTES: u64 = 13_000;

/// A fragment's name in plain numbers.
pub(crate) const fn plain(name: &FragmentName) -> Fragment {
    Fragment { upload: name.upload.0, part: name.part.0, index: name.index }
}

/// Where a fragment's file may be, in the order in which its node looks for it.
fn paths_of(name: &FragmentName) -> [String; 2] {
    let file = name.to_string();
    let in_subdirectory = format!("{}/{file}", subdirectory_of(&file));
    [file, in_subdirectory]
}

impl World {
    /// Checks the fragments that a node finds at its start.
    pub(crate) fn check_start(&mut self, number: u16, found: &[FragmentName]) {
        if self.is_written_off(number) {
            return;
        }
        let found: BTreeSet<Fragment> = found.iter().map(plain).collect();
        let checked = self.fragments.check_kept(number, found);
        self.report(checked, Some(number), None);
    }

    /// Whether a node has failed permanently or has left the cluster. Its fragments then do not count.
    pub(crate) fn is_written_off(&self, number: u16) -> bool {
        self.budget.failed.contains(&number) || self.is_gone(&self.view.epoch, number)
    }

    /// Checks each fragment of a node that has just left the cluster as a removal.
    pub(crate) fn check_leave(&mut self, number: u16) {
        for fragment in self.fragments.of(number).collect::<Vec<_>>() {
            self.check_removal(number, fragment);
        }
    }

    /// Observes a fragment job before it runs.
    pub(crate) fn note_fragment_job(&mut self, number: u16, job: &FragmentJob) {
        match job {
            FragmentJob::Read { name, .. }
                if usize::from(name.index) >= self.fragments.needed(name.part.0) =>
            {
                self.reached.mark(Rare::RangeDecoded);
            }
            FragmentJob::Remove { names } => {
                for name in names {
                    self.check_removal(number, plain(name));
                }
            }
            _ => {}
        }
    }

    /// Records the result of a fragment job.
    pub(crate) fn note_fragments(&mut self, number: u16, done: &FragmentDone) {
        match done {
            FragmentDone::Sealed(fragment) => {
                let name = plain(&fragment.head.name());
                self.fragments.note_seal(number, name);
                self.fragments.note_coding(name.part, fragment.head.coding.fragments());
                self.fragments.hold(number, name, fragment.head.coding.data);
                if self.is_written_off(number) {
                    // A node that does not know of the loss yet counts this fragment. It is lost with the holder's others.
                    self.fragments.wipe(number);
                } else if self.value_of_upload(name.upload).is_some() {
                    self.reached.mark(Rare::FragmentMended);
                }
            }
            _ if self.is_written_off(number) => {}
            FragmentDone::Shared(names) => {
                for name in names {
                    self.fragments.share(number, plain(name));
                }
            }
            FragmentDone::Failed(FragmentError::Full) => self.reached.mark(Rare::FragmentRefused),
            _ => {}
        }
    }

    /// The key and version of a finished upload; `None` if it was never finished.
    pub(crate) fn value_of_upload(&self, upload: u64) -> Option<(u16, usize)> {
        let key = self.transfers.known.get(&Actor(upload))?.key;
        let dot = ShadowDot { actor: upload, counter: FINISHED };
        Some((key, self.oracle[usize::from(key)].version_of(dot)?))
    }

    fn check_removal(&mut self, number: u16, fragment: Fragment) {
        if !self.fragments.drop(number, fragment) {
            // It was not sealed, or was corrupted.
            return;
        }
        let need = self.need_of(fragment);
        if need == Need::Spare && self.epoch_of(number).since > 0 {
            self.reached.mark(Rare::FragmentFollowed);
        }
        if need == Need::Replaced {
            self.reached.mark(Rare::FragmentsDropped);
            let key = self.value_of_upload(fragment.upload).map_or(0, |(key, _)| key);
            let owners = &self.owners[usize::from(key)];
            if owners.iter().any(|owner| !self.nodes[usize::from(*owner)].is_up()) {
                self.reached.mark(Rare::DroppedByMajority);
            }
        }
        self.log(Some(number), None, || format!("drops {fragment:x?}: {need:?}"));
        self.report(p17_fragment_gc::check(fragment, need), Some(number), None);
        if need == Need::Spare {
            self.check_spare(fragment.of());
        }
    }

    /// Why a fragment that one node has just removed is still needed, if it is.
    fn need_of(&self, fragment: Fragment) -> Need {
        if self.fragments.is_held(fragment) {
            Need::Spare
        } else {
            self.need_of_part(fragment.of())
        }
    }

    /// Why a part is still needed, if it is.
    pub(crate) fn need_of_part(&self, (upload, part): PartName) -> Need {
        let Some(known) = self.transfers.known.get(&Actor(upload)) else { return Need::Nobody };
        if known.write.is_some() {
            return self.need_in_register((upload, part));
        }
        let Some((key, version)) = self.value_of_upload(upload) else {
            let is_open = known.is_acknowledged && !known.is_aborted && !known.is_discarded;
            return if is_open { Need::Upload } else { Need::Nobody };
        };
        if !known.parts.as_ref().is_some_and(|parts| parts.contains(&PartId(part))) {
            return Need::Nobody;
        }
        let oracle = &self.oracle[usize::from(key)];
        if oracle.collected().contains(version) {
            return Need::Nobody;
        }
        let write = oracle.versions()[version].write;
        let nodes = self.plan.topology.nodes;
        let is_acknowledged = oracle.acknowledged().contains(write as usize);
        if !is_acknowledged && self.holders.copies(key, oracle, write, nodes, None) == 0 {
            // A crash lost the finish, so the upload is open again or aborted.
            return if known.is_aborted { Need::Nobody } else { Need::Upload };
        }
        match oracle.is_replaced(version) || !oracle.is_undeleted(version) {
            true => Need::Replaced,
            false => Need::Value,
        }
    }

    /// Checks a node's conclusion that a value was replaced.
    pub(crate) fn check_replaced(&mut self, number: u16, upload: u64) {
        let Some((key, version)) = self.value_of_upload(upload) else {
            return self.report(p17_fragment_gc::check_was_value(upload), Some(number), None);
        };
        if self.oracle[usize::from(key)].collected().contains(version) {
            return;
        }
        let epoch = self.epoch_of(number).clone();
        for layout in std::iter::once(&epoch.layout).chain(epoch.target()) {
            let (owners, _) = self.preference_list(layout, key);
            let remaining = self.remaining_owners(&epoch, layout, key);
            let has_replacement =
                |owner: &&u16| self.holds_replacement(number, **owner, key, version);
            let known_by = remaining.iter().filter(has_replacement).count();
            let checked =
                p17_fragment_gc::check_replaced(upload, known_by, (owners.len(), remaining.len()));
            self.report(checked, Some(number), Some(key));
        }
    }

    /// The owners and fallbacks of an upload's key, in this node's epoch, that are down or rebuilding.
    pub(crate) fn unable(&self, number: u16, upload: Actor) -> Unable {
        let Some(known) = self.transfers.known.get(&upload) else { return Unable::new() };
        let unable = |other: u16| {
            let node = &self.nodes[usize::from(other)];
            let shard = node.process.as_ref().map(|process| &process.shard);
            let is_unable = shard.is_none_or(Shard::is_rebuilding);
            is_unable.then(|| (other, node.run, shard.map(Shard::run)))
        };
        self.known_by(number, known.key).into_iter().filter_map(unable).collect()
    }

    /// Checks a node's conclusion that all nodes agree on an upload, or that none knows it. `then` lists the nodes that were unavailable
    /// when it asked.
    pub(crate) fn check_unanimous(&mut self, number: u16, upload: Actor, then: &Unable) {
        let checked = p17_fragment_gc::check_resting(upload.0, self.epoch_of(number).is_resting());
        self.report(checked, Some(number), None);
        let now = self.unable(number, upload);
        let throughout = now.intersection(then).next().map(|(node, ..)| *node);
        self.report(p17_fragment_gc::check_unanimous(upload.0, throughout), Some(number), None);
    }

    /// Whether an owner durably holds a write that replaced `version`. Writes that the owner has lost still count if they were corrupted,
    /// or while `observer` has yet to notice a broken connection or a new epoch.
    fn holds_replacement(&self, observer: u16, owner: u16, key: u16, version: usize) -> bool {
        let oracle = &self.oracle[usize::from(key)];
        let counts_lost_writes = self.epoch_of(observer).number < self.view.epoch.number
            || self.holders.is_rotten(owner, key)
            || self.peer_views.is_behind(&self.network, observer, owner);
        let mut held = match counts_lost_writes {
            true => self.holders.ever(owner, key),
            false => self.holders.now(owner, key),
        };
        if let Some(recovered) = self.recovered.get(&(owner, key)) {
            held.union_with(recovered);
        }
        let holds_successor =
            held.iter().any(|later| oracle.versions()[later].past.contains(version));
        holds_successor || (!oracle.is_undeleted(version) && held.contains(version))
    }

    /// Records that a node durably holds a record with these open uploads.
    pub(crate) fn hold_uploads(&mut self, number: u16, uploads: &[Actor]) {
        for upload in uploads {
            if let Some(known) = self.transfers.known.get_mut(upload) {
                known.copies.insert(number);
            }
        }
    }

    /// Records that a node no longer holds a key's record, or any record if `key` is `None`.
    pub(crate) fn lose_uploads(&mut self, number: u16, key: Option<u16>) {
        let lost = self.transfers.known.values_mut();
        for known in lost.filter(|known| key.is_none_or(|key| known.key == key)) {
            known.copies.remove(&number);
        }
    }

    /// Whether a node has the only record of an open upload of a key, or of any key.
    pub(crate) fn has_last_upload(&self, number: u16, key: Option<u16>) -> bool {
        self.transfers.known.iter().any(|(upload, known)| {
            key.is_none_or(|key| known.key == key)
                && known.copies.iter().eq([&number])
                && !known.is_aborted
                && self.value_of_upload(upload.0).is_none()
        })
    }

    /// Whether the fault budget for large values allows the loss of this node's disk.
    pub(crate) fn may_lose_fragments(&self, number: u16) -> bool {
        self.fragments.of(number).all(|fragment| self.may_destroy(number, fragment))
            && !self.has_last_upload(number, None)
    }

    fn may_destroy(&self, number: u16, fragment: Fragment) -> bool {
        let is_left_over = self.value_of_upload(fragment.upload).is_some()
            && self.need_of_part(fragment.of()) == Need::Nobody;
        is_left_over
            || self.is_covered(fragment.of(), number)
            || self.fragments.can_spare(number, fragment.of())
    }

    /// `None` if no store has begun the fragment's upload.
    fn name_of(&self, Fragment { upload, part, index }: Fragment) -> Option<FragmentName> {
        let known = self.transfers.known.get(&Actor(upload))?;
        let key = self.record_of(self.keys[usize::from(known.key)].clone()).key_hash();
        Some(FragmentName { key, upload: Actor(upload), part: PartId(part), index })
    }

    /// Removes a fragment's file without its node's knowledge.
    pub(crate) fn remove_fragment_file(&mut self, number: u16, fragment: Fragment) {
        let Some(name) = self.name_of(fragment) else { return };
        let files = fragments_of(&self.nodes[usize::from(number)].files);
        for path in paths_of(&name) {
            // The file has one of these paths, or both if a crash has interrupted its move.
            let _ = files.remove(&path);
        }
        self.fragments.drop(number, fragment);
        self.log(Some(number), None, || format!("the file of {name} is removed"));
    }

    /// Flips a bit of one of a node's fragments, within the fault budget. `place` selects the fragment and the bit.
    pub(crate) fn rot_fragment(&mut self, number: u16, place: u32) {
        let held: Vec<Fragment> = self.fragments.of(number).collect();
        let Some(fragment) = held.get(place as usize % held.len().max(1)).copied() else { return };
        let Some(name) = self.name_of(fragment) else { return };
        let mut names = held.iter().filter(|other| other.is_file(&fragment));
        if !names.all(|name| self.may_destroy(number, *name)) {
            return;
        }
        let files = fragments_of(&self.nodes[usize::from(number)].files);
        let offset = u64::from(place >> 8) % CORRUPTIBLE_BYTES;
        let mask = 1 << (place % 8);
        if paths_of(&name).iter().any(|path| files.flip(path, offset, mask)) {
            self.fragments.rot(number, fragment);
            self.check_survival();
            self.reached.mark(Rare::FragmentRotted);
            self.log(Some(number), None, || format!("{name} is corrupted"));
        }
    }
}
