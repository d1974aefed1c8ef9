//! An admin port: a few pages of plain text over HTTP, such as metrics and health checks. The gateway and `kv mirror` each have one.
//!
//! A connection carries one request and has a deadline, so a stalled scraper holds nothing for long.

use std::convert::Infallible;
use std::sync::Arc;

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kvorum_protocol::exposition;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::limits;
use crate::server::accept;

/// The answer to a request for a path.
#[derive(Debug)]
#[non_exhaustive]
pub enum Page {
    /// Status 200.
    Found(String),
    /// Status 404, with a text that names the paths.
    Missing(&'static str),
    /// Status 503, with the reason.
    Unavailable(String),
}

/// Answers each request with the page for its path, until the future is dropped.
pub async fn serve(listener: TcpListener, pages: impl Fn(&str) -> Page + Send + Sync + 'static) {
    let pages = Arc::new(pages);
    let mut connections = JoinSet::new();
    loop {
        let (stream, _) = accept(&listener).await;
        connections.spawn(timeout(limits::ADMIN_WITHIN, answer(stream, Arc::clone(&pages))));
        if connections.len() >= limits::ADMIN_CONNECTIONS {
            connections.join_next().await;
        }
    }
}

async fn answer(stream: TcpStream, pages: Arc<impl Fn(&str) -> Page>) {
    let service = service_fn(|request: Request<_>| {
        let (status, text) = match pages(request.uri().path()) {
            Page::Found(text) => (StatusCode::OK, text),
            Page::Missing(text) => (StatusCode::NOT_FOUND, text.to_owned()),
            Page::Unavailable(text) => (StatusCode::SERVICE_UNAVAILABLE, text),
        };
        let mut response = Response::new(text);
        *response.status_mut() = status;
        response
            .headers_mut()
            .insert(CONTENT_TYPE, HeaderValue::from_static(exposition::CONTENT_TYPE));
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let mut builder = http1::Builder::new();
    // A script may close its half of the connection as soon as it has sent the request.
    builder.half_close(true).keep_alive(false).max_buf_size(limits::BUFFER_BYTES);
    // After a disconnect there is nobody to report the error to.
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
}
