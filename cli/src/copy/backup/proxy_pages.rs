//! Turns a proxy's page with the status 200 into a failed request, which is then repeated.
//!
//! The library would take a login or maintenance page for an empty listing, a completed delete, or the contents of a file.

use async_trait::async_trait;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderValue};
use hyper::{HeaderMap, Method};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

use crate::copy::backup::credentials::WORD_BYTES;
use crate::copy::backup::store_error::element_text;

/// How much of a body is searched for its root element.
const HEAD_BYTES: usize = 1_024;

const SECRET_HEADERS: [&str; 3] =
    ["authorization", "x-amz-security-token", "x-amz-server-side-encryption-customer-key"];
const SHORTEST_SECRET_BYTES: usize = 8;

#[derive(Debug, thiserror::Error)]
#[error(
    "the answer is not an S3 store's. Check that AWS_ENDPOINT_URL names the store itself, and no proxy that asks for a login"
)]
struct ProxyPage;

#[derive(Debug, thiserror::Error)]
#[error("the answer is not a metadata service's. Check AWS_METADATA_ENDPOINT")]
struct UnexpectedMetadata;

#[derive(Debug, thiserror::Error)]
#[error(
    "a listing does not advance: the store, or a proxy that caches, returns the same page again"
)]
struct RepeatedPage;

/// Makes the library's usual HTTP clients, with this check.
#[derive(Debug)]
pub(super) struct CheckingConnector;

impl HttpConnector for CheckingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(CheckingClient(client)))
    }
}

#[derive(Debug)]
struct CheckingClient(HttpClient);

#[async_trait]
impl HttpService for CheckingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let token = if is_listing { continuation_token(request.uri()) } else { None };
        // A request for credentials is not signed.
        let is_read =
            request.method() == Method::GET && request.headers().contains_key("x-amz-date");
        let is_delete = request.method() == Method::DELETE;
        let path = request.uri().path();
        let asks_for_token = request.method() == Method::PUT && path.ends_with("api/token");
        let asks_for_word = !request.headers().contains_key("x-amz-date")
            && (asks_for_token || path.ends_with("security-credentials/"));
        let secrets = SECRET_HEADERS.map(|name| request.headers().get(name).cloned());
        let mut response = self.0.execute(with_token_in_body(request)).await?;
        if !response.status().is_success() {
            return with_quotable_body(response, &secrets).await;
        }
        if is_read {
            remove_unused_headers(response.headers_mut());
        }
        if asks_for_word {
            return with_one_word(response).await;
        }
        let content_type = response.headers().get(CONTENT_TYPE);
        let may_be_html = content_type.is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        let lacks_etag = is_read && !response.headers().contains_key(ETAG);
        let lacks_length = is_read && !response.headers().contains_key(CONTENT_LENGTH);
        let needs_body = is_listing || is_delete || may_be_html || lacks_etag || lacks_length;
        if !needs_body {
            return Ok(response);
        }
        // Some stores label all their answers as HTML, so the body decides.
        let (mut parts, body) = response.into_parts();
        let body = body.bytes().await?;
        let head = String::from_utf8_lossy(&body[..body.len().min(HEAD_BYTES)]);
        // A backup's files are compressed, so none is text.
        let is_text = !body.is_empty() && !body.contains(&0) && str::from_utf8(&body).is_ok();
        let is_page = if is_listing {
            !head.contains("<List") || head.contains("<ListAllMyBuckets")
        } else if is_delete {
            !body.trim_ascii().is_empty()
        } else {
            is_html(&head) || lacks_etag && is_text
        };
        if is_page {
            return Err(HttpError::new(HttpErrorKind::Decode, ProxyPage));
        }
        if token.is_some() && next_token(&body) == token {
            return Err(HttpError::new(HttpErrorKind::Decode, RepeatedPage));
        }
        // A proxy may send a file in chunks, but the library needs its length.
        parts.headers.insert(CONTENT_LENGTH, body.len().into());
        Ok(HttpResponse::from_parts(parts, body.into()))
    }
}

/// The position that a page of a listing gives for the next one.
fn next_token(page: &[u8]) -> Option<String> {
    let page = String::from_utf8_lossy(page);
    // A key may have a character that XML forbids, so only this element is parsed.
    let element = format!("<token>{}</token>", element_text(&page, "NextContinuationToken")?);
    Some(roxmltree::Document::parse(&element).ok()?.root_element().text()?.to_owned())
}

fn continuation_token(uri: &hyper::Uri) -> Option<String> {
    let url = reqwest::Url::parse(&uri.to_string()).ok()?;
    let (_, token) = url.query_pairs().find(|(name, _)| name == "continuation-token")?;
    Some(token.into_owned())
}

/// The library sends a web identity token in the URL, which proxies log and a redirect passes on as `Referer`. STS also accepts a form.
fn with_token_in_body(request: HttpRequest) -> HttpRequest {
    let url = request.uri().to_string();
    let Some((address, form)) = url.split_once('?') else { return request };
    if request.method() != Method::POST || !form.contains("WebIdentityToken=") {
        return request;
    }
    let (mut parts, _) = request.into_parts();
    parts.uri = address.parse().expect("it is a URL without its query");
    parts
        .headers
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"));
    parts.headers.insert(CONTENT_LENGTH, form.len().into());
    HttpRequest::from_parts(parts, form.as_bytes().to_vec().into())
}

/// The library fails a read whose date or metadata it cannot parse, although no backup needs them.
fn remove_unused_headers(headers: &mut HeaderMap) {
    let all = std::mem::take(headers);
    for name in [CONTENT_LENGTH, CONTENT_TYPE, ETAG] {
        if let Some(value) = all.get(&name).filter(|it| it.to_str().is_ok()) {
            headers.insert(name, value.clone());
        }
    }
}

/// The library quotes an error's page, which may repeat the request's secrets. It also drops the status if the page is not UTF-8.
async fn with_quotable_body(
    response: HttpResponse,
    secrets: &[Option<HeaderValue>],
) -> Result<HttpResponse, HttpError> {
    let (parts, body) = response.into_parts();
    let mut text = String::from_utf8_lossy(&body.bytes().await?).into_owned();
    for header in secrets.iter().flatten().filter_map(|it| it.to_str().ok()) {
        // The rest of a signed request's header has words that errors use too, such as `Signature` and the region.
        let signature = header.strip_prefix("AWS4-").and_then(|it| it.rsplit_once("Signature="));
        let secret = signature.map_or(header, |(_, signature)| signature);
        // A page may escape a secret's punctuation in any way, so each run of letters and digits is masked by itself.
        let runs = secret.split(|it: char| !it.is_ascii_alphanumeric());
        // Masking a shorter text, such as the keys of local stores, could garble the error's code.
        for piece in
            std::iter::once(secret).chain(runs).filter(|it| it.len() >= SHORTEST_SECRET_BYTES)
        {
            text = text.replace(piece, "...");
        }
    }
    Ok(HttpResponse::from_parts(parts, text.into_bytes().into()))
}

/// Checks a metadata service's token or role name. The library puts it into a header or a URL, where not every text fits.
async fn with_one_word(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut parts, body) = response.into_parts();
    let word = body.bytes().await?.trim_ascii().to_vec();
    let fits = |byte: &u8| byte.is_ascii_alphanumeric() || b"+=,.@_-/:".contains(byte);
    if word.len() > WORD_BYTES || !word.iter().all(fits) {
        return Err(HttpError::new(HttpErrorKind::Decode, UnexpectedMetadata));
    }
    parts.headers.insert(CONTENT_LENGTH, word.len().into());
    Ok(HttpResponse::from_parts(parts, word.into()))
}

/// A backup's file may contain HTML, but does not begin with it.
fn is_html(head: &str) -> bool {
    let head = head.trim_start_matches('\u{feff}').trim_start().to_ascii_lowercase();
    head.starts_with('<')
        && ["<!doctype", "<html", "<body", "<h1"].iter().any(|tag| head.contains(tag))
}
