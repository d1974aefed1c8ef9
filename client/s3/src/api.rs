//! The S3 calls. `s3s` answers `NotImplemented` to those that are not listed here, and passes a POST form to `put_object`.

mod acl;
mod bucket;
mod complete;
mod content;
mod copy;
pub(crate) mod cors;
mod delete;
pub(crate) mod encryption;
pub(crate) mod lifecycle;
pub(crate) mod list;
pub(crate) mod lock;
pub(crate) mod multipart;
mod policy;
pub(crate) mod read;
mod tagging;
mod write;

use std::sync::Arc;

use hyper::StatusCode;
use s3s::{S3, S3Error, S3Request, S3Response, S3Result, dto, xml};

use crate::access::{Call, Need};
use crate::audit::Entry;
use crate::error::{custom, failed_condition, without_controls};
use crate::http::{Hooks, Tracked};

/// Writes an answer that has only a body, and returns an empty one for `s3s`. That would refuse the control characters that keys, and the
/// configurations of an earlier release, may have.
fn send_document<T: xml::Serialize + Default>(tracked: &Tracked, output: &T) -> S3Result<T> {
    let mut document = Vec::new();
    let mut serializer = xml::Serializer::new(&mut document);
    let written = serializer.decl().and_then(|()| output.serialize(&mut serializer));
    written.map_err(S3Error::internal_error)?;
    tracked.lock().document = Some(document);
    Ok(T::default())
}

/// Runs a call, and prepares its error for the response.
async fn serve<I, O, F: Future<Output = S3Result<O>>>(
    call: Call,
    input: I,
    tracked: &Tracked,
    function: impl FnOnce(Call, I) -> F,
) -> S3Result<O> {
    let (gateway, known) = (Arc::clone(&call.gateway), Arc::clone(&call.known));
    let error = match function(call, input).await {
        Ok(output) => return Ok(output),
        Err(error) => error,
    };
    tracked.lock().failed_condition = failed_condition(&error);
    Err(without_controls(Box::pin(gateway.catalog.correct(&known, error)).await))
}

/// Whether a change of a bucket can get past the check of rights, so that the audit log needs its start.
async fn may_administer(call: &Call, bucket: &str) -> bool {
    call.is_granted(bucket, Need::Admin) || call.bucket(bucket, Need::Admin).await.is_ok()
}

/// Lists the calls with their functions: first those for objects and those that only read, then the changes of buckets, which the audit log
/// records, some with a function for its detail. Last come the settings that no bucket has, each with S3's error for that or `None`.
macro_rules! calls {
    (
        $($module:ident::$call:ident($input:ident) -> $output:ident $(=> $send:ident)?;)*
        ---
        $($changer:ident::$change:ident($wanted:ident) -> $changed:ident $(, $describe:ident)?;)*
        ---
        $($getter:ident($asked:ident) -> $empty:ident = $code:expr;)*
    ) => {
        #[async_trait::async_trait]
        impl S3 for Hooks {
            $(async fn $call(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let (call, input) = Call::of(&self.0, request)?;
                let tracked = call.tracked.clone();
                let output = serve(call, input, &tracked, $module::$call).await?;
                $(let output = $send(&tracked, &output)?;)?
                Ok(S3Response::new(output))
            })*

            $(async fn $change(&self, request: S3Request<dto::$wanted>) -> S3Result<S3Response<dto::$changed>> {
                let (call, input) = Call::of(&self.0, request)?;
                let started = may_administer(&call, &input.bucket).await.then(|| {
                    Entry::of_call(&call, &input.bucket) $(.with_detail($changer::$describe(&call, &input)))? .start()
                });
                let tracked = call.tracked.clone();
                let result = serve(call, input, &tracked, $changer::$change).await;
                if let Some(started) = started {
                    started.end(&result);
                }
                result.map(S3Response::new)
            })*

            $(async fn $getter(&self, request: S3Request<dto::$asked>) -> S3Result<S3Response<dto::$empty>> {
                let (call, input) = Call::of(&self.0, request)?;
                call.bucket(&input.bucket, Need::See).await?;
                match $code {
                    Some(code) => Err(custom(StatusCode::NOT_FOUND, code, "The bucket has no such configuration.")),
                    None => Ok(S3Response::new(Default::default())),
                }
            })*
        }
    };
}

calls! {
    acl::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    acl::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    acl::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    bucket::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    bucket::list_buckets(ListBucketsInput) -> ListBucketsOutput => send_document;
    bucket::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    bucket::get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput;
    bucket::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    copy::copy_object(CopyObjectInput) -> CopyObjectOutput;
    copy::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    cors::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput => send_document;
    delete::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    delete::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput => send_document;
    encryption::get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput;
    lifecycle::get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput) -> GetBucketLifecycleConfigurationOutput => send_document;
    list::list_objects(ListObjectsInput) -> ListObjectsOutput => send_document;
    list::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output => send_document;
    list::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput => send_document;
    list::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput => send_document;
    lock::get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput;
    lock::get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput;
    lock::put_object_retention(PutObjectRetentionInput) -> PutObjectRetentionOutput;
    lock::get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput;
    lock::put_object_legal_hold(PutObjectLegalHoldInput) -> PutObjectLegalHoldOutput;
    multipart::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    multipart::upload_part(UploadPartInput) -> UploadPartOutput;
    multipart::list_parts(ListPartsInput) -> ListPartsOutput => send_document;
    multipart::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    complete::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
    policy::get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput;
    policy::get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput;
    policy::get_public_access_block(GetPublicAccessBlockInput) -> GetPublicAccessBlockOutput;
    read::get_object(GetObjectInput) -> GetObjectOutput;
    read::head_object(HeadObjectInput) -> HeadObjectOutput;
    read::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    tagging::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput => send_document;
    tagging::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput => send_document;
    tagging::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    tagging::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    write::put_object(PutObjectInput) -> PutObjectOutput;
    ---
    acl::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput, describe_bucket_acl;
    bucket::create_bucket(CreateBucketInput) -> CreateBucketOutput, describe_creation;
    bucket::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    bucket::put_bucket_versioning(PutBucketVersioningInput) -> PutBucketVersioningOutput, describe_versioning;
    cors::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    cors::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    encryption::put_bucket_encryption(PutBucketEncryptionInput) -> PutBucketEncryptionOutput;
    encryption::delete_bucket_encryption(DeleteBucketEncryptionInput) -> DeleteBucketEncryptionOutput;
    lifecycle::put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput) -> PutBucketLifecycleConfigurationOutput;
    lifecycle::delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput;
    lock::put_object_lock_configuration(PutObjectLockConfigurationInput) -> PutObjectLockConfigurationOutput, describe_setting;
    policy::put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput;
    policy::delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput;
    policy::put_public_access_block(PutPublicAccessBlockInput) -> PutPublicAccessBlockOutput, describe_block;
    policy::delete_public_access_block(DeletePublicAccessBlockInput) -> DeletePublicAccessBlockOutput;
    tagging::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    tagging::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    ---
    get_bucket_website(GetBucketWebsiteInput) -> GetBucketWebsiteOutput = Some("NoSuchWebsiteConfiguration");
    get_bucket_replication(GetBucketReplicationInput) -> GetBucketReplicationOutput = Some("ReplicationConfigurationNotFoundError");
    get_bucket_ownership_controls(GetBucketOwnershipControlsInput) -> GetBucketOwnershipControlsOutput = Some("OwnershipControlsNotFoundError");
    get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput = None;
    get_bucket_notification_configuration(GetBucketNotificationConfigurationInput) -> GetBucketNotificationConfigurationOutput = None;
    get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput) -> GetBucketAccelerateConfigurationOutput = None;
}
