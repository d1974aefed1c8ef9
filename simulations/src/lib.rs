//! The deterministic simulator: a second runtime for the engine and the store.
//!
//! A whole cluster runs in one thread in virtual time. The nodes are the production engine and the production shard
//! with its workers. Network, disks, clocks, failure detectors and clients are models with faults. A plan determines
//! every bit of its run, so a failure can be replayed, shrunk and kept as a plan.
//!
//! [`expand`] turns a seed into a [`plan`]. The world plays it on the [`schedule`]. The [`oracle`] keeps the shadow
//! history, and the [`checkers`], one file for each property, judge every store event and every response. After a
//! failure the run is repeated with its text, and [`shrink`] looks for a smaller plan.
//!
//! A [`scenario`] is a plan that a user writes, and [`consistency`] says how often reads are stale.
//!
//! Not simulated: QUIC, frames to clients, threads. Peer messages are not split, and only a part of the runs encodes
//! them.

pub mod bits;
pub mod checkers;
pub mod consistency;
pub mod expand;
pub mod fragments;
pub mod history;
pub mod holders;
pub mod limits;
pub mod network;
pub mod oracle;
pub mod plan;
pub mod reached;
pub mod run;
pub mod scale;
pub mod scenario;
pub mod schedule;
pub mod shrink;
pub mod streams;
pub mod swarm;
pub mod trace;
pub mod violation;
mod world;
