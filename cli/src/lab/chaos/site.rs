//! Creates a scenario's node directories and relay. Gateway nodes are invited as by `kv cluster invite` and `kv node join`.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::SystemTime;

use kvorum_gossip::facts::NodeAddresses;
use kvorum_node::config::{CONFIG_FILE, ClusterConfig, Config, ListenConfig, StoreConfig};
use kvorum_node::invitation::{Guest, Invitation};
use kvorum_node::provision::write_invited;
use kvorum_ring::{NodeId, Weight};
use kvorum_simulations::limits::SEGMENT_MIB;
use kvorum_simulations::scenario::{Node, Scenario};

use crate::admin::cert::{authority, refused};
use crate::admin::create::AUTHORITY_DIRECTORY;
use crate::lab::chaos::relay::Relay;
use crate::lab::local::cluster_file::LocalNode;
use crate::lab::local::process::Access;
use crate::lab::local::{InitialMember, LocalCluster, Plan, Sizing, process};
use crate::terminal::failure::{Failure, Outcome};

/// A cluster whose nodes have not been started.
pub(super) struct Site {
    pub(super) cluster: LocalCluster,
    pub(super) relay: Relay,
}

fn member(node: &Node) -> InitialMember {
    let zone = node.zone.as_ref().and_then(|zone| zone.parse().ok());
    let weight = node.weight.and_then(|weight| Weight::new(weight).ok());
    (node.name.clone(), zone.unwrap_or_default(), weight.unwrap_or_default())
}

pub(super) fn make(scenario: &Scenario, seed: u64) -> Outcome<Site> {
    let store = StoreConfig { segment_mib: SEGMENT_MIB.into(), ..StoreConfig::default() };
    let plan = Plan {
        nodes: None,
        directory: None,
        port_base: Some(0),
        log_level: "info".to_owned(),
        access: Access::Plaintext,
        sizing: Sizing { partitions: scenario.partitions, store },
    };
    let (initial, gateways) = scenario.nodes.split_at(scenario.founders());
    let mut cluster = LocalCluster::open_with(&plan, initial.iter().map(member).collect())?;
    let mut ports: Vec<u16> = cluster.nodes().iter().map(|node| node.peer_port).collect();
    while ports.len() < scenario.nodes.len() {
        // The other nodes' ports also look free until those nodes run.
        let base = process::free(1)?[0];
        ports
            .extend(ports.iter().all(|port| port.abs_diff(base) >= process::PORTS).then_some(base));
    }
    let relay = Relay::start(&ports, seed);
    let relay =
        relay.map_err(|error| Failure::unavailable(format!("cannot start the relay: {error}")))?;
    for node in initial {
        let settings = cluster.directory().join(&node.name).join(CONFIG_FILE);
        relay.introduce(&settings).map_err(|error| Failure::file("rewrite", &settings, &error))?;
    }
    for (gateway, position) in gateways.iter().zip(initial.len()..) {
        invite(&mut cluster, gateway, (ports[position], relay.address(position)))?;
    }
    Ok(Site { cluster, relay })
}

/// Creates the directory of a node whose ports start at `base`, and whose peers reach it at `relayed`.
fn invite(
    cluster: &mut LocalCluster,
    gateway: &Node,
    (base, relayed): (u16, SocketAddr),
) -> Outcome<()> {
    let (home, now) = (cluster.directory(), SystemTime::now());
    let first =
        Config::load(&home.join(&cluster.nodes()[0].name)).map_err(|error| refused(&error))?;
    let authority = authority(&home.join(AUTHORITY_DIRECTORY), now)?;
    let ((name, zone, weight), id) = (member(gateway), NodeId(rand::random()));
    let guest = Guest { id, name: name.clone(), zone, weight };
    let members = ClusterConfig { joined: true, ..first.cluster };
    let invitation = Invitation::new(members, (guest, None), (&authority, None), now);
    let invitation = invitation.map_err(|error| refused(&error))?;
    let [peers, clients, admin] =
        [0, 1, 2].map(|at| SocketAddr::from((Ipv4Addr::LOCALHOST, base + at)));
    let addresses = NodeAddresses {
        peers: relayed.to_string(),
        clients: clients.to_string(),
        admin: admin.to_string(),
    };
    let config =
        invitation.settings(addresses, ListenConfig { peers, clients, admin, dev_plaintext: true });
    let config = Config { store: first.store, ..config.map_err(|error| refused(&error))? };
    write_invited(&home.join(&name), &invitation, &config).map_err(|error| refused(&error))?;
    cluster.adopt(LocalNode::at(name, id, base))
}
