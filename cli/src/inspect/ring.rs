//! `kv ring show|where`: how many partitions each node owns, and where a key is stored.

use std::collections::BTreeMap;

use clap::Subcommand;
use kvorum_client::{Place, Topology};
use kvorum_ring::{NodeId, ReplicationClass};
use serde::Serialize;
use serde_json::json;

use crate::connect::{connect, explain};
use crate::state::machines::label;
use crate::state::progress::{Progress, Role};
use crate::state::survey::{is_gone, members_if_available};
use crate::terminal::args::{ConnectionArguments, KeyArguments};
use crate::terminal::encoding::{key_text, with_key};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Style, Table, units};

const SHOW_EXAMPLES: &str = "\
Examples:
  kv ring show
  kv ring show --json
";

const WHERE_EXAMPLES: &str = "\
Examples:
  kv ring where greeting
  kv ring where cart/17 --bucket shop --json
";

/// The subcommands of `kv ring`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RingVerb {
    /// Show how many partitions each node owns, and how balanced the ring is
    #[command(after_help = SHOW_EXAMPLES)]
    Show {
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Show a key's hash, partition and preference list (owners and fallbacks)
    #[command(after_help = WHERE_EXAMPLES)]
    Where {
        #[command(flatten)]
        key: KeyArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
}

/// The width of the longest bar.
const BAR_WIDTH: usize = 30;

/// The distribution of one replication class over the nodes.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Ownership {
    class: u8,
    n: u8,
    nodes: Vec<Share>,
    /// How close every node is to its fair share; 1 is perfectly even.
    balance: f64,
}

/// What one node owns.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Share {
    name: String,
    id: String,
    zone: String,
    weight: u16,
    /// The number of partitions for which it is a replica.
    owned: u32,
    /// The number of preference lists in which it comes first.
    first: u32,
    /// Its fraction of all replicas.
    part: f64,
}

/// Prints the ownership of every class.
pub(crate) async fn show(connection: &ConnectionArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let topology = client.topology();
    let layout = &topology.layout;
    let classes: Vec<Ownership> =
        layout.classes().map(|class| ownership(&topology, class)).collect();
    let name = layout.name();
    let progress =
        members_if_available(&client).await.map(|cluster| Progress::of(cluster, &BTreeMap::new()));
    let names = |role| progress.as_ref().map(|progress| progress.names(role));
    if output.is_json() {
        output.json(&serde_json::json!({
            "cluster": topology.cluster,
            "layout": name.to_string(),
            "partitions": layout.partitions().get(),
            "classes": classes,
            "change": progress.as_ref().map(Progress::phase),
            "doors": names(Role::Gateway),
            "lost": names(Role::Lost),
        }))?;
        return Ok(ExitCode::Success);
    }
    let style = output.style();
    output.line(&format!(
        "cluster {}  {}  layout {name}",
        style.name(&topology.cluster),
        units::plural(u64::from(layout.partitions().get()), "partition"),
    ))?;
    for class in &classes {
        output.line("")?;
        output.table(&table(class, style))?;
        let most = class.nodes.iter().map(|share| share.owned).max().unwrap_or(0);
        let least = class.nodes.iter().map(|share| share.owned).min().unwrap_or(0);
        output.line(&format!(
            "{} of each partition; {} to {} partitions per node, balance {:.3} (1 is even)",
            units::plural(u64::from(class.n), "copy").replace("copys", "copies"),
            units::count(least.into()),
            units::count(most.into()),
            class.balance,
        ))?;
    }
    for (role, title) in [(Role::Gateway, "without partitions"), (Role::Lost, "lost")] {
        if let Some(names) = names(role).filter(|names| !names.is_empty()) {
            output.line(&format!("{title}: {}", names.join(", ")))?;
        }
    }
    if let Some(notice) = progress.as_ref().and_then(Progress::notice) {
        output.line(&notice)?;
    }
    Ok(ExitCode::Success)
}

fn ownership(topology: &Topology, class: ReplicationClass) -> Ownership {
    let layout = &topology.layout;
    let shares = layout.members().iter().map(|member| {
        let owned = layout.owned_by(member.id, class.id()).count() as u32;
        let partitions = layout.partitions().partitions();
        let leads = partitions.filter(|partition| {
            let preference = layout.preference(class.id(), *partition);
            preference.and_then(|preference| preference.owners().next()) == Some(member.id)
        });
        Share {
            name: topology.name_of(member.id),
            id: member.id.to_string(),
            zone: member.zone.name().to_owned(),
            weight: member.weight.get(),
            owned,
            first: leads.count() as u32,
            part: 0.0,
        }
    });
    let mut nodes: Vec<Share> = shares.collect();
    let copies: u32 = nodes.iter().map(|share| share.owned).sum();
    for share in &mut nodes {
        share.part = f64::from(share.owned) / f64::from(copies.max(1));
    }
    nodes.sort_by(|one, other| one.name.cmp(&other.name).then(one.id.cmp(&other.id)));
    Ownership {
        class: class.id().0,
        n: class.n(),
        balance: balance(&nodes, layout.partitions().get()),
        nodes,
    }
}

/// How evenly the replicas are distributed: 1 when no node has more than its fair share, less otherwise.
///
/// The fair share follows the weights. A node holds at most one replica of each partition, so any excess goes to the other nodes.
fn balance(nodes: &[Share], partitions: u32) -> f64 {
    let fair = fair_shares(nodes, f64::from(partitions));
    let loads = nodes.iter().zip(fair).map(|(share, fair)| f64::from(share.owned) / fair.max(1.0));
    1.0 / loads.fold(1.0, f64::max)
}

/// Divides all replicas among the nodes by weight, giving no node more than `most`.
fn fair_shares(nodes: &[Share], most: f64) -> Vec<f64> {
    let mut shares = vec![0.0; nodes.len()];
    let mut left: f64 = nodes.iter().map(|share| f64::from(share.owned)).sum();
    let mut open: Vec<usize> = (0..nodes.len()).collect();
    while !open.is_empty() {
        let weights: f64 = open.iter().map(|node| f64::from(nodes[*node].weight)).sum();
        let fair = |node: usize| left * f64::from(nodes[node].weight) / weights;
        let (full, below): (Vec<usize>, Vec<usize>) =
            open.iter().partition(|node| fair(**node) >= most);
        if full.is_empty() {
            below.iter().for_each(|node| shares[*node] = fair(*node));
            break;
        }
        full.iter().for_each(|node| shares[*node] = most);
        left -= most * full.len() as f64;
        open = below;
    }
    shares
}

fn table(class: &Ownership, style: Style) -> Table {
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("zone", Align::Left),
        ("weight", Align::Right),
        ("owns", Align::Right),
        ("first", Align::Right),
        ("share", Align::Right),
        ("", Align::Left),
    ]);
    let most = class.nodes.iter().map(|share| share.part).fold(0.0, f64::max);
    for share in &class.nodes {
        let length = if most > 0.0 { share.part / most } else { 0.0 };
        table.row(vec![
            style.name(&share.name),
            share.zone.clone(),
            share.weight.to_string(),
            units::count(u64::from(share.owned)),
            units::count(u64::from(share.first)),
            units::percent(share.part),
            style.good(&units::bar(length, BAR_WIDTH)),
        ]);
    }
    table
}

/// Prints the key's hash, its partition, and its preference list.
pub(crate) async fn locate(
    key: &KeyArguments,
    connection: &ConnectionArguments,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let mut topology = client.topology();
    if !topology.buckets.contains_key(&key.bucket) {
        // The node may lag. A majority must confirm that there is no such bucket.
        let listed = client.list_buckets().await;
        listed.map_err(|error| explain::read("find the bucket", &error, &topology))?;
        topology = client.refresh_topology().await.unwrap_or(topology);
    }
    let Some(place) = topology.place_of(&key.bucket, &key.key) else {
        return Err(Failure::new(ExitCode::NotFound, format!("there is no bucket {}", key.bucket)));
    };
    let cluster = members_if_available(&client).await;
    let is_lost = |node: NodeId| {
        cluster.as_ref().and_then(|cluster| cluster.member(node)).is_some_and(is_gone)
    };
    let next = cluster
        .as_ref()
        .and_then(|cluster| cluster.target()?.preference_of(place.class, place.hash));
    let next: Vec<NodeId> = next.iter().flat_map(|row| row.owners()).collect();
    if output.is_json() {
        let nodes = |nodes: &[NodeId]| -> Vec<_> {
            let named = nodes.iter().map(|node| {
                json!({
                    "name": topology.name_of(*node),
                    "id": node.to_string(),
                    "lost": is_lost(*node),
                    "clients": topology.node(*node).map(|node| &node.client_address),
                })
            });
            named.collect()
        };
        let document = json!({
            "bucket": key.bucket.to_string(),
            "hash": format!("{:032x}", place.hash.0),
            "partition": place.partition.0,
            "class": place.class.0,
            "owners": nodes(&place.owners),
            "fallbacks": nodes(&place.fallbacks),
            "next_owners": nodes(&next),
        });
        output.json(&with_key(&key.key, document))?;
        return Ok(ExitCode::Success);
    }
    let style = output.style();
    output.line(&format!(
        "key {} in bucket {}\nhash {:032x}  partition {} of {}",
        style.name(&key_text(&key.key)),
        style.name(&key.bucket.to_string()),
        place.hash.0,
        place.partition.0,
        topology.layout.partitions().get(),
    ))?;
    output.table(&preference_table(&topology, &place, is_lost, style))?;
    if !next.is_empty() {
        let names: Vec<String> = next.iter().map(|node| topology.name_of(*node)).collect();
        output.line(&format!("owners after the current change: {}", names.join(", ")))?;
    }
    Ok(ExitCode::Success)
}

fn preference_table(
    topology: &Topology,
    place: &Place,
    is_lost: impl Fn(NodeId) -> bool,
    style: Style,
) -> Table {
    let mut table = Table::new(&[
        ("", Align::Right),
        ("role", Align::Left),
        ("node", Align::Left),
        ("zone", Align::Left),
        ("clients", Align::Left),
    ]);
    let owners = place.owners.iter().map(|node| ("owner", node));
    let nodes = owners.chain(place.fallbacks.iter().map(|node| ("fallback", node)));
    for (position, (role, node)) in nodes.enumerate() {
        let role = match role {
            _ if is_lost(*node) => style.bad(&format!("{role}, lost")),
            "owner" => style.good(role),
            _ => style.dim(role),
        };
        let known = topology.node(*node);
        table.row(vec![
            (position + 1).to_string(),
            role,
            style.name(&topology.name_of(*node)),
            known.map(|node| label(&node.zone)).unwrap_or_default(),
            known.map(|node| node.client_address.clone()).unwrap_or_default(),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::{Ownership, Share, balance, fair_shares, table};
    use crate::terminal::output::Style;

    fn share(name: &str, weight: u16, owned: u32, part: f64) -> Share {
        let (id, zone) = (String::new(), "default".to_owned());
        Share { name: name.to_owned(), id, zone, weight, owned, first: 0, part }
    }

    fn close(one: f64, other: f64) -> bool {
        (one - other).abs() < 1e-9
    }

    #[test]
    fn balance_counts_weights() {
        assert!(close(balance(&[share("a", 100, 50, 0.5), share("b", 100, 50, 0.5)], 64), 1.0));
        assert!(close(balance(&[share("a", 100, 50, 0.0), share("b", 200, 100, 0.0)], 128), 1.0));
        assert!(close(
            balance(&[share("a", 100, 60, 1.0), share("b", 100, 20, 0.0)], 64),
            2.0 / 3.0
        ));
        assert!(close(balance(&[], 64), 1.0));
    }

    #[test]
    fn a_heavy_node_that_holds_a_copy_of_everything_is_balanced() {
        let nodes = [share("a", 100, 64, 0.0), share("b", 100, 64, 0.0), share("c", 900, 64, 0.0)];
        assert!(close(balance(&nodes, 64), 1.0));
        let nodes = [share("a", 100, 32, 0.0), share("b", 100, 32, 0.0), share("c", 900, 64, 0.0)];
        assert_eq!(fair_shares(&nodes, 64.0), [32.0, 32.0, 64.0]);
    }

    #[test]
    fn the_longest_bar_belongs_to_the_largest_share() {
        let nodes = vec![share("a", 100, 50, 0.25), share("b", 300, 150, 0.75)];
        let lines = table(&Ownership { class: 0, n: 3, nodes, balance: 1.0 }, Style::plain())
            .lines(Style::plain());
        assert_eq!(lines[2].matches('█').count(), 30);
        assert_eq!(lines[1].matches('█').count(), 10);
    }
}
