//! The client's config file: the cluster's nodes and the client's credentials.
//!
//! `kv cluster init` writes one into the client directory, next to the certificates it names; copied to
//! `~/.config/kvorum/`, it makes every command work without options.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use kvorum_client::{Endpoint, Identity, IdentityError};
use kvorum_protocol::{AccessToken, text};
use serde::{Deserialize, Serialize};

use crate::terminal::failure::{Failure, Outcome};
pub(crate) use crate::terminal::files::read_text;

pub(crate) const CLIENT_CONFIG_FILE: &str = "config.toml";

/// The file's content. Paths are relative to the file's directory.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConfigText {
    /// The cluster's name. Nodes of other clusters are refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<String>,
    /// The seed nodes, in the syntax of `--endpoint`.
    pub(crate) endpoints: Vec<String>,
    /// The cluster's CA certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ca: Option<PathBuf>,
    /// The client's certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) certificate: Option<PathBuf>,
    /// Its private key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<PathBuf>,
    /// The authority's revocation list. Nodes on it are refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revoked: Option<PathBuf>,
    /// A file with an access token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) token_file: Option<PathBuf>,
}

impl ConfigText {
    /// The file's text, with a comment that explains each key.
    pub(crate) fn render(&self) -> Outcome<String> {
        let body = toml::to_string(self).map_err(|error| {
            Failure::usage(format!("cannot write the client's config: {error}"))
        })?;
        Ok(format!("{HEADER}{body}"))
    }
}

/// The comment at the top of the file.
const HEADER: &str = "\
# Settings of a Kvorum client. Copied to ~/.config/kvorum/config.toml they let every kv command find the cluster.
#
# cluster      the cluster's name: nodes of another cluster are refused
# endpoints    nodes to ask first, [NODE-ID@]HOST:PORT; kv learns the other nodes from any of them, and remembers them
# ca           the cluster's authority; paths are relative to this file
# certificate  the client's certificate
# key          its private key: keep it secret
#
# A client with an access token needs the authority, but no certificate and no key of its own:
# token_file   a file with the token: keep it secret

";

/// The parsed and checked file.
#[derive(Debug, Clone)]
pub(crate) struct ClientConfig {
    pub(crate) path: PathBuf,
    pub(crate) cluster: Option<String>,
    /// The seed nodes.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The client's certificate and the authority; `None` only for a cluster without certificates.
    pub(crate) identity: Option<Identity>,
    /// The file with the access token.
    pub(crate) token_file: Option<PathBuf>,
}

/// Reads a file that holds nothing but an access token. Error messages never quote its content.
///
/// # Errors
/// A usage failure that names the file and the form of a token.
pub(crate) fn read_token(path: &Path) -> Outcome<AccessToken> {
    parse_token(&read_text(path)?, &path.display())
}

/// Parses the access token that came from `origin`. It may have quotes or blanks around it.
///
/// # Errors
/// A usage failure that names the origin and the form of a token.
pub(crate) fn parse_token(text: &str, origin: &dyn Display) -> Outcome<AccessToken> {
    text::bare(text).parse().map_err(|error| {
        Failure::usage(format!("{origin}: {error}")).advise(
            "A token is one line, as kv auth create prints it: kvorum_, 16 hex digits, _, 64 hex digits.",
        )
    })
}

impl ClientConfig {
    /// Reads the file at `path`.
    ///
    /// # Errors
    /// A usage failure that names the file and what is wrong with it.
    pub(crate) fn read(path: &Path) -> Outcome<ClientConfig> {
        let text = read_text(path)?;
        let wrong = |what: String| Failure::usage(format!("{}: {what}", path.display()));
        let raw: ConfigText = toml::from_str(&text).map_err(|error| syntax(path, &text, &error))?;
        let endpoints = raw.endpoints.iter().map(|endpoint| {
            let parsed = text::bare(endpoint).parse::<Endpoint>();
            parsed.map_err(|error| wrong(format!("endpoint {endpoint:?}: {error}")))
        });
        let endpoints = endpoints.collect::<Outcome<Vec<Endpoint>>>()?;
        let identity = match (&raw.ca, &raw.certificate, &raw.key) {
            (None, None, None) => None,
            (Some(ca), None, None) => Some(Identity::authority_only(&named(path, "ca", ca)?)),
            (Some(ca), Some(certificate), Some(key)) => Some(Identity::from_pem(
                &named(path, "ca", ca)?,
                &named(path, "certificate", certificate)?,
                &named(path, "key", key)?,
            )),
            _ => {
                return Err(wrong(
                    "ca, certificate and key belong together: give all three, ca alone, or none"
                        .to_owned(),
                ));
            }
        };
        let identity = identity.transpose().map_err(|error| {
            let file = match &error {
                IdentityError::Ca(_) => &raw.ca,
                IdentityError::Certificate(_) => &raw.certificate,
                IdentityError::Key(_) => &raw.key,
                IdentityError::Tls(_) => &None,
            };
            let file = file
                .as_ref()
                .map_or("the certificates that it names".into(), |file| file.to_string_lossy());
            wrong(format!("{file}: {error}"))
        })?;
        let identity = match (identity, &raw.revoked) {
            (identity, None) => identity,
            (None, Some(_)) => return Err(wrong("revoked needs ca".to_owned())),
            (Some(identity), Some(file)) => {
                let refusing = identity.refusing(&named(path, "revoked", file)?);
                Some(refusing.map_err(|error| wrong(format!("{}: {error}", file.display())))?)
            }
        };
        let directory = path.parent().unwrap_or(Path::new("."));
        let token_file = raw.token_file.map(|file| directory.join(file));
        let (path, cluster) = (path.to_owned(), raw.cluster);
        Ok(ClientConfig { path, cluster, endpoints, identity, token_file })
    }

    /// The access token, from the file that the config names.
    ///
    /// # Errors
    /// A usage failure that names both files.
    pub(crate) fn token(&self) -> Outcome<Option<AccessToken>> {
        let token = self.token_file.as_deref().map(read_token).transpose();
        token.map_err(|failure| {
            failure.advise(format!("The path is set in {}.", self.path.display()))
        })
    }

    /// Whether the file lists this endpoint.
    pub(crate) fn lists(&self, endpoint: &Endpoint) -> bool {
        self.endpoints.contains(endpoint)
    }

    /// Completes a plain `HOST:PORT` endpoint with the node id and transport that this file lists for the same address.
    pub(crate) fn complete(&self, endpoint: Endpoint) -> Endpoint {
        if endpoint.node.is_some() || endpoint.transport.is_some() {
            return endpoint;
        }
        let same = |known: &&Endpoint| known.host == endpoint.host && known.port == endpoint.port;
        self.endpoints.iter().find(same).cloned().unwrap_or(endpoint)
    }
}

/// The PEM text of a file that the config names.
fn named(config: &Path, key: &str, file: &Path) -> Outcome<Vec<u8>> {
    let path = config.parent().unwrap_or(Path::new(".")).join(file);
    let text = read_text(&path);
    let text = text.map_err(|failure| {
        failure.advise(format!("The path is set in {}: {key} = {file:?}.", config.display()))
    })?;
    Ok(text.into_bytes())
}

/// Reports a syntax error with its line number. The line is not quoted, because it may contain a secret.
fn syntax(path: &Path, text: &str, error: &toml::de::Error) -> Failure {
    let before = error.span().and_then(|span| text.get(..span.start));
    let line = before.map_or(1, |before| before.matches('\n').count() + 1);
    let failure = Failure::usage(format!("{}: line {line}: {}", path.display(), error.message()));
    // The fields that are expected include `token_file`.
    let found = error.message().split(", expected").next().unwrap_or_default();
    if found.contains("token") {
        return failure
            .advise("Put the access token in a separate file, and set token_file = \"PATH\".");
    }
    failure
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::ClientConfig;

    /// The config, or the failure's whole text.
    fn read(text: impl AsRef<[u8]>) -> Result<ClientConfig, String> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("config.toml");
        fs::write(&path, text).expect("written");
        let config = ClientConfig::read(&path);
        config.map_err(|failure| {
            [&[failure.message().to_owned()], failure.advice()].concat().join("\n")
        })
    }

    #[test]
    fn mistakes_are_named_with_the_file() {
        for (text, expected) in [
            ("endpoints = [\"nowhere\"]", "nowhere"),
            ("endpoints = []\nendpoint = []", "endpoint"),
            ("endpoints = []\nkey = \"client.key\"", "belong together"),
            ("endpoints = []\nca = \"ca.pem\"", "cannot read"),
            ("endpoints = []\nca = \"./config.toml\"", "./config.toml: there is no CA certificate"),
            ("endpoints = []\nca = \"a\"\ncertificate = \"b\"\nkey = \"c\"", "cannot read"),
        ] {
            let error = read(text).expect_err("a mistake");
            assert!(error.contains(expected) && error.contains("config.toml"), "{error}");
        }
    }

    #[test]
    fn a_file_is_taken_however_it_was_saved() {
        let text = "# größer\r\nendpoints = [\" h:7401\"]\r\n";
        let wide = text.encode_utf16().flat_map(u16::to_le_bytes);
        let wide: Vec<u8> = [0xff, 0xfe].into_iter().chain(wide).collect();
        for saved in [text.as_bytes().to_vec(), format!("\u{feff}{text}").into_bytes(), wide] {
            let config = read(&saved).expect("a good file");
            assert_eq!(config.endpoints, ["h:7401".parse().expect("an endpoint")]);
        }
        assert!(read(b"endpoints = [] # gr\xf6\xdfer").is_err_and(|error| error.contains("UTF-8")));
    }

    #[test]
    fn a_secret_in_the_wrong_place_is_not_repeated() {
        let (half, key) = ("ab".repeat(32), "MC4CAQAwBQYDK2VwBCIEIH");
        for text in [
            format!("endpoints = []\ntoken = \"kvorum_0011223344556677_{half}\""),
            format!("endpoints = []\naccess_token = \"{half}\""),
            format!("endpoints = [\"kvorum_0011223344556677_{half}\"]"),
            format!("endpoints = \"kvorum_0011223344556677_{half}\""),
            format!("endpoints = []\nsecret_key = \"\"\"-----BEGIN PRIVATE KEY-----\n{key}\"\"\""),
        ] {
            let error = read(&text).expect_err("a mistake");
            assert!(!error.contains(&half) && !error.contains(key), "{error}");
            assert!(error.contains("config.toml"), "{error}");
        }
        let error = read("endpoints = []\ntoken = \"\"").expect_err("no such key");
        assert!(error.contains("line 2") && error.contains("token_file = "), "{error}");
        let error = read("endpoint = []").expect_err("no such key");
        assert!(!error.contains("access token"), "{error}");
    }

    #[test]
    fn an_address_without_an_id_takes_the_id_of_the_file() {
        let id = "00ab00000000000000000000000000ff";
        let config = read(format!("endpoints = [\"{id}@h:7401\"]")).expect("a good file");
        let complete = |text: &str| config.complete(text.parse().expect("an endpoint")).to_string();
        assert_eq!(complete("h:7401"), format!("{id}@h:7401"));
        assert_eq!(complete("h:7402"), "h:7402");
        assert_eq!(complete("plain://h:7401"), "plain://h:7401");
    }
}
