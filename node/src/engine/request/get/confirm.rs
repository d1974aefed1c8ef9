//! Makes the merged record durable before the reply, for a strict get or a session.
//!
//! A later strict get must not return older data. So the merged record is made durable on N - R + 1 owners before the reply, and any R
//! owners include one of them. An owner that is being rebuilt does not count at all, because a record written after its data loss may lack
//! earlier versions. An owner that has reported the same record as synced counts as a durable copy, and is not sent the record.
//!
//! A strict "not found" is certain once N - W + 1 owners report it, where W is the bucket's setting: one of them would hold any write that
//! W owners acknowledged. Strict writes cannot lower W. Other writes can, and then lose this guarantee.

use kvorum_protocol::message::{OwnerCause, Way};
use kvorum_protocol::{EncodedSet, Space};
use kvorum_ring::NodeId;
use kvorum_store::{Hint, StoreRequest, StoreWrite};

use super::{Get, Phase, Read};
use crate::engine::cluster::quorum::Quorum;
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::Turn;
use crate::engine::planted::Planted;
use crate::engine::sync::read_repair::give;

/// Where the merged record must be durable before the reply, so that later reads cannot return older data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    /// No further copy is needed.
    Enough,
    /// A copy at this node.
    Here,
    /// Copies on this number of owners.
    AtOwners(usize),
}

impl Get {
    /// The quorum is reached: replies, or first makes the result durable.
    pub(super) fn conclude(&mut self, turn: &mut Turn<'_>) {
        let Some(merged) = self.holdings.merged().cloned() else { return self.succeed(turn, None) };
        match self.durability(&merged) {
            Durability::Enough => self.succeed(turn, Some(&merged)),
            Durability::Here => self.confirm_here(turn, merged),
            Durability::AtOwners(needed) => self.confirm(turn, merged, needed),
        }
    }

    /// Like [`Get::conclude`], but at the deadline, when there is no time to make the result durable.
    pub(super) fn conclude_late(&mut self, turn: &mut Turn<'_>) {
        let merged = self.holdings.merged().cloned();
        let lasts =
            merged.as_ref().is_none_or(|merged| self.durability(merged) == Durability::Enough)
                || Planted::LateGetUnconfirmed.is_armed(turn.planted);
        match self.has_enough() {
            true if self.is_behind() => self.fail_unmet(turn),
            true if lasts => self.succeed(turn, merged.as_ref()),
            _ => self.fail(turn),
        }
    }

    fn durability(&self, merged: &EncodedSet) -> Durability {
        let Read { strict, bucket_w, .. } = self.read;
        match &self.read.session {
            None if strict => Durability::AtOwners(
                (self.read.place.n() + 1).saturating_sub(self.owners.needed()).max(1),
            ),
            None => Durability::Enough,
            // Versions that the token does not list must be visible to every strict read of the session, whatever its R.
            Some(session)
                if strict || !(self.is_everywhere() || session.has_room(merged.tips().len())) =>
            {
                Durability::AtOwners(bucket_w)
            }
            Some(_) if self.is_volatile => Durability::Here,
            Some(_) => Durability::Enough,
        }
    }

    /// Whether every owner durably stores exactly the merged record.
    pub(super) fn is_everywhere(&self) -> bool {
        self.owners.is_complete() && !self.is_volatile && self.holdings.agree()
    }

    fn confirm(&mut self, turn: &mut Turn<'_>, merged: EncodedSet, needed: usize) {
        let copies = self.read.place.quorum(needed, |node| turn.reaches(node));
        self.unsent = copies.awaited();
        (self.phase, self.confirmed) = (Phase::Confirming, Some((merged, copies)));
    }

    /// Counts the owners that have reported a durable copy of the result, and sends the result to those that have reported anything else.
    pub(super) fn send_copies(&mut self, turn: &mut Turn<'_>) {
        let Some((merged, copies)) = &mut self.confirmed else { return };
        let spares = turn.peers.spares_owners();
        for node in std::mem::take(&mut self.unsent) {
            if spares && self.owners.awaits(node) {
                self.unsent.push(node);
            } else if spares
                && !self.unproven.contains(&node)
                && self.holdings.is_held_by(node, merged)
            {
                copies.count(node);
            } else if copies.awaits(node) {
                give(turn, node, &self.read.place.key, merged, (Way::ReadRepair, self.deadline_ns));
            }
        }
        self.check_copies(turn);
    }

    /// One reply without proof outweighs a node's other replies, because they may describe different records.
    pub(super) fn note_proof(&mut self, node: NodeId, is_durable: bool) {
        if !is_durable && !self.unproven.contains(&node) {
            self.unproven.push(node);
        }
    }

    /// Stores the merged record locally: as a replica on an owner, or as a hint on a fallback.
    fn confirm_here(&mut self, turn: &mut Turn<'_>, merged: EncodedSet) {
        let (me, Place { key, owners, .. }) = (turn.me, &self.read.place);
        if owners.contains(&me) {
            give(turn, me, key, &merged, (Way::ReadRepair, self.deadline_ns));
        } else {
            let (token, key) = (turn.token, key.clone().in_space(Space::Hinted));
            let hint = Some(Hint { targets: self.owners.all().to_vec(), spare: false });
            let write = StoreWrite::Merge { set: merged.clone() };
            turn.store(StoreRequest::Write { token, key, hint, write });
        }
        let copies = Quorum::new(1, &[me], |_| true);
        (self.phase, self.confirmed) = (Phase::Confirming, Some((merged, copies)));
    }

    /// Starts hinted handoff if this get has stored a hint.
    pub(super) fn hand_over_kept(&self, turn: &mut Turn<'_>) {
        if self.confirmed.is_some() && !self.owners.has(turn.me) {
            turn.hinted(&self.owners.all());
        }
    }

    pub(super) fn confirmed_at(&mut self, turn: &mut Turn<'_>, node: NodeId) {
        let first = self.confirmed.as_mut().filter(|(_, copies)| copies.awaits(node));
        if let Some((merged, copies)) = first {
            copies.count(node);
            // A fallback has stored a hint. Read repair would give it a replica that nothing removes.
            if self.owners.has(node) {
                self.holdings.was_given(node, merged);
            }
        }
        self.check_copies(turn);
    }

    pub(super) fn unconfirmed_at(&mut self, turn: &mut Turn<'_>, node: NodeId, cause: OwnerCause) {
        if let Some((_, copies)) = &mut self.confirmed {
            copies.fail(node, cause);
        }
        self.check_copies(turn);
    }

    fn check_copies(&mut self, turn: &mut Turn<'_>) {
        let Some((merged, copies)) = &self.confirmed else { return };
        if self.is_answered() {
            return;
        }
        if copies.is_reached() {
            let merged = merged.clone();
            self.succeed(turn, Some(&merged));
        } else if !copies.is_reachable() {
            self.fail(turn);
        }
    }
}
