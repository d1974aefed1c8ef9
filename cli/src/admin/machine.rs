//! Names and ports of the nodes that share a machine. The nodes of `m1` are `m1-1`, `m1-2` and so on, and use consecutive ports.

use kvorum_ring::Zone;

use crate::admin::init::{NodeSpec, PORTS};
use crate::state::refusal::Refusal;
use crate::terminal::failure::{Failure, Outcome};

/// The most nodes that one command creates on a machine. Every node connects to every other, so a mistyped count would be costly.
const MOST_NODES: u16 = 64;

/// Parses the number of nodes on a machine.
pub(crate) fn node_count(text: &str) -> Result<u16, String> {
    let count = text.parse().ok().filter(|count| (1..=MOST_NODES).contains(count));
    count.ok_or(format!("a machine runs 1 to {MOST_NODES} nodes"))
}

pub(crate) fn node_names(machine: &str, count: u16) -> impl Iterator<Item = String> {
    (1..=count).map(move |number| format!("{machine}-{number}"))
}

/// Combines a zone with a machine, or with none.
pub(crate) fn in_zone(zone: &Zone, machine: Option<&str>) -> Result<Zone, Refusal> {
    zone.with_machine(machine)
        .ok_or_else(|| Refusal::LongNames { machine: machine.unwrap_or_default().to_owned() })
}

/// The address of a machine's node number `index`, counted from 0.
pub(crate) fn address(machine: &NodeSpec, index: u16) -> Outcome<NodeSpec> {
    let base = machine.port_base.saturating_add(index.saturating_mul(PORTS));
    match base.checked_add(PORTS - 1) {
        Some(_) => Ok(NodeSpec { port_base: base, ..machine.clone() }),
        None => Err(Failure::usage(format!(
            "port {} is too high: each node of the machine needs three ports",
            machine.port_base
        ))),
    }
}

/// Replaces each machine with its nodes.
pub(crate) fn expand(specs: &[NodeSpec]) -> Outcome<Vec<NodeSpec>> {
    let mut nodes = Vec::new();
    for spec in specs {
        let Some(count) = spec.nodes else {
            nodes.push(spec.clone());
            continue;
        };
        // Machines on loopback addresses are for trials.
        let shares_host =
            |other: &&NodeSpec| other.name != spec.name && other.machine() == spec.machine();
        if let Some(other) = specs.iter().find(shares_host).filter(|_| !spec.is_here()) {
            return Err(Failure::usage(format!(
                "{} and {} are both on {}: list a machine once, with the number of its nodes",
                spec.name, other.name, spec.host
            )));
        }
        let zone = in_zone(&spec.zone, Some(&spec.name))?;
        for (name, index) in node_names(&spec.name, count).zip(0..) {
            nodes.push(NodeSpec { name, zone: zone.clone(), ..address(spec, index)? });
        }
    }
    Ok(nodes)
}
