//! Connections to the other nodes.
//!
//! Each pair of nodes has three QUIC connections, because streams of one connection share a congestion controller. Transfers must not delay
//! requests, and neither may delay failure detection. Each connection has one long-lived bidirectional stream, and in addition:
//!
//! - **Requests:** a stream for cluster metadata, so that a large layout does not block requests.
//! - **Membership:** gossip datagrams.
//! - **Bulk**, which the bulk thread drives: one stream per side for the engine's heavy messages.
//!
//! The node with the lower id dials (`dial`, `addresses`), and the other accepts. Both are authenticated before the greeting. Any node that
//! the authority has certified is accepted, because it may be a member that is not known here yet. A new node first sends a join request
//! (`join`). Queued frames are lost with their connection, so every request needs a deadline.
//!
//! **Refused**, with a close code: certificates of other authorities (by TLS), clients, removed nodes, nodes of another cluster or protocol
//! version, and the later of two processes with one node id.
//!
//! **Not here:** the meaning of frames. This module sends [`PeerEvent`]s to the driver and takes bytes from it.

mod accept;
mod addresses;
mod dial;
mod join;
mod link;
#[cfg(test)]
pub(super) mod tests;

pub(crate) use accept::{Accepted, Acceptor, accept};
pub(crate) use addresses::{AddressBook, system_lookup};
pub(crate) use dial::Dialler;
pub(crate) use join::{Answer, Welcome, ask_to_join};
pub(crate) use link::{
    BulkHandle, BulkLink, Channel, CloseCode, Link, LinkId, LinkNumbers, Members, PeerEvent,
    Purpose, close_endpoint, read, verified_chain,
};
