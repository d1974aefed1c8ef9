//! Hands over one misplaced record: sends it to the owners that lack it, and then removes the local copy.

use kvorum_protocol::message::{Happened, TaskKind, Way};
use kvorum_protocol::{EncodedSet, RecordKey, Space};
use kvorum_ring::NodeId;
use kvorum_store::{ReadError, StoreEvent, StoreRequest};

use crate::engine::cluster::peers::Peers;
use crate::engine::cluster::quorum::Owners;
use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::planted::Planted;
use crate::limits;
use crate::peer_message::{PeerMessage, ReplicateOutcome};

#[derive(Clone)]
pub(super) struct RecordHandover {
    key: RecordKey,
    /// `None` until the record has been read.
    set: Option<EncodedSet>,
    /// The owners that have not acknowledged the record yet.
    awaited: Owners,
    /// An owner has failed, so the local copy must stay.
    has_failed: bool,
}

impl RecordHandover {
    pub(super) fn new(key: RecordKey, set: Option<EncodedSet>, to: Owners) -> RecordHandover {
        RecordHandover { key, set, awaited: to, has_failed: false }
    }

    /// Sends the record to the reachable owners, even if others are down.
    fn send(&mut self, turn: &mut Turn<'_>, set: EncodedSet) -> Progress {
        self.has_failed = !self.awaited.iter().all(|node| turn.reaches(*node))
            && !turn.has_planted(Planted::HandoverSkipsUnreachable);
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
        self.set = Some(set);
        self.advance(turn)
    }

    fn receive(&mut self, turn: &mut Turn<'_>, node: NodeId, is_durable: bool) -> Progress {
        if self.set.is_none() || !self.awaited.contains(&node) {
            return Progress::Waiting;
        }
        self.awaited.retain(|other| *other != node);
        self.has_failed |= !is_durable;
        if is_durable && node != turn.me && self.key.space == Space::Hinted {
            turn.note(self.key.key_hash(), Happened::HintDelivered { to: node });
        }
        self.advance(turn)
    }

    fn advance(&self, turn: &mut Turn<'_>) -> Progress {
        let Some(set) = self.set.as_ref().filter(|_| self.awaited.is_empty()) else {
            return Progress::Waiting;
        };
        if self.has_failed || turn.is_behind() {
            return turn.finish(ChildOutcome::Failed);
        }
        turn.alarm_ns = None;
        turn.peers.write(self).hand_over();
        let (token, key, digest) = (turn.token, self.key.clone(), set.digest());
        turn.store(StoreRequest::Release { token, key, digest });
        Progress::Waiting
    }

    fn removed(&self, turn: &mut Turn<'_>) -> Progress {
        match self.key.space {
            Space::Owned => turn.stats.handed_over += 1,
            Space::Hinted => turn.stats.hints_readdressed += 1,
        }
        turn.epochs.write(self).count(self.set.as_ref().map_or(0, |set| set.encoded().len()));
        turn.finish(ChildOutcome::Done)
    }
}

impl Writes<Peers> for RecordHandover {}
impl Writes<Epochs> for RecordHandover {}

impl Machine for RecordHandover {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.set.take() {
            Some(set) => self.send(turn, set),
            None => {
                turn.store(StoreRequest::Read { token: turn.token, key: self.key.clone() });
                Progress::Waiting
            }
        }
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Read { result: Ok(Some(set)), .. } => self.send(turn, set),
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
                turn.note(self.key.key_hash(), merged);
                Progress::Waiting
            }
            StoreEvent::Durable { .. } if self.awaited.is_empty() => self.removed(turn),
            StoreEvent::Durable { .. } => self.receive(turn, turn.me, true),
            StoreEvent::Read { result: Err(_), .. }
            | StoreEvent::Refused { .. }
            | StoreEvent::Poisoned { .. } => turn.finish(ChildOutcome::Failed),
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let PeerMessage::Delivered { outcome, .. } = message else { return Progress::Waiting };
        self.receive(turn, from, outcome == ReplicateOutcome::Durable)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.receive(turn, node, false)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.finish(ChildOutcome::Failed)
    }
}
