//! Canned ACLs. One account owns everything, so an ACL only says what the public may do.

use kvorum_protocol::{Rights, Tag};
use s3s::dto::{self, AccessControlPolicy, Grant, Grantee, Permission};
use s3s::{S3Result, s3_error};

use super::{read, tagging};
use crate::access::{Call, Need};
use crate::audit::Entry;
use crate::catalog::S3Bucket;
use crate::error::require;
use crate::object::{self, ACL, OWNER};

const EVERYONE: &str = "http://acs.amazonaws.com/groups/global/AllUsers";

/// What the request's canned ACL, or the same as a list of grants, allows everyone.
pub(super) fn requested(call: &Call, policy: Option<AccessControlPolicy>) -> S3Result<Rights> {
    let mut public = match call.header("x-amz-acl").unwrap_or_default() {
        "" | "private" | "bucket-owner-read" | "bucket-owner-full-control" => Rights::NONE,
        "public-read" => Rights::READ,
        "public-read-write" => Rights::READ | Rights::WRITE,
        other @ ("authenticated-read" | "aws-exec-read" | "log-delivery-write") => {
            return Err(s3_error!(NotImplemented, "The ACL {other} is not implemented."));
        }
        other => return Err(s3_error!(InvalidArgument, "{other} is not a canned ACL.")),
    };
    let grants = policy.and_then(|it| it.grants).unwrap_or_default();
    // Some clients send the owner's grant beside a canned ACL, which changes nothing.
    let canned = call.header("x-amz-acl").filter(|it| !it.is_empty()).map(|_| public);
    for Grant { grantee, permission } in grants {
        let grantee = grantee.map(name_of).transpose()?.flatten();
        public = match (grantee.as_deref(), permission.as_ref().map(Permission::as_str)) {
            (Some(OWNER), Some(Permission::FULL_CONTROL)) => public,
            (Some(EVERYONE), Some(Permission::READ)) => public | Rights::READ,
            (Some(EVERYONE), Some(Permission::WRITE)) => public | Rights::WRITE,
            (Some(EVERYONE), _) => {
                return Err(s3_error!(NotImplemented, "AllUsers can get only READ and WRITE."));
            }
            _ => {
                return Err(s3_error!(
                    NotImplemented,
                    "ACLs that name users are not implemented. Give each user an S3 key with grants."
                ));
            }
        };
    }
    require!(
        canned.is_none_or(|canned| canned == public),
        InvalidRequest,
        "The grants allow more than the canned ACL. Send only one of the two."
    );
    require!(
        public == Rights::NONE || call.gateway.options.public_acls,
        AccessDenied,
        "Public ACLs are off. The operator can allow them with --public-acls."
    );
    Ok(public)
}

/// Passes on the result of [`requested`], unless the ACL is public and the bucket blocks that.
pub(super) async fn unless_blocked(
    call: &Call,
    bucket: &S3Bucket,
    public: S3Result<Rights>,
) -> S3Result<Rights> {
    let is_public = public.as_ref().is_ok_and(|it| *it != Rights::NONE)
        || call.header("x-amz-acl") == Some("authenticated-read");
    require!(
        !is_public || !call.public_access_block(bucket).await?.block_public_acls,
        AccessDenied,
        "Access Denied: the ACL is public, and the bucket has BlockPublicAcls."
    );
    public
}

/// A grantee's URI or id. A group with a user's type or name may be meant as that user, and must not make anything public.
fn name_of(grantee: Grantee) -> S3Result<Option<String>> {
    let given = |text: Option<String>| text.filter(|it| !it.is_empty());
    let (id, email) = (given(grantee.id), given(grantee.email_address));
    require!(
        id.as_deref() != Some(EVERYONE),
        MalformedACLError,
        "Name a group by its URI, not by an ID."
    );
    let Some(uri) = given(grantee.uri) else { return Ok(id) };
    require!(
        grantee.type_.as_str() == dto::Type::GROUP && id.is_none() && email.is_none(),
        MalformedACLError,
        "A grantee with a URI has the type Group, and neither an ID nor an EmailAddress."
    );
    Ok(Some(uri))
}

/// [`requested`] for the calls that change an ACL. Unlike a put, they have no default.
fn replacement(call: &Call, policy: Option<AccessControlPolicy>) -> S3Result<Rights> {
    let has_canned_acl = call.header("x-amz-acl").is_some_and(|acl| !acl.is_empty());
    require!(
        has_canned_acl || policy.is_some(),
        MissingSecurityHeader,
        "Name the ACL in the header x-amz-acl, or in the body."
    );
    require!(
        has_canned_acl || policy.as_ref().is_some_and(|it| it.grants.is_some()),
        MalformedACLError,
        "The document lacks its AccessControlList."
    );
    requested(call, policy)
}

/// The tag for an object's ACL. As in S3, the permission to write means nothing on an object.
pub(super) fn tag(public: Rights) -> Option<Tag> {
    public.contains(Rights::READ).then(|| object::tag(ACL, "public-read"))
}

/// The public's grants if they take effect, and then the owner's.
async fn grants(call: &Call, bucket: &S3Bucket, public: Rights) -> S3Result<Option<Vec<Grant>>> {
    let public = if call.honours_acls(bucket).await? { public } else { Rights::NONE };
    let mut grants = Vec::new();
    for (right, permission) in
        [(Rights::READ, Permission::READ), (Rights::WRITE, Permission::WRITE)]
    {
        if public.contains(right) {
            let everyone = Grantee {
                display_name: None,
                email_address: None,
                id: None,
                type_: dto::Type::from_static(dto::Type::GROUP),
                uri: Some(EVERYONE.into()),
            };
            grants.push(grant(everyone, permission));
        }
    }
    let owner = Grantee {
        display_name: Some(OWNER.into()),
        email_address: None,
        id: Some(OWNER.into()),
        type_: dto::Type::from_static(dto::Type::CANONICAL_USER),
        uri: None,
    };
    grants.push(grant(owner, Permission::FULL_CONTROL));
    Ok(Some(grants))
}

fn grant(grantee: Grantee, permission: &'static str) -> Grant {
    Grant { grantee: Some(grantee), permission: Some(Permission::from_static(permission)) }
}

pub(super) async fn get_bucket_acl(
    call: Call,
    input: dto::GetBucketAclInput,
) -> S3Result<dto::GetBucketAclOutput> {
    let bucket = call.current_bucket(&input.bucket, Need::See).await?;
    let public = call.gateway.catalog.read_configuration(&bucket).await?.public;
    Ok(dto::GetBucketAclOutput {
        grants: grants(&call, &bucket, public).await?,
        owner: object::owner(),
    })
}

pub(super) async fn put_bucket_acl(
    call: Call,
    input: dto::PutBucketAclInput,
) -> S3Result<dto::PutBucketAclOutput> {
    let bucket = call.current_bucket(&input.bucket, Need::Admin).await?;
    let public =
        unless_blocked(&call, &bucket, replacement(&call, input.access_control_policy)).await?;
    if public != call.gateway.catalog.read_configuration(&bucket).await?.public {
        call.gateway.catalog.configure(&bucket, |it| it.public = public).await?;
    } else {
        super::bucket::end_creation(&call, &input.bucket).await?;
    }
    Ok(dto::PutBucketAclOutput::default())
}

pub(super) async fn get_object_acl(
    call: Call,
    input: dto::GetObjectAclInput,
) -> S3Result<dto::GetObjectAclOutput> {
    let bucket =
        call.bucket(&input.bucket, Need::to_read(&input.key, input.version_id.as_deref())).await?;
    let object = read::stat(&call, &bucket, &input.key, input.version_id.as_deref()).await?;
    let is_public = object.value.about.tag(ACL).is_some();
    let public = if is_public { Rights::READ } else { Rights::NONE };
    Ok(dto::GetObjectAclOutput {
        grants: grants(&call, &bucket, public).await?,
        owner: object::owner(),
        ..Default::default()
    })
}

pub(super) async fn put_object_acl(
    call: Call,
    input: dto::PutObjectAclInput,
) -> S3Result<dto::PutObjectAclOutput> {
    let public = replacement(&call, input.access_control_policy)?;
    let tags = Vec::from_iter(tag(public));
    let id = input.version_id.as_deref();
    if !tags.is_empty() {
        // Otherwise a key that may only write could read any object by making it public.
        call.bucket(&input.bucket, Need::to_read(&input.key, id)).await?;
    }
    let need = if id.is_some() { Need::EditVersion(&input.key) } else { Need::Edit(&input.key) };
    let bucket = call.bucket(&input.bucket, need).await?;
    unless_blocked(&call, &bucket, Ok(public)).await?;
    let acl = describe(if tags.is_empty() { Rights::NONE } else { Rights::READ });
    let detail = id.map_or(acl.clone(), |id| format!("{acl}, version {id}"));
    let started =
        Entry::of_call(&call, &input.bucket).with_key(&input.key).with_detail(Some(detail)).start();
    let result = tagging::retag(&call, (&input.bucket, &input.key, id), ACL, tags).await;
    started.end(&result);
    result.map(|_| dto::PutObjectAclOutput::default())
}

pub(super) fn describe_bucket_acl(call: &Call, input: &dto::PutBucketAclInput) -> Option<String> {
    replacement(call, input.access_control_policy.clone()).ok().map(describe)
}

/// An ACL in the audit log.
pub(super) fn describe(public: Rights) -> String {
    if public == Rights::NONE { "private".to_owned() } else { format!("public {public}") }
}
