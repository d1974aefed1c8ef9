//! The deterministic simulator: a second runtime for the engine and the store.
//!
//! A whole cluster runs in one thread in virtual time. The nodes run the production engine and store. The network, disks, clocks, failure
//! detectors and clients are models with injected faults. A plan fully determines its run, so a failure can be replayed, shrunk and saved.
//!
//! [`expand`] turns a seed into a [`plan`], and the world plays it on the [`schedule`]. The [`oracle`] records which version really
//! superseded which, and the [`checkers`] compare every store event and response with it. A failed run is repeated to produce a readable
//! trace, and [`shrink`] searches for a smaller plan. Users write a [`scenario`] instead of a plan. [`consistency`] estimates stale reads.
//!
//! Terms used throughout:
//!
//! - *mint*: a store assigns a new dot to a write, which creates a version;
//! - *healing*: the moment at which all faults end and the liveness checks begin;
//! - *fault budget*: the losses that the cluster promises to survive; faults beyond it are skipped;
//! - *reclaimed*: removed by tombstone GC;
//! - *machine*: a production state machine, such as the one for a request, for gossip, or for large values (the *bulk machine*);
//! - *run of a node*: the life of one process, from its start until it dies;
//! - *planted bug*: a deliberate defect behind the feature `planted`, which shows that the checkers can fail.
//!
//! Not simulated: QUIC, client frames and threads. Peer messages are delivered whole, and only some runs encode them.

pub mod applied;
pub mod bits;
mod catalog_run;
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
