//! The actions that a policy can name: what each needs from a grant, and which calls check it.

use std::mem::discriminant;

use crate::access::Need;

pub(crate) const BYPASS_GOVERNANCE: &str = "BypassGovernanceRetention";
pub(crate) const GET_LEGAL_HOLD: &str = "GetObjectLegalHold";
pub(crate) const GET_RETENTION: &str = "GetObjectRetention";
pub(crate) const PUT_ACL: &str = "PutObjectAcl";
pub(crate) const PUT_LEGAL_HOLD: &str = "PutObjectLegalHold";
pub(crate) const PUT_RETENTION: &str = "PutObjectRetention";
pub(crate) const PUT_TAGGING: &str = "PutObjectTagging";

/// The actions of the calls that ignore the policy, so that no policy locks its owner out.
pub(crate) const OF_OWNER: [&str; 4] =
    ["DeleteBucketPolicy", "GetBucketPolicy", "PutBucketPolicy", "PutBucketPublicAccessBlock"];

pub(crate) struct Action {
    /// Amazon's name, without `s3:`.
    pub(crate) name: &'static str,
    /// With an empty key.
    pub(crate) need: Need<'static>,
    /// The calls that check this action, apart from one of the same name.
    calls: &'static [&'static str],
}

const fn action(name: &'static str, need: Need<'static>, calls: &'static [&'static str]) -> Action {
    Action { name, need, calls }
}

/// The calls that read an object. Making one public counts as that.
const READS: &[&str] = &[
    "GetObject",
    "HeadObject",
    "GetObjectAttributes",
    "CopyObject",
    "UploadPartCopy",
    "PutObjectAcl",
];

const WRITES: &[&str] = &[
    "PostObject",
    "CopyObject",
    "CreateMultipartUpload",
    "UploadPart",
    "UploadPartCopy",
    "CompleteMultipartUpload",
];

/// An action has several rows if its calls differ in their need. The first is the usual one.
pub(crate) const ACTIONS: &[Action] = &[
    action("GetObject", Need::Read(""), READS),
    action("GetObjectVersion", Need::ReadVersions(""), READS),
    // These only add to the two above: they need no Allow, but can be denied.
    action("GetObjectAttributes", Need::Read(""), &[]),
    action("GetObjectVersionAttributes", Need::ReadVersions(""), &[]),
    action("GetObjectAcl", Need::Read(""), &[]),
    action("GetObjectVersionAcl", Need::ReadVersions(""), &["GetObjectAcl"]),
    action("GetObjectTagging", Need::Read(""), &[]),
    action("GetObjectVersionTagging", Need::ReadVersions(""), &["GetObjectTagging"]),
    action(GET_RETENTION, Need::ReadVersions(""), &[]),
    action(GET_LEGAL_HOLD, Need::ReadVersions(""), &[]),
    action("PutObject", Need::Write(""), WRITES),
    action("AbortMultipartUpload", Need::Write(""), &[]),
    action("ListMultipartUploadParts", Need::Write(""), &["ListParts"]),
    action("DeleteObject", Need::Write(""), &["DeleteObjects"]),
    action("DeleteObjectVersion", Need::EditVersion(""), &["DeleteObject", "DeleteObjects"]),
    action(PUT_ACL, Need::Edit(""), &[]),
    action("PutObjectVersionAcl", Need::EditVersion(""), &["PutObjectAcl"]),
    action(PUT_TAGGING, Need::Edit(""), &[]),
    action("PutObjectVersionTagging", Need::EditVersion(""), &["PutObjectTagging"]),
    action("DeleteObjectTagging", Need::Edit(""), &[]),
    action("DeleteObjectVersionTagging", Need::EditVersion(""), &["DeleteObjectTagging"]),
    action(PUT_RETENTION, Need::EditVersion(""), &[]),
    action(PUT_LEGAL_HOLD, Need::EditVersion(""), &[]),
    action(BYPASS_GOVERNANCE, Need::Unlock(""), &[]),
    action("ListBucket", Need::List(""), &["ListObjects", "ListObjectsV2"]),
    // Only a caller who may list the bucket learns that a key is missing.
    action("ListBucket", Need::List(""), READS),
    action("ListBucket", Need::See, &["HeadBucket"]),
    action("ListBucketVersions", Need::ListVersions(""), &["ListObjectVersions"]),
    action("ListBucketMultipartUploads", Need::List(""), &["ListMultipartUploads"]),
    action("GetBucketAcl", Need::See, &[]),
    action("GetBucketLocation", Need::See, &[]),
    action("GetBucketVersioning", Need::See, &[]),
    action("GetBucketObjectLockConfiguration", Need::See, &["GetObjectLockConfiguration"]),
    action("GetEncryptionConfiguration", Need::See, &["GetBucketEncryption"]),
    action("GetBucketPolicyStatus", Need::See, &[]),
    action("GetBucketPublicAccessBlock", Need::See, &["GetPublicAccessBlock"]),
    action("GetBucketCORS", Need::Settings, &["GetBucketCors"]),
    action("GetBucketTagging", Need::Settings, &[]),
    action("GetLifecycleConfiguration", Need::Settings, &["GetBucketLifecycleConfiguration"]),
    action("DeleteBucket", Need::Admin, &[]),
    action("PutBucketAcl", Need::Admin, &[]),
    action("PutBucketVersioning", Need::Admin, &[]),
    action("PutBucketObjectLockConfiguration", Need::Admin, &["PutObjectLockConfiguration"]),
    action(
        "PutEncryptionConfiguration",
        Need::Admin,
        &["PutBucketEncryption", "DeleteBucketEncryption"],
    ),
    action("PutBucketCORS", Need::Admin, &["PutBucketCors", "DeleteBucketCors"]),
    action("PutBucketTagging", Need::Admin, &["DeleteBucketTagging"]),
    action(
        "PutLifecycleConfiguration",
        Need::Admin,
        &["PutBucketLifecycleConfiguration", "DeleteBucketLifecycle"],
    ),
];

/// The action that a call checks for one of its needs. A call without a row gets its own name, which only a wildcard can match.
pub(crate) fn of_call<'a>(call: &'a str, need: Need<'_>) -> &'a str {
    let fits =
        |it: &&Action| discriminant(&it.need) == discriminant(&need) && it.calls.contains(&call);
    ACTIONS.iter().find(fits).map_or(call, |it| it.name)
}

/// The action with this name, with or without `s3:`, in any case.
pub(crate) fn named(name: &str) -> Option<&'static Action> {
    let name = name.to_ascii_lowercase();
    let name = name.strip_prefix("s3:").unwrap_or(&name);
    ACTIONS.iter().find(|it| it.name.eq_ignore_ascii_case(name))
}
