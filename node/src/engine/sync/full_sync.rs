//! A full sync: this node's part of the proof that a write has not been left with one copy by the loss of another node's disk.
//!
//! A rebuild restores only what other owners have. If the lost disk held a hint, or the other copy of a write is a hint, the write stays
//! one copy short until hinted handoff and anti-entropy have spread it. In a full sync, a node delivers all its hints, and then completes a
//! new exchange with each peer for which it is the initiator. A node with a new disk requests that from every member, twice: the second
//! round spreads the hints that the first has delivered (`bulk/maintenance/startup.rs`).

use kvorum_protocol::message::TaskKind;
use kvorum_store::Now;

use crate::engine::Engine;
use crate::engine::effect::Effect;
use crate::engine::planted::Planted;

/// The latest request. It replaces earlier ones, because it covers them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FullSync {
    number: u64,
    /// The epoch in which the hints were delivered and the exchanges have begun.
    exchanging_in: Option<u64>,
}

impl Engine {
    pub(crate) fn request_full_sync(&mut self, number: u64) {
        self.full_sync = Some(FullSync { number, exchanging_in: None });
    }

    pub(crate) fn advance_full_sync(&mut self, now: Now) {
        let Some(FullSync { number, exchanging_in }) = self.full_sync else { return };
        let epoch = self.view.epoch.number;
        if exchanging_in != Some(epoch) {
            if !self.can_begin_exchanges() {
                return;
            }
            self.full_sync = Some(FullSync { number, exchanging_in: Some(epoch) });
            self.anti_entropy.require_exchanges(now, self.me, &self.view);
        }
        let skips_exchanges = Planted::FullSyncSkipsExchanges.is_armed(self.options.planted);
        if !self.anti_entropy.has_required_exchanges() || skips_exchanges {
            self.full_sync = None;
            self.effects.push_back(Effect::FullySynced(number));
        }
    }

    /// Whether all hints are delivered, and no rebuild runs. A delivery runs for as long as its owner is up and may have an intact hint
    /// here. A layout change hands over the other hints.
    fn can_begin_exchanges(&self) -> bool {
        let epoch = &self.view.epoch;
        let mut owners = epoch.layout.members().iter().map(|member| member.id);
        let reaches_all =
            owners.all(|it| it == self.me || epoch.gone.contains(&it) || self.peers.is_up(it));
        let is_delivering = self.hint_deliveries.values().any(|token| self.machines.has(*token))
            && !Planted::FullSyncSkipsHints.is_armed(self.options.planted);
        // Exchanges wait for this node's rebuild.
        reaches_all
            && epoch.is_resting()
            && !self.scheduler.is_paused(TaskKind::Hints)
            && !is_delivering
            && !self.rebuild.is_rebuilding()
    }
}
