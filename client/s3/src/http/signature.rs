//! Has `s3s` check a request's signature, and takes the request back before `s3s` parses the rest.
//!
//! A request can be corrected only after this check, and `s3s` has no hook for that. But it passes the requests of a custom route on
//! unparsed. So one service has a route that matches everything, and the request then goes to another service without its signature.

use std::sync::{Arc, Mutex};

use hyper::http::Extensions;
use hyper::{HeaderMap, Method, Request, Uri};
use s3s::route::S3Route;
use s3s::{Body, HttpRequest, HttpResponse, S3Request, S3Response, S3Result, s3_error, service};

use super::{Tracked, header, pass, screen};
use crate::catalog::lock;

/// The query parameters by which `s3s` recognises a presigned URL.
const SIGNATURES: [&str; 2] = ["X-Amz-Signature", "Signature"];

/// Receives a request whose signature is valid.
#[derive(Clone, Default)]
struct Slot(Arc<Mutex<Option<S3Request<Body>>>>);

pub(super) struct Intercept;

#[async_trait::async_trait]
impl S3Route for Intercept {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let slot: Slot = request.extensions.remove().expect("`attempt` has added it");
        *lock(&slot.0) = Some(request);
        Ok(S3Response::new(Body::empty()))
    }
}

pub(super) enum Checked {
    /// The request without its signature. Its body is decoded, and fails if it differs from the signed one.
    Valid(HttpRequest),
    Refused(HttpResponse),
}

pub(super) async fn check(
    service: &service::S3Service,
    mut request: HttpRequest,
    bucket_in_path: Option<&str>,
    tracked: &Tracked,
) -> S3Result<Checked> {
    let uri = request.uri().clone();
    let query = screen::query(&uri)?;
    let authorization = header(request.headers(), "authorization");
    let is_presigned = SIGNATURES.iter().any(|name| query.contains_key(*name));
    if authorization.is_none() && !is_presigned {
        return Ok(Checked::Valid(request));
    }
    let is_v2 =
        query.contains_key("Signature") || authorization.is_some_and(|it| it.starts_with("AWS "));
    if is_v2 {
        screen::check_v2_query(&query)?;
    }
    // A V2 signature does not cover the body, which is kept for a second attempt.
    let kept_body = is_v2.then(|| std::mem::take(request.body_mut()));
    let again = bucket_in_path.filter(|_| is_v2).and_then(|bucket| with_slash(&request, bucket));
    let mut checked = attempt(service, request).await?;
    if let (Err(_), Some(again)) = (&checked, again) {
        checked = attempt(service, again).await?;
    }
    let signed = match checked {
        Ok(signed) => signed,
        Err(response) => return Ok(Checked::Refused(response)),
    };
    let mut progress = tracked.lock();
    progress.access_key = signed.credentials.map(|it| it.access_key);
    progress.trailers = signed.trailing_headers;

    let mut request = Request::new(kept_body.unwrap_or(signed.input));
    *request.method_mut() = signed.method;
    *request.headers_mut() = signed.headers;
    request.headers_mut().remove("authorization");
    *request.uri_mut() = if is_presigned { without_signature(&uri, &query)? } else { uri.clone() };
    Ok(Checked::Valid(request))
}

/// Returns the request, or the response with which `s3s` refuses it.
async fn attempt(
    service: &service::S3Service,
    mut request: HttpRequest,
) -> S3Result<Result<S3Request<Body>, HttpResponse>> {
    let slot = Slot::default();
    request.extensions_mut().insert(slot.clone());
    let response = pass(service, request).await?;
    let signed = lock(&slot.0).take();
    Ok(signed.ok_or(response))
}

/// The request with a slash after its bucket. With V2, boto3 signs that slash, but does not send it.
fn with_slash(request: &HttpRequest, bucket: &str) -> Option<HttpRequest> {
    if request.uri().path().strip_prefix('/')? != bucket {
        return None;
    }
    let uri = format!("/{bucket}/?{}", request.uri().query().unwrap_or_default());
    let mut again =
        Request::builder().method(request.method()).uri(uri).body(Body::empty()).ok()?;
    *again.headers_mut() = request.headers().clone();
    Some(again)
}

fn without_signature(uri: &Uri, query: &screen::Query<'_>) -> S3Result<Uri> {
    let others = query.iter().filter(|(name, _)| !SIGNATURES.contains(&name.as_ref()));
    let others = form_urlencoded::Serializer::new(String::new()).extend_pairs(others).finish();
    format!("{}?{others}", uri.path()).parse().map_err(|_| s3_error!(InvalidURI))
}
