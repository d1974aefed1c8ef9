//! A Kvorum node: a pure engine, and the async runtime around it.
//!
//! [`engine`] decides: it is a state machine without clock, socket, thread or random source, and the simulator runs the very
//! same one. [`runtime`] reads the clock, owns sockets, disk threads and tasks, and carries the engine's effects out.
//! [`peer_message`] is what nodes say to each other about data. [`bulk`] stores and reads large values, beside the engine and as pure.
//! [`epoch`] says which layout serves.

pub mod bulk;
pub mod config;
pub mod engine;
pub mod epoch;
#[cfg(test)]
#[path = "../../tests/fuzz/mod.rs"]
mod fuzz;
pub mod identity;
pub mod invitation;
pub mod limits;
pub mod peer_message;
pub mod provision;
pub mod runtime;
