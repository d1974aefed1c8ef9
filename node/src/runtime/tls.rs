//! The TLS configurations of all ports, built together so that renewed credentials reach all ports at once.
//!
//! A handshake uses the configuration that is current when it starts, and open connections keep theirs. `renewal` pushes changes to the
//! QUIC endpoints. All other users read the current value when they need it.

pub(super) mod rejections;
pub(super) mod renewal;

use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use crate::identity::{self, ALPN_PEER, Credentials};
use crate::runtime::error::RunError;
use crate::runtime::net::transport;

/// The ALPN protocol id of the admin port.
const ALPN_ADMIN: &[u8] = b"http/1.1";

/// A handle to the current configurations. It is used on one thread only.
pub(crate) type Current = watch::Receiver<Rc<Security>>;

/// One set of credentials, ready for every kind of handshake.
pub(crate) struct Security {
    /// Inbound peer connections.
    pub(crate) peers: quinn::ServerConfig,
    /// Outbound peer connections.
    pub(crate) dial: quinn::ClientConfig,
    /// Clients over QUIC.
    pub(crate) clients_quic: quinn::ServerConfig,
    /// Clients over TCP.
    pub(crate) clients_tcp: Arc<rustls::ServerConfig>,
    /// The admin port, when it is not on a loopback address.
    pub(crate) admin: Arc<rustls::ServerConfig>,
    /// The credentials from which these configurations were built.
    pub(crate) credentials: Credentials,
    /// When the node's certificate expires, in milliseconds since 1970; 0 when that is not known.
    pub(crate) expires_at_ms: u64,
}

impl Security {
    /// Builds all configurations.
    ///
    /// # Errors
    /// TLS rejects the credentials, for example because the key does not match the certificate.
    pub(crate) fn of(credentials: &Credentials) -> Result<Security, RunError> {
        let peers = identity::accept_peers(credentials)?;
        let mut peers = transport::server(peers, transport::peer_transport())?;
        // Peers use the addresses in the member list, so connections never migrate.
        peers.migration(false);
        let dial = identity::dial(credentials, ALPN_PEER)?;
        let clients = identity::accept_clients(credentials)?;
        let admin = identity::accept_scrapers(credentials, ALPN_ADMIN)?;
        Ok(Security {
            peers,
            dial: transport::client(dial, transport::peer_transport())?,
            clients_quic: transport::server(clients.clone(), transport::client_transport())?,
            clients_tcp: Arc::new(clients),
            admin: Arc::new(admin),
            credentials: credentials.clone(),
            expires_at_ms: credentials.expires_at_ms().unwrap_or(0),
        })
    }

    /// Whether the leaf certificate of a presented chain is revoked.
    pub(crate) fn revokes(&self, chain: &[CertificateDer<'_>]) -> bool {
        chain.first().is_some_and(|certificate| self.credentials.revoked().names(certificate))
    }
}

/// Completes when the presented certificate is revoked. Never completes without a certificate.
pub(crate) async fn until_revoked(mut current: Current, leaf: Option<CertificateDer<'static>>) {
    if leaf.is_some() && current.wait_for(|it| it.revokes(leaf.as_slice())).await.is_ok() {
        return;
    }
    pending().await
}
