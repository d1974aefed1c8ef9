//! Cluster facts, which all nodes come to share.
//!
//! A fact is a small named document: a member with its addresses, a bucket with its settings, a layout. Each node holds all facts,
//! durably. They form a state-based CRDT: of two states of one fact, the higher version wins, so merging in any order and any number of
//! times has the same result. Nodes first compare digests, and send bodies only where these differ.
//!
//! **Invariants.** Versions of one fact are totally ordered (see [`Fact::beats`]). A fact is never removed. Kinds and fields of later
//! versions are stored, compared and sent like all others.
//!
//! **Not here:** the meaning of bodies, which are opaque to this crate, when to write the file, and how messages are sent.

mod fact;
mod member;
mod reconcile;
mod set;

pub use fact::{Fact, FactDigest, FactKey, FactKind, FactSummary, FactVersion};
pub use member::{MemberFact, NodeAddresses};
pub use reconcile::{Facts, FactsMessage, FactsOutput};
pub use set::{FactSet, FactsFileError, Merged, decode_file, encode_file};
