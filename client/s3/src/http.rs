//! The way of one request through `s3s` and back, with the checks that `s3s` leaves to its users.
//!
//! `screen` checks headers and the query. `body` bounds a body's time, and `chunks` its memory. Then `signature` or `signature_v2`
//! authenticates the request, `rewrite` puts it into a form that `s3s` reads correctly, and `s3s` routes it. POST forms carry their
//! signature in the body, so `form` prepares them for a single pass, after `form_data` has parsed them. `response` completes the answer,
//! which also gets a line in the access log. `spelling` changes the case of its header names for some clients.

mod body;
mod chunks;
mod form;
mod form_data;
mod order;
mod response;
mod rewrite;
mod screen;
mod signature;
mod signature_v2;
mod spelling;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, Request, StatusCode, Uri, Version};
use s3s::access::{S3Access, S3AccessContext};
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::dto::GetObjectInput;
use s3s::host::{S3Host, VirtualHost};
use s3s::service::{self, S3ServiceBuilder};
use s3s::{
    Body, HttpRequest, HttpResponse, S3Error, S3Request, S3Result, TrailingHeaders, s3_error,
};
use tokio::time::{Instant, timeout};

use crate::api::cors;
use crate::audit::{Entry, Origin};
use crate::error::{require, without_controls};
use crate::memory::{Reservation, Sender};
use crate::source::Source;
use crate::user_agent::UserAgent;
use crate::{Gateway, catalog, limits};

/// What the layers learn about a request, and `s3s` would not pass on.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) origin: Option<Origin>,
    pub(crate) source: Source,
    pub(crate) call: Option<String>,
    /// The key whose signature is valid.
    pub(crate) access_key: Option<String>,
    /// The body's length, if it is known beforehand.
    length: Option<u64>,
    received: u64,
    is_read: bool,
    /// Why the body was refused. It replaces the response.
    failure: Option<S3Error>,
    reserved: Reservation,
    /// The request's headers before they were rewritten, or the fields of a POST form.
    pub(crate) request_headers: HeaderMap,
    pub(crate) trailers: Option<TrailingHeaders>,
    pub(crate) is_form: bool,
    /// See [`only_checked_get`].
    pub(crate) is_only_checked: bool,
    /// The tags in the body of CreateBucket, as a `Tagging` document.
    pub(crate) bucket_tags: Option<String>,
    /// The request's URL without its query.
    pub(crate) url: Option<String>,
    /// Further headers for the response, even if it is an error.
    headers: HeaderMap,
    /// The headers of an object that `s3s` cannot send. A cache must not see them on an error.
    pub(crate) object_headers: HeaderMap,
    /// Those of them that the request's query replaces.
    pub(crate) overrides: HeaderMap,
    /// The response's XML, if `s3s` has written only a placeholder.
    pub(crate) document: Option<Vec<u8>>,
    /// For each entry of a listing of versions, in order: whether it is a delete marker.
    pub(crate) listed_markers: Vec<bool>,
    /// The header whose condition has failed.
    pub(crate) failed_condition: Option<&'static str>,
    /// Set once a copy has passed its checks: how long after its start it may be answered with blanks.
    pub(crate) keep_alive_after: Option<Duration>,
}

impl Progress {
    pub(crate) fn sender(&self) -> Sender {
        if self.access_key.is_some() { Sender::Signed } else { Sender::Unsigned }
    }
}

/// The shared [`Progress`] of a request.
#[derive(Clone, Default)]
pub(crate) struct Tracked(Arc<Mutex<Progress>>);

impl Tracked {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Progress> {
        catalog::lock(&self.0)
    }

    pub(crate) fn set_header(&self, name: &'static str, value: impl ToString) {
        if let Ok(value) = value.to_string().into_bytes().try_into() {
            self.lock().headers.insert(name, value);
        }
    }
}

pub(crate) fn header<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// How the chunks of an aws-chunked body are signed, such as `UNSIGNED-PAYLOAD-TRAILER`. `None` for any other body.
pub(crate) fn chunk_signing(headers: &HeaderMap) -> Option<&str> {
    header(headers, "x-amz-content-sha256")?.strip_prefix("STREAMING-")
}

/// The gateway as `s3s` calls it.
pub(crate) struct Hooks(pub(crate) Arc<Gateway>);

impl S3Host for Hooks {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        Ok(match self.0.bucket_in(host) {
            Some(bucket) => VirtualHost::new(host).with_bucket(bucket),
            None => VirtualHost::new(host),
        })
    }
}

/// Runs once the call is known, and before an object's bytes are read.
#[async_trait::async_trait]
impl S3Access for Hooks {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result<()> {
        let tracked =
            context.extensions_mut().get::<Tracked>().expect("the router has added it").clone();
        let call = context.s3_op().name();
        let (length, sender) = {
            let mut progress = tracked.lock();
            progress.call = Some(call.to_owned());
            if let Some(form) = context.credentials() {
                progress.access_key = Some(form.access_key.clone());
            }
            if !progress.is_form {
                screen::check_call(
                    call,
                    context.method(),
                    context.uri(),
                    &progress.request_headers,
                )
                .map_err(without_controls)?;
            }
            if matches!(call, "GetObject" | "HeadObject") {
                progress.overrides = screen::overrides(context.uri())?;
            }
            (progress.length.map_or(limits::TRANSFER_BYTES, |it| it as usize), progress.sender())
        };
        let bytes = match call {
            _ if tracked.lock().is_read => 0,
            "PutObject" | "UploadPart" => length.saturating_mul(2).min(limits::TRANSFER_BYTES),
            "CopyObject" | "UploadPartCopy" => 2 * limits::TRANSFER_BYTES,
            _ => check_document_length(length)?,
        };
        let reserved = self.0.memory.reserve(sender, bytes).await?;
        tracked.lock().reserved.add(reserved);
        Ok(())
    }

    /// Hides the [overrides](screen::overrides) from `s3s`.
    async fn get_object(&self, request: &mut S3Request<GetObjectInput>) -> S3Result<()> {
        let input = &mut request.input;
        input.response_cache_control = None;
        input.response_content_disposition = None;
        input.response_content_encoding = None;
        input.response_content_language = None;
        input.response_content_type = None;
        Ok(())
    }
}

fn check_document_length(length: usize) -> S3Result<usize> {
    require!(
        length <= limits::TRANSFER_BYTES,
        MaxMessageLengthExceeded,
        "The body of this call has at most 4 MiB."
    );
    Ok(length)
}

pub(crate) struct Router {
    pub(crate) gateway: Arc<Gateway>,
    /// Only checks signatures.
    signatures: service::S3Service,
    calls: service::S3Service,
    /// `s3s` limits the age of a form like a clock's skew, so forms need other settings.
    forms: service::S3Service,
    amazon_spelling: Extensions,
}

/// What the access log says about a request.
struct Arrival {
    began: Instant,
    id: String,
    peer: SocketAddr,
    method: Method,
    uri: Uri,
    bucket: String,
    user_agent: UserAgent,
}

async fn pass(service: &service::S3Service, request: HttpRequest) -> S3Result<HttpResponse> {
    let as_get = (request.method() == Method::HEAD).then(|| only_checked_get(&request));
    let response = call(service, request).await?;
    let lacks_error = response.status().as_u16() >= 400
        && response.body().bytes().is_none_or(|body| body.is_empty());
    let Some(get) = as_get.filter(|_| lacks_error) else { return Ok(response) };
    let explained = call(service, get).await?;
    Ok(if explained.status() == response.status() { explained } else { response })
}

/// When `s3s` refuses a HEAD, it leaves out the error, which the access log needs. This request gets the same one, and is never served.
fn only_checked_get(head: &HttpRequest) -> HttpRequest {
    let mut get = Request::new(Body::empty());
    *get.uri_mut() = head.uri().clone();
    *get.headers_mut() = head.headers().clone();
    let request_headers = head.headers().clone();
    let progress = Progress { request_headers, is_only_checked: true, ..Progress::default() };
    get.extensions_mut().insert(Tracked(Arc::new(Mutex::new(progress))));
    get
}

async fn call(service: &service::S3Service, request: HttpRequest) -> S3Result<HttpResponse> {
    Box::pin(service.call(request)).await.map_err(|error| {
        // Only its own errors can still have one, when they repeat a part of the request.
        if error.to_string().contains("contains a control character") {
            s3_error!(
                InvalidArgument,
                "A parameter or a field is invalid, and has a control character."
            )
        } else {
            s3_error!(InternalError)
        }
    })
}

impl Router {
    pub(crate) async fn new(gateway: &Arc<Gateway>) -> Router {
        let amazon_spelling = spelling::of_amazon().await;
        let hooks = || Hooks(Arc::clone(gateway));
        let builder = |skew_s| {
            let mut config = S3Config::default();
            // Escaping can make a rewritten document six times as long.
            config.xml_max_body_size = 6 * limits::TRANSFER_BYTES;
            config.post_object_max_file_size = limits::BUFFERED_BYTES as u64;
            config.presigned_url_max_skew_time_secs = skew_s;
            // For POST forms.
            config.enable_sig_v2 = true;
            // `body` and the calls limit sizes, and tell a missing length from an empty body.
            config.custom_route_max_body_size = None;
            config.put_object_max_size = None;
            config.normalize_content_length = false;
            // The parameter `x-id` must not select another call than the one that `screen` and `rewrite` have seen.
            config.operation_id_routing = false;
            let mut builder = S3ServiceBuilder::new(hooks());
            builder.set_config(Arc::new(StaticConfigProvider::new(config.into())));
            builder.set_host(hooks());
            builder.set_auth(hooks());
            builder.set_access(hooks());
            builder
        };
        let mut signatures = builder(limits::SKEW_S);
        signatures.set_route(signature::Intercept);
        Router {
            gateway: Arc::clone(gateway),
            signatures: signatures.build(),
            calls: builder(limits::SKEW_S).build(),
            forms: builder(limits::PRESIGNED_S).build(),
            amazon_spelling,
        }
    }

    pub(crate) async fn answer(
        self: &Arc<Self>,
        request: Request<Incoming>,
        peer: SocketAddr,
    ) -> HttpResponse {
        let needs_spelling =
            self.gateway.options.amazon_header_case || spelling::is_needed(request.headers());
        let mut response = self.respond_in_time(request, peer).await;
        if needs_spelling {
            response.extensions_mut().extend(self.amazon_spelling.clone());
        }
        response
    }

    /// Begins the response to a long copy before its result is known.
    async fn respond_in_time(
        self: &Arc<Self>,
        request: Request<Incoming>,
        peer: SocketAddr,
    ) -> HttpResponse {
        let began = Instant::now();
        let tracked = Tracked::default();
        // In HTTP/1.0, an answer that is broken off looks complete.
        let may_answer_early = request.version() != Version::HTTP_10;
        if !request.headers().contains_key("x-amz-copy-source") || !may_answer_early {
            return self.respond(request, peer, &tracked).await;
        }
        let user_agent = UserAgent::of(request.headers());
        let router = Arc::clone(self);
        let shared = tracked.clone();
        let mut copy = Box::pin(async move { router.respond(request, peer, &shared).await });
        loop {
            if let Ok(response) = timeout(limits::KEEP_ALIVE, &mut copy).await {
                return response;
            }
            let progress = tracked.lock();
            if progress.keep_alive_after.is_some_and(|delay| began.elapsed() >= delay) {
                return response::keep_alive(progress.headers.clone(), copy, user_agent);
            }
        }
    }

    async fn respond(
        &self,
        request: Request<Incoming>,
        peer: SocketAddr,
        tracked: &Tracked,
    ) -> HttpResponse {
        let uri = request.uri().clone();
        let length = request.body().size_hint().exact();
        let in_host =
            header(request.headers(), "host").and_then(|host| self.gateway.bucket_in(host));
        let arrival = Arrival {
            began: Instant::now(),
            id: format!("{:016X}", rand::random::<u64>()),
            peer,
            method: request.method().clone(),
            bucket: in_host
                .as_deref()
                .or(uri.path().split('/').nth(1))
                .unwrap_or_default()
                .to_owned(),
            uri,
            user_agent: UserAgent::of(request.headers()),
        };
        let authorization = request.headers().get("authorization").cloned();
        tracked.lock().length = length;
        tracked.lock().source = Source::of(&self.gateway.options, peer, request.headers());
        tracked.lock().origin = Some(Origin { id: arrival.id.clone(), address: peer });
        tracked.set_header("x-amz-request-id", &arrival.id);
        let result = self.route(request.map(Body::from), &arrival.bucket, tracked).await;

        let mut progress = std::mem::take(&mut *tracked.lock());
        let result = match progress.failure.take() {
            Some(failure) => Err(failure),
            None => result,
        };
        let (mut response, error) =
            response::complete(&self.gateway, result, &mut progress, &arrival);
        let has_unread_body = !progress.is_read && length != Some(progress.received);
        if has_unread_body {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        let Arrival { began, id, peer, method, uri, bucket, .. } = arrival;
        if response.status() == StatusCode::FORBIDDEN {
            let authorization = authorization.as_ref().and_then(|it| it.to_str().ok());
            Entry::of_refused(&self.gateway, &progress, (&method, &bucket, &uri), authorization)
                .log_refused(error.as_deref());
        }
        let call = progress.call.as_deref().unwrap_or("None");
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
        let host = header(request.headers(), "host").unwrap_or_default();
        if self.gateway.bucket_in(host).is_none() {
            self.gateway.check_is_path_style(host, request.uri())?;
        }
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
        } else if matches!(*request.method(), Method::GET | Method::HEAD) {
            // A cache would otherwise give this response, which has no CORS headers, to a script that needs them.
            tracked.set_header("vary", "Origin");
        }
        screen::check_request(&mut request)?;
        body::guard(&self.gateway, &mut request, tracked)?;
        body::check_unmeasured(&mut request).await?;
        if request.method() == Method::POST {
            tracked.lock().url = self.url_of(&request);
        }
        if form::is_form(&request) {
            form::normalise(&self.gateway, &mut request, tracked).await?;
            request.extensions_mut().insert(tracked.clone());
            return form::correct(pass(&self.forms, request).await?, tracked);
        }
        let checked = signature::check(&self.gateway, &self.signatures, request, tracked).await?;
        let mut request = match checked {
            signature::Checked::Valid(request) => request,
            signature::Checked::Refused(response) => return Ok(response),
        };
        rewrite::request(&self.gateway, &mut request, tracked).await?;
        request.extensions_mut().insert(tracked.clone());
        pass(&self.calls, request).await
    }

    fn url_of(&self, request: &HttpRequest) -> Option<String> {
        let is_secure = self.gateway.options.tls.is_some()
            || header(request.headers(), "x-forwarded-proto") == Some("https");
        let scheme = if is_secure { "https" } else { "http" };
        Some(format!("{scheme}://{}{}", header(request.headers(), "host")?, request.uri().path()))
    }
}
