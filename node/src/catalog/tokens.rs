//! Access tokens as a node knows them: the catalog's entries, and the revocations that have not reached the catalog yet.
//!
//! Revoking a token must work without a majority. So one node acknowledges a revocation, and gossip spreads it. A later edit *retires* the
//! token: it records the revocation in the catalog. Only then do the nodes drop the gossiped revocation.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_protocol::access::S3Role;
use kvorum_protocol::message::{
    ExportedToken, ExportedTokens, ListedToken, TokenScope, TokenTerms,
};
use kvorum_protocol::{TokenId, wire_struct};

use crate::catalog::Catalog;
use crate::engine::planted::Planted;

wire_struct! {
    /// A token in the catalog.
    pub struct TokenEntry {
        /// Its definition.
        pub terms: TokenTerms,
        /// Its further rights.
        pub scope: TokenScope,
        /// The revision that created it; 0 if it is from before the catalog.
        pub revision: u64,
        /// When it was revoked, once it is retired.
        pub revoked_at_ms: Option<u64>,
    }
}

impl TokenEntry {
    /// Whether it has expired at this time.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        self.terms.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
    }

    /// An upper bound on its encoded size.
    pub(crate) fn bytes(&self) -> usize {
        const FIXED: usize = 256;
        const GRANT: usize = 80;
        let prefixes = self.scope.prefixes.iter().map(|it| GRANT + it.prefix.as_bytes().len());
        FIXED + GRANT * self.terms.grants.len() + prefixes.sum::<usize>()
    }
}

wire_struct! {
    /// A revocation, as gossip spreads it.
    #[derive(Copy)]
    pub struct TokenRevocation {
        /// The time in milliseconds since 1970, by the operator's clock.
        pub revoked_at_ms: u64,
        /// The revision that created the token.
        pub revision: u64 = 0,
    }
}

impl TokenRevocation {
    /// Whether a node with this catalog may drop the revocation. A catalog from before the token's creation lacks the token too, but would
    /// get it later.
    pub fn is_obsolete(&self, id: TokenId, catalog: &Catalog, planted: Option<Planted>) -> bool {
        let knows_token = catalog.position.revision >= self.revision
            || Planted::RevocationDroppedEarly.is_armed(planted);
        knows_token && catalog.tokens.get(&id).is_none_or(|entry| entry.revoked_at_ms.is_some())
    }
}

/// All tokens that a node knows. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TokenTable {
    /// The tokens, from the catalog or else from gossip.
    pub entries: Arc<BTreeMap<TokenId, Arc<TokenEntry>>>,
    /// The gossiped revocations.
    pub revocations: Arc<BTreeMap<TokenId, TokenRevocation>>,
}

impl TokenTable {
    /// When a token was revoked, if it was.
    pub fn revoked_at_ms(&self, id: TokenId, entry: &TokenEntry) -> Option<u64> {
        entry.revoked_at_ms.or_else(|| Some(self.revocations.get(&id)?.revoked_at_ms))
    }

    /// The revoked tokens that the catalog has yet to retire.
    pub(crate) fn unretired(&self) -> impl Iterator<Item = (TokenId, &TokenEntry, u64)> {
        self.revocations.iter().filter_map(|(id, revocation)| {
            let entry = self.entries.get(id).filter(|entry| entry.revoked_at_ms.is_none())?;
            Some((*id, &**entry, revocation.revoked_at_ms))
        })
    }

    /// All tokens without their S3 secrets, sorted by id.
    pub(crate) fn list(&self) -> Vec<ListedToken> {
        self.entries.iter().map(|(id, entry)| self.listed(*id, entry)).collect()
    }

    /// All tokens with their digests and S3 secrets, sorted by id.
    pub(crate) fn export(&self) -> ExportedTokens {
        let tokens = self.entries.iter().map(|(id, entry)| ExportedToken {
            id: *id,
            terms: entry.terms.clone(),
            scope: entry.scope.clone(),
            revoked_at_ms: self.revoked_at_ms(*id, entry),
        });
        ExportedTokens { tokens: tokens.collect() }
    }

    /// The tokens that S3 gateways honour, with their secrets.
    pub(crate) fn for_gateways(&self) -> Vec<ListedToken> {
        let tokens = self.entries.iter().filter(|(_, entry)| entry.scope.s3.is_some());
        tokens
            .map(|(id, entry)| ListedToken {
                scope: entry.scope.clone(),
                ..self.listed(*id, entry)
            })
            .collect()
    }

    /// A token as it is listed, without its S3 secret.
    pub(crate) fn listed(&self, id: TokenId, entry: &TokenEntry) -> ListedToken {
        let TokenTerms { name, grants, created_at_ms, expires_at_ms, in_flight, rate, .. } =
            entry.terms.clone();
        let mut scope = entry.scope.clone();
        if let Some(S3Role::Key { secret }) = &mut scope.s3 {
            *secret = None;
        }
        ListedToken {
            id,
            scope,
            name,
            grants,
            created_at_ms,
            expires_at_ms,
            revoked_at_ms: self.revoked_at_ms(id, entry),
            in_flight,
            rate,
        }
    }
}
