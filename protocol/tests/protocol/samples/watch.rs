//! Messages for watches, backups and mirrors.

use kvorum_protocol::mergeable::Joined;
use kvorum_protocol::message::{
    BatchGetState, BatchStateDone, DigestPage, GetState, GetValue, KeyDigest, KeyState, KeyVersion,
    List, Put, RecentKeys, RecentPage, RecentPosition, Request, RequestError, Response,
    StateOutcome,
};
use kvorum_protocol::{Actor, Dot, Replaces};
use kvorum_ring::PartitionId;

use super::{bucket, context, key, options, put};

const DIGEST: u128 = 0x0102_0304_0506_0708_090a_0b0c_0d0e_0f10;
const POSITION: RecentPosition = RecentPosition { buffer: 0xfeed_face_cafe_beef, offset: 300 };

pub(crate) fn requests() -> [Request; 5] {
    let Request::Put(put) = put() else { panic!("the sample is a put") };
    [
        Request::ListDigests(List { limit: 10_000, ..List::new(bucket(), options()) }),
        Request::GetState(GetState {
            bucket: bucket(),
            key: key("greeting"),
            stored: true,
            options: options(),
            manifests_through: Some(300),
        }),
        Request::BatchGetState(BatchGetState {
            bucket: bucket(),
            keys: vec![key("a"), key("b")],
            stored: false,
            options: options(),
        }),
        Request::RecentKeys(RecentKeys {
            bucket: bucket(),
            prefix: "gre".into(),
            position: Some(POSITION),
            options: options(),
        }),
        Request::Put(Put {
            replaces: Replaces::Version { is_null: true, is_marker: false },
            ..put
        }),
    ]
}

pub(crate) fn responses() -> [Response; 4] {
    let items = vec![
        KeyDigest { key: key("a"), digest: Some(DIGEST), value_bytes: 5 },
        KeyDigest { key: key("b"), digest: None, value_bytes: 300 },
    ];
    let found = KeyState { digest: DIGEST, context: Some(context()), ..KeyState::default() };
    let version = KeyVersion::unversioned(GetValue::new(Dot::new(Actor(7), 3), "hello".into()));
    let merged = Some(Joined::Counter { negative: true, magnitude: 4 });
    let outcomes = vec![
        StateOutcome::Done(KeyState { merged, ..found.clone() }),
        StateOutcome::Done(KeyState::default()),
        StateOutcome::Failed { error: RequestError::DeadlineExceeded },
    ];
    let keys = vec![key("greeting"), key("green"), key("greeting")];
    [
        Response::Digests(DigestPage {
            items,
            next: Some(key("b")),
            uncovered: vec![PartitionId(7)],
        }),
        Response::State(KeyState { versions: vec![version], ..found }),
        Response::BatchState(BatchStateDone { outcomes }),
        Response::Recent(RecentPage { keys, position: POSITION, is_gap: false, has_more: true }),
    ]
}
