//! Verifies a node's certificate.
//!
//! The standard verifier always checks chain, dates, usage and name. For an endpoint that is only `HOST:PORT`, the node's name is read from
//! the certificate first. So any node of the cluster's CA is accepted, and nothing else: the same CA also signs the certificates of
//! clients, which have other names.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_ring::NodeId;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use webpki::EndEntityCert;

/// The standard verifier, and a check against revocation lists.
#[derive(Debug, Clone)]
pub(crate) struct Verifier {
    pub(crate) standard: Arc<WebPkiServerVerifier>,
    /// The serial numbers of revoked certificates.
    pub(crate) revoked: Arc<BTreeSet<Vec<u8>>>,
    /// Whether any node is accepted, not only the one that was asked for.
    pub(crate) any_node: bool,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        asked_for: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed =
            EndEntityCert::try_from(certificate).map_err(|_| CertificateError::BadEncoding)?;
        let name = parsed.valid_dns_names().find(|name| NodeId::from_dns_name(name).is_ok());
        let name = name.filter(|_| self.any_node).and_then(|name| ServerName::try_from(name).ok());
        // If the certificate has no node name, fall back to the requested one, which fails with the usual error.
        let name = name.as_ref().unwrap_or(asked_for);
        let verified = self.standard.verify_server_cert(
            certificate,
            intermediates,
            name,
            ocsp_response,
            now,
        )?;
        match self.revoked.contains(parsed.serial()) {
            true => Err(CertificateError::Revoked.into()),
            false => Ok(verified),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.standard.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.standard.supported_verify_schemes()
    }
}
