//! Keeps a restarted node from changing its records until it knows that it is still a member.
//!
//! The node may have been declared lost while it was down. Tombstone GC has then continued without it, so its records may have deleted
//! values, which a write would include in a new record. No member that knows of the loss is in the lost node's epoch. So the write waits
//! for a frame in that epoch, which it needs anyway if W is above 1. One with W = 1 does not wait, because it must succeed on a node that
//! is alone.

use kvorum_ring::NodeId;

use super::{Phase, Put};
use crate::engine::cluster::quorum::Owners;
use crate::engine::kernel::machine::{Progress, Turn};
use crate::limits;
use crate::peer_message::PeerMessage;

impl Put {
    /// Asks the key's other nodes for a reply, if the write has to wait for one. Returns whether it waits.
    pub(super) fn awaits_confirmation(&mut self, turn: &mut Turn<'_>) -> bool {
        let may_be_lost = turn.peers.has_started_with_records && !turn.peers.has_confirmed_epoch;
        if !may_be_lost || self.copies.needed() < 2 {
            return false;
        }
        let key = &self.write.place.key;
        let fallbacks = turn.view.fallbacks(key.class, key.partition);
        let can_confirm = |node: &NodeId| {
            *node != turn.me && turn.reaches(*node) && turn.view.layout().member(*node).is_some()
        };
        let others = self.write.place.owners.iter().chain(&fallbacks).copied();
        let asked: Owners = others.filter(can_confirm).collect();
        if asked.is_empty() {
            return false;
        }
        for node in asked {
            // Every release answers this, without reading its disk.
            turn.send(node, PeerMessage::AskClock);
        }
        turn.wake_at(turn.now.after_ms(limits::ASK_AGAIN_MS).min(self.deadline_ns));
        self.phase = Phase::Confirming;
        true
    }

    /// Mints if the epoch is confirmed by now. Otherwise it asks again, or fails if the write has become impossible.
    pub(super) fn resume(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.wake_at(self.patience_ns(turn));
        self.mint(turn)
    }
}
