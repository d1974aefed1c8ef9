//! The S3 gateway: a stateless HTTP server that translates Amazon S3's calls into requests of the Kvorum client.
//!
//! An object is a value, and its headers are tags (`object`). The crate `s3s` routes and parses requests, and checks V4 signatures.
//! Unfinished multipart uploads and bucket configurations are keys of the bucket `s3_state`, so any gateway can take any request.
//!
//! A request passes through `server` (connections), `http` (the checks that `s3s` leaves out), `access` (rights, with `policy`) and `api` (one function
//! for each call). `catalog` caches buckets and keys, `xml` reads documents, `memory` bounds bodies, and `sweep` applies lifecycle rules.

#![allow(clippy::disallowed_methods)] // A server has deadlines and starts tasks. The simulator does not use it.

mod access;
pub mod admin;
mod api;
mod audit;
mod catalog;
mod checksum;
mod configuration;
mod encoded_words;
mod error;
mod etags;
mod explain;
#[cfg(test)]
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
mod host;
mod http;
mod interim;
mod limits;
mod memory;
mod metrics;
mod object;
mod planted;
mod policy;
mod server;
mod source;
mod sweep;
mod tls;
mod user_agent;
mod xml;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub use catalog::STATE_BUCKET;
pub use configuration::{
    brings_lifecycle_rules, configuration_key, ends_rules_or_acl, has_other_public_acl, has_policy,
    interim_configuration, is_default_configuration, keeps_lifecycle_rules,
};
pub use error::StartError;
pub use explain::{ExplainError, ExplainedStatement, Explanation, Question, explain};
pub use ipnet::IpNet;
pub use limits::SPARE_PIECES;
pub use object::without_outdated_digests;
pub use policy::network;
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
    /// Whether a request is refused if its host name may contain a bucket, and is not under one of the `domains`.
    pub only_domains: bool,
    /// Whether all clients get Amazon's spelling of header names, and not only those that are known to need it.
    pub amazon_header_case: bool,
    /// The region that buckets report. Signatures may name any.
    pub region: String,
    /// Whether the canned ACLs `public-read` and `public-read-write` are accepted and honoured, and so is a policy's Allow for everyone.
    pub public_acls: bool,
    /// Whether requests come through a proxy, which hides the client's address and transport.
    pub behind_proxy: bool,
    /// The proxies whose headers `X-Forwarded-For` and `X-Forwarded-Proto` policies may rely on.
    pub trusted_proxies: Vec<IpNet>,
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
    memory: memory::Memory,
    /// Why clients reject the HTTPS certificate, if they do.
    certificate_fault: std::sync::Mutex<Option<&'static str>>,
}

impl Gateway {
    /// Cluster time. This machine's clock decides only whether a signature is recent.
    fn now_ms(&self) -> u64 {
        self.catalog.client.time_ms()
    }

    /// Why requests would fail on this gateway, if they would.
    fn fault(&self) -> Option<String> {
        let offset = Duration::from_millis(self.now_ms().abs_diff(local_ms()));
        if let Err(error) = self.catalog.known() {
            return Some(error.message().unwrap_or_default().to_owned());
        }
        if offset > limits::CLOCK_OFFSET {
            let minutes = offset.as_secs() / 60;
            return Some(format!(
                "This machine's clock differs from the cluster's by {minutes} minutes. Enable NTP."
            ));
        }
        catalog::lock(&self.certificate_fault)
            .map(|fault| format!("The HTTPS certificate {fault}."))
    }
}

fn local_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
