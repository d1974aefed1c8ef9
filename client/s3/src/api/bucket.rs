//! Creates, deletes and lists buckets, and sets their versioning.
//!
//! A bucket gets its ACL and tags only after it is created. Meanwhile `creating/NAME` in `s3_state` has them, so that a repeated request
//! can tell an interrupted creation from a private bucket.

use bytes::Bytes;
use kvorum_protocol::{ErrorClass, RequestError, Rights, Versioning, codec};
use s3s::dto::{self, BucketVersioningStatus, MFADelete};
use s3s::{S3Result, s3_error};

use super::list::Scan;
use super::{acl, tagging};
use crate::access::{Call, Need};
use crate::catalog::S3Bucket;
use crate::configuration::{Configuration, Stored, to_xml};
use crate::error::{require, translate};
use crate::user_agent::UserAgent;
use crate::{limits, object};

/// In this region, S3 reports no location, and creating one's own bucket again succeeds.
const FIRST_REGION: &str = "us-east-1";

pub(super) fn describe_creation(call: &Call, input: &dto::CreateBucketInput) -> Option<String> {
    let acl = acl::describe(acl::requested(call, None).ok()?);
    Some(if input.object_lock_enabled_for_bucket == Some(true) {
        format!("{acl}, object lock")
    } else {
        acl
    })
}

pub(super) async fn create_bucket(
    call: Call,
    input: dto::CreateBucketInput,
) -> S3Result<dto::CreateBucketOutput> {
    let catalog = &call.gateway.catalog;
    let name = &input.bucket;
    let region = &call.gateway.options.region;
    let public = acl::requested(&call, None)?;
    let configuration = input.create_bucket_configuration.unwrap_or_default();
    require!(
        configuration.bucket.is_none() && configuration.location.is_none(),
        NotImplemented,
        "Directory buckets are not implemented."
    );
    let is_here = configuration
        .location_constraint
        .is_none_or(|it| it.as_str() == region || it.as_str().is_empty());
    require!(is_here, InvalidLocationConstraint, "The gateway's region is {region}.");
    let tag_set = match &call.tracked.lock().bucket_tags {
        Some(document) => tagging::in_document(document),
        None => Vec::new(),
    };
    tagging::check(&tag_set, limits::BUCKET_TAGS)?;
    let requested = Requested {
        public,
        tag_set,
        has_object_lock: input.object_lock_enabled_for_bucket == Some(true),
    };
    let is_new = call.is_granted(name, Need::Admin) && create(&call, name, &requested).await?;
    // Some clients create their bucket before each upload, even without the right to.
    let bucket = match catalog.find(|known| known.buckets.get(name).cloned()).await? {
        Some(bucket) if call.is_granted(name, Need::See) => bucket,
        None if call.is_granted(name, Need::Admin) => {
            return Err(s3_error!(
                BucketAlreadyExists,
                "A bucket whose rule S3 cannot use has this name."
            ));
        }
        _ => return Err(call.denied()),
    };
    require!(
        !requested.has_object_lock || bucket.settings.lock.is_some(),
        BucketAlreadyOwnedByYou,
        "The bucket exists without Object Lock, and was not changed. PutObjectLockConfiguration enables it."
    );
    if is_new {
        configure_new(&call, &bucket, &requested).await?;
    } else {
        let is_same = region == FIRST_REGION && is_as_requested(&call, &bucket, &requested).await?;
        require!(
            is_same,
            BucketAlreadyOwnedByYou,
            "The bucket exists, and was not changed. PutBucketAcl and PutBucketTagging change its ACL and tags."
        );
    }
    Ok(dto::CreateBucketOutput { location: Some(format!("/{name}")), bucket_arn: None })
}

fn creation_key(name: &str) -> String {
    format!("creating/{name}")
}

/// Returns whether the bucket is new: this request has created it, or an equal one that has not finished.
async fn create(call: &Call, name: &str, requested: &Requested) -> S3Result<bool> {
    let catalog = &call.gateway.catalog;
    let parsed = name.parse().map_err(|_| s3_error!(InvalidBucketName))?;
    if !requested.is_default() {
        if let Some(bucket) = existing(call, name).await? {
            return is_unfinished(call, &bucket, requested).await;
        }
        let note = catalog.state.put(creation_key(name), requested.encoded()?);
        note.ttl(limits::CREATION_AGE).send().await.map_err(translate)?;
    }
    match catalog.create(&parsed, requested.has_object_lock).await {
        Ok(()) => Ok(true),
        Err(error) if error.refusal() == Some(&RequestError::BucketExists) => {
            match existing(call, name).await? {
                Some(bucket) if !requested.is_default() => {
                    is_unfinished(call, &bucket, requested).await
                }
                _ => Ok(false),
            }
        }
        Err(error) => Err(translate(error)),
    }
}

async fn existing(call: &Call, name: &str) -> S3Result<Option<S3Bucket>> {
    let catalog = &call.gateway.catalog;
    catalog.confirm_bucket(name).await?;
    catalog.find(|known| known.buckets.get(name).cloned()).await
}

/// Whether an equal request has begun to create this bucket, and nobody has configured it or written to it since.
async fn is_unfinished(call: &Call, bucket: &S3Bucket, requested: &Requested) -> S3Result<bool> {
    let state = &call.gateway.catalog.state;
    let note = state.get(creation_key(bucket.name.as_str())).send().await.map_err(translate)?;
    let encoded = requested.encoded()?;
    if !bucket.is_consensus() || !note.values.iter().any(|it| it.value == encoded) {
        return Ok(false);
    }
    let configuration = state.stat(bucket.state_key()).send().await.map_err(translate)?;
    Ok(configuration.values.is_empty() && Scan::new(&bucket.keys, "", true).next().await?.is_none())
}

/// Keeps a repeated `CreateBucket` from configuring the bucket.
pub(super) async fn end_creation(call: &Call, name: &str) -> S3Result<()> {
    match call.gateway.catalog.state.delete(creation_key(name)).send().await {
        Err(error) if error.class() != ErrorClass::NotFound => Err(translate(error)),
        _ => Ok(()),
    }
}

/// The configuration that a `CreateBucket` asks for.
struct Requested {
    public: Rights,
    tag_set: Vec<dto::Tag>,
    /// This is a setting, which the bucket gets when it is created.
    has_object_lock: bool,
}

impl Requested {
    fn is_default(&self) -> bool {
        self.public == Rights::NONE && self.tag_set.is_empty()
    }

    fn encoded(&self) -> S3Result<Bytes> {
        let tagging = to_xml(&dto::Tagging { tag_set: self.tag_set.clone() })?;
        Ok(codec::encode(&Stored { public: self.public, tagging, ..Stored::default() }))
    }

    fn is_met_by(&self, existing: &Configuration) -> bool {
        existing.public == self.public && (self.tag_set.is_empty() || existing.tags == self.tag_set)
    }
}

/// Other requests can use a new bucket before it has its ACL and tags. One that has configured it meanwhile is not overruled.
async fn configure_new(call: &Call, bucket: &S3Bucket, requested: &Requested) -> S3Result<()> {
    const ADVICE: &str = "Set them with PutBucketAcl and PutBucketTagging.";
    if requested.is_default() {
        // The empty record keeps another request from finishing this bucket as its own. The bucket is usable without it.
        return match call.gateway.catalog.configure_if_absent(bucket, Bytes::new()).await {
            Ok(existing) if !requested.is_met_by(&existing) => Err(s3_error!(
                OperationAborted,
                "The bucket was created, but a simultaneous request has made it public."
            )),
            _ => Ok(()),
        };
    }
    let configured = call.gateway.catalog.configure_if_absent(bucket, requested.encoded()?).await;
    let configuration = configured.map_err(|mut error| {
        let cause = error.message().unwrap_or_default().to_owned();
        error.set_message(format!(
            "The bucket was created, but may lack its ACL and tags. {ADVICE} {cause}"
        ));
        error
    })?;
    // The configuration exists now, so a record that stays until it expires has no effect on this bucket.
    let _ = end_creation(call, bucket.name.as_str()).await;
    require!(
        requested.is_met_by(&configuration),
        OperationAborted,
        "The bucket was created without its ACL and tags, because a simultaneous request has configured it. {ADVICE}"
    );
    Ok(())
}

/// Whether an existing bucket has the requested configuration.
async fn is_as_requested(call: &Call, bucket: &S3Bucket, requested: &Requested) -> S3Result<bool> {
    let catalog = &call.gateway.catalog;
    let may_configure = bucket.is_consensus() && call.is_granted(bucket.name.as_str(), Need::Admin);
    let existing = if may_configure && requested.is_default() {
        // The request that has just created the bucket must not make it public after this one has reported it as private.
        catalog.configure_if_absent(bucket, Bytes::new()).await?
    } else {
        catalog.configuration(bucket).await?
    };
    Ok(requested.is_met_by(&existing))
}

pub(super) async fn delete_bucket(
    call: Call,
    input: dto::DeleteBucketInput,
) -> S3Result<dto::DeleteBucketOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    let catalog = &call.gateway.catalog;
    catalog.client.delete_bucket(bucket.keys.name().clone()).await.map_err(translate)?;
    // A configuration that stays behind applies to no other bucket.
    let _ = tokio::join!(catalog.state.delete(bucket.state_key()).send(), catalog.refresh());
    Ok(dto::DeleteBucketOutput::default())
}

pub(super) async fn head_bucket(
    call: Call,
    input: dto::HeadBucketInput,
) -> S3Result<dto::HeadBucketOutput> {
    call.bucket(&input.bucket, Need::See).await?;
    Ok(dto::HeadBucketOutput {
        bucket_region: Some(call.gateway.options.region.clone()),
        ..Default::default()
    })
}

pub(super) async fn list_buckets(
    call: Call,
    input: dto::ListBucketsInput,
) -> S3Result<dto::ListBucketsOutput> {
    if call.token.is_none() {
        return Err(call.denied());
    }
    let most = input.max_buckets.unwrap_or(10_000);
    let region = &call.gateway.options.region;
    require!(
        (1..=10_000).contains(&most),
        InvalidArgument,
        "max-buckets must be from 1 to 10,000."
    );
    call.gateway.catalog.refresh().await.map_err(translate)?;
    let known = call.gateway.catalog.known()?;
    let mut wanted = known.buckets.iter().filter(|(name, _)| {
        Some(*name) > input.continuation_token.as_ref()
            && name.starts_with(input.prefix.as_deref().unwrap_or_default())
            && input.bucket_region.as_ref().is_none_or(|it| it == region)
            && call.is_granted(name, Need::See)
    });
    // Amazon names the region only if the request has a parameter. ZS3 sends none, and refuses the element.
    let shows_region = UserAgent::of(&call.headers) != UserAgent::Zs3;
    let mut buckets = Vec::new();
    for (name, bucket) in wanted.by_ref().take(most as usize) {
        buckets.push(dto::Bucket {
            bucket_arn: None,
            bucket_region: shows_region.then(|| region.clone()),
            creation_date: Some(object::timestamp(bucket.created_ms())),
            name: Some(name.clone()),
        });
    }
    let is_truncated = wanted.next().is_some();
    let continuation_token = match buckets.last() {
        Some(last) if is_truncated => last.name.clone(),
        _ => None,
    };
    Ok(dto::ListBucketsOutput {
        buckets: Some(buckets),
        continuation_token,
        owner: object::owner(),
        prefix: input.prefix,
    })
}

pub(super) async fn get_bucket_location(
    call: Call,
    input: dto::GetBucketLocationInput,
) -> S3Result<dto::GetBucketLocationOutput> {
    call.bucket(&input.bucket, Need::See).await?;
    let region = &call.gateway.options.region;
    let location_constraint = (region != FIRST_REGION).then(|| region.clone().into());
    Ok(dto::GetBucketLocationOutput { location_constraint })
}

/// Requester Pays is never enabled.
pub(super) async fn get_bucket_request_payment(
    call: Call,
    input: dto::GetBucketRequestPaymentInput,
) -> S3Result<dto::GetBucketRequestPaymentOutput> {
    call.bucket(&input.bucket, Need::See).await?;
    let payer = dto::Payer::from_static(dto::Payer::BUCKET_OWNER);
    Ok(dto::GetBucketRequestPaymentOutput { payer: Some(payer) })
}

pub(super) async fn get_bucket_versioning(
    call: Call,
    input: dto::GetBucketVersioningInput,
) -> S3Result<dto::GetBucketVersioningOutput> {
    call.gateway.catalog.refresh().await.map_err(translate)?;
    let status = match call.bucket(&input.bucket, Need::See).await?.settings.versioning() {
        Versioning::Off => None,
        Versioning::Enabled => Some(BucketVersioningStatus::ENABLED),
        Versioning::Suspended => Some(BucketVersioningStatus::SUSPENDED),
    };
    Ok(dto::GetBucketVersioningOutput {
        status: status.map(BucketVersioningStatus::from_static),
        mfa_delete: None,
    })
}

pub(super) fn describe_versioning(
    _: &Call,
    input: &dto::PutBucketVersioningInput,
) -> Option<String> {
    input.versioning_configuration.status.as_ref().map(|status| status.as_str().to_owned())
}

pub(super) async fn put_bucket_versioning(
    call: Call,
    input: dto::PutBucketVersioningInput,
) -> S3Result<dto::PutBucketVersioningOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    let catalog = &call.gateway.catalog;
    bucket.require_consensus("Versioning")?;
    let dto::VersioningConfiguration { mfa_delete, status } = input.versioning_configuration;
    require!(
        mfa_delete.is_none_or(|it| it.as_str() == MFADelete::DISABLED),
        NotImplemented,
        "MFA delete is not implemented."
    );
    let versioning = match status.as_ref().map(BucketVersioningStatus::as_str) {
        Some(BucketVersioningStatus::ENABLED) => Versioning::Enabled,
        Some(BucketVersioningStatus::SUSPENDED) => Versioning::Suspended,
        _ => return Err(s3_error!(MalformedXML, "The status must be Enabled or Suspended.")),
    };
    catalog
        .client
        .set_versioning(bucket.keys.name().clone(), versioning)
        .await
        .map_err(translate)?;
    catalog.refresh().await.map_err(translate)?;
    Ok(dto::PutBucketVersioningOutput::default())
}
