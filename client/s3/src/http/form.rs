//! POST forms. `s3s` checks their policy, but drops the fields `acl` and `tagging`, and does not replace `${filename}`.
//!
//! So the form is parsed here, and written again with a new boundary. Both parsers then see exactly the same fields.

use std::convert::Infallible;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method};
use memchr::memmem::find;
use percent_encoding::percent_decode_str;
use s3s::dto::StreamingBlob;
use s3s::post_policy::{PostPolicy, PostPolicyCondition};
use s3s::{HttpRequest, HttpResponse, S3Result, s3_error};
use serde_json::{Map, Value};
use url::Url;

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
    let boundary =
        header(request.headers(), "content-type").and_then(|it| parameter(it, "boundary"));
    let parsed = boundary.and_then(|boundary| parse(&body, &boundary));
    let (fields, file) = parsed.ok_or_else(|| {
        s3_error!(
            MalformedPOSTRequest,
            "A form has up to 20 KiB of distinct fields of one line each, and then one field `file`, which must not contain the boundary."
        )
    })?;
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
    head += &format!("{start}\"file\"; filename=\"file\"\r\n\r\n");
    let pieces = [head.into(), file, format!("\r\n--{boundary}--\r\n").into()];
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
    let mut body = BytesMut::with_capacity(length);
    let mut reserved = 0;
    while let Some(bytes) = request.body_mut().next().await {
        let bytes = bytes.map_err(|_| s3_error!(IncompleteBody))?;
        require!(
            body.len() + bytes.len() <= length,
            IncompleteBody,
            "The form is longer than announced."
        );
        while reserved < body.len() + bytes.len() {
            let remaining = needed - reserved;
            let (more, count) = gateway
                .memory
                .reserve_for_form(remaining.min(limits::BUFFER_BYTES), remaining)
                .await?;
            tracked.lock().reserved.add(more);
            reserved += count;
        }
        body.extend_from_slice(&bytes);
    }
    let rest = gateway.memory.reserve(Sender::Unsigned, needed - reserved).await?;
    tracked.lock().reserved.add(rest);
    Ok(body.freeze())
}

/// The fields and the file. As in S3, fields after the file are ignored, but a second file is refused.
fn parse(body: &Bytes, boundary: &str) -> Option<(HeaderMap, Bytes)> {
    let delimiter = format!("\r\n--{boundary}");
    let mut fields = Vec::new();
    let mut at = find(body, &delimiter.as_bytes()[2..])? + delimiter.len() - 2;
    let (filename, file) = loop {
        let start = at + find(&body[at..], b"\r\n\r\n")? + 4;
        if start > limits::FORM_FIELDS_BYTES {
            return None;
        }
        let end = start + find(&body[start..], delimiter.as_bytes())?;
        let disposition = disposition_of(&body[at..])?;
        let name = HeaderName::try_from(parameter(disposition, "name")?).ok()?;
        if name == "file" {
            if !has_only_fields(&body[end..], delimiter.as_bytes()) {
                return None;
            }
            break (file_name(disposition)?, body.slice(start..end));
        }
        fields.push((name, str::from_utf8(&body[start..end]).ok()?));
        at = end + delimiter.len();
    };
    let mut map = HeaderMap::new();
    let filename = filename.rsplit(['/', '\\']).next()?;
    for (name, value) in fields {
        let value = match name.as_str() {
            name if name == "tagging" || name.starts_with("x-ignore-") => {
                value.replace(['\r', '\n'], " ")
            }
            _ => value.replacen(
                "${filename}",
                filename.get(..filename.len().min(limits::KEY_BYTES + 1))?,
                2,
            ),
        };
        let is_repeated = map.insert(name, HeaderValue::try_from(value).ok()?).is_some();
        if is_repeated {
            return None;
        }
    }
    Some((map, file))
}

/// The `Content-Disposition` of the part that follows a delimiter. `None` also if the delimiter's line continues, because it is then content.
fn disposition_of(part: &[u8]) -> Option<&str> {
    let head = &part[..find(part, b"\r\n\r\n")?];
    let mut lines = str::from_utf8(head).ok()?.lines();
    lines.next().filter(|padding| padding.trim().is_empty())?;
    lines.find(|it| it.to_ascii_lowercase().starts_with("content-disposition:"))
}

/// Whether the rest of a form, from the delimiter after its file, has neither another file nor more of that one.
fn has_only_fields(rest: &[u8], delimiter: &[u8]) -> bool {
    let mut rest = &rest[delimiter.len()..];
    while let Some(end) = find(rest, delimiter) {
        let name = disposition_of(&rest[..end]).and_then(|it| parameter(it, "name"));
        if name.is_none_or(|name| name.eq_ignore_ascii_case("file")) {
            return false;
        }
        rest = &rest[end + delimiter.len()..];
    }
    rest.starts_with(b"--") || rest.trim_ascii().is_empty()
}

/// The name of a form's file, which is empty if it has none. `None` if it cannot be decoded.
fn file_name(disposition: &str) -> Option<String> {
    if let Some(plain) = parameter(disposition, "filename") {
        return Some(plain);
    }
    // RFC 8187, as in `UTF-8'en'caf%C3%A9.txt`.
    let Some(extended) = parameter(disposition, "filename*") else { return Some(String::new()) };
    let (charset, rest) = extended.split_once('\'')?;
    let (_language, encoded) = rest.split_once('\'')?;
    let decoded = percent_decode_str(encoded).decode_utf8().ok()?;
    let is_utf8 = charset.eq_ignore_ascii_case("utf-8") || decoded.is_ascii();
    is_utf8.then(|| decoded.into_owned())
}

/// The value of `; name=value` or `; name="value"` in a header.
fn parameter(header: &str, name: &str) -> Option<String> {
    let mut rests = header.match_indices(';').map(|(at, _)| header[at + 1..].trim_start());
    let value = rests.find_map(|rest| {
        let (found, value) = rest.split_once('=')?;
        found.trim_end().eq_ignore_ascii_case(name).then_some(value.trim_start())
    })?;
    match value.strip_prefix('"') {
        Some(quoted) => Some(unquoted(quoted)),
        None => value.split(';').next().map(str::to_owned),
    }
}

/// The text up to the closing quote. Go and curl write a quote as `\"`, but browsers do not escape a backslash, which may come last.
fn unquoted(mut rest: &str) -> String {
    let mut text = String::new();
    while let Some((before, after)) = rest.split_once('"') {
        let ends_parameter =
            after.trim_start().is_empty() || after.starts_with(';') && !after.contains('"');
        match before.strip_suffix('\\') {
            Some(before) if !ends_parameter => text.extend([before, "\""]),
            _ => return text + before,
        }
        rest = after;
    }
    text + rest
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
            "The field {name} must be an absolute URL."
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
    let json = BASE64.decode(policy).unwrap_or_default();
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

/// `s3s` reports an unmet condition as an invalid policy. S3 denies access. S3 also quotes the ETag in a redirect, and gives the
/// object's whole URL.
pub(super) fn correct(mut response: HttpResponse, tracked: &Tracked) -> S3Result<HttpResponse> {
    if let Some(location) = header(response.headers(), "location").and_then(with_quoted_etag) {
        response.headers_mut().insert("location", location);
    }
    if response.status().is_success()
        && let Some(Ok(url)) = tracked.lock().url.as_ref().map(HeaderValue::try_from)
    {
        response.headers_mut().insert("location", url);
    }
    let xml = response.body().bytes().unwrap_or_default();
    if response.status() == hyper::StatusCode::CREATED
        && let Some(url) = tracked.lock().url.clone()
    {
        let xml = String::from_utf8_lossy(&xml);
        let old = format!("<Location>{}<", element(&xml, "Location").unwrap_or_default());
        *response.body_mut() =
            xml.replacen(&old, &format!("<Location>{}<", url.replace('&', "&amp;")), 1).into();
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

#[cfg(test)]
mod tests {
    use super::{file_name, parameter, parse};
    use crate::fuzz::Target;

    const FORM: &str = "--b\r\nContent-Disposition: form-data; name=\"Key\"\r\n\r\na/${filename}\r\n\
        --b\r\nContent-Disposition: form-data; name=file; filename=\"C:\\x;y.txt\"\r\n\r\nhello\r\n--b--\r\n";

    #[test]
    fn a_quote_in_a_file_name_may_be_escaped() {
        let name =
            |quoted: &str| parameter(&format!("form-data; filename={quoted}"), "filename").unwrap();
        assert_eq!(name(r#""a \"b\"""#), r#"a "b""#);
        assert_eq!(name(r#""5\"; disk.txt""#), r#"5"; disk.txt"#);
        assert_eq!(name(r#""folder\""#), r"folder\");
    }

    #[test]
    fn every_spelling_of_a_file_name_is_read_or_refused() {
        let name = |parameter: &str| file_name(&format!("form-data; name=file; {parameter}"));
        assert_eq!(name("FileName = a.txt").as_deref(), Some("a.txt"));
        assert_eq!(name("filename*=utf-8''caf%C3%A9").as_deref(), Some("café"));
        assert_eq!(name("size=1").as_deref(), Some(""));
        assert_eq!(name("filename*=ISO-8859-1''caf%E9"), None);
    }

    #[test]
    fn no_file_or_part_of_one_is_dropped() {
        let followed_by =
            |rest: &str| parse(&FORM.replace("hello", &format!("hello\r\n--b{rest}")).into(), "b");
        let part = |name: &str| format!("\r\nContent-Disposition: form-data; name={name}\r\n\r\n");
        assert_eq!(followed_by(&part("submit")).unwrap().1, "hello");
        for rest in [&part("file"), "-inner\r\nmore", "--\r\nmore"] {
            assert_eq!(followed_by(rest), None, "{rest}");
        }
    }

    #[test]
    fn fuzz_forms() {
        let (fields, file) = parse(&FORM.into(), "b").unwrap();
        assert_eq!((fields["key"].as_bytes(), &file[..]), (&b"a/x;y.txt"[..], &b"hello"[..]));
        Target::new([FORM]).run(|input| {
            let (fields, file) = parse(&input.to_vec().into(), "b")?;
            assert!(!fields.contains_key("file") && !file.windows(5).any(|it| it == b"\r\n--b"));
            Some(())
        });
    }
}
