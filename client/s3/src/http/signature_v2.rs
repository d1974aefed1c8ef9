//! Checks a V2 signature in a header or a query.
//!
//! `s3s` would refuse the dates that clients send with it: `x-amz-date` in HTTP's format, and a `Date` with a numeric zone. `screen` has
//! checked the date already.

use std::sync::Arc;

use hyper::http::request::Parts;
use kvorum_protocol::ContentHash;
use percent_encoding::percent_decode_str;
use s3s::auth::S3Auth;
use s3s::{S3Result, s3_error};
use s3s_sigv2::{AuthorizationV2, Mode, calculate_signature, create_string_to_sign};

use super::{Hooks, header, screen};
use crate::error::require;
use crate::{Gateway, local_ms};

/// Returns the access key. The signature does not cover the body.
pub(super) async fn check(
    gateway: &Arc<Gateway>,
    request: &Parts,
    query: &screen::Query<'_>,
) -> S3Result<String> {
    screen::check_v2_query(&request.method, query)?;
    screen::check_signed_values(&request.headers, |name| name.starts_with("x-amz-"))?;
    let pairs = Vec::from_iter(query.iter().map(|(name, it)| (name.to_string(), it.to_string())));
    let (mode, access_key, signature) = match header(&request.headers, "authorization") {
        Some(text) => {
            let parsed = AuthorizationV2::parse(text).map_err(|_| s3_error!(InvalidArgument))?;
            (Mode::HeaderAuth, parsed.access_key, parsed.signature)
        }
        None => {
            let expires_s = query.get("Expires").and_then(|it| it.parse::<u64>().ok());
            let (Some(access_key), Some(signature), Some(expires_s)) =
                (query.get("AWSAccessKeyId"), query.get("Signature"), expires_s)
            else {
                return Err(s3_error!(
                    InvalidRequest,
                    "The URL needs AWSAccessKeyId, Signature, and Expires in seconds since 1970."
                ));
            };
            require!(
                local_ms() <= expires_s.saturating_mul(1_000),
                AccessDenied,
                "Request has expired"
            );
            (Mode::PresignedUrl, &**access_key, &**signature)
        }
    };
    let secret = Hooks(Arc::clone(gateway)).get_secret_key(access_key).await?;

    // `screen` has refused those that are signed and not UTF-8.
    let texts = request
        .headers
        .iter()
        .filter_map(|(name, value)| Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?)));
    let headers = Vec::from_iter(texts);
    let bucket = header(&request.headers, "host").and_then(|host| gateway.bucket_in(host));
    // Some clients encode the signature twice. Base64 itself has no percent sign.
    let signature = percent_decode_str(signature).decode_utf8_lossy();
    let is_signed_for = |path: &str| {
        let method = request.method.as_str();
        let text =
            create_string_to_sign(mode, method, path, Some(&pairs), &headers, bucket.as_deref());
        is_same_secret(&calculate_signature(secret.expose(), &text), &signature)
    };
    // boto3 signs a slash after the bucket, but does not send it.
    let path = request.uri.path();
    let slashes = percent_decode_str(path).filter(|it| *it == b'/').count();
    let is_only_bucket = bucket.is_none() && path.len() > 1 && slashes == 1;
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
