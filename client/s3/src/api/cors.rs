//! Cross-origin resource sharing: a bucket's rules, and the headers that they give a browser. They grant no rights.

use bytes::Bytes;
use hyper::{HeaderMap, Method, StatusCode};
use s3s::{S3Result, dto};

use crate::Gateway;
use crate::access::{Call, Need};
use crate::configuration::to_xml;
use crate::error::{custom, require};
use crate::http::{Tracked, header};

const REQUEST_METHOD: &str = "access-control-request-method";

/// Matches a pattern with at most one `*`, ignoring case.
fn matches(pattern: &str, text: &str) -> bool {
    let pattern = pattern.to_ascii_lowercase();
    let text = text.to_ascii_lowercase();
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == text,
    }
}

pub(crate) async fn preflight(
    gateway: &Gateway,
    bucket: &str,
    headers: &HeaderMap,
    tracked: &Tracked,
) -> S3Result<()> {
    let is_whole = headers.contains_key("origin") && headers.contains_key(REQUEST_METHOD);
    require!(
        is_whole,
        InvalidRequest,
        "OPTIONS needs the headers Origin and Access-Control-Request-Method."
    );
    allow(gateway, bucket, &Method::OPTIONS, headers, tracked).await
}

/// Sets the headers of the first rule that allows the request.
pub(crate) async fn allow(
    gateway: &Gateway,
    bucket: &str,
    method: &Method,
    headers: &HeaderMap,
    tracked: &Tracked,
) -> S3Result<()> {
    tracked.set_header(
        "vary",
        "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
    );
    let bucket = gateway.catalog.bucket(bucket).await?;
    let configuration = gateway.catalog.configuration(&bucket).await?;
    let origin = header(headers, "origin").unwrap_or_default();
    let method = header(headers, REQUEST_METHOD).unwrap_or(method.as_str());
    let asked = header(headers, "access-control-request-headers").filter(|it| !it.is_empty());
    let rule = configuration.cors.iter().find(|rule| {
        let allows =
            |name: &str| rule.allowed_headers.iter().flatten().any(|it| matches(it, name.trim()));
        rule.allowed_origins.iter().any(|it| matches(it, origin))
            && rule.allowed_methods.iter().any(|it| it == method)
            && asked.is_none_or(|names| names.split(',').all(allows))
    });
    let rule = rule.ok_or_else(|| {
        custom(
            StatusCode::FORBIDDEN,
            "AccessForbidden",
            "No CORS rule of the bucket allows this request.",
        )
    })?;
    if rule.allowed_origins.iter().any(|it| it == "*") {
        tracked.set_header("access-control-allow-origin", "*");
    } else {
        tracked.set_header("access-control-allow-origin", origin);
        tracked.set_header("access-control-allow-credentials", true);
    }
    tracked.set_header("access-control-allow-methods", rule.allowed_methods.join(", "));
    if let Some(asked) = asked {
        tracked.set_header("access-control-allow-headers", asked);
    }
    if let Some(exposed) = &rule.expose_headers {
        tracked.set_header("access-control-expose-headers", exposed.join(", "));
    }
    if let Some(seconds) = rule.max_age_seconds {
        tracked.set_header("access-control-max-age", seconds);
    }
    Ok(())
}

pub(super) async fn get_bucket_cors(
    call: Call,
    input: dto::GetBucketCorsInput,
) -> S3Result<dto::GetBucketCorsOutput> {
    let bucket = call.current_bucket(&input.bucket, Need::Settings).await?;
    let rules = call.gateway.catalog.read_configuration(&bucket).await?.cors.clone();
    require!(!rules.is_empty(), NoSuchCORSConfiguration, "The bucket has no CORS rules.");
    Ok(dto::GetBucketCorsOutput { cors_rules: Some(rules) })
}

pub(super) async fn put_bucket_cors(
    call: Call,
    input: dto::PutBucketCorsInput,
) -> S3Result<dto::PutBucketCorsOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    let xml = to_xml(&input.cors_configuration)?;
    require!(
        (1..=100).contains(&input.cors_configuration.cors_rules.len()),
        MalformedXML,
        "Give 1 to 100 rules."
    );
    for rule in &input.cors_configuration.cors_rules {
        let are_known = rule
            .allowed_methods
            .iter()
            .all(|it| matches!(&**it, "GET" | "PUT" | "POST" | "DELETE" | "HEAD"));
        require!(are_known, InvalidRequest, "The methods are GET, PUT, POST, DELETE and HEAD.");
        let mut patterns = rule.allowed_origins.iter().chain(rule.allowed_headers.iter().flatten());
        require!(
            patterns.all(|it| it.matches('*').count() < 2),
            InvalidRequest,
            "An origin or header has at most one wildcard."
        );
    }
    call.gateway.catalog.configure(&bucket, |it| it.cors = xml.clone()).await?;
    Ok(dto::PutBucketCorsOutput::default())
}

pub(super) async fn delete_bucket_cors(
    call: Call,
    input: dto::DeleteBucketCorsInput,
) -> S3Result<dto::DeleteBucketCorsOutput> {
    let bucket = call.bucket(&input.bucket, Need::Admin).await?;
    call.gateway.catalog.configure(&bucket, |it| it.cors = Bytes::new()).await?;
    Ok(dto::DeleteBucketCorsOutput::default())
}
