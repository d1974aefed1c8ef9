//! `kv tombstones`: lists tombstones and what blocks their garbage collection.
//!
//! Every replica of a partition stores its tombstones, and one of them coordinates tombstone GC. The others only report who that is, so a
//! partition's row shows the coordinator's reply if there is one.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use kvorum_client::{OperationError, Topology};
use kvorum_protocol::message::{ChangePhase, ReclaimState, TombstonesDone, WaitingTombstones};
use kvorum_ring::{ClassId, NodeId, PartitionId};
use serde_json::{Value, json};

use crate::connect::{connect, explain};
use crate::state::survey::members_if_available;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Table, units};

/// Which nodes, and how to reach them. It needs the operator's certificate, or a cluster of `kv dev`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TombstonesArguments {
    /// Only this node, by its name or id
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<String>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

pub(crate) const TOMBSTONES_EXAMPLES: &str = "\
Examples:
  kv tombstones                    a row for each partition with tombstones, and what blocks their removal
  kv tombstones --node n3 --json

A delete leaves a tombstone on every replica until the deleted value can no longer reappear. All owners and fallbacks must
confirm that, so a node that is down blocks its partitions. In a healthy cluster tombstone GC takes about three minutes.
Exit 0: every node answered, 12: some did not.
";

struct NodeReply {
    name: String,
    id: NodeId,
    tombstones: Result<TombstonesDone, OperationError>,
}

pub(crate) async fn run(options: &TombstonesArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let topology = client.topology();
    let mut told = Vec::new();
    for (id, name) in explain::wanted(&client, options.node.as_deref()).await? {
        let tombstones = client.tombstones_of(id).await.map(without_outdated_states);
        told.push(NodeReply { name, id, tombstones });
    }
    if let Some(NodeReply { tombstones: Err(error), .. }) = told.first()
        && told.iter().all(|told| told.tombstones.is_err())
    {
        return Err(explain::read("ask for tombstones", error, &topology));
    }
    print(&told, &topology, output)?;
    if !output.is_json()
        && members_if_available(&client)
            .await
            .is_some_and(|cluster| cluster.phase != ChangePhase::Resting)
    {
        output.line(
            "tombstone GC waits until the membership change has finished: see kv cluster status",
        )?;
    }
    let all = told.iter().all(|told| told.tombstones.is_ok());
    Ok(if all { ExitCode::Success } else { ExitCode::SomeSilent })
}

/// Replaces the states that a paused node reports. They are from its last round, so the node that they blame may be up again.
fn without_outdated_states(mut done: TombstonesDone) -> TombstonesDone {
    if done.paused {
        done.partitions.iter_mut().for_each(|row| row.state = ReclaimState::Found);
    }
    done
}

/// Picks one report per partition: the GC coordinator's, or else the one with the most tombstones.
fn by_partition(told: &[NodeReply]) -> BTreeMap<(ClassId, PartitionId), &WaitingTombstones> {
    let mut rows: BTreeMap<(ClassId, PartitionId), &WaitingTombstones> = BTreeMap::new();
    let waiting = told.iter().filter_map(|told| told.tombstones.as_ref().ok());
    for row in waiting.flat_map(|done| &done.partitions) {
        let known = rows.entry((row.class, row.partition)).or_insert(row);
        let leads = |row: &WaitingTombstones| !matches!(row.state, ReclaimState::LeftTo { .. });
        if (leads(row), row.count) > (leads(known), known.count) {
            *known = row;
        }
    }
    rows
}

fn name_of(topology: &Topology, node: NodeId) -> String {
    let known = topology.nodes.iter().find(|known| known.id == node);
    known.map_or_else(|| node.to_string(), |known| known.name.clone())
}

/// Describes a partition's GC state, and returns whether it is blocked.
fn describe(state: &ReclaimState, name: impl Fn(NodeId) -> String) -> (String, bool) {
    match state {
        ReclaimState::Found => ("waiting for the next GC round".to_owned(), false),
        ReclaimState::LeftTo { node } => (format!("{} coordinates", name(*node)), false),
        ReclaimState::Confirming => ("synchronising the replicas".to_owned(), false),
        ReclaimState::Resting { left_ms } => {
            let left = units::duration(Duration::from_millis(*left_ms));
            (format!("kept for {left}, in case a request is retried"), false)
        }
        ReclaimState::Settling => ("waiting for requests in flight".to_owned(), false),
        ReclaimState::Dropping => ("being removed".to_owned(), false),
        ReclaimState::Away { node } => (format!("{} is down", name(*node)), true),
        ReclaimState::Silent { node } => (format!("{} does not answer", name(*node)), true),
        ReclaimState::Hinted { node, targets } => {
            let targets: Vec<String> = targets.iter().map(|target| name(*target)).collect();
            let whom = if targets.is_empty() { "owners".to_owned() } else { targets.join(", ") };
            (format!("{} holds hints for {whom}", name(*node)), true)
        }
        ReclaimState::Disturbed { node } => {
            (format!("{} received hints, or is busy", name(*node)), true)
        }
        ReclaimState::Unconfirmed { node: Some(node) } => {
            (format!("{} could not be synchronised", name(*node)), true)
        }
        ReclaimState::Unconfirmed { node: None } => ("owners do not agree".to_owned(), true),
        ReclaimState::Other(_) => ("unknown to this version".to_owned(), false),
    }
}

fn print(told: &[NodeReply], topology: &Topology, output: Output) -> Outcome<()> {
    let rows = by_partition(told);
    let total: u64 = rows.values().map(|row| row.count).sum();
    if output.is_json() {
        let nodes: Vec<Value> = told.iter().map(|told| reply_json(told, topology)).collect();
        return output.json(&json!({ "tombstones": total, "nodes": nodes }));
    }
    let style = output.style();
    for NodeReply { name, .. } in told.iter().filter(|told| told.tombstones.is_err()) {
        output.line(&format!("{}: {}", style.name(name), style.bad("does not answer")))?;
    }
    let is_paused = |told: &&NodeReply| told.tombstones.as_ref().is_ok_and(|done| done.paused);
    for NodeReply { name, .. } in told.iter().filter(is_paused) {
        let advice = format!("tombstone-gc is paused on {name}: kv tasks resume --node {name}");
        output.line(&style.warn(&advice))?;
    }
    if rows.is_empty() {
        return output.line("no tombstones");
    }
    let mut table = Table::new(&[
        ("partition", Align::Right),
        ("tombstones", Align::Right),
        ("known for", Align::Right),
        ("state", Align::Left),
    ]);
    for ((class, partition), row) in rows {
        let (text, is_held_up) = describe(&row.state, |node| name_of(topology, node));
        let more = if row.more { " or more" } else { "" };
        table.row(vec![
            match class.0 {
                0 => partition.0.to_string(),
                class => format!("{} of class {class}", partition.0),
            },
            format!("{}{more}", units::count(row.count)),
            units::duration(Duration::from_millis(row.for_ms)),
            if is_held_up { style.warn(&text) } else { text },
        ]);
    }
    output.table(&table)
}

fn reply_json(told: &NodeReply, topology: &Topology) -> Value {
    let error = told.tombstones.as_ref().err().map(ToString::to_string);
    let name = |node: NodeId| name_of(topology, node);
    let tombstones = told.tombstones.as_ref().ok().map(|done| {
        let partitions: Vec<Value> = done
            .partitions
            .iter()
            .map(|row| {
                let (text, held_up) = describe(&row.state, name);
                json!({
                    "class": row.class.0,
                    "partition": row.partition.0,
                    "count": row.count,
                    "more": row.more,
                    "for_ms": row.for_ms,
                    "state": text,
                    "held_up": held_up,
                    "held_up_by": held_up_by(&row.state).map(name),
                })
            })
            .collect();
        json!({
            "paused": done.paused,
            "reclaimed": done.reclaimed,
            "rounds": done.rounds,
            "broken_off": done.broken_off,
            "partitions": partitions,
        })
    });
    json!({ "name": told.name, "id": told.id.to_string(), "error": error, "tombstones": tombstones })
}

/// The node that blocks a partition's tombstone GC.
fn held_up_by(state: &ReclaimState) -> Option<NodeId> {
    match state {
        ReclaimState::Away { node }
        | ReclaimState::Silent { node }
        | ReclaimState::Hinted { node, .. }
        | ReclaimState::Disturbed { node } => Some(*node),
        ReclaimState::Unconfirmed { node } => *node,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::{ReclaimState, TombstonesDone, WaitingTombstones};
    use kvorum_ring::{ClassId, NodeId, PartitionId};

    use super::{held_up_by, without_outdated_states};

    #[test]
    fn a_paused_node_does_not_blame_the_node_that_blocked_its_last_round() {
        for (paused, blamed) in [(false, Some(NodeId(2))), (true, None)] {
            let (class, partition) = (ClassId(0), PartitionId(0));
            let state = ReclaimState::Away { node: NodeId(2) };
            let partitions = vec![WaitingTombstones {
                class,
                partition,
                count: 1,
                more: false,
                for_ms: 0,
                state,
            }];
            let done =
                TombstonesDone { paused, reclaimed: 0, rounds: 0, broken_off: 1, partitions };
            assert_eq!(held_up_by(&without_outdated_states(done).partitions[0].state), blamed);
        }
    }
}
