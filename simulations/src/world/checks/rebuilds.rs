//! Checks the order in which a rebuild reads its sources.
//!
//! The rebuilding node may have acknowledged a write that is still in flight to another owner, and that its coordinator may lose in a
//! crash. So a source must sync before its first answer, and every source must be read after all have first answered. The fault budget
//! allows no wipe at such a moment, so the simulator checks this rule instead of waiting for a lost write.

use std::collections::BTreeMap;

use kvorum_antientropy::{Answer, Question};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_store::Token;

use crate::checkers::p1_acknowledged_writes;
use crate::world::World;

/// A node's page requests and answers since it last lost records.
#[derive(Debug, Default)]
pub(crate) struct Rebuild {
    sources: BTreeMap<u16, Source>,
}

#[derive(Debug, Default)]
struct Source {
    /// When it was last asked for the beginning of a partition.
    asked_ns: u64,
    /// When its first page arrived.
    answered_ns: Option<u64>,
    /// The last request before the first page, by token and number.
    question: Option<(u64, u32)>,
    /// The source's run and its unsynced writes when that request first arrived.
    unsynced: Option<(u32, Vec<Token>)>,
}

impl World {
    fn source_of(&mut self, reader: u16, source: u16) -> Option<&mut Source> {
        Some(self.process(reader)?.rebuild.as_mut()?.sources.entry(source).or_default())
    }

    /// A node's run number, and the writes that it has minted but not synced.
    fn unsynced(&self, number: u16) -> (u32, Vec<Token>) {
        let node = &self.nodes[usize::from(number)];
        let pending = node.process.iter().flat_map(|process| &process.pending);
        (node.run, pending.filter(|one| one.minted.is_some()).map(|one| one.token).collect())
    }

    /// Checks an outgoing page request or page.
    pub(crate) fn check_rebuild_message(&mut self, number: u16, to: u16, frame: &PeerFrame) {
        let now_ns = self.schedule.now_ns();
        match &frame.message {
            PeerMessage::Ask { number: asked, question } => {
                if let Question::Records { after, .. } = &**question
                    && let Some(source) = self.source_of(number, to)
                {
                    source.asked_ns = if after.is_none() { now_ns } else { source.asked_ns };
                    source.question = source.answered_ns.is_none().then_some((frame.token, *asked));
                    source.unsynced = None;
                }
            }
            PeerMessage::Answered { number: asked, answer, .. }
                if matches!(**answer, Answer::Records { .. }) =>
            {
                let (run, now) = self.unsynced(number);
                let source = self.source_of(to, number);
                let then = source.filter(|it| it.question == Some((frame.token, *asked)));
                let then = then.and_then(|it| it.unsynced.as_ref()).filter(|it| it.0 == run);
                let is_early = then.is_some_and(|(_, then)| then.iter().any(|it| now.contains(it)));
                self.report(p1_acknowledged_writes::check_first_page(is_early), Some(number), None);
            }
            _ => {}
        }
    }

    /// Records an incoming page request or page.
    pub(crate) fn note_rebuild_message(&mut self, number: u16, from: u16, frame: &PeerFrame) {
        let now_ns = self.schedule.now_ns();
        match &frame.message {
            PeerMessage::Ask { number: asked, question }
                if matches!(**question, Question::Records { .. }) =>
            {
                let unsynced = self.unsynced(number);
                let source = self.source_of(from, number);
                if let Some(source) = source.filter(|it| it.question == Some((frame.token, *asked)))
                {
                    source.unsynced.get_or_insert(unsynced);
                }
            }
            PeerMessage::Answered { answer, .. } if matches!(**answer, Answer::Records { .. }) => {
                if let Some(source) = self.source_of(number, from) {
                    source.answered_ns.get_or_insert(now_ns);
                }
            }
            _ => {}
        }
    }

    /// Checks the read order of a finished rebuild. Skipped in plans with layout changes, where the sources change too.
    pub(crate) fn end_rebuild(&mut self, number: u16) {
        let rebuild = self.process(number).and_then(|process| process.rebuild.take());
        let Some(Rebuild { sources }) = rebuild.filter(|_| !self.epochs.may_change) else { return };
        for (node, source) in &sources {
            let is_later = |other: &Source| other.answered_ns > Some(source.asked_ns);
            let later = sources.iter().find(|(other, it)| *other != node && is_later(it));
            let checked = p1_acknowledged_writes::check_read_again(*node, later.map(|it| *it.0));
            self.report(checked, Some(number), None);
        }
    }
}
