//! Has one edit of the catalog chosen: plans it for the current revision, proposes it, and plans it again if another decree comes first.
//!
//! A chosen edit proves that its plan was current. A refusal does not, so the parent passes a read barrier first if a client will see it.

use std::sync::Arc;

use kvorum_protocol::{RequestError, Response};
use kvorum_ring::NodeId;

use crate::catalog::intent::{Intent, Plan, Planner};
use crate::catalog::{Edit, Update};
use crate::engine::catalog::stall::stalled;
use crate::engine::catalog::{CatalogWork, OUTCOME_UNKNOWN, fail};
use crate::engine::epochs::paxos::Proposal;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::epoch::Decree;
use crate::limits;
use crate::peer_message::PeerMessage;

/// Plans an intent for the catalog that this node has adopted.
pub(super) fn plan(turn: &Turn<'_>, intent: &Intent) -> Result<Plan, RequestError> {
    let planner = Planner {
        me: turn.me,
        catalog: turn.view.catalog.as_ref().expect("a node never loses its catalog while it runs"),
        tokens: &turn.view.tokens,
        wall_ms: turn.now.wall_ms,
        latest_ms: turn.clocks.bounds_ms(turn.now).1,
        shrink: turn.shrink,
        planted: turn.planted,
    };
    planner.plan(intent)
}

/// Starts an editor as a child, which answers through [`Machine::on_response`] by the deadline. The node must have a catalog.
pub(super) fn edit(turn: &mut Turn<'_>, intent: Intent, deadline_ns: u64) -> Progress {
    turn.start(0, Kind::Background, Box::new(Editor { intent, deadline_ns, attempt: None }));
    Progress::Waiting
}

#[derive(Clone)]
struct Editor {
    intent: Intent,
    deadline_ns: u64,
    /// `None` while earlier editors of this node run.
    attempt: Option<Attempt>,
}

/// The proposal of an edit for one revision.
#[derive(Clone)]
struct Attempt {
    response: Response,
    edit: Arc<Edit>,
    proposal: Proposal,
}

impl Editor {
    fn propose(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Plan { changes, response } = match plan(turn, &self.intent) {
            Ok(plan) => plan,
            Err(error) => return fail(turn, error),
        };
        if changes.is_empty() {
            turn.answer(response);
            return Progress::Done;
        }
        let after = turn.view.position().revision;
        let edit = Arc::new(Edit { revision: after + 1, proposer: turn.token.0, changes });
        let decree = Decree {
            epoch: None,
            catalog: Some(Update::Edits { after, edits: vec![edit.clone()] }),
        };
        let round = self.attempt.as_ref().map_or(0, |attempt| attempt.proposal.round());
        let proposal =
            Proposal::new(&turn.view.epoch, decree, None, self.deadline_ns).after_round(round);
        self.attempt = Some(Attempt { response, edit, proposal });
        self.drive(turn, |proposal, turn| proposal.start(turn))
    }

    /// Passes an event to the proposal, which ends only by giving up.
    fn drive(
        &mut self,
        turn: &mut Turn<'_>,
        call: impl FnOnce(&mut Proposal, &mut Turn<'_>) -> Progress,
    ) -> Progress {
        let Some(Attempt { proposal, .. }) = &mut self.attempt else { return Progress::Waiting };
        match call(proposal, turn) {
            Progress::Waiting => {
                // A chosen proposal would wait for its adoption until the deadline.
                let check_ns = turn.now.after_ms(limits::STALLED_SAVE_MS);
                turn.wake_at(turn.alarm_ns.unwrap_or(self.deadline_ns).min(check_ns));
                Progress::Waiting
            }
            Progress::Done if proposal.is_out() => fail(turn, OUTCOME_UNKNOWN),
            Progress::Done => fail(turn, RequestError::DeadlineExceeded),
        }
    }
}

impl Writes<CatalogWork> for Editor {}

impl Machine for Editor {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let token = turn.token;
        turn.catalog.write(self).editors.push_back(token);
        turn.wake_at(self.deadline_ns);
        Progress::Waiting
    }

    /// The earlier editors have ended.
    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, _response: Response) -> Progress {
        self.propose(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        self.drive(turn, |proposal, turn| proposal.on_reply(turn, from, message))
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch();
        self.on_catalog(turn)
    }

    fn on_catalog(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (Some(attempt), Some(catalog)) = (&self.attempt, &turn.view.catalog) else {
            return Progress::Waiting;
        };
        let is_own = |chosen: &Edit| match Planted::EqualEditIsOwn.is_armed(turn.planted) {
            true => chosen.changes == attempt.edit.changes,
            false => chosen.proposer == attempt.edit.proposer,
        };
        match catalog.edit(attempt.edit.revision) {
            Some(chosen) if is_own(chosen) => {
                turn.answer(attempt.response.clone());
                Progress::Done
            }
            // A snapshot does not show whose edits it contains.
            None if catalog.position.revision >= attempt.edit.revision
                && attempt.proposal.is_out() =>
            {
                fail(turn, OUTCOME_UNKNOWN)
            }
            _ => self.propose(turn),
        }
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_stalled = turn.epochs.is_stalled(turn.now);
        match &self.attempt {
            Some(attempt) if is_stalled && attempt.proposal.is_out() => fail(turn, OUTCOME_UNKNOWN),
            _ if is_stalled => fail(turn, stalled(turn.me)),
            Some(_) => self.drive(turn, |proposal, turn| proposal.on_deadline(turn)),
            None => fail(turn, RequestError::DeadlineExceeded),
        }
    }
}
