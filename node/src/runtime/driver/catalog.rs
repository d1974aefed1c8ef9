//! The driver's part of the catalog: resolves the buckets of requests, holds greetings with unknown tokens, and filters lists.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_protocol::message::{ArgumentKind, CatalogList, Features, MergeRule};
use kvorum_protocol::{BucketSettings, Request, RequestError, Response};
use tokio::sync::oneshot;

use crate::catalog::{Catalog, Change, Update};
use crate::engine::{ClientId, Input, Now, is_for_catalog};
use crate::runtime::cluster::barrier_request;
use crate::runtime::driver::Driver;
use crate::runtime::listener::ClientNumber;

/// Greetings that wait for a read barrier, by the id of its request. The limit on pending handshakes bounds them.
#[derive(Default)]
pub(super) struct Greetings {
    waiting: BTreeMap<u64, oneshot::Sender<Result<(), RequestError>>>,
    next: u64,
}

impl Greetings {
    /// Passes the result of a barrier to its greeting.
    pub(super) fn release(&mut self, request_id: u64, response: Response) {
        let result = match response {
            Response::Error { error } => Err(error),
            _ => Ok(()),
        };
        if let Some(greeting) = self.waiting.remove(&request_id) {
            // The client may have disconnected.
            let _ = greeting.send(result);
        }
    }
}

impl Driver {
    /// Holds a greeting until this node is known to have every token, so that a new token is not called wrong.
    pub(super) fn hold_greeting(
        &mut self,
        now: Now,
        current: oneshot::Sender<Result<(), RequestError>>,
    ) {
        if let Err(error) = self.parts.engine.check_catalog_is_shared() {
            // The client may have disconnected.
            let _ = current.send(Err(error));
            return;
        }
        let request_id = self.greetings.next;
        self.greetings.next += 1;
        self.greetings.waiting.insert(request_id, current);
        let (client, request) = (ClientId::GREETING, barrier_request());
        self.parts.engine.handle(now, Input::Client { client, request_id, request });
    }

    /// Adds the generation to the request's bucket, and refuses a request that this client cannot make. Returns false if the bucket is
    /// unknown here.
    pub(super) fn resolve_bucket(
        &self,
        client: ClientNumber,
        request: &mut Request,
    ) -> Result<bool, RequestError> {
        self.parts.engine.check_use_of_catalog(request)?;
        if request.bucket().is_some() {
            self.parts.cluster.check_is_not_outgrown()?;
        }
        let view = self.parts.cluster.view();
        // Such a gateway keeps a key that is no longer listed, even if it has missed the revocation.
        if matches!(request, Request::GatewayTokens(_))
            && view.catalog.as_ref().is_some_and(|catalog| catalog.has_forgotten_s3_key)
            && self.clients.lacks(client, Features::CATALOG)
        {
            return Err(RequestError::OldNode { node: "S3 gateway".to_owned() });
        }
        // Such a gateway would ignore a policy, and the lock of a multipart upload. It would also drop a policy when it
        // rewrites the bucket's configuration, and so would a restore or a mirror.
        let is_of_gateway = matches!(
            request,
            Request::GatewayTokens(_) | Request::LocalList { list: CatalogList::GatewayTokens }
        ) || request.is_write()
            && request.bucket().is_some_and(|it| it.is_s3_state());
        if is_of_gateway
            && self.clients.lacks(client, Features::PROTECT)
            && view.buckets.values().any(BucketSettings::needs_protection)
        {
            return Err(RequestError::OldNode { node: "S3 gateway".to_owned() });
        }
        match view.resolve(request)? {
            Some(settings)
                if settings.rule == MergeRule::Consensus
                    && request.is_write()
                    && self.clients.lacks(client, Features::CONSENSUS) =>
            {
                Err(RequestError::InvalidArgument { argument: ArgumentKind::Rule })
            }
            Some(_) => Ok(true),
            None => Ok(request.bucket().is_none()),
        }
    }

    /// Whether an administrative request goes to the engine's catalog. Clients of earlier releases list the buckets after the topology in
    /// order to connect. That must work without a majority, and so must their other lists: they cannot ask for this node's copy instead.
    pub(super) fn needs_majority(&mut self, client: ClientNumber, request: &Request) -> bool {
        let is_connecting =
            matches!(request, Request::BucketList(_)) && self.clients.take_topology_asked(client);
        let is_list = matches!(
            request,
            Request::BucketList(_) | Request::TokenList(_) | Request::GatewayTokens(_)
        );
        let has_no_choice = is_list
            && self.clients.lacks(client, Features::CATALOG)
            && self.parts.engine.check_majority().is_err();
        let is_local = is_connecting || has_no_choice || self.parts.cluster.view().uses_gossip();
        is_for_catalog(request) && !is_local
    }

    /// Sends a reply, without the buckets and keys that the client has no right to see.
    pub(super) fn answer(
        &mut self,
        now: Now,
        (client, request_id): (ClientNumber, u64),
        mut response: Response,
    ) {
        if let Response::Buckets(done) = &mut response
            && let Some(caller) = self.clients.caller(client)
        {
            let access = self.parts.cluster.access();
            done.buckets.retain(|bucket| access.sees(caller, &bucket.name));
        }
        if let Response::Usage(done) = &mut response
            && let Some(caller) = self.clients.caller(client)
        {
            let access = self.parts.cluster.access();
            done.buckets.retain(|bucket| access.sees(caller, &bucket.name));
        }
        if let Response::Status(done) = &mut response
            && let access = self.parts.cluster.access()
            && !self.clients.caller(client).is_some_and(|caller| access.sees_all_keys(caller))
        {
            done.corrupt_keys.clear();
            done.long_histories = None;
        }
        self.clients.answer(now, client, request_id, &response);
    }

    /// Call when the engine has adopted this catalog.
    pub(super) fn adopted_catalog(&mut self, catalog: Arc<Catalog>) {
        let (before, revision) = (self.parts.cluster.view().position(), catalog.position.revision);
        match catalog.update_from(before) {
            Update::Edits { edits, .. } => {
                edits.iter().flat_map(|edit| &edit.changes).for_each(log_change)
            }
            Update::Snapshot { .. } => tracing::info!(revision, "adopted the catalog"),
        }
        self.parts.cluster.adopt_catalog(catalog);
    }
}

fn log_change(change: &Change) {
    match change {
        Change::SetBucket { name, settings } => {
            tracing::info!(bucket = %name, ?settings, "bucket set")
        }
        Change::RemoveBucket { name, .. } => tracing::info!(bucket = %name, "bucket deleted"),
        Change::SetToken { id, entry } if entry.revoked_at_ms.is_none() => {
            tracing::info!(token = %id, name = %entry.terms.name, "access token created");
        }
        Change::SetToken { .. } | Change::ForgetToken { .. } => {}
    }
}
