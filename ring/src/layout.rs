//! The layout: a table with the preference list (owners, then fallbacks) of each partition and replication class.
//!
//! An explicit table can be compared, hashed, sent and inspected, and lets the planner preserve previous assignments. The planner may
//! change between releases, but a committed table means the same on every node.
//!
//! The replication factor belongs to the replication class, not to a request, so all nodes agree on a key's owners. Each class has its own
//! table, with one *row* per partition.
//!
//! Decoding checks these invariants: members and classes are strictly ascending by id, and each row lists distinct, existing members. The
//! planner ([`Layout::plan`]) guarantees balance and zone spread. Receivers do not check those two: they trust a body by its hash.
//!
//! The engine decides how reads and writes behave during a layout change.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{LayoutError, ValueError};
use crate::hash::{KeyHash, PartitionCount, PartitionId};
use crate::id::NodeId;
use crate::limits;
use crate::member::Member;

mod body;
mod moves;
mod plan;
mod spread;

/// The name of a layout. Layouts with equal names have equal contents.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LayoutName {
    /// The generation: counts the forced recoveries after the loss of a majority. Each starts a new history of layouts.
    pub lineage: u64,
    /// Counts the layouts committed within the generation (`lineage`).
    pub version: u64,
    /// BLAKE3 of the canonical encoding of the contents, generation and version included.
    pub hash: [u8; 32],
}

impl fmt::Display for LayoutName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}-", self.lineage, self.version)?;
        self.hash[..4].iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

impl fmt::Debug for LayoutName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "layout-{self}")
    }
}

/// What a layout is planned from. The order of members and classes does not matter.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LayoutInput {
    /// See [`LayoutName::lineage`].
    pub lineage: u64,
    /// See [`LayoutName::version`].
    pub version: u64,
    /// The number of partitions; the same as in the previous layout, if there is one.
    pub partitions: PartitionCount,
    /// The replication classes, each of which gets a table of its own.
    pub classes: Vec<ReplicationClass>,
    /// The nodes to place partitions on.
    pub members: Vec<Member>,
}

/// An immutable assignment of partitions to nodes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "body::Body", into = "body::Body")]
pub struct Layout {
    name: LayoutName,
    partitions: PartitionCount,
    /// Ascending by id; tables name members by their index here.
    members: Vec<Member>,
    /// Ascending by class id.
    tables: Vec<Table>,
}

/// The preference lists (rows) of one class, in partition order. Each row lists the owners, then the fallbacks.
#[derive(Clone, PartialEq, Eq)]
struct Table {
    class: ReplicationClass,
    /// Owners per row: the class's n, or fewer where there are fewer members.
    owners: usize,
    /// Owners and fallbacks per row.
    width: usize,
    cells: Vec<u16>,
}

impl Table {
    fn row(&self, partition: PartitionId) -> &[u16] {
        let start = partition.0 as usize * self.width;
        &self.cells[start..start + self.width]
    }
}

/// The number of owners and the total width of a row: n and 2n, each capped at the number of members.
fn preference_shape(class: ReplicationClass, members: usize) -> (usize, usize) {
    let n = usize::from(class.n());
    (n.min(members), (2 * n).min(members))
}

impl Layout {
    /// Computes the layout for an input, keeping as much of the previous layout as balance and zones allow.
    ///
    /// The result is deterministic. For the owners in each class it guarantees:
    /// - They are distinct nodes, spread over zones as evenly as the zones' sizes allow.
    /// - They are on distinct machines. With fewer machines than owners, they are spread evenly over the machines instead of the zones.
    /// - Each node owns its fair share, rounded down or up. Shares are proportional to weight, as far as distinctness and zones allow.
    /// - Each node is first in its fair share of its preference lists, plus at most one.
    ///
    /// # Errors
    /// A [`LayoutError`] that says what is wrong with the input.
    pub fn plan(input: LayoutInput, previous: Option<&Layout>) -> Result<Layout, LayoutError> {
        plan::plan(input, previous)
    }

    /// The same layout with a table for one more class, under another `(lineage, version)`. No owner of the other classes changes.
    ///
    /// # Errors
    /// [`LayoutError::DuplicateClass`] if the class id exists, or [`LayoutError::TooManyClasses`] if the limit is reached.
    pub fn with_class(
        &self,
        class: ReplicationClass,
        name: (u64, u64),
    ) -> Result<Layout, LayoutError> {
        plan::add_class(self, class, name)
    }

    /// Whether every class of an earlier layout has the same owners and fallbacks here.
    pub fn keeps_owners_of(&self, earlier: &Layout) -> bool {
        self.members == earlier.members
            && earlier.tables.iter().all(|table| self.table(table.class.id()) == Some(table))
    }

    /// This layout with `heir` substituted for `member`, in the same zone and with the same weight. Returns `None` unless `member` is a
    /// member and `heir` is not.
    ///
    /// Pass the result to [`Layout::plan`] as the previous layout, so that a replacement moves only that member's partitions, all to the
    /// heir. Otherwise rounding may give some to a third node, which then passes on one of its own.
    pub fn with_heir(&self, member: NodeId, heir: NodeId) -> Option<Layout> {
        let place = self.index_of(member).filter(|_| self.member(heir).is_none())?;
        let mut renamed = self.members.clone();
        renamed[usize::from(place)].id = heir;
        let mut members = renamed.clone();
        members.sort_by_key(|member| member.id);
        let index = |member: &Member| members.partition_point(|other| other.id < member.id) as u16;
        let indexes: Vec<u16> = renamed.iter().map(index).collect();
        let mut tables = self.tables.clone();
        for cell in tables.iter_mut().flat_map(|table| &mut table.cells) {
            *cell = indexes[usize::from(*cell)];
        }
        let LayoutName { lineage, version, .. } = self.name;
        let name = body::name_of((lineage, version), self.partitions, &members, &tables);
        Some(Layout { name, partitions: self.partitions, members, tables })
    }

    /// The layout's name; its hash is computed from the contents, never taken from outside.
    pub fn name(&self) -> LayoutName {
        self.name
    }

    /// Checks that a received body is the one that was asked for.
    ///
    /// # Errors
    /// [`LayoutError::NameMismatch`] when it is another; drop the body and ask another peer.
    pub fn check_name(&self, wanted: LayoutName) -> Result<(), LayoutError> {
        if self.name == wanted { Ok(()) } else { Err(LayoutError::NameMismatch) }
    }

    /// The number of partitions.
    pub fn partitions(&self) -> PartitionCount {
        self.partitions
    }

    /// The members in ascending order of id.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Whether any member names its machine.
    pub fn has_machines(&self) -> bool {
        self.members.iter().any(|member| member.zone.machine().is_some())
    }

    /// The number of machines that the selected members run on.
    pub fn count_machines(&self, is_selected: impl Fn(NodeId) -> bool) -> usize {
        let members = self.members.iter().filter(|member| is_selected(member.id));
        members.map(|member| member.zone.machine().ok_or(member.id)).collect::<BTreeSet<_>>().len()
    }

    /// Whether all owners are spread over zones and machines as [`Layout::plan`] guarantees.
    pub fn is_spread(&self) -> bool {
        self.tables.iter().all(|table| {
            let spread = spread::Spread::new(&self.members, table.owners);
            table.cells.chunks_exact(table.width).all(|row| spread.is_sound(&row[..table.owners]))
        })
    }

    /// The member of this id, if the node takes part in the layout.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.index_of(node).map(|index| &self.members[usize::from(index)])
    }

    /// The replication classes in ascending order of id.
    pub fn classes(&self) -> impl ExactSizeIterator<Item = ReplicationClass> + '_ {
        self.tables.iter().map(|table| table.class)
    }

    /// Owners and fallbacks of a partition; `None` when the class or the partition does not exist.
    pub fn preference(&self, class: ClassId, partition: PartitionId) -> Option<Preference<'_>> {
        let table = self.table(class)?;
        self.partitions
            .contains(partition)
            .then(|| Preference::new(&self.members, table.row(partition), table.owners))
    }

    /// Owners and fallbacks of the partition that holds a key; `None` when the class does not exist.
    pub fn preference_of(&self, class: ClassId, hash: KeyHash) -> Option<Preference<'_>> {
        self.preference(class, self.partitions.partition_of(hash))
    }

    /// The partitions that a node owns in a class, ascending. Empty for a node or class that does not exist.
    pub fn owned_by(&self, node: NodeId, class: ClassId) -> impl Iterator<Item = PartitionId> + '_ {
        let found = self.index_of(node).zip(self.table(class));
        found.into_iter().flat_map(move |(index, table)| {
            let owns = move |partition: &PartitionId| {
                table.row(*partition)[..table.owners].contains(&index)
            };
            self.partitions.partitions().filter(owns)
        })
    }

    fn table(&self, class: ClassId) -> Option<&Table> {
        self.tables.iter().find(|table| table.class.id() == class)
    }

    fn index_of(&self, node: NodeId) -> Option<u16> {
        self.members.binary_search_by_key(&node, |member| member.id).ok().map(|index| index as u16)
    }
}

impl fmt::Debug for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:?} of {} nodes x {}",
            self.name,
            self.members.len(),
            self.partitions.get()
        )
    }
}

/// The number of a replication class. Class 0 always exists in practice; buckets are made in it by default.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct ClassId(pub u8);

impl fmt::Display for ClassId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

/// A replication class: an id and a replication factor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "(u8, u8)", into = "(u8, u8)")]
pub struct ReplicationClass {
    id: ClassId,
    n: u8,
}

impl ReplicationClass {
    /// A class with `n` owners per partition. In a cluster with fewer than `n` members, every member is an owner.
    ///
    /// # Errors
    /// [`ValueError::Replicas`] when `n` is not from 1 to [`limits::MAX_REPLICAS`].
    pub fn new(id: ClassId, n: u8) -> Result<ReplicationClass, ValueError> {
        if (1..=limits::MAX_REPLICAS).contains(&n) {
            Ok(ReplicationClass { id, n })
        } else {
            Err(ValueError::Replicas(n))
        }
    }

    /// The class of buckets with replication factor `n`: class 0 for the default factor, otherwise class `n`.
    ///
    /// # Errors
    /// As [`ReplicationClass::new`].
    pub fn with_copies(n: u8) -> Result<ReplicationClass, ValueError> {
        ReplicationClass::new(ClassId(if n == limits::DEFAULT_REPLICAS { 0 } else { n }), n)
    }

    /// The class's number.
    pub fn id(&self) -> ClassId {
        self.id
    }

    /// The replication factor, from 1 to [`limits::MAX_REPLICAS`].
    pub fn n(&self) -> u8 {
        self.n
    }
}

impl Default for ReplicationClass {
    fn default() -> ReplicationClass {
        ReplicationClass { id: ClassId::default(), n: limits::DEFAULT_REPLICAS }
    }
}

impl TryFrom<(u8, u8)> for ReplicationClass {
    type Error = ValueError;

    fn try_from((id, n): (u8, u8)) -> Result<ReplicationClass, ValueError> {
        ReplicationClass::new(ClassId(id), n)
    }
}

impl From<ReplicationClass> for (u8, u8) {
    fn from(class: ReplicationClass) -> (u8, u8) {
        (class.id.0, class.n)
    }
}

/// A partition's preference list: its owners, then its fallbacks, in the order in which they are tried. Borrows from a layout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Preference<'a> {
    members: &'a [Member],
    owners: &'a [u16],
    fallbacks: &'a [u16],
}

impl<'a> Preference<'a> {
    /// A view of a row whose first `owners` cells are the owners. Every cell is an index into `members`.
    fn new(members: &'a [Member], row: &'a [u16], owners: usize) -> Preference<'a> {
        let (owners, fallbacks) = row.split_at(owners);
        Preference { members, owners, fallbacks }
    }

    /// The nodes that hold the partition: n of them, or all members where there are fewer than n.
    pub fn owners(&self) -> impl ExactSizeIterator<Item = NodeId> + Clone + use<'a> {
        let members = self.members;
        self.owners.iter().map(move |index| members[usize::from(*index)].id)
    }

    /// The nodes that replace unreachable owners in a sloppy quorum: as many as there are owners, if there are enough members.
    pub fn fallbacks(&self) -> impl ExactSizeIterator<Item = NodeId> + Clone + use<'a> {
        let members = self.members;
        self.fallbacks.iter().map(move |index| members[usize::from(*index)].id)
    }

    /// Owners, then fallbacks.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> + Clone + use<'a> {
        self.owners().chain(self.fallbacks())
    }

    /// Whether a node owns the partition.
    pub fn is_owner(&self, node: NodeId) -> bool {
        self.owners().any(|owner| owner == node)
    }
}

impl fmt::Debug for Preference<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.owners()).finish()?;
        formatter.write_str(" then ")?;
        formatter.debug_list().entries(self.fallbacks()).finish()
    }
}
