//! Messages and records for versioning, deleted buckets and the scopes of tokens.

use kvorum_protocol::access::{PrefixGrant, S3Role, S3Secret};
use kvorum_protocol::message::{
    BucketRequest, BucketState, EditVersion, GetValue, GetVersions, KeyVersion, KeyVersions, List,
    ListVersions, Nothing, Request, Response, TokenScope, VersionPage,
};
use kvorum_protocol::version::ConditionalWrite;
use kvorum_protocol::{Actor, Change, Dot, Rights, Tag, VersionEdit, VersionSet, Versioning};

use super::{WRITTEN_MS, bucket, consensus, key, options};

pub(crate) const STATE: BucketState =
    BucketState { versioning: Versioning::Enabled, created_ms: WRITTEN_MS, is_deleted: false };

pub(crate) fn scope() -> TokenScope {
    let prefixes = vec![PrefixGrant { bucket: bucket(), prefix: key("gre"), rights: Rights::READ }];
    TokenScope { prefixes, s3: Some(S3Role::Key { secret: Some(S3Secret([7; 20])) }) }
}

pub(crate) fn retag() -> VersionEdit {
    VersionEdit::Retag {
        prefix: "pl".into(),
        tags: vec![Tag { name: "place".into(), value: "Lisbon".into() }],
    }
}

pub(crate) fn requests() -> [Request; 6] {
    [
        Request::BucketDelete(BucketRequest { name: bucket() }),
        Request::BucketVacancy { name: bucket(), options: options() },
        Request::GatewayTokens(Nothing {}),
        Request::GetVersions(GetVersions {
            bucket: bucket(),
            key: key("greeting"),
            revision: Some(3),
            options: options(),
        }),
        Request::ListVersions(ListVersions { list: List::new(bucket(), options()), history: true }),
        Request::EditVersion(EditVersion {
            bucket: bucket(),
            key: key("greeting"),
            revision: 3,
            edit: retag(),
            condition: Some(4),
            options: options(),
        }),
    ]
}

pub(crate) fn responses() -> [Response; 2] {
    let value = GetValue::new(Dot::new(Actor(7), 3), "hello".into());
    let item = KeyVersions {
        key: key("greeting"),
        versions: vec![KeyVersion {
            value,
            is_null: true,
            is_marker: false,
            added_ms: 1_798_000_000_000,
        }],
    };
    let page = VersionPage {
        items: vec![item.clone()],
        next: Some(key("greeting")),
        prefixes: vec![key("a/")],
    };
    [Response::Versions(item), Response::VersionPage(page)]
}

/// A null version below a delete marker.
pub(crate) fn version_set() -> VersionSet {
    let (mut set, delete) = (consensus::version_set(), consensus::write(3, Change::Delete, None));
    consensus::decide(&mut set, ConditionalWrite { versioning: Versioning::Enabled, ..delete });
    set
}
