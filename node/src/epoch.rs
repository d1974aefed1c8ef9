//! Epochs: which layout serves, and how far a change of it has come. All members agree on one epoch for each number.
//!
//! ```text
//!   Resting(L) ──move──> Copying(L, N) ──all have copied──> HandingOver(N) ──all have handed over──> Resting(N)
//!                             └──────────────cancel───────> HandingOver(L) ──all have handed over──> Resting(L)
//! ```
//!
//! While copying, requests need a quorum of the owners by L and one of those by N, and the new owners read everything that the old ones
//! hold. While handing over, whoever holds what it does not own gives it to all owners, and then removes it. So neighbouring epochs share
//! a row of owners in which read and write quorums meet. Epochs further apart never serve together: each step waits for everybody, and
//! nobody serves a request of an earlier epoch than its own.
//!
//! Some steps wait for nobody, and leave the duties as they are: a member is named lost, or has left; a member's new store is named; the
//! layout gets a table for another number of copies.
//!
//! This module has the values. How they are chosen and acted on is the engine's business (`engine/epochs/`).

mod kept;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::codec::{DecodeError, Reader, Wire, Writer};
use kvorum_protocol::message::ChangePhase;
use kvorum_ring::{Layout, NodeId};

pub use kept::{Accepted, Ballot, Kept, Vote, Walked};

/// Bits of an epoch's number that count within its lineage.
const LINEAGE_SHIFT: u32 = 32;

/// See the module's page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Epoch {
    /// The lineage above a count. Epoch 0 is not chosen: it has the layout that the cluster was made with.
    pub number: u64,
    /// The number with which the members' last duty began: to copy, or to hand over.
    pub since: u64,
    /// The layout that serves. While copying the old one.
    pub layout: Arc<Layout>,
    /// How far a change has come.
    pub phase: Phase,
    /// The highest version that a layout has had, cancelled ones included.
    pub last_version: u64,
    /// Nodes that have left or were named lost. They are not waited for, not listened to, and never come back.
    pub gone: BTreeSet<NodeId>,
    /// Members that own nothing any more. Each is gone once it holds no fragments of large values.
    pub leaving: BTreeSet<NodeId>,
    /// The store with which each member votes. One that has another by now may have forgotten a promise.
    pub stores: BTreeMap<NodeId, u128>,
}

/// How far a change of the layout has come.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// There is none, and everything lies where the layout wants it.
    Resting,
    /// Two layouts serve together.
    Copying {
        /// The new one.
        target: Arc<Layout>,
    },
    /// Records may still lie where another layout put them.
    HandingOver {
        /// That one: the old layout, or the new one that was cancelled.
        former: Arc<Layout>,
    },
}

impl Epoch {
    /// Epoch 0 of a cluster that was made with this layout. It names no stores.
    pub fn first(layout: Arc<Layout>) -> Epoch {
        Epoch {
            number: 0,
            since: 0,
            last_version: layout.name().version,
            layout,
            phase: Phase::Resting,
            gone: BTreeSet::new(),
            leaving: BTreeSet::new(),
            stores: BTreeMap::new(),
        }
    }

    /// How often a majority was given up for lost.
    pub fn lineage(&self) -> u64 {
        self.number >> LINEAGE_SHIFT
    }

    /// Whether no change is under way.
    pub fn is_resting(&self) -> bool {
        matches!(self.phase, Phase::Resting)
    }

    /// The new layout, while copying.
    pub fn target(&self) -> Option<&Arc<Layout>> {
        match &self.phase {
            Phase::Copying { target } => Some(target),
            Phase::Resting | Phase::HandingOver { .. } => None,
        }
    }

    /// The layout that serves no more, while handing over.
    pub fn former(&self) -> Option<&Arc<Layout>> {
        match &self.phase {
            Phase::HandingOver { former } => Some(former),
            Phase::Resting | Phase::Copying { .. } => None,
        }
    }

    /// The second layout of a change.
    pub fn other(&self) -> Option<&Arc<Layout>> {
        self.target().or(self.former())
    }

    /// The phase as clients are told it.
    pub fn told_phase(&self) -> ChangePhase {
        match self.phase {
            Phase::Resting => ChangePhase::Resting,
            Phase::Copying { .. } => ChangePhase::Copying,
            Phase::HandingOver { .. } => ChangePhase::HandingOver,
        }
    }

    /// Whoever may hold records: the members of both layouts that are not gone.
    pub fn people(&self) -> BTreeSet<NodeId> {
        let other = self.other().into_iter().flat_map(|layout| self.present(layout));
        self.present(&self.layout).chain(other).collect()
    }

    /// Those who choose the next epoch: the members of the layout that serves, as long as one of them is left.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let members: BTreeSet<NodeId> = self.present(&self.layout).collect();
        if members.is_empty() { self.people() } else { members }
    }

    /// Whether a node owns any partition, or will when the copying has ended.
    pub fn has_owner(&self, node: NodeId) -> bool {
        let mut layouts = std::iter::once(&self.layout).chain(self.target());
        let owns = |layout: &Arc<Layout>| {
            layout.classes().any(|class| layout.owned_by(node, class.id()).next().is_some())
        };
        !self.gone.contains(&node) && layouts.any(owns)
    }

    /// Whether so many owners of the new layout are gone that it could not serve alone.
    pub fn is_stuck(&self) -> bool {
        let Some(target) = self.target() else { return false };
        if self.present(target).count() == target.members().len() {
            return false;
        }
        let lacks_majority = |class, partition| {
            target.preference(class, partition).is_some_and(|row| {
                2 * row.owners().filter(|node| self.gone.contains(node)).count()
                    >= row.owners().len()
            })
        };
        target.classes().any(|class| {
            target.partitions().partitions().any(|partition| lacks_majority(class.id(), partition))
        })
    }

    fn present<'a>(&'a self, layout: &'a Layout) -> impl Iterator<Item = NodeId> + 'a {
        layout.members().iter().map(|member| member.id).filter(|node| !self.gone.contains(node))
    }
}

/// What may follow an epoch. Whether it should is for the proposer to say.
impl Epoch {
    /// The same under the next number.
    pub(crate) fn next(&self) -> Epoch {
        Epoch { number: self.number + 1, ..self.clone() }
    }

    /// A phase with a new duty.
    pub(crate) fn entering(&self, layout: Arc<Layout>, phase: Phase) -> Epoch {
        Epoch { since: self.number + 1, layout, phase, ..self.next() }
    }

    /// The data begins to move to another layout.
    pub(crate) fn moving_to(&self, target: Arc<Layout>) -> Epoch {
        let last_version = target.name().version;
        Epoch { last_version, ..self.entering(self.layout.clone(), Phase::Copying { target }) }
    }

    /// The layout that serves goes on alone.
    pub(crate) fn cancelled(&self, former: Arc<Layout>) -> Epoch {
        self.entering(self.layout.clone(), Phase::HandingOver { former })
    }

    /// Everybody has done the duty of this phase.
    pub(crate) fn advanced(&self) -> Epoch {
        let Some(target) = self.target() else {
            return Epoch { phase: Phase::Resting, ..self.next() };
        };
        let former = self.layout.clone();
        let mut next = self.entering(target.clone(), Phase::HandingOver { former });
        next.leaving
            .extend(self.present(&self.layout).filter(|node| target.member(*node).is_none()));
        next
    }

    /// These nodes are gone. `anew` begins a lineage, whose epochs outrank all that those nodes may have chosen. The members then do their
    /// duty again, because they may have copied or removed records in an epoch that is outranked.
    pub(crate) fn without(&self, nodes: &[NodeId], anew: bool) -> Epoch {
        let mut next = self.next();
        if anew {
            next.number += 1 << LINEAGE_SHIFT;
            next.since = next.number;
        }
        next.gone.extend(nodes);
        next.leaving.retain(|node| !nodes.contains(node));
        next.stores.retain(|node, _| !nodes.contains(node));
        next
    }

    /// The layout has another table, in which nothing is stored yet.
    pub(crate) fn widened(&self, layout: Arc<Layout>) -> Epoch {
        Epoch { last_version: layout.name().version, layout, ..self.next() }
    }
}

/// A layout as it travels.
pub fn encode_layout(layout: &Layout) -> Bytes {
    rmp_serde::to_vec(layout).expect("a layout always encodes").into()
}

/// Reads what [`encode_layout`] wrote.
pub(crate) fn decode_layout(body: &[u8]) -> Result<Arc<Layout>, DecodeError> {
    rmp_serde::from_slice(body).map(Arc::new).map_err(|_| DecodeError::OutOfRange)
}

kvorum_protocol::wire_struct! {
    /// An epoch on the wire and on disk.
    struct Encoded {
        number: u64,
        since: u64,
        layout: Bytes,
        phase: ChangePhase,
        other: Option<Bytes>,
        last_version: u64,
        gone: Vec<NodeId>,
        leaving: Vec<NodeId>,
        stores: Vec<(NodeId, u128)>,
    }
}

impl Wire for Epoch {
    fn write(&self, writer: &mut Writer<'_>) {
        let encoded = Encoded {
            number: self.number,
            since: self.since,
            layout: encode_layout(&self.layout),
            phase: self.told_phase(),
            other: self.other().map(|layout| encode_layout(layout)),
            last_version: self.last_version,
            gone: self.gone.iter().copied().collect(),
            leaving: self.leaving.iter().copied().collect(),
            stores: self.stores.iter().map(|(node, store)| (*node, *store)).collect(),
        };
        encoded.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Epoch, DecodeError> {
        let encoded = Encoded::read(reader)?;
        let layout = decode_layout(&encoded.layout)?;
        let other = encoded.other.as_deref().map(decode_layout).transpose()?;
        let fits = |other: &Arc<Layout>| {
            other.partitions() == layout.partitions() && other.classes().eq(layout.classes())
        };
        let phase = match (encoded.phase, other) {
            (ChangePhase::Resting, None) => Phase::Resting,
            (ChangePhase::Copying, Some(target)) if fits(&target) => Phase::Copying { target },
            (ChangePhase::HandingOver, Some(former)) if fits(&former) => {
                Phase::HandingOver { former }
            }
            _ => return Err(DecodeError::OutOfRange),
        };
        // Later numbers must have room.
        if encoded.number.max(encoded.last_version) > u64::MAX / 2 {
            return Err(DecodeError::OutOfRange);
        }
        Ok(Epoch {
            number: encoded.number,
            since: encoded.since,
            layout,
            phase,
            last_version: encoded.last_version,
            gone: encoded.gone.into_iter().collect(),
            leaving: encoded.leaving.into_iter().collect(),
            stores: encoded.stores.into_iter().collect(),
        })
    }
}
