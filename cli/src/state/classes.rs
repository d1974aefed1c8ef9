//! The replication classes that matter to an operator.
//!
//! A class stays in the layout after its last bucket is deleted. It then has no data, so it must not affect a verdict, warning or estimate.

use std::collections::BTreeMap;

use kvorum_protocol::{BucketName, BucketSettings};
use kvorum_ring::{ClassId, Layout, ReplicationClass};

/// The classes of these buckets. The default class always counts, because an access token may hide the bucket `default`.
pub(crate) fn classes_in_use(
    layout: &Layout,
    buckets: &BTreeMap<BucketName, BucketSettings>,
) -> Vec<ReplicationClass> {
    let is_used = |id: ClassId| id == ClassId(0) || buckets.values().any(|it| it.class == id);
    layout.classes().filter(|class| is_used(class.id())).collect()
}
