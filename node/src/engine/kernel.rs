//! Runs the state machines.

pub(super) mod events;
pub(super) mod machine;
pub(crate) mod pace;
pub(super) mod registry;
pub(super) mod stats;
