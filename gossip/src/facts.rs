//! Cluster metadata, replicated to every node by gossip.
//!
//! A *fact* is one named metadata entry: a member with its addresses, a bucket with its settings, or a layout. Every node stores all facts
//! durably. They form a state-based CRDT, a map of last-writer-wins registers, so the order and repetition of merges do not matter. Nodes
//! compare digests first, and send only the bodies that differ.
//!
//! **Invariants.** The versions of a fact are totally ordered (see [`Fact::beats`]). A fact is never removed. Unknown kinds and fields from
//! newer releases are stored, compared and forwarded like all others.
//!
//! Bodies are opaque to this crate. The caller interprets them, writes the file and transports the messages.

mod fact;
mod member;
mod reconcile;
mod set;

pub use fact::{Fact, FactDigest, FactKey, FactKind, FactSummary, FactVersion};
pub use member::{MemberFact, NodeAddresses};
pub use reconcile::{Facts, FactsMessage, FactsOutput};
pub use set::{FactSet, FactsFileError, Merged, decode_file, encode_file};
