//! Checks a V2 signature in a header or a query.
//!
//! `s3s` would refuse the dates that clients send with it: `x-amz-date` in HTTP's format, and a `Date` with a numeric zone. `screen` has
//! checked the date already.

use std::sync::Arc;

use hyper::http::request::Parts;
use kvorum_protocol::ContentHash;
use s3s::auth::S3Auth;
use s3s::{S3Result, s3_error};
use s3s_sigv2::{
    AuthorizationV2, Mode, PresignedUrlV2, calculate_signature, create_string_to_sign,
};

use super::{Hooks, header, screen};
use crate::error::require;
use crate::{Gateway, local_ms};

/// Returns the access key. The signature does not cover the body.
pub(super) async fn check(
    gateway: &Arc<Gateway>,
    request: &Parts,
    query: &screen::Query<'_>,
) -> S3Result<String> {
    screen::check_v2_query(query)?;
    let pairs = Vec::from_iter(query.iter().map(|(name, it)| (name.to_string(), it.to_string())));
    let (mode, access_key, signature) = match header(&request.headers, "authorization") {
        Some(text) => {
            let parsed = AuthorizationV2::parse(text).map_err(|_| s3_error!(InvalidArgument))?;
            (Mode::HeaderAuth, parsed.access_key, parsed.signature)
        }
        None => {
            let url = PresignedUrlV2::parse(&pairs).map_err(|_| {
                s3_error!(InvalidRequest, "The URL needs AWSAccessKeyId, Expires and Signature.")
            })?;
            let has_expired = url.expires_time.as_millisecond() < local_ms() as i64;
            require!(!has_expired, AccessDenied, "Request has expired");
            (Mode::PresignedUrl, url.access_key, url.signature)
        }
    };
    let secret = Hooks(Arc::clone(gateway)).get_secret_key(access_key).await?;

    let names = request.headers.keys().map(|name| name.as_str());
    let headers =
        Vec::from_iter(names.filter_map(|name| Some((name, header(&request.headers, name)?))));
    let bucket = header(&request.headers, "host").and_then(|host| gateway.bucket_in(host));
    let is_signed_for = |path: &str| {
        let method = request.method.as_str();
        let text =
            create_string_to_sign(mode, method, path, Some(&pairs), &headers, bucket.as_deref());
        is_same_secret(&calculate_signature(secret.expose(), &text), signature)
    };
    // boto3 signs a slash after the bucket, but does not send it.
    let path = request.uri.path();
    let is_only_bucket = bucket.is_none() && path.len() > 1 && path.matches('/').count() == 1;
    require!(
        is_signed_for(path) || is_only_bucket && is_signed_for(&format!("{path}/")),
        SignatureDoesNotMatch
    );
    Ok(access_key.to_owned())
}

/// Compares hashes, so that the time taken tells nothing about the expected text.
fn is_same_secret(expected: &str, given: &str) -> bool {
    ContentHash::of_piece(expected.as_bytes()) == ContentHash::of_piece(given.as_bytes())
}
