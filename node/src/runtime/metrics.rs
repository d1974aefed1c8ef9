//! A node's metrics.
//!
//! Counters and gauges live in the engine, the store and the connections, and here for events that only the runtime sees. They are
//! collected on request and rendered in Prometheus' text format. Scrapers read them at the admin port, and `kv` through a diagnosis.
//! `docs/reference/metrics.md` documents every family, which a test enforces.
//!
//! **Invariant:** counting takes no lock and reads no clock on the request path. The store's threads use atomics.

mod histogram;
mod large_values;
mod render;
mod requests;
mod timed_files;

use std::cell::{Cell, RefCell};
use std::fs;
use std::rc::Rc;
use std::sync::Arc;

pub(crate) use kvorum_protocol::exposition::{CONTENT_TYPE, Exposition, Kind};
pub(crate) use large_values::{FragmentCounts, LargeValues};
pub(crate) use render::expose;
pub(crate) use requests::RequestCounts;
pub(crate) use timed_files::{SyncTimes, TimedFiles};

use kvorum_protocol::message::CertificateErrors;

use crate::runtime::tls::rejections::Rejections;

/// The runtime's own counters.
#[derive(Default)]
pub(crate) struct Meters {
    /// The clients' requests.
    pub(crate) requests: RequestCounts,
    /// Syncs of the store's files, counted by its threads.
    pub(crate) syncs: Arc<SyncTimes>,
    /// Fragments of large values, counted by their thread.
    pub(crate) fragments: Arc<FragmentCounts>,
    /// Reloads of the certificate files.
    pub(crate) credentials: CredentialCounts,
    /// Certificate rejections on all ports.
    pub(crate) rejections: Rc<Rejections>,
}

impl Meters {
    /// `syncs` is passed in because the store opens, and syncs, before the other counters exist.
    pub(crate) fn new(syncs: Arc<SyncTimes>) -> Meters {
        Meters { syncs, ..Meters::default() }
    }
}

/// Successful and failed reloads of the certificate files, and the current errors.
#[derive(Default)]
pub(crate) struct CredentialCounts {
    taken: Cell<u64>,
    refused: Cell<u64>,
    pub(crate) errors: RefCell<CertificateErrors>,
}

impl CredentialCounts {
    /// Counts a successful reload.
    pub(crate) fn taken(&self) {
        self.taken.set(self.taken.get() + 1);
    }

    /// Counts a failed reload.
    pub(crate) fn refused(&self) {
        self.refused.set(self.refused.get() + 1);
    }

    /// Writes the certificate metrics. `expires_at_ms` is in milliseconds since 1970.
    pub(crate) fn expose(&self, out: &mut Exposition, expires_at_ms: u64) {
        let help = "When the node's certificate expires, in seconds since 1970.";
        let name = "kvorum_certificate_expires_timestamp_seconds";
        out.single(name, Kind::Gauge, help, expires_at_ms as f64 / 1e3);
        let help = "Reloads of changed certificate files, by result.";
        out.family("kvorum_certificate_renewals_total", Kind::Counter, help);
        for (result, count) in [("taken", &self.taken), ("refused", &self.refused)] {
            out.sample(&[("result", result)], count.get() as f64);
        }
        let help = "1 while others refuse the certificate in use, or the node cannot use its certificate files.";
        out.family("kvorum_certificate_unusable", Kind::Gauge, help);
        let errors = self.errors.borrow();
        for (what, error) in [("in_use", &errors.in_use), ("files", &errors.files)] {
            out.sample(&[("what", what)], f64::from(error.is_some()));
        }
    }
}

/// CPU and memory usage of this process, over all threads.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct ProcessUse {
    /// Seconds of processor time, in user mode and in the kernel.
    pub(crate) cpu_seconds: f64,
    /// The share of the thread that took this sample.
    pub(crate) thread_cpu_seconds: f64,
    /// Resident memory; `None` without `/proc`.
    pub(crate) resident_bytes: Option<u64>,
}

impl ProcessUse {
    pub(crate) fn now() -> ProcessUse {
        let seconds = |clock| {
            let time = rustix::time::clock_gettime(clock);
            time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
        };
        ProcessUse {
            thread_cpu_seconds: seconds(rustix::time::ClockId::ThreadCPUTime),
            cpu_seconds: seconds(rustix::time::ClockId::ProcessCPUTime),
            resident_bytes: resident_bytes(),
        }
    }
}

fn resident_bytes() -> Option<u64> {
    let text = fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = text.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

#[cfg(test)]
mod process_tests {
    use super::ProcessUse;

    #[test]
    fn a_process_that_works_uses_the_processor() {
        let before = ProcessUse::now();
        let mut sum = 0_u64;
        while ProcessUse::now().cpu_seconds <= before.cpu_seconds {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
        if cfg!(target_os = "linux") {
            assert!(before.resident_bytes.is_some_and(|bytes| bytes > 100_000), "{before:?}");
        }
    }
}
