//! Integration tests of SWIM membership and of the gossip of cluster metadata.

mod facts;
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
mod membership;
