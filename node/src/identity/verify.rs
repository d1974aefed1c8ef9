//! Verifies a node's or client's certificate as its peers will.
//!
//! It uses the same library and rules as a handshake, so problems show when a certificate is issued or loaded. Handshakes themselves are
//! verified only by rustls.

use std::time::SystemTime;

use kvorum_protocol::CertificateFault;
use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage};

/// Checks that one of these authorities has signed a certificate, and that it is valid at `now`. The usage checked is client
/// authentication, which every certificate of a cluster allows.
///
/// # Errors
/// What is wrong with it. A clock before 1970 makes every certificate not yet valid.
pub(crate) fn verify(
    certificate: &CertificateDer<'_>,
    authorities: &[TrustAnchor<'_>],
    now: SystemTime,
) -> Result<(), CertificateFault> {
    let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH);
    let time = UnixTime::since_unix_epoch(since_1970.map_err(|_| CertificateFault::NotYetValid)?);
    let (algorithms, usage) = (webpki::ALL_VERIFICATION_ALGS, KeyUsage::client_auth());
    EndEntityCert::try_from(certificate)
        .and_then(|certificate| {
            certificate
                .verify_for_usage(algorithms, authorities, &[], time, usage, None, None)
                .map(drop)
        })
        .map_err(|error| match error {
            Error::CertExpired { .. } => CertificateFault::Expired,
            Error::CertNotValidYet { .. } => CertificateFault::NotYetValid,
            // A different authority with the same subject shows up as an invalid signature.
            Error::UnknownIssuer | Error::InvalidSignatureForPublicKey => {
                CertificateFault::ForeignAuthority
            }
            _ => CertificateFault::Unfit,
        })
}
