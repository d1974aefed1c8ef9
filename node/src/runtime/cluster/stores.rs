//! Detects that a node's whole store was replaced, by recording its store ids in the cluster metadata.
//!
//! A node that loses only its log can tell from its directory. If the whole directory is lost, or an earlier store is restored, only the
//! other nodes can tell. Each store therefore has a metadata entry, written when the store is complete: at its creation, and after each
//! rebuild. A node that learns of one of its own stores whose records it has not recovered starts a rebuild. Until then, for a few
//! milliseconds after the first peer connects, its missing keys do count towards read quorums.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_gossip::{Fact, FactKey, FactKind, FactSet};
use kvorum_ring::NodeId;

use crate::runtime::cluster::Cluster;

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
pub(super) fn only(facts: &FactSet) -> BTreeMap<NodeId, u128> {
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

impl Cluster {
    /// This node's other stores whose records the store `mine` has not recovered.
    pub(crate) fn missed_stores(&self, mine: u128) -> BTreeSet<u128> {
        let facts = self.facts.set().of_kind(FactKind::STORE).collect();
        Stores { me: self.me, facts }.missed_by(mine)
    }

    /// Whether a member has announced that it is rebuilding its records. Earlier releases never do.
    pub(crate) fn is_rebuilding(&self, node: NodeId) -> bool {
        self.facts.set().body(&FactKey::rebuilding(node)).is_some_and(|body| !body.is_empty())
    }

    /// Announces whether this node is rebuilding its records, because its peers' readiness depends on that.
    pub(crate) fn note_rebuilding(&mut self, is_rebuilding: bool) {
        if self.is_rebuilding(self.me) == is_rebuilding {
            return;
        }
        let body = if is_rebuilding { Bytes::from_static(&[1]) } else { Bytes::new() };
        if self.facts.write(FactKey::rebuilding(self.me), body).is_none() {
            tracing::error!("cannot announce this node's rebuild: the cluster metadata is full");
        }
        self.settle();
    }

    /// Records that the current store is complete, and has recovered the records of `missed`.
    pub(crate) fn note_store(&mut self, mine: u128, missed: &BTreeSet<u128>) {
        let key = FactKey::store(self.me, mine);
        let held = self.facts.set().body(&key);
        if held.is_some() && missed.is_empty() {
            return;
        }
        let mut numbers = missed.clone();
        let (known, _) = held.map_or(&[][..], |held| held).as_chunks::<NUMBER_BYTES>();
        numbers.extend(known.iter().map(|number| u128::from_be_bytes(*number)));
        let body: Bytes = numbers.iter().flat_map(|number| number.to_be_bytes()).collect();
        if self.facts.write(key, body).is_none() {
            tracing::error!("cannot record this node's new store: the cluster metadata is full");
        }
        self.settle();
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
