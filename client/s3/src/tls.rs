//! The certificate that the gateway shows to S3 clients. It is read again when its files change, so renewing it needs no restart.

use std::path::PathBuf;
use std::sync::Arc;

use kvorum_protocol::text;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::error::StartError;

/// The acceptor for the last usable files, and the contents that were last tried.
#[derive(Default)]
pub(crate) struct Tls {
    pub(crate) acceptor: Option<TlsAcceptor>,
    tried: Option<[Vec<u8>; 2]>,
}

impl Tls {
    pub(crate) fn load(&mut self, files: Option<&(PathBuf, PathBuf)>) -> Result<(), StartError> {
        let Some((chain_file, key_file)) = files else { return Ok(()) };
        let read =
            |path: &PathBuf| std::fs::read(path).map_err(|it| StartError::File(path.clone(), it));
        let contents = [read(chain_file)?, read(key_file)?];
        if self.tried.as_ref() == Some(&contents) {
            return Ok(());
        }
        let [chain, key] = self.tried.insert(contents);
        let chain =
            CertificateDer::pem_slice_iter(&text::pem(chain)).collect::<Result<Vec<_>, _>>();
        let chain =
            chain.and_then(|it| if it.is_empty() { Err(pem::Error::NoItemsFound) } else { Ok(it) });
        let chain = chain.map_err(|it| StartError::Pem(chain_file.clone(), it))?;
        let key = PrivateKeyDer::from_pem_slice(&text::pem(key))
            .map_err(|it| StartError::Pem(key_file.clone(), it))?;
        let config = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ));
        let config = config.with_safe_default_protocol_versions()?.with_no_client_auth();
        self.acceptor = Some(Arc::new(config.with_single_cert(chain, key)?).into());
        Ok(())
    }
}
