//! Detects that a node's whole store was replaced, by recording its store ids in the cluster metadata.
//!
//! A node that loses only its log can tell from its directory. If the whole directory is lost, or an earlier store is restored, only the
//! other nodes can tell. Each store therefore has a metadata entry, written when the store is complete: at its creation, and after each
//! rebuild. A node that learns of one of its own stores whose records it has not recovered starts a rebuild.
//!
//! That takes a few milliseconds after the first peer connects. A new directory in a cluster with a catalog learns of its loss in time, from
//! the epoch (`engine/epochs.rs`). In the other cases, the node's missing keys count towards read quorums until then.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_gossip::{Fact, FactKey, FactKind, FactSet, Facts};
use kvorum_ring::NodeId;

/// The state of the detection, in one run of a node.
#[derive(Debug)]
pub struct LostStores {
    me: NodeId,
    /// The metadata has changed since the last check.
    needs_check: bool,
    /// This store must be recorded in the metadata once it is complete.
    must_record: bool,
    /// The store was being rebuilt at the last check.
    was_rebuilding: bool,
    /// Earlier stores whose records are being rebuilt.
    missed: BTreeSet<u128>,
}

/// The result of [`LostStores::check`].
#[derive(Clone, Copy, Debug)]
pub struct Finding {
    /// The store has replaced another one, and the caller must start its rebuild.
    pub must_rebuild: bool,
    /// The store could not be recorded, because the metadata is full.
    pub is_unrecorded: bool,
}

impl LostStores {
    /// For a node that is starting.
    pub fn new(me: NodeId) -> LostStores {
        let missed = BTreeSet::new();
        LostStores { me, needs_check: true, must_record: true, was_rebuilding: false, missed }
    }

    /// Schedules a check, because the cluster metadata has changed.
    pub fn on_metadata_change(&mut self) {
        self.needs_check = true;
    }

    /// Records the store once it is complete, and looks for earlier ones. Call after every input. Returns `None` if nothing has changed.
    pub fn check(
        &mut self,
        facts: &mut Facts,
        store: u128,
        is_rebuilding: bool,
    ) -> Option<Finding> {
        let records_now = self.must_record && !is_rebuilding;
        if !self.needs_check && !records_now && self.was_rebuilding == is_rebuilding {
            return None;
        }
        (self.needs_check, self.was_rebuilding) = (false, is_rebuilding);
        let mut is_unrecorded = false;
        if records_now {
            is_unrecorded = !record(facts, self.me, store, &self.missed);
            self.must_record = false;
        }
        let stores = Stores { me: self.me, facts: facts.set().of_kind(FactKind::STORE).collect() };
        let missed = stores.missed_by(store);
        let must_rebuild = !missed.is_subset(&self.missed);
        if must_rebuild {
            (self.missed, self.must_record) = (missed, true);
        }
        Some(Finding { must_rebuild, is_unrecorded })
    }
}

/// Records that the store `mine` is complete, and has recovered the records of `missed`. Returns false if the metadata is full.
pub(crate) fn record(facts: &mut Facts, me: NodeId, mine: u128, missed: &BTreeSet<u128>) -> bool {
    let key = FactKey::store(me, mine);
    let held = facts.set().body(&key);
    if held.is_some() && missed.is_empty() {
        return true;
    }
    let mut numbers = missed.clone();
    let (known, _) = held.map_or(&[][..], |held| held).as_chunks::<NUMBER_BYTES>();
    numbers.extend(known.iter().map(|number| u128::from_be_bytes(*number)));
    let body: Bytes = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
    facts.write(key, body).is_some()
}

/// The number of stores that a node is known to have had.
pub(crate) fn count(facts: &FactSet, node: NodeId) -> usize {
    facts.of_kind(FactKind::STORE).filter_map(|fact| number(node, fact)).count()
}

/// Length of a store id.
const NUMBER_BYTES: usize = 16;

/// A node's stores, as recorded in its own metadata entries.
struct Stores<'a> {
    me: NodeId,
    facts: Vec<&'a Fact>,
}

/// The store id in an entry's key, or `None` if the entry belongs to another node.
fn number(me: NodeId, fact: &Fact) -> Option<u128> {
    let number = fact.key.name.strip_prefix(&me.to_bytes())?;
    number.try_into().ok().map(u128::from_be_bytes)
}

/// Whether this entry's store has recovered the records of store `other`.
fn has_recovered(fact: &Fact, other: u128) -> bool {
    let (numbers, _) = fact.body.as_chunks::<NUMBER_BYTES>();
    numbers.iter().any(|number| u128::from_be_bytes(*number) == other)
}

/// The store id of each node whose store has never been replaced.
pub(crate) fn only(facts: &FactSet) -> BTreeMap<NodeId, u128> {
    let mut stores = BTreeMap::new();
    for fact in facts.of_kind(FactKind::STORE) {
        if let ([node, store], []) = fact.key.name.as_chunks::<NUMBER_BYTES>() {
            let of_node = stores.entry(NodeId::from_bytes(*node));
            of_node.and_modify(|one| *one = None).or_insert(Some(u128::from_be_bytes(*store)));
        }
    }
    stores.into_iter().filter_map(|(node, store)| Some((node, store?))).collect()
}

impl Stores<'_> {
    /// This node's other stores whose records the store `mine` has not recovered.
    fn missed_by(&self, mine: u128) -> BTreeSet<u128> {
        let own = self.facts.iter().find(|fact| number(self.me, fact) == Some(mine));
        let others = self.facts.iter().filter_map(|fact| Some((number(self.me, fact)?, fact)));
        let is_missed = |(other, fact): &(u128, &&Fact)| {
            // The other store replaced mine again after mine had replaced it.
            let came_after = |own: &&Fact| has_recovered(fact, mine) && fact.version > own.version;
            !own.is_some_and(|own| has_recovered(own, *other) && !came_after(own))
        };
        let others = others.filter(|(other, _)| *other != mine);
        others.filter(is_missed).map(|(other, _)| other).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvorum_gossip::{Fact, FactKey, FactVersion};
    use kvorum_ring::NodeId;

    use super::Stores;

    const ME: NodeId = NodeId(7);

    fn fact(store: u128, lamport: u64, has_recovered: &[u128]) -> Fact {
        let body: Vec<u8> = has_recovered.iter().flat_map(|number| number.to_be_bytes()).collect();
        Fact::new(FactKey::store(ME, store), FactVersion { lamport, node: ME }, body)
    }

    fn missed(facts: &[Fact], mine: u128) -> Vec<u128> {
        let stores = Stores { me: ME, facts: facts.iter().collect() };
        stores.missed_by(mine).into_iter().collect::<BTreeSet<_>>().into_iter().collect()
    }

    #[test]
    fn a_store_misses_earlier_ones_until_it_has_recovered_their_records() {
        let mut facts = vec![fact(1, 1, &[])];
        assert_eq!(missed(&facts, 1), []);
        // The directory is lost. The new store is recorded before any peer reports the old one.
        assert_eq!(missed(&facts, 2), [1]);
        facts.push(fact(2, 1, &[]));
        assert_eq!(missed(&facts, 2), [1]);
        facts[1] = fact(2, 5, &[1]);
        assert_eq!(missed(&facts, 2), []);
        // The old store is restored, and lacks the writes made since.
        assert_eq!(missed(&facts, 1), [2]);
        facts[0] = fact(1, 9, &[2]);
        assert_eq!((missed(&facts, 1), missed(&facts, 2)), (vec![], vec![1]));
    }

    #[test]
    fn other_nodes_stores_are_theirs() {
        let other = FactKey::store(NodeId(8), 3);
        let facts = [Fact::new(other, FactVersion { lamport: 1, node: NodeId(8) }, "")];
        assert_eq!(missed(&facts, 1), []);
    }
}
