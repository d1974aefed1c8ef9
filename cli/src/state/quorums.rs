//! Buckets whose R or W exceeds the number of nodes. Their requests fail although every node is up.

use kvorum_protocol::{BucketName, BucketSettings};
use serde_json::{Value, json};

use crate::terminal::output::units;

/// A quorum of a bucket that a cluster is too small for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct UnmetQuorum {
    pub(crate) bucket: BucketName,
    /// `reads` or `writes`.
    requests: &'static str,
    /// The option of `kv bucket set` that changes the quorum.
    option: char,
    needed: u8,
    nodes: usize,
}

impl UnmetQuorum {
    /// The quorums of a bucket that exceed `nodes`.
    pub(crate) fn of(bucket: &BucketName, settings: &BucketSettings, nodes: usize) -> Vec<Self> {
        let unmet = |(requests, option, quorum): (&'static str, char, Option<u8>)| {
            let needed = quorum.filter(|quorum| usize::from(*quorum) > nodes)?;
            Some(UnmetQuorum { bucket: bucket.clone(), requests, option, needed, nodes })
        };
        [("reads", 'r', settings.r), ("writes", 'w', settings.w)]
            .into_iter()
            .filter_map(unmet)
            .collect()
    }

    /// The warning if the cluster has too few nodes now.
    pub(crate) fn warning(&self) -> String {
        let UnmetQuorum { bucket, requests, option, needed, nodes } = self;
        format!(
            "warning: all {requests} of bucket {bucket} fail: they need {needed} nodes, and the cluster has {}. \
             Add nodes, or run: kv bucket set {bucket} -{option} {nodes}",
            units::plural(*nodes as u64, "node")
        )
    }

    /// The warning if the running layout change leaves too few nodes.
    pub(crate) fn warning_of_change(&self) -> String {
        let UnmetQuorum { bucket, requests, option, needed, nodes } = self;
        format!(
            "warning: {requests} of bucket {bucket} need {needed} nodes, and the running layout change leaves {nodes}. \
             Run: kv bucket set {bucket} -{option} {nodes}, or: kv cluster cancel"
        )
    }

    pub(crate) fn json(&self) -> Value {
        json!({ "bucket": self.bucket.as_str(), "requests": self.requests, "needed": self.needed, "nodes": self.nodes })
    }
}
