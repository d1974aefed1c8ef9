//! The way of one request into `s3s` and back, with the checks that `s3s` leaves to its users.
//!
//! `screen` checks headers and the query, `body` bounds a body's time, `chunks` its memory, and `form` handles POST forms. Every response
//! gets a request id and CORS headers, and a line in the access log.

mod body;
mod chunks;
mod form;
mod screen;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, CONTENT_RANGE, HeaderValue};
use hyper::{HeaderMap, Method, Request, StatusCode};
use s3s::access::{S3Access, S3AccessContext};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{self, S3ServiceBuilder};
use s3s::{Body, HttpRequest, HttpResponse, S3Error, S3Result, s3_error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::api::cors;
use crate::error::{require, wrong_payload_hash};
use crate::{Gateway, catalog, limits};

/// Memory that requests reserve for their bodies.
pub(crate) struct Budget(Arc<Semaphore>);

impl Budget {
    pub(crate) fn new(bytes: usize) -> Budget {
        Budget(Arc::new(Semaphore::new(bytes)))
    }

    pub(crate) async fn reserve(&self, bytes: usize) -> S3Result<OwnedSemaphorePermit> {
        let reserved =
            timeout(limits::MEMORY_PATIENCE, Arc::clone(&self.0).acquire_many_owned(bytes as u32))
                .await;
        reserved.ok().and_then(Result::ok).ok_or_else(too_busy)
    }
}

fn too_busy() -> S3Error {
    s3_error!(SlowDown, "The gateway has too many transfers in progress.")
}

/// What the layers learn about a request, and `s3s` would not pass on.
#[derive(Default)]
pub(crate) struct Progress {
    call: Option<String>,
    access_key: Option<String>,
    /// The body's length, if it is known beforehand.
    length: Option<u64>,
    received: u64,
    is_read: bool,
    /// Why the body was refused. It replaces the response.
    failure: Option<S3Error>,
    reserved: Vec<OwnedSemaphorePermit>,
    /// The call's function in `api` was reached.
    pub(crate) is_handled: bool,
    /// The fields of a POST form.
    pub(crate) form: Option<HeaderMap>,
    /// Further headers for the response, even if it is an error.
    headers: HeaderMap,
}

/// The shared [`Progress`] of a request.
#[derive(Clone, Default)]
pub(crate) struct Tracked(Arc<Mutex<Progress>>);

impl Tracked {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Progress> {
        catalog::lock(&self.0)
    }

    pub(crate) fn set_header(&self, name: &'static str, value: impl ToString) {
        if let Ok(value) = value.to_string().try_into() {
            self.lock().headers.insert(name, value);
        }
    }
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// The gateway as `s3s` calls it.
pub(crate) struct Hooks(pub(crate) Arc<Gateway>);

impl Gateway {
    /// The bucket that a host name addresses. Any other host name means a path-style request.
    fn bucket_in<'a>(&self, host: &'a str) -> Option<&'a str> {
        let name = host.split(':').next()?;
        let rests =
            self.options.domains.iter().filter_map(|domain| name.strip_suffix(domain.as_str()));
        rests
            .filter(|it| it.is_empty() || it.ends_with('.'))
            .min_by_key(|it| it.len())?
            .strip_suffix('.')
    }

    pub(crate) fn budget(&self, is_signed: bool) -> &Budget {
        if is_signed { &self.memory } else { &self.unsigned_memory }
    }
}

impl S3Host for Hooks {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(self
            .0
            .bucket_in(host)
            .into_iter()
            .fold(VirtualHost::new(host), VirtualHost::with_bucket))
    }
}

/// Runs after the signature is checked, and before the body is read.
#[async_trait::async_trait]
impl S3Access for Hooks {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let tracked =
            context.extensions_mut().get::<Tracked>().expect("the router has added it").clone();
        let (call, credentials) = (context.s3_op().name(), context.credentials());
        tracked.lock().call = Some(call.to_owned());
        tracked.lock().access_key = credentials.map(|it| it.access_key.clone());
        screen::check_call(call, context.method(), context.uri(), context.headers())?;
        let length = tracked.lock().length.map_or(limits::TRANSFER_BYTES, |it| it as usize);
        let bytes = match call {
            "PostObject" => 0,
            "PutObject" | "UploadPart" => length.saturating_mul(2).min(limits::TRANSFER_BYTES),
            "CopyObject" | "UploadPartCopy" => 2 * limits::TRANSFER_BYTES,
            _ => {
                require!(
                    length <= limits::TRANSFER_BYTES,
                    MaxMessageLengthExceeded,
                    "The body of this call has at most 4 MiB."
                );
                length
            }
        };
        // Small requests do not queue behind large ones. The limit on connections bounds their memory.
        if bytes > limits::BUFFER_BYTES / 2 {
            let reserved = self.0.budget(credentials.is_some()).reserve(bytes).await?;
            tracked.lock().reserved.push(reserved);
        }
        Ok(())
    }
}

pub(crate) struct Router {
    pub(crate) gateway: Arc<Gateway>,
    calls: service::S3Service,
    /// `s3s` limits the age of a form like a clock's skew, so forms need other settings.
    forms: service::S3Service,
}

impl Router {
    pub(crate) fn new(gateway: &Arc<Gateway>) -> Router {
        let hooks = || Hooks(Arc::clone(gateway));
        let [calls, forms] = [limits::SKEW_S, limits::PRESIGNED_S].map(|skew_s| {
            let mut config = S3Config::default();
            config.xml_max_body_size = limits::TRANSFER_BYTES;
            config.post_object_max_file_size = limits::BUFFERED_BYTES as u64;
            config.presigned_url_max_skew_time_secs = skew_s;
            let mut builder = S3ServiceBuilder::new(hooks());
            builder.set_config(Arc::new(StaticConfigProvider::new(config.into())));
            builder.set_host(hooks());
            builder.set_auth(hooks());
            builder.set_access(hooks());
            builder.build()
        });
        Router { gateway: Arc::clone(gateway), calls, forms }
    }

    pub(crate) async fn answer(
        &self,
        request: Request<Incoming>,
        peer: SocketAddr,
    ) -> HttpResponse {
        let (began, tracked, id) =
            (Instant::now(), Tracked::default(), format!("{:016X}", rand::random::<u64>()));
        let (method, uri) = (request.method().clone(), request.uri().clone());
        let in_host =
            header(request.headers(), "host").and_then(|host| self.gateway.bucket_in(host));
        let bucket = in_host.or(uri.path().split('/').nth(1)).unwrap_or_default().to_owned();
        tracked.lock().length = request.body().size_hint().exact();
        tracked.set_header("x-amz-request-id", &id);
        let result = self.route(request.map(Body::from), &bucket, &tracked).await;

        let mut progress = std::mem::take(&mut *tracked.lock());
        let result = progress.failure.take().map_or(result, Err);
        let mut response =
            result.unwrap_or_else(|error| error.to_http_response().expect("an error is XML"));
        let call = progress.call.as_deref().unwrap_or("None");
        let error = (call != "GetObject" || !response.status().is_success())
            .then(|| finish_xml(&mut response, call, &id))
            .flatten();
        response.headers_mut().extend(progress.headers);
        if response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if !progress.is_read && progress.length != Some(progress.received) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        self.gateway.metrics.count(call, response.status(), began.elapsed());
        // The query is left out, because that of a presigned URL is a credential.
        tracing::info!(
            target: "access", id, %peer, key = progress.access_key, call, %method, bucket, path = uri.path(),
            status = response.status().as_u16(), error, received = progress.received,
            length = header(response.headers(), "content-length"), ms = began.elapsed().as_millis() as u64,
        );
        response
    }

    async fn route(
        &self,
        mut request: HttpRequest,
        bucket: &str,
        tracked: &Tracked,
    ) -> S3Result<HttpResponse> {
        if request.method() == Method::OPTIONS {
            tracked.lock().call = Some("Preflight".into());
            cors::preflight(&self.gateway, bucket, request.headers(), tracked).await?;
            return Ok(HttpResponse::default());
        }
        if request.headers().contains_key("origin") {
            // Without the headers, the browser refuses the response.
            let _ =
                cors::allow(&self.gateway, bucket, request.method(), request.headers(), tracked)
                    .await;
        }
        screen::check_request(&mut request)?;
        body::guard(&self.gateway, &mut request, tracked)?;
        request.extensions_mut().insert(tracked.clone());
        let is_form = form::is_form(&request);
        if is_form {
            form::normalise(&self.gateway, &mut request, tracked).await?;
        }
        let service = if is_form { &self.forms } else { &self.calls };
        let call = async |request| {
            Box::pin(service.call(request)).await.map_err(|_| s3_error!(InternalError))
        };
        let again = with_slash(&request, bucket).filter(|_| tracked.lock().length == Some(0));
        let mut response = call(request).await?;
        if let Some(again) = again.filter(|_| tracked.lock().call.is_none()) {
            response = call(again).await?;
        }
        match response.status() {
            // This is how `s3s` reports an XML body with the wrong hash.
            StatusCode::INTERNAL_SERVER_ERROR if !tracked.lock().is_handled => {
                Err(wrong_payload_hash())
            }
            _ if is_form => form::correct(response),
            _ => Ok(response),
        }
    }
}

/// The request with a slash after its bucket, if it has a V2 signature. boto3 signs that slash, but does not send it.
fn with_slash(request: &HttpRequest, bucket: &str) -> Option<HttpRequest> {
    let query = request.uri().query().unwrap_or_default();
    let is_v2 = query.contains("AWSAccessKeyId=")
        || header(request.headers(), "authorization")?.starts_with("AWS ");
    (is_v2 && request.uri().path().strip_prefix('/')? == bucket).then_some(())?;
    let mut again = Request::builder()
        .method(request.method())
        .uri(format!("/{bucket}/?{query}"))
        .body(Body::empty())
        .ok()?;
    (*again.headers_mut(), *again.extensions_mut()) =
        (request.headers().clone(), request.extensions().clone());
    Some(again)
}

/// Escapes the control characters in an XML body, and adds the request id to an error. Returns the error's code.
fn finish_xml(response: &mut HttpResponse, call: &str, id: &str) -> Option<String> {
    if response.status() == StatusCode::NOT_MODIFIED {
        *response.body_mut() = Body::empty();
        response.headers_mut().remove("content-type");
    }
    let (bytes, is_error) = (response.body().bytes()?, !response.status().is_success());
    if !is_error && call == "GetObjectAttributes" {
        // Only this call has an ETag without quotes.
        let xml = String::from_utf8_lossy(&bytes)
            .replace("<ETag>\"", "<ETag>")
            .replace("\"</ETag>", "</ETag>");
        *response.body_mut() = xml.into();
    }
    if !is_error && bytes.iter().all(|byte| *byte >= b' ') {
        return None;
    }
    let mut xml = String::with_capacity(bytes.len());
    for character in String::from_utf8_lossy(&bytes).chars() {
        match character {
            ..' ' => xml += &format!("&#x{:x};", u32::from(character)),
            _ => xml.push(character),
        }
    }
    let code = element(&xml, "Code").filter(|_| is_error).map(str::to_owned);
    if code.is_some() {
        xml = xml.replace("</Error>", &format!("<RequestId>{id}</RequestId></Error>"));
    }
    *response.body_mut() = xml.into();
    code
}

/// The text of an element in an error that `s3s` has written.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    xml.split_once(&format!("<{name}>"))?.1.split('<').next()
}
