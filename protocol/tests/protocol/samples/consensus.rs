//! Requests and records of `consensus` buckets.

use kvorum_protocol::message::{Bucket, BucketSet, Delete};
use kvorum_protocol::version::{Ballot, ConditionalWrite, Decision, Floor};
use kvorum_protocol::{
    About, Actor, BucketSettings, Change, MergeRule, OperationId, Replaces, Request,
    RequestOptions, VersionSet,
};

use super::{OPERATION, WRITTEN_MS, bucket, key, value};

pub(crate) fn requests() -> [Request; 2] {
    let settings = BucketSettings {
        rule: MergeRule::Consensus,
        state: Some(super::versions::STATE),
        revision: Some(super::BUCKET_REVISION),
        inline_bytes: Some(256 << 10),
        lock: Some(super::protection::BUCKET_LOCK),
        has_policy: true,
        quota: Some(super::protection::QUOTA),
        ..BucketSettings::default()
    };
    let replaces = Replaces::Revision { revision: 300 };
    let options = RequestOptions::new(OPERATION.at(WRITTEN_MS * 1_000));
    [
        Request::BucketCreate(BucketSet { bucket: Bucket { name: bucket(), settings } }),
        Request::Delete(Delete { bucket: bucket(), key: key("greeting"), replaces, options }),
    ]
}

/// A first attempt. Its actor is `number`, and its time increases with `number`.
pub(crate) fn write(number: u64, change: Change, condition: Option<u64>) -> ConditionalWrite {
    let operation = OperationId(u128::from(number) << 64).at(WRITTEN_MS * 1_000 + number);
    let about = About::default();
    ConditionalWrite {
        change,
        condition,
        beneath: None,
        is_copy: false,
        archived: None,
        operation,
        about,
        versioning: Default::default(),
        upload_ttl_ms: None,
        passed_ms: 0,
        marks_absent: true,
        is_retry: false,
        may_be_applied: false,
    }
}

pub(crate) fn decide(set: &mut VersionSet, write: ConditionalWrite) -> Decision {
    set.decide(write, Floor::default(), WRITTEN_MS)
}

/// The record of a new key whose coordinator has won a ballot.
pub(crate) fn leading(floor: Floor) -> VersionSet {
    VersionSet::empty().prepared(Actor(7), floor).adopted(floor)
}

/// A value, a remembered refusal, a horizon and a later promise.
pub(crate) fn version_set() -> VersionSet {
    let mut set = leading(Floor { round: 2, count: 299, time_us: WRITTEN_MS * 1_000 });
    decide(&mut set, write(1, value("won"), Some(0)));
    decide(&mut set, ConditionalWrite { is_retry: true, ..write(2, value("lost"), Some(0)) });
    set.merge(&VersionSet::promise(Ballot { round: 4, actor: 9 }))
}
