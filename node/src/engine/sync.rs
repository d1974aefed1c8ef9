//! Replica synchronisation.

pub(super) mod anti_entropy;
pub(super) mod corruption_repair;
pub(super) mod hinted_handoff;
pub(super) mod read_repair;
pub(super) mod rebalance;
pub(super) mod rebuild;
pub(super) mod repair;
