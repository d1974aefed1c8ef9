//! POST forms. `s3s` checks their policy, but drops the fields `acl` and `tagging`, and replaces `${filename}` only in the key.
//!
//! So the form is parsed here, and written again with a new boundary. Both parsers then see exactly the same fields.

use std::convert::Infallible;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method};
use s3s::dto::StreamingBlob;
use s3s::post_policy::{PostPolicy, PostPolicyCondition};
use s3s::{HttpRequest, HttpResponse, S3Result, s3_error};
use serde_json::{Map, Value};
use url::Url;

use super::form_data::Form;
use super::response::element;
use super::{Tracked, header, screen};
use crate::error::require;
use crate::memory::Sender;
use crate::{Gateway, limits};

pub(super) fn is_form(request: &HttpRequest) -> bool {
    let is_multipart = |it: &str| it.to_ascii_lowercase().starts_with("multipart/form-data");
    request.method() == Method::POST
        && header(request.headers(), "content-type").is_some_and(is_multipart)
}

pub(super) async fn normalise(
    gateway: &Arc<Gateway>,
    request: &mut HttpRequest,
    tracked: &Tracked,
) -> S3Result<()> {
    screen::check_form_headers(request.headers())?;
    screen::check_form_query(request.uri())?;
    let length = tracked
        .lock()
        .length
        .ok_or_else(|| s3_error!(MissingContentLength, "A form needs a Content-Length."))?
        as usize;
    require!(
        length <= limits::BUFFERED_BYTES + limits::FORM_FIELDS_BYTES,
        EntityTooLarge,
        "A form's file has at most 16 MiB. Use a presigned PUT."
    );
    let body = read(gateway, request, length, tracked).await?;
    let content_type = header(request.headers(), "content-type").unwrap_or_default();
    let Form { fields, filename, file } = Form::parse(&body, content_type)?;
    let fields = as_headers(fields, filename.as_deref())?;
    screen::check_form_fields(&fields)?;
    check_policy(&fields)?;
    check_redirect(&fields)?;

    let boundary = format!("{:032x}", rand::random::<u128>());
    let start = format!("--{boundary}\r\nContent-Disposition: form-data; name=");
    let mut head = String::new();
    for name in fields.keys() {
        let value = header(&fields, name.as_str()).unwrap_or_default();
        head += &format!("{start}\"{name}\"\r\n\r\n{value}\r\n");
    }
    // With this name, `s3s` changes no key that still has the variable, because the file's own name has it.
    head += &format!("{start}\"file\"; filename=\"${{filename}}\"\r\n\r\n");
    let pieces = [head.into(), file, format!("\r\n--{boundary}--\r\n").into()];
    let length: usize = pieces.iter().map(Bytes::len).sum();
    request.headers_mut().insert(CONTENT_LENGTH, length.into());
    *request.body_mut() =
        StreamingBlob::wrap(stream::iter(pieces.map(Ok::<Bytes, Infallible>))).into();
    let content_type = format!("multipart/form-data; boundary={boundary}");
    request.headers_mut().insert(CONTENT_TYPE, content_type.try_into().expect("it is ASCII"));
    let mut progress = tracked.lock();
    progress.is_form = true;
    progress.request_headers = fields;
    Ok(())
}

/// Reads the body, and reserves its memory as it arrives.
async fn read(
    gateway: &Gateway,
    request: &mut HttpRequest,
    length: usize,
    tracked: &Tracked,
) -> S3Result<Bytes> {
    // Storing the file takes the memory of a put.
    let needed = length + length.min(limits::TRANSFER_BYTES);
    let mut body = Vec::new();
    let mut reserved = 0;
    while let Some(bytes) = request.body_mut().next().await {
        let bytes = bytes.map_err(|_| s3_error!(IncompleteBody))?;
        require!(
            body.len() + bytes.len() <= length,
            IncompleteBody,
            "The form is longer than announced."
        );
        // With huge pages, even unused capacity takes memory. So it grows with the bytes that have arrived.
        let capacity = (body.len() + bytes.len()).next_power_of_two().min(length);
        while reserved < capacity {
            let remaining = needed - reserved;
            let (more, count) = gateway
                .memory
                .reserve_for_form(remaining.min(limits::BUFFER_BYTES), remaining)
                .await?;
            tracked.lock().reserved.add(more);
            reserved += count;
        }
        body.reserve_exact(capacity - body.len());
        body.extend_from_slice(&bytes);
    }
    let rest = gateway.memory.reserve(Sender::Unsigned, needed - reserved).await?;
    tracked.lock().reserved.add(rest);
    Ok(body.into())
}

/// Replaces `${filename}` in the fields, and refuses those that cannot be a header.
fn as_headers(fields: Vec<(HeaderName, &str)>, filename: Option<&str>) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in fields {
        let may_have_lines = name == "tagging" || name.as_str().starts_with("x-ignore-");
        let value = if may_have_lines {
            value.replace(['\r', '\n'], " ")
        } else {
            require!(
                filename.is_some() || !value.contains("${filename}"),
                MalformedPOSTRequest,
                "The file's name cannot be decoded. Send it in UTF-8, as filename or filename*."
            );
            // Each one multiplies the memory that a long name takes.
            require!(
                value.matches("${filename}").count() <= 2,
                MalformedPOSTRequest,
                "The field {name} names the file more than twice."
            );
            value.replace("${filename}", filename.unwrap_or_default())
        };
        let value = HeaderValue::try_from(value.into_bytes()).map_err(|_| {
            s3_error!(
                MalformedPOSTRequest,
                "The field {name} has a line break or another control character."
            )
        })?;
        let is_repeated = headers.insert(&name, value).is_some();
        require!(!is_repeated, MalformedPOSTRequest, "The form has the field {name} twice.");
    }
    Ok(headers)
}

/// `s3s` would refuse the URL only after the object has been stored.
fn check_redirect(fields: &HeaderMap) -> S3Result<()> {
    let is_absolute = |url: &str| {
        !url.contains(char::is_control) && Url::parse(url).is_ok_and(|it| it.has_host())
    };
    for name in ["success_action_redirect", "redirect"] {
        require!(
            header(fields, name).is_none_or(is_absolute),
            InvalidArgument,
            "The field {name} must be an absolute URL. Write an international host name as xn--."
        );
    }
    Ok(())
}

/// A policy without a condition on the bucket would be valid for every bucket of its signer.
fn check_policy(fields: &HeaderMap) -> S3Result<()> {
    let Some(policy) = header(fields, "policy") else { return Ok(()) };
    require!(
        fields.contains_key("signature") || fields.contains_key("x-amz-signature"),
        InvalidArgument,
        "The form has a policy but no signature."
    );
    check_members(policy)?;
    let policy = PostPolicy::from_base64(policy)
        .map_err(|error| s3_error!(InvalidPolicyDocument, "The policy is invalid: {error}"))?;
    let names_bucket = policy.conditions.iter().any(|it| match it {
        PostPolicyCondition::Eq { field, .. } | PostPolicyCondition::StartsWith { field, .. } => {
            field == "bucket"
        }
        PostPolicyCondition::ContentLengthRange { .. } => false,
    });
    require!(names_bucket, AccessDenied, "The policy has no condition on the bucket.");
    // A browser uses the last type of a list, and `s3s` checks only the first.
    let types = header(fields, "content-type").unwrap_or_default().split(',');
    for condition in &policy.conditions {
        if let PostPolicyCondition::StartsWith { field, prefix } = condition
            && field.eq_ignore_ascii_case("content-type")
        {
            require!(
                types.clone().all(|it| it.trim_start().starts_with(prefix.as_str())),
                AccessDenied,
                "The policy allows only content types that begin with {prefix}."
            );
        }
    }
    Ok(())
}

/// `s3s` ignores unknown members of a policy, so a condition outside of `conditions` would not hold. It reports any other fault itself.
fn check_members(policy: &str) -> S3Result<()> {
    let json = BASE64
        .decode(policy)
        .map_err(|_| s3_error!(InvalidPolicyDocument, "The policy is not base64 with padding."))?;
    let members: Map<String, Value> = serde_json::from_slice(&json).unwrap_or_default();
    for name in members.keys() {
        require!(
            name == "expiration" || name == "conditions",
            InvalidPolicyDocument,
            "A policy has only the members expiration and conditions, not {name}."
        );
    }
    Ok(())
}

/// `s3s` reports an unmet condition as an invalid policy. S3 denies access. S3 also quotes the ETag, and gives the object's whole URL.
pub(super) fn correct(mut response: HttpResponse, tracked: &Tracked) -> S3Result<HttpResponse> {
    if let Some(location) = header(response.headers(), "location").and_then(with_quoted_etag) {
        response.headers_mut().insert("location", location);
    }
    if response.status().is_success()
        && let Some(Ok(url)) =
            tracked.lock().url.as_ref().map(|url| HeaderValue::from_bytes(url.as_bytes()))
    {
        response.headers_mut().insert("location", url);
    }
    let xml = response.body().bytes().unwrap_or_default();
    if response.status() == hyper::StatusCode::CREATED
        && let Some(url) = tracked.lock().url.clone()
    {
        let xml = String::from_utf8_lossy(&xml);
        let old = format!("<Location>{}<", element(&xml, "Location").unwrap_or_default());
        let xml = xml.replacen(&old, &format!("<Location>{}<", url.replace('&', "&amp;")), 1);
        *response.body_mut() =
            xml.replace("<ETag>", "<ETag>\"").replace("</ETag>", "\"</ETag>").into();
    }
    let message =
        str::from_utf8(&xml).ok().and_then(|xml| element(xml, "Message")).unwrap_or_default();
    let is_unmet = message.starts_with("Policy condition")
        || message.to_ascii_lowercase().starts_with("bucket");
    require!(
        !is_unmet || response.status() != hyper::StatusCode::BAD_REQUEST,
        AccessDenied,
        "{}",
        message.replace("&apos;", "'")
    );
    Ok(response)
}

fn with_quoted_etag(location: &str) -> Option<HeaderValue> {
    let (url, rest) = location.rsplit_once("&etag=")?;
    let (etag, rest) = rest.split_at_checked(32)?;
    format!("{url}&etag=%22{etag}%22{rest}").try_into().ok()
}
