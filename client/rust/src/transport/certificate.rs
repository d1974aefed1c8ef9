//! Finds out whether a handshake failed because of a certificate, and why.
//!
//! When the client rejects the node's certificate, the reason is known exactly. When the node rejects the client's, it sends an alert,
//! which in TLS 1.3 arrives after the client's side of the handshake: over TCP with the first bytes read, over QUIC as the reason of the
//! close. So errors of the greeting are checked here, too.

use std::io;

use kvorum_protocol::CertificateFault;
use quinn::{ConnectionError, ReadError, WriteError};
use rustls::{AlertDescription, CertificateError};

use crate::error::ConnectError;

/// Extracts a certificate error from a stream's I/O error, if there is one.
pub(crate) fn in_io(error: &io::Error) -> Option<ConnectError> {
    let inner = error.get_ref()?;
    if let Some(tls) = inner.downcast_ref::<rustls::Error>() {
        return in_tls(tls);
    }
    let lost = match (inner.downcast_ref::<ReadError>(), inner.downcast_ref::<WriteError>()) {
        (Some(ReadError::ConnectionLost(lost)), _)
        | (_, Some(WriteError::ConnectionLost(lost))) => lost,
        _ => return None,
    };
    in_quic(lost)
}

/// Extracts the certificate problem, if any, from a TLS error.
fn in_tls(error: &rustls::Error) -> Option<ConnectError> {
    match error {
        rustls::Error::InvalidCertificate(error) => {
            let fault = match error {
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                    CertificateFault::NotYetValid
                }
                CertificateError::NotValidForName
                | CertificateError::NotValidForNameContext { .. } => CertificateFault::WrongName,
                // Wrong names and unreadable certificates share one alert. Wrong names were handled above.
                error => CertificateFault::of_alert(AlertDescription::from(error.clone()).into())
                    .filter(|fault| *fault != CertificateFault::WrongName)
                    .unwrap_or(CertificateFault::Unfit),
            };
            Some(ConnectError::NodeCertificate { fault, detail: error.to_string().into() })
        }
        rustls::Error::AlertReceived(alert) => CertificateFault::of_alert((*alert).into())
            .map(|fault| ConnectError::OwnCertificate { fault }),
        _ => None,
    }
}

/// Extracts the certificate problem, if any, from a QUIC connection error.
pub(crate) fn in_quic(error: &ConnectionError) -> Option<ConnectError> {
    match error {
        ConnectionError::TransportError(error) => {
            let fault = CertificateFault::of_quic_code(error.code.into())?;
            // QUIC reports a local failure only as a message and an alert code. Several faults share a code, so check the message.
            let fault = match fault {
                CertificateFault::Expired if error.reason.contains(NOT_YET) => {
                    CertificateFault::NotYetValid
                }
                CertificateFault::WrongName if !error.reason.contains(NAME) => {
                    CertificateFault::Unfit
                }
                fault => fault,
            };
            Some(ConnectError::NodeCertificate { fault, detail: error.reason.as_str().into() })
        }
        ConnectionError::ConnectionClosed(close) => {
            CertificateFault::of_quic_code(close.error_code.into())
                .map(|fault| ConnectError::OwnCertificate { fault })
        }
        _ => None,
    }
}

/// The text of rustls for a certificate that is not valid yet. A test checks it.
const NOT_YET: &str = "not valid yet";

/// The text of rustls for a certificate with another name. A test checks it.
const NAME: &str = "not valid for name";

#[cfg(test)]
mod tests {
    use kvorum_protocol::CertificateFault;
    use quinn::{ConnectionError, TransportErrorCode};
    use rustls::{AlertDescription, CertificateError};

    use super::{in_quic, in_tls};
    use crate::error::ConnectError;

    fn over_quic(error: &rustls::Error) -> Option<ConnectError> {
        let code = TransportErrorCode::crypto(AlertDescription::BadCertificate.into());
        let mut lost = ConnectionError::TransportError(code.into());
        if let ConnectionError::TransportError(told) = &mut lost {
            told.reason = error.to_string();
        }
        in_quic(&lost)
    }

    #[test]
    fn a_certificate_that_cannot_be_read_is_not_called_one_of_another_node() {
        for error in [CertificateError::BadEncoding, CertificateError::UnhandledCriticalExtension] {
            let error = rustls::Error::InvalidCertificate(error);
            for found in [in_tls(&error), over_quic(&error)] {
                let Some(ConnectError::NodeCertificate { fault, .. }) = found else {
                    panic!("the node's: {found:?}")
                };
                assert_eq!(fault, CertificateFault::Unfit, "{error}");
            }
        }
    }
}
