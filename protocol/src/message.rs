//! The messages between clients and nodes.
//!
//! A connection begins with one [`Greeting`] in each direction. After that every client frame is a [`Request`], and every answer a
//! [`Response`] with the request's id. Tags are never reused, and fields are only appended.

pub mod catalog;
pub mod change;
pub mod cluster;
pub mod error;
pub mod hello;
pub mod redundancy;
pub mod request;
pub mod response;
pub mod upload;
pub mod usage;
pub mod versions;
pub mod watch;
pub mod why;

use crate::context::Context;
use crate::version::Replaces;

pub use crate::access::{
    AccessRefusal, ExportedToken, ExportedTokens, ListedToken, Needed, Revocation, TokenCreate,
    TokenRevoke, TokenScope, TokenTerms, Tokens,
};
pub use crate::certificate::{CertificateErrors, CertificateRevoke, RevocationLists};
pub use catalog::{BucketRevision, CatalogList, CatalogState, CatalogStatus, DiskEncryption};
pub use change::{
    ChangeAsk, ChangePhase, ChangeRefusal, ChangeStep, ClusterAsk, ClusterDone, ClusterMember,
    Duty, FragmentsLeft, MemberState,
};
pub use cluster::{
    CorruptKey, DepartedNode, DiskFault, DiskRoom, HintsAsk, HintsDone, LayoutHash, LayoutLabel,
    LogStatus, LongHistories, LongHistory, NodeStatus, PeerStatus, ReclaimState, Repair,
    RepairDone, RepairHolding, RepairTarget, RepairedOwner, RepairedValue, StatusDone, TargetHints,
    Task, TaskKind, TaskState, TaskStatus, TasksAsk, TasksDone, TombstonesDone, TopologyDone,
    TopologyNode, WaitingTombstones,
};
pub use error::{
    ArgumentKind, ErrorClass, LimitKind, OwnerCause, OwnerFailure, RequestError, Retry,
};
pub use hello::{Features, Greeting, Hello, NoCommonVersion, PROTOCOL_VERSION, Welcome, negotiate};
pub use redundancy::{AtRiskPage, LargeValueStatus, ListAtRisk, ValueAtRisk, ValueCount};
pub use request::{
    BatchGet, BatchPut, Bucket, BucketRequest, BucketSet, BucketSettings, BucketState, Delete,
    Diag, Get, List, MergeRule, Nothing, Put, PutItem, Request, RequestKind, RequestOptions,
    Update,
};
pub use response::{
    BatchGetDone, BatchPutDone, Buckets, DiagSection, Diagnosis, GetDone, GetOutcome, GetValue,
    ListDone, ListItem, MergedDone, OpenUpload, PutDone, PutOutcome, Response, UpdateDone, Uploads,
};
pub use upload::{
    BeginUpload, FinishUpload, GetRange, LocatePart, PartHolders, PieceDone, PlacePart, Placed,
    PutFragment, PutPiece, RangeDone, SealPart, Sealed, TakeParts, UnverifiedRange, UploadRequest,
    UploadedPart, UploadedParts,
};
pub use usage::{BucketUsage, Quota, QuotaKind, QuotaSet, Usage, UsageAsk, UsageDone};
pub use versions::{EditVersion, GetVersions, KeyVersion, KeyVersions, ListVersions, VersionPage};
pub use watch::{
    BatchGetState, BatchStateDone, DigestPage, GetState, KeyDigest, KeyState, RecentKeys,
    RecentPage, RecentPosition, StateOutcome,
};
pub use why::{
    Happened, KeptBallots, KeptCopy, KeptDeletion, KeptRecord, KeptVersion, KeyEvent, LeafSum,
    LogPlace, PeerSight, Testimony, Way, Why, WhyDone, WriteMode,
};

/// The released name of [`Replaces`] in a request.
pub type Replacing = Replaces<Context>;

/// The released name of [`cluster`].
#[doc(hidden)]
pub use cluster as topology;
