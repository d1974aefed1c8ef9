//! Reclaim rounds: which process was asked to watch for which round, and whether its report can be true.

use kvorum_node::peer_message::{PeerFrame, PeerMessage, ReclaimAnswer, ReclaimStep};

use super::World;
use crate::checkers::p8_resurrection;

impl World {
    /// Notes a message that arrives, if it begins a watch.
    pub(super) fn note_watch(&mut self, number: u16, leader: u16, frame: &PeerFrame) {
        if let PeerMessage::Reclaim { step } = &frame.message
            && matches!(**step, ReclaimStep::Watch { .. })
            && let Some(life) = &mut self.nodes[usize::from(number)].life
        {
            life.watched.insert((leader, frame.token));
        }
    }

    /// Judges a message that is sent, if it reports an undisturbed watch.
    pub(super) fn judge_quiet(&mut self, number: u16, leader: u16, frame: &PeerFrame) {
        if let PeerMessage::Reclaimed { answer } = &frame.message
            && matches!(**answer, ReclaimAnswer::Fenced { is_quiet: true })
            && let Some(life) = &self.nodes[usize::from(number)].life
        {
            let has_watched = life.watched.contains(&(leader, frame.token));
            self.report(p8_resurrection::check_quiet(has_watched), Some(number), None);
        }
    }
}
