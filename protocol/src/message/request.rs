//! Client requests and bucket settings.

mod table;

use bytes::Bytes;
use kvorum_ring::limits::DEFAULT_REPLICAS;
use kvorum_ring::{ClassId, ReplicationClass};

pub use self::table::RequestKind;
use super::catalog::{BucketRevision, CatalogList};
use super::change::{ChangeAsk, ChangeStep, ClusterAsk};
use super::cluster::{HintsAsk, Repair, TasksAsk};
use super::error::RequestError;
use super::hello::Features;
use super::redundancy::ListAtRisk;
use super::upload::{
    BeginUpload, FinishUpload, GetRange, LocatePart, PlacePart, PutFragment, PutPiece, SealPart,
    TakeParts, UploadRequest,
};
use super::usage::{Quota, QuotaSet, UsageAsk};
use super::versions::{EditVersion, GetVersions, ListVersions};
use super::watch::{BatchGetState, GetState, RecentKeys};
use super::why::Why;
use crate::about::About;
use crate::access::{TokenCreate, TokenRevoke, TokenScope};
use crate::certificate::CertificateRevoke;
use crate::codec::{self, DecodeError, Invalid, Reader, Surplus, Wire, Writer};
use crate::context::Context;
use crate::key::{BucketName, Key};
use crate::limits;
use crate::lock::BucketLock;
use crate::mergeable::{Operation, Stamped, State};
use crate::session::SessionToken;
use crate::version::{OperationId, Replaces, Versioning};

crate::wire_struct! {
    /// The quorum, deadline and retry options of a request.
    pub struct RequestOptions {
        /// The client's operation id, the same in every retry.
        pub operation: OperationId,
        /// Answers that a read waits for; the bucket's setting when absent.
        pub r: Option<u8> = None,
        /// Durable copies that a write waits for; the bucket's setting when absent. A strict read may miss a write with fewer copies
        /// than the bucket's setting, so a strict write may not ask for fewer. Ignored by reads.
        pub w: Option<u8> = None,
        /// Strict quorum: only owners count, and a read completes read repair before it returns.
        pub strict: bool = false,
        /// Sloppy quorum: fallbacks may take the place of unreachable owners. Ignored in a strict request.
        pub sloppy: bool = true,
        /// Milliseconds that remain when the request is sent; at most [`limits::DEADLINE_MAX_MS`].
        pub deadline_ms: u32 = limits::DEADLINE_DEFAULT_MS,
        /// This is a retry: the operation may have been applied before.
        pub retry: bool = false,
    }
}

impl RequestOptions {
    /// The default options of an operation.
    pub fn new(operation: OperationId) -> RequestOptions {
        RequestOptions {
            operation,
            r: None,
            w: None,
            strict: false,
            sloppy: true,
            deadline_ms: limits::DEADLINE_DEFAULT_MS,
            retry: false,
        }
    }
}

crate::wire_struct! {
    /// Stores a value.
    pub struct Put {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The value, up to [`limits::INLINE_VALUE_BYTES`].
        pub value: Bytes,
        /// The versions to replace.
        pub replaces: Replaces<Context>,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
        /// The expiry in milliseconds since 1970. An expired value reads as deleted.
        pub expires_at_ms: Option<u64> = None,
        /// Time to live in milliseconds, by cluster time; 0 means never. If neither expiry is set, the bucket's setting applies.
        pub ttl_ms: Option<u64> = None,
        /// The value's metadata.
        pub about: About = About::default(),
    }
}

crate::wire_struct! {
    /// Reads a key.
    pub struct Get {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
        /// Return metadata without the value bytes. Ignored for CRDTs.
        pub about_only: bool = false,
    }
}

crate::wire_struct! {
    /// Deletes a key.
    pub struct Delete {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The versions to replace.
        pub replaces: Replaces<Context>,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Lists keys of a bucket in key order.
    pub struct List {
        /// The bucket.
        pub bucket: BucketName,
        /// Only keys that start with this; empty for all.
        pub prefix: Bytes,
        /// Only keys after this one, usually `next` from the previous page.
        pub after: Option<Key>,
        /// The maximum number of keys in the page; at most [`limits::LIST_PAGE_ITEMS`].
        pub limit: u32,
        /// Skip partitions without a reachable owner instead of failing. The response lists them.
        pub partial: bool,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
        /// Groups keys that contain these bytes after `prefix` into common prefixes; empty for none. If `after` is a common prefix, the
        /// page starts after all of its keys.
        pub delimiter: Bytes = Bytes::new(),
        /// Query enough owners to reflect every write and delete acknowledged by the bucket's `w` owners.
        pub quorum: bool = false,
    }
}

crate::wire_struct! {
    /// One put of a batch.
    pub struct PutItem {
        /// The key.
        pub key: Key,
        /// The value.
        pub value: Bytes,
        /// The versions to replace.
        pub replaces: Replaces<Context>,
        /// This item's operation id.
        pub operation: OperationId,
        /// As in [`Put::expires_at_ms`].
        pub expires_at_ms: Option<u64> = None,
        /// As in [`Put::ttl_ms`].
        pub ttl_ms: Option<u64> = None,
    }
}

crate::wire_struct! {
    /// Stores several values. Each succeeds or fails independently.
    pub struct BatchPut {
        /// The bucket.
        pub bucket: BucketName,
        /// At most [`limits::BATCH_ITEMS`].
        pub items: Vec<PutItem>,
        /// Options for all items. Each item has its own operation id.
        pub options: RequestOptions,
        /// Metadata in item order. Items beyond the end of this list have none.
        pub about: Vec<About> = Vec::new(),
    }
}

crate::wire_struct! {
    /// Reads several keys. Each succeeds or fails independently.
    pub struct BatchGet {
        /// The bucket.
        pub bucket: BucketName,
        /// At most [`limits::BATCH_ITEMS`].
        pub keys: Vec<Key>,
        /// Options for all keys.
        pub options: RequestOptions,
        /// As in [`Get::about_only`].
        pub about_only: bool = false,
    }
}

crate::wire_struct! {
    /// Applies an operation to a CRDT.
    pub struct Update {
        /// The bucket. The operation must match its merge rule.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The operation to apply.
        pub change: Operation,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
        /// The metadata of an imported value, for a join or restore.
        pub about: About = About::default(),
        /// For a join or restore: it replaces the versions that were read with this context, instead of being merged with them.
        pub replaces: Option<Context> = None,
    }
}

crate::wire_struct! {
    /// Names a bucket.
    pub struct BucketRequest {
        /// The bucket.
        pub name: BucketName,
    }
}

crate::wire_struct! {
    /// Creates a bucket or changes its settings.
    pub struct BucketSet {
        /// The bucket with all of its settings.
        pub bucket: Bucket,
    }
}

crate::wire_struct! {
    /// Requests a diagnostic report from the responding node.
    pub struct Diag {
        /// The names of the sections to include; empty for all.
        pub sections: Vec<String>,
    }
}

crate::wire_struct! {
    /// A message without fields.
    #[derive(Copy, Default)]
    pub struct Nothing {}
}

impl Put {
    /// A put without metadata, with the bucket's default expiry.
    pub fn new(
        bucket: BucketName,
        key: Key,
        value: Bytes,
        replaces: Replaces<Context>,
        options: RequestOptions,
    ) -> Put {
        let (expires_at_ms, ttl_ms, about) = (None, None, About::default());
        Put { bucket, key, value, replaces, options, expires_at_ms, ttl_ms, about }
    }
}

impl Get {
    /// A get of a key.
    pub fn new(bucket: BucketName, key: Key, options: RequestOptions) -> Get {
        Get { bucket, key, options, about_only: false }
    }
}

impl List {
    /// The first full page of a bucket's keys.
    pub fn new(bucket: BucketName, options: RequestOptions) -> List {
        let (prefix, delimiter, limit) =
            (Bytes::new(), Bytes::new(), limits::LIST_PAGE_ITEMS as u32);
        List {
            bucket,
            prefix,
            after: None,
            limit,
            partial: false,
            options,
            delimiter,
            quorum: false,
        }
    }

    /// Whether the listing uses neither a delimiter nor a quorum.
    pub fn is_plain(&self) -> bool {
        self.delimiter.is_empty() && !self.quorum
    }
}

impl BatchGet {
    /// A get of several keys.
    pub fn new(bucket: BucketName, keys: Vec<Key>, options: RequestOptions) -> BatchGet {
        BatchGet { bucket, keys, options, about_only: false }
    }
}

impl BatchPut {
    /// A batch without metadata.
    pub fn new(bucket: BucketName, items: Vec<PutItem>, options: RequestOptions) -> BatchPut {
        BatchPut { bucket, items, options, about: Vec::new() }
    }
}

impl Update {
    /// An operation on a key.
    pub fn new(bucket: BucketName, key: Key, change: Operation, options: RequestOptions) -> Update {
        Update { bucket, key, change, options, about: About::default(), replaces: None }
    }
}

crate::wire_enum! {
    /// A client's request.
    pub enum Request {
        /// Store a value. Answered by `Put`.
        10 = Put(put: Put),
        /// Read a key. Answered by `Get`.
        11 = Get(get: Get),
        /// Delete a key. Answered by `Put`.
        12 = Delete(delete: Delete),
        /// List keys. Answered by `List`.
        13 = List(list: List),
        /// Store several values. Answered by `BatchPut`.
        14 = BatchPut(batch: BatchPut),
        /// Read several keys. Answered by `BatchGet`.
        15 = BatchGet(batch: BatchGet),
        /// Apply an operation to a CRDT. Answered by `Update`.
        16 = Update(update: Update),
        /// Run a data request within a session. Listings are not supported. Answered by `InSession`.
        18 = InSession {
            /// The session's latest token; empty for a new session.
            session: SessionToken,
            /// The request.
            request: Box<Request>,
        },
        /// Read a key as it is stored, to copy it to another cluster. Answered by `Stored`.
        19 = GetStored(get: Get),
        /// Nodes, their addresses and the layout. Answered by `Topology`.
        20 = Topology(nothing: Nothing),
        /// The status of the responding node. Answered by `Status`.
        21 = Status(nothing: Nothing),
        /// A diagnostic report of the responding node. Answered by `Diag`.
        22 = Diag(diag: Diag),
        /// List, pause or resume the background tasks of the responding node. Answered by `Tasks`. Operator only.
        23 = Tasks(ask: TasksAsk),
        /// Synchronise the replicas of a key, or of a partition (operator only). Answered by `Repair`.
        24 = Repair(repair: Repair),
        /// List the hints of the responding node, and pause or resume their delivery. Answered by `Hints`. Operator only.
        25 = Hints(ask: HintsAsk),
        /// List the node's tombstones and what blocks their removal. Answered by `Tombstones`. Operator only.
        26 = Tombstones(nothing: Nothing),
        /// Collect the replica reports for a key. Answered by `Why`.
        28 = Why(why: Why),
        /// List the keys that hold siblings. Answered by `Conflicts`.
        29 = Conflicts(list: List),
        /// Create a bucket. Answered by `Buckets`.
        30 = BucketCreate(set: BucketSet),
        /// Change a bucket's settings. Answered by `Buckets`.
        31 = BucketSet(set: BucketSet),
        /// Show a bucket. Answered by `Buckets`.
        32 = BucketShow(bucket: BucketRequest),
        /// All buckets. Answered by `Buckets`.
        33 = BucketList(nothing: Nothing),
        /// The members and the progress of a layout change. Answered by `Cluster`. Operator only.
        34 = Cluster(ask: ClusterAsk),
        /// Change the layout or membership. Answered by `Done` once the members have agreed on the change. Operator only.
        35 = Change(ask: ChangeAsk),
        /// Set the floor of the responding node's background work, until the node restarts. Answered by `Tasks`. Operator only.
        36 = TasksFloor {
            /// The floor, which the node clamps to [`FLOOR_MIB_PER_S`](crate::limits::FLOOR_MIB_PER_S).
            bytes_per_s: u64,
        },
        /// Delete an empty bucket. Answered by `Done`.
        37 = BucketDelete(bucket: BucketRequest),
        /// Abort the uploads of a deleted bucket, and check that no member has a record of it. Answered by `Done`. Operator only.
        38 = BucketVacancy {
            /// The bucket.
            name: BucketName,
            /// The deadline.
            options: RequestOptions,
        },
        /// Register an access token. Answered by `Tokens`. Operator only.
        40 = TokenCreate(create: TokenCreate),
        /// All access tokens. Answered by `Tokens`. Operator only.
        41 = TokenList(nothing: Nothing),
        /// Revoke an access token permanently. Answered by `Tokens`. Operator only.
        42 = TokenRevoke(revoke: TokenRevoke),
        /// Give the cluster a certificate revocation list. Answered by `RevocationLists`. Operator only.
        43 = CertificateRevoke(revoke: CertificateRevoke),
        /// The tokens that an S3 gateway honours, with their S3 secrets. Answered by `Tokens`. Operator and gateways only.
        44 = GatewayTokens(nothing: Nothing),
        /// A list from the responding node's copy of the catalog, which needs no majority and may be stale. Answered by `Buckets` or
        /// `Tokens`.
        45 = LocalList {
            /// The list. It needs the same rights as the usual request for it.
            list: CatalogList,
        },
        /// All access tokens with their digests and S3 secrets, for a backup. Answered by `ExportedTokens`. Operator only.
        46 = TokenExport(nothing: Nothing),
        /// Set or remove a bucket's quota. Answered by `Buckets`. Operator only.
        47 = QuotaSet(set: QuotaSet),
        /// The keys, versions and bytes of buckets, from the nodes' counters. Answered by `Usage`.
        48 = Usage(ask: UsageAsk),
        /// Start the upload of a large value. Answered by `Put`; the actor of its dot is the upload id.
        50 = BeginUpload(begin: BeginUpload),
        /// Ask where to store a part. Answered by `Placed`.
        51 = PlacePart(place: PlacePart),
        /// Store a piece of a part. Answered by `Piece`.
        52 = PutPiece(piece: PutPiece),
        /// Make a part durable. Answered by `Sealed`.
        53 = SealPart(seal: SealPart),
        /// List the durable parts of an upload. Answered by `UploadedParts`.
        54 = UploadedParts(upload: UploadRequest),
        /// Finish an upload and make its value visible. Answered by `Put`.
        55 = FinishUpload(finish: FinishUpload),
        /// Abort an upload. Answered by `Put`.
        56 = AbortUpload(upload: UploadRequest),
        /// Read a range of a large value. Answered by `Range`.
        57 = GetRange(range: GetRange),
        /// List the keys that have open uploads. Answered by `Uploads`.
        58 = Uploads(list: List),
        /// Adopt the parts of an interrupted upload. Answered by `UploadedParts` with all parts of the new upload.
        59 = TakeParts(take: TakeParts),
        /// Store a fragment of a piece. Answered by `Done`.
        80 = PutFragment(fragment: PutFragment),
        /// Ask who holds the fragments of a part. Answered by `PartHolders`.
        81 = LocatePart(locate: LocatePart),
        /// List the large values that the node counts as below full redundancy or lost. Answered by `AtRisk`. Operator only.
        82 = AtRisk(list: ListAtRisk),
        /// Remove the parts of an upload for which `FinishUpload` was never sent. Answered by `Done`.
        83 = DiscardParts(upload: UploadRequest),
        /// Read the versions of a key. Answered by `Versions`.
        84 = GetVersions(get: GetVersions),
        /// List keys with their metadata. Answered by `VersionPage`.
        85 = ListVersions(list: ListVersions),
        /// Remove a version, or change its tags or its lock. Answered by `Put`.
        86 = EditVersion(edit: EditVersion),
        /// List keys with their digests. It is always a quorum listing, and never partial. Answered by `Digests`.
        87 = ListDigests(list: List),
        /// Read a key with its digest. Answered by `State`.
        88 = GetState(get: GetState),
        /// Read several keys with their digests. Answered by `BatchState`.
        89 = BatchGetState(batch: BatchGetState),
        /// List the keys that have changed on the responding node. Answered by `Recent`.
        90 = RecentKeys(recent: RecentKeys),
    }
}

impl Request {
    /// The request without its `InSession` wrapper.
    pub fn bare(&self) -> &Request {
        match self {
            Request::InSession { request, .. } => request.bare(),
            request => request,
        }
    }

    /// The features that a node needs for this request. An older node would silently ignore part of it, or fail without naming the cause.
    pub fn needs(&self) -> Features {
        if self.needs_protection() {
            return Features::PROTECT;
        }
        let is_conditional = |replaces| matches!(replaces, &Replaces::Revision { .. });
        let says_something = match self.bare() {
            Request::Put(Put { replaces, .. })
            | Request::Delete(Delete { replaces, .. })
            | Request::FinishUpload(FinishUpload { replaces, .. })
                if is_conditional(replaces) =>
            {
                return Features::CONSENSUS;
            }
            Request::BatchPut(batch)
                if batch.items.iter().any(|it| is_conditional(&it.replaces)) =>
            {
                return Features::CONSENSUS;
            }
            Request::BucketCreate(set) if set.bucket.settings.rule == MergeRule::Consensus => {
                return Features::CONSENSUS;
            }
            Request::GetVersions(_)
            | Request::ListVersions(_)
            | Request::EditVersion(_)
            | Request::BucketDelete(_)
            | Request::GatewayTokens(_) => return Features::OBJECTS,
            Request::TokenCreate(it) if it.scope != TokenScope::default() => {
                return Features::OBJECTS;
            }
            Request::Put(Put { replaces: Replaces::Version { .. }, .. })
            | Request::FinishUpload(FinishUpload { replaces: Replaces::Version { .. }, .. })
            | Request::ListDigests(_)
            | Request::GetState(_)
            | Request::BatchGetState(_)
            | Request::RecentKeys(_) => return Features::WATCH,
            Request::Put(Put { replaces: Replaces::OldVersion { .. }, .. })
            | Request::FinishUpload(FinishUpload {
                replaces: Replaces::OldVersion { .. }, ..
            }) => {
                return Features::OLD_VERSIONS;
            }
            Request::Update(Update { replaces: Some(_), .. }) => {
                return Features::STATE_REPLACEMENT;
            }
            Request::TokenExport(_) => return Features::TOKEN_EXPORT,
            Request::BeginUpload(_) | Request::Uploads(_) => return Features::LARGE_VALUES,
            Request::LocalList { .. }
            | Request::Change(ChangeAsk { step: ChangeStep::StartCatalog, .. }) => {
                return Features::CATALOG;
            }
            Request::Cluster(_) | Request::Change(_) => return Features::EPOCHS,
            Request::AtRisk(_) | Request::DiscardParts(_) => return Features::REDUNDANCY,
            Request::List(list) if !list.is_plain() => return Features::LISTINGS,
            Request::Put(put) => !put.about.is_empty(),
            Request::BatchPut(batch) => batch.about.iter().any(|about| !about.is_empty()),
            Request::Update(update) => !update.about.is_empty(),
            Request::FinishUpload(finish) => !finish.about.is_empty(),
            _ => false,
        };
        if says_something { Features::ABOUT } else { Features::NONE }
    }

    fn needs_protection(&self) -> bool {
        match self.bare() {
            Request::Put(Put { about, .. }) | Request::FinishUpload(FinishUpload { about, .. }) => {
                about.lock.is_some()
            }
            Request::BatchPut(batch) => batch.about.iter().any(|about| about.lock.is_some()),
            Request::EditVersion(EditVersion { edit, .. }) => edit.sets_lock() || edit.unlocks(),
            Request::BucketCreate(set) | Request::BucketSet(set) => {
                set.bucket.settings.needs_protection()
            }
            Request::Change(change) => change.step == ChangeStep::RequireEncryption,
            Request::QuotaSet(_) | Request::Usage(_) => true,
            _ => false,
        }
    }

    /// The operation id, if this is a retried write.
    pub fn retried(&self) -> Option<OperationId> {
        let options = self.options().filter(|options| options.retry && self.is_write());
        options.map(|options| options.operation)
    }

    /// The error for a request rejected before it started. For a retried write, it says that an earlier attempt may have been applied.
    pub fn refused(&self, error: RequestError) -> RequestError {
        match self.retried() {
            Some(operation) => error.of_retry(operation),
            None => error,
        }
    }
}

crate::wire_enum! {
    /// How concurrent versions are merged.
    #[derive(Copy, Default)]
    pub enum MergeRule {
        /// Keep them as siblings until a client reads and replaces them.
        #[default]
        1 = Siblings,
        /// Every value is a counter.
        2 = Counter,
        /// Every value is a set in which adds win.
        3 = Set,
        /// Every value is a map of counters, sets and registers.
        4 = Map,
        /// Last write wins, by the coordinators' clocks. Other concurrent writes are lost.
        5 = LossyLww,
        /// Every value is a register that keeps concurrent assignments.
        6 = Register,
        /// There are no concurrent versions: a majority of the owners agrees on every write. Allows compare-and-set.
        7 = Consensus,
    }
}

impl MergeRule {
    /// All merge rules.
    pub const ALL: [MergeRule; 7] = [
        MergeRule::Siblings,
        MergeRule::Counter,
        MergeRule::Set,
        MergeRule::Map,
        MergeRule::Register,
        MergeRule::LossyLww,
        MergeRule::Consensus,
    ];

    /// The name used on the command line and in output.
    pub fn name(self) -> &'static str {
        match self {
            MergeRule::Siblings => "siblings",
            MergeRule::Counter => "counter",
            MergeRule::Set => "set",
            MergeRule::Map => "map",
            MergeRule::Register => "register",
            MergeRule::LossyLww => "lossy-lww",
            MergeRule::Consensus => "consensus",
        }
    }

    /// Whether values are CRDTs instead of opaque bytes.
    pub fn is_mergeable(self) -> bool {
        !self.is_plain() && self != MergeRule::LossyLww
    }

    /// Whether values are stored exactly as they were put. Only such values can be large.
    pub fn is_plain(self) -> bool {
        matches!(self, MergeRule::Siblings | MergeRule::Consensus)
    }

    /// Whether the operation fits a bucket of this rule.
    pub fn takes(self, operation: &Operation) -> bool {
        let rule = match operation {
            Operation::Increment { .. } | Operation::Decrement { .. } => MergeRule::Counter,
            Operation::Add { .. } | Operation::Remove { .. } => MergeRule::Set,
            Operation::Assign { .. } => MergeRule::Register,
            Operation::Fields { .. } => MergeRule::Map,
            Operation::Clear => return false,
            Operation::Join { state } => match State::decode(state.clone()) {
                Ok(State::Counter(_)) => MergeRule::Counter,
                Ok(State::Set(_)) => MergeRule::Set,
                Ok(State::Map(_)) => MergeRule::Map,
                Ok(State::Register(_)) => MergeRule::Register,
                Err(_) => return false,
            },
            Operation::Restore { stamped, .. } => match Stamped::decode(stamped.clone()) {
                Ok(_) => MergeRule::LossyLww,
                Err(_) => return false,
            },
        };
        rule == self
    }
}

/// The settings of a bucket. Fields of later versions are kept, so that an older node does not strip a setting.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BucketSettings {
    /// The replication class, which sets the replication factor ([`BucketSettings::with_n`]). Fixed at creation.
    pub class: ClassId,
    /// How concurrent versions are merged. Fixed when the bucket is made.
    pub rule: MergeRule,
    /// The default read quorum; `None` means a majority of the owners.
    pub r: Option<u8>,
    /// The default write quorum; `None` means a majority of the owners. A strict "not found" relies on it, so raising it strengthens the
    /// guarantee only for later writes.
    pub w: Option<u8>,
    /// The default time to live in milliseconds. Not available for CRDTs.
    pub ttl_ms: Option<u64>,
    /// Versioning, and what the nodes record about the bucket. In a change of settings, `None` keeps it as it is.
    pub state: Option<BucketState>,
    /// The revision of these settings, if they come from a catalog. A change that names one applies only if it is still the newest.
    pub revision: Option<BucketRevision>,
    /// The largest value that clients store without erasure coding, within [`limits::BUCKET_INLINE_BYTES`]. It needs the rule `consensus`.
    /// `None` means the highest limit, and in a change of settings keeps it as it is.
    pub inline_bytes: Option<u32>,
    /// Object Lock. In a change of settings, `None` keeps it as it is.
    pub lock: Option<BucketLock>,
    /// The bucket may have an S3 policy or public access block, which gateways must read before they allow a call. It is never cleared.
    pub has_policy: bool,
    /// Its quota. Only [`Request::QuotaSet`] changes it.
    pub quota: Option<Quota>,
    /// Settings of a later version.
    pub surplus: Surplus,
}

crate::wire_struct! {
    /// The state of a `consensus` bucket or a deleted one. Clients can set only its versioning.
    #[derive(Copy, Default)]
    pub struct BucketState {
        /// Whether writes keep the values that they replace. Once enabled, it can only be suspended.
        pub versioning: Versioning,
        /// When the bucket was created, in milliseconds since 1970. It distinguishes buckets that have had the same name.
        pub created_ms: u64,
        /// The bucket is hidden from clients, and waits for the removal of its last records.
        pub is_deleted: bool,
    }
}

impl BucketSettings {
    /// Sets the versioning, which needs the rule `consensus`.
    pub fn with_versioning(self, versioning: Versioning) -> BucketSettings {
        let state = Some(BucketState { versioning, ..self.state.unwrap_or_default() });
        BucketSettings { state, ..self }
    }

    /// Whether writes keep the values that they replace.
    pub fn versioning(&self) -> Versioning {
        self.state.unwrap_or_default().versioning
    }

    /// The largest value that clients store without erasure coding.
    pub fn inline_limit(&self) -> usize {
        self.inline_bytes.map_or(limits::INLINE_VALUE_BYTES, |bytes| bytes as usize)
    }

    /// Whether a setting needs nodes and gateways with [`Features::PROTECT`].
    pub fn needs_protection(&self) -> bool {
        self.lock.is_some() || self.has_policy
    }

    /// As in [`BucketState::is_deleted`].
    pub fn is_deleted(&self) -> bool {
        self.state.is_some_and(|it| it.is_deleted)
    }

    /// Sets the replication factor. A cluster with fewer than `n` members keeps one copy on each, and adds copies as it grows.
    ///
    /// ```
    /// let settings = kvorum_protocol::BucketSettings::default();
    /// assert_eq!(settings.n(), Some(3));
    /// assert_eq!(settings.with_n(5).map(|settings| settings.n()), Ok(Some(5)));
    /// ```
    ///
    /// # Errors
    /// [`Invalid::Copies`] unless `n` is from 1 to [`limits::COPIES`].
    pub fn with_n(self, n: u8) -> Result<BucketSettings, Invalid> {
        let class = ReplicationClass::with_copies(n).ok().filter(|_| n <= limits::COPIES);
        Ok(BucketSettings { class: class.ok_or(Invalid::Copies)?.id(), ..self })
    }

    /// The replication factor; `None` if the class is unknown to this release.
    pub fn n(&self) -> Option<u8> {
        match self.class.0 {
            0 => Some(DEFAULT_REPLICAS),
            DEFAULT_REPLICAS => None,
            n => Some(n).filter(|n| *n <= limits::COPIES),
        }
    }

    /// Encodes the settings for the cluster metadata.
    pub fn to_bytes(&self) -> Bytes {
        codec::encode(self)
    }

    /// The settings that [`BucketSettings::to_bytes`] wrote.
    ///
    /// # Errors
    /// If the bytes cannot be decoded.
    pub fn from_bytes(bytes: Bytes) -> Result<BucketSettings, DecodeError> {
        codec::decode(bytes)
    }
}

impl Wire for BucketSettings {
    fn write(&self, writer: &mut Writer<'_>) {
        // Trailing fields that are not set are omitted.
        let is_set = [
            self.state.is_some(),
            self.revision.is_some(),
            self.inline_bytes.is_some(),
            self.lock.is_some(),
            self.has_policy,
            self.quota.is_some() || !self.surplus.is_empty(),
        ];
        let appended = is_set.iter().rposition(|is_set| *is_set).map_or(0, |last| last as u32 + 1);
        writer.array(5 + appended + self.surplus.count());
        self.class.write(writer);
        self.rule.write(writer);
        self.r.write(writer);
        self.w.write(writer);
        self.ttl_ms.write(writer);
        if appended > 0 {
            self.state.write(writer);
        }
        if appended > 1 {
            self.revision.write(writer);
        }
        if appended > 2 {
            self.inline_bytes.write(writer);
        }
        if appended > 3 {
            self.lock.write(writer);
        }
        if appended > 4 {
            self.has_policy.write(writer);
        }
        if appended > 5 {
            self.quota.write(writer);
        }
        writer.encoded(self.surplus.encoded());
    }

    fn read(reader: &mut Reader) -> Result<BucketSettings, DecodeError> {
        let mut fields = reader.open()?;
        Ok(BucketSettings {
            class: reader.field(&mut fields)?,
            rule: reader.field(&mut fields)?,
            r: reader.field(&mut fields)?,
            w: reader.field(&mut fields)?,
            ttl_ms: reader.field(&mut fields)?,
            state: reader.field_or(&mut fields, || None)?,
            revision: reader.field_or(&mut fields, || None)?,
            inline_bytes: reader.field_or(&mut fields, || None)?,
            lock: reader.field_or(&mut fields, || None)?,
            has_policy: reader.field_or(&mut fields, || false)?,
            quota: reader.field_or(&mut fields, || None)?,
            surplus: reader.close_keeping(fields)?,
        })
    }
}

crate::wire_struct! {
    /// A bucket.
    pub struct Bucket {
        /// Its name.
        pub name: BucketName,
        /// Its settings.
        pub settings: BucketSettings,
    }
}

#[cfg(test)]
mod tests {
    use super::{BatchPut, Delete, Get, Request, RequestOptions};
    use crate::key::{BucketName, Key};
    use crate::message::error::RequestError;
    use crate::version::{OperationId, Replaces};

    #[test]
    fn rejecting_a_retried_write_leaves_earlier_attempts_in_doubt() {
        let operation = OperationId(3);
        let (bucket, key): (BucketName, _) =
            ("default".parse().unwrap(), Key::new(vec![1]).unwrap());
        let options = |retry| RequestOptions { retry, ..RequestOptions::new(operation) };
        let delete = |retry| {
            let (bucket, key, options) = (bucket.clone(), key.clone(), options(retry));
            Request::Delete(Delete { bucket, key, replaces: Replaces::Latest, options })
        };
        let batch = BatchPut::new(bucket.clone(), Vec::new(), options(true));
        let get = Get::new(bucket.clone(), key.clone(), options(true));
        let doubtful = RequestError::Stopping.of_retry(operation);
        for (request, expected) in [
            (delete(false), RequestError::Stopping),
            (delete(true), doubtful.clone()),
            (Request::BatchPut(batch), doubtful),
            (Request::Get(get), RequestError::Stopping),
        ] {
            assert_eq!(request.refused(RequestError::Stopping), expected, "{request:?}");
        }
    }
}
