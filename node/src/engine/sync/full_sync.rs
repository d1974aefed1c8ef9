//! A full sync: this node's part of the proof that a write has not been left with one copy by the loss of another node's disk.
//!
//! A rebuild restores only what other owners have. If the lost disk held a hint, or the other copy of a write is a hint, the write stays
//! one copy short until hinted handoff and anti-entropy have spread it. In a full sync, a node delivers all its hints, and then completes a
//! new exchange with each peer for which it is the initiator. A node with a new disk requests that from every member, twice: the second
//! round spreads the hints that the first has delivered (`bulk/maintenance/startup.rs`).
//!
//! Hints for a lost node go to the remaining owners instead. If a partition has fewer than two of those, only a hint can be a write's second
//! copy, and nothing restores a lost hint. The sync then waits until the lost nodes are replaced.

use std::collections::BTreeSet;

use kvorum_protocol::message::TaskKind;
use kvorum_store::Now;

use crate::engine::Engine;
use crate::engine::effect::Effect;
use crate::engine::planted::Planted;

/// The latest request. It replaces earlier ones, because it covers them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FullSync {
    number: u64,
    /// The epoch in which the stage was reached. The sync starts over in any other.
    epoch: u64,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Hinted handoff delivers the hints for the remaining members.
    Delivering,
    /// A partition has too few remaining owners for two copies, for a bucket in this revision of the catalog.
    AwaitingReplacement { revision: u64 },
    /// The hints for lost nodes go to the remaining owners, in the handover pass with this number or a later one.
    HandingOver { pass: u64 },
    /// Anti-entropy runs.
    Exchanging,
}

impl Engine {
    pub(crate) fn request_full_sync(&mut self, number: u64) {
        let epoch = self.view.epoch.number;
        self.full_sync = Some(FullSync { number, epoch, stage: Stage::Delivering });
    }

    pub(crate) fn advance_full_sync(&mut self, now: Now) {
        let Some(sync) = self.full_sync else { return };
        let epoch = self.view.epoch.number;
        let reached = match sync.stage {
            _ if sync.epoch != epoch => Stage::Delivering,
            // That bucket may have been deleted.
            Stage::AwaitingReplacement { revision }
                if revision != self.view.position().revision =>
            {
                Stage::Delivering
            }
            stage => stage,
        };
        let stage = match reached {
            Stage::Delivering if self.has_delivered_hints() => self.begin_handover(now),
            Stage::HandingOver { pass } if self.rebalancing.has_completed(pass) => {
                self.begin_exchanges(now)
            }
            unchanged => unchanged,
        };
        let has_exchanged = !self.anti_entropy.has_required_exchanges()
            || Planted::FullSyncSkipsExchanges.is_armed(self.options.planted);
        if matches!(stage, Stage::Exchanging) && has_exchanged {
            self.full_sync = None;
            self.effects.push_back(Effect::FullySynced(sync.number));
        } else {
            self.full_sync = Some(FullSync { epoch, stage, ..sync });
        }
    }

    /// Schedules the handover of the hints for lost nodes, or skips that stage if the layout has none.
    fn begin_handover(&mut self, now: Now) -> Stage {
        let (epoch, planted) = (&self.view.epoch, self.options.planted);
        // A layout keeps the classes of deleted buckets.
        let classes = BTreeSet::from_iter(self.view.live_buckets().map(|(_, bucket)| bucket.class));
        if classes.into_iter().any(|class| epoch.lacks_second_owner(class))
            && !Planted::FullSyncWithOneOwner.is_armed(planted)
        {
            return Stage::AwaitingReplacement { revision: self.view.position().revision };
        }
        if epoch.has_lost_member() && !Planted::FullSyncSkipsHandover.is_armed(planted) {
            self.rebalancing.schedule(now);
            return Stage::HandingOver { pass: self.rebalancing.next_pass() };
        }
        self.begin_exchanges(now)
    }

    fn begin_exchanges(&mut self, now: Now) -> Stage {
        self.anti_entropy.require_exchanges(now, self.me, &self.view);
        Stage::Exchanging
    }

    /// Whether all hints are delivered, and no rebuild runs. A delivery runs for as long as its owner is up and may have an intact hint
    /// here. A layout change hands over the other hints.
    fn has_delivered_hints(&self) -> bool {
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
