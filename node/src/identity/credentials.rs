//! A node's PEM files: the authority's certificate, its own certificate and key, and optionally the admin port's certificate and a
//! revocation list.
//!
//! The authority's file may hold several certificates, all of which are trusted. That allows rotation without downtime: add the new
//! authority everywhere, reissue the certificates, and then remove the old authority.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use kvorum_protocol::{CertificateFault, text};
use rustls::RootCertStore;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, pem::PemObject,
};
use webpki::BorrowedCertRevocationList;

use crate::identity::expiry::expires_at_ms;
use crate::identity::revoked::Revoked;
use crate::identity::verify::verify;

/// The authority's certificate.
pub const AUTHORITY_FILE: &str = "authority.pem";
/// The node's certificate.
pub const CERTIFICATE_FILE: &str = "node.pem";
/// The node's key.
pub const KEY_FILE: &str = "node.key";

/// The certificate of the admin port, for the node's key. It may be absent.
pub const METRICS_FILE: &str = "metrics.pem";
/// The authority's list of revoked certificates. It may be absent.
pub const REVOKED_FILE: &str = "revoked.pem";

/// Credentials that cannot be used. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file cannot be read.
    #[error("{path}: {error}{}", read_remedy(error), path = path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        error: io::Error,
    },
    /// A file lacks the expected PEM content.
    #[error("{path}: no {expected} in PEM", path = path.display())]
    Pem {
        /// The file.
        path: PathBuf,
        /// What should be in it.
        expected: &'static str,
    },
    /// The certificate would be rejected in every handshake.
    #[error("the node's certificate {0}: {remedy}", remedy = .0.remedy())]
    Fault(CertificateFault),
    /// No trusted authority has signed the revocation list.
    #[error("{path}: no authority in {AUTHORITY_FILE} has signed this list", path = .0.display())]
    ForeignList(PathBuf),
}

fn read_remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "; chown it to the user that runs the node",
        _ => "",
    }
}

/// The raw file contents, kept to detect changes. Never print them: they include the private key.
#[derive(Clone, PartialEq, Eq)]
pub struct CredentialFiles {
    authority: Vec<u8>,
    certificate: Vec<u8>,
    key: Vec<u8>,
    metrics: Option<Vec<u8>>,
    revoked: Option<Vec<u8>>,
}

impl CredentialFiles {
    /// Reads the files of a directory.
    ///
    /// # Errors
    /// [`CredentialsError::Read`] names the file.
    pub fn read(directory: &Path) -> Result<CredentialFiles, CredentialsError> {
        let read = |name: &str| {
            let path = directory.join(name);
            let bytes =
                std::fs::read(&path).map_err(|error| CredentialsError::Read { path, error })?;
            Ok(text::pem(&bytes).into_owned())
        };
        let read_any = |name: &str| match read(name) {
            Err(CredentialsError::Read { error, .. })
                if error.kind() == io::ErrorKind::NotFound =>
            {
                Ok(None)
            }
            read => read.map(Some),
        };
        Ok(CredentialFiles {
            authority: read(AUTHORITY_FILE)?,
            certificate: read(CERTIFICATE_FILE)?,
            key: read(KEY_FILE)?,
            metrics: read_any(METRICS_FILE)?,
            revoked: read_any(REVOKED_FILE)?,
        })
    }

    /// Whether there is a revocation list, and it differs from the one `before`.
    pub(crate) fn has_other_list_than(&self, before: &CredentialFiles) -> bool {
        self.revoked.is_some() && self.revoked != before.revoked
    }
}

/// A process's certificates and key, and the authorities that it trusts.
#[derive(Clone, Debug)]
pub struct Credentials {
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: Arc<PrivateKeyDer<'static>>,
    metrics: Option<CertificateDer<'static>>,
    revoked: Revoked,
}

impl Credentials {
    /// Reads the files of a directory.
    ///
    /// # Errors
    /// [`CredentialsError`] names the file that is missing or wrong.
    pub fn load(directory: &Path) -> Result<Credentials, CredentialsError> {
        Credentials::parse(directory, &CredentialFiles::read(directory)?)
    }

    /// Parses files that were read from `directory`.
    ///
    /// # Errors
    /// [`CredentialsError::Pem`] names the file that is not what it should be.
    pub fn parse(
        directory: &Path,
        files: &CredentialFiles,
    ) -> Result<Credentials, CredentialsError> {
        let wrong = |name: &str, expected| {
            let path = directory.join(name);
            move || CredentialsError::Pem { path, expected }
        };
        let roots = roots(&files.authority).ok_or_else(wrong(AUTHORITY_FILE, "certificate"))?;
        let certificate = CertificateDer::from_pem_slice(&files.certificate).ok();
        let certificate = certificate.ok_or_else(wrong(CERTIFICATE_FILE, "certificate"))?;
        let key = PrivateKeyDer::from_pem_slice(&files.key).ok();
        let key = key.ok_or_else(wrong(KEY_FILE, "private key"))?;
        let metrics = match &files.metrics {
            None => None,
            Some(pem) => {
                let certificate = CertificateDer::from_pem_slice(pem).ok();
                Some(certificate.ok_or_else(wrong(METRICS_FILE, "certificate"))?)
            }
        };
        let authorities = CertificateDer::pem_slice_iter(&files.authority).flatten();
        let mut revoked = Revoked::new(authorities.collect());
        if let Some(pem) = &files.revoked {
            let lists =
                lists(pem).ok_or_else(wrong(REVOKED_FILE, "list of revoked certificates"))?;
            // The list of an authority that was replaced may still be there. It is ignored.
            for list in lists {
                revoked.add(&list);
            }
        }
        let (roots, chain, key) = (Arc::new(roots), vec![certificate], Arc::new(key));
        Ok(Credentials { roots, chain, key, metrics, revoked })
    }

    /// Also enforces these DER revocation lists. Lists that no trusted authority has signed are ignored.
    pub(crate) fn revoke(&mut self, lists: &[impl AsRef<[u8]>]) {
        for list in lists {
            self.revoked.add(list.as_ref());
        }
    }

    /// Verifies both certificates as peers would at `now`.
    ///
    /// # Errors
    /// [`CredentialsError::Fault`].
    pub fn check(&self, now: SystemTime) -> Result<(), CredentialsError> {
        let fault = self.fault(now).or_else(|| self.metrics_fault(now));
        fault.map_or(Ok(()), |fault| Err(CredentialsError::Fault(fault)))
    }

    /// Why nodes and clients refuse the node's certificate now, if they do.
    pub(crate) fn fault(&self, now: SystemTime) -> Option<CertificateFault> {
        self.fault_of(self.chain.first()?, now)
    }

    /// Like `fault`, for the admin port's certificate.
    pub(crate) fn metrics_fault(&self, now: SystemTime) -> Option<CertificateFault> {
        self.fault_of(self.metrics.as_ref()?, now)
    }

    fn fault_of(&self, own: &CertificateDer<'_>, now: SystemTime) -> Option<CertificateFault> {
        let revoked = || self.revoked.names(own).then_some(CertificateFault::Revoked);
        verify(own, &self.roots.roots, now).err().or_else(revoked)
    }

    /// The last moment at which the certificate is valid, in milliseconds since 1970.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.chain.first().and_then(expires_at_ms)
    }

    pub(crate) fn roots(&self) -> Arc<RootCertStore> {
        self.roots.clone()
    }

    pub(crate) fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.chain.clone()
    }

    pub(crate) fn metrics(&self) -> Option<CertificateDer<'static>> {
        self.metrics.clone()
    }

    pub(crate) fn revoked(&self) -> &Revoked {
        &self.revoked
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.key.clone_key()
    }
}

/// Parses all revocation lists in a file. `None` if one is invalid or there are none: an empty file may be a copy in progress, and must not
/// undo a revocation.
fn lists(pem: &[u8]) -> Option<Vec<CertificateRevocationListDer<'static>>> {
    let lists = CertificateRevocationListDer::pem_slice_iter(pem);
    let lists: Vec<_> = lists.collect::<Result<_, _>>().ok()?;
    let parse = lists.iter().all(|list| BorrowedCertRevocationList::from_der(list).is_ok());
    let is_complete = !lists.is_empty() && !text::has_skipped_revocation_list(pem, lists.len());
    (parse && is_complete).then_some(lists)
}

/// Parses all certificates in a file. `None` if one is invalid or there are none.
fn roots(pem: &[u8]) -> Option<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem) {
        roots.add(certificate.ok()?).ok()?;
    }
    (!roots.is_empty()).then_some(roots)
}

/// Writes a new file that only its owner may read, and syncs it.
///
/// # Errors
/// Any I/O error. An existing file gives [`io::ErrorKind::AlreadyExists`], so a key is never overwritten.
pub fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(content)?;
    file.sync_all()
}
