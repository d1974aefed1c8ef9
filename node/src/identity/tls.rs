//! The node's rustls configurations. All use TLS 1.3 and the standard verifiers, and trust only the cluster's certificate authority.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientCertVerifierBuilder, ClientHello, NoServerSessionStorage, ResolvesServerCert,
    WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{
    ClientConfig, ServerConfig, client::Resumption, client::WebPkiServerVerifier, version::TLS13,
};

use crate::identity::credentials::Credentials;
use crate::identity::name::METRICS_NAME;

/// The ALPN id of the protocol between nodes.
pub const ALPN_PEER: &[u8] = b"kvorum-peer/1";
/// The ALPN id of the client protocol.
pub const ALPN_CLIENT: &[u8] = b"kvorum-client/1";

/// Credentials that TLS does not accept: the key does not belong to the certificate, for instance.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate or key was refused.
    #[error(
        "the certificate or its key cannot be used (node.pem or metrics.pem, and node.key): {0}"
    )]
    Credentials(#[from] rustls::Error),
    /// The authority's certificate was refused.
    #[error("authority.pem or revoked.pem cannot be used: {0}")]
    Authority(#[from] rustls::server::VerifierBuilderError),
}

/// The configuration of the peer port.
///
/// # Errors
/// [`TlsError`] when the credentials cannot be used.
pub fn accept_peers(credentials: &Credentials) -> Result<ServerConfig, TlsError> {
    accept(credentials, ALPN_PEER, verifier(credentials).build()?)
}

/// The configuration of the client port, over TCP and QUIC. A certificate is optional, and verified if present. A client without one must
/// send an access token in its greeting.
///
/// # Errors
/// [`TlsError`] when the credentials cannot be used.
pub fn accept_clients(credentials: &Credentials) -> Result<ServerConfig, TlsError> {
    accept(credentials, ALPN_CLIENT, verifier(credentials).allow_unauthenticated().build()?)
}

/// The configuration of a non-loopback admin port. It requires a certificate and accepts no tokens. It presents the certificate for
/// [`METRICS_NAME`] if that name is requested and the node has one, and otherwise the node's own.
///
/// # Errors
/// [`TlsError`] when the credentials cannot be used.
pub fn accept_scrapers(credentials: &Credentials, alpn: &[u8]) -> Result<ServerConfig, TlsError> {
    let mut config = accept(credentials, alpn, verifier(credentials).build()?)?;
    if let Some(metrics) = credentials.metrics() {
        let certified = |chain| CertifiedKey::from_der(chain, credentials.key(), &provider());
        let own = Arc::new(certified(credentials.chain())?);
        let metrics = Arc::new(certified(vec![metrics])?);
        config.cert_resolver = Arc::new(AdminPort { own, metrics });
    }
    Ok(config)
}

/// The certificates of the admin port.
#[derive(Debug)]
struct AdminPort {
    own: Arc<CertifiedKey>,
    metrics: Arc<CertifiedKey>,
}

impl ResolvesServerCert for AdminPort {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let is_for_metrics = hello.server_name() == Some(METRICS_NAME);
        Some(if is_for_metrics { &self.metrics } else { &self.own }.clone())
    }
}

/// The stock verifier with the cluster's authority, and with its list of revoked certificates where there is one.
pub(crate) fn verifier(credentials: &Credentials) -> ClientCertVerifierBuilder {
    WebPkiClientVerifier::builder_with_provider(credentials.roots(), provider())
        .with_crls(credentials.revoked().for_verifier())
        .only_check_end_entity_revocation()
        .allow_unknown_revocation_status()
}

/// The configuration for dialling a node with protocol `alpn`. The caller must use that node's DNS name as the server name.
///
/// # Errors
/// [`TlsError`] when the credentials cannot be used.
pub fn dial(credentials: &Credentials, alpn: &[u8]) -> Result<ClientConfig, TlsError> {
    let verifier = WebPkiServerVerifier::builder_with_provider(credentials.roots(), provider())
        .with_crls(credentials.revoked().for_verifier())
        .only_check_end_entity_revocation()
        .allow_unknown_revocation_status()
        .build()?;
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_webpki_verifier(verifier)
        .with_client_auth_cert(credentials.chain(), credentials.key())?;
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

fn accept(
    credentials: &Credentials,
    alpn: &[u8],
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, TlsError> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(credentials.chain(), credentials.key())?;
    config.alpn_protocols = vec![alpn.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(config)
}

/// The crypto provider. Each configuration receives it explicitly, because a library should not install a process-wide default.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative needs a far larger C build"
)]
fn provider() -> Arc<CryptoProvider> {
    let provider = rustls::crypto::ring::default_provider();
    // A server would prefer P-384, which is slow and costs most clients a further round trip.
    Arc::new(CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..provider })
}
