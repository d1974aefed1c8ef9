//! Tests that run whole clusters in the simulator: random seeds, scripted failures, saved plans and scenarios.
//!
//! With the feature `planted` they run more seeds, and also check that each planted bug is detected. A plan names the bug that it enables,
//! and only that run's nodes get it, so tests can share this process.

mod changes;
mod clocks;
mod cores;
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
#[cfg(feature = "planted")]
mod hunts;
mod known_bugs;
mod large_values;
mod plans;
mod regress;
mod scale;
mod scenarios;
mod seeds;
mod tombstone_gc;
