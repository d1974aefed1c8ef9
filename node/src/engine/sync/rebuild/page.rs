//! The source's side of a rebuild or streaming: returns a page of the records that the requester lacks.

use bytes::Bytes;
use kvorum_antientropy::{Answer, Refusal, walk};
use kvorum_protocol::message::TaskKind;
use kvorum_protocol::{EncodedSet, RecordKey, Run};
use kvorum_store::{RecordsRange, StoreEvent, StoreRefusal, StoreRequest};

use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::planted::Planted;
use crate::engine::sync::anti_entropy::answer::Asker;
use crate::engine::sync::anti_entropy::check_shared;
use crate::limits;

/// Serves one page.
///
/// The requester throttles by its own client load, and cannot see this node's. So the page is throttled here too. The requester asks for
/// the next page only after it has received this one.
#[derive(Clone)]
pub(crate) struct RebuildPage {
    asker: Asker,
    range: RecordsRange,
    /// The requester's anti-entropy scope, which must equal this node's.
    scope: u64,
    /// The encoded list of the records that the requester already has.
    held: Bytes,
    /// Whether the store syncs before it reads the page.
    sync_first: bool,
    /// This node's own rebuild, if one was running when the request arrived. It may end before the page is sent.
    rebuild: Option<Run>,
    /// The page, and the cost of reading it in bytes.
    page: Option<(Answer, usize)>,
}

/// The cost of reading these records, in bytes to charge to the scheduler.
pub(crate) fn effort(records: &[(RecordKey, EncodedSet)]) -> usize {
    records.iter().map(|(_, set)| set.encoded().len() + limits::LOOKUP_BYTES).sum()
}

/// The task kind under which pages are scheduled.
fn kind(turn: &Turn<'_>) -> TaskKind {
    if turn.view.epoch.target().is_some() { TaskKind::Moves } else { TaskKind::Refills }
}

impl RebuildPage {
    pub(crate) fn new(
        asker: Asker,
        range: RecordsRange,
        scope: u64,
        held: Bytes,
        sync_first: bool,
    ) -> RebuildPage {
        RebuildPage { asker, range, scope, held, sync_first, rebuild: None, page: None }
    }

    fn read(&self, turn: &mut Turn<'_>) -> Progress {
        turn.store(StoreRequest::Records { token: turn.token, range: self.range.clone() });
        Progress::Waiting
    }

    /// Sends the page. A large page first waits for the background scheduler.
    fn send_page(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some((answer, bytes)) = self.page.take() else { return Progress::Waiting };
        if turn.is_step(bytes) {
            if let Err(at_ns) = turn.begin_step(kind(turn), Some(self.asker.node)) {
                self.page = Some((answer, bytes));
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            turn.charge(kind(turn), bytes);
        }
        self.asker.answer(turn, answer)
    }
}

impl Machine for RebuildPage {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let partition = (self.range.class, self.range.partition);
        let asker = self.asker.node;
        // A former owner still stores the records that it has not handed over.
        let has_owned = turn.view.has_owned(turn.me, partition.0, partition.1);
        let both = (if has_owned { asker } else { turn.me }, asker);
        if let Err(reason) = check_shared(turn.view, both, partition, self.scope) {
            return self.asker.refuse(turn, reason);
        }
        if turn.scheduler.is_paused(kind(turn)) {
            return self.asker.refuse(turn, Refusal::Busy);
        }
        self.rebuild = turn.rebuild.run;
        if !self.sync_first {
            return self.read(turn);
        }
        turn.store(StoreRequest::Sync { token: turn.token });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let reason = match event {
            StoreEvent::Durable { .. } => return self.read(turn),
            StoreEvent::Records { result: Ok(page), .. } => {
                let bytes = effort(&page.records);
                if let Some(records) = walk::lacking(page.records, &self.held) {
                    let rebuild = turn.rebuild.run.or(self.rebuild).map(|run| run.0);
                    let through = match turn.has_planted(Planted::SkipsBehindShortPage) {
                        true => self.range.through.clone(),
                        false => page.through,
                    };
                    self.page = Some((Answer::Records { records, through, rebuild }, bytes));
                    return self.send_page(turn);
                }
                Refusal::Damaged
            }
            StoreEvent::Records { result: Err(_), .. } => Refusal::Damaged,
            StoreEvent::Refused { reason: StoreRefusal::Closing, .. } => Refusal::Stopping,
            StoreEvent::Refused { .. } => Refusal::Overloaded,
            StoreEvent::Poisoned { .. } => return Progress::Done,
            _ => return Progress::Waiting,
        };
        self.asker.refuse(turn, reason)
    }

    fn carries_records(&self) -> bool {
        // Tombstone GC waits for the requester's walk instead.
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.send_page(turn)
    }
}
