//! Replica synchronisation: the seven ways in which records move between nodes after a write.
//!
//! | module | trigger | finds keys by | direction | removes the source |
//! |---|---|---|---|---|
//! | `read_repair` | a get | digests | push | no |
//! | `hinted_handoff` | an owner is back | the list of hints | push | yes |
//! | `anti_entropy` | a timer | Merkle trees | both | no |
//! | `repair` | an operator | a full listing | both | no |
//! | `corruption_repair` | a checksum error | the store's report | pull | no |
//! | `rebuild` | data loss, or new partitions | an ordered scan | pull | no |
//! | `rebalance` | the node is no longer an owner | pages of digests | push | yes |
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
