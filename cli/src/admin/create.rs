//! Creates the files of a cluster: an authority, an identity for each node, and a directory to copy to each node.
//!
//! All files are written to a temporary directory, and moved to the target at the end: a failure leaves no part of a cluster. Nothing is
//! overwritten, because with a second authority the nodes would reject each other.
//!
//! ```text
//! OUT/n1/kvorum.toml           every setting of the node, commented
//! OUT/n1/context.keys          the keys that seal contexts, the same for all nodes (0600)
//! OUT/n1/certificates/         authority.pem, node.pem, node.key (0600)
//! OUT/m1/m1-1/                 the same for each node of a machine
//! OUT/client/config.toml       for ~/.config/kvorum/, with authority.pem, client.pem, client.key (0600)
//! OUT/authority/               the CA's key (0600): keep it off the nodes
//! ```

use std::ffi::OsString;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::SystemTime;

use kvorum_gossip::facts::NodeAddresses;
use kvorum_node::config::{
    ClusterConfig, Config, ListenConfig, LogConfig, MemberConfig, NodeConfig, PathsConfig,
    StoreConfig,
};
use kvorum_node::identity::{AUTHORITY_FILE, ClusterAuthority, IssueError, write_private};
use kvorum_node::provision::{
    CLIENT_CERTIFICATE_FILE, CLIENT_KEY_FILE, ProvisionError, write_authority, write_client,
    write_node,
};
use kvorum_protocol::ContextKeys;
use kvorum_ring::{NodeId, PartitionCount};
use tempfile::TempDir;

use crate::admin::init::NodeSpec;
use crate::connect::config_file::ConfigText;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// The directory of the client's files.
pub(crate) const CLIENT_DIRECTORY: &str = "client";
/// The directory of the authority's key.
pub(crate) const AUTHORITY_DIRECTORY: &str = "authority";

/// The cluster to create.
#[derive(Debug, Clone)]
pub(crate) struct Creation {
    pub(crate) name: String,
    pub(crate) partitions: u32,
    pub(crate) nodes: Vec<NodeSpec>,
    /// Whether all nodes run on this machine. They then listen only on loopback, and clients may use plaintext.
    pub(crate) is_local: bool,
    /// The storage settings, which are the same for all nodes.
    pub(crate) store: StoreConfig,
}

#[derive(Debug, Clone)]
pub(crate) struct CreatedNode {
    /// The name of both the node and its directory.
    pub(crate) name: String,
    pub(crate) id: NodeId,
}

/// Creates the cluster's directories in `out`, which must be empty or not exist. Returns the nodes in the order of the specification.
///
/// # Errors
/// The specification is invalid, `out` is not empty, or a file cannot be written.
pub(crate) fn create(creation: &Creation, out: &Path) -> Outcome<Vec<CreatedNode>> {
    let members = members(creation)?;
    let now = SystemTime::now();
    let authority = ClusterAuthority::create(&creation.name, now).map_err(not_issued)?;
    let context_keys = ContextKeys { current: rand::random(), previous: None };
    let temporary = empty_place(out)?;
    let place = temporary.path();
    let mut sorted = members.clone();
    sorted.sort_by_key(|member| member.id);
    for (member, spec) in members.iter().zip(&creation.nodes) {
        let config = config(creation, member, spec, &sorted)?;
        let directory = place.join(spec.directory());
        write_node(&directory, &config, &authority, &context_keys, now).map_err(not_written)?;
    }
    let client = place.join(CLIENT_DIRECTORY);
    write_client(&client, &authority, now).map_err(not_written)?;
    write_client_config(&client, creation, &members)?;
    write_authority(&place.join(AUTHORITY_DIRECTORY), &authority).map_err(not_written)?;
    put_in_place(temporary, out)?;
    Ok(members.into_iter().map(|member| CreatedNode { name: member.name, id: member.id }).collect())
}

/// The members in the order of the specification, each with a new id.
fn members(creation: &Creation) -> Outcome<Vec<MemberConfig>> {
    let reserved = [CLIENT_DIRECTORY, AUTHORITY_DIRECTORY];
    let mut names = std::collections::BTreeSet::new();
    for spec in &creation.nodes {
        if reserved.contains(&spec.name.as_str()) {
            return Err(Failure::usage(format!(
                "the node name {} is reserved for another directory: choose a different name",
                spec.name
            )));
        }
        if !names.insert(&spec.name) {
            return Err(Failure::usage(format!("two nodes are called {}", spec.name)));
        }
    }
    for machine in creation.nodes.iter().filter_map(|spec| spec.zone.machine()) {
        if reserved.contains(&machine) || names.contains(&machine.to_owned()) {
            return Err(Failure::usage(format!(
                "the machine name {machine} is taken by a node or another directory: choose a different name"
            )));
        }
    }
    for (position, spec) in creation.nodes.iter().enumerate() {
        for other in &creation.nodes[..position] {
            if let Some(port) = spec.shared_port(other) {
                return Err(Failure::usage(format!(
                    "{} and {} would both use port {port} of {}: each node needs three consecutive ports",
                    other.name, spec.name, spec.host
                )));
            }
        }
    }
    let member = |spec: &NodeSpec| {
        let address = |offset| format!("{}:{}", spec.bracketed_host(), spec.port_base + offset);
        MemberConfig {
            id: NodeId(rand::random()),
            name: spec.name.clone(),
            addresses: NodeAddresses { peers: address(0), clients: address(1), admin: address(2) },
            zone: spec.zone.clone(),
            weight: spec.weight,
        }
    };
    Ok(creation.nodes.iter().map(member).collect())
}

fn config(
    creation: &Creation,
    member: &MemberConfig,
    spec: &NodeSpec,
    sorted: &[MemberConfig],
) -> Outcome<Config> {
    let partitions = PartitionCount::new(creation.partitions).map_err(|error| {
        Failure::usage(format!("--partitions {}: {error}", creation.partitions))
    })?;
    // A node also connects from its listening socket, so that socket must support the address family of every peer. A host name may resolve
    // to either IPv4 or IPv6.
    let is_ipv4 = |spec: &NodeSpec| spec.host.parse::<Ipv4Addr>().is_ok();
    let interface: IpAddr = match creation.is_local {
        true => Ipv4Addr::LOCALHOST.into(),
        false if creation.nodes.iter().all(is_ipv4) => Ipv4Addr::UNSPECIFIED.into(),
        false => Ipv6Addr::UNSPECIFIED.into(),
    };
    let listen = |offset| SocketAddr::new(interface, spec.port_base + offset);
    Ok(Config {
        node: NodeConfig { id: member.id, name: member.name.clone() },
        cluster: ClusterConfig {
            name: creation.name.clone(),
            partitions,
            joined: false,
            members: sorted.to_vec(),
        },
        listen: ListenConfig {
            peers: listen(0),
            clients: listen(1),
            admin: listen(2),
            dev_plaintext: creation.is_local,
        },
        paths: PathsConfig::default(),
        store: creation.store.clone(),
        log: LogConfig::default(),
    })
}

/// Writes the client's config file beside its certificate.
fn write_client_config(
    directory: &Path,
    creation: &Creation,
    members: &[MemberConfig],
) -> Outcome<()> {
    let endpoint = |member: &MemberConfig| format!("{}@{}", member.id, member.addresses.clients);
    let config = ConfigText {
        cluster: Some(creation.name.clone()),
        endpoints: members.iter().map(endpoint).collect(),
        ca: Some(AUTHORITY_FILE.into()),
        certificate: Some(CLIENT_CERTIFICATE_FILE.into()),
        key: Some(CLIENT_KEY_FILE.into()),
        revoked: None,
        token_file: None,
    };
    let path = directory.join("config.toml");
    write_private(&path, config.render()?.as_bytes())
        .map_err(|error| Failure::file("write", &path, &error))
}

/// Checks that `out` is empty or absent, and creates a temporary directory on its file system, which is removed when dropped. An existing
/// `out` may be a mount point, with a `lost+found`.
fn empty_place(out: &Path) -> Outcome<TempDir> {
    let parent = match entry_names(out) {
        Ok(names) if names.iter().all(|name| name == "lost+found") => out,
        Ok(_) => {
            let failure =
                Failure::new(ExitCode::Refused, format!("{} is not empty", out.display()));
            return Err(failure
                .advise("Nothing is overwritten: choose another directory, or remove this one."));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => match out.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            _ => Path::new("."),
        },
        Err(error) => return Err(Failure::file("open", out, &error)),
    };
    fs::create_dir_all(parent).map_err(|error| Failure::file("create", parent, &error))?;
    let place = tempfile::Builder::new().prefix(".kvorum-").tempdir_in(parent);
    place.map_err(|error| Failure::file("create a directory in", parent, &error))
}

fn entry_names(directory: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Renames the temporary directory to `out`. If it is inside `out`, its entries are moved instead, because a mount point or a working
/// directory cannot be replaced.
fn put_in_place(place: TempDir, out: &Path) -> Outcome<()> {
    let failed = |error| Failure::file("create", out, &error);
    if !out.exists() {
        fs::rename(place.path(), out).map_err(failed)?;
        // Disable the cleanup: the temporary path no longer exists.
        let _ = place.keep();
        return Ok(());
    }
    let mut names = entry_names(place.path()).map_err(failed)?;
    // Of two simultaneous commands, the second fails at this directory, before it has moved a node.
    names.sort_by_key(|name| name != AUTHORITY_DIRECTORY);
    for (moved, name) in names.iter().enumerate() {
        if let Err(error) = fs::rename(place.path().join(name), out.join(name)) {
            for name in &names[..moved] {
                let _ = fs::remove_dir_all(out.join(name));
            }
            return Err(failed(error));
        }
    }
    Ok(())
}

fn not_written(error: ProvisionError) -> Failure {
    match error {
        ProvisionError::Issue(error) => not_issued(error),
        ProvisionError::Write { path, error } => Failure::file("write", &path, &error),
        other => Failure::new(ExitCode::Refused, other.to_string()),
    }
}

fn not_issued(error: IssueError) -> Failure {
    Failure::usage(format!("cannot create a certificate: {error}"))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use kvorum_node::config::{Config, StoreConfig};
    use kvorum_node::identity::Credentials;

    use super::{Creation, create};
    use crate::connect::config_file::ClientConfig;
    use crate::terminal::exit_code::ExitCode;

    fn creation(nodes: &[&str], is_local: bool) -> Creation {
        let nodes = nodes.iter().map(|text| text.parse().expect("a node")).collect();
        let store = StoreConfig::default();
        Creation { name: "prod".to_owned(), partitions: 64, nodes, is_local, store }
    }

    #[test]
    fn every_node_gets_settings_and_certificates_that_load_and_that_nobody_else_can_read() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let out = directory.path().join("cluster");
        let specs = ["n1=10.0.0.1:7400,zone=a", "n2=host-b:7400,zone=b,weight=200"];
        let created = create(&creation(&specs, false), &out).expect("made");
        let mut lists = Vec::new();
        for node in &created {
            let config = Config::load(&out.join(&node.name)).expect("settings that load");
            assert_eq!((config.node.id, config.listen.dev_plaintext), (node.id, false));
            assert_eq!(
                config.listen.clients.to_string(),
                "[::]:7401",
                "a name may be of either family"
            );
            let certificates = out.join(&node.name).join("certificates");
            Credentials::load(&certificates).expect("credentials that load");
            let mode =
                fs::metadata(certificates.join("node.key")).expect("there").permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
            lists.push(config.cluster);
        }
        assert_eq!(lists[0], lists[1]);
        let client =
            ClientConfig::read(&out.join("client/config.toml")).expect("a client's config");
        assert!(client.identity.is_some());
        assert_eq!(client.endpoints[1].to_string(), format!("{}@host-b:7401", created[1].id));
        assert!(out.join("authority/authority.key").is_file());
        assert_eq!(
            fs::read_dir(directory.path()).expect("listed").count(),
            1,
            "nothing half-made is left"
        );
    }

    #[test]
    fn a_node_listens_on_the_family_of_its_address() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        for (host, listens) in [("10.0.0.1", "0.0.0.0:7401"), ("[fd00::1]", "[::]:7401")] {
            let out = directory.path().join(host);
            create(&creation(&[&format!("n1={host}:7400")], false), &out).expect("made");
            let config = Config::load(&out.join("n1")).expect("settings that load");
            assert_eq!(config.listen.clients.to_string(), listens);
            assert_eq!(config.me().addresses.clients, format!("{host}:7401"));
            let client = ClientConfig::read(&out.join("client/config.toml")).expect("a config");
            assert_eq!(client.endpoints[0].address(), format!("{host}:7401"));
        }
    }

    #[test]
    fn nothing_is_overwritten_and_an_empty_directory_may_be_there() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        create(&creation(&["n1=h:1"], false), directory.path())
            .expect("an empty directory is fine");
        let failure =
            create(&creation(&["n1=h:1"], false), directory.path()).expect_err("not empty");
        assert_eq!(failure.code(), ExitCode::Refused);
    }

    #[test]
    fn a_mount_point_is_filled_and_not_replaced() {
        let mount = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(mount.path().join("lost+found")).expect("created");
        let inode = || fs::metadata(mount.path()).expect("there").ino();
        let before = inode();
        create(&creation(&["n1=h:1"], false), mount.path()).expect("made");
        let mut names = super::entry_names(mount.path()).expect("listed");
        names.sort();
        assert_eq!(names, ["authority", "client", "lost+found", "n1"]);
        assert_eq!(inode(), before);
    }

    #[test]
    fn names_and_ports_that_collide_are_refused_before_anything_is_made() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        for specs in [
            ["n1=h:1", "n1=h:11"],
            ["client=h:1", "n2=h:11"],
            ["n1=h:1", "authority=h:11"],
            ["n1=h:1", "n2=h:1"],
            ["n1=h:1", "n2=h:3"],
        ] {
            let failure =
                create(&creation(&specs, false), directory.path()).expect_err("a collision");
            assert_eq!(failure.code(), ExitCode::Usage);
        }
    }
}
