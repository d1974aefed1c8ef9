//! The S3 gateway: a stateless HTTP server that translates Amazon S3's calls into requests of the Kvorum client.
//!
//! An object is a value, and its headers are tags (`object`). The crate `s3s` routes and parses requests, and checks their signatures.
//! Unfinished multipart uploads and bucket configurations are keys of the bucket `s3_state`, so any gateway can take any request.
//!
//! A request passes through `server` (connections), `http` (the checks that `s3s` leaves out), `access` (rights) and `api` (one function
//! for each call). `catalog` caches buckets and keys, and `sweep` applies lifecycle rules.

#![allow(clippy::disallowed_methods)] // A server has deadlines and starts tasks. The simulator does not use it.

mod access;
mod api;
mod catalog;
mod checksum;
mod error;
#[cfg(test)]
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
mod http;
mod limits;
mod metrics;
mod object;
mod server;
mod sweep;
mod tls;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use catalog::{STATE_BUCKET, configuration_key};
pub use error::StartError;
pub use limits::SPARE_PIECES;
pub use server::Server;

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct Options {
    /// The address for S3 requests.
    pub listen: SocketAddr,
    /// The address for metrics and health checks, in plain HTTP.
    pub admin: Option<SocketAddr>,
    /// The PEM files of the certificate chain and its key. Without them, the gateway speaks plain HTTP.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The host names under which `BUCKET.NAME` addresses a bucket.
    pub domains: Vec<String>,
    /// The region that buckets report. Signatures may name any.
    pub region: String,
    /// Whether the canned ACLs `public-read` and `public-read-write` are accepted and honoured.
    pub public_acls: bool,
    /// How long a client may send nothing.
    pub idle_timeout: Duration,
    /// How long a single put may take. If its gateway dies, the cluster frees its space after this time.
    pub put_timeout: Duration,
    /// The length of a day for the sweep. Tests shorten it.
    pub lifecycle_day: Duration,
}

/// What all requests share.
struct Gateway {
    options: Options,
    catalog: catalog::Catalog,
    metrics: metrics::Metrics,
    /// Unsigned requests have their own budget, so that they cannot starve the others.
    memory: http::Budget,
    unsigned_memory: http::Budget,
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
