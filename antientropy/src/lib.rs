//! Anti-entropy with Merkle trees: finds the keys on which two replicas differ without comparing every key.
//!
//! Each owner (replica) keeps a [`Tree`] per partition and replication class. Every key with a live version adds one term to one leaf. The
//! idea is from the Dynamo paper (DeCandia et al., 2007, section 4.7), but our inner nodes are sums rather than hashes. Equal sums mean
//! equal contents, an update costs one subtraction and one addition, and the order of updates does not matter.
//!
//! In an [`exchange`], two replicas descend from the sum of all shared partitions to single keys, and send only the records that differ.
//! The cost grows with the difference: equal replicas need one round trip.
//!
//! A replica that has lost an unknown set of records is rebuilt by a [`walk`] over all records of the other replicas.
//!
//! This crate is pure: it uses no clock, socket, randomness or storage. The engine decides which replicas compare, and when.

pub mod exchange;
pub mod limits;
pub mod message;
pub mod stream;
pub mod tree;
pub mod walk;

pub use exchange::{Differences, End, Exchange, KeyRepair, Listed, Step, Transfer};
pub use message::{Answer, Question, Refusal};
pub use tree::{Digest, LEAVES, LeafKey, Leaves, Sum, Term, Tree, leaf_of};
pub use walk::{Walk, WalkStep};
