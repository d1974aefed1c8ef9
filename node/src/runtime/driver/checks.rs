//! The driver's checks after each batch of events.
//!
//! - **Clocks.** A wrong wall clock is logged when it is detected, when its offset changes by more than half, and otherwise once an hour.
//! - **Disks.** Free space is passed to the store, and changes of state are logged. Index memory is checked at the same time.
//! - **Lost stores.** If the cluster metadata shows that this store replaced another, it is rebuilt from the other replicas, even though
//!   its directory shows no loss.

use std::collections::BTreeMap;

use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::BulkInput;
use crate::engine::Now;
use crate::runtime::clock::Offsets;
use crate::runtime::driver::Driver;

/// Milliseconds between clock checks.
const CHECK_EVERY_MS: u64 = 1_000;

/// The minimum time between log lines about one node's clock, and the time between reminders.
const QUIET_MS: u64 = 60_000;
const REMIND_MS: u64 = 3_600_000;

/// The last logged clock offset of each node.
#[derive(Default)]
pub(super) struct WrongClocks {
    logged: BTreeMap<NodeId, Logged>,
    next_ns: u64,
}

#[derive(Clone, Copy)]
struct Logged {
    off_ms: i64,
    at_ns: u64,
}

impl WrongClocks {
    /// Whether to log this offset now. 0 means that the clock is correct.
    fn should_log(&mut self, now_ns: u64, node: NodeId, off_ms: i64) -> bool {
        let Some(logged) = self.logged.get(&node).copied() else {
            if off_ms != 0 {
                self.logged.insert(node, Logged { off_ms, at_ns: now_ns });
            }
            return off_ms != 0;
        };
        let since_ms = now_ns.saturating_sub(logged.at_ns) / NS_PER_MS;
        let has_changed = off_ms.abs_diff(logged.off_ms) > logged.off_ms.unsigned_abs() / 2;
        let is_due = has_changed || (off_ms != 0 && since_ms >= REMIND_MS);
        if since_ms < QUIET_MS || !is_due {
            return false;
        }
        self.logged.insert(node, Logged { off_ms, at_ns: now_ns });
        true
    }
}

impl Driver {
    pub(super) fn log_wrong_clocks(&mut self, now: Now) {
        if now.mono_ns < self.wrong_clocks.next_ns {
            return;
        }
        self.wrong_clocks.next_ns = now.after_ms(CHECK_EVERY_MS);
        let engine = &self.parts.engine;
        let own_off_ms = engine.stats().clock_off_ms;
        let doubt_ms = engine.time(now).wall_ms.saturating_sub(engine.store_time(now).wall_ms);
        self.parts.clock_off.set(Offsets { ahead_ms: own_off_ms, doubt_ms });
        for member in &self.parts.cluster.view().members {
            let off_ms = match member.id == self.parts.me {
                true => own_off_ms,
                false => engine.peer_stats(member.id).clock_off_ms,
            };
            if self.wrong_clocks.should_log(now.mono_ns, member.id, off_ms) {
                log_change(&member.name, off_ms);
            }
        }
    }
}

fn log_change(node: &str, off_ms: i64) {
    let seconds = off_ms.unsigned_abs() as f64 / 1e3;
    match off_ms {
        0 => tracing::info!(node, "the wall clock of {node} is right again"),
        _ => tracing::warn!(
            node,
            seconds,
            "the wall clock of {node} is {seconds:.0} s {} the time that most nodes share. Correct it, and synchronise it with NTP. \
             Until then {node} uses the shared time to expire values",
            if off_ms > 0 { "ahead of" } else { "behind" },
        ),
    }
}

impl Driver {
    /// Passes a new measurement to the store, and logs any change of state.
    pub(super) fn check_disks(&mut self, now: Now) {
        let Some(measured) = self.parts.disks.news() else { return };
        let free_bytes = measured.log.map(|log| log.free_bytes);
        self.parts.shard.note_free(self.parts.engine.store_time(now), free_bytes);
        if measured.fault().is_some() {
            self.parts.bulk.reply(BulkInput::DiskFault);
        }
        let large_values = self.parts.meters.fragments.get(measured.mean_fragment_bytes);
        self.parts.shard.note_inventory_bytes(large_values.upkeep.inventory_bytes);
        let store = self.parts.shard.stats();
        self.parts.disks.log_change(now, &measured, &store);
        self.parts.memory.log_change(&store);
    }
}

impl Driver {
    /// Starts a rebuild if this store replaced another, and announces any rebuild. Returns whether a check was due.
    pub(super) fn check_lost_stores(&mut self, now: Now) -> bool {
        let (cluster, shard) = (&mut self.parts.cluster, &mut self.parts.shard);
        let checked =
            cluster.check_store(&mut self.lost_stores, shard.store_id(), shard.is_rebuilding());
        let Some(finding) = checked else { return false };
        if finding.must_rebuild {
            tracing::warn!(
                "this node's store has replaced an earlier one; rebuilding its records from the other replicas"
            );
            shard.begin_rebuilding(self.parts.engine.store_time(now));
        }
        cluster.note_rebuilding(shard.is_rebuilding());
        true
    }
}

#[cfg(test)]
mod tests {
    use kvorum_ring::NodeId;

    use super::{QUIET_MS, REMIND_MS, WrongClocks};

    #[test]
    fn a_wrong_clock_is_logged_when_detected_and_then_rarely() {
        let mut clocks = WrongClocks::default();
        let mut should_log = |ms: u64, off_ms| clocks.should_log(ms * 1_000_000, NodeId(1), off_ms);
        assert!(!should_log(0, 0) && should_log(1, -5_000) && !should_log(2, -5_000));
        assert!(!should_log(3, 0), "too soon after the last line");
        assert!(!should_log(QUIET_MS + 1, -5_010), "the same");
        assert!(should_log(REMIND_MS + 1, -5_010));
        assert!(should_log(REMIND_MS + QUIET_MS + 1, 3_600_000), "another one");
        assert!(should_log(REMIND_MS + 2 * QUIET_MS + 1, 0));
        assert!(!should_log(9 * REMIND_MS, 0) && should_log(9 * REMIND_MS + 1, 2_000));
    }
}
