//! The read barrier: confirms that this node has every edit of the catalog that was chosen before the barrier began.
//!
//! It asks the voters for their positions. A chosen edit was accepted by a quorum, so every quorum has a voter that has adopted it or is
//! still deciding on it. The barrier passes once this node has caught up with a quorum, and knows the outcome of what they were deciding.
//! A voter with an accepted proposal completes it if its proposer does not. A new epoch may have other voters, so the barrier starts over.
//!
//! All requests that arrive during one barrier share the next. No clock is involved, unlike with leases.

use std::collections::BTreeMap;

use kvorum_protocol::message::{Features, Nothing, OwnerCause, OwnerFailure};
use kvorum_protocol::{RequestError, Response};
use kvorum_ring::NodeId;
use kvorum_store::{Now, Token};

use crate::catalog::Gossiped;
use crate::engine::Engine;
use crate::engine::catalog::CatalogWork;
use crate::engine::catalog::stall::stalled;
use crate::engine::catalog::start::gossiped_digest;
use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::planted::Planted;
use crate::limits;
use crate::peer_message::{PeerMessage, PositionReport};

impl Engine {
    /// Answers [`PeerMessage::AskPosition`].
    pub(in crate::engine) fn report_position(&mut self, now: Now, (to, token): (NodeId, u64)) {
        let lacks_catalog = self.view.catalog.is_none();
        let is_frozen = lacks_catalog && self.view.gossiped == Gossiped::Frozen;
        let report = PositionReport {
            store: self.epochs.kept().store,
            revision: self.view.position().revision,
            is_deciding: self.epochs.is_deciding(&self.view),
            is_gossiped: lacks_catalog && self.view.gossiped != Gossiped::No,
            frozen: is_frozen.then(|| gossiped_digest(&self.view)),
            has_lost_catalog: self.has_lost_catalog(),
        };
        self.epochs.hurry(now);
        self.send_to_any(now, to, token, PeerMessage::Position { report: Box::new(report) });
    }
}

/// Asks a node for its position, unless it is unreachable or its release has no catalog. Returns whether it was asked.
pub(super) fn ask_position(turn: &mut Turn<'_>, node: NodeId) -> bool {
    let is_old = turn.view.catalog.is_none()
        && turn.view.member(node).is_none_or(|member| !member.features.contains(Features::CATALOG));
    let can_answer = turn.reaches(node) && !is_old;
    if can_answer {
        turn.send_to_any(node, turn.token.0, PeerMessage::AskPosition);
    }
    can_answer
}

#[derive(Clone)]
pub(super) struct Barrier {
    waiting: Vec<Token>,
    deadline_ns: u64,
    /// The first report of each voter. A later one could only ask for more than is needed.
    reports: BTreeMap<NodeId, PositionReport>,
}

impl Barrier {
    pub(super) fn new(now: Now, waiting: Vec<Token>) -> Barrier {
        Barrier { waiting, deadline_ns: now.after_ms(limits::BARRIER_MS), reports: BTreeMap::new() }
    }

    /// Whether this node knows everything that a voter may have helped to choose.
    fn has_caught_up(&self, turn: &Turn<'_>, voter: NodeId) -> bool {
        let Some(report) = self.reports.get(&voter) else { return false };
        let is_deciding =
            report.is_deciding && !Planted::BarrierIgnoresAccepted.is_armed(turn.planted);
        turn.view.position().revision >= report.revision.saturating_add(is_deciding.into())
    }

    fn is_named(&self, turn: &Turn<'_>, voter: NodeId) -> bool {
        let report = self.reports.get(&voter);
        report.is_none_or(|report| turn.view.epoch.names_store(voter, report.store))
            || Planted::BarrierCountsWiped.is_armed(turn.planted)
    }

    /// Whether these voters are a quorum, as in Paxos: a majority that has not lost its disks, or all.
    fn is_quorum(&self, turn: &Turn<'_>, counts: impl Fn(NodeId) -> bool) -> bool {
        let voters = turn.view.epoch.voters();
        let named = voters.iter().filter(|node| counts(**node) && self.is_named(turn, **node));
        2 * named.count() > voters.len() || voters.iter().all(|node| counts(*node))
    }

    /// Asks the voters that do not count yet. Asking again also prompts a catch-up whose messages were lost.
    fn ask(&mut self, turn: &mut Turn<'_>) -> Progress {
        for voter in turn.view.epoch.voters() {
            if !self.has_caught_up(turn, voter) {
                ask_position(turn, voter);
            }
        }
        let again_ms = turn.shrink.interval_ms(limits::ASK_AGAIN_MS);
        turn.wake_at(turn.now.after_ms(again_ms).min(self.deadline_ns));
        self.advance(turn)
    }

    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_current = Planted::NoBarrier.is_armed(turn.planted)
            || self.is_quorum(turn, |node| self.has_caught_up(turn, node));
        let is_new = turn.view.is_new_and_alone() && !turn.epochs.has_lost_catalog(turn.view);
        if is_current && turn.view.catalog.is_some() || is_new {
            turn.epochs.write(self).confirm_catalog();
            return self.end(turn, Response::Done(Nothing {}));
        }
        if turn.epochs.is_stalled(turn.now) && turn.epochs.is_ahead_of(turn.view) {
            return self.end(turn, Response::Error { error: stalled(turn.me) });
        }
        let can_count = |node| turn.reaches(node) || self.has_caught_up(turn, node);
        if turn.now.mono_ns < self.deadline_ns && self.is_quorum(turn, can_count) {
            return Progress::Waiting;
        }
        let error = self.failure(turn);
        self.end(turn, Response::Error { error })
    }

    fn failure(&self, turn: &Turn<'_>) -> RequestError {
        let voters = turn.view.epoch.voters();
        let failure = |node: &NodeId| {
            let cause = match *node {
                node if !turn.reaches(node) => OwnerCause::Unreachable,
                node if self.reports.get(&node).is_some_and(|it| it.has_lost_catalog) => {
                    OwnerCause::CatalogLost
                }
                node if !self.is_named(turn, node) => OwnerCause::Refilling,
                node if self.reports.contains_key(&node) || node == turn.me => return None,
                _ => OwnerCause::TimedOut,
            };
            Some(OwnerFailure { node: *node, cause })
        };
        let causes: Vec<OwnerFailure> = voters.iter().filter_map(failure).collect();
        // A catalog is started without a request only if all members take part.
        let needed = if turn.view.catalog.is_some() { voters.len() / 2 + 1 } else { voters.len() };
        let got = (voters.len() - causes.len()).min(needed - 1);
        let [needed, got] = [needed, got].map(|count| u8::try_from(count).unwrap_or(u8::MAX));
        RequestError::Unavailable { needed, got, causes }
    }

    fn end(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        let results = self.waiting.iter().map(|machine| (*machine, response.clone()));
        turn.catalog.write(self).results.extend(results);
        Progress::Done
    }
}

impl Writes<CatalogWork> for Barrier {}

impl Writes<Epochs> for Barrier {}

impl Machine for Barrier {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.ask(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        if let PeerMessage::Position { report } = message {
            self.reports.entry(from).or_insert(*report);
        }
        self.advance(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, _node: NodeId) -> Progress {
        self.advance(turn)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        if Planted::BarrierKeepsVoters.is_armed(turn.planted) && turn.view.catalog.is_some() {
            return self.end(turn, Response::Done(Nothing {}));
        }
        turn.enter_current_epoch();
        self.reports.clear();
        self.ask(turn)
    }

    fn on_catalog(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.advance(turn)
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.ask(turn)
    }
}
