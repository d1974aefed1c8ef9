//! Tracks which node durably holds which fragments of large values.
//!
//! A large value is split into parts, and each part is erasure-coded into fragments, any k of which decode it. A fragment counts only once
//! a disk worker has reported it as *sealed*: completely written and synced.

use std::collections::{BTreeMap, BTreeSet};

use crate::checkers::p15_large_values::{Holdings, Promise};
use crate::checkers::p17_fragment_gc;
use crate::violation::Violation;

/// Identifies one fragment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fragment {
    /// The upload.
    pub upload: u64,
    /// The part.
    pub part: u64,
    /// Its index within the part.
    pub index: u8,
}

/// An upload, and one of its parts.
pub type PartName = (u64, u64);

/// Which fragments are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// Readable fragments.
    Sound,
    /// Also corrupted fragments, which their holder may not have detected or reported yet.
    Believed,
    /// Also fragments lost in a wipe, except those of the given node.
    Ever(Option<u16>),
}

impl Fragment {
    /// The part that it belongs to.
    pub const fn of(&self) -> PartName {
        (self.upload, self.part)
    }

    /// Whether two fragments on one node may be the same file, shared by two uploads.
    pub fn is_file(&self, other: &Self) -> bool {
        (self.part, self.index) == (other.part, other.index)
    }
}

/// The sealed fragments on each disk.
#[derive(Clone, Debug, Default)]
pub struct Fragments {
    /// Every fragment ever sealed, by node.
    sealed: BTreeSet<(u16, Fragment)>,
    held: BTreeMap<u16, BTreeSet<Fragment>>,
    /// Corrupted fragments, by node. A power cut can bring one back after its removal.
    rotten: BTreeSet<(u16, Fragment)>,
    /// Fragments lost in a wipe, by node.
    wiped: BTreeSet<(u16, Fragment)>,
    /// Wiped fragments that were not stored again. A node that migrated such a fragment may still believe that the receiver has it.
    missed: BTreeSet<Fragment>,
    /// The parts that lost fragments in a wipe since the cluster last reported itself healthy, each with the wiped node.
    struck: BTreeSet<(PartName, u16)>,
    /// The nodes that have passed a startup check with their current disk. Stands for the absence of the file `NEW_DISK`.
    checked_disks: BTreeSet<u16>,
    /// The wiped nodes that have not been ready since.
    replaced_disks: BTreeSet<u16>,
    /// For each upload, how often a node has gained one of its fragments.
    gains: BTreeMap<u64, u64>,
    /// The uploads that a holder was told are values. Only these may ever be settled.
    values: BTreeSet<u64>,
    promises: BTreeMap<PartName, Promise>,
    /// For each part, the number of fragments needed to decode it.
    needed: BTreeMap<u64, usize>,
    /// For each part, the number of fragments in its coding.
    coded: BTreeMap<u64, usize>,
}

impl Fragments {
    /// Records that a node has sealed a fragment. Decoding its part takes `needed` fragments.
    pub fn hold(&mut self, node: u16, fragment: Fragment, needed: u8) {
        // Sealing an existing fragment writes nothing, so it does not repair corruption.
        if self.held.entry(node).or_default().insert(fragment) {
            self.rotten.remove(&(node, fragment));
            self.missed.remove(&fragment);
        }
        *self.gains.entry(fragment.upload).or_default() += 1;
        self.needed.insert(fragment.part, needed.into());
    }

    /// Records that a node shares an existing fragment file with another upload.
    pub fn share(&mut self, node: u16, fragment: Fragment) {
        self.held.entry(node).or_default().insert(fragment);
        *self.gains.entry(fragment.upload).or_default() += 1;
        let same = |(holder, other): &(u16, Fragment)| *holder == node && other.is_file(&fragment);
        if self.rotten.iter().any(same) {
            self.rotten.insert((node, fragment));
        }
    }

    /// A counter that changes whenever a node gains a fragment of this upload.
    pub(crate) fn gains(&self, upload: u64) -> u64 {
        self.gains.get(&upload).copied().unwrap_or(0)
    }

    pub(crate) fn note_value(&mut self, upload: u64) {
        self.values.insert(upload);
    }

    /// Whether any holder has ever been told that an upload is a value.
    pub(crate) fn was_value(&self, upload: u64) -> bool {
        self.values.contains(&upload)
    }

    pub(crate) fn is_sound(&self, node: u16, fragment: &Fragment) -> bool {
        !self.rotten.contains(&(node, *fragment))
    }

    /// Records a removal. Returns whether the fragment was present and intact.
    pub fn drop(&mut self, node: u16, fragment: Fragment) -> bool {
        let was_held = self.held.get_mut(&node).is_some_and(|held| held.remove(&fragment));
        was_held && self.is_sound(node, &fragment)
    }

    /// Records that a node has lost all its fragments.
    pub fn wipe(&mut self, node: u16) {
        let rotten = self.rotten.iter().filter(|(holder, _)| *holder == node);
        let rotten: Vec<Fragment> = rotten.map(|(_, fragment)| *fragment).collect();
        self.rotten.retain(|(holder, _)| *holder != node);
        self.note_new_disk(node);
        self.replaced_disks.insert(node);
        let held = self.held.remove(&node).unwrap_or_default();
        self.missed.extend(&held);
        for fragment in held.into_iter().chain(rotten) {
            self.wiped.insert((node, fragment));
            self.struck.insert((fragment.of(), node));
        }
    }

    /// Whether a node's disk has never passed a startup check.
    pub(crate) fn has_new_disk(&self, node: u16) -> bool {
        !self.checked_disks.contains(&node)
    }

    pub(crate) fn note_new_disk(&mut self, node: u16) {
        self.checked_disks.remove(&node);
    }

    pub(crate) fn note_checked_disk(&mut self, node: u16) {
        self.checked_disks.insert(node);
    }

    /// Whether a node was wiped, and has not been ready since.
    pub(crate) fn is_replaced(&self, node: u16) -> bool {
        self.replaced_disks.contains(&node)
    }

    pub(crate) fn note_ready(&mut self, node: u16) {
        self.replaced_disks.remove(&node);
    }

    /// The parts of which a node has lost a fragment in a wipe.
    pub(crate) fn wiped_parts(&self, node: u16) -> BTreeSet<PartName> {
        self.wiped.iter().filter(|(holder, _)| *holder == node).map(|(_, one)| one.of()).collect()
    }

    /// Records a seal permanently, even if the node or the fragment is lost later.
    pub fn note_seal(&mut self, node: u16, fragment: Fragment) {
        self.sealed.insert((node, fragment));
    }

    /// Whether the node has ever sealed this fragment.
    pub fn was_sealed(&self, node: u16, fragment: Fragment) -> bool {
        self.sealed.contains(&(node, fragment))
    }

    /// Stops counting past wipes against the fault budget. Call it once the cluster reports that their fragments are restored.
    pub fn forget_wipes(&mut self) {
        self.struck.clear();
    }

    /// The nodes whose fragments of a part were destroyed and are not yet known to be restored.
    pub fn struck(&self, part: PartName) -> BTreeSet<u16> {
        let rotten = self.rotten.iter().filter(|(_, fragment)| fragment.of() == part);
        let wiped = self.struck.range((part, 0)..=(part, u16::MAX)).map(|(_, node)| *node);
        rotten.map(|(node, _)| *node).chain(wiped).collect()
    }

    /// Records which failures a part must survive. Only the first call for a part has an effect.
    pub fn give_promise(&mut self, part: PartName, promise: Promise) {
        self.promises.entry(part).or_insert(promise);
    }

    /// A part's guarantee, if its upload was allowed to finish.
    pub fn promise(&self, part: PartName) -> Option<Promise> {
        self.promises.get(&part).copied()
    }

    /// The parts that have a redundancy guarantee.
    pub fn promised(&self) -> Vec<PartName> {
        self.promises.keys().copied().collect()
    }

    /// The fragments of a part, by node.
    pub fn holdings(&self, part: PartName, count: Count) -> Holdings {
        let held = self.held.iter().flat_map(|(node, held)| held.iter().map(|one| (*node, *one)));
        let rotten = self.rotten.iter().filter(|_| count != Count::Sound);
        let wiped = self.wiped.iter();
        let wiped =
            wiped.filter(|(node, _)| matches!(count, Count::Ever(but) if but != Some(*node)));
        let sound = held.filter(|(node, one)| self.is_sound(*node, one));
        let mut holdings = Holdings::new();
        for (node, one) in sound.chain(rotten.chain(wiped).copied()).filter(|it| it.1.of() == part)
        {
            holdings.entry(node).or_default().insert(one.index);
        }
        holdings
    }

    /// Records that a fragment file was corrupted, in every upload that shares it.
    pub fn rot(&mut self, node: u16, fragment: Fragment) {
        let names: Vec<Fragment> = self.of(node).filter(|other| other.is_file(&fragment)).collect();
        self.rotten.extend(names.into_iter().map(|name| (node, name)));
    }

    /// The fragments that a node holds.
    pub fn of(&self, node: u16) -> impl Iterator<Item = Fragment> + '_ {
        self.held.get(&node).into_iter().flatten().copied()
    }

    /// Whether some node holds a fragment, even a corrupted one. Also true if it was wiped and not restored, because peers may not know
    /// that.
    pub fn is_held(&self, fragment: Fragment) -> bool {
        self.held.values().any(|held| held.contains(&fragment)) || self.missed.contains(&fragment)
    }

    pub(crate) fn note_coding(&mut self, part: u64, fragments: usize) {
        self.coded.insert(part, fragments);
    }

    /// The number of fragments in a part's coding.
    pub(crate) fn coded(&self, part: u64) -> usize {
        self.coded.get(&part).copied().unwrap_or(0)
    }

    /// The number of fragments needed to decode a part.
    pub fn needed(&self, part: u64) -> usize {
        self.needed.get(&part).copied().unwrap_or(0)
    }

    /// Whether losing this node's fragments makes no difference: the part stays decodable, or is already undecodable.
    pub fn can_spare(&self, node: u16, part: PartName) -> bool {
        let mut held = self.holdings(part, Count::Sound);
        let sound = held.remove(&node).unwrap_or_default();
        let others: BTreeSet<u8> = held.into_values().flatten().collect();
        // Other nodes may be about to remove their duplicates of this node's fragments.
        let own = self.of(node).filter(|one| one.of() == part).map(|one| one.index).collect();
        others.union(&sound).count() < self.needed(part.1)
            || others.difference(&own).count() >= self.needed(part.1)
    }

    /// Checks that a starting node still has every fragment that it had sealed.
    pub fn check_kept(&mut self, node: u16, found: BTreeSet<Fragment>) -> Result<(), Violation> {
        // Extra fragments are allowed: removals are not synced, so a power cut can undo them.
        let held = self.held.insert(node, found.clone()).unwrap_or_default();
        found.difference(&held).for_each(|one| *self.gains.entry(one.upload).or_default() += 1);
        let lost = held.difference(&found).next().copied();
        p17_fragment_gc::check_kept(node, lost)
    }
}
