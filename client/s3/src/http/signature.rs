//! Has `s3s` check a request's V4 signature, and takes the request back before `s3s` parses the rest.
//!
//! A request can be corrected only after this check, and `s3s` has no hook for that. But it passes the requests of a custom route on
//! unparsed. So one service has a route that matches everything, and the request then goes to another service without its signature.

use std::sync::{Arc, Mutex};

use hyper::header::HeaderName;
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, Request, Uri};
use s3s::route::S3Route;
use s3s::{Body, HttpRequest, HttpResponse, S3Request, S3Response, S3Result, s3_error, service};

use super::{Tracked, header, pass, screen, signature_v2};
use crate::Gateway;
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
        // A request that only explains an error has none.
        if let Some(slot) = request.extensions.remove::<Slot>() {
            *lock(&slot.0) = Some(request);
        }
        Ok(S3Response::new(Body::empty()))
    }
}

pub(super) enum Checked {
    /// The request without its signature. Its body is decoded, and fails if it differs from the signed one.
    Valid(HttpRequest),
    Refused(HttpResponse),
}

pub(super) async fn check(
    gateway: &Arc<Gateway>,
    service: &service::S3Service,
    mut request: HttpRequest,
    tracked: &Tracked,
) -> S3Result<Checked> {
    let uri = request.uri().clone();
    let query = screen::query(&uri)?;
    let authorization = header(request.headers(), "authorization");
    let is_presigned = SIGNATURES.iter().any(|name| query.contains_key(*name));
    if authorization.is_none() && !is_presigned {
        return Ok(Checked::Valid(request));
    }
    if query.contains_key("Signature") || authorization.is_some_and(|it| it.starts_with("AWS ")) {
        let (head, body) = request.into_parts();
        let access_key = signature_v2::check(gateway, &head, &query).await?;
        tracked.lock().access_key = Some(access_key);
        request = Request::from_parts(head, body);
    } else {
        sort_signed_headers(request.headers_mut());
        let of_query = take_headers_of_query(request.headers_mut(), &query);
        let signed = match attempt(service, request).await? {
            Ok(signed) => signed,
            Err(response) => return Ok(Checked::Refused(response)),
        };
        let mut progress = tracked.lock();
        progress.access_key = signed.credentials.map(|it| it.access_key);
        progress.trailers = signed.trailing_headers;
        request = Request::new(signed.input);
        *request.method_mut() = signed.method;
        *request.headers_mut() = signed.headers;
        request.headers_mut().extend(of_query);
    }
    request.headers_mut().remove("authorization");
    *request.uri_mut() = if is_presigned { without_signature(&uri, &query)? } else { uri.clone() };
    Ok(Checked::Valid(request))
}

/// Makes the list in `Authorization` the canonical one, which the signature covers. Some hand-written clients send it in another order.
fn sort_signed_headers(headers: &mut HeaderMap) {
    let text = header(headers, "authorization").unwrap_or_default();
    let Some((head, rest)) = text.split_once("SignedHeaders=") else { return };
    let (list, tail) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
    let mut names = Vec::from_iter(list.split(';').filter(|name| headers.contains_key(*name)));
    names.sort_unstable();
    let sorted = names.join(";");
    if sorted != list
        && let Ok(value) = format!("{head}SignedHeaders={sorted}{tail}").try_into()
    {
        headers.insert("authorization", value);
    }
}

/// Removes the headers that `screen` has copied from a presigned query. The signature covers them there, but `s3s` would refuse them as
/// unsigned.
fn take_headers_of_query(headers: &mut HeaderMap, query: &screen::Query<'_>) -> HeaderMap {
    let mut taken = HeaderMap::new();
    let Some(signed) =
        query.get("X-Amz-SignedHeaders").filter(|_| !headers.contains_key("authorization"))
    else {
        return taken;
    };
    for name in query.keys().filter_map(|name| HeaderName::try_from(&**name).ok()) {
        if name.as_str().starts_with("x-amz-")
            && name != "x-amz-content-sha256"
            && signed.split(';').all(|it| it != name)
            && let Some(value) = headers.remove(&name)
        {
            taken.insert(name, value);
        }
    }
    taken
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

fn without_signature(uri: &Uri, query: &screen::Query<'_>) -> S3Result<Uri> {
    let others = query.iter().filter(|(name, _)| !SIGNATURES.contains(&name.as_ref()));
    let others = form_urlencoded::Serializer::new(String::new()).extend_pairs(others).finish();
    format!("{}?{others}", uri.path()).parse().map_err(|_| s3_error!(InvalidURI))
}
