//! The property checkers: one module for each property, tested with fabricated histories that violate it.
//!
//! A checker works on plain ids, clocks and bit sets. It shares no logic with the engine or the store, so a bug there cannot also hide in
//! the checker. The modules in `world/checks` observe a run and call the checkers.

pub mod acceptors;
pub mod p10_epochs;
pub mod p11_transitions;
pub mod p12_trees;
pub mod p13_integrity;
pub mod p14_honest_results;
pub mod p15_large_values;
pub mod p16_reconstruction;
pub mod p17_fragment_gc;
pub mod p18_garbage_collection;
pub mod p19_liveness;
pub mod p1_acknowledged_writes;
pub mod p22_determinism;
pub mod p23_one_effect;
pub mod p24_explanations;
pub mod p25_expiry;
pub mod p26_linearizability;
pub mod p27_votes;
pub mod p28_notices;
pub mod p28_watches;
pub mod p29_readiness;
pub mod p2_convergence;
pub mod p30_repair;
pub mod p31_metadata;
pub mod p33_catalog;
pub mod p34_bucket_changes;
pub mod p35_archive;
pub mod p36_object_lock;
pub mod p3_siblings;
pub mod p4_domination;
pub mod p5_dots;
pub mod p6_contexts;
pub mod p7_sessions;
pub mod p8_resurrection;
pub mod p9_hints;
pub mod registers;

// Aliases for the names under which these modules were released.
#[doc(hidden)]
pub use self::{p16_reconstruction as p16_mending, p17_fragment_gc as p17_dropping};
pub mod versions;
