//! Counters and latency histograms of client requests.
//!
//! Latency runs from reading a request's last byte to the driver turn that answers it. Time spent in sockets is visible only to the client.

use std::cell::Cell;

use kvorum_protocol::Response;
use kvorum_protocol::message::{ErrorClass, RequestError, RequestKind};

use crate::runtime::metrics::histogram::Histogram;
use crate::runtime::metrics::{Exposition, Kind};

/// The values of the label `result`.
const RESULTS: [&str; 9] = [
    "ok",
    "not_found",
    "usage",
    "unavailable",
    "overloaded",
    "conflict",
    "refused",
    "unknown",
    "damaged",
];

/// The position in [`RESULTS`].
fn result_of(response: &Response) -> usize {
    let Response::Error { error } = response else { return 0 };
    match (error, error.class()) {
        (RequestError::Overloaded { .. }, _) => 4,
        (_, ErrorClass::NotFound) => 1,
        (_, ErrorClass::Usage) => 2,
        (_, ErrorClass::Unavailable) => 3,
        (_, ErrorClass::Conflict) => 5,
        (_, ErrorClass::Refused) => 6,
        (_, ErrorClass::Unknown) => 7,
        (_, ErrorClass::Damaged) => 8,
    }
}

/// The values of the label `outcome`.
const OUTCOMES: [&str; 4] = ["met", "incomplete", "short", "unknown"];

/// Counters of one node's client requests.
#[derive(Default)]
pub(crate) struct RequestCounts {
    results: [[Cell<u64>; RESULTS.len()]; RequestKind::LABELS.len()],
    times: [Histogram; RequestKind::LABELS.len()],
    outcomes: [[Cell<u64>; OUTCOMES.len()]; 2],
    owners: [Cell<u64>; 2],
    fallbacks: [Cell<u64>; 2],
}

fn add(cell: &Cell<u64>, more: u64) {
    cell.set(cell.get() + more);
}

/// Index of writes in `outcomes`, `owners` and `fallbacks`.
const WRITES: usize = 0;
/// Index of reads in the same arrays.
const READS: usize = 1;

impl RequestCounts {
    /// Counts an answer that took `ns` nanoseconds.
    pub(crate) fn answered(&self, operation: RequestKind, ns: u64, response: &Response) {
        self.count_result(operation, response);
        self.times[operation as usize].record_ns(ns);
        match response.bare() {
            Response::Put(done) => self.written(done.acked_owners, done.acked_fallbacks),
            Response::Update(done) => self.written(done.acked_owners, done.acked_fallbacks),
            Response::Get(done) => self.read(done.complete, done.owners, done.fallbacks),
            Response::Merged(done) => self.read(done.complete, done.owners, done.fallbacks),
            Response::Error { error } => self.failed(operation, error),
            _ => {}
        }
    }

    /// Counts a result without a latency. Used alone for requests that were not admitted.
    pub(crate) fn count_result(&self, operation: RequestKind, response: &Response) {
        add(&self.results[operation as usize][result_of(response)], 1);
    }

    fn written(&self, owners: u8, fallbacks: u8) {
        add(&self.outcomes[WRITES][0], 1);
        add(&self.owners[WRITES], owners.into());
        add(&self.fallbacks[WRITES], fallbacks.into());
    }

    fn read(&self, complete: bool, owners: u8, fallbacks: u8) {
        add(&self.outcomes[READS][usize::from(!complete)], 1);
        add(&self.owners[READS], owners.into());
        add(&self.fallbacks[READS], fallbacks.into());
    }

    fn failed(&self, operation: RequestKind, error: &RequestError) {
        let row = match operation {
            RequestKind::Put | RequestKind::Delete | RequestKind::Update => WRITES,
            RequestKind::Get => READS,
            _ => return,
        };
        match error {
            RequestError::Unavailable { .. } | RequestError::AppliedBelowW { .. } => {
                add(&self.outcomes[row][2], 1);
            }
            RequestError::OutcomeUnknown { .. } => add(&self.outcomes[row][3], 1),
            _ => {}
        }
    }

    /// Writes the request metrics. Request counts and latency histograms are omitted while they are empty.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        let help = "Client requests answered, by operation and result.";
        out.family("kvorum_requests_total", Kind::Counter, help);
        for (operation, name) in RequestKind::LABELS {
            for (result, count) in RESULTS.iter().zip(&self.results[operation as usize]) {
                if count.get() > 0 {
                    out.sample(&[("operation", name), ("result", result)], count.get() as f64);
                }
            }
        }
        let help = "Time from receiving a client's request to answering it, whatever the result.";
        out.family("kvorum_request_seconds", Kind::Histogram, help);
        for (operation, name) in RequestKind::LABELS {
            let times = &self.times[operation as usize];
            if times.counts().iter().any(|count| *count > 0) {
                times.expose(out, &[("operation", name)]);
            }
        }
        let help = "Quorums of single puts, deletes, updates and gets: met; met, but a node that may have newer data did not reply \
                    (incomplete); too few replies (short); not known (unknown).";
        out.family("kvorum_quorums_total", Kind::Counter, help);
        for (row, name) in ["write", "read"].into_iter().enumerate() {
            for (outcome, count) in OUTCOMES.iter().zip(&self.outcomes[row]) {
                out.sample(&[("kind", name), ("outcome", outcome)], count.get() as f64);
            }
        }
        let help = "Nodes counted in successful quorums, by role: owner or fallback.";
        out.family("kvorum_quorum_holders_total", Kind::Counter, help);
        for (row, name) in ["write", "read"].into_iter().enumerate() {
            let (owners, fallbacks) = (self.owners[row].get(), self.fallbacks[row].get());
            out.sample(&[("kind", name), ("holder", "owner")], owners as f64);
            out.sample(&[("kind", name), ("holder", "fallback")], fallbacks as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::Response;
    use kvorum_protocol::message::{GetDone, RequestError};

    use super::{RequestCounts, RequestKind};
    use crate::runtime::metrics::Exposition;

    #[test]
    fn answers_are_counted_by_operation_result_and_quorum() {
        let counts = RequestCounts::default();
        let done = GetDone {
            values: Vec::new(),
            context: None,
            complete: false,
            owners: 2,
            fallbacks: 1,
            needed: 2,
        };
        counts.answered(RequestKind::Get, 30_000, &Response::Get(done));
        let error = RequestError::Overloaded { retry_after_ms: 5 };
        counts.answered(RequestKind::Put, 10, &Response::Error { error });
        let error = RequestError::Overloaded { retry_after_ms: 5 };
        counts.count_result(RequestKind::Put, &Response::Error { error });
        let error = RequestError::Unavailable { needed: 2, got: 1, causes: Vec::new() };
        counts.answered(RequestKind::Delete, 10, &Response::Error { error });
        let mut out = Exposition::default();
        counts.expose(&mut out);
        let text = out.finish();
        for line in [
            "kvorum_requests_total{operation=\"get\",result=\"ok\"} 1",
            "kvorum_requests_total{operation=\"put\",result=\"overloaded\"} 2",
            "kvorum_request_seconds_count{operation=\"put\"} 1",
            "kvorum_requests_total{operation=\"delete\",result=\"unavailable\"} 1",
            "kvorum_request_seconds_count{operation=\"get\"} 1",
            "kvorum_quorums_total{kind=\"read\",outcome=\"incomplete\"} 1",
            "kvorum_quorums_total{kind=\"write\",outcome=\"short\"} 1",
            "kvorum_quorum_holders_total{kind=\"read\",holder=\"fallback\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line} is not in\n{text}");
        }
    }
}
