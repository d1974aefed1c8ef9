//! Collects and interprets the state of a running cluster: its health, its metrics, and the progress of rebalancing.

pub(crate) mod classes;
pub(crate) mod cost;
pub(crate) mod health;
pub(crate) mod large_values;
pub(crate) mod long_histories;
pub(crate) mod machines;
pub(crate) mod metrics;
pub(crate) mod progress;
pub(crate) mod quorums;
pub(crate) mod quotas;
pub(crate) mod refusal;
#[cfg(test)]
pub(crate) mod sample;
pub(crate) mod survey;
