//! The mirror's admin port, which serves its metrics.

use std::net::SocketAddr;
use std::sync::Arc;

use kvorum_protocol::exposition::{Exposition, Kind};
use kvorum_s3::admin::{self, Page};
use tokio::net::TcpListener;

use super::status::{Counts, Status};
use crate::terminal::failure::{Failure, Outcome};

/// Serves `/metrics` in the background, and returns the server's URL.
pub(super) async fn serve(status: Arc<Status>, address: SocketAddr) -> Outcome<String> {
    let failed = |error| Failure::usage(format!("cannot listen at {address}: {error}"));
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    tokio::spawn(admin::serve(listener, move |path| match path {
        "/metrics" => Page::Found(render(&status)),
        _ => Page::Missing("Try /metrics\n"),
    }));
    Ok(format!("http://{address}"))
}

fn render(status: &Status) -> String {
    let mut out = Exposition::default();
    let help = "The age of the oldest change that the target may lack.";
    out.single("kvorum_mirror_lag_seconds", Kind::Gauge, help, status.lag().as_secs_f64());
    let help = "Keys that wait to be copied.";
    out.single("kvorum_mirror_pending_keys", Kind::Gauge, help, status.pending_keys() as f64);
    let help = "Keys that differ because of a loss in the source.";
    out.single("kvorum_mirror_incomplete_keys", Kind::Gauge, help, status.incomplete_keys() as f64);

    let Counts { written, deleted, scans, errors, .. } = status.counts();
    let mut counter = |name, help, count: u64| out.single(name, Kind::Counter, help, count as f64);
    counter("kvorum_mirror_written_total", "Keys written to the target.", written);
    counter("kvorum_mirror_deleted_total", "Keys deleted from the target.", deleted);
    counter("kvorum_mirror_scans_total", "Completed comparisons of a whole bucket.", scans);
    counter("kvorum_mirror_errors_total", "Failures that led to a retry.", errors);
    out.finish()
}
