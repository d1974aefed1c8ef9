//! The distinct sets of holders that placements name.
//!
//! Many values have the same holders, so each set is stored once. Counting its values tells how many an outage puts at risk.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::ValueCount;
use kvorum_protocol::wire_struct;
use kvorum_ring::NodeId;

pub(super) type SetId = u32;

wire_struct! {
    /// The nodes that hold the fragments of a value.
    #[derive(PartialOrd, Ord)]
    pub(crate) struct HolderSet {
        /// In ascending order.
        pub(crate) nodes: Vec<NodeId>,
        /// The value can be read without any this many of them.
        pub(crate) tolerated: u8,
    }
}

#[derive(Clone, Debug)]
struct CountedSet {
    set: HolderSet,
    /// The placements that name the set, and how many of their uploads are settled.
    placements: u64,
    settled: u64,
}

#[derive(Clone, Debug)]
pub(super) struct HolderSets {
    me: NodeId,
    /// Includes this node.
    reachable: BTreeSet<NodeId>,
    sets: BTreeMap<SetId, CountedSet>,
    ids: BTreeMap<HolderSet, SetId>,
    last_id: SetId,
    /// The settled values that have an unreachable holder.
    waiting: ValueCount,
}

impl HolderSets {
    pub(super) fn new(me: NodeId) -> HolderSets {
        HolderSets {
            me,
            reachable: BTreeSet::from([me]),
            sets: BTreeMap::new(),
            ids: BTreeMap::new(),
            last_id: 0,
            waiting: ValueCount::default(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sets.is_empty()
    }

    pub(super) fn get(&self, id: SetId) -> &HolderSet {
        &self.sets[&id].set
    }

    /// The caller has to [`HolderSets::count`] a placement for the result.
    pub(super) fn intern(&mut self, set: HolderSet) -> SetId {
        if let Some(id) = self.ids.get(&set) {
            return *id;
        }
        while self.sets.contains_key(&self.last_id) {
            self.last_id = self.last_id.wrapping_add(1);
        }
        self.ids.insert(set.clone(), self.last_id);
        self.sets.insert(self.last_id, CountedSet { set, placements: 0, settled: 0 });
        self.last_id
    }

    pub(super) fn count(&mut self, id: SetId, is_settled: bool) {
        let share = self.waiting_share(id);
        let counted = self.sets.get_mut(&id).expect("it is interned");
        counted.placements += 1;
        if is_settled {
            counted.settled += 1;
            self.waiting.known += share.known;
            self.waiting.counted += share.counted;
        }
    }

    /// Forgets a set with its last placement.
    pub(super) fn uncount(&mut self, id: SetId, was_settled: bool) {
        let share = self.waiting_share(id);
        let counted = self.sets.get_mut(&id).expect("it is interned");
        counted.placements -= 1;
        if was_settled {
            counted.settled -= 1;
            self.waiting.known -= share.known;
            self.waiting.counted -= share.counted;
        }
        if counted.placements == 0 {
            self.ids.remove(&counted.set);
            self.sets.remove(&id);
        }
    }

    /// What one settled value with these holders adds to [`HolderSets::waiting`]. As in a visit, the lowest reachable holder counts it.
    pub(super) fn waiting_share(&self, id: SetId) -> ValueCount {
        let nodes = &self.get(id).nodes;
        if nodes.iter().all(|node| self.reachable.contains(node)) {
            return ValueCount::default();
        }
        let lowest = nodes.iter().find(|node| self.reachable.contains(node));
        ValueCount { known: 1, counted: u64::from(lowest == Some(&self.me)) }
    }

    pub(super) fn waiting(&self) -> ValueCount {
        self.waiting
    }

    pub(super) fn set_reachable(&mut self, node: NodeId, is_reachable: bool) {
        if is_reachable {
            self.reachable.insert(node);
        } else if node != self.me {
            self.reachable.remove(&node);
        }
        let mut waiting = ValueCount::default();
        for (id, counted) in &self.sets {
            let share = self.waiting_share(*id);
            waiting.known += share.known * counted.settled;
            waiting.counted += share.counted * counted.settled;
        }
        self.waiting = waiting;
    }

    /// The other nodes in all sets.
    pub(super) fn peers(&self) -> BTreeSet<NodeId> {
        let nodes = self.ids.keys().flat_map(|set| &set.nodes).copied();
        nodes.filter(|node| *node != self.me).collect()
    }

    /// The wanted sets that have a settled value.
    pub(super) fn settled_ids(&self, is_wanted: impl Fn(&HolderSet) -> bool) -> BTreeSet<SetId> {
        let wanted = self.sets.iter().filter(|(_, it)| it.settled > 0 && is_wanted(&it.set));
        wanted.map(|(id, _)| *id).collect()
    }
}
