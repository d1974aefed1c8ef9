//! The source's side of a rebuild or streaming: returns a page of the records that the requester lacks.

use bytes::Bytes;
use kvorum_antientropy::walk::Held;
use kvorum_antientropy::{Answer, Refusal};
use kvorum_protocol::Run;
use kvorum_protocol::message::TaskKind;
use kvorum_store::{Fetch, RecordsPage, RecordsRange, StoreEvent, StoreRefusal, StoreRequest};

use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::planted::Planted;
use crate::engine::sync::anti_entropy::answer::Asker;
use crate::engine::sync::anti_entropy::check_shared;
use crate::limits;

/// Serves one page.
///
/// The requester throttles by its own client load, and cannot see this node's. So the page is throttled here too. Each of its walks asks
/// for the next page only after it has received this one.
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

/// The cost of listing and reading a page, in bytes to pay to the scheduler.
pub(crate) fn effort(page: &RecordsPage) -> usize {
    limits::PAGE_COST_BYTES
        + page.read_bytes
        + page.records.len() * limits::LOOKUP_BYTES
        + page.digests.len() * limits::DIGEST_BYTES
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
        let Some(fetch) = Held::decode(&self.held).map(Fetch::Lacking) else {
            return self.asker.refuse(turn, Refusal::Damaged);
        };
        turn.store(StoreRequest::Records { token: turn.token, range: self.range.clone(), fetch });
        Progress::Waiting
    }

    /// Sends the page. A large page first waits for the background scheduler.
    fn send_page(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some((answer, mut owed)) = self.page.take() else { return Progress::Waiting };
        if let Err(at_ns) = turn.pay((kind(turn), Some(self.asker.node)), &mut owed) {
            self.page = Some((answer, owed));
            turn.wake_at(at_ns);
            return Progress::Waiting;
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
                let (owed, records) = (effort(&page), page.records);
                let rebuild = turn.rebuild.run.or(self.rebuild).map(|run| run.0);
                let through = match turn.has_planted(Planted::SkipsBehindShortPage) {
                    true => self.range.through.clone(),
                    false => page.through,
                };
                let floor = turn.epochs.kept().floor;
                self.page = Some((Answer::Records { records, through, rebuild, floor }, owed));
                return self.send_page(turn);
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
