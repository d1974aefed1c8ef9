//! Finds an object or one of its versions, and reads it. A response has the bytes of exactly the version that its headers describe.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures_util::stream;
use hyper::header::{CONTENT_TYPE, HeaderName};
use kvorum_client::bucket::GetRequest;
use kvorum_client::{OperationError, Reader};
use kvorum_protocol::message::{GetDone, GetValue, KeyVersion};
use kvorum_protocol::{Versioning, limits::INLINE_VALUE_BYTES};
use s3s::dto::{self, StreamingBlob};
use s3s::{S3Result, s3_error};

use super::{lifecycle, list, lock, tagging};
use crate::access::{Call, Need};
use crate::catalog::S3Bucket;
use crate::checksum::{Checksum, with_checksum};
use crate::error::{precondition_failed, require, translate};
use crate::etags::ETags;
use crate::memory::{self, Reservation};
use crate::planted::Planted;
use crate::{Gateway, limits, object};

/// A bucket's name, a key, and perhaps a version id.
pub(super) type Address<'a> = (&'a str, &'a str, Option<&'a str>);

fn has_id(version: &KeyVersion, id: Option<&str>) -> bool {
    id.is_none_or(|id| id == object::version_id(version) || id == object::dot_id(version.value.dot))
}

/// Reads a key of a bucket without consensus. S3 has no answer for "not found, but it may exist", so that fails.
///
/// With W = 1 it counts as not found. Otherwise such a bucket could not report a missing key while any node is down.
pub(super) async fn read_siblings(bucket: &S3Bucket, get: GetRequest) -> S3Result<GetDone> {
    let done = get.strict_majority().send().await.map_err(translate)?.answer;
    require!(
        done.complete || bucket.settings.w == Some(1),
        ServiceUnavailable,
        "The object was not found, but some nodes that might have it did not answer."
    );
    Ok(done)
}

/// The version with this id, or the newest one. It may be a delete marker.
pub(crate) async fn find(
    bucket: &S3Bucket,
    key: &str,
    id: Option<&str>,
    with_bytes: bool,
) -> S3Result<Option<KeyVersion>> {
    let key = object::key(key)?.to_bytes();
    // The revision whose bytes are wanted: 0 for the newest, and `None` while it is unknown.
    let mut revision = match id {
        Some(id) => object::revision_in(id)?,
        None => Some(0),
    };
    let is_wanted = |it: &KeyVersion| has_id(it, id);
    if !bucket.is_consensus() {
        let get = if with_bytes { bucket.keys.get(key).any_size() } else { bucket.keys.stat(key) };
        return Ok(object::newest(read_siblings(bucket, get).await?.values).filter(is_wanted));
    }
    for _ in 0..limits::CONFLICTS {
        let bytes_of = if with_bytes { revision } else { None };
        let read = bucket.keys.versions(key.clone(), bytes_of).await.map_err(translate)?;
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
        if id.is_some() {
            let modified = object::modified(&marker.value);
            call.tracked.set_header("last-modified", object::http_date(&modified));
            return Err(s3_error!(MethodNotAllowed, "The version is a delete marker."));
        }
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

/// An object that a grant, the policy or its own ACL lets the caller read.
pub(super) async fn readable(
    call: &Call,
    (name, key, id): Address<'_>,
    with_bytes: bool,
) -> S3Result<(S3Bucket, KeyVersion)> {
    let bucket = call.gateway.catalog.bucket(name).await?;
    let reads_any_version =
        id.is_some() && call.allows(&bucket, Need::ReadVersions(key), None).await?;
    let skips_policy = Planted::SourceUnchecked.is_armed()
        && call.name.contains("Copy")
        && call.is_granted(name, Need::Read(key));
    let is_granted =
        reads_any_version || skips_policy || call.allows(&bucket, Need::Read(key), None).await?;
    if !is_granted && !call.honours_acls(&bucket).await? {
        return Err(call.denied());
    }
    let found = if id.is_none() || reads_any_version {
        find(&bucket, key, id, with_bytes).await?
    } else {
        // The public may name only the current version.
        match find(&bucket, key, None, with_bytes).await? {
            Some(current) if !current.is_marker && has_id(&current, id) => Some(current),
            _ => return Err(call.denied()),
        }
    };
    match found.as_ref().filter(|it| !it.is_marker) {
        Some(found) if is_granted || object::is_public(&found.value) => {}
        Some(_) => return Err(call.denied()),
        None if is_granted && call.is_granted(name, Need::Read(key)) => {}
        None => {
            // Only a caller who may list the bucket learns that a key is missing. A token that may read a key may also list it.
            call.bucket(name, Need::List(key)).await?;
        }
    }
    Ok((bucket, existing(call, found, id)?))
}

/// The names of four conditional headers, as errors spell them.
pub(super) struct Conditions {
    matching: &'static str,
    pub(super) not_matching: &'static str,
    pub(super) modified_since: &'static str,
    pub(super) unmodified_since: &'static str,
}

const CONDITIONS: Conditions = Conditions {
    matching: "If-Match",
    not_matching: "If-None-Match",
    modified_since: "If-Modified-Since",
    unmodified_since: "If-Unmodified-Since",
};

pub(super) const SOURCE_CONDITIONS: Conditions = Conditions {
    matching: "x-amz-copy-source-If-Match",
    not_matching: "x-amz-copy-source-If-None-Match",
    modified_since: "x-amz-copy-source-If-Modified-Since",
    unmodified_since: "x-amz-copy-source-If-Unmodified-Since",
};

/// Evaluates conditions as RFC 9110 says. Returns the header by which the object counts as not modified, if it does.
pub(super) fn check_conditions(
    call: &Call,
    names: &Conditions,
    value: &GetValue,
) -> S3Result<Option<&'static str>> {
    let header = |name| call.header(name).filter(|it| !it.is_empty());
    // Each returns the header and its result, unless the header is absent or is no date.
    let matches = |name| {
        let condition = ETags::parse(header(name)?);
        Some((name, condition.is_some_and(|it| it.contains(value))))
    };
    let is_as_old = |name| {
        let date = object::parse_date(header(name)?)?;
        Some((name, object::modified(value) <= date))
    };
    if let Some((name, false)) =
        matches(names.matching).or_else(|| is_as_old(names.unmodified_since))
    {
        return Err(precondition_failed(name));
    }
    match matches(names.not_matching).or_else(|| is_as_old(names.modified_since)) {
        Some((name, true)) => Ok(Some(name)),
        _ => Ok(None),
    }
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
    let etag = quoted_etag(value);
    let modified = object::http_date(&object::modified(value));
    let is_modified = check_conditions(call, &CONDITIONS, value)?.is_none();
    // An earlier attempt may have described another version.
    call.tracked.lock().object_headers.clear();
    for (name, stored) in object::content_headers(&value.about) {
        // A cache updates these two from a 304.
        if is_modified || matches!(name, "cache-control" | "expires") {
            call.tracked.lock().object_headers.insert(name, stored);
        }
    }
    call.tracked.set_header("etag", &etag);
    call.tracked.set_header("last-modified", &modified);
    require!(is_modified, NotModified);
    require!(
        range.is_none() || part.is_none(),
        InvalidRequest,
        "Give either a range or a part number."
    );
    let mut selection = match (range, part) {
        (Some(range), _) if meets_if_range(call, value) => select_range(call, value, range)?,
        (_, Some(number)) => select_part(value, number as usize)?,
        _ => Selection { range: None, checksum: object::checksum(value), parts_count: None },
    };
    if call.header("x-amz-checksum-mode").is_none() {
        selection.checksum = None;
    }
    let tag_count = tagging::of(&value.about).len();
    if tag_count > 0 {
        call.tracked.set_header("x-amz-tagging-count", tag_count);
    }
    Ok(selection)
}

/// If not, the whole object is sent instead of the range.
fn meets_if_range(call: &Call, value: &GetValue) -> bool {
    let Some(known) = call.header("if-range") else { return true };
    known == quoted_etag(value) || known == object::http_date(&object::modified(value))
}

fn quoted_etag(value: &GetValue) -> String {
    format!("\"{}\"", object::etag(value).value())
}

fn select_range(call: &Call, value: &GetValue, range: dto::Range) -> S3Result<Selection> {
    let size = value.size();
    let Ok(range) = range.check(size) else {
        call.tracked.set_header("content-range", format!("bytes */{size}"));
        return Err(s3_error!(InvalidRange, "The range begins beyond the object's {size} bytes."));
    };
    Ok(Selection { range: Some(range), checksum: None, parts_count: None })
}

fn select_part(value: &GetValue, number: usize) -> S3Result<Selection> {
    let parts = object::parts(value)?;
    require!(
        (1..=parts.len().max(1)).contains(&number),
        InvalidPart,
        "The object has no part with this number."
    );
    let Some((size, checksum)) = parts.get(number - 1).cloned() else {
        // An object from a single put is its own first part.
        return Ok(Selection {
            range: Some(0..value.size()),
            checksum: object::checksum(value),
            parts_count: None,
        });
    };
    // A native client can store any list of sizes, so they may exceed the object.
    let after = |start: u64, size: u64| start.saturating_add(size).min(value.size());
    let mut start = 0;
    for (size, _) in &parts[..number - 1] {
        start = after(start, *size);
    }
    Ok(Selection {
        range: Some(start..after(start, size)),
        checksum,
        parts_count: Some(parts.len() as i32),
    })
}

/// The tags that are valid in a header's name, which excludes the gateway's own.
fn user_metadata(value: &GetValue) -> dto::Metadata {
    let tags = value.about.tags().iter().filter(|it| HeaderName::try_from(&it.name).is_ok());
    tags.map(|it| (it.name.clone(), it.value.clone())).collect()
}

/// Replaces the object's headers that a signed request overrides, also in a 304, from which a cache takes them over.
fn override_headers(call: &Call, has_expiry: bool) {
    if call.token.is_none() {
        return;
    }
    let progress = &mut *call.tracked.lock();
    let has_type = progress.object_headers.contains_key(CONTENT_TYPE);
    for (name, value) in &progress.overrides {
        if name != CONTENT_TYPE || has_type {
            progress.object_headers.insert(name, value.clone());
        }
    }
    if has_expiry {
        progress.object_headers.remove("expires");
    }
}

/// The headers of a get or head, and the range of its bytes.
macro_rules! describe {
    ($output:ident, $call:ident, $input:ident, $bucket:ident, $version:ident) => {{
        let value = &$version.value;
        let size = $version.value.size();
        let selected = select(&$call, value, $input.range, $input.part_number);
        override_headers(&$call, $input.response_expires.is_some());
        let Selection { range, checksum, parts_count } = selected?;
        let partial = range.clone().filter(|it| !it.is_empty());
        let range = range.unwrap_or(0..size);
        if value.about.lock.is_some() {
            Box::pin(lock::show(&$call, &$bucket, &$input.key, value.about.lock())).await;
        }
        let expiration = lifecycle::expiration(&$call, &$bucket, &$input.key, value).await;
        let output = dto::$output {
            accept_ranges: Some("bytes".into()),
            checksum_type: checksum.as_ref().and(object::checksum(value)).map(|it| it.kind()),
            content_length: Some((range.end - range.start) as i64),
            content_range: partial.map(|it| format!("bytes {}-{}/{size}", it.start, it.end - 1)),
            expiration: expiration.filter(|_| $input.version_id.is_none()),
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
    // Otherwise a link could have a browser run any public object as a page, or a cache keep it.
    let overrides = !call.tracked.lock().overrides.is_empty() || input.response_expires.is_some();
    require!(
        !overrides || call.token.is_some(),
        InvalidRequest,
        "Only a signed request can override the response's headers."
    );
    let mut reserved = Reservation::default();
    let mut reserved_bytes = 0;
    for _ in 0..limits::CONFLICTS {
        let (bucket, version) =
            readable(&call, (&input.bucket, &input.key, input.version_id.as_deref()), true).await?;
        let sent_range = input.range.filter(|_| meets_if_range(&call, &version.value));
        let needed = memory_for(&version.value, sent_range);
        if needed > reserved_bytes {
            drop(reserved);
            reserved_bytes = needed;
            match call.gateway.memory.try_reserve(call.sender(), needed) {
                Some(memory) => reserved = memory,
                None => {
                    // A request that waits must not hold the value, so it reads the key again.
                    drop(version);
                    reserved = call.gateway.memory.reserve(call.sender(), needed).await?;
                    continue;
                }
            }
        }
        let (mut output, range) = describe!(GetObjectOutput, call, input, bucket, version);
        if version.value.large.is_none() {
            call.gateway.metrics.sent_bytes.fetch_add(range.end - range.start, Ordering::Relaxed);
            // A slice would keep the node's whole response in memory.
            let bytes = Bytes::copy_from_slice(
                &version.value.value[range.start as usize..range.end as usize],
            );
            output.body = Some(s3s::Body::from(memory::attach(reserved, bytes)).into());
            return Ok(output);
        }
        if let Some(reader) = Box::pin(open(&bucket, &input.key, &version.value, range)).await? {
            output.body = Some(stream_of(reader, call.gateway, reserved));
            return Ok(output);
        }
    }
    Err(s3_error!(SlowDown, "The object keeps changing."))
}

/// The memory that sending a value takes. Of a large one, a piece is being fetched while the end of the last one is sent.
fn memory_for(value: &GetValue, range: Option<dto::Range>) -> usize {
    let Some(manifest) = &value.large else { return value.value.len() };
    let piece_bytes = manifest.parts.first().map_or(0, |it| it.coding.piece_bytes as usize);
    let length = range
        .and_then(|it| it.check(value.size()).ok())
        .map_or(value.size(), |it| it.end - it.start);
    (piece_bytes + INLINE_VALUE_BYTES).min(length as usize)
}

/// An error closes the connection before the announced length.
fn stream_of(reader: Reader, gateway: Arc<Gateway>, reserved: Reservation) -> StreamingBlob {
    let state = (reader, gateway, Arc::new(reserved));
    StreamingBlob::wrap(stream::try_unfold(state, |(mut reader, gateway, reserved)| async move {
        let next = reader
            .next()
            .await
            .inspect_err(|error| tracing::warn!(%error, "a download was cut off"))?;
        let Some(bytes) = next else { return Ok::<_, OperationError>(None) };
        gateway.metrics.sent_bytes.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        // The last piece outlives the stream.
        Ok(Some((memory::attach(Arc::clone(&reserved), bytes), (reader, gateway, reserved))))
    }))
}

pub(super) async fn head_object(
    call: Call,
    input: dto::HeadObjectInput,
) -> S3Result<dto::HeadObjectOutput> {
    let (bucket, version) =
        readable(&call, (&input.bucket, &input.key, input.version_id.as_deref()), false).await?;
    let (mut output, _) = describe!(HeadObjectOutput, call, input, bucket, version);
    // `s3s` applies this override only to a get.
    if call.token.is_some() {
        output.expires = input.response_expires.as_ref().map(object::http_date);
    }
    Ok(output)
}

pub(super) async fn get_object_attributes(
    call: Call,
    input: dto::GetObjectAttributesInput,
) -> S3Result<dto::GetObjectAttributesOutput> {
    let (bucket, version) =
        readable(&call, (&input.bucket, &input.key, input.version_id.as_deref()), false).await?;
    let need = Need::to_read(&input.key, input.version_id.as_deref());
    let action = if input.version_id.is_some() {
        "GetObjectVersionAttributes"
    } else {
        "GetObjectAttributes"
    };
    call.check_not_denied(&bucket, need, action).await?;
    let value = &version.value;
    require!(check_conditions(&call, &CONDITIONS, value)?.is_none(), NotModified);
    let lists = input.object_attributes.iter();
    let wanted = Vec::from_iter(lists.flat_map(|it| it.as_str().split(',')).map(str::trim));
    let known = ["", "ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];
    for name in &wanted {
        require!(known.contains(name), InvalidArgument, "An object has no attribute {name}.");
    }
    let wants = |name| wanted.contains(&name);
    let parts = if wants("ObjectParts") { object::parts(value)? } else { Vec::new() };
    let count = parts.len();
    let after = input.part_number_marker.unwrap_or(0).max(0);
    let most = list::page_size(input.max_parts)?;
    let mut page = Vec::new();
    for ((size, checksum), number) in parts.into_iter().zip(1..).skip(after as usize).take(most) {
        let part = dto::ObjectPart {
            part_number: Some(number),
            size: Some(size as i64),
            ..Default::default()
        };
        page.push(with_checksum!(checksum, part));
    }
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
