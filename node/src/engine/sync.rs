//! Replica synchronisation: the ways in which records move between nodes after a write. "How replicas converge" in `docs/concepts.md`
//! compares them, and links each to its module.
//!
//! Each has its own condition for being complete. All end in the same merge of version sets, so they can overlap or repeat safely.
//! `full_sync` reports when hinted handoff and anti-entropy have both been completed once.

pub(super) mod anti_entropy;
pub(super) mod corruption_repair;
pub(super) mod full_sync;
pub(super) mod hinted_handoff;
pub(super) mod read_repair;
pub(super) mod rebalance;
pub(super) mod rebuild;
pub(super) mod repair;
