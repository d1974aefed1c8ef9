//! Commands that monitor a running cluster, and control its background tasks and repairs.

pub(crate) mod diag;
pub(crate) mod hints;
pub(crate) mod repair;
pub(crate) mod ring;
pub(crate) mod stats;
pub(crate) mod status;
pub(crate) mod tasks;
pub(crate) mod tombstones;
pub(crate) mod top;
pub(crate) mod why;
