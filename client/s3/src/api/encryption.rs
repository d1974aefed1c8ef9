//! Server-side encryption with `AES256`. The nodes' disks encrypt, so the gateway claims it only in a cluster that requires that of all.

use hyper::StatusCode;
use s3s::{S3Result, dto, s3_error};

use crate::access::{Call, Need};
use crate::error::{custom, require};
use crate::planted::Planted;

pub(crate) const HEADER: &str = "x-amz-server-side-encryption";
pub(crate) const AES256: &str = "AES256";
const KMS: [&str; 2] = ["aws:kms", "aws:kms:dsse"];

/// The calls that continue a multipart upload. Clients send the header only when they begin it.
const CONTINUATIONS: [&str; 3] = ["UploadPart", "UploadPartCopy", "CompleteMultipartUpload"];

/// Whether a call stores an object's bytes, and so takes the encryption headers.
pub(crate) fn is_taken_by(call: &str) -> bool {
    matches!(call, "PutObject" | "PostObject" | "CopyObject" | "CreateMultipartUpload")
        || CONTINUATIONS.contains(&call)
}

/// The value of the condition key `s3:x-amz-server-side-encryption`.
pub(crate) fn for_policy(call: &Call) -> Option<&str> {
    let is_implied =
        CONTINUATIONS.contains(&call.name.as_str()) && call.gateway.catalog.is_encrypted();
    call.header(HEADER).or(is_implied.then_some(AES256))
}

/// Checks a write's encryption headers. That comes after the policy, which may deny a value that is invalid anyway.
pub(super) async fn check_headers(call: &Call) -> S3Result<()> {
    let names = call.headers.keys().filter_map(|name| name.as_str().strip_prefix(HEADER));
    let mut others = names.filter(|rest| !rest.is_empty() && *rest != "-bucket-key-enabled");
    let other = others.next();
    match call.header(HEADER) {
        None if other.is_none() => Ok(()),
        Some(AES256) if other.is_some() => Err(s3_error!(
            InvalidArgument,
            "{HEADER}: {AES256} cannot be combined with {HEADER}{}.",
            other.unwrap_or_default()
        )),
        Some(algorithm) => check_algorithm(call, algorithm).await,
        None => Err(s3_error!(
            NotImplemented,
            "Encryption with a customer's key or with KMS is not implemented."
        )),
    }
}

async fn check_algorithm(call: &Call, algorithm: &str) -> S3Result<()> {
    require!(
        !KMS.contains(&algorithm),
        NotImplemented,
        "Encryption with KMS is not implemented. Use {AES256}."
    );
    require!(
        algorithm == AES256,
        InvalidArgument,
        "The algorithm of server-side encryption must be {AES256}."
    );
    require!(
        call.gateway.catalog.confirm_encryption().await? || Planted::EncryptionClaimed.is_armed(),
        NotImplemented,
        "{AES256} needs a cluster that requires encrypted disks. Its operator can run kv cluster require-encryption."
    );
    Ok(())
}

pub(super) async fn get_bucket_encryption(
    call: Call,
    input: dto::GetBucketEncryptionInput,
) -> S3Result<dto::GetBucketEncryptionOutput> {
    call.bucket(&input.bucket, Need::See).await?;
    if !call.gateway.catalog.confirm_encryption().await? {
        let code = "ServerSideEncryptionConfigurationNotFoundError";
        return Err(custom(
            StatusCode::NOT_FOUND,
            code,
            "The cluster does not require encrypted disks.",
        ));
    }
    let by_default = dto::ServerSideEncryptionByDefault {
        kms_master_key_id: None,
        sse_algorithm: dto::ServerSideEncryption::from_static(AES256),
    };
    let rule = dto::ServerSideEncryptionRule {
        apply_server_side_encryption_by_default: Some(by_default),
        bucket_key_enabled: Some(false),
        ..Default::default()
    };
    let configuration = dto::ServerSideEncryptionConfiguration { rules: vec![rule] };
    Ok(dto::GetBucketEncryptionOutput { server_side_encryption_configuration: Some(configuration) })
}

/// Accepts only what already holds, so nothing is stored.
pub(super) async fn put_bucket_encryption(
    call: Call,
    input: dto::PutBucketEncryptionInput,
) -> S3Result<dto::PutBucketEncryptionOutput> {
    call.bucket(&input.bucket, Need::Admin).await?;
    let rule = input.server_side_encryption_configuration.rules.into_iter().next();
    let Some(wanted) = rule.and_then(|it| it.apply_server_side_encryption_by_default) else {
        return Err(s3_error!(MalformedXML, "The rule needs ApplyServerSideEncryptionByDefault."));
    };
    check_algorithm(&call, wanted.sse_algorithm.as_str()).await?;
    require!(
        wanted.kms_master_key_id.is_none_or(|it| it.is_empty()),
        InvalidArgument,
        "{AES256} takes no KMSMasterKeyID."
    );
    Ok(dto::PutBucketEncryptionOutput::default())
}

/// As at Amazon, the bucket keeps the default encryption.
pub(super) async fn delete_bucket_encryption(
    call: Call,
    input: dto::DeleteBucketEncryptionInput,
) -> S3Result<dto::DeleteBucketEncryptionOutput> {
    call.bucket(&input.bucket, Need::Admin).await?;
    Ok(dto::DeleteBucketEncryptionOutput::default())
}
