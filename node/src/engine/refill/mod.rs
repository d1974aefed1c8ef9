//! Refill: a node that lost records, and cannot tell which, reads everything that the other owners of its partitions hold.
//!
//! Until that is complete, its "no record" counts for no quorum, or a damaged log would hide acknowledged writes. The store reports the
//! loss, again at every start until the refill has ended.
//!
//! ```text
//!   RefillWalk     one for each other owner, through all partitions that both own (its steps are [`kvorum_antientropy::Walk`])
//!     ├─ RefillPage     at that owner: reads a page of records, and returns those that the asking node lacks
//!     └─ RefillRecord   merges one of them here
//!   RefillEnd      after the last walk: tells the store that its absences count again
//! ```
//!
//! *Every* other owner is read, each at its own pace. The walk with an owner that is away continues from the same place when it is
//! back. Each loss starts a new run of the store and restarts all walks; the end of an earlier run is ignored. A restart begins them
//! anew, too, but transfers only what is still lacking.
//!
//! No exchange runs with an owner whose walk has not ended: it would transfer the same records again. Two owners may refill from each
//! other at the same time. What both have lost comes from the other owners.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_antientropy::{Answer, Refusal, Walk, WalkStep, walk};
use kvorum_protocol::message::{Happened, Nothing, Response, TaskKind, Way};
use kvorum_protocol::{EncodedSet, RecordKey, Run, Space};
use kvorum_ring::NodeId;
use kvorum_store::{Now, RecordsRange, StoreEvent, StoreRefusal, StoreRequest};

use crate::engine::Engine;
use crate::engine::exchange::answer::Asker;
use crate::engine::exchange::{check_shared, scope};
use crate::engine::machine::{Machine, Progress, Turn};
use crate::engine::machines::Kind;
use crate::engine::planted::Planted;
use crate::engine::replica::wrong_place;
use crate::engine::view::{ClassPartition, ClusterView};
use crate::limits;
use crate::peer_message::PeerMessage;

impl Engine {
    /// The store lost records, and cannot tell which.
    pub(super) fn begin_refilling(&mut self, now: Now, run: Run) {
        self.refill.begin(now, run, (self.me, &self.view), &self.peers.all_up());
    }

    /// Starts the walks that are due, and ends the refill after the last.
    pub(super) fn start_refill(&mut self, now: Now) {
        while let Some(due) = self.refill.take_due(now) {
            self.start(now, Box::new(RefillWalk::new(due)), None, Kind::Exchange);
        }
        let is_early = Planted::RefilledByOne.is_armed(self.options.planted);
        if let Some(run) = self.refill.take_end(is_early) {
            self.start(now, Box::new(RefillEnd { run }), None, Kind::Exchange);
        }
    }
}

/// Where the walk with one owner stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WalkState {
    /// The owner is down.
    Away,
    /// It starts or resumes at this time, in monotonic nanoseconds.
    Due(u64),
    Running,
    /// Everything that the owner holds is here.
    Done,
}

/// The refill from one owner.
#[derive(Clone, Debug)]
struct OwnerRefill {
    state: WalkState,
    /// Where the walk resumes after a break. The pages before are here again, and later writes arrive as usual.
    walk: Walk,
}

/// A walk that is due.
#[derive(Clone, Debug)]
struct DueWalk {
    attempt: u64,
    peer: NodeId,
    walk: Walk,
}

/// The refill of this node, if there is one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refill {
    /// Counts the refills. Walks of an earlier loss or layout end.
    attempt: u64,
    /// The run of the store that began with the loss. `None` if there is no refill.
    run: Option<Run>,
    /// Of the layout by which partitions were assigned.
    scope: u64,
    others: BTreeMap<NodeId, OwnerRefill>,
    /// The store is being told that the refill has ended.
    is_ending: bool,
}

impl Refill {
    /// Records were lost.
    fn begin(&mut self, now: Now, run: Run, (me, view): (NodeId, &ClusterView), up: &[NodeId]) {
        let (shared, scope) = (with_others(view, me), scope(view));
        let count = shared.len().max(1);
        let others = shared.into_iter().enumerate().map(|(number, (node, mut places))| {
            // Each walk begins elsewhere, so that the owners seldom send the same records.
            let first = places.len() * number / count;
            places.rotate_left(first);
            let state =
                if up.contains(&node) { WalkState::Due(now.mono_ns) } else { WalkState::Away };
            (node, OwnerRefill { state, walk: Walk::new(scope, places.into()) })
        });
        let (attempt, others) = (self.attempt + 1, others.collect());
        *self = Refill { attempt, run: Some(run), scope, others, is_ending: false };
    }

    /// Starts anew if a new view assigns partitions differently.
    pub(crate) fn see(&mut self, now: Now, of: (NodeId, &ClusterView), up: &[NodeId]) {
        if let Some(run) = self.run.filter(|_| scope(of.1) != self.scope) {
            self.begin(now, run, of, up);
        }
    }

    /// Whether a walk of this attempt is to continue.
    fn is_current(&self, attempt: u64) -> bool {
        self.run.is_some() && self.attempt == attempt
    }

    /// Whether records that this owner holds may be lacking here.
    pub(crate) fn awaits(&self, node: NodeId) -> bool {
        self.others.get(&node).is_some_and(|owner| owner.state != WalkState::Done)
    }

    /// An owner is up.
    pub(crate) fn rise(&mut self, now: Now, node: NodeId) {
        if let Some(OwnerRefill { state: state @ WalkState::Away, .. }) = self.others.get_mut(&node)
        {
            *state = WalkState::Due(now.mono_ns);
        }
    }

    /// An owner is down. A running walk with it ends by itself.
    pub(crate) fn fall(&mut self, node: NodeId) {
        if let Some(OwnerRefill { state: state @ WalkState::Due(_), .. }) =
            self.others.get_mut(&node)
        {
            *state = WalkState::Away;
        }
    }

    /// When the next walk is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        let due = self.others.values().filter_map(|owner| match owner.state {
            WalkState::Due(at_ns) => Some(at_ns),
            _ => None,
        });
        due.min()
    }

    /// The next walk that is due, and counts as running from now on.
    fn take_due(&mut self, now: Now) -> Option<DueWalk> {
        let is_due =
            |state: WalkState| matches!(state, WalkState::Due(at_ns) if at_ns <= now.mono_ns);
        let (peer, owner) = self.others.iter_mut().find(|(_, owner)| is_due(owner.state))?;
        owner.state = WalkState::Running;
        Some(DueWalk { attempt: self.attempt, peer: *peer, walk: owner.walk.clone() })
    }

    /// Keeps the place at which a walk resumes.
    fn save(&mut self, peer: NodeId, walk: &Walk) {
        if let Some(owner) = self.others.get_mut(&peer) {
            owner.walk = walk.clone();
        }
    }

    /// A walk is complete.
    fn end_walk(&mut self, peer: NodeId) {
        if let Some(owner) = self.others.get_mut(&peer) {
            owner.state = WalkState::Done;
        }
    }

    /// A walk was broken off.
    fn break_off(&mut self, now: Now, peer: NodeId, is_up: bool) {
        if let Some(owner) = self.others.get_mut(&peer) {
            owner.state = match is_up {
                true => WalkState::Due(now.after_ms(limits::REFILL_REST_MS)),
                false => WalkState::Away,
            };
        }
    }

    /// Returns the run once, when all walks are complete. With `is_early`, a planted bug, one is enough.
    fn take_end(&mut self, is_early: bool) -> Option<Run> {
        let mut are_done = self.others.values().map(|owner| owner.state == WalkState::Done);
        let is_over = if is_early { are_done.any(|it| it) } else { are_done.all(|it| it) };
        let run = self.run.filter(|_| is_over && !self.is_ending)?;
        self.is_ending = true;
        Some(run)
    }

    /// The store has ended the refill.
    fn end(&mut self, run: Run) {
        if self.run == Some(run) {
            *self = Refill { attempt: self.attempt, ..Refill::default() };
        }
    }

    /// Owners that are down and still to be read, each with the number of partitions read and of all.
    pub(crate) fn away(&self) -> impl Iterator<Item = (NodeId, usize, usize)> {
        let away = self.others.iter().filter(|(_, owner)| owner.state == WalkState::Away);
        away.map(|(node, owner)| (*node, owner.walk.done(), owner.walk.total()))
    }

    /// Partitions that are still to be read, each counted once for every owner.
    pub(crate) fn left(&self) -> usize {
        let unfinished = self.others.values().filter(|owner| owner.state != WalkState::Done);
        unfinished.map(|owner| owner.walk.total() - owner.walk.done()).sum()
    }
}

/// The other owners of this node's partitions, ascending, each with the partitions that both own.
fn with_others(view: &ClusterView, me: NodeId) -> Vec<(NodeId, Vec<ClassPartition>)> {
    let mut others: BTreeMap<NodeId, Vec<ClassPartition>> = BTreeMap::new();
    for class in view.layout.classes() {
        for partition in view.layout.partitions().partitions() {
            let owners = view.owners(class.id(), partition);
            if owners.contains(&me) {
                for other in owners.into_iter().filter(|node| *node != me) {
                    others.entry(other).or_default().push((class.id(), partition));
                }
            }
        }
    }
    others.into_iter().collect()
}

/// What a walk is doing.
#[derive(Clone)]
enum WalkPhase {
    /// The store or the owner was asked for a page.
    Reading,
    /// Until the alarm. Then the page is read again.
    Pausing,
    /// Records that the owner sent are being merged.
    Merging { records: Vec<(RecordKey, EncodedSet)>, in_flight: usize },
}

/// Reads all partitions that this node and another owner both own, a page at a time.
#[derive(Clone)]
struct RefillWalk {
    attempt: u64,
    peer: NodeId,
    walk: Walk,
    phase: WalkPhase,
    /// The number of the last question. Answers to earlier ones are ignored.
    question: u32,
    /// Bytes read here for which no step was taken yet.
    read: usize,
}

impl RefillWalk {
    pub(crate) fn new(due: DueWalk) -> RefillWalk {
        let DueWalk { attempt, peer, walk } = due;
        RefillWalk { attempt, peer, walk, phase: WalkPhase::Reading, question: 0, read: 0 }
    }

    /// Does the next step of the walk.
    fn follow(&mut self, turn: &mut Turn<'_>, step: WalkStep) -> Progress {
        if !turn.refill.is_current(self.attempt) {
            return Progress::Done;
        }
        self.phase = WalkPhase::Reading;
        let token = turn.token;
        match step {
            WalkStep::Own(class, partition, after) => {
                self.tell_progress(turn);
                if let Err(at_ns) = self.pay(turn) {
                    return self.pause_until(turn, at_ns);
                }
                let range = RecordsRange { class, partition, after, through: None };
                turn.store(StoreRequest::Records { token, range });
                Progress::Waiting
            }
            WalkStep::Ask(question) => {
                self.question += 1;
                let (number, question) = (self.question, Box::new(question));
                turn.send(self.peer, PeerMessage::Ask { number, question });
                turn.wake_at(turn.now.after_ms(limits::REFILL_SILENCE_MS));
                Progress::Waiting
            }
            WalkStep::Take(records) => {
                self.phase = WalkPhase::Merging { records, in_flight: 0 };
                self.merge_more(turn)
            }
            WalkStep::End => {
                turn.refill.end_walk(self.peer);
                Progress::Done
            }
        }
    }

    fn tell_progress(&self, turn: &mut Turn<'_>) {
        turn.refill.save(self.peer, &self.walk);
        let (done, total) = (self.walk.done() as u64, self.walk.total() as u64);
        turn.scheduler.reach(turn.now, (TaskKind::Refills, Some(self.peer)), done, total);
    }

    /// Takes steps of background work for what was read here, or says when to ask again. Even if two owners hold the same, both read
    /// all of it.
    fn pay(&mut self, turn: &mut Turn<'_>) -> Result<(), u64> {
        let is_little = (self.read as u64) < limits::STEP_BYTES;
        if is_little && !turn.scheduler.is_paused(TaskKind::Refills) {
            return Ok(());
        }
        turn.begin_step(TaskKind::Refills, Some(self.peer))?;
        turn.charge(TaskKind::Refills, std::mem::take(&mut self.read));
        Ok(())
    }

    /// Merges as many records as may be in flight, and continues after the last.
    fn merge_more(&mut self, turn: &mut Turn<'_>) -> Progress {
        let WalkPhase::Merging { records, in_flight } = &mut self.phase else {
            return Progress::Waiting;
        };
        while *in_flight < limits::REFILL_RECORDS && !records.is_empty() {
            if let Err(at_ns) = turn.begin_step(TaskKind::Refills, Some(self.peer)) {
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            let Some((key, set)) = records.pop() else { break };
            turn.charge(TaskKind::Refills, set.encoded().len());
            *in_flight += 1;
            let record = RefillRecord { from: self.peer, key, set };
            turn.start(0, Kind::Exchange, Box::new(record));
        }
        if *in_flight > 0 {
            turn.wake_at(turn.now.after_ms(limits::EXCHANGE_PATIENCE_MS));
            return Progress::Waiting;
        }
        let step = self.walk.taken();
        self.follow(turn, step)
    }

    fn pause_until(&mut self, turn: &mut Turn<'_>, at_ns: u64) -> Progress {
        self.phase = WalkPhase::Pausing;
        turn.wake_at(at_ns);
        Progress::Waiting
    }

    /// This node or the owner is overloaded. The page is read again after a pause.
    fn pause(&mut self, turn: &mut Turn<'_>) -> Progress {
        let at_ns = turn.now.after_ms(limits::REFILL_REST_MS);
        self.pause_until(turn, at_ns)
    }

    /// The partition cannot be read completely, here or at the owner. The others come first.
    fn postpone(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.walk.postpone();
        self.pause(turn)
    }

    fn break_off(&self, turn: &mut Turn<'_>) -> Progress {
        if turn.refill.is_current(self.attempt) {
            let is_up = turn.reaches(self.peer);
            turn.refill.break_off(turn.now, self.peer, is_up);
        }
        Progress::Done
    }
}

impl Machine for RefillWalk {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let step = self.walk.go_on();
        self.follow(turn, step)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Records { result: Ok(page), .. } => {
                self.read += effort(&page.records);
                let step = self.walk.on_own(&page.records, page.through);
                self.follow(turn, step)
            }
            StoreEvent::Records { result: Err(_), .. } => self.postpone(turn),
            StoreEvent::Refused { .. } => self.pause(turn),
            StoreEvent::Poisoned { .. } => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let PeerMessage::Answered { number, answer, .. } = message else {
            return Progress::Waiting;
        };
        if from != self.peer || number != self.question {
            return Progress::Waiting;
        }
        // The same answer may arrive twice.
        self.question += 1;
        match *answer {
            Answer::Records { records, through } => {
                let step = self.walk.on_records(records, through);
                self.follow(turn, step)
            }
            Answer::Refused { reason: Refusal::Damaged } => self.postpone(turn),
            _ => self.pause(turn),
        }
    }

    /// A record has been merged.
    fn on_part(&mut self, turn: &mut Turn<'_>, _index: usize, _response: Response) -> Progress {
        if let WalkPhase::Merging { in_flight, .. } = &mut self.phase {
            *in_flight -= 1;
        }
        self.merge_more(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        // Records that have arrived are merged all the same.
        if node == self.peer { self.break_off(turn) } else { Progress::Waiting }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            WalkPhase::Reading => self.break_off(turn),
            WalkPhase::Merging { .. } => self.merge_more(turn),
            WalkPhase::Pausing => {
                let step = self.walk.go_on();
                self.follow(turn, step)
            }
        }
    }
}

/// A page of records for a node that refills.
///
/// That node takes its steps with its own clients in view, but not those of this one. So the page counts as background work here, too,
/// and is sent when the scheduler allows it. The next page is asked for only after that.
#[derive(Clone)]
pub(crate) struct RefillPage {
    asker: Asker,
    range: RecordsRange,
    /// The scope of the asking node.
    scope: u64,
    /// Its list of the records that it holds.
    held: Bytes,
    /// What was read, and how many bytes of work that was.
    page: Option<(Answer, usize)>,
}

/// The work of reading records, as bytes of a step.
fn effort(records: &[(RecordKey, EncodedSet)]) -> usize {
    records.iter().map(|(_, set)| set.encoded().len() + limits::LOOKUP_BYTES).sum()
}

impl RefillPage {
    pub(crate) fn new(asker: Asker, range: RecordsRange, scope: u64, held: Bytes) -> RefillPage {
        RefillPage { asker, range, scope, held, page: None }
    }

    /// Sends the page. A large one needs a step of background work.
    fn send_page(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some((answer, bytes)) = self.page.take() else { return Progress::Waiting };
        if bytes as u64 >= limits::STEP_BYTES {
            if let Err(at_ns) = turn.begin_step(TaskKind::Refills, Some(self.asker.node)) {
                self.page = Some((answer, bytes));
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            turn.charge(TaskKind::Refills, bytes);
        }
        self.asker.answer(turn, answer)
    }
}

impl Machine for RefillPage {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let partition = (self.range.class, self.range.partition);
        let both = (turn.me, self.asker.node);
        if let Err(reason) = check_shared(turn.view, both, partition, self.scope) {
            return self.asker.refuse(turn, reason);
        }
        if turn.scheduler.is_paused(TaskKind::Refills) {
            return self.asker.refuse(turn, Refusal::Busy);
        }
        turn.store(StoreRequest::Records { token: turn.token, range: self.range.clone() });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let reason = match event {
            StoreEvent::Records { result: Ok(page), .. } => {
                let bytes = effort(&page.records);
                if let Some(records) = walk::lacking(page.records, &self.held) {
                    self.page = Some((Answer::Records { records, through: page.through }, bytes));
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

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.send_page(turn)
    }
}

/// Merges one record that another owner holds.
#[derive(Clone)]
struct RefillRecord {
    from: NodeId,
    key: RecordKey,
    set: EncodedSet,
}

impl RefillRecord {
    fn merge(&self, turn: &mut Turn<'_>) -> Progress {
        turn.merge(self.key.clone(), self.set.clone());
        Progress::Waiting
    }

    fn end(&self, turn: &mut Turn<'_>) -> Progress {
        turn.answer(Response::Done(Nothing {}));
        Progress::Done
    }
}

impl Machine for RefillRecord {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        // The owner may have listed a key under a partition that it does not belong to.
        match wrong_place(turn.me, turn.view, &self.key, &[Space::Owned]) {
            Some(_) => self.end(turn),
            None => self.merge(turn),
        }
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Applied { set, changed: true, .. } => {
                turn.stats.refilled += 1;
                let live = set.live();
                let (from, way) = (self.from, Way::Exchange);
                turn.note(self.key.key_hash(), Happened::Merged { from, way, live });
                Progress::Waiting
            }
            StoreEvent::Durable { .. } => self.end(turn),
            // The merge would be too large. There is a record here, so the key does not count as absent.
            StoreEvent::Refused { reason: StoreRefusal::Oversized, .. } => self.end(turn),
            StoreEvent::Refused { .. } => {
                turn.wake_at(turn.now.after_ms(limits::REFILL_PAUSE_MS));
                Progress::Waiting
            }
            StoreEvent::Poisoned { .. } => self.end(turn),
            _ => Progress::Waiting,
        }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.merge(turn)
    }
}

/// Tells the store that everything has arrived.
#[derive(Clone)]
struct RefillEnd {
    run: Run,
}

impl Machine for RefillEnd {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.store(StoreRequest::EndRefilling { token: turn.token, run: self.run });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        if let StoreEvent::Refilled { is_over: true, .. } = event {
            turn.refill.end(self.run);
            turn.stats.refills += 1;
        }
        // If more was lost meanwhile, the store has reported it, and a new refill has begun.
        Progress::Done
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}

#[cfg(test)]
mod tests {
    use kvorum_antientropy::{Walk, WalkStep};
    use kvorum_protocol::Run;
    use kvorum_ring::{ClassId, NodeId, PartitionId};
    use kvorum_store::Now;

    use super::{OwnerRefill, Refill, WalkState};
    use crate::limits;

    const RUN: Run = Run(7);
    const ONE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    /// A refill from two owners, the first of which can be reached.
    fn refill() -> Refill {
        let places = (0..4).map(|number| (ClassId(0), PartitionId(number)));
        let owner = |state| OwnerRefill { state, walk: Walk::new(7, places.clone().collect()) };
        let others = [(ONE, owner(WalkState::Due(0))), (OTHER, owner(WalkState::Away))];
        Refill { attempt: 1, run: Some(RUN), others: others.into(), ..Refill::default() }
    }

    #[test]
    fn it_is_over_when_every_other_owner_was_gone_through() {
        let (mut refill, now) = (refill(), Now::default());
        let due = refill.take_due(now).unwrap();
        assert_eq!((due.peer, due.walk.done(), refill.next_ns()), (ONE, 0, None));
        refill.end_walk(ONE);
        assert_eq!((refill.awaits(ONE), refill.awaits(OTHER), refill.left()), (false, true, 4));
        assert_eq!(refill.take_end(false), None);
        assert_eq!(refill.away().collect::<Vec<_>>(), [(OTHER, 0, 4)]);
        refill.rise(now, OTHER);
        assert_eq!(refill.take_due(now).unwrap().peer, OTHER);
        refill.end_walk(OTHER);
        assert_eq!((refill.take_end(false), refill.take_end(false)), (Some(RUN), None), "once");
        refill.end(Run(8));
        assert!(refill.is_current(1), "that was another loss");
        refill.end(RUN);
        assert!(!refill.is_current(1) && !refill.awaits(OTHER));
    }

    #[test]
    fn a_walk_that_was_broken_off_goes_on_where_it_was() {
        let (mut refill, mut now) = (refill(), Now::default());
        let mut walk = refill.take_due(now).unwrap().walk;
        assert!(matches!(walk.taken(), WalkStep::Own(_, PartitionId(1), None)));
        refill.save(ONE, &walk);
        refill.break_off(now, ONE, true);
        assert_eq!(refill.take_due(now).map(|due| due.peer), None, "it rests");
        now.mono_ns = now.after_ms(limits::REFILL_REST_MS);
        assert_eq!(refill.take_due(now).unwrap().walk.done(), 1);
        refill.break_off(now, ONE, false);
        assert_eq!(refill.next_ns(), None, "it is away");
        refill.rise(now, ONE);
        refill.fall(ONE);
        assert_eq!(refill.next_ns(), None);
        refill.rise(now, ONE);
        assert_eq!(refill.take_due(now).unwrap().walk.done(), 1);
    }
}
