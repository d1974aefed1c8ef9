//! Stores and shows a bucket's policy and its public access block.
//!
//! Both are part of the bucket's configuration. The bucket's setting `has_policy` is set first, and tells all gateways to read that before
//! they allow a call.

use bytes::Bytes;
use hyper::StatusCode;
use kvorum_protocol::access::S3Role;
use kvorum_protocol::{BucketSettings, Rights};
use s3s::{S3Result, dto, s3_error};

use crate::access::{Call, Need};
use crate::catalog::S3Bucket;
use crate::configuration::{PublicAccessBlock, Stored};
use crate::error::{custom, require, translate};
use crate::limits;
use crate::policy::{self, Effect, Policy, Statement};

async fn owned_bucket(call: &Call, name: &str) -> S3Result<S3Bucket> {
    call.gateway.catalog.confirm_bucket(name).await?;
    let bucket = call.gateway.catalog.bucket(name).await?;
    require!(
        call.allows(&bucket, Need::Own, None).await?,
        AccessDenied,
        "Access Denied: {} needs an access key with read,write,admin on the bucket.",
        call.name
    );
    Ok(bucket)
}

async fn protect(
    call: &Call,
    bucket: &S3Bucket,
    change: impl Fn(&mut Stored) + Sync,
) -> S3Result<()> {
    let catalog = &call.gateway.catalog;
    bucket.require_consensus(&call.name)?;
    if !bucket.settings.has_policy {
        let mark = |held| BucketSettings { has_policy: true, ..held };
        catalog.client.update_bucket(bucket.keys.name().clone(), mark).await.map_err(translate)?;
    }
    catalog.configure(bucket, change).await
}

pub(super) async fn get_bucket_policy(
    call: Call,
    input: dto::GetBucketPolicyInput,
) -> S3Result<dto::GetBucketPolicyOutput> {
    let catalog = &call.gateway.catalog;
    catalog.refresh().await.map_err(translate)?;
    // Tools that inspect a bucket ask for its policy with any key.
    let bucket = match catalog.bucket(&input.bucket).await?.settings.has_policy {
        true => owned_bucket(&call, &input.bucket).await?,
        false => call.bucket(&input.bucket, Need::See).await?,
    };
    let text = match bucket.settings.has_policy {
        true => catalog.read_configuration(&bucket).await?.policy_text.clone(),
        false => Bytes::new(),
    };
    require!(!text.is_empty(), NoSuchBucketPolicy, "The bucket has no policy.");
    Ok(dto::GetBucketPolicyOutput { policy: Some(String::from_utf8_lossy(&text).into_owned()) })
}

pub(super) async fn put_bucket_policy(
    call: Call,
    input: dto::PutBucketPolicyInput,
) -> S3Result<dto::PutBucketPolicyOutput> {
    let bucket = owned_bucket(&call, &input.bucket).await?;
    bucket.require_consensus(&call.name)?;
    let text = Bytes::from(input.policy);
    require!(text.len() <= limits::POLICY_BYTES, MalformedPolicy, "A policy has at most 20 KiB.");
    let parsed = policy::parse(&text, Some(&input.bucket));
    let policy = parsed.map_err(|message| s3_error!(MalformedPolicy, "{message}."))?;
    check_conditions(&policy)?;
    check_principals(&call, &policy).await?;
    if let Some(public) = policy.statements.iter().find(|it| it.is_public()) {
        let block = call.gateway.catalog.read_configuration(&bucket).await?.block;
        require!(
            !block.is_some_and(|it| it.block_public_policy),
            AccessDenied,
            "Statement {} is public, and the bucket has BlockPublicPolicy.",
            public.name
        );
    }
    protect(&call, &bucket, |it| it.policy = text.clone()).await?;
    Ok(dto::PutBucketPolicyOutput::default())
}

fn check_conditions(policy: &Policy) -> S3Result<()> {
    for statement in &policy.statements {
        if let Some(key) = statement.inapplicable_key() {
            return Err(s3_error!(
                MalformedPolicy,
                "Statement {}: none of its actions has the condition key {key}. To select objects, use a pattern in Resource.",
                statement.name
            ));
        }
    }
    Ok(())
}

/// A Deny for a mistyped access key would protect nothing.
async fn check_principals(call: &Call, policy: &Policy) -> S3Result<()> {
    for Statement { name, effect, names_everyone, access_keys, .. } in &policy.statements {
        require!(
            *effect == Effect::Deny || !names_everyone || call.gateway.options.public_acls,
            AccessDenied,
            "Statement {name} allows something to everyone. The operator can permit that with --public-acls."
        );
        for (access_key, position) in access_keys.iter().zip(1..) {
            let token =
                call.gateway.catalog.find(|known| known.tokens.get(access_key).cloned()).await?;
            // The text is not repeated, because it could be a misplaced secret.
            require!(
                token.is_some_and(|it| matches!(it.scope.s3, Some(S3Role::Key { .. }))),
                MalformedPolicy,
                "Statement {name}: Principal {position} does not end in a known access key. kv auth list shows them."
            );
        }
    }
    Ok(())
}

pub(super) async fn delete_bucket_policy(
    call: Call,
    input: dto::DeleteBucketPolicyInput,
) -> S3Result<dto::DeleteBucketPolicyOutput> {
    let bucket = owned_bucket(&call, &input.bucket).await?;
    if bucket.is_consensus() {
        call.gateway.catalog.configure(&bucket, |it| it.policy = Bytes::new()).await?;
    }
    Ok(dto::DeleteBucketPolicyOutput::default())
}

pub(super) async fn get_bucket_policy_status(
    call: Call,
    input: dto::GetBucketPolicyStatusInput,
) -> S3Result<dto::GetBucketPolicyStatusOutput> {
    let bucket = call.current_bucket(&input.bucket, Need::See).await?;
    let configuration = call.gateway.catalog.read_configuration(&bucket).await?;
    let is_public = configuration.public != Rights::NONE
        || configuration.policy.statements.iter().any(Statement::is_public);
    Ok(dto::GetBucketPolicyStatusOutput {
        policy_status: Some(dto::PolicyStatus { is_public: Some(is_public) }),
    })
}

pub(super) async fn get_public_access_block(
    call: Call,
    input: dto::GetPublicAccessBlockInput,
) -> S3Result<dto::GetPublicAccessBlockOutput> {
    let bucket = call.current_bucket(&input.bucket, Need::See).await?;
    let Some(block) = call.gateway.catalog.read_configuration(&bucket).await?.block else {
        let code = "NoSuchPublicAccessBlockConfiguration";
        return Err(custom(StatusCode::NOT_FOUND, code, "The bucket has no public access block."));
    };
    let configuration = dto::PublicAccessBlockConfiguration {
        block_public_acls: Some(block.block_public_acls),
        block_public_policy: Some(block.block_public_policy),
        ignore_public_acls: Some(block.ignore_public_acls),
        restrict_public_buckets: Some(block.restrict_public_buckets),
    };
    Ok(dto::GetPublicAccessBlockOutput { public_access_block_configuration: Some(configuration) })
}

fn requested_block(input: &dto::PutPublicAccessBlockInput) -> PublicAccessBlock {
    let wanted = &input.public_access_block_configuration;
    PublicAccessBlock {
        block_public_acls: wanted.block_public_acls == Some(true),
        ignore_public_acls: wanted.ignore_public_acls == Some(true),
        block_public_policy: wanted.block_public_policy == Some(true),
        restrict_public_buckets: wanted.restrict_public_buckets == Some(true),
    }
}

pub(super) fn describe_block(_: &Call, input: &dto::PutPublicAccessBlockInput) -> Option<String> {
    let block = requested_block(input);
    let flags = [
        (block.block_public_acls, "BlockPublicAcls"),
        (block.ignore_public_acls, "IgnorePublicAcls"),
        (block.block_public_policy, "BlockPublicPolicy"),
        (block.restrict_public_buckets, "RestrictPublicBuckets"),
    ];
    let set = Vec::from_iter(flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name));
    Some(if set.is_empty() { "no flag".to_owned() } else { set.join(", ") })
}

pub(super) async fn put_public_access_block(
    call: Call,
    input: dto::PutPublicAccessBlockInput,
) -> S3Result<dto::PutPublicAccessBlockOutput> {
    let bucket = owned_bucket(&call, &input.bucket).await?;
    let wanted = &input.public_access_block_configuration;
    let flags = [
        wanted.block_public_acls,
        wanted.block_public_policy,
        wanted.ignore_public_acls,
        wanted.restrict_public_buckets,
    ];
    require!(
        flags.iter().any(Option::is_some),
        InvalidRequest,
        "A public access block needs at least one flag."
    );
    let block = requested_block(&input);
    protect(&call, &bucket, |it| it.block = Some(block)).await?;
    Ok(dto::PutPublicAccessBlockOutput::default())
}

pub(super) async fn delete_public_access_block(
    call: Call,
    input: dto::DeletePublicAccessBlockInput,
) -> S3Result<dto::DeletePublicAccessBlockOutput> {
    let bucket = owned_bucket(&call, &input.bucket).await?;
    if bucket.is_consensus() {
        call.gateway.catalog.configure(&bucket, |it| it.block = None).await?;
    }
    Ok(dto::DeletePublicAccessBlockOutput::default())
}
