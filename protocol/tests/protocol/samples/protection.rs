//! Messages and records for Object Lock, usage, quotas and required encryption.

use kvorum_protocol::message::{
    BucketUsage, ChangeAsk, ChangeStep, EditVersion, Quota, QuotaSet, Request, Response, Usage,
    UsageAsk, UsageDone,
};
use kvorum_protocol::version::ConditionalWrite;
use kvorum_protocol::{
    BucketLock, DefaultRetention, Lock, Retention, RetentionMode, VersionEdit, VersionSet,
    Versioning,
};

use super::{about, bucket, consensus, key, options, value};

const RETENTION: Retention =
    Retention { mode: RetentionMode::Compliance, until_ms: 1_900_000_000_000 };

pub(crate) const LOCK: Lock = Lock { retention: Some(RETENTION), hold: true };

pub(crate) const BUCKET_LOCK: BucketLock = BucketLock {
    default_retention: Some(DefaultRetention {
        mode: RetentionMode::Governance,
        duration_ms: 86_400_000,
    }),
};

pub(crate) const QUOTA: Quota = Quota { bytes: Some(5_000_000_000), versions: None };

pub(crate) fn requests() -> Vec<Request> {
    let edits = [
        VersionEdit::Retain { retention: Some(RETENTION), bypass: true },
        VersionEdit::Hold { hold: true },
        VersionEdit::RemoveBypassing,
    ];
    let edits = edits.map(|edit| {
        let (bucket, key) = (bucket(), key("greeting"));
        Request::EditVersion(EditVersion {
            bucket,
            key,
            revision: 3,
            edit,
            condition: Some(4),
            options: options(),
        })
    });
    let others = [
        Request::QuotaSet(QuotaSet { name: bucket(), quota: QUOTA }),
        Request::Usage(UsageAsk { bucket: Some(bucket()), options: options() }),
        Request::Change(ChangeAsk { step: ChangeStep::RequireEncryption, options: options() }),
    ];
    edits.into_iter().chain(others).collect()
}

pub(crate) fn usage() -> Response {
    let usage = Usage { keys: 2, versions: 3, bytes: 70_000, upload_bytes: 500 };
    Response::Usage(UsageDone {
        buckets: vec![BucketUsage { name: bucket(), usage, quota: QUOTA }],
        is_complete: true,
    })
}

/// One locked version.
pub(crate) fn version_set() -> VersionSet {
    let (mut set, put) = (VersionSet::default(), consensus::write(1, value("hello"), None));
    consensus::decide(
        &mut set,
        ConditionalWrite { versioning: Versioning::Enabled, about: about(), ..put },
    );
    set
}
