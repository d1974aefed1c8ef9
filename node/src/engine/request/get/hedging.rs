//! Asks R owners first, and the others only if needed ("The Tail at Scale", Dean and Barroso 2013).
//!
//! Owners that are not asked stay pending in the quorum, so nothing is concluded about them. A sample of gets asks all owners at once,
//! which repairs the others and measures their latency. So do the gets that follow a delayed one, which bounds the share of delayed gets.

use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use super::{Asked, Get, Handover, Own, Read};
use crate::engine::kernel::machine::{Turn, remaining_ms};
use crate::limits;
use crate::peer_message::PeerMessage;

impl Get {
    /// Whether R equal replies are all that this get needs.
    fn may_keep_reserve(&self, turn: &Turn<'_>) -> bool {
        let Read { ref place, r, bucket_w, strict, .. } = self.read;
        // These gets must learn which owners hold their result durably.
        let counts_copies = strict || self.read.session.is_some();
        // Without overlapping quorums, a fixed choice of peers could miss the same write on every get.
        let depends_on_choice = r > 1 && r + bucket_w <= place.n();
        !(counts_copies || depends_on_choice)
            && turn.view.epoch.target().is_none()
            && self.owners.awaits(turn.me)
            && self.owners.possible() > r
    }

    /// Leaves out all but the R fastest owners, if this get may, and sets the timer for asking them.
    pub(super) fn keep_reserve(&mut self, turn: &mut Turn<'_>) {
        let now_ns = turn.now.mono_ns;
        if !turn.peers.spares_owners()
            || !self.may_keep_reserve(turn)
            || turn.peers.write(self).take_read_all(now_ns)
        {
            return;
        }
        let mut owners = self.owners.awaited();
        owners.sort_unstable_by_key(|&node| {
            (
                node != turn.me,
                turn.peers.is_silent(node, now_ns),
                turn.peers.recent_fetch_ns(node),
                node,
            )
        });
        let usual_ns = turn.peers.recent_fetch_ns(owners[self.read.r - 1]);
        let delay_ns = usual_ns
            .saturating_mul(limits::GET_HEDGE_LATENCIES)
            .max(limits::GET_HEDGE_MS * NS_PER_MS);
        // Most of the time until the deadline must remain for the reserve and the fallbacks.
        if delay_ns <= self.deadline_ns.saturating_sub(now_ns) / 4 {
            (self.asked, self.reserve) = (Asked::Quorum, owners[self.read.r..].into());
            turn.wake_at(now_ns + delay_ns);
        }
    }

    /// Whether an owner has failed, differs or is being rebuilt, or the local record has no value.
    pub(super) fn needs_reserve(&self, is_found: bool) -> bool {
        self.owners.possible() < self.read.r + self.reserve.len()
            || !(self.asked_whole.is_empty() && self.holdings.agree())
            || self.handover != Handover::None
            || !(is_found || matches!(self.own, Own::Awaited))
    }

    pub(super) fn ask_reserve(&mut self, turn: &mut Turn<'_>, asked: Asked) {
        self.asked = asked;
        turn.wake_at(self.deadline_ns);
        self.ask_owners(turn, |node| self.reserve.contains(node));
    }

    pub(super) fn ask_owners(&self, turn: &mut Turn<'_>, is_wanted: impl Fn(&NodeId) -> bool) {
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        for node in self.owners.awaited().into_iter().filter(is_wanted) {
            if node == turn.me {
                turn.store(self.own_read(turn));
            } else {
                let key = self.read.place.key.clone();
                turn.send(node, PeerMessage::Fetch { key, digest_only: true, deadline_ms });
            }
        }
    }
}
