//! Integration tests of Merkle trees, anti-entropy exchanges and the ordered walk that rebuilds a replica.

mod exchange;
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
mod trees;
mod walk;
