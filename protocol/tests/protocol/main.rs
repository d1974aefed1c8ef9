//! Integration tests of the protocol crate: the encoding, version sets, CRDTs, golden vectors and the specification.
//!
//! `fuzz` installs an allocator that counts memory per thread, so other tests of this binary do not disturb its limits.

mod archive;
mod coding;
mod consensus;
mod contexts;
mod description;
mod encoding;
mod ended_actors;
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
mod fuzzed;
mod hostile_bytes;
mod imports;
mod keys;
mod merge_laws;
mod mergeable;
mod minting;
mod object_lock;
#[path = "../../../tests/fuzz/planted.rs"]
mod planted;
mod readable;
mod samples;
mod small_scope;
mod specification;
mod uploads;
mod vectors;
mod versioning;
mod watch;
