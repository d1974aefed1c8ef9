//! Certificate faults, shared by clients and nodes, and the messages for revocation.
//!
//! The side that verifies a certificate knows the exact fault. The other side receives only a TLS alert, which can cover several faults.
//! Both are mapped to [`CertificateFault`], so that messages and metrics agree on both sides.

use std::fmt;

use bytes::Bytes;

crate::wire_struct! {
    /// Gives a node a certificate revocation list, which it stores and spreads. Idempotent.
    pub struct CertificateRevoke {
        /// An X.509 CRL in DER, signed by a CA of the cluster. If empty, the request only returns the current lists.
        pub list: Bytes,
    }
}

crate::wire_struct! {
    /// The certificate revocation lists that a node enforces. A newly submitted list may take a moment to appear.
    pub struct RevocationLists {
        /// X.509 CRLs in DER.
        pub lists: Vec<Bytes>,
    }
}

crate::wire_struct! {
    /// What is wrong with a node's certificates, for people to read.
    #[derive(Default)]
    pub struct CertificateErrors {
        /// Why the certificate in use is rejected, as a phrase that follows "the certificate", such as "has expired".
        pub in_use: Option<String>,
        /// Why the node cannot use the certificate files on its disk.
        pub files: Option<String>,
    }
}

/// Why a certificate is not accepted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CertificateFault {
    /// It has expired. In an alert, this may also mean [`CertificateFault::NotYetValid`]: TLS has one number for both.
    Expired,
    /// It is not valid yet; usually a clock is wrong.
    NotYetValid,
    /// It was signed by an authority other than the cluster's.
    ForeignAuthority,
    /// It is for another name: another node answers at that address.
    WrongName,
    /// Any other fault, such as a corrupt certificate or one issued for another purpose.
    Unfit,
    /// The cluster's authority has revoked it.
    Revoked,
}

impl CertificateFault {
    /// All variants, in declaration order.
    pub const ALL: [CertificateFault; 6] = [
        CertificateFault::Expired,
        CertificateFault::NotYetValid,
        CertificateFault::ForeignAuthority,
        CertificateFault::WrongName,
        CertificateFault::Unfit,
        CertificateFault::Revoked,
    ];

    /// Maps a received TLS alert (RFC 8446, 6.2) to the fault in our certificate; `None` if the alert is not about a certificate.
    ///
    /// A wrong signature counts as a foreign authority: the authorities of two clusters may have the same name.
    pub fn of_alert(alert: u8) -> Option<CertificateFault> {
        match alert {
            42 => Some(CertificateFault::WrongName),
            43 | 46 => Some(CertificateFault::Unfit),
            44 => Some(CertificateFault::Revoked),
            45 => Some(CertificateFault::Expired),
            48 | 51 => Some(CertificateFault::ForeignAuthority),
            _ => None,
        }
    }

    /// Like `of_alert`, for the error code of a closed QUIC connection (RFC 9001, 4.8), whose low byte is the alert.
    pub fn of_quic_code(code: u64) -> Option<CertificateFault> {
        let alert = code.checked_sub(0x100)?;
        CertificateFault::of_alert(u8::try_from(alert).ok()?)
    }

    /// The stable metric label, in snake case.
    pub fn name(self) -> &'static str {
        match self {
            CertificateFault::Expired => "expired",
            CertificateFault::NotYetValid => "not_yet_valid",
            CertificateFault::ForeignAuthority => "foreign_authority",
            CertificateFault::WrongName => "wrong_name",
            CertificateFault::Unfit => "unfit",
            CertificateFault::Revoked => "revoked",
        }
    }

    /// Advice for the operator.
    pub fn remedy(self) -> &'static str {
        match self {
            CertificateFault::Expired => {
                "kv cert renew makes a new one; if it has not expired, a clock is wrong"
            }
            CertificateFault::NotYetValid => {
                "set the clocks of both machines; kv cert renew makes a new one"
            }
            CertificateFault::ForeignAuthority => {
                "both sides need certificates and the authority.pem of one and the same cluster"
            }
            CertificateFault::WrongName => {
                "another node answers at this address: correct the address or the node's id"
            }
            CertificateFault::Unfit => "kv cert renew makes a new one",
            CertificateFault::Revoked => {
                "renewing does not help; ask the operator of the CA for a certificate with a new key"
            }
        }
    }
}

/// A phrase that follows "its certificate", such as "has expired".
impl fmt::Display for CertificateFault {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            CertificateFault::Expired => "has expired",
            CertificateFault::NotYetValid => "is not valid yet",
            CertificateFault::ForeignAuthority => "is of another authority",
            CertificateFault::WrongName => "is for another name",
            CertificateFault::Unfit => "cannot be used",
            CertificateFault::Revoked => "is revoked",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::CertificateFault;

    #[test]
    fn certificate_alerts_are_recognised_over_tcp_and_quic() {
        let expected = [
            (42, Some(CertificateFault::WrongName)),
            (44, Some(CertificateFault::Revoked)),
            (45, Some(CertificateFault::Expired)),
            (46, Some(CertificateFault::Unfit)),
            (48, Some(CertificateFault::ForeignAuthority)),
            (51, Some(CertificateFault::ForeignAuthority)),
            // No common protocol; a failed handshake.
            (120, None),
            (40, None),
        ];
        for (alert, fault) in expected {
            assert_eq!(CertificateFault::of_alert(alert), fault, "{alert}");
            assert_eq!(CertificateFault::of_quic_code(0x100 + u64::from(alert)), fault, "{alert}");
        }
        assert_eq!(CertificateFault::of_quic_code(45), None);
        assert_eq!(CertificateFault::of_quic_code(0x200 + 45), None);
    }
}
