//! `kv cert`: shows, creates, renews and revokes certificates.

mod revoke;

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Subcommand, ValueEnum};
use kvorum_client::Identity;
use kvorum_node::config::{CONFIG_FILE, Config};
use kvorum_node::identity::{
    AUTHORITY_FILE, CERTIFICATE_FILE, CERTIFICATE_VALID, ClusterAuthority, PeerName, expires_at_ms,
    write_private,
};
use kvorum_node::provision::{
    AUTHORITY_KEY_FILE, CLIENT_CERTIFICATE_FILE, is_revoked, renew_certificate, write_client,
    write_gateway, write_scraper, write_successor,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::{Value, json};

use crate::admin::create::CLIENT_DIRECTORY;
use crate::connect::config_file::{CLIENT_CONFIG_FILE, read_text};
use crate::terminal::args::long_duration;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

/// The file in a new CA's directory that holds the previous CA's path. While nodes trust both, a revocation must be on both lists.
const PREDECESSOR_FILE: &str = "predecessor";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Purpose {
    /// An operator, with full access
    Operator,
    /// A scraper, which may only read metrics from the nodes' admin ports
    Metrics,
    /// An S3 gateway, which may use all buckets but cannot change the cluster
    Gateway,
    /// A new certificate authority, to replace the one in --ca
    Authority,
}

/// The subcommands of `kv cert`. They work on directories of this machine. Only `revoke` also talks to the cluster.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum CertVerb {
    /// Show the subject and expiry date of certificates
    #[command(after_help = SHOW_EXAMPLES)]
    Show {
        /// Directories of nodes, of clients or of an authority
        #[arg(required = true, value_name = "DIR")]
        directories: Vec<PathBuf>,
    },
    /// Create a certificate for an operator, an S3 gateway, a metrics scraper or a new authority
    #[command(after_help = CREATE_EXAMPLES)]
    Create {
        /// The directory to create
        #[arg(value_name = "DIR")]
        dir: PathBuf,
        /// The directory of the certificate authority, with its key
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// Who will use the certificate
        #[arg(long = "for", value_enum, default_value = "operator", value_name = "PURPOSE")]
        purpose: Purpose,
        /// How long it is valid [default: five years]
        #[arg(long, value_name = "TIME", value_parser = long_duration)]
        expires: Option<Duration>,
    },
    /// Revoke the certificate of a node or client, and report which nodes refuse it
    #[command(after_help = revoke::EXAMPLES)]
    Revoke(revoke::RevokeArguments),
    /// Renew the certificate of a node or client, keeping its key
    #[command(after_help = RENEW_EXAMPLES)]
    Renew {
        /// The directory of the node or client
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// The directory of the certificate authority, with its key
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// How long the new certificate is valid [default: five years]
        #[arg(long, value_name = "TIME", value_parser = long_duration)]
        expires: Option<Duration>,
    },
}

const SHOW_EXAMPLES: &str = "\
Examples:
  kv cert show cluster/n1 cluster/client cluster/authority
  kv cert show /var/lib/kvorum --json
";

const CREATE_EXAMPLES: &str = "\
Examples:
  kv cert create cluster/alice --ca cluster/authority
  kv cert create cluster/prometheus --ca cluster/authority --for metrics
  kv cert create cluster/next --ca cluster/authority --for authority

An operator's directory works like cluster/client: copied to ~/.config/kvorum, it lets every command find the cluster.
";

const RENEW_EXAMPLES: &str = "\
Examples:
  kv cert renew --dir cluster/n1 --ca cluster/authority
  kv cert renew --dir cluster/client --ca cluster/authority --expires 90d

Only certificates change. Copy certificates/node.pem and metrics.pem to the node's machine. A running node loads them
within seconds, and its status then shows the new date.
";

pub(crate) async fn run(verb: &CertVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        CertVerb::Show { directories } => show(directories, output),
        CertVerb::Create { dir, ca, purpose, expires } => {
            create(dir, ca, *purpose, *expires)?;
            show(std::slice::from_ref(dir), output)
        }
        CertVerb::Revoke(options) => revoke::run(options, output).await,
        CertVerb::Renew { dir, ca, expires } => {
            renew(dir, ca, expires.unwrap_or(CERTIFICATE_VALID))?;
            show(std::slice::from_ref(dir), output)
        }
    }
}

/// The subject of the certificate in a directory, and the location of its files.
struct Owner {
    /// The display name.
    who: String,
    /// The directory of the certificate and its key.
    certificates: PathBuf,
    certificate: &'static str,
}

fn owner(directory: &Path) -> Outcome<Owner> {
    if directory.join(CONFIG_FILE).is_file() {
        let config = Config::load(directory).map_err(|error| Failure::usage(error.to_string()))?;
        return Ok(Owner {
            who: format!("node {} {}", config.node.name, config.node.id),
            certificates: directory.join(config.paths.certificates),
            certificate: CERTIFICATE_FILE,
        });
    }
    let (who, certificate) = if directory.join(CLIENT_CERTIFICATE_FILE).is_file() {
        let held = certificate(&directory.join(CLIENT_CERTIFICATE_FILE))?;
        let who = match PeerName::of(&[held]) {
            Ok(PeerName::Scraper) => "scraper",
            Ok(PeerName::Gateway) => "gateway",
            _ => "client",
        };
        (who, CLIENT_CERTIFICATE_FILE)
    } else if directory.join(AUTHORITY_FILE).is_file() {
        ("authority", AUTHORITY_FILE)
    } else {
        let message =
            format!("{}: not the directory of a node, client or authority", directory.display());
        return Err(Failure::usage(message));
    };
    let who = who.to_owned();
    Ok(Owner { who, certificates: directory.to_owned(), certificate })
}

fn certificate(path: &Path) -> Outcome<CertificateDer<'static>> {
    first_certificate(&read_text(path)?, path)
}

fn first_certificate(pem: &str, path: &Path) -> Outcome<CertificateDer<'static>> {
    CertificateDer::from_pem_slice(pem.as_bytes())
        .map_err(|_| Failure::usage(format!("{}: not a PEM certificate", path.display())))
}

fn show(directories: &[PathBuf], output: Output) -> Outcome<ExitCode> {
    let mut table = Table::new(&[
        ("subject", Align::Left),
        ("valid until (UTC)", Align::Left),
        ("file", Align::Left),
    ]);
    let mut documents: Vec<Value> = Vec::new();
    for directory in directories {
        let owner = owner(directory)?;
        let path = owner.certificates.join(owner.certificate);
        let expires_at_ms = expires_at_ms(&certificate(&path)?);
        let is_expired = expires_at_ms.is_some_and(|expires| expires < units::now_ms());
        let until = expires_at_ms.map_or_else(|| "?".to_owned(), units::date);
        let until =
            if is_expired { output.style().bad(&format!("{until} EXPIRED")) } else { until };
        let file = path.display().to_string();
        documents.push(json!({
            "whose": owner.who,
            "expires_at_ms": expires_at_ms,
            "expired": is_expired,
            "file": file,
        }));
        table.row(vec![owner.who, until, file]);
    }
    if output.is_json() {
        output.json(&json!({ "certificates": documents }))?;
    } else {
        output.table(&table)?;
    }
    Ok(ExitCode::Success)
}

fn renew(directory: &Path, ca: &Path, valid: Duration) -> Outcome<()> {
    let owner = owner(directory)?;
    let held = certificate(&owner.certificates.join(owner.certificate))?;
    // The new certificate keeps the names of the old one, whatever the settings are.
    let name = PeerName::of(std::slice::from_ref(&held)).map_err(|error| {
        Failure::usage(format!("{}: {error}", directory.display()))
            .advise("An authority is replaced, not renewed: kv cert create DIR --for authority.")
    })?;
    let trusted = read_text(&owner.certificates.join(AUTHORITY_FILE))?;
    let issuer = certificate(&ca.join(AUTHORITY_FILE))?;
    if !CertificateDer::pem_slice_iter(trusted.as_bytes()).flatten().any(|it| it == issuer) {
        let (ca, trusted) = (ca.display(), owner.certificates.join(AUTHORITY_FILE));
        let message = format!("{} does not list the authority in {ca}", trusted.display());
        return Err(Failure::usage(message).advise(
            "Check --ca. To change to a new authority, first append its certificate to that file.",
        ));
    }
    let now = SystemTime::now();
    let authority = authority(ca, now)?;
    let revokes = |ca, authority| is_revoked(ca, authority, &held).map_err(|error| refused(&error));
    let former = predecessor(ca, now);
    if revokes(ca, &authority)?
        || former.as_ref().map_or(Ok(false), |(ca, former)| revokes(ca, former))?
    {
        let message = format!("{} was not renewed: its key is revoked", directory.display());
        return Err(Failure::new(ExitCode::Refused, message)
            .advise("To give access again, create a new key: kv cert create, or kv cluster invite for a node."));
    }
    renew_certificate(&owner.certificates, name, &authority, valid, now)
        .map_err(|error| refused(&error))
}

/// Loads the certificate authority and its private key from a directory.
pub(crate) fn authority(ca: &Path, now: SystemTime) -> Outcome<ClusterAuthority> {
    let (root, key) =
        (read_text(&ca.join(AUTHORITY_FILE))?, read_text(&ca.join(AUTHORITY_KEY_FILE))?);
    ClusterAuthority::reopen(&root, &key, now).map_err(|error| refused(&error))
}

/// The directory and authority that `ca` was created to replace; `None` if there is none, or its directory has moved.
fn predecessor(ca: &Path, now: SystemTime) -> Option<(PathBuf, ClusterAuthority)> {
    let directory = PathBuf::from(OsString::from_vec(fs::read(ca.join(PREDECESSOR_FILE)).ok()?));
    let former = authority(&directory, now).ok()?;
    (ca.canonicalize().ok()? != directory).then_some((directory, former))
}

/// Issues an in-memory operator certificate for the current command.
pub(crate) fn identity(authority: &ClusterAuthority, now: SystemTime) -> Outcome<Identity> {
    let issued = authority.issue_client(now).map_err(|error| refused(&error))?;
    let (certificate, key) = (issued.certificate_pem.as_bytes(), issued.key_pem.as_bytes());
    Identity::from_pem(authority.certificate_pem().as_bytes(), certificate, key)
        .map_err(|error| refused(&error))
}

pub(crate) fn refused(error: &dyn std::fmt::Display) -> Failure {
    Failure::new(ExitCode::Refused, error.to_string())
}

/// Creates the directory for a new certificate. An operator or gateway also gets a copy of the first client's config.
fn create(directory: &Path, ca: &Path, purpose: Purpose, expires: Option<Duration>) -> Outcome<()> {
    if directory.exists() {
        let message = format!("{} already exists", directory.display());
        return Err(Failure::new(ExitCode::Refused, message));
    }
    let now = SystemTime::now();
    let authority = authority(ca, now)?;
    let write = match purpose {
        Purpose::Operator => write_client,
        Purpose::Metrics => write_scraper,
        Purpose::Gateway => write_gateway,
        Purpose::Authority if expires.is_some() => {
            return Err(Failure::usage("an authority is valid for 20 years: leave out --expires"));
        }
        Purpose::Authority => {
            let next = authority.successor(now).map_err(|error| refused(&error))?;
            let former = ca.canonicalize().map_err(|error| Failure::file("read", ca, &error))?;
            write_successor(directory, &next, ca, now).map_err(|error| refused(&error))?;
            let path = directory.join(PREDECESSOR_FILE);
            return write_private(&path, former.as_os_str().as_encoded_bytes())
                .map_err(|error| Failure::file("write", &path, &error));
        }
    };
    write(directory, &authority, now).map_err(|error| refused(&error))?;
    if let Some(valid) = expires {
        renew(directory, ca, valid)?;
    }
    let settings = first_client_config(ca);
    if purpose != Purpose::Metrics && settings.is_file() {
        let path = directory.join(CLIENT_CONFIG_FILE);
        write_private(&path, read_text(&settings)?.as_bytes())
            .map_err(|error| Failure::file("write", &path, &error))?;
    }
    Ok(())
}

/// The path of the client config that `kv cluster init` wrote.
fn first_client_config(ca: &Path) -> PathBuf {
    ca.join("..").join(CLIENT_DIRECTORY).join(CLIENT_CONFIG_FILE)
}
