//! Sloppy quorum: sends hints to fallbacks in place of the owners that lack a write.
//!
//! A fallback's copy costs a later handoff, so fallbacks are used as late as possible:
//!
//! - when fewer than W owners are reachable;
//! - for silent owners, after a quarter of the write's time; if a fallback is silent too, again after a quarter of the remainder;
//! - at once, if a fallback coordinates because all owners are silent;
//! - at the end, for the owners that lack the write. The client does not wait for these hints.
//!
//! An owner that has since acknowledged another write is slow, not down. Replacing every slow owner would add load to an overloaded
//! cluster, so a node's writes share a small budget for that. An owner that reports overload is never replaced.

use kvorum_protocol::Space;
use kvorum_protocol::message::OwnerCause;

use super::{Applied, Phase, Put};
use crate::engine::cluster::quorum::Owners;
use crate::engine::kernel::machine::{Progress, Turn, remaining_ms};
use crate::limits;
use crate::peer_message::{PeerHold, PeerMessage};

impl Put {
    /// Whether enough owners and fallbacks are reachable for W.
    pub(super) fn could_reach(&self, turn: &Turn<'_>) -> bool {
        self.copies.owners_suffice() || self.copies.could_reach(self.further_fallbacks(turn))
    }

    /// The number of other fallbacks whose copies could count.
    pub(super) fn further_fallbacks(&self, turn: &Turn<'_>) -> usize {
        let key = &self.write.place.key;
        let fallbacks = turn.view.fallbacks(key.class, key.partition);
        let others = fallbacks.iter().filter(|node| **node != turn.me && turn.reaches(**node));
        self.copies.further_machines(turn.me, others.copied())
    }

    /// When to check for silent owners.
    pub(super) fn patience_ns(&self, turn: &Turn<'_>) -> u64 {
        let key = &self.write.place.key;
        if !turn.view.has_fallbacks(key.class, key.partition) {
            return self.deadline_ns;
        }
        let now_ns = turn.now.mono_ns;
        now_ns + self.deadline_ns.saturating_sub(now_ns) / limits::STAND_IN_SHARE
    }

    /// Replaces owners that have been silent for too long with fallbacks.
    pub(super) fn handle_timeout(&mut self, turn: &mut Turn<'_>) -> Progress {
        let again_ns = self.patience_ns(turn).max(turn.now.after_ms(limits::STAND_IN_AGAIN_MS));
        turn.wake_at(again_ns.min(self.deadline_ns));
        let Phase::Replicating(Applied { sent_ns, .. }) = self.phase else {
            return Progress::Waiting;
        };
        if self.copies.is_reached() {
            // The reply was delayed only for the session.
            return self.advance(turn);
        }
        if !self.copies.counts_fallbacks() {
            return Progress::Waiting;
        }
        for owner in self.copies.owners().awaited() {
            if self.silent.contains(&owner) {
                continue;
            }
            let is_slow = turn.peers.has_acknowledged_after(owner, sent_ns);
            if !is_slow || turn.peers.write(self).spend_stand_in() {
                self.silent.push(owner);
            } else {
                turn.stats.slow_owners_spared += 1;
            }
        }
        self.copies.handle_timeout();
        self.advance(turn)
    }

    /// Uses fallbacks if too few owners are left, or some are silent.
    pub(super) fn replace_missing(&mut self, turn: &mut Turn<'_>) {
        let is_needed = !self.copies.owners_suffice() || !self.silent.is_empty();
        if self.copies.counts_fallbacks() && is_needed {
            let mut missing = self.away();
            let awaited = self.copies.owners().awaited();
            missing.extend(awaited.into_iter().filter(|owner| self.silent.contains(owner)));
            self.assign_fallbacks(turn, &missing);
        }
    }

    /// The owners that are down, timed out or cannot write. Overloaded owners are not included.
    pub(super) fn away(&self) -> Owners {
        let is_away = |cause: OwnerCause| {
            matches!(
                cause,
                OwnerCause::Unreachable
                    | OwnerCause::TimedOut
                    | OwnerCause::Stopping
                    | OwnerCause::DiskFull
                    | OwnerCause::Refilling
            )
        };
        let failures = self.copies.owners().failures();
        failures.iter().filter(|one| is_away(one.cause)).map(|one| one.node).collect()
    }

    /// Sends hints for these owners to fallbacks.
    pub(super) fn assign_fallbacks(&mut self, turn: &mut Turn<'_>, missing: &Owners) {
        let Phase::Replicating(Applied { set, .. }) = &self.phase else { return };
        let (view, me, place) = (turn.view, turn.me, &self.write.place);
        let spare = self.copies.has_enough_owners();
        let calls = self.copies.assign_fallbacks(
            missing,
            || view.fallbacks(place.key.class, place.key.partition),
            |node| node != me && turn.reaches(node),
        );
        // The request's deadline may have passed.
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns).max(limits::REPAIR_DEADLINE_MS);
        for (node, targets) in calls {
            let (key, set) = (place.key.clone().in_space(Space::Hinted), set.clone());
            let held = Box::new(PeerHold { key, set, targets, spare });
            turn.stats.called_in += 1;
            turn.send(node, PeerMessage::Hold { held, deadline_ms });
        }
    }

    /// Remembers the key for catch-up, if no fallback can take a hint. An owner with a full disk would only refuse it again.
    pub(super) fn note_missed(&self, turn: &mut Turn<'_>, away: &Owners) {
        let Phase::Replicating(Applied { set, .. }) = &self.phase else { return };
        let key = &self.write.place.key;
        if turn.view.fallbacks(key.class, key.partition).iter().any(|it| turn.reaches(*it)) {
            return;
        }
        for failure in self.copies.owners().failures() {
            let is_away = away.contains(&failure.node) && failure.cause != OwnerCause::DiskFull;
            if is_away && failure.node != turn.me {
                turn.anti_entropy.write(self).note_missed(failure.node, key, set);
            }
        }
    }

    /// Starts hinted handoff if this phase may have stored a hint. Only handoff removes it, even for owners that have the write.
    pub(super) fn hand_off(&self, turn: &mut Turn<'_>) {
        if matches!(self.phase, Phase::Searching | Phase::Replicating(_)) && !self.is_owner(turn) {
            turn.hinted(&self.copies.owners().all());
        }
    }
}
