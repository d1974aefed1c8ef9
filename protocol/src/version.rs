//! Vector clocks and siblings: the versions of a key and their causal order.
//!
//! A key holds a *dotted version vector set* (Preguiça, Baquero and others, "Dotted version vectors", 2012): the live versions, each
//! named by its *dot* (an actor and a counter), and one clock that covers every event the set has seen. A version was replaced if
//! the clock covers its dot and the set does not hold it. Sets merge by this rule alone, so replicas agree in whatever order messages
//! arrive. Concurrent writes stay side by side as siblings until a client that has read them replaces them.
//!
//! Creating a version with a new dot is called *minting*. Each upload has its own actor, so the record tracks its state (`upload.rs`).
//!
//! The records of `consensus` buckets merge by Paxos ballots instead (`consensus.rs`).
//!
//! This module uses no randomness, wall clock or node id. [`choose_actor`] decides when a node may reuse an actor.

mod archive;
mod clock;
mod conditional;
mod consensus;
mod history;
mod mint;
mod packed;
mod protection;
mod retried;
mod set;
mod upload;

pub(crate) use mint::Content;

pub use archive::{ArchiveId, Archived, ArchivedManifest};
pub use clock::{Actor, Clock, Dot, OperationId};
pub use conditional::{ConditionalWrite, Decision};
pub use consensus::{Agreement, Ballot, Floor};
pub use history::{HistoryEntry, VersionEdit, Versioning};
pub use mint::{
    Change, Mark, MintRefusal, Minted, Replaces, Run, Stamping, choose_actor, mark_after_merge,
};
pub use packed::{PackedRest, PackedText, PackedVersion};
pub use retried::RetriedIds;
pub use set::{
    Deletion, EncodedSet, Found, LiveDigest, SetDigest, SupersededIds, Version, VersionSet,
};
pub use upload::{Finish, Upload};
