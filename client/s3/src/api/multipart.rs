//! Multipart uploads. Each is one native upload, in which an S3 part is one or more native parts. `complete` finishes it.
//!
//! | key in `s3_state` | content |
//! |---|---|
//! | `open/BUCKET/CREATED/KEY\0UPLOAD` | the object's metadata as its own; `:checksum` is `ALGORITHM:TYPE`, and see [`BEGUN_BY_PUBLIC`] and [`lock::for_upload`] |
//! | `part/UPLOAD/NUMBER` | a [`StoredPart`] |
//!
//! The records of a bucket with five replicas are in `s3_state_5`, and the ids of such uploads end in `-5`.
//!
//! A part's record is written once its bytes are durable and verified, so a gateway can die at any step. If a part is sent twice, the later
//! record counts, and fragment GC removes the bytes that the object does not use.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kvorum_client::Bucket;
use kvorum_protocol::message::{GetOutcome, GetValue, KeyVersions};
use kvorum_protocol::{Actor, ErrorClass, Key, Part, RequestError, codec};
use s3s::dto::{self, ChecksumAlgorithm, ChecksumType, ETag};
use s3s::{S3Error, S3Result, s3_error};

use super::content::Content;
use super::list::{Scan, page_size};
use super::write::{Target, complete_metadata};
use super::{encryption, lock, tagging};
use crate::access::{Call, Need};
use crate::catalog::{Catalog, S3Bucket};
use crate::checksum::{Algorithm, Checksum, with_checksum};
use crate::error::{require, translate};
use crate::{limits, object};

/// The end of the id of an upload whose records are in [`Catalog::wide_state`].
const WIDE_SUFFIX: &str = "-5";

/// The tag of an `open` record whose upload was begun with the rights of the public. Its value is the id of the S3 key, if one has signed.
pub(super) const BEGUN_BY_PUBLIC: &str = ":public";

fn signer_id(call: &Call) -> String {
    call.token.as_ref().map(|token| token.id.to_string()).unwrap_or_default()
}

/// Whether the caller may use the upload of this `open` record. The rights of the public do not reach that of another S3 key.
pub(super) fn may_use(call: &Call, bucket: &S3Bucket, key: &str, record: &GetValue) -> bool {
    let initiator = record.about.tag(BEGUN_BY_PUBLIC);
    initiator.is_some_and(|id| id.is_empty() || id == signer_id(call))
        || call.is_granted_to_key(bucket.name.as_str(), Need::Write(key))
}

kvorum_protocol::wire_struct! {
    pub(super) struct StoredPart {
        pub(super) size: u64,
        pub(super) md5: [u8; 16],
        checksum: String,
        pub(super) parts: Vec<Part>,
    }
}

impl StoredPart {
    pub(super) fn checksum(&self) -> Option<Checksum> {
        Checksum::parse(&self.checksum)
    }
}

/// The name of an upload, which may have ended.
#[derive(Clone)]
pub(crate) struct Upload {
    pub(super) state: Bucket,
    bucket: S3Bucket,
    key: Key,
    /// The time in 12 hex digits, so that a key's uploads are listed by age, and the native upload in 16.
    id: String,
    pub(super) native: Actor,
}

/// An upload's `open` record.
pub(super) struct Open {
    pub(super) record: GetValue,
    pub(super) algorithm: Option<Algorithm>,
    pub(super) kind: Option<ChecksumType>,
}

pub(crate) fn open_prefix(bucket: &S3Bucket) -> String {
    match bucket.keys.name().generation() {
        // Only a `consensus` bucket has a creation time, which tells it from an earlier bucket of that name.
        Some(generation @ 1..) if !bucket.is_consensus() => {
            format!("open/{}/generation-{generation}/", bucket.name)
        }
        _ => format!("open/{}/{}/", bucket.name, bucket.created_ms()),
    }
}

/// The key, upload id and time of a listed `open` record.
pub(crate) fn listed<'a>(
    bucket: &S3Bucket,
    record: &'a KeyVersions,
) -> Option<(&'a str, &'a str, u64)> {
    let name = str::from_utf8(record.key.as_bytes()).ok()?;
    let (key, id) = name.strip_prefix(&open_prefix(bucket))?.rsplit_once('\0')?;
    let begun_ms = record.versions.first()?.value.about.written_ms?;
    Some((key, id, begun_ms))
}

pub(super) fn initiator() -> Option<dto::Initiator> {
    object::owner().map(|dto::Owner { display_name, id }| dto::Initiator { display_name, id })
}

pub(super) fn check_part_number(number: i32) -> S3Result<()> {
    require!(
        (1..=limits::PARTS).contains(&number),
        InvalidArgument,
        "A part number is from 1 to 10,000."
    );
    Ok(())
}

fn no_such_upload() -> S3Error {
    s3_error!(NoSuchUpload, "The upload does not exist, or was completed or aborted.")
}

impl Upload {
    pub(crate) fn named(
        catalog: &Catalog,
        bucket: &S3Bucket,
        key: &str,
        id: &str,
    ) -> S3Result<Upload> {
        let (digits, state) = match id.strip_suffix(WIDE_SUFFIX) {
            Some(digits) if bucket.has_five_replicas() => (digits, &catalog.wide_state),
            _ => (id, &catalog.state),
        };
        let number = u128::from_str_radix(digits, 16)
            .ok()
            .filter(|it| format!("{it:028x}") == digits)
            .ok_or_else(no_such_upload)?;
        Ok(Upload {
            state: state.clone(),
            bucket: bucket.clone(),
            key: object::key(key)?,
            id: id.into(),
            native: Actor(number as u64),
        })
    }

    pub(super) async fn of(call: &Call, bucket: &str, key: &str, id: &str) -> S3Result<Upload> {
        let bucket = call.bucket(bucket, Need::Write(key)).await?;
        encryption::check_headers(call).await?;
        Upload::named(&call.gateway.catalog, &bucket, key, id)
    }

    pub(super) fn open_key(&self) -> Bytes {
        [open_prefix(&self.bucket).as_bytes(), self.key.as_bytes(), b"\0", self.id.as_bytes()]
            .concat()
            .into()
    }

    fn part_key(&self, number: i32) -> String {
        format!("part/{}/{number:05}", self.id)
    }

    fn scan_parts(&self) -> Scan {
        Scan::new(&self.state, &format!("part/{}/", self.id), false)
    }

    pub(super) async fn open(&self) -> S3Result<Open> {
        let mut read = self.state.get(self.open_key()).send().await.map_err(translate)?;
        let record = read.answer.values.pop().ok_or_else(no_such_upload)?;
        // The tag has the checksum type in the place of a value.
        Ok(match object::checksum(&record) {
            Some(Checksum { algorithm, value }) => {
                Open { record, algorithm: Some(algorithm), kind: Some(value.into()) }
            }
            None => Open { record, algorithm: None, kind: None },
        })
    }

    /// Like [`Upload::open`], if the caller may use this upload.
    pub(super) async fn open_for(&self, call: &Call) -> S3Result<Open> {
        let open = self.open().await?;
        let key = object::name(&self.key).expect("it is from a request's path");
        if !may_use(call, &self.bucket, key, &open.record) {
            return Err(call.denied());
        }
        Ok(open)
    }

    pub(super) async fn store_part(&self, number: i32, content: Content) -> S3Result<StoredPart> {
        check_part_number(number)?;
        let (verified, parts) =
            content.store(self.bucket.keys.write_parts(self.key.clone(), self.native)).await?;
        // The upload may have ended while the body was arriving.
        let is_claimed = !self.open().await?.record.value.is_empty();
        if is_claimed {
            // A completion in a `siblings` bucket has fixed the parts. If it has failed, it can be repeated only with those.
            let claimed = self.parts(&[number]).await?.pop().flatten().map(|(part, _)| part);
            return claimed.filter(|it| it.md5 == verified.md5).ok_or_else(|| {
                s3_error!(OperationAborted, "The upload is being completed with other parts. Repeat that completion, or start a new upload.")
            });
        }
        // A gateway may have died between the finish and the removal of the records.
        let stat = self.bucket.keys.stat(self.key.to_bytes()).send().await;
        if stat.is_ok_and(|read| read.values.iter().any(|it| it.dot.actor == self.native)) {
            self.clone().forget().await?;
            return Err(no_such_upload());
        }
        let part = StoredPart {
            size: verified.size,
            md5: verified.md5,
            checksum: verified.checksum.text(),
            parts,
        };
        self.state
            .put(self.part_key(number), codec::encode(&part))
            .ttl(limits::UPLOAD_AGE)
            .send()
            .await
            .map_err(translate)?;
        Ok(part)
    }

    /// The parts with these numbers, each with its time.
    pub(super) async fn parts(
        &self,
        numbers: &[i32],
    ) -> S3Result<Vec<Option<(StoredPart, dto::Timestamp)>>> {
        let mut parts = Vec::new();
        for numbers in numbers.chunks(limits::PAGE / 4) {
            let keys = numbers
                .iter()
                .map(|it| object::key(&self.part_key(*it)))
                .collect::<S3Result<_>>()?;
            let batch = self.state.get_batch(keys).send().await.map_err(translate)?;
            for outcome in batch.answer.outcomes {
                let GetOutcome::Done(read) = outcome else {
                    return Err(s3_error!(
                        ServiceUnavailable,
                        "The record of a part cannot be read now."
                    ));
                };
                let part = read.values.first().and_then(|record| {
                    let part = codec::decode(record.value.clone()).ok()?;
                    Some((part, object::modified(record)))
                });
                parts.push(part);
            }
        }
        Ok(parts)
    }

    /// Aborts the native upload, and deletes the records. Returns whether it was open.
    pub(crate) async fn abort(self) -> S3Result<bool> {
        // This frees the quota in seconds, and not in the holders' next round. A bucket with a quota has no node of an earlier release,
        // which would remove the parts even if a completion wins.
        if self.bucket.is_consensus() && self.bucket.settings.quota.is_some() {
            let _ = self.bucket.keys.discard_parts(&self.key, self.native).await;
        }
        let was_open = match self.bucket.keys.abort_upload(self.key.to_bytes(), self.native).await {
            Ok(_) => true,
            Err(error) if error.refusal() == Some(&RequestError::NoSuchUpload) => false,
            Err(error) => return Err(translate(error)),
        };
        self.forget().await?;
        Ok(was_open)
    }

    /// Deletes the records of an upload that has ended.
    pub(super) async fn forget(self) -> S3Result<()> {
        match self.state.delete(self.open_key()).send().await {
            Ok(_) => {}
            Err(error) if error.class() == ErrorClass::NotFound => return Ok(()),
            Err(error) => return Err(translate(error)),
        }
        // Records that this misses expire.
        tokio::spawn(async move {
            let mut scan = self.scan_parts();
            let mut deletes = Vec::new();
            while let Ok(Some(part)) = scan.next().await {
                deletes.push(part.key.to_bytes());
            }
            stream::iter(deletes)
                .map(|key| self.state.delete(key).send())
                .buffer_unordered(limits::DELETES_AT_ONCE)
                .count()
                .await;
        });
        Ok(())
    }
}

/// The checksum type of a new upload.
fn checksum_type(
    algorithm: Option<Algorithm>,
    asked: Option<&str>,
) -> S3Result<Option<&'static str>> {
    // Amazon's CRT client writes it in lower case.
    let asked = asked.map(str::to_ascii_uppercase);
    match (algorithm, asked.as_deref()) {
        (None, None) => Ok(None),
        (Some(it), None | Some(ChecksumType::COMPOSITE)) if it != Algorithm::Crc64Nvme => {
            Ok(Some(ChecksumType::COMPOSITE))
        }
        (Some(it), None | Some(ChecksumType::FULL_OBJECT)) if it.crc().is_some() => {
            Ok(Some(ChecksumType::FULL_OBJECT))
        }
        _ => {
            Err(s3_error!(InvalidRequest, "The checksum type does not fit the checksum algorithm."))
        }
    }
}

pub(super) async fn create_multipart_upload(
    call: Call,
    input: dto::CreateMultipartUploadInput,
) -> S3Result<dto::CreateMultipartUploadOutput> {
    let target = Target::of(&call, &input.bucket, &input.key).await?;
    let tags = tagging::in_header(input.tagging.as_deref());
    let about =
        complete_metadata(&call, &target, &object::described(&call.headers)?, &tags).await?;
    let (Target { bucket, key, .. }, about) = (target, lock::for_upload(about));
    let algorithm =
        input.checksum_algorithm.as_ref().map(|it| Algorithm::named(it.as_str())).transpose()?;
    let kind = checksum_type(algorithm, input.checksum_type.as_ref().map(ChecksumType::as_str))?;
    let checksum = algorithm.zip(kind).map(|(algorithm, kind)| {
        object::tag(object::CHECKSUM, format!("{}:{kind}", algorithm.name()))
    });
    let mut own_tags = Vec::from_iter(checksum);
    if !call.is_granted_to_key(&input.bucket, Need::Write(&input.key)) {
        own_tags.push(object::tag(BEGUN_BY_PUBLIC, signer_id(&call)));
    }
    let native = bucket.keys.start_upload(&key, None).await.map_err(translate)?;
    let suffix = if call.gateway.catalog.is_wide(&bucket) { WIDE_SUFFIX } else { "" };
    let id = format!("{:012x}{:016x}{suffix}", call.gateway.now_ms(), native.0);
    let upload = Upload::named(&call.gateway.catalog, &bucket, &input.key, &id)?;
    let put = upload.state.put(upload.open_key(), "").about(object::with_tags(&about, &own_tags));
    put.ttl(limits::UPLOAD_AGE).send().await.map_err(translate)?;
    Ok(dto::CreateMultipartUploadOutput {
        bucket: Some(input.bucket),
        checksum_algorithm: input.checksum_algorithm,
        checksum_type: kind.map(ChecksumType::from_static),
        key: Some(crate::xml::replace_forbidden(&input.key)),
        upload_id: Some(upload.id),
        ..Default::default()
    })
}

pub(super) async fn upload_part(
    call: Call,
    input: dto::UploadPartInput,
) -> S3Result<dto::UploadPartOutput> {
    let upload = Upload::of(&call, &input.bucket, &input.key, &input.upload_id).await?;
    let algorithm = upload.open_for(&call).await?.algorithm;
    let content = Content::of_body(&call, input.body, input.content_length, algorithm)?;
    let part = upload.store_part(input.part_number, content).await?;
    let is_wanted = algorithm.is_some()
        || call.header("x-amz-trailer").is_some()
        || Checksum::announced(&call.headers)?.is_some();
    Ok(with_checksum!(
        part.checksum().filter(|_| is_wanted),
        dto::UploadPartOutput {
            e_tag: Some(ETag::Strong(object::hex(part.md5))),
            ..Default::default()
        }
    ))
}

pub(super) async fn list_parts(
    call: Call,
    input: dto::ListPartsInput,
) -> S3Result<dto::ListPartsOutput> {
    call.gateway.catalog.confirm_bucket(&input.bucket).await?;
    let upload = Upload::of(&call, &input.bucket, &input.key, &input.upload_id).await?;
    let open = upload.open_for(&call).await?;
    let most = page_size(input.max_parts)?;
    let after = input.part_number_marker.unwrap_or(0).clamp(0, limits::PARTS);
    let mut scan = upload.scan_parts().after(&upload.part_key(after), most)?;
    let mut numbers = Vec::<i32>::new();
    while numbers.len() <= most
        && let Some(record) = scan.next().await?
    {
        let digits = object::name(&record.key).and_then(|name| name.rsplit('/').next());
        if let Some(Ok(number)) = digits.map(str::parse) {
            numbers.push(number);
        }
    }
    let is_truncated = numbers.len() > most && most > 0;
    numbers.truncate(most);
    let mut parts = Vec::new();
    for (found, number) in upload.parts(&numbers).await?.into_iter().zip(&numbers) {
        let Some((part, modified)) = found else { continue };
        let checksum = if open.algorithm.is_some() { part.checksum() } else { None };
        let listed = dto::Part {
            e_tag: Some(ETag::Strong(object::hex(part.md5))),
            last_modified: Some(modified),
            part_number: Some(*number),
            size: Some(part.size as i64),
            ..Default::default()
        };
        parts.push(with_checksum!(checksum, listed));
    }
    Ok(dto::ListPartsOutput {
        bucket: Some(input.bucket),
        checksum_algorithm: open.algorithm.map(|it| ChecksumAlgorithm::from_static(it.name())),
        checksum_type: open.kind,
        initiator: initiator(),
        is_truncated: Some(is_truncated),
        key: Some(input.key),
        max_parts: Some(most as i32),
        next_part_number_marker: numbers.last().copied(),
        owner: object::owner(),
        part_number_marker: Some(after),
        parts: Some(parts),
        storage_class: Some(dto::StorageClass::from_static("STANDARD")),
        upload_id: Some(input.upload_id),
        ..Default::default()
    })
}

pub(super) async fn abort_multipart_upload(
    call: Call,
    input: dto::AbortMultipartUploadInput,
) -> S3Result<dto::AbortMultipartUploadOutput> {
    let upload = Upload::of(&call, &input.bucket, &input.key, &input.upload_id).await?;
    upload.open_for(&call).await?;
    let was_open = upload.abort().await?;
    if !was_open {
        return Err(no_such_upload());
    }
    Ok(dto::AbortMultipartUploadOutput::default())
}
