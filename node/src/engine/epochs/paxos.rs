//! Chooses the next decree by single-decree Paxos among the current epoch's voters (Lamport, "Paxos Made Simple", 2001). A decree is an
//! epoch, an edit of the catalog, or both.
//!
//! Any node may propose. In the prepare phase, a quorum promises to reject lower ballots and reports what it has accepted. In the accept
//! phase, the proposer sends the reported proposal with the highest ballot, or its own if there is none. It then broadcasts the chosen
//! decree. The epoch number and the position on each frame ensure that proposer and voters decide on the successor of the same decree.
//!
//! **A quorum** is a majority of the voters. A voter counts only if its store id matches the one in the epoch, because a wiped node has
//! forgotten its promises. All voters together are a quorum regardless of their store ids, so a two-node cluster survives one wipe.
//!
//! **Forced recovery** starts a new generation (`lineage`). It needs every remaining node, and ignores the epochs that were
//! proposed in the old generation. It keeps an accepted edit, which may have been acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_protocol::OperationId;
use kvorum_protocol::message::{
    ChangeAsk, ChangeRefusal, Nothing, Request, RequestError, Response,
};
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::catalog::Update;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::planted::Planted;
use crate::engine::{Engine, random_number};
use crate::epoch::{Accepted, Ballot, CatalogPhase, Decree, Epoch, Vote};
use crate::limits;
use crate::peer_message::PeerMessage;

impl Engine {
    /// The acceptor: promises a ballot or accepts a proposal, unless it has promised a higher ballot. The reply says which.
    pub(super) fn vote(
        &mut self,
        now: Now,
        proposer: (NodeId, u64),
        ballot: Ballot,
        proposed: Option<Decree>,
    ) {
        let kept = &self.epochs.kept;
        if self.epochs.is_ahead_of(&self.view)
            || self.stopped
            || self.epochs.owed.len() >= self.options.shrink.size(limits::OWED_VOTES)
        {
            return;
        }
        let (store, mut vote) = (kept.store, kept.vote.clone());
        if vote.promised <= Some(ballot) {
            vote.promised = Some(ballot);
            if let Some(Decree { epoch, catalog }) = proposed {
                vote.accepted = Some(Accepted { ballot, epoch, catalog });
            }
        }
        if vote != kept.vote {
            self.epochs.change().vote = vote.clone();
            self.epochs.coordinator.voted(now);
        }
        // The proposer knows its own proposal, so the reply omits it. But a late message with a lower ballot gets the full vote, because
        // its proposer may treat that reply as one to the promised ballot.
        let is_promised = vote.promised == Some(ballot);
        let has_taken = vote.accepted.take_if(|it| is_promised && it.ballot == ballot).is_some();
        let vote = Box::new(vote);
        self.answer_durably(now, proposer, PeerMessage::Voted { store, vote, has_taken });
    }
}

/// The nodes that vote on a decree.
#[derive(Clone)]
struct Voters {
    all: BTreeSet<NodeId>,
    /// Forced recovery: the vote must be unanimous.
    are_all_needed: bool,
}

impl Voters {
    fn of(present: &Epoch, wanted: &Decree) -> Voters {
        match wanted.epoch.as_ref().filter(|wanted| wanted.lineage() > present.lineage()) {
            Some(wanted) => Voters { all: wanted.people(), are_all_needed: true },
            None => Voters { all: present.voters(), are_all_needed: false },
        }
    }

    fn needed(&self) -> usize {
        if self.are_all_needed { self.all.len() } else { self.all.len() / 2 + 1 }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Preparing,
    Proposing,
    /// A higher ballot has preempted this one. The next ballot starts when the timer fires.
    Yielding,
    /// The decree is chosen, and is being adopted here.
    Chosen,
}

/// The proposer: runs ballots until a decree is chosen or the deadline passes.
#[derive(Clone)]
pub(crate) struct Proposal {
    wanted: Decree,
    voters: Voters,
    /// The operator's request. It restarts in the next epoch, where it is either complete or proposed again.
    order: Option<ChangeAsk>,
    deadline_ns: u64,
    round: u64,
    stage: Stage,
    /// The voters that have agreed at this stage, with their store ids.
    agreed: BTreeMap<NodeId, u128>,
    /// The accepted proposal with the highest ballot that they have reported.
    found: Option<Accepted>,
    /// In a forced recovery: the one with the highest ballot among those of the old generation.
    outranked: Option<Accepted>,
    /// A voter may have accepted `wanted`.
    is_out: bool,
}

impl Proposal {
    /// Proposes a successor of the `present` epoch.
    pub(crate) fn new(
        present: &Epoch,
        wanted: Decree,
        order: Option<ChangeAsk>,
        deadline_ns: u64,
    ) -> Proposal {
        Proposal {
            voters: Voters::of(present, &wanted),
            wanted,
            order,
            deadline_ns,
            round: 0,
            stage: Stage::Preparing,
            agreed: BTreeMap::new(),
            found: None,
            outranked: None,
            is_out: false,
        }
    }

    /// Starts above this round. A proposer that has lost earlier instances thereby wins against newer proposers.
    pub(crate) fn after_round(self, round: u64) -> Proposal {
        Proposal { round, ..self }
    }

    pub(crate) fn round(&self) -> u64 {
        self.round
    }

    /// Whether a voter may have accepted the wanted decree.
    pub(crate) fn is_out(&self) -> bool {
        self.is_out
    }

    fn ballot(&self, turn: &Turn<'_>) -> Ballot {
        Ballot { round: self.round, node: turn.me, token: turn.token.0 }
    }

    /// The decree that this ballot proposes.
    fn proposed(&self) -> Decree {
        self.found.as_ref().map_or_else(|| self.wanted.clone(), Accepted::decree)
    }

    /// Adds the surviving catalog to a forced recovery.
    fn recover_catalog(&mut self, turn: &Turn<'_>) {
        let held = turn.view.catalog.as_ref();
        let accepted = self.outranked.as_ref().and_then(|accepted| accepted.catalog.as_ref());
        let accepted = accepted.filter(|_| !Planted::RecoveryDropsAccepted.is_armed(turn.planted));
        let newest = accepted.and_then(|update| update.applied_to(held)).or(held.cloned());
        if let (Some(catalog), Some(epoch)) = (newest, &mut self.wanted.epoch) {
            Arc::make_mut(epoch).catalog = CatalogPhase::Active;
            self.wanted.catalog = Some(Update::Snapshot { catalog: Arc::new(catalog.recovered()) });
        }
    }

    fn enter(&mut self, turn: &mut Turn<'_>, stage: Stage) -> Progress {
        if stage == Stage::Preparing {
            (self.round, self.found, self.outranked) = (self.round + 1, None, None);
        }
        self.is_out &= !Planted::BallotForgetsProposal.is_armed(turn.planted);
        self.is_out |= stage == Stage::Proposing && self.proposed() == self.wanted;
        self.stage = stage;
        self.agreed.clear();
        self.ask(turn)
    }

    /// Asks the voters that have not agreed yet.
    fn ask(&self, turn: &mut Turn<'_>) -> Progress {
        let Decree { epoch, catalog } = match self.stage {
            Stage::Proposing => self.proposed(),
            _ => Decree { epoch: None, catalog: None },
        };
        let ballot = Box::new(self.ballot(turn));
        let message = PeerMessage::Propose { ballot, epoch, catalog: catalog.map(Box::new) };
        for node in &self.voters.all {
            if turn.reaches(*node) && !self.agreed.contains_key(node) {
                turn.send_to_any(*node, turn.token.0, message.clone());
            }
        }
        turn.wake_at(
            turn.now.after_ms(turn.shrink.interval_ms(limits::ASK_AGAIN_MS)).min(self.deadline_ns),
        );
        Progress::Waiting
    }

    /// The number of voters that have agreed and cannot have forgotten a promise.
    fn counted(&self, turn: &Turn<'_>) -> usize {
        let is_named = |(node, store): &(&NodeId, &u128)| {
            turn.view.epoch.names_store(**node, **store)
                || self.voters.are_all_needed
                || Planted::WipedVotes.is_armed(turn.planted)
        };
        self.agreed.iter().filter(is_named).count()
    }

    /// A voter proposes an edit only once it has saved its own promise. If its disk is full, the edit then fails without being applied.
    fn awaits_own_promise(&self, turn: &Turn<'_>) -> bool {
        self.wanted.epoch.is_none()
            && self.voters.all.contains(&turn.me)
            && !self.agreed.contains_key(&turn.me)
    }

    fn receive(
        &mut self,
        turn: &mut Turn<'_>,
        (node, store): (NodeId, u128),
        vote: Vote,
    ) -> Progress {
        let is_forced = self.voters.are_all_needed;
        let is_recovery = |taken: &Accepted| {
            taken.epoch.as_ref().is_some_and(|epoch| epoch.lineage() > turn.view.epoch.lineage())
        };
        let (taken, outranked) = match vote.accepted {
            Some(taken) if is_forced && !is_recovery(&taken) => (None, Some(taken)),
            taken => (taken, None),
        };
        let ballot = |taken: &Option<Accepted>| taken.as_ref().map(|taken| taken.ballot);
        if self.stage == Stage::Preparing && ballot(&outranked) > ballot(&self.outranked) {
            self.outranked = outranked;
        }
        let keeps_first =
            self.found.is_some() && Planted::AdoptsFirstAccepted.is_armed(turn.planted);
        if self.stage == Stage::Preparing && ballot(&taken) > ballot(&self.found) && !keeps_first {
            self.found = taken;
        }
        self.agreed.insert(node, store);
        if self.counted(turn) < self.voters.needed() && self.agreed.len() < self.voters.all.len() {
            return Progress::Waiting;
        }
        if self.stage == Stage::Preparing {
            if self.awaits_own_promise(turn) {
                return Progress::Waiting;
            }
            if is_forced {
                self.recover_catalog(turn);
            }
            turn.stats.proposals_found += u64::from(self.proposed() != self.wanted);
            return self.enter(turn, Stage::Proposing);
        }
        self.stage = Stage::Chosen;
        let new_stores = self.agreed.len() - self.counted(turn);
        turn.stats.majorities_replaced += u64::from(new_stores >= self.voters.needed());
        let message = announcement(turn, self.proposed());
        for node in turn.peers.all_up().into_iter().chain([turn.me]) {
            turn.send_to_any(node, 0, message.clone());
        }
        turn.wake_at(self.deadline_ns);
        Progress::Waiting
    }

    /// Backs off for a random time, so that the competing proposer can finish.
    fn back_off(&mut self, turn: &mut Turn<'_>, to: Ballot) -> Progress {
        turn.stats.ballots_outbid += 1;
        (self.round, self.stage) = (to.round.min(u64::MAX / 2), Stage::Yielding);
        let jitter_ms = random_number(turn.token.0 ^ self.round, "ballots") % limits::ASK_AGAIN_MS;
        turn.wake_at(turn.now.after_ms(1 + jitter_ms).min(self.deadline_ns));
        Progress::Waiting
    }

    fn give_up(&self, turn: &mut Turn<'_>, got: usize) -> Progress {
        let Some(order) = &self.order else { return Progress::Done };
        let operation: OperationId = order.options.operation;
        let (needed, got) = (self.voters.needed() as u32, got as u32);
        let error = match self.stage {
            _ if self.is_out => RequestError::OutcomeUnknown { operation },
            Stage::Preparing => {
                RequestError::ChangeRefused { reason: ChangeRefusal::NoMajority { needed, got } }
            }
            Stage::Proposing | Stage::Yielding | Stage::Chosen => RequestError::DeadlineExceeded,
        };
        turn.answer(Response::Error { error });
        Progress::Done
    }
}

/// The message that tells a node of a chosen decree. An epoch also names the revision that it follows, so that no node skips an edit.
fn announcement(turn: &Turn<'_>, decree: Decree) -> PeerMessage {
    let unchanged = turn.view.catalog.as_ref().map(|held| held.update_from(held.position));
    match (decree.epoch, decree.catalog.or(unchanged).map(Box::new)) {
        (Some(epoch), catalog) => PeerMessage::Epoch { epoch, catalog },
        (None, Some(catalog)) => PeerMessage::Edits { catalog },
        (None, None) => PeerMessage::Hello,
    }
}

impl Machine for Proposal {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let reached = self.voters.all.iter().filter(|node| turn.reaches(**node)).count();
        if reached < self.voters.needed() {
            return self.give_up(turn, reached);
        }
        let promised = turn.epochs.kept().vote.promised;
        self.round = self.round.max(promised.map_or(0, |promised| promised.round));
        self.enter(turn, Stage::Preparing)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let PeerMessage::Voted { store, vote, has_taken } = message else {
            return Progress::Waiting;
        };
        let (ballot, is_voter) = (self.ballot(turn), self.voters.all.contains(&from));
        let has_taken = has_taken
            || self.stage == Stage::Proposing
                && Planted::PromiseCountsAsAccept.is_armed(turn.planted);
        match (self.stage, vote.promised) {
            (Stage::Yielding | Stage::Chosen, _) => Progress::Waiting,
            (_, Some(promised)) if promised > ballot => self.back_off(turn, promised),
            (stage, Some(promised))
                if promised == ballot && is_voter && has_taken == (stage == Stage::Proposing) =>
            {
                self.receive(turn, (from, store), *vote)
            }
            // A reply to an earlier ballot or stage.
            _ => Progress::Waiting,
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.order.take() {
            Some(order) => turn.restart(Request::Change(order), self.deadline_ns),
            None => Progress::Done,
        }
    }

    /// An edit was chosen instead. An epoch is still valid after it, but an edit is not.
    fn on_catalog(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.wanted.epoch.is_some() && (self.wanted.catalog.is_none() || self.order.is_some())
        {
            true if Planted::PromisesOutliveEdit.is_armed(turn.planted) => self.ask(turn),
            true => self.enter(turn, Stage::Preparing),
            false => Progress::Done,
        }
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.stage {
            _ if turn.now.mono_ns >= self.deadline_ns => self.give_up(turn, self.counted(turn)),
            Stage::Yielding => self.enter(turn, Stage::Preparing),
            Stage::Preparing | Stage::Proposing => self.ask(turn),
            Stage::Chosen => Progress::Waiting,
        }
    }
}

/// Acknowledges a command that has already taken effect.
#[derive(Clone)]
pub(crate) struct CarriedOut;

impl Machine for CarriedOut {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.answer(Response::Done(Nothing {}));
        Progress::Done
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
