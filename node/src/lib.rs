//! A Kvorum node: a pure engine, and the async runtime around it.
//!
//! - [`engine`] makes all decisions about records. It is a state machine without clock, I/O or randomness, which the simulator also runs.
//! - [`bulk`] is a second pure state machine, which stores and reads erasure-coded large values.
//! - [`readiness`] decides from the state of both whether the node is ready.
//! - [`serving`] decides when a starting node accepts clients, and [`lost_stores`] whether its directory was replaced. Both are pure.
//! - [`access`] decides which requests a client may make. It is pure too.
//! - [`runtime`] owns the clock, sockets and threads, and carries out the effects of the machines.
//! - [`peer_message`] defines the messages between engines, [`epoch`] the agreed layout, and [`catalog`] the agreed buckets and tokens.
//! - [`config`], [`identity`], [`invitation`] and [`provision`] cover settings, certificates and the creation of node directories.

pub mod access;
pub mod bulk;
pub mod catalog;
pub mod config;
pub mod engine;
pub mod epoch;
#[cfg(test)]
#[path = "../../tests/fuzz/mod.rs"]
mod fuzz;
pub mod identity;
pub mod invitation;
pub mod limits;
pub mod lost_stores;
pub mod peer_message;
pub mod provision;
pub mod readiness;
pub mod runtime;
pub mod serving;
