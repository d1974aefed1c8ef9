//! Planted bugs that the simulator must find. [`Membership::arm`](crate::Membership::arm) selects one. Without the `planted` feature no bug
//! can be armed, and the compiler removes their code.

use std::collections::BTreeSet;

use kvorum_ring::NodeId;

/// A planted bug in membership.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Planted {
    /// Bug 29: a node that has found a peer asks no seed again. If it loses all peers, it stays alone.
    NeverRejoins,
    /// Bug 30: no seed is asked twice. If a node's first datagrams are lost, it stays alone.
    AnnouncesOnce,
}

impl Planted {
    /// All of them.
    pub const ALL: [Planted; 2] = [Planted::NeverRejoins, Planted::AnnouncesOnce];

    /// The name by which it is armed, which begins with its number in the list of known bugs.
    pub fn name(self) -> &'static str {
        match self {
            Planted::NeverRejoins => "29-never-rejoins",
            Planted::AnnouncesOnce => "30-announces-once",
        }
    }

    /// The bug of this name.
    pub fn named(name: &str) -> Option<Planted> {
        Planted::ALL.into_iter().find(|planted| planted.name() == name)
    }

    /// Whether this bug is the armed one. Always false without the `planted` feature.
    pub(crate) fn is_armed(self, armed: Option<Planted>) -> bool {
        cfg!(feature = "planted") && armed == Some(self)
    }
}

#[derive(Default)]
pub(crate) struct Armed {
    bug: Option<Planted>,
    asked: BTreeSet<NodeId>,
    joined: bool,
}

impl Armed {
    pub(crate) fn arm(&mut self, bug: Planted) {
        self.bug = Some(bug);
    }

    /// A peer was found.
    pub(crate) fn joined(&mut self) {
        self.joined = true;
    }

    /// Whether the bug keeps a seed from being asked.
    pub(crate) fn passes_over(&mut self, seed: NodeId) -> bool {
        if Planted::AnnouncesOnce.is_armed(self.bug) {
            return !self.asked.insert(seed);
        }
        Planted::NeverRejoins.is_armed(self.bug) && self.joined
    }
}
