//! Polls members for their migration progress. A reply also proves that its sender is in the same epoch.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{Duty, Features};
use kvorum_ring::NodeId;

use crate::engine::kernel::machine::Turn;
use crate::limits;
use crate::peer_message::PeerMessage;

/// One round of polling. It is embedded in a machine and uses that machine's timer.
#[derive(Clone, Default)]
pub(crate) struct Survey {
    awaited: BTreeSet<NodeId>,
    answers: BTreeMap<NodeId, Answer>,
    until_ns: u64,
}

/// The fields of a [`PeerMessage::Duty`].
#[derive(Clone)]
struct Answer {
    store: u128,
    duty: Duty,
    disk: u64,
}

impl Survey {
    /// Polls those `nodes` that are reachable and support epochs.
    pub(crate) fn start(
        turn: &mut Turn<'_>,
        nodes: impl IntoIterator<Item = NodeId>,
        until_ns: u64,
    ) -> Survey {
        let understands = |node: NodeId| {
            let member = turn.view.member(node);
            member.is_some_and(|member| member.features.contains(Features::EPOCHS))
        };
        let awaited = nodes.into_iter().filter(|node| turn.reaches(*node) && understands(*node));
        let mut survey = Survey { awaited: awaited.collect(), answers: BTreeMap::new(), until_ns };
        survey.ask(turn);
        survey
    }

    /// Polls the nodes that have not replied, or stops waiting once the time is up.
    pub(crate) fn ask(&mut self, turn: &mut Turn<'_>) {
        if turn.now.mono_ns >= self.until_ns {
            return self.awaited.clear();
        }
        for node in &self.awaited {
            turn.send_to_any(*node, turn.token.0, PeerMessage::AskDuty);
        }
        turn.wake_at(
            turn.now.after_ms(turn.shrink.interval_ms(limits::ASK_AGAIN_MS)).min(self.until_ns),
        );
    }

    pub(crate) fn receive(&mut self, from: NodeId, message: PeerMessage) {
        if let PeerMessage::Duty { store, duty, disk } = message
            && self.awaited.remove(&from)
        {
            self.answers.insert(from, Answer { store, duty: *duty, disk });
        }
    }

    /// Stops waiting for a node.
    pub(crate) fn lose(&mut self, node: NodeId) {
        self.awaited.remove(&node);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.awaited.is_empty()
    }

    pub(crate) fn duty(&self, node: NodeId) -> Option<Duty> {
        self.answers.get(&node).map(|answer| answer.duty)
    }

    /// The store id of a node that has replied.
    pub(crate) fn store(&self, node: NodeId) -> Option<u128> {
        self.answers.get(&node).map(|answer| answer.store)
    }

    /// The store ids of the nodes that have replied.
    pub(crate) fn stores(&self) -> impl Iterator<Item = (NodeId, u128)> + '_ {
        self.answers.iter().map(|(node, answer)| (*node, answer.store))
    }

    /// The disk ids of the nodes that have replied.
    pub(crate) fn disks(&self) -> impl Iterator<Item = (NodeId, u64)> + '_ {
        self.answers.iter().map(|(node, answer)| (*node, answer.disk))
    }
}
