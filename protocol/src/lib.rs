//! Kvorum's data model and client protocol.
//!
//! - [`version`]: vector clocks (dotted version vector sets), and how versions are created (*minted*) and merged.
//! - [`mergeable`]: CRDTs: counters, sets, registers and maps.
//! - [`context`]: identifies the versions that a write replaces. [`session`]: read-your-writes and monotonic reads.
//! - [`key`]: buckets, keys and stored records. [`large`]: erasure coding. [`about`]: value metadata.
//! - [`message`]: requests and responses. [`codec`]: their encoding. [`frame`]: their framing.
//! - [`rollup`]: common prefixes in listings. [`explain`]: diagnosis of stale replicas. [`exposition`]: the text of metrics.
//! - [`access`]: access tokens. [`certificate`]: certificate faults. [`text`]: lenient decoding of settings and secrets.
//!
//! An *owner* is a replica of a key, and *cluster time* is the wall-clock time on which most nodes agree.
//!
//! The crate uses no clock, socket or randomness. Messages between nodes are in the node crate, and log framing is in the store crate.

pub mod about;
pub mod access;
pub mod certificate;
pub mod codec;
pub mod context;
pub mod explain;
pub mod exposition;
pub mod frame;
pub mod key;
pub mod large;
pub mod limits;
pub mod lock;
pub mod mergeable;
pub mod message;
pub mod rollup;
pub mod session;
pub mod text;
pub mod version;
pub mod watch;

pub use about::{ACL_TAG, About, Description, INCOMPLETE_TAG, OBJECT_TAG_PREFIX, Tag};
pub use access::{AccessToken, Grant, Rights, ShownToken, TokenDigest, TokenId, TokenName};
pub use certificate::CertificateFault;
pub use context::{Context, ContextError, ContextKeys};
pub use key::{BucketName, Key, Record, RecordKey, S3_STATE_BUCKETS, SetHead, Space};
pub use large::{Coding, ContentHash, Large, Manifest, Part, PartId, PartPlace};
pub use lock::{BucketLock, DefaultRetention, Lock, Retention, RetentionMode};
pub use message::error::{ErrorClass, OwnerCause, OwnerFailure, RequestError};
pub use message::hello::PROTOCOL_VERSION;
pub use message::request::{BucketSettings, MergeRule, Request, RequestOptions};
pub use message::response::Response;
pub use rollup::Rollup;
pub use session::{Session, SessionToken};
pub use version::{
    Actor, Change, Clock, Deletion, Dot, EncodedSet, Finish, Found, LiveDigest, Mark, MintRefusal,
    Minted, OperationId, Replaces, RetriedIds, Run, SetDigest, Stamping, SupersededIds, Upload,
    Version, VersionEdit, VersionSet, Versioning,
};
