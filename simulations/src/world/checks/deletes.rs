//! Checks that a strict delete without a context removes every write that a strict read would have seen, even on a stale coordinator.

use crate::oracle::WriteId;
use crate::plan::Rule;
use crate::violation::{Property, Violation};
use crate::world::World;

impl World {
    /// Checks an acknowledged write. Only such deletes owe anything.
    pub(crate) fn check_strict_delete(&self, delete: WriteId) -> Result<(), Violation> {
        let Some(row) = self.history.row(delete) else { return Ok(()) };
        let oracle = &self.oracle[usize::from(row.key)];
        // The delete reads with the bucket's R, a majority, if that overlaps with its W.
        let r = self.copies() / 2 + 1;
        let reads_first = r + usize::from(row.quorum) > self.copies();
        // A delete leaves expired values to tombstone GC.
        let has_values = matches!(self.plan.rule, Rule::Siblings | Rule::LossyLww);
        if !reads_first || !has_values || oracle.has_expiries() {
            return Ok(());
        }
        let is_gone = |write: WriteId| {
            oracle.write_is_in(write, oracle.collected())
                || oracle.versions_of(write).iter().any(|version| !oracle.is_undeleted(*version))
        };
        let owed = self.holders.left(row.key, &self.owed(delete, r as u8));
        owed.iter().map(|write| write as WriteId).try_for_each(|write| {
            Property::P8.check(is_gone(write), || {
                format!("write {write} has survived the strict delete {delete}, which began later")
            })
        })
    }
}
