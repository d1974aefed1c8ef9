//! Counts and logs handshakes that failed because of a certificate.
//!
//! If this node rejected the certificate, it knows the exact reason. If the other side did, a TLS alert gives a rough one. Nodes redial
//! several times a second, so log lines are rate-limited by source and reason. Every rejection is counted.
//!
//! **Invariant:** a failed handshake proves no identity. A log line names an address, and names a node only if this node dialled it or the
//! address is a member's.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;

use kvorum_protocol::CertificateFault;
use kvorum_ring::NodeId;
use quinn::ConnectionError;
use rustls::{AlertDescription, CertificateError};
use tokio::time::Instant;

use crate::runtime::limits;
use crate::runtime::metrics::{Exposition, Kind};
use crate::runtime::net::quota::Source;

/// The kind of connection on which a handshake failed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum PortKind {
    /// The port where nodes connect.
    Peers,
    /// An outgoing connection to a peer.
    Dialled,
    /// The port for clients, over TCP or QUIC.
    Clients,
    /// The admin port.
    Admin,
}

/// Whose certificate was rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Whose {
    /// The other side's.
    Theirs,
    /// This node's.
    Ours,
}

const PORTS: [&str; 4] = ["peers", "dialled", "clients", "admin"];
const SIDES: [&str; 2] = ["theirs", "ours"];

/// The other side.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Who {
    /// A known node: this node dialled it, or the address is a member's.
    Node(NodeId, SocketAddr),
    /// An unidentified address.
    Unknown(SocketAddr),
}

impl fmt::Display for Who {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Who::Node(node, address) => write!(formatter, "node {node} at {address}"),
            Who::Unknown(address) => write!(formatter, "{address}"),
        }
    }
}

/// Whose certificate was rejected, and why.
type Fault = (Whose, CertificateFault);

/// The key by which log lines are rate-limited.
type LogKey = (PortKind, Result<NodeId, Source>, Fault);

#[derive(Default)]
pub(crate) struct Rejections {
    counts: [[[Cell<u64>; CertificateFault::ALL.len()]; SIDES.len()]; PORTS.len()],
    logged: RefCell<BTreeMap<LogKey, Instant>>,
}

impl Rejections {
    /// Records a failed TLS handshake over TCP if a certificate caused it, and returns whether one did.
    pub(crate) fn in_io(&self, port: PortKind, who: Who, error: &io::Error) -> bool {
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref());
        self.note(port, who, tls.and_then(of_tls))
    }

    /// Like `in_io`, for a QUIC connection that failed or was closed.
    pub(crate) fn in_quic(&self, port: PortKind, who: Who, error: &ConnectionError) -> bool {
        self.note(port, who, of_quic(error))
    }

    fn note(&self, port: PortKind, who: Who, found: Option<Fault>) -> bool {
        let Some((whose, fault)) = found else { return false };
        let count = self.cell(port, whose, fault);
        count.set(count.get() + 1);
        let key = match who {
            Who::Node(node, _) => Ok(node),
            Who::Unknown(address) => Err(Source::of(address.ip())),
        };
        if self.may_log((port, key, (whose, fault)), Instant::now()) {
            let remedy = fault.remedy();
            match whose {
                Whose::Theirs => tracing::warn!(
                    %who, fault = fault.name(),
                    "a connection failed: the certificate of {who} {fault}: {remedy}"
                ),
                Whose::Ours => tracing::warn!(
                    %who, fault = fault.name(),
                    "a connection failed: {who} does not accept this node's certificate: it {fault}: {remedy}"
                ),
            }
        }
        true
    }

    /// Whether to log a rejection. False if the same rejection, or too many others, were logged recently.
    fn may_log(&self, what: LogKey, now: Instant) -> bool {
        let mut logged = self.logged.borrow_mut();
        logged.retain(|_, at| now.duration_since(*at) < limits::FAULT_TOLD_EVERY);
        if logged.len() >= limits::FAULTS_TOLD || logged.contains_key(&what) {
            return false;
        }
        logged.insert(what, now);
        true
    }

    fn cell(&self, port: PortKind, whose: Whose, fault: CertificateFault) -> &Cell<u64> {
        &self.counts[port as usize][whose as usize][fault as usize]
    }

    /// Writes the rejection counters as metrics.
    pub(crate) fn expose(&self, out: &mut Exposition) {
        let help = "TLS handshakes that failed because one side rejected a certificate.";
        out.family("kvorum_certificates_refused_total", Kind::Counter, help);
        for (port_name, sides) in PORTS.iter().zip(&self.counts) {
            for (whose, counts) in SIDES.iter().zip(sides) {
                for (fault, count) in CertificateFault::ALL.iter().zip(counts) {
                    let labels = [("door", *port_name), ("whose", *whose), ("fault", fault.name())];
                    if count.get() > 0 {
                        out.sample(&labels, count.get() as f64);
                    }
                }
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn count(&self, port: PortKind, whose: Whose, fault: CertificateFault) -> u64 {
        self.cell(port, whose, fault).get()
    }
}

fn of_tls(error: &rustls::Error) -> Option<Fault> {
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => Some((Whose::Theirs, CertificateFault::NotYetValid)),
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => Some((Whose::Theirs, CertificateFault::WrongName)),
        rustls::Error::InvalidCertificate(error) => {
            // TLS uses one alert for a wrong name and for an unreadable certificate. Wrong names were handled above.
            let fault = CertificateFault::of_alert(AlertDescription::from(error.clone()).into());
            let fault = fault.filter(|fault| *fault != CertificateFault::WrongName);
            Some((Whose::Theirs, fault.unwrap_or(CertificateFault::Unfit)))
        }
        rustls::Error::AlertReceived(alert) => {
            CertificateFault::of_alert((*alert).into()).map(|fault| (Whose::Ours, fault))
        }
        _ => None,
    }
}

/// Whether the other side closed a connection because this node's certificate is revoked.
pub(crate) fn is_own_revoked(error: &ConnectionError) -> bool {
    of_quic(error) == Some((Whose::Ours, CertificateFault::Revoked))
}

fn of_quic(error: &ConnectionError) -> Option<Fault> {
    match error {
        ConnectionError::TransportError(error) => {
            let fault = CertificateFault::of_quic_code(error.code.into())?;
            // QUIC keeps only the alert number and the error text. Several faults share a number, so the text has to tell them apart.
            let fault = match fault {
                CertificateFault::Expired if error.reason.contains(NOT_YET) => {
                    CertificateFault::NotYetValid
                }
                CertificateFault::WrongName if !error.reason.contains(NAME) => {
                    CertificateFault::Unfit
                }
                fault => fault,
            };
            Some((Whose::Theirs, fault))
        }
        ConnectionError::ConnectionClosed(close) => {
            let fault = CertificateFault::of_quic_code(close.error_code.into());
            fault.map(|fault| (Whose::Ours, fault))
        }
        _ => None,
    }
}

/// rustls's wording for a certificate that is not valid yet. A test in `peers` pins it.
const NOT_YET: &str = "not valid yet";

/// rustls's wording for a certificate with the wrong name. The same test pins it.
const NAME: &str = "not valid for name";

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use kvorum_protocol::CertificateFault;
    use kvorum_ring::NodeId;
    use quinn::{ConnectionError, TransportErrorCode};
    use rustls::{AlertDescription, CertificateError};
    use tokio::time::Instant;

    use super::{Fault, PortKind, Rejections, Who, Whose, of_quic, of_tls};
    use crate::runtime::limits;
    use crate::runtime::net::quota::Source;

    fn expired(whose: Whose) -> std::io::Error {
        let error = match whose {
            Whose::Theirs => rustls::Error::InvalidCertificate(rustls::CertificateError::Expired),
            Whose::Ours => {
                rustls::Error::AlertReceived(rustls::AlertDescription::CertificateExpired)
            }
        };
        std::io::Error::other(error)
    }

    #[test]
    fn every_fault_is_counted_by_whose_it_is_and_other_failures_are_not() {
        let rejections = Rejections::default();
        let who = Who::Unknown(SocketAddr::from(([10, 0, 0, 1], 5)));
        for whose in [Whose::Theirs, Whose::Theirs, Whose::Ours] {
            assert!(rejections.in_io(PortKind::Clients, who, &expired(whose)));
        }
        assert!(!rejections.in_io(
            PortKind::Clients,
            who,
            &std::io::ErrorKind::ConnectionReset.into()
        ));
        let alert = rustls::Error::AlertReceived(rustls::AlertDescription::HandshakeFailure);
        assert!(!rejections.in_io(PortKind::Clients, who, &std::io::Error::other(alert)));
        let count = |whose| rejections.count(PortKind::Clients, whose, CertificateFault::Expired);
        assert_eq!([count(Whose::Theirs), count(Whose::Ours)], [2, 1]);
    }

    /// The same error as QUIC keeps it.
    fn over_quic(error: &rustls::Error) -> Option<Fault> {
        let code = TransportErrorCode::crypto(AlertDescription::BadCertificate.into());
        let mut lost = ConnectionError::TransportError(code.into());
        if let ConnectionError::TransportError(logged) = &mut lost {
            logged.reason = error.to_string();
        }
        of_quic(&lost)
    }

    #[test]
    fn a_certificate_that_cannot_be_read_is_not_called_one_of_another_node() {
        for error in [CertificateError::BadEncoding, CertificateError::UnhandledCriticalExtension] {
            let error = rustls::Error::InvalidCertificate(error);
            let unfit = Some((Whose::Theirs, CertificateFault::Unfit));
            assert_eq!([of_tls(&error), over_quic(&error)], [unfit, unfit], "{error}");
        }
        let other = CertificateError::NotValidForName.into();
        assert_eq!(of_tls(&other), Some((Whose::Theirs, CertificateFault::WrongName)));
    }

    #[test]
    fn log_lines_about_rejections_are_rate_limited() {
        let (rejections, now) = (Rejections::default(), Instant::now());
        let fault = (Whose::Theirs, CertificateFault::Expired);
        let node = |node| (PortKind::Dialled, Ok(NodeId(node)), fault);
        assert!(rejections.may_log(node(1), now) && !rejections.may_log(node(1), now));
        assert!(rejections.may_log(node(2), now), "another node is another matter");
        let later = now + limits::FAULT_TOLD_EVERY;
        assert!(rejections.may_log(node(1), later));
        let somebody = |last: usize| {
            let address = std::net::IpAddr::from((last as u32 + (10 << 24)).to_be_bytes());
            (PortKind::Clients, Err(Source::of(address)), fault)
        };
        let logged =
            (0..10 * limits::FAULTS_TOLD).filter(|at| rejections.may_log(somebody(*at), later));
        assert_eq!(logged.count(), limits::FAULTS_TOLD - 1);
    }
}
