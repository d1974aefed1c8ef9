//! Everything that acts on the cluster from outside: clients, operators and faults.

pub(super) mod clients;
pub(super) mod conditions;
pub(super) mod fault_budget;
pub(super) mod faults;
pub(super) mod metadata_reads;
pub(super) mod operators;
pub(super) mod repairs;
pub(super) mod rewrites;
pub(super) mod transfers;
pub(super) mod triggers;
pub(super) mod watcher;
