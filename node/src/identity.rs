//! Authentication: the cluster's certificate authority, its certificates, and the TLS configurations that verify them.
//!
//! A cluster has one authority, which is stored apart from the nodes (two during a rotation). Each certificate has exactly one DNS name:
//! `<hex id>.node.kvorum.internal` for a node, [`CLIENT_NAME`] for a client, and [`METRICS_NAME`] for a scraper, which may use only admin
//! ports.
//!
//! Connections use mutual TLS with rustls's stock WebPKI verifiers, whose only root is this authority. There is no custom verifier. Only on
//! the client port may a client omit its certificate, and it must then send an access token in its greeting. After the handshake, the
//! caller reads the name ([`PeerName`]) and authorises it. The verifiers also enforce the authority's revocation lists ([`Revoked`]).
//!
//! **Invariants.** TLS 1.3 only. There is no session resumption and no early data, so every connection verifies certificates.
//!
//! **Not here:** access tokens.

mod authority;
mod context_keys;
mod credentials;
mod expiry;
mod name;
mod public_key;
mod revoked;
mod tls;
mod verify;

pub use authority::{CERTIFICATE_VALID, Certified, ClusterAuthority, IssueError, Issued};
pub use context_keys::{ContextKeysError, parse_context_keys, render_context_keys};
pub use credentials::{
    AUTHORITY_FILE, CERTIFICATE_FILE, CredentialFiles, Credentials, CredentialsError, KEY_FILE,
    METRICS_FILE, REVOKED_FILE, write_private,
};
pub use expiry::{ExpiryStage, expires_at_ms};
pub use name::{CLIENT_NAME, GATEWAY_NAME, METRICS_NAME, NameError, PeerName};
pub use public_key::{PublicKey, make_key, public_half};
pub use revoked::{RevocationList, Revoked};
#[cfg(test)]
pub(crate) use tls::verifier;
pub use tls::{
    ALPN_CLIENT, ALPN_PEER, TlsError, accept_clients, accept_peers, accept_scrapers, dial,
};
