//! `kv cluster invite NAME`: issues a certificate for a new node, and writes the invitation for `kv node join`.
//!
//! The member list is fetched with a temporary certificate from the same authority. A wrong authority is therefore detected here, not later
//! on the new machine.

use std::fs::{File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;
use kvorum_client::Topology;
use kvorum_gossip::facts::NodeAddresses;
use kvorum_node::config::{ClusterConfig, MemberConfig};
use kvorum_node::identity::{PublicKey, REVOKED_FILE, write_private};
use kvorum_node::invitation::{Guest, Invitation};
use kvorum_protocol::message::TopologyNode;
use kvorum_ring::{NodeId, Weight, Zone};
use serde_json::json;

use crate::admin::init::node_name;
use crate::admin::{cert, machine};
use crate::connect::connect_with;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{is_standard, read_text};
use crate::terminal::output::{Output, units};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv cluster invite n4 --zone rack2 --ca cluster/authority --out n4.join
  kv cluster invite n5 --weight 200 --ca cluster/authority --request n5.request --out n5.join
  kv cluster invite m4 --nodes 4 --ca cluster/authority --out m4.join

The invitation contains the node's private key, unless you give --request. Copy it to the new machine, and run there:
  kv node join n4.join --at 10.0.0.4:7400 /var/lib/kvorum
";

/// Arguments of `kv cluster invite`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InviteArguments {
    /// The new node's name
    #[arg(value_name = "NAME", value_parser = node_name)]
    name: String,
    /// The directory of the certificate authority, with its key
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
    /// Its failure zone, such as a rack or a room
    #[arg(long, value_name = "ZONE")]
    zone: Option<Zone>,
    /// Its share of the data, relative to other nodes: 1 to 1000 [default: 100]
    #[arg(long, value_name = "WEIGHT", value_parser = weight)]
    weight: Option<Weight>,
    /// NAME is a new machine: invite this many nodes for it, called NAME-1, NAME-2 and so on
    #[arg(long, value_name = "COUNT", value_parser = machine::node_count, conflicts_with_all = ["request", "machine"])]
    nodes: Option<u16>,
    /// The machine that the new node shares with other nodes
    #[arg(long, value_name = "MACHINE", value_parser = node_name)]
    machine: Option<String>,
    /// The output of kv node request: certify that public key instead of generating a key pair
    #[arg(long, value_name = "FILE")]
    request: Option<PathBuf>,
    /// Write the invitation to this new file [default: standard output]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

fn weight(text: &str) -> Result<Weight, String> {
    let number = text.parse().map_err(|_| "a weight is a number from 1 to 1000".to_owned())?;
    Weight::new(number).map_err(|error| error.to_string())
}

/// Writes the invitation. The cluster is not changed.
pub(crate) async fn run(options: &InviteArguments, output: Output) -> Outcome<ExitCode> {
    let now = SystemTime::now();
    let authority = cert::authority(&options.ca, now)?;
    let mut key = options.request.as_deref().map(requested_key).transpose()?;
    let revoked = Some(options.ca.join(REVOKED_FILE)).filter(|list| list.exists());
    let revoked = revoked.as_deref().map(read_text).transpose()?;
    let identity = cert::identity(&authority, now)?;
    let client =
        connect_with(&options.connection, output, |config| config.identity(identity.clone())).await;
    let client = client.map_err(|failure| match failure.code() {
        ExitCode::Refused => failure.advise(format!(
            "The certificates came from {}: is that the authority of this cluster?",
            options.ca.display()
        )),
        _ => failure,
    })?;
    let (names, machine) = match options.nodes {
        Some(count) => {
            (machine::node_names(&options.name, count).collect(), Some(options.name.as_str()))
        }
        None => (vec![options.name.clone()], options.machine.as_deref()),
    };
    let zone = machine::in_zone(&options.zone.clone().unwrap_or_default(), machine)?;
    let cluster = cluster(&client.topology());
    check_names(&cluster, &options.name, &names, machine)?;
    let is_used = |name: &&str| cluster.members.iter().any(|it| it.zone.machine() == Some(*name));
    if let Some(name) = options.machine.as_deref().filter(|name| !is_used(name)) {
        output.warn(&format!(
            "no member is on a machine called {name}, so it counts as a new machine. Check the name with kv cluster status."
        ));
    }
    let mut invitations = Vec::new();
    for name in names {
        let weight = options.weight.unwrap_or_default();
        let guest = Guest { id: NodeId(rand::random()), name, zone: zone.clone(), weight };
        let invitation = Invitation::new(
            cluster.clone(),
            (guest, key.take()),
            (&authority, revoked.clone()),
            now,
        );
        invitations.push(invitation.map_err(|error| cert::refused(&error))?);
    }
    hand_out(options, &invitations, output)?;
    Ok(ExitCode::Success)
}

fn requested_key(path: &Path) -> Outcome<PublicKey> {
    PublicKey::from_pem(&read_text(path)?).ok_or_else(|| {
        Failure::usage(format!("{}: not a public key from kv node request", path.display()))
    })
}

/// Checks that the new names are free. Nodes and machines share one namespace, because commands accept either.
fn check_names(
    cluster: &ClusterConfig,
    new: &str,
    nodes: &[String],
    machine: Option<&str>,
) -> Outcome<()> {
    if nodes.iter().any(|node| machine == Some(node)) {
        return Err(Failure::usage("a node and its machine need different names"));
    }
    let is_new = |name: &str| name == new || nodes.iter().any(|node| node == name);
    for MemberConfig { name, zone, .. } in &cluster.members {
        let (kind, name) = match zone.machine() {
            _ if is_new(name) || machine == Some(name) => ("node", name.as_str()),
            Some(name) if is_new(name) => ("machine", name),
            _ => continue,
        };
        let message = format!("the cluster already has a {kind} called {name}");
        return Err(Failure::new(ExitCode::Refused, message).advise(format!(
            "Choose another name, even if the new {kind} will replace that one."
        )));
    }
    Ok(())
}

/// The current cluster configuration.
fn cluster(topology: &Topology) -> ClusterConfig {
    let member = |node: &TopologyNode| MemberConfig {
        id: node.id,
        name: node.name.clone(),
        addresses: NodeAddresses {
            peers: node.peer_address.clone(),
            clients: node.client_address.clone(),
            admin: node.admin_address.clone(),
        },
        zone: node.zone.parse().unwrap_or_default(),
        weight: Weight::new(node.weight).unwrap_or_default(),
    };
    ClusterConfig {
        name: topology.cluster.clone(),
        partitions: topology.layout.partitions(),
        joined: true,
        members: topology.nodes.iter().map(member).collect(),
    }
}

fn hand_out(options: &InviteArguments, invitations: &[Invitation], output: Output) -> Outcome<()> {
    let (name, out) = (&options.name, options.out.as_deref().filter(|path| !is_standard(path)));
    let text: String = invitations.iter().map(Invitation::render).collect();
    let guests: Vec<&Guest> = invitations.iter().map(Invitation::guest).collect();
    let nodes: Vec<_> =
        guests.iter().map(|it| json!({ "name": it.name, "id": it.id.to_string() })).collect();
    let (mut document, invited) = match options.nodes {
        Some(count) => {
            (json!({ "name": name, "nodes": nodes }), units::plural(count.into(), "node"))
        }
        None => (nodes[0].clone(), guests[0].id.to_string()),
    };
    match out {
        Some(path) => {
            write_private(path, text.as_bytes())
                .map_err(|error| Failure::file("write", path, &error))?;
            document["file"] = path.display().to_string().into();
        }
        None => {
            keep_output_private();
            document["invitation"] = text.as_str().into();
        }
    }
    if output.is_json() {
        return output.json(&document);
    }
    if out.is_none() {
        output.raw(text.as_bytes())?;
    }
    let file =
        out.and_then(Path::file_name).map_or(format!("{name}.join"), |it| it.display().to_string());
    output.remark(&format!(
        "{name} is invited as {invited}. Copy the invitation to its machine, and run there:\n  \
         kv node join {file} --at HOST:PORT /var/lib/kvorum"
    ));
    Ok(())
}

/// Restricts the permissions of redirected standard output, because a shell usually creates world-readable files.
fn keep_output_private() {
    if let Ok(file) = std::io::stdout().as_fd().try_clone_to_owned().map(File::from)
        && file.metadata().is_ok_and(|metadata| metadata.is_file())
    {
        // Fails if another user owns the file.
        let _ = file.set_permissions(Permissions::from_mode(0o600));
    }
}
