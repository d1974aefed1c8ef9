//! Which node durably holds which fragments of large values.
//!
//! As of versions, only what a disk worker reported as sealed counts. Any k fragments give a part back.

use std::collections::{BTreeMap, BTreeSet};

use crate::checkers::p15_large_values::{Holdings, Promise};
use crate::checkers::p17_dropping;
use crate::violation::Violation;

/// A fragment of a part of an upload, in plain numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fragment {
    /// The upload.
    pub upload: u64,
    /// The part.
    pub part: u64,
    /// Which one of the part's it is.
    pub index: u8,
}

/// An upload, and one of its parts.
pub type PartName = (u64, u64);

/// Which fragments are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// Those that can be read.
    Sound,
    /// Those, and the ones that have rotted: their holder may not know, or not have told anybody yet.
    Believed,
    /// Those, and the ones that went with a disk, but not with that of this node.
    Ever(Option<u16>),
}

impl Fragment {
    /// The part that it belongs to.
    pub const fn of(&self) -> PartName {
        (self.upload, self.part)
    }

    /// Whether another one of the same node may be the same file, which belongs to two uploads.
    pub fn is_file(&self, other: &Self) -> bool {
        (self.part, self.index) == (other.part, other.index)
    }
}

/// The sealed fragments on each disk.
#[derive(Clone, Debug, Default)]
pub struct Fragments {
    /// All that nodes have ever sealed.
    sealed: BTreeSet<(u16, Fragment)>,
    held: BTreeMap<u16, BTreeSet<Fragment>>,
    /// What has rotted, by node. A power cut may bring it back after it was removed.
    rotten: BTreeSet<(u16, Fragment)>,
    /// What went with a disk, by node.
    wiped: BTreeSet<(u16, Fragment)>,
    /// Those of them that were not sealed again. The node that had handed one over may not have heard of the loss.
    missed: BTreeSet<Fragment>,
    /// The parts that were wiped since the status was last healthy, each with the node.
    struck: BTreeSet<(PartName, u16)>,
    promises: BTreeMap<PartName, Promise>,
    /// For each part how many fragments give it back.
    needed: BTreeMap<u64, usize>,
}

impl Fragments {
    /// Notes that a node has sealed a fragment of a part of which so many give it back.
    pub fn hold(&mut self, node: u16, fragment: Fragment, needed: u8) {
        // To seal once more what is there writes nothing, so it mends no rot.
        if self.held.entry(node).or_default().insert(fragment) {
            self.rotten.remove(&(node, fragment));
            self.missed.remove(&fragment);
        }
        self.needed.insert(fragment.part, needed.into());
    }

    /// Notes that a node has a fragment under another upload, too. It is the same file.
    pub fn share(&mut self, node: u16, fragment: Fragment) {
        self.held.entry(node).or_default().insert(fragment);
        let same = |(holder, other): &(u16, Fragment)| *holder == node && other.is_file(&fragment);
        if self.rotten.iter().any(same) {
            self.rotten.insert((node, fragment));
        }
    }

    fn is_sound(&self, node: u16, fragment: &Fragment) -> bool {
        !self.rotten.contains(&(node, *fragment))
    }

    /// Notes that a fragment is gone, and says whether it was held and sound.
    pub fn drop(&mut self, node: u16, fragment: Fragment) -> bool {
        let was_held = self.held.get_mut(&node).is_some_and(|held| held.remove(&fragment));
        was_held && self.is_sound(node, &fragment)
    }

    /// Notes that nothing of a node is left.
    pub fn wipe(&mut self, node: u16) {
        let rotten = self.rotten.iter().filter(|(holder, _)| *holder == node);
        let rotten: Vec<Fragment> = rotten.map(|(_, fragment)| *fragment).collect();
        self.rotten.retain(|(holder, _)| *holder != node);
        let held = self.held.remove(&node).unwrap_or_default();
        self.missed.extend(&held);
        for fragment in held.into_iter().chain(rotten) {
            self.wiped.insert((node, fragment));
            self.struck.insert((fragment.of(), node));
        }
    }

    /// Notes that a node has sealed a fragment, whatever becomes of either.
    pub fn note_seal(&mut self, node: u16, fragment: Fragment) {
        self.sealed.insert((node, fragment));
    }

    /// Whether it ever has.
    pub fn was_sealed(&self, node: u16, fragment: Fragment) -> bool {
        self.sealed.contains(&(node, fragment))
    }

    /// The status has said that what was wiped is restored.
    pub fn forget_wipes(&mut self) {
        self.struck.clear();
    }

    /// The nodes whose fragments of a part were destroyed, as long as nobody can rely on their being restored.
    pub fn struck(&self, part: PartName) -> BTreeSet<u16> {
        let rotten = self.rotten.iter().filter(|(_, fragment)| fragment.of() == part);
        let wiped = self.struck.range((part, 0)..=(part, u16::MAX)).map(|(_, node)| *node);
        rotten.map(|(node, _)| *node).chain(wiped).collect()
    }

    /// Notes what a part has to survive from now on.
    pub fn give_promise(&mut self, part: PartName, promise: Promise) {
        self.promises.entry(part).or_insert(promise);
    }

    /// What a part has to survive, if its upload was allowed to end.
    pub fn promise(&self, part: PartName) -> Option<Promise> {
        self.promises.get(&part).copied()
    }

    /// The parts that have a promise.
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

    /// Notes that a file has rotted, under all its names.
    pub fn rot(&mut self, node: u16, fragment: Fragment) {
        let names: Vec<Fragment> = self.of(node).filter(|other| other.is_file(&fragment)).collect();
        self.rotten.extend(names.into_iter().map(|name| (node, name)));
    }

    /// What a node holds.
    pub fn of(&self, node: u16) -> impl Iterator<Item = Fragment> + '_ {
        self.held.get(&node).into_iter().flatten().copied()
    }

    /// Whether some node has a fragment, as far as it knows: it may have rotted, or gone with its disk, a moment ago.
    pub fn is_held(&self, fragment: Fragment) -> bool {
        self.held.values().any(|held| held.contains(&fragment)) || self.missed.contains(&fragment)
    }

    /// How many fragments give a part back.
    pub fn needed(&self, part: u64) -> usize {
        self.needed.get(&part).copied().unwrap_or(0)
    }

    /// Whether a part can still be given back without a node's fragments, or cannot even with them.
    pub fn can_spare(&self, node: u16, part: PartName) -> bool {
        let mut held = self.holdings(part, Count::Sound);
        let sound = held.remove(&node).unwrap_or_default();
        let others: BTreeSet<u8> = held.into_values().flatten().collect();
        // Other copies of its fragments may be about to go, because it has them.
        let own = self.of(node).filter(|one| one.of() == part).map(|one| one.index).collect();
        others.union(&sound).count() < self.needed(part.1)
            || others.difference(&own).count() >= self.needed(part.1)
    }

    /// Judges what a node found at its start: it must have all that it had sealed.
    pub fn check_kept(&mut self, node: u16, found: BTreeSet<Fragment>) -> Result<(), Violation> {
        // What a power cut has brought back was removed without a sync.
        let held = self.held.insert(node, found.clone()).unwrap_or_default();
        let lost = held.difference(&found).next().copied();
        p17_dropping::check_kept(node, lost)
    }
}
