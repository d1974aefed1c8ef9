//! What this node knows of the cluster.

pub(super) mod breaker;
pub(super) mod clocks;
pub(super) mod peers;
pub(super) mod quorum;
pub(super) mod view;
