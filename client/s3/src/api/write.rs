//! Writes an object. It becomes visible by one native write, after all its bytes are durable and verified.

use bytes::{Bytes, BytesMut};
use hyper::StatusCode;
use kvorum_client::Bucket;
use kvorum_protocol::message::GetValue;
use kvorum_protocol::{
    About, Actor, Context, Dot, ErrorClass, Key, Part, RequestError, Versioning,
};
use s3s::dto;
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::content::{Content, Verified};
use super::{acl, encryption, lifecycle, lock, tagging};
use crate::access::{Call, Need};
use crate::catalog::S3Bucket;
use crate::checksum::with_checksum;
use crate::error::{conflict, custom, precondition_failed, refusal, require, translate};
use crate::etags::ETags;
use crate::policy::actions;
use crate::user_agent::UserAgent;
use crate::{Gateway, limits, object, xml};

/// A write's `If-Match` and `If-None-Match`.
#[derive(Default, PartialEq)]
pub(super) struct Condition {
    pub(super) matching: Option<ETags>,
    pub(super) not_matching: Option<ETags>,
}

impl Condition {
    pub(super) fn of(call: &Call) -> S3Result<Condition> {
        let parse = |name| {
            call.header(name)
                .map(ETags::parse)
                .map(|it| {
                    it.ok_or_else(|| s3_error!(InvalidArgument, "{name} must be an ETag or *."))
                })
                .transpose()
        };
        Ok(Condition { matching: parse("if-match")?, not_matching: parse("if-none-match")? })
    }

    pub(super) fn check(&self, current: Option<&GetValue>) -> S3Result<()> {
        require!(
            current.is_some() || self.matching.is_none(),
            NoSuchKey,
            "The specified key does not exist."
        );
        let Some(current) = current else { return Ok(()) };
        if self.matching.as_ref().is_some_and(|it| !it.contains(current)) {
            return Err(precondition_failed("If-Match"));
        }
        if self.not_matching.as_ref().is_some_and(|it| it.contains(current)) {
            return Err(precondition_failed("If-None-Match"));
        }
        Ok(())
    }
}

/// The key that a call may write, and its condition.
pub(super) struct Target {
    pub(super) bucket: S3Bucket,
    pub(super) key: Key,
    pub(super) condition: Condition,
    /// What a copy of the object onto itself has read. Replacing anything else would undo a concurrent write.
    pub(super) original: Option<(Dot, About)>,
}

pub(super) enum Payload {
    Inline(Bytes),
    Uploaded(Actor, Vec<Part>),
}

impl Target {
    pub(super) async fn of(call: &Call, bucket: &str, key: &str) -> S3Result<Target> {
        let bucket = call.bucket(bucket, Need::Write(key)).await?;
        encryption::check_headers(call).await?;
        let condition = Condition::of(call)?;
        if condition != Condition::default() {
            bucket.require_consensus("A conditional write")?;
        }
        Ok(Target { bucket, key: object::key(key)?, condition, original: None })
    }

    /// Checks the condition now, and returns the revision at which it holds.
    async fn check(&self) -> S3Result<Option<u64>> {
        if self.condition == Condition::default() && self.original.is_none() {
            return Ok(None);
        }
        let stat = self.bucket.keys.stat(self.key.to_bytes()).strict_majority();
        let read = stat.send().await.map_err(translate)?;
        self.condition.check(read.values.first())?;
        self.check_original(&read.values)?;
        Ok(Some(read.revision()))
    }

    /// Stores an object, and returns its metadata.
    pub(super) async fn store(
        &self,
        call: &Call,
        content: Content,
        about: About,
    ) -> S3Result<Stored> {
        self.try_store(call, content, about).await.map_err(|error| match error.code() {
            // The client has named no upload, and would take a 404 for a missing bucket.
            S3ErrorCode::NoSuchUpload => {
                s3_error!(
                    OperationAborted,
                    "The put has taken longer than --put-timeout, or an operator has aborted it."
                )
            }
            _ => error,
        })
    }

    async fn try_store(&self, call: &Call, mut content: Content, about: About) -> S3Result<Stored> {
        let inline_bytes = self.bucket.keys.inline_bytes();
        let mut is_large = content.announced.is_some_and(|it| it > inline_bytes as u64);
        let expected_bytes = if is_large { 0 } else { content.announced.unwrap_or(0) };
        let mut head = BytesMut::with_capacity(expected_bytes as usize);
        while !is_large && let Some(bytes) = content.next().await? {
            head.extend_from_slice(&bytes);
            is_large = head.len() > inline_bytes;
        }
        let mut abort = AbortOnDrop { upload: None, may_be_finished: false };
        let (verified, payload) = if is_large {
            Box::pin(self.upload(call, head, content, &mut abort)).await?
        } else {
            (content.verify()?, Payload::Inline(head.freeze()))
        };
        let digests = [
            object::tag(object::ETAG, object::hex(verified.md5)),
            object::tag(object::CHECKSUM, verified.checksum.text()),
        ];
        abort.may_be_finished = true;
        let stored = self
            .commit(&call.gateway, &payload, object::with_tags(&about, &digests), verified.size)
            .await?;
        abort.upload = None;
        Ok(stored)
    }

    /// Stores a large object's bytes in a native upload: `head`, and then the rest of `content`.
    async fn upload(
        &self,
        call: &Call,
        head: BytesMut,
        content: Content,
        abort: &mut AbortOnDrop,
    ) -> S3Result<(Verified, Payload)> {
        // A condition that fails already should not cost the transfer.
        self.check().await?;
        let keys = &self.bucket.keys;
        let ttl = call.gateway.options.put_timeout;
        let upload = keys.start_upload(&self.key, Some(ttl)).await.map_err(translate)?;
        abort.upload = Some((keys.clone(), self.key.clone(), upload));
        let mut writer = keys.write_parts(self.key.clone(), upload);
        writer.write(&head).await.map_err(translate)?;
        drop(head);
        let (verified, parts) = content.store(writer).await?;
        Ok((verified, Payload::Uploaded(upload, parts)))
    }

    /// Fails if the object has changed while it was copied onto itself. Clients then repeat the request.
    fn check_original(&self, values: &[GetValue]) -> S3Result<()> {
        if self.original.is_none() {
            return Ok(());
        }
        let newest =
            object::newest(values.iter().cloned()).map(|it| (it.value.dot, it.value.about));
        if newest != self.original {
            return Err(s3_error!(
                SlowDown,
                "The object has changed while it was copied onto itself."
            ));
        }
        Ok(())
    }

    /// Makes an object visible if the condition holds, and returns its metadata.
    pub(super) async fn commit(
        &self,
        gateway: &Gateway,
        payload: &Payload,
        mut about: About,
        size: u64,
    ) -> S3Result<Stored> {
        let bytes = if let Payload::Inline(bytes) = payload { bytes.clone() } else { Bytes::new() };
        let is_create =
            self.condition == Condition { matching: None, not_matching: Some(ETags::Any) };
        for _ in 0..limits::CONFLICTS {
            let mut put = self.bucket.keys.put(self.key.to_bytes(), bytes.clone());
            if !self.bucket.is_consensus() {
                // The new value must count as the newest even beside a sibling from a fast clock.
                let stat = self.bucket.keys.stat(self.key.to_bytes()).strict_majority();
                let (values, context) = match stat.send().await {
                    Ok(read) => (read.answer.values, read.answer.context),
                    // A put is the way to replace a corrupt record.
                    Err(error) if error.class() == ErrorClass::Damaged => (Vec::new(), None),
                    Err(error) => return Err(translate(error)),
                };
                self.check_original(&values)?;
                let newest_ms = values.iter().filter_map(|it| it.about.written_ms).max();
                about.written_ms =
                    Some(gateway.now_ms().max(newest_ms.unwrap_or(0).saturating_add(1)));
                put = put.strict().context(context.unwrap_or(Context::EMPTY));
            } else if is_create {
                put = put.if_absent();
            } else if let Some(revision) = self.check().await? {
                put = put.if_revision(revision);
            }
            let put = put.about(about.clone());
            let result = match payload {
                Payload::Inline(_) => put.send().await,
                Payload::Uploaded(upload, parts) => {
                    Box::pin(put.finish(*upload, parts.clone())).await
                }
            };
            match result {
                Ok(done) => {
                    about.written_ms.get_or_insert(gateway.now_ms());
                    let value = GetValue {
                        about,
                        left_out: Some(size),
                        ..GetValue::new(done.dot, Bytes::new())
                    };
                    let is_version = self.bucket.versioning_of(&done) == Versioning::Enabled;
                    return Ok(Stored::new(value, is_version));
                }
                Err(error) if error.failed_at_revision().is_none() => return Err(translate(error)),
                Err(_) if is_create => return Err(precondition_failed("If-None-Match")),
                // Another write has intervened, so the condition is checked again.
                Err(_) => {}
            }
        }
        Err(conflict())
    }
}

/// An object that has just been written.
pub(super) struct Stored {
    /// Its metadata.
    pub(super) value: GetValue,
    /// The id to report. A null version has none.
    pub(super) version_id: Option<String>,
}

impl Stored {
    pub(super) fn new(value: GetValue, is_version: bool) -> Stored {
        Stored { version_id: is_version.then(|| object::dot_id(value.dot)), value }
    }
}

/// Aborts the upload of a put that fails, or whose client disconnects.
struct AbortOnDrop {
    upload: Option<(Bucket, Key, Actor)>,
    may_be_finished: bool,
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        let Some((keys, key, upload)) = self.upload.take() else { return };
        let may_be_finished = self.may_be_finished;
        // If this fails, the upload expires.
        tokio::spawn(async move {
            if !may_be_finished {
                let _ = keys.discard_parts(&key, upload).await;
            }
            let _ = keys.abort_upload(key.to_bytes(), upload).await;
        });
    }
}

/// Adds the request's ACL and lock and these tags to an object's metadata, and checks it. A policy has an action for each.
pub(super) async fn complete_metadata(
    call: &Call,
    target: &Target,
    about: &About,
    tags: &[dto::Tag],
) -> S3Result<About> {
    let (bucket, key) = (&target.bucket, object::name(&target.key).expect("it is from a request"));
    let mut tags = tagging::stored(tags)?;
    if !tags.is_empty() {
        call.require(bucket, Need::Write(key), actions::PUT_TAGGING).await?;
    }
    if let Some(public) =
        acl::tag(acl::unless_blocked(call, bucket, acl::requested(call, None)).await?)
    {
        call.require(bucket, Need::Write(key), actions::PUT_ACL).await?;
        tags.push(public);
    }
    let lock = lock::requested(call, bucket, key).await?;
    object::check(object::with_tags(about, &tags).with_lock(lock))
}

/// The SDK for Go drops the message of a put's `InvalidRequest`, so Terraform would not say why it cannot lock its state.
fn with_cause(call: &Call, error: S3Error) -> S3Error {
    if UserAgent::of(&call.headers) == UserAgent::Terraform
        && let Some(cause @ RequestError::TooManyVersions) = refusal(&error)
    {
        return custom(StatusCode::BAD_REQUEST, "TooManyVersions", cause.to_string());
    }
    error
}

pub(super) async fn put_object(
    mut call: Call,
    mut input: dto::PutObjectInput,
) -> S3Result<dto::PutObjectOutput> {
    let mut tags = tagging::in_header(input.tagging.as_deref());
    // A form's fields have taken the place of the headers, which its policy does not cover.
    if call.tracked.lock().is_form {
        if let Some(acl) = call.headers.remove("acl") {
            call.headers.insert("x-amz-acl", acl);
        }
        if let Some(field) = call.headers.get("tagging") {
            tags = tagging::in_document(&xml::normalise(field.as_bytes(), &xml::schema::TAGGING)?);
        }
        input.content_length.get_or_insert(0);
        let mut progress = call.tracked.lock();
        progress.url = progress.url.as_ref().map(|bucket| object::url(bucket, &input.key));
    }
    let target = Target::of(&call, &input.bucket, &input.key).await?;
    let about =
        complete_metadata(&call, &target, &object::described(&call.headers)?, &tags).await?;
    let content = Content::of_body(&call, input.body, input.content_length, None)?;
    let stored = target.store(&call, content, about).await;
    let Stored { value: stored, version_id } = stored.map_err(|error| with_cause(&call, error))?;
    // `s3s` leaves these out of its answer to a form.
    if let Some(id) = version_id.clone() {
        call.tracked.set_header("x-amz-version-id", id);
    }
    call.tracked.set_header("etag", format!("\"{}\"", object::etag(&stored).value()));
    let checksum = object::checksum(&stored);
    Ok(with_checksum!(
        checksum,
        dto::PutObjectOutput {
            checksum_type: checksum.as_ref().map(|it| it.kind()),
            e_tag: Some(object::etag(&stored)),
            expiration: lifecycle::expiration(&call, &target.bucket, &input.key, &stored).await,
            version_id,
            ..Default::default()
        }
    ))
}
