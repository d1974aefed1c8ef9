//! Applies the lifecycle rules of all buckets, twice a day. A sweep that fails is repeated every hour.
//!
//! A key is read again just before each delete, which is conditional on its revision. So a concurrent put wins, and several gateways may
//! sweep at once. A TTL would not do, because it would destroy objects after their rule was removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{TryStreamExt, stream};
use kvorum_client::Bucket;
use kvorum_protocol::message::{KeyVersion, KeyVersions};
use kvorum_protocol::{RequestError, VersionEdit, Versioning};
use s3s::dto::LifecycleRule;
use s3s::{S3Error, S3Result};
use tokio::time::{Instant, sleep, sleep_until};

use crate::api::lifecycle::{due_ms, enabled, expires_ms, filter, selects};
use crate::api::list::Scan;
use crate::api::multipart::{self, Upload};
use crate::audit::Entry;
use crate::catalog::S3Bucket;
use crate::error::translate;
use crate::{Gateway, limits, object};

pub(crate) async fn run(gateway: Arc<Gateway>) {
    let day = gateway.options.lifecycle_day;
    // This machine's clock may be wrong, and must not expire objects. Puts need the time too, so it is asked for at once.
    let warn_at = Instant::now() + limits::CONFIRM_TIME_PATIENCE;
    let mut has_warned = false;
    while !gateway.catalog.client.confirm_time().await {
        if !has_warned && Instant::now() >= warn_at {
            tracing::warn!(
                "lifecycle rules wait until the nodes agree on the time; kv status names the cause"
            );
            has_warned = true;
        }
        sleep(limits::CONFIRM_TIME_EVERY).await;
    }
    // Gateways that start together should not sweep together.
    sleep((day / 24).mul_f64(rand::random())).await;
    loop {
        let mut swept = BTreeSet::new();
        let mut is_complete = sweep_remaining(&gateway, &mut swept).await;
        let next_at = Instant::now() + day / 2;
        while !is_complete && Instant::now() + day / 24 < next_at {
            sleep(day / 24).await;
            is_complete = sweep_remaining(&gateway, &mut swept).await;
        }
        sleep_until(next_at).await;
    }
}

/// Sweeps the buckets that are not in `swept`, and adds those that succeed. Returns whether all have.
async fn sweep_remaining(gateway: &Gateway, swept: &mut BTreeSet<String>) -> bool {
    let report = |bucket: Option<&str>, error: S3Error| {
        gateway.metrics.failed_sweeps.fetch_add(1, Ordering::Relaxed);
        let error = error.message();
        tracing::warn!(bucket, error, "cannot apply the lifecycle rules; trying again in an hour");
    };
    let known = match gateway.catalog.known() {
        Ok(known) => known,
        Err(error) => {
            report(None, error);
            return false;
        }
    };
    let day_ms = gateway.options.lifecycle_day.as_millis() as u64;
    let mut is_complete = true;
    for (name, bucket) in &known.buckets {
        if !bucket.is_consensus() || swept.contains(name) {
            continue;
        }
        let sweep = Sweep { gateway, bucket, day_ms };
        match sweep.run().await {
            Ok(()) => {
                swept.insert(name.clone());
            }
            Err(error) => {
                report(Some(name), error);
                is_complete = false;
            }
        }
    }
    is_complete
}

struct Sweep<'a> {
    gateway: &'a Gateway,
    bucket: &'a S3Bucket,
    day_ms: u64,
}

impl Sweep<'_> {
    async fn run(&self) -> S3Result<()> {
        let rules = self.rules().await?;
        let has_versions = self.bucket.settings.versioning() != Versioning::Off;
        let expiring = rules.iter().filter(|rule| {
            rule.expiration.is_some()
                || has_versions && rule.noncurrent_version_expiration.is_some()
        });
        let mut prefixes =
            Vec::from_iter(expiring.map(|rule| filter(rule).prefix.unwrap_or_default()));
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(&*shorter));
        for prefix in prefixes {
            let scan = Scan::new(&self.bucket.keys, &prefix, true);
            let keys = stream::try_unfold(scan, |mut scan| async {
                Ok(scan.next().await?.map(|it| (it, scan)))
            });
            keys.try_for_each_concurrent(limits::DELETES_AT_ONCE / 4, |key| self.expire(key))
                .await?;
        }
        if rules.iter().any(|it| it.abort_incomplete_multipart_upload.is_some()) {
            for state in self.gateway.catalog.upload_states(self.bucket) {
                self.abort_uploads(state).await?;
            }
        }
        Ok(())
    }

    /// The current rules. A sweep can take hours, in which they may change, or another bucket may get the name.
    async fn rules(&self) -> S3Result<Vec<LifecycleRule>> {
        let known = self.gateway.catalog.known()?;
        let bucket = known.buckets.get(self.bucket.name.as_str());
        let Some(bucket) = bucket.filter(|it| it.keys.name() == self.bucket.keys.name()) else {
            return Ok(Vec::new());
        };
        let configuration = self.gateway.catalog.configuration(bucket).await?;
        Ok(enabled(&configuration.lifecycle).cloned().collect())
    }

    async fn expire(&self, KeyVersions { key, versions }: KeyVersions) -> S3Result<()> {
        let Some(name) = object::name(&key) else { return Ok(()) };
        let keys = &self.bucket.keys;
        let mut rules = self.rules().await?;
        for (age, listed) in versions.iter().enumerate().rev() {
            if !self.is_due(&rules, name, &versions, age) {
                continue;
            }
            // The listing may be minutes old, and neither a change of tags nor the removal of an old version changes the revision.
            let read = keys.versions(key.to_bytes(), None).await.map_err(translate)?;
            let (latest, revision) = (read.answer.versions, listed.revision());
            let age = latest.iter().position(|it| it.revision() == revision);
            // A long history takes a while, and its rule may be removed meanwhile.
            rules = self.rules().await?;
            if !age.is_some_and(|age| self.is_due(&rules, name, &latest, age)) {
                continue;
            }
            let current = if latest[0].is_marker { 0 } else { latest[0].revision() };
            let entry = Entry::of_lifecycle_rule(self.bucket.name.as_str()).with_key(name);
            let verb = if revision == current { "delete" } else { "remove" };
            let started = entry.with_detail(Some(format!("{verb} revision {revision}"))).start();
            let result = if revision == current {
                keys.delete(key.to_bytes()).if_revision(current).send().await
            } else {
                keys.edit_version(key.to_bytes(), revision, VersionEdit::Remove, Some(current))
                    .await
            };
            let refusal = result.as_ref().err().and_then(|error| error.refusal());
            let has_changed = refusal.is_some_and(RequestError::settles_retry);
            let result = result.map_err(translate);
            started.end(&result);
            if has_changed {
                // The next sweep decides again.
                break;
            }
            result?;
            self.count_expired();
        }
        Ok(())
    }

    /// Whether it is time to remove the version that has `age` newer ones.
    fn is_due(
        &self,
        rules: &[LifecycleRule],
        name: &str,
        versions: &[KeyVersion],
        age: usize,
    ) -> bool {
        // The current version only gets a delete marker above it, which a lock allows.
        if age > 0 && versions[age].value.about.lock().protects(self.gateway.now_ms()) {
            return false;
        }
        rules.iter().any(|rule| {
            selects(rule, name, &versions[age].value)
                && self.is_past(self.due_ms(rule, versions, age))
        })
    }

    fn count_expired(&self) {
        self.gateway.metrics.expired.fetch_add(1, Ordering::Relaxed);
    }

    fn is_past(&self, due_ms: Option<u64>) -> bool {
        due_ms.is_some_and(|it| it <= self.gateway.now_ms())
    }

    /// When a rule removes the version that has `age` newer ones.
    fn due_ms(&self, rule: &LifecycleRule, versions: &[KeyVersion], age: usize) -> Option<u64> {
        match (age, &versions[age]) {
            // Removing this marker would bring an older version back.
            (0, KeyVersion { is_marker: true, .. }) if versions.len() > 1 => None,
            (0, KeyVersion { is_marker: true, .. })
                if rule.expiration.as_ref()?.expired_object_delete_marker == Some(true) =>
            {
                Some(0)
            }
            (0, version) => expires_ms(rule, &version.value, self.day_ms),
            _ => {
                let rule = rule.noncurrent_version_expiration.as_ref()?;
                let kept = rule.newer_noncurrent_versions.unwrap_or(0) as usize;
                if age <= kept {
                    return None;
                }
                // The write time of an imported or restored successor is that of its original. A copy may also add a version beneath
                // a successor that has long been here.
                let successor = &versions[age - 1];
                let added_ms = successor.added_ms.max(versions[age].added_ms);
                let replaced_ms = successor.value.about.written_ms.map(|it| it.max(added_ms));
                due_ms(replaced_ms, rule.noncurrent_days, self.day_ms)
            }
        }
    }

    async fn abort_uploads(&self, state: &Bucket) -> S3Result<()> {
        let mut scan = Scan::new(state, &multipart::open_prefix(self.bucket), false);
        while let Some(record) = scan.next().await? {
            let Some((key, id, begun_ms)) = multipart::listed(self.bucket, &record) else {
                continue;
            };
            let is_due = self.rules().await?.iter().any(|rule| {
                let days = rule
                    .abort_incomplete_multipart_upload
                    .as_ref()
                    .and_then(|it| it.days_after_initiation);
                key.starts_with(&filter(rule).prefix.unwrap_or_default())
                    && self.is_past(due_ms(Some(begun_ms), days, self.day_ms))
            });
            if !is_due {
                continue;
            }
            let was_open =
                Upload::named(&self.gateway.catalog, self.bucket, key, id)?.abort().await?;
            if was_open {
                self.count_expired();
            }
        }
        Ok(())
    }
}
