//! The simulated servers: production code, driven by a model of the runtime.

pub(super) mod bulk;
pub(super) mod detectors;
pub(super) mod epochs;
pub(super) mod metadata;
pub(super) mod node;
pub(super) mod timing;
