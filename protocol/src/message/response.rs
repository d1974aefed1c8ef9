//! Responses from a node to a client.

use bytes::Bytes;
use kvorum_ring::PartitionId;

use super::change::ClusterDone;
use super::cluster::{HintsDone, RepairDone, StatusDone, TasksDone, TombstonesDone, TopologyDone};
use super::error::RequestError;
use super::redundancy::AtRiskPage;
use super::request::{Bucket, Nothing};
use super::upload::{
    PartHolders, PieceDone, Placed, RangeDone, Sealed, UnverifiedRange, UploadedParts,
};
use super::usage::UsageDone;
use super::versions::{KeyVersions, VersionPage};
use super::watch::{BatchStateDone, DigestPage, KeyState, RecentPage};
use super::why::WhyDone;
use crate::Versioning;
use crate::about::About;
use crate::access::{ExportedTokens, Tokens};
use crate::certificate::RevocationLists;
use crate::context::Context;
use crate::key::Key;
use crate::large::Manifest;
use crate::mergeable::Joined;
use crate::session::SessionToken;
use crate::version::{Actor, Dot};

crate::wire_struct! {
    /// A put or delete is durable on the requested number of nodes.
    pub struct PutDone {
        /// Covers exactly this write and the versions it replaced, for use in the next put. Absent if concurrent writes make such a context
        /// impossible: read the key before replacing it.
        pub context: Option<Context>,
        /// The write's dot.
        pub dot: Dot,
        /// The live versions that it replaced.
        pub replaced: Vec<Dot>,
        /// Owners that have it durably.
        pub acked_owners: u8,
        /// Fallbacks that have it durably.
        pub acked_fallbacks: u8,
        /// The write quorum.
        pub needed: u8,
        /// False if this was a retry and the node could not rule out an earlier attempt. The operation may then have been applied twice.
        pub retry_checked: bool = true,
        /// The versioning under which a `consensus` bucket has stored the write. `None` for other rules, and from an older release.
        pub versioning: Option<Versioning> = None,
    }
}

crate::wire_struct! {
    /// One live version.
    pub struct GetValue {
        /// Its dot.
        pub dot: Dot,
        /// Its value.
        pub value: Bytes,
        /// The expiry in milliseconds since 1970. An expired value reads as deleted.
        pub expires_at_ms: Option<u64> = None,
        /// The manifest of a large value. `value` is then empty, and the dot's actor is the upload id. Sent only to clients with
        /// [`Features::LARGE_VALUES`](super::Features::LARGE_VALUES).
        pub large: Option<Manifest> = None,
        /// The value's metadata.
        pub about: About = About::default(),
        /// The value's length, if the request asked only for metadata. `value` is then empty.
        pub left_out: Option<u64> = None,
    }
}

impl GetValue {
    /// A small value without expiry or metadata.
    pub fn new(dot: Dot, value: Bytes) -> GetValue {
        let about = About::default();
        GetValue { dot, value, expires_at_ms: None, large: None, about, left_out: None }
    }

    /// The value's length in bytes, whether inline or large.
    pub fn size(&self) -> u64 {
        let large = || self.large.as_ref().map_or(self.value.len() as u64, Manifest::size);
        self.left_out.unwrap_or_else(large)
    }

    /// Drops the bytes and keeps their length.
    pub fn leave_out(&mut self) {
        self.left_out = Some(self.size());
        self.value = Bytes::new();
    }
}

crate::wire_struct! {
    /// The result of a get. An empty `values` means "not found".
    pub struct GetDone {
        /// The live versions, ascending by dot; several are siblings.
        pub values: Vec<GetValue>,
        /// Identifies the versions read, for a later put. Absent if no responding node has a record of the key. A deleted key has a context
        /// but no values.
        pub context: Option<Context>,
        /// If false, "not found" is uncertain. True if every owner and fallback responded or, for a strict get, enough owners to find every
        /// write acknowledged by the bucket's `w` owners.
        pub complete: bool,
        /// Owners that answered.
        pub owners: u8,
        /// Fallbacks that answered.
        pub fallbacks: u8,
        /// The required number of responses.
        pub needed: u8,
    }
}

impl PutDone {
    /// In a `consensus` bucket: the write's revision, which is higher than all earlier revisions of the key.
    pub fn revision(&self) -> u64 {
        self.dot.counter
    }
}

impl GetDone {
    /// In a `consensus` bucket: the value's revision, or 0 if the key has no value.
    pub fn revision(&self) -> u64 {
        self.values.first().map_or(0, |value| value.dot.counter)
    }

    /// Whether there is a live version.
    pub fn is_found(&self) -> bool {
        !self.values.is_empty()
    }
}

crate::wire_struct! {
    /// A CRDT operation is durable on the requested number of nodes.
    pub struct UpdateDone {
        /// The dot of the version that holds its effect.
        pub dot: Dot,
        /// Owners that have it durably.
        pub acked_owners: u8,
        /// Fallbacks that have it durably.
        pub acked_fallbacks: u8,
        /// The write quorum.
        pub needed: u8,
        /// As in [`PutDone::retry_checked`].
        pub retry_checked: bool = true,
        /// A counter's new value at the coordinator. Absent for other CRDTs, which may be large, and without the right to read.
        pub value: Option<Joined> = None,
    }
}

crate::wire_struct! {
    /// The result of reading a CRDT.
    pub struct MergedDone {
        /// The merged state of the responding owners; `None` means "not found".
        pub value: Option<Joined>,
        /// Identifies the versions read, for a later delete. As in [`GetDone::context`].
        pub context: Option<Context>,
        /// As in [`GetDone::complete`].
        pub complete: bool,
        /// Owners that answered.
        pub owners: u8,
        /// Fallbacks that answered.
        pub fallbacks: u8,
        /// The required number of responses.
        pub needed: u8,
        /// When it was last written. As in [`About::written_ms`].
        pub written_ms: Option<u64> = None,
    }
}

crate::wire_struct! {
    /// A listed key.
    pub struct ListItem {
        /// The key.
        pub key: Key,
        /// Live versions that the responding owner holds, at least one.
        pub siblings: u32,
        /// Bytes of their values.
        pub value_bytes: u64,
    }
}

crate::wire_struct! {
    /// An open upload.
    pub struct OpenUpload {
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// When it was begun, in milliseconds since 1970.
        pub begun_ms: u64,
    }
}

crate::wire_struct! {
    /// A page of open uploads in key order.
    pub struct Uploads {
        /// The uploads.
        pub uploads: Vec<OpenUpload>,
        /// As in [`ListDone::next`].
        pub next: Option<Key>,
        /// As in [`ListDone::uncovered`].
        pub uncovered: Vec<PartitionId>,
    }
}

crate::wire_struct! {
    /// A page of keys in key order.
    pub struct ListDone {
        /// The keys.
        pub items: Vec<ListItem>,
        /// The `after` for the next page; `None` on the last page.
        pub next: Option<Key>,
        /// Partitions skipped because their owners are unreachable. Empty unless the request set `partial`.
        pub uncovered: Vec<PartitionId>,
        /// The common prefixes in order, each ending in the delimiter. They count towards the page limit.
        pub prefixes: Vec<Key> = Vec::new(),
    }
}

crate::wire_enum! {
    /// The outcome of one put of a batch.
    pub enum PutOutcome {
        /// It is durable.
        1 = Done(done: PutDone),
        /// It failed.
        2 = Failed {
            /// The reason.
            error: RequestError,
        },
    }
}

crate::wire_struct! {
    /// The outcome of a batch of puts, in the order of its items.
    pub struct BatchPutDone {
        /// One for each item.
        pub outcomes: Vec<PutOutcome>,
    }
}

crate::wire_enum! {
    /// The outcome of one get of a batch.
    pub enum GetOutcome {
        /// It was read.
        1 = Done(done: GetDone),
        /// It failed.
        2 = Failed {
            /// The reason.
            error: RequestError,
        },
        /// It was read, and is a CRDT.
        3 = Merged(done: MergedDone),
    }
}

crate::wire_struct! {
    /// The outcome of a batch of gets, in the order of its keys.
    pub struct BatchGetDone {
        /// One for each key.
        pub outcomes: Vec<GetOutcome>,
    }
}

crate::wire_struct! {
    /// Buckets with their settings, ascending by name.
    pub struct Buckets {
        /// The buckets.
        pub buckets: Vec<Bucket>,
    }
}

crate::wire_struct! {
    /// A human-readable section of a diagnostic report.
    pub struct DiagSection {
        /// Its name.
        pub name: String,
        /// Lines of text.
        pub text: String,
    }
}

crate::wire_struct! {
    /// One node's diagnostic report.
    pub struct Diagnosis {
        /// Its sections.
        pub sections: Vec<DiagSection>,
    }
}

crate::wire_enum! {
    /// A node's answer.
    #[expect(clippy::large_enum_variant, reason = "the status is a released public field, and cannot be boxed")]
    pub enum Response {
        /// The request failed. The error says whether it may have been applied.
        1 = Error {
            /// The reason.
            error: RequestError,
        },
        /// Done, without a result.
        2 = Done(nothing: Nothing),
        /// A put or a delete.
        10 = Put(done: PutDone),
        /// A get in a bucket without CRDTs.
        11 = Get(done: GetDone),
        /// A listing.
        13 = List(done: ListDone),
        /// A batch of puts.
        14 = BatchPut(done: BatchPutDone),
        /// A batch of gets.
        15 = BatchGet(done: BatchGetDone),
        /// An operation on a CRDT.
        16 = Update(done: UpdateDone),
        /// A get of a CRDT.
        17 = Merged(done: MergedDone),
        /// A request in a session succeeded. Errors are not wrapped and leave the token unchanged.
        18 = InSession {
            /// The token for the session's next request.
            session: SessionToken,
            /// The answer.
            response: Box<Response>,
        },
        /// A value in stored form: a CRDT's merged state, a `lossy-lww` winner with its timestamp, or otherwise the same as a get.
        19 = Stored(done: GetDone),
        /// Nodes and layout.
        20 = Topology(done: TopologyDone),
        /// A node's status.
        21 = Status(done: StatusDone),
        /// A diagnostic report.
        22 = Diag(done: Diagnosis),
        /// A node's background tasks.
        23 = Tasks(done: TasksDone),
        /// What a repair found and did.
        24 = Repair(done: RepairDone),
        /// A node's hints.
        25 = Hints(done: HintsDone),
        /// A node's tombstones and what blocks their removal.
        26 = Tombstones(done: TombstonesDone),
        /// The replica reports for a key.
        28 = Why(done: WhyDone),
        /// A listing of keys that hold siblings.
        29 = Conflicts(done: ListDone),
        /// One bucket or all.
        30 = Buckets(done: Buckets),
        /// The members and the progress of a layout change.
        34 = Cluster(done: ClusterDone),
        /// One access token or all.
        40 = Tokens(done: Tokens),
        /// The certificate revocation lists that the node enforces.
        43 = RevocationLists(done: RevocationLists),
        /// All access tokens with their digests and S3 secrets.
        46 = ExportedTokens(done: ExportedTokens),
        /// The usage of buckets.
        48 = Usage(done: UsageDone),
        /// Where to store a part of a large value.
        51 = Placed(done: Placed),
        /// A piece was stored, but is not durable yet.
        52 = Piece(done: PieceDone),
        /// A part is durable.
        53 = Sealed(done: Sealed),
        /// The durable parts of an upload.
        54 = UploadedParts(done: UploadedParts),
        /// A range of a large value.
        57 = Range(done: RangeDone),
        /// Open uploads.
        58 = Uploads(done: Uploads),
        /// Who holds the fragments of a part.
        81 = PartHolders(done: PartHolders),
        /// Large values that are below full redundancy or lost.
        82 = AtRisk(page: AtRiskPage),
        /// The versions of a key.
        84 = Versions(done: KeyVersions),
        /// A listing with metadata.
        85 = VersionPage(page: VersionPage),
        /// A listing with digests.
        87 = Digests(page: DigestPage),
        /// A key's state.
        88 = State(state: KeyState),
        /// The states of several keys.
        89 = BatchState(done: BatchStateDone),
        /// Keys that have changed on a node.
        90 = Recent(page: RecentPage),
        /// A range of a large value, which the client has offered to verify.
        91 = UnverifiedRange(range: UnverifiedRange),
    }
}

impl Response {
    /// The response without its `InSession` wrapper.
    pub fn bare(&self) -> &Response {
        match self {
            Response::InSession { response, .. } => response.bare(),
            response => response,
        }
    }
}
