//! Gossip: SWIM failure detection and the replication of cluster metadata.
//!
//! [`membership`] runs SWIM with suspicion over unreliable datagrams, using the foca crate. [`facts`] holds the cluster metadata (members,
//! addresses, buckets, layouts) as a state-based CRDT, whose entries are called *facts*. Membership datagrams announce that a fact has
//! changed. The facts themselves are sent over a reliable connection.
//!
//! A node that is down still owns its partitions: nothing here changes ownership.
//!
//! This crate is pure: it reads no clock and opens no socket. Time is an argument, in monotonic nanoseconds, and the caller seeds the
//! random numbers.

pub mod facts;
pub mod limits;
pub mod membership;
pub mod planted;

pub use facts::{
    Fact, FactKey, FactKind, FactSet, FactVersion, Facts, FactsMessage, FactsOutput, MemberFact,
};
pub use membership::{Membership, MembershipOptions, MembershipOutput, Seed};
pub use planted::Planted;
