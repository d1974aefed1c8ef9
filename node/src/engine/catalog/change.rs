//! A request that creates or changes a bucket, or creates a token.
//!
//! ```text
//!   start the catalog, if there is none ──> read barrier ──> epochs that a new bucket needs ──> edit ──> fence
//! ```
//!
//! The first bucket of a replication factor adds its class to the layout, and the first `consensus` bucket takes an epoch too. The request
//! is validated before, because neither can be undone. A change that finds its settings in place is fenced as well: it may be the retry of
//! one whose fence has failed.

use kvorum_protocol::message::{ChangeAsk, ChangeStep, MergeRule, RequestOptions};
use kvorum_protocol::{BucketSettings, OperationId, Request, RequestError, Response};

use crate::catalog::intent::Intent;
use crate::catalog::revision_of;
use crate::engine::ClusterView;
use crate::engine::catalog::fence::{self, Fence};
use crate::engine::catalog::{OUTCOME_UNKNOWN, editor, fail};
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, SubRequest, Turn};
use crate::engine::planted::Planted;
use crate::epoch::CatalogPhase;

impl ClusterView {
    /// The next epoch that a new bucket with these settings needs, if any.
    pub(crate) fn missing_step(&self, settings: &BucketSettings) -> Option<ChangeStep> {
        if !self.layout().classes().any(|class| class.id() == settings.class) {
            return Some(ChangeStep::AddClass { n: settings.n()? });
        }
        let is_first = settings.rule == MergeRule::Consensus && self.epoch.consensus.is_none();
        is_first.then_some(ChangeStep::AllowConsensus)
    }
}

/// What the request waits for.
#[derive(Clone)]
enum Step {
    Epoch,
    Barrier,
    Edit { is_in_place: bool },
    Fence { response: Box<Response> },
}

#[derive(Clone)]
pub(super) struct ChangeRequest {
    intent: Intent,
    deadline_ns: u64,
    step: Step,
}

impl ChangeRequest {
    pub(super) fn new(intent: Intent, deadline_ns: u64) -> ChangeRequest {
        ChangeRequest { intent, deadline_ns, step: Step::Barrier }
    }

    fn ask_for_epoch(&mut self, turn: &mut Turn<'_>, step: ChangeStep) -> Progress {
        self.step = Step::Epoch;
        let request =
            Request::Change(ChangeAsk { step, options: RequestOptions::new(OperationId(0)) });
        turn.begin(SubRequest { index: 0, request, deadline_ns: self.deadline_ns });
        Progress::Waiting
    }

    /// Continues once this node is known to be current.
    fn edit(&mut self, turn: &mut Turn<'_>) -> Progress {
        let plan = match editor::plan(turn, &self.intent) {
            Ok(plan) => plan,
            Err(error) => return fail(turn, error),
        };
        match &self.intent {
            Intent::CreateBucket(bucket) => {
                if let Some(step) = turn.view.missing_step(&bucket.settings) {
                    return self.ask_for_epoch(turn, step);
                }
            }
            Intent::SetBucket(bucket) if bucket.settings.rule == MergeRule::Consensus => {
                if let Err(error) = fence::check_reachable(turn, bucket.settings.class) {
                    return fail(turn, error);
                }
            }
            _ => {}
        }
        self.step = Step::Edit { is_in_place: plan.changes.is_empty() };
        editor::edit(turn, self.intent.clone(), self.deadline_ns)
    }

    fn fence(&mut self, turn: &mut Turn<'_>, response: Response, is_in_place: bool) -> Progress {
        let settings = match &response {
            Response::Buckets(done)
                if !(is_in_place && Planted::RetrySkipsFence.is_armed(turn.planted)) =>
            {
                &done.buckets[0].settings
            }
            _ => {
                turn.answer(response);
                return Progress::Done;
            }
        };
        // Other buckets stay available without a majority of the owners, so no number of owners could enforce their settings.
        let is_enforced =
            matches!(self.intent, Intent::SetBucket(_)) && settings.rule == MergeRule::Consensus;
        let class = is_enforced.then_some(settings.class);
        Fence::new(revision_of(settings), class, self.deadline_ns).begin(turn);
        self.step = Step::Fence { response: Box::new(response) };
        Progress::Waiting
    }
}

impl Machine for ChangeRequest {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.view.uses_gossip() {
            // This node has just learned that, and the runtime answers the retry.
            return fail(turn, RequestError::WrongLayout);
        }
        if turn.view.epoch.catalog == CatalogPhase::Absent {
            return self.ask_for_epoch(turn, ChangeStep::StartCatalog);
        }
        self.step = Step::Barrier;
        turn.await_barrier();
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        match (&self.step, response) {
            // The epoch may still be chosen, but the change itself will not be.
            (Step::Epoch, Response::Error { error }) if !error.is_not_applied() => {
                fail(turn, RequestError::DeadlineExceeded)
            }
            (_, Response::Error { error }) => fail(turn, error),
            (Step::Epoch, _) => self.start(turn),
            (Step::Barrier, _) => self.edit(turn),
            (&Step::Edit { is_in_place }, response) => self.fence(turn, response, is_in_place),
            (Step::Fence { .. }, _) => Progress::Waiting,
        }
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, _index: usize, outcome: ChildOutcome) -> Progress {
        let is_fenced = matches!(outcome, ChildOutcome::Fenced { .. })
            || Planted::FailedFenceAcknowledged.is_armed(turn.planted);
        match &self.step {
            Step::Fence { response } if is_fenced => {
                turn.answer(Response::clone(response));
                Progress::Done
            }
            _ => fail(turn, OUTCOME_UNKNOWN),
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    fn carries_records(&self) -> bool {
        false
    }

    /// No timer is set, because every step ends by a deadline of its own.
    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
