//! This node's knowledge of the cluster: preference lists, quorums, and the health and clocks of its peers.

pub(super) mod breaker;
pub(super) mod clocks;
pub(super) mod peers;
pub(super) mod quorum;
pub(super) mod view;
