//! The client's certificate, if it has one, and the CA that it trusts.
//!
//! The cluster's CA is the only root (two while one CA replaces another), so a node proves its id by the name in its certificate. The check
//! cannot be turned off.

use std::fmt;
use std::sync::Arc;

use kvorum_protocol::text;
use rustls::client::{WantsClientCert, WebPkiServerVerifier};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use webpki::BorrowedCertRevocationList;

use crate::verifier::Verifier;

/// The ALPN name of the client protocol.
pub const ALPN: &[u8] = b"kvorum-client/1";

/// The cluster's CA, and optionally a client certificate and key. A client with an access token needs only the CA.
#[derive(Clone)]
pub struct Identity {
    tls: Arc<rustls::ClientConfig>,
    verifier: Verifier,
}

/// Never prints the key.
impl fmt::Debug for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Identity").finish_non_exhaustive()
    }
}

/// Why an [`Identity`] could not be loaded from PEM.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The CA file holds no readable certificate.
    #[error("there is no CA certificate in it: {CERTIFICATE} is expected")]
    Ca(pem::Error),
    /// The certificate file holds no readable certificate.
    #[error("there is no client certificate in it: {CERTIFICATE} is expected")]
    Certificate(pem::Error),
    /// The key file holds no readable private key.
    #[error("there is no private key in it: {KEY} is expected")]
    Key(pem::Error),
    /// The TLS library rejected the files, for example because the key does not match the certificate.
    #[error("the certificates and the key cannot be used together: {0}")]
    Tls(#[from] rustls::Error),
}

/// A file holds no revocation list, or one that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error(
    "there is no revocation list in it, or a damaged one: PEM from BEGIN X509 CRL to END X509 CRL is expected, all in one encoding"
)]
pub struct RevocationListError;

const CERTIFICATE: &str = "PEM from BEGIN CERTIFICATE to END CERTIFICATE";
const KEY: &str = "PEM from BEGIN PRIVATE KEY to END PRIVATE KEY";

/// Removes the input line that the parser quotes in its error, since it may contain the private key.
fn redact(error: pem::Error) -> pem::Error {
    match error {
        pem::Error::IllegalSectionStart { .. } => pem::Error::NoItemsFound,
        other => other,
    }
}

fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, pem::Error> {
    let all = CertificateDer::pem_slice_iter(&text::pem(pem)).collect::<Result<Vec<_>, _>>();
    let all = all.map_err(redact)?;
    if all.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(all) }
}

type Builder = rustls::ConfigBuilder<rustls::ClientConfig, WantsClientCert>;

/// The cryptography that this library uses for TLS.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative needs a far larger C build"
)]
pub fn crypto_provider() -> Arc<rustls::crypto::CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // A client sends a key for its first group. That would be P-384, which is slow, and which nodes do not accept.
    provider.kx_groups.sort_by_key(|group| group.name() == rustls::NamedGroup::secp384r1);
    Arc::new(provider)
}

/// TLS 1.3 with the cluster's CA as its only root, and its verifier.
fn trusting(ca: &[u8]) -> Result<(Builder, Arc<WebPkiServerVerifier>), IdentityError> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in certificates(ca).map_err(IdentityError::Ca)? {
        roots.add(certificate)?;
    }
    let provider = crypto_provider();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), Arc::clone(&provider));
    let verifier = verifier.build().map_err(|_| IdentityError::Ca(pem::Error::NoItemsFound))?;
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?;
    Ok((builder.with_webpki_verifier(Arc::clone(&verifier)), verifier))
}

impl Identity {
    /// Reads the contents of three PEM files, in whatever text encoding: the cluster's CA (every certificate in it is trusted), the
    /// client's certificate chain, and its private key.
    ///
    /// # Errors
    /// [`IdentityError`] names the part that is wrong.
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<Identity, IdentityError> {
        let (builder, verifier) = trusting(ca)?;
        let chain = certificates(certificate).map_err(IdentityError::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&text::pem(key))
            .map_err(|error| IdentityError::Key(redact(error)))?;
        Ok(Identity::of(builder.with_client_auth_cert(chain, key)?, verifier))
    }

    /// Reads only the cluster's CA, for a client that authenticates with an access token ([`Config::token`](crate::Config::token)). The
    /// nodes' certificates are still verified.
    ///
    /// # Errors
    /// [`IdentityError::Ca`] when it cannot be read.
    pub fn authority_only(ca: &[u8]) -> Result<Identity, IdentityError> {
        let (builder, verifier) = trusting(ca)?;
        Ok(Identity::of(builder.with_no_client_auth(), verifier))
    }

    /// Returns a copy that also rejects the nodes on these revocation lists (the CA's `revoked.pem`). The lists are trusted like the CA
    /// file, so their signatures and dates are not checked.
    ///
    /// # Errors
    /// The text holds no list, or one that cannot be read.
    pub fn refusing(&self, lists: &[u8]) -> Result<Identity, RevocationListError> {
        let text = text::pem(lists);
        let lists = CertificateRevocationListDer::pem_slice_iter(&text).collect::<Result<_, _>>();
        let lists: Vec<_> = lists.map_err(|_| RevocationListError)?;
        if lists.is_empty() || text::has_skipped_revocation_list(&text, lists.len()) {
            return Err(RevocationListError);
        }
        let mut verifier = self.verifier.clone();
        for list in &lists {
            let list =
                BorrowedCertRevocationList::from_der(list).map_err(|_| RevocationListError)?;
            for entry in &list {
                let serial = entry.map_err(|_| RevocationListError)?.serial_number;
                Arc::make_mut(&mut verifier.revoked).insert(serial.to_vec());
            }
        }
        Ok(self.verified_by(verifier))
    }

    fn of(mut tls: rustls::ClientConfig, standard: Arc<WebPkiServerVerifier>) -> Identity {
        tls.alpn_protocols = vec![ALPN.to_vec()];
        let verifier = Verifier { standard, revoked: Arc::default(), any_node: false };
        Identity { tls: Arc::new(tls), verifier }
    }

    /// The same identity for an endpoint without an id: it accepts the certificate of any node of the CA.
    pub(crate) fn for_any_node(&self) -> Identity {
        self.verified_by(Verifier { any_node: true, ..self.verifier.clone() })
    }

    fn verified_by(&self, verifier: Verifier) -> Identity {
        let mut tls = rustls::ClientConfig::clone(&self.tls);
        // This is safe: `Verifier` runs all of the standard verifier's checks.
        tls.dangerous().set_certificate_verifier(Arc::new(verifier.clone()));
        Identity { tls: Arc::new(tls), verifier }
    }

    pub(crate) fn tls(&self) -> Arc<rustls::ClientConfig> {
        Arc::clone(&self.tls)
    }
}
