//! Digest reads: replicas are usually equal, so only the local record is read in full, and the other owners send digests.

use kvorum_protocol::message::OwnerCause;
use kvorum_ring::NodeId;

use super::{EarlyDigest, Get, Own};
use crate::engine::kernel::machine::{Turn, remaining_ms};
use crate::limits;
use crate::peer_message::{FetchOutcome, PeerMessage};

impl Get {
    /// A matching digest counts as a copy of the local record. Otherwise the owner's full record is fetched.
    pub(super) fn compare(&mut self, turn: &mut Turn<'_>, early: EarlyDigest) {
        let EarlyDigest { node, digest, rebuilding } = early;
        if !self.owners.awaits(node) || self.asked_whole.contains(&node) {
            return;
        }
        match &self.own {
            Own::Awaited => {
                if !self.has_early_digest(node) {
                    self.early_digests.push(early);
                }
            }
            Own::Holds(set) if set.digest() == digest => {
                let set = set.clone();
                turn.stats.digests_agreed += 1;
                self.receive(turn, node, FetchOutcome::Held { set }, rebuilding);
            }
            Own::Holds(_) => {
                turn.stats.digests_differed += 1;
                self.ask_whole(turn, node);
            }
            Own::Nothing => self.ask_whole(turn, node),
        }
    }

    pub(super) fn has_early_digest(&self, node: NodeId) -> bool {
        self.early_digests.iter().any(|early| early.node == node)
    }

    /// Compares the queued digests, after the local read has finished or timed out.
    pub(super) fn compare_with(&mut self, turn: &mut Turn<'_>, own: Own) {
        if !matches!(self.own, Own::Awaited) {
            return;
        }
        self.own = own;
        for early in std::mem::take(&mut self.early_digests) {
            self.compare(turn, early);
        }
    }

    /// Sets a timeout once only the local read is missing, so that other owners can serve the get if the local disk is slow.
    pub(super) fn watch_own(&mut self, turn: &mut Turn<'_>) {
        let is_last = matches!(self.own, Own::Awaited)
            && self.head.is_none()
            && !self.early_digests.is_empty()
            && self.owners.got() + self.early_digests.len() >= self.owners.needed();
        if is_last && !std::mem::replace(&mut self.watches_own, true) {
            let quarter_ms = remaining_ms(turn.now, self.deadline_ns) / 4;
            let patience_ms = match self.needs_only_head(turn) {
                true => {
                    quarter_ms.clamp(limits::OWN_READ_PATIENCE_MS, limits::OWN_HEAD_PATIENCE_MS)
                }
                false => limits::OWN_READ_PATIENCE_MS,
            };
            let patience_ns = turn.now.after_ms(patience_ms.into());
            turn.wake_at(patience_ns.min(self.deadline_ns));
        }
    }

    fn ask_whole(&mut self, turn: &mut Turn<'_>, node: NodeId) {
        if !turn.reaches(node) {
            return self.owners.fail(node, OwnerCause::Unreachable);
        }
        self.asked_whole.push(node);
        let key = self.read.place.key.clone();
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
    }
}
