//! The source's side of a rebuild or streaming: returns a page of the records that the requester lacks.
//!
//! A layout change gets no page in which a value is corrupt. If no other node had that value, its key would read as missing on the new
//! owners, and backups would copy that as a delete. The change waits until corruption repair or a client has written the key. A rebuild does
//! not wait, because a new disk is the remedy for a `consensus` key that cannot be written.

use kvorum_antientropy::stream::{LogRange, PartitionSet};
use kvorum_antientropy::walk::{ClassPartition, Held};
use kvorum_antientropy::{Answer, Question, Refusal};
use kvorum_protocol::Run;
use kvorum_protocol::message::TaskKind;
use kvorum_ring::NodeId;
use kvorum_store::{
    Fetch, LogPage, RecordsPage, RecordsRange, StoreEvent, StoreRefusal, StoreRequest,
};

use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::planted::Planted;
use crate::engine::sync::anti_entropy::answer::Asker;
use crate::engine::sync::anti_entropy::scope;
use crate::limits;

/// Serves one page.
///
/// The requester throttles by its own client load, and cannot see this node's. So the page is throttled here too. Each of its walks asks
/// for the next page only after it has received this one.
#[derive(Clone)]
pub(crate) struct RebuildPage {
    asker: Asker,
    /// A `Records` or `Log` question.
    question: Question,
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
        + (page.digests.len() + page.fingerprinted) * limits::DIGEST_BYTES
}

/// Like [`effort`], for a page in log order.
pub(crate) fn log_effort(page: &LogPage) -> usize {
    let records = page.records.iter().map(|(_, set)| set.encoded().len() + limits::LOOKUP_BYTES);
    limits::PAGE_COST_BYTES
        + (page.read_bytes / limits::SCANNED_PER_BYTE) as usize
        + records.sum::<usize>()
}

/// Whether the requester may read a partition here. A former owner still stores the records that it has not handed over.
fn is_shared(turn: &Turn<'_>, asker: NodeId, (class, partition): ClassPartition) -> bool {
    turn.view.owns(asker, class, partition) && is_stored(turn, (class, partition))
}

fn is_stored(turn: &Turn<'_>, (class, partition): ClassPartition) -> bool {
    turn.view.owns(turn.me, class, partition)
        || turn.view.has_owned(turn.me, class, partition)
        || turn.view.is_orphaned((class, partition))
}

/// Whether reading the whole log costs the disk less than reading each record of these partitions.
fn is_worth_streaming(turn: &Turn<'_>, partitions: &PartitionSet, page: &LogPage) -> bool {
    let stored = || turn.view.partitions().filter(|it| is_stored(turn, *it));
    let wanted = stored().filter(|it| partitions.contains(*it)).count() as u64;
    let records = page.keys.saturating_mul(wanted).div_ceil(stored().count().max(1) as u64);
    page.log_bytes / limits::SCANNED_PER_RECORD <= records
}

impl RebuildPage {
    pub(crate) fn new(asker: Asker, question: Question) -> RebuildPage {
        RebuildPage { asker, question, rebuild: None, page: None }
    }

    /// The task kind under which the page is scheduled. Older releases do not say whether they are being rebuilt.
    fn kind(&self, turn: &Turn<'_>) -> TaskKind {
        match self.question {
            Question::Records { is_rebuild: false, .. }
            | Question::Log { is_rebuild: false, .. }
                if turn.view.epoch.target().is_some() =>
            {
                TaskKind::Moves
            }
            _ => TaskKind::Refills,
        }
    }

    fn check(&self, turn: &Turn<'_>) -> Result<(), Refusal> {
        match self.question {
            Question::Records { scope: theirs, .. } | Question::Log { scope: theirs, .. }
                if theirs != scope(turn.view) =>
            {
                Err(Refusal::OtherScope)
            }
            Question::Records { class, partition, .. }
                if !is_shared(turn, self.asker.node, (class, partition)) =>
            {
                Err(Refusal::NotShared)
            }
            _ if turn.scheduler.is_paused(self.kind(turn)) => Err(Refusal::Busy),
            _ => Ok(()),
        }
    }

    fn read(&self, turn: &mut Turn<'_>) -> Progress {
        let token = turn.token;
        let request = match self.question.clone() {
            Question::Records { class, partition, after, through, held, ahead, .. } => {
                let range = RecordsRange { class, partition, after, through };
                let shared =
                    ahead.into_iter().take_while(|it| is_shared(turn, self.asker.node, *it));
                let ahead = shared.take(turn.rebuild.partitions_ahead()).collect();
                let fetch = Held::decode(&held).map(Fetch::Lacking);
                fetch.map(|fetch| StoreRequest::Records { token, range, fetch, ahead })
            }
            Question::Log { range, .. } => Some(StoreRequest::Log { token, range }),
            _ => None,
        };
        let Some(request) = request else { return self.asker.refuse(turn, Refusal::Damaged) };
        turn.store(request);
        Progress::Waiting
    }

    /// Whether a layout change relies on this node for the page's records.
    fn is_for_new_layout(&self, turn: &Turn<'_>) -> bool {
        let Question::Records { class, partition, is_rebuild, .. } = self.question else {
            return false;
        };
        let serving = turn.view.replica_sets(class, partition).serving;
        let rebuilds_old_owner = is_rebuild && serving.contains(&self.asker.node);
        turn.view.epoch.target().is_some() && serving.contains(&turn.me) && !rebuilds_old_owner
    }

    fn on_records(&mut self, turn: &mut Turn<'_>, mut page: RecordsPage) -> Progress {
        page.damaged_values.retain(|key| !turn.is_leftover(key));
        if page.damaged_values.is_empty() || !self.is_for_new_layout(turn) {
            self.page = Some(self.records_answer(turn, page));
            return self.send_page(turn);
        }
        // A failed read starts corruption repair, and makes the status name the key.
        for key in page.damaged_values {
            turn.store(StoreRequest::Read { token: turn.token, key });
        }
        self.asker.refuse(turn, Refusal::Damaged)
    }

    fn records_answer(&self, turn: &Turn<'_>, page: RecordsPage) -> (Answer, usize) {
        let (owed, records) = (effort(&page), page.records);
        let rebuild = turn.rebuild.run.or(self.rebuild).map(|run| run.0);
        let through = match &self.question {
            Question::Records { through, .. }
                if Planted::SkipsBehindShortPage.is_armed(turn.planted) =>
            {
                through.clone()
            }
            _ => page.through,
        };
        let floor = turn.epochs.kept().floor;
        let fingerprints = turn.rebuild.streams.is_enabled().then_some(page.fingerprints);
        (Answer::Records { records, through, rebuild, floor, fingerprints }, owed)
    }

    fn log_answer(&self, turn: &Turn<'_>, mut page: LogPage) -> (Answer, usize) {
        if let Question::Log { range: LogRange { from: None, partitions, .. }, .. } = &self.question
            && !is_worth_streaming(turn, partitions, &page)
        {
            page.next = None;
        }
        let owed = log_effort(&page);
        let LogPage { mut records, next, read_bytes, log_bytes, .. } = page;
        records.retain(|(key, _)| is_stored(turn, (key.class, key.partition)));
        (Answer::Log { records, next, read_bytes, log_bytes }, owed)
    }

    /// Sends the page. A large page first waits for the background scheduler.
    fn send_page(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some((answer, mut owed)) = self.page.take() else { return Progress::Waiting };
        if let Err(at_ns) = turn.pay((self.kind(turn), Some(self.asker.node)), &mut owed) {
            self.page = Some((answer, owed));
            turn.wake_at(at_ns);
            return Progress::Waiting;
        }
        self.asker.answer(turn, answer)
    }
}

impl Machine for RebuildPage {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Err(reason) = self.check(turn) {
            return self.asker.refuse(turn, reason);
        }
        self.rebuild = turn.rebuild.run;
        if !matches!(self.question, Question::Records { sync_first: true, .. }) {
            return self.read(turn);
        }
        turn.store(StoreRequest::Sync { token: turn.token });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let reason = match event {
            StoreEvent::Durable { .. } => return self.read(turn),
            StoreEvent::Records { result: Ok(page), .. } => return self.on_records(turn, page),
            StoreEvent::Log { page, .. } => {
                self.page = Some(self.log_answer(turn, page));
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
