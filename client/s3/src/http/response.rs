//! Completes the responses of `s3s`, and keeps the connection of a long copy alive.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::Frame;
use hyper::header::{CONTENT_RANGE, CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use s3s::{Body, HttpResponse, S3Error, S3ErrorCode, S3Result};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::order::in_amazons_order;
use super::{Arrival, Progress};
use crate::api::encryption;
use crate::error::without_controls;
use crate::memory::{attach, too_busy};
use crate::user_agent::UserAgent;
use crate::xml::is_forbidden;
use crate::{Gateway, limits};

const DECLARATION: &str = r#"<?xml version="1.0" encoding="UTF-8"?>"#;

const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";

/// Returns the response with its error's code.
pub(super) fn complete(
    gateway: &Gateway,
    result: S3Result<HttpResponse>,
    progress: &mut Progress,
    arrival: &Arrival,
) -> (HttpResponse, Option<String>) {
    let of_error =
        |error: S3Error| without_controls(error).to_http_response().expect("an error is XML");
    let mut response = result.unwrap_or_else(of_error);
    if let Some(document) = progress.document.take().filter(|_| response.status().is_success()) {
        *response.body_mut() = document.into();
    }
    let is_object = progress.call.as_deref() == Some("GetObject") && response.status().is_success();
    let mut code = None;
    if !is_object {
        // A slow reader keeps a listing in memory. Only a request that has changed nothing can be refused now.
        let length = response.body().bytes().map_or(0, |it| it.len());
        match gateway.memory.try_reserve(progress.sender(), length) {
            Some(reserved) => progress.reserved.add(reserved),
            None if arrival.method.is_safe() => response = of_error(too_busy()),
            None => {}
        }
        if let Some(xml) = interleaved(&response, &progress.listed_markers) {
            *response.body_mut() = xml.into();
        }
        if let Some(xml) = reordered(&response, progress.call.as_deref()) {
            *response.body_mut() = xml.into();
        }
        code = correct_xml(&mut response, progress, &arrival.id, &gateway.options.region);
        if let Some(bytes) = response.body().bytes().filter(|it| it.len() > limits::UNCOUNTED_BYTES)
        {
            *response.body_mut() = attach(std::mem::take(&mut progress.reserved), bytes).into();
        }
    }
    if response.status().is_success() || response.status() == StatusCode::NOT_MODIFIED {
        for (name, value) in &progress.object_headers {
            // The request may have overridden it.
            response.headers_mut().entry(name).or_insert(value.clone());
        }
    }
    let has_object =
        |call| encryption::is_taken_by(call) || matches!(call, "GetObject" | "HeadObject");
    if gateway.catalog.is_encrypted()
        && response.status().is_success()
        && progress.call.as_deref().is_some_and(has_object)
    {
        response
            .headers_mut()
            .insert(encryption::HEADER, HeaderValue::from_static(encryption::AES256));
    }
    response.headers_mut().extend(std::mem::take(&mut progress.headers));
    if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    // Amazon's model, which `s3s` follows, differs here from Amazon's answer. minio-js accepts only the model's.
    if response.status() == StatusCode::OK
        && progress.call.as_deref() == Some("PutBucketTagging")
        && arrival.user_agent != UserAgent::MinioJs
    {
        *response.status_mut() = StatusCode::NO_CONTENT;
    }
    (response, code)
}

/// A listing of versions in its true order. `s3s` writes all delete markers first, but clients group the adjacent entries of a key.
fn interleaved(response: &HttpResponse, listed_markers: &[bool]) -> Option<String> {
    if !listed_markers.contains(&true) {
        return None;
    }
    let bytes = response.body().bytes()?;
    let (head, markers, rest) = split_at_elements(str::from_utf8(&bytes).ok()?, "DeleteMarker")?;
    let (middle, versions, tail) = split_at_elements(rest, "Version")?;
    let mut markers = markers.split_inclusive("</DeleteMarker>");
    let mut versions = versions.split_inclusive("</Version>");
    let mut xml = format!("{head}{middle}");
    for is_marker in listed_markers {
        xml += if *is_marker { markers.next()? } else { versions.next()? };
    }
    Some(xml + tail)
}

/// The answers that JetS3t and ZS3 read in sequence.
fn reordered(response: &HttpResponse, call: Option<&str>) -> Option<String> {
    let call = call.filter(|_| response.status().is_success())?;
    let others =
        ["DeleteObjects", "GetBucketAcl", "GetObjectAcl", "GetBucketLifecycleConfiguration"];
    if !call.starts_with("List") && !others.contains(&call) {
        return None;
    }
    in_amazons_order(str::from_utf8(&response.body().bytes()?).ok()?)
}

/// What precedes a run of elements with this name, the run, and what follows it.
fn split_at_elements<'a>(xml: &'a str, name: &str) -> Option<(&'a str, &'a str, &'a str)> {
    let end_tag = format!("</{name}>");
    let start = xml.find(&format!("<{name}>"))?;
    let end = xml.rfind(&end_tag)? + end_tag.len();
    Some((&xml[..start], &xml[start..end], &xml[end..]))
}

/// The calls whose answers name only keys that the client knows.
const REPEAT_KEYS: [&str; 5] = [
    "CompleteMultipartUpload",
    "CreateMultipartUpload",
    "DeleteObjects",
    "ListParts",
    "PostObject",
];

/// Strict parsers refuse the characters that XML forbids even as references. So they are replaced where an answer only `repeats_key`.
fn escape_controls(xml: &str, repeats_key: bool) -> String {
    let mut escaped = String::with_capacity(xml.len());
    for character in xml.chars() {
        if repeats_key && is_forbidden(character) {
            escaped.push(char::REPLACEMENT_CHARACTER);
        } else if character < ' ' {
            escaped += &format!("&#x{:x};", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Escapes the control characters in an XML body, and adds S3's further elements to an error. Returns the error's code.
fn correct_xml(
    response: &mut HttpResponse,
    progress: &Progress,
    id: &str,
    region: &str,
) -> Option<String> {
    if response.status() == StatusCode::NOT_MODIFIED {
        *response.body_mut() = Body::empty();
        response.headers_mut().remove(CONTENT_TYPE);
    }
    let bytes = response.body().bytes()?;
    let is_error = !response.status().is_success();
    if !is_error && progress.call.as_deref() == Some("GetBucketPolicy") {
        // This body is JSON.
        return None;
    }
    if !is_error && progress.call.as_deref() == Some("GetObjectAttributes") {
        // Only this call has an ETag without quotes.
        let xml = String::from_utf8_lossy(&bytes)
            .replace("<ETag>\"", "<ETag>")
            .replace("\"</ETag>", "</ETag>");
        *response.body_mut() = xml.into();
    }
    if !is_error && matches!(progress.call.as_deref(), Some("CopyObject" | "UploadPartCopy")) {
        // `s3s` omits the namespace of these two results, and some clients require it.
        let root_end = format!(r#"Result xmlns="{NAMESPACE}">"#);
        let xml = String::from_utf8_lossy(&bytes).replacen("Result>", &root_end, 1);
        *response.body_mut() = xml.into();
    }
    let repeats_key =
        is_error || progress.call.as_deref().is_some_and(|it| REPEAT_KEYS.contains(&it));
    if !repeats_key && bytes.iter().all(|byte| *byte >= b' ') {
        return None;
    }
    let mut xml = escape_controls(&String::from_utf8_lossy(&bytes), repeats_key);
    if is_error
        && element(&xml, "Message").is_some_and(|it| it.starts_with("invalid credential region"))
    {
        // s3cmd signs for the region `US` until it gets this answer.
        let code = format!("<Code>AuthorizationHeaderMalformed</Code><Region>{region}</Region>");
        xml = xml.replace("<Code>InvalidRequest</Code>", &code);
    }
    let code = element(&xml, "Code").filter(|_| is_error).map(str::to_owned);
    if let Some(code) = &code {
        let mut further = String::new();
        if let Some(message) = own_message(code)
            && let Some(given) = element(&xml, "Message").filter(|it| is_default_message(code, it))
        {
            xml = xml.replacen(given, message, 1);
        }
        if let Some(condition) = progress.failed_condition {
            further += &format!("<Condition>{condition}</Condition>");
        }
        // The AWS Common Runtime asks for a range first, and recognises an empty object by this element.
        if let Some(size) = size_of_unsatisfied_range(progress) {
            further += &format!("<ActualObjectSize>{size}</ActualObjectSize>");
        }
        xml = xml.replace("</Error>", &format!("{further}<RequestId>{id}</RequestId></Error>"));
    }
    *response.body_mut() = xml.into();
    code
}

/// The object's size, if the request's range begins beyond it.
fn size_of_unsatisfied_range(progress: &Progress) -> Option<&str> {
    super::header(&progress.headers, "content-range")?.strip_prefix("bytes */")
}

/// Whether `s3s` has added this escaped text to an error that had none.
fn is_default_message(code: &str, escaped: &str) -> bool {
    let message = escaped.replace("&apos;", "'").replace("&quot;", "\"");
    S3ErrorCode::from_bytes(code.as_bytes())
        .is_some_and(|it| it.default_message() == Some(&message))
}

/// For the errors whose default message does not say what to do.
fn own_message(code: &str) -> Option<&'static str> {
    Some(match code {
        "MalformedXML" => "The XML is invalid: an ETag or a grantee cannot be read.",
        "MissingRequestBodyError" => "This call needs an XML body.",
        "SignatureDoesNotMatch" => {
            "The signature is wrong. Check the secret key, and that no proxy changes the request."
        }
        "InvalidBucketName" => {
            "A bucket name has 3 to 63 lowercase letters, digits, hyphens and dots."
        }
        "InvalidURI" => "The path is not percent-encoded UTF-8.",
        "KeyTooLongError" => "A key has at most 1,024 bytes.",
        _ => return None,
    })
}

/// The text of an element in an error that `s3s` has written.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    xml.split_once(&format!("<{name}>"))?.1.split('<').next()
}

type Work = Pin<Box<dyn Future<Output = HttpResponse> + Send>>;

/// Answers 200 now, and sends blanks until the result of `work` can follow. SDKs expect that of a copy.
///
/// A move deletes its source unless it notices that the copy has failed. So a failure is reported in two ways. The error document is for
/// clients behind a proxy that completes a broken answer. The connection is then broken off, for clients that do not read the document.
/// Only the SDK for JavaScript gets Amazon's complete answer, because it would wait for the rest of a broken one for ever.
pub(super) fn keep_alive(
    mut headers: HeaderMap,
    work: Work,
    user_agent: UserAgent,
) -> HttpResponse {
    let mut ticks = interval(limits::KEEP_ALIVE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut response = HttpResponse::new(Body::http_body_unsync(Blanks {
        work: Some(work),
        ticks,
        has_begun: false,
        has_failed: false,
        completes_errors: user_agent == UserAgent::AwsJs,
    }));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    *response.headers_mut() = headers;
    response
}

/// The error after a status of 200. Some clients look only for the code `InternalError` there, so the real one is in the message.
/// The document lacks its end, because minio-go takes any whole one for a result.
fn late_error(document: &[u8]) -> String {
    let document = String::from_utf8_lossy(document);
    let code = element(&document, "Code").unwrap_or_default();
    let message = element(&document, "Message").unwrap_or_default();
    format!("<Error><Code>InternalError</Code><Message>{code}: {message}</Message>")
}

struct Blanks {
    /// `None` once its document is sent.
    work: Option<Work>,
    ticks: Interval,
    has_begun: bool,
    has_failed: bool,
    completes_errors: bool,
}

impl hyper::body::Body for Blanks {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = |bytes| Some(Ok(Frame::data(bytes)));
        // Nothing may precede the declaration.
        if !std::mem::replace(&mut self.has_begun, true) {
            return Poll::Ready(frame(DECLARATION.into()));
        }
        if self.has_failed {
            // The pause lets `hyper` send the document, which it would drop with the error.
            ready!(self.ticks.poll_tick(context));
            return Poll::Ready(Some(Err(io::Error::other("the copy has failed"))));
        }
        let Some(work) = &mut self.work else { return Poll::Ready(None) };
        if let Poll::Ready(response) = work.as_mut().poll(context) {
            self.work = None;
            let document = response.body().bytes().unwrap_or_default();
            if !response.status().is_success() && self.completes_errors {
                return Poll::Ready(frame((late_error(&document) + "</Error>").into()));
            }
            if !response.status().is_success() {
                self.has_failed = true;
                self.ticks.reset();
                return Poll::Ready(frame(late_error(&document).into()));
            }
            let rest = document.strip_prefix(DECLARATION.as_bytes()).unwrap_or(&document);
            return Poll::Ready(frame(document.slice_ref(rest)));
        }
        self.ticks.poll_tick(context).map(|_| frame("\n".into()))
    }
}
