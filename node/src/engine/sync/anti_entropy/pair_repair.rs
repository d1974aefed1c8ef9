//! The repair of one key that an exchange or a catch-up has found to differ.

use kvorum_antientropy::{Answer, KeyRepair, Question, Refusal, Sum};
use kvorum_protocol::message::{Happened, TaskKind, Way};
use kvorum_protocol::{Clock, EncodedSet, RecordKey, Space};
use kvorum_ring::NodeId;
use kvorum_store::{ReadError, StoreEvent, StoreRequest};

use crate::engine::kernel::events::EventKey;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::pace::Scheduler;
use crate::engine::planted::Planted;
use crate::engine::replica::wrong_place;
use crate::engine::sync::anti_entropy::AntiEntropy;
use crate::limits;
use crate::peer_message::{PeerMessage, ReplicaRefusal, ReplicateOutcome};

#[derive(Clone)]
enum PairPhase {
    /// The local record is being read.
    Reading,
    /// The peer was sent the local vector clock. It replies with any versions that are missing here, and says whether it lacks any.
    Offered(Option<EncodedSet>),
    /// The peer's record is being merged. The peer gets the result if it `wants` it.
    Taking { wants: bool },
    /// Waiting for the merges to become durable.
    Syncing { awaits_store: bool, awaits_peer: bool },
}

/// Synchronises one key between two owners. Each merges the versions that it lacks, so no concurrent write is lost.
///
/// The repair fails if it is refused, if an I/O error hides one of the records, or if the merge is too large. The next exchange retries it.
/// A corrupt record counts as missing.
#[derive(Clone)]
pub(super) struct PairRepair {
    peer: NodeId,
    key: RecordKey,
    /// The peer is known to lack the record, so it is sent without an offer.
    is_lacking: bool,
    /// This repair holds the claim on the key. False if another exchange was already repairing it.
    is_claimed: bool,
    phase: PairPhase,
}

impl PairRepair {
    pub(super) fn new(peer: NodeId, repair: KeyRepair) -> PairRepair {
        let KeyRepair { key, is_lacking } = repair;
        PairRepair { peer, key, is_lacking, is_claimed: false, phase: PairPhase::Reading }
    }

    fn end(&self, turn: &mut Turn<'_>, outcome: ChildOutcome) -> Progress {
        let keeps_claim =
            Planted::FailedRepairKeepsClaim.is_armed(turn.planted) && outcome != ChildOutcome::Done;
        if self.is_claimed && !keeps_claim {
            turn.anti_entropy.write(self).end_repair(&self.key);
        }
        turn.finish(outcome)
    }

    fn fail(&self, turn: &mut Turn<'_>) -> Progress {
        turn.stats.exchange_failures += 1;
        self.end(turn, ChildOutcome::Failed)
    }

    /// Fails the repair, and suspends background work towards the overloaded peer.
    fn spare(&self, turn: &mut Turn<'_>, for_ms: u32) -> Progress {
        turn.scheduler.write(self).spare(turn.now, self.peer, for_ms);
        self.fail(turn)
    }

    /// Offers the local record to the peer. `held` is `None` if the record is absent or corrupt.
    fn offer(&mut self, turn: &mut Turn<'_>, held: Option<EncodedSet>) -> Progress {
        if self.is_lacking {
            // It may have been deleted since it was listed.
            return self.give(turn, held.filter(|set| !set.is_tombstone()), false);
        }
        let clock = held.as_ref().map_or(Clock::EMPTY, |set| set.clock().clone());
        let digest = Sum(held.as_ref().map_or(0, |set| set.live_digest().0));
        let question = Box::new(Question::Offer { key: self.key.clone(), clock, digest });
        turn.send(self.peer, PeerMessage::Ask { number: 0, question });
        self.phase = PairPhase::Offered(held);
        Progress::Waiting
    }

    /// Sends `set` to the peer if there is one. Ends the repair if no write is pending.
    fn give(
        &mut self,
        turn: &mut Turn<'_>,
        set: Option<EncodedSet>,
        awaits_store: bool,
    ) -> Progress {
        self.phase = PairPhase::Syncing { awaits_store, awaits_peer: set.is_some() };
        if let Some(set) = set {
            turn.charge(TaskKind::Exchanges, set.encoded().len());
            let (key, deadline_ms) = (self.key.clone(), limits::REPAIR_DEADLINE_MS);
            let way = Way::Exchange;
            turn.send(self.peer, PeerMessage::Deliver { key, set, deadline_ms, way });
        }
        self.sync(turn)
    }

    fn sync(&self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            PairPhase::Syncing { awaits_store: false, awaits_peer: false } => {
                self.end(turn, ChildOutcome::Done)
            }
            _ => Progress::Waiting,
        }
    }

    fn handle_offered(&mut self, turn: &mut Turn<'_>, answer: Answer) -> Progress {
        let PairPhase::Offered(held) = &mut self.phase else { return Progress::Waiting };
        match answer {
            Answer::Offered { set: None, wants } => {
                let held = held.take().filter(|_| wants);
                self.give(turn, held, false)
            }
            Answer::Offered { set: Some(set), wants } => {
                self.phase = PairPhase::Taking { wants };
                turn.merge(self.key.clone(), set);
                Progress::Waiting
            }
            Answer::Refused { reason: Refusal::Overloaded } => {
                self.spare(turn, limits::RETRY_AFTER_MS)
            }
            _ => self.fail(turn),
        }
    }
}

impl Writes<Scheduler> for PairRepair {}
impl Writes<AntiEntropy> for PairRepair {}

impl Machine for PairRepair {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        // The peer may have listed a key under a partition that it does not belong to.
        if wrong_place(turn.me, turn.view, &self.key, &[Space::Owned]).is_some() {
            return self.fail(turn);
        }
        self.is_claimed = turn.anti_entropy.write(self).begin_repair(&self.key);
        if !self.is_claimed {
            return self.end(turn, ChildOutcome::Skipped);
        }
        turn.wake_at(turn.now.after_ms(limits::EXCHANGE_SILENCE_MS));
        turn.store(StoreRequest::Read { token: turn.token, key: self.key.clone() });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match (&mut self.phase, event) {
            (_, StoreEvent::Read { result, .. }) => match result {
                Ok(held) => self.offer(turn, held),
                Err(ReadError::Damaged) => self.offer(turn, None),
                Err(ReadError::Unreadable | ReadError::IndexDamaged) => self.fail(turn),
            },
            (PairPhase::Taking { wants }, StoreEvent::Applied { set, changed, .. }) => {
                let wants = *wants;
                if changed {
                    turn.stats.exchange_taken += 1;
                    let live = set.live();
                    let (from, way) = (self.peer, Way::Exchange);
                    turn.note(EventKey::of(&self.key), Happened::Merged { from, way, live });
                }
                self.give(turn, wants.then_some(set), true)
            }
            (PairPhase::Syncing { awaits_store, .. }, StoreEvent::Durable { .. }) => {
                *awaits_store = false;
                self.sync(turn)
            }
            (_, StoreEvent::Refused { .. }) => self.fail(turn),
            (_, StoreEvent::Poisoned { .. }) => self.end(turn, ChildOutcome::Failed),
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match (&mut self.phase, message) {
            _ if from != self.peer => Progress::Waiting,
            (_, PeerMessage::Answered { answer, .. }) => self.handle_offered(turn, *answer),
            (_, PeerMessage::Delivered { outcome: ReplicateOutcome::Refused { reason }, .. }) => {
                match reason {
                    ReplicaRefusal::Overloaded { retry_after_ms } => {
                        self.spare(turn, retry_after_ms)
                    }
                    _ => self.fail(turn),
                }
            }
            (PairPhase::Syncing { awaits_peer, .. }, PeerMessage::Delivered { .. }) => {
                turn.stats.exchange_given += u64::from(std::mem::take(awaits_peer));
                self.sync(turn)
            }
            _ => Progress::Waiting,
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        if node == self.peer { self.fail(turn) } else { Progress::Waiting }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.fail(turn)
    }
}
