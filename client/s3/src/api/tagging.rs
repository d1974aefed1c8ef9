//! The tags of buckets and objects. An object's tags are part of its version, so they are copied, exported and removed with it.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_protocol::{About, RequestError, Tag, VersionEdit};
use s3s::{S3Result, dto};

use super::read;
use crate::access::{Call, Need};
use crate::configuration::{from_xml, to_xml};
use crate::error::{conflict, require, translate};
use crate::limits;
use crate::object::{self, OBJECT_TAG};
use crate::xml::is_forbidden;

/// The tags in an `x-amz-tagging` header.
pub(super) fn in_header(header: Option<&str>) -> Vec<dto::Tag> {
    let pairs = form_urlencoded::parse(header.unwrap_or_default().as_bytes());
    pairs
        .map(|(key, value)| dto::Tag { key: Some(key.into()), value: Some(value.into()) })
        .collect()
}

/// The tags in a `Tagging` document that [`crate::xml::normalise`] has written.
pub(super) fn in_document(document: &str) -> Vec<dto::Tag> {
    from_xml::<dto::Tagging>(document.as_bytes()).map_or(Vec::new(), |it| it.tag_set)
}

/// The tags of an object.
pub(super) fn of(about: &About) -> Vec<dto::Tag> {
    let tag = |it: &Tag| {
        Some(dto::Tag {
            key: Some(it.name.strip_prefix(OBJECT_TAG)?.into()),
            value: Some(it.value.clone()),
        })
    };
    about.tags().iter().filter_map(tag).collect()
}

pub(super) fn texts(tag: &dto::Tag) -> (&str, &str) {
    (tag.key.as_deref().unwrap_or_default(), tag.value.as_deref().unwrap_or_default())
}

pub(super) fn check(tags: &[dto::Tag], most: usize) -> S3Result<()> {
    require!(tags.len() <= most, InvalidTag, "There can be at most {most} tags.");
    let mut keys = BTreeSet::new();
    for (key, value) in tags.iter().map(texts) {
        let fits = (1..=128).contains(&key.chars().count()) && value.chars().count() <= 256;
        require!(
            fits,
            InvalidTag,
            "A tag has a key of 1 to 128 characters, and a value of up to 256."
        );
        require!(
            !key.chars().chain(value.chars()).any(|it| it.is_control() || is_forbidden(it)),
            InvalidTag,
            "A tag cannot contain control characters."
        );
        require!(keys.insert(key), InvalidTag, "The tag {key} appears twice.");
    }
    Ok(())
}

/// Checks an object's tags, and converts them to native ones.
pub(super) fn stored(tags: &[dto::Tag]) -> S3Result<Vec<Tag>> {
    check(tags, limits::OBJECT_TAGS)?;
    Ok(tags
        .iter()
        .map(texts)
        .map(|(key, value)| object::tag(format!("{OBJECT_TAG}{key}"), value))
        .collect())
}

/// Replaces the native tags that begin with `prefix`. Returns the version's id.
pub(super) async fn retag(
    call: &Call,
    (bucket, key, id): read::Address<'_>,
    prefix: &str,
    tags: Vec<Tag>,
) -> S3Result<Option<String>> {
    let need = if id.is_some() { Need::EditVersion(key) } else { Need::Edit(key) };
    let bucket = call.bucket(bucket, need).await?;
    bucket.require_consensus("Changing an object's tags or ACL")?;
    let edit = VersionEdit::Retag { prefix: prefix.into(), tags };
    for _ in 0..limits::CONFLICTS {
        let version = read::stat(call, &bucket, key, id).await?;
        let edited =
            bucket.keys.edit_version(key.to_owned(), version.revision(), edit.clone(), None);
        match edited.await {
            Ok(_) => return Ok(read::shown_id(&bucket, &version)),
            // Another write has replaced the version.
            Err(error) if error.refusal() == Some(&RequestError::NoSuchVersion) => {}
            Err(error) => return Err(translate(error)),
        }
    }
    Err(conflict())
}

pub(super) async fn get_object_tagging(
    call: Call,
    input: dto::GetObjectTaggingInput,
) -> S3Result<dto::GetObjectTaggingOutput> {
    let bucket =
        call.bucket(&input.bucket, Need::to_read(&input.key, input.version_id.as_deref())).await?;
    let version = read::stat(&call, &bucket, &input.key, input.version_id.as_deref()).await?;
    if let Some(id) = read::shown_id(&bucket, &version) {
        call.tracked.set_header("x-amz-version-id", id);
    }
    Ok(dto::GetObjectTaggingOutput { tag_set: of(&version.value.about), version_id: None })
}

pub(super) async fn put_object_tagging(
    call: Call,
    input: dto::PutObjectTaggingInput,
) -> S3Result<dto::PutObjectTaggingOutput> {
    let address = (&*input.bucket, &*input.key, input.version_id.as_deref());
    Ok(dto::PutObjectTaggingOutput {
        version_id: retag(&call, address, OBJECT_TAG, stored(&input.tagging.tag_set)?).await?,
    })
}

pub(super) async fn delete_object_tagging(
    call: Call,
    input: dto::DeleteObjectTaggingInput,
) -> S3Result<dto::DeleteObjectTaggingOutput> {
    let address = (&*input.bucket, &*input.key, input.version_id.as_deref());
    Ok(dto::DeleteObjectTaggingOutput {
        version_id: retag(&call, address, OBJECT_TAG, Vec::new()).await?,
    })
}

pub(super) async fn get_bucket_tagging(
    call: Call,
    input: dto::GetBucketTaggingInput,
) -> S3Result<dto::GetBucketTaggingOutput> {
    let bucket = call.current_bucket(&input.bucket, Need::Settings).await?;
    let tag_set = call.gateway.catalog.read_configuration(&bucket).await?.tags.clone();
    require!(!tag_set.is_empty(), NoSuchTagSet, "The bucket has no tags.");
    Ok(dto::GetBucketTaggingOutput { tag_set })
}

pub(super) async fn put_bucket_tagging(
    call: Call,
    input: dto::PutBucketTaggingInput,
) -> S3Result<dto::PutBucketTaggingOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    let xml = to_xml(&input.tagging)?;
    check(&input.tagging.tag_set, limits::BUCKET_TAGS)?;
    call.gateway.catalog.configure(&bucket, |it| it.tagging = xml.clone()).await?;
    Ok(dto::PutBucketTaggingOutput::default())
}

pub(super) async fn delete_bucket_tagging(
    call: Call,
    input: dto::DeleteBucketTaggingInput,
) -> S3Result<dto::DeleteBucketTaggingOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    call.gateway.catalog.configure(&bucket, |it| it.tagging = Bytes::new()).await?;
    Ok(dto::DeleteBucketTaggingOutput::default())
}
