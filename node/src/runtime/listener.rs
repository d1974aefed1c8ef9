//! The client listener: TLS over TCP, QUIC, and plaintext TCP for development.
//!
//! All three carry the same frames and share one [`conversation`]: a greeting that negotiates version and features, then any number of
//! requests, answered in any order. A client authenticates with a certificate, or with an access token in its greeting, which is limited to
//! a few KiB. Only development mode accepts unauthenticated clients, and only from this machine.
//!
//! Until its greeting, a connection counts among the pending [`Handshakes`](crate::runtime::net::handshakes::Handshakes), and not towards
//! the client limit.
//!
//! A request is refused as overloaded at once if [`Admission`](crate::runtime::admission::Admission) rejects it, if its connection exceeds
//! [`limits::REQUESTS_PER_CLIENT`](crate::runtime::limits::REQUESTS_PER_CLIENT), or if it exceeds the shared byte quota for large frames.
//! Every admitted request fits in the driver's queue, so a connection keeps reading and shedding load however busy the node is. It stops
//! only while its client leaves replies unread. Clients that send a frame too slowly or never read are disconnected.

mod conversation;
mod quic;
mod shared;
mod tcp;
#[cfg(test)]
mod tests;

pub(crate) use conversation::{Account, push_answer};
pub(crate) use quic::accept_quic;
pub(crate) use shared::{ClientEvent, ClientNumber, ClientPort, Guard};
pub(crate) use tcp::{TcpSecurity, accept_tcp};
