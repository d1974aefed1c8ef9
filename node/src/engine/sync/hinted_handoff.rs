//! Hinted handoff: a fallback delivers each hint to its owner, and then deletes the local copy.
//!
//! A hint is a copy of a write that a fallback stores for an owner that missed it. Delivery starts when the owner comes up, when a hint for
//! it is stored, and when a damaged hint becomes readable. Hints are on disk, so delivery resumes after a restart.
//!
//! ```text
//!   OwnerDelivery   lists the hints for one owner, a page at a time in the order of their keys
//!     └─ HintDelivery   for each: read it, send it, wait until it is durable at the owner, delete it here
//! ```
//!
//! The owner limits the concurrent deliveries with a credit in each reply. The scheduler (`kernel/pace.rs`) limits their rate. Passes over
//! the list repeat until one finds nothing, because new hints may be added behind the cursor.
//!
//! - **If one record fails**, it stays in the list and the others are delivered. A later pass retries it, with exponential backoff until
//!   any delivery succeeds. An unreadable record leaves the list until the store can read it. New hints shorten this pause.
//! - **If the owner is full, overloaded or silent**, only the refused hint is retried, with backoff, until it is durable there. New hints
//!   do not shorten this pause.

use std::collections::{BTreeMap, VecDeque};

use kvorum_protocol::message::{Happened, OwnerCause, TaskKind, Way};
use kvorum_protocol::{EncodedSet, RecordKey, Space};
use kvorum_ring::NodeId;
use kvorum_store::{Now, ReadError, StoreEvent, StoreRequest};

use crate::engine::Engine;
use crate::engine::cluster::peers::Peers;
use crate::engine::kernel::events::EventKey;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::replica::cause_of;
use crate::engine::sync::rebalance::Rebalancing;
use crate::limits;
use crate::peer_message::{PeerMessage, ReplicaRefusal, ReplicateOutcome};

impl Engine {
    /// Delivers the hints for an owner, if it is up.
    pub(crate) fn deliver_hints(&mut self, now: Now, target: NodeId) {
        if self.view.epoch.gone.contains(&target) {
            // While a lost node is in the layout, new hints wait for its replacement.
            if self.view.layout().member(target).is_none() {
                self.rebalancing.schedule_soon(now);
            }
            return;
        }
        if self.stopped || self.scheduler.is_paused(TaskKind::Hints) || !self.peers.is_up(target) {
            return;
        }
        let delivery = self.hint_deliveries.get(&target).filter(|token| self.machines.has(**token));
        if let Some(token) = delivery.copied() {
            return self.turn(now, token, |machine, turn| machine.on_hinted(turn));
        }
        let delivery = Box::new(OwnerDelivery::new(target));
        let token = self.start(now, delivery, None, Kind::Delivery);
        self.hint_deliveries.insert(target, token);
    }
}

/// The state of the listing of hints.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HintList {
    /// The store is reading a page.
    Reading,
    /// More hints follow this page.
    More,
    /// The page is the last one.
    Ended,
}

/// Delivers all hints for one owner.
#[derive(Clone)]
pub(crate) struct OwnerDelivery {
    target: NodeId,
    /// Listed hints that are not in flight yet.
    page: VecDeque<RecordKey>,
    /// The last key that was listed.
    after: Option<RecordKey>,
    list: HintList,
    /// The list may be incomplete: the store has hints that are unread since startup, queued for writing, or hidden by an I/O error.
    is_incomplete: bool,
    /// The deliveries in flight, by child index.
    in_flight: BTreeMap<usize, RecordKey>,
    /// How many deliveries this pass has started, and how many of them failed for a reason specific to the record.
    started: usize,
    failed: usize,
    is_pausing: bool,
    /// The owner refused its last delivery, or did not answer it.
    is_refused: bool,
    /// The length of the next pause.
    pause_ms: u64,
}

impl OwnerDelivery {
    pub(crate) fn new(target: NodeId) -> OwnerDelivery {
        OwnerDelivery {
            target,
            page: VecDeque::new(),
            after: None,
            list: HintList::Reading,
            is_incomplete: false,
            in_flight: BTreeMap::new(),
            started: 0,
            failed: 0,
            is_pausing: false,
            is_refused: false,
            pause_ms: limits::DELIVERY_REST_MS,
        }
    }

    fn list_next(&mut self, turn: &mut Turn<'_>) {
        self.list = HintList::Reading;
        let (token, target, after) = (turn.token, self.target, self.after.clone());
        let limit = turn.shrink.size(limits::HINT_PAGE);
        turn.store(StoreRequest::Hints { token, target, after, limit });
    }

    fn begin_pass(&mut self, turn: &mut Turn<'_>) {
        (self.started, self.failed, self.after) = (0, 0, None);
        self.list_next(turn);
    }

    fn pause(&mut self, turn: &mut Turn<'_>, at_least_ms: u64) {
        self.is_pausing = true;
        let pause_ms = turn.shrink.interval_ms(self.pause_ms).max(at_least_ms);
        turn.wake_at(turn.now.after_ms(pause_ms));
        self.pause_ms = (self.pause_ms * 2).min(limits::DELIVERY_REST_LONGEST_MS);
    }

    /// Starts as many deliveries as the owner's credit allows.
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.scheduler.is_paused(TaskKind::Hints) || !turn.reaches(self.target) {
            // Deliveries in flight end by themselves.
            return Progress::Done;
        }
        if self.is_pausing {
            return Progress::Waiting;
        }
        let credit = if self.is_refused { 1 } else { turn.peers.credit(self.target) };
        while self.in_flight.len() < credit && !self.page.is_empty() {
            if let Err(at_ns) = turn.begin_step(TaskKind::Hints, Some(self.target)) {
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            let Some(key) = self.page.pop_front() else { break };
            self.in_flight.insert(self.started, key.clone());
            let delivery = Box::new(HintDelivery::new(self.target, key));
            turn.start(self.started, Kind::Delivery, delivery);
            self.started += 1;
        }
        match self.list {
            HintList::More
                if self.page.is_empty() && Planted::FirstPageAlone.is_armed(turn.planted) =>
            {
                return Progress::Done;
            }
            HintList::More if self.page.is_empty() => self.list_next(turn),
            HintList::Ended if self.is_page_done() => return self.end_pass(turn),
            HintList::Reading | HintList::More | HintList::Ended => {}
        }
        Progress::Waiting
    }

    /// Whether every listed hint was delivered or has failed.
    fn is_page_done(&self) -> bool {
        self.page.is_empty() && self.in_flight.is_empty()
    }

    fn fail(&mut self, turn: &mut Turn<'_>, key: RecordKey, outcome: ChildOutcome) {
        turn.stats.hints_undelivered += 1;
        let ChildOutcome::Unavailable { retry_after_ms } = outcome else {
            // The failure is specific to this record, which stays in the list for a later pass.
            self.failed += 1;
            return;
        };
        self.page.push_front(key);
        self.is_refused = true;
        if !self.is_pausing {
            self.pause(turn, retry_after_ms.into());
        }
    }

    fn end_pass(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_last = self.failed == 0 && Planted::SingleHintPass.is_armed(turn.planted);
        if (self.started == 0 || is_last) && !self.is_incomplete {
            return Progress::Done;
        }
        match self.failed > 0 || self.started == 0 {
            true => self.pause(turn, 0),
            false => self.begin_pass(turn),
        }
        Progress::Waiting
    }
}

impl Machine for OwnerDelivery {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.begin_pass(turn);
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Hints { keys, more, unread, .. } => {
                if let Some(last) = keys.last() {
                    self.after = Some(last.clone());
                }
                self.page.extend(keys);
                self.list = if more { HintList::More } else { HintList::Ended };
                self.is_incomplete = unread;
                self.proceed(turn)
            }
            StoreEvent::Refused { .. } => {
                self.list = HintList::More;
                self.pause(turn, 0);
                Progress::Waiting
            }
            StoreEvent::Poisoned { .. } => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, _node: NodeId) -> Progress {
        self.proceed(turn)
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, index: usize, outcome: ChildOutcome) -> Progress {
        let key = self.in_flight.remove(&index).expect("a delivery ends once");
        match outcome {
            ChildOutcome::Done => {
                (self.pause_ms, self.is_refused) = (limits::DELIVERY_REST_MS, false)
            }
            failure => self.fail(turn, key, failure),
        }
        self.proceed(turn)
    }

    fn on_hinted(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.is_pausing && !self.is_refused {
            let soon_ns = turn.now.after_ms(turn.shrink.interval_ms(limits::DELIVERY_REST_MS));
            turn.wake_at(turn.alarm_ns.map_or(soon_ns, |alarm_ns| alarm_ns.min(soon_ns)));
        }
        Progress::Waiting
    }

    fn carries_records(&self) -> bool {
        // Only its child machines hold records.
        false
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.is_pausing = false;
        if self.list == HintList::Ended && self.is_page_done() {
            self.begin_pass(turn);
            return Progress::Waiting;
        }
        self.proceed(turn)
    }
}

#[derive(Clone)]
enum DeliveryPhase {
    Reading,
    /// The owner has not answered.
    Sent(EncodedSet),
    /// The hint is durable at the owner, and the local copy is being deleted.
    Deleting,
}

/// Delivers one hint to one owner.
#[derive(Clone)]
pub(crate) struct HintDelivery {
    target: NodeId,
    key: RecordKey,
    phase: DeliveryPhase,
}

impl HintDelivery {
    pub(crate) fn new(target: NodeId, key: RecordKey) -> HintDelivery {
        HintDelivery { target, key, phase: DeliveryPhase::Reading }
    }

    fn send(&mut self, turn: &mut Turn<'_>, set: EncodedSet) -> Progress {
        if !turn.reaches(self.target) {
            return turn.finish(UNAVAILABLE);
        }
        if !turn.view.owns(self.target, self.key.class, self.key.partition) {
            // The target is no longer an owner. Rebalancing sends the hint to the current owners.
            turn.rebalancing.write(self).schedule_soon(turn.now);
            return turn.finish(ChildOutcome::Failed);
        }
        turn.charge(TaskKind::Hints, set.encoded().len());
        let deadline_ms = limits::DELIVERY_DEADLINE_MS;
        let key = self.key.clone().in_space(Space::Owned);
        let way = Way::Hint;
        let deliver = PeerMessage::Deliver { key, set: set.clone(), deadline_ms, way };
        turn.send(self.target, deliver);
        turn.wake_at(turn.now.after_ms(deadline_ms.into()));
        match Planted::HintForgottenEarly.is_armed(turn.planted) {
            true => self.delete(turn, set),
            false => self.phase = DeliveryPhase::Sent(set),
        }
        Progress::Waiting
    }

    /// Deletes the hint once it is durable at the owner; until then it may be the only copy. Versions that were merged into the hint after
    /// it was sent remain for a later delivery.
    fn delete(&mut self, turn: &mut Turn<'_>, set: EncodedSet) {
        self.phase = DeliveryPhase::Deleting;
        turn.peers.write(self).hand_over();
        let (token, key, target) = (turn.token, self.key.clone(), self.target);
        turn.store(match Planted::DeliveryRemovesHint.is_armed(turn.planted) {
            true => StoreRequest::Remove { token, key },
            false => StoreRequest::EndHint { token, key, target, set },
        });
    }

    fn refused(&self, turn: &mut Turn<'_>, reason: ReplicaRefusal) -> Progress {
        self.note_undelivered(turn, cause_of(reason));
        turn.finish(match reason {
            ReplicaRefusal::Overloaded { retry_after_ms } => {
                ChildOutcome::Unavailable { retry_after_ms }
            }
            ReplicaRefusal::Late | ReplicaRefusal::DiskFull | ReplicaRefusal::Stopping => {
                UNAVAILABLE
            }
            _ => ChildOutcome::Failed,
        })
    }

    fn note_undelivered(&self, turn: &mut Turn<'_>, cause: OwnerCause) {
        let to = self.target;
        turn.note(EventKey::of(&self.key), Happened::HintUndelivered { to, cause });
    }
}

/// The owner or the local store is unavailable, and has not said for how long.
const UNAVAILABLE: ChildOutcome = ChildOutcome::Unavailable { retry_after_ms: 0 };

impl Writes<Peers> for HintDelivery {}
impl Writes<Rebalancing> for HintDelivery {}

impl Machine for HintDelivery {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.store(StoreRequest::Read { token: turn.token, key: self.key.clone() });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match (&self.phase, event) {
            (DeliveryPhase::Reading, StoreEvent::Read { result, .. }) => match result {
                Ok(Some(set)) => self.send(turn, set),
                // It was delivered or dropped meanwhile.
                Ok(None) => turn.finish(ChildOutcome::Done),
                // Keep the hint: it may become readable again.
                Err(ReadError::Damaged | ReadError::IndexDamaged | ReadError::Unreadable) => {
                    turn.finish(ChildOutcome::Failed)
                }
            },
            (DeliveryPhase::Deleting, StoreEvent::Durable { .. }) => {
                turn.finish(ChildOutcome::Done)
            }
            (_, StoreEvent::Refused { .. }) => {
                turn.finish(ChildOutcome::Unavailable { retry_after_ms: limits::RETRY_AFTER_MS })
            }
            (_, StoreEvent::Poisoned { .. }) => turn.finish(UNAVAILABLE),
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let (DeliveryPhase::Sent(set), PeerMessage::Delivered { outcome, .. }) =
            (&self.phase, message)
        else {
            return Progress::Waiting;
        };
        match outcome {
            _ if from != self.target => {}
            ReplicateOutcome::Refused { reason } => return self.refused(turn, reason),
            ReplicateOutcome::Durable => {
                turn.stats.hints_delivered += 1;
                turn.note(EventKey::of(&self.key), Happened::HintDelivered { to: self.target });
                let set = set.clone();
                self.delete(turn, set);
            }
        }
        Progress::Waiting
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        match node == self.target && matches!(self.phase, DeliveryPhase::Sent(_)) {
            true => {
                self.note_undelivered(turn, OwnerCause::Unreachable);
                turn.finish(UNAVAILABLE)
            }
            false => Progress::Waiting,
        }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            DeliveryPhase::Sent(_) => {
                // The owner is slow, or messages to it are lost. Send one delivery at a time until it replies.
                turn.peers.write(self).grant(self.target, 1);
                self.note_undelivered(turn, OwnerCause::TimedOut);
                turn.finish(UNAVAILABLE)
            }
            // The store answers every request.
            DeliveryPhase::Reading | DeliveryPhase::Deleting => Progress::Waiting,
        }
    }
}
