//! Access tokens in the cluster metadata: revocations, and the tokens themselves until an upgraded cluster has a catalog.
//!
//! A revocation is a separate entry, so no late write of the token can undo it. It applies even if its body cannot be decoded. Replies wait
//! until the entry is durable on this node.

use std::sync::Arc;

use kvorum_gossip::{Fact, FactKey, FactKind, FactSet};
use kvorum_protocol::message::{
    BucketRequest, Features, LimitKind, TokenCreate, TokenRevoke, TokenScope, TokenTerms, Tokens,
};
use kvorum_protocol::{Request, RequestError, Response, TokenId, codec};

use crate::catalog::intent::{check_count, check_token};
use crate::catalog::{DEFAULT_BUCKET, TokenEntry, TokenRevocation, TokenTable};
use crate::runtime::cluster::Cluster;
use crate::runtime::cluster::buckets::{Asker, Pending};
use crate::runtime::limits::GOSSIPED_TOKENS;

fn id_of(fact: &Fact) -> Option<TokenId> {
    Some(TokenId(u64::from_be_bytes(fact.key.name[..].try_into().ok()?)))
}

/// Decodes a revocation entry. If its body is unreadable, the revocation has the time and revision 0.
pub(super) fn revocation_of(fact: &Fact) -> Option<(TokenId, TokenRevocation)> {
    let unreadable = TokenRevocation { revoked_at_ms: 0, revision: 0 };
    Some((id_of(fact)?, codec::decode(fact.body.clone()).unwrap_or(unreadable)))
}

/// Reads the tokens and revocations from the cluster metadata. A token with unreadable terms is unknown.
pub(crate) fn gossiped_tokens(facts: &FactSet) -> TokenTable {
    let entries = facts.of_kind(FactKind::TOKEN).filter_map(|fact| {
        let id = id_of(fact)?;
        let terms = codec::decode::<TokenTerms>(fact.body.clone())
            .inspect_err(|error| tracing::warn!(%error, "an access token cannot be read"))
            .ok()?;
        let scope = facts.body(&FactKey::token_scope(id.0));
        let scope = scope.and_then(|body| codec::decode(body.clone()).ok()).unwrap_or_default();
        Some((id, Arc::new(TokenEntry { terms, scope, revision: 0, revoked_at_ms: None })))
    });
    let revocations = facts.of_kind(FactKind::REVOCATION).filter_map(revocation_of);
    TokenTable {
        entries: Arc::new(entries.collect()),
        revocations: Arc::new(revocations.collect()),
    }
}

/// A request for use as a read barrier: a node answers it only once its view of the catalog is up to date.
pub(crate) fn barrier_request() -> Request {
    Request::BucketShow(BucketRequest { name: DEFAULT_BUCKET.parse().expect("a bucket name") })
}

impl Cluster {
    pub(super) fn create_token(&mut self, asker: Asker, create: &TokenCreate) {
        match self.write_token(create) {
            Ok(()) => self.answer_token(asker, create.id),
            Err(error) => self.refuse(asker, error),
        }
    }

    fn write_token(&mut self, create: &TokenCreate) -> Result<(), RequestError> {
        let TokenCreate { id, terms, scope } = create;
        let has_scope = *scope != TokenScope::default();
        if has_scope {
            self.view.knows(Features::OBJECTS)?;
        }
        let exists_already = check_token(create, &self.view.tokens)?.is_some();
        if exists_already {
            return Ok(());
        }
        check_count(LimitKind::Tokens, self.view.tokens.entries.len() + 1, GOSSIPED_TOKENS)?;
        if has_scope {
            self.facts.write(FactKey::token_scope(id.0), codec::encode(scope));
        }
        tracing::info!(token = %id, name = %terms.name, "access token created");
        self.write_entry(FactKey::token(id.0), codec::encode(terms), LimitKind::Tokens)
    }

    /// Revokes a token. `is_current` says that a read barrier has passed since the request arrived.
    pub(super) fn revoke_token(&mut self, asker: Asker, revoke: TokenRevoke, is_current: bool) {
        let TokenRevoke { id, revoked_at_ms } = revoke;
        let Some(entry) = self.view.tokens.entries.get(&id).cloned() else {
            if is_current || self.view.uses_gossip() {
                return self.refuse(asker, RequestError::NoSuchToken);
            }
            return self.ask(asker, Pending::Revoke(revoke), |_| barrier_request());
        };
        if self.view.tokens.revoked_at_ms(id, &entry).is_none() {
            tracing::info!(token = %id, name = %entry.terms.name, "access token revoked");
            let body = codec::encode(&TokenRevocation { revoked_at_ms, revision: entry.revision });
            if let Err(error) = self.write_entry(FactKey::revocation(id.0), body, LimitKind::Tokens)
            {
                return self.refuse(asker, error);
            }
        }
        self.answer_token(asker, id);
    }

    fn answer_token(&mut self, (client, request_id): Asker, id: TokenId) {
        let tokens = &self.view.tokens;
        let listed = tokens.entries.get(&id).map(|entry| tokens.listed(id, entry));
        let response = Response::Tokens(Tokens { tokens: listed.into_iter().collect() });
        self.reply_when_saved(client, request_id, response);
    }
}
