//! Networking shared by the client, peer and admin ports: sockets, send queues and connection limits.

pub(super) mod handshakes;
pub(super) mod open_files;
pub(super) mod outgoing;
pub(super) mod quota;
pub(super) mod transport;
