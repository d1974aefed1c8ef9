//! Read repair: merges the replicas' records of a key, and writes the result back to the stale replicas.
//!
//! A get feeds each reply into [`Holdings`] and calls [`Holdings::repair`]. Manual repair and corruption repair use the same merge.

use kvorum_protocol::message::{OwnerCause, Way};
use kvorum_protocol::{EncodedSet, RecordKey, SetDigest, VersionSet};
use kvorum_ring::NodeId;
use kvorum_store::StoreRequest;

use crate::engine::kernel::machine::{Turn, remaining_ms};
use crate::engine::replica::{cause_of, write_of};
use crate::limits;
use crate::peer_message::{FetchOutcome, PeerMessage};

/// One owner's record.
#[derive(Clone)]
pub(crate) enum Holding {
    Nothing,
    Damaged,
    Set(EncodedSet),
}

impl Holding {
    /// Whether this replica is stale compared with `merged`.
    ///
    /// An absent record is not stale compared with a tombstone. The owner may have garbage-collected that tombstone, and every repair would
    /// bring it back.
    pub(crate) fn is_behind(&self, merged: &EncodedSet) -> bool {
        match self {
            Holding::Nothing => !merged.is_tombstone(),
            Holding::Damaged => true,
            Holding::Set(set) => set != merged,
        }
    }
}

/// A reading of the clocks, and the record to which it applies.
///
/// The reading says nothing about a later write: its coordinator's clock may have been set back in between.
#[derive(Clone, Copy)]
pub(crate) struct Expiry {
    /// The digest of a record that existed before the clocks were read.
    pub(crate) digest: SetDigest,
    /// Its values count as deleted if they had expired by this time, in milliseconds since 1970.
    pub(crate) by_ms: u64,
}

/// The records that the owners of a key have returned, and their merge.
#[derive(Clone, Default)]
pub(crate) struct Holdings {
    answers: Vec<(NodeId, Holding)>,
    merged: Option<EncodedSet>,
}

impl Holdings {
    /// Records an owner's reply to a read of its full record.
    ///
    /// # Errors
    /// The owner refused, sent only a digest, or the merge would not fit into one record. Its reply is then not recorded.
    pub(crate) fn take(&mut self, node: NodeId, outcome: FetchOutcome) -> Result<(), OwnerCause> {
        match outcome {
            FetchOutcome::Held { set } => return self.holds(node, set),
            FetchOutcome::Absent => self.holds_nothing(node),
            FetchOutcome::Damaged => self.is_damaged(node),
            FetchOutcome::Refused { reason } => return Err(cause_of(reason)),
            // No digest was requested.
            FetchOutcome::Digest { .. } => return Err(OwnerCause::Damaged),
        }
        Ok(())
    }

    /// Records and merges an owner's version set.
    ///
    /// # Errors
    /// The merge would not fit into one record. The owner's reply is then not recorded.
    pub(crate) fn holds(&mut self, node: NodeId, set: EncodedSet) -> Result<(), OwnerCause> {
        self.adds(&set)?;
        self.answers.push((node, Holding::Set(set)));
        Ok(())
    }

    /// Merges a record without tracking its sender, as for a fallback.
    ///
    /// # Errors
    /// The merge would not fit into one record.
    pub(crate) fn adds(&mut self, set: &EncodedSet) -> Result<(), OwnerCause> {
        self.merged = Some(match &self.merged {
            None => set.clone(),
            Some(merged) if merged == set => set.clone(),
            Some(merged) => {
                EncodedSet::bounded(&merged.merge(set)).map_err(|_| OwnerCause::Oversized)?
            }
        });
        Ok(())
    }

    /// Whether merging `set` would change the merge.
    pub(crate) fn lacks_part_of(&self, set: &EncodedSet) -> bool {
        let mut with_set = Holdings { answers: Vec::new(), merged: self.merged.clone() };
        with_set.adds(set).is_err() || with_set.merged != self.merged
    }

    /// An owner has no record.
    pub(crate) fn holds_nothing(&mut self, node: NodeId) {
        self.answers.push((node, Holding::Nothing));
    }

    /// An owner cannot read its record.
    pub(crate) fn is_damaged(&mut self, node: NodeId) {
        self.answers.push((node, Holding::Damaged));
    }

    /// Records that an owner has stored `given`. Call this once per owner: a second call would undo a later [`Holdings::repair`].
    pub(crate) fn was_given(&mut self, node: NodeId, given: &EncodedSet) {
        self.answers.retain(|(owner, _)| *owner != node);
        self.answers.push((node, Holding::Set(given.clone())));
    }

    /// Whether an owner is known to hold exactly `set`.
    pub(crate) fn is_held_by(&self, node: NodeId, set: &EncodedSet) -> bool {
        self.owners().any(|(owner, holding)| {
            owner == node && matches!(holding, Holding::Set(held) if held == set)
        })
    }

    /// Whether every owner that answered holds exactly the merge.
    pub(crate) fn agree(&self) -> bool {
        let holds_all = |holding: &Holding| match (holding, &self.merged) {
            (Holding::Set(set), Some(merged)) => set == merged,
            (holding, merged) => matches!(holding, Holding::Nothing) && merged.is_none(),
        };
        self.answers.iter().all(|(_, holding)| holds_all(holding))
    }

    /// The merge; `None` if no node has a record.
    pub(crate) fn merged(&self) -> Option<&EncodedSet> {
        self.merged.as_ref()
    }

    /// The owners that answered, in the order of their answers.
    pub(crate) fn owners(&self) -> impl Iterator<Item = (NodeId, &Holding)> {
        self.answers.iter().map(|(node, holding)| (*node, holding))
    }

    /// Replaces the merge by a tombstone if it is the expected record, and all its values have expired.
    pub(crate) fn expire(&mut self, Expiry { digest, by_ms }: Expiry) {
        let expected = self.merged().filter(|merged| merged.digest() == digest);
        if let Some(tombstone) = expected.and_then(|merged| merged.set().expired(by_ms)) {
            self.merged = Some(EncodedSet::new(&tombstone));
        }
    }

    /// Whether there is a merged record and it satisfies `finds`.
    pub(crate) fn is_found(&self, finds: impl Fn(&VersionSet) -> bool) -> bool {
        self.merged.as_ref().is_some_and(|merged| finds(merged))
    }

    /// Sends the merged record to every stale owner, at most once per merge, without waiting for replies. The repair has its own deadline,
    /// because the last reply may arrive at the get's deadline.
    pub(crate) fn repair(&mut self, turn: &mut Turn<'_>, key: &RecordKey) {
        let Some(merged) = &self.merged else { return };
        let deadline_ns = turn.now.after_ms(limits::REPAIR_DEADLINE_MS.into());
        for (node, holding) in &mut self.answers {
            if holding.is_behind(merged) && turn.reaches(*node) {
                turn.stats.repairs += 1;
                give(turn, *node, key, merged, (Way::ReadRepair, deadline_ns));
                *holding = Holding::Set(merged.clone());
            }
        }
    }
}

/// Sends a record to an owner to merge. The owner may be this node.
pub(crate) fn give(
    turn: &mut Turn<'_>,
    node: NodeId,
    key: &RecordKey,
    set: &EncodedSet,
    (way, deadline_ns): (Way, u64),
) {
    let (key, set) = (key.clone(), set.clone());
    if node == turn.me {
        let (token, write) = (turn.token, write_of(way, set));
        turn.store(StoreRequest::Write { token, key, hint: None, write });
    } else {
        let deadline_ms = remaining_ms(turn.now, deadline_ns);
        turn.send(node, PeerMessage::Replicate { key, set, deadline_ms, way, base: None });
    }
}
