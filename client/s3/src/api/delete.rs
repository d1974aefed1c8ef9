//! Deletes objects and versions. Deleting what does not exist succeeds.

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kvorum_client::OperationError;
use kvorum_client::bucket::DeleteRequest;
use kvorum_protocol::message::{ArgumentKind, KeyVersion};
use kvorum_protocol::{Context, RequestError, VersionEdit, Versioning};
use s3s::dto::{self, DeletedObject, ObjectIdentifier};
use s3s::{S3ErrorCode, S3Result, s3_error};
use tokio::time::{Instant, timeout_at};

use super::write::Condition;
use super::{lock, read};
use crate::access::{Call, Need};
use crate::audit::Entry;
use crate::catalog::S3Bucket;
use crate::error::{conflict, require, translate};
use crate::etags::ETags;
use crate::planted::Planted;
use crate::{limits, object};

/// Checks the rights and deletes. The audit log gets each removed version, and each object of a batch, which the access log does not name.
async fn delete(
    call: &Call,
    name: &str,
    wanted: &ObjectIdentifier,
    condition: &Condition,
    is_in_batch: bool,
) -> S3Result<DeletedObject> {
    let key = object::key(&wanted.key)?.to_bytes();
    let id = wanted.version_id.as_deref();
    let entry = || {
        let bypass = if lock::asks_to_bypass(call) { ", asking to bypass governance" } else { "" };
        let detail = id.map(|id| format!("version {id}{bypass}"));
        Entry::of_call(call, name).with_key(&wanted.key).with_detail(detail)
    };
    let need = if id.is_some() { Need::EditVersion(&wanted.key) } else { Need::Write(&wanted.key) };
    let skips_policy =
        is_in_batch && Planted::BatchCheckedOnce.is_armed() && call.is_granted(name, need);
    let bucket = if skips_policy {
        call.gateway.catalog.bucket(name).await
    } else {
        call.bucket(name, need).await
    };
    let bucket = bucket.inspect_err(|error| {
        // The router logs the refusal of a whole request.
        if is_in_batch && *error.code() == S3ErrorCode::AccessDenied {
            entry().log_refused(Some(error.code().as_str()));
        }
    })?;
    let is_audited = id.is_some() || is_in_batch && !Planted::AuditLacksObjects.is_armed();
    let started = is_audited.then(|| entry().start());
    let result = delete_from(call, &bucket, key, wanted, condition).await;
    if let Some(started) = started {
        started.end(&result);
    }
    result
}

async fn delete_from(
    call: &Call,
    bucket: &S3Bucket,
    key: Bytes,
    wanted: &ObjectIdentifier,
    condition: &Condition,
) -> S3Result<DeletedObject> {
    let id = wanted.version_id.as_deref();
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
        let request = bucket.keys.delete(key.clone());
        let outcome = if !bucket.is_consensus() {
            let read = read::read_siblings(bucket, bucket.keys.stat(key.clone())).await?;
            let context = read.context.unwrap_or(Context::EMPTY);
            delete_current(bucket, request.strict().context(context)).await
        } else if let Some(id) = id {
            let found = read::find(bucket, &wanted.key, Some(id), false).await?;
            check(wanted, condition, found.as_ref())?;
            let Some(found) = found else { return Ok(deleted(None)) };
            let edit =
                match lock::bypasses(call, bucket, &wanted.key, found.value.about.lock()).await? {
                    true => VersionEdit::RemoveBypassing,
                    false => VersionEdit::Remove,
                };
            let removal = bucket.keys.edit_version(key.clone(), found.revision(), edit, None);
            removal.await.map(|_| found.is_marker.then(|| id.to_owned()))
        } else if is_conditional {
            let found = read::find(bucket, &wanted.key, None, false).await?;
            let revision = check(wanted, condition, found.as_ref())?;
            delete_current(bucket, request.if_revision(revision)).await
        } else {
            delete_current(bucket, request).await
        };
        let error = match outcome {
            Ok(marker) => return Ok(deleted(marker)),
            Err(error) => error,
        };
        match error.refusal() {
            // Another write has intervened.
            Some(RequestError::ConditionFailed { .. } | RequestError::NoSuchVersion) => {}
            Some(RequestError::InvalidArgument { argument: ArgumentKind::NothingToDelete }) => {
                return Ok(deleted(None));
            }
            _ => return Err(translate(error)),
        }
    }
    Err(conflict())
}

/// Returns the id of the delete marker, if the bucket keeps one.
async fn delete_current(
    bucket: &S3Bucket,
    request: DeleteRequest,
) -> Result<Option<String>, OperationError> {
    let done = request.send().await?;
    Ok(match bucket.versioning_of(&done) {
        Versioning::Off => None,
        Versioning::Enabled => Some(object::dot_id(done.dot)),
        Versioning::Suspended => Some("null".into()),
    })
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
    let deleted = delete(&call, &input.bucket, &wanted, &Condition::of(&call)?, false).await?;
    Ok(dto::DeleteObjectOutput {
        delete_marker: deleted.delete_marker,
        version_id: deleted.version_id.or(deleted.delete_marker_version_id),
        ..Default::default()
    })
}

/// Ends a delete at the deadline, and does not begin it afterwards.
async fn before(
    deadline: Instant,
    delete: impl Future<Output = S3Result<DeletedObject>>,
) -> S3Result<DeletedObject> {
    let too_late = || {
        s3_error!(SlowDown, "The call has taken longer than --timeout. Delete this object again.")
    };
    if Instant::now() >= deadline {
        return Err(too_late());
    }
    timeout_at(deadline, delete).await.unwrap_or_else(|_| Err(too_late()))
}

pub(super) async fn delete_objects(
    call: Call,
    input: dto::DeleteObjectsInput,
) -> S3Result<dto::DeleteObjectsOutput> {
    let call = &call;
    let bucket = &input.bucket;
    let dto::Delete { objects, quiet } = input.delete;
    // The client gives up after some time, repeats the call elsewhere, and may then put new objects. No delete must come after those.
    let deadline = Instant::now() + call.gateway.catalog.client.deadline();
    // A policy decides each object by itself.
    if !call.gateway.catalog.bucket(bucket).await?.settings.has_policy {
        call.bucket(bucket, Need::See).await?;
    }
    require!((1..=limits::PAGE).contains(&objects.len()), MalformedXML, "Name 1 to 1,000 objects.");
    let deletes = stream::iter(objects).map(|mut wanted| async move {
        let matching = match wanted.e_tag.take() {
            Some(etag) if etag.value() == "*" => Some(ETags::Any),
            Some(etag) => Some(ETags::Listed(vec![etag])),
            None => None,
        };
        let condition = Condition { matching, not_matching: None };
        let result = before(deadline, delete(call, bucket, &wanted, &condition, true)).await;
        (result, wanted)
    });
    let mut results = deletes.buffered(limits::DELETES_AT_ONCE);
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    while let Some((result, wanted)) = results.next().await {
        match result {
            Ok(_) if quiet == Some(true) => {}
            Ok(done) => deleted.push(done),
            // That concerns all keys. And the client must retry the call if the bucket has just been created again.
            Err(error) if *error.code() == S3ErrorCode::NoSuchBucket => return Err(error),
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
