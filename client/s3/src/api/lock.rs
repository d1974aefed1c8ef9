//! Object Lock: a bucket's configuration, and the retention and legal hold of versions. The nodes enforce locks; the gateway translates them,
//! and checks who may end one early.

use std::time::{Duration, UNIX_EPOCH};

use hyper::StatusCode;
use kvorum_protocol::lock::{DAY_MS, YEAR_MS};
use kvorum_protocol::message::KeyVersion;
use kvorum_protocol::{
    About, BucketLock, BucketSettings, DefaultRetention, Lock, RequestError, Retention,
    RetentionMode, Tag, VersionEdit, Versioning,
};
use s3s::dto::{self, ObjectLockLegalHoldStatus, Timestamp, TimestampFormat};
use s3s::{S3Error, S3Result, s3_error};
use time::OffsetDateTime;

use super::read;
use crate::access::{Call, Need};
use crate::audit::Entry;
use crate::catalog::S3Bucket;
use crate::error::{conflict, custom, require, translate};
use crate::policy::actions;
use crate::{limits, object};

const MODE: &str = "x-amz-object-lock-mode";
const UNTIL: &str = "x-amz-object-lock-retain-until-date";
const HOLD: &str = "x-amz-object-lock-legal-hold";
pub(crate) const HEADERS: [&str; 3] = [MODE, UNTIL, HOLD];

/// The tag in which the record of an open multipart upload keeps the object's lock, as `HOLD` or `HOLD:MODE:UNTIL_MS`.
const UPLOAD_TAG: &str = ":lock";

fn mode_name(mode: RetentionMode) -> &'static str {
    match mode {
        RetentionMode::Governance => dto::ObjectLockMode::GOVERNANCE,
        RetentionMode::Compliance => dto::ObjectLockMode::COMPLIANCE,
    }
}

fn mode_named(name: &str) -> Option<RetentionMode> {
    RetentionMode::ALL.into_iter().find(|mode| mode_name(*mode) == name)
}

fn hold_named(status: &str) -> Option<bool> {
    match status {
        ObjectLockLegalHoldStatus::ON => Some(true),
        ObjectLockLegalHoldStatus::OFF => Some(false),
        _ => None,
    }
}

/// Unlike other times, the end of a retention keeps its milliseconds.
fn end_of(retention: Retention) -> Timestamp {
    (UNIX_EPOCH + Duration::from_millis(retention.until_ms)).into()
}

fn date_text(time: &Timestamp) -> String {
    let mut text = Vec::new();
    let _ = time.format(TimestampFormat::DateTime, &mut text);
    String::from_utf8_lossy(&text).into_owned()
}

fn retention_until(call: &Call, mode: RetentionMode, until: Timestamp) -> S3Result<Retention> {
    let until_ms =
        u64::try_from(OffsetDateTime::from(until).unix_timestamp_nanos() / 1_000_000).unwrap_or(0);
    let now_ms = call.gateway.now_ms();
    require!(until_ms > now_ms, InvalidArgument, "The retain-until date must be in the future.");
    if until_ms - now_ms > mode.longest_ms() {
        return Err(invalid_period(mode));
    }
    Ok(Retention { mode, until_ms })
}

fn invalid_period(mode: RetentionMode) -> S3Error {
    let message = format!(
        "A retention period in {mode} mode must be positive, and at most {} years.",
        mode.longest_ms() / YEAR_MS
    );
    custom(StatusCode::BAD_REQUEST, "InvalidRetentionPeriod", message)
}

/// Another gateway may have enabled Object Lock a moment ago, so a miss is confirmed.
async fn setting_of(call: &Call, bucket: &S3Bucket) -> S3Result<Option<BucketLock>> {
    call.gateway.catalog.find(|known| known.buckets.get(bucket.name.as_str())?.settings.lock).await
}

async fn require_enabled(call: &Call, bucket: &S3Bucket) -> S3Result<()> {
    require!(
        setting_of(call, bucket).await?.is_some(),
        InvalidRequest,
        "The bucket does not have Object Lock."
    );
    Ok(())
}

/// The lock that the headers of a write ask for.
pub(super) async fn requested(call: &Call, bucket: &S3Bucket, key: &str) -> S3Result<Lock> {
    let [mode, until, hold] = HEADERS.map(|name| call.header(name));
    if mode.is_none() && until.is_none() && hold.is_none() {
        return Ok(Lock::default());
    }
    let retention = match (mode, until) {
        (None, None) => None,
        (Some(mode), Some(until)) => {
            let mode = mode_named(mode).ok_or_else(|| {
                s3_error!(InvalidArgument, "{MODE} must be GOVERNANCE or COMPLIANCE.")
            })?;
            let until = object::parse_date(until).ok_or_else(|| {
                s3_error!(InvalidArgument, "{UNTIL} must be a time like 2030-01-31T00:00:00Z.")
            })?;
            Some(retention_until(call, mode, until)?)
        }
        _ => return Err(s3_error!(InvalidArgument, "Send both {MODE} and {UNTIL}, or neither.")),
    };
    let hold = hold
        .map_or(Some(false), hold_named)
        .ok_or_else(|| s3_error!(InvalidArgument, "{HOLD} must be ON or OFF."))?;
    // The public could otherwise fill the bucket with objects that nobody can delete.
    for (is_set, action) in
        [(retention.is_some(), actions::PUT_RETENTION), (hold, actions::PUT_LEGAL_HOLD)]
    {
        if is_set {
            call.require(bucket, Need::EditVersion(key), action).await?;
        }
    }
    require_enabled(call, bucket).await?;
    Ok(Lock { retention, hold })
}

/// Moves a lock into a tag, because the record of an open upload is in a bucket without Object Lock.
pub(super) fn for_upload(about: About) -> About {
    let value = match about.lock() {
        Lock { retention: None, hold: false } => return about,
        Lock { retention: None, hold } => hold.to_string(),
        Lock { retention: Some(Retention { mode, until_ms }), hold } => {
            format!("{hold}:{mode}:{until_ms}")
        }
    };
    object::with_tags(&about, &[Tag { name: UPLOAD_TAG.to_owned(), value }]).without_lock()
}

/// The inverse of [`for_upload`].
pub(super) fn from_upload(about: About) -> About {
    let Some(tag) = about.tag(UPLOAD_TAG) else { return about };
    let mut fields = tag.split(':');
    let hold = fields.next() == Some("true");
    let mode = fields.next().and_then(RetentionMode::named);
    let until_ms = fields.next().and_then(|it| it.parse().ok());
    let retention = mode.zip(until_ms).map(|(mode, until_ms)| Retention { mode, until_ms });
    about.retagged(UPLOAD_TAG, &[]).with_lock(Lock { retention, hold })
}

/// Adds a version's lock to the headers of a get or head, as far as the caller may read it.
pub(super) async fn show(call: &Call, bucket: &S3Bucket, key: &str, lock: Lock) {
    let may = async |action| call.require(bucket, Need::ReadVersions(key), action).await.is_ok();
    let mut headers = Vec::new();
    if let Some(retention) = lock.retention
        && may(actions::GET_RETENTION).await
    {
        headers.push((MODE, mode_name(retention.mode).to_owned()));
        headers.push((UNTIL, date_text(&end_of(retention))));
    }
    if lock.hold && may(actions::GET_LEGAL_HOLD).await {
        headers.push((HOLD, ObjectLockLegalHoldStatus::ON.to_owned()));
    }
    for (name, value) in headers {
        call.tracked.lock().object_headers.insert(name, value.try_into().expect("it is ASCII"));
    }
}

pub(super) fn asks_to_bypass(call: &Call) -> bool {
    call.header("x-amz-bypass-governance-retention")
        .is_some_and(|it| it.eq_ignore_ascii_case("true"))
}

/// Whether the request bypasses a running retention in governance mode. Some tools always ask to, so the right is needed only then.
pub(super) async fn bypasses(
    call: &Call,
    bucket: &S3Bucket,
    key: &str,
    lock: Lock,
) -> S3Result<bool> {
    let running = lock.running_retention(call.gateway.now_ms());
    if !asks_to_bypass(call) || running.is_none_or(|it| it.mode != RetentionMode::Governance) {
        return Ok(false);
    }
    require_unlock(call, bucket, key, actions::BYPASS_GOVERNANCE).await?;
    Ok(true)
}

async fn require_unlock(call: &Call, bucket: &S3Bucket, key: &str, action: &str) -> S3Result<()> {
    require!(
        call.allows(bucket, Need::Unlock(key), Some(action)).await?,
        AccessDenied,
        "Access Denied: ending a protection early needs an access key with write,unlock."
    );
    Ok(())
}

pub(super) async fn get_object_lock_configuration(
    call: Call,
    input: dto::GetObjectLockConfigurationInput,
) -> S3Result<dto::GetObjectLockConfigurationOutput> {
    call.gateway.catalog.refresh().await.map_err(translate)?;
    let Some(lock) = call.bucket(&input.bucket, Need::See).await?.settings.lock else {
        return Err(s3_error!(
            ObjectLockConfigurationNotFoundError,
            "The bucket does not have Object Lock."
        ));
    };
    let rule = lock.default_retention.map(|DefaultRetention { mode, duration_ms }| {
        let is_years = duration_ms.is_multiple_of(YEAR_MS);
        let default_retention = dto::DefaultRetention {
            // `kv` can set any duration.
            days: (!is_years).then(|| duration_ms.div_ceil(DAY_MS) as i32),
            mode: Some(dto::ObjectLockRetentionMode::from_static(mode_name(mode))),
            years: is_years.then_some((duration_ms / YEAR_MS) as i32),
        };
        dto::ObjectLockRule { default_retention: Some(default_retention) }
    });
    let object_lock_enabled =
        Some(dto::ObjectLockEnabled::from_static(dto::ObjectLockEnabled::ENABLED));
    let configuration = dto::ObjectLockConfiguration { object_lock_enabled, rule };
    Ok(dto::GetObjectLockConfigurationOutput { object_lock_configuration: Some(configuration) })
}

fn requested_setting(input: &dto::PutObjectLockConfigurationInput) -> S3Result<BucketLock> {
    let wanted = input.object_lock_configuration.clone().unwrap_or_default();
    require!(
        wanted.object_lock_enabled.is_some_and(|it| it.as_str() == dto::ObjectLockEnabled::ENABLED),
        MalformedXML,
        "ObjectLockEnabled must be Enabled. Object Lock cannot be turned off."
    );
    let Some(rule) = wanted.rule else { return Ok(BucketLock::default()) };
    let Some(dto::DefaultRetention { days, mode, years }) = rule.default_retention else {
        return Err(s3_error!(
            MalformedXML,
            "A Rule needs a DefaultRetention. Omit the Rule to remove it."
        ));
    };
    let mode = mode.and_then(|it| mode_named(it.as_str()));
    let mode =
        mode.ok_or_else(|| s3_error!(MalformedXML, "Mode must be GOVERNANCE or COMPLIANCE."))?;
    let (count, unit_ms) = match (days, years) {
        (Some(days), None) => (days, DAY_MS),
        (None, Some(years)) => (years, YEAR_MS),
        _ => return Err(s3_error!(MalformedXML, "A default retention has either Days or Years.")),
    };
    let duration_ms = u64::try_from(count).unwrap_or(0).saturating_mul(unit_ms);
    if !(1..=mode.longest_ms()).contains(&duration_ms) {
        return Err(invalid_period(mode));
    }
    Ok(BucketLock { default_retention: Some(DefaultRetention { mode, duration_ms }) })
}

pub(super) fn describe_setting(
    _: &Call,
    input: &dto::PutObjectLockConfigurationInput,
) -> Option<String> {
    Some(match requested_setting(input).ok()?.default_retention {
        Some(it) => format!("{} for {} days", it.mode, it.duration_ms / DAY_MS),
        None => "no default retention".to_owned(),
    })
}

pub(super) async fn put_object_lock_configuration(
    call: Call,
    input: dto::PutObjectLockConfigurationInput,
) -> S3Result<dto::PutObjectLockConfigurationOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    let lock = Some(requested_setting(&input)?);
    let change = |held: BucketSettings| {
        require!(
            held.versioning() == Versioning::Enabled,
            InvalidBucketState,
            "Object Lock needs enabled versioning."
        );
        Ok(BucketSettings { lock, ..held })
    };
    let catalog = &call.gateway.catalog;
    catalog
        .client
        .try_update_bucket(bucket.keys.name().clone(), change)
        .await
        .map_err(translate)??;
    catalog.refresh().await.map_err(translate)?;
    Ok(dto::PutObjectLockConfigurationOutput::default())
}

async fn lock_of(call: &Call, (name, key, id): read::Address<'_>) -> S3Result<Lock> {
    let bucket = call.bucket(name, Need::ReadVersions(key)).await?;
    require_enabled(call, &bucket).await?;
    Ok(read::stat(call, &bucket, key, id).await?.value.about.lock())
}

/// What a call wants to change in a lock.
#[derive(Clone, Copy)]
enum Change {
    Retention(Option<Retention>),
    Hold(bool),
}

/// The edit for a change, if the caller may make it; `None` if there is nothing to do.
async fn edit_for(
    call: &Call,
    bucket: &S3Bucket,
    key: &str,
    lock: Lock,
    change: Change,
) -> S3Result<Option<VersionEdit>> {
    Ok(Some(match change {
        Change::Retention(retention) => {
            let extends =
                retention.zip(lock.retention).is_some_and(|(wanted, held)| wanted.extends(held));
            VersionEdit::Retain {
                retention,
                bypass: !extends && bypasses(call, bucket, key, lock).await?,
            }
        }
        Change::Hold(false) if !lock.hold => return Ok(None),
        Change::Hold(hold) => {
            if !hold {
                require_unlock(call, bucket, key, actions::PUT_LEGAL_HOLD).await?;
            }
            VersionEdit::Hold { hold }
        }
    }))
}

fn describe_edit(edit: &VersionEdit, version: &KeyVersion) -> String {
    let change = match edit {
        VersionEdit::Retain { retention: Some(it), .. } => {
            format!("{} until {}", it.mode, date_text(&end_of(*it)))
        }
        VersionEdit::Hold { hold: true } => "legal hold on".to_owned(),
        VersionEdit::Hold { hold: false } => "legal hold off".to_owned(),
        _ => "no retention".to_owned(),
    };
    let bypass = if edit.bypasses_governance() { ", bypassing governance" } else { "" };
    format!("{change}{bypass}, version {}", object::version_id(version))
}

async fn change_lock(
    call: &Call,
    bucket: &S3Bucket,
    (key, id): (&str, Option<&str>),
    change: Change,
) -> S3Result<()> {
    for _ in 0..limits::CONFLICTS {
        let version = read::stat(call, bucket, key, id).await?;
        let Some(edit) = edit_for(call, bucket, key, version.value.about.lock(), change).await?
        else {
            return Ok(());
        };
        let entry = Entry::of_call(call, bucket.name.as_str()).with_key(key);
        let started = entry.with_detail(Some(describe_edit(&edit, &version))).start();
        let edited = bucket.keys.edit_version(key.to_owned(), version.revision(), edit, None).await;
        let is_gone =
            edited.as_ref().is_err_and(|it| it.refusal() == Some(&RequestError::NoSuchVersion));
        let result = edited.map(drop).map_err(translate);
        started.end(&result);
        if !is_gone {
            return result;
        }
    }
    Err(conflict())
}

pub(super) async fn get_object_retention(
    call: Call,
    input: dto::GetObjectRetentionInput,
) -> S3Result<dto::GetObjectRetentionOutput> {
    let lock = lock_of(&call, (&input.bucket, &input.key, input.version_id.as_deref())).await?;
    let retention = lock
        .retention
        .ok_or_else(|| s3_error!(NoSuchObjectLockConfiguration, "The version has no retention."))?;
    let retention = dto::ObjectLockRetention {
        mode: Some(dto::ObjectLockRetentionMode::from_static(mode_name(retention.mode))),
        retain_until_date: Some(end_of(retention)),
    };
    Ok(dto::GetObjectRetentionOutput { retention: Some(retention) })
}

pub(super) async fn put_object_retention(
    call: Call,
    input: dto::PutObjectRetentionInput,
) -> S3Result<dto::PutObjectRetentionOutput> {
    let bucket = call.bucket(&input.bucket, Need::EditVersion(&input.key)).await?;
    require_enabled(&call, &bucket).await?;
    let wanted = input
        .retention
        .ok_or_else(|| s3_error!(MalformedXML, "The request needs a Retention document."))?;
    let retention = match (wanted.mode.map(|it| mode_named(it.as_str())), wanted.retain_until_date)
    {
        (None, None) => None,
        (Some(Some(mode)), Some(until)) => Some(retention_until(&call, mode, until)?),
        _ => {
            return Err(s3_error!(
                MalformedXML,
                "A retention has a Mode of GOVERNANCE or COMPLIANCE, and a RetainUntilDate."
            ));
        }
    };
    change_lock(
        &call,
        &bucket,
        (&input.key, input.version_id.as_deref()),
        Change::Retention(retention),
    )
    .await?;
    Ok(dto::PutObjectRetentionOutput::default())
}

pub(super) async fn get_object_legal_hold(
    call: Call,
    input: dto::GetObjectLegalHoldInput,
) -> S3Result<dto::GetObjectLegalHoldOutput> {
    let lock = lock_of(&call, (&input.bucket, &input.key, input.version_id.as_deref())).await?;
    let status =
        if lock.hold { ObjectLockLegalHoldStatus::ON } else { ObjectLockLegalHoldStatus::OFF };
    let legal_hold =
        dto::ObjectLockLegalHold { status: Some(ObjectLockLegalHoldStatus::from_static(status)) };
    Ok(dto::GetObjectLegalHoldOutput { legal_hold: Some(legal_hold) })
}

pub(super) async fn put_object_legal_hold(
    call: Call,
    input: dto::PutObjectLegalHoldInput,
) -> S3Result<dto::PutObjectLegalHoldOutput> {
    let bucket = call.bucket(&input.bucket, Need::EditVersion(&input.key)).await?;
    require_enabled(&call, &bucket).await?;
    let hold = input.legal_hold.and_then(|it| hold_named(it.status?.as_str()));
    let hold =
        hold.ok_or_else(|| s3_error!(MalformedXML, "A legal hold has a Status of ON or OFF."))?;
    change_lock(&call, &bucket, (&input.key, input.version_id.as_deref()), Change::Hold(hold))
        .await?;
    Ok(dto::PutObjectLegalHoldOutput::default())
}
