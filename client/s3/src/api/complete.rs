//! Completes a multipart upload.
//!
//! In a `consensus` bucket, the native finish decides every race with another completion or an abort. The loser, and any retry, succeeds if
//! the key holds this upload's object with the ETag of its own parts.

use bytes::Bytes;
use futures_util::future::join_all;
use kvorum_client::Client;
use kvorum_protocol::message::{KeyVersion, StatusDone};
use kvorum_protocol::{About, ContentHash, Part, RequestError, codec};
use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{self, ChecksumType, CompletedPart};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};

use super::multipart::{BEGUN_BY_PUBLIC, Open, StoredPart, Upload};
use super::write::{Payload, Stored, Target};
use super::{lifecycle, lock};
use crate::access::Call;
use crate::checksum::{Algorithm, Checksum, checksum_fields, with_checksum};
use crate::error::{refusal, require, translate};
use crate::{limits, object};

pub(super) async fn complete_multipart_upload(
    call: Call,
    input: dto::CompleteMultipartUploadInput,
) -> S3Result<dto::CompleteMultipartUploadOutput> {
    let target = Target::of(&call, &input.bucket, &input.key).await?;
    let upload =
        Upload::named(&call.gateway.catalog, &target.bucket, &input.key, &input.upload_id)?;
    let listed = input.multipart_upload.and_then(|it| it.parts).unwrap_or_default();
    require!(
        (1..=limits::PARTS as usize).contains(&listed.len()),
        MalformedXML,
        "List 1 to 10,000 parts."
    );
    let digests = Vec::from_iter(listed.iter().filter_map(md5_of));
    let etag = format!("{}-{}", object::hex(Md5::checksum(digests.as_flattened())), listed.len());
    let numbers = Vec::from_iter(listed.iter().map(|it| it.part_number.unwrap_or(0)));
    let Stored { value: stored, version_id } =
        match complete(&call, &target, &upload, (listed, &numbers), &etag).await {
            Ok(stored) => stored,
            Err(error) => {
                let stored = completed_before(&target, &upload, &etag, error).await;
                if stored.as_ref().is_err_and(|it| *it.code() == S3ErrorCode::NoSuchUpload) {
                    // A gateway may have died before it removed the records.
                    let _ = upload.clone().forget().await;
                }
                let stored = stored?;
                check_numbers(&numbers, &stored.value.about)?;
                check_size(&call, stored.value.size())?;
                check_checksum(&call, object::checksum(&stored.value).as_ref())?;
                stored
            }
        };
    // The object is stored, so the clean-up may fail. An empty object has left its native upload open.
    if stored.size() == 0 {
        let _ = upload.abort().await;
    } else {
        let _ = upload.forget().await;
    }
    let checksum = object::checksum(&stored);
    let location = call.tracked.lock().url.take();
    Ok(with_checksum!(
        checksum,
        dto::CompleteMultipartUploadOutput {
            checksum_type: checksum.as_ref().map(Checksum::kind),
            e_tag: Some(object::etag(&stored)),
            expiration: lifecycle::expiration(&call, &target.bucket, &input.key, &stored).await,
            location,
            version_id,
            bucket: Some(input.bucket),
            key: Some(crate::xml::replace_forbidden(&input.key)),
            ..Default::default()
        }
    ))
}

/// The object that an earlier or concurrent completion has made of the same parts. Without one, `error` stands.
async fn completed_before(
    target: &Target,
    upload: &Upload,
    etag: &str,
    error: S3Error,
) -> S3Result<Stored> {
    let has_ended = match error.code() {
        S3ErrorCode::NoSuchUpload => true,
        S3ErrorCode::InvalidPart | S3ErrorCode::PreconditionFailed => false,
        _ => return Err(error),
    };
    let keys = &target.bucket.keys;
    let versions = if target.bucket.is_consensus() {
        keys.versions(target.key.to_bytes(), None).await.map_err(translate)?.answer.versions
    } else {
        let stat = keys.stat(target.key.to_bytes()).strict_majority();
        let read = stat.send().await.map_err(translate)?;
        read.answer.values.into_iter().map(KeyVersion::unversioned).collect()
    };
    for (index, KeyVersion { value, is_null, .. }) in versions.into_iter().enumerate() {
        // An empty object is stored by a plain put, so its dot does not name the upload.
        let is_current = index == 0 || !target.bucket.is_consensus();
        let may_be_empty_upload = value.size() == 0 && has_ended && is_current;
        let is_of_upload = value.dot.actor == upload.native || may_be_empty_upload;
        if is_of_upload && object::etag(&value).value() == etag {
            return Ok(Stored::new(value, !is_null));
        }
    }
    Err(error)
}

fn md5_of(part: &CompletedPart) -> Option<[u8; 16]> {
    u128::from_str_radix(part.e_tag.as_ref()?.value(), 16).ok().map(u128::to_be_bytes)
}

async fn complete(
    call: &Call,
    target: &Target,
    upload: &Upload,
    (listed, numbers): (Vec<CompletedPart>, &[i32]),
    etag: &str,
) -> S3Result<Stored> {
    let open = upload.open_for(call).await?;
    let parts = chosen_parts(upload, listed, numbers).await?;
    // The S3 part number of each native part.
    let mut s3_numbers = Vec::new();
    for (number, part) in numbers.iter().zip(&parts) {
        s3_numbers.extend(std::iter::repeat_n(*number, part.parts.len()));
    }
    let size: u64 = parts.iter().map(|it| it.size).sum();
    check_size(call, size)?;
    let mut about = metadata(&open, etag, checksum(call, &open, &parts)?, &parts);
    add_list_if_it_fits(&mut about, object::PART_NUMBERS, &ranges(numbers));
    let parts = Vec::from_iter(parts.into_iter().flat_map(|it| it.parts));
    if !target.bucket.is_consensus() {
        claim(upload, open, &parts).await?;
    }
    let payload = if size == 0 {
        Payload::Inline(Bytes::new())
    } else {
        Payload::Uploaded(upload.native, parts)
    };
    match target.commit(&call.gateway, &payload, about, size).await {
        Err(error) => {
            Err(name_missing_parts(&call.gateway.catalog.client, &s3_numbers, error).await)
        }
        stored => stored,
    }
}

/// Explains a finish that failed because parts lack fragments. Clients retry a 503, which helps only if a node with fragments may return.
async fn name_missing_parts(client: &Client, numbers: &[i32], error: S3Error) -> S3Error {
    let Some(RequestError::PartsMissing { numbers: native }) = refusal(&error) else {
        return error;
    };
    let mut missing = Vec::from_iter(native.iter().filter_map(|it| numbers.get(*it as usize)));
    missing.dedup();
    let parts = match &missing[..] {
        [] => return error,
        [only] => format!("Part {only} has"),
        _ => format!(
            "Parts {} have",
            Vec::from_iter(missing.iter().map(ToString::to_string)).join(", ")
        ),
    };
    match are_all_nodes_up(client).await {
        true => {
            s3_error!(InvalidPart, "{parts} lost too many fragments, and must be uploaded again.")
        }
        false => s3_error!(
            ServiceUnavailable,
            "{parts} too few reachable fragments, and a node is down."
        ),
    }
}

/// Whether all members answer and reach each other. A node's peers do not include those that were declared lost.
async fn are_all_nodes_up(client: &Client) -> bool {
    let reaches_all = |status: &StatusDone| status.peers.iter().all(|peer| peer.up);
    let Ok(topology) = client.refresh_topology().await else { return false };
    let Some(first) = client.status_of(topology.told_by).await.ok().filter(reaches_all) else {
        return false;
    };
    let others = join_all(first.peers.iter().map(|peer| client.status_of(peer.node))).await;
    others.iter().all(|status| status.as_ref().is_ok_and(reaches_all))
}

async fn chosen_parts(
    upload: &Upload,
    listed: Vec<CompletedPart>,
    numbers: &[i32],
) -> S3Result<Vec<StoredPart>> {
    require!(
        numbers.is_sorted_by(|left, right| left < right),
        InvalidPartOrder,
        "List the parts in ascending order, each once."
    );
    let mut parts: Vec<StoredPart> = Vec::new();
    let stored = upload.parts(numbers).await?;
    for ((mut listed, stored), number) in listed.into_iter().zip(stored).zip(numbers) {
        let part = match stored {
            Some((part, _)) if md5_of(&listed) == Some(part.md5) => part,
            _ => {
                return Err(s3_error!(
                    InvalidPart,
                    "Part {number} was not uploaded, or has another ETag."
                ));
            }
        };
        for (value, algorithm) in checksum_fields!(listed).into_iter().zip(Algorithm::ALL) {
            let given =
                value.take().filter(|it| !it.is_empty()).map(|value| Checksum { algorithm, value });
            require!(
                given.is_none() || given == part.checksum(),
                InvalidPart,
                "Part {number} has another checksum."
            );
        }
        require!(
            parts.last().is_none_or(|it| it.size >= limits::LEAST_PART_BYTES),
            EntityTooSmall,
            "Each part but the last has at least 5 MiB."
        );
        parts.push(part);
    }
    Ok(parts)
}

/// The object's checksum, which must be the one that the request announces.
fn checksum(call: &Call, open: &Open, parts: &[StoredPart]) -> S3Result<Option<Checksum>> {
    let announced = Checksum::announced(&call.headers)?;
    let asked = call.header("x-amz-checksum-type").map(str::to_ascii_uppercase);
    let asked = asked.as_deref();
    let kind = open.kind.as_ref().map(ChecksumType::as_str).or(asked);
    require!(
        asked.is_none() || asked == kind,
        BadDigest,
        "The upload was created with another checksum type."
    );
    let algorithm = open
        .algorithm
        .or(announced.as_ref().map(|it| it.algorithm))
        .unwrap_or(Algorithm::Crc64Nvme);
    let parts = Vec::from_iter(parts.iter().map(|it| (it.checksum(), it.size)));
    let actual = Checksum::of_parts(algorithm, kind == Some(ChecksumType::COMPOSITE), &parts);
    check_checksum(call, actual.as_ref())?;
    Ok(actual)
}

/// Part numbers as `FIRST-LAST`.
fn ranges(numbers: &[i32]) -> Vec<String> {
    let runs = numbers.chunk_by(|left, right| left.checked_add(1) == Some(*right));
    runs.map(|run| format!("{}-{}", run[0], run[run.len() - 1])).collect()
}

fn check_numbers(numbers: &[i32], completed: &About) -> S3Result<()> {
    require!(
        completed.tag(object::PART_NUMBERS).is_none_or(|it| it == ranges(numbers).join(",")),
        InvalidPart,
        "The upload was completed with other part numbers."
    );
    Ok(())
}

fn check_size(call: &Call, size: u64) -> S3Result<()> {
    require!(
        call.header("x-amz-mp-object-size").is_none_or(|it| it.parse() == Ok(size)),
        InvalidRequest,
        "The parts have {size} bytes, which differs from x-amz-mp-object-size."
    );
    Ok(())
}

fn check_checksum(call: &Call, actual: Option<&Checksum>) -> S3Result<()> {
    let announced = Checksum::announced(&call.headers)?;
    let is_actual = |announced: Checksum| {
        let Some(actual) = actual else { return false };
        // Clients send a composite checksum with or without its number of parts.
        let has_value = announced.value == actual.value || announced.value == actual.digest();
        announced.algorithm == actual.algorithm && has_value
    };
    require!(announced.is_none_or(is_actual), BadDigest, "The object does not match its checksum.");
    Ok(())
}

fn metadata(open: &Open, etag: &str, checksum: Option<Checksum>, parts: &[StoredPart]) -> About {
    let mut digests = vec![object::tag(object::ETAG, etag)];
    if let Some(checksum) = checksum {
        digests.push(object::tag(object::CHECKSUM, checksum.text()));
    }
    let about = lock::from_upload(open.record.about.retagged(BEGUN_BY_PUBLIC, &[]));
    let mut about = about.retagged(object::CHECKSUM, &digests);

    let runs = parts.chunk_by(|left, right| left.size == right.size);
    let sizes: Vec<String> = runs.map(|run| format!("{}*{}", run[0].size, run.len())).collect();
    add_list_if_it_fits(&mut about, object::PART_SIZES, &sizes);
    if open.algorithm.is_some() {
        let sums: Vec<String> =
            parts.iter().filter_map(StoredPart::checksum).map(|it| it.value).collect();
        add_list_if_it_fits(&mut about, object::PART_CHECKSUMS, &sums);
    }
    About { written_ms: None, ..about }
}

fn add_list_if_it_fits(about: &mut About, name: &str, entries: &[String]) {
    let list = entries.join(",");
    if list.is_empty() || list.len() > limits::PART_LIST_BYTES {
        return;
    }
    let extended = object::with_tags(about, &[object::tag(name, list)]);
    if extended.is_valid() {
        *about = extended;
    }
}

/// A `siblings` bucket could acknowledge two different finishes of one upload. So the first writes a hash of its parts into the record.
async fn claim(upload: &Upload, mut open: Open, parts: &Vec<Part>) -> S3Result<()> {
    let claim = ContentHash::of_piece(&codec::encode(parts)).0.to_vec();
    if open.record.value.is_empty() {
        let put = upload
            .state
            .put(upload.open_key(), claim.clone())
            .about(open.record.about)
            .ttl(limits::UPLOAD_AGE);
        match put.if_revision(open.record.dot.counter).send().await {
            Ok(_) => return Ok(()),
            // Another completion came first.
            Err(error) if error.failed_at_revision().is_some() => open = upload.open().await?,
            Err(error) => return Err(translate(error)),
        }
    }
    require!(
        open.record.value == claim,
        OperationAborted,
        "The upload is being completed with other parts."
    );
    Ok(())
}
