//! A node's public key. The authority needs nothing else to certify the node, so the private key never leaves its machine.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, pem::PemObject};
use webpki::EndEntityCert;

use crate::identity::authority::IssueError;

/// Length of an uncompressed P-256 point, which is the last field of a `SubjectPublicKeyInfo`.
const POINT_BYTES: usize = 65;

/// A P-256 public key. Kvorum generates no other kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PublicKey([u8; POINT_BYTES]);

impl PublicKey {
    /// Reads a `PUBLIC KEY` in PEM; `None` when there is none, or one of another kind.
    pub fn from_pem(pem: &str) -> Option<PublicKey> {
        PublicKey::from_der(&SubjectPublicKeyInfoDer::from_pem_slice(pem.as_bytes()).ok()?)
    }

    /// The public key of the first certificate in a PEM text.
    pub fn of_certificate(pem: &str) -> Option<PublicKey> {
        let certificate = CertificateDer::from_pem_slice(pem.as_bytes()).ok()?;
        PublicKey::from_der(&EndEntityCert::try_from(&certificate).ok()?.subject_public_key_info())
    }

    /// The public half of a private key in PEM.
    pub fn of_private(pem: &str) -> Option<PublicKey> {
        PublicKey::from_der(&KeyPair::from_pem(pem).ok()?.subject_public_key_info())
    }

    fn from_der(der: &[u8]) -> Option<PublicKey> {
        let key = PublicKey(*der.last_chunk()?);
        (key.subject_public_key_info() == der).then_some(key)
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// A new key on the curve P-256, the only one that a request may have. The library's default is another, and much slower.
pub(super) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// A fresh private key in PEM. Secret.
///
/// # Errors
/// [`IssueError`] when the system gives no random numbers.
pub fn make_key() -> Result<String, IssueError> {
    Ok(generate_key()?.serialize_pem())
}

/// The public half of a private key, both in PEM.
///
/// # Errors
/// [`IssueError`] when the key does not parse.
pub fn public_half(key_pem: &str) -> Result<String, IssueError> {
    Ok(KeyPair::from_pem(key_pem)?.public_key_pem())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use kvorum_ring::NodeId;

    use super::{PublicKey, make_key, public_half};
    use crate::identity::{CERTIFICATE_VALID, ClusterAuthority};

    #[test]
    fn a_key_is_certified_by_its_public_half_alone() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let private = make_key().unwrap();
        let public = PublicKey::from_pem(&public_half(&private).unwrap()).unwrap();
        assert_eq!(PublicKey::of_private(&private), Some(public));
        let authority = ClusterAuthority::create("test", now).unwrap();
        let both = authority.certify_node(NodeId(4), &public, CERTIFICATE_VALID, now).unwrap();
        for certificate in [both.node_pem, both.metrics_pem] {
            assert_eq!(PublicKey::of_certificate(&certificate), Some(public));
        }
        assert_eq!(PublicKey::from_pem(&private), None);
    }
}
