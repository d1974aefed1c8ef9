//! The certificate that the gateway shows to S3 clients. It is read again when its files change, so renewing it needs no restart.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kvorum_protocol::text;
use memchr::memmem::{find, find_iter};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, NamedGroup, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::error::StartError;
use crate::limits;

/// `rustls` prefers the curve P-384, which is slow and costs most clients a further round trip. So only clients without another get it.
#[derive(Clone)]
pub(crate) struct TlsAcceptor {
    usual: Arc<ServerConfig>,
    with_p384: Arc<ServerConfig>,
}

impl TlsAcceptor {
    fn new(with_p384: ServerConfig) -> Result<TlsAcceptor, rustls::Error> {
        let mut provider = Arc::unwrap_or_clone(Arc::clone(with_p384.crypto_provider()));
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        let usual = ServerConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_cert_resolver(Arc::clone(&with_p384.cert_resolver));
        Ok(TlsAcceptor { usual: usual.into(), with_p384: with_p384.into() })
    }

    pub(crate) async fn accept<T: AsyncRead + AsyncWrite + Unpin>(
        &self,
        io: T,
    ) -> io::Result<TlsStream<T>> {
        let handshake = LazyConfigAcceptor::new(Default::default(), io).await?;
        let is_fast =
            |group: &NamedGroup| matches!(group, NamedGroup::X25519 | NamedGroup::secp256r1);
        let has_fast_group =
            handshake.client_hello().named_groups().is_some_and(|it| it.iter().any(is_fast));
        let config = if has_fast_group { &self.usual } else { &self.with_p384 };
        handshake.into_stream(Arc::clone(config)).await
    }
}

/// The acceptor for the last usable files, and the contents that were last tried.
#[derive(Default)]
pub(crate) struct Tls {
    pub(crate) acceptor: Option<TlsAcceptor>,
    /// The gateway's own certificate in the acceptor's chain.
    certificate: Option<CertificateDer<'static>>,
    tried: Option<[Vec<u8>; 2]>,
}

impl Tls {
    pub(crate) fn load(&mut self, files: Option<&(PathBuf, PathBuf)>) -> Result<(), StartError> {
        let Some((chain_file, key_file)) = files else { return Ok(()) };
        // A pipe can be read only once, and opening it again would block.
        let is_pipe = |file: &Path| file.metadata().is_ok_and(|found| !found.is_file());
        if self.acceptor.is_some() && (is_pipe(chain_file) || is_pipe(key_file)) {
            return Ok(());
        }
        let contents = [read(chain_file)?, read(key_file)?];
        if self.tried.as_ref() == Some(&contents) {
            return Ok(());
        }
        let [chain, key] = self.tried.insert(contents);
        let chain = parse_chain(chain_file, chain)?;
        let key = text::pem(key);
        let unusable = |cause: &str| StartError::File(key_file.clone(), io::Error::other(cause));
        if find(&key, b"BEGIN ENCRYPTED").or_else(|| find(&key, b",ENCRYPTED")).is_some() {
            return Err(unusable(
                "the key is encrypted. Remove its pass phrase with `openssl pkey -in FILE -out NEW`",
            ));
        }
        let key = PrivateKeyDer::from_pem_slice(&key)
            .map_err(|it| StartError::Pem(key_file.clone(), it))?;
        let provider = kvorum_client::crypto_provider();
        if provider.key_provider.load_private_key(key.clone_key()).is_err() {
            return Err(unusable(
                "the key must be RSA with 2,048 to 4,096 bits, ECDSA with the curve P-256 or P-384, or Ed25519",
            ));
        }
        let certificate = chain[0].clone();
        let config = ServerConfig::builder_with_provider(provider);
        let config = config.with_safe_default_protocol_versions()?.with_no_client_auth();
        let config = match config.with_single_cert(chain, key) {
            Err(rustls::Error::InconsistentKeys(_)) => {
                let cause = "the key does not belong to the first certificate of --tls-cert. \
                    The gateway's own certificate must come first, and its issuers after it";
                return Err(unusable(cause));
            }
            Err(rustls::Error::InvalidCertificate(_)) => {
                let cause = "the first certificate is not a valid one of X.509 version 3. \
                    Issue it again with a subjectAltName";
                return Err(StartError::File(chain_file.clone(), io::Error::other(cause)));
            }
            config => config?,
        };
        self.acceptor = Some(TlsAcceptor::new(config)?);
        self.certificate = Some(certificate);
        Ok(())
    }

    /// Why clients reject the certificate at this time, whichever authorities they trust.
    pub(crate) fn fault(&self, now_ms: u64) -> Option<&'static str> {
        let certificate = ParsedCertificate::try_from(self.certificate.as_ref()?).ok()?;
        let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
        // The dates are checked before an issuer is looked for.
        match verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &RootCertStore::empty(),
            &[],
            now,
            &[],
        ) {
            Err(rustls::Error::InvalidCertificate(error)) => match error {
                CertificateError::Expired | CertificateError::ExpiredContext { .. } => {
                    Some("has expired")
                }
                CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                    Some("is not valid yet")
                }
                _ => None,
            },
            _ => None,
        }
    }
}

fn read(path: &Path) -> Result<Vec<u8>, StartError> {
    let mut bytes = Vec::new();
    let read = File::open(path)
        .and_then(|file| file.take(limits::TLS_FILE_BYTES + 1).read_to_end(&mut bytes));
    let error = match read {
        Ok(length) if length as u64 <= limits::TLS_FILE_BYTES => return Ok(bytes),
        Ok(_) => io::Error::other("it is larger than 1 MiB. Check that it is the right file"),
        Err(error) => error,
    };
    Err(StartError::File(path.to_owned(), error))
}

fn parse_chain(file: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, StartError> {
    let text = text::pem(bytes);
    let chain = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| StartError::Pem(file.to_owned(), error))?;
    let Some((_, issuers)) = chain.split_first() else {
        return Err(StartError::Pem(file.to_owned(), pem::Error::NoItemsFound));
    };
    // The PEM parser skips a certificate in DER, with a broken first line or with another label. TLS sends the issuers without parsing them.
    let other_labels =
        ["BEGIN TRUSTED CERTIFICATE-", "BEGIN X509 CERTIFICATE-", "BEGIN PKCS7-", "BEGIN CMS-"];
    if let Some(label) = other_labels.into_iter().find(|it| find(&text, it.as_bytes()).is_some()) {
        let label = label.trim_end_matches('-');
        let cause =
            format!("it has a section {label}. Convert that to BEGIN CERTIFICATE with openssl");
        return Err(StartError::File(file.to_owned(), io::Error::other(cause)));
    }
    let has_skipped =
        text.contains(&0) || find_iter(&text, b"END CERTIFICATE-").count() > chain.len();
    let is_damaged = |issuer: &CertificateDer| RootCertStore::empty().add(issuer.clone()).is_err();
    if has_skipped || issuers.iter().any(is_damaged) {
        let cause = "one of its certificates is damaged, or not in PEM. Join the certificate and its issuers again";
        return Err(StartError::File(file.to_owned(), io::Error::other(cause)));
    }
    Ok(chain)
}
