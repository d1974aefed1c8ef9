//! Quotas, and the buckets that are near theirs.

use kvorum_client::Client;
use kvorum_protocol::message::{BucketUsage, Quota};
use serde_json::{Value, json};

use crate::terminal::output::units;

/// From this share of a quota on, commands warn. The alert in `docs/monitoring/alerts.yml` uses the same.
pub(crate) const WARNED_SHARE: f64 = 0.9;

/// The used share of the limit that is nearer; `None` without a quota.
pub(crate) fn used_share(BucketUsage { usage, quota, .. }: &BucketUsage) -> Option<f64> {
    let share = |used: u64, limit: Option<u64>| {
        limit.map(|limit| if limit == 0 { 1.0 } else { used as f64 / limit as f64 })
    };
    let shares = [share(usage.quota_bytes(), quota.bytes), share(usage.versions, quota.versions)];
    shares.into_iter().flatten().reduce(f64::max)
}

pub(crate) fn warning(bucket: &BucketUsage) -> Option<String> {
    let share = used_share(bucket).filter(|share| *share >= WARNED_SHARE)?;
    let consequence = if share >= 1.0 { ", and refuses puts" } else { "" };
    Some(format!(
        "warning: bucket {} uses {} of its quota of {}{consequence}. Remove values and their old versions, or raise it with kv bucket quota.",
        bucket.name,
        units::percent(share),
        text(bucket.quota)
    ))
}

/// The warnings for all buckets. There are none if the usage cannot be read.
pub(crate) async fn warnings(client: &Client) -> Vec<String> {
    if client.topology().buckets.values().all(|settings| settings.quota.is_none()) {
        return Vec::new();
    }
    let usage = client.usage(None).await.map_or(Vec::new(), |reply| reply.answer.buckets);
    usage.iter().filter_map(warning).collect()
}

pub(crate) fn text(quota: Quota) -> String {
    let versions = quota.versions.map(|count| units::plural(count, "version"));
    let limits = Vec::from_iter(quota.bytes.map(units::bytes).into_iter().chain(versions));
    if limits.is_empty() { "none".to_owned() } else { limits.join(" and ") }
}

pub(crate) fn json(quota: Quota) -> Value {
    json!({ "bytes": quota.bytes, "versions": quota.versions })
}
