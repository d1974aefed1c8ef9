//! Certificate revocation lists (CRLs), and which of them a node enforces.
//!
//! Lists come from `revoked.pem` and from the cluster. A node enforces the union of all lists that a trusted authority has signed, so
//! a list that is late, or was made from an outdated copy of the authority's directory, never undoes a revocation.
//!
//! **Invariant:** [`Revoked`] holds only lists whose signature was verified.

use std::collections::BTreeSet;

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use webpki::{BorrowedCertRevocationList, EndEntityCert, anchor_from_trusted_cert};

/// A list, and the authority that has signed it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RevocationList {
    der: CertificateRevocationListDer<'static>,
    authority: CertificateDer<'static>,
    serials: BTreeSet<Vec<u8>>,
}

impl RevocationList {
    /// Reads a list in DER; `None` when it does not parse, or this authority has not signed it.
    pub fn verified(der: &[u8], authority: &CertificateDer<'static>) -> Option<RevocationList> {
        // `tbsCertList, signatureAlgorithm, signatureValue` (RFC 5280, 5.1).
        let (signed, signature) = yasna::parse_der(der, |reader| {
            reader.read_sequence(|parts| {
                let signed = parts.next().read_der()?;
                parts.next().read_der()?;
                Ok((signed, parts.next().read_bitvec_bytes()?.0))
            })
        })
        .ok()?;
        let signer = EndEntityCert::try_from(authority).ok()?;
        let mut algorithms = webpki::ALL_VERIFICATION_ALGS.iter();
        algorithms.find(|it| signer.verify_signature(**it, &signed, &signature).is_ok())?;
        let list = BorrowedCertRevocationList::from_der(der).ok()?;
        let serials = (&list).into_iter().map(|entry| Some(entry.ok()?.serial_number.to_vec()));
        let serials = serials.collect::<Option<_>>()?;
        Some(RevocationList { der: der.to_vec().into(), authority: authority.clone(), serials })
    }

    /// The list as it was signed.
    pub fn der(&self) -> &CertificateRevocationListDer<'static> {
        &self.der
    }

    /// Whether a certificate is on it. One that cannot be read counts as revoked.
    pub fn names(&self, certificate: &CertificateDer<'_>) -> bool {
        let certificate = EndEntityCert::try_from(certificate).ok();
        certificate.is_none_or(|certificate| self.serials.contains(certificate.serial()))
    }

    /// Whether this list has the same authority as `other`, and includes all of its entries.
    pub fn covers(&self, other: &RevocationList) -> bool {
        self.authority == other.authority && self.serials.is_superset(&other.serials)
    }
}

/// The lists that a node enforces. None of them covers another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Revoked {
    authorities: Vec<CertificateDer<'static>>,
    lists: Vec<RevocationList>,
}

impl Revoked {
    /// An empty set that accepts lists signed by these authorities.
    pub(crate) fn new(mut authorities: Vec<CertificateDer<'static>>) -> Revoked {
        authorities.sort_by(|one, other| one[..].cmp(&other[..]));
        authorities.dedup();
        Revoked { authorities, lists: Vec::new() }
    }

    /// Reads a list in DER; `None` unless a trusted authority has signed it.
    pub(crate) fn verify(&self, der: &[u8]) -> Option<RevocationList> {
        self.authorities.iter().find_map(|authority| RevocationList::verified(der, authority))
    }

    /// Adds a DER list. Ignores it and returns `false` if no trusted authority has signed it.
    pub(crate) fn add(&mut self, der: &[u8]) -> bool {
        let Some(list) = self.verify(der) else { return false };
        if !self.lists.iter().any(|held| held.covers(&list)) {
            self.lists.retain(|held| !list.covers(held));
            self.lists.push(list);
        }
        true
    }

    /// Whether a certificate is on one of the lists.
    pub fn names(&self, certificate: &CertificateDer<'_>) -> bool {
        self.lists.iter().any(|list| list.names(certificate))
    }

    pub(crate) fn lists(&self) -> &[RevocationList] {
        &self.lists
    }

    /// The lists for a TLS verifier, longest first. The verifier reads only the first list under an authority's subject, and fails if
    /// another key has signed it. A list is therefore omitted if its authority shares a subject with another, as authorities from earlier
    /// releases can. Every port also checks [`Revoked::names`] after the handshake.
    pub(crate) fn for_verifier(&self) -> Vec<CertificateRevocationListDer<'static>> {
        let name = |authority| anchor_from_trusted_cert(authority).ok().map(|it| it.subject);
        let mut lists: Vec<&RevocationList> = Vec::new();
        for list in &self.lists {
            let namesakes = self.authorities.iter().filter(|it| name(it) == name(&list.authority));
            lists.extend((namesakes.count() == 1).then_some(list));
        }
        lists.sort_by_key(|list| std::cmp::Reverse(list.serials.len()));
        lists.into_iter().map(|list| list.der.clone()).collect()
    }
}
