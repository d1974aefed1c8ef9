//! Coordination of client requests.
//!
//! `route` validates a request and picks its machine: `put`, `get`, `list`, `batch` or `why` if this node coordinates it, and `forward` if
//! another node must. `consensus` does both for the keys of its buckets. The remaining modules are parts of those machines.

pub(super) mod archive;
pub(super) mod batch;
pub(super) mod consensus;
pub(super) mod forward;
pub(super) mod get;
pub(super) mod list;
pub(super) mod lock;
mod lww_clock_check;
pub(super) mod put;
pub(super) mod recent;
pub(super) mod replay_guard;
pub(super) mod resolve;
pub(super) mod resumed_write;
pub(super) mod retry_lookup;
pub(super) mod route;
pub(super) mod session;
pub(super) mod sloppy_quorum;
pub(super) mod why;
pub(super) mod write_queues;
