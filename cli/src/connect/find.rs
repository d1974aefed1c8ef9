//! Finds the cluster's endpoints, and the credentials for them.
//!
//! Endpoints come from the options, the environment, the config file or the ports of `kv dev`, in that order. Only the first source that
//! names an endpoint is used: if they were mixed, a forgotten config file could send a test's writes to production. The config file's
//! endpoints include the members discovered through it earlier.
//!
//! The config file always supplies the certificates and the ids of the nodes that it lists. Its cluster name and access token apply only to
//! listed nodes and to nodes whose certificate is verified, because a local `kv dev` is a different cluster. With `--config` they apply to
//! all nodes.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use kvorum_client::{ConnectError, Endpoint, Identity, Transport};
use kvorum_protocol::{AccessToken, RequestError, text};

use crate::connect::config_file::{ClientConfig, parse_token, read_token};
use crate::connect::members_file::MembersFile;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::failure::{Failure, Outcome};

/// The first client port of `kv dev`, and the distance to the next node's.
const DEV_CLIENT_PORT: u16 = 7401;
const DEV_PORT_STEP: u16 = 10;
/// How many dev ports are tried. A refused connection on loopback costs microseconds.
const DEV_PORTS: u16 = 10;

const ENDPOINTS: &str = "KVORUM_ENDPOINTS";
const TOKEN: &str = "KVORUM_TOKEN";

/// The environment variables that affect the connection.
#[derive(Debug, Clone, Default)]
pub(crate) struct Environment {
    /// `KVORUM_ENDPOINTS`: endpoints separated by commas or blanks.
    pub(crate) endpoints: Option<OsString>,
    /// `KVORUM_TOKEN`: an access token.
    pub(crate) token: Option<OsString>,
    /// `XDG_CONFIG_HOME` if it is absolute, as its specification demands; else `.config` in the home directory.
    pub(crate) config_home: Option<PathBuf>,
}

impl Environment {
    pub(crate) fn read() -> Environment {
        let set = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let absolute = |name| set(name).map(PathBuf::from).filter(|path| path.is_absolute());
        let config_home = absolute("XDG_CONFIG_HOME")
            .or_else(|| absolute("HOME").map(|home| home.join(".config")));
        Environment { endpoints: set(ENDPOINTS), token: set(TOKEN), config_home }
    }

    /// The path of the config file without `--config`.
    pub(crate) fn default_config(&self) -> Option<PathBuf> {
        self.config_home.as_ref().map(|home| home.join("kvorum").join("config.toml"))
    }

    /// Whether `KVORUM_ENDPOINTS` is set or the default config file exists. Otherwise `kv` defaults to the ports of `kv dev`.
    pub(crate) fn names_a_cluster(&self) -> bool {
        self.endpoints.is_some() || self.default_config().is_some_and(|path| path.is_file())
    }
}

/// Fails if the config file may exist, but cannot be read. A local `kv dev` must not take the place of its cluster.
fn check_is_absent(path: &Path) -> Outcome<()> {
    let error = match fs::metadata(path) {
        Ok(_) => io::Error::other("it is not a file"),
        Err(error) => error,
    };
    let is_missing = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory);
    // A link may lead to a volume that is not mounted.
    let is_behind_dangling_link = path.ancestors().any(|it| it.is_symlink() && !it.exists());
    if is_missing && !is_behind_dangling_link {
        return Ok(());
    }
    Err(Failure::file("read", path, &error)
        .advise("Fix that, or name the cluster with --config or --endpoint."))
}

/// The source of the endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Origin {
    /// `--endpoint`.
    Options,
    /// `KVORUM_ENDPOINTS`.
    Environment,
    /// The config file at this path.
    ConfigFile(PathBuf),
    /// The ports of `kv dev`, which are used if no endpoint is configured.
    DevPorts,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Origin::Options => formatter.write_str("--endpoint"),
            Origin::Environment => formatter.write_str("KVORUM_ENDPOINTS"),
            Origin::ConfigFile(path) => write!(formatter, "{}", path.display()),
            Origin::DevPorts => formatter.write_str("the ports of kv dev"),
        }
    }
}

/// The endpoints, and the credentials for them.
#[derive(Debug, Clone)]
pub(crate) struct ClusterAccess {
    /// All endpoints to try.
    pub(crate) endpoints: Vec<Endpoint>,
    /// The endpoints that the source lists explicitly.
    pub(crate) named: Vec<Endpoint>,
    pub(crate) members: Option<MembersFile>,
    pub(crate) origin: Origin,
    pub(crate) identity: Option<Identity>,
    pub(crate) token: Option<AccessToken>,
    pub(crate) cluster: Option<String>,
    /// The config file that was read, whatever the source of the endpoints.
    pub(crate) config: Option<PathBuf>,
}

impl ClusterAccess {
    /// The `HOST:PORT` endpoints that demanded a token, to retry over TLS. The config file's token requires a verified certificate.
    pub(super) fn secured(&self, causes: &[(Endpoint, ConnectError)]) -> Option<Vec<Endpoint>> {
        let wants_token = |(endpoint, cause): &&(Endpoint, ConnectError)| {
            endpoint.is_bare()
                && matches!(cause, ConnectError::Refused(RequestError::Unauthenticated { .. }))
        };
        let secured: Vec<_> =
            causes.iter().filter(wants_token).map(|(bare, _)| over_tls(bare)).collect();
        (self.identity.is_some() && self.token.is_none() && !secured.is_empty()).then_some(secured)
    }

    /// Names the config file in a failure that may be caused by its certificates, token or cluster name.
    pub(crate) fn blame(&self, failure: Failure) -> Failure {
        match &self.config {
            Some(path) if self.origin != Origin::ConfigFile(path.clone()) => failure.advise(
                format!("Certificates and other settings were read from {}.", path.display()),
            ),
            _ => failure,
        }
    }
}

/// Finds the endpoints and the credentials.
///
/// # Errors
/// A usage failure when a file cannot be read or `KVORUM_ENDPOINTS` is invalid.
pub(crate) fn find(
    options: &ConnectionArguments,
    environment: &Environment,
) -> Outcome<ClusterAccess> {
    let config = match (&options.config, environment.default_config()) {
        (Some(path), _) => Some(ClientConfig::read(path)?),
        (None, Some(path)) if path.is_file() => Some(ClientConfig::read(&path)?),
        _ => None,
    };
    let (named, origin) = if !options.endpoints.is_empty() {
        (options.endpoints.clone(), Origin::Options)
    } else if let Some(text) = variable(ENDPOINTS, environment.endpoints.as_deref())? {
        (parse_list(text)?, Origin::Environment)
    } else if let Some(config) = config.as_ref().filter(|config| !config.endpoints.is_empty()) {
        (config.endpoints.clone(), Origin::ConfigFile(config.path.clone()))
    } else {
        if let (None, Some(path)) = (&config, environment.default_config()) {
            check_is_absent(&path)?;
        }
        (dev_ports(), Origin::DevPorts)
    };
    let given = named;
    let named: Vec<Endpoint> = match &config {
        Some(config) => given.iter().map(|endpoint| config.complete(endpoint.clone())).collect(),
        None => given.clone(),
    };
    let is_of_file = |config: &&ClientConfig| {
        let is_known = |node: &Endpoint| {
            let is_verified = match node.transport {
                Some(Transport::Plain) => false,
                Some(Transport::Tls) => true,
                Some(Transport::Quic) | None => node.node.is_some(),
            };
            is_verified || config.lists(node)
        };
        options.config.is_some() || named.iter().all(is_known)
    };
    let settings = config.as_ref().filter(is_of_file);
    // The ports of kv dev do not belong to the cluster in the file.
    let cluster = settings.filter(|_| origin != Origin::DevPorts);
    let cluster = cluster.and_then(|config| config.cluster.clone());
    let token = find_token(options, environment, settings)?;
    if token.is_some() && origin == Origin::DevPorts {
        return Err(guessed());
    }
    let members = config.as_ref().filter(|_| origin != Origin::DevPorts).and_then(MembersFile::of);
    let mut endpoints = match (&members, &origin) {
        (Some(members), Origin::ConfigFile(_)) => members.endpoints(),
        _ => named.clone(),
    };
    if config.as_ref().is_some_and(|config| config.identity.is_some()) {
        // Also try the address without the config file's node id, because another member may have taken it over.
        let completed = given.iter().zip(&named).filter(|(given, named)| given != named);
        endpoints.extend(completed.map(|(bare, _)| over_tls(bare)));
    }
    let (config, identity) = match config {
        Some(config) => (Some(config.path), config.identity),
        None => (None, None),
    };
    Ok(ClusterAccess { endpoints, named, members, origin, identity, token, cluster, config })
}

fn over_tls(endpoint: &Endpoint) -> Endpoint {
    Endpoint { transport: Some(Transport::Tls), ..endpoint.clone() }
}

/// Refuses to send a token to the ports of `kv dev`: any program may listen there.
fn guessed() -> Failure {
    let failure = Failure::usage(
        "an access token is set but no endpoint is, and tokens are not sent to the default ports",
    );
    failure.advise(
        "Name a node: --endpoint ID@HOST:PORT, KVORUM_ENDPOINTS, or endpoints in the config file.",
    )
}

/// The access token: from the option, else the environment, else the config file.
fn find_token(
    options: &ConnectionArguments,
    environment: &Environment,
    config: Option<&ClientConfig>,
) -> Outcome<Option<AccessToken>> {
    if let Some(path) = &options.token_file {
        return read_token(path).map(Some);
    }
    if let Some(token) = variable(TOKEN, environment.token.as_deref())? {
        return parse_token(token, &TOKEN).map(Some);
    }
    config.map_or(Ok(None), ClientConfig::token)
}

/// The text of a variable; `None` if it is blank.
fn variable<'a>(name: &str, value: Option<&'a OsStr>) -> Outcome<Option<&'a str>> {
    let Some(value) = value else { return Ok(None) };
    let text = value.to_str().ok_or_else(|| Failure::usage(format!("{name} is not UTF-8")))?;
    Ok(Some(text::bare(text)).filter(|text| !text.is_empty()))
}

fn parse_list(text: &str) -> Outcome<Vec<Endpoint>> {
    let is_between = |character: char| character == ',' || character.is_whitespace();
    let words = text.split(is_between).map(text::bare).filter(|word| !word.is_empty());
    words
        .map(|word| {
            word.parse().map_err(|error| Failure::usage(format!("{ENDPOINTS}: {word:?}: {error}")))
        })
        .collect()
}

fn dev_ports() -> Vec<Endpoint> {
    (0..DEV_PORTS).map(|node| Endpoint::loopback(DEV_CLIENT_PORT + DEV_PORT_STEP * node)).collect()
}

#[cfg(test)]
pub(super) mod tests {
    use std::ffi::OsString;
    use std::fs;
    use std::os::unix::ffi::OsStringExt;
    use std::path::Path;
    use std::time::Duration;

    use super::{ClusterAccess, Environment, Origin, find};
    use crate::terminal::args::ConnectionArguments;
    use crate::terminal::exit_code::ExitCode;

    pub(crate) fn options(endpoints: &[&str]) -> ConnectionArguments {
        let endpoints = endpoints.iter().map(|text| text.parse().expect("an endpoint")).collect();
        let timeout = Duration::from_secs(1);
        ConnectionArguments { endpoints, config: None, token_file: None, timeout }
    }

    fn texts(found: &ClusterAccess) -> Vec<String> {
        found.endpoints.iter().map(ToString::to_string).collect()
    }

    fn environment(home: &Path, endpoints: Option<&str>) -> Environment {
        let endpoints = endpoints.map(OsString::from);
        Environment { endpoints, token: None, config_home: Some(home.to_owned()) }
    }

    #[test]
    fn options_win_over_environment_over_file_over_dev_ports() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let origin = |endpoints: &[&str], variable| {
            find(&options(endpoints), &environment(home.path(), variable)).expect("found")
        };
        let dev = origin(&[], None);
        assert_eq!(dev.origin, Origin::DevPorts);
        assert_eq!(texts(&dev)[..2], ["127.0.0.1:7401", "127.0.0.1:7411"]);

        fs::create_dir(home.path().join("kvorum")).expect("created");
        fs::write(
            home.path().join("kvorum/config.toml"),
            "cluster = \"prod\"\nendpoints = [\"f:1\"]",
        )
        .expect("written");
        let file = origin(&[], None);
        assert_eq!((texts(&file), file.cluster.as_deref()), (vec!["f:1".to_owned()], Some("prod")));
        let variable = origin(&[], Some("a:1, b:2"));
        assert_eq!(
            (texts(&variable), variable.origin),
            (vec!["a:1".to_owned(), "b:2".to_owned()], Origin::Environment)
        );
        for saved in ["\"a:1,b:2\"", "a:1\r\nb:2\r\n", "'a:1', 'b:2'"] {
            assert_eq!(texts(&origin(&[], Some(saved))), ["a:1", "b:2"], "{saved:?}");
        }
        let option = origin(&["o:1"], Some("a:1"));
        assert_eq!((texts(&option), option.origin), (vec!["o:1".to_owned()], Origin::Options));
    }

    #[test]
    fn a_token_comes_from_the_option_before_the_environment_before_the_file_and_is_never_repeated()
    {
        let home = tempfile::tempdir().expect("a temporary directory");
        let token = |digit: &str| format!("kvorum_{}_{}", digit.repeat(16), digit.repeat(64));
        let write = |name: &str, text: &str| {
            let path = home.path().join("kvorum").join(name);
            fs::write(&path, text).expect("written");
            path
        };
        fs::create_dir(home.path().join("kvorum")).expect("created");
        write("token", &token("3"));
        write("config.toml", "endpoints = [\"f:1\"]\ntoken_file = \"token\"");
        let (mut options, mut environment) = (options(&[]), environment(home.path(), None));
        let found = |options: &_, environment: &_| {
            find(options, environment).map(|found| found.token.expect("a token").reveal())
        };
        assert_eq!(found(&options, &environment), Ok(token("3")));
        environment.token = Some(format!("\"{}\"\r\n", token("2")).into());
        assert_eq!(found(&options, &environment), Ok(token("2")));
        options.token_file = Some(write("mine", &(token("1") + "\n")));
        assert_eq!(found(&options, &environment), Ok(token("1")));
        options.token_file = Some(write("wrong", "secret and not a token"));
        let failure = found(&options, &environment).expect_err("no token");
        assert!(!failure.message().contains("secret and"), "{failure:?}");
    }

    #[test]
    fn the_cluster_and_the_token_of_the_config_file_are_not_those_of_a_development_cluster() {
        const ID: &str = "00ab00000000000000000000000000ff";
        let home = tempfile::tempdir().expect("a temporary directory");
        let directory = home.path().join("kvorum");
        fs::create_dir(&directory).expect("created");
        fs::write(directory.join("token"), format!("kvorum_{}_{}", "3".repeat(16), "4".repeat(64)))
            .expect("written");
        let text = format!(
            "cluster = \"prod\"\nendpoints = [\"{ID}@f:1\", \"127.0.0.1:9\"]\ntoken_file = \"token\""
        );
        fs::write(directory.join("config.toml"), text).expect("written");
        let environment = environment(home.path(), None);
        let is_of_file = |options: &_| {
            let found = find(options, &environment).expect("found");
            assert_eq!(found.cluster.is_some(), found.token.is_some());
            found.token.is_some()
        };
        for known in ["f:1", "127.0.0.1:9", &format!("{ID}@other:1")] {
            assert!(is_of_file(&options(&[known])), "{known}");
        }
        let mut options = options(&["127.0.0.1:7401"]);
        assert!(!is_of_file(&options));
        options.config = Some(directory.join("config.toml"));
        assert!(is_of_file(&options));
    }

    #[test]
    fn a_variable_that_is_no_text_is_refused_and_not_overlooked() {
        let garbled = || Some(OsString::from_vec(b"a\xff:1".to_vec()));
        for environment in [
            Environment { endpoints: garbled(), ..Environment::default() },
            Environment { token: garbled(), ..Environment::default() },
        ] {
            let failure = find(&options(&["h:1"]), &environment).err();
            let failure = failure.or_else(|| find(&options(&[]), &environment).err());
            assert!(failure.expect("refused").message().ends_with("is not UTF-8"));
        }
    }

    #[test]
    fn a_node_id_does_not_make_a_plaintext_endpoint_verified() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let (settings, node) = (home.path().join("kvorum"), "ab".repeat(16));
        fs::create_dir(&settings).expect("created");
        let token = format!("kvorum_{}_{}", "1".repeat(16), "2".repeat(64));
        fs::write(settings.join("token"), token).expect("written");
        let config = format!("endpoints = [\"{node}@127.0.0.1:1\"]\ntoken_file = \"token\"");
        fs::write(settings.join("config.toml"), config).expect("written");
        let has_token = |scheme: &str| {
            let endpoint = format!("{scheme}://{node}@127.0.0.1:1");
            let found = find(&options(&[&endpoint]), &environment(home.path(), None));
            found.expect("found").token.is_some()
        };
        assert!(has_token("tls"));
        assert!(!has_token("plain"));
    }

    #[test]
    fn a_token_is_not_shown_to_ports_that_nobody_named() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let mut environment = environment(home.path(), None);
        let token = format!("kvorum_{}_{}", "1".repeat(16), "2".repeat(64));
        environment.token = Some(token.into());
        let failure = find(&options(&[]), &environment).expect_err("nobody was named");
        assert_eq!(failure.code(), ExitCode::Usage);
        assert!(failure.advice().iter().any(|line| line.contains("--endpoint")), "{failure:?}");
        let found = find(&options(&["h:1"]), &environment).expect("named");
        assert!(found.token.is_some());
    }

    #[test]
    fn a_named_config_file_that_is_missing_is_an_error() {
        let home = tempfile::tempdir().expect("a temporary directory");
        let mut options = options(&[]);
        options.config = Some(home.path().join("nothing.toml"));
        let failure = find(&options, &environment(home.path(), None)).expect_err("no such file");
        assert_eq!(failure.code(), ExitCode::Usage);
    }
}
