//! Stored and sent data: keys, version sets, records, contexts, and the messages between clients and nodes.
//!
//! - [`version`]: dotted version vector sets, how a write is minted and under which actor, and how replicas merge.
//! - [`mergeable`]: values that merge themselves: counters, sets, registers, maps.
//! - [`context`]: the sealed token by which a write says what it replaces; [`session`]: the token by which a client reads its own writes.
//! - [`key`]: buckets, keys, and what a store keeps for one key. [`large`]: how large values are cut. [`about`]: what is known about a value.
//! - [`rollup`]: how a listing with a delimiter rolls keys up.
//! - [`access`]: access tokens and their rights.
//! - [`codec`]: the encoding of all this; [`frame`]: messages in a stream.
//! - [`certificate`]: what may be wrong with a certificate; [`text`]: settings and secrets as editors save them.
//! - [`message`]: requests and answers; [`explain`]: why a key holds what it holds.
//!
//! This crate is pure: no clock, no socket, no random number. Messages between nodes are in the node's crate, and the log's framing in the
//! store's.

pub mod about;
pub mod access;
pub mod certificate;
pub mod codec;
pub mod context;
pub mod explain;
pub mod frame;
pub mod key;
pub mod large;
pub mod limits;
pub mod mergeable;
pub mod message;
pub mod rollup;
pub mod session;
pub mod text;
pub mod version;

pub use about::{About, Description, Tag};
pub use access::{AccessToken, Grant, Rights, ShownToken, TokenDigest, TokenId, TokenName};
pub use certificate::CertificateFault;
pub use context::{Context, ContextError, ContextKeys};
pub use key::{BucketName, Key, Record, RecordKey, Space};
pub use large::{Coding, ContentHash, Large, Manifest, Part, PartId, PartPlace};
pub use message::error::{ErrorClass, OwnerCause, OwnerFailure, RequestError};
pub use message::hello::PROTOCOL_VERSION;
pub use message::request::{BucketSettings, MergeRule, Request, RequestOptions};
pub use message::response::Response;
pub use rollup::Rollup;
pub use session::{Session, SessionToken};
pub use version::{
    Actor, Change, Clock, Deletion, Dot, EncodedSet, Finish, Found, LiveDigest, Mark, MintRefusal,
    Minted, OperationId, Replaces, Run, SetDigest, Stamping, SupersededIds, Upload, Version,
    VersionSet,
};
