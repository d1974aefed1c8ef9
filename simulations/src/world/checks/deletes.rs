//! Checks that a delete without a context covers what it must, even on a stale coordinator. A strict one covers every write that a strict
//! read would have seen, and one in a session covers what the session has seen. The same holds for a removal from a set or a map.

use crate::bits::Bits;
use crate::oracle::WriteId;
use crate::plan::Rule;
use crate::violation::{Property, Violation};
use crate::world::World;

impl World {
    /// Checks an acknowledged write. Only strict deletes and removals owe anything.
    pub(crate) fn check_strict_delete(&self, delete: WriteId) -> Result<(), Violation> {
        let Some(row) = self.history.row(delete) else { return Ok(()) };
        // The delete reads with the bucket's R, a majority, if that overlaps with its W.
        let r = self.copies() / 2 + 1;
        let reads_first = r + usize::from(row.quorum) > self.copies();
        if !reads_first {
            return Ok(());
        }
        self.check_delete_covers(delete, &self.owed(delete, r as u8))
    }

    /// Checks that an acknowledged delete or removal covers the `owed` writes.
    pub(crate) fn check_delete_covers(
        &self,
        delete: WriteId,
        owed: &Bits,
    ) -> Result<(), Violation> {
        let Some(row) = self.history.row(delete) else { return Ok(()) };
        let oracle = &self.oracle[usize::from(row.key)];
        let is_removal = matches!(self.plan.rule, Rule::Set | Rule::Map);
        let has_values = matches!(self.plan.rule, Rule::Siblings | Rule::LossyLww);
        // A delete leaves expired values to tombstone GC.
        if !(has_values || is_removal) || oracle.has_expiries() {
            return Ok(());
        }
        let seen = oracle.closure(oracle.versions_of(delete).iter().copied());
        let is_covered = |write: WriteId| {
            oracle.write_is_in(write, oracle.collected())
                || oracle.versions_of(write).iter().any(|version| !oracle.is_undeleted(*version))
                || is_removal && oracle.write_is_in(write, &seen)
        };
        let owed = self.holders.left(row.key, owed);
        owed.iter().map(|write| write as WriteId).try_for_each(|write| {
            Property::P8.check(is_covered(write), || {
                format!("write {write} has survived the delete {delete}, which had to cover it")
            })
        })
    }
}
