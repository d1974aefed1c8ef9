//! Creates the directories of a cluster: one for each node, one for clients, and a separate one for the certificate authority.
//!
//! Nothing here contacts a node, and the results can be copied to other machines. Directories, keys and settings are readable only by their
//! owner. Certificates and revocation lists are world-readable, so a node that runs as its own user can read one that root has replaced.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use kvorum_protocol::{ContextKeys, text};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject};

use crate::config::{CONFIG_FILE, Config, PathsConfig};
use crate::identity::{
    AUTHORITY_FILE, CERTIFICATE_FILE, CERTIFICATE_VALID, ClusterAuthority, IssueError, Issued,
    KEY_FILE, METRICS_FILE, PeerName, PublicKey, REVOKED_FILE, make_key, public_half,
    render_context_keys, write_private,
};
use crate::invitation::Invitation;

/// The authority's key, in the directory that is kept apart from all nodes.
pub const AUTHORITY_KEY_FILE: &str = "authority.key";
/// A client's certificate.
pub const CLIENT_CERTIFICATE_FILE: &str = "client.pem";
/// A client's key.
pub const CLIENT_KEY_FILE: &str = "client.key";

/// A directory could not be written, or only in part.
#[derive(Debug, thiserror::Error)]
pub enum ProvisionError {
    /// A certificate could not be made.
    #[error(transparent)]
    Issue(#[from] IssueError),
    /// A file could not be read or written.
    #[error("{path}: {error}", path = path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        #[source]
        error: io::Error,
    },
    /// The directory holds another node, or something else. Nothing was written.
    #[error("{} is not empty", .0.display())]
    InUse(PathBuf),
    /// The directory holds this node, which has joined at other addresses. Nothing was written.
    #[error("the node in {} has already joined at another address", .0.display())]
    Moved(PathBuf),
    /// The node's private key is missing, or is not the one that the invitation certifies. Nothing was written.
    #[error("the invitation is for a different key than {}", .0.display())]
    OtherKey(PathBuf),
    /// The authority's revocation list is damaged. Nothing was written.
    #[error("{}: no revocation list in PEM", .0.display())]
    NoList(PathBuf),
}

/// Writes the files that a node needs to start: its settings, certificates and key, the authority's certificate and the context keys. The
/// paths come from `config`.
///
/// # Errors
/// [`ProvisionError`] names the file. Files written before the failure remain.
pub fn write_node(
    directory: &Path,
    config: &Config,
    authority: &ClusterAuthority,
    context_keys: &ContextKeys,
    now: SystemTime,
) -> Result<(), ProvisionError> {
    let issued = authority.issue_node(config.node.id, now)?;
    make(directory)?;
    let certificates = directory.join(&config.paths.certificates);
    let metrics = authority.certify_admin_port(&issued.key_pem, CERTIFICATE_VALID, now)?;
    write_identity(&certificates, authority, issued, CERTIFICATE_FILE, KEY_FILE)?;
    write(&certificates.join(METRICS_FILE), &metrics)?;
    write(&directory.join(&config.paths.context_keys), &render_context_keys(context_keys))?;
    write(&directory.join(CONFIG_FILE), &config.render())
}

/// Creates the key of a node that is yet to be invited, unless it exists. Returns the public key as PEM.
///
/// # Errors
/// [`ProvisionError`] names the directory that is in use, or the file.
pub fn request(directory: &Path) -> Result<String, ProvisionError> {
    check_unused(directory)?;
    let certificates = directory.join(PathsConfig::default().certificates);
    let path = certificates.join(KEY_FILE);
    if !path.exists() {
        make(&certificates)?;
        replace(&path, &make_key()?)?;
    }
    let key = fs::read_to_string(&path).map_err(|error| ProvisionError::Write { path, error })?;
    Ok(public_half(&key)?)
}

/// Writes the files for an invited node's first start. It is safe to repeat, and the addresses may change until the node has joined.
///
/// # Errors
/// [`ProvisionError`] names the directory that is in use, or the file.
pub fn write_invited(
    directory: &Path,
    invitation: &Invitation,
    config: &Config,
) -> Result<(), ProvisionError> {
    match Config::load(directory) {
        Ok(held) if held.node.id == config.node.id => {
            if held.me() == config.me() {
                return Ok(());
            }
            // The context keys exist only after a successful join.
            if directory.join(&held.paths.context_keys).exists() {
                return Err(ProvisionError::Moved(directory.to_owned()));
            }
        }
        _ => check_unused(directory)?,
    }
    let pem_files = &invitation.certificates;
    let certificates = directory.join(&config.paths.certificates);
    let key_path = certificates.join(KEY_FILE);
    let key = fs::read_to_string(&key_path).ok().or_else(|| pem_files.key.clone());
    let public = key.as_deref().and_then(PublicKey::of_private);
    if public.is_none() || public != PublicKey::of_certificate(&pem_files.node) {
        return Err(ProvisionError::OtherKey(key_path));
    }
    make(&certificates)?;
    for (name, content) in [
        (KEY_FILE, key.as_ref()),
        (AUTHORITY_FILE, Some(&pem_files.authority)),
        (CERTIFICATE_FILE, Some(&pem_files.node)),
        (METRICS_FILE, Some(&pem_files.metrics)),
        (REVOKED_FILE, pem_files.revoked.as_ref()),
    ] {
        content.map_or(Ok(()), |content| replace(&certificates.join(name), content))?;
    }
    replace(&directory.join(CONFIG_FILE), &config.render())
}

/// Checks that a directory holds at most a key, an invitation and `lost+found`.
fn check_unused(directory: &Path) -> Result<(), ProvisionError> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(ProvisionError::Write { path: directory.to_owned(), error }),
    };
    let is_harmless = |name: &Path| {
        name == PathsConfig::default().certificates
            || name == Path::new("lost+found")
            || name.extension().is_some_and(|end| end == "join" || end == "request" || end == "new")
    };
    match entries.flatten().all(|entry| is_harmless(entry.file_name().as_ref())) {
        true => Ok(()),
        false => Err(ProvisionError::InUse(directory.to_owned())),
    }
}

/// Writes what a client needs to connect: a certificate and key, and the authority's certificate.
///
/// # Errors
/// As for [`write_node`].
pub fn write_client(
    directory: &Path,
    authority: &ClusterAuthority,
    now: SystemTime,
) -> Result<(), ProvisionError> {
    let issued = authority.issue_client(now)?;
    write_identity(directory, authority, issued, CLIENT_CERTIFICATE_FILE, CLIENT_KEY_FILE)
}

/// Writes a metrics scraper's credentials, under the same file names as a client's. They are valid only for admin ports.
///
/// # Errors
/// As for [`write_node`].
pub fn write_scraper(
    directory: &Path,
    authority: &ClusterAuthority,
    now: SystemTime,
) -> Result<(), ProvisionError> {
    let issued = authority.issue_scraper(now)?;
    write_identity(directory, authority, issued, CLIENT_CERTIFICATE_FILE, CLIENT_KEY_FILE)
}

/// Like [`write_client`], for an S3 gateway.
///
/// # Errors
/// [`ProvisionError`].
pub fn write_gateway(
    directory: &Path,
    authority: &ClusterAuthority,
    now: SystemTime,
) -> Result<(), ProvisionError> {
    let issued = authority.issue_gateway(now)?;
    write_identity(directory, authority, issued, CLIENT_CERTIFICATE_FILE, CLIENT_KEY_FILE)
}

/// Writes the CA with its private key. The key allows adding nodes and clients to the cluster; no node needs it.
///
/// # Errors
/// As for [`write_node`].
pub fn write_authority(
    directory: &Path,
    authority: &ClusterAuthority,
) -> Result<(), ProvisionError> {
    make(directory)?;
    write(&directory.join(AUTHORITY_FILE), authority.certificate_pem())?;
    write(&directory.join(AUTHORITY_KEY_FILE), &authority.key_pem())
}

/// Atomically replaces a node's or client's certificate with a new one for the same key, `valid` from now. For a node, this also renews the
/// admin port's certificate, and the private key need not be present.
///
/// # Errors
/// [`ProvisionError`] names the file; the old certificate is then still there.
pub fn renew_certificate(
    directory: &Path,
    name: PeerName,
    authority: &ClusterAuthority,
    valid: Duration,
    now: SystemTime,
) -> Result<(), ProvisionError> {
    let (certificate, key) = match name {
        PeerName::Node(_) => (directory.join(CERTIFICATE_FILE), directory.join(KEY_FILE)),
        PeerName::Client | PeerName::Scraper | PeerName::Gateway => {
            (directory.join(CLIENT_CERTIFICATE_FILE), directory.join(CLIENT_KEY_FILE))
        }
    };
    if let PeerName::Node(node) = name
        && !key.exists()
    {
        let failed = |error| ProvisionError::Write { path: certificate.clone(), error };
        let public = PublicKey::of_certificate(&fs::read_to_string(&certificate).map_err(failed)?);
        let renewed =
            authority.certify_node(node, &public.ok_or(IssueError::Certificate)?, valid, now)?;
        replace(&directory.join(METRICS_FILE), &renewed.metrics_pem)?;
        return replace(&certificate, &renewed.node_pem);
    }
    let failed = |error| ProvisionError::Write { path: key.clone(), error };
    let key_pem = fs::read_to_string(&key).map_err(failed)?;
    let renewed = authority.renew(name, &key_pem, valid, now)?;
    if let PeerName::Node(_) = name {
        let metrics = authority.certify_admin_port(&key_pem, valid, now)?;
        replace(&directory.join(METRICS_FILE), &metrics)?;
    }
    replace(&certificate, &renewed)
}

/// Adds a certificate to the authority's revocation list, creating the list if necessary. `known` holds other revocation lists in DER
/// format; those signed by this authority are merged in. Returns the new list.
///
/// # Errors
/// [`ProvisionError`] names the file; the list is then as before.
pub fn revoke(
    directory: &Path,
    authority: &ClusterAuthority,
    certificate: &CertificateDer<'_>,
    known: &[Bytes],
    now: SystemTime,
) -> Result<Bytes, ProvisionError> {
    let path = directory.join(REVOKED_FILE);
    // Two revocations at once would each write a list without the other's certificate. NFS cannot lock a directory.
    let _lock = fs::File::open(directory).and_then(|file| file.lock().map(|()| file)).ok();
    let known = known.iter().filter_map(|der| authority.own_list(der));
    let mut so_far: Vec<_> = known.map(|list| list.der().clone()).collect();
    so_far.extend(read_list(directory)?);
    let pem = authority.revoke(certificate, &so_far, now)?;
    let der = Bytes::copy_from_slice(&parse_list(&path, pem.as_bytes())?);
    authority.own_list(&der).ok_or(IssueError::Mismatch)?;
    replace(&path, &pem)?;
    Ok(der)
}

/// Whether the revocation list in an authority's directory names a certificate's key.
///
/// # Errors
/// The list cannot be read.
pub fn is_revoked(
    directory: &Path,
    authority: &ClusterAuthority,
    certificate: &CertificateDer<'_>,
) -> Result<bool, ProvisionError> {
    let list = read_list(directory)?.and_then(|der| authority.own_list(&der));
    Ok(list.is_some_and(|list| list.names(certificate)))
}

/// Writes the directory of an authority that replaces the one in `former`. It revokes the same keys.
///
/// # Errors
/// As for [`write_node`], or the former list cannot be read.
pub fn write_successor(
    directory: &Path,
    authority: &ClusterAuthority,
    former: &Path,
    now: SystemTime,
) -> Result<(), ProvisionError> {
    let list =
        read_list(former)?.map(|list| authority.sign_list(None, &[list], now)).transpose()?;
    write_authority(directory, authority)?;
    list.map_or(Ok(()), |pem| replace(&directory.join(REVOKED_FILE), &pem))
}

/// The revocation list in an authority's directory, if it has one.
fn read_list(
    directory: &Path,
) -> Result<Option<CertificateRevocationListDer<'static>>, ProvisionError> {
    let path = directory.join(REVOKED_FILE);
    match fs::read(&path) {
        Ok(pem) => parse_list(&path, &pem).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ProvisionError::Write { path, error }),
    }
}

fn parse_list(
    path: &Path,
    pem: &[u8],
) -> Result<CertificateRevocationListDer<'static>, ProvisionError> {
    let list = CertificateRevocationListDer::from_pem_slice(&text::pem(pem));
    list.map_err(|_| ProvisionError::NoList(path.to_owned()))
}

/// Creates or replaces a file atomically.
fn replace(path: &Path, content: &str) -> Result<(), ProvisionError> {
    let failed = |error| ProvisionError::Write { path: path.to_owned(), error };
    let fresh = path.with_extension("pem.new");
    // Remove the leftover of an interrupted attempt.
    let _ = fs::remove_file(&fresh);
    write_as(&fresh, content, is_public(path))?;
    fs::rename(&fresh, path).map_err(failed)?;
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    fs::File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)
}

fn write_identity(
    directory: &Path,
    authority: &ClusterAuthority,
    issued: Issued,
    certificate_file: &str,
    key_file: &str,
) -> Result<(), ProvisionError> {
    make(directory)?;
    write(&directory.join(AUTHORITY_FILE), authority.certificate_pem())?;
    write(&directory.join(certificate_file), &issued.certificate_pem)?;
    write(&directory.join(key_file), &issued.key_pem)
}

fn make(directory: &Path) -> Result<(), ProvisionError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
    made.map_err(|error| ProvisionError::Write { path: directory.to_owned(), error })
}

/// Certificates and revocation lists end in `.pem`, and keys do not.
fn is_public(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "pem")
}

fn write(path: &Path, content: &str) -> Result<(), ProvisionError> {
    write_as(path, content, is_public(path))
}

fn write_as(path: &Path, content: &str, is_public: bool) -> Result<(), ProvisionError> {
    let failed = |error| ProvisionError::Write { path: path.to_owned(), error };
    write_private(path, content.as_bytes()).map_err(failed)?;
    if is_public {
        fs::set_permissions(path, fs::Permissions::from_mode(0o644)).map_err(failed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{ProvisionError, request, write_authority, write_client};
    use crate::identity::ClusterAuthority;
    use std::os::unix::fs::PermissionsExt;
    use std::time::{Duration, SystemTime};

    #[test]
    fn keys_are_private_certificates_are_public_and_neither_is_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let authority = ClusterAuthority::create("test", now).unwrap();
        write_authority(&directory.path().join("authority"), &authority).unwrap();
        write_client(&directory.path().join("client"), &authority, now).unwrap();
        request(&directory.path().join("new")).unwrap();
        for (file, expected) in [
            ("authority/authority.key", 0o600),
            ("client/client.key", 0o600),
            ("new/certificates/node.key", 0o600),
            ("client/client.pem", 0o644),
            ("client/authority.pem", 0o644),
        ] {
            let mode = directory.path().join(file).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, expected, "{file}");
        }
        let again = write_authority(&directory.path().join("authority"), &authority);
        assert!(matches!(again, Err(ProvisionError::Write { .. })));
    }
}
