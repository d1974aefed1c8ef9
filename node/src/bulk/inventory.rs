//! The inventory: the sealed fragments on this node's disk, and which of their uploads need a visit.
//!
//! A visit that finds a value complete and in place records a [`Placement`]: a hash of where all its fragments are. The upload is then
//! *settled*, and maintenance skips it. A holder clears its placement when it gains or loses a fragment of the upload. So if all holders
//! have equal placements, each still has what a visit found sufficient, however long ago that was. Holders check that by comparing sums of
//! their placements (`maintenance/compare.rs`). Losing placements costs visits, and never data.
//!
//! The entries are kept in one sorted array for each *slice*, which is one of 4,096 ranges of the key hash.

mod holder_sets;
mod saved;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::ops::Range;

use kvorum_protocol::message::ValueCount;
use kvorum_protocol::{Actor, PartId};
use kvorum_ring::{KeyHash, NodeId, Preference};
use kvorum_store::{FragmentListing, FragmentName};

pub(crate) use holder_sets::HolderSet;

use crate::bulk::inventory::holder_sets::{HolderSets, SetId};
use crate::bulk::maintenance::targets::{Holdings, pairs};
use crate::bulk::message::{KeyRange, NamedPlacement, UploadName};
use crate::bulk::placement::CLASS;
use crate::engine::planted::Planted;
use crate::epoch::Epoch;

/// A slice is a [`KeyRange`] of this depth.
const SLICE_DEPTH: u8 = 2;

/// Where a visit has found all fragments of a value.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    hash: NonZeroU64,
    holders: HolderSet,
}

impl Placement {
    /// `tolerated` is the number of nodes whose loss the value is known to survive.
    pub(crate) fn of(
        upload: UploadName,
        found: &BTreeMap<PartId, Holdings>,
        tolerated: usize,
    ) -> Placement {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&upload.key.to_bytes()).update(&upload.upload.0.to_le_bytes());
        let mut nodes = BTreeSet::new();
        for (part, holdings) in found {
            for (index, node) in pairs(holdings) {
                hasher.update(&part.0.to_le_bytes()).update(&[index]).update(&node.0.to_le_bytes());
                nodes.insert(node);
            }
        }
        let hash = NonZeroU64::new(first_word(&hasher)).unwrap_or(NonZeroU64::MIN);
        let tolerated = u8::try_from(tolerated).unwrap_or(u8::MAX);
        Placement { hash, holders: HolderSet { nodes: Vec::from_iter(nodes), tolerated } }
    }
}

fn first_word(hasher: &blake3::Hasher) -> u64 {
    u64::from_le_bytes(*hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

/// A hash of all that decides whether a placement is sufficient: the members, the preference lists of parts, and the nodes that are gone.
/// A layout that only adds a replication factor has the same.
fn basis_of(epoch: &Epoch) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&rmp_serde::to_vec(epoch.layout.members()).expect("members can be encoded"));
    for partition in epoch.layout.partitions().partitions() {
        for node in epoch.layout.preference(CLASS, partition).iter().flat_map(Preference::nodes) {
            hasher.update(&node.0.to_le_bytes());
        }
    }
    for node in &epoch.gone {
        hasher.update(&node.0.to_le_bytes());
    }
    first_word(&hasher)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// It has a placement, and needs no visit.
    Settled,
    /// Every round visits it.
    Due,
    /// It has changed since its last visit began, and is visited before the next round.
    Urgent,
}

/// The state of an upload. Each of its entries has a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Status {
    /// An upload keeps its placement while it waits for a visit. Two holders would otherwise keep making each other visit it.
    placement: Option<NonZeroU64>,
    /// Unused without a placement.
    holders: SetId,
    state: State,
}

impl Status {
    const fn unplaced(state: State) -> Status {
        Status { placement: None, holders: 0, state }
    }

    /// An urgent upload is not saved, so that a restart does not cancel its visit.
    fn saved_placement(self) -> Option<NonZeroU64> {
        self.placement.filter(|_| self.state != State::Urgent)
    }
}

/// The local fragments of one part.
#[derive(Clone, Copy, Debug)]
struct Entry {
    /// The key's hash. As a number, its alignment would add eight bytes.
    key: [u8; 16],
    upload: Actor,
    part: PartId,
    /// One bit for each fragment.
    indexes: u32,
    status: Status,
}

impl Entry {
    /// `names` are fragments of one part, and at least one.
    fn new(names: &[FragmentName], status: Status) -> Entry {
        let FragmentName { key, upload, part, .. } = names[0];
        let indexes = names.iter().fold(0, |indexes, name| indexes | bit_of(name));
        Entry { key: key.0.to_ne_bytes(), upload, part, indexes, status }
    }

    fn upload(&self) -> UploadName {
        UploadName { key: KeyHash(u128::from_ne_bytes(self.key)), upload: self.upload }
    }

    fn names(&self) -> impl Iterator<Item = FragmentName> + use<> {
        let UploadName { key, upload } = self.upload();
        let (part, indexes) = (self.part, self.indexes);
        let highest = (u32::BITS - indexes.leading_zeros()) as u8;
        let held = (0..highest).filter(move |index| indexes & 1 << index != 0);
        held.map(move |index| FragmentName { key, upload, part, index })
    }
}

/// The bit of a fragment in [`Entry::indexes`]. It is 0 for an index that no valid coding has.
fn bit_of(name: &FragmentName) -> u32 {
    1u32.checked_shl(name.index.into()).unwrap_or(0)
}

#[derive(Clone, Debug, Default)]
struct Slice {
    /// Sorted by upload and part.
    entries: Vec<Entry>,
    /// The number of uploads that are not settled, and of the urgent ones among them.
    due: usize,
    urgent: usize,
    /// For each holder, the sum of the placements that name it.
    sums: BTreeMap<NodeId, u64>,
}

impl Slice {
    /// A slice with these sorted fragments, in which every upload is due.
    fn due(names: &[FragmentName]) -> Slice {
        let part_of = |name: &FragmentName| (UploadName::of(name), name.part);
        let parts = names.chunk_by(|left, right| part_of(left) == part_of(right));
        let status = Status::unplaced(State::Due);
        let mut entries = Vec::from_iter(parts.map(|names| Entry::new(names, status)));
        entries.shrink_to_fit();
        let slice = Slice { entries, ..Slice::default() };
        Slice { due: slice.uploads(0).count(), ..slice }
    }

    /// The positions of an upload's entries.
    fn span(&self, upload: UploadName) -> Range<usize> {
        let start = self.entries.partition_point(|entry| entry.upload() < upload);
        start..start + self.entries[start..].partition_point(|entry| entry.upload() == upload)
    }

    fn position(&self, name: &FragmentName) -> Result<usize, usize> {
        let wanted = (UploadName::of(name), name.part);
        self.entries.binary_search_by_key(&wanted, |entry| (entry.upload(), entry.part))
    }

    /// The entries of each upload, from a position on.
    fn uploads(&self, start: usize) -> impl Iterator<Item = &[Entry]> {
        self.entries[start..].chunk_by(|left, right| left.upload() == right.upload())
    }

    /// Grows by an eighth. Doubling would waste a third of the memory.
    fn insert(&mut self, position: usize, entry: Entry) {
        if self.entries.len() == self.entries.capacity() {
            self.entries.reserve_exact(self.entries.len() / 8 + 1);
        }
        self.entries.insert(position, entry);
    }

    fn remove(&mut self, position: usize) {
        self.entries.remove(position);
        if self.entries.len() < self.entries.capacity() / 2 {
            self.entries.shrink_to_fit();
        }
    }

    fn add_to_sums(&mut self, nodes: &[NodeId], addend: u64) {
        for node in nodes {
            let sum = self.sums.entry(*node).or_default();
            *sum = sum.wrapping_add(addend);
            if *sum == 0 {
                self.sums.remove(node);
            }
        }
    }
}

fn slice_of(key: KeyHash) -> u16 {
    KeyRange::around(key, SLICE_DEPTH).prefix as u16
}

/// The sealed, and therefore durable, fragments on this node's disk.
#[derive(Clone, Debug)]
pub(crate) struct Inventory {
    /// None is empty.
    slices: BTreeMap<u16, Slice>,
    fragments: usize,
    parts: usize,
    uploads: usize,
    due: usize,
    urgent: usize,
    sets: HolderSets,
    /// The [`basis_of`] all placements.
    basis: u64,
    /// The slices whose placements have changed since they were saved, and the one that was saved last.
    unsaved: BTreeSet<u16>,
    last_saved: u16,
    planted: Option<Planted>,
}

/// The fragments.
impl Inventory {
    /// An inventory in which every upload is due.
    pub(crate) fn new(
        me: NodeId,
        mut held: Vec<FragmentName>,
        planted: Option<Planted>,
    ) -> Inventory {
        let mut inventory = Inventory {
            slices: BTreeMap::new(),
            fragments: 0,
            parts: 0,
            uploads: 0,
            due: 0,
            urgent: 0,
            sets: HolderSets::new(me),
            basis: 0,
            unsaved: BTreeSet::new(),
            last_saved: 0,
            planted,
        };
        held.retain(|name| bit_of(name) != 0);
        held.sort_unstable();
        held.dedup();
        for names in held.chunk_by(|left, right| slice_of(left.key) == slice_of(right.key)) {
            let slice = Slice::due(names);
            inventory.fragments += names.len();
            inventory.parts += slice.entries.len();
            inventory.uploads += slice.due;
            inventory.due += slice.due;
            inventory.slices.insert(slice_of(names[0].key), slice);
        }
        inventory
    }

    pub(crate) fn fragments(&self) -> usize {
        self.fragments
    }

    pub(crate) fn uploads(&self) -> usize {
        self.uploads
    }

    /// The number of uploads that are not settled.
    pub(crate) fn due(&self) -> usize {
        self.due
    }

    /// An estimate of the memory in use. A slice has up to an eighth of spare capacity.
    pub(crate) fn memory_bytes(&self) -> u64 {
        (self.parts * size_of::<Entry>() * 9 / 8) as u64
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.fragments == 0
    }

    fn entries(&self, upload: UploadName) -> &[Entry] {
        let slice = self.slices.get(&slice_of(upload.key));
        slice.map_or(&[], |slice| &slice.entries[slice.span(upload)])
    }

    /// The indexes of the local fragments of the same part as `name`, one bit each.
    fn indexes(&self, name: &FragmentName) -> u32 {
        let Some(slice) = self.slices.get(&slice_of(name.key)) else { return 0 };
        slice.position(name).map_or(0, |position| slice.entries[position].indexes)
    }

    pub(crate) fn contains(&self, name: &FragmentName) -> bool {
        self.indexes(name) & bit_of(name) != 0
    }

    /// All fragments, ascending.
    pub(crate) fn names(&self) -> impl Iterator<Item = FragmentName> {
        self.slices.values().flat_map(|slice| &slice.entries).flat_map(Entry::names)
    }

    /// The fragments of an upload, by part.
    pub(crate) fn of(&self, upload: UploadName) -> impl Iterator<Item = FragmentName> {
        self.entries(upload).iter().flat_map(Entry::names)
    }

    /// The indexes of the fragments of a part.
    pub(crate) fn of_part(&self, upload: UploadName, part: PartId) -> Vec<u8> {
        let name = FragmentName { key: upload.key, upload: upload.upload, part, index: 0 };
        let indexes = self.indexes(&name);
        (0..u32::BITS as u8).filter(|index| indexes & 1 << index != 0).collect()
    }

    /// The number of fragments of a part.
    pub(crate) fn count_of_part(&self, upload: UploadName, part: PartId) -> usize {
        let name = FragmentName { key: upload.key, upload: upload.upload, part, index: 0 };
        self.indexes(&name).count_ones() as usize
    }

    /// The first fragment after `last`.
    pub(crate) fn next_fragment(&self, last: Option<FragmentName>) -> Option<FragmentName> {
        let slices = self.slices.range(last.map_or(0, |last| slice_of(last.key))..);
        let entries = slices.flat_map(|(_, slice)| {
            let start = last.map_or(0, |last| slice.position(&last).unwrap_or_else(|next| next));
            &slice.entries[start..]
        });
        entries.flat_map(Entry::names).find(|name| Some(*name) > last)
    }

    pub(crate) fn insert(&mut self, name: FragmentName) {
        if bit_of(&name) == 0 || self.contains(&name) {
            return;
        }
        let (upload, number) = (UploadName::of(&name), slice_of(name.key));
        let is_new = self.status(upload).is_none();
        let status = Status::unplaced(State::Urgent);
        self.set_status(upload, status);
        let slice = self.slices.entry(number).or_default();
        match slice.position(&name) {
            Ok(position) => slice.entries[position].indexes |= bit_of(&name),
            Err(position) => {
                slice.insert(position, Entry::new(&[name], status));
                self.parts += 1;
            }
        }
        self.fragments += 1;
        if is_new {
            self.count(number, status);
        }
    }

    /// Returns whether the fragment was held.
    pub(crate) fn remove(&mut self, name: &FragmentName) -> bool {
        let (upload, number) = (UploadName::of(name), slice_of(name.key));
        if !self.contains(name) {
            return false;
        }
        let status = Status::unplaced(State::Urgent);
        self.set_status(upload, status);
        let slice = self.slices.get_mut(&number).expect("it has the fragment");
        let position = slice.position(name).expect("it has the fragment");
        slice.entries[position].indexes &= !bit_of(name);
        if slice.entries[position].indexes == 0 {
            slice.remove(position);
            self.parts -= 1;
        }
        self.fragments -= 1;
        let is_slice_empty = slice.entries.is_empty();
        if self.status(upload).is_none() {
            self.uncount(number, status);
        }
        if is_slice_empty {
            self.slices.remove(&number);
        }
        true
    }
}

/// The states of the uploads.
impl Inventory {
    fn status(&self, upload: UploadName) -> Option<Status> {
        self.entries(upload).first().map(|entry| entry.status)
    }

    fn set_status(&mut self, upload: UploadName, status: Status) {
        let Some(before) = self.status(upload).filter(|before| *before != status) else { return };
        let number = slice_of(upload.key);
        let slice = self.slices.get_mut(&number).expect("it has the upload");
        let span = slice.span(upload);
        for entry in &mut slice.entries[span] {
            entry.status = status;
        }
        // In this order, a holder set that both have is never without an upload.
        self.count(number, status);
        self.uncount(number, before);
        if status.saved_placement() != before.saved_placement() {
            self.unsaved.insert(number);
        }
    }

    /// Adds an upload to all counts and sums.
    fn count(&mut self, number: u16, status: Status) {
        let slice = self.slices.get_mut(&number).expect("it has the upload");
        self.uploads += 1;
        self.due += usize::from(status.state != State::Settled);
        self.urgent += usize::from(status.state == State::Urgent);
        slice.urgent += usize::from(status.state == State::Urgent);
        slice.due += usize::from(status.state != State::Settled);
        if let Some(placement) = status.placement {
            slice.add_to_sums(&self.sets.get(status.holders).nodes, placement.get());
            self.sets.count(status.holders, status.state == State::Settled);
        }
    }

    fn uncount(&mut self, number: u16, status: Status) {
        let slice = self.slices.get_mut(&number).expect("it had the upload");
        self.uploads -= 1;
        self.due -= usize::from(status.state != State::Settled);
        self.urgent -= usize::from(status.state == State::Urgent);
        slice.urgent -= usize::from(status.state == State::Urgent);
        slice.due -= usize::from(status.state != State::Settled);
        if let Some(placement) = status.placement {
            slice.add_to_sums(&self.sets.get(status.holders).nodes, placement.get().wrapping_neg());
            self.sets.uncount(status.holders, status.state == State::Settled);
        }
    }

    /// The upload stays due if the visit does not settle it.
    pub(crate) fn begin_visit(&mut self, upload: UploadName) {
        if let Some(status) = self.status(upload) {
            self.set_status(upload, Status { state: State::Due, ..status });
        }
    }

    /// Has an upload visited soon. A visit that has already begun does not settle it.
    pub(crate) fn make_urgent(&mut self, upload: UploadName) {
        if let Some(status) = self.status(upload) {
            self.set_status(upload, Status { state: State::Urgent, ..status });
        }
    }

    /// Records the result of a visit's survey. With a placement the upload is settled, unless it has changed since the visit began.
    pub(crate) fn end_survey(&mut self, upload: UploadName, placement: Option<Placement>) {
        let Some(Status { state, .. }) = self.status(upload) else { return };
        let status = match (state, placement) {
            (State::Urgent, _) => Status::unplaced(State::Urgent),
            (_, None) => Status::unplaced(State::Due),
            (_, Some(Placement { hash, holders })) => {
                let holders = self.sets.intern(holders);
                Status { placement: Some(hash), holders, state: State::Settled }
            }
        };
        self.set_status(upload, status);
    }

    /// Clears all placements if they were recorded under another layout, or before a node was removed. Returns whether it did.
    pub(crate) fn follow_epoch(&mut self, epoch: &Epoch) -> bool {
        let basis = basis_of(epoch);
        let is_same = std::mem::replace(&mut self.basis, basis) == basis;
        if is_same || Planted::PlacementOutlivesLayout.is_armed(self.planted) {
            return false;
        }
        let mut last = None;
        while let Some(upload) = self.find(last, |_| true, |status| status.placement.is_some()) {
            self.set_status(upload, Status::unplaced(State::Due));
            last = Some(upload);
        }
        true
    }

    /// The first upload after `last` that is wanted. Skips the slices that cannot have one.
    fn find(
        &self,
        last: Option<UploadName>,
        may_have: impl Fn(&Slice) -> bool,
        is_wanted: impl Fn(Status) -> bool,
    ) -> Option<UploadName> {
        let slices = self.slices.range(last.map_or(0, |last| slice_of(last.key))..);
        let mut entries = slices
            .filter(|(_, slice)| may_have(slice))
            .flat_map(|(_, slice)| &slice.entries[last.map_or(0, |last| slice.span(last).end)..]);
        entries.find(|entry| is_wanted(entry.status)).map(Entry::upload)
    }

    pub(crate) fn next_upload(&self, last: Option<UploadName>) -> Option<UploadName> {
        self.find(last, |_| true, |_| true)
    }

    /// The next upload that is not settled.
    pub(crate) fn next_due(&self, last: Option<UploadName>) -> Option<UploadName> {
        self.find(last, |slice| slice.due > 0, |status| status.state != State::Settled)
    }

    pub(crate) fn next_urgent(&self, last: Option<UploadName>) -> Option<UploadName> {
        self.find(last, |slice| slice.urgent > 0, |status| status.state == State::Urgent)
    }

    pub(crate) fn has_urgent(&self) -> bool {
        self.urgent > 0
    }

    pub(crate) fn settled(&self) -> impl Iterator<Item = UploadName> {
        let uploads = self.slices.values().flat_map(|slice| slice.uploads(0));
        let settled = uploads.filter(|entries| entries[0].status.state == State::Settled);
        settled.map(|entries| entries[0].upload())
    }

    /// The listed uploads that lack a file.
    pub(crate) fn lacking_files(&self, listing: &FragmentListing) -> Vec<UploadName> {
        let mut lacking = Vec::new();
        for keys in &listing.keys {
            let slices = self.slices.range(slice_of(*keys.start())..=slice_of(*keys.end()));
            let entries = slices.flat_map(|(_, slice)| &slice.entries);
            for name in entries.flat_map(Entry::names).filter(|name| keys.contains(&name.key)) {
                if listing.names.binary_search(&name).is_err() {
                    lacking.push(UploadName::of(&name));
                }
            }
        }
        lacking.dedup();
        lacking
    }
}

/// The placements, for comparisons with peers.
impl Inventory {
    pub(crate) fn has_placements(&self) -> bool {
        !self.sets.is_empty()
    }

    /// The other nodes that a placement names.
    pub(crate) fn peers(&self) -> BTreeSet<NodeId> {
        self.sets.peers()
    }

    pub(crate) fn placement(&self, upload: UploadName) -> Option<u64> {
        self.status(upload)?.placement.map(NonZeroU64::get)
    }

    fn slices_in(&self, range: KeyRange) -> impl Iterator<Item = &Slice> {
        let numbers = slice_of(range.first())..=slice_of(range.last());
        self.slices.range(numbers).map(|(_, slice)| slice)
    }

    /// The placements in a range that name a peer.
    pub(crate) fn shared_with(
        &self,
        peer: NodeId,
        range: KeyRange,
    ) -> impl Iterator<Item = NamedPlacement> {
        let slices = self.slices_in(range).filter(move |slice| slice.sums.contains_key(&peer));
        let uploads = slices.flat_map(move |slice| {
            slice.uploads(slice.entries.partition_point(|it| it.upload().key < range.first()))
        });
        let firsts = uploads.map(|entries| &entries[0]);
        firsts.take_while(move |entry| entry.upload().key <= range.last()).filter_map(
            move |entry| {
                let placement = entry.status.placement?.get();
                let is_shared = self.sets.get(entry.status.holders).nodes.contains(&peer);
                is_shared.then(|| NamedPlacement { upload: entry.upload(), placement })
            },
        )
    }

    /// For each child of a range, the sum of the placements that name a peer.
    pub(crate) fn sums(&self, peer: NodeId, range: KeyRange) -> Vec<u64> {
        let mut sums = vec![0u64; KeyRange::CHILDREN];
        let mut add = |key: KeyHash, addend: u64| {
            let child = range.child_with(key);
            sums[child] = sums[child].wrapping_add(addend);
        };
        if range.depth < SLICE_DEPTH {
            for slice in self.slices_in(range) {
                add(slice.entries[0].upload().key, slice.sums.get(&peer).copied().unwrap_or(0));
            }
        } else {
            for shared in self.shared_with(peer, range) {
                add(shared.upload.key, shared.placement);
            }
        }
        sums
    }
}

/// The settled values that have a holder that is down. They are at risk, which no visit needs to establish.
impl Inventory {
    pub(crate) fn set_reachable(&mut self, node: NodeId, is_reachable: bool) {
        self.sets.set_reachable(node, is_reachable);
    }

    /// Whether an upload has a placement whose holders are all reachable.
    pub(crate) fn is_placed_in_reach(&self, upload: UploadName) -> bool {
        let placed = self.status(upload).filter(|status| status.placement.is_some());
        placed.is_some_and(|status| self.sets.waiting_share(status.holders).known == 0)
    }

    pub(crate) fn waiting(&self) -> ValueCount {
        self.sets.waiting()
    }

    /// The next of these values that this node counts in cluster-wide totals.
    pub(crate) fn next_counted(&self, last: Option<UploadName>) -> Option<UploadName> {
        if self.waiting().counted == 0 {
            return None;
        }
        let is_counted = |status: Status| {
            status.state == State::Settled && self.sets.waiting_share(status.holders).counted > 0
        };
        self.find(last, |_| true, is_counted)
    }

    /// The settled uploads with such holders.
    pub(crate) fn settled_on(&self, is_wanted: impl Fn(&HolderSet) -> bool) -> Vec<UploadName> {
        let wanted = self.sets.settled_ids(is_wanted);
        if wanted.is_empty() {
            return Vec::new();
        }
        let is_on_them =
            |status: Status| status.state == State::Settled && wanted.contains(&status.holders);
        let next = |last| self.find(last, |_| true, is_on_them);
        std::iter::successors(next(None), |last| next(Some(*last))).collect()
    }
}

#[cfg(test)]
mod tests;
