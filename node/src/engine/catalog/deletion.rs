//! Deletes an empty bucket, without destroying a write that races with the deletion.
//!
//! ```text
//!   read barrier ──> listing ──> edit: close ──> fence ──> listing ──> edit: remove
//!                                                  └───────────┴─────> edit: reopen
//! ```
//!
//! The first listing spares a bucket with keys the interruption. Once the bucket is closed and fenced, no further write is acknowledged, so
//! the second listing is conclusive. The last edit applies only if the bucket's revision is still the one that closed it. Two nodes can
//! therefore finish one deletion at once, and the change coordinator finishes one that was interrupted (`upkeep.rs`).
//!
//! Outside `consensus` buckets, the fence also checks that quorum hints are delivered. One node may be *absent*, which means unreachable
//! from here. It accounts for at most one of a write's copies: its own, or a hint for it. So a write with W = 2 may be on a single other
//! owner, and the second listing scans all of them. If a further node goes down, the deletion fails.
//!
//! No node may be absent if the bucket has ever had W = 1, and the second listing then scans all owners too. In other buckets, the absent
//! node can still acknowledge a request that asks for W = 1. That write is dropped with the bucket.

use kvorum_protocol::message::{
    List, ListVersions, MergeRule, Nothing, OwnerCause, RequestOptions,
};
use kvorum_protocol::{
    BucketName, BucketSettings, Key, OperationId, Request, RequestError, Response, limits as bounds,
};
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::catalog::intent::{Intent, bucket_closed, check_deletable, unavailable};
use crate::catalog::{find_bucket, revision_of};
use crate::engine::catalog::fence::{self, Fence};
use crate::engine::catalog::{OUTCOME_UNKNOWN, editor, fail};
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, SubRequest, Turn};
use crate::engine::planted::Planted;
use crate::limits;

/// What the deletion waits for.
#[derive(Clone)]
enum Step {
    Barrier,
    FirstListing,
    Closing,
    Fence,
    SecondListing,
    Removing,
    /// The edit that reopens the bucket, before the deletion fails with this error.
    Reopening(RequestError),
    /// The members to learn of the removal.
    Spreading,
}

#[derive(Clone)]
pub(super) struct Deletion {
    /// After the barrier, this is the name under which the records are stored.
    name: BucketName,
    /// The revision that has closed the bucket; 0 before that.
    closed: u64,
    /// The highest revision of the bucket's keys.
    floor: u64,
    /// The node that was unreachable when the check of the hints began.
    absent: Option<NodeId>,
    /// Another node that has gone down since.
    went_down: Option<NodeId>,
    step: Step,
    /// The deadline for the checks. Each edit has its own.
    deadline_ns: u64,
}

impl Deletion {
    pub(super) fn admit(now: Now, name: &BucketName) -> Result<Box<dyn Machine>, RequestError> {
        check_deletable(name)?;
        Ok(Box::new(Deletion::new(now, name.detached(), 0)))
    }

    /// With a revision `closed` above 0, continues the deletion that closed the bucket then.
    pub(super) fn new(now: Now, name: BucketName, closed: u64) -> Deletion {
        let deadline_ns = now.after_ms(limits::BUCKET_DELETION_MS);
        Deletion {
            name,
            closed,
            floor: 0,
            absent: None,
            went_down: None,
            step: Step::Barrier,
            deadline_ns,
        }
    }

    fn begin_checks(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some((stored, settings)) = find_bucket(&turn.view.buckets, &self.name) else {
            return fail(turn, RequestError::NoSuchBucket);
        };
        if let Err(error) = fence::check_reachable(turn, settings.class) {
            return fail(turn, error);
        }
        if settings.rule != MergeRule::Consensus
            && let Err(error) = fence::check_no_sloppy_quorum(turn, stored)
        {
            return fail(turn, error);
        }
        self.name = stored.clone();
        self.list(turn, Step::FirstListing, None)
    }

    fn list(&mut self, turn: &mut Turn<'_>, step: Step, after: Option<Key>) -> Progress {
        self.step = step;
        let deadline_ms = limits::CATALOG_CHANGE_MS as u32;
        let may_be_on_one_owner = self.absent.is_some() || fence::is_single_copy(turn, &self.name);
        // A strict listing of a closed bucket scans all owners.
        let strict = self.closed > 0
            && may_be_on_one_owner
            && !Planted::DeletionListsQuorum.is_armed(turn.planted);
        let options = RequestOptions { deadline_ms, strict, ..RequestOptions::new(OperationId(0)) };
        let limit = turn.shrink.size(bounds::LIST_PAGE_ITEMS) as u32;
        let list = List { after, limit, ..List::new(self.name.clone(), options) };
        let request = Request::ListVersions(ListVersions { list, history: true });
        turn.begin(SubRequest { index: 0, request, deadline_ns: self.deadline_ns });
        Progress::Waiting
    }

    fn edit(&mut self, turn: &mut Turn<'_>, step: Step, intent: Intent) -> Progress {
        self.step = step;
        editor::edit(turn, intent, turn.now.after_ms(limits::CATALOG_CHANGE_MS))
    }

    fn close(&mut self, turn: &mut Turn<'_>) -> Progress {
        // An explicit generation, even 0, keeps a later bucket of the same name from being closed.
        let name = self.name.with_generation(self.name.generation().unwrap_or(0));
        self.edit(turn, Step::Closing, Intent::CloseBucket(name))
    }

    fn fence(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some(settings) = turn.view.buckets.get(&self.name) else { return self.spread(turn) };
        let BucketSettings { class, rule, .. } = *settings;
        self.step = Step::Fence;
        let fence = Fence::new(self.closed, Some(class), self.deadline_ns);
        match rule {
            MergeRule::Consensus if Planted::FloorNotRaised.is_armed(turn.planted) => {
                fence.begin(turn)
            }
            MergeRule::Consensus => fence.with_floor_of(self.name.clone()).begin(turn),
            _ => {
                if let Err(error) = fence::check_no_sloppy_quorum(turn, &self.name) {
                    return self.reopen(turn, error);
                }
                self.absent = turn.view.epoch.people().into_iter().find(|it| !turn.reaches(*it));
                fence.with_hints_of(self.name.clone(), self.absent).begin(turn);
            }
        }
        Progress::Waiting
    }

    fn remove(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Some(node) = self.went_down
            && !Planted::DeletionOutlivesPeer.is_armed(turn.planted)
        {
            return self.reopen(turn, unavailable(node, OwnerCause::Unreachable));
        }
        let (name, closed, floor) = (self.name.clone(), self.closed, self.floor);
        self.edit(turn, Step::Removing, Intent::RemoveBucket { name, closed, floor })
    }

    fn reopen(&mut self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        let (name, closed) = (self.name.clone(), self.closed);
        self.edit(turn, Step::Reopening(error), Intent::ReopenBucket { name, closed })
    }

    /// Reports what has become of the closed bucket, by whichever node's edit. `error` is the reason if it was reopened.
    fn conclude(&mut self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        match turn.view.revision_of(&self.name) {
            None => self.spread(turn),
            Some(_) if Planted::ClosedDeletionFails.is_armed(turn.planted) => fail(turn, error),
            Some(revision) if revision == self.closed => fail(turn, OUTCOME_UNKNOWN),
            Some(_) => fail(turn, error),
        }
    }

    fn spread(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.step = Step::Spreading;
        Fence::new(turn.view.position().revision, None, self.deadline_ns).begin(turn);
        Progress::Waiting
    }

    fn receive_page(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        let is_closed = self.closed > 0;
        let error = match response {
            Response::VersionPage(page) if !page.items.is_empty() => RequestError::BucketNotEmpty,
            Response::VersionPage(page)
                if page.next.is_some()
                    && !Planted::EmptyPageEndsDeletionCheck.is_armed(turn.planted) =>
            {
                return self.list(turn, self.step.clone(), page.next);
            }
            Response::VersionPage(_) if is_closed => return self.remove(turn),
            Response::VersionPage(_) => return self.close(turn),
            Response::Error { error } => error,
            _ => RequestError::DeadlineExceeded,
        };
        if is_closed { self.reopen(turn, error) } else { fail(turn, error) }
    }
}

impl Machine for Deletion {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.closed > 0 {
            return self.fence(turn);
        }
        turn.await_barrier();
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        match (self.step.clone(), response) {
            (Step::Barrier | Step::Closing, Response::Error { error }) => fail(turn, error),
            (Step::Barrier, _) => self.begin_checks(turn),
            (Step::FirstListing | Step::SecondListing, response) => {
                self.receive_page(turn, response)
            }
            (Step::Closing, Response::Buckets(done)) => {
                self.closed = revision_of(&done.buckets[0].settings);
                self.fence(turn)
            }
            (Step::Removing, _) => self.conclude(turn, bucket_closed(turn.me)),
            (Step::Reopening(error), _) => self.conclude(turn, error),
            (Step::Closing | Step::Fence | Step::Spreading, _) => Progress::Waiting,
        }
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, _index: usize, outcome: ChildOutcome) -> Progress {
        match (&self.step, outcome) {
            (Step::Spreading, _) => {
                turn.answer(Response::Done(Nothing {}));
                Progress::Done
            }
            (_, ChildOutcome::Fenced { floor }) => {
                self.floor = floor;
                self.list(turn, Step::SecondListing, None)
            }
            (_, ChildOutcome::Blocked { node, cause }) => {
                self.reopen(turn, unavailable(node, cause))
            }
            _ => self.reopen(turn, RequestError::DeadlineExceeded),
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        let is_checking = matches!(self.step, Step::Fence | Step::SecondListing);
        let may_have_hints = !turn.view.is_consensus(&self.name);
        if is_checking && may_have_hints && Some(node) != self.absent {
            self.went_down = Some(node);
        }
        Progress::Waiting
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
