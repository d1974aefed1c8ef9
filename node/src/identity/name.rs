//! The name that a verified certificate carries.

use kvorum_ring::NodeId;
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

/// The one DNS name in every client's certificate.
pub const CLIENT_NAME: &str = "client.kvorum.internal";

/// The DNS name in every metrics certificate: the scraper's, and the one that each admin port presents when asked for this name. One scrape
/// configuration therefore fits all nodes.
pub const METRICS_NAME: &str = "metrics.kvorum.internal";

/// The one DNS name in the certificate with which an S3 gateway connects to the nodes.
pub const GATEWAY_NAME: &str = "gateway.kvorum.internal";

/// The identity in a verified certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerName {
    /// A node. The caller has to check whether it is a member.
    Node(NodeId),
    /// An operator's client.
    Client,
    /// A metrics scraper, which may use only admin ports.
    Scraper,
    /// An S3 gateway.
    Gateway,
}

/// A certificate has no recognised identity. Close the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The peer presented no certificate.
    #[error("no certificate was presented")]
    Missing,
    /// The certificate does not parse. The verifier has parsed it before, so this does not happen.
    #[error("the certificate does not parse")]
    Malformed,
    /// The certificate has no DNS name, or more than one.
    #[error("the certificate does not have exactly one DNS name")]
    NotOneName,
    /// The name is not that of a node, a client, a gateway or a scraper.
    #[error("the certificate's name is neither a node's nor a client's")]
    Unknown,
}

impl PeerName {
    /// Reads the name out of a certificate chain **that the TLS handshake has verified**; this checks no signature.
    ///
    /// # Errors
    /// [`NameError`] when the certificate has no recognised identity.
    pub fn of(verified: &[CertificateDer<'_>]) -> Result<PeerName, NameError> {
        let certificate = verified.first().ok_or(NameError::Missing)?;
        let certificate = EndEntityCert::try_from(certificate).map_err(|_| NameError::Malformed)?;
        let mut names = certificate.valid_dns_names();
        let (Some(name), None) = (names.next(), names.next()) else {
            return Err(NameError::NotOneName);
        };
        if name == CLIENT_NAME {
            return Ok(PeerName::Client);
        }
        if name == GATEWAY_NAME {
            return Ok(PeerName::Gateway);
        }
        if name == METRICS_NAME {
            return Ok(PeerName::Scraper);
        }
        NodeId::from_dns_name(name).map(PeerName::Node).map_err(|_| NameError::Unknown)
    }
}
