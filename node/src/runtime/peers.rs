//! Connections to the other nodes.
//!
//! Each pair of nodes has three QUIC connections, because the streams of one connection share one congestion controller:
//! a transfer must not hold up requests, and neither must hold up the datagrams by which nodes tell that they are alive.
//! Of a pair, the node with the lower id dials, so that each connection exists once; the other accepts, and comes by when it
//! has waited for long (`dial`). Where a peer is looked for stands in `whereabouts`. Whoever dials,
//! both sides have proved who they are when the greeting begins, and any node that the authority has certified is
//! accepted: it may be a member that this node has not heard of yet. A node that is none yet asks to be let in (`knock`).
//!
//! A connection carries frames on one long-lived stream in both directions. The requests connection has a second stream
//! for cluster facts, so that a large layout does not stand in front of requests; the membership connection carries
//! datagrams besides. The bulk connection carries large values, and is driven by the thread of these; each side has one more stream on it
//! for the engine's heavy messages. Everything here is unreliable in one sense: what was handed to a connection may be lost with it.
//! Whoever needs an answer sets a deadline.
//!
//! **Refused**, with a code in the close: who has no certificate of our authority (by TLS itself), clients, nodes that are gone,
//! another cluster's or protocol's nodes, and of two processes with one node id the later one.
//!
//! **Not here:** what a frame means. This module hands [`PeerEvent`]s to the driver and takes bytes from it.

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
