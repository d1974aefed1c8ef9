//! Commands for trying out and testing Kvorum: local clusters, the demo, benchmarks, chaos runs and the simulator.
//!
//! Only the command tree imports this module.

mod answer;
pub(crate) mod bench;
pub(crate) mod chaos;
pub(crate) mod demo;
pub(crate) mod dev;
mod local;
mod page;
mod poll;
pub(crate) mod sim;
