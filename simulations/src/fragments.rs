//! Which node durably holds which fragments of large values.
//!
//! As of versions, only what a disk worker reported as sealed counts. A disk may be lost only while enough other fragments of every part are left:
//! any k of them give a part back.

use std::collections::{BTreeMap, BTreeSet};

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

impl Fragment {
    /// Whether another one of the same node may be the same file, which belongs to two uploads.
    fn is_file(&self, other: &Self) -> bool {
        (self.part, self.index) == (other.part, other.index)
    }
}

/// The sealed fragments on each disk.
#[derive(Clone, Debug, Default)]
pub struct Fragments {
    held: BTreeMap<u16, BTreeSet<Fragment>>,
    /// What has rotted, by node. A power cut may bring it back after it was removed.
    rotten: BTreeSet<(u16, Fragment)>,
    /// What went with a disk, and was not sealed again. Whoever had handed it to that node may not have heard of the loss.
    wiped: BTreeSet<Fragment>,
    /// For each part how many fragments give it back.
    needed: BTreeMap<u64, usize>,
}

impl Fragments {
    /// Notes that a node has sealed a fragment of a part of which so many give it back.
    pub fn hold(&mut self, node: u16, fragment: Fragment, needed: u8) {
        // To seal once more what is there writes nothing, so it mends no rot.
        if self.held.entry(node).or_default().insert(fragment) {
            self.rotten.remove(&(node, fragment));
            self.wiped.remove(&fragment);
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
        self.wiped.extend(self.held.remove(&node).into_iter().flatten());
        self.rotten.retain(|(holder, ..)| *holder != node);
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
        self.held.values().any(|held| held.contains(&fragment)) || self.wiped.contains(&fragment)
    }

    /// The different sound fragments of a part, without those on one node.
    pub fn left(&self, upload: u64, part: u64, without: Option<u16>) -> BTreeSet<u8> {
        let nodes = self.held.iter().filter(|(node, _)| Some(**node) != without);
        let held = nodes.flat_map(|(node, held)| held.iter().map(|fragment| (*node, fragment)));
        let is_of = |fragment: &Fragment| (fragment.upload, fragment.part) == (upload, part);
        held.filter(|(node, fragment)| is_of(fragment) && self.is_sound(*node, fragment))
            .map(|(_, fragment)| fragment.index)
            .collect()
    }

    /// How many fragments give a part back.
    pub fn needed(&self, part: u64) -> usize {
        self.needed.get(&part).copied().unwrap_or(0)
    }

    /// Whether a disk may be lost: every part that could be given back still can be.
    pub fn may_lose(&self, node: u16) -> bool {
        self.of(node).all(|Fragment { upload, part, .. }| {
            // Other copies of its fragments may be about to go, because it has them.
            let mut left = self.left(upload, part, Some(node));
            left.retain(|index| {
                !self.held[&node].contains(&Fragment { upload, part, index: *index })
            });
            self.left(upload, part, None).len() < self.needed(part)
                || left.len() >= self.needed(part)
        })
    }

    /// Whether a node's fragments of a part may rot.
    pub fn may_rot(&self, node: u16, fragment: Fragment) -> bool {
        let Fragment { upload, part, .. } = fragment;
        let needed = self.needed(part);
        self.left(upload, part, None).len() < needed
            || self.left(upload, part, Some(node)).len() >= needed
    }

    /// Judges what a node found at its start: it must have all that it had sealed.
    pub fn check_kept(&mut self, node: u16, found: BTreeSet<Fragment>) -> Result<(), Violation> {
        // What a power cut has brought back was removed without a sync.
        let held = self.held.insert(node, found.clone()).unwrap_or_default();
        let lost = held.difference(&found).next().copied();
        p17_dropping::check_kept(node, lost)
    }
}
