//! Black-box tests of the planner's guarantees: balance, distinct owners, zone spread, few moves and determinism.
//!
//! `model` checks the guarantees independently of the planner. `sweep` applies changes to clusters of 1 to 300 nodes, `random` searches for
//! counterexamples with proptest, `machines` does so with several nodes per machine, and `body` tests serialisation.

mod body;
mod machines;
mod model;
mod random;
mod sweep;
