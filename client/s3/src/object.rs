//! An object is a value. Its user metadata are plain tags, and everything else that S3 knows about it is in tags that begin with `:`.
//!
//! | tag | content |
//! |---|---|
//! | `:etag` | the MD5, or the MD5 of the parts' MD5s and `-N`. A value without it gets an ETag from its dot, ending in `-1` |
//! | `:checksum` | `ALGORITHM:VALUE` |
//! | `:parts`, `:sums` | the parts' sizes as `SIZE*COUNT,...`, and their checksums, each only if there is room |
//! | `:numbers` | the parts' numbers as `FIRST-LAST,...`, if there is room, to compare a repeated completion with |
//! | `:tag:NAME` | an object tag |
//! | `:acl` | `public-read` |
//! | `:cache-control` and so on | that header |

use std::time::{Duration, UNIX_EPOCH};

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use kvorum_protocol::message::{GetValue, KeyVersion};
use kvorum_protocol::{About, Dot, Key, Tag};
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{ETag, Owner, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use time::OffsetDateTime;
use time::format_description::well_known::{Rfc2822, Rfc3339};

use crate::checksum::Checksum;
use crate::error::require;
use crate::{encoded_words, limits};

pub(crate) const ETAG: &str = ":etag";
pub(crate) const CHECKSUM: &str = ":checksum";
pub(crate) const PART_SIZES: &str = ":parts";
pub(crate) const PART_CHECKSUMS: &str = ":sums";
pub(crate) const PART_NUMBERS: &str = ":numbers";
pub(crate) const OBJECT_TAG: &str = kvorum_protocol::OBJECT_TAG_PREFIX;
pub(crate) const ACL: &str = kvorum_protocol::ACL_TAG;

/// The headers that are stored as tags, each after a colon.
pub(crate) const CONTENT_HEADERS: [&str; 5] =
    ["cache-control", "content-disposition", "content-encoding", "content-language", "expires"];

/// The beginning of the headers with user metadata.
pub(crate) const METADATA: &str = "x-amz-meta-";

/// The one account that owns all buckets and objects.
pub(crate) const OWNER: &str = "kvorum";

/// The room that [`ETAG`] and [`CHECKSUM`] need, which are known only after the body.
const DIGEST_TAGS_BYTES: usize = 112;

pub(crate) fn owner() -> Option<Owner> {
    Some(Owner { id: Some(OWNER.into()), display_name: Some(OWNER.into()) })
}

pub(crate) fn key(text: &str) -> S3Result<Key> {
    require!(text.len() <= limits::KEY_BYTES, KeyTooLongError, "A key has at most 1,024 bytes.");
    Key::new(text.to_owned()).map_err(|_| s3_error!(InvalidArgument, "The key is empty."))
}

/// The S3 name of a native key, if it has one.
pub(crate) fn name(key: &Key) -> Option<&str> {
    str::from_utf8(key.as_bytes()).ok().filter(|it| it.len() <= limits::KEY_BYTES)
}

pub(crate) fn tag(name: impl Into<String>, value: impl Into<String>) -> Tag {
    Tag { name: name.into(), value: value.into() }
}

pub(crate) fn hex(digest: [u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(digest))
}

/// The revision and the actor in hex. The actor keeps an id from matching a version of another key.
pub(crate) fn dot_id(dot: Dot) -> String {
    format!("{:016x}{:016x}", dot.counter, dot.actor.0)
}

pub(crate) fn version_id(version: &KeyVersion) -> String {
    if version.is_null { "null".into() } else { dot_id(version.value.dot) }
}

/// The revision in a version id; `None` for `null`.
pub(crate) fn revision_in(id: &str) -> S3Result<Option<u64>> {
    let revision =
        u128::from_str_radix(id, 16).ok().filter(|_| id.len() == 32).map(|it| (it >> 64) as u64);
    require!(revision.is_some() || id == "null", InvalidArgument, "Invalid version id specified");
    Ok(revision)
}

pub(crate) fn etag(value: &GetValue) -> ETag {
    let stored = value
        .about
        .tag(ETAG)
        .filter(|it| it.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-'));
    ETag::Strong(stored.map_or_else(|| dot_id(value.dot) + "-1", str::to_owned))
}

pub(crate) fn is_public(value: &GetValue) -> bool {
    value.about.tag(ACL) == Some("public-read")
}

pub(crate) fn checksum(value: &GetValue) -> Option<Checksum> {
    Checksum::parse(value.about.tag(CHECKSUM)?)
}

/// S3's times are whole seconds. A native client can store any time, but HTTP's dates end with the year 9999.
pub(crate) fn timestamp(ms: u64) -> Timestamp {
    (UNIX_EPOCH + Duration::from_secs((ms / 1_000).min(253_402_300_799))).into()
}

pub(crate) fn modified(value: &GetValue) -> Timestamp {
    timestamp(value.about.written_ms.unwrap_or(0))
}

pub(crate) fn http_date(time: &Timestamp) -> String {
    let mut text = Vec::new();
    let _ = time.format(TimestampFormat::HttpDate, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

/// A time in any format of RFC 9110, or in one of those that older SDKs send.
pub(crate) fn parse_date(text: &str) -> Option<Timestamp> {
    // Go's format for RFC 1123 names the zone UTC.
    let text = &text.replace(" UTC", " GMT");
    let other =
        || OffsetDateTime::parse(text, &Rfc2822).or_else(|_| OffsetDateTime::parse(text, &Rfc3339));
    httpdate::parse_http_date(text)
        .map(Timestamp::from)
        .or_else(|_| other().map(Timestamp::from))
        // Only this parser takes the year 1, which is the zero time of Go and .NET.
        .or_else(|_| Timestamp::parse(TimestampFormat::HttpDate, text))
        .ok()
}

/// The URL of a key below that of its bucket.
pub(crate) fn url(bucket_url: &str, key: &str) -> String {
    format!("{}/{}", bucket_url.trim_end_matches('/'), url_encoded(key))
}

/// Percent-encodes everything but unreserved characters and slashes.
pub(crate) fn url_encoded(key: &str) -> String {
    String::from_iter(form_urlencoded::byte_serialize(key.as_bytes()))
        .replace('+', "%20")
        .replace("%2F", "/")
}

/// The object among the siblings of a key.
pub(crate) fn newest(siblings: impl IntoIterator<Item = GetValue>) -> Option<KeyVersion> {
    let value = siblings.into_iter().max_by_key(|it| (it.about.written_ms, it.dot))?;
    Some(KeyVersion::unversioned(value))
}

/// The size and checksum of each part. Empty unless the object came from a multipart upload.
pub(crate) fn parts(value: &GetValue) -> S3Result<Vec<(u64, Option<Checksum>)>> {
    let Some(runs) = value.about.tag(PART_SIZES) else {
        let is_multipart = value.about.tag(ETAG).is_some_and(|it| it.contains('-'));
        require!(
            !is_multipart,
            NotImplemented,
            "The object's parts had too many different sizes to record. Read it by ranges."
        );
        return Ok(Vec::new());
    };
    let sizes = runs.split(',').filter_map(sizes_in).flatten().take(limits::PARTS as usize);
    let algorithm = checksum(value).map(|it| it.algorithm);
    let mut sums = value.about.tag(PART_CHECKSUMS).into_iter().flat_map(|it| it.split(','));
    let mut parts = Vec::new();
    for size in sizes {
        let checksum = match (algorithm, sums.next()) {
            (Some(algorithm), Some(sum)) => Checksum::stored(algorithm, sum),
            _ => None,
        };
        parts.push((size, checksum));
    }
    Ok(parts)
}

/// Expands `SIZE*COUNT`.
fn sizes_in(run: &str) -> Option<impl Iterator<Item = u64>> {
    let (size, count) = run.split_once('*')?;
    Some(std::iter::repeat_n(size.parse().ok()?, count.parse().ok()?))
}

/// Adds or replaces tags.
pub(crate) fn with_tags(about: &About, tags: &[Tag]) -> About {
    // No tag begins with a control character.
    about.retagged("\0", tags)
}

/// Removes an object's ETag and checksum if they are those of other bytes, as after a value was edited in an export.
///
/// Caches would otherwise miss the change, and SDKs would reject every download. The ETag of a multipart upload cannot be checked.
pub fn without_outdated_digests(about: About, bytes: &[u8]) -> About {
    let Some(stored) = about.tag(ETAG).filter(|etag| !etag.contains('-')) else { return about };
    if stored == hex(Md5::checksum(bytes)) {
        return about;
    }
    about.retagged(ETAG, &[]).retagged(CHECKSUM, &[])
}

/// Checks an object's metadata before its body is read.
pub(crate) fn check(about: About) -> S3Result<About> {
    let most = kvorum_protocol::limits::DESCRIPTION_BYTES - DIGEST_TAGS_BYTES;
    require!(
        about.bytes() <= most,
        MetadataTooLarge,
        "An object's headers, metadata and tags have at most {most} bytes together."
    );
    require!(
        about.is_valid(),
        InvalidArgument,
        "Metadata and tags cannot contain control characters."
    );
    Ok(about)
}

/// `aws-chunked` describes the request, not the object.
fn stored_encoding(header: &str) -> String {
    let codings = header.split(',').filter(|it| it.trim() != "aws-chunked");
    Vec::from_iter(codings).join(",").trim().to_owned()
}

/// The content headers of a request or form, and its user metadata. The headers are stored as text, whatever their syntax.
pub(crate) fn described(headers: &HeaderMap) -> S3Result<About> {
    let text = |name: &str| {
        let values = headers.get_all(name).iter().map(|it| str::from_utf8(it.as_bytes()));
        let values = values.collect::<Result<Vec<_>, _>>();
        values
            .map(|it| it.join(", "))
            .map_err(|_| s3_error!(InvalidArgument, "The header {name} is not UTF-8."))
    };
    let mut tags = Vec::new();
    for name in CONTENT_HEADERS {
        let value =
            if name == "content-encoding" { stored_encoding(&text(name)?) } else { text(name)? };
        if !value.is_empty() {
            tags.push((format!(":{name}"), value));
        }
    }
    for header in headers.keys() {
        let Some(name) = header.as_str().strip_prefix(METADATA).filter(|it| !it.is_empty()) else {
            continue;
        };
        let sent = text(header.as_str())?;
        tags.push((name.to_owned(), encoded_words::decode(&sent).unwrap_or(sent)));
    }
    Ok(About::described(Some(text("content-type")?).filter(|it| !it.is_empty()), tags))
}

/// The content headers of an object, with its type.
pub(crate) fn content_headers(about: &About) -> impl Iterator<Item = (&'static str, HeaderValue)> {
    let stored = CONTENT_HEADERS.into_iter().filter_map(|name| {
        let stored = about.tags().iter().find(|it| it.name.strip_prefix(':') == Some(name))?;
        Some((name, stored.value.as_str()))
    });
    let content_type = about.description.as_ref().and_then(|it| it.content_type.as_deref());
    let all = stored.chain([("content-type", content_type.unwrap_or("binary/octet-stream"))]);
    all.filter_map(|(name, text)| Some((name, text.as_bytes().try_into().ok()?)))
}
