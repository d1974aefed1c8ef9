//! Follows the surveys in which a bulk machine asks its peers for their fragments of an upload.
//!
//! A node that finishes an upload may count the fragments of a silent holder, because it cannot know of a wipe there. Once every peer has
//! answered, it knows which holders have nothing, and P15 no longer counts their wiped fragments.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::bulk::{BulkFrame, BulkInput, BulkMessage};
use kvorum_node::engine::ClusterView;
use kvorum_protocol::Actor;
use kvorum_ring::NodeId;

/// One task's first survey.
#[derive(Debug)]
struct Survey {
    upload: Actor,
    asked: BTreeSet<NodeId>,
    /// For each peer that has answered, whether it has reported no fragment.
    answers: BTreeMap<NodeId, bool>,
    /// The task has asked again, or may have stopped waiting for a peer.
    is_disturbed: bool,
}

/// The surveys of one bulk machine.
#[derive(Debug, Default)]
pub(crate) struct Surveys {
    by_task: BTreeMap<u64, Survey>,
    /// The task that the machine's last input has answered.
    just_answered: Option<u64>,
}

impl Surveys {
    pub(crate) fn note_sent(&mut self, to: NodeId, frame: &BulkFrame) {
        let BulkMessage::Describe(name) = &frame.message else { return };
        let survey = self.by_task.entry(frame.task).or_insert_with(|| Survey {
            upload: name.upload,
            asked: BTreeSet::new(),
            answers: BTreeMap::new(),
            is_disturbed: false,
        });
        let is_repeated = !survey.asked.insert(to);
        survey.is_disturbed |= is_repeated;
    }

    pub(crate) fn note_input(&mut self, input: &BulkInput) {
        self.just_answered = None;
        match input {
            BulkInput::PeerDown(_) => {
                self.by_task.values_mut().for_each(|survey| survey.is_disturbed = true);
            }
            BulkInput::Peer { from, frame } => {
                if let BulkMessage::Described { parts, .. } = &frame.message
                    && let Some(survey) = self.by_task.get_mut(&frame.task)
                {
                    survey.answers.entry(*from).or_insert(parts.is_empty());
                    self.just_answered = Some(frame.task);
                }
            }
            _ => {}
        }
    }

    /// The peers without fragments of an upload, if the last input has completed a survey of it by all members.
    pub(crate) fn known_empty(&self, upload: Actor, view: &ClusterView) -> BTreeSet<NodeId> {
        let Some(survey) = self.just_answered.map(|task| &self.by_task[&task]) else {
            return BTreeSet::new();
        };
        let is_complete = survey.answers.len() + 1 == view.members.len();
        if survey.upload != upload || survey.is_disturbed || !is_complete {
            return BTreeSet::new();
        }
        survey.answers.iter().filter(|(_, is_empty)| **is_empty).map(|(node, _)| *node).collect()
    }
}
