//! Changes and reads the [catalog](crate::catalog) of buckets and tokens.
//!
//! | module | job |
//! |---|---|
//! | `barrier` | confirms that this node has the newest catalog |
//! | `lookup` | lists, settings, and requests for a bucket that is unknown here |
//! | `change` | creates and changes buckets, and creates tokens |
//! | `deletion` | closes a bucket, checks that it is empty, and removes it |
//! | `editor` | has one edit chosen |
//! | `fence` | waits until the owners have a change, and refuses coordinators that lack it |
//! | `records` | reads the records of a closed bucket, and drops those of a removed one |
//! | `hints` | checks that no write to a closed bucket is still on its way to the owners |
//! | `stall` | holds requests while an edit is saved, and refuses them if the disk is full |
//! | `start` | starts the catalog of a new or upgraded cluster |
//! | `upkeep` | starts the work that no request asks for |
//!
//! A request for a known bucket uses the node's own copy, so it needs no majority. In a `consensus` bucket, a write that starts after a
//! change was acknowledged uses the new settings. A concurrent write takes effect before every later request for its key, or never.

mod barrier;
mod change;
mod deletion;
mod editor;
mod fence;
mod hints;
mod lookup;
pub(crate) mod records;
pub(crate) mod stall;
pub(crate) mod start;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kvorum_protocol::message::{
    CatalogState, CatalogStatus, Features, Nothing, OwnerCause, OwnerFailure,
};
use kvorum_protocol::{BucketName, OperationId, Request, RequestError, Response};
use kvorum_ring::{ClassId, NodeId};
use kvorum_store::{Now, Token};

use crate::catalog::intent::Intent;
use crate::engine::catalog::barrier::Barrier;
use crate::engine::catalog::change::ChangeRequest;
use crate::engine::catalog::deletion::Deletion;
use crate::engine::catalog::lookup::Lookup;
use crate::engine::catalog::upkeep::Upkeep;
use crate::engine::kernel::machine::{Machine, Progress, Turn, small};
use crate::engine::kernel::registry::Kind;
use crate::engine::request::route::RequestContext;
use crate::engine::{Engine, ToParent};
use crate::epoch::CatalogPhase;
use crate::limits;

/// The state that the catalog's machines share.
#[derive(Clone, Debug, Default)]
pub(crate) struct CatalogWork {
    /// The last read barrier, which may have ended, and the machines that wait for the next one.
    barrier: Option<Token>,
    awaiting_barrier: Vec<Token>,
    /// The results of barriers, for the machines that have waited.
    results: VecDeque<(Token, Response)>,
    /// The editor that may propose, which may have ended, and those that wait. Two proposals of one node would only preempt each other.
    editor: Option<Token>,
    editors: VecDeque<Token>,
    /// The last walk that reads a closed bucket for each peer. It may have ended.
    floor_walks: BTreeMap<NodeId, Token>,
    /// The last walk that drops a removed bucket. It may have ended.
    dropping: Option<Token>,
    /// Removed buckets of which a record was seen since that walk began.
    leftovers: BTreeSet<(BucketName, ClassId)>,
    upkeep: Upkeep,
    /// Connected peers that have another catalog. They count as down.
    pub(crate) conflicts: BTreeSet<NodeId>,
}

impl CatalogWork {
    pub(crate) fn await_barrier(&mut self, machine: Token) {
        self.awaiting_barrier.push(machine);
    }

    /// Notes that a record of a removed bucket may be stored here.
    pub(crate) fn note_leftover(&mut self, bucket: (BucketName, ClassId)) {
        self.leftovers.insert(bucket);
    }
}

impl Engine {
    /// Starts the catalog's machines that are due, and wakes those that wait. Returns whether that may have made more work due.
    pub(super) fn advance_catalog_work(&mut self, now: Now) -> bool {
        let is_running = |token: Option<Token>| token.is_some_and(|it| self.machines.has(it));
        if let Some((machine, response)) = self.catalog.results.pop_front() {
            self.child_results.push_back((machine, ToParent::Response(0, response)));
            return true;
        }
        if !self.catalog.awaiting_barrier.is_empty() && !is_running(self.catalog.barrier) {
            let barrier = Barrier::new(now, std::mem::take(&mut self.catalog.awaiting_barrier));
            self.catalog.barrier = Some(self.start(now, Box::new(barrier), None, Kind::Background));
            return true;
        }
        if !is_running(self.catalog.editor)
            && let Some(editor) = self.catalog.editors.pop_front()
        {
            self.catalog.editor = Some(editor);
            self.catalog.results.push_back((editor, Response::Done(Nothing {})));
            return true;
        }
        !self.stopped && (self.start_catalog_upkeep(now) || self.start_dropping(now))
    }

    /// Whether a peer has another catalog, so that nothing may be exchanged with it.
    pub fn has_catalog_conflict(&self, peer: NodeId) -> bool {
        self.catalog.conflicts.contains(&peer)
    }

    /// Checks that this node may use its buckets and tokens. It may not if at least half of the members have another catalog, and this
    /// node is evidently the one that has lost its state. Either it keeps them in gossip, as after an earlier release has run in a new
    /// directory. Or it has the first layout, in which those members own nothing, so that its quorums would not need them.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`], which names those members.
    pub fn check_catalog_is_shared(&self) -> Result<(), RequestError> {
        let (conflicts, members) = (&self.catalog.conflicts, self.view.members.len());
        if 2 * conflicts.len() < members {
            return Ok(());
        }
        let layout = self.view.layout();
        let has_forgotten_owners = layout.name().version == 1
            && conflicts.iter().any(|node| layout.member(*node).is_none());
        if !has_forgotten_owners && !self.view.uses_gossip() {
            return Ok(());
        }
        let unreachable =
            |node: &NodeId| OwnerFailure { node: *node, cause: OwnerCause::Unreachable };
        Err(RequestError::Unavailable {
            needed: small(members / 2 + 1),
            got: small(members.saturating_sub(conflicts.len())),
            causes: conflicts.iter().map(unreachable).collect(),
        })
    }

    /// Checks that a request may read or change the buckets and tokens of this node.
    pub(crate) fn check_use_of_catalog(&self, request: &Request) -> Result<(), RequestError> {
        let is_revocation = matches!(request, Request::TokenRevoke(_));
        if request.bucket().is_some() || super::is_for_catalog(request) || is_revocation {
            self.check_catalog_is_shared()?;
        }
        match request {
            Request::BucketCreate(_) | Request::BucketSet(_) | Request::QuotaSet(_)
                if request.needs() == Features::PROTECT =>
            {
                self.view.check_protects()
            }
            // The others may have begun to import the buckets and tokens, and would then ignore this node's change.
            Request::BucketCreate(_)
            | Request::BucketSet(_)
            | Request::BucketDelete(_)
            | Request::TokenCreate(_)
                if self.view.uses_gossip() =>
            {
                self.check_majority()
            }
            _ => Ok(()),
        }
    }

    /// Fails unless this node reaches a majority of the voters.
    pub(crate) fn check_majority(&self) -> Result<(), RequestError> {
        let voters = Vec::from_iter(self.view.epoch.voters());
        let reaches = |node: NodeId| node == self.me || self.peers.is_up(node);
        let needed = voters.len() / 2 + 1;
        if voters.iter().filter(|node| reaches(**node)).count() < needed {
            return Err(fence::too_few_reachable(&voters, needed, reaches));
        }
        Ok(())
    }

    /// Whether this node has records of buckets that it no longer knows.
    pub fn has_lost_catalog(&self) -> bool {
        self.epochs.has_lost_catalog(&self.view)
    }

    /// The state of this node's catalog, for operators.
    pub fn catalog_status(&self, now: Now) -> CatalogStatus {
        let state = match self.view.epoch.catalog {
            _ if self.epochs.is_stalled(now) => CatalogState::Stalled,
            _ if self.has_lost_catalog() => CatalogState::Lost,
            CatalogPhase::Active => CatalogState::Active,
            CatalogPhase::Frozen => CatalogState::Importing,
            CatalogPhase::Absent if self.view.uses_gossip() => CatalogState::Gossiped,
            CatalogPhase::Absent if self.view.is_new_and_alone() => CatalogState::Active,
            CatalogPhase::Absent => CatalogState::Missing,
        };
        let conflicts = self.catalog.conflicts.iter().copied().collect();
        CatalogStatus {
            state,
            revision: self.view.position().revision,
            conflicts,
            requires_encryption: self.view.epoch.requires_encryption,
            encryption: None,
        }
    }
}

/// Whether the catalog's machines answer a request, unless the cluster [uses gossip](crate::engine::ClusterView::uses_gossip).
pub fn takes(request: &Request) -> bool {
    matches!(
        request,
        Request::BucketCreate(_)
            | Request::BucketSet(_)
            | Request::BucketDelete(_)
            | Request::QuotaSet(_)
            | Request::BucketShow(_)
            | Request::BucketList(_)
            | Request::BucketVacancy { .. }
            | Request::TokenCreate(_)
            | Request::TokenList(_)
            | Request::TokenExport(_)
            | Request::GatewayTokens(_)
    )
}

impl RequestContext<'_> {
    /// Creates the machine for a request that the catalog [`takes`].
    pub(crate) fn admit_to_catalog(
        &self,
        request: Request,
    ) -> Result<Box<dyn Machine>, RequestError> {
        let intent = match request {
            Request::BucketCreate(set) => Intent::CreateBucket(set.bucket),
            Request::BucketSet(set) => Intent::SetBucket(set.bucket),
            Request::QuotaSet(set) => Intent::SetQuota(set),
            Request::TokenCreate(create) => Intent::CreateToken(create),
            Request::BucketDelete(bucket) => {
                self.check_not_stalled()?;
                return Deletion::admit(self.now, &bucket.name);
            }
            request => return Ok(Box::new(Lookup(request))),
        };
        self.check_not_stalled()?;
        Ok(Box::new(ChangeRequest::new(intent, self.now.after_ms(limits::CATALOG_CHANGE_MS))))
    }
}

/// The error for a change that may have been applied. Changes of the catalog have no operation id, because repeating them is harmless.
const OUTCOME_UNKNOWN: RequestError = RequestError::OutcomeUnknown { operation: OperationId(0) };

/// Ends a machine with an error.
fn fail(turn: &mut Turn<'_>, error: RequestError) -> Progress {
    turn.answer(Response::Error { error });
    Progress::Done
}
