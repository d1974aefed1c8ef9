//! What a node answers.

use bytes::Bytes;
use kvorum_ring::PartitionId;

use super::change::ClusterDone;
use super::cluster::{HintsDone, RepairDone, StatusDone, TasksDone, TombstonesDone, TopologyDone};
use super::error::RequestError;
use super::redundancy::AtRiskPage;
use super::request::{Bucket, Nothing};
use super::upload::{PartHolders, PieceDone, Placed, RangeDone, Sealed, UploadedParts};
use super::why::WhyDone;
use crate::about::About;
use crate::access::Tokens;
use crate::certificate::RevocationLists;
use crate::context::Context;
use crate::key::Key;
use crate::large::Manifest;
use crate::mergeable::Joined;
use crate::session::SessionToken;
use crate::version::{Actor, Dot};

crate::wire_struct! {
    /// A put or delete is durable in as many places as was asked.
    pub struct PutDone {
        /// Covers exactly the write and what it replaced, so that the next put with it replaces just these. Absent if no clock can say
        /// that, because of concurrent writes that this client has not read. Then read again before replacing.
        pub context: Option<Context>,
        /// The write's dot.
        pub dot: Dot,
        /// The live versions that it replaced.
        pub replaced: Vec<Dot>,
        /// Owners that have it durably.
        pub acked_owners: u8,
        /// Fallbacks that have it durably.
        pub acked_fallbacks: u8,
        /// Durable copies that were asked for.
        pub needed: u8,
        /// False only for a retry of which it is not known whether an earlier attempt was applied: the operation may then have been applied
        /// twice.
        pub retry_checked: bool = true,
    }
}

crate::wire_struct! {
    /// One live version.
    pub struct GetValue {
        /// Its dot.
        pub dot: Dot,
        /// Its value.
        pub value: Bytes,
        /// Wall-clock time in milliseconds since 1970 from which on it reads as deleted.
        pub expires_at_ms: Option<u64> = None,
        /// Of a large value: where its bytes are. `value` is empty then, and the dot's actor is its upload. Only told to a client that
        /// greeted with [`Features::LARGE_VALUES`](super::Features::LARGE_VALUES).
        pub large: Option<Manifest> = None,
        /// What is known about it.
        pub about: About = About::default(),
        /// Its length in bytes, if the request wanted them left out: `value` is empty then.
        pub left_out: Option<u64> = None,
    }
}

impl GetValue {
    /// A value of which nothing more is known.
    pub fn new(dot: Dot, value: Bytes) -> GetValue {
        let about = About::default();
        GetValue { dot, value, expires_at_ms: None, large: None, about, left_out: None }
    }

    /// The value's length in bytes, wherever they are.
    pub fn size(&self) -> u64 {
        let large = || self.large.as_ref().map_or(self.value.len() as u64, Manifest::size);
        self.left_out.unwrap_or_else(large)
    }

    /// Leaves its bytes out.
    pub fn leave_out(&mut self) {
        self.left_out = Some(self.size());
        self.value = Bytes::new();
    }
}

crate::wire_struct! {
    /// What a read found. No values: not found.
    pub struct GetDone {
        /// The live versions, ascending by dot; several are siblings.
        pub values: Vec<GetValue>,
        /// Covers what was read, for a later put. Absent if the key was never written, as far as the nodes that answered know. After a
        /// delete there is a context without values.
        pub context: Option<Context>,
        /// Whether all nodes answered that could know more: every owner and fallback; for a strict get, enough owners to find every write
        /// that owners acknowledged under the bucket's `w`. If false, "not found" is not certain.
        pub complete: bool,
        /// Owners that answered.
        pub owners: u8,
        /// Fallbacks that answered.
        pub fallbacks: u8,
        /// Answers that were asked for.
        pub needed: u8,
    }
}

impl GetDone {
    /// Whether there is a live version.
    pub fn is_found(&self) -> bool {
        !self.values.is_empty()
    }
}

crate::wire_struct! {
    /// An operation is durable in as many places as was asked.
    pub struct UpdateDone {
        /// The dot of the version that holds its effect.
        pub dot: Dot,
        /// Owners that have it durably.
        pub acked_owners: u8,
        /// Fallbacks that have it durably.
        pub acked_fallbacks: u8,
        /// Durable copies that were asked for.
        pub needed: u8,
        /// As in [`PutDone::retry_checked`].
        pub retry_checked: bool = true,
        /// The new value of a counter at its coordinator. Absent for other values, which may be large.
        pub value: Option<Joined> = None,
    }
}

crate::wire_struct! {
    /// What a read of a mergeable value found.
    pub struct MergedDone {
        /// The join of what the owners that answered hold. Absent: not found.
        pub value: Option<Joined>,
        /// Covers what was read, for a later delete. As in [`GetDone::context`].
        pub context: Option<Context>,
        /// As in [`GetDone::complete`].
        pub complete: bool,
        /// Owners that answered.
        pub owners: u8,
        /// Fallbacks that answered.
        pub fallbacks: u8,
        /// Answers that were asked for.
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
        /// Live versions that the answering owner holds, at least one.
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
        /// Where the next page begins, to be given as `after`; `None` behind the last page.
        pub next: Option<Key>,
        /// Partitions without an owner that could be asked; only if the request allowed a partial answer.
        pub uncovered: Vec<PartitionId>,
        /// What keys were rolled up into, in order, each with the delimiter at its end. They count for the page's limit.
        pub prefixes: Vec<Key> = Vec::new(),
    }
}

crate::wire_enum! {
    /// What became of one put of a batch.
    pub enum PutOutcome {
        /// It is durable.
        1 = Done(done: PutDone),
        /// It failed.
        2 = Failed {
            /// Why.
            error: RequestError,
        },
    }
}

crate::wire_struct! {
    /// What became of a batch of puts, in the order of its items.
    pub struct BatchPutDone {
        /// One for each item.
        pub outcomes: Vec<PutOutcome>,
    }
}

crate::wire_enum! {
    /// What became of one get of a batch.
    pub enum GetOutcome {
        /// It was read.
        1 = Done(done: GetDone),
        /// It failed.
        2 = Failed {
            /// Why.
            error: RequestError,
        },
        /// It was read, and is a mergeable value.
        3 = Merged(done: MergedDone),
    }
}

crate::wire_struct! {
    /// What became of a batch of gets, in the order of its keys.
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
    /// A part of a diagnosis, for a person to read.
    pub struct DiagSection {
        /// Its name.
        pub name: String,
        /// Lines of text.
        pub text: String,
    }
}

crate::wire_struct! {
    /// A diagnosis of one node.
    pub struct Diagnosis {
        /// Its sections.
        pub sections: Vec<DiagSection>,
    }
}

crate::wire_enum! {
    /// A node's answer.
    pub enum Response {
        /// The request was not carried out, or not as asked; the error says what became of it.
        1 = Error {
            /// Why.
            error: RequestError,
        },
        /// Done, without a result.
        2 = Done(nothing: Nothing),
        /// A put or a delete.
        10 = Put(done: PutDone),
        /// A get of a value that does not merge itself.
        11 = Get(done: GetDone),
        /// A listing.
        13 = List(done: ListDone),
        /// A batch of puts.
        14 = BatchPut(done: BatchPutDone),
        /// A batch of gets.
        15 = BatchGet(done: BatchGetDone),
        /// An operation on a mergeable value.
        16 = Update(done: UpdateDone),
        /// A get of a mergeable value.
        17 = Merged(done: MergedDone),
        /// A request of a session succeeded. When one fails, the session is what it was.
        18 = InSession {
            /// The token for the session's next request.
            session: SessionToken,
            /// The answer.
            response: Box<Response>,
        },
        /// A get of what is stored: the joined state of a mergeable value, the winner with its stamp of a `lossy-lww` bucket, otherwise the
        /// values as of any get.
        19 = Stored(done: GetDone),
        /// Nodes and layout.
        20 = Topology(done: TopologyDone),
        /// A node's figures.
        21 = Status(done: StatusDone),
        /// A diagnosis.
        22 = Diag(done: Diagnosis),
        /// A node's background tasks.
        23 = Tasks(done: TasksDone),
        /// What a repair found and did.
        24 = Repair(done: RepairDone),
        /// A node's hints.
        25 = Hints(done: HintsDone),
        /// Tombstones that wait to be reclaimed, and for what.
        26 = Tombstones(done: TombstonesDone),
        /// Why a key holds what it holds.
        28 = Why(done: WhyDone),
        /// A listing of keys that hold siblings.
        29 = Conflicts(done: ListDone),
        /// One bucket or all.
        30 = Buckets(done: Buckets),
        /// The members, and where a change of the layout stands.
        34 = Cluster(done: ClusterDone),
        /// One access token or all.
        40 = Tokens(done: Tokens),
        /// The certificate revocation lists that the node enforces.
        43 = RevocationLists(done: RevocationLists),
        /// Where to store a part of a large value.
        51 = Placed(done: Placed),
        /// A piece of it is stored.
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
    }
}

impl Response {
    /// The answer itself, without its session.
    pub fn bare(&self) -> &Response {
        match self {
            Response::InSession { response, .. } => response.bare(),
            response => response,
        }
    }
}
