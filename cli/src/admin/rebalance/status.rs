//! `kv cluster status [--wait]`: shows the members, the progress of rebalancing, the nodes it waits for, and the client endpoints.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvorum_client::Client;
use kvorum_client::admin::Cluster;
use kvorum_protocol::message::{ChangePhase, DiskRoom, StatusDone, TaskKind, TaskState, TasksAsk};
use kvorum_ring::NodeId;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::POLL_INTERVAL;
use super::commit::arrow;
use crate::connect::connect;
use crate::connect::find::{Environment, Origin, find};
use crate::connect::reports::statuses_of;
use crate::connect::request::together;
use crate::inspect::tasks::label;
use crate::state::health::Health;
use crate::state::machines;
use crate::state::progress::{Moves, NodeProgress, Progress, Role, Wait};
use crate::state::survey::{is_gone, members};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Step, Style, Table, units};

/// The timeout for a node's remaining time and disk state, which are optional.
const TIMEOUT: Duration = Duration::from_secs(1);

/// How often progress is printed where there is no terminal.
const PRINT_INTERVAL: Duration = Duration::from_secs(30);

/// Polling backs off to this interval, because each poll queries every node.
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// How long `--wait` waits for the checks after a change. They take a few seconds, unless they are paused.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(30);

/// The resolution of the progress bar.
const PARTS: u64 = 1_000;

pub(super) async fn run(
    waits: bool,
    connection: &ConnectionArguments,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let progress = if waits { wait(&client, output).await? } else { look(&client).await? };
    match output.is_json() {
        true => output.json(&document(&client, &progress))?,
        false => output.line(&lines(&client, &progress, connection, output.style()).join("\n"))?,
    }
    Ok(ExitCode::Success)
}

async fn look(client: &Client) -> Outcome<Progress> {
    let cluster = members(client).await?;
    let moves = moves(client, &cluster).await;
    let mut progress = Progress::of(cluster, &moves);
    let is_settled = progress.is_settled();
    for StatusDone { node: status, corrupt_records, .. } in owners_statuses(client, &progress).await
    {
        if corrupt_records > 0 {
            progress.corrupt.insert(status.node);
        }
        if progress.node(status.node).is_some_and(|node| node.partitions.after == 0) {
            continue;
        }
        if !is_settled && (status.disk == DiskRoom::Full || status.disk_fault.is_some()) {
            progress.unwritable.insert(status.node);
        }
        if status.refilling {
            progress.rebuilding.insert(status.node);
        }
    }
    Ok(progress)
}

/// The status of each present or future owner that answers.
async fn owners_statuses(client: &Client, progress: &Progress) -> Vec<StatusDone> {
    let owns = |node: &NodeProgress| node.partitions.before > 0 || node.partitions.after > 0;
    let owners = progress.nodes.iter().filter(|node| node.member.up && owns(node));
    let statuses = statuses_of(client, owners.map(|node| node.member.id), TIMEOUT).await;
    statuses.into_iter().filter_map(|(_, status)| status).collect()
}

/// The state of the rebalancing tasks on the nodes that still have data to move, or that take part in a layout change.
async fn moves(client: &Client, cluster: &Cluster) -> BTreeMap<NodeId, Moves> {
    let is_resting = cluster.phase == ChangePhase::Resting;
    let working = cluster.members.iter().filter(|member| {
        let has_fragments = |left: kvorum_protocol::message::FragmentsLeft| left.to_move > 0;
        let takes_part = !is_resting && member.up && cluster.places(member.id);
        let duty = member.duty.as_ref();
        takes_part || duty.is_some_and(|it| !it.done || it.fragments.is_some_and(has_fragments))
    });
    let asking = working.map(|member| {
        let (client, node) = (client.clone(), member.id);
        async move {
            let ask = TasksAsk { kinds: Vec::new(), paused: None };
            let tasks = timeout(TIMEOUT, client.tasks_of(node, ask)).await.ok()?.ok()?.tasks;
            let counts =
                |kind| kind == TaskKind::Moves || (is_resting && kind == TaskKind::Mendings);
            let tasks = || tasks.iter().filter(|task| counts(task.kind));
            let left = tasks().filter_map(|task| task.left_ms).max().map(Duration::from_millis);
            let paused = tasks().find(|task| task.state == TaskState::Paused);
            Some((node, Moves { paused: paused.map(|task| label(task.kind)), left }))
        }
    });
    together(asking).await.into_iter().flatten().collect()
}

/// Polls any reachable node until the change has finished.
///
/// # Errors
/// The first poll fails, or a later one is refused. Later outages are retried.
pub(super) async fn wait(client: &Client, output: Output) -> Outcome<Progress> {
    let mut progress = look(client).await?;
    let mut watch = WaitDisplay {
        output,
        step: None,
        headline: String::new(),
        advice: Vec::new(),
        said: Instant::now(),
    };
    let begun = Instant::now();
    while !progress.is_settled() {
        watch.show(&progress);
        progress = loop {
            sleep((begun.elapsed() / 20).clamp(POLL_INTERVAL, POLL_INTERVAL_MAX)).await;
            match look(client).await {
                Ok(later) if later.cluster.epoch >= progress.cluster.epoch => break later,
                // Ignore a reply from a node that is still at an older epoch.
                Ok(_) => {}
                Err(failure) if failure.code() == ExitCode::Refused => return Err(failure),
                Err(_) => watch.advise(vec!["no node reports the progress; retrying".to_owned()]),
            }
        };
    }
    if timeout(CHECKS_TIMEOUT, await_checks(client)).await.is_err() {
        let advice =
            "the change has finished, but nodes are still checking their data: see kv status";
        watch.advise(vec![advice.to_owned()]);
    }
    Ok(progress)
}

/// Waits for the comparisons that follow each change, during which `kv status` reports a degraded cluster. Returns at once if the cluster
/// has another problem, because waiting would not make it healthy.
async fn await_checks(client: &Client) {
    // Status would otherwise expect an answer from a node that has just left. If the refresh fails, that ends the waiting early.
    let _ = client.refresh_topology().await;
    while Health::ask(client).await.is_only_checking() {
        sleep(POLL_INTERVAL).await;
    }
}

/// The progress display of `--wait`: a live bar on a terminal, otherwise periodic lines. It prints nothing with `--json`.
struct WaitDisplay {
    output: Output,
    step: Option<Step>,
    headline: String,
    advice: Vec<String>,
    said: Instant,
}

impl WaitDisplay {
    fn show(&mut self, progress: &Progress) {
        self.advise(progress.advice());
        let headline = progress.headline();
        let working =
            progress.nodes.iter().filter(|node| node.wait.is_some() && !node.work().is_empty());
        let slowest = working.max_by_key(|node| (node.wait != Some(Wait::Silent), node.left));
        let work = slowest
            .map(|node| format!("{}: {}", node.member.name, node.work()))
            .unwrap_or_default();
        let is_new = headline != self.headline;
        if self.output.is_watched() {
            if is_new {
                self.step = None;
            }
            let step =
                self.step.get_or_insert_with(|| Step::measured(self.output, &headline, PARTS));
            step.reach_saying((progress.part_done() * PARTS as f64) as u64, work);
        } else if !self.output.is_json() && (is_new || self.said.elapsed() >= PRINT_INTERVAL) {
            self.output.remark(format!("{headline}  {work}").trim_end());
            self.said = Instant::now();
        }
        self.headline = headline;
    }

    /// Prints the advice that is new since the last call.
    fn advise(&mut self, advice: Vec<String>) {
        for line in
            advice.iter().filter(|line| !self.advice.contains(line) && !self.output.is_json())
        {
            self.step = None;
            self.output.remark(&self.output.remark_style().warn(line));
        }
        self.advice = advice;
    }
}

/// The endpoints of the nodes that remain in the cluster, in the syntax of `--endpoint` and the config file.
fn endpoints(progress: &Progress) -> Vec<String> {
    let stays =
        |node: &&NodeProgress| matches!(node.role, Role::Owner | Role::Joining | Role::Gateway);
    let members = progress.nodes.iter().filter(stays).map(|node| &node.member);
    members.map(|member| format!("{}@{}", member.id, member.client_address)).collect()
}

pub(super) fn lines(
    client: &Client,
    progress: &Progress,
    connection: &ConnectionArguments,
    style: Style,
) -> Vec<String> {
    let mut lines = vec![format!(
        "cluster {}  {}",
        style.name(&client.topology().cluster),
        progress.headline()
    )];
    lines.extend(table(progress, style).lines(style));
    lines.extend(progress.advice().iter().map(|advice| style.warn(advice)));
    let removed = progress.removed();
    if !removed.is_empty() {
        lines.push(format!("removed, and may be switched off: {}", removed.join(", ")));
    }
    lines.extend(stale_endpoints(progress, connection).map(|remark| style.warn(&remark)));
    lines.push(format!("endpoints = {:?}", endpoints(progress)));
    lines
}

/// A warning if the configured endpoints include leaving, lost or removed nodes.
fn stale_endpoints(progress: &Progress, connection: &ConnectionArguments) -> Option<String> {
    let found = find(connection, &Environment::read())
        .ok()
        .filter(|found| found.origin != Origin::Options)?;
    let leaves = |node: &NodeId| {
        matches!(progress.role(*node), Some(Role::Leaving | Role::Lost | Role::Removed))
    };
    let stale = found.named.iter().filter_map(|endpoint| endpoint.node).filter(leaves);
    let name = |node: NodeId| {
        let name = progress.cluster.name_of(node);
        let is_reused = progress.role(node) == Some(Role::Removed) && progress.is_in_use(&name);
        if is_reused { format!("the former {name}") } else { name }
    };
    let mut names: Vec<String> = stale.map(name).collect();
    names.sort();
    let advice = match found.origin {
        Origin::ConfigFile(_) if found.members.as_ref().is_some_and(|file| file.is_saved()) => {
            "kv remembers the other members. Give new clients these endpoints:"
        }
        _ => "update it, and other clients, to these endpoints:",
    };
    (!names.is_empty())
        .then(|| format!("{} still names {}; {advice}", found.origin, names.join(", ")))
}

fn table(progress: &Progress, style: Style) -> Table {
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("role", Align::Left),
        ("state", Align::Left),
        ("zone", Align::Left),
        ("weight", Align::Right),
        ("partitions", Align::Right),
        ("to do", Align::Left),
    ]);
    for node in progress.nodes.iter().filter(|node| node.role != Role::Removed) {
        let (zone, weight) = place(progress, node);
        table.row(vec![
            style.name(&node.member.name),
            node.role.label().to_owned(),
            match node.member.up {
                _ if is_gone(&node.member) => style.dim("-"),
                true => style.good("up"),
                false => style.bad("down"),
            },
            machines::label(&zone),
            weight.to_string(),
            arrow(units::count(node.partitions.before), units::count(node.partitions.after)),
            node.work(),
        ]);
    }
    table
}

/// The zone and the weight that a node has at the end of the change.
fn place(progress: &Progress, NodeProgress { member, .. }: &NodeProgress) -> (String, u16) {
    let (before, after) = progress.cluster.course();
    match after.member(member.id).or(before.member(member.id)) {
        Some(placed) => (placed.zone.to_string(), placed.weight.get()),
        None => (member.zone.clone(), member.weight),
    }
}

pub(crate) fn document(client: &Client, progress: &Progress) -> Value {
    let node = |node: &NodeProgress| {
        let ((zone, weight), member) = (place(progress, node), &node.member);
        let (zone, machine) = machines::split(&zone);
        let duty = member.duty.as_ref().map(|duty| {
            json!({
                "done": duty.done,
                "partitions_done": duty.partitions_done,
                "partitions": duty.partitions,
                "records": duty.records,
                "bytes": duty.bytes,
                "left_ms": node.left.map(|left| left.as_millis() as u64),
                "fragments_held": duty.fragments.map(|left| left.held),
                "fragments_to_move": duty.fragments.map(|left| left.to_move),
            })
        });
        json!({
            "name": member.name,
            "id": member.id.to_string(),
            "role": node.role.name(),
            "up": member.up,
            "zone": zone,
            "machine": machine,
            "weight": weight,
            "clients": member.client_address,
            "can_change": member.can_change,
            "partitions": node.partitions,
            "waited_for": node.wait.map(Wait::name),
            "duty": duty,
            "rebuilding": progress.rebuilding.contains(&member.id),
        })
    };
    let cluster = &progress.cluster;
    json!({
        "cluster": client.topology().cluster,
        "epoch": cluster.epoch,
        "lineage": cluster.lineage,
        "phase": progress.phase(),
        "settled": progress.is_settled(),
        "layout": cluster.layout.name().to_string(),
        "target": cluster.target().map(|target| target.name().to_string()),
        "nodes": progress.nodes.iter().map(node).collect::<Vec<_>>(),
        "advice": progress.advice(),
        "removed": progress.removed(),
        "endpoints": endpoints(progress),
    })
}
