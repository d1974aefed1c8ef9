//! The cluster's certificate authority.

use std::time::{Duration, SystemTime};

use kvorum_ring::NodeId;
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    RevokedCertParams, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject};
use webpki::{BorrowedCertRevocationList, EndEntityCert, anchor_from_trusted_cert};

use crate::identity::expiry::expires_at_ms;
use crate::identity::name::{CLIENT_NAME, GATEWAY_NAME, METRICS_NAME, PeerName};
use crate::identity::public_key::PublicKey;
use crate::identity::revoked::RevocationList;
use crate::identity::verify::verify;

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Certificates are backdated so that machines with skewed clocks accept them at once.
const BACKDATED: Duration = DAY;

/// The authority outlives every machine of a cluster. Renewing it means touching all nodes.
const AUTHORITY_VALID: Duration = Duration::from_secs(20 * 365 * 24 * 3_600);

/// Lifetime of node and client certificates: long enough that an unattended cluster keeps running, but a stolen key still expires.
pub const CERTIFICATE_VALID: Duration = Duration::from_secs(5 * 365 * 24 * 3_600);

/// A certificate could not be issued. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The certificate library returned an error.
    #[error("a certificate could not be made")]
    Library(#[from] rcgen::Error),
    /// A certificate or revocation list does not parse.
    #[error("the authority's certificate does not parse")]
    Certificate,
    /// The key or the cluster name does not match the authority's certificate, so no node would accept the issued certificates.
    #[error("the authority's key or name does not belong to its certificate")]
    Mismatch,
    /// The system's clock is before 1970.
    #[error("the system's clock is before 1970")]
    Clock,
}

/// A certificate and its private key, both PEM.
pub struct Issued {
    /// The certificate.
    pub certificate_pem: String,
    /// Its key. Secret.
    pub key_pem: String,
}

/// The two certificates of a node's key, PEM.
pub struct Certified {
    /// The certificate for the node's own DNS name.
    pub node_pem: String,
    /// For [`METRICS_NAME`].
    pub metrics_pem: String,
}

/// Issues the certificates of one cluster.
pub struct ClusterAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
}

impl ClusterAuthority {
    /// A new authority with a fresh key, valid from a day before `now`.
    ///
    /// # Errors
    /// [`IssueError`] when no certificate could be made.
    pub fn create(cluster: &str, now: SystemTime) -> Result<ClusterAuthority, IssueError> {
        let key = super::public_key::generate_key()?;
        let params = params(cluster, Some(key_name(&key)), now)?;
        let certificate = params.self_signed(&key)?;
        let certificate_pem = certificate.pem();
        Ok(ClusterAuthority {
            issuer: Issuer::new(params, key),
            certificate: certificate.into(),
            certificate_pem,
        })
    }

    /// The authority of an existing cluster, to add a node or a client to it.
    ///
    /// # Errors
    /// [`IssueError`] when the certificate or key does not parse. A mismatch between them is detected only when a certificate is issued.
    pub fn open(
        cluster: &str,
        certificate_pem: &str,
        key_pem: &str,
        now: SystemTime,
    ) -> Result<ClusterAuthority, IssueError> {
        let key = KeyPair::from_pem(key_pem)?;
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|_| IssueError::Certificate)?;
        // The issuer's name and key id, which go into every certificate, depend only on these inputs.
        let unit = Some(key_name(&key)).filter(|name| find(&certificate, name).is_some());
        let issuer = Issuer::new(params(cluster, unit, now)?, key);
        Ok(ClusterAuthority { issuer, certificate, certificate_pem: certificate_pem.to_owned() })
    }

    /// Like `open`, but reads the cluster's name from the certificate.
    ///
    /// # Errors
    /// As for [`ClusterAuthority::open`].
    pub fn reopen(
        certificate_pem: &str,
        key_pem: &str,
        now: SystemTime,
    ) -> Result<ClusterAuthority, IssueError> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes());
        let cluster = certificate.ok().and_then(|certificate| cluster_of(&certificate));
        let cluster = cluster.ok_or(IssueError::Certificate)?;
        ClusterAuthority::open(&cluster, certificate_pem, key_pem, now)
    }

    /// A new authority with a fresh key for the same cluster, to replace this one.
    ///
    /// # Errors
    /// As for [`ClusterAuthority::create`].
    pub fn successor(&self, now: SystemTime) -> Result<ClusterAuthority, IssueError> {
        ClusterAuthority::create(
            &cluster_of(&self.certificate).ok_or(IssueError::Certificate)?,
            now,
        )
    }

    /// Reads a revocation list in DER; `None` unless this authority has signed it.
    pub fn own_list(&self, der: &[u8]) -> Option<RevocationList> {
        RevocationList::verified(der, &self.certificate)
    }

    /// The authority's certificate, which every node and client trusts.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The authority's key. Secret; no node needs it.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// A certificate for a node: valid as a server and as a client, for its own name only.
    ///
    /// # Errors
    /// [`IssueError`] when it could not be made.
    pub fn issue_node(&self, node: NodeId, now: SystemTime) -> Result<Issued, IssueError> {
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.issue(&node.dns_name(), usages, now)
    }

    /// Issues a new PEM certificate for an existing key, `valid` from now. Renewal therefore replaces one file atomically, and the key
    /// never has to be copied.
    ///
    /// # Errors
    /// [`IssueError`] when the key does not parse or no certificate could be made.
    pub fn renew(
        &self,
        name: PeerName,
        key_pem: &str,
        valid: Duration,
        now: SystemTime,
    ) -> Result<String, IssueError> {
        let key = KeyPair::from_pem(key_pem)?;
        let client = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let certificate = match name {
            PeerName::Node(node) => {
                let usages =
                    [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
                self.certify(&node.dns_name(), usages.into(), &key, (valid, now))?
            }
            PeerName::Client => self.certify(CLIENT_NAME, client, &key, (valid, now))?,
            PeerName::Gateway => self.certify(GATEWAY_NAME, client, &key, (valid, now))?,
            PeerName::Scraper => self.certify(METRICS_NAME, client, &key, (valid, now))?,
        };
        Ok(certificate.pem())
    }

    /// Issues a second PEM certificate for a node's key, which the admin port presents for [`METRICS_NAME`].
    ///
    /// # Errors
    /// [`IssueError`] when the key does not parse or no certificate could be made.
    pub fn certify_admin_port(
        &self,
        key_pem: &str,
        valid: Duration,
        now: SystemTime,
    ) -> Result<String, IssueError> {
        let key = KeyPair::from_pem(key_pem)?;
        // `ClientAuth` is needed because `check` verifies every certificate for that usage.
        let usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(self.certify(METRICS_NAME, usages, &key, (valid, now))?.pem())
    }

    /// Both certificates of a node whose private key is elsewhere, `valid` from now on.
    ///
    /// # Errors
    /// [`IssueError`] when they could not be made.
    pub fn certify_node(
        &self,
        node: NodeId,
        key: &PublicKey,
        valid: Duration,
        now: SystemTime,
    ) -> Result<Certified, IssueError> {
        let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let certify = |name: &str| self.certify(name, usages.to_vec(), key, (valid, now));
        let (node, metrics) = (certify(&node.dns_name())?, certify(METRICS_NAME)?);
        Ok(Certified { node_pem: node.pem(), metrics_pem: metrics.pem() })
    }

    /// Whether this authority has signed a certificate, ignoring expiry.
    pub fn has_issued(&self, certificate: &CertificateDer<'_>) -> bool {
        let end = expires_at_ms(certificate).map(Duration::from_millis);
        let end = end.and_then(|end| SystemTime::UNIX_EPOCH.checked_add(end));
        end.is_some_and(|end| self.check(certificate, end).is_ok())
    }

    /// Returns a PEM revocation list with this certificate and all entries of `so_far`. Serial numbers are derived from keys, so renewed
    /// certificates for the same key are revoked too.
    ///
    /// # Errors
    /// [`IssueError::Certificate`] when the certificate or a list does not parse.
    pub fn revoke(
        &self,
        certificate: &CertificateDer<'_>,
        so_far: &[CertificateRevocationListDer<'_>],
        now: SystemTime,
    ) -> Result<String, IssueError> {
        let revoked = EndEntityCert::try_from(certificate).map_err(|_| IssueError::Certificate)?;
        self.sign_list(Some(revoked.serial()), so_far, now)
    }

    /// Signs a PEM revocation list with `serial` and all entries of the lists in `so_far`.
    pub(crate) fn sign_list(
        &self,
        serial: Option<&[u8]>,
        so_far: &[CertificateRevocationListDer<'_>],
        now: SystemTime,
    ) -> Result<String, IssueError> {
        let now = date_time_ymd(1970, 1, 1) + since_1970(now)?;
        let mut list = Vec::from_iter(serial.map(|serial| (serial.to_vec(), now)));
        for so_far in so_far {
            let so_far = BorrowedCertRevocationList::from_der(so_far);
            let so_far = so_far.map_err(|_| IssueError::Certificate)?;
            for earlier in &so_far {
                let earlier = earlier.map_err(|_| IssueError::Certificate)?;
                let at = Duration::from_secs(earlier.revocation_date.as_secs());
                list.push((earlier.serial_number.to_vec(), date_time_ymd(1970, 1, 1) + at));
            }
        }
        list.sort();
        list.dedup_by(|later, earlier| later.0 == earlier.0);
        let revoked_certs = list.into_iter().map(|(serial, revocation_time)| RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time,
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: now + AUTHORITY_VALID,
            crl_number: SerialNumber::from(now.unix_timestamp().unsigned_abs()),
            issuing_distribution_point: None,
            revoked_certs: revoked_certs.collect(),
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer)?.pem()?)
    }

    /// A certificate for a client: valid as a client only.
    ///
    /// # Errors
    /// [`IssueError`] when it could not be made.
    pub fn issue_client(&self, now: SystemTime) -> Result<Issued, IssueError> {
        self.issue(CLIENT_NAME, vec![ExtendedKeyUsagePurpose::ClientAuth], now)
    }

    /// A certificate for a scraper of metrics.
    ///
    /// # Errors
    /// [`IssueError`] when it could not be made.
    pub fn issue_scraper(&self, now: SystemTime) -> Result<Issued, IssueError> {
        self.issue(METRICS_NAME, vec![ExtendedKeyUsagePurpose::ClientAuth], now)
    }

    pub(crate) fn issue_gateway(&self, now: SystemTime) -> Result<Issued, IssueError> {
        self.issue(GATEWAY_NAME, vec![ExtendedKeyUsagePurpose::ClientAuth], now)
    }

    fn issue(
        &self,
        name: &str,
        usages: Vec<ExtendedKeyUsagePurpose>,
        now: SystemTime,
    ) -> Result<Issued, IssueError> {
        let key = super::public_key::generate_key()?;
        let certificate = self.certify(name, usages, &key, (CERTIFICATE_VALID, now))?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    fn certify(
        &self,
        name: &str,
        usages: Vec<ExtendedKeyUsagePurpose>,
        key: &impl PublicKeyData,
        (valid, now): (Duration, SystemTime),
    ) -> Result<Certificate, IssueError> {
        let mut params = CertificateParams::new(vec![name.to_owned()])?;
        validity(&mut params, now, valid)?;
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(key, &self.issuer)?;
        self.check(certificate.der(), now)?;
        Ok(certificate)
    }

    /// Verifies a new certificate as the nodes will, before it is handed out.
    fn check(&self, issued: &CertificateDer<'_>, now: SystemTime) -> Result<(), IssueError> {
        let anchor =
            anchor_from_trusted_cert(&self.certificate).map_err(|_| IssueError::Certificate)?;
        verify(issued, &[anchor], now).map_err(|_| IssueError::Mismatch)
    }
}

/// The prefix of the cluster's name in the authority's certificate.
const SUBJECT: &str = "Kvorum cluster ";

/// The name of the cluster whose authority this is.
fn cluster_of(certificate: &CertificateDer<'_>) -> Option<String> {
    let subject = anchor_from_trusted_cert(certificate).ok()?.subject.to_vec();
    // The common name is the last field of the subject.
    let at = find(&subject, SUBJECT)?;
    String::from_utf8(subject[at + SUBJECT.len()..].to_vec()).ok()
}

fn find(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|window| window == text.as_bytes())
}

/// A name for an authority's key. TLS finds an authority's revocation list by the subject alone, so two authorities of one cluster
/// need different subjects.
fn key_name(key: &KeyPair) -> String {
    blake3::hash(key.der_bytes()).to_hex()[..16].to_owned()
}

/// Parameters of the authority's own certificate. `unit` is the `key_name`, which authorities from earlier releases lack.
fn params(
    cluster: &str,
    unit: Option<String>,
    now: SystemTime,
) -> Result<CertificateParams, IssueError> {
    let mut params = CertificateParams::default();
    validity(&mut params, now, AUTHORITY_VALID)?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    if let Some(unit) = unit {
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    }
    params.distinguished_name.push(DnType::CommonName, format!("{SUBJECT}{cluster}"));
    // It signs nodes and clients, never another authority.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn validity(
    params: &mut CertificateParams,
    now: SystemTime,
    valid: Duration,
) -> Result<(), IssueError> {
    let now = date_time_ymd(1970, 1, 1) + since_1970(now)?;
    params.not_before = now - BACKDATED;
    params.not_after = now + valid;
    Ok(())
}

fn since_1970(now: SystemTime) -> Result<Duration, IssueError> {
    now.duration_since(SystemTime::UNIX_EPOCH).map_err(|_| IssueError::Clock)
}

#[cfg(test)]
impl ClusterAuthority {
    /// An authority in the format of earlier releases, whose subject has only the cluster's name. It is reopened as `kv` would.
    pub(crate) fn of_earlier_release(cluster: &str, now: SystemTime) -> ClusterAuthority {
        let key = KeyPair::generate().unwrap();
        let certificate = params(cluster, None, now).unwrap().self_signed(&key).unwrap();
        ClusterAuthority::reopen(&certificate.pem(), &key.serialize_pem(), now).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::{ClusterAuthority, IssueError};
    use crate::identity::name::PeerName;
    use kvorum_ring::NodeId;
    use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject};
    use std::time::{Duration, SystemTime};
    use webpki::{BorrowedCertRevocationList, EndEntityCert};

    fn now() -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
    }

    fn name_in(pem: &str) -> PeerName {
        PeerName::of(&[CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()]).unwrap()
    }

    #[test]
    fn a_certificate_names_exactly_its_node_or_the_clients() {
        let authority = ClusterAuthority::create("prod", now()).unwrap();
        let node = authority.issue_node(NodeId(0xab), now()).unwrap();
        assert_eq!(name_in(&node.certificate_pem), PeerName::Node(NodeId(0xab)));
        let client = authority.issue_client(now()).unwrap();
        assert_eq!(name_in(&client.certificate_pem), PeerName::Client);
    }

    #[test]
    fn a_revoked_certificate_stays_revoked_and_no_other_one_is() {
        let authority = ClusterAuthority::create("prod", now()).unwrap();
        let again =
            ClusterAuthority::reopen(authority.certificate_pem(), &authority.key_pem(), now());
        let authority = again.unwrap();
        let issue = || {
            let pem = authority.issue_client(now()).unwrap().certificate_pem;
            CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
        };
        let (first, second, third) = (issue(), issue(), issue());
        let mut list = None;
        for revoked in [&first, &second, &first] {
            let pem = authority.revoke(revoked, list.as_slice(), now()).unwrap();
            list = CertificateRevocationListDer::from_pem_slice(pem.as_bytes()).ok();
        }
        let list = BorrowedCertRevocationList::from_der(list.as_ref().unwrap()).unwrap();
        let serials: Vec<_> = (&list).into_iter().map(|it| it.unwrap().serial_number).collect();
        assert_eq!(serials.len(), 2);
        for (certificate, is_revoked) in [(&first, true), (&second, true), (&third, false)] {
            let certificate = EndEntityCert::try_from(certificate).unwrap();
            assert_eq!(serials.contains(&certificate.serial()), is_revoked);
        }
    }

    #[test]
    fn an_authority_opened_again_issues_what_the_first_one_did() {
        let first = ClusterAuthority::create("prod", now()).unwrap();
        let later = now() + Duration::from_secs(365 * 24 * 3_600);
        let open = |cluster: &str, key: &str| {
            ClusterAuthority::open(cluster, first.certificate_pem(), key, later).unwrap()
        };
        assert!(open("prod", &first.key_pem()).issue_node(NodeId(1), later).is_ok());
        // A wrong name or key is detected before an unusable certificate is issued.
        let other = ClusterAuthority::create("prod", now()).unwrap();
        for wrong in [open("test", &first.key_pem()), open("prod", &other.key_pem())] {
            assert!(matches!(wrong.issue_client(later), Err(IssueError::Mismatch)));
        }
    }
}
