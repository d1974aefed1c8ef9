//! Changes of a cluster's members as the operator sees them: what is planned, what it costs, what a loss means, and how far a change is.
//!
//! Nodes agree on a layout and move the data, and this side plans it. [`survey`] asks the nodes. All else is pure, and computes from that.

pub(crate) mod cost;
pub(crate) mod loss;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod refusal;
#[cfg(test)]
pub(crate) mod sample;
pub(crate) mod survey;
