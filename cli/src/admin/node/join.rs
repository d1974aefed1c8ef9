//! `kv node join` and `kv node request`: create the directory of a node that joins a running cluster.
//!
//! This step only writes files. The node sends its join request at its first start, so a service manager can also perform the join.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_gossip::facts::NodeAddresses;
use kvorum_node::config::{CONFIG_FILE, Config, ListenConfig, LogConfig, node_directories};
use kvorum_node::invitation::Invitation;
use kvorum_node::provision::{self, ProvisionError};
use serde_json::json;

use crate::admin::encryption::EncryptionArgument;
use crate::admin::init::{NodeSpec, PORTS};
use crate::admin::machine;
use crate::admin::node::{LogFormat, StartArguments, run_node};
use crate::terminal::encoding::quoted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::read_text;
use crate::terminal::output::Output;

pub(crate) const JOIN_EXAMPLES: &str = "\
Examples:
  kv node join n4.join --at 10.0.0.4:7400 /var/lib/kvorum
  kv node join n4.join --at db4:7400 /var/lib/kvorum --no-start

The node serves clients at once, and holds no data yet. Later:
  kv cluster join n4                  gives it its share of the data
  kv node start /var/lib/kvorum       starts it again
";

pub(crate) const REQUEST_EXAMPLES: &str = "\
Examples:
  kv node request /var/lib/kvorum

Invite the node with the printed public key, so that the private key never leaves its machine:
  kv cluster invite n4 --ca cluster/authority --request n4.request --out n4.join
";

/// Arguments of `kv node join`.
#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArguments {
    /// The file written by kv cluster invite; - for standard input
    #[arg(value_name = "INVITATION")]
    invitation: PathBuf,
    /// The node's directory, or its machine's if the invitation names one; created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// The address at which others reach this node; it uses PORT for peers (UDP), PORT+1 for clients and PORT+2 for admin
    #[arg(long, value_name = "HOST:PORT", value_parser = place)]
    at: NodeSpec,
    #[command(flatten)]
    disks: EncryptionArgument,
    /// Only create the directory; the node joins at its first kv node start
    #[arg(long)]
    no_start: bool,
    /// What to log: error, warn, info, debug, trace, or a filter [default: info]
    #[arg(long, value_name = "LEVEL", value_parser = LogConfig::parse_level, conflicts_with = "no_start")]
    log_level: Option<String>,
    /// The log format [default: text]
    #[arg(long, value_name = "FORMAT", conflicts_with = "no_start")]
    log_format: Option<LogFormat>,
}

/// Arguments of `kv node request`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RequestArguments {
    /// The new node's directory
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

fn place(text: &str) -> Result<NodeSpec, String> {
    if text.contains(',') {
        return Err("write HOST:PORT; zone and weight are options of kv cluster invite".to_owned());
    }
    let spec: NodeSpec = format!("node={text}").parse()?;
    match spec.host.parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => {
            Err("other nodes cannot connect to a wildcard address: give this machine's address or host name".to_owned())
        }
        _ => Ok(spec),
    }
}

/// Creates the node's directory from the invitation, and runs the node unless `--no-start` was given.
pub(crate) fn join(options: &JoinArguments, output: Output) -> Outcome<ExitCode> {
    let invitations = read(&options.invitation)?;
    let guest = invitations[0].guest();
    let machine = guest.zone.machine();
    if machine.is_some() && options.dir.join(CONFIG_FILE).exists() {
        return Err(not_written(ProvisionError::InUse(options.dir.clone())));
    }
    let mut nodes = Vec::new();
    for (invitation, index) in invitations.iter().zip(0..) {
        let mut config = settings(invitation, &machine::address(&options.at, index)?)?;
        config.store.encryption = options.disks.encryption;
        let directory =
            machine.map_or(options.dir.clone(), |_| options.dir.join(&config.node.name));
        check_neighbours(&options.dir, &config, &invitations)?;
        nodes.push((directory, config));
    }
    for ((directory, config), invitation) in nodes.iter().zip(&invitations) {
        provision::write_invited(directory, invitation, config).map_err(not_written)?;
    }
    if !options.no_start {
        let start = StartArguments {
            dir: if nodes.len() == 1 { nodes[0].0.clone() } else { options.dir.clone() },
            port_base: None,
            log_level: options.log_level.clone(),
            log_format: options.log_format,
            until_stdin_closes: false,
            occupies: None,
            plaintext_loopback: false,
            bug: Default::default(),
        };
        return run_node(&start, output);
    }
    let name = machine.filter(|_| nodes.len() > 1).unwrap_or(&guest.name);
    if output.is_json() {
        let node = |(directory, Config { node, .. }): &(PathBuf, Config)| json!({ "name": node.name, "id": node.id.to_string(), "directory": directory.display().to_string() });
        output.json(&match &nodes[..] {
            [one] => node(one),
            all => json!({ "name": name, "nodes": Vec::from_iter(all.iter().map(node)) }),
        })?;
    } else {
        let directory = quoted(options.dir.as_os_str().as_encoded_bytes());
        output.line(&format!("{name} joins at its first start: kv node start {directory}"))?;
    }
    Ok(ExitCode::Success)
}

/// Checks that the other nodes in a machine's directory are of the same machine, and use other ports.
fn check_neighbours(directory: &Path, config: &Config, invited: &[Invitation]) -> Outcome<()> {
    let zone = &config.me().zone;
    let others = node_directories(directory).into_iter().filter(|_| zone.machine().is_some());
    for other in others.filter_map(|node| Config::load(&node).ok()) {
        let problem = match other.listen.peers.port().abs_diff(config.listen.peers.port()) {
            _ if invited.iter().any(|one| one.guest().id == other.node.id) => continue,
            _ if !other.me().zone.shares_machine(zone) => {
                "belongs to another machine: use an empty directory"
            }
            ..PORTS => "uses the same ports: give another port in --at",
            _ => continue,
        };
        let message = format!("{} in {} {problem}", other.node.name, directory.display());
        return Err(Failure::new(ExitCode::Refused, message));
    }
    Ok(())
}

/// Generates the key pair unless it exists, and prints the public key.
pub(crate) fn request(options: &RequestArguments, output: Output) -> Outcome<ExitCode> {
    let public = provision::request(&options.dir).map_err(not_written)?;
    match output.is_json() {
        true => output.json(&json!({ "request": public }))?,
        false => output.raw(public.as_bytes())?,
    }
    Ok(ExitCode::Success)
}

fn read(path: &Path) -> Outcome<Vec<Invitation>> {
    let text = read_text(path)?;
    Invitation::parse_all(&text)
        .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
}

fn settings(invitation: &Invitation, at: &NodeSpec) -> Outcome<Config> {
    let address = |offset| format!("{}:{}", at.bracketed_host(), at.port_base + offset);
    let addresses = NodeAddresses { peers: address(0), clients: address(1), admin: address(2) };
    // A node also connects from its listening socket, so that socket must support the address family of every peer.
    let is_ipv4 = |address: &str| address.parse::<SocketAddrV4>().is_ok();
    let interface = match is_ipv4(&addresses.peers) && invitation.peer_addresses().all(is_ipv4) {
        true => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        false => IpAddr::from(Ipv6Addr::UNSPECIFIED),
    };
    let [peers, clients, admin] =
        [0, 1, 2].map(|offset| SocketAddr::new(interface, at.port_base + offset));
    let listen = ListenConfig { peers, clients, admin, dev_plaintext: false };
    invitation.settings(addresses, listen).map_err(|error| Failure::usage(error.to_string()))
}

fn not_written(error: ProvisionError) -> Failure {
    match &error {
        ProvisionError::Write { path, error } => Failure::file("write", path, error),
        ProvisionError::InUse(_) => Failure::new(ExitCode::Refused, error.to_string()).advise(
            "Nothing is overwritten: a new node needs an empty directory. kv node start runs an existing node.",
        ),
        ProvisionError::Moved(_) => Failure::new(ExitCode::Refused, error.to_string())
            .advise("To move it, change its addresses in kvorum.toml and run kv node start."),
        ProvisionError::OtherKey(_) => Failure::usage(error.to_string()).advise(
            "If the invitation was created with --request, use the directory in which you ran kv node request. Otherwise use an empty one.",
        ),
        ProvisionError::Issue(_) | ProvisionError::NoList(_) => Failure::usage(error.to_string()),
    }
}
