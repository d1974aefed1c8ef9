//! What a node does between learning of a chosen edit and adopting it, which it may do only once the edit is on disk.
//!
//! It coordinates no request with settings that it knows to be outdated: requests for that bucket wait for the adoption. If the disk is
//! full, that may never come. After [`limits::STALLED_SAVE_MS`] the node is *stalled*, and refuses whatever would wait, so that clients try
//! another node. It keeps serving the other buckets, because deletes may be the only way to free space.

use kvorum_protocol::message::OwnerCause;
use kvorum_protocol::{BucketName, Request, RequestError, TokenId};
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::catalog::intent::unavailable;
use crate::engine::Engine;
use crate::engine::catalog::fail;
use crate::engine::cluster::view::ClusterView;
use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::planted::Planted;
use crate::engine::request::route::RequestContext;
use crate::limits;

/// The refusal that names a stalled node.
pub(super) fn stalled(node: NodeId) -> RequestError {
    unavailable(node, OwnerCause::Stalled)
}

/// Whether this node has learned of a change to one of its buckets, and has not adopted it yet.
fn has_outdated_settings(view: &ClusterView, epochs: &Epochs, bucket: &BucketName) -> bool {
    let (Some(adopted), Some(learned)) = (&view.catalog, &epochs.kept().catalog) else {
        return false;
    };
    adopted.buckets.get(bucket).is_some_and(|it| learned.buckets.get(bucket) != Some(it))
}

impl Engine {
    /// Checks a request that bypasses the engine, such as one for the parts of a large value.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if this node is stalled, and cannot adopt a change to the request's bucket.
    pub fn check_bucket_is_current(&self, now: Now, request: &Request) -> Result<(), RequestError> {
        let is_outdated = |bucket| has_outdated_settings(&self.view, &self.epochs, bucket);
        match self.is_stalled_behind(now) && request.bucket().is_some_and(is_outdated) {
            true => Err(stalled(self.me)),
            false => Ok(()),
        }
    }

    /// Whether this node is stalled, and knows of an edit or an epoch that it cannot adopt.
    pub fn is_stalled_behind(&self, now: Now) -> bool {
        self.epochs.is_stalled(now) && self.epochs.is_ahead_of(&self.view)
    }

    /// Checks that a token's revocation is not among the edits that this node cannot adopt, or may have lost with its epoch file. Gossip
    /// no longer spreads such a revocation.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if it may be.
    pub fn check_token_is_current(&self, now: Now, id: TokenId) -> Result<(), RequestError> {
        let Some(learned) = &self.epochs.kept().catalog else { return Ok(()) };
        if self.epochs.kept().is_catalog_unconfirmed {
            return Err(unavailable(self.me, OwnerCause::CatalogLost));
        }
        if self.is_stalled_behind(now)
            && learned.tokens.get(&id) != self.view.tokens.entries.get(&id)
        {
            return Err(stalled(self.me));
        }
        Ok(())
    }
}

impl RequestContext<'_> {
    /// Refuses a request that needs this node to save something, if it is stalled.
    pub(super) fn check_not_stalled(&self) -> Result<(), RequestError> {
        match self.epochs.is_stalled(self.now) {
            true => Err(stalled(self.me)),
            false => Ok(()),
        }
    }

    /// Refuses a request that needs the newest epoch, if this node knows one that it cannot save.
    pub(crate) fn check_can_adopt_epoch(&self) -> Result<(), RequestError> {
        match self.epochs.kept().epoch.number > self.view.epoch.number {
            true => self.check_not_stalled(),
            false => Ok(()),
        }
    }

    /// Whether this node is saving new settings for the request's bucket. Fails if it is stalled, and the request would have to wait.
    pub(crate) fn must_await_adoption(&self, request: &Request) -> Result<bool, RequestError> {
        let Some(name) = request.bucket().filter(|_| self.epochs.is_ahead_of(self.view)) else {
            return Ok(false);
        };
        let is_outdated = has_outdated_settings(self.view, self.epochs, name)
            && !Planted::UsesOutdatedSettings.is_armed(self.planted);
        // In an earlier epoch, the request would reach no other owner.
        self.check_can_adopt_epoch()?;
        if is_outdated {
            self.check_not_stalled()?;
        }
        Ok(is_outdated)
    }
}

/// Restarts a request after the next adoption, or refuses it once the node is stalled.
#[derive(Clone)]
pub(crate) struct AwaitAdoption {
    pub(crate) request: Request,
    pub(crate) deadline_ns: u64,
}

impl Machine for AwaitAdoption {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.wake_at(turn.now.after_ms(limits::ASK_AGAIN_MS).min(self.deadline_ns));
        Progress::Waiting
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.on_catalog(turn)
    }

    fn on_catalog(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.restart(self.request.clone(), self.deadline_ns)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        let error = if turn.epochs.is_stalled(turn.now) {
            stalled(turn.me)
        } else if turn.now.mono_ns >= self.deadline_ns {
            RequestError::DeadlineExceeded
        } else {
            return self.start(turn);
        };
        turn.stats.refused += 1;
        fail(turn, self.request.refused(error))
    }
}
