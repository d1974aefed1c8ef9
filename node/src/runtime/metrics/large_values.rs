//! The state of this node's large values: written by their thread, read by the driver, and logged when it changes.

use std::sync::{Mutex, PoisonError};

use kvorum_protocol::message::LargeValueStatus;
use kvorum_store::Now;

use super::{Exposition, Kind};
use crate::bulk::{Bulk, Upkeep};

/// How long values must be below full redundancy before that is logged, in milliseconds. It hides the brief gap after a restart.
const LOGGED_AFTER_MS: u64 = 5_000;

#[derive(Default)]
pub(crate) struct FragmentCounts(Mutex<Shared>);

/// The state that the bulk thread and the driver share.
#[derive(Default)]
struct Shared {
    latest: Option<LargeValues>,
    /// When to warn about values at risk, in monotonic nanoseconds. `None` if there are none.
    warn_at_ns: Option<u64>,
    has_warned: bool,
    /// How often the driver has reported lost records to the bulk machine.
    losses_reported: u64,
    /// How many of these reports `latest` reflects.
    losses_handled: u64,
}

/// The state at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LargeValues {
    pub(crate) status: LargeValueStatus,
    /// As [`Bulk::has_its_fragments`].
    pub(crate) has_fragments: bool,
    /// As [`Bulk::is_ready`].
    pub(crate) is_ready: bool,
    /// The number of fragments found corrupt or missing since startup.
    damaged: u64,
    pub(crate) upkeep: Upkeep,
}

impl FragmentCounts {
    /// Stores the bulk machine's current status, and logs any change.
    pub(crate) fn set(&self, bulk: &Bulk, now: Now) {
        let latest = LargeValues {
            status: bulk.status(),
            damaged: bulk.damaged_fragments(),
            upkeep: bulk.upkeep(),
            has_fragments: bulk.has_its_fragments(),
            is_ready: bulk.is_ready(),
        };
        let damaged = latest.damaged;
        let at_risk = latest.status.at_risk.known;
        let lost = latest.status.lost.known;
        let mut shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = shared.latest.replace(latest);
        shared.losses_handled = bulk.record_losses();
        if at_risk == 0 {
            shared.warn_at_ns = None;
        } else if shared.warn_at_ns.is_none() {
            shared.warn_at_ns = Some(now.after_ms(LOGGED_AFTER_MS));
        }
        let warns = shared.warn_at_ns.is_some_and(|at_ns| at_ns <= now.mono_ns);
        let has_warned = std::mem::replace(&mut shared.has_warned, warns);
        drop(shared);
        if damaged > before.map_or(0, |before| before.damaged) {
            tracing::warn!(damaged, "a fragment of a large value is damaged or missing");
        }
        if lost > before.map_or(0, |before| before.status.lost.known) {
            tracing::error!(
                lost,
                "large values are lost: too few of their fragments are left; kv repair ls lists them"
            );
        }
        match (has_warned, warns) {
            (false, true) => tracing::warn!(
                values = at_risk,
                "large values are below full redundancy; kv repair ls lists them"
            ),
            (true, false) => {
                tracing::info!("no large value of this node is below full redundancy any more")
            }
            _ => {}
        }
    }

    /// Keeps the node unready until the bulk thread has handled one more report of lost records.
    pub(crate) fn note_lost_records(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).losses_reported += 1;
    }

    /// The latest state, with bytes estimated from the mean fragment size.
    pub(crate) fn get(&self, mean_bytes: u64) -> LargeValues {
        let status = LargeValueStatus { is_starting: true, ..LargeValueStatus::default() };
        let shared = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut latest = shared.latest.unwrap_or(LargeValues {
            status,
            has_fragments: false,
            is_ready: false,
            damaged: 0,
            upkeep: Upkeep::default(),
        });
        if shared.losses_handled < shared.losses_reported {
            latest.is_ready = false;
            latest.status.is_starting = true;
        }
        latest.status.bytes = latest.status.fragments.saturating_mul(mean_bytes);
        latest
    }

    /// The counts of a ready node without fragments.
    #[cfg(test)]
    pub(crate) fn ready() -> FragmentCounts {
        let latest = LargeValues {
            status: LargeValueStatus::default(),
            has_fragments: true,
            is_ready: true,
            damaged: 0,
            upkeep: Upkeep::default(),
        };
        FragmentCounts(Mutex::new(Shared { latest: Some(latest), ..Shared::default() }))
    }
}

impl LargeValues {
    pub(super) fn expose(&self, out: &mut Exposition) {
        let LargeValueStatus { fragments, bytes, unchecked, at_risk, lost, .. } = self.status;
        let mut gauge = |name, help, value: u64| out.single(name, Kind::Gauge, help, value as f64);
        gauge("kvorum_fragments", "Fragments of large values on this node's disk.", fragments);
        gauge("kvorum_fragment_bytes", "Bytes of fragments, estimated from a sample.", bytes);
        let help = "Large values that this node has yet to check after a start or a change.";
        gauge("kvorum_large_values_unchecked", help, unchecked);
        let help = "Large values below full redundancy. Each is counted by one node.";
        gauge("kvorum_large_values_at_risk", help, at_risk.counted);
        let help =
            "Large values with too few fragments left to read them. Each is counted by one node.";
        gauge("kvorum_large_values_lost", help, lost.counted);
        let help = "Large values that this node has not found in place since their last change.";
        gauge("kvorum_large_values_unsettled", help, self.upkeep.unsettled);
        let mut counter =
            |name, help, value: u64| out.single(name, Kind::Counter, help, value as f64);
        let help = "Maintenance visits to large values.";
        counter("kvorum_large_value_visits_total", help, self.upkeep.visits);
        let help = "Maintenance visits that belong to the slow pass over all large values.";
        counter("kvorum_large_value_slow_visits_total", help, self.upkeep.slow_visits);
        let help = "Fragments found damaged or missing, which need reconstruction.";
        counter("kvorum_fragments_damaged_total", help, self.damaged);
    }
}

#[cfg(test)]
mod tests {
    use super::FragmentCounts;

    #[test]
    fn a_node_is_unready_from_the_moment_that_it_has_lost_records() {
        let counts = FragmentCounts::ready();
        assert!(counts.get(0).is_ready);
        counts.note_lost_records();
        let state = counts.get(0);
        assert!(!state.is_ready && state.status.is_starting);
    }
}
