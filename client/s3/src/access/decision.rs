//! Decides whether a request is allowed, from the tokens and the bucket's configuration. No I/O happens here, and `kv auth explain` runs
//! the same code.

use std::sync::Arc;

use kvorum_protocol::Rights;
use kvorum_protocol::message::ListedToken;

use super::Need;
use crate::configuration::{Configuration, PublicAccessBlock};
use crate::planted::Planted;
use crate::policy::{self, Statement};
use crate::source::Source;

/// Who makes a request, and how.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    /// Its S3 key; `None` if the request is not signed.
    pub(crate) token: Option<&'a Arc<ListedToken>>,
    /// The tokens whose grants everyone has.
    pub(crate) anonymous: &'a [Arc<ListedToken>],
    pub(crate) now_ms: u64,
    /// Whether the gateway runs with `--public-acls`.
    pub(crate) public_acls: bool,
    pub(crate) encryption: Option<&'a str>,
    pub(crate) source: Source,
}

/// What decides a request.
#[derive(Clone, Copy)]
pub(crate) enum Reason<'a> {
    Denied(&'a Statement),
    Granted(&'a ListedToken),
    Allowed(&'a Statement),
    BucketAcl,
    /// Nothing allows it.
    Nothing,
}

impl<'a> Caller<'a> {
    /// `configuration` may be `None` for a bucket that has never had a policy. The bucket's ACL is then not considered.
    pub(crate) fn decide(
        &self,
        (bucket, configuration): (&str, Option<&'a Configuration>),
        need: Need<'_>,
        action: &str,
    ) -> Reason<'a> {
        let block = configuration.and_then(|it| it.block).unwrap_or_default();
        let granted = match block.restrict_public_buckets {
            true => self.own_grant(bucket, need),
            false => self.grant(bucket, need),
        };
        let Some(configuration) = configuration else {
            return granted.map_or(Reason::Nothing, Reason::Granted);
        };
        let access_key = self.token.map(|token| token.id.to_string());
        let request = self.request(access_key.as_deref(), need, action);
        let is_overruled = granted.is_some() && Planted::GrantBeatsDeny.is_armed();
        if let Some(statement) = configuration.policy.denial(&request).filter(|_| !is_overruled) {
            return Reason::Denied(statement);
        }
        if let Some(token) = granted {
            return Reason::Granted(token);
        }
        if matches!(need, Need::Unlock(_)) {
            return Reason::Nothing;
        }
        if let Some(statement) =
            configuration.policy.permissions(&request).find(|it| self.honours(it, block))
        {
            return Reason::Allowed(statement);
        }
        let is_public =
            need.in_bucket_acl().is_some_and(|right| configuration.public.contains(right));
        if is_public && self.honours_acls(block) { Reason::BucketAcl } else { Reason::Nothing }
    }

    pub(crate) fn request<'r>(
        &self,
        access_key: Option<&'r str>,
        need: Need<'r>,
        action: &'r str,
    ) -> policy::Request<'r>
    where
        'a: 'r,
    {
        let Caller { encryption, source, .. } = *self;
        policy::Request {
            access_key,
            action,
            object: need.object(),
            prefix: need.prefix(),
            encryption,
            source,
        }
    }

    pub(crate) fn honours_acls(&self, block: PublicAccessBlock) -> bool {
        self.public_acls && !block.ignore_public_acls
    }

    /// Whether an Allow takes effect. One for everyone needs the operator's consent.
    pub(crate) fn honours(&self, statement: &Statement, block: PublicAccessBlock) -> bool {
        let is_restricted = block.restrict_public_buckets && statement.is_public();
        !statement.names_everyone || self.public_acls && !is_restricted
    }

    /// The token that allows this: the caller's own, or an anonymous one.
    pub(crate) fn grant(&self, bucket: &str, need: Need<'_>) -> Option<&'a ListedToken> {
        let mut anonymous = self.anonymous.iter().filter(|_| need.may_be_public());
        let by_anonymous =
            || anonymous.find(|token| self.grants(token, bucket, need)).map(Arc::as_ref);
        self.own_grant(bucket, need).or_else(by_anonymous)
    }

    pub(crate) fn own_grant(&self, bucket: &str, need: Need<'_>) -> Option<&'a ListedToken> {
        self.token.filter(|token| self.grants(token, bucket, need)).map(Arc::as_ref)
    }

    fn grants(&self, token: &ListedToken, bucket: &str, need: Need<'_>) -> bool {
        let Ok(bucket) = bucket.parse() else { return false };
        let has = |rights, prefix: &str| {
            token.scope.rights_at(&token.grants, &bucket, prefix.as_bytes()).contains(rights)
        };
        let has_rights = match need {
            Need::See => token.scope.sees(&token.grants, &bucket),
            Need::Settings => has(Rights::READ, "") || has(Rights::ADMIN, ""),
            Need::List(key)
            | Need::ListVersions(key)
            | Need::Read(key)
            | Need::ReadVersions(key) => has(Rights::READ, key),
            Need::Write(key) | Need::Edit(key) | Need::EditVersion(key) => has(Rights::WRITE, key),
            Need::Unlock(key) => has(Rights::WRITE | Rights::UNLOCK, key),
            Need::Admin => has(Rights::ADMIN, ""),
            Need::Own => has(Rights::ALL, ""),
        };
        has_rights && is_valid(token, self.now_ms)
    }
}

pub(crate) fn is_valid(token: &ListedToken, now_ms: u64) -> bool {
    token.revoked_at_ms.is_none() && token.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms)
}
