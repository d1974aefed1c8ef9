//! Authorisation: callers, access tokens, and the rights that each request needs.
//!
//! The greeting authenticates a caller once, but rights are checked on every request. Revocation and expiry therefore apply to open
//! connections immediately.
//!
//! **Invariants.** An unknown, expired or revoked token allows nothing. The required rights come from an exhaustive match, so a new request
//! type does not compile without them.
//!
//! **Not here:** creating and distributing tokens, which the catalog does.

use std::ops::RangeInclusive;

use kvorum_protocol::message::{
    AccessRefusal, BatchGet, BatchGetState, CatalogList, ListVersions, Needed, OwnerCause, Repair,
    RepairTarget, UsageAsk,
};
use kvorum_protocol::{
    ACL_TAG, BucketName, Grant, Request, RequestError, Rights, ShownToken, TokenId, VersionEdit,
};
use kvorum_ring::NodeId;

use crate::catalog::intent::unavailable;
use crate::catalog::{TokenEntry, TokenTable};

/// The credential that a client presented to the transport.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shown {
    /// A client's or member's certificate, signed by the cluster's authority.
    Certificate,
    /// An S3 gateway's certificate.
    Gateway,
    /// No certificate.
    Nothing,
    /// No credential, on a development cluster's plaintext port on 127.0.0.1.
    Development,
}

/// An authenticated client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Caller {
    /// The operator, who may do everything.
    Operator,
    /// An S3 gateway, which may use all buckets and read S3 keys, but cannot change the cluster or its tokens.
    Gateway,
    /// The bearer of a token.
    Token(TokenId),
}

/// All access tokens that a node knows.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct AccessTokens(pub TokenTable);

/// A tenant's limits on one node. `None` is unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct TenantLimits {
    /// Data requests in flight.
    pub(crate) in_flight: Option<u32>,
    /// Data requests per second.
    pub(crate) rate: Option<u32>,
}

/// The rights that a request requires.
enum Need<'a> {
    /// Any valid token will do.
    Validity,
    /// Any right in a bucket.
    Any(&'a BucketName),
    /// These rights on the request's keys, or in the whole bucket if it names none.
    Rights(&'a BucketName, Rights),
    /// The right to read every bucket.
    ReadAll,
    /// A gateway's or an operator's certificate.
    Gateway,
    /// Only an operator's certificate is enough.
    Operator,
}

impl AccessTokens {
    /// Whether a client has shown a well-formed token whose id this node does not know. The token may be newer than this node's catalog.
    pub(crate) fn is_unknown(&self, token: &ShownToken) -> bool {
        token.token().is_ok_and(|token| !self.0.entries.contains_key(&token.id()))
    }

    /// Authenticates a client. A token takes precedence over a certificate, so the client gets only the token's rights.
    ///
    /// # Errors
    /// Why authentication failed.
    pub fn admit(
        &self,
        shown: Shown,
        token: &ShownToken,
        now_ms: u64,
    ) -> Result<Caller, AccessRefusal> {
        if token.is_nothing() {
            return match shown {
                Shown::Certificate | Shown::Development => Ok(Caller::Operator),
                Shown::Gateway => Ok(Caller::Gateway),
                Shown::Nothing => Err(AccessRefusal::Nothing),
            };
        }
        let token = token.token().map_err(|_| AccessRefusal::Wrong)?;
        // Verify the secret before revealing anything about the token.
        let digest = token.digest();
        match self.0.entries.get(&token.id()) {
            Some(known) if known.terms.digest == digest => {
                self.check_valid(token.id(), known, now_ms)?;
                Ok(Caller::Token(token.id()))
            }
            _ => Err(AccessRefusal::Wrong),
        }
    }

    /// Whether a caller may make a request now.
    ///
    /// # Errors
    /// [`RequestError::Unauthenticated`] when its token is not valid any more, [`RequestError::Forbidden`] when it does not
    /// allow this.
    pub(crate) fn check(
        &self,
        caller: Caller,
        request: &Request,
        now_ms: u64,
    ) -> Result<(), RequestError> {
        let forbidden = Err(RequestError::Forbidden { needed: Needed::Operator });
        let id = match caller {
            Caller::Gateway if matches!(need(request), Need::Operator) => return forbidden,
            Caller::Gateway | Caller::Operator => return Ok(()),
            Caller::Token(id) => id,
        };
        let unauthenticated = |reason| RequestError::Unauthenticated { reason };
        let known = self.0.entries.get(&id).ok_or(unauthenticated(AccessRefusal::Wrong))?;
        self.check_valid(id, known, now_ms).map_err(unauthenticated)?;
        let (grants, scope) = (&known.terms.grants, &known.scope);
        let (allowed, bucket, needed) = match need(request) {
            Need::Validity => return Ok(()),
            Need::ReadAll if grants.iter().any(reads_all) => return Ok(()),
            Need::ReadAll | Need::Operator | Need::Gateway => return forbidden,
            Need::Any(bucket) => (scope.sees(grants, &bucket.plain()), bucket, Rights::READ),
            Need::Rights(bucket, needed) => {
                let plain = bucket.plain();
                // That bucket holds the policies, ACLs and lifecycle rules of the others.
                let configures = needed.contains(Rights::WRITE) && plain.is_s3_state();
                let needed = if configures { needed | Rights::ALL } else { needed };
                let allows = |key: &[u8]| scope.rights_at(grants, &plain, key).contains(needed);
                (allows(b"") || all_keys(request, allows), bucket, needed)
            }
        };
        if allowed {
            return Ok(());
        }
        let needed = Needed::Rights { bucket: bucket.plain().detached(), rights: needed };
        Err(RequestError::Forbidden { needed })
    }

    /// Whether the response to this request must omit the counter's value, because the caller may change the key but not read it.
    pub(crate) fn hides_value(&self, caller: Caller, request: &Request) -> bool {
        let (Caller::Token(id), Request::Update(update)) = (caller, request.bare()) else {
            return false;
        };
        let Some(known) = self.0.entries.get(&id) else { return true };
        let (bucket, key) = (update.bucket.plain(), update.key.as_bytes());
        !known.scope.rights_at(&known.terms.grants, &bucket, key).contains(Rights::READ)
    }

    /// Whether a bucket is visible to a caller, which requires any right in it.
    pub(crate) fn sees(&self, caller: Caller, bucket: &BucketName) -> bool {
        match caller {
            Caller::Operator | Caller::Gateway => true,
            Caller::Token(id) => self
                .0
                .entries
                .get(&id)
                .is_some_and(|known| known.scope.sees(&known.terms.grants, bucket)),
        }
    }

    /// Whether a status may name keys of any bucket to this caller.
    pub(crate) fn sees_all_keys(&self, caller: Caller) -> bool {
        match caller {
            Caller::Operator => true,
            Caller::Gateway => false,
            Caller::Token(id) => self
                .0
                .entries
                .get(&id)
                .is_some_and(|known| known.terms.grants.iter().any(reads_all)),
        }
    }

    /// A caller's limits on one node.
    pub(crate) fn limits(&self, caller: Caller) -> TenantLimits {
        match caller {
            Caller::Operator | Caller::Gateway => TenantLimits::default(),
            Caller::Token(id) => {
                self.0.entries.get(&id).map_or_else(TenantLimits::default, |known| TenantLimits {
                    in_flight: known.terms.in_flight,
                    rate: known.terms.rate,
                })
            }
        }
    }

    fn check_valid(
        &self,
        id: TokenId,
        known: &TokenEntry,
        now_ms: u64,
    ) -> Result<(), AccessRefusal> {
        if self.0.revoked_at_ms(id, known).is_some() {
            return Err(AccessRefusal::Revoked);
        }
        if known.has_expired(now_ms) { Err(AccessRefusal::Expired) } else { Ok(()) }
    }
}

/// Runs a `check` of a token at cluster time, which ends the range of possible times.
///
/// A token that has expired then, but not at the earliest time, is not accepted, because one slow clock could extend it. Nor is it refused
/// for good, because most of the known clocks may be fast. The client gets an error that it retries.
pub(crate) fn check_at_uncertain_time<T>(
    me: NodeId,
    times_ms: RangeInclusive<u64>,
    check: impl Fn(u64) -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    match check(*times_ms.end()) {
        Err(RequestError::Unauthenticated { reason: AccessRefusal::Expired })
            if check(*times_ms.start()).is_ok() =>
        {
            Err(unavailable(me, OwnerCause::ClockSkew))
        }
        checked => checked,
    }
}

fn reads_all(grant: &Grant) -> bool {
    grant.bucket.is_none() && grant.rights.contains(Rights::READ)
}

/// Whether an edit can make an S3 object public. A token that may only write could then read any value.
fn sets_acl(edit: &VersionEdit) -> bool {
    matches!(edit, VersionEdit::Retag { tags, .. } if tags.iter().any(|tag| tag.name == ACL_TAG))
}

/// Whether the request names keys or a prefix, and `allows` them all.
fn all_keys(request: &Request, allows: impl Fn(&[u8]) -> bool) -> bool {
    match request.bare() {
        Request::List(list)
        | Request::Conflicts(list)
        | Request::Uploads(list)
        | Request::ListDigests(list)
        | Request::ListVersions(ListVersions { list, .. }) => allows(&list.prefix),
        Request::RecentKeys(recent) => allows(&recent.prefix),
        Request::BatchPut(batch) => {
            !batch.items.is_empty() && batch.items.iter().all(|it| allows(it.key.as_bytes()))
        }
        Request::BatchGet(BatchGet { keys, .. })
        | Request::BatchGetState(BatchGetState { keys, .. }) => {
            !keys.is_empty() && keys.iter().all(|key| allows(key.as_bytes()))
        }
        other => other.key().is_some_and(|(_, key)| allows(key.as_bytes())),
    }
}

/// The rights that a request requires. All items of a batch are in one bucket.
fn need(request: &Request) -> Need<'_> {
    match request {
        Request::InSession { request, .. } => need(request),
        Request::Put(put) => Need::Rights(&put.bucket, Rights::WRITE),
        Request::Delete(delete) => Need::Rights(&delete.bucket, Rights::WRITE),
        Request::BatchPut(batch) => Need::Rights(&batch.bucket, Rights::WRITE),
        Request::Update(update) => Need::Rights(&update.bucket, Rights::WRITE),
        Request::Get(get) | Request::GetStored(get) => Need::Rights(&get.bucket, Rights::READ),
        Request::List(list) | Request::ListDigests(list) => {
            Need::Rights(&list.bucket, Rights::READ)
        }
        Request::GetState(get) => Need::Rights(&get.bucket, Rights::READ),
        Request::BatchGetState(batch) => Need::Rights(&batch.bucket, Rights::READ),
        Request::RecentKeys(recent) => Need::Rights(&recent.bucket, Rights::READ),
        Request::BatchGet(batch) => Need::Rights(&batch.bucket, Rights::READ),
        // Both reveal only the keys of one bucket.
        Request::Why(why) => Need::Rights(&why.bucket, Rights::READ),
        Request::Conflicts(list) => Need::Rights(&list.bucket, Rights::READ),
        Request::Uploads(list) => Need::Rights(&list.bucket, Rights::READ),
        Request::GetRange(range) => Need::Rights(&range.bucket, Rights::READ),
        Request::LocatePart(locate) => Need::Rights(&locate.bucket, Rights::READ),
        Request::PutFragment(fragment) => Need::Rights(&fragment.bucket, Rights::WRITE),
        Request::BeginUpload(begin) => Need::Rights(&begin.bucket, Rights::WRITE),
        Request::PlacePart(place) => Need::Rights(&place.bucket, Rights::WRITE),
        Request::PutPiece(piece) => Need::Rights(&piece.bucket, Rights::WRITE),
        Request::SealPart(seal) => Need::Rights(&seal.bucket, Rights::WRITE),
        Request::UploadedParts(upload)
        | Request::AbortUpload(upload)
        | Request::DiscardParts(upload) => Need::Rights(&upload.bucket, Rights::WRITE),
        Request::TakeParts(take) => Need::Rights(&take.bucket, Rights::WRITE),
        Request::FinishUpload(finish) => Need::Rights(&finish.bucket, Rights::WRITE),
        Request::BucketCreate(set) | Request::BucketSet(set) => {
            Need::Rights(&set.bucket.name, Rights::ADMIN)
        }
        Request::GetVersions(get) => Need::Rights(&get.bucket, Rights::READ),
        Request::ListVersions(it) => Need::Rights(&it.list.bucket, Rights::READ),
        Request::EditVersion(edit) if sets_acl(&edit.edit) => {
            Need::Rights(&edit.bucket, Rights::READ | Rights::WRITE)
        }
        Request::EditVersion(edit) if edit.edit.unlocks() => {
            Need::Rights(&edit.bucket, Rights::WRITE | Rights::UNLOCK)
        }
        Request::EditVersion(edit) => Need::Rights(&edit.bucket, Rights::WRITE),
        Request::BucketDelete(it) => Need::Rights(&it.name, Rights::ADMIN),
        Request::GatewayTokens(_) => Need::Gateway,
        Request::LocalList { list: CatalogList::Buckets } => Need::Validity,
        Request::LocalList { list: CatalogList::Tokens } => Need::Operator,
        Request::LocalList { list: CatalogList::GatewayTokens } => Need::Gateway,
        Request::BucketShow(show) => Need::Any(&show.name),
        Request::Usage(UsageAsk { bucket: Some(name), .. }) => Need::Any(name),
        Request::QuotaSet(_) => Need::Operator,
        // Bucket listings are filtered by `sees`.
        Request::Usage(_) => Need::Validity,
        Request::BucketList(_) | Request::Topology(_) | Request::Status(_) => Need::Validity,
        Request::Repair(Repair { target: RepairTarget::Key { bucket, .. }, .. }) => {
            Need::Rights(bucket, Rights::WRITE)
        }
        // It names keys of all buckets.
        Request::AtRisk(_) => Need::ReadAll,
        Request::Repair(_) => Need::Operator,
        Request::Diag(_) | Request::Hints(_) | Request::Tasks(_) => Need::Operator,
        Request::TasksFloor { .. } | Request::BucketVacancy { .. } => Need::Operator,
        Request::Tombstones(_) | Request::Cluster(_) | Request::Change(_) => Need::Operator,
        Request::TokenCreate(_) | Request::TokenList(_) | Request::TokenRevoke(_) => Need::Operator,
        Request::TokenExport(_) | Request::CertificateRevoke(_) => Need::Operator,
    }
}

#[cfg(test)]
mod tests;
