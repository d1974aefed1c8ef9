//! The driver's checks after each batch of events.
//!
//! - **Clocks.** A wrong wall clock is logged when it is detected, when it changes much, and then once an hour.
//! - **Disks.** Free space is passed to the store, and changes of state are logged. Index memory is checked at the same time.
//! - **Lost stores.** If the cluster metadata shows that this store replaced another, it is rebuilt from the other replicas, even though
//!   its directory shows no loss.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::engine::Now;
use crate::runtime::driver::Driver;

/// Milliseconds between clock checks.
const LOOK_EVERY_MS: u64 = 1_000;

/// The minimum time between log lines about one node's clock, and the time between reminders.
const QUIET_MS: u64 = 60_000;
const REMIND_MS: u64 = 3_600_000;

/// The last logged clock offset of each node.
#[derive(Default)]
pub(super) struct WrongClocks {
    said: BTreeMap<NodeId, Said>,
    next_ns: u64,
}

#[derive(Clone, Copy)]
struct Said {
    off_ms: i64,
    at_ns: u64,
}

impl WrongClocks {
    /// Whether to log this offset now. 0 means that the clock is correct.
    fn is_news(&mut self, now_ns: u64, node: NodeId, off_ms: i64) -> bool {
        let Some(said) = self.said.get(&node).copied() else {
            if off_ms != 0 {
                self.said.insert(node, Said { off_ms, at_ns: now_ns });
            }
            return off_ms != 0;
        };
        let since_ms = now_ns.saturating_sub(said.at_ns) / NS_PER_MS;
        let has_changed = off_ms.abs_diff(said.off_ms) > said.off_ms.unsigned_abs() / 2;
        let is_due = has_changed || (off_ms != 0 && since_ms >= REMIND_MS);
        if since_ms < QUIET_MS || !is_due {
            return false;
        }
        self.said.insert(node, Said { off_ms, at_ns: now_ns });
        true
    }
}

impl Driver {
    pub(super) fn log_wrong_clocks(&mut self, now: Now) {
        if now.mono_ns < self.wrong_clocks.next_ns {
            return;
        }
        self.wrong_clocks.next_ns = now.after_ms(LOOK_EVERY_MS);
        let engine = &self.parts.engine;
        let own_off_ms = engine.stats().clock_off_ms;
        self.parts.clock_off.set(own_off_ms);
        for member in &self.parts.cluster.view().members {
            let off_ms = match member.id == self.parts.me {
                true => own_off_ms,
                false => engine.peer_stats(member.id).clock_off_ms,
            };
            if self.wrong_clocks.is_news(now.mono_ns, member.id, off_ms) {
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
        self.parts.shard.note_free(self.parts.engine.time(now), free_bytes);
        let store = self.parts.shard.stats();
        self.parts.disks.log_change(now, &measured, &store);
        self.parts.memory.log_change(&store);
    }
}

/// The state of lost-store detection.
pub(super) struct Losses {
    /// The metadata has changed since the last check.
    is_news: bool,
    /// This store must be recorded in the metadata once it is complete.
    is_owed: bool,
    /// Earlier stores whose records are being rebuilt.
    missed: BTreeSet<u128>,
}

impl Default for Losses {
    fn default() -> Losses {
        Losses { is_news: true, is_owed: true, missed: BTreeSet::new() }
    }
}

impl Losses {
    /// The facts were changed.
    pub(super) fn look_again(&mut self) {
        self.is_news = true;
    }
}

impl Driver {
    /// Starts a rebuild if this store replaced another, and records the store once it is complete. Returns whether it did anything.
    pub(super) fn check_lost_stores(&mut self, now: Now) -> bool {
        let (cluster, shard, losses) =
            (&mut self.parts.cluster, &mut self.parts.shard, &mut self.losses);
        let tells = losses.is_owed && !shard.is_refilling();
        if !losses.is_news && !tells {
            return false;
        }
        let store = shard.store_id();
        if tells {
            cluster.note_store(store, &losses.missed);
            losses.is_owed = false;
        }
        losses.is_news = false;
        let missed = cluster.missed_stores(store);
        if !missed.is_subset(&losses.missed) {
            tracing::warn!(
                stores = missed.len(),
                "this node's store has replaced an earlier one; rebuilding its records from the other replicas"
            );
            (losses.missed, losses.is_owed) = (missed, true);
            shard.begin_refilling(self.parts.engine.time(now));
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use kvorum_ring::NodeId;

    use super::{QUIET_MS, REMIND_MS, WrongClocks};

    #[test]
    fn a_wrong_clock_is_named_when_it_is_found_and_then_rarely() {
        let mut clocks = WrongClocks::default();
        let mut is_news = |ms: u64, off_ms| clocks.is_news(ms * 1_000_000, NodeId(1), off_ms);
        assert!(!is_news(0, 0) && is_news(1, -5_000) && !is_news(2, -5_000));
        assert!(!is_news(3, 0), "too soon after the last line");
        assert!(!is_news(QUIET_MS + 1, -5_010), "the same");
        assert!(is_news(REMIND_MS + 1, -5_010));
        assert!(is_news(REMIND_MS + QUIET_MS + 1, 3_600_000), "another one");
        assert!(is_news(REMIND_MS + 2 * QUIET_MS + 1, 0));
        assert!(!is_news(9 * REMIND_MS, 0) && is_news(9 * REMIND_MS + 1, 2_000));
    }
}
