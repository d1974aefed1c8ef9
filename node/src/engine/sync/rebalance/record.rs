//! Hands over one misplaced record: sends it to the owners that lack it, and then removes the local copy.

use std::collections::VecDeque;

use kvorum_protocol::message::{Happened, TaskKind, Way};
use kvorum_protocol::{EncodedSet, RecordKey, SetDigest, Space};
use kvorum_ring::NodeId;
use kvorum_store::{ReadError, RecordDigest, StoreEvent, StoreRefusal, StoreRequest};

use crate::engine::cluster::peers::Peers;
use crate::engine::cluster::quorum::Owners;
use crate::engine::epochs::Epochs;
use crate::engine::kernel::events::EventKey;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::sync::rebalance::removal::RemovalBatch;
use crate::limits;
use crate::peer_message::{PeerMessage, ReplicaRefusal, ReplicateOutcome};

/// The handovers of one page, which run as children of the machine that listed it.
#[derive(Clone, Default)]
pub(super) struct Handovers {
    /// Records that are removed without being read.
    pub(super) held_by_all: VecDeque<RecordDigest>,
    pub(super) waiting: VecDeque<RecordHandover>,
    in_flight: usize,
    /// The size of the records that are being sent.
    sent_bytes: usize,
    /// Bytes of work that have not been paid to the scheduler yet.
    pub(super) owed: usize,
    /// A misplaced record remains.
    pub(super) has_left_some: bool,
}

impl Handovers {
    /// Starts as many handovers as the limits allow. Returns whether all have ended.
    pub(super) fn run(&mut self, turn: &mut Turn<'_>) -> bool {
        let most = turn.shrink.size(limits::HANDED_RECORDS);
        while self.in_flight < limits::REMOVAL_BATCHES
            && let count @ 1.. = most.min(self.held_by_all.len())
            && self.admit(turn, count * limits::LOOKUP_BYTES)
        {
            let batch = RemovalBatch::new(self.held_by_all.drain(..count).collect());
            turn.start(0, Kind::Background, Box::new(batch));
        }
        while self.held_by_all.is_empty()
            && self.in_flight < most
            && self.sent_bytes < limits::HANDED_BYTES
            && !self.waiting.is_empty()
            && self.admit(turn, limits::STEP_BYTES as usize)
            && let Some(next) = self.waiting.pop_front()
        {
            self.sent_bytes += next.bytes;
            turn.start(next.bytes, Kind::Background, Box::new(next));
        }
        self.in_flight == 0 && self.waiting.is_empty() && self.held_by_all.is_empty()
    }

    /// Pays for another child and counts it, or else sets the timer. Returns whether the child may start.
    fn admit(&mut self, turn: &mut Turn<'_>, cost: usize) -> bool {
        let mut owed = self.owed + cost;
        let paid = turn.pay((TaskKind::Moves, None), &mut owed);
        match paid {
            Ok(()) => (self.owed, self.in_flight) = (owed, self.in_flight + 1),
            Err(at_ns) => turn.wake_at(at_ns),
        }
        paid.is_ok()
    }

    /// Records the end of a handover. Its child index is its share of `sent_bytes`.
    pub(super) fn end(&mut self, turn: &Turn<'_>, index: usize, outcome: &ChildOutcome) {
        (self.in_flight, self.sent_bytes) = (self.in_flight - 1, self.sent_bytes - index);
        self.has_left_some |= *outcome != ChildOutcome::Done
            && !Planted::FailedHandoverForgotten.is_armed(turn.planted);
    }
}

#[derive(Clone)]
pub(super) struct RecordHandover {
    key: RecordKey,
    /// The version that may be removed: the one that was offered, or else the one that was read.
    digest: Option<SetDigest>,
    /// The record's size; 0 while unknown.
    bytes: usize,
    is_sent: bool,
    /// The owners that have not acknowledged the record yet.
    awaited: Owners,
    /// The owners that get the record again after a pause, and the time until which that is tried.
    overloaded: Owners,
    retries_until_ns: u64,
    /// An owner has failed, so the local copy must stay.
    has_failed: bool,
    /// The local copy stays even after all owners have stored the record.
    is_kept: bool,
}

impl RecordHandover {
    /// For a record that the owners were not asked about.
    pub(super) fn new(key: RecordKey, to: Owners) -> RecordHandover {
        RecordHandover {
            key,
            digest: None,
            bytes: 0,
            is_sent: false,
            awaited: to,
            overloaded: Owners::new(),
            retries_until_ns: 0,
            has_failed: false,
            is_kept: false,
        }
    }

    /// For a quorum hint of a lost owner. The remaining owners get it now, and it stays here for the replacement.
    pub(super) fn keeping(key: RecordKey, to: Owners) -> RecordHandover {
        RecordHandover { is_kept: true, ..RecordHandover::new(key, to) }
    }

    /// For an offered record that these owners lack.
    pub(super) fn offered(record: RecordDigest, to: Owners) -> RecordHandover {
        let RecordDigest { key, digest, bytes } = record;
        RecordHandover { digest: Some(digest), bytes, ..RecordHandover::new(key, to) }
    }

    /// Sends the record to the reachable owners, even if others are down.
    fn send(&mut self, turn: &mut Turn<'_>, set: &EncodedSet) -> Progress {
        self.has_failed = !self.awaited.iter().all(|node| turn.reaches(*node))
            && !Planted::HandoverSkipsUnreachable.is_armed(turn.planted);
        self.awaited.retain(|node| turn.reaches(*node));
        let way = if self.key.space == Space::Owned { Way::HandOver } else { Way::Hint };
        let deadline_ms = limits::DELIVERY_DEADLINE_MS;
        for node in &self.awaited {
            let (key, set) = (self.key.clone().in_space(Space::Owned), set.clone());
            turn.charge(TaskKind::Moves, set.encoded().len());
            match *node == turn.me {
                true => turn.merge(key, set),
                false => turn.send(*node, PeerMessage::Deliver { key, set, deadline_ms, way }),
            }
        }
        if !self.awaited.is_empty() && !self.awaited.contains(&turn.me) {
            turn.wake_at(turn.now.after_ms(deadline_ms.into()));
        }
        self.digest.get_or_insert(set.digest());
        (self.bytes, self.is_sent) = (set.encoded().len(), true);
        self.advance(turn)
    }

    fn receive(&mut self, turn: &mut Turn<'_>, node: NodeId, is_durable: bool) -> Progress {
        if !self.is_sent || !self.awaited.contains(&node) {
            return Progress::Waiting;
        }
        self.awaited.retain(|other| *other != node);
        self.has_failed |= !is_durable;
        if is_durable && node != turn.me && self.key.space == Space::Hinted {
            turn.note(EventKey::of(&self.key), Happened::HintDelivered { to: node });
        }
        self.advance(turn)
    }

    /// Whether an overloaded store is asked again. The next pass might not do better for a hint: each pass resends all kept hints, and
    /// so causes the same overload.
    fn may_retry(&self, turn: &Turn<'_>) -> bool {
        self.key.space == Space::Hinted && turn.now.mono_ns < self.retries_until_ns
    }

    fn receive_overload(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        if !self.is_sent || !self.awaited.contains(&node) {
            return Progress::Waiting;
        }
        self.awaited.retain(|other| *other != node);
        self.overloaded.push(node);
        self.advance(turn)
    }

    fn read(&self, turn: &mut Turn<'_>) -> Progress {
        turn.store(StoreRequest::Read { token: turn.token, key: self.key.clone() });
        Progress::Waiting
    }

    fn read_later(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.is_sent = false;
        turn.wake_at(turn.now.after_ms(limits::RETRY_AFTER_MS.into()));
        Progress::Waiting
    }

    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some(digest) = self.digest.filter(|_| self.awaited.is_empty()) else {
            return Progress::Waiting;
        };
        if self.has_failed || turn.is_behind() {
            return turn.finish(ChildOutcome::Failed);
        }
        if !self.overloaded.is_empty() {
            self.awaited = std::mem::take(&mut self.overloaded);
            return self.read_later(turn);
        }
        if self.is_kept {
            return turn.finish(ChildOutcome::Done);
        }
        turn.alarm_ns = None;
        turn.peers.write(self).hand_over();
        // A write may have counted this hint for its quorum since it was listed.
        let kept_for = covered_lost_owners(turn, &self.key);
        turn.store(StoreRequest::Release {
            token: turn.token,
            key: self.key.clone(),
            digest,
            kept_for,
        });
        Progress::Waiting
    }

    fn removed(&self, turn: &mut Turn<'_>) -> Progress {
        match self.key.space {
            Space::Owned => turn.stats.handed_over += 1,
            Space::Hinted => turn.stats.hints_readdressed += 1,
        }
        turn.epochs.write(self).count(self.bytes);
        turn.finish(ChildOutcome::Done)
    }
}

/// The lost owners of a key, in the layouts that take writes and have this node as its fallback. The remaining owners are fewer than N, so
/// a quorum hint for a lost one may still be one of its write's W copies. A joining node is a fallback only in the target.
pub(super) fn covered_lost_owners(turn: &Turn<'_>, key: &RecordKey) -> Vec<NodeId> {
    let epoch = &turn.view.epoch;
    let mut lost = Vec::new();
    if Planted::LostOwnersHintDropped.is_armed(turn.planted) {
        return lost;
    }
    for layout in std::iter::once(turn.view.layout()).chain(epoch.target()) {
        if let Some(list) = layout.preference(key.class, key.partition)
            && list.fallbacks().any(|node| node == turn.me)
        {
            lost.extend(list.owners().filter(|node| epoch.gone.contains(node)));
        }
    }
    lost
}

impl Writes<Peers> for RecordHandover {}
impl Writes<Epochs> for RecordHandover {}

impl Machine for RecordHandover {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.retries_until_ns = turn.now.after_ms(limits::DELIVERY_DEADLINE_MS.into());
        self.read(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Read { result: Ok(Some(set)), .. } => self.send(turn, &set),
            // It was delivered meanwhile.
            StoreEvent::Read { result: Ok(None), .. } => turn.finish(ChildOutcome::Done),
            // The record is corrupt, so there is nothing to hand over.
            StoreEvent::Read { result: Err(ReadError::Damaged), .. }
                if self.key.space == Space::Owned =>
            {
                self.awaited.clear();
                turn.store(StoreRequest::Remove { token: turn.token, key: self.key.clone() });
                Progress::Waiting
            }
            StoreEvent::Applied { set, changed: true, .. } => {
                let merged = Happened::Merged { from: turn.me, way: Way::Hint, live: set.live() };
                turn.note(EventKey::of(&self.key), merged);
                Progress::Waiting
            }
            StoreEvent::Durable { .. } if self.awaited.is_empty() => self.removed(turn),
            StoreEvent::Durable { .. } => self.receive(turn, turn.me, true),
            StoreEvent::Refused { reason: StoreRefusal::Overloaded { .. }, .. }
                if !self.awaited.is_empty() && self.may_retry(turn) =>
            {
                match self.is_sent {
                    true => self.receive_overload(turn, turn.me),
                    false => self.read_later(turn),
                }
            }
            StoreEvent::Read { result: Err(_), .. }
            | StoreEvent::Refused { .. }
            | StoreEvent::Poisoned { .. } => turn.finish(ChildOutcome::Failed),
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let PeerMessage::Delivered { outcome, .. } = message else { return Progress::Waiting };
        match outcome {
            ReplicateOutcome::Refused { reason: ReplicaRefusal::Overloaded { .. } }
                if self.may_retry(turn) =>
            {
                self.receive_overload(turn, from)
            }
            outcome => self.receive(turn, from, outcome == ReplicateOutcome::Durable),
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.receive(turn, node, false)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.is_sent { turn.finish(ChildOutcome::Failed) } else { self.read(turn) }
    }
}
