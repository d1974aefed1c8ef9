//! Who makes a call, and what that allows. A call gets its bucket from [`Call::bucket`], which checks the rights.
//!
//! Rights add up from the caller's S3 key, the anonymous tokens and, where the operator allows them, the canned ACLs. As in S3, a bucket's
//! `public-read` allows listing it, and only an object's own `public-read` allows reading that object. Old versions need an S3
//! key's grant, so that deleting or replacing an object makes it private.

use std::sync::Arc;

use hyper::HeaderMap;
use kvorum_protocol::Rights;
use kvorum_protocol::access::S3Role;
use kvorum_protocol::message::ListedToken;
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Error, S3Request, S3Result, TrailingHeaders, s3_error};

use crate::Gateway;
use crate::catalog::{Known, S3Bucket};
use crate::error::require;
use crate::http::{Hooks, Tracked};
use crate::memory::Sender;

/// What a call needs in a bucket.
#[derive(Clone, Copy)]
pub(crate) enum Need<'a> {
    /// To know the bucket.
    See,
    /// To read its lifecycle rules, CORS rules and tags.
    Settings,
    /// To list the keys with this prefix.
    List(&'a str),
    Read(&'a str),
    /// To list or read the versions with this prefix or key.
    ReadVersions(&'a str),
    Write(&'a str),
    /// To change the current version's tags or ACL, which no ACL allows.
    Edit(&'a str),
    /// To change or remove a version by its id.
    EditVersion(&'a str),
    Admin,
}

impl<'a> Need<'a> {
    pub(crate) fn to_read(key: &'a str, version_id: Option<&str>) -> Need<'a> {
        if version_id.is_some() { Need::ReadVersions(key) } else { Need::Read(key) }
    }

    /// Whether an anonymous grant can allow it.
    fn may_be_public(self) -> bool {
        !matches!(self, Need::Settings | Need::ReadVersions(_) | Need::EditVersion(_))
    }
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
        let known = gateway.catalog.known()?;
        let mut progress = tracked.lock();
        require!(!progress.is_only_checked, InternalError);
        let token = progress.access_key.as_ref().and_then(|it| known.tokens.get(it).cloned());
        let headers = std::mem::take(&mut progress.request_headers);
        let trailers = progress.trailers.take();
        drop(progress);
        let gateway = Arc::clone(gateway);
        Ok((Call { gateway, headers, trailers, tracked, token, known }, request.input))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        crate::http::header(&self.headers, name)
    }

    pub(crate) async fn bucket(&self, name: &str, need: Need<'_>) -> S3Result<S3Bucket> {
        let bucket = self.gateway.catalog.bucket(name).await?;
        if self.is_granted(name, need) {
            return Ok(bucket);
        }
        if !self.gateway.options.public_acls {
            return Err(self.denied());
        }
        let by_acl = match need {
            Need::See | Need::List(_) => Rights::READ,
            Need::Write(_) => Rights::WRITE,
            _ => return Err(self.denied()),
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
        self.is_granted_to_key(bucket, need)
            || need.may_be_public() && self.any_grants(self.known.anonymous.iter(), bucket, need)
    }

    /// Whether the caller's own S3 key allows this.
    pub(crate) fn is_granted_to_key(&self, bucket: &str, need: Need<'_>) -> bool {
        self.any_grants(self.token.iter(), bucket, need)
    }

    fn any_grants<'a>(
        &self,
        tokens: impl Iterator<Item = &'a Arc<ListedToken>>,
        bucket: &str,
        need: Need<'_>,
    ) -> bool {
        let Ok(bucket) = bucket.parse() else { return false };
        tokens.filter(|it| is_valid(it, &self.gateway)).any(|token| {
            let has = |rights, prefix: &str| {
                token.scope.rights_at(&token.grants, &bucket, prefix.as_bytes()).contains(rights)
            };
            match need {
                Need::See => token.scope.sees(&token.grants, &bucket),
                Need::Settings => has(Rights::READ, "") || has(Rights::ADMIN, ""),
                Need::List(key) | Need::Read(key) | Need::ReadVersions(key) => {
                    has(Rights::READ, key)
                }
                Need::Write(key) | Need::Edit(key) | Need::EditVersion(key) => {
                    has(Rights::WRITE, key)
                }
                Need::Admin => has(Rights::ADMIN, ""),
            }
        })
    }

    pub(crate) fn sender(&self) -> Sender {
        self.tracked.lock().sender()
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

fn is_valid(token: &ListedToken, gateway: &Gateway) -> bool {
    token.revoked_at_ms.is_none()
        && token.expires_at_ms.is_none_or(|at_ms| at_ms > gateway.now_ms())
}

#[async_trait::async_trait]
impl S3Auth for Hooks {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let token = self.0.catalog.find(|known| known.tokens.get(access_key).cloned()).await?;
        let valid = token.filter(|token| is_valid(token, &self.0));
        match valid.as_ref().and_then(|token| token.scope.s3.as_ref()) {
            Some(S3Role::Key { secret: Some(secret) }) => Ok(secret.reveal().into()),
            _ => {
                Err(s3_error!(InvalidAccessKeyId, "The access key is unknown, expired or revoked."))
            }
        }
    }
}
