//! Spells the names of response headers as Amazon does, for the clients that would otherwise miss them.
//!
//! HTTP ignores their case, and `hyper` writes them in lower case. By default all other clients keep that, because scripts may rely on it.

use std::convert::Infallible;
use std::future::ready;
use std::sync::OnceLock;

use hyper::body::Incoming;
use hyper::http::Extensions;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request};
use hyper_util::rt::TokioIo;
use s3s::{Body, HttpResponse};

use super::header;

/// Parts of the `User-Agent` of the clients that compare the names by case.
const CLIENTS: [&str; 3] = ["JetS3t/", "htslib/", "aws-sdk-java/1."];

/// The names that Amazon does not write in lower case.
const NAMES: [&str; 16] = [
    "Accept-Ranges",
    "Cache-Control",
    "Connection",
    "Content-Disposition",
    "Content-Encoding",
    "Content-Language",
    "Content-Length",
    "Content-Range",
    "Content-Type",
    "Date",
    "ETag",
    "Expires",
    "Last-Modified",
    "Location",
    "Transfer-Encoding",
    "Vary",
];

pub(super) fn is_needed(request: &HeaderMap) -> bool {
    header(request, "user-agent").is_some_and(|agent| CLIENTS.iter().any(|it| agent.contains(it)))
}

/// The extensions that make `hyper` write a response with [`NAMES`].
///
/// Their type is private. `hyper` creates it only for a request that it has read, so that a proxy can pass its spelling on.
pub(super) async fn of_amazon() -> Extensions {
    let mut request = "GET / HTTP/1.1\r\n".to_owned();
    for name in NAMES {
        let value = if name == "Transfer-Encoding" { "chunked" } else { "0" };
        request += &format!("{name}: {value}\r\n");
    }
    request += "\r\n";
    let spelling = OnceLock::new();
    let remember = service_fn(|request: Request<Incoming>| {
        spelling.get_or_init(|| request.extensions().clone());
        ready(Ok::<_, Infallible>(HttpResponse::new(Body::empty())))
    });
    let io = TokioIo::new(tokio::io::join(request.as_bytes(), tokio::io::sink()));
    // The connection fails at the missing body.
    let _ = http1::Builder::new().preserve_header_case(true).serve_connection(io, remember).await;
    spelling.into_inner().expect("the request's head is valid")
}
