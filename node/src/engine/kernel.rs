//! The framework that all machines run in: their interface, tokens and timers, the background scheduler, the event log and the metrics.

pub(super) mod events;
pub(super) mod machine;
pub(crate) mod pace;
pub(super) mod registry;
pub(super) mod stats;
