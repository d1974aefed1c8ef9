//! Finds an object or one of its versions, and reads it. A response has the bytes of exactly the version that its headers describe.

use std::ops::Range;
use std::sync::atomic::Ordering;

use futures_util::stream;
use hyper::header::HeaderName;
use kvorum_client::Reader;
use kvorum_protocol::message::{GetValue, KeyVersion};
use kvorum_protocol::{Versioning, limits::INLINE_VALUE_BYTES};
use s3s::dto::{self, ETagCondition, StreamingBlob, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};

use super::{lifecycle, list, tagging};
use crate::access::{Call, Need};
use crate::catalog::S3Bucket;
use crate::checksum::{Checksum, with_checksum};
use crate::error::{require, translate};
use crate::{limits, object};

/// A bucket's name, a key, and perhaps a version id.
pub(super) type Address<'a> = (&'a str, &'a str, Option<&'a str>);

/// The version with this id, or the newest one. It may be a delete marker.
pub(super) async fn find(
    bucket: &S3Bucket,
    key: &str,
    id: Option<&str>,
    with_bytes: bool,
) -> S3Result<Option<KeyVersion>> {
    let key = object::key(key)?.to_bytes();
    let mut revision = id.map_or(Ok(Some(0)), object::revision_in)?;
    let is_wanted = |it: &KeyVersion| {
        id.is_none_or(|id| id == object::version_id(it) || id == object::dot_id(it.value.dot))
    };
    if !bucket.is_consensus() || id.is_none() && bucket.settings.versioning() == Versioning::Off {
        let get = if with_bytes { bucket.keys.get(key).any_size() } else { bucket.keys.stat(key) };
        return Ok(object::newest(get.strict().send().await.map_err(translate)?.answer.values)
            .filter(is_wanted));
    }
    for _ in 0..limits::CONFLICTS {
        let read = bucket
            .keys
            .versions(key.clone(), revision.filter(|_| with_bytes))
            .await
            .map_err(translate)?;
        match read.answer.versions.into_iter().find(is_wanted) {
            // The revision of the null version was not known.
            Some(found) if with_bytes && found.value.left_out.is_some() => {
                revision = Some(found.revision())
            }
            found => return Ok(found),
        }
    }
    Err(s3_error!(SlowDown, "The object keeps changing."))
}

/// The id to report for a version. A bucket without versioning reports none.
pub(super) fn shown_id(bucket: &S3Bucket, version: &KeyVersion) -> Option<String> {
    (bucket.settings.versioning() != Versioning::Off || !version.is_null)
        .then(|| object::version_id(version))
}

/// The object, or S3's error for a missing one or a delete marker.
fn existing(call: &Call, found: Option<KeyVersion>, id: Option<&str>) -> S3Result<KeyVersion> {
    if let Some(marker) = found.as_ref().filter(|it| it.is_marker) {
        call.tracked.set_header("x-amz-delete-marker", true);
        call.tracked.set_header("x-amz-version-id", object::version_id(marker));
        require!(id.is_none(), MethodNotAllowed, "The version is a delete marker.");
    }
    found.filter(|it| !it.is_marker).ok_or_else(|| match id {
        Some(_) => s3_error!(NoSuchVersion, "The specified version does not exist."),
        None => s3_error!(NoSuchKey, "The specified key does not exist."),
    })
}

/// An object's metadata, for a caller whose rights are checked.
pub(super) async fn stat(
    call: &Call,
    bucket: &S3Bucket,
    key: &str,
    id: Option<&str>,
) -> S3Result<KeyVersion> {
    existing(call, find(bucket, key, id, false).await?, id)
}

/// An object that a grant or its own ACL lets the caller read.
pub(super) async fn readable(
    call: &Call,
    (name, key, id): Address<'_>,
    with_bytes: bool,
) -> S3Result<(S3Bucket, KeyVersion)> {
    let (bucket, is_granted) =
        (call.gateway.catalog.bucket(name).await?, call.is_granted(name, Need::Read(key)));
    if !is_granted && !call.gateway.options.public_acls {
        return Err(call.denied());
    }
    let found = find(&bucket, key, id, with_bytes).await?;
    match found.as_ref().filter(|it| !it.is_marker) {
        _ if is_granted => {}
        Some(found) if found.value.about.tag(object::ACL) == Some("public-read") => {}
        Some(_) => return Err(call.denied()),
        // Only a caller who may list the bucket learns that a key is missing.
        None => drop(call.bucket(name, Need::List(key)).await?),
    }
    Ok((bucket, existing(call, found, id)?))
}

/// Evaluates the request's `PREFIXif-*` headers as RFC 9110 says. Returns whether the object counts as modified.
pub(super) fn check_conditions(call: &Call, prefix: &str, value: &GetValue) -> S3Result<bool> {
    let header = |name| call.header(&format!("{prefix}{name}")).filter(|it| !it.is_empty());
    let matches = |name| {
        Some(header(name)?.parse().is_ok_and(|it: ETagCondition| object::matches(&it, value)))
    };
    let is_as_old = |name| {
        Some(
            object::modified(value)
                <= Timestamp::parse(TimestampFormat::HttpDate, header(name)?).ok()?,
        )
    };
    let holds = matches("if-match").or_else(|| is_as_old("if-unmodified-since"));
    require!(
        holds != Some(false),
        PreconditionFailed,
        "The object does not meet the request's condition."
    );
    Ok(matches("if-none-match").or_else(|| is_as_old("if-modified-since")) != Some(true))
}

/// Waits for the first bytes. `None` if the version was removed meanwhile, so that the call should start over.
pub(super) async fn open(
    bucket: &S3Bucket,
    key: &str,
    value: &GetValue,
    range: Range<u64>,
) -> S3Result<Option<Reader>> {
    match bucket.keys.open(key.to_owned(), value).exact().range(range).send().await {
        Err(error) if error.refusal() == Some(&kvorum_protocol::RequestError::Replaced) => Ok(None),
        opened => opened.map(Some).map_err(translate),
    }
}

/// The bytes that a get or head asks for.
struct Selection {
    /// `None` for the whole object.
    range: Option<Range<u64>>,
    checksum: Option<Checksum>,
    parts_count: Option<i32>,
}

fn select(
    call: &Call,
    value: &GetValue,
    range: Option<dto::Range>,
    part: Option<i32>,
) -> S3Result<Selection> {
    let (etag, modified) = (
        format!("\"{}\"", object::etag(value).value()),
        object::http_date(&object::modified(value)),
    );
    let is_modified = check_conditions(call, "", value)?;
    call.tracked.set_header("etag", &etag);
    call.tracked.set_header("last-modified", &modified);
    require!(is_modified, NotModified);
    require!(
        range.is_none() || part.is_none(),
        InvalidRequest,
        "Give either a range or a part number."
    );
    let mut selection =
        Selection { range: None, checksum: object::checksum(value), parts_count: None };
    if let Some(range) =
        range.filter(|_| call.header("if-range").is_none_or(|it| it == etag || it == modified))
    {
        let range = range.check(value.size()).map_err(|_| {
            call.tracked.set_header("content-range", format!("bytes */{}", value.size()));
            s3_error!(InvalidRange, "The range begins beyond the object's {} bytes.", value.size())
        })?;
        (selection.range, selection.checksum) = (Some(range), None);
    } else if let Some(number) = part {
        let (parts, number) = (object::parts(value)?, number as usize);
        require!(
            (1..=parts.len().max(1)).contains(&number),
            InvalidPart,
            "The object has no part with this number."
        );
        selection.range = Some(0..value.size());
        if let Some((size, checksum)) = parts.get(number - 1).cloned() {
            let after = |start: u64, size: u64| start.saturating_add(size).min(value.size());
            let start = parts[..number - 1].iter().fold(0, |start, (size, _)| after(start, *size));
            selection = Selection {
                range: Some(start..after(start, size)),
                checksum,
                parts_count: Some(parts.len() as i32),
            };
        }
    }
    selection.checksum.take_if(|_| call.header("x-amz-checksum-mode").is_none());
    if let count @ 1.. = tagging::of(&value.about).len() {
        call.tracked.set_header("x-amz-tagging-count", count);
    }
    Ok(selection)
}

/// The tags that are valid in a header's name, which excludes the gateway's own.
fn user_metadata(value: &GetValue) -> dto::Metadata {
    let tags = value.about.tags().iter().filter(|it| HeaderName::try_from(&it.name).is_ok());
    tags.map(|it| (it.name.clone(), it.value.clone())).collect()
}

/// The headers of a get or head, and the range of its bytes.
macro_rules! describe {
    ($output:ident, $call:ident, $input:ident, $bucket:ident, $version:ident) => {{
        let (value, size) = (&$version.value, $version.value.size());
        let Selection { range, checksum, parts_count } =
            select(&$call, value, $input.range, $input.part_number)?;
        let partial = range.clone().filter(|it| !it.is_empty());
        let (range, tag) =
            (range.unwrap_or(0..size), |name| value.about.tag(name).map(str::to_owned));
        let content_type = value.about.description.as_ref().and_then(|it| it.content_type.clone());
        let expiration = lifecycle::expiration(&$call, &$bucket, &$input.key, value).await;
        let output = dto::$output {
            accept_ranges: Some("bytes".into()),
            cache_control: tag(":cache-control"),
            checksum_type: checksum.as_ref().and(object::checksum(value)).map(|it| it.kind()),
            content_disposition: tag(":content-disposition"),
            content_encoding: tag(":content-encoding"),
            content_language: tag(":content-language"),
            content_length: Some((range.end - range.start) as i64),
            content_range: partial.map(|it| format!("bytes {}-{}/{size}", it.start, it.end - 1)),
            content_type: content_type.or_else(|| Some("binary/octet-stream".into())),
            expiration: expiration.filter(|_| $input.version_id.is_none()),
            expires: tag(":expires")
                .and_then(|it| Timestamp::parse(TimestampFormat::HttpDate, &it).ok()),
            metadata: Some(user_metadata(value)),
            parts_count,
            version_id: shown_id(&$bucket, &$version),
            ..Default::default()
        };
        (with_checksum!(checksum, output), range)
    }};
}

pub(super) async fn get_object(
    call: Call,
    input: dto::GetObjectInput,
) -> S3Result<dto::GetObjectOutput> {
    // Otherwise a link could have a browser run any public object as a page.
    let overrides =
        input.response_content_type.is_some() || input.response_content_disposition.is_some();
    require!(
        !overrides || call.token.is_some(),
        InvalidRequest,
        "Only a signed request can override the response's headers."
    );
    for _ in 0..limits::CONFLICTS {
        let (bucket, version) =
            readable(&call, (&input.bucket, &input.key, input.version_id.as_deref()), true).await?;
        let (mut output, range) = describe!(GetObjectOutput, call, input, bucket, version);
        let length = range.end - range.start;
        let Some(manifest) = &version.value.large else {
            call.gateway.metrics.sent_bytes.fetch_add(length, Ordering::Relaxed);
            output.body = Some(
                s3s::Body::from(
                    version.value.value.slice(range.start as usize..range.end as usize),
                )
                .into(),
            );
            return Ok(output);
        };
        // One piece is being fetched while the end of the last one is sent.
        let piece_bytes = manifest.parts.first().map_or(0, |it| it.coding.piece_bytes as usize);
        let reserved = call
            .gateway
            .budget(call.token.is_some())
            .reserve((piece_bytes + INLINE_VALUE_BYTES).min(length as usize))
            .await?;
        let Some(reader) = Box::pin(open(&bucket, &input.key, &version.value, range)).await? else {
            continue;
        };
        // An error closes the connection before the announced length.
        let pieces = stream::try_unfold((reader, call.gateway, reserved), |mut state| async move {
            let next = state
                .0
                .next()
                .await
                .inspect_err(|error| tracing::warn!(%error, "a download was cut off"))?;
            state
                .1
                .metrics
                .sent_bytes
                .fetch_add(next.as_ref().map_or(0, |it| it.len() as u64), Ordering::Relaxed);
            Ok::<_, kvorum_client::OperationError>(next.map(|bytes| (bytes, state)))
        });
        output.body = Some(StreamingBlob::wrap(pieces));
        return Ok(output);
    }
    Err(s3_error!(SlowDown, "The object keeps changing."))
}

pub(super) async fn head_object(
    call: Call,
    input: dto::HeadObjectInput,
) -> S3Result<dto::HeadObjectOutput> {
    let (bucket, version) =
        readable(&call, (&input.bucket, &input.key, input.version_id.as_deref()), false).await?;
    Ok(describe!(HeadObjectOutput, call, input, bucket, version).0)
}

pub(super) async fn get_object_attributes(
    call: Call,
    input: dto::GetObjectAttributesInput,
) -> S3Result<dto::GetObjectAttributesOutput> {
    let (bucket, version) =
        readable(&call, (&input.bucket, &input.key, input.version_id.as_deref()), false).await?;
    let value = &version.value;
    require!(check_conditions(&call, "", value)?, NotModified);
    let wants = |name| {
        input
            .object_attributes
            .iter()
            .flat_map(|it| it.as_str().split(','))
            .any(|it| it.trim() == name)
    };
    let parts = if wants("ObjectParts") { object::parts(value)? } else { Vec::new() };
    let (count, after, most) = (
        parts.len(),
        input.part_number_marker.unwrap_or(0).max(0),
        list::page_size(input.max_parts)?,
    );
    let page = Vec::from_iter(parts.into_iter().zip(1..).skip(after as usize).take(most).map(
        |((size, checksum), number)| {
            with_checksum!(
                checksum,
                dto::ObjectPart {
                    part_number: Some(number),
                    size: Some(size as i64),
                    ..Default::default()
                }
            )
        },
    ));
    let checksum = object::checksum(value).filter(|_| wants("Checksum")).map(|it| {
        let output = dto::Checksum { checksum_type: Some(it.kind()), ..Default::default() };
        with_checksum!(Some(it), output)
    });
    Ok(dto::GetObjectAttributesOutput {
        checksum,
        e_tag: wants("ETag").then(|| object::etag(value)),
        last_modified: Some(object::modified(value)),
        object_parts: (count > 0).then(|| dto::GetObjectAttributesParts {
            is_truncated: Some(after as usize + page.len() < count),
            max_parts: Some(most as i32),
            next_part_number_marker: page.last().and_then(|it| it.part_number),
            part_number_marker: Some(after),
            parts: Some(page),
            total_parts_count: Some(count as i32),
        }),
        object_size: wants("ObjectSize").then(|| value.size() as i64),
        storage_class: wants("StorageClass").then(|| dto::StorageClass::from_static("STANDARD")),
        version_id: shown_id(&bucket, &version),
        ..Default::default()
    })
}
