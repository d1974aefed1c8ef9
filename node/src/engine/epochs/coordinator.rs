//! The change coordinator: proposes the epochs that follow without an operator's command.
//!
//! - The reachable voter with the lowest id coordinates a layout change. It polls every node's migration progress, and proposes the next
//!   phase when all are done. There is no election, because two coordinators only slow each other down. The other nodes send it their epoch
//!   numbers periodically, so that neither side stays in an old epoch.
//! - A voter that accepted a proposal and learns no outcome proposes it again. It may have been chosen without any node knowing.
//! - A voter or a joining owner with a new store proposes an epoch that records the store's id, so that its votes count.
//!
//! If none of these cases applies, no messages are sent.

use std::collections::BTreeSet;

use kvorum_ring::NodeId;
use kvorum_store::{Now, Token};

use crate::engine::Engine;
use crate::engine::epochs::paxos::Proposal;
use crate::engine::epochs::survey::Survey;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::epoch::{CatalogPhase, Decree, Epoch};
use crate::limits;
use crate::peer_message::PeerMessage;

/// Schedules this node's checks for an epoch to propose.
#[derive(Clone, Debug, Default)]
pub(super) struct ChangeCoordinator {
    /// The next check, in monotonic nanoseconds. `None` if none is needed.
    next_ns: Option<u64>,
    /// At least one check has run since the epoch was adopted.
    has_looked: bool,
    /// Until then, this node does not compete with the proposer that it last voted for.
    quiet_ns: u64,
    /// The last survey or proposal. It may have ended.
    machine: Option<Token>,
}

impl ChangeCoordinator {
    pub(super) fn next_ns(&self) -> Option<u64> {
        self.next_ns
    }

    /// Starts over after a decree. The survey or proposal for an epoch outlasts an edit, or constant edits would starve it.
    pub(super) fn restart(&mut self, is_new_epoch: bool) {
        *self = match is_new_epoch {
            true => ChangeCoordinator::default(),
            false => ChangeCoordinator { quiet_ns: 0, ..self.clone() },
        };
    }

    /// Shortens the time for which this node leaves its accepted proposal to the proposer.
    pub(super) fn hurry(&mut self, now: Now) {
        self.quiet_ns = self.quiet_ns.min(now.after_ms(limits::BARRIER_PATIENCE_MS));
        self.next_ns = Some(self.next_ns.map_or(self.quiet_ns, |at_ns| at_ns.min(self.quiet_ns)));
    }

    /// Records that this node has promised a ballot or accepted a proposal.
    pub(super) fn voted(&mut self, now: Now) {
        self.quiet_ns = now.after_ms(limits::PROPOSAL_MS);
        self.next_ns.get_or_insert(self.quiet_ns);
    }
}

impl Engine {
    /// Runs the check if it is due, and schedules the next one.
    pub(in crate::engine) fn start_change_check(&mut self, now: Now) {
        let coordinator = &self.epochs.coordinator;
        if coordinator.has_looked && coordinator.next_ns.is_none_or(|next_ns| next_ns > now.mono_ns)
        {
            return;
        }
        let pause_ms = match coordinator.machine.is_some_and(|token| self.machines.has(token)) {
            true => Some(limits::STEWARD_MS),
            false => self.check_change(now),
        };
        let (coordinator, shrink) = (&mut self.epochs.coordinator, self.options.shrink);
        (coordinator.has_looked, coordinator.next_ns) =
            (true, pause_ms.map(|ms| now.after_ms(shrink.interval_ms(ms))));
    }

    /// Runs one check. Returns the milliseconds until the next one, if one is needed.
    fn check_change(&mut self, now: Now) -> Option<u64> {
        let (epoch, kept) = (self.view.epoch.clone(), &self.epochs.kept);
        let is_changing = !epoch.is_settled();
        let taken = kept.vote.accepted.as_ref().map(|taken| taken.decree());
        if epoch.gone.contains(&self.me) || epoch.number == 0 && taken.is_none() {
            return None;
        }
        let voters = epoch.voters();
        let needs_name = match epoch.catalog {
            CatalogPhase::Absent => voters.contains(&self.me),
            CatalogPhase::Frozen | CatalogPhase::Active => epoch.people().contains(&self.me),
        };
        let renamed = (needs_name && !epoch.names_store(self.me, kept.store)).then(|| {
            let mut next = epoch.next();
            next.stores.insert(self.me, kept.store);
            Decree::from(next)
        });
        let wanted = taken.or(renamed);
        if let Some(wanted) = &wanted
            && self.epochs.coordinator.quiet_ns <= now.mono_ns
        {
            let deadline_ns = now.after_ms(limits::PROPOSAL_MS);
            self.start_for_coordinator(
                now,
                Proposal::new(&epoch, wanted.clone(), None, deadline_ns),
            );
            return Some(limits::GREET_STEWARD_MS);
        }
        if !is_changing {
            return wanted.map(|_| limits::GREET_STEWARD_MS);
        }
        match self.change_coordinator() {
            Some(node) if node == self.me => {
                self.start_for_coordinator(now, Advance { survey: Survey::default() });
                return Some(limits::STEWARD_MS + limits::STEWARD_MEMBER_MS * voters.len() as u64);
            }
            Some(node) => self.greet(node),
            None => {}
        }
        Some(limits::GREET_STEWARD_MS)
    }

    /// The reachable voter with the lowest id.
    pub(in crate::engine) fn change_coordinator(&self) -> Option<NodeId> {
        let mut voters = self.view.epoch.voters().into_iter();
        voters.find(|node| *node == self.me || self.peers.is_up(*node))
    }

    fn start_for_coordinator(&mut self, now: Now, machine: impl Machine + 'static) {
        let token = self.start(now, Box::new(machine), None, Kind::Background);
        self.epochs.coordinator.machine = Some(token);
    }
}

/// Polls migration progress once, and proposes the next epoch if the nodes are ready.
#[derive(Clone)]
struct Advance {
    survey: Survey,
}

impl Advance {
    /// The nodes whose progress the next epoch depends on.
    fn awaited(epoch: &Epoch) -> BTreeSet<NodeId> {
        if epoch.is_resting() { epoch.leaving.clone() } else { epoch.people() }
    }

    fn due(&self, turn: &Turn<'_>) -> Option<Epoch> {
        let epoch = &turn.view.epoch;
        let is_done = |node: &NodeId| self.survey.duty(*node).is_some_and(|duty| duty.done);
        let mut nodes = Advance::awaited(epoch);
        if epoch.is_resting() {
            let fragments = |node: &NodeId| self.survey.duty(*node)?.fragments;
            nodes.retain(|node| is_done(node) && fragments(node).is_some_and(|it| it.held == 0));
            let disks = self.survey.disks().filter(|(node, _)| nodes.contains(node)).collect();
            return (!nodes.is_empty()).then(|| epoch.after_departure(disks));
        }
        let can_serve = || !epoch.is_stuck() || Planted::AdvancesOntoLost.is_armed(turn.planted);
        (nodes.iter().all(is_done) && can_serve()).then(|| {
            let mut next = epoch.advanced();
            next.stores.extend(self.survey.stores());
            next
        })
    }

    fn advance(&self, turn: &mut Turn<'_>) -> Progress {
        if !self.survey.is_over() {
            return Progress::Waiting;
        }
        let Some(wanted) = self.due(turn) else { return Progress::Done };
        let deadline_ns = turn.now.after_ms(limits::PROPOSAL_MS);
        let proposal = Proposal::new(&turn.view.epoch, wanted.into(), None, deadline_ns);
        turn.replace_with(Box::new(proposal))
    }
}

impl Machine for Advance {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let until_ns = turn.now.after_ms(limits::SURVEY_MS);
        self.survey = Survey::start(turn, Advance::awaited(&turn.view.epoch), until_ns);
        self.advance(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        self.survey.receive(from, message);
        self.advance(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.survey.lose(node);
        self.advance(turn)
    }

    fn on_epoch(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.survey.ask(turn);
        self.advance(turn)
    }
}
