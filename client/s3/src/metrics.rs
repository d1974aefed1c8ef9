//! The admin port: metrics in Prometheus's text format, and health checks.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use s3s::HttpResponse;

use crate::Gateway;

/// The upper bounds of the histogram's buckets, in seconds.
const BOUNDS: [f64; 10] = [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 60.0];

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
    within: [u64; BOUNDS.len()],
    seconds: f64,
}

impl Metrics {
    pub(crate) fn count(&self, call: &str, status: StatusCode, took: Duration) {
        let mut calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);
        let (call, seconds) = (calls.entry(call.to_owned()).or_default(), took.as_secs_f64());
        *call.by_status.entry(status.as_u16()).or_default() += 1;
        call.seconds += seconds;
        call.within
            .iter_mut()
            .zip(BOUNDS)
            .for_each(|(count, bound)| *count += u64::from(seconds <= bound));
    }

    fn render(&self) -> Result<String, std::fmt::Error> {
        let head = |name, kind, help| {
            format!("# HELP kvorum_s3_{name} {help}\n# TYPE kvorum_s3_{name} {kind}\n")
        };
        let mut counts = head("requests_total", "counter", "Answered requests.");
        let mut times = head("request_seconds", "histogram", "Time until the response's headers.");
        for (call, metrics) in &*self.calls.lock().unwrap_or_else(PoisonError::into_inner) {
            for (status, count) in &metrics.by_status {
                writeln!(
                    counts,
                    "kvorum_s3_requests_total{{call=\"{call}\",status=\"{status}\"}} {count}"
                )?;
            }
            let (name, all) = ("kvorum_s3_request_seconds", metrics.by_status.values().sum());
            for (bound, count) in
                BOUNDS.iter().map(f64::to_string).zip(metrics.within).chain([("+Inf".into(), all)])
            {
                writeln!(times, "{name}_bucket{{call=\"{call}\",le=\"{bound}\"}} {count}")?;
            }
            writeln!(
                times,
                "{name}_sum{{call=\"{call}\"}} {}\n{name}_count{{call=\"{call}\"}} {all}",
                metrics.seconds
            )?;
        }
        for (name, kind, help, value) in [
            ("connections", "gauge", "Open connections.", &self.connections),
            ("received_bytes_total", "counter", "Bytes of request bodies.", &self.received_bytes),
            ("sent_bytes_total", "counter", "Bytes of objects sent to clients.", &self.sent_bytes),
            ("expired_total", "counter", "Deletes and aborts by lifecycle rules.", &self.expired),
            ("failed_sweeps_total", "counter", "Failed sweeps of a bucket.", &self.failed_sweeps),
        ] {
            writeln!(
                counts,
                "{}kvorum_s3_{name} {}",
                head(name, kind, help),
                value.load(Ordering::Relaxed)
            )?;
        }
        Ok(counts + &times)
    }
}

pub(crate) fn answer(gateway: &Gateway, path: &str) -> HttpResponse {
    let (status, text) = match path {
        "/metrics" => (StatusCode::OK, gateway.metrics.render().expect("a string takes any text")),
        "/readyz" => match gateway.fault() {
            Some(fault) => (StatusCode::SERVICE_UNAVAILABLE, fault + "\n"),
            None => (StatusCode::OK, "ok\n".into()),
        },
        "/healthz" => (StatusCode::OK, "ok\n".into()),
        _ => (StatusCode::NOT_FOUND, "the pages are /metrics, /healthz and /readyz\n".into()),
    };
    let mut response = HttpResponse::new(text.into());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; version=0.0.4"));
    response
}
