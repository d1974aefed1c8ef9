//! Verifies the checksums of a new owner's whole log at the start of a handover.
//!
//! Records that were streamed in log order are not adjacent by partition, so verifying each offered one would cost a random read. One
//! sequential read replaces those. If it finds any damage, the offered records are verified one by one after all.

use kvorum_antientropy::stream::{LogPosition, LogRange, PartitionSet};
use kvorum_protocol::message::TaskKind;
use kvorum_store::{Now, StoreEvent, StoreRequest};

use crate::engine::Engine;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::sync::rebalance::Rebalancing;
use crate::engine::sync::rebuild::page::log_effort;
use crate::limits;

/// Concurrent reads: as many as the store runs.
const SHARES: u32 = kvorum_store::limits::LIST_JOBS as u32;

/// What is known about the local log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verification {
    /// This many shares of the log are still being read.
    Running(u32),
    Intact,
    Damaged,
}

impl Rebalancing {
    /// The verification that was started in this epoch.
    pub(super) fn verification(&self, epoch: u64) -> Option<Verification> {
        self.verification.filter(|(of, _)| *of == epoch).map(|(_, state)| state)
    }
}

impl Engine {
    /// Starts this epoch's verification, if the node has streamed records.
    pub(super) fn verify_log(&mut self, now: Now) {
        let epoch = self.view.epoch.number;
        if self.rebuild.has_streamed() && self.rebalancing.verification(epoch).is_none() {
            self.rebalancing.verification = Some((epoch, Verification::Running(SHARES)));
            for share in 0..SHARES {
                let verifier = LogVerifier { share, from: None, owed: 0 };
                self.start(now, Box::new(verifier), None, Kind::Background);
            }
        }
    }
}

/// Reads one share of the log.
#[derive(Clone)]
struct LogVerifier {
    share: u32,
    from: Option<LogPosition>,
    /// Bytes of work that have not been paid to the scheduler yet.
    owed: usize,
}

impl Writes<Rebalancing> for LogVerifier {}

impl Machine for LogVerifier {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let range = LogRange {
            partitions: PartitionSet::default(),
            share: self.share,
            shares: SHARES,
            from: self.from,
        };
        match turn.pay((TaskKind::Moves, None), &mut self.owed) {
            Ok(()) => turn.store(StoreRequest::Log { token: turn.token, range }),
            Err(at_ns) => turn.wake_at(at_ns),
        }
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let Some(Verification::Running(shares)) = turn.rebalancing.verification(turn.epoch) else {
            return Progress::Done;
        };
        let result = match event {
            StoreEvent::Log { page, .. } if page.is_damaged => Verification::Damaged,
            StoreEvent::Log { page, .. } if page.next.is_none() => match shares {
                1 => Verification::Intact,
                _ => Verification::Running(shares - 1),
            },
            StoreEvent::Log { page, .. } => {
                (self.from, self.owed) = (page.next, self.owed + log_effort(&page));
                return self.start(turn);
            }
            StoreEvent::Refused { .. } => {
                turn.wake_at(turn.now.after_ms(limits::REBUILD_PAUSE_MS));
                return Progress::Waiting;
            }
            _ => Verification::Damaged,
        };
        turn.rebalancing.write(self).verification = Some((turn.epoch, result));
        Progress::Done
    }

    fn on_epoch(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.start(turn)
    }
}
