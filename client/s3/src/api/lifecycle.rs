//! Lifecycle rules: their validation, the objects that they select, and when those expire. `sweep` applies them.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_protocol::message::GetValue;
use s3s::dto::TransitionDefaultMinimumObjectSize as Minimum;
use s3s::dto::{self, ExpirationStatus, LifecycleRule, LifecycleRuleAndOperator};
use s3s::{S3Result, s3_error};
use time::OffsetDateTime;

use super::tagging;
use crate::access::{Call, Need};
use crate::catalog::S3Bucket;
use crate::configuration::{Stored, to_xml};
use crate::error::require;
use crate::{limits, object};

const DAY_MS: u64 = 86_400_000;

/// A rule's filter, in its most general form.
pub(crate) fn filter(rule: &LifecycleRule) -> LifecycleRuleAndOperator {
    let filter = rule.filter.clone().unwrap_or_default();
    filter.and.unwrap_or(LifecycleRuleAndOperator {
        object_size_greater_than: filter.object_size_greater_than,
        object_size_less_than: filter.object_size_less_than,
        prefix: filter.prefix.or(rule.prefix.clone()),
        tags: filter.tag.map(|tag| vec![tag]),
    })
}

pub(crate) fn enabled(rules: &[LifecycleRule]) -> impl Iterator<Item = &LifecycleRule> {
    rules.iter().filter(|it| it.status.as_str() == ExpirationStatus::ENABLED)
}

pub(crate) fn selects(rule: &LifecycleRule, key: &str, value: &GetValue) -> bool {
    let filter = filter(rule);
    let size = value.size() as i64;
    let has =
        |(name, wanted)| value.about.tag(&format!("{}{name}", object::OBJECT_TAG)) == Some(wanted);
    key.starts_with(&filter.prefix.unwrap_or_default())
        && filter.object_size_greater_than.is_none_or(|it| size > it)
        && filter.object_size_less_than.is_none_or(|it| size < it)
        && filter.tags.iter().flatten().map(tagging::texts).all(has)
}

/// The first midnight UTC that is at least `days` after `since_ms`.
pub(crate) fn due_ms(since_ms: Option<u64>, days: Option<i32>, day_ms: u64) -> Option<u64> {
    let next_midnight = since_ms?.div_ceil(day_ms);
    let days = u64::try_from(days?).ok()?;
    Some(next_midnight.saturating_add(days).saturating_mul(day_ms))
}

/// When a rule expires a current version.
pub(crate) fn expires_ms(rule: &LifecycleRule, value: &GetValue, day_ms: u64) -> Option<u64> {
    let expiration = rule.expiration.as_ref()?;
    match &expiration.date {
        Some(date) => Some(date_ms(date)),
        None => due_ms(value.about.written_ms, expiration.days, day_ms),
    }
}

fn date_ms(date: &dto::Timestamp) -> u64 {
    OffsetDateTime::from(date.clone()).unix_timestamp().max(0) as u64 * 1_000
}

/// The `x-amz-expiration` header of a current version.
pub(super) async fn expiration(
    call: &Call,
    bucket: &S3Bucket,
    key: &str,
    value: &GetValue,
) -> Option<String> {
    let configuration = call.gateway.catalog.configuration_if_quick(bucket).await?;
    let rules = enabled(&configuration.lifecycle).filter(|rule| selects(rule, key, value));
    let (at_ms, id) = rules
        .filter_map(|rule| Some((expires_ms(rule, value, DAY_MS)?, rule.id.as_ref()?)))
        .min()?;
    let id = String::from_iter(form_urlencoded::byte_serialize(id.as_bytes()));
    Some(format!(
        "expiry-date=\"{}\", rule-id=\"{id}\"",
        object::http_date(&object::timestamp(at_ms))
    ))
}

/// A forgotten filter must not expire the whole bucket.
fn check_has_filter(rule: &LifecycleRule) -> S3Result<()> {
    let expires_current =
        rule.expiration.as_ref().is_some_and(|it| it.days.is_some() || it.date.is_some());
    let removes_objects = expires_current || rule.noncurrent_version_expiration.is_some();
    require!(
        !removes_objects || rule.filter.is_some() || rule.prefix.is_some(),
        MalformedXML,
        "A rule that expires objects needs a Filter or a Prefix. An empty Filter selects all objects."
    );
    let conditions = rule.filter.as_ref().and_then(|filter| filter.and.as_ref());
    require!(
        !removes_objects || conditions != Some(&LifecycleRuleAndOperator::default()),
        MalformedXML,
        "A filter's And needs a condition. To select all objects, leave the Filter empty."
    );
    Ok(())
}

fn check(rule: &LifecycleRule) -> S3Result<()> {
    require!(
        matches!(rule.status.as_str(), ExpirationStatus::ENABLED | ExpirationStatus::DISABLED),
        MalformedXML,
        "A rule's status is Enabled or Disabled."
    );
    let expiration = rule.expiration.clone().unwrap_or_default();
    let mut dates =
        rule.transitions.iter().flatten().flat_map(|it| &it.date).chain(&expiration.date);
    // A program's unset time would otherwise expire every object.
    require!(
        dates.all(|it| date_ms(it) > 0 && date_ms(it).is_multiple_of(DAY_MS)),
        InvalidArgument,
        "A date must be midnight UTC, and after 1970-01-01."
    );
    require!(
        rule.transitions.is_none() && rule.noncurrent_version_transitions.is_none(),
        NotImplemented,
        "Storage classes are not implemented."
    );
    if let Some(it) = &rule.filter {
        let sizes = it.object_size_greater_than.or(it.object_size_less_than);
        let is_mixed =
            it.and.is_some() && (it.prefix.is_some() || it.tag.is_some() || sizes.is_some());
        require!(
            !is_mixed && rule.prefix.is_none(),
            MalformedXML,
            "Put all conditions of a rule into its filter's And."
        );
    }
    let removes_markers = expiration.expired_object_delete_marker == Some(true);
    let kinds = [expiration.days.is_some(), expiration.date.is_some(), removes_markers];
    require!(
        kinds.into_iter().filter(|is_given| *is_given).count() < 2,
        MalformedXML,
        "An expiration has one of Days, Date and ExpiredObjectDeleteMarker."
    );
    let noncurrent = rule.noncurrent_version_expiration.as_ref();
    let abort = rule.abort_incomplete_multipart_upload.as_ref();
    require!(
        rule.expiration.is_some() || noncurrent.is_some() || abort.is_some(),
        InvalidRequest,
        "A rule needs an action."
    );
    require!(
        noncurrent.is_none_or(|it| it.noncurrent_days.is_some()),
        InvalidArgument,
        "NoncurrentVersionExpiration needs NoncurrentDays, also beside NewerNoncurrentVersions."
    );
    check_has_filter(rule)?;
    let numbers = [
        expiration.days,
        noncurrent.map(|it| it.noncurrent_days.unwrap_or(0)),
        noncurrent.and_then(|it| it.newer_noncurrent_versions),
        abort.map(|it| it.days_after_initiation.unwrap_or(0)),
    ];
    require!(
        numbers.iter().flatten().all(|it| *it > 0),
        InvalidArgument,
        "Numbers of days and versions must be positive."
    );
    let is_by_prefix =
        LifecycleRuleAndOperator { prefix: None, ..filter(rule) } == Default::default();
    require!(
        is_by_prefix || !removes_markers && abort.is_none(),
        InvalidRequest,
        "Uploads and delete markers can be selected only by a prefix."
    );
    Ok(())
}

pub(super) async fn get_bucket_lifecycle_configuration(
    call: Call,
    input: dto::GetBucketLifecycleConfigurationInput,
) -> S3Result<dto::GetBucketLifecycleConfigurationOutput> {
    let bucket = call.current_bucket(&input.bucket, Need::Settings).await?;
    let configuration = call.gateway.catalog.read_configuration(&bucket).await?;
    require!(
        !configuration.lifecycle.is_empty(),
        NoSuchLifecycleConfiguration,
        "The bucket has no lifecycle rules."
    );
    if let Some(minimum) = transition_minimum(configuration.transitions_small_objects) {
        call.tracked.set_header("x-amz-transition-default-minimum-object-size", minimum.as_str());
    }
    let rules = Some(configuration.lifecycle.clone());
    Ok(dto::GetBucketLifecycleConfigurationOutput { rules, ..Default::default() })
}

pub(super) async fn put_bucket_lifecycle_configuration(
    call: Call,
    input: dto::PutBucketLifecycleConfigurationInput,
) -> S3Result<dto::PutBucketLifecycleConfigurationOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    let mut configuration = input.lifecycle_configuration.unwrap_or_default();
    let mut ids = BTreeSet::new();
    require!(
        (1..=limits::PAGE).contains(&configuration.rules.len()),
        MalformedXML,
        "Give 1 to 1,000 rules."
    );
    for rule in &mut configuration.rules {
        check(rule)?;
        let id = rule.id.get_or_insert_with(|| format!("{:016x}", rand::random::<u64>()));
        require!(
            id.chars().count() <= 255 && ids.insert(id.clone()),
            InvalidArgument,
            "A rule's id is unique, and has at most 255 characters."
        );
    }
    let small = match input.transition_default_minimum_object_size.as_ref().map(Minimum::as_str) {
        None | Some(Minimum::ALL_STORAGE_CLASSES_128K) => false,
        Some(Minimum::VARIES_BY_STORAGE_CLASS) => true,
        Some(other) => {
            return Err(s3_error!(
                InvalidArgument,
                "{other} is not a minimum size for transitions."
            ));
        }
    };
    let xml = to_xml(&configuration)?;
    let change = |stored: &mut Stored| {
        stored.lifecycle = xml.clone();
        stored.transitions_small_objects = small;
    };
    call.gateway.catalog.configure(&bucket, change).await?;
    Ok(dto::PutBucketLifecycleConfigurationOutput {
        transition_default_minimum_object_size: transition_minimum(small),
    })
}

/// There are no transitions, but Terraform waits until it reads this setting back.
fn transition_minimum(transitions_small_objects: bool) -> Option<Minimum> {
    Some(Minimum::from_static(match transitions_small_objects {
        true => Minimum::VARIES_BY_STORAGE_CLASS,
        false => Minimum::ALL_STORAGE_CLASSES_128K,
    }))
}

pub(super) async fn delete_bucket_lifecycle(
    call: Call,
    input: dto::DeleteBucketLifecycleInput,
) -> S3Result<dto::DeleteBucketLifecycleOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    call.gateway.catalog.configure(&bucket, |it| it.lifecycle = Bytes::new()).await?;
    Ok(dto::DeleteBucketLifecycleOutput::default())
}
