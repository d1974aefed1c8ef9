//! Who makes a call, and what that allows. A call gets its bucket from [`Call::bucket`], which checks the rights.
//!
//! Rights add up from the caller's S3 key, the anonymous tokens and, where the operator allows them, the canned ACLs. As in S3, a bucket's
//! `public-read` allows listing it, and only an object's own `public-read` allows reading that object.

use std::sync::Arc;

use hyper::HeaderMap;
use kvorum_protocol::Rights;
use kvorum_protocol::access::S3Role;
use kvorum_protocol::message::ListedToken;
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Error, S3Request, S3Result, TrailingHeaders, s3_error};

use crate::catalog::{Known, S3Bucket};
use crate::http::{Hooks, Tracked};
use crate::{Gateway, now_ms};

/// What a call needs in a bucket.
#[derive(Clone, Copy)]
pub(crate) enum Need<'a> {
    /// To know the bucket and its settings.
    See,
    /// To list the keys with this prefix.
    List(&'a str),
    Read(&'a str),
    Write(&'a str),
    /// To change or remove an existing version, which no ACL allows.
    Edit(&'a str),
    Admin,
}

/// A request whose signature, if it has one, is valid.
pub(crate) struct Call {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) headers: HeaderMap,
    pub(crate) trailers: Option<TrailingHeaders>,
    pub(crate) tracked: Tracked,
    pub(crate) token: Option<Arc<ListedToken>>,
    pub(crate) known: Arc<Known>,
}

impl Call {
    pub(crate) fn of<T>(gateway: &Arc<Gateway>, mut request: S3Request<T>) -> S3Result<(Call, T)> {
        let tracked: Tracked = request.extensions.remove().expect("the router has added it");
        tracked.lock().is_handled = true;
        let known = gateway.catalog.known()?;
        let token = request.credentials.and_then(|it| known.tokens.get(&it.access_key).cloned());
        let (gateway, headers, trailers) =
            (Arc::clone(gateway), request.headers, request.trailing_headers);
        Ok((Call { gateway, headers, trailers, tracked, token, known }, request.input))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        crate::http::header(&self.headers, name)
    }

    pub(crate) async fn bucket(&self, name: &str, need: Need<'_>) -> S3Result<S3Bucket> {
        let bucket = self.gateway.catalog.bucket(name).await?;
        let by_acl = match need {
            _ if self.is_granted(name, need) => return Ok(bucket),
            _ if !self.gateway.options.public_acls => return Err(self.denied()),
            Need::See | Need::List(_) => Rights::READ,
            Need::Write(_) => Rights::WRITE,
            Need::Read(_) | Need::Edit(_) | Need::Admin => return Err(self.denied()),
        };
        let public = self.gateway.catalog.configuration(&bucket).await?.public;
        if public.contains(by_acl) { Ok(bucket) } else { Err(self.denied()) }
    }

    /// Like [`Call::bucket`], for a call that reads only the gateways' own records. Those outlive a deleted bucket, so no node would refuse
    /// the call, as it does a call on the bucket's objects.
    pub(crate) async fn current_bucket(&self, name: &str, need: Need<'_>) -> S3Result<S3Bucket> {
        self.gateway.catalog.confirm_bucket(name).await?;
        self.bucket(name, need).await
    }

    /// Whether a token allows this.
    pub(crate) fn is_granted(&self, bucket: &str, need: Need<'_>) -> bool {
        let Ok(bucket) = bucket.parse() else { return false };
        self.token.iter().chain(&self.known.anonymous).filter(|it| is_valid(it)).any(|token| {
            let (prefix, rights) = match need {
                Need::See => return token.scope.sees(&token.grants, &bucket),
                Need::List(prefix) | Need::Read(prefix) => (prefix, Rights::READ),
                Need::Write(key) | Need::Edit(key) => (key, Rights::WRITE),
                Need::Admin => ("", Rights::ADMIN),
            };
            token.scope.rights_at(&token.grants, &bucket, prefix.as_bytes()).contains(rights)
        })
    }

    pub(crate) fn denied(&self) -> S3Error {
        match self.token {
            Some(_) => s3_error!(
                AccessDenied,
                "Access Denied: the grants of this access key do not allow the request."
            ),
            None => s3_error!(AccessDenied, "Access Denied: the request is not signed."),
        }
    }
}

fn is_valid(token: &ListedToken) -> bool {
    token.revoked_at_ms.is_none() && token.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms())
}

#[async_trait::async_trait]
impl S3Auth for Hooks {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let token = self.0.catalog.find(|known| known.tokens.get(access_key).cloned()).await?;
        match token.as_ref().filter(|it| is_valid(it)).and_then(|it| it.scope.s3.as_ref()) {
            Some(S3Role::Key { secret: Some(secret) }) => Ok(secret.reveal().into()),
            _ => {
                Err(s3_error!(InvalidAccessKeyId, "The access key is unknown, expired or revoked."))
            }
        }
    }
}
