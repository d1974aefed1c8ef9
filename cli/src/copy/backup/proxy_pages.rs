//! Turns a proxy's page with the status 200 into a failed request, which is then repeated.
//!
//! The library would take a login or maintenance page for an empty listing, a completed delete, or the contents of a file.

use async_trait::async_trait;
use hyper::Method;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};

use crate::copy::backup::credentials::WORD_BYTES;

/// How much of a body is searched for its root element.
const HEAD_BYTES: usize = 1_024;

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
        let response = self.0.execute(request).await?;
        if !response.status().is_success() {
            return with_utf8_body(response).await;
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
        if let Some(token) = token
            && String::from_utf8_lossy(&body).contains(&format!("<NextContinuationToken>{token}<"))
        {
            return Err(HttpError::new(HttpErrorKind::Decode, RepeatedPage));
        }
        // A proxy may send a file in chunks, but the library needs its length.
        parts.headers.insert(CONTENT_LENGTH, body.len().into());
        Ok(HttpResponse::from_parts(parts, body.into()))
    }
}

fn continuation_token(uri: &hyper::Uri) -> Option<String> {
    let url = reqwest::Url::parse(&uri.to_string()).ok()?;
    let (_, token) = url.query_pairs().find(|(name, _)| name == "continuation-token")?;
    Some(token.into_owned())
}

/// The library drops the status of an error whose page is not UTF-8.
async fn with_utf8_body(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (parts, body) = response.into_parts();
    let text = String::from_utf8_lossy(&body.bytes().await?).into_owned();
    Ok(HttpResponse::from_parts(parts, text.into_bytes().into()))
}

/// Checks a metadata service's token or role name. The library puts it into a header or a URL, and panics if it does not fit there.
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
