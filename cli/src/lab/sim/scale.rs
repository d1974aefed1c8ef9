//! `kv sim scale`: simulates clusters of several sizes to measure background traffic and the cost of a join.

use std::time::Duration;

use clap::Args;
use kvorum_simulations::limits::{MAX_SCALE_LOSS_PERCENT, MAX_SCALE_NODES};
use kvorum_simulations::scale::{self, ScaleOptions, ScaleReport};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv sim scale                         10, 30, 100 and 300 nodes; takes some minutes
  kv sim scale --nodes 5,50 --loss 0 --json

Times are virtual, and the same seed gives the same results. Byte counts include packet headers, acknowledgements and retransmissions.
";

/// Arguments of `kv sim scale`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ScaleArguments {
    /// The sizes of the clusters, separated by commas
    #[arg(long, default_value = "10,30,100,300", value_name = "COUNTS", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(2..=i64::from(MAX_SCALE_NODES)))]
    nodes: Vec<u16>,
    /// Packet loss
    #[arg(long, default_value_t = 10, value_name = "PERCENT")]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=i64::from(MAX_SCALE_LOSS_PERCENT)))]
    loss: u8,
    /// How long to observe the idle cluster, in virtual time
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    seconds: u32,
    /// Random seed for packet loss and probe targets
    #[arg(long, default_value_t = 0)]
    seed: u64,
}

/// Runs one cluster of each size.
pub(super) fn run(arguments: &ScaleArguments, output: Output) -> Outcome<ExitCode> {
    let ScaleArguments { loss: loss_percent, seconds: rest_s, seed, .. } = *arguments;
    let mut reports = Vec::new();
    for nodes in arguments.nodes.iter().copied() {
        output.detail(|| format!("simulating {nodes} nodes"));
        let report = scale::run(&ScaleOptions { nodes, loss_percent, rest_s, seed });
        reports.push(report.map_err(|error| {
            Failure::new(ExitCode::SimulationLiveness, format!("{nodes} nodes: {error}"))
        })?);
    }
    if output.is_json() {
        output.json(&serde_json::json!({
            "seed": seed,
            "loss_percent": loss_percent,
            "seconds": rest_s,
            "clusters": reports,
        }))?;
        return Ok(ExitCode::Success);
    }
    output.line(&format!(
        "idle cluster with {loss_percent} % packet loss: bytes sent per node per second"
    ))?;
    output.table(&idle(&reports))?;
    output.line("")?;
    output.line("one node joins: time from the commit, and bytes sent until the end")?;
    output.table(&of_change(&reports))?;
    Ok(ExitCode::Success)
}

fn idle(reports: &[ScaleReport]) -> Table {
    let heads = [
        "nodes",
        "all",
        "membership",
        "metadata",
        "clocks",
        "anti-entropy",
        "plus keep-alives",
        "falsely down",
    ];
    let mut table = Table::new(&heads.map(|head| (head, Align::Right)));
    for ScaleReport { nodes, rest, false_downs, .. } in reports {
        let figures = [
            u64::from(*nodes),
            rest.bytes_per_s,
            rest.membership,
            rest.facts,
            rest.clocks,
            rest.exchanges,
            rest.keep_alives,
            *false_downs,
        ];
        table.row(figures.map(units::count).to_vec());
    }
    table
}

fn of_change(reports: &[ScaleReport]) -> Table {
    let heads = ["nodes", "agreed", "ended", "per node", "per node and member", "busiest node"];
    let mut table = Table::new(&heads.map(|head| (head, Align::Right)));
    let time = |ms| units::duration(Duration::from_millis(ms));
    for ScaleReport { nodes, change, .. } in reports {
        table.row(vec![
            units::count(u64::from(*nodes)),
            time(change.agreed_ms),
            time(change.ended_ms),
            units::bytes(change.bytes_per_node),
            units::bytes(change.bytes_per_node_and_member),
            units::bytes(change.most_bytes),
        ]);
    }
    table
}
