//! Asking members how far they are with their duties. An answer also proves that its sender is in the same epoch.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{Duty, Features};
use kvorum_ring::NodeId;

use crate::engine::kernel::machine::Turn;
use crate::limits;
use crate::peer_message::PeerMessage;

/// One round of questions, as a part of a machine. It uses that machine's alarm.
#[derive(Clone, Default)]
pub(crate) struct Survey {
    awaited: BTreeSet<NodeId>,
    /// Each answer with the store that its sender has.
    answers: BTreeMap<NodeId, (u128, Duty)>,
    until_ns: u64,
}

impl Survey {
    /// Asks those of the nodes that can be reached, and would understand the question.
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

    /// Asks those again who have not answered, or gives them up when the time is over.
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

    pub(crate) fn hear(&mut self, from: NodeId, message: PeerMessage) {
        if let PeerMessage::Duty { store, duty } = message
            && self.awaited.remove(&from)
        {
            self.answers.insert(from, (store, *duty));
        }
    }

    /// A node will not answer.
    pub(crate) fn lose(&mut self, node: NodeId) {
        self.awaited.remove(&node);
    }

    /// Whether nobody is awaited any more.
    pub(crate) fn is_over(&self) -> bool {
        self.awaited.is_empty()
    }

    /// What a node has answered.
    pub(crate) fn duty(&self, node: NodeId) -> Option<Duty> {
        self.answers.get(&node).map(|(_, duty)| *duty)
    }

    /// The stores of those who have answered.
    pub(crate) fn stores(&self) -> impl Iterator<Item = (NodeId, u128)> + '_ {
        self.answers.iter().map(|(node, (store, _))| (*node, *store))
    }
}
