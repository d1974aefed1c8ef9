//! `kv s3`: runs an S3 gateway until a signal arrives.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kvorum_client::{Client, Config};
use kvorum_node::config::{LogConfig, LogFormat};
use kvorum_node::runtime::NonFatalSignals;
use kvorum_s3::{IpNet, Options, SPARE_PIECES, Server, StartError};
use serde_json::{Value, json};

use crate::admin::logging;
use crate::connect::{connect_with, explain};
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::signals::{Signals, cannot_watch};
use crate::terminal::wait_on;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv s3                              plain HTTP at 127.0.0.1:7390
  kv s3 --listen 0.0.0.0:443 --tls-cert s3.pem --tls-key s3.key --domain s3.example.com --only-domains
  kv s3 --config gateway/config.toml --admin 127.0.0.1:7391

A gateway stores nothing, so any number of them can serve one cluster. See docs/use/s3.md.
";

/// Arguments of `kv s3`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("timeout", |it| it.default_value("20s").help("How long one request to the cluster may take, retries included")))]
pub(crate) struct S3Arguments {
    /// The address for S3 requests; port 0 picks a free one
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7390")]
    listen: SocketAddr,
    /// The certificate chain for HTTPS, in PEM; it is read again when it changes
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The private key of that certificate, in PEM
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Allow plain HTTP beyond loopback, because a proxy terminates TLS
    #[arg(long, conflicts_with = "tls_cert")]
    behind_proxy: bool,
    /// A proxy whose X-Forwarded-For and X-Forwarded-Proto bucket policies may rely on; may be repeated
    #[arg(long = "trusted-proxy", value_name = "CIDR", value_parser = kvorum_s3::network)]
    trusted_proxies: Vec<IpNet>,
    /// A host name under which BUCKET.NAME addresses a bucket; may be repeated
    #[arg(long = "domain", value_name = "NAME", default_value = "localhost", value_parser = dns_name)]
    domains: Vec<String>,
    /// Refuse host names that no --domain covers, in case they contain a bucket; IP addresses still work
    #[arg(long)]
    only_domains: bool,
    /// Write header names as Amazon does, such as ETag, and not in lower case
    #[arg(long)]
    amazon_header_case: bool,
    /// The region that buckets report. Clients must write it in lower case
    #[arg(long, value_name = "NAME", default_value = "us-east-1", value_parser = region)]
    region: String,
    /// Accept and honour the ACLs public-read and public-read-write, and policies that allow something to everyone
    #[arg(long)]
    public_acls: bool,
    /// The address for /metrics, /healthz and /readyz, in plain HTTP [default: none]
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<SocketAddr>,
    /// How long a client may send nothing; it may read nothing for three times as long
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = duration)]
    idle_timeout: Duration,
    /// How long a single put may take; if the gateway dies, the put's space is freed after this time
    #[arg(long, value_name = "TIME", default_value = "6h", value_parser = duration)]
    put_timeout: Duration,
    /// For tests: the length of a day in lifecycle rules
    #[arg(long, hide = true, default_value = "1d", value_parser = duration)]
    lifecycle_day: Duration,
    /// Log level; info includes the access log, and warn leaves it out; the audit log is on at every level
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = LogConfig::parse_level)]
    log_level: String,
    #[command(flatten)]
    connection: ConnectionArguments,
}

fn dns_name(text: &str) -> Result<String, &'static str> {
    // Docker Compose puts underscores into host names.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(is_allowed);
    text.split('.')
        .all(is_label)
        .then(|| text.to_ascii_lowercase())
        .ok_or("write letters, digits, hyphens and dots, without a scheme or a port")
}

/// No signature is valid for a region with an underscore or a dot.
fn region(text: &str) -> Result<String, &'static str> {
    let name = dns_name(text).ok().filter(|name| !name.contains(['_', '.']));
    name.ok_or("write letters, digits and hyphens, such as eu-west-1")
}

impl S3Arguments {
    /// The defaults, at this port of 127.0.0.1.
    pub(crate) fn at(port: u16) -> S3Arguments {
        let matches = S3Arguments::augment_args(clap::Command::new("s3")).get_matches_from(["s3"]);
        let mut defaults: S3Arguments =
            clap::FromArgMatches::from_arg_matches(&matches).expect("no argument is required");
        defaults.listen.set_port(port);
        defaults
    }

    pub(crate) async fn start(&self, client: &Client) -> Outcome<Server> {
        let S3Arguments {
            listen,
            admin,
            domains,
            only_domains,
            amazon_header_case,
            region,
            public_acls,
            behind_proxy,
            trusted_proxies,
            idle_timeout,
            put_timeout,
            lifecycle_day,
            tls_cert,
            tls_key,
            ..
        } = self.clone();
        let options = Options {
            listen,
            admin,
            tls: tls_cert.zip(tls_key),
            domains,
            only_domains,
            amazon_header_case,
            region,
            public_acls,
            behind_proxy,
            trusted_proxies,
            idle_timeout,
            put_timeout,
            lifecycle_day,
        };
        Server::start(client.clone(), options).await.map_err(|error| match error {
            StartError::Cluster(error) => {
                explain::operation("start the gateway", &error, &client.topology())
            }
            StartError::Listen(..) | StartError::StateBucket => {
                Failure::new(ExitCode::Refused, error.to_string())
            }
            _ => Failure::usage(error.to_string()),
        })
    }
}

pub(crate) fn endpoint(server: &Server) -> String {
    format!(
        "{}://{}",
        if server.options().tls.is_some() { "https" } else { "http" },
        server.options().listen
    )
}

pub(crate) fn run(options: &S3Arguments, output: Output) -> Outcome<ExitCode> {
    if !options.listen.ip().is_loopback() && options.tls_cert.is_none() && !options.behind_proxy {
        return Err(Failure::usage("plain HTTP is allowed on loopback only").advise(
            "Give --tls-cert and --tls-key, or --behind-proxy if a proxy terminates TLS.",
        ));
    }
    // `s3s` logs every refused request as an error, and signatures at lower levels.
    let format = if output.is_json() { LogFormat::Json } else { LogFormat::Text };
    let _log =
        logging::begin(&LogConfig { level: format!("{},s3s=off", options.log_level), format })?;
    crate::terminal::files::raise_open_files();
    wait_on(tokio::runtime::Builder::new_multi_thread(), async {
        let client =
            connect_with(&options.connection, output, |it: Config| it.spare_pieces(SPARE_PIECES))
                .await?;
        let server = options.start(&client).await?;
        let mut signals = Signals::watch()?.without_hang_up();
        let non_fatal = NonFatalSignals::watch().map_err(cannot_watch)?;
        let admin: Value = server.options().admin.map(|it| format!("http://{it}")).into();
        match output.is_json() {
            true => output
                .json(&json!({ "ready": true, "endpoint": endpoint(&server), "admin": admin }))?,
            false => output.line(&format!(
                "{}  S3 at {}",
                output.style().good("ready"),
                endpoint(&server)
            ))?,
        }
        let stop = async {
            tokio::select! {
                () = signals.first() => {}
                () = non_fatal.terminal_closed() => {}
            }
        };
        server.run(stop).await;
        Ok(ExitCode::Success)
    })
}
