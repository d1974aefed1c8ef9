//! Deletes objects and versions. Deleting what does not exist succeeds.

use futures_util::{StreamExt, stream};
use kvorum_protocol::message::{ArgumentKind, KeyVersion};
use kvorum_protocol::{Context, RequestError, VersionEdit, Versioning};
use s3s::S3Result;
use s3s::dto::{self, DeletedObject, ETagCondition, ObjectIdentifier};

use super::read;
use super::write::Condition;
use crate::access::{Call, Need};
use crate::error::{conflict, require, translate};
use crate::{limits, object};

async fn delete(
    call: &Call,
    bucket: &str,
    wanted: &ObjectIdentifier,
    condition: &Condition,
) -> S3Result<DeletedObject> {
    let (key, id) = (object::key(&wanted.key)?.to_bytes(), wanted.version_id.as_deref());
    let bucket = call
        .bucket(
            bucket,
            if id.is_some() { Need::EditVersion(&wanted.key) } else { Need::Write(&wanted.key) },
        )
        .await?;
    let is_conditional = *condition != Condition::default()
        || wanted.size.is_some()
        || wanted.last_modified_time.is_some();
    if is_conditional || id.is_some_and(|id| id != "null") {
        bucket.require_consensus("A condition or a version id")?;
    }
    let deleted = |marker: Option<String>| DeletedObject {
        delete_marker: marker.is_some().then_some(true),
        delete_marker_version_id: marker,
        key: Some(wanted.key.clone()),
        version_id: wanted.version_id.clone(),
    };
    for _ in 0..limits::CONFLICTS {
        let (mut request, mut found) = (bucket.keys.delete(key.clone()), None);
        if !bucket.is_consensus() {
            let read = bucket.keys.stat(key.clone()).strict().send().await.map_err(translate)?;
            request = request.strict().context(read.answer.context.unwrap_or(Context::EMPTY));
        } else if is_conditional || id.is_some() {
            found = read::find(&bucket, &wanted.key, id, false).await?;
            request = request.if_revision(check(wanted, condition, found.as_ref())?);
        }
        let marker = match (id.filter(|_| bucket.is_consensus()), found) {
            (Some(_), None) => Ok(None),
            (Some(id), Some(found)) => {
                let removed = bucket
                    .keys
                    .edit_version(key.clone(), found.revision(), VersionEdit::Remove, None)
                    .await;
                removed.map(|_| found.is_marker.then(|| id.to_owned()))
            }
            (None, _) => request.send().await.map(|done| match bucket.settings.versioning() {
                Versioning::Off => None,
                Versioning::Enabled => Some(object::dot_id(done.dot)),
                Versioning::Suspended => Some("null".into()),
            }),
        };
        match marker.as_ref().err().and_then(|error| error.refusal()) {
            Some(RequestError::ConditionFailed { .. } | RequestError::NoSuchVersion) => {}
            Some(RequestError::InvalidArgument { argument: ArgumentKind::NothingToDelete }) => {
                return Ok(deleted(None));
            }
            _ => return marker.map(deleted).map_err(translate),
        }
    }
    Err(conflict())
}

/// Checks the conditions, and returns the revision at which they hold.
fn check(
    wanted: &ObjectIdentifier,
    condition: &Condition,
    found: Option<&KeyVersion>,
) -> S3Result<u64> {
    let value = found.filter(|it| !it.is_marker).map(|it| &it.value);
    condition.check(value)?;
    let Some(value) = value else { return Ok(0) };
    let holds = wanted.size.is_none_or(|it| it as u64 == value.size())
        && wanted.last_modified_time.as_ref().is_none_or(|it| *it == object::modified(value));
    require!(holds, PreconditionFailed, "The object has another size or time.");
    Ok(value.dot.counter)
}

pub(super) async fn delete_object(
    call: Call,
    input: dto::DeleteObjectInput,
) -> S3Result<dto::DeleteObjectOutput> {
    let wanted = ObjectIdentifier {
        e_tag: None,
        key: input.key,
        last_modified_time: input.if_match_last_modified_time,
        size: input.if_match_size,
        version_id: input.version_id,
    };
    let deleted = delete(&call, &input.bucket, &wanted, &Condition::of(&call)?).await?;
    Ok(dto::DeleteObjectOutput {
        delete_marker: deleted.delete_marker,
        version_id: deleted.version_id.or(deleted.delete_marker_version_id),
        ..Default::default()
    })
}

pub(super) async fn delete_objects(
    call: Call,
    input: dto::DeleteObjectsInput,
) -> S3Result<dto::DeleteObjectsOutput> {
    let (call, bucket, dto::Delete { objects, quiet }) = (&call, &input.bucket, input.delete);
    call.bucket(bucket, Need::See).await?;
    require!((1..=limits::PAGE).contains(&objects.len()), MalformedXML, "Name 1 to 1,000 objects.");
    let results = stream::iter(objects).map(|mut wanted| async move {
        let matching = wanted
            .e_tag
            .take()
            .map(|it| if it.value() == "*" { ETagCondition::Any } else { ETagCondition::ETag(it) });
        (delete(call, bucket, &wanted, &Condition { matching, not_matching: None }).await, wanted)
    });
    let (mut results, mut deleted, mut errors) =
        (results.buffered(limits::DELETES_AT_ONCE), Vec::new(), Vec::new());
    while let Some((result, wanted)) = results.next().await {
        match result {
            Ok(done) => deleted.extend(Some(done).filter(|_| quiet != Some(true))),
            Err(error) => errors.push(dto::Error {
                code: Some(error.code().as_str().into()),
                key: Some(wanted.key),
                message: error.message().map(str::to_owned),
                version_id: wanted.version_id,
            }),
        }
    }
    Ok(dto::DeleteObjectsOutput {
        deleted: Some(deleted),
        errors: Some(errors),
        ..Default::default()
    })
}
