//! `kv dev`: runs a local cluster of real processes until Ctrl-C.
//!
//! "ready" is printed once every node answers and sees all others. With `--json`, standard output is one line that describes the cluster.
//! Later events go to standard error, one JSON object per line.

mod gateway;

use std::path::PathBuf;
use std::process::ExitStatus;

use clap::Args;
use kvorum_node::config::LogConfig;
use serde_json::json;

use self::gateway::Gateway;
use crate::connect::find::Environment;
use crate::lab::local::process::{Access, await_free, how_it_ended};
use crate::lab::local::ready::wait_until_ready;
use crate::lab::local::{DEFAULT_PORT_BASE, LocalCluster, Plan, Sizing, Stopped};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table};
use crate::terminal::signals::Signals;

pub(crate) const DEV_EXAMPLES: &str = "\
Examples:
  kv dev                             five nodes at ports 7400, 7410, .. in a temporary directory
  kv dev --nodes 3 --dir ./cluster   three nodes that keep their data between runs
  kv dev --s3                        also an S3 gateway at port 7390, and a key for it
  kv dev --port-base 0 --json        free ports; the endpoints as one line of JSON
  kv dev --dir ./cluster --only n3   restart one node of that cluster
";

/// Arguments of `kv dev`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DevArguments {
    /// Number of nodes [default: 5, or that of the cluster in --dir]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=50))]
    pub(crate) nodes: Option<u16>,
    /// Data directory, kept between runs [default: a temporary directory, removed at exit]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// The first node uses PORT to PORT+2, and the next one starts at PORT+10; 0 picks free ports
    /// [default: 7400, or that of the cluster in --dir]
    #[arg(long, value_name = "PORT")]
    pub(crate) port_base: Option<u16>,
    /// Run only this node of the cluster in --dir, for example to restart it after a crash
    #[arg(long, value_name = "NAME", requires = "dir", conflicts_with_all = ["nodes", "port_base"])]
    pub(crate) only: Option<String>,
    /// Also run an S3 gateway, ten ports below the first node
    #[arg(long, conflicts_with = "only")]
    pub(crate) s3: bool,
    /// Log level of the nodes: error, warn, info, debug, trace, or a filter like kvorum_node=debug
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = LogConfig::parse_level)]
    pub(crate) log_level: String,
}

/// Runs the cluster.
pub(crate) async fn run(options: &DevArguments, output: Output) -> Outcome<ExitCode> {
    let plan = Plan {
        nodes: options.nodes,
        directory: options.dir.clone(),
        port_base: options.port_base,
        log_level: options.log_level.clone(),
        access: Access::Plaintext,
        sizing: Sizing::shared_machine(),
    };
    let mut signals = Signals::watch()?;
    let mut cluster = LocalCluster::open(&plan)?;
    let nodes = chosen(&cluster, options.only.as_deref())?;
    let first_port = if options.port_base == Some(0) { 0 } else { cluster.nodes()[0].peer_port };
    let s3_port = options.s3.then(|| first_port.saturating_sub(10));
    let outcome = serve(&mut cluster, &nodes, s3_port, &mut signals, output).await;
    if outcome.is_ok() {
        print_stopping(output);
    }
    // A second Ctrl-C kills the nodes.
    print_stopped(cluster.stop(signals.first()).await?, output);
    outcome.map(|()| ExitCode::Success)
}

/// The positions of the nodes to run.
fn chosen(cluster: &LocalCluster, only: Option<&str>) -> Outcome<Vec<usize>> {
    let Some(name) = only else {
        let none = || Failure::usage("all nodes in this directory have left their cluster");
        return Some(cluster.present()).filter(|nodes| !nodes.is_empty()).ok_or_else(none);
    };
    match cluster.position(name) {
        Some(node) => Ok(vec![node]),
        None => {
            let names: Vec<&str> = cluster.nodes().iter().map(|node| node.name.as_str()).collect();
            Err(Failure::usage(format!(
                "no node {name} in this cluster; its nodes are {}",
                names.join(", ")
            )))
        }
    }
}

/// Starts the nodes, prints when they are ready, and watches them until a signal arrives.
async fn serve(
    cluster: &mut LocalCluster,
    nodes: &[usize],
    s3_port: Option<u16>,
    signals: &mut Signals,
    output: Output,
) -> Outcome<()> {
    await_free(nodes.iter().map(|node| &cluster.nodes()[*node])).await?;
    for node in nodes {
        cluster.start(*node)?;
    }
    tokio::select! {
        () = signals.first() => return Ok(()),
        started = wait_until_ready(cluster, nodes) => started?,
    }
    let ready: Vec<usize> = nodes.iter().copied().filter(|node| !cluster.is_gone(*node)).collect();
    let gateway = match s3_port {
        Some(port) => Some(Gateway::start(cluster, &ready, port).await?),
        None => None,
    };
    print_ready(cluster, &ready, gateway.as_ref(), output)?;
    let _serving =
        tokio::task::JoinSet::from_iter(gateway.map(|it| it.server.run(std::future::pending())));
    loop {
        tokio::select! {
            () = signals.first() => return Ok(()),
            (node, status) = cluster.next_exit() => print_exit(cluster, node, status, output),
        }
    }
}

fn print_ready(
    cluster: &LocalCluster,
    nodes: &[usize],
    gateway: Option<&Gateway>,
    output: Output,
) -> Outcome<()> {
    let chosen = nodes.iter().map(|node| (&cluster.nodes()[*node], cluster.pid(*node)));
    if output.is_json() {
        let endpoints: Vec<String> =
            chosen.clone().map(|(node, _)| node.endpoint().to_string()).collect();
        let nodes: Vec<_> = chosen
            .map(|(node, pid)| {
                json!({
                    "name": node.name,
                    "id": node.id,
                    "pid": pid,
                    "client": node.endpoint().to_string(),
                    "peer_port": node.peer_port,
                    "client_port": node.client_port,
                    "admin_port": node.admin_port,
                })
            })
            .collect();
        let directory = cluster.directory().display().to_string();
        return output.json(&json!({
            "ready": true,
            "directory": directory,
            "temporary": cluster.is_temporary(),
            "endpoints": endpoints,
            "nodes": nodes,
            "s3": gateway.map(Gateway::json),
        }));
    }
    let style = output.style();
    let kept = if cluster.is_temporary() { "removed at exit" } else { "kept" };
    output.line(&format!(
        "{} {}",
        cluster.directory().display(),
        style.dim(&format!("({kept})"))
    ))?;
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("clients", Align::Left),
        ("peers", Align::Left),
        ("admin", Align::Left),
        ("pid", Align::Right),
        ("log", Align::Left),
    ]);
    for (node, position) in chosen.zip(nodes) {
        let (node, pid) = node;
        table.row(vec![
            style.name(&node.name),
            format!("127.0.0.1:{}", node.client_port),
            format!("udp {}", node.peer_port),
            format!("{}", node.admin_port),
            pid.map_or_else(String::new, |pid| pid.to_string()),
            cluster.log(*position).display().to_string(),
        ]);
    }
    output.table(&table)?;
    output.line(&format!("\n{}  Ctrl-C stops it. From another shell:", style.good("ready")))?;
    if cluster.nodes()[0].peer_port != DEFAULT_PORT_BASE || Environment::read().names_a_cluster() {
        let endpoints: Vec<String> = cluster.endpoints().iter().map(ToString::to_string).collect();
        output.line(&format!("  export KVORUM_ENDPOINTS={}", endpoints.join(",")))?;
    }
    output.line("  kv put greeting hello\n  kv get greeting\n  kv status")?;
    gateway.map_or(Ok(()), |it| output.line(&it.commands()))
}

fn print_stopping(output: Output) {
    if output.is_json() {
        output.remark(&json!({ "event": "stopping" }).to_string());
    } else {
        output.remark("stopping; press Ctrl-C again to kill the remaining nodes");
    }
}

fn print_stopped(stopped: Stopped, output: Output) {
    let why = match stopped {
        Stopped::Cleanly => return,
        Stopped::Hurried => "a second signal",
        Stopped::TooSlow => "they took too long to stop",
    };
    if output.is_json() {
        output.remark(&json!({ "event": "killed", "why": why }).to_string());
    } else {
        output.remark(&format!("killed the remaining nodes: {why}"));
    }
}

fn print_exit(cluster: &LocalCluster, node: usize, status: Option<ExitStatus>, output: Output) {
    let name = &cluster.nodes()[node].name;
    if cluster.is_gone(node) {
        return output.remark(&match output.is_json() {
            true => json!({ "event": "node_left", "node": name }).to_string(),
            false => format!("{name} has left the cluster and stopped"),
        });
    }
    let how = status.map_or_else(|| "ended for no known reason".to_owned(), how_it_ended);
    let restart = cluster.restart_command(node);
    let log = cluster.log(node).display().to_string();
    if output.is_json() {
        let event = json!({ "event": "node_died", "node": name, "how": how, "restart": restart, "log": log });
        output.remark(&event.to_string());
    } else {
        let style = output.remark_style();
        output.remark(&format!("{} {name} has died: {how}. Its log: {log}", style.bad("✗")));
        output.remark(&format!("  restart it: {}", style.name(&restart)));
    }
}
