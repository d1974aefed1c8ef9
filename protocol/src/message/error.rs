//! Request errors, their effect on the data, and retry advice.
//!
//! Later versions may add variants to every enum that is sent.

use kvorum_ring::NodeId;

use crate::access::{AccessRefusal, Needed};
use crate::context::ContextError;
use crate::limits;
use crate::mergeable::OperationRefusal;
use crate::message::change::ChangeRefusal;
use crate::message::usage::QuotaKind;
use crate::version::{MintRefusal, OperationId};

crate::wire_enum! {
    /// Why a request was not carried out as asked. [`RequestError::class`] and [`RequestError::retry`] say what to do.
    #[derive(thiserror::Error)]
    pub enum RequestError {
        /// Too few nodes are reachable. Nothing was applied. For a read of a large value, `needed` and `got` count fragments.
        #[error("too few nodes are available: got {got} of the {needed} answers needed")]
        1 = Unavailable {
            /// The required number of responses.
            needed: u8,
            /// Nodes that could be reached.
            got: u8,
            /// Why each of the others failed.
            causes: Vec<OwnerFailure>,
        },
        /// The write has fewer than W durable copies, but may still gain more. Retry with the same operation id.
        #[error("stored on only {got} of the {needed} nodes needed; retry operation {operation}")]
        2 = AppliedBelowW {
            /// The write quorum.
            needed: u8,
            /// Durable copies that were confirmed.
            got: u8,
            /// The operation.
            operation: OperationId,
            /// Why each of the others failed.
            causes: Vec<OwnerFailure>,
        },
        /// The write may or may not have been applied. Retry with the same operation id.
        #[error("outcome unknown; retry operation {operation}")]
        3 = OutcomeUnknown {
            /// The operation.
            operation: OperationId,
        },
        /// Queues are full. Nothing was applied. Retry later.
        #[error("overloaded: retry in {retry_after_ms} ms")]
        4 = Overloaded {
            /// How long to wait at least.
            retry_after_ms: u32,
        },
        /// The context was not accepted. Nothing was applied. Read again.
        #[error("bad context: {reason}")]
        5 = BadContext {
            /// The reason.
            reason: ContextError,
        },
        /// The bucket does not exist. Nothing was applied.
        #[error("no such bucket")]
        6 = NoSuchBucket,
        /// The bucket exists already. Nothing was applied.
        #[error("the bucket exists already")]
        7 = BucketExists,
        /// The request is invalid. Nothing was applied.
        #[error("invalid: {argument}")]
        8 = InvalidArgument {
            /// Which argument.
            argument: ArgumentKind,
        },
        /// A size limit was exceeded. Nothing was applied.
        #[error("{size} {what}: at most {limit}")]
        9 = TooLarge {
            /// The limit that was exceeded.
            what: LimitKind,
            /// The actual size.
            size: u64,
            /// The limit.
            limit: u64,
        },
        /// The key is at its sibling limit, and the write replaces no sibling. Nothing was applied. Read, then put with that context.
        #[error("too many siblings: read and resolve them first")]
        10 = TooManySiblings,
        /// The deadline passed before anything was applied.
        #[error("deadline exceeded")]
        11 = DeadlineExceeded,
        /// The node's layout differs from the client's. Nothing was applied. Refresh the topology and retry.
        #[error("the layout has changed: ask for the topology again")]
        12 = WrongLayout,
        /// The data has moved to other nodes. Nothing was applied. Refresh the topology and retry.
        #[error("the data has moved: ask for the topology again")]
        13 = Moved,
        /// The stored data is damaged, and no undamaged copy could be reached.
        #[error("the stored data is damaged")]
        14 = Damaged,
        /// The client may not do this. Nothing was applied.
        #[error("not allowed")]
        15 = NotAllowed,
        /// No common protocol version. Update the older side.
        #[error("the node speaks protocol versions {min} to {max}")]
        16 = UnsupportedVersion {
            /// The lowest version that the node supports.
            min: u16,
            /// The highest version that the node supports.
            max: u16,
        },
        /// A listing would have gaps. Ask for a partial one, or retry.
        #[error("{partitions} partitions have too few reachable replicas")]
        17 = Uncovered {
            /// The number of partitions with too few reachable owners.
            partitions: u32,
        },
        /// The disk has no room for writes. Nothing was applied. Other owners may have room. Deletes still work.
        #[error("the disk is full")]
        18 = DiskFull,
        /// The node is stopping. Nothing was applied. Ask another node.
        #[error("the node is stopping")]
        19 = Stopping,
        /// The client is not authenticated. Nothing was applied. In response to a greeting, the node also closes the connection. In
        /// response to a request, it means that the token has expired or was revoked. Reconnect with valid credentials.
        #[error("authentication failed: {reason}")]
        20 = Unauthenticated {
            /// The reason.
            reason: AccessRefusal,
        },
        /// The client's token does not allow this. Nothing was applied. Use a token with the rights that `needed` names.
        #[error("not allowed: this needs {needed}")]
        21 = Forbidden {
            /// The missing permission.
            needed: Needed,
        },
        /// There is no access token of this id. Nothing was applied.
        #[error("no such access token")]
        22 = NoSuchToken,
        /// This retry applied nothing, but an earlier attempt may have. Handle `refusal` as usual, keeping the operation id.
        #[error("an earlier attempt may have been applied, this one was refused: {refusal}")]
        23 = EarlierAttemptUnknown {
            /// The operation.
            operation: OperationId,
            /// Why this attempt was refused.
            refusal: Box<RequestError>,
        },
        /// The coordinator's clock differs from that of most of its peers, and the bucket's merge rule uses clocks. Nothing was applied.
        /// Ask another owner.
        #[error("the coordinator's clock is {skew_ms} ms off")]
        24 = ClockSkew {
            /// A lower bound on the skew from the closest peer clock.
            skew_ms: u64,
        },
        /// The session has seen versions of the key that no reachable node holds. Retry until the nodes that hold them are back, or begin a
        /// new session.
        #[error("the versions that this session has seen are unreachable: {heard} of {of} nodes answered")]
        25 = SessionUnmet {
            /// Owners and fallbacks of the key that answered.
            heard: u8,
            /// The total number of the key's owners and fallbacks.
            of: u8,
            /// Why each of the others failed to answer.
            causes: Vec<OwnerFailure>,
        },
        /// The value is large, and the client did not request that feature in its greeting. Use a newer client.
        #[error("the value is large: a newer client can read it")]
        26 = LargeValue,
        /// The upload was aborted, was finished with a different value, or never existed. Nothing was applied. Start a new upload.
        #[error("there is no such upload")]
        27 = NoSuchUpload,
        /// These parts have too few durable fragments. Nothing was applied. Resend them, then finish with the same operation id.
        #[error("{} parts have to be sent again", numbers.len())]
        28 = PartsMissing {
            /// The zero-based part numbers.
            numbers: Vec<u32>,
        },
        /// The value was replaced or deleted while it was read. Read the key again.
        #[error("the value was replaced while it was read")]
        29 = Replaced,
        /// A member runs a release that does not support the request, or has never run. Nothing was applied. Upgrade or start it.
        #[error(
            "node {node} runs a release that does not support this request, or the other nodes have not heard from it yet: update or start it"
        )]
        30 = OldNode {
            /// The node's name.
            node: String,
        },
        /// The membership or layout change is not possible now. Nothing was applied.
        #[error("not changed: {reason}")]
        31 = ChangeRefused {
            /// The reason.
            reason: ChangeRefusal,
        },
        /// The coordinator has no memory for a new key. Nothing was applied. Existing keys can still be written.
        #[error("there is no memory for another key")]
        32 = MemoryFull,
        /// The key does not have the expected revision. Nothing was applied. In reply to a retry, that holds for all attempts.
        #[error("the condition failed: {}", describe_revision(*revision))]
        33 = ConditionFailed {
            /// The key's revision; 0 if it has no value.
            revision: u64,
        },
        /// The key has forgotten operations that are newer than this one. Nothing was applied. Unless another attempt may have been,
        /// resend the operation with a later [time](OperationId::at) in its id.
        #[error("the key had too many newer writes, or this machine's clock is slow: try again")]
        34 = StaleOperation {
            /// The lowest time to use, in microseconds since 1970.
            time_us: u64,
        },
        /// The bucket has keys, versions or delete markers. Nothing was applied.
        #[error("the bucket is not empty")]
        35 = BucketNotEmpty,
        /// A deleted bucket of this name had another rule or replication factor, and is not fully removed. Nothing was applied.
        #[error("a deleted bucket of this name, with the rule {} and n = {n}, is still being removed", rule.name())]
        36 = BucketBeingRemoved {
            /// Its merge rule.
            rule: super::MergeRule,
            /// Its replication factor.
            n: u8,
        },
        /// The key has no version with this revision. Nothing was applied.
        #[error("no such version")]
        37 = NoSuchVersion,
        /// The key is at its limit of versions. Nothing was applied.
        #[error("the key has 1,000 versions, or 4 MiB of them in its record: remove old versions first")]
        38 = TooManyVersions,
        /// The key's record has no room for another inline version. Nothing was applied. Store the value by an upload.
        #[error("the key's versions fill its record: store this value with a single put, or by an upload")]
        39 = NeedsUpload,
        /// The bucket's settings have changed since they were read. Nothing was applied. Read them again, and repeat the change.
        #[error("the bucket's settings have changed since they were read")]
        45 = BucketChanged,
        /// The write would remove or change a version that has a legal hold or a running retention. Nothing was applied.
        #[error("the version is protected by Object Lock")]
        46 = Locked,
        /// The write would take the bucket over its quota. Nothing was applied. Deletes still work.
        #[error("the write would exceed the bucket's quota of {limit} {what}")]
        47 = QuotaExceeded {
            /// What the quota limits.
            what: QuotaKind,
            /// The limit.
            limit: u64,
        },
    } else {
        /// An error that a later version added.
        #[error("error {0} of a later version")]
        Other
    }
}

fn describe_revision(revision: u64) -> String {
    match revision {
        0 => "the key has no value".to_owned(),
        _ => format!("the key is at revision {revision}"),
    }
}

/// What a failure means to the caller; a command line maps it to its exit code.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ErrorClass {
    /// Something that the request names does not exist.
    NotFound,
    /// The request is invalid.
    Usage,
    /// Not applied, because too few nodes can serve it now.
    Unavailable,
    /// It conflicts with the stored state: read again and decide.
    Conflict,
    /// The node refuses the request, for example for lack of rights or space.
    Refused,
    /// The write may have been applied, or has fewer than W copies. Retry with the same operation id.
    Unknown,
    /// Stored data is damaged.
    Damaged,
}

/// What a client may do about a failure.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Retry {
    /// Do not retry: the request would fail again.
    No,
    /// Send it again with the same operation id, after this many milliseconds or more.
    After {
        /// How long to wait at least.
        ms: u32,
    },
    /// Ask for the topology, then send it again.
    AfterTopology,
}

impl RequestError {
    /// What the failure means to the caller.
    pub fn class(&self) -> ErrorClass {
        match self {
            RequestError::NoSuchBucket
            | RequestError::NoSuchToken
            | RequestError::NoSuchUpload
            | RequestError::NoSuchVersion => ErrorClass::NotFound,
            RequestError::InvalidArgument { argument: ArgumentKind::NothingToDelete } => {
                ErrorClass::NotFound
            }
            RequestError::InvalidArgument { .. } | RequestError::TooLarge { .. } => {
                ErrorClass::Usage
            }
            RequestError::Unavailable { .. }
            | RequestError::Overloaded { .. }
            | RequestError::DeadlineExceeded
            | RequestError::WrongLayout
            | RequestError::Moved
            | RequestError::Uncovered { .. }
            | RequestError::ClockSkew { .. }
            | RequestError::SessionUnmet { .. }
            | RequestError::StaleOperation { .. }
            | RequestError::Stopping => ErrorClass::Unavailable,
            RequestError::ChangeRefused { reason: ChangeRefusal::NoMajority { .. } } => {
                ErrorClass::Unavailable
            }
            RequestError::ChangeRefused { .. } => ErrorClass::Conflict,
            RequestError::BadContext { .. } | RequestError::BucketExists => ErrorClass::Conflict,
            RequestError::BucketNotEmpty
            | RequestError::BucketChanged
            | RequestError::BucketBeingRemoved { .. }
            | RequestError::TooManyVersions
            | RequestError::NeedsUpload
            | RequestError::TooManySiblings
            | RequestError::PartsMissing { .. }
            | RequestError::ConditionFailed { .. }
            | RequestError::Replaced => ErrorClass::Conflict,
            RequestError::NotAllowed
            | RequestError::Unauthenticated { .. }
            | RequestError::Forbidden { .. }
            | RequestError::UnsupportedVersion { .. }
            | RequestError::LargeValue
            | RequestError::OldNode { .. }
            | RequestError::MemoryFull
            | RequestError::Locked
            | RequestError::QuotaExceeded { .. }
            | RequestError::DiskFull => ErrorClass::Refused,
            // An unknown error may mean anything, so nothing may be concluded about the write.
            RequestError::AppliedBelowW { .. }
            | RequestError::OutcomeUnknown { .. }
            | RequestError::EarlierAttemptUnknown { .. }
            | RequestError::Other(_) => ErrorClass::Unknown,
            RequestError::Damaged => ErrorClass::Damaged,
        }
    }

    /// Whether it is certain that nothing was applied.
    pub fn is_not_applied(&self) -> bool {
        self.class() != ErrorClass::Unknown
    }

    /// Whether this error, if it is the reply to a retry, proves that no attempt was or will be applied. Only `consensus` buckets can
    /// tell. Others wrap these errors in [`RequestError::EarlierAttemptUnknown`].
    pub fn settles_retry(&self) -> bool {
        matches!(
            self,
            RequestError::ConditionFailed { .. }
                | RequestError::NoSuchVersion
                | RequestError::TooManyVersions
                | RequestError::NeedsUpload
                | RequestError::Locked
                | RequestError::InvalidArgument { argument: ArgumentKind::NothingToDelete }
        )
    }

    /// Wraps the error for a retry of `operation`, since an earlier attempt may have been applied.
    pub fn of_retry(self, operation: OperationId) -> RequestError {
        match self.is_not_applied() {
            true => RequestError::EarlierAttemptUnknown { operation, refusal: Box::new(self) },
            false => self,
        }
    }

    /// The error of this attempt alone.
    pub fn of_attempt(&self) -> &RequestError {
        match self {
            RequestError::EarlierAttemptUnknown { refusal, .. } => refusal,
            other => other,
        }
    }

    /// Whether and when the client should retry.
    pub fn retry(&self) -> Retry {
        match self.of_attempt() {
            RequestError::Overloaded { retry_after_ms } => Retry::After { ms: *retry_after_ms },
            RequestError::WrongLayout | RequestError::Moved => Retry::AfterTopology,
            RequestError::Unavailable { .. }
            | RequestError::AppliedBelowW { .. }
            | RequestError::OutcomeUnknown { .. }
            | RequestError::DeadlineExceeded
            | RequestError::Uncovered { .. }
            | RequestError::ClockSkew { .. }
            | RequestError::SessionUnmet { .. }
            | RequestError::DiskFull
            | RequestError::Stopping => Retry::After { ms: 0 },
            _ => Retry::No,
        }
    }
}

impl From<MintRefusal> for RequestError {
    fn from(refusal: MintRefusal) -> RequestError {
        match refusal {
            MintRefusal::TooManySiblings => RequestError::TooManySiblings,
            MintRefusal::NothingToDelete => {
                RequestError::InvalidArgument { argument: ArgumentKind::NothingToDelete }
            }
            MintRefusal::NoSuchUpload => RequestError::NoSuchUpload,
            MintRefusal::TooManyUploads => {
                let limit = limits::UPLOAD_CLOCK_ENTRIES as u64;
                RequestError::TooLarge { what: LimitKind::Record, size: limit + 1, limit }
            }
            MintRefusal::Operation(refusal) => refusal.into(),
        }
    }
}

impl From<OperationRefusal> for RequestError {
    fn from(refusal: OperationRefusal) -> RequestError {
        let invalid = |argument| RequestError::InvalidArgument { argument };
        match refusal {
            // A mismatch with the bucket's merge rule is rejected earlier, so this one must concern a map field.
            OperationRefusal::WrongType => invalid(ArgumentKind::FieldKind),
            OperationRefusal::Empty => invalid(ArgumentKind::Empty),
            OperationRefusal::FieldTwice => invalid(ArgumentKind::Field),
            OperationRefusal::OutOfRange => invalid(ArgumentKind::Amount),
            OperationRefusal::TooLarge { bytes, limit } => {
                RequestError::TooLarge { what: LimitKind::Mergeable, size: bytes, limit }
            }
            OperationRefusal::TooMany { items, limit } => {
                RequestError::TooLarge { what: LimitKind::Items, size: items, limit }
            }
            OperationRefusal::Unreadable => RequestError::Damaged,
        }
    }
}

impl From<ContextError> for RequestError {
    fn from(reason: ContextError) -> RequestError {
        RequestError::BadContext { reason }
    }
}

crate::wire_enum! {
    /// Why an owner does not count towards the quorum. The texts are stable: `kv` prints them as JSON values.
    #[derive(Copy, thiserror::Error)]
    pub enum OwnerCause {
        /// It is believed down, or the connection to it broke.
        #[error("unreachable")]
        1 = Unreachable,
        /// It did not answer before the deadline.
        #[error("timed out")]
        2 = TimedOut,
        /// Its queues or its disk are full.
        #[error("overloaded")]
        3 = Overloaded,
        /// Its copy is damaged and being repaired.
        #[error("damaged copy")]
        4 = Damaged,
        /// It is rebuilding after data loss, so its "not found" does not count yet.
        #[error("refilling")]
        5 = Refilling,
        /// It uses a different layout.
        #[error("other layout")]
        6 = WrongLayout,
        /// It stopped or is stopping.
        #[error("stopping")]
        7 = Stopping,
        /// Its disk has no room for writes.
        #[error("disk full")]
        8 = DiskFull,
        /// The node is a fallback, and the request is strict.
        #[error("a fallback, and the request is strict")]
        9 = NotAnOwner,
        /// The merged record would exceed a limit. Only a faulty node can cause this.
        #[error("the record would be too large")]
        10 = Oversized,
        /// Its clock differs from that of most of its peers, and the bucket's merge rule uses clocks.
        #[error("clock off")]
        11 = ClockSkew,
        /// Its disk failed to write a fragment.
        #[error("disk error")]
        12 = DiskError,
        /// The bucket is closed while a deletion checks that it is empty.
        #[error("the bucket is being deleted")]
        15 = BucketClosed,
        /// It cannot save the catalog or the epoch, so it cannot follow their changes.
        #[error("cannot save the catalog: its disk is full or stalled")]
        16 = Stalled,
        /// It has lost the catalog of its records, and no member has supplied it.
        #[error("has lost the catalog")]
        17 = CatalogLost,
        /// It may have writes of a bucket that a deletion's listing would miss: in hints, or in records that a layout change is moving.
        #[error("may have writes of the bucket that have yet to reach their owners")]
        18 = Undelivered,
    } else {
        /// A cause that a later version added.
        #[error("cause {0}")]
        Other
    }
}

crate::wire_struct! {
    /// An owner that does not count towards the quorum.
    #[derive(Copy)]
    pub struct OwnerFailure {
        /// The owner.
        pub node: NodeId,
        /// The reason.
        pub cause: OwnerCause,
    }
}

crate::wire_enum! {
    /// The argument that is wrong.
    #[derive(Copy, thiserror::Error)]
    pub enum ArgumentKind {
        /// The request could not be decoded.
        #[error("the request is malformed")]
        1 = Malformed,
        /// `r` is not from 1 to the number of owners.
        #[error("r must be from 1 to the number of owners")]
        2 = ReadQuorum,
        /// `w` is not from 1 to the number of owners.
        #[error("w must be from 1 to the number of owners")]
        3 = WriteQuorum,
        /// The deadline is zero or too long.
        #[error("the deadline is zero or over a minute")]
        4 = Deadline,
        /// The replication class does not exist.
        #[error("no such replication class: a bucket keeps 1 to 5 copies")]
        5 = Class,
        /// The request changes a setting that is fixed at bucket creation.
        #[error("the number of copies and the merge rule of a bucket cannot be changed")]
        6 = FixedSetting,
        /// The delete would remove no version, for example because the key has no value.
        #[error("there is nothing to delete")]
        7 = NothingToDelete,
        /// The batch or CRDT operation is empty, or the page limit is 0.
        #[error("the batch, page or operation is empty")]
        8 = Empty,
        /// The tag of the request is unknown to this node.
        #[error("this node does not support the request")]
        9 = UnknownRequest,
        /// The expiry has passed already.
        #[error("the expiry has passed already")]
        10 = Expired,
        /// Another token has this id already.
        #[error("another access token has this id")]
        11 = Token,
        /// No rights, or rights that this node does not know.
        #[error("no rights, or rights that this node does not know")]
        12 = Rights,
        /// A strict write that asks for fewer copies than the bucket's `w`, on which strict reads rely.
        #[error("the w of a strict write must be at least the bucket's w")]
        13 = StrictWriteQuorum,
        /// A token's rate or concurrency limit is 0.
        #[error("the limits of an access token must be at least 1")]
        14 = TokenLimit,
        /// A request that does not fit the bucket's merge rule: a put into a CRDT bucket, or an operation of another kind.
        #[error("the request does not fit the bucket's merge rule")]
        15 = Rule,
        /// The operation does not match the CRDT type of the map field.
        #[error("the field already exists as another kind of CRDT")]
        16 = FieldKind,
        /// A field name is empty or appears twice in one operation.
        #[error("a field name is empty or appears twice")]
        17 = Field,
        /// The counter would exceed a signed 64-bit number.
        #[error("the counter would overflow a signed 64-bit integer")]
        18 = Amount,
        /// The session token is invalid, or the request cannot be part of a session.
        #[error("the session token is invalid, or the request cannot be part of a session")]
        19 = Session,
        /// A piece, part or range has an invalid position or length.
        #[error("a piece, part or range has an invalid position or length")]
        20 = Part,
        /// The metadata is too long, or has an empty content type, an empty or duplicate tag name, or control characters.
        #[error("the metadata is over 4 KiB, or has an empty type, an empty or duplicate tag name, or control characters")]
        21 = About,
        /// An upload into a bucket that keeps fewer than [`limits::LARGE_VALUE_COPIES`] copies.
        #[error("a value over 1 MiB needs a bucket with 3 copies or more")]
        22 = Copies,
        /// A certificate revocation list that the node cannot accept.
        #[error("the revocation list is not signed by an authority that the node trusts, or is too large")]
        23 = RevocationList,
        /// A conditional write to a bucket with another rule than `consensus`.
        #[error("a condition needs a bucket with the rule `consensus`")]
        24 = Condition,
        /// A write to a `consensus` bucket whose operation id has no time, or one beyond [`limits::OPERATION_AHEAD_MS`].
        #[error("the operation id does not contain the current time: let the client draw it, and check that its clock is not over a minute fast")]
        25 = OperationTime,
        /// A quorum, or fewer than three copies, for a `consensus` bucket.
        #[error("a `consensus` bucket keeps 3 copies or more and always uses a majority of them: leave out r and w")]
        26 = Majority,
        /// Versions in a bucket with another rule than `consensus`, or an attempt to turn versioning off.
        #[error("versions need a bucket with the rule `consensus`; once enabled, versioning can only be suspended")]
        27 = Versioning,
        /// An attempt to delete the bucket `default`.
        #[error("the bucket `default` cannot be deleted")]
        28 = DefaultBucket,
        /// A token whose creation time is far ahead, or not after that of every token that the cluster has forgotten.
        #[error("the token's creation time is too old or too far ahead: check this machine's clock, and create a new token")]
        35 = TokenTime,
        /// A time to live, versioning or a quota for a bucket of the S3 gateways' own records.
        #[error("this bucket holds the S3 gateways' records, which must not expire, keep versions or have a quota")]
        36 = S3State,
        /// A limit for inline values that is out of range, or in a bucket of another rule.
        #[error("the limit for values without erasure coding needs the rule consensus, and 128 KiB to 1 MiB")]
        37 = InlineBytes,
        /// A retention or a legal hold in a bucket without Object Lock, or on a delete marker.
        #[error("a retention or a legal hold needs a value in a bucket with Object Lock")]
        38 = NoObjectLock,
        /// Object Lock for a bucket without enabled versioning or with a time to live, or such a change of a bucket that has it.
        #[error("a bucket with Object Lock keeps versioning enabled, and has no time to live")]
        39 = ObjectLock,
        /// A retention that ends too far ahead, or a default retention of no time.
        #[error("a retention lasts at most 10 years in compliance mode, and 1,000 in governance mode")]
        40 = Retention,
        /// A value with an expiry that would also be locked, perhaps by its bucket's default retention.
        #[error("a locked version cannot have a time to live")]
        41 = LockedExpiry,
        /// Object Lock, a policy, a quota or required encryption in a cluster that earlier releases could still join.
        #[error("the cluster's upgrade is not finished: run kv cluster upgrade finish")]
        42 = UnfinishedUpgrade,
    } else {
        /// A kind that a later version added.
        #[error("argument {0}")]
        Other
    }
}

crate::wire_enum! {
    /// A size limit that can be exceeded.
    #[derive(Copy, thiserror::Error)]
    pub enum LimitKind {
        /// An inline value, in bytes.
        #[error("bytes of value")]
        1 = Value,
        /// A batch, in items.
        #[error("items in a batch")]
        2 = Batch,
        /// A page, in keys.
        #[error("keys in a page")]
        3 = Page,
        /// An answer, in bytes.
        #[error("bytes of answer")]
        4 = Answer,
        /// The buckets of the cluster.
        #[error("buckets")]
        5 = Buckets,
        /// The valid access tokens of the cluster.
        #[error("access tokens")]
        6 = Tokens,
        /// The grants of one access token.
        #[error("grants")]
        7 = Grants,
        /// The versions and clock entries of one key.
        #[error("entries in one record")]
        8 = Record,
        /// The size of a CRDT, a set element or a field name, in bytes.
        #[error("bytes in a CRDT")]
        9 = Mergeable,
        /// The number of elements or fields in one CRDT or operation.
        #[error("elements or fields")]
        10 = Items,
        /// The parts of a large value.
        #[error("parts of a value")]
        11 = Parts,
        /// The encoded size of all access tokens.
        #[error("bytes of access tokens")]
        15 = TokenBytes,
    } else {
        /// A kind that a later version added.
        #[error("of kind {0}")]
        Other
    }
}

#[cfg(test)]
mod tests {
    use super::{ErrorClass, RequestError, Retry};
    use crate::version::OperationId;

    #[test]
    fn only_a_write_that_may_have_been_applied_is_of_unknown_outcome() {
        let operation = OperationId(1);
        let may_be_applied = [
            RequestError::AppliedBelowW { needed: 2, got: 1, operation, causes: Vec::new() },
            RequestError::OutcomeUnknown { operation },
            RequestError::NoSuchBucket.of_retry(operation),
            RequestError::Other(99),
        ];
        assert!(
            may_be_applied
                .iter()
                .all(|error| error.class() == ErrorClass::Unknown && !error.is_not_applied())
        );
        let not_applied = [
            RequestError::Unavailable { needed: 2, got: 1, causes: Vec::new() },
            RequestError::DeadlineExceeded,
            RequestError::Overloaded { retry_after_ms: 1 },
            RequestError::DiskFull,
        ];
        assert!(not_applied.iter().all(RequestError::is_not_applied));
    }

    #[test]
    fn a_retry_is_advised_only_where_it_can_succeed() {
        assert_eq!(RequestError::Overloaded { retry_after_ms: 7 }.retry(), Retry::After { ms: 7 });
        assert_eq!(RequestError::WrongLayout.retry(), Retry::AfterTopology);
        for of_one_node in [RequestError::Stopping, RequestError::DiskFull] {
            assert_eq!(of_one_node.retry(), Retry::After { ms: 0 }, "another one may take it");
        }
        let operation = OperationId(1);
        assert_eq!(RequestError::WrongLayout.of_retry(operation).retry(), Retry::AfterTopology);
        for hopeless in
            [RequestError::NoSuchBucket, RequestError::NotAllowed, RequestError::TooManySiblings]
        {
            assert_eq!(hopeless.retry(), Retry::No, "{hopeless}");
        }
    }

    #[test]
    fn an_uncertain_error_is_not_wrapped_in_a_retry() {
        let operation = OperationId(1);
        let unknown = RequestError::OutcomeUnknown { operation };
        assert_eq!(unknown.clone().of_retry(operation), unknown);
        let twice = RequestError::DiskFull.of_retry(operation).of_retry(operation);
        assert_eq!(twice, RequestError::DiskFull.of_retry(operation));
        assert_eq!(twice.of_attempt(), &RequestError::DiskFull);
    }

    #[test]
    fn an_error_reads_as_a_sentence() {
        let error = RequestError::TooLarge { what: super::LimitKind::Value, size: 9, limit: 4 };
        assert_eq!(error.to_string(), "9 bytes of value: at most 4");
    }
}
