//! The operator's remedy for a corrupt record that no other owner has: write the key again (`docs/operate/disks.md`).
//!
//! Within the fault budget, such a record is a tombstone that the other owners have removed. After the write, the key must pass all
//! checks of the final phases.

use crate::holders::Shelf;
use crate::plan::{ContextChoice, Operation, OperationKind, Rule};
use crate::reached::Rare;
use crate::violation::Property;
use crate::world::World;

/// Far longer than the slowest links and disks of any plan need.
const TIMEOUT_US: u64 = 10_000_000;

impl World {
    /// Writes the next key whose record is still corrupt after all repairs. Returns false if there is none. No key is written twice.
    pub(crate) fn rewrite_corrupt_key(&mut self) -> bool {
        let mut keys =
            (0..self.plan.topology.keys).filter(|key| !self.budget.rewritten.contains(key));
        let is_corrupt = |key: &u16| {
            self.owners[usize::from(*key)].iter().any(|owner| self.doubts(*owner, *key))
        };
        let Some(key) = keys.find(is_corrupt) else { return false };
        self.budget.rewritten.insert(key);
        self.reached.mark(Rare::LastTombstoneCorrupted);
        let owners = self.owners[usize::from(key)].clone();
        let has_record = |owner: &&u16| {
            let is_held = !self.holders.now_on(**owner, key, Shelf::Owned).is_empty();
            !self.doubts(**owner, key) && (is_held || self.acceptors.count_on(**owner, key) > 0)
        };
        let source = owners.iter().find(has_record);
        let checked = Property::P13.check(source.is_none(), || {
            format!("a corrupt record is not repaired, although node {source:?} has the key")
        });
        self.report(checked, None, Some(key));
        if self.plan.rule == Rule::LossyLww {
            // Such a bucket refuses writes while the clocks disagree, so the operator sets them first.
            for node in 0..self.plan.topology.nodes {
                self.jump_clock(node, -self.nodes[usize::from(node)].clock.offset_ms);
            }
        }
        self.invoke(Operation {
            id: self.history.unused(),
            client: 0,
            node: owners[0],
            kind: OperationKind::Put {
                key,
                replaces: ContextChoice::Latest,
                size: 4,
                ttl_ms: None,
            },
            quorum: (owners.len() / 2 + 1) as u8,
            strict: false,
            timeout_us: TIMEOUT_US,
            retries: 0,
        });
        true
    }

    /// Whether a node's store knows its record of a key to be corrupt.
    fn doubts(&self, number: u16, key: u16) -> bool {
        let record = self.record_of(self.keys[usize::from(key)].clone());
        let process = self.nodes[usize::from(number)].process.as_ref();
        process.is_some_and(|process| process.shard.doubts(&record))
    }
}
