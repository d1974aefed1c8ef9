//! One pass over the local store: hands over the misplaced hints, and then divides the partitions among concurrent scans.

use kvorum_protocol::{RecordKey, Space};
use kvorum_ring::NodeId;
use kvorum_store::{StoreEvent, StoreRequest};

use crate::engine::cluster::quorum::Owners;
use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::replica::wrong_place;
use crate::engine::sync::rebalance::Rebalancing;
use crate::engine::sync::rebalance::record::{Handovers, RecordHandover, covered_lost_owners};
use crate::engine::sync::rebalance::scan::PartitionScan;
use crate::limits;

#[derive(Clone)]
enum Phase {
    /// The next page of hints begins after this key.
    Hints(Option<RecordKey>),
    /// The last page of hints is being handed over.
    LastHints,
    /// This many scans are running.
    Scanning(usize),
}

#[derive(Clone)]
pub(super) struct HandoverPass {
    /// This pass completes the node's part of the layout change if it leaves nothing behind.
    is_migration: bool,
    phase: Phase,
    handovers: Handovers,
    /// A hint with unknown targets remains.
    is_unsure: bool,
}

impl HandoverPass {
    /// Without `is_migration`, the pass scans only hints.
    pub(super) fn new(is_migration: bool) -> HandoverPass {
        let (phase, handovers) = (Phase::Hints(None), Handovers::default());
        HandoverPass { is_migration, phase, handovers, is_unsure: false }
    }

    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.is_behind() {
            // A child has learnt of the new epoch first.
            return self.on_epoch(turn);
        }
        if !self.handovers.run(turn) {
            return Progress::Waiting;
        }
        turn.alarm_ns = None;
        match self.phase.clone() {
            Phase::Hints(after) => {
                let limit = turn.shrink.size(limits::HINT_PAGE);
                turn.store(StoreRequest::AllHints { token: turn.token, after, limit });
                Progress::Waiting
            }
            Phase::LastHints if self.is_migration => self.start_scans(turn),
            Phase::LastHints | Phase::Scanning(0) => self.end(turn),
            Phase::Scanning(_) => Progress::Waiting,
        }
    }

    /// Scans all partitions that this node does not own, formerly owned ones first.
    fn start_scans(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (me, view) = (turn.me, turn.view);
        let others = view.partitions().filter(|of| !view.owns(me, of.0, of.1));
        let (mut partitions, rest): (Vec<_>, Vec<_>) =
            others.partition(|of| view.has_owned(me, of.0, of.1));
        turn.rebalancing.write(self).progress = (0, partitions.len() as u64);
        partitions.extend(rest);
        let count = turn.shrink.size(limits::PARTITIONS_AT_ONCE).min(partitions.len());
        for index in 0..count {
            let share = partitions.iter().copied().skip(index).step_by(count).collect();
            turn.start(index, Kind::Background, Box::new(PartitionScan::new(share)));
        }
        self.phase = Phase::Scanning(count);
        self.proceed(turn)
    }

    fn end(&self, turn: &mut Turn<'_>) -> Progress {
        let has_left_some = self.handovers.has_left_some;
        if self.is_migration && !has_left_some {
            turn.epochs.write(self).finish(turn.view.epoch.since);
        }
        if has_left_some || self.is_unsure {
            let again_ns = turn.now.after_ms(turn.shrink.interval_ms(limits::STRAYS_REST_MS));
            turn.rebalancing.write(self).end(Some(again_ns));
        } else {
            turn.rebalancing.write(self).complete();
        }
        Progress::Done
    }

    fn handle_hints(
        &mut self,
        turn: &Turn<'_>,
        hints: Vec<(RecordKey, Vec<NodeId>)>,
        best_effort: &[RecordKey],
        more: bool,
    ) {
        self.phase = match hints.last().filter(|_| more) {
            Some((last, _)) => Phase::Hints(Some(last.clone())),
            None => Phase::LastHints,
        };
        for (key, targets) in hints {
            let owners = turn.view.owners(key.class, key.partition);
            let stands_in = turn.view.is_fallback(turn.me, key.class, key.partition);
            self.is_unsure |= targets.is_empty();
            // If all owners are gone, the hint waits for their replacements.
            if owners.is_empty() || stands_in && targets.iter().all(|it| owners.contains(it)) {
                continue;
            }
            // The hint's target is the lost owner, or a former owner whose successor is lost. Either way no owner can take this copy.
            if best_effort.binary_search(&key).is_err()
                && targets.iter().any(|it| !owners.contains(it))
                && !covered_lost_owners(turn, &key).is_empty()
            {
                self.handovers.waiting.push_back(RecordHandover::keeping(key, owners));
                continue;
            }
            let to = match owners.contains(&turn.me) {
                _ if Planted::DropsForeignHints.is_armed(turn.planted) => Owners::new(),
                // The hint becomes this node's replica, so no copy is lost. Anti-entropy updates the other owners.
                true => Owners::from(&[turn.me]),
                false => owners,
            };
            self.handovers.waiting.push_back(RecordHandover::new(key, to));
        }
    }
}

impl Writes<Epochs> for HandoverPass {}
impl Writes<Rebalancing> for HandoverPass {}

impl Machine for HandoverPass {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.is_migration {
            turn.rebalancing.write(self).progress = (0, 0);
        }
        self.proceed(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::AllHints { hints, best_effort, more, awaited, .. } => {
                let spaces = [Space::Owned, Space::Hinted];
                let is_misplaced = |key| wrong_place(turn.me, turn.view, key, &spaces).is_some();
                self.handovers.has_left_some |= awaited.iter().any(is_misplaced);
                self.handle_hints(turn, hints, &best_effort, more);
                self.proceed(turn)
            }
            StoreEvent::Refused { .. } => {
                turn.wake_at(turn.now.after_ms(limits::REBUILD_PAUSE_MS));
                Progress::Waiting
            }
            StoreEvent::Poisoned { .. } => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, index: usize, outcome: ChildOutcome) -> Progress {
        match &mut self.phase {
            Phase::Scanning(running) => {
                *running -= 1;
                self.handovers.has_left_some |= outcome != ChildOutcome::Done;
            }
            Phase::Hints(_) | Phase::LastHints => self.handovers.end(turn, index, &outcome),
        }
        self.proceed(turn)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.rebalancing.write(self).end(None);
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        // A pass over hints holds only their keys.
        self.is_migration
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }
}
