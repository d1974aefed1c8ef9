//! An object is a value. Its user metadata are plain tags, and everything else that S3 knows about it is in tags that begin with `:`.
//!
//! | tag | content |
//! |---|---|
//! | `:etag` | the MD5, or the MD5 of the parts' MD5s and `-N`. A value without it gets an ETag from its dot, ending in `-1` |
//! | `:checksum` | `ALGORITHM:VALUE` |
//! | `:parts`, `:sums` | the parts' sizes as `SIZE*COUNT,...`, and their checksums, each only if there is room |
//! | `:tag:NAME` | an object tag |
//! | `:acl` | `public-read` |
//! | `:cache-control` and so on | that header |

use std::time::{Duration, UNIX_EPOCH};

use kvorum_protocol::message::{GetValue, KeyVersion};
use kvorum_protocol::{About, Dot, Key, Tag};
use s3s::dto::{ETag, ETagCondition, Owner, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};

use crate::checksum::Checksum;
use crate::error::require;
use crate::limits;

pub(crate) const ETAG: &str = ":etag";
pub(crate) const CHECKSUM: &str = ":checksum";
pub(crate) const PART_SIZES: &str = ":parts";
pub(crate) const PART_CHECKSUMS: &str = ":sums";
pub(crate) const OBJECT_TAG: &str = ":tag:";
pub(crate) const ACL: &str = ":acl";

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

/// Whether an `If-Match` or `If-None-Match` header names this value. `s3s` parses a list as one ETag with quotes in it.
pub(crate) fn matches(condition: &ETagCondition, value: &GetValue) -> bool {
    condition.as_etag().is_none_or(|it| it.value().split('"').any(|it| it == etag(value).value()))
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

/// The object among the siblings of a key.
pub(crate) fn newest(siblings: impl IntoIterator<Item = GetValue>) -> Option<KeyVersion> {
    let value = siblings.into_iter().max_by_key(|it| (it.about.written_ms, it.dot))?;
    Some(KeyVersion { value, is_null: true, is_marker: false })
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
    let run = |run: &str| {
        run.split_once('*').and_then(|(size, count)| {
            Some(std::iter::repeat_n(size.parse().ok()?, count.parse().ok()?))
        })
    };
    let algorithm = checksum(value).map(|it| it.algorithm);
    let mut sums = value.about.tag(PART_CHECKSUMS).into_iter().flat_map(|it| it.split(','));
    let part = |size| {
        (
            size,
            algorithm
                .zip(sums.next())
                .map(|(algorithm, it)| Checksum { algorithm, value: it.into() }),
        )
    };
    Ok(runs.split(',').filter_map(run).flatten().take(limits::PARTS as usize).map(part).collect())
}

/// Adds or replaces tags.
pub(crate) fn with_tags(about: &About, tags: &[Tag]) -> About {
    // No tag begins with a control character.
    about.retagged("\0", tags)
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
pub(crate) fn stored_encoding(header: &str) -> String {
    let codings = header.split(',').filter(|it| it.trim() != "aws-chunked");
    Vec::from_iter(codings).join(",").trim().to_owned()
}

/// The content headers and user metadata in one of `s3s`'s inputs.
macro_rules! described {
    ($input:expr) => {{
        let headers = [
            (":cache-control", $input.cache_control.take()),
            (":content-disposition", $input.content_disposition.take()),
            (":content-encoding", $input.content_encoding.as_deref().map(object::stored_encoding)),
            (":content-language", $input.content_language.take()),
            (":expires", $input.expires.as_ref().map(object::http_date)),
        ];
        let headers = headers
            .into_iter()
            .filter_map(|(name, it)| Some((name.to_owned(), it.filter(|it| !it.is_empty())?)));
        let metadata = $input.metadata.take().into_iter().flatten();
        let content_type = $input.content_type.take().filter(|it| !it.is_empty());
        kvorum_protocol::About::described(content_type, headers.chain(metadata))
    }};
}
pub(crate) use described;
