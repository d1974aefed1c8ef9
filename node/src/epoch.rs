//! Epochs: the layout in force and the phase of a layout change (rebalancing). All members agree on one epoch for each number.
//!
//! ```text
//!   Resting(L) ──move──> Copying(L, N) ──all have copied──> HandingOver(N) ──all have handed over──> Resting(N)
//!                             └──────────────cancel───────> HandingOver(L) ──all have handed over──> Resting(L)
//! ```
//!
//! While copying, a request needs a quorum in both L and N, and the new owners stream all records from the old ones. While handing over,
//! each node sends the records that it no longer owns to all their owners, and then removes them. Consecutive epochs therefore share a
//! replica set in which read and write quorums intersect. Epochs further apart never serve at the same time: each step waits for all
//! members, and no node serves a request from an earlier epoch than its own.
//!
//! Some steps wait for no member and do not reset migration progress: recording that a member is lost or has left, recording a member's new
//! store, adding a replication factor to the layout, allowing `consensus` buckets, starting the catalog, and requiring encryption.
//!
//! This module defines the values. The engine chooses epochs and acts on them (`engine/epochs/`).

mod found;
mod kept;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::codec::{DecodeError, Reader, Wire, Writer};
use kvorum_protocol::message::{ChangePhase, Features};
use kvorum_ring::{ClassId, Layout, LayoutInput, NodeId};

pub use found::{EpochFileState, StoreIds};
pub use kept::{Accepted, Ballot, Decree, Kept, Vote, Walked};

/// The low bits of an epoch's number count within its generation (lineage).
const GENERATION_SHIFT: u32 = 32;

/// One agreed state of the layout and of its change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Epoch {
    /// The generation in the high bits, and a counter in the low bits. Epoch 0 is not voted on: it has the initial layout.
    pub number: u64,
    /// The number of the epoch that started the latest migration work: a copy phase, a handover phase or a forced recovery.
    pub since: u64,
    /// The layout in force. While copying, this is the old one.
    pub layout: Arc<Layout>,
    /// The phase of a layout change.
    pub phase: Phase,
    /// The highest version that a layout has had, cancelled ones included.
    pub last_version: u64,
    /// Nodes that have left or were declared lost. They are ignored and can never return.
    pub gone: BTreeSet<NodeId>,
    /// Members that no longer own partitions. Each moves to `gone` once it stores no fragments of large values.
    pub leaving: BTreeSet<NodeId>,
    /// Each voter's store id. A member whose store id has changed may have forgotten a Paxos promise.
    pub stores: BTreeMap<NodeId, u128>,
    /// Set once `consensus` buckets are allowed: how often since then half or more of some replica set was declared lost.
    pub consensus: Option<u32>,
    /// Whether the cluster has a [catalog](crate::catalog).
    pub catalog: CatalogPhase,
    /// The nodes in `gone` that handed all their data over, each with the [id of its disk](kvorum_protocol::message::NodeStatus::store) at
    /// that time. Backups and the mirror need it to tell a leave from a loss.
    pub departed: BTreeMap<NodeId, u64>,
    /// Only nodes whose settings say that their disks are encrypted may be members.
    pub requires_encryption: bool,
}

kvorum_protocol::wire_enum! {
    /// How far a cluster has come towards its catalog. Releases without one cannot be members after the first step.
    #[derive(Copy)]
    pub enum CatalogPhase {
        /// The cluster is new, or keeps buckets and tokens in gossip.
        0 = Absent,
        /// The gossiped buckets and tokens can no longer be changed. They are imported once all members have the same.
        1 = Frozen,
        /// Every node in this epoch has the catalog, with all edits that were chosen before the epoch.
        2 = Active,
    }
}

/// The phase of a layout change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// No change is in progress, and all records are on their owners.
    Resting,
    /// The new owners stream their partitions, and requests need a quorum in both layouts.
    Copying {
        /// The new layout.
        target: Arc<Layout>,
    },
    /// Records may still be stored under another layout.
    HandingOver {
        /// The old layout, or the new one if the change was cancelled.
        former: Arc<Layout>,
    },
}

impl Epoch {
    /// Epoch 0 of a cluster with this initial layout. It lists no store ids.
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
            consensus: None,
            catalog: CatalogPhase::Absent,
            departed: BTreeMap::new(),
            requires_encryption: false,
        }
    }

    /// The changes that were cancelled since the layout came into force.
    pub(crate) fn cancelled_changes(&self) -> u32 {
        let begun = self.last_version.saturating_sub(self.layout.name().version);
        let cancelled = begun.saturating_sub(self.target().is_some().into());
        u32::try_from(cancelled).unwrap_or(u32::MAX)
    }

    /// The generation: the number of forced recoveries after the loss of a majority.
    pub fn lineage(&self) -> u64 {
        self.number >> GENERATION_SHIFT
    }

    /// The features without which a node is refused.
    pub(crate) fn required_features(&self) -> Features {
        if self.requires_encryption { Features::ENCRYPTED_DISKS } else { Features::NONE }
    }

    /// Whether no change is under way.
    pub fn is_resting(&self) -> bool {
        matches!(self.phase, Phase::Resting)
    }

    /// Whether no change is under way, and the last one has left no node that must still hand its data over.
    pub fn is_settled(&self) -> bool {
        self.is_resting() && self.leaving.is_empty()
    }

    /// The new layout, while copying.
    pub fn target(&self) -> Option<&Arc<Layout>> {
        match &self.phase {
            Phase::Copying { target } => Some(target),
            Phase::Resting | Phase::HandingOver { .. } => None,
        }
    }

    /// The retired layout, during the handover phase.
    pub fn former(&self) -> Option<&Arc<Layout>> {
        match &self.phase {
            Phase::HandingOver { former } => Some(former),
            Phase::Resting | Phase::Copying { .. } => None,
        }
    }

    /// The target layout while copying, or the retired layout while handing over.
    pub fn other(&self) -> Option<&Arc<Layout>> {
        self.target().or(self.former())
    }

    /// Whether a member of either layout names its machine.
    pub(crate) fn has_machines(&self) -> bool {
        self.layout.has_machines() || self.other().is_some_and(|layout| layout.has_machines())
    }

    /// The machine of a member of either layout, if it names one.
    pub(crate) fn machine_of(&self, node: NodeId) -> Option<&str> {
        self.layout.member(node).or_else(|| self.other()?.member(node))?.zone.machine()
    }

    /// The phase as reported to clients.
    pub fn told_phase(&self) -> ChangePhase {
        match self.phase {
            Phase::Resting => ChangePhase::Resting,
            Phase::Copying { .. } => ChangePhase::Copying,
            Phase::HandingOver { .. } => ChangePhase::HandingOver,
        }
    }

    /// The nodes that may hold records: the members of both layouts that are not gone.
    pub fn people(&self) -> BTreeSet<NodeId> {
        let other = self.other().into_iter().flat_map(|layout| self.present(layout));
        self.present(&self.layout).chain(other).collect()
    }

    /// The nodes that choose the next epoch: the remaining members of the layout in force, or of the other layout if none remain.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let members: BTreeSet<NodeId> = self.present(&self.layout).collect();
        if members.is_empty() { self.people() } else { members }
    }

    /// Whether this epoch names `store` as a node's store. If not, the node may have forgotten its votes.
    pub fn names_store(&self, node: NodeId, store: u128) -> bool {
        self.stores.get(&node) == Some(&store)
    }

    /// Whether a node owns any partition, or will when the copying has ended.
    pub fn has_owner(&self, node: NodeId) -> bool {
        let mut layouts = std::iter::once(&self.layout).chain(self.target());
        let owns = |layout: &Arc<Layout>| {
            layout.classes().any(|class| layout.owned_by(node, class.id()).next().is_some())
        };
        !self.gone.contains(&node) && layouts.any(owns)
    }

    /// Whether the change cannot finish, because at least half of some partition's owners in the new layout are gone.
    pub fn is_stuck(&self) -> bool {
        self.target().is_some_and(|target| self.lacks_majority(target))
    }

    /// Whether the layout in force has a member that is not gone, so that a change can be cancelled.
    pub(crate) fn has_remaining_member(&self) -> bool {
        self.present(&self.layout).next().is_some()
    }

    /// Whether a node that is gone is still a member of the layout in force.
    pub fn has_lost_member(&self) -> bool {
        self.layout.members().iter().any(|member| self.gone.contains(&member.id))
    }

    /// Whether losses have left some replicated partition of a class with fewer than two owners.
    pub fn lacks_second_owner(&self, class: ClassId) -> bool {
        self.has_loss(&self.layout, class, |remaining, all| all >= 2 && remaining < 2)
    }

    /// Whether at least half of some partition's owners are gone.
    fn lacks_majority(&self, layout: &Layout) -> bool {
        let is_no_majority = |remaining, all| 2 * remaining <= all;
        layout.classes().any(|class| self.has_loss(layout, class.id(), is_no_majority))
    }

    /// Whether some partition has lost too many owners. `is_severe` gets the numbers of its remaining owners and of all its owners.
    fn has_loss(
        &self,
        layout: &Layout,
        class: ClassId,
        is_severe: fn(usize, usize) -> bool,
    ) -> bool {
        if self.present(layout).count() == layout.members().len() {
            return false;
        }
        let mut lists =
            layout.partitions().partitions().filter_map(|it| layout.preference(class, it));
        lists.any(|list| {
            let remaining = list.owners().filter(|node| !self.gone.contains(node));
            is_severe(remaining.count(), list.owners().len())
        })
    }

    fn present<'a>(&'a self, layout: &'a Layout) -> impl Iterator<Item = NodeId> + 'a {
        layout.members().iter().map(|member| member.id).filter(|node| !self.gone.contains(node))
    }
}

/// The possible successors of an epoch. The proposer checks their preconditions.
impl Epoch {
    pub(crate) fn next(&self) -> Epoch {
        Epoch { number: self.number + 1, ..self.clone() }
    }

    /// Enters a phase in which the members have new migration work.
    pub(crate) fn entering(&self, layout: Arc<Layout>, phase: Phase) -> Epoch {
        Epoch { since: self.number + 1, layout, phase, ..self.next() }
    }

    /// Starts the copy phase of a change to `target`.
    pub(crate) fn moving_to(&self, target: Arc<Layout>) -> Epoch {
        let last_version = target.name().version;
        Epoch { last_version, ..self.entering(self.layout.clone(), Phase::Copying { target }) }
    }

    /// Cancels a change and keeps the layout in force.
    pub(crate) fn cancelled(&self, former: Arc<Layout>) -> Epoch {
        self.entering(self.layout.clone(), Phase::HandingOver { former })
    }

    /// The next phase, once all members have finished this one.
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

    /// Removes nodes. `anew` forces recovery: it starts a generation whose epochs outrank all that those nodes may have chosen. Members
    /// then repeat their migration, because they may have copied or removed records in an outranked epoch.
    pub(crate) fn without(&self, nodes: &[NodeId], anew: bool) -> Epoch {
        let mut next = self.next();
        if anew {
            next.number += 1 << GENERATION_SHIFT;
            next.since = next.number;
        }
        next.gone.extend(nodes);
        next.leaving.retain(|node| !nodes.contains(node));
        next.stores.retain(|node, _| !nodes.contains(node));
        next.consensus = self.consensus.map(|losses| {
            losses.saturating_add((anew || next.lacks_majority(&next.layout)).into())
        });
        next
    }

    /// Amends an epoch whose layout has no member left, so that its change can finish; cancelling would leave no owner at all. If the
    /// change is stuck, its target becomes a layout of the new owners that remain. `None` if there are none.
    pub(crate) fn onto_remaining_owners(self) -> Option<Epoch> {
        let stuck = self.target()?;
        if !self.is_stuck() {
            return Some(self);
        }
        let remaining = stuck.members().iter().filter(|member| !self.gone.contains(&member.id));
        let last_version = self.last_version + 1;
        let input = LayoutInput {
            lineage: self.lineage(),
            version: last_version,
            partitions: stuck.partitions(),
            classes: stuck.classes().collect(),
            members: remaining.cloned().collect(),
        };
        let target = Arc::new(Layout::plan(input, Some(stuck)).ok()?);
        Some(Epoch { since: self.number, last_version, phase: Phase::Copying { target }, ..self })
    }

    /// Removes leaving nodes that have handed over everything on these disks.
    pub(crate) fn after_departure(&self, disks: BTreeMap<NodeId, u64>) -> Epoch {
        let nodes: Vec<NodeId> = disks.keys().copied().collect();
        let mut next = self.without(&nodes, false);
        // Until there is a catalog, a member may run an older release. It would drop the field, and so have another epoch.
        if self.catalog != CatalogPhase::Absent {
            next.departed.extend(disks);
        }
        next
    }

    /// Adds a replication class, which holds no data yet.
    pub(crate) fn widened(&self, layout: Arc<Layout>) -> Epoch {
        Epoch { last_version: layout.name().version, layout, ..self.next() }
    }
}

/// Encodes a layout for the wire.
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
        consensus: Option<u32> = None,
        catalog: CatalogPhase = CatalogPhase::Absent,
        departed: Vec<(NodeId, u64)> = Vec::new(),
        requires_encryption: bool = false,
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
            consensus: self.consensus,
            catalog: self.catalog,
            departed: self.departed.iter().map(|(node, disk)| (*node, *disk)).collect(),
            requires_encryption: self.requires_encryption,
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
        // Later increments must not overflow.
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
            consensus: encoded.consensus,
            catalog: encoded.catalog,
            departed: encoded.departed.into_iter().collect(),
            requires_encryption: encoded.requires_encryption,
        })
    }
}
