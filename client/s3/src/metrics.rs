//! The gateway's metrics and health checks, which its admin port serves.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::StatusCode;
use kvorum_protocol::exposition::{Durations, Exposition, Kind};

use crate::Gateway;
use crate::admin::Page;
use crate::catalog::lock;

const MS: u64 = 1_000_000;

/// The upper bounds of the histogram's buckets.
const BOUNDS_NS: [u64; 10] = [
    MS,
    3 * MS,
    10 * MS,
    30 * MS,
    100 * MS,
    300 * MS,
    1_000 * MS,
    3_000 * MS,
    10_000 * MS,
    60_000 * MS,
];

#[derive(Default)]
pub(crate) struct Metrics {
    calls: Mutex<BTreeMap<String, CallMetrics>>,
    pub(crate) connections: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) expired: AtomicU64,
    pub(crate) failed_sweeps: AtomicU64,
}

#[derive(Default)]
struct CallMetrics {
    by_status: BTreeMap<u16, u64>,
    by_duration: [u64; BOUNDS_NS.len() + 1],
    sum_ns: u64,
}

impl Metrics {
    pub(crate) fn count(&self, call: &str, status: StatusCode, took: Duration) {
        let took_ns = took.as_nanos() as u64;
        let bucket = BOUNDS_NS.partition_point(|bound| *bound < took_ns);
        let mut calls = lock(&self.calls);
        let call = calls.entry(call.to_owned()).or_default();
        *call.by_status.entry(status.as_u16()).or_default() += 1;
        call.by_duration[bucket] += 1;
        call.sum_ns = call.sum_ns.wrapping_add(took_ns);
    }

    fn render(&self) -> String {
        let mut out = Exposition::default();
        let calls = lock(&self.calls);
        out.family("kvorum_s3_requests_total", Kind::Counter, "Answered requests.");
        for (call, metrics) in calls.iter() {
            for (status, count) in &metrics.by_status {
                out.sample(&[("call", call), ("status", &status.to_string())], *count as f64);
            }
        }
        out.family(
            "kvorum_s3_request_seconds",
            Kind::Histogram,
            "Time until the response's headers.",
        );
        for (call, metrics) in calls.iter() {
            let durations = Durations {
                bounds_ns: &BOUNDS_NS,
                counts: &metrics.by_duration,
                sum_ns: metrics.sum_ns,
            };
            out.histogram(&[("call", call)], durations);
        }
        let open = self.connections.load(Ordering::Relaxed);
        out.single("kvorum_s3_connections", Kind::Gauge, "Open connections.", open as f64);
        let mut counter = |name, help, count: &AtomicU64| {
            out.single(name, Kind::Counter, help, count.load(Ordering::Relaxed) as f64);
        };
        counter("kvorum_s3_received_bytes_total", "Bytes of request bodies.", &self.received_bytes);
        counter(
            "kvorum_s3_sent_bytes_total",
            "Bytes of objects sent to clients.",
            &self.sent_bytes,
        );
        counter("kvorum_s3_expired_total", "Deletes and aborts by lifecycle rules.", &self.expired);
        counter("kvorum_s3_failed_sweeps_total", "Failed sweeps of a bucket.", &self.failed_sweeps);
        out.finish()
    }
}

pub(crate) fn page(gateway: &Gateway, path: &str) -> Page {
    match path {
        "/metrics" => Page::Found(gateway.metrics.render()),
        "/healthz" => Page::Found("ok\n".into()),
        "/readyz" => match gateway.fault() {
            Some(fault) => Page::Unavailable(fault + "\n"),
            None => Page::Found("ok\n".into()),
        },
        _ => Page::Missing("the pages are /metrics, /healthz and /readyz\n"),
    }
}
