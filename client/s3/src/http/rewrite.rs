//! Puts an authenticated request into a form that `s3s` reads as Amazon reads the original.

use futures_util::StreamExt;
use hyper::header::{CONTENT_LENGTH, HeaderValue, RANGE};
use hyper::{HeaderMap, Method};
use percent_encoding::{CONTROLS, percent_decode_str, percent_encode};
use s3s::dto::Range;
use s3s::{HttpRequest, S3Result, TrailingHeaders, s3_error};

use super::{Tracked, check_document_length, header, screen};
use crate::checksum::Verifier;
use crate::error::body_error;
use crate::planted::Planted;
use crate::xml::schema::{self, Element};
use crate::{Gateway, limits, object, xml};

/// `s3s` refuses these unless they are in the one form that it knows. `api` reads the originals.
const CONDITIONS: [&str; 8] = [
    "if-match",
    "if-none-match",
    "if-modified-since",
    "if-unmodified-since",
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-modified-since",
    "x-amz-copy-source-if-unmodified-since",
];

pub(super) async fn request(
    gateway: &Gateway,
    request: &mut HttpRequest,
    tracked: &Tracked,
) -> S3Result<()> {
    tracked.lock().request_headers = request.headers().clone();
    if tracked.lock().length != Some(0)
        && let Some(root) = document_of(gateway, request)?
        && !(Planted::LifecycleNotRewritten.is_armed() && root.name == schema::LIFECYCLE.name)
        && !(Planted::DeleteNotRewritten.is_armed() && root.name == schema::DELETE.name)
    {
        Box::pin(rewrite_document(gateway, request, root, tracked)).await?;
    }
    lower_fetch_owner(request)?;
    let headers = request.headers_mut();
    for name in CONDITIONS.into_iter().chain(object::CONTENT_HEADERS).chain(["content-type"]) {
        headers.remove(name);
    }
    let metadata = headers.keys().filter(|name| name.as_str().starts_with(object::METADATA));
    for name in Vec::from_iter(metadata.cloned()) {
        headers.remove(name);
    }
    // RFC 9110 allows ignoring a range, and S3 ignores those that it does not support.
    if header(headers, "range").is_none_or(|it| Range::parse(it).is_err()) {
        headers.remove(RANGE);
    }
    if let Some(source) = headers.get_mut("x-amz-copy-source")
        && !Planted::PlusKept.is_armed()
    {
        *source = copy_source(source);
    }
    Ok(())
}

/// Older releases of boto3 write this flag as `True` or `False`.
fn lower_fetch_owner(request: &mut HttpRequest) -> S3Result<()> {
    let is_flag = |parameter: &str| parameter.starts_with("fetch-owner=");
    let uri = request.uri();
    let parameters = uri.query().unwrap_or_default().split('&');
    if !parameters.clone().any(is_flag) {
        return Ok(());
    }
    let lower = |it: &str| if is_flag(it) { it.to_ascii_lowercase() } else { it.to_owned() };
    let query = Vec::from_iter(parameters.map(lower)).join("&");
    let lowered = format!("{}?{query}", uri.path());
    *request.uri_mut() = lowered.parse().map_err(|_| s3_error!(InvalidURI))?;
    Ok(())
}

/// In a copy's source a plus is a space, as in a query.
fn copy_source(source: &HeaderValue) -> HeaderValue {
    let ascii = percent_encode(source.as_bytes(), CONTROLS).to_string();
    ascii.replace('+', "%20").try_into().expect("it is printable ASCII")
}

/// The kind of XML that the request's body must be. `None` for an object's bytes, and for calls that are not implemented.
fn document_of(gateway: &Gateway, request: &HttpRequest) -> S3Result<Option<&'static Element>> {
    let query = screen::query(request.uri())?;
    // Beside a key, the name of a bucket's subresource is an application's own parameter.
    let has_key = has_key(gateway, request);
    let documents: &[(&str, &Element)] = match *request.method() {
        Method::POST if has_key => &[("uploadId", &schema::COMPLETE)],
        Method::POST => &[("delete", &schema::DELETE)],
        Method::PUT if has_key => &[
            ("acl", &schema::ACL),
            ("legal-hold", &schema::LEGAL_HOLD),
            ("retention", &schema::RETENTION),
            ("tagging", &schema::TAGGING),
        ],
        Method::PUT => &[
            ("acl", &schema::ACL),
            ("cors", &schema::CORS),
            ("encryption", &schema::ENCRYPTION),
            ("lifecycle", &schema::LIFECYCLE),
            ("object-lock", &schema::OBJECT_LOCK),
            ("policy", &schema::POLICY),
            ("publicAccessBlock", &schema::PUBLIC_ACCESS_BLOCK),
            ("tagging", &schema::TAGGING),
            ("versioning", &schema::VERSIONING),
        ],
        _ => return Ok(None),
    };
    if let Some((_, root)) = documents.iter().find(|(name, _)| query.contains_key(*name)) {
        return Ok(Some(root));
    }
    let creates_bucket = request.method() == Method::PUT
        && !has_key
        && query.keys().all(|name| screen::is_neutral(name));
    Ok(creates_bucket.then_some(&schema::CREATE_BUCKET))
}

fn has_key(gateway: &Gateway, request: &HttpRequest) -> bool {
    let path = percent_decode_str(request.uri().path()).decode_utf8_lossy();
    let is_in_host =
        header(request.headers(), "host").and_then(|it| gateway.bucket_in(it)).is_some();
    let key = if is_in_host {
        path.split_once('/').map(|(_, key)| key)
    } else {
        path.splitn(3, '/').nth(2)
    };
    key.is_some_and(|key| !key.is_empty())
}

async fn rewrite_document(
    gateway: &Gateway,
    request: &mut HttpRequest,
    root: &'static Element,
    tracked: &Tracked,
) -> S3Result<()> {
    let length = tracked.lock().length.map_or(limits::TRANSFER_BYTES, |it| it as usize);
    let sender = tracked.lock().sender();
    let reserved = gateway.memory.reserve(sender, check_document_length(length)?).await?;
    tracked.lock().reserved.add(reserved);

    // The checksum headers of CompleteMultipartUpload describe the object.
    let describes_object = screen::query(request.uri())?.contains_key("uploadId");
    let announced =
        request.headers().iter().filter(|(name, _)| !describes_object || *name == "content-md5");
    let announced = HeaderMap::from_iter(announced.map(|(name, it)| (name.clone(), it.clone())));
    let mut verifier = Verifier::new(&announced, None)?;
    // A vector that doubles would take more than is reserved.
    let mut bytes = Vec::with_capacity(length);
    while let Some(piece) = request.body_mut().next().await {
        let piece = piece.map_err(|error| body_error(&error.to_string()))?;
        check_document_length(bytes.len() + piece.len())?;
        bytes.extend_from_slice(&piece);
    }
    verifier.update(&bytes);
    let trailers = tracked.lock().trailers.as_ref().and_then(TrailingHeaders::take);
    verifier.finish(trailers.filter(|_| !describes_object))?;

    let document = match root.name {
        _ if bytes.is_empty() => String::new(),
        name if name == schema::POLICY.name => String::from_utf8(bytes)
            .map_err(|_| s3_error!(MalformedPolicy, "The policy is not UTF-8."))?,
        _ => xml::normalise(&bytes, root)?,
    };
    let mut progress = tracked.lock();
    progress.is_read = true;
    // CreateBucket stores its tags as PutBucketTagging does. In the rewritten document, every `<` begins a tag.
    let tags = document.split_once("<Tags>").and_then(|(_, rest)| rest.split_once("</Tags>"));
    progress.bucket_tags =
        tags.map(|(tags, _)| format!("<Tagging><TagSet>{tags}</TagSet></Tagging>"));
    request.headers_mut().insert(CONTENT_LENGTH, document.len().into());
    *request.body_mut() = document.into();
    Ok(())
}
