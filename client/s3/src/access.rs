//! Who makes a call, and what that allows. A call gets its bucket from [`Call::bucket`], which checks the rights.
//!
//! A Deny in the bucket's policy wins. Otherwise rights add up from the caller's S3 key, the anonymous tokens, the policy and, where the
//! operator allows them, the canned ACLs. As in S3, a bucket's `public-read` allows listing it, and only an object's own `public-read`
//! allows reading that object. No ACL or anonymous token reaches old versions, so that deleting or replacing an object makes it private.

pub(crate) mod decision;

use std::sync::Arc;

use hyper::HeaderMap;
use kvorum_protocol::Rights;
use kvorum_protocol::access::S3Role;
use kvorum_protocol::message::ListedToken;
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Error, S3Request, S3Result, TrailingHeaders, s3_error};

use self::decision::{Caller, Reason, is_valid};
use crate::Gateway;
use crate::api::encryption;
use crate::catalog::{Known, S3Bucket};
use crate::configuration::{Configuration, PublicAccessBlock};
use crate::error::require;
use crate::http::{Hooks, Tracked};
use crate::memory::Sender;
use crate::planted::Planted;
use crate::policy::actions;
use crate::source::Source;

/// What a call needs in a bucket.
#[derive(Clone, Copy)]
pub(crate) enum Need<'a> {
    /// To know the bucket.
    See,
    /// To read its lifecycle rules, CORS rules and tags.
    Settings,
    /// To list the keys with this prefix.
    List(&'a str),
    ListVersions(&'a str),
    Read(&'a str),
    /// To read any version of this key, or its lock.
    ReadVersions(&'a str),
    Write(&'a str),
    /// To change the current version's tags or ACL, which no ACL allows.
    Edit(&'a str),
    /// To change or remove a version by its id, or to lock one.
    EditVersion(&'a str),
    /// To bypass a retention in governance mode, or to lift a legal hold. Only the caller's own grant allows it.
    Unlock(&'a str),
    Admin,
    /// To read or change the policy, which can give others any right.
    Own,
}

impl<'a> Need<'a> {
    pub(crate) fn to_read(key: &'a str, version_id: Option<&str>) -> Need<'a> {
        if version_id.is_some() { Need::ReadVersions(key) } else { Need::Read(key) }
    }

    /// The key of the object that it concerns.
    pub(crate) fn object(self) -> Option<&'a str> {
        match self {
            Need::Read(key)
            | Need::ReadVersions(key)
            | Need::Write(key)
            | Need::Edit(key)
            | Need::EditVersion(key)
            | Need::Unlock(key) => Some(key),
            Need::See
            | Need::Settings
            | Need::List(_)
            | Need::ListVersions(_)
            | Need::Admin
            | Need::Own => None,
        }
    }

    pub(crate) fn prefix(self) -> Option<&'a str> {
        match self {
            Need::List(prefix) | Need::ListVersions(prefix) => Some(prefix),
            _ => None,
        }
    }

    /// The same need for another key or prefix.
    pub(crate) fn at(self, key: &'a str) -> Need<'a> {
        match self {
            Need::List(_) => Need::List(key),
            Need::ListVersions(_) => Need::ListVersions(key),
            Need::Read(_) => Need::Read(key),
            Need::ReadVersions(_) => Need::ReadVersions(key),
            Need::Write(_) => Need::Write(key),
            Need::Edit(_) => Need::Edit(key),
            Need::EditVersion(_) => Need::EditVersion(key),
            Need::Unlock(_) => Need::Unlock(key),
            Need::See | Need::Settings | Need::Admin | Need::Own => self,
        }
    }

    /// Whether an anonymous grant can allow it.
    fn may_be_public(self) -> bool {
        matches!(
            self,
            Need::See
                | Need::List(_)
                | Need::Read(_)
                | Need::Write(_)
                | Need::Edit(_)
                | Need::Admin
        )
    }

    /// The right in a bucket's ACL that allows it.
    fn in_bucket_acl(self) -> Option<Rights> {
        match self {
            Need::See | Need::List(_) => Some(Rights::READ),
            Need::Write(_) => Some(Rights::WRITE),
            _ => None,
        }
    }
}

/// A request whose signature, if it has one, is valid.
pub(crate) struct Call {
    pub(crate) gateway: Arc<Gateway>,
    /// Such as `PutObject`.
    pub(crate) name: String,
    pub(crate) headers: HeaderMap,
    pub(crate) trailers: Option<TrailingHeaders>,
    pub(crate) tracked: Tracked,
    pub(crate) token: Option<Arc<ListedToken>>,
    pub(crate) known: Arc<Known>,
    source: Source,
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
        let (name, source) = (progress.call.clone().unwrap_or_default(), progress.source);
        drop(progress);
        let gateway = Arc::clone(gateway);
        Ok((
            Call { gateway, name, headers, trailers, tracked, token, known, source },
            request.input,
        ))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        crate::http::header(&self.headers, name)
    }

    pub(crate) async fn bucket(&self, name: &str, need: Need<'_>) -> S3Result<S3Bucket> {
        let bucket = self.gateway.catalog.bucket(name).await?;
        if self.allows(&bucket, need, None).await? { Ok(bucket) } else { Err(self.denied()) }
    }

    /// Like [`Call::bucket`], for a call that reads only the gateways' own records. Those outlive a deleted bucket, so no node would refuse
    /// the call, as it does a call on the bucket's objects.
    pub(crate) async fn current_bucket(&self, name: &str, need: Need<'_>) -> S3Result<S3Bucket> {
        self.gateway.catalog.confirm_bucket(name).await?;
        self.bucket(name, need).await
    }

    /// Checks a further action of a call, such as the tags that come with a put.
    pub(crate) async fn require(
        &self,
        bucket: &S3Bucket,
        need: Need<'_>,
        action: &str,
    ) -> S3Result<()> {
        if self.allows(bucket, need, Some(action)).await? { Ok(()) } else { Err(self.denied()) }
    }

    /// Checks a further action that needs no Allow of its own.
    pub(crate) async fn check_not_denied(
        &self,
        bucket: &S3Bucket,
        need: Need<'_>,
        action: &str,
    ) -> S3Result<()> {
        self.allows(bucket, need, Some(action)).await.map(drop)
    }

    /// Whether anything but an object's own ACL allows this. A Deny is an error. Without an `action`, it is that of the call.
    pub(crate) async fn allows(
        &self,
        bucket: &S3Bucket,
        need: Need<'_>,
        action: Option<&str>,
    ) -> S3Result<bool> {
        let (name, caller) = (bucket.name.as_str(), self.caller());
        if matches!(need, Need::Own) {
            return Ok(caller.own_grant(name, need).is_some());
        }
        let configuration = match self.protection(bucket).await? {
            Some(configuration) => configuration,
            None if caller.grant(name, need).is_some() => return Ok(true),
            None if !caller.public_acls || need.in_bucket_acl().is_none() => return Ok(false),
            None => self.gateway.catalog.configuration(bucket).await?,
        };
        let action = action.unwrap_or_else(|| actions::of_call(&self.name, need));
        match caller.decide((name, Some(&configuration)), need, action) {
            Reason::Denied(statement) => Err(s3_error!(
                AccessDenied,
                "Access Denied: statement {} of the bucket's policy denies s3:{action}.",
                statement.name
            )),
            Reason::Nothing => Ok(false),
            Reason::Granted(_) | Reason::Allowed(_) | Reason::BucketAcl => Ok(true),
        }
    }

    /// The configuration of a bucket that may have a policy or a public access block. Other buckets cost no read.
    async fn protection(&self, bucket: &S3Bucket) -> S3Result<Option<Arc<Configuration>>> {
        if !bucket.settings.has_policy {
            return Ok(None);
        }
        let read = Box::pin(self.gateway.catalog.configuration(bucket)).await;
        if Planted::UnreadablePolicyIgnored.is_armed() {
            return Ok(read.ok());
        }
        let configuration = read?;
        require!(
            !configuration.is_unreadable,
            ServiceUnavailable,
            "This gateway cannot read the bucket's policy. Upgrade the gateway, or put the policy again."
        );
        Ok(Some(configuration))
    }

    pub(crate) async fn public_access_block(
        &self,
        bucket: &S3Bucket,
    ) -> S3Result<PublicAccessBlock> {
        Ok(self.protection(bucket).await?.and_then(|it| it.block).unwrap_or_default())
    }

    /// Whether public ACLs take effect in this bucket.
    pub(crate) async fn honours_acls(&self, bucket: &S3Bucket) -> S3Result<bool> {
        Ok(self.caller().honours_acls(self.public_access_block(bucket).await?))
    }

    /// Whether a token allows this. The bucket's policy may still deny it.
    pub(crate) fn is_granted(&self, bucket: &str, need: Need<'_>) -> bool {
        self.caller().grant(bucket, need).is_some()
    }

    /// Whether the caller's own S3 key allows this.
    pub(crate) fn is_granted_to_key(&self, bucket: &str, need: Need<'_>) -> bool {
        self.caller().own_grant(bucket, need).is_some()
    }

    fn caller(&self) -> Caller<'_> {
        Caller {
            token: self.token.as_ref(),
            anonymous: &self.known.anonymous,
            now_ms: self.gateway.now_ms(),
            public_acls: self.gateway.options.public_acls,
            encryption: encryption::for_policy(self),
            source: self.source,
        }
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

#[async_trait::async_trait]
impl S3Auth for Hooks {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        let token = self.0.catalog.find(|known| known.tokens.get(access_key).cloned()).await?;
        let valid = token.filter(|token| is_valid(token, self.0.now_ms()));
        match valid.as_ref().and_then(|token| token.scope.s3.as_ref()) {
            Some(S3Role::Key { secret: Some(secret) }) => Ok(secret.reveal().into()),
            _ => {
                Err(s3_error!(InvalidAccessKeyId, "The access key is unknown, expired or revoked."))
            }
        }
    }
}
