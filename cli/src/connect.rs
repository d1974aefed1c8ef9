//! Finds the cluster, connects to it, and sends a command's requests, optionally within a session.
//!
//! Endpoints come from the options, the environment, the config file or the ports of `kv dev`, in that order. Only the first source that
//! names an endpoint is used: if they were mixed, a forgotten config file could send a test's writes to production. The config file's
//! endpoints include the members discovered through it earlier.
//!
//! The config file always supplies the certificates and the ids of the nodes that it lists. Its cluster name and access token apply only to
//! listed nodes and to nodes whose certificate is verified, because a local `kv dev` is a different cluster. With `--config` they apply to
//! all nodes.

pub(crate) mod config_file;
pub(crate) mod explain;
mod members_file;
pub(crate) mod reports;

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use kvorum_client::bucket::{BatchGetRequest, DeleteRequest, GetRequest, Reply};
use kvorum_client::large::PutFromRequest;
use kvorum_client::merged::{ReadRequest, UpdateRequest};
use kvorum_client::{
    Client, Config, ConnectError, Endpoint, Identity, OpenError, OperationError, PutError,
    SessionToken, Topology, TopologyError, Transport,
};
use kvorum_protocol::limits::SESSION_BYTES;
use kvorum_protocol::message::{BatchGetDone, GetDone, MergedDone, PutDone, UpdateDone};
use kvorum_protocol::{AccessToken, BucketName, CertificateFault, MergeRule, RequestError, text};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::connect::config_file::{ClientConfig, parse_token, read_token};
use crate::connect::members_file::MembersFile;
use crate::terminal::args::{ConnectionArguments, ReadArguments, SessionArguments, WriteArguments};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{beside, inherit};
use crate::terminal::output::Output;

/// Finds the cluster and connects to it.
///
/// # Errors
/// The configuration is invalid, a certificate or token is rejected, or no node answers.
pub(crate) async fn connect(options: &ConnectionArguments, output: Output) -> Outcome<Client> {
    connect_with(options, output, |config| config).await
}

/// Like [`connect`], with an adjusted config.
///
/// # Errors
/// As for [`connect`].
pub(crate) async fn connect_with(
    options: &ConnectionArguments,
    output: Output,
    adjust: impl Fn(Config) -> Config,
) -> Outcome<Client> {
    Ok(find_and_connect(options, output, adjust).await?.1)
}

/// Like [`connect_with`], and also returns the endpoints and credentials that were used.
pub(crate) async fn find_and_connect(
    options: &ConnectionArguments,
    output: Output,
    adjust: impl Fn(Config) -> Config,
) -> Outcome<(Found, Client)> {
    connect_in(Environment::read(), options, output, adjust).await
}

/// Like [`find_and_connect`], with other environment variables than those of the process.
pub(crate) async fn connect_in(
    environment: Environment,
    options: &ConnectionArguments,
    output: Output,
    adjust: impl Fn(Config) -> Config,
) -> Outcome<(Found, Client)> {
    let mut found = find(options, &environment)?;
    let open =
        |found: &Found| timeout(options.timeout, Client::connect(adjust(config(found, options))));
    let mut opened = open(&found).await;
    if let Ok(Err(OpenError::NoNode(causes))) = &opened
        && let Some(secured) = found.secured(causes)
    {
        let again =
            find(&ConnectionArguments { endpoints: secured, ..options.clone() }, &environment)?;
        if again.token.is_some() {
            found = Found { origin: found.origin, ..again };
            opened = open(&found).await;
        }
    }
    let client = match opened {
        Ok(Ok(client)) => client,
        Ok(Err(OpenError::NoNode(causes))) => {
            if let Some(refused) = rejected(&causes) {
                return Err(found.blame(refused));
            }
            if let Some((endpoint, cause)) = causes.iter().find(|(_, it)| it.is_unchecked_token()) {
                return Err(found.blame(unchecked_token(endpoint, cause)));
            }
            let causes: Vec<_> =
                causes.into_iter().map(|(endpoint, cause)| (endpoint, cause.to_string())).collect();
            return Err(found.blame(nobody_answers(&found, &causes)));
        }
        Ok(Err(error)) => {
            let failure = Failure::unavailable(error.to_string());
            return Err(match found.token.is_some() && is_unavailable(&error) {
                true => failure.advise("A node that may have forgotten a revocation accepts no token until it reaches a majority. Retry when more members are up."),
                false => failure,
            });
        }
        Err(_) => {
            let late = |endpoint: &Endpoint| (endpoint.clone(), ConnectError::TimedOut.to_string());
            let causes: Vec<_> = found.endpoints.iter().map(late).collect();
            return Err(nobody_answers(&found, &causes));
        }
    };
    let topology = client.topology();
    let is_by_config = matches!(found.origin, Origin::ConfigFile(_));
    if let Some(Err(error)) =
        found.members.as_ref().map(|file| file.save(&client.endpoints(), is_by_config))
    {
        output.detail(|| format!("cannot save the members beside the config file: {error}"));
    }
    output.detail(|| {
        format!(
            "cluster {} (from {}), topology from {}",
            topology.cluster,
            found.origin,
            topology.name_of(topology.told_by),
        )
    });
    Ok((found, client))
}

/// The failure if a node rejects the client's credentials, or the client rejects the cluster's authority or every node's certificate.
/// Unlike an outage, this is permanent.
fn rejected(causes: &[(Endpoint, ConnectError)]) -> Option<Failure> {
    let refused = |endpoint: &Endpoint, what: &dyn std::fmt::Display| {
        Failure::new(ExitCode::Refused, format!("{endpoint}: {what}"))
    };
    let is_nodes = |cause: &ConnectError| matches!(cause, ConnectError::NodeCertificate { .. });
    let all_nodes = causes.iter().all(|(_, cause)| is_nodes(cause));
    causes.iter().find_map(|(endpoint, cause)| match cause {
        ConnectError::Refused(error @ RequestError::Unauthenticated { .. }) => {
            Some(refused(endpoint, error).advise(explain::CREDENTIALS_ADVICE))
        }
        ConnectError::OwnCertificate { .. }
        | ConnectError::NodeCertificate { fault: CertificateFault::ForeignAuthority, .. } => {
            Some(refused(endpoint, cause))
        }
        ConnectError::NodeCertificate { .. } if all_nodes => Some(refused(endpoint, cause)),
        _ => None,
    })
}

fn config(found: &Found, options: &ConnectionArguments) -> Config {
    let mut config = Config::new(found.endpoints.clone()).deadline(options.timeout);
    if let Some(identity) = &found.identity {
        config = config.identity(identity.clone());
    }
    if let Some(token) = &found.token {
        config = config.token(token.clone());
    }
    if let Some(cluster) = &found.cluster {
        config = config.cluster(cluster.as_str());
    }
    config
}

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
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied || path.is_symlink() => {
            Err(Failure::file("read", path, &error)
                .advise("Fix that, or name the cluster with --config or --endpoint."))
        }
        _ => Ok(()),
    }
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
pub(crate) struct Found {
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

impl Found {
    /// The `HOST:PORT` endpoints that demanded a token, to retry over TLS. The config file's token requires a verified certificate.
    fn secured(&self, causes: &[(Endpoint, ConnectError)]) -> Option<Vec<Endpoint>> {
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
pub(crate) fn find(options: &ConnectionArguments, environment: &Environment) -> Outcome<Found> {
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
            node.transport == Some(Transport::Tls) || node.node.is_some() || config.lists(node)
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
    Ok(Found { endpoints, named, members, origin, identity, token, cluster, config })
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

/// The failure when a node answered, but could not decide on the token.
fn unchecked_token(endpoint: &Endpoint, cause: &ConnectError) -> Failure {
    Failure::unavailable(format!("{endpoint} cannot check the access token: {cause}")).advise(
        "The token may be new or wrong. Retry when more members are up. kv status with an operator's certificate shows which are down.",
    )
}

/// Whether a node has accepted the connection, but needs other nodes to answer its first request.
fn is_unavailable(error: &OpenError) -> bool {
    let OpenError::Topology { error: TopologyError::Answered(refusal), .. } = error else {
        return false;
    };
    matches!(refusal, RequestError::Unavailable { .. })
}

/// The failure when no node answered.
fn nobody_answers(found: &Found, causes: &[(Endpoint, String)]) -> Failure {
    let mut failure = Failure::unavailable(format!("no node answers (tried {})", found.origin));
    for (endpoint, cause) in causes.iter().take(5) {
        failure = failure.advise(format!("{endpoint}: {cause}"));
    }
    if causes.len() > 5 {
        failure = failure.advise(format!("and {} more", causes.len() - 5));
    }
    let advice = match found.origin {
        Origin::DevPorts => {
            "Start a cluster with `kv dev`, or name a node: --endpoint HOST:PORT or KVORUM_ENDPOINTS."
        }
        _ => {
            "Check that a node runs there (`kv node start DIR`) and that this machine reaches its client port. \
             If these nodes were replaced, name a new one: `kv status --endpoint HOST:PORT`."
        }
    };
    failure.advise(advice)
}

/// Whether a command reads or writes values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

/// Checks that a command supports the bucket's merge rule. Deletes need no check, because they work with every rule.
///
/// # Errors
/// A usage failure that names the command to use instead. The request was not sent.
pub(crate) async fn check_rule(
    client: &Client,
    bucket: &BucketName,
    access: Access,
    is_for: impl Fn(MergeRule) -> bool,
) -> Outcome<()> {
    let rule = |topology: &Topology| topology.buckets.get(bucket).map(|settings| settings.rule);
    let rule = match rule(&client.topology()) {
        // The bucket may be newer than the cached topology. If no node knows it, the request itself fails.
        None => client.refresh_topology().await.ok().and_then(|topology| rule(&topology)),
        known => known,
    };
    match rule.filter(|rule| !is_for(*rule)) {
        None => Ok(()),
        Some(rule) => Err(wrong_verb(bucket, rule, access)),
    }
}

/// Checks that a bucket supports conditions, before a value is uploaded in vain.
///
/// # Errors
/// A usage failure that says how to create such a bucket.
pub(crate) fn check_consensus(client: &Client, bucket: &BucketName) -> Outcome<()> {
    let rule = client.topology().buckets.get(bucket).map(|settings| settings.rule);
    let Some(rule) = rule.filter(|rule| *rule != MergeRule::Consensus) else { return Ok(()) };
    let what = format!(
        "{bucket} has the rule {}, but conditions and locks need the rule consensus",
        rule.name()
    );
    Err(Failure::usage(what)
        .advise("Create such a bucket with: kv bucket create NAME --rule consensus"))
}

fn wrong_verb(bucket: &BucketName, rule: MergeRule, access: Access) -> Failure {
    let (read, write) = match rule {
        MergeRule::Siblings | MergeRule::LossyLww | MergeRule::Consensus => ("get", "put"),
        MergeRule::Counter => ("counter get", "counter add"),
        MergeRule::Set => ("set get", "set add"),
        MergeRule::Map => ("map get", "map set"),
        MergeRule::Register => ("register get", "register set"),
    };
    let verb = if access == Access::Read { read } else { write };
    Failure::usage(format!("{bucket} has the merge rule {}: use kv {verb}", rule.name()))
}

/// A request of the client library that can be sent in a session.
pub(crate) trait Request: Send + 'static {
    type Done: Send + 'static;
    type Error: Send + 'static;

    fn send(self) -> impl Future<Output = Answer<Self>> + Send;

    fn send_in(self, token: &mut SessionToken) -> impl Future<Output = Answer<Self>> + Send;
}

type Answer<R> = Result<Reply<<R as Request>::Done>, <R as Request>::Error>;

/// A request that writes.
pub(crate) trait Write: Request {
    /// Applies the command-line options to the request.
    fn with(self, options: &WriteArguments) -> Self;
}

/// A request that reads.
pub(crate) trait Read: Request {
    /// Applies the command-line options to the request.
    fn with(self, options: &ReadArguments) -> Self;
}

macro_rules! request {
    ($request:ident: $done:ident, $error:ident) => {
        impl Request for $request {
            type Done = $done;
            type Error = $error;

            async fn send(self) -> Answer<$request> {
                $request::send(self).await
            }

            async fn send_in(self, token: &mut SessionToken) -> Answer<$request> {
                $request::send_in(self, token).await
            }
        }
    };
    (write $request:ident: $done:ident, $error:ident) => {
        request!($request: $done, $error);

        impl Write for $request {
            fn with(self, options: &WriteArguments) -> $request {
                let request = self.deadline(options.connection.timeout);
                let request = options.w.iter().fold(request, |request, w| request.w(*w));
                let request = if options.quorum.strict { request.strict() } else { request };
                let id = options.operation.iter();
                let request = id.fold(request, |request, id| request.operation(*id));
                if options.retry { request.retry() } else { request }
            }
        }
    };
    (read $request:ident: $done:ident) => {
        request!($request: $done, OperationError);

        impl Read for $request {
            fn with(self, options: &ReadArguments) -> $request {
                let request = self.deadline(options.connection.timeout);
                let request = options.r.iter().fold(request, |request, r| request.r(*r));
                if options.quorum.strict { request.strict() } else { request }
            }
        }
    };
}
request!(write PutFromRequest: PutDone, PutError);
request!(write DeleteRequest: PutDone, OperationError);
request!(write UpdateRequest: UpdateDone, OperationError);
request!(read GetRequest: GetDone);
request!(read BatchGetRequest: BatchGetDone);
request!(read ReadRequest: MergedDone);

/// Runs futures concurrently, and returns their results in input order.
pub(crate) async fn together<T: Send + 'static>(
    futures: impl IntoIterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let mut running = JoinSet::new();
    for (place, future) in futures.into_iter().enumerate() {
        running.spawn(async move { (place, future.await) });
    }
    let mut results = running.join_all().await;
    results.sort_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}

/// The file of `--session FILE`, if the option was given. It holds the session's token in hex digits.
///
/// The file is replaced atomically, so a killed command leaves the old token intact. The new file is created before anything is sent, so
/// that an unwritable directory fails the command before it has any effect.
#[derive(Debug)]
pub(crate) struct SessionFile(Option<Opened>);

#[derive(Debug)]
struct Opened {
    path: PathBuf,
    token: SessionToken,
    /// The temporary file that replaces `path` when the session is saved.
    next: PathBuf,
    writer: File,
}

impl SessionFile {
    /// Reads the file, or begins a session if there is none.
    ///
    /// # Errors
    /// The file cannot be read or replaced, or is not a session file. Nothing was sent.
    pub(crate) fn open(arguments: &SessionArguments) -> Outcome<SessionFile> {
        let Some(path) = &arguments.session else { return Ok(SessionFile(None)) };
        let token = read_session(path)?;
        let place = fs::canonicalize(path).unwrap_or_else(|_| path.clone());
        let next = beside(&place, &std::process::id().to_string());
        let _ = fs::remove_file(&next);
        let writer =
            File::create_new(&next).map_err(|error| Failure::file("write", path, &error))?;
        if let Ok(old) = fs::metadata(&place) {
            // Best effort: only root may change a file's owner.
            let _ = inherit(&writer, &old);
        }
        Ok(SessionFile(Some(Opened { path: place, token, next, writer })))
    }

    /// Sends a request, in the session if there is one.
    pub(crate) async fn send<R: Request>(&mut self, request: R) -> Answer<R> {
        match &mut self.0 {
            Some(file) => request.send_in(&mut file.token).await,
            None => request.send().await,
        }
    }

    /// Sends requests concurrently, or sequentially if there is a session. Returns the replies in request order.
    pub(crate) async fn send_all<R: Request>(
        &mut self,
        requests: impl Iterator<Item = R>,
    ) -> Vec<Answer<R>> {
        let Some(file) = &mut self.0 else { return together(requests.map(R::send)).await };
        let mut answers = Vec::new();
        for request in requests {
            answers.push(request.send_in(&mut file.token).await);
        }
        answers
    }

    /// Stores the token for the next command.
    ///
    /// # Errors
    /// The file cannot be written. The requests have already taken effect.
    pub(crate) fn save(mut self) -> Outcome<()> {
        let Some(file) = &mut self.0 else { return Ok(()) };
        let written = writeln!(file.writer, "{}", file.token)
            .and_then(|()| file.writer.sync_all())
            .and_then(|()| fs::rename(&file.next, &file.path));
        written.map_err(|error| {
            let path = file.path.display();
            let message = format!(
                "the request succeeded, but the session cannot be saved in {path}: {error}"
            );
            Failure::new(ExitCode::Unknown, message)
                .advise("Start a new session: use another file.")
        })
    }
}

/// Removes the new file of a session that was not saved.
impl Drop for SessionFile {
    fn drop(&mut self) {
        if let Some(file) = &self.0 {
            let _ = fs::remove_file(&file.next);
        }
    }
}

fn read_session(path: &Path) -> Outcome<SessionToken> {
    let not_one = || {
        Failure::usage(format!("{} is not a session file", path.display()))
            .advise("To start a session, name a file that does not exist yet.")
    };
    match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(SessionToken::default()),
        Err(error) => return Err(Failure::file("read", path, &error)),
        Ok(file) if !file.is_file() || file.len() > 2 * SESSION_BYTES as u64 + 1 => {
            return Err(not_one());
        }
        Ok(_) => {}
    }
    let bytes = fs::read(path).map_err(|error| Failure::file("read", path, &error))?;
    let text = std::str::from_utf8(&bytes).map_err(|_| not_one())?;
    text.trim_end().parse().map_err(|_| not_one())
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;
    use std::fs;
    use std::os::unix::ffi::OsStringExt;
    use std::path::Path;
    use std::time::Duration;

    use kvorum_client::{ConnectError, Endpoint};
    use kvorum_protocol::{Actor, CertificateFault, Dot};
    use kvorum_ring::KeyHash;

    use super::{
        Environment, Found, Origin, SessionFile, find, nobody_answers, rejected, together,
    };
    use crate::terminal::args::{ConnectionArguments, SessionArguments};
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn a_certificate_that_is_not_accepted_is_no_outage_unless_other_nodes_may_come_back() {
        let causes = |causes: Vec<ConnectError>| -> Vec<(Endpoint, ConnectError)> {
            causes.into_iter().map(|cause| (Endpoint::loopback(1), cause)).collect()
        };
        let fault = CertificateFault::Expired;
        let own = ConnectError::OwnCertificate { fault };
        let nodes = ConnectError::NodeCertificate { fault, detail: "".into() };
        let down = ConnectError::TimedOut;
        for refused in [vec![down.clone(), own], vec![nodes.clone(), nodes.clone()]] {
            let failure = rejected(&causes(refused)).expect("refused");
            assert_eq!(failure.code(), ExitCode::Refused);
            assert!(failure.message().contains("kv cert renew"), "{failure}");
        }
        assert_eq!(rejected(&causes(vec![nodes, down.clone()])), None);
        let fault = CertificateFault::ForeignAuthority;
        let foreign = ConnectError::NodeCertificate { fault, detail: "".into() };
        assert!(rejected(&causes(vec![down, foreign])).is_some(), "all nodes have that authority");
    }

    fn options(endpoints: &[&str]) -> ConnectionArguments {
        let endpoints = endpoints.iter().map(|text| text.parse().expect("an endpoint")).collect();
        let timeout = Duration::from_secs(1);
        ConnectionArguments { endpoints, config: None, token_file: None, timeout }
    }

    fn texts(found: &Found) -> Vec<String> {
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

    #[test]
    fn when_nobody_answers_the_exit_code_is_3_and_it_says_what_to_do() {
        let found = find(&options(&[]), &Environment::default()).expect("dev ports");
        let failure = nobody_answers(
            &found,
            &[(found.endpoints[0].clone(), "connection refused".to_owned())],
        );
        assert_eq!(failure.code(), ExitCode::Unavailable);
        assert!(failure.advice().iter().any(|line| line.contains("kv dev")), "{failure:?}");
    }

    #[test]
    fn a_session_is_kept_whole_or_not_at_all_and_leaves_nothing_else() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("mine");
        let arguments = SessionArguments { session: Some(path.clone()) };
        let mut seen = kvorum_protocol::Session::default();
        seen.add(KeyHash(1), &[Dot::new(Actor(2), 3)]);

        drop(SessionFile::open(&arguments).expect("a new session"));
        assert!(!path.exists(), "the command failed");
        let mut session = SessionFile::open(&arguments).expect("a new session");
        session.0.as_mut().expect("there is one").token = seen.token();
        session.save().expect("kept");
        let session = SessionFile::open(&arguments).expect("the same session");
        assert_eq!(session.0.as_ref().map(|file| &file.token), Some(&seen.token()));
        drop(session);
        assert_eq!(fs::read_dir(directory.path()).expect("readable").count(), 1);
    }

    #[test]
    fn a_file_that_is_no_session_is_left_alone() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("notes");
        for content in [&b"milk, eggs"[..], b"\xff", &[b'0'; 10_000], b"07"] {
            fs::write(&path, content).expect("written");
            let arguments = SessionArguments { session: Some(path.clone()) };
            let failure = SessionFile::open(&arguments).expect_err("no session");
            assert_eq!(failure.code(), ExitCode::Usage);
            assert_eq!(fs::read(&path).expect("readable"), content);
        }
        let arguments = SessionArguments { session: Some(directory.path().join("no/such")) };
        assert_eq!(
            SessionFile::open(&arguments).expect_err("no directory").code(),
            ExitCode::Usage
        );
    }

    #[tokio::test]
    async fn results_come_in_the_order_of_the_futures() {
        let (first, second) = tokio::sync::oneshot::channel::<()>();
        let wait: std::pin::Pin<Box<dyn Future<Output = u8> + Send>> = Box::pin(async {
            second.await.expect("the other one ends");
            1
        });
        let end = Box::pin(async {
            first.send(()).expect("awaited");
            2
        });
        assert_eq!(together([wait, end]).await, [1, 2]);
    }
}
