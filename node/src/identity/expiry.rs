//! Reads a certificate's expiry date.
//!
//! TLS checks it in every handshake but gives no advance warning, which operators need.

use rustls::pki_types::CertificateDer;
use yasna::{ASN1Error, ASN1ErrorKind, BERReaderSeq, Tag};

/// Tag of a certificate's version field, which only old certificates lack.
const VERSION: Tag = Tag { tag_class: yasna::TagClass::ContextSpecific, tag_number: 0 };

/// A certificate's expiry time, in milliseconds since 1970; `None` if it cannot be parsed.
pub fn expires_at_ms(certificate: &CertificateDer<'_>) -> Option<u64> {
    let seconds = yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|parts| {
            let expires = parts.next().read_sequence(expires)?;
            // The signature's algorithm and the signature.
            parts.next().read_der()?;
            parts.next().read_der()?;
            Ok(expires)
        })
    });
    u64::try_from(seconds.ok()?).ok()?.checked_mul(1_000)
}

/// How soon a certificate expires. Stages are ordered by urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ExpiryStage {
    /// More than 30 days, or not known.
    Far,
    /// 30 days at most.
    Month,
    /// Seven days at most.
    Week,
    /// One day at most.
    Day,
    /// Expired.
    Over,
}

impl ExpiryStage {
    /// The stage at `now_ms` of a certificate that expires at `expires_at_ms`, both in milliseconds since 1970.
    /// An expiry time of 0 means unknown.
    pub fn at(expires_at_ms: u64, now_ms: u64) -> ExpiryStage {
        const DAY_MS: u64 = 24 * 3_600 * 1_000;
        match expires_at_ms.checked_sub(now_ms) {
            _ if expires_at_ms == 0 => ExpiryStage::Far,
            None | Some(0) => ExpiryStage::Over,
            Some(left) if left <= DAY_MS => ExpiryStage::Day,
            Some(left) if left <= 7 * DAY_MS => ExpiryStage::Week,
            Some(left) if left <= 30 * DAY_MS => ExpiryStage::Month,
            Some(_) => ExpiryStage::Far,
        }
    }
}

/// Reads `[version], serial number, algorithm, issuer, validity, ...` (RFC 5280, 4.1) and gives the end of the validity.
fn expires(fields: &mut BERReaderSeq<'_, '_>) -> Result<i64, ASN1Error> {
    fields.read_optional(|reader| match reader.lookahead_tag()? {
        VERSION => reader.read_der().map(drop),
        _ => Err(ASN1Error::new(ASN1ErrorKind::Invalid)),
    })?;
    for _ in 0..3 {
        fields.next().read_der()?;
    }
    let seconds = fields.next().read_sequence(|times| {
        times.next().read_der()?;
        let until = times.next();
        let is_short = until.lookahead_tag()? == yasna::tags::TAG_UTCTIME;
        Ok(if is_short {
            until.read_utctime()?.datetime().unix_timestamp()
        } else {
            until.read_generalized_time()?.datetime().unix_timestamp()
        })
    })?;
    // Skip the subject, the public key and the extensions.
    while fields.read_optional(|reader| reader.read_der())?.is_some() {}
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use kvorum_ring::NodeId;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use rustls::pki_types::{CertificateDer, pem::PemObject};

    use super::{ExpiryStage, expires_at_ms};
    use crate::fuzz::Target;
    use crate::identity::{ClusterAuthority, PeerName};

    #[test]
    fn the_expiry_stage_follows_the_remaining_validity() {
        const DAY_MS: u64 = 24 * 3_600 * 1_000;
        let at = |left: u64| ExpiryStage::at(1_000 * DAY_MS, 1_000 * DAY_MS - left);
        assert_eq!(at(30 * DAY_MS + 1), ExpiryStage::Far);
        assert_eq!([at(30 * DAY_MS), at(7 * DAY_MS + 1)], [ExpiryStage::Month; 2]);
        assert_eq!([at(7 * DAY_MS), at(DAY_MS + 1)], [ExpiryStage::Week; 2]);
        assert_eq!([at(DAY_MS), at(1)], [ExpiryStage::Day; 2]);
        assert_eq!([at(0), ExpiryStage::at(1, 2)], [ExpiryStage::Over; 2]);
        assert_eq!(ExpiryStage::at(0, 2), ExpiryStage::Far);
    }

    const YEAR_MS: u64 = 365 * 24 * 3_600 * 1_000;

    #[test]
    fn expiry_dates_are_read_before_and_after_2050() {
        // Dates from 2050 on are encoded as GeneralizedTime instead of UTCTime.
        for now_ms in [1_800_000_000_000, 2_600_000_000_000] {
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms);
            let authority = ClusterAuthority::create("test", now).unwrap();
            let node = authority.issue_node(NodeId(1), now).unwrap();
            let of =
                |pem: &str| expires_at_ms(&CertificateDer::from_pem_slice(pem.as_bytes()).unwrap());
            assert_eq!(of(&node.certificate_pem), Some(now_ms + 5 * YEAR_MS));
            assert_eq!(of(authority.certificate_pem()), Some(now_ms + 20 * YEAR_MS));
        }
        assert_eq!(expires_at_ms(&CertificateDer::from(vec![0x30, 0x03, 1, 2, 3])), None);
    }

    #[test]
    fn fuzz_certificates() {
        // A fixed Ed25519 key in PKCS #8. Its signatures are deterministic, so a seed reproduces a run.
        let head = [0x30, 46, 2, 1, 0, 0x30, 5, 6, 3, 43, 101, 112, 4, 34, 4, 32];
        let key = KeyPair::try_from([&head[..], &[7; 32]].concat()).unwrap();
        let samples = [2031, 2060].map(|year| {
            let mut params = CertificateParams::new([NodeId(1).dns_name()]).unwrap();
            params.not_after = date_time_ymd(year, 12, 31);
            params.self_signed(&key).unwrap().der().to_vec()
        });
        Target::new(samples).run(|input| {
            let certificate = CertificateDer::from(input);
            if let Ok(PeerName::Node(node)) = PeerName::of(std::slice::from_ref(&certificate)) {
                assert!(String::from_utf8_lossy(input).contains(&node.dns_name()));
            }
            expires_at_ms(&certificate)
                .map(|at_ms| assert!(at_ms < 8_040 * YEAR_MS, "a year has four digits"))
        });
    }
}
