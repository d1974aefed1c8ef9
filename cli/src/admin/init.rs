//! `kv cluster init`: creates the directories of a new cluster, and prints how to start it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::{Args, Subcommand};
use kvorum_node::config::StoreConfig;
use kvorum_ring::{Weight, Zone};
use serde_json::{Value, json};

use crate::admin::create::{AUTHORITY_DIRECTORY, CLIENT_DIRECTORY, Creation, create};
use crate::admin::encryption::{self, EncryptionArgument};
use crate::admin::machine;
use crate::admin::rebalance::ChangeVerb;
use crate::connect::find::Environment;
use crate::terminal::encoding::quoted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

/// The subcommands of `kv cluster`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ClusterVerb {
    /// Create a cluster: certificates, and one directory to copy to each node's machine
    #[command(after_help = INIT_EXAMPLES)]
    Init(InitArguments),
    /// Issue a certificate for a new node, and write the invitation that it needs to join
    #[command(after_help = super::invite::EXAMPLES)]
    Invite(super::invite::InviteArguments),
    /// Refuse nodes without encrypted disks from now on
    #[command(after_help = encryption::EXAMPLES)]
    RequireEncryption(encryption::RequireArguments),
    #[command(flatten)]
    Change(ChangeVerb),
}

const INIT_EXAMPLES: &str = "\
Examples:
  kv cluster init --node n1=10.0.0.1:7400 --node n2=10.0.0.2:7400 --node n3=10.0.0.3:7400 --out cluster
  kv cluster init --node a=host-a:7400,zone=rack1 --node b=host-b:7400,zone=rack2,weight=200 --out cluster
  kv cluster init --node m1=db1:7400,nodes=4 --node m2=db2:7400,nodes=4 --node m3=db3:7400,nodes=4 --out cluster
  kv cluster init --node 'n1=[fd00::1]:7400' --node 'n2=[fd00::2]:7400' --node 'n3=[fd00::3]:7400' --out cluster
";

/// Arguments of `kv cluster init`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InitArguments {
    /// A node: NAME=HOST:PORT[,zone=ZONE][,weight=WEIGHT]; it uses PORT for peers (UDP), PORT+1 for clients and PORT+2 for admin
    ///
    /// With ,nodes=COUNT it is a machine that runs the nodes NAME-1, NAME-2 and so on. Each has the weight and the next three ports.
    #[arg(long = "node", value_name = "NODE", required = true)]
    pub(crate) nodes: Vec<NodeSpec>,
    /// The output directory, which must be new or empty
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// The cluster's name
    #[arg(long, default_value = "kvorum", value_name = "NAME")]
    pub(crate) name: String,
    /// The number of partitions: a power of two; cannot be changed later
    #[arg(long, default_value_t = kvorum_ring::limits::DEFAULT_PARTITIONS, value_name = "COUNT")]
    pub(crate) partitions: u32,
    #[command(flatten)]
    disks: EncryptionArgument,
}

/// One node of a new cluster, as `--node` names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeSpec {
    /// The name of both the node and its directory.
    pub(crate) name: String,
    /// The DNS name or address at which others reach it.
    pub(crate) host: String,
    /// The first of its three ports.
    pub(crate) port_base: u16,
    pub(crate) zone: Zone,
    /// Its share of the partitions, relative to the other nodes.
    pub(crate) weight: Weight,
    /// Set for a machine with this many nodes, and for each of those nodes.
    pub(crate) nodes: Option<u16>,
}

/// The number of consecutive ports that a node uses: peers, clients, admin.
pub(crate) const PORTS: u16 = 3;

impl NodeSpec {
    /// The node's directory within the output directory. The nodes of a machine are inside the machine's directory.
    pub(crate) fn directory(&self) -> PathBuf {
        Path::new(self.nodes.and(self.zone.machine()).unwrap_or_default()).join(&self.name)
    }

    /// The host, in brackets if it is an IPv6 address.
    pub(crate) fn bracketed_host(&self) -> String {
        if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.clone() }
    }

    /// Whether its host is this machine: a loopback address, a wildcard address or `localhost`.
    pub(crate) fn is_here(&self) -> bool {
        match self.host.parse::<IpAddr>().map(|address| address.to_canonical()) {
            Ok(address) => address.is_loopback() || address.is_unspecified(),
            Err(_) => self.host.trim_end_matches('.').eq_ignore_ascii_case("localhost"),
        }
    }

    /// The first port that two nodes on one machine would share. Names are not resolved: they may not exist yet.
    pub(crate) fn shared_port(&self, other: &NodeSpec) -> Option<u16> {
        let later = self.port_base.max(other.port_base);
        let overlap = later - self.port_base.min(other.port_base) < PORTS;
        (overlap && self.machine() == other.machine()).then_some(later)
    }

    /// The host in a canonical spelling.
    pub(crate) fn machine(&self) -> String {
        let host = self.host.parse::<IpAddr>().map(|address| address.to_canonical().to_string());
        match self.is_here() {
            true => "localhost".to_owned(),
            false => host.unwrap_or_else(|_| self.host.trim_end_matches('.').to_ascii_lowercase()),
        }
    }
}

/// Validates the name of a new node.
pub(crate) fn node_name(text: &str) -> Result<String, String> {
    let name = text.trim();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if name.is_empty() || name.len() > 63 || !name.bytes().all(is_allowed) {
        return Err("a node's name is 1 to 63 letters, digits, '-' and '_': it names a directory"
            .to_owned());
    }
    Ok(name.to_owned())
}

impl FromStr for NodeSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<NodeSpec, String> {
        let (name, rest) =
            text.split_once('=').ok_or("write NAME=HOST:PORT[,zone=ZONE][,weight=WEIGHT]")?;
        let name = node_name(name)?;
        let mut fields = rest.split(',');
        let endpoint: kvorum_client::Endpoint =
            fields.next().unwrap_or_default().parse().map_err(|error| format!("{error}"))?;
        if endpoint.transport.is_some() || endpoint.node.is_some() {
            return Err("the address is HOST:PORT, without a scheme or an id".to_owned());
        }
        if endpoint.port > u16::MAX - (PORTS - 1) {
            return Err(
                "the port must be at most 65533, because a node also uses the next two".to_owned()
            );
        }
        let mut spec = NodeSpec {
            name,
            host: endpoint.host,
            port_base: endpoint.port,
            zone: Zone::default(),
            weight: Weight::default(),
            nodes: None,
        };
        let mut names = BTreeSet::new();
        for field in fields {
            let name = field.split('=').next().unwrap_or_default();
            if !names.insert(name) {
                return Err(format!("{name} is given twice"));
            }
            match field.split_once('=') {
                Some(("zone", zone)) => {
                    spec.zone = zone.parse().map_err(|error| format!("{error}"))?
                }
                Some(("weight", weight)) => {
                    let number =
                        weight.parse().map_err(|_| "the weight must be a number".to_owned())?;
                    spec.weight = Weight::new(number).map_err(|error| format!("{error}"))?;
                }
                Some(("nodes", count)) => spec.nodes = Some(machine::node_count(count)?),
                _ => {
                    return Err(format!(
                        "'{field}' is not zone=ZONE, weight=WEIGHT or nodes=COUNT"
                    ));
                }
            }
        }
        Ok(spec)
    }
}

/// Creates the directories and prints the next steps.
pub(crate) fn run(options: &InitArguments, output: Output) -> Outcome<ExitCode> {
    let creation = Creation {
        name: options.name.clone(),
        partitions: options.partitions,
        nodes: machine::expand(&options.nodes)?,
        is_local: false,
        store: StoreConfig { encryption: options.disks.encryption, ..StoreConfig::default() },
    };
    let created = create(&creation, &options.out)?;
    if output.is_json() {
        let nodes: Vec<Value> = created
            .iter()
            .zip(&creation.nodes)
            .map(|(node, spec)| {
                let directory = options.out.join(spec.directory()).display().to_string();
                json!({ "name": node.name, "id": node.id.to_string(), "directory": directory })
            })
            .collect();
        output.json(&json!({
            "cluster": options.name,
            "partitions": options.partitions,
            "nodes": nodes,
            "client": options.out.join(CLIENT_DIRECTORY).display().to_string(),
            "authority": options.out.join(AUTHORITY_DIRECTORY).display().to_string(),
        }))?;
    } else {
        let out = std::path::absolute(&options.out)
            .map_err(|error| Failure::file("find", &options.out, &error))?;
        let config = Environment::read().default_config().filter(|config| !config.exists());
        output.line(&instructions(options, &out, config.as_deref()))?;
    }
    Ok(ExitCode::Success)
}

/// The suggested path of a node's directory on its machine.
const HOME: &str = "/var/lib/kvorum";

/// Instructions for starting the cluster and storing a first value. Every command can be pasted into a shell.
fn instructions(options: &InitArguments, out: &Path, client_config: Option<&Path>) -> String {
    let at = |name: &str| quoted(out.join(name).as_os_str().as_encoded_bytes());
    let nodes = &options.nodes;
    let count: usize = nodes.iter().map(|node| usize::from(node.nodes.unwrap_or(1))).sum();
    let mut text = format!("cluster {} of {count} nodes, in {}\n", options.name, out.display());
    let (here, elsewhere): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.is_here());
    let mut step = 1..;
    let mut number = || step.next().unwrap_or_default();
    if !elsewhere.is_empty() {
        text.push_str(&format!("\n{}. Copy each node's directory to its machine:\n", number()));
        for node in &elsewhere {
            // The target may exist, as with the Debian package, so the contents are copied. They must not replace another node's.
            let home = home(node, nodes);
            let login = quoted(format!("root@{}", node.host));
            let prepare = prepare_command(&home);
            let target = quoted(format!("root@{}:{home}/", node.bracketed_host()));
            text.push_str(&format!("     ssh -n {login} '{prepare}' &&\n"));
            text.push_str(&format!("       scp -rp {}/* {target}\n", at(&node.name)));
        }
        text.push_str(&format!(
            "\n{}. Start each node there, by hand or as a service:\n",
            number()
        ));
        let homes: BTreeSet<String> = elsewhere.iter().map(|node| home(node, nodes)).collect();
        for home in homes {
            text.push_str(&format!("     kv node start {home}\n"));
        }
    }
    if !here.is_empty() {
        text.push_str(&format!("\n{}. Start the nodes of this machine:\n", number()));
        for node in here {
            let log = at(&format!("{}.log", node.name));
            text.push_str(&format!("     kv node start {} 2>{log} &\n", at(&node.name)));
        }
    }
    text.push_str("   Ports to open:\n");
    for node in &machine::expand(nodes).unwrap_or_default() {
        let (name, peers, clients) = (&node.name, node.port_base, node.port_base + 1);
        text.push_str(&format!(
            "   - {name}: UDP {peers} for nodes, TCP and UDP {clients} for clients\n"
        ));
    }
    text.push_str(&format!(
        "\n{}. Give clients their certificate and the addresses:\n{}",
        number(),
        first_steps(&out.join(CLIENT_DIRECTORY), client_config)
    ));
    text.push_str(&format!(
        "\nKeep {} safe and off the nodes: anyone who has it can join the cluster.\n\
         It is needed again to add nodes and clients.",
        out.join(AUTHORITY_DIRECTORY).display(),
    ));
    text
}

/// A shell command that creates a directory, and fails if that already has files. It may be the root of a file system.
fn prepare_command(home: &str) -> String {
    let refuse_files = "if ls | grep -qvx lost+found; then echo $PWD is not empty; exit 1; fi";
    format!("mkdir -p -m 700 {home} && cd {home} && {refuse_files}")
}

/// The node's directory on its machine. It includes the node's name if several nodes share the machine.
fn home(node: &NodeSpec, nodes: &[NodeSpec]) -> String {
    match nodes.iter().filter(|other| other.host.eq_ignore_ascii_case(&node.host)).count() {
        1 => HOME.to_owned(),
        _ => format!("{HOME}-{}", node.name),
    }
}

/// The commands that set up a client and store a value. `config` is the default config path, or `None` if a file already exists there.
fn first_steps(client: &Path, config: Option<&Path>) -> String {
    let (copying, option) = match config.and_then(Path::parent) {
        Some(home) => {
            let (from, to) = (client.to_string_lossy(), home.to_string_lossy());
            let (from, to) = (quoted(format!("{from}/.")), quoted(&*to));
            (format!("     mkdir -p {to}\n     cp -rp {from} {to}\n"), String::new())
        }
        None => {
            let config = client.join("config.toml");
            (String::new(), format!(" --config {}", quoted(config.as_os_str().as_encoded_bytes())))
        }
    };
    format!(
        "{copying}     kv status{option}\n     kv put greeting hello{option}\n     kv get greeting{option}\n"
    )
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;
    use std::process::Command;

    use super::{InitArguments, NodeSpec, instructions};

    #[test]
    fn a_node_has_a_name_an_address_and_perhaps_a_zone_and_a_weight() {
        let spec: NodeSpec =
            "n1=host.example:7400,zone=rack1,weight=200".parse().expect("complete");
        assert_eq!(
            (spec.name.as_str(), spec.host.as_str(), spec.port_base),
            ("n1", "host.example", 7400)
        );
        assert_eq!((spec.zone.as_str(), spec.weight.get()), ("rack1", 200));
        let plain: NodeSpec = "n2=[::1]:7400".parse().expect("an IPv6 address");
        assert_eq!((plain.host.as_str(), plain.zone.as_str()), ("::1", "default"));
    }

    #[test]
    fn nodes_of_one_machine_need_ports_of_their_own_however_it_is_written() {
        let shared = |one: &str, other: &str| {
            let [one, other]: [NodeSpec; 2] =
                [one, other].map(|address| format!("n={address}").parse().expect("a node"));
            assert_eq!(one.shared_port(&other), other.shared_port(&one));
            one.shared_port(&other)
        };
        for (one, other, port) in [
            ("10.0.0.1:7400", "10.0.0.1:7400", Some(7400)),
            ("10.0.0.1:7400", "10.0.0.1:7402", Some(7402)),
            ("10.0.0.1:7400", "10.0.0.1:7403", None),
            ("10.0.0.1:7400", "10.0.0.2:7400", None),
            ("[fd00::1]:7400", "[FD00:0::1]:7400", Some(7400)),
            ("10.0.0.1:7400", "[::ffff:10.0.0.1]:7401", Some(7401)),
            ("Host-A:7400", "host-a.:7400", Some(7400)),
            ("localhost:7400", "[::1]:7401", Some(7401)),
            ("127.0.0.1:7400", "127.0.0.2:7400", Some(7400)),
        ] {
            assert_eq!(shared(one, other), port, "{one} and {other}");
        }
    }

    #[test]
    fn a_node_that_makes_no_sense_is_refused() {
        for text in [
            "n1",
            "=h:1",
            "../n=h:1",
            "n1=h",
            "n1=h:65534",
            "n1=quic://h:1",
            "n1=h:1,zone=",
            "n1=h:1,weight=0",
        ] {
            assert!(text.parse::<NodeSpec>().is_err(), "{text:?}");
        }
        let error = "n1=h:1,colour=red".parse::<NodeSpec>().expect_err("an unknown field");
        assert!(error.contains("colour=red"), "{error}");
    }

    fn options(nodes: &[&str]) -> InitArguments {
        InitArguments {
            nodes: nodes.iter().map(|text| text.parse().expect("a node")).collect(),
            out: "out".into(),
            name: "prod".to_owned(),
            partitions: 64,
            disks: super::EncryptionArgument { encryption: None },
        }
    }

    #[test]
    fn a_node_is_copied_into_an_empty_directory_but_not_over_another_node() {
        let place = tempfile::tempdir().expect("a temporary directory");
        let is_prepared = || {
            let mut shell = std::process::Command::new("sh");
            shell.current_dir(&place).args(["-c", &super::prepare_command("home")]);
            shell.output().expect("it runs").status.success()
        };
        assert!(is_prepared());
        fs::create_dir(place.path().join("home/lost+found")).expect("created");
        assert!(is_prepared());
        fs::write(place.path().join("home/kvorum.toml"), "").expect("written");
        assert!(!is_prepared());
    }

    /// Runs the commands of a text in a shell with stubs for `ssh`, `scp` and `kv`, and returns the calls that the stubs logged.
    fn pasted(text: &str, place: &Path) -> Vec<String> {
        let (bin, notes) = (place.join("bin"), place.join("notes"));
        fs::create_dir_all(&bin).expect("created");
        for name in ["ssh", "scp", "kv"] {
            let script =
                "#!/bin/sh\n(printf '%s' \"${0##*/}\"; printf '|%s' \"$@\"; echo) >>\"$NOTES\"\n";
            fs::write(bin.join(name), script).expect("written");
            fs::set_permissions(bin.join(name), fs::Permissions::from_mode(0o755)).expect("set");
        }
        let commands = text.lines().filter_map(|line| line.strip_prefix("     "));
        let script = commands.fold("set -eu\n".to_owned(), |all, line| all + line + "\n") + "wait";
        let path = format!("{}:{}", bin.display(), std::env::var("PATH").expect("a path"));
        let run = Command::new("sh")
            .args(["-c", &script])
            .env("PATH", path)
            .env("NOTES", &notes)
            .output()
            .expect("a shell");
        assert!(run.status.success() && run.stderr.is_empty(), "{run:?} of\n{script}");
        let notes = fs::read_to_string(notes).expect("noted");
        notes.lines().map(str::to_owned).collect()
    }

    #[test]
    fn every_printed_command_can_be_pasted() {
        let place = tempfile::tempdir().expect("a temporary directory");
        let out = place.path().join("it's a $cluster");
        fs::create_dir_all(out.join("client")).expect("created");
        fs::write(out.join("client/config.toml"), "here").expect("written");
        let config = place.path().join("home of mine/kvorum/config.toml");
        let nodes = ["n1=[fd00::1]:7400", "n2=host-b:7400", "n3=host-b:7410", "n4=127.0.0.1:7420"];
        let text = instructions(&options(&nodes), &out, Some(&config));
        let notes = pasted(&text, place.path());
        let out = out.display();
        for expected in [
            format!("scp|-rp|{out}/n1/*|root@[fd00::1]:/var/lib/kvorum/"),
            format!("scp|-rp|{out}/n2/*|root@host-b:/var/lib/kvorum-n2/"),
            format!("scp|-rp|{out}/n3/*|root@host-b:/var/lib/kvorum-n3/"),
            "kv|node|start|/var/lib/kvorum".to_owned(),
            "kv|node|start|/var/lib/kvorum-n3".to_owned(),
            format!("kv|node|start|{out}/n4"),
            "kv|get|greeting".to_owned(),
        ] {
            assert!(notes.contains(&expected), "{expected}\n{notes:#?}");
        }
        assert_eq!(fs::read_to_string(config).expect("copied"), "here");
        assert!(text.contains("n3: UDP 7410 for nodes, TCP and UDP 7411"), "{text}");
    }

    #[test]
    fn the_config_of_another_cluster_is_left_alone() {
        let place = tempfile::tempdir().expect("a temporary directory");
        let text = instructions(&options(&["n1=host-a:7400"]), place.path(), None);
        let notes = pasted(&text, place.path());
        let config = place.path().join("client/config.toml");
        let expected = format!("kv|get|greeting|--config|{}", config.display());
        assert_eq!(notes.last(), Some(&expected));
    }
}
