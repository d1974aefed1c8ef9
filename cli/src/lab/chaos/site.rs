//! Creates a scenario's node directories and relay.

use kvorum_node::config::{CONFIG_FILE, StoreConfig};
use kvorum_ring::Weight;
use kvorum_simulations::limits::SEGMENT_MIB;
use kvorum_simulations::scenario::{Node, Scenario};

use crate::lab::chaos::relay::Relay;
use crate::lab::local::invite::invite;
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
        invite(&mut cluster, member(gateway), ports[position], Some(relay.address(position)))?;
    }
    Ok(Site { cluster, relay })
}
