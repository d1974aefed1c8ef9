//! Copies the settings of buckets, and their configuration in the S3 gateway.

use std::time::Duration;

use bytes::Bytes;
use kvorum_client::{Client, OperationError, pinned_names};
use kvorum_protocol::message::Bucket;
use kvorum_protocol::{BucketName, BucketSettings, MergeRule, RequestError, Versioning};
use kvorum_s3::{STATE_BUCKET, configuration_key};

use crate::connect::explain;
use crate::copy::export;
use crate::copy::planted::Planted;
use crate::keys::transfer::failed;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// S3 gateways apply ACLs and lifecycle rules for up to a second after their removal.
pub(super) const GATEWAY_DELAY: Duration = Duration::from_secs(2);

/// Fetches the target's bucket of this name, if it has one.
pub(super) async fn show(target: &Client, name: &BucketName) -> Outcome<Option<Bucket>> {
    match target.show_bucket(name.clone()).await {
        Ok(mut shown) => Ok(shown.answer.buckets.pop()),
        Err(error) if error.refusal() == Some(&RequestError::NoSuchBucket) => Ok(None),
        Err(error) => Err(failed(&format!("use the target's bucket {name}"), &error, target)),
    }
}

/// The name under which requests fail once the bucket is deleted, instead of reaching a later bucket with that name.
pub(super) fn pinned_name(bucket: &Bucket) -> BucketName {
    pinned_names(std::slice::from_ref(bucket)).remove(0)
}

/// Those of the named buckets that exist, or all buckets if none is named.
pub(super) async fn remaining(client: &Client, names: &[BucketName]) -> Outcome<Vec<Bucket>> {
    let mut buckets = export::listed(client).await?;
    buckets.retain(|it| export::is_chosen(it, names));
    Ok(buckets)
}

pub(super) fn refusal_of_s3_state(state: &Bucket) -> Failure {
    Failure::usage(format!(
        "the keys of {} would replace the S3 configurations of all the target's buckets; nothing was written",
        state.name
    ))
    .advise("Name only the other buckets with --bucket. Each brings its own S3 configuration.")
}

/// Like [`show`], but refuses a bucket with another merge rule.
pub(super) async fn find(target: &Client, wanted: &Bucket) -> Outcome<Option<Bucket>> {
    let found = show(target, &wanted.name).await?;
    if let Some(found) = &found {
        check_rule(found, wanted)?;
    }
    Ok(found)
}

pub(super) fn check_rule(found: &Bucket, wanted: &Bucket) -> Outcome<()> {
    if found.settings.rule == wanted.settings.rule {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "the target's bucket {} has the merge rule {}, but these keys need {}",
        wanted.name,
        found.settings.rule.name(),
        wanted.settings.rule.name()
    ))
    .advise(
        "Delete that bucket if you do not need its keys, or choose other buckets with --bucket.",
    ))
}

/// R and W for a cluster of this size. Every request would fail with a quorum that a smaller cluster cannot reach.
fn reachable_quorums(settings: &BucketSettings, members: u8) -> [Option<u8>; 2] {
    let quorums = [settings.r, settings.w];
    let is_too_small = quorums.iter().flatten().any(|quorum| *quorum > members);
    // Here a majority is all nodes too. Unlike a number, the default stays a majority in a fail-back, or when the cluster grows.
    if is_too_small && members <= 2 {
        return [None, None];
    }
    quorums.map(|quorum| quorum.map(|it| it.min(members)))
}

/// Creates a bucket, and waits until the nodes know it.
pub(super) async fn create(target: &Client, Bucket { name, settings }: &Bucket) -> Outcome<Bucket> {
    let members = u8::try_from(target.topology().layout.members().len()).unwrap_or(u8::MAX);
    let [r, w] = reachable_quorums(settings, members);
    let settings = BucketSettings { r, w, has_policy: false, quota: None, ..settings.clone() };
    let made = target.create_bucket(name.clone(), settings.clone()).await;
    let made = made.map_err(|error| creation_failed(name, &error, target))?;
    let settings = made.buckets.first().map_or(settings, |it| it.settings.clone());
    target.await_bucket(name, Some(&settings)).await;
    Ok(Bucket { name: name.clone(), settings })
}

/// The failure to create a bucket that the target lacked a moment ago.
pub(super) fn creation_failed(
    name: &BucketName,
    error: &OperationError,
    target: &Client,
) -> Failure {
    if error.refusal() != Some(&RequestError::BucketExists) {
        return failed(&format!("create bucket {name}"), error, target);
    }
    let message =
        format!("another client has just created bucket {name}; no key was written to it");
    Failure::new(ExitCode::Conflict, message).advise(
        "If that was another copy of the same data, let it finish. Otherwise repeat this command.",
    )
}

/// Deletes a bucket with all its keys and versions.
pub(super) async fn delete(target: &Client, name: BucketName) -> Outcome<()> {
    // The first try shows that the caller may delete this bucket, before any key is deleted.
    let deleted = async {
        match target.delete_bucket(name.clone()).await {
            Err(error) if error.refusal() == Some(&RequestError::BucketNotEmpty) => {
                target.bucket_named(name.clone()).clear(|| ()).await?;
                target.delete_bucket(name.clone()).await
            }
            deleted => deleted,
        }
    };
    let doing = format!("delete the target's bucket {}", name.plain());
    deleted.await.map_err(|error| match error.refusal() {
        Some(RequestError::Locked) => failed(&doing, &error, target)
            .advise("Until its protection has ended, name the other buckets with --bucket."),
        _ => failed(&doing, &error, target),
    })
}

/// The settings of an existing bucket, with the default TTL, the versioning and the Object Lock of another. It keeps how it stores values: its replication
/// factor, its quorums and its limit for erasure coding.
pub(super) fn updated(held: BucketSettings, wanted: &BucketSettings) -> BucketSettings {
    if let lock @ Some(_) = wanted.lock.or(held.lock) {
        return BucketSettings { lock, ttl_ms: None, ..held }.with_versioning(Versioning::Enabled);
    }
    let settings = BucketSettings { ttl_ms: wanted.ttl_ms, ..held };
    match wanted.versioning() {
        Versioning::Off => settings,
        versioning => settings.with_versioning(versioning),
    }
}

/// Gives a bucket its [`updated`] settings.
pub(super) async fn update(
    target: &Client,
    found: &mut Bucket,
    wanted: &BucketSettings,
) -> Outcome<()> {
    let change = |held| updated(held, wanted);
    if change(found.settings.clone()) != found.settings {
        let set = target.update_bucket(found.name.clone(), change).await;
        let set =
            set.map_err(|error| failed(&format!("change bucket {}", found.name), &error, target))?;
        if let Some(changed) = set.buckets.first() {
            found.settings = changed.settings.clone();
        }
        target.await_bucket(&found.name, Some(&found.settings)).await;
    }
    Ok(())
}

fn state_bucket() -> BucketName {
    STATE_BUCKET.parse().expect("a bucket name")
}

/// The S3 configurations of a bucket and its copy.
pub(super) struct ComparedConfigurations {
    /// The target's.
    pub(super) stored: Bytes,
    /// The source's, if it differs.
    pub(super) wanted: Option<Bytes>,
    /// A client may not read its side. Both then count as empty.
    pub(super) is_hidden: bool,
}

pub(super) async fn compare_s3_configurations(
    (source, from): (&Client, &Bucket),
    (target, to): (&Client, &Bucket),
) -> Outcome<ComparedConfigurations> {
    let hidden = ComparedConfigurations { stored: Bytes::new(), wanted: None, is_hidden: true };
    let Some(wanted) = s3_configuration(source, from).await? else { return Ok(hidden) };
    let Some(stored) = s3_configuration(target, to).await? else { return Ok(hidden) };
    let is_ignored = wanted.is_empty() && Planted::AbsenceNotMirrored.is_armed();
    if is_ignored || stored == wanted {
        return Ok(ComparedConfigurations { stored: wanted, wanted: None, is_hidden: false });
    }
    Ok(ComparedConfigurations { stored, wanted: Some(wanted), is_hidden: false })
}

/// A bucket's policy, lifecycle rules, CORS rules, tags and ACL. They are empty if it has none, and `None` if the client may not read them.
pub(super) async fn s3_configuration(
    client: &Client,
    Bucket { name, settings }: &Bucket,
) -> Outcome<Option<Bytes>> {
    if settings.rule != MergeRule::Consensus {
        return Ok(Some(Bytes::new()));
    }
    match client.bucket_named(state_bucket()).get(configuration_key(name, settings)).send().await {
        Ok(read) => Ok(Some(read.values.first().map(|it| it.value.clone()).unwrap_or_default())),
        Err(error) => match error.refusal() {
            Some(RequestError::NoSuchBucket) => Ok(Some(Bytes::new())),
            Some(RequestError::Forbidden { .. }) => Ok(None),
            _ => Err(explain::read_for_copy(
                &format!("read the S3 configuration of bucket {name}"),
                &error,
                &client.topology(),
            )),
        },
    }
}

/// Sets an S3 configuration without its new ACL and lifecycle rules, which could publish or expire keys that are yet to be replaced.
/// Returns what is stored now. If that is not the `wanted` one, the caller sets that after the keys.
pub(super) async fn begin_s3_configuration(
    target: &Client,
    bucket: &Bucket,
    found: &Bytes,
    wanted: &Bytes,
) -> Outcome<Bytes> {
    let interim = kvorum_s3::interim_configuration(found, wanted);
    if interim != found {
        set_s3_configuration(target, bucket, interim.clone()).await?;
    }
    Ok(interim)
}

pub(super) async fn set_s3_configuration(
    target: &Client,
    bucket: &Bucket,
    configuration: Bytes,
) -> Outcome<()> {
    let state = Bucket {
        name: state_bucket(),
        settings: BucketSettings { rule: MergeRule::Consensus, ..Default::default() },
    };
    if find(target, &state).await?.is_none() {
        match create(target, &state).await {
            // A gateway has just created it.
            Err(failure) if failure.code() == ExitCode::Conflict => {
                find(target, &state).await?.ok_or(failure)?;
            }
            Err(failure) => return Err(failure),
            Ok(_) => {}
        }
    }
    if kvorum_s3::has_policy(&configuration) && !bucket.settings.has_policy {
        let marked = target
            .update_bucket(pinned_name(bucket), |held| BucketSettings { has_policy: true, ..held })
            .await;
        marked
            .map_err(|error| failed(&format!("change bucket {}", bucket.name), &error, target))?;
    }
    let put = target
        .bucket_named(state.name)
        .put(configuration_key(&bucket.name, &bucket.settings), configuration)
        .send()
        .await;
    put.map(drop).map_err(|error| {
        failed(&format!("write the S3 configuration of bucket {}", bucket.name), &error, target)
    })
}
