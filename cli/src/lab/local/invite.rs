//! Adds a gateway node to a local cluster, as `kv cluster invite` and `kv node join --no-start` do.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::SystemTime;

use kvorum_gossip::facts::NodeAddresses;
use kvorum_node::config::{ClusterConfig, Config, ListenConfig};
use kvorum_node::invitation::{Guest, Invitation};
use kvorum_node::provision::write_invited;
use kvorum_ring::NodeId;

use crate::admin::cert::{authority, refused};
use crate::admin::create::AUTHORITY_DIRECTORY;
use crate::lab::local::cluster_file::LocalNode;
use crate::lab::local::{InitialMember, LocalCluster};
use crate::terminal::failure::Outcome;

/// Creates the directory of a node whose ports start at `base`. Its peers reach it at `relayed`, or else directly.
pub(crate) fn invite(
    cluster: &mut LocalCluster,
    (name, zone, weight): InitialMember,
    base: u16,
    relayed: Option<SocketAddr>,
) -> Outcome<()> {
    let (home, now) = (cluster.directory(), SystemTime::now());
    let first =
        Config::load(&home.join(&cluster.nodes()[0].name)).map_err(|error| refused(&error))?;
    let authority = authority(&home.join(AUTHORITY_DIRECTORY), now)?;
    let id = NodeId(rand::random());
    let guest = Guest { id, name: name.clone(), zone, weight };
    let members = ClusterConfig { joined: true, ..first.cluster };
    let invitation = Invitation::new(members, (guest, None), (&authority, None), now);
    let invitation = invitation.map_err(|error| refused(&error))?;
    let [peers, clients, admin] =
        [0, 1, 2].map(|at| SocketAddr::from((Ipv4Addr::LOCALHOST, base + at)));
    let addresses = NodeAddresses {
        peers: relayed.unwrap_or(peers).to_string(),
        clients: clients.to_string(),
        admin: admin.to_string(),
    };
    let config =
        invitation.settings(addresses, ListenConfig { peers, clients, admin, dev_plaintext: true });
    let config = Config { store: first.store, ..config.map_err(|error| refused(&error))? };
    write_invited(&home.join(&name), &invitation, &config).map_err(|error| refused(&error))?;
    cluster.adopt(LocalNode::at(name, id, base))
}
