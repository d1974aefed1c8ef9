//! Copies. They move the bytes through the gateway, because fragments belong to one key.

use kvorum_protocol::message::GetValue;
use kvorum_protocol::{About, Versioning};
use s3s::dto::{self, CopySource, ETag, Range};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::content::Content;
use super::multipart::{self, Upload};
use super::write::{Condition, Stored, Target, complete_metadata};
use super::{lifecycle, read, tagging};
use crate::access::{Call, Need};
use crate::checksum::{Algorithm, with_checksum};
use crate::error::{precondition_failed, require};
use crate::etags::ETags;
use crate::policy::actions;
use crate::{limits, object};

fn address(source: &CopySource) -> S3Result<read::Address<'_>> {
    match source {
        CopySource::Bucket { bucket, key, version_id } => Ok((bucket, key, version_id.as_deref())),
        _ => Err(s3_error!(NotImplemented, "Access points are not implemented.")),
    }
}

/// Opens the source. Without an algorithm, the copy gets that of the source.
async fn open(
    call: &Call,
    source: read::Address<'_>,
    range: Option<&str>,
    algorithm: Option<Algorithm>,
) -> S3Result<(GetValue, Content)> {
    // A copy that ignored such a condition could overwrite the target.
    for name in [read::SOURCE_CONDITIONS.modified_since, read::SOURCE_CONDITIONS.unmodified_since] {
        let is_date =
            call.header(name).is_none_or(|it| it.is_empty() || object::parse_date(it).is_some());
        require!(
            is_date,
            InvalidArgument,
            "{name} must be a time like Thu, 31 Jan 2030 00:00:00 GMT."
        );
    }
    let name = read::SOURCE_CONDITIONS.not_matching;
    let is_etag = |it: &str| it.is_empty() || ETags::parse(it).is_some();
    require!(call.header(name).is_none_or(is_etag), InvalidArgument, "{name} must be an ETag.");
    for _ in 0..limits::CONFLICTS {
        let (bucket, version) = read::readable(call, source, true).await.map_err(of_source)?;
        if let Some(header) =
            read::check_conditions(call, &read::SOURCE_CONDITIONS, &version.value)?
        {
            return Err(precondition_failed(header));
        }
        let range = match range.map(Range::parse) {
            None => 0..version.value.size(),
            Some(Ok(Range::Int { first, last: Some(last) })) => first..last + 1,
            Some(_) => {
                return Err(s3_error!(
                    InvalidArgument,
                    "The source's range must be bytes=FIRST-LAST."
                ));
            }
        };
        require!(
            range.end <= version.value.size(),
            InvalidRange,
            "The range ends beyond the source."
        );
        if let Some(reader) = read::open(&bucket, source.1, &version.value, range.clone()).await? {
            if let Some(id) = read::shown_id(&bucket, &version) {
                call.tracked.set_header("x-amz-copy-source-version-id", id);
            }
            let algorithm = algorithm.or(object::checksum(&version.value).map(|it| it.algorithm));
            let content = Content::of_object(reader, range.end - range.start, algorithm)?;
            return Ok((version.value, content));
        }
    }
    Err(s3_error!(SlowDown, "The source keeps changing."))
}

fn replaces(call: &Call, directive: &str) -> S3Result<bool> {
    let value = call.header(directive).unwrap_or("COPY");
    require!(
        matches!(value, "COPY" | "REPLACE"),
        InvalidArgument,
        "{directive} must be COPY or REPLACE."
    );
    Ok(value == "REPLACE")
}

/// The metadata that a copy takes from its source: the content headers and the user's metadata.
fn inherited(source: &About) -> About {
    let mut about = About { written_ms: None, ..source.clone().without_lock() };
    for name in [
        object::ETAG,
        object::CHECKSUM,
        object::PART_SIZES,
        object::PART_CHECKSUMS,
        object::PART_NUMBERS,
        object::OBJECT_TAG,
        object::ACL,
        kvorum_protocol::INCOMPLETE_TAG,
    ] {
        about = about.retagged(name, &[]);
    }
    about
}

async fn inherited_tags(
    call: &Call,
    (name, key, id): read::Address<'_>,
    about: &About,
) -> S3Result<Vec<dto::Tag>> {
    let tags = tagging::of(about);
    if !tags.is_empty() {
        let bucket = call.gateway.catalog.bucket(name).await?;
        let need = Need::to_read(key, id);
        call.check_not_denied(&bucket, need, actions::of_call("GetObjectTagging", need)).await?;
    }
    Ok(tags)
}

pub(super) async fn copy_object(
    call: Call,
    input: dto::CopyObjectInput,
) -> S3Result<dto::CopyObjectOutput> {
    let mut target = Target::of(&call, &input.bucket, &input.key).await?;
    let source = address(&input.copy_source)?;
    let algorithm =
        input.checksum_algorithm.as_ref().map(|it| Algorithm::named(it.as_str())).transpose()?;
    let (original, content) = open(&call, source, None, algorithm).await?;
    let is_onto_itself = source == (&input.bucket, &input.key, None);
    target.original = is_onto_itself.then(|| (original.dot, original.about.clone()));
    let about = if replaces(&call, "x-amz-metadata-directive")? {
        object::described(&call.headers)?
    } else {
        let changes = !is_onto_itself
            || algorithm.is_some()
            || input.storage_class.is_some()
            || input.server_side_encryption.is_some();
        require!(
            changes,
            InvalidRequest,
            "A copy of an object onto itself must replace its metadata."
        );
        inherited(&original.about)
    };
    let tags = match replaces(&call, "x-amz-tagging-directive")? {
        true => tagging::in_header(input.tagging.as_deref()),
        false => inherited_tags(&call, source, &original.about).await?,
    };
    let about = complete_metadata(&call, &target, &about, &tags).await?;
    // An early 200 can carry neither a failed condition nor the version id.
    let needs_head = target.condition != Condition::default()
        || target.bucket.settings.versioning() == Versioning::Enabled;
    call.tracked.lock().keep_alive_after =
        Some(if needs_head { limits::LATE_KEEP_ALIVE } else { limits::KEEP_ALIVE });
    let Stored { value: stored, version_id } = target.store(&call, content, about).await?;
    let result = dto::CopyObjectResult {
        e_tag: Some(object::etag(&stored)),
        last_modified: Some(object::modified(&stored)),
        ..Default::default()
    };
    Ok(dto::CopyObjectOutput {
        copy_object_result: Some(with_checksum!(object::checksum(&stored), result)),
        expiration: lifecycle::expiration(&call, &target.bucket, &input.key, &stored).await,
        version_id,
        ..Default::default()
    })
}

pub(super) async fn upload_part_copy(
    call: Call,
    input: dto::UploadPartCopyInput,
) -> S3Result<dto::UploadPartCopyOutput> {
    let upload = Upload::of(&call, &input.bucket, &input.key, &input.upload_id).await?;
    let algorithm = upload.open_for(&call).await?.algorithm;
    let source = address(&input.copy_source)?;
    let range = input.copy_source_range.as_deref();
    let (_, content) = open(&call, source, range, algorithm.or(Some(Algorithm::Crc64Nvme))).await?;
    multipart::check_part_number(input.part_number)?;
    call.tracked.lock().keep_alive_after = Some(limits::KEEP_ALIVE);
    let part = upload.store_part(input.part_number, content).await?;
    let result = dto::CopyPartResult {
        e_tag: Some(ETag::Strong(object::hex(part.md5))),
        last_modified: Some(object::timestamp(call.gateway.now_ms())),
        ..Default::default()
    };
    let checksum = if algorithm.is_some() { part.checksum() } else { None };
    Ok(dto::UploadPartCopyOutput {
        copy_part_result: Some(with_checksum!(checksum, result)),
        ..Default::default()
    })
}

/// The method is allowed for the copy's target, so S3 has another error for a source that is a delete marker.
fn of_source(error: S3Error) -> S3Error {
    match error.code() {
        S3ErrorCode::MethodNotAllowed => {
            s3_error!(InvalidRequest, "The source of a copy is a delete marker.")
        }
        _ => error,
    }
}
