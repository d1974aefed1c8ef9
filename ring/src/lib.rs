//! Consistent hashing: partitions, layouts and preference lists.
//!
//! The hash ring is divided into a fixed number of equal partitions, and the top bits of a key's BLAKE3 hash select one. Partitions act as
//! virtual nodes: each member owns many, in proportion to its weight. A [`Layout`] holds the preference list of each partition and
//! replication class: the owners (replicas), then the fallbacks, in the order in which a coordinator tries them. Planning is deterministic,
//! so machines with the same members, weights and zones compute the same layout, and can confirm that by its hash.
//!
//! This crate is pure: it uses no clock, socket or randomness. The engine decides when a layout changes, and gossip detects failures.

pub mod error;
pub mod hash;
pub mod id;
pub mod layout;
pub mod limits;
pub mod member;
mod sixteen;

pub use error::{LayoutError, ValueError};
pub use hash::{KeyHash, PartitionCount, PartitionId};
pub use id::NodeId;
pub use layout::{ClassId, Layout, LayoutInput, LayoutName, Preference, ReplicationClass};
pub use member::{Member, Weight, Zone};
